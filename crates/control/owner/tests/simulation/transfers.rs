//! Movers, and versions of data: a running copy writes at every tick, and the version of a volume
//! is the time of its last write.

use std::collections::BTreeMap;
use std::time::Duration;

use krake_agent::reports::Reports;
use krake_agent::transfers::Duty;
use krake_driver::{Side, VolumeChange};
use krake_model::application::{Pin, PinVolumes};
use krake_model::assignment::{CopyReport, ReportedState};
use krake_model::transfer::{Alarm, Left, Motive, Problem, Progress, Shape, Stage, TransferReport};
use krake_model::volume::{Keeping, KeptReason};
use krake_model::{Epoch, Steady};
use rand::RngExt as _;

use crate::catalog::GRACE;
use crate::checks::{Seen, require};
use crate::cluster::{Cluster, Volume};
use crate::contents::Contents;
use crate::custody::Sealed;
use crate::{Mistake, SITES, Simulation, trace, wall};

/// `standby.maxLoss` of the applications.
pub(crate) const MAX_LOSS: Duration = Duration::from_secs(30);

/// A mover with its last order. It goes on while its node is down.
pub(crate) struct Mover {
    pub(crate) duty: Duty,
    /// When it got that order.
    ordered_at: Steady,
    /// Whether a sender has to keep the capture, and whether its driver has seen a crash.
    is_held: bool,
    has_crashed: bool,
    passes: u32,
    /// The stop whose last pass has ended.
    finished: Option<u32>,
    /// What a receiver has, and the instant of its capture.
    pub(crate) version: Steady,
    pub(crate) captured_at: Option<Steady>,
    pub(crate) contents: Contents,
    /// What a sender has found.
    alarm: Option<Alarm>,
}

/// The writes of an application that its clients were promised.
#[derive(Default)]
pub(crate) struct Writes {
    /// The site of the copy that has started last, and the epoch with which it has.
    writer: Option<(usize, Epoch)>,
    times: Vec<Steady>,
}

impl Cluster {
    /// What a driver does with an order.
    pub(crate) fn transfer(
        &mut self,
        duty: &Duty,
        now: Steady,
        mistake: Option<Mistake>,
    ) -> TransferReport {
        let Duty {
            transfer,
            side,
            assignment,
            ..
        } = duty;
        let (claim, mut report) = (&assignment.app.name, TransferReport::default());
        report.id.clone_from(&transfer.id);
        if duty.keeps() {
            self.keep_received(duty, now);
            return TransferReport {
                is_done: true,
                ..report
            };
        }
        if let (Side::Receives, Some(left)) = (side, &transfer.kept) {
            return self.put_back(claim, left, report);
        } else if *side == Side::Receives {
            let namesake = self.kept().into_iter().find(|one| one.location == *claim);
            if let Some(kept) = namesake.filter(|_| self.can_set_aside) {
                self.change(VolumeChange::SetAside(kept));
            }
            if self.named(claim).is_some() {
                let (message, is_permanent) = ("in the way".to_owned(), !self.can_set_aside);
                report.problem = Some(Problem {
                    message,
                    is_permanent,
                });
                return report;
            }
        } else if self.named(claim).is_some() {
            report.volumes.insert(claim.clone(), Shape::default());
        }
        if *side == Side::Sends && mistake != Some(Mistake::NoAlarm) {
            report.alarm = self.judge_alone(duty);
        }
        let mut has_crashed = self
            .movers
            .get(&transfer.id)
            .is_some_and(|one| one.has_crashed);
        if *side == Side::Sends && mistake != Some(Mistake::NoProof) {
            report.doubt = self.doubt(duty, &mut has_crashed, now);
        }
        let is_held = report
            .doubt
            .as_ref()
            .is_some_and(|doubt| !transfer.accepts(doubt));
        if is_held && transfer.stage == Stage::Final {
            let (message, is_permanent) = ("held".to_owned(), true);
            report.problem = Some(Problem {
                message,
                is_permanent,
            });
        }
        let mover = self
            .movers
            .entry(transfer.id.clone())
            .or_insert_with(|| Mover {
                duty: duty.clone(),
                ordered_at: now,
                is_held,
                has_crashed,
                passes: 0,
                finished: None,
                version: Steady::default(),
                captured_at: None,
                contents: Contents::default(),
                alarm: None,
            });
        if mover.duty.assignment.epoch < assignment.epoch {
            mover.duty = duty.clone();
        }
        (mover.ordered_at, mover.is_held, mover.has_crashed) = (now, is_held, has_crashed);
        TransferReport {
            is_done: match (transfer.stage, mistake) {
                _ if is_held => false,
                _ if transfer.is_frozen() => true,
                (Stage::Precopy, _) | (Stage::Final, Some(Mistake::NoLastPass)) => mover.passes > 1,
                (Stage::Final, _) => mover.finished == Some(transfer.stops),
                (stage, _) => stage == Stage::Promoting && mover.captured_at.is_some(),
            },
            captured_at: mover.captured_at.map(wall),
            alarm: mover.alarm.clone().or(report.alarm),
            progress: Progress {
                passes: mover.passes,
                ..Progress::default()
            },
            ..report
        }
    }

    fn put_back(&mut self, claim: &str, left: &Left, mut report: TransferReport) -> TransferReport {
        let is_busy = self.receives(claim);
        let own = self
            .volumes
            .iter_mut()
            .filter(|one| one.keeping.iter().any(|it| left.has(it)));
        match own.max_by_key(|one| one.keeping.as_ref().map(|it| it.epoch)) {
            Some(_) if is_busy => {}
            Some(volume) => {
                claim.clone_into(&mut volume.name);
                (report.is_done, report.captured_at) = (true, Some(left.at));
            }
            None => {
                report.problem = Some(Problem {
                    message: "gone".to_owned(),
                    is_permanent: true,
                })
            }
        }
        report
    }

    fn keep_received(
        &mut self,
        Duty {
            transfer,
            assignment,
            ..
        }: &Duty,
        now: Steady,
    ) {
        let Some(mover) = self.movers.remove(&transfer.id) else {
            return;
        };
        let name = assignment.app.name.clone();
        let mut id = format!("{name}-{}", transfer.id);
        // A lying owner can use the id of a transfer twice, but each volume has its own.
        while self.volumes.iter().any(|one| one.id == id) {
            id.push('x');
        }
        self.volumes.push(Volume {
            id,
            uid: assignment.uid,
            version: mover.version,
            contents: mover.contents,
            past: Default::default(),
            keeping: Some(Keeping {
                app: assignment.app.clone(),
                uid: assignment.uid,
                epoch: assignment.epoch,
                claim: name.clone(),
                source: String::new(),
                reason: KeptReason::Moved,
                since: wall(now),
                until: None,
                may_expire: false,
                writes: None,
                was_removed: false,
                origin: None,
            }),
            name,
        });
    }

    pub(crate) fn named(&self, claim: &str) -> Option<&Volume> {
        self.volumes.iter().find(|volume| volume.name == claim)
    }

    /// Whether a volume of this name is being received.
    pub(crate) fn receives(&self, claim: &str) -> bool {
        let mut duties = self.movers.values().map(|mover| &mover.duty);
        duties.any(|duty| duty.side == Side::Receives && duty.assignment.app.name == claim)
    }
}

impl Simulation {
    /// The agent's work on the transfers of an application.
    pub(crate) fn serve_transfers(&mut self, site: usize, app: usize, is_connected: bool) {
        let (own, versions, now) = (&self.sites[site], &self.catalog[app], self.now);
        let Some(&version) = own
            .replica
            .get(&app)
            .filter(|_| !own.cluster.silent.contains(&now))
        else {
            return;
        };
        let (site, mut sealed) =
            Sealed::at(&mut self.sites, site, &versions[version], now, self.mistake);
        let stored = &versions[version].stored;
        let has_transfers = stored
            .assigned()
            .is_some_and(|one| !one.transfers.is_empty());
        let duties = has_transfers.then(|| versions[version].records(&site.target).duties());
        let duties = duties.unwrap_or_default();
        if is_connected && version + 1 == versions.len() {
            match &sealed {
                Some(sealed) => sealed.end_transfers(site, &duties),
                None => site.cluster.movers.retain(|id, mover| {
                    mover.duty.assignment.uid != stored.uid
                        || duties.iter().any(|duty| duty.transfer.id == *id)
                }),
            }
        }
        for duty in &duties {
            let (node, assignment) = (site.target.node, &duty.assignment);
            if site.has_obeyed_newer(assignment) {
                continue;
            }
            let report = match &mut sealed {
                Some(sealed) => sealed.serve(site, duty),
                None => site.cluster.transfer(duty, now, self.mistake),
            };
            let report = CopyReport {
                transfer: Some(Box::new(report)),
                ..Reports { node, assignment }.state(ReportedState::Progressing, None)
            };
            let sent = (self.owner.term, report.clone());
            if is_connected
                && site
                    .process
                    .told
                    .insert(duty.transfer.id.clone(), sent.clone())
                    != Some(sent)
            {
                self.owner.take(app, report);
            }
        }
    }

    /// Ends a pass here and there.
    pub(crate) fn run_movers(&mut self) {
        let now = self.now;
        for (from, to) in (0..SITES).flat_map(|from| (0..SITES).map(move |to| (from, to))) {
            let Ok([from, to]) = self.sites.get_disjoint_mut([from, to]) else {
                continue;
            };
            if from.is_jammed(now) || to.is_jammed(now) {
                continue;
            }
            for (id, sender) in &mut from.cluster.movers {
                let (order, name) = (&sender.duty.transfer, &sender.duty.assignment.app.name);
                let receiver = to.cluster.movers.get_mut(id).filter(|one| {
                    let own = &one.duty.transfer;
                    one.duty.side == Side::Receives
                        && own.from == order.from
                        && own.stage != Stage::Promoting
                        && (!own.is_frozen() || self.mistake == Some(Mistake::NoFreeze))
                });
                let volume = from.cluster.volumes.iter().find(|one| one.name == *name);
                let Some((receiver, volume)) = receiver.zip(volume) else {
                    continue;
                };
                let is_recent = receiver.captured_at.zip(order.refresh);
                let is_recent = is_recent
                    .is_some_and(|(at, refresh)| now.millis_since(at) < refresh.every_millis);
                let waits = match order.stage {
                    Stage::Standby | Stage::Fencing => is_recent,
                    stage => stage == Stage::Stopping,
                };
                // An emptied disk comes with a restart, after which a sender judges at once.
                let earlier = order.succeeds.as_ref().map(|left| left.at);
                let at_stake = receiver
                    .captured_at
                    .map(wall)
                    .or(earlier)
                    .filter(|at| volume.contents.emptied.map(wall) > Some(*at));
                let accepted = order
                    .alarm
                    .as_ref()
                    .filter(|one| one.is_accepted && one.is_emptied())
                    .map(|one| one.captured_at);
                let is_guarded = at_stake > accepted && self.mistake != Some(Mistake::NoAlarm);
                sender.alarm = at_stake.filter(|_| is_guarded).map(|captured_at| Alarm {
                    claims: [name.clone()].into(),
                    captured_at,
                    is_accepted: false,
                    doubted_at: None,
                    crashed: [].into(),
                });
                if waits || order.volumes.is_empty() || !self.random.random_bool(0.15) {
                    continue;
                }
                // The sidecar tells the sender of a crash that its order does not know.
                let is_unjudged = receiver.captured_at.is_some()
                    && volume.contents.damaged > Some(sender.ordered_at);
                if is_guarded || sender.is_held || is_unjudged {
                    continue;
                }
                (receiver.version, receiver.contents) = (volume.version, volume.contents.clone());
                receiver.captured_at = order.refresh.map(|_| now);
                let finished = (order.stage == Stage::Final).then_some(order.stops);
                for mover in [sender, receiver] {
                    (mover.passes, mover.finished) = (mover.passes + 1, finished);
                }
            }
        }
    }

    /// A user asks for a move with data or for the standby, or a site's gateway fails.
    pub(crate) fn disturb_transfers(&mut self) {
        if !self.random.random_bool(0.03) {
            return;
        }
        let (site, app) = (
            self.random.random_range(0..SITES),
            self.random.random_range(0..self.catalog.len()),
        );
        let (now, name) = (self.now, self.sites[site].target.site.clone());
        let standby = self.app(app).stored.status.standby.clone();
        let shown = standby.as_ref().and_then(|one| one.captured_at);
        let wish = match self.random.random_range(0..20) {
            0..3 => {
                let time = Duration::from_secs(self.random.random_range(1..90));
                trace(now, || format!("the gateway of {name} fails for {time:?}"));
                self.sites[site].jammed = now..now + time;
                return;
            }
            3..6 => standby.map(|standby| (standby.site, PinVolumes::Standby)),
            6..14 => Some((name, PinVolumes::Copy)),
            14 if site == 0 => Some((name, PinVolumes::Empty)),
            _ => None,
        };
        let pin = wish.map(|(site, word)| Pin {
            site,
            volumes: Some(word),
            requested_at: format!("{now:?}"),
        });
        trace(now, || format!("{}: {pin:?}", self.app(app).stored.app));
        // A released client names no capture.
        let is_named = site > 0
            && pin
                .iter()
                .any(|pin| pin.volumes == Some(PinVolumes::Standby));
        self.commit(app, |app| {
            app.stored.confirmed_capture = shown.filter(|_| is_named);
            app.edit(|spec| spec.placement.get_or_insert_default().pin = pin)
        });
    }

    /// Lets the running copies write. One that starts must have every write that was promised.
    pub(crate) fn check_writes(&mut self, app: usize) -> Result<(), String> {
        let (uid, now) = (self.app(app).stored.uid, self.now);
        let mut writes = self.checks.writes.remove(&app).unwrap_or_default();
        for site in 0..SITES {
            let cluster = &self.sites[site].cluster;
            let copy = cluster.copies.get(&uid).filter(|copy| copy.runs(now));
            let Some((copy, volume)) = copy.zip(cluster.mounted(uid)) else {
                continue;
            };
            let (epoch, version, id) = (copy.assignment.epoch, volume.version, volume.id.clone());
            if writes
                .writer
                .is_none_or(|(at, since)| at == site || since < epoch)
            {
                if writes.times.last().is_some_and(|last| *last != version) {
                    self.check_loss(
                        app,
                        (writes.writer.unwrap().1, epoch),
                        version,
                        &writes.times,
                    )?;
                    writes.times.retain(|time| *time <= version);
                }
                writes.writer = Some((site, epoch));
                writes.times.push(now);
            }
            let mut volumes = self.sites[site].cluster.volumes.iter_mut();
            volumes.find(|one| one.id == id).unwrap().version = now;
        }
        self.checks.writes.insert(app, writes);
        let stored = &self.catalog[app].last().unwrap().stored;
        for transfer in stored.assigned().iter().flat_map(|one| &one.transfers) {
            self.checks
                .seen
                .extend(match (transfer.stage, &transfer.motive) {
                    (Stage::Final, Some(Motive::Pin(_))) => Some(Seen::CopyByPin),
                    (Stage::Final, Some(Motive::Policy)) => Some(Seen::CopyByPolicy),
                    (Stage::Final, Some(Motive::Return)) => Some(Seen::CopyBack),
                    (Stage::Precopy, _) if transfer.stops > 0 => Some(Seen::BrokenLastPass),
                    (Stage::Promoting, Some(Motive::Pin(_))) => Some(Seen::StandbyByPin),
                    (Stage::Promoting, Some(Motive::Policy)) => Some(Seen::StandbyByPolicy),
                    _ => None,
                });
        }
        Ok(())
    }

    /// Writes may only be missing at the user's word, or after the time of a standby that was used
    /// between the two epochs.
    fn check_loss(
        &self,
        app: usize,
        epochs: (Epoch, Epoch),
        version: Steady,
        times: &[Steady],
    ) -> Result<(), String> {
        let all = self.catalog[app].iter().map(|one| &one.stored);
        let mut pins = all.clone().filter_map(|one| one.policy.pin.as_ref());
        if pins.any(|pin| pin.volumes == Some(PinVolumes::Empty)) {
            return Ok(());
        }
        let between: BTreeMap<_, _> = all
            .filter_map(|one| one.assign.as_ref())
            .filter(|(_, epoch)| (epochs.0..=epochs.1).contains(epoch))
            .map(|(assign, epoch)| (*epoch, assign))
            .collect();
        let mut steps = between.values().zip(between.values().skip(1));
        let first_lost = times.iter().find(|time| **time > version).copied();
        let is_allowed = steps.any(|(before, after)| {
            let promoted = before
                .transfers
                .iter()
                .find(|one| one.stage == Stage::Promoting);
            let named = after
                .carry_over
                .copied
                .as_ref()
                .and_then(|one| one.captured_at);
            promoted.zip(named).is_some_and(|(promoted, named)| {
                let lost = wall(*times.last().unwrap()).millis_since(named);
                let limit = MAX_LOSS + GRACE + krake_lease::GUARD_MARGIN + crate::TICK;
                first_lost.is_none_or(|first| wall(first) >= named)
                    && (promoted.motive != Some(Motive::Policy)
                        || u128::from(lost) <= limit.as_millis())
            })
        });
        require(is_allowed, || {
            let name = &self.app(app).stored.app;
            format!(
                "lost write: {name} starts at {:?} with the data of {version:?}",
                self.now
            )
        })
    }

    /// At rest, no move hangs, and only standbys have movers.
    pub(crate) fn check_transfers_ended(&self) -> Result<(), String> {
        let movers = self
            .sites
            .iter()
            .flat_map(|site| site.cluster.movers.values());
        for Duty {
            transfer,
            assignment,
            ..
        } in movers.map(|mover| &mover.duty)
        {
            // A move is tried again and again if its user has deleted the volumes, or has to
            // correct the newest revision.
            let is_bad = assignment.manifests[0].to_string().contains("bad-");
            require(
                transfer.stage == Stage::Standby
                    || transfer.volumes.is_empty()
                    || is_bad && transfer.stage == Stage::Precopy,
                || format!("I5: {} still has {transfer:?}", assignment.app),
            )?;
        }
        Ok(())
    }
}

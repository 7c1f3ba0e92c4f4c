//! The invariants.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use krake_model::application::{AppPhase, CopyRole, FailoverMode, MigrationStrategy, PinVolumes};
use krake_model::assignment::Assigned;
use krake_model::decision::Trigger;
use krake_model::transfer::Stage;
use krake_model::{AppUid, DecisionRecord, Epoch, Steady};

use crate::catalog::{App, DETECT_AFTER};
use crate::damage::Accident;
use crate::faults::Weather;
use crate::transfers::Writes;
use crate::{Simulation, wall};

/// A volume, by site and id.
type VolumeId = (usize, String);

/// A situation that runs have to go through, or their checks would prove nothing about it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Seen {
    /// A copy stays beyond `detectAfter` at a node that has announced its restart.
    WaitForRestart,
    /// A copy stays that long while the leader hears no other node.
    Isolation,
    /// A copy stays that long while members are missing after a restore.
    MissingMembers,
    /// An application has no copy, and its data is at a site that has left.
    WaitForData,
    /// It returns to that site, which has joined again.
    ReturnToData,
    /// An application gets the room that another one has left for it.
    Exchange,
    /// An application gives back the room that it has asked for in an exchange.
    ExchangeCalledOff,
    /// Volumes are copied at their user's word.
    CopyByPin,
    /// They are copied because their site is emptied.
    CopyByPolicy,
    /// They are copied back, because the new copy has failed.
    CopyBack,
    /// An application starts again at its old site, because the last pass broke off.
    BrokenLastPass,
    /// It starts from its standby at its user's word.
    StandbyByPin,
    /// It does so by itself.
    StandbyByPolicy,
    /// It starts from the volumes that its last move has left.
    OldVolumesUsed,
    /// It starts from its standby after its disk was emptied.
    LossUndone,
    /// Its user accepts an emptied disk.
    LossAccepted,
    /// It starts from its standby after a file was damaged.
    DamageUndone,
    /// Its user overrides the hold after a crash.
    DamageAccepted,
    /// A refresh replaces the capture that its user has just confirmed.
    CaptureGone,
    /// A power limit holds a Job back.
    HeldJob,
    /// A Job starts within that limit.
    StartUnderLimit,
    /// A user has suspended a Job.
    SuspendedJob,
    /// A resumable Job ends after a pause.
    EndAfterPause,
    /// It pauses at a second site.
    PauseAfterFailover,
    /// A queue ends its pause.
    ResumedForQueue,
    /// A part of an array fails over after some of its indexes were recorded.
    PartContinued,
    /// A part goes before its end, and leaves its indexes to others.
    PartGivenBack,
    /// A part that does not fail over waits for its lost site.
    PartWaitsForSite,
    /// An index starts for the second time.
    IndexRepeated,
    /// An array that has begun waits for better hours.
    ArrayRests,
    /// Its stop waits for a Job.
    WaitForJob,
    /// It returns to kept volumes on which one of its Jobs has ended.
    JobLeftOut,
    /// A holder of a sealed namespace refuses to apply a copy.
    StartRefused,
    /// A holder refuses its part in a transfer.
    TransferRefused,
    /// A keeper hands its data over to another holder.
    HandOver,
    /// The holder of a standby becomes the keeper with its user's confirmation.
    ConfirmedPromotion,
    /// It becomes the keeper because the last one does not answer.
    Promotion,
    /// A site keeps freed capacity for a large Job.
    ReservedForJob,
    /// It does so for a lost service.
    ReservedForService,
    /// A Job gives way to a higher priority of its namespace.
    PreemptedForJob,
    /// It gives way to a lost service.
    PreemptedForService,
    /// A site restarts while its queue has tickets.
    QueueLost,
    /// The old copy of a move stops its StatefulSet.
    Parked,
    /// A scheduled time falls into a move, and its run starts late.
    LateRun,
}

/// What the checks remember.
#[derive(Default)]
pub(crate) struct Checks {
    /// The stage of the run.
    pub(crate) stage: usize,
    /// The highest epoch that each site has applied of each application.
    applied: BTreeMap<(usize, AppUid), Epoch>,
    /// The volume with which each application has last run as its only copy, by the name of its
    /// claim, and all volumes with which it has.
    newest: BTreeMap<String, VolumeId>,
    proven: BTreeSet<VolumeId>,
    pub(crate) writes: BTreeMap<usize, Writes>,
    /// The last accident of each application, while its user has not accepted it.
    pub(crate) accidents: BTreeMap<usize, Accident>,
    /// The runs of each application's CronJob.
    pub(crate) runs: BTreeMap<usize, crate::controllers::Runs>,
    pub(crate) seen: BTreeSet<Seen>,
}

impl Checks {
    pub(crate) fn saw(&mut self, seen: Seen, has_happened: bool) {
        self.seen.extend(has_happened.then_some(seen));
    }
}

pub(crate) fn require(holds: bool, why: impl FnOnce() -> String) -> Result<(), String> {
    holds.then_some(()).ok_or_else(why)
}

impl Simulation {
    pub(crate) fn check(&mut self) -> Result<(), String> {
        for app in 0..self.catalog.len() {
            self.check_copies(app)?;
            self.confirm_again(app);
            if self.weather == Weather::Turnover {
                self.note_members(app);
            }
            if self.app(app).wishes.is_some() {
                self.check_slots(self.app(app))?;
                continue;
            }
            self.check_controllers(app)?;
            self.check_returns(app)?;
            if self.has_movers {
                self.check_writes(app)?;
                self.check_contents(app)?;
                self.check_last_copy(app)?;
                self.check_confirmed_capture(app)?;
                continue;
            }
            self.check_data(app)?;
            if self.weather.loses_no_request() && self.checks.stage > 0 {
                self.check_requests(self.app(app))?;
            }
        }
        Ok(())
    }

    fn check_copies(&mut self, app: usize) -> Result<(), String> {
        let stored = &self.catalog[app].last().unwrap().stored;
        let mut running = 0;
        for (index, site) in self.sites.iter().enumerate() {
            let Some(copy) = site.cluster.copies.get(&stored.uid) else {
                continue;
            };
            let epoch = copy.assignment.epoch;
            let before = self.checks.applied.insert((index, stored.uid), epoch);
            require(before <= Some(epoch), || {
                format!(
                    "I3: {} has applied an older epoch of {}",
                    site.target, stored.app
                )
            })?;
            running += usize::from(copy.runs(self.now));
        }
        let is_exclusive = stored.policy.failover_mode == FailoverMode::Exclusive;
        require(!is_exclusive || running <= 1, || {
            format!("I4: {} runs twice at {:?}", stored.app, self.now)
        })
    }

    /// A client that uses the first address in the status loses no request.
    fn check_requests(&self, app: &App) -> Result<(), String> {
        let stored = &app.stored;
        if stored.policy.migration_strategy == MigrationStrategy::Recreate
            || stored.policy.failover_mode == FailoverMode::Exclusive
        {
            return Ok(());
        }
        let named = stored
            .status
            .copies
            .iter()
            .find(|copy| !copy.services.is_empty());
        let site = self
            .sites
            .iter()
            .find(|site| named.is_some_and(|copy| copy.site == site.target.site));
        let serves = site
            .and_then(|site| site.cluster.copies.get(&stored.uid))
            .is_some_and(|copy| copy.serves(self.now));
        // A copy that crashes is noticed, and the status changes, a moment later.
        let has_crashed = stored.copies().any(|copy| copy.role == CopyRole::Outgoing)
            && named.is_some_and(|copy| copy.role == CopyRole::Active);
        require(serves || has_crashed, || {
            format!("I14: {} loses a request at {:?}", stored.app, self.now)
        })
    }

    /// No application runs with older data than it last had, unless its user has asked for that.
    fn check_data(&mut self, app: usize) -> Result<(), String> {
        let stored = &self.catalog[app].last().unwrap().stored;
        let Some(active) = stored.active().filter(|_| stored.needs.has_data) else {
            return Ok(());
        };
        let Some(site) = self.site_of(&active.target) else {
            return Ok(());
        };
        let cluster = &self.sites[site].cluster;
        let copy = cluster
            .copies
            .get(&stored.uid)
            .filter(|copy| Some(copy.assignment.epoch) == stored.epoch());
        let Some(volume) = copy.and_then(|_| cluster.mounted(stored.uid)) else {
            return Ok(());
        };
        let (id, checks) = ((site, volume.id.clone()), &mut self.checks);
        let claim = volume.id.rsplit_once('-').unwrap().0;
        let mut pins = self.catalog[app]
            .iter()
            .filter_map(|version| version.stored.policy.pin.as_deref());
        let is_older = checks.proven.contains(&id) && checks.newest[claim] != id;
        let is_asked = is_older
            && pins
                .any(|pin| pin.site == active.target.site && pin.volumes == Some(PinVolumes::Kept));
        require(!is_older || is_asked, || {
            format!(
                "I13: {} runs with the older volume {id:?} at {:?}",
                stored.app, self.now
            )
        })?;
        let is_shown = stored
            .status
            .copies
            .iter()
            .any(|copy| Some(copy.epoch) == stored.epoch());
        let is_alone = stored.copies().all(|copy| copy.role != CopyRole::Outgoing);
        if is_shown
            && is_alone
            && stored.status.phase == Some(AppPhase::Running)
            && stored.is_newest()
        {
            checks.newest.insert(claim.to_owned(), id.clone());
            checks.proven.insert(id);
        }
        Ok(())
    }

    /// A volume is deleted only at its user's word, or after its site has announced that.
    pub(crate) fn check_deleted(&mut self, site: usize) -> Result<(), String> {
        for volume in std::mem::take(&mut self.sites[site].cluster.deleted) {
            let app = (0..self.catalog.len())
                .map(|app| self.app(app))
                .find(|app| app.stored.uid == volume.uid)
                .unwrap();
            let mut objects = app.volumes.iter().filter(|one| {
                one.spec.volume.id == volume.id && one.spec.target == self.sites[site].target
            });
            let has_ended = volume
                .keeping
                .and_then(|keeping| keeping.until)
                .is_some_and(|end| end <= wall(self.now));
            let is_allowed = (app.stored.deleting && !app.stored.keeps_volumes)
                || objects.any(|one| one.is_deleted || (has_ended && one.announced.is_some()));
            require(is_allowed, || {
                format!(
                    "I13: site{site} has deleted the volume {} at {:?}",
                    volume.id, self.now
                )
            })?;
        }
        Ok(())
    }

    pub(crate) fn check_assignment(
        &self,
        app: &App,
        before: Option<&Assigned>,
        next: &Assigned,
        decision: Option<&DecisionRecord>,
    ) -> Result<(), String> {
        self.check_members(app, before, next)?;
        if app.stored.app.is_job() && app.stored.deleting {
            return Ok(());
        }
        let now = self.now;
        let active = |assign: &Assigned| {
            assign
                .copy(CopyRole::Active)
                .map(|copy| copy.target.clone())
        };
        let Some(left) = before
            .and_then(active)
            .filter(|old| Some(old) != active(next).as_ref())
        else {
            return Ok(());
        };
        let is_lost = |site: usize| {
            let has_lasted = |silent: &Range<Steady>, limit| {
                silent.contains(&now) && now - silent.start >= limit
            };
            self.members.has_left(&left.node)
                || has_lasted(&self.sites[site].silent, self.patience(app, site))
                || has_lasted(&self.sites[site].cluster.silent, DETECT_AFTER)
        };
        let is_failover = decision.is_some_and(|decision| decision.trigger == Trigger::SiteLost);
        let is_unfounded = self.weather == Weather::Blips
            || (is_failover && !self.site_of(&left).is_none_or(is_lost));
        require(!is_unfounded, || {
            format!(
                "I11: {} leaves {left}, which is not lost, at {now:?}",
                next.app
            )
        })?;
        require(self.checks.stage < 3, || {
            format!(
                "I12: {} leaves {left} while nothing changes, at {now:?}",
                next.app
            )
        })
    }

    pub(crate) fn end_stage(&mut self, stage: usize) -> Result<(), String> {
        self.checks.stage = stage + 1;
        if stage == 1 {
            self.repair_files();
            self.sites
                .iter_mut()
                .for_each(|site| site.cluster.repair(self.now));
        }
        if stage < 3 {
            return Ok(());
        }
        self.check_holders()?;
        self.check_transfers_ended()?;
        for last in self.catalog.iter().filter_map(|versions| versions.last()) {
            let App { stored, end, .. } = last;
            let copies: Vec<_> = self
                .sites
                .iter()
                .filter_map(|site| site.cluster.copies.get(&stored.uid))
                .collect();
            let (app, status) = (&stored.app, &stored.status);
            if stored.deleting {
                require(end.is_some() && copies.is_empty(), || {
                    format!("{app} is not deleted: {status:?}")
                })?;
                continue;
            }
            self.check_rest(last)?;
            let mut named = last
                .assignments()
                .into_iter()
                .flat_map(|(one, _)| one.targets());
            require(named.all(|at| !self.members.has_left(&at.node)), || {
                format!("I5: {app} still names a site that has left: {status:?}")
            })?;
            require(copies.len() <= last.assignments().len(), || {
                format!("I12: {app} is still moving: {status:?}")
            })?;
            // After a loss, it may wait for its user, or have only a bad version left.
            let may_be_down = matches!(self.weather, Weather::Storm | Weather::Turnover);
            // A bad revision may have converted the data, so a start from the standby continues it.
            // So does a move of an application that it has taken down already.
            let is_continued = stored.assigned().is_some_and(|one| {
                let versions = self.catalog.iter().flatten().map(|one| &one.stored);
                let own = versions.filter(|one| one.uid == stored.uid);
                own.flat_map(|one| &one.status.transfer)
                    .any(|it| it.stage == Stage::Fencing)
                    || one
                        .carry_over
                        .unready
                        .iter()
                        .any(|one| one.mounts && !one.is_outdated)
            });
            let is_bad = copies.iter().any(|copy| copy.image().starts_with("bad"));
            let may_be_down = may_be_down || is_bad && is_continued;
            let serves = copies.iter().any(|copy| copy.serves(self.now));
            require(serves || may_be_down, || {
                format!("I14: {app} has lost its working version: {status:?}")
            })?;
        }
        Ok(())
    }
}

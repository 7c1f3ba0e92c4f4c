//! Keeps the standby of an application.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use krake_model::application::{CopyRole, MigrationStrategy};
use krake_model::assignment::Assigned;
use krake_model::continuity::{Unready, UnreadyState};
use krake_model::decision::{Target, Trigger};
use krake_model::phase::Phase;
use krake_model::transfer::{Left, Refresh, Stage, Transfer};
use krake_model::volume::KeptVolume;
use krake_model::{Epoch, Steady, Timestamp};
use krake_placement::decide::SiteState;
use krake_spec::data::Standby;
use krake_workload::digest;
use serde_json::json;

use super::choice::{barrier, best_beside, objection, obstacle};
use super::{Step, alarm, draft, hold, is_alive, moving};
use crate::classify::{State, classify, is_up};
use crate::excluded::is_excluded;
use crate::placement::unrestricted;
use crate::volumes::{prefer, refuse};
use crate::world::{Liveness, World};
use crate::{Memory, StoredApp, continuity, full_names};

/// How long a site is avoided that could not hold the standby.
const AVOIDED: Duration = Duration::from_secs(120);
/// How long the site of a standby may be silent, as for a reboot, before another one is sought.
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// How often the age of a standby is checked, at least.
const CHECK: Duration = Duration::from_secs(10);
/// The same while the application's site is silent.
const SILENT_CHECK: Duration = Duration::from_secs(1);
/// The most Jobs, and the most revisions, that are named as later than a capture.
const LATER_MAX: usize = 20;
/// Stands for a revision that has no number.
const CHANGE: &str = "a change of its manifests";

/// When the standby has to be checked again without a report.
pub(crate) fn next_check(app: &StoredApp, world: &dyn World) -> Steady {
    let Some(policy) = &app.policy.data.standby else {
        return Steady::NEVER;
    };
    let margin = policy.max_loss.saturating_sub(warning_age(policy)) / 2;
    let is_silent = app
        .active()
        .is_some_and(|copy| !is_alive(app, world, &copy.target));
    world.steady()
        + if is_silent {
            SILENT_CHECK
        } else {
            margin.clamp(SILENT_CHECK, CHECK)
        }
}

/// The age at which the status warns: halfway from a refresh that is due to the limit.
pub(super) fn warning_age(policy: &Standby) -> Duration {
    (policy.every + policy.max_loss) / 2
}

/// The instant that a standby shows. While its site cannot tell, that of the status counts.
pub(super) fn captured_at(
    app: &StoredApp,
    memory: &Memory,
    transfer: &Transfer,
) -> Option<Timestamp> {
    if let Some(left) = &transfer.kept {
        return Some(left.at);
    }
    let report = memory.transfers.newest(transfer, &transfer.to);
    let is_unknown = report.is_none_or(|report| report.problem.is_some());
    let shown = app.status.standby.as_ref();
    let shown = shown.filter(|shown| is_unknown && shown.id == transfer.id);
    report
        .and_then(|one| one.captured_at)
        .or_else(|| shown?.captured_at)
}

/// The kept volumes of the application at a backend.
fn kept_at<'a>(app: &'a StoredApp, at: &'a Target) -> impl Iterator<Item = &'a KeptVolume> + Clone {
    let here = app.kept.iter().filter(move |kept| kept.target == *at);
    here.map(|kept| &kept.volume)
        .filter(|one| one.bound && one.keeping.uid == app.uid)
}

/// The volumes that a transfer leaves at its commit, if a last pass has verified them. Those that a
/// failover leaves have writes that the application has lost, so they are never its standby.
pub(super) fn left_by(app: &StoredApp, transfer: &Transfer) -> Option<Left> {
    let own = kept_at(app, &transfer.from).filter(|one| one.is_in_place());
    let notes = own
        .map(|one| &one.keeping)
        .filter(|one| transfer.volumes.contains_key(&one.claim));
    let left = Left {
        at: notes.clone().map(|one| one.since).min()?,
        epoch: notes.clone().map(|one| one.epoch).min()?,
        claims: notes.map(|one| one.claim.clone()).collect(),
        is_standby: true,
    };
    (transfer.stage == Stage::Final && left.claims.len() == transfer.volumes.len()).then_some(left)
}

/// The old volumes of the last move as a standby, while their site keeps all of them.
pub(super) fn old_volumes(app: &StoredApp, world: &dyn World) -> Option<Transfer> {
    let copied = app.carry_over()?.copied.as_ref()?;
    let left = copied.left.as_ref().filter(|left| left.is_standby)?;
    let own = kept_at(app, &copied.from).filter(|one| left.has(&one.keeping));
    let is_whole = left
        .claims
        .iter()
        .all(|claim| own.clone().any(|one| one.keeping.claim == *claim));
    (is_whole && !world.has_left(&copied.from.node)).then(|| Transfer {
        id: digest(&json!([app.uid, left.epoch])),
        kept: Some(left.clone()),
        ..draft(app, world, &copied.to, &copied.from)
    })
}

/// Orders standbys. The successor of one with an alarm has captured the emptied or damaged volumes.
fn worth(app: &StoredApp, memory: &Memory, standby: &Transfer) -> (bool, Option<i64>) {
    let alarm = standby.alarm.as_ref().filter(|one| !one.is_accepted);
    // After a crash, the successor gets an alarm too, so the older capture is the better one.
    let sign = if alarm.is_some_and(|one| !one.is_emptied()) {
        -1
    } else {
        1
    };
    let time = captured_at(app, memory, standby).map(|at| sign * at.as_millis());
    (alarm.is_some() && time.is_some(), time)
}

/// Whether a site that should hold a standby has been silent for too long.
pub(super) fn is_gone(app: &StoredApp, world: &dyn World, to: &Target) -> bool {
    app.policy.data.standby.as_ref().is_some_and(|policy| {
        let limit = policy
            .max_loss
            .min(SILENCE_MAX)
            .max(app.policy.detect_after);
        world.liveness(&to.node, limit) == Liveness::Lost || world.silence(to) > limit
    })
}

/// The standby with the newest capture. There are two while one replaces the other.
pub(super) fn refreshed<'a>(app: &'a StoredApp, memory: &Memory) -> Option<&'a Transfer> {
    let all = app.assigned()?.transfers.iter();
    let standbys = all.filter(|one| one.refresh.is_some());
    standbys.max_by_key(|one| worth(app, memory, one))
}

/// The same, or the old volumes of the last move if their data is newer. The application cannot
/// start at an excluded site, so a capture there counts less.
pub(super) fn newest(app: &StoredApp, memory: &Memory, world: &dyn World) -> Option<Transfer> {
    let transfers = app.assigned()?.transfers.iter();
    let standbys = transfers.filter(|transfer| transfer.refresh.is_some());
    let all = old_volumes(app, world).into_iter().chain(standbys.cloned());
    all.max_by_key(|standby| {
        let (has_alarm, time) = worth(app, memory, standby);
        let can_start = time.is_some() && !is_excluded(app, world, &standby.to);
        (has_alarm, can_start && !has_alarm, time)
    })
}

/// The refreshed standby at a site that the constraints allow, other than that of `beside`.
pub(super) fn allowed<'a>(
    app: &'a StoredApp,
    world: &dyn World,
    beside: &Target,
) -> Option<&'a Transfer> {
    app.assigned()?.transfers.iter().find(|transfer| {
        transfer.refresh.is_some()
            && transfer.to.node != beside.node
            && !is_excluded(app, world, &transfer.to)
    })
}

/// Notes in the next assignment whether the old volumes are still the standby, which standby each
/// first capture replaces, and which transfers wait for the stop.
pub(crate) fn pass_on(app: &StoredApp, memory: &Memory, next: &mut Assigned) {
    if let Some(left) = next
        .carry_over
        .copied
        .as_mut()
        .and_then(|one| one.left.as_mut())
    {
        let mut standbys = next.transfers.iter().filter(|one| one.refresh.is_some());
        left.is_standby &= app.policy.data.standby.is_some()
            && standbys.all(|one| captured_at(app, memory, one) < Some(left.at));
    }
    let left = next
        .carry_over
        .copied
        .as_ref()
        .and_then(|one| one.left.as_ref());
    let standbys = next.transfers.iter().filter(|one| one.refresh.is_some());
    let captures = standbys.filter_map(|one| {
        Some(Left {
            at: captured_at(app, memory, one)?,
            epoch: Epoch::default(),
            claims: one.volumes.keys().cloned().collect(),
            is_standby: false,
        })
    });
    let earlier = captures
        .chain(left.filter(|left| left.is_standby).cloned())
        .max_by_key(|one| one.at);
    for one in &mut next.transfers {
        let is_first = one.refresh.is_some() && captured_at(app, memory, one).is_none();
        one.succeeds = earlier.clone().filter(|_| is_first);
        if matches!(one.stage, Stage::Standby | Stage::Precopy) {
            one.is_cold = app.policy.data.is_cold;
        }
    }
}

/// The Jobs and revisions that came after a capture, each with the time at which it was last seen.
pub(super) fn later(
    app: &StoredApp,
    memory: &Memory,
    now: Timestamp,
    captured_at: Timestamp,
) -> BTreeMap<String, Timestamp> {
    let status = &app.status;
    let mut all = status
        .standby
        .as_ref()
        .map(|one| one.later.clone())
        .unwrap_or_default();
    all.retain(|name, at| *at > captured_at && name != CHANGE);
    let running = |all: &[Unready]| {
        let running = all.iter().filter(|one| one.state == UnreadyState::Running);
        BTreeSet::from_iter(running.map(|one| one.name.clone()))
    };
    let (before, after) = (
        running(&status.unready),
        running(&continuity::unready(app, memory)),
    );
    all.extend((&before - &after).into_iter().map(|name| (name, now)));
    for name in after {
        all.entry(name)
            .or_insert(now.max(captured_at.plus_millis(1)));
    }
    if let Some(report) = continuity::seen(app, memory) {
        let ended = app.outline.runs.iter().filter(|run| {
            report.completed.contains(&run.digest) && !status.completed_jobs.contains(&run.digest)
        });
        all.extend(ended.map(|run| (run.title.clone(), now)));
    }
    // The time of a revision is rounded down to a second.
    let written = app
        .written
        .iter()
        .map(|(name, at)| (name.clone(), at.plus_millis(999)));
    let mut revisions = Vec::from_iter(written.filter(|(_, at)| *at > captured_at));
    let changed = app
        .carry_over()
        .and_then(|past| past.lineage.as_ref()?.since);
    if let Some(at) = changed.filter(|at| *at > captured_at && revisions.is_empty()) {
        revisions.push((CHANGE.to_owned(), at));
    }
    all.into_iter()
        .take(LATER_MAX)
        .chain(revisions.into_iter().take(LATER_MAX))
        .collect()
}

/// The site for a new standby of the volumes at `from`, or why there is none.
pub(super) fn choose(
    app: &StoredApp,
    memory: &Memory,
    world: &dyn World,
    from: &Target,
) -> Result<Target, String> {
    let own = world.sites().iter().find(|site| site.target == *from);
    if let Some(why) = own.and_then(|own| obstacle(app, memory, own)) {
        return Err(why);
    }
    // A standby runs nothing, so it need not wait for an old copy at a lost site to end.
    let mut beside = app.clone();
    beside.policy.migration_strategy = MigrationStrategy::Surge;
    let mut problem = unrestricted(&beside, memory, world, Trigger::Timer);
    let transfers = app.assigned().map_or(&[][..], |assign| &assign.transfers);
    refuse(&mut problem, |site| {
        let is_taken = transfers.iter().any(|one| one.to == site.target);
        let avoided = memory.transfers.avoided.get(&site.target);
        barrier(app, from, site)
            .or_else(|| avoided.map(|(_, why)| why.clone()))
            .or_else(|| is_taken.then(|| "it holds the old standby".to_owned()))
    });
    full_names::restrict(app, &mut problem);
    let operator = |site: &SiteState| site.labels.get("operator").cloned();
    prefer(&mut problem, |site| {
        (operator(site) == own.and_then(operator)).then(|| "it has the same operator".to_owned())
    });
    best_beside(from, problem)
}

impl Step<'_> {
    /// Stops all copying to the standbys at excluded sites, at both ends. Their captures stay.
    pub(super) fn freeze_excluded(&mut self) {
        for standby in &mut self.next.transfers {
            if standby.stage == Stage::Standby && is_excluded(self.app, self.world, &standby.to) {
                standby.frozen_since.get_or_insert(self.world.now());
            }
        }
    }

    /// Turns a standby into kept volumes.
    fn keep_volumes(&mut self, standby: &Transfer) {
        self.change(standby, |kept| {
            (kept.stage, kept.refresh, kept.frozen_since) = (Stage::Promoting, None, None);
        });
    }

    /// Gives the application one standby. An old one stays until its successor has a capture.
    pub(super) fn keep_standby(&mut self) {
        let (app, before) = (self.app, self.next.transfers.clone());
        let policy = app.policy.data.standby.as_deref();
        let refresh = policy.map(|policy| Refresh {
            every_millis: policy.every.as_millis() as u64,
            max_pause_millis: policy.max_pause.as_millis() as u64,
        });
        let standbys = || before.iter().filter(|one| one.stage == Stage::Standby);
        let active = self
            .next
            .copy(CopyRole::Active)
            .map(|copy| copy.target.clone());
        // An alarm ends with its standby, but the loss stays until the user decides.
        let loss = alarm::open(app)
            .map(|(loss, _)| loss)
            .filter(|_| refresh.is_none());
        let has_crashed = hold::all(app, self.memory).any(|one| one.has_crashed());
        let is_given_up = refresh.is_none() && loss.is_none() && !has_crashed;
        let losses = &mut self.next.carry_over.losses;
        if let Some(loss) = loss.filter(|loss| !losses.contains(loss)) {
            crate::losses::add(losses, loss);
        }
        let report = active
            .as_ref()
            .and_then(|at| self.memory.copies.current(app, at));
        let is_uninstalled = report.is_some_and(|report| is_up(report) && report.claims.is_empty());
        for standby in standbys() {
            // Without volumes in use, no successor would ever replace an excluded standby.
            let is_stranded = is_uninstalled
                && standby.alarm.is_none()
                && is_excluded(app, self.world, &standby.to);
            let may_stay = refresh.is_some() && !is_stranded;
            match &active {
                Some(at) if is_given_up && is_alive(app, self.world, at) => self.end(standby),
                None if refresh.is_some() => {}
                Some(at) if may_stay && at.is_same_place(&standby.from) => {
                    self.change(standby, |one| {
                        (one.from, one.refresh) = (at.clone(), refresh)
                    });
                }
                // A start on other volumes may fail, and then return to the damaged ones.
                Some(at) if refresh.is_some() && self.may_return_to(standby, at) => {}
                // The application has left this data, or no other site may have it. So it is kept.
                _ if captured_at(app, self.memory, standby).is_some() => self.keep_volumes(standby),
                _ => self.end(standby),
            }
        }
        let (Some(_), Phase::Running(copy)) = (policy, Phase::of(self.next)) else {
            return;
        };
        let report = self.memory.copies.current(app, &copy.target);
        let has_data = report.is_some_and(|report| !report.claims.is_empty());
        let state = classify(app, self.memory, self.world, &copy.target);
        let is_seen = has_data && matches!(state, State::Up | State::NotReady | State::Failed);
        let is_requested =
            |standby: &Transfer| standby.is_frozen() && !is_excluded(app, self.world, &standby.to);
        if is_seen
            && self.next.transfers == before
            && moving(self.next).is_none()
            && alarm::open(app).is_none()
            && !before.iter().any(is_requested)
        {
            self.replace_flawed(&copy.target, refresh);
        }
    }

    /// Takes one step towards a single standby of the volumes at `from`, at a site that may hold
    /// it.
    fn replace_flawed(&mut self, from: &Target, refresh: Option<Refresh>) {
        let (app, world, before) = (self.app, self.world, self.next.transfers.clone());
        let standbys = || before.iter().filter(|one| one.stage == Stage::Standby);
        let is_barred = |standby: &Transfer| is_excluded(app, world, &standby.to);
        let (sound, flawed): (Vec<_>, Vec<_>) =
            standbys().partition(|one| self.flaw(one).is_none());
        let time = |one: &Transfer| captured_at(app, self.memory, one);
        let best = sound.iter().copied().max_by_key(|one| time(one));
        // While the data is in doubt, no capture is given up, and only a lost one gets a successor.
        let is_held = hold::all(app, self.memory).next().is_some();
        let may_succeed = !is_held || flawed.iter().all(|one| is_gone(app, self.world, &one.to));
        let is_needless = |one: &&Transfer| {
            let is_outdated = standbys().any(|other| time(other) > time(one));
            Some(*one) != best
                && (time(one).is_none()
                    || !is_held && (is_outdated || best.and_then(time).is_some()))
        };
        if let Some(needless) = flawed.iter().chain(&sound).copied().find(is_needless) {
            let until = self.world.steady() + AVOIDED;
            let flaw = self.flaw(needless);
            // The constraints bar an excluded site only for as long as they exclude it.
            let flaw = flaw.filter(|_| !is_barred(needless));
            let avoided = flaw.map(|why| (needless.to.clone(), (until, why)));
            self.memory.transfers.avoided.extend(avoided);
            // A silent site deletes nothing, and the status has to name the data that it has.
            match is_barred(needless) && !is_alive(app, world, &needless.to) {
                true => self.keep_volumes(needless),
                false => self.end(needless),
            }
        } else if best.is_none() && may_succeed {
            if let Ok(to) = choose(app, self.memory, world, from) {
                self.next.transfers.push(Transfer {
                    refresh,
                    ..draft(app, world, from, &to)
                });
            } else if let Some(last) = standbys().find(|standby| !is_held && is_barred(standby)) {
                self.keep_volumes(last);
            }
        }
    }

    /// Whether the application that is starting `at` a third site may return to the volumes whose
    /// only intact copy this standby may be.
    fn may_return_to(&self, standby: &Transfer, at: &Target) -> bool {
        let old = self.next.copy(CopyRole::Outgoing).map(|copy| &copy.target);
        standby.alarm.as_ref().is_some_and(|one| !one.is_accepted)
            && at.node != standby.to.node
            && old.or(self.next.back.as_ref()) == Some(&standby.from)
    }

    /// Why another site should hold the standby.
    fn flaw(&self, standby: &Transfer) -> Option<String> {
        let (app, world, to) = (self.app, self.world, &standby.to);
        let report = self.memory.transfers.newest(standby, to);
        let problem = report.and_then(|report| report.problem.clone());
        objection(app, world, to)
            .or_else(|| is_gone(app, world, to).then(|| "it was lost".to_owned()))
            .or_else(|| {
                problem
                    .filter(|one| one.is_permanent)
                    .map(|one| one.message)
            })
    }
}

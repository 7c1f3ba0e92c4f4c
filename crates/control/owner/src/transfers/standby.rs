//! Keeps the standby of an application, and decides when the application starts from it.

use std::time::Duration;

use krake_model::application::{CopyRole, MigrationStrategy, PinVolumes};
use krake_model::decision::{Target, Trigger};
use krake_model::phase::Phase;
use krake_model::transfer::{Motive, Refresh, Stage, Transfer};
use krake_model::{Steady, Timestamp};
use krake_placement::decide::SiteState;
use krake_spec::data::Standby;

use super::choice::{barrier, best_beside, costly_setback, objection, obstacle};
use super::moves::note_setback;
use super::{Step, asked, draft, has_stopped, is_alive, moving};
use crate::classify::{State, classify};
use crate::placement::unrestricted;
use crate::volumes::{prefer, refuse};
use crate::world::{Liveness, World};
use crate::{Memory, StoredApp, full_names};

/// How long a site is avoided that could not hold the standby.
const AVOIDED: Duration = Duration::from_secs(120);
/// How often the age of a standby is checked, at least.
const CHECK: Duration = Duration::from_secs(10);
/// The same while the application's site is silent.
const SILENT_CHECK: Duration = Duration::from_secs(1);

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
    let report = memory.transfers.newest(transfer, &transfer.to);
    let is_unknown = report.is_none_or(|report| report.problem.is_some());
    let shown = app.status.standby.as_ref();
    let shown = shown.filter(|shown| is_unknown && shown.id == transfer.id);
    report
        .and_then(|one| one.captured_at)
        .or_else(|| shown?.captured_at)
}

/// The standby with the newest data. There are two while one replaces the other.
pub(super) fn newest<'a>(app: &'a StoredApp, memory: &Memory) -> Option<&'a Transfer> {
    let all = app.assigned()?.transfers.iter();
    let standbys = all.filter(|one| one.refresh.is_some());
    standbys.max_by_key(|one| captured_at(app, memory, one))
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

/// Whether the lease of the application's silent site has ended within `maxLoss` of the capture.
/// It ends its running time after the site was last heard.
pub(super) fn is_within_loss(
    app: &StoredApp,
    world: &dyn World,
    from: &Target,
    captured_at: Timestamp,
) -> bool {
    let lease = app.assigned().and_then(|assign| assign.lease);
    let Some((lease, policy)) = lease.zip(app.policy.data.standby.as_ref()) else {
        return false;
    };
    let age = Duration::from_millis(world.now().millis_since(captured_at));
    let silence = (age + lease.terms().run).saturating_sub(policy.max_loss);
    !lease.is_new && world.liveness(&from.node, silence) == Liveness::Lost
}

impl Step<'_> {
    /// Begins the start from the standby, at its user's word or when its spec calls for that.
    pub(super) fn fail_over(&mut self) {
        let (app, memory) = (self.app, &*self.memory);
        let active = self.next.copy(CopyRole::Active).map(|copy| &copy.target);
        let Some(standby) = newest(app, memory).filter(|_| !has_stopped(self.next)) else {
            return;
        };
        let Some(captured_at) = captured_at(app, memory, standby) else {
            return;
        };
        let is_of_data = active
            .or(self.next.pending.as_ref())
            .is_none_or(|at| *at == standby.from);
        let motive = match asked(app, PinVolumes::Standby) {
            _ if !is_of_data || !is_alive(app, self.world, &standby.to) => return,
            Some(pin) if pin.site == standby.to.site => Motive::Pin(pin.requested_at.clone()),
            _ if active.is_some() && self.is_due(standby, captured_at) => Motive::Policy,
            _ => return,
        };
        if let Some(other) = moving(self.next).cloned() {
            self.abort(&other);
        }
        self.stop(standby, Stage::Fencing);
        self.change(standby, |one| one.motive = Some(motive));
    }

    /// Ends a request for the standby that has not begun, once the application is up on its own
    /// volumes. Much later, it would discard writes that its user did not know of.
    pub(super) fn drop_request(&mut self) {
        let app = self.app;
        if let Some((pin, copy)) = asked(app, PinVolumes::Standby).zip(app.active())
            && pin.site != copy.target.site
            && classify(app, self.memory, self.world, &copy.target) == State::Up
            && is_alive(app, self.world, &copy.target)
        {
            self.next.carry_over.pinned = Some(pin.requested_at.clone());
            if let Some(site) = self
                .world
                .sites()
                .iter()
                .find(|site| site.target.site == pin.site)
            {
                let why =
                    "the standby was not available, and the application runs on its own volumes";
                note_setback(app, self.next, &site.target, why.to_owned(), false);
            }
        }
    }

    fn is_due(&self, standby: &Transfer, captured_at: Timestamp) -> bool {
        let (app, world) = (self.app, self.world);
        let policy = app.policy.data.standby.as_ref();
        let is_lost = policy
            .and_then(|one| one.failover_after)
            .is_some_and(|after| {
                world.liveness(&standby.from.node, after.max(app.policy.detect_after))
                    == Liveness::Lost
            });
        is_lost
            && is_within_loss(app, world, &standby.from, captured_at)
            && !crate::volumes::has_word(app)
            && costly_setback(app, &standby.to).is_none()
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
        for standby in standbys() {
            match &active {
                Some(at) if refresh.is_none() && is_alive(app, self.world, at) => self.end(standby),
                None if refresh.is_some() => {}
                Some(at) if refresh.is_some() && at.is_same_place(&standby.from) => {
                    self.change(standby, |one| {
                        (one.from, one.refresh) = (at.clone(), refresh)
                    });
                }
                // The application has left this data, or no other site may have it. So it is kept.
                _ if captured_at(app, self.memory, standby).is_some() => {
                    self.change(standby, |one| {
                        (one.stage, one.refresh) = (Stage::Promoting, None)
                    });
                }
                _ => self.end(standby),
            }
        }
        let (Some(policy), Phase::Running(copy)) = (policy, Phase::of(self.next)) else {
            return;
        };
        let report = self.memory.copies.current(app, &copy.target);
        let has_data = report.is_some_and(|report| !report.claims.is_empty());
        let state = classify(app, self.memory, self.world, &copy.target);
        let is_seen = has_data && matches!(state, State::Up | State::NotReady | State::Failed);
        if !is_seen || self.next.transfers != before || moving(self.next).is_some() {
            return;
        }
        let (sound, flawed): (Vec<_>, Vec<_>) =
            standbys().partition(|one| self.flaw(policy, one).is_none());
        let time = |one: &Transfer| captured_at(app, self.memory, one);
        let best = sound.iter().copied().max_by_key(|one| time(one));
        let is_needless = |one: &&Transfer| {
            let is_outdated = standbys().any(|other| time(other) > time(one));
            Some(*one) != best
                && (time(one).is_none() || is_outdated || best.and_then(time).is_some())
        };
        if let Some(needless) = flawed.iter().chain(&sound).copied().find(is_needless) {
            let until = self.world.steady() + AVOIDED;
            let flaw = self.flaw(policy, needless);
            let avoided = flaw.map(|why| (needless.to.clone(), (until, why)));
            self.memory.transfers.avoided.extend(avoided);
            self.end(needless);
        } else if best.is_none()
            && let Ok(to) = choose(app, self.memory, self.world, &copy.target)
        {
            self.next.transfers.push(Transfer {
                refresh,
                ..draft(app, self.world, &copy.target, &to)
            });
        }
    }

    /// Why another site should hold the standby.
    fn flaw(&self, policy: &Standby, standby: &Transfer) -> Option<String> {
        let (app, world, to) = (self.app, self.world, &standby.to);
        let limit = policy.max_loss.max(app.policy.detect_after);
        let is_lost =
            world.liveness(&to.node, limit) == Liveness::Lost || world.silence(to) > limit;
        let report = self.memory.transfers.newest(standby, to);
        let problem = report.and_then(|report| report.problem.clone());
        objection(app, world, to)
            .or_else(|| is_lost.then(|| "it was lost".to_owned()))
            .or_else(|| {
                problem
                    .filter(|one| one.is_permanent)
                    .map(|one| one.message)
            })
    }
}

//! Passes the singletons from the old copy of a move to the new one. At most one copy runs them.
//!
//! The new copy starts without them. Then the old one suspends its CronJobs, and stops the other
//! singletons when the runs have ended. After its report of that, they start in the new copy.
//!
//! If there are only CronJobs, they stay until the new copy has proven itself, and their runs end
//! in the old one. So the schedule pauses only for a moment.
//!
//! The schedule of an unknown operator cannot be suspended. The new copy gets it when the old copy
//! is gone.

use std::collections::BTreeSet;
use std::time::Duration;

use krake_model::application::{CopyRole, MigrationStrategy};
use krake_model::assignment::{Assigned, AssignedCopy};
use krake_model::controllers::{SingletonStage, Singletons};
use krake_model::decision::Target;
use krake_placement::decide::Problem;

use crate::classify::{State, classify, takes_back};
use crate::running::assign_newest;
use crate::world::World;
use crate::{Memory, Step, StoredApp, continuity, controllers, revisions};

/// How long a move that cannot be put off waits for a run, at least. A site waits as long for a pod
/// that does not end.
const PATIENCE: Duration = Duration::from_secs(300);
/// How long a move waits for the report about a rollout that may be held.
const REPORT_MS: u64 = 10_000;
/// The pause between two checks while a move waits.
pub(crate) const CHECK_MS: i64 = 1000;

/// The record for a move that leaves `old`, if the application has singletons.
pub(crate) fn first(
    app: &StoredApp,
    memory: &Memory,
    world: &dyn World,
    old: &Target,
) -> Option<Box<Singletons>> {
    let mut all = app.outlines().map(|outline| &outline.moving);
    let workloads = BTreeSet::from_iter(all.clone().flat_map(|moving| moving.singletons.clone()));
    let has_any = !workloads.is_empty()
        || all.any(|moving| !moving.cron_jobs.is_empty() || !moving.schedules.is_empty());
    (has_any && app.is_upgraded).then(|| {
        Box::new(Singletons {
            at: old.node,
            stage: SingletonStage::Running,
            since: world.now(),
            down: (continuity::unready(app, memory).into_iter())
                .filter(|object| object.ready == 0 && workloads.contains(&object.name))
                .map(|object| object.name)
                .collect(),
            workloads,
            runs: BTreeSet::new(),
        })
    })
}

/// Whether the old copy ends before the new one starts. Nodes of the last release know no other
/// way to keep a singleton from running twice.
pub(crate) fn recreates(app: &StoredApp) -> bool {
    app.policy.migration_strategy == MigrationStrategy::Recreate
        || !app.is_upgraded && !app.outline.moving.singletons.is_empty()
}

/// What the owner sees in one step.
#[derive(Clone, Copy)]
pub(crate) struct Scene<'a> {
    pub(crate) app: &'a StoredApp,
    pub(crate) memory: &'a Memory,
    pub(crate) world: &'a dyn World,
}

impl Scene<'_> {
    fn state(self, target: &Target) -> State {
        classify(self.app, self.memory, self.world, target)
    }

    fn is_parked(self, target: &Target) -> bool {
        let report = self.memory.copies.current(self.app, target);
        report.is_some_and(|report| report.is_parked)
    }

    /// The CronJobs with a run in a copy. `None` if its site has not said.
    fn runs(self, target: &Target) -> Option<BTreeSet<String>> {
        let report = self.memory.copies.newest(self.app, target);
        let schedules = report
            .filter(|report| report.namespace.is_some())?
            .schedules
            .iter();
        let running = schedules.filter(|(_, schedule)| schedule.is_running);
        Some(running.map(|(title, _)| title.clone()).collect())
    }

    fn is_idle(self, target: &Target) -> bool {
        self.runs(target).is_none_or(|runs| runs.is_empty())
    }

    fn has_lasted(self, singletons: &Singletons, time: Duration) -> bool {
        u128::from(self.world.now().millis_since(singletons.since)) > time.as_millis()
    }

    fn is_late(self, singletons: &Singletons) -> bool {
        self.has_lasted(singletons, PATIENCE.max(self.app.policy.ready_timeout))
    }

    /// Whether the application cannot stay at a site.
    fn has_to_leave(self, target: &Target) -> bool {
        self.app.pinned().is_some_and(|site| site != target.site)
            || !takes_back(self.app, self.memory, self.world, target)
    }

    /// The stage that follows in the copy that has to give them up. `Running` is the new copy's.
    fn next_stage(
        self,
        singletons: &Singletons,
        (old, new): (&Target, &Target),
        is_proven: bool,
    ) -> Option<SingletonStage> {
        use SingletonStage::{Running, Stopped, Suspended};
        let has_pods = !singletons.workloads.is_empty();
        let has_cron_jobs =
            (self.app.outlines()).any(|outline| !outline.moving.cron_jobs.is_empty());
        match singletons.stage {
            Running if has_pods => {
                let report = self.memory.copies.current(self.app, new);
                let is_applied = self.is_parked(new)
                    && self.state(new) != State::Failed
                    && report.is_some_and(|report| !report.awaits_hooks);
                let is_due = is_applied && (self.is_idle(old) || self.has_to_leave(old));
                is_due.then_some(if has_cron_jobs { Suspended } else { Stopped })
            }
            Running => is_proven.then_some(Suspended),
            _ if !self.is_parked(old) => None,
            Suspended if has_pods => {
                let is_over = self.is_late(singletons) && self.has_to_leave(old);
                (self.is_idle(old) || is_over).then_some(Stopped)
            }
            Suspended | Stopped => Some(Running),
        }
    }

    /// Takes the next step in an assignment. `is_proven`: the new copy has been ready for its
    /// overlap.
    pub(crate) fn advance(self, is_proven: bool, next: &mut Assigned) {
        let Some(active) = next.copy(CopyRole::Active).map(|copy| copy.target.clone()) else {
            return;
        };
        let Some(mut singletons) = next.singletons.take() else {
            return;
        };
        let is_there = |copy: &&AssignedCopy| !self.state(&copy.target).is_lost();
        let stage = match next.copy_at(singletons.at).filter(is_there) {
            _ if singletons.at == active.node => {
                let is_back = self.app.active().is_none_or(|copy| copy.target != active);
                is_back.then_some(SingletonStage::Running)
            }
            None => Some(SingletonStage::Running),
            Some(old) if old.role == CopyRole::Deleting => None,
            Some(old) => self.next_stage(&singletons, (&old.target, &active), is_proven),
        };
        if let Some(stage) = stage {
            (singletons.stage, singletons.since) = (stage, self.world.now());
            if stage == SingletonStage::Running {
                singletons.at = active.node;
            }
        }
        let others = next.copies.iter().filter(is_there);
        let others = others.filter(|copy| copy.target.node != singletons.at);
        // A copy that is being removed reports no runs, and has them until it is gone.
        let awaits_removal = others.clone().next().is_some()
            && (self.app.outlines()).any(|outline| !outline.moving.schedules.is_empty());
        let runs = others.flat_map(|copy| {
            let told = self
                .runs(&copy.target)
                .filter(|_| copy.role != CopyRole::Deleting);
            told.unwrap_or_else(|| singletons.runs.clone())
        });
        singletons.runs = runs.collect();
        let is_over = (singletons.at, singletons.stage) == (active.node, SingletonStage::Running)
            && singletons.runs.is_empty()
            && !awaits_removal
            && next.copy(CopyRole::Outgoing).is_none();
        next.singletons = (!is_over).then_some(singletons);
    }

    /// Whether the old copy of a surge has nothing left to pass on or to finish.
    pub(crate) fn may_remove(self, next: &Assigned, old: &Target) -> bool {
        next.singletons.as_deref().is_none_or(|singletons| {
            let is_over =
                || self.is_late(singletons) && !takes_back(self.app, self.memory, self.world, old);
            singletons.at != old.node && (singletons.runs.is_empty() || is_over())
        })
    }

    /// Whether the new copy of a surge waits for the old one, so that its own time does not run.
    pub(crate) fn delays_start(self, next: &Assigned, old: &Target) -> bool {
        let singletons = next.singletons.as_deref();
        let singletons =
            singletons.filter(|record| record.at == old.node && !record.workloads.is_empty());
        singletons.is_some_and(|singletons| match singletons.stage {
            SingletonStage::Running => false,
            SingletonStage::Suspended => self.is_parked(old) && self.has_to_leave(old),
            SingletonStage::Stopped => {
                !self.has_lasted(singletons, self.app.outline.grace + PATIENCE)
            }
        })
    }
}

/// The record, if the active copy has suspended its CronJobs for a move that has not begun.
fn prepared(app: &StoredApp) -> Option<(&Singletons, &Target)> {
    let (singletons, active) = (app.assigned()?.singletons.as_deref()?, app.active()?);
    let is_prepared =
        (singletons.at, singletons.stage) == (active.target.node, SingletonStage::Suspended);
    is_prepared.then_some((singletons, &active.target))
}

fn wait(memory: &mut Memory, world: &dyn World) -> Step {
    memory.search.next_decision = world.steady().plus_millis(CHECK_MS);
    Step::Wait(memory.search.next_decision)
}

/// The step that has to come before a move, so that the new copy can continue the active one.
pub(crate) fn prepare(
    app: &StoredApp,
    memory: &mut Memory,
    world: &dyn World,
    problem: &Problem,
) -> Option<Step> {
    let old = &app.active()?.target;
    let state = classify(app, memory, world, old);
    if !matches!(state, State::Up | State::NotReady | State::Unreported) {
        return None;
    }
    if controllers::lacks_rollout(app, memory) && problem.growth == Default::default() {
        let now = world.steady();
        let since = **memory
            .search
            .awaits_rollout
            .get_or_insert_with(|| Box::new(now));
        if !app.is_newest() {
            memory.decide_now();
            return Some(assign_newest(app));
        } else if now.millis_since(since) < REPORT_MS {
            return Some(wait(memory, world));
        }
    }
    // A removal would stop the runs, and hide one that begins in its last moment.
    let is_due = recreates(app)
        && !app.outline.moving.cron_jobs.is_empty()
        && (app.is_newest() || revisions::has_been_ready(app, memory));
    let mut next = app.next_assignment();
    let scene = Scene { app, memory, world };
    match prepared(app).filter(|_| app.is_newest()) {
        _ if !is_due || next.singletons.iter().any(|record| record.at != old.node) => None,
        Some((singletons, _)) => {
            let is_quiet = scene.is_parked(old) && scene.is_idle(old);
            (!is_quiet && !scene.is_late(singletons)).then(|| wait(memory, world))
        }
        None => {
            let mut singletons = next
                .singletons
                .take()
                .or_else(|| first(app, memory, world, old))?;
            if singletons.stage != SingletonStage::Suspended {
                (singletons.stage, singletons.since) = (SingletonStage::Suspended, world.now());
            }
            (next.singletons, next.generation) = (Some(singletons), app.generation);
            memory.decide_now();
            Some(Step::Assign(Box::new(next), None))
        }
    }
}

/// Lets a prepared move begin at once: the other site has been better for long enough already.
pub(crate) fn hasten(app: &StoredApp, problem: &mut Problem) {
    if prepared(app).is_some() {
        problem.policy.hold_for = Duration::ZERO;
    }
}

/// The step while the site has not answered that preparation. A decision without its report would
/// take ended Jobs for running ones.
pub(crate) fn await_report(
    app: &StoredApp,
    memory: &mut Memory,
    world: &dyn World,
) -> Option<Step> {
    let (singletons, active) = prepared(app).filter(|_| app.is_newest())?;
    let scene = Scene { app, memory, world };
    let waits = scene.state(active) == State::Unreported && !scene.is_late(singletons);
    waits.then(|| wait(memory, world))
}

/// The assignment that resumes the CronJobs, if the move that they were suspended for is off.
pub(crate) fn resumed(app: &StoredApp, memory: &Memory) -> Option<Assigned> {
    prepared(app).filter(|_| memory.search.reserved.is_none())?;
    let mut next = app.next_assignment();
    next.singletons.as_mut()?.stage = SingletonStage::Running;
    Some(next)
}

/// Says what a move waits for.
pub(crate) fn awaited(app: &StoredApp, memory: &Memory, world: &dyn World) -> Option<String> {
    let (assign, scene) = (app.assigned()?, Scene { app, memory, world });
    let singletons = assign.singletons.as_deref()?;
    let is_suspended = singletons.stage == SingletonStage::Suspended;
    let holder = assign.copy_at(singletons.at).filter(|_| is_suspended);
    let own = holder.and_then(|copy| scene.runs(&copy.target));
    let title = singletons.runs.iter().chain(own.iter().flatten()).next()?;
    Some(format!("the move waits for the run of {title}"))
}

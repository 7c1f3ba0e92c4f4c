//! Passes on what the controllers of a cluster remember: the pods of held rollouts, and how far
//! CronJobs are in their schedules.
//!
//! Rollouts change rarely, so the assignment has them. Schedules change with each run, so the status
//! has them, and an assignment takes them from there.

use std::collections::{BTreeMap, BTreeSet};

use krake_model::application::CopyRole;
use krake_model::assignment::Assigned;
use krake_model::controllers::{HeldRollout, Schedule};

use crate::classify::classify;
use crate::slots::Slots;
use crate::world::World;
use crate::{Memory, StoredApp, continuity};

/// What a slot takes over from the other slots of its application.
#[derive(Clone, Debug, Default)]
pub(crate) struct Inherited {
    /// The rollouts with which a new slot starts.
    rollouts: BTreeMap<String, HeldRollout>,
    /// The schedules of the CronJobs that run in one slot only.
    schedules: BTreeMap<String, Schedule>,
    /// The digests of the Jobs that have ended in that slot.
    pub(crate) ended: BTreeSet<String>,
}

impl Inherited {
    pub(crate) fn of(app: &StoredApp, stored: &Slots) -> Self {
        let mut inherited = Self::default();
        let assigned = stored
            .slots
            .values()
            .filter_map(|slot| slot.assign.as_ref());
        for (title, rollout) in assigned.flat_map(|(assign, _)| &assign.carry_over.rollouts) {
            let known = inherited.rollouts.get(title);
            if known.is_none_or(|known| rollout.differs && !known.differs) {
                inherited.rollouts.insert(title.clone(), rollout.clone());
            }
        }
        if stored.newest.without_jobs.is_some() {
            inherited.schedules.clone_from(&app.status.schedules);
            inherited.ended = &app.status.completed_jobs | &app.status.failed_jobs;
        }
        inherited
    }
}

/// The rollouts that a new copy continues.
pub(crate) fn rollouts(app: &StoredApp, memory: &Memory) -> BTreeMap<String, HeldRollout> {
    let inherited = app.inherited.iter().map(|inherited| &inherited.rollouts);
    let recorded = app.carry_over().map(|past| &past.rollouts);
    let mut all = (recorded.into_iter().chain(inherited).next().cloned()).unwrap_or_default();
    let reported = continuity::seen(app, memory).into_iter();
    for (title, now) in reported.flat_map(|report| &report.rollouts) {
        match all.get_mut(title).filter(|_| now.steps.is_empty()) {
            Some(known) => known.differs = now.differs,
            None => drop(all.insert(title.clone(), now.clone())),
        }
    }
    all.retain(|title, rollout| {
        app.is_upgraded
            && (rollout.differs || !rollout.steps.is_empty())
            && app
                .outlines()
                .any(|outline| outline.moving.holdable.contains(title))
    });
    all
}

/// Whether the active copy has a workload whose rollout may be held, and that nothing is known of.
pub(crate) fn lacks_rollout(app: &StoredApp, memory: &Memory) -> bool {
    let report = app
        .active()
        .and_then(|copy| memory.copies.newest(app, &copy.target));
    let known = report.map(|report| &report.rollouts).into_iter();
    let known = known.chain(app.carry_over().map(|past| &past.rollouts));
    let is_known = |title: &String| known.clone().any(|all| all.contains_key(title));
    app.is_upgraded && !app.outline.moving.holdable.iter().all(is_known)
}

/// Keeps the later of two states of each CronJob.
pub(crate) fn merge(all: &mut BTreeMap<String, Schedule>, more: &BTreeMap<String, Schedule>) {
    for (title, schedule) in more {
        let known = all.entry(title.clone()).or_insert(*schedule);
        if schedule.progress() >= known.progress() {
            *known = *schedule;
        }
    }
}

/// Drops the CronJobs that the application no longer has. One of the same name would be another.
pub(crate) fn retain_own(app: &StoredApp, all: &mut BTreeMap<String, Schedule>) {
    all.retain(|title, _| app.is_upgraded && app.outline.moving.cron_jobs.contains(title));
}

/// How far its CronJobs are, in any copy.
pub(crate) fn schedules(app: &StoredApp, memory: &Memory) -> BTreeMap<String, Schedule> {
    let mut all = BTreeMap::new();
    let inherited = app.inherited.iter().map(|inherited| &inherited.schedules);
    let recorded = app.carry_over().map(|past| &past.schedules);
    let running = app.copies().filter(|copy| copy.role != CopyRole::Deleting);
    let reports = running.filter_map(|copy| memory.copies.newest(app, &copy.target));
    let stored = inherited.chain(recorded).chain([&app.status.schedules]);
    for known in stored.chain(reports.map(|report| &report.schedules)) {
        merge(&mut all, known);
    }
    retain_own(app, &mut all);
    all
}

/// Brings both up to date in the next assignment. A run that the removal of its copy stops is due
/// again. At a lost site it may go on, so it is not.
pub(crate) fn pass_on(app: &StoredApp, memory: &Memory, world: &dyn World, next: &mut Assigned) {
    let mut all = schedules(app, memory);
    let is_removed = |node| {
        next.copy_at(node)
            .is_none_or(|copy| copy.role == CopyRole::Deleting)
    };
    let removed = app.copies().filter(|copy| {
        copy.role != CopyRole::Deleting
            && is_removed(copy.target.node)
            && !classify(app, memory, world, &copy.target).is_lost()
    });
    let reports = removed.filter_map(|copy| memory.copies.newest(app, &copy.target));
    for (title, stopped) in reports.flat_map(|report| &report.schedules) {
        if let Some(latest) = all.get_mut(title)
            && stopped.is_running
            && stopped.progress() == latest.progress()
        {
            *latest = latest.restarted();
        }
    }
    all.values_mut()
        .for_each(|schedule| schedule.is_running = false);
    next.carry_over.schedules = all;
    next.carry_over.rollouts = rollouts(app, memory);
}

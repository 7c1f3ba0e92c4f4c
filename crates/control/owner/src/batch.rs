//! The rules for the application of a plain Job that is placed by itself.
//!
//! A Job starts over when it moves. So it leaves a site only if it cannot stay there, or if the site
//! preempts it.

use krake_model::application::CopyRole;
use krake_model::assignment::Assigned;
use krake_model::decision::Target;
use krake_model::phase::Phase;
use krake_placement::decide::Problem;

use crate::classify::{classify, takes_back};
use crate::plan::LOST_CHECK_MS;
use crate::roles::assign_role;
use crate::running::assign_newest;
use crate::world::World;
use crate::{Memory, Step, StoredApp, ends, revisions};

/// Whether the end of the Job is known. The application has only this Job, so any digest counts,
/// also that of an earlier version of its manifest.
fn has_ended(app: &StoredApp, memory: &Memory) -> bool {
    let mut reports = memory.copies.reports.iter();
    reports.any(|report| !report.completed.is_empty())
        || !app.status.completed_jobs.is_empty()
        || !revisions::completed(app, memory).is_empty()
        || !ends::failed(app, memory).is_empty()
}

/// Whether the application is a Job that has begun its work at `target`.
pub(crate) fn has_started(app: &StoredApp, memory: &Memory, target: &Target) -> bool {
    let report = memory.copies.newest(app, target);
    app.app.is_job()
        && (report.is_some_and(ends::is_at_work)
            || !ends::unrepeatable(app, memory).is_empty()
            || revisions::was_ready_at(app, memory, target))
}

/// The copy of a Job that was preempted, while its pods may still run.
pub(crate) fn stopping<'a>(
    app: &'a StoredApp,
    memory: &Memory,
    world: &dyn World,
) -> Option<&'a Target> {
    let mut going = app.copies().map(|copy| &copy.target);
    let is_between = app.app.is_job() && app.active().is_none();
    going.find(|target| is_between && !classify(app, memory, world, target).is_lost())
}

/// The step of a Job that needs no decision.
pub(crate) fn stays(app: &StoredApp, memory: &mut Memory, world: &dyn World) -> Option<Step> {
    if !app.app.is_job() {
        return None;
    }
    let active = app.active().map(|copy| &copy.target);
    let suits = active.filter(|target| takes_back(app, memory, world, target));
    if suits.is_none() && !has_ended(app, memory) && stopping(app, memory, world).is_none() {
        return None;
    }
    let search = &mut memory.search;
    search.end();
    search.broken = suits.map(|target| Box::new((target.clone(), Vec::new())));
    search.next_decision = world.steady().plus_millis(LOST_CHECK_MS);
    // A site acts only on the newest spec, so it gets that in place.
    Some(match active.is_some() && !app.is_newest() {
        true => assign_newest(app),
        false => Step::Wait(search.next_decision),
    })
}

/// Keeps a Job from moving for a score, whatever the policy of its namespace allows.
pub(crate) fn hold(app: &StoredApp, problem: &mut Problem) {
    if app.app.is_job() {
        problem.needs.once = true;
        problem.policy.migration_enabled.take_if(|allows| *allows);
    }
}

/// The assignment without the copy that its site has preempted.
pub(crate) fn withdrawn(app: &StoredApp, memory: &Memory, world: &dyn World) -> Option<Assigned> {
    let is_meant = app.is_preemptible && Some(**memory.copies.preempted.as_ref()?) == app.epoch();
    let mut next = app.assigned().filter(|_| is_meant)?.clone();
    let Phase::Running(copy) = Phase::of(&next) else {
        return None;
    };
    assign_role(&mut next, &copy.target, CopyRole::Deleting, world.now());
    (!has_ended(app, memory)).then_some(next)
}

#[cfg(test)]
mod tests;

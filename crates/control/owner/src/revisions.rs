//! Which revision of an application a new copy starts, and what copies that never become ready say
//! about that revision.

use std::collections::BTreeSet;

use krake_model::application::CopyRole;
use krake_model::assignment::{Assigned, AssignedCopy, CopyReport, Failure, Fallback};
use krake_model::cause::Cause;
use krake_model::decision::Target;
use krake_workload::history::{is_same, name_of_ready};

use crate::classify::is_emptied;
use crate::volumes::is_sent_away;
use crate::world::World;
use crate::{Memory, RevisionSummary, StoredApp, ends};

/// The most sites at which a revision is tried that becomes ready nowhere.
const FAILURES_MAX: usize = 8;

/// The earlier revision that is assigned instead of the newest one.
pub(crate) fn fallback(app: &StoredApp) -> Option<&Fallback> {
    let fallback = app.carry_over()?.fallback.as_ref();
    fallback.filter(|fallback| is_same(&fallback.instead_of, &app.revision()))
}

/// The earlier revision that an assignment names, as far as it is known.
pub(crate) fn assigned_earlier<'a>(
    app: &'a StoredApp,
    assign: &Assigned,
) -> Option<&'a RevisionSummary> {
    let fallback = assign.carry_over.fallback.as_ref()?;
    let earlier = app.earlier.as_deref();
    earlier.filter(|earlier| earlier.name() == fallback.revision)
}

/// Whether the newest revision waits for the end of a move.
pub(crate) fn is_untried(app: &StoredApp) -> bool {
    fallback(app).is_some_and(|fallback| fallback.is_untried)
}

/// The name of the revision that the active copy should run.
pub(crate) fn assigned(app: &StoredApp) -> String {
    fallback(app).map_or_else(|| app.revision(), |fallback| fallback.revision.clone())
}

/// Whether the assigned revision has been ready.
pub(crate) fn has_been_ready(app: &StoredApp, memory: &Memory) -> bool {
    let last = memory.copies.last_ready(app);
    last.is_some_and(|last| is_same(&name_of_ready(last), &assigned(app)))
}

/// Whether the last copy that was ready is the one at `target`, with any revision.
pub(crate) fn was_ready_at(app: &StoredApp, memory: &Memory, target: &Target) -> bool {
    let last = memory.copies.last_ready(app);
    last.is_some_and(|last| last.site == target.to_string())
}

/// The last revision that was ready, if the newest one has never been.
pub(crate) fn last_good<'a>(app: &'a StoredApp, memory: &Memory) -> Option<&'a RevisionSummary> {
    let last = memory.copies.last_ready(app)?;
    // An earlier revision may lack machines that have data by now.
    let earlier = app.earlier.as_deref().filter(|_| !app.keeps_machines());
    earlier.filter(|earlier| is_same(&earlier.name(), &name_of_ready(last)))
}

/// The earlier revision that a new copy would start now. `None` stands for the newest one, which
/// starts if it has been ready, if no site has tried it, or if the move is for its sake.
pub(crate) fn next_revision<'a>(
    app: &'a StoredApp,
    memory: &Memory,
    world: &dyn World,
) -> Option<&'a RevisionSummary> {
    let earlier = last_good(app, memory)?;
    let is_refused = app.active().is_some_and(|copy| {
        memory.backoff.refusals.contains_key(&copy.target) && !is_emptied(world, &copy.target)
    });
    let is_tried = app.is_newest() && !is_refused;
    (is_tried || fallback(app).is_some() || is_sent_away(app)).then_some(earlier)
}

/// The record that assigns an earlier revision.
pub(crate) fn falling_back(app: &StoredApp, earlier: Option<&RevisionSummary>) -> Option<Fallback> {
    earlier.map(|earlier| Fallback {
        revision: earlier.name(),
        // Without a bundle, sites compare this with the digest of the manifests.
        instead_of: match earlier.overrides_digest {
            Some(_) => app.revision(),
            None => app.outline.digest.clone(),
        },
        is_untried: !app.is_newest() && fallback(app).is_none() || is_untried(app),
    })
}

/// The run-once Jobs of the newest revision, or of the last ready one, that have completed. And the
/// other work that an earlier copy has ended, while the application has it.
pub(crate) fn completed(app: &StoredApp, memory: &Memory) -> BTreeSet<String> {
    let reports = memory
        .copies
        .reports
        .iter()
        .flat_map(|report| &report.completed);
    let noted = app
        .carry_over()
        .into_iter()
        .flat_map(|carry_over| &carry_over.completed);
    let runs_earlier = fallback(app).is_some();
    let relabelled = app.outline.specs.iter().filter_map(|(digest, spec)| {
        (app.carry_over()?.completed_specs.contains(spec)).then_some(digest)
    });
    let carried = noted.clone().chain(relabelled);
    let carried = carried.filter(|digest| ends::is_done_once(app, digest, runs_earlier));
    let all = reports.chain(noted).chain(&app.status.completed_jobs);
    let is_run_once = |job: &&String| {
        let earlier = app.earlier.as_ref();
        app.outline.run_once.contains(*job)
            || (app.order.as_ref()).is_some_and(|order| order.good.outline.run_once.contains(*job))
            || earlier.is_some_and(|one| one.outline.run_once.contains(*job))
    };
    all.filter(is_run_once).chain(carried).cloned().collect()
}

/// Brings what an assignment passes on to later copies up to date.
pub(crate) fn pass_on(app: &StoredApp, memory: &Memory, next: &mut Assigned) {
    let carry_over = &mut next.carry_over;
    let is_up = |copy: &AssignedCopy| {
        memory
            .copies
            .current(app, &copy.target)
            .is_some_and(|report| report.ready > 0)
    };
    let is_starting = app
        .carry_over()
        .is_some_and(|carry_over| carry_over.fallback.is_some())
        && !app.active().is_some_and(is_up)
        && fallback(app).is_none();
    carry_over
        .fallback
        .take_if(|fallback| !is_same(&fallback.instead_of, &app.revision()));
    // No pods of the earlier revision would serve while a new one is tried.
    let is_between_sites = app
        .assigned()
        .is_some_and(|now| now.pending.is_some() || now.back.is_some());
    if carry_over.fallback.is_none() && (is_between_sites || is_starting) && !app.is_newest() {
        carry_over.fallback = falling_back(app, last_good(app, memory));
    }
    let revision = carry_over
        .fallback
        .as_ref()
        .map_or_else(|| app.revision(), |one| one.revision.clone());
    carry_over
        .failures
        .retain(|failure| is_same(&failure.revision, &revision));
    carry_over.completed = completed(app, memory);
    carry_over.pinned.take_if(|_| app.policy.pin.is_none());
}

/// Why a copy is not ready, in words that are the same at every site.
pub(crate) fn cause(report: Option<&CopyReport>) -> &'static str {
    match report.and_then(|report| report.cause) {
        _ if report.is_some_and(|report| report.retry_elsewhere) => "no room",
        Some(Cause::Image) => "no image",
        // Between two crashes a container runs for a moment, so these two cannot be told apart.
        Some(
            Cause::Container
            | Cause::NodeRestarting
            | Cause::Limit
            | Cause::Suspended
            | Cause::Other,
        )
        | None => "not ready",
    }
}

/// Notes that the copy at `target` never became ready.
pub(crate) fn note_failure(app: &StoredApp, memory: &Memory, target: &Target, next: &mut Assigned) {
    let failures = &mut next.carry_over.failures;
    failures.retain(|failure| failure.target != *target);
    failures.push(Failure {
        target: target.clone(),
        revision: assigned(app),
        cause: cause(memory.copies.newest(app, target)).to_owned(),
    });
}

/// The other site at which the revision has failed as it does at that of the active copy. The fault
/// is then the revision's, and no further site is tried.
pub(crate) fn same_failure<'a>(app: &'a StoredApp, memory: &Memory) -> Option<&'a Target> {
    let (assign, active) = (app.assigned()?, app.active()?);
    let cause = cause(memory.copies.newest(app, &active.target));
    let failures = &assign.carry_over.failures;
    let mut others = failures
        .iter()
        .filter(|one| one.target != active.target && is_same(&one.revision, &assigned(app)));
    // The reason of a copy becomes more exact with time, so its earlier one counts, too.
    let earlier = failures.iter().find(|one| one.target == active.target);
    let is_alike =
        |one: &Failure| one.cause == cause || earlier.is_some_and(|own| own.cause == one.cause);
    let same = others.find(|one| is_alike(one) || failures.len() >= FAILURES_MAX)?;
    assign
        .copy(CopyRole::Outgoing)
        .is_none()
        .then_some(&same.target)
}

#[cfg(test)]
mod tests {
    use krake_model::application::LastReady;

    use super::*;
    use crate::testing::{Play, running_machine};

    #[test]
    fn machines_with_data_never_fall_back_to_an_earlier_revision() {
        for (mut play, falls_back) in [(Play::new(&[20.0]), true), (running_machine(), false)] {
            let earlier =
                RevisionSummary::earlier(1, &Default::default(), false, &Default::default());
            play.app.status.last_ready = Some(LastReady {
                revision: earlier.outline.digest.clone(),
                overrides: None,
                site: "site1".to_owned(),
            });
            play.app.earlier = Some(earlier.into());
            assert_eq!(last_good(&play.app, &play.memory).is_some(), falls_back);
        }
    }
}

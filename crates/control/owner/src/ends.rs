//! What the ends of Jobs mean for placement. A Job that has ended needs no capacity, unless it will
//! run again. One that runs keeps its application from moving for growth.

use std::collections::BTreeSet;

use krake_model::Resources;
use krake_model::application::{CopyRole, CopyState};
use krake_model::assignment::{Assigned, CopyReport, ObjectReport, ReportedState};
use krake_model::condition::{ConditionType, Reason};
use krake_model::continuity::{Unready, UnreadyState};
use krake_model::decision::Target;
use krake_model::jobs::JobState;
use krake_model::jobs::title_of;
use krake_placement::decide::{Activity, Problem};
use krake_workload::custom::qualified;
use krake_workload::jobs::{JobKind, JobOutline, runs_once};
use krake_workload::needs::Needs;

use crate::classify::classify;
use crate::world::World;
use crate::{Memory, StoredApp, continuity, revisions, transfers, volumes};

/// The digests of the Jobs that have failed permanently.
pub(crate) fn failed(app: &StoredApp, memory: &Memory) -> BTreeSet<String> {
    // A site counts a plain Job as ended and ready, whatever its result. The end is recorded from
    // any report, so the result must be, too.
    let has_failed = |job: &&JobOutline| {
        let reports = memory.copies.reports.iter();
        let (kind, name) = JobKind::split(&job.name);
        let key = format!("{}/{name}", qualified(kind.api_version(), kind.name()));
        let mut objects = reports
            .filter(|one| one.completed.contains(&job.digest))
            .filter_map(|one| one.objects.get(&key));
        app.status.failed_jobs.contains(&job.digest) || objects.any(ObjectReport::has_failed)
    };
    let plain = app
        .outline
        .jobs
        .iter()
        .filter(|_| app.is_composed)
        .filter(has_failed);
    let others = continuity::unready(app, memory)
        .into_iter()
        .filter_map(|one| one.digest);
    others.chain(plain.map(|job| job.digest.clone())).collect()
}

/// Whether nothing runs in a ready copy with these needs. A Pod of an Application is also ready while
/// it runs.
pub(crate) fn rests_when_ready(app: &StoredApp, memory: &Memory, needs: &Needs) -> bool {
    let pods = &needs.last_pods;
    runs_once(needs)
        || !pods.is_empty()
            && pods.is_subset(&continuity::ended(app, memory))
            && pods.is_disjoint(&failed(app, memory))
}

/// Whether work without the mark `run-once` is left out after its end. If the application has data,
/// its Jobs follow that instead. With `or_earlier`, the work of the last ready revision counts, too.
pub(crate) fn is_done_once(app: &StoredApp, digest: &str, or_earlier: bool) -> bool {
    let mut outlines = app.outlines().take(1 + usize::from(or_earlier));
    app.is_upgraded
        && outlines.any(|outline| {
            outline.operated.contains_key(digest)
                || !app.needs.has_data && outline.set_up.contains_key(digest)
        })
}

/// Whether the active copy is ready except for failed Jobs, which a new copy leaves out. It would
/// start an earlier revision instead if one has been ready.
pub(crate) fn lacks_only_failed(app: &StoredApp, memory: &Memory) -> bool {
    let is_over = |object: &Unready| {
        object
            .digest
            .iter()
            .any(|job| is_done_once(app, job, false))
    };
    revisions::last_good(app, memory).is_none()
        && continuity::seen(app, memory).is_some_and(|report| {
            let unready = &report.unready;
            !unready.is_empty() && unready.iter().all(is_over) && live_pods(app, report) > 0
        })
}

/// The digests of the work that a new copy leaves out.
pub fn left_out(app: &StoredApp, memory: &Memory) -> BTreeSet<String> {
    let continues = app.order.is_none() && transfers::is_guarded(app) && !volumes::has_word(app);
    let mut ended = continuity::ended(app, memory);
    ended.retain(|digest| {
        app.outline.run_once.contains(digest)
            || is_done_once(app, digest, false)
            || continues
                && app
                    .outline
                    .runs
                    .iter()
                    .any(|run| run.digest == *digest && !run.is_hook)
    });
    &ended | &revisions::completed(app, memory)
}

/// What a new copy of a revision needs. It starts with as many pods as `running` reports.
pub(crate) fn needs(
    app: &StoredApp,
    memory: &Memory,
    all: &Needs,
    running: Option<&CopyReport>,
) -> Needs {
    let ended = left_out(app, memory);
    // The pods of a DaemonSet depend on the size of the cluster.
    let running = running.filter(|_| !all.kinds.contains("apps/v1/DaemonSet"));
    let pods = running.map_or(0, |one| {
        u64::from(one.wanted).saturating_sub(one.completed.intersection(&ended).count() as u64)
    });
    let needs = all.without(&ended);
    Needs {
        resources: needs.with_pods(pods),
        has_data: app.needs.has_data,
        ..needs
    }
}

/// The ready pods of a copy. Its report also counts each Job that has ended, except own hooks.
pub(crate) fn live_pods(app: &StoredApp, report: &CopyReport) -> u32 {
    let is_hook = |job: &&JobOutline| {
        job.is_hook && !app.is_composed && report.completed.contains(&job.digest)
    };
    let hooks = app.outline.jobs.iter().filter(is_hook).count();
    report
        .ready
        .saturating_sub(report.completed.len().saturating_sub(hooks) as u32)
}

/// Whether a pod of a Job runs in a copy. A CronJob counts as ready whatever its pods do.
pub(crate) fn is_at_work(report: &CopyReport) -> bool {
    let mut jobs = report
        .unready
        .iter()
        .filter(|one| JobKind::CronJob.name_in(&one.name).is_none());
    jobs.any(|one| one.state == UnreadyState::Running && one.ready > 0)
}

/// The [`live_pods`] of the active copy, if that is ready.
fn settled_pods(app: &StoredApp, memory: &Memory) -> Option<u32> {
    if let Some(report) = continuity::seen(app, memory) {
        return (report.state == ReportedState::Ready).then(|| live_pods(app, report));
    }
    let shown = app
        .status
        .copies
        .iter()
        .find(|one| one.role == CopyRole::Active)?;
    let is_ready = shown.state == CopyState::Ready && Some(shown.epoch) == app.epoch();
    let ready = app.status.condition(&ConditionType::Ready)?;
    is_ready.then(|| {
        if ready.reason == Reason::Completed {
            0
        } else {
            shown.ready_pods()
        }
    })
}

/// Sets the needs, the growth and the activity in a problem. `all` is what the manifests need, and
/// `before` what the running spec needed, if another one replaces it.
pub fn account(
    (app, memory): (&StoredApp, &Memory),
    (all, before): (&Needs, Option<Resources>),
    running: Option<&CopyReport>,
    problem: &mut Problem,
) {
    problem.needs = needs(app, memory, all, running);
    if problem.current.is_none() {
        return;
    }
    let (ended, unready) = (
        continuity::ended(app, memory),
        continuity::unready(app, memory),
    );
    let (report, pods) = (continuity::seen(app, memory), settled_pods(app, memory));
    let mut open = app
        .outline
        .jobs
        .iter()
        .filter(|job| !job.is_suspended && !ended.contains(&job.digest));
    let may_have_open = open.clone().next().is_some();
    let jobs = &app.outline.jobs;
    problem.jobs_done |=
        !jobs.is_empty() && app.is_newest() && jobs.iter().all(|job| ended.contains(&job.digest));
    // An Application also has the hooks of events that have not occurred.
    let has_open = open.any(|job| app.is_composed || !job.is_hook);
    let is_listed = pods.is_some() || report.is_some_and(|one| !one.unready.is_empty());
    let open = all.without(&ended).resources;
    if unready.iter().any(|one| one.state == UnreadyState::Running)
        || app
            .status
            .jobs
            .iter()
            .any(|job| job.state == JobState::Started)
        || may_have_open && !is_listed
    {
        problem.activity = Activity::RunsJobs;
    } else if runs_once(all) && !has_open && !failed(app, memory).is_empty() {
        (problem.activity, problem.has_ended) = (Activity::Failed, true);
    } else if before
        .zip(pods)
        .is_some_and(|(before, pods)| open.pods > 0 && (pods == 0 || before.pods == 0))
    {
        (problem.activity, problem.growth) = (Activity::Idle, open);
        // Claims that come with the new spec have no data yet.
        problem.needs.has_data &= report.is_some_and(|one| one.has_data)
            || !(app.status.claims.is_empty() && app.kept.is_empty() && all.has_data);
    } else if let Some(before) = before {
        // `before` includes the Jobs that have ended since the last assignment.
        let known = app.carry_over().map(|past| past.completed.clone());
        let more = all
            .without(&known.unwrap_or_default())
            .resources
            .saturating_sub(&before);
        problem.growth = more.saturating_sub(&more.saturating_sub(&open));
    }
}

/// The Pods that exist at the application's site, and that fail if it leaves.
pub fn unrepeatable<'a>(app: &'a StoredApp, memory: &Memory) -> Vec<&'a JobOutline> {
    let mut pods = Vec::from_iter(app.outline.jobs.iter().filter(|job| job.starts_once));
    if !pods.is_empty() {
        let unready = continuity::unready(app, memory).into_iter();
        let running = BTreeSet::from_iter(
            unready
                .filter(|one| one.state == UnreadyState::Running)
                .map(|one| one.name),
        );
        pods.retain(|pod| running.contains(&title_of(&pod.name)));
    }
    pods
}

/// The digests of the Pods that must not start twice, and may have started at `site`.
fn may_have_started(
    app: &StoredApp,
    memory: &Memory,
    world: &dyn World,
    site: &Target,
) -> Vec<String> {
    let is_known =
        memory.copies.current(app, site).is_some() && !classify(app, memory, world, site).is_lost();
    let pods = match is_known || !app.is_newest() {
        true => unrepeatable(app, memory),
        false => app
            .outline
            .jobs
            .iter()
            .filter(|job| job.starts_once)
            .collect(),
    };
    pods.into_iter().map(|pod| pod.digest.clone()).collect()
}

/// Lets a copy at another site leave out the work that has ended, and the Pods that must not start
/// twice. The site that has run a Job knows of its end, so only a move records it.
pub(crate) fn pass_on(app: &StoredApp, memory: &Memory, world: &dyn World, next: &mut Assigned) {
    let [old, new] =
        [app.active(), next.copy(CopyRole::Active)].map(|one| one.map(|one| &one.target));
    let moves = old != new;
    let was_awaited = app.assigned().and_then(|assign| assign.awaited.as_deref());
    let pods = app.outline.jobs.iter().filter(|job| job.starts_once);
    let awaited_pods = BTreeSet::from_iter(pods.filter_map(|pod| {
        let awaited = next.awaited.as_deref().or(was_awaited)?;
        awaited
            .titles
            .contains(&title_of(&pod.name))
            .then(|| pod.digest.clone())
    }));
    let is_given_up = !moves && next.awaited.is_none();
    let past = &mut next.carry_over;
    let runs_earlier = past.fallback.is_some();
    let is_left_out = |digest: &String| {
        app.outline.run_once.contains(digest) || is_done_once(app, digest, runs_earlier)
    };
    if let Some(old) = app.active().filter(|_| moves).map(|old| &old.target) {
        let started = may_have_started(app, memory, world, old).into_iter();
        past.completed
            .extend(started.filter(|pod| !awaited_pods.contains(pod)));
    } else if is_given_up {
        past.completed.extend(awaited_pods);
    }
    if moves {
        for job in continuity::unready(app, memory) {
            if let Some(digest) = job.digest.clone().filter(is_left_out)
                && past.completed.insert(digest)
            {
                past.unready.push(job);
            }
        }
        let ended = continuity::ended(app, memory).into_iter();
        past.completed
            .extend(ended.filter(|digest| is_done_once(app, digest, runs_earlier)));
    }
    let variant = app.assigned().and_then(|assign| assign.variant.as_ref());
    if variant.is_none_or(|variant| variant.without_jobs) {
        // The Jobs may come to this slot next.
        let ended = app.inherited.iter().flat_map(|inherited| &inherited.ended);
        past.completed
            .extend(ended.filter(|digest| is_left_out(digest)).cloned());
    }
    past.unready
        .retain(|one| one.digest.iter().all(|job| past.completed.contains(job)));
    // Any change of a failed Job is its user's way to try again.
    let has_failed = |digest| (past.unready.iter()).any(|job| job.digest.as_ref() == Some(digest));
    let done = past.completed.iter();
    let done = done.filter(|digest| is_done_once(app, digest, false) && !has_failed(*digest));
    let specs = done.filter_map(|digest| app.outline.specs.get(digest));
    past.completed_specs = specs.cloned().collect();
}

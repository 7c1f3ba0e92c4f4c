//! Jobs that may wait, and the end of an application whose Jobs have succeeded.
//!
//! The owner lets an application wait that has only such Jobs, and chooses site and hour together.
//! All other Jobs wait at their site, within the windows that the assignment passes on.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use krake_model::application::{AppPhase, ApplicationStatus};
use krake_model::assignment::{Assigned, CopyReport};
use krake_model::condition::EventReason;
use krake_model::jobs::{JobState, JobStatus, Submission};
use krake_model::{Steady, Timestamp};
use krake_placement::decide::{Problem, decide};
use krake_placement::waiting::{Waiting, seed};
use krake_placement::window::{GAIN_MIN, Start, Window, best_start, start_of};
use krake_workload::jobs::{JOB, JobOutline, runs_once};

use crate::status::EventDraft;
use crate::world::World;
use crate::{Memory, Step, StoredApp};

/// The longest pause of an application that waits, in milliseconds. Timers are steady, and the
/// clock may be set meanwhile.
const PAUSE_MAX_MS: u64 = 30_000;
/// How many minutes before its next run an application of CronJobs chooses its site. A move has to
/// end before the run.
const CHOOSING: Range<u64> = 15..75;
/// With a shorter window, the application is placed like any other.
const WINDOW_MIN: Duration = Duration::from_secs(2 * 3600);
/// The most events about Jobs that one change of a status makes.
const EVENTS_MAX: usize = 4;

/// The time on the steady clock at which to look whether `time` has come.
fn alarm(time: Timestamp, world: &dyn World) -> Steady {
    let pause = time.millis_since(world.now()).min(PAUSE_MAX_MS);
    world.steady().plus_millis(pause as i64)
}

/// Whether an application has never had a site, and its Jobs came with it.
fn is_new(app: &StoredApp) -> bool {
    app.assign.is_none() && app.order.is_none() && (!app.is_composed || app.app.is_job())
}

/// The Job that has to start first, if the owner lets the application wait.
fn most_urgent<'a>(app: &'a StoredApp) -> Option<(&'a JobOutline, Window)> {
    if !(is_new(app) && runs_once(&app.needs) && app.may_wait) {
        return None;
    }
    let with_window = |job: &'a JobOutline| {
        let timing = job.timing?;
        let window = Window {
            submitted: app.created,
            deadline: app.created.plus_millis(timing.within.as_millis() as i64),
            duration: timing.duration_in(timing.within, None),
            seed: seed(app.uid, &job.name),
            is_resumable: timing.is_resumable,
        };
        Some((job, window))
    };
    let all: Option<Vec<_>> = app.outline.jobs.iter().map(with_window).collect();
    all?.into_iter()
        .min_by_key(|(_, window)| window.latest_start())
}

/// Lets an application wait for its hour. When that has come, it leaves only the chosen site in the
/// problem.
pub(crate) fn wait(
    app: &StoredApp,
    memory: &mut Memory,
    world: &dyn World,
    problem: &mut Problem,
) -> Option<Step> {
    let remembered = memory.search.job.take();
    let (job, window) = most_urgent(app)?;
    let waiting = Waiting {
        name: &job.name,
        window,
        shown: remembered
            .as_deref()
            .map_or(&app.status.jobs[..], std::slice::from_ref),
        start_now: &app.start_now,
    };
    let best = start_of(problem, &window);
    let known = (&problem.sites[..], &*problem.definitions);
    let Some(plan) = waiting.plan(best.as_ref(), known, problem.now) else {
        memory.search.job = Some(Box::new(waiting.at("", problem.now)));
        return None;
    };
    let plan = memory.search.job.insert(Box::new(plan));
    if plan.start > problem.now {
        let until = alarm(plan.start, world).min(world.steady() + app.policy.reschedule_interval);
        memory.search.end();
        return Some(Step::Wait(until));
    }
    let target = best.map(|best| best.target);
    let target = target.filter(|target| target.site == plan.site)?;
    if decide(problem).record.chosen.as_ref() != Some(&target) {
        let why = format!(
            "the run of Job/{} is expected to be better at {target}",
            job.name
        );
        let others = problem
            .sites
            .iter_mut()
            .filter(|site| site.target != target);
        others.for_each(|site| site.refusals.push(why.clone()));
    }
    None
}

/// The plan of an application that waits for its hour.
fn planned<'a>(app: &StoredApp, memory: &'a Memory) -> Option<&'a JobStatus> {
    let plan = memory.search.job.as_deref();
    plan.filter(|plan| app.assign.is_none() && !app.deleting && !plan.site.is_empty())
}

/// Why an application has no site yet.
pub(crate) fn pending(app: &StoredApp, memory: &Memory) -> String {
    match (&memory.search.busy, planned(app, memory)) {
        (Some(site), _) => format!("waiting for {site}, which is the best site but busy"),
        (None, Some(job)) => job.sentence(),
        (None, None) => "waiting for a decision".to_owned(),
    }
}

/// Writes the windows of the Jobs into an assignment.
pub(crate) fn pass_on(app: &StoredApp, memory: &Memory, world: &dyn World, next: &mut Assigned) {
    if next.generation != app.generation || !app.may_wait {
        return;
    }
    let mut before = std::mem::take(&mut next.carry_over.jobs);
    let urgent = most_urgent(app).map(|(job, _)| job.timing);
    let plan = memory.search.job.as_deref();
    for job in app.outline.jobs.iter().filter(|job| job.timing.is_some()) {
        // A change of a Job that has ended makes it run again. One that waits keeps its window.
        let mut shown = app.status.jobs.iter();
        let is_open = shown.any(|one| one.name == job.name && one.state != JobState::Ended);
        let known = before.remove(&job.name);
        let known = known.filter(|known| known.digest == job.digest || is_open);
        let new = || Submission {
            digest: String::new(),
            at: if is_new(app) {
                app.created
            } else {
                world.now()
            },
            chosen: plan.filter(|_| urgent == Some(job.timing)).cloned(),
        };
        let submission = Submission {
            digest: job.digest.clone(),
            ..known.unwrap_or_else(new)
        };
        next.carry_over.jobs.insert(job.name.clone(), submission);
    }
}

/// Keeps an application at its site while a Job waits or runs there. It would be lost in a move.
pub(crate) fn hold(app: &StoredApp, report: Option<&CopyReport>, problem: &mut Problem) {
    let jobs = report.map_or(&app.status.jobs, |report| &report.jobs);
    if problem.current.is_some() && jobs.iter().any(|job| job.state != JobState::Ended) {
        problem.jobs_done = false;
        problem.needs.kinds.insert(JOB.to_owned());
    }
}

/// Lets an application that has only CronJobs choose site and hour together: before each run, the
/// score of a site is that of its best hours for that run. Nothing runs then, so any gain is worth
/// a move, and at other times none is.
pub fn anticipate(app: &StoredApp, problem: &mut Problem) {
    let runs = app.outline.schedules.iter().filter(|_| app.may_wait);
    let next = runs.filter_map(|one| one.next(problem.now)).min();
    let Some((submitted, within, duration)) = next.filter(|next| next.1 >= WINDOW_MIN) else {
        return;
    };
    let minutes = submitted.millis_since(problem.now) / 60_000;
    let chooses = problem.current.is_none() || CHOOSING.contains(&minutes);
    if std::mem::take(&mut problem.policy.uses_min_gains) {
        problem.policy.stickiness = if chooses { GAIN_MIN } else { 1.0 };
    }
    let window = Window {
        submitted,
        deadline: submitted.plus_millis(within.as_millis() as i64),
        duration,
        seed: 0,
        is_resumable: false,
    };
    let (weights, definitions) = (&problem.policy.weights, &problem.definitions);
    for site in problem.sites.iter_mut().filter(|_| chooses) {
        if let Some(Start { at, .. }) =
            best_start(&[site], weights, definitions, &window, submitted)
        {
            let run = (at, at.plus_millis(duration.as_millis() as i64));
            Arc::make_mut(&mut site.outlook).compare(run, &site.metrics, definitions);
        }
    }
}

/// Adds the Jobs and the time of their end to a status. `seen` is the report of the current copy.
pub(crate) fn show(
    app: &StoredApp,
    memory: &Memory,
    (seen, now): (Option<&CopyReport>, Timestamp),
    status: &mut ApplicationStatus,
) {
    status.jobs = match seen {
        Some(report) => report.jobs.clone(),
        None if app.assign.is_none() => Vec::from_iter(planned(app, memory).cloned()),
        None => app.status.jobs.clone(),
    };
    let mut jobs = app
        .outline
        .jobs
        .iter()
        .filter(|job| !job.is_hook)
        .peekable();
    let have_succeeded = jobs.peek().is_some()
        && status.failed_jobs.is_empty()
        && jobs.all(|job| status.completed_jobs.contains(&job.digest));
    // A hook may still run after the Jobs.
    let is_done = app.is_newest() && status.phase == Some(AppPhase::Running);
    let since = app.status.finished_at.or(is_done.then_some(now));
    status.finished_at = since.filter(|_| have_succeeded && app.ttl.is_some());
}

/// When to look again whether the application has to be deleted. `None`: that time has come.
pub(crate) fn kept_until(
    app: &StoredApp,
    status: &ApplicationStatus,
    world: &dyn World,
) -> Option<Steady> {
    let ttl = app.ttl.filter(|_| !app.deleting && !app.is_composed);
    let Some((ttl, finished)) = ttl.zip(status.finished_at) else {
        return Some(Steady::NEVER);
    };
    let end = finished.plus_millis(i64::try_from(ttl.as_millis()).unwrap_or(i64::MAX));
    // The end is stored first, so that a client that waits for it sees it.
    let is_stored = app.status.finished_at.is_some() && app.is_newest();
    let soonest = world.steady().plus_millis(1000);
    (end > world.now() || !is_stored).then(|| alarm(end, world).max(soonest))
}

/// The events for Jobs that have begun to wait, or have started.
pub(crate) fn events(before: &ApplicationStatus, after: &ApplicationStatus) -> Vec<EventDraft> {
    let waits = |job: &JobStatus| job.state == JobState::Waiting;
    let is_news = |job: &&JobStatus| {
        let mut known = before.jobs.iter();
        !known.any(|known| {
            known.id() == job.id()
                && (waits(known), known.held, known.barred) == (waits(job), job.held, job.barred)
                && known.cause.is_some() == job.cause.is_some()
                && (waits(job) || known.site == job.site)
        })
    };
    let mut news = Vec::from_iter(after.jobs.iter().filter(is_news));
    news.sort_by_key(|job| !job.late);
    let event = |job: &JobStatus| {
        let reason = match (waits(job), job.late) {
            (true, _) => EventReason::JobWaiting,
            (false, false) => EventReason::JobStarted,
            (false, true) => EventReason::JobStartedLate,
        };
        EventDraft {
            reason,
            message: job.sentence(),
        }
    };
    news.into_iter().take(EVENTS_MAX).map(event).collect()
}

#[cfg(test)]
mod tests;

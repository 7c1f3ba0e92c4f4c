//! When the site starts the Jobs that its backend holds back.

mod order;
mod rollouts;
mod turns;
mod wishes;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use krake_driver::TimedJob;
use krake_model::Timestamp;
use krake_model::application::Assignment;
use krake_model::jobs::{JobState, JobStatus, LISTED_MAX, Submission};
use krake_placement::decide::SiteState;
use krake_placement::pauses::Hours;
use krake_placement::waiting::{Waiting, seed};
use krake_placement::window::{Window, best_start};
use krake_spec::definitions::Definitions;
use krake_workload::jobs::{JobKind, JobSettings, JobView, Timing, next_run};
use krake_workload::title;
use serde_json::Value;

pub use self::order::Limits;
pub use self::rollouts::is_stoppable;
pub use self::turns::Turns;
pub use self::wishes::{Way, Wish};

/// What the catalog says about the Jobs of an application.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JobWindows {
    /// The windows of its Jobs, by their names. Those of CronJobs begin with each run.
    pub submissions: BTreeMap<String, Submission>,
    /// The Jobs in its status.
    pub shown: Vec<JobStatus>,
    /// Its annotation [`krake_model::keys::START_NOW`].
    pub start_now: String,
}

/// What the hours of an application's Jobs depend on.
#[derive(Clone, Copy, Debug)]
pub struct Planner<'a> {
    /// The copy.
    pub assignment: &'a Assignment,
    /// What the catalog says.
    pub orders: &'a JobWindows,
    /// The backend, with the forecasts of its site.
    pub site: &'a SiteState,
    /// The application's weights.
    pub weights: &'a BTreeMap<String, f64>,
    /// The federation's metrics.
    pub definitions: &'a Definitions,
    /// Whether work waits for capacity at the backend. A pause would then only change which Job
    /// runs in the bad hours, and the Job might not get its capacity back in time.
    pub has_queue: bool,
    /// The time.
    pub now: Timestamp,
}

impl Planner<'_> {
    /// The window of a Job. `None` if its manifest does not let it wait.
    fn window(&self, job: &TimedJob, manifest: &Value) -> Option<Window> {
        let timing = Timing::of(manifest)?;
        let submission = self.submission(job);
        let submitted = submission.map_or(job.created, |submission| submission.at);
        let mut deadline = submitted.plus_millis(timing.within.as_millis() as i64);
        if JobKind::CronJob.is(manifest) {
            deadline = deadline.min(next_run(manifest, submitted)?);
        }
        let length = Duration::from_millis(deadline.millis_since(submitted));
        Some(Window {
            submitted,
            deadline,
            duration: timing.duration_in(length, job.measured),
            seed: seed(self.assignment.uid, &job.name),
            is_resumable: timing.is_resumable,
        })
    }

    fn shown(&self, name: &str) -> Option<&JobStatus> {
        self.orders.shown.iter().find(|one| one.name == name)
    }

    fn submission(&self, job: &TimedJob) -> Option<&Submission> {
        let name = JobKind::Job.name_in(&job.component)?;
        self.orders.submissions.get(name)
    }

    /// The plan of a resumable Job that has started here.
    fn replan(&self, job: &TimedJob, manifest: Option<&Value>) -> Option<JobStatus> {
        let last = job.started.as_ref()?;
        let window = self.window(job, manifest?).filter(|one| one.is_resumable)?;
        let hours = Hours {
            site: self.site,
            weights: self.weights,
            definitions: self.definitions,
            now: self.now,
        };
        let must_run = self.has_queue || last.is_named_in(&self.orders.start_now);
        let plan = hours.replan(&window, last, job.state == JobState::Started, must_run);
        let state = match plan.start > self.now || job.state == JobState::Waiting {
            true => JobState::Waiting,
            false => JobState::Started,
        };
        Some(JobStatus { state, ..plan })
    }

    /// The status of a Job that has ended. Its last run ends when the site first sees that.
    fn ended(&self, last: &JobStatus) -> JobStatus {
        let shown = self.shown(&last.name);
        let shown = shown.filter(|one| (one.state, one.start) == (JobState::Ended, last.start));
        let hours = match shown {
            Some(shown) => shown.hours.clone(),
            None if last.hours.is_empty() => Vec::new(),
            None => Vec::from_iter(last.earlier_runs().chain([(last.start, self.now)])),
        };
        JobStatus {
            state: JobState::Ended,
            hours,
            ..last.clone()
        }
    }

    /// The plan of a Job that is held back. If it is due, its state is [`JobState::Started`], and
    /// the node has to start it.
    fn plan(&self, job: &TimedJob, manifest: Option<&Value>) -> JobStatus {
        let (now, here) = (self.now, &self.site.target.site);
        let window = manifest.and_then(|manifest| self.window(job, manifest));
        let waiting = Waiting {
            name: &job.name,
            window: window.unwrap_or(Window {
                submitted: job.created,
                deadline: job.created,
                duration: Duration::ZERO,
                seed: 0,
                is_resumable: false,
            }),
            shown: &self.orders.shown,
            start_now: &self.orders.start_now,
        };
        let at_once = waiting.at(here, now);
        let chosen = self.submission(job).and_then(|one| one.chosen.as_ref());
        // After a failover, a resumable Job would pause again soon if it started in a bad hour.
        let is_resumable = window.is_some_and(|window| window.is_resumable);
        let chosen = chosen.filter(|chosen| chosen.site == *here || !is_resumable);
        let plan = match (window, chosen) {
            (None, _) => None,
            _ if let Some(plan) = self.replan(job, manifest) => Some(plan),
            (_, Some(chosen)) => (chosen.site == *here).then(|| JobStatus {
                saves: chosen.saves.clone(),
                guessed: chosen.guessed,
                ..at_once.clone()
            }),
            // It can still pause when the queue has gone.
            (_, None) if is_resumable && self.has_queue => None,
            (Some(window), None) => {
                let best = best_start(&[self.site], self.weights, self.definitions, &window, now);
                let known = (std::slice::from_ref(self.site), self.definitions);
                waiting.plan(best.as_ref(), known, now)
            }
        };
        let plan = plan.unwrap_or(at_once);
        if plan.start > now {
            return plan;
        }
        let whole = now.plus_millis(waiting.window.duration.as_millis() as i64);
        let end = plan.hours.last().map_or(whole, |run| run.1);
        let first = (is_resumable && plan.hours.is_empty()).then_some((now, whole));
        JobStatus {
            hours: plan.hours.iter().copied().chain(first).collect(),
            state: JobState::Started,
            start: now,
            late: window.is_some() && end > plan.deadline,
            ..plan
        }
    }

    /// The Jobs that have to be started now or, if they are `Waiting`, to be paused; and all that
    /// the owner is told of.
    ///
    /// `is_allowed` gets each Job that is due with its manifest, by priority and age. It says
    /// whether the Job has its turn. One that `is_deferred` waits for a move anyway.
    pub fn plan_all(
        &self,
        jobs: &[TimedJob],
        is_deferred: impl Fn(&TimedJob) -> bool,
        mut is_allowed: impl FnMut(&TimedJob, &Value) -> bool,
    ) -> (Vec<JobStatus>, Vec<JobStatus>) {
        let manifests = self.assignment.manifests.iter();
        let manifests = BTreeMap::from_iter(manifests.map(|one| (title(one), one)));
        let mut jobs = Vec::from_iter(jobs.iter().map(|job| (job, manifests.get(&job.component))));
        jobs.sort_by_cached_key(|(job, manifest)| {
            let priority = manifest.and_then(|manifest| JobSettings::of(manifest).priority());
            (Reverse(priority.unwrap_or(0)), job.created)
        });
        let (mut due, mut all) = (Vec::new(), Vec::new());
        for (job, manifest) in jobs {
            let view = manifest.and_then(|manifest| JobView::of(manifest));
            let is_suspended = view.is_some_and(JobView::is_suspended_by_user);
            match job.state {
                JobState::Waiting if job.is_paused || is_suspended => {}
                JobState::Waiting => {
                    let mut plan = self.plan(job, manifest.copied());
                    if plan.state == JobState::Started {
                        plan.held = !manifest.is_none_or(|one| is_allowed(job, one));
                        if plan.held || is_deferred(job) {
                            plan = self.postponed(plan);
                        } else {
                            due.push(plan.clone());
                        }
                    }
                    all.push(plan);
                }
                JobState::Started if let Some(plan) = self.replan(job, manifest.copied()) => {
                    due.extend((plan.state == JobState::Waiting).then(|| plan.clone()));
                    all.push(plan);
                }
                JobState::Started => all.extend(job.started.clone().map(|last| JobStatus {
                    state: JobState::Started,
                    ..last
                })),
                JobState::Ended => all.extend(job.started.as_ref().map(|last| self.ended(last))),
            }
        }
        all.sort_by_key(|job| (job.state, job.start));
        all.truncate(LISTED_MAX);
        (due, all)
    }

    /// The plan of a Job that is due and may not start. A start that moved with the clock would be
    /// a write to the catalog each time.
    fn postponed(&self, plan: JobStatus) -> JobStatus {
        let shown = self.shown(&plan.name);
        let start = shown.map_or(plan.start, |shown| shown.start.min(plan.start));
        JobStatus {
            state: JobState::Waiting,
            start: start.min(plan.deadline),
            hours: plan.earlier_runs().collect(),
            ..plan
        }
    }
}

#[cfg(test)]
mod tests;

//! When the site starts the Jobs that its backend holds back.

use std::collections::BTreeMap;
use std::time::Duration;

use krake_driver::TimedJob;
use krake_model::Timestamp;
use krake_model::application::Assignment;
use krake_model::jobs::{JobState, JobStatus, LISTED_MAX, Submission};
use krake_placement::decide::SiteState;
use krake_placement::waiting::{Waiting, seed};
use krake_placement::window::{Window, best_start};
use krake_spec::definitions::Definitions;
use krake_workload::jobs::{Timing, next_run};
use krake_workload::title;

/// What the catalog says about the Jobs of an application.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JobOrders {
    /// The windows of its Jobs, by their names. Those of CronJobs begin with each run.
    pub submissions: BTreeMap<String, Submission>,
    /// The Jobs in its status.
    pub shown: Vec<JobStatus>,
    /// Its annotation [`krake_model::jobs::START_NOW`].
    pub start_now: String,
}

/// What the hours of an application's Jobs depend on.
#[derive(Clone, Copy, Debug)]
pub struct Planner<'a> {
    /// The copy.
    pub assignment: &'a Assignment,
    /// What the catalog says.
    pub orders: &'a JobOrders,
    /// The backend, with the forecasts of its site.
    pub site: &'a SiteState,
    /// The application's weights.
    pub weights: &'a BTreeMap<String, f64>,
    /// The federation's metrics.
    pub definitions: &'a Definitions,
    /// The time.
    pub now: Timestamp,
}

impl Planner<'_> {
    /// The window of a Job. `None` if its manifest no longer lets it wait.
    fn window(&self, job: &TimedJob) -> Option<Window> {
        let mut manifests = self.assignment.manifests.iter();
        let manifest = manifests.find(|manifest| title(manifest) == job.component)?;
        let timing = Timing::of(manifest)?;
        let submission = self.submission(job);
        let submitted = submission.map_or(job.created, |submission| submission.at);
        let mut deadline = submitted.plus_millis(timing.within.as_millis() as i64);
        if manifest["kind"] == "CronJob" {
            deadline = deadline.min(next_run(manifest, submitted)?);
        }
        let length = Duration::from_millis(deadline.millis_since(submitted));
        Some(Window {
            submitted,
            deadline,
            duration: timing.duration_in(length, job.measured),
            seed: seed(self.assignment.uid, &job.name),
        })
    }

    fn submission(&self, job: &TimedJob) -> Option<&Submission> {
        let name = job.component.strip_prefix("Job/")?;
        self.orders.submissions.get(name)
    }

    /// The plan of a Job that is held back. If it is due, its state is [`JobState::Started`], and
    /// the node has to start it.
    pub fn plan(&self, job: &TimedJob) -> JobStatus {
        let (now, here, window) = (self.now, &self.site.target.site, self.window(job));
        let waiting = Waiting {
            name: &job.name,
            window: window.unwrap_or(Window {
                submitted: job.created,
                deadline: now,
                duration: Duration::ZERO,
                seed: 0,
            }),
            shown: &self.orders.shown,
            start_now: &self.orders.start_now,
        };
        let at_once = waiting.at(here, now);
        let chosen = self.submission(job).and_then(|one| one.chosen.as_ref());
        let plan = match (window, chosen) {
            (None, _) => None,
            (_, Some(chosen)) => (chosen.site == *here).then(|| JobStatus {
                saves: chosen.saves.clone(),
                guessed: chosen.guessed,
                ..at_once.clone()
            }),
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
        let end = now.plus_millis(waiting.window.duration.as_millis() as i64);
        JobStatus {
            state: JobState::Started,
            start: now,
            late: window.is_some() && end > plan.deadline,
            ..plan
        }
    }

    /// The Jobs that have to be started now, and all that the owner is told of.
    pub fn plan_all(&self, jobs: &[TimedJob]) -> (Vec<JobStatus>, Vec<JobStatus>) {
        let (mut due, mut all) = (Vec::new(), Vec::new());
        for job in jobs {
            match job.state {
                JobState::Waiting if job.is_paused => {}
                JobState::Waiting => {
                    let plan = self.plan(job);
                    due.extend((plan.state == JobState::Started).then(|| plan.clone()));
                    all.push(plan);
                }
                state => all.extend(job.started.clone().map(|job| JobStatus { state, ..job })),
            }
        }
        all.sort_by_key(|job| (job.state, job.start));
        all.truncate(LISTED_MAX);
        (due, all)
    }
}

#[cfg(test)]
mod tests;

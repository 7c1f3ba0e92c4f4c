//! Starts the Jobs that wait at this site when their hour has come.

use std::time::Duration;

use krake_agent::jobs::Planner;
use krake_agent::orders::Run;
use krake_driver::{Observed, TimedJob};
use krake_model::decision::Target;
use krake_model::jobs::{JobState, JobStatus};
use krake_owner::world::World as _;
use krake_placement::decide::SiteState;
use tracing::{info, warn};

use super::{Agent, PAUSE_MIN, SiteBackend};
use crate::clock::now;
use crate::records::CopyReport;

/// The longest pause while a Job waits. No event tells the agent of a new forecast, or that a user
/// wants the Job to start.
const LOOK_INTERVAL: Duration = Duration::from_secs(3);

impl Agent {
    /// Starts the Jobs of a copy that are due, and reports the copy with its Jobs. Returns the pause
    /// before the next look if one waits.
    pub(super) async fn report(
        &self,
        backend: &SiteBackend,
        run: &Run,
        observed: Option<&Observed>,
        report: CopyReport,
    ) -> Option<Duration> {
        let (jobs, pause) = match observed {
            Some(observed) => self.tend_jobs(backend, run, observed).await,
            None => (Vec::new(), None),
        };
        self.note(CopyReport { jobs, ..report });
        pause
    }

    async fn tend_jobs(
        &self,
        backend: &SiteBackend,
        run: &Run,
        observed: &Observed,
    ) -> (Vec<JobStatus>, Option<Duration>) {
        let (app, uid) = (&run.assignment.app, run.assignment.uid);
        let key = (uid, backend.name.clone());
        if observed.jobs.is_empty() {
            self.inner.work.lock().jobs.remove(&key);
            return (Vec::new(), None);
        }
        let is_running = |job: &&TimedJob| job.state == JobState::Started;
        let running = observed.jobs.iter().filter(is_running).cloned().collect();
        self.inner.work.lock().jobs.insert(key, running);
        let (mut due, mut all) = self.plan_jobs(backend, run, &observed.jobs);
        if run.holds_runs {
            let held = all.iter_mut().filter(|job| due.contains(job));
            held.for_each(|job| job.state = JobState::Waiting);
            due.clear();
        }
        let mut pause = None;
        for job in due {
            pause = Some(match backend.driver.start_job(uid, &job).await {
                Ok(()) => {
                    info!(%app, "{}", job.sentence());
                    PAUSE_MIN
                }
                Err(error) => {
                    warn!(%app, job = job.name, %error, "a Job that is due could not be started");
                    all.retain(|other| *other != job);
                    all.push(JobStatus {
                        state: JobState::Waiting,
                        ..job
                    });
                    LOOK_INTERVAL
                }
            });
        }
        let now = now();
        let waiting = all.iter().filter(|job| job.state == JobState::Waiting);
        let next = waiting.map(|job| job.start).filter(|start| *start > now);
        let next = next.map(|start| Duration::from_millis(start.millis_since(now)));
        let waits = all.iter().any(|job| job.state == JobState::Waiting);
        let pause = next
            .chain(pause)
            .chain(waits.then_some(LOOK_INTERVAL))
            .min();
        (all, pause)
    }

    fn plan_jobs(
        &self,
        backend: &SiteBackend,
        run: &Run,
        jobs: &[TimedJob],
    ) -> (Vec<JobStatus>, Vec<JobStatus>) {
        let federation = &self.inner.federation;
        let moment = federation.moment();
        let target = Target {
            node: federation.own,
            site: federation.site.to_string(),
            backend: backend.name.clone(),
        };
        let site = moment.sites().iter().find(|site| site.target == target);
        let definitions = moment.definitions();
        Planner {
            assignment: &run.assignment,
            orders: &run.jobs,
            site: &site
                .cloned()
                .unwrap_or_else(|| SiteState::unreported(target)),
            weights: run
                .weights
                .as_ref()
                .unwrap_or(&definitions.defaults.weights),
            definitions,
            now: now(),
        }
        .plan_all(jobs)
    }

    /// The Jobs in the last report about a copy.
    pub(super) fn reported_jobs(&self, key: &super::CopyKey) -> Vec<JobStatus> {
        let work = self.inner.work.lock();
        let report = work.reports.get(key);
        report.map(|report| report.jobs.clone()).unwrap_or_default()
    }
}

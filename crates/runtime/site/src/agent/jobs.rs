//! Starts the Jobs that wait at this site when their hour has come.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use krake_agent::jobs::Planner;
use krake_agent::machine::PAUSE_MIN;
use krake_agent::orders::Run;
use krake_driver::{Observed, TimedJob};
use krake_model::AppUid;
use krake_model::decision::Target;
use krake_model::jobs::{JobState, JobStatus};
use krake_node_catalog::clock::now;
use krake_node_catalog::records::CopyReport;
use krake_owner::world::World as _;
use krake_placement::decide::SiteState;
use krake_workload::title;
use parking_lot::Mutex;
use tracing::{info, warn};

use super::context::{Context, part};
use super::outbox::Outbox;
use super::power::Power;
use super::{CopyKey, SiteBackend};

/// The longest pause while a Job waits. No event tells the agent of a new forecast, or that a user
/// wants the Job to start.
const LOOK_INTERVAL: Duration = Duration::from_secs(3);

/// A running Job that may have waited. It is accounted apart from its application, because only its
/// own hours were shifted.
#[derive(Clone, Copy, Debug)]
pub struct RunningJob {
    /// The identity of its account.
    pub account: AppUid,
    /// For how many milliseconds it has waited.
    pub waited: u64,
}

/// The identity of an account that is no application. It is the same after a restart.
pub(crate) fn account_named(name: &str) -> AppUid {
    let hash = blake3::hash(name.as_bytes());
    AppUid::new(uuid::Uuid::from_bytes(std::array::from_fn(|at| {
        hash.as_bytes()[at]
    })))
}

part! {
    /// The Jobs at this site that may wait.
    pub struct Jobs {
        uses { context: Context, outbox: Outbox, power: Power }
        state {
            /// Those of each copy that run now.
            running: Mutex<BTreeMap<CopyKey, Vec<TimedJob>>>,
        }
    }
}

impl Jobs {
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
        self.outbox.note(CopyReport { jobs, ..report });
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
            self.running.lock().remove(&key);
            return (Vec::new(), None);
        }
        let is_running = |job: &&TimedJob| job.state == JobState::Started;
        let running = observed.jobs.iter().filter(is_running).cloned().collect();
        self.running.lock().insert(key, running);
        let (mut due, mut all) = self.plan_jobs(backend, run, &observed.jobs);
        let may_start = |due: &JobStatus| {
            let job = observed.jobs.iter().find(|job| job.name == due.name);
            let mut manifests = run.assignment.manifests.iter();
            let manifest = job.and_then(|job| manifests.find(|one| title(one) == job.component));
            !run.holds_runs && manifest.is_none_or(|job| self.power.start_job(backend, uid, job))
        };
        for held in due.extract_if(.., |job| !may_start(job)) {
            let held = all.iter_mut().filter(|job| **job == held);
            for job in held {
                // A start that moves with each look would be a write to the catalog each time.
                let shown = run.jobs.shown.iter().find(|shown| shown.name == job.name);
                job.start = shown.map_or(job.start, |shown| shown.start.min(job.start));
                job.state = JobState::Waiting;
            }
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
        let federation = &self.context.federation;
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

    /// The Job of an application with this name, if it may have waited, and runs now.
    pub fn running_job(&self, backend: &str, of: AppUid, name: &str) -> Option<RunningJob> {
        let all = self.running.lock();
        let job = all
            .get(&(of, backend.to_owned()))?
            .iter()
            .find(|job| job.name == name)?;
        let started = job.started.as_ref();
        Some(RunningJob {
            account: account_named(&format!("{of}/{name}/{}", job.created)),
            waited: started.map_or(0, |one| one.start.millis_since(one.submitted)),
        })
    }

    /// Forgets the Jobs of a copy that is gone.
    pub(super) fn forget_jobs(&self, key: &CopyKey) {
        self.running.lock().remove(key);
    }
}

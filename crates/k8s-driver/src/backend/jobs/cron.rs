//! Reads the runs of CronJobs: which wait, and which fail. A CronJob's own status shows no failure
//! while a Job is active, and with retries one may always be.
//!
//! The copy stays ready: another site would not help, and a corrected version may not run for days.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use krake_driver::OpenRun;
use krake_driver::TimedJob;
use krake_model::cause::{Warning, WarningKind};
use krake_model::condition::EventReason;
use krake_model::keys::WAITING;
use krake_model::{AppUid, Viewed as _};
use krake_workload::jobs::{JobEnd, JobKind, JobView, Suspension};
use krake_workload::list;
use kube::api::ListParams;
use serde_json::{Value, json};
use tracing::debug;

use super::waiting::{is_open, runs_of};
use super::{Jobs, job_named, of_kind};
use crate::backend::Known;
use crate::cache::Cache;
use crate::cluster::{Cluster, call};
use crate::ledger::{Ledger, ObjectRef};

/// How long the Jobs of an unchanged CronJob are not read again.
const ASKED_AGAIN: Duration = Duration::from_secs(20);
/// The most CronJobs that the message of a copy names.
const NAMED_MAX: usize = 3;

/// The CronJobs whose runs have to be read, with their application and its namespace in the
/// cluster.
type Due = (AppUid, String, Vec<(ObjectRef, Arc<Value>)>);

/// What the Jobs of a CronJob have shown.
#[derive(Debug, Clone)]
pub(super) struct Runs {
    name: String,
    /// The version of the CronJob for which they were read, and when.
    asked: (String, Instant),
    /// Why the newest run with a result fails, if it does.
    failure: Option<String>,
    pub(super) waiting: Vec<TimedJob>,
    /// Those that run, each with its pods.
    pub(super) open: Vec<(OpenRun, u64)>,
}

/// A time of a status. A cluster writes all times in one form, so they compare as texts.
fn time<'a>(cron: &'a Value, field: &str) -> Option<&'a str> {
    cron["status"][field].as_str()
}

fn is_unproven(cron: &Value) -> bool {
    !JobView::live(JobKind::CronJob, cron).is_paused()
        && super::schedules::inherited(cron).is_none()
        && time(cron, "lastSuccessfulTime") < time(cron, "lastScheduleTime")
}

/// The result of a Job so far. `trouble` says why a container of it does not run.
fn result_of(job: &Value, trouble: Option<String>) -> Option<Result<(), String>> {
    let status = &job["status"];
    let why = match JobEnd::in_status(status) {
        Some(JobEnd::Succeeded) => return Some(Ok(())),
        Some(JobEnd::Failed(why)) => why.unwrap_or("it has failed").to_owned(),
        None if status["failed"].as_u64() > Some(0) => "a pod has failed".to_owned(),
        None => trouble?,
    };
    let name = job.view().name();
    Some(Err(format!("Job/{name}: {why}")))
}

/// Why the newest run of a CronJob that has a result fails. `before` is the last answer.
fn failure_of(
    cron: &Value,
    jobs: &[Value],
    before: Option<String>,
    trouble: impl Fn(&Value) -> Option<String>,
) -> Option<String> {
    fn created(job: &Value) -> Option<&str> {
        job["metadata"]["creationTimestamp"].as_str()
    }
    let is_own = |job: &&Value| {
        job.view().is_owned_by(cron) && created(job) >= time(cron, "lastSuccessfulTime")
    };
    let mut own: Vec<&Value> = jobs.iter().filter(is_own).collect();
    own.sort_by_key(|job| std::cmp::Reverse(created(job)));
    if let Some(result) = own.iter().find_map(|job| result_of(job, trouble(job))) {
        return result.err();
    }
    // The controller may miss the success of a Job that is removed at once.
    let is_fleeting = cron["spec"]["jobTemplate"]["spec"]["ttlSecondsAfterFinished"] == 0;
    if is_fleeting || !own.is_empty() || !list(&cron["status"], "active").is_empty() {
        return before;
    }
    Some("its last Job was removed without a success".to_owned())
}

/// The runs of a CronJob that are neither suspended nor over.
fn open_runs(object: &ObjectRef, cron: &Value, jobs: &[Value]) -> Vec<(OpenRun, u64)> {
    let own = jobs
        .iter()
        .filter(|job| job.view().is_owned_by(cron) && !job.view().is_deleted());
    let open = own.filter_map(|job| {
        let view = Some(JobView::live(JobKind::Job, job)).filter(|it| is_open(*it))?;
        let run = OpenRun {
            name: view.name().to_owned(),
            component: object.title(),
            created: job.view().created()?,
            is_admitted: job.view().label(WAITING).is_some(),
        };
        Some((run, view.width()))
    });
    open.collect()
}

impl Jobs {
    /// The runs of an application's CronJobs that are neither suspended nor over.
    pub(crate) fn open_runs(&self, app: AppUid) -> Vec<OpenRun> {
        let all = self.runs.lock();
        let crons = all.get(&app).into_iter().flat_map(BTreeMap::values);
        crons
            .flat_map(|runs| &runs.open)
            .map(|(run, _)| run.clone())
            .collect()
    }
    /// The warning of a copy with CronJobs that fail. It names no Job, so that it stays the same
    /// from run to run.
    pub(crate) fn failing_runs(&self, ledger: &Ledger) -> Option<Warning> {
        let all = self.runs.lock();
        let failing = all
            .get(&ledger.uid)?
            .values()
            .filter(|one| one.failure.is_some());
        let names = failing
            .take(NAMED_MAX)
            .map(|one| format!("CronJob/{}", one.name));
        let names = Vec::from_iter(names).join(", ");
        let detail = format!(
            "{names} (see `kubectl get jobs -n {}`)",
            ledger.app.namespace
        );
        (!names.is_empty()).then(|| Warning::new(WarningKind::JobsFailing, &detail))
    }

    /// The CronJobs with runs that may wait or fail, if they have changed. Any other one is read
    /// once while it has a run, because it may have lost its annotation while that waited.
    pub(in crate::backend) fn due(&self, cache: &Cache, ledger: &Ledger) -> Due {
        let crons = of_kind(cache, ledger, JobKind::CronJob);
        let mut crons = Vec::from_iter(crons.map(|(object, cron)| (object.clone(), cron)));
        let (mut all, mut none) = (self.runs.lock(), BTreeMap::new());
        let known = all.get_mut(&ledger.uid).unwrap_or(&mut none);
        known.retain(|uid, _| crons.iter().any(|(_, cron)| cron.view().uid() == uid));
        crons.retain(|(_, cron)| {
            let is_held =
                JobView::live(JobKind::CronJob, cron).suspension() == Some(Suspension::Site);
            let is_open = is_held || is_unproven(cron);
            let Some(runs) = known.get_mut(cron.view().uid()) else {
                return is_open || !list(&cron["status"], "active").is_empty();
            };
            runs.failure.take_if(|_| !is_unproven(cron));
            (is_open || !runs.waiting.is_empty() || !runs.open.is_empty())
                && runs.asked.0 != cron.view().version()
                || is_unproven(cron) && runs.asked.1.elapsed() >= ASKED_AGAIN
        });
        (ledger.uid, ledger.namespace.clone(), crons)
    }

    /// Reads their runs. `trouble` says why a container of a Job does not run.
    pub(in crate::backend) async fn read_runs(
        &self,
        cluster: &Cluster,
        (app, place, crons): Due,
        trouble: impl Fn(&ObjectRef, &str) -> Option<String>,
    ) {
        if crons.is_empty() {
            return;
        }
        let read = async {
            call(
                "listing Jobs",
                cluster.jobs(&place).await?.list(&ListParams::default()),
            )
            .await
        };
        let jobs: Vec<Value> = match read.await {
            Ok(jobs) => jobs.iter().map(|job| json!(job)).collect(),
            Err(error) => return debug!(%error, "the runs of CronJobs are not known"),
        };
        for (object, cron) in crons {
            let uid = cron.view().uid().to_owned();
            let before =
                (self.runs.lock().get(&app)).and_then(|all| all.get(&uid)?.failure.clone());
            let trouble = |job: &Value| trouble(&job_named(job.view().name()), &place);
            let runs = Runs {
                asked: (cron.view().version().to_owned(), Instant::now()),
                failure: failure_of(&cron, &jobs, before, trouble).filter(|_| is_unproven(&cron)),
                waiting: runs_of(&object, &cron, &jobs),
                open: open_runs(&object, &cron, &jobs),
                name: object.name,
            };
            self.runs.lock().entry(app).or_default().insert(uid, runs);
        }
    }

    /// Lets the runs of an application be read again. The start of one does not change its CronJob.
    pub(super) fn outdate(&self, app: AppUid) {
        let mut all = self.runs.lock();
        let crons = all.get_mut(&app).into_iter().flatten();
        crons.for_each(|(_, runs)| runs.asked.0.clear());
    }

    /// Forgets the runs of all other applications.
    pub(in crate::backend) fn retain(&self, known: &BTreeMap<AppUid, Known>) {
        self.runs.lock().retain(|app, _| known.contains_key(app));
    }

    /// A Warning event for a CronJob that fails. The cluster has only Normal ones for it.
    pub(crate) fn failure_event(&self, app: AppUid, cron: &Value) -> Option<Value> {
        let all = self.runs.lock();
        let runs = all.get(&app)?.get(cron.view().uid())?;
        let at = time(cron, "lastScheduleTime");
        Some(json!({
            "metadata": {"name": format!("{}.{}", runs.name, cron.view().uid()), "creationTimestamp": at},
            "involvedObject": {"apiVersion": "batch/v1", "kind": "CronJob"},
            "type": "Warning",
            "reason": EventReason::JobsFailing,
            "message": runs.failure.as_ref()?,
            "source": {"component": "krake"},
            "firstTimestamp": at,
            "lastTimestamp": at,
            "count": 1,
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cron(status: &Value) -> Value {
        json!({"metadata": {"uid": "c"}, "status": status})
    }

    fn job(at: &str, status: &Value) -> Value {
        json!({"metadata": {"name": at, "creationTimestamp": at, "ownerReferences": [{"uid": "c"}]},
            "status": status})
    }

    fn ended(kind: &str) -> Value {
        json!({"conditions": [{"type": kind, "status": "True", "message": "why"}]})
    }

    #[test]
    fn the_newest_run_with_a_result_counts() {
        let active = cron(&json!({"lastScheduleTime": "3", "active": [{}]}));
        let of = |jobs: &[Value]| failure_of(&active, jobs, None, |_| None);
        let (failed, running) = (job("1", &ended("Failed")), job("3", &json!({"active": 1})));
        assert_eq!(
            of(&[failed.clone(), running.clone()]).unwrap(),
            "Job/1: why"
        );
        assert_eq!(of(&[failed, job("2", &ended("Complete"))]), None);
        assert!(of(&[job("3", &json!({"active": 1, "failed": 1}))]).is_some());
        let running = [running];
        assert_eq!(of(&running), None);
        let stuck = failure_of(&active, &running, None, |_| Some("no image".to_owned()));
        assert_eq!(stuck.unwrap(), "Job/3: no image");
    }

    #[test]
    fn the_status_counts_where_the_history_has_no_jobs() {
        let of = |status: Value, jobs: &[Value], before: Option<&str>| {
            failure_of(&cron(&status), jobs, before.map(str::to_owned), |_| None)
        };
        assert!(of(json!({"lastScheduleTime": "3"}), &[], None).is_some());
        let again = json!({"lastScheduleTime": "4", "active": [{}]});
        assert!(of(again, &[], Some("why")).is_some());
        let healed = json!({"lastScheduleTime": "3", "lastSuccessfulTime": "2", "active": [{}]});
        assert_eq!(of(healed, &[job("1", &ended("Failed"))], None), None);
    }

    #[test]
    fn no_jobs_are_read_for_a_cron_job_that_is_new_suspended_or_successful() {
        let mut due = cron(&json!({"lastScheduleTime": "3"}));
        assert!(is_unproven(&due) && !is_unproven(&cron(&json!({}))));
        let done = json!({"lastScheduleTime": "3", "lastSuccessfulTime": "3"});
        due["spec"]["suspend"] = true.into();
        assert!(!is_unproven(&due) && !is_unproven(&cron(&done)));
    }
}

//! Holds back the Jobs that wait for an hour or for their turn, and starts them when the node says
//! so.
//!
//! Such a Job is created suspended and with a label, and a CronJob gets both in its template. The
//! label tells it from a Job that its user or a lease has suspended. All state is in the Jobs, so a
//! restart of the node changes nothing.

use std::collections::BTreeMap;
use std::time::Duration;

use krake_driver::Width;
use krake_driver::{BackendError, JobOrder, TimedJob, Workload};
use krake_model::jobs::{JobState, JobStatus};
use krake_model::keys::{PREPARING, STARTED, STOPPED, WAITING};
use krake_model::{AppUid, Timestamp, Viewed as _};
use krake_workload::jobs::{JobKind, JobSettings, JobView, Suspension, is_passive};
use kube::api::{Api, DynamicObject, Patch, PatchParams};
use serde::Deserialize as _;
use serde_json::{Value, json};

use super::{Jobs, job_named, of_kind};
use crate::backend::fingerprint::fingerprint;
use crate::backend::{Inner, Known};
use crate::cache::Cache;
use crate::cluster::{call, write};
use crate::leases::is_waiting;
use crate::ledger::{Ledger, ObjectRef};
use crate::readiness::Health;
use crate::readiness::runs_once;

/// The field manager of a start. An apply then leaves these fields alone.
const MANAGER: &str = "krake-start";

pub(super) fn as_starter() -> PatchParams {
    PatchParams {
        field_manager: Some(MANAGER.to_owned()),
        ..PatchParams::default()
    }
}

fn time(value: &Value) -> Option<Timestamp> {
    Timestamp::deserialize(value).ok()
}

fn started(job: &Value) -> Option<JobStatus> {
    serde_json::from_str(job.view().annotation(STARTED)?).ok()
}

/// Whether nothing of an application runs after the end of its Jobs.
pub(super) fn has_only_jobs(ledger: &Ledger) -> bool {
    let mut objects = ledger.objects.iter();
    objects.all(|one| {
        runs_once(&one.api_version, &one.kind)
            || is_passive(&format!("{}/{}", one.api_version, one.kind))
    })
}

/// The health of an object that may be a Job that waits, or has waited.
///
/// Beside other workloads, such a Job counts as little as the run of a CronJob, unless it fails.
/// An application that has only Jobs is not complete while one waits.
pub(crate) fn health(ledger: &Ledger, usual: Health, job: &Value) -> Health {
    let waits = is_waiting(job);
    if usual.broken || !waits && !job.view().has(STARTED) {
        return usual;
    }
    match has_only_jobs(ledger) {
        true if waits && JobSettings::of(job).timing().is_none() => {
            Health::waiting("the job waits for its turn at the site")
        }
        true if waits => Health::waiting("the job waits for a better hour"),
        true => usual,
        false => Health {
            ready: 0,
            wanted: 0,
            ..Health::done()
        },
    }
}

/// Whether a Job runs, or Kueue may start it at any time.
pub(super) fn is_open(job: JobView<'_>) -> bool {
    job.end().is_none() && matches!(job.suspension(), None | Some(Suspension::Kueue))
}

/// Reads a Job. `None` if others keep it from running, so that it neither waits nor runs.
fn timed(job: &Value, component: &ObjectRef) -> Option<TimedJob> {
    let view = JobView::live(JobKind::Job, job);
    let state = match view.suspension() {
        _ if view.end().is_some() => JobState::Ended,
        _ if job.view().is_deleted() || job.view().has(PREPARING) => return None,
        None => JobState::Started,
        Some(Suspension::Site) => JobState::Waiting,
        Some(Suspension::User | Suspension::Kueue | Suspension::Lease) => return None,
    };
    Some(TimedJob {
        name: job.view().try_name()?.to_owned(),
        component: component.title(),
        state,

        created: job.view().created()?,
        measured: None,
        is_paused: false,
        started: started(job),
    })
}

/// The runs of a CronJob among the Jobs of its namespace.
pub(super) fn runs_of(object: &ObjectRef, cron: &Value, jobs: &[Value]) -> Vec<TimedJob> {
    let own = jobs.iter().filter(|job| job.view().is_owned_by(cron));
    // Only a Job that has succeeded has a `completionTime`.
    let lasted = own.clone().filter_map(|job| {
        let [from, to] = ["startTime", "completionTime"].map(|field| time(&job["status"][field]));
        Some(Duration::from_millis(to?.millis_since(from?).max(1000)))
    });
    let (measured, may_wait) = (lasted.max(), JobSettings::of(cron).timing().is_some());
    let runs = own.filter(|job| may_wait || is_waiting(job));
    let runs = runs.filter_map(|job| {
        Some(TimedJob {
            measured,
            is_paused: JobView::live(JobKind::CronJob, cron).is_paused(),
            ..timed(job, object)?
        })
    });
    let (ended, mut runs): (Vec<_>, Vec<_>) = runs.partition(|run| run.state == JobState::Ended);
    runs.extend(ended.into_iter().max_by_key(|run| run.created));
    runs
}

pub(super) fn suspend(job: &mut Value) {
    let is_map = |value: &Value| value.is_object() || value.is_null();
    // The cluster reports the error of a manifest that has another form.
    if job["spec"].is_object() && is_map(&job["metadata"]) && is_map(&job["metadata"]["labels"]) {
        job["spec"]["suspend"] = true.into();
        job["metadata"]["labels"][WAITING] = "true".into();
    }
}

/// Suspends a CronJob for a move, unless its user has suspended it.
pub(in crate::backend) fn pause(cron: &mut Value) {
    // The cluster reports the error of a manifest that has another form.
    let notes = &cron["metadata"]["annotations"];
    if cron["spec"].is_object()
        && cron["spec"]["suspend"] != true
        && (notes.is_object() || notes.is_null())
    {
        cron["spec"]["suspend"] = true.into();
        cron["metadata"]["annotations"][STOPPED] = "running".into();
    }
}

/// The order for an object. Most objects have none.
pub(crate) fn order_of(workload: &Workload, object: &ObjectRef) -> JobOrder {
    let kind = JobKind::named(&object.api_version, &object.kind);
    let order = kind.and_then(|kind| workload.jobs.get(&kind.title(&object.name)));
    order.copied().unwrap_or_default()
}

/// Changes the manifest of a Job or a CronJob as its order says.
pub(crate) async fn obey(
    order: JobOrder,
    api: &Api<DynamicObject>,
    object: &ObjectRef,
    manifest: &mut Value,
) -> Result<(), BackendError> {
    let job = JobView::of(manifest);
    let (count, is_suspendable) = job.map_or((0, false), |job| (job.width(), job.is_suspendable()));
    let width = order.width.filter(|width| *width < count);
    if order.is_paused {
        pause(manifest);
    }
    if !is_suspendable || order.hold.is_none() && width.is_none() {
        return Ok(());
    } else if let Some(template) = manifest.pointer_mut("/spec/jobTemplate") {
        suspend(template);
        return Ok(());
    }
    // The watches may lag behind a start.
    let live = json!(call(&object.to_string(), api.get_opt(&object.name)).await?);
    let suspension = JobView::live(JobKind::Job, &live).suspension();
    if let Some(width) = width {
        let present = live["spec"]["parallelism"].as_u64();
        let present =
            present.filter(|_| !matches!(suspension, Some(Suspension::Site | Suspension::User)));
        manifest["spec"]["parallelism"] = width.max(present.unwrap_or(0)).min(count).into();
    }
    if order.suspends(&live) {
        suspend(manifest);
    }
    Ok(())
}

impl Jobs {
    /// The pods of an application's Jobs that have not ended, and of the runs of its CronJobs.
    pub(in crate::backend) fn widths(
        &self,
        cache: &Cache,
        known: &Known,
    ) -> BTreeMap<String, Width> {
        let ledger = &known.ledger;
        let once = ledger
            .objects
            .iter()
            .filter(|one| runs_once(&one.api_version, &one.kind));
        let once = once.filter_map(|object| {
            let Some(live) = cache.get(ledger.uid, object, &ledger.namespace) else {
                // After a restart, a Job counts with all its pods until the watch has listed it.
                let (now, useful) = (u64::from(u32::MAX), u64::MAX);
                let is_unknown = known.begun_at.is_none()
                    && !ledger.has_finished(object)
                    && !ledger.has_failed(object)
                    && cache.is_listing(&object.api_version, &object.kind);
                return is_unknown.then(|| (object.title(), Width { now, useful }));
            };
            let of_pod = || {
                (!ledger.app.is_plain()
                    && object.has_kind(JobKind::Pod)
                    && live["spec"]["restartPolicy"] != "Always")
                    .then(|| JobView::live(JobKind::Pod, &live))
            };
            let job = object
                .job(&live)
                .or_else(of_pod)
                .filter(|job| job.end().is_none())?;
            let now = if is_waiting(&live) { 0 } else { job.width() };
            // Without `completions`, a Job gets no further pod after its first success.
            let rest = if live["status"]["succeeded"].as_u64() > Some(0) {
                now
            } else {
                u64::MAX
            };
            Some((
                object.title(),
                Width {
                    now,
                    useful: job.completions_left().unwrap_or(rest),
                },
            ))
        });
        let (mut all, runs) = (BTreeMap::from_iter(once), self.runs.lock());
        let crons = runs.get(&ledger.uid).into_iter().flat_map(BTreeMap::values);
        for (run, pods) in crons.flat_map(|runs| &runs.open) {
            all.entry(run.component.clone()).or_default().now += pods;
        }
        all
    }

    /// The Jobs of an application that may wait.
    pub(crate) fn timed(&self, cache: &Cache, ledger: &Ledger) -> Vec<TimedJob> {
        let jobs = of_kind(cache, ledger, JobKind::Job);
        let jobs =
            jobs.filter(|(_, job)| JobSettings::of(job).timing().is_some() || is_waiting(job));
        let mut all = Vec::from_iter(jobs.filter_map(|(object, job)| timed(&job, object)));
        if let Some(crons) = self.runs.lock().get(&ledger.uid) {
            all.extend(crons.values().flat_map(|runs| &runs.waiting).cloned());
        }
        all
    }
}

impl Inner {
    /// The namespace of an application's Job, and whether that is the run of a CronJob.
    fn place_of_job(&self, app: AppUid, name: &str) -> Option<(String, bool)> {
        let known = self.known.lock();
        let ledger = &known.get(&app)?.ledger;
        let is_run = !ledger.objects.contains(&job_named(name));
        let has_run = || {
            self.jobs.open_runs(app).iter().any(|run| run.name == name)
                || self
                    .jobs
                    .timed(&self.cache, ledger)
                    .iter()
                    .any(|run| run.name == name)
        };
        (!is_run || has_run()).then(|| (ledger.namespace.clone(), is_run))
    }

    /// Lets the next apply create a Job that is withheld. Returns whether it is one.
    fn let_come(&self, app: AppUid, label: &str) -> bool {
        let (mut known, (kind, name)) = (self.known.lock(), JobKind::split(label));
        let mut turns = known.get_mut(&app).into_iter().flat_map(|it| &mut it.turns);
        let turn = turns.find(|(object, _)| object.has_kind(kind) && object.name == name);
        let Some((_, turn)) = turn else {
            return false;
        };
        turn.has_come = true;
        // An error only means that there is no receiver.
        let _ = self.changes.send(app);
        true
    }

    pub(in crate::backend) async fn start_job(
        &self,
        app: AppUid,
        name: &str,
        pods: Option<u64>,
        plan: Option<&JobStatus>,
    ) -> Result<(), BackendError> {
        // A Job that has only waited for its turn runs like any other.
        let started = plan
            .filter(|plan| plan.deadline > plan.submitted)
            .map(|plan| json!(plan).to_string());
        if !self.let_come(app, name)
            && let Some((place, is_run)) = self.place_of_job(app, name)
        {
            let patch = |live: &Value| {
                let job = JobView::live(JobKind::Job, live);
                let label = json!({WAITING: is_run.then_some("false")});
                let mut patch = match job.suspension() {
                    _ if job.end().is_some() || live.view().has(PREPARING) => return None,
                    Some(Suspension::Kueue) | None if is_run => {
                        json!({"metadata": {"labels": label}})
                    }
                    Some(Suspension::Site) if job.is_queued() => {
                        json!({"metadata": {"labels": label}})
                    }
                    Some(Suspension::Site) => {
                        json!({"metadata": {"labels": label, "annotations": {STARTED: started}},
                        "spec": {"suspend": false}})
                    }
                    None if pods > Some(job.width()) => json!({}),
                    _ => return None,
                };
                if let Some(pods) = pods.filter(|pods| *pods != job.width()) {
                    patch["spec"]["parallelism"] = pods.into();
                }
                Some(patch)
            };
            self.patch_job(app, (&place, name), patch).await?;
        }
        if let Some(known) = self.known.lock().get_mut(&app) {
            // The copy was ready only because the Job did not count yet.
            known.was_ready &= started.is_some();
        }
        Ok(())
    }

    pub(crate) async fn stop_job(
        &self,
        app: AppUid,
        name: &str,
        pause: Option<&JobStatus>,
    ) -> Result<(), BackendError> {
        let Some((place, _)) = self.place_of_job(app, name) else {
            return Ok(());
        };
        let patch = |live: &Value| {
            let (job, mut patch) = (JobView::live(JobKind::Job, live), json!({"spec": {}}));
            suspend(&mut patch);
            if job.is_queued() {
                patch["spec"] = json!({"parallelism": 0});
            }
            if let Some(plan) = pause {
                patch["metadata"]["annotations"][STARTED] = json!(plan).to_string().into();
            }
            is_open(job).then_some(patch)
        };
        self.patch_job(app, (&place, name), patch).await
    }

    /// Changes a Job if there is a `patch` for it. The change does not count as drift, whose repairs back
    /// off.
    async fn patch_job(
        &self,
        app: AppUid,
        (place, name): (&str, &str),
        patch: impl FnOnce(&Value) -> Option<Value>,
    ) -> Result<(), BackendError> {
        let api = self.cluster.jobs(place).await?;
        let (what, object) = (format!("changing Job/{name}"), job_named(name));
        let live = json!(call(&what, api.get_opt(name)).await?);
        let is_intact = |known: &Known| !known.drifted && !known.has_changed(&object, &live);
        let was_intact = self.known.lock().get(&app).is_some_and(is_intact);
        let mut changed = None;
        if let Some(mut patch) = patch(&live).filter(|_| !live.is_null()) {
            patch["metadata"]["uid"] = live.view().uid().into();
            let params = as_starter();
            changed = Some(write(&what, api.patch(name, &params, &Patch::Merge(patch))).await?);
        }
        if let Some(known) = self.known.lock().get_mut(&app) {
            self.jobs.outdate(app);
            if let Some(changed) = changed.filter(|_| was_intact && !known.applying)
                && let Some(applied) = known.applied.get_mut(&object)
            {
                *applied = fingerprint(&json!(changed));
                self.look_back(known);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use krake_model::keys::FINISH_WITHIN;

    use super::*;

    fn run(name: &str, minute: u32, lasted: Option<u32>) -> Value {
        let at = |minute: u32| format!("2026-01-01T00:{minute:02}:00Z");
        let mut job = json!({"spec": {}, "metadata": {"name": name,
            "creationTimestamp": at(minute), "ownerReferences": [{"uid": "c"}]}});
        match lasted {
            None => suspend(&mut job),
            Some(lasted) => {
                job["status"] = json!({"startTime": at(minute), "completionTime": at(minute + lasted),
                    "conditions": [{"type": "Complete", "status": "True"}]});
            }
        }
        job
    }

    #[test]
    fn a_waiting_run_has_the_duration_of_the_longest_earlier_one() {
        let mut cron = json!({"apiVersion": "batch/v1", "kind": "CronJob",
            "metadata": {"name": "c", "uid": "c", "annotations": {FINISH_WITHIN: "1h"}}});
        let object = ObjectRef::of(&cron).unwrap();
        let mut foreign = run("foreign", 0, None);
        foreign["metadata"]["ownerReferences"][0]["uid"] = "other".into();
        let jobs = [
            run("a", 0, Some(7)),
            run("b", 10, Some(3)),
            run("c", 20, None),
            foreign,
        ];
        let seen = |cron: &Value| {
            let runs = runs_of(&object, cron, &jobs).into_iter();
            Vec::from_iter(runs.map(|run| (run.name, run.state, run.measured)))
        };
        let measured = Some(Duration::from_secs(420));
        let waits = ("c".to_owned(), JobState::Waiting, measured);
        let ended = ("b".to_owned(), JobState::Ended, measured);
        assert_eq!(seen(&cron), [waits.clone(), ended]);
        // The run must still be started when its CronJob no longer waits.
        cron["metadata"]["annotations"] = Value::Null;
        assert_eq!(seen(&cron), [waits]);
    }

    #[test]
    fn a_job_that_its_user_or_a_lease_has_suspended_does_not_wait() {
        let held = run("a", 0, None);
        let (mut of_user, mut of_lease) = (held.clone(), held.clone());
        of_user["metadata"]["labels"] = Value::Null;
        of_lease["metadata"]["annotations"][krake_model::keys::STOPPED] = "running".into();
        assert_eq!(
            [&held, &of_user, &of_lease].map(is_waiting),
            [true, false, false]
        );
    }
}

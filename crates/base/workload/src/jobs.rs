//! Jobs: objects that run to an end.

mod ended;
pub mod indexes;
pub mod operated;
pub mod parts;
pub mod peers;
mod progress;
mod schedule;
pub mod skipping;
mod templates;
mod timing;
mod view;

use std::time::Duration;

use krake_model::ApplicationSpec;
use krake_model::Viewed as _;
use krake_model::keys::{PLACED, RUN_ONCE};
use serde_json::Value;

pub use self::ended::ended_on;
pub use self::progress::{Progress, Trouble};
pub use self::schedule::{check_schedule, check_time_zone, next_run};
pub use self::timing::{JobOutline, Schedule, Timing, known_duration};
pub use krake_model::jobs::JobKind;

pub use self::view::{JobEnd, JobSettings, JobView, QUEUE_NAME, REQUIRE_MAX, Suspension};
use crate::needs::{Needs, kind_of};
use crate::shipped::is_shipped;

/// The kind of objects that run once, and start over when they move.
pub const JOB: &str = "batch/v1/Job";

/// The kinds of plain objects that a Job takes along, and shares with others at its site.
pub const SHARED: [&str; 5] = [
    "ConfigMap",
    "NetworkPolicy",
    "Secret",
    "Service",
    "ServiceAccount",
];

/// Kinds that do not run by themselves. An application of these kinds is over when its jobs are.
const PASSIVE: [&str; 9] = [
    JOB,
    "v1/ConfigMap",
    "v1/Secret",
    "v1/Service",
    "v1/ServiceAccount",
    "v1/PersistentVolumeClaim",
    "networking.k8s.io/v1/NetworkPolicy",
    "rbac.authorization.k8s.io/v1/Role",
    "rbac.authorization.k8s.io/v1/RoleBinding",
];

/// Whether an application ends: it has a job, and nothing else that keeps running.
pub fn runs_once(needs: &Needs) -> bool {
    needs.has_only_jobs
        || needs.kinds.contains(JOB) && needs.kinds.iter().all(|kind| is_passive(kind))
}

/// Whether an application has a Job of a kind that runs once.
pub fn has_jobs(needs: &Needs) -> bool {
    needs.has_jobs || needs.kinds.contains(JOB)
}

/// Whether an object keeps nothing running after the end of all Jobs.
pub fn comes_to_rest(manifest: &Value) -> bool {
    is_passive(&kind_of(manifest)) || JobView::job(manifest).is_some()
}

/// Whether this is a Job whose pods outlast its end.
pub fn lingers(manifest: &Value) -> bool {
    JobView::of(manifest).is_some_and(JobView::lingers)
}

/// Whether objects of a kind, such as `v1/Secret`, keep nothing running.
pub fn is_passive(kind: &str) -> bool {
    PASSIVE.contains(&kind)
}

/// How long an application stays after its Jobs have succeeded. `None`: without end.
pub fn ttl_of(spec: &ApplicationSpec) -> Option<Duration> {
    humantime::parse_duration(spec.ttl_after_finished.as_ref()?).ok()
}

/// Whether this is a Job that must not run again at another site once it has completed.
pub fn is_run_once(manifest: &Value) -> bool {
    JobView::of(manifest).is_some_and(JobView::is_run_once)
}

/// Whether this is a Job or a CronJob.
pub fn is_batch(manifest: &Value) -> bool {
    matches!(JobKind::of(manifest), Some(JobKind::Job | JobKind::CronJob))
}

/// Whether `jobs: once` keeps this at one of an application's sites.
pub fn is_single(manifest: &Value) -> bool {
    is_batch(manifest) || has_end(manifest) && manifest.view().has(PLACED)
}

/// Whether this is a Pod that is no work with an end. Parsl cannot set a `restartPolicy`, and
/// deletes its Pods when their tasks are done.
pub fn is_lasting_pod(object: &Value) -> bool {
    let ends = matches!(
        object["spec"]["restartPolicy"].as_str(),
        Some("Never" | "OnFailure")
    );
    JobKind::Pod.is(object) && !ends && object.view().label("parsl-job-id").is_none()
}

/// Whether this object is left out at other sites once it has ended: a Job that is marked so, or a
/// plain Job or Pod.
pub fn is_not_repeated(manifest: &Value) -> bool {
    is_run_once(manifest) || is_shipped(manifest) && has_end(manifest)
}

/// Whether its user wants a Job to run at each new site.
pub fn is_repeated(manifest: &Value) -> bool {
    crate::annotations::flag(manifest, RUN_ONCE) == Ok(Some(false))
}

/// Whether an object has an end, or is of a kind whose operator may run work with an end.
pub fn may_end(manifest: &Value) -> bool {
    let api_version = manifest["apiVersion"].as_str().unwrap_or_default();
    has_end(manifest) || operated::is_unknown(api_version, manifest.view().kind().1)
}

/// Whether this is a Job of a kind that runs once, or any Pod.
pub fn has_end(manifest: &Value) -> bool {
    JobKind::of(manifest).is_some_and(|kind| kind != JobKind::CronJob)
}

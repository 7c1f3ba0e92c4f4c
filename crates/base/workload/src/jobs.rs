//! Jobs: objects that run to an end.

use serde_json::Value;

use crate::needs::{Needs, RUN_ONCE, kind_of};
use crate::shipped::is_shipped;

/// The kind of objects that run once, and start over when they move.
pub const JOB: &str = "batch/v1/Job";
/// The beginning of the message of a ready copy with CronJobs whose newest run fails.
pub const FAILING: &str = "the newest run fails: ";
/// The type of the condition of its application, and the reason of the events about that.
pub const JOBS_FAILING: &str = "JobsFailing";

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
    let is_passive = |kind: &String| PASSIVE.contains(&kind.as_str());
    needs.kinds.contains(JOB) && needs.kinds.iter().all(is_passive)
}

/// Whether this is a Job that must not run again at another site once it has completed.
pub fn is_run_once(manifest: &Value) -> bool {
    manifest["metadata"]["annotations"][RUN_ONCE] == "true" && kind_of(manifest) == JOB
}

/// Whether this object is left out at other sites once it has ended: a Job that is marked so, or a
/// plain Job or Pod.
pub fn is_not_repeated(manifest: &Value) -> bool {
    let has_end = || matches!(kind_of(manifest).as_str(), JOB | "v1/Pod");
    is_run_once(manifest) || is_shipped(manifest) && has_end()
}

//! The indexes that a Job has finished, and whether its next site may skip them.

use serde_json::Value;

use super::JobView;
use super::indexes::Indexes;
use super::parts::is_part;
use super::peers::takes_turns;
use crate::data::is_local;
use crate::list;

/// The words with which a site refuses a part of an array, because it could run only all indexes.
pub const CANNOT_SKIP: &str = "the cluster cannot skip the indexes of other parts";

/// The indexes of a Job that get no further pod.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Finished {
    /// Those that have succeeded.
    pub completed: Indexes,
    /// Those that have exceeded `backoffLimitPerIndex`.
    pub failed: Indexes,
}

impl Finished {
    /// Those in the status of a Job.
    pub fn of(job: &Value) -> Self {
        Self::default().with(job)
    }

    /// These and those in the status of a Job, in the form that Kubernetes accepts for that Job.
    #[must_use]
    pub fn with(&self, job: &Value) -> Self {
        let all = Indexes::all(job);
        let both = |own: &Indexes, key: &str| &(own | &Indexes::of(&job["status"][key])) & &all;
        let completed = both(&self.completed, "completedIndexes");
        let failed = &both(&self.failed, "failedIndexes") - &completed;
        Self { completed, failed }
    }

    /// Whether there is none.
    pub fn is_empty(&self) -> bool {
        self.completed.is_empty() && self.failed.is_empty()
    }

    /// Writes them into a status.
    pub fn write(&self, status: &mut Value) {
        if !self.completed.is_empty() {
            // A site leaves very long lists out of its reports, but not this number.
            let counted = status["succeeded"].as_u64().unwrap_or(0);
            status["succeeded"] = counted.max(self.completed.len()).into();
            status["completedIndexes"] = self.completed.to_string().into();
        }
        if !self.failed.is_empty() || status["failedIndexes"].is_string() {
            status["failedIndexes"] = self.failed.to_string().into();
        }
    }
}

/// Whether Kubernetes' own controller runs a Job, and starts it only when the node says so.
pub fn is_steerable(job: &Value) -> bool {
    let manager = job["spec"]["managedBy"].as_str();
    manager.is_none_or(|name| name == "kubernetes.io/job-controller")
        && JobView::job(job).is_some_and(JobView::is_suspendable)
}

/// Whether a site that creates a Job skips its finished indexes. `others` are the objects beside it.
///
/// Pods that call each other all have to run again. A volume may lack the results at another site.
pub fn may_skip(job: &Value, others: &[Value]) -> bool {
    let volumes = list(&job["spec"]["template"]["spec"], "volumes");
    job["spec"]["completionMode"] == "Indexed"
        && (is_part(job)
            || is_steerable(job) && takes_turns(job, others) && !volumes.iter().any(is_local))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::jobs::QUEUE_NAME;

    fn job() -> Value {
        json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "a"},
            "spec": {"completionMode": "Indexed", "completions": 8, "template": {"spec": {}}},
            "status": {"completedIndexes": "0,1", "failedIndexes": "2,3"}})
    }

    #[test]
    fn a_success_replaces_a_failure_and_indexes_beyond_the_job_are_dropped() {
        let other = Finished {
            completed: Indexes::read("3,7-9"),
            failed: Indexes::read("1,5"),
        };
        let mut status = json!({"succeeded": 2});
        other.with(&job()).write(&mut status);
        let expected =
            json!({"succeeded": 4, "completedIndexes": "0,1,3,7", "failedIndexes": "2,5"});
        assert_eq!(status, expected);
    }

    #[test]
    fn only_independent_pods_without_data_at_a_site_are_skipped() {
        let with_pod = |pod: Value| {
            let mut job = job();
            job["spec"]["template"]["spec"] = pod;
            may_skip(&job, &[])
        };
        let with_volume = |source: &str| with_pod(json!({"volumes": [{"name": "v", source: {}}]}));
        assert!(with_volume("emptyDir") && !with_pod(json!({"subdomain": "peers"})));
        assert!(!with_volume("persistentVolumeClaim") && !with_volume("hostPath"));
        let mut queued = job();
        queued["metadata"]["labels"][QUEUE_NAME] = "lab".into();
        assert!(!may_skip(&queued, &[]));
    }
}

//! Jobs whose pods call each other, and those whose pods can run one after the other.

use krake_model::Viewed as _;
use krake_model::jobs::JobKind;
use serde_json::Value;

use super::JobView;
use crate::list;
use crate::needs::kind_of;
use crate::pods::all_pods;

/// Whether the controller of a Job gives this label to one of its pods, or may give it.
fn is_added(job: &Value, key: &str, value: &Value) -> bool {
    let prefix = match JobKind::of(job) {
        None | Some(JobKind::Pod | JobKind::CronJob) => return false,
        Some(JobKind::Job) if key == "batch.kubernetes.io/job-completion-index" => {
            return job["spec"]["completionMode"] == "Indexed";
        }
        Some(JobKind::Job) => None,
        Some(JobKind::JobSet) => Some("jobset.sigs.k8s.io/"),
        Some(JobKind::RayJob) => Some("ray.io/"),
        Some(JobKind::PyTorchJob) => Some("training.kubeflow.org/"),
    };
    match ["job-name", "jobset-name"].contains(&key.rsplit('/').next().unwrap_or(key)) {
        true => job.view().name() == *value,
        false => prefix.is_some_and(|prefix| key.starts_with(prefix)),
    }
}

/// Whether `service` is a Service that selects pods of an object.
pub fn selects(service: &Value, object: &Value) -> bool {
    let selector = service["spec"]["selector"].as_object();
    let selector = selector.filter(|all| !all.is_empty() && kind_of(service) == "v1/Service");
    selector.is_some_and(|_| has_labels(object, &service["spec"]["selector"]))
}

/// Whether some pods of an object have all these labels.
fn has_labels(object: &Value, wanted: &Value) -> bool {
    all_pods(object).unwrap_or_default().iter().any(|pods| {
        let labels = &pods.template["metadata"]["labels"];
        let mut wanted = wanted.as_object().into_iter().flatten();
        wanted.all(|(key, value)| labels[key] == *value || is_added(object, key, value))
    })
}

/// Whether a NetworkPolicy may apply to pods of a Job, or admit them as clients.
pub fn is_concerned(policy: &Value, job: &Value) -> bool {
    let rules = list(&policy["spec"], "ingress").iter();
    let clients = rules.flat_map(|rule| list(rule, "from"));
    let clients = clients.filter(|peer| peer["ipBlock"].is_null());
    let mut all = clients.chain([&policy["spec"]]);
    all.any(|it| has_labels(job, &it["podSelector"]["matchLabels"]))
}

/// Whether a Job may run with fewer pods than it asks for. `others` are the objects beside it.
pub fn takes_turns(job: &Value, others: &[Value]) -> bool {
    let view = JobView::of(job).filter(|view| view.kind == JobKind::Job);
    view.is_some_and(|view| {
        view.pods()
            .is_ok_and(|all| all.iter().any(|pods| pods.in_turn))
    }) && !others.iter().any(|service| selects(service, job))
}

/// The same Job with at most so many pods at once.
pub fn narrowed(job: &Value, width: u64) -> Value {
    let mut narrow = job.clone();
    if JobView::of(job).is_some_and(|view| view.kind == JobKind::Job && view.width() > width) {
        narrow["spec"]["parallelism"] = width.into();
    }
    narrow
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_service_for_one_index_selects_an_indexed_job_and_keeps_it_whole() {
        let mut job = json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "a"},
            "spec": {"parallelism": 4, "template": {"spec": {}}}});
        let service = |name: &str| {
            [
                json!({"apiVersion": "v1", "kind": "Service", "spec": {"selector":
                {"job-name": name, "batch.kubernetes.io/job-completion-index": "0"}}}),
            ]
        };
        assert!(takes_turns(&job, &service("a")));
        job["spec"]["completionMode"] = "Indexed".into();
        assert!(!takes_turns(&job, &service("a")) && takes_turns(&job, &service("b")));
    }
}

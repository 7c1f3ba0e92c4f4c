//! Why the pods of a Job have failed, and the command that prints their logs.

use krake_model::command::Action;
use krake_model::jobs::JobKind;
use krake_model::{AppKey, Viewed as _};
use krake_workload::list;
use serde_json::Value;

/// The label with the index of an array's pod.
pub const INDEX_LABEL: &str = "batch.kubernetes.io/job-completion-index";

/// The label that names the Job on its pods. A Pod has none. The output of a RayJob is that of the
/// Job that submits it.
pub const fn pod_label(kind: JobKind) -> Option<&'static str> {
    match kind {
        JobKind::Job | JobKind::CronJob | JobKind::RayJob => Some("job-name"),
        JobKind::Pod => None,
        JobKind::JobSet => Some("jobset.sigs.k8s.io/jobset-name"),
        JobKind::PyTorchJob => Some("training.kubeflow.org/job-name"),
    }
}

/// The query for the pods of the Job with this label.
pub fn pods_query(label: &str) -> String {
    let (kind, name) = JobKind::split(label);
    match pod_label(kind) {
        Some(key) => format!("labelSelector={key}%3D{name}"),
        None => format!("fieldSelector=metadata.name%3D{name}"),
    }
}

/// The command that prints the logs of a plain Job's failed pods, in backticks.
pub fn logs_command(job: &AppKey) -> String {
    match job.job().as_deref().map(JobKind::split) {
        Some((JobKind::Job, name)) => {
            format!("`krakectl logs job/{name} -n {} --failed`", job.namespace)
        }
        _ => job.command(Action::Logs),
    }
}

/// The status of the container that has made a pod fail.
pub fn failed_container(pod: &Value) -> Option<&Value> {
    // The kubelet kills the sidecars afterwards. They are early among the init containers, so this
    // order lets them lose a tie.
    let lists = ["containerStatuses", "initContainerStatuses"].map(|key| list(&pod["status"], key));
    let containers = lists.into_iter().flat_map(|all| all.iter().rev());
    let ended = containers.filter(|status| {
        let code = status["state"]["terminated"]["exitCode"].as_i64();
        code.is_some_and(|code| code != 0)
    });
    ended.min_by_key(|status| status["state"]["terminated"]["finishedAt"].as_str())
}

/// Says why the newest of the failed pods has failed.
pub fn last_failure<'a>(pods: impl IntoIterator<Item = &'a Value>) -> Option<String> {
    let failed = (pods.into_iter()).filter(|pod| pod["status"]["phase"] == "Failed");
    let pod = failed.max_by_key(|pod| pod["metadata"]["creationTimestamp"].as_str())?;
    let of_container = failed_container(pod).and_then(|status| {
        let (name, end) = (status["name"].as_str()?, &status["state"]["terminated"]);
        let (code, reason) = (&end["exitCode"], end["reason"].as_str().unwrap_or("Error"));
        Some(format!(
            "container {name} ended with exit code {code} ({reason})"
        ))
    });
    let name = pod.view().name();
    Some(match (pod["status"]["reason"].as_str(), of_container) {
        (Some(reason), Some(end)) => format!("pod {name}: {reason}, and {end}"),
        (Some(reason), None) => format!("pod {name}: {reason}"),
        (None, end) => format!("pod {name}: {}", end?),
    })
}

#[cfg(test)]
mod tests {
    use krake_model::plain::app_of_job;
    use serde_json::json;

    use super::*;

    fn ended(name: &str, code: u8, reason: &str, at: &str) -> Value {
        let end = json!({"exitCode": code, "reason": reason, "finishedAt": at});
        json!({"name": name, "state": {"terminated": end}})
    }

    fn pod(name: &str, created: &str, status: &Value) -> Value {
        json!({"metadata": {"name": name, "creationTimestamp": created}, "status": status})
    }

    #[test]
    fn the_newest_failed_pod_names_its_container_and_exit_code() {
        let killed = json!({"phase": "Failed",
            "initContainerStatuses": [ended("fetch", 0, "Completed", "1"), ended("proxy", 143, "Error", "2")],
            "containerStatuses": [ended("task", 137, "OOMKilled", "2")]});
        let pods = [
            pod("a", "1", &json!({"phase": "Failed", "reason": "Evicted"})),
            pod("b", "2", &killed),
            pod("c", "3", &json!({"phase": "Succeeded"})),
        ];
        let expected = "pod b: container task ended with exit code 137 (OOMKilled)";
        assert_eq!(last_failure(&pods).unwrap(), expected);
        assert_eq!(last_failure(&pods[..1]).unwrap(), "pod a: Evicted");
        assert_eq!(last_failure(&pods[2..]), None);
    }

    #[test]
    fn an_init_container_can_be_the_cause() {
        let status = json!({"initContainerStatuses": [ended("fetch", 2, "Error", "1")],
            "containerStatuses": [{"name": "task", "state": {"waiting": {}}}]});
        let pod = pod("a", "1", &status);
        assert_eq!(failed_container(&pod).unwrap()["name"], "fetch");
    }

    #[test]
    fn the_command_for_the_logs_of_a_job_leaves_out_its_successful_pods() {
        let command = |label| logs_command(&app_of_job("lab", label));
        assert_eq!(command("sum"), "`krakectl logs job/sum -n lab --failed`");
        assert_eq!(command("Pod/sum"), "`kubectl logs sum -n lab`");
    }
}

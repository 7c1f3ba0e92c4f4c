//! Why a container of a pod does not run, in the pod's own words.

use krake_model::cause::Cause;
use krake_model::legacy::CONTAINER_TROUBLE;
use krake_workload::list;
use serde_json::Value;

/// Reasons of containers that wait as every new one does.
pub(crate) const STARTING: [&str; 2] = ["ContainerCreating", "PodInitializing"];
/// Reasons of containers whose image cannot be pulled.
const NO_IMAGE: [&str; 3] = ["ErrImagePull", "ErrImageNeverPull", "ImagePullBackOff"];
/// The most bytes of a message of the kubelet that are passed on.
const MESSAGE_MAX: usize = 300;

/// A container that has failed or cannot start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Trouble {
    pub(crate) cause: Cause,
    /// The name of the container, and the reason.
    pub(crate) message: String,
}

fn of_container(container: &Value) -> Option<String> {
    let ended = |state: &Value| {
        let code = state["terminated"]["exitCode"].as_i64()?;
        let reason = state["terminated"]["reason"].as_str().unwrap_or("Error");
        Some((code, format!("exit code {code} ({reason})")))
    };
    if let Some((code, text)) = ended(&container["state"]) {
        return (code != 0).then_some(text);
    }
    let waiting = &container["state"]["waiting"];
    let reason = waiting["reason"]
        .as_str()
        .filter(|reason| !STARTING.contains(reason))?;
    // The message of a crash loop has the pause, which changes with each restart.
    let crash = ended(&container["lastState"]).filter(|_| reason == "CrashLoopBackOff");
    Some(match (crash, waiting["message"].as_str()) {
        (Some((_, text)), _) => format!("{reason}, {text}"),
        (None, Some(message)) => format!(
            "{reason}: {}",
            &message[..message.floor_char_boundary(MESSAGE_MAX)]
        ),
        (None, None) => reason.to_owned(),
    })
}

/// The first container in a pod's `status` that has failed or cannot start, with the reason.
pub(crate) fn of_pod(status: &Value) -> Option<Trouble> {
    let lists = ["initContainerStatuses", "containerStatuses"].into_iter();
    lists
        .flat_map(|field| list(status, field))
        .find_map(|container| {
            let (name, why) = (container["name"].as_str()?, of_container(container)?);
            let cause = match container["state"]["waiting"]["reason"].as_str() {
                Some(reason) if NO_IMAGE.contains(&reason) => Cause::Image,
                _ => Cause::Container,
            };
            let message = format!("{CONTAINER_TROUBLE}{name}`: {why}");
            Some(Trouble { cause, message })
        })
}

/// The same for a whole pod, whose Kubernetes node may have failed. Kubernetes then marks the pod
/// as not ready, and leaves the last state of its containers.
pub(crate) fn of_placed(pod: &Value) -> Option<Trouble> {
    let (status, conditions) = (&pod["status"], list(&pod["status"], "conditions"));
    let has = |kind: &str, value: &str| {
        conditions
            .iter()
            .any(|one| one["type"] == kind && one["status"] == value)
    };
    let is_cut_off = has("Ready", "False")
        && has("ContainersReady", "True")
        && list(&pod["spec"], "readinessGates").is_empty();
    match pod["spec"]["nodeName"].as_str().filter(|_| is_cut_off) {
        Some(node) => Some(Trouble {
            cause: Cause::Other,
            message: format!("the Kubernetes node `{node}` of a pod is not ready"),
        }),
        None => of_pod(status),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_container_that_fails_is_named_with_its_reason_and_exit_code() {
        let waits = |reason: &str| json!({"waiting": {"reason": reason, "message": "details"}});
        let ended = |code: u8| json!({"terminated": {"exitCode": code, "reason": "OOMKilled"}});
        for (state, why) in [
            (waits("ImagePullBackOff"), Some("ImagePullBackOff: details")),
            (waits("ErrImagePull"), Some("ErrImagePull: details")),
            (
                waits("ErrImageNeverPull"),
                Some("ErrImageNeverPull: details"),
            ),
            (waits("InvalidImageName"), Some("InvalidImageName: details")),
            (
                waits("CrashLoopBackOff"),
                Some("CrashLoopBackOff, exit code 137 (OOMKilled)"),
            ),
            (ended(3), Some("exit code 3 (OOMKilled)")),
            (ended(0), None),
            (waits("ContainerCreating"), None),
            (json!({"running": {}}), None),
        ] {
            for field in ["initContainerStatuses", "containerStatuses"] {
                let status =
                    json!({field: [{"name": "web", "state": state, "lastState": ended(137)}]});
                assert_eq!(
                    of_pod(&status).map(|trouble| trouble.message),
                    why.map(|why| format!("container `web`: {why}"))
                );
                // A table has only the text, and must come to the same cause.
                if let Some(Trouble { cause, message }) = of_pod(&status) {
                    assert_eq!(
                        Some(cause),
                        krake_model::legacy::read(&message),
                        "{message}"
                    );
                }
            }
        }
    }
}

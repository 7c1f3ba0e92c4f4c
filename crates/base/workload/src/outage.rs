//! Which missing pods take an application down.

use krake_model::Viewed as _;
use krake_model::served::ServedState;
use serde_json::Value;

use crate::hooks::HOOK;
use crate::pods::pods_of;
use crate::services::{labels_in, selects, tcp_ports};
use crate::{custom, list, machines};

/// The labels that Kubernetes adds to those of a template.
const ADDED_LABELS: [&str; 5] = [
    "statefulset.kubernetes.io/pod-name",
    "apps.kubernetes.io/pod-index",
    "batch.kubernetes.io/job-name",
    "job-name",
    "controller-revision-hash",
];

/// The template of the pods that a manifest keeps running, unless it is scaled to zero.
pub fn lasting_pods(manifest: &Value) -> Option<&Value> {
    let pods = pods_of(manifest).ok()??;
    let ends = manifest["apiVersion"] == "batch/v1"
        || matches!(
            pods.template["spec"]["restartPolicy"].as_str(),
            Some("Never" | "OnFailure")
        )
        || manifest.view().has(HOOK)
        || manifest.view().has(krake_model::keys::PLACED);
    (pods.count > 0 && !ends).then_some(pods.template)
}

/// Whether an operator may keep pods running for an object.
pub fn is_operated(manifest: &Value) -> bool {
    custom::group_of(manifest).is_some()
        && !custom::is_optional(manifest)
        && !crate::jobs::has_end(manifest)
}

/// Whether manifests want pods or machines that keep running.
pub fn is_service(manifests: &[Value]) -> bool {
    let lasts = |one| lasting_pods(one).is_some() || machines::is_machine(one) || is_operated(one);
    manifests.iter().any(lasts)
}

/// What it means if the Service `name` has no ready pod at a port, or at any of its ports.
pub fn without_pods(manifests: &[Value], name: &str, port: Option<u16>) -> ServedState {
    let is_it = |one: &&Value| one["kind"] == "Service" && one.view().name() == name;
    let Some(service) = manifests.iter().find(is_it) else {
        let is_off = machines::all(manifests).any(|one| one.name == name && one.replicas == 0);
        return match is_off {
            true => ServedState::Idle,
            false => ServedState::NoReadyPod,
        };
    };
    let mut selector = labels_in(&service["spec"]["selector"]);
    if selector.is_empty() || service["spec"]["type"] == "ExternalName" {
        // Only an Ingress can lead to such a Service, whose endpoints are not pods.
        return ServedState::Idle;
    }
    selector.retain(|label, _| !ADDED_LABELS.contains(&&**label));
    let is_selected = |pods: &Value| selects(&selector, &labels_in(&pods["metadata"]["labels"]));
    let lasting = manifests.iter().filter_map(lasting_pods);
    let lasting = Vec::from_iter(lasting.filter(|pods| is_selected(pods)));
    if lasting.is_empty() {
        let mut all = manifests
            .iter()
            .flat_map(|one| crate::pods::all_pods(one).unwrap_or_default());
        return match all.any(|pods| is_selected(pods.template)) || !is_service(manifests) {
            true => ServedState::Idle,
            false if manifests.iter().any(is_operated) => ServedState::NoReadyPod,
            false => ServedState::NoSelectedPod,
        };
    }
    let containers = lasting.iter().flat_map(|pods| {
        let spec = &pods["spec"];
        (list(spec, "containers").iter()).chain(list(spec, "initContainers"))
    });
    let declared = Vec::from_iter(containers.flat_map(|one| list(one, "ports")));
    let is_undeclared =
        |target: &Value| target.is_string() && declared.iter().all(|one| one["name"] != *target);
    let meant = tcp_ports(service).filter(|(own, _)| port.is_none_or(|port| port == *own));
    match meant
        .map(|(_, one)| is_undeclared(&one["targetPort"]))
        .min()
    {
        Some(true) => ServedState::NoTargetPort,
        _ => ServedState::NoReadyPod,
    }
}

/// The warning for a published Service whose manifests show that it will get no pods.
pub fn warning(manifests: &[Value], name: &str, port: Option<u16>) -> Option<String> {
    let why = match without_pods(manifests, name, port) {
        _ if manifests.iter().any(is_operated) => return None,
        ServedState::NoSelectedPod => "its selector matches the pods of no workload",
        ServedState::NoTargetPort => "none of its pods has a port with the name in `targetPort`",
        _ => return None,
    };
    Some(format!(
        "clients of Service {name} will fail, because {why}"
    ))
}

/// A workload whose lack of pods leaves a Service or the whole application without any.
pub fn cause(manifests: &[Value], lacks_pods: impl Fn(&Value) -> bool) -> Option<&Value> {
    let workloads = manifests.iter().filter_map(|one| {
        Some((
            one,
            &lasting_pods(one)?["metadata"]["labels"],
            lacks_pods(one),
        ))
    });
    let workloads = Vec::from_iter(workloads);
    let services = manifests.iter().filter(|one| one["kind"] == "Service");
    let selectors = services.filter_map(|one| one["spec"]["selector"].as_object());
    // The empty selector stands for the whole application.
    selectors
        .chain([&serde_json::Map::new()])
        .find_map(|selector| {
            let mut selected = workloads
                .iter()
                .filter(|(_, labels, _)| selector.iter().all(|(key, value)| labels[key] == *value));
            let (first, ..) = selected.clone().next()?;
            selected.all(|(.., lacks)| *lacks).then_some(*first)
        })
}

#[cfg(test)]
mod tests {
    use ServedState::{Idle, NoReadyPod, NoSelectedPod, NoTargetPort};
    use serde_json::json;

    use super::*;

    #[test]
    fn the_manifests_tell_why_a_service_has_no_pods() {
        let workload = |name: &str, replicas: u8| {
            let container = json!({"ports": [{"name": "http", "containerPort": 80}]});
            json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "spec": {"replicas": replicas,
                "template": {"metadata": {"labels": {"app": name}}, "spec": {"containers": [container]}}}})
        };
        let (web, typo) = (json!({"app": "web"}), json!({"app": "wbe"}));
        let first = json!({"app": "web", "apps.kubernetes.io/pod-index": "0"});
        for (selector, target, [of_web, of_db], expected) in [
            (&web, json!("http"), [1, 1], NoReadyPod),
            (&web, json!(8080), [1, 1], NoReadyPod),
            (&web, json!("htpp"), [1, 1], NoTargetPort),
            (&typo, json!(80), [1, 1], NoSelectedPod),
            (&web, json!("htpp"), [0, 1], Idle),
            (&first, json!(80), [0, 1], Idle),
            (&typo, json!(80), [0, 0], Idle),
        ] {
            let service = json!({"kind": "Service", "metadata": {"name": "web"},
                "spec": {"selector": selector, "ports": [{"port": 80, "targetPort": target}]}});
            let all = [service, workload("web", of_web), workload("db", of_db)];
            assert_eq!(without_pods(&all, "web", Some(80)), expected, "{all:?}");
            let is_wrong = matches!(expected, NoSelectedPod | NoTargetPort);
            assert_eq!(warning(&all, "web", Some(80)).is_some(), is_wrong);
        }
    }
}

//! Which missing pods take an application down.

use serde_json::Value;

use crate::hooks::HOOK;
use crate::pods::pods_of;

/// The template of the pods that a manifest keeps running, unless it is scaled to zero.
pub fn lasting_pods(manifest: &Value) -> Option<&Value> {
    let pods = pods_of(manifest).ok()??;
    let ends = manifest["apiVersion"] == "batch/v1"
        || matches!(
            pods.template["spec"]["restartPolicy"].as_str(),
            Some("Never" | "OnFailure")
        )
        || !manifest["metadata"]["annotations"][HOOK].is_null();
    (pods.count > 0 && !ends).then_some(pods.template)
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

//! The sidecar through which a sender pauses the pods that write the volumes.

use krake_mover::control::token_digest;
use krake_workload::hooks::HOOK;
use krake_workload::list;
use krake_workload::pods::spec_in;
use serde_json::{Value, json};

use super::security::Confinement;
use super::volumes::writers;

const NAME: &str = "krake-pause";
/// The annotation of a pod that tells clients which container to show.
pub(crate) const DEFAULT_CONTAINER: &str = "kubectl.kubernetes.io/default-container";

/// Whether the pods of a manifest get the sidecar. It would keep a Job from completing, and it
/// must neither see a machine's processes nor take a machine's port.
pub(crate) fn is_for(manifest: &Value) -> bool {
    spec_in(manifest).is_some_and(|(_, spec)| {
        matches!(manifest["apiVersion"].as_str(), Some("v1" | "apps/v1"))
            && matches!(spec["restartPolicy"].as_str(), None | Some("Always"))
            && manifest["metadata"]["annotations"][HOOK].is_null()
            && spec["hostPID"] != true
            && spec["hostNetwork"] != true
            && !writers(spec, list(&manifest["spec"], "volumeClaimTemplates")).is_empty()
    })
}

/// The sidecar of a pod, or of the template in an object.
pub(crate) fn of(object: &Value) -> Option<&Value> {
    list(spec_in(object)?.1, "containers")
        .iter()
        .find(|one| one["name"] == NAME)
}

/// The only container of a pod besides the sidecar.
pub(crate) fn sole_neighbour(pod: &Value) -> Option<&str> {
    match list(&pod["spec"], "containers") {
        [own, last] if last["name"] == NAME => own["name"].as_str(),
        _ => None,
    }
}

fn command(token: &str) -> Value {
    json!([
        "krake-node",
        "mover",
        "pause",
        "--token-digest",
        token_digest(token)
    ])
}

/// Whether an apply should add, change or remove the sidecar of `live`. A Pod cannot change.
pub(crate) fn is_outdated(manifest: &Value, token: Option<&str>, live: &Value) -> bool {
    manifest["kind"] != "Pod"
        && is_for(manifest)
        && of(live).map(|one| &one["command"]) != token.map(command).as_ref()
}

/// The sidecar as far as it takes room. Beside containers with limits it has both limits itself,
/// which keeps the pod's class of service and satisfies a quota on limits.
pub(crate) fn outline(manifest: &Value) -> Value {
    let mut containers = spec_in(manifest)
        .into_iter()
        .flat_map(|(_, spec)| list(spec, "containers"));
    let fixed = json!({"cpu": "100m", "memory": "64Mi"});
    let resources = match containers.any(|one| one["resources"]["limits"]["cpu"].is_null()) {
        true => json!({"requests": {"cpu": "5m", "memory": "16Mi"}, "limits": {"memory": "64Mi"}}),
        false => json!({"requests": fixed, "limits": fixed}),
    };
    json!({"name": NAME, "resources": resources})
}

/// The sidecar for a manifest. `None` if it could not signal the other processes.
pub(crate) fn render(
    manifest: &Value,
    token: &str,
    image: &str,
    confinement: Confinement,
) -> Option<Value> {
    let mut sidecar = outline(manifest);
    sidecar["securityContext"] = confinement.context(manifest, &["KILL"])?;
    sidecar["image"] = image.into();
    sidecar["imagePullPolicy"] = "IfNotPresent".into();
    sidecar["command"] = command(token);
    Some(sidecar)
}

/// A manifest with a sidecar. `None` if the manifest is malformed.
pub(crate) fn added(manifest: &Value, sidecar: Value) -> Option<Value> {
    let at = spec_in(manifest)?.0.strip_suffix("/spec")?;
    let mut manifest = manifest.clone();
    let template = manifest.pointer_mut(at)?;
    template["spec"]["shareProcessNamespace"] = true.into();
    let containers = template["spec"]["containers"].as_array_mut()?;
    containers.retain(|one| one["name"] != NAME);
    let first = containers.first()?["name"].clone();
    containers.push(sidecar);
    let metadata = template["metadata"].as_object_mut()?;
    let annotations = metadata.entry("annotations").or_insert(Value::Null);
    if annotations.is_null() {
        *annotations = json!({});
    }
    annotations
        .as_object_mut()?
        .entry(DEFAULT_CONTAINER)
        .or_insert(first);
    Some(manifest)
}

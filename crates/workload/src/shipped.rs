//! Plain objects on their way to a site, and the marks by which the site knows them.

use krake_model::plain::{NODE_PORTS, OBJECT};
use serde_json::{Map, Value, json};

use crate::list;

/// The annotation of a shipped manifest with the generation of its plain object.
const GENERATION: &str = "krake.dev/generation";
/// The annotation of a plain object that its sites refuse, with their reason. Such an object keeps
/// no copy from being admitted or ready, because no copy that runs has it.
pub const REFUSED: &str = "krake.dev/refused";
/// The annotation of a Deployment, and of its ReplicaSets, with the number of the rollout.
pub const REVISION: &str = "deployment.kubernetes.io/revision";

/// The UID and the generation of the plain object behind a manifest, or behind an object at a site.
pub fn origin(manifest: &Value) -> Option<(&str, i64)> {
    let annotations = &manifest["metadata"]["annotations"];
    let generation = annotations[GENERATION].as_str();
    let generation = generation.and_then(|text| text.parse().ok());
    Some((annotations[OBJECT].as_str()?, generation.unwrap_or(0)))
}

/// Whether this is the manifest of a plain object.
pub fn is_shipped(manifest: &Value) -> bool {
    origin(manifest).is_some()
}

/// Whether the sites of a plain object have refused it.
pub fn is_refused(manifest: &Value) -> bool {
    manifest["metadata"]["annotations"][REFUSED].is_string()
}

/// Whether a Job or a Pod has succeeded or failed permanently.
pub fn has_ended(kind: &str, object: &Value) -> bool {
    let status = &object["status"];
    match kind {
        "Job" => list(status, "conditions").iter().any(|condition| {
            matches!(condition["type"].as_str(), Some("Complete" | "Failed"))
                && condition["status"] == "True"
        }),
        // A pod that always restarts was only stopped, such as by a drain.
        "Pod" => {
            matches!(status["phase"].as_str(), Some("Succeeded" | "Failed"))
                && matches!(
                    object["spec"]["restartPolicy"].as_str(),
                    Some("Never" | "OnFailure")
                )
        }
        _ => false,
    }
}

/// The node ports of a plain Service that a site has chosen.
pub fn chosen_ports(service: &Value) -> Vec<Value> {
    let noted = service["metadata"]["annotations"][NODE_PORTS].as_str();
    let ports = noted.unwrap_or_default().split(',');
    ports
        .filter_map(|port| Some(port.parse::<u16>().ok()?.into()))
        .collect()
}

/// Removes the fields of a spec that each site sets by itself, or that the federation carries out.
fn drop_assigned(object: &Value, spec: &mut Map<String, Value>) {
    let own = &object["spec"];
    let dropped: &[&str] = match object["kind"].as_str() {
        Some("Service") if own["clusterIP"] != "None" => &["clusterIP", "clusterIPs"],
        Some("PersistentVolumeClaim") => &["volumeName"],
        // A site might remove a Job before it has reported the end.
        Some("Job") if own["manualSelector"] == true => &["ttlSecondsAfterFinished"],
        Some("Job") => &["ttlSecondsAfterFinished", "selector"],
        _ => &[],
    };
    spec.retain(|key, _| !dropped.contains(&key.as_str()));
    let chosen = chosen_ports(object);
    let ports = spec.get_mut("ports").and_then(Value::as_array_mut);
    for port in ports.into_iter().flatten().filter_map(Value::as_object_mut) {
        port.retain(|key, value| key != "nodePort" || !chosen.contains(value));
    }
}

/// The manifest that sites get of a stored plain object.
pub fn manifest_of(object: &Value) -> Value {
    let mut manifest = object.clone();
    let own = manifest["metadata"].take();
    let mut annotations = own["annotations"].as_object().cloned().unwrap_or_default();
    annotations.remove(NODE_PORTS);
    annotations.remove(REVISION);
    annotations.remove("kubectl.kubernetes.io/last-applied-configuration");
    // Another wording of the refusal must not cause another apply.
    annotations
        .entry(REFUSED)
        .and_modify(|why| *why = "true".into());
    annotations.insert(OBJECT.to_owned(), own["uid"].clone());
    let generation = own["generation"].as_i64().unwrap_or(0);
    annotations.insert(GENERATION.to_owned(), generation.to_string().into());
    manifest["metadata"] = json!({"name": own["name"], "annotations": annotations});
    if let Some(labels) = own.get("labels") {
        manifest["metadata"]["labels"] = labels.clone();
    }
    if let Some(Value::Object(spec)) = manifest.get_mut("spec") {
        drop_assigned(object, spec);
    }
    if let Some(fields) = manifest.as_object_mut() {
        fields.remove("status");
    }
    manifest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_site_gets_what_the_user_wrote_and_not_what_another_site_assigned() {
        let service = json!({"apiVersion": "v1", "kind": "Service",
            "metadata": {"name": "web", "namespace": "shop", "uid": "u", "generation": 3,
                "finalizers": ["a"], "annotations": {NODE_PORTS: "31000", REFUSED: "why"}},
            "spec": {"clusterIP": "10.0.0.1",
                "ports": [{"port": 1, "nodePort": 31000}, {"port": 2, "nodePort": 30002}]},
            "status": {"loadBalancer": {}}});
        let manifest = manifest_of(&service);
        assert_eq!(
            manifest,
            json!({"apiVersion": "v1", "kind": "Service",
                "metadata": {"name": "web",
                    "annotations": {OBJECT: "u", GENERATION: "3", REFUSED: "true"}},
                "spec": {"ports": [{"port": 1}, {"port": 2, "nodePort": 30002}]}})
        );
        assert_eq!(origin(&manifest), Some(("u", 3)));
    }

    #[test]
    fn a_pod_that_always_restarts_has_no_end() {
        let ends = ["Never", "Always"].map(|policy| {
            has_ended(
                "Pod",
                &json!({"spec": {"restartPolicy": policy},
                "status": {"phase": "Failed"}}),
            )
        });
        assert_eq!(ends, [true, false]);
    }
}

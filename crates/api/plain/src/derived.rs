//! The manifests of ordinary Applications, shown as plain objects that clients can only read.

use krake_model::Viewed as _;
use krake_model::plain::{PlainKind, kind_named};
use krake_workload::jobs::Progress;
use krake_workload::title;
use serde_json::{Value, json};

/// Whether manifests of a kind are shown. Pods come from the sites instead.
pub fn is_derived(kind: &PlainKind) -> bool {
    kind.is_written && kind.kind != "Pod"
}

/// The kind of a manifest, if plain objects have it.
pub fn kind_of(manifest: &Value) -> Option<&'static PlainKind> {
    let api_version = manifest["apiVersion"].as_str()?;
    let group = api_version.split_once('/').map_or("", |(group, _)| group);
    kind_named(manifest["kind"].as_str()?).filter(|kind| kind.group == group)
}

/// The manifests of an Application that have a kind and a name that a plain object could have.
pub fn manifests(application: &Value) -> impl Iterator<Item = (&'static PlainKind, &str, &Value)> {
    let all = application.manifests().iter();
    all.filter(|_| !application.app_view().is_composed())
        .filter_map(|one| Some((kind_of(one)?, one.view().try_name()?, one)))
}

/// The UID of an object that is not stored. It is the same at every node.
pub fn uid(identity: &str) -> String {
    let hash = blake3::hash(identity.as_bytes()).to_hex();
    let groups = [0..8, 8..12, 12..16, 16..20, 20..32].map(|digits| &hash[digits]);
    groups.join("-")
}

/// Gives a manifest of an Application the metadata of an object. The manifest must match the schema
/// of its kind.
pub fn adopt(manifest: &mut Value, application: &Value) {
    let of_application = &application["metadata"];
    let identity = format!("{}/{}", of_application["uid"], title(manifest));
    let own = manifest["metadata"].take();
    manifest["metadata"] = json!({
        "name": own["name"],
        "namespace": of_application["namespace"],
        "uid": uid(&identity),
        "creationTimestamp": of_application["creationTimestamp"],
        "generation": of_application["generation"],
        "ownerReferences": [{"apiVersion": "krake.dev/v1", "kind": "Application", "controller": true,
            "name": of_application["name"], "uid": of_application["uid"]}],
    });
    for field in ["labels", "annotations"] {
        if own[field].is_object() {
            manifest["metadata"][field] = own[field].clone();
        }
    }
    if manifest["kind"] == "Job" && manifest["spec"]["selector"].is_null() {
        // Without a selector, `kubectl logs job/NAME` takes any pod of the namespace.
        let labels = json!({"batch.kubernetes.io/job-name": own["name"]});
        manifest["spec"]["selector"] = json!({"matchLabels": labels});
    }
}

/// The status of an object whose Application is ready. Sites report on an Application only as a
/// whole, so before that its objects have none.
pub fn ready_status(object: &Value) -> Option<Value> {
    let (count, generation) = (
        &object["spec"]["replicas"],
        &object["metadata"]["generation"],
    );
    match object["kind"].as_str()? {
        "Deployment" | "StatefulSet" => Some(json!({
            "observedGeneration": generation, "replicas": count, "updatedReplicas": count,
            "readyReplicas": count, "availableReplicas": count,
        })),
        _ => None,
    }
}

/// The status of an Application's Job.
pub fn job_status(job: &Value, progress: Progress) -> Value {
    let holds = |kind: &str| json!([{"type": kind, "status": "True"}]);
    let completions = job["spec"]["completions"].as_u64().unwrap_or(1);
    match progress {
        Progress::Waiting => json!({}),
        Progress::Running => json!({"active": 1, "ready": 1}),
        Progress::Suspended => json!({"conditions": holds("Suspended")}),
        Progress::Failed => json!({"failed": 1, "conditions": holds("Failed")}),
        Progress::Succeeded => json!({"succeeded": completions, "conditions": holds("Complete")}),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::object;

    #[test]
    fn only_kinds_of_kubernetes_in_ordinary_applications_are_shown() {
        let services = ["v1", "serving.knative.dev/v1"].map(|api| object(api, "Service", "web"));
        let mut application = json!({"spec": {"source": {"manifests": services}}});
        assert_eq!(manifests(&application).count(), 1);
        application["spec"]["source"]["namespace"] = json!({});
        assert_eq!(manifests(&application).count(), 0);
    }
}

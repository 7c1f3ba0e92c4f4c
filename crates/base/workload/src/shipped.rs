//! Plain objects on their way to a site, and the marks by which the site knows them.

use krake_model::Viewed as _;
use krake_model::keys::{ARRAY, ASSIGNED, FINALIZER, GENERATION, OBJECT, PLACED, REFUSED, SITE};
use krake_model::keys::{RUN_TIME, SITES};
use krake_model::legacy::{self, BLAME, Marker};
use serde_json::{Value, json};

use crate::custom;
use crate::jobs::JobView;
use crate::jobs::{JobEnd, JobKind};
use crate::{list, title};

/// The annotation of a Deployment, and of its ReplicaSets, with the number of the rollout.
pub const REVISION: &str = "deployment.kubernetes.io/revision";
/// The finalizers of a cluster's own controllers. Exported objects have them.
const OF_KUBERNETES: [&str; 4] = [
    "batch.kubernetes.io/job-tracking",
    "foregroundDeletion",
    "kubernetes.io/pvc-protection",
    "service.kubernetes.io/load-balancer-cleanup",
];

/// The UID and the generation of the plain object behind a manifest, or behind an object at a site.
pub fn origin(manifest: &Value) -> Option<(&str, i64)> {
    let generation = manifest.view().annotation(GENERATION);
    let generation = generation.and_then(|text| text.parse().ok());
    Some((manifest.view().annotation(OBJECT)?, generation.unwrap_or(0)))
}

/// Whether this is the manifest of a plain object.
pub fn is_shipped(manifest: &Value) -> bool {
    origin(manifest).is_some()
}

/// Whether the sites of a plain object have refused it.
pub fn is_refused(manifest: &Value) -> bool {
    manifest.view().has(REFUSED)
}

/// Whether this is a Role or a RoleBinding. These are stored with the rights of users, and never
/// get the annotation [`REFUSED`].
pub fn is_right(manifest: &Value) -> bool {
    matches!(manifest["kind"].as_str(), Some("Role" | "RoleBinding"))
        && custom::group_of(manifest).is_none()
}

/// Whether the federation removes this finalizer when no live site has the object any more.
pub fn is_own_finalizer(finalizer: &Value) -> bool {
    finalizer == FINALIZER || OF_KUBERNETES.iter().any(|known| finalizer == known)
}

/// Whether a claim has a user's finalizer. Its volume then stays, also after a deletion.
pub fn is_protected(object: &Value) -> bool {
    let finalizers = object.view().finalizers();
    object["kind"] == crate::data::CLAIM && !finalizers.iter().all(is_own_finalizer)
}

/// The words with which a site begins when it turns a new copy down because of this plain object.
pub fn blame(manifest: &Value) -> String {
    format!("{}{BLAME}", title(manifest))
}

/// Whether a Job or a Pod has succeeded or failed permanently.
pub fn has_ended(object: &Value) -> bool {
    has_ended_as(&custom::qualified_kind(object), object)
}

/// The same for an item of a list, which lacks its kind.
pub fn has_ended_as(kind: &str, object: &Value) -> bool {
    let status = &object["status"];
    match kind {
        "Job" => JobEnd::in_status(status).is_some(),
        // A pod that always restarts was only stopped, such as by a drain.
        "Pod" => {
            matches!(status["phase"].as_str(), Some("Succeeded" | "Failed"))
                && matches!(
                    object["spec"]["restartPolicy"].as_str(),
                    Some("Never" | "OnFailure")
                )
        }
        _ => JobView::job(object).is_some_and(|job| job.end().is_some()),
    }
}

/// The content of a plain object's annotation [`ASSIGNED`].
pub fn assigned(object: &Value) -> Value {
    let noted = object.view().annotation(ASSIGNED);
    let noted = noted.and_then(|text| serde_json::from_str(text).ok());
    Value::Object(noted.unwrap_or_default())
}

/// Removes the values that a site has assigned from the spec of a plain object.
fn drop_assigned(object: &mut Value) {
    let noted = assigned(object);
    let Some(Value::Object(spec)) = object.get_mut("spec") else {
        return;
    };
    spec.retain(|key, value| noted.get(key) != Some(value));
    let ports = spec.get_mut("ports").and_then(Value::as_array_mut);
    for port in ports.into_iter().flatten().filter_map(Value::as_object_mut) {
        port.retain(|key, value| key != "nodePort" || !list(&noted, "nodePorts").contains(value));
    }
}

/// The field of a plain object after whose seconds the federation deletes it. An operator's Job
/// without a note is older than that rule.
pub fn ttl_field(object: &Value) -> Option<&'static str> {
    let job = JobView::of(object)?;
    job.ttl_field()
        .filter(|_| job.kind == JobKind::Job || object.view().has(PLACED))
}

/// The manifest that sites get of a stored plain object.
pub fn manifest_of(object: &Value) -> Value {
    let mut manifest = object.clone();
    drop_assigned(&mut manifest);
    let own = manifest["metadata"].take();
    let mut annotations = own["annotations"].as_object().cloned().unwrap_or_default();
    annotations.remove(ARRAY);
    annotations.remove(ASSIGNED);
    annotations.remove(REVISION);
    let is_noted = annotations.contains_key(PLACED);
    if object["kind"] == "Job" || is_noted {
        annotations.retain(|key, _| ![PLACED, RUN_TIME, SITE, SITES].contains(&key.as_str()));
    }
    if is_noted && JobKind::Pod.is(object) {
        annotations.insert(PLACED.to_owned(), "true".into());
    }
    annotations.remove("kubectl.kubernetes.io/last-applied-configuration");
    let refusal = annotations.get(REFUSED).and_then(Value::as_str);
    if refusal.and_then(legacy::read) == Some(Marker::ServedElsewhere) {
        annotations.remove(REFUSED);
    }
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
    // The federation removes the Job. Its site might do so before it has reported the end.
    if let Some((parent, field)) = ttl_field(object).and_then(|at| at.rsplit_once('/'))
        && let Some(Value::Object(fields)) = manifest.pointer_mut(parent)
    {
        fields.remove(field);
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
        let assigned = json!({"clusterIP": "10.0.0.1", "nodePorts": [31000]}).to_string();
        let service = json!({"apiVersion": "v1", "kind": "Service",
            "metadata": {"name": "web", "namespace": "shop", "uid": "u", "generation": 3,
                "finalizers": [FINALIZER], "annotations": {ASSIGNED: assigned, REFUSED: "why"}},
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
            has_ended(&json!({"kind": "Pod", "spec": {"restartPolicy": policy},
                "status": {"phase": "Failed"}}))
        });
        assert_eq!(ends, [true, false]);
    }
}

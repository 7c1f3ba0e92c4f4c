//! Removes from manifests the labels and annotations by which the driver recognises its objects.

use krake_driver::BackendError;
use krake_model::Viewed as _;
use krake_model::keys::{
    CAPTURED, DATA_ANNOTATION, EXCLUSIVE_LABEL, FEDERATION_LABEL, KEEPING_ANNOTATION, KEPT_LABEL,
    LEDGER_LABEL, MACHINE_LABEL, MIRROR_LABEL, MOVER_LABEL, NAMESPACE_LABEL, NOWHERE,
    ORIGIN_ANNOTATION, RECEIVED, REUSED_ANNOTATION, RUN_ANNOTATION, SELECTOR, SITE_LABEL, STOPPED,
    TRANSFER, UID_LABEL,
};
use krake_workload::list;
use krake_workload::pods::spec_in;
use kube::api::{Api, DynamicObject};
use serde_json::{Value, json};

use crate::cluster::call;
use crate::ledger::ObjectRef;

/// The marks of any object. Those of rendered machines are removed before they are rendered.
const OF_OBJECTS: &[&str] = &[
    UID_LABEL,
    LEDGER_LABEL,
    FEDERATION_LABEL,
    SITE_LABEL,
    EXCLUSIVE_LABEL,
    NAMESPACE_LABEL,
    KEPT_LABEL,
    MIRROR_LABEL,
    NOWHERE,
    MACHINE_LABEL,
    KEEPING_ANNOTATION,
    REUSED_ANNOTATION,
    ORIGIN_ANNOTATION,
    SELECTOR,
    STOPPED,
    TRANSFER,
    MOVER_LABEL,
    RECEIVED,
    CAPTURED,
];
const OF_PODS: &[&str] = &[UID_LABEL, NOWHERE, MACHINE_LABEL, TRANSFER, MOVER_LABEL];
const OF_CLAIMS: &[&str] = &[
    UID_LABEL,
    KEPT_LABEL,
    KEEPING_ANNOTATION,
    REUSED_ANNOTATION,
    ORIGIN_ANNOTATION,
    DATA_ANNOTATION,
    TRANSFER,
    RECEIVED,
    CAPTURED,
];

/// A mark in a manifest: the JSON pointer of its labels or annotations, and its key.
type Mark = (String, &'static str);

fn marks_at(manifest: &Value, pointer: &str, keys: &[&'static str]) -> Vec<Mark> {
    let maps = ["labels", "annotations"].map(|map| format!("{pointer}/metadata/{map}"));
    let all = maps
        .iter()
        .flat_map(|map| keys.iter().map(|key| (map.clone(), *key)));
    all.filter(|mark| has(manifest, mark)).collect()
}

fn has(manifest: &Value, (map, key): &Mark) -> bool {
    let map = manifest.pointer(map);
    map.is_some_and(|map| map.get(key).is_some())
}

fn remove(manifest: &mut Value, marks: Vec<Mark>) {
    for (map, key) in marks {
        if let Some(Value::Object(map)) = manifest.pointer_mut(&map) {
            map.remove(key);
        }
    }
}

/// The marks that the pods and claims of a manifest would get. A label that the manifest's selector
/// names is not among them, because the cluster would refuse the object without it.
fn in_templates(manifest: &Value) -> Vec<Mark> {
    let mut marks = Vec::new();
    for at in 0..list(&manifest["spec"], "volumeClaimTemplates").len() {
        let template = format!("/spec/volumeClaimTemplates/{at}");
        marks.extend(marks_at(manifest, &template, OF_CLAIMS));
    }
    if let Some((spec, pod)) = spec_in(manifest) {
        let selector = manifest["spec"]["selector"].to_string();
        let of_pods = marks_at(manifest, spec.trim_end_matches("/spec"), OF_PODS).into_iter();
        marks.extend(of_pods.filter(|(_, key)| !selector.contains(key)));
        for at in 0..list(pod, "volumes").len() {
            let template = format!("{spec}/volumes/{at}/ephemeral/volumeClaimTemplate");
            marks.extend(marks_at(manifest, &template, OF_CLAIMS));
        }
    }
    marks
}

/// Removes the marks from a manifest, and from its templates unless the object in the cluster has
/// them there. Another template would restart its pods, and some cannot be changed at all. So the
/// driver does not rely on these marks alone when it reads pods and kept claims.
pub(super) async fn unmark(
    api: &Api<DynamicObject>,
    object: &ObjectRef,
    manifest: &mut Value,
) -> Result<(), BackendError> {
    let mut own = marks_at(manifest, "", OF_OBJECTS);
    // The driver has set this one itself in a hook.
    if !manifest.view().has("helm.sh/hook") {
        own.extend(marks_at(manifest, "", &[RUN_ANNOTATION]));
    }
    remove(manifest, own);
    let mut marks = in_templates(manifest);
    if !marks.is_empty() {
        let found = json!(call(&object.to_string(), api.get_opt(&object.name)).await?);
        marks.retain(|mark| !has(&found, mark));
        remove(manifest, marks);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pods_and_claims_get_no_marks_but_those_that_select_them() {
        let set = |pod: Value, claim: Value| {
            let claim = json!({"metadata": {"labels": claim}});
            let volumes = json!([{"ephemeral": {"volumeClaimTemplate": claim}}]);
            json!({"spec": {"selector": {"matchLabels": {NOWHERE: "x"}},
                "template": {"metadata": {"labels": pod}, "spec": {"containers": [], "volumes": volumes}},
                "volumeClaimTemplates": [claim]}})
        };
        let mut manifest = set(
            json!({UID_LABEL: "x", NOWHERE: "x"}),
            json!({KEPT_LABEL: "x", "app": "db"}),
        );
        let marks = in_templates(&manifest);
        remove(&mut manifest, marks);
        assert_eq!(manifest, set(json!({NOWHERE: "x"}), json!({"app": "db"})));
    }
}

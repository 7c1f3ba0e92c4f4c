//! Finds changes of fields that no update may change.

use krake_kube_api::{Cause, Kind, types};
use serde_json::Value;

use crate::object::{field_at, items_mut, list, remove};
use crate::{defaults, generated};

/// The fields in the spec of a `StatefulSet` that may change.
const OF_SET: &[&str] = &[
    "replicas",
    "ordinals",
    "template",
    "updateStrategy",
    "revisionHistoryLimit",
    "persistentVolumeClaimRetentionPolicy",
    "minReadySeconds",
];
/// The fields in the spec of a pod that may change, besides images.
const OF_POD: &[&str] = &[
    "tolerations",
    "activeDeadlineSeconds",
    "terminationGracePeriodSeconds",
    "schedulingGates",
];
/// The fields in the pod spec of a suspended Job that may change.
const OF_SUSPENDED: &[&str] = &["nodeSelector", "affinity", "tolerations", "schedulingGates"];

/// An object in the form in which it is compared: writing out a default is no change.
fn comparable(kind: &Kind, object: &Value) -> Value {
    let mut object = object.clone();
    if let Some(schema) = &kind.schema {
        // A stored object that has no normal form is compared as it is.
        let _ = types::normalize(schema, &mut object, "");
    }
    defaults::fill(&kind.kind, &mut object);
    defaults::fill_cluster_defaults(&kind.kind, &mut object);
    object
}

/// Returns the changes from `old` to `new` that are not allowed.
pub(crate) fn check(kind: &Kind, old: &Value, new: &Value) -> Vec<Cause> {
    let pair = |new: &Value| Pair([comparable(kind, old), comparable(kind, new)]);
    let same = |fields: &[&str]| changed(old, new, fields);
    match kind.kind.as_str() {
        "Deployment" | "ReplicaSet" | "DaemonSet" => same(&["/spec/selector"]),
        "RoleBinding" | "ClusterRoleBinding" => same(&["/roleRef"]),
        "ConfigMap" | "Secret" if old["immutable"] == true => {
            same(&["/type", "/data", "/binaryData", "/immutable"])
        }
        "Secret" => same(&["/type"]),
        "Service"
            if [old, new]
                .iter()
                .all(|s| s["spec"]["clusterIP"].is_string()) =>
        {
            same(&["/spec/clusterIP"])
        }
        "StatefulSet" => pair(new).without("/spec", OF_SET).same_spec(&format!(
            "updates to statefulset spec may change only {}",
            OF_SET.join(", ")
        )),
        "Pod" => {
            let pair = pair(&with_images_of(old, new)).without("/spec", OF_POD);
            pair.same_spec("pod updates may change only images, tolerations and deadlines")
        }
        "PersistentVolumeClaim" => claim(pair(new)),
        "Job" => job(pair(new)),
        _ => Vec::new(),
    }
}

fn changed(old: &Value, new: &Value, pointers: &[&str]) -> Vec<Cause> {
    let message = "Invalid value: field is immutable; delete the object and create it again";
    let pointers = pointers.iter();
    pointers
        .filter(|at| old.pointer(at) != new.pointer(at))
        .map(|at| Cause::new(field_at(at), message))
        .collect()
}

/// The old and the new version of an object.
struct Pair([Value; 2]);

impl Pair {
    /// Removes fields that may change from the map at a pointer.
    fn without(mut self, at: &str, fields: &[&str]) -> Self {
        for map in self.0.iter_mut().filter_map(|one| one.pointer_mut(at)) {
            for field in fields {
                remove(map, field);
            }
        }
        self
    }

    fn same_spec(&self, rule: &str) -> Vec<Cause> {
        if self.0[0]["spec"] == self.0[1]["spec"] {
            return Vec::new();
        }
        let cause = Cause::new("spec", format!("Forbidden: {rule}"));
        vec![cause.because("FieldValueForbidden")]
    }
}

/// The pod with its old images, on which the default of the pull policy depends.
fn with_images_of(old: &Value, pod: &Value) -> Value {
    let mut pod = pod.clone();
    for at in ["/spec/containers", "/spec/initContainers"] {
        for (container, before) in items_mut(&mut pod, at).zip(list(old, at)) {
            container["image"] = before["image"].clone();
        }
    }
    pod
}

fn claim(pair: Pair) -> Vec<Cause> {
    let mut free = vec!["volumeAttributesClassName"];
    let set_once = ["volumeName", "storageClassName"].into_iter();
    free.extend(set_once.filter(|field| pair.0[0]["spec"].get(field).is_none()));
    let pair = pair.without("/spec", &free);
    pair.without("/spec/resources", &["requests"])
        .same_spec("the spec of a claim is immutable, except for resources.requests")
}

fn job(mut pair: Pair) -> Vec<Cause> {
    let old = &pair.0[0];
    let mut fixed = vec![
        "/spec/template",
        "/spec/completionMode",
        "/spec/backoffLimitPerIndex",
        "/spec/managedBy",
        "/spec/podFailurePolicy",
        "/spec/successPolicy",
    ];
    let (new, mut causes) = (&pair.0[1], Vec::new());
    let completions = &new["spec"]["completions"];
    if old["spec"]["completionMode"] != "Indexed" {
        fixed.push("/spec/completions");
    } else if ![
        &old["spec"]["completions"],
        &new["spec"]["parallelism"],
        &Value::Null,
    ]
    .contains(&completions)
    {
        let message = format!(
            "Invalid value: {completions}: can only change together with spec.parallelism; set both to the same number"
        );
        causes.push(Cause::new("spec.completions", message));
    }
    if old["spec"].get("selector").is_some() {
        fixed.push("/spec/selector");
    }
    if old["spec"]["suspend"] == true && old["status"].get("startTime").is_none() {
        causes.extend(generated::changed_job_labels(old, new));
        pair = pair.without("/spec/template", &["metadata"]);
        pair = pair.without("/spec/template/spec", OF_SUSPENDED);
    }
    causes.extend(changed(&pair.0[0], &pair.0[1], &fixed));
    causes
}

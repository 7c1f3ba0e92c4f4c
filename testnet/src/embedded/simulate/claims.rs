//! `PersistentVolumeClaim`: it is bound and grows at once, and stays while a pod mounts it.

use krake_model::resources::parse_quantity;
use serde_json::{Value, json};

use super::super::object::{Key, is_dying, list, name, namespace, resource, text, uid};
use super::super::view::View;
use super::{Outcome, Write};

/// The finalizer of a deleted claim that is in use.
pub(crate) const PROTECTION: &str = "kubernetes.io/pvc-protection";

/// Whether a pod keeps a claim from going.
pub(crate) fn mounts(pod: &Value, claim: &Value) -> bool {
    let mut volumes = list(pod, "/spec/volumes").iter();
    namespace(pod) == namespace(claim)
        && volumes.any(|volume| text(volume, "/persistentVolumeClaim/claimName") == name(claim))
}

/// Whether a change requests less storage than before.
pub(crate) fn shrinks(old: &Value, new: &Value) -> bool {
    let size = |claim| parse_quantity(text(claim, "/spec/resources/requests/storage")).ok();
    size(new) < size(old)
}

/// One step of a claim.
pub(crate) fn step(view: &View, key: &Key, claim: &Value) -> Outcome {
    let mut object = claim.clone();
    let requests = claim.pointer("/spec/resources/requests");
    let capacity = requests.cloned().unwrap_or_else(|| json!({}));
    if is_dying(claim) {
        let mut pods = view.all_inside(&resource("", "pods"), namespace(claim));
        let is_used = pods.any(|(_, pod)| mounts(pod, claim));
        if let Some(Value::Array(all)) = object.pointer_mut("/metadata/finalizers") {
            all.retain(|finalizer| is_used || finalizer != PROTECTION);
        }
    } else if text(claim, "/status/phase") == "Bound" {
        object["status"]["capacity"] = capacity;
    } else {
        let modes = list(claim, "/spec/accessModes");
        object["spec"]["volumeName"] = format!("pvc-{}", uid(claim)).into();
        object["status"] = json!({"phase": "Bound", "accessModes": modes, "capacity": capacity});
    }
    match object == *claim {
        true => Outcome::default(),
        false => Outcome::write(Write::update(key, object)),
    }
}

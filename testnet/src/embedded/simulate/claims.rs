//! `PersistentVolumeClaim`: it is bound and grows at once, and stays while a pod mounts it.
//! `PersistentVolume`: each claim gets one, which a client can rebind to another claim.

use std::sync::Arc;

use krake_model::resources::parse_quantity;
use serde_json::{Value, json};

use super::super::object::{Key, is_dying, list, name, namespace, resource, text, uid};
use super::super::view::View;
use super::{Outcome, Write, with_status};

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

/// The volume that a claim has, or will get.
pub(crate) fn volume_key(claim: &Value) -> Key {
    let name = match text(claim, "/spec/volumeName") {
        "" => format!("pvc-{}", uid(claim)),
        name => name.to_owned(),
    };
    (resource("", "persistentvolumes"), String::new(), name)
}

/// Whether a volume is bound to this claim, reserved for it, or free.
fn is_for(volume: &Value, claim: &Value) -> bool {
    ["namespace", "name", "uid"].into_iter().all(|field| {
        let named = &volume["spec"]["claimRef"][field];
        named.is_null() || *named == claim["metadata"][field]
    })
}

/// Binds a claim unless another one has its volume. Returns the change that the volume needs.
fn bind(view: &View, claim: &mut Value) -> Option<Write> {
    let key = volume_key(claim);
    let found = view.get(&key);
    if found.is_some_and(|volume| !is_for(volume, claim)) {
        if text(claim, "/status/phase") == "Bound" {
            claim["status"] = json!({"phase": "Lost"});
        }
        return None;
    }
    let requests = claim.pointer("/spec/resources/requests");
    let capacity = requests.cloned().unwrap_or_else(|| json!({}));
    let modes = list(claim, "/spec/accessModes").to_vec();
    claim["spec"]["volumeName"] = key.2.clone().into();
    claim["status"] = json!({"phase": "Bound", "accessModes": modes, "capacity": capacity});
    let mut object = match found {
        Some(volume) => (**volume).clone(),
        None => json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": key.2},
            "spec": {"accessModes": modes, "persistentVolumeReclaimPolicy": "Delete"},
            "status": {"phase": "Bound"}}),
    };
    object["spec"]["capacity"] = capacity;
    object["spec"]["claimRef"] = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim",
        "namespace": namespace(claim), "name": name(claim), "uid": uid(claim)});
    match found {
        Some(volume) => (**volume != object).then(|| Write::update(&key, object)),
        None => Some(Write::Create {
            resource: key.0,
            object,
        }),
    }
}

/// One step of a claim.
pub(crate) fn step(view: &View, key: &Key, claim: &Value) -> Outcome {
    let (mut object, mut writes) = (claim.clone(), Vec::new());
    if is_dying(claim) {
        let mut pods = view.all_inside(&resource("", "pods"), namespace(claim));
        let is_used = pods.any(|(_, pod)| mounts(pod, claim));
        if let Some(Value::Array(all)) = object.pointer_mut("/metadata/finalizers") {
            all.retain(|finalizer| is_used || finalizer != PROTECTION);
        }
    } else {
        writes.extend(bind(view, &mut object));
    }
    if object != *claim {
        writes.push(Write::update(key, object));
    }
    Outcome::writes(writes)
}

/// One step of a volume.
pub(crate) fn volume(view: &View, key: &Key, volume: &Arc<Value>) -> Outcome {
    let phase = match text(volume, "/spec/claimRef/uid") {
        "" => "Available",
        claim if view.by_uid(claim).is_some() => "Bound",
        _ if text(volume, "/spec/persistentVolumeReclaimPolicy") == "Delete" => {
            return Outcome::write(Write::delete(key, volume));
        }
        _ => "Released",
    };
    with_status(key, volume, json!({"phase": phase}))
}

//! The claims that a receiver fills, and the capture that is noted on them.

use std::collections::BTreeMap;

use krake_driver::{BackendError, TransferOrder};
use krake_model::keys::{CAPTURED, RECEIVED, is_reserved};
use krake_model::transfer::Shape;
use krake_model::{Timestamp, Viewed as _};
use krake_workload::data::CLAIM;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::volumes::{bytes_of, check_mountable, source_of};
use super::{noted, refused};

/// A number of bytes in the largest binary unit that divides it.
pub(crate) fn quantity(bytes: u64) -> String {
    let mut units = [(30, "Gi"), (20, "Mi"), (10, "Ki")].into_iter();
    let (bits, unit) = units
        .find(|(bits, _)| bytes.trailing_zeros() >= *bits)
        .unwrap_or((0, ""));
    format!("{}{unit}", bytes >> bits)
}

/// Makes a claim one that starts empty, and has at least this size.
fn adapt(claim: &mut Value, bytes: u64) {
    let is_small = bytes_of(claim) < bytes;
    if let Some(size) = claim
        .pointer_mut("/spec/resources/requests/storage")
        .filter(|_| is_small)
    {
        *size = quantity(bytes).into();
    }
    if let Some(Value::Object(spec)) = claim.get_mut("spec") {
        spec.retain(|key, _| !key.starts_with("dataSource"));
    }
}

/// The claim for a volume, as the manifests at this site would create it.
pub(crate) fn render(
    order: &TransferOrder,
    name: &str,
    shape: &Shape,
) -> Result<Value, BackendError> {
    let Some((source, template)) = source_of(&order.workload.components, name) else {
        return Err(refused(format!(
            "the manifests for this site do not create claim `{name}`; check `spec.overrides`"
        )));
    };
    if let Some(volume) = template["spec"]["volumeName"]
        .as_str()
        .filter(|one| !one.is_empty())
    {
        return Err(refused(format!(
            "claim `{name}` names the volume `{volume}`, whose files a copy would overwrite; remove `volumeName` for this site with `spec.overrides`"
        )));
    }
    let of_user = |words: &Value| -> Map<String, Value> {
        let mut words = words.as_object().cloned().unwrap_or_default();
        words.retain(|key, _| !is_reserved(key) && !key.starts_with("pv.kubernetes.io/"));
        words
    };
    let mut labels = of_user(&template["metadata"]["labels"]);
    if source["kind"] != CLAIM {
        labels.extend(of_user(&source["spec"]["selector"]["matchLabels"]));
    }
    let mut annotations = of_user(&template["metadata"]["annotations"]);
    annotations.insert(RECEIVED.to_owned(), json!(order.transfer.id));
    let mut claim = json!({"apiVersion": "v1", "kind": CLAIM, "spec": template["spec"],
        "metadata": {"name": name, "labels": labels, "annotations": annotations}});
    adapt(&mut claim, shape.bytes);
    check_mountable(&claim).map(|()| claim)
}

/// Adapts the manifest of a claim to the received one, which can neither shrink nor get a source.
pub(crate) fn keep_received(manifest: &mut Value, live: &Value) {
    if live.view().has(RECEIVED) {
        adapt(manifest, bytes_of(live));
    }
}

/// The newest capture that the driver has seen complete.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Captured {
    pub(crate) at: Timestamp,
    /// The UIDs of the claims that have it, by name.
    pub(crate) claims: BTreeMap<String, Value>,
}

impl Captured {
    /// The newest one that is noted on any of the claims.
    pub(crate) fn read(claims: &[&Value]) -> Option<Self> {
        let all = claims
            .iter()
            .filter_map(|claim| noted::<Self>(claim, CAPTURED));
        all.max_by_key(|one| one.at)
    }

    /// Whether no claim that had it was lost. A mover cannot tell the empty successor of such a
    /// claim from a volume that the application has got later.
    pub(crate) fn is_intact(&self, order: &TransferOrder, claims: &[&Value]) -> bool {
        self.claims.iter().all(|(name, uid)| {
            let is_it = |claim: &&Value| claim.view().name() == name && claim.view().uid() == *uid;
            !order.transfer.volumes.contains_key(name) || claims.iter().any(is_it)
        })
    }
}

//! The NetworkPolicies that let movers work in a namespace that denies traffic by default.

use krake_driver::{Side, TransferOrder};
use krake_model::Viewed as _;
use krake_model::keys::TRANSFER;
use krake_mover::control::{DATA_PORT, PAUSE_PORT};
use krake_workload::{digest, list};
use serde_json::{Value, json};

use super::placement::selects;
use super::transfer_of;

pub(crate) const POLICY: (&str, &str) = ("networking.k8s.io/v1", "NetworkPolicy");

/// The policies of a transfer. `present` are those of the namespace, and `paused` the pods whose
/// sidecars the senders call.
///
/// A policy isolates every pod that it selects. So the sidecar's port is opened with the selectors
/// of the policies that isolate these pods already, and each such policy owns its companion.
pub(crate) fn render(order: &TransferOrder, present: &[Value], paused: &[&Value]) -> Vec<Value> {
    let id = &order.transfer.id;
    let movers = json!({"matchLabels": {TRANSFER: id}});
    let port = |port: u16| json!({"protocol": "TCP", "port": port});
    let policy = |metadata: Value, spec: Value| json!({"apiVersion": POLICY.0, "kind": POLICY.1, "metadata": metadata, "spec": spec});
    let mut own = json!({"podSelector": movers, "policyTypes": ["Ingress"],
        "ingress": [{"ports": [port(DATA_PORT)]}]});
    if order.side == Side::Sends {
        let doors = order.doors.values().map(|door| door.port());
        let ports = Value::from_iter(doors.chain([DATA_PORT, PAUSE_PORT]).map(port));
        own["policyTypes"] = json!(["Ingress", "Egress"]);
        own["egress"] = json!([{"ports": ports}]);
    }
    let mut all = vec![policy(json!({"name": format!("krake-movers-{id}")}), own)];
    for other in present
        .iter()
        .filter(|one| transfer_of(one).is_none() && !one.view().is_deleted())
    {
        let (selector, uid) = (&other["spec"]["podSelector"], &other["metadata"]["uid"]);
        if list(&other["spec"], "policyTypes").contains(&"Ingress".into())
            && paused.iter().any(|pod| selects(selector, pod))
        {
            let owner = json!({"apiVersion": POLICY.0, "kind": POLICY.1, "name": other.view().name(), "uid": uid});
            all.push(policy(
                json!({"name": format!("krake-pause-{id}-{:.8}", digest(uid)), "ownerReferences": [owner]}),
                json!({"podSelector": selector, "policyTypes": ["Ingress"],
                    "ingress": [{"from": [{"podSelector": movers}], "ports": [port(PAUSE_PORT)]}]}),
            ));
        }
    }
    all
}

//! Keeps what a cluster has assigned to an object when an update leaves it out.

use serde_json::Value;

use crate::generated;
use crate::object::{has_node_ports, items_mut, list, remove, text};

pub(crate) fn keep_assigned(kind: &str, old: &Value, object: &mut Value) {
    match kind {
        "Service" => service(old, object),
        "PersistentVolumeClaim" => keep(old, object, &["volumeName"]),
        "Job" => {
            keep(old, object, &["selector"]);
            generated::keep_job_labels(old, object);
        }
        _ => {}
    }
}

fn keep(old: &Value, object: &mut Value, fields: &[&str]) {
    for field in fields {
        if let (None, Some(value)) = (object["spec"].get(field), old["spec"].get(field)) {
            object["spec"][field] = value.clone();
        }
    }
}

/// Also removes the fields that a Service's new type does not have. An apply leaves assigned values
/// in place, because no manager owns them.
fn service(old: &Value, object: &mut Value) {
    let (before, now) = (text(old, "/spec/type"), text(object, "/spec/type"));
    let mut gone = Vec::new();
    if before == "LoadBalancer" && now != before {
        gone.extend([
            "allocateLoadBalancerNodePorts",
            "healthCheckNodePort",
            "loadBalancerClass",
        ]);
    }
    if now != "ExternalName" {
        keep(old, object, &["clusterIP", "clusterIPs"]);
    } else if now != before {
        gone.extend(["clusterIP", "clusterIPs", "ipFamilies", "ipFamilyPolicy"]);
    }
    if has_node_ports(object) {
        keep_node_ports(old, object);
    } else if has_node_ports(old) {
        gone.push("externalTrafficPolicy");
        for port in items_mut(object, "/spec/ports") {
            remove(port, "nodePort");
        }
    }
    for field in gone {
        remove(&mut object["spec"], field);
    }
}

fn keep_node_ports(old: &Value, object: &mut Value) {
    let ports = list(object, "/spec/ports").iter();
    let named: Vec<Value> = ports.filter_map(|p| p.get("nodePort").cloned()).collect();
    for port in items_mut(object, "/spec/ports") {
        let mut before = list(old, "/spec/ports").iter();
        let before = before.find(|before| before["name"] == port["name"]);
        if port.get("nodePort").is_none()
            && let Some(number) = before.and_then(|before| before.get("nodePort"))
            && !named.contains(number)
        {
            port["nodePort"] = number.clone();
        }
    }
}

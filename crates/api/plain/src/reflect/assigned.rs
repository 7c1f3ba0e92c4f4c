//! The fields of a spec that a site's cluster sets, and that clients wait for.

use krake_model::keys::ASSIGNED;
use krake_workload::ignored::leaves_replicas;
use krake_workload::list;
use krake_workload::scalers::scalers_of;
use krake_workload::shipped::assigned;
use serde_json::{Value, json};

use super::copies::{Seen, is_current};
use super::{annotate, kind, remove};

/// Shows the values of one copy where the user has set none. `all` are the objects of the
/// namespace.
pub(super) fn show(object: &mut Value, seen: &Seen<'_>, all: &[Value]) {
    let mut live = seen.live.iter();
    let found = live.find(|one| one.spec.is_object() && is_current(one, object));
    match (kind(object), found.map(|report| &report.spec)) {
        ("Job", _) => show_selector(object),
        ("Service", Some(spec)) => show_keys(object, spec, &["clusterIP", "clusterIPs"]),
        ("PersistentVolumeClaim", Some(spec)) => show_keys(object, spec, &["volumeName"]),
        (_, Some(spec)) => follow_scaler(object, &spec["replicas"], all),
        (_, None) => {}
    }
}

/// Gives a Job its selector. That of a site has the UID of the Job there, which changes with a move.
pub fn show_selector(job: &mut Value) {
    let labels = json!({"batch.kubernetes.io/job-name": job["metadata"]["name"]});
    show_keys(
        job,
        &json!({"selector": {"matchLabels": labels}}),
        &["selector"],
    );
}

fn show_keys(object: &mut Value, spec: &Value, keys: &[&str]) {
    let (before, mut noted) = (assigned(object), json!({}));
    for key in keys {
        let own = object["spec"].get(key);
        if own.is_some_and(|own| before[key] != *own) {
            continue;
        }
        match spec.get(key) {
            Some(value) => (object["spec"][key], noted[key]) = (value.clone(), value.clone()),
            None => remove(&mut object["spec"], key),
        }
    }
    let chosen = show_node_ports(object, spec, list(&before, "nodePorts"));
    if !chosen.is_empty() {
        noted["nodePorts"] = chosen.into();
    }
    annotate(
        object,
        ASSIGNED,
        (noted != json!({})).then(|| noted.to_string()),
    );
}

/// Clients compare the status with the number of replicas, so that follows the site if an
/// autoscaler sets it there, or if it is an ignored field.
fn follow_scaler(object: &mut Value, replicas: &Value, all: &[Value]) {
    let is_scaled = scalers_of(object, all).next().is_some() || leaves_replicas(object);
    // Zero is the user's pause, unless the autoscaler may set it.
    let is_paused = (object["spec"]["replicas"] == 0 || *replicas == 0)
        && !scalers_of(object, all).any(|scaler| scaler.to_zero);
    if is_scaled && !is_paused && replicas.is_u64() {
        object["spec"]["replicas"] = replicas.clone();
    }
}

/// Returns the ports that the site has chosen. `before` are those that were shown until now.
fn show_node_ports(service: &mut Value, at_site: &Value, before: &[Value]) -> Vec<u64> {
    let name = |port: &Value| {
        let protocol = port["protocol"].as_str().unwrap_or("TCP");
        (port["port"].as_u64(), protocol.to_owned())
    };
    let (ports, mut chosen) = (service.pointer_mut("/spec/ports"), Vec::new());
    for port in ports.and_then(Value::as_array_mut).into_iter().flatten() {
        if port
            .get("nodePort")
            .is_some_and(|own| !before.contains(own))
        {
            continue;
        }
        let mut theirs = list(at_site, "ports").iter();
        let theirs = theirs.find(|one| name(one) == name(port));
        match theirs.and_then(|one| one["nodePort"].as_u64()) {
            Some(number) => {
                port["nodePort"] = number.into();
                chosen.push(number);
            }
            None => remove(port, "nodePort"),
        }
    }
    chosen
}

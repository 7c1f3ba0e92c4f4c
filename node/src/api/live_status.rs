//! The `status` of Site and Node objects: what this node sees of them now. It is not stored; every
//! answer gets it when it is sent.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use krake_model::report::{BackendReport, SiteReport};
use krake_model::{NodeId, Timestamp, Viewed as _};
use krake_node_catalog::kinds::is_draining;
use krake_node_catalog::records;
use krake_node_federation::federation::{Federation, liveness};
use krake_owner::world::Liveness;
use serde_json::{Value, json};

/// The state of a member that has not been heard yet.
const UNKNOWN: &str = "Unknown";

/// The state in which a member is shown. `read_only`: its node is alive, but its catalog takes no
/// part.
pub(super) const fn member_state(liveness: Liveness, read_only: bool) -> &'static str {
    match liveness {
        Liveness::Alive if read_only => "ReadOnly",
        liveness => liveness.name(),
    }
}

/// The same for people. A member that this node has not heard since it started counts as alive at
/// first, so that nothing moves, but it may not run.
pub(super) fn shown_state(
    federation: &Federation,
    node: &NodeId,
    liveness: Liveness,
    read_only: bool,
) -> &'static str {
    if liveness == Liveness::Alive && !federation.network.has_heard(node) {
        UNKNOWN
    } else if liveness != Liveness::Alive && federation.awaits_restart(node) {
        "Restarting"
    } else {
        member_state(liveness, read_only)
    }
}

/// The state in which a site is shown, from that of its node.
fn state_of_site(state: &'static str, site: &Value) -> &'static str {
    match state {
        "Alive" if site.view().is_deleted() => "Leaving",
        "Alive" if is_draining(site) => "Draining",
        state => state,
    }
}

fn state_of(federation: &Federation, node: &NodeId) -> &'static str {
    let liveness = liveness(&federation.opinions(), node, federation.lost_after);
    let view = federation.network.view();
    let report = view.borrow().get(node).map(|seen| Arc::clone(&seen.report));
    let read_only = report.is_some_and(|report| report.read_only);
    shown_state(federation, node, liveness, read_only)
}

pub(super) fn add_site(federation: &Federation, object: &mut Value) {
    let node = object["spec"]["node"].as_str();
    let Some(node) = node.and_then(|text| text.parse::<NodeId>().ok()) else {
        return;
    };
    let view = federation.network.view();
    let seen = view.borrow().get(&node).cloned();
    let mut status = json!({"state": state_of_site(state_of(federation, &node), object)});
    if object.view().is_deleted() {
        let key = records::leaving_key(&node);
        let leaving = federation.catalog.read(&key);
        let waits = leaving.map(|(leaving, _)| leaving.waits);
        status["leaving"] = waits
            .unwrap_or_else(|| "it has just begun to leave".to_owned())
            .into();
    }
    if let Some(seen) = seen {
        let served = |name: &str| {
            let kinds = object["spec"]["backends"][name]["kinds"].as_array();
            kinds.map_or(0, Vec::len)
        };
        let backends: BTreeMap<&String, Value> = seen
            .report
            .backends
            .iter()
            .map(|(name, backend)| (name, backend_json(backend, served(name))))
            .collect();
        status["reportAge"] = age(seen.age(Instant::now())).into();
        status["observedAt"] = json!(seen.report.observed_at);
        status["metrics"] = json!(metrics(federation, &seen.report));
        if !seen.report.readings.is_empty() {
            status["readings"] = json!(seen.report.readings);
        }
        status["backends"] = json!(backends);
        for (name, millis) in &seen.report.silences {
            if let Some(backend) = status["backends"].get_mut(name) {
                let silence = Duration::from_millis(*millis);
                backend["silentSince"] = json!(second_before(seen.report.observed_at, silence));
            }
        }
    }
    object["status"] = status;
}

/// The reported values, and those that are derived from them for the whole site.
fn metrics(federation: &Federation, report: &SiteReport) -> BTreeMap<String, f64> {
    let site = report
        .metrics
        .iter()
        .filter(|(name, _)| !name.contains('/'));
    let site = site.map(|(name, value)| (name.clone(), *value)).collect();
    let derived = federation.definitions().judge(site, |_| None).current;
    derived.into_iter().chain(report.metrics.clone()).collect()
}

pub(super) fn add_node(federation: &Federation, object: &mut Value) {
    let node = object["spec"]["node"].as_str();
    let Some(node) = node.and_then(|text| text.parse::<NodeId>().ok()) else {
        return;
    };
    let replica = object["spec"]["replica"].as_u64();
    let groups = federation.catalog.status();
    let leads = groups
        .borrow()
        .values()
        .filter(|group| group.leader.is_some() && group.leader == replica)
        .count();
    let version = federation
        .network
        .view()
        .borrow()
        .get(&node)
        .map(|seen| seen.report.version.clone());
    let rtt = federation.network.rtts().get(&node).copied();
    let mut status = json!({"state": state_of(federation, &node), "leads": leads});
    if let Some(version) = version {
        status["version"] = version.into();
    }
    if let Some(rtt) = rtt {
        status["rttMillis"] = format!("{:.1}", rtt.as_secs_f64() * 1000.0).into();
    }
    object["status"] = status;
}

fn backend_json(backend: &BackendReport, kinds: usize) -> Value {
    let cores = |millis: u64| format!("{:.1}", millis as f64 / 1000.0);
    let mib = |bytes: u64| format!("{}Mi", bytes >> 20);
    json!({
        "healthy": backend.healthy,
        "message": backend.message,
        "freeCpu": cores(backend.free.cpu_millis),
        "freeMemory": mib(backend.free.memory_bytes),
        "freePods": backend.free.pods,
        "totalCpu": cores(backend.total.cpu_millis),
        "totalMemory": mib(backend.total.memory_bytes),
        "totalPods": backend.total.pods,
        "reservedCpu": cores(backend.reserved.cpu_millis),
        "kinds": kinds,
    })
}

/// The start of a silence. It is a whole second, so that it stays the same at each look.
pub(super) fn second_before(now: Timestamp, silence: Duration) -> Timestamp {
    let start = now.plus_millis(-(silence.as_millis() as i64));
    start.plus_millis(-start.as_millis().rem_euclid(1000))
}

fn age(age: Duration) -> String {
    let seconds = age.as_secs();
    if seconds < 120 {
        format!("{seconds}s")
    } else {
        format!("{}m", seconds / 60)
    }
}

#[cfg(test)]
mod tests {
    use krake_fixtures::member;
    use krake_node_federation::membership::objects;

    use super::*;

    #[test]
    fn a_site_that_is_drained_or_leaving_is_shown_so_while_it_is_alive() {
        let (mut object, _) = objects(&member());
        assert_eq!(state_of_site("Alive", &object), "Alive");
        object["spec"]["draining"] = true.into();
        assert_eq!(state_of_site("Alive", &object), "Draining");
        assert_eq!(state_of_site("Lost", &object), "Lost");
        object["metadata"]["deletionTimestamp"] = "2026-12-17T00:00:00Z".into();
        assert_eq!(state_of_site("Alive", &object), "Leaving");
    }
}

//! The status of an object, from those of its copies.

use krake_model::Timestamp;
use krake_model::assignment::ObjectReport;
use krake_model::condition::{ConditionType, Reason};
use krake_workload::hosts::is_web_route;
use krake_workload::list;
use krake_workload::shipped::{has_ended, has_ended_as};
use serde_json::{Value, json};

use super::copies::Seen;
use super::{CUSTOM, kind, remove};

/// The numbers of pods in the status of a workload, an autoscaler or a budget.
const COUNTS: [&str; 19] = [
    "availableReplicas",
    "currentHealthy",
    "currentNumberScheduled",
    "currentReplicas",
    "desiredHealthy",
    DESIRED,
    "desiredReplicas",
    "disruptionsAllowed",
    "expectedPods",
    "numberAvailable",
    "numberMisscheduled",
    "numberReady",
    "numberUnavailable",
    "readyReplicas",
    "replicas",
    "terminatingReplicas",
    "unavailableReplicas",
    "updatedNumberScheduled",
    "updatedReplicas",
];
const DESIRED: &str = "desiredNumberScheduled";
const OBSERVED: &str = "observedGeneration";

/// Writes the status of an object.
pub(super) fn show(object: &mut Value, seen: &Seen<'_>, now: Timestamp) {
    let before = &object["status"];
    let mut status = match kind(object) {
        "Deployment" | "StatefulSet" | "DaemonSet" => of_workload(object, seen, now),
        "HorizontalPodAutoscaler" => summed(object, seen, "ScalingActive", now),
        "PodDisruptionBudget" => summed(object, seen, "DisruptionAllowed", now),
        "Job" | "Pod" if has_ended(object) => return,
        "Job" | "Pod" => of_run(object, seen, now),
        CUSTOM if has_ended(object) => return,
        CUSTOM if is_web_route(object) => of_route(seen),
        CUSTOM => of_custom(object, seen, now),
        _ => of_any(before, seen),
    };
    if status.is_null() {
        return;
    }
    // A site counts its own generations.
    let observed = match seen.is_current {
        true => object["metadata"].get("generation"),
        false => (before.get(OBSERVED)).or_else(|| condition(before, "Ready")?.get(OBSERVED)),
    };
    let translate = |part: &mut Value| match observed {
        Some(observed) if part.get(OBSERVED).is_some() => part[OBSERVED] = observed.clone(),
        _ => remove(part, OBSERVED),
    };
    if let Some(observed) = before.get(OBSERVED) {
        status[OBSERVED] = observed.clone();
    }
    translate(&mut status);
    let conditions = status.get_mut("conditions").and_then(Value::as_array_mut);
    conditions.into_iter().flatten().for_each(translate);
    let parents = status.get_mut("parents").and_then(Value::as_array_mut);
    let conditions = parents
        .into_iter()
        .flatten()
        .filter_map(|one| one.get_mut("conditions")?.as_array_mut());
    conditions.flatten().for_each(translate);
    // That condition is the federation's own.
    if let Some(stalled) = ConditionType::Stalled.of(object) {
        put_condition(&mut status, stalled.clone());
    }
    object["status"] = status;
}

pub(super) fn number(status: &Value, key: &str) -> u64 {
    status[key].as_u64().unwrap_or(0)
}

/// Whether a copy has exactly the pods that it should have, and all of them are ready.
fn is_settled(report: &ObjectReport) -> bool {
    let count = |key| number(&report.status, key);
    let (wanted, counts) = match report.spec["replicas"].as_u64() {
        Some(wanted) => (wanted, ["replicas", "updatedReplicas", "readyReplicas"]),
        None => (
            count(DESIRED),
            [DESIRED, "updatedNumberScheduled", "numberReady"],
        ),
    };
    !report.is_behind && counts.map(count) == [wanted; 3]
}

/// Adds up the pods of the live copies. Clients compare the numbers with each other, so a lost copy
/// counts in none. All else is from the copy that is least far, and `healthy` is the condition that
/// needs a live copy.
fn summed(object: &Value, seen: &Seen<'_>, healthy: &str, now: Timestamp) -> Value {
    let live = seen.live.iter().filter(|report| report.status.is_object());
    let shown = live.clone().min_by_key(|report| is_settled(report));
    let mut status = shown
        .map_or(&object["status"], |report| &report.status)
        .clone();
    for key in COUNTS {
        let has = |status: &Value| status.get(key).is_some();
        if has(&status) || live.clone().any(|report| has(&report.status)) {
            let counts = live.clone().map(|report| number(&report.status, key));
            status[key] = counts.fold(0, u64::saturating_add).into();
        }
    }
    if shown.is_none() {
        withdraw(object, &mut status, healthy, now);
    }
    status
}

/// The sum, with the corrections that clients need to see the end of a rollout.
fn of_workload(object: &Value, seen: &Seen<'_>, now: Timestamp) -> Value {
    let (before, mut status) = (&object["status"], summed(object, seen, "Available", now));
    if !seen.is_current && number(before, DESIRED) > number(&status, DESIRED) {
        // A DaemonSet that wants no pods would count as ready.
        status[DESIRED] = before[DESIRED].clone();
    }
    let wanted = object["spec"]["replicas"].as_u64().unwrap_or(u64::MAX);
    let is_done = seen.live.len() > 1 && seen.live.iter().all(|one| is_settled(one));
    // If each site runs all replicas, Helm and Flux would wait for the surplus to terminate.
    let exact: &[&str] = match kind(object) {
        "StatefulSet" => &["replicas", "readyReplicas"],
        _ => &["replicas"],
    };
    for key in exact {
        if is_done && number(&status, key) > wanted {
            status[key] = wanted.into();
        }
    }
    status
}

/// A Job or a Pod has ended when all copies have, and has failed if one has.
fn of_run(object: &Value, seen: &Seen<'_>, now: Timestamp) -> Value {
    let rank = |report: &&&ObjectReport| {
        let status = &report.status;
        let spec = json!({"restartPolicy": object["spec"]["restartPolicy"]});
        let has_ended = has_ended_as(kind(object), &json!({"spec": spec, "status": status}));
        let has_failed = status["phase"] == "Failed" || condition(status, "Failed").is_some();
        (has_ended, !has_failed)
    };
    let live = seen.live.iter().filter(|one| one.status.is_object());
    if let Some(shown) = live.min_by_key(rank) {
        return shown.status.clone();
    }
    let mut status = object["status"].clone();
    remove(&mut status, "active");
    remove(&mut status, "ready");
    withdraw(object, &mut status, "Ready", now);
    status
}

/// The status of the first copy, with the addresses of all.
fn of_any(before: &Value, seen: &Seen<'_>) -> Value {
    let live = seen.live.iter().filter(|one| one.status.is_object());
    let mut status = live
        .clone()
        .next()
        .map_or(before, |one| &one.status)
        .clone();
    let addresses = live.flat_map(|one| list(&one.status["loadBalancer"], "ingress"));
    let addresses: Vec<&Value> = addresses.collect();
    if !addresses.is_empty() {
        status["loadBalancer"]["ingress"] = json!(addresses);
    }
    status
}

/// What the Gateways of a live site say. The new site of a route may have none.
fn of_route(seen: &Seen<'_>) -> Value {
    let mut live = seen.live.iter().map(|one| &one.status);
    live.find(|one| one.is_object())
        .cloned()
        .unwrap_or_else(|| json!({"parents": []}))
}

/// The status that an operator has written. It is not ready while no live site has one.
fn of_custom(object: &Value, seen: &Seen<'_>, now: Timestamp) -> Value {
    let mut status = of_any(&object["status"], seen);
    if !seen.live.iter().any(|one| one.status.is_object()) {
        withdraw(object, &mut status, "Ready", now);
    }
    status
}

pub(super) fn condition<'a>(status: &'a Value, name: &str) -> Option<&'a Value> {
    let mut all = list(status, "conditions").iter();
    all.find(|condition| condition["type"] == name)
}

/// Adds a condition, or replaces the one of its type.
pub(crate) fn put_condition(status: &mut Value, new: Value) {
    let mut all = list(status, "conditions").to_vec();
    match all.iter_mut().find(|old| old["type"] == new["type"]) {
        Some(old) => *old = new,
        None => all.push(new),
    }
    status["conditions"] = all.into();
}

/// Makes a condition false, because no live site has the object.
fn withdraw(object: &Value, status: &mut Value, name: &str, now: Timestamp) {
    if condition(status, name).is_some_and(|old| old["status"] == "True") {
        let new = json!({"type": name, "status": "False", "reason": Reason::NoLiveCopy,
            "message": format!("no live site runs it: see {}", super::why_command(object)),
            "lastTransitionTime": now.to_seconds_string()});
        put_condition(status, new);
    }
}

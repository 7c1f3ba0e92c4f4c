//! Where movers run. A receiver goes where the application's pod would, because the first pod of a
//! volume decides its zone or its machine.

use krake_workload::list;
use serde_json::{Value, json};

const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";
/// The scheduler spreads the pods of a controller over these, unless they say otherwise.
const SPREAD: [&str; 2] = ["kubernetes.io/hostname", "topology.kubernetes.io/zone"];

/// Whether a label selector selects a pod or a template.
pub(crate) fn selects(selector: &Value, pod: &Value) -> bool {
    let labels = &pod["metadata"]["labels"];
    let mut equal = selector["matchLabels"].as_object().into_iter().flatten();
    let holds = |term: &Value| {
        let value = &labels[term["key"].as_str().unwrap_or_default()];
        match term["operator"].as_str() {
            Some("In") => list(term, "values").contains(value),
            Some("NotIn") => !list(term, "values").contains(value),
            Some("Exists") => !value.is_null(),
            _ => value.is_null(),
        }
    };
    selector.is_object()
        && equal.all(|(key, value)| labels[key] == *value)
        && list(selector, "matchExpressions").iter().all(holds)
}

/// The fields of a pod's spec that allow it the machines of a template.
pub(crate) fn like(template: &Value) -> Value {
    let own = &template["spec"];
    json!({"nodeName": own["nodeName"], "nodeSelector": own["nodeSelector"],
        "tolerations": own["tolerations"],
        "affinity": {"nodeAffinity": own["affinity"]["nodeAffinity"]}})
}

/// The fields that put a pod on the machine of another one, even if that is cordoned.
pub(crate) fn beside(pod: &Value) -> Value {
    let machine =
        json!({"key": "metadata.name", "operator": "In", "values": [pod["spec"]["nodeName"]]});
    let mut tolerations = list(&pod["spec"], "tolerations").to_vec();
    tolerations.push(json!({"operator": "Exists", "effect": "NoSchedule"}));
    json!({"tolerations": tolerations,
        "affinity": {"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": [{"matchFields": [machine]}]}}}})
}

/// Like [`like`], and the template's rules about its own pods hold among the pods with `labels`.
pub(crate) fn spread_like(template: &Value, labels: &Value) -> Value {
    let (own, peers) = (&template["spec"], json!({"matchLabels": labels}));
    let among_peers = |rule: &Value, at: &str| {
        let mut rule = rule.clone();
        let term = rule
            .pointer_mut(at)
            .filter(|term| selects(&term["labelSelector"], template));
        let term = term?.as_object_mut()?;
        term.retain(|key, _| !key.ends_with("atchLabelKeys") && !key.starts_with("namespace"));
        term.insert("labelSelector".to_owned(), peers.clone());
        Some(rule)
    };
    let mut spec = like(template);
    for kind in ["podAffinity", "podAntiAffinity"] {
        let (mut required, mut preferred) = (Vec::new(), Vec::new());
        for rule in list(&own["affinity"][kind], REQUIRED) {
            match among_peers(rule, "") {
                // The other pods may come only with the application.
                None if kind == "podAffinity" => {
                    preferred.push(json!({"weight": 100, "podAffinityTerm": rule}));
                }
                changed => required.push(changed.unwrap_or_else(|| rule.clone())),
            }
        }
        for rule in list(&own["affinity"][kind], PREFERRED) {
            preferred.push(among_peers(rule, "/podAffinityTerm").unwrap_or_else(|| rule.clone()));
        }
        spec["affinity"][kind] = json!({REQUIRED: required, PREFERRED: preferred});
    }
    let usual = |key| json!({"maxSkew": 1, "topologyKey": key, "whenUnsatisfiable": "ScheduleAnyway", "labelSelector": peers});
    spec["topologySpreadConstraints"] = match list(own, "topologySpreadConstraints") {
        [] => json!(SPREAD.map(usual)),
        rules => rules
            .iter()
            .filter_map(|rule| among_peers(rule, ""))
            .collect(),
    };
    spec
}

//! What a Service offers besides its own name: calls from other namespaces, and names of pods.

use std::collections::BTreeSet;

use krake_model::Viewed as _;
use krake_model::ids::is_dns_label;
use krake_model::keys::{OFFER, OFFER_TO};
use serde_json::Value;

use crate::machines;
use crate::scalers::scalers_of;

/// The most namespaces in [`OFFER_TO`]. Every gateway has the list for each port.
pub const NAMESPACES_MAX: usize = 32;
/// The most pods behind one Service that have names at other sites. At each such site, a pod takes
/// a cluster IP, and a port of the gateway for each port of the Service.
pub const PODS_MAX: usize = 16;

/// The namespaces to which a Service or a machine is offered.
///
/// # Errors
/// What is wrong with its annotation, and what to write.
pub fn namespaces(manifest: &Value) -> Result<BTreeSet<String>, String> {
    let annotations = &manifest["metadata"]["annotations"];
    let is_service = manifest["apiVersion"] == "v1" && manifest["kind"] == "Service";
    let value = &annotations[OFFER_TO];
    if value.is_null() || value == "" || !(is_service || machines::is_machine(manifest)) {
        return Ok(BTreeSet::new());
    }
    let fault = |what: String| Err(format!("the annotation {OFFER_TO} {what}"));
    let advice = "list the namespaces that may call, such as \"front,reports\"";
    let Some(text) = value.as_str() else {
        return fault(format!("must be a string: {advice}"));
    };
    let all: BTreeSet<&str> = text.split(',').map(str::trim).collect();
    if let Some(bad) = all.iter().find(|name| !is_dns_label(name)) {
        return fault(format!(
            "has \"{bad:.64}\", which is not the name of a namespace: {advice}"
        ));
    }
    if all.len() > NAMESPACES_MAX {
        return fault(format!(
            "lists {} namespaces, and the limit is {NAMESPACES_MAX}: offer a second Service to the others",
            all.len()
        ));
    }
    if annotations[OFFER] == "false" {
        return fault(format!(
            "contradicts {OFFER}: \"false\", which keeps the Service at its site: remove one of the two"
        ));
    }
    Ok(all.into_iter().map(str::to_owned).collect())
}

/// The pods that have their names below a headless Service.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PodNames {
    /// Those that have them at other sites, too, such as `db-0`.
    pub offered: BTreeSet<String>,
    /// Whether there can be more than [`PODS_MAX`].
    pub has_more: bool,
}

impl PodNames {
    /// Reads the StatefulSets of a Service. One with an autoscaler counts with its most pods.
    pub fn of(service: &str, manifests: &[Value]) -> Self {
        let is_set = |one: &&Value| one["kind"] == "StatefulSet";
        let sets = manifests.iter().filter(is_set);
        let sets = sets.filter(|set| set["spec"]["serviceName"] == service);
        let mut names = sets.flat_map(|set| {
            let (name, spec) = (set.view().try_name(), &set["spec"]);
            let most = scalers_of(set, manifests).map(|scaler| scaler.most);
            let count = most.fold(spec["replicas"].as_u64().unwrap_or(1), u64::max);
            let first = spec["ordinals"]["start"].as_u64().unwrap_or(0);
            let ordinals = first..first.saturating_add(count);
            ordinals.map_while(move |ordinal| Some(format!("{}-{ordinal}", name?)))
        });
        let first = names.by_ref().take(PODS_MAX);
        Self {
            offered: first.filter(|name| is_dns_label(name)).collect(),
            has_more: names.next().is_some(),
        }
    }

    /// Tells the user of a Service that some of its pods have no names at other sites.
    pub fn warning(&self, service: &str) -> Option<String> {
        self.has_more.then(|| {
            format!(
                "only the first {PODS_MAX} pods of Service {service} have their names at other sites: call the others by the name of the Service, or keep their clients at the same site"
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_offer_lists_namespaces_or_says_what_to_write() {
        let read = |annotations: Value| {
            let metadata = json!({"annotations": annotations});
            let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata});
            namespaces(&service).map(|all| Vec::from_iter(all).join(" "))
        };
        assert_eq!(read(json!({OFFER_TO: "web, api,web"})).unwrap(), "api web");
        assert_eq!(read(json!({OFFER_TO: ""})).unwrap(), "");
        let many = Vec::from_iter((0..=NAMESPACES_MAX).map(|number| format!("n{number}")));
        for (annotations, fault) in [
            (json!({OFFER_TO: "*"}), "has \"*\", which is not the name"),
            (json!({OFFER_TO: "web api"}), "has \"web api\""),
            (json!({OFFER_TO: "web,"}), "has \"\""),
            (json!({OFFER_TO: ["web"]}), "must be a string"),
            (json!({OFFER_TO: many.join(",")}), "the limit is 32"),
            (json!({OFFER_TO: "web", OFFER: "false"}), "contradicts"),
        ] {
            let error = read(annotations).unwrap_err();
            assert!(error.contains(fault), "{error}");
        }
    }

    #[test]
    fn pods_have_names_up_to_the_limit() {
        let set = |mut spec: Value| {
            spec["serviceName"] = "peers".into();
            json!({"kind": "StatefulSet", "metadata": {"name": "db"}, "spec": spec})
        };
        let scaler = json!({"kind": "HorizontalPodAutoscaler", "spec": {"maxReplicas": 3,
            "scaleTargetRef": {"kind": "StatefulSet", "name": "db"}}});
        for (manifests, expected) in [
            (vec![set(json!({}))], "db-0"),
            (vec![set(json!({"replicas": 0}))], ""),
            (vec![set(json!({"ordinals": {"start": 5}}))], "db-5"),
            (vec![set(json!({})), scaler], "db-0 db-1 db-2"),
        ] {
            let names = PodNames::of("peers", &manifests);
            assert_eq!(names.warning("peers"), None);
            assert_eq!(Vec::from_iter(names.offered).join(" "), expected);
        }
        for (replicas, has_more) in [(16, false), (17, true), (u64::MAX, true)] {
            let names = PodNames::of("peers", &[set(json!({"replicas": replicas}))]);
            assert_eq!((names.offered.len(), names.has_more), (PODS_MAX, has_more));
        }
    }
}

//! The Endpoints and EndpointSlices that a cluster would have for a Service and the listed pods.

use std::collections::BTreeMap;

use krake_model::Viewed as _;
use krake_workload::{digest, list};
use serde_json::{Value, json};

/// The number of the port of a pod that a port of a Service leads to.
fn target(port: &Value, pod: &Value) -> Option<Value> {
    let target = port.get("targetPort").unwrap_or(&port["port"]);
    if !target.is_string() {
        return Some(target.clone());
    }
    let lists = ["containers", "initContainers"].map(|key| list(&pod["spec"], key));
    let mut ports = lists
        .into_iter()
        .flatten()
        .flat_map(|one| list(one, "ports"));
    Some(ports.find(|one| one["name"] == *target)?["containerPort"].clone())
}

/// The selected pods that have an address, by the ports that they serve. `None` for a Service whose
/// endpoints do not follow from pods.
fn groups<'a>(service: &Value, pods: &[&'a Value]) -> Option<Vec<(Value, Vec<&'a Value>)>> {
    let spec = &service["spec"];
    let selector = spec["selector"].as_object().filter(|all| !all.is_empty())?;
    let is_selected = |pod: &&&Value| {
        let (labels, status) = (&pod["metadata"]["labels"], &pod["status"]);
        selector.iter().all(|(key, value)| labels[key] == *value)
            && status["podIP"].is_string()
            && !matches!(status["phase"].as_str(), Some("Succeeded" | "Failed"))
            && !pod.view().is_deleted()
    };
    let mut groups = BTreeMap::<String, (Value, Vec<&Value>)>::new();
    for pod in pods.iter().filter(is_selected) {
        let ports = Value::from_iter(list(spec, "ports").iter().filter_map(|port| {
            Some(json!({"name": port["name"].as_str().unwrap_or_default(), "port": target(port, pod)?,
                "protocol": port["protocol"].as_str().unwrap_or("TCP")}))
        }));
        let group = groups.entry(digest(&ports)).or_insert((ports, Vec::new()));
        group.1.push(pod);
    }
    (spec["type"] != "ExternalName").then(|| groups.into_values().collect())
}

/// A pod at a site that does not answer has the phase `Unknown`.
fn is_ready(service: &Value, pod: &Value) -> bool {
    pod["status"]["phase"] != "Unknown"
        && (service["spec"]["publishNotReadyAddresses"] == true || pod.view().holds("Ready"))
}

fn reference(pod: &Value) -> Value {
    let metadata = &pod["metadata"];
    json!({"kind": "Pod", "namespace": metadata["namespace"], "name": metadata["name"], "uid": metadata["uid"]})
}

/// The metadata of an object that lasts as long as its Service. Its UID is the same at all nodes.
fn metadata(service: &Value, name: &str) -> Value {
    let own = &service["metadata"];
    let hash = digest(&own["uid"]) + &digest(&json!([own["uid"], name]));
    let parts = [0..8, 8..12, 12..16, 16..20, 20..32].map(|part| &hash[part]);
    json!({"name": name, "namespace": own["namespace"], "uid": parts.join("-"),
        "creationTimestamp": own["creationTimestamp"], "labels": own.get("labels").unwrap_or(&json!({})),
        "ownerReferences": [{"apiVersion": "v1", "kind": "Service", "name": own["name"],
            "uid": own["uid"], "controller": true}]})
}

/// The Endpoints of a Service.
pub fn endpoints(service: &Value, pods: &[&Value]) -> Option<Value> {
    let subsets = groups(service, pods)?.into_iter().map(|(ports, pods)| {
        let mut subset = json!({"ports": ports});
        for (key, is_wanted) in [("addresses", true), ("notReadyAddresses", false)] {
            let own = pods
                .iter()
                .filter(|pod| is_ready(service, pod) == is_wanted);
            let own =
                own.map(|pod| json!({"ip": pod["status"]["podIP"], "targetRef": reference(pod)}));
            if let own @ [_, ..] = &Vec::from_iter(own)[..] {
                subset[key] = own.into();
            }
        }
        subset
    });
    let metadata = metadata(service, service.view().try_name()?);
    Some(
        json!({"apiVersion": "v1", "kind": "Endpoints", "metadata": metadata,
        "subsets": Vec::from_iter(subsets)}),
    )
}

/// The EndpointSlices of a Service.
pub fn slices(service: &Value, pods: &[&Value]) -> Vec<Value> {
    let name = service.view().name();
    let slice = |(ports, pods): (Value, Vec<&Value>)| {
        let mut metadata = metadata(service, &format!("{name}-{:.5}", digest(&ports)));
        metadata["labels"]["kubernetes.io/service-name"] = name.into();
        let is_v6 = |pod: &&Value| {
            pod["status"]["podIP"]
                .as_str()
                .is_some_and(|it| it.contains(':'))
        };
        let family = if pods.iter().all(is_v6) {
            "IPv6"
        } else {
            "IPv4"
        };
        let endpoints = pods.iter().map(|pod| {
            json!({"addresses": [pod["status"]["podIP"]], "targetRef": reference(pod),
                "conditions": {"ready": is_ready(service, pod)}})
        });
        json!({"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "metadata": metadata,
            "addressType": family, "ports": ports, "endpoints": Vec::from_iter(endpoints)})
    };
    groups(service, pods)
        .into_iter()
        .flatten()
        .map(slice)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_has_the_addresses_of_the_pods_that_it_selects() {
        let pod = |app: &str, ip: &str, phase: &str| {
            json!({"metadata": {"name": ip, "labels": {"app": app}},
                "spec": {"containers": [{"ports": [{"name": "www", "containerPort": 8080}]}]},
                "status": {"podIP": ip, "phase": phase, "conditions": [{"type": "Ready", "status": "True"}]}})
        };
        let pods = [
            pod("web", "10.0.0.1", "Running"),
            pod("web", "10.0.0.2", "Unknown"),
            pod("web", "10.0.0.3", "Succeeded"),
            pod("db", "10.0.0.4", "Running"),
        ];
        let mut service = json!({"metadata": {"name": "web"},
            "spec": {"selector": {"app": "web"}, "ports": [{"port": 80, "targetPort": "www"}]}});
        let subset = endpoints(&service, &pods.each_ref()).unwrap()["subsets"][0].take();
        let ips = |key| Value::from_iter(list(&subset, key).iter().map(|one| one["ip"].clone()));
        assert_eq!(
            [ips("addresses"), ips("notReadyAddresses")],
            [json!(["10.0.0.1"]), json!(["10.0.0.2"])]
        );
        let [slice] = &slices(&service, &pods.each_ref())[..] else {
            panic!("there is not one slice");
        };
        assert_eq!(
            (&slice["ports"][0]["port"], list(slice, "endpoints").len()),
            (&json!(8080), 2)
        );
        service["spec"]["selector"].take();
        assert_eq!(endpoints(&service, &pods.each_ref()), None);
    }
}

//! The addresses of pods, and which of them are behind a Service.
//!
//! They come from the pods' own status. A tenant can write any address into an EndpointSlice, and
//! kube-proxy would follow it, so neither these nor cluster IPs are used.

use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, SocketAddr};

use krake_model::Viewed as _;
use krake_model::traffic::pod_name;
use krake_workload::list;
use krake_workload::services::{selects, tcp_ports};
use kube::api::DynamicObject;
use serde_json::Value;

/// A pod that has an address of its own.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Addressed {
    pub(crate) addresses: Vec<IpAddr>,
    is_ready: bool,
    is_ending: bool,
    labels: Vec<(String, String)>,
    /// The ports that have names.
    ports: Vec<(String, u16)>,
    /// Its `hostname` and `subdomain`, which give it a name below the Service of that name.
    host: Option<(String, String)>,
}

impl Addressed {
    /// Where it takes the connections for an entry of a Service's ports.
    fn address_for(&self, (number, port): (u16, &Value)) -> Option<SocketAddr> {
        let target = match &port["targetPort"] {
            Value::String(name) => self.ports.iter().find(|(own, _)| own == name)?.1,
            target => target
                .as_u64()
                .map_or(Some(number), |target| target.try_into().ok())?,
        };
        Some(SocketAddr::new(*self.addresses.first()?, target))
    }

    /// Reads a pod. Only its addresses are kept, unless it `may_serve`.
    pub(crate) fn read(pod: &DynamicObject, may_serve: bool) -> Option<Self> {
        let (spec, status) = (&pod.data["spec"], &pod.data["status"]);
        // The address of a pod that has ended may belong to another one.
        if spec["hostNetwork"] == true
            || matches!(status["phase"].as_str(), Some("Succeeded" | "Failed"))
        {
            return None;
        }
        let others = list(status, "podIPs").iter().skip(1).map(|one| &one["ip"]);
        let addresses = [&status["podIP"]].into_iter().chain(others);
        let addresses: Vec<IpAddr> = addresses
            .filter_map(|ip| ip.as_str()?.parse().ok())
            .collect();
        if addresses.is_empty() || !may_serve {
            return (!addresses.is_empty()).then(|| Self {
                addresses,
                ..Self::default()
            });
        }
        let containers = list(spec, "containers")
            .iter()
            .chain(list(spec, "initContainers"));
        let ports = containers
            .flat_map(|container| list(container, "ports"))
            .filter_map(|port| {
                Some((
                    port["name"].as_str()?.to_owned(),
                    port["containerPort"].as_u64()?.try_into().ok()?,
                ))
            });
        let mut conditions = list(status, "conditions").iter();
        let text = |field: &str| spec[field].as_str().map(str::to_owned);
        Some(Self {
            addresses,
            is_ready: conditions.any(|one| one["type"] == "Ready" && one["status"] == "True"),
            is_ending: pod.metadata.deletion_timestamp.is_some(),
            labels: pod.metadata.labels.clone().into_iter().flatten().collect(),
            ports: ports.collect(),
            host: text("hostname").zip(text("subdomain")),
        })
    }
}

/// Pods by their namespace and each of their labels.
pub(crate) struct Index<'a>(HashMap<[&'a str; 3], Vec<&'a Addressed>>);

impl<'a> Index<'a> {
    /// `pods` has them by `namespace/name`.
    pub(crate) fn new(pods: &'a BTreeMap<String, Addressed>) -> Self {
        let mut index = HashMap::<_, Vec<_>>::new();
        for (key, pod) in pods.iter().filter(|(_, pod)| !pod.is_ending) {
            let namespace = key.split('/').next().unwrap_or_default();
            for (label, value) in &pod.labels {
                index
                    .entry([namespace, label, value])
                    .or_default()
                    .push(pod);
            }
        }
        Self(index)
    }

    fn ready(
        &self,
        namespace: &str,
        service: &Value,
        selector: &BTreeMap<String, String>,
    ) -> Vec<&'a Addressed> {
        let having = selector.iter().map(|(label, value)| {
            self.0
                .get(&[namespace, label, value])
                .map_or(&[][..], Vec::as_slice)
        });
        let takes_all = service["spec"]["publishNotReadyAddresses"] == true;
        let pods = having
            .min_by_key(|pods| pods.len())
            .unwrap_or_default()
            .iter();
        let pods = pods.filter(|pod| {
            (pod.is_ready || takes_all) && selects(selector, &pod.labels.iter().cloned().collect())
        });
        pods.copied().collect()
    }

    /// The ready pods that `selector` selects, at each TCP port of `service`.
    pub(crate) fn behind(
        &self,
        namespace: &str,
        service: &Value,
        selector: &BTreeMap<String, String>,
    ) -> Vec<(u16, Vec<SocketAddr>)> {
        let pods = self.ready(namespace, service, selector);
        let behind = |port: (u16, &Value)| {
            let addresses = pods.iter().filter_map(|pod| pod.address_for(port));
            (port.0, addresses.collect())
        };
        tcp_ports(service).map(behind).collect()
    }

    /// Those of them that have a name below the Service: that name, a port, and its address.
    pub(crate) fn named_below(
        &self,
        namespace: &str,
        service: &Value,
        selector: &BTreeMap<String, String>,
    ) -> Vec<(String, u16, SocketAddr)> {
        let mut named = Vec::new();
        if service["spec"]["clusterIP"] != "None" {
            return named;
        }
        for pod in self.ready(namespace, service, selector) {
            let is_below = |(_, subdomain): &&(String, String)| service.view().name() == *subdomain;
            if let Some((host, subdomain)) = pod.host.as_ref().filter(is_below) {
                let at = |port: (u16, &Value)| {
                    Some((pod_name(host, subdomain), port.0, pod.address_for(port)?))
                };
                named.extend(tcp_ports(service).filter_map(at));
            }
        }
        named
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_ready_pods_of_the_namespace_with_an_address_of_their_own_are_behind_a_service() {
        let changes = [
            ("a", "/status/phase", json!("Running")),
            ("b", "/status/phase", json!("Running")),
            ("a", "/status/phase", json!("Failed")),
            ("a", "/status/conditions", json!([])),
            ("a", "/spec/hostNetwork", json!(true)),
            ("a", "/metadata/labels/tier", json!("old")),
            (
                "a",
                "/metadata/deletionTimestamp",
                json!("2026-12-17T00:00:00Z"),
            ),
        ];
        let pods = changes.into_iter().enumerate().filter_map(|(index, (namespace, field, value))| {
            let mut pod = json!({
                "metadata": {"labels": {"app": "web", "tier": "new"}, "deletionTimestamp": null},
                "spec": {"hostNetwork": false, "containers": [{"ports": [{"name": "http", "containerPort": 8080}]}]},
                "status": {"phase": "", "podIP": format!("10.0.0.{index}"), "conditions": [{"type": "Ready", "status": "True"}]},
            });
            *pod.pointer_mut(field).unwrap() = value;
            let read = Addressed::read(&serde_json::from_value(pod).unwrap(), true)?;
            Some((format!("{namespace}/{index}"), read))
        });
        let pods = pods.collect();
        let service = json!({"spec": {"ports": [{"port": 80, "targetPort": "http"}, {"port": 81, "targetPort": 91}, {"port": 82, "targetPort": "none"}]}});
        let selector = krake_workload::services::labels_in(&json!({"app": "web", "tier": "new"}));
        let at = |port| vec![SocketAddr::from(([10, 0, 0, 0], port))];
        let index = Index::new(&pods);
        assert_eq!(
            index.behind("a", &service, &selector),
            [(80, at(8080)), (81, at(91)), (82, vec![])]
        );
        assert!(
            index.behind("a", &service, &BTreeMap::new())[0]
                .1
                .is_empty()
        );
    }
}

//! The destinations that a site allows.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use krake_driver::{Listener, Tenancy};
use krake_model::Viewed as _;
use krake_workload::list;
use serde_json::{Value, json};

use super::{Grant, Peer, Port, block, overlap};

/// The internet. The last network is that of NAT64.
const INTERNET: [&str; 3] = ["0.0.0.0/0", "2000::/3", "64:ff9b::/96"];
/// Its parts that are private, link-local or reserved. Azure's platform has the single address.
const NOT_PUBLIC: [&str; 11] = [
    "0.0.0.0/8",
    "10.0.0.0/8",
    "100.64.0.0/10",
    "127.0.0.0/8",
    "168.63.129.16/32",
    LINK_LOCAL,
    "172.16.0.0/12",
    "192.0.0.0/24",
    "192.168.0.0/16",
    "198.18.0.0/15",
    "224.0.0.0/3",
];
/// Caches of DNS on the Kubernetes nodes have their addresses here.
const LINK_LOCAL: &str = "169.254.0.0/16";

fn networks<'a>(texts: &'a [&str]) -> impl Iterator<Item = IpNet> + 'a {
    texts.iter().filter_map(|text| text.parse().ok())
}

/// What the site's operator lets closed namespaces reach besides.
#[derive(Debug, Clone, Default)]
pub struct Reachable {
    /// Networks.
    pub networks: Vec<IpNet>,
    /// Namespaces of the cluster.
    pub namespaces: Vec<String>,
    /// The networks that may reach their virtual machines.
    pub machines_from: Vec<IpNet>,
}

/// The addresses that a cluster uses.
#[derive(Debug, Clone, Default)]
pub(crate) struct Ranges {
    /// Those that its Kubernetes nodes declare for their pods.
    pub(crate) pods: BTreeSet<IpNet>,
    /// The networks of the pods that are outside these. Many network plugins assign their own.
    pub(crate) seen: BTreeSet<IpNet>,
    pub(crate) services: Vec<IpNet>,
    pub(crate) nodes: BTreeSet<IpAddr>,
}

impl Ranges {
    /// Notes the addresses of pods. A network stays, so that the policies do not change with pods.
    pub(crate) fn see(&mut self, addresses: impl Iterator<Item = IpAddr>) {
        let length = |ip: IpAddr| if ip.is_ipv4() { 24 } else { 64 };
        let around = addresses.filter_map(|ip| Some(IpNet::new(ip, length(ip)).ok()?.trunc()));
        let mut around = BTreeSet::from_iter(around);
        around.retain(|network| !self.pods.iter().any(|range| overlap(range, network)));
        self.seen.append(&mut around);
    }
}

fn ports(protocols: &[&str], first: u16, last: u16) -> Vec<(String, Port)> {
    let port = Port::Numbers(first.into(), last.into());
    (protocols.iter().map(|it| ((*it).to_owned(), port.clone()))).collect()
}

fn hosts(addresses: impl IntoIterator<Item = IpAddr>) -> Vec<Peer> {
    let all = IpNet::aggregate(&Vec::from_iter(addresses.into_iter().map(IpNet::from)));
    all.into_iter().filter_map(|it| block(it, [])).collect()
}

fn service_ports(owner: &Value, field: &str) -> Vec<(String, Port)> {
    let port = |port: &Value| {
        let number = |value: &Value| i32::try_from(value.as_i64()?).ok();
        let target = match &port[field] {
            Value::String(name) => Port::Named(name.clone()),
            target => number(target)
                .or(number(&port["port"]))
                .map(|it| Port::Numbers(it, it))?,
        };
        Some((
            port["protocol"].as_str().unwrap_or("TCP").to_owned(),
            target,
        ))
    };
    list(owner, "ports").iter().filter_map(port).collect()
}

fn addresses_in(texts: &[Value]) -> impl Iterator<Item = IpAddr> {
    texts.iter().filter_map(|text| text.as_str()?.parse().ok())
}

impl Grant {
    /// A grant of the ports of a Service or an EndpointSlice. Without any, it would allow all.
    fn of_ports(peers: Vec<Peer>, ports: Vec<(String, Port)>) -> Option<Self> {
        (!peers.is_empty() && !ports.is_empty()).then_some(Self { peers, ports })
    }

    /// The pods behind a Service of the namespace `place`, which selects them by these labels.
    pub(crate) fn of_pods(place: &str, service: &Value, labels: Value) -> Option<Self> {
        labels.as_object().filter(|all| !all.is_empty())?;
        let pods = vec![Peer::Pods(place.to_owned(), labels)];
        Self::of_ports(pods, service_ports(&service["spec"], "targetPort"))
    }

    /// The cluster IPs of a Service. Some network plugins apply policies before they replace these.
    fn of_cluster_ips(service: &Value) -> Option<Self> {
        let peers = hosts(addresses_in(list(&service["spec"], "clusterIPs")));
        Self::of_ports(peers, service_ports(&service["spec"], "port"))
    }
}

/// A Service without a selector, such as that of the API server, with its EndpointSlices.
pub(crate) fn backends_of(service: &Value, slices: &[Value]) -> Vec<Grant> {
    let behind = slices.iter().filter_map(|slice| {
        let endpoints = list(slice, "endpoints").iter();
        let addresses = endpoints.flat_map(|it| addresses_in(list(it, "addresses")));
        Grant::of_ports(hosts(addresses), service_ports(slice, "port"))
    });
    behind.chain(Grant::of_cluster_ips(service)).collect()
}

/// The resolvers of a cluster that has these Services for DNS. Without one, the resolver is on the
/// Kubernetes nodes.
pub(crate) fn resolvers(services: &[Value], nodes: &BTreeSet<IpAddr>) -> Vec<Grant> {
    let pods = |namespace: &str| Peer::Pods(namespace.to_owned(), Value::Null);
    let mut peers = Vec::from_iter(networks(&[LINK_LOCAL]).filter_map(|it| block(it, [])));
    let namespaces = services.iter().map(|service| service.view().namespace());
    peers.extend(
        BTreeSet::from_iter(namespaces.chain(["kube-system"]))
            .into_iter()
            .map(pods),
    );
    let ips = services
        .iter()
        .flat_map(|it| addresses_in(list(&it["spec"], "clusterIPs")));
    peers.extend(hosts(
        ips.chain(nodes.iter().copied().filter(|_| services.is_empty())),
    ));
    let usual = ports(&["UDP", "TCP"], 53, 53);
    // OpenShift's pods listen at another port than their Service.
    let others = services.iter().filter_map(|service| {
        let mut service = service.clone();
        let ports = service["spec"]["ports"].as_array_mut()?;
        ports.retain(|port| port["port"] == 53 && port["targetPort"] != 53);
        let labels = service["spec"]["selector"].clone();
        Grant::of_pods(service.view().namespace(), &service, labels)
    });
    Grant::of_ports(peers, usual)
        .into_iter()
        .chain(others)
        .collect()
}

/// The part of the allowance that is the same for all namespaces of a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Common {
    grants: Vec<Grant>,
    /// The networks of all pods.
    pods: Vec<IpNet>,
    /// The networks that the operator has allowed, and the internet.
    networks: Vec<Peer>,
}

impl Common {
    /// `services` leads to the cluster's resolver and API. `gateway_namespace` is set if the
    /// gateway is a pod.
    pub(crate) fn new(
        (ranges, services): (&Ranges, Vec<Grant>),
        (tenancy, gateway_namespace): (&Tenancy, Option<&str>),
        reachable: &Reachable,
    ) -> Self {
        let pods = IpNet::aggregate(&ranges.pods.union(&ranges.seen).copied().collect());
        let nodes = ranges.nodes.iter().copied().map(IpNet::from);
        let own = pods.iter().chain(&ranges.services).copied().chain(nodes);
        let mut holes = IpNet::aggregate(&own.chain(networks(&NOT_PUBLIC)).collect());
        holes.extend(holes.clone().iter().filter_map(through_nat64));
        let internet = networks(&INTERNET).filter_map(|all| block(all, holes.clone()));
        let allowed = reachable.networks.iter().filter_map(|network| {
            let is_part = |range: &&IpNet| network.contains(*range) && !range.contains(network);
            let declared = IpNet::aggregate(&ranges.pods.iter().copied().collect());
            block(network.trunc(), declared.iter().filter(is_part).copied())
        });
        let networks = Vec::from_iter(internet.chain(allowed));
        let namespaces = reachable.namespaces.iter();
        let namespaces = namespaces.map(|name| Peer::Pods(name.clone(), Value::Null));
        let mut grants = vec![Grant {
            peers: networks.iter().cloned().chain(namespaces).collect(),
            ports: Vec::new(),
        }];
        grants.extend(services);
        let mut gateways = BTreeMap::<IpAddr, Vec<_>>::new();
        let is_needed = |(ip, _): &&Listener| !has(&networks, *ip) && !ip.is_loopback();
        for (ip, range) in tenancy
            .gateway
            .iter()
            .chain(&tenancy.published)
            .filter(is_needed)
        {
            let own = ports(&["TCP"], *range.start(), *range.end());
            let known = gateways.entry(*ip).or_default();
            known.extend(
                own.into_iter()
                    .filter(|port| !known.contains(port))
                    .collect::<Vec<_>>(),
            );
        }
        for (ip, ports) in gateways {
            let mut peers = hosts([ip]);
            // Cilium matches no pod by its address.
            let is_own = tenancy.gateway.iter().any(|(own, _)| *own == ip);
            let namespace = gateway_namespace.filter(|_| is_own);
            peers.extend(namespace.map(|name| Peer::Pods(name.to_owned(), Value::Null)));
            grants.push(Grant { peers, ports });
        }
        Self {
            grants,
            pods,
            networks,
        }
    }

    /// Whether a network without some parts has all pods of its address family.
    pub(super) fn covers_pods(&self, network: &IpNet, holes: &[IpNet]) -> bool {
        let is_related = |range: &&IpNet| range.addr().is_ipv4() == network.addr().is_ipv4();
        let is_covered =
            |range: &IpNet| network.contains(range) && !holes.iter().any(|it| overlap(it, range));
        let mut ranges = self.pods.iter().filter(is_related).peekable();
        match ranges.peek() {
            Some(_) => ranges.all(is_covered),
            None => self.pods.is_empty() && network.prefix_len() == 0 && holes.is_empty(),
        }
    }

    /// Whether all ports of an address may be reached.
    pub(crate) fn allows(&self, address: IpAddr) -> bool {
        has(&self.networks, address)
    }
}

fn has(networks: &[Peer], address: IpAddr) -> bool {
    networks.iter().any(|peer| {
        matches!(peer, Peer::Block(network, holes)
            if network.contains(&address) && !holes.iter().any(|hole| hole.contains(&address)))
    })
}

/// The addresses with which IPv6 clients reach an IPv4 network through NAT64.
fn through_nat64(network: &IpNet) -> Option<IpNet> {
    let IpNet::V4(network) = network else {
        return None;
    };
    (format!("64:ff9b::{}/{}", network.addr(), 96 + network.prefix_len()).parse()).ok()
}

/// What the pods of one closed namespace may reach.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Allowance {
    /// The namespace in the cluster.
    pub(super) place: String,
    own: Vec<Grant>,
    pub(crate) common: Arc<Common>,
}

impl Allowance {
    /// `offers` leads to the Services that other namespaces offer to this one.
    pub(crate) fn new(place: &str, offers: &[Grant], common: Arc<Common>) -> Self {
        let neighbours = Grant {
            peers: vec![Peer::Pods(place.to_owned(), json!({}))],
            ports: Vec::new(),
        };
        Self {
            place: place.to_owned(),
            own: [&[neighbours], offers].concat(),
            common,
        }
    }

    pub(super) fn grants(&self) -> impl Iterator<Item = &Grant> {
        self.own.iter().chain(&self.common.grants)
    }
}

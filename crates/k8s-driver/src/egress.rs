//! What the pods of a closed namespace may reach, as NetworkPolicies. Pure.
//!
//! Policies add up, so no policy can take back what another one allows. The site therefore writes
//! one that isolates all pods, gives its *allowance* to the pods that no other policy for egress
//! selects, and narrows the rules of those other policies to that allowance.

mod allowance;
mod selectors;
#[cfg(test)]
mod tests;

use ipnet::IpNet;
use k8s_openapi::api::networking::v1::{
    NetworkPolicyEgressRule, NetworkPolicyPeer, NetworkPolicyPort,
};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use krake_model::Viewed as _;
use krake_model::keys::{CLOSING_LABEL, EGRESS};
use krake_workload::{digest, list};
use serde::Deserialize as _;
use serde_json::{Value, json};

pub use self::allowance::Reachable;
pub(crate) use self::allowance::{Allowance, Common, Ranges, backends_of, resolvers};
use crate::movers::policies::POLICY;
use crate::movers::transfer_of;

/// The beginning of the names of a site's policies.
pub(crate) const OF_SITE: &str = "krake-site-";
/// The label that Kubernetes gives each namespace with its name.
const NAME: &str = "kubernetes.io/metadata.name";
/// The most rules that narrowing leaves in one policy.
const RULES_MAX: usize = 500;

/// A destination.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Peer {
    /// The pods with these labels in a namespace of the cluster.
    Pods(String, Value),
    /// A network without some of its parts.
    Block(IpNet, Vec<IpNet>),
}

/// A port, a range of ports, or the name of one.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Port {
    Numbers(i32, i32),
    Named(String),
}

const ALL_PORTS: Port = Port::Numbers(1, 65535);

/// Destinations that may be reached at some ports, each with its protocol. No ports means all.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Grant {
    peers: Vec<Peer>,
    ports: Vec<(String, Port)>,
}

/// A network without `holes`. `None` if nothing is left of it.
fn block(network: IpNet, holes: impl IntoIterator<Item = IpNet>) -> Option<Peer> {
    let mut holes = IpNet::aggregate(&Vec::from_iter(holes));
    let is_left = !holes.iter().any(|hole| hole.contains(&network));
    holes.retain(|hole| network.contains(hole));
    is_left.then_some(Peer::Block(network, holes))
}

fn overlap(a: &IpNet, b: &IpNet) -> bool {
    a.contains(b) || b.contains(a)
}

/// A selector with the requirements of both.
fn both(mut selector: Value, labels: &Value) -> Option<Value> {
    for (key, value) in labels.as_object().into_iter().flatten() {
        let own = &mut selector["matchLabels"][key];
        if !own.is_null() && own != value {
            return None;
        }
        *own = value.clone();
    }
    Some(selector)
}

impl Peer {
    fn json(&self) -> Value {
        match self {
            Self::Pods(namespace, labels) => json!({
                "namespaceSelector": {"matchLabels": {NAME: namespace}},
                "podSelector": both(json!({}), labels)}),
            Self::Block(network, holes) if holes.is_empty() => {
                json!({"ipBlock": {"cidr": network}})
            }
            Self::Block(network, holes) => json!({"ipBlock": {"cidr": network, "except": holes}}),
        }
    }

    /// The part of this destination that a peer of a user's rule has, too.
    fn within(&self, asked: &Asked, allowance: &Allowance) -> Option<Value> {
        match (self, asked) {
            (Self::Block(own, own_holes), Asked::Block(network, holes)) => {
                let smaller = if own.contains(network) { network } else { own };
                let holes = own_holes.iter().chain(holes).copied();
                Some(
                    block(*smaller, holes)
                        .filter(|_| overlap(own, network))?
                        .json(),
                )
            }
            // A selector cannot be cut to a part of the pods' addresses.
            (Self::Pods(..), Asked::Block(network, holes)) => {
                (allowance.common.covers_pods(network, holes)).then(|| self.json())
            }
            (Self::Pods(namespace, labels), Asked::Pods(namespaces, pods)) => {
                let namespaces = match namespaces {
                    Some(selector) => selector.clone(),
                    None if *namespace == allowance.place => json!({}),
                    None => return None,
                };
                Some(json!({
                    "namespaceSelector": both(namespaces, &json!({NAME: namespace}))?,
                    "podSelector": both(pods.clone(), labels)?}))
            }
            (Self::Block(..), Asked::Pods(..)) => None,
        }
    }
}

/// A peer of a user's rule.
enum Asked {
    /// The selectors of namespaces and of pods. Without the first, it means the policy's namespace.
    Pods(Option<Value>, Value),
    Block(IpNet, Vec<IpNet>),
}

impl Asked {
    fn read(peer: &NetworkPolicyPeer) -> Result<Self, String> {
        let network = |text: &String| {
            let read = text.parse::<IpNet>().map(|network| network.trunc());
            read.map_err(|_| format!("`{text:.64}` is no network, such as 203.0.113.0/24"))
        };
        match (&peer.ip_block, &peer.namespace_selector, &peer.pod_selector) {
            (Some(block), None, None) => {
                let holes = block.except.iter().flatten().map(network);
                Ok(Self::Block(
                    network(&block.cidr)?,
                    holes.collect::<Result<_, _>>()?,
                ))
            }
            (None, None, None) | (Some(_), ..) => {
                Err("each entry of `to` needs either `ipBlock` or selectors".to_owned())
            }
            (None, namespaces, pods) => Ok(Self::Pods(
                namespaces.as_ref().map(|selector| json!(selector)),
                json!(pods.clone().unwrap_or_default()),
            )),
        }
    }
}

fn port_of(port: &NetworkPolicyPort) -> (String, Port) {
    let numbers = match &port.port {
        None => ALL_PORTS,
        Some(IntOrString::Int(first)) => Port::Numbers(*first, port.end_port.unwrap_or(*first)),
        Some(IntOrString::String(name)) => Port::Named(name.clone()),
    };
    (
        port.protocol.as_deref().unwrap_or("TCP").to_owned(),
        numbers,
    )
}

fn rule(peers: Vec<Value>, ports: &[(String, Port)]) -> Option<Value> {
    let port = |(protocol, port): &(String, Port)| match port {
        _ if *port == ALL_PORTS => json!({"protocol": protocol}),
        Port::Named(name) => json!({"protocol": protocol, "port": name}),
        Port::Numbers(first, last) if first == last => json!({"protocol": protocol, "port": first}),
        Port::Numbers(first, last) => json!({"protocol": protocol, "port": first, "endPort": last}),
    };
    // A rule without peers would allow every destination.
    (!peers.is_empty()).then(|| match ports {
        [] => json!({"to": peers}),
        ports => json!({"to": peers, "ports": Value::from_iter(ports.iter().map(port))}),
    })
}

impl Grant {
    fn rule(&self) -> Option<Value> {
        rule(self.peers.iter().map(Peer::json).collect(), &self.ports)
    }

    /// The ports that both this grant and a user's rule have. `None` if there is no such port.
    fn ports_within(&self, asked: &[(String, Port)]) -> Option<Vec<(String, Port)>> {
        if self.ports.is_empty() || asked.is_empty() {
            return Some([&self.ports[..], asked].concat());
        }
        let has_pods = (self.peers.iter()).any(|peer| matches!(peer, Peer::Pods(..)));
        let shared = |(protocol, own): &(String, Port)| {
            let asked = asked.iter().filter(|(other, _)| other == protocol);
            let shared = asked.filter_map(|(_, asked)| match (own, asked) {
                (Port::Numbers(a, b), Port::Numbers(c, d)) => {
                    (a.max(c) <= b.min(d)).then(|| Port::Numbers(*a.max(c), *b.min(d)))
                }
                // Only the pod knows the number of a name. The site's port is the safe choice.
                _ => has_pods.then(|| own.clone()),
            });
            Vec::from_iter(shared.map(|port| (protocol.clone(), port)))
        };
        let mut ports = Vec::from_iter(self.ports.iter().flat_map(shared));
        ports.dedup();
        (!ports.is_empty()).then_some(ports)
    }
}

/// Whether a policy isolates the pods that it selects for egress.
fn is_for_egress(policy: &Value) -> bool {
    match list(&policy["spec"], "policyTypes") {
        [] => !list(&policy["spec"], "egress").is_empty(),
        types => types.contains(&"Egress".into()),
    }
}

/// Whether a policy is one with which a site closes a namespace.
pub(crate) fn is_of_site(policy: &Value) -> bool {
    policy.view().label(CLOSING_LABEL).is_some()
}

/// Gives a narrowed policy the rules of its user again.
pub(crate) fn widen(policy: &mut Value) {
    let annotations = policy.pointer_mut("/metadata/annotations");
    let noted = annotations.and_then(|all| all.as_object_mut()?.remove(EGRESS));
    if let Some(rules) = noted.and_then(|text| serde_json::from_str(text.as_str()?).ok()) {
        policy["spec"]["egress"] = rules;
    }
}

impl Allowance {
    /// Cuts the rules of a policy down to what the site allows, and notes them as they were.
    ///
    /// # Errors
    /// Why the rules cannot be read.
    pub(crate) fn narrow(&self, policy: &mut Value) -> Result<(), String> {
        let written = policy["spec"]["egress"].clone();
        let asked = Option::<Vec<NetworkPolicyEgressRule>>::deserialize(&written);
        let asked = asked
            .map_err(|error| error.to_string())?
            .unwrap_or_default();
        if asked.is_empty() {
            return Ok(());
        }
        let mut rules = Vec::new();
        for NetworkPolicyEgressRule { to, ports } in &asked {
            let to: Vec<Asked> =
                (to.iter().flatten().map(Asked::read)).collect::<Result<_, _>>()?;
            let ports = Vec::from_iter(ports.iter().flatten().map(port_of));
            let narrowed = self.grants().filter_map(|grant| {
                let shared = |own: &Peer| match &to[..] {
                    [] => vec![own.json()],
                    to => Vec::from_iter(to.iter().filter_map(|peer| own.within(peer, self))),
                };
                let mut peers = Vec::from_iter(grant.peers.iter().flat_map(shared));
                peers.dedup();
                rule(peers, &grant.ports_within(&ports)?)
            });
            for rule in narrowed {
                if rules.len() < RULES_MAX && !rules.contains(&rule) {
                    rules.push(rule);
                }
            }
        }
        if list(&policy["spec"], "policyTypes").is_empty() {
            // Kubernetes derives the types from the rules, of which none may be left.
            policy["spec"]["policyTypes"] = json!(["Ingress", "Egress"]);
        }
        policy["metadata"]["annotations"][EGRESS] = written.to_string().into();
        match (rules.is_empty(), &mut policy["spec"]) {
            (true, Value::Object(spec)) => drop(spec.remove("egress")),
            (_, spec) => spec["egress"] = rules.into(),
        }
        Ok(())
    }

    /// The policies of a site for a namespace that has the `present` ones, and whether they give
    /// the allowance to all pods that should have it. The one that isolates all pods comes last.
    pub(crate) fn policies(&self, site: &str, present: &[Value]) -> (Vec<Value>, bool) {
        let others = (present.iter())
            .filter(|it| is_for_egress(it) && !is_of_site(it) && transfer_of(it).is_none());
        let (rest, is_complete) = selectors::rest(others.map(|it| &it["spec"]["podSelector"]));
        let policy = |name: String, spec: Value| {
            let metadata = json!({"name": name, "labels": {CLOSING_LABEL: "true"}});
            json!({"apiVersion": POLICY.0, "kind": POLICY.1, "metadata": metadata, "spec": spec})
        };
        let rules = Value::from_iter(self.grants().filter_map(Grant::rule));
        let allowing = rest.into_iter().map(|pods| {
            let name = format!("{OF_SITE}{site}-{:.8}", digest(&pods));
            policy(
                name,
                json!({"podSelector": pods, "policyTypes": ["Egress"], "egress": rules}),
            )
        });
        let isolating = json!({"podSelector": {}, "policyTypes": ["Egress"]});
        let isolating = policy(format!("{OF_SITE}{site}"), isolating);
        (allowing.chain([isolating]).collect(), is_complete)
    }
}

//! The Services of an application, the policies that protect them, and the hosts that it names.

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine as _;
use krake_model::Viewed as _;
use krake_model::keys::OFFER;
use serde_json::Value;

use crate::encrypted::Note;
use crate::machines::{self, Machine};
use crate::offers::{self, PodNames};
use crate::{list, pods};

/// The `appProtocol` of a port that speaks HTTP/2 without TLS.
const H2C: &str = "kubernetes.io/h2c";
/// The most host names that are remembered of one application.
pub(crate) const NAMED_MAX: usize = 64;

type Labels = BTreeMap<String, String>;

/// A Service among the manifests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Service {
    /// Its name.
    pub name: String,
    /// Its TCP ports, each with its name.
    pub ports: Vec<(u16, String)>,
    /// The labels of each kind of pod that it selects. Empty if it has no selector.
    pub pods: Vec<Labels>,
    /// The value of [`OFFER`].
    pub offer: Option<bool>,
    /// The other namespaces whose pods may call it.
    pub offer_to: BTreeSet<String>,
    /// The pods that have their names below it.
    pub pod_names: PodNames,
    /// Whether it has to lead to its own pods while they run: a load balancer or an ingress
    /// controller sends clients to it, or it gives the pods of a StatefulSet their names.
    pub is_outward: bool,
    /// If it is headless, the port of the pods for each of its ports. Clients dial that one.
    pub direct_ports: Option<BTreeMap<u16, u16>>,
    /// The ports at which its pods speak HTTP/2 without TLS.
    pub h2c_ports: BTreeSet<u16>,
    /// Whether a client should stay with one pod.
    pub has_affinity: bool,
}

/// A NetworkPolicy that limits incoming connections.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Policy {
    /// Its name.
    pub name: String,
    /// Whether one of its rules admits all clients, at least at some ports.
    pub admits_anyone: bool,
    /// Whether it has rules, and all of them do. It then tells no callers apart.
    pub admits_all_alike: bool,
    selector: Value,
}

impl Policy {
    /// Whether it applies to a pod behind `service`.
    pub fn protects(&self, service: &Service) -> bool {
        let mut pods = service.pods.iter();
        pods.any(|labels| matches(&self.selector, labels))
    }
}

/// Whether a selector with `matchLabels` and `matchExpressions` selects these labels.
pub(crate) fn matches(selector: &Value, labels: &Labels) -> bool {
    let holds = |term: &Value| {
        let value = term["key"].as_str().and_then(|key| labels.get(key));
        let mut values = list(term, "values").iter();
        let is_among = value.is_some_and(|value| values.any(|one| one == value));
        match term["operator"].as_str() {
            Some("In") => is_among,
            Some("NotIn") => !is_among,
            Some("DoesNotExist") => value.is_none(),
            _ => value.is_some(),
        }
    };
    selects(&labels_in(&selector["matchLabels"]), labels)
        && list(selector, "matchExpressions").iter().all(holds)
}

/// The strings of a map of labels.
pub fn labels_in(map: &Value) -> Labels {
    let all = map.as_object().into_iter().flatten();
    all.filter_map(|(key, value)| Some((key.clone(), value.as_str()?.to_owned())))
        .collect()
}

/// Whether `labels` has all of `selector`.
pub fn selects(selector: &Labels, labels: &Labels) -> bool {
    selector
        .iter()
        .all(|(key, value)| labels.get(key) == Some(value))
}

/// The TCP ports of a Service's manifest, each with its entry.
pub fn tcp_ports(service: &Value) -> impl Iterator<Item = (u16, &Value)> {
    let ports = list(&service["spec"], "ports").iter();
    let tcp = ports.filter(|port| port["protocol"].as_str().is_none_or(|name| name == "TCP"));
    tcp.filter_map(|port| Some((u16::try_from(port["port"].as_u64()?).ok()?, port)))
}

fn of_kind<'a>(
    manifests: &'a [Value],
    api: &'a str,
    kind: &'a str,
) -> impl Iterator<Item = (&'a str, &'a Value)> {
    let found = manifests
        .iter()
        .filter(move |one| one["apiVersion"] == api && one["kind"] == kind);
    found.filter_map(|one| Some((one.view().try_name()?, one)))
}

/// The ports of a machine are a Service of its name.
fn of_machine(manifest: &Value) -> Option<Service> {
    let machine = machines::is_machine(manifest)
        .then(|| Machine::read(manifest))?
        .ok()?;
    let tcp = machine.ports.into_iter().filter(|port| !port.is_udp);
    let ports: Vec<(u16, String)> = tcp.map(|port| (port.port, port.name)).collect();
    let offer = manifest.view().annotation(OFFER);
    (!ports.is_empty()).then(|| Service {
        name: machine.name,
        ports,
        pods: vec![labels_in(&manifest["metadata"]["labels"])],
        offer: offer.and_then(|offer| offer.parse().ok()),
        offer_to: offers::namespaces(manifest).unwrap_or_default(),
        pod_names: PodNames::default(),
        is_outward: false,
        direct_ports: None,
        h2c_ports: BTreeSet::new(),
        has_affinity: false,
    })
}

/// The name of the Service that a manifest is, or that a machine gets.
pub fn name_of(manifest: &Value) -> Option<String> {
    let own = of_kind(std::slice::from_ref(manifest), "v1", "Service").next();
    own.map(|(name, _)| name.to_owned())
        .or_else(|| Some(of_machine(manifest)?.name))
}

/// The numbers of the named ports of containers.
fn named_ports(manifests: &[Value]) -> BTreeMap<&str, &Value> {
    let pods = manifests.iter().filter_map(pods::spec_in);
    let containers = pods.flat_map(|(_, pod)| list(pod, "containers"));
    let mut named = BTreeMap::new();
    for port in containers.flat_map(|container| list(container, "ports")) {
        if let Some(name) = port["name"].as_str() {
            named.entry(name).or_insert(&port["containerPort"]);
        }
    }
    named
}

/// The number of the `targetPort` in the entry of a Service's port.
fn target_port(entry: &Value, named: &BTreeMap<&str, &Value>) -> Option<u16> {
    let target = entry.get("targetPort")?;
    let named = || named.get(target.as_str()?)?.as_u64();
    u16::try_from(target.as_u64().or_else(named)?).ok()
}

/// The strings in the specs of objects that route requests. The names of Services are among them.
fn routed_names(manifests: &[Value]) -> BTreeSet<String> {
    let routes = manifests.iter().filter(|one| {
        let kind = one["kind"].as_str().unwrap_or_default();
        let parts = ["Ingress", "Route", "Proxy", "VirtualService"];
        parts.iter().any(|part| kind.contains(part))
    });
    let strings = |route: &Value| {
        let text = route["spec"].to_string();
        Vec::from_iter(text.split('"').map(str::to_owned))
    };
    routes.flat_map(strings).collect()
}

/// The Services among the manifests, and those of machines.
pub fn services(manifests: &[Value]) -> Vec<Service> {
    let templates = manifests.iter().filter_map(|manifest| {
        let (place, _) = pods::spec_in(manifest)?;
        let template = manifest.pointer(place.strip_suffix("/spec")?)?;
        Some(labels_in(&template["metadata"]["labels"]))
    });
    let templates: Vec<Labels> = templates.collect();
    let (ports, routed) = (named_ports(manifests), routed_names(manifests));
    let read = |(name, manifest): (&str, &Value)| {
        let selector = labels_in(&manifest["spec"]["selector"]);
        let selected = templates.iter().filter(|labels| selects(&selector, labels));
        let mut pods: Vec<Labels> = selected.cloned().collect();
        if selector.is_empty() || manifest["spec"]["type"] == "ExternalName" {
            pods.clear();
        } else if pods.is_empty() {
            // An operator creates them.
            pods.push(selector);
        }
        let named = |(number, port): (u16, &Value)| {
            (number, port["name"].as_str().unwrap_or_default().to_owned())
        };
        let offer = manifest.view().annotation(OFFER);
        let is_headless = manifest["spec"]["clusterIP"] == "None";
        let names_pods = |other: &Value| is_headless && other["spec"]["serviceName"] == name;
        let direct = |(port, entry)| (port, target_port(entry, &ports).unwrap_or(port));
        let h2c = tcp_ports(manifest).filter(|(_, port)| port["appProtocol"] == H2C);
        Service {
            h2c_ports: h2c.map(|(number, _)| number).collect(),
            has_affinity: manifest["spec"]["sessionAffinity"] == "ClientIP",
            direct_ports: is_headless.then(|| tcp_ports(manifest).map(direct).collect()),
            is_outward: matches!(
                manifest["spec"]["type"].as_str(),
                Some("LoadBalancer" | "NodePort")
            ) || !list(&manifest["spec"], "externalIPs").is_empty()
                || routed.contains(name)
                || manifests.iter().any(names_pods),
            name: name.to_owned(),
            ports: tcp_ports(manifest).map(named).collect(),
            pods,
            offer: offer.and_then(|offer| offer.parse().ok()),
            offer_to: offers::namespaces(manifest).unwrap_or_default(),
            pod_names: match is_headless {
                true => PodNames::of(name, manifests),
                false => PodNames::default(),
            },
        }
    };
    let services = of_kind(manifests, "v1", "Service").map(read);
    services
        .chain(manifests.iter().filter_map(of_machine))
        .collect()
}

/// The policies among the manifests that limit incoming connections.
pub fn policies(manifests: &[Value]) -> Vec<Policy> {
    let all = of_kind(manifests, "networking.k8s.io/v1", "NetworkPolicy");
    let limiting = all.filter(|(_, policy)| {
        let types = list(&policy["spec"], "policyTypes");
        types.is_empty() || types.contains(&"Ingress".into())
    });
    let read = |(name, policy): (&str, &Value)| Policy {
        name: name.to_owned(),
        admits_anyone: (list(&policy["spec"], "ingress").iter())
            .any(|rule| list(rule, "from").is_empty()),
        admits_all_alike: (list(&policy["spec"], "ingress").iter())
            .map(|rule| list(rule, "from").is_empty())
            .min()
            == Some(true),
        selector: policy["spec"]["podSelector"].clone(),
    };
    limiting.map(read).collect()
}

/// The hosts of the rules of an Ingress. `None` if the manifests have none of this name.
pub fn ingress_hosts(manifests: &[Value], name: &str) -> Option<Vec<String>> {
    let mut all = of_kind(manifests, "networking.k8s.io/v1", "Ingress");
    let rules = list(&all.find(|(own, _)| *own == name)?.1["spec"], "rules").iter();
    Some(
        rules
            .filter_map(|rule| Some(rule["host"].as_str()?.to_owned()))
            .collect(),
    )
}

/// The hosts of all Ingresses and other routes, and the Services that the Ingresses lead to.
pub fn ingress_ends(manifests: &[Value]) -> [BTreeSet<String>; 2] {
    let hosts = manifests.iter().flat_map(crate::hosts::of).collect();
    let services = ingress_backends(manifests).map(|(_, service, _)| service.to_owned());
    [hosts, services.collect()]
}

/// Each backend of each Ingress: the names of the Ingress and the Service, and the `port`.
pub fn ingress_backends(manifests: &[Value]) -> impl Iterator<Item = (&str, &str, &Value)> {
    of_kind(manifests, "networking.k8s.io/v1", "Ingress").flat_map(|(name, ingress)| {
        let rules = list(&ingress["spec"], "rules");
        let paths = rules.iter().flat_map(|rule| list(&rule["http"], "paths"));
        let backends = paths
            .map(|path| &path["backend"])
            .chain([&ingress["spec"]["defaultBackend"]]);
        backends.filter_map(move |one| {
            let service = &one["service"];
            Some((name, service["name"].as_str()?, &service["port"]))
        })
    })
}

/// The names that look like hosts of `namespace` in variables, arguments, ConfigMaps and Secrets.
pub fn named_hosts(manifests: &[Value], namespace: &str) -> BTreeSet<String> {
    let mut named = BTreeSet::new();
    settings(manifests, |key, text| {
        find_hosts(key, text, namespace, &mut named)
    });
    named
}

/// Calls `found` with the key and the text of each variable, command line, and entry of a ConfigMap
/// or Secret.
pub(crate) fn settings(manifests: &[Value], mut found: impl FnMut(&str, &str)) {
    for manifest in manifests {
        let is_secret = manifest["kind"] == "Secret";
        if let Some(note) = Note::of(manifest) {
            (note.services.iter()).for_each(|(key, text)| found(key, text));
        } else if is_secret || manifest["kind"] == "ConfigMap" {
            for field in ["data", "stringData"] {
                for (key, value) in manifest[field].as_object().into_iter().flatten() {
                    let mut text = value.as_str().unwrap_or_default().as_bytes().to_vec();
                    if is_secret && field == "data" {
                        let decoded = base64::engine::general_purpose::STANDARD.decode(&text);
                        text = decoded.unwrap_or_default();
                    }
                    found(key, &String::from_utf8_lossy(&text));
                }
            }
        }
        let pod = pods::spec_in(manifest).map_or(&Value::Null, |(_, pod)| pod);
        for container in list(pod, "containers")
            .iter()
            .chain(list(pod, "initContainers"))
        {
            for variable in list(container, "env") {
                let [name, value] = ["name", "value"].map(|key| variable[key].as_str());
                let (name, value) = (name.unwrap_or_default(), value.unwrap_or_default());
                found(name, value);
            }
            let words = list(container, "command")
                .iter()
                .chain(list(container, "args"));
            let words: Vec<&str> = words.filter_map(Value::as_str).collect();
            found("", &words.join(" "));
        }
    }
}

/// The end of a word that may announce a host, in lower case.
pub(crate) fn announcement(word: &str) -> String {
    /// The longest key of a ConfigMap. The word is read again for each option that follows it.
    const BYTES_MAX: usize = 253;
    word[word.floor_char_boundary(word.len().saturating_sub(BYTES_MAX))..].to_ascii_lowercase()
}

/// Adds the hosts in `text`, which is the value of `key`. A word alone says too little: it needs a
/// port, a URL around it, the namespace after it, or a word such as `host` before it.
fn find_hosts(key: &str, text: &str, namespace: &str, named: &mut BTreeSet<String>) {
    const ANNOUNCING: [&str; 7] = [
        "host", "server", "addr", "endpoint", "url", "service", "upstream",
    ];
    const CLIENTS: [&str; 5] = ["-h", "curl", "nc", "nslookup", "wget"];
    let is_part = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '.' | '_');
    let (mut before, mut at) = (key, 0);
    for piece in text.split_inclusive(|c| !is_part(c)) {
        let word = piece.trim_end_matches(|c| !is_part(c));
        let (ahead, behind) = (&text[..at], &text[at + word.len()..]);
        at += piece.len();
        if word.is_empty() || named.len() >= NAMED_MAX {
            continue;
        }
        let (name, domain) = word.split_once('.').unwrap_or((word, ""));
        let is_announced = || {
            let before = announcement(before);
            ANNOUNCING.iter().any(|sign| before.contains(sign)) || CLIENTS.contains(&&*before)
        };
        let port = behind.strip_prefix(':');
        let is_host = match domain.split('.').next().unwrap_or_default() {
            "" => {
                port.is_some_and(|port| port.starts_with(|c: char| c.is_ascii_digit()))
                    || ahead.ends_with("//")
                    || ahead.ends_with('@')
                    || is_announced()
            }
            next => next == namespace,
        };
        if is_host && krake_model::ids::is_dns_label(name) {
            named.insert(name.to_owned());
        }
        // An option does not part a program from its host.
        if !word.starts_with('-') || word == "-h" || word.starts_with("--") {
            before = word;
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn hosts_are_found_as_people_write_them() {
        for (key, text, expected) in [
            ("DB_HOST", "db", "db"),
            ("X", "db:5432", "db"),
            ("X", "postgres://anna:secret@db/shop", "anna db"),
            ("X", "db.shop.svc.cluster.local", "db"),
            ("X", "db.other.svc db.example.org:80", ""),
            ("", "psql -h db -U anna", "db"),
            ("", "wget -qO- store/stock", "store"),
            ("app.ini", "größe = 1\nhost = db\nname = web", "db"),
            ("TIER", "db", ""),
        ] {
            let mut named = BTreeSet::new();
            find_hosts(key, text, "shop", &mut named);
            assert_eq!(Vec::from_iter(named).join(" "), expected, "{text}");
        }
        let secret = json!({"kind": "Secret", "data": {"a": "cmVkaXM6Ly9jYWNoZQ=="}});
        assert!(named_hosts(&[secret], "shop").contains("cache"));
    }

    #[test]
    fn clients_of_a_headless_service_dial_the_ports_of_its_pods() {
        let ports =
            json!([{"port": 1}, {"port": 2, "targetPort": 20}, {"port": 3, "targetPort": "sql"}]);
        let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "db"},
            "spec": {"clusterIP": "None", "selector": {"app": "db"}, "ports": ports}});
        let container = json!({"ports": [{"name": "sql", "containerPort": 30}]});
        let set = json!({"apiVersion": "apps/v1", "kind": "StatefulSet",
            "spec": {"serviceName": "db", "template": {"spec": {"containers": [container]}}}});
        let db = services(&[service, set]).remove(0);
        assert_eq!(db.direct_ports, Some([(1, 1), (2, 20), (3, 30)].into()));
        assert!(db.is_outward);
    }

    #[test]
    fn a_policy_protects_the_services_of_the_pods_that_it_selects() {
        let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "db"},
            "spec": {"selector": {"app": "db"}, "ports": [{"port": 53, "protocol": "UDP"}, {"port": 5432}]}});
        let pods = json!({"apiVersion": "apps/v1", "kind": "Deployment", "spec": {"template": {
            "metadata": {"labels": {"app": "db", "tier": "data"}}, "spec": {"containers": []}}}});
        let [db] = &services(&[service, pods])[..] else {
            panic!()
        };
        assert_eq!(db.ports, [(5432, String::new())]);
        let term = |operator| json!({"matchExpressions": [{"key": "tier", "operator": operator, "values": ["data"]}]});
        for (spec, protects) in [
            (json!({"podSelector": {}}), true),
            (json!({"podSelector": {}, "policyTypes": ["Egress"]}), false),
            (
                json!({"podSelector": {"matchLabels": {"tier": "data"}}}),
                true,
            ),
            (
                json!({"podSelector": {"matchLabels": {"app": "web"}}}),
                false,
            ),
            (json!({"podSelector": term("In")}), true),
            (json!({"podSelector": term("NotIn")}), false),
        ] {
            let policy = json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
                "metadata": {"name": "p"}, "spec": spec});
            assert_eq!(
                policies(&[policy]).iter().any(|one| one.protects(db)),
                protects,
                "{spec}"
            );
        }
    }
}

//! Checks `spec.expose`, and fills in its defaults.

use std::time::Duration;

use krake_model::ApplicationSpec;
use krake_model::ids::is_dns_label;
use krake_model::traffic::{Expose, Protocol};
use krake_workload::patch::patched;
use krake_workload::possible::{COPIED_BYTES_MAX, Content};
use krake_workload::services::{Service, ingress_hosts, services};
use serde_json::Value;

use crate::FieldError;

/// The most entries of `spec.expose`, and the most hosts of each.
pub const EXPOSE_MAX: usize = 20;
/// How long an ingress controller gets to learn of a new copy. Traefik applies changes every two
/// seconds.
pub const CONTROLLER_TIME: Duration = Duration::from_secs(4);

/// One way into an application. An Ingress has two, for HTTP and for TLS.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entrance {
    /// The name of the Service or the Ingress.
    pub name: String,
    /// The port of the Service. `None` for an Ingress.
    pub port: Option<u16>,
    /// How gateways find it.
    pub protocol: Protocol,
    /// The host names of its user.
    pub hosts: Vec<String>,
    /// Whether gateways end TLS for it. `None`: those that can.
    pub https: Option<bool>,
    /// Whether they send clients from `http://` to `https://`. `None`: those with a certificate.
    pub redirect: Option<bool>,
}

/// The gateway that a backend has, or that an application needs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Gateway {
    /// No gateway.
    #[default]
    None,
    /// One that reaches Services.
    Services,
    /// One that also has an ingress controller for public use.
    Ingresses,
}

/// The gateway that an application needs at its site.
pub fn needed(spec: &ApplicationSpec) -> Gateway {
    let needs = spec.expose.iter().map(|entry| match entry.ingress {
        Some(_) => Gateway::Ingresses,
        None => Gateway::Services,
    });
    needs.max().unwrap_or_default()
}

/// The valid hosts that the entries name themselves, whether or not their objects exist.
pub fn hosts_of_entries(spec: &ApplicationSpec) -> impl Iterator<Item = String> {
    let all = spec.expose.iter().flat_map(|entry| &entry.hosts);
    all.filter(|host| is_host(host)).cloned()
}

/// Whether `name` is a host name with at least two labels, and no address.
pub fn is_host(name: &str) -> bool {
    let last = name.rsplit_once('.').map(|(_, last)| last);
    name.len() <= 253
        && name.split('.').all(is_dns_label)
        && last.is_some_and(|last| last.parse::<u64>().is_err())
}

/// The entrances of the valid entries, and the errors of the others.
pub fn entrances(spec: &ApplicationSpec) -> (Vec<Entrance>, Vec<FieldError>) {
    entrances_of(&spec.expose, &spec.source.manifests)
}

/// Like [`entrances`], for the manifests of one copy.
pub fn entrances_of(expose: &[Expose], manifests: &[Value]) -> (Vec<Entrance>, Vec<FieldError>) {
    let (mut all, mut errors) = (Vec::<Entrance>::new(), Vec::new());
    if expose.is_empty() {
        return (all, errors);
    }
    let services = services(manifests);
    for (index, entry) in expose.iter().enumerate().take(EXPOSE_MAX + 1) {
        let read = match index {
            EXPOSE_MAX => Err((
                "",
                format!("an application exposes at most {EXPOSE_MAX} entries"),
            )),
            _ => read(manifests, entry, &services).and_then(|new| distinct(&all, new)),
        };
        match read {
            Ok(new) => all.extend(new),
            Err((field, message)) => errors.push(FieldError {
                path: format!("spec.expose[{index}]{field}"),
                message,
            }),
        }
    }
    (all, errors)
}

/// The entries for a copy that runs earlier `manifests`, which were exposed by `former`.
///
/// The spec's entries count at once, so that a user can close a way in during a rollout. If one
/// names a Service, a port or an Ingress that the copy lacks, the entry before it stands in.
pub fn for_earlier(spec: &ApplicationSpec, manifests: &[Value], former: &[Expose]) -> Vec<Expose> {
    let ways = |entry: &Expose, manifests: &[Value]| {
        entrances_of(std::slice::from_ref(entry), manifests).0
    };
    let (newest, entries) = (&spec.source.manifests, spec.expose.iter().cloned());
    let (mut fitting, mut lacking): (Vec<Expose>, Vec<Expose>) =
        entries.partition(|entry| !ways(entry, manifests).is_empty());
    lacking.retain(|entry| !ways(entry, newest).is_empty());
    let follows = |old: &Expose, new: &Expose| {
        let (olds, news) = (ways(old, manifests), ways(new, newest));
        let mut pairs = olds
            .iter()
            .flat_map(|old| news.iter().map(move |new| (old, new)));
        pairs.any(|(old, new)| {
            old.protocol == new.protocol
                && (old.name == new.name || old.hosts.iter().any(|host| new.hosts.contains(host)))
        })
    };
    let mut former: Vec<&Expose> = former.iter().filter(|old| !fitting.contains(old)).collect();
    // Entries that share a name or a host are paired first. The rest may have been renamed.
    for is_renamed in [false, true] {
        lacking.retain(|new| {
            let found = former.iter().position(|old| match is_renamed {
                false => follows(old, new),
                true => ways(old, newest).is_empty(),
            });
            let Some(mut entry) = found.map(|at| former.remove(at).clone()) else {
                return true;
            };
            let mut hosts = match entry.service {
                Some(_) => ways(new, newest).remove(0).hosts,
                None => new.hosts.clone(),
            };
            hosts.retain(|host| !is_renamed || entry.hosts.contains(host));
            entry.hosts = hosts;
            if entry.service.is_some() && !is_renamed {
                (entry.https, entry.redirect) = (new.https, new.redirect);
            }
            fitting.push(entry);
            if !entrances_of(&fitting, manifests).1.is_empty() {
                fitting.pop();
            }
            false
        });
    }
    fitting
}

/// The manifests as each override of an Ingress leaves them, with the position of the override. A
/// patch replaces the rules as a whole, so a site has those of the manifests or of one of these.
fn overridden(spec: &ApplicationSpec) -> impl Iterator<Item = (usize, Vec<Value>)> {
    let is_read =
        !spec.expose.is_empty() && Content::of_spec(spec).copied_bytes() <= COPIED_BYTES_MAX;
    let entries = spec.overrides.iter().enumerate().filter(move |_| is_read);
    let entries = entries.filter(|(_, entry)| entry.patch["kind"] == "Ingress");
    entries.map(|(index, entry)| (index, patched(&spec.source.manifests, [&entry.patch])))
}

/// The entrances that a spec has at any site. One may come several times, with other hosts.
pub fn entrances_anywhere(spec: &ApplicationSpec) -> Vec<Entrance> {
    let others = overridden(spec).flat_map(|(_, all)| entrances_of(&spec.expose, &all).0);
    entrances(spec).0.into_iter().chain(others).collect()
}

/// The errors of `spec.expose`, and of the overrides that would break one of its entries.
pub fn errors(spec: &ApplicationSpec) -> Vec<FieldError> {
    let own = entrances(spec).1;
    let of_overrides = overridden(spec).filter_map(|(index, manifests)| {
        let mut errors = entrances_of(&spec.expose, &manifests).1.into_iter();
        let FieldError { path, message } = errors.find(|error| !own.contains(error))?;
        Some(FieldError {
            path: format!("spec.overrides[{index}].patch"),
            message: format!("does not fit {path}: {message}"),
        })
    });
    let all = own.iter().cloned().chain(of_overrides);
    all.filter(|error| !is_awaited(spec, error)).collect()
}

/// Whether an entry only waits for a plain object. These come and go without a write of the spec.
fn is_awaited(spec: &ApplicationSpec, error: &FieldError) -> bool {
    let field = error.path.rsplit('.').next();
    spec.source.namespace.is_some() && matches!(field, Some("service" | "ingress" | "port"))
}

/// A field of an entry, and what is wrong with it.
type Wrong = (&'static str, String);

fn distinct(known: &[Entrance], new: Vec<Entrance>) -> Result<Vec<Entrance>, Wrong> {
    for (new, known) in new
        .iter()
        .flat_map(|new| known.iter().map(move |known| (new, known)))
    {
        let shared = match new.protocol {
            protocol if protocol != known.protocol => None,
            Protocol::Tcp => {
                (new.port == known.port && new.name == known.name).then_some(&new.name)
            }
            _ if new.name == known.name => Some(&new.name),
            _ => new.hosts.iter().find(|host| known.hosts.contains(host)),
        };
        if let Some(name) = shared {
            let protocol = new.protocol;
            return Err((
                "",
                format!(
                    "`{name}` is exposed twice for {protocol}: a name leads to one port. Use `protocol: tcp` or a second Service for another port"
                ),
            ));
        }
    }
    Ok(new)
}

fn read(manifests: &[Value], entry: &Expose, services: &[Service]) -> Result<Vec<Entrance>, Wrong> {
    let mut hosts = entry.hosts.clone();
    let (name, ways) = match (&entry.service, &entry.ingress) {
        (Some(name), None) => {
            let (port, protocol) = port_of(name, entry, services)?;
            (name, vec![(Some(port), protocol)])
        }
        (None, Some(_)) if entry.port.is_some() || entry.protocol.is_some() => {
            return Err((
                "",
                "an Ingress takes HTTP and TLS: leave `port` and `protocol` out".to_owned(),
            ));
        }
        (None, Some(name)) => {
            let own = ingress_hosts(manifests, name).filter(|_| is_dns_label(name));
            let missing = || {
                format!(
                    "the manifests have no Ingress `{}`, or its name has a dot",
                    name.escape_debug()
                )
            };
            hosts.extend(own.ok_or_else(|| (".ingress", missing()))?);
            (name, vec![(None, Protocol::Http), (None, Protocol::Tls)])
        }
        _ => {
            return Err((
                "",
                "must have either `service` or `ingress`, such as {service: shop, port: 80}"
                    .to_owned(),
            ));
        }
    };
    hosts.sort();
    hosts.dedup();
    if let Some(host) = hosts.iter().find(|host| !is_host(host)) {
        return Err((
            ".hosts",
            format!(
                "`{}` is not a host name such as www.example.org: write it in lower case, without scheme, port or wildcard",
                host.escape_debug()
            ),
        ));
    }
    if hosts.len() > EXPOSE_MAX {
        return Err((".hosts", format!("an entry has at most {EXPOSE_MAX} hosts")));
    }
    let is_http = matches!(ways[..], [(Some(_), Protocol::Http)]);
    let mut wishes = [(".https", entry.https), (".redirect", entry.redirect)].into_iter();
    if let Some((field, _)) = wishes.find(|(_, wish)| *wish == Some(true) && !is_http) {
        let why = "is only for a Service with `protocol: http`: for other entries, the pods or the ingress controller terminate TLS";
        return Err((field, why.to_owned()));
    }
    let entrance = |(port, protocol)| Entrance {
        name: name.clone(),
        port,
        protocol,
        hosts: hosts.clone(),
        https: if is_http { entry.https } else { Some(false) },
        redirect: entry.redirect,
    };
    Ok(ways.into_iter().map(entrance).collect())
}

fn port_of(name: &str, entry: &Expose, services: &[Service]) -> Result<(u16, Protocol), Wrong> {
    let Some(service) = services.iter().find(|service| service.name == name) else {
        let known: Vec<&str> = services.iter().map(|service| &*service.name).collect();
        let known = if known.is_empty() {
            "none".to_owned()
        } else {
            known.join(", ")
        };
        return Err((
            ".service",
            format!(
                "the manifests have no Service `{}`; they have {known}",
                name.escape_debug()
            ),
        ));
    };
    if service.pods.is_empty() {
        return Err((
            ".service",
            format!(
                "Service `{name}` has no selector, and gateways lead only to the pods that a Service selects"
            ),
        ));
    }
    let found = match (entry.port, &service.ports[..]) {
        (None, [only]) => Some(only),
        (port, ports) => ports.iter().find(|(own, _)| Some(*own) == port),
    };
    let Some((port, label)) = found else {
        let ports: Vec<String> = service
            .ports
            .iter()
            .map(|(port, _)| port.to_string())
            .collect();
        return Err((
            ".port",
            format!(
                "must be one of the TCP ports of Service `{name}`: [{}]",
                ports.join(", ")
            ),
        ));
    };
    let is_tls = matches!(port, 443 | 8443) || label == "https";
    Ok((
        *port,
        entry.protocol.unwrap_or(if is_tls {
            Protocol::Tls
        } else {
            Protocol::Http
        }),
    ))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use serde_json::{Value, json};

    use super::*;

    fn exposing(expose: &Value) -> (Vec<Entrance>, Vec<FieldError>) {
        let service = |name, spec| json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec});
        let manifests = json!([
            service("shop", json!({"selector": {"a": "b"}, "ports": [{"port": 80}, {"port": 443}]})),
            service("far", json!({"type": "ExternalName", "selector": {"a": "b"}, "ports": [{"port": 80}]})),
            {"apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "metadata": {"name": "door"},
                "spec": {"rules": [{"host": "a.example.org"}]}},
        ]);
        let spec = json!({"source": {"manifests": manifests}, "expose": expose});
        entrances(&serde_json::from_value(spec).unwrap())
    }

    #[test]
    fn protocols_and_hosts_follow_from_the_manifests() {
        let (all, errors) = exposing(&json!([
            {"service": "shop", "port": 80}, {"service": "shop", "port": 443}, {"ingress": "door"}]));
        assert_eq!(errors, []);
        let ways: Vec<_> = all.iter().map(|one| (one.port, one.protocol)).collect();
        let (http, tls) = (Protocol::Http, Protocol::Tls);
        assert_eq!(
            ways,
            [
                (Some(80), http),
                (Some(443), tls),
                (None, http),
                (None, tls)
            ]
        );
        assert_eq!(all[3].hosts, ["a.example.org"]);
    }

    #[test]
    fn a_wrong_entry_is_named_with_its_field() {
        let with_host = |host: &str| json!({"service": "shop", "port": 80, "hosts": [host]});
        for (entries, path, words) in [
            (json!([{}]), "[0]", "either"),
            (
                json!([{"service": "shpo"}]),
                "[0].service",
                "they have shop, far",
            ),
            (json!([{"service": "far"}]), "[0].service", "no selector"),
            (json!([{"service": "shop"}]), "[0].port", "[80, 443]"),
            (
                json!([{"ingress": "door", "redirect": true}]),
                "[0].redirect",
                "only for",
            ),
            (
                json!([{"service": "shop", "port": 443, "https": true}]),
                "[0].https",
                "only for",
            ),
            (json!([{"ingress": "gate"}]), "[0].ingress", "no Ingress"),
            (json!([with_host("*.example.org")]), "[0].hosts", "wildcard"),
            (
                json!([with_host("192.0.2.1")]),
                "[0].hosts",
                "not a host name",
            ),
            (
                json!([with_host("a.example.org"), {"ingress": "door"}]),
                "[1]",
                "twice",
            ),
        ] {
            let [error] = &exposing(&entries).1[..] else {
                panic!("{entries}")
            };
            assert_eq!(error.path, format!("spec.expose{path}"));
            assert!(error.message.contains(words), "{error:?}");
        }
    }

    /// A spec with Services that each have some ports.
    fn with_services(services: &[(&str, &[u16])], expose: &Value) -> ApplicationSpec {
        let service = |(name, ports): &(&str, &[u16])| {
            let ports = Value::from_iter(ports.iter().map(|port| json!({"port": port})));
            json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": {"selector": {"a": "b"}, "ports": ports}})
        };
        let manifests = Value::from_iter(services.iter().map(service));
        serde_json::from_value(json!({"source": {"manifests": manifests}, "expose": expose}))
            .unwrap()
    }

    #[test]
    fn an_earlier_revision_keeps_only_the_entries_whose_successors_it_cannot_serve() {
        let web = json!({"service": "web", "port": 80, "hosts": ["www.example.org"]});
        let (admin, api) = (json!({"service": "admin"}), json!({"service": "api"}));
        let before = with_services(&[("web", &[80]), ("admin", &[80])], &json!([web, admin]));
        let other_port = json!({"service": "web", "port": 81, "hosts": ["new.example.org"]});
        let stand_in = json!({"service": "web", "port": 80, "hosts": ["new.example.org"]});
        let same_host = json!({"service": "api", "hosts": ["www.example.org"]});
        let all: &[(&str, &[u16])] = &[("web", &[80, 81]), ("admin", &[80]), ("api", &[80])];
        for (services, expose, expected) in [
            (all, json!([other_port, admin]), json!([admin, stand_in])),
            (&all[..1], json!([other_port]), json!([stand_in])),
            (all, json!([same_host]), json!([web])),
            (
                &all[1..],
                json!([api]),
                json!([{"service": "web", "port": 80}]),
            ),
            (all, json!([web, api]), json!([web])),
            (&all[1..], json!([admin]), json!([admin])),
            (all, json!([]), json!([])),
        ] {
            let newest = with_services(services, &expose);
            let entries = for_earlier(&newest, &before.source.manifests, &before.expose);
            assert_eq!(json!(entries), expected, "{expose}");
        }
    }

    #[test]
    fn the_hosts_of_an_override_are_checked_like_those_of_the_manifests() {
        let with_host = |host: &str| -> ApplicationSpec {
            let ingress = |host: &str| json!({"apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "metadata": {"name": "door"}, "spec": {"rules": [{"host": host}]}});
            let spec = json!({"source": {"manifests": [ingress("a.example.org")]}, "expose": [{"ingress": "door"}],
                "overrides": [{"where": ["paris"], "patch": ingress(host)}]});
            serde_json::from_value(spec).unwrap()
        };
        let spec = with_host("b.example.org");
        let exposed = entrances_anywhere(&spec).into_iter();
        let exposed: BTreeSet<String> = exposed.flat_map(|one| one.hosts).collect();
        assert_eq!(Vec::from_iter(&exposed), ["a.example.org", "b.example.org"]);
        let named = krake_workload::hosts::anywhere(&Content::of_spec(&spec));
        assert_eq!((named, errors(&spec)), (exposed, vec![]));
        let wrong = errors(&with_host("*.example.org"));
        assert_eq!(wrong[0].path, "spec.overrides[0].patch");
    }
}

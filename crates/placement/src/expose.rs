//! Checks `spec.expose`, and fills in its defaults.

use krake_model::ApplicationSpec;
use krake_model::ids::is_dns_label;
use krake_model::traffic::{Expose, Protocol};
use krake_workload::services::{Service, ingress_hosts, services};

use crate::spec::FieldError;

/// The most entries of `spec.expose`, and the most hosts of each.
pub const EXPOSE_MAX: usize = 20;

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

/// Whether `name` is a host name with at least two labels, and no address.
pub fn is_host(name: &str) -> bool {
    let last = name.rsplit_once('.').map(|(_, last)| last);
    name.len() <= 253
        && name.split('.').all(is_dns_label)
        && last.is_some_and(|last| last.parse::<u64>().is_err())
}

/// The entrances of the valid entries, and the errors of the others.
pub fn entrances(spec: &ApplicationSpec) -> (Vec<Entrance>, Vec<FieldError>) {
    let (mut all, mut errors) = (Vec::<Entrance>::new(), Vec::new());
    if spec.expose.is_empty() {
        return (all, errors);
    }
    let services = services(&spec.source.manifests);
    for (index, entry) in spec.expose.iter().enumerate().take(EXPOSE_MAX + 1) {
        let read = match index {
            EXPOSE_MAX => Err((
                "",
                format!("an application exposes at most {EXPOSE_MAX} entries"),
            )),
            _ => read(spec, entry, &services).and_then(|new| distinct(&all, new)),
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

/// Whether an entry only waits for a plain object. These come and go without a write of the spec.
pub fn is_awaited(spec: &ApplicationSpec, error: &FieldError) -> bool {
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

fn read(
    spec: &ApplicationSpec,
    entry: &Expose,
    services: &[Service],
) -> Result<Vec<Entrance>, Wrong> {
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
            let own = ingress_hosts(&spec.source.manifests, name).filter(|_| is_dns_label(name));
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
    let entrance = |(port, protocol)| Entrance {
        name: name.clone(),
        port,
        protocol,
        hosts: hosts.clone(),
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
}

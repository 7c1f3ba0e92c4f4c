//! Tells the user of a plain Ingress how to publish it.

use std::collections::BTreeSet;
use std::slice;

use krake_model::plain::APP;
use krake_model::traffic::{Expose, Protocol};
use krake_workload::list;
use krake_workload::services::{ingress_hosts, tcp_ports};
use serde_json::Value;

use crate::expose::{Gateway, entrances_of};

/// The words that YAML does not read as text.
const KEYWORDS: [&str; 9] = ["false", "n", "no", "null", "off", "on", "true", "y", "yes"];

/// A name as YAML. It has no double quotes, because Helm prints those with a backslash.
fn yaml(name: &str) -> String {
    match KEYWORDS.contains(&name) || name.starts_with(|c: char| c.is_ascii_digit()) {
        true => format!("!!str {name}"),
        false => name.to_owned(),
    }
}

/// The entry that leads the hosts of an Ingress straight to its Service, if it has only one.
fn direct(ingress: &Value, services: &[Value]) -> Option<Expose> {
    let rules = list(&ingress["spec"], "rules").iter();
    let paths = rules.flat_map(|rule| list(&rule["http"], "paths"));
    let backends = paths.map(|path| &path["backend"]);
    let mut backends = backends.chain(ingress["spec"].get("defaultBackend"));
    let first = backends.next()?;
    let (name, wanted) = (&first["service"]["name"], &first["service"]["port"]);
    let service = services.iter().find(|one| one["metadata"]["name"] == *name);
    let by_name = || {
        let found = tcp_ports(service?).find(|(_, port)| port["name"] == wanted["name"]);
        Some(found?.0)
    };
    let number = wanted["number"].as_u64().and_then(|it| it.try_into().ok());
    let hosts = ingress_hosts(
        slice::from_ref(ingress),
        ingress["metadata"]["name"].as_str()?,
    )?;
    let entry = Expose {
        service: Some(name.as_str()?.to_owned()),
        port: Some(number.or_else(by_name)?),
        protocol: Some(Protocol::Http),
        hosts: BTreeSet::from_iter(hosts).into_iter().collect(),
        ..Expose::default()
    };
    backends.all(|other| other == first).then_some(entry)
}

/// The warning for an Ingress that no entry of `exposed` publishes. `services` are those of its
/// namespace, and `offered` is the most capable gateway of the federation.
pub fn advice(
    ingress: &Value,
    services: &[Value],
    exposed: &[Expose],
    offered: Gateway,
) -> Option<String> {
    let metadata = &ingress["metadata"];
    let (namespace, name) = (metadata["namespace"].as_str()?, metadata["name"].as_str()?);
    let hosts = ingress_hosts(slice::from_ref(ingress), name)?;
    let direct = direct(ingress, services);
    let is_service = |entry: &Expose| {
        let mut own = direct.iter();
        own.any(|own| own.service == entry.service)
    };
    let publishes = |entry: &Expose| {
        entry.ingress.as_deref() == Some(name)
            || is_service(entry) && hosts.iter().all(|host| entry.hosts.contains(host))
    };
    if exposed.iter().any(publishes) {
        return None;
    }
    let whole = Expose {
        ingress: Some(name.to_owned()),
        ..Expose::default()
    };
    if let Some(error) = entrances_of(&[whole], slice::from_ref(ingress)).1.first() {
        return Some(format!(
            "gateways cannot publish Ingress/{name}: {}",
            error.message
        ));
    }
    let is_free = offered == Gateway::Services && !exposed.iter().any(is_service);
    let whole = format!("ingress: {}", yaml(name));
    let (how, entry) = match direct.filter(|_| is_free) {
        Some(entry) => (
            "No gateway has an ingress controller, so publish its Service with HTTP instead, without the paths, TLS and annotations of the Ingress",
            format!(
                "service: {}, port: {}, protocol: http, hosts: [{}]",
                yaml(&entry.service?),
                entry.port?,
                entry.hosts.join(", ")
            ),
        ),
        None if offered == Gateway::Ingresses => ("To publish it", whole),
        None => (
            "First a site's operator has to set `ingress_http` of its gateway. Then publish it",
            whole,
        ),
    };
    Some(format!(
        "Ingress/{name} is not published through the gateways. {how}: kubectl patch applications.krake.dev {APP} -n {namespace} --type json -p '[{{op: add, path: /spec/expose/-, value: {{{entry}}}}}]'"
    ))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn ingress(name: &str, host: &str, services: &[&str]) -> Value {
        let path = |name| json!({"backend": {"service": {"name": name, "port": {"name": "www"}}}});
        let paths = Vec::from_iter(services.iter().map(path));
        json!({"apiVersion": "networking.k8s.io/v1", "kind": "Ingress",
            "metadata": {"name": name, "namespace": "shop"},
            "spec": {"rules": [{"host": host, "http": {"paths": paths}}]}})
    }

    fn said(ingress: &Value, exposed: Value, offered: Gateway) -> String {
        let ports = json!([{"name": "metrics", "port": 9090}, {"name": "www", "port": 80}]);
        let service = json!({"metadata": {"name": "web"}, "spec": {"ports": ports}});
        let exposed: Vec<Expose> = serde_json::from_value(exposed).unwrap();
        advice(ingress, &[service], &exposed, offered).unwrap_or_default()
    }

    #[test]
    fn the_command_suits_the_gateways_of_the_federation() {
        let [one, two] = [&["web"][..], &["web", "api"]].map(|to| ingress("no", "a.org", to));
        let whole = "value: {ingress: !!str no}}]'";
        let direct = "value: {service: web, port: 80, protocol: http, hosts: [a.org]}}]'";
        for (ingress, offered, end, waits) in [
            (&one, Gateway::Ingresses, whole, false),
            (&one, Gateway::Services, direct, false),
            (&two, Gateway::Services, whole, true),
            (&one, Gateway::None, whole, true),
        ] {
            let text = said(ingress, json!([]), offered);
            assert!(text.ends_with(end), "{text}");
            assert_eq!(text.contains("operator"), waits, "{text}");
        }
    }

    #[test]
    fn there_is_no_command_for_an_ingress_that_is_published_or_cannot_be() {
        let own = ingress("shop", "a.org", &["web"]);
        for entry in [
            json!({"ingress": "shop"}),
            json!({"service": "web", "hosts": ["a.org"]}),
        ] {
            assert_eq!(said(&own, json!([entry]), Gateway::Ingresses), "");
        }
        let wildcard = ingress("shop", "*.a.org", &["web"]);
        let text = said(&wildcard, json!([]), Gateway::Ingresses);
        assert!(text.starts_with("gateways cannot publish"), "{text}");
    }
}

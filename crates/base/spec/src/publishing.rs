//! Tells the user of a plain Ingress, HTTPRoute or GRPCRoute how to publish it.

use std::collections::BTreeSet;
use std::slice;

use krake_model::Viewed as _;
use krake_model::traffic::{Expose, Protocol};
use krake_workload::list;
use krake_workload::services::{ingress_hosts, tcp_ports};
use serde_json::Value;

use crate::expose::{Gateway, entrances_of};

/// The entry that leads the hosts of an Ingress straight to its Service, if it has only one.
fn direct(ingress: &Value, services: &[Value]) -> Option<Expose> {
    let rules = list(&ingress["spec"], "rules").iter();
    let paths = rules.flat_map(|rule| list(&rule["http"], "paths"));
    let backends = paths.map(|path| &path["backend"]);
    let mut backends = backends.chain(ingress["spec"].get("defaultBackend"));
    let first = backends.next()?;
    let (name, wanted) = (&first["service"]["name"], &first["service"]["port"]);
    let service = services.iter().find(|one| one.view().name() == *name);
    let by_name = || {
        let found = tcp_ports(service?).find(|(_, port)| port["name"] == wanted["name"]);
        Some(found?.0)
    };
    let number = wanted["number"].as_u64().and_then(|it| it.try_into().ok());
    let hosts = ingress_hosts(slice::from_ref(ingress), ingress.view().try_name()?)?;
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
    let (namespace, name) = (ingress.view().try_namespace()?, ingress.view().try_name()?);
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
    let whole = format!("ingress/{name} -n {namespace}");
    let (how, entry) = match direct.filter(|_| is_free) {
        Some(entry) => (
            "No gateway has an ingress controller, so publish its Service with HTTP instead, without the paths, TLS and annotations of the Ingress",
            arguments(&entry, namespace)?,
        ),
        None if offered == Gateway::Ingresses => ("To publish it", whole),
        None => (
            "First a site's operator has to set `ingress_http` of its gateway. Then publish it",
            whole,
        ),
    };
    Some(format!(
        "Ingress/{name} is not published through the gateways. {how}: krakectl expose {entry}"
    ))
}

/// The arguments of `krakectl expose` that publish the Service of an Ingress in its place.
pub fn instead_of(ingress: &Value, services: &[Value], namespace: &str) -> Option<String> {
    arguments(&direct(ingress, services)?, namespace)
}

/// The same for the entry of a Service.
fn arguments(entry: &Expose, namespace: &str) -> Option<String> {
    let (service, port) = (entry.service.as_ref()?, entry.port?);
    let hosts = String::from_iter(entry.hosts.iter().map(|host| format!(" --host {host}")));
    Some(format!(
        "service/{service} -n {namespace} --port {port} --protocol http{hosts}"
    ))
}

/// The warning for a route of the Gateway API whose Service no entry of `exposed` publishes.
pub fn route_advice(route: &Value, exposed: &[Expose]) -> Option<String> {
    let rules = list(&route["spec"], "rules").iter();
    let backends = rules.flat_map(|rule| list(rule, "backendRefs"));
    let mut services = backends.filter(|one| one.get("kind").is_none_or(|kind| kind == "Service"));
    let first = services.next()?;
    let hosts = list(&route["spec"], "hostnames")
        .iter()
        .filter_map(Value::as_str);
    let entry = Expose {
        service: Some(first["name"].as_str()?.to_owned()),
        port: first["port"].as_u64().and_then(|it| it.try_into().ok()),
        hosts: hosts
            .filter(|host| !host.starts_with('*'))
            .map(str::to_owned)
            .collect(),
        ..Expose::default()
    };
    let publishes = |other: &Expose| {
        other.service == entry.service && entry.hosts.iter().all(|host| other.hosts.contains(host))
    };
    if exposed.iter().any(publishes) {
        return None;
    }
    let which = match services.all(|other| other["name"] == first["name"]) {
        true => "its Service",
        false => "the first of its Services",
    };
    Some(format!(
        "{} is not published through the gateways, which do not read its matches and filters. To publish {which}: krakectl expose {}",
        krake_workload::title(route),
        arguments(&entry, route.view().try_namespace()?)?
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
        let whole = ": krakectl expose ingress/no -n shop";
        let direct = " service/web -n shop --port 80 --protocol http --host a.org";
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
    fn a_route_gets_the_command_for_its_service_until_that_is_published() {
        let route = json!({"kind": "HTTPRoute", "metadata": {"name": "www", "namespace": "shop"},
            "spec": {"hostnames": ["a.org", "*.b.org"], "rules": [{"backendRefs": [{"name": "web", "port": 80}]}]}});
        let said = |entries: Value| {
            route_advice(&route, &serde_json::from_value::<Vec<_>>(entries).unwrap())
        };
        let text = said(json!([{"service": "web"}])).unwrap();
        let end = "its Service: krakectl expose service/web -n shop --port 80 --protocol http --host a.org";
        assert!(text.ends_with(end), "{text}");
        assert_eq!(said(json!([{"service": "web", "hosts": ["a.org"]}])), None);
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

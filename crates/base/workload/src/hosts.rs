//! The host names for which objects ask an ingress controller. It merges those of all namespaces.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::list;
use crate::possible::Content;

/// The annotation with further hosts of an Ingress, for ingress-nginx.
pub(crate) const ALIASES: &str = "nginx.ingress.kubernetes.io/server-alias";

/// Begins a wildcard that stands for any number of labels.
pub const DEEP: &str = "**.";

/// Whether objects of a kind can name hosts.
pub fn is_routing(kind: &str) -> bool {
    matches!(
        kind,
        "Ingress"
            | "Route"
            | "Gateway"
            | "ListenerSet"
            | "XListenerSet"
            | "HTTPRoute"
            | "GRPCRoute"
            | "TLSRoute"
    )
}

fn is_of_gateway_api(object: &Value) -> bool {
    let version = object["apiVersion"].as_str().unwrap_or_default();
    version.starts_with("gateway.networking.")
}

/// Whether an object is an HTTPRoute or a GRPCRoute.
pub fn is_web_route(object: &Value) -> bool {
    is_of_gateway_api(object) && matches!(object["kind"].as_str(), Some("HTTPRoute" | "GRPCRoute"))
}

/// The hosts of an Ingress, of OpenShift's Route, or of an object of the Gateway API. A wildcard of
/// that API covers any number of labels, and is listed a second time with [`DEEP`].
pub fn of(object: &Value) -> BTreeSet<String> {
    if !object["kind"].as_str().is_some_and(is_routing) {
        return BTreeSet::new();
    }
    let spec = &object["spec"];
    let named = (list(spec, "rules").iter().map(|rule| &rule["host"]))
        .chain(list(spec, "tls").iter().flat_map(|tls| list(tls, "hosts")))
        .chain(list(spec, "listeners").iter().map(|one| &one["hostname"]))
        .chain(list(spec, "hostnames"))
        .chain([&spec["host"], &object["metadata"]["annotations"][ALIASES]]);
    let named = named.filter_map(Value::as_str);
    let named = named.flat_map(|hosts| hosts.split([',', ' ']));
    let wildcard = spec["host"].as_str().and_then(wildcard_over);
    let wildcard = wildcard.filter(|_| spec["wildcardPolicy"] == "Subdomain");
    named
        .chain(wildcard.as_deref())
        .map(|host| host.trim_end_matches('.').to_ascii_lowercase())
        .filter(|host| !host.is_empty())
        .flat_map(|host| {
            let domain = host
                .strip_prefix("*.")
                .filter(|_| is_of_gateway_api(object));
            let deep = domain.map(|domain| format!("{DEEP}{domain}"));
            deep.into_iter().chain([host])
        })
        .collect()
}

/// The hosts that a revision names at any site.
pub fn anywhere(content: &Content<'_>) -> BTreeSet<String> {
    let objects = content.objects(is_routing);
    objects.flat_map(|one| of(&one.object)).collect()
}

/// The wildcard that includes a host. As in an Ingress, `*` stands for one label.
pub fn wildcard_over(host: &str) -> Option<String> {
    Some(format!("*.{}", host.split_once('.')?.1))
}

/// All wildcards that include a host. One over a top-level domain covers a single label, so that it
/// cannot keep all other namespaces from their names.
pub fn wildcards_over(host: &str) -> impl Iterator<Item = String> {
    let domains = host.match_indices('.').map(|(dot, _)| &host[dot + 1..]);
    domains
        .filter(|domain| domain.contains('.'))
        .map(|domain| format!("{DEEP}{domain}"))
        .chain(wildcard_over(host))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_wildcard_of_the_gateway_api_covers_several_labels() {
        let listeners = json!({"apiVersion": "gateway.networking.k8s.io/v1", "kind": "ListenerSet",
            "spec": {"listeners": [{"hostname": "*.a.org"}]}});
        let ingress = json!({"kind": "Ingress", "spec": {"rules": [{"host": "*.a.org"}]}});
        let covers = |object, host| wildcards_over(host).any(|one| of(object).contains(&one));
        let hosts = ["a.org", "b.a.org", "c.b.a.org"];
        assert_eq!(
            hosts.map(|host| covers(&listeners, host)),
            [false, true, true]
        );
        assert_eq!(
            hosts.map(|host| covers(&ingress, host)),
            [false, true, false]
        );
    }

    #[test]
    fn hosts_are_found_wherever_a_controller_reads_them() {
        for (kind, spec, expected) in [
            (
                "Ingress",
                json!({"rules": [{"host": "A.org."}, {}]}),
                "a.org",
            ),
            ("Ingress", json!({"tls": [{"hosts": ["a.org"]}]}), "a.org"),
            ("HTTPRoute", json!({"hostnames": ["a.org"]}), "a.org"),
            (
                "Gateway",
                json!({"listeners": [{"hostname": "a.org"}]}),
                "a.org",
            ),
            (
                "Route",
                json!({"host": "b.a.org", "wildcardPolicy": "Subdomain"}),
                "*.a.org b.a.org",
            ),
            ("DestinationRule", json!({"host": "a.org"}), ""),
        ] {
            let hosts = Vec::from_iter(of(&json!({"kind": kind, "spec": spec})));
            assert_eq!(hosts.join(" "), expected, "{kind}");
        }
    }
}

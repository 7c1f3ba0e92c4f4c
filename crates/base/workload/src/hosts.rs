//! The host names for which objects ask an ingress controller. It merges those of all namespaces.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::list;
use crate::possible::Content;

/// The annotation with further hosts of an Ingress, for ingress-nginx.
pub(crate) const ALIASES: &str = "nginx.ingress.kubernetes.io/server-alias";

/// Whether objects of a kind can name hosts.
pub fn is_routing(kind: &str) -> bool {
    matches!(
        kind,
        "Ingress" | "Route" | "Gateway" | "HTTPRoute" | "GRPCRoute" | "TLSRoute"
    )
}

/// The hosts of an Ingress, of OpenShift's Route, or of an object of the Gateway API.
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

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

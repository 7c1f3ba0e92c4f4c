//! The address of an Ingress that gateways publish.

use krake_workload::list;
use serde_json::{Value, json};

use super::Namespace;
use super::copies::Seen;

/// The name in the zone that leads to an Ingress, or to a Service that has all of its hosts.
fn published<'a>(ingress: &Value, namespace: Namespace<'a>) -> Option<&'a str> {
    let (metadata, rules) = (&ingress["metadata"], list(&ingress["spec"], "rules"));
    let name = namespace.exposed.iter().find_map(|entry| {
        let has = |rule: &Value| list(entry, "hosts").contains(&rule["host"]);
        match entry["ingress"] == metadata["name"] {
            true => entry["ingress"].as_str(),
            false => entry["service"]
                .as_str()
                .filter(|_| !rules.is_empty() && rules.iter().all(has)),
        }
    })?;
    let prefix = format!("{name}.{}.", metadata["namespace"].as_str()?);
    let mut names = namespace.addresses.iter().map(String::as_str);
    names.find(|one| one.starts_with(&prefix) && !one.contains(':'))
}

/// Shows that name in place of the addresses of the sites, which change with each move.
pub(super) fn show(ingress: &mut Value, seen: &Seen<'_>, namespace: Namespace<'_>) {
    let is_from_site = seen.live.iter().any(|one| one.status.is_object());
    match published(ingress, namespace) {
        Some(name) => ingress["status"]["loadBalancer"] = json!({"ingress": [{"hostname": name}]}),
        None if !is_from_site && !ingress["status"].is_null() => {
            ingress["status"]["loadBalancer"] = json!({});
        }
        None => {}
    }
}

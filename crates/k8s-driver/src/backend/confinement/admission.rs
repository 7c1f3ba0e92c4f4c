//! Refuses the objects that would lead out of a closed namespace, past its NetworkPolicies.

use std::collections::BTreeSet;
use std::net::IpAddr;

use krake_driver::{BackendError, Code, Tenancy, Workload};
use krake_model::Viewed as _;
use krake_model::keys::{MACHINE_LABEL, UID_LABEL};
use krake_workload::hosts::{self, wildcards_over};
use krake_workload::{list, title};
use kube::api::ListParams;
use serde_json::Value;

use super::if_shown;
use crate::backend::Inner;
use crate::backend::objects::reference;
use crate::cluster::call;
use crate::egress::OF_SITE;
use crate::ledger::Ledger;
use crate::movers::policies::POLICY;

fn refused(manifest: &Value, why: &str) -> BackendError {
    BackendError::new(Code::Forbidden, format!("{} {why}", title(manifest)))
}

/// The addresses that an Endpoints object or an EndpointSlice lists.
fn endpoints(manifest: &Value) -> Vec<&Value> {
    match (manifest["apiVersion"].as_str(), manifest["kind"].as_str()) {
        (Some("v1"), Some("Endpoints")) => {
            let subsets = list(manifest, "subsets").iter();
            let all = subsets.flat_map(|it| [list(it, "addresses"), list(it, "notReadyAddresses")]);
            all.flatten().map(|address| &address["ip"]).collect()
        }
        (_, Some("EndpointSlice")) => (list(manifest, "endpoints")
            .iter()
            .flat_map(|it| list(it, "addresses")))
        .collect(),
        _ => Vec::new(),
    }
}

/// Whether a text appears anywhere in a value, as the name of a backend would.
fn mentions(value: &Value, name: &str) -> bool {
    match value {
        Value::Array(items) => items.iter().any(|item| mentions(item, name)),
        Value::Object(fields) => fields.values().any(|field| mentions(field, name)),
        other => other == name,
    }
}

/// Whether one of two hosts is the other, or a wildcard over it.
fn clash(a: &str, b: &str) -> bool {
    a == b || wildcards_over(a).any(|it| it == b) || wildcards_over(b).any(|it| it == a)
}

/// A host among those of a route that another namespace than `of` has proven. A wildcard may stay,
/// because the rule for the name itself wins.
fn taken<'a>(tenancy: &Tenancy, of: &str, named: &'a BTreeSet<String>) -> Option<&'a String> {
    (named.iter()).find(|host| tenancy.hosts.get(*host).is_some_and(|holder| holder != of))
}

/// Removes the rules of an Ingress for hosts that other namespaces have proven, if others remain.
fn drop_taken(tenancy: &Tenancy, of: &str, manifest: &mut Value) {
    let is_free = |host: &Value| {
        let holder = host.as_str().and_then(|host| tenancy.hosts.get(host));
        holder.is_none_or(|holder| holder == of)
    };
    let rules = list(&manifest["spec"], "rules");
    if manifest["kind"] != "Ingress" || !rules.iter().any(|rule| is_free(&rule["host"])) {
        return;
    }
    if let Some(Value::Array(rules)) = manifest.pointer_mut("/spec/rules") {
        rules.retain(|rule| is_free(&rule["host"]));
    }
    if let Some(Value::Array(all)) = manifest.pointer_mut("/spec/tls") {
        all.retain_mut(|tls| match tls.get_mut("hosts") {
            Some(Value::Array(hosts)) if !hosts.is_empty() => {
                hosts.retain(is_free);
                !hosts.is_empty()
            }
            _ => true,
        });
    }
}

fn is_external(manifest: &Value) -> bool {
    manifest["kind"] == "Service" && manifest["spec"]["type"] == "ExternalName"
}

impl Inner {
    /// Takes from an Ingress the hosts that other namespaces than `of` have proven.
    pub(in crate::backend) fn yield_hosts(&self, of: &str, manifest: &mut Value) {
        drop_taken(&self.confinement.tenancy(), of, manifest);
    }

    /// Checks a manifest against the confinement of its namespace.
    pub(in crate::backend) async fn admit_confined(
        &self,
        workload: &Workload,
        manifest: &Value,
    ) -> Result<(), BackendError> {
        let (of, place) = (&workload.app.namespace, self.place_of(workload));
        let kind = manifest["kind"].as_str().unwrap_or_default();
        if kind == POLICY.1 && manifest.view().name().starts_with(OF_SITE) {
            let why = "has a name that Krake uses for its own objects; rename it";
            return Err(refused(manifest, why));
        }
        let (tenancy, mut named) = (self.confinement.tenancy(), BTreeSet::new());
        if hosts::is_routing(kind) {
            let mut rest = manifest.clone();
            drop_taken(&tenancy, of, &mut rest);
            named = hosts::of(&rest);
        }
        if let Some(host) = taken(&tenancy, of, &named) {
            let why = format!("names {host}, which another namespace has proven");
            return Err(refused(manifest, &why));
        }
        if !self.confinement.is_closed(of, &place) {
            return Ok(());
        }
        if kind.ends_with(POLICY.1) && manifest["apiVersion"] != POLICY.0 {
            let why = "could open the namespace, and this site cannot narrow it; use a NetworkPolicy of networking.k8s.io";
            return Err(refused(manifest, why));
        }
        // An ingress controller dials these for its clients, and no policy of the namespace limits it.
        for address in endpoints(manifest) {
            let common = self.allowance(of, &place).await?.map(|it| it.common);
            let ip = address.as_str().and_then(|it| it.parse::<IpAddr>().ok());
            if !ip.zip(common).is_some_and(|(ip, common)| common.allows(ip)) {
                let why = format!(
                    "leads to {address}, which the namespace may not reach; the site's operator can add it to `reachable_networks`"
                );
                return Err(refused(manifest, &why));
            }
        }
        if hosts::is_routing(kind) || is_external(manifest) {
            self.admit_external_names(workload, &place, manifest)?;
        }
        named.retain(|host| tenancy.hosts.get(host) != Some(of));
        match named.is_empty() {
            true => Ok(()),
            false => self.admit_unproven(&place, manifest, &named).await,
        }
    }

    /// Refuses a route or a Service of the type ExternalName if one would lead to the other.
    fn admit_external_names(
        &self,
        workload: &Workload,
        place: &str,
        manifest: &Value,
    ) -> Result<(), BackendError> {
        let is_meant = |kind: &str| kind == "Service" || hosts::is_routing(kind);
        let neighbours = self.cache.containing(is_meant, place);
        let others = (neighbours.iter()).filter(|(uid, at, _)| at == place && *uid != workload.uid);
        for other in others.map(|(.., it)| it).chain(&workload.components) {
            let (route, service) = match is_external(manifest) {
                true => (other, manifest),
                false => (manifest, other),
            };
            if route["kind"].as_str().is_some_and(hosts::is_routing)
                && is_external(service)
                && mentions(&route["spec"], service.view().name())
            {
                let (route, service) = (title(route), title(service));
                let why = format!(
                    "would let the ingress controller dial any host, because {route} leads to {service} of the type ExternalName; lead it to a proxy in a pod"
                );
                return Err(refused(manifest, &why));
            }
        }
        Ok(())
    }

    /// Refuses a route if one of the site's own has one of these hosts.
    async fn admit_unproven(
        &self,
        place: &str,
        manifest: &Value,
        named: &BTreeSet<String>,
    ) -> Result<(), BackendError> {
        let [version, kind] =
            ["apiVersion", "kind"].map(|it| manifest[it].as_str().unwrap_or_default());
        let params = ListParams::default().labels(&format!("!{UID_LABEL}"));
        let (resource, _) = self.cluster.resource(version, kind).await?;
        let api = self.api(&resource, None);
        let listed = async {
            Ok(call(&resource.plural, api.list(&params.match_any()))
                .await?
                .items)
        };
        for found in if_shown(listed.await)? {
            // Controllers derive routes from those of users, such as cert-manager's solvers.
            let at = found.metadata.namespace.as_deref().unwrap_or_default();
            if at == place || self.used.lock().contains(at) {
                continue;
            }
            let mut route = serde_json::json!(found);
            (route["apiVersion"], route["kind"]) = (version.into(), kind.into());
            let theirs = hosts::of(&route);
            // A wildcard of the site is the fallback for names that have no route of their own.
            let is_theirs = |host: &&String| {
                (theirs.iter()).any(|it| it == *host || !it.starts_with('*') && clash(it, host))
            };
            if let Some(host) = named.iter().find(is_theirs) {
                let why = format!("names {host}, which the site uses itself");
                return Err(refused(manifest, &why));
            }
        }
        Ok(())
    }

    /// Deletes the routes that name a host which another namespace has proven. An ingress controller
    /// would merge them with those of that namespace. The next apply brings back their other hosts.
    pub(super) async fn remove_taken_routes(&self, tenancy: &Tenancy) -> Result<(), BackendError> {
        if tenancy.hosts.is_empty() {
            return Ok(());
        }
        for (uid, place, route) in self.cache.containing(hosts::is_routing, "") {
            let of = (self.known.lock().get(&uid)).map(|it| it.ledger.app.namespace.clone());
            if of.is_some_and(|of| taken(tenancy, &of, &hosts::of(&route)).is_some()) {
                self.remove_one(uid, &reference(&route)?, &place).await?;
            }
        }
        Ok(())
    }

    /// What closing its namespace would do to the objects of an application, besides its Roles.
    pub(super) fn effects_on(&self, ledger: &Ledger) -> Vec<String> {
        let effects = ledger.objects.iter().filter_map(|object| {
            let found = self.cache.get(ledger.uid, object, &ledger.namespace)?;
            let (app, spec) = (&ledger.app, &found["spec"]);
            let machine = spec["podSelector"]["matchLabels"][MACHINE_LABEL].as_str();
            let ports = list(&spec["ingress"][0], "ports").iter().map(|it| it["port"].to_string());
            if let Some(machine) = machine.filter(|_| spec["ingress"].is_array()) {
                let ports = Vec::from_iter(ports).join(", ");
                Some(format!("{app}: machine {machine} admits only the gateway and its namespace at the ports {ports}"))
            } else if object.kind == POLICY.1 && spec["egress"].is_array() {
                Some(format!("{app}: the rules for egress of {object} are narrowed"))
            } else {
                let host = spec["externalName"].as_str()?;
                Some(format!("{app}: {object} leads to {host}, which stays reachable only if it is public"))
            }
        });
        effects.collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_ingress_loses_only_the_hosts_that_another_namespace_has_proven() {
        let tenancy = Tenancy {
            hosts: [("a.org", "a"), ("b.org", "b")]
                .map(|(host, of)| (host.into(), of.into()))
                .into(),
            ..Tenancy::default()
        };
        let ingress = |hosts: &[&str]| {
            let rules = Vec::from_iter(hosts.iter().map(|host| json!({"host": host})));
            let tls = Vec::from_iter(hosts.iter().map(|host| json!({"hosts": [host]})));
            json!({"kind": "Ingress", "spec": {"rules": rules, "tls": tls}})
        };
        for (before, after) in [
            (&["a.org", "b.org", "*.org"][..], &["a.org", "*.org"][..]),
            (&["b.org"], &["b.org"]),
        ] {
            let mut manifest = ingress(before);
            drop_taken(&tenancy, "a", &mut manifest);
            assert_eq!(manifest, ingress(after));
            let is_refused = taken(&tenancy, "a", &hosts::of(&manifest)).is_some();
            assert_eq!(is_refused, after == ["b.org"]);
        }
    }
}

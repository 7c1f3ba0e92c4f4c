//! Who holds a public host name or port.
//!
//! Applications are in different shards, so each claim is a record of the meta group. `host/NAME`
//! belongs to a namespace, and `port/NUMBER` to a port of a Service, such as `default/db:5432`.

use std::collections::{BTreeMap, BTreeSet};

use krake_model::traffic::Protocol;

use crate::Directory;

/// The key of the claim to a host name.
pub fn of_host(host: &str) -> String {
    format!("host/{host}")
}

/// The name of a port of a Service.
pub(crate) fn service_port(namespace: &str, service: &str, port: u16) -> String {
    format!("{namespace}/{service}:{port}")
}

/// How the claims differ from what the applications need.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Differences {
    /// The claims that are missing, with their holders.
    pub missing: BTreeMap<String, String>,
    /// The keys of claims that no application needs.
    pub unused: BTreeSet<String>,
}

impl Directory {
    /// The reason why a namespace cannot have a host name, if there is one.
    pub fn refusal(&self, namespace: &str, host: &str) -> Option<String> {
        for zone in self.zones() {
            let below = host
                .strip_suffix(&zone)
                .and_then(|below| below.strip_suffix('.'));
            let is_foreign = |below: &str| match below.rsplit_once('.') {
                Some((_, owner)) => owner != namespace,
                None => self.gateways.contains_key(below),
            };
            if host == zone || below.is_some_and(is_foreign) {
                return Some(format!(
                    "{host} is in the federation's zone, where namespace {namespace} has the names that end in .{namespace}.{zone}"
                ));
            }
        }
        let holder = self.claims.get(&of_host(host));
        holder.is_some_and(|holder| holder != namespace).then(|| {
            format!("{host} belongs to another namespace, until no application there exposes it")
        })
    }

    /// Like [`Directory::refusal`], for a host name that a namespace is about to claim. An ingress
    /// controller merges the rules of all namespaces, so no other one may have a rule for it.
    pub fn new_refusal(&self, namespace: &str, host: &str) -> Option<String> {
        let others = self
            .namespaces
            .iter()
            .filter(|(other, _)| *other != namespace);
        let mut apps = others.flat_map(|(_, apps)| apps.values());
        let is_named = !self.claims.contains_key(&of_host(host)) && apps.any(|app| app.rules(host));
        let named = || {
            is_named.then(|| {
                format!("{host} belongs to another namespace, which has an Ingress for it")
            })
        };
        self.refusal(namespace, host).or_else(named)
    }

    /// The public port of each port of a Service that has one.
    pub(crate) fn public_ports(&self) -> BTreeMap<&str, u16> {
        let ports = self.claims.iter().filter_map(|(key, holder)| {
            Some((holder.as_str(), key.strip_prefix("port/")?.parse().ok()?))
        });
        ports.collect()
    }

    /// Compares the claims with the applications. New ports are the next free ones from `seed` on,
    /// so that the clients of a deleted application do not reach the next one.
    pub fn differences(&self, seed: u16) -> Differences {
        let ranges = self.gateways.values();
        let ranges: Vec<_> = ranges
            .filter_map(|one| one.announcement.tcp_ports.clone())
            .collect();
        let common = ranges.first().cloned().into_iter().flatten();
        let common = common.filter(|port| ranges.iter().all(|range| range.contains(port)));
        let mut free: Vec<String> = common.map(|port| format!("port/{port}")).collect();
        free.retain(|key| !self.claims.contains_key(key));
        let start = usize::from(seed) % free.len().max(1);
        free.rotate_left(start);
        let mut held: BTreeMap<String, String> = (self.public_ports().into_iter())
            .map(|(holder, port)| (holder.to_owned(), format!("port/{port}")))
            .collect();
        let mut differences = Differences {
            unused: self.claims.keys().cloned().collect(),
            ..Differences::default()
        };
        let mut need = |key: String, holder: &str| match self.claims.get(&key) {
            Some(known) if known == holder => drop(differences.unused.remove(&key)),
            Some(_) => {}
            None => drop(
                differences
                    .missing
                    .entry(key)
                    .or_insert_with(|| holder.to_owned()),
            ),
        };
        for (key, app) in self.apps() {
            // The API has admitted only the hosts of the spec. An earlier revision keeps those that
            // it has, and gets no others.
            let running = &app.offered.entrances;
            let kept = running.iter().flat_map(|entrance| &entrance.hosts);
            let kept = kept.filter(|host| self.claims.contains_key(&of_host(host)));
            for host in app.wished().flat_map(|one| &one.hosts).chain(kept) {
                need(of_host(host), &key.namespace);
            }
            let all = app.wished().chain(running);
            for entrance in all.filter(|one| one.protocol == Protocol::Tcp) {
                let holder =
                    service_port(&key.namespace, &entrance.name, entrance.port.unwrap_or(0));
                if let Some(port) = held.get(&holder).cloned().or_else(|| free.pop()) {
                    need(port.clone(), &holder);
                    held.insert(holder, port);
                }
            }
        }
        differences
    }
}

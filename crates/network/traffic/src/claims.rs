//! Who holds a public host name or port.
//!
//! Applications are in different shards, so each claim is a record of the meta group. `host/NAME`
//! belongs to a namespace, and `port/NUMBER` to a port of a Service, such as `default/db:5432`.
//! A host that needs a [proof](crate::proofs) has a claim only from before that rule.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use krake_model::AppKey;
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

/// Whether a namespace that holds so many public ports gets another one. It gets at most half of
/// those that the others have left, so some stay free for the next namespace.
const fn is_within_share(held: usize, free: usize) -> bool {
    held < free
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
        let holder = self.holder(host);
        for zone in self.zones() {
            let below = host
                .strip_suffix(&zone)
                .and_then(|below| below.strip_suffix('.'));
            let is_foreign = |below: &str| match below.rsplit_once('.') {
                Some((_, owner)) => owner != namespace,
                // These are the names of sites, also of those that join later. A namespace keeps
                // one that an earlier version has given it, until such a site joins.
                None => holder.is_none() || self.gateways.contains_key(below),
            };
            if host == zone || below.is_some_and(is_foreign) {
                return Some(format!(
                    "{host} is in the federation's zone, where namespace {namespace} has the names that end in .{namespace}.{zone}"
                ));
            }
        }
        holder.is_some_and(|holder| holder != namespace).then(|| {
            let until = match self.needs_proof(host) {
                true => format!(
                    "this one proves it: {}",
                    self.how_to_prove((namespace, "NAME"), host)
                ),
                false => "no application there exposes it".to_owned(),
            };
            format!("{host} belongs to another namespace, until {until}")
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
        // The sites remove such rules after a proof.
        let is_free = self.holder(host).is_none() && !self.needs_proof(host);
        let is_named = is_free && apps.any(|app| app.rules(host));
        let named = || {
            is_named.then(|| {
                format!(
                    "{host} belongs to another namespace, which has an Ingress or a route for it"
                )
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

    /// The keys of the public ports that all gateways have, and that are not claimed.
    fn free_ports(&self) -> Vec<String> {
        let ranges = self.gateways.values();
        let ranges: Vec<_> = ranges
            .filter_map(|one| one.announcement.tcp_ports.clone())
            .collect();
        let common = ranges.first().cloned().into_iter().flatten();
        let common = common.filter(|port| ranges.iter().all(|range| range.contains(port)));
        let keys = common.map(|port| format!("port/{port}"));
        keys.filter(|key| !self.claims.contains_key(key)).collect()
    }

    /// The number of public ports that each namespace holds.
    fn port_counts(&self) -> BTreeMap<String, usize> {
        let mut counts = BTreeMap::new();
        for (namespace, _) in self
            .public_ports()
            .keys()
            .filter_map(|one| one.split_once('/'))
        {
            *counts.entry(namespace.to_owned()).or_default() += 1;
        }
        counts
    }

    /// Why a namespace lacks a public port.
    pub(crate) fn why_no_port(&self, namespace: &str) -> String {
        let held = self.port_counts().get(namespace).copied().unwrap_or(0);
        match held > 0 && !is_within_share(held, self.free_ports().len()) {
            true => format!(
                "namespace {namespace} has its share of the public TCP ports ({held}); remove another `tcp` entry, use `http` or `tls`, or let the operators widen `gateway.tcp`"
            ),
            false => "all gateways with `gateway.tcp` need a free one in common".to_owned(),
        }
    }

    /// A warning if entries of an application will get no public port.
    pub(crate) fn portless(&self, key: &AppKey) -> Option<String> {
        let tcp = self
            .get(key)?
            .wished()
            .filter(|one| one.protocol == Protocol::Tcp);
        let mut wanted: BTreeSet<String> = tcp
            .map(|one| service_port(&key.namespace, &one.name, one.port.unwrap_or(0)))
            .collect();
        if wanted.is_empty() {
            return None;
        }
        let mut next = self.clone();
        Arc::make_mut(&mut next.claims).extend(self.differences(0).missing);
        let ports = next.public_ports();
        wanted.retain(|holder| !ports.contains_key(&**holder));
        let more = match wanted.len() {
            0 | 1 => String::new(),
            count => format!(" (nor do {} other entries)", count - 1),
        };
        let (_, first) = wanted.first()?.split_once('/')?;
        let why = next.why_no_port(&key.namespace);
        Some(format!("Service {first} gets no public port{more}: {why}"))
    }

    /// Compares the claims with the applications. New ports are the next free ones from `seed` on,
    /// so that the clients of a deleted application do not reach the next one.
    pub fn differences(&self, seed: u16) -> Differences {
        let (mut free, mut counts) = (self.free_ports(), self.port_counts());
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
            let is_claimed = |host: &&String| self.claims.contains_key(&of_host(host));
            let kept = kept.chain(&app.entry_hosts).filter(is_claimed);
            let wished = app.wished().flat_map(|one| &one.hosts);
            let wished = wished.filter(|host| is_claimed(host) || !self.needs_proof(host));
            for host in wished.chain(kept) {
                if !self.tenants.proofs.contains_key(host) {
                    need(of_host(host), &key.namespace);
                }
            }
            // An entry keeps its port between an uninstall and the next install.
            for entry in &app.awaited {
                let service = entry
                    .service
                    .as_ref()
                    .filter(|_| entry.protocol == Some(Protocol::Tcp));
                if let Some(prefix) = service.map(|name| format!("{}/{name}:", key.namespace)) {
                    for (holder, port) in held
                        .iter()
                        .filter(|(holder, _)| holder.starts_with(&prefix))
                    {
                        need(port.clone(), holder);
                    }
                }
            }
            let all = app.wished().chain(running);
            for entrance in all.filter(|one| one.protocol == Protocol::Tcp) {
                let holder =
                    service_port(&key.namespace, &entrance.name, entrance.port.unwrap_or(0));
                let new = || {
                    let count = counts.entry(key.namespace.clone()).or_default();
                    is_within_share(*count, free.len()).then(|| *count += 1)?;
                    free.pop()
                };
                if let Some(port) = held.get(&holder).cloned().or_else(new) {
                    need(port.clone(), &holder);
                    held.insert(holder, port);
                }
            }
        }
        differences
    }
}

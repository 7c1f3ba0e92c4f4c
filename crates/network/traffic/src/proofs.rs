//! Which namespace has proven a host name outside the federation's zone.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::Directory;
use crate::claims::of_host;

/// Before a host, it makes the name of the TXT record that proves it.
pub const TXT_LABEL: &str = "_krake.";

/// The record that a namespace has proven a host name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proof {
    /// The namespace.
    pub namespace: String,
    /// How it has done so.
    pub by: Evidence,
}

/// What a proof rests on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Evidence {
    /// A CNAME or a TXT record.
    Dns,
    /// An administrator's grant of the domain.
    Grant,
}

/// What DNS has about a host. A lookup that fails finds nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Found {
    /// The names along its chain of CNAMEs, in lower case and without the last dot.
    pub aliases: Vec<String>,
    /// Its TXT records at [`TXT_LABEL`].
    pub texts: Vec<String>,
}

/// Whether a host is a domain, or below it.
pub fn is_within(host: &str, domain: &str) -> bool {
    let rest = host.strip_suffix(domain);
    rest.is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
}

/// Whether a name leads to the client's own machine, wherever that is.
pub(crate) fn is_local(host: &str) -> bool {
    is_within(host, "localhost")
}

impl Directory {
    /// Whether gateways serve a host only after a proof.
    pub fn needs_proof(&self, host: &str) -> bool {
        let mut zones = (self.gateways.values()).filter_map(|it| it.announcement.zone.as_ref());
        self.tenants.are_apart && !is_local(host) && !zones.any(|zone| is_within(host, zone))
    }

    /// The namespace that has a host. A proof beats a claim.
    pub fn holder(&self, host: &str) -> Option<&String> {
        let proven = self.tenants.proofs.get(host).map(|proof| &proof.namespace);
        proven.or_else(|| self.claims.get(&of_host(host)))
    }

    fn proving_text(&self, namespace: &str) -> String {
        format!("krake-namespace={namespace}.{}", self.tenants.federation)
    }

    /// What a namespace can do to prove a host. `name` is that of its Service or Ingress.
    pub(crate) fn how_to_prove(&self, (namespace, name): (&str, &str), host: &str) -> String {
        let zone = self.zones().into_iter().next();
        let alias = zone.map(|zone| format!("`{host}. CNAME {name}.{namespace}.{zone}.` or "));
        format!(
            "add the DNS record {}`{TXT_LABEL}{host}. TXT \"{}\"`, or ask an administrator for `krakectl namespace grant {namespace} {host}`",
            alias.unwrap_or_default(),
            self.proving_text(namespace)
        )
    }

    /// Whether DNS gives a host to a namespace.
    fn names(&self, found: &Found, namespace: &str) -> bool {
        let zones = self.zones();
        let owner = found.aliases.iter().find_map(|alias| {
            let mut below = zones.iter().map(|zone| format!(".{zone}"));
            let below = below.find_map(|end| alias.strip_suffix(&end))?;
            Some(below.rsplit_once('.').map(|(_, owner)| owner))
        });
        owner.flatten() == Some(namespace) || found.texts.contains(&self.proving_text(namespace))
    }

    /// The hosts that need a proof, each with the namespaces that expose it.
    pub fn provable(&self) -> BTreeMap<String, BTreeSet<String>> {
        let mut all = BTreeMap::<_, BTreeSet<_>>::new();
        for (key, app) in self.apps() {
            let entrances = app.wished().chain(&app.offered.entrances);
            let hosts = entrances.flat_map(|it| &it.hosts).chain(&app.entry_hosts);
            for host in hosts.filter(|host| self.needs_proof(host)) {
                (all.entry(host.clone()).or_default()).insert(key.namespace.clone());
            }
        }
        all
    }

    /// Whether the holder of a proof has a rule for its host, exposed or not.
    pub fn is_ruled_by_holder(&self, host: &str) -> bool {
        let mut apps = self
            .holder(host)
            .into_iter()
            .flat_map(|it| self.apps_of(it));
        apps.any(|app| app.rules(host))
    }

    /// The proof that a host should have, which the namespaces `wanting` expose.
    ///
    /// DNS decides. Where it is silent, a recorded proof stands while its namespace uses the host.
    pub fn proof_of(&self, host: &str, wanting: &BTreeSet<String>, found: &Found) -> Option<Proof> {
        let proof = |namespace: &String, by| Proof {
            namespace: namespace.clone(),
            by,
        };
        let is_granted = |namespace: &String| {
            let mut domains = self.tenants.domains.get(namespace).into_iter().flatten();
            domains.any(|domain| is_within(host, domain))
        };
        let mut all = self.holder(host).into_iter().chain(wanting);
        if let Some(named) = all.find(|namespace| self.names(found, namespace)) {
            return Some(proof(named, Evidence::Dns));
        }
        let recorded = self.tenants.proofs.get(host);
        let stands = recorded.filter(|it| it.by == Evidence::Dns || is_granted(&it.namespace));
        let used = stands.filter(|it| wanting.contains(&it.namespace)).cloned();
        let granted = || wanting.iter().find(|namespace| is_granted(namespace));
        used.or_else(|| Some(proof(granted()?, Evidence::Grant)))
            .or_else(|| stands.cloned())
    }
}

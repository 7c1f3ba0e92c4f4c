//! What the catalog says about the namespaces as strangers to each other.

use std::collections::{BTreeMap, BTreeSet};

use krake_model::Timestamp;

use crate::proofs::Proof;

/// The settings of all namespaces and sites that keep them apart.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tenants {
    /// Whether the level of the federation closes namespaces, and asks for proofs of names.
    pub are_apart: bool,
    /// The namespaces that are older than that level.
    pub older: BTreeSet<String>,
    /// The sites that are older than it.
    pub older_sites: BTreeSet<String>,
    /// When the operators of sites have closed all namespaces.
    pub closed_at: BTreeMap<String, Timestamp>,
    /// The suspended namespaces, each with a sentence that says so.
    pub suspended: BTreeMap<String, String>,
    /// The level of the Pod Security Standards that the label of each Namespace asks for.
    pub pod_security: BTreeMap<String, String>,
    /// The domains that administrators have granted to each namespace.
    pub domains: BTreeMap<String, Vec<String>>,
    /// The constraints that administrators have set for each namespace.
    pub constraints: BTreeMap<String, Vec<String>>,
    /// The recorded proof of each host name.
    pub proofs: BTreeMap<String, Proof>,
    /// The start of the federation's id. It keeps a TXT record from counting in other federations.
    pub federation: String,
}

impl Tenants {
    /// Whether the gateway of this name sends the clients of a namespace to HTTPS by default.
    pub(crate) fn redirects(&self, gateway: &str, namespace: &str) -> bool {
        let is_its_site = |site: &String| {
            let rest = gateway.strip_prefix(site);
            rest.is_some_and(|rest| rest.is_empty() || rest.starts_with("--"))
        };
        self.are_apart
            && (!self.older.contains(namespace) || self.closed_at.keys().any(is_its_site))
    }
}

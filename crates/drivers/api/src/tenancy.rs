//! How a site keeps the namespaces of the federation apart.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::RangeInclusive;

use krake_model::Timestamp;

/// An address with TCP ports.
pub type Listener = (IpAddr, RangeInclusive<u16>);

/// What the catalog and the site's operator say about the namespaces. By default all are open.
///
/// The pods and machines of a *closed* namespace reach nothing of another namespace or of the site.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Tenancy {
    /// Whether the site closes namespaces.
    pub closes: bool,
    /// The namespaces that stay open, because they are older than that rule.
    pub older: BTreeSet<String>,
    /// When the operator has closed all. A namespace that was adopted later is open.
    pub closed_at: Option<Timestamp>,
    /// Whether pods get only the strict permissions, unless the operator has chosen others.
    pub is_strict: bool,
    /// The level of the Pod Security Standards that the label of each Namespace asks for.
    pub pod_security: BTreeMap<String, String>,
    /// The namespaces that must run nothing.
    pub suspended: BTreeSet<String>,
    /// Where the backend's pods reach its gateway.
    pub gateway: Vec<Listener>,
    /// The addresses from which that gateway may dial machines.
    pub gateway_sources: BTreeSet<IpAddr>,
    /// The public addresses of all gateways.
    pub published: Vec<Listener>,
    /// The namespace that has proven each host name.
    pub hosts: BTreeMap<String, String>,
}

impl Tenancy {
    /// Whether a namespace is closed. `adopted_at` says when this backend has adopted it.
    pub fn is_closed(&self, namespace: &str, adopted_at: Option<Timestamp>) -> bool {
        self.closes && !self.older.contains(namespace) && adopted_at <= self.closed_at
    }
}

/// What would change at a backend if its operator closed all namespaces.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Closing {
    /// The namespaces that are open there.
    pub open: BTreeSet<String>,
    /// Whether the permissions of pods would become strict.
    pub tightens_rights: bool,
    /// The Roles, ports and other objects that it affects, each as a sentence.
    pub effects: Vec<String>,
}

/// Whether a cluster enforces NetworkPolicies.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Enforcement {
    /// A policy has stopped a connection.
    Enforced,
    /// A pod has made a connection that its policy forbids.
    Ignored,
    /// It could not be tried, for this reason.
    Unknown(String),
}

//! What the user of a stream may see and do, by the same rights as its other requests.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher as _};

use krake_access::rbac::{ALL, Wanted};
use krake_access::roles::APPLICATIONS_OF_SITE;
use serde_json::{Value, json};

use crate::access::{Access, Caller};
use crate::kinds::GROUP;

/// Names of namespaces or sites for which a right holds. [`ALL`] stands for every name.
#[derive(Hash)]
pub(super) struct Names(BTreeSet<String>);

impl Names {
    /// `holds` is asked with an empty name for the right to all.
    fn of<'a>(known: impl Iterator<Item = &'a str>, holds: impl Fn(&str) -> bool) -> Self {
        Self(match holds("") {
            true => BTreeSet::from([ALL.to_owned()]),
            false => known
                .filter(|name| holds(name))
                .map(str::to_owned)
                .collect(),
        })
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.0.contains(ALL) || self.0.contains(name)
    }
}

pub(super) struct Scope {
    /// The namespaces whose applications the user may list.
    pub(super) namespaces: Names,
    /// The sites whose applications the user may list as their operator.
    pub(super) sites: Names,
    pub(super) reads_sites: bool,
    pub(super) reads_peers: bool,
    pub(super) reads_checks: bool,
    /// The user's name, and where the page offers actions.
    pub(super) user: Value,
}

impl Scope {
    pub(super) fn of(access: &Access, caller: &Caller, sites: &[&str]) -> Self {
        let grants = access.directory().policy.grants(&caller.principal);
        let may = |verb: &str, resource: &str, namespace: &str, name: &str| {
            caller.may(&Wanted::new(verb, GROUP, resource).of(namespace, name))
        };
        let namespaces = |verb| {
            let known = grants.iter().map(|grant| grant.namespace.as_str());
            Names::of(known, |namespace| may(verb, "applications", namespace, ""))
        };
        let sites =
            |verb, resource| Names::of(sites.iter().copied(), |site| may(verb, resource, "", site));
        let reads = |path| caller.may(&Wanted::new("get", "", path));
        Self {
            namespaces: namespaces("list"),
            sites: sites("list", APPLICATIONS_OF_SITE),
            reads_sites: may("list", "sites", "", ""),
            reads_peers: reads("/v1/consensus/peers"),
            reads_checks: reads("/v1/checks"),
            user: json!({
                "name": caller.principal.name,
                "edit": namespaces("patch").0,
                "sites": sites("patch", "sites").0,
            }),
        }
    }

    /// A number that changes when the user may see other rows.
    pub(super) fn digest(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        (&self.namespaces, &self.sites, self.reads_sites).hash(&mut hasher);
        hasher.finish()
    }
}

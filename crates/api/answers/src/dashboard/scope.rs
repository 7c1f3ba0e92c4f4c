//! What the user of a stream may see and do, by the same rights as its other requests.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher as _};

use krake_access::rbac::{ALL, Wanted};
use krake_access::roles::APPLICATIONS_OF_SITE;
use krake_model::kinds::KRAKE;

use super::event::User;

/// Names of namespaces or sites for which a right holds. [`ALL`] stands for every name.
#[derive(Hash)]
pub(super) struct Names(BTreeSet<String>);

impl Names {
    /// `holds` is asked with an empty name for the right to all.
    fn of(known: &[&str], holds: impl Fn(&str) -> bool) -> Self {
        Self(match holds("") {
            true => BTreeSet::from([ALL.to_owned()]),
            false => known
                .iter()
                .copied()
                .filter(|name| holds(name))
                .map(str::to_owned)
                .collect(),
        })
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.0.contains(ALL) || self.0.contains(name)
    }
}

/// The rights of a user that matter to a stream.
pub struct Scope {
    /// The namespaces whose applications the user may list.
    pub(super) namespaces: Names,
    /// The sites whose applications the user may list as their operator.
    pub(super) sites: Names,
    /// The namespaces whose plain Jobs the user may list.
    pub(super) jobs: Names,
    pub(super) reads_sites: bool,
    /// Whether the user may see the findings about the members of the groups.
    pub reads_peers: bool,
    /// Whether the user may see the findings of the checks.
    pub reads_checks: bool,
    pub(super) user: User,
}

impl Scope {
    /// `namespaces` are those in which the user has a role. `allows` checks one right.
    pub fn of(
        user: &str,
        namespaces: &[&str],
        sites: &[&str],
        allows: impl Fn(&Wanted) -> bool,
    ) -> Self {
        let may = |verb: &str, resource: &str, namespace: &str, name: &str| {
            allows(&Wanted::new(verb, KRAKE, resource).of(namespace, name))
        };
        let lists_jobs = |one: &str| allows(&Wanted::new("list", "batch", "jobs").of(one, ""));
        let jobs = Names::of(namespaces, lists_jobs);
        let namespaces = |verb| Names::of(namespaces, |one| may(verb, "applications", one, ""));
        let sites = |verb, resource| Names::of(sites, |site| may(verb, resource, "", site));
        let reads = |path| allows(&Wanted::new("get", "", path));
        Self {
            namespaces: namespaces("list"),
            sites: sites("list", APPLICATIONS_OF_SITE),
            jobs,
            reads_sites: may("list", "sites", "", ""),
            reads_peers: reads("/v1/consensus/peers"),
            reads_checks: reads("/v1/checks"),
            user: User {
                name: user.to_owned(),
                edit: namespaces("patch").0,
                sites: sites("patch", "sites").0,
            },
        }
    }

    /// A number that changes when the user may see other rows.
    pub(super) fn digest(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        (&self.namespaces, &self.sites, self.reads_sites).hash(&mut hasher);
        hasher.finish()
    }
}

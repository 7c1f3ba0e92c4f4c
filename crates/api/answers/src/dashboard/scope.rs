//! What the user of a stream may see and do, by the same rights as its other requests.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher as _};

use itertools::Itertools as _;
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

fn limits(namespaces: &Names, sites: &Names) -> Option<String> {
    if namespaces.0.contains(ALL) || sites.0.contains(ALL) {
        return None;
    }
    let places = [("in the namespace", namespaces), ("at the site", sites)].into_iter();
    let mut places = places.filter_map(|(words, Names(names))| {
        let plural = if names.len() > 1 { "s" } else { "" };
        (!names.is_empty()).then(|| format!("{words}{plural} {}", names.iter().join(", ")))
    });
    Some(match places.join(", and ").as_str() {
        "" => "you have no permission to list applications: ask an administrator for a role".into(),
        places => format!("your permissions cover only the applications and Jobs {places}"),
    })
}

/// The permissions of a user that decide which applications an answer has.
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
        let (listed, operated) = (namespaces("list"), sites("list", APPLICATIONS_OF_SITE));
        Self {
            jobs,
            reads_sites: may("list", "sites", "", ""),
            reads_peers: reads("/v1/consensus/peers"),
            reads_checks: reads("/v1/checks"),
            user: User {
                name: user.to_owned(),
                edit: namespaces("patch").0,
                sites: sites("patch", "sites").0,
                list: listed.0.clone(),
                limits: limits(&listed, &operated),
            },
            namespaces: listed,
            sites: operated,
        }
    }

    /// Whether the user may list the applications of a namespace, with their decisions.
    pub fn has_namespace(&self, namespace: &str) -> bool {
        self.namespaces.has(namespace)
    }

    /// Whether the user may list the applications at a site, as its operator.
    pub fn has_site(&self, site: &str) -> bool {
        self.sites.has(site)
    }

    /// Whether the user may list no applications at all.
    pub fn is_empty(&self) -> bool {
        self.namespaces.0.is_empty() && self.sites.0.is_empty()
    }

    /// The site of a user who may list only the applications of that site.
    pub fn only_site(&self) -> Option<&str> {
        let site = self.sites.0.iter().exactly_one().ok()?;
        (self.namespaces.0.is_empty() && site != ALL).then_some(site.as_str())
    }

    /// Says what an answer for this user covers. `None` if it covers everything.
    pub fn limits(&self) -> Option<&str> {
        self.user.limits.as_deref()
    }

    /// A number that changes when the user may see other rows.
    pub(super) fn digest(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        (&self.namespaces, &self.sites, self.reads_sites).hash(&mut hasher);
        hasher.finish()
    }
}

//! Reads what keeps namespaces apart: their age, their settings and their proofs.

use krake_consensus::Entry;
use krake_model::keys::{DOMAINS, SUSPENDED};
use krake_model::{Genesis, Viewed as _};
use krake_traffic::Tenants;
use krake_workload::jobs::JobSettings;
use serde_json::Value;

use crate::catalog::Catalog;
use crate::kinds::views;
use crate::{level, records};

/// The label with which a Namespace asks for a level of the Pod Security Standards.
pub const POD_SECURITY: &str = "pod-security.kubernetes.io/enforce";
/// How many characters of the federation's id a TXT record has.
const ID_LENGTH: usize = 16;

/// The keys that [`read`] depends on.
pub const PREFIXES: [&str; 4] = ["namespaces/", "sites/", records::PROOFS, level::KEY];

/// The domains that are granted to a Namespace.
pub fn domains(namespace: &Value) -> impl Iterator<Item = &str> {
    let text = namespace.view().annotation(DOMAINS).unwrap_or_default();
    text.split(',').map(str::trim).filter(|it| !it.is_empty())
}

/// The sentence that says that a Namespace is suspended.
pub fn suspension(namespace: &Value) -> Option<String> {
    let reason = match namespace.view().annotation(SUSPENDED)? {
        "false" => return None,
        "" | "true" => String::new(),
        reason => format!(" ({})", reason.escape_debug()),
    };
    let name = namespace.view().name();
    Some(format!("the namespace {name} is suspended{reason}"))
}

/// Like [`suspension`], for the namespace of this name in this node's replica.
pub fn suspension_of(catalog: &Catalog, namespace: &str) -> Option<String> {
    let (object, _) = catalog.read(&records::object("namespaces", "", namespace))?;
    suspension(&object).filter(|_| level::is_newest(catalog))
}

/// The constraints that an administrator has given a namespace, in this node's replica.
pub fn constraints_of(catalog: &Catalog, namespace: &str) -> Vec<String> {
    let found = catalog.read(&records::object("namespaces", "", namespace));
    let found = found.filter(|_| level::is_newest(catalog));
    found.map_or_else(Vec::new, |(object, _)| constraints(&object))
}

fn constraints(namespace: &Value) -> Vec<String> {
    let texts = JobSettings::of(namespace).require().into_iter();
    texts.map(str::to_owned).collect()
}

/// Reads this node's replica.
pub fn read(catalog: &Catalog, genesis: &Genesis) -> Tenants {
    let id = genesis.federation_id().map(|id| id.to_string());
    let mut tenants = Tenants {
        are_apart: level::is_newest(catalog),
        federation: id.unwrap_or_default().chars().take(ID_LENGTH).collect(),
        ..Tenants::default()
    };
    let since = catalog.entry(&records::closed_since()).map(|it| it.created);
    let is_older = |entry: &Entry| since.is_some_and(|since| entry.created < since);
    for (_, site, entry) in catalog.read_all(&records::objects("sites", "").view::<views::Site>()) {
        let name = site.metadata.name;
        if is_older(&entry) || !tenants.are_apart {
            tenants.older_sites.insert(name.clone());
        }
        tenants
            .closed_at
            .extend(site.spec.closed_at.map(|at| (name, at)));
    }
    if !tenants.are_apart {
        return tenants;
    }
    for (_, object, entry) in catalog.read_all(&records::objects("namespaces", "")) {
        let name = || object.view().name().to_owned();
        let (level, granted) = (object.view().label(POD_SECURITY), domains(&object));
        let granted = Vec::from_iter(granted.map(str::to_owned));
        tenants.older.extend(is_older(&entry).then(name));
        tenants
            .suspended
            .extend(suspension(&object).map(|why| (name(), why)));
        tenants
            .pod_security
            .extend(level.map(|level| (name(), level.to_owned())));
        tenants
            .domains
            .extend((!granted.is_empty()).then(|| (name(), granted)));
        let require = constraints(&object);
        tenants
            .constraints
            .extend((!require.is_empty()).then(|| (name(), require)));
    }
    let proofs = catalog.read_all(&records::proofs()).into_iter();
    let proofs = proofs.map(|(key, proof, _)| (key[records::PROOFS.len()..].to_owned(), proof));
    tenants.proofs = proofs.collect();
    tenants
}

//! Keeps the Secrets of an application unreadable at the sites that its constraints on `country` or
//! `operator` exclude. [`krake_seal::encryption`] and [`krake_seal::keyring`] have the rules.
//!
//! - [`store`]: clients read and write values in the clear, at any node
//! - [`holder`]: a node with the key encrypts and decrypts for the others
//! - [`keeper`]: passes the key on, and encrypts what was stored before the constraint
//! - [`recovery`]: the recovery key gives the key to other sites
//! - [`findings`]: Secrets that every site can read, or none

pub mod findings;
pub mod holder;
pub mod keeper;
pub mod recovery;
pub mod store;

use std::collections::BTreeSet;

use krake_consensus::Entry;
use krake_model::application::CopyRole;
use krake_model::plain::{APP, JOB_PREFIX};
use krake_model::{AppKey, GroupId, NodeId, Viewed as _};
use krake_node_catalog::catalog::{Catalog, parse};
use krake_node_catalog::records::{self, Assigned};
use krake_node_catalog::{level, tenants};
use krake_node_federation::federation::Federation;
use krake_seal::keyring::Recipients;
use krake_spec::residency::Residency;
use krake_workload::encrypted::Known;
use krake_workload::services;
use memchr::memmem;
use serde::Deserialize;
use serde_json::Value;

/// The public half of the recovery key, if the Secrets of a namespace can be encrypted. A seal
/// encrypts those of its namespace itself.
pub fn recovery_key(federation: &Federation, namespace: &str) -> Option<NodeId> {
    let catalog = &federation.catalog;
    let (key, _) = catalog.read(&records::recovery_key())?;
    let is_sealed = || federation.seals.holders(catalog, namespace).is_some();
    (level::is_newest(catalog) && !is_sealed()).then_some(key)
}

/// The fields of an Application that say where its data may be.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Constrained {
    spec: Spec,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Spec {
    placement: Option<Placement>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Placement {
    require: Vec<String>,
}

/// The constraints of an application and of its namespace. Without `written`, the stored
/// Application counts.
pub fn constraints(catalog: &Catalog, app: &AppKey, written: Option<&Value>) -> Vec<String> {
    let own = match written {
        Some(application) => Constrained::deserialize(application).ok(),
        None => (catalog.read(&records::app_key(app).view())).map(|(own, _)| own),
    };
    let mut all = own
        .unwrap_or_default()
        .spec
        .placement
        .unwrap_or_default()
        .require;
    all.extend(tenants::constraints_of(catalog, &app.namespace));
    all
}

/// The applications that use the key of `app`: itself, and the Jobs of plain objects.
fn users(catalog: &Catalog, app: &AppKey) -> Vec<AppKey> {
    let jobs = records::object_key("applications", &app.namespace, JOB_PREFIX);
    let jobs = (app.name == APP).then(|| catalog.list(catalog.group_of(app), &jobs));
    let jobs = jobs.into_iter().flatten();
    let jobs = jobs.filter_map(|(key, _)| records::app_of_key(&key));
    Vec::from_iter(jobs.chain([app.clone()]))
}

fn recipients(
    federation: &Federation,
    app: &AppKey,
    residency: &Residency,
    recovery: NodeId,
) -> anyhow::Result<Recipients> {
    let (catalog, mut slots) = (&federation.catalog, Vec::<Assigned>::new());
    for user in users(catalog, app) {
        let own = catalog.assignments(&user).map_err(anyhow::Error::msg)?;
        slots.extend(own.into_iter().map(|(_, slot, _)| slot));
    }
    let mut running = federation.allowed_sites(&Residency::default());
    // A copy that is being deleted needs no values, and a lost site never confirms the deletion.
    running.retain(|node, _| {
        let mut copies = slots.iter().filter_map(|slot| slot.copy_at(*node));
        copies.any(|copy| copy.role != CopyRole::Deleting)
    });
    Ok(Recipients {
        allowed: federation.allowed_sites(residency),
        running,
        recovery,
    })
}

/// Whether a record may have secret values. Most have none, and need no parsing.
fn may_have_secrets(entry: &Entry) -> bool {
    let signs = ["ecret", "ECRET", "stringData", "userData", "HeatStack"];
    (signs.iter()).any(|sign| memmem::find(&entry.value, sign.as_bytes()).is_some())
}

/// The records of one application that have manifests, the Application first.
fn records_of(catalog: &Catalog, app: &AppKey) -> Vec<(String, Entry)> {
    let group = catalog.group_of(app);
    let keys: [String; 2] = [
        records::app_key(app).into(),
        records::history_key(app).into(),
    ];
    let found = keys.map(|key| Some((catalog.get(group, &key)?, key)));
    let mut all = Vec::from_iter(found.into_iter().flatten().map(|(entry, key)| (key, entry)));
    all.extend(catalog.list(group, &records::bundle_key(app, "")));
    all
}

/// All records that the key of `app` is for: in one list for each application or plain Secret.
fn all_records(catalog: &Catalog, app: &AppKey) -> Vec<Vec<(String, Entry)>> {
    let plain =
        (app.name == APP).then(|| catalog.entries(&records::objects("secrets", &app.namespace)));
    let mut all = Vec::from_iter(plain.into_iter().flatten().map(|secret| vec![secret]));
    all.extend(
        users(catalog, app)
            .iter()
            .map(|user| records_of(catalog, user)),
    );
    all.retain(|own| own.iter().any(|(_, entry)| may_have_secrets(entry)));
    all
}

/// Whether the catalog has values of an application in the clear.
pub fn has_readable(catalog: &Catalog, app: &AppKey) -> bool {
    let mut all = all_records(catalog, app).into_iter().flatten();
    all.any(|(key, entry)| {
        parse(&key, &entry)
            .is_some_and(|record| !krake_seal::encryption::readable(&record).is_empty())
    })
}

/// The Services of a stored Application. Those of plain objects have records of their own.
fn services_of(key: &str, entry: &Entry) -> Vec<String> {
    let is_ordinary = records::app_of_key(key).is_some_and(|app| !app.is_plain());
    let application = is_ordinary.then(|| parse::<Value>(key, entry)).flatten();
    let manifests = application.as_ref().map_or(&[][..], |it| it.manifests());
    Vec::from_iter(manifests.iter().filter_map(services::name_of))
}

/// The names that a note may have. `written` are manifests that are not stored yet.
fn known(catalog: &Catalog, namespace: &str, written: &[Value]) -> Known {
    let names = |group, plural: &str, namespace: &str| {
        let all = catalog.list(group, &records::object_key(plural, namespace, ""));
        BTreeSet::from_iter(
            all.into_iter()
                .map(|(key, _)| records::object_names(&key).1),
        )
    };
    let home = catalog.group_of(&AppKey::new(namespace, APP));
    let mut found = names(home, "services", namespace);
    found.extend(written.iter().filter_map(services::name_of));
    for (key, entry) in catalog.entries(&records::objects("applications", namespace)) {
        found.extend(services_of(&key, &entry));
    }
    // A namespace needs no Namespace object.
    let mut namespaces = names(GroupId::META, "namespaces", "");
    for group in catalog.shard_groups() {
        namespaces.extend(catalog.namespaces_under(group, records::APPLICATIONS));
    }
    namespaces.insert(namespace.to_owned());
    Known {
        namespace: namespace.to_owned(),
        services: found,
        namespaces,
    }
}

/// What a user has to know who changes the constraints of an application.
pub(crate) fn warnings(
    federation: &Federation,
    old: Option<&Value>,
    object: &Value,
) -> Vec<String> {
    let (catalog, app) = (&federation.catalog, object.app_view().key());
    let residency = |application| Residency::parse(constraints(catalog, &app, Some(application)));
    let (before, after) = (old.map(residency), residency(object));
    let has_secrets = || {
        let is_stored = |own: &Vec<(String, Entry)>| own[0].0.starts_with(records::OBJECTS);
        krake_workload::secrets::has_secrets(object)
            || all_records(catalog, &app).iter().any(is_stored)
    };
    if after.is_empty()
        || before.as_ref() == Some(&after)
        || recovery_key(federation, &app.namespace).is_none()
    {
        return Vec::new();
    }
    let (has_secrets, allowed) = (has_secrets(), federation.allowed_sites(&after));
    let mut warnings = Vec::new();
    if let (1, Some(site)) = (allowed.len(), allowed.values().next())
        && (has_secrets || app.name == APP)
    {
        warnings.push(format!(
            "only {site} holds the key of the Secrets. While it is down, they cannot be read or changed, and after its loss only the federation's recovery key brings them back"
        ));
    }
    let mut seen = before
        .map(|before| federation.allowed_sites(&before))
        .unwrap_or_default();
    seen.retain(|node, _| !allowed.contains_key(node));
    if has_secrets && !allowed.is_empty() && !seen.is_empty() {
        warnings.push(format!(
            "the excluded sites have seen the present values of the Secrets ({}). Earlier backups have them, and so may the etcd of a cluster that has run the application. Change the values that they must not know",
            itertools::join(BTreeSet::from_iter(seen.into_values()), ", ")
        ));
    }
    warnings
}

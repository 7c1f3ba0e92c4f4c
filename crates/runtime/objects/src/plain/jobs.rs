//! The stored Jobs of a namespace. There may be thousands, so their notes are read without parsing.

use krake_workload::jobs::JobView;
use std::collections::BTreeSet;

use krake_consensus::Entry;
use krake_model::AppKey;
use krake_model::jobs::JobKind;
use krake_model::keys::{PLACED, SITE, SITES};
use krake_model::plain::app_of;
use krake_model::{GroupId, Timestamp, Viewed as _};
use krake_node_catalog::catalog::Catalog;
use krake_node_catalog::records;
use krake_node_federation::federation::Federation;
use krake_owner::world::World as _;
use krake_plain::batch::Placed;
use krake_plain::batch::array;
use krake_traffic::gateway_name;
use krake_workload::shipped::origin;
use memchr::{memchr, memmem};
use serde_json::Value;

/// The name of Kubernetes' own kind in keys.
pub const PLURAL: &str = JobKind::Job.plural();

/// The kind of the plain object with this key, if it is one that runs once.
pub fn kind_of(key: &str) -> Option<JobKind> {
    let (group, plural) = records::plain_resource(key)?;
    JobKind::ONCE.into_iter().find(|kind| {
        let own = kind
            .api_version()
            .split_once('/')
            .map_or("", |(group, _)| group);
        own == group && kind.plural().split('.').next() == Some(plural)
    })
}

/// The label of the Job with this key.
pub fn label_of(key: &str) -> String {
    kind_of(key)
        .unwrap_or(JobKind::Job)
        .label(key.rsplit('/').next().unwrap_or(key))
}

/// The key of the Job with this label.
pub fn key_of(namespace: &str, label: &str) -> String {
    let (kind, name) = JobKind::split(label);
    records::object_key(kind.plural(), namespace, name)
}

/// The value of an annotation that only the federation writes.
fn note<'a>(entry: &'a Entry, key: &str) -> Option<&'a str> {
    let begin = format!("\"{key}\":\"");
    let rest = &entry.value[memmem::find(&entry.value, begin.as_bytes())? + begin.len()..];
    str::from_utf8(&rest[..memchr(b'"', rest)?]).ok()
}

/// How the plain object with this key is placed, if it is a Job with such a note.
pub fn placed(key: &str, entry: &Entry) -> Option<Placed> {
    kind_of(key)?;
    Placed::read(note(entry, PLACED)?)
}

/// Whether it is a Job that is no part of its namespace's Application.
pub fn is_apart(key: &str, entry: &Entry) -> bool {
    placed(key, entry).is_some_and(|placed| placed.is_apart())
}

/// The site that runs a Job, or has run it.
pub fn site(entry: &Entry) -> Option<&str> {
    note(entry, SITE)
}

/// The sites that may have pods of a Job. One may be named twice.
pub fn sites(entry: &Entry) -> impl Iterator<Item = &str> {
    let earlier = note(entry, SITES).into_iter();
    earlier.flat_map(|all| all.split(',')).chain(site(entry))
}

/// The sites of an array that is split, with commas.
pub fn sites_of_array(entry: &Entry) -> Option<&str> {
    note(entry, SITES).filter(|_| note(entry, PLACED).and_then(Placed::read) == Some(Placed::Split))
}

/// The stored `batch/v1` Job behind a manifest, as this node's replica has it.
pub fn plain_job(catalog: &Catalog, namespace: &str, manifest: &Value) -> Option<Value> {
    let (job, _) = catalog.read(&records::object(PLURAL, namespace, manifest.view().name()))?;
    (origin(manifest)?.0 == job.view().uid()).then_some(job)
}

/// When the plain Job behind a manifest of this application was stored.
pub fn submitted(catalog: &Catalog, app: &AppKey, manifest: &Value) -> Option<Timestamp> {
    let job = JobView::job(manifest).filter(|_| app.is_plain())?;
    let entry = catalog.get(
        catalog.group_of(&app_of(&app.namespace)),
        &key_of(&app.namespace, &job.label()),
    )?;
    Some(entry.created.timestamp())
}

/// The plain objects of all kinds that run once, in the order of their keys. An empty `namespace`
/// stands for all in the shard.
pub fn entries_in(catalog: &Catalog, shard: GroupId, namespace: &str) -> Vec<(String, Entry)> {
    let mut prefixes = JobKind::ONCE.map(|kind| records::object_key(kind.plural(), namespace, ""));
    prefixes.sort();
    prefixes
        .iter()
        .flat_map(|prefix| catalog.list(shard, prefix))
        .collect()
}

/// The same for one namespace.
pub fn entries(catalog: &Catalog, namespace: &str) -> Vec<(String, Entry)> {
    entries_in(catalog, catalog.group_of(&app_of(namespace)), namespace)
}

/// Whether the Application of a Job has no site. Its status follows a new assignment with a delay.
pub(super) fn is_unassigned(catalog: &Catalog, app: &AppKey) -> bool {
    let slots = catalog.assignments(app);
    slots.is_ok_and(|all| all.iter().all(|(_, slot, _)| slot.copies.is_empty()))
}

/// Whether this site should keep the pods of a Job that has ended here, or was stopped here.
pub fn is_kept_here(federation: &Federation, (namespace, name): (&str, &str), uid: &str) -> bool {
    let catalog = &federation.catalog;
    let group = catalog.group_of(&app_of(namespace));
    let is_it = |entry: Entry| {
        memmem::find(&entry.value, uid.as_bytes()).is_some()
            // One of another kind without that note is not removed by the federation.
            && (JobKind::split(name).0 == JobKind::Job || note(&entry, PLACED).is_some())
            && (site(&entry).is_none() || sites(&entry).any(|site| site == &*federation.site))
    };
    let found = catalog.get(group, &key_of(namespace, name));
    // The plain object of a part goes at its end.
    let is_of_array = || {
        let array =
            array::array_of(name).and_then(|array| catalog.get(group, &key_of(namespace, array)));
        array.is_some_and(|array| {
            memmem::find(&array.value, array::uid_prefix(uid).as_bytes()).is_some()
        })
    };
    // A replica that has never heard of its leader may lack the Job (I11).
    catalog.staleness(group).age.is_none() || found.is_some_and(is_it) || is_of_array()
}

/// The sites at which all Services resolve that pods of a namespace may call, and the number of all
/// sites. `None` while this node does not know where the plain objects run that it has at `home`.
pub(super) fn resolving(
    federation: &Federation,
    namespace: &str,
    home: Option<&str>,
) -> Option<(Vec<String>, usize)> {
    let directory = federation.traffic.directory()?;
    let own = directory.get(&app_of(namespace));
    if home.is_some() && !own.is_some_and(|own| own.has_running_services()) {
        return None;
    }
    let (resolves, moment) = (directory.resolves_for(namespace), federation.moment());
    let targets = || moment.sites().iter().map(|one| &one.target);
    let resolving = targets().filter(|at| resolves(&gateway_name(&at.site, &at.backend)));
    let names = BTreeSet::from_iter(resolving.map(|at| at.site.clone()));
    let all = BTreeSet::from_iter(targets().map(|at| &at.site)).len();
    Some((Vec::from_iter(names), all))
}

#[cfg(test)]
mod tests {
    use krake_model::Revision;
    use serde_json::json;

    use super::*;

    #[test]
    fn the_notes_of_a_stored_job_are_found() {
        let job = json!({"metadata": {"annotations": {PLACED: "alone", SITE: "oslo"}}});
        let entry = Entry {
            value: records::write(&job),
            created: Revision::NONE,
            modified: Revision::NONE,
            incarnation: 0,
            term: 0,
            index: 0,
        };
        let note = |plural| placed(&records::object_key(plural, "lab", "a"), &entry);
        assert_eq!(
            (note(PLURAL), note("configmaps")),
            (Some(Placed::Alone), None)
        );
        assert_eq!(site(&entry), Some("oslo"));
    }
}

//! Deletes plain objects after their owners, at the leader of their shard.
//! [`krake_plain::garbage`] decides which.
//!
//! The command that removes an object also writes a record of that. The record stays until no
//! object names that owner, so the next leader continues where the last one has stopped.

use std::sync::Arc;
use std::time::Duration;

use krake_consensus::{Batch, Entry, Expect, Operation};
use krake_model::plain::app_of;
use krake_model::{GroupId, Viewed as _};
use krake_node_catalog::catalog::{self, Catalog, put};
use krake_node_catalog::controller::{self, Queue, Reconciler, Requeue};
use krake_node_catalog::frozen;
use krake_node_catalog::level::Feature;
use krake_node_catalog::records::{self, OBJECTS, REMOVED};
use krake_node_catalog::sealed::Seals;
use krake_node_federation::federation::Federation;
use krake_plain::garbage::{self, Former, ORPHAN, Step};
use memchr::memmem;
use serde_json::Value;

use super::{deletion, propose, removal, stored};

/// The pause after a reconciliation, in which further removals gather.
const PAUSE: Duration = Duration::from_millis(200);

struct Collector {
    catalog: Catalog,
    seals: Arc<Seals>,
    queue: Queue<String>,
}

/// Starts the controller.
pub(super) fn start(federation: &Federation) {
    let collector = Collector {
        catalog: federation.catalog.clone(),
        seals: Arc::clone(&federation.seals),
        queue: Queue::default(),
    };
    controller::start(&federation.catalog, &Arc::new(collector));
}

/// Adds a record to a command for each plain object that it removes. This replica must have the
/// revisions that the command expects.
pub(crate) fn with_records(
    catalog: &Catalog,
    group: GroupId,
    mut command: Vec<Operation>,
) -> Vec<Operation> {
    let record = |operation: &Operation| match operation {
        Operation::Delete { key, expect }
            if records::is_written(key) && Feature::GarbageCollection.is_allowed(catalog) =>
        {
            let entry = catalog.get(group, key);
            let entry = entry.filter(|entry| *expect == Expect::Revision(entry.modified))?;
            let object: Value = catalog::parse(key, &entry)?;
            let key = records::removed_key(&records::object_names(key).0, object.view().try_uid()?);
            Some(put(key, "{}".into(), Expect::Any))
        }
        _ => None,
    };
    let records = Vec::from_iter(command.iter().filter_map(record));
    command.extend(records);
    command
}

/// Whether the text of an object has this string. That saves parsing most objects.
fn mentions(entry: &Entry, word: &str) -> bool {
    memmem::find(&entry.value, format!("\"{word}\"").as_bytes()).is_some()
}

fn may_orphan(entry: &Entry) -> bool {
    mentions(entry, ORPHAN) && mentions(entry, "deletionTimestamp")
}

fn replacement((key, entry): &(String, Entry), object: &Value) -> Operation {
    put(
        key,
        records::write(object),
        Expect::Revision(entry.modified),
    )
}

impl Reconciler for Collector {
    type Key = String;
    const NAME: &str = "collector";
    const PREFIXES: &[&str] = &[OBJECTS, REMOVED];
    const AT_ONCE: usize = 16;

    fn queue(&self) -> &Queue<Self::Key> {
        &self.queue
    }

    fn resync(&self, groups: &[GroupId]) {
        let catalog = &self.catalog;
        for &group in groups.iter().filter(|group| catalog.leads(**group)) {
            self.queue.extend(catalog.namespaces_under(group, REMOVED));
            let objects = catalog.list(group, OBJECTS).into_iter();
            let orphaning = objects.filter(|(_, entry)| may_orphan(entry));
            self.queue
                .extend(orphaning.map(|(key, _)| records::object_names(&key).0));
        }
    }

    fn elected(&self, groups: &[GroupId]) {
        self.resync(groups);
    }

    fn changed(&self, batch: &Batch) {
        let is_led = self.catalog.leads(batch.group);
        for change in batch.changes.iter().filter(|_| is_led) {
            let (key, entry) = (&change.key, change.entry.as_ref());
            if entry.is_some_and(|entry| {
                key.starts_with(REMOVED) || key.starts_with(OBJECTS) && may_orphan(entry)
            }) {
                self.queue.add(records::object_names(key).0);
            }
        }
    }

    async fn reconcile(&self, namespace: &String) -> anyhow::Result<Requeue> {
        let group = self.catalog.group_of(&app_of(namespace));
        if self.catalog.leads(group) {
            self.collect(group, namespace).await?;
        }
        Ok(Requeue {
            after: None,
            rest: PAUSE,
        })
    }
}

impl Collector {
    async fn collect(&self, group: GroupId, namespace: &str) -> anyhow::Result<()> {
        let catalog = &self.catalog;
        let is_frozen = frozen::stage_of_objects(catalog, namespace).is_some();
        anyhow::ensure!(!is_frozen, "the namespace is frozen");
        // The records are read first, so that the objects are at least as new.
        let prefix = records::removed_key(namespace, "");
        let removed = catalog.list(group, &prefix);
        // Any member can write such a record, so it must delete nothing in a sealed namespace.
        let mut entries = match self.seals.holders(catalog, namespace) {
            Some(_) => Vec::new(),
            None => stored::written(catalog, namespace),
        };
        entries.retain(|(_, entry)| mentions(entry, "ownerReferences") || may_orphan(entry));
        let objects = stored::parse(&entries)?;
        let all = || entries.iter().zip(&objects);
        let orphaning = || all().filter(|(_, object)| garbage::is_orphaning(object));
        // The composer deletes the objects of a deleted namespace, in its own order.
        let is_ending = stored::is_ending(catalog, namespace);
        let counted = removed.iter().filter(|_| !is_ending);
        let former = Former {
            removed: counted.map(|(key, _)| &key[prefix.len()..]).collect(),
            orphaning: orphaning().map(|(_, one)| one.view().uid()).collect(),
        };
        let mut operations = Vec::new();
        for (stored, object) in all() {
            operations.push(match garbage::next(object, &former) {
                None => continue,
                Some(Step::Disown(new)) => replacement(stored, &new),
                Some(Step::Delete) => deletion(stored, object)?,
                Some(Step::Drop) => removal(stored),
            });
        }
        // An owner may be a dependent itself. Its change then causes the next reconciliation.
        let done = orphaning().filter(|(_, owner)| garbage::next(owner, &former).is_none());
        operations.extend(
            done.map(|(stored, owner)| match garbage::after_orphaning(owner) {
                Some(held) => replacement(stored, &held),
                None => removal(stored),
            }),
        );
        // These come last, and are not proposed if an earlier command fails.
        operations.extend(removed.iter().map(removal));
        propose(catalog, namespace, &operations).await
    }
}

//! Deletes plain objects after their owners, at the leader of their shard, or at the holders of a
//! sealed namespace.
//! [`krake_plain::garbage`] decides which.
//!
//! The command that removes an object also writes a record of that. The record stays until no
//! object names that owner, so the next leader continues where the last one has stopped.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use krake_consensus::{Batch, Entry, Expect, Operation};
use krake_kube_api::Store as _;
use krake_kube_api::store::{revision_of, set_revision};
use krake_model::plain::app_of;
use krake_model::{GroupId, Viewed as _};
use krake_node_catalog::catalog::{Catalog, put};
use krake_node_catalog::controller::{self, Queue, Reconciler, Requeue};
use krake_node_catalog::frozen;
use krake_node_catalog::records::{self, OBJECTS, REMOVED};
use krake_node_catalog::sealed::{Holding, Seals};
use krake_node_federation::federation::Federation;
use krake_plain::garbage::{self, Former, ORPHAN, Step};
use krake_workload::title;
use memchr::memmem;
use serde_json::{Value, json};

use super::{deletion, propose, removal, sealed};
use crate::store::CatalogStore;
use crate::store::sealed::{SealedStore, Verb};
use crate::stored;

/// The pause after a reconciliation, in which further removals gather.
const PAUSE: Duration = Duration::from_millis(200);

struct Collector {
    catalog: Catalog,
    seals: Arc<Seals>,
    store: Arc<CatalogStore>,
    queue: Queue<String>,
}

/// Starts the controller.
pub(super) fn start(federation: &Federation, store: &Arc<CatalogStore>) {
    let collector = Collector {
        catalog: federation.catalog.clone(),
        seals: Arc::clone(&federation.seals),
        store: Arc::clone(store),
        queue: Queue::default(),
    };
    controller::start(&federation.catalog, &Arc::new(collector));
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
        self.queue.extend(
            self.seals
                .all()
                .iter()
                .map(|holding| holding.namespace.clone()),
        );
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
        for change in batch
            .changes
            .iter()
            .filter(|_| is_led || !self.seals.is_empty())
        {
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
        let is_sealed = self.seals.holders(&self.catalog, namespace).is_some()
            && !stored::is_ending(&self.catalog, namespace);
        let holding = self
            .seals
            .get(namespace)
            .filter(|it| is_sealed && it.held().keys.is_some());
        if holding.is_some() || !is_sealed && self.catalog.leads(group) {
            self.collect(group, namespace, holding).await?;
        }
        Ok(Requeue {
            after: None,
            rest: PAUSE,
        })
    }
}

impl Collector {
    /// Writes or removes an object of a sealed namespace, with this holder's signature.
    async fn sign(
        &self,
        holding: &Arc<Holding>,
        old: &Value,
        operation: Operation,
    ) -> anyhow::Result<()> {
        let store = SealedStore {
            inner: Arc::clone(&self.store),
            holding: Arc::clone(holding),
            verb: Verb::Other,
        };
        let kind =
            krake_kube_kinds::find(old.view().kind().1).context("the kind is not built in")?;
        match operation {
            Operation::Put { value, .. } => {
                let mut new: Value = serde_json::from_slice(&value)?;
                set_revision(&mut new, revision_of(old));
                store.update(&kind, new, revision_of(old)).await.map(drop)?;
            }
            _ => store
                .remove(&kind, None, old.view().name(), revision_of(old))
                .await
                .map(drop)?,
        }
        Ok(())
    }

    async fn collect(
        &self,
        group: GroupId,
        namespace: &str,
        holding: Option<Arc<Holding>>,
    ) -> anyhow::Result<()> {
        let catalog = &self.catalog;
        let is_frozen = frozen::stage_of_objects(catalog, namespace).is_some();
        anyhow::ensure!(!is_frozen, "the namespace is frozen");
        // The records are read first, so that the objects are at least as new.
        let prefix = records::removed_key(namespace, "");
        let removed = catalog.list(group, &prefix);
        let mut entries = stored::written(catalog, namespace);
        entries.retain(|(_, entry)| mentions(entry, "ownerReferences") || may_orphan(entry));
        let mut objects = stored::parse(&entries)?;
        let mut present = BTreeSet::new();
        if let Some(holding) = holding.as_ref().filter(|_| !entries.is_empty()) {
            // Any member can write a record or an object, so only the signed contents count.
            let contents = sealed::contents(&self.seals, catalog, holding).await?;
            let signed = contents
                .context("an object of the sealed namespace is missing")?
                .objects;
            present.extend(signed.iter().map(|object| object.view().uid().to_owned()));
            let keys = holding
                .held()
                .keys
                .clone()
                .context("this site is no holder")?;
            for (object, (_, entry)) in objects.iter_mut().zip(&entries) {
                let found = signed.iter().find(|one| title(one) == title(object));
                *object = found.map_or_else(|| json!({}), |found| keys.opened(found.clone()));
                set_revision(object, entry.modified.number());
            }
        }
        let all = || entries.iter().zip(&objects);
        let orphaning = || all().filter(|(_, object)| garbage::is_orphaning(object));
        // The composer deletes the objects of a deleted namespace, in its own order.
        let is_ending = stored::is_ending(catalog, namespace);
        let counted = removed.iter().filter(|_| !is_ending);
        let former = Former {
            removed: counted
                .map(|(key, _)| &key[prefix.len()..])
                .filter(|uid| !present.contains(*uid))
                .collect(),
            orphaning: orphaning().map(|(_, one)| one.view().uid()).collect(),
        };
        let mut operations = Vec::new();
        for (stored, object) in all() {
            operations.push((
                object,
                match garbage::next(object, &former) {
                    None => continue,
                    Some(Step::Disown(new)) => replacement(stored, &new),
                    Some(Step::Delete) => deletion(stored, object)?,
                    Some(Step::Drop) => removal(stored),
                },
            ));
        }
        // An owner may be a dependent itself. Its change then causes the next reconciliation.
        let done = orphaning().filter(|(_, owner)| garbage::next(owner, &former).is_none());
        operations.extend(done.map(|(stored, owner)| {
            (
                owner,
                match garbage::after_orphaning(owner) {
                    Some(held) => replacement(stored, &held),
                    None => removal(stored),
                },
            )
        }));
        let mut unsigned = Vec::new();
        for (object, operation) in operations {
            match &holding {
                Some(holding) => self.sign(holding, object, operation).await?,
                None => unsigned.push(operation),
            }
        }
        // These come last, and are not proposed if an earlier command fails.
        unsigned.extend(removed.iter().map(removal));
        propose(catalog, namespace, &unsigned).await
    }
}

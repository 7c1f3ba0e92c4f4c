//! Writes the results of the coordinator's rounds to the catalog.
//!
//! An application at one site has an assignment, and its status and decision are the application's.
//! With several sites, the coordinator and each slot also have a record.

use std::collections::{BTreeMap, BTreeSet};

use krake_consensus::command::OPERATIONS_MAX;
use krake_consensus::{Entry, Expect, Operation, Part, ProposeError};
use krake_model::application::ApplicationStatus;
use krake_model::decision::Outcome;
use krake_model::keys::{FINALIZER, KEEP_VOLUMES};
use krake_model::several::{Coordination, SlotNumber, SlotRecord};
use krake_model::{AppKey, DecisionRecord, Epoch, Revision, Viewed as _};
use krake_node_catalog::catalog::{Catalog, Limit, as_read, put};
use krake_node_catalog::clock::now;
use krake_node_catalog::kinds::event;
use krake_node_catalog::kinds::views::Placement;
use krake_node_catalog::records::{
    self, Assigned, DecisionSummary, HISTORY_MAX, PlacementStatus, Tombstone,
};
use krake_owner::leases;
use krake_owner::slots::{Change, Commit};
use krake_owner::status::{EventDraft, says_the_same, status_events};
use krake_placement::decide::{BEST_STORED, shorten, summarize};
use krake_workload::data::deletion::data_of;
use serde_json::{Value, json};
use tracing::info;

use super::controller::Owner;
use super::loaded::Loaded;
use super::slots::{self, Read};

/// Events that are kept for each application. Every node has them in memory, so the oldest are
/// deleted.
const EVENTS_MAX: usize = 20;
/// The most slots whose status one command writes.
pub(super) const STATUSES_MAX: usize = 40;
/// The most events, and entries in the history of decisions, that one round adds.
const NEWS_MAX: usize = 8;

/// Why a write failed. It is tried again later.
pub(super) type Later = String;

impl Owner {
    async fn propose(&self, app: &AppKey, operations: Vec<Operation>) -> Result<Revision, Later> {
        let group = self.catalog().group_of(app);
        match self
            .catalog()
            .gather(group, Limit::WithReserve, operations)
            .await
        {
            Ok(committed) => Ok(committed.revision),
            Err(ProposeError::Conflict { key, .. }) => Err(format!("{key} changed meanwhile")),
            Err(error) => Err(error.to_string()),
        }
    }

    /// The part of a decision that the catalog keeps.
    fn to_store(&self, loaded: &Loaded, decision: &DecisionRecord) -> DecisionRecord {
        let (mut stored, pinned) = (decision.clone(), loaded.app.pinned());
        summarize(&mut stored, BEST_STORED, pinned);
        shorten(&mut stored, pinned);
        stored
    }

    pub(super) async fn commit(&self, loaded: &Loaded, commit: &mut Commit) -> Result<(), Later> {
        let app = &loaded.app.app;
        let mut operations = vec![unchanged(loaded)];
        let (mut used, mut shows_all) = (BTreeSet::new(), true);
        if let Some(read) = &loaded.several {
            let mut after = read.slots.clone();
            after.apply(commit, Epoch::default());
            operations.push(put_coordination(app, read, commit.record.as_ref()));
            // The first round also stores what slot 0 takes over from the application.
            let first = (read.entry.is_none() && after.slots.contains_key(&0)).then_some(0);
            for number in BTreeSet::from_iter(commit.changes.keys().copied().chain(first)) {
                operations.push(write_slot(
                    app,
                    number,
                    after.slots.get(&number).map(|slot| &slot.record),
                ));
            }
            used = after.bundles();
            shows_all = after.slots.values().all(|slot| slot.assign.is_none());
        } else if let Some(Change::Assign(next, _)) = commit.changes.get_mut(&0) {
            leases::number(loaded.app.assigned(), next, loaded.revision());
            used = bundle_in(Some(next));
        }
        for (number, change) in &commit.changes {
            match change {
                Change::Assign(next, _) => operations.push(put_assignment(loaded, *number, next)),
                Change::Decide(_) => {}
                Change::Remove => operations.push(delete(records::slot_assign_key(app, *number))),
            }
        }
        operations.extend(self.bundle_operations(loaded, &used)?);
        let decisions = commit.changes.values().filter_map(Change::decision);
        let decisions = decisions.inspect(|one| info!(%app, slot = one.slot, outcome = %one.outcome, reason = one.reason, "decided"));
        let shown = decisions
            .filter(|one| shows_all || matches!(one.outcome, Outcome::Placed | Outcome::Moved));
        let shown: Vec<&DecisionRecord> = shown.collect();
        if !shown.is_empty() {
            let mut placement = loaded.placement();
            for decision in shown.into_iter().take(NEWS_MAX) {
                push_decision(&mut placement.status, self.to_store(loaded, decision));
            }
            operations.extend(put_placement(loaded, placement, &loaded.app.status));
        }
        let events = &commit.events[..commit.events.len().min(NEWS_MAX)];
        operations.extend(self.event_operations(loaded, events));
        self.propose(app, operations).await.map(drop)
    }

    /// Stores the bundles that are `used` from now on, and deletes those that no longer are.
    fn bundle_operations(
        &self,
        loaded: &Loaded,
        used: &BTreeSet<String>,
    ) -> Result<Vec<Operation>, Later> {
        let before = match &loaded.several {
            Some(read) => read.slots.bundles(),
            None => bundle_in(loaded.app.assigned()),
        };
        let key = |digest: &String| records::bundle_key(&loaded.app.app, digest);
        let mut operations = Vec::from_iter(before.difference(used).map(key).map(delete));
        for digest in used.difference(&before) {
            let bundle = slots::bundle(self.catalog(), &loaded.app, &loaded.spec(), digest);
            let bundle = bundle.ok_or_else(|| format!("bundle {digest} cannot be read"))?;
            operations.push(key(digest).put(&bundle, Expect::Any));
        }
        Ok(operations)
    }

    /// Writes the status if it is news, with a decision, or with the statuses of slots.
    pub(super) async fn write_status(
        &self,
        loaded: &Loaded,
        mut after: ApplicationStatus,
        decision: Option<&DecisionRecord>,
        slots: BTreeMap<SlotNumber, ApplicationStatus>,
    ) -> Result<(), Later> {
        let (app, before) = (&loaded.app.app, &loaded.app.status);
        // A new decision to stay is written even if the status does not change.
        let is_news = decision.is_some_and(|decision| decision.outcome == Outcome::Kept);
        if !is_news && slots.is_empty() && says_the_same(before, &after) {
            return Ok(());
        }
        if let Some(decision) = decision {
            // Otherwise the id would need another write.
            after.decision = Some(decision.id.clone());
        }
        let mut object = loaded.object();
        object["status"] = json!(after);
        let mut operations = vec![records::app_key(app).put(&object, as_read(Some(&loaded.entry)))];
        let has_new_copies = loaded.placement.is_some() && before.copies != after.copies;
        if let Some(decision) = decision {
            let mut placement = loaded.placement();
            push_decision(&mut placement.status, self.to_store(loaded, decision));
            operations.extend(put_placement(loaded, placement, &after));
        } else if has_new_copies {
            operations.push(records::copies_key(app).put(&after.copies, Expect::Any));
        }
        let mut events = status_events(before, &after);
        // It is normal that a Job waits. One that no site can run gets this event itself.
        events.retain(|one| {
            !app.is_job() || one.reason != krake_model::condition::EventReason::NoSuitableSite
        });
        operations.extend(self.event_operations(loaded, &events));
        if let Some(read) = &loaded.several {
            operations.push(put_coordination(app, read, read.slots.record.as_ref()));
            for (number, status) in slots.into_iter().take(STATUSES_MAX) {
                let stored = read.slots.slots.get(&number);
                let decision = stored.and_then(|slot| slot.record.decision.clone());
                operations.push(write_slot(
                    app,
                    number,
                    Some(&SlotRecord { status, decision }),
                ));
            }
        }
        let revision = self.propose(app, operations).await?;
        // The owner's own write calls for no new look.
        self.has_seen(app, revision);
        Ok(())
    }

    /// Replaces the records of several sites by those of one.
    pub(super) async fn reunite(
        &self,
        loaded: &Loaded,
        next: &Assigned,
        decision: Option<&DecisionRecord>,
    ) -> Result<(), Later> {
        let mut operations = self.removal(loaded)?;
        operations.extend([unchanged(loaded), put_assignment(loaded, 0, next)]);
        if let Some(decision) = decision {
            let mut placement = loaded.placement();
            placement.status.decision = Some(self.to_store(loaded, decision));
            operations.extend(put_placement(loaded, placement, &loaded.app.status));
        }
        self.propose(&loaded.app.app, operations).await.map(drop)
    }

    /// Deletes all bundles, and the records that only an application at several sites has.
    fn removal(&self, loaded: &Loaded) -> Result<Vec<Operation>, Later> {
        let (catalog, app) = (self.catalog(), &loaded.app.app);
        let Some(read) = &loaded.several else {
            return self.bundle_operations(loaded, &BTreeSet::new());
        };
        let prefixes = [
            String::from(records::assign_key(app)) + "/",
            records::slot_key(app, "").into(),
            records::bundle_key(app, "").into(),
        ];
        let entries = prefixes
            .iter()
            .flat_map(|prefix| catalog.list(catalog.group_of(app), prefix));
        let record = read
            .entry
            .iter()
            .map(|entry| records::coordination_key(app).delete(Expect::Revision(entry.modified)));
        Ok(entries.map(|(key, _)| delete(key)).chain(record).collect())
    }

    fn event_operations(&self, loaded: &Loaded, drafts: &[EventDraft]) -> Vec<Operation> {
        let app = &loaded.app.app;
        let group = self.catalog().group_of(app);
        let prefix = records::prefix_of("events", app);
        let known = self.catalog().list(group, &prefix);
        let mut operations = Vec::new();
        let surplus = (known.len() + drafts.len()).saturating_sub(EVENTS_MAX);
        let mut oldest: Vec<_> = known.iter().collect();
        oldest.sort_by_key(|(_, entry)| entry.created);
        for (key, _) in oldest.into_iter().take(surplus) {
            operations.push(delete(key.clone()));
        }
        for draft in drafts {
            let suffix = uuid::Uuid::new_v4().simple().to_string();
            let name = format!("{}.{}", app.name, &suffix[..16]);
            operations.push(Operation::Put {
                key: records::object_key("events", &app.namespace, &name),
                value: records::write(&event(app, loaded.app.uid, draft, &name)),
                expect: Expect::Any,
            });
        }
        operations
    }

    /// Begins the deletion of an application whose `ttlAfterFinished` is over. Its user has not said
    /// that its data may go, so the volumes are kept (I13).
    pub(super) async fn expire(&self, loaded: &Loaded) -> Result<(), Later> {
        let (app, mut object) = (&loaded.app.app, loaded.object());
        let metadata = &mut object["metadata"];
        metadata["annotations"][KEEP_VOLUMES] = "true".into();
        metadata["deletionTimestamp"] = now().to_seconds_string().into();
        metadata["deletionGracePeriodSeconds"] = 0.into();
        let (key, unchanged) = (records::app_key(app), as_read(Some(&loaded.entry)));
        self.propose(app, vec![key.put(&object, unchanged)]).await?;
        info!(%app, "its ttlAfterFinished is over, so it is deleted");
        Ok(())
    }

    /// Removes the application and all records about it. The tombstone names sites that may still
    /// have a copy.
    pub(super) async fn finish(
        &self,
        loaded: &Loaded,
        mut tombstone: Option<Tombstone>,
    ) -> Result<(), Later> {
        let app = &loaded.app.app;
        let group = self.catalog().group_of(app);
        let mut object = loaded.object();
        let others: Vec<Value> = object
            .view()
            .finalizers()
            .iter()
            .filter(|finalizer| *finalizer != FINALIZER)
            .cloned()
            .collect();
        let key = records::app_key(app);
        let unchanged = Expect::Revision(loaded.entry.modified);
        let mut operations = Vec::new();
        if others.is_empty() {
            operations.push(key.delete(unchanged));
        } else {
            // Other programs' finalizers keep the object.
            object["metadata"]["finalizers"] = others.into();
            operations.push(key.put(&object, unchanged));
        }
        operations.extend([
            delete(records::assign_key(app)),
            delete(records::placement_key(app)),
            delete(records::copies_key(app)),
            delete(records::history_key(app)),
        ]);
        operations.extend(self.removal(loaded)?);
        let prefix = records::prefix_of("events", app);
        let events = Part {
            most: OPERATIONS_MAX - 1 - operations.len(),
            ..Part::all(&prefix)
        };
        let (events, _) = self.catalog().list_part(group, events);
        operations.extend(events.entries.into_iter().map(|(key, _)| delete(key)));
        if let Some(tombstone) = &mut tombstone {
            if let Some((_, claims)) = &mut tombstone.data {
                let kept = data_of(&object).into_iter().filter(|one| one.outlasts);
                // KubeVirt has the disk of a machine in a claim of this name.
                *claims = &*claims
                    & &kept
                        .flat_map(|one| [format!("{}-disk", one.name), one.name])
                        .collect();
            }
            operations.push(records::tomb_key(app, &tombstone.uid).put(tombstone, Expect::Any));
        }
        self.propose(app, operations).await?;
        if tombstone.is_some() {
            // One of its sites may have left since the decision.
            self.spawn_release(vec![group]);
        }
        info!(%app, "the app is gone");
        Ok(())
    }
}

fn delete(key: impl Into<String>) -> Operation {
    Operation::Delete {
        key: key.into(),
        expect: Expect::Any,
    }
}

/// Makes a command fail if the Application was written since it was read.
fn unchanged(loaded: &Loaded) -> Operation {
    Operation::Check {
        key: records::app_key(&loaded.app.app).into(),
        expect: Expect::Revision(loaded.entry.modified),
    }
}

fn bundle_in(assign: Option<&Assigned>) -> BTreeSet<String> {
    BTreeSet::from_iter(assign.and_then(|assign| assign.variant.as_ref()?.bundle.clone()))
}

fn put_assignment(loaded: &Loaded, slot: SlotNumber, next: &Assigned) -> Operation {
    // The coordinator's record guards the other slots. An owner that decides for one site does not
    // write it.
    let expect = match slot {
        0 => as_read(loaded.assign.as_ref()),
        _ => Expect::Any,
    };
    let key = records::slot_assign_key(&loaded.app.app, slot);
    key.put(next, expect)
}

fn put_coordination(app: &AppKey, read: &Read, record: Option<&Coordination>) -> Operation {
    let key = records::coordination_key(app);
    put(key, records::write(&record), as_read(read.entry.as_ref()))
}

/// Writes the record of a slot, or deletes it.
fn write_slot(app: &AppKey, number: SlotNumber, record: Option<&SlotRecord>) -> Operation {
    let key = records::slot_key(app, number);
    match record {
        Some(record) => key.put(record, Expect::Any),
        None => delete(key),
    }
}

fn push_decision(placement: &mut PlacementStatus, decision: DecisionRecord) {
    let still = |old: &DecisionRecord| {
        // Repeated attempts to find a site are one entry in the history.
        [old.outcome, decision.outcome] == [Outcome::Unplaceable; 2]
    };
    if let Some(old) = placement.decision.take()
        && matches!(
            old.outcome,
            Outcome::Placed | Outcome::Moved | Outcome::Unplaceable
        )
        && !still(&old)
    {
        placement.history.insert(0, DecisionSummary::from(&old));
        placement.history.truncate(HISTORY_MAX);
    }
    placement.decision = Some(decision);
}

/// Writes a Placement with the copies of this status.
fn put_placement(
    loaded: &Loaded,
    mut placement: Placement,
    status: &ApplicationStatus,
) -> [Operation; 2] {
    placement.status.copies.clone_from(&status.copies);
    let app = &loaded.app.app;
    let metadata = loaded.placement.as_ref().map_or_else(
        || {
            let mut metadata = json!({
                "name": app.name,
                "namespace": app.namespace,
                "uid": uuid::Uuid::new_v4(),
                "creationTimestamp": now().to_seconds_string(),
                "ownerReferences": [{"apiVersion": "krake.dev/v1", "kind": "Application",
                    "name": app.name, "uid": loaded.app.uid, "controller": true}],
            });
            if app.is_job() {
                metadata["labels"][krake_model::keys::JOB_LABEL] = "true".into();
            }
            metadata
        },
        |_| placement.metadata,
    );
    let write = records::placement_key(app).put(
        &json!({
            "apiVersion": "krake.dev/v1",
            "kind": "Placement",
            "metadata": metadata,
            "status": placement.status,
        }),
        as_read(loaded.placement.as_ref()),
    );
    [write, delete(records::copies_key(app))]
}

/// Writes a changed tombstone, or removes it when it names no site any more.
pub(super) async fn write_tombstone(
    catalog: &Catalog,
    tomb: &Tombstone,
    entry: &Entry,
) -> Result<(), ProposeError> {
    let key = records::tomb_key(&tomb.app, &tomb.uid);
    let expect = Expect::Revision(entry.modified);
    let operation = if tomb.targets.is_empty() {
        key.delete(expect)
    } else {
        key.put(tomb, expect)
    };
    let group = catalog.group_of(&tomb.app);
    let command = vec![operation];
    catalog.propose(group, command).await?;
    Ok(())
}

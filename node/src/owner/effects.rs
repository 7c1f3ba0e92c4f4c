//! Carries out the steps of [`krake_owner::plan`], and writes the results to the catalog.

use std::sync::Arc;

use krake_consensus::command::OPERATIONS_MAX;
use krake_consensus::{Command, Entry, Expect, Operation, Part, ProposeError};
use krake_model::application::{AppPhase, ApplicationStatus};
use krake_model::decision::{Outcome, Target};
use krake_model::{AppKey, DecisionRecord, GroupId, Revision, Steady};
use krake_owner::leases::number;
use krake_owner::status::{EventDraft, assign_event, says_the_same, status, status_events};
use krake_owner::{Memory, Step, assigned_earlier, next_revision, plan};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tracing::{debug, info};

use super::apps::Looked;
use super::controller::Owner;
use super::loaded::{Loaded, Placement, load};
use super::questions::Question;
use super::slot_effects::removal;
use super::slots;
use crate::catalog::{Catalog, PATIENCE, put};
use crate::clock::{now, steady_now};
use crate::kinds::{FINALIZER, event};
use crate::records::{self, Assigned, DecisionSummary, HISTORY_MAX, PlacementStatus, Tombstone};

/// Events that are kept for each application. Every node has them in memory, so the oldest are
/// deleted.
const EVENTS_MAX: usize = 20;
/// Steps for one application in a row. More would mean an endless loop.
const STEPS_MAX: usize = 32;
/// The pause after a failed step.
const RETRY_MS: i64 = 300;
/// How long after an assignment the status is not written, because most copies become ready within
/// this time.
pub(super) const SETTLING_MS: u64 = 250;

pub(super) struct Effects<'a> {
    pub(super) owner: &'a Owner,
}

/// Why a step failed. It is tried again later.
pub(super) type Later = String;

impl<'a> Effects<'a> {
    pub(super) const fn new(owner: &'a Owner) -> Self {
        Self { owner }
    }

    pub(super) fn catalog(&self) -> &Catalog {
        &self.owner.inner.federation.catalog
    }

    fn load(&self, app: &AppKey, before: Option<Loaded>) -> Option<Loaded> {
        let inner = &self.owner.inner;
        load(&inner.federation, &inner.defaults, app, before)
    }

    /// When to look again after a failed step. If the application was written meanwhile, that may
    /// be the reason, and the owner looks again at once: it does not see changes of fields that it
    /// does not read.
    pub(super) fn retry_at(&self, loaded: &Loaded) -> Steady {
        let is_current = loaded.is_current(self.catalog());
        steady_now().plus_millis(if is_current { RETRY_MS } else { 0 })
    }

    /// Works on an application until there is nothing to do.
    pub(super) async fn work_on(&self, app: &AppKey, memory: &Arc<Mutex<Memory>>) -> Looked {
        let mut before = self.owner.inner.kept.lock().take(app);
        for _ in 0..STEPS_MAX {
            if !self.owner.owns(app) {
                return Looked::NotOurs;
            }
            let Some(loaded) = self.load(app, before.take()) else {
                return Looked::Gone;
            };
            self.owner.has_seen(app, loaded.revision());
            if loaded.is_released {
                return Looked::Gone;
            }
            self.owner
                .inner
                .apps
                .lock()
                .follow(app, loaded.app.neighbours.keys());
            if let Some(read) = &loaded.several {
                match self.coordinate(&loaded, read, memory).await {
                    Some(looked @ Looked::Again(_)) => {
                        self.owner.inner.kept.lock().put(loaded);
                        return looked;
                    }
                    Some(looked) => return looked,
                    None => before = Some(loaded),
                }
                continue;
            }
            let step = {
                // Locked before the moment is taken, so that news which arrive later lead to
                // another look.
                let mut memory = memory.lock();
                let world = self.owner.inner.federation.moment();
                plan(&loaded.app, &mut memory, &world)
            };
            self.owner.carry_out(app, memory);
            let result = match step {
                Step::Wait(until) => {
                    let next = match self.write_status(&loaded, memory, None).await {
                        Ok(()) => until,
                        Err(error) => {
                            debug!(%app, error, "the status is written later");
                            until.min(self.retry_at(&loaded))
                        }
                    };
                    self.owner.inner.kept.lock().put(loaded);
                    return Looked::Again(next);
                }
                Step::FindClaims => {
                    let (agent, claims) = (&self.owner.inner.agent, &loaded.app.outline.claims);
                    let found = agent.find_claims(app, claims).await;
                    memory
                        .lock()
                        .found_claims(loaded.app.generation, found, steady_now());
                    Ok(())
                }
                Step::Reserve(target, record) => {
                    self.reserve(&loaded, memory, &target, *record).await;
                    Ok(())
                }
                Step::Hold(target) => {
                    self.hold(&loaded, memory, &target).await;
                    Ok(())
                }
                Step::Assign(next, decision) => {
                    let decision = decision.map(|decision| *decision);
                    self.assign(&loaded, memory, *next, decision).await
                }
                Step::Unplaceable(decision) => {
                    info!(%app, reason = decision.reason, "no site fits");
                    let written = self.write_status(&loaded, memory, Some(&decision)).await;
                    if written.is_err() {
                        memory.lock().not_written(true);
                    }
                    written
                }
                Step::Stays(decision) => {
                    info!(%app, reason = decision.reason, "decided again");
                    self.write_status(&loaded, memory, Some(&decision)).await
                }
                Step::Finish(tombstone) => {
                    return match self.finish(&loaded, tombstone).await {
                        Ok(()) => Looked::Gone,
                        Err(error) => {
                            debug!(%app, error, "the app is removed later");
                            Looked::Again(self.retry_at(&loaded))
                        }
                    };
                }
            };
            if let Err(error) = result {
                debug!(%app, error, "tried again later");
                memory.lock().not_written(false);
                return Looked::Again(self.retry_at(&loaded));
            }
            before = Some(loaded);
        }
        Looked::Again(steady_now().plus_millis(RETRY_MS))
    }

    async fn reserve(
        &self,
        loaded: &Loaded,
        memory: &Mutex<Memory>,
        target: &Target,
        record: DecisionRecord,
    ) {
        let world = self.owner.inner.federation.moment();
        let earlier = next_revision(&loaded.app, &memory.lock(), &world);
        let question = Question::single(self.owner, loaded, earlier, target, record.needs);
        let note = question.reserve(record).await;
        note(&mut memory.lock());
    }

    /// Asks a site again to keep the capacity that a move needs.
    async fn hold(&self, loaded: &Loaded, memory: &Mutex<Memory>, target: &Target) {
        let (app, Some(assign)) = (&loaded.app, loaded.app.assigned()) else {
            return;
        };
        let needs = app
            .decision
            .as_ref()
            .map_or(app.needs.resources, |decision| decision.needs);
        let earlier = assigned_earlier(app, assign);
        let question = Question::single(self.owner, loaded, earlier, target, needs);
        let note = question.hold(assign.clone()).await;
        note(&mut memory.lock());
    }

    pub(super) async fn propose(
        &self,
        group: GroupId,
        operations: Vec<Operation>,
    ) -> Result<Revision, Later> {
        let command = Command::new(operations);
        match self.catalog().host.propose(group, command, PATIENCE).await {
            Ok(committed) => Ok(committed.revision),
            Err(ProposeError::Conflict { key, .. }) => Err(format!("{key} changed meanwhile")),
            Err(error) => Err(error.to_string()),
        }
    }

    async fn assign(
        &self,
        loaded: &Loaded,
        memory: &Arc<Mutex<Memory>>,
        mut next: Assigned,
        decision: Option<DecisionRecord>,
    ) -> Result<(), Later> {
        let app = &loaded.app.app;
        let before = loaded.app.assign.as_ref().map(|(assign, _)| assign);
        number(before, &mut next, loaded.revision());
        let group = self.catalog().group_of(app);
        if let Some(decision) = &decision {
            info!(%app, outcome = %decision.outcome, reason = decision.reason, "decided");
        }
        let mut operations = vec![
            Operation::Check {
                key: records::app_key(app),
                expect: Expect::Revision(loaded.entry.modified),
            },
            Operation::Put {
                key: records::assign_key(app),
                value: records::write(&next),
                expect: expect(loaded.assign.as_ref()),
            },
        ];
        if let Some(decision) = &decision {
            let mut placement = loaded.placement();
            push_decision(&mut placement.status, decision);
            operations.push(put_placement(loaded, placement));
        }
        operations.extend(self.bundle_operations(loaded, Some(&next))?);
        let draft = assign_event(before, &next, decision.as_ref(), &memory.lock());
        operations.extend(self.event_operations(loaded, draft.as_slice()));
        self.propose(group, operations).await?;
        memory.lock().assigned(decision.as_ref(), now());
        // The status is written when the next plan has nothing to do.
        Ok(())
    }

    /// Stores the bundle that the next assignment of an application at one site names, and deletes
    /// the one that it no longer names.
    fn bundle_operations(
        &self,
        loaded: &Loaded,
        next: Option<&Assigned>,
    ) -> Result<Vec<Operation>, Later> {
        let app = &loaded.app;
        let [old, new] = [app.assigned(), next].map(|one| one?.variant.as_ref()?.bundle.as_ref());
        let key = |digest: &String| records::bundles_prefix(&app.app) + digest;
        let mut operations = Vec::new();
        if old == new {
            return Ok(operations);
        }
        operations.extend(old.map(|digest| Operation::Delete {
            key: key(digest),
            expect: Expect::Any,
        }));
        if let Some(digest) = new {
            let bundle = slots::bundle(self.catalog(), app, &loaded.spec(), digest);
            let bundle = bundle.ok_or_else(|| format!("bundle {digest} cannot be read"))?;
            operations.push(put(key(digest), records::write(&bundle), Expect::Any));
        }
        Ok(operations)
    }

    async fn write_status(
        &self,
        loaded: &Loaded,
        memory: &Arc<Mutex<Memory>>,
        decision: Option<&DecisionRecord>,
    ) -> Result<(), Later> {
        let before = &loaded.app.status;
        let world = self.owner.inner.federation.moment();
        let mut after = status(&loaded.app, &memory.lock(), &world);
        // A new decision to stay is written even if the status does not change.
        let is_news = decision.is_some_and(|decision| decision.outcome == Outcome::Kept);
        let started = loaded
            .assign
            .as_ref()
            .map(|entry| entry.modified.timestamp());
        if decision.is_none()
            && matches!(after.phase, Some(AppPhase::Progressing | AppPhase::Moving))
            && started.is_some_and(|at| now() >= at && now().millis_since(at) < SETTLING_MS)
        {
            // Most copies are ready a moment later. This saves two of three writes.
            return Err("the copies have only just been assigned".to_owned());
        }
        let drafts = status_events(before, &after);
        if !is_news && says_the_same(before, &after) && drafts.is_empty() {
            return Ok(());
        }
        if let Some(decision) = decision {
            // Otherwise the id would need another write.
            after.decision = Some(decision.id.clone());
        }
        let app = &loaded.app.app;
        let operations = self.status_operations(loaded, &after, decision, &drafts);
        let revision = self
            .propose(self.catalog().group_of(app), operations)
            .await?;
        // The owner's own write calls for no new look.
        self.owner.has_seen(app, revision);
        Ok(())
    }

    pub(super) fn status_operations(
        &self,
        loaded: &Loaded,
        after: &ApplicationStatus,
        decision: Option<&DecisionRecord>,
        drafts: &[EventDraft],
    ) -> Vec<Operation> {
        let app = &loaded.app.app;
        let mut object = loaded.object();
        object["status"] = json!(after);
        let mut placement = loaded.placement();
        placement.status.copies.clone_from(&after.copies);
        if let Some(decision) = decision {
            push_decision(&mut placement.status, decision);
        }
        let mut operations = vec![Operation::Put {
            key: records::app_key(app),
            value: records::write(&object),
            expect: Expect::Revision(loaded.entry.modified),
        }];
        if loaded.placement.is_some() || decision.is_some() {
            operations.push(put_placement(loaded, placement));
        }
        operations.extend(self.event_operations(loaded, drafts));
        operations
    }

    pub(super) fn event_operations(
        &self,
        loaded: &Loaded,
        drafts: &[EventDraft],
    ) -> Vec<Operation> {
        let app = &loaded.app.app;
        let group = self.catalog().group_of(app);
        let prefix = records::prefix_of("events", app);
        let (known, _) = self.catalog().host.list(group, &prefix);
        let mut operations = Vec::new();
        let surplus = (known.len() + drafts.len()).saturating_sub(EVENTS_MAX);
        let mut oldest: Vec<_> = known.iter().collect();
        oldest.sort_by_key(|(_, entry)| entry.created);
        for (key, _) in oldest.into_iter().take(surplus) {
            operations.push(Operation::Delete {
                key: key.clone(),
                expect: Expect::Any,
            });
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

    /// Removes the application and all records about it. The tombstone names sites that may still
    /// have a copy.
    pub(super) async fn finish(
        &self,
        loaded: &Loaded,
        tombstone: Option<Tombstone>,
    ) -> Result<(), Later> {
        let app = &loaded.app.app;
        let group = self.catalog().group_of(app);
        let mut object = loaded.object();
        let others: Vec<Value> = object
            .pointer("/metadata/finalizers")
            .and_then(Value::as_array)
            .into_iter()
            .flatten()
            .filter(|finalizer| *finalizer != FINALIZER)
            .cloned()
            .collect();
        let key = records::app_key(app);
        let unchanged = Expect::Revision(loaded.entry.modified);
        let mut operations = Vec::new();
        if others.is_empty() {
            operations.push(Operation::Delete {
                key,
                expect: unchanged,
            });
        } else {
            // Other programs' finalizers keep the object.
            object["metadata"]["finalizers"] = others.into();
            operations.push(Operation::Put {
                key,
                value: records::write(&object),
                expect: unchanged,
            });
        }
        let placement = records::object_key("placements", &app.namespace, &app.name);
        for key in [
            records::assign_key(app),
            placement,
            records::history_key(app),
        ] {
            operations.push(Operation::Delete {
                key,
                expect: Expect::Any,
            });
        }
        operations.extend(match &loaded.several {
            Some(read) => removal(self.catalog(), app, read),
            None => self.bundle_operations(loaded, None)?,
        });
        let prefix = records::prefix_of("events", app);
        let events = Part {
            most: OPERATIONS_MAX - 1 - operations.len(),
            ..Part::all(&prefix)
        };
        let (events, _) = self.catalog().host.list_part(group, events);
        for (key, _) in events.entries {
            operations.push(Operation::Delete {
                key,
                expect: Expect::Any,
            });
        }
        if let Some(tombstone) = &tombstone {
            operations.push(Operation::Put {
                key: records::tomb_key(&tombstone.uid),
                value: records::write(tombstone),
                expect: Expect::Any,
            });
        }
        self.propose(group, operations).await?;
        if tombstone.is_some() {
            // One of its sites may have left since the decision.
            self.owner.spawn_release(vec![group]);
        }
        info!(%app, "the app is gone");
        Ok(())
    }
}

pub(super) fn expect(entry: Option<&Entry>) -> Expect {
    entry.map_or(Expect::Absent, |entry| Expect::Revision(entry.modified))
}

pub(super) fn push_decision(placement: &mut PlacementStatus, decision: &DecisionRecord) {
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
    placement.decision = Some(decision.clone());
}

pub(super) fn put_placement(loaded: &Loaded, placement: Placement) -> Operation {
    let app = &loaded.app.app;
    let metadata = loaded.placement.as_ref().map_or_else(
        || {
            json!({
                "name": app.name,
                "namespace": app.namespace,
                "uid": uuid::Uuid::new_v4(),
                "creationTimestamp": now().to_seconds_string(),
                "ownerReferences": [{"apiVersion": "krake.dev/v1", "kind": "Application",
                    "name": app.name, "uid": loaded.app.uid, "controller": true}],
            })
        },
        |_| placement.metadata,
    );
    Operation::Put {
        key: records::object_key("placements", &app.namespace, &app.name),
        value: records::write(&json!({
            "apiVersion": "krake.dev/v1",
            "kind": "Placement",
            "metadata": metadata,
            "status": placement.status,
        })),
        expect: expect(loaded.placement.as_ref()),
    }
}

/// Writes a changed tombstone, or removes it when it names no site any more.
pub(super) async fn write_tombstone(
    catalog: &Catalog,
    tomb: &Tombstone,
    entry: &Entry,
) -> Result<(), ProposeError> {
    let key = records::tomb_key(&tomb.uid);
    let expect = Expect::Revision(entry.modified);
    let operation = if tomb.targets.is_empty() {
        Operation::Delete { key, expect }
    } else {
        Operation::Put {
            key,
            value: records::write(tomb),
            expect,
        }
    };
    let group = catalog.group_of(&tomb.app);
    let command = Command::new(vec![operation]);
    catalog.host.propose(group, command, PATIENCE).await?;
    Ok(())
}

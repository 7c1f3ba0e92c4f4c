//! Carries out the rounds of [`krake_owner::slots::coordinate`], and writes their results.

use std::collections::BTreeMap;
use std::sync::Arc;

use krake_consensus::{Expect, Operation};
use krake_model::application::{AppPhase, ApplicationStatus};
use krake_model::assignment::Assigned;
use krake_model::decision::Outcome;
use krake_model::several::{SlotNumber, SlotRecord};
use krake_model::{AppKey, DecisionRecord, Epoch};
use krake_owner::Memory;
use krake_owner::slots::{Ask, Change, Commit, Next, coordinate};
use krake_owner::status::{says_the_same, status_events};
use parking_lot::Mutex;
use tracing::{debug, info};

use super::apps::Looked;
use super::effects::{Effects, Later, SETTLING_MS, expect, push_decision, put_placement};
use super::loaded::Loaded;
use super::questions::Question;
use super::slots::{self, Read};
use crate::catalog::{Catalog, put};
use crate::clock::{now, steady_now};
use crate::records;

/// The most slots whose status one command writes.
const STATUSES_MAX: usize = 40;
/// The most events, and entries in the history of decisions, that one round adds.
const NEWS_MAX: usize = 8;

fn delete(key: String) -> Operation {
    Operation::Delete {
        key,
        expect: Expect::Any,
    }
}

fn put_slot(app: &AppKey, number: SlotNumber, record: &SlotRecord) -> Operation {
    put(
        format!("{}{number}", records::slots_prefix(app)),
        records::write(record),
        Expect::Any,
    )
}

/// The operations that delete everything that only an application at several sites has.
pub(super) fn removal(catalog: &Catalog, app: &AppKey, read: &Read) -> Vec<Operation> {
    let prefixes = [
        records::assign_key(app) + "/",
        records::slots_prefix(app),
        records::bundles_prefix(app),
    ];
    let entries = prefixes
        .iter()
        .flat_map(|prefix| catalog.host.list(catalog.group_of(app), prefix).0);
    let record = read.entry.iter().map(|entry| Operation::Delete {
        key: records::coordination_key(app),
        expect: Expect::Revision(entry.modified),
    });
    entries.map(|(key, _)| delete(key)).chain(record).collect()
}

impl Effects<'_> {
    /// Runs one round. `None`: the next one follows at once.
    pub(super) async fn coordinate(
        &self,
        loaded: &Loaded,
        read: &Read,
        memory: &Arc<Mutex<Memory>>,
    ) -> Option<Looked> {
        let (asks, next) = {
            let mut memory = memory.lock();
            coordinate(
                &loaded.app,
                &read.slots,
                &mut memory,
                &self.owner.inner.federation.moment(),
            )
        };
        for (slot, ask) in asks {
            self.ask(loaded, read, Arc::clone(memory), slot, ask);
        }
        let written = match next {
            Next::Wait(until, status, slots) => {
                let has_more = slots.len() > STATUSES_MAX;
                return match self.write_statuses(loaded, read, &status, slots).await {
                    Ok(()) => (!has_more).then_some(Looked::Again(until)),
                    Err(_) => Some(Looked::Again(until.min(self.retry_at(loaded)))),
                };
            }
            Next::Commit(commit) => {
                let written = self.commit(loaded, read, &commit).await;
                written.map(|()| commit.note(&mut memory.lock(), now()))
            }
            Next::Reunite(next, decision) => {
                self.reunite(loaded, read, &next, decision.as_deref()).await
            }
            Next::Finish(tombstone) => match self.finish(loaded, tombstone).await {
                Ok(()) => return Some(Looked::Gone),
                Err(error) => Err(error),
            },
        };
        let error = written.err()?;
        debug!(app = %loaded.app.app, error, "tried again later");
        memory.lock().not_written(false);
        Some(Looked::Again(self.retry_at(loaded)))
    }

    /// Asks in a task of its own, so that a site that hangs delays no other slot.
    fn ask(
        &self,
        loaded: &Loaded,
        read: &Read,
        memory: Arc<Mutex<Memory>>,
        slot: SlotNumber,
        ask: Ask,
    ) {
        let (owner, app) = (self.owner.clone(), loaded.app.app.clone());
        let question =
            |target, variant, needs| Question::of_slot(self.owner, loaded, variant, target, needs);
        match &ask {
            Ask::FindClaims => {
                let (claims, generation) =
                    (loaded.app.outline.claims.clone(), loaded.app.generation);
                tokio::spawn(async move {
                    let found = owner.inner.agent.find_claims(&app, &claims).await;
                    if let Some(memory) = memory.lock().answered(slot) {
                        memory.found_claims(generation, found, steady_now());
                    }
                    owner.look_at([app]);
                });
            }
            Ask::Reserve(target, variant, record) => {
                let asked = question(target, variant, record.needs).reserve((**record).clone());
                tokio::spawn(async move {
                    let note = asked.await;
                    memory.lock().answered(slot).map(note);
                    owner.look_at([app]);
                });
            }
            Ask::Hold(target, variant, needs) => {
                let Some((assign, _)) = read
                    .slots
                    .slots
                    .get(&slot)
                    .and_then(|slot| slot.assign.clone())
                else {
                    return;
                };
                let asked = question(target, variant, *needs).hold(assign);
                tokio::spawn(async move {
                    let note = asked.await;
                    memory.lock().of_slot(slot).map(note);
                    owner.look_at([app]);
                });
            }
        }
    }

    async fn commit(&self, loaded: &Loaded, read: &Read, commit: &Commit) -> Result<(), Later> {
        let (catalog, app) = (self.catalog(), &loaded.app.app);
        let (group, mut after) = (catalog.group_of(app), read.slots.clone());
        after.apply(commit, Epoch::default());
        let mut operations = vec![
            Operation::Check {
                key: records::app_key(app),
                expect: Expect::Revision(loaded.entry.modified),
            },
            put(
                records::coordination_key(app),
                records::write(&commit.record),
                expect(read.entry.as_ref()),
            ),
        ];
        if read.entry.is_none() && !commit.changes.contains_key(&0) {
            operations.extend(
                after
                    .slots
                    .get(&0)
                    .map(|first| put_slot(app, 0, &first.record)),
            );
        }
        for (number, change) in &commit.changes {
            let key = records::slot_assign_key(app, *number);
            // An owner that still decides for one site does not write the coordinator's record.
            let unchanged = if *number == 0 {
                expect(loaded.assign.as_ref())
            } else {
                Expect::Any
            };
            match change {
                Change::Assign(next, _) => {
                    operations.push(put(key, records::write(next), unchanged))
                }
                Change::Decide(_) => {}
                Change::Remove => operations.push(delete(key)),
            }
            operations.push(match after.slots.get(number) {
                Some(slot) => put_slot(app, *number, &slot.record),
                None => delete(format!("{}{number}", records::slots_prefix(app))),
            });
        }
        let (before, used) = (read.slots.bundles(), after.bundles());
        let key = |digest: &String| records::bundles_prefix(app) + digest;
        operations.extend(before.difference(&used).map(|digest| delete(key(digest))));
        for digest in used.difference(&before) {
            let bundle = slots::bundle(catalog, &loaded.app, &loaded.spec(), digest);
            let bundle = bundle.ok_or_else(|| format!("bundle {digest} cannot be read"))?;
            operations.push(put(key(digest), records::write(&bundle), Expect::Any));
        }
        let is_placed = after.slots.values().any(|slot| slot.assign.is_some());
        let decisions = commit.changes.values().filter_map(Change::decision);
        let decisions = decisions.inspect(|one| info!(%app, slot = one.slot, outcome = %one.outcome, reason = one.reason, "decided"));
        let is_shown = |one: &&DecisionRecord| {
            !is_placed || matches!(one.outcome, Outcome::Placed | Outcome::Moved)
        };
        let shown: Vec<&DecisionRecord> = decisions.filter(is_shown).collect();
        if !shown.is_empty() {
            let mut placement = loaded.placement();
            shown
                .iter()
                .take(NEWS_MAX)
                .for_each(|one| push_decision(&mut placement.status, one));
            operations.push(put_placement(loaded, placement));
        }
        operations.extend(
            self.event_operations(loaded, &commit.events[..commit.events.len().min(NEWS_MAX)]),
        );
        self.propose(group, operations).await.map(drop)
    }

    async fn write_statuses(
        &self,
        loaded: &Loaded,
        read: &Read,
        after: &ApplicationStatus,
        slots: BTreeMap<SlotNumber, ApplicationStatus>,
    ) -> Result<(), Later> {
        let (app, before) = (&loaded.app.app, &loaded.app.status);
        if slots.is_empty() && says_the_same(before, after) {
            return Ok(());
        }
        let written = read.entry.as_ref().map(|entry| entry.modified.timestamp());
        if matches!(after.phase, Some(AppPhase::Progressing | AppPhase::Moving))
            && written.is_some_and(|at| now() >= at && now().millis_since(at) < SETTLING_MS)
        {
            // The reports of many sites arrive together, and each write has the whole Application.
            return Err("more reports are expected".to_owned());
        }
        let mut operations =
            self.status_operations(loaded, after, None, &status_events(before, after));
        let record = records::write(&read.slots.record);
        operations.push(put(
            records::coordination_key(app),
            record,
            expect(read.entry.as_ref()),
        ));
        for (number, status) in slots.into_iter().take(STATUSES_MAX) {
            let decision = read
                .slots
                .slots
                .get(&number)
                .and_then(|slot| slot.record.decision.clone());
            operations.push(put_slot(app, number, &SlotRecord { status, decision }));
        }
        let revision = self
            .propose(self.catalog().group_of(app), operations)
            .await?;
        self.owner.has_seen(app, revision);
        Ok(())
    }

    async fn reunite(
        &self,
        loaded: &Loaded,
        read: &Read,
        next: &Assigned,
        decision: Option<&DecisionRecord>,
    ) -> Result<(), Later> {
        let app = &loaded.app.app;
        let mut operations = removal(self.catalog(), app, read);
        operations.extend([
            Operation::Check {
                key: records::app_key(app),
                expect: Expect::Revision(loaded.entry.modified),
            },
            put(
                records::assign_key(app),
                records::write(next),
                expect(loaded.assign.as_ref()),
            ),
        ]);
        if let Some(decision) = decision {
            let mut placement = loaded.placement();
            placement.status.decision = Some(decision.clone());
            operations.push(put_placement(loaded, placement));
        }
        self.propose(self.catalog().group_of(app), operations)
            .await
            .map(drop)
    }
}

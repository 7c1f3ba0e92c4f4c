//! The loop that carries out the rounds of [`krake_owner::coordinate`] for one application.

use std::collections::BTreeMap;
use std::sync::Arc;

use krake_model::decision::Outcome;
use krake_model::several::SlotNumber;
use krake_model::{AppKey, Steady};
use krake_node_catalog::catalog::Catalog;
use krake_node_catalog::clock::{now, steady_now};
use krake_owner::{Ask, Memory, Next, coordinate};
use parking_lot::Mutex;
use tracing::{debug, info};

use super::apps::Looked;
use super::controller::Owner;
use super::loaded::{Loaded, load};
use super::writes::STATUSES_MAX;

/// Rounds for one application in a row. More would mean an endless loop.
const ROUNDS_MAX: usize = 32;
/// The pause after a failed write.
const RETRY_MS: i64 = 300;

impl Owner {
    pub(super) fn catalog(&self) -> &Catalog {
        &self.inner.federation.catalog
    }

    /// When to look again after a failed write. If the application was written meanwhile, that may
    /// be the reason, and the owner looks again at once: it does not see changes of fields that it
    /// does not read.
    fn retry_at(&self, loaded: &Loaded) -> Steady {
        let is_current = loaded.is_current(self.catalog());
        steady_now().plus_millis(if is_current { RETRY_MS } else { 0 })
    }

    /// Works on an application until there is nothing to do.
    pub(super) async fn work_on(&self, app: &AppKey, memory: &Arc<Mutex<Memory>>) -> Looked {
        let inner = &self.inner;
        let mut before = inner.kept.lock().take(app);
        for _ in 0..ROUNDS_MAX {
            if !self.owns(app) {
                return Looked::NotOurs;
            }
            let Some(loaded) = load(&inner.federation, &inner.defaults, app, before.take()) else {
                return Looked::Gone;
            };
            self.has_seen(app, loaded.revision());
            if loaded.is_released {
                return Looked::Gone;
            }
            inner.apps.lock().follow(app, loaded.app.neighbours.keys());
            match self.round(&loaded, memory).await {
                Some(looked @ Looked::Again(_)) => {
                    inner.kept.lock().put(loaded);
                    return looked;
                }
                Some(looked) => return looked,
                None => before = Some(loaded),
            }
        }
        Looked::Again(steady_now().plus_millis(RETRY_MS))
    }

    /// Runs one round. `None`: the next one follows at once.
    async fn round(&self, loaded: &Loaded, memory: &Arc<Mutex<Memory>>) -> Option<Looked> {
        let (app, slots) = (
            &loaded.app.app,
            loaded.several.as_ref().map(|read| &read.slots),
        );
        let (asks, next) = {
            // Locked before the moment is taken, so that news which arrive later lead to another
            // look.
            let mut memory = memory.lock();
            coordinate(
                &loaded.app,
                slots,
                &mut memory,
                &self.inner.federation.moment(),
            )
        };
        self.carry_out(app, memory);
        for (slot, ask) in asks {
            self.ask_for_slot(loaded, Arc::clone(memory), slot, ask);
        }
        let mut is_unplaceable = false;
        let written = match next {
            Next::Wait(until, status, slots) => {
                let has_more = slots.len() > STATUSES_MAX;
                let Err(error) = self.write_status(loaded, *status, None, slots).await else {
                    return (!has_more).then_some(Looked::Again(until));
                };
                debug!(%app, error, "the status is written later");
                return Some(Looked::Again(until.min(self.retry_at(loaded))));
            }
            Next::Ask(ask) => {
                let note = self.ask(loaded, *ask).await;
                note(&mut memory.lock());
                Ok(())
            }
            Next::Explain(status, decision) => {
                is_unplaceable = decision.outcome == Outcome::Unplaceable;
                match is_unplaceable {
                    true => info!(%app, reason = decision.reason, "no site fits"),
                    false => info!(%app, reason = decision.reason, "decided again"),
                }
                self.write_status(loaded, *status, Some(&decision), BTreeMap::new())
                    .await
            }
            Next::Commit(mut commit) => {
                let written = self.commit(loaded, &mut commit).await;
                written.map(|()| commit.note(&mut memory.lock(), now()))
            }
            Next::Reunite(next, decision) => self.reunite(loaded, &next, decision.as_deref()).await,
            Next::Expire => self.expire(loaded).await,
            Next::Finish(tombstone) => match self.finish(loaded, tombstone).await {
                Ok(()) => return Some(Looked::Gone),
                Err(error) => Err(error),
            },
        };
        let error = written.err()?;
        debug!(%app, error, "tried again later");
        memory.lock().not_written(is_unplaceable);
        Some(Looked::Again(self.retry_at(loaded)))
    }

    /// Asks in a task of its own, so that a site that hangs delays no other slot.
    fn ask_for_slot(
        &self,
        loaded: &Loaded,
        memory: Arc<Mutex<Memory>>,
        slot: SlotNumber,
        ask: Ask,
    ) {
        let memory_of = match ask {
            Ask::FindClaims | Ask::Reserve(..) => Memory::answered,
            Ask::Hold(..) => Memory::of_slot,
        };
        let (owner, app, asked) = (self.clone(), loaded.app.app.clone(), self.ask(loaded, ask));
        self.catalog().tasks.spawn_once("owner::ask", async move {
            let note = asked.await;
            memory_of(&mut memory.lock(), slot).map(note);
            owner.enqueue([app]);
        });
    }
}

//! The loop that carries out the rounds of [`krake_owner::coordinate`] for one application.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use krake_consensus::Entry;
use krake_model::application::ApplicationStatus;
use krake_model::decision::Outcome;
use krake_model::decision::Target;
use krake_model::several::SlotNumber;
use krake_model::{AppKey, Steady};
use krake_node_catalog::catalog::Catalog;
use krake_node_catalog::clock::{now, steady_now};
use krake_owner::bursts::Load;
use krake_owner::status::{says_the_same, status};
use krake_owner::{Ask, Memory, Next, coordinate};
use parking_lot::Mutex;
use tracing::{debug, info};

use super::apps::Looked;
use super::controller::Owner;
use super::lines::{Line, Turn};
use super::loaded::{Loaded, load};
use super::questions::given_up;
use super::writes::STATUSES_MAX;

/// Rounds for one application in a row. More would mean an endless loop.
const ROUNDS_MAX: usize = 32;
/// The pause after a failed write.
const RETRY_MS: i64 = 300;
/// How often an application that waits for its turn at a site is decided again.
const IN_LINE: Duration = Duration::from_secs(5);
/// The age from which a new application says that it waits.
const UNTOLD: Duration = Duration::from_secs(2);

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
        let mut turn = inner.lines.come.lock().remove(app);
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
            match self.round(&loaded, memory, &mut turn).await {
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
    async fn round(
        &self,
        loaded: &Loaded,
        memory: &Arc<Mutex<Memory>>,
        turn: &mut Option<Turn>,
    ) -> Option<Looked> {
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
        turn.take_if(|_| !matches!(next, Next::Ask(_)));
        if matches!(next, Next::Wait(..) | Next::Finish(_)) {
            let granted = memory.lock().take_granted();
            self.release_unused(loaded, granted);
        }
        let mut is_unplaceable = false;
        let written = match next {
            Next::Wait(until, status, slots) => {
                return self.show(loaded, until, *status, slots).await;
            }
            Next::Ask(ask) => {
                if let Ask::Reserve(room, record) = &*ask {
                    let line = self.line_for(loaded, room, record);
                    *turn = line.try_turn(turn.take());
                    if turn.is_none() {
                        return self
                            .line_up(loaded, memory, line, room.target.clone())
                            .await;
                    }
                }
                let note = self.ask(loaded, *ask).await;
                note(&mut memory.lock());
                if let Some(turn) = turn.take().filter(|_| memory.lock().is_postponed()) {
                    // It keeps its place in the line, but lets others have its worker.
                    self.inner.lines.come.lock().insert(app.clone(), turn);
                    self.enqueue([app.clone()]);
                    return self.show_waiting(loaded, memory).await;
                }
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
                self.inner.load.lock().note(steady_now());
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

    /// Writes the statuses, unless the next ones will probably replace them soon.
    async fn show(
        &self,
        loaded: &Loaded,
        until: Steady,
        status: ApplicationStatus,
        slots: BTreeMap<SlotNumber, ApplicationStatus>,
    ) -> Option<Looked> {
        let before = &loaded.app.status;
        if slots.is_empty() && says_the_same(before, &status) {
            return Some(Looked::Again(until));
        }
        let assigned = loaded
            .several
            .as_ref()
            .map_or(&loaded.assign, |read| &read.entry);
        let ages = (
            assigned.as_ref().map_or(Duration::MAX, age),
            age(&loaded.entry),
        );
        let change = (before, &status);
        let delay = match loaded.several {
            // A rollout continues from the stored statuses of the slots.
            Some(_) => Load::default().delay(change, ages, steady_now()),
            None => self.inner.load.lock().delay(change, ages, steady_now()),
        };
        if !delay.is_zero() {
            return Some(Looked::Again(until.min(steady_now() + delay)));
        }
        let has_more = slots.len() > STATUSES_MAX;
        let Err(error) = self.write_status(loaded, status, None, slots).await else {
            return (!has_more).then_some(Looked::Again(until));
        };
        debug!(app = %loaded.app.app, error, "the status is written later");
        Some(Looked::Again(until.min(self.retry_at(loaded))))
    }

    /// Lets an application wait for its turn at a site, without a worker.
    async fn line_up(
        &self,
        loaded: &Loaded,
        memory: &Arc<Mutex<Memory>>,
        line: Arc<Line>,
        target: Target,
    ) -> Option<Looked> {
        memory.lock().postponed(target.clone());
        let (owner, app) = (self.clone(), loaded.app.app.clone());
        if line.waiting.lock().insert(app.clone()) {
            let (memory, given_up) = (Arc::clone(memory), given_up(target, loaded.app.generation));
            self.catalog().tasks.spawn_once("owner::turn", async move {
                match line.turn().await {
                    Some(turn) => drop(owner.inner.lines.come.lock().insert(app.clone(), turn)),
                    None if memory.lock().is_postponed() => given_up(&mut memory.lock()),
                    None => {}
                }
                line.waiting.lock().remove(&app);
                owner.enqueue([app]);
            });
        }
        self.show_waiting(loaded, memory).await
    }

    /// Writes the status of an application that waits for a busy site.
    async fn show_waiting(&self, loaded: &Loaded, memory: &Mutex<Memory>) -> Option<Looked> {
        let until = steady_now() + IN_LINE;
        let untold = UNTOLD.saturating_sub(age(&loaded.entry));
        if loaded.app.status.phase.is_none() && !untold.is_zero() {
            return Some(Looked::Again(steady_now() + untold));
        }
        let status = status(&loaded.app, &memory.lock(), &self.inner.federation.moment());
        self.show(loaded, until, status, BTreeMap::new()).await
    }

    /// Asks in a task of its own, so that a site that hangs delays no other slot.
    fn ask_for_slot(
        &self,
        loaded: &Loaded,
        memory: Arc<Mutex<Memory>>,
        slot: SlotNumber,
        ask: Ask,
    ) {
        let memory_of: fn(&mut Memory, SlotNumber) -> Option<&mut Memory> = match ask {
            Ask::FindClaims | Ask::Reserve(..) => Memory::answered,
            Ask::Hold(..) => Memory::of_slot,
            Ask::Enqueue(..) | Ask::Renew(..) => |memory, _| Some(memory),
        };
        let line = match &ask {
            Ask::Reserve(room, record) => Some((
                self.line_for(loaded, room, record),
                given_up(room.target.clone(), record.generation),
            )),
            Ask::FindClaims | Ask::Hold(..) | Ask::Enqueue(..) | Ask::Renew(..) => None,
        };
        let (owner, app, asked) = (self.clone(), loaded.app.app.clone(), self.ask(loaded, ask));
        self.catalog().tasks.spawn_once("owner::ask", async move {
            let note = match line {
                Some((line, given_up)) => match line.turn().await {
                    Some(_turn) => asked.await,
                    None => given_up,
                },
                None => asked.await,
            };
            memory_of(&mut memory.lock(), slot).map(note);
            owner.enqueue([app]);
        });
    }
}

/// The time since an entry was written. One from the future counts as old, so that nothing waits for
/// a clock that is behind.
fn age(entry: &Entry) -> Duration {
    let (at, now) = (entry.modified.timestamp(), now());
    if now < at {
        Duration::MAX
    } else {
        Duration::from_millis(now.millis_since(at))
    }
}

//! The rounds of the coordinator for an application at several sites.
//!
//! Each site is a slot with an assignment of its own, which `plan.rs` moves and fails over like an
//! application at one site. The coordinator decides what concerns all slots, in this order:
//!
//! 1. `staffing.rs`: which slots exist.
//! 2. `division.rs`: their shares of the pods.
//! 3. `rollout.rs`: the revision of each.
//! 4. `retirement.rs`: when those go that are no longer wanted.
//!
//! A node is in one slot at most, in any role. One [`Commit`] stores a whole round.

mod division;
mod preview;
mod retirement;
mod rollout;
mod staffing;
mod state;
mod stored;
mod summary;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use krake_model::application::{CopyRole, MigrationStrategy};
use krake_model::assignment::Assigned;
use krake_model::several::{Coordination, SlotNumber, Strict};
use krake_model::{DecisionRecord, Steady};
use krake_placement::decide::summarize;
use krake_placement::wishes::OtherSlots;
use krake_spec::several::{Several, Sites};

pub use self::preview::{Preview, fill_vacated, preview};
use self::state::{Asking, SlotState};
pub(crate) use self::state::{SlotMemory, SlotOrder};
pub use self::stored::{Change, Commit, Slots, StoredSlot};
use crate::classify::State;
use crate::plan::runs_unseen;
use crate::status::{EventDraft, assign_event};
use crate::world::World;
use crate::{Ask, Memory, Next, Room, Step, StoredApp, plan, queue};

/// The most slots that change in one commit, which has to fit into a command of the catalog.
const CHANGES_MAX: usize = 25;
/// The candidates that the stored decision of a slot keeps beside its own sites.
const CANDIDATES_MAX: usize = 8;
/// How often an application tries again that waits until all its sites can start.
const STRICT_CHECK_MS: i64 = 5_000;

/// One round of the coordinator.
struct Round<'a> {
    app: &'a StoredApp,
    stored: &'a Slots,
    world: &'a dyn World,
    /// The application without anything that belongs to a slot.
    template: StoredApp,
    several: Option<Arc<Several>>,
    /// The record as it will be stored.
    record: Coordination,
    slots: Vec<SlotState>,
    /// How many slots should exist.
    wanted: usize,
    /// Why no slot starts yet.
    waits: Option<String>,
    changes: BTreeMap<SlotNumber, Change>,
    events: Vec<EventDraft>,
    asks: Vec<(SlotNumber, Ask)>,
    due: Steady,
}

/// Decides the next steps of all slots.
pub(crate) fn round(
    app: &StoredApp,
    stored: &Slots,
    memory: &mut Memory,
    world: &dyn World,
) -> (Vec<(SlotNumber, Ask)>, Next) {
    let mut round = Round::new(app, stored, memory, world);
    let mut next = round.run(memory);
    let due = round.queue();
    if let Next::Wait(until, ..) = &mut next {
        *until = due.min(*until);
    }
    let slots = round.slots.into_iter();
    memory.slots = slots.map(|slot| (slot.number, slot.memory)).collect();
    (round.asks, next)
}

impl<'a> Round<'a> {
    fn new(
        app: &'a StoredApp,
        stored: &'a Slots,
        memory: &mut Memory,
        world: &'a dyn World,
    ) -> Self {
        let template = state::template(app, stored);
        let mut round = Self {
            app,
            stored,
            world,
            several: app.policy.several.clone(),
            record: stored
                .record
                .clone()
                .unwrap_or_else(|| stored.first_record(app)),
            template,
            slots: Vec::new(),
            wanted: 1,
            waits: None,
            changes: BTreeMap::new(),
            events: Vec::new(),
            asks: Vec::new(),
            due: Steady::NEVER,
        };
        memory.copies.reports.retain(|report| report.uid == app.uid);
        let mut memories = std::mem::take(&mut memory.slots);
        let numbers: BTreeSet<SlotNumber> = stored
            .slots
            .keys()
            .chain(memories.keys())
            .copied()
            .collect();
        for number in numbers {
            let own = memories.remove(&number).unwrap_or_default();
            round
                .slots
                .push(SlotState::new(&round, number, own, &memory.copies.reports));
        }
        let copies = round.slots.iter().flat_map(|slot| slot.view.copies());
        memory.copies.nodes = copies.map(|copy| copy.target.node).collect();
        round
    }

    fn run(&mut self, memory: &Memory) -> Next {
        let (world, now) = (self.world, self.world.steady());
        let is_unseen = |slot: &SlotState| !self.app.deleting && runs_unseen(&slot.view, world);
        if self.recall(memory) {
            return self.conclude();
        }
        // This node may itself be cut off.
        if world.isolated() && (world.awaits_members() || self.slots.iter().any(is_unseen)) {
            self.due = now.plus_millis(1000);
            self.wanted = self.members().count().max(1);
            return self.conclude();
        }
        if self.app.deleting {
            return self.delete();
        }
        self.staff();
        self.divide();
        self.roll_out();
        self.give_shares();
        self.retire();
        if let Some(next) = self.reunite() {
            return next;
        }
        self.plan_slots();
        self.conclude()
    }

    /// Sends the tickets that are due, and returns when the next ones will be. A site knows one
    /// ticket of an application, so only the first slot that waits has any. Slots that start
    /// together have none, because capacity for one of them would be of no use.
    fn queue(&mut self) -> Steady {
        let (world, mut due) = (self.world, Steady::NEVER);
        let mut may_queue = !self.starts_together();
        for slot in &mut self.slots {
            let mut planner = std::mem::take(&mut slot.memory.planner);
            if may_queue && planner.search.queue.is_some() {
                let room = |memory: &Memory, target, needs| Room {
                    left_out: crate::ends::left_out(&slot.view, memory),
                    ..slot.room_at(world, target, needs)
                };
                let (tickets, next) = queue::due(&slot.view, &mut planner, world, room);
                (self.asks).extend(tickets.into_iter().map(|ticket| (slot.number, ticket)));
                (may_queue, due) = (false, next);
            } else {
                planner.search.queue = None;
            }
            slot.memory.planner = planner;
        }
        due
    }

    /// The slots that are to stay.
    fn members(&self) -> impl Iterator<Item = &SlotState> + Clone {
        let retiring = &self.record.retiring;
        self.slots
            .iter()
            .filter(|slot| !retiring.contains(&slot.number))
    }

    /// The positions of the slots that are to stay.
    fn positions(&self) -> Vec<usize> {
        let stays = |at: &usize| !self.record.retiring.contains(&self.slots[*at].number);
        (0..self.slots.len()).filter(stays).collect()
    }

    fn is_everywhere(&self) -> bool {
        self.several
            .as_ref()
            .is_some_and(|several| several.sites == Sites::All)
    }

    /// Whether no slot may start before all can.
    fn starts_together(&self) -> bool {
        let keys = [Strict::Sites, Strict::Spread, Strict::Replicas];
        let is_strict =
            |several: &Arc<Several>| keys.iter().any(|key| several.strict.contains(key));
        let is_new = |slot: &SlotState| {
            slot.view
                .assigned()
                .is_none_or(|one| one.targets().next().is_none())
        };
        self.several.as_ref().is_some_and(is_strict) && self.slots.iter().all(is_new)
    }

    /// The slots beside the one with this number.
    fn other_slots(&self, number: Option<SlotNumber>) -> OtherSlots {
        let is_other = |slot: &&SlotState| Some(slot.number) != number;
        let others = self.members().filter(is_other);
        let is_full = others
            .clone()
            .any(|slot| slot.is_stuck() && slot.destination().is_none());
        let searching = others.clone().filter(|slot| slot.searches() && !is_full);
        let named = self
            .slots
            .iter()
            .filter(is_other)
            .flat_map(SlotState::targets);
        OtherSlots {
            placed: others.filter_map(SlotState::destination).cloned().collect(),
            searching: searching.count(),
            occupied: named.map(|target| target.node).collect(),
        }
    }

    /// Why a slot does not leave a site that suits it.
    fn stays(&self, slot: &SlotState) -> Option<&'static str> {
        if self.is_everywhere() {
            Some("with `sites: all`, each copy stays at its site")
        } else if self.is_rolling() {
            Some("no copy moves during a rollout")
        } else {
            let is_due = self
                .slots
                .iter()
                .any(|other| other.is_retiring(&self.record))
                || self.another_moves(slot);
            is_due.then_some("another copy is moving, and one moves at a time")
        }
    }

    fn another_moves(&self, slot: &SlotState) -> bool {
        self.members()
            .any(|other| other.number != slot.number && other.is_moving())
    }

    /// Gives a slot its order, and lets it decide again if that is news.
    fn instruct(&mut self, at: usize) {
        let slot = &self.slots[at];
        let is_new = slot.variant.bundle.as_ref() != Some(&self.record.good);
        // A copy that stops before it moves would leave no copy running if all did so together.
        let is_queued = self.app.policy.migration_strategy == MigrationStrategy::Recreate
            && slot.state == Some(State::Up)
            && self.another_moves(slot);
        let order = SlotOrder {
            good: Arc::clone(self.stored.revision(Some(&self.record.good))),
            is_changed: slot.memory.decided != Some(self.app.generation),
            stays_anyway: is_queued || self.is_everywhere(),
            other_slots: self.other_slots(Some(slot.number)),
            variant: slot.variant.clone(),
            revision: Arc::clone(self.stored.revision(slot.variant.bundle.as_ref())),
            growth: slot.growth,
            stays: self.stays(slot),
            is_pinned: self.is_everywhere(),
            is_trial: is_new,
            waits: self.waits.clone(),
        };
        let sought = self.sought(slot);
        self.slots[at].obey(order, sought);
    }

    fn plan_slots(&mut self) {
        let is_together = self.starts_together();
        if is_together {
            self.check_strict();
        }
        let mut is_full = false;
        for at in self.positions() {
            self.instruct(at);
            let all_reserved = self.members().all(|slot| slot.reserved().is_some());
            let slot = &self.slots[at];
            let is_unplaced = slot.view.assigned().is_none() && slot.destination().is_none();
            let is_held = is_together
                && slot.reserved().is_some()
                && !all_reserved
                && self.changes.is_empty();
            // After one slot has found no site, the next ones would find none either.
            if slot.memory.asking.is_some() || is_held || (is_full && is_unplaced) {
                continue;
            }
            if self.changes.len() >= CHANGES_MAX {
                return;
            }
            self.plan_slot(at);
            is_full |= is_unplaced && self.slots[at].memory.planner.search.unplaceable.is_some();
        }
    }

    /// Lets all slots wait unless each of them would find a site.
    fn check_strict(&mut self) {
        let found = self
            .suppose()
            .iter()
            .filter(|one| one.chosen.is_some())
            .count();
        if found < self.wanted {
            self.waits = Some(format!(
                "only {found} of {} sites can start, and `strict` lets it wait for all",
                self.wanted
            ));
            self.due = self
                .due
                .min(self.world.steady().plus_millis(STRICT_CHECK_MS));
            for slot in &mut self.slots {
                slot.memory.planner.search.reserved = None;
            }
        }
    }

    fn plan_slot(&mut self, at: usize) {
        let (world, slot) = (self.world, &mut self.slots[at]);
        let number = slot.number;
        let step = plan(&slot.view, &mut slot.memory.planner, world);
        let is_free = slot
            .view
            .order
            .as_ref()
            .is_some_and(|order| order.stays.is_none() || order.is_pinned);
        if is_free && !matches!(step, Step::Reserve(..) | Step::FindClaims) {
            slot.memory.decided = Some(slot.view.generation);
        }
        match step {
            Step::Wait(until) => self.due = self.due.min(until),
            Step::FindClaims => {
                slot.memory.asking = Some(Asking::Claims);
                self.asks.push((number, Ask::FindClaims));
            }
            Step::Reserve(target, record) => {
                let room = slot.room_at(world, target.clone(), record.needs);
                self.asks.push((number, Ask::Reserve(room, record)));
                slot.memory.asking = Some(Asking::Room(target));
            }
            Step::Hold(target) => {
                let room = slot.room_at(world, target, slot.view.needs.resources);
                let assign = Box::new(slot.view.next_assignment());
                self.asks.push((number, Ask::Hold(room, assign)));
                self.plan_slot(at);
            }
            Step::Assign(next, decision) => {
                let before = slot.view.assigned();
                self.events.extend(assign_event(
                    before,
                    &next,
                    decision.as_deref(),
                    &slot.memory.planner,
                ));
                self.assign(at, *next, decision.map(|one| shortened(*one, number)));
            }
            Step::Unplaceable(decision) | Step::Stays(decision) => {
                self.changes
                    .insert(number, Change::Decide(shortened(*decision, number)));
            }
            Step::Finish(_) => {}
        }
    }

    /// Notes the next assignment of a slot. The later slots of this round see it.
    fn assign(&mut self, at: usize, next: Assigned, decision: Option<Box<DecisionRecord>>) {
        let slot = &mut self.slots[at];
        slot.next = Some(next.clone());
        slot.memory.assigned_at = Some(self.world.steady());
        self.changes
            .insert(slot.number, Change::Assign(Box::new(next), decision));
    }

    fn delete(&mut self) -> Next {
        let (mut away, mut is_over) = (Vec::new(), true);
        for at in 0..self.slots.len() {
            let slot = &mut self.slots[at];
            match plan(&slot.view, &mut slot.memory.planner, self.world) {
                Step::Finish(tombstone) => away.extend(tombstone),
                Step::Assign(next, _) if self.changes.len() < CHANGES_MAX => {
                    self.assign(at, *next, None)
                }
                Step::Wait(until) => (self.due, is_over) = (self.due.min(until), false),
                _ => is_over = false,
            }
        }
        if !is_over || !self.changes.is_empty() {
            return self.conclude();
        }
        Next::Finish(away.into_iter().reduce(|mut all, one| {
            all.targets.extend(one.targets);
            all
        }))
    }

    fn conclude(&mut self) -> Next {
        if self.changes.is_empty() && self.stored.record.as_ref() == Some(&self.record) {
            let (status, slots) = self.summary();
            return Next::Wait(self.due, Box::new(status), slots);
        }
        Next::Commit(Box::new(Commit {
            record: Some(self.record.clone()),
            changes: std::mem::take(&mut self.changes),
            events: std::mem::take(&mut self.events),
        }))
    }
}

/// A decision as a slot stores it.
fn shortened(mut decision: DecisionRecord, slot: SlotNumber) -> Box<DecisionRecord> {
    summarize(&mut decision, CANDIDATES_MAX, None);
    decision.slot = Some(slot);
    Box::new(decision)
}

/// Whether an assignment has a copy that is not being removed.
fn runs(assign: &Assigned) -> bool {
    assign
        .copies
        .iter()
        .any(|copy| copy.role != CopyRole::Deleting)
}

//! The coordinator of an application at several sites.
//!
//! Each site is a slot with an assignment of its own, which [`plan`] moves and fails over like an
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
mod seat;
mod staffing;
mod stored;
mod summary;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use krake_model::application::{ApplicationStatus, CopyRole, MigrationStrategy};
use krake_model::assignment::{Assigned, Tombstone};
use krake_model::decision::{Target, Verdict};
use krake_model::several::{Coordination, SlotNumber, Strict, Variant};
use krake_model::{DecisionRecord, Resources, Steady};
use krake_placement::wishes::OtherSlots;
use krake_spec::several::{Several, Sites};

pub use self::preview::{Preview, preview};
use self::seat::{Asking, Seat};
pub(crate) use self::seat::{Crew, Order};
pub use self::stored::{Change, Commit, Shape, Slots, StoredSlot};
use crate::classify::State;
use crate::plan::runs_unseen;
use crate::status::{EventDraft, assign_event};
use crate::world::World;
use crate::{Memory, Step, StoredApp, plan};

/// The most slots that change in one commit, which has to fit into a command of the catalog.
const CHANGES_MAX: usize = 25;
/// The candidates that the stored decision of a slot keeps beside its own sites.
const CANDIDATES_MAX: usize = 8;
/// How often an application tries again that waits until all its sites can start.
const STRICT_CHECK_MS: i64 = 5_000;

/// A question of one slot. The slot waits for [`Memory::answered`], except after `Hold`.
#[derive(Clone, Debug)]
pub enum Ask {
    /// Which sites have the claims that the manifests only name?
    FindClaims,
    /// Does the site reserve room for this variant?
    Reserve(Target, Variant, Box<DecisionRecord>),
    /// Does the site keep the room that a move needs?
    Hold(Target, Variant, Resources),
}

/// What follows from a round.
#[derive(Clone, Debug)]
pub enum Next {
    /// Store the status if it is news, and wait until something changes, or until this time.
    Wait(
        Steady,
        Box<ApplicationStatus>,
        BTreeMap<SlotNumber, ApplicationStatus>,
    ),
    /// Store these changes, then coordinate again.
    Commit(Box<Commit>),
    /// One site is left. Replace all records of slots by this assignment, with its decision.
    Reunite(Box<Assigned>, Option<Box<DecisionRecord>>),
    /// No copy is left at any site that is alive: remove the application.
    Finish(Option<Tombstone>),
}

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
    seats: Vec<Seat>,
    /// How many slots should exist.
    wanted: usize,
    /// Why no slot starts yet.
    waits: Option<String>,
    changes: BTreeMap<SlotNumber, Change>,
    events: Vec<EventDraft>,
    asks: Vec<(SlotNumber, Ask)>,
    due: Steady,
}

/// Decides the next steps of all slots. The questions are asked beside whatever comes next, so that
/// a site that hangs delays no other slot.
pub fn coordinate(
    app: &StoredApp,
    stored: &Slots,
    memory: &mut Memory,
    world: &dyn World,
) -> (Vec<(SlotNumber, Ask)>, Next) {
    let mut round = Round::new(app, stored, memory, world);
    let next = round.run(memory);
    let seats = round.seats.into_iter();
    memory.slots = seats.map(|seat| (seat.number, seat.crew)).collect();
    (round.asks, next)
}

impl<'a> Round<'a> {
    fn new(
        app: &'a StoredApp,
        stored: &'a Slots,
        memory: &mut Memory,
        world: &'a dyn World,
    ) -> Self {
        let template = seat::template(app);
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
            seats: Vec::new(),
            wanted: 1,
            waits: None,
            changes: BTreeMap::new(),
            events: Vec::new(),
            asks: Vec::new(),
            due: Steady::NEVER,
        };
        memory.copies.reports.retain(|report| report.uid == app.uid);
        let crews = std::mem::take(&mut memory.slots);
        let numbers: BTreeSet<SlotNumber> =
            stored.slots.keys().chain(crews.keys()).copied().collect();
        let mut crews = crews;
        for number in numbers {
            let crew = crews.remove(&number).unwrap_or_default();
            round
                .seats
                .push(Seat::new(&round, number, crew, &memory.copies.reports));
        }
        let copies = round.seats.iter().flat_map(|seat| seat.view.copies());
        memory.copies.nodes = copies.map(|copy| copy.target.node).collect();
        round
    }

    fn run(&mut self, memory: &Memory) -> Next {
        let (world, now) = (self.world, self.world.steady());
        let is_unseen = |seat: &Seat| !self.app.deleting && runs_unseen(&seat.view, world);
        if self.recall(memory) {
            return self.conclude();
        }
        // This node may itself be cut off.
        if world.isolated() && (world.awaits_members() || self.seats.iter().any(is_unseen)) {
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

    /// The slots that are to stay.
    fn members(&self) -> impl Iterator<Item = &Seat> + Clone {
        let retiring = &self.record.retiring;
        self.seats
            .iter()
            .filter(|seat| !retiring.contains(&seat.number))
    }

    /// The positions of the slots that are to stay.
    fn positions(&self) -> Vec<usize> {
        let stays = |at: &usize| !self.record.retiring.contains(&self.seats[*at].number);
        (0..self.seats.len()).filter(stays).collect()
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
        let is_new = |seat: &Seat| {
            seat.view
                .assigned()
                .is_none_or(|one| one.targets().next().is_none())
        };
        self.several.as_ref().is_some_and(is_strict) && self.seats.iter().all(is_new)
    }

    /// The slots beside the one with this number.
    fn other_slots(&self, number: Option<SlotNumber>) -> OtherSlots {
        let is_other = |seat: &&Seat| Some(seat.number) != number;
        let others = self.members().filter(is_other);
        let is_full = others
            .clone()
            .any(|seat| seat.is_stuck() && seat.destination().is_none());
        let searching = others.clone().filter(|seat| seat.searches() && !is_full);
        let named = self.seats.iter().filter(is_other).flat_map(Seat::targets);
        OtherSlots {
            placed: others.filter_map(Seat::destination).cloned().collect(),
            searching: searching.count(),
            occupied: named.map(|target| target.node).collect(),
        }
    }

    /// Why a slot does not leave a site that suits it.
    fn stays(&self, seat: &Seat) -> Option<&'static str> {
        if self.is_everywhere() {
            Some("with `sites: all`, each copy stays at its site")
        } else if self.is_rolling() {
            Some("no copy moves during a rollout")
        } else {
            let is_due = self
                .seats
                .iter()
                .any(|other| other.is_retiring(&self.record))
                || self.another_moves(seat);
            is_due.then_some("another copy is moving, and one moves at a time")
        }
    }

    fn another_moves(&self, seat: &Seat) -> bool {
        self.members()
            .any(|other| other.number != seat.number && other.is_moving())
    }

    /// Gives a slot its order, and lets it decide again if that is news.
    fn instruct(&mut self, at: usize) {
        let seat = &self.seats[at];
        let is_new = seat.variant.bundle.as_ref() != Some(&self.record.good);
        // A copy that stops before it moves would leave no copy running if all did so together.
        let is_queued = self.app.policy.migration_strategy == MigrationStrategy::Recreate
            && seat.state == Some(State::Up)
            && self.another_moves(seat);
        let order = Order {
            good: Arc::clone(self.stored.shape(Some(&self.record.good))),
            is_changed: seat.crew.decided != Some(self.app.generation),
            stays_anyway: is_queued || self.is_everywhere(),
            other_slots: self.other_slots(Some(seat.number)),
            variant: seat.variant.clone(),
            shape: Arc::clone(self.stored.shape(seat.variant.bundle.as_ref())),
            growth: seat.growth,
            stays: self.stays(seat),
            is_pinned: self.is_everywhere(),
            is_trial: is_new,
            waits: self.waits.clone(),
        };
        let sought = self.sought(seat);
        self.seats[at].obey(order, sought);
    }

    fn plan_slots(&mut self) {
        let is_together = self.starts_together();
        if is_together {
            self.check_strict();
        }
        let mut is_full = false;
        for at in self.positions() {
            self.instruct(at);
            let all_reserved = self.members().all(|seat| seat.reserved().is_some());
            let seat = &self.seats[at];
            let is_unplaced = seat.view.assigned().is_none() && seat.destination().is_none();
            let is_held = is_together
                && seat.reserved().is_some()
                && !all_reserved
                && self.changes.is_empty();
            // After one slot has found no site, the next ones would find none either.
            if seat.crew.asking.is_some() || is_held || (is_full && is_unplaced) {
                continue;
            }
            if self.changes.len() >= CHANGES_MAX {
                return;
            }
            self.plan_slot(at);
            is_full |= is_unplaced && self.seats[at].crew.memory.search.unplaceable.is_some();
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
            for seat in &mut self.seats {
                seat.crew.memory.search.reserved = None;
            }
        }
    }

    fn plan_slot(&mut self, at: usize) {
        let (world, seat) = (self.world, &mut self.seats[at]);
        let number = seat.number;
        let step = plan(&seat.view, &mut seat.crew.memory, world);
        let is_free = seat
            .view
            .order
            .as_ref()
            .is_some_and(|order| order.stays.is_none() || order.is_pinned);
        if is_free && !matches!(step, Step::Reserve(..) | Step::FindClaims) {
            seat.crew.decided = Some(seat.view.generation);
        }
        let variant = |target: &Target| seat.sought_at(world, target);
        match step {
            Step::Wait(until) => self.due = self.due.min(until),
            Step::FindClaims => {
                seat.crew.asking = Some(Asking::Claims);
                self.asks.push((number, Ask::FindClaims));
            }
            Step::Reserve(target, record) => {
                self.asks.push((
                    number,
                    Ask::Reserve(target.clone(), variant(&target), record),
                ));
                seat.crew.asking = Some(Asking::Room(target));
            }
            Step::Hold(target) => {
                let needs = seat.view.needs.resources;
                self.asks
                    .push((number, Ask::Hold(target.clone(), variant(&target), needs)));
                self.plan_slot(at);
            }
            Step::Assign(next, decision) => {
                let before = seat.view.assigned();
                self.events.extend(assign_event(
                    before,
                    &next,
                    decision.as_deref(),
                    &seat.crew.memory,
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
        let seat = &mut self.seats[at];
        seat.next = Some(next.clone());
        seat.crew.assigned_at = Some(self.world.steady());
        self.changes
            .insert(seat.number, Change::Assign(Box::new(next), decision));
    }

    fn delete(&mut self) -> Next {
        let (mut away, mut is_over) = (Vec::new(), true);
        for at in 0..self.seats.len() {
            let seat = &mut self.seats[at];
            match plan(&seat.view, &mut seat.crew.memory, self.world) {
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
            record: self.record.clone(),
            changes: std::mem::take(&mut self.changes),
            events: std::mem::take(&mut self.events),
        }))
    }
}

/// A decision as a slot stores it.
fn shortened(mut decision: DecisionRecord, slot: SlotNumber) -> Box<DecisionRecord> {
    let mut position = 0;
    decision.candidates.retain(|candidate| {
        position += 1;
        position <= CANDIDATES_MAX
            || candidate.verdict == Verdict::Chosen
            || decision.previous.as_ref() == Some(&candidate.target)
    });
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

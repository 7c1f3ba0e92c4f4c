//! What the coordinator would decide, for `plan`, `why` and `simulate`.

use std::collections::BTreeMap;
use std::time::Duration;

use krake_model::decision::{Target, Trigger};
use krake_model::several::Variant;
use krake_model::{DecisionRecord, Resources};
use krake_placement::decide::decide;

use super::{Round, Slots};
use crate::placement::problem_for;
use crate::what_if::remembered;
use crate::world::World;
use crate::{Memory, StoredApp, affinity, wishes};

/// Where the slots of an application would run.
#[derive(Clone, Debug)]
pub struct Preview {
    /// The decision of each slot. Of those that find no first site, it has only one.
    pub decisions: Vec<DecisionRecord>,
    /// What each of the sites that have no copy yet would be asked to take.
    pub arrivals: Vec<(Target, Variant, Resources)>,
    /// The sites whose copies would go without a replacement.
    pub retired: Vec<Target>,
    /// The wishes that would not be met.
    pub unmet: Vec<String>,
}

/// Decides about all slots as the coordinator would, with the newest bundle, once every move has
/// had its time. `refusals` are the answers of sites that were asked.
pub fn preview(
    app: &StoredApp,
    stored: &Slots,
    world: &dyn World,
    refusals: &BTreeMap<Target, String>,
) -> Preview {
    let mut round = Round::new(app, stored, &mut Memory::default(), world);
    if round
        .record
        .failed
        .as_ref()
        .is_none_or(|failed| failed.bundle != stored.newest.0)
    {
        round.record.good.clone_from(&stored.newest.0);
    }
    round.staff();
    round.divide();
    for seat in &mut round.seats {
        let silent = std::mem::take(&mut seat.crew.memory.copies.silent_since);
        seat.crew.memory = remembered(&seat.view);
        seat.crew.memory.copies.silent_since = silent;
        for (target, why) in refusals {
            seat.crew
                .memory
                .refuse(target.clone(), app.generation, why.clone(), world.steady());
        }
        seat.variant.bundle = Some(round.record.good.clone());
        seat.view.policy.hold_for = Duration::ZERO;
    }
    round.give_shares();
    if round.starts_together() {
        round.check_strict();
    }
    let decisions = round.suppose();
    let placed: Vec<Target> = decisions
        .iter()
        .filter_map(|one| one.chosen.clone())
        .collect();
    let retiring = round
        .seats
        .iter()
        .filter(|seat| seat.is_retiring(&round.record));
    let (next, memory) = round.next_copy();
    let arrival = |decision: &DecisionRecord| {
        let target = decision
            .chosen
            .clone()
            .filter(|_| decision.chosen != decision.previous)?;
        let seat = round
            .seats
            .iter()
            .find(|seat| Some(seat.number) == decision.slot)?;
        Some((
            target.clone(),
            seat.sought_at(world, &target),
            decision.needs,
        ))
    };
    Preview {
        arrivals: decisions.iter().filter_map(arrival).collect(),
        retired: retiring
            .filter_map(|seat| Some(seat.view.active()?.target.clone()))
            .collect(),
        unmet: wishes::unmet(&next, &memory, world, (&placed, round.wanted)),
        decisions,
    }
}

impl Round<'_> {
    /// Decides about one slot after the other, without asking a site or changing anything.
    pub(super) fn suppose(&mut self) -> Vec<DecisionRecord> {
        let mut decisions = Vec::new();
        let orders: Vec<u64> = self.seats.iter().map(|seat| seat.crew.order).collect();
        for at in self.positions() {
            let mut decision = self.decision_of(at);
            if decision.chosen.is_none() && self.record.division.is_some() {
                // It would try again with the smallest share.
                let shown = self.seats[at].view.decision.replace(decision);
                decision = self.decision_of(at);
                self.seats[at].view.decision = shown;
            }
            let is_last = decision.chosen.is_none() && decision.previous.is_none();
            let seat = &mut self.seats[at];
            let is_waiting = seat.is_lost() && decision.chosen == decision.previous;
            seat.supposed = seat
                .asked()
                .cloned()
                .or(decision.chosen.clone())
                .filter(|_| !is_waiting);
            decisions.push(decision);
            if is_last {
                break;
            }
        }
        for (seat, order) in self.seats.iter_mut().zip(orders) {
            (seat.supposed, seat.crew.order) = (None, order);
        }
        decisions
    }

    fn decision_of(&mut self, at: usize) -> DecisionRecord {
        self.instruct(at);
        let seat = &self.seats[at];
        let view = seat.view.with_found_data(&seat.crew.memory);
        let problem = problem_for(&view, &seat.crew.memory, self.world, Trigger::Plan);
        let mut decision = decide(&problem).record;
        affinity::explain(&view, &mut decision);
        decision.slot = Some(seat.number);
        decision
    }
}

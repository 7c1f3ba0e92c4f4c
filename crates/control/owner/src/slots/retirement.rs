//! The end of slots that are no longer wanted, and the way back to a single site.

use krake_model::application::CopyRole;
use krake_model::assignment::Assigned;
use krake_model::phase::Phase;

use super::state::SlotState;
use super::{CHANGES_MAX, Change, Next, Round, runs};
use crate::classify::{State, classify};
use crate::plan::next_verdict;
use crate::roles::set_role;

impl Round<'_> {
    /// Takes the next step with each slot that is to go.
    pub(super) fn retire(&mut self) {
        for at in 0..self.slots.len() {
            let slot = &self.slots[at];
            let is_retiring = self.record.retiring.contains(&slot.number);
            let Some(assign) = slot.view.assigned().filter(|_| is_retiring).cloned() else {
                continue;
            };
            if self.changes.len() >= CHANGES_MAX {
                return;
            }
            self.due = self
                .due
                .min(next_verdict(&slot.view, &slot.memory.planner, self.world));
            let mut next = self.withdraw(at, assign.clone());
            // While it waits, it takes no part in a rollout, and leaves the Jobs to another slot.
            let variant = &mut self.slots[at].variant;
            variant.bundle = Some(self.record.good.clone());
            variant.without_jobs = self
                .stored
                .revision(variant.bundle.as_ref())
                .without_jobs
                .is_some();
            self.instruct(at);
            crate::variant::set(&self.slots[at].view, self.world, &mut next);
            if next.copies.is_empty() {
                self.changes.insert(self.slots[at].number, Change::Remove);
            } else if next != assign {
                self.assign(at, next, None);
            }
        }
    }

    /// The copy stays until the others are ready. It is outgoing while its clients finish, and then
    /// it is deleted.
    fn withdraw(&mut self, at: usize, mut next: Assigned) -> Assigned {
        let (world, policy, now) = (self.world, &self.app.policy, self.world.steady());
        let counts =
            |slot: &&SlotState| slot.place().is_some() || (slot.searches() && !slot.is_stuck());
        let any_is_up = self.members().any(|slot| slot.state == Some(State::Up));
        let all_are_up = any_is_up
            && self
                .members()
                .filter(counts)
                .all(|slot| self.has_its_pods(slot));
        let slot = &mut self.slots[at];
        let state = |target| classify(&slot.view, &slot.memory.planner, world, target);
        let mut copies = slot.view.copies();
        let serves =
            copies.any(|copy| copy.role != CopyRole::Deleting && !state(&copy.target).is_lost());
        next.copies.retain(|copy| {
            let state = classify(&slot.view, &slot.memory.planner, world, &copy.target);
            !(world.has_left(&copy.target.node)
                || copy.role == CopyRole::Deleting && state == State::Gone)
        });
        let role = next
            .copy(CopyRole::Active)
            .map_or(CopyRole::Outgoing, |copy| copy.role);
        slot.memory
            .leaving_since
            .take_if(|(known, _)| *known != role || !any_is_up);
        let (_, since) = *slot.memory.leaving_since.get_or_insert((role, now));
        let end = since
            + if role == CopyRole::Active {
                policy.ready_timeout
            } else {
                policy.overlap
            };
        let is_due = match role {
            // One broken copy elsewhere must not keep a site from being emptied.
            CopyRole::Active => all_are_up || (any_is_up && now >= end),
            _ => any_is_up && now >= end,
        };
        if serves && !is_due {
            if end > now {
                self.due = self.due.min(end);
            }
            return next;
        }
        (next.pending, next.back, next.from_silent) = (None, None, false);
        let drains = serves && role == CopyRole::Active;
        let has_outgoing = next.copy(CopyRole::Outgoing).is_some();
        for copy in next
            .copies
            .iter_mut()
            .filter(|copy| copy.role != CopyRole::Deleting)
        {
            if drains && (copy.role == CopyRole::Outgoing || !has_outgoing) {
                set_role(copy, CopyRole::Outgoing, world.now());
            } else {
                set_role(copy, CopyRole::Deleting, world.now());
                next.carry_over.retired.insert(copy.target.node);
            }
        }
        next
    }

    /// Makes the last slot the application's only assignment. It takes over the copies whose sites
    /// have not confirmed their removal.
    pub(super) fn reunite(&self) -> Option<Next> {
        let is_many = self
            .several
            .as_ref()
            .is_some_and(|several| several.is_many());
        let [last] = self.members().collect::<Vec<&SlotState>>()[..] else {
            return None;
        };
        let others = self.slots.iter().filter(|slot| slot.number != last.number);
        let others = others.filter_map(|slot| slot.view.assigned());
        // The status of an application at one site would take the others for its earlier copies.
        let mut shown = self.app.status.copies.iter();
        let is_shown = shown.all(|copy| {
            copy.role == CopyRole::Deleting || copy.slot.is_none_or(|slot| slot == last.number)
        });
        let mut next = last.view.next_assignment();
        let is_at_rest = matches!(Phase::of(&next), Phase::Running(_) | Phase::Unplaced);
        // Only a slot can keep the good bundle while the spec has one that has failed.
        let is_needed = is_many || self.record.failed.is_some();
        if is_needed
            || !self.changes.is_empty()
            || !is_shown
            || !is_at_rest
            || others.clone().any(runs)
        {
            return None;
        }
        for other in others {
            next.copies.extend(other.copies.iter().cloned());
            next.carry_over.retired.extend(&other.carry_over.retired);
        }
        let mut single = self.app.clone();
        single.assign = None;
        next.generation = self.app.generation;
        next.variant = None;
        crate::variant::set(&single, self.world, &mut next);
        let mut decision = last.view.decision.clone().map(Box::new);
        if let Some(decision) = &mut decision {
            (decision.slot, decision.needs) = (None, self.app.needs.resources);
        }
        Some(Next::Reunite(Box::new(next), decision))
    }
}

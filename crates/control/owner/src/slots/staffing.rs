//! Which slots exist: as many as the spec asks for, or one for each allowed site.

use std::collections::BTreeSet;

use krake_model::NodeId;
use krake_model::application::{CopyRole, FailoverMode};
use krake_model::condition::EventReason;
use krake_model::decision::Target;
use krake_model::several::{SITES_MAX, SlotNumber};
use krake_placement::appraisal::{Entry, appraise};
use krake_placement::decide::{Problem, SiteState};
use krake_placement::wishes::lack_of_spread;
use krake_spec::constraint::Constraint;
use krake_spec::several::Sites;

use super::state::{SlotMemory, SlotState};
use super::{Change, Round, runs};
use crate::Memory;
use crate::departed::{awaited, held_at};
use crate::restored::forgotten;
use crate::roles::assign_role;
use crate::status::EventDraft;
use crate::wishes::one_more;

/// The most slots, with those whose sites have not confirmed their removal.
const SLOTS_MAX: usize = SITES_MAX as usize + 10;

impl Round<'_> {
    fn add_slot(&mut self) -> Option<usize> {
        let is_free = |number: &SlotNumber| {
            !self.changes.contains_key(number)
                && self.slots.iter().all(|slot| slot.number != *number)
        };
        let number = (0..SLOTS_MAX as SlotNumber).find(is_free)?;
        self.slots
            .push(SlotState::new(self, number, SlotMemory::default(), &[]));
        Some(self.slots.len() - 1)
    }

    /// Gives a slot to a copy that a restored catalog does not know. If there are too many then,
    /// the worst one goes. Returns whether there is such a copy.
    pub(super) fn recall(&mut self, memory: &Memory) -> bool {
        let epoch = self.slots.iter().filter_map(|slot| slot.view.epoch()).max();
        let is_named = |node| {
            self.slots
                .iter()
                .flat_map(SlotState::targets)
                .any(|at| at.node == node)
        };
        let found = forgotten(self.app, epoch, is_named, memory, self.world);
        let Some((target, at)) = found.and_then(|(_, target)| Some((target, self.add_slot()?)))
        else {
            return false;
        };
        let mut next = self.slots[at].view.next_assignment();
        assign_role(&mut next, &target, CopyRole::Active, self.world.now());
        self.instruct(at);
        crate::variant::set(&self.slots[at].view, self.world, &mut next);
        self.assign(at, next, None);
        true
    }

    /// Adds slots, or chooses those that go.
    pub(super) fn staff(&mut self) {
        let is_unread = |one: &Constraint| matches!(one, Constraint::Unsupported(_));
        self.wanted = match self.several.as_ref().map(|several| several.sites) {
            // A spec that this version cannot read says nothing about the number.
            _ if self.app.policy.require.iter().any(is_unread) => self.members().count().max(1),
            Some(Sites::All) => self.allowed_sites(),
            Some(Sites::Count(count)) => count as usize,
            None => 1,
        };
        // A copy that is to go stays after all if no other one has taken its place.
        while !self.is_everywhere()
            && self.members().filter(|slot| slot.has_copy()).count() < self.wanted
        {
            let Some(slot) = self
                .slots
                .iter()
                .find(|slot| slot.is_retiring(&self.record))
            else {
                break;
            };
            self.record.retiring.remove(&slot.number);
        }
        while self.members().count() < self.wanted && self.add_slot().is_some() {}
        let mut problem = None;
        while self.members().count() > self.wanted {
            let problem = problem.get_or_insert_with(|| self.any_copy());
            let Some(worst) = self.worst(problem) else {
                break;
            };
            self.give_up(worst, "the application needs fewer sites");
        }
        let retiring = &mut self.record.retiring;
        retiring.retain(|number| self.slots.iter().any(|slot| slot.number == *number));
        self.place_jobs();
    }

    /// Gives the Jobs that run once to another slot if theirs has no site, or none that is alive.
    /// They wait for a site that has data, as at one site.
    fn place_jobs(&mut self) {
        let app = self.app.with_found_data(&Memory::default());
        let fails_over = app.policy.failover_mode == FailoverMode::Prompt;
        let is_down = |slot: &SlotState| {
            let is_hopeless = slot.is_stuck() || self.is_everywhere();
            slot.destination().is_none()
                && if slot.is_lost() {
                    fails_over && is_hopeless
                } else {
                    slot.is_stuck()
                }
        };
        let holder = self
            .members()
            .find(|slot| slot.number == self.record.jobs_at);
        let placed = self.members().find(|slot| slot.place().is_some());
        let next = match holder {
            None => placed.or(self.members().next()),
            Some(holder) => placed.filter(|_| is_down(holder)),
        };
        self.record.jobs_at = next.map_or(self.record.jobs_at, |slot| slot.number);
    }

    /// The decision about a copy, regardless of the others.
    fn any_copy(&self) -> Problem {
        let mut app = self.template.clone();
        app.needs = self
            .stored
            .revision(Some(&self.record.good))
            .needs(&Default::default());
        app.kept.clear();
        one_more(&app, &Memory::default(), self.world)
    }

    /// Gives up the slots at sites that are no longer allowed. Returns the number of allowed sites.
    fn allowed_sites(&mut self) -> usize {
        let problem = self.any_copy();
        let open = appraise(&problem)
            .into_iter()
            .filter(|one| one.entry != Entry::Closed);
        let mut nodes: BTreeSet<NodeId> = open.map(|one| one.site.target.node).collect();
        let mut refused = Vec::new();
        // A slot that waits for its data stands for that site, also when it has joined again.
        for data in self
            .members()
            .filter_map(|slot| awaited(&slot.view, self.world))
        {
            let mut sites = problem.sites.iter().map(|site| &site.target);
            nodes.insert(sites.find(|at| at.site == data.site).unwrap_or(data).node);
        }
        for slot in self
            .slots
            .iter()
            .filter(|slot| slot.assignment().is_some_and(runs))
        {
            let outgoing = || slot.view.assigned()?.copy(CopyRole::Outgoing);
            let copy = slot.view.active().or_else(outgoing);
            let Some(target) = copy.map(|copy| &copy.target) else {
                continue;
            };
            let site = problem.sites.iter().find(|site| site.target == *target);
            // A move ends first. A retiring slot would keep both sites until another slot is up,
            // and that slot may need the old site.
            let is_moving = slot.view.active().is_some() && outgoing().is_some();
            if (self.world.has_left(&target.node) && !is_held(slot))
                || site.is_some_and(|site| !is_moving && has_to_leave(slot, site))
            {
                refused.push(slot.number);
            } else {
                nodes.insert(target.node);
                self.record.retiring.remove(&slot.number);
            }
        }
        // As at one site, the last copy stays while no site is allowed.
        let is_up = |number: &SlotNumber| {
            self.slots
                .iter()
                .any(|slot| slot.number == *number && slot.serves())
        };
        let last = refused
            .iter()
            .copied()
            .min_by_key(|number| (self.record.retiring.contains(number), !is_up(number)));
        if let Some(last) = last.filter(|_| nodes.is_empty()) {
            refused.retain(|number| *number != last);
            self.record.retiring.remove(&last);
        }
        for number in refused {
            self.give_up(number, "the site is no longer allowed, or is being emptied");
        }
        nodes.len().clamp(1, SITES_MAX as usize)
    }

    /// The slot that is missed least.
    fn worst(&self, problem: &Problem) -> Option<SlotNumber> {
        let appraised = appraise(problem);
        let pin = self.app.policy.pin.as_deref();
        // The newest spec may have no `jobs` any more, while only one copy has them.
        let lacks_jobs =
            |slot: &SlotState| slot.assigned_variant().is_some_and(|one| one.without_jobs);
        let has_jobs =
            self.stored.newest.without_jobs.is_some() || self.slots.iter().any(lacks_jobs);
        let rank = |slot: &&SlotState| {
            let site = appraised
                .iter()
                .find(|one| Some(&one.site.target) == slot.destination());
            let others: Vec<Target> = self.other_slots(Some(slot.number)).placed;
            let lack = |several| lack_of_spread(several, &problem.sites, &others);
            let homes = &self.app.policy.home;
            let home = site.and_then(|one| homes.iter().position(|home| one.site.matches(home)));
            let is_pinned = pin
                .zip(site)
                .is_some_and(|(pin, one)| pin.site == one.site.target.site);
            // A copy is not ready while one of its Jobs runs.
            let works =
                slot.serves() || !slot.is_lost() && slot.report().is_some_and(|it| it.works);
            let is_needed = (slot.has_copy(), site.is_some(), is_pinned, works);
            let is_allowed = site.is_some_and(|one| !has_to_leave(slot, one.site));
            (
                (
                    is_needed,
                    is_allowed,
                    has_jobs && slot.number == self.record.jobs_at,
                ),
                std::cmp::Reverse(home.unwrap_or(usize::MAX)),
                self.several.as_deref().map(lack),
                std::cmp::Reverse(site.map(|one| one.site.wishes.len())),
                // Scores are not negative, so their bits have the same order.
                site.map(|one| one.value.to_bits()),
                std::cmp::Reverse(slot.number),
            )
        };
        self.members().min_by_key(rank).map(|slot| slot.number)
    }

    fn give_up(&mut self, number: SlotNumber, why: &str) {
        let Some(at) = self.slots.iter().position(|slot| slot.number == number) else {
            return;
        };
        if self.slots[at].view.assigned().is_none() {
            self.slots.remove(at);
            if self.stored.slots.contains_key(&number) {
                self.changes.insert(number, Change::Remove);
            }
        } else if self.record.retiring.insert(number) {
            let slot = &mut self.slots[at];
            slot.memory.planner.search.end();
            slot.memory.leaving_since = None;
            self.events
                .extend(slot.view.active().map(|copy| EventDraft {
                    reason: EventReason::Retiring,
                    message: format!(
                        "{}: {why}; this copy goes when the others are ready",
                        copy.target
                    ),
                }));
        }
    }
}

/// Whether a slot has data that only its user may leave behind.
fn is_held(slot: &SlotState) -> bool {
    let memory = &slot.memory.planner;
    held_at(&slot.view.with_found_data(memory), memory).is_some()
}

/// Whether a copy has to leave its site. One that may not move stays until its site leaves, and
/// even then if it has data there.
fn has_to_leave(slot: &SlotState, site: &SiteState) -> bool {
    let metrics = site.own_metrics();
    let is_broken = |constraint: &Constraint| {
        let is_unknown =
            matches!(constraint, Constraint::Metric { name, .. } if !metrics.contains_key(name));
        !is_unknown && constraint.check(&site.labels, &metrics).is_err()
    };
    let is_unwanted = site.draining
        || site.wishes.iter().any(|wish| wish.is_strict)
        || slot.view.policy.require.iter().any(is_broken);
    (site.leaving && !is_held(slot))
        || (is_unwanted && slot.view.with_found_data(&slot.memory.planner).may_move())
}

//! The shares of slots. They follow from stored numbers, never from a report (I12).

use std::collections::{BTreeMap, BTreeSet};

use krake_model::decision::Target;
use krake_model::several::{Division, Part, SlotNumber, Variant};
use krake_placement::decide::SiteState;
use krake_placement::shares::{Shares, divide};
use krake_placement::wishes::uncovered;
use krake_spec::several::Several;

use super::Round;
use super::state::SlotState;
use crate::classify::State;

/// The site for which a slot has its share.
fn site_of(slot: &SlotState) -> Option<&Target> {
    slot.place().or(slot.destination())
}

impl Round<'_> {
    fn dividing(&self) -> Option<&Several> {
        self.several.as_deref().filter(|several| several.divides)
    }

    /// The slots that have a share: those with a site, and those that may still find one.
    fn sharing(&self) -> Vec<&SlotState> {
        let is_full = self
            .members()
            .any(|slot| slot.is_stuck() && slot.destination().is_none());
        let shares = |slot: &&SlotState| site_of(slot).is_some() || (slot.searches() && !is_full);
        self.members().filter(shares).collect()
    }

    /// Brings the division up to date. Only a slot at a new site has its room measured again.
    pub(super) fn divide(&mut self) {
        let Some(several) = self.dividing() else {
            self.record.division = None;
            return;
        };
        let sharing = self.sharing();
        let state = |slot: &SlotState| {
            let target = site_of(slot)?;
            self.world
                .sites()
                .iter()
                .find(|site| site.target == *target)
        };
        let sites: Vec<&SiteState> = sharing.iter().filter_map(|slot| state(slot)).collect();
        // A slot at a site without a weight stands in for one whose site is missing.
        let mut spare = uncovered(several, &sites).into_iter();
        let before = self.record.division.as_ref();
        let is_current = before.is_some_and(|before| before.generation == self.app.generation);
        let part = |slot: &&SlotState| {
            let (site, own) = (state(slot), slot.view.needs.resources);
            let name = site_of(slot).map(Target::to_string).unwrap_or_default();
            let known = before.and_then(|before| before.parts.get(&slot.number));
            let room = match known.filter(|known| known.site == name) {
                Some(known) if is_current => known.room,
                None if before.is_some() && slot.place().is_some() => {
                    site.map(|site| site.free.max(&own))
                }
                _ if slot.place().is_some() => site.map(|site| site.free.saturating_add(&own)),
                _ => site.map(|site| site.free),
            };
            let entry = site
                .and_then(|site| site.weight_in(several))
                .or_else(|| spare.next());
            let weight = entry.map_or(1, |at| several.weights[at].1);
            (
                slot.number,
                Part {
                    site: name,
                    weight,
                    room,
                },
            )
        };
        let parts = sharing.iter().map(part).collect();
        self.record.division = Some(Division {
            generation: self.app.generation,
            parts,
        });
    }

    /// The shares of all slots in a bundle.
    pub(super) fn shares(&self, bundle: Option<&String>) -> BTreeMap<SlotNumber, Shares> {
        let revision = self.stored.revision(bundle);
        let division = self.record.division.as_ref();
        division.map_or_else(BTreeMap::new, |division| {
            divide(division, &revision.divisible, &revision.fixed())
        })
    }

    /// The variant for which a slot needs room. One without a site asks for an even share, and for
    /// one pod of each object after it has found no site for that.
    pub(super) fn sought(&self, slot: &SlotState) -> Variant {
        let mut variant = slot.variant.clone();
        if self.dividing().is_some() && (slot.state.is_none() || slot.is_lost()) {
            let ways = if slot.is_stuck() {
                u32::MAX
            } else {
                self.wanted as u32
            };
            let objects = self
                .stored
                .revision(variant.bundle.as_ref())
                .divisible
                .iter();
            variant.shares = objects
                .map(|one| (one.title.clone(), one.pods.div_ceil(ways)))
                .collect();
        }
        variant
    }

    /// Gives each slot its share, and the Jobs that run once. A share falls only when the pods that
    /// replace it are ready (I14).
    pub(super) fn give_shares(&mut self) {
        let bundles = BTreeSet::from_iter(self.members().map(|slot| slot.variant.bundle.clone()));
        let of = |bundle: Option<String>| (bundle.clone(), self.shares(bundle.as_ref()));
        let all: BTreeMap<_, _> = bundles.into_iter().map(of).collect();
        let has_division = self.record.division.is_some();
        for at in self.positions() {
            let slot = &mut self.slots[at];
            if let Some(shares) = all[&slot.variant.bundle].get(&slot.number) {
                slot.variant.shares.clone_from(shares);
            } else if !has_division {
                slot.variant.shares.clear();
            }
            let revision = self.stored.revision(slot.variant.bundle.as_ref());
            slot.variant.without_jobs =
                revision.without_jobs.is_some() && slot.number != self.record.jobs_at;
            slot.variant.overrides.clear();
            if revision.without_jobs.is_some() && !slot.variant.without_jobs {
                slot.view
                    .status
                    .completed_jobs
                    .extend(self.app.status.completed_jobs.iter().cloned());
                slot.view
                    .status
                    .failed_jobs
                    .extend(self.app.status.failed_jobs.iter().cloned());
            }
        }
        if !has_division || self.sharing().iter().all(|slot| self.has_its_pods(slot)) {
            return;
        }
        for at in self.positions() {
            let slot = &self.slots[at];
            if slot.state.is_some() && !slot.is_lost() && self.runs_its_bundle(slot) {
                let pods = self.pods_of(slot, slot.assigned_variant());
                for (title, share) in &mut self.slots[at].variant.shares {
                    *share = pods.get(title).map_or(*share, |before| *before.max(share));
                }
            }
        }
    }

    fn runs_its_bundle(&self, slot: &SlotState) -> bool {
        let assigned = slot
            .assigned_variant()
            .and_then(|variant| variant.bundle.as_ref());
        slot.variant.bundle.as_ref() == Some(assigned.unwrap_or(&self.record.good))
    }

    /// The pods that a variant of a slot's bundle has of each object that can be divided.
    fn pods_of(&self, slot: &SlotState, variant: Option<&Variant>) -> Shares {
        let objects = self
            .stored
            .revision(slot.variant.bundle.as_ref())
            .divisible
            .iter();
        let share = |title| variant.and_then(|variant| variant.shares.get(title).copied());
        objects
            .map(|one| (one.title.clone(), share(&one.title).unwrap_or(one.pods)))
            .collect()
    }

    /// Whether a slot is up with its share at least.
    pub(super) fn has_its_pods(&self, slot: &SlotState) -> bool {
        let [now, wanted] =
            [slot.assigned_variant(), Some(&slot.variant)].map(|one| self.pods_of(slot, one));
        slot.state == Some(State::Up)
            && self.runs_its_bundle(slot)
            && now
                .values()
                .zip(wanted.values())
                .all(|(now, wanted)| now >= wanted)
    }
}

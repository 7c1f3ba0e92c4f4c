//! The shares of slots. They follow from stored numbers, never from a report (I12).

use std::collections::{BTreeMap, BTreeSet};

use krake_model::decision::Target;
use krake_model::several::{Division, Part, SlotNumber, Variant};
use krake_placement::decide::SiteState;
use krake_placement::shares::{Shares, divide};
use krake_placement::wishes::uncovered;
use krake_spec::several::Several;

use super::Round;
use super::seat::Seat;
use crate::classify::State;

/// The site for which a slot has its share.
fn site_of(seat: &Seat) -> Option<&Target> {
    seat.place().or(seat.destination())
}

impl Round<'_> {
    fn dividing(&self) -> Option<&Several> {
        self.several.as_deref().filter(|several| several.divides)
    }

    /// The slots that have a share: those with a site, and those that may still find one.
    fn sharing(&self) -> Vec<&Seat> {
        let is_full = self
            .members()
            .any(|seat| seat.is_stuck() && seat.destination().is_none());
        let shares = |seat: &&Seat| site_of(seat).is_some() || (seat.searches() && !is_full);
        self.members().filter(shares).collect()
    }

    /// Brings the division up to date. Only a slot at a new site has its room measured again.
    pub(super) fn divide(&mut self) {
        let Some(several) = self.dividing() else {
            self.record.division = None;
            return;
        };
        let sharing = self.sharing();
        let state = |seat: &Seat| {
            let target = site_of(seat)?;
            self.world
                .sites()
                .iter()
                .find(|site| site.target == *target)
        };
        let sites: Vec<&SiteState> = sharing.iter().filter_map(|seat| state(seat)).collect();
        // A slot at a site without a weight stands in for one whose site is missing.
        let mut spare = uncovered(several, &sites).into_iter();
        let before = self.record.division.as_ref();
        let is_current = before.is_some_and(|before| before.generation == self.app.generation);
        let part = |seat: &&Seat| {
            let (site, own) = (state(seat), seat.view.needs.resources);
            let name = site_of(seat).map(Target::to_string).unwrap_or_default();
            let known = before.and_then(|before| before.parts.get(&seat.number));
            let room = match known.filter(|known| known.site == name) {
                Some(known) if is_current => known.room,
                None if before.is_some() && seat.place().is_some() => {
                    site.map(|site| site.free.max(&own))
                }
                _ if seat.place().is_some() => site.map(|site| site.free.saturating_add(&own)),
                _ => site.map(|site| site.free),
            };
            let entry = site
                .and_then(|site| site.weight_in(several))
                .or_else(|| spare.next());
            let weight = entry.map_or(1, |at| several.weights[at].1);
            (
                seat.number,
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
        let shape = self.stored.shape(bundle);
        let division = self.record.division.as_ref();
        division.map_or_else(BTreeMap::new, |division| {
            divide(division, &shape.divisible, &shape.fixed())
        })
    }

    /// The variant for which a slot needs room. One without a site asks for an even share, and for
    /// one pod of each object after it has found no site for that.
    pub(super) fn sought(&self, seat: &Seat) -> Variant {
        let mut variant = seat.variant.clone();
        if self.dividing().is_some() && (seat.state.is_none() || seat.is_lost()) {
            let ways = if seat.is_stuck() {
                u32::MAX
            } else {
                self.wanted as u32
            };
            let objects = self.stored.shape(variant.bundle.as_ref()).divisible.iter();
            variant.shares = objects
                .map(|one| (one.title.clone(), one.pods.div_ceil(ways)))
                .collect();
        }
        variant
    }

    /// Gives each slot its share, and the Jobs that run once. A share falls only when the pods that
    /// replace it are ready (I14).
    pub(super) fn give_shares(&mut self) {
        let bundles = BTreeSet::from_iter(self.members().map(|seat| seat.variant.bundle.clone()));
        let of = |bundle: Option<String>| (bundle.clone(), self.shares(bundle.as_ref()));
        let all: BTreeMap<_, _> = bundles.into_iter().map(of).collect();
        let has_division = self.record.division.is_some();
        for at in self.positions() {
            let seat = &mut self.seats[at];
            if let Some(shares) = all[&seat.variant.bundle].get(&seat.number) {
                seat.variant.shares.clone_from(shares);
            } else if !has_division {
                seat.variant.shares.clear();
            }
            let shape = self.stored.shape(seat.variant.bundle.as_ref());
            seat.variant.without_jobs =
                shape.without_jobs.is_some() && seat.number != self.record.jobs_at;
            seat.variant.overrides.clear();
            if shape.without_jobs.is_some() && !seat.variant.without_jobs {
                seat.view
                    .status
                    .completed_jobs
                    .extend(self.app.status.completed_jobs.iter().cloned());
            }
        }
        if !has_division || self.sharing().iter().all(|seat| self.has_its_pods(seat)) {
            return;
        }
        for at in self.positions() {
            let seat = &self.seats[at];
            if seat.state.is_some() && !seat.is_lost() && self.runs_its_bundle(seat) {
                let pods = self.pods_of(seat, seat.assigned_variant());
                for (title, share) in &mut self.seats[at].variant.shares {
                    *share = pods.get(title).map_or(*share, |before| *before.max(share));
                }
            }
        }
    }

    fn runs_its_bundle(&self, seat: &Seat) -> bool {
        let assigned = seat
            .assigned_variant()
            .and_then(|variant| variant.bundle.as_ref());
        seat.variant.bundle.as_ref() == Some(assigned.unwrap_or(&self.record.good))
    }

    /// The pods that a variant of a slot's bundle has of each object that can be divided.
    fn pods_of(&self, seat: &Seat, variant: Option<&Variant>) -> Shares {
        let objects = self
            .stored
            .shape(seat.variant.bundle.as_ref())
            .divisible
            .iter();
        let share = |title| variant.and_then(|variant| variant.shares.get(title).copied());
        objects
            .map(|one| (one.title.clone(), share(&one.title).unwrap_or(one.pods)))
            .collect()
    }

    /// Whether a slot is up with its share at least.
    pub(super) fn has_its_pods(&self, seat: &Seat) -> bool {
        let [now, wanted] =
            [seat.assigned_variant(), Some(&seat.variant)].map(|one| self.pods_of(seat, one));
        seat.state == Some(State::Up)
            && self.runs_its_bundle(seat)
            && now
                .values()
                .zip(wanted.values())
                .all(|(now, wanted)| now >= wanted)
    }
}

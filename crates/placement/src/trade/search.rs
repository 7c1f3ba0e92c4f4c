//! The places that an owner tries for an application, and their order.

use std::collections::VecDeque;

use krake_model::decision::Target;

use super::{Leg, Newcomer, Origin, Terms};
use crate::appraisal::Appraisal;
use crate::decide::{Problem, SiteState};
use crate::exchange::{Bid, Leaver, Refuge, STEP, bids, cost, weight};
use crate::swap::Vacancy;

/// How many places an owner tries for an application before it gives up for a while.
const PLACES_MAX: usize = 4;

/// What it takes an application to get into a full site.
pub(super) fn cost_of(problem: &Problem, site: &SiteState, reach: usize) -> Option<f64> {
    cost(&site.prices, &problem.needs.resources, reach)
}

/// Bids that pay only if the copies that leave take the application's own place.
///
/// No price list says what such a swap costs. But a price includes what it takes those copies to
/// get into another site, and in a swap they get in for nothing. So a swap costs no less than the
/// price there less the price here, and the two least steps of the copy that leaves.
pub(super) fn swap_bids<'a>(
    problem: &Problem,
    appraised: &[Appraisal<'a>],
    rise: f64,
) -> Vec<Bid<'a>> {
    let mut sites = appraised.iter().map(|one| one.site);
    let Some(own) = sites.find(|site| problem.current.as_ref() == Some(&site.target)) else {
        return Vec::new();
    };
    let here = cost_of(problem, own, 1).unwrap_or(f64::INFINITY);
    let least = 2.0 * STEP * weight(&problem.needs.resources);
    bids(problem, appraised, |site, _| {
        Some((cost_of(problem, site, 1)? - here).max(least) + rise)
    })
}

/// A place that an owner tries for an application.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Place {
    pub(super) site: Target,
    /// What the total score loses through the application itself.
    pub(super) loss: f64,
    /// What others may lose. `None` if no other shall leave.
    pub(super) budget: Option<f64>,
    pub(super) reach: u8,
    pub(super) leg: Option<Leg>,
}

/// An owner's search for room.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Search {
    /// What it has not tried yet.
    places: VecDeque<Place>,
    /// Who wants the application's own place.
    pub(super) newcomer: Option<Newcomer>,
    /// The place that the exchange leaves free in the end.
    pub(super) origin: Option<Origin>,
    is_voluntary: bool,
    /// The sites with free room for a stopover, the best first.
    stopovers: Vec<Target>,
    /// A site that has promised room for a swap, while the search is for the stopover.
    held: Option<Target>,
}

impl Search {
    /// The search of an application that bids. `rise` is what it keeps of each gain.
    pub(super) fn bidding(problem: &Problem, bids: &[Bid<'_>], rise: f64) -> Self {
        let place = |bid: &Bid<'_>| Place {
            site: bid.site.target.clone(),
            loss: 0.0,
            budget: Some(bid.budget - rise),
            reach: bid.reach as u8,
            leg: None,
        };
        let origin = |(uid, site)| Origin {
            leaver: Leaver {
                app: problem.app.clone(),
                uid,
                weight: weight(&problem.needs.resources),
            },
            site,
        };
        Self {
            places: bids.iter().take(PLACES_MAX).map(place).collect(),
            origin: problem.uid.zip(problem.current.clone()).map(origin),
            is_voluntary: problem.current.is_some(),
            ..Self::default()
        }
    }

    /// The search of an application that should make way. `swap` is what the total score loses if
    /// it takes the place that the exchange leaves free.
    pub(super) fn leaving(newcomer: Newcomer, refuges: &[Refuge<'_>], swap: Option<f64>) -> Self {
        let open = refuges.iter().filter(|refuge| refuge.cost == 0.0);
        let stopovers: Vec<Target> = (open.take(PLACES_MAX))
            .map(|refuge| refuge.site.target.clone())
            .collect();
        let refuge = |refuge: &Refuge<'_>| {
            let place = Place {
                site: refuge.site.target.clone(),
                loss: refuge.loss,
                budget: (refuge.cost > 0.0).then_some(newcomer.budget - refuge.loss),
                reach: 0,
                leg: None,
            };
            (refuge.loss + refuge.cost, place)
        };
        let onward = |(loss, origin): (f64, &Origin)| {
            let place = Place {
                site: origin.site.clone(),
                loss,
                budget: None,
                reach: 0,
                leg: Some(Leg::Onward),
            };
            (loss, place)
        };
        let swap = swap.filter(|_| !stopovers.is_empty());
        let swap = swap.zip(newcomer.origin.as_ref()).map(onward);
        let mut places: Vec<(f64, Place)> = refuges.iter().map(refuge).chain(swap).collect();
        places.retain(|(cost, _)| *cost <= newcomer.budget);
        places.sort_by(|(a, _), (b, _)| a.total_cmp(b));
        let places = places.into_iter().map(|(_, place)| place);
        Self {
            places: places.take(PLACES_MAX).collect(),
            origin: newcomer.origin.clone(),
            newcomer: Some(newcomer),
            stopovers,
            ..Self::default()
        }
    }

    /// The place of a swap is promised, but not free yet. The stopovers are tried next.
    pub(super) fn stop_over(&mut self, onward: &Place) {
        let others = self.stopovers.iter().filter(|site| **site != onward.site);
        for site in others.rev() {
            self.places.push_front(Place {
                site: site.clone(),
                leg: self.origin.clone().map(Leg::Stopover),
                ..onward.clone()
            });
        }
        self.held = Some(onward.site.clone());
    }

    /// The site whose promise for a swap is of no use, because no stopover is left to try.
    pub(super) fn let_go(&mut self) -> Option<Target> {
        let next = self.places.front().and_then(|place| place.leg.as_ref());
        self.held
            .take_if(|_| !matches!(next, Some(Leg::Stopover(_))))
    }

    /// The next place to try, and what its site is asked for.
    pub(super) fn advance(&mut self) -> Option<(Place, Terms)> {
        let place = self.places.pop_front()?;
        let origin = self.origin.as_ref();
        let after = origin.filter(|_| place.leg == Some(Leg::Onward));
        let terms = Terms {
            budget: place.budget,
            reach: place.reach,
            is_agreed: false,
            is_for_demand: false,
            is_voluntary: self.is_voluntary,
            vacancy: origin.map(|origin| Vacancy::new(&origin.site, origin.leaver.weight)),
            after: after.map(|origin| origin.leaver.uid),
        };
        Some((place, terms))
    }

    /// No other place is tried.
    pub(super) fn end(&mut self) {
        self.places.clear();
    }
}

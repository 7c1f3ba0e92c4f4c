//! The wishes of an application in its decisions and in its status.

use std::collections::BTreeSet;

use krake_model::NodeId;
use krake_model::assignment::Assigned;
use krake_model::decision::{Target, Trigger};
use krake_model::phase::Phase;
use krake_model::several::Strict;
use krake_placement::appraisal::may_stay;
use krake_placement::decide::{Problem, SiteState};
use krake_placement::near::set_latency;
use krake_placement::wishes::{self, OtherSlots, Wish, set_wishes};
use krake_spec::several::{Several, Sites};

use crate::placement::problem_for;
use crate::world::World;
use crate::{Memory, StoredApp};

/// The nodes at which other applications find this one. A copy that is arriving counts for those
/// that avoid it. Those that follow it wait until its move has ended.
pub fn nodes_of(assignments: &[Assigned], is_followed: bool) -> BTreeSet<NodeId> {
    let nodes = |assign: &Assigned| match Phase::of(assign) {
        Phase::Surging { old, .. }
        | Phase::Stranded { old }
        | Phase::Stopping { old: Some(old), .. }
            if is_followed =>
        {
            Some(old.target.node)
        }
        Phase::Running(new) | Phase::Surging { new, .. } | Phase::Recreating { new, .. } => {
            Some(new.target.node)
        }
        Phase::Stopping { next, .. } => Some(next.node),
        Phase::Unplaced | Phase::Stranded { .. } | Phase::Returning { .. } => None,
    };
    assignments.iter().filter_map(nodes).collect()
}

/// Gives the sites the latency and the broken wishes that the application would have there.
pub fn judge(app: &StoredApp, world: &dyn World, sites: &mut [SiteState]) {
    let alone = OtherSlots::default();
    let other_slots = app
        .order
        .as_ref()
        .map_or(&alone, |order| &order.other_slots);
    let several = app.policy.several.as_deref();
    // No copy of an application at all sites is chosen for the sake of a place.
    let is_everywhere = several.is_some_and(|several| several.sites == Sites::All);
    let near = (
        &*app.policy.near,
        if is_everywhere { &alone } else { other_slots },
    );
    set_latency(sites, near, world.geography(), world.definitions());
    if let Some(several) = several {
        set_wishes(sites, several, other_slots, &app.neighbours);
    }
}

/// Adds to a problem what the coordinator has against sites.
pub(crate) fn obey(app: &StoredApp, problem: &mut Problem) {
    let Some(order) = &app.order else {
        return;
    };
    // The coordinator knows how much a slot grows. Its last decision does not.
    problem.growth = order.growth;
    problem.needs.resources = problem.needs.resources.saturating_add(&order.growth);
    if order.is_changed && problem.trigger == Trigger::Timer {
        problem.trigger = Trigger::SpecChanged;
    }
    let Some(current) = problem.current.clone() else {
        for site in &mut problem.sites {
            site.refusals.extend(order.waits.clone());
        }
        return;
    };
    if !order.stays_anyway && !may_stay(problem) {
        return;
    }
    let lack = |site: &SiteState| {
        site.wishes
            .iter()
            .filter(|wish| wish.key == Strict::Spread)
            .count()
    };
    let own = problem
        .sites
        .iter()
        .find(|site| site.target == current)
        .map_or(0, lack);
    for site in problem
        .sites
        .iter_mut()
        .filter(|site| site.target != current)
    {
        let is_worse = (lack(site) > own).then_some("a move there would make the spread worse");
        site.wishes
            .extend(order.stays.or(is_worse).map(Wish::excluding));
    }
}

/// Whether the status of an application says how its wishes are met.
pub(crate) fn has_wishes(several: &Several) -> bool {
    several.is_many() || several.neighbours().next().is_some()
}

/// The decision about one more copy of an application.
pub(crate) fn one_more(app: &StoredApp, memory: &Memory, world: &dyn World) -> Problem {
    let mut new = app.clone();
    new.assign = None;
    problem_for(&new, memory, world, Trigger::Timer)
}

/// The wishes that an application at `placed` does not meet, each with the reason.
pub fn unmet(
    app: &StoredApp,
    memory: &Memory,
    world: &dyn World,
    (placed, wanted): (&[Target], usize),
) -> Vec<String> {
    let several = app
        .policy
        .several
        .as_deref()
        .filter(|several| has_wishes(several));
    several.map_or_else(Vec::new, |several| {
        let problem = one_more(app, memory, world);
        wishes::unmet(&problem, several, (placed, wanted), &app.neighbours)
    })
}

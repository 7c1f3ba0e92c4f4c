//! The owner's next step for one slot.
//!
//! [`plan`] looks at states, not at events. It is called again after each change of its inputs and
//! after each effect, until it returns [`Step::Wait`]. It never repeats a step on the same inputs.

use krake_model::application::CopyRole;
use krake_model::assignment::{Assigned, Tombstone};
use krake_model::decision::{Target, Trigger};
use krake_model::phase::Phase;
use krake_model::{DecisionRecord, Steady};

use crate::classify::note_silence;
use crate::deletion::plan_deletion;
use crate::migration::{advance, next_check};
use crate::placement::plan_placement;
use crate::restored::recall;
use crate::running::{needs_decision, plan_running};
use crate::world::{Liveness, World};
use crate::{
    Memory, StoredApp, batch, continuity, controllers, ends, exchange, jobs, leases, losses,
    revisions, transfers, variant, work,
};

/// How often an application with a copy at a suspect site is checked.
const SUSPECT_CHECK_MS: i64 = 500;
/// How often an application with a copy at a lost site is checked.
pub(crate) const LOST_CHECK_MS: i64 = 10_000;

/// What to do next.
#[derive(Clone, Debug)]
pub(crate) enum Step {
    /// Do nothing until something changes, or until this time.
    Wait(Steady),
    /// Ask the sites for the claims that the manifests only name, then plan again.
    FindClaims,
    /// Ask the site to reserve capacity, then plan again.
    Reserve(Target, Box<DecisionRecord>),
    /// Ask the site again to keep the reserved capacity, then plan again.
    Hold(Target),
    /// Store this assignment, then plan again.
    Assign(Box<Assigned>, Option<Box<DecisionRecord>>),
    /// No site fits: show this decision.
    Unplaceable(Box<DecisionRecord>),
    /// It stays where it is, but for a new reason: show this decision.
    Stays(Box<DecisionRecord>),
    /// No copy is left at any site that is alive: remove the application.
    Finish(Option<Tombstone>),
}

/// Decides the next step for an application at one site, or as one of its slots sees it.
pub(crate) fn plan(app: &StoredApp, memory: &mut Memory, world: &dyn World) -> Step {
    let app = &*app.with_found_data(memory);
    // The application may have had several sites.
    memory.slots.clear();
    let step = match variant::change(app, memory, world) {
        // The reports are about the old variant, and must not count for the new one.
        Some(next) => Step::Assign(Box::new(next), None),
        None => {
            memory.refresh(app, world.steady());
            let due = note_silence(app, memory, world).min(leases::note_ends(app, memory, world));
            let due = due.min(transfers::next_check(app, world));
            match step(app, memory, world) {
                Step::Wait(until) => {
                    Step::Wait(until.min(next_verdict(app, memory, world)).min(due))
                }
                step => step,
            }
        }
    };
    match step {
        Step::Assign(mut next, decision) => {
            leases::set_terms(app, &mut next);
            if next.copy(CopyRole::Outgoing).is_none() {
                next.awaited = None;
            }
            controllers::pass_on(app, memory, world, &mut next);
            revisions::pass_on(app, memory, &mut next);
            continuity::pass_on(app, memory, world.now(), &mut next);
            ends::pass_on(app, memory, world, &mut next);
            transfers::pass_on(app, memory, &mut next);
            jobs::pass_on(app, memory, world, &mut next);
            losses::note_start(app, memory, world, &mut next);
            variant::set(app, world, &mut next);
            Step::Assign(next, decision)
        }
        step => step,
    }
}

/// When to check the silent sites of its copies again. Whether a site is lost follows from time and
/// from what other members report, so no event at this node triggers the check.
pub(crate) fn next_verdict(app: &StoredApp, memory: &Memory, world: &dyn World) -> Steady {
    let waits =
        app.copies().filter_map(
            |copy| match work::liveness(app, memory, world, &copy.target) {
                Liveness::Alive => None,
                Liveness::Suspect => Some(SUSPECT_CHECK_MS),
                Liveness::Lost => Some(LOST_CHECK_MS),
            },
        );
    waits
        .min()
        .map_or(Steady::NEVER, |wait| world.steady().plus_millis(wait))
}

fn step(app: &StoredApp, memory: &mut Memory, world: &dyn World) -> Step {
    let now = world.steady();
    // Before the check for isolation, because a restored federation has no other members at first.
    if let Some(next) = recall(app, memory, world) {
        return Step::Assign(Box::new(next), None);
    }
    // A node that hears few members may itself be cut off, and should not move applications from
    // sites that only it does not hear. Members that have not come back since a restore may run
    // copies that the catalog does not know.
    let is_unsure = world.awaits_members() || (!app.deleting && runs_unseen(app, world));
    if world.isolated() && is_unsure {
        return Step::Wait(now.plus_millis(1000));
    }
    if app.deleting {
        return plan_deletion(app, memory, world);
    }
    let Some(assign) = app.assigned() else {
        return plan_first_site(app, memory, world);
    };
    let next = leases::known_at_sites(app, memory).or_else(|| advance(app, assign, memory, world));
    if let Some(next) = next {
        if next.copies.len() != assign.copies.len() {
            // A copy that is gone may have kept a site from taking the application. One that has
            // returned to its data has no decision yet.
            memory.decide_now();
        }
        return Step::Assign(Box::new(next), None);
    }
    if let Some(next) = batch::withdrawn(app, memory, world) {
        return Step::Assign(Box::new(next), None);
    }
    if let Some(transfer) = transfers::moving(assign) {
        return transfers::plan_move(app, transfer, memory, world);
    }
    match Phase::of(assign) {
        Phase::Running(copy) => plan_running(app, &copy, memory, world),
        Phase::Stopping { next, .. } => memory.hold(&next, now, now.plus_millis(1000)),
        Phase::Surging { new, .. } => needs_decision(app, &new, memory, world)
            .unwrap_or_else(|| Step::Wait(next_check(app, memory, now))),
        Phase::Recreating { new, back } => needs_decision(app, &new, memory, world)
            .unwrap_or_else(|| memory.hold(&back, now, next_check(app, memory, now))),
        // `advance` has left the last two of these phases.
        Phase::Unplaced | Phase::Stranded { .. } | Phase::Returning { .. } => {
            plan_placement(app, memory, world, Trigger::SpecChanged)
        }
    }
}

fn plan_first_site(app: &StoredApp, memory: &mut Memory, world: &dyn World) -> Step {
    if let Some(step) = exchange::take_up(app, memory, world) {
        return step;
    }
    let waiting = memory.search.waiting;
    let waits = waiting.is_some_and(|(generation, _)| generation == app.generation);
    match memory.search.not_before(world.steady()).filter(|_| waits) {
        Some(later) => Step::Wait(later),
        None => plan_placement(app, memory, world, Trigger::SpecChanged),
    }
}

/// Whether a copy may be running at a site that this node does not hear.
pub(crate) fn runs_unseen(app: &StoredApp, world: &dyn World) -> bool {
    let mut running = app.copies().filter(|copy| copy.role != CopyRole::Deleting);
    running.any(|copy| {
        let node = &copy.target.node;
        !world.has_left(node) && world.liveness(node, app.policy.detect_after) != Liveness::Alive
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use krake_model::assignment::ReportedState;

    use crate::testing::Play;
    use crate::testing::node;

    #[test]
    fn an_app_at_a_suspect_site_is_checked_often() {
        let mut play = Play::new(&[300.0, 20.0]);
        play.settle();
        play.report(2, ReportedState::Ready);
        let calm = play.settle();
        assert_eq!(calm.millis_since(play.world.now), 5000);
        // The owner checks these nodes when they fall silent.
        assert_eq!(play.memory.copies.nodes, [node(2)]);
        play.world.suspect.insert(node(1));
        assert_eq!(play.settle(), calm, "it does not run there");
        play.world.suspect.insert(node(2));
        assert_eq!(play.settle().millis_since(play.world.now), 500);
        assert_eq!(play.copies(), "site2:active");
        play.world.suspect.clear();
        // Other members may hear a lost site again.
        play.world.lost.insert(node(2));
        play.settle();
        assert_eq!(play.copies(), "site2:deleting site1:active");
        play.report(1, ReportedState::Ready);
        play.memory.search.next_decision = play.world.now.plus_millis(3_600_000);
        play.app.policy.reschedule_interval = Duration::from_secs(3_600);
        assert_eq!(play.settle().millis_since(play.world.now), 10_000);
    }

    #[test]
    fn an_isolated_owner_does_not_fail_over() {
        let mut play = Play::new(&[300.0, 20.0]);
        play.settle();
        play.world.lost.insert(node(2));
        play.world.isolated = true;
        play.settle();
        assert_eq!(play.copies(), "site2:active");
    }

    #[test]
    fn an_isolated_owner_still_handles_apps_without_copies_at_silent_sites() {
        let mut play = Play::new(&[300.0, 20.0]);
        play.world.suspect.insert(node(2));
        play.world.isolated = true;
        play.settle();
        assert_eq!(play.copies(), "site1:active");

        // The copy at the silent site is removed when the site is back.
        let mut play = Play::new(&[300.0, 20.0]);
        play.settle();
        play.world.lost.insert(node(2));
        play.settle();
        play.world.lost.clear();
        play.world.suspect.insert(node(2));
        play.world.isolated = true;
        play.app.generation += 1;
        play.settle();
        assert!(play.app.is_newest());
        assert_eq!(play.copies(), "site2:deleting site1:active");

        // A deletion goes on, unless members that are missing since a restore may run unknown
        // copies.
        play.app.deleting = true;
        play.world.awaits = true;
        play.settle();
        assert_eq!(play.copies(), "site2:deleting site1:active");
        play.world.awaits = false;
        play.settle();
        assert_eq!(play.copies(), "site2:deleting site1:deleting");
        assert!(!play.finished, "unseen is not gone (I11)");
    }
}

//! Exclusive applications, which never run at two sites (`failover.mode: exclusive`): how long
//! their leases last, and when a copy has certainly stopped. [`krake_lease`] says why that holds.

use std::time::Duration;

use krake_lease::Terms;
use krake_model::application::{CopyRole, FailoverMode};
use krake_model::assignment::{Assigned, AssignedCopy, Lease};
use krake_model::decision::Target;
use krake_model::{DecisionRecord, Revision, Steady, Timestamp};

use crate::roles::set_role;
use crate::world::World;
use crate::{Memory, StoredApp};

/// The end of a copy: where it is, and since when it is to end.
pub(crate) type End = (Target, Timestamp);

fn end_of(copy: &AssignedCopy) -> End {
    (copy.target.clone(), copy.since)
}

/// Sets the lease of an assignment. It never becomes shorter while a copy stays, because its site
/// may still have the old one.
pub(crate) fn set_terms(app: &StoredApp, next: &mut Assigned) {
    if app.policy.failover_mode != FailoverMode::Exclusive {
        next.lease = None;
        return;
    }
    let before = app.assign.as_ref().map(|(assign, _)| assign);
    let had = |copy: &AssignedCopy| {
        let mut copies = before.iter().flat_map(|before| &before.copies);
        copies.any(|old| old.target == copy.target)
    };
    let has_old = next.copies.iter().any(had);
    // A failover may start the earlier revision.
    let earlier = app.earlier.as_ref().map(|earlier| earlier.outline.grace);
    let needed = Terms::new(
        app.policy.detect_after,
        app.outline.grace.max(earlier.unwrap_or_default()),
    );
    let terms = match next.lease {
        Some(lease) if has_old => needed.max(lease.terms()),
        _ => needed,
    };
    next.lease = Some(Lease {
        run_millis: terms.run.as_millis() as u64,
        stop_millis: terms.stop.as_millis() as u64,
        number: next.lease.map_or(0, |lease| lease.number),
        is_new: has_old && next.lease.is_none_or(|lease| lease.is_new),
    });
}

/// Gives a copy that starts a number that no earlier one had. `newest` is the newest revision of
/// everything that is stored about the application.
pub fn number(before: Option<&Assigned>, next: &mut Assigned, newest: Revision) {
    let place = |assign: &Assigned| {
        assign
            .copy(CopyRole::Active)
            .map(|copy| copy.target.clone())
    };
    let stays = place(next).is_none() || before.and_then(place) == place(next);
    if let Some(lease) = &mut next.lease
        && (lease.number == 0 || !stays)
    {
        lease.number = newest.number();
    }
}

/// The assignment with a lease that counts from now on, because all sites have acted on it.
pub(crate) fn known_at_sites(app: &StoredApp, memory: &Memory) -> Option<Assigned> {
    let assign = app.assigned()?;
    let lease = assign.lease.filter(|lease| lease.is_new)?;
    let knows = |copy: &AssignedCopy| memory.copies.current(app, &copy.target).is_some();
    assign.copies.iter().all(knows).then(|| Assigned {
        lease: Some(Lease {
            is_new: false,
            ..lease
        }),
        ..assign.clone()
    })
}

/// Adds to the reason of a move in which order the copies of an exclusive application stop and
/// start.
pub fn explain(mode: FailoverMode, record: &mut DecisionRecord) {
    if mode == FailoverMode::Exclusive
        && record.chosen.is_some()
        && let Some(old) = record.previous.as_ref()
        && record.chosen.as_ref() != Some(old)
    {
        let order = format!("; its copy at {old} stops first (failover.mode: exclusive)");
        record.reason.push_str(&order);
    }
}

/// Notes the copies that are to end. Returns when the next of their leases ends.
pub(crate) fn note_ends(app: &StoredApp, memory: &mut Memory, world: &dyn World) -> Steady {
    let Some((assign, _)) = app
        .assign
        .as_ref()
        .filter(|(assign, _)| assign.lease.is_some())
    else {
        memory.copies.ends = krake_lease::Waits::default();
        return Steady::NEVER;
    };
    let is_ending = |copy: &&AssignedCopy| copy.role == CopyRole::Deleting;
    let ending: Vec<&AssignedCopy> = assign.copies.iter().filter(is_ending).collect();
    let ends = ending.iter().map(|copy| end_of(copy));
    memory.copies.ends.look(ends, world.steady().uptime());
    let left = ending
        .iter()
        .filter_map(|copy| left(app, memory, world, copy));
    let next = left.filter(|left| !left.is_zero()).min();
    next.map_or(Steady::NEVER, |left| (world.steady() + left).plus_millis(1))
}

/// How long a copy that is to end may still run. `None` if no lease limits that.
fn left(
    app: &StoredApp,
    memory: &Memory,
    world: &dyn World,
    copy: &AssignedCopy,
) -> Option<Duration> {
    let (assign, _) = app.assign.as_ref()?;
    let lease = assign.lease.filter(|lease| !lease.is_new)?;
    Some(
        memory
            .copies
            .ends
            .left(&end_of(copy), lease.terms(), world.steady().uptime()),
    )
}

/// Whether a copy has certainly stopped, although its site has not reported that.
pub(crate) fn is_over(
    app: &StoredApp,
    memory: &Memory,
    world: &dyn World,
    copy: &AssignedCopy,
) -> bool {
    let left = || left(app, memory, world, copy);
    copy.role == CopyRole::Deleting && left().is_some_and(|left| left.is_zero())
}

/// Whether a copy at a site that left the federation can be forgotten.
pub(crate) fn has_left(
    app: &StoredApp,
    memory: &Memory,
    world: &dyn World,
    copy: &AssignedCopy,
) -> bool {
    let has_lease = app
        .assign
        .as_ref()
        .is_some_and(|(assign, _)| assign.lease.is_some());
    world.has_left(&copy.target.node) && (!has_lease || is_over(app, memory, world, copy))
}

/// Ends the copies at sites that left the federation. They stop when their leases end.
pub(crate) fn end_departed(app: &StoredApp, world: &dyn World, next: &mut Assigned) {
    let has_lease = next.lease.is_some() && app.policy.failover_mode == FailoverMode::Exclusive;
    let copies = next.copies.iter_mut().filter(|_| has_lease);
    for copy in copies.filter(|copy| world.has_left(&copy.target.node)) {
        set_role(copy, CopyRole::Deleting, world.now());
    }
}

/// Why an exclusive application cannot start at a site.
pub(crate) fn refusal(app: &StoredApp, target: &Target) -> Option<String> {
    if app.policy.failover_mode != FailoverMode::Exclusive {
        return None;
    }
    let mut copies = app.assign.iter().flat_map(|(assign, _)| &assign.copies);
    let is_going = copies.any(|copy| copy.role == CopyRole::Deleting && copy.target == *target);
    is_going.then(|| "its old copy here is still being removed".to_owned())
}

#[cfg(test)]
mod tests {
    use krake_workload::pods::grace;
    use serde_json::{Value, json};

    use super::*;
    use crate::testing::node;
    use crate::testing::{HOLD, Play};
    use krake_model::assignment::ReportedState;

    /// The time after which a lost copy has certainly stopped: see [`krake_lease::Terms::wait`].
    /// The application of these tests has no pods, and `detectAfter` is 15 s.
    const WAIT: i64 = 25_000 + 250 + 1000;

    fn exclusive(carbon: &[f64]) -> Play {
        let mut play = Play::with(carbon, json!({"failover": {"mode": "exclusive"}}));
        play.settle();
        play
    }

    fn lease(play: &Play) -> Option<Lease> {
        play.app.assign.as_ref().unwrap().0.lease
    }

    #[test]
    fn another_copy_starts_when_the_lease_of_a_lost_one_has_ended() {
        let mut play = exclusive(&[20.0, 300.0]);
        assert_eq!(play.copies(), "site1:active");
        assert_eq!(
            lease(&play).unwrap().terms().wait().as_millis() as i64,
            WAIT
        );
        assert!(!lease(&play).unwrap().is_new);
        play.report(1, ReportedState::Ready);
        play.world.lost.insert(node(1));
        play.pass(0);
        let until = play.settle();
        assert_eq!(play.copies(), "site1:deleting");
        assert!(until.millis_since(play.world.now) <= 10_000);
        play.pass(WAIT - 1);
        play.settle();
        assert_eq!(play.copies(), "site1:deleting");
        // A new leader waits again, because it does not know since when the copy is to end.
        let mut elected = play;
        elected.memory = Memory::default();
        for (passed, copies) in [(1, "site1:deleting"), (WAIT, "site1:deleting site2:active")] {
            elected.pass(passed);
            elected.settle();
            assert_eq!(elected.copies(), copies);
        }
    }

    #[test]
    fn another_copy_starts_as_soon_as_the_old_one_is_gone() {
        let mut play = exclusive(&[500.0, 300.0]);
        play.report(2, ReportedState::Ready);
        play.world.sites[0].metrics.insert("carbon".to_owned(), 0.0);
        play.pass(1);
        play.settle();
        play.pass(HOLD);
        play.settle();
        assert_eq!(play.copies(), "site2:deleting", "it never runs twice");
        let reason = play.app.decision.as_ref().unwrap().reason.clone();
        let order = "; its copy at site2 stops first (failover.mode: exclusive)";
        assert!(reason.ends_with(order), "{reason}");
        play.report(2, ReportedState::Deleting);
        play.pass(1000);
        play.settle();
        assert_eq!(play.copies(), "site2:deleting");
        play.report(2, ReportedState::Gone);
        play.settle();
        assert_eq!(play.copies(), "site1:active");
    }

    #[test]
    fn a_second_failover_waits_for_the_second_copy_only() {
        let mut play = exclusive(&[20.0, 300.0, 400.0]);
        let lose = |play: &mut Play, number: u8| {
            play.report(number, ReportedState::Ready);
            play.world.lost.insert(node(number));
            play.pass(0);
            play.settle();
        };
        lose(&mut play, 1);
        play.pass(WAIT);
        play.settle();
        assert_eq!(play.copies(), "site1:deleting site2:active");
        lose(&mut play, 2);
        assert_eq!(play.copies(), "site1:deleting site2:deleting");
        play.pass(WAIT);
        play.settle();
        assert_eq!(play.copies(), "site1:deleting site2:deleting site3:active");
    }

    #[test]
    fn a_copy_whose_cluster_alone_is_silent_stays_because_nothing_could_stop_it() {
        let mut play = exclusive(&[20.0, 300.0]);
        play.report(1, ReportedState::Ready);
        play.world.sites[0].unhealthy = Some("connection refused".to_owned());
        for _ in 0..5 {
            play.pass(60_000);
            play.settle();
            assert_eq!(play.copies(), "site1:active");
        }
    }

    #[test]
    fn a_site_that_left_by_force_keeps_its_lease() {
        let mut play = exclusive(&[20.0, 300.0]);
        play.report(1, ReportedState::Ready);
        play.world.sites.remove(0);
        play.world.left.insert(node(1));
        play.pass(0);
        play.settle();
        assert_eq!(play.copies(), "site1:deleting");
        play.pass(WAIT);
        play.settle();
        assert_eq!(play.copies(), "site2:active");
    }

    #[test]
    fn a_copy_that_may_not_know_of_its_lease_is_waited_for() {
        let mut play = Play::with(&[20.0, 300.0], json!({}));
        play.settle();
        play.report(1, ReportedState::Ready);
        play.app.policy.failover_mode = FailoverMode::Exclusive;
        play.app.generation += 1;
        play.settle();
        assert!(play.app.is_newest() && lease(&play).unwrap().is_new);
        let mut cut_off = exclusive(&[20.0, 300.0]);
        cut_off.app.assign.clone_from(&play.app.assign);
        cut_off.app.generation = play.app.generation;
        cut_off.world.lost.insert(node(1));
        for _ in 0..3 {
            cut_off.pass(WAIT);
            cut_off.settle();
            assert_eq!(cut_off.copies(), "site1:deleting");
        }
        play.report(1, ReportedState::Progressing);
        play.settle();
        assert!(!lease(&play).unwrap().is_new);
        // A shorter lease counts for the next copy.
        let before = lease(&play).unwrap();
        play.app.policy.detect_after = Duration::from_secs(3);
        play.app.generation += 1;
        play.settle();
        assert_eq!(lease(&play), Some(before));
        play.app.policy.failover_mode = FailoverMode::Prompt;
        play.app.generation += 1;
        play.settle();
        assert_eq!(lease(&play), None);
    }

    #[test]
    fn the_lease_lasts_as_long_as_the_pods_may_take_to_stop() {
        let of = |spec: Value| grace(&[json!({"kind": "ConfigMap"}), json!({"spec": spec})]);
        let pod =
            |seconds: u64| json!({"containers": [], "terminationGracePeriodSeconds": seconds});
        let seconds = Duration::from_secs;
        assert_eq!(of(json!({})), seconds(0), "no pods");
        assert_eq!(of(pod(5)), seconds(5));
        assert_eq!(
            of(json!({"template": {"spec": {"containers": []}}})),
            seconds(30)
        );
        let job = json!({"template": {"spec": pod(60)}});
        assert_eq!(of(json!({"jobTemplate": {"spec": job}})), seconds(60));
    }

    #[test]
    fn every_copy_has_a_higher_number_than_those_before() {
        let mut play = exclusive(&[20.0, 300.0]);
        let numbered = |play: &mut Play, revision: u64| {
            let (before, epoch) = play.app.assign.clone().unwrap();
            let mut next = before.clone();
            let last = next.lease.as_mut().unwrap().number;
            if last == 0 {
                number(None, &mut next, Revision::from_number(revision));
            } else {
                number(Some(&before), &mut next, Revision::from_number(revision));
            }
            play.app.assign = Some((next.clone(), epoch));
            next.lease.unwrap().number
        };
        assert_eq!(numbered(&mut play, 7), 7);
        assert_eq!(numbered(&mut play, 8), 7, "it is the same copy");
        let (first, _) = play.app.assign.clone().unwrap();
        let mut moved = first.clone();
        moved.copies[0].role = CopyRole::Deleting;
        number(Some(&first), &mut moved, Revision::from_number(9));
        assert_eq!(moved.lease.unwrap().number, 7);
        let mut back = moved.clone();
        back.copies[0].role = CopyRole::Active;
        number(Some(&moved), &mut back, Revision::from_number(10));
        assert_eq!(back.lease.unwrap().number, 10);
    }
}

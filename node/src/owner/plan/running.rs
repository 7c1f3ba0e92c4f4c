//! An application that runs: it stays, waits for its site, or needs a new decision.

use krake_model::application::{CopyRole, FailoverMode};
use krake_model::decision::{Target, Trigger};
use krake_model::{Epoch, Timestamp};

use super::exchange::take_up;
use super::memory::HOLD_MS;
use super::placement::plan_placement;
use super::{Contact, LOST_LOOK_MS, Memory, Step, StoredApp, contact, report, reported_by};
use crate::records::{Assigned, CopyReport, ReportedState};
use crate::world::{Sight, World};

pub(super) fn plan_running(
    app: &StoredApp,
    assign: &Assigned,
    epoch: Epoch,
    memory: &mut Memory,
    world: &dyn World,
) -> Step {
    let now = world.now();
    let Some(active) = assign.copy(CopyRole::Active) else {
        if let Some(pending) = &assign.pending {
            return hold(memory, pending, now, now.plus_millis(1000));
        }
        return plan_placement(app, memory, world, Some(assign), Trigger::SpecChanged);
    };
    let sight = world.sight(&active.target.node, app.policy.detect_after);
    let contact = contact(app, memory, world, &active.target);
    let is_away = sight != Sight::Alive || contact != Contact::Answers;
    // Without a report there is nothing to wait for: it may never come.
    let last = memory.reports.get(&reported_by(app, &active.target));
    let waits = last.is_some_and(|last| last.waits);
    let stays = match app.policy.failover_mode {
        FailoverMode::Prompt => false,
        FailoverMode::Never => is_away || waits,
        FailoverMode::Exclusive => waits,
    };
    if stays {
        // It may still run there, and must not run twice.
        if is_away || app.is_newest() {
            return Step::Wait(now.plus_millis(LOST_LOOK_MS));
        }
        // The site reports nothing about older specs, even when it has the right cluster again. So
        // it gets the new one.
        let mut next = assign.clone();
        next.generation = app.generation;
        return Step::Assign(Box::new(next), None);
    }
    match contact {
        Contact::Answers => {}
        // A report of the site triggers the next look.
        Contact::Unknown => return Step::Wait(now.plus_millis(LOST_LOOK_MS)),
        Contact::Lost => {
            return plan_placement(app, memory, world, Some(assign), Trigger::SiteLost);
        }
    }
    let reported = report(app, memory, &active.target, epoch).cloned();
    // A copy that has started clears earlier failures at its site.
    let has_begun = |r: &CopyReport| r.state == ReportedState::Ready || !is_free(app, r);
    if reported.as_ref().is_some_and(has_begun) {
        memory.refusals.remove(&active.target);
    }
    let late = is_homeless_for_long(app, memory, reported.as_ref(), now);
    let fails = |r: &CopyReport| {
        let failed = r.state == ReportedState::Failed && is_free(app, r);
        r.retry_elsewhere && (late || failed)
    };
    // A failure of an earlier version says nothing about this one.
    let is_new = assign.generation == app.generation;
    if let Some(failed) = reported.filter(fails).filter(|_| is_new) {
        let why = failed
            .message
            .clone()
            .unwrap_or_else(|| "the site could not run it".to_owned());
        if !memory.refusals.contains_key(&active.target) {
            memory.fail(active.target.clone(), app.generation, why, now);
            return plan_placement(app, memory, world, Some(assign), Trigger::SiteFailed);
        }
    }
    if assign.generation != app.generation {
        return plan_placement(app, memory, world, Some(assign), Trigger::SpecChanged);
    }
    let timeout = app.policy.ready_timeout.as_millis() as i64 + 1;
    let until = active.since.plus_millis(timeout).max(now.plus_millis(100));
    if let Some(back) = &assign.back {
        return hold(memory, back, now, until);
    }
    if assign.copy(CopyRole::Outgoing).is_some() {
        return Step::Wait(until);
    }
    if let Some(step) = take_up(app, memory, world, Some(assign)) {
        return step;
    }
    let later = memory.not_before(now, memory.pause(app.policy.reschedule_interval));
    if let Some(later) = later.filter(|_| memory.reserved.is_none()) {
        return Step::Wait(later);
    }
    plan_placement(app, memory, world, Some(assign), Trigger::Timer)
}

/// Makes a site keep the capacity that a move needs. Waits until `until` at most.
fn hold(memory: &mut Memory, target: &Target, now: Timestamp, until: Timestamp) -> Step {
    let due = memory.next_hold;
    if now < due && due <= now.plus_millis(HOLD_MS) {
        return Step::Wait(until.min(due));
    }
    memory.next_hold = now.plus_millis(HOLD_MS);
    Step::Hold(target.clone())
}

/// Whether a copy that does not come up can be given up without a loss. A refused change does not
/// stop the earlier version, which may run and have its data there.
fn is_free(app: &StoredApp, report: &CopyReport) -> bool {
    app.may_move() || (!report.has_data && report.ready == 0)
}

/// Whether its pods have found no room in the cluster for longer than `readyTimeout`, so that
/// another site should be tried.
///
/// Clusters can grow, so it waits that long. It waits without a limit when some pods run, when it
/// has data there, or when it may not migrate.
fn is_homeless_for_long(
    app: &StoredApp,
    memory: &mut Memory,
    reported: Option<&CopyReport>,
    now: Timestamp,
) -> bool {
    let homeless = reported.is_some_and(|report| {
        let states = [ReportedState::Progressing, ReportedState::Degraded];
        let down = states.contains(&report.state) && report.ready == 0;
        let may_move = app.policy.migration_enabled != Some(false) && is_free(app, report);
        down && report.retry_elsewhere && may_move
    });
    let since = memory.homeless_since.filter(|since| *since <= now);
    memory.homeless_since = homeless.then(|| since.unwrap_or(now));
    let limit = app.policy.ready_timeout.as_millis() as u64;
    let since = memory.homeless_since;
    since.is_some_and(|since| now.millis_since(since) > limit)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use serde_json::json;

    use super::*;
    use crate::owner::testing::{HOLD, Play, volume};
    use crate::testing::node;

    #[test]
    fn an_app_at_rest_dozes_until_a_site_changes() {
        let mut play = Play::new(&[20.0, 300.0]);
        play.settle();
        play.report(1, ReportedState::Ready);
        let pause = |play: &mut Play| {
            play.pass(1);
            play.settle();
            play.memory.next_look.millis_since(play.world.now)
        };
        let usual = pause(&mut play);
        let longest = (0..4).map(|_| pause(&mut play)).max().unwrap();
        assert!(longest >= 5 * usual, "{longest} {usual}");
        assert!(play.memory.wake());
        assert_eq!(pause(&mut play), usual);
    }

    #[test]
    fn a_cluster_of_which_nothing_is_known_yet_moves_nothing() {
        let mut play = Play::new(&[20.0, 300.0]);
        play.settle();
        play.report(1, ReportedState::Ready);
        // The site's node restarts while the application is being changed.
        play.world.sites[0].report_age = None;
        play.app.generation += 1;
        for _ in 0..10 {
            play.pass(60_000);
            play.settle();
            assert_eq!(play.copies(), "site1:active");
        }
        assert!(!play.app.is_newest(), "the change waits for the site");
        play.world.sites[0].report_age = Some(Duration::ZERO);
        play.settle();
        assert!(play.app.is_newest());
        assert_eq!(play.copies(), "site1:active");

        // The node is lost.
        play.world.sites[0].report_age = None;
        play.world.lost.insert(node(1));
        play.settle();
        assert_eq!(play.copies(), "site1:deleting site2:active");
    }

    #[test]
    fn a_cluster_that_is_silent_for_a_moment_moves_nothing() {
        let mut play = Play::new(&[20.0, 300.0]);
        play.settle();
        play.report(1, ReportedState::Ready);
        play.world.sites[0].unhealthy = Some("timeout".to_owned());
        play.app.generation += 1;
        play.settle();
        play.pass(14_999);
        play.settle();
        assert_eq!(play.copies(), "site1:active");
        play.world.sites[0].unhealthy = None;
        play.settle();
        assert!(play.app.is_newest());
        assert_eq!(play.copies(), "site1:active");
    }

    #[test]
    fn a_cluster_that_hangs_is_lost_when_it_has_been_silent_for_detect_after() {
        let mut play = Play::new(&[20.0, 300.0]);
        play.settle();
        play.report(1, ReportedState::Ready);
        play.world.sites[0].unhealthy = Some("no answer within 10 s".to_owned());
        play.world.silence = std::time::Duration::from_secs(11);
        play.settle();
        play.pass(3_999);
        play.settle();
        assert_eq!(play.copies(), "site1:active");
        play.pass(1);
        play.settle();
        assert!(play.copies().contains("site2"), "{}", play.copies());
    }

    #[test]
    fn with_failover_never_the_app_waits_for_its_site() {
        let mut play = Play::with(&[300.0, 20.0], json!({"failover": {"mode": "never"}}));
        play.settle();
        play.world.lost.insert(node(2));
        play.pass(1);
        play.settle();
        assert_eq!(play.copies(), "site2:active");
    }

    #[test]
    fn an_app_that_must_not_run_twice_waits_for_its_lost_site_until_that_has_left() {
        let failover = json!({"failover": {"mode": "never"}});
        let mut play = Play::with(&[20.0, 300.0], failover);
        play.settle();
        play.report(1, ReportedState::Ready);
        play.world.sites[0].leaving = true;
        play.world.suspect.insert(node(1));
        play.pass(60_000);
        play.settle();
        assert_eq!(play.copies(), "site1:active");
        play.world.lost.insert(node(1));
        play.pass(60_000);
        play.settle();
        assert_eq!(play.copies(), "site1:active");
        // The site was removed by force, and its operator decides about what runs there.
        play.world.sites.remove(0);
        play.world.left.insert(node(1));
        play.pass(0);
        play.settle();
        assert_eq!(play.copies(), "site2:active");
    }

    #[test]
    fn with_failover_never_the_app_waits_for_its_cluster_too() {
        let mut play = Play::with(&[300.0, 20.0], json!({"failover": {"mode": "never"}}));
        play.settle();
        play.report(2, ReportedState::Ready);
        play.world.sites[1].unhealthy = Some("the token has expired".to_owned());
        play.app.generation += 1;
        for _ in 0..3 {
            play.pass(HOLD);
            play.settle();
            assert_eq!(play.copies(), "site2:active");
        }
        play.world.sites[1].unhealthy = None;
        play.pass(0);
        play.settle();
        assert_eq!(play.copies(), "site2:active");
        assert!(play.app.is_newest());
    }

    #[test]
    fn with_failover_never_nothing_else_moves_the_app_from_a_lost_site_either() {
        let never = json!({"failover": {"mode": "never"}});
        let mut play = Play::with(&[300.0, 20.0], never);
        play.settle();
        play.report(2, ReportedState::Ready);
        play.world.lost.insert(node(2));
        play.world.sites[0].metrics.insert("carbon".to_owned(), 0.0);
        let worse = play.world.sites[1].metrics.get_mut("carbon").unwrap();
        *worse = 500.0;
        play.world.sites[1].report_age = Some(Duration::from_secs(3600));
        for _ in 0..3 {
            play.pass(2 * HOLD);
            play.settle();
        }
        play.app.generation += 1;
        play.settle();
        assert_eq!(play.copies(), "site2:active");
        play.world.lost.clear();
        play.pass(0);
        play.settle();
        assert_eq!(play.copies(), "site2:outgoing site1:active");

        // With `recreate` the old copy has to go first, which the lost site has not confirmed.
        let recreate =
            json!({"failover": {"mode": "never"}, "migration": {"strategy": "recreate"}});
        let mut play = Play::with(&[300.0, 20.0], recreate);
        play.settle();
        play.report(2, ReportedState::Ready);
        play.world.sites[1].leaving = true;
        play.pass(0);
        play.settle();
        play.world.lost.insert(node(2));
        play.pass(60_000);
        play.settle();
        assert_eq!(play.copies(), "site2:deleting");
        play.world.lost.clear();
        play.report(2, ReportedState::Gone);
        play.settle();
        assert_eq!(play.copies(), "site1:active");
    }

    #[test]
    fn with_failover_never_the_app_waits_for_the_cluster_that_its_site_had_before() {
        let failed = |play: &mut Play, waits: bool| {
            play.report(1, ReportedState::Failed);
            let at = (play.app.uid, node(1), "default".to_owned());
            let report = play.memory.reports.get_mut(&at).unwrap();
            (report.retry_elsewhere, report.waits) = (false, waits);
            play.world.sites[0].draining = true;
            play.pass(0);
            play.settle();
        };
        let begun = || {
            let never = json!({"failover": {"mode": "never"}});
            let mut play = Play::with(&[20.0, 300.0], never);
            play.settle();
            play
        };
        let mut play = begun();
        failed(&mut play, true);
        assert_eq!(play.copies(), "site1:active");
        // The site gets a new spec, which may concern the cluster.
        play.app.generation += 1;
        play.settle();
        assert_eq!(play.copies(), "site1:active");
        assert!(play.app.is_newest());
        // The site has that cluster again.
        play.report(1, ReportedState::Ready);
        play.settle();
        assert_eq!(play.copies(), "site1:outgoing site2:active");

        // A failure that is not about the cluster does not hold it.
        let mut wrong = begun();
        failed(&mut wrong, false);
        assert_eq!(wrong.copies(), "site1:outgoing site2:active");
        // Nor does a missing report.
        let mut unheard = begun();
        unheard.world.sites[0].draining = true;
        unheard.pass(0);
        unheard.settle();
        assert_eq!(unheard.copies(), "site1:outgoing site2:active");
    }

    #[test]
    fn an_app_whose_pods_find_no_room_runs_elsewhere_after_a_while() {
        for (enabled, ready, copies) in [
            (true, 0, "site1:outgoing site2:active"),
            (true, 1, "site1:active"),
            (false, 0, "site1:active"),
        ] {
            let migration = json!({"migration": {"enabled": enabled}});
            let mut play = Play::with(&[20.0, 300.0], migration);
            play.settle();
            // The time that it ran before does not count.
            play.report(1, ReportedState::Ready);
            play.pass(3_600_000);
            play.settle();
            play.report(1, ReportedState::Degraded);
            let at = (play.app.uid, node(1), "default".to_owned());
            let report = play.memory.reports.get_mut(&at).unwrap();
            (report.retry_elsewhere, report.ready) = (true, ready);
            play.settle();
            play.pass(60_000);
            play.settle();
            assert_eq!(play.copies(), "site1:active", "its cluster may grow");
            play.pass(1);
            play.settle();
            assert_eq!(play.copies(), copies);
        }
    }

    #[test]
    fn an_app_with_volumes_waits_for_room_in_its_cluster_once_it_has_data_there() {
        let homeless = |play: &mut Play, has_data: bool| {
            play.report(1, ReportedState::Progressing);
            let at = (play.app.uid, node(1), "default".to_owned());
            let report = play.memory.reports.get_mut(&at).unwrap();
            (report.retry_elsewhere, report.ready) = (true, 0);
            report.has_data = has_data;
            play.settle();
        };
        let begun = || {
            let mut play = Play::with(&[20.0, 300.0], json!({"source": volume()}));
            play.settle();
            play
        };
        for (has_data, copies) in [
            (true, "site1:active"),
            (false, "site1:outgoing site2:active"),
        ] {
            let mut play = begun();
            homeless(&mut play, has_data);
            play.pass(60_001);
            play.settle();
            assert_eq!(play.copies(), copies);
        }
        // No other site takes it, and then it starts where it is.
        let mut play = begun();
        play.world.sites[1].cordoned = true;
        homeless(&mut play, false);
        play.pass(60_001);
        play.settle();
        assert_eq!(play.memory.refusals.len(), 1);
        play.world.sites[1].cordoned = false;
        homeless(&mut play, true);
        play.pass(0);
        play.settle();
        assert_eq!(play.copies(), "site1:active");
    }
}

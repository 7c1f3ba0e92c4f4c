//! An application that runs: it stays, waits for its site, or needs a new decision.

use krake_model::Steady;
use krake_model::application::{FailoverMode, MigrationStrategy};
use krake_model::assignment::{AssignedCopy, CopyReport, ReportedState};
use krake_model::cause::Cause;
use krake_model::continuity::UnreadyState;
use krake_model::decision::{Target, Trigger};

use crate::classify::{State, classify, is_up};
use crate::ends::{is_at_work, live_pods};
use crate::exchange::take_up;
use crate::migration::{Handover, handover};
use crate::placement::plan_placement;
use crate::plan::LOST_CHECK_MS;
use crate::revisions;
use crate::volumes::{is_sent_away, waits_with_data};
use crate::world::{Liveness, World};
use crate::{Memory, Step, StoredApp, batch, work};

/// The step for an application that is not moving.
pub(crate) fn plan_running(
    app: &StoredApp,
    copy: &AssignedCopy,
    memory: &mut Memory,
    world: &dyn World,
) -> Step {
    if let Some(step) = needs_decision(app, copy, memory, world) {
        return step;
    }
    let now = world.steady();
    let mut due = Steady::NEVER;
    if revisions::same_failure(app, memory).is_some() {
        memory.backoff.refusals.remove(&copy.target);
    } else if never_became_ready(app, memory, &copy.target) {
        let started = memory.copies.start_of(copy, app.generation, now).at;
        let deadline = (started + app.policy.ready_timeout).plus_millis(1);
        if now < deadline {
            due = deadline;
        } else if let Some(step) = give_up(app, &copy.target, memory, world) {
            return step;
        }
    } else {
        memory.copies.start = None;
    }
    let step = take_up(app, memory, world).unwrap_or_else(|| match memory.search.not_before(now) {
        Some(later) => Step::Wait(later),
        None => plan_placement(app, memory, world, Trigger::Timer),
    });
    match step {
        Step::Wait(until) => Step::Wait(until.min(due)),
        step => step,
    }
}

/// The step if the active copy cannot be reached, has failed, or has an older spec.
pub(crate) fn needs_decision(
    app: &StoredApp,
    copy: &AssignedCopy,
    memory: &mut Memory,
    world: &dyn World,
) -> Option<Step> {
    let (target, now) = (&copy.target, world.steady());
    let wait = Step::Wait(now.plus_millis(LOST_CHECK_MS));
    let state = classify(app, memory, world, target);
    let is_heard = world.liveness(&target.node, app.policy.detect_after) == Liveness::Alive;
    let is_away = !is_heard || state.is_lost() || state == State::Unknown;
    // Without a report there is nothing to wait for: it may never come.
    let waits = memory
        .copies
        .newest(app, target)
        .is_some_and(|last| last.waits);
    let stays = match app.policy.failover_mode {
        FailoverMode::Prompt => {
            is_away && !state.is_lost() && work::patience(app, memory, world, target).is_some()
        }
        FailoverMode::Never => (is_away || waits) && !is_sent_away(app),
        FailoverMode::Exclusive => waits || (is_away && waits_with_data(app) && !is_sent_away(app)),
    };
    match state {
        // It may still run there, and must not run twice.
        _ if stays && (is_away || app.is_newest()) => return Some(wait),
        // The site reports nothing about older specs, even when it has the right cluster again. So
        // it gets the new one.
        _ if stays => return Some(assign_newest(app)),
        // A report of the site triggers the next step.
        State::Unknown => return Some(wait),
        State::NodeLost | State::BackendLost => {
            return Some(plan_placement(app, memory, world, Trigger::SiteLost));
        }
        State::Gone | State::Unreported | State::Up | State::Failed | State::NotReady => {}
    }
    let report = memory.copies.current(app, target).cloned();
    // A copy that has started clears earlier failures at its site.
    if report
        .as_ref()
        .is_some_and(|one| one.state == ReportedState::Ready || !is_free(app, one))
    {
        memory.backoff.refusals.remove(target);
    }
    let is_late = is_unschedulable_for_long(app, memory, report.as_ref(), now);
    if !app.is_newest() && handover(app, memory, now).is_some_and(|stage| stage != Handover::Old) {
        // Clients have the address of the new copy, so it stays until this move has ended.
        return Some(assign_newest(app));
    }
    if !app.is_newest() {
        // A failure of an earlier version says nothing about this one.
        return Some(plan_placement(app, memory, world, Trigger::SpecChanged));
    }
    let report = report.filter(|report| report.retry_elsewhere)?;
    // Only `surge` keeps an earlier revision running until the new copy is ready.
    let surges = app.policy.migration_strategy == MigrationStrategy::Surge;
    let is_refused = state == State::Failed
        && is_free(app, &report)
        && !(app.generation > 1
            && report
                .unready
                .iter()
                .any(|one| one.state == UnreadyState::Running))
        && (surges || !earlier_serves(app, memory, target, &report));
    (is_late || is_refused).then(|| give_up(app, target, memory, world))?
}

pub(crate) fn assign_newest(app: &StoredApp) -> Step {
    let mut next = app.next_assignment();
    next.generation = app.generation;
    Step::Assign(Box::new(next), None)
}

/// Looks for another site, unless this one is avoided already.
fn give_up(
    app: &StoredApp,
    target: &Target,
    memory: &mut Memory,
    world: &dyn World,
) -> Option<Step> {
    // A revision that fails in a rollout says nothing about the site.
    let is_trial = app.order.as_ref().is_some_and(|order| order.is_trial);
    let is_avoided = memory.backoff.refusals.contains_key(target);
    if is_trial || is_avoided || batch::has_started(app, memory, target) {
        return None;
    }
    let message = memory
        .copies
        .current(app, target)
        .and_then(|report| report.message.clone());
    let why = message.unwrap_or_else(|| "the site could not run it".to_owned());
    memory.fail(target.clone(), app.generation, why, world.steady());
    Some(plan_placement(app, memory, world, Trigger::SiteFailed))
}

/// Whether a copy that does not come up can be given up without a loss. A refused change does not
/// stop the earlier version, which may run and have its data there.
fn is_free(app: &StoredApp, report: &CopyReport) -> bool {
    // A site that refuses a copy which it does not have may still keep the volumes.
    let is_unseen =
        report.namespace.is_none() && app.carry_over().is_none_or(|past| past.data_at.is_none());
    let had_disks = (app.keeps_machines() || is_unseen) && !app.status.claims.is_empty();
    app.may_move() || (!had_disks && !report.has_data && live_pods(app, report) == 0)
}

/// Whether pods of an earlier revision may still serve at `target`.
fn earlier_serves(app: &StoredApp, memory: &Memory, target: &Target, report: &CopyReport) -> bool {
    // An owner of an earlier version has not noted which revision was ready.
    let is_unknown = memory.copies.last_ready(app).is_none()
        && app.generation > 1
        && app.policy.migration_strategy == MigrationStrategy::Recreate;
    let was_ready =
        revisions::was_ready_at(app, memory, target) && !revisions::has_been_ready(app, memory);
    live_pods(app, report) > 0 && (was_ready || is_unknown)
}

/// Whether the copy at `target` has never been ready, and can be tried elsewhere without a loss.
pub(crate) fn never_became_ready(app: &StoredApp, memory: &Memory, target: &Target) -> bool {
    let Some(report) = memory.copies.current(app, target) else {
        return false;
    };
    let states = [ReportedState::Progressing, ReportedState::Degraded];
    let is_proven =
        revisions::was_ready_at(app, memory, target) && revisions::has_been_ready(app, memory);
    let may_be_tried = match report.cause {
        // A later change must not cost the Jobs that run.
        _ if app.generation > 1 && is_at_work(report) => false,
        // Without a single pod, the fault is always the site's.
        _ if report.retry_elsewhere => {
            live_pods(app, report) > 0 && !crate::turns::waits_as_planned(app, report)
        }
        Some(Cause::Image) => true,
        // A Job that has failed must not run again.
        _ => !krake_workload::jobs::has_jobs(&app.needs),
    };
    states.contains(&report.state)
        && !(is_up(report)
            || is_proven
            || report.has_data
            || earlier_serves(app, memory, target, report))
        && app.policy.migration_enabled != Some(false)
        && may_be_tried
}

/// Whether its pods have found no room in the cluster for longer than `readyTimeout`, so that
/// another site should be tried.
///
/// Clusters can grow, so it waits that long. It waits without a limit when some pods run, when it
/// has data there, or when it may not migrate.
fn is_unschedulable_for_long(
    app: &StoredApp,
    memory: &mut Memory,
    report: Option<&CopyReport>,
    now: Steady,
) -> bool {
    let is_unschedulable = report.is_some_and(|report| {
        let states = [ReportedState::Progressing, ReportedState::Degraded];
        let down =
            states.contains(&report.state) && live_pods(app, report) == 0 && !is_at_work(report);
        let may_move = app.policy.migration_enabled != Some(false) && is_free(app, report);
        down && report.retry_elsewhere && may_move
    });
    let since = &mut memory.copies.unschedulable_since;
    *since = is_unschedulable.then(|| since.unwrap_or(now));
    since.is_some_and(|since| now - since > app.policy.ready_timeout)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use serde_json::json;

    use super::*;
    use crate::testing::node;
    use crate::testing::{HOLD, Play, abandon_for, running_machine, volume};

    #[test]
    fn an_idle_app_backs_off_until_a_site_changes() {
        let mut play = Play::new(&[20.0, 300.0]);
        play.settle();
        play.report(1, ReportedState::Ready);
        let pause = |play: &mut Play| {
            play.pass(1);
            play.settle();
            play.memory
                .search
                .next_decision
                .millis_since(play.world.now)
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
    fn a_machine_with_data_leaves_a_removed_site_only_at_its_users_word() {
        let mut play = running_machine();
        play.world.sites[0].leaving = true;
        play.pass(60_000);
        play.settle();
        assert_eq!(play.copies(), "site1:active");
        play.world.sites.remove(0);
        play.world.left.insert(node(1));
        play.pass(60_000);
        play.settle();
        assert_eq!(play.copies(), "");
        abandon_for(&mut play, "site2");
        play.settle();
        assert_eq!(play.copies(), "site2:active");
        play.report(2, ReportedState::Ready).has_data = true;
        play.settle();
        assert_eq!(play.app.carry_over().unwrap().data_at, None);
    }

    #[test]
    fn a_machine_that_its_site_cannot_see_still_has_data() {
        let mut play = running_machine();
        play.app.status.claims = ["db".to_owned()].into();
        play.report(1, ReportedState::Failed).ready = 0;
        for leaving in [false, true] {
            play.world.sites[0].leaving = leaving;
            play.pass(120_000);
            play.settle();
            assert_eq!(play.copies(), "site1:active");
        }
        abandon_for(&mut play, "site2");
        play.settle();
        play.report(1, ReportedState::Gone);
        play.settle();
        assert_eq!(play.copies(), "site2:active");
        // This tells the new site that it may build empty machines.
        let data_at = play.app.carry_over().unwrap().data_at.as_ref();
        assert_eq!(data_at.unwrap().site, "site1");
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
            let report = play.reported(1);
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
            let report = play.reported(1);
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
        let unschedulable = |play: &mut Play, has_data: bool| {
            play.report(1, ReportedState::Progressing);
            let report = play.reported(1);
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
            unschedulable(&mut play, has_data);
            play.pass(60_001);
            play.settle();
            assert_eq!(play.copies(), copies);
        }
        // No other site takes it, and then it starts where it is.
        let mut play = begun();
        play.world.sites[1].cordoned = true;
        unschedulable(&mut play, false);
        play.pass(60_001);
        play.settle();
        assert_eq!(play.memory.backoff.refusals.len(), 1);
        play.world.sites[1].cordoned = false;
        unschedulable(&mut play, true);
        play.pass(0);
        play.settle();
        assert_eq!(play.copies(), "site1:active");
    }

    #[test]
    fn a_copy_that_never_becomes_ready_is_tried_at_one_other_site() {
        let mut play = Play::new(&[20.0, 300.0, 500.0]);
        for _ in 0..60 {
            play.settle();
            for copy in play.app.copies().cloned().collect::<Vec<_>>() {
                let is_gone = copy.role == krake_model::application::CopyRole::Deleting;
                let state = if is_gone {
                    ReportedState::Gone
                } else {
                    ReportedState::Progressing
                };
                play.report(copy.target.node.as_bytes()[0], state).ready = 0;
            }
            play.settle();
            play.pass(20_000);
        }
        assert_eq!(play.asked, ["site1", "site2"]);
        let status = crate::testing::shown(&play, &play.app.status);
        assert!(
            status.conditions[0]
                .message
                .contains("the fault is probably in this version")
        );
    }
}

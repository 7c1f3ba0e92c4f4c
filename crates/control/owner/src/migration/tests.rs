use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde_json::json;

use krake_model::application::MigrationStrategy;
use krake_model::assignment::ReportedState;

use crate::testing::node;
use crate::testing::{HOLD, Play};

#[test]
fn an_app_moves_from_a_leaving_site_before_its_old_copy_goes() {
    let mut play = Play::new(&[20.0, 300.0]);
    play.settle();
    play.report(1, ReportedState::Ready);
    play.world.sites[0].leaving = true;
    play.pass(0);
    play.settle();
    assert_eq!(play.copies(), "site1:outgoing site2:active");
    play.report(2, ReportedState::Ready);
    play.settle();
    assert_eq!(play.copies(), "site1:deleting site2:active");
    play.report(1, ReportedState::Gone);
    play.settle();
    assert_eq!(play.copies(), "site2:active");
}

#[test]
fn a_move_waits_for_its_time_and_the_old_copy_for_the_new() {
    let mut play = Play::new(&[300.0, 20.0]);
    play.settle();
    play.report(2, ReportedState::Ready);
    play.world.sites[0].metrics.insert("carbon".to_owned(), 0.0);
    play.pass(1);
    play.settle();
    assert_eq!(play.copies(), "site2:active", "a small gain moves nothing");
    play.world.sites[1]
        .metrics
        .insert("carbon".to_owned(), 400.0);
    play.pass(1);
    play.settle();
    assert_eq!(play.copies(), "site2:active", "the gain must last");
    play.pass(HOLD - 1);
    play.settle();
    assert_eq!(play.copies(), "site2:active");
    play.pass(1);
    play.settle();
    assert_eq!(play.copies(), "site2:outgoing site1:active");
    play.report(1, ReportedState::Progressing);
    play.settle();
    assert_eq!(play.copies(), "site2:outgoing site1:active");
    play.report(1, ReportedState::Ready);
    play.settle();
    assert_eq!(play.copies(), "site2:deleting site1:active");
    play.report(1, ReportedState::Ready);
    play.report(2, ReportedState::Gone);
    play.settle();
    assert_eq!(play.copies(), "site1:active");
}

#[test]
fn a_new_copy_that_fails_leaves_the_old_one_running() {
    let mut play = Play::new(&[500.0, 300.0]);
    play.settle();
    play.report(2, ReportedState::Ready);
    play.world.sites[0].metrics.insert("carbon".to_owned(), 0.0);
    play.pass(1);
    play.settle();
    play.pass(HOLD);
    play.settle();
    assert_eq!(play.copies(), "site2:outgoing site1:active");
    play.report(1, ReportedState::Failed);
    play.settle();
    assert_eq!(play.copies(), "site2:active site1:deleting");
}

#[test]
fn the_apps_of_a_lost_site_run_elsewhere_and_its_copy_is_removed_when_it_returns() {
    let mut play = Play::new(&[300.0, 20.0]);
    play.settle();
    play.world.lost.insert(node(2));
    play.settle();
    assert_eq!(play.copies(), "site2:deleting site1:active");
    play.report(1, ReportedState::Ready);
    play.settle();
    assert_eq!(
        play.copies(),
        "site2:deleting site1:active",
        "unseen is not gone (I11)"
    );
    play.world.lost.clear();
    play.report(2, ReportedState::Gone);
    play.settle();
    assert_eq!(play.copies(), "site1:active");
}

#[test]
fn the_apps_of_a_lost_cluster_run_elsewhere_unless_it_answers_before_they_do() {
    for strategy in ["surge", "recreate"] {
        let begun = || {
            let migration = json!({"migration": {"strategy": strategy}});
            let mut play = Play::with(&[300.0, 20.0], migration);
            play.settle();
            play.report(2, ReportedState::Ready);
            play.world.sites[1].unhealthy = Some("connection refused".to_owned());
            let look = play.settle();
            assert_eq!(play.copies(), "site2:active", "it may only restart");
            assert!(look.millis_since(play.world.now) <= 15_000);
            play.pass(15_000);
            play.settle();
            assert_eq!(play.copies(), "site2:outgoing site1:active");
            let reason = play.app.decision.as_ref().unwrap().reason.clone();
            assert!(reason.contains("the cluster of site2 is lost"), "{reason}");
            play.report(1, ReportedState::Progressing);
            play.settle();
            assert_eq!(play.copies(), "site2:outgoing site1:active");
            play
        };
        let mut play = begun();
        play.report(1, ReportedState::Ready);
        play.settle();
        assert_eq!(play.copies(), "site2:deleting site1:active");
        // The old copy is removed when its cluster is back.
        play.world.sites[1].unhealthy = None;
        play.settle();
        assert_eq!(play.copies(), "site2:deleting site1:active");
        play.report(1, ReportedState::Ready);
        play.report(2, ReportedState::Gone);
        play.settle();
        assert_eq!(play.copies(), "site1:active");

        let mut back = begun();
        back.world.sites[1].unhealthy = None;
        back.settle();
        assert_eq!(back.copies(), "site2:active site1:deleting");
        // An operator who empties the site does not want the application back.
        let mut drained = begun();
        drained.world.sites[1].unhealthy = None;
        drained.world.sites[1].draining = true;
        drained.settle();
        assert_eq!(drained.copies(), "site2:outgoing site1:active");
    }
}

#[test]
fn an_operator_gives_a_cluster_more_time_but_not_while_the_site_is_emptied() {
    let mut play = Play::new(&[300.0, 20.0]);
    play.settle();
    play.report(2, ReportedState::Ready);
    play.world.lost_after = Duration::from_secs(600);
    play.world.sites[1].unhealthy = Some("it is being upgraded".to_owned());
    play.settle();
    play.pass(599_999);
    play.settle();
    assert_eq!(play.copies(), "site2:active");
    let mut drained = play;
    drained.world.sites[1].draining = true;
    drained.settle();
    assert_eq!(drained.copies(), "site2:outgoing site1:active");
    let mut play = Play::new(&[300.0, 20.0]);
    play.settle();
    play.world.lost_after = Duration::from_secs(600);
    play.world.sites[1].unhealthy = Some("it is being upgraded".to_owned());
    play.settle();
    play.pass(600_000);
    play.settle();
    assert_eq!(play.copies(), "site2:outgoing site1:active");
}

#[test]
fn a_departed_site_need_not_confirm_a_removal() {
    // During a move, the new copy's site leaves, and the old one's stays.
    let mut play = Play::new(&[20.0, 300.0, 400.0]);
    play.settle();
    play.report(1, ReportedState::Ready);
    play.world.sites[0].leaving = true;
    play.pass(0);
    play.settle();
    assert_eq!(play.copies(), "site1:outgoing site2:active");
    play.world.sites.remove(1);
    play.world.left.insert(node(2));
    play.pass(0);
    play.settle();
    assert_eq!(play.copies(), "site1:outgoing site3:active");
    // After a deletion, a site that left is in no tombstone.
    play.world.sites.remove(0);
    play.world.left.insert(node(1));
    play.app.deleting = true;
    play.settle();
    play.report(3, ReportedState::Gone);
    play.settle();
    assert!(play.finished && play.tombstone.is_none());
}

#[test]
fn recreate_removes_the_old_copy_first() {
    let mut play = Play::with(
        &[500.0, 300.0],
        json!({"migration": {"strategy": "recreate"}}),
    );
    play.settle();
    play.report(2, ReportedState::Ready);
    play.world.sites[0].metrics.insert("carbon".to_owned(), 0.0);
    play.pass(1);
    play.settle();
    play.pass(HOLD);
    play.settle();
    assert_eq!(play.copies(), "site2:deleting");
    play.report(2, ReportedState::Gone);
    play.settle();
    assert_eq!(play.copies(), "site1:active");
}

#[test]
fn a_new_copy_starts_with_the_pods_that_an_autoscaler_has_made() {
    let eight = BTreeMap::from([("Deployment/web".to_owned(), 8)]);
    for strategy in ["surge", "recreate"] {
        let migration = json!({"migration": {"strategy": strategy}});
        let mut play = Play::with(&[20.0, 300.0], migration);
        play.settle();
        play.report(1, ReportedState::Ready);
        let report = play.reported(1);
        report.replicas.clone_from(&eight);
        play.world.sites[0].leaving = true;
        play.pass(0);
        play.settle();
        play.report(1, ReportedState::Gone);
        play.settle();
        assert!(play.copies().contains("site2:active"), "{}", play.copies());
        let replicas = |play: &Play| play.app.assign.as_ref().unwrap().0.replicas.clone();
        assert_eq!(replicas(&play), eight);
        play.report(2, ReportedState::Ready);
        play.settle();
        assert_eq!(replicas(&play), BTreeMap::new(), "its autoscaler decides");
    }
}

#[test]
fn the_old_address_stays_until_the_new_copy_has_one() {
    let moving = |kind: &str| {
        let service = json!({"apiVersion": "v1", "kind": "Service",
            "metadata": {"name": "web"}, "spec": {"type": kind}});
        let source = json!({"source": {"manifests": [service]}});
        let mut play = Play::with(&[500.0, 300.0], source);
        for site in &mut play.world.sites {
            site.kinds = play.app.needs.kinds.clone().into();
        }
        play.settle();
        play.report(2, ReportedState::Ready);
        play.world.sites[0].metrics.insert("carbon".to_owned(), 0.0);
        play.pass(1);
        play.settle();
        play.pass(HOLD);
        play.settle();
        play.report(1, ReportedState::Ready);
        let report = play.reported(1);
        report.services.clear();
        play.settle();
        play
    };
    let mut play = moving("LoadBalancer");
    assert_eq!(play.copies(), "site2:outgoing site1:active");
    play.report(1, ReportedState::Ready);
    play.settle();
    assert_eq!(play.copies(), "site2:deleting site1:active");
    // The site has no load balancer.
    let mut play = moving("LoadBalancer");
    play.pass(60_001);
    play.settle();
    assert_eq!(play.copies(), "site2:active site1:deleting");
    // The old site is being emptied, so the application goes without an address.
    let mut play = moving("LoadBalancer");
    play.world.sites[1].draining = true;
    play.pass(60_000);
    play.settle();
    assert_eq!(play.copies(), "site2:outgoing site1:active");
    play.pass(1);
    play.settle();
    assert_eq!(play.copies(), "site2:deleting site1:active");
    // The new version is only for the cluster.
    assert_eq!(moving("ClusterIP").copies(), "site2:deleting site1:active");
}

/// An application that is recreated at site 1, because it has become better than site 2.
fn recreated(carbon: &[f64]) -> Play {
    let recreate = json!({"migration": {"strategy": "recreate"}});
    let mut play = Play::with(carbon, recreate);
    play.settle();
    play.report(2, ReportedState::Ready);
    play.world.sites[0].metrics.insert("carbon".to_owned(), 0.0);
    play.pass(1);
    play.settle();
    play.pass(HOLD);
    play.settle();
    assert_eq!(play.copies(), "site2:deleting");
    play
}

#[test]
fn a_failed_recreate_goes_back_to_the_old_site() {
    let started = |carbon: &[f64]| {
        let mut play = recreated(carbon);
        play.report(2, ReportedState::Gone);
        play.settle();
        assert_eq!(play.copies(), "site1:active");
        play.report(1, ReportedState::Progressing);
        play.settle();
        play
    };
    let fail = |play: &mut Play| {
        play.report(1, ReportedState::Failed);
        play.settle();
    };
    let late = |play: &mut Play| {
        play.pass(60_000);
        play.settle();
        assert_eq!(play.copies(), "site1:active");
        play.pass(1);
        play.settle();
    };
    let ends: [&dyn Fn(&mut Play); 2] = [&fail, &late];
    for end in ends {
        let mut play = started(&[500.0, 300.0, 400.0]);
        end(&mut play);
        assert_eq!(play.copies(), "site1:deleting");
        play.report(1, ReportedState::Gone);
        play.settle();
        assert_eq!(play.copies(), "site2:active");
        play.report(2, ReportedState::Ready);
        play.settle();
        assert_eq!(
            play.copies(),
            "site2:active",
            "site1 is avoided for a while"
        );

        // Its old site is being drained, so it is placed anew.
        let mut play = started(&[500.0, 300.0, 400.0]);
        play.world.sites[1].draining = true;
        end(&mut play);
        play.report(1, ReportedState::Gone);
        play.settle();
        assert_eq!(play.copies(), "site3:active");
    }
    let mut play = started(&[500.0, 300.0]);
    play.report(1, ReportedState::Ready);
    play.settle();
    play.pass(60_001);
    fail(&mut play);
    assert_eq!(
        play.copies(),
        "site1:deleting",
        "it has arrived, and fails later"
    );
}

#[test]
fn a_site_keeps_its_reservation_until_the_old_copy_is_gone() {
    let mut play = recreated(&[500.0, 300.0]);
    assert!(play.held.is_empty(), "the site has just promised it");
    for _ in 0..60 {
        play.report(2, ReportedState::Deleting);
        play.pass(1000);
        play.settle();
    }
    assert_eq!(play.held, ["site1"; 6]);
    play.report(2, ReportedState::Gone);
    play.settle();
    // The old site keeps room until the new copy is ready.
    play.held.clear();
    play.pass(10_000);
    play.settle();
    assert_eq!(play.held, ["site2"]);
    play.report(1, ReportedState::Ready);
    play.settle();
    play.held.clear();
    play.pass(10_000);
    play.settle();
    assert!(play.held.is_empty());

    // It has given the room away, for example after a restart of its node.
    let mut play = recreated(&[500.0, 300.0]);
    play.refusing.insert(node(1));
    play.pass(10_000);
    play.settle();
    assert_eq!(play.copies(), "site2:active");
}

#[test]
fn a_move_that_is_to_recreate_from_now_on_ends_with_one_copy() {
    let half_moved = || {
        let mut play = Play::new(&[20.0, 300.0, 400.0]);
        play.settle();
        play.report(1, ReportedState::Ready);
        play.world.sites[0].leaving = true;
        play.pass(0);
        play.settle();
        assert_eq!(play.copies(), "site1:outgoing site2:active");
        play.app.policy.migration_strategy = MigrationStrategy::Recreate;
        play.app.generation += 1;
        play.world.sites[1].leaving = true;
        play
    };
    let mut play = half_moved();
    play.settle();
    assert_eq!(play.copies(), "site1:deleting site2:deleting");
    play.report(2, ReportedState::Gone);
    play.settle();
    assert_eq!(play.copies(), "site1:deleting");
    play.report(1, ReportedState::Gone);
    play.settle();
    assert_eq!(play.copies(), "site3:active");
    // The old copy is wanted again, and is never removed.
    let mut play = half_moved();
    play.world.sites[0].leaving = false;
    play.settle();
    assert_eq!(play.copies(), "site2:deleting site1:active");
}

#[test]
fn a_move_between_two_backends_of_a_site_removes_the_old_copy_first() {
    let mut play = Play::new(&[300.0, 20.0]);
    play.world.sites[0].target.node = node(2);
    play.world.sites[0].target.backend = "other".to_owned();
    play.settle();
    play.report(2, ReportedState::Ready);
    assert_eq!(play.copies(), "site2:active");
    play.world.sites[1].labels.clear();
    play.world.sites[1].kinds = BTreeSet::new().into();
    // A cluster that does not answer cannot remove it.
    play.world.sites[1].unhealthy = Some("gone".to_owned());
    play.pass(HOLD);
    play.settle();
    play.pass(HOLD);
    play.settle();
    assert_eq!(play.copies(), "site2:active");
    play.world.sites[1].unhealthy = None;
    play.pass(HOLD);
    play.settle();
    play.pass(HOLD);
    play.settle();
    assert_eq!(play.copies(), "site2:deleting");
    play.report(2, ReportedState::Gone);
    play.settle();
    assert_eq!(play.copies(), "site1:active");
}

#[test]
fn a_site_that_dies_before_the_old_copy_is_gone_is_not_waited_for() {
    let recreate = json!({"failover": {"mode": "never"}, "migration": {"strategy": "recreate"}});
    let mut play = Play::with(&[500.0, 300.0], recreate);
    play.settle();
    play.report(2, ReportedState::Ready);
    play.world.sites[0].metrics.insert("carbon".to_owned(), 0.0);
    play.pass(1);
    play.settle();
    play.pass(HOLD);
    play.settle();
    assert_eq!(play.copies(), "site2:deleting");
    play.world.lost.insert(node(1));
    play.world.sites[0].lost = true;
    play.report(2, ReportedState::Gone);
    play.settle();
    assert_eq!(play.copies(), "site2:active");
}

#[test]
fn a_word_for_a_lost_site_lapses_when_that_site_is_back() {
    for comes_back in [true, false] {
        let mut play = crate::testing::with_data(json!({}));
        play.world.lost.insert(node(1));
        play.world.sites[1].draining = true;
        crate::testing::abandon_for(&mut play, "site2");
        play.show();
        assert_eq!(play.copies(), "site1:active");
        if comes_back {
            play.world.lost.clear();
            play.show();
        }
        play.world.sites[1].draining = false;
        play.pass(60_000);
        play.settle();
        let site = &play.app.active().unwrap().target.site;
        assert_eq!(site, if comes_back { "site1" } else { "site2" });
    }
}

//! The rules of transfers that the simulation does not pin down, and their words.

mod continuity;
mod excluded;
mod held;
mod last_copy;
mod stakes;

use std::time::Duration;

use krake_model::assignment::{CopyReport, ReportedState};
use krake_model::transfer::{Problem, Shape, Stage, Transfer, TransferReport};
use serde_json::{Value, json};

use super::{handover, moving};
use crate::testing::{HOLD, Play, condition, node, volume};
use crate::world::World as _;

/// An application with data at the first of three sites, the first two of one operator.
fn database(mut spec: Value) -> Play {
    if spec["source"].is_null() {
        spec["source"] = volume();
    }
    let mut play = Play::with(&[20.0, 300.0, 500.0], spec);
    for (site, operator) in play.world.sites.iter_mut().zip(["a", "a", "b"]) {
        site.no_transfers = None;
        site.labels.insert("operator".into(), operator.into());
        site.labels.insert("zone".into(), "fair".into());
    }
    play.settle();
    play.runs_at(1);
    play
}

impl Play {
    fn runs_at(&mut self, site: u8) {
        let report = self.report(site, ReportedState::Ready);
        report.namespace = Some("shop".to_owned());
        report.claims = ["data".to_owned()].into();
        self.show();
    }

    fn transfers(&self) -> &[Transfer] {
        &self.app.assigned().unwrap().transfers
    }

    fn stage(&self) -> Option<Stage> {
        moving(self.app.assigned()?).map(|one| one.stage)
    }

    fn ask(&mut self, site: &str, word: &str) {
        self.app.generation += 1;
        let pin =
            json!({"site": site, "volumes": word, "requestedAt": self.app.generation.to_string()});
        self.app.policy.pin = serde_json::from_value(pin).unwrap();
        self.show();
    }

    /// Both sites of the newest transfer report that they are done.
    fn movers(&mut self, change: impl Fn(&mut TransferReport)) {
        self.movers_of(self.transfers().last().unwrap().clone(), change);
    }

    fn movers_of(&mut self, transfer: Transfer, change: impl Fn(&mut TransferReport)) {
        let mut report = TransferReport {
            id: transfer.id,
            volumes: [("data".to_owned(), Shape::default())].into(),
            is_done: true,
            captured_at: transfer.refresh.map(|_| self.world.now()),
            ..TransferReport::default()
        };
        change(&mut report);
        if transfer.stage == Stage::Precopy {
            let copies = self.memory.copies.reports.iter_mut();
            copies.for_each(|copy| copy.epoch = self.app.epoch().unwrap());
        }
        for at in [transfer.from, transfer.to] {
            let (app, state) = (&self.app, ReportedState::Progressing);
            self.memory.report(CopyReport {
                transfer: Some(Box::new(report.clone())),
                ..CopyReport::new(
                    app.uid,
                    app.app.clone(),
                    (at.node, ""),
                    app.epoch().unwrap(),
                    state,
                )
            });
        }
        self.show();
    }

    fn reach_last_pass(&mut self) {
        if self.transfers()[0].volumes.is_empty() {
            self.movers(|_| ());
        }
        self.movers(|_| ());
        self.report(1, ReportedState::Gone);
        self.show();
        assert_eq!(self.stage(), Some(Stage::Final));
    }

    fn says(&self, kind: &str) -> String {
        condition(&self.app.status, kind).unwrap().join(" ")
    }
}

#[test]
fn a_move_with_data_ends_without_a_loss_in_the_status() {
    let mut play = database(json!({}));
    play.ask("site2", "copy");
    assert_eq!(play.copies(), "site1:active");
    play.reach_last_pass();
    play.movers(|_| ());
    play.runs_at(2);
    assert_eq!(play.copies(), "site2:active");
    assert_eq!(
        play.says("DataMoved"),
        "True Copied its volumes were copied from site1 to site2"
    );
    assert_eq!(condition(&play.app.status, "VolumesKept"), None);
    assert_eq!(play.app.status.losses, []);
}

#[test]
fn a_move_that_waits_for_its_handover_says_so_and_does_not_turn_back() {
    let mut play = database(json!({}));
    play.ask("site2", "copy");
    play.reach_last_pass();
    play.movers(|_| ());
    let shown = |play: &Play| {
        play.app
            .status
            .transfer
            .as_ref()
            .map(|one| (one.stage, one.from.clone()))
    };
    for _ in 0..2 {
        assert_eq!(shown(&play), Some((Stage::Committed, "site1".to_owned())));
        play.pass(3_600_000);
        play.movers(|report| {
            let message = "site1 has not handed the data over".into();
            (report.is_done, report.problem) = (
                false,
                Some(Problem {
                    message,
                    is_permanent: false,
                }),
            );
        });
        assert!(
            play.says("Ready")
                .ends_with("site1 has not handed the data over")
        );
    }
    play.movers(|_| ());
    assert_eq!(
        (shown(&play), play.stage(), &*play.copies()),
        (None, None, "site2:active")
    );
}

#[test]
fn a_better_score_moves_no_data_but_a_drain_does_until_it_ends() {
    let mut play = database(json!({"migration": {"data": "copy"}}));
    play.world.sites[0].metrics.insert("carbon".into(), 1500.0);
    for _ in 0..2 {
        play.pass(2 * HOLD);
        play.show();
    }
    assert_eq!(play.transfers(), []);
    for (is_drained, stage) in [(true, Some(Stage::Precopy)), (false, None)] {
        play.world.sites[0].draining = is_drained;
        play.pass(1);
        play.show();
        assert_eq!((play.stage(), &*play.copies()), (stage, "site1:active"));
    }
}

#[test]
fn data_follows_a_broken_constraint_and_the_way_home() {
    let require = json!({"weights": {"carbon": 1}, "require": ["zone != bad"]});
    let home = json!({"weights": {"carbon": 1}, "home": ["zone = good"]});
    for (placement, site, zone, to) in [(require, 0, "bad", "site2"), (home, 2, "good", "site3")] {
        let mut play = database(json!({"migration": {"data": "copy"}, "placement": placement}));
        play.world.sites[site]
            .labels
            .insert("zone".into(), zone.into());
        for _ in 0..2 {
            play.pass(2 * HOLD);
            play.show();
        }
        assert_eq!(play.transfers()[0].to.site, to);
        play.reach_last_pass();
    }
}

#[test]
fn a_leaving_site_hands_volumes_over_unless_the_spec_forbids_it() {
    for (spec, expected) in [
        (json!({}), Ok("site2")),
        (json!({"migration": {"data": "never"}}), Err("data: never")),
        (
            json!({"migration": {"enabled": false}}),
            Err("enabled: false"),
        ),
        (
            json!({"placement": {"pin": {"site": "site1"}}}),
            Err("pinned"),
        ),
    ] {
        let mut play = database(spec);
        let listed = handover(&play.app, &play.world);
        play.world.sites[0].leaving = true;
        play.pass(1);
        play.show();
        assert_eq!(play.copies(), "site1:active");
        assert_eq!(
            play.transfers().first().map(|one| &one.to),
            listed.as_ref().ok()
        );
        match expected {
            Ok(site) => assert_eq!(listed.unwrap().site, site),
            Err(why) => assert!(listed.unwrap_err().contains(why)),
        }
    }
}

#[test]
fn an_application_is_not_stopped_for_a_long_last_pass_or_without_room() {
    let mut play = database(json!({"migration": {"maxDowntime": "5s"}}));
    play.ask("site2", "copy");
    for _ in 0..2 {
        play.movers(|report| report.progress.last_pass_millis = Some(5001));
    }
    assert!(play.says("DataMoved").starts_with("False DowntimeTooLong"));
    play.refusing.insert(node(2));
    play.pass(10_000);
    play.movers(|report| report.progress.last_pass_millis = Some(5000));
    assert!(play.says("DataMoved").ends_with("site2: full"));
    assert_eq!(play.copies(), "site1:active");
    play.refusing.clear();
    play.pass(10_000);
    play.show();
    assert_eq!(play.stage(), Some(Stage::Stopping));
}

#[test]
fn a_copy_after_the_stop_may_take_long_while_it_makes_progress() {
    let mut play = database(json!({"migration": {"copyAfterStop": true}}));
    play.ask("site2", "copy");
    play.reach_last_pass();
    assert!(play.transfers()[0].is_cold);
    for bytes in 1..20 {
        play.pass(170_000);
        play.movers(|report| (report.is_done, report.progress.done_bytes) = (false, bytes));
        assert_eq!(play.stage(), Some(Stage::Final));
    }
    play.pass(181_000);
    play.show();
    assert_eq!(play.stage(), Some(Stage::Precopy));
}

#[test]
fn a_permanent_problem_restarts_the_application_even_at_a_drained_site() {
    let mut play = database(json!({}));
    play.world.sites[0].draining = true;
    play.ask("site2", "copy");
    play.reach_last_pass();
    play.movers(|report| {
        report.problem = Some(Problem {
            message: "disk full".into(),
            is_permanent: true,
        });
    });
    play.pass(3_600_000);
    play.runs_at(1);
    assert_eq!(
        (&*play.copies(), play.transfers()),
        ("site1:active", &[][..])
    );
    assert_eq!(
        play.says("DataMoved"),
        "False CopyFailed the move to site2 was given up: site2: disk full"
    );
}

#[test]
fn a_last_pass_that_hangs_is_tried_three_times() {
    let mut play = database(json!({}));
    play.ask("site2", "copy");
    for _ in 0..3 {
        play.reach_last_pass();
        play.pass(46_000);
        play.show();
        assert_eq!(play.copies(), "site1:active");
        play.runs_at(1);
    }
    assert!(play.says("DataMoved").starts_with("False CopyFailed"));
}

#[test]
fn a_standby_is_at_another_operator_and_warns_before_its_limit() {
    let mut play = database(json!({"standby": {"every": "1m", "maxLoss": "3m"}}));
    assert_eq!(play.transfers()[0].to.site, "site3");
    play.movers(|_| ());
    for (millis, said) in [
        (120_000, "True Refreshed"),
        (1, "False Aging"),
        (60_000, "False TooOld"),
    ] {
        play.pass(millis);
        play.show();
        assert!(play.says("StandbyCurrent").starts_with(said));
    }
}

#[test]
fn a_standby_at_a_drained_site_stays_until_its_successor_has_a_capture() {
    let mut play = database(json!({"standby": {}}));
    play.movers(|_| ());
    play.world.sites[2].draining = true;
    play.runs_at(1);
    play.runs_at(1);
    assert_eq!(play.transfers().len(), 2);
    assert_eq!(play.app.status.standby.as_ref().unwrap().site, "site3");
    play.movers(|_| ());
    play.runs_at(1);
    assert_eq!(
        Vec::from_iter(play.transfers().iter().map(|one| &one.to.site)),
        ["site2"]
    );
}

#[test]
fn a_standby_starts_by_itself_only_after_its_time_and_within_its_loss() {
    // The lease ends 15 s after the site was last heard.
    for (after, age, silence, starts) in [
        (None, 0, 100, false),
        (Some("2m"), 0, 100, false),
        (Some("2m"), 45, 120, true),
        (Some("2m"), 46, 500, false),
    ] {
        let standby = json!({"every": "10s", "maxLoss": "1m", "failoverAfter": after});
        let mut play = database(json!({"failover": {"mode": "exclusive"}, "standby": standby}));
        play.movers(|_| ());
        play.pass(1000 * (age + silence));
        play.world
            .restarting
            .insert(node(1), Duration::from_secs(silence as u64));
        play.show();
        assert_eq!(play.stage(), starts.then_some(Stage::Fencing));
        assert_eq!(
            play.says("Ready")
                .contains("krakectl move default/shop --use-standby"),
            !starts
        );
        play.world.restarting.clear();
        play.show();
        assert_eq!(play.copies(), "site1:active");
    }
}

#[test]
fn a_standby_keeps_a_volume_until_the_application_is_up_without_it() {
    let mut play = database(json!({"standby": {}}));
    play.movers(|report| drop(report.volumes.insert("wal".into(), Shape::default())));
    play.movers(|_| ());
    assert_eq!(play.transfers()[0].volumes.len(), 2);
    play.runs_at(1);
    assert_eq!(play.transfers()[0].volumes.len(), 1);
}

#[test]
fn a_standby_is_not_given_a_volume_that_has_replaced_its_source() {
    let mut play = database(json!({"standby": {}}));
    for id in ["old", "new"] {
        play.movers(|report| report.volumes.get_mut("data").unwrap().id = id.into());
        play.runs_at(1);
        assert_eq!(play.transfers()[0].volumes["data"].id, "old");
    }
}

#[test]
fn a_failed_refresh_does_not_end_a_start_from_the_standby() {
    let mut play = database(json!({"failover": {"mode": "exclusive"}, "standby": {}}));
    play.movers(|_| ());
    play.world.lost.insert(node(1));
    play.ask("site3", "standby");
    play.movers(|report| {
        report.problem = Some(Problem {
            message: "full".into(),
            is_permanent: true,
        })
    });
    assert_eq!(play.stage(), Some(Stage::Fencing));
}

#[test]
fn a_request_for_a_silent_standby_ends_when_the_application_is_up() {
    let mut play = database(json!({"standby": {}}));
    play.movers(|_| ());
    play.world.suspect.insert(node(3));
    play.ask("site3", "standby");
    play.runs_at(1);
    play.world.suspect.clear();
    play.runs_at(1);
    assert_eq!(play.copies(), "site1:active");
    assert!(play.says("DataMoved").starts_with("False CopyFailed"));
}

#[test]
fn a_handover_outlasts_a_silent_gateway_and_waits_for_a_rollout() {
    let mut play = database(json!({"failover": {"mode": "exclusive"}}));
    play.world.sites[0].leaving = true;
    play.pass(1);
    play.show();
    play.world.sites[0].no_transfers = Some("silent".into());
    (play.app.generation, play.app.outline.digest) = (2, "newer".into());
    play.reported(1).state = ReportedState::Progressing;
    for _ in 0..3 {
        play.movers(|_| ());
    }
    assert_eq!(play.stage(), Some(Stage::Precopy));
    play.runs_at(1);
    assert_eq!(play.stage(), Some(Stage::Stopping));
}

#[test]
fn a_standby_outlasts_the_removal_of_its_applications_site() {
    let mut play = database(json!({"standby": {}}));
    play.movers(|_| ());
    play.world.remove(1);
    play.show();
    assert!(play.says("Ready").contains("--use-standby"));
    play.ask("site3", "standby");
    play.movers(|_| ());
    play.runs_at(3);
    play.runs_at(3);
    assert_eq!(play.app.status.data_from, Some(play.world.now()));
    assert_eq!(play.app.status.standby.unwrap().site, "site2");
}

#[test]
fn a_transfer_keeps_its_stored_form() {
    let at = |number| json!({"node": node(number), "site": "a", "backend": "default"});
    let stored = json!({"id": "00", "from": at(1), "to": at(2), "stage": "Final", "motive": {"pin": "now"}, "stops": 1,
        "volumes": {"data": {"source": "StatefulSet/db", "bytes": 5, "part": "data"}},
        "refresh": {"everyMillis": 2, "maxPauseMillis": 1}});
    assert_eq!(
        json!(serde_json::from_value::<Transfer>(stored.clone()).unwrap()),
        stored
    );
}

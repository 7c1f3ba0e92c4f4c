//! Emptied disks, the volumes that a move leaves, and claims that no manifest has.

use krake_model::transfer::Alarm;
use krake_model::volume::VolumeSpec;

use super::*;

impl Play {
    /// The claim `data` as a kept volume of the first site.
    pub(super) fn volume(&self, reason: &str) -> VolumeSpec {
        let app = &self.app;
        let volume = json!({"app": app.app, "uid": app.uid, "epoch": app.epoch(), "claim": "data",
            "source": "StatefulSet/db", "reason": reason, "since": self.world.now(), "id": "1",
            "location": "shop/data", "size": "", "bound": true, "canSetAside": true});
        VolumeSpec {
            target: self.world.sites[0].target.clone(),
            volume: serde_json::from_value(volume).unwrap(),
        }
    }

    /// Reports a ready copy until the assignment no longer changes.
    pub(super) fn settle_at(&mut self, site: u8) {
        let mut epoch = None;
        while std::mem::replace(&mut epoch, self.app.epoch()) != epoch {
            self.runs_at(site);
        }
        self.show();
    }

    /// Moves the application to its standby's site.
    fn move_to_standby(&mut self) {
        self.movers(|_| ());
        self.ask("site3", "copy");
        self.reach_last_pass();
        self.app.kept = vec![self.volume("Moved")];
        self.movers(|_| ());
    }

    /// The same, and that site dies before there is a new standby.
    fn lose_after_move(&mut self, pause: i64) {
        self.move_to_standby();
        self.runs_at(3);
        self.pass(1000 * (pause + 130));
        self.world
            .restarting
            .insert(node(3), Duration::from_secs(130));
        self.show();
    }
}

#[test]
fn a_standby_at_a_third_site_stays_current_while_a_move_arrives() {
    let mut play = database(json!({"standby": {}}));
    play.movers(|_| ());
    play.ask("site2", "copy");
    play.movers(|_| ());
    play.reach_last_pass();
    play.movers(|_| ());
    let standby = play.transfers()[0].clone();
    assert_eq!([&standby.from.site, &standby.to.site], ["site2", "site3"]);
    for (is_permanent, expected) in [(false, "True Refreshed"), (true, "False RefreshFailed")] {
        play.movers_of(standby.clone(), |report| {
            let message = "no bound claim".into();
            report.problem = Some(Problem {
                message,
                is_permanent,
            });
        });
        let said = play.says("StandbyCurrent");
        assert!(said.starts_with(expected), "{said}");
    }
}

#[test]
fn old_volumes_bridge_a_move_only_while_the_next_standby_can_be_made() {
    let moved = |no_transfers: Option<&str>| {
        let mut play = database(json!({"standby": {"every": "5m", "maxLoss": "1h"}}));
        play.move_to_standby();
        for site in &mut play.world.sites[..2] {
            site.no_transfers = no_transfers.map(Into::into);
        }
        play.movers(|_| ());
        play.report(1, ReportedState::Gone);
        play.settle_at(3);
        play
    };
    let check = |play: &Play, reason: &str, why: &str| {
        let said = play.says("StandbyCurrent");
        let start = format!("False {reason} its standby at site1, the old volumes");
        assert!(said.starts_with(&start) && said.contains(why), "{said}");
    };
    check(&moved(Some("no mover")), "RefreshFailed", "no mover");

    let mut play = moved(None);
    play.movers(|report| report.captured_at = None);
    play.settle_at(3);
    for (pause, reason) in [(110_000, "FirstCopy"), (11_000, "RefreshFailed")] {
        play.pass(pause);
        play.movers(|report| {
            report.captured_at = None;
            report.problem = Some(Problem {
                message: "its pod is pending".into(),
                is_permanent: false,
            });
        });
        check(&play, reason, "its pod is pending");
    }
    play.movers(|report| report.captured_at = None);
    check(&play, "FirstCopy", "has not ended");
    play.world.lost.insert(node(1));
    play.show();
    check(&play, "RefreshFailed", "that site does not answer");
}

#[test]
fn a_standby_with_the_only_data_outlasts_drains_and_owners_until_the_confirmation() {
    let mut play = database(json!({"standby": {}}));
    let captured_at = play.world.now();
    play.movers(|report| report.progress.total_bytes = 900);
    play.movers(|report| {
        report.alarm = Some(Alarm {
            claims: ["data".to_owned()].into(),
            captured_at,
            is_accepted: false,
            doubted_at: None,
            crashed: [].into(),
        });
    });
    (play.memory, play.world.sites[2].draining) = (crate::Memory::default(), true);
    play.runs_at(1);
    play.ask("site2", "copy");
    assert_eq!((play.transfers().len(), play.stage()), (1, None));
    for kind in ["StandbyCurrent", "StartedWithoutData"] {
        let said = play.says(kind);
        assert!(
            [
                "DataLooksLost",
                "move default/shop --use-standby",
                "confirm default/shop"
            ]
            .iter()
            .all(|words| said.contains(words)),
            "{said}"
        );
    }
    assert_eq!(play.app.status.standby.as_ref().unwrap().bytes, 900);
    (play.app.policy.pin, play.world.sites[2].draining) = (None, false);
    play.app.confirmed = vec![play.app.status.losses[0].id.clone()];
    play.show();
    assert!(play.transfers()[0].alarm.as_ref().unwrap().is_accepted);
    play.pass(1000);
    play.movers(|report| report.progress.passes = 9);
    assert_eq!(
        (&play.transfers()[0].alarm, &*play.app.status.losses),
        (&None, &[][..])
    );
    assert_eq!(play.app.status.standby.as_ref().unwrap().bytes, 0);
}

#[test]
fn a_standby_with_the_only_data_becomes_kept_volumes_when_its_field_is_removed() {
    let mut play = database(json!({"standby": {}}));
    let captured_at = play.world.now();
    play.movers(|_| ());
    play.movers(|report| {
        report.alarm = Some(Alarm {
            claims: ["data".to_owned()].into(),
            captured_at,
            is_accepted: false,
            doubted_at: None,
            crashed: [].into(),
        });
    });
    play.app.policy.data.standby = None;
    play.runs_at(1);
    assert_eq!(play.transfers()[0].stage, Stage::Promoting);
    let said = play.says("StartedWithoutData");
    assert!(said.contains("--to site3 --use-kept-volumes"), "{said}");
}

#[test]
fn an_emptied_disk_does_not_replace_the_standby_at_a_lost_site() {
    let mut play = database(json!({"standby": {}}));
    let captured_at = play.world.now();
    play.movers(|_| ());
    play.world.lost.insert(node(3));
    play.pass(1_000_000);
    play.runs_at(1);
    play.runs_at(1);
    let earlier = play.transfers()[1].succeeds.clone().unwrap();
    assert_eq!(earlier.at, captured_at);
    play.movers(|report| {
        report.captured_at = None;
        report.alarm = Some(Alarm {
            claims: earlier.claims.clone(),
            captured_at,
            is_accepted: false,
            doubted_at: None,
            crashed: [].into(),
        });
    });
    play.runs_at(1);
    assert!(
        play.says("StartedWithoutData")
            .contains("The standby at site3")
    );
    play.world.lost.clear();
    play.ask("site3", "standby");
    assert_eq!(play.stage(), Some(Stage::Fencing));
}

#[test]
fn the_old_volumes_start_by_themselves_only_within_the_loss() {
    for (pause, starts) in [(45, true), (46, false)] {
        let standby = json!({"every": "10s", "maxLoss": "1m", "failoverAfter": "2m"});
        let mut play = database(json!({"failover": {"mode": "exclusive"}, "standby": standby}));
        play.lose_after_move(pause);
        assert_eq!(play.stage(), starts.then_some(Stage::Fencing));
        if starts {
            play.pass(100_000);
            play.show();
            let stopped = play.app.kept[0].volume.keeping.since;
            play.movers(|report| report.captured_at = Some(stopped));
            assert_eq!(play.app.status.data_from, Some(stopped));
            assert!(
                play.says("StartedFromStandby")
                    .contains("still pinned to site3")
            );
            // The volumes at the lost site are no standby.
            assert_eq!(play.app.status.standby, None);
        }
    }
}

#[test]
fn advice_names_each_copy_with_its_age_before_empty_volumes() {
    let flags = "--use-standby";
    let mut play = database(json!({"standby": {}}));
    play.lose_after_move(0);
    let said = play.says("Ready");
    let places = [flags, "(2m old)", "--abandon-data"].map(|words| said.find(words).unwrap());
    assert!(places.is_sorted(), "{said}");
    play.ask("site1", "kept");
    assert!(
        play.says("StartedFromKeptVolumes")
            .contains("only in the volumes at site3")
    );
}

#[test]
fn claims_without_a_manifest_prevent_a_move_for_a_score_but_not_a_drain() {
    for reason in ["Removed", "Unowned"] {
        let mut play = Play::new(&[20.0, 300.0]);
        play.settle();
        play.report(1, ReportedState::Ready);
        let volumes = vec![play.volume(reason)];
        match reason {
            "Removed" => play.app.kept = volumes,
            _ => play.app.unowned = volumes,
        }
        play.world.sites[0].metrics.insert("carbon".into(), 1500.0);
        for _ in 0..3 {
            play.pass(2 * HOLD);
            play.show();
        }
        assert_eq!(play.copies(), "site1:active");
        let why = &play.app.decision.as_ref().unwrap().reason;
        assert!(why.contains("claim data"), "{why}");
        play.world.sites[0].draining = true;
        play.pass(20 * HOLD);
        play.show();
        assert_eq!(play.app.active().unwrap().target.site, "site2");
        assert_eq!(play.app.status.losses, []);
        play.app.outline.claims.declared.insert("data".to_owned());
        play.show();
        assert_eq!(play.app.status.losses, [], "its site has not started it");
        play.app.status.claims.insert("data".to_owned());
        play.show();
        assert_eq!(
            play.app.status.losses.len(),
            usize::from(reason == "Removed")
        );
    }
}

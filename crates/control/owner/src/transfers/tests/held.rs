//! Captures that are held after a crash, or frozen for a start from them.

use krake_model::Timestamp;
use krake_model::transfer::{Doubt, Evidence};

use super::*;

/// A database with a standby at the third site, and the time of its capture.
fn protected() -> (Play, Timestamp) {
    let mut play = database(json!({"standby": {}}));
    let captured_at = play.world.now();
    play.movers(|_| ());
    play.movers(|_| ());
    play.pass(5000);
    (play, captured_at)
}

impl Play {
    /// Both sites report on the first standby.
    fn doubts(&mut self, captured_at: Timestamp, evidence: Option<Evidence>) {
        let doubt = evidence.map(|evidence| Doubt {
            crashed: [].into(),
            claims: ["data".to_owned()].into(),
            since: captured_at.plus_millis(1000),
            evidence,
            message: "container `db` is in doubt".to_owned(),
        });
        self.movers_of(self.transfers()[0].clone(), |report| {
            (report.captured_at, report.doubt) = (Some(captured_at), doubt.clone());
        });
    }

    fn reports_pods(&mut self, pods: u32) {
        let report = self.report(1, ReportedState::Ready);
        (report.namespace, report.ready) = (Some("shop".to_owned()), pods);
        report.claims = ["data".to_owned()].into();
    }

    fn standby_site(&self) -> &str {
        &self.app.status.standby.as_ref().unwrap().site
    }
}

#[test]
fn only_a_crash_that_lasts_turns_the_standby_red_and_none_is_a_loss() {
    for (evidence, expected, is_stored) in [
        (Evidence::Started, "True Refreshed", false),
        (Evidence::Crashed, "True Refreshed", true),
        (Evidence::Failing, "False RefreshFailed", true),
    ] {
        let (mut play, at) = protected();
        play.doubts(at, Some(evidence));
        let said = play.says("StandbyCurrent");
        assert!(said.starts_with(expected), "{said}");
        assert!(
            said.contains("`db` is in doubt") && said.contains("confirm"),
            "{said}"
        );
        assert_eq!(play.transfers()[0].alarm.is_some(), is_stored);
        assert_eq!(play.app.status.losses, []);
        play.app.confirmed = play.app.status.standby.clone().unwrap().holds;
        play.show();
        assert!(play.transfers()[0].alarm.as_ref().unwrap().is_accepted);
        play.doubts(at.plus_millis(4000), Some(evidence));
        assert!(play.app.status.standby.as_ref().unwrap().holds.is_empty());
        play.doubts(at.plus_millis(4000), None);
        assert_eq!(play.transfers()[0].alarm, None);
    }
}

#[test]
fn a_first_capture_is_offered_as_a_remedy_only_after_the_pods_have_stayed_ready() {
    for (pods, millis, is_offered) in [(1, 0, false), (0, 60_000, false), (1, 60_000, true)] {
        let (mut play, at) = protected();
        play.pass(millis);
        play.reports_pods(pods);
        play.doubts(at, None);
        play.doubts(at, Some(Evidence::Failing));
        play.pass(60_000);
        play.doubts(at, Some(Evidence::Failing));
        let said = play.says("StandbyCurrent");
        assert_eq!(said.contains("--use-standby"), is_offered, "{said}");
        let is_unproven = |play: &Play| play.app.status.standby.as_ref().unwrap().is_unproven;
        assert_eq!(is_unproven(&play), !is_offered);
        // The data that a user accepts has no proof either.
        play.app.confirmed = play.app.status.standby.clone().unwrap().holds;
        play.show();
        assert!(is_unproven(&play));
    }
}

#[test]
fn a_held_capture_outlasts_a_new_owner_a_drain_and_a_move() {
    let (mut play, at) = protected();
    play.doubts(at, Some(Evidence::Failing));
    (play.memory, play.world.sites[2].draining) = (crate::Memory::default(), true);
    play.runs_at(1);
    assert_eq!(play.transfers().len(), 1);
    play.world.sites[2].draining = false;
    play.ask("site3", "copy");
    assert_eq!(play.stage(), None);
    assert!(
        play.says("DataMoved")
            .contains("would overwrite its standby")
    );
    play.ask("site2", "copy");
    play.movers(|_| ());
    play.reach_last_pass();
    play.movers(|_| ());
    let standby = &play.transfers()[0];
    assert_eq!(
        (&*standby.from.site, standby.alarm.is_some()),
        ("site2", true)
    );
}

#[test]
fn a_held_capture_stays_the_standby_until_a_start_on_other_volumes_has_succeeded() {
    let (mut play, at) = protected();
    play.doubts(at, Some(Evidence::Failing));
    play.ask("site2", "empty");
    play.report(1, ReportedState::Gone);
    play.show();
    assert_eq!(play.app.active().unwrap().target.site, "site2");
    assert_eq!(play.transfers()[0].stage, Stage::Standby);
    for _ in 0..3 {
        play.runs_at(2);
        play.pass(HOLD);
    }
    assert_eq!(play.transfers()[0].stage, Stage::Promoting);
}

#[test]
fn a_lost_standby_gets_a_successor_and_stays_while_it_is_held() {
    let (mut play, at) = protected();
    play.doubts(at, Some(Evidence::Failing));
    play.world
        .restarting
        .insert(node(3), Duration::from_secs(61));
    play.runs_at(1);
    play.movers(|_| ());
    play.runs_at(1);
    assert_eq!((play.transfers().len(), play.standby_site()), (2, "site3"));
    play.doubts(at, None);
    play.runs_at(1);
    assert_eq!((play.transfers().len(), play.standby_site()), (1, "site2"));
}

#[test]
fn a_move_to_the_lost_site_of_the_standby_makes_way_for_a_new_one() {
    let (mut play, _) = protected();
    play.ask("site3", "copy");
    play.world
        .restarting
        .insert(node(3), Duration::from_secs(61));
    play.runs_at(1);
    play.runs_at(1);
    assert_eq!(play.stage(), None);
    assert_eq!(play.transfers()[1].to.site, "site2");
}

#[test]
fn the_application_stops_only_when_the_confirmed_capture_is_frozen() {
    for (is_replaced, starts) in [(false, true), (true, false)] {
        let (mut play, at) = protected();
        play.app.confirmed_capture = Some(at);
        play.ask("site3", "standby");
        play.runs_at(1);
        assert!(play.transfers()[0].is_frozen());
        assert_eq!(play.copies(), "site1:active");
        play.doubts(at.plus_millis(is_replaced.into()), None);
        assert_eq!(play.stage(), starts.then_some(Stage::Fencing));
        assert!(play.transfers()[0].is_frozen());
        if !starts {
            play.pass(31_000);
            play.runs_at(1);
            assert!(!play.transfers()[0].is_frozen());
            assert_eq!(play.copies(), "site1:active");
            assert!(
                play.says("DataMoved")
                    .contains("no longer has the confirmed data")
            );
        }
    }
}

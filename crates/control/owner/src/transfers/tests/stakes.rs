//! What a command is told before it empties a site or changes a policy.

use krake_model::stakes::{Emptying, Outcome, Stake};
use krake_model::transfer::Alarm;
use krake_model::volume::VolumeSpec;

use super::*;
use crate::stakes::at_site;
use crate::what_if::Supposed;

fn stakes(play: &Play, site: &str, how: Emptying) -> Vec<Stake> {
    let mut supposed = Supposed::new(&play.world);
    supposed.empty(site, how);
    at_site(&mut supposed, (&play.app, None), site, how)
}

fn outcomes(play: &Play, site: &str) -> Vec<Outcome> {
    let all = stakes(play, site, Emptying::Drain).into_iter();
    all.map(|one| one.outcome).collect()
}

/// A database at the first site, with a complete standby at the third.
pub(super) fn with_standby(mut spec: Value) -> Play {
    spec["standby"] = json!({});
    let mut play = database(spec);
    play.movers(|_| ());
    play.runs_at(1);
    play
}

#[test]
fn the_foretold_fate_of_volumes_is_what_the_owner_does() {
    use Emptying::{Drain, Force, Leave};
    let follows = json!({"migration": {"data": "copy"}});
    for (spec, how, expected) in [
        (json!({}), Drain, Outcome::Stays),
        (json!({}), Leave, Outcome::Copied),
        (follows, Drain, Outcome::Copied),
        (
            json!({"migration": {"data": "never"}}),
            Leave,
            Outcome::Stays,
        ),
        (
            json!({"migration": {"enabled": true}}),
            Drain,
            Outcome::StartsEmpty,
        ),
    ] {
        let mut play = database(spec);
        assert_eq!(stakes(&play, "site1", how)[0].outcome, expected);
        assert!(
            stakes(&play, "site1", Force)[0]
                .detail
                .ends_with("(data) stay at site1 as the only copy")
        );
        let own = &mut play.world.sites[0];
        (own.draining, own.leaving) = (how == Drain, how == Leave);
        play.pass(1);
        play.show();
        let done = match (play.stage(), play.copies() == "site1:active") {
            (Some(_), _) => Outcome::Copied,
            (None, true) => Outcome::Stays,
            (None, false) => Outcome::StartsEmpty,
        };
        assert_eq!(done, expected, "{how:?}");
    }
}

#[test]
fn a_drain_waits_until_the_application_is_ready_at_its_new_site() {
    let mut play = database(json!({}));
    play.ask("site2", "copy");
    play.reach_last_pass();
    assert_eq!(outcomes(&play, "site1"), [Outcome::Copied]);
    play.movers(|_| ());
    play.movers(|_| ());
    assert_eq!(outcomes(&play, "site1"), [Outcome::Moves]);
    for _ in 0..3 {
        play.runs_at(2);
    }
    assert_eq!(outcomes(&play, "site1"), []);
}

#[test]
fn a_drain_waits_for_the_first_capture_of_the_next_standby() {
    let mut play = with_standby(json!({}));
    assert_eq!(outcomes(&play, "site3"), [Outcome::StandbyMoves]);
    play.world.sites[1].no_transfers = Some("no mover".into());
    assert_eq!(outcomes(&play, "site3"), [Outcome::StandbyStays]);
    play.world.sites[1].no_transfers = None;
    play.world.sites[2].draining = true;
    play.pass(1000);
    play.runs_at(1);
    assert_eq!(play.transfers()[1].to.site, "site2");
    assert_eq!(outcomes(&play, "site3"), [Outcome::StandbyMoves]);
    play.movers(|_| ());
    assert_eq!(outcomes(&play, "site3"), []);
}

#[test]
fn a_drain_warns_if_the_only_other_site_refuses_the_standby() {
    let mut play = with_standby(json!({}));
    play.world.sites[2].draining = true;
    play.pass(1000);
    play.runs_at(1);
    let next = play.transfers()[1].clone();
    play.movers_of(next.clone(), |report| {
        report.captured_at = None;
        report.progress.sent_bytes = 7;
    });
    let shown = play.app.status.standby.as_ref().unwrap();
    assert_eq!(shown.successor_bytes, Some(7));
    play.movers_of(next, |report| {
        report.captured_at = None;
        report.problem = Some(Problem {
            message: "it has no storage class".into(),
            is_permanent: true,
        });
    });
    play.runs_at(1);
    let told = stakes(&play, "site3", Emptying::Drain);
    assert_eq!(told[0].outcome, Outcome::StandbyStays);
    assert!(told[0].detail.contains("no storage class"), "{told:?}");
}

#[test]
fn a_standby_is_the_only_copy_after_an_alarm_or_the_loss_of_its_site() {
    let mut lost = with_standby(json!({}));
    lost.world.lost.insert(node(1));
    assert_eq!(outcomes(&lost, "site3"), [Outcome::OnlyStandby]);

    let mut play = with_standby(json!({"migration": {"data": "copy"}}));
    let alarm = json!({"claims": ["data"], "capturedAt": play.world.now()});
    let alarm: Alarm = serde_json::from_value(alarm).unwrap();
    play.movers(|report| report.alarm = Some(alarm.clone()));
    for (site, outcome) in [("site3", Outcome::OnlyStandby), ("site1", Outcome::Stays)] {
        let [stake] = &stakes(&play, site, Emptying::Drain)[..] else {
            panic!("{site} has one stake");
        };
        assert_eq!(stake.outcome, outcome);
        assert!(stake.detail.contains("--use-standby"), "{stake:?}");
    }
}

#[test]
fn a_namespace_with_a_leftover_object_stays_with_its_uninstalled_claims() {
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "kept"}});
    let mut play = Play::with(&[20.0, 300.0], json!({"source": {"manifests": [secret]}}));
    (play.app.is_composed, play.app.needs.resources.pods) = (true, 0);
    for site in &mut play.world.sites {
        site.kinds = play.app.needs.kinds.clone().into();
    }
    play.settle();
    play.report(1, ReportedState::Ready);
    let app = &play.app;
    let volume = json!({"app": app.app, "uid": app.uid, "epoch": app.epoch(), "claim": "data-db-0",
        "source": "StatefulSet/db", "reason": "Removed", "since": play.world.now(), "id": "1",
        "location": "shop/data-db-0", "size": "", "bound": true, "canSetAside": true});
    play.app.kept = vec![VolumeSpec {
        target: play.world.sites[0].target.clone(),
        volume: serde_json::from_value(volume).unwrap(),
    }];
    assert_eq!(outcomes(&play, "site1"), []);
    play.world.sites[0].draining = true;
    play.pass(HOLD);
    play.settle();
    assert_eq!(play.copies(), "site1:active");
}

#[test]
fn hooks_wait_for_a_start_from_the_standby_for_a_limited_time() {
    let mut play = with_standby(json!({}));
    play.app.is_composed = true;
    play.ask("site3", "standby");
    play.report(1, ReportedState::Gone);
    play.show();
    for _ in 0..2 {
        play.movers(|_| ());
    }
    let is_committed = |play: &Play| {
        play.transfers()
            .iter()
            .any(|one| one.stage == Stage::Committed)
    };
    assert!(is_committed(&play));
    play.pass(play.app.policy.ready_timeout.as_millis() as i64 + 1);
    play.show();
    assert!(!is_committed(&play));
}

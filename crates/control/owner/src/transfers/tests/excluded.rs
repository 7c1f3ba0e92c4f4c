//! Standbys and kept volumes at sites that the constraints exclude.

use krake_model::decision::Trigger;
use krake_model::transfer::Alarm;
use krake_model::volume::ExcludedData;
use krake_placement::decide::decide;

use super::stakes::with_standby;
use super::*;
use crate::what_if::remembered;

fn fair(mut spec: Value) -> Value {
    spec["placement"] = json!({"weights": {"carbon": 1}, "require": ["zone = fair"]});
    spec
}

impl Play {
    fn label(&mut self, sites: &[usize], zone: &str) {
        for site in sites {
            let labels = &mut self.world.sites[site - 1].labels;
            labels.insert("zone".into(), zone.into());
        }
    }

    /// The site and the stage of each transfer.
    fn stages(&self) -> String {
        let shown = self.transfers().iter().map(|transfer| {
            let frozen = if transfer.is_frozen() { ":frozen" } else { "" };
            format!("{}:{:?}{frozen}", transfer.to, transfer.stage)
        });
        Vec::from_iter(shown).join(" ")
    }

    fn excluded(&self) -> &ExcludedData {
        self.app.status.excluded_data.as_ref().unwrap()
    }

    /// The warnings of a plan.
    fn foretold(&self) -> String {
        let (app, memory) = (&self.app, remembered(&self.app));
        let trigger = Trigger::SpecChanged;
        let mut problem = crate::placement::unrestricted(app, &memory, &self.world, trigger);
        crate::restrict(app, &memory, &mut problem);
        crate::stakes::of_change(app, &self.world, &[decide(&problem).record], &[]).join("\n")
    }

    #[track_caller]
    fn assert_says(&self, kind: &str, start: &str) {
        let said = self.says(kind);
        assert!(said.starts_with(start), "{said}");
    }
}

#[test]
fn an_excluded_standby_is_frozen_and_goes_when_its_successor_has_a_capture() {
    let mut play = with_standby(fair(json!({})));
    play.label(&[3], "bad");
    assert!(play.foretold().ends_with("one at site2 replaces it"));
    play.settle_at(1);
    assert_eq!(play.stages(), "site3:Standby:frozen site2:Standby");
    play.assert_says("StandbyCurrent", "False RefreshFailed its standby at site3");
    play.assert_says("PolicyMet", "False DataAtExcludedSite");
    assert!(play.excluded().is_changing);
    play.movers(|_| ());
    play.movers(|_| ());
    play.settle_at(1);
    assert_eq!(play.stages(), "site2:Standby");
    play.assert_says("StandbyCurrent", "True");
    play.assert_says("PolicyMet", "True");
}

#[test]
fn an_excluded_standby_without_a_successor_is_kept_unless_it_has_no_capture() {
    let mut play = with_standby(fair(json!({})));
    play.label(&[2, 3], "bad");
    play.settle_at(1);
    assert_eq!(play.stages(), "site3:Promoting");
    play.assert_says("StandbyCurrent", "False NoStandby");
    play.assert_says("PolicyMet", "False DataAtExcludedSite");
    play.movers(|_| ());
    assert_eq!(play.stages(), "site3:Committed");

    let mut play = database(fair(json!({"standby": {}})));
    play.movers(|report| report.captured_at = None);
    play.label(&[2, 3], "bad");
    play.settle_at(1);
    assert_eq!(play.stages(), "");
}

#[test]
fn the_excluded_standby_of_an_uninstalled_database_is_kept() {
    let mut play = with_standby(fair(json!({})));
    play.label(&[3], "bad");
    play.report(1, ReportedState::Ready);
    play.show();
    assert_eq!(play.stages(), "site3:Promoting");
}

#[test]
fn a_replaced_standby_at_a_silent_excluded_site_stays_in_the_status() {
    let mut play = with_standby(fair(json!({})));
    play.label(&[3], "bad");
    play.world.lost.insert(node(3));
    play.settle_at(1);
    play.movers(|_| ());
    play.settle_at(1);
    assert_eq!(play.stages(), "site3:Promoting site2:Standby");
    play.assert_says("PolicyMet", "False DataAtExcludedSite");
    assert!(!play.excluded().is_changing);
}

#[test]
fn an_excluded_standby_with_the_only_data_stays_until_it_may_start() {
    let mut play = with_standby(fair(json!({})));
    let alarm = json!({"claims": ["data"], "capturedAt": play.world.now()});
    let alarm: Alarm = serde_json::from_value(alarm).unwrap();
    play.movers(|report| report.alarm = Some(alarm.clone()));
    play.label(&[3], "bad");
    play.settle_at(1);
    play.ask("site3", "standby");
    assert_eq!(play.stages(), "site3:Standby:frozen");
    assert!(play.says("DataMoved").contains("exclude that site"));
    assert!(!play.excluded().is_changing);
    play.label(&[3], "fair");
    play.ask("site3", "standby");
    assert_eq!(play.stage(), Some(Stage::Fencing));
}

#[test]
fn no_failover_begins_or_goes_on_at_an_excluded_site() {
    for has_begun in [false, true] {
        let standby = json!({"every": "10s", "maxLoss": "1m", "failoverAfter": "2m"});
        let mut play = database(fair(
            json!({"failover": {"mode": "exclusive"}, "standby": standby}),
        ));
        play.movers(|_| ());
        play.pass(130_000);
        (play.world.restarting).insert(node(1), Duration::from_secs(130));
        if has_begun {
            play.show();
            assert_eq!(play.stage(), Some(Stage::Fencing));
        }
        play.label(&[3], "bad");
        play.show();
        assert_eq!(play.stages(), "site3:Standby:frozen");
        assert!(play.says("Ready").contains("cannot start from its standby"));
    }
}

#[test]
fn a_move_ends_when_its_destination_is_excluded() {
    for (site, left) in [(2, "site3:Standby"), (3, "site3:Standby:frozen")] {
        let mut play = with_standby(fair(json!({})));
        play.ask(&format!("site{site}"), "copy");
        assert_eq!(play.stage(), Some(Stage::Precopy));
        play.label(&[site], "bad");
        play.show();
        assert_eq!((play.stage(), &*play.copies()), (None, "site1:active"));
        assert!(play.stages().starts_with(left), "{}", play.stages());
    }
}

#[test]
fn a_move_to_the_only_allowed_site_foretells_and_names_all_data_that_it_leaves() {
    let mut play = with_standby(fair(json!({"migration": {"data": "copy"}})));
    play.label(&[1, 3], "bad");
    let told = play.foretold();
    for words in [
        "its volumes (data) stay at site1 as kept volumes",
        "stays there as kept volumes; no site can take a new standby while it runs at site2",
    ] {
        assert!(told.contains(words), "{told}");
    }
    play.memory.decide_now();
    play.settle_at(1);
    assert_eq!(play.stages(), "site3:Standby:frozen site2:Precopy");
    play.movers(|_| ());
    play.reach_last_pass();
    play.app.kept = vec![play.volume("Moved")];
    play.show();
    assert_eq!(play.excluded().command, None, "it has no other data yet");
    play.movers(|_| ());
    play.movers(|_| ());
    play.settle_at(2);
    assert!(
        play.stages().starts_with("site3:Promoting"),
        "{}",
        play.stages()
    );
    play.assert_says("StandbyCurrent", "False NoStandby");
    play.assert_says("PolicyMet", "False DataAtExcludedSite");
    assert!(play.excluded().command.is_some());
}

#[test]
fn a_kept_volume_breaks_the_policy_until_its_site_has_deleted_it_and_moves_nothing() {
    let mut play = database(fair(json!({})));
    let mut kept = play.volume("Moved");
    kept.target = play.world.sites[1].target.clone();
    play.app.kept = vec![kept];
    play.show();
    play.assert_says("PolicyMet", "True");
    play.label(&[2], "bad");
    assert!(
        play.foretold()
            .contains("remains at excluded sites (site2)")
    );
    play.ask("site2", "kept");
    play.pass(2 * HOLD);
    play.settle_at(1);
    assert_eq!(play.copies(), "site1:active");
    let command = "`krakectl delete volume shop.site2.data -n default`";
    assert!(
        play.says("PolicyMet").contains(command),
        "{}",
        play.says("PolicyMet")
    );
    play.app.discarded = std::mem::take(&mut play.app.kept);
    play.show();
    play.assert_says("PolicyMet", "False DataAtExcludedSite");
    play.app.discarded.clear();
    play.show();
    play.assert_says("PolicyMet", "True");
}

#[test]
fn excluded_data_keeps_its_stored_form() {
    let stored = json!({"items": ["a: b"], "command": "`c`", "isChanging": true});
    let data = ExcludedData::of(&json!({"status": {"excludedData": stored}}));
    assert_eq!(json!(data), stored);
}

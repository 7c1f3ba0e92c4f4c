//! Sites account a played day, and every node reports it, also after the loss of a site.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::time::Duration;

use krake_tests::apps::{app, ctl, deploy, runs_only_at};
use krake_tests::{Testnet, refused, succeeded, wait_for};
use serde_json::Value;

const SOON: Duration = Duration::from_secs(60);
/// The values do not change, so that the expected figures do not depend on the machine's speed.
const DAY: &str = "hour,site,carbon,price,pue
0,dresden,400,0.3,1.5
0,stockholm,20,0.2,1.1
0,paris,60,0.1,1.2
";

fn report(net: &Testnet, site: &str, query: &str) -> Option<Value> {
    let answer = net.site(site).raw(&format!("/v1/report{query}"));
    serde_json::from_slice(&answer.stdout).ok()
}

/// Waits for a whole hour after `since` in which one copy ran and all sites had their values.
fn whole_hour(net: &Testnet, since: &str) -> Value {
    wait_for("a whole hour is accounted", SOON, || {
        let report = report(net, "paris", "")?;
        // The sites may not all have written the last hours yet.
        let hours = report["series"].as_array()?.iter().rev().skip(4);
        let mut hours = hours.take_while(|hour| hour["time"].as_str() > Some(since));
        let is_whole = |hour: &&Value| hour["hours"].as_f64().is_some_and(|hours| hours > 0.999);
        hours.find(is_whole).cloned()
    })
}

#[track_caller]
fn agrees(reported: &Value, calculated: f64) {
    let share = reported.as_f64().unwrap() / calculated;
    assert!((share - 1.0).abs() < 0.01, "{reported} is not {calculated}");
}

#[test]
fn the_report_agrees_with_the_played_day_and_survives_the_loss_of_a_site() {
    let scratch = tempfile::tempdir().unwrap();
    let file = scratch.path().join("day.csv");
    std::fs::write(&file, DAY).unwrap();
    let file = file.display().to_string();
    let day = ["--day", &file, "--day-length", "24s"];
    let settings = [
        "--set",
        "watts.core=10",
        "--set",
        "defaults.detect_after=5s",
    ];
    let net = Testnet::up(&[&["--sites", "3"], &day[..], &settings].concat());
    deploy(&net, &app("batch", "2", "carbon"), "stockholm");

    let kilowatts = 2.0 * 10.0 / 1000.0;
    let hour = whole_hour(&net, "");
    agrees(&hour["actual"]["energyKwh"], kilowatts * 1.1);
    agrees(&hour["actual"]["carbonGrams"], kilowatts * 1.1 * 20.0);
    agrees(&hour["actual"]["cost"], kilowatts * 1.1 * 0.2);
    let average = (1.5 * 400.0 + 1.1 * 20.0 + 1.2 * 60.0) / 3.0;
    agrees(
        &hour["baselines"]["average"]["carbonGrams"],
        kilowatts * average,
    );
    agrees(&hour["baselines"]["best"]["cost"], kilowatts * 1.2 * 0.1);

    net.run(&["chaos", "kill", "stockholm"]);
    runs_only_at(&net, "batch", "paris");
    let after = wait_for("the failover and its gap are reported", SOON, || {
        let report = report(&net, "dresden", "?by=site")?;
        let mut failures = report["failures"].as_array()?.iter();
        let is_lost = failures.any(|one| one["site"] == "stockholm" && one["to"].is_null());
        (is_lost && report["total"]["moves"] == 1).then_some(report)
    });
    assert_eq!(after["moves"][0]["from"], "stockholm", "{after}");
    assert_eq!(after["moves"][0]["failover"], true, "{after}");
    assert!(after["total"]["hoursWithoutData"].as_f64() > Some(1.0));
    let hour = whole_hour(&net, after["moves"][0]["time"].as_str().unwrap());
    agrees(&hour["actual"]["carbonGrams"], kilowatts * 1.2 * 60.0);

    let lost = report(&net, "paris", "/sites/stockholm").unwrap();
    let carbon = lost["metrics"]["carbon"].as_array().unwrap();
    assert!(carbon.contains(&20.0.into()) && carbon.last().unwrap().is_null());
    assert_eq!(lost["watts"]["core"], 10.0);
    let table = succeeded(&ctl(&net, "report"));
    for text in [
        "default/batch",
        "best single site in hindsight",
        "have no data",
    ] {
        assert!(table.contains(text), "{table}");
    }
    let csv = succeeded(&ctl(&net, "report --by site -o csv"));
    assert!(
        csv.starts_with("site,since,") && csv.contains("\nstockholm,"),
        "{csv}"
    );
    refused(
        &net.site("paris").raw("/v1/report?since=soon"),
        &["such as 7d"],
    );
}

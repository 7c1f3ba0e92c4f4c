//! Sites account a played day, and every node reports it, also after the loss of a site.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::time::Duration;

use krake_tests::apps::{app, ctl, deploy, runs_at};
use krake_tests::sealed::User;
use krake_tests::{Testnet, refused, succeeded, wait_for};
use serde_json::{Value, json};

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

/// Waits until `paris` reports an hour whose figures agree within 1 % with these. Hours with a
/// start or a move do not, nor do those that a site has not written yet.
fn until_an_hour_has(net: &Testnet, calculated: &[(&str, f64)]) {
    wait_for(&format!("an hour has {calculated:?}"), SOON, || {
        let agrees = |hour: &Value| {
            calculated.iter().all(|(pointer, calculated)| {
                let reported = hour.pointer(pointer).and_then(Value::as_f64);
                reported.is_some_and(|reported| (reported / calculated - 1.0).abs() < 0.01)
            })
        };
        let report = report(net, "paris", "")?;
        report["series"]
            .as_array()?
            .iter()
            .any(agrees)
            .then_some(())
    });
}

#[test]
fn the_report_agrees_with_the_played_day_and_survives_the_loss_of_a_site() {
    let scratch = tempfile::tempdir().unwrap();
    let file = scratch.path().join("day.csv");
    std::fs::write(&file, DAY).unwrap();
    let file = file.display().to_string();
    let day = ["--day", &file, "--day-length", "24m"];
    let settings = [
        "--set",
        "testnet.hour=1s",
        "--set",
        "watts.core=10",
        "--set",
        "defaults.detect_after=10s",
    ];
    let net = Testnet::small(&[&["--sites", "3"], &day[..], &settings].concat());
    deploy(&net, &app("batch", "2", "carbon"), "stockholm");

    let kilowatts = 2.0 * 10.0 / 1000.0;
    let average = (1.5 * 400.0 + 1.1 * 20.0 + 1.2 * 60.0) / 3.0;
    let at_stockholm = [
        ("/hours", 1.0),
        ("/actual/energyKwh", kilowatts * 1.1),
        ("/actual/carbonGrams", kilowatts * 1.1 * 20.0),
        ("/actual/cost", kilowatts * 1.1 * 0.2),
        ("/baselines/average/carbonGrams", kilowatts * average),
        ("/baselines/best/cost", kilowatts * 1.2 * 0.1),
    ];
    until_an_hour_has(&net, &at_stockholm);

    net.run(&["chaos", "kill", "stockholm"]);
    runs_at(&net, "batch", "paris");
    let after = wait_for("the failover and its gap are reported", SOON, || {
        let report = report(&net, "dresden", "?by=site")?;
        let mut failures = report["failures"].as_array()?.iter();
        let is_lost = failures.any(|one| one["site"] == "stockholm" && one["to"].is_null());
        (is_lost && report["total"]["moves"] == 1).then_some(report)
    });
    assert_eq!(after["moves"][0]["from"], "stockholm", "{after}");
    assert_eq!(after["moves"][0]["failover"], true, "{after}");
    assert!(after["total"]["hoursWithoutData"].as_f64() > Some(1.0));
    let at_paris = [
        ("/hours", 1.0),
        ("/actual/carbonGrams", kilowatts * 1.2 * 60.0),
    ];
    until_an_hour_has(&net, &at_paris);

    let lost = report(&net, "paris", "/sites/stockholm").unwrap();
    let carbon = lost["metrics"]["carbon"].as_array().unwrap();
    assert!(carbon.contains(&20.0.into()) && carbon.last().unwrap().is_null());
    assert_eq!(lost["watts"]["core"], 10.0);
    let table = succeeded(&ctl(&net, "report"));
    for text in [
        "default/batch",
        "best single site in hindsight",
        "have no data",
        "lacks all that has run at stockholm since",
    ] {
        assert!(table.contains(text), "{table}");
    }
    let csv = succeeded(&ctl(&net, "report --by site -o csv"));
    assert!(
        csv.contains("\nsite,since,") && csv.contains("\nstockholm,"),
        "{csv}"
    );
    assert!(csv.contains(",stockholm\n"), "{csv}");
    for format in ["table", "csv"] {
        let idle = succeeded(&ctl(&net, &format!("report -n idle -o {format}")));
        assert!(idle.contains("all that has run at stockholm"), "{idle}");
        assert_eq!(idle.contains(",stockholm\n"), format == "csv", "{idle}");
    }
    refused(
        &net.site("paris").raw("/v1/report?since=soon"),
        &["such as 7d"],
    );
}

#[test]
fn a_crash_loses_no_time_of_a_pod_that_the_cluster_has_deleted() {
    let net = &Testnet::small(&["--sites=3", "--no-gateways", "--set=testnet.hour=2s"]);
    let mut batch = app("batch", "2", "carbon");
    batch["spec"]["placement"]["require"] = json!(["site = stockholm"]);
    deploy(net, &batch, "stockholm");
    let hours = || Some(report(net, "paris", "")?["series"].as_array()?.clone());
    // The pod's first hour can lack a few milliseconds, so no tolerance is allowed here.
    let is_whole = |hour: &Value| hour["coreHours"] == 2.0;
    wait_for("the report has a whole hour of the pod", SOON, || {
        hours()?.into_iter().find(is_whole)
    });

    // The catalog gets none of the next hours before the crash.
    net.run(&["chaos", "partition", "stockholm:dresden,paris"]);
    let cut = wait_for("the report has hours without data", SOON, || {
        let hours = hours()?;
        let last = hours.last()?;
        assert!(
            last["hours"].as_f64() > Some(0.0) || last["hoursWithoutData"].as_f64() > Some(0.0),
            "the site's time is neither counted nor marked: {last}"
        );
        let first = hours.iter().rposition(is_whole)? + 2;
        (hours.len() >= first + 4).then_some(first..first + 2)
    });
    net.run(&["chaos", "kill", "stockholm", "--node-only"]);
    let cluster = net.site("stockholm");
    let pods = cluster
        .cluster_get(&["pods", "-n", "krake-default"])
        .unwrap();
    let name = pods["items"][0]["metadata"]["name"].as_str().unwrap();
    cluster.delete_in_cluster(&format!("/api/v1/namespaces/krake-default/pods/{name}"));
    net.run(&["chaos", "restart", "stockholm"]);
    refused(
        &User::at(cluster).ctl("report"),
        &["since its start", "ask another node"],
    );
    net.run(&["chaos", "heal"]);

    let hours = wait_for("the site has filled in its hours", SOON, || {
        hours().filter(|hours| hours[cut.end..].iter().any(is_whole))
    });
    for hour in &hours[cut] {
        assert_eq!(hour["coreHours"], 2.0, "{hour}");
    }
    let table = succeeded(&ctl(net, "report"));
    assert!(table.contains("during a failure of stockholm"), "{table}");
}

#[test]
fn a_new_site_holds_the_end_of_a_report_before_its_first_regular_write() {
    let net = Testnet::small(&["--sites=1", "--no-gateways"]);
    // Without any record, a report ends at the present.
    wait_for("the report ends at a time of regular writes", SOON, || {
        let report = report(&net, "dresden", "")?;
        let until: jiff::Timestamp = report["until"].as_str()?.parse().ok()?;
        (until.as_millisecond() % 300_000 == 0).then_some(())
    });
}

#[test]
fn the_built_in_day_saves_carbon_and_cost_and_its_clock_stops() {
    let soon = [
        "--set",
        "defaults.hold_for=1s",
        "--set",
        "defaults.overlap=1s",
    ];
    let net = Testnet::small(&[&["--demo", "--day", "--day-length", "96s"], &soon[..]].concat());
    let log = wait_for("the day ends with a report", SOON * 4, || {
        let log = std::fs::read_to_string(net.directory().join("day.log")).ok()?;
        log.contains("SAVED AGAINST").then_some(log)
    });
    assert!(log.contains("nightly waits"), "{log}");
    let report = wait_for("the report has the whole day, and no more", SOON, || {
        report(&net, "paris", "").filter(|report| report["series"].as_array().unwrap().len() == 24)
    });
    let total = &report["total"];
    for quantity in ["carbonGrams", "cost"] {
        let actual = total["actual"][quantity].as_f64();
        assert!(
            actual < total["baselines"]["first"][quantity].as_f64(),
            "{log}"
        );
        assert!(actual < total["withoutWaiting"][quantity].as_f64(), "{log}");
    }
    let why = succeeded(&ctl(&net, "why render --details"));
    assert!(why.contains("over 8 hours (published)"), "{why}");
    let day = concat!(env!("CARGO_MANIFEST_DIR"), "/../examples/day.csv");
    let replayed = succeeded(&net.krakectl(&["simulate", "--trace", day]));
    assert!(
        replayed.contains("default/payroll") && replayed.contains("Moves a day"),
        "{replayed}"
    );
}

#[test]
fn two_drains_of_a_plain_job_are_two_moves_and_a_loss_against_its_first_site() {
    let net = &Testnet::small(&["--sites", "3", "--set", "testnet.hour=1s"]);
    let job = krake_tests::jobs::job("default", "train", 2000, Duration::from_secs(3600));
    succeeded(&net.site("dresden").apply(&job));
    // The site at which the report has most recently seen the Job.
    let site_after = |moves: usize| {
        wait_for(&format!("{moves} moves are reported"), SOON, || {
            let report = report(net, "dresden", "?by=site")?;
            (report["total"]["moves"] == moves).then_some(())?;
            let site = match report["moves"].as_array()?.last() {
                Some(last) => &last["to"],
                None => &report["groups"][0]["name"],
            };
            site.as_str().map(str::to_owned)
        })
    };
    for moves in 0..2 {
        let drain = format!("site drain {} --wait=false", site_after(moves));
        succeeded(&ctl(net, &drain));
    }
    assert_eq!(site_after(2), "dresden");
    let report = report(net, "dresden", "?namespace=default&app=objects").unwrap();
    assert_eq!(report["moves"][0]["name"], "Job/train", "{report}");
    let total = &report["total"];
    let [actual, first] = [&total["actual"], &total["baselines"]["first"]];
    let [actual, first] = [actual, first].map(|amounts| amounts["carbonGrams"].as_f64().unwrap());
    assert!(actual > first, "{report}");
}

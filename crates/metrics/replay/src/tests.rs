use std::fmt::Write as _;

use krake_model::metric::{PlacementDefaultsSpec, built_in, founding_definitions};
use serde_json::json;

use super::*;

type Zone = (&'static str, fn(u32) -> f64);

/// Twenty days in which each zone has the value of a function of the hour.
fn table(metric: &str, zones: &[Zone]) -> Table {
    let mut text = format!("time,zone,{metric}\n");
    for hour in 0..20 * 24 {
        for (zone, value) in zones {
            let (day, clock) = (hour / 24 + 1, hour % 24);
            writeln!(text, "2025-01-{day:02} {clock}:00,{zone},{}", value(hour)).unwrap();
        }
    }
    Table::read(&text, Times::Dated).unwrap()
}

fn manifest(kind: &str, annotations: &Value) -> Value {
    let container = json!({"name": "a", "image": "a", "resources": {"requests": {"cpu": "1"}}});
    let pod = json!({"template": {"spec": {"containers": [container]}}});
    let (version, spec) = match kind {
        "Deployment" => ("apps/v1", pod),
        "Job" => ("batch/v1", pod),
        _ => (
            "batch/v1",
            json!({"schedule": "0 0 * * *", "jobTemplate": {"spec": pod}}),
        ),
    };
    json!({"apiVersion": version, "kind": kind, "spec": spec,
        "metadata": {"name": "a", "annotations": annotations}})
}

fn replay(table: Table, manifest: &Value, placement: &Value) -> Replay {
    let spec = json!({"source": {"manifests": [manifest]}, "placement": placement});
    let specs = built_in(&founding_definitions());
    Replay {
        table,
        sites: None,
        definitions: Arc::new(Definitions::new(specs, PlacementDefaultsSpec::founding())),
        apps: vec![(
            AppKey::new("default", "a"),
            serde_json::from_value(spec).unwrap(),
        )],
        known: [("price".to_owned(), 12)].into(),
        every: Duration::from_secs(24 * 3600),
        waits: true,
        by: By::App,
    }
}

fn moves(zones: &[Zone], placement: &Value) -> usize {
    let replay = replay(
        table("price", zones),
        &manifest("Deployment", &json!({})),
        placement,
    );
    replay.run().unwrap().report.total.moves
}

#[test]
fn a_lasting_gain_moves_an_application_and_a_short_or_small_one_does_not() {
    let cheapest = json!({"weights": {"price": 1}});
    let steady: Zone = ("FR", |_| 0.05);
    let lasting: fn(u32) -> f64 = |hour| if hour < 100 { 0.06 } else { 0.04 };
    assert_eq!(moves(&[steady, ("DE", lasting)], &cheapest), 1);
    let short = |hour| if hour % 24 == 12 { 0.02 } else { 0.06 };
    assert_eq!(moves(&[steady, ("DE", short)], &cheapest), 0);
    let small = |hour| if hour < 100 { 0.06 } else { 0.047 };
    assert_eq!(moves(&[steady, ("DE", small)], &cheapest), 0);
    let twice = json!({"weights": {"price": 1}, "sites": 2});
    assert_eq!(
        moves(&[steady, ("PL", |_| 0.05), ("DE", lasting)], &twice),
        1
    );
    let sticky = json!({"weights": {"price": 1}, "stickiness": 0.1});
    assert_eq!(moves(&[steady, ("DE", lasting)], &sticky), 0);
    let bound = json!({"weights": {"price": 1}, "require": ["country = FR"]});
    assert_eq!(moves(&[steady, ("DE", lasting)], &bound), 0);
}

#[test]
fn jobs_learn_the_clean_hours_and_the_report_credits_the_waiting() {
    let sunny = |hour| {
        if (11..15).contains(&(hour % 24)) {
            100.0
        } else {
            400.0
        }
    };
    let timing = json!({"krake.dev/finish-within": "24h", "krake.dev/duration": "2h"});
    for kind in ["Job", "CronJob"] {
        let cleanest = json!({"weights": {"carbon": 1}});
        let mut replay = replay(
            table("carbon", &[("DE", sunny)]),
            &manifest(kind, &timing),
            &cleanest,
        );
        let waited = replay.run().unwrap().report.total;
        replay.waits = false;
        let at_once = replay.run().unwrap().report.total;
        let near = |one: f64, other: f64| {
            assert!((one / other - 1.0).abs() < 1e-6, "{kind}: {one} {other}")
        };
        // Twenty runs of two hours, with 5 W and a PUE of 1.6.
        near(waited.actual.energy_kwh.unwrap(), 0.32);
        let grams = at_once.actual.carbon_grams.unwrap();
        near(waited.without_waiting.carbon_grams.unwrap(), grams);
        near(waited.baselines.first.carbon_grams.unwrap(), grams);
        // The first day has no history to guess from.
        near(
            waited.actual.carbon_grams.unwrap(),
            grams * (1.0 + 19.0 / 4.0) / 20.0,
        );
    }
}

#[test]
fn a_resumable_job_leaves_out_the_peak_and_the_report_credits_the_pause() {
    let peak = |hour| {
        if (6..18).contains(&(hour % 24)) {
            0.4
        } else {
            0.1
        }
    };
    let timing = json!({"krake.dev/finish-within": "24h", "krake.dev/duration": "10h",
        "krake.dev/resumable": "true"});
    let (job, cheapest) = (manifest("Job", &timing), json!({"weights": {"price": 1}}));
    let mut replay = replay(table("price", &[("DE", peak)]), &job, &cheapest);
    replay.known.insert("price".to_owned(), 24);
    let total = replay.run().unwrap().report.total;
    let energy = total.actual.energy_kwh.unwrap();
    let prices = [total.actual, total.without_waiting].map(|it| it.cost.unwrap() / energy);
    // Twenty runs of ten hours and a restart, with 5 W and a PUE of 1.6.
    assert!((energy - 20.0 * 10.1 * 0.008).abs() < 1e-6, "{energy}");
    assert!(
        (prices[0] - 0.1).abs() < 1e-6 && prices[1] > 0.2,
        "{prices:?}"
    );
}

#[test]
fn another_unit_is_refused_and_an_application_without_a_site_is_named() {
    let app = manifest("Deployment", &json!({}));
    let error = replay(table("price", &[("DE", |_| 48.5)]), &app, &json!({}))
        .run()
        .unwrap_err();
    assert!(
        error.to_string().ends_with("write them in EUR/kWh"),
        "{error}"
    );
    let abroad = json!({"require": ["country = FR"]});
    let notes = replay(table("price", &[("DE", |_| 0.05)]), &app, &abroad)
        .run()
        .unwrap()
        .notes;
    assert!(
        notes[0].starts_with("default/a had no site in 480 hours"),
        "{notes:?}"
    );
}

#[test]
fn each_run_of_a_cron_job_gets_the_site_with_its_best_hours() {
    let timing = json!({"krake.dev/finish-within": "12h", "krake.dev/duration": "2h"});
    let cheap_at_dawn = |hour| {
        if hour / 24 % 2 == 1 && (5..8).contains(&(hour % 24)) {
            0.01
        } else {
            0.09
        }
    };
    let table = table("price", &[("FR", |_| 0.05), ("DE", cheap_at_dawn)]);
    let cheapest = json!({"weights": {"price": 1}});
    let total = replay(table, &manifest("CronJob", &timing), &cheapest)
        .run()
        .unwrap()
        .report
        .total;
    let price = total.actual.cost.unwrap() / total.actual.energy_kwh.unwrap();
    assert!((price - 0.03).abs() < 1e-6, "{price}");
}

fn played(rows: &str) -> anyhow::Result<Replayed> {
    let table = Table::read(&format!("time,zone,price\n{rows}"), Times::Dated)?;
    let cheapest = json!({"weights": {"price": 1}});
    replay(table, &manifest("Deployment", &json!({})), &cheapest).run()
}

#[test]
fn the_last_price_of_a_zone_stops_counting_and_a_single_one_is_named() {
    let days = String::from_iter((1..=20).map(|day| format!("2025-03-{day:02},DE,0.09\n")));
    let ended = played(&format!("{days}2025-03-01,FR,0.12\n2025-03-02,FR,0.01\n")).unwrap();
    let warning = "warning: FR has no price in 403 of 457 hours, first at 2025-03-03T06:00:00Z";
    assert!(ended.notes[0].starts_with(warning), "{:?}", ended.notes);
    let used = ended.report.total.actual;
    let price = used.cost.unwrap() / used.energy_kwh.unwrap();
    assert!((0.08..0.09).contains(&price), "{price}");
    let notes = played(&format!("{days}2025-03-05,DE.,0.09\n"))
        .unwrap()
        .notes;
    assert!(notes[0].contains("DE. has one price"), "{notes:?}");
}

#[test]
fn units_are_checked_for_each_zone() {
    let error = played("0,DE,0.09\n0,FR,0.07\n0,FI,31.5\n").unwrap_err();
    assert!(error.to_string().contains("in FI, such as 31.5"), "{error}");
    let notes = played("0,FI,0.03\n1,FI,0.03\n2,FI,31.5\n").unwrap().notes;
    assert!(notes[0].starts_with("warning: 1 of 3 values"), "{notes:?}");
}

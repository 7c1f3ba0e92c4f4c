//! `krakectl simulate` foretells what a failure does, and changes nothing.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use krake_tests::apps::{app, ctl, ctl_with, runs_at, runs_only_at};
use krake_tests::{Testnet, refused, succeeded, wait_for};
use serde_json::{Value, json};

fn simulated(net: &Testnet, options: &str) -> Value {
    let output = ctl(net, &format!("simulate -o json {options}"));
    succeeded(&output);
    serde_json::from_slice(&output.stdout).unwrap()
}

fn moves(simulation: &Value) -> Vec<String> {
    let all = simulation["moves"].as_array().unwrap().iter();
    all.map(|one| format!("{} {}", one["name"], one["to"]).replace('"', ""))
        .collect()
}

#[test]
fn a_simulated_failure_has_the_outcome_of_the_real_one() {
    let net = &Testnet::small(&["--sites", "3"]);
    let mut waits = app("waits", "1", "carbon");
    waits["spec"]["failover"] = json!({"mode": "never"});
    waits["spec"]["migration"] = json!({"enabled": false});
    waits["metadata"]["namespace"] = "other".into();
    for app in [app("web", "1", "carbon"), waits] {
        succeeded(&ctl_with(net, "apply --wait", &app));
    }
    runs_only_at(net, "web", "stockholm");
    let failure = wait_for("all three vote", std::time::Duration::from_secs(60), || {
        Some(simulated(net, "--fail stockholm")).filter(|one| moves(one) == ["web paris"])
    });
    assert_eq!(failure["unplaced"][0]["name"], "waits");
    // A core takes 5 W. The sites have a PUE of 1.15 and 1.27, and 21 and 42 g/kWh.
    for (when, grams) in [
        ("before", 0.005 * 1.15 * 21.0),
        ("after", 0.005 * 1.27 * 42.0),
    ] {
        let found = failure[when]["carbonGramsPerHour"].as_f64().unwrap();
        assert!((found - grams).abs() < 1e-9, "{failure}");
    }
    let dirty = "--set stockholm:carbon=900 --set paris:carbon=800";
    assert_eq!(moves(&simulated(net, dirty)), ["web dresden"]);
    let two = succeeded(&ctl(net, "simulate --fail stockholm,paris"));
    assert!(
        two.contains("0 would move and 2 would have no place"),
        "{two}"
    );
    refused(
        &ctl(net, "simulate --fail stokholm"),
        &["no site `stokholm`"],
    );
    refused(&ctl(net, "simulate --set paris=9"), &["SITE:METRIC=NUMBER"]);
    refused(
        &ctl(net, "simulate --set paris:emissions=9"),
        &["is computed as"],
    );

    let token = ctl(net, "user create anna --namespace other --role view").stdout;
    let mut as_anna = std::process::Command::new(krake_tests::program("krakectl"));
    as_anna.env("KRAKE_TOKEN", String::from_utf8(token).unwrap().trim());
    as_anna.args(["--server", &net.site("dresden").api]);
    let seen = succeeded(
        &as_anna
            .args(["simulate", "--fail", "stockholm"])
            .output()
            .unwrap(),
    );
    assert!(seen.contains("waits") && !seen.contains("web"), "{seen}");

    runs_only_at(net, "web", "stockholm");
    net.run(&["chaos", "kill", "stockholm"]);
    runs_at(net, "web", "paris");
}

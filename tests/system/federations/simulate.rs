//! `krakectl simulate` foretells what a failure does, and changes nothing.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::time::Duration;

use krake_tests::apps::{app, ctl, ctl_with, node, runs_at, runs_only_at};
use krake_tests::jobs::job;
use krake_tests::{Testnet, refused, succeeded, wait_for};
use serde_json::{Value, json};

const SOON: Duration = Duration::from_secs(60);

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

/// Creates a user with these options, and returns what a command prints for it.
fn as_user(net: &Testnet, options: &str, command: &str) -> String {
    let token = ctl(net, &format!("user create {options}")).stdout;
    let mut krakectl = std::process::Command::new(krake_tests::program("krakectl"));
    krakectl.env("KRAKE_TOKEN", String::from_utf8(token).unwrap().trim());
    krakectl.args(["--server", &net.site("dresden").api]);
    succeeded(&krakectl.args(command.split(' ')).output().unwrap())
}

#[test]
fn jobs_count_in_a_simulation_and_in_plans_also_for_the_operator_of_their_site() {
    let net = &Testnet::small(&["--sites", "3"]);
    succeeded(&ctl_with(net, "apply --wait", &app("web", "1", "carbon")));
    runs_only_at(net, "web", "stockholm");
    succeeded(&node(net).apply(&job("lab", "train", 8000, Duration::from_secs(3600))));
    let running = json!([{"namespace": "lab", "name": "train", "state": "Running"}]);
    wait_for("the site lists the Job", SOON, || {
        let answer = node(net).raw("/v1/sites/stockholm/jobs");
        (serde_json::from_slice::<Value>(&answer.stdout).ok()? == running).then_some(())
    });
    let failure = wait_for("all three vote", SOON, || {
        Some(simulated(net, "--fail stockholm")).filter(|all| moves(all).len() == 2)
    });
    assert_eq!([&failure["applications"], &failure["jobs"]], [1, 1]);
    assert!(moves(&failure)[1].starts_with("train "), "{failure}");
    // Nine cores take 5 W each, at a PUE of 1.15 and 21 g/kWh. Memory adds a little.
    let grams = failure["before"]["carbonGramsPerHour"].as_f64().unwrap();
    assert!(grams > 8.9 * 0.005 * 1.15 * 21.0, "{failure}");
    let dirty = simulated(net, "--set stockholm:carbon=900");
    assert_eq!(moves(&dirty), ["web paris"], "a Job stays for a score");

    let operator = |site: &str| {
        let options = format!("of-{site} --role site-operator --site {site}");
        as_user(net, &options, "simulate --fail stockholm")
    };
    let (own, other) = (operator("stockholm"), operator("paris"));
    assert!(
        own.contains("2 would move") && own.contains("Job/train"),
        "{own}"
    );
    assert!(
        other.contains("at the site paris") && !other.contains("train"),
        "{other}"
    );

    let drain = succeeded(&ctl(net, "site drain stockholm --dry-run"));
    assert!(drain.contains("start over: Job/train"), "{drain}");
    let plan = succeeded(&ctl(net, "move web --to paris --dry-run"));
    assert!(plan.contains("it moves from stockholm to paris"), "{plan}");
    let web = node(net).get(&["applications", "web"]).unwrap();
    assert_eq!(web["spec"]["placement"]["pin"], Value::Null);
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
    let failure = wait_for("all three vote", SOON, || {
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

    let seen = as_user(
        net,
        "anna --namespace other --role view",
        "simulate --fail stockholm",
    );
    assert!(seen.contains("waits") && !seen.contains("web"), "{seen}");
    assert!(
        seen.contains("only the applications and Jobs in the namespace other"),
        "{seen}"
    );

    runs_only_at(net, "web", "stockholm");
    net.run(&["chaos", "kill", "stockholm"]);
    runs_at(net, "web", "paris");
}

//! Metrics as objects: operators define them, placement uses them at once, and none is lost by
//! accident.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::time::Duration;

use krake_tests::apps::{app_with, site_of};
use krake_tests::{Site, Testnet, refused, succeeded, wait_for};
use serde_json::{Value, json};

const SOON: Duration = Duration::from_secs(30);

fn metric(name: &str, spec: &Value) -> Value {
    json!({"apiVersion": "krake.dev/v1", "kind": "Metric", "metadata": {"name": name}, "spec": spec})
}

fn names(node: &Site) -> Option<Vec<String>> {
    let metrics = node.get(&["metrics"])?;
    let metrics = metrics["items"].as_array()?.iter();
    metrics
        .map(|metric| Some(metric.pointer("/metadata/name")?.as_str()?.to_owned()))
        .collect()
}

#[test]
fn operators_define_metrics_and_every_node_uses_them_at_once() {
    let net = Testnet::small(&["--sites", "3"]);
    let [first, second, third] = net.sites() else {
        panic!("three sites");
    };
    let built_in = [
        "carbon",
        "emissions",
        "energy_cost",
        "erf",
        "latency",
        "load",
        "price",
        "pue",
    ];
    wait_for("the built-in metrics are listed", SOON, || {
        (names(second)? == built_in).then_some(())
    });

    let wrong = metric(
        "heat_demand",
        &json!({"min": 5, "max": 1, "expression": "carbn * 2"}),
    );
    let says = ["spec.max", "Did you mean `carbon`?"];
    refused(&first.kubectl_apply(&wrong), &says);
    refused(
        &second.kubectl_apply(&app_with("heater", &json!({"weights": {"heat_demand": 1}}))),
        &["unknown metric `heat_demand`"],
    );
    let right = json!({"unit": "MW", "min": 0, "max": 5, "direction": "higherIsBetter"});
    succeeded(&first.kubectl_apply(&metric("heat_demand", &right)));
    let derived = json!({"min": 0, "max": 5, "direction": "higherIsBetter",
        "expression": "carbon < 10000 ? heat_demand / 2 : 0"});
    succeeded(&first.kubectl_apply(&metric("useful_heat", &derived)));
    wait_for("another node knows both", SOON, || {
        (names(third)?.len() == built_in.len() + 2).then_some(())
    });

    for (site, value) in [(first, 1), (second, 4), (third, 2)] {
        succeeded(&site.node(&["metrics", &format!("heat_demand={value}")], SOON));
    }
    // Any node may own an application.
    for node in net.sites() {
        wait_for("the values are known", SOON, || {
            let derived = |site: &Site| {
                let site = node.get(&["sites", &site.name])?;
                site.pointer("/status/metrics/useful_heat")?.as_f64()
            };
            let values = [derived(first)?, derived(second)?, derived(third)?];
            (values == [0.5, 2.0, 1.0]).then_some(())
        });
    }
    for (name, weight) in [("heater", "heat_demand"), ("boiler", "useful_heat")] {
        succeeded(&third.kubectl_apply(&app_with(name, &json!({"weights": {weight: 1}}))));
        let chosen = wait_for("it is placed", SOON, || site_of(first, name));
        assert_eq!(chosen, second.name, "{name}");
    }
    let why = succeeded(&net.krakectl(&["why", "boiler", "--details"]));
    assert!(why.contains("useful_heat 2 from"), "{why}");
    assert!(why.contains("heat_demand 4 (pushed,"), "{why}");

    // A metric that is used cannot be deleted by accident.
    refused(
        &first.kubectl(&["delete", "metric", "heat_demand"]),
        &["default/heater", "the metric useful_heat"],
    );
    let forced = ["--force", "--grace-period=0"];
    succeeded(&first.kubectl(&[&["delete", "metric", "heat_demand"], &forced[..]].concat()));
    assert_eq!(site_of(first, "heater").as_deref(), Some(&*second.name));

    // A built-in one can be changed, and comes back when it is deleted.
    let patch = r#"{"spec": {"max": 500}}"#;
    succeeded(&first.kubectl(&["patch", "metric", "carbon", "--type=merge", "-p", patch]));
    succeeded(&second.kubectl(&["delete", "metric", "carbon"]));
    wait_for("carbon has its first range", SOON, || {
        let carbon = third.get(&["metrics", "carbon"])?;
        (carbon.pointer("/spec/max")? == 1000.0).then_some(())
    });
}

//! An application at several sites, in a testnet with gateways and simulated pods.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use krake_tests::apps::{app, app_with, ctl, ctl_with, ready_at, says, serving};
use krake_tests::{Testnet, refused, succeeded, while_asking};
use serde_json::{Value, json};

use crate::gateways::{answers, page, web};

const SHOP: &str = "shop.default.localhost";

/// Four pods at two sites. Sweden has its own registry.
fn shop(version: &str) -> Value {
    let mut shop = serving(app("shop", "100m", "carbon"));
    let deployment = &mut shop["spec"]["source"]["manifests"][0]["spec"];
    deployment["replicas"] = 4.into();
    deployment["template"]["metadata"]["annotations"] = json!({"version": version});
    let pod = json!({"containers": [{"name": "c", "image": "registry.example.se/nginx"}]});
    let patch = json!({"kind": "Deployment", "spec": {"template": {"spec": pod}}});
    let spec = &mut shop["spec"];
    spec["placement"] = json!({"sites": 2, "replicas": "divide", "spread": {"country": 2}, "home": ["stockholm", "paris"]});
    spec["overrides"] = json!([{"where": ["country = SE"], "patch": patch}]);
    spec["rollout"] = json!({"waves": ["paris"], "readyFor": "1s"});
    spec["failover"] = json!({"detectAfter": "10s"});
    spec["expose"] = json!([{"service": "shop", "port": 80}]);
    shop
}

fn deployment(net: &Testnet, site: &str) -> Value {
    let found = net
        .site(site)
        .cluster_get(&["deployments", "shop", "-n", "krake-default"]);
    found.unwrap()["spec"].take()
}

fn version(net: &Testnet, site: &str) -> Value {
    deployment(net, site)["template"]["metadata"]["annotations"]["version"].take()
}

fn each_site_gets_its_share_and_its_values(net: &Testnet) {
    let plan = succeeded(&ctl_with(net, "plan", &shop("1")));
    assert!(plan.contains("would run at stockholm, paris"), "{plan}");
    succeeded(&ctl_with(net, "apply --wait", &shop("1")));
    ready_at(net, "shop", &["paris", "stockholm"]);
    for (site, image) in [
        ("paris", "nginx"),
        ("stockholm", "registry.example.se/nginx"),
    ] {
        let spec = deployment(net, site);
        let container = &spec["template"]["spec"]["containers"][0];
        assert_eq!(
            json!([
                spec["replicas"],
                container["image"],
                container["env"][0]["value"]
            ]),
            json!([2, image, site])
        );
        answers(net, site, SHOP, &format!("site {site}"));
    }
    answers(net, "dresden", SHOP, "simulated");
    let table = succeeded(&ctl(net, "get apps"));
    assert!(
        table.contains(" paris,stockholm ") && table.contains("/2 sites"),
        "{table}"
    );
    let why = succeeded(&ctl(net, "why shop --details"));
    assert!(
        why.contains("runs at stockholm, paris") && why.contains("Slot 1, paris"),
        "{why}"
    );
    refused(&ctl(net, "move shop --to dresden"), &["runs at several"]);
}

fn a_rollout_waits_while_it_is_paused(net: &Testnet) {
    succeeded(&ctl(net, "rollout pause shop"));
    refused(&ctl_with(net, "apply --wait", &shop("2")), &["is paused"]);
    assert!(
        succeeded(&ctl(net, "rollout status shop --watch=false"))
            .contains("waiting  paris, stockholm")
    );
    succeeded(&ctl(net, "rollout resume shop"));
    succeeded(&ctl(net, "rollout status shop"));
    assert_eq!(
        [version(net, "paris"), version(net, "stockholm")],
        ["2", "2"]
    );
}

fn a_broken_revision_reaches_only_the_first_site(net: &Testnet) {
    let mut broken = shop("3");
    let pod = &mut broken["spec"]["source"]["manifests"][0]["spec"]["template"];
    pod["metadata"]["annotations"]["testnet.krake.dev/fail"] = "CrashLoopBackOff".into();
    broken["spec"]["source"]["manifests"][1]["spec"]["ports"][0]["port"] = 81.into();
    broken["spec"]["expose"][0]["port"] = 81.into();
    broken["spec"]["migration"] = json!({"readyTimeout": "5s"});
    refused(&ctl_with(net, "apply --wait", &broken), &["rolled back"]);
    assert_eq!(version(net, "stockholm"), "2");
    says(net, "shop", "RolledBack");
    answers(net, "paris", SHOP, "site paris");
    succeeded(&ctl(net, "rollout undo shop"));
    let undone = says(net, "shop", "Running");
    assert_eq!(undone["spec"]["expose"], shop("2")["spec"]["expose"]);
    succeeded(&ctl_with(net, "apply --wait", &shop("2")));
    assert_eq!(version(net, "paris"), "2");
}

fn undo_takes_back_an_override(net: &Testnet) {
    succeeded(&ctl(net, "rollout pause shop"));
    let mut changed = shop("2");
    changed["spec"]["overrides"][0]["where"] = json!(["country = FR"]);
    succeeded(&ctl_with(net, "apply", &changed));
    for line in ["undo", "resume", "status"] {
        succeeded(&ctl(net, &format!("rollout {line} shop")));
    }
    let spec = says(net, "shop", "Running")["spec"].take();
    for key in ["overrides", "source"] {
        assert_eq!(spec[key], shop("2")["spec"][key]);
    }
}

fn wishes_that_would_never_come_to_rest_are_refused(net: &Testnet) {
    let wishing = |name, placement| ctl_with(net, "apply", &app_with(name, &placement));
    succeeded(&wishing("cat", json!({"with": ["mouse"]})));
    for (key, why) in [("with", "follow itself"), ("apart", "which avoids it")] {
        refused(&wishing("mouse", json!({key: ["cat"]})), &[why]);
    }
    succeeded(&ctl(net, "delete app cat"));
}

#[test]
fn an_application_at_two_sites_serves_through_rollouts_and_the_loss_of_one() {
    let net = &Testnet::small(&["--sites", "3", "--gateways"]);
    each_site_gets_its_share_and_its_values(net);
    a_rollout_waits_while_it_is_paused(net);
    undo_takes_back_an_override(net);
    wishes_that_would_never_come_to_rest_are_refused(net);
    let ask = || {
        let page = page(web(net, "dresden"), SHOP);
        if page.starts_with("HTTP/1.1 200") {
            Ok(())
        } else {
            Err(page)
        }
    };
    while_asking(ask, || {
        a_broken_revision_reaches_only_the_first_site(net);
        net.run(&["chaos", "kill", "stockholm"]);
        ready_at(net, "shop", &["dresden", "paris"]);
        answers(net, "dresden", SHOP, "site dresden");
    });
}

//! An application with `failover.mode: exclusive` never runs at two sites.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::time::{Duration, Instant};

use krake_tests::{Site, Testnet, wait_for};
use serde_json::{Value, json};

/// Failover takes about 25 s with the times of [`app`], and more on a busy machine.
const LATER: Duration = Duration::from_secs(180);
const PODS: [&str; 5] = ["-n", "krake-default", "pods", "-l", "app=db"];

fn app() -> Value {
    let container = json!({"name": "db", "image": "postgres:17"});
    let pod = json!({"containers": [container], "terminationGracePeriodSeconds": 2});
    json!({
        "apiVersion": "krake.dev/v1", "kind": "Application",
        "metadata": {"name": "db", "namespace": "default"},
        "spec": {
            "failover": {"mode": "exclusive", "detectAfter": "5s"},
            "migration": {"enabled": false},
            "source": {"manifests": [
                {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "db"}, "spec": {
                    "selector": {"matchLabels": {"app": "db"}},
                    "template": {"metadata": {"labels": {"app": "db"}}, "spec": pod}}},
            ]},
        },
    })
}

/// The number of the copy at a site, if a pod of it exists there.
fn number_at(site: &Site) -> Option<u64> {
    let pods = site.cluster_get(&PODS)?;
    let variable = pods.pointer("/items/0/spec/containers/0/env/0")?;
    assert_eq!(variable["name"], "KRAKE_EPOCH");
    variable["value"].as_str()?.parse().ok()
}

/// Waits until another site runs the application. Meanwhile no two of them may have pods. Returns
/// that site and the number of its copy.
fn moves(net: &Testnet, from: Option<&str>) -> (String, u64) {
    wait_for("another site runs it", LATER, || {
        let sites = net.sites().iter();
        let running = sites.filter_map(|site| Some((site, number_at(site)?)));
        let running: Vec<(&Site, u64)> = running.collect();
        // The pods of the old copy may have ended between two of these looks.
        let still = running.iter().filter(|(site, _)| number_at(site).is_some());
        assert!(still.count() <= 1, "it runs twice: {running:?}");
        let (site, number) = running.first()?;
        (Some(site.name.as_str()) != from).then(|| (site.name.clone(), *number))
    })
}

#[test]
fn an_exclusive_app_never_runs_twice_when_its_site_is_cut_off_or_its_node_dies() {
    let net = Testnet::small(&["--sites", "3"]);
    wait_for("the app is accepted", LATER, || {
        net.sites()[0].apply(&app()).status.success().then_some(())
    });
    let (first, number) = moves(&net, None);

    // The site is cut off, so its node stops the copy.
    let others = net.sites().iter().map(|site| site.name.as_str());
    let others: Vec<&str> = others.filter(|name| *name != first).collect();
    let sides = format!("{first}:{}", others.join(","));
    let begun = Instant::now();
    net.run(&["chaos", "partition", &sides]);
    let (second, next) = moves(&net, Some(&first));
    assert!(next > number, "{next} is not above {number}");
    // Its lease lasts 5 s, the grace period of 2 s, and 10 s.
    let least = Duration::from_secs(17);
    assert!(begun.elapsed() > least, "it did not wait for the lease");
    net.run(&["chaos", "heal"]);
    let deployment = ["-n", "krake-default", "deployments", "db"];
    wait_for("the old copy is removed", LATER, || {
        let left = net.site(&first).cluster_get(&deployment);
        left.is_none().then_some(())
    });

    // Only the node dies, so the guard stops the copy.
    net.run(&["chaos", "kill", &second, "--node-only"]);
    let (third, last) = moves(&net, Some(&second));
    assert!(last > next && third != second);
    let stopped = net.site(&second).cluster_get(&deployment).unwrap();
    assert_eq!(stopped["spec"]["replicas"], 0, "it is kept: {stopped}");
}

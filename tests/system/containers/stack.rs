//! A chart with real PostgreSQL and Redis, which call each other by full names. Its front runs in
//! another namespace, and moves.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::sync::atomic::{AtomicU32, Ordering};

use krake_tests::apps::{ctl, node};
use krake_tests::helm::Helm;
use krake_tests::postgres::images;
use krake_tests::{Testnet, curl, run_within, succeeded, wait_for, while_asking};
use serde_json::{Value, json};

use crate::traffic::SOON;

const CHART: &str = "tests/system/containers/stack/chart";
/// The site of the databases, and the first one of the front.
const HOME: &str = "stockholm";

/// Installs the chart in a namespace whose plain objects start at [`HOME`].
fn install(net: &Testnet, namespace: &str, expose: &Value, values: &str) {
    let objects = json!({"apiVersion": "krake.dev/v1", "kind": "Application",
        "metadata": {"name": "objects", "namespace": namespace},
        "spec": {"source": {"namespace": {}}, "placement": {"home": [HOME]}, "expose": expose}});
    succeeded(&node(net).apply(&objects));
    let line = format!("install stack {CHART} -n {namespace} --wait --set password=x,{values}");
    let installed = Helm::Four.run(node(net), &line);
    succeeded(&installed);
    let said = String::from_utf8_lossy(&installed.stderr);
    assert!(!said.contains("svc.cluster.local"), "{said}");
}

/// Stores a visit in both databases, through the gateway of [`HOME`]. Returns the page.
fn visit(net: &Testnet) -> String {
    let mut command = net.command(&["exec", "--"]);
    let options = "-sS --max-time 30 --connect-to ::10.77.0.2:";
    let url = "http://front.shop.localhost:8080/cgi-bin/visit";
    let output = run_within(command.arg(curl()).args(options.split(' ')).arg(url), SOON);
    String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
}

#[test]
fn a_front_moves_twice_and_keeps_its_databases_in_another_namespace() {
    let images = images();
    let net = &Testnet::up(&["--kube", "containers", "--sites", "3", "--gateways"]);
    let archive = |name: &str| images.join(name).display().to_string();
    net.run(&["import", &archive("clients.tar")]);
    for name in ["postgres.tar", "redis.tar"] {
        net.run(&["import", &archive(name), "--site", HOME]);
    }
    let offer = r"service.annotations.krake\.dev/offer-to=shop";
    let databases = format!("front.enabled=false,{offer}");
    install(net, "data", &json!([]), &databases);
    let front = "databases.enabled=false,databases.namespace=data";
    install(net, "shop", &json!([{"service": "front"}]), front);

    let visits = AtomicU32::new(0);
    let ask = |by: &str| {
        let page = visit(net);
        let is_stored = page.contains("stored by");
        visits.fetch_add(is_stored.into(), Ordering::Relaxed);
        page.contains(&format!("stored by {by}"))
            .then_some(())
            .ok_or(page)
    };
    wait_for("the front is published", SOON, || ask(HOME).ok());
    while_asking(
        || ask(""),
        || {
            for site in ["paris", "dresden"] {
                succeeded(&ctl(net, &format!("move objects -n shop --to {site}")));
                wait_for(&format!("the front runs only at {site}"), SOON, || {
                    let app = node(net).get(&["applications", "objects", "-n", "shop"])?;
                    let copies = app["status"]["copies"].as_array()?;
                    copies.iter().all(|copy| copy["site"] == site).then_some(())
                });
                assert_eq!(ask(site), Ok(()));
            }
        },
    );

    let exec = |pod: &str, command: &[&str]| {
        let line = [&["exec", "-n", "data", pod, "--"], command].concat();
        let output = net.site(HOME).cluster(&line);
        succeeded(&output);
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    };
    let visits = visits.into_inner().to_string();
    let rows = exec("db-0", &["psql", "-Atc", "select count(*) from visits"]);
    assert_eq!(rows, visits);
    wait_for("the replica has all visits", SOON, || {
        (exec("replica-0", &["redis-cli", "get", "visits"]) == visits).then_some(())
    });
}

//! The embedded clusters behave as users expect of real ones: updates, Jobs, logs, HTTPS, volumes.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::time::Duration;

use krake_tests::apps::{add_manifest, app, ctl, ctl_with, kept, node, runs_only_at, serving_at};
use krake_tests::{Testnet, refused, succeeded, wait_for};
use serde_json::{Value, json};

const SOON: Duration = Duration::from_secs(60);
const SIMULATED: &str = "This pod is simulated: container c of pod";

/// An exposed application with the strategy `Recreate`. It is pinned, because a move would also
/// give it new pods.
fn shop(image: &str) -> Value {
    let mut shop = serving_at(app("shop", "10m", "carbon"), "stockholm");
    shop["metadata"]["namespace"] = "web".into();
    shop["spec"]["expose"] = json!([{"service": "shop"}]);
    let spec = &mut shop["spec"]["source"]["manifests"][0]["spec"];
    spec["strategy"] = json!({"type": "Recreate"});
    spec["template"]["spec"]["containers"][0]["image"] = image.into();
    shop
}

/// Waits until a running pod of the namespace has this image, and returns the pod's path.
fn running(net: &Testnet, namespace: &str, image: &str) -> String {
    wait_for(&format!("a pod runs {image}"), SOON, || {
        let pods = node(net).get(&["pods", "-n", namespace])?;
        let pod = pods["items"].as_array()?.iter().find(|pod| {
            pod["spec"]["containers"][0]["image"] == image && pod["status"]["phase"] == "Running"
        })?;
        let name = pod["metadata"]["name"].as_str()?;
        Some(format!("/api/v1/namespaces/{namespace}/pods/{name}"))
    })
}

fn a_recreate_update_gets_a_pod_with_a_log(net: &Testnet) {
    succeeded(&ctl_with(net, "apply --wait", &shop("shop:1")));
    succeeded(&ctl_with(net, "apply", &shop("shop:2")));
    let log = running(net, "web", "shop:2") + "/log";
    for site in net.sites() {
        wait_for("each node serves the log", SOON, || {
            site.raw(&log)
                .stdout
                .starts_with(SIMULATED.as_bytes())
                .then_some(())
        });
    }
    let line = succeeded(&ctl(net, "-n web logs shop -c c --tail 1 --timestamps"));
    assert!(line.contains(&format!("Z {SIMULATED}")), "{line}");
    refused(
        &node(net).raw(&format!("{log}?container=x")),
        &["not valid"],
    );
}

fn job(name: &str, time: &str) -> Value {
    let pod = json!({"restartPolicy": "Never", "containers": [{"name": "c", "image": name}]});
    json!({"apiVersion": "batch/v1", "kind": "Job", "spec": {"template": {"spec": pod}},
        "metadata": {"name": name, "annotations": {"testnet.krake.dev/run-for": time}}})
}

fn a_job_runs_for_its_time(net: &Testnet) {
    refused(
        &node(net).apply_in_cluster(&job("bad", "soon")),
        &["such as 20s"],
    );
    succeeded(&node(net).apply(&job("long", "1h")));
    running(net, "default", "long");
    succeeded(&node(net).apply(&job("short", "3s")));
    let log = wait_for("the Job's log ends", SOON, || {
        let pods = node(net).get(&["pods", "-l", "job-name=short"])?;
        let name = pods["items"][0]["metadata"]["name"].as_str()?;
        let log = node(net).raw(&format!(
            "/api/v1/namespaces/default/pods/{name}/log?follow=true"
        ));
        (!log.stdout.is_empty()).then_some(log)
    });
    assert!(succeeded(&log).contains(SIMULATED));
    let pods = net
        .site("stockholm")
        .cluster_get(&["pods", "-A", "-l", "job-name=short"]);
    assert_eq!(pods.unwrap()["items"][0]["status"]["phase"], "Succeeded");
    wait_for("the Job completes", SOON, || {
        node(net)
            .get(&["jobs", "short"])
            .filter(|job| job["status"]["succeeded"] == 1)
    });
    running(net, "default", "long");
}

fn a_kept_volume_needs_no_permission(net: &Testnet) {
    let mut wiki = app("wiki", "10m", "carbon");
    let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "pages"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}});
    add_manifest(&mut wiki, claim);
    succeeded(&ctl_with(net, "apply --wait", &wiki));
    for (from, to) in [("stockholm", "dresden"), ("dresden", "stockholm")] {
        succeeded(&ctl(
            net,
            &format!("move wiki --to {to} --abandon-data --wait"),
        ));
        runs_only_at(net, "wiki", to);
        kept(net, &format!("wiki.{from}.pages"));
    }
    succeeded(&ctl(net, "confirm wiki"));
    wait_for("doctor has no finding", SOON, || {
        ctl(net, "doctor").status.success().then_some(())
    });
}

fn every_gateway_answers_https(net: &Testnet, ca: &[u8]) {
    let (host, runtime) = (
        "shop.web.localhost",
        tokio::runtime::Runtime::new().unwrap(),
    );
    for site in net.sites() {
        let address = site.gateway.unwrap().tls;
        let client = reqwest::Client::builder()
            .tls_certs_only([reqwest::Certificate::from_pem(ca).unwrap()])
            .no_proxy()
            .resolve(host, address)
            .timeout(SOON)
            .build()
            .unwrap();
        let url = format!("https://{host}:{}", address.port());
        wait_for(&format!("{url} answers"), SOON, || {
            let page = runtime.block_on(async { client.get(&url).send().await?.text().await });
            page.ok().filter(|page| page.contains("at site stockholm"))
        });
    }
}

#[test]
fn updates_jobs_logs_https_and_volumes_work_with_simulated_pods() {
    let net = &Testnet::small(&["--sites=3", "--gateways"]);
    let ca = std::fs::read(net.directory().join("localhost-ca.crt")).unwrap();
    a_recreate_update_gets_a_pod_with_a_log(net);
    a_job_runs_for_its_time(net);
    a_kept_volume_needs_no_permission(net);
    every_gateway_answers_https(net, &ca);

    net.run(&["down"]);
    net.run(&["up", "--detach"]);
    every_gateway_answers_https(net, &ca);
    running(net, "default", "long");
}

//! The queues of full sites: who gets capacity that is freed.
//!
//! Each site has 8 cores. Jobs run until a test deletes them, so the test decides when capacity is
//! freed.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::time::Duration;

use krake_tests::apps::{app, ctl, ctl_with, deploy, node, runs_at, says};
use krake_tests::{Testnet, succeeded, wait_for};
use serde_json::{Value, json};

const SOON: Duration = Duration::from_secs(90);

fn testnet(sites: &str) -> Testnet {
    Testnet::small(&[sites, "--no-gateways", "--set=capacity.cpu=\"8\""])
}

/// An Application with a Job whose pods need 2 cores each.
fn job(namespace: &str, name: &str, pods: u32) -> Value {
    let container =
        json!({"name": "c", "image": "busybox", "resources": {"requests": {"cpu": "2"}}});
    let template = json!({"metadata": {"annotations": {"testnet.krake.dev/run-for": "1h"}},
        "spec": {"restartPolicy": "Never", "containers": [container]}});
    let job = json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": name},
        "spec": {"parallelism": pods, "completions": pods, "template": template}});
    let mut app = app(name, "2", "carbon");
    app["metadata"]["namespace"] = namespace.into();
    app["spec"]["source"]["manifests"] = json!([job]);
    app
}

/// Creates small Jobs that are named `PREFIX0` and so on.
fn create(net: &Testnet, namespace: &str, prefix: &str, count: usize) {
    let all = (0..count).map(|number| job(namespace, &format!("{prefix}{number}"), 1));
    let list = json!({"apiVersion": "v1", "kind": "List", "items": Vec::from_iter(all)});
    succeeded(&ctl_with(net, "apply", &list));
}

/// The applications that have a site, and those that say that they wait in a queue.
fn states(net: &Testnet) -> [Vec<String>; 2] {
    let answer = node(net).raw("/apis/krake.dev/v1/applications");
    succeeded(&answer);
    let all: Value = serde_json::from_slice(&answer.stdout).unwrap();
    ["runs at", "it waits in"].map(|text| {
        let all = all["items"].as_array().unwrap().iter();
        let meant = all.filter(|app| app["status"].to_string().contains(text));
        let names = meant.map(|app| app["metadata"]["name"].as_str().unwrap().to_owned());
        names.collect()
    })
}

/// Waits until so many applications have a site, and so many wait. Returns those with a site.
fn settled(net: &Testnet, placed: usize, waiting: usize) -> Vec<String> {
    let what = format!("{placed} have a site, and {waiting} wait");
    wait_for(&what, SOON, || {
        let [with_site, queued] = states(net);
        ([with_site.len(), queued.len()] == [placed, waiting]).then_some(with_site)
    })
}

fn delete(net: &Testnet, name: &str) {
    succeeded(&ctl(net, &format!("delete app {name}")));
}

#[test]
fn a_large_job_gets_freed_capacity_reserved_before_small_ones() {
    let net = &testnet("--sites=1");
    create(net, "default", "first", 4);
    settled(net, 4, 0);
    let mut huge = job("default", "huge", 1);
    let pod = &mut huge["spec"]["source"]["manifests"][0]["spec"]["template"]["spec"];
    pod["containers"][0]["resources"]["requests"]["cpu"] = "10".into();
    succeeded(&node(net).apply(&huge));
    succeeded(&node(net).apply(&job("default", "large", 3)));
    create(net, "default", "small", 3);
    says(net, "huge", "no site could run it");
    says(net, "large", "dresden reserves freed capacity for it");
    for name in ["first0", "first1", "first2"] {
        delete(net, name);
    }
    assert_eq!(settled(net, 2, 3), ["first3", "large"]);
    delete(net, "first3");
    assert_eq!(settled(net, 2, 2), ["large", "small0"]);
}

#[test]
fn a_lost_service_gets_freed_capacity_before_older_jobs() {
    let net = &testnet("--sites=3");
    succeeded(&ctl(net, "site cordon paris"));
    succeeded(&ctl(net, "site cordon stockholm"));
    create(net, "default", "first", 4);
    settled(net, 4, 0);
    for name in ["small0", "small1"] {
        let mut small = job("default", name, 1);
        small["spec"]["placement"]["require"] = json!(["country = DE"]);
        succeeded(&node(net).apply(&small));
    }
    settled(net, 4, 2);
    succeeded(&ctl(net, "site uncordon stockholm"));
    deploy(net, &app("web", "4", "carbon"), "stockholm");
    net.run(&["chaos", "kill", "stockholm"]);
    says(net, "web", "dresden reserves freed capacity for it");
    delete(net, "first0");
    delete(net, "first1");
    runs_at(net, "web", "dresden");
    assert_eq!(settled(net, 3, 2), ["first2", "first3", "web"]);
}

#[test]
fn the_namespace_with_the_smaller_share_comes_first_also_after_a_restart() {
    let net = &Testnet::small(&[
        "--sites=1",
        "--no-gateways",
        "--set=capacity.cpu=\"8\"",
        "--set=limits.reserve_after=1h",
    ]);
    create(net, "default", "first", 4);
    settled(net, 4, 0);
    create(net, "default", "old", 2);
    settled(net, 4, 2);
    net.run(&["chaos", "kill", "dresden", "--node-only"]);
    net.run(&["chaos", "restart", "dresden"]);
    create(net, "lab", "young", 3);
    settled(net, 4, 5);
    delete(net, "first0");
    settled(net, 4, 4);
    delete(net, "first1");
    assert_eq!(settled(net, 4, 3), ["first2", "first3", "young0", "young1"]);
    delete(net, "first2");
    assert_eq!(settled(net, 4, 2), ["first3", "old0", "young0", "young1"]);
}

#[test]
fn a_preempted_job_gets_an_event_and_waits_again() {
    let net = &testnet("--sites=1");
    let runs = krake_tests::jobs::Runs::record(net);
    for (name, key, value) in [("low", "preemptible", "true"), ("urgent", "priority", "1")] {
        let mut job = krake_tests::jobs::job("default", name, 6000, Duration::from_secs(3600));
        job["metadata"]["annotations"][format!("krake.dev/{key}")] = value.into();
        succeeded(&node(net).apply(&job));
        runs.until(1, SOON, |run| run.name == name);
    }
    wait_for("the event names the Job", SOON, || {
        let events = node(net).get(&["events"])?;
        let is_it =
            |one: &&Value| one["reason"] == "Preempted" && one["involvedObject"]["name"] == "low";
        events["items"].as_array()?.iter().find(is_it).map(drop)
    });
    node(net).delete(&["jobs", "urgent"]);
    runs.until(2, SOON, |run| run.name == "low");
}

#[test]
fn a_resumed_job_waits_behind_a_namespace_with_a_smaller_share() {
    let net = &testnet("--sites=1");
    let runs = krake_tests::jobs::Runs::record(net);
    let plain = |name| krake_tests::jobs::job("default", name, 4000, Duration::from_secs(3600));
    let suspend = |is_suspended: bool| {
        let mut job = plain("paused");
        job["spec"]["suspend"] = is_suspended.into();
        succeeded(&node(net).apply(&job));
    };
    let start = |name| {
        succeeded(&node(net).apply(&plain(name)));
        runs.until(1, SOON, |run| run.name == name);
    };
    start("paused");
    suspend(true);
    start("first");
    start("second");
    suspend(false);
    let waits = || {
        wait_for("the Job says that it waits", SOON, || {
            let why = succeeded(&ctl(net, "why job paused"));
            why.contains("its turn in the queue").then_some(())
        });
    };
    waits();
    net.run(&["chaos", "kill", "dresden", "--node-only"]);
    net.run(&["chaos", "restart", "dresden"]);
    succeeded(&node(net).apply(&job("lab", "young", 2)));
    wait_for("the other namespace waits", SOON, || {
        (states(net)[1] == ["young"]).then_some(())
    });
    node(net).delete(&["jobs", "first"]);
    wait_for("the other namespace starts", SOON, || {
        states(net)[0]
            .iter()
            .any(|name| name == "young")
            .then_some(())
    });
    waits();
    node(net).delete(&["jobs", "second"]);
    runs.until(2, SOON, |run| run.name == "paused");
}

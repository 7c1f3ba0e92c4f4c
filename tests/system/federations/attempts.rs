//! A Job that is stopped keeps its finished work, and its running time.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::time::Duration;

use itertools::Itertools as _;
use krake_model::Viewed as _;
use krake_model::keys::{PREEMPTIBLE, REQUIRE};
use krake_tests::apps::{ctl, node};
use krake_tests::jobs::{Runs, job, tied};
use krake_tests::sealed::{User, holders};
use krake_tests::{Testnet, succeeded, wait_for};
use serde_json::{Value, json};

use crate::batches::{LONG, SHORT, SOON, at, items, until};

/// A Job whose pods run one after the other. A single failure would end it.
fn sweep(name: &str, mode: &str, completions: u64, time: Duration) -> Value {
    let mut job = job("default", name, 4000, time);
    job["metadata"]["annotations"] = json!({PREEMPTIBLE: "true", "krake.dev/split": "false"});
    (job["spec"]["completionMode"], job["spec"]["backoffLimit"]) = (mode.into(), 0.into());
    job["spec"]["completions"] = completions.into();
    job
}

fn shown(net: &Testnet, name: &str) -> Value {
    node(net).get(&["jobs", name]).unwrap_or_default()
}

fn has_done(net: &Testnet, name: &str, count: u64) {
    until(&format!("{count} pods of {name} have succeeded"), || {
        shown(net, name)["status"]["succeeded"].as_u64() >= Some(count)
    });
}

fn successes(runs: &Runs, name: &str) -> Vec<Option<u64>> {
    let all = runs.all().into_iter();
    let own = all.filter(|run| run.name == name && run.has_succeeded);
    own.map(|run| run.index).sorted().collect()
}

fn limit(net: &Testnet, watts: u64) {
    net.run(&[
        "chaos",
        "metric",
        "dresden",
        &format!("power_limit={watts}"),
    ]);
}

#[test]
fn a_preempted_job_continues_at_its_site_with_its_logs() {
    let net = &Testnet::small(&["--sites=1", "--no-gateways"]);
    let runs = Runs::record(net);
    for (name, mode) in [("indexed", "Indexed"), ("counted", "NonIndexed")] {
        succeeded(&node(net).apply(&sweep(name, mode, 10, SHORT)));
    }
    has_done(net, "indexed", 2);
    has_done(net, "counted", 2);
    limit(net, 1);
    until("both are shown without pods", || {
        let is_idle = |job: &Value| job["status"]["active"].is_null();
        items(node(net), "jobs").iter().all(is_idle)
            && runs.all().iter().all(|run| run.end.is_some())
    });
    assert!(shown(net, "indexed")["status"]["succeeded"].as_u64() >= Some(2));
    let pods = items(node(net), "pods");
    let first = pods
        .iter()
        .find(|pod| pod.view().name().starts_with("indexed-0-"));
    let log = format!(
        "/api/v1/namespaces/default/pods/{}/log",
        first.unwrap().view().name()
    );
    succeeded(&node(net).raw(&log));

    net.run(&["chaos", "kill", "dresden", "--node-only"]);
    net.run(&["chaos", "restart", "dresden"]);
    limit(net, 100_000);
    for name in ["indexed", "counted"] {
        until("it is complete", || {
            shown(net, name).view().holds("Complete")
        });
    }
    assert_eq!(successes(&runs, "indexed"), (0..10).map(Some).collect_vec());
    assert_eq!(successes(&runs, "counted").len(), 10);
    succeeded(&node(net).raw(&log));
}

#[test]
fn a_job_skips_its_finished_indexes_at_another_site_and_each_site_keeps_its_pods() {
    let net = &Testnet::small(&["--sites=3", "--no-gateways"]);
    let runs = Runs::record(net);
    let mut job = sweep("array", "Indexed", 8, SHORT * 2);
    job["spec"]["template"]["metadata"]["annotations"]["testnet.krake.dev/fail-indexes"] =
        "0".into();
    (
        job["spec"]["backoffLimitPerIndex"],
        job["spec"]["backoffLimit"],
    ) = (0.into(), 9.into());
    for (site, count) in [("stockholm", 1), ("paris", 3), ("stockholm", 7)] {
        job["metadata"]["annotations"][REQUIRE] = format!("site = {site}").into();
        succeeded(&node(net).apply(&job));
        has_done(net, "array", count);
    }
    until("it has ended", || {
        shown(net, "array").view().holds("Failed")
    });
    let status = shown(net, "array")["status"].take();
    assert_eq!(
        [&status["completedIndexes"], &status["failedIndexes"]],
        ["1-7", "0"]
    );
    let all = runs.all();
    let early = all.iter().filter(|run| run.index < Some(2));
    assert_eq!(early.count(), 2, "{all:?}");
    assert_eq!(
        all.iter()
            .filter(|run| run.index == Some(3) && run.has_succeeded)
            .count(),
        1,
        "{all:?}"
    );
    until("the pods of both sites are listed", || {
        let pods = items(node(net), "pods");
        pods.iter()
            .map(|pod| pod.view().label("krake.dev/site"))
            .unique()
            .count()
            == 2
    });
    node(net).delete(&["jobs", "array"]);
    until("no site has it any more", || {
        net.sites()
            .iter()
            .all(|site| at(site, "jobs", "array").is_none())
    });
}

#[test]
fn a_drain_repeats_no_finished_index() {
    let net = &Testnet::small(&["--sites=3", "--no-gateways"]);
    let runs = Runs::record(net);
    let mut job = sweep("array", "Indexed", 160, Duration::from_millis(300));
    job["spec"]["parallelism"] = 4.into();
    succeeded(&node(net).apply(&job));
    for site in ["stockholm", "paris"] {
        runs.until(8, SOON, |run| run.site == site && run.has_succeeded);
        succeeded(&ctl(net, &format!("site drain {site}")));
        succeeded(&ctl(net, &format!("site uncordon {site}")));
    }
    has_done(net, "array", 160);
    runs.until(160, SOON, |run| run.has_succeeded);
    assert_eq!(successes(&runs, "array"), (0..160).map(Some).collect_vec());
}

#[test]
fn a_job_that_stays_skips_its_finished_indexes_after_a_failover() {
    let net = &Testnet::small(&["--sites=3", "--no-gateways"]);
    let runs = Runs::record(net);
    succeeded(&ctl(net, "set --detect-after 15s"));
    succeeded(&node(net).apply(&tied(sweep("array", "Indexed", 6, SHORT))));
    has_done(net, "array", 2);
    net.run(&["chaos", "kill", "stockholm"]);
    has_done(net, "array", 6);
    let later = runs.until(1, SOON, |run| run.site != "stockholm");
    assert!(later.iter().all(|run| run.index >= Some(2)), "{later:?}");
}

#[test]
fn a_sealed_job_skips_its_finished_indexes_and_ends_at_its_deadline() {
    let net = &Testnet::small(&["--sites=1", "--no-gateways"]);
    let (user, runs) = (User::at(node(net)), Runs::record(net));
    succeeded(&user.ctl(&format!("seal vault --to {}", holders(net, &["dresden"]))));
    let mut job = sweep("array", "Indexed", 100, SHORT);
    job["metadata"]["namespace"] = "vault".into();
    job["spec"]["activeDeadlineSeconds"] = 30.into();
    user.kubeconfig("vault");
    let jobs = "/apis/batch/v1/namespaces/vault/jobs";
    succeeded(&user.request(http::Method::POST, jobs, Some(&job)));
    let status = || {
        let answer = user.request(http::Method::GET, &format!("{jobs}/array"), None);
        serde_json::from_slice::<Value>(&answer.stdout).unwrap_or_default()["status"].take()
    };
    until("it has results", || {
        status()["succeeded"].as_u64() >= Some(3)
    });
    limit(net, 1);
    until("it waits", || status()["active"].is_null());
    // The cluster forgets what the Job has done, so only the catalog knows it.
    let found = node(net).cluster_get(&["jobs", "-A"]).unwrap();
    let place = found["items"][0].view().namespace();
    node(net).delete_in_cluster(&format!("/apis/batch/v1/namespaces/{place}/jobs/array"));
    limit(net, 100_000);
    until("it has failed", || {
        status().to_string().contains("all its attempts")
    });
    until("its pods are gone", || {
        runs.all().iter().all(|run| run.end.is_some())
    });
    let done = successes(&runs, "array");
    assert!(done.len() > 4 && done.iter().all_unique(), "{done:?}");
}

#[test]
fn the_deadline_counts_all_attempts_but_not_the_waiting() {
    let net = &Testnet::small(&["--sites=1", "--no-gateways"]);
    let runs = Runs::record(net);
    let (mut job, deadline) = (
        sweep("long", "NonIndexed", 1, LONG),
        Duration::from_secs(30),
    );
    job["spec"]["activeDeadlineSeconds"] = deadline.as_secs().into();
    succeeded(&node(net).apply(&job));
    let first = runs.until(1, SOON, |_| true).remove(0).start;
    until("a third of its time is used", || {
        first.elapsed() > deadline / 3
    });
    limit(net, 1);
    runs.until(1, SOON, |run| run.end.is_some());
    until("it has waited beyond the deadline", || {
        first.elapsed() > deadline
    });
    assert!(!shown(net, "long").view().holds("Failed"));
    limit(net, 100_000);
    let all = runs.until(2, SOON, |run| run.end.is_some());
    assert!(
        all[1].end.unwrap() - all[1].start < deadline - SHORT,
        "{all:?}"
    );
    let end = wait_for("it has failed", SOON, || {
        shown(net, "long").view().condition("Failed").cloned()
    });
    assert_eq!(end["reason"], "DeadlineExceeded");
    assert!(!shown(net, "long").view().has("krake.dev/run-time"));
}

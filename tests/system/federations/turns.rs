//! Jobs that do not fit a site together run in turn, and a site's queue admits its own Jobs.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::time::Duration;

use krake_tests::apps::{app, ctl, ctl_with, node, runs_only_at, says, until};
use krake_tests::jobs::{Runs, job, most_at_once, pod, tied, widened};
use krake_tests::{Testnet, succeeded, wait_for};
use serde_json::{Value, json};

const SOON: Duration = Duration::from_secs(120);

/// A Job with so many parallel pods of 4 cores.
fn wide(namespace: &str, name: &str, pods: usize) -> Value {
    widened(job(namespace, name, 4000, Duration::from_secs(1)), pods)
}

fn application(name: &str, jobs: &[Value]) -> Value {
    let mut app = app(name, "1", "carbon");
    app["spec"]["source"]["manifests"] = json!(jobs);
    app
}

#[test]
fn jobs_that_exceed_every_site_run_in_turn() {
    // The larger site has 64 cores, but its Kubernetes nodes take only 12 such pods.
    let net = &Testnet::small(&["--sites=2"]);
    let runs = Runs::record(net);
    let narrow = application("narrow", &[wide("default", "narrow", 14)]);
    succeeded(&ctl_with(net, "plan", &narrow));
    succeeded(&node(net).apply(&narrow));
    runs.until(14, SOON, |run| run.has_succeeded);

    let jobs = |namespace| (0..20).map(move |at| wide(namespace, &format!("j{at}"), 1));
    let mut several = Vec::from_iter(jobs("default"));
    several.push(wide("default", "wide", 40));
    succeeded(&node(net).apply(&application("several", &several)));
    runs.until(14 + 60, SOON, |run| run.has_succeeded);

    for job in [wide("lab", "wide", 40)].into_iter().chain(jobs("lab")) {
        succeeded(&node(net).apply(&tied(job)));
    }
    runs.until(14 + 60 + 60, SOON, |run| run.has_succeeded);
    assert_eq!(runs.all().len(), 14 + 60 + 60);
}

#[test]
fn a_job_that_is_wider_than_the_limit_of_its_site_runs_within_it() {
    let net = &Testnet::small(&["--sites=1", "--set=capacity.cpu=\"10\""]);
    let runs = Runs::record(net);
    succeeded(&node(net).apply(&application("wide", &[wide("default", "wide", 5)])));
    succeeded(&node(net).apply(&wide("lab", "plain", 5)));
    let all = runs.until(10, SOON, |run| run.has_succeeded);
    assert_eq!(most_at_once(&all), 2, "{all:?}");

    let forever = |name| job("lab", name, 4000, Duration::from_secs(3600));
    let mut long = forever("long");
    (long["spec"]["parallelism"], long["spec"]["completions"]) = (5.into(), 5.into());
    for job in [forever("other"), long] {
        succeeded(&node(net).apply(&job));
        runs.until(1, SOON, |run| job["metadata"]["name"] == run.name);
    }
    node(net).delete(&["jobs", "other", "-n", "lab"]);
    runs.until(2, SOON, |run| run.name == "long");
}

#[test]
fn a_job_that_the_queue_of_its_site_has_admitted_runs() {
    let net = &Testnet::small(&["--sites=1"]);
    let (site, runs) = (node(net), Runs::record(net));
    let mut queued = job("default", "train", 4000, Duration::from_secs(3));
    queued["metadata"]["labels"]["kueue.x-k8s.io/queue-name"] = "lab".into();
    queued["spec"]["suspend"] = true.into();
    succeeded(&site.apply(&application("train", std::slice::from_ref(&queued))));
    queued["metadata"]["name"] = "plain".into();
    succeeded(&site.apply(&queued));
    let waiting = says(net, "train", "waits in the queue");
    assert_eq!(waiting["status"]["health"]["phase"], "Waiting");

    for name in ["train", "plain"] {
        wait_for("the site has the Job", SOON, || {
            site.cluster_get(&["jobs", name, "-n", "krake-default"])
        });
        let admitted = json!({"apiVersion": "batch/v1", "kind": "Job",
            "metadata": {"name": name}, "spec": {"suspend": false}});
        let path = format!("/apis/batch/v1/namespaces/krake-default/jobs/{name}");
        site.cluster_put(&path, &admitted);
    }
    runs.until(2, SOON, |run| run.has_succeeded);
    assert_eq!(runs.all().len(), 2);
    until(net, "train", "has succeeded", |app| {
        app["status"]["health"]["phase"] == "Succeeded"
    });
    let shown = succeeded(&ctl(net, "describe app train"));
    assert!(!shown.contains("suspended"), "{shown}");
}

#[test]
fn all_kinds_of_work_in_a_later_revision_wait_for_their_turn() {
    let net = &Testnet::small(&["--sites=1", "--set=capacity.cpu=\"8\""]);
    let (site, runs) = (node(net), Runs::record(net));
    let (brief, long) = (Duration::from_secs(1), Duration::from_secs(3600));
    let mut all = vec![pod("default", "first", 4000, brief)];
    succeeded(&site.apply(&application("batch", &all)));
    runs.until(1, SOON, |run| run.has_succeeded);
    succeeded(&site.apply(&widened(job("lab", "filler", 4000, long), 2)));
    runs.until(2, SOON, |run| run.name == "filler");

    let mut queued = job("default", "queued", 4000, brief);
    queued["metadata"]["labels"]["kueue.x-k8s.io/queue-name"] = "lab".into();
    // The first Pod changes, and so runs again.
    all[0]["spec"]["containers"][0]["args"] = json!(["again"]);
    all.extend([queued, pod("default", "second", 4000, brief)]);
    succeeded(&site.apply(&application("batch", &all)));
    for is_restarted in [false, true] {
        if is_restarted {
            net.run(&["chaos", "kill", &site.name, "--node-only"]);
            net.run(&["chaos", "restart", &site.name]);
        }
        until(net, "batch", "shows that its three Jobs wait", |app| {
            let jobs = app["status"]["jobs"].as_array().into_iter().flatten();
            jobs.filter(|job| job["held"] == true).count() == 3
        });
    }
    assert_eq!(runs.all().len(), 3);
    site.delete(&["jobs", "filler", "-n", "lab"]);
    runs.until(4, SOON, |run| run.has_succeeded);
    until(net, "batch", "has succeeded", |app| {
        app["status"]["health"]["phase"] == "Succeeded"
    });
    assert_eq!((runs.all().len(), most_at_once(&runs.all())), (6, 2));
}

#[test]
fn an_application_whose_pod_has_succeeded_does_not_move_for_a_better_score() {
    let net = &Testnet::small(&["--sites=2", "--set=defaults.overlap=1s"]);
    let runs = Runs::record(net);
    let once = [pod("default", "once", 100, Duration::from_secs(1))];
    for one in [application("once", &once), app("web", "10m", "carbon")] {
        succeeded(&node(net).apply(&one));
    }
    until(net, "once", "has succeeded", |app| {
        app["status"]["health"]["phase"] == "Succeeded"
    });
    let mut broken = pod("default", "broken", 100, Duration::from_secs(5));
    broken["metadata"]["annotations"]["testnet.krake.dev/fail"] = "true".into();
    succeeded(&node(net).apply(&application("broken", &[broken])));
    until(net, "broken", "is in trouble", |app| {
        let health = &app["status"]["health"];
        assert_ne!(health["phase"], "Succeeded");
        health["state"] == "degraded" || health["state"] == "down"
    });
    // The service shows that the owners have had the time for a move.
    for (bad, good) in [("stockholm", "dresden"), ("dresden", "stockholm")] {
        net.run(&["chaos", "metric", bad, "carbon=900"]);
        net.run(&["chaos", "metric", good, "carbon=10"]);
        runs_only_at(net, "web", good);
    }
    assert_eq!(
        runs.all().iter().filter(|run| run.name == "once").count(),
        1
    );
}

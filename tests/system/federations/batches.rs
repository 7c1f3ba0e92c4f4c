//! Plain Jobs are placed by themselves, unless something ties them to their namespace.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::collections::BTreeSet;
use std::time::Duration;

use krake_tests::apps::{app, ctl, node, runs_only_at, serving};
use krake_tests::jobs::{Runs, job};
use krake_tests::{Site, Testnet, refused, succeeded, wait_for};
use krake_workload::list;
use serde_json::{Value, json};

pub(crate) const SOON: Duration = Duration::from_secs(120);
pub(crate) const SHORT: Duration = Duration::from_secs(2);
pub(crate) const LONG: Duration = Duration::from_secs(3600);

fn core(kind: &str, name: &str, value: &str) -> Value {
    json!({"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, "data": {"key": value}})
}

/// A Job that reads the ConfigMap `input` and the Secret `key`.
fn reading(name: &str, cpu_millis: u64, time: Duration) -> Value {
    let mut job = job("default", name, cpu_millis, time);
    job["spec"]["template"]["spec"]["containers"][0]["envFrom"] =
        json!([{"configMapRef": {"name": "input"}}, {"secretRef": {"name": "key"}}]);
    job
}

fn apply_inputs(node: &Site) {
    succeeded(&node.apply(&core("ConfigMap", "input", "1")));
    succeeded(&node.apply(&core("Secret", "key", "YQ==")));
}

pub(crate) fn at(site: &Site, plural: &str, name: &str) -> Option<Value> {
    site.cluster_get(&[plural, name, "-n", "krake-default"])
}

pub(crate) fn items(site: &Site, plural: &str) -> Vec<Value> {
    let listed = wait_for("a list", SOON, || site.get(&[plural]));
    list(&listed, "items").to_vec()
}

pub(crate) fn until(what: &str, holds: impl Fn() -> bool) {
    wait_for(what, SOON, || holds().then_some(()));
}

fn have_succeeded(node: &Site, count: usize) {
    until(&format!("{count} Jobs have succeeded"), || {
        let jobs = items(node, "jobs").into_iter();
        jobs.filter(krake_workload::shipped::has_ended)
            .filter(|job| job["status"]["succeeded"] == 1)
            .count()
            == count
    });
}

pub(crate) fn explains(net: &Testnet, job: &str, text: &str) {
    prints(net, &format!("why job {job}"), text);
}

/// Waits until a command of krakectl prints a text, wherever its lines end.
pub(crate) fn prints(net: &Testnet, line: &str, text: &str) {
    until(&format!("`{line}` says {text:?}"), || {
        let said = ctl(net, line).stdout;
        Vec::from_iter(String::from_utf8_lossy(&said).split_whitespace())
            .join(" ")
            .contains(text)
    });
}

/// The Applications of Jobs.
fn children(node: &Site) -> usize {
    let path = "/apis/krake.dev/v1/applications?labelSelector=krake.dev%2Fjob";
    let listed: Value = serde_json::from_slice(&node.raw(path).stdout).unwrap();
    list(&listed, "items").len()
}

#[test]
fn a_sweep_uses_all_sites_runs_once_and_leaves_only_its_pods() {
    let net = Testnet::small(&["--sites", "3"]);
    let (node, runs) = (node(&net), Runs::record(&net));
    // The sites have places for fewer than half of them.
    for number in 0..40 {
        succeeded(&node.apply(&reading(&format!("s-{number}"), 8000, SHORT * 3)));
    }
    apply_inputs(node);
    explains(&net, "s-39", "Jobs of its namespace are ahead of it");
    explains(&net, "s-39", "placed by itself");
    assert_eq!(
        items(node, "applications").len(),
        1,
        "only `objects` is listed"
    );
    let first = runs.until(1, SOON, |_| true).remove(0);
    assert!(at(net.site(&first.site), "secrets", "key").is_some());

    have_succeeded(node, 40);
    let all = runs.all();
    let names = BTreeSet::from_iter(all.iter().map(|run| &run.name));
    let sites = BTreeSet::from_iter(all.iter().map(|run| &run.site));
    assert_eq!((all.len(), names.len(), sites.len()), (40, 40, 3));
    until("no Application and no shared object is left", || {
        let has = |site: &Site| {
            at(site, "secrets", "key")
                .or(at(site, "configmaps", "input"))
                .is_some()
        };
        children(node) == 0 && !net.sites().iter().any(has)
    });
    explains(
        &net,
        &first.name,
        &format!("has succeeded at {}", first.site),
    );
    let jobs = items(node, "jobs");
    let shown = jobs
        .iter()
        .find(|job| job["metadata"]["name"] == first.name)
        .unwrap();
    assert_eq!(shown["metadata"]["labels"]["krake.dev/site"], first.site);
    assert!(shown["metadata"]["annotations"].is_null(), "{shown}");

    net.run(&["chaos", "kill", "paris", "--node-only"]);
    net.run(&["chaos", "restart", "paris"]);
    until("all pods are listed", || items(node, "pods").len() == 40);
    node.delete(&["jobs", &first.name]);
    until("the pod goes with its Job", || {
        at(net.site(&first.site), "jobs", &first.name).is_none() && items(node, "pods").len() == 39
    });
    assert_eq!(runs.all().len(), 40);
}

#[test]
fn a_job_leaves_its_services_only_if_it_cannot_start_there() {
    let net = Testnet::small(&["--sites", "3", "--gateways"]);
    let (node, runs) = (node(&net), Runs::record(&net));
    let mut wide = reading("wide", 8000, LONG);
    (wide["spec"]["parallelism"], wide["spec"]["completions"]) = (json!(7), json!(7));
    let web = serving(app("web", "10m", "carbon"));
    let jobs = [reading("small", 100, SHORT), wide];
    for object in jobs.iter().chain(list(&web["spec"]["source"], "manifests")) {
        succeeded(&node.apply(object));
    }
    apply_inputs(node);
    let site_of = |name: &str| runs.until(1, SOON, |run| run.name == name).remove(0).site;
    let away = site_of("wide");
    assert!(site_of("small") == "stockholm" && away != "stockholm");
    explains(
        &net,
        "small",
        "with its namespace, because the namespace has Services",
    );
    until("the Job can call the Service", || {
        at(net.site(&away), "services", "web").is_some()
    });
    let has_input = |site: &str, value: &str| {
        until(&format!("{site} has the input {value}"), || {
            at(net.site(site), "configmaps", "input").is_some_and(|one| one["data"]["key"] == value)
        });
    };
    succeeded(&node.apply(&core("ConfigMap", "input", "2")));
    has_input(&away, "2");
    have_succeeded(node, 1);

    // The namespace joins the Job at its site, and leaves again. Both have the same ConfigMap.
    for site in [&*away, "stockholm"] {
        succeeded(&ctl(&net, &format!("move objects --to {site}")));
        runs_only_at(&net, "objects", site);
        has_input(site, "2");
        let pods = items(node, "pods");
        assert!(
            pods.iter()
                .any(|pod| pod["metadata"]["labels"]["work"] == "small")
        );
    }
    has_input(&away, "2");
    assert_eq!(runs.all().len(), 8, "no move has started a Job again");
    node.delete(&["jobs", "wide"]);
    until("the shared objects leave with their last user", || {
        ["configmaps/input", "secrets/key", "jobs/wide"]
            .iter()
            .all(|object| {
                let (plural, name) = object.split_once('/').unwrap();
                at(net.site(&away), plural, name).is_none()
            })
    });
}

#[test]
fn jobs_inherit_the_policy_wait_for_their_quota_and_outlive_their_site() {
    let net = Testnet::small(&["--sites", "3"]);
    let (node, runs) = (node(&net), Runs::record(&net));
    let policy = json!({"apiVersion": "krake.dev/v1", "kind": "Application", "metadata": {"name": "objects"},
        "spec": {"source": {"namespace": {}}, "placement": {"require": ["country != SE"]}}});
    succeeded(&node.apply(&policy));
    succeeded(
        &node.apply(&json!({"apiVersion": "v1", "kind": "ResourceQuota",
        "metadata": {"name": "cpu"}, "spec": {"hard": {"requests.cpu": "2"}}})),
    );
    refused(
        &node.apply(&job("default", "never", 3000, SHORT)),
        &["quota"],
    );
    let mut held = job("default", "held", 1000, SHORT);
    (
        held["spec"]["suspend"],
        held["spec"]["ttlSecondsAfterFinished"],
    ) = (json!(true), json!(1));
    succeeded(&node.apply(&held));
    for (name, time) in [
        ("done", SHORT),
        ("long", LONG),
        ("other", LONG),
        ("last", SHORT),
    ] {
        succeeded(&node.apply(&job("default", name, 1000, time)));
    }
    runs.until(3, SOON, |_| true);
    explains(&net, "last", "for its quota");
    explains(&net, "held", "is suspended");
    refused(
        &ctl(&net, "delete app job_long"),
        &["kubectl delete job long"],
    );
    assert!(
        runs.all().iter().all(|run| run.site == "paris"),
        "{:?}",
        runs.all()
    );

    net.run(&["chaos", "kill", "paris"]);
    let again = runs.until(2, SOON, |run| run.site == "dresden");
    assert_eq!(
        BTreeSet::from_iter(again.iter().map(|run| &*run.name)),
        ["long", "other"].into()
    );
    node.delete(&["jobs", "other"]);
    held["spec"]["suspend"] = false.into();
    succeeded(&node.apply(&held));
    runs.until(2, SOON, |run| run.site == "dresden" && run.has_succeeded);
    until("the Job is deleted after its time", || {
        items(node, "jobs").len() == 3
    });
    assert_eq!(
        runs.all().iter().filter(|run| run.name == "done").count(),
        1
    );
}

#[test]
fn a_job_that_stays_and_fits_no_site_holds_back_neither_other_jobs_nor_a_failover() {
    let net = Testnet::small(&["--sites", "3"]);
    let (node, runs) = (node(&net), Runs::record(&net));
    for (name, cpu_millis) in [("huge", 50_000), ("a", 1000), ("b", 1000)] {
        let mut job = job("default", name, cpu_millis, SHORT);
        job["metadata"]["annotations"]["krake.dev/with-namespace"] = "true".into();
        succeeded(&node.apply(&job));
    }
    have_succeeded(node, 2);
    succeeded(&node.apply(&app("web", "10m", "carbon")["spec"]["source"]["manifests"][0]));
    let serves_at = |site: &str| {
        until(&format!("the Deployment is ready at {site}"), || {
            at(net.site(site), "deployments", "web")
                .is_some_and(|web| web["status"]["readyReplicas"] == 1)
        });
    };
    serves_at("stockholm");
    explains(&net, "huge", "No other allowed site has what it needs");
    succeeded(&ctl(&net, "logs job/a"));
    refused(&ctl(&net, "logs job/none"), &["not found"]);
    // A namespace with volumes fails over only if its user has said so.
    let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "cache"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}});
    let policy = json!({"apiVersion": "krake.dev/v1", "kind": "Application", "metadata": {"name": "objects"},
        "spec": {"source": {"namespace": {}}, "failover": {"mode": "prompt"}}});
    for object in [policy, claim] {
        succeeded(&node.apply(&object));
    }
    until("the site has the claim", || {
        at(net.site("stockholm"), "persistentvolumeclaims", "cache").is_some()
    });
    net.run(&["chaos", "kill", "stockholm"]);
    serves_at("paris");
    explains(&net, "huge", "paris");
    assert_eq!(runs.all().len(), 2);
}

#[test]
fn a_failed_job_is_a_finding_beside_other_work_and_says_why_its_pod_died() {
    let net = &Testnet::small(&["--sites", "1"]);
    let mut tied = job("default", "tied", 100, LONG);
    tied["metadata"]["annotations"]["krake.dev/with-namespace"] = "true".into();
    let mut fails = job("default", "sum", 100, SHORT);
    fails["spec"]["backoffLimit"] = 0.into();
    fails["spec"]["template"]["metadata"]["annotations"]["testnet.krake.dev/fail"] =
        "OOMKilled".into();
    let mut pod = krake_tests::jobs::pod("default", "once", 100, SHORT);
    pod["metadata"]["annotations"]["testnet.krake.dev/fail"] = "Error".into();
    for object in [tied, fails] {
        succeeded(&node(net).apply(&object));
    }
    for line in ["why job sum", "why objects", "doctor"] {
        prints(net, line, "ended with exit code 1 (OOMKilled)");
    }
    prints(net, "doctor", "logs job/sum -n default --failed");
    succeeded(&node(net).apply(&pod));
    prints(net, "why pod once", "ended with exit code 1 (Error)");
    prints(net, "doctor", "has this problem: Pod/once");
}

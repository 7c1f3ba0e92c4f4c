//! All work that ends passes the quota and the queue, whatever its kind and its ties.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use krake_workload::jobs::QUEUE_NAME;
use std::collections::BTreeSet;

use itertools::Itertools as _;
use krake_tests::apps::{app, ctl, node};
use krake_tests::jobs::{Runs, gang, job, most_at_once, pod, tied, widened};
use krake_tests::sealed::{User, holders};
use krake_tests::{Testnet, refused, succeeded, wait_for};
use krake_workload::list;
use serde_json::{Value, json};

use crate::batches::{LONG, SHORT, SOON, at, explains, items, prints, until};

fn apply(net: &Testnet, object: &Value) {
    succeeded(&node(net).apply(object));
}

/// Creates a Job or a Pod with the user's credentials for its namespace.
fn create(user: &User, work: &Value) {
    let namespace = work["metadata"]["namespace"].as_str().unwrap();
    let path = match work["kind"] == "Job" {
        true => format!("/apis/batch/v1/namespaces/{namespace}/jobs"),
        false => format!("/api/v1/namespaces/{namespace}/pods"),
    };
    user.kubeconfig(namespace);
    succeeded(&user.request(http::Method::POST, &path, Some(work)));
}

fn quota(cores: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "ResourceQuota",
        "metadata": {"name": "cpu"}, "spec": {"hard": {"requests.cpu": cores}}})
}

fn phase(net: &Testnet, pod: &str) -> Value {
    node(net).get(&["pods", pod]).unwrap_or_default()["status"]["phase"].take()
}

#[test]
fn pods_use_all_sites_keep_their_logs_and_never_start_twice() {
    let net = &Testnet::small(&["--sites=3"]);
    let runs = Runs::record(net);
    // The sites have places for fewer than these.
    for number in 0..24 {
        apply(net, &pod("default", &format!("p{number}"), 8000, SHORT * 3));
    }
    assert_eq!(phase(net, "p23"), "Pending");
    prints(net, "why pod p23", "placed by itself");
    let all = runs.until(24, SOON, |run| run.has_succeeded);
    assert_eq!(all.iter().map(|run| &run.site).unique().count(), 3);
    until("all Pods are shown as ended", || {
        let pods = items(node(net), "pods");
        pods.len() == 24 && pods.iter().all(|pod| pod["status"]["phase"] == "Succeeded")
    });
    succeeded(&node(net).raw("/api/v1/namespaces/default/pods/p0/log"));

    let mut again = pod("default", "again", 1000, LONG);
    again["spec"]["restartPolicy"] = "OnFailure".into();
    for pod in [pod("default", "once", 1000, LONG), again] {
        apply(net, &pod);
        let name = pod["metadata"]["name"].as_str().unwrap();
        until("the Pod runs", || phase(net, name) == "Running");
    }
    let drain = succeeded(&ctl(net, "site drain stockholm --dry-run"));
    assert!(
        drain.contains("Pod/once") && drain.contains("fail"),
        "{drain}"
    );
    let mut moved = pod("default", "once", 1000, LONG);
    moved["metadata"]["annotations"]["krake.dev/require"] = "country = DE".into();
    refused(&node(net).apply(&moved), &["create another Pod"]);
    let effects = ctl(net, "set --require country!=SE --dry-run");
    let effects = succeeded(&effects) + &String::from_utf8_lossy(&effects.stderr);
    assert!(
        effects.contains("Pod/once") && !effects.contains("do not move"),
        "{effects}"
    );
    succeeded(&ctl(net, "set --detect-after 15s"));
    net.run(&["chaos", "kill", "stockholm"]);
    runs.until(2, SOON, |run| run.name == "again");
    until("the Pod has failed", || phase(net, "once") == "Failed");
    net.run(&["chaos", "restart", "stockholm"]);
    until("the site has removed the Pod", || {
        at(net.site("stockholm"), "pods", "again").is_none()
    });
    assert_eq!(phase(net, "once"), "Failed");
    let why = succeeded(&ctl(net, "why pod once"));
    assert!(
        why.contains("does not start again") && !why.contains("logs"),
        "{why}"
    );
    assert_eq!(runs.all().len(), 24 + 3);
}

#[test]
fn a_gang_takes_its_service_along_and_starts_whole() {
    let net = &Testnet::small(&["--sites=2", "--set=capacity.cpu=\"8\""]);
    let runs = Runs::record(net);
    for name in ["a", "b", "c"] {
        for object in gang(job("default", name, 2000, LONG), 3) {
            apply(net, &object);
        }
    }
    let first = runs.until(6, SOON, |_| true);
    let places = BTreeSet::from_iter(first.iter().map(|run| (&run.name, &run.site)));
    assert_eq!(places.len(), 2, "{first:?}");
    for (name, site) in &places {
        assert!(at(net.site(site), "services", name).is_some());
    }
    let last = ["a", "b", "c"]
        .into_iter()
        .find(|name| first.iter().all(|run| run.name != *name))
        .unwrap();
    explains(net, last, "queue");
    assert_eq!(runs.all().len(), 6);
    // Its Service stays, and does not keep the last one from any site.
    let freed = first.iter().find(|run| run.site == "stockholm").unwrap();
    node(net).delete(&["jobs", &freed.name]);
    runs.until(3, SOON, |run| run.name == last);
}

#[test]
fn tied_jobs_take_no_more_than_their_share_also_after_a_restart() {
    let net = &Testnet::small(&[
        "--sites=1",
        "--no-gateways",
        "--set=capacity.cpu=\"8\"",
        "--set=limits.reserve_after=1h",
    ]);
    let runs = Runs::record(net);
    for number in 0..8 {
        apply(
            net,
            &tied(job("default", &format!("t{number}"), 2000, LONG)),
        );
    }
    let first = runs.until(4, SOON, |_| true);
    explains(net, "t7", "its turn in the queue");
    net.run(&["chaos", "kill", "dresden", "--node-only"]);
    net.run(&["chaos", "restart", "dresden"]);
    for name in ["a", "b", "c"] {
        apply(net, &job("lab", name, 2000, LONG));
        prints(net, &format!("why job {name} -n lab"), "queue");
    }
    for (freed, run) in first.iter().enumerate() {
        node(net).delete(&["jobs", &run.name]);
        runs.until(5 + freed, SOON, |_| true);
    }
    let teams = runs.all().into_iter().skip(4).map(|run| run.namespace);
    assert_eq!(teams.collect_vec(), ["lab", "lab", "default", "default"]);
}

#[test]
fn a_job_that_is_wider_than_its_quota_runs_narrower() {
    let net = &Testnet::small(&["--sites=2"]);
    let runs = Runs::record(net);
    apply(net, &quota("2"));
    let wide = |name| widened(job("default", name, 1000, SHORT), 6);
    for (job, name) in [(wide("alone"), "alone"), (tied(wide("stays")), "stays")] {
        apply(net, &job);
        explains(net, name, "leaves it 2 of its 6 pods");
        let all = runs.until(6, SOON, |run| run.name == name && run.has_succeeded);
        assert_eq!(most_at_once(&all), 2, "{all:?}");
    }
}

#[test]
fn a_namespace_answers_for_work_with_constraints_of_its_own() {
    let net = &Testnet::small(&["--sites=3"]);
    let runs = Runs::record(net);
    let requiring = |name, constraint: &str| {
        let mut job = job("default", name, 1000, LONG);
        job["metadata"]["annotations"]["krake.dev/require"] = constraint.into();
        job
    };
    refused(
        &node(net).apply(&requiring("typo", "country ==")),
        &["krake.dev/require"],
    );
    succeeded(&ctl(net, "set --require country!=SE"));
    apply(net, &requiring("wider", "country = SE"));
    apply(net, &requiring("french", "country = FR"));
    assert_eq!(runs.until(1, SOON, |_| true)[0].site, "paris");
    explains(net, "wider", "country");
    until("the Job runs", || {
        node(net)
            .get(&["jobs", "french"])
            .is_some_and(|job| job["status"]["ready"] == 1)
    });

    let effects = succeeded(&ctl(net, "set --require country=DE --dry-run"));
    assert!(effects.contains("french"), "{effects}");
    net.run(&["chaos", "kill", "paris"]);
    prints(net, "doctor", "default/objects");
    until("the namespace is not called healthy", || {
        node(net)
            .get(&["applications", "objects"])
            .is_some_and(|app| {
                let health = &app["status"]["health"];
                health["state"] != "healthy" && health.to_string().contains("french")
            })
    });
    assert_eq!(runs.all().len(), 1);
}

#[test]
fn a_job_that_no_site_can_run_leaves_its_quota_to_others_and_needs_it_again() {
    let net = &Testnet::small(&["--sites=1"]);
    let runs = Runs::record(net);
    apply(net, &quota("2"));
    apply(
        net,
        &app("web", "1", "carbon")["spec"]["source"]["manifests"][0],
    );
    until("the namespace has a site", || {
        at(node(net), "deployments", "web").is_some()
    });
    for (name, stays) in [("alone", false), ("stays", true)] {
        let mut barred = job("default", name, 1000, SHORT);
        let notes = &mut barred["metadata"]["annotations"];
        notes["krake.dev/require"] = "country = FR".into();
        notes["krake.dev/with-namespace"] = stays.to_string().into();
        apply(net, &barred);
        explains(net, name, "country");
        let other = format!("after-{name}");
        apply(net, &job("default", &other, 1000, LONG));
        runs.until(1, SOON, |run| run.name == other);
        explains(net, name, "country");
        prints(net, "doctor", name);

        barred["metadata"]["annotations"]["krake.dev/require"] = "country = DE".into();
        apply(net, &barred);
        explains(
            net,
            name,
            if stays {
                "the quota of its namespace"
            } else {
                "for its quota"
            },
        );
        node(net).delete(&["jobs", &other]);
        runs.until(1, SOON, |run| run.name == name && run.has_succeeded);
    }
    assert_eq!(most_at_once(&runs.all()), 1, "{:?}", runs.all());
}

#[test]
fn several_jobs_that_no_site_can_run_each_say_so() {
    let net = &Testnet::small(&["--sites=1"]);
    apply(net, &quota("3"));
    let names = ["a", "b", "c"];
    for (name, cpu_millis) in names.into_iter().zip([2000, 1000, 1500]) {
        let mut barred = widened(job("default", name, cpu_millis, SHORT), 4);
        barred["metadata"]["annotations"]["krake.dev/require"] = "country = FR".into();
        apply(net, &barred);
    }
    for name in names.into_iter().cycle().take(6) {
        explains(net, name, "country is DE");
    }
}

#[test]
fn a_tied_job_that_its_site_cannot_run_says_where_it_fits() {
    let net = &Testnet::small(&["--sites=3"]);
    apply(
        net,
        &app("web", "10m", "carbon")["spec"]["source"]["manifests"][0],
    );
    until("the namespace has a site", || {
        at(net.site("stockholm"), "deployments", "web").is_some()
    });
    apply(
        net,
        &json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}}),
    );
    until("the site has the claim", || {
        at(net.site("stockholm"), "persistentvolumeclaims", "data").is_some()
    });
    // Only the machines of the other sites are that large.
    apply(net, &tied(job("default", "large", 10_000, SHORT)));
    explains(
        net,
        "large",
        "--copy-data` moves its namespace with its data",
    );
}

#[test]
fn work_in_a_sealed_namespace_waits_for_its_turn() {
    let net = &Testnet::small(&["--sites=1", "--set=capacity.cpu=\"8\""]);
    let (user, runs) = (User::at(node(net)), Runs::record(net));
    succeeded(&user.ctl(&format!("seal vault --to {}", holders(net, &["dresden"]))));
    for at in 0..3 {
        create(&user, &job("vault", &format!("j{at}"), 4000, SHORT));
        create(&user, &pod("vault", &format!("p{at}"), 4000, SHORT));
    }
    let all = runs.until(6, SOON, |run| run.has_succeeded);
    assert_eq!((runs.all().len(), most_at_once(&all)), (6, 2), "{all:?}");
}

#[test]
fn the_runs_of_a_cron_job_overlap_only_within_their_quota() {
    overlap_within_the_quota(&json!({}), ("suspend", true.into()));
}

#[test]
fn the_label_of_kueue_does_not_let_more_runs_overlap() {
    overlap_within_the_quota(&json!({QUEUE_NAME: "lab"}), ("parallelism", 0.into()));
}

/// The runs have these labels, and `field` has the value `held` in those that wait.
fn overlap_within_the_quota(labels: &Value, (field, held): (&str, Value)) {
    let net = &Testnet::small(&["--sites=1"]);
    let runs = Runs::record(net);
    apply(net, &quota("8"));
    apply(
        net,
        &json!({"apiVersion": "batch/v1", "kind": "CronJob", "metadata": {"name": "backup"},
        "spec": {"schedule": "@every 3s", "jobTemplate": {"metadata": {"labels": labels},
            "spec": job("default", "backup", 4000, LONG)["spec"]}}}),
    );
    let settled = |count: usize| {
        wait_for(&format!("two of {count} runs have pods"), SOON, || {
            let all = node(net).cluster_get(&["jobs", "-n", "krake-default"])?;
            let all = list(&all, "items");
            let open = all.iter().filter(|run| run["spec"][field] != held);
            let open = open
                .map(|run| run["metadata"]["name"].as_str().unwrap().to_owned())
                .collect_vec();
            (all.len() >= count && open.len() == 2).then_some(open)
        })
    };
    let first = settled(4);
    net.run(&["chaos", "kill", "dresden", "--node-only"]);
    net.run(&["chaos", "restart", "dresden"]);
    assert_eq!(settled(7), first);
    node(net).delete_in_cluster(&format!(
        "/apis/batch/v1/namespaces/krake-default/jobs/{}",
        first[0]
    ));
    assert_eq!(settled(7)[0], first[1]);
    until("two pods run", || {
        runs.all().iter().filter(|run| run.end.is_none()).count() == 2
    });
}

#[test]
fn a_job_keeps_its_template_and_its_site_when_the_number_of_sites_changes() {
    let net = &Testnet::small(&["--sites=2"]);
    let runs = Runs::record(net);
    apply(
        net,
        &app("web", "10m", "carbon")["spec"]["source"]["manifests"][0],
    );
    apply(net, &tied(job("default", "long", 1000, LONG)));
    runs.until(1, SOON, |_| true);
    for flags in ["--sites 2 --jobs once", "--unset sites"] {
        succeeded(&ctl(net, &format!("set {flags} --wait --timeout 1m")));
        until("the namespace is healthy", || {
            node(net)
                .get(&["applications", "objects"])
                .is_some_and(|app| app["status"]["health"]["state"] == "healthy")
        });
    }
    assert!(
        matches!(&runs.all()[..], [run] if run.end.is_none()),
        "{:?}",
        runs.all()
    );
}

#[test]
fn a_job_that_all_its_sites_call_invalid_fails_also_in_a_sealed_namespace() {
    let net = &Testnet::small(&["--sites=2"]);
    let user = User::at(node(net));
    succeeded(&user.ctl(&format!("seal vault --to {}", holders(net, &["dresden"]))));
    for (namespace, name) in [
        ("default", "alone"),
        ("default", "tied"),
        ("vault", "sealed"),
    ] {
        let mut job = job(namespace, name, 1000, SHORT);
        // Only an embedded cluster knows that this is no time.
        job["spec"]["template"]["metadata"]["annotations"]["testnet.krake.dev/run-for"] =
            "long".into();
        create(&user, &if name == "tied" { tied(job) } else { job });
        until(&format!("the Job {name} has failed"), || {
            let shown = user.ctl(&format!("-n {namespace} why job {name}")).stdout;
            String::from_utf8_lossy(&shown).contains("has failed")
        });
    }
    let status = node(net).get(&["jobs", "alone"]).unwrap()["status"].to_string();
    assert!(
        status.contains("refuses it as invalid") && status.contains("run-for"),
        "{status}"
    );
}

#[test]
fn a_hook_gets_freed_quota_before_a_sweep() {
    let net = &Testnet::small(&["--sites=1"]);
    let runs = Runs::record(net);
    apply(net, &quota("1"));
    for name in ["first", "second"] {
        apply(net, &job("default", name, 1000, LONG));
        runs.until(1, SOON, |_| true);
    }
    explains(net, "second", "quota");
    let mut hook = pod("default", "hook", 1000, SHORT);
    hook["metadata"]["annotations"]["helm.sh/hook"] = "pre-upgrade".into();
    apply(net, &hook);
    node(net).delete(&["jobs", "first"]);
    let all = runs.until(3, SOON, |_| true);
    assert_eq!(
        all.iter().map(|run| &run.name).collect_vec(),
        ["first", "hook", "second"]
    );
}

#[test]
fn a_pod_of_parsl_is_healthy_and_a_drain_names_the_pods_that_fail() {
    let net = &Testnet::small(&["--sites=2"]);
    let mut block = tied(pod("default", "block", 1000, LONG));
    block["metadata"]["labels"]["parsl-job-id"] = "b".into();
    block["metadata"]["annotations"]
        .as_object_mut()
        .unwrap()
        .remove("testnet.krake.dev/run-for");
    block["spec"]["restartPolicy"] = "Always".into();
    for pod in [block, tied(pod("default", "once", 1000, LONG))] {
        apply(net, &pod);
    }
    until("both are known to run", || {
        node(net)
            .get(&["applications", "objects"])
            .is_some_and(|app| {
                let all = list(&app["status"], "unready");
                all.iter().filter(|one| one["state"] == "Running").count() == 2
                    && app["status"]["health"]["state"] == "healthy"
            })
    });
    let drained = ctl(net, "site drain stockholm --wait=false");
    let said = succeeded(&drained) + &String::from_utf8_lossy(&drained.stderr);
    assert!(said.contains("Pod/once"), "{said}");
}

#[test]
fn the_pod_of_an_ended_job_can_be_deleted_while_its_site_is_lost() {
    let net = &Testnet::small(&["--sites=3"]);
    let runs = Runs::record(net);
    apply(net, &job("default", "task", 1000, SHORT));
    let site = runs.until(1, SOON, |run| run.has_succeeded).remove(0).site;
    explains(net, "task", "has succeeded");
    let pod = items(node(net), "pods").remove(0);
    net.run(&["chaos", "kill", &site]);
    let pod = format!(
        "/api/v1/namespaces/default/pods/{}",
        pod["metadata"]["name"].as_str().unwrap()
    );
    for path in [&pod, "/apis/batch/v1/namespaces/default/jobs/task"] {
        succeeded(&node(net).request(http::Method::DELETE, path, None));
    }
    net.run(&["chaos", "restart", &site]);
    until("the site has removed the pod", || {
        let pods = net
            .site(&site)
            .cluster_get(&["pods", "-n", "krake-default"]);
        pods.is_some_and(|pods| list(&pods, "items").is_empty())
    });
}

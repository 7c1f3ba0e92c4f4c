//! Plain Jobs that run, wait for different reasons, and have ended.

use std::time::Duration;

use krake_model::resources::parse_quantity_millis;
use krake_tests::apps::{app, ctl, node};
use krake_tests::jobs::job;
use krake_tests::{Testnet, succeeded, wait_for};
use serde_json::{Value, json};

use super::SOON;

/// Longer than all tests, whose clock continues from the time of the archive.
pub(super) const LONG: Duration = Duration::from_secs(1000 * 3600);
const SHORT: Duration = Duration::from_secs(1);
/// The namespace whose Jobs are placed by themselves, and its only allowed site.
const LAB: (&str, &str) = ("lab", "dresden");
/// The namespace whose Job stays with it, at a site with a power limit.
const HEATED: (&str, &str) = ("heated", "stockholm");
/// Each Job with its namespace and site, and with what `krakectl why` says about it.
const JOBS: [(&str, (&str, &str), &str); 5] = [
    ("ended", LAB, "has succeeded"),
    ("running", LAB, "runs at dresden"),
    ("later", LAB, "Job/later starts at dresden"),
    ("queued", LAB, "waits in the queue of dresden"),
    ("held", HEATED, "until the power limit"),
];

fn why(net: &Testnet, namespace: &str, name: &str) -> String {
    let said = ctl(net, &format!("why job {name} -n {namespace}")).stdout;
    itertools::join(String::from_utf8_lossy(&said).split_whitespace(), " ")
}

fn says(net: &Testnet, namespace: &str, name: &str, words: &str) {
    wait_for(&format!("`why job {name}` says {words:?}"), SOON, || {
        why(net, namespace, name).contains(words).then_some(())
    });
}

fn limit_power(net: &Testnet, watts: f64) {
    net.run(&["chaos", "metric", HEATED.1, &format!("power_limit={watts}")]);
    wait_for("all nodes have the limit", SOON, || {
        let mut sites = net.sites().iter().map(|one| one.get(&["sites", HEATED.1]));
        let has = |site: Value| site["status"]["metrics"]["power.limit"] == watts;
        sites.all(|site| site.is_some_and(has)).then_some(())
    });
}

pub(super) fn add(net: &Testnet) {
    for (namespace, site) in [LAB, HEATED] {
        let placement =
            json!({"require": [format!("site is {site}")], "weights": {"heat_demand": 1}});
        succeeded(
            &node(net).apply(&json!({"apiVersion": "krake.dev/v1", "kind": "Application",
            "metadata": {"name": "objects", "namespace": namespace},
            "spec": {"source": {"namespace": {}}, "placement": placement}})),
        );
    }
    let mut server = app("server", "10m", "carbon")["spec"]["source"]["manifests"][0].take();
    server["metadata"]["namespace"] = HEATED.0.into();
    succeeded(&node(net).apply(&server));
    wait_for("the namespace runs", SOON, || {
        let server = node(net).get(&["deployments", "server", "-n", HEATED.0])?;
        (server["status"]["readyReplicas"].as_u64() > Some(0)).then_some(())
    });
    limit_power(net, 30.0);

    // Each Kubernetes node has capacity for one such pod.
    let listed = net.site(LAB.1).cluster_raw("/api/v1/nodes").stdout;
    let workers = serde_json::from_slice::<Value>(&listed).unwrap()["items"].take();
    let cores = workers[0]["status"]["allocatable"]["cpu"].as_str().unwrap();
    let wide = parse_quantity_millis(cores).unwrap() * 6 / 10;
    let mut running = job(LAB.0, "running", wide, LONG);
    let count = workers.as_array().unwrap().len();
    (
        running["spec"]["parallelism"],
        running["spec"]["completions"],
    ) = (count.into(), count.into());
    let mut later = job(LAB.0, "later", 100, SHORT);
    later["metadata"]["annotations"] =
        json!({"krake.dev/finish-within": "40h", "krake.dev/duration": "1h"});
    // Its pod draws 35 W.
    let mut held = job(HEATED.0, "held", 7000, SHORT);
    held["metadata"]["annotations"] = json!({"krake.dev/with-namespace": "true"});
    let [ended, queued] =
        [("ended", 100), ("queued", wide)].map(|(name, cpu)| job(LAB.0, name, cpu, SHORT));
    for (job, (name, (namespace, _), words)) in
        [ended, running, later, queued, held].iter().zip(JOBS)
    {
        succeeded(&node(net).apply(job));
        says(net, namespace, name, words);
    }
}

/// Whether each Job is in its state, with its identity and its result at the node and in the
/// cluster, and the planned start.
pub(super) fn shown(net: &Testnet) -> Option<Value> {
    let outline = |job: Value| {
        json!([
            job["metadata"]["uid"],
            job["spec"]["suspend"],
            job["status"]["completionTime"]
        ])
    };
    let state = |(name, (namespace, site), words): (&str, (&str, &str), &str)| {
        let copy = net.site(site).cluster_get(&["jobs", name, "-n", namespace]);
        // A site keeps a Job that has ended only for a while.
        let copy = copy.filter(|_| name != "ended").map(outline);
        let own = outline(node(net).get(&["jobs", name, "-n", namespace])?);
        let is_in_state = why(net, namespace, name).contains(words);
        Some(json!({"name": name, "isInState": is_in_state, "atNode": own, "inCluster": copy}))
    };
    let jobs: Value = JOBS.into_iter().map(state).collect::<Option<_>>()?;
    let later = node(net).get(&["applications", "job_later", "-n", LAB.0])?;
    Some(json!({"jobs": jobs, "plan": later["status"]["jobs"]}))
}

/// Ends the reason for which each Job waits, and waits for its success.
pub(super) fn go_on(net: &Testnet) {
    for (name, (namespace, _), words) in JOBS {
        says(net, namespace, name, words);
    }
    node(net).delete(&["jobs", "running", "-n", LAB.0]);
    succeeded(&ctl(
        net,
        &format!("start objects --job later -n {}", LAB.0),
    ));
    limit_power(net, 10_000.0);
    for (name, (namespace, _), _) in JOBS.iter().filter(|one| one.0 != "running") {
        says(net, namespace, name, "has succeeded");
    }
}

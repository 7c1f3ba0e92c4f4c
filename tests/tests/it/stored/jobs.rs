//! Jobs that wait for a better hour, and one that has finished.

use std::time::Duration;

use krake_tests::apps::{ctl, ctl_with, node, until};
use krake_tests::{Testnet, succeeded, wait_for};
use serde_json::{Value, json};

use super::content::{app, template};
use super::{SOON, now};

/// An application that has only a Job. It waits at its owner, without a site.
const PENDING: &str = "pending";
/// An application that also has a Deployment. Its Job waits in the cluster.
const SUSPENDED: &str = "suspended";
/// An application whose Job has waited and succeeded, and whose `ttlAfterFinished` runs.
const FINISHED: &str = "finished";

/// Writes a forecast for hours of this length, which begins with so many bad ones. Returns the
/// `metric_sources` that read it.
pub(super) fn publish_forecast(net: &Testnet, length: Duration, bad: i64) -> String {
    let seconds = length.as_secs().cast_signed();
    let first = now().as_millis() / 1000 / seconds;
    let times = Vec::from_iter((0..48).map(|hour| (first + hour) * seconds));
    let values = Vec::from_iter((0..48).map(|hour| if hour < bad { 1 } else { 4 }));
    let file = net.directory().join(format!("forecast-{seconds}.json"));
    std::fs::write(&file, json!({"v": values, "t": times}).to_string()).unwrap();
    let metric = r#"metrics.heat_demand = {query = "$.v", time = "$.t"}"#;
    format!(r#"[{{type = "file", path = {file:?}, interval = "1s", {metric}}}]"#)
}

fn with_job(name: &str, others: &[Value]) -> Value {
    let window = json!({"krake.dev/finish-within": "40h", "krake.dev/duration": "1h"});
    let job = json!({"apiVersion": "batch/v1", "kind": "Job",
        "metadata": {"name": name, "annotations": window}, "spec": {"template": template("Never")}});
    let mut app = app(name, "dresden", &[&[job], others].concat());
    app["spec"]["placement"]["weights"] = json!({"heat_demand": 1});
    app
}

fn job_is(net: &Testnet, name: &str, state: &str) {
    until(net, name, &format!("has a Job that is {state}"), |app| {
        app["status"]["jobs"][0]["state"] == state
    });
}

pub(super) fn add(net: &Testnet) {
    let mut server = krake_tests::apps::app(SUSPENDED, "100m", "heat_demand");
    server["spec"]["placement"]["require"] = json!(["site is dresden"]);
    wait_for("the site reports the forecast", SOON, || {
        let plan = ctl_with(net, "plan -o json", &server).stdout;
        String::from_utf8_lossy(&plan)
            .contains("published")
            .then_some(())
    });
    let suspended = with_job(
        SUSPENDED,
        &[server["spec"]["source"]["manifests"][0].take()],
    );
    let mut finished = with_job(FINISHED, &[]);
    finished["spec"]["ttlAfterFinished"] = "7d".into();
    for app in [with_job(PENDING, &[]), suspended, finished] {
        succeeded(&node(net).apply(&app));
        job_is(net, app["metadata"]["name"].as_str().unwrap(), "Waiting");
    }
    succeeded(&ctl(net, &format!("start {FINISHED}")));
    job_is(net, FINISHED, "Ended");
    until(net, FINISHED, "has finished", |app| {
        app["status"]["finishedAt"].is_string()
    });
}

/// The plan and the result of each Job, at the node and in the cluster.
pub(super) fn shown(net: &Testnet) -> Option<Value> {
    let outline = |name: &str| {
        let status = node(net).get(&["applications", name])?["status"].take();
        let job = node(net).cluster_get(&["jobs", name, "-n", "krake-default"]);
        let job = job.map(|job| json!([job["spec"]["suspend"], job["status"]["completionTime"]]));
        Some(
            json!({"jobs": status["jobs"], "completedJobs": status["completedJobs"],
            "finishedAt": status["finishedAt"], "inCluster": job}),
        )
    };
    [PENDING, SUSPENDED, FINISHED]
        .into_iter()
        .map(outline)
        .collect()
}

/// Starts the Jobs that wait, and waits for their end.
pub(super) fn can_be_started(net: &Testnet) {
    for name in [PENDING, SUSPENDED] {
        succeeded(&ctl(net, &format!("start {name}")));
    }
    for name in [PENDING, SUSPENDED] {
        job_is(net, name, "Ended");
    }
}

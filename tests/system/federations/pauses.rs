//! Resumable Jobs pause in bad hours, free their capacity meanwhile, and end.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::time::Duration;

use krake_model::jobs::{JobState, JobStatus};
use krake_model::keys::{DURATION, FINISH_WITHIN, RESUMABLE};
use krake_tests::apps::{ctl, node};
use krake_tests::grid::Grid;
use krake_tests::jobs::{Runs, job};
use krake_tests::{Testnet, refused, succeeded, wait_for};
use serde_json::{Value, json};

const SOON: Duration = Duration::from_secs(120);

/// A simulated pod has no checkpoints, so it runs for its whole time again after a pause.
fn resumable(name: &str) -> Value {
    let mut job = job("default", name, 1000, Duration::from_secs(30));
    job["metadata"]["annotations"] =
        json!({RESUMABLE: "true", FINISH_WITHIN: "15m", DURATION: "90s"});
    job
}

fn paused(net: &Testnet, (app, name): (&str, &str)) -> JobStatus {
    node(net).watch(&["applications", app], "its Job pauses", SOON, |mut app| {
        let jobs: Vec<JobStatus> = serde_json::from_value(app["status"]["jobs"].take()).ok()?;
        let mut jobs = jobs.into_iter();
        jobs.find(|job| (&*job.name, job.state, job.pauses) == (name, JobState::Waiting, 1))
    })
}

#[test]
fn resumable_jobs_pause_in_bad_hours_through_a_restart_and_then_end() {
    let grid = Grid::clean();
    let [source, hour, metrics] = &grid.arguments();
    let net = &Testnet::small(&[
        "--sites=1",
        source,
        hour,
        metrics,
        "--set=capacity.cpu=\"2\"",
    ]);
    let (site, runs) = (node(net), Runs::record(net));
    let mut endless = resumable("endless");
    endless["metadata"]["annotations"] = json!({RESUMABLE: "true"});
    refused(&site.apply(&endless), &["needs krake.dev/finish-within"]);

    let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim",
        "metadata": {"name": "model", "namespace": "default"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}});
    let mut train = resumable("train");
    train["spec"]["template"]["spec"]["volumes"] =
        json!([{"name": "model", "persistentVolumeClaim": {"claimName": "model"}}]);
    for object in [claim, train, resumable("alone")] {
        succeeded(&site.apply(&object));
    }
    runs.until(2, SOON, |_| true);
    grid.publish(30);
    let both = [("objects", "train"), ("job_alone", "alone")];
    for (app, name) in both {
        let plan = paused(net, (app, name));
        assert_eq!((plan.hours.len(), plan.hours[1].0), (2, plan.start));
        let said = succeeded(&ctl(net, &format!("why job {name}")));
        let has = |words: &&str| said.contains(words);
        assert!(
            ["for a better hour", "has a pause", "  hours "]
                .iter()
                .all(has),
            "{said}"
        );
    }
    runs.until(2, SOON, |run| run.end.is_some() && !run.has_succeeded);

    net.run(&["chaos", "kill", "dresden", "--node-only"]);
    net.run(&["chaos", "restart", "dresden"]);
    succeeded(&site.apply(&job("default", "other", 2000, Duration::from_secs(1))));
    runs.until(1, SOON, |run| run.name == "other" && run.has_succeeded);
    assert_eq!(runs.all().len(), 3, "{:?}", runs.all());

    succeeded(&ctl(net, "start objects --job alone"));
    runs.until(2, SOON, |run| run.name == "alone");
    paused(net, both[0]);
    grid.publish(0);
    for (_, name) in both {
        site.watch(&["jobs", name], "it completes", SOON, |job| {
            job["status"]["succeeded"].as_u64()
        });
    }
    assert_eq!(runs.all().len(), 5, "{:?}", runs.all());
    wait_for("the report credits the pause", SOON, || {
        let report = site.raw("/v1/report?namespace=default");
        let report: Value = serde_json::from_slice(&report.stdout).ok()?;
        let grams = |way: &str| report["total"][way]["carbonGrams"].as_f64();
        (grams("withoutWaiting")? > grams("actual")?).then_some(())
    });
}

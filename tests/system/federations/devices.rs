//! A site limits the GPUs that it shares, and can bill their hours. Warsaw has four.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::time::Duration;

use krake_tests::apps::{app, ctl, deploy, node, runs_at, says};
use krake_tests::{Testnet, succeeded, wait_for};
use serde_json::{Value, json};

const SOON: Duration = Duration::from_secs(90);

fn pod(gpus: u32) -> Value {
    json!({"tolerations": [{"key": "nvidia.com/gpu", "operator": "Exists"}],
        "containers": [{"name": "c", "image": "cuda", "resources": {"limits": {"nvidia.com/gpu": gpus}}}]})
}

fn model(name: &str, gpus: u32) -> Value {
    let mut app = app(name, "0", "carbon");
    app["spec"]["source"]["manifests"][0]["spec"]["template"]["spec"] = pod(gpus);
    app
}

fn running(net: &Testnet) -> usize {
    let pods = net.site("warsaw").cluster_get(&["pods", "-A"]).unwrap();
    let pods = pods["items"].as_array().unwrap().iter();
    let running = pods.filter(|pod| pod["status"]["phase"] == "Running");
    let gpus = running.filter_map(|pod| {
        pod["spec"]["containers"][0]["resources"]["limits"].get("nvidia.com/gpu")
    });
    gpus.map(|count| {
        count
            .to_string()
            .trim_matches('"')
            .parse::<usize>()
            .unwrap()
    })
    .sum()
}

#[test]
fn a_site_shares_some_of_its_gpus_and_reports_their_hours() {
    let net = &Testnet::small(&[
        "--sites=5",
        "--no-gateways",
        "--set=capacity.nvidia.com/gpu=3",
        "--set=watts.nvidia.com/gpu=70",
        "--set=testnet.hour=2s",
    ]);
    deploy(net, &model("first", 2), "warsaw");
    succeeded(&node(net).apply(&model("second", 2)));
    says(net, "second", "leaves only 1 nvidia.com/gpu");
    wait_for("the report has the hours and the watts", SOON, || {
        let report: Value = serde_json::from_slice(&ctl(net, "report -o json").stdout).ok()?;
        let is_whole = |hour: &&Value| hour["hours"] == 1.0 && hour["gpuHours"] == 2.0;
        let hour = report["series"].as_array()?.iter().find(is_whole)?;
        let expected = json!([{"resource": "nvidia.com/gpu", "model": "NVIDIA-L4", "hours": 2.0}]);
        assert_eq!(hour["deviceHours"], expected);
        let with_overhead = hour["actual"]["energyKwh"].as_f64()?;
        assert!((0.14..0.3).contains(&with_overhead), "{hour}");
        Some(())
    });
    assert!(succeeded(&ctl(net, "report --by namespace")).contains("NVIDIA-L4"));

    net.run(&["chaos", "kill", "warsaw", "--node-only"]);
    net.run(&["chaos", "restart", "warsaw"]);
    succeeded(&ctl(net, "delete app first --wait"));
    runs_at(net, "second", "warsaw");
    succeeded(&node(net).apply(&model("second", 4)));
    says(net, "second", "only 3 nvidia.com/gpu");
    succeeded(&ctl(net, "delete app second --wait"));

    // An array that is wider than the limit runs within it.
    let mut spec = pod(1);
    spec["restartPolicy"] = "Never".into();
    succeeded(
        &node(net).apply(&json!({"apiVersion": "batch/v1", "kind": "Job",
        "metadata": {"name": "sweep", "namespace": "default"},
        "spec": {"parallelism": 6, "completions": 6, "completionMode": "Indexed", "template": {
            "metadata": {"annotations": {"testnet.krake.dev/run-for": "3s"}}, "spec": spec}}})),
    );
    wait_for("the array ends", SOON * 2, || {
        assert!(running(net) <= 3);
        (node(net).get(&["jobs", "sweep"])?["status"]["succeeded"] == 6).then_some(())
    });
}

#[test]
fn a_cron_job_keeps_its_gpus_between_runs_and_overlaps_only_within_the_limit() {
    let net = &Testnet::small(&[
        "--sites=5",
        "--no-gateways",
        "--set=capacity.nvidia.com/gpu=2",
    ]);
    let mut spec = pod(2);
    spec["restartPolicy"] = "Never".into();
    let template =
        json!({"metadata": {"annotations": {"testnet.krake.dev/run-for": "1h"}}, "spec": spec});
    let mut cron = model("cron", 0);
    cron["spec"]["source"]["manifests"][0] = json!({"apiVersion": "batch/v1", "kind": "CronJob", "metadata": {"name": "cron"},
        "spec": {"schedule": "* * * * *", "jobTemplate": {"spec": {"template": template}}}});
    deploy(net, &cron, "warsaw");
    succeeded(&node(net).apply(&model("late", 1)));
    says(net, "late", "leaves only 0 nvidia.com/gpu");
    wait_for("the second run waits", SOON * 2, || {
        let jobs = net.site("warsaw").cluster_get(&["jobs", "-A"])?;
        let is_held = jobs["items"][1]["spec"]["suspend"] == true;
        (is_held && running(net) == 2).then_some(())
    });
}

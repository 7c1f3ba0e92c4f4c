//! A site limits the GPUs that it shares, and can bill their hours. Warsaw has four, and Oslo eight.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::time::Duration;

use krake_tests::apps::{app, ctl, deploy, node, runs_at, says, until};
use krake_tests::custom::definition;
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

fn stays(name: &str, gpus: u32) -> Value {
    let mut app = model(name, gpus);
    app["spec"]["placement"]["require"] = json!(["site = warsaw"]);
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
    let waiting = says(
        net,
        "second",
        "allows only 3 nvidia.com/gpu, and it needs 4",
    );
    assert_ne!(waiting["status"]["phase"], "Failed", "{waiting}");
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
    says(net, "late", "for capacity for nvidia.com/gpu, 0m CPU");
    wait_for("the second run waits", SOON * 2, || {
        let jobs = net.site("warsaw").cluster_get(&["jobs", "-A"])?;
        let is_held = jobs["items"][1]["spec"]["suspend"] == true;
        (is_held && running(net) == 2).then_some(())
    });
}

#[test]
fn a_limit_keeps_a_move_and_a_revision_waiting_and_a_lowered_one_is_reported() {
    let limit = |gpus: u32| format!("--set=capacity.nvidia.com/gpu={gpus}");
    let net = &Testnet::small(&["--sites=6", "--no-gateways", &limit(3)]);
    deploy(net, &model("first", 2), "oslo");
    deploy(net, &model("second", 2), "warsaw");
    let why = succeeded(&ctl(net, "why second"));
    let why = Vec::from_iter(why.split_whitespace()).join(" ");
    assert!(why.contains("only when another site fits; oslo: "), "{why}");
    assert!(why.contains("leaves only 1 nvidia.com/gpu"), "{why}");

    deploy(net, &stays("third", 1), "warsaw");
    succeeded(&node(net).apply(&stays("third", 2)));
    until(net, "third", "waits with its old version", |app| {
        assert_ne!(app["status"]["phase"], "Failed", "{app}");
        app["status"]
            .to_string()
            .contains("waits for capacity at warsaw")
    });
    net.run(&["chaos", "kill", "warsaw", "--node-only"]);
    net.run(&["chaos", "restart", "warsaw"]);
    // The site has looked at the waiting revision by the time that it runs a new application.
    deploy(net, &stays("witness", 0), "warsaw");
    says(net, "third", "waits for capacity at warsaw");
    assert_eq!(running(net), 3);
    succeeded(&ctl(net, "delete app second --wait"));
    runs_at(net, "third", "warsaw");

    net.run(&["down"]);
    net.run(&["up", "--detach", &limit(1)]);
    wait_for("doctor names the use above the limit", SOON, || {
        let checks = net.site("oslo").raw("/v1/checks").stdout;
        let text = "applications at oslo have 2 nvidia.com/gpu, above its limit of 1";
        String::from_utf8_lossy(&checks)
            .contains(text)
            .then_some(())
    });
    runs_at(net, "first", "oslo");
}

#[test]
fn the_jobs_that_follow_a_rollout_take_turns_within_the_limit() {
    let net = &Testnet::small(&[
        "--sites=5",
        "--no-gateways",
        "--set=capacity.nvidia.com/gpu=2",
    ]);
    let mut server = model("server", 1)["spec"]["source"]["manifests"][0].take();
    server["metadata"]["namespace"] = "default".into();
    // Without a surge, the pods at the cluster show the limit.
    server["spec"]["strategy"] = json!({"type": "Recreate"});
    succeeded(&node(net).apply(&server));
    runs_at(net, "objects", "warsaw");

    let mut spec = pod(1);
    spec["restartPolicy"] = "Never".into();
    let job = |name| {
        json!({"apiVersion": "batch/v1", "kind": "Job",
        "metadata": {"name": name, "namespace": "default", "annotations": {"krake.dev/with-namespace": "true"}},
        "spec": {"template": {"metadata": {"annotations": {"testnet.krake.dev/run-for": "2s"}}, "spec": spec}}})
    };
    server["spec"]["template"]["spec"]["containers"][0]["image"] = "cuda:2".into();
    for object in [server, job("a"), job("b"), job("c")] {
        succeeded(&node(net).apply(&object));
    }
    for name in ["a", "b", "c"] {
        wait_for("the Job succeeds", SOON, || {
            assert!(running(net) <= 2);
            (node(net).get(&["jobs", name])?["status"]["succeeded"] == 1).then_some(())
        });
    }
    runs_at(net, "objects", "warsaw");
}

#[test]
fn doctor_names_a_rolling_update_that_stays_above_the_limit() {
    let limit = "--set=capacity.nvidia.com/gpu=3";
    let net = &Testnet::small(&["--sites=5", "--no-gateways", limit]);
    let mut app = model("model", 2);
    deploy(net, &app, "warsaw");
    let spec = &mut app["spec"]["source"]["manifests"][0]["spec"];
    spec["template"]["spec"]["containers"][0]["image"] = "cuda:2".into();
    spec["minReadySeconds"] = 500.into();
    succeeded(&node(net).apply(&app));
    wait_for("doctor names the additional pod", SOON, || {
        let checks = String::from_utf8(net.site("warsaw").raw("/v1/checks").stdout).ok()?;
        let texts = [
            "have 4 nvidia.com/gpu, above its limit of 3",
            "a rolling update",
        ];
        texts.iter().all(|one| checks.contains(one)).then_some(())
    });
}

#[test]
fn gpus_fit_where_only_a_device_class_names_them() {
    let net = &Testnet::small(&["--sites=1", "--no-gateways"]);
    succeeded(&node(net).apply(&model("model", 1)));
    says(net, "model", "nvidia.com/gpu");

    // The embedded cluster lacks this kind.
    let mut kind = definition("DeviceClass");
    kind["metadata"]["name"] = "deviceclasses.resource.k8s.io".into();
    let spec = &mut kind["spec"];
    (spec["group"], spec["scope"]) = ("resource.k8s.io".into(), "Cluster".into());
    spec["names"]["plural"] = "deviceclasses".into();
    spec["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["spec"]["properties"] =
        json!({"extendedResourceName": {"type": "string"}});
    let kinds = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    node(net).cluster_put(&format!("{kinds}/deviceclasses.resource.k8s.io"), &kind);
    node(net).cluster_put(
        "/apis/resource.k8s.io/v1/deviceclasses/gpu",
        &json!({"apiVersion": "resource.k8s.io/v1", "kind": "DeviceClass", "metadata": {"name": "gpu"},
            "spec": {"extendedResourceName": "nvidia.com/gpu"}}),
    );
    wait_for("the cluster gets the Deployment", SOON, || {
        node(net).cluster_get(&["deployments", "model", "-n", "krake-default"])
    });
}

//! A sweep of plain Jobs with real containers uses three sites, and outlives one of them.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::collections::BTreeSet;
use std::time::Duration;

use krake_model::resources::parse_quantity_millis;
use krake_testnet::containers::IMAGE;
use krake_tests::{Testnet, succeeded, wait_for};
use krake_workload::list;
use serde_json::{Value, json};

const SOON: Duration = Duration::from_secs(300);

#[test]
fn a_sweep_that_shares_a_config_map_and_a_secret_succeeds_although_a_site_dies() {
    let net = Testnet::up(&["--kube", "containers", "--sites", "3"]);
    let node = &net.sites()[0];
    let kubectl = |line: &str| node.kubectl(&Vec::from_iter(line.split(' ')));
    // Each Kubernetes node takes one Job at a time.
    let machines = net
        .sites()
        .iter()
        .map(|site| site.cluster(&["get", "nodes", "-o", "name"]).stdout);
    let count = machines.flatten().filter(|byte| *byte == b'\n').count() * 2;
    let container = json!({"name": "c", "image": IMAGE,
        "command": ["sh", "-c", "sleep 15; echo $GREETING $(cat /key/word)"],
        "envFrom": [{"configMapRef": {"name": "input"}}],
        "volumeMounts": [{"name": "key", "mountPath": "/key"}]});
    let apart = json!({"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": {"run": "sweep"}}});
    let pod = json!({"restartPolicy": "Never", "containers": [container],
        "affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [apart]}},
        "volumes": [{"name": "key", "secret": {"secretName": "key"}}]});
    let job = |number| {
        json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": format!("sweep-{number}")},
        "spec": {"template": {"metadata": {"labels": {"run": "sweep"}}, "spec": pod}}})
    };
    let mut items = Vec::from_iter((0..count).map(job));
    items.push(json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "input"}, "data": {"GREETING": "hello"}}));
    items.push(json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "key"}, "stringData": {"word": "world"}}));
    succeeded(&node.kubectl_apply(&json!({"apiVersion": "v1", "kind": "List", "items": items})));

    wait_for("Jobs run at three sites", SOON, || {
        let jobs = node.get(&["jobs"])?;
        let running = list(&jobs, "items")
            .iter()
            .filter(|job| job["status"]["ready"] == 1);
        let site = |job: &Value| job["metadata"]["labels"]["krake.dev/site"].to_string();
        (BTreeSet::from_iter(running.map(site)).len() == 3).then_some(())
    });
    net.run(&["chaos", "kill", "stockholm"]);
    succeeded(&kubectl(
        "wait --for=condition=complete jobs --all --timeout=280s",
    ));
    let table = String::from_utf8(kubectl("get jobs -o wide --no-headers").stdout).unwrap();
    let lines = Vec::from_iter(table.lines().filter(|line| !line.ends_with("stockholm")));
    assert!(lines.len() > count / 2, "{table}");
    for line in lines {
        assert!(
            line.contains("Complete") && (line.ends_with("dresden") || line.ends_with("paris")),
            "{table}"
        );
        let name = line.split(' ').next().unwrap();
        assert_eq!(
            kubectl(&format!("logs job/{name}")).stdout,
            b"hello world\n"
        );
    }
}

#[test]
fn each_index_of_an_array_has_a_result_although_a_site_dies() {
    let net = Testnet::up(&["--kube", "containers", "--sites", "3"]);
    let node = &net.sites()[0];
    let kubectl = |line: &str| node.kubectl(&Vec::from_iter(line.split(' ')));
    let machines: Value =
        serde_json::from_slice(&node.cluster_raw("/api/v1/nodes").stdout).unwrap();
    let machine = &machines["items"][0];
    let cores =
        parse_quantity_millis(machine["status"]["allocatable"]["cpu"].as_str().unwrap()).unwrap();
    // Each Kubernetes node takes two pods at a time.
    let container = json!({"name": "c", "image": IMAGE,
        "command": ["sh", "-c", "sleep 4; echo result $JOB_COMPLETION_INDEX"],
        "resources": {"requests": {"cpu": format!("{}m", cores * 35 / 100)}}});
    succeeded(
        &node.kubectl_apply(&json!({"apiVersion": "batch/v1", "kind": "Job",
        "metadata": {"name": "array"},
        "spec": {"completionMode": "Indexed", "completions": 40, "parallelism": 30,
            "template": {"spec": {"restartPolicy": "Never", "containers": [container]}}}})),
    );
    wait_for("indexes have succeeded at three sites", SOON, || {
        let pods = node.get(&["pods"])?;
        let done = list(&pods, "items")
            .iter()
            .filter(|pod| pod["status"]["phase"] == "Succeeded");
        let site = |pod: &Value| pod["metadata"]["labels"]["krake.dev/site"].to_string();
        (BTreeSet::from_iter(done.map(site)).len() == 3).then_some(())
    });
    net.run(&["chaos", "kill", "stockholm"]);
    succeeded(&kubectl(
        "wait --for=condition=complete job/array --timeout=280s",
    ));
    net.run(&["chaos", "restart", "stockholm"]);
    let all = BTreeSet::from_iter((0..40).map(|index| format!("result {index}")));
    wait_for("each index has its log", SOON, || {
        let logs = kubectl("logs -l job-name=array --ignore-errors").stdout;
        let lines = BTreeSet::from_iter(String::from_utf8_lossy(&logs).lines().map(str::to_owned));
        lines.is_superset(&all).then_some(())
    });
    let one = kubectl("logs -l batch.kubernetes.io/job-completion-index=39").stdout;
    assert_eq!(one, b"result 39\n");
}

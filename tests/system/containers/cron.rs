//! With the real CronJob controller, kubectl shows the runs of a CronJob, their logs and failures.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::time::Duration;

use krake_testnet::containers::IMAGE;
use krake_tests::{Site, Testnet, succeeded, wait_for};
use serde_json::json;

/// A CronJob runs once a minute at most.
const SOON: Duration = Duration::from_secs(240);

fn shows(node: &Site, line: &str, words: &[&str]) -> String {
    wait_for(&format!("`kubectl {line}` shows {words:?}"), SOON, || {
        let said = node.kubectl(&Vec::from_iter(line.split(' '))).stdout;
        let said = String::from_utf8(said).unwrap();
        words.iter().all(|word| said.contains(word)).then_some(said)
    })
}

#[test]
fn the_jobs_of_a_cron_job_and_their_failures_are_seen() {
    let net = Testnet::up(&["--kube", "containers", "--sites", "1"]);
    let node = &net.sites()[0];
    for (name, script) in [("backup", "echo saved"), ("broken", "echo no disk; exit 1")] {
        let pod = json!({"restartPolicy": "Never",
            "containers": [{"name": name, "image": IMAGE, "command": ["sh", "-c", script]}]});
        succeeded(
            &node.kubectl_apply(&json!({"apiVersion": "batch/v1", "kind": "CronJob",
            "metadata": {"name": name},
            "spec": {"schedule": "* * * * *", "failedJobsHistoryLimit": 9, "jobTemplate": {
                "metadata": {"labels": {"run": name}},
                "spec": {"backoffLimit": 0, "template": {"spec": pod}}}}})),
        );
    }
    let pod = json!({"restartPolicy": "Never",
        "containers": [{"name": "patient", "image": IMAGE, "command": ["true"]}]});
    succeeded(
        &node.kubectl_apply(&json!({"apiVersion": "batch/v1", "kind": "CronJob",
        "metadata": {"name": "patient", "annotations": {"krake.dev/finish-within": "1h"}},
        "spec": {"schedule": "* * * * *", "jobTemplate": {
            "metadata": {"labels": {"run": "patient"}}, "spec": {"template": {"spec": pod}}}}})),
    );
    net.run(&["chaos", "metric", "dresden", "power_limit=1"]);
    shows(node, "get sites -o yaml", &["power.limit"]);
    let mut timed = pod;
    timed["containers"][0]["resources"] = json!({"requests": {"cpu": "500m"}});
    succeeded(
        &node.kubectl_apply(&json!({"apiVersion": "batch/v1", "kind": "CronJob",
        "metadata": {"name": "timed", "annotations": {"krake.dev/duration": "10s"}},
        "spec": {"schedule": "* * * * *", "concurrencyPolicy": "Forbid", "jobTemplate": {
            "metadata": {"labels": {"run": "timed"}}, "spec": {"template": {"spec": timed}}}}})),
    );
    shows(
        node,
        "get applications -o yaml",
        &["name: timed-", "held: true"],
    );
    let run = shows(node, "get jobs -l run=timed --no-headers", &["Waiting"]);
    let run = run.split(' ').next().unwrap();
    let why = succeeded(&net.krakectl(&["why", "job", run]));
    assert!(
        why.contains("power limit") && why.contains("CronJob"),
        "{why}"
    );
    net.run(&["chaos", "metric", "dresden", "power_limit=1000"]);
    shows(node, "get jobs -l run=timed", &["Complete"]);
    let [good, bad] = [("backup", "Complete"), ("broken", "Failed")].map(|(name, end)| {
        let table = shows(
            node,
            &format!("get jobs --no-headers -l run={name}"),
            &[end],
        );
        table.split(' ').next().unwrap().to_owned()
    });
    // This run is created suspended. Without a forecast, the site starts it at once.
    shows(node, "get jobs -l run=patient", &["Complete"]);
    shows(node, "get events", &["JobStarted", "Job/patient-"]);
    shows(node, &format!("logs job/{good}"), &["saved"]);
    shows(node, &format!("logs job/{bad}"), &["no disk"]);
    shows(
        node,
        &format!("describe job {bad}"),
        &["BackoffLimitExceeded"],
    );
    shows(
        node,
        "describe cronjob broken",
        &["SuccessfulCreate", "JobsFailing"],
    );
    shows(node, "get applications", &["Running,JobsFailing"]);
    let events = shows(node, "get events", &["JobsFailing", "CronJob/broken"]);
    assert!(!events.contains("CronJob/backup"), "{events}");

    let uid = shows(
        node,
        "get cronjob backup -o jsonpath={.metadata.uid}",
        &["-"],
    );
    let owner = format!("get job {good} -o jsonpath={{.metadata.ownerReferences[0].uid}}");
    shows(node, &owner, &[&uid]);
    succeeded(&node.kubectl(&["delete", "job", &bad]));
    assert_eq!(node.get(&["jobs", &bad]), None);
}

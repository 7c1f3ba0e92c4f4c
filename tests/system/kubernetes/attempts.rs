//! Kubernetes' own controller continues a Job with the indexes of its earlier attempts.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::time::Duration;

use krake_model::Viewed as _;
use krake_model::keys::REQUIRE;
use krake_tests::apps::node;
use krake_tests::jobs::job;
use krake_tests::{Site, Testnet, succeeded, wait_for};
use krake_workload::list;
use serde_json::{Value, json};

const SOON: Duration = Duration::from_secs(120);
const INDEX: &str = "batch.kubernetes.io/job-completion-index";

/// The index and the name of each pod that has this phase.
fn pods(all: Option<Value>, phase: &str) -> Vec<(String, String)> {
    let all = all.unwrap_or_default();
    let own = list(&all, "items")
        .iter()
        .filter(|pod| pod["status"]["phase"] == phase);
    let mut pods = Vec::from_iter(own.filter_map(|pod| {
        Some((
            pod.view().label(INDEX)?.to_owned(),
            pod.view().name().to_owned(),
        ))
    }));
    pods.sort();
    pods
}

fn waiting_at(site: &Site) -> Vec<(String, String)> {
    pods(
        site.cluster_get(&["pods", "-n", "krake-default"]),
        "Pending",
    )
}

/// Lets the next pod of a site run. It has to be that of this index.
fn finish(net: &Testnet, site: &Site, index: u64) {
    let (own, name) = wait_for("a pod waits", SOON, || waiting_at(site).pop());
    assert_eq!(own, index.to_string(), "at {}", site.name);
    let patch = r#"{"spec": {"schedulingGates": null}}"#;
    succeeded(&site.cluster(&[
        "patch",
        "pod",
        &name,
        "-n",
        "krake-default",
        "--type=merge",
        "-p",
        patch,
    ]));
    wait_for("the index is recorded", SOON, || {
        let job = node(net).get(&["jobs", "array"])?;
        (job["status"]["succeeded"] == index + 1).then_some(())
    });
}

#[test]
fn a_job_continues_at_another_site_and_then_at_its_first_one() {
    let net = &Testnet::up(&["--kube=real", "--sites=2", "--no-gateways"]);
    let mut job = job("default", "array", 100, Duration::ZERO);
    job["metadata"]["annotations"]["krake.dev/split"] = "false".into();
    job["spec"]["completionMode"] = "Indexed".into();
    // A stop that counted as a failure would end the Job.
    (job["spec"]["completions"], job["spec"]["backoffLimit"]) = (6.into(), 0.into());
    job["spec"]["template"]["spec"]["schedulingGates"] = json!([{"name": "example.org/test"}]);
    let [first, second] = [0, 1].map(|at| &net.sites()[at]);
    for (site, other, index) in [(first, second, 0), (second, first, 2), (first, second, 4)] {
        job["metadata"]["annotations"][REQUIRE] = format!("site = {}", site.name).into();
        succeeded(&node(net).apply(&job));
        wait_for("the other site has stopped it", SOON, || {
            waiting_at(other).is_empty().then_some(())
        });
        finish(net, site, index);
        finish(net, site, index + 1);
    }
    wait_for("it is complete, with one pod for each index", SOON, || {
        let all = pods(node(net).get(&["pods"]), "Succeeded");
        let indexes = String::from_iter(all.into_iter().map(|(index, _)| index));
        (node(net).get(&["jobs", "array"])?.view().holds("Complete") && indexes == "012345")
            .then_some(())
    });
    node(net).delete(&["jobs", "array"]);
    wait_for("no site has it any more", SOON, || {
        let has = |site: &Site| site.cluster_get(&["jobs", "array", "-n", "krake-default"]);
        has(first).or(has(second)).is_none().then_some(())
    });
}

//! A real kubelet offers four GPUs, as a resource without a device plugin. Its site shares two.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::time::Duration;

use krake_testnet::containers::IMAGE;
use krake_tests::apps::{ctl, node};
use krake_tests::helm::Helm;
use krake_tests::sealed::{User, holders};
use krake_tests::{Testnet, succeeded, wait_for};
use krake_workload::list;
use serde_json::Value;

use crate::web::BEST;

const SOON: Duration = Duration::from_secs(180);

#[test]
fn a_sealed_chart_keeps_to_the_limit_of_gpus_through_a_crash_and_is_billed() {
    let net = &Testnet::up(&[
        "--kube=containers",
        "--sites=2",
        "--set=capacity.nvidia.com/gpu=2",
        "--set=testnet.hour=10s",
    ]);
    let site = net.site(BEST);
    let cluster = |line: &str| succeeded(&site.cluster(&Vec::from_iter(line.split(' '))));
    let machine = wait_for("the kubelet registers", SOON, || {
        let machines: Value =
            serde_json::from_slice(&site.cluster_raw("/api/v1/nodes").stdout).ok()?;
        Some(
            machines["items"][0]["metadata"]["name"]
                .as_str()?
                .to_owned(),
        )
    });
    let gpus = r#"{"status":{"capacity":{"nvidia.com/gpu":"4"}}}"#;
    cluster(&format!("label node {machine} nvidia.com/gpu.product=L4"));
    cluster(&format!(
        "patch node {machine} --subresource=status -p {gpus}"
    ));

    let user = User::at(node(net));
    succeeded(&user.ctl(&format!("seal lab --to {}", holders(net, &[BEST]))));
    let helm = |values: &str| {
        let chart = "upgrade --install lab tests/system/tools/trainer";
        let line = format!("{chart} --set image={IMAGE},cpu=50m{values}");
        succeeded(&Helm::Four.run_with(&user.kubeconfig("lab"), &line));
    };
    let waits = || {
        let app = ["applications", "objects", "-n", "lab"];
        node(net).watch(&app, "the revision waits", SOON, |app| {
            let status = app["status"].to_string();
            status.contains("only 2 nvidia.com/gpu").then_some(())
        });
    };
    helm(" --wait");
    helm(",gpus=3");
    waits();
    net.run(&["chaos", "kill", BEST, "--node-only"]);
    net.run(&["chaos", "restart", BEST]);
    waits();

    helm(",jobs=3");
    for name in ["train-0", "train-1", "train-2"] {
        wait_for("the Job succeeds", SOON, || {
            let pods = site.cluster_get(&["pods", "-n", "lab"])?;
            let has_gpu = |pod: &&Value| pod["status"]["phase"] != "Succeeded";
            assert!(
                list(&pods, "items").iter().filter(has_gpu).count() <= 2,
                "{pods}"
            );
            let job = node(net).get(&["jobs", name, "-n", "lab"])?;
            (job["status"]["succeeded"] == 1).then_some(())
        });
    }
    let log = cluster("exec -n lab server-0 -- cat /data/log");
    assert_eq!(log.matches("started").count(), 1);

    wait_for(
        "the report has the three Jobs beside the server",
        SOON,
        || {
            let report: Value = serde_json::from_slice(&ctl(net, "report -o json").stdout).ok()?;
            let (total, hours) = (&report["total"], &report["total"]["deviceHours"][0]);
            let of_jobs = hours["hours"].as_f64()? - total["coreHours"].as_f64()? / 0.05;
            assert_eq!(hours["model"], "L4", "{total}");
            (of_jobs > 0.9).then_some(())
        },
    );
}

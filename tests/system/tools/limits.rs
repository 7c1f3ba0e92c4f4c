//! A chart meets the limits that a site's operator has set. Only Warsaw has GPUs.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::time::Duration;

use krake_tests::apps::{app, deploy, node};
use krake_tests::helm::Helm;
use krake_tests::sealed::{User, holders};
use krake_tests::{Testnet, succeeded, wait_for};
use serde_json::{Value, json};

const SOON: Duration = Duration::from_secs(90);

fn at_warsaw(name: &str, cpu: &str) -> Value {
    let mut app = app(name, cpu, "carbon");
    app["spec"]["placement"]["require"] = json!(["site = warsaw"]);
    app
}

#[test]
fn a_sealed_chart_with_a_volume_keeps_to_the_limits_through_upgrades_and_restarts() {
    let net = &Testnet::small(&[
        "--sites=5",
        "--no-gateways",
        "--set=capacity.nvidia.com/gpu=3",
        "--set=capacity.cpu='2'",
    ]);
    let mut other = at_warsaw("other", "1");
    let pod = &mut other["spec"]["source"]["manifests"][0]["spec"]["template"]["spec"];
    pod["tolerations"] = json!([{"key": "nvidia.com/gpu", "operator": "Exists"}]);
    pod["containers"][0]["resources"]["limits"] = json!({"nvidia.com/gpu": 1});
    deploy(net, &other, "warsaw");
    let user = User::at(node(net));
    succeeded(&user.ctl(&format!("seal lab --to {}", holders(net, &["warsaw"]))));
    let helm = |flags: &str| {
        let line = format!("upgrade --install lab tests/system/tools/trainer {flags}");
        succeeded(&Helm::Four.run_with(&user.kubeconfig("lab"), &line));
    };
    let says = |text: &str| {
        node(net).watch(
            &["applications", "objects", "-n", "lab"],
            text,
            SOON,
            |app| app["status"].to_string().contains(text).then_some(()),
        );
    };
    let server = || {
        let set = (net.site("warsaw")).cluster_get(&["statefulsets", "server", "-n", "lab"]);
        set.unwrap()["spec"]["template"].take()
    };
    helm("--wait");
    let installed = server();
    for (witness, more, lack) in [
        ("a", "gpus=3", "only 2 nvidia.com/gpu"),
        ("b", "gpus=1,cpu=1500m", "leaves the new one only"),
    ] {
        helm(&format!("--set {more}"));
        says(lack);
        says("ask its operator to raise `[capacity]`");
        net.run(&["chaos", "kill", "warsaw", "--node-only"]);
        net.run(&["chaos", "restart", "warsaw"]);
        deploy(net, &at_warsaw(witness, "0"), "warsaw");
        says(lack);
        assert_eq!(server(), installed, "{more}");
    }

    helm("--set image=cuda:2,jobs=3");
    says("a device that the site's operator has limited");
    for name in ["train-0", "train-1", "train-2"] {
        wait_for("the Job succeeds", SOON, || {
            // Each has one GPU, and the other application has the third.
            let pods = net.site("warsaw").cluster_get(&["pods", "-n", "lab"])?;
            let pods = pods["items"].as_array()?.iter();
            assert!(
                pods.filter(|pod| pod["status"]["phase"] == "Running")
                    .count()
                    <= 2
            );
            let job = node(net).get(&["jobs", name, "-n", "lab"])?;
            (job["status"]["succeeded"] == 1).then_some(())
        });
    }
    assert_eq!(server()["spec"]["containers"][0]["image"], "cuda:2");
}

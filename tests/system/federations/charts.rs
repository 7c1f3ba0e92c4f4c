//! Rendered Helm charts: hooks run at their events, and a version is applied whole or not at all.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::time::Duration;

use krake_tests::apps::{app, ctl, ctl_with, node, runs_only_at, says};
use krake_tests::{Testnet, refused, succeeded, wait_for};
use serde_json::{Value, json};

const SOON: Duration = Duration::from_secs(60);
/// In the embedded clusters, a pod with this annotation takes so long.
const TAKES: &str = "testnet.krake.dev/ready-after";

fn job(name: &str, events: &str, takes: &str) -> Value {
    let pod = json!({"restartPolicy": "Never", "containers": [{"name": "c", "image": "tool"}]});
    json!({"apiVersion": "batch/v1", "kind": "Job",
        "metadata": {"name": name, "annotations": {"helm.sh/hook": events}},
        "spec": {"template": {"metadata": {"annotations": {TAKES: takes}}, "spec": pod}}})
}

fn chart(name: &str, image: &str, more: &[Value]) -> Value {
    let mut app = app(name, "10m", "carbon");
    let manifests = app["spec"]["source"]["manifests"].as_array_mut().unwrap();
    manifests[0]["spec"]["template"]["spec"]["containers"][0]["image"] = image.into();
    manifests.extend_from_slice(more);
    app
}

fn find(net: &Testnet, kind: &str, name: &str) -> Option<Value> {
    net.site("stockholm")
        .cluster_get(&[kind, name, "-n", "krake-default"])
}

fn image(net: &Testnet, name: &str) -> Value {
    find(net, "deployments", name).unwrap()["spec"]["template"]["spec"]["containers"][0]["image"]
        .take()
}

fn hooks_run_once_at_their_events(net: &Testnet) {
    let mut seed = job("seed", "post-install", "0s");
    seed["metadata"]["annotations"]["helm.sh/hook-delete-policy"] = "hook-succeeded".into();
    let hooks = [
        job("setup", "pre-install", "2s"),
        job("migrate", "pre-upgrade", "2s"),
        seed,
        job("check", "test", "0s"),
    ];
    succeeded(&ctl_with(net, "apply", &chart("wiki", "wiki:1", &hooks)));
    wait_for("the Deployment exists", SOON, || {
        find(net, "deployments", "wiki")
    });
    assert_eq!(
        find(net, "jobs", "setup").unwrap()["status"]["succeeded"],
        1
    );
    runs_only_at(net, "wiki", "stockholm");
    wait_for("the policy deletes its hook", SOON, || {
        find(net, "jobs", "seed").is_none().then_some(())
    });
    assert_eq!(
        (find(net, "jobs", "migrate"), find(net, "jobs", "check")),
        (None, None)
    );

    net.site("stockholm")
        .delete_in_cluster("/apis/batch/v1/namespaces/krake-default/jobs/setup");
    succeeded(&ctl_with(net, "apply", &chart("wiki", "wiki:2", &hooks)));
    wait_for("the new version arrives", SOON, || {
        (image(net, "wiki") == "wiki:2").then_some(())
    });
    let migrate = find(net, "jobs", "migrate").unwrap();
    assert_eq!(migrate["status"]["succeeded"], 1);
    net.run(&["chaos", "kill", "stockholm", "--node-only"]);
    net.run(&["chaos", "restart", "stockholm"]);
    net.site("stockholm")
        .delete_in_cluster("/apis/apps/v1/namespaces/krake-default/deployments/wiki");
    wait_for("the Deployment is repaired", SOON, || {
        find(net, "deployments", "wiki")
            .filter(|one| one["metadata"]["deletionTimestamp"].is_null())
    });
    runs_only_at(net, "wiki", "stockholm");
    assert_eq!(
        find(net, "jobs", "migrate").unwrap()["metadata"]["uid"],
        migrate["metadata"]["uid"]
    );
    assert_eq!(
        (find(net, "jobs", "setup"), find(net, "jobs", "seed")),
        (None, None)
    );
}

fn a_move_keeps_the_old_copy_while_a_hook_runs(net: &Testnet) {
    let mut app = chart("blog", "blog:1", &[job("install", "pre-install", "3s")]);
    app["spec"]["migration"] = json!({"overlap": "0s"});
    succeeded(&ctl_with(net, "apply --wait", &app));
    succeeded(&ctl(net, "move blog --to paris"));
    wait_for("the old copy goes", SOON, || {
        find(net, "deployments", "blog").is_none().then_some(())
    });
    let new = net
        .site("paris")
        .cluster_get(&["deployments", "blog", "-n", "krake-default"]);
    assert_eq!(new.unwrap()["status"]["readyReplicas"], 1);
}

fn a_hook_that_hangs_is_replaced_and_another_job_changes_nothing(net: &Testnet) {
    let events = "pre-install,pre-upgrade";
    succeeded(&ctl_with(
        net,
        "apply",
        &chart("shop", "shop:1", &[job("prepare", events, "1h")]),
    ));
    says(net, "shop", "Job `prepare` (pre-install hook)");
    let plain = |image: &str| {
        let mut job = job("import", "", "1h");
        job["spec"]["template"]["spec"]["containers"][0]["image"] = image.into();
        job["metadata"] = json!({"name": "import"});
        job
    };
    let hook = job("prepare", events, "0s");
    succeeded(&ctl_with(
        net,
        "apply",
        &chart("shop", "shop:2", &[hook.clone(), plain("tool:1")]),
    ));
    wait_for("the corrected version arrives", SOON, || {
        find(net, "jobs", "import").and(find(net, "deployments", "shop"))
    });
    succeeded(&ctl_with(
        net,
        "apply",
        &chart("shop", "shop:3", &[hook, plain("tool:2")]),
    ));
    says(net, "shop", "immutable");
    assert_eq!(image(net, "shop"), "shop:2");
    succeeded(&ctl(net, "delete app shop --wait=false"));
}

fn a_completed_job_gives_its_share_of_a_quota_back(net: &Testnet) {
    let quota = json!({"apiVersion": "v1", "kind": "ResourceQuota",
        "metadata": {"name": "team", "namespace": "team"}, "spec": {"hard": {"pods": 1}}});
    succeeded(&node(net).apply(&quota));
    let batch = |name: &str, takes: &str| {
        let mut app = app(name, "10m", "carbon");
        app["metadata"]["namespace"] = "team".into();
        app["spec"]["source"]["manifests"][0] = job(name, "", takes);
        app["spec"]["source"]["manifests"][0]["metadata"] = json!({"name": name});
        app
    };
    succeeded(&ctl_with(net, "apply --wait", &batch("first", "0s")));
    wait_for("the quota has room again", SOON, || {
        ctl_with(net, "apply", &batch("second", "1h"))
            .status
            .success()
            .then_some(())
    });
    refused(
        &ctl_with(net, "apply", &batch("third", "0s")),
        &["exceeded quota"],
    );
}

#[test]
fn a_chart_is_installed_and_upgraded_as_helm_does_it() {
    let net = Testnet::small(&["--sites", "3"]);
    hooks_run_once_at_their_events(&net);
    a_move_keeps_the_old_copy_while_a_hook_runs(&net);
    a_hook_that_hangs_is_replaced_and_another_job_changes_nothing(&net);
    a_completed_job_gives_its_share_of_a_quota_back(&net);
}

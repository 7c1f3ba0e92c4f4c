//! A move costs no working version, and repeats no Job that must run once.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use krake_tests::apps::{app, ctl, ctl_with, runs_only_at, says};
use krake_tests::{Testnet, refused, succeeded};
use serde_json::{Value, json};

/// In the embedded clusters, a pod with this annotation never becomes ready.
const FAIL: &str = "testnet.krake.dev/fail";

/// The Deployment of an application in a site's cluster.
fn deployment(net: &Testnet, site: &str) -> Value {
    net.site(site)
        .cluster_get(&["deployments", "web", "-n", "krake-default"])
        .unwrap()
}

#[test]
fn a_drain_starts_the_last_ready_revision_without_its_completed_job() {
    let net = Testnet::small(&["--sites", "3"]);
    let mut good = app("web", "10m", "carbon");
    good["spec"]["migration"] = json!({"strategy": "recreate", "enabled": true});
    let pod =
        json!({"restartPolicy": "Never", "containers": [{"name": "migrate", "image": "migrate"}]});
    let job = json!({"apiVersion": "batch/v1", "kind": "Job", "spec": {"template": {"spec": pod}},
        "metadata": {"name": "migrate", "annotations": {"krake.dev/run-once": "true"}}});
    good["spec"]["source"]["manifests"]
        .as_array_mut()
        .unwrap()
        .push(job);
    succeeded(&ctl_with(&net, "apply --wait", &good));
    refused(&ctl(&net, "rollout undo web"), &["no earlier revision"]);

    let mut bad = good.clone();
    bad["metadata"]["annotations"] = json!({"kubernetes.io/change-cause": "a typo"});
    bad["spec"]["source"]["manifests"][0]["spec"]["template"]["metadata"]["annotations"] =
        json!({FAIL: "ImagePullBackOff"});
    succeeded(&ctl_with(&net, "apply", &bad));
    refused(
        &ctl(&net, "rollout status web --timeout 2s"),
        &["not ready"],
    );
    succeeded(&ctl(&net, "site drain stockholm"));
    says(&net, "web", "it runs revision 1");
    runs_only_at(&net, "web", "paris");
    assert!(!deployment(&net, "paris").to_string().contains(FAIL));
    assert_eq!(
        net.site("paris")
            .cluster_get(&["jobs", "migrate", "-n", "krake-default"]),
        None
    );
    refused(
        &ctl(&net, "rollout status app/web"),
        &["rollout undo default/web"],
    );

    assert!(succeeded(&ctl(&net, "rollout history web")).contains("a typo"));
    assert!(succeeded(&ctl(&net, "rollout history web --revision 2")).contains(FAIL));
    refused(
        &ctl(&net, "rollout undo web --to-revision 7"),
        &["revisions: 1, 2"],
    );
    succeeded(&ctl(&net, "rollout undo web"));
    assert!(succeeded(&ctl(&net, "rollout status web")).contains("successfully rolled out"));
    good["spec"]["source"]["manifests"][0]["spec"]["replicas"] = 2.into();
    succeeded(&ctl_with(&net, "apply --wait", &good));
    refused(
        &ctl(&net, "rollout undo web --to-revision 7"),
        &["revisions: 2, 3, 4"],
    );
}

#[test]
fn a_workload_at_zero_starts_with_a_pod_where_its_autoscaler_is_new() {
    let net = Testnet::small(&["--sites=1", "--no-gateways"]);
    let mut idle = krake_tests::apps::app("idle", "10m", "carbon");
    idle["spec"]["source"]["manifests"][0]["spec"]["replicas"] = 0.into();
    let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "idle"});
    let metric = json!({"metric": {"name": "queue"}, "target": {"type": "Value", "value": "1"}});
    let scaler = json!({"apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler", "metadata": {"name": "idle"},
        "spec": {"scaleTargetRef": target, "minReplicas": 0, "maxReplicas": 5,
            "metrics": [{"type": "External", "external": metric}]}});
    krake_tests::apps::add_manifest(&mut idle, scaler);
    krake_tests::apps::deploy(&net, &idle, "dresden");
    let found = net
        .site("dresden")
        .cluster_get(&["deployments", "idle", "-n", "krake-default"]);
    assert_eq!(found.unwrap()["spec"]["replicas"], 1);
}

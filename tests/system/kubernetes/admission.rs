//! What a cluster's admission does to pods and claims is known before an application goes there.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::time::Duration;

use krake_tests::apps::{app, ctl_with, deploy};
use krake_tests::{Testnet, succeeded, wait_for};
use serde_json::{Value, json};

const SOON: Duration = Duration::from_secs(60);
/// The site with the best score.
const BEST: &str = "stockholm";

fn with(name: &str, replicas: u32, fields: &Value) -> Value {
    let mut app = app(name, "10m", "carbon");
    let spec = &mut app["spec"]["source"]["manifests"][0]["spec"];
    spec["replicas"] = replicas.into();
    let pod = spec["template"]["spec"].as_object_mut().unwrap();
    pod.extend(fields.as_object().unwrap().clone());
    app
}

fn create(net: &Testnet, site: &str, version: &str, kind: &str, mut object: Value) {
    (object["apiVersion"], object["kind"]) = (version.into(), kind.into());
    succeeded(&net.site(site).cluster_apply(&object));
}

/// Waits until `plan` has a text.
fn plan_says(net: &Testnet, app: &Value, text: &str) {
    let mut said = String::new();
    let end = std::time::Instant::now() + SOON;
    wait_for(text, SOON * 2, || {
        said = String::from_utf8_lossy(&ctl_with(net, "plan -o json", app).stdout).into_owned();
        assert!(std::time::Instant::now() < end, "`{text}` is not in {said}");
        said.contains(text).then_some(())
    });
}

fn missing_classes_are_named(net: &Testnet) {
    plan_says(
        net,
        &with("a", 1, &json!({"runtimeClassName": "gvisor"})),
        "RuntimeClass",
    );
    let mut nightly = with(
        "b",
        1,
        &json!({"priorityClassName": "high", "restartPolicy": "Never", "serviceAccountName": "later"}),
    );
    let job = &mut nightly["spec"]["source"]["manifests"][0];
    *job = json!({"apiVersion": "batch/v1", "kind": "CronJob", "metadata": {"name": "b"},
        "spec": {"schedule": "@daily", "jobTemplate": {"spec": {"template": job["spec"]["template"]}}}});
    plan_says(net, &nightly, "no PriorityClass with name high");

    let mut cms = with("cms", 1, &json!({"serviceAccountName": "cms"}));
    let claim = json!({"storageClassName": "quick", "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    cms["spec"]["source"]["manifests"].as_array_mut().unwrap().extend([
        json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "cms"}}),
        json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "cms"}, "spec": claim}),
    ]);
    plan_says(net, &cms, "needs the StorageClass `quick`");
    let class = json!({"metadata": {"name": "quick"}, "provisioner": "kubernetes.io/host-path"});
    create(net, "dresden", "storage.k8s.io/v1", "StorageClass", class);
    deploy(net, &cms, "dresden");
}

fn limits_and_quotas_of_the_site_count(net: &Testnet) {
    deploy(net, &app("resident", "10m", "carbon"), BEST);
    let metadata = json!({"name": "guests", "namespace": "krake-default"});
    let limits = json!([{"type": "Container", "default": {"cpu": "4"}}]);
    create(
        net,
        BEST,
        "v1",
        "LimitRange",
        json!({"metadata": metadata, "spec": {"limits": limits}}),
    );
    let bare = json!({"containers": [{"name": "c", "image": "nginx"}]});
    plan_says(net, &with("many", 40, &bare), "pods of 4 CPU");
    create(
        net,
        BEST,
        "v1",
        "ResourceQuota",
        json!({"metadata": metadata, "spec": {"hard": {"limits.cpu": "9"}}}),
    );
    let three = with("three", 3, &json!({}));
    plan_says(
        net,
        &three,
        "ResourceQuota `guests` limits limits.cpu: the application needs 12 CPU",
    );
    deploy(net, &three, "paris");
}

fn placeholders_are_room(net: &Testnet) {
    let site = net.site("dresden");
    create(
        net,
        "dresden",
        "scheduling.k8s.io/v1",
        "PriorityClass",
        json!({"metadata": {"name": "spare"}, "value": -10}),
    );
    let containers = |cpu: &str| json!([{"name": "c", "image": "pause", "resources": {"requests": {"cpu": cpu}}}]);
    let spare = json!({"priorityClassName": "spare", "terminationGracePeriodSeconds": 0, "containers": containers("5")});
    succeeded(&site.cluster_apply(&with("spare", 30, &spare)["spec"]["source"]["manifests"][0]));
    wait_for("the cluster is full", SOON, || {
        let pods = site.cluster_get(&["pods", "-n", "default"])?;
        pods.to_string().contains("Insufficient cpu").then_some(())
    });
    let mut render = with("render", 1, &json!({"containers": containers("6")}));
    render["spec"]["placement"]["require"] = json!(["site = dresden"]);
    deploy(net, &render, "dresden");
}

#[test]
fn an_application_goes_past_sites_whose_clusters_would_refuse_it() {
    let net = Testnet::up(&["--sites", "3", "--kube", "real"]);
    missing_classes_are_named(&net);
    let apart = json!([{"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": {"app": "nine"}}}]);
    let apart = json!({"affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": apart}}});
    plan_says(
        &net,
        &with("nine", 19, &apart),
        "pod anti-affinity by kubernetes.io/hostname",
    );
    limits_and_quotas_of_the_site_count(&net);
    placeholders_are_room(&net);
}

//! Real pods of one site: how the guard stops them, and what users learn when they fail.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::time::Duration;

use krake_testnet::containers::IMAGE;
use krake_tests::{Site, Testnet, refused, succeeded, wait_for};
use serde_json::{Value, json};

const SOON: Duration = Duration::from_secs(120);
const GUARD: [&str; 3] = ["-n", "krake-guard", "deployment/krake-guard"];

pub(crate) fn app(name: &str, kind: &str, container: &Value) -> Value {
    let labels = json!({"app": name});
    let pod = json!({"terminationGracePeriodSeconds": 2, "containers": [container]});
    let object = json!({"apiVersion": "apps/v1", "kind": kind, "metadata": {"name": name},
        "spec": {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}}});
    json!({"apiVersion": "krake.dev/v1", "kind": "Application", "metadata": {"name": name},
        "spec": {"source": {"manifests": [object]}}})
}

/// An exclusive database of three pods, whose claims go when it is scaled down. Each start adds a
/// line to a file in the pod's volume.
fn database() -> Value {
    let container = json!({"name": "db", "image": IMAGE,
        "command": ["sh", "-c", "echo start >>/data/starts; touch /tmp/ready; sleep inf"],
        "readinessProbe": {"exec": {"command": ["test", "-e", "/tmp/ready"]}, "periodSeconds": 1, "failureThreshold": 1},
        "volumeMounts": [{"name": "data", "mountPath": "/data"}]});
    let mut app = app("db", "StatefulSet", &container);
    app["spec"]["failover"] = json!({"mode": "exclusive", "detectAfter": "10s"});
    let set = &mut app["spec"]["source"]["manifests"][0]["spec"];
    set["replicas"] = 3.into();
    set["persistentVolumeClaimRetentionPolicy"] = json!({"whenScaled": "Delete"});
    set["volumeClaimTemplates"] = json!([{"metadata": {"name": "data"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}}}]);
    app
}

fn set_with_ready_pods(site: &Site, count: u64) -> Value {
    wait_for(&format!("{count} pods are ready"), SOON, || {
        let set = site.cluster_get(&["statefulsets", "db", "-n", "krake-default"])?;
        (set["status"]["readyReplicas"] == count).then_some(set)
    })
}

pub(crate) fn in_pod(site: &Site, pod: &str, command: &[&str]) -> String {
    succeeded(&site.cluster(&[&["exec", "-n", "krake-default", pod, "--"], command].concat()))
}

fn the_guard_ends_all_pods_and_keeps_their_claims(net: &Testnet, site: &Site) {
    succeeded(&site.apply(&database()));
    set_with_ready_pods(site, 3);
    // The controller ends no pod while these two are not ready.
    for pod in ["db-0", "db-1"] {
        in_pod(site, pod, &["rm", "/tmp/ready"]);
    }
    set_with_ready_pods(site, 1);
    net.run(&["chaos", "kill", &site.name, "--node-only"]);
    wait_for("the guard says that it is stopped", SOON, || {
        let log = succeeded(&site.cluster(&[&["logs"][..], &GUARD].concat()));
        log.contains("it is stopped").then_some(())
    });
    let pods = site.cluster_get(&["pods", "-n", "krake-default"]).unwrap();
    for pod in pods["items"].as_array().unwrap() {
        assert_eq!(pod["status"]["phase"], "Failed", "{pod}");
    }

    net.run(&["chaos", "restart", &site.name]);
    let set = set_with_ready_pods(site, 3);
    assert_eq!(
        set["spec"]["persistentVolumeClaimRetentionPolicy"]["whenScaled"],
        "Delete"
    );
    for pod in ["db-0", "db-1", "db-2"] {
        let starts = in_pod(site, pod, &["cat", "/data/starts"]);
        assert!(starts.contains("start\nstart\n"), "{pod}: {starts}");
    }
}

fn users_learn_why_a_container_does_not_run(net: &Testnet, site: &Site) {
    let typo = json!({"name": "web", "image": "localhost/busybx:1"});
    let crash = json!({"name": "web", "image": IMAGE, "command": ["sh", "-c", "exit 3"]});
    let cases = [("typo", typo, "ImagePull"), ("crash", crash, "exit code 3")];
    for (name, container, _) in &cases {
        succeeded(&site.apply(&app(name, "Deployment", container)));
    }
    for (name, _, reason) in cases {
        let lines = [
            &["get", "app", name][..],
            &["describe", "app", name],
            &["wait", "app", name, "--timeout", "1s"],
            &["doctor"],
        ];
        for line in lines {
            wait_for(&format!("{line:?} says {reason}"), SOON, || {
                let output = net.krakectl(line);
                let said = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
                said.contains(reason).then_some(())
            });
        }
    }
    refused(&net.krakectl(&["doctor"]), &["default/typo"]);
}

fn a_guard_without_rights_is_not_ready(site: &Site) {
    let available = |state: &str| {
        let condition = format!("--for=condition=Available={state}");
        succeeded(&site.cluster(&[&["wait", &condition, "--timeout=60s"][..], &GUARD].concat()));
    };
    available("True");
    succeeded(&site.cluster(&["delete", "clusterrolebinding", "krake-guard"]));
    available("False");
}

#[test]
fn pods_stop_without_loss_and_say_why_they_fail() {
    let net = Testnet::up(&["--kube", "containers", "--sites", "1"]);
    let site = &net.sites()[0];
    the_guard_ends_all_pods_and_keeps_their_claims(&net, site);
    users_learn_why_a_container_does_not_run(&net, site);
    a_guard_without_rights_is_not_ready(site);
}

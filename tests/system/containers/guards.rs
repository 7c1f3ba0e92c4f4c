//! Real pods cannot lift their own limits, and a broken one does not block its StatefulSet.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::time::Duration;

use krake_testnet::containers::IMAGE;
use krake_tests::apps::{add_manifest, ctl};
use krake_tests::{Site, Testnet, refused, succeeded, wait_for};
use serde_json::{Value, json};

use crate::pods::app;

const SOON: Duration = Duration::from_secs(240);
const RBAC: &str = "rbac.authorization.k8s.io";

fn says(site: &Site, app: &str, text: &str) {
    wait_for(&format!("{app} says {text}"), SOON, || {
        let status = site.get(&["applications", app])?["status"].to_string();
        status.contains(text).then_some(())
    });
}

/// An application whose pod may do this with its namespace.
fn with_right(verb: &str) -> Value {
    let container = json!({"name": "c", "image": IMAGE, "command": ["sleep", "inf"]});
    let mut app = app("rights", "StatefulSet", &container);
    let (version, metadata) = (format!("{RBAC}/v1"), json!({"name": "labels"}));
    for manifest in [
        json!({"apiVersion": version, "kind": "Role", "metadata": metadata,
            "rules": [{"apiGroups": [""], "resources": ["namespaces"], "verbs": [verb]}]}),
        json!({"apiVersion": version, "kind": "RoleBinding", "metadata": metadata,
            "roleRef": {"apiGroup": RBAC, "kind": "Role", "name": "labels"},
            "subjects": [{"kind": "ServiceAccount", "name": "default"}]}),
    ] {
        add_manifest(&mut app, manifest);
    }
    app
}

#[test]
fn a_pod_gets_no_right_to_change_its_pod_security() {
    let net = Testnet::up(&["--kube", "containers", "--sites", "1"]);
    let site = &net.sites()[0];
    succeeded(&site.apply(&with_right("patch")));
    says(site, "rights", "patch namespaces");
    assert!(!succeeded(&site.cluster(&["get", "roles", "-A"])).contains("labels"));

    succeeded(&site.apply(&with_right("get")));
    says(site, "rights", "ready at");
    let mut overridden = with_right("get");
    let rules = &with_right("*")["spec"]["source"]["manifests"][1]["rules"];
    overridden["spec"]["overrides"] = json!([{"where": [site.name],
        "patch": {"kind": "Role", "rules": rules}}]);
    succeeded(&site.apply(&overridden));
    says(site, "rights", "* namespaces");

    let as_pod = |line: &str| {
        let line = format!("{line} --as system:serviceaccount:krake-default:default");
        site.cluster(&line.split(' ').collect::<Vec<_>>())
    };
    succeeded(&as_pod("get namespace krake-default"));
    let label = "pod-security.kubernetes.io/enforce=privileged";
    let line = format!("label --overwrite --dry-run=server namespace krake-default {label}");
    refused(&as_pod(&line), &["Forbidden"]);
}

fn database(program: &str) -> Value {
    let container = json!({"name": "db", "image": IMAGE, "command": [program, "inf"],
        "readinessProbe": {"exec": {"command": ["true"]}, "initialDelaySeconds": 2, "periodSeconds": 1}});
    app("db", "StatefulSet", &container)
}

/// Waits for a pod that runs this program and is ready or not, and returns its UID.
fn pod_with(site: &Site, program: &str, is_ready: bool) -> Value {
    wait_for(&format!("db-0 runs {program}"), SOON, || {
        let mut pod = site.cluster_get(&["pods", "db-0", "-n", "krake-default"])?;
        let is_it = pod["spec"]["containers"][0]["command"][0] == program
            && pod["status"]["containerStatuses"][0]["ready"] == is_ready;
        is_it.then(|| pod["metadata"]["uid"].take())
    })
}

#[test]
fn a_typo_in_a_stateful_set_ends_with_a_correction_or_a_rollback() {
    let net = Testnet::up(&["--kube", "containers", "--sites", "1"]);
    let site = &net.sites()[0];
    for (program, is_ready) in [("false", false), ("sleep", true), ("false", false)] {
        succeeded(&site.apply(&database(program)));
        pod_with(site, program, is_ready);
    }
    succeeded(&ctl(&net, "rollout undo db"));
    let uid = pod_with(site, "sleep", true);

    succeeded(&site.kubectl(&["delete", "pod", "db-0", "--dry-run=server"]));
    let pod = site.get(&["pods", "db-0"]).unwrap();
    assert!(pod["metadata"]["uid"] == uid && pod["metadata"]["deletionTimestamp"].is_null());
    // kubectl waits for the end of the pod, although the next one has its name.
    succeeded(&site.kubectl(&["delete", "pod", "db-0", "--grace-period=1"]));
    assert_ne!(pod_with(site, "sleep", true), uid);
    assert!(succeeded(&site.raw("/v1/audit")).contains(uid.as_str().unwrap()));
}

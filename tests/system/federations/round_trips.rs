//! What a client reads at a node, it can patch and send back.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::collections::BTreeSet;
use std::time::Duration;

use http::Method;
use krake_kube_api::service::body::{parse, parse_all};
use krake_tests::apps::{node, runs_only_at};
use krake_tests::{Site, Testnet, custom, refused, succeeded, wait_for};
use serde_json::{Value, json};

const SOON: Duration = Duration::from_secs(120);
const SAMPLES: &str = include_str!("../kubernetes/builtin.yaml");

fn read(node: &Site, path: &str) -> Value {
    let answer = node.raw(path);
    succeeded(&answer);
    parse(&answer.stdout).unwrap()
}

fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// The kinds that a client can patch, each with the path of its objects in `default`.
fn collections(node: &Site) -> Vec<(String, String)> {
    let groups = read(node, "/apis");
    let versions = items(&groups["groups"]).iter().map(|group| {
        let version = &group["preferredVersion"]["groupVersion"];
        format!("/apis/{}", version.as_str().unwrap())
    });
    let mut found = Vec::new();
    for api in versions.chain(["/api/v1".to_owned()]) {
        for resource in items(&read(node, &api)["resources"]) {
            let [kind, plural] = ["kind", "name"].map(|key| resource[key].as_str().unwrap());
            let is_namespaced = resource["namespaced"] == true;
            let namespace = if is_namespaced {
                "/namespaces/default"
            } else {
                ""
            };
            if !plural.contains('/') && items(&resource["verbs"]).contains(&json!("patch")) {
                found.push((kind.to_owned(), format!("{api}{namespace}/{plural}")));
            }
        }
    }
    found
}

/// The operations that test each field below a pointer, and replace it with its own value.
fn each_field(value: &Value, pointer: &str, patch: &mut Vec<Value>) {
    let mut inner = |key: String, value| each_field(value, &format!("{pointer}/{key}"), patch);
    match value {
        Value::Object(fields) => {
            for (key, value) in fields {
                inner(key.replace('~', "~0").replace('/', "~1"), value);
            }
        }
        Value::Array(items) => {
            for (index, value) in items.iter().enumerate() {
                inner(index.to_string(), value);
            }
        }
        _ => patch.extend(
            ["test", "replace"].map(|op| json!({"op": op, "path": pointer, "value": value})),
        ),
    }
}

/// Sends an object back in each way. Returns the refusals, and the fields that this has changed.
fn round_trip(node: &Site, path: &str) -> Vec<String> {
    let ways = [
        (Method::PATCH, true),
        (Method::PATCH, false),
        (Method::PUT, false),
    ];
    let faults_of = |(method, is_json_patch): (Method, bool)| {
        wait_for(
            &format!("{method} {path} meets no newer version"),
            SOON,
            || {
                let shown = read(node, path);
                let mut patch = Vec::new();
                each_field(&shown, "", &mut patch);
                let body = if is_json_patch {
                    patch.into()
                } else {
                    shown.clone()
                };
                let answer = node.request(method.clone(), path, Some(&body));
                if !answer.status.success() {
                    let fault = format!(
                        "{method} {path}: {}",
                        String::from_utf8_lossy(&answer.stderr)
                    );
                    return (read(node, path) == shown).then(|| vec![fault]);
                }
                let written = parse(&answer.stdout).unwrap();
                // The first write of a built-in setting stores 1000.0 as 1000, which is a generation.
                let generation = path
                    .contains("/namespaces/")
                    .then_some("/metadata/generation");
                let fields = ["/spec", "/data", "/metadata/labels"]
                    .into_iter()
                    .chain(generation);
                let changed = fields.filter(|field| written.pointer(field) != shown.pointer(field));
                Some(
                    changed
                        .map(|field| format!("{method} {path} changes {field}"))
                        .collect(),
                )
            },
        )
    };
    ways.into_iter().flat_map(faults_of).collect()
}

/// Creates an object of each plain kind, and lets their controllers create theirs.
fn create_all_kinds(net: &Testnet) -> BTreeSet<String> {
    let node = node(net);
    node.install_kind("Lever");
    succeeded(&node.apply(&custom::definition("Lever")));
    let mut samples = parse_all(SAMPLES).unwrap();
    samples.push(custom::object("Lever", "default", 1));
    for sample in &mut samples {
        match sample["kind"].as_str().unwrap() {
            "CronJob" => {
                sample["spec"]["schedule"] = "@every 2s".into();
                sample["spec"]["successfulJobsHistoryLimit"] = 1000.into();
            }
            "PersistentVolumeClaim" => sample["spec"]["storageClassName"] = Value::Null,
            "Pod" => sample["spec"]["activeDeadlineSeconds"] = Value::Null,
            "RoleBinding" => drop(sample["subjects"].as_array_mut().unwrap().pop()),
            _ => {}
        }
        let collection = wait_for("the node serves the kind", SOON, || {
            let mut all = collections(node).into_iter();
            all.find(|(kind, _)| sample["kind"] == *kind)
        });
        let name = sample["metadata"]["name"].as_str().unwrap();
        let path = format!("{}/{name}?fieldManager=test", collection.1);
        succeeded(&node.request(Method::PATCH, &path, Some(sample)));
    }
    node.reconcile_lever(1);
    runs_only_at(net, "objects", &node.name);
    node.watch(&["jobs"], "the CronJob has run", SOON, |jobs| {
        (items(&jobs["items"]).len() > 1).then_some(())
    });
    let (path, pause) = (
        "/apis/batch/v1/namespaces/default/cronjobs/backup",
        json!({"spec": {"suspend": true}}),
    );
    succeeded(&node.request(Method::PATCH, path, Some(&pause)));
    let kinds = samples
        .iter()
        .map(|sample| sample["kind"].as_str().unwrap());
    kinds.map(str::to_owned).collect()
}

fn a_label_is_added_beside_those_that_are_only_shown(node: &Site) {
    let patch = json!([{"op": "add", "path": "/metadata/labels/checked", "value": "yes"}]);
    for path in [
        "/api/v1/namespaces/default/pods/once",
        "/apis/batch/v1/namespaces/default/jobs/migrate",
    ] {
        wait_for("the object shows its site", SOON, || {
            read(node, path)["metadata"]["labels"]
                .get("krake.dev/site")
                .map(drop)
        });
        succeeded(&node.request(Method::PATCH, path, Some(&patch)));
        assert_eq!(read(node, path)["metadata"]["labels"]["checked"], "yes");
    }
}

/// Does what `kubectl expose pod` does.
fn a_service_with_the_labels_of_a_pod_selects_it(node: &Site) {
    let pods = node.get(&["pods", "-l", "app=web"]).unwrap();
    let labels = &pods["items"][0]["metadata"]["labels"];
    let service = json!({"apiVersion": "v1", "kind": "Service",
        "metadata": {"name": "exposed", "labels": labels},
        "spec": {"selector": labels, "ports": [{"port": 80}]}});
    let created = node.request(
        Method::POST,
        "/api/v1/namespaces/default/services",
        Some(&service),
    );
    succeeded(&created);
    let at_site = wait_for("the site has the Service", SOON, || {
        node.cluster_get(&["services", "exposed", "-n", "krake-default"])
    });
    assert_eq!(
        at_site["spec"]["selector"],
        json!({"app": "web", "tier": "a"})
    );
}

fn a_schedule_is_checked_also_in_an_application(node: &Site) {
    let samples = parse_all(SAMPLES).unwrap();
    let mut cron_job = samples
        .into_iter()
        .find(|sample| sample["kind"] == "CronJob")
        .unwrap();
    cron_job["metadata"]["name"] = "nightly".into();
    cron_job["spec"]["timeZone"] = "Europe/Berln".into();
    refused(&node.apply(&cron_job), &["spec.timeZone", "Europe/Berlin"]);
    let mut application = json!({"apiVersion": "krake.dev/v1", "kind": "Application",
        "metadata": {"name": "nightly"}, "spec": {"source": {"manifests": [cron_job]}}});
    refused(
        &node.apply(&application),
        &["spec.source.manifests[0].spec.timeZone"],
    );
    let spec = &mut application["spec"]["source"]["manifests"][0]["spec"];
    spec["timeZone"] = "Europe/Berlin".into();
    spec["jobTemplate"]["spec"]["template"]["spec"]["containers"][0]["imagePullPolicy"] = "".into();
    succeeded(&node.apply(&application));
}

#[test]
fn each_shown_field_of_each_kind_can_be_patched_and_sent_back() {
    let net = Testnet::small(&["--sites", "1"]);
    let (mut untried, node) = (create_all_kinds(&net), node(&net));
    a_label_is_added_beside_those_that_are_only_shown(node);
    untried.extend(["Application", "CustomResourceDefinition", "Site"].map(str::to_owned));
    let mut faults = Vec::new();
    for (kind, collection) in collections(node) {
        for object in items(&read(node, &collection)["items"]) {
            let name = object["metadata"]["name"].as_str().unwrap();
            faults.extend(round_trip(node, &format!("{collection}/{name}")));
            untried.remove(&kind);
        }
    }
    faults.retain(|fault| !fault.contains("is built in and cannot be changed"));
    assert!(faults.is_empty(), "{}", faults.join("\n"));
    assert_eq!(untried, BTreeSet::new());
    a_service_with_the_labels_of_a_pod_selects_it(node);
    a_schedule_is_checked_also_in_an_application(node);
}

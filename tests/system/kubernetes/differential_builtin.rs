//! Compares the built-in kinds of `crates/api/kube-kinds` with those of a real API server.
//!
//! Both get the objects of `builtin.yaml`, and then dry runs with changes of them. We check less
//! than a cluster, so there are two rules. A request that we refuse, the real server refuses too.
//! If both accept a request, they store the same object, but for [`ONLY_IN_CLUSTERS`]. For the
//! handwritten requests, which cover each of our checks, the refusals must be the same, too.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::collections::BTreeSet;
use std::sync::Arc;

use http::Method;
use krake_kube_api::{Admission, ApiError, Kind};
use krake_testnet::kube::RealCluster;
use krake_tests::differential::{Answer, Body, Edit, Request, Server};
use serde_json::{Value, json};

use crate::differential::{client, own};

const MERGE: &str = "application/merge-patch+json";
const STRATEGIC: &str = "application/strategic-merge-patch+json";
const APPLY: &str = "application/apply-patch+yaml";
/// The first container of a template.
const MAIN: &str = "/spec/template/spec/containers/0";

/// Fields that a cluster assigns, and its defaults that no client of ours needs.
const ONLY_IN_CLUSTERS: &[&str] = &[
    "clusterIP",
    "clusterIPs",
    "enableServiceLinks",
    "externalTrafficPolicy",
    "internalTrafficPolicy",
    "ipFamilies",
    "ipFamilyPolicy",
    "manualSelector",
    "metrics",
    "nodePort",
    "persistentVolumeClaimRetentionPolicy",
    "podReplacementPolicy",
    "preemptionPolicy",
    "priority",
    "qosClass",
    "serviceAccount",
    "serviceAccountName",
    "tolerations",
];

struct Checks;

#[async_trait::async_trait]
impl Admission for Checks {
    async fn admit(
        &self,
        kind: &Kind,
        old: Option<&Value>,
        object: &mut Value,
        _subresource: &str,
        _dry_run: bool,
    ) -> Result<(), ApiError> {
        krake_kube_kinds::admit(kind, old, object)?;
        if kind.kind == "Job" && old.is_none() {
            krake_kube_kinds::generate_job_labels(object);
        }
        Ok(())
    }
}

/// An object of `builtin.yaml`.
struct Sample {
    object: Value,
    collection: String,
    path: String,
}

impl Sample {
    fn all() -> Vec<Self> {
        let objects = krake_kube_api::service::body::parse_all(include_str!("builtin.yaml"));
        let sample = |object: Value| {
            let kind = krake_kube_kinds::find(object["kind"].as_str().unwrap()).unwrap();
            let root = if kind.group.is_empty() { "api" } else { "apis" };
            let (version, plural) = (kind.api_version(), &kind.plural);
            let collection = format!("/{root}/{version}/namespaces/default/{plural}");
            let name = object["metadata"]["name"].as_str().unwrap();
            let path = format!("{collection}/{name}");
            Self {
                object,
                collection,
                path,
            }
        };
        objects.unwrap().into_iter().map(sample).collect()
    }

    /// The object with one field set. Null stands for a missing field.
    fn with(&self, pointer: &str, value: &Value) -> Value {
        let mut object = self.object.clone();
        let (parent, key) = pointer.rsplit_once('/').unwrap();
        match object.pointer_mut(parent).unwrap() {
            Value::Array(items) => items[key.parse::<usize>().unwrap()] = value.clone(),
            map => map[key] = value.clone(),
        }
        object
    }

    fn create(&self, pointer: &str, value: &Value) -> Request {
        let mut object = self.with(pointer, value);
        if pointer != "/metadata/name" {
            object["metadata"]["name"] = "other".into();
        }
        write(Method::POST, &self.collection, "application/json", object)
    }

    fn apply(&self, pointer: &str, value: &Value) -> Request {
        let mut request = write(Method::PATCH, &self.path, APPLY, self.with(pointer, value));
        request.query.push(("force", "true".to_owned()));
        request
    }

    /// Replaces the stored object by itself with one field set.
    fn update(&self, pointer: &str, value: &Value) -> Request {
        Request {
            body: Body::Edited(vec![Edit::Set(pointer.to_owned(), value.clone())]),
            object: self.path.clone(),
            ..write(Method::PUT, &self.path, "application/json", Value::Null)
        }
    }
}

/// A dry run.
fn write(method: Method, path: &str, content_type: &'static str, body: Value) -> Request {
    let query = [
        ("dryRun", "All"),
        ("fieldManager", "test"),
        ("fieldValidation", "Strict"),
    ];
    Request {
        query: query.map(|(key, value)| (key, value.to_owned())).to_vec(),
        content_type,
        body: Body::Json(body),
        ..Request::new(method, path)
    }
}

/// The pointers to all values in an object, with values to put there.
fn mutations(value: &Value, pointer: &str, found: &mut Vec<(String, Value)>) {
    let others = match value {
        _ if ["/apiVersion", "/kind", "/metadata"].contains(&pointer) => return,
        Value::Object(map) => {
            for (key, inner) in map {
                mutations(inner, &format!("{pointer}/{key}"), found);
            }
            vec![Value::Null]
        }
        Value::Array(items) => {
            for (index, inner) in items.iter().enumerate() {
                mutations(inner, &format!("{pointer}/{index}"), found);
            }
            vec![json!([])]
        }
        Value::String(text) => vec![json!(""), format!("{text}2").into()],
        Value::Number(_) => vec![Value::Null, json!(0)],
        Value::Bool(flag) => vec![json!(!flag)],
        Value::Null => Vec::new(),
    };
    if !pointer.is_empty() {
        found.extend(others.into_iter().map(|other| (pointer.to_owned(), other)));
    }
}

/// New objects that we refuse: kind, pointer and value.
fn invalid() -> Value {
    let term = |operator: &str, values: &[&str]| json!({"key": "app", "operator": operator, "values": values});
    json!([
        ["Deployment", "/spec/replica", 1],
        ["Deployment", "/spec/replicas", "2"],
        ["Deployment", "/spec/replicas", -1],
        ["Deployment", "/spec/replicas", 3_000_000_000_u64],
        ["Deployment", "/spec/selector", null],
        ["Deployment", "/spec/selector", {}],
        ["Deployment", "/spec/selector/matchLabels/app", "other"],
        [
            "Deployment",
            "/spec/selector/matchExpressions/0",
            term("In", &[])
        ],
        [
            "Deployment",
            "/spec/selector/matchExpressions/0",
            term("Exists", &["a"])
        ],
        [
            "Deployment",
            "/spec/selector/matchExpressions/0",
            term("Like", &["a"])
        ],
        ["Deployment", "/spec/template/metadata/labels/more", "a b"],
        ["Deployment", "/spec/template/spec/containers", []],
        [
            "Deployment",
            "/spec/template/spec/initContainers/0/name",
            "main"
        ],
        ["Deployment", format!("{MAIN}/name"), "Main"],
        ["Deployment", format!("{MAIN}/image"), ""],
        ["Deployment", format!("{MAIN}/env/0/value"), true],
        [
            "Deployment",
            format!("{MAIN}/resources/requests/memory"),
            "1GB"
        ],
        ["Deployment", format!("{MAIN}/volumeMounts/0/name"), "other"],
        ["Deployment", "/spec/strategy/type", "Recreate"],
        ["StatefulSet", "/spec/updateStrategy", {"type": "OnDelete", "rollingUpdate": {}}],
        ["StatefulSet", "/metadata/name", "a.b"],
        ["Job", "/spec/template/spec/restartPolicy", null],
        ["CronJob", "/metadata/name", "a".repeat(53)],
        ["Service", "/metadata/name", "1st"],
        ["Service", "/spec/ports", []],
        ["Service", "/spec/selector/app", "a b"],
        ["ConfigMap", "/data/a b", "a"],
        ["Secret", "/data/a", "not base64"],
        ["Secret", "/stringData/..a", "a"],
        [
            "PodDisruptionBudget",
            "/spec/selector/matchLabels/app",
            "a b"
        ],
        ["NetworkPolicy", "/spec/podSelector/matchLabels/app", "a b"],
    ])
}

/// New Jobs and `CronJob`s that we refuse, in the form of [`invalid`].
fn invalid_jobs() -> Value {
    json!([
        ["Job", format!("{MAIN}/resources"), {"requests": {"cpu": 2}, "limits": {"cpu": 1}}],
        ["Job", format!("{MAIN}/resources"), {"requests": {"cpu": -1}}],
        ["Job", format!("{MAIN}/resources"), {"requests": {"example.org/gpu": 1}}],
        ["Job", "/spec/template/spec/activeDeadlineSeconds", 0],
        ["Job", "/spec/parallelism", -1],
        ["Job", "/spec/completionMode", "indexed"],
        ["Job", "/spec/backoffLimitPerIndex", 1],
        ["Job", "/spec/maxFailedIndexes", 1],
        ["Job", "/spec/managedBy", "queue"],
        ["Job", "/spec/podReplacementPolicy", "Never"],
        ["Job", "/spec/selector", {"matchLabels": {"app": "a"}}],
        ["Job", "/spec/successPolicy", {"rules": [{"succeededCount": 1}]}],
        ["Job", "/spec/podFailurePolicy", {"rules": [{"action": "FailIndex"}]}],
        ["Job", "/spec/podFailurePolicy", {"rules": [{"action": "Ignore",
            "onExitCodes": {"containerName": "b", "operator": "In", "values": [1, 0]}}]}],
        ["CronJob", "/spec/jobTemplate/spec/completionMode", "Indexed"],
        ["CronJob", "/spec/jobTemplate/spec/podFailurePolicy", {}],
        ["CronJob", "/spec/jobTemplate/spec/manualSelector", true],
        ["CronJob", "/spec/concurrencyPolicy", "Never"],
    ])
}

/// New objects with a wrong port, probe, word or schedule, in the form of [`invalid`].
fn invalid_values() -> Value {
    const PATH: &str = "/spec/rules/0/http/paths/0";
    json!([
        ["CronJob", "/spec/schedule", "0 25 * * *"],
        ["CronJob", "/spec/schedule", "0 0 2 * * *"],
        ["CronJob", "/spec/schedule", "0 0 * * 7"],
        ["CronJob", "/spec/schedule", "@every 1d"],
        ["CronJob", "/spec/schedule", "CRON_TZ=Europe/Berlin 0 2 * * *"],
        ["CronJob", "/spec/timeZone", "Europe/Berln"],
        ["CronJob", "/spec/timeZone", "europe/berlin"],
        ["CronJob", "/spec/timeZone", "Local"],
        ["Deployment", "/spec/strategy", {"type": "Rolling"}],
        ["Deployment", "/spec/template/spec/restartPolicy", "Never"],
        ["Deployment", format!("{MAIN}/imagePullPolicy"), "always"],
        ["Deployment", format!("{MAIN}/ports/0/containerPort"), 80_800],
        ["Deployment", format!("{MAIN}/ports/0/protocol"), "HTTP"],
        ["Deployment", format!("{MAIN}/ports/0/name"), "prometheus-metrics"],
        ["Deployment", format!("{MAIN}/env/1/value"), "b"],
        ["Deployment", format!("{MAIN}/readinessProbe"), {"periodSeconds": 1}],
        ["Deployment", format!("{MAIN}/readinessProbe/tcpSocket"), {"port": 80}],
        ["Pod", "/spec/restartPolicy", "never"],
        ["Service", "/spec/type", "Nodeport"],
        ["Service", "/spec/ports/0/port", 80_800],
        ["Service", "/spec/ports/0/name", null],
        ["Service", "/spec/ports/0/targetPort", "8080"],
        ["Service", "/spec/ports/1", {"name": "again", "port": 80}],
        ["Service", "/spec", {"ports": [{"port": 80, "nodePort": 30_001}]}],
        ["Deployment", format!("{MAIN}/readinessProbe/httpGet/port"), "80"],
        ["Deployment", format!("{MAIN}/livenessProbe"), {"tcpSocket": {"port": 80}, "successThreshold": 2}],
        ["Service", "/spec/ports/1/name", "http"],
        ["PodDisruptionBudget", "/spec/maxUnavailable", 1],
        ["PodDisruptionBudget", "/spec/minAvailable", "2"],
        ["PodDisruptionBudget", "/spec/minAvailable", "101%"],
        ["HorizontalPodAutoscaler", "/spec/minReplicas", 4],
        ["PersistentVolumeClaim", "/spec/accessModes", ["RWO"]],
        ["PersistentVolumeClaim", "/spec/accessModes", null],
        ["PersistentVolumeClaim", "/spec/resources", null],
        ["Ingress", format!("{PATH}/pathType"), null],
        ["Ingress", format!("{PATH}/path"), "api"],
    ])
}

/// Changes of immutable fields, in the form of [`invalid`].
fn immutable() -> Value {
    json!([
        ["Deployment", "/spec/selector/matchExpressions", []],
        ["DaemonSet", "/spec/selector/matchExpressions", [{"key": "app", "operator": "Exists"}]],
        ["StatefulSet", "/spec/serviceName", "other"],
        ["StatefulSet", "/spec/volumeClaimTemplates/0/spec/resources/requests/storage", "2Gi"],
        ["Job", "/spec/completions", 2],
        ["Job", "/spec/podFailurePolicy", {}],
        ["Job", "/spec/template/spec/containers/0/image", "other"],
        ["Pod", "/spec/containers/0/args", ["other"]],
        ["ConfigMap", "/data/a.txt", "b"],
        ["ConfigMap", "/immutable", false],
        ["Secret", "/type", "Opaque"],
        ["PersistentVolumeClaim", "/spec/storageClassName", "slow"],
        ["RoleBinding", "/roleRef/name", "other"],
    ])
}

/// Patches, and requests for the subresource `scale`.
fn patches(deployment: &str, budget: &str) -> Vec<Request> {
    let patch = |path: &str, media, body| write(Method::PATCH, path, media, body);
    let pod = |spec: Value| {
        patch(
            deployment,
            STRATEGIC,
            json!({"spec": {"template": {"spec": spec}}}),
        )
    };
    let scale = format!("{deployment}/scale");
    let whole = |metadata: Value, replicas: i64| {
        json!({"apiVersion": "autoscaling/v1", "kind": "Scale", "metadata": metadata,
            "spec": {"replicas": replicas}})
    };
    let put = |body| write(Method::PUT, &scale, "application/json", body);
    vec![
        pod(json!({"containers": [{"name": "side", "image": "side:1"}]})),
        pod(json!({"containers": [{"name": "main", "env": [{"name": "B"}, {"name": "C"}]}]})),
        pod(json!({"containers": [{"name": "main", "env": [{"name": "A", "$patch": "delete"}]}]})),
        pod(
            json!({"containers": [{"name": "main", "env": [{"name": "C"}],
            "$setElementOrder/env": [{"name": "B"}, {"name": "C"}]}]}),
        ),
        pod(
            json!({"volumes": [{"name": "files", "emptyDir": {}, "$retainKeys": ["name", "emptyDir"]}]}),
        ),
        patch(
            deployment,
            STRATEGIC,
            json!({"spec": {"strategy": {"type": "Recreate", "$retainKeys": ["type"]}}}),
        ),
        patch(
            budget,
            STRATEGIC,
            json!({"spec": {"selector": {"matchLabels": {"a": "b"}}}}),
        ),
        patch(deployment, MERGE, json!({"spec": {"replicas": "many"}})),
        Request::new(Method::GET, &scale),
        Request::new(Method::GET, format!("{deployment}2/scale")),
        patch(&scale, MERGE, json!({"spec": {"replicas": 0}})),
        patch(&scale, STRATEGIC, json!({"spec": {"replicas": 3}})),
        // Ansible sends this.
        patch(
            &scale,
            STRATEGIC,
            json!({"kind": "Deployment", "spec": {"replicas": 2}}),
        ),
        patch(&scale, STRATEGIC, json!({"spec": {"replicas": 3}})),
        patch(&scale, MERGE, json!({"spec": {"replicas": -1}})),
        patch(&scale, APPLY, whole(json!({"name": "web"}), 3)),
        put(whole(json!({"name": "web"}), 3)),
        put(whole(json!({"name": "other"}), 3)),
        put(whole(json!({"name": "web", "resourceVersion": "99999"}), 3)),
    ]
}

/// Collects the places at which two stored objects differ.
fn differences(real: &Value, own: &Value, path: &str, found: &mut Vec<String>) {
    match (real, own) {
        (Value::Object(real), Value::Object(own)) => {
            let keys: BTreeSet<&String> = real.keys().chain(own.keys()).collect();
            for key in keys {
                let of = |map: &serde_json::Map<_, _>| map.get(key).cloned().unwrap_or_default();
                if own.contains_key(key) || !ONLY_IN_CLUSTERS.contains(&key.as_str()) {
                    differences(&of(real), &of(own), &format!("{path}.{key}"), found);
                }
            }
        }
        (Value::Array(real), Value::Array(own)) if real.len() == own.len() => {
            for (index, (real, own)) in real.iter().zip(own).enumerate() {
                differences(real, own, &format!("{path}[{index}]"), found);
            }
        }
        _ if real == own => {}
        _ => found.push(format!("{path}: real {real}, own {own}")),
    }
}

/// What is compared of an object.
fn content(answer: &Answer) -> Value {
    let mut object = answer.body.clone();
    let kind = object["kind"].as_str().unwrap_or_default().to_owned();
    krake_kube_kinds::fill_cluster_defaults(&kind, &mut object);
    let metadata = object["metadata"].take();
    if kind == "Job" {
        object["metadata"] = json!({"labels": metadata["labels"]});
        // Each server gives a Job another UID, which its labels and its selector have.
        let uid = metadata["uid"].as_str().unwrap();
        return serde_json::from_str(&object.to_string().replace(uid, "UID")).unwrap();
    }
    object
}

/// Whether each field that we name is, or contains, one that the real server names.
fn names_the_same(real: &Answer, own: &Answer) -> bool {
    let fields = |answer: &Answer| -> Vec<String> {
        let causes = answer.body["details"]["causes"].as_array().cloned();
        let field = |cause: Value| cause["field"].as_str().unwrap_or_default().to_owned();
        causes.into_iter().flatten().map(field).collect()
    };
    let real = fields(real);
    let is_named = |own: &String| real.iter().any(|real| real.starts_with(own));
    own.code != 422 || fields(own).iter().all(is_named)
}

struct Pair {
    real: Server,
    own: Server,
    failures: Vec<String>,
}

impl Pair {
    /// Sends a request to both servers, and returns our status code. If `is_checked`, both must
    /// refuse it in the same way, or accept it.
    async fn compare(&mut self, request: &Request, what: &str, is_checked: bool) -> u16 {
        let (real, own) = tokio::join!(self.real.send(request), self.own.send(request));
        let (real, own) = (real.unwrap(), own.unwrap());
        let mut found = Vec::new();
        let agree = match (real.code < 300, own.code < 300) {
            (true, true) => {
                differences(&content(&real), &content(&own), "", &mut found);
                true
            }
            (true, false) => false,
            (false, _) => !is_checked || (real.code == own.code && names_the_same(&real, &own)),
        };
        if !agree {
            let said = |answer: &Answer| format!("{} {}", answer.code, answer.body["message"]);
            found.push(format!("real {}, own {}", said(&real), said(&own)));
        }
        if !found.is_empty() {
            let (method, path, found) = (&request.method, &request.path, found.join("\n  "));
            self.failures
                .push(format!("{method} {path} {what}\n  {found}"));
        }
        own.code
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn built_in_kinds_are_checked_and_stored_as_by_a_real_api_server() {
    let scratch = tempfile::tempdir().unwrap();
    let cluster = RealCluster::start_api_server(scratch.path(), "builtin")
        .await
        .unwrap();
    let mut pair = Pair {
        real: Server::new(client(&cluster).await),
        own: Server::new(own(krake_kube_kinds::all(), Arc::new(Checks)).await),
        failures: Vec::new(),
    };
    let samples = Sample::all();
    for sample in &samples {
        let mut request = write(Method::PATCH, &sample.path, APPLY, sample.object.clone());
        request.query.retain(|(key, _)| *key != "dryRun");
        assert_eq!(pair.compare(&request, "as it is", true).await, 201);
        pair.real.look(&sample.path).await.unwrap();
        pair.own.look(&sample.path).await.unwrap();
        let mut changes = Vec::new();
        mutations(&sample.object, "", &mut changes);
        for (pointer, value) in &changes {
            for request in [Sample::create, Sample::apply].map(|make| make(sample, pointer, value))
            {
                pair.compare(&request, &format!("{pointer} = {value}"), false)
                    .await;
            }
        }
    }
    let sample = |kind: &str| samples.iter().find(|s| s.object["kind"] == kind).unwrap();
    let create: fn(&Sample, &str, &Value) -> Request = Sample::create;
    for (cases, make) in [
        (invalid(), create),
        (invalid_jobs(), create),
        (invalid_values(), create),
        (immutable(), Sample::update),
    ] {
        for case in cases.as_array().unwrap() {
            let (kind, pointer) = (case[0].as_str().unwrap(), case[1].as_str().unwrap());
            let request = make(sample(kind), pointer, &case[2]);
            let code = pair.compare(&request, &case.to_string(), true).await;
            assert!(code >= 400, "{case} is accepted");
        }
    }
    for request in patches(
        &sample("Deployment").path,
        &sample("PodDisruptionBudget").path,
    ) {
        pair.compare(&request, &request.to_string(), true).await;
    }
    cluster.stop().await;
    assert!(pair.failures.is_empty(), "{}", pair.failures.join("\n"));
}

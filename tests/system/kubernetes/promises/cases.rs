//! The workloads. Each case has a namespace, so it moves or stays by itself.

use serde_json::{Value, json};

/// The label that names the workload of a pod.
pub(super) const WORKLOAD: &str = "workload";
/// The CronJob. The names of its Jobs end with their scheduled times.
pub(super) const CRON_JOB: &str = "tick";
/// The Deployment with `Recreate`.
pub(super) const RECREATED: &str = "single";
/// The case that the federation gets as one Application of that name, and not as plain objects.
pub(super) const APPLICATION: &str = "seeded";
/// The cases that get a `migration.strategy`.
pub(super) const STRATEGIES: [(&str, &str); 2] = [("canary", "surge"), ("on-delete", "recreate")];

/// The containers of a version.
pub(super) fn containers(version: u32) -> Value {
    json!([{"name": "c", "image": format!("example.org/app:{version}"),
        "resources": {"requests": {"cpu": "10m", "memory": "16Mi"}}}])
}

fn template(name: &str, restart: &str) -> Value {
    json!({"metadata": {"labels": {WORKLOAD: name}},
        "spec": {"restartPolicy": restart, "containers": containers(1)}})
}

fn object(version: &str, kind: &str, name: &str, spec: Value) -> Value {
    json!({"apiVersion": version, "kind": kind, "metadata": {"name": name}, "spec": spec})
}

fn workload(kind: &str, name: &str, mut spec: Value) -> Value {
    spec["selector"] = json!({"matchLabels": {WORKLOAD: name}});
    spec["template"] = template(name, "Always");
    object("apps/v1", kind, name, spec)
}

fn server() -> Value {
    workload("Deployment", "server", json!({"replicas": 1}))
}

fn job(name: &str, is_suspended: bool) -> Value {
    let spec = json!({"suspend": is_suspended, "template": template(name, "Never")});
    object("batch/v1", "Job", name, spec)
}

fn pod(name: &str, restart: &str) -> Value {
    let mut pod = object("v1", "Pod", name, template(name, restart)["spec"].take());
    pod["metadata"]["labels"] = json!({WORKLOAD: name});
    pod
}

fn tied(mut job: Value) -> Value {
    job["metadata"]["annotations"] = json!({krake_model::keys::WITH_NAMESPACE: "true"});
    job
}

/// The name and the first objects of each case.
pub(super) fn all() -> Vec<(&'static str, Vec<Value>)> {
    let deployment = |name, spec| vec![workload("Deployment", name, spec)];
    let set = |name, spec| vec![workload("StatefulSet", name, spec)];
    let recreate = json!({"replicas": 1, "strategy": {"type": "Recreate"}});
    let on_delete = json!({"replicas": 2, "updateStrategy": {"type": "OnDelete"}});
    let daemon = json!({"updateStrategy": {"type": "OnDelete"}});
    let each_minute = json!({"schedule": "* * * * *", "concurrencyPolicy": "Forbid",
        "suspend": false, "jobTemplate": {"spec": {"template": template(CRON_JOB, "Never")}}});
    let cron_job = object("batch/v1", "CronJob", CRON_JOB, each_minute);
    let budget = json!({"maxUnavailable": 0, "selector": {"matchLabels": {WORKLOAD: "server"}}});
    let budget = object("policy/v1", "PodDisruptionBudget", "server", budget);
    let mut unsafe_to_evict = server();
    unsafe_to_evict["spec"]["template"]["metadata"]["annotations"] =
        json!({"cluster-autoscaler.kubernetes.io/safe-to-evict": "false"});
    let service = json!({"selector": {WORKLOAD: "server"}, "ports": [{"port": 80}]});
    let service = object("v1", "Service", "server", service);
    let jobs = vec![server(), tied(job("tied", true)), job("alone", true)];
    let pods = vec![pod("bare", "Always"), tied(pod("once", "Never"))];
    vec![
        ("paused", deployment("web", json!({"replicas": 2}))),
        ("recreate", deployment(RECREATED, recreate)),
        ("ordered", set("leader", json!({"replicas": 1}))),
        ("canary", set("broker", json!({"replicas": 3}))),
        ("on-delete", set("store", on_delete)),
        ("daemon", vec![workload("DaemonSet", "agent", daemon)]),
        ("jobs", jobs),
        ("cron", vec![server(), cron_job]),
        ("pods", pods),
        ("endless", vec![pod("endless", "Never")]),
        ("budget", vec![server(), budget]),
        ("annotated", vec![unsafe_to_evict]),
        (APPLICATION, vec![server(), service, job("seed", false)]),
    ]
}

/// The names of all cases.
pub(super) fn names() -> Vec<&'static str> {
    all().into_iter().map(|(name, _)| name).collect()
}

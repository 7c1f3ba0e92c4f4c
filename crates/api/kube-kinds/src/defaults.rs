//! The defaults of built-in kinds.
//!
//! Only those that clients read are stored. The others would take room, and would stand in the way
//! of a cluster that chooses differently.

use base64::Engine as _;
use krake_kube_api::{ApiError, Kind, types};
use serde_json::{Value, json};

use crate::object::{items_mut, list, pod_spec_at, remove, text};

/// Gives a map each field of `defaults` that it lacks.
fn add(map: &mut Value, defaults: &Value) {
    if map.is_null() {
        *map = json!({});
    }
    if let (Some(map), Some(defaults)) = (map.as_object_mut(), defaults.as_object()) {
        for (field, value) in defaults {
            map.entry(field).or_insert_with(|| value.clone());
        }
    }
}

/// Like [`add`], for the map at a pointer if there is one.
fn add_at(value: &mut Value, pointer: &str, defaults: &Value) {
    if let Some(map) = value.pointer_mut(pointer) {
        add(map, defaults);
    }
}

/// Fills in the defaults that clients read.
pub(crate) fn fill(kind: &str, object: &mut Value) {
    let fill_spec: fn(&mut Value) = match kind {
        "Secret" => return secret(object),
        "RoleBinding" | "ClusterRoleBinding" => return binding(object),
        "Deployment" => deployment,
        "StatefulSet" => stateful_set,
        "DaemonSet" => daemon_set,
        "ReplicaSet" => |spec| add(spec, &json!({"replicas": 1})),
        "Job" => job,
        "CronJob" => cron_job,
        "Pod" => |spec| add(spec, &json!({"restartPolicy": "Always"})),
        "Service" => service,
        "HorizontalPodAutoscaler" => |spec| add(spec, &json!({"minReplicas": 1})),
        "NetworkPolicy" => network_policy,
        _ => return,
    };
    fill_spec(&mut object["spec"]);
}

/// Gives a new object its first status. Clients expect its counts even before they are known.
pub(crate) fn fill_status(kind: &Kind, object: &mut Value) -> Result<(), ApiError> {
    if matches!(kind.kind.as_str(), "Pod" | "PersistentVolumeClaim") {
        object["status"] = json!({"phase": "Pending"});
    }
    let schema = kind.schema.as_ref();
    schema.map_or(Ok(()), |schema| types::normalize(schema, object, "status"))
}

fn rolling(strategy: &mut Value, defaults: &Value) {
    add(strategy, &json!({"type": "RollingUpdate"}));
    if strategy["type"] == "RollingUpdate" {
        add(&mut strategy["rollingUpdate"], defaults);
    }
}

fn deployment(spec: &mut Value) {
    let own = json!({"replicas": 1, "revisionHistoryLimit": 10, "progressDeadlineSeconds": 600});
    add(spec, &own);
    let steps = json!({"maxSurge": "25%", "maxUnavailable": "25%"});
    rolling(&mut spec["strategy"], &steps);
}

fn stateful_set(spec: &mut Value) {
    let own =
        json!({"replicas": 1, "revisionHistoryLimit": 10, "podManagementPolicy": "OrderedReady"});
    add(spec, &own);
    let strategy = &mut spec["updateStrategy"];
    // A strategy that names only its type gets no partition.
    if strategy.get("type").is_none() || strategy.get("rollingUpdate").is_some() {
        rolling(strategy, &json!({"partition": 0}));
    }
}

fn daemon_set(spec: &mut Value) {
    add(spec, &json!({"revisionHistoryLimit": 10}));
    let steps = json!({"maxSurge": 0, "maxUnavailable": 1});
    rolling(&mut spec["updateStrategy"], &steps);
}

fn job(spec: &mut Value) {
    if spec.get("parallelism").is_none() {
        add(spec, &json!({"completions": 1, "parallelism": 1}));
    }
    let retries = spec.get("backoffLimitPerIndex").map_or(6, |_| i32::MAX);
    let own = json!({"backoffLimit": retries, "completionMode": "NonIndexed", "suspend": false});
    add(spec, &own);
}

fn cron_job(spec: &mut Value) {
    let own = json!({"concurrencyPolicy": "Allow", "suspend": false,
        "successfulJobsHistoryLimit": 3, "failedJobsHistoryLimit": 1});
    add(spec, &own);
}

fn service(spec: &mut Value) {
    add(
        spec,
        &json!({"type": "ClusterIP", "sessionAffinity": "None"}),
    );
    for port in items_mut(spec, "/ports") {
        let target = &port["targetPort"];
        if target.is_null() || target == 0 || target == "" {
            port["targetPort"] = port["port"].clone();
        }
    }
}

fn network_policy(spec: &mut Value) {
    let types = if list(spec, "/egress").is_empty() {
        json!(["Ingress"])
    } else {
        json!(["Ingress", "Egress"])
    };
    add(spec, &json!({"policyTypes": types}));
    for direction in ["/ingress", "/egress"] {
        for port in items_mut(spec, direction).flat_map(|rule| items_mut(rule, "/ports")) {
            add(port, &json!({"protocol": "TCP"}));
        }
    }
}

fn secret(object: &mut Value) {
    add(object, &json!({"type": "Opaque"}));
    if let Some(Value::Object(plain)) = remove(object, "stringData") {
        for (key, value) in plain {
            let bytes = value.as_str().unwrap_or_default();
            let encoded = base64::engine::general_purpose::STANDARD.encode(bytes);
            object["data"][key] = encoded.into();
        }
    }
}

fn binding(object: &mut Value) {
    const GROUP: &str = "rbac.authorization.k8s.io";
    if text(object, "/roleRef/apiGroup").is_empty() {
        object["roleRef"]["apiGroup"] = GROUP.into();
    }
    for subject in items_mut(object, "/subjects") {
        if subject["kind"] != "ServiceAccount" {
            add(subject, &json!({"apiGroup": GROUP}));
        }
    }
}

/// Fills in the defaults that a cluster gives pods, Jobs and claims, and that
/// [`admit`](crate::admit) does not store.
pub fn fill_cluster_defaults(kind: &str, object: &mut Value) {
    if let Some(spec) = pod_spec_at(kind).and_then(|at| object.pointer_mut(at)) {
        pod(spec);
    }
    let claim = json!({"volumeMode": "Filesystem"});
    match kind {
        "PersistentVolumeClaim" => add_at(object, "/spec", &claim),
        "Job" => {
            let rules = items_mut(object, "/spec/podFailurePolicy/rules");
            for pattern in rules.flat_map(|rule| items_mut(rule, "/onPodConditions")) {
                if text(pattern, "/status").is_empty() {
                    pattern["status"] = "True".into();
                }
            }
        }
        "StatefulSet" => {
            for template in items_mut(object, "/spec/volumeClaimTemplates") {
                template["apiVersion"] = "v1".into();
                template["kind"] = "PersistentVolumeClaim".into();
                add(&mut template["spec"], &claim);
                add(&mut template["status"], &json!({"phase": "Pending"}));
            }
        }
        _ => {}
    }
}

fn pod(spec: &mut Value) {
    let own = json!({"restartPolicy": "Always", "terminationGracePeriodSeconds": 30,
        "dnsPolicy": "ClusterFirst", "schedulerName": "default-scheduler", "securityContext": {}});
    add(spec, &own);
    for containers in ["/containers", "/initContainers"] {
        items_mut(spec, containers).for_each(container);
    }
    for volume in items_mut(spec, "/volumes") {
        if volume.as_object().is_some_and(|fields| fields.len() == 1) {
            volume["emptyDir"] = json!({});
        }
        for source in ["/configMap", "/secret", "/downwardAPI", "/projected"] {
            add_at(volume, source, &json!({"defaultMode": 0o644}));
        }
    }
}

fn container(container: &mut Value) {
    let image = text(container, "/image");
    let (name, digest) = image.split_once('@').unwrap_or((image, ""));
    let last = name.rsplit('/').next().unwrap_or_default();
    let is_latest = match last.split_once(':') {
        Some((_, tag)) => tag == "latest",
        None => digest.is_empty(),
    };
    let pull = if is_latest { "Always" } else { "IfNotPresent" };
    let own = json!({"imagePullPolicy": pull, "terminationMessagePath": "/dev/termination-log",
        "terminationMessagePolicy": "File"});
    add(container, &own);
    let times = json!({"timeoutSeconds": 1, "periodSeconds": 10, "successThreshold": 1,
        "failureThreshold": 3});
    let request = json!({"path": "/", "scheme": "HTTP"});
    for probe in ["/livenessProbe", "/readinessProbe", "/startupProbe"] {
        add_at(container, probe, &times);
        add_at(container, &format!("{probe}/httpGet"), &request);
    }
    for variable in items_mut(container, "/env") {
        add_at(
            variable,
            "/valueFrom/fieldRef",
            &json!({"apiVersion": "v1"}),
        );
    }
}

//! The columns of `kubectl get` for built-in kinds (after `pkg/printers/internalversion`).

use krake_kube_api::Column;
use serde_json::Value;

use crate::object::{is_dying, is_true, list, number, text};

fn age() -> Column {
    Column::new("Age", ".metadata.creationTimestamp", "Its age.").date()
}

/// The columns of a kind that has none of its own.
pub fn age_only() -> Vec<Column> {
    vec![age()]
}

fn integer(name: &str, path: &str) -> Column {
    Column {
        kind: "integer".to_owned(),
        ..Column::new(name, path, "A count.")
    }
}

fn count(name: &str, compute: fn(&Value) -> Value) -> Column {
    Column {
        kind: "integer".to_owned(),
        ..Column::computed(name, "A count.", compute)
    }
}

macro_rules! counts {
    ($($function:ident: $pointer:literal or $default:literal;)*) => {
        $(fn $function(object: &Value) -> Value {
            number(object, $pointer).unwrap_or($default).into()
        })*
    };
}

counts! {
    updated_replicas: "/status/updatedReplicas" or 0;
    available_replicas: "/status/availableReplicas" or 0;
    status_replicas: "/status/replicas" or 0;
    ready_replicas: "/status/readyReplicas" or 0;
    spec_replicas: "/spec/replicas" or 1;
    desired_scheduled: "/status/desiredNumberScheduled" or 0;
    current_scheduled: "/status/currentNumberScheduled" or 0;
    number_ready: "/status/numberReady" or 0;
    updated_scheduled: "/status/updatedNumberScheduled" or 0;
    number_available: "/status/numberAvailable" or 0;
}

fn of(have: i64, want: i64) -> Value {
    format!("{have}/{want}").into()
}

fn or_none(text: &str) -> Value {
    if text.is_empty() { "<none>" } else { text }.into()
}

pub(crate) fn namespace() -> Vec<Column> {
    vec![Column::new("Status", ".status.phase", "Its phase."), age()]
}

pub(crate) fn node() -> Vec<Column> {
    let status = |node: &Value| {
        let ready = is_true(node, "Ready");
        let word = if ready { "Ready" } else { "NotReady" };
        if node["spec"]["unschedulable"].as_bool() == Some(true) {
            return format!("{word},SchedulingDisabled").into();
        }
        word.into()
    };
    vec![
        Column::computed("Status", "Whether it is ready.", status),
        Column::computed("Roles", "Its roles.", |_| "<none>".into()),
        age(),
        Column::new(
            "Version",
            ".status.nodeInfo.kubeletVersion",
            "Its kubelet's version.",
        ),
    ]
}

fn pod_ready(pod: &Value) -> Value {
    let statuses = list(pod, "/status/containerStatuses");
    let ready = statuses
        .iter()
        .filter(|status| status.get("ready").and_then(Value::as_bool) == Some(true))
        .count();
    of(ready as i64, list(pod, "/spec/containers").len() as i64)
}

fn pod_status(pod: &Value) -> Value {
    if is_dying(pod) {
        return "Terminating".into();
    }
    let reason = list(pod, "/status/containerStatuses")
        .iter()
        .flat_map(|status| {
            [
                text(status, "/state/waiting/reason"),
                text(status, "/state/terminated/reason"),
            ]
        })
        .find(|reason| !reason.is_empty());
    reason.unwrap_or(text(pod, "/status/phase")).into()
}

fn pod_restarts(pod: &Value) -> Value {
    let restarts: i64 = list(pod, "/status/containerStatuses")
        .iter()
        .filter_map(|status| number(status, "/restartCount"))
        .sum();
    restarts.into()
}

pub(crate) fn pod() -> Vec<Column> {
    vec![
        Column::computed("Ready", "Containers that are ready.", pod_ready),
        Column::computed("Status", "What it does.", pod_status),
        count("Restarts", pod_restarts),
        age(),
        Column::computed("IP", "Its address.", |pod| {
            or_none(text(pod, "/status/podIP"))
        })
        .wide(),
        Column::computed("Node", "Where it runs.", |pod| {
            or_none(text(pod, "/spec/nodeName"))
        })
        .wide(),
    ]
}

fn ports(service: &Value) -> Value {
    let ports: Vec<String> = list(service, "/spec/ports")
        .iter()
        .map(|port| {
            let number_of = |pointer| number(port, pointer).unwrap_or(0);
            let (own, outside) = (number_of("/port"), number_of("/nodePort"));
            let protocol = text(port, "/protocol");
            if outside == 0 {
                format!("{own}/{protocol}")
            } else {
                format!("{own}:{outside}/{protocol}")
            }
        })
        .collect();
    or_none(&ports.join(","))
}

/// The addresses and host names of a load balancer.
fn balancer(object: &Value) -> String {
    let entries = list(object, "/status/loadBalancer/ingress").iter();
    let addresses = entries.filter_map(|entry| entry["ip"].as_str().or(entry["hostname"].as_str()));
    addresses.collect::<Vec<_>>().join(",")
}

/// A map of labels as `a=b,c=d`.
fn pairs(labels: &Value) -> Value {
    let pairs = labels.as_object().into_iter().flatten();
    let pairs = pairs.map(|(key, value)| format!("{key}={}", value.as_str().unwrap_or_default()));
    or_none(&pairs.collect::<Vec<_>>().join(","))
}

fn external(service: &Value) -> Value {
    match text(service, "/spec/type") {
        "LoadBalancer" if balancer(service).is_empty() => "<pending>".into(),
        "LoadBalancer" => balancer(service).into(),
        "ExternalName" => text(service, "/spec/externalName").into(),
        _ => "<none>".into(),
    }
}

pub(crate) fn service() -> Vec<Column> {
    vec![
        Column::new("Type", ".spec.type", "Its type."),
        Column::computed("Cluster-IP", "Its address.", |service| {
            or_none(text(service, "/spec/clusterIP"))
        }),
        Column::computed("External-IP", "Its address outside.", external),
        Column::computed("Port(s)", "Its ports.", ports),
        age(),
        Column::computed("Selector", "Its pods.", |service| {
            pairs(&service["spec"]["selector"])
        })
        .wide(),
    ]
}

fn entries(object: &Value) -> Value {
    let of = |field: &str| {
        let map = object.get(field).and_then(Value::as_object);
        map.map_or(0, serde_json::Map::len)
    };
    (of("data") + of("binaryData")).into()
}

pub(crate) fn config_map() -> Vec<Column> {
    vec![count("Data", entries), age()]
}

pub(crate) fn secret() -> Vec<Column> {
    vec![
        Column::new("Type", ".type", "Its type."),
        count("Data", entries),
        age(),
    ]
}

fn access_modes(claim: &Value) -> Value {
    let modes = list(claim, "/status/accessModes").iter();
    let short = modes.filter_map(Value::as_str).map(|mode| match mode {
        "ReadWriteOnce" => "RWO",
        "ReadOnlyMany" => "ROX",
        "ReadWriteMany" => "RWX",
        "ReadWriteOncePod" => "RWOP",
        other => other,
    });
    short.collect::<Vec<_>>().join(",").into()
}

pub(crate) fn claim() -> Vec<Column> {
    vec![
        Column::computed("Status", "Its phase.", |claim| {
            let phase = text(claim, "/status/phase");
            if is_dying(claim) {
                "Terminating"
            } else {
                phase
            }
            .into()
        }),
        Column::new("Volume", ".spec.volumeName", "Its volume."),
        Column::new("Capacity", ".status.capacity.storage", "Its size."),
        Column::computed("Access Modes", "How it is used.", access_modes),
        Column::new("StorageClass", ".spec.storageClassName", "Its class."),
        age(),
    ]
}

pub(crate) fn event() -> Vec<Column> {
    vec![
        Column::new("Last Seen", ".lastTimestamp", "When it was seen.").date(),
        Column::new("Type", ".type", "Normal or Warning."),
        Column::new("Reason", ".reason", "One word."),
        Column::computed("Object", "What it is about.", |event| {
            let kind = text(event, "/involvedObject/kind").to_ascii_lowercase();
            format!("{kind}/{}", text(event, "/involvedObject/name")).into()
        }),
        Column::new("Message", ".message", "What happened."),
    ]
}

pub(crate) fn endpoints() -> Vec<Column> {
    let addresses = |endpoints: &Value| {
        let mut found = Vec::new();
        for subset in list(endpoints, "/subsets") {
            for address in list(subset, "/addresses") {
                for port in list(subset, "/ports") {
                    let port = number(port, "/port").unwrap_or(0);
                    found.push(format!("{}:{port}", text(address, "/ip")));
                }
            }
        }
        or_none(&found.join(","))
    };
    vec![
        Column::computed("Endpoints", "Addresses.", addresses),
        age(),
    ]
}

fn replicas_ready(object: &Value) -> Value {
    let wanted = number(object, "/spec/replicas").unwrap_or(1);
    of(number(object, "/status/readyReplicas").unwrap_or(0), wanted)
}

pub(crate) fn deployment() -> Vec<Column> {
    vec![
        Column::computed("Ready", "Ready and wanted pods.", replicas_ready),
        count("Up-to-date", updated_replicas),
        count("Available", available_replicas),
        age(),
        Column::new(
            "Containers",
            ".spec.template.spec.containers[*].name",
            "Names.",
        )
        .wide(),
        Column::new(
            "Images",
            ".spec.template.spec.containers[*].image",
            "Images.",
        )
        .wide(),
    ]
}

pub(crate) fn replica_set() -> Vec<Column> {
    vec![
        count("Desired", spec_replicas),
        count("Current", status_replicas),
        count("Ready", ready_replicas),
        age(),
    ]
}

pub(crate) fn stateful_set() -> Vec<Column> {
    vec![
        Column::computed("Ready", "Ready and wanted pods.", replicas_ready),
        age(),
    ]
}

pub(crate) fn daemon_set() -> Vec<Column> {
    vec![
        count("Desired", desired_scheduled),
        count("Current", current_scheduled),
        count("Ready", number_ready),
        count("Up-to-date", updated_scheduled),
        count("Available", number_available),
        Column::computed("Node Selector", "Which nodes.", |object| {
            pairs(&object["spec"]["template"]["spec"]["nodeSelector"])
        }),
        age(),
    ]
}

pub(crate) fn job() -> Vec<Column> {
    let status = |job: &Value| {
        let has = |pointer| number(job, pointer).is_some_and(|pods| pods > 0);
        // Kueue resumes such a Job at its site, and the stored spec stays as it was written.
        let is_queued = job["metadata"]["labels"]["kueue.x-k8s.io/queue-name"].is_string();
        let word = match ["Complete", "Failed"]
            .into_iter()
            .find(|end| is_true(job, end))
        {
            Some(end) => end,
            // The run of a CronJob is shown as its cluster has it.
            None if job["metadata"]["labels"]["krake.dev/waiting"] == "true"
                && job["spec"]["suspend"] == true =>
            {
                "Waiting"
            }
            None if job["spec"]["suspend"] == true && !is_queued => "Suspended",
            // Its site has stopped it.
            None if is_true(job, "Suspended") => "Waiting",
            None if has("/status/ready") || has("/status/succeeded") && has("/status/active") => {
                "Running"
            }
            None => "Waiting",
        };
        word.into()
    };
    let completions = |job: &Value| {
        let wanted = number(job, "/spec/completions").unwrap_or(1);
        of(number(job, "/status/succeeded").unwrap_or(0), wanted)
    };
    vec![
        Column::computed("Status", "How it is.", status),
        Column::computed("Completions", "Done and wanted.", completions),
        age(),
        Column {
            priority: 1,
            ..Column::computed("Site", "Where it runs, or has run.", |job| {
                or_none(match text(job, "/metadata/annotations/krake.dev~1sites") {
                    "" => text(job, "/metadata/labels/krake.dev~1site"),
                    of_array => of_array,
                })
            })
        },
    ]
}

pub(crate) fn cron_job() -> Vec<Column> {
    vec![
        Column::new("Schedule", ".spec.schedule", "When."),
        Column {
            kind: "boolean".to_owned(),
            ..Column::new("Suspend", ".spec.suspend", "Whether it rests.")
        },
        Column::new("Last Schedule", ".status.lastScheduleTime", "Last time.").date(),
        age(),
    ]
}

pub(crate) fn ingress() -> Vec<Column> {
    vec![
        Column::computed("Class", "Its class.", |ingress| {
            or_none(text(ingress, "/spec/ingressClassName"))
        }),
        Column::computed("Hosts", "Host names.", |ingress| {
            let hosts: Vec<&str> = list(ingress, "/spec/rules")
                .iter()
                .map(|rule| text(rule, "/host"))
                .filter(|host| !host.is_empty())
                .collect();
            if hosts.is_empty() {
                "*".into()
            } else {
                hosts.join(",").into()
            }
        }),
        Column::computed("Address", "Address.", |ingress| balancer(ingress).into()),
        Column::computed("Ports", "Ports.", |ingress| {
            if list(ingress, "/spec/tls").is_empty() {
                "80".into()
            } else {
                "80, 443".into()
            }
        }),
        age(),
    ]
}

pub(crate) fn budget() -> Vec<Column> {
    vec![
        Column::new("Min Available", ".spec.minAvailable", "Least pods."),
        Column::new("Max Unavailable", ".spec.maxUnavailable", "Most away."),
        integer("Allowed Disruptions", ".status.disruptionsAllowed"),
        age(),
    ]
}

pub(crate) fn autoscaler() -> Vec<Column> {
    vec![
        Column::computed("Reference", "What it scales.", |object| {
            let target =
                |field: &str| text(object, &format!("/spec/scaleTargetRef/{field}")).to_owned();
            format!("{}/{}", target("kind"), target("name")).into()
        }),
        integer("Minpods", ".spec.minReplicas"),
        integer("Maxpods", ".spec.maxReplicas"),
        integer("Replicas", ".status.currentReplicas"),
        age(),
    ]
}

pub(crate) fn revision() -> Vec<Column> {
    vec![
        Column::computed("Controller", "Its owner.", |revision| {
            let owner = &revision["metadata"]["ownerReferences"][0];
            let kind = text(owner, "/kind").to_ascii_lowercase();
            format!("{kind}.apps/{}", text(owner, "/name")).into()
        }),
        integer("Revision", ".revision"),
        age(),
    ]
}

pub(crate) fn lease() -> Vec<Column> {
    vec![
        Column::new("Holder", ".spec.holderIdentity", "Who has it."),
        age(),
    ]
}

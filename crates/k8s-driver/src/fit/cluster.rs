//! What a cluster has: its machines, and the pods that exist.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::PodAffinityTerm;
use krake_model::Viewed as _;
use krake_workload::list;
use krake_workload::requests::is_sidecar;
use kube::api::DynamicObject;
use serde::Deserialize;
use serde_json::Value;

use super::amounts::{Amounts, offered, requests};
use super::devices::Devices;
use super::growth::Growth;
use super::pods::Pods;
use super::selector::{Labels, Near};
use crate::trouble::{self, Trouble};

/// Labels that differ between all pods of an object. Without them, these pods share one
/// [`Footprint`].
const OWN_LABELS: [&str; 3] = [
    "apps.kubernetes.io/pod-index",
    "batch.kubernetes.io/job-completion-index",
    "statefulset.kubernetes.io/pod-name",
];

/// The labels with which GPU operators and clouds name the model of a machine's GPUs.
const GPU_MODELS: [&str; 5] = [
    "nvidia.com/gpu.product",
    "gpu.intel.com/product",
    "cloud.google.com/gke-accelerator",
    "karpenter.k8s.aws/instance-gpu-name",
    "accelerator",
];

/// The label with the JobSet of a pod. Its owner is one of that JobSet's Jobs.
pub(crate) const JOB_SET_NAME: &str = "jobset.sigs.k8s.io/jobset-name";

/// Taints of machines that run the cluster itself (kubernetes.io, "Well-Known Labels, Annotations
/// and Taints").
const CONTROL_PLANE: [&str; 2] = [
    "node-role.kubernetes.io/control-plane",
    "node-role.kubernetes.io/master",
];
/// Kubernetes adds this taint to a cordoned machine.
pub(super) const CORDONED: &str = "node.kubernetes.io/unschedulable";
/// Pods without a toleration for a taint with this effect are not placed on the machine.
pub(super) const NO_SCHEDULE: &str = "NoSchedule";
/// As [`NO_SCHEDULE`]. Pods that run there already must leave.
pub(super) const NO_EXECUTE: &str = "NoExecute";

/// A taint that keeps pods off a machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Taint {
    pub(super) key: String,
    pub(super) value: String,
    pub(super) effect: String,
}

impl std::fmt::Display for Taint {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.value.as_str() {
            "" => f.write_str(&self.key),
            value => write!(f, "{}={value}", self.key),
        }
    }
}

/// A machine of a cluster: a Kubernetes Node.
#[derive(Debug, Clone)]
pub struct Machine {
    pub(super) name: String,
    pub(super) labels: Labels,
    /// Only those that keep pods off.
    pub(super) taints: Vec<Taint>,
    pub(super) ready: bool,
    pub(super) offers: Amounts,
    address: Option<String>,
}

fn text<'a>(value: &'a Value, key: &str) -> &'a str {
    value.get(key).and_then(Value::as_str).unwrap_or_default()
}

impl Machine {
    /// Reads a Node.
    pub fn read(node: &DynamicObject) -> Self {
        let data = &node.data;
        let taints = data["spec"]["taints"].as_array();
        let taints = taints.into_iter().flatten().map(|taint| Taint {
            key: text(taint, "key").to_owned(),
            value: text(taint, "value").to_owned(),
            effect: text(taint, "effect").to_owned(),
        });
        let mut taints: Vec<Taint> = taints
            .filter(|taint| matches!(taint.effect.as_str(), NO_SCHEDULE | NO_EXECUTE))
            .collect();
        // The taint follows a moment later, and the scheduler looks at both.
        let is_cordoned = data.pointer("/spec/unschedulable") == Some(&Value::Bool(true));
        if is_cordoned && taints.iter().all(|taint| taint.key != CORDONED) {
            taints.push(Taint {
                key: CORDONED.to_owned(),
                value: String::new(),
                effect: NO_SCHEDULE.to_owned(),
            });
        }
        let mut conditions = data.view().conditions().iter();
        Self {
            name: node.metadata.name.clone().unwrap_or_default(),
            labels: node.metadata.labels.clone().unwrap_or_default(),
            taints,
            ready: conditions
                .any(|one| text(one, "type") == "Ready" && text(one, "status") == "True"),
            offers: offered(data.pointer("/status/allocatable")),
            address: address(data),
        }
    }

    /// A machine that does not exist yet.
    pub(super) const fn future(name: String, labels: Labels, offers: Amounts) -> Self {
        Self {
            name,
            labels,
            taints: Vec::new(),
            ready: true,
            offers,
            address: None,
        }
    }

    /// Whether ordinary pods can run on it. Taints that an operator has set are for pods that
    /// tolerate them, so such a machine counts.
    pub fn is_open(&self) -> bool {
        let is_for_none = |taint: &Taint| {
            CONTROL_PLANE.contains(&taint.key.as_str())
                || taint.key.starts_with("node.kubernetes.io/")
        };
        self.ready && !self.taints.iter().any(is_for_none)
    }

    /// The model of one of its devices, by its labels.
    pub(crate) fn model_of(&self, resource: &str) -> Option<&str> {
        let own = [".product", ".product-name"].map(|end| format!("{resource}{end}"));
        let is_gpu = resource.contains("gpu") || resource.contains("/mig-");
        let others = GPU_MODELS.into_iter().filter(|_| is_gpu);
        let mut keys = own.iter().map(String::as_str).chain(others);
        keys.find_map(|key| self.labels.get(key))
            .map(String::as_str)
    }

    /// The address at which it can be reached: the external one, or else the internal one.
    pub fn address(&self) -> Option<&str> {
        self.address.as_deref()
    }
}

fn address(node: &Value) -> Option<String> {
    let addresses = node.pointer("/status/addresses")?.as_array()?;
    let of = |kind| {
        let found = addresses.iter().find(|one| one["type"] == kind)?;
        found["address"].as_str().map(ToOwned::to_owned)
    };
    of("ExternalIP").or_else(|| of("InternalIP"))
}

/// A port of the machine that a pod uses.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct HostPort {
    pub(super) port: u64,
    protocol: String,
    /// Empty for all addresses.
    address: String,
}

impl HostPort {
    pub(super) fn conflicts(&self, other: &Self) -> bool {
        self.port == other.port
            && self.protocol == other.protocol
            && (self.address.is_empty()
                || other.address.is_empty()
                || self.address == other.address)
    }
}

fn host_ports(spec: &Value) -> BTreeSet<HostPort> {
    let sidecars = list(spec, "initContainers").iter();
    let containers = sidecars
        .filter(|one| is_sidecar(one))
        .chain(list(spec, "containers"));
    // With the machine's network, every port is a port of the machine.
    let all = spec["hostNetwork"] == true;
    let number = |port: &Value, key: &str| port.get(key).and_then(Value::as_u64);
    let read = |port: &Value| {
        let own = number(port, "hostPort").filter(|port| *port > 0);
        let address = text(port, "hostIP");
        Some(HostPort {
            port: own.or_else(|| number(port, "containerPort").filter(|_| all))?,
            protocol: match text(port, "protocol") {
                "" => "TCP".to_owned(),
                protocol => protocol.to_owned(),
            },
            address: match address {
                "0.0.0.0" => String::new(),
                address => address.to_owned(),
            },
        })
    };
    containers
        .flat_map(|container| list(container, "ports"))
        .filter_map(read)
        .collect()
}

/// What a pod means to the pods beside it. Equal pods share one value.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Footprint {
    pub(super) namespace: String,
    pub(super) labels: Labels,
    pub(super) requests: Amounts,
    pub(super) ports: BTreeSet<HostPort>,
    /// Pods that must not be near it.
    pub(super) rejects: Vec<Near>,
    /// The kind and name of the object that made it, or of the pod itself.
    pub(super) owner: (String, String),
    /// It is being deleted. It keeps its room until it is gone.
    pub(super) leaving: bool,
}

/// Reads `spec.affinity.KIND.requiredDuringSchedulingIgnoredDuringExecution`.
pub(super) fn required_terms(
    spec: &Value,
    kind: &str,
) -> Result<Vec<PodAffinityTerm>, serde_json::Error> {
    let path = format!("/affinity/{kind}/requiredDuringSchedulingIgnoredDuringExecution");
    let terms = spec.pointer(&path).filter(|terms| !terms.is_null());
    terms.map_or_else(|| Ok(Vec::new()), Vec::deserialize)
}

impl Footprint {
    /// Reads a pod's `spec`. `status` is that of a running pod, or null.
    pub(super) fn read(
        spec: &Value,
        status: &Value,
        namespace: &str,
        labels: Labels,
        owner: (String, String),
    ) -> Result<Self, String> {
        let terms = required_terms(spec, "podAntiAffinity").map_err(|error| error.to_string())?;
        let near = |term| Near::new(term, namespace, &labels);
        Ok(Self {
            namespace: namespace.to_owned(),
            requests: requests(spec, status)?,
            ports: host_ports(spec),
            rejects: terms.iter().map(near).collect(),
            owner,
            leaving: false,
            labels,
        })
    }

    /// The names that an object above this pod can have, with the namespace.
    pub(super) fn owner_names(&self) -> impl Iterator<Item = (&str, &str)> {
        let name = self.owner.1.as_str();
        let above = name.rsplit_once('-').map(|(above, _)| above);
        let names = [Some(name), above].into_iter().flatten();
        names.map(|name| (self.namespace.as_str(), name))
    }

    /// Whether the pod belongs to an object, directly or through a `ReplicaSet` or a `Job`.
    pub(super) fn is_of(&self, namespace: &str, kind: &str, name: &str) -> bool {
        let (own_kind, own_name) = (self.owner.0.as_str(), self.owner.1.as_str());
        // These names are that of the object above, a dash and a hash or a time.
        let above = own_name.rsplit_once('-').map(|(above, _)| above);
        self.namespace == namespace
            && match (kind, own_kind) {
                ("Deployment", "ReplicaSet") | ("CronJob", "Job") | ("RayJob", "RayCluster") => {
                    above == Some(name)
                }
                ("VirtualMachine", crate::kubevirt::INSTANCE) | ("RayJob", "Job") => {
                    name == own_name
                }
                _ => kind == own_kind && name == own_name,
            }
    }
}

/// A pod that exists and has not ended.
#[derive(Debug, Clone)]
pub struct Placed {
    footprint: Arc<Footprint>,
    /// The machine that it runs on.
    machine: Option<Box<str>>,
    /// Why the scheduler finds no machine for it.
    refusal: Option<Box<str>>,
    /// Why one of its containers does not run.
    trouble: Option<Box<Trouble>>,
}

impl Placed {
    /// Reads a Pod. `None` if it takes no room, because it has ended or waits behind a scheduling
    /// gate.
    pub fn read(pod: &DynamicObject) -> Option<Self> {
        let (spec, status) = (&pod.data["spec"], &pod.data["status"]);
        let has_ended = matches!(text(status, "phase"), "Succeeded" | "Failed");
        if has_ended || !list(spec, "schedulingGates").is_empty() {
            return None;
        }
        let metadata = &pod.metadata;
        let namespace = metadata.namespace.as_deref().unwrap_or_default();
        let mut labels = metadata.labels.clone().unwrap_or_default();
        labels.retain(|label, _| !OWN_LABELS.contains(&label.as_str()));
        let owner = metadata.owner_references.iter().flatten().next();
        let owner = match owner {
            Some(_) if let Some(set) = labels.get(JOB_SET_NAME) => {
                ("JobSet".to_owned(), set.clone())
            }
            Some(owner) => (owner.kind.clone(), owner.name.clone()),
            None => ("Pod".to_owned(), metadata.name.clone().unwrap_or_default()),
        };
        // An API server lets no wrong quantity pass.
        let mut footprint = Footprint::read(spec, status, namespace, labels, owner).ok()?;
        footprint.leaving = metadata.deletion_timestamp.is_some();
        let machine = text(spec, "nodeName");
        let mut conditions = list(status, "conditions").iter();
        let refusal = conditions.find(|condition| {
            text(condition, "type") == "PodScheduled"
                && text(condition, "reason") == "Unschedulable"
        });
        let trouble = trouble::of_placed(&pod.data).filter(|_| !footprint.leaving);
        Some(Self {
            trouble: trouble.map(Into::into),
            footprint: Arc::new(footprint),
            machine: (!machine.is_empty()).then(|| machine.into()),
            refusal: refusal.map(|condition| text(condition, "message").into()),
        })
    }

    /// The machine that it runs on.
    pub fn machine(&self) -> Option<&str> {
        self.machine.as_deref()
    }

    /// Why it fits on no machine.
    pub fn refusal(&self) -> Option<&str> {
        self.refusal.as_deref()
    }

    /// Why one of its containers does not run.
    pub(crate) fn trouble(&self) -> Option<&Trouble> {
        self.trouble.as_deref()
    }

    /// What it requests of a resource.
    pub fn requests(&self, resource: &str) -> u64 {
        let requests = &self.footprint.requests;
        requests.get(resource).copied().unwrap_or_default()
    }

    /// Whether it belongs to an object of a namespace, directly or through a `ReplicaSet` or `Job`.
    pub fn is_of(&self, namespace: &str, kind: &str, name: &str) -> bool {
        self.footprint.is_of(namespace, kind, name)
    }

    /// The names for which [`Self::is_of`] may hold.
    pub fn owner_names(&self) -> impl Iterator<Item = &str> {
        let own = self.footprint.owner.1.as_str();
        std::iter::once(own).chain(own.rsplit_once('-').map(|(above, _)| above))
    }

    pub(super) const fn footprint(&self) -> &Arc<Footprint> {
        &self.footprint
    }
}

/// Footprints that pods share, so that 100,000 pods of 1,000 objects take the memory of 1,000.
#[derive(Debug, Default)]
pub struct Shared {
    all: HashSet<Arc<Footprint>>,
    /// Unused ones are dropped when there are so many.
    limit: usize,
}

impl Shared {
    /// Replaces what `pod` has in common with others by the shared value.
    pub fn share(&mut self, pod: &mut Placed) {
        if let Some(known) = self.all.get(&pod.footprint) {
            pod.footprint = Arc::clone(known);
            return;
        }
        if self.all.len() >= self.limit {
            self.all.retain(|one| Arc::strong_count(one) > 1);
            self.limit = 2 * self.all.len() + 64;
        }
        self.all.insert(Arc::clone(&pod.footprint));
    }
}

/// A cluster at one moment.
#[derive(Debug, Clone, Copy)]
pub struct ClusterState<'a> {
    /// Its machines by name.
    pub machines: &'a BTreeMap<String, Machine>,
    /// Its pods.
    pub pods: &'a Pods,
    /// What it may add by itself.
    pub growth: Option<&'a Growth>,
    /// The rules for its devices.
    pub devices: &'a Devices,
}

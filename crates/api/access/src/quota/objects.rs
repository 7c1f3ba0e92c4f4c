//! The keys of a quota that count objects of Kubernetes' own kinds, and claims.

use krake_model::Viewed as _;
use krake_model::plain::{KINDS, PlainKind, kind_named};
use krake_workload::custom::group_of;
use krake_workload::data::CLAIM;
use krake_workload::data::copying::requested_claims;
use krake_workload::list;
use serde_json::Value;

use super::{Amounts, COUNT, STORAGE, combine};

/// The resource that counts the ResourceQuotas of a namespace.
pub const QUOTAS: &str = "count/resourcequotas";
/// The resource that counts claims. Their number grows with pods and sites, as storage does.
pub const CLAIMS: &str = "persistentvolumeclaims";
/// Stands between a storage class and a resource in the keys that count only that class.
const OF_CLASS: &str = ".storageclass.storage.k8s.io/";
const LOAD_BALANCERS: &str = "count/services.loadbalancers";
const NODE_PORTS: &str = "count/services.nodeports";
const REPLICA_SETS: &str = "count/replicasets.apps";
const CONTROLLERS: &str = "count/replicationcontrollers";
/// The resources that a key may also name without `count/`.
const SHORT: [&str; 7] = [
    "count/configmaps",
    "count/secrets",
    "count/services",
    CONTROLLERS,
    LOAD_BALANCERS,
    NODE_PORTS,
    QUOTAS,
];

/// The resource that counts the objects of a kind. Pods and claims count with their workloads.
fn resource_of_kind(kind: &PlainKind) -> Option<String> {
    let dot = if kind.group.is_empty() { "" } else { "." };
    (kind.is_written && !["Pod", CLAIM].contains(&kind.kind))
        .then(|| format!("{COUNT}{}{dot}{}", kind.plural, kind.group))
}

/// Whether [`counts`] has this resource.
pub fn is_count(resource: &str) -> bool {
    let mut kinds = KINDS.iter().filter_map(resource_of_kind);
    [CONTROLLERS, LOAD_BALANCERS, NODE_PORTS, REPLICA_SETS].contains(&resource)
        || resource.starts_with(COUNT) && kinds.any(|one| one == resource)
}

/// Whether a resource counts claims, or their bytes in one storage class.
fn is_of_claims(resource: &str) -> bool {
    let of_class = resource.split_once(OF_CLASS);
    resource == CLAIMS || of_class.is_some_and(|(_, it)| [CLAIMS, "requests.storage"].contains(&it))
}

/// The resource that a key limits, if it is one of these.
pub(super) fn resource_of(key: &str) -> Option<&str> {
    match key {
        "count/persistentvolumeclaims" => Some(CLAIMS),
        _ if key == QUOTAS || is_count(key) || is_of_claims(key) => Some(key),
        _ => SHORT.into_iter().find(|one| one[COUNT.len()..] == *key),
    }
}

/// What one object of a kind adds to the counts, whatever its spec has.
pub fn counts_of_kind(kind: &PlainKind) -> Amounts {
    let mut counts = Amounts::from_iter(resource_of_kind(kind).map(|resource| (resource, 1)));
    // The earlier ReplicaSets of a Deployment are only its history.
    if matches!(kind.kind, "Deployment" | "ReplicaSet") {
        counts.insert(REPLICA_SETS.to_owned(), 1);
    }
    counts
}

/// What a plain object or a manifest adds to the counts.
pub fn counts(object: &Value) -> Amounts {
    let name = object["kind"].as_str();
    let name = name.filter(|_| group_of(object).is_none());
    let mut counts = name
        .and_then(kind_named)
        .map(counts_of_kind)
        .unwrap_or_default();
    let (spec, ports) = (&object["spec"], list(&object["spec"], "ports"));
    match (name, spec["type"].as_str()) {
        (Some("ReplicationController"), _) => counts.extend([(CONTROLLERS.to_owned(), 1)]),
        (Some("Service"), Some("NodePort")) => {
            counts.insert(NODE_PORTS.to_owned(), ports.len() as u64);
        }
        (Some("Service"), Some("LoadBalancer")) => {
            let gets_one = |port: &&Value| {
                spec["allocateLoadBalancerNodePorts"] != false
                    || port["nodePort"].as_u64().is_some_and(|port| port > 0)
            };
            let taken = ports.iter().filter(gets_one).count() as u64;
            counts.extend([
                (NODE_PORTS.to_owned(), taken),
                (LOAD_BALANCERS.to_owned(), 1),
            ]);
        }
        _ => {}
    }
    counts
}

/// The storage class that a claim or its template names.
fn class_of(claim: &Value) -> Option<&str> {
    let noted = claim
        .view()
        .annotation("volume.beta.kubernetes.io/storage-class");
    let class = noted.or(claim["spec"]["storageClassName"].as_str());
    class.filter(|class| !class.is_empty())
}

/// The resources of the claims in these manifests at one site. `replicas` gives the number of pods
/// of a StatefulSet.
pub fn of_claims(manifests: &[Value], replicas: impl Fn(&Value) -> u64) -> Amounts {
    let mut amounts = Amounts::new();
    for (claim, count, bytes) in requested_claims(manifests, replicas) {
        let mut own = Amounts::from([(CLAIMS.to_owned(), count), (STORAGE.to_owned(), bytes)]);
        if let Some(class) = class_of(claim) {
            own.insert(format!("{class}{OF_CLASS}{CLAIMS}"), count);
            own.insert(format!("{class}{OF_CLASS}requests.storage"), bytes);
        }
        combine(&mut amounts, &own, u64::saturating_add);
    }
    amounts.retain(|_, amount| *amount > 0);
    amounts
}

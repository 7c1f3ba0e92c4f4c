//! The names of the built-in kinds.

use krake_kube_api::{Column, Kind, types};

use crate::columns;

const RBAC: &str = "rbac.authorization.k8s.io/v1";
const NETWORK: &str = "networking.k8s.io/v1";

/// `apiVersion`, `kind`, short name and columns.
type Row = (
    &'static str,
    &'static str,
    &'static str,
    fn() -> Vec<Column>,
);

#[rustfmt::skip]
const KINDS: &[Row] = &[
    ("v1", "ConfigMap", "cm", columns::config_map),
    ("v1", "Endpoints", "ep", columns::endpoints),
    ("v1", "Event", "ev", columns::event),
    ("v1", "Namespace", "ns", columns::namespace),
    ("v1", "Node", "no", columns::node),
    ("v1", "PersistentVolumeClaim", "pvc", columns::claim),
    ("v1", "Pod", "po", columns::pod),
    ("v1", "PodTemplate", "", columns::age_only),
    ("v1", "Secret", "", columns::secret),
    ("v1", "Service", "svc", columns::service),
    ("v1", "ServiceAccount", "sa", columns::age_only),
    ("apps/v1", "ControllerRevision", "", columns::revision),
    ("apps/v1", "DaemonSet", "ds", columns::daemon_set),
    ("apps/v1", "Deployment", "deploy", columns::deployment),
    ("apps/v1", "ReplicaSet", "rs", columns::replica_set),
    ("apps/v1", "StatefulSet", "sts", columns::stateful_set),
    ("autoscaling/v2", "HorizontalPodAutoscaler", "hpa", columns::autoscaler),
    ("batch/v1", "CronJob", "cj", columns::cron_job),
    ("batch/v1", "Job", "", columns::job),
    ("coordination.k8s.io/v1", "Lease", "", columns::lease),
    ("discovery.k8s.io/v1", "EndpointSlice", "", columns::age_only),
    (NETWORK, "Ingress", "ing", columns::ingress),
    (NETWORK, "NetworkPolicy", "netpol", columns::age_only),
    ("policy/v1", "PodDisruptionBudget", "pdb", columns::budget),
    (RBAC, "ClusterRole", "", columns::age_only),
    (RBAC, "ClusterRoleBinding", "", columns::age_only),
    (RBAC, "Role", "", columns::age_only),
    (RBAC, "RoleBinding", "", columns::age_only),
];

const CLUSTER_WIDE: &[&str] = &["ClusterRole", "ClusterRoleBinding", "Namespace", "Node"];

/// The kinds that `kubectl get all` shows.
const IN_ALL: &[&str] = &[
    "CronJob",
    "DaemonSet",
    "Deployment",
    "HorizontalPodAutoscaler",
    "Job",
    "Pod",
    "ReplicaSet",
    "Service",
    "StatefulSet",
];

fn kind(&(api_version, kind, short, columns): &Row) -> Kind {
    let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
    let schema = types::schema(api_version, kind).expect("the table of types has each kind");
    let singular = kind.to_ascii_lowercase();
    let plural = match kind {
        "Endpoints" => singular.clone(),
        "Ingress" => "ingresses".to_owned(),
        "NetworkPolicy" => "networkpolicies".to_owned(),
        _ => format!("{singular}s"),
    };
    let word_if = |is: bool, word: &str| is.then(|| word.to_owned()).into_iter().collect();
    Kind {
        group: group.to_owned(),
        version: version.to_owned(),
        kind: kind.to_owned(),
        plural,
        singular,
        short_names: word_if(!short.is_empty(), short),
        categories: word_if(IN_ALL.contains(&kind), "all"),
        namespaced: !CLUSTER_WIDE.contains(&kind),
        status: schema["properties"].get("status").is_some(),
        free_names: api_version == RBAC,
        unwritten: &[],
        read_only: false,
        schema: Some(schema),
        columns: columns(),
    }
}

/// All built-in kinds.
pub fn all() -> Vec<Kind> {
    KINDS.iter().map(kind).collect()
}

/// The built-in kind with a name such as `Deployment`.
pub fn find(name: &str) -> Option<Kind> {
    KINDS.iter().find(|row| row.1 == name).map(kind)
}

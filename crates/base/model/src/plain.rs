//! Plain objects: Kubernetes objects that clients write to a node as they would to a cluster.
//!
//! The plain objects of a namespace run together, as the manifests of one Application.

use crate::AppKey;
use crate::ids::shard_of;
use crate::jobs::JobKind;

/// The name of the Application that runs the plain objects of a namespace.
pub const APP: &str = "objects";

/// The Application that runs the plain objects of a namespace. All of them are in its shard.
pub fn app_of(namespace: &str) -> AppKey {
    AppKey::new(namespace, APP)
}

/// Begins the name of an Application that runs one plain Job. Users' Applications have no `_`.
pub const JOB_PREFIX: &str = "job_";

/// The query of a list that has all Applications.
pub const WITH_JOBS: &str = "labelSelector=krake.dev%2Fjob%21%3Dfalse";

/// The Application of a plain Job that is placed by itself. `job` is its [label](JobKind::label).
///
/// A dot in the Job's name becomes `_`, because a dot ends the application's name in the names of its
/// events. No name begins with a dot, so `job__pod_NAME` is free for a Pod.
pub fn app_of_job(namespace: &str, job: &str) -> AppKey {
    let name = match JobKind::split(job) {
        (JobKind::Job, name) => name.to_owned(),
        (kind, name) => format!(".{}.{name}", kind.name().to_lowercase()),
    };
    AppKey::new(namespace, format!("{JOB_PREFIX}{}", name.replace('.', "_")))
}

impl AppKey {
    /// Whether it runs a plain Job that is placed by itself.
    pub fn is_job(&self) -> bool {
        self.name.starts_with(JOB_PREFIX)
    }

    /// The [label](JobKind::label) of that Job.
    pub fn job(&self) -> Option<String> {
        let name = self.name.strip_prefix(JOB_PREFIX)?.replace('_', ".");
        let other = name.strip_prefix('.').and_then(|rest| {
            let (word, name) = rest.split_once('.')?;
            Some(JobKind::of_word(word)?.label(name))
        });
        other.or(Some(name))
    }

    /// That Job in a sentence, such as `Job lab/train`.
    pub fn job_subject(&self) -> Option<String> {
        let job = self.job()?;
        let (kind, name) = JobKind::split(&job);
        Some(format!("{} {}/{name}", kind.name(), self.namespace))
    }

    /// Whether it runs plain objects: those of its namespace, or one Job.
    pub fn is_plain(&self) -> bool {
        self.name == APP || self.is_job()
    }

    /// Its shard. The Application of a Job is in that of the Job, so one command can change both.
    pub fn shard(&self, shard_count: u16) -> u16 {
        let name = if self.is_job() { APP } else { &self.name };
        shard_of(&self.namespace, name, shard_count)
    }
}

/// A kind of plain objects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PlainKind {
    /// Its API group.
    pub group: &'static str,
    /// Its name, such as `Deployment`.
    pub kind: &'static str,
    /// Its name in paths, roles and keys.
    pub plural: &'static str,
    /// Whether clients write its objects. The federation derives the others, and sends them to no
    /// site.
    pub is_written: bool,
}

const fn written(group: &'static str, kind: &'static str, plural: &'static str) -> PlainKind {
    PlainKind {
        group,
        kind,
        plural,
        is_written: true,
    }
}

const fn derived(kind: &'static str, plural: &'static str) -> PlainKind {
    PlainKind {
        is_written: false,
        ..written("apps", kind, plural)
    }
}

/// The kind that only clients read, so no site gets it.
pub const TEMPLATE: &str = "PodTemplate";

/// All kinds of plain objects. Roles and their bindings are stored with the federation's rights.
#[rustfmt::skip]
pub const KINDS: [PlainKind; 18] = [
    written("",                  "ConfigMap",               "configmaps"),
    written("",                  "PersistentVolumeClaim",   "persistentvolumeclaims"),
    written("",                  "Pod",                     "pods"),
    written("",                  TEMPLATE,                  "podtemplates"),
    written("",                  "Secret",                  "secrets"),
    written("",                  "Service",                 "services"),
    written("",                  "ServiceAccount",          "serviceaccounts"),
    written("apps",              "DaemonSet",               "daemonsets"),
    written("apps",              "Deployment",              "deployments"),
    written("apps",              "StatefulSet",             "statefulsets"),
    written("autoscaling",       "HorizontalPodAutoscaler", "horizontalpodautoscalers"),
    written("batch",             "CronJob",                 "cronjobs"),
    written("batch",             "Job",                     "jobs"),
    written("networking.k8s.io", "Ingress",                 "ingresses"),
    written("networking.k8s.io", "NetworkPolicy",           "networkpolicies"),
    written("policy",            "PodDisruptionBudget",     "poddisruptionbudgets"),
    derived("ControllerRevision", "controllerrevisions"),
    derived("ReplicaSet", "replicasets"),
];

/// The kind with this name, such as `Deployment`.
pub fn kind_named(name: &str) -> Option<&'static PlainKind> {
    KINDS.iter().find(|kind| kind.kind == name)
}

/// The kind with this plural, such as `deployments`.
pub fn kind_of_plural(plural: &str) -> Option<&'static PlainKind> {
    KINDS.iter().find(|kind| kind.plural == plural)
}

/// Kubernetes' own API groups that have a domain, without `.k8s.io`.
const OF_KUBERNETES: [&str; 18] = [
    "admissionregistration",
    "apiextensions",
    "apiregistration",
    "authentication",
    "authorization",
    "certificates",
    "coordination",
    "discovery",
    "events",
    "flowcontrol.apiserver",
    "internal.apiserver",
    "metrics",
    "networking",
    "node",
    "rbac.authorization",
    "resource",
    "scheduling",
    "storage",
];

/// Whether CustomResourceDefinitions define the kinds of an API group. Some such groups end in
/// `.k8s.io`, such as that of the Gateway API.
pub fn is_custom_group(group: &str) -> bool {
    let of_kubernetes = group.strip_suffix(".k8s.io");
    group.contains('.')
        && group != crate::kinds::KRAKE
        && of_kubernetes.is_none_or(|name| !OF_KUBERNETES.contains(&name))
}

//! Makes the objects of a cluster's namespace into plain objects, and says what a cluster gets back
//! when the federation lets them go.

mod fields;
#[cfg(test)]
mod tests;

use krake_model::Viewed as _;
use krake_model::keys::STAY;
use krake_workload::custom::qualified_kind;
use krake_workload::data::{CLAIM, is_numbered, templates_of};
use krake_workload::{list, title};
use serde_json::Value;

pub use self::fields::{complete, handed_back, written};
use crate::rights::is_for_accounts;

/// The annotation of an object with the Helm release that has it.
const RELEASE: &str = "meta.helm.sh/release-name";
/// Kinds with the site's own rules and backups.
const OF_SITE: [&str; 3] = [
    "LimitRange",
    "ResourceQuota",
    "VolumeSnapshot.snapshot.storage.k8s.io",
];
/// Kinds that controllers and pods write while they run.
const OF_RUNTIME: [&str; 4] = ["ControllerRevision", "EndpointSlice", "Endpoints", "Lease"];
/// Objects that clusters create in every namespace, by their kind and the beginning of their name.
const OF_CLUSTER: [&str; 4] = [
    "ConfigMap/istio-ca-",
    "ConfigMap/kube-root-ca.crt",
    "ConfigMap/openshift-service-ca.crt",
    "RoleBinding/system:",
];
/// The accounts that clusters create in every namespace.
const ACCOUNTS: [&str; 3] = ["builder", "default", "deployer"];
/// The labels and annotations of programs that would undo the federation's changes.
const GITOPS: [(&str, &str); 4] = [
    ("Argo CD", "argocd.argoproj.io/instance"),
    ("Argo CD", "argocd.argoproj.io/tracking-id"),
    ("Flux", "helm.toolkit.fluxcd.io/name"),
    ("Flux", "kustomize.toolkit.fluxcd.io/name"),
];

/// What an adoption does with an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fate {
    /// It becomes an object of the federation, or prevents the adoption if it cannot.
    Adopted,
    /// It is the site's, and the operator should know that.
    Stays,
    /// The cluster or another object looks after it.
    Follows,
}

/// Whether Helm has installed an object.
pub fn is_of_helm(object: &Value) -> bool {
    object.view().has(RELEASE) || object.view().has(krake_workload::hooks::HOOK)
}

/// The GitOps program that manages an object.
pub fn gitops_of(object: &Value) -> Option<&'static str> {
    let has = |part: &str, key: &str| object["metadata"][part].get(key).is_some();
    let mut known = GITOPS.iter();
    let found = known.find(|(_, key)| has("labels", key) || has("annotations", key));
    found.map(|(program, _)| *program)
}

/// Whether a binding gives the rights of this Role.
pub fn binds(binding: &Value, role: &Value) -> bool {
    binding["roleRef"]["kind"] == "Role" && binding["roleRef"]["name"] == role.view().name()
}

/// Whether the cluster has created an object by itself, and no user has added to it.
fn is_of_cluster(object: &Value) -> bool {
    let (title, metadata) = (title(object), &object["metadata"]);
    let account = metadata["annotations"]["kubernetes.io/service-account.name"].as_str();
    let is_token = account.is_some_and(|account| {
        let rest = object
            .view()
            .name()
            .strip_prefix(account)
            .unwrap_or_default();
        let is_generated = rest.starts_with("-token-") || rest.starts_with("-dockercfg-");
        is_generated && !fields::has_author(object)
    });
    OF_CLUSTER.iter().any(|begin| title.starts_with(begin))
        || (title == "Service/kubernetes" && metadata["namespace"] == "default")
        || is_token
        || (object["kind"] == "ServiceAccount"
            && ACCOUNTS.contains(&object.view().name())
            && !fields::has_author(object))
}

/// The fate of one of `all` objects of a namespace.
pub fn fate(object: &Value, all: &[Value]) -> Fate {
    let (kind, metadata) = (&*qualified_kind(object), &object["metadata"]);
    let of_kind = |kind: &'static str| all.iter().filter(move |one| qualified_kind(one) == kind);
    let is_of_set = || {
        let sets = of_kind("StatefulSet").filter(|set| !set.view().is_deleted());
        let mut templates = sets.flat_map(templates_of);
        templates.any(|template| is_numbered(object.view().name(), &template))
    };
    // A binding of users or groups would give them rights in the federation.
    let is_for_own_accounts = || {
        let is_own = |one: &Value| {
            let namespace = one["namespace"].as_str().unwrap_or_default();
            namespace.is_empty() || metadata["namespace"] == namespace
        };
        is_for_accounts(object) && list(object, "subjects").iter().all(is_own)
    };
    let is_bound = || {
        let mut bindings = of_kind("RoleBinding");
        bindings.any(|one| binds(one, object) && fate(one, all) == Fate::Adopted)
    };
    match kind {
        _ if object.view().is_deleted() || !list(metadata, "ownerReferences").is_empty() => {
            Fate::Follows
        }
        _ if OF_RUNTIME.contains(&kind) || is_of_cluster(object) => Fate::Follows,
        CLAIM if is_of_set() && !is_of_helm(object) => Fate::Follows,
        _ if OF_SITE.contains(&kind) || metadata["labels"][STAY] == "true" => Fate::Stays,
        "RoleBinding" if !is_for_own_accounts() => Fate::Stays,
        "Role" if !is_of_helm(object) && !is_bound() => Fate::Stays,
        _ => Fate::Adopted,
    }
}

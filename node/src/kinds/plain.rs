//! The kinds of plain objects, and the kinds of Kubernetes that the API only knows.

use std::sync::LazyLock;

use krake_kube_api::Kind;
use krake_model::plain::KINDS;

use super::{access, kind};

/// What to do with an object that belongs to a whole cluster.
const OF_CLUSTER: &str = "this kind belongs to a whole cluster, and plain objects stay in their namespace. Leave it out (Helm: --skip-crds, or the chart's values) and let the operators of the sites create it, or put it into an Application with `krakectl apply --name NAME -f FILE`";
/// What to do with an object of another kind that is not served.
pub const ADVICE: &str = "plain objects cannot have this kind. It runs as a part of an Application: `krakectl apply --name NAME -f FILE` makes one of plain manifests";

/// Group, name and plural of the kinds in namespaces that are not served.
/// Limit ranges are left out: `kubectl describe namespace` accepts only 404 for them.
#[rustfmt::skip]
const IN_NAMESPACE: [(&str, &str, &str); 4] = [
    ("",                          "Endpoints",             "endpoints"),
    ("",                          "ReplicationController", "replicationcontrollers"),
    ("discovery.k8s.io",          "EndpointSlice",         "endpointslices"),
    ("gateway.networking.k8s.io", "HTTPRoute",             "httproutes"),
];

/// The same for the kinds of a whole cluster that charts often have.
#[rustfmt::skip]
const IN_CLUSTER: [(&str, &str, &str); 11] = [
    ("",                             "PersistentVolume",                 "persistentvolumes"),
    ("admissionregistration.k8s.io", "MutatingWebhookConfiguration",     "mutatingwebhookconfigurations"),
    ("admissionregistration.k8s.io", "ValidatingAdmissionPolicy",        "validatingadmissionpolicies"),
    ("admissionregistration.k8s.io", "ValidatingAdmissionPolicyBinding", "validatingadmissionpolicybindings"),
    ("admissionregistration.k8s.io", "ValidatingWebhookConfiguration",   "validatingwebhookconfigurations"),
    ("apiextensions.k8s.io",         "CustomResourceDefinition",         "customresourcedefinitions"),
    ("apiregistration.k8s.io",       "APIService",                       "apiservices"),
    ("networking.k8s.io",            "IngressClass",                     "ingressclasses"),
    ("node.k8s.io",                  "RuntimeClass",                     "runtimeclasses"),
    ("scheduling.k8s.io",            "PriorityClass",                    "priorityclasses"),
    ("storage.k8s.io",               "StorageClass",                     "storageclasses"),
];

/// The kinds of plain objects.
pub static SERVED: LazyLock<Vec<Kind>> = LazyLock::new(|| {
    let kinds = KINDS.iter().filter_map(|plain| {
        let mut kind = krake_kube_kinds::find(plain.kind)?;
        kind.read_only = !plain.is_written;
        if plain.kind == "Pod" {
            kind.columns = access::pod().columns;
        }
        Some(kind)
    });
    kinds.collect()
});

/// Whether every request for a resource is answered with advice.
pub fn is_referred(group: &str, plural: &str) -> bool {
    let mut kinds = IN_NAMESPACE.iter().chain(&IN_CLUSTER);
    kinds.any(|kind| (kind.0, kind.2) == (group, plural))
}

/// The kinds that the API knows and does not serve, each with the advice that clients get.
pub fn referred() -> impl Iterator<Item = (Kind, &'static str)> {
    let known = |namespaced: bool, advice: &'static str| {
        move |(group, name, plural): (&str, &str, &str)| {
            let group = group.to_owned();
            let base = kind(name, plural, &[], namespaced);
            (Kind { group, ..base }, advice)
        }
    };
    let of_cluster = IN_CLUSTER.into_iter().map(known(false, OF_CLUSTER));
    of_cluster.chain(IN_NAMESPACE.into_iter().map(known(true, ADVICE)))
}

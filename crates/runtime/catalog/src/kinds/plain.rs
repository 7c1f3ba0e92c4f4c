//! The kinds of plain objects, and the kinds of Kubernetes that the API only knows.

use std::sync::LazyLock;

use krake_kube_api::Kind;
use krake_model::plain::KINDS;

use super::{access, kind};

/// What to do with an object that belongs to a whole cluster.
pub const OF_CLUSTER: &str = "this kind belongs to a whole cluster, and plain objects stay in their namespace. Leave it out (most charts have a value such as `create=false` for it) and let the operators of the sites create it, or put it into an Application with `krakectl apply --name NAME -f FILE`";
/// What to do with an object by which a program extends a cluster.
pub const OF_OPERATOR: &str = "this kind belongs to a whole cluster, so this is software for a site's operator, who installs it in the site's cluster. If it works without this object, leave that out with a value such as `admissionWebhooks.enabled=false`, or put it into an Application with `krakectl apply --name NAME -f FILE`";
/// What to do with an object that is about the identities or the machines of one cluster.
const OF_SITES: &str = "each site's cluster has its own tokens, certificates and Kubernetes nodes: send this to that cluster, or use `krakectl user` for the users of the federation";
/// What to do with a role for pods in a whole cluster.
pub const OF_ROLES: &str = "pods get permissions only in their own namespace: use a Role and a RoleBinding. Charts have values for that, such as `rbac.namespaced=true`, `createClusterRoles=false` or `rbac.create=false`. Software that needs cluster-wide permissions is for a site's operator";
/// What to do with the definition of a kind that the federation does not know.
pub const OF_DEFINITION: &str = "only an administrator of the federation makes a kind known, by applying its CRD. Ask one, or leave the CRD out (Helm: --skip-crds, or a value such as `crds.install=false`). A chart with the kind's controller is software for a site's operator";
/// What to do with an object of another kind that is not served.
pub const ADVICE: &str = "plain objects cannot have this kind. It runs as a part of an Application: `krakectl apply --name NAME -f FILE` makes one of plain manifests";
/// What to do with an object of a custom kind that clients expect without a definition.
const OF_UNDEFINED: &str = "the federation does not know this kind until an administrator applies its CRD. It also runs as a part of an Application: `krakectl apply --name NAME -f FILE` makes one of plain manifests";

/// Group, name, plural, short name and advice.
type Absent = (
    &'static str,
    &'static str,
    &'static str,
    &'static str,
    &'static str,
);

/// The kinds in namespaces that clients expect, and of which the catalog has no objects.
#[rustfmt::skip]
const IN_NAMESPACE: [Absent; 5] = [
    ("",                          "Endpoints",             "endpoints",              "ep",     ADVICE),
    ("",                          "ReplicationController", "replicationcontrollers", "rc",     ADVICE),
    ("coordination.k8s.io",       "Lease",                 "leases",                 "",       ADVICE),
    ("discovery.k8s.io",          "EndpointSlice",         "endpointslices",         "",       ADVICE),
    ("gateway.networking.k8s.io", "HTTPRoute",             "httproutes",             "",       OF_UNDEFINED),
];

const ADMISSION: &str = "admissionregistration.k8s.io";

/// The same for the kinds of a whole cluster that charts often have.
#[rustfmt::skip]
const IN_CLUSTER: [Absent; 14] = [
    ("",                       "PersistentVolume",                 "persistentvolumes",                 "pv", OF_CLUSTER),
    (ADMISSION,                "MutatingWebhookConfiguration",     "mutatingwebhookconfigurations",     "",   OF_OPERATOR),
    (ADMISSION,                "ValidatingAdmissionPolicy",        "validatingadmissionpolicies",       "",   OF_OPERATOR),
    (ADMISSION,                "ValidatingAdmissionPolicyBinding", "validatingadmissionpolicybindings", "",   OF_OPERATOR),
    (ADMISSION,                "ValidatingWebhookConfiguration",   "validatingwebhookconfigurations",   "",   OF_OPERATOR),
    ("apiregistration.k8s.io", "APIService",                       "apiservices",                       "",   OF_OPERATOR),
    ("authentication.k8s.io",  "TokenReview",                      "tokenreviews",                      "",   OF_SITES),
    ("certificates.k8s.io",    "CertificateSigningRequest",        "certificatesigningrequests",        "csr", OF_SITES),
    ("networking.k8s.io",      "IngressClass",                                         "ingressclasses",                    "",   OF_OPERATOR),
    ("node.k8s.io",            "RuntimeClass",                     "runtimeclasses",                    "",   OF_CLUSTER),
    ("scheduling.k8s.io",      "PriorityClass",                    "priorityclasses",                   "pc", OF_CLUSTER),
    ("storage.k8s.io",         "CSIDriver",                        "csidrivers",                        "",   OF_OPERATOR),
    ("storage.k8s.io",         "CSINode",                          "csinodes",                          "",   OF_SITES),
    ("storage.k8s.io",         "StorageClass",                                         "storageclasses",                    "sc", OF_CLUSTER),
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

/// The kinds that the API lists as empty, each with the advice for a client that writes one.
pub fn referred() -> impl Iterator<Item = (Kind, &'static str)> {
    let known = |namespaced: bool| {
        move |(group, name, plural, short, advice): Absent| {
            let short = Vec::from_iter((!short.is_empty()).then_some(short));
            let mut kind = Kind {
                group: group.to_owned(),
                read_only: false,
                ..kind(name, plural, &short, namespaced)
            };
            if name.starts_with("Endpoint") {
                kind.columns = vec![super::columns::endpoints(), super::columns::age()];
            }
            (kind, advice)
        }
    };
    let of_cluster = IN_CLUSTER.into_iter().map(known(false));
    of_cluster.chain(IN_NAMESPACE.into_iter().map(known(true)))
}

//! The kinds whose objects belong to a whole cluster.

use krake_model::ApplicationSpec;
use serde_json::Value;

use crate::FieldError;

/// No site admits this kind: an application stays in its namespace.
pub(crate) const NAMESPACE: &str = "Namespace";
/// Kinds whose objects belong to the whole cluster, not to a namespace. Each site's operator
/// decides which of them applications may bring. For other kinds, the site asks its cluster.
const CLUSTER_SCOPED: [(&str, &str); 24] = [
    ("", "Namespace"),
    ("", "Node"),
    ("", "PersistentVolume"),
    ("", "ComponentStatus"),
    (
        "admissionregistration.k8s.io",
        "MutatingWebhookConfiguration",
    ),
    ("admissionregistration.k8s.io", "ValidatingAdmissionPolicy"),
    (
        "admissionregistration.k8s.io",
        "ValidatingAdmissionPolicyBinding",
    ),
    (
        "admissionregistration.k8s.io",
        "ValidatingWebhookConfiguration",
    ),
    ("apiextensions.k8s.io", "CustomResourceDefinition"),
    ("apiregistration.k8s.io", "APIService"),
    ("certificates.k8s.io", "CertificateSigningRequest"),
    ("certificates.k8s.io", "ClusterTrustBundle"),
    ("flowcontrol.apiserver.k8s.io", "FlowSchema"),
    ("flowcontrol.apiserver.k8s.io", "PriorityLevelConfiguration"),
    ("networking.k8s.io", "IngressClass"),
    ("networking.k8s.io", "ServiceCIDR"),
    ("node.k8s.io", "RuntimeClass"),
    ("rbac.authorization.k8s.io", "ClusterRole"),
    ("rbac.authorization.k8s.io", "ClusterRoleBinding"),
    ("resource.k8s.io", "DeviceClass"),
    ("scheduling.k8s.io", "PriorityClass"),
    ("storage.k8s.io", "CSIDriver"),
    ("storage.k8s.io", "CSINode"),
    ("storage.k8s.io", "StorageClass"),
];

/// The manifests of kinds that belong to the whole cluster, as errors.
pub fn cluster_kinds(spec: &ApplicationSpec) -> Vec<FieldError> {
    let manifests = spec.source.manifests.iter().enumerate();
    let errors = manifests.filter_map(|(index, manifest)| {
        let text = |key: &str| manifest.get(key).and_then(Value::as_str).unwrap_or("");
        let kind = text("kind");
        let is_meant = kind != NAMESPACE && is_cluster_scoped(text("apiVersion"), kind);
        is_meant.then(|| FieldError {
            path: format!("spec.source.manifests[{index}]"),
            message: in_whole_cluster(kind),
        })
    });
    errors.collect()
}

fn in_whole_cluster(kind: &str) -> String {
    format!(
        "{kind} belongs to a whole cluster; an application brings only objects in its namespace. Leave it out, and let the operators of the sites create it"
    )
}

/// Whether objects of a kind are known to belong to the whole cluster.
pub fn is_cluster_scoped(api_version: &str, kind: &str) -> bool {
    let group = api_version.split_once('/').map_or("", |(group, _)| group);
    CLUSTER_SCOPED.contains(&(group, kind))
}

//! The built-in kinds that the driver and ordinary applications use.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use krake_kube_api::{Column, Kind};
use serde_json::json;

/// The kind of `CustomResourceDefinition`. [`super::crds`] checks the fields that it reads.
fn definitions() -> Kind {
    let created = Column::new("Created At", ".metadata.creationTimestamp", "When.");
    Kind {
        group: "apiextensions.k8s.io".to_owned(),
        version: "v1".to_owned(),
        kind: "CustomResourceDefinition".to_owned(),
        plural: "customresourcedefinitions".to_owned(),
        singular: "customresourcedefinition".to_owned(),
        short_names: vec!["crd".to_owned(), "crds".to_owned()],
        categories: Vec::new(),
        namespaced: false,
        status: true,
        free_names: false,
        unwritten: &[],
        read_only: false,
        schema: Some(
            json!({"type": "object", "x-kubernetes-patch-strategy": "merge",
            "properties": {"spec": {"type": "object"}, "status": {"type": "object"}}}),
        ),
        columns: vec![created],
    }
}

/// All built-in kinds.
pub(crate) fn builtin() -> Vec<Kind> {
    let mut kinds = krake_kube_kinds::all();
    kinds.push(definitions());
    kinds
}

/// Whether built-in kinds serve a group.
pub(crate) fn is_builtin_group(group: &str) -> bool {
    static GROUPS: LazyLock<BTreeSet<String>> =
        LazyLock::new(|| builtin().into_iter().map(|kind| kind.group).collect());
    GROUPS.contains(group)
}

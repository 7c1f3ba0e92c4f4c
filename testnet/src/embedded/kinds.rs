//! The built-in kinds that the driver and ordinary applications use.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use krake_kube_api::{Column, Kind};
use serde_json::json;

/// The group and the plural of priority classes.
pub(crate) const PRIORITY_CLASSES: (&str, &str) = ("scheduling.k8s.io", "priorityclasses");

/// Pods may name these classes, but no pod is preempted.
fn priority_class() -> Kind {
    let [text, flag, number] = ["string", "boolean", "integer"].map(|name| json!({"type": name}));
    Kind {
        group: PRIORITY_CLASSES.0.to_owned(),
        version: "v1".to_owned(),
        kind: "PriorityClass".to_owned(),
        plural: PRIORITY_CLASSES.1.to_owned(),
        singular: "priorityclass".to_owned(),
        short_names: vec!["pc".to_owned()],
        categories: Vec::new(),
        namespaced: false,
        status: false,
        free_names: false,
        unwritten: &[],
        read_only: false,
        schema: Some(json!({
            "type": "object", "x-kubernetes-patch-strategy": "merge",
            "properties": {"value": number, "description": text, "globalDefault": flag,
                "preemptionPolicy": text},
        })),
        columns: Vec::new(),
    }
}

/// The driver rebinds these volumes to set a kept claim aside.
fn persistent_volume() -> Kind {
    let any = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
    let mut columns = vec![
        Column::new("Capacity", ".spec.capacity.storage", "Its size"),
        Column::new("Status", ".status.phase", "Whether a claim has it"),
        Column::new("Claim", ".spec.claimRef.name", "The name of its claim"),
    ];
    columns.extend(krake_kube_kinds::columns::age_only());
    Kind {
        group: String::new(),
        kind: "PersistentVolume".to_owned(),
        plural: "persistentvolumes".to_owned(),
        singular: "persistentvolume".to_owned(),
        short_names: vec!["pv".to_owned()],
        status: true,
        schema: Some(json!({
            "type": "object", "x-kubernetes-patch-strategy": "merge",
            "properties": {"spec": any, "status": any},
        })),
        columns,
        ..priority_class()
    }
}

/// All built-in kinds.
pub(crate) fn builtin() -> Vec<Kind> {
    let mut kinds = krake_kube_kinds::all();
    kinds.extend([krake_kube_kinds::definitions::kind(), priority_class()]);
    kinds.push(persistent_volume());
    kinds.extend(krake_kube_api::review::kinds());
    kinds
}

/// Whether built-in kinds serve a group.
pub(crate) fn is_builtin_group(group: &str) -> bool {
    static GROUPS: LazyLock<BTreeSet<String>> =
        LazyLock::new(|| builtin().into_iter().map(|kind| kind.group).collect());
    GROUPS.contains(group)
}

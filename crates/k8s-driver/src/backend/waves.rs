//! The order in which the objects of an application are applied.

use std::collections::BTreeMap;

use serde_json::Value;

use super::objects::DEFINITION;

/// Sorts components into the order in which they are applied: definitions, then what pods mount, run
/// as and are limited by, then the rest.
pub(super) fn waves<'a>(components: &[&'a Value]) -> Vec<Vec<&'a Value>> {
    let rank = |manifest: &Value| match manifest.get("kind").and_then(Value::as_str) {
        Some(DEFINITION) => 0,
        Some(
            "ServiceAccount"
            | "ConfigMap"
            | "Secret"
            | "PersistentVolumeClaim"
            | "NetworkPolicy"
            | "Role"
            | "RoleBinding"
            | "ResourceQuota"
            | "LimitRange",
        ) => 1,
        _ => 2,
    };
    let mut waves: BTreeMap<u8, Vec<&Value>> = BTreeMap::new();
    for &manifest in components {
        waves.entry(rank(manifest)).or_default().push(manifest);
    }
    waves.into_values().collect()
}

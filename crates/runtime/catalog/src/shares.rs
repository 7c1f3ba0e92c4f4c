//! Keeps one namespace from filling a group of the catalog.
//!
//! A namespace grows freely until its shard is crowded. The rest of the shard is for the namespaces
//! that have little there. The meta group always counts as crowded, because all users need it.

use std::collections::BTreeMap;

use krake_consensus::SUBMITTED_BYTES_MAX;
use krake_model::keys::EXEMPT;
use krake_model::kinds::{Storage, stored_as};
use krake_model::{GroupId, Viewed as _};
use serde_json::Value;

use crate::catalog::Catalog;
use crate::{custom, records};

const MIB: usize = 1024 * 1024;
/// The bytes from which a group is crowded.
pub const CROWDED: usize = SUBMITTED_BYTES_MAX / 4 * 3;
/// The bytes that each namespace may have in a crowded group.
const SHARE: usize = MIB;
/// The most bytes of an object's controls that do not count as its size.
const CONTROLS_BYTES_MAX: usize = 1024;
/// The most field managers of an object that do not count as its size.
const MANAGERS_MAX: usize = 16;
/// The namespaces that a finding names.
const NAMED_MAX: usize = 3;
/// The records of a shard whose keys go on with a namespace, beside plain objects.
const IN_SHARDS: [&str; 15] = [
    "applications",
    "assign",
    "bundles",
    "coordination",
    "copies",
    "events",
    "keys",
    "placements",
    "removed",
    "revisions",
    "rolebindings",
    "roles",
    "slots",
    "volumes",
    "wholes",
];

/// The bytes of this node's replica of a group.
pub fn size(catalog: &Catalog, group: GroupId) -> usize {
    catalog.size(group).1 as usize
}

/// The bytes that each namespace has in a group, or only one of them.
fn held(catalog: &Catalog, group: GroupId, only: Option<&str>) -> BTreeMap<String, usize> {
    let plain = custom::plain_plurals(catalog, group);
    let plurals: Vec<&str> = match group {
        GroupId::META => stored_as(Storage::Rights).collect(),
        _ => plain.iter().map(String::as_str).chain(IN_SHARDS).collect(),
    };
    let mut held = BTreeMap::new();
    for plural in plurals {
        let prefix = records::object_key(plural, only.unwrap_or_default(), "");
        for (key, entry) in catalog.list(group, &prefix) {
            *held.entry(records::object_names(&key).0).or_default() +=
                key.len() + entry.value.len();
        }
    }
    let hosts = records::claims()
        .within(group)
        .join(&krake_traffic::claims::of_host(""));
    for (key, holder, entry) in catalog.read_all(&hosts) {
        *held.entry(holder).or_default() += key.len() + entry.value.len();
    }
    held
}

fn mebibytes(bytes: usize) -> String {
    format!("{:.1} MiB", bytes as f64 / MIB as f64)
}

fn exemption(namespace: &str) -> String {
    format!("`kubectl annotate namespace {namespace} {EXEMPT}=true`")
}

/// Whether a Namespace object has the exemption.
pub fn is_exempt(namespace: &Value) -> bool {
    namespace.view().is_marked(EXEMPT)
}

/// Why a namespace may not grow in a group.
pub fn refusal(catalog: &Catalog, group: GroupId, namespace: &str) -> Option<String> {
    let is_meta = group == GroupId::META;
    if namespace.is_empty() || !(is_meta || size(catalog, group) >= CROWDED) {
        return None;
    }
    let held = held(catalog, group, Some(namespace)).remove(namespace)?;
    let key = records::object("namespaces", "", namespace);
    let object = || catalog.read(&key);
    if held < SHARE || object().is_some_and(|(object, _)| is_exempt(&object)) {
        return None;
    }
    let (place, what) = match is_meta {
        true => (
            "the catalog's meta group".to_owned(),
            "roles, bindings or host names",
        ),
        false => (
            format!("group {group} of the catalog, which is more than three quarters full"),
            "applications or objects",
        ),
    };
    Some(format!(
        "the namespace {namespace} has {} in {place}. Only namespaces with less than {} may grow there: delete or shrink {what}, or ask an administrator for an exemption ({})",
        mebibytes(held),
        mebibytes(SHARE),
        exemption(namespace)
    ))
}

/// The size of an object without its status, and without the fields by which it is moved, paused
/// or deleted.
fn weight(object: &Value) -> usize {
    fn drop_empty(value: &mut Value) -> bool {
        value.as_object_mut().is_some_and(|fields| {
            fields.retain(|_, inner| !drop_empty(inner));
            fields.is_empty()
        })
    }
    let (mut rest, mut controls) = (object.clone(), 0);
    let mut remove = |parent: &str, is_removed: &dyn Fn(&str, &Value) -> bool| {
        let mut bytes = 0;
        if let Some(Value::Object(fields)) = rest.pointer_mut(parent) {
            fields.retain(|key, value| {
                let is_removed = is_removed(key, value);
                bytes += if is_removed {
                    key.len() + value.to_string().len()
                } else {
                    0
                };
                !is_removed
            });
        }
        bytes
    };
    remove("", &|key, _| key == "status");
    remove("/metadata", &|key, value| match key {
        "managedFields" => value
            .as_array()
            .is_some_and(|all| all.len() <= MANAGERS_MAX),
        key => ["generation", "resourceVersion"].contains(&key),
    });
    controls += remove("/metadata/annotations", &|key, _| {
        key.starts_with("krake.dev/")
    });
    controls += remove("/spec/placement", &|key, _| key == "pin");
    controls += remove("/spec/rollout", &|key, _| {
        ["paused", "resumedAt"].contains(&key)
    });
    for pointer in ["/metadata/annotations", "/spec/placement", "/spec/rollout"] {
        let (parent, key) = pointer.rsplit_once('/').unwrap_or_default();
        if rest.pointer_mut(pointer).is_some_and(drop_empty)
            && let Some(Value::Object(fields)) = rest.pointer_mut(parent)
        {
            fields.remove(key);
        }
    }
    rest.to_string().len() + controls.saturating_sub(CONTROLS_BYTES_MAX)
}

/// Whether a write makes an object larger. One that moves, pauses or deletes it does not.
pub fn grows(old: Option<&Value>, new: &Value) -> bool {
    old.is_none_or(|old| {
        (old.view().is_deleted() || !new.view().is_deleted()) && weight(new) > weight(old)
    })
}

/// A problem and its remedy for each crowded group, with the namespaces that fill it.
pub fn findings(catalog: &Catalog) -> Vec<(String, String)> {
    let finding = |group: GroupId| {
        let size = Some(size(catalog, group)).filter(|size| *size >= CROWDED)?;
        let mut held = Vec::from_iter(held(catalog, group, None));
        let rest = size.saturating_sub(held.iter().map(|(_, bytes)| bytes).sum());
        held.sort_by_key(|(_, bytes)| std::cmp::Reverse(*bytes));
        let named = held.iter().take(NAMED_MAX);
        let named =
            named.map(|(name, bytes)| format!("namespace {name} has {}", mebibytes(*bytes)));
        let rest = format!("programs and the federation have {}", mebibytes(rest));
        let problem = format!(
            "group {group} of the catalog is filling up, with {} of {}: {}",
            mebibytes(size),
            mebibytes(SUBMITTED_BYTES_MAX),
            Vec::from_iter(named.chain([rest])).join(", ")
        );
        let help = format!(
            "delete or shrink applications and objects there. Meanwhile only namespaces with less than {} in this group may grow, until it is full; {} exempts a larger one",
            mebibytes(SHARE),
            exemption("NAME")
        );
        Some((problem, help))
    };
    let groups = Catalog::all_groups(catalog.shards).into_iter();
    groups.filter_map(finding).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_move_and_a_deletion_are_no_growth_and_their_fields_hide_none() {
        let old = json!({"metadata": {"generation": 9}, "spec": {"source": "xx"}});
        let changed = |pointer: &str, value: Value| {
            let mut new = old.clone();
            *pointer.split('/').fold(&mut new, |at, key| &mut at[key]) = value;
            new
        };
        let note = |bytes: usize| json!({"krake.dev/note": "x".repeat(bytes)});
        for (pointer, value, is_growth) in [
            ("spec/source", json!("x"), false),
            ("spec/source", json!("xxx"), true),
            ("spec/placement/pin", json!({"site": "oslo"}), false),
            ("spec/rollout/paused", json!(true), false),
            ("metadata/generation", json!(10), false),
            ("metadata/deletionTimestamp", json!("now"), false),
            ("metadata/annotations", note(10), false),
            ("metadata/annotations", note(2000), true),
            ("metadata/managedFields", json!(vec![0; 2]), false),
            ("metadata/managedFields", json!(vec![0; 20]), true),
        ] {
            assert_eq!(
                grows(Some(&old), &changed(pointer, value)),
                is_growth,
                "{pointer}"
            );
        }
        let deleted = changed("metadata/deletionTimestamp", json!("now"));
        let mut larger = deleted.clone();
        larger["spec"]["source"] = "xxx".into();
        assert!(grows(Some(&deleted), &larger) && grows(None, &old));
    }
}

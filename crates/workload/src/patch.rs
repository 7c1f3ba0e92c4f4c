//! The patches of `spec.overrides`.
//!
//! A patch is merged without a schema, so that it works for every kind, and the same at every node.

use serde_json::Value;

use crate::data::Claims;
use crate::needs::needs_of;
use crate::pods::spec_in;
use crate::services::services;
use crate::{list, title};

/// The fields below `spec` that placement and quotas count.
const COUNTED: [&str; 7] = [
    "resources",
    "replicas",
    "minReplicas",
    "maxReplicas",
    "maxReplicaCount",
    "parallelism",
    "completions",
];

/// Whether a patch is meant for a manifest.
fn means(patch: &Value, manifest: &Value) -> bool {
    let agrees = |own: &Value, other: &Value| own.is_null() || own == other;
    patch["kind"] == manifest["kind"]
        && agrees(&patch["apiVersion"], &manifest["apiVersion"])
        && agrees(&patch["metadata"]["name"], &manifest["metadata"]["name"])
}

/// Merges a patch into a manifest, if it is meant for that one.
pub fn apply(manifest: &mut Value, patch: &Value) {
    if means(patch, manifest) {
        merge(manifest, patch);
    }
}

/// The manifests with these patches.
pub fn patched<'a>(
    manifests: &[Value],
    patches: impl IntoIterator<Item = &'a Value>,
) -> Vec<Value> {
    let mut all = manifests.to_vec();
    for patch in patches {
        all.iter_mut().for_each(|manifest| apply(manifest, patch));
    }
    all
}

/// What identifies an item of a list. A volume can be mounted at several paths.
fn key_of(item: &Value) -> Option<&str> {
    let keys = [&item["mountPath"], &item["name"], &item["metadata"]["name"]];
    keys.into_iter().find_map(Value::as_str)
}

fn merge(target: &mut Value, patch: &Value) {
    let has_keys = |items: &[Value]| items.iter().all(|item| key_of(item).is_some());
    match (target, patch) {
        (Value::Object(fields), Value::Object(changes)) => {
            for (name, change) in changes {
                match change {
                    Value::Null => drop(fields.remove(name)),
                    _ => merge(fields.entry(name).or_insert(Value::Null), change),
                }
            }
        }
        (Value::Array(items), Value::Array(changes))
            if !changes.is_empty() && has_keys(items) && has_keys(changes) =>
        {
            for change in changes {
                match items.iter_mut().find(|item| key_of(item) == key_of(change)) {
                    Some(item) => merge(item, change),
                    None => items.push(change.clone()),
                }
            }
        }
        (target, patch) => *target = patch.clone(),
    }
}

fn counted_field(value: &Value) -> Option<&str> {
    match value {
        Value::Object(fields) => fields.iter().find_map(|(name, inner)| {
            let own = COUNTED.contains(&name.as_str()).then_some(name.as_str());
            own.or_else(|| counted_field(inner))
        }),
        Value::Array(items) => items.iter().find_map(counted_field),
        _ => None,
    }
}

fn containers(manifest: &Value) -> Vec<&Value> {
    let pods = spec_in(manifest).into_iter();
    let all = pods.flat_map(|(_, pod)| ["containers", "initContainers"].map(|key| list(pod, key)));
    all.flatten().map(|container| &container["name"]).collect()
}

/// Checks a patch against the manifests that it is for. It must have an effect if they are
/// `is_whole`; plain objects come and go.
///
/// # Errors
/// A message that says what is wrong, and what to do.
pub fn check(manifests: &[Value], patch: &Value, is_whole: bool) -> Result<(), String> {
    if !patch["kind"].is_string() {
        return Err("needs the `kind` of the object that it changes, such as `kind: Deployment`, and usually its `metadata.name`".to_owned());
    }
    if is_whole && !manifests.iter().any(|manifest| means(patch, manifest)) {
        let known: Vec<String> = manifests.iter().take(10).map(title).collect();
        return Err(format!(
            "applies to no manifest: check its kind, apiVersion and metadata.name. The application has {}",
            known.join(", ")
        ));
    }
    if let Some(field) = counted_field(&patch["spec"]) {
        return Err(format!(
            "must not set `{field}`, because an application needs the same at every site. `placement.replicas` gives sites different numbers of pods"
        ));
    }
    let patched = patched(manifests, [patch]);
    for (after, before) in patched.iter().zip(manifests) {
        let identity = |one: &Value| {
            let (metadata, kind) = (&one["metadata"], &one["spec"]["type"]);
            [
                &one["apiVersion"],
                &metadata["name"],
                &metadata["namespace"],
                kind,
            ]
            .map(Value::clone)
        };
        if identity(after) != identity(before) {
            return Err(format!(
                "must not change the name, namespace or type of {}",
                title(before)
            ));
        }
        if containers(after) != containers(before) {
            let names = containers(before).into_iter().filter_map(Value::as_str);
            return Err(format!(
                "must not add or remove containers: name one that {} has ({})",
                title(before),
                names.collect::<Vec<_>>().join(", ")
            ));
        }
    }
    if is_whole && patched == manifests {
        return Err("changes nothing: the manifests have these values already".to_owned());
    }
    let is_same = needs_of(&patched) == needs_of(manifests)
        && Claims::of(&patched) == Claims::of(manifests)
        && services(&patched) == services(manifests);
    is_same.then_some(()).ok_or_else(|| {
        "must not change what the application needs, the names of its claims, or the ports and selectors of its Services: change those in the manifests".to_owned()
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn with_pod(pod: &Value) -> Value {
        json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web"},
            "spec": {"template": {"spec": pod}}})
    }

    fn web() -> Value {
        with_pod(&json!({"hostname": "a", "containers": [
            {"name": "main", "image": "web", "args": ["a"], "env": [{"name": "A", "value": "1"}]},
            {"name": "log", "image": "log"}]}))
    }

    #[test]
    fn named_items_are_merged_and_other_lists_replaced() {
        let patch = with_pod(&json!({"hostname": null, "containers": [
            {"name": "main", "image": "de/web", "args": ["b"], "env": [{"name": "B", "value": "2"}]}]}));
        assert_eq!(check(&[web()], &patch, true), Ok(()));
        assert_eq!(check(&[], &patch, false), Ok(()));
        let mut patched = web();
        apply(&mut patched, &patch);
        let env = json!([{"name": "A", "value": "1"}, {"name": "B", "value": "2"}]);
        let wanted = with_pod(&json!({"containers": [
            {"name": "main", "image": "de/web", "args": ["b"], "env": env},
            {"name": "log", "image": "log"}]}));
        assert_eq!(patched, wanted);
    }

    #[test]
    fn patches_that_do_not_apply_or_change_needs_are_refused() {
        let container = |container: Value| with_pod(&json!({"containers": [container]}));
        let claim = json!([{"name": "d", "persistentVolumeClaim": {"claimName": "d"}}]);
        for (patch, why) in [
            (json!({"spec": {}}), "needs the `kind`"),
            (
                json!({"kind": "Deployment", "metadata": {"name": "wbe"}}),
                "has Deployment/web",
            ),
            (
                json!({"kind": "Deployment", "spec": {"replicas": 2}}),
                "`replicas`",
            ),
            (json!({"kind": "Deployment", "metadata": null}), "the name"),
            (
                container(json!({"name": "main", "resources": {}})),
                "`resources`",
            ),
            (
                container(json!({"name": "mian", "image": "a"})),
                "(main, log)",
            ),
            (
                container(json!({"name": "main", "image": "web"})),
                "changes nothing",
            ),
            (with_pod(&json!({"volumes": claim})), "its claims"),
        ] {
            let error = check(&[web()], &patch, true).unwrap_err();
            assert!(error.contains(why), "{error}");
        }
    }
}

//! The patches of `spec.overrides`.
//!
//! A patch is merged without a schema, so that it works for every kind, and the same at every node.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use crate::data::Claims;
use crate::needs::{Needs, needs_of};
use crate::pods::spec_in;
use crate::services::{Service, services};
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
pub(crate) fn means(patch: &Value, manifest: &Value) -> bool {
    let agrees = |own: &Value, other: &Value| own.is_null() || own == other;
    patch["kind"] == manifest["kind"]
        && agrees(&patch["apiVersion"], &manifest["apiVersion"])
        && agrees(&patch["metadata"]["name"], &manifest["metadata"]["name"])
}

/// Merges a patch into a manifest, if it is meant for that one.
pub fn apply(manifest: &mut Value, patch: &Value) {
    if means(patch, manifest) {
        merge(manifest, &[patch]);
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

/// Whether a value is a list whose items are merged.
fn has_keys(value: &Value) -> bool {
    let items = value.as_array();
    items.is_some_and(|items| items.iter().all(|item| key_of(item).is_some()))
}

fn items_of(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// The values that the maps among `values` have for each field.
fn by_field<'a>(values: &[&'a Value]) -> BTreeMap<&'a String, Vec<&'a Value>> {
    let mut all = BTreeMap::<_, Vec<_>>::new();
    for (name, value) in values.iter().filter_map(|one| one.as_object()).flatten() {
        all.entry(name).or_default().push(value);
    }
    all
}

/// Merges patches in their order. All changes of one item are merged in one pass, so that the time
/// is linear also for a patch that names an item many times.
fn merge(target: &mut Value, mut patches: &[&Value]) {
    while let [first, ..] = patches {
        let is_list = has_keys(target);
        let merges = |patch: &&&Value| match is_list {
            true => has_keys(patch) && !items_of(patch).is_empty(),
            false => target.is_object() && patch.is_object(),
        };
        let merged = &patches[..patches.iter().take_while(merges).count()];
        match target {
            Value::Object(fields) if !merged.is_empty() => {
                for (name, changes) in by_field(merged) {
                    let kept = changes.rsplit(|change| change.is_null()).next();
                    let kept = kept.unwrap_or_default();
                    if kept.len() < changes.len() {
                        fields.remove(name);
                    }
                    if !kept.is_empty() {
                        merge(fields.entry(name).or_insert(Value::Null), kept);
                    }
                }
            }
            Value::Array(items) if !merged.is_empty() => merge_items(items, merged),
            _ => *target = (*first).clone(),
        }
        patches = &patches[merged.len().max(1)..];
    }
}

fn merge_items(items: &mut Vec<Value>, patches: &[&Value]) {
    let mut positions = BTreeMap::new();
    for (at, item) in items.iter().enumerate() {
        positions.entry(key_of(item)).or_insert(at);
    }
    let (mut changes, mut count) = (BTreeMap::<usize, Vec<&Value>>::new(), items.len());
    for change in patches.iter().flat_map(|patch| items_of(patch)) {
        let at = *positions.entry(key_of(change)).or_insert(count);
        count = count.max(at + 1);
        changes.entry(at).or_default().push(change);
    }
    items.resize(count, Value::Null);
    for (at, changes) in changes {
        merge(&mut items[at], &changes);
    }
}

/// The most bytes of JSON that the merge of any selection of these values can have.
pub(crate) fn largest(values: &[&Value]) -> usize {
    if let [only] = values {
        return only.to_string().len();
    }
    let fields = by_field(values).into_iter();
    let fields =
        fields.map(|(name, values)| Value::from(&**name).to_string().len() + 2 + largest(&values));
    let (mut items, mut replacing, mut repeated) = (BTreeMap::<_, Vec<&Value>>::new(), 0, 0);
    for value in values.iter().filter(|value| !value.is_object()) {
        if !has_keys(value) {
            replacing = replacing.max(value.to_string().len());
            continue;
        }
        // A list that replaces another value keeps all of its items that have the same key. Later
        // changes go to the first of them.
        let (mut seen, mut bytes) = (BTreeSet::new(), 0);
        for item in items_of(value) {
            items.entry(key_of(item)).or_default().push(item);
            if !seen.insert(key_of(item)) {
                bytes += item.to_string().len() + 1;
            }
        }
        repeated = repeated.max(bytes);
    }
    let items = items.values().map(|values| largest(values) + 1);
    replacing.max(2 + fields.sum::<usize>().max(repeated + items.sum::<usize>()))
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

/// What no patch may change, because it must be the same at every site.
type Fixed = (Option<Needs>, Claims, Vec<Service>);

fn fixed(manifests: &[Value]) -> Fixed {
    // A patch may set a `subdomain`, and the site then checks all pods of that Job.
    let needs = needs_of(manifests).ok().map(|all| Needs {
        turns: Vec::new(),
        ..all.without(&[].into())
    });
    (needs, Claims::of(manifests), services(manifests))
}

/// Checks patches against the manifests that they are for. Each must have an effect if these are
/// `is_whole`; plain objects come and go. An error says what is wrong, and what to do.
pub fn check_all<'a>(
    manifests: &[Value],
    patches: impl IntoIterator<Item = &'a Value>,
    is_whole: bool,
) -> Vec<Result<(), String>> {
    let mut work = None;
    let checked = patches.into_iter().map(|patch| {
        let (before, patched) = work.get_or_insert_with(|| (fixed(manifests), manifests.to_vec()));
        patched.iter_mut().for_each(|one| apply(one, patch));
        let result = check_one((manifests, before), patched, patch, is_whole);
        let pairs = patched.iter_mut().zip(manifests);
        for (after, before) in pairs.filter(|(_, before)| means(patch, before)) {
            after.clone_from(before);
        }
        result
    });
    checked.collect()
}

fn check_one(
    (manifests, before): (&[Value], &Fixed),
    patched: &[Value],
    patch: &Value,
    is_whole: bool,
) -> Result<(), String> {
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
    (fixed(patched) == *before).then_some(()).ok_or_else(|| {
        "must not change what the application needs, the names of its claims, or the ports and selectors of its Services: change those in the manifests".to_owned()
    })
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::select;
    use proptest::test_runner::RngSeed;
    use serde_json::json;

    use super::*;

    fn check(manifests: &[Value], patch: &Value, is_whole: bool) -> Result<(), String> {
        check_all(manifests, [patch], is_whole).remove(0)
    }

    /// The merge as the manual describes it, one change after the other.
    fn merge_slowly(target: &mut Value, patch: &Value) {
        let is_keyed = has_keys(target) && has_keys(patch);
        match (target, patch) {
            (Value::Object(fields), Value::Object(changes)) => {
                for (name, change) in changes {
                    match change {
                        Value::Null => drop(fields.remove(name)),
                        _ => merge_slowly(fields.entry(name).or_insert(Value::Null), change),
                    }
                }
            }
            (Value::Array(items), Value::Array(changes)) if is_keyed && !changes.is_empty() => {
                for change in changes {
                    match items.iter_mut().find(|item| key_of(item) == key_of(change)) {
                        Some(item) => merge_slowly(item, change),
                        None => items.push(change.clone()),
                    }
                }
            }
            (target, patch) => *target = patch.clone(),
        }
    }

    fn any_value() -> impl Strategy<Value = Value> {
        let leaf = prop_oneof![Just(Value::Null), (0..2000).prop_map(Value::from)];
        leaf.prop_recursive(4, 60, 4, |inner| {
            let key = || select(&["a", "b"][..]);
            let named = (key(), inner.clone()).prop_map(|(name, v)| json!({"name": name, "v": v}));
            prop_oneof![
                vec((key(), inner.clone()), 0..3).prop_map(Value::from_iter),
                vec(named, 0..5).prop_map(Value::from),
                vec(inner, 0..2).prop_map(Value::from),
            ]
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            cases: 2000, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default()
        })]
        #[test]
        fn merging_at_once_gives_the_same_and_stays_within_its_bound(all in vec(any_value(), 1..5)) {
            let all = Vec::from_iter(&all);
            let (mut fast, mut slow) = (all[0].clone(), all[0].clone());
            merge(&mut fast, &all[1..]);
            all[1..].iter().for_each(|patch| merge_slowly(&mut slow, patch));
            prop_assert_eq!(&fast, &slow);
            prop_assert!(fast.to_string().len() <= largest(&all));
        }
    }

    #[test]
    fn a_patch_with_very_many_items_is_merged() {
        // A merge that searches the list for each item would take hours.
        let item = |number: usize| json!({"name": number.to_string()});
        let container = |env: Value| json!({"name": "main", "env": env});
        let mut pod = json!([container((0..100_000).map(item).collect())]);
        let patch = (100_000..200_000).map(|number| container(json!([item(number)])));
        merge(&mut pod, &[&patch.collect()]);
        assert_eq!(list(&pod[0], "env").len(), 200_000);
    }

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

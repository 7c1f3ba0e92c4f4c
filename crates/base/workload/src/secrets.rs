//! Hides the Secrets among the manifests of an application, and what machines are set up with.

use std::collections::BTreeSet;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use krake_model::AppView;
use krake_model::keys::{GENERATION, OBJECT};
use serde_json::Value;

use crate::encrypted::NOTE;
use crate::hooks::HOOK;
use crate::list;
use crate::machines::{MACHINE, STACK, is_machine};
use crate::possible::Content;

/// The annotation in which `kubectl apply` keeps a copy of the whole object.
const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";
/// What a reader sees instead of a value.
pub const HIDDEN: &str = "(hidden)";
/// The fields of a machine's spec that usually have passwords and keys.
const OF_MACHINES: [&str; 3] = ["userData", "template", "parameters"];
/// The fields of a Secret with its values.
const OF_SECRETS: [&str; 2] = ["data", "stringData"];
/// The fields of a Secret that have none. All others are hidden, because a typo can have any name.
const SHOWN: [&str; 6] = [
    "apiVersion",
    "kind",
    "metadata",
    "type",
    "immutable",
    "items",
];
/// The fewest bytes of an annotation that has a copy of an Application, also in a compressed form.
pub const COPY_BYTES_MIN: usize = 128;
/// The fewest bytes of a value that is looked for in messages. Shorter ones are in ordinary words.
const QUOTED_BYTES_MIN: usize = 4;
/// The most bytes that are kept of a message about a Secret. It is searched once for each value.
const MESSAGE_BYTES_MAX: usize = 8 * 1024;

/// Whether a manifest is a Secret, also with a typo in its kind.
pub fn means_secret(manifest: &Value) -> bool {
    let kind = manifest["kind"].as_str().unwrap_or_default();
    let is_core = !manifest["apiVersion"]
        .as_str()
        .is_some_and(|it| it.contains('/'));
    let is_alike = ["secret", "secrets"]
        .iter()
        .any(|it| kind.eq_ignore_ascii_case(it));
    kind == "Secret" || is_core && (is_alike || manifest["stringData"].is_object())
}

/// Whether a manifest or a patch has secret values.
pub fn is_secret(manifest: &Value) -> bool {
    let is_set = |field: &&str| !manifest["spec"][field].is_null();
    // A patch need not name its `apiVersion`.
    let is_patch = manifest["apiVersion"].is_null()
        && [MACHINE, STACK]
            .iter()
            .any(|kind| manifest["kind"] == *kind);
    means_secret(manifest)
        || ((is_machine(manifest) || is_patch) && OF_MACHINES.iter().any(is_set))
        || list(manifest, "items").iter().any(is_secret)
}

/// Whether an application has a Secret among its manifests or overrides.
pub fn has_secrets(application: &Value) -> bool {
    let spec = &application["spec"];
    let patches = list(spec, "overrides").iter().map(|entry| &entry["patch"]);
    let mut written = AppView::of_spec(spec).manifests().iter().chain(patches);
    written.any(is_secret)
}

/// An application without the values of its Secrets. `None` if it has nothing to hide.
pub fn hide(application: &Value) -> Option<Value> {
    let has_secrets = has_secrets(application);
    // Tools keep copies in annotations. Such a copy may have a Secret that was removed later.
    let is_copy = |value: &Value| {
        let text = value.as_str().unwrap_or_default();
        let has_kind = |kind: &&str| text.contains(kind) && text.contains("kind");
        (has_secrets && text.len() >= COPY_BYTES_MIN)
            || ["Secret", MACHINE, STACK].iter().any(has_kind)
    };
    let annotations = application["metadata"]["annotations"].as_object();
    if !has_secrets && !annotations.is_some_and(|all| all.values().any(is_copy)) {
        return None;
    }
    let mut shown = application.clone();
    hide_annotations(&mut shown, |_, value| is_copy(value));
    items(shown.pointer_mut("/spec/source/manifests")).for_each(hide_in);
    let overrides = items(shown.pointer_mut("/spec/overrides"));
    overrides
        .filter_map(|entry| entry.get_mut("patch"))
        .for_each(hide_in);
    Some(shown)
}

fn items(list: Option<&mut Value>) -> impl Iterator<Item = &mut Value> {
    list.and_then(Value::as_array_mut).into_iter().flatten()
}

fn hide_annotations(object: &mut Value, is_hidden: impl Fn(&str, &Value) -> bool) {
    if let Some(Value::Object(all)) = object.pointer_mut("/metadata/annotations") {
        all.remove(LAST_APPLIED);
        for (_, value) in all.iter_mut().filter(|(key, value)| is_hidden(key, value)) {
            *value = HIDDEN.into();
        }
    }
}

/// Hides a value. The keys of a map stay.
fn blank(value: &mut Value) {
    match value {
        Value::Object(fields) => fields.values_mut().for_each(|one| *one = HIDDEN.into()),
        other => *other = HIDDEN.into(),
    }
}

fn hide_in(manifest: &mut Value) {
    if !is_secret(manifest) {
        return;
    }
    manifest.as_object_mut().map(|fields| fields.remove(NOTE));
    hide_annotations(manifest, |key, _| {
        ![OBJECT, GENERATION, HOOK].contains(&key)
    });
    items(manifest.get_mut("items")).for_each(hide_in);
    for field in OF_MACHINES {
        if let Some(value) = manifest.pointer_mut(&format!("/spec/{field}")) {
            *value = HIDDEN.into();
        }
    }
    if !means_secret(manifest) {
        return;
    }
    for (field, value) in manifest.as_object_mut().into_iter().flatten() {
        if !SHOWN.contains(&field.as_str()) {
            blank(value);
        }
    }
    // Wrong indentation puts the values below `metadata`.
    for (field, value) in manifest
        .get_mut("metadata")
        .and_then(Value::as_object_mut)
        .into_iter()
        .flatten()
    {
        let is_shown = match field.as_str() {
            "name" | "namespace" => true,
            "labels" | "annotations" => value.is_object(),
            _ => false,
        };
        if !is_shown {
            blank(value);
        }
    }
}

/// The fields of a Secret that are no strings. A cluster would quote them in its refusal.
pub fn mistyped(secret: &Value) -> Vec<String> {
    let of_field = |field: &str| match &secret[field] {
        Value::Null => Vec::new(),
        Value::Object(values) => {
            let wrong = values
                .iter()
                .filter(|(_, one)| !one.is_string() && !one.is_null());
            Vec::from_iter(wrong.map(|(key, _)| format!("{field}.{}", key.escape_debug())))
        }
        _ => vec![field.to_owned()],
    };
    OF_SECRETS.into_iter().flat_map(of_field).collect()
}

fn leaves(value: &Value) -> Vec<String> {
    match value {
        Value::Null => Vec::new(),
        Value::String(text) => vec![text.clone()],
        Value::Array(items) => items.iter().flat_map(leaves).collect(),
        Value::Object(fields) => fields.values().flat_map(leaves).collect(),
        other => vec![other.to_string()],
    }
}

/// A cluster's message without the values of the Secrets among `manifests`. Users who may not read
/// Secrets see such messages in statuses and events.
pub fn scrub(message: &str, manifests: &[Value]) -> String {
    let (content, mut values) = (Content::new(manifests, &[]), Vec::new());
    for secret in content.objects(|kind| kind == "Secret") {
        for text in OF_SECRETS
            .iter()
            .flat_map(|field| leaves(&secret.object[field]))
        {
            let decoded = STANDARD.decode(&text).ok();
            values.extend(decoded.and_then(|bytes| String::from_utf8(bytes).ok()));
            let quoted = Value::from(&*text).to_string();
            values.push(quoted[1..quoted.len() - 1].to_owned());
            values.extend([STANDARD.encode(&text), text]);
        }
    }
    values.retain(|value| value.len() >= QUOTED_BYTES_MIN);
    if values.is_empty() {
        return message.to_owned();
    }
    // Only the original is searched. A value can be a part of `HIDDEN`, so replacing one value
    // after the other would let the message grow exponentially.
    let start = |bytes: usize| &message[..message.floor_char_boundary(bytes)];
    let mut is_hidden = vec![false; message.len()];
    for value in BTreeSet::from_iter(values) {
        for (at, _) in start(MESSAGE_BYTES_MAX + value.len()).match_indices(&value) {
            is_hidden[at..at + value.len()].fill(true);
        }
    }
    let mut shown = String::new();
    for (at, character) in start(MESSAGE_BYTES_MAX).char_indices() {
        if !is_hidden[at] {
            shown.push(character);
        } else if at == 0 || !is_hidden[at - 1] {
            shown.push_str(HIDDEN);
        }
    }
    shown.extend((message.len() > MESSAGE_BYTES_MAX).then_some('…'));
    shown
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_secrets_of_overrides_are_hidden() {
        let app = |value: &str| {
            let patches = [
                json!({"kind": "Secret", "stringData": {"key": value}}),
                json!({"kind": "VirtualMachine", "spec": {"userData": value}}),
                json!({"kind": "ConfigMap", "data": {"key": "shown"}}),
            ];
            json!({"spec": {"overrides": patches.map(|patch| json!({"patch": patch}))}})
        };
        assert_eq!(hide(&app("password")), Some(app(HIDDEN)));
    }

    #[test]
    fn annotations_and_misspelt_fields_are_hidden() {
        let packed = json!({"packed": "hunter2".repeat(20), "team": "blue"});
        let secret = json!({"kind": "Secret", "stringdata": {"a": "hunter2"}, "metadata":
            {"name": "db", "annotations": {"copy": "hunter2"}, "data": {"a": "hunter2"}}});
        let app = json!({"metadata": {"annotations": packed},
            "spec": {"source": {"manifests": [secret]}}});
        let shown = hide(&app).unwrap().to_string();
        assert!(!shown.contains("hunter2"), "{shown}");
        assert!(shown.contains("blue") && shown.contains("db"), "{shown}");
    }

    #[test]
    fn a_refusal_keeps_no_value_of_a_secret() {
        let secret = json!({"kind": "Secret", "stringData": {"k": 918_273_645, "l": "a\"b c"},
            "data": {"m": STANDARD.encode("hunter2"), "empty": null}});
        assert_eq!(mistyped(&secret), ["stringData.k"]);
        assert_eq!(
            scrub(r#"got &{Value:918273645}, "a\"b c", hunter2"#, &[secret]),
            r#"got &{Value:(hidden)}, "(hidden)", (hidden)"#
        );
    }

    #[test]
    fn no_copy_of_a_secret_stays() {
        let copy = json!({"annotations": {LAST_APPLIED: r#"{"kind":"Secret","x":"hunter2"}"#}});
        let secret = json!({"kind": "Secret", "metadata": copy,
            "data": {"a": "hunter2"}, "stringData": {"b": "hunter2"}});
        let settings = json!({"kind": "ConfigMap", "data": {"colour": "red"}});
        let app =
            |manifests| json!({"metadata": copy, "spec": {"source": {"manifests": manifests}}});
        for manifests in [
            json!([secret, settings]),
            json!([{"kind": "List", "items": [secret, settings]}]),
            json!([settings]),
        ] {
            let shown = hide(&app(manifests)).unwrap().to_string();
            assert!(
                !shown.contains("hunter2") && shown.contains("red"),
                "{shown}"
            );
        }
        assert_eq!(
            hide(&json!({"spec": {"source": {"manifests": [settings]}}})),
            None
        );
    }
}

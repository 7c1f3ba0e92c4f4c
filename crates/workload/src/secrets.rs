//! Hides the Secrets among the manifests of an application, and what machines are set up with.

use serde_json::Value;

use crate::machines::{MACHINE, STACK, is_machine};

/// The annotation in which `kubectl apply` keeps a copy of the whole object.
const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";
/// What a reader sees instead of a value.
pub const HIDDEN: &str = "(hidden)";
/// The fields of a machine's spec that usually have passwords and keys.
const OF_MACHINES: [&str; 3] = ["userData", "template", "parameters"];

fn is_secret(manifest: &Value) -> bool {
    let is_set = |field: &&str| !manifest["spec"][field].is_null();
    // A patch need not name its `apiVersion`.
    let is_patch = manifest["apiVersion"].is_null()
        && [MACHINE, STACK]
            .iter()
            .any(|kind| manifest["kind"] == *kind);
    manifest["kind"] == "Secret"
        || ((is_machine(manifest) || is_patch) && OF_MACHINES.iter().any(is_set))
        || manifest["items"].as_array().is_some_and(|list| any(list))
}

fn any(manifests: &[Value]) -> bool {
    manifests.iter().any(is_secret)
}

/// Whether an application has a Secret among its manifests or overrides.
pub fn has_secrets(application: &Value) -> bool {
    let manifests = application["spec"]["source"]["manifests"].as_array();
    let mut overrides = crate::list(&application["spec"], "overrides").iter();
    manifests.is_some_and(|manifests| any(manifests))
        || overrides.any(|entry| is_secret(&entry["patch"]))
}

/// An application without the values of its Secrets. `None` if it has nothing to hide.
pub fn hide(application: &Value) -> Option<Value> {
    // The copy may have a Secret that was removed later.
    let copy = application["metadata"]["annotations"][LAST_APPLIED].as_str();
    let is_in_copy = |kind: &&str| copy.is_some_and(|copy| copy.contains(kind));
    if !has_secrets(application) && !["Secret", MACHINE, STACK].iter().any(is_in_copy) {
        return None;
    }
    let mut shown = application.clone();
    hide_copy(&mut shown);
    hide_in(shown.pointer_mut("/spec/source/manifests"));
    let overrides = shown
        .pointer_mut("/spec/overrides")
        .and_then(Value::as_array_mut);
    let patches = overrides
        .into_iter()
        .flatten()
        .filter_map(|entry| entry.get_mut("patch"));
    hide_each(patches);
    Some(shown)
}

fn hide_copy(object: &mut Value) {
    let annotations = object.pointer_mut("/metadata/annotations");
    if let Some(annotations) = annotations.and_then(Value::as_object_mut) {
        annotations.remove(LAST_APPLIED);
    }
}

fn hide_in(manifests: Option<&mut Value>) {
    let manifests = manifests
        .and_then(Value::as_array_mut)
        .into_iter()
        .flatten();
    hide_each(manifests);
}

fn hide_each<'a>(manifests: impl Iterator<Item = &'a mut Value>) {
    for secret in manifests.filter(|manifest| is_secret(manifest)) {
        hide_copy(secret);
        hide_in(secret.get_mut("items"));
        for field in OF_MACHINES {
            if let Some(value) = secret.pointer_mut(&format!("/spec/{field}")) {
                *value = HIDDEN.into();
            }
        }
        for field in ["data", "stringData"] {
            match secret.get_mut(field) {
                Some(Value::Object(data)) => data.values_mut().for_each(|one| *one = HIDDEN.into()),
                Some(other) => *other = HIDDEN.into(),
                None => {}
            }
        }
    }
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

//! `CustomResourceDefinition`s: validation, and the kinds that they define.

use krake_kube_api::Cause;
use krake_kube_kinds::definitions;
pub(crate) use krake_kube_kinds::definitions::kinds;
use serde_json::{Value, json};

use super::object::{condition, next_condition, text};

/// Group and plural under which definitions are stored.
pub(crate) const CRDS: (&str, &str) = ("apiextensions.k8s.io", "customresourcedefinitions");

/// All errors in a definition.
pub(crate) fn check(definition: &Value) -> Vec<Cause> {
    let mut causes = definitions::check(definition);
    let group = text(definition, "/spec/group");
    if super::kinds::is_builtin_group(group) {
        causes.push(Cause::new("spec.group", format!("{group} is built in")));
    }
    causes
}

/// The status of a definition whose kinds are served, or `None` if it already has that status.
pub(crate) fn established(definition: &Value, now: &str) -> Option<Value> {
    let named = condition(definition, "NamesAccepted").is_some();
    let spec_names = definition.pointer("/spec/names").cloned()?;
    if named && definition.pointer("/status/acceptedNames") == Some(&spec_names) {
        return None;
    }
    Some(json!({
        "conditions": [
            next_condition(definition, "NamesAccepted", true, "NoConflicts", "no conflicts found", now),
            next_condition(definition, "Established", true, "InitialNamesAccepted",
                "the initial names have been accepted", now),
        ],
        "acceptedNames": spec_names,
        "storedVersions": Vec::from_iter(definitions::storage_version(definition)),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn definition() -> Value {
        json!({"metadata": {"name": "widgets.example.org"}, "spec": {"group": "example.org", "scope": "Namespaced",
            "names": {"plural": "widgets", "kind": "Widget", "shortNames": ["wi"]},
            "versions": [
                {"name": "v1", "served": true, "storage": true, "subresources": {"status": {}, "scale": {}},
                    "schema": {"openAPIV3Schema": {"type": "object"}}},
                {"name": "v0", "served": false, "storage": false, "schema": {"openAPIV3Schema": {"type": "object"}}}]}})
    }

    #[test]
    fn served_versions_become_kinds() {
        let kinds = kinds(&definition());
        assert_eq!(kinds.len(), 1);
        assert_eq!(kinds[0].full_name(), "example.org/v1/Widget");
        assert_eq!(kinds[0].singular, "widget");
        assert!(kinds[0].namespaced && kinds[0].status);
    }

    #[test]
    fn an_accepted_definition_is_left_alone() {
        let mut definition = definition();
        definition["status"] = established(&definition, "now").unwrap();
        assert_eq!(established(&definition, "later"), None);
        definition["spec"]["names"]["shortNames"] = json!(["wg"]);
        assert!(established(&definition, "later").is_some());
    }

    #[test]
    fn what_is_wrong_is_named() {
        assert!(check(&definition()).is_empty());
        let mut bad = definition();
        bad["metadata"]["name"] = "x".into();
        bad["spec"]["group"] = "apps".into();
        bad["spec"]["versions"][0]["storage"] = false.into();
        let fields: Vec<String> = check(&bad).into_iter().map(|cause| cause.field).collect();
        assert_eq!(fields, ["metadata.name", "spec.versions", "spec.group"]);
    }
}

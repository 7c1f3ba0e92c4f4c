//! Plain objects of custom kinds. Such a kind may have the name of another one, as Knative's
//! Service has, so only its group tells them apart.

use krake_model::Viewed as _;
use krake_model::keys::OPTIONAL;
use krake_model::plain::is_custom_group;
use serde_json::Value;

use crate::shipped::is_shipped;

fn group_in(api_version: &str) -> Option<&str> {
    let (group, _) = api_version.split_once('/')?;
    is_custom_group(group).then_some(group)
}

/// The API group of an object, if its kind is a custom one.
pub fn group_of(object: &Value) -> Option<&str> {
    group_in(object["apiVersion"].as_str()?)
}

/// Whether an object or a definition has the annotation [`OPTIONAL`].
pub fn is_marked_optional(object: &Value) -> bool {
    object.view().is_marked(OPTIONAL)
}

/// Whether a site that cannot apply this manifest runs the namespace without it.
pub fn is_optional(manifest: &Value) -> bool {
    is_marked_optional(manifest) && group_of(manifest).is_some() && is_shipped(manifest)
}

/// A name that no other kind has: `Service`, or `Service.serving.knative.dev`.
pub fn qualified(api_version: &str, kind: &str) -> String {
    match group_in(api_version) {
        Some(group) => format!("{kind}.{group}"),
        None => kind.to_owned(),
    }
}

/// The [`qualified`] name of an object's kind.
pub fn qualified_kind(object: &Value) -> String {
    let text = |key: &str| object[key].as_str().unwrap_or_default();
    qualified(text("apiVersion"), text("kind"))
}

#[cfg(test)]
mod tests {
    use krake_model::legacy::SERVED_ELSEWHERE;
    use serde_json::json;

    use super::*;
    use crate::needs::needs_of;
    use crate::shipped::manifest_of;
    use krake_model::keys::REFUSED;

    #[test]
    fn only_custom_kinds_have_their_group_in_their_name() {
        for (api_version, name) in [
            ("v1", "X"),
            ("apps/v1", "X"),
            ("krake.dev/v1", "X"),
            ("networking.k8s.io/v1", "X"),
            ("cert-manager.io/v1", "X.cert-manager.io"),
            ("snapshot.storage.k8s.io/v1", "X.snapshot.storage.k8s.io"),
        ] {
            assert_eq!(qualified(api_version, "X"), name);
        }
    }

    #[test]
    fn a_namespace_needs_a_kind_unless_it_is_optional_or_refused_everywhere() {
        let is_needed = |annotations: Value| {
            let object = json!({"apiVersion": "example.org/v1", "kind": "Lever",
                "metadata": {"name": "a", "uid": "u", "annotations": annotations}});
            !needs_of(&[manifest_of(&object)]).unwrap().kinds.is_empty()
        };
        assert!(is_needed(json!({})));
        assert!(!is_needed(json!({OPTIONAL: "true"})));
        assert!(!is_needed(json!({REFUSED: "no"})));
        assert!(is_needed(json!({REFUSED: format!("no{SERVED_ELSEWHERE}")})));
    }
}

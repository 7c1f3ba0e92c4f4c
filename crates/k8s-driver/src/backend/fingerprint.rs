//! Tells versions of an object apart, so that the driver notices changes by other clients.

use krake_model::Viewed as _;
use krake_model::keys::ORIGIN_ANNOTATION;
use krake_workload::{digest, ignored};
use serde_json::{Map, Value};

use crate::leases::is_waiting;
use crate::openshift;

/// Distinguishes versions of an object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Fingerprint {
    /// Changes when the object is deleted and created again.
    pub(super) uid: String,
    generation: Option<i64>,
    /// A digest of the content, for objects that have no generation.
    content: Option<String>,
    version: u64,
    /// Whether it is a Job that the site has suspended.
    pub(super) waits: bool,
}

impl Fingerprint {
    /// Whether `other` is a later version of the object with a different content. A change of the
    /// status alone does not count.
    pub(super) fn is_before(&self, other: &Self) -> bool {
        match (self.generation, other.generation) {
            (Some(own), Some(later)) if self.uid == other.uid => own < later,
            (None, None) if self.content == other.content => false,
            _ => self.version < other.version,
        }
    }
}

/// A digest of what people write into an object: everything but its status and most of its
/// metadata. `apiVersion` and `kind` are left out because items of a list lack them.
fn content(object: &Value) -> Option<String> {
    let of_server = ["apiVersion", "kind", "metadata", "status"];
    let fields = object.as_object()?.iter();
    let fields = fields.filter(|(key, _)| !of_server.contains(&key.as_str()));
    let mut content: Map<String, Value> = fields.map(|(k, v)| (k.clone(), v.clone())).collect();
    for part in ["labels", "annotations"] {
        let words = object["metadata"][part].as_object().into_iter().flatten();
        // Controllers store state in these annotations, such as that of autoscalers.
        let words = words.filter(|(key, _)| !key.contains("alpha.kubernetes.io/"));
        let words = words.filter(|(key, _)| *key != ORIGIN_ANNOTATION);
        let words: Map<String, Value> = words.map(|(k, v)| (k.clone(), v.clone())).collect();
        content.insert(format!("metadata.{part}"), words.into());
    }
    let name = object.view().name();
    openshift::drop_filled(name, &mut content);
    Some(digest(&Value::Object(content)))
}

pub(super) fn fingerprint(object: &Value) -> Fingerprint {
    // The generation also rises with an ignored field, and when the platform gives a Route a host.
    let enforced = ignored::without(object);
    let generation = object["metadata"]["generation"]
        .as_i64()
        .filter(|_| enforced.is_none() && !openshift::looks_like_route(object));
    let enforced = enforced.as_ref().unwrap_or(object);
    Fingerprint {
        uid: object.view().uid().to_owned(),
        generation,
        waits: is_waiting(object),
        content: generation.map_or_else(|| content(enforced), |_| None),
        version: object
            .view()
            .try_version()
            .and_then(|text| text.parse().ok())
            .unwrap_or(0),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_status_is_no_other_version_and_an_object_made_again_is() {
        let seen = |uid: &str, generation: Option<i64>, version: u32, most: u32| {
            let mut object = json!({
                "metadata": {"uid": uid, "resourceVersion": version.to_string()},
                "spec": {"maxReplicas": most},
                "status": {"currentReplicas": version},
            });
            if let Some(generation) = generation {
                object["metadata"]["generation"] = generation.into();
            }
            fingerprint(&object)
        };
        // The status has changed, for example that of an autoscaler.
        assert!(!seen("a", None, 1, 3).is_before(&seen("a", None, 2, 3)));
        assert!(seen("a", None, 1, 3).is_before(&seen("a", None, 2, 4)));
        assert!(!seen("a", None, 2, 4).is_before(&seen("a", None, 1, 3)));
        assert!(!seen("a", Some(1), 1, 3).is_before(&seen("a", Some(1), 2, 3)));
        assert!(seen("a", Some(1), 1, 3).is_before(&seen("a", Some(2), 2, 4)));
        let account = |role: &str, version: &str| {
            let metadata = json!({"annotations": {"role": role}, "resourceVersion": version});
            fingerprint(&json!({"metadata": metadata}))
        };
        assert!(account("a", "1").is_before(&account("b", "2")));
        assert!(!account("a", "1").is_before(&account("a", "2")));
        // The deleted object had a higher generation.
        assert!(seen("a", Some(7), 8, 3).is_before(&seen("b", Some(1), 9, 3)));
        assert!(!seen("b", Some(1), 9, 3).is_before(&seen("a", Some(7), 8, 3)));
    }
}

//! Helpers to read Kubernetes objects, which are stored as JSON.

pub(crate) use krake_kube_kinds::object::{condition, is_dying, is_true, list, name, number, text};
use serde_json::{Value, json};

/// Group and plural of a kind.
pub(crate) type Resource = (String, String);

/// The key of an object: resource, namespace (empty for cluster-scoped objects) and name.
pub(crate) type Key = (Resource, String, String);

/// A resource from its parts.
pub(crate) fn resource(group: &str, plural: &str) -> Resource {
    (group.to_owned(), plural.to_owned())
}

pub(crate) fn namespace(object: &Value) -> &str {
    text(object, "/metadata/namespace")
}

pub(crate) fn uid(object: &Value) -> &str {
    text(object, "/metadata/uid")
}

pub(crate) fn key(resource: &Resource, object: &Value) -> Key {
    (
        resource.clone(),
        namespace(object).to_owned(),
        name(object).to_owned(),
    )
}

pub(crate) fn annotation<'a>(object: &'a Value, key: &str) -> Option<&'a str> {
    object
        .get("metadata")?
        .get("annotations")?
        .get(key)?
        .as_str()
}

pub(crate) fn label<'a>(object: &'a Value, key: &str) -> Option<&'a str> {
    object.get("metadata")?.get("labels")?.get(key)?.as_str()
}

/// A condition for a new status. The transition time only changes when the condition's status does.
pub(crate) fn next_condition(
    old: &Value,
    kind: &str,
    status: bool,
    reason: &str,
    message: &str,
    now: &str,
) -> Value {
    let status = if status { "True" } else { "False" };
    let before = condition(old, kind).filter(|before| text(before, "/status") == status);
    let since = before.map_or(now, |before| text(before, "/lastTransitionTime"));
    let mut next = json!({"type": kind, "status": status, "lastTransitionTime": since});
    if !reason.is_empty() {
        next["reason"] = reason.into();
    }
    if !message.is_empty() {
        next["message"] = message.into();
    }
    next
}

/// The UID of the controller that owns an object.
pub(crate) fn controller(object: &Value) -> Option<&str> {
    list(object, "/metadata/ownerReferences")
        .iter()
        .find(|owner| owner.get("controller").and_then(Value::as_bool) == Some(true))
        .map(|owner| text(owner, "/uid"))
}

/// The owner reference of an object that `owner` creates and controls.
pub(crate) fn owned_by(owner: &Value) -> Value {
    json!([{"apiVersion": text(owner, "/apiVersion"), "kind": text(owner, "/kind"), "name": name(owner),
        "uid": uid(owner), "controller": true, "blockOwnerDeletion": true}])
}

/// A number, or a percentage of `of`, as in `maxSurge`.
pub(crate) fn share(value: Option<&Value>, of: i64, default: &str, round_up: bool) -> i64 {
    let text = match value {
        Some(Value::Number(number)) => return number.as_i64().unwrap_or(0),
        Some(Value::String(text)) => text,
        _ => default,
    };
    match text.strip_suffix('%').map(str::parse::<i64>) {
        Some(Ok(percent)) if round_up => (of * percent + 99) / 100,
        Some(Ok(percent)) => of * percent / 100,
        Some(Err(_)) => 0,
        None => text.parse().unwrap_or(0),
    }
}

/// A short name that depends only on the content.
pub(crate) fn short_hash(content: &Value) -> String {
    // The same letters as in Kubernetes: without vowels they form no words.
    const LETTERS: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";
    let hash = blake3::hash(content.to_string().as_bytes());
    hash.as_bytes()[..10]
        .iter()
        .map(|byte| char::from(LETTERS[usize::from(*byte) % LETTERS.len()]))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_read_as_in_kubernetes() {
        assert_eq!(share(Some(&json!("25%")), 3, "", true), 1);
        assert_eq!(share(Some(&json!("25%")), 3, "", false), 0);
        assert_eq!(share(Some(&json!(2)), 3, "", false), 2);
        assert_eq!(share(None, 8, "25%", true), 2);
    }

    #[test]
    fn a_condition_keeps_its_time_while_its_status_stays() {
        let old = json!({"status": {"conditions": [{"type": "Ready", "status": "True", "lastTransitionTime": "a"}]}});
        assert_eq!(
            next_condition(&old, "Ready", true, "", "", "b")["lastTransitionTime"],
            "a"
        );
        assert_eq!(
            next_condition(&old, "Ready", false, "", "", "b")["lastTransitionTime"],
            "b"
        );
    }
}

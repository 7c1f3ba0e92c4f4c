//! Lets a client write against the object as it is shown, although the store has another form.

use serde_json::{Value, json};

use super::Change;
use crate::service::{Service, Target};
use crate::store::Freshness;

/// Removes from an object or a patch what its client has only sent back from `shown`.
pub fn take_back(written: &mut Value, shown: &Value, stored: &Value) {
    if shown == stored {
        return;
    }
    match written {
        same if same == shown => *same = stored.clone(),
        Value::Object(fields) => fields.retain(|key, value| {
            let was_null = value.is_null();
            take_back(value, &shown[key], &stored[key]);
            let is_emptied = stored[key].is_null() && shown[key] != *value && *value == json!({});
            was_null || !value.is_null() && !is_emptied
        }),
        Value::Array(items) => items.retain_mut(|item| {
            let [shown, stored] = [shown, stored].map(|list| {
                let mut all = list.as_array().into_iter().flatten();
                let is_it = |other: &&Value| match item.get("name") {
                    Some(name) => other["name"] == *name && other["mountPath"] == item["mountPath"],
                    None => *other == item,
                };
                all.find(is_it).unwrap_or(&Value::Null)
            });
            take_back(item, shown, stored);
            !item.is_null()
        }),
        _ => {}
    }
}

/// Gives a whole object the stored fields that its client could not see.
fn restore_hidden(written: &mut Value, shown: &Value, stored: &Value) {
    let (Value::Object(written), Value::Object(stored)) = (written, stored) else {
        return;
    };
    for (key, stored) in stored {
        match (written.get_mut(key), shown.get(key)) {
            (Some(written), shown) => {
                restore_hidden(written, shown.unwrap_or(&Value::Null), stored);
            }
            (None, None) => drop(written.insert(key.clone(), stored.clone())),
            (None, Some(_)) => {}
        }
    }
}

/// The stored form of `patched`, which is `shown` after a JSON patch.
pub(super) fn stored_form(mut patched: Value, shown: &Value, stored: &Value) -> Value {
    take_back(&mut patched, shown, stored);
    restore_hidden(&mut patched, shown, stored);
    patched
}

/// Applies [`take_back`] to what a client has sent. A JSON patch has paths instead of an object, so
/// it runs on the shown object later.
pub(super) async fn without_shown(service: &Service, target: &Target, change: &mut Change) {
    let (Change::Replace(sent)
    | Change::Merge(sent)
    | Change::Strategic(sent)
    | Change::Apply(sent)) = change
    else {
        return;
    };
    if !target.hides() {
        return;
    }
    let (namespace, name) = (target.namespace.as_deref(), target.name.as_deref());
    let name = name.unwrap_or_default();
    let stored = service
        .store
        .get(&target.kind, namespace, name, Freshness::Any);
    // The write itself reports a missing object.
    if let Ok(stored) = stored.await
        && let Some(shown) = target.hidden(&stored)
    {
        take_back(sent, &shown, &stored);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_is_written_back_without_what_its_cluster_has_added() {
        let (own, token) = (
            json!({"name": "a", "mountPath": "/a"}),
            json!({"name": "token"}),
        );
        let stored = json!({"containers": [{"name": "c", "image": "1", "volumeMounts": [own]}]});
        let shown = json!({"nodeName": "n", "tolerations": [{"key": "not-ready"}], "containers":
            [{"name": "c", "image": "1", "imagePullPolicy": "Always", "volumeMounts": [own, token]}]});
        let (mut written, mut wanted) = (shown.clone(), stored.clone());
        written["tolerations"] = json!([{"key": "not-ready"}, {"key": "own"}]);
        wanted["tolerations"] = json!([{"key": "own"}]);
        for pod in [&mut written, &mut wanted] {
            (pod["containers"][0]["image"], pod["removed"]) = ("2".into(), Value::Null);
        }
        take_back(&mut written, &shown, &stored);
        assert_eq!(written, wanted);
    }

    #[test]
    fn a_patch_keeps_what_its_client_cannot_see_and_stores_nothing_that_is_only_shown() {
        let stored = json!({"notes": {"hidden": "a", "masked": "b", "gone": "c"}});
        let shown = json!({"notes": {"masked": "*", "gone": "c"}, "labels": {"site": "oslo"}});
        let patched = json!({"notes": {"masked": "*"}, "labels": {"site": "oslo", "new": "d"}});
        assert_eq!(
            stored_form(patched, &shown, &stored),
            json!({"notes": {"hidden": "a", "masked": "b"}, "labels": {"new": "d"}})
        );
    }
}

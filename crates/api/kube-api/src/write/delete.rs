//! Deletes objects: at once, or after their finalizers are removed.

use std::sync::Arc;

use serde_json::{Value, json};

use super::races::Races;
use super::{metadata, text};
use crate::error::ApiError;
use crate::service::{Hold, Service, Target};
use crate::store::{Freshness, revision_of};
use crate::table;

/// The finalizers that keep an object from being removed. Namespaces also have some in their
/// specification.
pub fn finalizers(object: &Value) -> Vec<String> {
    ["/metadata/finalizers", "/spec/finalizers"]
        .into_iter()
        .filter(|pointer| {
            *pointer == "/metadata/finalizers"
                || (text(object, "/kind"), text(object, "/apiVersion"))
                    == (Some("Namespace"), Some("v1"))
        })
        .filter_map(|pointer| object.pointer(pointer).and_then(Value::as_array))
        .flatten()
        .filter_map(Value::as_str)
        .map(ToOwned::to_owned)
        .collect()
}

/// Deletes an object: at once, or after its finalizers are removed. Returns the object, and the
/// revision of its removal if it is gone. That revision is 0 for a dry run.
pub(crate) async fn delete(
    service: &Service,
    target: &Target,
    options: &Value,
) -> Result<(Arc<Value>, Option<u64>), ApiError> {
    let name = target.name.as_deref().unwrap_or_default();
    let kind = &target.kind;
    let namespace = target.namespace.as_deref();
    let mut races = Races::begin();
    loop {
        let old = service
            .store
            .get(kind, namespace, name, Freshness::Latest)
            .await?;
        let wanted = |field: &str| text(options, &format!("/preconditions/{field}"));
        for field in ["uid", "resourceVersion"] {
            let found = text(&old, &format!("/metadata/{field}"));
            if wanted(field).is_some_and(|wanted| Some(wanted) != found) {
                let message = format!(
                    "Precondition failed: {field} is {}",
                    found.unwrap_or_default()
                );
                return Err(ApiError::conflict(message).about(&kind.group, &kind.kind, name));
            }
        }
        service.admission.admit_delete(kind, &old).await?;
        let dry_run = options
            .get("dryRun")
            .and_then(Value::as_array)
            .is_some_and(|l| !l.is_empty());
        let mut hold = service.admission.hold(kind, &old, options)?;
        let dying = text(&old, "/metadata/deletionTimestamp").is_some();
        if dying {
            // The object is already being deleted. New finalizers would start that again.
            hold.finalizers.clear();
            let left = old.pointer("/metadata/deletionGracePeriodSeconds");
            let left = left.and_then(Value::as_u64).unwrap_or(0);
            hold.grace_seconds = hold.grace_seconds.min(left);
        }
        let stays =
            !finalizers(&old).is_empty() || !hold.finalizers.is_empty() || hold.grace_seconds > 0;
        if dry_run {
            let object = if stays {
                Arc::new(marked(&old, &hold, jiff::Timestamp::now()))
            } else {
                old
            };
            return Ok((object, (!stays).then_some(0)));
        }
        let result = if stays {
            let object = marked(&old, &hold, jiff::Timestamp::now());
            if object == *old {
                return Ok((old, None));
            }
            service
                .store
                .update(kind, object, revision_of(&old))
                .await
                .map(|object| (object, None))
        } else {
            service
                .store
                .remove(kind, namespace, name, revision_of(&old))
                .await
                .map(|revision| (old, Some(revision)))
        };
        let was_late = (result.as_ref()).is_err_and(|error| error.reason == "Conflict");
        if !(was_late && races.lost().await) {
            return result;
        }
    }
}

/// Marks an object for deletion.
pub fn marked(old: &Value, hold: &Hold, now: jiff::Timestamp) -> Value {
    let mut object = old.clone();
    let seconds = i64::try_from(hold.grace_seconds).unwrap_or(i64::MAX);
    let until = now.saturating_add(jiff::SignedDuration::from_secs(seconds));
    let map = metadata(&mut object);
    let dying = map.contains_key("deletionTimestamp");
    let grace = map
        .get("deletionGracePeriodSeconds")
        .and_then(Value::as_u64);
    if !dying || grace.unwrap_or(0) > hold.grace_seconds {
        let until = until.unwrap_or(now);
        map.insert(
            "deletionTimestamp".to_owned(),
            table::whole_seconds(until).into(),
        );
        map.insert(
            "deletionGracePeriodSeconds".to_owned(),
            hold.grace_seconds.into(),
        );
    }
    if !hold.finalizers.is_empty() {
        let list = map
            .entry("finalizers".to_owned())
            .or_insert_with(|| json!([]));
        if let Some(list) = list.as_array_mut() {
            for name in &hold.finalizers {
                if !list.iter().any(|own| own == name) {
                    list.push(name.clone().into());
                }
            }
        }
    }
    if !hold.annotations.is_empty() {
        let notes = map
            .entry("annotations".to_owned())
            .or_insert_with(|| json!({}));
        if let Some(notes) = notes.as_object_mut() {
            let own = hold.annotations.iter().cloned();
            notes.extend(own.map(|(key, value)| (key, value.into())));
        }
    }
    if !dying {
        let generation = map.get("generation").and_then(Value::as_i64).unwrap_or(0);
        map.insert("generation".to_owned(), (generation + 1).into());
    }
    object
}

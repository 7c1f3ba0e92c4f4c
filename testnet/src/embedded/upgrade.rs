//! Gives the objects in a journal the defaults that an earlier version has not stored.
//!
//! A real API server adds new defaults when it reads an object. Without that, the next apply would
//! change each pod template and replace its pods.

use std::collections::BTreeMap;

use krake_kube_api::store::{Journal, revision_of};
use krake_kube_api::types::normalize;
use serde_json::Value;

use super::journal::Held;
use super::object::{controller, label, short_hash, text};
use super::simulate::sets::REVISION_LABEL;

/// An object as it would be stored now. `None` for those that only the cluster writes.
fn completed(kinds: &[krake_kube_api::Kind], object: &Value) -> Option<Value> {
    let group = text(object, "/apiVersion")
        .rsplit_once('/')
        .map_or("", |(group, _)| group);
    let kind = kinds
        .iter()
        .find(|kind| object["kind"] == kind.kind && kind.group == group)?;
    let is_own = match &*kind.kind {
        "Pod" => controller(object).is_some(),
        kind => ["Namespace", "Node", "Event", "Endpoints", "EndpointSlice"].contains(&kind),
    };
    if is_own {
        return None;
    }
    let mut new = object.clone();
    normalize(kind.schema.as_ref()?, &mut new, "").ok()?;
    krake_kube_kinds::admit(kind, Some(object), &mut new).ok()?;
    krake_kube_kinds::fill_cluster_defaults(&kind.kind, &mut new);
    Some(new)
}

/// Completes all objects, and writes those that change. They keep their revisions.
pub(crate) fn complete(held: &mut Held, journal: &dyn Journal) -> Result<(), String> {
    let kinds = krake_kube_kinds::all();
    let objects = held.objects.iter().map(|(_, object)| object);
    let completed: Vec<Option<Value>> = objects.clone().map(|one| completed(&kinds, one)).collect();
    // StatefulSets and DaemonSets know their current pods by a hash of the template.
    let hash = |object: &Value| Some(short_hash(object.pointer("/spec/template")?));
    let hashes: BTreeMap<String, String> = (objects.zip(&completed))
        .filter_map(|(old, new)| Some((hash(old)?, hash(new.as_ref()?)?)))
        .collect();
    let renamed = |revision: &str| {
        let old = revision.rsplit('-').next()?;
        Some(revision.replace(old, hashes.get(old)?))
    };
    for ((resource, object), new) in held.objects.iter_mut().zip(completed) {
        let mut new = new.unwrap_or_else(|| object.clone());
        if let Some(revision) = label(&new, REVISION_LABEL).and_then(renamed) {
            new["metadata"]["labels"][REVISION_LABEL] = revision.into();
        }
        for field in ["currentRevision", "updateRevision"] {
            if let Some(revision) = new["status"][field].as_str().and_then(renamed) {
                new["status"][field] = revision.into();
            }
        }
        if new != *object {
            journal.note(revision_of(object), resource, &new, false)?;
            *object = new;
        }
    }
    Ok(())
}

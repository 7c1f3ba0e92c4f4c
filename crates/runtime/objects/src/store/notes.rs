//! Hides from clients which fields of a plain object show the values of a site, and where a Job runs.
//!
//! The catalog has these notes in annotations. Terraform would plan to remove them on every run.

use std::sync::Arc;

use krake_kube_api::Kind;
use krake_model::GroupId;
use krake_model::keys::{ARRAY, ASSIGNED, PLACED, RUN_TIME, SITE, SITES};
use krake_node_catalog::records::{Home, Key};
use serde_json::Value;

use super::CatalogStore;

/// The annotations that are notes.
const NOTES: [&str; 6] = [ARRAY, ASSIGNED, PLACED, RUN_TIME, SITE, SITES];
/// The kinds whose objects can have notes.
const NOTED: [&str; 7] = [
    "jobs",
    "jobsets",
    "persistentvolumeclaims",
    "pods",
    "pytorchjobs",
    "rayjobs",
    "services",
];

/// Removes the notes from an object that a client gets.
pub fn hide(plural: &str, object: &mut Value) {
    if NOTED.contains(&plural)
        && let Some(Value::Object(metadata)) = object.get_mut("metadata")
        && let Some(Value::Object(all)) = metadata.get_mut("annotations")
        && NOTES.iter().filter_map(|note| all.remove(*note)).count() > 0
        && all.is_empty()
    {
        metadata.remove("annotations");
    }
}

/// Like [`hide`], for an object that may be shared.
pub(super) fn hidden(plural: &str, mut object: Arc<Value>) -> Arc<Value> {
    if NOTED.contains(&plural) {
        hide(plural, Arc::make_mut(&mut object));
    }
    object
}

impl CatalogStore {
    /// Gives a client's version of an object the notes of the stored one. If that is another version
    /// than the client has read, its write fails anyway.
    pub(super) fn restore_note(&self, kind: &Kind, group: GroupId, key: &str, object: &mut Value) {
        if !NOTED.contains(&kind.plural.as_str()) {
            return;
        }
        let note = |stored: &Value| stored["metadata"]["annotations"].clone();
        let found = match self.ahead.get(&self.catalog, key) {
            Some(written) => Some(note(&written)),
            None => (self.catalog.read(&Key::new(Home::Group(group), key)))
                .map(|(stored, _)| note(&stored)),
        };
        for key in NOTES {
            if let Some(note) = found.as_ref().and_then(|all| all.get(key)) {
                object["metadata"]["annotations"][key] = note.clone();
            }
        }
    }
}

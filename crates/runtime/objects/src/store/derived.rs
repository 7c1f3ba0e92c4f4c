//! Shows the manifests of ordinary Applications as if the catalog had them as plain objects.

use std::collections::BTreeMap;

use krake_consensus::{Change, Entry, Listed};
use krake_kube_api::{Cause, Kind, Scope, schema, types};
use krake_model::Viewed as _;
use krake_model::application::{AppPhase, ApplicationStatus};
use krake_model::plain::{self, PlainKind};
use krake_node_catalog::catalog::Catalog;
use krake_node_catalog::kinds::plain::SERVED;
use krake_node_catalog::records;
use krake_plain::derived;
use krake_workload::encrypted::is_encrypted;
use krake_workload::jobs::Progress;
use krake_workload::title;
use serde::Deserialize;
use serde_json::Value;

const APPLICATIONS: &str = "applications/";

/// Whether Applications show objects of a kind.
pub fn has(kind: &Kind) -> bool {
    plain::kind_of_plural(&krake_node_catalog::kinds::resource(kind))
        .is_some_and(derived::is_derived)
}

/// The fields of an Application on which its objects depend. The generation stands for the spec.
#[derive(Default, PartialEq, Deserialize)]
#[serde(default)]
struct DerivedFrom {
    metadata: Metadata,
    status: ApplicationStatus,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(default)]
struct Metadata {
    generation: i64,
}

impl DerivedFrom {
    fn of(entry: &Entry) -> Self {
        serde_json::from_slice(&entry.value).unwrap_or_default()
    }

    fn is_current(&self) -> bool {
        self.status.observed_generation == Some(self.metadata.generation)
    }

    fn is_ready(&self) -> bool {
        matches!(
            self.status.phase,
            Some(AppPhase::Running | AppPhase::Moving)
        ) && self.is_current()
    }
}

/// A manifest as an API server would store it.
///
/// # Errors
/// Why every cluster refuses it. The list is empty if it has a version that this node cannot check.
pub(crate) fn admitted(
    kind: &Kind,
    manifest: &Value,
    application: &Value,
) -> Result<Value, Vec<Cause>> {
    let is_known = manifest["apiVersion"] == kind.api_version();
    let schema = kind
        .schema
        .as_ref()
        .filter(|_| is_known)
        .ok_or_else(Vec::new)?;
    let mut object = manifest.clone();
    object.as_object_mut().map(|fields| fields.remove("status"));
    drop_nulls(&mut object);
    schema::prune_unknown(schema, &mut object);
    let mistyped = schema::check(schema, &object);
    if !mistyped.is_empty() {
        return Err(mistyped);
    }
    // Charts write empty values, such as `imagePullPolicy: ""`, which mean the default.
    types::normalize(schema, &mut object, "")
        .map_err(|error| vec![Cause::new("spec", error.message)])?;
    derived::adopt(&mut object, application);
    krake_kube_kinds::admit(kind, None, &mut object).map_err(|error| error.causes)?;
    Ok(object)
}

/// A manifest as an object. `None` if it is invalid: typed clients could not read a list with it.
fn object(kind: &Kind, manifest: &Value, application: &Value, from: &DerivedFrom) -> Option<Value> {
    if is_encrypted(manifest) {
        let mut object = manifest.clone();
        drop_nulls(&mut object);
        derived::adopt(&mut object, application);
        return Some(object);
    }
    let mut object = admitted(kind, manifest, application).ok()?;
    if let Some(status) = derived::ready_status(&object).filter(|_| from.is_ready()) {
        object["status"] = status;
    } else if kind.kind == "Job" {
        let progress = Progress::of(manifest, &from.status, from.is_current());
        object["status"] = derived::job_status(&object, progress);
    }
    Some(object)
}

/// Checks and completes a Secret of an Application once its values are decrypted. It is null if it
/// is invalid. Any other object stays as it is.
pub(crate) fn completed(object: Value) -> Value {
    let (mut metadata, owner) = (
        object["metadata"].clone(),
        &object["metadata"]["ownerReferences"][0],
    );
    let is_derived =
        object.view().uid() == derived::uid(&format!("{}/{}", owner["uid"], title(&object)));
    let Some(kind) = SERVED
        .iter()
        .find(|kind| is_derived && object["kind"] == kind.kind)
    else {
        return object;
    };
    (metadata["name"], metadata["uid"]) = (owner["name"].clone(), owner["uid"].clone());
    let completed = admitted(kind, &object, &serde_json::json!({"metadata": metadata}));
    completed.map_or(Value::Null, |mut completed| {
        completed["metadata"]["resourceVersion"] = metadata["resourceVersion"].take();
        completed
    })
}

/// One object of an Application, with the revision of that.
pub(super) fn of(application: &Value, plural: &str, name: &str) -> Option<Value> {
    let kind = SERVED
        .iter()
        .find(|kind| kind.plural == plural && has(kind))?;
    let mut all = derived::manifests(application);
    let (.., manifest) = all.find(|one| (one.0.plural, one.1) == (plural, name))?;
    let from = DerivedFrom::deserialize(application).unwrap_or_default();
    let mut object = object(kind, manifest, application, &from)?;
    object["metadata"]["resourceVersion"] = application["metadata"]["resourceVersion"].clone();
    Some(object)
}

fn drop_nulls(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|_, field| !field.is_null());
            fields.values_mut().for_each(drop_nulls);
        }
        Value::Array(items) => items.iter_mut().for_each(drop_nulls),
        _ => {}
    }
}

/// The chosen objects of a stored Application, by the keys that plain objects would have.
fn entries(entry: &Entry, is_chosen: impl Fn(&PlainKind, &str) -> bool) -> BTreeMap<String, Entry> {
    let application: Value = serde_json::from_slice(&entry.value).unwrap_or_default();
    let namespace = application.view().try_namespace();
    let from = DerivedFrom::of(entry);
    let chosen = derived::manifests(&application);
    let chosen =
        chosen.filter(|(kind, name, _)| derived::is_derived(kind) && is_chosen(kind, name));
    let shown = chosen.filter_map(|(plain, name, manifest)| {
        let kind = SERVED.iter().find(|kind| kind.plural == plain.plural)?;
        let value = records::write(&object(kind, manifest, &application, &from)?);
        let key = records::object_key(plain.plural, namespace?, name);
        Some((
            key,
            Entry {
                value,
                ..entry.clone()
            },
        ))
    });
    shown.collect()
}

/// The stored Applications of a namespace, or of all, whose text has all of these strings.
fn mentioning(catalog: &Catalog, namespace: Option<&str>, words: &[&str]) -> Vec<Entry> {
    let prefix = records::object_key("applications", namespace.unwrap_or_default(), "");
    let words: Vec<String> = words.iter().map(|word| format!(":\"{word}\"")).collect();
    let groups = catalog.shard_groups().into_iter();
    let all = groups.flat_map(|group| catalog.list(group, &prefix));
    let mentions = |entry: &Entry| {
        str::from_utf8(&entry.value).is_ok_and(|text| words.iter().all(|word| text.contains(word)))
    };
    all.map(|(_, entry)| entry).filter(mentions).collect()
}

fn is_stored(catalog: &Catalog, key: &str) -> bool {
    let group = catalog.group_of(&plain::app_of(&records::object_names(key).0));
    catalog.get(group, key).is_some()
}

/// The objects of a kind that the Applications in this node's replica have, and the implied ones.
pub fn list(catalog: &Catalog, kind: &Kind, scope: Scope<'_>) -> Listed {
    let is_chosen = |plain: &PlainKind, name: &str| {
        plain.plural == kind.plural && scope.name.is_none_or(|wanted| wanted == name)
    };
    let words: Vec<&str> = scope.name.into_iter().chain([&*kind.kind]).collect();
    let mut found = BTreeMap::from_iter(super::account::implied(catalog, kind, scope));
    for application in mentioning(catalog, scope.namespace, &words) {
        found.extend(entries(&application, is_chosen));
    }
    let after = scope.after;
    let after = after.map(|(namespace, name)| records::object_key(&kind.plural, namespace, name));
    found.retain(|key, _| Some(key) > after.as_ref() && !is_stored(catalog, key));
    Listed {
        entries: found.into_iter().collect(),
        more: 0,
    }
}

/// The name of the ordinary Application that has an object, unless that is a plain object.
pub fn origin(catalog: &Catalog, kind: &Kind, namespace: &str, name: &str) -> Option<String> {
    if is_stored(catalog, &records::object_key(&kind.plural, namespace, name)) {
        return None;
    }
    let candidates = mentioning(catalog, Some(namespace), &[&kind.kind, name]);
    candidates.iter().find_map(|entry| {
        let application: Value = serde_json::from_slice(&entry.value).ok()?;
        derived::manifests(&application)
            .find(|one| one.0.plural == kind.plural && one.1 == name)?;
        Some(application.view().try_name()?.to_owned())
    })
}

/// A Service as its user has written it: as a plain object, or in an Application.
pub fn stored_service(catalog: &Catalog, namespace: &str, name: &str) -> Option<Value> {
    let key = records::object("services", namespace, name);
    let stored = catalog.read(&key);
    stored.map(|(object, _)| object).or_else(|| {
        let candidates = mentioning(catalog, Some(namespace), &["Service", name]);
        candidates.iter().find_map(|entry| {
            let application: Value = serde_json::from_slice(&entry.value).ok()?;
            let mut all = derived::manifests(&application);
            Some(
                all.find(|one| one.2["kind"] == "Service" && one.1 == name)?
                    .2
                    .clone(),
            )
        })
    })
}

/// What the change of an Application changes in its objects.
pub fn changes(change: &Change) -> Vec<Change> {
    let versions = [&change.previous, &change.entry].map(Option::as_ref);
    let matters = |entry: &Entry| {
        let outline = DerivedFrom::of(entry);
        let has_job = str::from_utf8(&entry.value).is_ok_and(|text| text.contains(r#":"Job""#));
        (
            outline.metadata.generation,
            outline.is_ready(),
            has_job.then_some(outline.status),
        )
    };
    if !change.key.starts_with(APPLICATIONS) || versions[0].map(matters) == versions[1].map(matters)
    {
        return Vec::new();
    }
    let all = |entry: &Entry| entries(entry, |_, _| true);
    let [mut before, after] = versions.map(|entry| entry.map(all).unwrap_or_default());
    let mut changes = Vec::new();
    for (key, entry) in after {
        let previous = before.remove(&key);
        if previous.as_ref().is_none_or(|old| old.value != entry.value) {
            let entry = Some(entry);
            changes.push(Change {
                key,
                entry,
                previous,
            });
        }
    }
    changes.extend(before.into_iter().map(|(key, previous)| Change {
        key,
        entry: None,
        previous: Some(previous),
    }));
    changes
}

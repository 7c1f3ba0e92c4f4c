//! Reads what this node's replica has of a namespace's plain objects.

use krake_consensus::Entry;
use krake_kube_api::store::set_revision;
use krake_model::application::WholeNamespace;
use krake_model::keys::PART;
use krake_model::plain::{JOB_PREFIX, KINDS, PlainKind, app_of};
use krake_model::{AppKey, ApplicationSpec, GroupId, Viewed as _};
use krake_node_catalog::catalog::Catalog;
use krake_node_catalog::custom;
use krake_node_catalog::kinds::access::{ROLE_BINDINGS, ROLES};
use krake_node_catalog::kinds::spec_of;
use krake_node_catalog::records::{self, RecordError};
use krake_plain::batch::array;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// The entries of the objects whose kind is chosen, in the order of kinds and names.
pub(crate) fn entries(
    catalog: &Catalog,
    namespace: &str,
    is_chosen: impl Fn(&PlainKind) -> bool,
) -> Vec<(String, Entry)> {
    let group = catalog.group_of(&app_of(namespace));
    let kinds = KINDS.iter().filter(|kind| is_chosen(kind));
    let prefixes = kinds.map(|kind| records::object_key(kind.plural, namespace, ""));
    prefixes
        .flat_map(|prefix| catalog.list(group, &prefix))
        .collect()
}

/// The entries of the objects that clients have written. Those of custom kinds come last.
pub(crate) fn written(catalog: &Catalog, namespace: &str) -> Vec<(String, Entry)> {
    let group = catalog.group_of(&app_of(namespace));
    let mut found = entries(catalog, namespace, |kind| kind.is_written);
    for kind in custom::kinds_in(catalog, group) {
        let prefix = records::object_key(&kind, namespace, "");
        found.extend(catalog.list(group, &prefix));
    }
    found
}

/// Reads entries. One that cannot be read is an error: its sites would delete it (I11).
pub(crate) fn parse(entries: &[(String, Entry)]) -> Result<Vec<Value>, RecordError> {
    let read = |(key, entry): &(String, Entry)| records::read(key, &entry.value);
    entries.iter().map(read).collect()
}

/// The roles and bindings that go to the sites.
pub(crate) fn rights(catalog: &Catalog, namespace: &str) -> Result<Vec<Value>, RecordError> {
    let [roles, bindings] = [ROLES, ROLE_BINDINGS].map(|plural| {
        let prefix = records::object_key(plural, namespace, "");
        parse(&catalog.list(GroupId::META, &prefix))
    });
    Ok(krake_plain::rights::manifests(&roles?, &bindings?))
}

/// The Application with the name of the one that runs the plain objects.
pub(crate) fn application(catalog: &Catalog, namespace: &str) -> Option<Value> {
    application_named(catalog, &app_of(namespace))
}

/// An Application with its revision.
pub(crate) fn application_named(catalog: &Catalog, app: &AppKey) -> Option<Value> {
    let (mut object, entry) = catalog.read(&records::app_key(app))?;
    set_revision(&mut object, entry.modified.number());
    Some(object)
}

/// The key of one Application that runs a Job of a namespace.
pub(crate) fn job_application(catalog: &Catalog, namespace: &str) -> Option<String> {
    let prefix = records::object_key("applications", namespace, JOB_PREFIX);
    catalog.next_key(catalog.group_of(&app_of(namespace)), &prefix, None)
}

/// The spec of that Application, as the only field of an object. Its manifests are skipped, because
/// each write of a plain object asks for this.
pub(crate) fn outline(catalog: &Catalog, namespace: &str) -> Option<Value> {
    #[derive(Deserialize, Serialize)]
    struct Outline {
        spec: Spec,
    }
    #[derive(Deserialize, Serialize)]
    struct Spec {
        #[serde(default)]
        source: Source,
        #[serde(flatten)]
        rest: Map<String, Value>,
    }
    #[derive(Default, Deserialize, Serialize)]
    struct Source {
        namespace: Option<Value>,
    }
    let app = app_of(namespace);
    let (outline, _) = catalog.read(&records::app_key(&app).view::<Outline>())?;
    serde_json::to_value(outline).ok()
}

/// The spec of the Application without its manifests, or the one that it would get.
pub(crate) fn settings(catalog: &Catalog, namespace: &str) -> ApplicationSpec {
    let stored = outline(catalog, namespace).map(|object| spec_of(&object).0);
    let mut spec = stored.unwrap_or_default();
    spec.source.namespace = Some(WholeNamespace {});
    spec
}

/// Whether the namespace is being deleted.
pub(crate) fn is_ending(catalog: &Catalog, namespace: &str) -> bool {
    let key = records::object("namespaces", "", namespace);
    let object = catalog.read(&key);
    object.is_some_and(|(object, _)| object.view().is_deleted())
}

/// One of the objects that clients have written, as `KIND/NAME`.
pub(crate) fn example(catalog: &Catalog, namespace: &str) -> Option<String> {
    let group = catalog.group_of(&app_of(namespace));
    let first = |plural: &str, shown: &str| {
        let prefix = records::object_key(plural, namespace, "");
        let key = catalog.next_key(group, &prefix, None)?;
        Some(format!("{shown}/{}", records::object_names(&key).1))
    };
    let mut built_in = KINDS.iter().filter(|kind| kind.is_written);
    let found = built_in.find_map(|kind| first(kind.plural, kind.kind));
    found.or_else(|| (custom::kinds_in(catalog, group).iter()).find_map(|kind| first(kind, kind)))
}

/// Whether a namespace has the Application for plain objects.
pub(crate) fn has_application(catalog: &Catalog, namespace: &str) -> bool {
    outline(catalog, namespace).is_some_and(|object| object.app_view().is_composed())
}

/// Whether a namespace has plain objects, or their Application.
pub(crate) fn has_any(catalog: &Catalog, namespace: &str) -> bool {
    example(catalog, namespace).is_some()
        || has_application(catalog, namespace)
        || job_application(catalog, namespace).is_some()
}

/// Whether a stored Job is a part of an array. Most Jobs need no parsing for that.
pub(crate) fn is_part(entry: &Entry) -> bool {
    let job = || serde_json::from_slice(&entry.value).unwrap_or_default();
    memchr::memmem::find(&entry.value, PART.as_bytes()).is_some() && array::is_part(&job())
}

//! Applications of the Python Krake (`api: kubernetes`), as its `krakectl` prints them.

use std::collections::BTreeSet;

use krake_model::ids::is_dns_label;
use krake_workload::list;
use serde_json::{Value, json};

use super::load::{Document, Part};
use super::yaml::{Key, Node, Tree};
use super::{krake, observer, scalar};
use crate::cli::exit::Exit;
use crate::cli::report::{Outcome, Report};

/// The beginning of the namespaces that the Python Krake uses without a login.
const BUILT_IN: &str = "system:";
/// The settings that do not exist here, with what replaces them.
const GONE: [(&str, &str); 3] = [
    (
        "/spec/hooks",
        "its hooks are left out, so its pods get no KRAKE_COMPLETE_URL or KRAKE_SHUTDOWN_URL: use `preStop` for `shutdown`, and a Job with `spec.ttlAfterFinished` for `complete`",
    ),
    (
        "/spec/auto_cluster_create",
        "`auto_cluster_create` is left out: each site brings its own cluster",
    ),
    (
        "/spec/constraints/cluster/custom_resources",
        "its `custom_resources` are left out: it runs only at clusters that have every kind in its manifests",
    ),
];

/// Whether a document is such an application, and has manifests.
pub(super) fn is_one(node: &Node) -> bool {
    node.text("api") == Some("kubernetes")
        && node.text("kind") == Some("Application")
        && !items(node, "spec.manifest").is_empty()
}

fn items<'a>(node: &'a Node, path: &str) -> &'a [Node] {
    match node.at(path).map(|found| &found.tree) {
        Some(Tree::List(items)) => items,
        _ => &[],
    }
}

/// Whether a manifest would create a namespace. Each site does that itself.
fn is_namespace(manifest: &Node) -> bool {
    manifest.text("apiVersion") == Some("v1") && manifest.text("kind") == Some("Namespace")
}

/// The parts of the old document at their new paths, so that errors are shown at their places.
fn rearranged(old: &Node) -> Node {
    let node = |tree| Node {
        tree,
        span: old.place(""),
    };
    let map = |entries: Vec<(&str, Node)>| {
        let key = |text: &str| Key {
            text: text.to_owned(),
            span: old.place(""),
        };
        let entries = entries.into_iter().map(|(text, value)| (key(text), value));
        node(Tree::Map(entries.collect()))
    };
    let metadata = ["name", "namespace", "labels"].into_iter();
    let metadata = metadata.filter_map(|key| Some((key, old.get("metadata")?.get(key)?.clone())));
    let metadata = metadata.filter(|(_, value)| value.tree != Tree::Scalar(Value::Null));
    let manifests = items(old, "spec.manifest").iter();
    let manifests = manifests.filter(|one| !is_namespace(one)).cloned();
    let source = map(vec![("manifests", node(Tree::List(manifests.collect())))]);
    let mut spec = vec![("source", source)];
    let require = ["labels", "metrics"].map(|of| format!("spec.constraints.cluster.{of}"));
    let require = require.map(|path| items(old, &path)).concat();
    if !require.is_empty() {
        let placement = map(vec![("require", node(Tree::List(require)))]);
        spec.push(("placement", placement));
    }
    // `true` was the default there. Here it would also allow a move that leaves data behind.
    let stays = |moves: &&Node| moves.tree == Tree::Scalar(false.into());
    if let Some(moves) = old.at("spec.constraints.migration").filter(stays) {
        spec.push(("migration", map(vec![("enabled", moves.clone())])));
    }
    map(vec![
        ("apiVersion", node(Tree::Scalar("krake.dev/v1".into()))),
        ("kind", node(Tree::Scalar("Application".into()))),
        ("metadata", map(metadata.collect())),
        ("spec", map(spec)),
    ])
}

/// Makes the name and the namespace DNS labels. The Python Krake allowed more characters.
fn rename(application: &mut Value, notes: &mut Vec<String>) {
    let Some(metadata) = application["metadata"].as_object_mut() else {
        return;
    };
    for field in ["name", "namespace"] {
        let old = metadata.get(field).and_then(Value::as_str);
        let Some(old) = old.filter(|old| !is_dns_label(old)) else {
            continue;
        };
        if field == "namespace" && old.starts_with(BUILT_IN) {
            notes.push(format!("the current namespace replaces `{old}`"));
            metadata.remove(field);
        } else {
            let new = krake::label(&old.replace('/', "-"));
            notes.push(format!("its {field} becomes `{new}`"));
            metadata.insert(field.to_owned(), new.into());
        }
    }
}

/// Moves the manifests from the namespaces of the old cluster into that of their application.
/// Returns these namespaces.
fn gather(manifests: &mut [Value]) -> BTreeSet<String> {
    let leave = |object: &mut Value| {
        let namespace = object.as_object_mut()?.remove("namespace")?;
        Some(namespace.as_str()?.to_owned())
    };
    let metadata = manifests.iter_mut();
    let metadata = metadata.filter_map(|one| one.get_mut("metadata"));
    let named: BTreeSet<String> = metadata.filter_map(leave).collect();
    let bindings = manifests.iter_mut();
    for binding in bindings.filter(|one| one["kind"] == "RoleBinding") {
        let subjects = binding.get_mut("subjects").and_then(Value::as_array_mut);
        for subject in subjects.into_iter().flatten() {
            let own = subject["namespace"].as_str();
            if own.is_some_and(|own| own == "default" || named.contains(own)) {
                leave(subject);
            }
        }
    }
    named
}

/// Makes an Application of such a document.
///
/// # Errors
/// When its observer schema does not fit its manifests.
pub(super) fn translate(mut part: Part) -> Outcome<Document> {
    scalar::as_python_wrote(&mut part.node, &part.source.text);
    let (old, mut notes) = (part.node.to_value(), Vec::new());
    let mut document = Document::whole(Part {
        source: part.source.clone(),
        node: rearranged(&part.node),
    });
    let name = document.name().to_owned();
    rename(&mut document.object, &mut notes);
    if let Some(manifests) = document.manifests_mut() {
        let mut schemas = list(&old["spec"], "observer_schema").to_vec();
        schemas.retain(|schema| schema["kind"] != "Namespace");
        let named = gather(manifests).into_iter();
        notes.extend(named.map(|namespace| {
            format!("its objects in `{namespace}` now run in the application's namespace")
        }));
        notes.extend(observer::translate(manifests, &schemas).map_err(|message| {
            let place = part.snippet(part.node.place("spec.observer_schema"), "");
            Report::new(Exit::Invalid, "invalid", message).at(place)
        })?);
    }
    let is_set = |value: &Value| ![json!(null), json!(false), json!([])].contains(value);
    let gone = GONE.iter();
    let gone = gone.filter(|(pointer, _)| old.pointer(pointer).is_some_and(is_set));
    notes.extend(gone.map(|(_, instead)| (*instead).to_owned()));
    if old["status"]["state"] == "COMPLETED" || !old["metadata"]["deleted"].is_null() {
        notes.push("it had completed or was being deleted, and now starts again".to_owned());
    }
    let notes = notes.into_iter().map(|note| format!("{name}: {note}"));
    document.notes = notes.collect();
    Ok(document)
}

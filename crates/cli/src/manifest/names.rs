//! Finds the place in a manifest of a name about which a node warns.

use serde_json::Value;

use super::Document;

/// A node's warning. If it begins with a name of the manifests, such as
/// `till.bakery.svc.cluster.local`, the place of that name stands before it.
pub fn with_place(document: &Document, warning: &str) -> String {
    let name = warning
        .strip_prefix('`')
        .and_then(|rest| rest.split_once('`'));
    let manifests = &document.object["spec"]["source"]["manifests"];
    let path = name.and_then(|(name, _)| search(manifests, "spec.source.manifests", name));
    match path.and_then(|path| document.snippet(&path, "")) {
        Some(snippet) => format!("{}: {warning}", snippet.place()),
        None => warning.to_owned(),
    }
}

/// The path of the first text in a value that contains a name.
fn search(value: &Value, path: &str, name: &str) -> Option<String> {
    match value {
        Value::String(text) => text.contains(name).then(|| path.to_owned()),
        Value::Array(items) => (items.iter().enumerate())
            .find_map(|(index, item)| search(item, &format!("{path}[{index}]"), name)),
        Value::Object(fields) => {
            fields
                .iter()
                .find_map(|(key, field)| match key.contains(['.', '/']) {
                    true => search(field, path, name),
                    false => search(field, &format!("{path}.{key}"), name),
                })
        }
        _ => None,
    }
}

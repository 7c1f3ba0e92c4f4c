//! Reads YAML as `kubectl` does, and selects the plain manifests that become an Application.
//! `krakectl apply --name` and the dashboard share this, so both make the same Application.

pub mod scalar;
pub mod yaml;

use std::borrow::Borrow;
use std::collections::BTreeMap;

use krake_workload::hooks::{self, HOOK};
use krake_workload::machines::{MACHINE, STACK};

use self::yaml::{Node, Tree};

/// The objects in a document that lists several: a `List`, or what earlier versions of `krakectl`
/// print with `-o yaml`.
pub fn items(node: &Node) -> Option<&[Node]> {
    let is_list = node.text("kind").is_some_and(|kind| kind.ends_with("List"));
    match (&node.tree, node.get("items").map(|items| &items.tree)) {
        (_, Some(Tree::List(items))) if is_list => Some(items),
        (Tree::List(items), _) if items.is_empty() => Some(items),
        (Tree::List(items), _) if items.iter().any(|item| item.get("api").is_some()) => Some(items),
        _ => None,
    }
}

/// Whether a document is an object of the federation itself, which no Application contains.
pub fn is_of_federation(node: &Node) -> bool {
    let api = node.text("apiVersion").unwrap_or_default();
    api.split('/').next() == Some("krake.dev")
        && !matches!(node.text("kind"), Some(MACHINE | STACK))
}

/// The namespace that manifests share, and what the user should know of them.
#[derive(Debug)]
pub struct Shared {
    /// The namespace, if a manifest names one.
    pub namespace: Option<String>,
    /// Objects that were left out.
    pub notes: Vec<String>,
}

/// The positions of the manifests in each namespace.
pub type Namespaces = BTreeMap<String, Vec<usize>>;

/// Removes the manifests that are no part of the Application, and finds their namespace.
///
/// # Errors
/// When the remaining manifests name several namespaces.
pub fn select<T: Borrow<Node>>(plain: &mut Vec<T>) -> Result<Shared, Namespaces> {
    let hooks = leave_out_hooks(plain);
    let mut named = Namespaces::new();
    for (index, one) in plain.iter().enumerate() {
        if let Some(namespace) = metadata(one.borrow(), "namespace") {
            named.entry(namespace.to_owned()).or_default().push(index);
        }
    }
    if named.len() > 1 {
        return Err(named);
    }
    let namespace = named.into_keys().next();
    let is_own = |one: &T| {
        let node: &Node = one.borrow();
        node.text("apiVersion") == Some("v1")
            && node.text("kind") == Some("Namespace")
            && (namespace.is_none() || namespace.as_deref() == metadata(node, "name"))
    };
    let mut notes = Vec::new();
    // With several Namespace objects, the other objects may belong to any of them.
    if plain.len() > 1 && plain.iter().filter(|one| is_own(one)).count() == 1 {
        plain.retain(|one| !is_own(one));
        notes.push("the Namespace object is left out: each site creates the namespace of an application itself".to_owned());
    }
    notes.extend(hooks);
    Ok(Shared { namespace, notes })
}

fn metadata<'a>(node: &'a Node, field: &str) -> Option<&'a str> {
    node.get("metadata")?.text(field)
}

/// Removes the objects that `helm template` writes but Helm does not install, such as tests, unless
/// there are no others. Returns a note for the user.
fn leave_out_hooks<T: Borrow<Node>>(plain: &mut Vec<T>) -> Option<String> {
    let is_for_later = |one: &T| {
        let annotations = one.borrow().at("metadata.annotations");
        let events = annotations.and_then(|all| all.text(HOOK));
        events.is_some_and(hooks::is_for_later)
    };
    let count = plain.iter().filter(|one| is_for_later(one)).count();
    if count == 0 || count == plain.len() {
        return None;
    }
    plain.retain(|one| !is_for_later(one));
    let objects = if count == 1 {
        "object is"
    } else {
        "objects are"
    };
    Some(format!(
        "{count} {objects} left out: Helm does not install them with the chart ({HOOK}: test, pre-delete and the like)"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_chart_loses_its_tests_and_its_namespace_object() {
        let text = "{apiVersion: v1, kind: Namespace, metadata: {name: shop}}
---
{kind: Pod, metadata: {namespace: shop}, args: [--appendonly, yes]}
---
{kind: Pod, metadata: {namespace: checks, annotations: {helm.sh/hook: test}}}";
        let mut plain = yaml::parse(text).unwrap();
        let shared = select(&mut plain).unwrap();
        assert_eq!(shared.namespace.as_deref(), Some("shop"));
        assert_eq!((plain.len(), shared.notes.len()), (1, 2));
        assert_eq!(plain[0].to_value()["args"][1], "yes");
    }
}

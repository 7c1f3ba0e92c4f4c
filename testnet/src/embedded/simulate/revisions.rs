//! `ControllerRevision`: the templates that a `StatefulSet` or a `DaemonSet` has had.

use serde_json::{Value, json};

use super::super::object::{self, label, name, namespace, number, owned_by, resource, text};
use super::super::view::View;
use super::Write;
use super::sets::REVISION_LABEL;

const PLURAL: &str = "controllerrevisions";

/// Stores the present template of a set under a name and a hash, and removes the earlier ones that
/// no pod has or would get.
pub(super) fn keep(
    view: &View,
    set: &Value,
    (own, hash): (&str, &str),
    template: &Value,
) -> Vec<Write> {
    let (kind, all) = (resource("apps", PLURAL), view.controlled(set, PLURAL));
    let pods = view.controlled(set, "pods");
    let is_used = |revision: &Value| {
        let hash = label(revision, REVISION_LABEL);
        [own, text(set, "/status/currentRevision")].contains(&name(revision))
            || pods.iter().any(|pod| label(pod, REVISION_LABEL) == hash)
    };
    let unused = all.iter().filter(|revision| !is_used(revision));
    let mut writes = Vec::from_iter(unused.map(|one| Write::delete(&object::key(&kind, one), one)));
    if all.iter().all(|revision| name(revision) != own) {
        let last = all.iter().filter_map(|one| number(one, "/revision")).max();
        let mut object = json!({"apiVersion": "apps/v1", "kind": "ControllerRevision",
            "metadata": {"name": own, "namespace": namespace(set), "ownerReferences": owned_by(set),
                "labels": template["metadata"]["labels"]},
            "revision": last.unwrap_or(0) + 1, "data": {"spec": {"template": template}}});
        object["metadata"]["labels"][REVISION_LABEL] = hash.into();
        if view.get(&object::key(&kind, &object)).is_none() {
            writes.push(Write::Create {
                resource: kind,
                object,
            });
        }
    }
    writes
}

/// The template of the revision with this name.
pub(super) fn template(view: &View, set: &Value, revision: &str) -> Option<Value> {
    let all = view.controlled(set, PLURAL);
    let found = all.iter().find(|one| name(one) == revision)?;
    found.pointer("/data/spec/template").cloned()
}

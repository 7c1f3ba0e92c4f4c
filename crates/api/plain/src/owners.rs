//! Lets the objects of a site name the federation's objects as their owners.
//!
//! At its site, a workload has another UID, and a Deployment has other ReplicaSets. Clients follow
//! `ownerReferences` by UID, so they would find no pods under the workloads that a node lists.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use krake_model::Viewed as _;
use krake_model::plain::{APP, JOB_PREFIX};
use krake_workload::{counterparts, title};
use serde_json::{Value, json};

pub use crate::reflect::HASH;
use crate::reflect::revision_of;
use crate::shown::JOB_UIDS;

/// The objects of one namespace that can be owners, as a node lists them.
#[derive(Debug, Default)]
pub struct Owners {
    /// By `Kind/name`.
    listed: BTreeMap<String, Value>,
    /// The title of the object that stands for a ReplicaSet of a site, by the UID of that one.
    stand_ins: BTreeMap<String, String>,
}

fn text<'a>(value: &'a Value, field: &str) -> &'a str {
    value[field].as_str().unwrap_or_default()
}

/// Whether the Application with this name runs a listed object.
fn is_run_by(object: &Value, app: &str) -> bool {
    let mut owners = object.view().owners().iter();
    let application = owners.find(|owner| owner["apiVersion"] == "krake.dev/v1");
    let is_plain = app == APP || object["kind"] == "Job" && app.starts_with(JOB_PREFIX);
    application.map_or(is_plain, |owner| owner["name"] == app)
}

/// How many values of a template a pod lacks, and how many it has. Items with names are compared
/// by name, because a cluster adds containers, volumes and variables.
fn likeness(template: &Value, pod: &Value) -> [usize; 2] {
    let sum = |[a, b]: [usize; 2], [c, d]: [usize; 2]| [a + c, b + d];
    match template {
        Value::Null => [0, 0],
        Value::Object(fields) => {
            let fields = fields.iter().filter(|(key, _)| *key != HASH);
            let each = fields.map(|(key, value)| likeness(value, &pod[key]));
            each.fold([0, 0], sum)
        }
        Value::Array(items) => {
            let pairs = items.iter().zip(counterparts(items, pod));
            let each = pairs.map(|(item, other)| likeness(item, other.unwrap_or(&Value::Null)));
            each.fold([0, 0], sum)
        }
        value if value == pod => [0, 1],
        _ => [1, 0],
    }
}

impl Owners {
    /// Indexes the objects of a namespace.
    pub fn new(objects: impl IntoIterator<Item = Value>) -> Self {
        Self {
            listed: objects.into_iter().map(|one| (title(&one), one)).collect(),
            stand_ins: BTreeMap::new(),
        }
    }

    /// The listed Job of a pod.
    pub fn job_of(&self, pod: &Value) -> Option<&Value> {
        let owner = pod.view().owners().first()?;
        let job = self
            .listed
            .get(&format!("{}/{}", text(owner, "kind"), text(owner, "name")));
        job.filter(|job| job["kind"] == "Job" && job.view().uid() == owner["uid"])
    }

    /// The ReplicaSet of a pod of a Deployment: the one whose template is most like the pod, which
    /// overrides and webhooks may have changed. The Deployments of ordinary Applications have none,
    /// and stand in themselves.
    fn stand_in(&self, set: &str, pod: &Value) -> Option<String> {
        let hash = pod.view().label(HASH)?;
        let name = set.strip_suffix(hash)?.strip_suffix('-')?;
        let deployment = self.listed.get(&format!("Deployment/{name}"))?;
        let sets = self.listed.values().filter(|one| {
            one["kind"] == "ReplicaSet"
                && one["metadata"]["ownerReferences"][0]["uid"] == deployment.view().uid()
        });
        let best = sets.min_by_key(|set| {
            let [lacks, has] = likeness(&set["spec"]["template"], pod);
            (lacks, Reverse((has, revision_of(set))))
        });
        Some(title(best.unwrap_or(deployment)))
    }

    /// Rewrites the reference to the controller of an object of the Application `app`. It stays as
    /// it is if the node does not list that controller.
    pub fn relink(&mut self, object: &mut Value, app: &str) {
        let references = object.view().owners();
        let Some(at) = references.iter().position(|one| one["controller"] == true) else {
            return;
        };
        let [version, kind, name, uid] =
            ["apiVersion", "kind", "name", "uid"].map(|field| text(&references[at], field));
        if kind == "ReplicaSet" && !self.stand_ins.contains_key(uid) {
            let found = self.stand_in(name, object);
            self.stand_ins.extend(found.map(|it| (uid.to_owned(), it)));
        }
        let own = format!("{kind}/{name}");
        let owner = self.listed.get(self.stand_ins.get(uid).unwrap_or(&own));
        let Some(owner) = owner.filter(|one| one["apiVersion"] == version && is_run_by(one, app))
        else {
            return;
        };
        let (theirs, metadata) = (&owner["metadata"], &mut object["metadata"]);
        metadata["ownerReferences"][at] = json!({"apiVersion": owner["apiVersion"],
            "kind": owner["kind"], "name": theirs["name"], "uid": theirs["uid"],
            "controller": true, "blockOwnerDeletion": true});
        if owner["kind"] == "ReplicaSet" {
            // The selector of the ReplicaSet has this label.
            metadata["labels"][HASH] = theirs["labels"][HASH].clone();
        } else if owner["kind"] == "Job" && owner["spec"]["manualSelector"] != true {
            for key in JOB_UIDS {
                metadata["labels"][key] = theirs["uid"].clone();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::object;

    fn spec(variables: &[&str]) -> Value {
        let variables = Value::from_iter(variables.iter().map(|name| json!({"name": name})));
        json!({"containers": [{"name": "web", "image": "web:1", "env": variables}]})
    }

    fn set(hash: &str, variables: &[&str]) -> Value {
        let mut set = object("apps/v1", "ReplicaSet", &format!("web-{hash}"));
        set["metadata"]["labels"][HASH] = hash.into();
        set["metadata"]["ownerReferences"] = json!([{"uid": "Deployment-web"}]);
        set["spec"]["template"] = json!({"spec": spec(variables)});
        set
    }

    fn pod(kind: &str, owner: &str, variables: &[&str]) -> Value {
        let hash = owner.rsplit('-').next();
        json!({"spec": spec(variables), "metadata": {"labels": {HASH: hash}, "ownerReferences": [
            {"apiVersion": "apps/v1", "kind": kind, "name": owner, "uid": owner, "controller": true}]}})
    }

    fn linked(owners: &mut Owners, mut pod: Value, app: &str) -> [Value; 2] {
        owners.relink(&mut pod, app);
        [
            "/metadata/ownerReferences/0/uid",
            "/metadata/labels/pod-template-hash",
        ]
        .map(|pointer| pod.pointer(pointer).unwrap().clone())
    }

    #[test]
    fn during_a_rollout_each_pod_is_under_the_replica_set_of_its_template() {
        let web = object("apps/v1", "Deployment", "web");
        let mut owners = Owners::new([web, set("a", &["A", "B"]), set("b", &["A"])]);
        let mut of = |set, variables| linked(&mut owners, pod("ReplicaSet", set, variables), APP);
        assert_eq!(
            of("web-x", &["INJECTED", "A", "B"]),
            ["ReplicaSet-web-a", "a"]
        );
        assert_eq!(of("web-y", &["INJECTED", "A"]), ["ReplicaSet-web-b", "b"]);
        assert_eq!(of("other-z", &[]), ["other-z", "z"]);
    }

    #[test]
    fn a_pod_is_only_under_an_object_of_its_own_application() {
        let mut listed = ["Deployment", "StatefulSet"].map(|kind| object("apps/v1", kind, "web"));
        listed[0]["metadata"]["ownerReferences"] =
            json!([{"apiVersion": "krake.dev/v1", "name": "shop"}]);
        let mut owners = Owners::new(listed);
        let mut of = |kind, name, app| linked(&mut owners, pod(kind, name, &[]), app)[0].take();
        assert_eq!(of("ReplicaSet", "web-x", "shop"), "Deployment-web");
        assert_eq!(of("ReplicaSet", "web-y", "other"), "web-y");
        assert_eq!(of("StatefulSet", "web", APP), "StatefulSet-web");
        assert_eq!(of("StatefulSet", "web", "shop"), "web");
    }
}

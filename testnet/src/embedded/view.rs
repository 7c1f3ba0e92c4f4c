//! All objects of a cluster, with the indexes that the simulation needs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use krake_model::Resources;
use serde_json::Value;

use super::object::{Key, Resource, is_dying, key, label, list, namespace, resource, text, uid};
use super::simulate::pods;

/// All objects of a cluster.
#[derive(Debug, Default)]
pub(crate) struct View {
    objects: BTreeMap<Key, Arc<Value>>,
    by_uid: BTreeMap<String, Key>,
    /// The dependents of each object, by its UID.
    dependents: BTreeMap<String, BTreeSet<Key>>,
    /// The requested resources of all pods on each node.
    used: BTreeMap<String, Resources>,
    /// The objects in each namespace.
    inside: BTreeMap<String, BTreeSet<Key>>,
    /// The pods without a node.
    unscheduled: BTreeSet<Key>,
}

impl View {
    /// Adds or updates an object.
    pub(crate) fn put(&mut self, resource: &Resource, object: Arc<Value>) {
        let key = key(resource, &object);
        self.remove(&key);
        self.by_uid.insert(uid(&object).to_owned(), key.clone());
        for owner in list(&object, "/metadata/ownerReferences") {
            self.dependents
                .entry(text(owner, "/uid").to_owned())
                .or_default()
                .insert(key.clone());
        }
        if !key.1.is_empty() {
            self.inside
                .entry(key.1.clone())
                .or_default()
                .insert(key.clone());
        }
        if let Some((node, requests)) = pods::occupied(&key, &object) {
            let used = self.used.entry(node.to_owned()).or_insert(Resources::ZERO);
            *used = used.saturating_add(&requests);
        }
        if *resource == super::object::resource("", "pods")
            && text(&object, "/spec/nodeName").is_empty()
        {
            self.unscheduled.insert(key.clone());
        }
        self.objects.insert(key, object);
    }

    /// Removes an object.
    pub(crate) fn remove(&mut self, key: &Key) {
        let Some(object) = self.objects.remove(key) else {
            return;
        };
        self.by_uid.remove(uid(&object));
        self.unscheduled.remove(key);
        for owner in list(&object, "/metadata/ownerReferences") {
            let owner = text(owner, "/uid");
            if let Some(keys) = self.dependents.get_mut(owner) {
                keys.remove(key);
                if keys.is_empty() {
                    self.dependents.remove(owner);
                }
            }
        }
        if let Some(keys) = self.inside.get_mut(&key.1) {
            keys.remove(key);
            if keys.is_empty() {
                self.inside.remove(&key.1);
            }
        }
        if let Some((node, requests)) = pods::occupied(key, &object)
            && let Some(used) = self.used.get_mut(node)
        {
            *used = used.saturating_sub(&requests);
        }
    }

    pub(crate) fn get(&self, key: &Key) -> Option<&Arc<Value>> {
        self.objects.get(key)
    }

    pub(crate) fn by_uid(&self, uid: &str) -> Option<&Arc<Value>> {
        self.objects.get(self.by_uid.get(uid)?)
    }

    /// The key of the object with this UID.
    pub(crate) fn key_of(&self, uid: &str) -> Option<&Key> {
        self.by_uid.get(uid)
    }

    /// The objects that have `uid` as an owner.
    pub(crate) fn dependents<'a>(
        &'a self,
        uid: &str,
    ) -> impl Iterator<Item = (&'a Key, &'a Arc<Value>)> + use<'a> {
        self.dependents
            .get(uid)
            .into_iter()
            .flatten()
            .filter_map(|key| Some((key, self.objects.get(key)?)))
    }

    /// The objects of a resource that `owner` controls.
    pub(crate) fn controlled(&self, owner: &Value, plural: &str) -> Vec<&Arc<Value>> {
        let owner = uid(owner);
        self.dependents(owner)
            .filter(|(key, object)| {
                key.0.1 == plural && super::object::controller(object) == Some(owner)
            })
            .map(|(_, object)| object)
            .collect()
    }

    /// All objects in a namespace.
    pub(crate) fn inside<'a>(
        &'a self,
        namespace: &str,
    ) -> impl Iterator<Item = (&'a Key, &'a Arc<Value>)> + use<'a> {
        self.inside
            .get(namespace)
            .into_iter()
            .flatten()
            .filter_map(|key| Some((key, self.objects.get(key)?)))
    }

    /// All objects of a resource.
    pub(crate) fn all<'a>(
        &'a self,
        resource: &Resource,
    ) -> impl Iterator<Item = (&'a Key, &'a Arc<Value>)> + use<'a> {
        let from = (resource.clone(), String::new(), String::new());
        let resource = resource.clone();
        self.objects
            .range(from..)
            .take_while(move |(key, _)| key.0 == resource)
    }

    /// The objects of a resource in a namespace.
    pub(crate) fn all_inside<'a>(
        &'a self,
        resource: &Resource,
        namespace: &str,
    ) -> impl Iterator<Item = (&'a Key, &'a Arc<Value>)> + use<'a> {
        let from = (resource.clone(), namespace.to_owned(), String::new());
        let objects = self.objects.range(from.clone()..);
        objects.take_while(move |(key, _)| key.0 == from.0 && key.1 == from.1)
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &Key> {
        self.objects.keys()
    }

    /// The requested resources of all pods on a node.
    pub(crate) fn used(&self, node: &str) -> Resources {
        self.used.get(node).copied().unwrap_or(Resources::ZERO)
    }

    /// Whether a namespace accepts new objects.
    pub(crate) fn is_open(&self, name: &str) -> bool {
        let key = (resource("", "namespaces"), String::new(), name.to_owned());
        self.get(&key).is_some_and(|namespace| !is_dying(namespace))
    }

    /// The pods without a node.
    pub(crate) fn unscheduled(&self) -> Vec<Key> {
        self.unscheduled.iter().cloned().collect()
    }

    /// The services that select a pod.
    pub(crate) fn services_of(&self, pod: &Value) -> Vec<Key> {
        let is_selected = |service: &Value| {
            let selector = service["spec"]["selector"].as_object();
            selector.is_some_and(|selector| {
                !selector.is_empty()
                    && selector
                        .iter()
                        .all(|(key, value)| label(pod, key) == value.as_str())
            })
        };
        self.all_inside(&resource("", "services"), namespace(pod))
            .filter(|(_, service)| is_selected(service))
            .map(|(key, _)| key.clone())
            .collect()
    }
}

//! Runs the simulation: follows the store's events, calls [`simulate::step`] for every object that
//! a change may concern, and writes the results. It has no timer while nothing is due.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use krake_kube_api::store::{Read, revision_of};
use krake_kube_api::{Event, EventKind, Kind, MemoryStore, Registry, Store};
use serde_json::Value;
use tracing::debug;

use super::admission;
use super::crds;
use super::kinds::PRIORITY_CLASSES;
use super::object::{
    Key, Resource, controller, is_dying, key, list, namespace, resource, text, uid,
};
use super::simulate::claims::volume_key;
use super::simulate::pods::Kubelets;
use super::simulate::{Clock, Write, step};
use super::view::View;

/// The most events that are read at once.
const EVENTS_AT_ONCE: usize = 512;
/// The most steps between two chances for requests to run.
const STEPS_AT_ONCE: usize = 32;
/// Time after which a step is repeated that found the name of its new object taken.
const NAME_TAKEN: SignedDuration = SignedDuration::from_millis(200);

pub(crate) struct Controller {
    store: Arc<MemoryStore>,
    registry: Arc<Registry>,
    view: View,
    kubelets: Kubelets,
    position: u64,
    due: BTreeSet<Key>,
    wakes: BTreeMap<Key, Timestamp>,
}

/// A kind with only the properties that the store needs.
fn bare(resource: &Resource) -> Kind {
    Kind {
        group: resource.0.clone(),
        version: String::new(),
        kind: String::new(),
        plural: resource.1.clone(),
        singular: String::new(),
        short_names: Vec::new(),
        categories: Vec::new(),
        namespaced: true,
        status: true,
        free_names: false,
        unwritten: &[],
        read_only: false,
        schema: None,
        columns: Vec::new(),
    }
}

impl Controller {
    pub(crate) fn new(store: Arc<MemoryStore>, registry: Arc<Registry>) -> Self {
        let mut controller = Self {
            store,
            registry,
            view: View::default(),
            kubelets: Kubelets::default(),
            position: 0,
            due: BTreeSet::new(),
            wakes: BTreeMap::new(),
        };
        controller.read_all();
        controller
    }

    /// Reads all objects, at the start and when events were missed.
    fn read_all(&mut self) {
        self.position = self.store.log().end();
        self.view = View::default();
        for (resource, object) in self.store.all() {
            self.due.insert(key(&resource, &object));
            self.serve(&resource, &object, false);
            self.view.put(&resource, object);
        }
    }

    /// Serves or removes the kinds of a definition.
    fn serve(&self, resource: &Resource, object: &Value, gone: bool) {
        if (resource.0.as_str(), resource.1.as_str()) != crds::CRDS {
            return;
        }
        let (group, plural) = (
            text(object, "/spec/group"),
            text(object, "/spec/names/plural"),
        );
        self.registry.remove(group, plural);
        if !gone {
            for kind in crds::kinds(object) {
                self.registry.insert(kind);
            }
        }
    }

    /// Processes all new events.
    fn follow(&mut self) {
        loop {
            match self.store.log().read(self.position, EVENTS_AT_ONCE) {
                Read::Gone => {
                    debug!("events were missed; all objects are read again");
                    self.read_all();
                    return;
                }
                Read::Events(events, next) => {
                    self.position = next;
                    if events.is_empty() {
                        return;
                    }
                    for event in events {
                        self.take(event);
                    }
                }
            }
        }
    }

    fn take(&mut self, event: Event) {
        let Event {
            kind,
            resource,
            object,
            previous,
            ..
        } = event;
        let object = object.value();
        let gone = kind == EventKind::Deleted;
        let key = key(&resource, &object);
        self.serve(&resource, &object, gone);
        if gone {
            self.view.remove(&key);
            self.kubelets.forget(uid(&object));
            self.wakes.remove(&key);
        } else {
            self.view.put(&resource, Arc::clone(&object));
            self.due.insert(key);
        }
        self.concern(&resource, &object, gone);
        if let Some(previous) = previous {
            let previous = previous.value();
            self.concern_owners(&previous);
            if resource.1 == "pods"
                && previous["metadata"]["labels"] != object["metadata"]["labels"]
            {
                self.due.extend(self.view.services_of(&previous));
            }
        }
    }

    fn concern_owners(&mut self, object: &Value) {
        for owner in list(object, "/metadata/ownerReferences") {
            if let Some(key) = self.view.key_of(text(owner, "/uid")) {
                self.due.insert(key.clone());
            }
        }
    }

    /// Schedules a step for every object that a change of this one concerns.
    fn concern(&mut self, changed: &Resource, object: &Value, gone: bool) {
        self.concern_owners(object);
        if gone || is_dying(object) {
            let dependents = self.view.dependents(uid(object));
            let dependents: Vec<Key> = dependents.map(|(key, _)| key.clone()).collect();
            self.due.extend(dependents);
            let namespace = (
                resource("", "namespaces"),
                String::new(),
                namespace(object).to_owned(),
            );
            let definition = (
                resource(crds::CRDS.0, crds::CRDS.1),
                String::new(),
                format!("{}.{}", changed.1, changed.0),
            );
            for key in [namespace, definition] {
                if self.view.get(&key).is_some_and(|object| is_dying(object)) {
                    self.due.insert(key);
                }
            }
        }
        // A deleted claim waits for its pods, and the next pod of a StatefulSet for such a claim.
        let waiting = match changed.1.as_str() {
            "pods" if gone => Some(resource("", "persistentvolumeclaims")),
            "persistentvolumeclaims" if gone => Some(resource("apps", "statefulsets")),
            _ => None,
        };
        if let Some(waiting) = waiting {
            let waiting = self.view.all_inside(&waiting, namespace(object));
            self.due.extend(waiting.map(|(key, _)| key.clone()));
        }
        match (changed.0.as_str(), changed.1.as_str()) {
            ("", "pods") => {
                self.due.extend(self.view.services_of(object));
                if gone || super::simulate::pods::is_finished(object) {
                    self.due.extend(self.view.unscheduled());
                    // A Deployment waits for the end of old pods. Their ReplicaSet does not change
                    // then, because it does not count terminating pods.
                    let set = controller(object).and_then(|set| self.view.by_uid(set));
                    if let Some(set) = set.cloned() {
                        self.concern_owners(&set);
                    }
                }
            }
            ("", "persistentvolumeclaims") if gone => {
                self.due.insert(volume_key(object));
            }
            ("", "persistentvolumes") => {
                let volume = key(changed, object);
                let claims = self.view.all(&resource("", "persistentvolumeclaims"));
                let claims = claims.filter(|(_, claim)| volume_key(claim) == volume);
                self.due.extend(claims.map(|(key, _)| key.clone()));
            }
            ("", "nodes") => {
                self.due.extend(self.view.unscheduled());
                let sets = resource("apps", "daemonsets");
                let sets: Vec<Key> = self.view.all(&sets).map(|(key, _)| key.clone()).collect();
                self.due.extend(sets);
            }
            // Any controller may have been refused a pod of this class.
            PRIORITY_CLASSES => self.due.extend(self.view.keys().cloned()),
            _ => {}
        }
    }

    /// Runs until the store is dropped.
    pub(crate) async fn run(mut self) {
        let mut newest = self.store.log().newest();
        let mut steps = 0;
        loop {
            newest.mark_unchanged();
            self.follow();
            self.wake(Timestamp::now());
            if let Some(key) = self.due.pop_first() {
                self.one(&key).await;
                steps += 1;
                if steps % STEPS_AT_ONCE == 0 {
                    tokio::task::yield_now().await;
                }
                continue;
            }
            let wait = self.wakes.values().min().map(|wake| {
                let wait = wake.duration_since(Timestamp::now());
                std::time::Duration::try_from(wait).unwrap_or_default()
            });
            match wait {
                None => {
                    if newest.changed().await.is_err() {
                        return;
                    }
                }
                Some(wait) => tokio::select! {
                    changed = newest.changed() => if changed.is_err() { return },
                    () = tokio::time::sleep(wait) => {}
                },
            }
        }
    }

    /// Schedules a step for the objects whose time has come.
    fn wake(&mut self, now: Timestamp) {
        let ready: Vec<Key> = self
            .wakes
            .iter()
            .filter(|(_, wake)| **wake <= now)
            .map(|(key, _)| key.clone())
            .collect();
        for key in ready {
            self.wakes.remove(&key);
            self.due.insert(key);
        }
    }

    async fn one(&mut self, key: &Key) {
        let Some(object) = self.view.get(key).cloned() else {
            return;
        };
        let clock = Clock::at(Timestamp::now());
        let outcome = step(&self.view, &mut self.kubelets, key, &object, &clock);
        match outcome.wake {
            Some(wake) => {
                self.wakes.insert(key.clone(), wake);
            }
            None => {
                self.wakes.remove(key);
            }
        }
        for write in outcome.writes {
            match self.make(write, &clock).await {
                Ok(()) => {}
                // It may be left from a deleted owner of the same name. Its end then concerns only
                // that owner, so no event would lead to this step again.
                Err(error) if error.reason == "AlreadyExists" => {
                    let again = clock.now + NAME_TAKEN;
                    let wake = self.wakes.entry(key.clone()).or_insert(again);
                    *wake = again.min(*wake);
                }
                // Another client changed the object first: the step is repeated on the new state.
                Err(error) => {
                    debug!(?key, %error, "a change of the simulation was refused");
                    self.due.insert(key.clone());
                    tokio::task::yield_now().await;
                    return;
                }
            }
        }
    }

    async fn make(&self, write: Write, clock: &Clock) -> Result<(), krake_kube_api::ApiError> {
        match write {
            Write::Create { resource, object } => {
                let object = admission::complete(object, &clock.text);
                self.store.create(&bare(&resource), object).await.map(drop)
            }
            Write::Update { key, object } => self.update(&key, object).await,
            Write::Delete {
                key,
                object,
                foreground,
                now,
            } => {
                let hold = admission::hold(&key.0, &object, foreground, now);
                let stays = !krake_kube_api::finalizers(&object).is_empty()
                    || !hold.finalizers.is_empty()
                    || hold.grace_seconds > 0;
                if stays {
                    let marked = krake_kube_api::marked(&object, &hold, clock.now);
                    if marked == *object {
                        return Ok(());
                    }
                    return self.update(&key, marked).await;
                }
                self.remove(&key, revision_of(&object)).await
            }
        }
    }

    async fn remove(&self, key: &Key, revision: u64) -> Result<(), krake_kube_api::ApiError> {
        let namespace = Some(key.1.as_str());
        self.store
            .remove(&bare(&key.0), namespace, &key.2, revision)
            .await
            .map(drop)
    }

    async fn update(&self, key: &Key, mut object: Value) -> Result<(), krake_kube_api::ApiError> {
        let revision = revision_of(&object);
        let grace = object.pointer("/metadata/deletionGracePeriodSeconds");
        let over = grace.and_then(Value::as_u64).unwrap_or(0) == 0;
        if is_dying(&object) && over && krake_kube_api::finalizers(&object).is_empty() {
            return self.remove(key, revision).await;
        }
        let old = self.view.get(key);
        if old.is_some_and(|old| old.get("spec") != object.get("spec")) && key.0.1 != "pods" {
            let generation = object["metadata"]["generation"].as_i64();
            object["metadata"]["generation"] = (generation.unwrap_or(0) + 1).into();
        }
        self.store.update(&bare(&key.0), object, revision).await?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::simulate::tests::{template, workload};
    use super::*;

    /// Runs all steps that are due.
    async fn settle(controller: &mut Controller) {
        controller.follow();
        while let Some(key) = controller.due.pop_first() {
            controller.one(&key).await;
            controller.follow();
        }
    }

    #[tokio::test]
    async fn a_deployment_that_is_created_again_before_its_old_set_is_gone_gets_a_new_one() {
        let default = json!({"metadata": {"name": "default", "uid": "default"}});
        let objects = vec![(resource("", "namespaces"), default)];
        let store = Arc::new(MemoryStore::new(None, 0, objects));
        let mut controller = Controller::new(store, Arc::default());
        let clock = Clock::at(Timestamp::now());
        let deployments = resource("apps", "deployments");
        let object = workload("Deployment", 1, &template("web", json!({}), "100m"));
        let web = key(&deployments, &object);
        let create = || Write::Create {
            resource: deployments.clone(),
            object: object.clone(),
        };
        controller.make(create(), &clock).await.unwrap();
        settle(&mut controller).await;
        let old = Arc::clone(controller.view.get(&web).unwrap());

        controller.remove(&web, revision_of(&old)).await.unwrap();
        controller.make(create(), &clock).await.unwrap();
        settle(&mut controller).await;
        controller.wake(Timestamp::now() + NAME_TAKEN);
        settle(&mut controller).await;

        let new = controller.view.get(&web).unwrap();
        assert_ne!(uid(new), uid(&old));
        assert_eq!(controller.view.controlled(new, "replicasets").len(), 1);
    }

    /// A controller of a cluster with one Kubernetes node and these objects.
    async fn cluster(objects: &[(&Resource, &Value)]) -> Controller {
        let mut controller = Controller::new(
            Arc::new(MemoryStore::new(None, 0, Vec::new())),
            Arc::default(),
        );
        let default = json!({"metadata": {"name": "default"}});
        create(&mut controller, &resource("", "namespaces"), &default).await;
        let nodes = super::super::simulate::nodes::nodes("t", "4", "4Gi", 10, "t").unwrap();
        create(&mut controller, &resource("", "nodes"), &nodes[0]).await;
        for (resource, object) in objects {
            create(&mut controller, resource, object).await;
        }
        controller
    }

    async fn create(controller: &mut Controller, resource: &Resource, object: &Value) {
        let (resource, object) = (resource.clone(), object.clone());
        let (write, clock) = (
            Write::Create { resource, object },
            Clock::at(Timestamp::now()),
        );
        controller.make(write, &clock).await.unwrap();
        rest(controller).await;
    }

    async fn edit(controller: &mut Controller, key: &Key, pointer: &str, value: Value) {
        let mut object = (**controller.view.get(key).unwrap()).clone();
        *object.pointer_mut(pointer).unwrap() = value;
        controller.update(key, object).await.unwrap();
        rest(controller).await;
    }

    /// Runs until no pod starts or stops, and asserts that no object has missed a change.
    async fn rest(controller: &mut Controller) {
        settle(controller).await;
        while controller.wakes.keys().any(|key| key.0.1 == "pods") {
            controller.wake(Timestamp::now());
            settle(controller).await;
        }
        let (view, clock) = (&controller.view, Clock::at(Timestamp::now()));
        for key in view.keys() {
            let outcome = step(
                view,
                &mut controller.kubelets,
                key,
                view.get(key).unwrap(),
                &clock,
            );
            assert!(outcome.writes.is_empty(), "{key:?} was not woken");
        }
    }

    #[tokio::test]
    async fn every_kind_of_update_gets_its_new_pods() {
        for (kind, strategy) in [
            ("Deployment", "Recreate"),
            ("Deployment", "RollingUpdate"),
            ("StatefulSet", ""),
            ("DaemonSet", ""),
        ] {
            let plural = resource("apps", &format!("{}s", kind.to_lowercase()));
            let mut web = workload(kind, 1, &template("web", json!({}), "1"));
            web["spec"]["strategy"]["type"] = strategy.into();
            let mut controller = cluster(&[(&plural, &web)]).await;
            for image in ["x:2", "x:1"] {
                let pointer = "/spec/template/spec/containers/0/image";
                edit(&mut controller, &key(&plural, &web), pointer, image.into()).await;
                let pods = controller.view.all(&resource("", "pods"));
                let images = pods.map(|(_, pod)| text(pod, "/spec/containers/0/image"));
                assert_eq!(Vec::from_iter(images), [image], "{kind} {strategy}");
            }
        }
    }

    #[tokio::test]
    async fn a_pod_that_loses_its_label_leaves_the_endpoints() {
        let metadata = json!({"name": "web", "namespace": "default", "labels": {"app": "web"}});
        let service = json!({"metadata": metadata, "spec": {"selector": {"app": "web"}}});
        let (pods, pod) = (resource("", "pods"), json!({"metadata": metadata}));
        let mut controller = cluster(&[(&resource("", "services"), &service), (&pods, &pod)]).await;
        let endpoints = key(&resource("", "endpoints"), &service);
        assert_ne!(
            controller.view.get(&endpoints).unwrap()["subsets"],
            json!([])
        );
        edit(
            &mut controller,
            &key(&pods, &pod),
            "/metadata/labels",
            json!({}),
        )
        .await;
        assert_eq!(
            controller.view.get(&endpoints).unwrap()["subsets"],
            json!([])
        );
    }

    #[tokio::test]
    async fn a_volume_can_be_rebound_and_goes_with_its_last_claim() {
        let claims = resource("", "persistentvolumeclaims");
        let claim = |name: &str, phase: &str| {
            json!({"metadata": {"name": name, "namespace": "default"},
            "spec": {"volumeName": "pvc-1"}, "status": {"phase": phase}})
        };
        // Older journals have bound claims without volumes.
        let (old, new) = (claim("old", "Bound"), claim("new", "Pending"));
        let mut controller = cluster(&[(&claims, &old), (&claims, &new)]).await;
        let (volume, old, new) = (volume_key(&old), key(&claims, &old), key(&claims, &new));
        let waiting = controller.view.get(&new).unwrap();
        assert_eq!(waiting["status"]["phase"], "Pending");
        let reference = json!({"name": "new", "uid": uid(waiting)});
        edit(&mut controller, &volume, "/spec/claimRef", reference).await;
        for (key, phase, stays) in [(old, "Lost", true), (new, "Bound", false)] {
            let claim = controller.view.get(&key).unwrap();
            assert_eq!(claim["status"]["phase"], phase);
            controller.remove(&key, revision_of(claim)).await.unwrap();
            rest(&mut controller).await;
            assert_eq!(controller.view.get(&volume).is_some(), stays);
        }
    }
}

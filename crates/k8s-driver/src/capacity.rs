//! The cluster's machines and pods, and which claims have a volume.
//!
//! All of them are watched, so that frequent questions cost the cluster nothing, however many pods
//! it has. `fit.rs` has the answers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures::StreamExt;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim, Pod};
use krake_driver::{BackendError, Code};
use krake_model::keys::KEEPING_ANNOTATION;
use krake_workload::list;
use krake_workload::priority::Priority;
use krake_workload::requests::Amounts;
use kube::ResourceExt as _;
use kube::api::{Api, DynamicObject};
use kube::core::ApiResource;
use kube::runtime::watcher::{self, Event};
use serde_json::Value;
use tokio::sync::{Notify, mpsc, watch};
use tracing::debug;

use crate::cluster::CALL_TIME;
use crate::endpoints::Addressed;
use crate::fit::{ClusterState, Devices, Growth, Machine, Placed, Pods, Shared};
use crate::ledger::ObjectRef;
use crate::meter::{self, Meter};
use crate::trouble::{self, Trouble};

/// How long the DeviceClasses are used before they are read again.
const CLASSES_AGE: Duration = Duration::from_secs(10);

/// The namespaces of the site's applications.
pub(crate) type Used = Arc<parking_lot::Mutex<BTreeSet<String>>>;

/// Objects of one kind by name, or by `namespace/name`.
trait Objects: Default {
    type One;
    /// Sets the object of a name. `None` removes it.
    fn set(&mut self, name: String, one: Option<Self::One>);
}

impl<T> Objects for BTreeMap<String, T> {
    type One = T;

    fn set(&mut self, name: String, one: Option<T>) {
        match one {
            Some(one) => self.insert(name, one),
            None => self.remove(&name),
        };
    }
}

impl Objects for Pods {
    type One = Placed;

    fn set(&mut self, name: String, one: Option<Placed>) {
        match one {
            Some(one) => self.insert(name, one),
            None => self.remove(&name),
        }
    }
}

/// What the watch of one kind has told.
#[derive(Debug, Default)]
struct Part<T> {
    known: T,
    /// Entries of a list that is still being read.
    listed: T,
    synced: bool,
    /// Why the last attempt to read them failed.
    failure: Option<String>,
}

/// What a watch tells, or why it broke.
type News = Result<Event<DynamicObject>, String>;
type Take = fn(&mut State, &News);

impl<T: Objects> Part<T> {
    /// Takes news in. `read` returns `None` for an object that does not matter.
    fn take(&mut self, news: &News, mut read: impl FnMut(&DynamicObject) -> Option<T::One>) {
        let key = |object: &DynamicObject| {
            let metadata = &object.metadata;
            let name = metadata.name.clone().unwrap_or_default();
            match &metadata.namespace {
                Some(namespace) => format!("{namespace}/{name}"),
                None => name,
            }
        };
        match news {
            Ok(Event::Init) => self.listed = T::default(),
            Ok(Event::InitApply(object)) => self.listed.set(key(object), read(object)),
            Ok(Event::InitDone) => {
                self.known = std::mem::take(&mut self.listed);
                self.synced = true;
            }
            Ok(Event::Apply(object)) => self.known.set(key(object), read(object)),
            Ok(Event::Delete(object)) => self.known.set(key(object), None),
            Err(failure) => self.failure = Some(failure.clone()),
        }
    }
}

/// A change that the objects of an application do not show.
#[derive(Debug)]
pub(crate) enum Changed {
    /// A container of this pod has failed or recovered.
    Pod(Placed),
    /// A claim in this namespace has changed.
    Claim(String),
    /// A kept claim has changed. Its namespace may have no application.
    KeptClaim,
}

/// The networks that a Kubernetes node has for its pods, and its own addresses.
type NodeNetworks = (Vec<IpNet>, Vec<IpAddr>);

#[derive(Debug, Default)]
struct State {
    machines: Part<BTreeMap<String, Machine>>,
    networks: Part<BTreeMap<String, NodeNetworks>>,
    pods: Part<Pods>,
    addressed: Part<BTreeMap<String, Addressed>>,
    /// The pods that have not ended, and have a priority class or a priority.
    prioritized: Part<BTreeMap<String, Priority>>,
    /// Tells that `addressed` may have changed.
    rewired: Arc<Notify>,
    /// Tells that a pod of an application has taken or freed capacity.
    usage: Arc<Notify>,
    shared: Shared,
    meter: parking_lot::Mutex<Meter>,
    /// The volumes of claims that are bound to one.
    volumes: Part<BTreeMap<String, String>>,
    troubled: Option<mpsc::Sender<Changed>>,
    used: Used,
    /// Counts the changes of claims, and of pods in the namespaces of applications.
    changes: u64,
    devices: Devices,
    /// When the DeviceClasses were read.
    classes_read: Option<Instant>,
}

impl State {
    fn take_node(&mut self, news: &News) {
        self.machines.take(news, |node| Some(Machine::read(node)));
        self.networks.take(news, |node| {
            let ranges = list(&node.data["spec"], "podCIDRs").iter();
            let addresses = list(&node.data["status"], "addresses").iter();
            Some((
                ranges.filter_map(|it| it.as_str()?.parse().ok()).collect(),
                (addresses.filter_map(|it| it["address"].as_str()?.parse().ok())).collect(),
            ))
        });
    }

    fn take_pod(&mut self, news: &News) {
        let pod = match news {
            Ok(Event::Apply(pod) | Event::Delete(pod)) => {
                Some((pod.namespace().unwrap_or_default(), pod.name_any()))
            }
            _ => None,
        };
        let is_ours = pod
            .as_ref()
            .is_none_or(|(namespace, _)| self.used.lock().contains(namespace));
        self.changes += u64::from(is_ours);
        if let Ok(event) = news {
            let is_used = |namespace: &str| self.used.lock().contains(namespace);
            self.meter.lock().take(event, is_used, meter::now());
        }
        let is_scheduled = |pods: &Pods| {
            let known = pod
                .as_ref()
                .and_then(|(namespace, name)| pods.get(namespace, name));
            known.is_some_and(|pod| pod.machine().is_some())
        };
        let was_scheduled = is_scheduled(&self.pods.known);
        if let (Ok(Event::Apply(pod)), Some(troubled)) = (news, &self.troubled) {
            let (namespace, name) = (pod.namespace().unwrap_or_default(), pod.name_any());
            let before = self
                .pods
                .known
                .get(&namespace, &name)
                .and_then(Placed::trouble);
            if trouble::of_placed(&pod.data).as_ref() != before
                && let Some(pod) = Placed::read(pod)
            {
                // If the queue is full, the node's periodic check finds the change.
                let _ = troubled.try_send(Changed::Pod(pod));
            }
        }
        let (shared, used) = (&mut self.shared, &self.used);
        let read =
            |pod: &DynamicObject| Addressed::read(pod, used.lock().contains(&pod.namespace()?));
        let is_same = matches!(news, Ok(Event::Apply(pod)) if {
            let key = format!("{}/{}", pod.namespace().unwrap_or_default(), pod.name_any());
            self.addressed.known.get(&key) == read(pod).as_ref()
        });
        if !is_same {
            self.addressed.take(news, read);
            self.rewired.notify_one();
        }
        self.prioritized.take(news, |pod| {
            let has_ended = matches!(
                pod.data["status"]["phase"].as_str(),
                Some("Succeeded" | "Failed")
            );
            Priority::of(&pod.data["spec"]).filter(|one| !has_ended && *one != Priority::Number(0))
        });
        self.pods.take(news, |pod| {
            // A placeholder of the cluster's operator makes way for any other pod.
            let yields = pod.data["spec"]["priority"]
                .as_i64()
                .is_some_and(|priority| priority < 0);
            if yields && !used.lock().contains(&pod.namespace()?) {
                return None;
            }
            let mut pod = Placed::read(pod)?;
            shared.share(&mut pod);
            Some(pod)
        });
        if is_ours && was_scheduled != is_scheduled(&self.pods.known) {
            self.usage.notify_one();
        }
    }

    fn take_claim(&mut self, news: &News) {
        self.changes += 1;
        if let (Ok(Event::Apply(claim) | Event::Delete(claim)), Some(troubled)) =
            (news, &self.troubled)
        {
            let _ = troubled.try_send(Changed::Claim(claim.namespace().unwrap_or_default()));
            if claim.annotations().contains_key(KEEPING_ANNOTATION) {
                let _ = troubled.try_send(Changed::KeptClaim);
            }
        }
        self.volumes.take(news, |claim| {
            let is_bound = claim.data.pointer("/status/phase")? == "Bound";
            let volume = claim.data.pointer("/spec/volumeName");
            let volume = volume.and_then(Value::as_str).unwrap_or_default();
            is_bound.then(|| volume.to_owned())
        });
    }

    const fn synced(&self) -> bool {
        self.machines.synced && self.pods.synced
    }

    fn failure(&self) -> Option<String> {
        let failures = [&self.machines.failure, &self.pods.failure];
        failures.into_iter().flatten().next().cloned()
    }
}

/// The capacity of a cluster. Its watches end when it is dropped.
#[derive(Debug, Default)]
pub(crate) struct Capacity {
    state: watch::Sender<State>,
    broken: Notify,
}

impl Capacity {
    /// Starts the watches. `troubled` gets the changes that concern applications.
    pub(crate) fn follow(
        client: &kube::Client,
        troubled: mpsc::Sender<Changed>,
        used: Used,
        rewired: Arc<Notify>,
    ) -> Arc<Self> {
        let capacity = Arc::new(Self::default());
        capacity.state.send_modify(|state| {
            (state.troubled, state.used, state.rewired) = (Some(troubled), used, rewired)
        });
        let takes: [(ApiResource, Take); 3] = [
            (ApiResource::erase::<Node>(&()), State::take_node),
            (ApiResource::erase::<Pod>(&()), State::take_pod),
            (
                ApiResource::erase::<PersistentVolumeClaim>(&()),
                State::take_claim,
            ),
        ];
        for (resource, take) in takes {
            let api = Api::all_with(client.clone(), &resource);
            tokio::spawn(follow(api, Arc::downgrade(&capacity), take));
        }
        capacity
    }

    /// Returns when a watch has broken since the last call.
    pub(crate) async fn watch_broke(&self) {
        self.broken.notified().await;
    }

    /// Returns when a pod of an application has taken or freed capacity since the last call.
    pub(crate) async fn usage_changed(&self) {
        let usage = Arc::clone(&self.state.borrow().usage);
        usage.notified().await;
    }

    /// Asks a question about the cluster as it is now.
    ///
    /// # Errors
    /// When nodes and pods have not been read within [`CALL_TIME`], with the reason if there is
    /// one.
    pub(crate) async fn ask<T>(
        &self,
        growth: Option<&Growth>,
        question: impl FnOnce(&ClusterState<'_>) -> T,
    ) -> Result<T, BackendError> {
        let mut state = self.state.subscribe();
        let synced = tokio::time::timeout(CALL_TIME, state.wait_for(State::synced)).await;
        let Ok(Ok(state)) = synced else {
            let failure = self.state.borrow().failure();
            let failure = failure.unwrap_or_else(|| "no answer in time".to_owned());
            let message = format!("reading the nodes and pods: {failure}");
            return Err(BackendError::new(Code::Unreachable, message));
        };
        let mut devices = state.devices.clone();
        if !devices.limits.is_empty() {
            devices.namespaces.clone_from(&state.used.lock());
        }
        Ok(question(&ClusterState {
            devices: &devices,
            machines: &state.machines.known,
            pods: &state.pods.known,
            growth,
        }))
    }

    /// Whether it is time for [`Self::set_devices`].
    pub(crate) fn lacks_devices(&self) -> bool {
        let read = self.state.borrow().classes_read;
        read.is_none_or(|at| at.elapsed() > CLASSES_AGE)
    }

    /// Takes the operator's limits, and the resources that DeviceClasses name, if they are known.
    pub(crate) fn set_devices(&self, limits: Amounts, dynamic: Option<BTreeSet<Arc<str>>>) {
        self.state.send_modify(|state| {
            (state.devices.limits, state.classes_read) = (limits, Some(Instant::now()));
            if let Some(dynamic) = dynamic {
                state.devices.dynamic = dynamic;
            }
        });
    }

    /// The priorities of the pods that have one, by `namespace/name`.
    pub(crate) fn priorities(&self) -> BTreeMap<String, Priority> {
        self.state.borrow().prioritized.known.clone()
    }

    /// The address of one of the nodes that accept pods. It stays the same as long as that node
    /// exists.
    pub(crate) fn address(&self) -> Option<String> {
        let state = self.state.borrow();
        let mut open = state.machines.known.values().filter(|one| one.is_open());
        open.find_map(|machine| machine.address().map(ToOwned::to_owned))
    }

    /// The networks that the Kubernetes nodes have for their pods, and their own addresses.
    pub(crate) fn node_networks(&self) -> (BTreeSet<IpNet>, BTreeSet<IpAddr>) {
        let state = self.state.borrow();
        let nodes = state.networks.known.values();
        (
            nodes
                .clone()
                .flat_map(|(ranges, _)| ranges)
                .copied()
                .collect(),
            nodes
                .flat_map(|(_, addresses)| addresses)
                .copied()
                .collect(),
        )
    }

    /// Looks at the pods that have addresses, and at all pods. `None` until they have been read.
    pub(crate) fn with_addresses<T>(
        &self,
        look: impl FnOnce(&BTreeMap<String, Addressed>, &Pods) -> T,
    ) -> Option<T> {
        let state = self.state.borrow();
        state
            .addressed
            .synced
            .then(|| look(&state.addressed.known, &state.pods.known))
    }

    /// Meters these pods from now on, unless the watch has shown their end.
    pub(crate) fn meter_too(&self, pods: Vec<DynamicObject>) {
        let state = self.state.borrow();
        for pod in pods {
            let namespace = pod.namespace().unwrap_or_default();
            if state.pods.known.get(&namespace, &pod.name_any()).is_some() {
                state
                    .meter
                    .lock()
                    .take(&Event::Apply(pod), |_| true, meter::now());
            }
        }
    }

    /// Uses the times of the pods. `None` until they have been read.
    pub(crate) fn with_meter<T>(&self, using: impl FnOnce(&mut Meter) -> T) -> Option<T> {
        let state = self.state.borrow();
        // Without the machines, the first hours of GPUs would lack their model.
        state.synced().then(|| {
            let mut meter = state.meter.lock();
            meter.name_models(&state.machines.known);
            using(&mut meter)
        })
    }

    /// How often claims, or pods of applications, have changed. `None` until the pods have been read.
    pub(crate) fn changes(&self) -> Option<u64> {
        let state = self.state.borrow();
        state.pods.synced.then_some(state.changes)
    }

    /// Whether the claims have been read.
    pub(crate) fn knows_claims(&self) -> bool {
        self.state.borrow().volumes.synced
    }

    /// The claims of a namespace that are bound to a volume, with the volumes' names.
    pub(crate) fn volumes(&self, namespace: &str) -> Vec<(String, String)> {
        let state = self.state.borrow();
        let begin = format!("{namespace}/");
        let claims = state.volumes.known.range(begin.clone()..);
        let claims = claims.map_while(|(claim, volume)| {
            Some((claim.strip_prefix(&begin)?.to_owned(), volume.clone()))
        });
        claims.collect()
    }

    /// Why a container of this object's pods does not run, if there is such a container.
    pub(crate) fn trouble(&self, object: &ObjectRef, namespace: &str) -> Option<Trouble> {
        let state = self.state.borrow();
        let mut pods = state.pods.known.troubled();
        let pod = pods.find(|pod| pod.is_of(namespace, &object.kind, &object.name))?;
        pod.trouble().cloned()
    }

    /// Why a pod of this object fits on no node, if there is such a pod.
    pub(crate) fn why_unplaced(&self, object: &ObjectRef, namespace: &str) -> Option<String> {
        let state = self.state.borrow();
        let mut pods = state.pods.known.notable();
        pods.find_map(|pod| {
            let why = pod.refusal()?;
            let is_of = pod.is_of(namespace, &object.kind, &object.name);
            is_of.then(|| why.to_owned())
        })
    }
}

async fn follow(api: Api<DynamicObject>, capacity: Weak<Capacity>, take: Take) {
    let mut events = crate::watching::watch(api, watcher::Config::default());
    while let Some((event, capacity)) = events.next().await.zip(capacity.upgrade()) {
        let news = event.map_err(|error| error.to_string());
        capacity.state.send_modify(|state| take(state, &news));
        if let Err(error) = news {
            debug!(error, "a watch for capacity broke and is restarted");
            capacity.broken.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::fit::{Summary, summary};

    #[test]
    fn free_is_what_ready_nodes_have_and_live_pods_do_not_request() {
        let ready = json!([{"type": "Ready", "status": "True"}]);
        let allocatable = json!({"cpu": "4", "memory": "8Gi", "pods": "110"});
        let nodes = [
            json!({"status": {"conditions": ready, "allocatable": allocatable}}),
            json!({"spec": {"unschedulable": true}, "status": {"conditions": ready, "allocatable": allocatable}}),
            json!({"status": {"conditions": [], "allocatable": allocatable}}),
            json!({"spec": {"taints": [{"key": "node-role.kubernetes.io/control-plane", "effect": "NoSchedule"}]},
                "status": {"conditions": ready, "allocatable": allocatable}}),
        ];
        let pods = [
            json!({"spec": {"containers": [{"resources": {"requests": {"cpu": "500m", "memory": "1Gi"}}}]}}),
            json!({"spec": {"containers": [{"resources": {"requests": {"cpu": "100"}}}]},
                "status": {"conditions": [{"type": "PodScheduled", "status": "False", "reason": "Unschedulable"}]}}),
            json!({"status": {"phase": "Succeeded"}, "spec": {"containers": [{"resources": {"requests": {"cpu": "3"}}}]}}),
            json!({"spec": {"nodeName": "0", "containers": [{"resources": {"requests": {"cpu": "1"}}}]}}),
            // This pod runs on the node that is being drained.
            json!({"spec": {"nodeName": "1", "containers": [{"resources": {"requests": {"cpu": "2"}}}]}}),
        ];
        let mut state = State::default();
        let takes: [(&[Value], Take); 2] = [(&nodes, State::take_node), (&pods, State::take_pod)];
        for (objects, take) in takes {
            assert!(!state.synced());
            take(&mut state, &Ok(Event::Init));
            for (number, object) in objects.iter().enumerate() {
                let mut object: DynamicObject = serde_json::from_value(object.clone()).unwrap();
                object.metadata.name = Some(number.to_string());
                take(&mut state, &Ok(Event::InitApply(object)));
            }
            take(&mut state, &Ok(Event::InitDone));
        }
        assert!(state.synced());
        let cluster = ClusterState {
            devices: &state.devices,
            machines: &state.machines.known,
            pods: &state.pods.known,
            growth: None,
        };
        let Summary { total, free, .. } = summary(&cluster);
        assert_eq!(total.cpu_millis, 4000);
        assert_eq!(free.cpu_millis, 2500);
        assert_eq!(free.memory_bytes, 7 << 30);
        assert_eq!(free.pods, 108);
    }

    #[test]
    fn one_node_is_known_by_its_address_as_long_as_it_takes_pods() {
        let capacity = Capacity::default();
        let seen = |name: &str, cordoned: bool, addresses: Value| {
            let node = json!({"metadata": {"name": name}, "spec": {"unschedulable": cordoned}, "status": {
                "conditions": [{"type": "Ready", "status": "True"}], "addresses": addresses}});
            let node: DynamicObject = serde_json::from_value(node).unwrap();
            let apply = |state: &mut State| state.take_node(&Ok(Event::Apply(node)));
            capacity.state.send_modify(apply);
            capacity.address()
        };
        let internal = json!({"type": "InternalIP", "address": "10.0.0.2"});
        let external = json!({"type": "ExternalIP", "address": "192.0.2.1"});
        let both = json!([internal, external]);
        assert_eq!(seen("b", false, json!([internal])).unwrap(), "10.0.0.2");
        assert_eq!(seen("a", false, both.clone()).unwrap(), "192.0.2.1");
        assert_eq!(seen("c", false, both.clone()).unwrap(), "192.0.2.1");
        assert_eq!(seen("a", true, both).unwrap(), "10.0.0.2");
    }

    #[test]
    fn only_claims_with_a_volume_have_data() {
        let capacity = Capacity::default();
        let take = |event: Event<DynamicObject>| {
            let take = |state: &mut State| state.take_claim(&Ok(event));
            capacity.state.send_modify(take);
        };
        assert!(!capacity.knows_claims());
        take(Event::Init);
        for (name, phase) in [
            ("data-cache-0", "Pending"),
            ("data-db-1", "Bound"),
            ("data-db-copy-0", "Bound"),
        ] {
            let claim = json!({"metadata": {"name": name, "namespace": "krake-a"}, "status": {"phase": phase}});
            take(Event::InitApply(serde_json::from_value(claim).unwrap()));
        }
        take(Event::InitDone);
        let bound = capacity
            .volumes("krake-a")
            .into_iter()
            .map(|(claim, _)| claim);
        assert!(capacity.knows_claims() && bound.eq(["data-db-1", "data-db-copy-0"]));
        assert_eq!(capacity.volumes("krake-b"), []);
    }

    #[test]
    fn whose_pods_fit_nowhere_is_known() {
        let pod = json!({"metadata": {"name": "web-5d4-x", "namespace": "krake-a", "ownerReferences": [
                {"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "web-5d4", "uid": "1"}]},
            "status": {"conditions": [{"type": "PodScheduled", "status": "False", "reason": "Unschedulable",
                "message": "0/3 nodes are available: 3 Insufficient cpu."}]}});
        let capacity = Capacity::default();
        let pod: DynamicObject = serde_json::from_value(pod).unwrap();
        let apply = |state: &mut State| state.take_pod(&Ok(Event::Apply(pod)));
        capacity.state.send_modify(apply);
        let why = |kind: &str, name: &str, namespace| {
            let object = ObjectRef {
                api_version: "apps/v1".to_owned(),
                kind: kind.to_owned(),
                name: name.to_owned(),
            };
            capacity.why_unplaced(&object, namespace)
        };
        let told = why("Deployment", "web", "krake-a").unwrap();
        assert!(told.contains("Insufficient cpu"), "{told}");
        assert_eq!(why("Deployment", "web", "krake-b"), None);
        assert_eq!(why("Deployment", "web-5d4", "krake-a"), None);
        assert_eq!(why("StatefulSet", "web", "krake-a"), None);
        assert!(why("ReplicaSet", "web-5d4", "krake-a").is_some());
    }
}

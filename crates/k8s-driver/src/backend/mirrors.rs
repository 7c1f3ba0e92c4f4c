//! Mirrors: the Services of applications that run elsewhere, which lead to the gateway.
//!
//! A mirror is a Service that selects no pod, and an EndpointSlice with the gateway's address. The
//! Service is the same object as that of the application, so its cluster IP stays: an application
//! that moves in applies its own manifest over it, and one that moves out leaves it behind. While
//! the application has a copy here that must get no new connections, its Service is *diverted*: it
//! selects no pod either.
//!
//! The selector is changed and never removed, because Kubernetes would then keep the old endpoints.
//!
//! The mirror of a headless Service is headless, too, so its name never vanishes. Its clients dial
//! the port of the pods, which the gateway does not have. So its EndpointSlice names a *relay*: a
//! second mirror with a cluster IP and those ports. Each pod of a StatefulSet has a relay of its
//! own, which is in the EndpointSlice with the pod's `hostname`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use krake_driver::{BackendError, Code};
use krake_model::keys::{MIRROR_LABEL, NOWHERE, SELECTOR};
use krake_model::traffic::{Mirror, MirrorPod, MirrorPort, Mirrors, Wiring, pod_name};
use krake_model::{AppUid, Viewed as _};
use krake_workload::digest;
use krake_workload::services::labels_in;
use kube::api::{Api, DeleteParams, DynamicObject, ListParams, Patch, PatchParams};
use serde_json::{Value, json};

use super::callees::Callees;
use super::namesakes::Namesakes;
use super::{Inner, MANAGER};
use crate::cluster::{call, call_unless, write};
use crate::ledger::{Ledger, ObjectRef};

/// How long the cluster's machines may take to learn of new endpoints. The old ones stay that long.
const SPREAD_TIME: Duration = Duration::from_secs(3);
/// How long clients may keep the addresses of a headless Service: the TTL that kubeadm sets.
const NAME_TIME: Duration = Duration::from_secs(30);
/// How often the mirrors are read from the cluster, to find those that another client has removed.
const LIST_INTERVAL: Duration = Duration::from_secs(60);

pub(super) const SERVICE: (&str, &str) = ("v1", "Service");
pub(super) const SLICE: (&str, &str) = ("discovery.k8s.io/v1", "EndpointSlice");
/// The end of the name of a mirror's EndpointSlice.
const SLICE_SUFFIX: &str = "-krake";

/// A namespace in the cluster, and the name of a Service.
type Place = (String, String);

/// What the cluster has of a mirror.
#[derive(Debug, Clone, Default)]
struct Written {
    /// The digests of its two objects.
    service: Option<String>,
    slice: Option<String>,
    /// When it was last needed, after its application has arrived.
    needed_at: Option<Instant>,
    /// Since when it keeps new connections from the copy here.
    diverted_at: Option<Instant>,
    /// The cluster IP of its Service.
    address: Option<IpAddr>,
}

/// The mirrors. The lock around them is held while one is written.
#[derive(Debug, Default)]
pub(super) struct Mirroring {
    wished: Mirrors,
    written: BTreeMap<Place, Written>,
    listed_at: Option<Instant>,
}

/// The copies here that get no new connections.
#[derive(Debug, Default)]
pub(super) struct Diversions {
    pub(super) elsewhere: BTreeSet<AppUid>,
    /// Those of their Services whose EndpointSlice is in place.
    diverted: BTreeSet<Place>,
    pub(super) namesakes: Namesakes,
    pub(super) callees: Callees,
}

pub(super) fn is_service(object: &ObjectRef) -> bool {
    (&*object.api_version, &*object.kind) == SERVICE
}

/// The selector that the manifest of a Service has.
pub(super) fn selector_of(service: &Value) -> BTreeMap<String, String> {
    let selector = &service["spec"]["selector"];
    let own = service
        .view()
        .annotation(SELECTOR)
        .filter(|_| selector.get(NOWHERE).is_some());
    own.map_or_else(
        || labels_in(selector),
        |own| serde_json::from_str(own).unwrap_or_default(),
    )
}

fn is_headless(service: &Value) -> bool {
    service["spec"]["clusterIP"] == "None"
}

fn address_of(service: &Value) -> Option<IpAddr> {
    service["spec"]["clusterIP"].as_str()?.parse().ok()
}

fn service_of(name: &str, mirror: &Mirror) -> Value {
    let ports = mirror
        .ports
        .iter()
        .map(|port| json!({"name": port.name, "port": port.port, "protocol": "TCP"}));
    let mut spec = json!({"type": "ClusterIP", "selector": {NOWHERE: "true"}, "ports": Value::from_iter(ports)});
    if mirror.is_headless {
        spec["clusterIP"] = "None".into();
    }
    json!({"apiVersion": SERVICE.0, "kind": SERVICE.1, "metadata": {"name": name}, "spec": spec})
}

/// The place of the relay of a headless Service, or of one of its pods.
fn relay_of((namespace, name): &Place, pod: Option<&str>) -> Place {
    let host = pod.map_or_else(|| name.clone(), |pod| pod_name(pod, name));
    let hash = digest(&host.into());
    (namespace.clone(), format!("{name:.50}-via-{hash:.6}"))
}

/// The relays that the mirror at `place` needs.
fn relays(place: &Place, mirror: &Mirror) -> Vec<(Place, Mirror)> {
    let own = mirror.is_headless.then_some((None, &mirror.ports));
    let pods = (mirror.pods.iter()).map(|(name, pod)| (Some(&**name), &pod.ports));
    let relay = |(pod, ports): (Option<&str>, &Vec<MirrorPort>)| {
        // It belongs to no application, so it stays when that comes and goes.
        let relay = Mirror {
            app: AppUid::new(uuid::Uuid::nil()),
            ports: ports.clone(),
            is_headless: false,
            pods: BTreeMap::new(),
            ..*mirror
        };
        (relay_of(place, pod), relay)
    };
    own.into_iter().chain(pods).map(relay).collect()
}

/// A mirror as it is written at `place`: a headless one leads to its relays.
fn leading(place: &Place, mirror: &Mirror, written: &BTreeMap<Place, Written>) -> Mirror {
    let mut mirror = mirror.clone();
    let own = mirror.is_headless.then_some((None, &mut mirror.ports));
    let pods = (mirror.pods.iter_mut()).map(|(name, pod)| (Some(&**name), &mut pod.ports));
    for (pod, ports) in own.into_iter().chain(pods) {
        let relay = written
            .get(&relay_of(place, pod))
            .and_then(|relay| relay.address);
        for port in ports {
            port.gateway = port
                .gateway
                .and(relay)
                .map(|relay| SocketAddr::new(relay, port.port));
        }
    }
    mirror
}

/// The EndpointSlice of a mirror, if the gateway has ports for it.
fn slice_of(name: &str, mirror: &Mirror) -> Option<Value> {
    let address = mirror.ports.iter().find_map(|port| port.gateway)?.ip();
    let ports = mirror.ports.iter().filter_map(|port| {
        Some(json!({"name": port.name, "port": port.gateway?.port(), "protocol": "TCP"}))
    });
    let named = |(name, pod): (&String, &MirrorPod)| {
        let address = pod.ports.iter().find_map(|port| port.gateway)?.ip();
        Some(
            json!({"addresses": [address], "hostname": name, "conditions": {"ready": pod.resolves}}),
        )
    };
    let any = json!({"addresses": [address], "conditions": {"ready": true}});
    let endpoints = [any]
        .into_iter()
        .chain(mirror.pods.iter().filter_map(named));
    let labels = json!({"kubernetes.io/service-name": name, "endpointslice.kubernetes.io/managed-by": "krake.dev"});
    Some(json!({"apiVersion": SLICE.0, "kind": SLICE.1,
        "metadata": {"name": format!("{name}{SLICE_SUFFIX}"), "labels": labels},
        "addressType": if address.is_ipv4() { "IPv4" } else { "IPv6" },
        "endpoints": Value::from_iter(endpoints),
        "ports": Value::from_iter(ports)}))
}

impl Inner {
    fn is_mirror(&self, found: &DynamicObject) -> bool {
        let labels = found.metadata.labels.as_ref();
        labels.is_some_and(|labels| labels.contains_key(MIRROR_LABEL)) && self.is_own(labels)
    }

    pub(super) async fn api_of(
        &self,
        (version, kind): (&str, &str),
        namespace: Option<&str>,
    ) -> Result<Api<DynamicObject>, BackendError> {
        Ok(self.api(&self.cluster.resource(version, kind).await?.0, namespace))
    }

    /// Applies an object of a mirror, unless `written` says that the cluster has it. Returns the
    /// object if it was applied.
    async fn put(
        &self,
        kind: (&str, &str),
        namespace: &str,
        mut object: Value,
        written: &mut Option<String>,
    ) -> Result<Option<DynamicObject>, BackendError> {
        let content = digest(&object);
        if written.as_ref() == Some(&content) {
            return Ok(None);
        }
        for (key, value) in self
            .marks()
            .into_iter()
            .chain([(MIRROR_LABEL, content.clone())])
        {
            object["metadata"]["labels"][key] = value.into();
        }
        let name = object.view().name();
        let (api, what) = (
            self.api_of(kind, Some(namespace)).await?,
            format!("{} `{name}` in {namespace}", kind.1),
        );
        let applied = write(
            &what,
            api.patch(
                name,
                &PatchParams::apply(MANAGER).force(),
                &Patch::Apply(&object),
            ),
        )
        .await?;
        *written = Some(content);
        Ok(Some(applied))
    }

    /// Writes the Service of a mirror. Returns whether it did, which it cannot if another client
    /// has created one of that name.
    async fn put_service(
        &self,
        (namespace, name): &Place,
        mirror: &Mirror,
        written: &mut Written,
    ) -> Result<bool, BackendError> {
        let service = service_of(name, mirror);
        if written.service == Some(digest(&service)) {
            return Ok(true);
        }
        let api = self.api_of(SERVICE, Some(namespace)).await?;
        match call("looking for a Service", api.get_opt(name)).await? {
            Some(found) if !self.is_mirror(&found) => return Ok(false),
            // A cluster IP can be neither added nor removed.
            Some(found) if is_headless(&found.data) != mirror.is_headless => {
                written.service.get_or_insert_default();
                self.remove(SERVICE, namespace, name, &mut written.service)
                    .await?;
            }
            _ => {}
        }
        let applied = self
            .put(SERVICE, namespace, service, &mut written.service)
            .await?;
        written.address = applied.and_then(|applied| address_of(&applied.data));
        Ok(true)
    }

    async fn remove(
        &self,
        kind: (&str, &str),
        namespace: &str,
        name: &str,
        written: &mut Option<String>,
    ) -> Result<(), BackendError> {
        if written.is_some() {
            let (api, what) = (
                self.api_of(kind, Some(namespace)).await?,
                format!("removing {} `{name}` in {namespace}", kind.1),
            );
            if call(&what, api.get_opt(name))
                .await?
                .is_some_and(|found| self.is_mirror(&found))
            {
                call_unless(404, &what, api.delete(name, &DeleteParams::background())).await?;
            }
        }
        *written = None;
        Ok(())
    }

    async fn list_mirrors(&self, mirroring: &mut Mirroring) -> Result<(), BackendError> {
        let mut written = BTreeMap::<Place, Written>::new();
        for kind in [SERVICE, SLICE] {
            let list = async {
                let (api, params) = (
                    self.api_of(kind, None).await?,
                    ListParams::default().labels(MIRROR_LABEL),
                );
                call("reading the mirrors of Services", api.list(&params)).await
            };
            let found = match list.await {
                // A cluster that may not be asked has none.
                Err(error) if matches!(error.code, Code::Forbidden | Code::Unsupported) => continue,
                found => found?
                    .items
                    .into_iter()
                    .filter(|found| self.is_mirror(found)),
            };
            for found in found {
                let (address, found) = (address_of(&found.data), found.metadata);
                let (namespace, name) = (
                    found.namespace.unwrap_or_default(),
                    found.name.unwrap_or_default(),
                );
                let service = name.strip_suffix(SLICE_SUFFIX).filter(|_| kind == SLICE);
                let place = (namespace, service.unwrap_or(&name).to_owned());
                let before = mirroring.written.get(&place).cloned().unwrap_or_default();
                let entry = written.entry(place).or_insert(Written {
                    service: None,
                    slice: None,
                    address,
                    ..before
                });
                *(if kind == SLICE {
                    &mut entry.slice
                } else {
                    &mut entry.service
                }) = found.labels.unwrap_or_default().remove(MIRROR_LABEL);
            }
        }
        (mirroring.written, mirroring.listed_at) = (written, Some(Instant::now()));
        Ok(())
    }

    /// The application here that has a Service, and whether it is being deleted.
    fn holder(&self, (namespace, name): &Place) -> Option<(AppUid, bool)> {
        let known = self.known.lock();
        let found = known.values().find(|known| {
            let mut objects = known.ledger.objects.iter();
            known.ledger.namespace == *namespace
                && objects.any(|object| object.name == *name && is_service(object))
        });
        found.map(|known| (known.ledger.uid, known.deleting_since.is_some()))
    }

    /// See [`krake_driver::Traffic::mirror`].
    pub(super) async fn mirror(&self, wished: Mirrors) -> Result<bool, BackendError> {
        self.load().await?;
        self.note_names(&wished);
        let mut places = BTreeMap::<Place, Option<Mirror>>::new();
        let (mut namespaces, mut here) = (BTreeSet::new(), BTreeMap::new());
        for known in self.known.lock().values().filter(|_| !wished.is_empty()) {
            namespaces.insert((
                known.ledger.app.namespace.clone(),
                known.ledger.namespace.clone(),
            ));
            here.insert(known.ledger.uid, known.deleting_since.is_none());
        }
        let called = wished.iter().filter(|(_, one)| one.has_other_callers);
        let mut called: BTreeSet<&String> = called.map(|((of, _), _)| of).collect();
        called.retain(|of| namespaces.iter().all(|(running, _)| running != *of));
        let (mut outcome, mut missing) = (Ok(false), BTreeSet::new());
        for provided in self.provide_callees(&called).await? {
            match provided.outcome {
                Ok(()) => namespaces.insert((provided.of, provided.place)),
                Err(error) => {
                    outcome = Err(error);
                    missing.insert(provided.place)
                }
            };
        }
        for ((own, name), mirror) in &wished {
            let found = namespaces
                .range((own.clone(), String::new())..)
                .take_while(|(of, _)| of == own);
            for (_, namespace) in found {
                let place = (namespace.clone(), name.clone());
                for (place, relay) in relays(&place, mirror) {
                    places.insert(place, Some(relay));
                }
                places.insert(place, Some(mirror.clone()));
            }
        }
        let elsewhere = wished
            .values()
            .filter(|mirror| mirror.is_elsewhere && here.get(&mirror.app) == Some(&true));
        let elsewhere: BTreeSet<AppUid> = elsewhere.map(|mirror| mirror.app).collect();
        if std::mem::replace(&mut self.diversions.lock().elsewhere, elsewhere.clone()) != elsewhere
        {
            self.rewired.notify_one();
        }
        let mut written = {
            let mut mirroring = self.mirroring.lock().await;
            mirroring.wished.clone_from(&wished);
            let is_idle = wished.is_empty() && mirroring.written.is_empty();
            if mirroring
                .listed_at
                .is_none_or(|at| !is_idle && at.elapsed() > LIST_INTERVAL)
            {
                self.list_mirrors(&mut mirroring).await?;
            }
            mirroring.written.clone()
        };
        for place in written.keys().chain(&self.diversions.lock().diverted) {
            places.entry(place.clone()).or_default();
        }
        places.retain(|(namespace, _), _| !missing.contains(namespace));
        // A headless mirror needs the addresses of its relays.
        let (mut places, mut wiring) = (Vec::from_iter(places), None);
        places.sort_by_key(|(_, mirror)| mirror.as_ref().is_some_and(|one| one.is_headless));
        for (place, mirror) in places {
            let mirror = mirror.map(|mirror| leading(&place, &mirror, &written));
            let mirror = mirror.as_ref();
            // Nearly all of them are at rest, and need neither the lock nor a search.
            let is_settled =
                mirror.is_some_and(
                    |mirror| match (written.get(&place), here.get(&mirror.app)) {
                        (Some(written), None) => {
                            written.service == Some(digest(&service_of(&place.1, mirror)))
                                && written.slice == slice_of(&place.1, mirror).as_ref().map(digest)
                        }
                        (None, Some(true)) => !mirror.is_elsewhere,
                        _ => false,
                    },
                );
            if is_settled {
                continue;
            }
            let mut mirroring = self.mirroring.lock().await;
            let now = mirroring.written.entry(place.clone()).or_default();
            match self.mirror_one(&place, mirror, now, &mut wiring).await {
                Err(error) if error.code == Code::Unreachable => return Err(error),
                Err(error) => {
                    self.doubt_callee(&place.0);
                    outcome = outcome.and(Err(error));
                }
                Ok(waits) => outcome = outcome.map(|others| others | waits),
            }
            written.insert(place.clone(), now.clone());
            if now.service.is_none() && now.slice.is_none() {
                mirroring.written.remove(&place);
            }
        }
        outcome
    }

    /// Returns whether the mirror has to be looked at again soon.
    async fn mirror_one(
        &self,
        place: &Place,
        mirror: Option<&Mirror>,
        written: &mut Written,
        wiring: &mut Option<Wiring>,
    ) -> Result<bool, BackendError> {
        let ((namespace, name), holder) = (place, self.holder(place));
        let is_taken = (mirror.zip(holder)).is_some_and(|(mirror, (uid, _))| uid != mirror.app);
        let mirror = mirror.filter(|_| !is_taken);
        let object = ObjectRef {
            api_version: SERVICE.0.to_owned(),
            kind: SERVICE.1.to_owned(),
            name: name.clone(),
        };
        let own = holder.and_then(|(uid, _)| self.cache.get(uid, &object, namespace));
        let is_diverted = own
            .as_ref()
            .is_some_and(|own| own["spec"]["selector"].get(NOWHERE).is_some());
        // A newer Service of the name is about to go.
        let (mut diverts, mut waits) = (false, is_taken);
        let leads_away = match (mirror, holder) {
            (None, _) => {
                // An application that arrives takes the Service over.
                if holder.is_none() {
                    self.remove(SERVICE, namespace, name, &mut written.service)
                        .await?;
                }
                false
            }
            (Some(mirror), None | Some((_, true))) if own.is_none() => {
                if let Some(known) = self.known.lock().get_mut(&mirror.app) {
                    known.applied.remove(&object);
                }
                self.put_service(place, mirror, written).await?
            }
            // The copy here is of a revision in which the Service was of the other type.
            (Some(mirror), Some(_))
                if own
                    .as_deref()
                    .is_some_and(|own| is_headless(own) != mirror.is_headless) =>
            {
                false
            }
            (Some(_), None | Some((_, true))) => true,
            (Some(mirror), Some((uid, false))) => {
                diverts = mirror.is_elsewhere && !mirror.is_outward;
                written.diverted_at =
                    diverts.then(|| written.diverted_at.unwrap_or_else(Instant::now));
                if wiring.is_none() {
                    *wiring = Some(self.wiring().await?);
                }
                let mut endpoints = wiring.iter().flat_map(|wiring| {
                    wiring
                        .endpoints
                        .range((uid, name.clone(), 0)..=(uid, name.clone(), u16::MAX))
                });
                // The pods of a StatefulSet arrive one after the other, and each has its clients.
                let may_lack_pods = mirror.is_elsewhere && !mirror.pods.is_empty();
                let serves = !is_diverted
                    && !may_lack_pods
                    && endpoints.any(|(_, addresses)| !addresses.is_empty());
                if diverts || !serves {
                    written.needed_at = Some(Instant::now());
                }
                let lingers = !mirror.is_outward
                    && written
                        .needed_at
                        .is_some_and(|at| at.elapsed() < SPREAD_TIME);
                let stays = written.slice.is_some() && (!serves || lingers);
                // The time counts from the last look at which it was needed, so look often.
                waits = stays;
                diverts || stays
            }
        };
        let slice = mirror
            .filter(|_| leads_away)
            .and_then(|mirror| slice_of(name, mirror));
        let put = match slice {
            Some(slice) => self
                .put(SLICE, namespace, slice, &mut written.slice)
                .await
                .map(drop),
            None => {
                self.remove(
                    SLICE,
                    namespace,
                    &format!("{name}{SLICE_SUFFIX}"),
                    &mut written.slice,
                )
                .await
            }
        };
        self.set_diverted(
            place,
            holder.map(|(uid, _)| uid),
            diverts && written.slice.is_some(),
        );
        put.map(|()| waits)
    }

    /// Notes whether a Service is diverted. Its application is applied again if that changes.
    fn set_diverted(&self, place: &Place, holder: Option<AppUid>, is_diverted: bool) {
        let has_changed = match is_diverted {
            true => self.diversions.lock().diverted.insert(place.clone()),
            false => self.diversions.lock().diverted.remove(place),
        };
        if let Some(uid) = holder.filter(|_| has_changed) {
            self.rewire(uid);
        }
    }

    /// Has an application applied again, because its Services have to change.
    pub(super) fn rewire(&self, uid: AppUid) {
        self.known
            .lock()
            .entry(uid)
            .and_modify(|known| known.rewirings += 1);
        // An error only means that there is no receiver.
        let _ = self.changes.send(uid);
    }

    /// Changes the manifest of a Service that is diverted.
    pub(super) fn divert(&self, object: &ObjectRef, namespace: &str, manifest: &mut Value) {
        let place = (namespace.to_owned(), object.name.clone());
        let has_selector = manifest["spec"]["selector"].is_object();
        if is_service(object) && has_selector && self.diversions.lock().diverted.contains(&place) {
            let own =
                std::mem::replace(&mut manifest["spec"]["selector"], json!({NOWHERE: "true"}));
            manifest["metadata"]["annotations"][SELECTOR] = own.to_string().into();
        }
    }

    /// Reads a Service that an application is about to apply. A mirror counts as absent, and is
    /// removed if the manifest needs another cluster IP.
    pub(super) async fn take_over(
        &self,
        api: &Api<DynamicObject>,
        place: Place,
        manifest: &Value,
    ) -> Result<Option<DynamicObject>, BackendError> {
        // The application has claimed the name, so no mirror is written after this.
        let mut mirroring = self.mirroring.lock().await;
        let mut service = mirroring
            .written
            .get_mut(&place)
            .and_then(|written| written.service.take());
        drop(mirroring);
        let found = call_unless(404, &format!("Service `{}`", place.1), api.get(&place.1)).await?;
        let Some(mirror) = found.as_ref().filter(|found| self.is_mirror(found)) else {
            return Ok(found);
        };
        let (spec, has) = (&manifest["spec"], &mirror.data["spec"]["clusterIP"]);
        // An exported manifest has the address that another cluster gave it, which is dropped.
        let is_chosen = spec["clusterIP"].as_str().is_some_and(|ip| !ip.is_empty())
            && spec.get("clusterIPs").is_none();
        if is_headless(manifest) != is_headless(&mirror.data)
            || spec["type"] == "ExternalName"
            || is_chosen && spec["clusterIP"] != *has
        {
            service.get_or_insert_default();
            self.remove(SERVICE, &place.0, &place.1, &mut service)
                .await?;
        }
        Ok(None)
    }

    /// Turns the Services of an application that leaves into mirrors, where its neighbours need
    /// them. Returns whether its pods may go, because no new connections come to them.
    pub(super) async fn hand_over(&self, ledger: &Ledger) -> Result<bool, BackendError> {
        for object in ledger.objects.iter().filter(|object| is_service(object)) {
            let (namespace, name) = (&ledger.namespace, &object.name);
            if self.cache.is_listing(SERVICE.0, SERVICE.1)
                && !self.mirroring.lock().await.wished.is_empty()
            {
                return Ok(false);
            }
            let Some(own) = self.cache.get(ledger.uid, object, namespace) else {
                continue;
            };
            let mut mirroring = self.mirroring.lock().await;
            let wished = mirroring
                .wished
                .get(&(ledger.app.namespace.clone(), name.clone()));
            let is_meant = |mirror: &&Mirror| {
                mirror.app == ledger.uid && mirror.is_headless == is_headless(&own)
            };
            let Some(mirror) = wished.filter(is_meant) else {
                continue;
            };
            let place = (namespace.clone(), name.clone());
            let mirror = leading(&place, mirror, &mirroring.written);
            let written = mirroring.written.entry(place).or_default();
            if let Some(slice) = slice_of(name, &mirror) {
                // Without it the Service leads nowhere, which must not hold up the deletion.
                let _ = self.put(SLICE, namespace, slice, &mut written.slice).await;
            }
            match self
                .put(
                    SERVICE,
                    namespace,
                    service_of(name, &mirror),
                    &mut written.service,
                )
                .await
            {
                // The cluster admits no mirror, so the Service is deleted like the other objects.
                Err(error) if !error.code.is_temporary() => continue,
                put => drop(put?),
            }
            if let Some(known) = self.known.lock().get_mut(&ledger.uid) {
                // If the application is wanted again, the Service is taken over like a new one.
                known.applied.remove(object);
                let time = if mirror.is_headless {
                    NAME_TIME
                } else {
                    SPREAD_TIME
                };
                let until = written.diverted_at.take().unwrap_or_else(Instant::now) + time;
                known.called_until = known.called_until.max(mirror.is_elsewhere.then_some(until));
            }
        }
        // No other copy serves yet, so clients gain nothing from a wait.
        if self.moving.lock().awaits_removal(ledger.uid) {
            return Ok(true);
        }
        let known = self.known.lock();
        let called_until = known.get(&ledger.uid).and_then(|known| known.called_until);
        Ok(called_until.is_none_or(|until| Instant::now() >= until))
    }
}

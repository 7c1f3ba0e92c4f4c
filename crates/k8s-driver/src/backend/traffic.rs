//! What the backend's gateway may dial, and which pods may call it.

use std::collections::{BTreeSet, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;

use async_trait::async_trait;
use krake_driver::{Answered, BackendError, Code, Traffic, admit_namespace};
use krake_model::AppUid;
use krake_model::traffic::{Mirrors, Source, Wiring};
use krake_mover::control::DATA_PORT;
use krake_workload::machines::MACHINE;

use super::mirrors::{is_service, selector_of};
use super::{Inner, KubernetesBackend};
use crate::endpoints::Index;
use crate::kubevirt::unchecked_port;

impl Inner {
    pub(super) async fn wiring(&self) -> Result<Wiring, BackendError> {
        self.load().await?;
        let unread =
            || BackendError::new(Code::Busy, "the pods and Services have not been read yet");
        let moving: BTreeSet<AppUid> = self.diversions.lock().elsewhere.clone();
        let (mut services, mut namespaces) = (Vec::new(), self.moving.lock().places());
        let receivers = self.moving.lock().receivers();
        // The objects that may have pods, by their namespace and name.
        let mut owners = HashMap::<(String, String), Vec<(AppUid, String)>>::new();
        let mut unchecked = Vec::new();
        for known in self.known.lock().values() {
            let (ledger, uid) = (&known.ledger, known.ledger.uid);
            unchecked.extend(self.machines_of(ledger).iter().filter_map(|one| {
                let text = |key: &str| one["metadata"][key].as_str().map(str::to_owned);
                Some((
                    text("uid")?,
                    ledger.namespace.clone(),
                    text("name")?,
                    unchecked_port(one)?,
                ))
            }));
            if !namespaces.contains_key(&ledger.namespace) {
                namespaces.insert(ledger.namespace.clone(), ledger.app.namespace.clone());
            }
            let objects = ledger.objects.iter();
            for object in objects.clone() {
                if !["Service", "ConfigMap", "Secret"].contains(&&*object.kind) {
                    let key = (ledger.namespace.clone(), object.name.clone());
                    let namesakes = owners.entry(key).or_default();
                    namesakes.push((uid, object.kind.clone()));
                }
            }
            for object in
                objects.filter(|object| is_service(object) && known.deleting_since.is_none())
            {
                match self.cache.get(uid, object, &ledger.namespace) {
                    Some(found) => {
                        services.push((uid, ledger.namespace.clone(), object.name.clone(), found))
                    }
                    None if self.cache.is_listing("v1", "Service") => return Err(unread()),
                    None => {}
                }
            }
        }
        let wiring = self.capacity().with_addresses(|addressed, pods| {
            let (index, mut wiring) = (Index::new(addressed), Wiring::default());
            for (uid, namespace, name, service) in &services {
                let selector = selector_of(service);
                for (port, addresses) in index.behind(namespace, service, &selector) {
                    wiring
                        .endpoints
                        .insert((*uid, name.clone(), port), addresses);
                }
                for (pod, port, address) in index.named_below(namespace, service, &selector) {
                    let addresses = wiring.endpoints.entry((*uid, pod, port)).or_default();
                    addresses.push(address);
                }
            }
            for (uid, door, pod) in receivers {
                let address = addressed.get(&pod).and_then(|pod| pod.addresses.first());
                let address = address.map(|address| SocketAddr::new(*address, DATA_PORT));
                wiring
                    .endpoints
                    .insert((uid, door, 0), Vec::from_iter(address));
            }
            for (key, pod) in addressed {
                let (namespace, name) = key.split_once('/').unwrap_or_default();
                let placed = pods.get(namespace, name);
                let machine = unchecked.iter().find(|(_, place, machine, _)| {
                    placed.is_some_and(|pod| pod.is_of(place, MACHINE, machine))
                });
                if let Some(((id, .., port), ip)) = machine.zip(pod.addresses.first()) {
                    wiring
                        .checks
                        .insert(id.clone(), SocketAddr::new(*ip, *port));
                    (wiring.endpoints.values_mut()).for_each(|all| all.retain(|at| at.ip() != *ip));
                }
                let app = placed.and_then(|pod| {
                    pod.owner_names().find_map(|name| {
                        let mut all = owners.get(&(namespace.into(), name.into()))?.iter();
                        Some(all.find(|(_, kind)| pod.is_of(namespace, kind, name))?.0)
                    })
                });
                let source = Source {
                    namespace: namespaces.get(namespace).cloned(),
                    app,
                    is_moving: app.is_some_and(|uid| moving.contains(&uid)),
                };
                wiring.sources.extend(
                    pod.addresses
                        .iter()
                        .map(|address| (*address, source.clone())),
                );
            }
            wiring
        });
        wiring.ok_or_else(unread)
    }
}

#[async_trait]
impl Traffic for KubernetesBackend {
    async fn wiring(&self) -> Result<Wiring, BackendError> {
        self.inner().wiring().await
    }

    async fn wiring_changed(&self) {
        let rewired = Arc::clone(&self.inner().rewired);
        rewired.notified().await;
    }

    fn note_answers(&self, answered: Answered) {
        let inner = self.inner();
        if std::mem::replace(&mut *inner.answered.lock(), answered.clone()) == answered {
            return;
        }
        for (uid, known) in inner.known.lock().iter() {
            if !inner.machines_of(&known.ledger).is_empty() {
                // An error only means that there is no receiver.
                let _ = inner.changes.send(*uid);
            }
        }
    }

    fn admitted(&self) -> Vec<String> {
        self.admitted.to_vec()
    }

    async fn mirror(&self, mut mirrors: Mirrors) -> Result<bool, BackendError> {
        for ((namespace, _), mirror) in &mut mirrors {
            // The catalog may still have the list from before a restart.
            mirror.has_other_callers &= admit_namespace(&self.admitted, namespace).is_ok();
        }
        self.inner().mirror(mirrors).await
    }
}

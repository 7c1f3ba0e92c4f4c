//! What a workload will need of the cluster, as far as the driver knows.

use std::collections::BTreeMap;
use std::sync::Arc;

use krake_driver::{BackendError, Code, Workload};
use krake_workload::digest;
use krake_workload::hooks::Chart;
use krake_workload::shipped::is_refused;
use serde_json::Value;
use tracing::debug;

use super::{Inner, hooks};
use crate::capacity::Capacity;
use crate::cluster::call;
use crate::fit::{Demand, Reach, Volumes, uses};
use crate::ledger::ObjectRef;
use crate::movers::sidecar;

/// How many volumes of one workload are looked up. Pods with others count as able to run anywhere.
const VOLUMES_MAX: usize = 32;

/// A workload to which room is promised, and the pods that it will create. `None` if it cannot be
/// read: the cluster refuses it, and it takes no room.
pub(super) type Promised = (Arc<Workload>, Option<Demand>);

impl Inner {
    /// The cluster's capacity. The first call starts its watches.
    pub(super) fn capacity(&self) -> &Arc<Capacity> {
        let follow = || {
            Capacity::follow(
                &self.cluster.client,
                self.troubled.clone(),
                Arc::clone(&self.used),
                Arc::clone(&self.rewired),
            )
        };
        self.capacity.get_or_init(follow)
    }

    /// The namespace at the site in which a workload runs, or will run.
    pub(super) fn place_of(&self, workload: &Workload) -> String {
        let known = self.known.lock();
        let known = known.get(&workload.part_of.unwrap_or(workload.uid));
        known.map_or_else(
            || self.namespace_for(&workload.app),
            |known| known.ledger.namespace.clone(),
        )
    }

    /// Where the volumes are that the workload has here already. Without the right to read volumes,
    /// none is known.
    pub(super) async fn volumes_of(&self, workload: &Workload) -> Volumes {
        let claims = self
            .capacity()
            .volumes(&self.place_of(workload))
            .into_iter();
        let claims = claims.filter(|(claim, _)| uses(&workload.components, claim));
        let mut volumes = Volumes::new();
        for (claim, volume) in claims.take(VOLUMES_MAX) {
            let read = async {
                let (resource, _) = self.cluster.resource("v1", "PersistentVolume").await?;
                let api = self.api(&resource, None);
                call("reading a volume", api.get(&volume)).await
            };
            match read.await.map(|volume| serde_json::to_value(&volume)) {
                Ok(Ok(volume)) => {
                    volumes.extend(Reach::read(&volume).map(|reach| (claim, reach)));
                }
                Ok(Err(_)) => {}
                Err(error) => {
                    debug!(volume, %error, "where a volume is cannot be read");
                    break;
                }
            }
        }
        volumes
    }

    /// The pods that these workloads will create. They are read once, because every question is
    /// about nearly the same ones.
    pub(super) fn demands<'a>(
        &self,
        promised: impl Iterator<Item = &'a Arc<Workload>>,
    ) -> Vec<Demand> {
        let mut known = self.promised.lock();
        let mut now = BTreeMap::new();
        for workload in promised {
            let before = known.remove(&workload.uid);
            let before = before.filter(|(before, _)| Arc::ptr_eq(before, workload));
            let read = || {
                let demand = self.demand(workload, &Volumes::new()).ok();
                (Arc::clone(workload), demand)
            };
            now.insert(workload.uid, before.unwrap_or_else(read));
        }
        *known = now;
        let demands = known.values().filter_map(|(_, demand)| demand.clone());
        demands.collect()
    }

    /// The objects that an apply of the workload would create or keep. Those that have run do not
    /// run again.
    pub(super) fn to_run<'a>(&self, workload: &'a Workload) -> Vec<&'a Value> {
        let (has_run, release) = {
            let known = self.known.lock();
            let known = known.get(&workload.uid);
            let ended =
                known.map(|known| [&known.ledger.finished[..], &known.ledger.failed].concat());
            (ended.unwrap_or_default(), hooks::release(known, workload))
        };
        let chart = Chart::of(&workload.components);
        let runs = |manifest: &&Value| {
            let object = ObjectRef::of(manifest);
            object.is_none_or(|object| {
                !has_run
                    .iter()
                    .any(|(ended, noted)| *ended == object && *noted == digest(manifest))
            })
        };
        let plain = chart.plain.iter().copied().filter(runs);
        plain
            .filter(|manifest| !is_refused(manifest))
            .chain(hooks::pending(release.as_ref(), &chart))
            .collect()
    }

    /// The same objects, with their pods as the cluster's admission would change them.
    pub(super) fn admitted(&self, workload: &Workload) -> Vec<Value> {
        let (namespace, manifests) = (self.place_of(workload), self.to_run(workload));
        manifests
            .iter()
            .map(|manifest| {
                let admitted = self.probed.lock().admitted(&namespace, manifest);
                match self.counts_sidecar(workload, manifest, &namespace) {
                    true => {
                        sidecar::added(&admitted, sidecar::outline(manifest)).unwrap_or(admitted)
                    }
                    false => admitted,
                }
            })
            .collect()
    }

    /// The pods that the workload will create.
    pub(super) fn demand(
        &self,
        workload: &Workload,
        volumes: &Volumes,
    ) -> Result<Demand, BackendError> {
        let name = workload.app.to_string();
        Demand::read(
            &name,
            &self.place_of(workload),
            &self.admitted(workload),
            volumes,
        )
        .map(|demand| demand.within(workload.at_once))
        .map_err(|error| BackendError::new(Code::Invalid, error))
    }
}

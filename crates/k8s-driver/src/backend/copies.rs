//! [`Copies`] for a cluster: admits, applies, observes and deletes applications.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use krake_driver::{
    BackendError, Code, Copies, Deletion, Observed, Phase, Survey, Trial, Workload, admit_namespace,
};
use krake_model::jobs::JobStatus;
use krake_model::{AppUid, Epoch};
use krake_workload::custom::is_optional;
use krake_workload::hooks::Chart;
use krake_workload::is_custom;
use krake_workload::jobs::has_end;
use krake_workload::shipped::is_refused;
use tokio::sync::broadcast;
use tracing::debug;

use super::apply::digests;
use super::objects::{brought, reference};
use super::plain_kinds::Usable;
use super::{GOING_KEPT, Inner, KubernetesBackend, STATUS_TIME, hooks, outdated, plain};
use crate::fit::{self, ClusterState, Snapshot, Volumes};
use crate::leases;
use crate::ledger::{Ledger, ObjectRef};
use crate::readiness::tells_in_events;

/// Workloads that are checked at once. Hundreds may ask for room together, and each request in
/// flight takes a connection of its own.
pub(super) const CHECKS_AT_ONCE: usize = 16;
/// How long a check waits for its turn at most, so that slow checks of others cannot block it.
const TURN_TIME: Duration = Duration::from_secs(2);

#[async_trait]
impl Copies for KubernetesBackend {
    async fn admit(&self, workload: &Workload) -> Result<(), BackendError> {
        self.check(workload, false).await
    }

    async fn admit_failover(&self, workload: &Workload) -> Result<(), BackendError> {
        self.check(workload, true).await
    }

    async fn check_capacity(
        &self,
        workload: &Workload,
        promised: &[Arc<Workload>],
    ) -> Result<(), BackendError> {
        let inner = &self.inner();
        inner.load().await?;
        let workload = &*self.rendered(workload)?;
        let promised = &self.all_rendered(promised);
        inner.check_names(workload, promised)?;
        let volumes = inner.volumes_of(workload).await;
        let demand = inner.demand(workload, &volumes)?;
        inner.check_quotas(workload, promised)?;
        let others = inner.demands(promised.iter().filter(|other| other.uid != workload.uid));
        let answer = |cluster: &ClusterState<'_>| fit::fits(cluster, &demand, &others);
        let answer = inner.capacity().ask(self.growth.as_deref(), answer).await?;
        answer.map_err(|error| BackendError::new(Code::NoCapacity, error.to_string()))
    }

    async fn snapshot_capacity(
        &self,
        trials: &[Trial],
        residents: &[Arc<Workload>],
    ) -> Result<Option<Box<dyn Survey>>, BackendError> {
        let inner = &self.inner();
        inner.load().await?;
        let growth = self.growth.as_deref();
        let mut snapshot = inner.capacity().ask(growth, Snapshot::new).await?;
        for Trial { workload, promised } in trials {
            let workload = &*self.rendered(workload)?;
            let promised = self.all_rendered(promised);
            let others = promised.iter().filter(|other| other.uid != workload.uid);
            let demand = inner.demand(workload, &Volumes::new())?;
            snapshot.trials.push((demand, inner.demands(others)));
        }
        let read = |resident: &Arc<Workload>| {
            let demand = inner.demand(resident, &Volumes::new()).ok()?;
            Some((resident.uid, demand))
        };
        snapshot.residents = self
            .all_rendered(residents)
            .iter()
            .filter_map(read)
            .collect();
        Ok(Some(Box::new(snapshot)))
    }

    async fn is_accounted(&self, workload: &Workload) -> bool {
        let inner = &self.inner();
        let workload = self.rendered(workload);
        let Ok(demand) = workload.and_then(|workload| inner.demand(&workload, &Volumes::new()))
        else {
            return true;
        };
        let has_all = |cluster: &ClusterState<'_>| fit::has_all(cluster, &demand);
        inner.capacity().ask(None, has_all).await.unwrap_or(false)
    }

    async fn apply(&self, workload: &Workload) -> Result<(), BackendError> {
        let inner = &self.inner();
        inner.load().await?;
        let workload = &*self.rendered(workload)?;
        inner.find_place_of(workload).await?;
        inner.note_holdable(workload);
        inner.park(workload).await?;
        inner.require_complete(workload).await?;
        // Whether a new copy may lack rights was decided when it was admitted.
        let withheld = self.admit_roles(inner, workload, true).await?;
        inner.withheld.lock().insert(workload.uid, withheld);
        let result = if plain::is_plain(workload) {
            self.admit_copy(inner, workload).await?;
            inner.apply_plain(workload).await
        } else {
            self.admit_objects(inner, workload).await?;
            inner.require_disks(workload).await?;
            inner.apply(workload).await
        };
        inner.note_tolerated(workload);
        if !Arc::ptr_eq(inner, &self.inner()) {
            return Err(BackendError::new(
                Code::Busy,
                "the connection to the cluster was replaced during the call",
            ));
        }
        let mut components = workload.components.iter().filter_map(ObjectRef::of);
        let tells_late = |object: ObjectRef| {
            is_custom(&object.api_version) || tells_in_events(&object.api_version, &object.kind)
        };
        if result.is_ok() && components.any(tells_late) {
            let (changes, uid) = (inner.changes.clone(), workload.uid);
            tokio::spawn(async move {
                tokio::time::sleep(STATUS_TIME).await;
                // An error only means that there is no receiver.
                let _ = changes.send(uid);
            });
        }
        result
    }

    async fn prune(&self, workload: &Workload) -> Result<(), BackendError> {
        let inner = &self.inner();
        inner.load().await?;
        inner.prune_plain(&*self.rendered(workload)?).await
    }

    async fn start_job(
        &self,
        uid: AppUid,
        name: &str,
        pods: Option<u64>,
        plan: Option<&JobStatus>,
    ) -> Result<(), BackendError> {
        let inner = &self.inner();
        inner.load().await?;
        inner.start_job(uid, name, pods, plan).await
    }

    async fn stop_job(
        &self,
        uid: AppUid,
        name: &str,
        pause: Option<&JobStatus>,
    ) -> Result<(), BackendError> {
        let inner = &self.inner();
        inner.load().await?;
        inner.stop_job(uid, name, pause).await
    }

    async fn observe(&self) -> Result<Vec<Observed>, BackendError> {
        let inner = &self.inner();
        inner.load().await?;
        let known = inner.known.lock();
        Ok(known
            .values()
            .map(|known| inner.observe_known(known))
            .collect())
    }

    async fn observe_one(&self, uid: AppUid) -> Result<Option<Observed>, BackendError> {
        let inner = &self.inner();
        inner.load().await?;
        inner.look_for_refusals(uid).await;
        let due =
            (inner.known.lock().get(&uid)).map(|known| inner.jobs.due(&inner.cache, &known.ledger));
        if let Some(due) = due {
            let trouble =
                |job: &_, place: &_| Some(inner.capacity.get()?.trouble(job, place)?.message);
            inner.jobs.read_runs(&inner.cluster, due, trouble).await;
        }
        inner.look_at_sidecars(uid).await;
        inner.look_at_rollouts(uid).await;
        inner.look_at_parked(uid).await?;
        if let Err(error) = inner.look_at_operators(Some(uid)).await {
            debug!(%uid, %error, "the work of its operators is not known");
        }
        let of_operators = inner.data_of_operators(uid).await?;
        let (observed, finished) = {
            let mut known = inner.known.lock();
            let Some(entry) = known.get_mut(&uid) else {
                return Ok(None);
            };
            inner.note_finished(entry);
            let mut observed = inner.observe_known(entry);
            observed.has_data |= !of_operators.is_empty();
            observed.claims.extend(of_operators);
            entry.was_ready |= observed.phase == Phase::Ready;
            let busy = entry.applying || entry.deleting_since.is_some();
            let finished = !busy && std::mem::take(&mut entry.has_run);
            (observed, finished.then(|| entry.ledger.clone()))
        };
        if let Some(ledger) = finished
            && let Err(error) = inner.note(&ledger, false).await
        {
            debug!(app = %ledger.app, %error, "finished objects could not be written to the ledger; the next version writes them");
        }
        Ok(Some(observed))
    }

    fn watch(&self) -> broadcast::Receiver<AppUid> {
        self.inner().changes.subscribe()
    }

    async fn adopt(&self, workload: &Workload) -> Result<(), BackendError> {
        let inner = &self.inner();
        inner.load().await?;
        if let Some(known) = inner.known.lock().get_mut(&workload.uid) {
            // Without the manifests, a new process would miss the Jobs that have ended meanwhile.
            if known.manifests.is_empty() && known.ledger.epoch == workload.epoch {
                let plain = Chart::of(&workload.components).plain.into_iter();
                known.manifests = digests(&Vec::from_iter(plain.filter(|one| has_end(one))));
            }
            return Ok(());
        }
        // If its machines cannot be rendered, none of their objects was applied.
        let rendered = self.rendered(workload);
        let workload = rendered.as_deref().unwrap_or(workload);
        let objects: Result<_, _> = workload.components.iter().map(reference).collect();
        let ledger = Ledger {
            uid: workload.uid,
            app: workload.app.clone(),
            epoch: workload.epoch,
            namespace: inner.find_place(&workload.app.namespace).await?,
            objects: objects?,
            finished: Vec::new(),
            failed: Vec::new(),
            exclusive: workload.exclusive.is_some(),
            release: hooks::release(None, workload),
            with_data: BTreeSet::new(),
        };
        let found = inner.read_namespace(&ledger.namespace).await?;
        if found.is_none_or(|found| found.metadata.deletion_timestamp.is_some()) {
            // Nothing of the application exists, or the namespace is being removed and accepts no
            // more objects.
            return Ok(());
        }
        if inner.is_anothers(ledger.uid, &ledger.namespace).await? {
            return Ok(());
        }
        inner.write_ledger(&ledger, true).await?;
        inner.know(ledger);
        Ok(())
    }

    async fn delete(&self, uid: AppUid, epoch: Epoch) -> Result<Deletion, BackendError> {
        self.remove(uid, epoch, false).await
    }

    async fn vacate(&self, uid: AppUid, epoch: Epoch) -> Result<Deletion, BackendError> {
        self.remove(uid, epoch, true).await
    }

    async fn fence(&self, uid: AppUid) -> Result<(), BackendError> {
        let inner = &self.inner();
        match inner.ledger_of(uid).await? {
            Some(ledger) => {
                leases::stop(&inner.cluster, uid, &ledger.namespace, &ledger.objects).await
            }
            None => Ok(()),
        }
    }

    async fn renew_lease(&self, uid: AppUid, time: Duration) -> Result<(), BackendError> {
        let inner = &self.inner();
        let ledger = inner.ledger_of(uid).await?;
        match ledger.filter(|ledger| ledger.exclusive) {
            Some(ledger) => leases::renew(&inner.cluster, &ledger, &inner.config.site, time).await,
            None => Ok(()),
        }
    }

    fn keep_ended_jobs(&self, keeps: krake_driver::KeepsJob) {
        *self.inner().jobs.keeps.lock() = Some(keeps);
    }

    async fn collect_garbage(&self) -> Result<(), BackendError> {
        let inner = &self.inner();
        inner.load().await?;
        inner.probed.lock().forget_old();
        inner.delete_abandoned_pods().await;
        inner.jobs.retain(&inner.known.lock());
        if inner.jobs.keeps.lock().is_some() {
            inner.watch_jobs();
            inner.jobs.remove_ended(&inner.cluster).await;
        }
        let operated = inner.look_at_operators(None).await;
        inner.look_at_snapshot_class().await;
        let spared = inner.look_at_directories().await;
        inner
            .remove_empty_namespaces()
            .await
            .and(spared)
            .and(operated)
    }
}

impl Inner {
    /// Forgets what an apply notes before the application has a ledger.
    pub(super) fn forget_orders(&self, uid: AppUid) {
        self.withheld.lock().remove(&uid);
        self.parking.lock().remove(&uid);
        self.jobs.behind.lock().retain(|(app, _), _| *app != uid);
        self.rollouts.lock().remove(&uid);
    }
}

impl KubernetesBackend {
    /// Removes an application. With `is_urgent`, pods without a claim may outlast that.
    async fn remove(
        &self,
        uid: AppUid,
        epoch: Epoch,
        is_urgent: bool,
    ) -> Result<Deletion, BackendError> {
        let inner = &self.inner();
        inner.load().await?;
        let (ledger, begun) = {
            let mut known = inner.known.lock();
            let Some(entry) = known.get_mut(&uid) else {
                inner.forget_orders(uid);
                return Ok(Deletion::Gone);
            };
            if entry.ledger.epoch > epoch {
                return Err(outdated(entry.ledger.epoch, epoch));
            }
            let begun = *entry.deleting_since.get_or_insert_with(Instant::now);
            (entry.ledger.clone(), begun)
        };
        inner.rewired.notify_one();
        inner.forget_data(&ledger).await?;
        let removed = match inner.hand_over(&ledger).await {
            Ok(true) => inner.remove_all(&ledger, begun, is_urgent).await,
            waits => waits
                .map(|_| vec!["its pods, while its neighbours turn to the new copy".to_owned()]),
        };
        let is_away = |error: &BackendError| error.code == Code::Unreachable;
        if removed.as_ref().is_err_and(is_away)
            && let Some(entry) = inner.known.lock().get_mut(&uid)
        {
            // While the cluster does not answer, its controllers cannot finish a deletion either.
            entry.deleting_since = Some(Instant::now());
        }
        let mut left = removed?;
        if !left.is_empty() {
            left.extend(inner.stuck_pod(&ledger, begun).await);
            return Ok(Deletion::InProgress(left));
        }
        if ledger.exclusive {
            let lease = leases::lease_of(uid);
            inner.remove_one(uid, &lease, &ledger.namespace).await?;
        }
        let own = ObjectRef {
            api_version: "v1".to_owned(),
            kind: "ConfigMap".to_owned(),
            name: Ledger::name(uid),
        };
        if !inner.remove_one(uid, &own, &ledger.namespace).await? {
            return Ok(Deletion::InProgress(vec![own.to_string()]));
        }
        inner.forget(uid);
        inner.forget_orders(uid);
        inner.rewired.notify_one();
        inner
            .going
            .lock()
            .retain(|_, since| since.elapsed() < GOING_KEPT);
        Ok(Deletion::Gone)
    }

    /// Checks the site's policy and asks the cluster. With `may_lack_rights`, a new copy is also
    /// admitted if the site refuses some of its Roles and bindings.
    async fn check(&self, workload: &Workload, may_lack_rights: bool) -> Result<(), BackendError> {
        let inner = &self.inner();
        let _turn = tokio::time::timeout(TURN_TIME, inner.checking.acquire()).await;
        let workload = &*self.rendered(workload)?;
        if plain::is_plain(workload) {
            inner.load().await?;
            if self.admit_copy(inner, workload).await? {
                // The apply reports a refusal for its object, and the others stay here.
                return inner.probe(workload).await.or(Ok(()));
            }
        }
        inner.find_place_of(workload).await?;
        self.admit_objects(inner, workload).await?;
        self.admit_roles(inner, workload, may_lack_rights).await?;
        let probed = inner.probe(workload).await;
        probed.map_err(|error| plain::blamed(plain::named_in(&error, workload), error))
    }

    /// Checks the site's policy for a workload as a whole. Returns whether it is here already.
    async fn admit_copy(&self, inner: &Inner, workload: &Workload) -> Result<bool, BackendError> {
        admit_namespace(&self.admitted, &workload.app.namespace)?;
        // A copy that runs stays, and gets new versions.
        let is_known = inner.known.lock().contains_key(&workload.uid);
        if workload.exclusive.is_some() && !is_known {
            inner.require_guard().await?;
        }
        Ok(is_known)
    }

    /// Checks the site's policy for the namespace and the kinds of a workload.
    async fn admit_objects(&self, inner: &Inner, workload: &Workload) -> Result<(), BackendError> {
        self.admit_copy(inner, workload).await?;
        let chart = Chart::of(&workload.components);
        let mut usable = Usable::new();
        for manifest in chart
            .all()
            .filter(|one| !is_refused(one) && !is_optional(one))
        {
            let object = reference(manifest)?;
            let found = inner
                .cluster
                .resource(&object.api_version, &object.kind)
                .await;
            let namespaced = match (found, brought(workload, &object)) {
                (Ok((_, namespaced)), _) => namespaced,
                (Err(error), Some(namespaced)) if error.code == Code::Unsupported => namespaced,
                (Err(error), _) => return Err(error),
            };
            let admitted = inner.admit_kind(&object, namespaced);
            let admitted = admitted.and_then(|()| inner.admit_uses(workload, manifest));
            admitted.map_err(|error| plain::blamed(Some(manifest), error))?;
            let confined = inner.admit_confined(workload, manifest).await;
            confined.map_err(|error| plain::blamed(Some(manifest), error))?;
            let checked = inner.check_custom_kind(manifest, &mut usable).await;
            checked.map_err(|error| plain::blamed(Some(manifest), error))?;
        }
        Ok(())
    }
}

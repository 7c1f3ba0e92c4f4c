//! Keeps the singletons of a copy from running while another copy may run them.
//!
//! A parked object is not applied. If it exists, it is stopped with a patch, as at the end of a
//! lease. That also works while the cluster refuses the newest version, or a hook holds it back.
//! The object of an unknown operator cannot be stopped, and goes with its copy.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use krake_driver::{BackendError, Workload};
use krake_model::keys::STOPPED;
use krake_model::{AppUid, Timestamp, Viewed as _};
use krake_workload::jobs::JobKind;
use kube::api::ListParams;
use serde::Deserialize as _;
use serde_json::Value;

use super::jobs::schedules::{self, Run};
use super::jobs::waiting::order_of;
use super::removal::STUCK_AFTER;
use super::vacating::belongs_to;
use super::{Inner, rollouts};
use crate::leases;
use crate::ledger::ObjectRef;
use crate::readiness::Health;

/// How long the controller may still act on a CronJob from before its suspension.
const SUSPENSION_TIME: Duration = Duration::from_secs(2);

/// The parked objects of an application.
pub(super) type Parking = BTreeMap<ObjectRef, Parked>;

/// A parked object.
#[derive(Debug, Clone)]
pub(super) struct Parked {
    /// When this process had stopped it.
    since: Instant,
    /// Whether it is known to have no pods, or to start no run.
    is_quiet: bool,
    /// The runs of a CronJob. Its status misses one that began as it was suspended.
    runs: Option<Vec<Run>>,
}

/// Whether a pod may run. One that its Kubernetes node never confirms is given up, as in a removal.
fn may_run(pod: &Value) -> bool {
    let due = Timestamp::deserialize(&pod["metadata"]["deletionTimestamp"]);
    let late = due.map_or(0, |due| crate::meter::now().millis_since(due));
    !matches!(
        pod["status"]["phase"].as_str(),
        Some("Succeeded" | "Failed")
    ) && u128::from(late) < STUCK_AFTER.as_millis()
}

impl Inner {
    /// Stops the objects that a workload parks, and starts those that it no longer does.
    pub(super) async fn park(&self, workload: &Workload) -> Result<(), BackendError> {
        let uid = workload.uid;
        let ledger = (self.known.lock().get(&uid)).map(|known| {
            let ledger = &known.ledger;
            (ledger.epoch, ledger.namespace.clone())
        });
        if ledger
            .as_ref()
            .is_some_and(|(epoch, _)| *epoch > workload.epoch)
        {
            return Ok(());
        }
        let objects = Vec::from_iter(workload.components.iter().filter_map(ObjectRef::of));
        let is_parked = |object: &ObjectRef| workload.parked.contains(&object.title());
        let (parked, others): (Vec<_>, Vec<_>) = objects.into_iter().partition(is_parked);
        if let Some(parking) = self.parking.lock().get_mut(&uid) {
            for (_, resumed) in parking.iter_mut().filter(|(object, _)| !is_parked(object)) {
                resumed.is_quiet = false;
            }
        }
        if let Some((_, place)) = &ledger {
            let known = Vec::from_iter(parked.iter().filter(|it| !it.is_unknown()).cloned());
            leases::halt(&self.cluster, (uid, place), &known, false).await?;
            self.continue_schedules(workload, place).await?;
            // The lease of an exclusive copy may have stopped them, too.
            if workload.exclusive.is_none() {
                let stopped = self.stopped(workload, place, others);
                self.resume(workload, place, &stopped).await?;
            }
        }
        let mut all = self.parking.lock();
        let mut before = all.remove(&uid).unwrap_or_default();
        for object in parked {
            let state = before.remove(&object).unwrap_or(Parked {
                since: Instant::now(),
                is_quiet: object.is_unknown(),
                runs: None,
            });
            all.entry(uid).or_default().insert(object, state);
        }
        Ok(())
    }

    /// The objects that a move or a suspension may have stopped, also before this process began.
    fn stopped(&self, workload: &Workload, place: &str, mut all: Vec<ObjectRef>) -> Vec<ObjectRef> {
        let parking = self.parking.lock().get(&workload.uid).cloned();
        all.retain(|object| {
            parking.iter().any(|parking| parking.contains_key(object))
                || self.is_behind(workload.uid, object)
                || match self.cache.get(workload.uid, object, place) {
                    Some(live) => live.view().has(STOPPED),
                    None => !self.cache.is_synced(&object.api_version, &object.kind),
                }
        });
        all
    }

    /// Starts those of these objects again that are stopped, and not parked.
    pub(super) async fn resume(
        &self,
        workload: &Workload,
        place: &str,
        objects: &[ObjectRef],
    ) -> Result<(), BackendError> {
        let manifest_of = |object: &ObjectRef| {
            let mut manifests = workload.components.iter();
            manifests.find(|manifest| ObjectRef::of(manifest).as_ref() == Some(object))
        };
        let is_suspended = |object: &ObjectRef| {
            object.has_kind(JobKind::CronJob)
                && manifest_of(object).is_none_or(|cron| cron["spec"]["suspend"] == true)
        };
        let (uid, mut due, mut behind) = (workload.uid, Vec::new(), Vec::new());
        for object in objects {
            if workload.parked.contains(&object.title())
                || order_of(workload, object).is_paused && !is_suspended(object)
            {
                continue;
            }
            if object.has_kind(JobKind::CronJob)
                && !is_suspended(object)
                && let Some((api, cron)) = leases::find(&self.cluster, uid, place, object).await?
                && cron.view().has(STOPPED)
            {
                self.make_up(uid, (&api, object), &cron).await?;
                if self.is_behind(uid, object) {
                    behind.push(object);
                    continue;
                }
            }
            due.push(object.clone());
        }
        (self.jobs.behind.lock())
            .retain(|(app, object), _| *app != uid || behind.contains(&object));
        let adjust = |object: &ObjectRef, patch: &mut Value| match manifest_of(object) {
            Some(_) if is_suspended(object) => patch["spec"]["suspend"] = true.into(),
            Some(manifest) if !object.has_kind(JobKind::CronJob) => {
                rollouts::resume_in_steps(workload, manifest, patch);
            }
            _ => {}
        };
        leases::restart(&self.cluster, (uid, place), &due, &adjust).await
    }

    /// Finds out which parked objects of an application have come to rest.
    pub(super) async fn look_at_parked(&self, uid: AppUid) -> Result<(), BackendError> {
        let parking = self.parking.lock().get(&uid).cloned();
        let place = parking.as_ref().and_then(|_| {
            let known = self.known.lock();
            let known = known.get(&uid).filter(|it| it.deleting_since.is_none())?;
            Some(known.ledger.namespace.clone())
        });
        let Some((parking, place)) = parking.zip(place) else {
            return Ok(());
        };
        for (object, mut parked) in parking {
            if parked.is_quiet && parked.runs.iter().flatten().all(|run| !run.is_running) {
                continue;
            }
            let was_due = parked.since.elapsed() >= SUSPENSION_TIME;
            parked.is_quiet = match leases::find(&self.cluster, uid, &place, &object).await? {
                None => true,
                Some((_, cron)) if object.has_kind(JobKind::CronJob) => {
                    let all = ListParams::default();
                    let jobs = self.values(("batch/v1", "Job"), Some(&place), &all).await?;
                    parked.runs = Some(schedules::listed_runs(&cron, &jobs));
                    was_due && cron["spec"]["suspend"] == true
                }
                Some((_, live)) => self.has_no_pods((uid, &place), &object, &live).await?,
            };
            let mut all = self.parking.lock();
            if let Some(state) = all.get_mut(&uid).and_then(|all| all.get_mut(&object)) {
                *state = parked;
            }
        }
        Ok(())
    }

    async fn has_no_pods(
        &self,
        (uid, place): (AppUid, &str),
        object: &ObjectRef,
        live: &Value,
    ) -> Result<bool, BackendError> {
        let selected = rollouts::selecting(live);
        let pods = self.values(("v1", "Pod"), Some(place), &selected).await?;
        let mut pods = pods.iter().filter(|pod| belongs_to(pod, live));
        let has_pods = pods.any(may_run);
        if has_pods || live["spec"]["replicas"] != 0 {
            // The controller may have replaced a pod before it saw the stop.
            let object = std::slice::from_ref(object);
            leases::halt(&self.cluster, (uid, place), object, false).await?;
            return Ok(false);
        }
        let is_empty = object.kind != "Deployment" || live["status"]["replicas"].as_u64() < Some(1);
        Ok(live.view().is_observed() && is_empty)
    }

    /// The health of an object, if it is parked. A schedule keeps no copy from being ready.
    pub(super) fn parked_health(&self, uid: AppUid, object: &ObjectRef) -> Option<Health> {
        self.parking.lock().get(&uid)?.get(object)?;
        Some(
            match object.has_kind(JobKind::CronJob) || object.is_unknown() {
                true => Health::done(),
                false => Health::waiting(
                    "its pods stop at the old site before they start at the new one",
                ),
            },
        )
    }

    /// The titles of the parked objects that have come to rest.
    pub(super) fn quiet(&self, uid: AppUid) -> BTreeSet<String> {
        let all = self.parking.lock();
        let parked = all.get(&uid).into_iter().flatten();
        let quiet = parked.filter(|(_, parked)| parked.is_quiet);
        quiet.map(|(object, _)| object.title()).collect()
    }

    /// The runs of a parked CronJob, if they were listed.
    pub(super) fn parked_runs(&self, uid: AppUid, object: &ObjectRef) -> Option<Vec<Run>> {
        self.parking.lock().get(&uid)?.get(object)?.runs.clone()
    }
}

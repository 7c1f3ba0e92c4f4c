//! The copies of applications at a backend.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use krake_model::assignment::ObjectReport;
use krake_model::cause::{Cause, Warning};
use krake_model::controllers::{HeldRollout, Schedule};
use krake_model::jobs::JobStatus;
use krake_model::origin::Ends;
use krake_model::{AppKey, AppUid, Epoch};
use serde_json::Value;
use tokio::sync::broadcast;

use crate::JobOrder;
use crate::{BackendError, Code, TimedJob};

/// An application as a site's node gives it to a backend.
#[derive(Debug, Clone, PartialEq)]
pub struct Workload {
    /// The application's identity. Everything that the backend creates for it is labelled with it.
    pub uid: AppUid,
    /// The application's namespace and name in the federation.
    pub app: AppKey,
    /// The epoch of the assignment. A backend refuses an epoch that is older than one it has seen.
    pub epoch: Epoch,
    /// The objects to run, in the order given. For a Kubernetes backend they are manifests.
    pub components: Vec<Value>,
    /// Set if the application never runs at two sites. It is the number of this copy, and every
    /// later copy has a higher one. The backend passes it to everything that it runs, so that a
    /// database can refuse an older copy.
    pub exclusive: Option<u64>,
    /// Whether the site remembers that this copy has started here. If it has data and the backend
    /// has nothing of it, that data is missing.
    pub has_started: bool,
    /// Set if the application has a standby. The backend lets its movers pause everything that
    /// writes the volumes, with this token.
    pub pause_token: Option<String>,
    /// Whether its volumes were copied here from a site at which this revision has run. Its first
    /// apply then runs no hooks.
    pub is_copied: bool,
    /// The orders for its Jobs and CronJobs, by titles such as `Job/train`. The others just run.
    pub jobs: BTreeMap<String, JobOrder>,
    /// The indexes that its Jobs skip when they are created, by the same titles. A part of an array
    /// is not created without its entry.
    pub finished: BTreeMap<String, krake_workload::jobs::skipping::Finished>,
    /// The components that another copy may be running, by the same titles. The backend creates
    /// none of them, and stops those that exist. A CronJob's runs go on.
    pub parked: BTreeSet<String>,
    /// The pods that its workloads had in an earlier copy. A workload that is created or resumed
    /// gets the same.
    pub rollouts: BTreeMap<String, HeldRollout>,
    /// How far its CronJobs have come in other copies.
    pub schedules: BTreeMap<String, Schedule>,
    /// Whether its namespace is sealed, so that no other namespace may reach its machines.
    pub is_sealed: bool,
    /// Its uses of restricted fields that every site admits, because they predate the restriction.
    pub earlier_uses: Vec<String>,
    /// The capacity that its owner asks for, if that is less than all its pods need. Its Jobs then
    /// run in turn, and one that is larger than this needs capacity for only one pod.
    pub at_once: Option<krake_model::Resources>,
    /// Set if it is only a Job of this application, which asks for capacity under its own identity.
    pub part_of: Option<AppUid>,
}

impl Workload {
    /// A new copy without an epoch, a lease or a standby.
    pub fn new(uid: AppUid, app: AppKey, components: Vec<Value>) -> Self {
        Self {
            uid,
            app,
            epoch: Epoch::default(),
            components,
            exclusive: None,
            has_started: false,
            pause_token: None,
            is_copied: false,
            is_sealed: false,
            earlier_uses: Vec::new(),
            at_once: None,
            part_of: None,
            jobs: BTreeMap::new(),
            finished: BTreeMap::new(),
            parked: BTreeSet::new(),
            rollouts: BTreeMap::new(),
            schedules: BTreeMap::new(),
        }
    }
}

/// The state of an application at a backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// Some of its objects do not exist or are not ready yet.
    Progressing,
    /// All of its objects are ready.
    Ready,
    /// It was ready, but now an object is broken or missing.
    Degraded,
}

/// An application as a backend observes it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Observed {
    /// The application's identity.
    pub uid: AppUid,
    /// The application's name, as stored at the backend.
    pub app: AppKey,
    /// The newest epoch that was applied.
    pub epoch: Epoch,
    /// The application's state.
    pub phase: Phase,
    /// Number of ready pods, or of ready objects if none of them has pods.
    pub ready: u32,
    /// Number of pods (or objects) that should be ready.
    pub wanted: u32,
    /// Number of pods that each component should have, for components where it can change, such as
    /// `Deployment/web` with its autoscaler or `DaemonSet/log`.
    pub replicas: BTreeMap<String, u32>,
    /// Where the application is inside the backend: a Kubernetes namespace.
    pub namespace: String,
    /// Why the application is not ready, or else a warning.
    pub message: Option<String>,
    /// The kind of trouble that `message` describes.
    pub cause: Cause,
    /// All its warnings, whether or not it is ready.
    pub warnings: Vec<Warning>,
    /// Addresses as `host:port` at which its services can be reached from outside the backend, by
    /// service name.
    pub services: BTreeMap<String, Vec<String>>,
    /// The application is not ready only because its jobs are still running.
    pub works: bool,
    /// It has, or may have, data in the backend that would be left behind if it moved. A claim that
    /// never got a volume has no data.
    pub has_data: bool,
    /// The names of the claims that have its data, whatever has created them.
    pub claims: BTreeSet<String>,
    /// Digests of the components that run once and have completed.
    pub completed: BTreeSet<String>,
    /// The components that have ended, also by a failure. A new copy does not run again what the
    /// origins of its kept volumes list.
    pub ends: Ends,
    /// The objects that are not ready or have not ended.
    pub unready: Vec<krake_model::continuity::Unready>,
    /// Some of its pods fit on no machine of the backend, or the backend refuses to create them.
    pub homeless: bool,
    /// Another client changed or removed some of its objects. The node applies it again.
    pub drifted: bool,
    /// Another apply would get further now, for example because the last one has stopped at a
    /// component that had to end first. The node applies it again.
    pub continues: bool,
    /// The components that are plain objects, by kind and name.
    pub objects: BTreeMap<String, ObjectReport>,
    /// Its Jobs that may wait. Of the runs of a CronJob that have ended, it has the newest.
    pub jobs: Vec<TimedJob>,
    /// The pods of its Jobs that exist and have not ended, and of its CronJobs, by their titles.
    pub widths: BTreeMap<String, crate::Width>,
    /// The runs of its CronJobs that are neither suspended nor over.
    pub runs: Vec<crate::OpenRun>,
    /// Digests of the components of unknown operators whose work has ended.
    pub ended: BTreeSet<String>,
    /// The parked components that have no pods, or start no run, by their titles.
    pub parked: BTreeSet<String>,
    /// Whether hooks have to end before its other components are applied.
    pub awaits_hooks: bool,
    /// The pods of its workloads whose rollouts may be held, by their titles.
    pub rollouts: BTreeMap<String, HeldRollout>,
    /// How far its CronJobs are, by their titles.
    pub schedules: BTreeMap<String, Schedule>,
}

impl Observed {
    /// An application of which nothing is ready yet.
    pub const fn new(uid: AppUid, app: AppKey, epoch: Epoch) -> Self {
        Self {
            uid,
            app,
            epoch,
            phase: Phase::Progressing,
            ready: 0,
            wanted: 0,
            replicas: BTreeMap::new(),
            namespace: String::new(),
            message: None,
            cause: Cause::Other,
            warnings: Vec::new(),
            services: BTreeMap::new(),
            works: false,
            has_data: false,
            claims: BTreeSet::new(),
            completed: BTreeSet::new(),
            ends: Ends::new(),
            unready: Vec::new(),
            homeless: false,
            drifted: false,
            continues: false,
            objects: BTreeMap::new(),
            jobs: Vec::new(),
            widths: BTreeMap::new(),
            runs: Vec::new(),
            ended: BTreeSet::new(),
            parked: BTreeSet::new(),
            awaits_hooks: false,
            rollouts: BTreeMap::new(),
            schedules: BTreeMap::new(),
        }
    }
}

/// The progress of a deletion.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Deletion {
    /// Nothing of the application is left.
    Gone,
    /// These objects still exist. Others may still wait to be deleted after them.
    InProgress(Vec<String>),
}

/// A question of a [`Survey`]: would a workload find room beside others?
#[derive(Debug, Clone)]
pub struct Trial {
    /// The workload in question.
    pub workload: Arc<Workload>,
    /// Other workloads to which room is promised, as in [`Copies::check_capacity`].
    pub promised: Vec<Arc<Workload>>,
}

/// Whether the workload of a trial would fit if some others were gone. The trial is given by its
/// index. One of the others that is not among the survey's residents has been deleted, and what
/// still ends of it counts as gone.
pub type Fits<'a> = dyn Fn(usize, &[AppUid]) -> bool + 'a;

/// What a backend knows of its room at one moment. It answers many questions without the backend.
pub trait Survey: Send {
    /// Calls `look` once. This may take long, so a thread that others wait for must not do it.
    fn look(&self, look: &mut dyn FnMut(&Fits<'_>));
}

/// Admits, runs, observes and removes the copies of applications.
#[async_trait]
pub trait Copies: Send + Sync {
    /// Checks whether the site's policy and the backend admit a workload, and learns for
    /// [`Copies::check_capacity`] what the backend would change in it. What cannot be checked is
    /// admitted.
    ///
    /// # Errors
    /// Why the workload is not admitted.
    async fn admit(&self, workload: &Workload) -> Result<(), BackendError>;

    /// Like [`Copies::admit`], for a workload that has run before and has to leave its site. It is
    /// also admitted if it has to run without rights that this site refuses.
    ///
    /// # Errors
    /// Why the workload is not admitted.
    async fn admit_failover(&self, workload: &Workload) -> Result<(), BackendError> {
        self.admit(workload).await
    }

    /// Checks whether everything that a workload runs will find room. Changes nothing.
    ///
    /// `promised` are other workloads that were accepted here and may not have started everything
    /// yet. Their room is not given away. What of them runs already is known to the backend, and
    /// counts once. The same holds for `workload`: a newer version of a running one replaces it.
    ///
    /// A yes is certain unless something else changes.
    ///
    /// # Errors
    /// [`crate::Code::NoCapacity`] with a reason for people that has the numbers, such as "none of
    /// 5 machines has 8 CPU free; the largest gap is 6.5". [`crate::Code::Forbidden`] if a quota of
    /// the backend is in the way.
    async fn check_capacity(
        &self,
        workload: &Workload,
        promised: &[Arc<Workload>],
    ) -> Result<(), BackendError>;

    /// Prepares questions like that of [`Copies::check_capacity`], for the case that some of the
    /// `residents` were gone. `None` if the backend cannot tell: then no application leaves it for
    /// another one.
    ///
    /// # Errors
    /// When a workload cannot be read, or the backend does not answer.
    async fn snapshot_capacity(
        &self,
        trials: &[Trial],
        residents: &[Arc<Workload>],
    ) -> Result<Option<Box<dyn Survey>>, BackendError> {
        let _ = (trials, residents);
        Ok(None)
    }

    /// Whether inventories and [`Copies::check_capacity`] already count all pods of a workload.
    /// That may be before or after it is ready.
    async fn is_accounted(&self, workload: &Workload) -> bool;

    /// Makes the backend run exactly this workload: applies every component, and removes objects
    /// that an earlier version had and this one does not.
    ///
    /// Idempotent. Returns when the backend has accepted everything, which is before it is ready,
    /// or when the rest has to wait (see [`Observed::continues`]). The call may be cancelled at any
    /// point and repeated.
    ///
    /// # Errors
    /// The first component that could not be applied. Those already applied stay, and the next call
    /// completes the rest. The refusal of a plain object is no error: it stops no other, and is in
    /// [`Observed::objects`].
    async fn apply(&self, workload: &Workload) -> Result<(), BackendError>;

    /// Removes the plain objects that this version of a workload lacks, and starts nothing. The
    /// node calls it instead of [`Copies::apply`] while the namespace is suspended. Idempotent.
    ///
    /// # Errors
    /// [`Code::Busy`] while an object is still being removed.
    async fn prune(&self, _workload: &Workload) -> Result<(), BackendError> {
        Ok(())
    }

    /// Starts a Job that waits, or lets one that runs have more pods. It keeps `plan` for
    /// [`TimedJob::started`]. The node does not call it during an apply of the application.
    ///
    /// # Errors
    /// When the Job could not be changed.
    async fn start_job(
        &self,
        uid: AppUid,
        name: &str,
        _pods: Option<u64>,
        _plan: Option<&JobStatus>,
    ) -> Result<(), BackendError> {
        let message = format!("this backend runs no Jobs, such as {name} of {uid}");
        Err(BackendError::new(Code::Unsupported, message))
    }

    /// Ends the pods of a Job, which then waits for [`Copies::start_job`]. Does nothing for a Job
    /// that does not run. A `pause` replaces [`TimedJob::started`].
    ///
    /// # Errors
    /// When the Job could not be changed.
    async fn stop_job(
        &self,
        uid: AppUid,
        name: &str,
        _pause: Option<&JobStatus>,
    ) -> Result<(), BackendError> {
        let message = format!("this backend runs no Jobs, such as {name} of {uid}");
        Err(BackendError::new(Code::Unsupported, message))
    }

    /// Observes every application that Krake has applied here, including those this node does not
    /// know.
    ///
    /// # Errors
    /// When the backend does not answer.
    async fn observe(&self) -> Result<Vec<Observed>, BackendError>;

    /// Observes one application. `None` if nothing of it exists here.
    ///
    /// # Errors
    /// When the backend does not answer.
    async fn observe_one(&self, uid: AppUid) -> Result<Option<Observed>, BackendError>;

    /// Subscribes to the ids of applications whose objects changed. A receiver that falls behind
    /// must observe all applications.
    fn watch(&self) -> broadcast::Receiver<AppUid>;

    /// Records a workload that may have been applied without a record of it, because the process
    /// ended during the first apply. After that, [`Copies::delete`] finds its objects. Does
    /// nothing when the application is known.
    ///
    /// # Errors
    /// When the record cannot be written.
    async fn adopt(&self, workload: &Workload) -> Result<(), BackendError>;

    /// Removes everything that belongs to an application. Idempotent; the node repeats the call
    /// until it returns [`Deletion::Gone`].
    ///
    /// # Errors
    /// When an object cannot be removed, or the backend has seen a newer assignment.
    async fn delete(&self, uid: AppUid, epoch: Epoch) -> Result<Deletion, BackendError>;

    /// Like [`Copies::delete`], but the application counts as gone once nothing of it can use its
    /// volumes. The backend ends the rest by itself.
    ///
    /// # Errors
    /// As for [`Copies::delete`].
    async fn vacate(&self, uid: AppUid, epoch: Epoch) -> Result<Deletion, BackendError> {
        self.delete(uid, epoch).await
    }

    /// Stops everything that an application runs, and keeps its data. The next [`Copies::apply`]
    /// starts it again. Idempotent.
    ///
    /// The node calls it for an exclusive application when the site may not run it any more.
    /// Returns when the backend has accepted everything, which is before the last process has
    /// ended.
    ///
    /// # Errors
    /// When something could not be stopped. Everything else was.
    async fn fence(&self, uid: AppUid) -> Result<(), BackendError>;

    /// Lets an exclusive application run for `time` from now on. A guard inside the backend stops
    /// it after that, in case the node cannot. A backend without a guard ignores the call.
    ///
    /// # Errors
    /// When the guard could not be told.
    async fn renew_lease(&self, uid: AppUid, time: Duration) -> Result<(), BackendError>;

    /// From now on, a plain Job that has ended outlasts its copy while `keeps` says so, so that its
    /// logs stay readable.
    fn keep_ended_jobs(&self, _keeps: crate::KeepsJob) {}

    /// Removes leftovers, such as empty namespaces that Krake created, and broken pods of abandoned
    /// revisions. The node calls it every few seconds.
    ///
    /// # Errors
    /// When the backend does not answer.
    async fn collect_garbage(&self) -> Result<(), BackendError>;
}

//! The driver interface: what the node needs from anything that can run applications.
//!
//! A driver implements [`Backend`]. One value of it stands for one Kubernetes cluster, one
//! OpenStack project or one vSphere pool. To write a driver, begin there: each method says what it
//! may assume and what an error means. Only those behind a [`Capabilities`] flag, and those of
//! backends that have nothing of the kind, have defaults.
//!
//! Calls start work and return without waiting for the result. The result shows in
//! [`Backend::observe`], and [`Backend::watch`] tells the node when to look. The node makes all
//! decisions and keeps all deadlines; a backend never acts on its own.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use http_body_util::combinators::UnsyncBoxBody;
use krake_model::assignment::ObjectReport;
use krake_model::cause::Cause;
use krake_model::traffic::{Mirrors, Wiring};
use krake_model::volume::{Keeping, KeptVolume};
use krake_model::{AppKey, AppUid, Epoch, Resources};
use serde_json::Value;
use thiserror::Error;
use tokio::sync::broadcast;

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
}

/// What a backend can do beside running applications. The node asks for nothing else.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Capabilities {
    /// It runs exclusive applications: see [`Backend::fence`] and [`Backend::renew_lease`].
    pub leases: bool,
    /// [`Backend::proxy`] serves `log`.
    pub logs: bool,
    /// [`Backend::proxy`] serves `exec`, `attach` and `portforward`.
    pub shells: bool,
    /// [`Backend::snapshot_capacity`] tells which applications could make room for another.
    pub exchanges: bool,
}

/// The capacity of a backend and the API kinds that it serves.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Inventory {
    /// Capacity in total.
    pub total: Resources,
    /// Capacity that is neither used nor requested.
    pub free: Resources,
    /// The most that is free on one machine, for each resource by itself. Nothing larger fits.
    pub largest: Resources,
    /// The free amounts of other resources by their name at the backend, such as `nvidia.com/gpu`.
    /// At most 16.
    pub others: BTreeMap<String, u64>,
    /// API kinds that the backend serves, as `group/version/Kind`, sorted.
    pub kinds: Vec<String>,
    /// A number that changes when the backend was rolled back or replaced by another one. Objects
    /// that were applied before may then be missing, and objects that were removed may be back.
    pub begun: u64,
}

/// An error of a backend: a code for decisions and a message for people.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("{message}")]
pub struct BackendError {
    /// The kind of error.
    pub code: Code,
    /// What failed, where, and what to do about it.
    pub message: String,
}

/// The kinds of errors, by what the node can do about them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Code {
    /// There is no room here. Another site may have some.
    NoCapacity,
    /// The site's policy or its cluster forbids it. Another site may allow it.
    Forbidden,
    /// The components are wrong, and would be wrong at every site.
    Invalid,
    /// An object with this name belongs to another application. Moving does not help: both
    /// applications could move and meet again.
    Conflict,
    /// The backend has already seen a newer assignment.
    Outdated,
    /// The backend does not serve this kind.
    Unsupported,
    /// The backend does not answer. Try again.
    Unreachable,
    /// The backend answers, but cannot do it now. Try again.
    Busy,
}

impl Code {
    /// Whether trying again at the same backend may help.
    pub const fn is_temporary(self) -> bool {
        matches!(self, Self::Unreachable | Self::Busy)
    }

    /// Whether another site may succeed.
    pub const fn elsewhere(self) -> bool {
        matches!(self, Self::NoCapacity | Self::Forbidden | Self::Unsupported)
    }
}

impl BackendError {
    /// Creates an error from a code and a message.
    pub fn new(code: Code, message: impl Into<String>) -> Self {
        Self {
            code,
            message: message.into(),
        }
    }
}

/// How many admitted namespaces a refusal names.
const NAMED_MAX: usize = 10;

/// Checks whether a site admits applications of `namespace`. `admitted` lists namespaces of the
/// federation; an empty list admits all.
///
/// # Errors
/// [`Code::Forbidden`] if it does not.
pub fn admit_namespace(admitted: &[String], namespace: &str) -> Result<(), BackendError> {
    if admitted.is_empty() || admitted.iter().any(|one| one == namespace) {
        return Ok(());
    }
    let named = admitted[..admitted.len().min(NAMED_MAX)].join(", ");
    let more = match admitted.len().saturating_sub(NAMED_MAX) {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    Err(BackendError::new(
        Code::Forbidden,
        format!(
            "this site does not admit applications of namespace `{namespace}`, only those of {named}{more}"
        ),
    ))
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
    /// Some of its pods fit on no machine of the backend, or the backend refuses to create them.
    pub homeless: bool,
    /// Another client changed or removed some of its objects. The node applies it again.
    pub drifted: bool,
    /// Another apply would get further now, for example because the last one has stopped at a
    /// component that had to end first. The node applies it again.
    pub continues: bool,
    /// The components that are plain objects, by kind and name.
    pub objects: BTreeMap<String, ObjectReport>,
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
            services: BTreeMap::new(),
            works: false,
            has_data: false,
            claims: BTreeSet::new(),
            completed: BTreeSet::new(),
            homeless: false,
            drifted: false,
            continues: false,
            objects: BTreeMap::new(),
        }
    }
}

/// A claim for storage that belongs to an application, and is not kept.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Claim {
    /// The name by which the application knows it.
    pub name: String,
    /// Where the backend has it.
    pub location: String,
    /// The component that it comes from, as `Kind/name`.
    pub source: String,
    /// Whether the backend's own rules keep it after its application is deleted.
    pub outlasts: bool,
}

/// A change of a volume. Each one is idempotent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VolumeChange {
    /// Take the volume at this location from its application, so that neither an apply nor a
    /// deletion removes it. Store the note with it.
    Keep(String, Keeping),
    /// Give a kept volume to an application, under the name that its claim had.
    Reuse(KeptVolume, AppUid),
    /// Give a kept volume another name, so that a new claim can have its present one.
    SetAside(KeptVolume),
    /// Delete a kept volume with its data. Refused while something uses it.
    Delete(KeptVolume),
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
    /// Other workloads to which room is promised, as in [`Backend::check_capacity`].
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

/// Something that runs for an application, and that its users may look into.
#[derive(Debug, Clone, PartialEq)]
pub struct Instance {
    /// The application.
    pub app: AppKey,
    /// Its description, in the form of a Kubernetes pod.
    pub pod: Value,
}

/// How a user wants an instance to be deleted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Ending {
    /// The time that it gets to stop, in seconds. `None` means its own grace period.
    pub grace_seconds: Option<u32>,
    /// Only check whether it would be deleted.
    pub is_dry_run: bool,
}

/// The answer to [`Backend::proxy`]. If it switches protocols, its extensions have the connection.
pub type Answer = http::Response<UnsyncBoxBody<Bytes, Box<dyn std::error::Error + Send + Sync>>>;

/// A place that runs applications, such as one Kubernetes cluster.
#[async_trait]
pub trait Backend: Send + Sync + 'static {
    /// The kind of backend, such as `kubernetes`.
    fn kind(&self) -> &'static str;

    /// What it can do.
    fn capabilities(&self) -> Capabilities;

    /// An id that no other backend has, and that stays the same while this one keeps its objects.
    /// `None` if the backend does not reveal one.
    ///
    /// # Errors
    /// When the backend does not answer.
    async fn identity(&self) -> Result<Option<String>, BackendError>;

    /// Reads the current capacity and the API kinds that are served.
    ///
    /// # Errors
    /// [`Code::Unreachable`] with the reason when the backend does not answer.
    async fn inventory(&self) -> Result<Inventory, BackendError>;

    /// Whether the backend still answers. It is asked between two inventories, and must cost much
    /// less than one.
    async fn ping(&self) -> bool;

    /// Returns at a sign that the backend may no longer answer, such as a broken connection. The
    /// agent then calls [`Backend::ping`] at once.
    async fn connection_lost(&self) {
        std::future::pending::<()>().await;
    }

    /// Whether inventories and [`Backend::check_capacity`] already count all the room of a workload
    /// that is ready. A driver may learn of the room later than of the readiness.
    async fn is_accounted(&self, workload: &Workload) -> bool;

    /// The rights that the driver lacks for checks that it can do without, such as `list
    /// storageclasses`.
    async fn missing_rights(&self) -> Vec<String> {
        Vec::new()
    }

    /// Where the backend differs from what the operator has configured: it lacks an image, or runs
    /// an application with rights that the site refuses.
    async fn problems(&self) -> Vec<String> {
        Vec::new()
    }

    /// Checks whether the site's policy and the backend admit a workload, and learns for
    /// [`Backend::check_capacity`] what the backend would change in it. What cannot be checked is
    /// admitted.
    ///
    /// # Errors
    /// Why the workload is not admitted.
    async fn admit(&self, workload: &Workload) -> Result<(), BackendError>;

    /// Like [`Backend::admit`], for a workload that has run before and has to leave its site. It is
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
    /// [`Code::NoCapacity`] with a reason for people that has the numbers, such as "none of 5
    /// machines has 8 CPU free; the largest gap is 6.5". [`Code::Forbidden`] if a quota of the
    /// backend is in the way.
    async fn check_capacity(
        &self,
        workload: &Workload,
        promised: &[Arc<Workload>],
    ) -> Result<(), BackendError>;

    /// Prepares questions like that of [`Backend::check_capacity`], for the case that some of the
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

    /// Records a workload that may have been applied without a record of it, because the process
    /// ended during the first apply. After that, [`Backend::delete`] finds its objects. Does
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

    /// Reads the claims of an application, as they are now. [`Backend::apply`] and
    /// [`Backend::delete`] may delete them, so the node first keeps those that have to stay.
    ///
    /// # Errors
    /// When the backend does not answer.
    async fn claims(&self, uid: AppUid) -> Result<Vec<Claim>, BackendError>;

    /// Reads the claims that a new copy would take over, because an earlier one has left them
    /// without a note. Nodes before version 0.5 did that.
    ///
    /// # Errors
    /// When the backend does not answer.
    async fn left_claims(&self, _workload: &Workload) -> Result<Vec<Claim>, BackendError> {
        Ok(Vec::new())
    }

    /// Reads the volumes that this site keeps, as they are now.
    ///
    /// # Errors
    /// When the backend does not answer.
    async fn kept_volumes(&self) -> Result<Vec<KeptVolume>, BackendError>;

    /// Changes a volume.
    ///
    /// # Errors
    /// When the change is not complete. The node then reads the volumes again.
    async fn change_volume(&self, change: &VolumeChange) -> Result<(), BackendError>;

    /// Whether an application would find claims of all these names here.
    ///
    /// # Errors
    /// When the backend does not answer.
    async fn has_claims(&self, app: &AppKey, names: &[String]) -> Result<bool, BackendError>;

    /// Stops everything that an application runs, and keeps its data. The next [`Backend::apply`]
    /// starts it again. Idempotent.
    ///
    /// The node calls it for an exclusive application when the site may not run it any more.
    /// Returns when the backend has accepted everything, which is before the last process has
    /// ended.
    ///
    /// # Errors
    /// When something could not be stopped. Everything else was.
    async fn fence(&self, _uid: AppUid) -> Result<(), BackendError> {
        Err(self.lacks("leases"))
    }

    /// Lets an exclusive application run for `time` from now on. A guard inside the backend stops
    /// it after that, in case the node cannot. A backend without a guard ignores the call.
    ///
    /// # Errors
    /// When the guard could not be told.
    async fn renew_lease(&self, uid: AppUid, time: Duration) -> Result<(), BackendError> {
        let _ = (uid, time);
        Err(self.lacks("leases"))
    }

    /// Lists what runs for the applications of a namespace of the federation, or of all. With a
    /// `name`, only that instance is wanted. Nothing that others run at the backend may be among
    /// them.
    ///
    /// # Errors
    /// When the backend does not answer.
    async fn list_instances(
        &self,
        namespace: Option<&str>,
        name: Option<&str>,
    ) -> Result<Vec<Instance>, BackendError>;

    /// A number that changes when [`Backend::list_instances`] may answer differently. It costs the
    /// backend nothing. `None` if the driver cannot tell.
    fn instances_version(&self) -> Option<u64> {
        None
    }

    /// Passes a user's request on to an instance. `part` is `events`, or `log`, `exec`, `attach` or
    /// `portforward` with the query and the protocols that Kubernetes has for them.
    ///
    /// # Errors
    /// When the backend does not answer, or offers no such part.
    async fn proxy(
        &self,
        instance: &Instance,
        part: &str,
        request: http::Request<()>,
    ) -> Result<Answer, BackendError> {
        let _ = (instance, request);
        Err(self.lacks(part))
    }

    /// Deletes the instance with this UID, so that its controller replaces it. Returns the instance
    /// as the deletion has left it, or `None` if no instance has this name and UID.
    ///
    /// # Errors
    /// When the backend does not answer, or refuses.
    async fn delete_instance(
        &self,
        instance: &Instance,
        ending: Ending,
    ) -> Result<Option<Value>, BackendError> {
        let _ = (instance, ending);
        Err(self.lacks("pods that can be deleted"))
    }

    /// The error for something that this kind of backend does not have.
    fn lacks(&self, what: &str) -> BackendError {
        let text = format!("a backend of the kind {} has no {what}", self.kind());
        BackendError::new(Code::Unsupported, text)
    }

    /// The addresses that the backend's gateway may dial, and those from which it is called. They
    /// must come from the backend itself, never from a manifest.
    ///
    /// # Errors
    /// While they are not known completely.
    async fn wiring(&self) -> Result<Wiring, BackendError>;

    /// Returns when [`Backend::wiring`] or the effect of [`Backend::mirror`] may have changed since
    /// the last call.
    async fn wiring_changed(&self);

    /// Makes exactly these Services exist beside the applications of their namespaces, and lead to
    /// the gateway unless their own application serves here. Returns whether a part has to wait, so
    /// that the node calls again soon.
    ///
    /// # Errors
    /// The first one that could not be changed. All others were tried.
    async fn mirror(&self, _mirrors: Mirrors) -> Result<bool, BackendError> {
        Ok(false)
    }

    /// Removes leftovers, such as empty namespaces that Krake created, and broken pods of abandoned
    /// revisions. The node calls it every few seconds.
    ///
    /// # Errors
    /// When the backend does not answer.
    async fn collect_garbage(&self) -> Result<(), BackendError>;

    /// Subscribes to the ids of applications whose objects changed. A receiver that falls behind
    /// must observe all applications.
    fn watch(&self) -> broadcast::Receiver<AppUid>;
}

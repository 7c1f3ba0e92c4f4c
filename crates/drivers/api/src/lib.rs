//! The driver interface: what the node needs from anything that can run applications.
//!
//! A driver implements [`Backend`]. One value of it stands for one Kubernetes cluster, one
//! OpenStack project or one vSphere pool. It has one trait for each concern: [`Copies`],
//! [`Volumes`], [`Instances`] and [`Traffic`]. Each method says what it may assume and what an
//! error means. A driver answers a call for something that it does not have with
//! [`Backend::lacks`].
//!
//! Calls start work and return without waiting for the result. The result shows in
//! [`Copies::observe`], and [`Copies::watch`] tells the node when to look. The node makes all
//! decisions and keeps all deadlines; a backend never acts on its own.

mod adoption;
mod copies;
mod dependents;
mod instances;
mod jobs;
mod meter;
mod tenancy;
mod traffic;
mod transfers;
mod volumes;

use std::collections::BTreeMap;
use std::sync::Arc;

use async_trait::async_trait;
use krake_model::Resources;
use krake_model::real_names::RealNames;
use thiserror::Error;

pub use self::adoption::{Adoption, Contents, Release};
pub use self::copies::{Copies, Deletion, Fits, Observed, Phase, Survey, Trial, Workload};
pub use self::dependents::{Alteration, Dependent, DependentKind, is_shown_as_claim};
pub use self::instances::{Answer, Instance, Instances};
pub use self::jobs::{Hold, JobOrder, KeepsJob, OpenRun, TimedJob, Width};
pub use self::meter::PodTime;
pub use self::tenancy::{Closing, Enforcement, Listener, Tenancy};
pub use self::traffic::{Answered, Traffic};
pub use self::transfers::{HeldTransfer, Side, TransferOrder, Transfers};
pub use self::volumes::{Claim, VolumeChange, Volumes};

/// What a backend can do beside running applications. The node asks for nothing else.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Capabilities {
    /// It runs exclusive applications: see [`Copies::fence`] and [`Copies::renew_lease`].
    pub leases: bool,
    /// [`Instances::proxy`] serves `log`.
    pub logs: bool,
    /// [`Instances::proxy`] serves `exec`, `attach` and `portforward`.
    pub shells: bool,
    /// [`Copies::snapshot_capacity`] tells which applications could make room for another.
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
    /// At most 16, each within [`Backend::limit_devices`].
    pub others: BTreeMap<String, u64>,
    /// API kinds that the backend serves, as `group/version/Kind`, sorted.
    pub kinds: Vec<String>,
    /// The namespaces of the federation whose Services have their full names at the backend.
    pub real_names: RealNames,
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
    /// Whether the node lacks permissions for a kind, which the site's operator can grant.
    pub lacks_permissions: bool,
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
            lacks_permissions: false,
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

/// A place that runs applications, such as one Kubernetes cluster.
#[async_trait]
pub trait Backend: Copies + Volumes + Instances + Traffic + 'static {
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

    /// Returns when a pod of an application has taken or freed capacity since the last call. The
    /// agent then reads the inventory.
    async fn usage_changed(&self) {
        std::future::pending::<()>().await;
    }

    /// The pods of applications that are scheduled, and those that have ended in the last minutes.
    /// `None` from a backend without pods: the requests in its manifests then count.
    ///
    /// # Errors
    /// When the pods have not been read yet.
    async fn pod_times(&self) -> Result<Option<Vec<PodTime>>, BackendError> {
        Ok(None)
    }

    /// The rights that the driver lacks for checks that it can do without, such as `list
    /// storageclasses`.
    async fn missing_rights(&self) -> Vec<String> {
        Vec::new()
    }

    /// Limits what the federation's pods may request of each device, such as `nvidia.com/gpu`. It is
    /// called before the first inventory.
    fn limit_devices(&self, _limits: BTreeMap<Arc<str>, u64>) {}

    /// Where the backend differs from what the operator has configured: it lacks an image, or runs
    /// an application with rights that the site refuses.
    async fn problems(&self) -> Vec<String> {
        Vec::new()
    }

    /// The marks of this site's sealed namespaces, by namespace.
    ///
    /// # Errors
    /// When the backend does not answer.
    async fn seal_marks(&self) -> Result<BTreeMap<String, String>, BackendError> {
        Ok(BTreeMap::new())
    }

    /// Stores such a mark beside the namespace's objects. `false`: there is no such place.
    ///
    /// # Errors
    /// When the backend does not answer, or refuses.
    async fn mark_seal(&self, _namespace: &str, _mark: &str) -> Result<bool, BackendError> {
        Ok(false)
    }

    /// Why the NetworkPolicy of a sealed namespace admits the pods of other namespaces here.
    async fn isolation_gap(&self) -> Option<String> {
        None
    }

    /// Tells how namespaces are kept apart. It holds for every later apply.
    fn note_tenancy(&self, _tenancy: Arc<Tenancy>) {}

    /// Closes, opens and suspends what the backend has already, as [`Tenancy`] says.
    ///
    /// # Errors
    /// The first namespace that could not be changed. All others were tried.
    async fn confine(&self) -> Result<(), BackendError> {
        Ok(())
    }

    /// Returns when [`Backend::confine`] may have work that the [`Tenancy`] does not show.
    async fn confinement_changed(&self) {
        std::future::pending::<()>().await;
    }

    /// What would change if the operator closed all namespaces.
    ///
    /// # Errors
    /// When the backend does not answer.
    async fn closing(&self) -> Result<Closing, BackendError> {
        Ok(Closing::default())
    }

    /// Whether NetworkPolicies have an effect. The first call may take half a minute. `None` from a
    /// backend that has none.
    async fn enforcement(&self) -> Option<Enforcement> {
        None
    }

    /// How it adopts and releases namespaces, if it has any.
    fn adoption(&self) -> Option<&dyn Adoption> {
        None
    }

    /// How it copies volumes to and from other backends, if it can.
    fn transfers(&self) -> Option<&dyn Transfers> {
        None
    }

    /// The error for something that this kind of backend does not have.
    fn lacks(&self, what: &str) -> BackendError {
        let text = format!("a backend of the kind {} has no {what}", self.kind());
        BackendError::new(Code::Unsupported, text)
    }
}

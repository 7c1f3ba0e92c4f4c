//! What a driver has to do at its backend.

use std::collections::BTreeSet;
use std::net::IpAddr;

use async_trait::async_trait;
use ipnet::IpNet;
use krake_driver::BackendError;
use krake_model::Resources;
use krake_workload::machines::Machine;

/// Everything that a backend has of one copy of an application: a stack, or a folder with a pool.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unit {
    /// Its name, which begins with [`crate::Site::prefix`] and is unique at the backend.
    pub name: String,
    /// The backend's own id. No later unit has the same one.
    pub id: String,
    /// The text that was last stored with it. `None` if a crash came before that.
    pub mark: Option<String>,
    /// How far the last call of [`Platform::build`] or [`Platform::remove`] has come.
    pub progress: Progress,
    /// The machines that exist.
    pub instances: Vec<Instance>,
}

/// How far the work on a unit has come.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Progress {
    /// The backend is working on it.
    Working,
    /// The same, with a text that says how far it is. A new text counts as progress.
    Advancing(String),
    /// The next step needs another call of [`Platform::build`]. That is also so if a part other
    /// than a machine has been removed by hand.
    Incomplete,
    /// Nothing is going on.
    Done,
    /// It has failed. The code says whether another site may succeed.
    Failed(BackendError),
}

impl Progress {
    pub(crate) const fn is_working(&self) -> bool {
        matches!(self, Self::Working | Self::Advancing(_))
    }
}

/// One virtual machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Instance {
    /// Its name: one of [`Machine::instances`], or for a stack its own.
    pub name: String,
    /// The name of the manifest that it belongs to.
    pub part: String,
    /// The backend's own id.
    pub id: String,
    /// Its state.
    pub state: State,
    /// The address at which the site's gateway reaches it, once it has one.
    pub address: Option<IpAddr>,
    /// Its address for clients outside the site, if it has one.
    pub public_address: Option<IpAddr>,
    /// When it was created (RFC 3339), if the backend says.
    pub created: Option<String>,
}

/// The state of a machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum State {
    /// It is being created, started or stopped.
    Changing,
    /// It is powered on.
    Running,
    /// It is powered off, or suspended.
    Stopped,
    /// It cannot run, for this reason.
    Broken(String),
    /// It has a problem that a rebuild would not solve, such as a host that cannot be reached. It
    /// is left alone, and gets traffic if it is on and has an address.
    Impaired {
        /// Whether it was powered on when the backend last saw it.
        is_on: bool,
        /// The problem, as a sentence without its subject: "shares its address".
        why: String,
    },
}

impl State {
    pub(crate) const fn is_on(&self) -> bool {
        matches!(self, Self::Running | Self::Impaired { is_on: true, .. })
    }

    pub(crate) fn impairment(&self) -> Option<&str> {
        match self {
            Self::Impaired { why, .. } => Some(why),
            _ => None,
        }
    }
}

/// What a backend offers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Room {
    /// Its capacity. A machine counts as a pod.
    pub total: Resources,
    /// What is left of it. Machines that are powered off count as they do for the backend.
    pub free: Resources,
    /// The largest machine that it can make, for each resource by itself.
    pub largest: Resources,
    /// The bytes of disk that are left, if it has a limit.
    pub free_disk: Option<u64>,
    /// The logical names of the images that it really has.
    pub images: BTreeSet<String>,
    /// Whether it takes `HeatStack`s from any namespace.
    pub takes_stacks: bool,
}

/// What a unit should be.
#[derive(Debug, Clone)]
pub struct Order<'a> {
    /// The name of the unit.
    pub name: &'a str,
    /// The text to store with it.
    pub mark: &'a str,
    /// The application's namespace in the federation.
    pub namespace: &'a str,
    /// Its manifests.
    pub machines: &'a [Machine],
    /// The names of instances, and of stacks, that are broken, missing or of an earlier version.
    /// They have no data, and are rebuilt. Instances in [`crate::Mark::outdated`] wait for their
    /// turn: only their ports may change.
    pub rebuild: &'a BTreeSet<String>,
    /// Those of `protected` that get the size of their manifest now. A disk never shrinks.
    pub resize: &'a BTreeSet<String>,
    /// The names of instances, and of stacks, that have data. They must be neither replaced, nor
    /// created again if they are missing. Only their ports and their size may change.
    pub protected: &'a BTreeSet<String>,
}

/// A backend that runs virtual machines. Calls for one unit never overlap, and each may be
/// cancelled at any point and repeated. Errors of the connection and of credentials have the code
/// `Unreachable`.
#[async_trait]
pub trait Platform: Send + Sync + 'static {
    /// The kind of backend, such as `openstack`.
    fn kind(&self) -> &'static str;

    /// Whether [`Platform::console`] works.
    fn has_console(&self) -> bool;

    /// Whether it lets the machines of a namespace reach each other without their addresses in
    /// [`crate::Part::sources`].
    fn has_groups(&self) -> bool;

    /// The networks from which the operator lets all machines be reached.
    fn allowed_sources(&self) -> &[IpNet];

    /// Why a guest could choose the address that the gateway dials, and what the operator can do.
    fn why_guests_choose(&self) -> Option<&'static str> {
        None
    }

    /// Removes what the backend has for other namespaces than these. It is called every few seconds.
    async fn tidy(&self, _namespaces: &BTreeSet<String>) -> Result<(), BackendError> {
        Ok(())
    }

    /// An id of the project or the vCenter that no other one has. It is asked once.
    async fn identity(&self) -> Result<String, BackendError>;

    /// Reads what the backend offers. It is asked every five seconds.
    async fn room(&self) -> Result<Room, BackendError>;

    /// Reads all units whose names begin with `prefix`. A list that is incomplete is an error.
    async fn list(&self, prefix: &str) -> Result<Vec<Unit>, BackendError>;

    /// Reads one unit, with the effects of all calls that have returned.
    async fn read(&self, name: &str) -> Result<Option<Unit>, BackendError>;

    /// Returns when a list may differ from the last one, and after ten seconds at the latest.
    /// `is_busy`: some unit is changing, so a backend without notifications should return within a
    /// second. It may be cancelled.
    async fn changed(&self, is_busy: bool);

    /// Checks that the backend can build these machines for a namespace, and returns the room that
    /// they would take. Changes nothing.
    async fn check(&self, namespace: &str, machines: &[Machine])
    -> Result<Resources, BackendError>;

    /// Takes the next steps towards an order, and stores its mark. `unit` is what exists. Instances
    /// that the order does not have are removed. Returns without waiting for machines.
    async fn build(&self, unit: Option<&Unit>, order: &Order<'_>) -> Result<(), BackendError>;

    /// Stores another mark, and changes nothing else.
    async fn set_mark(&self, unit: &Unit, mark: &str) -> Result<(), BackendError>;

    /// Begins to power a machine on or off.
    async fn power(&self, instance: &Instance, is_on: bool) -> Result<(), BackendError>;

    /// Takes the next steps to remove a unit with all its machines and disks. It is called until
    /// the unit is gone, also after a removal has failed.
    async fn remove(&self, unit: &Unit) -> Result<(), BackendError>;

    /// Reads the end of a machine's console.
    async fn console(
        &self,
        instance: &Instance,
        lines: Option<u32>,
    ) -> Result<String, BackendError>;

    /// What the operator has configured that the backend does not have, such as an image.
    async fn problems(&self) -> Vec<String>;
}

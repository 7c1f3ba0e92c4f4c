//! What owners and sites tell each other about copies: assignments, tombstones and reports.
//!
//! All of these are JSON. An older node ignores the fields that it does not know, and drops them
//! when it writes the record. So the absence of a field must always be safe.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use krake_lease::Terms;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::application::{CopyRole, CopyState};
use crate::cause::{Cause, Warning};
use crate::continuity::{Lineage, Unready};
use crate::controllers::{AwaitedWork, HeldRollout, Schedule, Singletons};
use crate::decision::Target;
use crate::jobs::{JobStatus, Submission};
use crate::loss::Loss;
use crate::origin::DataOrigin;
use crate::served::Served;
use crate::several::Variant;
use crate::transfer::{Copied, Setback, Stage, Transfer, TransferReport};
use crate::{AppKey, AppUid, Epoch, NodeId, Timestamp};

/// One site's copy in an assignment.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct AssignedCopy {
    /// The backend that has it.
    pub target: Target,
    /// Its role.
    pub role: CopyRole,
    /// When it got this role.
    pub since: Timestamp,
}

/// The sites that run an application. The (term, index) of this entry is the epoch of all copies.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Assigned {
    /// The app's identity.
    pub uid: AppUid,
    /// Its name.
    pub app: AppKey,
    /// The generation of the spec that the copies run.
    pub generation: i64,
    /// All copies. Removed ones stay in the list until their site has confirmed the removal.
    pub copies: Vec<AssignedCopy>,
    /// Where it runs next, once the old copy is gone (migration `recreate`).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pending: Option<Target>,
    /// The application left the outgoing copy only because its cluster did not answer. If the
    /// cluster answers before the new copy is ready, the move is called off.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub from_silent: bool,
    /// Where the application ran before its copy there was deleted (migration `recreate`). It goes
    /// back if the new copy does not become ready.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub back: Option<Target>,
    /// The number of pods with which the new copy starts, for each object that an autoscaler
    /// scales.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub replicas: BTreeMap<String, u32>,
    /// The lease without which no site runs it (`failover.mode: exclusive`).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease: Option<Lease>,
    /// What lasts from one copy to the next.
    #[serde(
        rename = "legacy",
        default,
        skip_serializing_if = "CarryOver::is_empty"
    )]
    pub carry_over: Box<CarryOver>,
    /// How the manifests of the active copy differ from those in the Application.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub variant: Option<Box<Variant>>,
    /// Where its volumes are being copied to: for a move, and for its standby.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub transfers: Vec<Transfer>,
    /// Which copy may run the singletons, while a move is under way.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub singletons: Option<Box<Singletons>>,
    /// The work for which the outgoing copy at a lost site is kept.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub awaited: Option<Box<AwaitedWork>>,
}

impl Assigned {
    /// An assignment without copies.
    pub fn empty(uid: AppUid, app: AppKey, generation: i64) -> Self {
        Self {
            uid,
            app,
            generation,
            copies: Vec::new(),
            pending: None,
            from_silent: false,
            back: None,
            replicas: BTreeMap::new(),
            lease: None,
            carry_over: Box::default(),
            variant: None,
            transfers: Vec::new(),
            singletons: None,
            awaited: None,
        }
    }

    /// The copy with `role`, if there is one.
    pub fn copy(&self, role: CopyRole) -> Option<&AssignedCopy> {
        self.copies.iter().find(|copy| copy.role == role)
    }

    /// All backends that it names: those with a copy, and those that keep room for one.
    pub fn targets(&self) -> impl Iterator<Item = &Target> {
        let copies = self.copies.iter().map(|copy| &copy.target);
        let moves = self
            .transfers
            .iter()
            .filter(|one| one.stage == Stage::Precopy);
        let next = self.pending.iter().chain(moves.map(|one| &one.to));
        copies.chain(next).chain(&self.back)
    }

    /// Whether no new Job or hook may start, because a move waits for those that run.
    pub fn holds_runs(&self) -> bool {
        self.transfers.iter().any(|one| one.holds_until.is_some())
    }

    /// The copy at a node, which has one at most.
    pub fn copy_at(&self, node: NodeId) -> Option<&AssignedCopy> {
        self.copies.iter().find(|copy| copy.target.node == node)
    }

    /// The backend to which the application would return if its site left and joined again.
    pub fn last_place(&self) -> Option<&Target> {
        let active = self.copy(CopyRole::Active).map(|copy| &copy.target);
        active
            .or(self.pending.as_ref())
            .or(self.carry_over.data_at.as_ref())
    }
}

/// What earlier copies of an application pass on to later ones.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct CarryOver {
    /// The backend with the newest data, until a copy has proven itself. Only a copy at this
    /// backend may use kept volumes. If its site has joined again, this still names the old node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data_at: Option<Target>,
    /// The revision that runs instead of the newest one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fallback: Option<Fallback>,
    /// Digests of the work that has ended in earlier copies. New copies leave it out.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub completed: BTreeSet<String>,
    /// The same without labels and annotations, whose change does not start that work again.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub completed_specs: BTreeSet<String>,
    /// The copies that never became ready, since the last one that did.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub failures: Vec<Failure>,
    /// The `requestedAt` of the last pin that was carried out. Its word about volumes counts once.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pinned: Option<String>,
    /// The nodes whose copies are removed because the application has fewer sites. They keep its
    /// volumes without an end.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub retired: BTreeSet<NodeId>,
    /// The copies that started away from the data, oldest first, until its user has confirmed that.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub losses: Vec<Loss>,
    /// How its data came to its site, if it was copied there.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub copied: Option<Box<Copied>>,
    /// Set if its user has started it on kept volumes. `captured_at` is the time of their data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rewound: Option<Box<Copied>>,
    /// The revisions that may have run on its data last.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lineage: Option<Box<Lineage>>,
    /// The objects that were not ready when a transfer last stopped it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unready: Vec<Unready>,
    /// The moves with data that were given up, oldest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub setbacks: Vec<Setback>,
    /// The windows of the Jobs that may wait, by their names. A failover does not prolong them.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub jobs: BTreeMap<String, Submission>,
    /// The pods of the workloads whose rollouts may be held, by their titles.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub rollouts: BTreeMap<String, HeldRollout>,
    /// How far its CronJobs were when this was written, by their titles.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub schedules: BTreeMap<String, Schedule>,
}

impl CarryOver {
    /// Whether there is nothing to pass on.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// An earlier revision that runs, because the newest one has never been ready.
///
/// If one of the two has overrides, both digests include those of the overrides, and the variant of
/// the assignment names a bundle with the earlier revision.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Fallback {
    /// The digest of the revision that runs.
    pub revision: String,
    /// The digest of the newest revision. Any other one ends the fallback.
    pub instead_of: String,
    /// The newest revision came during a move. It is tried when the earlier one runs again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_untried: bool,
}

/// A copy that never became ready.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// Where it was.
    pub target: Target,
    /// The digest of its revision.
    pub revision: String,
    /// The kind of failure, in words that are the same at every site.
    pub cause: String,
}

/// The lease of an exclusive application: see [`krake_lease`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Lease {
    /// How long the copy runs without a renewal, in milliseconds.
    pub run_millis: u64,
    /// How long stopping it may take.
    pub stop_millis: u64,
    /// The number of the copy, which its pods get as `KRAKE_EPOCH`. Every later copy has a higher
    /// one, also after a restore from a backup: it is a revision of the catalog.
    pub number: u64,
    /// The application ran without a lease before, and its site may not know of this one yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_new: bool,
}

impl Lease {
    /// How long it lasts.
    pub const fn terms(&self) -> Terms {
        Terms {
            run: Duration::from_millis(self.run_millis),
            stop: Duration::from_millis(self.stop_millis),
        }
    }
}

/// Copies of a deleted application at sites that were away when it was deleted, or whose cluster
/// did not answer (I11).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Tombstone {
    /// The app's identity.
    pub uid: AppUid,
    /// Its name.
    pub app: AppKey,
    /// Backends that may still have a copy.
    pub targets: Vec<Target>,
    /// When it was deleted.
    pub deleted_at: Timestamp,
    /// Whether its user has deleted its volumes with it. Otherwise the sites keep them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub deletes_volumes: bool,
    /// The backend that keeps its newest data, and the claims that have it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data: Option<(Target, BTreeSet<String>)>,
}

/// A site's report about its copy, for the application's owner.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CopyReport {
    /// The app's identity.
    pub uid: AppUid,
    /// Its name.
    pub app: AppKey,
    /// The reporting node.
    pub node: NodeId,
    /// The backend that has the copy.
    pub backend: String,
    /// The assignment that the site has acted upon.
    pub epoch: Epoch,
    /// The state of the copy.
    pub state: ReportedState,
    /// Number of ready pods (or objects).
    pub ready: u32,
    /// Number of pods (or objects) that should be ready.
    pub wanted: u32,
    /// The namespace at the site.
    pub namespace: Option<String>,
    /// Why the copy is not ready.
    pub message: Option<String>,
    /// The kind of trouble that `message` describes. Decisions use this, and never the text.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<Cause>,
    /// All its warnings.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<Warning>,
    /// Whether clients reach its published Services.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub served: Vec<Served>,
    /// The site's node has just started, and does not know `served` yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub awaits_gateway: bool,
    /// Addresses as `host:port` at which its services can be reached from outside, by service name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub services: BTreeMap<String, Vec<String>>,
    /// Whether another site may succeed, because this one has no capacity or its policy refuses it.
    pub retry_elsewhere: bool,
    /// The copy is not ready only because its jobs are still running.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub works: bool,
    /// It has, or may have, data at the site that would be left behind if it moved.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_data: bool,
    /// It waits for the cluster that it was applied to, and may still run there. The site has
    /// another cluster now, or may have.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub waits: bool,
    /// The number of pods of each object that an autoscaler scales, such as `Deployment/web`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub replicas: BTreeMap<String, u32>,
    /// The claims that have its data, including those that no manifest describes.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub claims: BTreeSet<String>,
    /// The ids of the volumes of these claims, as far as they are known. A new volume has a new id.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub volumes: BTreeMap<String, String>,
    /// Where the data of these claims comes from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<Box<DataOrigin>>,
    /// Digests of the manifests of its Jobs that have completed.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub completed: BTreeSet<String>,
    /// Digests of its custom objects of unknown kinds whose work has ended.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub ended: BTreeSet<String>,
    /// The pods of its workloads whose rollouts may be held, as far as the site knows them now.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub rollouts: BTreeMap<String, HeldRollout>,
    /// How far its CronJobs are, by their titles.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub schedules: BTreeMap<String, Schedule>,
    /// It has stopped its singletons as far as the assignment says.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_parked: bool,
    /// Hooks have to end before its other objects are applied.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub awaits_hooks: bool,
    /// The number of pods of each DaemonSet, such as `DaemonSet/log`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub daemons: BTreeMap<String, u32>,
    /// The plain objects that the site has or refuses, by kind and name, such as `Deployment/web`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub objects: BTreeMap<String, ObjectReport>,
    /// Its Jobs that may wait.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub jobs: Vec<JobStatus>,
    /// The objects that are not ready or have not ended.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unready: Vec<Unready>,
    /// If set, the report is only about this transfer, and says nothing about a copy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub transfer: Option<Box<TransferReport>>,
}

/// A plain object at a site.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ObjectReport {
    /// The UID of the plain object.
    pub uid: String,
    /// The generation of the plain object that the site's object has.
    pub generation: i64,
    /// Whether the status is about an earlier generation.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_behind: bool,
    /// The status of the site's object.
    #[serde(skip_serializing_if = "Value::is_null")]
    pub status: Value,
    /// The fields of its spec that the site's cluster may set, such as `clusterIP`.
    #[serde(skip_serializing_if = "Value::is_null")]
    pub spec: Value,
    /// Why the site refuses the newest version. An earlier one may run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub refusal: Option<String>,
}

impl ObjectReport {
    /// Whether it has the condition of a Job that has failed permanently.
    pub fn has_failed(&self) -> bool {
        let mut conditions = self.status["conditions"].as_array().into_iter().flatten();
        conditions.any(|one| one["type"] == "Failed" && one["status"] == "True")
            || self.status["phase"] == "Failed"
            || (self.status["jobDeploymentStatus"].as_str())
                .is_some_and(|it| it.ends_with("Failed"))
            || crate::jobs::is_aborted(&self.status)
    }
}

impl CopyReport {
    /// A report that has nothing but a state.
    pub fn new(
        uid: AppUid,
        app: AppKey,
        at: (NodeId, &str),
        epoch: Epoch,
        state: ReportedState,
    ) -> Self {
        Self {
            uid,
            app,
            node: at.0,
            backend: at.1.to_owned(),
            epoch,
            state,
            ready: 0,
            wanted: 0,
            namespace: None,
            message: None,
            cause: None,
            warnings: Vec::new(),
            served: Vec::new(),
            awaits_gateway: false,
            services: BTreeMap::new(),
            retry_elsewhere: false,
            works: false,
            has_data: false,
            waits: false,
            replicas: BTreeMap::new(),
            claims: BTreeSet::new(),
            volumes: BTreeMap::new(),
            origin: None,
            completed: BTreeSet::new(),
            ended: BTreeSet::new(),
            rollouts: BTreeMap::new(),
            schedules: BTreeMap::new(),
            is_parked: false,
            awaits_hooks: false,
            daemons: BTreeMap::new(),
            objects: BTreeMap::new(),
            jobs: Vec::new(),
            unready: Vec::new(),
            transfer: None,
        }
    }
}

/// The state in a [`CopyReport`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReportedState {
    /// Being applied, or not ready yet.
    Progressing,
    /// All objects are ready.
    Ready,
    /// Applied, not healthy.
    Degraded,
    /// Cannot be applied.
    Failed,
    /// Being deleted.
    Deleting,
    /// Nothing of it is left.
    Gone,
}

impl ReportedState {
    /// The state that a status shows.
    pub const fn copy_state(self) -> CopyState {
        match self {
            Self::Progressing => CopyState::Progressing,
            Self::Ready => CopyState::Ready,
            Self::Degraded => CopyState::Degraded,
            Self::Failed => CopyState::Failed,
            Self::Deleting | Self::Gone => CopyState::Deleting,
        }
    }
}

//! What is stored about one application.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use krake_model::application::{
    ApplicationSpec, ApplicationStatus, CopyRole, FailoverMode, MigrationStrategy,
};
use krake_model::assignment::{Assigned, AssignedCopy, CarryOver};
use krake_model::decision::Target;
use krake_model::volume::VolumeSpec;
use krake_model::{AppKey, AppUid, DecisionRecord, Epoch, Timestamp};
use krake_placement::queue::{is_preemptible, priority_of};
use krake_placement::wishes::Neighbours;
use krake_spec::{ResolvedPolicy, failover_mode};
use krake_traffic::Reach;
use krake_workload::data::{allows_empty_volumes, copying};
use krake_workload::history::{name_of, overrides_digest};
use krake_workload::jobs::ttl_of;
use krake_workload::needs::Needs;
use krake_workload::outline::Outline;

use crate::controllers::Inherited;
use crate::slots::SlotOrder;
use crate::{Memory, RevisionSummary};

/// Everything that is stored about one application, without its manifests.
#[derive(Clone, Debug)]
pub struct StoredApp {
    /// Its namespace and name.
    pub app: AppKey,
    /// Its identity.
    pub uid: AppUid,
    /// The generation of its spec.
    pub generation: i64,
    /// What the spec needs.
    pub needs: Needs,
    /// What else its manifests say.
    pub outline: Outline,
    /// The digest of the spec's overrides. A slot has none, because its bundle has the overrides.
    pub(crate) overrides: Option<String>,
    /// The spec's policy with defaults filled in.
    pub policy: ResolvedPolicy,
    /// Its failover mode if a site finds data that the manifests do not show.
    pub(crate) mode_with_data: FailoverMode,
    /// Whether its spec has a `migration.strategy`, and so accepts the outage of a move.
    pub(crate) has_strategy: bool,
    /// Whether its spec has a `failover.detectAfter`, which then counts for its work, too.
    pub(crate) has_detect_after: bool,
    /// Whether its spec lets it leave its data behind.
    pub(crate) allows_empty_volumes: bool,
    /// Why its manifests rule out a copy of its volumes.
    pub(crate) uncopyable: Option<String>,
    /// Why a move with data needs the consent of its user, which the spec lacks.
    pub(crate) needs_consent: Option<String>,
    /// The ids of the losses of data that its user has confirmed.
    pub confirmed: Vec<String>,
    /// The capture that its user has named for the start from the standby.
    pub confirmed_capture: Option<Timestamp>,
    /// When it was created.
    pub created: Timestamp,
    /// Whether its Jobs may wait for a better hour. They do not in the baseline of a replay.
    pub may_wait: bool,
    /// Its priority within its namespace.
    pub priority: i64,
    /// Whether it is a plain Job that may be stopped and queued again.
    pub(crate) is_preemptible: bool,
    /// Its annotation [`krake_model::keys::START_NOW`].
    pub start_now: String,
    /// Whether it runs plain objects: those of its namespace, or one Job.
    pub(crate) is_composed: bool,
    /// How long it stays after its Jobs have succeeded.
    pub(crate) ttl: Option<Duration>,
    /// Whether it is being deleted.
    pub deleting: bool,
    /// Whether its volumes outlast its deletion.
    pub keeps_volumes: bool,
    /// Its assignment to sites, with the epoch of that record.
    pub assign: Option<(Assigned, Epoch)>,
    /// The decision that is shown for it.
    pub decision: Option<DecisionRecord>,
    /// The status that is shown for it.
    pub status: ApplicationStatus,
    /// The revision that the status names as ready last, if that is an earlier one.
    pub earlier: Option<Arc<RevisionSummary>>,
    /// The kept volumes of applications that have, or had, its name.
    pub kept: Vec<VolumeSpec>,
    /// Those that their user has deleted, and that their sites still have.
    pub discarded: Vec<VolumeSpec>,
    /// The backend that has not listed yet the volumes which it keeps of a deleted application of
    /// this name, because it has been away since the deletion.
    pub unlisted: Option<Target>,
    /// The bound claims in its namespace that belong to no application.
    pub unowned: Vec<VolumeSpec>,
    /// Whether the level of the federation rules out nodes of the last release.
    pub is_upgraded: bool,
    /// Its revisions, as messages name them, and when they were written. Only for a standby.
    pub written: Vec<(String, Timestamp)>,
    /// The plain Jobs and Pods whose objects show no end yet. Only during a move with data.
    pub shown_running: Vec<String>,
    /// How it is reached. `None` if the node has not worked that out yet.
    pub reach: Option<Reach>,
    /// The backends that a neighbour excludes whose Service it names, each with that neighbour.
    pub barred: BTreeMap<String, String>,
    /// The other namespaces in its full names that offer a Service to its own.
    pub callees: BTreeSet<String>,
    /// Where the applications run that it wishes to be with, or apart from.
    pub neighbours: Neighbours,
    /// What a slot takes over from the others.
    pub(crate) inherited: Option<Arc<Inherited>>,
    /// What the coordinator wants, if this is one slot of an application at several sites.
    pub(crate) order: Option<Box<SlotOrder>>,
}

impl StoredApp {
    /// The site that its pin names.
    pub fn pinned(&self) -> Option<&str> {
        self.policy.pin.as_ref().map(|pin| pin.site.as_str())
    }

    /// An application that has only a spec. `resolved` is what the spec has been resolved to.
    pub fn new(
        app: AppKey,
        uid: AppUid,
        spec: &ApplicationSpec,
        mut resolved: (ResolvedPolicy, Needs),
    ) -> Self {
        if app.is_job() {
            // Two copies of a Job would do its work twice.
            resolved.0.migration_strategy = MigrationStrategy::Recreate;
        }
        let with_data = Needs {
            has_data: true,
            ..Needs::default()
        };
        Self {
            has_strategy: spec
                .migration
                .iter()
                .any(|migration| migration.strategy.is_some()),
            has_detect_after: spec
                .failover
                .iter()
                .any(|failover| failover.detect_after.is_some()),
            priority: priority_of(&spec.source.manifests),
            is_preemptible: is_preemptible(&app, &spec.source.manifests),
            app,
            uid,
            generation: 1,
            outline: Outline::of(&spec.source.manifests),
            overrides: Some(overrides_digest(&spec.overrides)),
            allows_empty_volumes: !spec.guards_data()
                && allows_empty_volumes(
                    resolved.0.migration_enabled,
                    spec.failover.as_ref().and_then(|failover| failover.mode),
                ),
            uncopyable: resolved
                .1
                .has_data
                .then(|| copying::obstacle(&spec.source.manifests, []))
                .flatten(),
            needs_consent: copying::mounted_once(&spec.source.manifests)
                .filter(|_| !resolved.0.data.is_cold),
            confirmed: Vec::new(),
            policy: resolved.0,
            needs: resolved.1,
            mode_with_data: failover_mode(spec, &with_data),
            created: Timestamp::default(),
            may_wait: true,
            start_now: String::new(),
            is_composed: spec.source.namespace.is_some(),
            ttl: ttl_of(spec),
            deleting: false,
            keeps_volumes: false,
            assign: None,
            decision: None,
            status: ApplicationStatus::default(),
            earlier: None,
            kept: Vec::new(),
            discarded: Vec::new(),
            unlisted: None,
            unowned: Vec::new(),
            is_upgraded: true,
            confirmed_capture: None,
            written: Vec::new(),
            shown_running: Vec::new(),
            reach: None,
            barred: BTreeMap::new(),
            callees: BTreeSet::new(),
            neighbours: Neighbours::new(),
            inherited: None,
            order: None,
        }
    }

    /// The application with the data that its sites have found, such as the claims of an operator.
    pub fn with_found_data(&self, memory: &Memory) -> Cow<'_, Self> {
        let has_claims = |copy: &AssignedCopy| {
            let report = memory.copies.newest(self, &copy.target);
            copy.role != CopyRole::Deleting && report.is_some_and(|one| !one.claims.is_empty())
        };
        let is_found = || {
            !self.status.claims.is_empty()
                || self.copies().any(has_claims)
                || self
                    .carry_over()
                    .is_some_and(|carry_over| carry_over.data_at.is_some())
        };
        if self.needs.has_data || !is_found() {
            return Cow::Borrowed(self);
        }
        let mut app = self.clone();
        app.needs.has_data = true;
        app.policy.failover_mode = self.mode_with_data;
        Cow::Owned(app)
    }

    /// The name of its newest revision in the history.
    pub fn revision(&self) -> String {
        name_of(&self.outline.digest, self.overrides.as_deref())
    }

    /// Its assignment.
    pub fn assigned(&self) -> Option<&Assigned> {
        self.assign.as_ref().map(|(assign, _)| assign)
    }

    /// The epoch of its assignment.
    pub fn epoch(&self) -> Option<Epoch> {
        self.assign.as_ref().map(|(_, epoch)| *epoch)
    }

    /// Its copies.
    pub fn copies(&self) -> impl Iterator<Item = &AssignedCopy> + Clone {
        self.assign.iter().flat_map(|(assign, _)| &assign.copies)
    }

    /// The copy that should run.
    pub fn active(&self) -> Option<&AssignedCopy> {
        self.assigned()?.copy(CopyRole::Active)
    }

    /// What its earlier copies have passed on.
    pub(crate) fn carry_over(&self) -> Option<&CarryOver> {
        self.assigned().map(|assign| &*assign.carry_over)
    }

    /// The outlines of the revisions that a copy may run.
    pub(crate) fn outlines(&self) -> impl Iterator<Item = &Outline> + Clone {
        let earlier = self.earlier.iter().map(|earlier| &earlier.outline);
        std::iter::once(&self.outline).chain(earlier)
    }

    /// An assignment to change: the present one, or one without copies.
    pub(crate) fn next_assignment(&self) -> Assigned {
        let empty = || Assigned::empty(self.uid, self.app.clone(), self.generation);
        self.assigned().cloned().unwrap_or_else(empty)
    }

    /// Whether its newest spec is assigned to the sites.
    pub fn is_newest(&self) -> bool {
        self.assigned()
            .is_some_and(|assign| assign.generation == self.generation)
    }

    /// Whether it has virtual machines whose disks are data.
    pub(crate) fn keeps_machines(&self) -> bool {
        !self.outline.claims.machines.is_empty()
    }

    /// Whether it may move while its site is alive. An application with volumes restarts elsewhere
    /// with empty ones, so it moves only if its user allows that.
    pub fn may_move(&self) -> bool {
        let allowed = self.policy.migration_enabled;
        allowed.unwrap_or(!self.needs.has_data)
    }
}

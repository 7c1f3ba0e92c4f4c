//! The Application: what a user asks for, and what the federation reports about it.
//!
//! [`ApplicationSpec`] is the only description of `spec`: the API's schema and the checks of
//! `krakectl` are derived from it. The doc comments of its fields are what `kubectl explain` shows
//! to users.
//!
//! The types accept exactly what is implemented. Any other field is an error, so that a misspelt or
//! unsupported field is never silently ignored. The types are stored and sent as JSON, never in
//! bincode directly.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::LazyLock;

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::cause::{Cause, Warning};
use crate::condition::{ConditionType, Reason};
use crate::epoch::Epoch;
use crate::ids::AppUid;
use crate::jobs::JobStatus;
use crate::legacy;
use crate::loss::{Loss, SeenData};
use crate::schema::structural_schema;
use crate::served::Served;
use crate::several::{
    JobsAt, Override, RolloutSpec, RolloutStatus, SlotNumber, Strict, VolumesAt, number_or_word,
    word_or_map,
};
use crate::time::Timestamp;
use crate::traffic::Expose;
use crate::transfer::{DataMigration, StandbySpec, StandbyStatus, TransferStatus};

/// The namespace and name of an application, for people. Its identity is [`AppUid`].
#[derive(
    Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema,
)]
pub struct AppKey {
    /// The namespace in the federation.
    pub namespace: String,
    /// The name in the namespace.
    pub name: String,
}

impl AppKey {
    /// The name in a sentence, without the namespace `default`. Commands use [`Self::command`].
    pub fn short_name(&self) -> String {
        match self.namespace.as_str() {
            "default" => self.name.clone(),
            _ => self.to_string(),
        }
    }

    /// Creates a key from its two parts.
    pub fn new(namespace: impl Into<String>, name: impl Into<String>) -> Self {
        Self {
            namespace: namespace.into(),
            name: name.into(),
        }
    }
}

impl fmt::Display for AppKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

/// What the application consists of, and how its site is chosen.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct ApplicationSpec {
    /// The objects that run at the chosen site.
    pub source: Source,
    /// Which sites are allowed, and which are preferred.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub placement: Option<PlacementSpec>,
    /// When and how the application moves to another site while its own site is available.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub migration: Option<MigrationSpec>,
    /// What happens when the application's site is lost.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failover: Option<FailoverSpec>,
    /// A crash-consistent copy of the volumes at a second site, from which the application can
    /// start when its own site is lost. Pods that write the volumes get a sidecar and share their
    /// process namespace, which restarts them once.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub standby: Option<StandbySpec>,
    /// The Services and Ingresses that clients outside the federation reach through its gateways.
    /// The application then runs only at sites that have a gateway. At most 20 entries.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(extend("x-kubernetes-list-type" = "atomic"))]
    pub expose: Vec<Expose>,
    /// Other values for some sites, such as registries, storage classes and host names. The entries
    /// are applied in their order. Containers then have their site's name in `KRAKE_SITE`. At most
    /// 100 entries.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(extend("x-kubernetes-list-type" = "atomic"))]
    pub overrides: Vec<Override>,
    /// How a new revision reaches the sites of an application that runs at several.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rollout: Option<RolloutSpec>,
    /// Deletes the application this long after all its Jobs have succeeded, such as `1h` or `0s`.
    /// Its volumes are kept. At most `7d`. Not for the Application `objects`, or at several sites.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl_after_finished: Option<String>,
}

impl ApplicationSpec {
    /// Whether only its user's word starts the application with empty volumes.
    pub fn guards_data(&self) -> bool {
        let data = self.migration.as_ref().and_then(|one| one.data);
        data == Some(DataMigration::Copy) || self.standby.is_some()
    }

    /// The schema of `spec`, derived from this type. The API and `krakectl` check manifests against
    /// it.
    pub fn schema() -> &'static Value {
        static SCHEMA: LazyLock<Value> = LazyLock::new(structural_schema::<ApplicationSpec>);
        &SCHEMA
    }
}

/// The objects that an application consists of.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Source {
    /// Kubernetes objects, all in the application's namespace, which they need not name. Objects
    /// that others depend on, such as ConfigMaps and Secrets, are applied first.
    ///
    /// The list is atomic: a client that uses server-side apply owns all of it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(schema_with = "manifests")]
    pub manifests: Vec<Value>,
    /// Set to `{}` in the Application `objects`, which runs the plain objects of its namespace. The
    /// federation then writes `manifests`, and clients leave that field out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespace: Option<WholeNamespace>,
}

/// All plain objects of a namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
// A schema without `properties` would take any field.
#[schemars(extend("properties" = {}))]
pub struct WholeNamespace {}

fn manifests(_: &mut SchemaGenerator) -> Schema {
    json_schema!({
        "type": "array",
        "x-kubernetes-list-type": "atomic",
        "items": {
            "description": "A Kubernetes object with apiVersion, kind and metadata.name.",
            "type": "object",
            "x-kubernetes-embedded-resource": true,
            "x-kubernetes-preserve-unknown-fields": true,
        },
    })
}

/// Which sites are allowed, and which are preferred: `spec.placement`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct PlacementSpec {
    /// Constraints that a site must meet, all of them. They compare labels, such as
    /// `country in (DE, SE)`, or metrics, such as `carbon <= 400`. The condition `PolicyMet` tells
    /// whether the current site meets them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(extend("x-kubernetes-list-type" = "atomic"))]
    pub require: Vec<String>,
    /// Where the application should run if it can, in order of preference: names of sites, or
    /// constraints on labels, such as `operator = elbe-cloud`. It goes elsewhere only while none of
    /// them can take it, and returns after `reschedule.holdFor`. The score decides between sites
    /// that meet the same entry, and among all others if no home fits. At most 20 entries.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(extend("x-kubernetes-list-type" = "atomic"))]
    pub home: Vec<String>,
    /// Where the users of the application are: countries, such as `PT`, coordinates, such as
    /// `48.1,11.6`, or sites, such as `site/paris`. The metric `latency` is then the round-trip
    /// time from the farthest of these places, also in `require`. Between sites it is measured,
    /// from other places estimated. Default: the median time to the other sites. At most 10 places.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(extend("x-kubernetes-list-type" = "atomic"))]
    pub near: Vec<String>,
    /// How the score of a site is computed. It starts with the mean of the site's metrics, weighted
    /// by `weights`; `stickiness` then favors the current site. Default: `weighted`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub strategy: Option<ScoreStrategy>,
    /// The weight of each metric in the score, by the metric's name, such as `carbon: 0.6`.
    /// Metrics that are not listed do not count. Default: the weights of the federation.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub weights: Option<BTreeMap<String, f64>>,
    /// How much higher the score of another site must be, from 0 to 1, before the application moves
    /// there. With the strategy `krake` it is a weight. Default: that of the federation, or else
    /// the minimum gain that the federation sets for each metric.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0, max = 1))]
    pub stickiness: Option<f64>,
    /// Sites whose newest report is older than this are not considered. Default: `15m`,
    /// unless the nodes are configured otherwise.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_metric_age: Option<String>,
    /// How often the federation looks for a better site, and how long that site must stay better.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reschedule: Option<RescheduleSpec>,
    /// The site where the application runs, whatever the scores. `krakectl move` sets and removes
    /// it. The application leaves that site only if the site is lost or leaves the federation.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pin: Option<Pin>,
    /// How many sites run the application: a number up to 100, or `all` for each site that
    /// `require` allows. Containers then have their site's name in `KRAKE_SITE`. Default: 1.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "number_or_word")]
    pub sites: Option<Value>,
    /// The number of pods at each of several sites. With `each`, every site runs the number in the
    /// manifests. With `divide`, that number is divided evenly, as far as the sites have capacity.
    /// A map divides it by weight, such as `{dresden: 3, "country = FR": 1}`, and prefers those
    /// sites. Each site gets one pod at least. Default: `each`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "word_or_map")]
    pub replicas: Option<Value>,
    /// How many different values of a label the sites should have at least, such as `country: 3`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub spread: BTreeMap<String, u32>,
    /// Applications of this namespace at whose sites this one should run. It follows them when they
    /// move. At most 10 entries.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(extend("x-kubernetes-list-type" = "atomic"))]
    pub with: Vec<String>,
    /// Applications of this namespace at whose sites this one should not run. At most 10 entries.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(extend("x-kubernetes-list-type" = "atomic"))]
    pub apart: Vec<String>,
    /// The keys that must hold, or else the application waits. The others are preferences: the
    /// condition `WishesMet` names those that are not met.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(extend("x-kubernetes-list-type" = "atomic"))]
    pub strict: Vec<Strict>,
    /// Required for volumes at several sites. Krake does not copy data between them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub volumes: Option<VolumesAt>,
    /// Required for Jobs and CronJobs at several sites.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub jobs: Option<JobsAt>,
}

/// The site where an application has to run: `spec.placement.pin`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Pin {
    /// The name of the site.
    pub site: String,
    /// The volumes with which an application that has data starts there. Without this field, it
    /// stays with its data. The volumes that it leaves are always kept.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volumes: Option<PinVolumes>,
    /// When the move was requested. `volumes` counts for one move of each request.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub requested_at: String,
}

/// The volumes with which an application starts at the site that its user has chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum PinVolumes {
    /// It starts with empty volumes.
    Empty,
    /// It starts with the volumes that the site has kept, although their data is older.
    Kept,
    /// Its volumes are copied there first.
    Copy,
    /// It starts from its standby there, without the writes since the last refresh.
    Standby,
}

/// How the score of a site is computed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum ScoreStrategy {
    /// The stickiness is added to the score of the current site.
    #[default]
    Weighted,
    /// The stickiness is the weight of one more metric, which is 1 at the current site and 0
    /// elsewhere. It adds less if that site's score is high or the other weights are large.
    Krake,
}

/// When a better site is looked for: `spec.placement.reschedule`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct RescheduleSpec {
    /// Time between two searches for a better site. Default: `60s`, unless the nodes are
    /// configured otherwise.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub interval: Option<String>,
    /// How long another site must have been better before the application moves there. Default:
    /// `10m`, unless the nodes are configured otherwise.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hold_for: Option<String>,
}

/// How an application moves between sites.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum MigrationStrategy {
    /// The old copy is deleted when the new one has been ready for `overlap`. The pods of
    /// StatefulSets, and of Deployments with `Recreate`, stop before they start elsewhere.
    #[default]
    Surge,
    /// The old copy is deleted before the new one starts.
    Recreate,
}

/// When and how an application moves while its site is available: `spec.migration`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct MigrationSpec {
    /// Whether the application may move while its site is available. With `false`, it leaves only a
    /// site that cannot run it. `failover` decides separately about lost sites.
    ///
    /// Default: `true`, with two exceptions. An application with a running Job, which would start
    /// over, moves only if it cannot stay. An application with volumeClaimTemplates
    /// or a PersistentVolumeClaim stays, unless it has `data: copy`. With `true`, it restarts
    /// elsewhere with empty volumes, and the old site keeps the old ones.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub enabled: Option<bool>,
    /// The order in which the old copy is deleted and the new one starts. Default: `surge`, and
    /// `recreate` with `failover.mode: exclusive`. An application with a StatefulSet, or with a
    /// Deployment with `Recreate`, moves for a better score only if this field is set.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub strategy: Option<MigrationStrategy>,
    /// How long the new copy may take to become ready before the move is given up. Default:
    /// `5m`, unless the nodes are configured otherwise, plus the time of the longest startup probe.
    /// The default is at least the longest `progressDeadlineSeconds`, and `15m` with virtual
    /// machines. The time begins again with each pod of an ordered StatefulSet.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ready_timeout: Option<String>,
    /// How long both copies run after the new one has become ready, with the strategy `surge`. If
    /// the new copy fails in this time, the move is cancelled. Default: `30s`, unless the nodes
    /// are configured otherwise.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub overlap: Option<String>,
    /// Whether the volumes follow the application. A better score never moves them. By default they
    /// are copied only for `krakectl move --copy-data`, and when their site leaves the federation.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data: Option<DataMigration>,
    /// A move with data does not stop the application while the last pass of the copy would take
    /// longer than this. The application's own restart comes on top. Default: no limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_downtime: Option<String>,
    /// Whether a move copies the volumes only after the application has stopped, so that it is down
    /// for the whole copy. This is for volumes that two pods cannot mount, such as those with
    /// `ReadWriteOncePod`. Their standby needs a site with snapshots. Default: `false`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub copy_after_stop: Option<bool>,
}

/// What happens to an application whose site is lost.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum FailoverMode {
    /// The application starts at another site as soon as its own counts as lost.
    #[default]
    Prompt,
    /// The application waits for its site, even if only the cluster there does not answer.
    Never,
    /// The application starts at another site when the old copy has certainly stopped, so it never
    /// runs twice.
    Exclusive,
}

/// When and whether an application leaves a lost site: `spec.failover`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct FailoverSpec {
    /// How long a site must be silent before it counts as lost for this application. At least
    /// `3s`. Default: `15s`, unless the nodes are configured otherwise.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub detect_after: Option<String>,
    /// Whether the application starts at another site when its own is lost. With `prompt` it does
    /// so at once, and may run twice for a while. With `never` it waits for its site. With
    /// `exclusive` it never runs twice: another copy starts when the old one has stopped, after
    /// about 2 × `detectAfter` + `terminationGracePeriodSeconds` + 12 s, and also moves stop the
    /// old copy first.
    ///
    /// An application that has data restarts with empty volumes if you set `prompt`. With
    /// `exclusive` it waits for its site, unless `migration.enabled` is `true`.
    ///
    /// Default: `prompt`. For an application that has data, which would stay behind, it is `never`
    /// unless `migration.enabled` is `true`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mode: Option<FailoverMode>,
}

/// The current state of an application: `status`, which only the federation writes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ApplicationStatus {
    /// The generation of the spec that this status refers to.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,
    /// The state in one word, for tables.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub phase: Option<AppPhase>,
    /// The conditions that apply to the application.
    pub conditions: Vec<Condition>,
    /// The copies, one for each site that runs or still holds one.
    pub copies: Vec<CopyStatus>,
    /// The public names of the application. Those for plain TCP have a port. A name for which
    /// gateways have a certificate comes again at the end, with `https://`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<String>,
    /// The id of the decision that placed the application.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub decision: Option<String>,
    /// The revision that was ready last, and where.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_ready: Option<LastReady>,
    /// The claims that have the application's data at its site.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub claims: BTreeSet<String>,
    /// The volumes of these claims, by which the owner notices that others have replaced them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data: Option<Box<SeenData>>,
    /// Where the data of these claims comes from, as their site has last reported it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub origin: Option<Box<crate::origin::DataOrigin>>,
    /// Its starts without its data that its user has not confirmed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub losses: Vec<Loss>,
    /// The objects that were not ready or had not ended at its site's last report.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unready: Vec<crate::continuity::Unready>,
    /// Digests of the Jobs that have completed. They take no share of a quota, and those that are
    /// marked `run-once` do not run at another site.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub completed_jobs: BTreeSet<String>,
    /// Digests of the Jobs that have failed permanently. `completed_jobs` may have them, too.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub failed_jobs: BTreeSet<String>,
    /// Its Jobs wait in vain: each site breaks a constraint, lacks a kind, or does not admit them.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub no_site_admits: bool,
    /// The number of pods that each DaemonSet has at the application's site.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub daemon_pods: BTreeMap<String, u32>,
    /// Ready sites and wanted sites, such as `2/3`, if it runs at several.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sites: Option<String>,
    /// The rollout of its newest revision, until that has reached all of several sites.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rollout: Option<Box<RolloutStatus>>,
    /// The move with data that is under way.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub transfer: Option<Box<TransferStatus>>,
    /// Its standby, once a site is chosen for that.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub standby: Option<Box<StandbyStatus>>,
    /// Its data at sites that its constraints on labels exclude.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub excluded_data: Option<Box<crate::volume::ExcludedData>>,
    /// The time of the standby from which it has started at its site. Later writes at the old site
    /// are missing.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data_from: Option<Timestamp>,
    /// Its Jobs that may wait, with the newest such run of each CronJob.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub jobs: Vec<JobStatus>,
    /// How far its CronJobs are in their schedules, by names such as `CronJob/backup`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub schedules: BTreeMap<String, crate::controllers::Schedule>,
    /// Since when all its Jobs have succeeded, if it has `ttlAfterFinished`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub finished_at: Option<Timestamp>,
}

impl ApplicationStatus {
    /// Whether the condition `Ready` holds.
    pub fn is_ready(&self) -> bool {
        self.condition(&ConditionType::Ready)
            .is_some_and(|one| one.status == "True")
    }

    /// The condition of this type.
    pub fn condition(&self, kind: &ConditionType) -> Option<&Condition> {
        self.conditions.iter().find(|one| one.kind == *kind)
    }
}

/// The last copy of an application that was ready.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastReady {
    /// The digest of its manifests.
    pub revision: String,
    /// The digest of its overrides. `None`: they are not known, or the coordinator of several sites
    /// knows them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub overrides: Option<String>,
    /// Its site, with the backend unless that is the default.
    pub site: String,
}

/// The state of an application.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AppPhase {
    /// Not placed yet.
    Pending,
    /// No site is suitable.
    Unplaceable,
    /// Placed; its objects are being applied or are not ready yet.
    Progressing,
    /// Ready at its site.
    Running,
    /// Ready at the old site while the new copy is being prepared.
    Moving,
    /// Applied, but not healthy.
    Degraded,
    /// Its site is lost, and it has no other one yet.
    Lost,
    /// Could not be applied; the conditions contain the reason.
    Failed,
    /// Being removed from all sites.
    Deleting,
}

impl fmt::Display for AppPhase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// A Kubernetes condition (`metav1.Condition`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Condition {
    /// The name of the condition, such as `Ready`.
    #[serde(rename = "type")]
    pub kind: ConditionType,
    /// `True`, `False` or `Unknown`.
    pub status: String,
    /// The reason in CamelCase, for programs.
    pub reason: Reason,
    /// A sentence that explains the status, for people.
    pub message: String,
    /// When `status` last changed (RFC 3339, whole seconds).
    pub last_transition_time: String,
    /// The generation of the spec that the condition refers to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,
}

/// The purpose of a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum CopyRole {
    /// The copy that should run.
    Active,
    /// The old copy, kept until the new one has proven itself.
    Outgoing,
    /// Being deleted. The entry stays until the site has confirmed the deletion (I11).
    Deleting,
}

/// The copy of an application at one site.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct CopyStatus {
    /// The name of the site.
    pub site: String,
    /// The name of the backend at the site.
    pub backend: String,
    /// The Kubernetes namespace in the site's cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    /// The purpose of the copy.
    pub role: CopyRole,
    /// The state that the site reports.
    pub state: CopyState,
    /// Ready pods and wanted pods, such as `3/3`. Objects without pods count as one each.
    pub ready: String,
    /// An explanation if the state is not `Ready`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
    /// The kind of trouble that `message` describes. A stored status may lack it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(skip)]
    pub cause: Option<Cause>,
    /// The warnings that its site has reported last.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(skip)]
    pub warnings: Vec<Warning>,
    /// Whether clients reach its published Services.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(skip)]
    pub served: Vec<Served>,
    /// The addresses (`host:port`) at which each Service can be reached from outside the site.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub services: BTreeMap<String, Vec<String>>,
    /// The time since which the copy has this state.
    pub since: Timestamp,
    /// The epoch of the placement.
    pub epoch: Epoch,
    /// Which of several sites the copy stands for. The old and the new copy of a move have the same
    /// slot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub slot: Option<SlotNumber>,
}

impl CopyStatus {
    /// The first number of `ready`.
    pub fn ready_pods(&self) -> u32 {
        let first = self.ready.split('/').next();
        first.and_then(|text| text.parse().ok()).unwrap_or(0)
    }

    /// The cause, also in a stored status that has only the text.
    pub fn known_cause(&self) -> Option<Cause> {
        self.cause.or_else(|| legacy::read(self.message.as_ref()?))
    }

    /// The warnings, also in a stored status that has only the text.
    pub fn known_warnings(&self) -> Vec<Warning> {
        match self.message.as_ref().filter(|_| self.cause.is_none()) {
            Some(text) if self.warnings.is_empty() => Vec::from_iter(legacy::read(text)),
            _ => self.warnings.clone(),
        }
    }
}

/// The state of a copy at its site.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum CopyState {
    /// Assigned; the site has not reported yet.
    Pending,
    /// Objects are being applied or are not ready yet.
    Progressing,
    /// All objects are ready.
    Ready,
    /// Applied, but not healthy.
    Degraded,
    /// The objects cannot be applied.
    Failed,
    /// Being deleted.
    Deleting,
    /// The site is lost, so the state is not known.
    Unknown,
}

impl fmt::Display for CopyState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// The part of a placement that concerns one site. The application's owner sends it, and the site
/// stores it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Assignment {
    /// The identity of the application.
    pub uid: AppUid,
    /// The name of the application, for people and for the names of namespaces.
    pub app: AppKey,
    /// The backend at the site.
    pub backend: String,
    /// The identity of the cluster that runs the copy. `None`: it is not known, or the copy has not
    /// started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<String>,
    /// The epoch of the placement. A site obeys only the highest epoch that it has seen for the
    /// application.
    pub epoch: Epoch,
    /// Whether to remove everything that belongs to the application from this site.
    pub delete: bool,
    /// The generation of the spec.
    pub generation: i64,
    /// The objects to apply; empty if `delete` is set.
    pub manifests: Vec<Value>,
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// A value with every field that a schema describes.
    fn full(schema: &Value) -> Value {
        if let Some(words) = schema["enum"].as_array() {
            return words[0].clone();
        }
        match schema["type"].as_str().unwrap_or("string") {
            "string" => json!("text"),
            "boolean" => json!(true),
            "number" => json!(0.5),
            "integer" => json!(1),
            "array" => json!([full(&schema["items"])]),
            "object" => match (&schema["properties"], &schema["additionalProperties"]) {
                (Value::Object(fields), _) => {
                    let fields = fields.iter();
                    fields
                        .map(|(name, inner)| (name.clone(), full(inner)))
                        .collect()
                }
                (_, Value::Null) => json!({}),
                (_, inner) => json!({"name": full(inner)}),
            },
            other => panic!("an unexpected type: {other}"),
        }
    }

    /// Calls `look` with each schema in `schema` and the JSON pointer to its value in [`full`].
    fn walk(schema: &Value, at: &str, look: &mut impl FnMut(&Value, &str)) {
        look(schema, at);
        for (name, inner) in schema["properties"].as_object().into_iter().flatten() {
            walk(inner, &format!("{at}/{name}"), look);
        }
        if schema["additionalProperties"].is_object() {
            walk(&schema["additionalProperties"], &format!("{at}/name"), look);
        }
        if schema["items"].is_object() {
            walk(&schema["items"], &format!("{at}/0"), look);
        }
    }

    /// The schema is derived from the same attributes that `serde` reads. This test finds the cases
    /// in which the two differ nevertheless: names, required fields, and values that are written as
    /// text.
    #[test]
    fn the_schema_says_what_the_type_reads() {
        let schema = ApplicationSpec::schema();
        let full = full(schema);
        let read = |value: &Value| serde_json::from_value::<ApplicationSpec>(value.clone());
        assert_eq!(serde_json::to_value(read(&full).unwrap()).unwrap(), full);
        let with = |at: &str, value: Value| {
            let mut changed = full.clone();
            *changed.pointer_mut(at).unwrap() = value;
            read(&changed)
        };
        walk(schema, "", &mut |schema, at| {
            // The type does not restrict the content of manifests, or values of several types.
            if schema["x-kubernetes-preserve-unknown-fields"] == true || schema["type"].is_null() {
                return;
            }
            let other = match schema["type"].as_str().unwrap() {
                "string" => json!(7),
                _ => json!("no such value"),
            };
            with(at, other).expect_err(at);
            for word in schema["enum"].as_array().into_iter().flatten() {
                with(at, word.clone()).expect(at);
                with(at, json!("no such value")).expect_err(at);
            }
            let Some(fields) = schema["properties"].as_object() else {
                return;
            };
            let value = full.pointer(at).unwrap();
            let mut unknown = value.clone();
            unknown["zzz"] = json!(1);
            let error = with(at, unknown).expect_err(at).to_string();
            let mut named: Vec<&str> = error.split('`').skip(3).step_by(2).collect();
            named.sort_unstable();
            assert_eq!(named, fields.keys().collect::<Vec<_>>(), "{at}: {error}");
            for name in fields.keys() {
                let mut without = value.clone();
                without.as_object_mut().unwrap().remove(name);
                let required = schema["required"].as_array();
                let is_required = required.is_some_and(|names| names.contains(&json!(name)));
                assert_eq!(with(at, without).is_err(), is_required, "{at}/{name}");
            }
        });
    }

    #[test]
    fn the_schema_is_one_that_kubernetes_takes_and_describes_each_field() {
        const KEYWORDS: [&str; 13] = [
            "additionalProperties",
            "description",
            "enum",
            "items",
            "maximum",
            "minimum",
            "properties",
            "required",
            "type",
            "x-kubernetes-embedded-resource",
            "x-kubernetes-int-or-string",
            "x-kubernetes-list-type",
            "x-kubernetes-preserve-unknown-fields",
        ];
        walk(ApplicationSpec::schema(), "", &mut |schema, at| {
            for keyword in schema.as_object().unwrap().keys() {
                assert!(KEYWORDS.contains(&keyword.as_str()), "{at}: {keyword}");
            }
            let has_both =
                schema["properties"].is_object() && !schema["additionalProperties"].is_null();
            assert!(!has_both, "{at}");
            let is_field = !at.ends_with("/0") && !at.ends_with("/name");
            assert!(!is_field || schema["description"].is_string(), "{at}");
        });
    }
}

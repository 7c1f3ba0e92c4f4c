//! One application at several sites: the words in its spec, and the records of its coordinator.
//!
//! Each site of such an application is a *slot* with an assignment of its own. A node is in one
//! slot at most, so a site still has one copy of an application.

use std::collections::{BTreeMap, BTreeSet};

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::application::ApplicationStatus;
use crate::{AppUid, DecisionRecord, Resources};

/// The most sites of one application. Its deletion has to fit into one command of the catalog.
pub const SITES_MAX: u32 = 100;

/// The number of a slot. An application at one site has only slot 0.
pub type SlotNumber = u32;

pub(crate) fn number_or_word(_: &mut SchemaGenerator) -> Schema {
    json_schema!({"x-kubernetes-int-or-string": true})
}

pub(crate) fn word_or_map(_: &mut SchemaGenerator) -> Schema {
    json_schema!({"x-kubernetes-preserve-unknown-fields": true})
}

fn patch(_: &mut SchemaGenerator) -> Schema {
    json_schema!({"type": "object", "x-kubernetes-preserve-unknown-fields": true})
}

/// A key of `spec.placement` that has to hold.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "camelCase")]
pub enum Strict {
    /// No copy starts until there are enough sites for all.
    Sites,
    /// Only sites with a weight are allowed, and each entry needs one.
    Replicas,
    /// No copy starts until the spread can be met, and no site is allowed that breaks it.
    Spread,
    /// Only sites of those applications are allowed.
    With,
    /// Sites of those applications are not allowed, and do not take them.
    Apart,
}

/// What the volumes of an application at several sites are.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum VolumesAt {
    /// Each site has its own data.
    Each,
}

/// Where the Jobs and CronJobs of an application at several sites run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum JobsAt {
    /// They run at each site.
    Each,
    /// They run at one of the sites.
    Once,
}

/// Other values for some sites: one entry of `spec.overrides`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Override {
    /// The sites that get the patch: a site's name, or constraints on labels, such as
    /// `country = DE`. All entries must hold.
    #[serde(rename = "where")]
    #[schemars(extend("x-kubernetes-list-type" = "atomic"))]
    pub sites: Vec<String>,
    /// Part of a manifest, with its `kind`. With `metadata.name` it changes one object, otherwise
    /// all objects of the kind. Maps are merged, and so are lists whose items have names. `null`
    /// removes a field. A patch cannot change what pods request, or how many there are.
    #[schemars(schema_with = "patch")]
    pub patch: Value,
}

/// How a new revision reaches several sites: `spec.rollout`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct RolloutSpec {
    /// The order of the sites: names of sites, or constraints on labels. One site of the first wave
    /// goes alone. After it, the sites of each entry go together. Sites that no entry means go
    /// last, one by one. At most 20 entries.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(extend("x-kubernetes-list-type" = "atomic"))]
    pub waves: Vec<String>,
    /// How long a wave must stay ready before the next one starts. A wave that is not ready within
    /// `migration.readyTimeout` has failed. Default: the value of `migration.overlap`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ready_for: Option<String>,
    /// Whether no further wave starts. `krakectl rollout pause` sets it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub paused: Option<bool>,
    /// When `krakectl rollout resume` was last run. A new value tries a failed revision again.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resumed_at: Option<String>,
}

/// The state of a rollout that has not reached all sites.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum RolloutState {
    /// The newest revision is going from site to site.
    Progressing,
    /// Its user has paused it.
    Paused,
    /// The newest revision has failed, and the sites have returned to the last good one.
    RolledBack,
}

/// `status.rollout`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct RolloutStatus {
    /// How far it is.
    pub state: RolloutState,
    /// The sites that have the newest revision.
    #[serde(default)]
    pub updated: Vec<String>,
    /// The other sites, in the order in which they would get it.
    #[serde(default)]
    pub waiting: Vec<String>,
    /// A sentence for people.
    pub message: String,
}

/// How the manifests of a slot differ from those in the Application. Its pods get the name of their
/// site.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Variant {
    /// The digest of the [`Bundle`] that runs. `None`: the Application's own content.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bundle: Option<String>,
    /// The positions of the overrides that mean its site.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub overrides: Vec<usize>,
    /// Its share of the pods of each object that is divided, such as `Deployment/web`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub shares: BTreeMap<String, u32>,
    /// Whether another slot runs the Jobs and CronJobs.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub without_jobs: bool,
}

/// One version of what an application at several sites runs. It never changes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Bundle {
    /// The manifests.
    pub manifests: Vec<Value>,
    /// Their overrides.
    pub overrides: Vec<Override>,
    /// Whether Jobs and CronJobs run at one site only.
    pub jobs_once: bool,
}

/// What the coordinator of an application's slots has decided. A new leader continues from it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Coordination {
    /// The application's identity.
    pub uid: AppUid,
    /// The bundle that new copies start with, and that a failed rollout returns to.
    pub good: String,
    /// Whether that bundle has been ready at any site.
    #[serde(default)]
    pub is_proven: bool,
    /// The rollout that has failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failed: Option<FailedRollout>,
    /// The slots that go when the others are ready.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub retiring: BTreeSet<SlotNumber>,
    /// The slot that has the Jobs that run once.
    #[serde(default)]
    pub jobs_at: SlotNumber,
    /// What pods are divided by.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub division: Option<Division>,
}

/// A bundle that is not tried again without its user's word.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct FailedRollout {
    /// Its digest.
    pub bundle: String,
    /// Where it has failed.
    pub site: String,
    /// Why.
    pub why: String,
    /// `spec.rollout.resumedAt` at that time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resumed_at: Option<String>,
}

/// The numbers from which the shares of slots follow. They change only with the spec or the sites.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Division {
    /// The generation of the spec that they were taken for.
    pub generation: i64,
    /// The slots that have a share.
    pub parts: BTreeMap<SlotNumber, Part>,
}

/// One slot in a [`Division`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Part {
    /// Its site, or nothing while it looks for one.
    pub site: String,
    /// Its weight.
    pub weight: u32,
    /// The room that the application had at that site.
    pub room: Option<Resources>,
}

/// What an application at one site has in its Application and its Placement, for one slot.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct SlotRecord {
    /// Its status.
    pub status: ApplicationStatus,
    /// Its last decision, with the best candidates only.
    pub decision: Option<DecisionRecord>,
}

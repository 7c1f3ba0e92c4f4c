//! `/v1/why` and `/v1/plan`: where applications run or would run, and why.

use krake_model::Timestamp;
use krake_model::application::CopyStatus;
use krake_model::decision::{DecisionRecord, Outcome};
use krake_model::jobs::ArrayProgress;
use krake_model::jobs::JobStatus;
use serde::{Deserialize, Serialize};

/// The answer of `/v1/why`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Why {
    /// Its health now.
    #[serde(default)]
    pub health: Option<crate::health::Health>,
    /// The decision that placed the application where it is; absent if there is none yet.
    pub decision: Option<DecisionRecord>,
    /// What the answering node would decide now.
    #[serde(default)]
    pub now: Option<DecisionRecord>,
    /// What would make it move, after the words "it moves". Absent at several sites.
    #[serde(default)]
    pub moves: Option<String>,
    /// The decision of each slot, if the application runs at several sites.
    #[serde(default)]
    pub slots: Vec<DecisionRecord>,
    /// What the answering node would decide now for each slot.
    #[serde(default, rename = "nowSlots")]
    pub now_slots: Vec<DecisionRecord>,
    /// Earlier decisions, newest first.
    #[serde(default)]
    pub history: Vec<DecisionSummary>,
    /// The copies.
    #[serde(default)]
    pub copies: Vec<CopyStatus>,
    /// Its Jobs that may wait.
    #[serde(default)]
    pub jobs: Vec<JobStatus>,
    /// Whether a move with data lets no new Job start.
    #[serde(default, rename = "defersJobs")]
    pub defers_jobs: bool,
}

/// The field `job` of the answer about the Application of a plain Job.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct JobWhy {
    /// What the Job does, such as `waits` or `has succeeded`.
    pub state: String,
    /// Where it runs, or has run.
    pub site: Option<String>,
    /// Whether it is placed by itself or with its namespace, and why.
    pub placed: String,
    /// What it waits for in its namespace, and how many Jobs are ahead.
    pub waits: Option<String>,
    /// The plan of a resumable Job, unless an Application explains that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub plan: Option<JobStatus>,
    /// Why it has failed, if its status says that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<String>,
    /// Whether it has failed without pods, so that it has no output.
    #[serde(
        default,
        rename = "hasNoOutput",
        skip_serializing_if = "std::ops::Not::not"
    )]
    pub has_no_output: bool,
    /// The progress of an Indexed Job.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub array: Option<ArrayProgress>,
}

/// The answer of `/v1/plan`.
#[derive(Clone, Debug, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Plan {
    /// A decision for each application.
    pub decisions: Vec<DecisionRecord>,
    /// For each application, the decisions of its slots. Empty for one at a single site.
    #[serde(default)]
    pub slots: Vec<Vec<DecisionRecord>>,
    /// Where the applications would start, move or stay, for people.
    #[serde(default)]
    pub effects: Vec<PlannedEffect>,
    /// What would be lost, or would not work as the user may expect.
    #[serde(default)]
    pub warnings: Vec<String>,
    /// For each application, what its change costs.
    #[serde(default)]
    #[cfg_attr(test, schemars(skip))]
    pub costs: Vec<krake_model::stakes::Costs>,
}

/// What a plan means for an application, or for one of its sites.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct PlannedEffect {
    /// A sentence that begins with the application's name.
    pub text: String,
    /// Whether the application would run as its user has asked.
    pub works: bool,
}

/// One entry of an application's history.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct DecisionSummary {
    /// The decision's id.
    pub id: String,
    /// When the decision was made.
    pub decided_at: Timestamp,
    /// What was decided.
    pub outcome: Outcome,
    /// The site where the application goes.
    pub chosen: Option<String>,
    /// The site where the application was.
    pub previous: Option<String>,
    /// Why it was decided.
    pub reason: String,
}

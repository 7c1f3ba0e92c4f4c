//! `/v1/why` and `/v1/plan`: where applications run or would run, and why.

use krake_model::Timestamp;
use krake_model::application::CopyStatus;
use krake_model::decision::{DecisionRecord, Outcome};
use krake_model::jobs::ArrayProgress;
use krake_model::jobs::JobStatus;
use krake_workload::jobs::Progress;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The most ranges of failed indexes that an answer names.
const RANGES_MAX: usize = 50;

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
    /// Its data at sites that its constraints exclude.
    #[serde(
        default,
        rename = "excludedData",
        skip_serializing_if = "Option::is_none"
    )]
    pub excluded_data: Option<krake_model::volume::ExcludedData>,
    /// The constraints that an administrator has set for its namespace.
    #[serde(
        default,
        rename = "namespaceRequires",
        skip_serializing_if = "Vec::is_empty"
    )]
    pub namespace_requires: Vec<String>,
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
    /// Why it has failed: what its status says, and how its last failed pod has ended.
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
    /// The first indexes that have failed permanently, as in `3,7-9`.
    #[serde(
        default,
        rename = "failedIndexes",
        skip_serializing_if = "Option::is_none"
    )]
    pub failed_indexes: Option<String>,
}

impl JobWhy {
    /// Whether the Job or some of its indexes have failed, and have left pods.
    pub fn has_failed_pods(&self) -> bool {
        (self.state == "has failed" || self.failed_indexes.is_some()) && !self.has_no_output
    }
}

/// The state of a plain Job for people. Short pods are rarely seen ready, so a Job also runs while
/// it has active pods after its first success.
pub fn progress_of(job: &Value) -> Progress {
    let has = |field: &str| job["status"][field].as_u64() > Some(0);
    match Progress::of_plain(job) {
        Progress::Waiting if has("active") && has("succeeded") => Progress::Running,
        progress => progress,
    }
}

/// The first indexes of a Job that have failed permanently.
pub fn failed_indexes_of(job: &Value) -> Option<String> {
    let all = job["status"]["failedIndexes"].as_str()?;
    let mut ranges = all.split(',').filter(|range| !range.is_empty());
    let first = Vec::from_iter(ranges.by_ref().take(RANGES_MAX)).join(",");
    let rest = ranges.next().map_or("", |_| ",…");
    (!first.is_empty()).then(|| first + rest)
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn job(status: &Value) -> Value {
        json!({"apiVersion": "batch/v1", "kind": "Job", "status": status})
    }

    #[test]
    fn an_array_runs_while_its_indexes_advance() {
        for (active, succeeded, expected) in [
            (4, 29, Progress::Running),
            (4, 0, Progress::Waiting),
            (0, 29, Progress::Waiting),
        ] {
            let status = json!({"active": active, "ready": 0, "succeeded": succeeded});
            assert_eq!(progress_of(&job(&status)), expected, "{status}");
        }
    }

    #[test]
    fn only_the_first_failed_indexes_are_named() {
        let named = |all: &str| failed_indexes_of(&job(&json!({"failedIndexes": all})));
        assert_eq!(
            [named(""), named("3,7-9")],
            [None, Some("3,7-9".to_owned())]
        );
        let even = Vec::from_iter((0..99).map(|half| (2 * half).to_string()));
        assert!(named(&even.join(",")).unwrap().ends_with(",96,98,…"));
    }
}

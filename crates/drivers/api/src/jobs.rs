//! Jobs that a backend holds back until the node starts them.

use std::time::Duration;

use krake_model::Timestamp;
use krake_model::jobs::{JobState, JobStatus};

/// A Job that may wait, or such a run of a CronJob.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TimedJob {
    /// The name of the Job.
    pub name: String,
    /// The component that it comes from, such as `CronJob/backup`.
    pub component: String,
    /// How far it is.
    pub state: JobState,
    /// When the backend has created it.
    pub created: Timestamp,
    /// The longest of the last successful runs of its CronJob.
    pub measured: Option<Duration>,
    /// Whether the user has suspended its CronJob. It does not start then.
    pub is_paused: bool,
    /// What the node has said when it started the Job. `None` if it has not started it.
    pub started: Option<JobStatus>,
}

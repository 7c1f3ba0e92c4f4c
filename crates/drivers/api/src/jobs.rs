//! Jobs that a backend holds back until the node starts them.

use std::time::Duration;

use krake_model::jobs::{JobState, JobStatus};
use krake_model::keys::ENDED_LABEL;
use krake_model::{Timestamp, Viewed as _};
use krake_workload::jobs::{JobKind, JobView, Suspension};

/// What a backend does with a Job, or with the runs of a CronJob.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct JobOrder {
    /// The most pods that it may have at once, also after a hold. A Job that has more keeps them.
    pub width: Option<u64>,
    /// Why it does not start by itself.
    pub hold: Option<Hold>,
    /// Whether a CronJob creates no runs, because a move waits for the Jobs that run. Its hold stays,
    /// or the node would not know a run that was created just before.
    pub is_paused: bool,
}

impl JobOrder {
    /// Whether an apply leaves a Job suspended for the node. `live` is null for a new Job.
    pub fn suspends(self, live: &serde_json::Value) -> bool {
        match JobView::live(JobKind::Job, live).suspension() {
            // An earlier copy has left it here, so it starts like a new one.
            _ if live.view().label(ENDED_LABEL).is_some() => self.hold.is_some(),
            None => self.hold.is_some() && live.is_null(),
            Some(Suspension::Site) => self.hold.is_some(),
            Some(Suspension::User | Suspension::Kueue) => self.hold == Some(Hold::Turn),
            Some(Suspension::Lease) => false,
        }
    }
}

/// Why a Job is held back. No order suspends a Job that runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hold {
    /// When it is new, it waits for [`crate::Copies::start_job`], which comes at its hour.
    Hour,
    /// It waits for its turn in the site's queue, also when its user resumes it.
    Turn,
}

/// A Job that may wait, or such a run of a CronJob.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TimedJob {
    /// The label of the Job, such as `train` or `Pod/train`.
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
    /// What the node has said when it last started or paused the Job. `None` if it has not started it.
    pub started: Option<JobStatus>,
}

/// How many pods a Job has at a backend, or all runs of a CronJob.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Width {
    /// The most at once. Zero while it is suspended.
    pub now: u64,
    /// The most that its remaining work could use.
    pub useful: u64,
}

/// A run of a CronJob that has pods, or may get some.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OpenRun {
    /// The name of its Job.
    pub name: String,
    /// The title of its CronJob.
    pub component: String,
    /// When the backend has created it.
    pub created: Timestamp,
    /// Whether the node has started it.
    pub is_admitted: bool,
}

/// Tells whether the federation still has a plain Job that has ended or was stopped at this site. It takes the
/// Job's namespace in the federation with its label, and the UID of its plain object.
#[derive(Clone)]
pub struct KeepsJob(pub std::sync::Arc<Judge>);

type Judge = dyn Fn((&str, &str), &str) -> bool + Send + Sync;

impl std::fmt::Debug for KeepsJob {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("KeepsJob")
    }
}

//! The state of Kubernetes' controllers that a manifest lacks, and that a new copy continues.

use std::collections::BTreeSet;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{NodeId, Timestamp};

/// The pods of a workload whose user may hold its rollout.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct HeldRollout {
    /// Whether some pods differ from its template.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub differs: bool,
    /// The digest of the manifest that the first template is from.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub manifest: String,
    /// Its own template, then the earlier ones. In a sealed namespace they are encrypted.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub templates: Vec<Value>,
    /// The steps that create the same pods in another cluster. Empty if they are not known.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub steps: Vec<RolloutStep>,
}

/// A version of a workload that a new cluster gets before the present manifest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RolloutStep {
    /// The position of its template.
    pub template: usize,
    /// The pods that exist after this step. `None`: all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pods: Option<u64>,
}

/// How far a CronJob is in its schedule: an entry of `status.schedules`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Schedule {
    /// Each run up to this time has started, or was skipped.
    pub until: Timestamp,
    /// Whether it has had a run. Otherwise `until` is the time of its creation.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_run: bool,
    /// When a run last succeeded.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub succeeded: Option<Timestamp>,
    /// How often a move has stopped a run, so that the next copy had to start it again.
    pub restarts: u32,
    /// Whether a run is under way.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_running: bool,
    /// Whether Krake keeps it suspended. The next copy then makes up for each time after `until`,
    /// and otherwise for the latest one.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_stopped: bool,
}

impl Schedule {
    /// A schedule has no two times within so many milliseconds.
    pub const TICK_MS: i64 = 1000;

    /// Orders the states of one CronJob. Only a restart goes back in time.
    pub const fn progress(&self) -> (u32, bool, Timestamp) {
        (self.restarts, self.has_run, self.until)
    }

    /// The state in which its latest run is due again.
    #[must_use]
    pub const fn restarted(self) -> Self {
        Self {
            until: self.until.plus_millis(-Self::TICK_MS),
            restarts: self.restarts.saturating_add(1),
            is_running: false,
            ..self
        }
    }
}

/// Which copy of a move may run the singletons: StatefulSets, Deployments with `Recreate`, and
/// CronJobs. All other copies park theirs. No copy creates an operator's schedule meanwhile.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Singletons {
    /// The node of that copy.
    pub at: NodeId,
    /// How far that copy has to stop them.
    pub stage: SingletonStage,
    /// When this stage began.
    pub since: Timestamp,
    /// The titles of those that are no CronJobs.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub workloads: BTreeSet<String>,
    /// Those of them that had no ready pod when the move began.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub down: BTreeSet<String>,
    /// The titles of the CronJobs that still have a run in another copy.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub runs: BTreeSet<String>,
}

/// How far a copy stops its singletons.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SingletonStage {
    /// All of them run.
    Running,
    /// Its CronJobs start no run.
    Suspended,
    /// Its other singletons have no pods either.
    Stopped,
}

/// Work that may still run at a lost site, while the application's services start at another one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AwaitedWork {
    /// The titles of the objects that the new copy leaves out meanwhile.
    pub titles: BTreeSet<String>,
    /// The application returns to the site if that answers before this time.
    pub until: Timestamp,
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn keeps<T: Serialize + for<'a> Deserialize<'a>>(stored: &Value) -> T {
        let read: T = serde_json::from_value(stored.clone()).unwrap();
        assert_eq!(json!(read), *stored);
        read
    }

    #[test]
    fn the_stored_forms_stay() {
        let time = json!(Timestamp::from_millis(60_000));
        let rollout: HeldRollout = keeps(&json!({"differs": true, "manifest": "0a",
            "templates": [{"spec": {}}], "steps": [{"template": 0, "pods": 2}, {"template": 0}]}));
        assert_eq!(rollout.steps[1].pods, None);
        let schedule: Schedule = keeps(&json!({"until": time, "hasRun": true, "succeeded": time,
            "restarts": 1, "isRunning": true, "isStopped": true}));
        assert_eq!(schedule.until.as_millis(), 60_000);
        let awaited: AwaitedWork = keeps(&json!({"titles": ["Job/a"], "until": time}));
        assert_eq!(awaited.titles.len(), 1);
        for stage in ["Running", "Suspended", "Stopped"] {
            keeps::<Singletons>(&json!({"at": NodeId::from_bytes([1; 32]), "stage": stage,
                "since": time, "workloads": ["StatefulSet/a"], "down": ["StatefulSet/a"],
                "runs": ["CronJob/a"]}));
        }
    }

    #[test]
    fn a_restart_outranks_the_run_that_it_repeats() {
        let ran = Schedule {
            until: Timestamp::from_millis(60_000),
            has_run: true,
            ..Schedule::default()
        };
        let due = ran.restarted();
        assert!(due.until < ran.until && due.progress() > ran.progress());
        let again = Schedule {
            until: ran.until,
            ..due
        };
        assert!(again.progress() > due.progress());
    }
}

//! Judges the objects of unknown operators by their pods, such as a workflow or a training.
//!
//! A new cluster would start such work again. But an object that is left out by mistake takes a
//! service down, so any sign of one counts against an end.

use krake_model::Viewed as _;
use serde_json::Value;

use super::JobKind;
use crate::is_custom;

/// The words with which operators say that their work has ended.
const ENDS: [&str; 8] = [
    "complete",
    "completed",
    "done",
    "error",
    "failed",
    "finished",
    "succeeded",
    "terminated",
];
/// The words with which they say that it goes on, also between two pods.
const OPEN: [&str; 7] = [
    "created",
    "pending",
    "queued",
    "restarting",
    "running",
    "submitted",
    "suspended",
];
/// The fields of a spec that name the times of runs.
const SCHEDULES: [&str; 3] = ["cron", "schedule", "schedules"];
/// The other fields with which an operator starts work again and again.
const REPEATS: [&str; 2] = ["interval", "triggers"];

/// Whether only its operator knows if objects of a kind end. A virtual machine has a pod that does
/// not restart for as long as it runs.
pub fn is_unknown(api_version: &str, kind: &str) -> bool {
    is_custom(api_version)
        && !api_version.starts_with("kubevirt.io/")
        && JobKind::named(api_version, kind).is_none()
}

/// What a site has seen of the pods of an object.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Seen {
    /// It has had a pod that does not always restart.
    pub has_run: bool,
    /// It has such a pod that has not ended.
    pub is_busy: bool,
    /// It has had a pod that always restarts.
    pub has_served: bool,
    /// It has such a pod now.
    pub serves: bool,
}

/// The state of the work of an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Work {
    /// It has none, or it is a service or has a schedule.
    None,
    /// A pod runs, or the status says that more will follow.
    Running,
    /// Its pods have ended, and its status does not say whether more will follow.
    Quiet,
    /// Its pods have ended, and its status says so.
    Ended,
}

/// Judges an object in its cluster.
pub fn judge(live: &Value, seen: Seen) -> Work {
    if seen.is_busy {
        Work::Running
    } else if !seen.has_run || seen.serves || has_schedule(live) {
        Work::None
    } else if says(live, &ENDS) {
        Work::Ended
    } else if seen.has_served || live.view().holds("Ready") {
        Work::None
    } else if says(live, &OPEN) {
        Work::Running
    } else {
        Work::Quiet
    }
}

/// Whether a true condition or the phase of an object is one of these words.
fn says(live: &Value, words: &[&str]) -> bool {
    let status = &live["status"];
    let conditions = live.view().conditions().iter();
    let conditions = conditions.filter(|condition| condition["status"] == "True");
    let phases = [
        &status["phase"],
        &status["state"],
        &status["state"]["phase"],
        &status["applicationState"]["state"],
    ];
    let all = conditions.map(|condition| &condition["type"]).chain(phases);
    all.filter_map(Value::as_str)
        .any(|said| words.iter().any(|word| said.eq_ignore_ascii_case(word)))
}

/// Whether an object is itself the schedule of an unknown operator, such as a CronWorkflow.
pub fn is_schedule(manifest: &Value) -> bool {
    let api_version = manifest["apiVersion"].as_str().unwrap_or_default();
    let has = |key: &&str| !manifest["spec"][key].is_null();
    is_unknown(api_version, manifest.view().kind().1)
        && (is_named_schedule(manifest) || SCHEDULES.iter().any(has))
}

fn is_named_schedule(object: &Value) -> bool {
    let kind = object.view().kind().1;
    kind.contains("Cron") || kind.contains("Schedule")
}

fn has_schedule(live: &Value) -> bool {
    let has = |fields: &Value| (SCHEDULES.iter().chain(&REPEATS)).any(|key| !fields[key].is_null());
    let mut parts = live["spec"].as_object().into_iter().flatten();
    is_named_schedule(live) || has(&live["spec"]) || parts.any(|(_, part)| has(part))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn work_ends_with_its_pods_unless_the_object_serves_or_repeats() {
        let ran = Seen {
            has_run: true,
            ..Seen::default()
        };
        let [busy, serving, asleep] = [
            (true, false, false),
            (false, true, true),
            (false, true, false),
        ]
        .map(|(is_busy, has_served, serves)| Seen {
            is_busy,
            has_served,
            serves,
            ..ran
        });
        let holds = |kind: &str| json!({"conditions": [{"type": kind, "status": "True"}]});
        let none = json!({});
        for (spec, status, seen, expected) in [
            (&none, holds("Complete"), ran, Work::Ended),
            (&none, json!({"phase": "Failed"}), ran, Work::Ended),
            (&none, holds("Complete"), Seen::default(), Work::None),
            (&none, holds("Complete"), busy, Work::Running),
            (&none, holds("Complete"), serving, Work::None),
            (&none, holds("Complete"), asleep, Work::Ended),
            (&none, json!({"phase": "Running"}), ran, Work::Running),
            (&none, json!({}), ran, Work::Quiet),
            (&none, json!({}), asleep, Work::None),
            (&none, holds("Ready"), ran, Work::None),
            (
                &json!({"schedule": "@daily"}),
                holds("Complete"),
                ran,
                Work::None,
            ),
            (
                &json!({"backup": {"schedule": "@daily"}}),
                json!({}),
                ran,
                Work::None,
            ),
        ] {
            let live = json!({"kind": "Training", "spec": spec, "status": status});
            assert_eq!(judge(&live, seen), expected, "{live} {seen:?}");
        }
    }

    #[test]
    fn a_known_kind_is_known_in_each_version() {
        assert!(!is_unknown("jobset.x-k8s.io/v1", "JobSet"));
        assert!(is_unknown("trainer.kubeflow.org/v1alpha1", "TrainJob"));
        assert!(is_unknown("batch.volcano.sh/v1alpha1", "Job"));
    }

    #[test]
    fn a_database_with_a_scheduled_backup_is_not_itself_a_schedule() {
        for (kind, spec, expected) in [
            ("CronWorkflow", json!({}), true),
            ("Backup", json!({"schedule": "@daily"}), true),
            ("Database", json!({"backup": {"schedule": "@daily"}}), false),
            ("ScaledObject", json!({"triggers": []}), false),
        ] {
            let manifest = json!({"apiVersion": "example.org/v1", "kind": kind, "spec": spec});
            assert_eq!(is_schedule(&manifest), expected, "{kind}");
        }
        assert!(!is_schedule(
            &json!({"apiVersion": "batch/v1", "kind": "CronJob"})
        ));
    }
}

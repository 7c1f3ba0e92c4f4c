//! The status of an array from those of its parts, by the rules of Kubernetes' controller.

use krake_model::{Timestamp, Viewed as _};
use krake_workload::jobs::indexes::Indexes;
use krake_workload::list;
use serde::Deserialize as _;
use serde_json::{Value, json};

use super::{Part, finished};
use crate::reflect::put_condition;

/// The reason of a Job that has run all its indexes, of which some have failed.
pub(super) const FAILED_INDEXES: &str = "FailedIndexes";
const FAILURE: [&str; 2] = ["FailureTarget", "Failed"];
const SUCCESS: [&str; 2] = ["SuccessCriteriaMet", "Complete"];

pub(super) fn time(job: &Value, field: &str) -> Option<Timestamp> {
    Timestamp::deserialize(&job["status"][field]).ok()
}

fn is_met(rule: &Value, completed: &Indexes) -> bool {
    let named = rule.get("succeededIndexes").map(Indexes::of);
    let done = named
        .as_ref()
        .map_or(completed.len(), |named| (named & completed).len());
    let needed = rule["succeededCount"]
        .as_u64()
        .or(named.map(|named| named.len()));
    needed.is_some_and(|needed| done >= needed)
}

/// The conditions, the reason and the message with which an array has ended. `is_idle`: no part is
/// open.
fn end<'a>(
    job: &Value,
    parts: &[Part<'a>],
    is_idle: bool,
) -> Option<([&'static str; 2], &'a str, &'a str)> {
    let (spec, [completed, failed]) = (&job["spec"], finished(job));
    let has_run_all = is_idle && (&Indexes::all(job) - &(&completed | &failed)).is_empty();
    let exceeds = |count: u64, limit: &str| spec[limit].as_u64().is_some_and(|most| count > most);
    Some(if let Some(fatal) = parts.iter().find_map(Part::fatal) {
        let [reason, message] =
            ["reason", "message"].map(|key| fatal[key].as_str().unwrap_or_default());
        (FAILURE, reason, message)
    } else if exceeds(
        job["status"]["failed"].as_u64().unwrap_or(0),
        "backoffLimit",
    ) {
        (
            FAILURE,
            "BackoffLimitExceeded",
            "more pods have failed than `backoffLimit` allows",
        )
    } else if exceeds(failed.len(), "maxFailedIndexes") {
        (
            FAILURE,
            "MaxFailedIndexesExceeded",
            "more indexes have failed than `maxFailedIndexes` allows",
        )
    } else if has_run_all && !failed.is_empty() {
        (FAILURE, FAILED_INDEXES, "some indexes have failed")
    } else if list(&spec["successPolicy"], "rules")
        .iter()
        .any(|rule| is_met(rule, &completed))
    {
        (SUCCESS, "SuccessPolicy", "a rule of `successPolicy` is met")
    } else if has_run_all {
        (SUCCESS, "CompletionsReached", "all indexes have succeeded")
    } else {
        return None;
    })
}

/// Sets a number. As in a cluster, a zero is left out.
fn set(status: &mut Value, field: &str, number: u64) {
    status[field] = number.into();
    if let Some(fields) = status.as_object_mut().filter(|_| number == 0) {
        fields.remove(field);
    }
}

/// Writes the status of an array, of which `failures` pods have failed. `is_idle`: no part is open.
pub(super) fn write(
    job: &mut Value,
    parts: &[Part<'_>],
    (failures, is_idle): (u64, bool),
    now: Timestamp,
) {
    let (all, [mut completed, mut failed]) = (Indexes::all(job), finished(job));
    for part in parts {
        (completed, failed) = (&completed | &part.completed(), &failed | &part.failed());
    }
    let (completed, failed) = (&completed & &all, &(&failed & &all) - &completed);
    let sum = |field| parts.iter().map(|part| part.count(field)).sum::<u64>();
    let (now, is_suspended) = (now.to_seconds_string(), job["spec"]["suspend"] == true);
    let condition = |kind: &str, holds: bool, reason: &str, message: &str| {
        json!({"type": kind, "status": if holds { "True" } else { "False" }, "reason": reason,
            "message": message, "lastProbeTime": now, "lastTransitionTime": now})
    };
    let (was_suspended, has_limit) = (
        job.view().holds("Suspended"),
        job["spec"].get("backoffLimitPerIndex").is_some(),
    );
    let status = &mut job["status"];
    // A part that starts over at another site has forgotten its failures.
    let failures = failures.max(status["failed"].as_u64().unwrap_or(0));
    for (field, number) in [
        ("active", sum("active")),
        ("failed", failures),
        ("succeeded", completed.len()),
    ] {
        set(status, field, number);
    }
    status["ready"] = sum("ready").into();
    if !completed.is_empty() {
        status["completedIndexes"] = completed.to_string().into();
    }
    if has_limit {
        status["failedIndexes"] = failed.to_string().into();
    }
    let has_begun = status["startTime"].is_null() && sum("active") + completed.len() + failures > 0;
    if has_begun || was_suspended && !is_suspended {
        status["startTime"] = now.as_str().into();
    }
    if is_suspended != was_suspended {
        let (reason, message) = match is_suspended {
            true => ("JobSuspended", "Job suspended"),
            false => ("JobResumed", "Job resumed"),
        };
        put_condition(
            status,
            condition("Suspended", is_suspended, reason, message),
        );
    }
    let Some((kinds, reason, message)) = end(job, parts, is_idle) else {
        return;
    };
    let status = &mut job["status"];
    for kind in kinds {
        put_condition(status, condition(kind, true, reason, message));
    }
    set(status, "active", 0);
    status["ready"] = 0.into();
    if kinds == SUCCESS {
        status["completionTime"] = now.as_str().into();
    }
}

//! `CronJob`: creates a Job at each time of its schedule. Of the missed times, only the last counts.

use std::sync::Arc;

use krake_model::Timestamp;
use krake_workload::jobs::next_run;
use serde_json::{Value, json};

use super::super::object::{self, Key, is_true, name, namespace, number, owned_by, resource, text};
use super::super::view::View;
use super::{Clock, Outcome, Write, with_status};

/// One step of a `CronJob`.
pub(crate) fn step(view: &View, key: &Key, cron: &Arc<Value>, clock: &Clock) -> Outcome {
    let (jobs, spec) = (resource("batch", "jobs"), &cron["spec"]);
    let delete = |job: &&Arc<Value>| Write::delete(&object::key(&jobs, job), job);
    let (mut open, mut writes) = (view.controlled(cron, "jobs"), Vec::new());
    open.sort_by_key(|job| std::cmp::Reverse(text(job, "/metadata/creationTimestamp")));
    for (end, limit, default) in [
        ("Complete", "/spec/successfulJobsHistoryLimit", 3),
        ("Failed", "/spec/failedJobsHistoryLimit", 1),
    ] {
        let kept = usize::try_from(number(cron, limit).unwrap_or(default)).unwrap_or(0);
        writes.extend(
            open.iter()
                .filter(|job| is_true(job, end))
                .skip(kept)
                .map(delete),
        );
        open.retain(|job| !is_true(job, end));
    }
    let times = ["/status/lastScheduleTime", "/metadata/creationTimestamp"];
    let last = times
        .into_iter()
        .find_map(|at| serde_json::from_value::<Timestamp>(cron.pointer(at)?.clone()).ok());
    let mut times = std::iter::successors(last, |time| {
        next_run(cron, *time).filter(|next| next > time)
    })
    .skip(1)
    .peekable();
    let due =
        std::iter::from_fn(|| times.next_if(|time| time.as_millis() <= clock.now.as_millisecond()))
            .last();
    let mut status = json!({});
    if let Some(last) = cron.pointer("/status/lastScheduleTime") {
        status["lastScheduleTime"] = last.clone();
    }
    if !open.is_empty() {
        let active = open.iter().map(|job| {
            json!({"apiVersion": "batch/v1", "kind": "Job",
            "namespace": namespace(job), "name": name(job), "uid": object::uid(job)})
        });
        status["active"] = active.collect();
    }
    let is_forbidden = spec["concurrencyPolicy"] == "Forbid" && !open.is_empty();
    let may_start = spec["suspend"] != true && !is_forbidden && view.is_open(namespace(cron));
    if let Some(due) = due.filter(|_| may_start) {
        let mut run = spec["jobTemplate"].clone();
        (run["apiVersion"], run["kind"]) = ("batch/v1".into(), "Job".into());
        if run["spec"]["parallelism"].is_null() {
            run["spec"]["parallelism"] = 1.into();
            run["spec"]["completions"] = number(&run, "/spec/completions").unwrap_or(1).into();
        }
        let metadata = &mut run["metadata"];
        metadata["name"] = format!("{}-{}", name(cron), due.as_millis() / 1000).into();
        (metadata["namespace"], metadata["ownerReferences"]) =
            (namespace(cron).into(), owned_by(cron));
        if view.get(&object::key(&jobs, &run)).is_none() {
            writes.extend(
                open.iter()
                    .filter(|_| spec["concurrencyPolicy"] == "Replace")
                    .map(delete),
            );
            writes.push(Write::Create {
                resource: jobs.clone(),
                object: run,
            });
        }
        status["lastScheduleTime"] = due.to_seconds_string().into();
    }
    let mut outcome = with_status(key, cron, status);
    outcome.writes.extend(writes);
    outcome.wake = times
        .next()
        .and_then(|time| jiff::Timestamp::from_millisecond(time.as_millis()).ok());
    outcome
}

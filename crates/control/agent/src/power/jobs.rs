//! Which Jobs obey a power limit although they stay with their namespace.

use std::collections::BTreeSet;

use krake_model::jobs::PREEMPTIBLE;
use krake_workload::hooks::HOOK;
use krake_workload::jobs::{DURATION, JOB, is_queued};
use krake_workload::needs::kind_of;
use krake_workload::shipped::origin;
use serde_json::Value;

/// The most Jobs of one rollout, such as migrations. More are a sweep.
const OF_ROLLOUT_MAX: usize = 4;
const RELEASE: &str = "meta.helm.sh/release-name";

fn annotation<'a>(manifest: &'a Value, key: &str) -> &'a Value {
    &manifest["metadata"]["annotations"][key]
}

/// The UID of a plain Job that the site may suspend. Helm waits for a hook, and Kueue suspends its
/// Jobs itself.
pub fn suspendable(manifest: &Value) -> Option<&str> {
    let is_own = annotation(manifest, HOOK).is_null() && !is_queued(manifest);
    Some(
        origin(manifest)
            .filter(|_| kind_of(manifest) == JOB && is_own)?
            .0,
    )
}

/// Whether the site may stop this Job.
pub fn is_stoppable(manifest: &Value) -> bool {
    annotation(manifest, PREEMPTIBLE) == "true" && suspendable(manifest).is_some()
}

/// The UIDs of the new Jobs that a rollout may need. They come with new pods of a workload, or
/// belong to the Helm release of one. `before` is empty for a new copy.
pub fn of_rollout(before: &[Value], after: &[Value]) -> Vec<String> {
    let workloads = Vec::from_iter(after.iter().filter(|one| one["apiVersion"] == "apps/v1"));
    let is_changed = |new: &&Value| {
        let is_same = |old: &Value| old["spec"]["template"] == new["spec"]["template"];
        !before.is_empty() && !before.iter().any(is_same)
    };
    let rolls_out = workloads.iter().any(is_changed);
    let is_needed = |job: &&Value| {
        let release = annotation(job, RELEASE);
        let shares = |one: &&Value| release.is_string() && annotation(one, RELEASE) == release;
        let is_batch = is_stoppable(job) || annotation(job, DURATION).is_string();
        !is_batch && (rolls_out || workloads.iter().any(shares))
    };
    let known = BTreeSet::from_iter(before.iter().filter_map(suspendable));
    let new = after.iter().filter(is_needed).filter_map(suspendable);
    let new = Vec::from_iter(new.filter(|uid| !known.contains(uid)).map(str::to_owned));
    match new.len() > OF_ROLLOUT_MAX {
        true => Vec::new(),
        false => new,
    }
}

#[cfg(test)]
mod tests {
    use krake_workload::shipped::OBJECT;
    use serde_json::json;

    use super::*;

    fn job(uid: &str, (key, value): (&str, &str)) -> Value {
        json!({"apiVersion": "batch/v1", "kind": "Job",
            "metadata": {"annotations": {OBJECT: uid, key: value}}})
    }

    fn web(version: u32) -> Value {
        json!({"apiVersion": "apps/v1", "kind": "Deployment",
            "metadata": {"annotations": {RELEASE: "shop"}}, "spec": {"template": version}})
    }

    #[test]
    fn only_a_few_new_jobs_without_batch_annotations_belong_to_a_rollout() {
        let bare = ("a", "b");
        let before = [web(1), job("old", bare)];
        let after = |version| {
            [
                web(version),
                job("old", bare),
                job("new", bare),
                job("chart", (RELEASE, "shop")),
                job("other-chart", (RELEASE, "sweep")),
                job("hook", (HOOK, "pre-upgrade")),
                job("timed", (DURATION, "1h")),
                job("preemptible", (PREEMPTIBLE, "true")),
            ]
        };
        assert_eq!(of_rollout(&before, &after(1)), ["chart"]);
        assert_eq!(of_rollout(&[], &after(1)), ["chart"]);
        assert_eq!(
            of_rollout(&before, &after(2)),
            ["new", "chart", "other-chart"]
        );
        let sweep = [&after(2)[..], &[job("x", bare), job("y", bare)]].concat();
        assert!(of_rollout(&before, &sweep).is_empty());
    }
}

//! Which Jobs obey a power limit although they stay with their namespace.

use std::collections::BTreeSet;

use krake_model::Timestamp;
use krake_model::jobs::PREEMPTIBLE;
use krake_workload::hooks::HOOK;
use krake_workload::jobs::{DURATION, JOB, is_queued};
use krake_workload::needs::kind_of;
use krake_workload::shipped::origin;
use serde_json::Value;

/// The most Jobs of one rollout, such as migrations. More are a sweep.
const OF_ROLLOUT_MAX: usize = 4;
/// For how many milliseconds Jobs may follow their rollout. The choice for a Job can take 10 s.
const FOLLOWS_WITHIN_MS: i64 = 15_000;
const RELEASE: &str = "meta.helm.sh/release-name";

fn annotation<'a>(manifest: &'a Value, key: &str) -> &'a Value {
    &manifest["metadata"]["annotations"][key]
}

/// The UID of a plain Job that the site may suspend. Helm waits for a hook, and Kueue suspends its
/// Jobs itself.
fn suspendable(manifest: &Value) -> Option<&str> {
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

/// The Jobs of a copy that its rollouts may need, so that the limit does not hold them back.
#[derive(Debug, Default)]
pub struct Rollouts {
    /// Their UIDs.
    jobs: BTreeSet<String>,
    /// Until when more may follow the last change of a pod template, and how many.
    open: (Timestamp, usize),
}

impl Rollouts {
    /// Notes the new Jobs that follow a changed pod template, or belong to the Helm release of a
    /// workload. `before` is empty for a new copy.
    pub fn note(&mut self, before: &[Value], after: &[Value], now: Timestamp) {
        let workloads = Vec::from_iter(after.iter().filter(|one| one["apiVersion"] == "apps/v1"));
        let is_changed = |new: &&Value| {
            let is_same = |old: &Value| old["spec"]["template"] == new["spec"]["template"];
            !before.is_empty() && !before.iter().any(is_same)
        };
        if workloads.iter().any(is_changed) {
            self.open = (now.plus_millis(FOLLOWS_WITHIN_MS), OF_ROLLOUT_MAX);
        }
        let present = BTreeSet::from_iter(after.iter().filter_map(suspendable));
        self.jobs.retain(|uid| present.contains(uid.as_str()));
        let known = BTreeSet::from_iter(before.iter().filter_map(suspendable));
        let new = after.iter().filter_map(|job| {
            let is_batch = is_stoppable(job) || annotation(job, DURATION).is_string();
            let uid = suspendable(job).filter(|uid| !is_batch && !known.contains(uid))?;
            let release = annotation(job, RELEASE);
            let shares = |one: &&Value| release.is_string() && annotation(one, RELEASE) == release;
            Some((uid.to_owned(), workloads.iter().any(shares)))
        });
        let (of_releases, others): (Vec<_>, Vec<_>) = new.partition(|(_, shares)| *shares);
        if of_releases.len() <= OF_ROLLOUT_MAX {
            self.jobs.extend(of_releases.into_iter().map(|one| one.0));
        }
        let (until, left) = &mut self.open;
        if now < *until && others.len() <= *left {
            *left -= others.len();
            self.jobs.extend(others.into_iter().map(|one| one.0));
        }
    }

    /// Whether a Job must wait until the limit allows its start.
    pub fn holds(&self, job: &Value) -> bool {
        suspendable(job).is_some_and(|uid| !self.jobs.contains(uid))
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
        let noted = |steps: &[(&[Value], i64)]| {
            let mut rollouts = Rollouts::default();
            for pair in steps.windows(2) {
                let now = Timestamp::from_millis(pair[1].1 * 1000);
                rollouts.note(pair[0].0, pair[1].0, now);
            }
            Vec::from_iter(rollouts.jobs)
        };
        let (all, rolled) = (["chart", "new", "other-chart"], [web(2), job("old", bare)]);
        assert_eq!(noted(&[(&before, 0), (&after(1), 1)]), ["chart"]);
        assert_eq!(noted(&[(&[], 0), (&after(1), 1)]), ["chart"]);
        assert_eq!(noted(&[(&before, 0), (&after(2), 1)]), all);
        assert_eq!(noted(&[(&before, 0), (&rolled, 1), (&after(2), 11)]), all);
        assert_eq!(
            noted(&[(&before, 0), (&rolled, 1), (&after(2), 16)]),
            ["chart"]
        );
        let sweep = [&after(2)[..], &["x", "y", "z"].map(|uid| job(uid, bare))].concat();
        assert_eq!(noted(&[(&before, 0), (&sweep, 1)]), ["chart"]);
        assert_eq!(noted(&[(&before, 0), (&after(2), 1), (&sweep, 2)]), all);
    }
}

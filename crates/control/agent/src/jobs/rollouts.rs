//! Which plain Jobs belong to a rollout, and so go before a site's queue.

use std::collections::BTreeSet;

use krake_model::jobs::JobState;
use krake_model::{Timestamp, Viewed as _};
use krake_workload::jobs::{JobKind, JobSettings, JobView};
use krake_workload::shipped::origin;
use serde_json::Value;

use crate::orders::Run;

/// The most Jobs of one rollout, such as migrations. More are a sweep.
pub(super) const OF_ROLLOUT_MAX: usize = 4;
/// For how many milliseconds Jobs may follow their rollout. The choice for a Job can take 10 s.
const FOLLOWS_WITHIN_MS: i64 = 15_000;
const RELEASE: &str = "meta.helm.sh/release-name";

pub(super) fn has_duration(manifest: &Value) -> bool {
    JobSettings::of(manifest).duration() != Ok(None)
}

/// Whether this is a CronJob whose runs must not run into a lower limit.
pub(crate) fn has_timed_runs(manifest: &Value) -> bool {
    JobKind::CronJob.is(manifest) && has_duration(manifest) && !JobSettings::of(manifest).is_hook()
}

/// The UID of a plain Job that is no hook.
fn suspendable(manifest: &Value) -> Option<&str> {
    let job =
        JobView::job(manifest).filter(|job| job.is_suspendable() && !job.settings().is_hook());
    Some(job.and(origin(manifest))?.0)
}

/// Whether the site may stop this Job.
pub fn is_stoppable(manifest: &Value) -> bool {
    JobSettings::of(manifest).is_preemptible() && suspendable(manifest).is_some()
}

/// The Jobs of a copy that its rollouts may need, so that the queue does not hold them back.
#[derive(Debug, Default)]
pub struct Rollouts {
    /// Their UIDs.
    jobs: BTreeSet<String>,
    /// Until when more may follow the last change of a pod template, and how many.
    open: (Timestamp, usize),
    /// Whether a move with data has kept new Jobs from the last assignment.
    was_moving: bool,
}

impl Rollouts {
    /// Notes the new Jobs that follow a changed pod template, belong to the Helm release of a
    /// workload, or were submitted during a move with data. `before` is empty for a new copy.
    pub fn note(&mut self, before: &[Value], run: &Run, now: Timestamp) {
        let after = &run.assignment.manifests;
        let workloads = Vec::from_iter(after.iter().filter(|one| one["apiVersion"] == "apps/v1"));
        let is_changed = |new: &&Value| {
            let is_same = |old: &Value| old["spec"]["template"] == new["spec"]["template"];
            !before.is_empty() && !before.iter().any(is_same)
        };
        if workloads.iter().any(is_changed) {
            self.open = (now.plus_millis(FOLLOWS_WITHIN_MS), OF_ROLLOUT_MAX);
        }
        // A move defers Jobs, and the new site does not see the template that they follow.
        let was_moving = std::mem::replace(&mut self.was_moving, run.holds_runs);
        if was_moving && !run.holds_runs || before.is_empty() && run.is_copied {
            self.open = (self.open.0.max(now.plus_millis(1)), OF_ROLLOUT_MAX);
        }
        let shown = run.jobs.shown.iter().filter(|_| before.is_empty());
        let waiting = Vec::from_iter(shown.filter(|one| one.state == JobState::Waiting));
        let present = BTreeSet::from_iter(after.iter().filter_map(suspendable));
        self.jobs.retain(|uid| present.contains(uid.as_str()));
        let known = BTreeSet::from_iter(before.iter().filter_map(suspendable));
        let new = after.iter().filter_map(|job| {
            let is_batch = is_stoppable(job)
                || JobView::of(job).is_some_and(JobView::is_suspended_by_user)
                || has_duration(job)
                || (waiting.iter()).any(|one| job.view().name() == one.name);
            let uid = suspendable(job).filter(|uid| !is_batch && !known.contains(uid))?;
            let release = job.view().annotation(RELEASE);
            let shares =
                |one: &&Value| release.is_some() && one.view().annotation(RELEASE) == release;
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

    /// Whether a manifest is one of these Jobs.
    pub(super) fn has(&self, manifest: &Value) -> bool {
        origin(manifest).is_some_and(|(uid, _)| self.jobs.contains(uid))
    }
}

#[cfg(test)]
mod tests {
    use krake_model::application::CopyRole;
    use krake_model::keys::OBJECT;
    use krake_model::keys::{DURATION, PREEMPTIBLE};
    use krake_workload::hooks::HOOK;
    use serde_json::json;

    use super::*;
    use crate::testing::records;

    fn run(manifests: &[Value]) -> Run {
        crate::testing::run(&records(CopyRole::Active, manifests), None)
    }

    fn job(uid: &str, (key, value): (&str, &str)) -> Value {
        json!({"apiVersion": "batch/v1", "kind": "Job",
            "metadata": {"name": uid, "annotations": {OBJECT: uid, key: value}}})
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
                rollouts.note(pair[0].0, &run(pair[1].0), now);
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

    #[test]
    fn a_job_that_a_move_has_deferred_belongs_to_a_rollout_at_either_site() {
        let at = |seconds: i64| Timestamp::from_millis(seconds * 1000);
        let all = [web(2), job("old", ("a", "b")), job("new", ("a", "b"))];
        let (mut moving, mut source) = (run(&all[..2]), Rollouts::default());
        moving.holds_runs = true;
        source.note(&[web(1), all[1].clone()], &moving, at(0));
        source.note(&all[..2], &run(&all), at(100));
        assert_eq!(Vec::from_iter(source.jobs), ["new"]);

        let (mut arriving, mut target) = (run(&all), Rollouts::default());
        let waits = json!([{"name": "old", "site": "oslo", "state": "Waiting",
            "submitted": at(0), "start": at(0), "deadline": at(0)}]);
        (arriving.is_copied, arriving.jobs.shown) = (true, serde_json::from_value(waits).unwrap());
        target.note(&[], &arriving, at(100));
        let later = [&all[..], &[job("later", ("a", "b"))]].concat();
        target.note(&all, &run(&later), at(101));
        assert_eq!(Vec::from_iter(target.jobs), ["new"]);
    }
}

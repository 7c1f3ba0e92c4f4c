//! Which Jobs of an assigned copy wait in the site's queue, and which pods the copy takes meanwhile.
//!
//! A Job starts without a ticket only if the owner has reserved its capacity, or if it has precedence.

use std::collections::{BTreeMap, BTreeSet};

use krake_driver::{Observed, Width, Workload};
use krake_model::Timestamp;
use krake_model::continuity::UnreadyState;
use krake_model::jobs::JobState;
use krake_workload::jobs::peers::{narrowed, takes_turns};
use krake_workload::jobs::{JobKind, JobView, comes_to_rest};
use krake_workload::{digest, title};
use serde_json::Value;

use super::rollouts::{OF_ROLLOUT_MAX, Rollouts, has_duration};
use krake_model::application::Assignment;

/// What a site remembers of the Jobs of one copy. It is lost with the process.
#[derive(Debug, Default)]
pub struct Turns {
    /// The Jobs that its rollouts may need.
    pub rollouts: Rollouts,
    /// The pods that its Jobs have at the backend, by their titles.
    pub widths: BTreeMap<String, Width>,
    /// How many Jobs of its namespace's other applications run with precedence.
    pub first_of_others: usize,
    /// The pods that its owner has reserved for each Job which has not started yet.
    granted: BTreeMap<String, u64>,
    /// The digests of the Jobs that have ended, and the titles of those that have failed.
    ended: BTreeSet<String>,
    /// The titles of the Jobs that have lost their precedence.
    queued: BTreeSet<String>,
    /// When each Job was suspended that got no pod, and whether the backend has shown that since.
    pub(super) sent_back: BTreeMap<String, (Timestamp, bool)>,
}

impl Turns {
    /// Notes a copy that does not exist yet, and what its owner has reserved. `is_within_power` says
    /// whether the site's limit could take all pods of a Job.
    pub fn arrive(&mut self, promise: Option<&Workload>, is_within_power: impl Fn(&Value) -> bool) {
        let all = promise.map_or(&[][..], |promise| &promise.components);
        let in_turn = all.iter().filter(|job| takes_turns(job, all)).count();
        let is_whole = promise.is_some_and(|promise| promise.at_once.is_none());
        let granted = all.iter().filter_map(|job| {
            let width = JobView::in_queue(job)?.width();
            let pods = match takes_turns(job, all) {
                true if !is_whole && in_turn > 1 => 0,
                true if !is_whole || !is_within_power(job) => width.min(1),
                _ => width,
            };
            (pods > 0).then(|| (title(job), pods))
        });
        (self.granted, self.widths, self.ended) =
            (granted.collect(), BTreeMap::new(), BTreeSet::new());
    }

    /// Notes a copy that exists. A grant ends with its promise, or with the Job's start.
    pub fn observe(&mut self, observed: &Observed, is_promised: bool) {
        let failed = observed
            .unready
            .iter()
            .filter(|one| one.state == UnreadyState::Failed);
        self.ended = failed
            .map(|one| &one.name)
            .chain(&observed.completed)
            .cloned()
            .collect();
        self.widths.clone_from(&observed.widths);
        let has_started =
            |job: &String| observed.widths.get(job).is_some_and(|width| width.now > 0);
        self.granted
            .retain(|job, _| is_promised && !has_started(job));
        self.sent_back.retain(|name, (_, has_waited)| {
            let mut jobs = observed.jobs.iter();
            let waits = jobs.any(|job| job.name == *name && job.state == JobState::Waiting);
            *has_waited |= waits;
            waits || !*has_waited
        });
    }

    /// Lets the Job with this name wait behind all others of its namespace, until it starts again.
    pub fn send_back(&mut self, job: &str, now: Timestamp) {
        self.sent_back.insert(job.to_owned(), (now, false));
    }

    /// Whether a Job has ended at the backend.
    pub fn has_ended(&self, job: &Value) -> bool {
        !self.ended.is_empty()
            && (self.ended.contains(&title(job)) || self.ended.contains(&digest(job)))
    }

    /// The pods that a Job may have now.
    pub(super) fn pods(&self, job: &Value) -> u64 {
        self.widths.get(&title(job)).map_or(0, |width| width.now)
    }

    /// The Jobs that have precedence, and the others that the site may hold.
    fn by_precedence<'a>(&self, assignment: &'a Assignment) -> [Vec<(&'a Value, JobView<'a>)>; 2] {
        let (all, is_plain) = (&assignment.manifests, assignment.app.is_plain());
        let is_hook =
            |one: &Value| JobView::in_queue(one).is_some_and(|job| job.settings().is_hook());
        let keeps_running = |one: &Value| !comes_to_rest(one) && JobView::in_queue(one).is_none();
        // With workloads or hooks, each revision of an Application is a rollout.
        let is_rollout = !is_plain && all.iter().any(|one| keeps_running(one) || is_hook(one));
        let jobs = all
            .iter()
            .filter_map(|one| Some((one, JobView::in_queue(one)?)));
        // The driver runs the hooks of an Application one after the other.
        let jobs =
            jobs.filter(|(one, job)| !job.is_suspended_by_user() && (is_plain || !is_hook(one)));
        let (mut first, mut held): (Vec<_>, Vec<_>) = jobs.partition(|(one, job)| {
            let is_batch = has_duration(one)
                || job.settings().timing().is_some()
                || job.kind.is_custom()
                || job.is_queued();
            let goes_first = is_hook(one)
                || job.is_interactive()
                || self.rollouts.has(one)
                || is_rollout && !is_batch;
            goes_first
                && !assignment.app.is_job()
                && job.settings().require().is_empty()
                && !self.has_ended(one)
                && !self.queued.contains(&title(one))
        });
        first.sort_by_key(|(one, _)| self.pods(one) == 0);
        let left = OF_ROLLOUT_MAX.saturating_sub(self.first_of_others);
        held.extend(first.drain(left.min(first.len())..));
        [first, held]
    }

    /// The titles of the Jobs that have precedence and no pods yet, from the last one to the first.
    /// Forgets the Jobs that the assignment no longer has.
    pub fn about_to_go_first(&mut self, assignment: &Assignment) -> Vec<String> {
        let all = &assignment.manifests;
        self.queued
            .retain(|job| all.iter().any(|one| title(one) == *job));
        let [mut first, _] = self.by_precedence(assignment);
        first.retain(|(one, _)| self.pods(one) == 0);
        // Helm waits for a hook.
        first.sort_by_key(|(_, job)| !job.settings().is_hook());
        Vec::from_iter(first.into_iter().rev().map(|(one, _)| title(one)))
    }

    /// Takes the precedence from the Job with this title.
    pub fn send_to_queue(&mut self, job: String) {
        self.queued.insert(job);
    }

    /// How many of its Jobs run with precedence.
    pub fn running_first(&self, assignment: &Assignment) -> usize {
        let [first, _] = self.by_precedence(assignment);
        first.iter().filter(|(one, _)| self.pods(one) > 0).count()
    }

    /// The titles of the Jobs that start or resume only with a ticket.
    pub fn held(&self, assignment: &Assignment) -> BTreeSet<String> {
        let [_, held] = self.by_precedence(assignment);
        // Only the owner of a Job that is placed by itself knows that Job's constraints.
        let is_granted = |one: &Value, job: JobView<'_>| {
            self.granted.contains_key(&title(one))
                && (assignment.app.is_job() || job.settings().require().is_empty())
        };
        held.into_iter()
            .filter(|(one, job)| !is_granted(one, *job))
            .map(|(one, _)| title(one))
            .collect()
    }

    /// The pods with which a Job is created, if it may get the others through the queue.
    pub(super) fn first_width(&self, job: &Value, others: &[Value]) -> Option<u64> {
        let view = JobView::job(job)
            .filter(|view| view.width() > 1 && view.is_suspendable() && takes_turns(job, others))?;
        let is_divisible = view.completions_left().is_some() || self.pods(job) > 0;
        self.granted
            .get(&title(job))
            .copied()
            .or(is_divisible.then_some(1))
    }

    /// The manifests that take capacity now, each with the pods that it may have. `open` are those
    /// of the assignment that have not ended.
    pub fn taking(&self, assignment: &Assignment, open: Vec<Value>) -> Vec<Value> {
        let (held, all) = (self.held(assignment), &assignment.manifests);
        let taking = open.into_iter().filter_map(|mut one| {
            let Some(job) = JobView::in_queue(&one).or(JobView::of(&one)) else {
                return Some(one);
            };
            let width = self.widths.get(&title(&one)).copied().unwrap_or_default();
            if job.kind == JobKind::CronJob {
                if width.now > job.width() && job.width() > 0 {
                    let runs = &mut one["spec"]["jobTemplate"]["spec"];
                    (runs["parallelism"], runs["completions"]) =
                        (width.now.into(), width.now.into());
                }
                Some(one)
            } else if width.now > 0 {
                Some(narrowed(&one, width.now.min(width.useful)))
            } else if held.contains(&title(&one)) && !(job.lingers() && self.has_ended(&one)) {
                None
            } else {
                Some(narrowed(
                    &one,
                    self.first_width(&one, all).unwrap_or(u64::MAX),
                ))
            }
        });
        taking.collect()
    }
}

#[cfg(test)]
mod tests {
    use krake_model::application::CopyRole;
    use krake_model::keys::OBJECT;
    use krake_model::plain::APP;
    use krake_workload::hooks::HOOK;
    use krake_workload::jobs::QUEUE_NAME;
    use serde_json::json;

    use super::*;
    use crate::testing::{ready, records, run};

    fn job(name: &str, pods: u64) -> Value {
        json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": name, "annotations": {OBJECT: name}},
            "spec": {"parallelism": pods, "completions": pods, "template": {"spec": {}}}})
    }

    fn assigned(manifests: &[Value]) -> Assignment {
        let mut assignment = run(&records(CopyRole::Active, manifests), None).assignment;
        assignment.app.name = APP.to_owned();
        assignment
    }

    #[test]
    fn four_hooks_go_first_at_once_and_the_label_of_kueue_does_not() {
        let mut all = Vec::from_iter(["a", "b", "c", "d", "e"].map(|name| job(name, 1)));
        all.iter_mut()
            .for_each(|job| job["metadata"]["annotations"][HOOK] = "test".into());
        all.push(job("queued", 1));
        (
            all[5]["metadata"]["labels"][QUEUE_NAME],
            all[5]["spec"]["suspend"],
        ) = ("lab".into(), true.into());
        let (assignment, mut turns) = (assigned(&all), Turns::default());
        assert_eq!(
            Vec::from_iter(turns.held(&assignment)),
            ["Job/e", "Job/queued"]
        );
        turns.observe(
            &Observed {
                completed: [digest(&all[0])].into(),
                ..ready()
            },
            false,
        );
        assert!(!turns.held(&assignment).contains("Job/e"));
        turns.first_of_others = 1;
        assert!(turns.held(&assignment).contains("Job/e"));
    }

    #[test]
    fn all_work_of_an_application_waits_but_the_jobs_and_pods_of_a_rollout() {
        let one = |api: &str, kind: &str, name: &str, spec: Value| json!({"apiVersion": api, "kind": kind, "metadata": {"name": name}, "spec": spec});
        let mut all = vec![
            one("batch/v1", "Job", "queued", json!({})),
            one("batch/v1", "Job", "a", json!({})),
            one("v1", "Pod", "a", json!({"restartPolicy": "Never"})),
            one("jobset.x-k8s.io/v1alpha2", "JobSet", "a", json!({})),
        ];
        all[0]["metadata"]["labels"][QUEUE_NAME] = "lab".into();
        let held = |all: &[Value]| {
            let assignment = run(&records(CopyRole::Active, all), None).assignment;
            Vec::from_iter(Turns::default().held(&assignment))
        };
        assert_eq!(held(&all).len(), 4);
        all.push(one("v1", "Pod", "server", json!({})));
        assert_eq!(held(&all), [title(&all[0]), title(&all[3])]);
    }

    #[test]
    fn a_copy_takes_the_pods_that_were_reserved_or_have_had_their_turn() {
        let assignment = assigned(&[job("wide", 8)]);
        let pods = |turns: &Turns| {
            let taking = turns.taking(&assignment, assignment.manifests.clone());
            taking.first().map(|job| JobView::of(job).unwrap().width())
        };
        let mut promise = Workload::new(
            assignment.uid,
            assignment.app.clone(),
            assignment.manifests.clone(),
        );
        let mut turns = Turns::default();
        assert_eq!(pods(&turns), None);
        turns.arrive(Some(&promise), |_| true);
        assert_eq!(pods(&turns), Some(8));
        turns.arrive(Some(&promise), |_| false);
        assert_eq!(pods(&turns), Some(1));
        promise.at_once = Some(krake_model::Resources::ZERO);
        turns.arrive(Some(&promise), |_| true);
        assert_eq!(pods(&turns), Some(1));
        let with = |now| Observed {
            widths: [("Job/wide".to_owned(), Width { now, useful: 3 })].into(),
            ..ready()
        };
        turns.observe(&with(5), true);
        assert_eq!(pods(&turns), Some(3));
        turns.observe(&with(0), true);
        assert_eq!(pods(&turns), None, "a Job that was stopped needs a ticket");
    }
}

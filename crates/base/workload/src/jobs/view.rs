//! The one reader of all kinds of Jobs, in manifests and in clusters.
//!
//! A view borrows the JSON and cannot be serialised, because digests and seals are hashes of that.

use std::time::Duration;

use krake_model::Viewed as _;
use krake_model::jobs::JobKind;
use krake_model::keys::PLACED;
use krake_model::keys::REQUIRE;
use krake_model::keys::SPLIT;
use krake_model::keys::{
    DURATION, PREEMPTIBLE, PRIORITY, RUN_ONCE, STOPPED, WAITING, WITH_NAMESPACE,
};
use serde_json::{Value, json};

use super::Timing;
use super::indexes::Indexes;
use super::templates;
use crate::annotations::{Read, flag, number, time};
use crate::hooks::HOOK;
use crate::pods::Pods;
use crate::shipped::is_shipped;
use crate::{Unreadable, list};

/// A RayJob whose cluster outlasts its end by more than this counts until it is deleted.
const SHUTDOWN_SECONDS_MAX: u64 = 600;

/// The label of a Job that Kueue admits at its site.
pub const QUEUE_NAME: &str = "kueue.x-k8s.io/queue-name";

/// The most constraints of one Job.
pub const REQUIRE_MAX: usize = 8;

/// Where a kind has what. Places are JSON pointers.
struct Row {
    /// The Job that runs, or its template.
    run: &'static str,
    /// The field of that Job which suspends it.
    suspend: Option<&'static str>,
    /// The time after its end at which it is deleted.
    ttl: Option<&'static str>,
    /// The condition that says that it has succeeded, if it has one.
    success: &'static str,
}

const fn row(kind: JobKind) -> Row {
    let job = Row {
        run: "",
        suspend: Some("/spec/suspend"),
        ttl: Some("/spec/ttlSecondsAfterFinished"),
        success: "Complete",
    };
    match kind {
        JobKind::Job => job,
        JobKind::CronJob => Row {
            run: "/spec/jobTemplate",
            ttl: None,
            ..job
        },
        JobKind::Pod => Row {
            suspend: None,
            ttl: None,
            ..job
        },
        JobKind::JobSet => Row {
            success: "Completed",
            ..job
        },
        // Its field of that name delays the end of its cluster.
        JobKind::RayJob => Row { ttl: None, ..job },
        JobKind::PyTorchJob => Row {
            suspend: Some("/spec/runPolicy/suspend"),
            ttl: Some("/spec/runPolicy/ttlSecondsAfterFinished"),
            success: "Succeeded",
            ..job
        },
    }
}

/// Who has suspended a Job, or the runs of a CronJob. Only that party resumes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Suspension {
    /// Its user.
    User,
    /// The queue of its site.
    Kueue,
    /// The end of its lease.
    Lease,
    /// Its site's node, for a better hour or for a power limit.
    Site,
}

/// How a Job has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JobEnd<'a> {
    /// It has completed.
    Succeeded,
    /// It has failed permanently, with the message of its controller.
    Failed(Option<&'a str>),
}

impl<'a> JobEnd<'a> {
    /// Reads the `status` of a Job.
    pub fn in_status(status: &'a Value) -> Option<Self> {
        Self::of(JobKind::Job, status)
    }

    fn of(kind: JobKind, status: &'a Value) -> Option<Self> {
        let holds = |kind: &str| {
            let mut conditions = list(status, "conditions").iter();
            conditions.find(|condition| condition["type"] == kind && condition["status"] == "True")
        };
        let word = match kind {
            JobKind::Pod => &status["phase"],
            JobKind::RayJob if krake_model::jobs::is_aborted(status) => {
                return Some(Self::Failed(status["message"].as_str()));
            }
            JobKind::RayJob => &status["jobDeploymentStatus"],
            _ => {
                let failed = holds("Failed").map(|failed| Self::Failed(failed["message"].as_str()));
                return failed.or_else(|| holds(row(kind).success).map(|_| Self::Succeeded));
            }
        };
        match word.as_str()? {
            "Succeeded" | "Complete" => Some(Self::Succeeded),
            "Failed" | "ValidationFailed" => Some(Self::Failed(status["message"].as_str())),
            _ => None,
        }
    }

    /// The least status of a kind that shows this end.
    pub fn status(self, kind: JobKind, now: &str) -> Value {
        let (has_failed, why) = match self {
            Self::Succeeded => (false, None),
            Self::Failed(why) => (true, why),
        };
        let word = |success| if has_failed { "Failed" } else { success };
        let mut status = match kind {
            JobKind::Pod => json!({"phase": word("Succeeded")}),
            JobKind::RayJob => json!({"jobDeploymentStatus": word("Complete")}),
            _ => {
                return json!({"conditions": [{"type": word(row(kind).success), "status": "True",
                    "reason": "Recorded", "message": why.unwrap_or_default(), "lastTransitionTime": now}]});
            }
        };
        status["message"] = why.unwrap_or_default().into();
        status
    }
}

/// The annotations of a Job. An unreadable one has no effect on a Job that runs.
#[derive(Clone, Copy, Debug)]
pub struct JobSettings<'a>(&'a Value);

impl<'a> JobSettings<'a> {
    /// Those of any object. An Application has a priority, too.
    pub const fn of(object: &'a Value) -> Self {
        Self(object)
    }

    /// Its priority within its namespace. Higher ones start first.
    pub fn priority(self) -> Option<i64> {
        number(self.0, PRIORITY).ok()?
    }

    /// Whether it may be stopped and queued again.
    pub fn is_preemptible(self) -> bool {
        flag(self.0, PREEMPTIBLE) == Ok(Some(true))
    }

    /// Whether it has to run at the site of its namespace.
    pub fn is_with_namespace(self) -> bool {
        flag(self.0, WITH_NAMESPACE) == Ok(Some(true))
    }

    /// Whether its user allows or forbids that it runs at several sites.
    pub fn split(self) -> Option<bool> {
        flag(self.0, SPLIT).ok()?
    }

    /// The constraints that it adds to those of its namespace.
    pub fn require(self) -> Vec<&'a str> {
        let mut is_in_list = false;
        let text = self.0.view().annotation(REQUIRE).unwrap_or_default();
        let parts = text.split(|letter| {
            is_in_list = letter == '(' || is_in_list && letter != ')';
            matches!(letter, ',' | ';' | '\n') && !is_in_list
        });
        parts
            .map(str::trim)
            .filter(|part| !part.is_empty())
            .collect()
    }

    /// Whether it is one of Helm's hooks.
    pub fn is_hook(self) -> bool {
        self.0.view().has(HOOK)
    }

    /// How long it runs, by its user's estimate.
    ///
    /// # Errors
    /// When that is no duration.
    pub fn duration(self) -> Read<Duration> {
        time(self.0, DURATION)
    }

    /// How long it may wait for a better hour. A hook never waits.
    pub fn timing(self) -> Option<Timing> {
        Timing::in_annotations(self.0)
            .ok()?
            .filter(|_| !self.is_hook())
    }
}

/// An object of one of the kinds of Jobs.
#[derive(Clone, Copy, Debug)]
pub struct JobView<'a> {
    /// Its kind.
    pub kind: JobKind,
    object: &'a Value,
    /// Whether it is read from a site's cluster. Only there do the marks of a site count.
    is_live: bool,
}

impl<'a> JobView<'a> {
    /// Reads a manifest or a plain object. `None` if it is of another kind. A Pod is a Job only if
    /// admission has noted that, so older Pods and those of Applications keep their rules.
    pub fn of(object: &'a Value) -> Option<Self> {
        Self::new(JobKind::of(object)?, object, false)
    }

    /// The same for an object of a site's cluster that has this `apiVersion` and this kind.
    pub fn at_site(api_version: &str, kind: &str, object: &'a Value) -> Option<Self> {
        Self::new(JobKind::named(api_version, kind)?, object, true)
    }

    fn new(kind: JobKind, object: &'a Value, is_live: bool) -> Option<Self> {
        (kind != JobKind::Pod || object.view().has(PLACED)).then_some(Self {
            kind,
            object,
            is_live,
        })
    }

    /// The same without CronJobs.
    pub fn job(object: &'a Value) -> Option<Self> {
        Self::of(object).filter(|job| job.kind != JobKind::CronJob)
    }

    /// Reads a manifest that passes the queue of its site: a Job, or a Pod of an Application that
    /// does not always restart.
    pub fn in_queue(manifest: &'a Value) -> Option<Self> {
        let has_end = matches!(
            manifest["spec"]["restartPolicy"].as_str(),
            Some("Never" | "OnFailure")
        );
        let pod = Self {
            kind: JobKind::Pod,
            object: manifest,
            is_live: false,
        };
        Self::job(manifest)
            .or((has_end && pod.kind.is(manifest) && !is_shipped(manifest)).then_some(pod))
    }

    /// Reads an object of a site's cluster. The items of a list do not name their kind.
    pub const fn live(kind: JobKind, object: &'a Value) -> Self {
        Self {
            kind,
            object,
            is_live: true,
        }
    }

    fn run(self) -> &'a Value {
        (self.object.pointer(row(self.kind).run)).unwrap_or(&Value::Null)
    }

    /// Its name.
    pub fn name(self) -> &'a str {
        self.object.view().name()
    }

    /// What statuses and answers call it.
    pub fn label(self) -> String {
        self.kind.label(self.name())
    }

    /// Its annotations.
    pub const fn settings(self) -> JobSettings<'a> {
        JobSettings(self.object)
    }

    /// Whether it must not run again at another site once it has completed.
    pub fn is_run_once(self) -> bool {
        self.kind == JobKind::Job && flag(self.object, RUN_ONCE) == Ok(Some(true))
    }

    /// Whether Kueue decides when its pods exist.
    pub fn is_queued(self) -> bool {
        self.run().view().label(QUEUE_NAME).is_some()
    }

    /// Who has suspended it. For a CronJob, this is about the template of its runs.
    pub fn suspension(self) -> Option<Suspension> {
        let run = self.run();
        let marks = self.is_live.then(|| &run["metadata"]);
        let marks = marks.unwrap_or(&Value::Null);
        let suspend = row(self.kind).suspend.and_then(|at| run.pointer(at));
        let waits = marks["labels"][WAITING] == "true";
        if suspend.is_none_or(|it| *it != true) {
            // That field belongs to Kueue, so the site holds such a run with a `parallelism` of 0.
            (waits && self.is_queued()).then_some(Suspension::Site)
        } else if !marks["annotations"][STOPPED].is_null() {
            Some(Suspension::Lease)
        } else if waits {
            Some(Suspension::Site)
        } else if self.is_queued() {
            Some(Suspension::Kueue)
        } else {
            Some(Suspension::User)
        }
    }

    /// Whether its user has suspended it. Krake never resumes it then.
    pub fn is_suspended_by_user(self) -> bool {
        self.suspension() == Some(Suspension::User)
    }

    /// Whether it is a CronJob that creates no runs.
    pub fn is_paused(self) -> bool {
        self.kind == JobKind::CronJob && self.object["spec"]["suspend"] == true
    }

    /// How it has ended. A CronJob never does.
    pub fn end(self) -> Option<JobEnd<'a>> {
        JobEnd::of(self.kind, &self.object["status"])
    }

    /// Whether its status shows a pod at work.
    pub fn is_at_work(self) -> bool {
        let status = &self.object["status"];
        let is_ready = |part: &Value| part["ready"].as_u64() > Some(0);
        match self.kind {
            JobKind::Job | JobKind::CronJob => is_ready(status),
            JobKind::Pod => status["phase"] == "Running",
            JobKind::JobSet => list(status, "replicatedJobsStatus").iter().any(is_ready),
            JobKind::RayJob => matches!(
                status["jobDeploymentStatus"].as_str(),
                Some("Running" | "Waiting")
            ),
            JobKind::PyTorchJob => self.object.view().holds("Running"),
        }
    }

    /// Whether it is a plain Pod that fails where a Job would start over.
    pub fn starts_once(self) -> bool {
        self.kind == JobKind::Pod
            && self.object["spec"]["restartPolicy"] == "Never"
            && self.object.view().has(PLACED)
    }

    /// Whether it is a Pod that a user attaches to.
    pub fn is_interactive(self) -> bool {
        let mut containers = list(&self.object["spec"], "containers").iter();
        containers.any(|container| container["stdin"] == true)
    }

    /// Whether its pods outlast its end, so that it counts until it is deleted.
    pub fn lingers(self) -> bool {
        let spec = &self.object["spec"];
        let is_soon = |seconds: &Value| seconds.as_u64() <= Some(SHUTDOWN_SECONDS_MAX);
        let goes = |(legacy, end): (&str, &str)| {
            let rules = list(&spec["deletionStrategy"], "deletionRules").iter();
            let rules = rules.filter(|rule| {
                rule["condition"]["jobStatus"] == end && is_soon(&rule["condition"]["ttlSeconds"])
            });
            let mut rules = rules.chain([&spec["deletionStrategy"][legacy]]);
            rules.any(|rule| {
                matches!(
                    rule["policy"].as_str(),
                    Some("DeleteCluster" | "DeleteSelf")
                )
            })
        };
        self.kind == JobKind::RayJob
            && spec["rayClusterSpec"].is_object()
            && (spec["shutdownAfterJobFinishes"] != true
                || !is_soon(&spec["ttlSecondsAfterFinished"]))
            && ![("onSuccess", "SUCCEEDED"), ("onFailure", "FAILED")]
                .into_iter()
                .all(goes)
    }

    /// Whether a site holds it by suspending it. It holds all others by not creating them.
    pub fn is_suspendable(self) -> bool {
        matches!(self.kind, JobKind::Job | JobKind::CronJob) && !self.is_queued()
    }

    /// The field that suspends it, as a JSON pointer.
    pub const fn suspend_field(self) -> Option<&'static str> {
        row(self.kind).suspend
    }

    /// The field with the seconds from its end until its deletion, as a JSON pointer.
    pub const fn ttl_field(self) -> Option<&'static str> {
        row(self.kind).ttl
    }

    /// How many more pods have to succeed or to fail for good. `None` if it does not say that.
    pub fn completions_left(self) -> Option<u64> {
        let all = self.object["spec"]["completions"].as_u64()?;
        let status = &self.object["status"];
        let open = all.saturating_sub(Indexes::of(&status["failedIndexes"]).len());
        Some(open.saturating_sub(status["succeeded"].as_u64().unwrap_or(0)))
    }

    /// The number of all its pods.
    pub fn width(self) -> u64 {
        let all = self.pods().unwrap_or_default().into_iter();
        all.fold(0, |sum, pods| sum.saturating_add(pods.count))
    }

    /// Its pods, at their maximum. A Job never has more than it has to complete, and none while its
    /// user suspends it.
    ///
    /// # Errors
    /// When their number is invalid.
    pub fn pods(self) -> Result<Vec<Pods<'a>>, Unreadable> {
        let (object, run) = (self.object, row(self.kind).run);
        let mut all = match self.kind {
            JobKind::Job | JobKind::CronJob => Vec::from_iter(templates::of_job(object, run)?),
            JobKind::Pod => Vec::from_iter(Pods::at(object, "", 1)),
            JobKind::JobSet => templates::of_job_set(object)?,
            JobKind::RayJob => templates::of_ray_job(object)?,
            JobKind::PyTorchJob => templates::of_training(object)?,
        };
        if self.is_suspended_by_user() || self.is_paused() {
            all.iter_mut().for_each(|pods| pods.count = 0);
        }
        Ok(all)
    }
}

#[cfg(test)]
mod tests {

    use super::Suspension::*;
    use super::*;

    fn job(metadata: &Value, suspend: bool) -> Value {
        json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": metadata,
            "spec": {"suspend": suspend, "parallelism": 3, "template": {"spec": {}}}})
    }

    #[test]
    fn a_job_and_the_runs_of_a_cron_job_are_suspended_by_the_same_rules() {
        let stopped = json!({STOPPED: "running"});
        for (metadata, written, live) in [
            (json!({}), User, User),
            (json!({"labels": {QUEUE_NAME: "lab"}}), Kueue, Kueue),
            (json!({"labels": {WAITING: "true"}}), User, Site),
            (
                json!({"labels": {WAITING: "true", QUEUE_NAME: "lab"}}),
                Kueue,
                Site,
            ),
            (
                json!({"labels": {WAITING: "true"}, "annotations": stopped}),
                User,
                Lease,
            ),
        ] {
            for suspend in [true, false] {
                let job = job(&metadata, suspend);
                let cron = json!({"apiVersion": "batch/v1", "kind": "CronJob",
                    "spec": {"jobTemplate": job}});
                for object in [&job, &cron] {
                    let view = JobView::of(object).unwrap();
                    assert_eq!(view.suspension(), suspend.then_some(written));
                    let in_cluster = JobView::live(view.kind, object).suspension();
                    // The site holds a run for Kueue without that field.
                    let is_held = suspend || (written, live) == (Kueue, Site);
                    assert_eq!(in_cluster, is_held.then_some(live));
                    let pods = if suspend && written == User { 0 } else { 3 };
                    assert_eq!(view.width(), pods);
                }
            }
        }
    }

    #[test]
    fn a_custom_kind_that_is_called_job_is_none() {
        let mut job = job(&json!({}), false);
        assert!(JobKind::Job.is(&job) && !JobKind::CronJob.is(&job));
        job["apiVersion"] = "batch.volcano.sh/v1alpha1".into();
        assert!(JobView::of(&job).is_none());
    }

    #[test]
    fn only_a_true_condition_ends_a_job() {
        for (kind, status, end) in [
            ("Complete", "True", Some(JobEnd::Succeeded)),
            ("Failed", "True", Some(JobEnd::Failed(Some("why")))),
            ("Failed", "False", None),
            ("FailureTarget", "True", None),
        ] {
            let status =
                json!({"conditions": [{"type": kind, "status": status, "message": "why"}]});
            assert_eq!(JobEnd::in_status(&status), end);
        }
    }

    #[test]
    fn a_stored_priority_counts_even_if_admission_would_refuse_it() {
        for (text, priority, is_admitted) in [
            ("-3", Some(-3), true),
            ("3000000000", Some(3_000_000_000), false),
            ("high", None, false),
        ] {
            let job = job(&json!({"annotations": {PRIORITY: text}}), false);
            assert_eq!(JobSettings::of(&job).priority(), priority);
            assert_eq!(crate::annotations::check(&job).is_ok(), is_admitted);
        }
    }
}

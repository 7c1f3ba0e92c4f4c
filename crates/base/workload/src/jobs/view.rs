//! The one reader of Jobs and CronJobs, in manifests and in clusters.
//!
//! A view borrows the JSON and cannot be serialised, because digests and seals are hashes of that.

use std::time::Duration;

use krake_model::Viewed as _;
use krake_model::keys::{
    DURATION, PREEMPTIBLE, PRIORITY, RUN_ONCE, STOPPED, WAITING, WITH_NAMESPACE,
};
use serde_json::Value;

use super::Timing;
use crate::annotations::{Read, flag, number, time};
use crate::hooks::HOOK;
use crate::pods::{Pods, count};
use crate::{Unreadable, list};

/// The label of a Job that Kueue admits at its site.
pub const QUEUE_NAME: &str = "kueue.x-k8s.io/queue-name";

/// A kind of Job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JobKind {
    /// It runs once.
    Job,
    /// It creates a Job for each run.
    CronJob,
}

/// Where a kind has what. Places are JSON pointers.
struct Row {
    api_version: &'static str,
    name: &'static str,
    /// The Job that runs, or its template.
    run: &'static str,
    /// The template of the pods.
    pods: &'static str,
}

impl JobKind {
    const ALL: [Self; 2] = [Self::Job, Self::CronJob];

    const fn row(self) -> Row {
        match self {
            Self::Job => Row {
                api_version: "batch/v1",
                name: "Job",
                run: "",
                pods: "/spec/template",
            },
            Self::CronJob => Row {
                api_version: "batch/v1",
                name: "CronJob",
                run: "/spec/jobTemplate",
                pods: "/spec/jobTemplate/spec/template",
            },
        }
    }

    /// The kind with this name. Other API groups have kinds that are called `Job`, too.
    pub fn named(api_version: &str, name: &str) -> Option<Self> {
        let mut all = Self::ALL.into_iter();
        all.find(|kind| (kind.row().name, kind.row().api_version) == (name, api_version))
    }

    /// Its name, such as `Job`.
    pub const fn name(self) -> &'static str {
        self.row().name
    }

    /// Whether an object is of this kind.
    pub fn is(self, object: &Value) -> bool {
        JobView::of(object).is_some_and(|job| job.kind == self)
    }

    /// The title of an object of this kind, such as `Job/train`.
    pub fn title(self, name: &str) -> String {
        format!("{}/{name}", self.row().name)
    }

    /// The name in a title, if that is of this kind.
    pub fn name_in(self, title: &str) -> Option<&str> {
        title.strip_prefix(self.row().name)?.strip_prefix('/')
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
        let holds = |kind: &str| {
            let mut conditions = list(status, "conditions").iter();
            conditions.find(|condition| condition["type"] == kind && condition["status"] == "True")
        };
        let failed = holds("Failed").map(|failed| Self::Failed(failed["message"].as_str()));
        failed.or_else(|| holds("Complete").map(|_| Self::Succeeded))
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

/// A Job or a CronJob.
#[derive(Clone, Copy, Debug)]
pub struct JobView<'a> {
    /// Its kind.
    pub kind: JobKind,
    object: &'a Value,
    /// Whether it is read from a site's cluster. Only there do the marks of a site count.
    is_live: bool,
}

impl<'a> JobView<'a> {
    /// Reads a manifest or a plain object. `None` if it is of another kind.
    pub fn of(object: &'a Value) -> Option<Self> {
        let kind = JobKind::named(object["apiVersion"].as_str()?, object["kind"].as_str()?)?;
        Some(Self {
            kind,
            object,
            is_live: false,
        })
    }

    /// The same without CronJobs.
    pub fn job(object: &'a Value) -> Option<Self> {
        Self::of(object).filter(|job| job.kind == JobKind::Job)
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
        (self.object.pointer(self.kind.row().run)).unwrap_or(&Value::Null)
    }

    /// Its name.
    pub fn name(self) -> &'a str {
        self.object.view().name()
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
        let marks = Some(&run["metadata"]).filter(|_| self.is_live);
        let marks = marks.unwrap_or(&Value::Null);
        if run["spec"]["suspend"] != true {
            None
        } else if !marks["annotations"][STOPPED].is_null() {
            Some(Suspension::Lease)
        } else if marks["labels"][WAITING] == "true" {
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
        JobEnd::in_status(&self.object["status"])
    }

    /// Its pods. A Job never has more than it has to complete, and none while its user suspends it.
    ///
    /// # Errors
    /// When their number is invalid.
    pub fn pods(self) -> Result<Option<Pods<'a>>, Unreadable> {
        let Row { run, pods, .. } = self.kind.row();
        let field = |name: &str| count(self.object, &format!("{run}/spec/{name}"));
        let most = field("parallelism")?.unwrap_or(1);
        let count = most.min(field("completions")?.unwrap_or(u64::MAX));
        let is_off = self.is_suspended_by_user() || self.is_paused();
        let pods = Pods::at(self.object, pods, if is_off { 0 } else { count });
        Ok(pods.map(|pods| Pods {
            in_turn: (pods.template["spec"]["subdomain"].as_str()).is_none_or(str::is_empty),
            ..pods
        }))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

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
                    assert_eq!(in_cluster, suspend.then_some(live));
                    let pods = if suspend && written == User { 0 } else { 3 };
                    assert_eq!(view.pods().unwrap().unwrap().count, pods);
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

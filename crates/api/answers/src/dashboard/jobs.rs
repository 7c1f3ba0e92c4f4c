//! Plain Jobs: their numbers for each namespace and site, and the answers of `/v1/jobs`.

use std::collections::BTreeMap;

use itertools::Itertools as _;
use krake_model::Viewed as _;
use krake_model::jobs::{JobKind, JobStatus};
use krake_model::keys::{PLACED, SITE, SITES};
use krake_model::plain::app_of_job;
use krake_workload::jobs::parts::is_part;
use krake_workload::jobs::{JobView, Progress};
use serde::{Deserialize as _, Serialize};
use serde_json::Value;

use super::event::JobCounts;
use super::field;
use super::scope::Scope;
use crate::decisions::{JobWhy, progress_of};
use crate::failures::pods_query;
use crate::health::{Health, HealthState};

/// What is counted and listed of a stored Job.
pub struct StoredJob {
    namespace: String,
    kind: JobKind,
    progress: Progress,
    row: JobRow,
}

/// A plain Job in the answer of `/v1/jobs/NAMESPACE`.
#[derive(Clone, Serialize)]
#[serde(rename_all = "camelCase")]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct JobRow {
    /// Its name. Work of another kind has that kind before it, as in `Pod/train`.
    name: String,
    /// `Waiting`, `Running`, `Suspended`, `Succeeded` or `Failed`.
    state: &'static str,
    /// Where it runs, or has run. Null for a split Job.
    site: Option<String>,
    /// All sites at which it runs, or has run.
    sites: Vec<String>,
    /// Whether it is an array whose parts are placed by themselves.
    split: bool,
    created_at: String,
}

/// The answer of `/v1/jobs/NAMESPACE/NAME`.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct JobDetails {
    row: JobRow,
    /// What `krakectl why` says about it.
    pub why: JobWhy,
    /// What is wrong with the Application that runs it, or that waits ahead of it.
    trouble: Option<String>,
    /// Why its site was chosen, while it has an Application of its own.
    choice: Option<String>,
    /// Its hours, if it may wait.
    plan: Option<JobStatus>,
    /// The weights of the metrics by which those hours are chosen.
    weights: BTreeMap<String, f64>,
    /// The query that lists the pods with its output.
    pods: String,
    /// Whether each of those pods has an index.
    indexed: bool,
}

impl StoredJob {
    /// Reads a plain object. `None` if it does not run once, or is only a part of an array.
    pub fn of(job: &Value) -> Option<Self> {
        let own = job.view();
        let view = JobView::job(job).filter(|_| !is_part(job))?;
        let split = own.annotation(PLACED) == Some("split");
        let progress = progress_of(job);
        let noted = [SITES, SITE]
            .into_iter()
            .filter_map(|key| own.annotation(key));
        let sites = noted.flat_map(|sites| sites.split(',')).unique();
        Some(Self {
            namespace: own.namespace().to_owned(),
            kind: view.kind,
            progress,
            row: JobRow {
                name: view.label(),
                state: progress.word(),
                site: own.annotation(SITE).filter(|_| !split).map(str::to_owned),
                sites: sites.map(str::to_owned).collect(),
                split,
                created_at: field(&job["metadata"]["creationTimestamp"]),
            },
        })
    }

    /// Its row, if it is of this namespace and of one of these kinds.
    pub fn row_in(&self, namespace: &str, kinds: &[JobKind]) -> Option<&JobRow> {
        (self.namespace == namespace && kinds.contains(&self.kind)).then_some(&self.row)
    }

    /// The number that it is part of.
    const fn counter<'a>(&self, counts: &'a mut JobCounts) -> &'a mut usize {
        match self.progress {
            Progress::Succeeded => &mut counts.succeeded,
            Progress::Failed => &mut counts.failed,
            Progress::Running => &mut counts.running,
            Progress::Waiting | Progress::Suspended => &mut counts.waiting,
        }
    }
}

impl JobDetails {
    /// `application` and `placement` are the Job's own, or else those of its namespace. `health` is
    /// that of the Application that tells more than `why`.
    pub fn of(
        job: &Value,
        why: JobWhy,
        (application, placement): (&Value, &Value),
        health: Option<Health>,
    ) -> Option<Self> {
        let StoredJob { namespace, row, .. } = StoredJob::of(job)?;
        let is_own = application.view().name() == app_of_job(&namespace, &row.name).name;
        let decision = &placement["status"]["decision"];
        let choice = decision["reason"].as_str();
        let choice = choice.filter(|_| is_own && !decision["chosen"].is_null());
        let mut plans = krake_workload::list(&application["status"], "jobs").iter();
        let plan = plans.find(|plan| plan["name"] == *row.name);
        let is_bad = |health: &Health| health.state <= HealthState::Degraded;
        Some(Self {
            why,
            trouble: health.filter(is_bad).and_then(|health| health.cause),
            choice: choice.map(str::to_owned),
            plan: plan.and_then(|plan| JobStatus::deserialize(plan).ok()),
            weights: field(&decision["weights"]),
            pods: pods_query(&row.name),
            indexed: job["spec"]["completionMode"] == "Indexed",
            row,
        })
    }
}

/// Counts Jobs, in the order of their namespaces and sites.
pub(super) fn count<'a>(jobs: impl Iterator<Item = &'a StoredJob>) -> Vec<JobCounts> {
    let mut rows = BTreeMap::new();
    for job in jobs {
        let (namespace, site, split) = (&job.namespace, job.row.site.as_ref(), job.row.split);
        let row = rows
            .entry((namespace, site, split))
            .or_insert_with(|| JobCounts {
                namespace: namespace.clone(),
                site: site.cloned(),
                split,
                ..JobCounts::default()
            });
        *job.counter(row) += 1;
    }
    rows.into_values().collect()
}

/// The rows of the namespaces whose Jobs a user may list.
pub(super) fn visible(rows: &[JobCounts], scope: &Scope) -> Vec<JobCounts> {
    let rows = rows.iter().filter(|row| scope.jobs.has(&row.namespace));
    rows.cloned().collect()
}

#[cfg(test)]
mod tests {
    use krake_access::rbac::Wanted;
    use krake_model::{GroupId, Timestamp};
    use serde_json::{Value, json};

    use super::super::{Cursor, Examined, Model, StoredApp};
    use super::*;
    use crate::health::{self, View};

    fn event(model: &Model, scope: &Scope) -> Value {
        let (cursor, now) = (&mut Cursor::after(""), Timestamp::from_millis(0));
        let event = model.event(scope, Examined::default(), cursor, now);
        serde_json::from_str(event.split_once("data: ").unwrap().1).unwrap()
    }

    #[test]
    fn a_user_sees_the_numbers_of_the_jobs_that_it_may_list() {
        let job = |namespace: &str, site: Option<&str>, status: Value| {
            let metadata = json!({"namespace": namespace, "annotations": {"krake.dev/site": site}});
            StoredJob::of(&json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": metadata, "status": status})).unwrap()
        };
        let has =
            |kind: &str, status: &str| json!({"conditions": [{"type": kind, "status": status}]});
        let jobs = [
            job("lab", None, json!({})),
            job("lab", Some("oslo"), json!({"active": 1, "ready": 0})),
            job("lab", Some("oslo"), has("Failed", "False")),
            job("lab", Some("oslo"), json!({"active": 1, "ready": 1})),
            job("lab", Some("oslo"), has("Complete", "True")),
            job("lab", Some("oslo"), has("Failed", "True")),
            job("shop", Some("oslo"), json!({})),
        ];
        let mut model = Model::new(1);
        model.set_jobs(jobs.iter());
        let in_lab = Wanted::new("list", "batch", "jobs").of("lab", "");
        let scope = Scope::of("ann", &["lab", "shop"], &[], |wanted| *wanted == in_lab);
        let expected = json!([
            {"namespace": "lab", "site": null, "split": false, "waiting": 1, "running": 0, "succeeded": 0, "failed": 0},
            {"namespace": "lab", "site": "oslo", "split": false, "waiting": 2, "running": 1, "succeeded": 1, "failed": 1},
        ]);
        assert_eq!(event(&model, &scope)["jobs"], expected);
    }

    fn array(metadata: &Value) -> Value {
        json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": metadata,
            "spec": {"completionMode": "Indexed"}})
    }

    #[test]
    fn a_split_job_has_no_single_site_and_its_parts_are_no_jobs() {
        let notes = json!({PLACED: "split", SITE: "oslo", SITES: "lund,oslo"});
        let whole = StoredJob::of(&array(&json!({"namespace": "lab", "annotations": notes})));
        assert_eq!(whole.as_ref().unwrap().row.sites, ["lund", "oslo"]);
        let counted = json!(count(whole.iter()));
        assert_eq!(
            (&counted[0]["site"], &counted[0]["split"]),
            (&Value::Null, &json!(true))
        );
        assert!(
            StoredJob::of(&array(
                &json!({"annotations": {krake_model::keys::PART: "0"}})
            ))
            .is_none()
        );
    }

    #[test]
    fn the_details_of_a_job_have_only_its_own_plan_and_choice() {
        let job = array(&json!({"namespace": "lab", "name": "train"}));
        let why = json!({"state": "waits", "site": null, "placed": "", "waits": null});
        let plan = |name: &str| {
            let time = Timestamp::from_millis(0);
            json!({"name": name, "site": name, "state": "Waiting",
                "submitted": time, "start": time, "deadline": time})
        };
        let decision = json!({"reason": "best", "chosen": {}, "weights": {"price": 1.0}});
        let details = |app: &str| {
            let application = json!({"metadata": {"name": app},
                "status": {"jobs": [plan("other"), plan("train")]}});
            let stored = (&application, &json!({"status": {"decision": decision}}));
            json!(JobDetails::of(
                &job,
                JobWhy::deserialize(&why).unwrap(),
                stored,
                None
            ))
        };
        let (own, staying) = (details("job_train"), details("objects"));
        assert_eq!(own["choice"], "best");
        assert_eq!(own["pods"], "labelSelector=job-name%3Dtrain");
        assert_eq!(staying["choice"], Value::Null);
        assert_eq!(staying["plan"]["site"], "train");
        assert_eq!(staying["weights"], json!({"price": 1.0}));
    }

    #[test]
    fn the_application_of_a_job_has_a_finding_and_no_row() {
        let key = krake_model::plain::app_of_job("lab", "a");
        let ready = json!({"type": "Ready", "status": "False", "reason": "Unplaceable",
            "message": "no", "lastTransitionTime": "1970-01-01T00:00:00Z"});
        let object =
            json!({"metadata": key, "status": {"noSiteAdmits": true, "conditions": [ready]}});
        let (mut model, scope) = (Model::new(1), Scope::of("root", &[], &[], |_| true));
        model.put_application(StoredApp {
            assessment: health::of(&object, &View::default()),
            key,
            group: GroupId::of_shard(0),
            object,
            placement: Default::default(),
            modified: Default::default(),
        });
        let shown = event(&model, &scope);
        assert_eq!(shown["applications"], json!([]));
        assert_eq!(shown["findings"][0]["problem"], "Job lab/a has no site: no");
        model.retain_applications(|_, _| false);
        assert_eq!(event(&model, &scope)["findings"], json!([]));
    }
}

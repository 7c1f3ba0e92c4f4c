//! The numbers of plain Jobs, for each namespace and site.

use std::collections::BTreeMap;

use krake_model::Viewed as _;
use krake_model::keys::SITE;
use krake_workload::jobs::{JobView, Progress};
use serde_json::Value;

use super::event::JobCounts;
use super::scope::Scope;

/// What is counted of a stored Job.
pub struct StoredJob {
    namespace: String,
    site: Option<String>,
    progress: Progress,
}

impl StoredJob {
    /// Reads a plain object. `None` if it does not run once.
    pub fn of(job: &Value) -> Option<Self> {
        JobView::job(job).map(|_| Self {
            namespace: job.view().namespace().to_owned(),
            site: job.view().annotation(SITE).map(str::to_owned),
            progress: Progress::of_plain(job),
        })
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

/// Counts Jobs, in the order of their namespaces and sites.
pub(super) fn count<'a>(jobs: impl Iterator<Item = &'a StoredJob>) -> Vec<JobCounts> {
    let mut rows = BTreeMap::new();
    for job in jobs {
        let (namespace, site) = (&job.namespace, job.site.as_ref());
        let row = rows.entry((namespace, site)).or_insert_with(|| JobCounts {
            namespace: namespace.clone(),
            site: site.cloned(),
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
            {"namespace": "lab", "site": null, "waiting": 1, "running": 0, "succeeded": 0, "failed": 0},
            {"namespace": "lab", "site": "oslo", "waiting": 2, "running": 1, "succeeded": 1, "failed": 1},
        ]);
        assert_eq!(event(&model, &scope)["jobs"], expected);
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

//! `/v1/sites/SITE/jobs`: the plain Jobs that a site runs, or has accepted.

use krake_model::Viewed as _;
use krake_model::application::ApplicationStatus;
use krake_workload::jobs::parts::array_in;
use krake_workload::jobs::{JobView, Progress};
use serde::Serialize;
use serde_json::Value;

use super::field;

/// A plain Job at a site. The parts of an array have its name.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct SiteJob {
    /// Its namespace.
    pub namespace: String,
    /// Its name. Work of another kind has that kind before it, as in `Pod/train`.
    pub name: String,
    /// `Running`, `Suspended` or `Waiting`.
    pub state: &'static str,
}

/// The plain Jobs of an Application that have not ended.
pub fn jobs_of(app: &Value) -> Vec<SiteJob> {
    let (key, status) = (
        app.app_view().key(),
        field::<ApplicationStatus>(&app["status"]),
    );
    let manifests = app.manifests().iter().filter(|_| key.is_plain());
    let jobs = manifests.filter_map(|manifest| {
        let label = JobView::job(manifest)?.label();
        let progress = Progress::of_all(std::slice::from_ref(manifest), &status, false)?;
        (!progress.has_ended()).then(|| SiteJob {
            namespace: key.namespace.clone(),
            name: array_in(app).map_or(label, str::to_owned),
            state: progress.word(),
        })
    });
    jobs.collect()
}

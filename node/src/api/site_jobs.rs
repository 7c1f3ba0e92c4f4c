//! `/v1/sites/SITE/jobs`: the plain Jobs at a site, as far as the caller may list their Applications.

use std::sync::Arc;

use axum::extract::State;
use axum::response::Response;
use axum::{Extension, Json};
use krake_answers::dashboard::{SiteJob, jobs_of};
use krake_model::Viewed as _;
use krake_node_catalog::records;

use super::guard::Admitted;
use super::json::{Path, ProblemJson, unavailable};
use super::{ApiState, scope};

pub(super) const PATH: &str = "/v1/sites/{site}/jobs";

pub(super) async fn list(
    State(shared): State<ApiState>,
    Extension(admitted): Extension<Arc<Admitted>>,
    Path(site): Path<String>,
) -> Result<Response, ProblemJson> {
    let work = tokio::task::spawn_blocking(move || {
        let catalog = &shared.parts.federation.catalog;
        let scope = scope::of(catalog, &admitted.caller);
        let mut jobs: Vec<SiteJob> = Vec::new();
        for (key, sites) in scope::sites_of_apps(catalog) {
            if key.is_plain()
                && sites.contains(&site)
                && (scope.has_site(&site) || scope.has_namespace(&key.namespace))
                && let Some((app, _)) = catalog.read(&records::app_key(&key))
                && app.app_view().active().any(|copy| copy.site() == site)
            {
                jobs.extend(jobs_of(&app));
            }
        }
        // An array runs if one of its parts does, and that state comes first.
        jobs.sort();
        jobs.dedup_by(|next, job| (&next.namespace, &next.name) == (&job.namespace, &job.name));
        let limits = scope.limits().filter(|_| !scope.has_site(&site));
        scope::with_limits(Json(jobs), limits)
    });
    work.await.map_err(unavailable)
}

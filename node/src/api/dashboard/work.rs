//! `/v1/jobs`: the plain Jobs of a namespace, and the details of one.
//!
//! The reason of a Job that waits depends on all others. So the list has no reasons, and a page
//! asks for those of the rows that it shows. These requests ask a site only about failed pods.

use std::sync::Arc;

use axum::extract::{RawQuery, State};
use axum::{Extension, Json};
use http::StatusCode;
use krake_access::rbac::Wanted;
use krake_answers::dashboard::{JobDetails, JobRow};
use krake_answers::health;
use krake_kube_api::ApiError;
use krake_kube_api::service::query::freshness;
use krake_model::AppKey;
use krake_model::jobs::{JobKind, title_of};
use krake_model::plain::{app_of, app_of_job};
use krake_node_catalog::{catalog, records};
use krake_node_objects::plain::jobs::key_of;

use crate::api::guard::Admitted;
use crate::api::json::{Path, ProblemJson, unread};
use crate::api::{ApiParts, ApiState, jobs};

pub(in crate::api) const LIST: &str = "/v1/jobs/{namespace}";
/// The slash in a label such as `Pod/train` is percent-encoded.
pub(in crate::api) const ONE: &str = "/v1/jobs/{namespace}/{label}";

/// The permission to list a kind of Job.
pub(in crate::api) fn listing(kind: JobKind, namespace: &str) -> Wanted {
    let group = kind.api_version().rsplit_once('/').unwrap_or_default().0;
    let resource = kind.plural().split('.').next().unwrap_or_default();
    Wanted::new("list", group, resource).of(namespace, "")
}

/// Waits for the shard of a namespace, and then runs `read` outside the threads that serve requests.
async fn with_shard<T: Send + 'static>(
    shared: ApiState,
    (namespace, query): (&str, Option<String>),
    read: impl FnOnce(&ApiState) -> T + Send + 'static,
) -> Result<T, ProblemJson> {
    let group = [shared.parts.federation.catalog.group_of(&app_of(namespace))];
    let waited = shared
        .parts
        .store
        .read(&group, freshness(query.as_deref())?);
    waited.await.map_err(unread)?;
    let answer = tokio::task::spawn_blocking(move || read(&shared)).await;
    Ok(answer.map_err(|error| ApiError::internal(error.to_string()))?)
}

pub(in crate::api) async fn list(
    State(shared): State<ApiState>,
    Extension(admitted): Extension<Arc<Admitted>>,
    Path(namespace): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<Json<Vec<JobRow>>, ProblemJson> {
    let mut kinds = JobKind::ONCE.to_vec();
    kinds.retain(|kind| admitted.caller.may(&listing(*kind, &namespace)));
    let name = namespace.clone();
    let rows = with_shard(shared, (&namespace, query), move |shared| {
        let mut feed = shared.dashboard.feed.blocking_lock();
        feed.jobs(&shared.parts.federation.catalog, &name, &kinds)
    });
    Ok(Json(rows.await?))
}

fn details(parts: &ApiParts, app: &AppKey) -> Option<JobDetails> {
    let catalog = &parts.federation.catalog;
    let key = key_of(&app.namespace, &app.job()?);
    let job = catalog::parse(&key, &catalog.get(catalog.group_of(app), &key)?)?;
    let (why, more) = jobs::explain(parts, app)?;
    let application = |app: &AppKey| Some(catalog.read(&records::app_key(app))?.0);
    let health = more.and_then(|more| application(&more));
    let health = health.map(|more| health::of(&more, &parts.views.now()).health);
    let stored = [app.clone(), app_of(&app.namespace)]
        .iter()
        .find_map(|app| {
            let application = application(app)?;
            let placement = catalog.read(&records::placement_key(app));
            Some((application, placement.map(|one| one.0).unwrap_or_default()))
        });
    let (application, placement) = stored.unwrap_or_default();
    JobDetails::of(&job, why, (&application, &placement), health)
}

pub(in crate::api) async fn show(
    State(shared): State<ApiState>,
    Path((namespace, label)): Path<(String, String)>,
    RawQuery(query): RawQuery,
) -> Result<Json<JobDetails>, ProblemJson> {
    let app = app_of_job(&namespace, &label);
    let key = app.clone();
    let found = with_shard(Arc::clone(&shared), (&namespace, query), move |shared| {
        details(&shared.parts, &key)
    });
    let mut found = found.await?.ok_or_else(|| {
        let detail = format!("there is no {} in namespace {namespace}", title_of(&label));
        ProblemJson::new(StatusCode::NOT_FOUND, "krake::not-found", detail)
    })?;
    found.why = jobs::with_pod_failure(&shared.parts, &app, found.why).await;
    Ok(Json(found))
}

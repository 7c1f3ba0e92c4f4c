//! `/v1/revisions`: the versions that the manifests of an application have had.

use axum::Json;
use axum::extract::{RawQuery, State};
use http::StatusCode;
use krake_kube_api::service::query::freshness;
use krake_model::AppKey;
use krake_workload::secrets;
use serde_json::{Value, json};

use super::ApiState;
use super::json::{Answer, Path, ProblemJson, unread};
use crate::access::Caller;
use crate::access::admission::reading_secrets;
use crate::kinds::manifests_of;
use crate::level;
use crate::records;
use crate::store::history::history_of;

pub(super) async fn list(
    State(shared): State<ApiState>,
    Path((namespace, name)): Path<(String, String)>,
    RawQuery(query): RawQuery,
) -> Answer {
    let (catalog, app) = (
        &shared.parts.federation.catalog,
        AppKey::new(namespace, name),
    );
    let group = catalog.group_of(&app);
    shared
        .parts
        .store
        .read(&[group], freshness(query.as_deref())?)
        .await
        .map_err(unread)?;
    let Some((object, _)) = catalog.read::<Value>(group, &records::app_key(&app)) else {
        let detail = format!("there is no application {app}");
        return Err(ProblemJson::new(
            StatusCode::NOT_FOUND,
            "krake::not-found",
            detail,
        ));
    };
    if level::of(catalog) < level::NEWEST {
        let detail = format!("the history of applications {}", level::NEEDED);
        return Err(ProblemJson::new(
            StatusCode::CONFLICT,
            "krake::level",
            detail,
        ));
    }
    let hides =
        Caller::current().is_some_and(|caller| !caller.may(&reading_secrets(&app.namespace)));
    let history = history_of(catalog, &app, &object);
    let revisions = history.revisions.iter().map(|revision| {
        let manifests = history.manifests(revision, manifests_of(&object));
        let whole = json!({"spec": {"source": {"manifests": manifests}}});
        let hidden = hides.then(|| secrets::hide(&whole)).flatten();
        let mut shown = json!(revision);
        shown["hidden"] = hidden.is_some().into();
        shown["lastReady"] = (object["status"]["lastReady"]["revision"] == revision.digest).into();
        shown["manifests"] = hidden.unwrap_or(whole)["spec"]["source"]["manifests"].take();
        shown
    });
    Ok(Json(json!({"revisions": revisions.collect::<Vec<_>>()})))
}

//! `POST /v1/revisions/NAMESPACE/APP`: takes an application back to an earlier revision.
//!
//! The request stands for its user's own patch of the Application. The guard admits and records it
//! as that patch, the API of the kinds carries it out, and the answer is that of the patch. The
//! query is passed on, so `dryRun` and `fieldManager` have their usual meaning.
//!
//! The route shares its path with the history. A node that lacks it therefore answers 405, which a
//! client can tell from a missing right or a missing application.

use std::sync::Arc;

use axum::Extension;
use axum::body::Body;
use axum::extract::{RawQuery, Request, State};
use axum::response::Response;
use http::request::Parts;
use http::{HeaderValue, Method, StatusCode, Uri, header};
use krake_access::rbac::Wanted;
use krake_answers::revisions::{Revisions, Undo};
use krake_kube_api::service::failure;
use krake_kube_api::{ApiError, Freshness, Store};
use krake_node_catalog::kinds::{self, GROUP, VERSION};
use krake_node_objects::secrets::store::decrypt;
use serde::Deserialize;
use serde_json::{Value, json};

use super::guard::Admitted;
use super::json::{Path, ProblemJson, body_of, unread};
use super::{ApiState, revisions};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct UndoRequest {
    /// 0 is the one before the newest.
    revision: u64,
    metadata: Option<Preconditions>,
}

/// The state in which the Application must be, as in a patch.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct Preconditions {
    resource_version: String,
    uid: Option<String>,
}

/// The address of the patch for which a request to this route stands.
pub(super) fn patched(uri: &Uri) -> Option<Uri> {
    let (namespace, name) = uri.path().strip_prefix("/v1/revisions/")?.split_once('/')?;
    let query = uri.query().unwrap_or_default();
    let path = format!("/apis/{GROUP}/{VERSION}/namespaces/{namespace}/applications/{name}");
    format!("{path}?{query}").parse().ok()
}

/// Sends a merge patch with all that the guard has attached to the request.
async fn merge(shared: &ApiState, admitted: &Admitted, head: &Parts, patch: &Value) -> Response {
    let request = Request::from_parts(head.clone(), Body::from(patch.to_string()));
    shared.handle(admitted, request).await
}

pub(super) async fn undo(
    State(shared): State<ApiState>,
    Extension(admitted): Extension<Arc<Admitted>>,
    Path((namespace, name)): Path<(String, String)>,
    request: Request,
) -> Result<Response, ProblemJson> {
    let (mut head, body) = request.into_parts();
    let (Some(asked), Some(uri)) = (&admitted.asked, patched(&head.uri)) else {
        return Err(ApiError::no_such_path(head.uri.path()).into());
    };
    let merge_patch = HeaderValue::from_static("application/merge-patch+json");
    head.headers.insert(header::CONTENT_TYPE, merge_patch);
    (head.method, head.uri) = (Method::PATCH, uri);
    // The answer shows an earlier revision, so the user must be allowed to read the history.
    let reading = Wanted::new("get", GROUP, "applications").of(&namespace, &name);
    admitted.caller.require(&reading)?;
    let wanted: UndoRequest = body_of(Request::new(body)).await?;

    let path = Path((namespace.clone(), name.clone()));
    let history = revisions::list(State(Arc::clone(&shared)), path, RawQuery(None)).await?;
    let history: Revisions = serde_json::from_value(history.0)
        .map_err(|error| ApiError::internal(format!("the history cannot be read: {error}")))?;
    let (sealed, kind) = (shared.sealed_store(&admitted), kinds::application());
    let store = (sealed.as_ref()).map_or(&*shared.parts.service.store, |own| own as &dyn Store);
    let app = store.get(&kind, Some(&namespace), &name, Freshness::Latest);
    let mut app = [Arc::unwrap_or_clone(app.await.map_err(unread)?)];
    if let Some((_, error)) = decrypt(&shared.parts.federation, &mut app).await.pop() {
        return Err(error.into());
    }
    let [app] = app;
    // A revision that has come back has a new number. The client that repeats its request must
    // learn that the application has changed, not that the revision is missing.
    if let Some(expected) = &wanted.metadata
        && app["metadata"]["resourceVersion"] != expected.resource_version
    {
        let text = format!("the application {namespace}/{name} has been modified");
        return Ok(failure(&ApiError::new(409, "Conflict", text)));
    }
    let revision = history
        .find(wanted.revision)
        .map_err(|text| ProblemJson::new(StatusCode::NOT_FOUND, "krake::not-found", text))?;
    if history.is_newest(revision) {
        return Ok(merge(&shared, &admitted, &head, &json!({})).await);
    }
    let mut undo = Undo::new(&app, revision).map_err(ApiError::forbidden)?;
    if let Some(expected) = wanted.metadata {
        undo.change["metadata"]["resourceVersion"] = expected.resource_version.into();
        if let Some(uid) = expected.uid {
            undo.change["metadata"]["uid"] = uid.into();
        }
    }
    let changed = merge(&shared, &admitted, &head, &undo.change).await;
    if asked.is_dry_run || !changed.status().is_success() {
        return Ok(changed);
    }
    Ok(merge(&shared, &admitted, &head, &undo.managers).await)
}

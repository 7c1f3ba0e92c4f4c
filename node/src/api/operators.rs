//! `/v1/operators`: limits each socket to its own site, or ends that.

use std::sync::Arc;

use axum::Extension;
use axum::extract::{Request, State};
use axum::response::Response;
use krake_access::roles::FEDERATION_ADMIN;
use krake_kube_api::ApiError;
use krake_model::GroupId;
use krake_node_catalog::operators::set_limited;
use krake_node_objects::access::Proof;
use krake_node_objects::store::write_error;
use serde::Deserialize;
use serde_json::json;

use super::ApiState;
use super::guard::Admitted;
use super::json::{ProblemJson, body_of, written};

pub(super) const PATH: &str = "/v1/operators";

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Setting {
    limited: bool,
}

pub(super) async fn set(
    State(shared): State<ApiState>,
    Extension(admitted): Extension<Arc<Admitted>>,
    request: Request,
) -> Result<Response, ProblemJson> {
    let Setting { limited } = body_of(request).await?;
    let (catalog, access) = (&shared.parts.federation.catalog, &shared.parts.access);
    if limited && admitted.caller.proof == Proof::Socket {
        let text = "only an administrator's login can limit the sockets, because they lose their permissions: use `krakectl login`, or give the admin token with --token-file";
        return Err(ApiError::forbidden(text).into());
    }
    access.catch_up().await;
    let command = krake_node_federation::audit::command(set_limited(limited), "");
    let committed = catalog.propose(GroupId::META, command).await;
    let committed = committed.map_err(|error| write_error(&error))?;
    access.catch_up().await;
    let directory = access.directory();
    let administrators = directory.policy.holders(FEDERATION_ADMIN);
    let answer = json!({"limited": limited, "administrators": administrators});
    Ok(written(committed.revision, answer))
}

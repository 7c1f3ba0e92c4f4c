//! `/v1/admin-token`: replaces an admin token that was lost or leaked.

use axum::extract::State;
use axum::response::Response;
use krake_consensus::Expect;
use krake_model::GroupId;
use krake_node_catalog::admin_token::new_token;
use krake_node_objects::store::write_error;
use serde_json::json;

use super::ApiState;
use super::json::{ProblemJson, written};

/// The path, which only the Unix socket serves.
pub(crate) const PATH: &str = "/v1/admin-token";
pub(super) async fn replace(State(shared): State<ApiState>) -> Result<Response, ProblemJson> {
    let (token, record) = new_token(Expect::Any);
    let catalog = &shared.parts.federation.catalog;
    let command = krake_node_federation::audit::command(vec![record], "");
    let committed = catalog.propose(GroupId::META, command).await;
    let committed = committed.map_err(|error| write_error(&error))?;
    tracing::info!("the admin token was replaced");
    Ok(written(committed.revision, json!({"token": token})))
}

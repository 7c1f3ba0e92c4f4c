//! `/v1/adoptions/NAMESPACE`: the site's operator adopts or releases a namespace.

use axum::Json;
use axum::extract::{Request, State};
use krake_kube_api::error::escape_all;
use serde_json::{Value, json};

use super::ApiState;
use super::json::{Answer, Path, body_of, unavailable};

/// The beginning of the path, which only the Unix socket serves.
pub(crate) const PREFIX: &str = "/v1/adoptions/";
pub(super) const PATH: &str = "/v1/adoptions/{namespace}";

/// Users choose names that the operator's terminal shows.
fn escaped(mut answer: Value) -> Json<Value> {
    escape_all(&mut answer);
    Json(answer)
}

pub(super) async fn order(
    State(shared): State<ApiState>,
    Path(namespace): Path<String>,
    request: Request,
) -> Answer {
    let order = body_of(request).await?;
    let plan = shared.parts.adoptions.order(&namespace, &order).await;
    let plan = plan.map_err(|error| unavailable(format!("{error:#}")))?;
    Ok(escaped(json!(plan)))
}

pub(super) async fn progress(
    State(shared): State<ApiState>,
    Path(namespace): Path<String>,
) -> Json<Value> {
    escaped(json!(shared.parts.adoptions.progress(&namespace)))
}

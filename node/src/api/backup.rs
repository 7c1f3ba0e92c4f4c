//! `/v1/backup`: streams a backup of the catalog.

use std::collections::VecDeque;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::response::Response;
use futures::{StreamExt as _, stream};
use http::{StatusCode, header};
use krake_consensus::{BackupWriter, Host, ReadError};
use krake_node_catalog::catalog::{Catalog, PATIENCE};
use krake_node_catalog::clock::now;
use krake_node_federation::federation::Federation;
use serde::Deserialize;

use super::ApiState;
use super::json::{ProblemJson, unavailable};

/// The path of the backup.
pub(crate) const PATH: &str = "/v1/backup";

/// `?consistency=local` asks for this node's own state, however old it is.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct BackupQuery {
    #[serde(default)]
    consistency: Consistency,
}

#[derive(Deserialize, Default, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
enum Consistency {
    #[default]
    Strong,
    Local,
}

pub(super) async fn take(
    State(shared): State<ApiState>,
    request: Request,
) -> Result<Response, ProblemJson> {
    let query = request.uri().query().unwrap_or_default();
    let query: BackupQuery = serde_urlencoded::from_str(query).map_err(|error| {
        let text = format!("{error}; there is consistency=strong and consistency=local");
        ProblemJson::new(StatusCode::BAD_REQUEST, "krake::invalid", text)
    })?;
    let local = query.consistency == Consistency::Local;
    respond(&shared.parts.federation, &shared.parts.host, local)
        .await
        .map_err(|error| {
            unavailable(format!(
                "{error}; consistency=local takes what this node has"
            ))
        })
}

/// Streams a backup of everything that was committed before the request. With `local` it has what
/// this node has.
///
/// # Errors
/// When a group's leader does not confirm how new this node's replica is.
async fn respond(federation: &Federation, host: &Host, local: bool) -> Result<Response, ReadError> {
    let catalog = &federation.catalog;
    let groups = Catalog::all_groups(catalog.shards);
    if !local {
        host.read_barrier(&groups, PATIENCE).await?;
    }
    let id = federation.genesis.federation_id().map_err(other);
    let state = (
        BackupWriter::default(),
        VecDeque::from(groups),
        host.clone(),
    );
    let begin = stream::once(async move {
        let mut state = state;
        let begun = id.and_then(|id| state.0.begin(id, now()).map_err(other));
        (begun, state)
    });
    // Group by group, so that a slow client holds the memory of one group only.
    let pieces = begin.flat_map(|(begun, state)| {
        let rest = stream::unfold(Some(state), |state| async move {
            let (mut writer, mut groups, host) = state?;
            let Some(group) = groups.pop_front() else {
                return Some((writer.end().map_err(other), None));
            };
            let piece = match host.group_backup(group) {
                Some(Ok(state)) => writer.group(group, state).map_err(other),
                Some(Err(error)) => Err(other(error)),
                None => Err(other(format!("this node has no replica of {group} yet"))),
            };
            Some((piece, Some((writer, groups, host))))
        });
        stream::once(async { begun }).chain(rest)
    });
    let mut response = Response::new(Body::from_stream(pieces));
    let binary = header::HeaderValue::from_static("application/octet-stream");
    response.headers_mut().insert(header::CONTENT_TYPE, binary);
    Ok(response)
}

fn other(error: impl std::fmt::Display) -> std::io::Error {
    std::io::Error::other(error.to_string())
}

//! `/v1/tokens`: creates, lists and revokes invitations.

use std::time::Duration;

use axum::Json;
use axum::extract::{RawQuery, Request, State};
use axum::response::{IntoResponse as _, Response};
use http::StatusCode;
use krake_consensus::{Expect, ProposeError};
use krake_kube_api::service::query::freshness;
use krake_kube_api::service::with_staleness;
use krake_model::GroupId;
use krake_model::ids::is_dns_label;
use krake_node_catalog::clock::now;
use krake_node_catalog::records::{self, Home, TokenRecord, TokenState};
use krake_node_federation::membership::invitations;
use krake_node_objects::store::write_error;
use serde::Deserialize;
use serde_json::{Value, json};

use super::ApiState;
use super::json::{Path, ProblemJson, body_of, unavailable, unread, unwritten, written};

/// The default lifetime of a token, and the longest one, in seconds.
const TOKEN_LIFETIME: u64 = 3600;
const TOKEN_LIFETIME_MAX: u64 = 30 * 24 * 3600;

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct TokenRequest {
    ttl_seconds: Option<u64>,
    site: Option<String>,
}

pub(super) async fn create_token(
    State(shared): State<ApiState>,
    request: Request,
) -> Result<Response, ProblemJson> {
    let request: TokenRequest = body_of(request).await?;
    let seconds = request.ttl_seconds.unwrap_or(TOKEN_LIFETIME);
    if seconds == 0 || seconds > TOKEN_LIFETIME_MAX {
        return Err(ProblemJson::new(
            StatusCode::BAD_REQUEST,
            "krake::invalid-lifetime",
            format!("a token lives 1 s to {} days", TOKEN_LIFETIME_MAX / 86_400),
        ));
    }
    if let Some(site) = request.site.as_ref().filter(|site| !is_dns_label(site)) {
        return Err(ProblemJson::new(
            StatusCode::BAD_REQUEST,
            "krake::invalid-name",
            format!(
                "no site can be called `{site}`: a name has 1 to 63 small letters, digits and hyphens, and begins and ends with a letter or digit"
            ),
        ));
    }
    let parts = &shared.parts;
    let lifetime = Duration::from_secs(seconds);
    let (token, id, expires_at, revision) =
        invitations::invite(&parts.federation, &parts.identity, lifetime, request.site)
            .await
            .map_err(unwritten)?;
    let body = json!({"token": token, "id": id, "expiresAt": expires_at});
    Ok(written(revision, body))
}

pub(super) async fn list_tokens(
    State(shared): State<ApiState>,
    RawQuery(query): RawQuery,
) -> Result<Response, ProblemJson> {
    let catalog = &shared.parts.federation.catalog;
    let freshness = freshness(query.as_deref())?;
    let read = shared.parts.store.read(&[GroupId::META], freshness).await;
    let staleness = read.map_err(unread)?;
    let tokens: Vec<Value> = catalog
        .read_all(&records::tokens())
        .into_iter()
        .map(|(key, record, _)| {
            let mut value = json!(record);
            value["id"] = key.trim_start_matches(records::TOKENS).into();
            if record.state == TokenState::Open && record.expires_at < now() {
                value["state"] = "expired".into();
            }
            value
        })
        .collect();
    let answer = Json(json!({"tokens": tokens})).into_response();
    Ok(with_staleness(answer, staleness))
}

pub(super) async fn revoke_token(
    State(shared): State<ApiState>,
    Path(id): Path<String>,
) -> Result<Response, ProblemJson> {
    let catalog = &shared.parts.federation.catalog;
    let key = records::tokens().key(Home::META, &id);
    let body = json!({"id": id, "state": "revoked"});
    loop {
        catalog
            .catch_up(&[GroupId::META])
            .await
            .map_err(unavailable)?;
        let Some((record, entry)) = catalog.read(&key) else {
            return Err(ProblemJson::new(
                StatusCode::NOT_FOUND,
                "krake::not-found",
                format!("there is no token {id}"),
            ));
        };
        match record.state {
            TokenState::Open => {}
            TokenState::Revoked => return Ok(written(entry.modified, body)),
            TokenState::Used => {
                return Err(ProblemJson::new(
                    StatusCode::CONFLICT,
                    "krake::token-used",
                    "the token was used already; its node is a member",
                ));
            }
        }
        let revoked = TokenRecord {
            state: TokenState::Revoked,
            ..record
        };
        let expect = Expect::Revision(entry.modified);
        let revocation = key.put(&revoked, expect);
        let command = krake_node_federation::audit::command(vec![revocation], &id);
        match catalog.propose(GroupId::META, command).await {
            // The token was used or revoked meanwhile. Neither can be undone, and the next attempt
            // shows which.
            Err(ProposeError::Conflict { .. }) => {}
            committed => {
                let committed = committed.map_err(|error| write_error(&error))?;
                return Ok(written(committed.revision, body));
            }
        }
    }
}

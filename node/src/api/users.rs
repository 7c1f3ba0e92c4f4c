//! `/v1/login`, `/v1/whoami` and `/v1/audit`: how users get in, what they may do, and what they did.

use std::sync::Arc;

use axum::extract::{RawQuery, State};
use axum::{Extension, Json};
use krake_access::audit::{Record, Verdict};
use krake_access::identity::{Entrance, NodeApi};
use krake_kube_api::{ApiError, Freshness};
use krake_model::Timestamp;
use krake_node_catalog::catalog::Catalog;
use serde::Deserialize;
use serde_json::{Value, json};

use super::ApiState;
use super::guard::Admitted;
use super::json::{Answer, unread};

/// The records of an answer, unless the client asks for another number.
const RECORDS: usize = 100;

/// Answers without credentials: clients need this to get some, and nothing in it is secret.
pub(super) async fn entrance(State(shared): State<ApiState>) -> Json<Entrance> {
    let federation = &shared.parts.federation;
    let mut nodes: Vec<(String, NodeApi)> = federation.apis();
    nodes.sort_by_key(|(site, _)| **site != *federation.site);
    let directory = shared.parts.access.directory();
    let issuers = directory.issuers.iter();
    let issuers = issuers.filter_map(|(name, spec)| Some((name.clone(), spec.oidc.clone()?)));
    let is_near = nodes.first().is_some_and(|(_, api)| api.is_on_loopback());
    let loopback = shared.loopback_authority.get().filter(|_| is_near);
    Json(Entrance {
        loopback_authority: loopback.cloned().unwrap_or_default(),
        federation: federation.genesis.name.clone(),
        nodes,
        issuers: issuers.collect(),
    })
}

pub(super) async fn whoami(Extension(admitted): Extension<Arc<Admitted>>) -> Json<Value> {
    let principal = &admitted.caller.principal;
    let mut answer = json!(principal);
    answer["credential"] = admitted.caller.proof.to_string().into();
    answer["roles"] = json!(admitted.caller.grants());
    Json(answer)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Selection {
    since: Option<Timestamp>,
    limit: Option<usize>,
    user: Option<String>,
    namespace: Option<String>,
    verdict: Option<Verdict>,
}

pub(super) async fn audit(State(shared): State<ApiState>, RawQuery(query): RawQuery) -> Answer {
    let wanted: Selection = serde_urlencoded::from_str(&query.unwrap_or_default())
        .map_err(|error| ApiError::bad_request(format!("the query cannot be read: {error}")))?;
    let groups = Catalog::all_groups(shared.parts.federation.catalog.shards);
    shared
        .parts
        .store
        .read(&groups, Freshness::Latest)
        .await
        .map_err(unread)?;
    let selects = |record: &Record| {
        wanted.user.as_ref().is_none_or(|user| *user == record.user)
            && wanted
                .namespace
                .as_ref()
                .is_none_or(|name| *name == record.namespace)
            && wanted
                .verdict
                .is_none_or(|verdict| verdict == record.verdict)
    };
    let (since, limit) = (
        wanted.since.unwrap_or_default(),
        wanted.limit.unwrap_or(RECORDS),
    );
    let records = shared.parts.trail.read(since, limit, selects).into_iter();
    let records = records.map(|(id, record)| {
        let mut record = json!(record);
        record["id"] = id.into();
        record
    });
    Ok(Json(json!({"records": records.collect::<Vec<_>>()})))
}

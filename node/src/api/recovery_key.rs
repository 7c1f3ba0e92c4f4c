//! `/v1/recovery-key`: shows, sets and uses the recovery key of the federation.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::{Extension, Json};
use http::StatusCode;
use krake_access::rbac::Wanted;
use krake_answers::recovery::{NewKey, PATH, RecoveryKey};
use krake_consensus::Entry;
use krake_kube_api::ApiError;
use krake_model::{GroupId, NodeId};
use krake_node_catalog::catalog::{Catalog, as_read};
use krake_node_catalog::{level, records};
use krake_node_federation::audit;
use krake_node_objects::secrets::findings::{Obstacle, findings};
use krake_node_objects::secrets::recovery::recover;
use krake_node_objects::store::write_error;
use krake_seal::signed::is_public_key;
use serde::Deserialize;
use serde_json::json;

use super::guard::Admitted;
use super::json::{Answer, ProblemJson, body_of, unavailable};
use super::{ApiState, scope};

/// The public half with its entry, as the leader of the meta group has it.
async fn current(catalog: &Catalog) -> Result<(Option<NodeId>, Option<Entry>), ProblemJson> {
    let is_current = catalog.catch_up(&[GroupId::META]).await;
    is_current.map_err(unavailable)?;
    let found = catalog.find(&records::recovery_key());
    Ok(found.map_err(ApiError::internal)?.unzip())
}

fn conflict(why: &str) -> ProblemJson {
    ProblemJson::new(StatusCode::CONFLICT, "krake::recovery-key", why)
}

pub(super) async fn show(State(shared): State<ApiState>) -> Answer {
    let (id, _) = current(&shared.parts.federation.catalog).await?;
    Ok(Json(json!(RecoveryKey { id })))
}

/// Takes the public half of a key that the client has made and stored. It can be repeated.
pub(super) async fn set(State(shared): State<ApiState>, request: Request) -> Answer {
    let NewKey { id, replaces } = body_of(request).await?;
    let catalog = &shared.parts.federation.catalog;
    let (present, entry) = current(catalog).await?;
    if !level::is_newest(catalog) {
        let why = format!(
            "a recovery key needs level {} of the federation: upgrade all nodes, and run `krakectl upgrade finish`",
            level::NEWEST
        );
        return Err(ProblemJson::new(StatusCode::CONFLICT, "krake::level", why));
    }
    if !is_public_key(&id) || catalog.entry(&records::member_key(&id)).is_some() {
        let why = "`id` must be an Ed25519 public key, and not that of a node";
        return Err(ApiError::bad_request(why).into());
    }
    if present != Some(id) {
        if present != replaces {
            return Err(conflict(
                "the federation's recovery key has changed meanwhile",
            ));
        }
        let put = records::recovery_key().put(&id, as_read(entry.as_ref()));
        let command = audit::command(vec![put], &id.to_string());
        let committed = catalog.propose(GroupId::META, command).await;
        // After a conflict, a repeated request finds out which key has won.
        committed.map_err(|error| match write_error(&error) {
            error if error.code == StatusCode::CONFLICT => unavailable(error.message),
            error => error.into(),
        })?;
    }
    Ok(Json(json!(RecoveryKey { id: Some(id) })))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Private {
    key: String,
}

/// Takes any key, because a restored catalog may need one that was replaced later.
pub(super) async fn apply(State(shared): State<ApiState>, request: Request) -> Answer {
    let Private { key } = body_of(request).await?;
    let signer = krake_seal::token::recovery_key(key.as_bytes());
    let signer = signer.ok_or_else(|| ApiError::bad_request("`key` is no whole recovery key"))?;
    let federation = &shared.parts.federation;
    let recovered = recover(federation, &signer).await?;
    Ok(Json(json!(recovered)))
}

/// What `krakectl doctor` says about the Secrets in the caller's namespaces.
pub(super) async fn check(
    State(shared): State<ApiState>,
    Extension(admitted): Extension<Arc<Admitted>>,
) -> Answer {
    let (federation, caller) = (&shared.parts.federation, &admitted.caller);
    let scope = scope::of(&federation.catalog, caller);
    let findings = findings(federation, &|namespace| scope.has_namespace(namespace));
    let is_noted = findings.is_empty() && caller.may(&Wanted::new("post", "", PATH));
    let note = Obstacle::of(&federation.catalog).filter(|_| is_noted);
    let notes = note.map(Obstacle::note);
    Ok(Json(
        json!({"findings": findings, "notes": notes.as_slice()}),
    ))
}

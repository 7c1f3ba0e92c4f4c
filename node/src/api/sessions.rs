//! `/v1/session`: how a browser logs in and out.
//!
//! The page sends its session's secret as a bearer token. Cookies are not used: a browser would
//! send them for pages of other sites, and to all other ports of the node's machine.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::response::{IntoResponse as _, Response};
use axum::{Extension, Json};
use http::{HeaderMap, StatusCode, header};
use krake_access::identity::Oidc;
use krake_access::rbac::Wanted;
use krake_kube_api::ApiError;
use krake_kube_api::serve::Peer;
use krake_kube_api::service::body::read_counted;
use krake_login::code_flow::{self, Login};
use krake_login::sessions::{Credential, TICKET_TIME, is_session};
use krake_node_objects::access::Proof;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::sync::{Semaphore, SemaphorePermit};

use super::guard::{Admitted, bearer, note_failure, require_same_origin};
use super::json::ProblemJson;
use super::{ApiState, Shared};

/// The largest size of a request. Strangers can send one, and an ID token must fit.
const BODY_BYTES_MAX: usize = 32 * 1024;
/// Logins for which this node asks a provider at the same time.
static ASKING: Semaphore = Semaphore::const_new(16);

type Secret = Result<Response, ProblemJson>;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
enum Shown {
    Token(String),
    Ticket(String),
    Openid(Returned),
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Provider {
    issuer: String,
    redirect_uri: String,
}

#[derive(Deserialize)]
struct Returned {
    #[serde(flatten)]
    provider: Provider,
    code: String,
    verifier: String,
}

fn secret(body: Value) -> Response {
    ([(header::CACHE_CONTROL, "no-store")], Json(body)).into_response()
}

fn peer_of(request: &Request) -> Arc<Peer> {
    request.extensions().get().cloned().unwrap_or_default()
}

async fn read<T: DeserializeOwned>(request: Request) -> Result<T, ProblemJson> {
    require_same_origin(request.headers())?;
    let mut size = 0;
    let bytes = read_counted(request.into_body(), |more| {
        size += more;
        match size > BODY_BYTES_MAX {
            true => Err(ApiError::too_large(format!(
                "a login has at most {BODY_BYTES_MAX} bytes"
            ))),
            false => Ok(()),
        }
    });
    serde_json::from_slice(&bytes.await?).map_err(|error| {
        ProblemJson::new(
            StatusCode::BAD_REQUEST,
            "krake::invalid-body",
            error.to_string(),
        )
    })
}

/// The provider with this name, and the turn to ask it.
fn provider(shared: &Shared, name: &str) -> Result<(Oidc, SemaphorePermit<'static>), ApiError> {
    let directory = shared.parts.access.directory();
    let oidc = directory
        .issuers
        .get(name)
        .and_then(|spec| spec.oidc.clone());
    let unknown = || ApiError::bad_request(format!("there is no OpenID provider {name:?}"));
    let busy = |_| ApiError::new(429, "TooManyRequests", "too many users log in; try again");
    Ok((
        oidc.ok_or_else(unknown)?,
        ASKING.try_acquire().map_err(busy)?,
    ))
}

pub(super) async fn login_page(State(shared): State<ApiState>, request: Request) -> Secret {
    let Provider {
        issuer,
        redirect_uri,
    } = read(request).await?;
    let (oidc, _turn) = provider(&shared, &issuer)?;
    let page = code_flow::login_page(&oidc, &redirect_uri).await;
    let page = page.map_err(|error| {
        ApiError::unavailable(format!("the issuer {issuer} cannot be used: {error:#}"))
    })?;
    Ok(secret(json!(page)))
}

async fn session_for(shared: &Shared, shown: Shown) -> Result<String, ApiError> {
    let credential = match shown {
        Shown::Ticket(ticket) => return shared.parts.access.redeem(&ticket).await,
        Shown::Token(token) => Credential::Shown(token.trim().to_owned(), Vec::new()),
        Shown::Openid(returned) => {
            let Provider {
                issuer,
                redirect_uri,
            } = &returned.provider;
            let (oidc, _turn) = provider(shared, issuer)?;
            let login = Login::new(oidc, redirect_uri, &returned.code, &returned.verifier).await;
            Credential::OpenId(login.map_err(|error| {
                let text = format!("the login at the issuer {issuer} has failed: {error:#}");
                ApiError::new(401, "Unauthorized", text)
            })?)
        }
    };
    shared.parts.access.begin_session(credential).await
}

pub(super) async fn begin(State(shared): State<ApiState>, request: Request) -> Secret {
    let (peer, wanted) = (
        peer_of(&request),
        Wanted::new("post", "", request.uri().path()),
    );
    match session_for(&shared, read(request).await?).await {
        Ok(session) => Ok(secret(json!({"session": session}))),
        Err(error) => {
            if error.code == 401 {
                note_failure(&shared, &peer, &wanted, Some(&error.message)).await;
            }
            Err(error.into())
        }
    }
}

pub(super) async fn end(State(shared): State<ApiState>, headers: HeaderMap) -> StatusCode {
    shared.parts.access.end_session(bearer(&headers));
    StatusCode::NO_CONTENT
}

pub(super) async fn ticket(
    State(shared): State<ApiState>,
    Extension(admitted): Extension<Arc<Admitted>>,
    request: Request,
) -> Secret {
    let (caller, token) = (&admitted.caller, bearer(request.headers()));
    if is_session(token) {
        // Otherwise a session would never have to end.
        let text = "a session cannot make a link for another one: use `krakectl dashboard`";
        return Err(ApiError::forbidden(text).into());
    }
    let credential = match caller.proof {
        Proof::Socket => Credential::Operator(caller.principal.clone()),
        _ => Credential::Shown(token.to_owned(), peer_of(&request).certificates.clone()),
    };
    let ticket = shared.parts.access.ticket(credential).await?;
    Ok(secret(json!({
        // A browser sends the fragment to no server, so no log has it.
        "path": format!("/ui/#ticket={ticket}"),
        "validSeconds": TICKET_TIME.as_secs(),
        "localUrl": shared.dashboard.local_url(),
    })))
}

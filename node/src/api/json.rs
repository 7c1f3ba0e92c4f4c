//! Requests and answers under `/v1`. Requests are JSON or YAML; answers are JSON, or problems (RFC
//! 9457).

use axum::Json;
use axum::extract::rejection::PathRejection;
use axum::extract::{FromRequestParts, Request};
use axum::response::{IntoResponse, Response};
use http::{HeaderValue, StatusCode, header};
use krake_catalog_client::protocol;
use krake_kube_api::ApiError;
use krake_kube_api::error::escape_all;
use krake_kube_api::service::{body, failure, with_revision};
use krake_model::Revision;
use krake_node_objects::store::write_error;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::problems;

/// An error as a problem (RFC 9457).
#[derive(Debug)]
pub(super) struct ProblemJson {
    status: StatusCode,
    /// A stable code for programs, such as `krake::not-found`.
    pub(super) code: &'static str,
    /// The reason, for people.
    pub(super) detail: String,
    errors: Vec<Value>,
    /// Seconds after which the client may repeat the request. Set only when nothing was done (RFC
    /// 9110, 10.2.3).
    retry_after: Option<u32>,
}

impl ProblemJson {
    pub(super) fn new(status: StatusCode, code: &'static str, detail: impl Into<String>) -> Self {
        Self {
            status,
            code,
            detail: detail.into(),
            errors: Vec::new(),
            retry_after: (status == StatusCode::SERVICE_UNAVAILABLE).then_some(1),
        }
    }

    /// Adds a list of all errors in the request.
    pub(super) fn listing(self, errors: Vec<Value>) -> Self {
        Self { errors, ..self }
    }
}

impl IntoResponse for ProblemJson {
    fn into_response(self) -> Response {
        let mut body = json!({
            "type": problems::page_of(self.code),
            "title": self.status.canonical_reason().unwrap_or("error"),
            "status": self.status.as_u16(),
            "code": self.code,
            "detail": self.detail,
            "errors": self.errors,
        });
        escape_all(&mut body);
        let mut response = (self.status, body.to_string()).into_response();
        response.headers_mut().insert(
            header::CONTENT_TYPE,
            HeaderValue::from_static("application/problem+json"),
        );
        if let Some(seconds) = self.retry_after {
            let seconds = HeaderValue::from(seconds);
            response.headers_mut().insert(header::RETRY_AFTER, seconds);
        }
        response
    }
}

impl From<ApiError> for ProblemJson {
    fn from(error: ApiError) -> Self {
        let code = match error.code {
            400 => "krake::invalid",
            401 => "krake::unauthorized",
            403 => "krake::forbidden",
            404 => "krake::not-found",
            405 => "krake::method-not-allowed",
            408 => "krake::too-slow",
            413 => "krake::too-large",
            429 => "krake::too-many-requests",
            503 => "krake::unavailable",
            _ => "krake::internal",
        };
        let status = StatusCode::from_u16(error.code);
        let status = status.unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        Self {
            retry_after: error.retry_after,
            ..Self::new(status, code, error.message)
        }
    }
}

/// Answers with an error in the format that clients of this path expect: a problem under `/v1`, and
/// a `Status` elsewhere, as kubectl and client-go need it. Clients of the catalog's protocol show
/// any text, so they get a `Status`, too.
pub(super) fn refuse(path: &str, error: ApiError) -> Response {
    if is_ours(path) && path != protocol::PATH {
        ProblemJson::from(error).into_response()
    } else {
        failure(&error)
    }
}

/// Whether a path belongs to this node's own API, not to Kubernetes' conventions.
pub(super) fn is_ours(path: &str) -> bool {
    let rest = path.strip_prefix("/v1");
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// The parameters of a path. Invalid ones are answered with a problem.
#[derive(FromRequestParts)]
#[from_request(via(axum::extract::Path), rejection(ProblemJson))]
pub(super) struct Path<T>(pub(super) T);

impl From<PathRejection> for ProblemJson {
    fn from(rejection: PathRejection) -> Self {
        Self::new(rejection.status(), "krake::invalid", rejection.body_text())
    }
}

pub(super) type Answer = Result<Json<Value>, ProblemJson>;

/// The answer to a write, with the revision at which the catalog has it.
pub(super) fn written(revision: Revision, body: Value) -> Response {
    with_revision(Json(body).into_response(), revision.number())
}

pub(super) fn unavailable(error: impl std::fmt::Display) -> ProblemJson {
    ProblemJson::new(
        StatusCode::SERVICE_UNAVAILABLE,
        "krake::unavailable",
        error.to_string(),
    )
}

/// The error of a write that failed, or whose result is unknown.
pub(super) fn unwritten(error: anyhow::Error) -> ProblemJson {
    match error.downcast_ref() {
        Some(error) => write_error(error).into(),
        None => unavailable(error),
    }
}

/// The error of a read. A read changes nothing, so the client may repeat it.
pub(super) fn unread(error: ApiError) -> ProblemJson {
    let retry_after = (error.code == 503).then_some(1);
    ProblemJson {
        retry_after,
        ..error.into()
    }
}

pub(super) async fn body_of<T: DeserializeOwned>(request: Request) -> Result<T, ProblemJson> {
    let bytes = body::read_bytes(request.into_body()).await?;
    let invalid =
        |message: String| ProblemJson::new(StatusCode::BAD_REQUEST, "krake::invalid-body", message);
    let value = body::parse(&bytes).map_err(|error| invalid(error.message))?;
    serde_json::from_value(value).map_err(|error| invalid(error.to_string()))
}

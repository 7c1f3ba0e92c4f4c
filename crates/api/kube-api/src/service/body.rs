//! Reads request bodies within limits: JSON, YAML, and built-in kinds in protobuf.

use std::time::Duration;

use axum::body::Body;
use http::{HeaderMap, header};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio_stream::StreamExt as _;

use super::query::{Query, not_supported, refuse_options};
use crate::error::ApiError;
use crate::json::{Parsed, check_paths};
use crate::kinds::Kind;
use crate::{protobuf, write};

/// The largest size of a body (3 MiB, as in Kubernetes).
pub const BODY_BYTES_MAX: usize = 3 * 1024 * 1024;
/// How long a client may take to send its body. A client that disappears halfway must not keep its
/// place among the writers.
const BODY_TIME: Duration = Duration::from_secs(60);

pub(super) fn media_type(headers: &HeaderMap) -> String {
    headers
        .get(header::CONTENT_TYPE)
        .and_then(|value| value.to_str().ok())
        .unwrap_or("application/json")
        .split(';')
        .next()
        .unwrap_or_default()
        .trim()
        .to_ascii_lowercase()
}

/// The types of `DeleteOptions`. They are checked, because a precondition of the wrong type would
/// otherwise be ignored.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
#[expect(dead_code, reason = "only read to see whether it can be")]
struct DeleteOptions {
    grace_period_seconds: Option<i64>,
    preconditions: Option<Preconditions>,
    orphan_dependents: Option<bool>,
    propagation_policy: Option<String>,
    dry_run: Option<Vec<String>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
#[expect(dead_code, reason = "as above")]
struct Preconditions {
    uid: Option<String>,
    resource_version: Option<String>,
}

/// Reads `DeleteOptions` from the body, and completes them from the query. A dry run that only the
/// query asks for must never delete.
pub(super) async fn delete_options(
    headers: &HeaderMap,
    query: &Query,
    body: Body,
) -> Result<Value, ApiError> {
    let mut options = match parse_body(headers, body).await? {
        Value::Null => json!({}),
        options @ Value::Object(_) => options,
        _ => return Err(ApiError::bad_request("DeleteOptions are an object")),
    };
    DeleteOptions::deserialize(&options)
        .map_err(|error| ApiError::bad_request(format!("DeleteOptions: {error}")))?;
    for field in ["propagationPolicy", "gracePeriodSeconds"] {
        if let (None, Some(text)) = (options.get(field), query.get(field)) {
            options[field] = text
                .parse::<i64>()
                .map_or_else(|_| text.into(), Value::from);
        }
    }
    let runs = options.get("dryRun").and_then(Value::as_array);
    if runs.is_none_or(Vec::is_empty)
        && let Some(text) = query.dry_run_as_asked()
    {
        options["dryRun"] = json!([text]);
    }
    let mut causes = Vec::new();
    let policies = ["Background", "Foreground", "Orphan"];
    let policy = options.get("propagationPolicy").and_then(Value::as_str);
    if policy.is_some_and(|policy| !policies.contains(&policy)) {
        causes.push(not_supported("propagationPolicy", &policies.join(", ")));
    }
    let runs = options.get("dryRun").and_then(Value::as_array);
    if runs.is_some_and(|runs| runs.iter().any(|run| run != "All")) {
        causes.push(not_supported("dryRun", "All"));
    }
    refuse_options("DeleteOptions", causes)?;
    Ok(options)
}

/// The `DeleteOptions` of a request that no [`super::Service`] answers.
///
/// # Errors
/// When its query or its body cannot be read.
pub async fn delete_options_of(request: http::Request<Body>) -> Result<Value, ApiError> {
    let (head, body) = request.into_parts();
    delete_options(&head.headers, &Query::parse(head.uri.query())?, body).await
}

/// Reads a body. An empty one becomes null.
///
/// # Errors
/// When it is too large, or is not JSON, YAML or Kubernetes' protobuf.
pub async fn parse_body(headers: &HeaderMap, body: Body) -> Result<Value, ApiError> {
    unambiguous(read_parsed(headers, body).await?)
}

/// Like [`parse_body`], for an object of a kind. The error for a repeated key also names the
/// unknown fields, so that the client can fix all of them at once.
pub(super) async fn parse_object(
    kind: &Kind,
    headers: &HeaderMap,
    body: Body,
) -> Result<Value, ApiError> {
    let parsed = read_parsed(headers, body).await?;
    match parsed.duplicate() {
        Some(duplicate) => Err(write::ambiguous(kind, parsed.value, duplicate)),
        None => Ok(parsed.value),
    }
}

async fn read_parsed(headers: &HeaderMap, body: Body) -> Result<Parsed, ApiError> {
    let parsed = match media_type(headers) == protobuf::MEDIA {
        true => checked(Parsed::plain(protobuf::read(&read_bytes(body).await?)?))?,
        false => parse_text(&read_body(headers, body).await?)?,
    };
    check_paths(&parsed.value)?;
    Ok(parsed)
}

fn unambiguous(parsed: Parsed) -> Result<Value, ApiError> {
    match parsed.duplicate() {
        Some(cause) => Err(ApiError::bad_request(format!(
            "strict decoding error: {}",
            cause.message
        ))),
        None => Ok(parsed.value),
    }
}

/// Reads a patch of JSON or YAML, which must not be empty.
pub(super) async fn parse_patch(headers: &HeaderMap, body: Body) -> Result<Value, ApiError> {
    let bytes = read_body(headers, body).await?;
    if bytes.is_empty() {
        return Err(ApiError::bad_request("a patch needs a body"));
    }
    let patch = parse(&bytes)?;
    check_paths(&patch)?;
    Ok(patch)
}

async fn read_body(headers: &HeaderMap, body: Body) -> Result<axum::body::Bytes, ApiError> {
    let media = media_type(headers);
    let is_text = media.ends_with("json") || media.ends_with("yaml");
    if !is_text {
        return Err(ApiError::unsupported_media_type(format!(
            "`{media}` is not supported: send JSON or YAML"
        )));
    }
    read_bytes(body).await
}

/// Reads a body of any type, within the limits of size and time.
///
/// # Errors
/// 413 when the body is too large, 408 when it does not end in time, 400 when it ends early.
pub async fn read_bytes(body: Body) -> Result<axum::body::Bytes, ApiError> {
    read_counted(body, |_| Ok(())).await
}

/// Like [`read_bytes`]. `take` gets the size of each part that arrives, and may refuse it.
///
/// # Errors
/// Those of [`read_bytes`] and of `take`.
pub async fn read_counted(
    body: Body,
    mut take: impl FnMut(usize) -> Result<(), ApiError>,
) -> Result<axum::body::Bytes, ApiError> {
    let read = async {
        let (mut parts, mut bytes) = (body.into_data_stream(), Vec::new());
        while let Some(part) = parts.next().await {
            let part = part.map_err(|_| {
                ApiError::bad_request("the body of the request ended early, or is damaged")
            })?;
            if bytes.len() + part.len() > BODY_BYTES_MAX {
                return Err(ApiError::too_large(format!(
                    "the request has more than {BODY_BYTES_MAX} bytes; split it"
                )));
            }
            take(part.len())?;
            bytes.extend_from_slice(&part);
        }
        Ok(bytes.into())
    };
    tokio::time::timeout(BODY_TIME, read).await.map_err(|_| {
        let text = format!("the request did not end within {} s", BODY_TIME.as_secs());
        ApiError::new(408, "Timeout", text)
    })?
}

/// Parses one JSON or YAML document. Nesting and aliases are limited.
///
/// # Errors
/// 400 with the position of the error, 422 for metadata with thousands of entries.
pub fn parse(bytes: &[u8]) -> Result<Value, ApiError> {
    unambiguous(parse_text(bytes)?)
}

fn parse_text(bytes: &[u8]) -> Result<Parsed, ApiError> {
    let text = std::str::from_utf8(bytes)
        .map_err(|error| ApiError::bad_request(format!("the body is not UTF-8: {error}")))?;
    if text.trim().is_empty() {
        return Ok(Parsed::plain(Value::Null));
    }
    let parsed = if text.trim_start().starts_with(['{', '[']) {
        crate::json::parse(text)
            .map_err(|error| ApiError::bad_request(format!("the body is not JSON: {error}")))
    } else {
        yaml(|options| serde_saphyr::from_str_with_options::<Value>(text, options))
            .map(Parsed::plain)
    };
    checked(parsed?)
}

/// Refuses overlong lists, and gives numbers their stored form.
fn checked(mut parsed: Parsed) -> Result<Parsed, ApiError> {
    let value = &parsed.value;
    let Some(cause) = crate::schema::overlong_list(value) else {
        whole_numbers(&mut parsed.value);
        return Ok(parsed);
    };
    let text = |pointer| value.pointer(pointer).and_then(Value::as_str);
    let (kind, name) = (text("/kind"), text("/metadata/name"));
    let (kind, name) = (kind.unwrap_or("object"), name.unwrap_or_default());
    Err(ApiError::invalid("", kind, name, vec![cause]))
}

/// Parses YAML with any number of documents, within the limits of [`parse`].
///
/// # Errors
/// 400 with the position of the error.
pub fn parse_all(text: &str) -> Result<Vec<Value>, ApiError> {
    yaml(|options| serde_saphyr::from_multiple_with_options(text, options))
}

fn yaml<T>(
    read: impl FnOnce(serde_saphyr::Options) -> Result<T, serde_saphyr::Error>,
) -> Result<T, ApiError> {
    // Kubernetes also reads `defaultMode: 0400` as octal.
    read(serde_saphyr::options! { legacy_octal_numbers: true }).map_err(|error| {
        let mut inner = error.without_snippet();
        while let serde_saphyr::Error::AliasError { error, .. } = inner {
            inner = error.without_snippet();
        }
        let text = match (inner, error.location()) {
            (serde_saphyr::Error::MultipleDocuments { .. }, Some(place)) => format!(
                "line {} begins a second document, a request is for one object",
                place.line()
            ),
            (serde_saphyr::Error::DuplicateMappingKey { key, .. }, Some(place)) => format!(
                "line {} column {} repeats the key `{}`",
                place.line(),
                place.column(),
                key.as_deref().unwrap_or_default()
            ),
            (serde_saphyr::Error::Budget { .. }, Some(place)) => format!(
                "line {} column {} is nested too deeply, or is too much with its aliases expanded",
                place.line(),
                place.column()
            ),
            _ => error.to_string(),
        };
        ApiError::bad_request(format!("the body is not YAML: {text}"))
    })
}

/// Stores `1.0` as `1`, as Kubernetes does. Writing one for the other is then no change.
fn whole_numbers(value: &mut Value) {
    /// Below this limit, a float represents every whole number exactly.
    const EXACT: f64 = 9_007_199_254_740_992.0;
    match value {
        Value::Number(number) if number.is_f64() => {
            let float = number.as_f64().unwrap_or_default();
            if float.fract() == 0.0 && float.abs() < EXACT {
                *value = (float as i64).into();
            }
        }
        Value::Array(items) => items.iter_mut().for_each(whole_numbers),
        Value::Object(map) => map.values_mut().for_each(whole_numbers),
        _ => {}
    }
}

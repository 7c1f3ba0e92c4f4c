//! Turns OpenStack's failures into errors whose code says whether another site may succeed.

use krake_driver::{BackendError, Code};
use reqwest::StatusCode;
use serde_json::Value;

/// The most characters of a message from OpenStack that are shown.
const SHOWN_MAX: usize = 500;

/// OpenStack has no codes for these causes, and Heat passes on only the texts of other services.
const CAUSES: [(&str, Code); 14] = [
    ("no valid host", Code::NoCapacity),
    ("quota exceeded", Code::NoCapacity),
    ("overquota", Code::NoCapacity),
    ("exceeds allowed", Code::NoCapacity),
    ("maximum number of volumes", Code::NoCapacity),
    ("larger than maximum allowed", Code::NoCapacity),
    ("maximum stacks per tenant", Code::NoCapacity),
    ("no more ip addresses", Code::NoCapacity),
    ("exhausted all hosts", Code::NoCapacity),
    ("timed out", Code::NoCapacity),
    ("could not be found", Code::Unsupported),
    ("unable to find", Code::Unsupported),
    ("matching {", Code::Unsupported),
    ("does not support resource type", Code::Unsupported),
];

pub(crate) fn cause(message: &str) -> Option<Code> {
    let message = message.to_lowercase();
    CAUSES
        .iter()
        .find(|(words, _)| message.contains(words))
        .map(|(_, code)| *code)
}

fn shorten(message: &str) -> String {
    let words: Vec<&str> = message.split_whitespace().collect();
    words.join(" ").chars().take(SHOWN_MAX).collect()
}

/// The error of a stack or a machine that has failed.
pub(crate) fn failure(reason: &str) -> BackendError {
    let is_invalid = reason.contains("Property error") || reason.contains("StackValidationFailed");
    let other = if is_invalid {
        Code::Invalid
    } else {
        Code::Forbidden
    };
    BackendError::new(
        cause(reason).unwrap_or(other),
        format!("OpenStack reports: {}", shorten(reason)),
    )
}

/// The error for an answer that is not a success.
pub(crate) fn refusal(service: &str, status: StatusCode, body: &str) -> BackendError {
    // Each service wraps its message in an object of another name.
    let parsed: Value = serde_json::from_str(body).unwrap_or_default();
    let wrapped = parsed
        .as_object()
        .into_iter()
        .flatten()
        .find_map(|(_, inner)| inner["message"].as_str());
    let mut message = shorten(wrapped.or(parsed["message"].as_str()).unwrap_or(body));
    // Heat hides the reason when Keystone refuses it a trust.
    if parsed["error"]["type"] == "RemoteError" || message.contains("application_credential") {
        message += "; if clouds.yaml has an application credential, Keystone may not let it create the trust that Heat needs: use a password, or see docs/backends/openstack.md";
    }
    let code = match status.as_u16() {
        409 | 429 => Code::Busy,
        400 | 413 | 422 => cause(&message).unwrap_or(Code::Invalid),
        403 => cause(&message).unwrap_or(Code::Forbidden),
        404 => Code::Unsupported,
        500 => cause(&message)
            .filter(|_| !message.contains("imed out"))
            .unwrap_or(Code::Unreachable),
        _ => Code::Unreachable,
    };
    BackendError::new(code, format!("{service} answers {status}: {message}"))
}

/// The error for a request that got no answer.
pub(crate) fn no_answer(service: &str, error: &reqwest::Error) -> BackendError {
    let causes = std::iter::successors(Some(error as &dyn std::error::Error), |error| {
        error.source()
    });
    let why = causes.last().map(ToString::to_string).unwrap_or_default();
    let at = error
        .url()
        .map(|url| format!(" at {}", url.origin().ascii_serialization()));
    let advice = match why.contains("certificate") {
        true => "; set `cacert` in clouds.yaml to the file with the cloud's CA",
        false => "",
    };
    BackendError::new(
        Code::Unreachable,
        format!(
            "cannot reach {service}{}: {why}{advice}",
            at.unwrap_or_default()
        ),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_code_follows_the_cause() {
        for (status, body, code) in [
            (
                403,
                r#"{"forbidden": {"message": "Quota exceeded for cores"}}"#,
                Code::NoCapacity,
            ),
            (
                403,
                r#"{"NeutronError": {"message": "disallowed by policy"}}"#,
                Code::Forbidden,
            ),
            (
                400,
                r#"{"code": 400, "error": {"message": "Unknown Property x"}}"#,
                Code::Invalid,
            ),
            (
                400,
                r#"{"error": {"message": "No Flavor matching {'name': 'x'}."}}"#,
                Code::Unsupported,
            ),
            (
                413,
                r#"{"overLimit": {"message": "Maximum number of volumes allowed (10) exceeded"}}"#,
                Code::NoCapacity,
            ),
            (504, "<html>timed out</html>", Code::Unreachable),
        ] {
            let error = refusal("Heat", StatusCode::from_u16(status).unwrap(), body);
            assert!(
                error.code == code && !error.message.contains("message"),
                "{error:?}"
            );
        }
        assert_eq!(
            failure("ResourceInError: No valid host was found.").code,
            Code::NoCapacity
        );
    }
}

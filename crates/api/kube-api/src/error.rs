//! Errors, as Kubernetes clients read them.

use serde_json::{Value, json};

/// A text that is safe on a terminal. Errors and warnings repeat parts of requests and of other
/// users' objects, and clients print them unchanged. Line breaks stay: some errors draw a mark
/// below the wrong word.
pub fn escaped(text: &str) -> String {
    let mut safe = String::with_capacity(text.len());
    for one in text.chars() {
        let turns_text = matches!(one, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
        match (one.is_control() && one != '\n') || turns_text {
            true => safe.extend(one.escape_default()),
            false => safe.push(one),
        }
    }
    safe
}

/// Applies [`escaped`] to all texts in a value.
pub fn escape_all(value: &mut Value) {
    match value {
        Value::String(text) => *text = escaped(text),
        Value::Array(items) => items.iter_mut().for_each(escape_all),
        Value::Object(fields) => fields.values_mut().for_each(escape_all),
        _ => {}
    }
}

/// One field of an object that is wrong.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cause {
    /// The field, such as `spec.replicas`.
    pub field: String,
    /// What is wrong.
    pub message: String,
    /// A CamelCase reason, as in `metav1.CauseType`.
    pub reason: &'static str,
}

impl Cause {
    /// A value that is not allowed.
    pub fn new(field: impl Into<String>, message: impl Into<String>) -> Self {
        Self {
            field: field.into(),
            message: message.into(),
            reason: "FieldValueInvalid",
        }
    }

    /// Replaces the reason.
    #[must_use]
    pub fn because(mut self, reason: &'static str) -> Self {
        self.reason = reason;
        self
    }

    /// A required field that is missing.
    pub fn required(field: impl Into<String>) -> Self {
        Self::new(field, "Required value").because("FieldValueRequired")
    }
}

/// An error answer. It becomes a `Status` object (`meta/v1`).
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct ApiError {
    /// The HTTP status code.
    pub code: u16,
    /// A CamelCase reason, as in `metav1.StatusReason`.
    pub reason: &'static str,
    /// One sentence for people.
    pub message: String,
    /// The object concerned: group, kind or resource, and name.
    pub subject: Option<Box<(String, String, String)>>,
    /// All fields that are wrong.
    pub causes: Vec<Cause>,
    /// After how many seconds trying again may help, if at all.
    pub retry_after: Option<u32>,
    /// A `continue` token for the rest of a list whose original revision is no longer available.
    /// The rest is then read as it is now.
    pub resume: Option<String>,
}

impl ApiError {
    /// An error with any code.
    pub fn new(code: u16, reason: &'static str, message: impl Into<String>) -> Self {
        Self {
            code,
            reason,
            message: message.into(),
            subject: None,
            causes: Vec::new(),
            retry_after: None,
            resume: None,
        }
    }

    /// 400: the request is wrong.
    pub fn bad_request(message: impl Into<String>) -> Self {
        Self::new(400, "BadRequest", message)
    }

    /// 404: there is no such object.
    pub fn not_found(group: &str, plural: &str, name: &str) -> Self {
        let resource = if group.is_empty() {
            plural.to_owned()
        } else {
            format!("{plural}.{group}")
        };
        Self {
            subject: Some(Box::new((
                group.to_owned(),
                plural.to_owned(),
                name.to_owned(),
            ))),
            ..Self::new(404, "NotFound", format!("{resource} \"{name}\" not found"))
        }
    }

    /// 404: there is no such path.
    pub fn no_such_path(path: &str) -> Self {
        Self::new(404, "NotFound", format!("there is nothing at {path}"))
    }

    /// 409: an object with this name exists.
    pub fn already_exists(group: &str, plural: &str, name: &str) -> Self {
        Self {
            subject: Some(Box::new((
                group.to_owned(),
                plural.to_owned(),
                name.to_owned(),
            ))),
            ..Self::new(
                409,
                "AlreadyExists",
                format!("{plural} \"{name}\" already exists"),
            )
        }
    }

    /// 409: another client changed the object first, or owns the field.
    pub fn conflict(message: impl Into<String>) -> Self {
        Self::new(409, "Conflict", message)
    }

    /// Adds the object concerned.
    #[must_use]
    pub fn about(mut self, group: &str, plural: &str, name: &str) -> Self {
        self.subject = Some(Box::new((
            group.to_owned(),
            plural.to_owned(),
            name.to_owned(),
        )));
        self
    }

    /// 405: the method is not possible here.
    pub fn method_not_allowed(message: impl Into<String>) -> Self {
        Self::new(405, "MethodNotAllowed", message)
    }

    /// 415: the body has a media type that is not supported.
    pub fn unsupported_media_type(message: impl Into<String>) -> Self {
        Self::new(415, "UnsupportedMediaType", message)
    }

    /// 410: the revision is too old to continue from.
    pub fn gone(message: impl Into<String>) -> Self {
        Self::new(410, "Expired", message)
    }

    /// 504: the server has not reached this revision yet.
    pub fn too_new(revision: u64, newest: u64) -> Self {
        let message =
            format!("resourceVersion {revision} is not reached yet, the newest is {newest}");
        Self {
            causes: vec![Cause::new("", &message).because("ResourceVersionTooLarge")],
            retry_after: Some(1),
            ..Self::new(504, "Timeout", message)
        }
    }

    /// 413: the request is too large.
    pub fn too_large(message: impl Into<String>) -> Self {
        Self::new(413, "RequestEntityTooLarge", message)
    }

    /// 403: the request is forbidden.
    pub fn forbidden(message: impl Into<String>) -> Self {
        Self::new(403, "Forbidden", message)
    }

    /// 503: try again after a second.
    pub fn unavailable(message: impl Into<String>) -> Self {
        Self {
            retry_after: Some(1),
            ..Self::new(503, "ServiceUnavailable", message)
        }
    }

    /// 500: the server failed.
    pub fn internal(message: impl Into<String>) -> Self {
        Self::new(500, "InternalError", message)
    }

    /// 422: the object is invalid. `causes` has all fields that are wrong.
    pub fn invalid(group: &str, kind: &str, name: &str, causes: Vec<Cause>) -> Self {
        let list: Vec<String> = causes
            .iter()
            .map(|cause| {
                if cause.field.is_empty() {
                    cause.message.clone()
                } else {
                    format!("{}: {}", cause.field, cause.message)
                }
            })
            .collect();
        let text = if let [one] = &list[..] {
            one.clone()
        } else {
            format!("[{}]", list.join(", "))
        };
        let full = if group.is_empty() {
            kind.to_owned()
        } else {
            format!("{kind}.{group}")
        };
        Self {
            subject: Some(Box::new((
                group.to_owned(),
                kind.to_owned(),
                name.to_owned(),
            ))),
            causes,
            ..Self::new(
                422,
                "Invalid",
                format!("{full} \"{name}\" is invalid: {text}"),
            )
        }
    }

    /// Converts the error into a `Status` object.
    pub fn to_status(&self) -> Value {
        let mut details = json!({});
        if let Some((group, kind, name)) = self.subject.as_deref() {
            for (field, value) in [("name", name), ("group", group), ("kind", kind)] {
                if !value.is_empty() {
                    details[field] = value.clone().into();
                }
            }
        }
        if !self.causes.is_empty() {
            let causes: Vec<Value> = self
                .causes
                .iter()
                .map(|cause| {
                    json!({"reason": cause.reason, "message": cause.message, "field": cause.field})
                })
                .collect();
            details["causes"] = causes.into();
        }
        if let Some(seconds) = self.retry_after {
            details["retryAfterSeconds"] = seconds.into();
        }
        let mut status = json!({
            "kind": "Status",
            "apiVersion": "v1",
            "metadata": {},
            "status": "Failure",
            "message": self.message,
            "reason": self.reason,
            "code": self.code,
        });
        if details != json!({}) {
            status["details"] = details;
        }
        if let Some(token) = &self.resume {
            status["metadata"]["continue"] = token.clone().into();
        }
        escape_all(&mut status);
        status
    }
}

//! A request, and whether it may be repeated.

use bytes::Bytes;
use http::Method;

/// Requests JSON.
pub const ACCEPT_JSON: &str = "application/json";
/// Requests a table that the server renders, or JSON if it has none.
pub const ACCEPT_TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io,application/json";
/// The body is a server-side apply. JSON is valid YAML.
pub const APPLY_PATCH: &str = "application/apply-patch+yaml";
/// The body is a merge patch.
pub const MERGE_PATCH: &str = "application/merge-patch+json";

/// A request.
#[derive(Debug, Clone)]
pub struct Request {
    /// The method.
    pub method: Method,
    /// Path and query.
    pub path: String,
    /// Media type of the body.
    pub content_type: Option<&'static str>,
    /// Media types that are accepted as the answer.
    pub accept: &'static str,
    /// The body.
    pub body: Bytes,
    /// Whether the request can safely be sent twice.
    pub repeatable: bool,
    /// The body to use for repetitions once the request may have been carried out.
    pub again: Option<Bytes>,
    /// Whether the age of the answer does not matter to people.
    pub quiet: bool,
}

impl Request {
    /// A request that reads `path`.
    pub fn get(path: impl Into<String>) -> Self {
        Self {
            method: Method::GET,
            path: path.into(),
            content_type: None,
            accept: ACCEPT_JSON,
            body: Bytes::new(),
            repeatable: true,
            again: None,
            quiet: false,
        }
    }

    /// Does not tell people how old the answer is.
    #[must_use]
    pub const fn quiet(mut self) -> Self {
        self.quiet = true;
        self
    }

    /// A request that sends `body`. It is not repeatable unless marked as such.
    pub fn write(
        method: Method,
        path: impl Into<String>,
        content_type: &'static str,
        body: impl Into<Bytes>,
    ) -> Self {
        Self {
            method,
            path: path.into(),
            content_type: Some(content_type),
            accept: ACCEPT_JSON,
            body: body.into(),
            repeatable: false,
            again: None,
            quiet: false,
        }
    }

    /// Requests a table.
    #[must_use]
    pub const fn table(mut self) -> Self {
        self.accept = ACCEPT_TABLE;
        self
    }

    /// Marks the request as safe to repeat.
    #[must_use]
    pub const fn repeatable(mut self) -> Self {
        self.repeatable = true;
        self
    }

    /// Marks the request as safe to repeat, with `body` instead once it may have been carried out.
    #[must_use]
    pub fn repeatable_as(mut self, body: impl Into<Bytes>) -> Self {
        self.again = Some(body.into());
        self.repeatable()
    }

    /// Switches to the body for repetitions: the request may have been carried out.
    pub(super) fn doubt(&mut self) {
        if let Some(body) = self.again.take() {
            self.body = body;
        }
    }
}

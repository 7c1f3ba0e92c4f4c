//! An answer, and what its headers say.

use std::time::Duration;

use bytes::Bytes;
use http::HeaderMap;
use serde::de::DeserializeOwned;

use super::ClientError;

/// A successful answer.
#[derive(Debug, Clone)]
pub struct Response {
    /// HTTP status code, 2xx.
    pub status: u16,
    /// The address that answered.
    pub address: String,
    /// The site of the node that answered.
    pub served_by: Option<String>,
    /// Warnings from the server.
    pub warnings: Vec<String>,
    /// Path of the request.
    pub(super) path: String,
    /// The body.
    pub body: Bytes,
}

impl Response {
    /// Parses the body as JSON.
    ///
    /// # Errors
    /// When it has another form.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T, ClientError> {
        serde_json::from_slice(&self.body).map_err(|source| ClientError::Answer {
            address: self.address.clone(),
            path: self.path.clone(),
            source,
        })
    }
}

/// Which node answered a read, and how much of the federation it sees.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct View {
    /// The site of the node that answered.
    pub served_by: Option<String>,
    /// How old the answer may be, if the node has not confirmed it with a majority.
    pub age: Option<String>,
    /// The number of members that the node has contact with, and of all members.
    pub coverage: Option<(u32, u32)>,
    /// The first sites that it has no contact with.
    pub unheard: Vec<String>,
}

impl View {
    pub(super) fn of(headers: &HeaderMap) -> Self {
        let age = header_text(headers, "krake-age-ms").map(|age| {
            let age = age.parse().map(Duration::from_millis);
            age.map_or_else(
                |_| "it does not know how old that is".to_owned(),
                |age| format!("up to {} old", humantime::format_duration(age)),
            )
        });
        let coverage = header_text(headers, "krake-coverage").and_then(|text| {
            let (heard, members) = text.split_once('/')?;
            Some((heard.parse().ok()?, members.parse().ok()?))
        });
        Self {
            served_by: header_text(headers, "krake-served-by"),
            age,
            coverage,
            unheard: (header_text(headers, "krake-unheard").iter())
                .flat_map(|names| names.split(',').map(str::to_owned))
                .collect(),
        }
    }

    /// Whether the node lacks contact with some members.
    pub fn is_partial(&self) -> bool {
        self.coverage
            .is_some_and(|(heard, members)| heard < members)
    }
}

pub(super) fn header_text(headers: &HeaderMap, name: &str) -> Option<String> {
    headers
        .get(name)
        .and_then(|value| value.to_str().ok())
        .map(ToOwned::to_owned)
}

/// The texts of `Warning` headers: `299 - "text"`.
pub(super) fn warnings(headers: &HeaderMap) -> Vec<String> {
    headers
        .get_all(http::header::WARNING)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .map(|value| {
            let text = value.splitn(3, ' ').nth(2).unwrap_or(value);
            let inner = text
                .strip_prefix('"')
                .and_then(|text| text.strip_suffix('"'));
            let parts = inner.unwrap_or(text).split("\\\\");
            Vec::from_iter(parts.map(|part| part.replace("\\\"", "\""))).join("\\")
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warnings_are_unquoted() {
        let mut headers = HeaderMap::new();
        headers.append(
            "warning",
            "299 - \"unknown field \\\"a\\\"\"".parse().unwrap(),
        );
        assert_eq!(warnings(&headers), ["unknown field \"a\""]);
    }
}

//! The forms in which clients ask for objects: complete, as a table, or only their metadata
//! (Kubernetes' "alternate representations of resources").

use std::borrow::Cow;
use std::sync::Arc;

use http::{HeaderMap, header};
use jiff::Timestamp;
use serde_json::{Value, json};

use super::query::{Query, include};
use super::typed;
use crate::error::ApiError;
use crate::kinds::Kind;
use crate::table::{self, Include};

/// The size of the parts in which a list is sent, about.
const PART_BYTES: usize = 64 * 1024;

/// A form in which objects are returned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Form {
    /// The complete objects.
    Whole,
    /// A `Table` for people.
    Table(Include),
    /// `PartialObjectMetadata`, for informers that only need metadata.
    Metadata,
}

/// The media types in `Accept` with their parameters, best first.
fn accepted(headers: &HeaderMap) -> impl Iterator<Item = (&str, impl Iterator<Item = &str>)> {
    let accept = headers.get(header::ACCEPT);
    let accept = accept.and_then(|value| value.to_str().ok());
    let parts = accept.unwrap_or_default().split(',').map(str::trim);
    parts.filter(|part| !part.is_empty()).map(|part| {
        let mut words = part.split(';').map(str::trim);
        (words.next().unwrap_or_default(), words)
    })
}

fn is_json(media: &str) -> bool {
    matches!(media, "application/json" | "application/*" | "*/*")
}

/// Whether the client accepts JSON.
pub(super) fn accepts_json(headers: &HeaderMap) -> bool {
    let mut accepted = accepted(headers).map(|(media, _)| media).peekable();
    accepted.peek().is_none() || accepted.any(is_json)
}

/// The value of `as` and of `v` in each JSON media type that the client accepts, best first.
fn forms(headers: &HeaderMap) -> impl Iterator<Item = (Option<&str>, Option<&str>)> {
    let json = accepted(headers).filter(|(media, _)| is_json(media));
    json.map(|(_, parameters)| {
        let (mut form, mut version) = (None, None);
        for parameter in parameters {
            match parameter.split_once('=') {
                Some(("as", name)) => form = Some(name),
                Some(("v", name)) => version = Some(name),
                _ => {}
            }
        }
        (form, version)
    })
}

/// Whether a client that accepts JSON accepts complete objects.
pub(super) fn accepts_whole(headers: &HeaderMap) -> bool {
    let mut forms = forms(headers).peekable();
    forms.peek().is_none() || forms.any(|(form, _)| form.is_none())
}

/// Whether the client prefers aggregated discovery to a list of groups.
pub(super) fn wants_aggregated(headers: &HeaderMap) -> bool {
    let mut preferred = forms(headers).take_while(|(form, _)| form.is_some());
    preferred.any(|form| form == (Some("APIGroupDiscoveryList"), Some("v2")))
}

impl Form {
    pub(super) fn of(headers: &HeaderMap, query: &Query) -> Result<Self, ApiError> {
        for form in forms(headers) {
            match form {
                (None, _) => return Ok(Self::Whole),
                (Some("Table"), Some("v1")) => return include(query).map(Self::Table),
                (Some("PartialObjectMetadata" | "PartialObjectMetadataList"), Some("v1")) => {
                    return Ok(Self::Metadata);
                }
                // Continue: the server may know the next media type.
                _ => {}
            }
        }
        Ok(Self::Whole)
    }

    /// Returns one object in this form.
    pub(super) fn one<'a>(self, kind: &Kind, object: &'a Value) -> Cow<'a, Value> {
        match self {
            Self::Whole => typed(kind, object),
            Self::Table(include) => Cow::Owned(table::of_one(kind, &typed(kind, object), include)),
            Self::Metadata => Cow::Owned(table::metadata_of(object)),
        }
    }

    /// Returns one object of a list. `now` is the time for ages.
    fn item<'a>(self, kind: &Kind, object: &'a Value, now: Timestamp) -> Cow<'a, Value> {
        match self {
            Self::Table(include) => {
                Cow::Owned(table::row(kind, &typed(kind, object), include, now))
            }
            Self::Whole | Self::Metadata => self.one(kind, object),
        }
    }

    /// Returns a list without its metadata and objects, and the name of the field for the objects.
    fn list(self, kind: &Kind) -> (Value, &'static str) {
        let (kind, api_version) = match self {
            Self::Whole => (format!("{}List", kind.kind), kind.api_version()),
            Self::Table(_) => return (table::head(kind), "rows"),
            Self::Metadata => (
                "PartialObjectMetadataList".to_owned(),
                "meta.k8s.io/v1".to_owned(),
            ),
        };
        (json!({"kind": kind, "apiVersion": api_version}), "items")
    }

    /// The `apiVersion` and `kind` of a watch's bookmarks.
    pub(super) fn bookmark(self, kind: &Kind) -> (String, String) {
        match self {
            Self::Whole | Self::Table(_) => (kind.api_version(), kind.kind.clone()),
            Self::Metadata => (
                "meta.k8s.io/v1".to_owned(),
                "PartialObjectMetadata".to_owned(),
            ),
        }
    }
}

/// The text of a list, to which objects are added one by one. Its metadata comes last, because it
/// says where the next page begins.
pub(super) struct ListText {
    form: Form,
    kind: Arc<Kind>,
    /// The time for the ages in all rows.
    now: Timestamp,
    /// The text that has not been sent yet.
    text: String,
    /// The text before the next object.
    separator: &'static str,
}

impl ListText {
    pub(super) fn new(form: Form, kind: &Arc<Kind>) -> Self {
        let (head, objects) = form.list(kind);
        let mut text = head.to_string();
        // Remove the closing brace: more fields follow.
        text.pop();
        text.push_str(&format!(",\"{objects}\":["));
        Self {
            form,
            kind: Arc::clone(kind),
            now: Timestamp::now(),
            text,
            separator: "",
        }
    }

    pub(super) fn add(&mut self, object: &Value) {
        let item = self.form.item(&self.kind, object, self.now);
        self.text.push_str(self.separator);
        self.text.push_str(&item.to_string());
        self.separator = ",";
    }

    /// Returns the text since the last part, once it is long enough.
    pub(super) fn part(&mut self) -> Option<String> {
        (self.text.len() >= PART_BYTES).then(|| std::mem::take(&mut self.text))
    }

    /// Returns the last part.
    pub(super) fn end(self, metadata: &Value) -> String {
        format!("{}],\"metadata\":{metadata}}}", self.text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_form_that_is_known_counts() {
        let table = "application/json;as=Table;v=v1;g=meta.k8s.io,application/json";
        let old = "application/json;as=Table;v=v1beta1;g=meta.k8s.io, application/json;as=Table;v=v1;g=meta.k8s.io";
        let metadata = "application/vnd.kubernetes.protobuf;as=PartialObjectMetadata;g=meta.k8s.io;v=v1,application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1,application/json";
        for (accept, form) in [
            ("", Form::Whole),
            ("application/json", Form::Whole),
            (table, Form::Table(Include::Metadata)),
            (old, Form::Table(Include::Metadata)),
            (metadata, Form::Metadata),
            (
                "application/json, application/json;as=Table;v=v1",
                Form::Whole,
            ),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(header::ACCEPT, accept.parse().unwrap());
            assert!(accepts_json(&headers), "{accept}");
            let found = Form::of(&headers, &Query::default());
            assert_eq!(found.unwrap(), form, "{accept}");
        }
        let mut headers = HeaderMap::new();
        headers.insert(header::ACCEPT, "text/html;q=1".parse().unwrap());
        assert!(!accepts_json(&headers));
    }
}

//! Reads Kubernetes manifests: which pods they create, what these request, what scales them, and
//! what they need from a site. Placement, quotas and drivers all count with these answers.

pub mod needs;
pub mod pods;
pub mod requests;
pub mod scalers;

use serde_json::Value;

/// A value that Kubernetes would refuse.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unreadable {
    /// The field below the object that was read, such as `.spec.replicas`.
    pub path: String,
    /// What is wrong, and what to write instead.
    pub message: String,
}

/// The list in a field, which is empty if there is none.
pub fn list<'a>(value: &'a Value, key: &str) -> &'a [Value] {
    value[key].as_array().map_or(&[], Vec::as_slice)
}

/// The beginning of a text that a message quotes.
fn quoted(mut text: String) -> String {
    text.truncate(text.floor_char_boundary(80));
    text
}

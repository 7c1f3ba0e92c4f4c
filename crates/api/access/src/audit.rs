//! The audit record of a request.

use krake_model::Timestamp;
use serde::{Deserialize, Serialize};

/// The longest text in a record, in bytes. Strangers choose some of them.
const TEXT_BYTES_MAX: usize = 300;

/// Who asked which node for what, and what became of it. It never has the content of an object.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Record {
    /// When the record was made, by the node's clock.
    pub time: Timestamp,
    /// The name of the user. Empty if the client could not prove one.
    pub user: String,
    /// How the user proved it, such as `token 3f2a91c0` or `issuer campus`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub credential: String,
    /// The site whose node was asked.
    pub site: String,
    /// The client's address, or its user id at the node's socket.
    pub address: String,
    /// The verb, such as `patch`.
    pub verb: String,
    /// The kind, such as `applications` or `pods/exec`, or a path.
    pub resource: String,
    /// The namespace of the object.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub namespace: String,
    /// The name of the object.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// Whether the request was carried out.
    pub verdict: Verdict,
    /// The HTTP status of a refusal, or the command of a shell.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub detail: String,
}

/// What became of a request.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Verdict {
    /// It was carried out.
    #[default]
    Allowed,
    /// It was not.
    Refused,
}

impl Record {
    /// Shortens the texts that a client chooses.
    #[must_use]
    pub fn bounded(mut self) -> Self {
        let (verb, resource, name) = (&mut self.verb, &mut self.resource, &mut self.name);
        for text in [verb, resource, name, &mut self.namespace, &mut self.detail] {
            text.truncate(text.floor_char_boundary(TEXT_BYTES_MAX));
        }
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_is_stored_as_this_json() {
        let stored = r#"{"time":"2025-11-24T16:00:00.123Z","user":"anna","credential":"token 3f2a91c0","site":"oslo","address":"192.0.2.7:4711","verb":"create","resource":"pods/exec","namespace":"team-a","name":"web-0","verdict":"refused","detail":"403"}"#;
        let record: Record = serde_json::from_str(stored).unwrap();
        assert_eq!((&*record.user, record.verdict), ("anna", Verdict::Refused));
        assert_eq!(serde_json::to_string(&record).unwrap(), stored);
        let long = Record {
            name: "ü".repeat(TEXT_BYTES_MAX),
            ..record
        };
        assert_eq!(long.bounded().name.len(), TEXT_BYTES_MAX);
    }
}

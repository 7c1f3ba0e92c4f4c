//! The requests and answers about the recovery key of the federation, and the Secrets under it.

use krake_model::NodeId;
use serde::{Deserialize, Serialize};

/// The path at which administrators read and set the key's public half.
pub const PATH: &str = "/v1/recovery-key";
/// The path that takes the private half.
pub const USE: &str = "/v1/recovery-key/use";
/// The path with the findings about Secrets that are not encrypted, or cannot be decrypted.
pub const CHECKS: &str = "/v1/checks/secrets";

/// The answer at [`PATH`].
#[derive(Debug, Serialize, Deserialize)]
pub struct RecoveryKey {
    /// The public half, if there is a key.
    pub id: Option<NodeId>,
}

/// A request to [`PATH`].
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NewKey {
    /// The public half of the new key.
    pub id: NodeId,
    /// That of the present key. The request is refused if the federation has another one.
    pub replaces: Option<NodeId>,
}

/// What a recovery key has done for one application. [`USE`] answers with a list of these.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recovered {
    /// The application, as `NAMESPACE/NAME`.
    pub application: String,
    /// The sites that can read its Secrets now.
    pub holders: Vec<String>,
    /// Why its Secrets have not come back.
    pub problem: Option<String>,
}

/// How far the excluded sites are with removing the readable Secrets of an application.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Removal {
    /// The sites that its constraints on `country` and `operator` exclude.
    pub excluded: Vec<String>,
    /// What is not done yet.
    pub waits_for: Option<String>,
    /// Why waiting would not help.
    pub problem: Option<String>,
    /// The value of `since` for the next request, once the nodes were asked to purge their disks.
    pub since: Option<u64>,
    /// What excluded sites may still have, although all else is done.
    pub remains: Vec<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_format_of_a_recovery_stays() {
        let text = r#"{"application":"shop/objects","holders":["dresden"],"problem":null}"#;
        let read: Recovered = serde_json::from_str(text).unwrap();
        assert_eq!(serde_json::to_string(&read).unwrap(), text);
    }
}

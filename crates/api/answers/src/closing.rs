//! `/v1/closing/SITE`: what would change if a site closed all namespaces.

use std::collections::BTreeSet;

use krake_model::Timestamp;
use serde::{Deserialize, Serialize};

/// A site's answer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Closing {
    /// The site's time, which also dates its adoptions.
    pub now: Timestamp,
    /// Whether its operator has chosen openness.
    pub is_open: bool,
    /// The namespaces that are open at the site, or would be if they came.
    pub namespaces: BTreeSet<String>,
    /// Whether the permissions of pods would become strict.
    pub tightens_rights: bool,
    /// The known calls, Roles and ports that it affects, each as a sentence.
    pub effects: Vec<String>,
}

impl Closing {
    /// Whether closing would change nothing.
    pub fn is_done(&self) -> bool {
        self.namespaces.is_empty() && !self.tightens_rights
    }
}

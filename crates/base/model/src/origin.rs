//! Where the data of a volume comes from, and what has happened to it.
//!
//! The site stores this with the volume, so it outlasts a restore of the catalog. A stored volume
//! may have no origin, and every rule must do without one.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::Timestamp;
use crate::loss::Loss;

/// The Jobs, Pods and hooks that have ended, by kind and name, such as `Job/seed`.
pub type Ends = BTreeMap<String, End>;

/// The end of a Job, a Pod or a hook.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct End {
    /// The digest of its manifest.
    pub digest: String,
    /// Whether it has failed permanently.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_failed: bool,
    /// Whether its user has removed it from the application since.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_removed: bool,
}

/// What a site knows about the data of one volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Origin {
    /// When the volume began empty, or the instant of the data that it continues. `None`: unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub since: Option<Timestamp>,
    /// The site of the volume that it continues.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
    /// When its application began with empty volumes. All copies of that data have the same time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub began: Option<Timestamp>,
    /// The work that has ended on this data. `None`: unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ended: Option<Ends>,
    /// The empty starts that this data comes from, and that its user has not confirmed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub losses: Vec<Loss>,
    /// The ids of the losses that are settled, oldest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub confirmed: Vec<String>,
    /// The newest incarnation of the catalog that has known the volume and all its losses.
    pub incarnation: u32,
    /// Whether the volume looked emptied or damaged when it was last used.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub looks_lost: bool,
    /// Whether the volume is kept only because a restored catalog does not know its claim.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_forgotten: bool,
}

impl Origin {
    /// The origin in one word, for tables.
    pub fn short(&self) -> String {
        let from = self.from.as_deref().unwrap_or("Empty");
        let start = self.since.map_or_else(
            || "Unknown".to_owned(),
            |since| format!("{from}@{}", since.to_seconds_string()),
        );
        match self.looks_lost {
            true => format!("{start},Damaged"),
            false => start,
        }
    }
}

/// What the volumes of a copy say together: a part of its report, and `status.origin`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct DataOrigin {
    /// The site that has the volumes.
    pub site: String,
    /// See [`Origin::began`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub began: Option<Timestamp>,
    /// The ids of the losses that are settled.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub confirmed: BTreeSet<String>,
    /// The losses that the assignment lacks, because the catalog was restored.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub forgotten: Vec<Loss>,
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::NodeId;

    #[test]
    fn the_stored_fields_keep_their_names() {
        let at = "1970-01-01T00:00:01.000Z";
        let site = json!({"node": NodeId::from_bytes([1; 32]), "site": "oslo", "backend": "a"});
        let losses = json!([{"id": "l", "dataAt": site, "emptyAt": site}]);
        let stored = json!({"since": at, "from": "oslo", "began": at, "losses": losses,
            "ended": {"Job/seed": {"digest": "d", "hasFailed": true, "isRemoved": true}},
            "confirmed": ["k"],
            "incarnation": 7, "looksLost": true, "isForgotten": true});
        let read = Origin::deserialize(&stored).unwrap();
        assert_eq!(json!(read), stored);
        assert_eq!(read.short(), "oslo@1970-01-01T00:00:01Z,Damaged");
        assert_eq!(Origin::default().short(), "Unknown");
        let shown = json!({"site": "oslo", "began": at, "confirmed": ["k"], "forgotten": losses});
        assert_eq!(json!(DataOrigin::deserialize(&shown).unwrap()), shown);
    }
}

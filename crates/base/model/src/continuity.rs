//! The records with which an application continues on its data as it was before a stop.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::Timestamp;

/// An object that is not ready or has not ended: an entry of `status.unready`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Unready {
    /// Its kind and name, such as `Deployment/web`.
    pub name: String,
    /// Why it is listed.
    pub state: UnreadyState,
    /// The digest of its manifest, if it is a Job that has failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub digest: Option<String>,
    /// Its ready pods.
    pub ready: u32,
    /// When it became unready, lost its last ready pod, or got its first. Only a status has this.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub since: Option<Timestamp>,
    /// When it began, if it is work that runs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub started: Option<Timestamp>,
    /// Whether it is work that allows no retry.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_one_try: bool,
    /// Whether pods of an earlier revision run in its place, or until it has ended.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_outdated: bool,
    /// Whether its pods mount a claim.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub mounts: bool,
    /// Whether a Service selects its pods.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub serves: bool,
    /// Whether it was not ready before the last move either, so that the move does not wait for it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_excused: bool,
}

/// The state of an [`Unready`] object.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum UnreadyState {
    /// It may become ready by itself.
    #[default]
    Starting,
    /// A pod crashes, lacks its image, or fits on no Kubernetes node.
    Stuck,
    /// A Job, a hook or a run of a CronJob has not ended.
    Running,
    /// A Job or a hook has failed permanently.
    Failed,
    /// The site refuses the assigned revision.
    Refused,
}

impl Unready {
    /// Whether it keeps all objects of the assigned revision from being applied.
    pub const fn withholds(&self) -> bool {
        self.is_outdated && !matches!(self.state, UnreadyState::Starting | UnreadyState::Stuck)
    }
}

/// The revisions that may have run on the data last, by their names in the history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Lineage {
    /// The revision that a site was last told to run.
    pub assigned: String,
    /// When it replaced another one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since: Option<Timestamp>,
    /// That other one, until the site has applied `assigned`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub before: Option<String>,
    /// The revision of the outgoing copy, which goes on with it if the move is called off.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outgoing: Option<String>,
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::assignment::CarryOver;
    use crate::transfer::{Doubt, Transfer};
    use crate::{Epoch, NodeId, Timestamp};

    #[test]
    fn the_stored_fields_keep_their_names() {
        let (at, node) = (Timestamp::from_millis(1), NodeId::from_bytes([1; 32]));
        let site = json!({"node": node, "site": "oslo", "backend": "default"});
        let left =
            json!({"at": at, "epoch": Epoch::default(), "claims": ["data"], "isStandby": true});
        let copied = json!({"from": site, "to": site, "left": left, "later": ["Job/seed"]});
        let unready = json!({"name": "Job/seed", "state": "Failed", "ready": 0, "isOutdated": true,
            "digest": "c", "mounts": true, "serves": true, "isExcused": true});
        let stored = json!({"copied": copied, "rewound": copied, "unready": [unready],
            "lineage": {"assigned": "b", "since": at, "before": "a"}});
        let read: CarryOver = serde_json::from_value(stored.clone()).unwrap();
        assert_eq!(json!(read), stored);
        let stored = json!({"id": "1", "from": site, "to": site, "stage": "Fencing", "stops": 1,
            "kept": left, "succeeds": left, "holdsUntil": at, "frozenSince": at,
            "alarm": {"claims": ["data"], "capturedAt": at, "isAccepted": false, "doubtedAt": at}});
        let read: Transfer = serde_json::from_value(stored.clone()).unwrap();
        assert_eq!(json!(read), stored);
        let sent = json!({"claims": ["data"], "since": at, "evidence": "Crashed", "message": "a"});
        let read: Doubt = serde_json::from_value(sent.clone()).unwrap();
        assert_eq!(json!(read), sent);
    }
}

//! Dependents: the objects that a backend's controllers create for applications.

use krake_model::AppKey;
use krake_model::volume::{KeptReason, KeptVolume};
use serde_json::Value;

/// The kinds of dependents that users see.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DependentKind {
    /// Pods, and machines in the form of pods.
    Pod,
    /// The Jobs of CronJobs and operators.
    Job,
    /// The claims of StatefulSets and operators.
    Claim,
}

impl DependentKind {
    /// All kinds.
    pub const ALL: [Self; 3] = [Self::Pod, Self::Job, Self::Claim];

    /// Its API group.
    pub const fn group(self) -> &'static str {
        match self {
            Self::Pod | Self::Claim => "",
            Self::Job => "batch",
        }
    }

    /// Its name in manifests.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Pod => "Pod",
            Self::Job => "Job",
            Self::Claim => "PersistentVolumeClaim",
        }
    }

    /// Its name in paths and roles.
    pub const fn plural(self) -> &'static str {
        match self {
            Self::Pod => "pods",
            Self::Job => "jobs",
            Self::Claim => "persistentvolumeclaims",
        }
    }
}

/// An object that a controller has created for an application.
#[derive(Debug, Clone, PartialEq)]
pub struct Dependent {
    /// The application.
    pub app: AppKey,
    /// The object, as the backend has it.
    pub object: Value,
}

/// What a user can do to a dependent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Alteration {
    /// Delete it, together with its own dependents.
    Delete {
        /// The time that a pod gets to stop. `None` means its own grace period.
        grace_seconds: Option<u32>,
    },
    /// Let a claim request this much storage, such as `20Gi`.
    Grow(String),
    /// Merge labels and annotations into the metadata of a pod.
    Relabel(Value),
    /// Add these ephemeral containers to a pod.
    Debug(Vec<Value>),
}

/// Whether users see a kept volume as a claim, because a StatefulSet that is installed again would
/// get it back. The older data that a move has left is only a Volume, so that a deletion by label
/// never reaches it.
pub fn is_shown_as_claim(volume: &KeptVolume) -> bool {
    let keeping = &volume.keeping;
    keeping.source.starts_with("StatefulSet/")
        && keeping.reason != KeptReason::Moved
        && volume.is_in_place()
}

#[cfg(test)]
mod tests {
    use krake_model::Epoch;
    use serde_json::json;

    use super::*;

    #[test]
    fn only_volumes_that_a_stateful_set_would_get_back_are_shown_as_claims() {
        let is_shown = |source: &str, reason: &str, location: &str| {
            let volume = json!({"app": AppKey::new("shop", "db"), "epoch": Epoch::default(),
                "uid": "00000000-0000-0000-0000-000000000001", "since": krake_model::Timestamp::from_millis(0),
                "claim": "data-db-0", "source": source, "reason": reason, "location": location,
                "id": "1", "size": "1Gi", "bound": true, "canSetAside": false});
            is_shown_as_claim(&serde_json::from_value(volume).unwrap())
        };
        let (set, in_place) = ("StatefulSet/db", "shop/data-db-0");
        assert!(is_shown(set, "Deleted", in_place) && is_shown(set, "Removed", in_place));
        assert!(!is_shown(set, "Moved", in_place));
        assert!(!is_shown(set, "Deleted", "shop/data-db-0-kept-1"));
        assert!(!is_shown(
            "PersistentVolumeClaim/data-db-0",
            "Deleted",
            in_place
        ));
    }
}

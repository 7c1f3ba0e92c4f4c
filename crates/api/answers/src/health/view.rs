//! The part of a node's view on which health depends.

use std::collections::BTreeSet;
use std::time::Duration;

use krake_model::{AppKey, GroupId, Timestamp};

use crate::status::FederationStatus;

/// The default of `migration.readyTimeout` at a node that does not tell its own.
const READY_TIMEOUT: Duration = Duration::from_secs(300);

/// What a node knows beside the status of an application.
#[derive(Clone, Debug, Default)]
pub struct View {
    /// The time.
    pub now: Timestamp,
    pub(super) ready_timeout: Duration,
    pub(super) silent: BTreeSet<String>,
    pub(super) without_quorum: BTreeSet<String>,
    shards: u16,
}

impl View {
    /// A view in which all sites answer.
    pub fn at(now: Timestamp) -> Self {
        Self {
            now,
            ready_timeout: READY_TIMEOUT,
            ..Self::default()
        }
    }

    /// The view of the node that has this status. `now` counts if the node does not tell its time.
    pub fn of(status: &FederationStatus, now: Timestamp) -> Self {
        let silent = status.sites.iter().filter(|site| site.is_silent());
        Self {
            now: status.now.unwrap_or(now),
            ready_timeout: status
                .ready_timeout_seconds
                .map_or(READY_TIMEOUT, Duration::from_secs),
            silent: silent.map(|site| site.name.clone()).collect(),
            without_quorum: status
                .without_quorum()
                .map(|one| one.group.clone())
                .collect(),
            shards: status.federation.shards,
        }
    }

    /// Whether the same sites and quorums are missing in both views.
    pub fn is_like(&self, other: &Self) -> bool {
        (&self.silent, &self.without_quorum) == (&other.silent, &other.without_quorum)
    }

    /// Whether a group has a quorum.
    pub fn has_quorum(&self, group: GroupId) -> bool {
        !self.without_quorum.contains(&group.to_string())
    }

    pub(super) fn is_current(&self, app: &AppKey) -> bool {
        self.has_quorum(GroupId::of_shard(app.shard(self.shards.max(1))))
    }
}

//! The part of a node's view on which health depends.

use std::collections::BTreeSet;
use std::time::Duration;

use krake_model::application::CopyStatus;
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
    /// The backends that do not answer their nodes, each with its site.
    pub(super) silent_backends: BTreeSet<(String, String)>,
    pub(super) without_quorum: BTreeSet<String>,
    /// Whether the node waits for a higher level, so that no status is updated.
    pub(super) is_paused: bool,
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
        let backends = status.sites.iter().flat_map(|site| {
            let names = site.silent_backends.iter().filter(|_| !site.is_silent());
            names.map(|name| (site.name.clone(), name.clone()))
        });
        Self {
            silent_backends: backends.collect(),
            now: status.now.unwrap_or(now),
            ready_timeout: status
                .ready_timeout_seconds
                .map_or(READY_TIMEOUT, Duration::from_secs),
            silent: silent.map(|site| site.name.clone()).collect(),
            without_quorum: status
                .without_quorum()
                .map(|one| one.group.clone())
                .collect(),
            is_paused: status.pause.is_some(),
            shards: status.federation.shards,
        }
    }

    /// Whether the same sites, backends and quorums are missing in both views.
    pub fn is_like(&self, other: &Self) -> bool {
        (&self.silent, &self.without_quorum) == (&other.silent, &other.without_quorum)
            && self.silent_backends == other.silent_backends
            && self.is_paused == other.is_paused
    }

    /// Whether a group has a quorum.
    pub fn has_quorum(&self, group: GroupId) -> bool {
        !self.without_quorum.contains(&group.to_string())
    }

    /// Whether the node or the cluster of a copy is silent. Its status shows that only after
    /// `failover.detectAfter`.
    pub(super) fn is_silent(&self, copy: &CopyStatus) -> bool {
        self.silent.contains(&copy.site) || self.has_silent_cluster(copy)
    }

    pub(super) fn has_silent_cluster(&self, copy: &CopyStatus) -> bool {
        let mut all = self.silent_backends.iter();
        all.any(|(site, backend)| (site, backend) == (&copy.site, &copy.backend))
    }

    pub(super) fn is_current(&self, app: &AppKey) -> bool {
        self.has_quorum(GroupId::of_shard(app.shard(self.shards.max(1))))
    }
}

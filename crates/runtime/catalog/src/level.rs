//! The level of a federation: a number that only rises, and that every member's program has to
//! know.
//!
//! Formats say what the members read now, and an operator can still go back to an older program.
//! The level rules that out: it is in the data directory of each node, and a node that joins has to
//! know it. So a [`Feature`] that an older node would misread waits for its level.
//!
//! The newest level stays open until a version with it is released. More features may enter it, and
//! builds in between need not read each other's data. A released level never changes.

use crate::catalog::Catalog;
use crate::records::{Home, Key};

/// The level of federations that 0.4.0 or an earlier version has founded.
pub const FIRST: u32 = 1;
/// The meta group's key of the level. It is absent at the first one.
pub const KEY: &str = "level";
/// The code with which a node is refused that does not know the level.
pub const TOO_OLD: &str = "krake::too-old";

macro_rules! features {
    ($($(#[$doc:meta])* $feature:ident = $level:literal,)*) => {
        /// Something that a federation allows only from a certain level.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Feature {
            $($(#[$doc])* $feature,)*
        }

        impl Feature {
            /// The lowest level that allows the feature.
            pub const fn level(self) -> u32 {
                match self {
                    $(Self::$feature => $level,)*
                }
            }
        }

        /// The highest level that this program knows, and the level of new federations. Gates ask
        /// a [`Feature`] instead, so that they stay open when this number rises.
        pub const NEWEST: u32 = {
            let mut newest = FIRST;
            $(if $level > newest {
                newest = $level;
            })*
            newest
        };
    };
}

features! {
    /// Namespaces that a site's operator adopts or releases.
    Adoption = 3,
    /// Sites that answer "later" to new applications. Older owners would ask again without end.
    BusySites = 4,
    /// Defaults for applications that look ahead, and have a minimum gain for each metric.
    Forecasts = 3,
    /// The deletion of plain objects after their owners.
    GarbageCollection = 5,
    /// Gateways between sites.
    Gateways = 2,
    /// The earlier revisions of applications.
    History = 2,
    /// The fields `https` and `redirect` of exposed Services.
    Https = 3,
    /// Fields of manifests that a site leaves to its cluster.
    IgnoredFields = 3,
    /// Volumes that outlast their application.
    KeptVolumes = 2,
    /// Sockets that are limited to their own site.
    LimitedOperators = 3,
    /// Applications that consist of virtual machines.
    Machines = 2,
    /// Another size for machines with data, and the field `readyPort`.
    MachineSettings = 3,
    /// Standbys that keep their capture after a crash, and before a start from them.
    HeldCaptures = 5,
    /// Services that are offered to other namespaces.
    OffersToNamespaces = 3,
    /// Pins, overlaps of applications, and the setting for exchanges.
    MoveSettings = 2,
    /// Resumable Jobs. An older node would run them without a pause.
    Pauses = 5,
    /// Kubernetes objects without an Application around them.
    PlainObjects = 2,
    /// Quotas for objects of built-in kinds and for limits, and quotas that go with their
    /// namespace.
    QuotaKeys = 5,
    /// PodTemplates as plain objects.
    PodTemplates = 5,
    /// Roles and bindings for ServiceAccounts.
    ServiceAccounts = 2,
    /// CustomResourceDefinitions, and their objects as plain objects.
    CustomResources = 3,
    /// Plain Jobs that are placed by themselves, and the queues of sites.
    Batches = 4,
    /// Sealed namespaces.
    Seals = 3,
    /// The copies of a Placement in a record of their own.
    SeparateCopies = 4,
    /// Stored decisions that have only the best sites.
    ShortDecisions = 3,
    /// Moves with data, and standbys.
    Transfers = 3,
    /// Moves and standbys of volumes that cannot be mounted twice.
    ColdTransfers = 4,
    /// Objects for Prometheus in an application with `failover.mode: exclusive`.
    ExclusiveMonitors = 4,
    /// A start from the volumes that a move has left, as from a standby.
    KeptStandby = 4,
    /// Volume objects for claims that belong to no application.
    UnownedClaims = 4,
    /// Jobs that wait for a better hour, and `ttlAfterFinished`.
    WaitingJobs = 3,
    /// Pods and operators' kinds that are placed like Jobs, constraints of one Job, Jobs that are
    /// wider than their quota, and the queue for overlapping runs of CronJobs.
    Work = 5,
    /// Everything that nodes of the last release would drop or misread. New features share this
    /// gate.
    Unreleased = 6,
}

impl Feature {
    /// Whether a federation of this level allows the feature.
    pub const fn is_allowed_at(self, level: u32) -> bool {
        self.level() <= level
    }

    /// Whether the level in this node's replica allows the feature.
    pub fn is_allowed(self, catalog: &Catalog) -> bool {
        self.is_allowed_at(of(catalog))
    }

    /// Why the feature is refused at a lower level. The text follows the name of the refused thing.
    pub fn needs(self) -> String {
        format!(
            "needs level {} of the federation: upgrade every node, then run `krakectl upgrade finish`",
            self.level()
        )
    }
}

/// The record of the level.
pub fn key() -> Key<u32> {
    Key::new(Home::META, KEY)
}

/// The level in this node's replica.
pub fn of(catalog: &Catalog) -> u32 {
    catalog.read(&key()).map_or(FIRST, |(level, _)| level)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_feature_is_allowed_from_its_own_level_on() {
        let allowed = [1, 2, 3, 4].map(|level| Feature::Gateways.is_allowed_at(level));
        assert_eq!(allowed, [false, true, true, true]);
        assert!(Feature::Gateways.needs().starts_with("needs level 2 of"));
    }
}

//! The epoch of a placement, by which a site refuses older decisions.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The epoch of a committed placement: incarnation, term and index, compared in that order.
///
/// For each application UID, a site refuses epochs that are older than the newest one it has seen.
/// Restoring a shard from a backup raises its incarnation, because its terms and indexes start
/// again and sites must still obey it.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Serialize,
    Deserialize,
    schemars::JsonSchema,
)]
pub struct Epoch {
    /// How often the shard was restored from a backup.
    pub incarnation: u32,
    /// The Raft term in which the placement was committed.
    pub term: u64,
    /// The Raft log index of the placement.
    pub index: u64,
}

impl fmt::Display for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.incarnation, self.term, self.index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restored_shard_outranks_every_older_term() {
        let old = Epoch {
            incarnation: 0,
            term: 900,
            index: 1_000_000,
        };
        let restored = Epoch {
            incarnation: 1,
            term: 1,
            index: 1,
        };
        assert!(restored > old);
        assert!(
            Epoch {
                term: 901,
                index: 1,
                ..old
            } > old
        );
    }
}

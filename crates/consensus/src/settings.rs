//! What the core of a node gets when it starts, and never changes.

use std::sync::Arc;

use crate::inspect::Counters;

/// Identity, timing and limits of this node's replicas.
#[derive(Debug, Clone)]
pub(crate) struct Settings {
    pub(crate) replica: u64,
    /// The number of groups: all their numbers are below this one.
    pub(crate) groups: u32,
    pub(crate) election_ticks: usize,
    pub(crate) heartbeat_ticks: usize,
    /// The number of times that this node was started.
    pub(crate) boot: u64,
    /// The number of times that this process has opened its files again.
    pub(crate) lives: u64,
    pub(crate) seed: u64,
    /// Entries after a group's snapshot that call for the next one: lower and upper bound.
    pub(crate) compact_entries: (u64, u64),
    /// Entries after their snapshots that all groups may have together. It decides where between
    /// the two bounds of `compact_entries` a node with many groups is.
    pub(crate) compact_entries_together: u64,
    /// Bytes of entries that call for a snapshot, at the upper bound of `compact_entries`.
    pub(crate) compact_bytes: usize,
    /// Entries kept before a snapshot, for replicas that are a little behind.
    pub(crate) kept_entries: u64,
    /// A round takes no more entries of other nodes once it has this many bytes of them.
    pub(crate) round_bytes: usize,
    /// The size of a piece. A snapshot with more data travels in pieces.
    pub(crate) piece_bytes: usize,
    /// Bytes of data in all groups from which on writes of clients are refused.
    pub(crate) data_bytes_max: usize,
    pub(crate) counters: Arc<Counters>,
}

impl Settings {
    /// The prefix of this replica's read contexts. No other replica has it, nor this one after it
    /// has restarted or opened its files again. The lower half tells those apart.
    pub(crate) fn nonce(&self) -> u128 {
        let [boot, lives] = [self.boot, self.lives].map(|count| u128::from(count as u32));
        (u128::from(self.replica) << 64) | (boot << 32) | lives
    }

    /// The number of entries after which a group's log is replaced by a snapshot, on a node with
    /// `groups` groups.
    pub(crate) fn compact_after(&self, groups: usize) -> u64 {
        let (least, most) = self.compact_entries;
        (self.compact_entries_together / groups.max(1) as u64).clamp(least, most)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use itertools::iproduct;

    use crate::testing::start;

    #[test]
    fn no_two_lives_of_any_replicas_have_the_same_nonce() {
        let mut settings = start(1).core.settings.clone();
        let numbers = [0, 1, 2, 1 << 16, (1 << 16) + 1, u64::from(u32::MAX)];
        let (mut nonces, mut lives) = (BTreeSet::new(), BTreeSet::new());
        for (replica, boot, life) in iproduct!(numbers, numbers, numbers) {
            (settings.replica, settings.boot, settings.lives) = (replica, boot, life);
            assert!(nonces.insert(settings.nonce()), "{settings:?}");
            assert!(lives.insert((replica, settings.nonce() as u64)));
        }
    }
}

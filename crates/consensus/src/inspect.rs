//! What operators see of a node: the status of its groups, and counters.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use krake_model::ids::GroupId;

/// The state of a node's groups at one moment, and what it sees of other nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Details {
    /// All groups, in order.
    pub groups: Vec<GroupDetail>,
    /// Groups whose replica failed on this node. It takes no part until the node opens its files
    /// again.
    pub failed: BTreeSet<GroupId>,
    /// Replicas that vote in a group with this one and were not heard for an election timeout.
    /// Their nodes may be up nevertheless, with a disk that is full or hangs.
    pub silent: BTreeSet<u64>,
    /// Replicas whose nodes leave leadership to others: their disk is slow, a replica failed, or
    /// [`crate::Host::set_reluctant`] was called. This node may be among them.
    pub reluctant: BTreeSet<u64>,
    /// Large snapshots that this node is sending.
    pub sending: usize,
    /// Large snapshots that this node is receiving.
    pub receiving: usize,
}

/// One group as this node sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupStatus {
    /// The group.
    pub group: GroupId,
    /// The leader's replica id, if it is known.
    pub leader: Option<u64>,
    /// Whether this node leads the group and has applied everything that is committed.
    pub leads: bool,
    /// The current Raft term.
    pub term: u64,
    /// Replicas that vote.
    pub voters: BTreeSet<u64>,
    /// Replicas that follow without a vote.
    pub learners: BTreeSet<u64>,
    /// Whether the voters are being changed, so that a majority of the earlier ones is needed, too.
    pub is_joint: bool,
    /// The replica on this node failed. It takes no part until the node opens its files again, and
    /// the other fields show the state at that time.
    pub failed: bool,
}

/// One group in full, as this node sees it at one moment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupDetail {
    /// Leader, term, voters and learners.
    pub status: GroupStatus,
    /// Index of the last entry that is known to be committed.
    pub commit: u64,
    /// Index of the last entry applied.
    pub applied: u64,
    /// Index of the last entry in the log.
    pub last: u64,
    /// Index of the last entry that the newest snapshot covers.
    pub snapshot: u64,
    /// Bytes of the entries in the log.
    pub log_bytes: usize,
    /// Whether the group sleeps: nothing happens in it, so no heartbeats are sent.
    pub asleep: bool,
    /// Replicas that have not answered for a minute, whether their nodes are up or not. Empty on
    /// followers.
    pub silent: BTreeSet<u64>,
    /// The progress of each replica that has answered the leader. Empty on followers.
    pub peers: Vec<PeerProgress>,
}

/// The progress of another replica, as the leader knows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerProgress {
    /// The replica id.
    pub replica: u64,
    /// Index up to which its log is known to match the leader's.
    pub matched: u64,
}

/// Upper bounds of the classes of [`Durations`], in microseconds: from the sync of a quick disk to
/// one that hangs. Above 150 ms a disk counts as slow.
const BOUNDS_MICROS: [u64; 15] = [
    100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000,
    1_000_000, 2_500_000, 10_000_000,
];

/// A histogram of durations.
#[derive(Debug, Default)]
pub struct Durations {
    classes: [AtomicU64; BOUNDS_MICROS.len() + 1],
    micros: AtomicU64,
}

impl Durations {
    pub(crate) fn note(&self, took: Duration) {
        let micros = took.as_micros() as u64;
        let class = BOUNDS_MICROS.partition_point(|bound| *bound < micros);
        Counters::add(&self.classes[class], 1);
        Counters::add(&self.micros, micros);
    }

    /// The classes, each with its upper bound in seconds and its number of durations. The last
    /// bound is infinite. A duration counts in one class only.
    pub fn classes(&self) -> Vec<(f64, u64)> {
        let bounds = BOUNDS_MICROS.iter().map(|micros| *micros as f64 / 1e6);
        let counts = self
            .classes
            .iter()
            .map(|count| count.load(Ordering::Relaxed));
        bounds.chain([f64::INFINITY]).zip(counts).collect()
    }

    /// The sum of all durations, in seconds.
    pub fn seconds(&self) -> f64 {
        self.micros.load(Ordering::Relaxed) as f64 / 1e6
    }
}

/// An activity that begins and ends again and again, with the time since it last began.
#[derive(Debug)]
pub struct Activity {
    origin: Instant,
    /// Microseconds from `origin` to the beginning, plus 1. 0 while the activity pauses.
    begun: AtomicU64,
}

impl Default for Activity {
    fn default() -> Self {
        Self {
            origin: Instant::now(),
            begun: AtomicU64::new(0),
        }
    }
}

impl Activity {
    pub(crate) fn begin(&self) {
        let begun = self.origin.elapsed().as_micros() as u64 + 1;
        self.begun.store(begun, Ordering::Relaxed);
    }

    pub(crate) fn end(&self) {
        self.begun.store(0, Ordering::Relaxed);
    }

    /// The time since the activity began. Zero while it pauses.
    pub fn age(&self) -> Duration {
        match self.begun.load(Ordering::Relaxed) {
            0 => Duration::ZERO,
            begun => {
                let before = Duration::from_micros(begun - 1);
                self.origin.elapsed().saturating_sub(before)
            }
        }
    }
}

/// Counters since the start of this node, over all its groups. They only rise.
#[derive(Debug, Default)]
pub struct Counters {
    /// Terms that began.
    pub terms: AtomicU64,
    /// Changes of a leader, including those to no known leader.
    pub leader_changes: AtomicU64,
    /// Commands that were proposed to a replica on this node.
    pub proposals: AtomicU64,
    /// Entries applied.
    pub applied: AtomicU64,
    /// Linearizable reads on this node.
    pub reads: AtomicU64,
    /// Durations of the writes to disk, one for each round that wrote something, including the
    /// sync.
    pub writes: Durations,
    /// Times that a group fell asleep while this node led it.
    pub slept: AtomicU64,
    /// Messages of other members that were refused as invalid.
    pub refused: AtomicU64,
    /// Frames and appends of other members that were dropped because too much waited on this node.
    pub frames_dropped: AtomicU64,
    /// Snapshots that other replicas received in full.
    pub snapshots_sent: AtomicU64,
    /// Pieces of large snapshots that were sent, including repeated ones.
    pub snapshot_pieces_sent: AtomicU64,
    /// Snapshots of other replicas that replaced the state of this one.
    pub snapshots_installed: AtomicU64,
    /// Not a counter: milliseconds that the newest stamp was ahead of this node's own clock at the
    /// last tick. A large value means that the clock of this node or of another one is wrong.
    pub stamps_ahead_ms: AtomicU64,
    /// Not a counter: whether writes take so long that other nodes should lead.
    pub disk_slow: AtomicBool,
    /// Not a counter: the round in progress. It includes the write, so a disk that hangs shows
    /// here.
    pub round: Activity,
}

impl Counters {
    pub(crate) fn add(counter: &AtomicU64, count: u64) {
        counter.fetch_add(count, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_counts_up_to_the_next_bound_and_longer_ones_without() {
        let writes = Durations::default();
        for micros in [1, 100, 101, 250_000, 250_001, 60_000_000] {
            writes.note(Duration::from_micros(micros));
        }
        let counted: Vec<(f64, u64)> = writes.classes();
        let of = |bound: f64| counted.iter().find(|(known, _)| *known == bound).unwrap().1;
        assert_eq!([0.0001, 0.00025, 0.25, 0.5].map(of), [2, 1, 1, 1]);
        assert_eq!(of(f64::INFINITY), 1);
        assert_eq!(counted.iter().map(|(_, count)| count).sum::<u64>(), 6);
        assert!((writes.seconds() - 60.500_203).abs() < 1e-9);
    }

    #[test]
    fn an_activity_has_an_age_until_it_ends() {
        let round = Activity::default();
        assert_eq!(round.age(), Duration::ZERO);
        round.begin();
        let earlier = Activity {
            origin: round.origin - Duration::from_secs(60),
            begun: AtomicU64::new(1),
        };
        assert!(earlier.age() >= Duration::from_secs(60));
        earlier.end();
        assert_eq!(earlier.age(), Duration::ZERO);
    }
}

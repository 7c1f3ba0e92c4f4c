//! A network of replicas for unit tests. The test decides when frames arrive.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::Path;
use std::sync::Arc;

use krake_model::ids::{FederationId, GroupId, NodeId};

use crate::disk::Disk;
use crate::disk::location::create_in;
use crate::engine::ROUND_BYTES;
use crate::group::Group;
use crate::log::GroupLog;
use crate::machine::Batch;
use crate::medium::memory::MemoryDirectory;
use crate::replica::{Effects, Replica};
use crate::settings::Settings;
use crate::voters::MemberInfo;
use crate::wal::Owner;
use crate::wire::Frame;

pub(crate) const COMPACT_ENTRIES: u64 = 100;
pub(crate) const COMPACT_BYTES: usize = 100_000;
pub(crate) const DATA_BYTES_MAX: usize = 4_000_000;
pub(crate) const GROUP: GroupId = GroupId::META;
/// The limit for group numbers.
pub(crate) const GROUPS: u32 = 16;
/// Turns after which nothing new can be expected: several election timeouts.
const TURNS_MAX: usize = 300;
/// Frames that one tick can never cause.
const FRAMES_MAX: usize = 2_000;

pub(crate) fn members(count: u64, away: &[u64]) -> Vec<MemberInfo> {
    let member = |replica: u64| MemberInfo {
        replica,
        node: node(replica),
        operator: replica.to_string(),
        grid_zone: String::new(),
        country: String::new(),
        alive: !away.contains(&replica),
        heard: !away.contains(&replica),
        steady: true,
        leaving: false,
        cordoned: false,
        far: false,
    };
    (1..=count).map(member).collect()
}

/// A step of a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Did {
    Sent,
    Written,
    Applied,
}

#[derive(Default)]
struct Done {
    sent: Vec<(NodeId, Frame)>,
    order: Vec<Did>,
}

impl Effects for Done {
    fn send(&mut self, to: NodeId, frame: &Frame) -> bool {
        self.sent.push((to, frame.clone()));
        self.order.push(Did::Sent);
        true
    }

    fn written(&mut self) {
        self.order.push(Did::Written);
    }

    fn applied(&mut self, _: &BTreeMap<GroupId, Group>, batches: VecDeque<Batch>) {
        self.order.extend(batches.iter().map(|_| Did::Applied));
    }
}

pub(crate) fn node(replica: u64) -> NodeId {
    NodeId::from_bytes([replica as u8; 32])
}

fn owner(replica: u64) -> Owner {
    Owner {
        federation: FederationId::from_bytes([1; 32]),
        node: node(replica),
    }
}

/// Starts a replica with new files in memory.
pub(crate) fn start(replica: u64) -> Replica {
    restart(replica, &create(replica))
}

/// Creates an empty catalog.
pub(crate) fn create(replica: u64) -> Arc<MemoryDirectory> {
    let directory = Arc::default();
    create_in(&directory, owner(replica)).ok().unwrap();
    directory
}

/// Opens the files of a catalog.
pub(crate) fn open(
    replica: u64,
    directory: &Arc<MemoryDirectory>,
) -> (Disk, Vec<(GroupId, GroupLog)>) {
    let directory = Box::new(Arc::clone(directory));
    Disk::open_in(directory, Path::new("memory"), owner(replica)).unwrap()
}

/// Starts a replica with existing files.
pub(crate) fn restart(replica: u64, directory: &Arc<MemoryDirectory>) -> Replica {
    let settings = Settings {
        replica,
        groups: GROUPS,
        election_ticks: 6,
        heartbeat_ticks: 3,
        boot: 1,
        lives: 0,
        seed: replica,
        compact_entries: (COMPACT_ENTRIES, COMPACT_ENTRIES),
        compact_entries_together: 0,
        compact_bytes: COMPACT_BYTES,
        kept_entries: 10,
        round_bytes: ROUND_BYTES,
        piece_bytes: 1024,
        data_bytes_max: DATA_BYTES_MAX,
        counters: Arc::default(),
    };
    let (disk, groups) = open(replica, directory);
    Replica::new(settings, disk, groups).unwrap()
}

pub(crate) struct Net {
    pub(crate) replicas: BTreeMap<u64, Replica>,
    /// Frames under way, each with its sender and receiver.
    pub(crate) flying: VecDeque<(u64, NodeId, Frame)>,
    /// Pairs of replicas without a link.
    pub(crate) cut: BTreeSet<[u64; 2]>,
}

impl Net {
    pub(crate) fn new(count: u64) -> Self {
        Self::of((1..=count).map(|id| (id, start(id))).collect())
    }

    /// Makes a network of replicas without data.
    pub(crate) fn of(replicas: BTreeMap<u64, Replica>) -> Self {
        let count = replicas.len() as u64;
        let mut net = Self {
            replicas,
            flying: VecDeque::new(),
            cut: BTreeSet::new(),
        };
        net.work(1, |replica| replica.bootstrap(vec![GROUP]).unwrap());
        net.tell(&members(count, &[]));
        net
    }

    /// Gives something to a replica and runs its rounds.
    pub(crate) fn work(&mut self, id: u64, give: impl FnOnce(&mut Replica)) -> Vec<Did> {
        let (mut done, replica) = (Done::default(), self.replicas.get_mut(&id).unwrap());
        give(replica);
        replica.rounds(&mut done).unwrap();
        let sent = done.sent.into_iter().map(|(to, frame)| (id, to, frame));
        self.flying.extend(sent);
        done.order
    }

    pub(crate) fn tell(&mut self, members: &[MemberInfo]) {
        for id in self.ids() {
            self.work(id, |replica| replica.set_members(members.to_vec()));
        }
    }

    fn ids(&self) -> Vec<u64> {
        self.replicas.keys().copied().collect()
    }

    /// Delivers the next frame. Returns `false` if there is none.
    pub(crate) fn deliver(&mut self) -> bool {
        let Some((from, to, frame)) = self.flying.pop_front() else {
            return false;
        };
        let to = u64::from(to.as_bytes()[0]);
        if self.cut.contains(&[from.min(to), from.max(to)]) {
            return true;
        }
        self.work(to, |replica| replica.receive(node(from), frame));
        true
    }

    /// Lets time pass, frame by frame, until a condition holds.
    pub(crate) fn until(&mut self, what: &str, holds: impl Fn(&Self) -> bool) {
        for _ in 0..TURNS_MAX {
            for id in self.ids() {
                self.work(id, Replica::tick);
                while !holds(self) {
                    if !self.deliver() {
                        break;
                    }
                }
                if holds(self) {
                    return;
                }
            }
        }
        panic!("still not: {what}");
    }

    /// Lets `ticks` pass.
    pub(crate) fn pass(&mut self, ticks: usize) {
        for _ in 0..ticks {
            for id in self.ids() {
                self.work(id, Replica::tick);
                let arrived = (0..FRAMES_MAX).take_while(|_| self.deliver()).count();
                assert!(
                    arrived < FRAMES_MAX,
                    "frames cause further frames endlessly"
                );
            }
        }
    }

    pub(crate) fn group(&self, id: u64) -> Option<&Group> {
        self.replicas[&id].core.groups.get(&GROUP)
    }

    pub(crate) fn leader(&self) -> Option<(u64, &Group)> {
        let groups = self.ids().into_iter();
        let mut groups = groups.filter_map(|id| Some((id, self.group(id)?)));
        groups.find(|(_, group)| group.is_leader())
    }

    /// The voters that the leader knows. Empty during a joint configuration.
    pub(crate) fn voters(&self) -> BTreeSet<u64> {
        let leader = self.leader().filter(|(_, group)| !group.is_joint());
        leader.map(|(_, g)| g.voters()).unwrap_or_default()
    }
}

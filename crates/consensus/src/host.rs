//! The handle of the catalog: everything that a program can do with it.
//!
//! `proposals.rs` finds leaders and repeats commands, `reads.rs` reads and watches, `closed.rs`
//! makes reads of several groups consistent, `heard.rs` knows how old a replica is, and
//! `transfers.rs` moves leaders.

mod closed;
mod heard;
mod proposals;
mod reads;
#[cfg(test)]
mod tests;
mod transfers;

pub use self::proposals::Earlier;
pub use self::reads::{Listed, Part};

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::TrySendError;
use std::time::{Duration, Instant};

use krake_model::ids::{GroupId, NodeId};
use krake_model::revision::Revision;
use krake_model::time::Timestamp;
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Semaphore, oneshot, watch};
use tracing::{debug, error, warn};

use self::heard::Heard;
use crate::core::learner_interval;
use crate::disk::{DirectoryLocation, DiskError, Location, Purged};
use crate::engine::{
    Clock, Engine, Input, Load, Machines, Output, REOPEN_TICKS, ROUND_BYTES, Vacancies,
};
use crate::fast_path::FastPath;
use crate::feeds::Feeds;
use crate::follow::{History, tell_watchers};
use crate::group::Group;
use crate::inputs::{self, Sender};
use crate::inspect::{Counters, Details, GroupStatus};
use crate::machine::Batch;
use crate::proposal::Origin;
use crate::replica::Replica;
use crate::settings::Settings;
use crate::transport::Transport;
use crate::voters::MemberInfo;
use crate::wal::Owner;
use crate::wire::{Call, CallReply, Frame};

/// Inputs that wait for the consensus thread at most. Beyond that, frames are dropped, since Raft
/// repeats them, and callers wait.
const INPUTS_MAX: usize = 4096;
/// KiB of frames that wait at most. While the disk hangs, they would otherwise grow to gigabytes.
const FRAMES_KIB_MAX: usize = 128 * 1024;
/// Pause before a proposal is first repeated. It doubles up to [`RETRY_PAUSE_MAX`].
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(15);
pub(crate) const RETRY_PAUSE_MAX: Duration = Duration::from_millis(120);
/// Bytes in a piece of a snapshot. Heartbeats wait behind the few pieces that are under way.
const PIECE_BYTES: usize = 256 * 1024;
/// Bytes of data in all groups. Every node has all of it. A group may take eight times its data in
/// memory: the map, its last snapshot until that is in its file, two more snapshots on their way
/// there, the log's entries before and after that snapshot, and the changes that are kept for
/// watches.
const DATA_BYTES_MAX: usize = 1024 * 1024 * 1024;
/// A round that takes longer is waiting for a disk that hangs: even the largest snapshot is written
/// in less.
const HANGING: Duration = Duration::from_secs(10);
/// When a group has had no known leader for the first number of ticks (10 s), its clients wait for
/// the second number only (1 s). Otherwise they would take the places of clients of other groups.
const VACANT: (u32, u32) = (100, 10);
/// Entries after their snapshots that all groups may have together. Each may have at least
/// [`Config::compact_entries`] and at most four times as many. A few groups with long logs write
/// few snapshots, and many groups with short ones save memory.
const ENTRIES_TOGETHER: u64 = 64_000;

/// How far a replica may be behind its group, see [`Host::staleness`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Staleness {
    /// Index of the last log entry in the replica's map.
    pub index: u64,
    /// The time since the replica last had everything that was committed, as far as its leader has
    /// told.
    ///
    /// It is zero for the leader itself, which steps down when no majority answers it for an
    /// election timeout. It is `None` if no leader is known, or the replica has not had everything
    /// since the node started.
    pub age: Option<Duration>,
}

/// What a host needs to start.
#[derive(Debug, Clone)]
pub struct Config {
    /// This node and its federation.
    pub owner: Owner,
    /// The replica id of this node in every group. It begins at 1 and never changes.
    pub replica: u64,
    /// The number of groups: all their numbers are below this one. Messages about other groups are
    /// dropped.
    pub groups: u32,
    /// The catalog's directory, created with [`crate::create`].
    pub path: PathBuf,
    /// The number of times that this node has started. It must rise with every start, because reads
    /// rely on it.
    pub boot: u64,
    /// Raft's unit of time.
    pub tick: Duration,
    /// Ticks without a leader after which an election starts. Each replica waits up to twice as
    /// long, so that they do not all begin at once.
    pub election_ticks: usize,
    /// Ticks between heartbeats.
    pub heartbeat_ticks: usize,
    /// Entries after which a snapshot replaces a group's log, at least. With few groups it is up to
    /// four times as many.
    pub compact_entries: u64,
}

impl Config {
    /// The timing of production nodes: heartbeats every 300 ms, elections after 0.6 to 1.2 s.
    pub fn new(owner: Owner, replica: u64, path: PathBuf, boot: u64) -> Self {
        Self {
            owner,
            replica,
            groups: Revision::GROUPS_MAX,
            path,
            boot,
            tick: Duration::from_millis(100),
            election_ticks: 6,
            heartbeat_ticks: 3,
            compact_entries: 1000,
        }
    }
}

/// What all clones of a [`Host`] share.
pub(crate) struct Shared {
    pub(crate) inputs: Sender<Input>,
    fast_path: FastPath,
    /// See `Output::sending`.
    sending: Arc<Mutex<()>>,
    clock: Clock,
    /// Room for frames among the inputs.
    frames_kib: Arc<Semaphore>,
    pub(crate) machines: Machines,
    pub(crate) members: RwLock<BTreeMap<u64, NodeId>>,
    heard: Mutex<Heard>,
    /// Members whose frames could not be decoded.
    unreadable: Mutex<BTreeSet<NodeId>>,
    pub(crate) feeds: Arc<Feeds>,
    pub(crate) history: Arc<History>,
    pub(crate) status: watch::Receiver<BTreeMap<GroupId, GroupStatus>>,
    pub(crate) failure: watch::Receiver<Option<Arc<DiskError>>>,
    pub(crate) full: watch::Receiver<bool>,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) counters: Arc<Counters>,
    pub(crate) replica: u64,
    vacancies: Vacancies,
    purged: Arc<RwLock<Purged>>,
    tick: Duration,
    heartbeat_ticks: usize,
}

/// The longest time between two messages of a leader, in a federation with this number of members.
fn hearing_interval(tick: Duration, heartbeat_ticks: usize, members: usize) -> Duration {
    let ticks = learner_interval(heartbeat_ticks, members);
    tick.saturating_mul(u32::try_from(ticks).unwrap_or(u32::MAX))
}

/// The catalog of one node. Cheap to clone; all clones are the same host.
#[derive(Clone)]
pub struct Host {
    pub(crate) shared: Arc<Shared>,
}

impl std::fmt::Debug for Host {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Host")
            .field("replica", &self.shared.replica)
            .finish_non_exhaustive()
    }
}

/// Runs the consensus thread.
fn work(mut engine: Engine, failed: watch::Sender<Option<Arc<DiskError>>>) {
    let ended = catch_unwind(AssertUnwindSafe(|| engine.run()))
        .unwrap_or_else(|_| Err(DiskError::Io("the consensus thread panicked".to_owned())));
    if let Err(failure) = ended {
        error!(%failure, "the catalog stops: nothing may be acknowledged that is not on disk");
        failed.send_replace(Some(Arc::new(failure)));
    }
    // When the receivers of `failed` see its end, the files are closed.
    drop(engine);
}

/// The time for which another node waits for an answer, as it says in milliseconds.
fn timeout_of(millis: u32) -> Duration {
    Duration::from_millis(u64::from(millis.min(60_000)))
}

impl Host {
    /// If the catalog does not exist, belongs to another node, is damaged or cannot be read.
    ///
    /// # Errors
    /// If the catalog does not exist, belongs to another node, is damaged or cannot be read.
    pub fn start(
        config: &Config,
        transport: Arc<dyn Transport>,
        clock: impl Fn() -> Timestamp + Send + Sync + 'static,
    ) -> Result<Self, DiskError> {
        let location = DirectoryLocation {
            path: config.path.clone(),
            owner: config.owner,
        };
        Self::start_at(Box::new(location), config, transport, clock)
    }

    fn start_at(
        location: Box<dyn Location>,
        config: &Config,
        transport: Arc<dyn Transport>,
        clock: impl Fn() -> Timestamp + Send + Sync + 'static,
    ) -> Result<Self, DiskError> {
        let mut seed = [0_u8; 8];
        seed.copy_from_slice(&config.owner.node.as_bytes()[..8]);
        let settings = Settings {
            replica: config.replica,
            groups: config.groups,
            election_ticks: config.election_ticks,
            heartbeat_ticks: config.heartbeat_ticks,
            boot: config.boot,
            lives: 0,
            seed: u64::from_le_bytes(seed) ^ config.boot,
            compact_entries: (config.compact_entries, 4 * config.compact_entries),
            compact_entries_together: ENTRIES_TOGETHER,
            compact_bytes: 8 * 1024 * 1024,
            kept_entries: 200,
            round_bytes: ROUND_BYTES,
            piece_bytes: PIECE_BYTES,
            data_bytes_max: DATA_BYTES_MAX,
            counters: Arc::default(),
        };
        let counters = Arc::clone(&settings.counters);
        let (disk, groups) = location.open()?;
        let replica = Replica::new(settings.clone(), disk, groups)?;
        let (inputs, receiver) = inputs::queue(INPUTS_MAX);
        let (feeds, sending) = (Arc::<Feeds>::default(), Arc::<Mutex<()>>::default());
        let (status_sender, status) = watch::channel(BTreeMap::new());
        let (failure_sender, failure) = watch::channel(None);
        let (full_sender, full) = watch::channel(false);
        let machines: Machines = Arc::default();
        let vacancies = Vacancies::default();
        let history = Arc::<History>::default();
        // Changes beyond the snapshot are noted when they are applied.
        for (id, group) in &replica.core.groups {
            history.begin(*id, group.machine.read().last_stamp);
        }
        let clock: Clock = Arc::new(clock);
        let mut engine = Engine {
            replica,
            settings,
            location,
            members: Vec::new(),
            reluctant: false,
            slow: false,
            failed_ticks: 0,
            reopen_ticks: REOPEN_TICKS,
            full: full_sender,
            output: Output {
                inputs: receiver,
                transport: Arc::clone(&transport),
                sending: Arc::clone(&sending),
                machines: Arc::clone(&machines),
                groups: 0,
                failed: 0,
                feeds: Arc::clone(&feeds),
                history: Arc::clone(&history),
                counters: Arc::clone(&counters),
                writing_since: Instant::now(),
                written_at: Instant::now(),
                write_time: Duration::ZERO,
            },
            status: status_sender,
            vacancies: Arc::clone(&vacancies),
            load: Load::default(),
            clock: Arc::clone(&clock),
            tick: config.tick,
        };
        let hearing = hearing_interval(config.tick, config.heartbeat_ticks, 1);
        // Applies what was committed before the restart, so that no client reads an older state.
        engine.rounds()?;
        let (fast_path, purged) = (engine.replica.fast_path(), engine.replica.purged());
        std::thread::Builder::new()
            .name("krake-consensus".to_owned())
            .spawn(move || work(engine, failure_sender))
            .map_err(|error| {
                DiskError::Io(format!(
                    "the consensus thread could not be started: {error}"
                ))
            })?;
        Ok(Self {
            shared: Arc::new(Shared {
                inputs,
                fast_path,
                sending,
                clock,
                frames_kib: Arc::new(Semaphore::new(FRAMES_KIB_MAX)),
                machines,
                members: RwLock::default(),
                heard: Mutex::new(Heard::every(hearing)),
                unreadable: Mutex::default(),
                feeds,
                history,
                status,
                failure,
                full,
                transport,
                counters,
                replica: config.replica,
                vacancies,
                purged,
                tick: config.tick,
                heartbeat_ticks: config.heartbeat_ticks,
            }),
        })
    }

    /// Gives an input to the thread, and waits while the queue is full. Returns `false` if the
    /// thread has ended.
    pub(crate) async fn input(&self, input: Input) -> bool {
        let mut input = input;
        loop {
            match self.shared.inputs.try_send(input) {
                Ok(()) => return true,
                Err(TrySendError::Disconnected(_)) => return false,
                Err(TrySendError::Full(back)) => {
                    input = back;
                    tokio::time::sleep(Duration::from_millis(2)).await;
                }
            }
        }
    }

    /// If they cannot be written.
    ///
    /// # Errors
    /// If they cannot be written.
    pub async fn bootstrap(&self, groups: Vec<GroupId>) -> Result<(), DiskError> {
        let (reply, answer) = oneshot::channel();
        self.input(Input::Bootstrap(groups, reply)).await;
        answer
            .await
            .unwrap_or_else(|_| Err(DiskError::Io("the catalog has stopped".to_owned())))
    }

    /// Sets the members of the federation. The memberships of all groups follow step by step.
    pub async fn set_members(&self, members: Vec<MemberInfo>) {
        *self.shared.members.write() = members.iter().map(|m| (m.replica, m.node)).collect();
        let shared = &self.shared;
        let interval = hearing_interval(shared.tick, shared.heartbeat_ticks, members.len());
        shared.heard.lock().expect(interval);
        self.input(Input::Members(members)).await;
    }

    /// The number of members that were last set.
    pub fn member_count(&self) -> usize {
        self.shared.members.read().len()
    }

    fn tell(&self, groups: &BTreeMap<GroupId, Group>, batches: &VecDeque<Batch>) {
        tell_watchers(&self.shared.history, &self.shared.feeds, groups, batches);
    }

    /// Takes a frame from an authenticated member. Drops it if the thread is far behind.
    pub fn receive(&self, from: NodeId, frame: &[u8]) {
        match Frame::decode(frame) {
            Ok(mut message) => {
                self.hear(from, &message);
                let tell = |groups: &_, batches| self.tell(groups, &batches);
                self.shared.fast_path.acknowledge(from, &mut message, tell);
                let kib = frame.len().div_ceil(1024) as u32;
                let room = Arc::clone(&self.shared.frames_kib).try_acquire_many_owned(kib);
                let taken = room.is_ok_and(|room| {
                    let input = Input::Frame(from, Box::new(message), room);
                    !matches!(
                        self.shared.inputs.try_send(input),
                        Err(TrySendError::Full(_))
                    )
                });
                if !taken {
                    debug!(%from, "too busy: a frame was dropped");
                    Counters::add(&self.shared.counters.frames_dropped, 1);
                }
            }
            Err(error) => {
                Counters::add(&self.shared.counters.refused, 1);
                if self.shared.unreadable.lock().insert(from) {
                    warn!(%from, %error, "the frames of a member are not readable: does it run another version of krake-node? (reported once)");
                }
            }
        }
    }

    /// If the request cannot be decoded.
    ///
    /// # Errors
    /// If the request cannot be decoded.
    pub async fn handle_call(&self, from: NodeId, bytes: &[u8]) -> Result<Vec<u8>, String> {
        let reply = match Call::decode(bytes).map_err(|error| error.to_string())? {
            Call::Propose {
                group,
                command,
                patience,
                submitted,
                since,
            } => {
                let origin = self.origin(from, submitted, since);
                self.handle_propose(group, command, origin, patience).await
            }
            Call::Transfer { group, to } => match self.begin_transfer(group, to, HANGING).await {
                Ok(begun) => CallReply::Transferred(Ok(begun)),
                Err(Some(error)) => CallReply::Transferred(Err(error)),
                Err(None) => CallReply::NotLeader(self.leader(group)),
            },
            Call::Close {
                groups,
                at,
                patience,
            } => CallReply::Closed(self.close_led(groups, at, timeout_of(patience)).await),
        };
        reply.encode().map_err(|error| error.to_string())
    }

    /// The replica id of this node.
    pub fn replica(&self) -> u64 {
        self.shared.replica
    }

    /// The replica that leads a group, if this node knows it.
    pub fn leader(&self, group: GroupId) -> Option<u64> {
        let status = self.shared.status.borrow();
        status.get(&group).and_then(|status| status.leader)
    }

    /// The time for which a group has had no known leader. `None` if it has one, or has no replica
    /// on this node.
    pub fn vacant_for(&self, group: GroupId) -> Option<Duration> {
        let vacancies = self.shared.vacancies.read();
        vacancies.get(&group).map(Instant::elapsed)
    }

    /// The time until which a client of a group waits that would wait for `timeout`.
    fn deadline(&self, group: GroupId, timeout: Duration) -> tokio::time::Instant {
        let (after, shorter) = VACANT;
        let vacant = self.vacant_for(group);
        let is_given_up = vacant.is_some_and(|time| time >= self.shared.tick * after);
        let most = if is_given_up {
            self.shared.tick * shorter
        } else {
            Duration::MAX
        };
        tokio::time::Instant::now() + timeout.min(most)
    }

    /// All groups in full, and what this node sees of other nodes. `None` if the host has stopped,
    /// its disk is full, or it does not answer within `timeout`.
    pub async fn details(&self, timeout: Duration) -> Option<Details> {
        let (reply, answer) = oneshot::channel();
        let looked = async {
            if !self.input(Input::Look(reply)).await {
                return None;
            }
            answer.await.ok()
        };
        tokio::time::timeout(timeout, looked).await.ok().flatten()
    }

    /// The revision of the last write of [`crate::PURGE_KEY`] for which this node has finished the
    /// purge. Its files have no value of the group that was replaced or deleted up to then.
    pub fn purged(&self, group: GroupId) -> Revision {
        let purged = self.shared.purged.read();
        purged.get(&group).copied().unwrap_or(Revision::NONE)
    }

    /// The counters since the start.
    pub fn counters(&self) -> &Counters {
        &self.shared.counters
    }

    /// Asks another member that presumably leads a group. Returns `None` without a readable answer.
    async fn ask(&self, leader: u64, call: &Call, patience: Duration) -> Option<CallReply> {
        let node = self.node_of(leader)?;
        let asked = match call.encode() {
            Ok(bytes) => self.shared.transport.call(node, bytes, patience).await,
            Err(error) => Err(error.to_string()),
        };
        let reply =
            asked.and_then(|bytes| CallReply::decode(&bytes).map_err(|error| error.to_string()));
        if let Err(reason) = &reply {
            debug!(%node, reason, "the leader did not answer");
        }
        reply.ok()
    }

    /// The origin of a command that another node sent. If that node is not a known member, the
    /// origin is this node.
    fn origin(&self, from: NodeId, submitted: bool, since: Revision) -> Origin {
        let members = self.shared.members.read();
        let found = members.iter().find(|(_, known)| **known == from);
        Origin {
            replica: found.map_or(self.shared.replica, |(replica, _)| *replica),
            submitted: submitted && found.is_some(),
            since,
        }
    }

    /// The node with a replica id.
    pub fn node_of(&self, replica: u64) -> Option<NodeId> {
        self.shared.members.read().get(&replica).copied()
    }

    /// The status of all groups as this node sees it. The receiver wakes when it changes.
    pub fn status(&self) -> watch::Receiver<BTreeMap<GroupId, GroupStatus>> {
        self.shared.status.clone()
    }

    /// Whether this node leads the group and has applied everything that is committed.
    pub fn leads(&self, group: GroupId) -> bool {
        self.shared
            .status
            .borrow()
            .get(&group)
            .is_some_and(|status| status.leads)
    }

    /// Why the host has failed, if it has.
    pub fn failure(&self) -> Option<Arc<DiskError>> {
        self.shared.failure.borrow().clone()
    }

    /// Whether the thread has ended. Other nodes may not answer this one any more.
    fn has_ended(&self) -> bool {
        self.failure().is_some() || self.shared.status.has_changed().is_err()
    }

    /// Wakes when the host fails.
    pub fn failed(&self) -> watch::Receiver<Option<Arc<DiskError>>> {
        self.shared.failure.clone()
    }

    /// Whether the disk is full. Until there is room again, this node takes no part in decisions
    /// and answers stale reads only.
    pub fn is_full(&self) -> bool {
        *self.shared.full.borrow()
    }

    /// Whether this node takes no part in decisions and answers stale reads only, because its disk
    /// is full or hangs.
    pub fn is_read_only(&self) -> bool {
        self.is_full() || self.shared.counters.round.age() >= HANGING
    }

    /// Stops the thread after the current round, and returns when its files are closed. Everything
    /// acknowledged is on the disk. If the disk hangs, this never returns.
    pub async fn stop(&self) {
        self.input(Input::Stop).await;
        let mut failure = self.failed();
        while failure.changed().await.is_ok() {}
    }
}

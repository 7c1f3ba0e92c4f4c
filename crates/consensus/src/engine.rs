//! The consensus thread: takes inputs, works in rounds, and handles disks that are slow, full or
//! broken.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::RecvTimeoutError;
use std::time::{Duration, Instant};

use krake_model::ids::{GroupId, NodeId};
use krake_model::revision::Revision;
use krake_model::time::Timestamp;
use parking_lot::{Mutex, RwLock};
use tokio::sync::{OwnedSemaphorePermit, oneshot, watch};
use tracing::{error, info, warn};

use crate::command::TransferError;
use crate::core::Core;
use crate::disk::{Disk, DiskError, Location};
use crate::feeds::Feeds;
use crate::follow::{History, reset_watchers, tell_watchers};
use crate::group::Group;
use crate::inputs::Inputs;
use crate::inspect::{Counters, Details, GroupStatus};
use crate::log::GroupLog;
use crate::machine::{Batch, Machine};
use crate::proposal::{Outcome, Proposal};
use crate::replica::{Effects, Replica};
use crate::settings::Settings;
use crate::transport::{Transport, send};
use crate::voters::MemberInfo;
use crate::wire::Frame;

/// Inputs taken into one round at most.
const ROUND_INPUTS: usize = 512;
/// Bytes of commands, and bytes of entries from other nodes, after which a round takes no more.
/// Nothing else happens while they are written.
pub(crate) const ROUND_BYTES: usize = 4 * 1024 * 1024;
/// Times that the thread lets others go first before a round, as long as they bring more inputs.
const GATHERINGS_MAX: usize = 4;
/// Entries that a lone writer brings to a round. The thread does not wait for more then.
const ALONE: usize = 1;
/// Entries in the last round from which on there is a crowd: more are likely to come.
const CROWD: usize = 4;
/// A round with fewer entries than this waits once for the crowd.
const CROWDED: usize = 32;
/// The length of that pause, to which the system adds its timer slack (50 microseconds on Linux).
/// It was measured with 64 clients. A thread that sleeps gets a core when it wakes, but one that
/// yields repeatedly waits for the time slices of others.
const CROWD_PAUSE: Duration = Duration::from_micros(150);
/// The longest time for which commit notices and appends are deferred, see `core/outbox.rs`. Other
/// messages to the same nodes carry them earlier. This saves a third of the messages of a lone
/// write.
pub(crate) const DEFERRAL_MAX: Duration = Duration::from_millis(1);
/// Time between two looks for room on a full disk.
const ROOM_INTERVAL: Duration = Duration::from_secs(1);
/// Ticks after which the files are opened again because a replica failed. By then other nodes lead
/// its group, and the cause may be gone. The time doubles with each further failure, up to
/// [`REOPEN_TICKS_MAX`].
pub(crate) const REOPEN_TICKS: u32 = 100;
const REOPEN_TICKS_MAX: u32 = 360 * REOPEN_TICKS;
/// A disk is slow when its writes take longer than this on average, where each new write has a
/// weight of 1/8. Other nodes should lead then, because commits wait for the disk of the leader,
/// but not for that of one follower.
const SLOW_WRITE: Duration = Duration::from_millis(150);
/// A slow disk counts as quick again below this average.
const QUICK_WRITE: Duration = Duration::from_millis(50);
/// Time without a write after which the speed of a disk is unknown.
const UNKNOWN_AFTER: Duration = Duration::from_secs(60);
/// Revisions that are further ahead of this node's clock cause a warning.
const STAMPS_AHEAD: Duration = Duration::from_secs(60);

/// Inputs of the consensus thread.
pub(crate) enum Input {
    /// A frame, with its permit to wait.
    Frame(NodeId, Box<Frame>, OwnedSemaphorePermit),
    Propose(Proposal),
    /// The fast path has begun a round with a proposal. The thread has to end it.
    Begun,
    /// Frames to these nodes were not sent.
    Unreachable(Vec<NodeId>),
    Read(GroupId, oneshot::Sender<()>),
    /// Close the stamps up to this one in the groups that this node leads, see `Core::close`.
    Close(Revision, Vec<(GroupId, oneshot::Sender<u64>)>),
    /// Answer when a group has applied its log up to this index.
    Applied(GroupId, u64, oneshot::Sender<()>),
    Members(Vec<MemberInfo>),
    Bootstrap(Vec<GroupId>, oneshot::Sender<Result<(), DiskError>>),
    HandOver(oneshot::Sender<usize>),
    Reluctant(bool),
    Transfer(GroupId, u64, oneshot::Sender<TransferStart>),
    Look(oneshot::Sender<Details>),
    Stop,
}

/// The result of a request for a transfer: begun (`true`), not necessary (`false`), refused, or not
/// led by this node (`Err(None)`).
pub(crate) type TransferStart = Result<bool, Option<TransferError>>;

/// The load of the current and the last round, in entries, since only those are written. Reads,
/// answers and heartbeats do not count: a read would only wait longer.
#[derive(Debug, Default)]
pub(crate) struct Load {
    now: usize,
    last: usize,
    bytes: usize,
}

/// What the thread does before it looks for more inputs for a round.
#[derive(Debug, PartialEq, Eq)]
enum Courtesy {
    Yield,
    Pause,
    Nothing,
}

impl Load {
    fn take(&mut self, input: &Input) {
        let (entries, bytes) = match input {
            Input::Propose(Proposal { command, .. }) => (1, command.value_bytes()),
            Input::Begun => (1, 0),
            Input::Frame(_, frame, _) => (frame.entries(), 0),
            _ => (0, 0),
        };
        self.now += entries;
        self.bytes += bytes;
    }

    fn begin_round(&mut self) {
        self.bytes = 0;
        self.last = std::mem::take(&mut self.now);
    }

    const fn courtesy(&self) -> Courtesy {
        if self.now == ALONE && self.last <= ALONE {
            Courtesy::Nothing
        } else if self.last < CROWD {
            Courtesy::Yield
        } else if self.now < CROWDED {
            Courtesy::Pause
        } else {
            Courtesy::Nothing
        }
    }
}

pub(crate) type Clock = Arc<dyn Fn() -> Timestamp + Send + Sync>;
pub(crate) type Machines = Arc<RwLock<BTreeMap<GroupId, Arc<RwLock<Machine>>>>>;
/// Groups without a known leader, and since when.
pub(crate) type Vacancies = Arc<RwLock<BTreeMap<GroupId, Instant>>>;

/// The state of the thread.
pub(crate) struct Engine {
    pub(crate) replica: Replica,
    pub(crate) settings: Settings,
    pub(crate) location: Box<dyn Location>,
    /// The members that were last set.
    pub(crate) members: Vec<MemberInfo>,
    /// The operator wants other nodes to lead.
    pub(crate) reluctant: bool,
    /// The disk is slow.
    pub(crate) slow: bool,
    /// Ticks for which a replica has failed.
    pub(crate) failed_ticks: u32,
    /// Ticks after which the files are opened again.
    pub(crate) reopen_ticks: u32,
    pub(crate) full: watch::Sender<bool>,
    pub(crate) output: Output,
    pub(crate) status: watch::Sender<BTreeMap<GroupId, GroupStatus>>,
    pub(crate) vacancies: Vacancies,
    pub(crate) load: Load,
    pub(crate) clock: Clock,
    pub(crate) tick: Duration,
}

/// Where the effects of the replicas go.
pub(crate) struct Output {
    pub(crate) inputs: Inputs<Input>,
    pub(crate) transport: Arc<dyn Transport>,
    /// Locked while another thread sends the first frames of a round that it has begun.
    pub(crate) sending: Arc<Mutex<()>>,
    pub(crate) machines: Machines,
    /// The number of groups when `machines` was last updated.
    pub(crate) groups: usize,
    /// The number of failed groups at that time.
    pub(crate) failed: usize,
    pub(crate) feeds: Arc<Feeds>,
    pub(crate) history: Arc<History>,
    pub(crate) counters: Arc<Counters>,
    pub(crate) writing_since: Instant,
    /// The end of the last write.
    pub(crate) written_at: Instant,
    /// The average duration of the last writes.
    pub(crate) write_time: Duration,
}

impl Output {
    /// The groups were opened again, so watchers have to read them again.
    fn reset_watchers(&mut self, core: &Core) {
        self.groups = core.groups.len();
        {
            let mut machines = self.machines.write();
            // A group that failed again keeps its map, as in `applied`.
            machines.retain(|id, _| core.failed.contains_key(id));
            let groups = core.groups.iter();
            machines.extend(groups.map(|(id, group)| (*id, Arc::clone(&group.machine))));
        }
        reset_watchers(&self.history, &self.feeds, &core.groups);
    }
}

impl Effects for Output {
    fn more(&self) -> bool {
        !self.inputs.is_empty()
    }

    fn writing(&mut self) {
        self.writing_since = Instant::now();
    }

    fn written(&mut self) {
        let took = self.writing_since.elapsed();
        self.write_time = (self.write_time * 7 + took) / 8;
        self.written_at = Instant::now();
        self.counters.writes.note(took);
    }

    fn send(&mut self, to: NodeId, frame: &Frame) -> bool {
        // A thread that has begun a round sends first, since replicas refuse entries that overtake
        // others.
        drop(self.sending.lock());
        send(&*self.transport, to, frame)
    }

    fn applied(&mut self, groups: &BTreeMap<GroupId, Group>, batches: VecDeque<Batch>) {
        // A group that was set aside keeps its map: its keys are not absent.
        if groups.len() != self.groups {
            self.groups = groups.len();
            let mut machines = self.machines.write();
            for (id, group) in groups {
                machines
                    .entry(*id)
                    .or_insert_with(|| Arc::clone(&group.machine));
            }
        }
        tell_watchers(&self.history, &self.feeds, groups, &batches);
    }
}

/// Why the thread stopped serving.
enum Ended {
    Stopped,
    /// The replica of a group failed, and it is time to open the files again.
    Failed,
}

impl Engine {
    /// Works until it gets [`Input::Stop`] or its files fail.
    pub(crate) fn run(&mut self) -> Result<(), DiskError> {
        loop {
            let ended = match self.serve() {
                Ok(Ended::Stopped) => {
                    self.replica.note_end();
                    return Ok(());
                }
                Ok(Ended::Failed) => self.reopen(),
                Err(error) => Err(error),
            };
            match ended {
                Ok(()) => {}
                Err(full @ DiskError::Full(_)) => {
                    error!(%full, "the catalog is read-only here, until there is disk space again");
                    if !self.wait_for_room()? {
                        return Ok(());
                    }
                    info!("there is disk space for the catalog again");
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Opens the files again, as after a crash, so that a failed replica takes part again.
    fn reopen(&mut self) -> Result<(), DiskError> {
        warn!("the catalog is opened again, because the replica of a group failed");
        self.failed_ticks = 0;
        self.reopen_ticks = (2 * self.reopen_ticks).min(REOPEN_TICKS_MAX);
        // Shows meanwhile that no rounds happen.
        self.output.counters.round.begin();
        self.replica.release_room();
        let reopened = match self.location.open() {
            Ok(files) => {
                // Clients that wait for an answer of a group get an error.
                self.replica.core.groups.clear();
                self.resume_with(files)
            }
            // After a failed write, the contents of the disk are unknown.
            Err(error @ DiskError::Io(_)) => Err(error),
            Err(error) => {
                error!(%error, "the catalog cannot be opened again: the other groups continue");
                Ok(())
            }
        };
        self.output.counters.round.end();
        reopened
    }

    /// Waits until a full disk has room. This node cannot promise anything meanwhile, so the others
    /// lead and vote without it, and writes are passed on to them. Then opens the files again,
    /// since the memory may be ahead of the disk. Returns `false` to stop.
    fn wait_for_room(&mut self) -> Result<bool, DiskError> {
        self.full.send_replace(true);
        let own = self.settings.replica;
        self.status.send_modify(|known| {
            for group in known.values_mut() {
                group.leads = false;
                group.leader = group.leader.filter(|leader| *leader != own);
            }
        });
        loop {
            let again = Instant::now() + ROOM_INTERVAL;
            loop {
                let wait = again.saturating_duration_since(Instant::now());
                match self.output.inputs.recv_timeout(wait) {
                    Ok(Input::Stop) | Err(RecvTimeoutError::Disconnected) => return Ok(false),
                    Ok(Input::Members(members)) => self.members = members,
                    Ok(Input::Reluctant(reluctant)) => self.reluctant = reluctant,
                    Ok(Input::Propose(Proposal { reply, .. })) => {
                        let _ = reply.send(Outcome::NotLeader(None));
                    }
                    Ok(Input::HandOver(reply)) => {
                        let _ = reply.send(0);
                    }
                    Ok(Input::Transfer(_, _, reply)) => {
                        let _ = reply.send(Err(None));
                    }
                    // Clients that wait get an error.
                    Ok(
                        Input::Frame(..)
                        | Input::Begun
                        | Input::Unreachable(..)
                        | Input::Read(..)
                        | Input::Close(..)
                        | Input::Applied(..)
                        | Input::Look(..)
                        | Input::Bootstrap(..),
                    ) => {}
                    Err(RecvTimeoutError::Timeout) => break,
                }
            }
            // Clients that wait for an answer of a group get an error.
            self.replica.core.groups.clear();
            self.replica.release_room();
            if self.location.has_room()? {
                let opened = self.location.open();
                match opened.and_then(|files| self.resume_with(files)) {
                    Err(DiskError::Full(_)) => {}
                    Err(error) => return Err(error),
                    Ok(()) => {
                        self.full.send_replace(false);
                        return Ok(true);
                    }
                }
            }
        }
    }

    /// Continues with the files that were opened again.
    fn resume_with(&mut self, files: (Disk, Vec<(GroupId, GroupLog)>)) -> Result<(), DiskError> {
        self.settings.lives += 1;
        let shown = self.output.machines.read().clone();
        let (settings, members) = (self.settings.clone(), self.members.clone());
        self.replica.open_again(settings, files, members, &shown)?;
        self.replica.set_reluctant(self.is_reluctant());
        self.output.reset_watchers(&self.replica.core);
        self.rounds()
    }

    /// Whether other nodes should lead: because the operator says so, the disk is slow, or a
    /// replica failed here and could not be read.
    fn is_reluctant(&self) -> bool {
        self.reluctant || self.slow || !self.replica.core.failed.is_empty()
    }

    /// Finds out whether the disk is slow.
    fn watch_disk(&mut self) {
        if self.slow && self.output.written_at.elapsed() >= UNKNOWN_AFTER {
            self.output.write_time = Duration::ZERO;
        }
        let average = self.output.write_time;
        let slow = average > if self.slow { QUICK_WRITE } else { SLOW_WRITE };
        if slow == self.slow {
            return;
        }
        self.slow = slow;
        self.output
            .counters
            .disk_slow
            .store(slow, Ordering::Relaxed);
        self.replica.set_reluctant(self.is_reluctant());
        let millis = average.as_millis() as u64;
        if slow {
            warn!(
                millis,
                "the disk is slow: other nodes lead until it is quick again, where they can"
            );
        } else {
            info!(millis, "the disk is quick again");
        }
    }

    /// Compares this node's clock with the revisions, and warns if it is far behind. Revisions stay
    /// in order nevertheless.
    fn watch_clock(&mut self) {
        let stamped = self.replica.core.clock.latest.timestamp().as_millis();
        let millis = u64::try_from(stamped - (self.clock)().as_millis()).unwrap_or(0);
        let counters = &self.output.counters;
        let before = counters.stamps_ahead_ms.swap(millis, Ordering::Relaxed);
        let limit = STAMPS_AHEAD.as_millis() as u64;
        if millis > limit && before <= limit {
            warn!(
                millis,
                "the catalog's stamps are ahead of this node's clock: it is behind, or another node's was ahead"
            );
        }
    }

    /// Takes inputs and works in rounds.
    fn serve(&mut self) -> Result<Ended, DiskError> {
        let mut next_tick = Instant::now() + self.tick;
        let mut deferral_ends: Option<Instant> = None;
        loop {
            let next =
                deferral_ends.map_or(next_tick, |deferral_ends| deferral_ends.min(next_tick));
            // An input may be counted before it can be taken, so this must not rely on the count.
            let wait = if self.replica.has_leftovers() {
                Duration::ZERO
            } else {
                next.saturating_duration_since(Instant::now())
            };
            let Self {
                replica, output, ..
            } = self;
            // Another thread may begin a round meanwhile.
            replica.core.early_round.allowed = self.load.last <= ALONE && !wait.is_zero();
            let received = replica.idle(|| output.inputs.recv_timeout(wait));
            replica.core.early_round.allowed = false;
            if replica.core.early_round.writes.is_some()
                && let Err(error) = self.rounds()
            {
                return self.give_up(error, received.ok()).map(|()| Ended::Stopped);
            }
            match received {
                Ok(input) => {
                    if !self.take(input)? || !self.gather()? {
                        return Ok(Ended::Stopped);
                    }
                    self.load.begin_round();
                }
                // This round does only what the last one left. The crowd is still there.
                Err(RecvTimeoutError::Timeout) if wait.is_zero() => {}
                Err(RecvTimeoutError::Timeout) => self.load.begin_round(),
                Err(RecvTimeoutError::Disconnected) => return Ok(Ended::Stopped),
            }
            let now = Instant::now();
            if now >= next_tick {
                let missed = (now - next_tick).div_duration_f64(self.tick);
                self.replica.core.pauses.note(missed as u64);
                self.replica.tick();
                self.watch_clock();
                self.failed_ticks = match self.replica.core.failed.is_empty() {
                    true => 0,
                    false => self.failed_ticks + 1,
                };
                if self.failed_ticks >= self.reopen_ticks {
                    return Ok(Ended::Failed);
                }
                // Ticks that were missed during a pause are lost. To make up for them would only
                // start elections.
                next_tick = (next_tick + self.tick).max(now + self.tick / 2);
            }
            if deferral_ends.is_some_and(|deferral_ends| now >= deferral_ends) {
                self.replica.end_deferral();
                deferral_ends = None;
            }
            self.rounds()?;
            if !self.replica.has_deferred() {
                deferral_ends = None;
            } else if deferral_ends.is_none() {
                deferral_ends = Some(Instant::now() + DEFERRAL_MAX);
            }
        }
    }

    /// Keeps the last input from being lost with an error.
    fn give_up(&mut self, error: DiskError, input: Option<Input>) -> Result<(), DiskError> {
        match input {
            Some(Input::Stop) if matches!(error, DiskError::Full(_)) => return Ok(()),
            Some(Input::Members(members)) => self.members = members,
            Some(Input::Reluctant(reluctant)) => self.reluctant = reluctant,
            _ => {}
        }
        Err(error)
    }

    /// Takes more inputs into the round. Lets other threads go first, and waits for a crowd: they
    /// are likely to bring more, and a round costs the same however much is in it. Returns `false`
    /// to stop.
    fn gather(&mut self) -> Result<bool, DiskError> {
        // Other nodes wait for the messages of the last round.
        let patient = !self.replica.has_leftovers();
        let (mut taken, mut paused) = (1, false);
        for _ in 0..GATHERINGS_MAX {
            match self.load.courtesy() {
                Courtesy::Yield if patient => self.replica.idle(std::thread::yield_now),
                Courtesy::Pause if patient && !paused => {
                    self.replica.idle(|| std::thread::sleep(CROWD_PAUSE));
                    paused = true;
                }
                _ => {}
            }
            let before = taken;
            while taken < ROUND_INPUTS
                && self.load.bytes < ROUND_BYTES
                && let Ok(input) = self.output.inputs.try_recv()
            {
                if !self.take(input)? {
                    return Ok(false);
                }
                taken += 1;
            }
            if taken == before {
                break;
            }
        }
        Ok(true)
    }

    /// Takes one input. Returns `false` to stop.
    fn take(&mut self, input: Input) -> Result<bool, DiskError> {
        self.load.take(&input);
        match input {
            Input::Frame(from, frame, room) => {
                self.replica.receive(from, *frame);
                drop(room);
            }
            Input::Propose(proposal) => {
                let now = (self.clock)();
                self.replica.propose(proposal, now);
            }
            Input::Begun => {}
            Input::Unreachable(nodes) => {
                for node in nodes {
                    self.replica.core.unreachable(node);
                }
            }
            Input::Read(group, reply) => self.replica.read(group, reply),
            Input::Close(at, groups) => {
                for (group, reply) in groups {
                    self.replica.close(group, at, reply);
                }
            }
            Input::Applied(group, index, reply) => self.replica.await_applied(group, index, reply),
            Input::Members(members) => {
                self.members.clone_from(&members);
                self.replica.set_members(members);
            }
            Input::Bootstrap(groups, reply) => {
                let made = self.replica.bootstrap(groups).and_then(|()| self.rounds());
                let told = match &made {
                    Ok(()) => Ok(()),
                    Err(DiskError::Full(path)) => Err(DiskError::Full(path.clone())),
                    Err(error) => Err(DiskError::Io(error.to_string())),
                };
                let _ = reply.send(told);
                made?;
            }
            Input::HandOver(reply) => {
                let _ = reply.send(self.replica.hand_over());
            }
            Input::Reluctant(reluctant) => {
                self.reluctant = reluctant;
                self.replica.set_reluctant(self.is_reluctant());
            }
            Input::Transfer(group, to, reply) => {
                let _ = reply.send(self.replica.transfer(group, to));
            }
            Input::Look(reply) => {
                let _ = reply.send(self.replica.details());
            }
            Input::Stop => return Ok(false),
        }
        Ok(true)
    }

    /// Notes which groups have no known leader.
    fn note_vacancies(&self) {
        let known = self.status.borrow();
        // If the replica failed here, other nodes may know the leader.
        let is_vacant = |group: &&GroupStatus| group.leader.is_none() && !group.failed;
        let vacant = known.values().filter(is_vacant);
        let vacant: BTreeSet<GroupId> = vacant.map(|group| group.group).collect();
        let mut noted = self.vacancies.write();
        noted.retain(|group, _| vacant.contains(group));
        for group in vacant {
            noted.entry(group).or_insert_with(Instant::now);
        }
    }

    /// Works until nothing is left to do without new inputs.
    pub(crate) fn rounds(&mut self) -> Result<(), DiskError> {
        self.output.counters.round.begin();
        let worked = self.replica.rounds(&mut self.output);
        self.output.counters.round.end();
        worked?;
        if self.output.failed != self.replica.core.failed.len() {
            // Another group may have been created meanwhile, so the number alone says nothing.
            self.output.failed = self.replica.core.failed.len();
            self.output.groups = 0;
            self.replica.set_reluctant(self.is_reluctant());
        }
        self.watch_disk();
        let changed = self
            .status
            .send_if_modified(|known| self.replica.update_status(known));
        if changed {
            self.note_vacancies();
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::Command;
    use crate::proposal::Origin;

    #[test]
    fn the_thread_waits_once_for_a_crowd_and_never_for_a_lone_writer() {
        let mut load = Load::default();
        let own = Origin {
            replica: 1,
            submitted: true,
            since: Revision::NONE,
        };
        let writes = |load: &mut Load, count: usize| {
            for _ in 0..count {
                load.take(&Input::Propose(Proposal {
                    group: GroupId::META,
                    command: Command::new(Vec::new()),
                    origin: own,
                    reply: oneshot::channel().0,
                }));
            }
        };
        for _ in 0..CROWDED {
            load.take(&Input::Read(GroupId::META, oneshot::channel().0));
        }
        writes(&mut load, CROWD - 1);
        load.begin_round();
        writes(&mut load, CROWD);
        assert_eq!(load.courtesy(), Courtesy::Yield);
        load.begin_round();
        writes(&mut load, 1);
        assert_eq!(load.courtesy(), Courtesy::Pause);
        writes(&mut load, CROWDED - 1);
        assert_eq!(load.courtesy(), Courtesy::Nothing);
        load.begin_round();
        load.begin_round();
        assert_eq!(load.courtesy(), Courtesy::Yield);
        writes(&mut load, ALONE);
        assert_eq!(load.courtesy(), Courtesy::Nothing);
        writes(&mut load, 1);
        assert_eq!(load.courtesy(), Courtesy::Yield);
    }
}

//! The groups of one node together with their files: the core, and the disk that it writes to. The
//! consensus thread and the simulator drive it. It has no thread, socket or clock.

mod purge;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use krake_model::ids::{GroupId, NodeId};
use krake_model::revision::Revision;
use krake_model::time::Timestamp;
use parking_lot::{ArcMutexGuard, Mutex, RawMutex, RwLock};
use tokio::sync::oneshot;
use tracing::warn;

pub use self::purge::PURGE_KEY;
use self::purge::Purges;
use crate::command::TransferError;
use crate::core::Core;
use crate::disk::{Disk, DiskError, Purged, Write};
use crate::fast_path::{FastPath, PendingAcks};
use crate::group::Group;
use crate::inspect::{Counters, Details, GroupStatus};
use crate::log::GroupLog;
use crate::machine::{Batch, Machine};
use crate::planted::{self, Bug};
use crate::proposal::Proposal;
use crate::settings::Settings;
use crate::voters::MemberInfo;
use crate::wire::Frame;

/// Distance between the clock and its bound on the disk, so that the bound is written rarely. After
/// a restart, revisions may begin that much later.
const CLOCK_AHEAD_MS: i64 = 1_000;

/// What a round does outside of the replica.
pub(crate) trait Effects {
    /// Sends a frame without a guarantee. Returns `false` if it certainly was not sent.
    fn send(&mut self, to: NodeId, frame: &Frame) -> bool;
    /// A write to the disk begins.
    fn writing(&mut self) {}
    /// The write is durable.
    fn written(&mut self) {}
    /// Whether another round follows at once. Messages may wait for it then.
    fn more(&self) -> bool {
        false
    }
    /// Entries were applied. Everything before the first call was applied already.
    fn applied(&mut self, groups: &BTreeMap<GroupId, Group>, batches: VecDeque<Batch>);
}

/// Effects that reach no one: while the files are opened again.
struct Unheard;

impl Effects for Unheard {
    fn send(&mut self, _: NodeId, _: &Frame) -> bool {
        true
    }

    fn applied(&mut self, _: &BTreeMap<GroupId, Group>, _: VecDeque<Batch>) {}
}

/// All replicas of one node. After an error it must not be used any more, since the disk may lack
/// what is in memory.
pub(crate) struct Replica {
    /// Locked, except while the thread waits.
    pub(crate) core: ArcMutexGuard<RawMutex, Core>,
    acknowledged: PendingAcks,
    disk: Disk,
    purges: Purges,
}

impl Replica {
    pub(crate) fn new(
        settings: Settings,
        disk: Disk,
        groups: Vec<(GroupId, GroupLog)>,
    ) -> Result<Self, DiskError> {
        let core = Core::new(settings, groups, disk.clock()).map_err(DiskError::Io)?;
        let core = Arc::new(Mutex::new(core)).lock_arc();
        Ok(Self {
            core,
            acknowledged: PendingAcks::default(),
            purges: Purges::new(disk.purged().clone()),
            disk,
        })
    }

    /// The finished purges, for other threads.
    pub(crate) fn purged(&self) -> Arc<RwLock<Purged>> {
        Arc::clone(&self.purges.done)
    }

    /// Access to the core for other threads, while this one waits.
    pub(crate) fn fast_path(&self) -> FastPath {
        let core = Arc::downgrade(ArcMutexGuard::mutex(&self.core));
        FastPath::new(core, Arc::clone(&self.acknowledged))
    }

    /// Opens the files again, since the memory may be ahead of them after a write failed. `shown`
    /// has the maps that clients could read meanwhile. After an error this can be tried again.
    pub(crate) fn open_again(
        &mut self,
        settings: Settings,
        (disk, mut groups): (Disk, Vec<(GroupId, GroupLog)>),
        members: Vec<MemberInfo>,
        shown: &BTreeMap<GroupId, Arc<RwLock<Machine>>>,
    ) -> Result<(), DiskError> {
        for (group, log) in &mut groups {
            // What was applied here is committed and on the disk, although the disk may not say so
            // yet. Clients that have seen it must not see an older state.
            let applied = shown.get(group).map_or(0, |map| map.read().applied);
            let known = log.hard_state.commit;
            log.hard_state.commit = applied.min(log.last()).max(known);
        }
        let mut replica = Self::new(settings, disk, groups)?;
        replica.set_members(members);
        replica.rounds(&mut Unheard)?;
        self.replace(replica);
        Ok(())
    }

    /// Replaces this replica. The handles of the fast path then lead to the new one.
    fn replace(&mut self, mut other: Self) {
        std::mem::swap(&mut *self.core, &mut *other.core);
        self.disk = other.disk;
        self.purges.end_pass();
        self.acknowledged.lock().clear();
    }

    /// Waits, and unlocks the core meanwhile, see [`FastPath`].
    pub(crate) fn idle<T>(&mut self, wait: impl FnOnce() -> T) -> T {
        ArcMutexGuard::unlocked(&mut self.core, wait)
    }

    pub(crate) fn tick(&mut self) {
        self.core.tick();
        self.tend_snapshots();
        self.purges.tick(&mut self.core);
    }

    /// Keeps the data of a snapshot in memory until it is in its file, and while another replica
    /// needs it.
    fn tend_snapshots(&mut self) {
        let Self { core, disk, .. } = self;
        while let Some((id, read)) = disk.take_read() {
            let read = read.inspect_err(|error| {
                warn!(group = %id, %error, "a snapshot cannot be read again, so a new one is made");
            });
            core.guard(id, |group, _| {
                group.raw.mut_store().reload_snapshot(read.ok());
            });
        }
        let missed = core.unload_snapshots(|group| disk.is_stored(group));
        for group in missed {
            disk.begin_reading(group);
        }
    }

    pub(crate) fn receive(&mut self, from: NodeId, frame: Frame) {
        self.core.receive(from, frame);
    }

    pub(crate) fn set_members(&mut self, members: Vec<MemberInfo>) {
        self.core.set_members(members);
    }

    pub(crate) fn set_reluctant(&mut self, reluctant: bool) {
        self.core.set_reluctant(reluctant);
    }

    pub(crate) fn hand_over(&mut self) -> usize {
        self.core.hand_over()
    }

    pub(crate) fn transfer(
        &mut self,
        group: GroupId,
        to: u64,
    ) -> Result<bool, Option<TransferError>> {
        self.core.transfer(group, to)
    }

    pub(crate) fn details(&self) -> Details {
        self.core.details()
    }

    pub(crate) fn propose(&mut self, proposal: Proposal, now: Timestamp) {
        self.core.propose(proposal, now);
    }

    /// See [`Core::has_leftovers`].
    pub(crate) fn has_leftovers(&self) -> bool {
        self.core.has_leftovers()
    }

    /// See [`Core::has_deferred`].
    pub(crate) fn has_deferred(&self) -> bool {
        self.core.has_deferred()
    }

    /// See [`Core::end_deferral`].
    pub(crate) fn end_deferral(&mut self) {
        self.core.end_deferral();
    }

    /// See [`Core::close`].
    pub(crate) fn close(&mut self, group: GroupId, at: Revision, reply: oneshot::Sender<u64>) {
        self.core.close(group, at, reply);
    }

    /// Answers when this replica of the group has applied its log up to `index`.
    pub(crate) fn await_applied(&mut self, group: GroupId, index: u64, reply: oneshot::Sender<()>) {
        self.core
            .guard(group, |group, _| group.await_applied(index, reply));
    }

    pub(crate) fn read(&mut self, group: GroupId, reply: oneshot::Sender<()>) {
        Counters::add(&self.core.settings.counters.reads, 1);
        self.core.guard(group, |group, _| group.read(reply));
    }

    /// Creates the groups that do not exist yet, with this node as their only voter.
    pub(crate) fn bootstrap(&mut self, groups: Vec<GroupId>) -> Result<(), DiskError> {
        let mut writes = Vec::new();
        for group in groups {
            if !self.core.groups.contains_key(&group) {
                writes.push(self.core.bootstrap(group).map_err(DiskError::Io)?);
            }
        }
        self.disk.write(writes)
    }

    /// See [`Disk::keep_end`]. Without this note the next start only checks less.
    pub(crate) fn note_end(&self) {
        if let Err(error) = self.disk.keep_end() {
            warn!(%error, "the end of the log could not be noted: the next start will not see whether newer entries are missing");
        }
    }

    /// See [`Disk::release`].
    pub(crate) fn release_room(&self) {
        self.disk.release();
    }

    /// Begins a round without ending it, as other threads do with [`FastPath::begin`].
    pub(crate) fn begin_only(&mut self, effects: &mut impl Effects) -> Result<(), DiskError> {
        self.core.early_round.writes = Some(self.begin(effects)?);
        Ok(())
    }

    /// The first half of a round. Returns what has to be written.
    fn begin(&mut self, effects: &mut impl Effects) -> Result<Vec<Write>, DiskError> {
        let mut batches = VecDeque::new();
        let round = self.core.collect(&mut batches);
        effects.applied(&self.core.groups, batches);
        self.keep_clock()?;
        self.send(round.first, effects);
        self.core.answer_writes();
        Ok(round.writes)
    }

    /// Works until there is nothing left to do without new input.
    pub(crate) fn rounds(&mut self, effects: &mut impl Effects) -> Result<(), DiskError> {
        if let Some(found) = self.core.rollback {
            if let Err(error) = self.disk.keep_rollback(found) {
                warn!(%error, "the rollback of the files could not be noted");
            }
            return Err(found.into());
        }
        if self.core.early_round.writes.is_none() {
            let acknowledged = std::mem::take(&mut *self.acknowledged.lock());
            for (from, frame) in acknowledged {
                self.core.receive(from, frame);
            }
            self.core.take_appends();
        }
        loop {
            let writes = match self.core.early_round.writes.take() {
                Some(writes) => writes,
                None => self.begin(effects)?,
            };
            if !writes.is_empty() {
                effects.writing();
                self.tell_clock();
                let tell = |groups: &_, batches| effects.applied(groups, batches);
                self.core.acknowledge(&self.acknowledged, tell);
                self.write(writes)?;
                effects.written();
            }
            if self.core.release() && !effects.more() {
                self.flush(effects);
            }
            let mut batches = VecDeque::new();
            self.core.complete(&mut batches);
            let busy = self.core.busy();
            if !busy && !effects.more() {
                self.flush(effects);
            }
            effects.applied(&self.core.groups, batches);
            self.core.answer_writes();
            self.core.answer_reads();
            if !busy {
                break;
            }
        }
        self.send_deferred(effects);
        self.disk.continue_storing()?;
        self.write_again(effects)?;
        self.purges.proceed(&mut self.disk)
    }

    fn write(&mut self, writes: Vec<Write>) -> Result<(), DiskError> {
        let Self { core, disk, .. } = self;
        ArcMutexGuard::unlocked(core, || disk.write(writes))?;
        core.clock.stored = disk.clock();
        Ok(())
    }

    fn flush(&mut self, effects: &mut impl Effects) {
        let frames = self.core.flush();
        self.send(frames, effects);
    }

    /// Sends the deferred appends that are due. The core is unlocked meanwhile, since the
    /// acknowledgement that a client waits for is likely to arrive now.
    fn send_deferred(&mut self, effects: &mut impl Effects) {
        let frames = self.core.deferred_frames();
        if frames.is_empty() {
            return;
        }
        let lost: Vec<NodeId> = self.idle(|| {
            let is_lost = |(to, frame): &&(NodeId, Frame)| !effects.send(*to, frame);
            let lost = frames.iter().filter(is_lost);
            lost.map(|(to, _)| *to).collect()
        });
        for node in lost {
            self.core.unreachable(node);
        }
    }

    /// Raises the stored bound of the clock, before frames leave. Frames carry the clock, and after
    /// a restart it must not be behind that: a leader that this node votes for relies on it.
    fn keep_clock(&mut self) -> Result<(), DiskError> {
        if self.core.clock.latest <= self.disk.clock() || planted::has(Bug::ClockForgotten) {
            return Ok(());
        }
        self.disk.keep_clock(self.clock_bound())?;
        self.core.clock.stored = self.disk.clock();
        Ok(())
    }

    /// Lets the next record raise the bound, too, which costs no extra write. Not while the clock
    /// has not moved since the start: a node that restarts again and again would run ahead of the
    /// time.
    fn tell_clock(&mut self) {
        if self.core.clock.latest < self.disk.clock() && !planted::has(Bug::ClockForgotten) {
            self.disk.tell_clock(self.clock_bound());
        }
    }

    /// The next bound of the clock.
    fn clock_bound(&self) -> Revision {
        let clock = self.core.clock.latest;
        let ahead = Timestamp::from_millis(clock.timestamp().as_millis() + CLOCK_AHEAD_MS);
        Revision::next(clock, ahead, 0)
    }

    /// Writes old entries again at the end of the log, so that its oldest segment can go.
    fn write_again(&mut self, effects: &mut impl Effects) -> Result<(), DiskError> {
        let mut left = self.disk.rewrite_bytes();
        while left > 0 {
            let (bytes, writes) = self.portion()?;
            if bytes == 0 {
                break;
            }
            self.flush(effects);
            self.write(writes)?;
            left = left.saturating_sub(bytes);
        }
        self.disk.rewritten();
        Ok(())
    }

    /// The next portion of the entries that hold the oldest segment of the log, and its bytes.
    fn portion(&mut self) -> Result<(usize, Vec<Write>), DiskError> {
        let groups = &self.core.groups;
        let portion = self.disk.portion_bytes();
        let (mut bytes, mut writes) = (0, Vec::new());
        let held = self.disk.to_rewrite(self.core.log_bytes);
        let failed = held.iter().map(|(id, _)| *id);
        self.disk
            .read_failed(failed.filter(|id| !groups.contains_key(id)))?;
        for (id, run) in held {
            if bytes >= portion {
                break;
            }
            writes.extend(match groups.get(&id) {
                Some(group) => Some(group.written_again(run, portion, &mut bytes)),
                None => self.disk.written_again(id, run, portion, &mut bytes),
            });
        }
        Ok((bytes, writes))
    }

    fn send(&mut self, frames: Vec<(NodeId, Frame)>, effects: &mut impl Effects) {
        for (node, frame) in frames {
            if !effects.send(node, &frame) {
                self.core.unreachable(node);
            }
        }
    }

    pub(crate) fn update_status(&mut self, known: &mut BTreeMap<GroupId, GroupStatus>) -> bool {
        self.core.update_status(known)
    }
}

#[cfg(test)]
mod tests;

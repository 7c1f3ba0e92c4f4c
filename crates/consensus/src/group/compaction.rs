//! Compaction: a snapshot replaces the log before it. It is made of this replica's map, or comes
//! from the leader.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use raft::ProgressState;
use raft::eraftpb as pb;
use tracing::error;

use super::Group;
use super::silence::Wake;
use crate::machine::{Batch, GROUP_BYTES_MAX, Machine};
use crate::planted::{self, Bug};
use crate::settings::Settings;
use crate::wire::{ENTRY_BYTES, Message, Snapshot};

/// Ticks without a write after which a group is at rest. Replicas that are up have its log by then.
const REST_TICKS: u64 = 50;
/// A group at rest may keep this fraction of [`Settings::compact_bytes`] as its log.
const REST_SHARE: usize = 64;

impl Group {
    /// Whether a replica needs the entries that a snapshot would drop, because it is receiving the
    /// last one, or has just got it.
    fn is_log_awaited(&self, kept: u64) -> bool {
        let applied = self.machine.read().applied;
        let going = self.raw.store().first()..applied.saturating_sub(kept);
        // Only a leader knows how far the others are.
        let mut others = self.raw.raft.prs().iter().filter(|_| self.is_leader());
        others.any(|(id, progress)| {
            let is_behind = *id != self.raw.raft.id && going.contains(&progress.next_idx);
            progress.state == ProgressState::Snapshot || is_behind && progress.recent_active
        })
    }

    /// As leader: whether a replica that may be up lacks the entry at `index`.
    pub(crate) fn is_lacked(&self, index: u64) -> bool {
        let mut replicas = self.raw.raft.prs().iter().filter(|_| self.is_leader());
        replicas.any(|(id, progress)| progress.matched < index && !self.is_silent(*id))
    }

    /// Asks for a snapshot that keeps no entry up to `index`, which must be applied.
    pub(crate) const fn drop_log(&mut self, index: u64) {
        (self.purged_to, self.snapshot_wanted, self.dirty) = (index, true, true);
    }

    /// Whether writes have ended, and have left a log of more than half of the map in memory.
    fn has_idle_log(&self, settings: &Settings) -> bool {
        let log = self.raw.store();
        log.last() == self.rested_at
            && log.bytes() > settings.compact_bytes / REST_SHARE
            && log.bytes() > self.machine.read().bytes() as usize / 2
    }

    /// Asks for a snapshot if the log is idle. Groups take turns, so that no round has many.
    pub(super) fn watch_rest(&mut self, settings: &Settings) {
        if !(self.ticks + u64::from(self.id.number())).is_multiple_of(REST_TICKS) {
            return;
        }
        let is_new = self.machine.read().applied > self.raw.store().snapshot_index();
        let is_due = is_new && self.has_idle_log(settings) && !self.is_log_awaited(0);
        if is_due && !self.is_joint() {
            (self.snapshot_wanted, self.dirty) = (true, true);
        } else {
            self.rested_at = self.raw.store().last();
        }
    }

    /// Whether the log, with `since` applied entries after the snapshot, is long enough for a new
    /// one: it has many entries or many bytes, and more bytes than the map. So snapshots cost
    /// hardly more writes than entries. Entries before the snapshot do not count, since those that
    /// are kept may be as large.
    fn is_long(&self, since: u64, settings: &Settings, compact_after: u64) -> bool {
        let patience = 1 + usize::from(self.is_log_awaited(settings.kept_entries));
        let map = self.machine.read().bytes() as usize;
        let log = self.raw.store().bytes_since() + since as usize * ENTRY_BYTES;
        let many = since >= compact_after * patience as u64;
        // Many groups get less room for bytes, as they do for entries.
        let room = settings.compact_bytes as u64 * compact_after / settings.compact_entries.1;
        let large = log > room as usize * patience;
        (many || large) && log > map * patience
    }

    /// Makes a snapshot and drops the log before it, if that is due.
    pub(super) fn compact(&mut self, settings: &Settings, compact_after: u64) {
        let mut applied = self.machine.read().applied;
        let log = self.raw.store();
        if planted::has(Bug::SnapshotAheadOfItself) {
            applied = log.last().min(applied + 1);
        }
        if planted::has(Bug::MembersChangedTwice) {
            let changed = |entry: &pb::Entry| entry.get_entry_type() != pb::EntryType::EntryNormal;
            applied -= u64::from(log.run(applied..=applied).any(changed));
        }
        // A snapshot cannot describe a joint configuration.
        if self.is_joint() {
            return;
        }
        let since = applied.saturating_sub(log.snapshot_index());
        let wanted = std::mem::take(&mut self.snapshot_wanted);
        if !wanted && !self.is_long(since, settings, compact_after) {
            return;
        }
        let (Ok(term), Ok(data)) = (
            raft::Storage::term(log, applied),
            self.machine.read().encode(),
        ) else {
            error!(group = %self.id, term = self.raw.raft.term, index = applied, "a snapshot could not be made, so the log stays longer");
            return;
        };
        let snapshot = Snapshot {
            index: applied,
            term,
            configuration: self.configuration(),
            data: data.into(),
        };
        let bytes = match self.has_idle_log(settings) {
            true => settings.compact_bytes / REST_SHARE,
            false => GROUP_BYTES_MAX,
        };
        let kept = applied.saturating_sub(self.purged_to);
        let log = self.raw.mut_store();
        log.compact(snapshot.clone(), settings.kept_entries.min(kept), bytes);
        let mut write = self.empty_write();
        write.snapshot = Some(snapshot);
        self.compaction = Some(write);
        self.dirty = true;
    }

    /// As leader: whether a replica that is up still needs the snapshot, after the library asked
    /// for it in vain.
    pub(crate) fn is_snapshot_awaited(&self) -> bool {
        let log = self.raw.store();
        let id = log.awaited_by();
        // In a sleeping group, every replica that lacks entries is away.
        let is_there = self.wake != Wake::Asleep && !self.is_silent(id);
        let progress = self.raw.raft.prs().get(id);
        let lacks = |progress: &raft::Progress| progress.next_idx < log.first();
        self.is_leader() && is_there && progress.is_some_and(lacks)
    }

    /// Keeps the map that the gate decoded, for the snapshot in the next message.
    pub(crate) fn expect_map(&mut self, message: &Message, map: Machine) {
        let snapshot = message.snapshot.as_ref();
        if planted::has(Bug::OldSnapshotInstalled) {
            self.machine.write().clone_from(&map);
        }
        self.expected = snapshot.map(|snapshot| (snapshot.data.clone(), map));
    }

    /// Replaces the map with the one of a snapshot.
    pub(super) fn install(&mut self, snapshot: &pb::Snapshot, batches: &mut VecDeque<Batch>) {
        self.configuration_number += 1;
        let same = |known: &Bytes| {
            (known.as_ptr(), known.len()) == (snapshot.data.as_ptr(), snapshot.data.len())
        };
        let decoded = match self.expected.take() {
            Some((data, machine)) if same(&data) => Ok(machine),
            _ => Machine::decode(&snapshot.data),
        };
        match decoded {
            Ok(mut machine) => {
                machine.applied = snapshot.get_metadata().index;
                let revision = machine.last_stamp;
                *self.machine.write() = machine;
                batches.push_back(Batch {
                    group: self.id,
                    revision,
                    reset: true,
                    changes: Arc::new([]),
                });
            }
            // This cannot happen: the gate has decoded the same data.
            Err(error) => {
                let (term, index) = (self.raw.raft.term, snapshot.get_metadata().index);
                error!(group = %self.id, term, index, %error, "a snapshot could not be installed");
            }
        }
    }
}

//! The two halves of a round. The first one takes what the library wants to send and to write. The
//! second one follows when that is on the disk: it releases promises and applies the rest.

use std::collections::VecDeque;
use std::ops::RangeInclusive;

use krake_model::ids::GroupId;
use raft::eraftpb as pb;
use raft::{ProgressState, StateRole};
use tracing::error;

use super::Group;
use crate::disk::{Change as LogChange, Write};
use crate::inspect::Counters;
use crate::log::HardState;
use crate::machine::{Batch, LogEntry};
use crate::planted::{self, Bug};
use crate::proposal::Outcome;
use crate::settings::Settings;
use crate::wire::{ENTRY_BYTES, Entry, Message, Snapshot};

/// Entries applied at once on the fast path, where another thread does it that has other work.
const EARLY_MAX: usize = 64;

impl Group {
    /// Whether another round has something to do in this group.
    pub(crate) fn busy(&self) -> bool {
        self.dirty && self.has_work()
    }

    fn has_work(&self) -> bool {
        self.raw.has_ready() || !self.backlog.is_empty() || self.compaction.is_some()
    }

    /// Whether a round may find something to do, even if only time has passed.
    pub(super) fn wants_round(&self) -> bool {
        self.has_work() || self.snapshot_wanted || self.has_queued_reads()
    }

    /// First half of a round: puts messages that need not wait into `out`, and returns what has to
    /// be written.
    ///
    /// Committed entries are on the disk here and at a majority, so they are applied before the
    /// write and their clients are answered. There is one exception: a follower acknowledges the
    /// next entry of a lone writer first (`is_alone`: no other group takes part in the round).
    pub(crate) fn collect(
        &mut self,
        settings: &Settings,
        counter: &mut u64,
        is_alone: bool,
        out: &mut Vec<(GroupId, Message)>,
        batches: &mut VecDeque<Batch>,
    ) -> Option<Write> {
        self.dirty = false;
        self.ask_reads(settings, counter);
        let mut write = self.compaction.take();
        if !self.raw.has_ready() {
            let changes = has_configuration_change(&self.backlog);
            if !changes {
                self.apply_backlog(settings, batches);
            }
            if write.is_none() && !changes {
                return None;
            }
            let mut write = write.unwrap_or_else(|| self.empty_write());
            write.change.hard_state = self.raw.store().hard_state;
            return Some(write);
        }
        let mut ready = self.raw.ready();
        self.send(ready.take_messages(), out);
        self.backlog.extend(ready.take_committed_entries());
        // A membership change takes effect only when the commit index that covers it is on the
        // disk.
        let changes = has_configuration_change(&self.backlog);
        let mut must_write = changes || ready.must_sync();
        if planted::has(Bug::TermNotWritten) && ready.entries().is_empty() {
            must_write = false;
        }
        if let Some(state) = ready.hs() {
            self.raw.mut_store().hard_state = HardState {
                term: state.term,
                vote: state.vote,
                commit: state.commit,
            };
        }
        let mut truncate_from = None;
        let mut snapshot = None;
        if !ready.snapshot().is_empty() {
            let installed = Snapshot::from_raft(ready.snapshot());
            self.raw.mut_store().install(installed.clone());
            truncate_from = Some(0);
            snapshot = Some(installed);
            must_write = true;
        }
        let entries = ready.take_entries();
        if let Some(first) = entries.first() {
            if snapshot.is_none() && first.index <= self.raw.store().last() {
                truncate_from = (!planted::has(Bug::TruncationNotWritten)).then_some(first.index);
            }
            must_write = true;
        }
        let records: Vec<Entry> = entries.iter().map(Entry::from_raft).collect();
        self.raw.mut_store().append(entries);
        self.ready = Some(ready);
        // A lone writer waits until followers have its entry, not until they have applied the one
        // before.
        let is_awaited = is_alone && !self.is_leader() && records.len() == 1;
        if !changes && snapshot.is_none() && !is_awaited {
            self.apply_backlog(settings, batches);
        }
        if !must_write && write.is_none() {
            return None;
        }
        let mut write = write.take().unwrap_or_else(|| self.empty_write());
        if snapshot.is_some() {
            write.snapshot = snapshot;
        }
        write.change = LogChange {
            group: self.id,
            truncate_from,
            entries: records,
            hard_state: self.raw.store().hard_state,
            start: self.raw.store().start(),
        };
        if planted::has(Bug::VoteNotWritten) {
            write.change.hard_state.vote = 0;
        }
        Some(write)
    }

    pub(super) fn empty_write(&self) -> Write {
        Write {
            change: LogChange {
                group: self.id,
                truncate_from: None,
                entries: Vec::new(),
                hard_state: self.raw.store().hard_state,
                start: self.raw.store().start(),
            },
            snapshot: None,
        }
    }

    /// A write that repeats entries of `run` at the end of the log, so that its oldest segment can
    /// go. Stops once `bytes` has reached `portion`. Must be called between rounds.
    pub(crate) fn written_again(
        &self,
        run: RangeInclusive<u64>,
        portion: usize,
        bytes: &mut usize,
    ) -> Write {
        let mut write = self.empty_write();
        for entry in self.raw.store().run(run) {
            write.change.entries.push(Entry::from_raft(entry));
            *bytes += entry.data.len() + ENTRY_BYTES;
            if *bytes >= portion {
                break;
            }
        }
        write
    }

    /// The write is on the disk: releases the messages that promise it.
    pub(crate) fn release(&mut self, out: &mut Vec<(GroupId, Message)>) {
        if let Some(ready) = &mut self.ready {
            let promised = ready.take_persisted_messages();
            self.send(promised, out);
        }
    }

    /// Second half of a round, after [`Self::release`]: applies what had to wait for the write.
    pub(crate) fn complete(
        &mut self,
        settings: &Settings,
        compact_after: u64,
        out: &mut Vec<(GroupId, Message)>,
        batches: &mut VecDeque<Batch>,
    ) {
        let (mut installed, mut later) = (None, Vec::new());
        if let Some(mut ready) = self.ready.take() {
            if !ready.snapshot().is_empty() {
                Counters::add(&settings.counters.snapshots_installed, 1);
                self.install(ready.snapshot(), batches);
                installed = Some(ready.snapshot().get_metadata().index);
                self.backlog.clear();
            }
            for state in ready.take_read_states() {
                self.reads.confirm(&state.request_ctx, state.index);
            }
            let mut light = self.raw.advance_append(ready);
            self.send(light.take_messages(), out);
            if let Some(commit) = light.commit_index() {
                self.raw.mut_store().hard_state.commit = commit;
            }
            later = light.take_committed_entries();
        }
        self.apply_backlog(settings, batches);
        self.backlog = later;
        self.expected = None;
        self.note_commit_notices();
        let last = self.applied_to.take().or(installed);
        if let Some(last) = last {
            self.raw.advance_apply_to(last);
            self.after_change(settings);
        }
        self.snapshot_wanted |= self.raw.store().take_snapshot_asked();
        // The library hands out once more what was applied early. If these entries were compacted
        // before that, it would count them as uncommitted permanently.
        if (last.is_some() || self.snapshot_wanted) && !self.raw.has_ready() {
            self.compact(settings, compact_after);
        }
        let applied = self.machine.read().applied;
        self.reads.release(applied);
        // An idle group in a round costs as much as one with a write.
        self.dirty = self.wants_round();
    }

    fn apply_backlog(&mut self, settings: &Settings, batches: &mut VecDeque<Batch>) {
        let committed = std::mem::take(&mut self.backlog);
        let applied = self.machine.read().applied;
        for entry in committed {
            self.applied_to = Some(entry.index);
            // The others were applied early.
            if entry.index > applied || planted::has(Bug::AppliedAgain) {
                Counters::add(&settings.counters.applied, 1);
                self.apply(&entry, batches);
            }
        }
    }

    /// Whether this replica leads the group in that term.
    pub(crate) fn leads_in(&self, term: u64) -> bool {
        self.is_leader() && self.raw.raft.term == term
    }

    /// Applies entries that are committed and on the disk here, before the library hands them out
    /// with the next round. Stops at a membership change, at [`EARLY_MAX`], and when a reader holds
    /// the lock of the map: the round does the rest.
    pub(crate) fn apply_early(&mut self, settings: &Settings, batches: &mut VecDeque<Batch>) {
        if !self.backlog.is_empty() {
            return;
        }
        let log = &self.raw.raft.raft_log;
        let last = log.committed.min(log.persisted);
        let next = self.machine.read().applied + 1;
        if next > last {
            return;
        }
        let entries = self.raw.store().run(next..=last);
        let entries: Vec<pb::Entry> = entries
            .take_while(|entry| entry.get_entry_type() == pb::EntryType::EntryNormal)
            .take(EARLY_MAX)
            .cloned()
            .collect();
        for entry in entries {
            if self.machine.is_locked() {
                break;
            }
            Counters::add(&settings.counters.applied, 1);
            self.applied_to = Some(entry.index);
            self.apply(&entry, batches);
        }
    }

    /// As leader: the highest index that another replica can have committed in this term. It cannot
    /// have more than this leader had when the term began, or has sent it since.
    pub(crate) fn sent_to(&self, id: u64) -> u64 {
        let sent = self.sent.get(&id).copied().unwrap_or(0);
        sent.max(self.began_at)
    }

    fn note_sent(&mut self, to: u64, index: u64) {
        let sent = self.sent.entry(to).or_default();
        *sent = index.max(*sent);
    }

    fn note_known_commit(&mut self, to: u64, commit: u64) {
        let known = self.known_commits.entry(to).or_default();
        *known = commit.max(*known);
    }

    fn send(&mut self, messages: Vec<pb::Message>, out: &mut Vec<(GroupId, Message)>) {
        for mut message in messages {
            if message.get_msg_type() == pb::MessageType::MsgSnapshot {
                let index = message.get_snapshot().get_metadata().index;
                self.note_sent(message.to, index);
            }
            if message.get_msg_type() == pb::MessageType::MsgAppend {
                self.put_in_place(&mut message);
                if self.is_repeated(&message) {
                    continue;
                }
                let reaches = message.index + message.entries.len() as u64;
                self.note_known_commit(message.to, message.commit.min(reaches));
                self.note_sent(message.to, reaches);
            }
            out.extend(Message::from_raft(&message).map(|message| (self.id, message)));
        }
    }

    /// Whether a replica that is being probed was just sent the same entries. The library repeats
    /// them after every answer to a heartbeat, and each round with a read sends one.
    fn is_repeated(&mut self, message: &pb::Message) -> bool {
        let raft = &self.raw.raft;
        let progress = raft.prs().get(message.to);
        let is_probed = progress.is_some_and(|progress| progress.state == ProgressState::Probe);
        if !is_probed || message.entries.is_empty() {
            return false;
        }
        let interval = raft.heartbeat_timeout() as u64;
        let last = self.probed.get(&message.to).copied();
        let is_repeated =
            last.is_some_and(|(index, at)| index == message.index && self.ticks < at + interval);
        if !is_repeated {
            self.probed.insert(message.to, (message.index, self.ticks));
        }
        is_repeated
    }

    /// Corrects an append whose index does not match its entries. When an answer asks for earlier
    /// entries, the library adds them to a waiting message that has none and may name another place
    /// in the log (`is_continuous_ents` of raft 0.7.0). The gate of the receiver refuses such a
    /// message.
    fn put_in_place(&self, message: &mut pb::Message) {
        let first = message.entries.first().map(|entry| entry.index);
        let Some(before) = first.map(|first| first - 1) else {
            return;
        };
        if before == message.index || planted::has(Bug::EntriesOutOfPlace) {
            return;
        }
        match self.raw.raft.raft_log.term(before) {
            Ok(term) => (message.index, message.log_term) = (before, term),
            Err(_) => message.entries.clear(),
        }
    }

    /// As leader: notes the replicas that have to learn the commit index, unless the next entries
    /// will carry it.
    ///
    /// The library would send an empty append at once, and each one would be answered. A heartbeat
    /// says the same, needs no answer, and may wait for a frame that leaves anyway. If it is lost,
    /// the next heartbeat repeats it.
    fn note_commit_notices(&mut self) {
        let raft = &self.raw.raft;
        if raft.state != StateRole::Leader || raft.raft_log.committed < raft.raft_log.last_index() {
            return;
        }
        let mut commit_notices = Vec::new();
        for (id, progress) in raft.prs().iter().filter(|(id, _)| **id != raft.id) {
            if let Some(commit) = self.unknown_commit(*id, progress) {
                let all = commit == raft.raft_log.committed;
                commit_notices.push((*id, all && self.proposers.remove(id)));
            }
        }
        self.commit_notices = commit_notices;
    }

    /// As leader, when an acknowledgement has just committed something: notes the voters that have
    /// it.
    pub(super) fn note_quick_voters(&mut self) {
        let (tracker, committed) = (self.raw.raft.prs(), self.raw.raft.raft_log.committed);
        let voters = tracker.conf().voters();
        let quick = tracker
            .iter()
            .filter(|(id, progress)| progress.matched >= committed && voters.contains(**id));
        self.quick_voters = quick.map(|(id, _)| *id).collect();
    }

    /// As leader that has just appended an entry: whether the voters that were quick last time are
    /// enough to commit it, and have all entries before it.
    pub(crate) fn has_quick_majority(&self) -> bool {
        let raft = &self.raw.raft;
        let last = raft.raft_log.last_index();
        let has_rest = |id: &&u64| {
            let progress = raft.prs().get(**id);
            progress.is_some_and(|progress| progress.matched + 1 >= last)
        };
        let quick = self.quick_voters.iter().filter(has_rest).copied();
        raft.prs().has_quorum(&quick.chain([raft.id]).collect())
    }

    /// As leader: whether a replica gets entries at once, because it was quick last time or a
    /// client waits at its node.
    pub(crate) fn is_needed(&self, id: u64) -> bool {
        self.quick_voters.contains(&id) || self.proposers.contains(&id)
    }

    /// The commit index that a replica may learn, if it does not know it yet.
    fn unknown_commit(&self, id: u64, progress: &raft::Progress) -> Option<u64> {
        let known = progress.matched.min(self.raw.raft.raft_log.committed);
        (known > self.known_commits.get(&id).copied().unwrap_or(0)).then_some(known)
    }

    /// As leader: the heartbeat that tells a replica the commit index, if it still needs that.
    pub(crate) fn commit_notice(&mut self, to: u64) -> Option<Message> {
        let raft = &self.raw.raft;
        let progress = raft.prs().get(to)?;
        let commit = self
            .unknown_commit(to, progress)
            .filter(|_| raft.state == StateRole::Leader)?;
        let mut message = pb::Message::default();
        message.set_msg_type(pb::MessageType::MsgHeartbeat);
        message.from = raft.id;
        message.to = to;
        message.term = raft.term;
        message.commit = commit;
        // See [`Message::is_notice`].
        message.reject = true;
        self.known_commits.insert(to, commit);
        Message::from_raft(&message)
    }

    /// As leader: puts the present commit index into a deferred append, so that its receiver needs
    /// no notice.
    pub(crate) fn refresh_commit(&mut self, append: &mut Message) {
        if self.leads_in(append.term) {
            append.commit = self.raw.raft.raft_log.committed;
            let reaches = append.index + append.entries.len() as u64;
            self.note_known_commit(append.to, append.commit.min(reaches));
        }
    }

    fn apply(&mut self, entry: &pb::Entry, batches: &mut VecDeque<Batch>) {
        if entry.get_entry_type() != pb::EntryType::EntryNormal {
            self.apply_configuration(entry);
            self.machine.write().skip(entry.index);
            return;
        }
        if entry.data.is_empty() {
            self.machine.write().skip(entry.index);
            return;
        }
        let decoded = match LogEntry::decode(&entry.data) {
            Ok(decoded) => decoded,
            Err(error) => {
                // An entry of a newer version never gets this far, see `gate::check_version`. Every
                // replica reads the same bytes, so every replica skips them.
                error!(group = %self.id, term = entry.term, index = entry.index, %error, "a log entry is not readable and has no effect");
                self.machine.write().skip(entry.index);
                return;
            }
        };
        let request = decoded.command.request;
        let (answer, changes, before, revision) = {
            let mut machine = self.machine.write();
            let before = machine.last_stamp;
            let (answer, changes) = machine.apply(entry.term, entry.index, decoded);
            (answer, changes, before, machine.last_stamp)
        };
        // A command that only checked has a batch, too: reads may wait for its revision.
        if revision > before {
            batches.push_back(Batch {
                group: self.id,
                revision,
                reset: false,
                changes: changes.into(),
            });
        }
        if let Some(waiters) = self.proposals.remove(&request) {
            let result = self.to_result(answer);
            let answer = |waiter| (waiter, Outcome::Done(result.clone()));
            self.answers.extend(waiters.into_iter().map(answer));
        }
    }

    /// Sends the outcomes of writes to their clients. This happens at once for all, because the
    /// threads that wake compete with the round.
    pub(crate) fn answer_writes(&mut self) {
        for (waiter, outcome) in self.answers.drain(..) {
            let _ = waiter.send(outcome);
        }
    }
}

fn has_configuration_change(entries: &[pb::Entry]) -> bool {
    entries
        .iter()
        .any(|entry| entry.get_entry_type() != pb::EntryType::EntryNormal)
}

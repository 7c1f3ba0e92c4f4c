//! Linearizable reads, and closing stamps: both by `ReadIndex` (Ongaro 2014, §6.4).

use std::collections::BTreeMap;

use tokio::sync::oneshot;

use super::Group;
use crate::planted::{self, Bug};
use crate::settings::Settings;

/// Reads that wait at one group at most. Further ones are turned away.
const READS_MAX: usize = 4096;
/// Ticks after which a question is repeated under a new context, because it may have been lost. An
/// answer to an earlier context is still valid: the way may be long.
const READ_RETRY_TICKS: u64 = 3;

/// A client that waits until a majority has confirmed the leader.
#[derive(Debug)]
enum Reader {
    /// Reads when everything that was committed before is applied.
    Read(oneshot::Sender<()>),
    /// Closes stamps, as leader in `term` with a log up to `last`. A majority has seen the new
    /// clock if the leader is still the same.
    Close {
        term: u64,
        last: u64,
        reply: oneshot::Sender<u64>,
    },
}

impl Reader {
    fn is_gone(&self) -> bool {
        match self {
            Self::Read(reply) => reply.is_closed(),
            Self::Close { reply, .. } => reply.is_closed(),
        }
    }

    fn answer(self, now: u64) {
        match self {
            Self::Read(reply) => {
                let _ = reply.send(());
            }
            Self::Close { term, last, reply } if term == now => {
                let _ = reply.send(last);
            }
            Self::Close { .. } => {}
        }
    }
}

/// The reads of one group, by how far they are.
#[derive(Debug, Default)]
pub(super) struct Reads {
    /// Reads for which no question was sent yet.
    queued: Vec<Reader>,
    /// Reads that wait for an answer, by the context of the question, in the order in which they
    /// were sent. A repeated question has no reads of its own.
    asked: BTreeMap<Vec<u8>, Vec<Reader>>,
    /// The tick of the last question.
    asked_at: u64,
    /// Confirmed reads that wait until the index is applied.
    confirmed: Vec<(u64, Vec<Reader>)>,
    /// Reads to answer once watchers have the changes.
    done: Vec<Reader>,
}

impl Reads {
    pub(super) fn is_empty(&self) -> bool {
        self.queued.is_empty() && self.asked.is_empty() && self.confirmed.is_empty()
    }

    /// A majority has confirmed the question under `context`, for everything up to `index`. That
    /// covers earlier questions, too.
    pub(super) fn confirm(&mut self, context: &[u8], index: u64) {
        if !self.asked.contains_key(context) {
            return;
        }
        let mut confirmed = Vec::new();
        while let Some(first) = self.asked.first_entry()
            && first.key().as_slice() <= context
        {
            confirmed.extend(first.remove());
        }
        self.confirmed.push((index, confirmed));
    }

    /// The map has all entries up to `applied`: releases the reads that waited for them.
    pub(super) fn release(&mut self, applied: u64) {
        let (done, waiting) = std::mem::take(&mut self.confirmed)
            .into_iter()
            .partition(|(index, _)| *index <= applied || planted::has(Bug::ReadBeforeApplied));
        self.confirmed = waiting;
        let done: Vec<(u64, Vec<Reader>)> = done;
        let done = done.into_iter().flat_map(|(_, readers)| readers);
        self.done.extend(done);
    }

    fn waiting(&self) -> usize {
        let asked = self.asked.values().map(Vec::len);
        let confirmed = self.confirmed.iter().map(|(_, readers)| readers.len());
        self.queued.len() + asked.sum::<usize>() + confirmed.sum::<usize>()
    }
}

impl Group {
    /// The number of reads and proposals without an answer.
    pub(crate) fn waiting(&self) -> usize {
        self.reads.waiting() + self.proposals.len()
    }

    /// Answers when everything that is committed now has been applied here.
    pub(crate) fn read(&mut self, waiter: oneshot::Sender<()>) {
        self.dirty = true;
        if planted::has(Bug::ReadWithoutQuorum) && self.leads() {
            let _ = waiter.send(());
            return;
        }
        self.ask(Reader::Read(waiter));
    }

    /// As leader, after the node's clock was advanced: answers with the last index of the log once
    /// no other leader can give a stamp at or below the clock. The log up to that index has all
    /// such stamps.
    ///
    /// That is certain when a majority has seen the clock, because a new leader hears of it from
    /// one of them. The commit index would not do: entries that are not committed yet have their
    /// stamps already.
    pub(crate) fn close(&mut self, reply: oneshot::Sender<u64>) {
        self.dirty = true;
        let raft = &self.raw.raft;
        let log = &raft.raft_log;
        let last = if planted::has(Bug::ClosedAtCommit) {
            log.committed
        } else {
            log.last_index()
        };
        let term = raft.term;
        if self.is_leader() {
            self.ask(Reader::Close { term, last, reply });
        }
    }

    /// Answers when the log is applied up to `index`.
    pub(crate) fn await_applied(&mut self, index: u64, waiter: oneshot::Sender<()>) {
        self.dirty = true;
        if self.reads.waiting() < READS_MAX {
            self.reads
                .confirmed
                .push((index, vec![Reader::Read(waiter)]));
        }
    }

    fn ask(&mut self, reader: Reader) {
        if self.reads.waiting() < READS_MAX {
            // A sleeping leader sends no heartbeats, so none would be answered. On a follower, time
            // has to run for the question to be repeated.
            self.awaken(0);
            self.active_at = self.ticks;
            self.reads.queued.push(reader);
        }
    }

    /// Whether this replica may confirm reads. A leader whose vote was taken away still leads for a
    /// moment, and the library would take it for the only voter and ask no other one.
    pub(super) fn may_confirm(&self) -> bool {
        !self.is_leader() || self.voters().contains(&self.raw.raft.id)
    }

    pub(super) const fn has_queued_reads(&self) -> bool {
        !self.reads.queued.is_empty()
    }

    /// Sends one question for all queued reads and for those that have waited too long. Its context
    /// was never used before.
    pub(super) fn ask_reads(&mut self, settings: &Settings, counter: &mut u64) {
        if self.reads.queued.is_empty() && !self.is_unanswered() {
            return;
        }
        let can_ask = if self.is_leader() {
            self.raw.raft.commit_to_current_term() && self.may_confirm()
        } else {
            let is_silent = planted::has(Bug::OnlyVotersRead) && !self.raw.raft.promotable();
            self.leader().is_some() && !is_silent
        };
        if !can_ask {
            self.reads.queued.retain(|reader| !reader.is_gone());
            return;
        }
        if !planted::has(Bug::ReusedReadContext) {
            *counter += 1;
        }
        // Big-endian, so that contexts sort in the order of the questions.
        let mut context = settings.nonce().to_be_bytes().to_vec();
        context.extend_from_slice(&counter.to_be_bytes());
        let waiters = std::mem::take(&mut self.reads.queued);
        let asked = self.reads.asked.entry(context.clone());
        asked.or_default().extend(waiters);
        self.reads.asked_at = self.ticks;
        self.raw.read_index(context);
    }

    /// Whether it is time to repeat the question.
    fn is_unanswered(&self) -> bool {
        let waited = self.ticks.saturating_sub(self.reads.asked_at);
        !self.reads.asked.is_empty() && waited >= READ_RETRY_TICKS
    }

    /// Drops reads whose clients have given up.
    pub(super) fn after_tick_reads(&mut self) {
        let waits = |reader: &Reader| !reader.is_gone();
        for (_, readers) in &mut self.reads.confirmed {
            readers.retain(waits);
        }
        self.reads
            .confirmed
            .retain(|(_, readers)| !readers.is_empty());
        for readers in self.reads.asked.values_mut() {
            readers.retain(waits);
        }
        // No read waits for an answer to these.
        while let Some(first) = self.reads.asked.first_entry()
            && first.get().is_empty()
        {
            first.remove();
        }
        self.dirty |= self.is_unanswered();
    }

    /// Answers the reads that are done. Must be called after watchers got the changes of the round.
    pub(crate) fn answer_reads(&mut self) {
        let term = self.raw.raft.term;
        for reader in self.reads.done.drain(..) {
            reader.answer(term);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use raft::eraftpb as pb;
    use tokio::sync::oneshot;

    use super::READ_RETRY_TICKS;
    use crate::replica::Replica;
    use crate::testing::{GROUP, Net, node};

    #[test]
    fn a_read_is_answered_when_its_way_takes_longer_than_until_it_is_asked_again() {
        let mut net = Net::new(3);
        net.until("three vote", |net| net.voters().len() == 3);
        let (leader, _) = net.leader().unwrap();
        let (reply, mut answer) = oneshot::channel();
        net.work(leader % 3 + 1, |replica| replica.read(GROUP, reply));
        // To the leader, to the others, and back.
        let (way, mut ways) = (READ_RETRY_TICKS as usize, VecDeque::new());
        for _ in 0..6 * way {
            ways.push_back(std::mem::take(&mut net.flying));
            for id in 1..=3 {
                net.work(id, Replica::tick);
            }
            if ways.len() > way {
                for (from, to, frame) in ways.pop_front().unwrap() {
                    let to = u64::from(to.as_bytes()[0]);
                    net.work(to, |replica| replica.receive(node(from), frame));
                }
            }
        }
        assert_eq!(answer.try_recv(), Ok(()));
    }

    #[test]
    fn a_leader_whose_vote_was_taken_away_confirms_no_read() {
        let mut net = Net::new(3);
        net.until("three vote", |net| net.voters().len() == 3);
        let (leader, _) = net.leader().unwrap();
        let (reply, mut answer) = oneshot::channel();
        net.work(leader, |replica| {
            let group = replica.core.groups.get_mut(&GROUP).unwrap();
            // One voter is left, and it is another one.
            for id in [leader, leader % 3 + 1] {
                let mut single = pb::ConfChangeSingle::default();
                single.set_change_type(pb::ConfChangeType::AddLearnerNode);
                single.node_id = id;
                let mut change = pb::ConfChangeV2::default();
                change.set_changes(vec![single].into());
                group.raw.apply_conf_change(&change).unwrap();
            }
            assert!(group.is_leader());
            replica.read(GROUP, reply);
        });
        assert!(answer.try_recv().is_err());
    }
}

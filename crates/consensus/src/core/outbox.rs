//! The messages that leave this node: which of them may wait, and the frames in which they leave.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use krake_model::ids::{GroupId, NodeId};

use super::Core;
use crate::disk::Write;
use crate::group::Group;
use crate::wire::{ENTRY_BYTES, FRAME_MESSAGES_MAX, Frame, Message, MessageKind, Sleep};

/// Appends that wait for a replica at most, see [`Core::take_deferrable`]. The replica wakes and
/// syncs its disk for each frame. Three writes take longer than `engine::DEFERRAL_MAX`.
const DEFERRED_APPENDS: usize = 2;
/// One of this many entries does not wait. Otherwise no replica could show that it has become
/// quicker than the quickest ones.
const PROBE_INTERVAL: u64 = 16;
/// A frame is closed when it holds about this many bytes.
const FRAME_BYTES: usize = 4 * 1024 * 1024;
/// A message ends with the entry that brings it to this many bytes.
const MESSAGE_BYTES: usize = 1024 * 1024;

/// Messages that have not left this node yet.
#[derive(Debug, Default)]
pub(super) struct Outbox {
    /// Messages that the last round released. They wait for the next round if it follows at once.
    pub(super) released: Vec<(GroupId, Message)>,
    /// Appends that the last rounds could commit without, by receiver. They leave before the next
    /// message to it, when there are [`DEFERRED_APPENDS`], or when the deferral ends.
    deferred: BTreeMap<u64, Vec<(GroupId, Message)>>,
    /// Groups with a commit index that a replica does not know yet, by replica. It learns them with
    /// the next frame that it gets, or when the deferral ends.
    commit_notices: BTreeMap<u64, BTreeSet<GroupId>>,
    /// Replicas whose commit notices leave at once, because a client waits at their nodes.
    urgent: BTreeSet<u64>,
    /// The deferral has ended: all appends and commit notices leave with the next frames.
    pub(super) all_due: bool,
    /// Answers to heartbeats, by receiver. They wait for a frame to the same replica, at most until
    /// this node's own heartbeats. So an idle pair of nodes exchanges two frames in each interval,
    /// not four.
    heartbeat_answers: BTreeMap<u64, BTreeMap<GroupId, Message>>,
    /// Groups that fall asleep, by replica.
    pub(super) sleeps: BTreeMap<u64, Vec<Sleep>>,
    /// Replicas that look for the leader of a group that this node leads. They get the next
    /// heartbeat even if they are learners.
    pub(super) wanted_heartbeats: BTreeSet<(u64, GroupId)>,
    pub(super) pulse_due: bool,
    /// Learners get the next heartbeats.
    pub(super) learners_due: bool,
}

impl Outbox {
    pub(super) fn defer(&mut self, appends: Vec<(GroupId, Message)>) {
        for (id, append) in appends {
            let waiting = self.deferred.entry(append.to).or_default();
            waiting.push((id, append));
        }
    }

    /// Replica `to` has to learn the commit index of a group.
    pub(super) fn note_commit(&mut self, to: u64, group: GroupId, is_urgent: bool) {
        self.commit_notices.entry(to).or_default().insert(group);
        if is_urgent {
            self.urgent.insert(to);
        }
    }

    pub(super) fn has_deferred(&self) -> bool {
        !self.commit_notices.is_empty() || !self.deferred.is_empty()
    }

    /// Drops answers to replicas that are no members any more.
    pub(super) fn retain_answers(&mut self, is_member: impl Fn(u64) -> bool) {
        self.heartbeat_answers.retain(|id, _| is_member(*id));
    }

    /// Replicas whose commit notices are due, even if no other frame goes there.
    fn take_urgent(&mut self) -> BTreeSet<u64> {
        let urgent = std::mem::take(&mut self.urgent);
        if std::mem::take(&mut self.all_due) {
            return self.commit_notices.keys().copied().collect();
        }
        urgent
    }
}

/// Cuts a message to a size that fits into a frame. Returns its bytes, roughly, and the message
/// with the remaining entries: the library puts everything that a replica lacks into one.
fn cut(message: &mut Message) -> (usize, Option<Message>) {
    let mut size = 128 + message.snapshot.as_ref().map_or(0, |s| s.data.len());
    let ends = message.entries.iter().position(|entry| {
        size += entry.data.len() + ENTRY_BYTES;
        size >= MESSAGE_BYTES
    });
    let later = ends.map(|last| message.entries.split_off(last + 1));
    let later = later.filter(|later| !later.is_empty());
    let rest = later.zip(message.entries.last()).map(|(entries, last)| {
        let (index, log_term) = (last.index, last.term);
        Message {
            entries,
            index,
            log_term,
            ..message.clone()
        }
    });
    (size, rest)
}

impl Core {
    /// Takes out of `messages` the appends that can wait until the round has written. These are the
    /// appends to replicas that are not needed to commit, if the round writes a single entry
    /// (EPaxos calls this thrifty, Moraru et al. 2013). A lone writer waits for the disks of a
    /// majority, and other replicas that write at the same time might slow those down.
    pub(super) fn take_deferrable(
        &self,
        writes: &[Write],
        messages: &mut Vec<(GroupId, Message)>,
    ) -> Vec<(GroupId, Message)> {
        let [Write { change, snapshot }] = writes else {
            return Vec::new();
        };
        let is_one_entry = change.entries.len() == 1 && snapshot.is_none();
        let group = self.groups.get(&change.group).filter(|_| is_one_entry);
        let Some(group) = group.filter(|group| group.has_quick_majority()) else {
            return Vec::new();
        };
        let is_deferrable = |(id, message): &mut (GroupId, Message)| {
            let is_append = *id == change.group && message.kind == MessageKind::Append;
            is_append && !group.is_needed(message.to)
        };
        messages.extract_if(.., is_deferrable).collect()
    }

    /// Frames for the replicas whose deferred appends have waited long enough.
    pub(crate) fn deferred_frames(&mut self) -> Vec<(NodeId, Frame)> {
        let is_probe = |(_, one): &(GroupId, Message)| one.index.is_multiple_of(PROBE_INTERVAL);
        let messages = self.take_deferred(|_, waiting| {
            waiting.len() >= DEFERRED_APPENDS || waiting.iter().any(is_probe)
        });
        if messages.is_empty() {
            return Vec::new();
        }
        self.frames(messages)
    }

    /// Takes the deferred appends of the replicas for which `is_due` says so.
    fn take_deferred(
        &mut self,
        is_due: impl Fn(u64, &[(GroupId, Message)]) -> bool,
    ) -> Vec<(GroupId, Message)> {
        let mut due = Vec::new();
        self.outbox.deferred.retain(|to, waiting| {
            let leaves = is_due(*to, waiting);
            if leaves {
                due.append(waiting);
            }
            !leaves
        });
        for (id, append) in &mut due {
            if let Some(group) = self.groups.get_mut(id) {
                group.refresh_commit(append);
            }
        }
        due
    }

    /// Decides whether a message leaves now, and returns it with the node of its receiver.
    /// Otherwise it waits for another frame, or need not be sent at all.
    fn choose(
        &mut self,
        group: GroupId,
        message: Message,
        learners_due: bool,
    ) -> Option<(NodeId, Message)> {
        let mut message = self.begin_snapshot(group, message)?;
        let to = message.to;
        let node = self.node_of(to)?;
        let group_of = self.groups.get(&group);
        if message.kind == MessageKind::Heartbeat
            && group_of.is_some_and(|group| group.is_idle_learner(to))
        {
            if !learners_due && !self.outbox.wanted_heartbeats.remove(&(to, group)) {
                return None;
            }
            // A learner's answer confirms no read.
            message.context = Bytes::new();
        }
        // An answer with a context confirms a read, so a client waits for it.
        if message.kind == MessageKind::HeartbeatResponse && message.context.is_empty() {
            let answers = self.outbox.heartbeat_answers.entry(to).or_default();
            answers.insert(group, message);
            return None;
        }
        Some((node, message))
    }

    /// Puts messages, and everything that waits for a frame to the same nodes, into frames.
    pub(super) fn frames(&mut self, mut messages: Vec<(GroupId, Message)>) -> Vec<(NodeId, Frame)> {
        // A replica refuses entries that overtake earlier ones.
        let all = self.outbox.all_due;
        let first = self.take_deferred(|to, _| all || messages.iter().any(|(_, one)| one.to == to));
        messages.splice(..0, first);
        let mut open: BTreeMap<u64, (usize, Vec<(GroupId, Message)>)> = BTreeMap::new();
        let mut frames = Vec::new();
        let (own, clock, most) = (self.settings.replica, self.clock.latest, messages.len());
        // Once after a tick: waiting reads cause heartbeats in between.
        let learners_due = std::mem::take(&mut self.outbox.learners_due);
        let frame = |to, messages| Frame {
            from: own,
            to,
            messages,
            sleeping: Vec::new(),
            pulse: None,
            pieces: Vec::new(),
            received: Vec::new(),
            clock,
        };
        for (group, message) in messages {
            let Some((node, message)) = self.choose(group, message, learners_due) else {
                continue;
            };
            let to = message.to;
            let slot = open
                .entry(to)
                .or_insert_with(|| (0, Vec::with_capacity(most)));
            let mut rest = Some(message);
            while let Some(mut message) = rest.take() {
                let (size, later) = cut(&mut message);
                let full = slot.0 + size > FRAME_BYTES || slot.1.len() >= FRAME_MESSAGES_MAX;
                if full && !slot.1.is_empty() {
                    frames.push((node, frame(to, std::mem::take(&mut slot.1))));
                    slot.0 = 0;
                }
                slot.0 += size;
                slot.1.push((group, message));
                rest = later;
            }
        }
        let pulse = std::mem::take(&mut self.outbox.pulse_due).then(|| self.pulse(learners_due));
        if let Some(pulse) = &pulse {
            // Leaders send pulses to learners, too, but less often: otherwise a lost connection
            // would go unnoticed.
            let leads = || self.groups.values().any(Group::is_leader);
            let to_all = !pulse.leaderless.is_empty() || learners_due && leads();
            let members = self.members.all.keys().filter(|id| to_all && **id != own);
            let to = self
                .outbox
                .heartbeat_answers
                .keys()
                .chain(self.peers.all.keys())
                .chain(members);
            for to in to {
                open.entry(*to).or_default();
            }
        }
        let mut parcels = self.parcels();
        for to in self.outbox.sleeps.keys().chain(parcels.keys()) {
            open.entry(*to).or_default();
        }
        for to in self.outbox.take_urgent() {
            open.entry(to).or_default();
        }
        for (to, (_, mut messages)) in open {
            let Some(node) = self.node_of(to) else {
                self.outbox.commit_notices.remove(&to);
                continue;
            };
            let answers = self
                .outbox
                .heartbeat_answers
                .remove(&to)
                .unwrap_or_default();
            let notices = self.take_commit_notices(to);
            for more in [answers, notices] {
                if messages.len() + more.len() > FRAME_MESSAGES_MAX {
                    frames.push((node, frame(to, std::mem::take(&mut messages))));
                }
                messages.extend(more);
            }
            let parcel = parcels.remove(&to).unwrap_or_default();
            frames.push((
                node,
                Frame {
                    pieces: parcel.pieces,
                    received: parcel.received,
                    sleeping: self.outbox.sleeps.remove(&to).unwrap_or_default(),
                    pulse: pulse.clone(),
                    ..frame(to, messages)
                },
            ));
        }
        self.outbox.sleeps.clear();
        self.outbox.wanted_heartbeats.clear();
        frames
    }

    /// The number of messages, answers, reads and proposals that wait on this node.
    pub(crate) fn waiting(&self) -> usize {
        let outbox = &self.outbox;
        let answers = outbox.heartbeat_answers.values().map(BTreeMap::len);
        let notices = outbox.commit_notices.values().map(BTreeSet::len);
        let deferred = outbox.deferred.values().map(Vec::len);
        let sleeps = outbox.sleeps.values().map(Vec::len);
        let groups = self.groups.values().map(Group::waiting);
        let (sending, receiving) = self.snapshots.under_way();
        let many = answers.chain(notices).chain(deferred);
        let many = many.chain(sleeps).chain(groups);
        let many = many.sum::<usize>() + outbox.released.len() + outbox.wanted_heartbeats.len();
        many + self.append_queue.waiting() + sending + receiving
    }

    /// Heartbeats that tell a replica what is committed.
    fn take_commit_notices(&mut self, to: u64) -> BTreeMap<GroupId, Message> {
        let groups = self.outbox.commit_notices.remove(&to).unwrap_or_default();
        let notice = |id| Some((id, self.groups.get_mut(&id)?.commit_notice(to)?));
        groups.into_iter().filter_map(notice).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{Command, Expect, Operation};
    use krake_model::revision::Revision;

    use crate::proposal::{Origin, Proposal};
    use crate::testing::{GROUP, Net};

    #[test]
    fn what_a_replica_lacks_goes_in_frames_that_can_be_sent_however_much_it_is() {
        let mut net = Net::new(3);
        net.until("three vote", |net| net.voters().len() == 3);
        let origin = Origin {
            replica: 1,
            submitted: false,
            since: Revision::NONE,
        };
        // More than fits into a frame, before any replica answers.
        net.work(1, |replica| {
            for key in 0..20 {
                let put = Operation::Put {
                    key: key.to_string(),
                    value: Bytes::from(vec![7; 1_000_000]),
                    expect: Expect::Any,
                };
                let reply = tokio::sync::oneshot::channel().0;
                let command = Command::new(vec![put]);
                let proposal = Proposal {
                    group: GROUP,
                    command,
                    origin,
                    reply,
                };
                replica.propose(proposal, Default::default());
            }
        });
        let mut sent = 0;
        for (_, _, frame) in &net.flying {
            assert!(frame.encode().is_ok(), "{} entries", frame.entries());
            sent += frame.entries();
        }
        assert!(sent >= 40, "only {sent} entries were sent");
        let applied = |net: &Net, id| {
            let group = net.group(id).unwrap();
            group.machine.read().len()
        };
        net.until("all have them", |net| {
            (1..=3).all(|id| applied(net, id) == 20)
        });
    }
}

//! The logic of all groups of one node, as a step machine: it takes messages, commands and ticks,
//! and returns messages to send and writes for the disk. It has no thread, clock, file or socket.
//!
//! A **round** has two halves, with the write to the disk between them ([`Core::collect`],
//! [`Core::release`], [`Core::complete`]). Only groups with something to do take part in it. The
//! parts:
//!
//! - `outbox.rs`: the messages that leave this node, which of them may wait, and the frames in
//!   which they leave
//! - `appends.rs`: entries from other nodes take turns
//! - `peers.rs`: which nodes this one hears, and which links are lost
//! - `pauses.rs`: how much longer elections wait on a starved node
//! - `leaders.rs`: which groups this node hands over, and to which voter
//! - `pieces.rs`: large snapshots
//! - `fast_path.rs`: what other threads do with the core while its own thread waits

mod appends;
mod fast_path;
mod leaders;
mod outbox;
mod pauses;
mod peers;
mod pieces;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::panic::{AssertUnwindSafe, catch_unwind};

use krake_model::ids::{GroupId, NodeId};
use krake_model::revision::Revision;
use krake_model::time::Timestamp;
use tokio::sync::oneshot;
use tracing::{debug, error, warn};

use self::appends::AppendQueue;
use self::leaders::{FADE_TICKS, Leadership};
use self::outbox::Outbox;
use self::pauses::Pauses;
use self::peers::{Members, Peers};
use crate::disk::{Change as LogChange, Rollback, Write};
use crate::gate;
use crate::group::Group;
use crate::inspect::{Counters, Details, GroupStatus};
use crate::log::{GroupLog, HardState};
use crate::machine::{Batch, SUBMITTED_BYTES_MAX};
use crate::proposal::Proposal;
use crate::settings::Settings;
use crate::snapshots::Snapshots;
use crate::voters::MemberInfo;
use crate::wire::{Configuration, FRAME_MESSAGES_MAX, Frame, Message, MessageKind, Snapshot};

/// Ticks between two looks at the groups' memberships.
const RECONCILE_TICKS: u64 = 5;
/// Ticks between two looks at how the leaders are spread over the nodes.
const BALANCE_TICKS: u64 = 20;
/// Heartbeats that a node sends to learners at most, over all groups, in each heartbeat interval.
/// The more learners there are, the less often each hears from its leader while nothing is written.
const LEARNERS_PER_INTERVAL: u64 = 8;
/// Heartbeat intervals between two heartbeats to a learner, at least.
const LEARNER_INTERVALS: u64 = 3;
/// Heartbeats that a learner misses before it looks for another leader.
const MISSED_MAX: u64 = 4;

/// Ticks between two heartbeats to a learner, in a federation with this number of members.
pub(crate) fn learner_interval(heartbeat_ticks: usize, members: usize) -> u64 {
    let intervals = LEARNER_INTERVALS.max(members as u64 / LEARNERS_PER_INTERVAL);
    heartbeat_ticks as u64 * intervals
}

/// What the first half of a round asks of the caller.
///
/// The caller sends `first`, writes `writes`, calls [`Core::release`] and [`Core::complete`], and
/// sends [`Core::deferred_frames`], in this order.
#[derive(Debug, Default)]
pub(crate) struct Round {
    pub(crate) first: Vec<(NodeId, Frame)>,
    pub(crate) writes: Vec<Write>,
}

/// Which groups take part in which round.
#[derive(Debug, Default)]
struct Schedule {
    /// Groups that may have something to do in the next round.
    next: BTreeSet<GroupId>,
    /// Groups of the round under way. Empty between rounds.
    current: Vec<GroupId>,
    /// Groups of the round before, whose reads have not been answered yet.
    previous: Vec<GroupId>,
}

/// The logical part of a hybrid clock (Kulkarni et al. 2014). Every frame carries it, and a leader
/// gives no stamp at or below it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Clock {
    /// The highest stamp that this node has seen, has given, or has promised to stay above.
    pub(crate) latest: Revision,
    /// The upper bound of `latest` that is on the disk. A frame may leave only while `latest` is
    /// not above it.
    pub(crate) stored: Revision,
}

impl Clock {
    fn advance(&mut self, to: Revision) {
        self.latest = self.latest.max(to);
    }
}

/// A round that another thread begins while the consensus thread waits, see [`Core::begin`].
#[derive(Debug, Default)]
pub(crate) struct EarlyRound {
    /// The thread waits for something to do, and there is only one writer: a proposal may begin a
    /// round.
    pub(crate) allowed: bool,
    /// The writes of a round that was begun. The thread ends that round before the core gets
    /// anything but acknowledgements.
    pub(crate) writes: Option<Vec<Write>>,
}

/// All groups of one node.
pub(crate) struct Core {
    pub(crate) settings: Settings,
    pub(crate) groups: BTreeMap<GroupId, Group>,
    /// Groups whose replica failed on this node, with their status at that time.
    pub(crate) failed: BTreeMap<GroupId, GroupStatus>,
    /// Groups whose status may differ from the one that was last reported.
    changed_status: BTreeSet<GroupId>,
    members: Members,
    peers: Peers,
    pub(crate) pauses: Pauses,
    leadership: Leadership,
    schedule: Schedule,
    pub(crate) early_round: EarlyRound,
    outbox: Outbox,
    /// Entries from other nodes that wait for their turn.
    append_queue: AppendQueue,
    /// Large snapshots under way.
    snapshots: Snapshots,
    pub(crate) clock: Clock,
    /// Set when this node has acknowledged entries that its files do not have.
    pub(crate) rollback: Option<Rollback>,
    /// Makes the context of each read unique.
    read_counter: u64,
    ticks: u64,
    /// Bytes of all logs at the last tick.
    pub(crate) log_bytes: usize,
}

impl Core {
    /// `clock` must be at least what [`Clock::latest`] was when this node last sent a frame.
    pub(crate) fn new(
        settings: Settings,
        logs: Vec<(GroupId, GroupLog)>,
        clock: Revision,
    ) -> Result<Self, String> {
        let mut groups = BTreeMap::new();
        for (id, log) in logs {
            let made = catch_unwind(AssertUnwindSafe(|| Group::new(id, log, &settings)));
            let panicked = |_| format!("Raft cannot continue from the log of group {id}");
            groups.insert(id, made.map_err(panicked)??);
        }
        let stamps = groups.values().map(|group| group.machine.read().last_stamp);
        let clock = stamps.fold(clock, Revision::max);
        let schedule = Schedule {
            next: groups.keys().copied().collect(),
            ..Schedule::default()
        };
        let snapshots = Snapshots::new(settings.piece_bytes, settings.heartbeat_ticks);
        Ok(Self {
            settings,
            groups,
            failed: BTreeMap::new(),
            changed_status: BTreeSet::new(),
            members: Members::default(),
            peers: Peers::default(),
            pauses: Pauses::default(),
            leadership: Leadership::default(),
            schedule,
            early_round: EarlyRound::default(),
            outbox: Outbox::default(),
            append_queue: AppendQueue::default(),
            snapshots,
            clock: Clock {
                latest: clock,
                stored: clock,
            },
            rollback: None,
            read_counter: 0,
            ticks: 0,
            log_bytes: 0,
        })
    }

    /// Makes a new group whose only voter is this replica. Its log starts behind a snapshot of the
    /// empty map, so that every other replica begins with a snapshot.
    pub(crate) fn bootstrap(&mut self, id: GroupId) -> Result<Write, String> {
        let snapshot = Snapshot {
            index: 1,
            term: 1,
            configuration: Configuration {
                voters: vec![self.settings.replica],
                learners: Vec::new(),
            },
            data: bytes::Bytes::new(),
        };
        let hard_state = HardState {
            term: 1,
            vote: 0,
            commit: 1,
        };
        let log = GroupLog::new(hard_state, Some(snapshot.clone()), (1, 1), Vec::new());
        let mut group = Group::new(id, log, &self.settings)?;
        // It is alone, so it need not wait for an election timeout.
        if let Err(error) = group.raw.campaign() {
            debug!(group = %id, %error, "no campaign at bootstrap");
        }
        group.after_change(&self.settings);
        self.groups.insert(id, group);
        self.schedule.next.insert(id);
        self.peers.outdated = true;
        Ok(Write {
            change: LogChange {
                group: id,
                truncate_from: None,
                entries: Vec::new(),
                hard_state,
                start: (1, 1),
            },
            snapshot: Some(snapshot),
        })
    }

    /// Takes the newest list of members. The groups' memberships follow it step by step.
    pub(crate) fn set_members(&mut self, members: Vec<MemberInfo>) {
        self.members.replicas = members.iter().map(|m| (m.node, m.replica)).collect();
        let members: BTreeMap<u64, MemberInfo> =
            members.into_iter().map(|m| (m.replica, m)).collect();
        if members == self.members.all {
            return;
        }
        self.outbox.retain_answers(|id| members.contains_key(&id));
        let alive = |known: &BTreeMap<u64, MemberInfo>, id| {
            known.get(&id).is_some_and(|member| member.alive)
        };
        let back: Vec<u64> = members
            .keys()
            .copied()
            .filter(|id| alive(&members, *id) && !alive(&self.members.all, *id))
            .collect();
        let gone = |id: u64| alive(&self.members.all, id) && !alive(&members, id);
        let patience = self.settings.election_ticks;
        for group in self.groups.values_mut() {
            // A sleeping group expects nothing from its leader, so it would never miss this one.
            if group.leader().is_some_and(gone) {
                group.forsake(patience);
            }
        }
        self.members.all = members;
        for group in self.groups.values_mut() {
            group.settled = false;
            // The replica of a returning member may lack what was written meanwhile.
            if group.is_leader() && group.lacks(&back) {
                group.awaken(0);
            }
        }
        self.reconcile();
    }

    pub(crate) fn node_of(&self, replica: u64) -> Option<NodeId> {
        self.members.all.get(&replica).map(|member| member.node)
    }

    fn learner_interval(&self) -> u64 {
        learner_interval(self.settings.heartbeat_ticks, self.members.all.len())
    }

    /// Ticks without a heartbeat after which a learner has no leader any more.
    fn learner_timeout(&self) -> usize {
        (self.learner_interval() * MISSED_MAX) as usize
    }

    /// The number of ticks that count as one towards an election timeout.
    fn stretch(&self) -> u64 {
        self.pauses.stretch(self.settings.election_ticks)
    }

    /// One tick of Raft's time has passed.
    pub(crate) fn tick(&mut self) {
        self.ticks += 1;
        self.pauses.fade();
        let (ticks, stretch) = (self.ticks, self.stretch());
        let interval = self.settings.heartbeat_ticks as u64;
        self.outbox.pulse_due |= ticks.is_multiple_of(interval);
        self.outbox.learners_due = ticks.is_multiple_of(self.learner_interval());
        self.watch_peers();
        let learner_timeout = self.learner_timeout();
        let mut log_bytes = 0;
        self.each(None, |group, settings| {
            group.tick(settings, ticks, stretch, learner_timeout);
            log_bytes += group.raw.store().size();
        });
        self.log_bytes = log_bytes;
        if ticks.is_multiple_of(RECONCILE_TICKS) {
            self.tidy_snapshots();
            let bytes = |group: &Group| group.machine.read().bytes() as usize;
            let all: usize = self.groups.values().map(bytes).sum();
            for group in self.groups.values_mut() {
                group.reconcile |= group.is_leader() && !group.settled;
                let left = self.settings.data_bytes_max.saturating_sub(all);
                group.room = SUBMITTED_BYTES_MAX.min(left.saturating_add(bytes(group)));
            }
        }
        let awake = self.groups.iter();
        let awake = awake.filter(|(_, group)| group.dirty || group.reconcile);
        self.schedule.next.extend(awake.map(|(id, _)| *id));
        if self.outbox.pulse_due {
            self.put_to_sleep();
        }
        let often = if self.leadership.reluctant {
            RECONCILE_TICKS
        } else {
            BALANCE_TICKS
        };
        // Between starved nodes, a handover would often fail, and no node would lead better.
        if ticks.is_multiple_of(often) && (stretch == 1 || self.leadership.reluctant) {
            self.balance();
        }
        if ticks.is_multiple_of(FADE_TICKS) {
            for group in self.groups.values_mut() {
                group.write_origins.fade();
            }
        }
    }

    /// Runs `work` on these groups, or on all of them. A group that panics is set aside, and the
    /// others continue.
    fn each(&mut self, ids: Option<Vec<GroupId>>, mut work: impl FnMut(&mut Group, &Settings)) {
        let mut broken = Vec::new();
        let settings = &self.settings;
        let mut one = |id: GroupId, group: &mut Group| {
            if catch_unwind(AssertUnwindSafe(|| work(group, settings))).is_err() {
                broken.push(id);
            }
        };
        match ids {
            None => self
                .groups
                .iter_mut()
                .for_each(|(id, group)| one(*id, group)),
            Some(ids) => {
                for id in ids {
                    if let Some(group) = self.groups.get_mut(&id) {
                        one(id, group);
                    }
                }
            }
        }
        self.set_aside(&broken);
    }

    /// Runs `work` on one group and schedules it for the next round. Returns `None` if the group is
    /// not on this node, or panicked.
    pub(crate) fn guard<T>(
        &mut self,
        id: GroupId,
        work: impl FnOnce(&mut Group, &Settings) -> T,
    ) -> Option<T> {
        let (group, settings) = (self.groups.get_mut(&id)?, &self.settings);
        self.schedule.next.insert(id);
        let done = catch_unwind(AssertUnwindSafe(|| work(group, settings)));
        if done.is_err() {
            self.set_aside(&[id]);
        }
        done.ok()
    }

    /// Removes groups whose replica failed. They take no part until the files are opened again.
    pub(crate) fn set_aside(&mut self, broken: &[GroupId]) {
        for id in broken {
            let Some(group) = self.groups.remove(id) else {
                continue;
            };
            let (term, index) = (group.raw.raft.term, group.raw.raft.raft_log.committed);
            error!(group = %id, term, index, "the replica of this group failed and takes no part until the catalog is opened again; please report this");
            let status = GroupStatus {
                group: *id,
                leader: None,
                leads: false,
                term,
                voters: group.voters(),
                learners: group.learners(),
                is_joint: group.is_joint(),
                failed: true,
            };
            self.failed.insert(*id, status);
        }
    }

    fn is_addressed(&self, sender: u64, frame: &Frame) -> bool {
        let own = self.settings.replica;
        sender != own
            && (frame.from, frame.to) == (sender, own)
            && frame.messages.len() <= FRAME_MESSAGES_MAX
    }

    /// Takes a frame from an authenticated peer.
    pub(crate) fn receive(&mut self, from: NodeId, frame: Frame) {
        let Some(sender) = self.members.replicas.get(&from).copied() else {
            debug!(%from, "a frame was dropped: its sender is not a member");
            return;
        };
        if !self.is_addressed(sender, &frame) {
            warn!(%from, "a frame was dropped: its address is wrong");
            return;
        }
        if !gate::is_clock(frame.clock) {
            Counters::add(&self.settings.counters.refused, 1);
            warn!(%from, clock = frame.clock.number(), "a frame was dropped: its clock is impossible");
            return;
        }
        self.clock.advance(frame.clock);
        self.hear(sender, frame.pulse);
        for (id, message) in frame.messages {
            self.receive_in_turn(sender, id, message);
        }
        self.receive_pieces(sender, frame.pieces, frame.received);
        for sleep in frame.sleeping.iter().take(FRAME_MESSAGES_MAX) {
            self.guard(sleep.group, |group, settings| {
                group.follow_to_sleep(sender, sleep, settings);
            });
        }
    }

    /// Whether the group exists and its replica has not failed on this node.
    fn takes_part(&self, id: GroupId) -> bool {
        id.number() < self.settings.groups && !self.failed.contains_key(&id)
    }

    /// Gives one message to its group. Returns `false` if the message was refused.
    fn receive_one(&mut self, sender: u64, id: GroupId, mut message: Message) -> bool {
        if !self.takes_part(id) {
            return false;
        }
        if !self.groups.contains_key(&id) {
            let log = GroupLog::new(HardState::default(), None, (0, 0), Vec::new());
            match Group::new(id, log, &self.settings) {
                Ok(group) => self.groups.insert(id, group),
                Err(error) => {
                    warn!(group = %id, error, "a replica could not be created");
                    return false;
                }
            };
        }
        let stretch = self.stretch();
        let Some(group) = self.groups.get_mut(&id) else {
            return false;
        };
        let raft = &group.raw.raft;
        let last_index = raft.raft_log.last_index();
        let known = gate::Known {
            own: self.settings.replica,
            term: raft.term,
            leader: raft.leader_id,
            log: group.raw.store(),
            last_index,
            unwritten: raft.raft_log.persisted < last_index,
            sent: group.sent_to(sender),
        };
        let admitted = gate::admit(&message, sender, known);
        match admitted {
            Err(reason) => {
                let lacks = match reason {
                    gate::Refused::Commit { commit, last } => {
                        (message.term >= group.raw.raft.term).then_some((commit, last))
                    }
                    // Before its first commit, this leader may have been replaced already.
                    gate::Refused::Unsent { commit, sent } => {
                        group.is_established().then_some((commit, sent))
                    }
                    _ => None,
                };
                if let Some((acknowledged, last)) = lacks {
                    self.rollback = Some(Rollback {
                        group: id,
                        acknowledged,
                        last,
                    });
                }
                Counters::add(&self.settings.counters.refused, 1);
                warn!(group = %id, term = group.raw.raft.term, index = known.last_index, sender, kind = ?message.kind, %reason, "a Raft message was refused");
                return false;
            }
            Ok(None) => {}
            Ok(Some(map)) => group.expect_map(&message, map),
        }
        // The library ignores answers of older terms, and a replica that refuses its pre-vote
        // stays in its own term. But the answer says what that replica has committed, perhaps the
        // change that takes its vote away. Without that change, no replica could ever win.
        if message.kind == MessageKind::PreVoteResponse && message.reject {
            message.term = message.term.max(group.raw.raft.term);
        }
        if matches!(message.kind, MessageKind::Vote | MessageKind::PreVote) {
            // A sleeping group counts no ticks: its leader's silence is known from the pulses.
            let leader = group
                .leader()
                .and_then(|leader| self.peers.all.get(&leader));
            let silence = leader.map_or(0, |leader| self.ticks.saturating_sub(leader.heard_at));
            group.awaken((silence / stretch) as usize);
        }
        let step = |group: &mut Group, settings: &Settings| group.step(message, settings);
        self.guard(id, step).is_some()
    }

    /// A frame to this node was certainly not sent.
    pub(crate) fn unreachable(&mut self, node: NodeId) {
        let Some(replica) = self.members.replicas.get(&node).copied() else {
            return;
        };
        self.each(None, |group, _| {
            if group.is_leader() {
                group.raw.report_unreachable(replica);
            }
        });
    }

    /// Has every group compare its membership with the members.
    fn reconcile(&mut self) {
        for group in self.groups.values_mut() {
            group.reconcile = true;
        }
        self.schedule.next.extend(self.groups.keys());
    }

    /// Proposes a command in a group that this node leads.
    pub(crate) fn propose(&mut self, proposal: Proposal, now: Timestamp) {
        let Proposal {
            group: id,
            command,
            origin,
            reply,
        } = proposal;
        Counters::add(&self.settings.counters.proposals, 1);
        let clock = self.clock.latest;
        // If the group is not here, `reply` is dropped, which tells the client that this node does
        // not lead it.
        let proposed = self.guard(id, |group, _| {
            let stamp = group.propose(command, origin, reply, now, clock)?;
            if origin.submitted {
                group.write_origins.note(origin.replica);
            }
            Some(stamp)
        });
        if let Some(stamp) = proposed.flatten() {
            self.clock.advance(stamp);
        }
    }

    /// Closes the stamps of a group up to `at`, see [`Group::close`]. If another node leads the
    /// group, `reply` is dropped.
    pub(crate) fn close(&mut self, id: GroupId, at: Revision, reply: oneshot::Sender<u64>) {
        if !gate::is_clock(at) {
            return;
        }
        self.clock.advance(at);
        self.end_deferral();
        self.guard(id, |group, _| group.close(reply));
    }

    /// Answers the writes that the last half of a round has applied.
    pub(crate) fn answer_writes(&mut self) {
        for id in self.schedule.current.iter().chain(&self.schedule.previous) {
            if let Some(group) = self.groups.get_mut(id) {
                group.answer_writes();
            }
        }
    }

    /// Answers the reads that the last round confirmed.
    pub(crate) fn answer_reads(&mut self) {
        for id in std::mem::take(&mut self.schedule.previous) {
            if let Some(group) = self.groups.get_mut(&id) {
                group.answer_reads();
            }
        }
    }

    /// All groups in full, and what this node sees of its peers.
    pub(crate) fn details(&self) -> Details {
        let silent = self.peers.all.iter().filter(|(_, peer)| peer.silent);
        let reluctant = self.peers.all.iter().filter(|(_, peer)| peer.reluctant);
        let own = self.leadership.reluctant.then_some(self.settings.replica);
        let (sending, receiving) = self.snapshots.under_way();
        Details {
            groups: self.groups.values().map(Group::detail).collect(),
            failed: self.failed.keys().copied().collect(),
            silent: silent.map(|(id, _)| *id).collect(),
            reluctant: reluctant.map(|(id, _)| *id).chain(own).collect(),
            sending,
            receiving,
        }
    }

    /// First half of a round: takes messages and writes from all groups with something to do.
    pub(crate) fn collect(&mut self, batches: &mut VecDeque<Batch>) -> Round {
        let mut round = Round::default();
        let mut messages = std::mem::take(&mut self.outbox.released);
        let mut broken = Vec::new();
        self.schedule.current = std::mem::take(&mut self.schedule.next)
            .into_iter()
            .collect();
        let learner_timeout = self.learner_timeout();
        let is_alone = self.schedule.current.len() == 1;
        for id in &self.schedule.current {
            let Some(group) = self.groups.get_mut(id) else {
                continue;
            };
            let before = messages.len();
            let result = catch_unwind(AssertUnwindSafe(|| {
                if group.reconcile {
                    group.reconcile(&self.members.all, &self.settings, learner_timeout);
                }
                if !group.dirty {
                    return None;
                }
                let counter = &mut self.read_counter;
                group.collect(&self.settings, counter, is_alone, &mut messages, batches)
            }));
            match result {
                Err(_) => {
                    messages.truncate(before);
                    broken.push(*id);
                }
                Ok(write) => round.writes.extend(write),
            }
        }
        self.set_aside(&broken);
        let deferrable = self.take_deferrable(&round.writes, &mut messages);
        round.first = self.frames(messages);
        self.outbox.defer(deferrable);
        round
    }

    /// The writes are durable: releases votes and acknowledgements, before this node does anything
    /// else. They leave with [`Self::flush`] or with the next [`Self::collect`]. Returns `false` if
    /// there is nothing to send.
    pub(crate) fn release(&mut self) -> bool {
        let mut messages = std::mem::take(&mut self.outbox.released);
        self.each(Some(self.schedule.current.clone()), |group, _| {
            group.release(&mut messages);
        });
        self.outbox.released = messages;
        !self.outbox.released.is_empty()
    }

    /// Second half of a round, after [`Self::release`]: applies what had to wait for the writes.
    /// Its messages leave in the same way.
    pub(crate) fn complete(&mut self, batches: &mut VecDeque<Batch>) {
        let mut messages = std::mem::take(&mut self.outbox.released);
        let current = std::mem::take(&mut self.schedule.current);
        self.schedule.previous.clone_from(&current);
        let (mut next, mut changed_status, mut new_configuration) = (Vec::new(), Vec::new(), false);
        let mut notices = Vec::new();
        let compact_after = self.settings.compact_after(self.groups.len());
        self.each(Some(current), |group, settings| {
            let configuration = group.configuration_number;
            group.complete(settings, compact_after, &mut messages, batches);
            new_configuration |= group.configuration_number != configuration;
            notices.extend(group.commit_notices.drain(..).map(|to| (to, group.id)));
            if group.dirty || group.reconcile {
                next.push(group.id);
            }
            if group.has_news() {
                changed_status.push(group.id);
            }
        });
        self.schedule.next.extend(next);
        self.changed_status.extend(changed_status);
        for ((to, is_urgent), group) in notices {
            self.outbox.note_commit(to, group, is_urgent);
        }
        self.peers.outdated |= new_configuration;
        self.outbox.released = messages;
    }

    /// Whether commit notices or appends wait, see [`Self::end_deferral`].
    pub(crate) fn has_deferred(&self) -> bool {
        self.outbox.has_deferred()
    }

    /// Has all commit notices and appends that wait leave with the next frames.
    pub(crate) const fn end_deferral(&mut self) {
        self.outbox.all_due = true;
    }

    /// Whether the last round left messages to send, or entries of other nodes to take.
    pub(crate) fn has_leftovers(&self) -> bool {
        !self.outbox.released.is_empty() || self.append_queue.waiting() > 0
    }

    /// The released messages that have not been sent yet.
    pub(crate) fn flush(&mut self) -> Vec<(NodeId, Frame)> {
        let messages = std::mem::take(&mut self.outbox.released);
        self.frames(messages)
    }

    /// Whether another round has something to do.
    pub(crate) fn busy(&self) -> bool {
        let mut active = self
            .schedule
            .next
            .iter()
            .filter_map(|id| self.groups.get(id));
        active.any(Group::busy)
    }

    /// Whether no group has anything to do without new input.
    #[cfg(test)]
    pub(crate) fn is_at_rest(&self) -> bool {
        self.schedule.next.is_empty()
    }

    /// Brings the reported status of all groups up to date. Returns whether anything changed.
    pub(crate) fn update_status(&mut self, known: &mut BTreeMap<GroupId, GroupStatus>) -> bool {
        let mut changed = false;
        if known.len() > self.groups.len() {
            let before = known.len();
            known.retain(|id, _| self.groups.contains_key(id) || self.failed.contains_key(id));
            changed = known.len() < before;
        }
        for (id, status) in &self.failed {
            if known.get(id).is_none_or(|known| !known.failed) {
                known.insert(*id, status.clone());
                changed = true;
            }
        }
        for id in std::mem::take(&mut self.changed_status) {
            let Some(group) = self.groups.get_mut(&id) else {
                continue;
            };
            let counters = &self.settings.counters;
            let status = group.report_status();
            changed |= known.get(&id) != Some(&status);
            let old = known.insert(id, status);
            let (term, leader) = old.map_or((0, None), |old| (old.term, old.leader));
            if group.raw.raft.term > term {
                Counters::add(&counters.terms, group.raw.raft.term - term);
            }
            if leader != group.leader() {
                Counters::add(&counters.leader_changes, 1);
                debug!(group = %id, term = group.raw.raft.term, index = group.raw.raft.raft_log.committed, leader = ?group.leader(), "the leader changed");
            }
        }
        changed
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use crate::testing::{GROUP, Net};

    /// For example, when it fails again by the same entry during the start.
    #[test]
    fn a_replica_that_fails_before_its_status_is_told_is_known_as_failed() {
        let mut net = Net::new(3);
        net.until("all know that three vote", |net| {
            let mut groups = (1..=3).map(|id| net.group(id));
            groups.all(|group| group.is_some_and(|group| group.voters().len() == 3))
        });
        net.work(2, |replica| replica.core.set_aside(&[GROUP]));
        let replica = net.replicas.get_mut(&2).unwrap();
        let mut known = BTreeMap::new();
        assert!(replica.update_status(&mut known));
        let status = &known[&GROUP];
        assert!(status.failed && !status.leads && status.leader.is_none());
        // Another voter can be asked instead.
        assert_eq!(status.voters, BTreeSet::from([1, 2, 3]));
        assert!(!replica.update_status(&mut known));
    }
}

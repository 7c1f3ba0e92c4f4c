//! The replica of one group on this node: the Raft library, the replicated map, and the clients
//! that wait.
//!
//! It is in several files: `rounds.rs` (the two halves of a round), `reads.rs` (linearizable
//! reads), `membership.rs` (which replicas vote), `silence.rs` (groups that sleep) and
//! `compaction.rs` (snapshots).

mod compaction;
pub(crate) mod membership;
mod reads;
mod rounds;
mod silence;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use krake_model::ids::GroupId;
use krake_model::revision::Revision;
use krake_model::time::Timestamp;
use parking_lot::RwLock;
use raft::eraftpb as pb;
use raft::{ProgressState, RawNode, StateRole};
use tokio::sync::oneshot;
use tracing::debug;

use self::reads::Reads;
use self::silence::Wake;
use crate::command::{Command, Committed, ProposeError, RequestId};
use crate::disk::Write;
use crate::inspect::{GroupDetail, GroupStatus, PeerProgress};
use crate::log::GroupLog;
use crate::machine::{Answer, GROUP_BYTES_MAX, LogEntry, Machine, SUBMITTED_BYTES_MAX};
use crate::origins::WriteOrigins;
use crate::planted::{self, Bug};
use crate::proposal::{Origin, Outcome};
use crate::settings::Settings;
use crate::wire::{Message, MessageKind};

type Waiter = oneshot::Sender<Outcome>;

/// The parts of the status whose changes are reported.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Shown {
    term: u64,
    leader: Option<u64>,
    leads: bool,
    configuration_number: u64,
}

/// The replica of one group on this node.
pub(crate) struct Group {
    pub(crate) id: GroupId,
    pub(crate) raw: RawNode<GroupLog>,
    pub(crate) machine: Arc<RwLock<Machine>>,
    proposals: BTreeMap<RequestId, Vec<Waiter>>,
    /// For each replica that is being probed: the index before the entries that it was last sent,
    /// and the tick.
    probed: BTreeMap<u64, (u64, u64)>,
    /// Outcomes of writes that have not been sent to their clients yet.
    answers: Vec<(Waiter, Outcome)>,
    reads: Reads,
    last_stamp: Revision,
    role: (u64, StateRole),
    /// Entries that are committed and not applied yet.
    backlog: Vec<pb::Entry>,
    /// The last index that this round has applied. The library learns it at the end of the round.
    applied_to: Option<u64>,
    ready: Option<raft::Ready>,
    compaction: Option<Write>,
    /// The decoded map of a snapshot that may be installed in this round, with the data it was
    /// decoded from.
    expected: Option<(Bytes, Machine)>,
    /// A new snapshot is needed: a replica was added that the last one does not know, so it could
    /// not start from it.
    snapshot_wanted: bool,
    /// The next snapshot keeps no entry up to this index, because of a purge.
    purged_to: u64,
    /// The last index of the log at the last look whether writes have ended.
    rested_at: u64,
    /// The status that was last reported.
    shown: Option<Shown>,
    /// Rises with each change of the voters or learners.
    pub(crate) configuration_number: u64,
    /// The membership has to be compared with the members.
    pub(crate) reconcile: bool,
    /// The membership was right at the last comparison.
    pub(crate) settled: bool,
    /// As leader, after the first comparison: voters that are about to lose their vote. They must
    /// not lead.
    pub(crate) surplus: Option<BTreeSet<u64>>,
    pub(crate) leader_since_tick: u64,
    /// The last index of the log at the last two looks, an election timeout apart.
    lasts: [u64; 2],
    /// The tick at which this replica stopped leading, if it has led.
    pub(crate) resigned_at_tick: Option<u64>,
    ticks: u64,
    pub(crate) dirty: bool,
    wake: Wake,
    /// As leader: the tick at which each other replica last answered, or was first missed. Empty
    /// while the group sleeps, because no replica is asked then.
    answered: BTreeMap<u64, u64>,
    /// Replicas that have not answered for a minute.
    silent: BTreeSet<u64>,
    /// Bytes of data beyond which writes of clients are refused.
    pub(crate) room: usize,
    /// The tick at which something last happened.
    active_at: u64,
    /// As leader: the commit index that each other replica has been sent.
    known_commits: BTreeMap<u64, u64>,
    /// The last index of the log when this replica took its role.
    began_at: u64,
    /// The last index that it has sent to each other replica in this role.
    sent: BTreeMap<u64, u64>,
    /// Replicas that do not know the commit index of this round yet, and whether a client waits
    /// there.
    pub(crate) commit_notices: Vec<(u64, bool)>,
    /// As leader: replicas at whose nodes a command was proposed, until they know that it is
    /// committed.
    proposers: BTreeSet<u64>,
    /// As leader: the voters that had all entries at the last commit. These were the quickest.
    quick_voters: BTreeSet<u64>,
    /// As leader: the nodes where the writes of this group are submitted.
    pub(crate) write_origins: WriteOrigins,
}

impl Group {
    pub(crate) fn new(id: GroupId, log: GroupLog, settings: &Settings) -> Result<Self, String> {
        let mut machine = Machine::decode(
            &log.snapshot
                .as_ref()
                .map_or_else(Bytes::new, |snapshot| snapshot.data.clone()),
        )
        .map_err(|error| format!("the snapshot of group {id} is damaged: {error}"))?;
        let applied = log.snapshot_index();
        if machine.applied == 0 {
            // The first snapshot of a group is empty, which differs from having none.
            machine.applied = applied;
        }
        let config = raft::Config {
            id: settings.replica,
            election_tick: settings.election_ticks,
            heartbeat_tick: settings.heartbeat_ticks,
            applied,
            max_size_per_msg: 1024 * 1024,
            max_inflight_msgs: 256,
            check_quorum: true,
            pre_vote: true,
            batch_append: true,
            // See `note_commit_notices`.
            skip_bcast_commit: true,
            max_uncommitted_size: 32 * 1024 * 1024,
            ..raft::Config::default()
        };
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let raw = RawNode::new(&config, log, &logger).map_err(|error| error.to_string())?;
        let last_stamp = machine.last_stamp;
        let role = (raw.raft.term, raw.raft.state);
        let mut group = Self {
            id,
            raw,
            machine: Arc::new(RwLock::new(machine)),
            proposals: BTreeMap::new(),
            probed: BTreeMap::new(),
            answers: Vec::new(),
            reads: Reads::default(),
            last_stamp,
            role,
            backlog: Vec::new(),
            applied_to: None,
            ready: None,
            compaction: None,
            expected: None,
            snapshot_wanted: false,
            purged_to: 0,
            rested_at: 0,
            shown: None,
            configuration_number: 0,
            reconcile: true,
            settled: false,
            surplus: None,
            lasts: [0; 2],
            leader_since_tick: 0,
            resigned_at_tick: None,
            ticks: 0,
            dirty: true,
            wake: Wake::Awake,
            answered: BTreeMap::new(),
            silent: BTreeSet::new(),
            room: SUBMITTED_BYTES_MAX,
            active_at: 0,
            known_commits: BTreeMap::new(),
            began_at: 0,
            sent: BTreeMap::new(),
            commit_notices: Vec::new(),
            proposers: BTreeSet::new(),
            quick_voters: BTreeSet::new(),
            write_origins: WriteOrigins::default(),
        };
        group.fix_timeout(settings);
        Ok(group)
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.raw.raft.state == StateRole::Leader
    }

    /// Whether this replica leads and has committed an entry of its own term. Only then may it
    /// change the membership or hand over.
    pub(crate) fn is_established(&self) -> bool {
        self.is_leader() && self.raw.raft.commit_to_current_term()
    }

    /// Whether this replica leads and has applied everything that is committed.
    pub(crate) fn leads(&self) -> bool {
        self.is_established() && self.machine.read().applied >= self.raw.raft.raft_log.committed
    }

    pub(crate) fn leader(&self) -> Option<u64> {
        Some(self.raw.raft.leader_id).filter(|id| *id != 0)
    }

    fn shows(&self) -> Shown {
        Shown {
            term: self.raw.raft.term,
            leader: self.leader(),
            leads: self.leads(),
            configuration_number: self.configuration_number,
        }
    }

    /// Whether the status differs from the one that was last reported.
    pub(crate) fn has_news(&self) -> bool {
        self.shown != Some(self.shows())
    }

    /// The status, which counts as reported from now on.
    pub(crate) fn report_status(&mut self) -> GroupStatus {
        self.shown = Some(self.shows());
        self.status()
    }

    pub(crate) fn status(&self) -> GroupStatus {
        GroupStatus {
            group: self.id,
            leader: self.leader(),
            leads: self.leads(),
            term: self.raw.raft.term,
            voters: self.voters(),
            learners: self.learners(),
            is_joint: self.is_joint(),
            failed: false,
        }
    }

    pub(crate) fn detail(&self) -> GroupDetail {
        let raft = &self.raw.raft;
        // A new leader begins with 0 for every replica. A replica that gets a snapshot really has
        // nothing.
        let has_answered = |(id, progress): &(&u64, &raft::Progress)| {
            let is_known = progress.matched > 0 || progress.state == ProgressState::Snapshot;
            **id != raft.id && is_known
        };
        let peers = raft.prs().iter().filter(has_answered);
        GroupDetail {
            status: self.status(),
            commit: raft.raft_log.committed,
            applied: self.machine.read().applied,
            last: raft.raft_log.last_index(),
            snapshot: self.raw.store().snapshot_index(),
            log_bytes: self.raw.store().bytes(),
            asleep: self.wake == Wake::Asleep,
            silent: self.silent.clone(),
            peers: if self.is_leader() {
                peers
                    .map(|(id, progress)| PeerProgress {
                        replica: *id,
                        matched: progress.matched,
                    })
                    .collect()
            } else {
                Vec::new()
            },
        }
    }

    /// Whether a replica is a learner with the whole log. Its answers decide nothing.
    pub(crate) fn is_idle_learner(&self, id: u64) -> bool {
        let tracker = self.raw.raft.prs();
        tracker.conf().learners().contains(&id)
            && tracker
                .get(id)
                .is_some_and(|progress| progress.matched >= self.raw.raft.raft_log.last_index())
    }

    /// Sets the election timeout. The library would draw it from the thread's random numbers. This
    /// one comes from a hash of seed, group, term and time, so that a simulation can be repeated.
    fn fix_timeout(&mut self, settings: &Settings) {
        let mut hasher = blake3::Hasher::new();
        hasher.update(&settings.seed.to_le_bytes());
        hasher.update(&self.id.number().to_le_bytes());
        hasher.update(&self.raw.raft.term.to_le_bytes());
        hasher.update(&self.ticks.to_le_bytes());
        let spread = u64::from(hasher.finalize().as_bytes()[0]) % settings.election_ticks as u64;
        self.raw
            .raft
            .set_randomized_election_timeout(settings.election_ticks + spread as usize);
    }

    pub(crate) fn after_change(&mut self, settings: &Settings) {
        let role = (self.raw.raft.term, self.raw.raft.state);
        if role == self.role {
            return;
        }
        self.dirty = true;
        if role.1 != self.role.1 && role.1 == StateRole::Leader {
            self.leader_since_tick = self.ticks;
            self.reconcile = true;
            self.settled = false;
            self.resigned_at_tick = None;
        }
        if role.1 != self.role.1 && self.role.1 == StateRole::Leader {
            self.resigned_at_tick = Some(self.ticks);
        }
        self.role = role;
        self.surplus = None;
        self.known_commits.clear();
        self.began_at = self.raw.raft.raft_log.last_index();
        self.sent.clear();
        self.probed.clear();
        self.proposers.clear();
        self.quick_voters.clear();
        self.forget_answers();
        self.write_origins = WriteOrigins::default();
        self.rouse();
        self.fix_timeout(settings);
        if role.1 != StateRole::Leader {
            let leader = self.leader();
            for waiter in std::mem::take(&mut self.proposals).into_values().flatten() {
                let _ = waiter.send(Outcome::NotLeader(leader));
            }
        }
    }

    /// Lets one tick pass. `now` is the tick of the node: all groups that it leads send their
    /// heartbeats at the same ticks, so that these share a frame. A learner that has not heard its
    /// leader for `learner_timeout` ticks has none any more. Only one of `stretch` ticks counts
    /// towards that, and towards an election timeout.
    pub(crate) fn tick(
        &mut self,
        settings: &Settings,
        now: u64,
        stretch: u64,
        learner_timeout: usize,
    ) {
        self.ticks = now;
        self.watch_rest(settings);
        if self.wake == Wake::Asleep {
            return;
        }
        if now.is_multiple_of(stretch) {
            self.raw.tick();
        } else {
            self.tick_heartbeat();
        }
        if now.is_multiple_of(settings.election_ticks as u64) {
            self.lasts = [self.lasts[1], self.raw.raft.raft_log.last_index()];
            self.watch_replicas();
        }
        let phase = (now % settings.heartbeat_ticks as u64) as usize;
        if self.is_leader() && self.raw.raft.heartbeat_elapsed() != phase {
            // A leader has a full election timeout to hear from a majority.
            self.tick_heartbeat();
        }
        let raft = &mut self.raw.raft;
        if !raft.promotable() && raft.leader_id != 0 && raft.election_elapsed > learner_timeout {
            // The library would keep the leader until the next term, which this replica may never
            // hear of.
            raft.leader_id = 0;
            self.dirty = true;
        }
        self.after_tick_reads();
        self.after_change(settings);
        self.dirty |= self.wants_round();
    }

    /// Gives the library a tick that does not count towards the election timeout.
    fn tick_heartbeat(&mut self) {
        let elapsed = std::mem::take(&mut self.raw.raft.election_elapsed);
        self.raw.tick();
        self.raw.raft.election_elapsed = elapsed;
    }

    /// Whether no leader is known.
    pub(crate) fn is_leaderless(&self) -> bool {
        self.leader().is_none()
    }

    /// The other replicas of the group.
    pub(crate) fn others(&self) -> Vec<u64> {
        let tracker = self.raw.raft.prs();
        let own = self.raw.raft.id;
        let all = tracker.iter().map(|(id, _)| *id);
        all.filter(|id| *id != own).collect()
    }

    /// As leader: sends heartbeats now.
    pub(crate) fn ping(&mut self) {
        self.rouse();
        self.raw.ping();
        self.dirty = true;
    }

    /// Gives a message of another replica to the library.
    pub(crate) fn step(&mut self, message: Message, settings: &Settings) {
        if message.kind == MessageKind::ReadIndex && !self.may_confirm() {
            return;
        }
        if !self.is_only_heartbeat(&message) {
            self.rouse();
        }
        self.note_answer(message.from);
        self.dirty = true;
        let committed = self.raw.raft.raft_log.committed;
        let (is_notice, said) = (message.is_notice(), self.raw.raft.msgs.len());
        if let Err(error) = self.raw.step(message.into_raft()) {
            debug!(group = %self.id, %error, "the library refused a message");
        }
        let mut answers = self.raw.raft.msgs.iter().skip(said);
        let is_one =
            |one: &pb::Message| one.get_msg_type() == pb::MessageType::MsgHeartbeatResponse;
        if is_notice && answers.any(is_one) {
            self.raw.raft.msgs.truncate(said);
        }
        if self.is_leader() && self.raw.raft.raft_log.committed > committed {
            self.note_quick_voters();
        }
        self.after_change(settings);
    }

    /// Proposes a command if this replica leads. Returns its stamp, which is above `clock` and not
    /// before `now`.
    pub(crate) fn propose(
        &mut self,
        command: Command,
        origin: Origin,
        waiter: Waiter,
        now: Timestamp,
        clock: Revision,
    ) -> Option<Revision> {
        self.dirty = true;
        let answer = self
            .machine
            .read()
            .answer(command.request, Some(origin.since));
        if let Some(answer) = answer {
            let _ = waiter.send(Outcome::Done(self.to_result(answer)));
            return None;
        }
        if !self.is_leader() {
            let _ = waiter.send(Outcome::NotLeader(self.leader()));
            return None;
        }
        if let Some(waiters) = self.proposals.get_mut(&command.request) {
            waiters.push(waiter);
            return None;
        }
        if origin.submitted
            && let Err(error) = self.check_room(&command)
        {
            let _ = waiter.send(Outcome::Done(Err(error)));
            return None;
        }
        let floor = if planted::has(Bug::StampsStartAnew) {
            Revision::NONE
        } else {
            let own = self.last_stamp.max(self.machine.read().last_stamp);
            own.max(clock)
        };
        let stamp = Revision::next(floor, now, self.id.number());
        let request = command.request;
        let entry = LogEntry {
            stamp,
            command,
            since: Some(origin.since),
        };
        let data = match entry.encode() {
            Ok(data) => data,
            Err(error) => {
                let _ = waiter.send(Outcome::Done(Err(ProposeError::Invalid(error.to_string()))));
                return None;
            }
        };
        self.rouse();
        match self.raw.propose(Vec::new(), data) {
            Ok(()) => {
                self.last_stamp = stamp;
                if origin.replica != self.raw.raft.id {
                    self.proposers.insert(origin.replica);
                }
                self.proposals.entry(request).or_default().push(waiter);
                Some(stamp)
            }
            // The library dropped it, so it has no effect.
            Err(_) => {
                let _ = waiter.send(if self.raw.raft.lead_transferee.is_some() {
                    Outcome::NotLeader(None)
                } else {
                    Outcome::Done(Err(ProposeError::Busy { group: self.id }))
                });
                None
            }
        }
    }

    /// Checks that there is room for a command of a client, beside the entries under way. Those may
    /// replace other values, so they alone cause [`ProposeError::Busy`], not
    /// [`ProposeError::Full`].
    fn check_room(&self, command: &Command) -> Result<(), ProposeError> {
        let (machine, group, limit) = (self.machine.read(), self.id, self.room);
        if machine.has_room(command, self.raw.raft.uncommitted_size(), limit) {
            Ok(())
        } else if machine.has_room(command, 0, limit) {
            Err(ProposeError::Busy { group })
        } else {
            Err(ProposeError::Full { group, limit })
        }
    }

    fn to_result(&self, answer: Answer) -> Result<Committed, ProposeError> {
        match answer {
            Answer::Committed(committed) => Ok(committed),
            Answer::Conflict { key, actual } => Err(ProposeError::Conflict { key, actual }),
            Answer::Full => Err(ProposeError::Full {
                group: self.id,
                limit: GROUP_BYTES_MAX,
            }),
            Answer::Forgotten => Err(ProposeError::Forgotten {
                group: self.id,
                newest: self.machine.read().last_stamp,
            }),
        }
    }
}

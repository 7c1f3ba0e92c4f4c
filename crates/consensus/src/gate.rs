//! The gate: checks messages before they reach the Raft library, which panics on some that break
//! its assumptions. So a faulty member cannot stop another one.

use krake_model::codec::CodecError;
use krake_model::revision::Revision;
use thiserror::Error;

use crate::log::GroupLog;
use crate::machine::{LogEntry, Machine};
use crate::snapshots::{Own, is_sound};
use crate::wire::{CHANGE_VERSION, Configuration, Entry, EntryKind, Message, MessageKind, Piece};

/// The largest difference to a term that is accepted. Elections never reach a larger one, and it
/// would leave no room for later terms.
const TERM_JUMP_MAX: u64 = 1 << 32;
const CONTEXT_BYTES_MAX: usize = 64;
/// The largest index that is accepted. No log gets that long, and later indices might overflow.
const INDEX_MAX: u64 = u64::MAX / 2;
/// The limit for clocks, in the year 2058. A later clock is certainly wrong, and revisions after it
/// would soon overflow.
const CLOCK_MAX: Revision = Revision::from_number(1 << 62);

/// Whether the clock of a member can be accepted.
pub(crate) fn is_clock(clock: Revision) -> bool {
    clock < CLOCK_MAX
}

/// Why a message was refused.
#[derive(Debug, Error)]
pub(crate) enum Refused {
    #[error("it claims to be from replica {said}, but its sender is replica {is}")]
    Sender { said: u64, is: u64 },
    #[error("it is for replica {to}, this is replica {own}")]
    Receiver { to: u64, own: u64 },
    #[error("its term {term} is too far from ours, {own}")]
    Term { term: u64, own: u64 },
    #[error("it commits up to {commit}, our log ends at {last}")]
    Commit { commit: u64, last: u64 },
    #[error("its sender has committed up to {commit}, and was sent nothing beyond {sent}")]
    Unsent { commit: u64, sent: u64 },
    #[error("only the leader may send it, and its sender does not lead that term")]
    Leader,
    #[error("it hands the group over to this replica, whose log is not on the disk yet")]
    Unwritten,
    #[error("its entries are not consecutive")]
    Entries,
    #[error("its entry {index} has term {said}, but the committed one here has term {known}")]
    Committed { index: u64, said: u64, known: u64 },
    #[error(
        "its entry {index} differs from the one of the same term {term} here: the files of a former leader were rolled back"
    )]
    Other { index: u64, term: u64 },
    #[error("its fields do not match its kind")]
    Shape,
    #[error("its snapshot cannot be read: {0}")]
    Snapshot(#[from] CodecError),
    #[error(
        "its entry {index} is of a newer version of krake-node; upgrade this node, too: {source}"
    )]
    Newer { index: u64, source: CodecError },
}

/// Checks that this program can apply an entry. Otherwise it must neither acknowledge nor skip it,
/// or this replica would differ from the others.
pub(crate) fn check_version(entry: &Entry) -> Result<(), CodecError> {
    match entry.kind {
        EntryKind::Normal => LogEntry::check_version(&entry.data),
        EntryKind::ConfChange => match entry.context.first() {
            Some(&found) if !(1..=CHANGE_VERSION).contains(&found) => Err(CodecError::Version {
                found,
                supported: CHANGE_VERSION,
            }),
            _ => Ok(()),
        },
    }
}

/// The state of a replica that a message is checked against.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Known<'a> {
    /// The id of this replica.
    pub(crate) own: u64,
    pub(crate) term: u64,
    /// The leader of that term, or 0.
    pub(crate) leader: u64,
    pub(crate) log: &'a GroupLog,
    pub(crate) last_index: u64,
    /// The end of the log is not on the disk yet.
    pub(crate) unwritten: bool,
    /// As leader: the highest index that the sender can have committed.
    pub(crate) sent: u64,
}

/// Checks a message of replica `sender`. For a snapshot, returns the decoded map.
pub(crate) fn admit(
    message: &Message,
    sender: u64,
    known: Known<'_>,
) -> Result<Option<Machine>, Refused> {
    let Known {
        own,
        term,
        leader,
        log,
        last_index,
        unwritten,
        sent,
    } = known;
    // A follower forwards reads to its leader under the reader's id.
    if message.from != sender && message.kind != MessageKind::ReadIndex {
        return Err(Refused::Sender {
            said: message.from,
            is: sender,
        });
    }
    // But a follower must not forward them again, or they might circulate permanently.
    if message.from != sender && leader != own {
        return Err(Refused::Leader);
    }
    if message.to != own {
        return Err(Refused::Receiver {
            to: message.to,
            own,
        });
    }
    if message.term > term.saturating_add(TERM_JUMP_MAX) {
        return Err(Refused::Term {
            term: message.term,
            own: term,
        });
    }
    // Krake uses neither of these fields. The library would make a new snapshot for each
    // `request_snapshot`, and a replica without a term panics when it refuses a vote with a
    // priority.
    let is_plain = message.request_snapshot == 0 && message.priority == 0;
    let in_log = message.index <= INDEX_MAX && message.reject_hint <= INDEX_MAX;
    if message.context.len() > CONTEXT_BYTES_MAX || !is_plain || !in_log {
        return Err(Refused::Shape);
    }
    let with_entries = matches!(
        message.kind,
        MessageKind::Append | MessageKind::ReadIndex | MessageKind::ReadIndexResponse
    );
    if !message.entries.is_empty() && !with_entries {
        return Err(Refused::Shape);
    }
    // This holds for every sender, even for one that claims to lead this term.
    if leader == own && message.term == term && message.commit > sent {
        let commit = message.commit;
        return Err(Refused::Unsent { commit, sent });
    }
    let leads = matches!(
        message.kind,
        MessageKind::Append | MessageKind::Heartbeat | MessageKind::Snapshot
    );
    if leads && message.term == term && leader != 0 && sender != leader {
        return Err(Refused::Leader);
    }
    let mut map = None;
    match message.kind {
        MessageKind::Append => append(message, term, log)?,
        MessageKind::Heartbeat if message.commit > last_index => {
            return Err(Refused::Commit {
                commit: message.commit,
                last: last_index,
            });
        }
        // A replica that gets this stands for election at once, whatever the others think of their
        // leader.
        MessageKind::TimeoutNow if message.term != term || sender != leader => {
            return Err(Refused::Leader);
        }
        // The library panics when a replica wins an election before its log is on the disk.
        MessageKind::TimeoutNow if unwritten => return Err(Refused::Unwritten),
        MessageKind::Snapshot => map = Some(snapshot(message)?),
        MessageKind::ReadIndex | MessageKind::ReadIndexResponse
            if message.entries.len() != 1 || message.entries[0].data.len() > CONTEXT_BYTES_MAX =>
        {
            return Err(Refused::Shape);
        }
        _ => {}
    }
    // Only forwarded reads have no term. An answer without one could commit entries that do not
    // exist, since these have no term either.
    if (message.term == 0) != (message.kind == MessageKind::ReadIndex) {
        return Err(Refused::Shape);
    }
    Ok(map)
}

/// Checks a piece of a snapshot of replica `sender`. This replica has answered that leader before,
/// so the term cannot be a later one.
pub(crate) fn admit_piece(piece: &Piece, sender: u64, own: Own) -> Result<(), Refused> {
    if piece.term > own.term {
        return Err(Refused::Term {
            term: piece.term,
            own: own.term,
        });
    }
    if piece.term == own.term && own.leader != 0 && sender != own.leader {
        return Err(Refused::Leader);
    }
    if piece.snapshot.index > INDEX_MAX || !is_sound(piece) {
        return Err(Refused::Shape);
    }
    Ok(())
}

fn append(message: &Message, own_term: u64, log: &GroupLog) -> Result<(), Refused> {
    // A missing entry has no term, so the library would take it for the one that is meant.
    if message.log_term == 0 && message.index > 0 {
        return Err(Refused::Entries);
    }
    // For the same reason, it would take an entry of term 0 for one that it has.
    let mut term = message.log_term.max(1);
    for (offset, entry) in message.entries.iter().enumerate() {
        let follows = entry.index == message.index + 1 + offset as u64
            && entry.term >= term
            && entry.term <= message.term;
        if !follows {
            return Err(Refused::Entries);
        }
        // An entry without both is made by the library, to leave a joint configuration.
        let is_change = entry.kind == EntryKind::ConfChange;
        if is_change && entry.context.is_empty() && !entry.data.is_empty() {
            return Err(Refused::Shape);
        }
        let index = entry.index;
        check_version(entry).map_err(|source| Refused::Newer { index, source })?;
        term = entry.term;
    }
    // The library does not read the entries of an earlier leader.
    if message.term < own_term {
        return Ok(());
    }
    // The library assumes that entries with the same term and index are equal.
    let last = message.index + message.entries.len() as u64;
    for known in log.run(message.index + 1..=last) {
        let entry = &message.entries[(known.index - message.index - 1) as usize];
        if entry.term == known.term && entry.data != known.data {
            return Err(Refused::Other {
                index: known.index,
                term: known.term,
            });
        }
    }
    // A committed entry is never replaced.
    let commit = log.hard_state.commit;
    for entry in &message.entries {
        if entry.index > commit {
            break;
        }
        if let Ok(known) = raft::Storage::term(log, entry.index)
            && known != entry.term
        {
            return Err(Refused::Committed {
                index: entry.index,
                said: entry.term,
                known,
            });
        }
    }
    Ok(())
}

fn snapshot(message: &Message) -> Result<Machine, Refused> {
    let Some(snapshot) = &message.snapshot else {
        return Err(Refused::Shape);
    };
    let in_log =
        (1..=message.term).contains(&snapshot.term) && (1..=INDEX_MAX).contains(&snapshot.index);
    let Configuration { voters, learners } = &snapshot.configuration;
    let mut replicas: Vec<u64> = voters.iter().chain(learners).copied().collect();
    replicas.sort_unstable();
    let is_once = replicas.windows(2).all(|pair| pair[0] != pair[1]);
    if !in_log || voters.is_empty() || replicas.contains(&0) || !is_once {
        return Err(Refused::Shape);
    }
    Ok(Machine::decode(&snapshot.data)?)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use krake_model::ids::GroupId;
    use proptest::prelude::*;

    use super::*;
    use crate::log::HardState;
    use crate::replica::Replica;
    use crate::testing::{GROUP, GROUPS, Net, node};
    use crate::wire::{Frame, Pulse, Sleep, Snapshot, SnapshotId};

    fn log() -> GroupLog {
        GroupLog::new(
            HardState {
                term: 2,
                vote: 0,
                commit: 1,
            },
            None,
            (1, 1),
            vec![],
        )
    }

    fn message(kind: MessageKind) -> Message {
        Message {
            kind,
            to: 1,
            from: 2,
            term: 2,
            log_term: 1,
            index: 1,
            entries: vec![],
            commit: 0,
            commit_term: 0,
            snapshot: None,
            request_snapshot: 0,
            reject: false,
            reject_hint: 0,
            context: Bytes::new(),
            priority: 0,
        }
    }

    fn entry(term: u64, index: u64) -> Entry {
        Entry {
            kind: EntryKind::Normal,
            term,
            index,
            data: Bytes::new(),
            context: Bytes::new(),
        }
    }

    fn known(log: &GroupLog) -> Known<'_> {
        Known {
            own: 1,
            term: 2,
            leader: 2,
            log,
            last_index: log.last(),
            unwritten: false,
            sent: 0,
        }
    }

    fn refused_from(sender: u64, message: &Message) -> bool {
        admit(message, sender, known(&log())).is_err()
    }

    fn refused(message: &Message) -> bool {
        refused_from(message.from, message)
    }

    #[test]
    fn only_the_leader_hands_its_group_over() {
        let mut told = message(MessageKind::TimeoutNow);
        assert!(!refused(&told));
        told.term = 3;
        assert!(refused(&told));
        told.term = 2;
        told.from = 3;
        assert!(refused(&told));
    }

    #[test]
    fn an_ordinary_message_passes() {
        let mut append = message(MessageKind::Append);
        append.entries = vec![entry(2, 2), entry(2, 3)];
        assert!(!refused(&append));
        assert!(!refused(&message(MessageKind::Heartbeat)));
    }

    #[test]
    fn an_entry_that_cannot_be_applied_is_not_acknowledged() {
        let says = |version: u8, known: bool| {
            let mut append = message(MessageKind::Append);
            append.entries = vec![entry(2, 2)];
            append.entries[0].data = Bytes::from(vec![version, 0]);
            assert_eq!(refused(&append), !known, "entry of version {version}");
        };
        says(1, true);
        says(2, true);
        says(3, false);
        let mut append = message(MessageKind::Append);
        append.entries = vec![entry(2, 2)];
        append.entries[0].kind = EntryKind::ConfChange;
        append.entries[0].context = Bytes::from_static(&[CHANGE_VERSION + 1]);
        assert!(refused(&append));
    }

    #[test]
    fn no_replica_has_more_committed_than_the_leader_of_the_term_has_sent() {
        let log = log();
        let leads = Known {
            leader: 1,
            sent: 5,
            ..known(&log)
        };
        for kind in [
            MessageKind::AppendResponse,
            MessageKind::HeartbeatResponse,
            // A message of another leader of the same term.
            MessageKind::Append,
        ] {
            let is_beyond = |commit| {
                let said = Message {
                    commit,
                    ..message(kind)
                };
                matches!(admit(&said, 2, leads), Err(Refused::Unsent { .. }))
            };
            assert!(is_beyond(6) && !is_beyond(5), "{kind:?}");
        }
    }

    #[test]
    fn another_entry_of_the_same_term_does_not_pass_for_the_one_that_is_here() {
        let start = (1, 1);
        let log = GroupLog::new(HardState::default(), None, start, vec![entry(2, 2)]);
        let mut append = message(MessageKind::Append);
        append.entries = vec![entry(2, 2), entry(2, 3)];
        assert!(admit(&append, 2, known(&log)).is_ok());
        append.entries[0].data = Bytes::from_static(&[1, 0]);
        let refused = admit(&append, 2, known(&log));
        assert!(matches!(refused, Err(Refused::Other { index: 2, .. })));
    }

    #[test]
    fn a_term_has_one_leader() {
        for kind in [
            MessageKind::Append,
            MessageKind::Heartbeat,
            MessageKind::Snapshot,
        ] {
            let mut said = message(kind);
            said.snapshot = Some(Box::new(Snapshot {
                index: 5,
                term: 1,
                configuration: Configuration {
                    voters: vec![1],
                    learners: vec![],
                },
                data: Machine::default().encode().unwrap().into(),
            }));
            assert!(!refused(&said));
            said.from = 3;
            assert!(refused(&said));
            said.term = 3;
            assert!(!refused(&said));
        }
    }

    #[test]
    fn a_snapshot_comes_from_the_leader_of_this_term() {
        let refused = |term, index, sender, leader| {
            let piece = Piece {
                group: GROUP,
                term,
                snapshot: SnapshotId {
                    index,
                    term: 1,
                    bytes: 1,
                    checksum: [0; 32],
                },
                configuration: Configuration::default(),
                offset: 0,
                data: Bytes::new(),
            };
            let own = Own {
                term: 2,
                leader,
                committed: 1,
            };
            admit_piece(&piece, sender, own).is_err()
        };
        assert!(!refused(2, 5, 3, 3) && !refused(2, 5, 3, 0));
        assert!(refused(2, 5, 4, 3));
        assert!(refused(3, 5, 4, 3) && refused(u64::MAX, 5, 4, 0));
        assert!(refused(2, u64::MAX, 3, 3));
        // A message of an earlier leader, which changes nothing.
        assert!(!refused(1, 5, 4, 3));
    }

    #[test]
    fn a_message_in_anothers_name_or_for_another_is_refused() {
        assert!(refused_from(3, &message(MessageKind::Heartbeat)));
        let mut wrong = message(MessageKind::Heartbeat);
        wrong.to = 9;
        assert!(refused(&wrong));
    }

    #[test]
    fn what_would_panic_the_library_is_refused() {
        let mut beyond = message(MessageKind::Heartbeat);
        beyond.commit = 50;
        assert!(refused(&beyond));
        let mut gap = message(MessageKind::Append);
        gap.entries = vec![entry(2, 2), entry(2, 4)];
        assert!(refused(&gap));
        let mut back = message(MessageKind::Append);
        back.entries = vec![entry(2, 2), entry(1, 3)];
        assert!(refused(&back));
        let mut jump = message(MessageKind::Vote);
        jump.term = u64::MAX;
        assert!(refused(&jump));
        let mut hint = message(MessageKind::AppendResponse);
        hint.reject_hint = u64::MAX;
        assert!(refused(&hint));
        let mut wanted = message(MessageKind::AppendResponse);
        wanted.request_snapshot = 1;
        assert!(refused(&wanted));
        let mut preferred = message(MessageKind::PreVote);
        preferred.priority = -1;
        assert!(refused(&preferred));
        assert!(refused(&message(MessageKind::Snapshot)));
        let with_voters = |voters: Vec<u64>, learners: Vec<u64>, index| {
            let mut message = message(MessageKind::Snapshot);
            message.snapshot = Some(Box::new(Snapshot {
                index,
                term: 2,
                configuration: Configuration { voters, learners },
                data: Bytes::from(Machine::default().encode().unwrap()),
            }));
            message
        };
        assert!(!refused(&with_voters(vec![1, 2], vec![3], 5)));
        assert!(refused(&with_voters(vec![1, 2], vec![2], 5)));
        assert!(refused(&with_voters(vec![1, 1], vec![], 5)));
        assert!(refused(&with_voters(vec![0], vec![], 5)));
        assert!(refused(&with_voters(vec![1], vec![], u64::MAX)));
        let snapshot = |term, data| {
            let mut message = message(MessageKind::Snapshot);
            message.snapshot = Some(Box::new(Snapshot {
                index: 5,
                term,
                configuration: Configuration {
                    voters: vec![1],
                    learners: vec![],
                },
                data,
            }));
            message
        };
        let map = Bytes::from(Machine::default().encode().unwrap());
        assert!(!refused(&snapshot(2, map.clone())));
        // No leader has entries of a later term than its own.
        assert!(refused(&snapshot(3, map)));
        assert!(refused(&snapshot(2, Bytes::from_static(b"garbage"))));
        assert!(refused(&message(MessageKind::ReadIndex)));
        let mut nowhere = message(MessageKind::Append);
        (nowhere.index, nowhere.log_term) = (7, 0);
        assert!(refused(&nowhere));
        let read = |kind, term| {
            let mut read = message(kind);
            (read.term, read.entries) = (term, vec![entry(0, 0)]);
            refused(&read)
        };
        assert!(read(MessageKind::ReadIndex, 2) && !read(MessageKind::ReadIndex, 0));
        assert!(read(MessageKind::ReadIndexResponse, 0));
        assert!(!read(MessageKind::ReadIndexResponse, 2));
    }

    #[test]
    fn a_read_is_passed_on_to_the_leader_only() {
        let mut read = message(MessageKind::ReadIndex);
        (read.term, read.entries) = (0, vec![entry(0, 0)]);
        // This replica takes another one for the leader. Two such replicas would forward it to each
        // other endlessly.
        assert!(refused_from(3, &read));
    }

    const KINDS: [MessageKind; 12] = [
        MessageKind::Append,
        MessageKind::AppendResponse,
        MessageKind::Vote,
        MessageKind::VoteResponse,
        MessageKind::PreVote,
        MessageKind::PreVoteResponse,
        MessageKind::Snapshot,
        MessageKind::Heartbeat,
        MessageKind::HeartbeatResponse,
        MessageKind::TimeoutNow,
        MessageKind::ReadIndex,
        MessageKind::ReadIndexResponse,
    ];

    fn frame(from: u64, to: u64, messages: Vec<(GroupId, Message)>) -> Frame {
        Frame {
            from,
            to,
            messages,
            sleeping: Vec::new(),
            pulse: None,
            pieces: Vec::new(),
            received: Vec::new(),
            clock: Revision::NONE,
        }
    }

    #[test]
    fn messages_of_unknown_groups_create_no_replica() {
        let mut net = Net::new(2);
        let mut takes_part = |number| {
            let group = GroupId::from_number(number);
            let messages = vec![(group, message(MessageKind::Heartbeat))];
            net.work(1, |replica| {
                replica.receive(node(2), frame(2, 1, messages));
            });
            net.replicas[&1].core.groups.contains_key(&group)
        };
        assert!(takes_part(GROUPS - 1) && !takes_part(GROUPS));
    }

    #[test]
    fn a_replica_writes_its_log_before_it_takes_over() {
        let mut net = Net::new(3);
        net.until("three vote", |net| net.voters().len() == 3);
        net.pass(20);
        let (leader, group) = net.leader().unwrap();
        let raft = &group.raw.raft;
        let (to, last) = (leader % 3 + 1, raft.raft_log.last_index());
        let said = |kind, term| Message {
            from: leader,
            to,
            term,
            log_term: raft.raft_log.last_term(),
            index: last,
            ..message(kind)
        };
        let mut append = said(MessageKind::Append, raft.term);
        append.entries = vec![entry(raft.term, last + 1)];
        // All at once.
        let messages = vec![
            (GROUP, append),
            (GROUP, said(MessageKind::TimeoutNow, raft.term)),
            (GROUP, said(MessageKind::VoteResponse, raft.term + 1)),
        ];
        let frame = frame(leader, to, messages);
        net.work(to, |replica| replica.receive(node(leader), frame));
        assert!(net.replicas[&to].core.failed.is_empty());
    }

    /// A message of a faulty member. Its numbers are near those of the receiver, since others are
    /// refused early, or near the limits.
    #[derive(Debug, Clone)]
    struct Wrong {
        kind: usize,
        numbers: [i8; 10],
        entries: Vec<(bool, i8, i8, Vec<u8>)>,
        reject: bool,
        context: Vec<u8>,
        /// One bit each.
        members: u8,
    }

    fn near(number: u64, offset: i8) -> u64 {
        match offset {
            i8::MIN => 0,
            i8::MAX => u64::MAX,
            // Mostly the same.
            _ => number.saturating_add_signed(i64::from(offset / 40)),
        }
    }

    fn wrong() -> impl Strategy<Value = Wrong> {
        let entry = (any::<bool>(), any::<i8>(), any::<i8>(), any::<Vec<u8>>());
        let entries = prop::collection::vec(entry, 0..3);
        let context = prop_oneof![
            4 => Just(Vec::<u8>::new()),
            // In the library, this context forces an election that no replica may refuse.
            1 => Just(b"CampaignTransfer".to_vec()),
            1 => any::<Vec<u8>>(),
        ];
        let rest = (any::<bool>(), any::<u8>());
        (0..KINDS.len(), any::<[i8; 10]>(), entries, context, rest).prop_map(
            |(kind, numbers, entries, context, (reject, members))| Wrong {
                kind,
                numbers,
                entries,
                reject,
                context,
                members,
            },
        )
    }

    impl Wrong {
        fn configuration(&self) -> Configuration {
            let has = |bit: u64| (self.members >> bit) & 1 == 1;
            if has(0) {
                return Configuration {
                    voters: vec![1, 2, 3],
                    learners: vec![],
                };
            }
            Configuration {
                voters: (1..=4).filter(|id| has(*id)).collect(),
                learners: (1..=3).filter(|id| has(id + 4)).collect(),
            }
        }

        fn snapshot(&self, term: u64, last: u64) -> Snapshot {
            Snapshot {
                index: near(last, self.numbers[6]),
                term: near(term, self.numbers[7]),
                configuration: self.configuration(),
                data: Machine::default().encode().unwrap().into(),
            }
        }

        fn message(&self, from: u64, to: u64, term: u64, last: u64) -> Message {
            let [a, b, c, d, e, f, _, _, wanted, priority] = self.numbers;
            let index = near(last, b);
            let entries = (1..).zip(&self.entries);
            let entries = entries.map(|(place, (changes, term_by, index_by, bytes))| Entry {
                kind: if *changes {
                    EntryKind::ConfChange
                } else {
                    EntryKind::Normal
                },
                term: near(term, *term_by),
                index: near(index.saturating_add(place), *index_by),
                data: bytes.clone().into(),
                context: if *changes { bytes.clone() } else { Vec::new() }.into(),
            });
            let kind = KINDS[self.kind];
            let snapshot = (kind == MessageKind::Snapshot).then(|| self.snapshot(term, last));
            Message {
                kind,
                to,
                from,
                term: near(term, a),
                log_term: near(term, c),
                index,
                entries: entries.collect(),
                commit: near(last, d),
                commit_term: near(term, e),
                snapshot: snapshot.map(Box::new),
                // Rarely, since no replica has them.
                request_snapshot: u64::from(wanted == i8::MAX),
                reject: self.reject,
                reject_hint: near(last, f),
                context: self.context.clone().into(),
                priority: i64::from(priority / i8::MAX),
            }
        }

        fn piece(&self, group: GroupId, term: u64, last: u64) -> Piece {
            let snapshot = self.snapshot(term, last);
            let data = snapshot.data;
            Piece {
                group,
                term: near(term, self.numbers[0]),
                snapshot: SnapshotId {
                    index: snapshot.index,
                    term: snapshot.term,
                    bytes: data.len() as u64,
                    checksum: *blake3::hash(&data).as_bytes(),
                },
                configuration: snapshot.configuration,
                offset: 0,
                // The whole data, or the question what has arrived.
                data: if self.reject { Bytes::new() } else { data },
            }
        }
    }

    /// The messages that a faulty member sends at once.
    #[derive(Debug, Clone)]
    struct Speech {
        from: u64,
        /// For a group that does not exist, instead of the one that all have.
        of_none: bool,
        messages: Vec<Wrong>,
        /// Also a piece of a snapshot, a sleep message, and a pulse.
        beside: [Option<Wrong>; 3],
    }

    fn speech() -> impl Strategy<Value = Speech> {
        let beside = || prop::option::weighted(0.1, wrong());
        let beside = [beside(), beside(), beside()];
        let messages = prop::collection::vec(wrong(), 0..5);
        (1_u64..4, prop::bool::weighted(0.1), messages, beside).prop_map(
            |(from, of_none, messages, beside)| Speech {
                from,
                of_none,
                messages,
                beside,
            },
        )
    }

    impl Speech {
        fn frame(&self, net: &Net, to: u64) -> Frame {
            let group = if self.of_none {
                GroupId::of_shard(0)
            } else {
                GROUP
            };
            let known = net.replicas[&to].core.groups.get(&group);
            let (term, last) = known.map_or((0, 0), |group| {
                let raft = &group.raw.raft;
                (raft.term, raft.raft_log.last_index())
            });
            let messages = self.messages.iter();
            let messages = messages.map(|one| (group, one.message(self.from, to, term, last)));
            let [piece, sleep, pulse] = &self.beside;
            let sleep = sleep.iter().map(|wrong| Sleep {
                group,
                term: near(term, wrong.numbers[0]),
                last: near(last, wrong.numbers[1]),
            });
            Frame {
                sleeping: sleep.collect(),
                pulse: pulse.as_ref().map(|wrong| Pulse {
                    life: u64::from(wrong.members),
                    leaderless: vec![group],
                    reluctant: wrong.reject,
                    unheard: wrong.configuration().voters,
                }),
                pieces: piece
                    .iter()
                    .map(|wrong| wrong.piece(group, term, last))
                    .collect(),
                ..frame(self.from, to, messages.collect())
            }
        }
    }

    /// Gives frames to a replica within one round. The faulty member may have acknowledged entries
    /// in its name that it lacks. It would stop then, but continues here.
    fn give(net: &mut Net, to: u64, frames: Vec<(u64, Frame)>) {
        net.work(to, |replica| {
            for (from, frame) in frames {
                replica.receive(node(from), frame);
            }
            replica.core.rollback = None;
        });
    }

    /// Delivers some of the frames that replicas have sent.
    fn deliver(net: &mut Net, count: usize) {
        for _ in 0..count {
            let Some((from, to, frame)) = net.flying.pop_front() else {
                return;
            };
            give(net, u64::from(to.as_bytes()[0]), vec![(from, frame)]);
        }
    }

    proptest! {
        /// Whatever a faulty member sends, the library does not panic on another one. With
        /// `PROPTEST_CASES=1000000` that is about a hundred million messages.
        #[test]
        fn no_message_makes_a_replica_fail(
            said in prop::collection::vec((1_u64..4, prop::collection::vec(speech(), 1..4)), 1..40)
        ) {
            let mut net = Net::new(3);
            net.until("three vote", |net| net.voters().len() == 3);
            for (to, speeches) in &said {
                let frames = speeches.iter().map(|speech| (speech.from, speech.frame(&net, *to)));
                let frames = frames.collect();
                give(&mut net, *to, frames);
                deliver(&mut net, 2);
                for (id, replica) in &net.replicas {
                    prop_assert!(replica.core.failed.is_empty(), "{id} failed after {speeches:?}");
                }
            }
            for _ in 0..20 {
                for id in 1..=3 {
                    net.work(id, Replica::tick);
                    deliver(&mut net, 20);
                }
            }
            for replica in net.replicas.values() {
                prop_assert!(replica.core.failed.is_empty());
            }
        }
    }
}

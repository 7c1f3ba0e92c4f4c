//! The encoding of messages between nodes, and of log entries.
//!
//! The Raft library has Protocol Buffers for them. Bytes of other nodes never reach its parser:
//! everything goes through the bounded codec of `krake-model`.

use bytes::Bytes;
use krake_model::codec::{self, CodecError, RECORD_BYTES_MAX};
use krake_model::ids::GroupId;
use krake_model::revision::Revision;
use raft::eraftpb as pb;
use serde::{Deserialize, Serialize};

use crate::command::{Command, Committed, ProposeError, TransferError};

const FRAME_VERSION: u8 = 3;
/// Version 1 had commands without `since`.
const CALL_VERSION: u8 = 2;
/// Messages in one frame at most.
pub(crate) const FRAME_MESSAGES_MAX: usize = 4096;

/// A frame: everything that one node has for another one at a moment. All groups share it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Frame {
    /// Replica id of the sender. The receiver checks it against the authenticated node.
    pub(crate) from: u64,
    /// Replica id of the receiver. A node that came back with another id drops frames for the old
    /// one.
    pub(crate) to: u64,
    pub(crate) messages: Vec<(GroupId, Message)>,
    /// Groups that fall asleep.
    pub(crate) sleeping: Vec<Sleep>,
    pub(crate) pulse: Option<Pulse>,
    /// Pieces of large snapshots.
    pub(crate) pieces: Vec<Piece>,
    /// Answers to pieces that the receiver of this frame has sent.
    pub(crate) received: Vec<Received>,
    /// The clock of the sender: no revision that it has seen is above it.
    pub(crate) clock: Revision,
}

/// Identifies a snapshot of a group. Replicas encode the map at the same index alike, so one leader
/// can continue where another one stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SnapshotId {
    pub(crate) index: u64,
    /// Term of the entry at the index.
    pub(crate) term: u64,
    /// Length of its data.
    pub(crate) bytes: u64,
    /// BLAKE3 of its data.
    pub(crate) checksum: [u8; 32],
}

/// A part of a snapshot's data.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Piece {
    pub(crate) group: GroupId,
    /// The term in which the sender leads.
    pub(crate) term: u64,
    pub(crate) snapshot: SnapshotId,
    pub(crate) configuration: Configuration,
    /// The position of the piece in the data.
    pub(crate) offset: u64,
    /// Empty if the sender only asks what has arrived.
    pub(crate) data: Bytes,
}

/// The answer to a [`Piece`].
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Received {
    pub(crate) group: GroupId,
    pub(crate) snapshot: SnapshotId,
    pub(crate) got: Got,
}

/// The progress of a receiver.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Got {
    /// The number of bytes that it has from the beginning. If these are all, the snapshot was
    /// installed or is not needed any more.
    Bytes(u64),
    /// The data was complete, but its checksum was wrong or it was refused. Nothing of it is kept.
    Refused,
}

/// The leader of a group stops its heartbeats. A replica with the same log needs none, since it
/// hears the [`Pulse`] of the leader's node.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Sleep {
    pub(crate) group: GroupId,
    pub(crate) term: u64,
    /// Index of the last entry, which is committed.
    pub(crate) last: u64,
}

/// The heartbeat of a node for all its groups, once in each interval.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Pulse {
    /// A number that changes with every restart. After one the node leads nothing.
    pub(crate) life: u64,
    /// Groups whose leader the node does not know, and groups that it led until a moment ago.
    pub(crate) leaderless: Vec<GroupId>,
    /// The node leaves leadership to others, because its disk is slow or it is about to stop.
    pub(crate) reluctant: bool,
    /// Peers that the node does not hear.
    pub(crate) unheard: Vec<u64>,
}

impl Frame {
    /// The number of log entries in the frame.
    pub(crate) fn entries(&self) -> usize {
        let messages = self.messages.iter();
        let appends = messages.filter(|(_, message)| message.kind == MessageKind::Append);
        appends.map(|(_, message)| message.entries.len()).sum()
    }

    /// Takes out the messages that only acknowledge entries, as a frame of the same sender.
    pub(crate) fn take_acknowledgements(&mut self) -> Option<Self> {
        let is_one = |(_, message): &mut (GroupId, Message)| {
            message.kind == MessageKind::AppendResponse
                && !message.reject
                && message.entries.is_empty()
                && message.snapshot.is_none()
                && message.context.is_empty()
        };
        let messages: Vec<_> = self.messages.extract_if(.., is_one).collect();
        (!messages.is_empty()).then(|| Self {
            from: self.from,
            to: self.to,
            messages,
            sleeping: Vec::new(),
            pulse: None,
            pieces: Vec::new(),
            received: Vec::new(),
            clock: self.clock,
        })
    }

    pub(crate) fn encode(&self) -> Result<Vec<u8>, CodecError> {
        let messages = self.messages.iter().map(|(_, message)| message.bytes());
        let mut bytes = Vec::with_capacity(MESSAGE_BYTES + messages.sum::<usize>());
        codec::encode_onto(&mut bytes, FRAME_VERSION, self)?;
        Ok(bytes)
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        codec::decode(FRAME_VERSION, bytes, RECORD_BYTES_MAX)
    }
}

/// A request to the leader of a group.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Call {
    /// Apply a command. It takes effect once, however often it is proposed.
    Propose {
        group: GroupId,
        command: Command,
        /// Milliseconds for which the sender still waits.
        patience: u32,
        /// A client submitted it at the sender.
        submitted: bool,
        /// See `Origin::since`.
        since: Revision,
    },
    /// Transfer the leadership to this replica.
    Transfer { group: GroupId, to: u64 },
    /// Close all stamps up to `at`, in those of the groups that the receiver leads.
    Close {
        groups: Vec<GroupId>,
        at: Revision,
        /// Milliseconds for which the sender still waits.
        patience: u32,
    },
}

impl Call {
    pub(crate) fn encode(&self) -> Result<Vec<u8>, CodecError> {
        codec::encode(CALL_VERSION, self)
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        codec::decode(CALL_VERSION, bytes, RECORD_BYTES_MAX)
    }
}

/// The answer to a [`Call`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum CallReply {
    Proposed(Result<Committed, ProposeError>),
    /// The receiver does not lead the group. Ask this replica instead, if there is one.
    NotLeader(Option<u64>),
    /// Whether the transfer was begun. `false` if the replica leads already.
    Transferred(Result<bool, TransferError>),
    /// A replica that has applied a group's log up to this index has every revision up to `at`.
    Closed(Vec<(GroupId, u64)>),
}

impl CallReply {
    pub(crate) fn encode(&self) -> Result<Vec<u8>, CodecError> {
        codec::encode(CALL_VERSION, self)
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        codec::decode(CALL_VERSION, bytes, RECORD_BYTES_MAX)
    }
}

/// Kinds of log entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum EntryKind {
    Normal,
    ConfChange,
}

/// Bytes of an entry beside its data, roughly.
pub(crate) const ENTRY_BYTES: usize = 64;
/// Bytes of a message beside its entries, roughly.
const MESSAGE_BYTES: usize = 192;

/// The newest version of a membership change. An entry has it in [`Entry::context`].
pub(crate) const CHANGE_VERSION: u8 = 2;

/// A log entry.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Entry {
    pub(crate) kind: EntryKind,
    pub(crate) term: u64,
    pub(crate) index: u64,
    #[serde(deserialize_with = "codec::copied")]
    pub(crate) data: Bytes,
    #[serde(deserialize_with = "codec::copied")]
    pub(crate) context: Bytes,
}

impl Entry {
    pub(crate) fn from_raft(entry: &pb::Entry) -> Self {
        Self {
            kind: match entry.get_entry_type() {
                pb::EntryType::EntryNormal => EntryKind::Normal,
                pb::EntryType::EntryConfChange | pb::EntryType::EntryConfChangeV2 => {
                    EntryKind::ConfChange
                }
            },
            term: entry.term,
            index: entry.index,
            data: entry.data.clone(),
            context: entry.context.clone(),
        }
    }

    pub(crate) fn into_raft(self) -> pb::Entry {
        let mut entry = pb::Entry::default();
        entry.set_entry_type(match self.kind {
            EntryKind::Normal => pb::EntryType::EntryNormal,
            EntryKind::ConfChange => pb::EntryType::EntryConfChange,
        });
        entry.term = self.term;
        entry.index = self.index;
        entry.data = self.data;
        entry.context = self.context;
        entry
    }
}

/// The replicas of a group.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Configuration {
    pub(crate) voters: Vec<u64>,
    pub(crate) learners: Vec<u64>,
}

impl Configuration {
    pub(crate) fn from_raft(state: &pb::ConfState) -> Self {
        Self {
            voters: state.voters.clone(),
            learners: state.learners.clone(),
        }
    }

    pub(crate) fn to_raft(&self) -> pb::ConfState {
        let mut state = pb::ConfState::default();
        state.set_voters(self.voters.clone());
        state.set_learners(self.learners.clone());
        state
    }
}

/// A snapshot of a group.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Snapshot {
    pub(crate) index: u64,
    pub(crate) term: u64,
    pub(crate) configuration: Configuration,
    pub(crate) data: Bytes,
}

impl Snapshot {
    pub(crate) fn from_raft(snapshot: &pb::Snapshot) -> Self {
        let metadata = snapshot.get_metadata();
        Self {
            index: metadata.index,
            term: metadata.term,
            configuration: Configuration::from_raft(metadata.get_conf_state()),
            data: snapshot.data.clone(),
        }
    }

    pub(crate) fn into_raft(self) -> pb::Snapshot {
        let mut snapshot = pb::Snapshot::default();
        let metadata = snapshot.mut_metadata();
        metadata.index = self.index;
        metadata.term = self.term;
        metadata.set_conf_state(self.configuration.to_raft());
        snapshot.data = self.data;
        snapshot
    }
}

/// Kinds of messages between replicas. Messages that the library sends to itself have no kind here.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum MessageKind {
    Append,
    AppendResponse,
    Vote,
    VoteResponse,
    PreVote,
    PreVoteResponse,
    Snapshot,
    Heartbeat,
    HeartbeatResponse,
    TimeoutNow,
    ReadIndex,
    ReadIndexResponse,
}

impl MessageKind {
    const fn from_raft(kind: pb::MessageType) -> Option<Self> {
        use pb::MessageType as T;
        Some(match kind {
            T::MsgAppend => Self::Append,
            T::MsgAppendResponse => Self::AppendResponse,
            T::MsgRequestVote => Self::Vote,
            T::MsgRequestVoteResponse => Self::VoteResponse,
            T::MsgRequestPreVote => Self::PreVote,
            T::MsgRequestPreVoteResponse => Self::PreVoteResponse,
            T::MsgSnapshot => Self::Snapshot,
            T::MsgHeartbeat => Self::Heartbeat,
            T::MsgHeartbeatResponse => Self::HeartbeatResponse,
            T::MsgTimeoutNow => Self::TimeoutNow,
            T::MsgReadIndex => Self::ReadIndex,
            T::MsgReadIndexResp => Self::ReadIndexResponse,
            _ => return None,
        })
    }

    const fn to_raft(self) -> pb::MessageType {
        use pb::MessageType as T;
        match self {
            Self::Append => T::MsgAppend,
            Self::AppendResponse => T::MsgAppendResponse,
            Self::Vote => T::MsgRequestVote,
            Self::VoteResponse => T::MsgRequestVoteResponse,
            Self::PreVote => T::MsgRequestPreVote,
            Self::PreVoteResponse => T::MsgRequestPreVoteResponse,
            Self::Snapshot => T::MsgSnapshot,
            Self::Heartbeat => T::MsgHeartbeat,
            Self::HeartbeatResponse => T::MsgHeartbeatResponse,
            Self::TimeoutNow => T::MsgTimeoutNow,
            Self::ReadIndex => T::MsgReadIndex,
            Self::ReadIndexResponse => T::MsgReadIndexResp,
        }
    }
}

/// A message between two replicas of one group.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Message {
    pub(crate) kind: MessageKind,
    pub(crate) to: u64,
    pub(crate) from: u64,
    pub(crate) term: u64,
    pub(crate) log_term: u64,
    pub(crate) index: u64,
    pub(crate) entries: Vec<Entry>,
    pub(crate) commit: u64,
    pub(crate) commit_term: u64,
    pub(crate) snapshot: Option<Box<Snapshot>>,
    pub(crate) request_snapshot: u64,
    pub(crate) reject: bool,
    pub(crate) reject_hint: u64,
    pub(crate) context: Bytes,
    pub(crate) priority: i64,
}

impl Message {
    /// Whether this is a heartbeat that only carries the commit index. It needs no answer.
    pub(crate) fn is_notice(&self) -> bool {
        self.kind == MessageKind::Heartbeat && self.reject
    }

    /// The bytes of the message with its entries, roughly.
    pub(crate) fn bytes(&self) -> usize {
        let entries = self.entries.iter();
        let entries = entries.map(|entry| entry.data.len() + ENTRY_BYTES);
        MESSAGE_BYTES + entries.sum::<usize>()
    }

    /// Converts a message of the library. `None` if it must not leave the node.
    pub(crate) fn from_raft(message: &pb::Message) -> Option<Self> {
        let kind = MessageKind::from_raft(message.get_msg_type())?;
        Some(Self {
            kind,
            to: message.to,
            from: message.from,
            term: message.term,
            log_term: message.log_term,
            index: message.index,
            entries: message.entries.iter().map(Entry::from_raft).collect(),
            commit: message.commit,
            commit_term: message.commit_term,
            snapshot: (kind == MessageKind::Snapshot)
                .then(|| Box::new(Snapshot::from_raft(message.get_snapshot()))),
            request_snapshot: message.request_snapshot,
            reject: message.reject,
            reject_hint: message.reject_hint,
            context: message.context.clone(),
            priority: message.priority,
        })
    }

    pub(crate) fn into_raft(self) -> pb::Message {
        let mut message = pb::Message::default();
        message.set_msg_type(self.kind.to_raft());
        message.to = self.to;
        message.from = self.from;
        message.term = self.term;
        message.log_term = self.log_term;
        message.index = self.index;
        message.set_entries(
            self.entries
                .into_iter()
                .map(Entry::into_raft)
                .collect::<Vec<_>>()
                .into(),
        );
        message.commit = self.commit;
        message.commit_term = self.commit_term;
        if let Some(snapshot) = self.snapshot {
            message.set_snapshot(snapshot.into_raft());
        }
        message.request_snapshot = self.request_snapshot;
        message.reject = self.reject;
        message.reject_hint = self.reject_hint;
        message.context = self.context;
        message.priority = self.priority;
        message
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{Expect, Operation, RequestId};

    fn entry(kind: EntryKind) -> Entry {
        Entry {
            kind,
            term: 2,
            index: 9,
            data: Bytes::from_static(b"d"),
            context: Bytes::from_static(b"c"),
        }
    }

    fn frame() -> Frame {
        Frame {
            from: 1,
            to: 2,
            messages: vec![(
                GroupId::of_shard(0),
                Message {
                    kind: MessageKind::Append,
                    to: 2,
                    from: 1,
                    term: 2,
                    log_term: 1,
                    index: 8,
                    entries: vec![entry(EntryKind::Normal), entry(EntryKind::ConfChange)],
                    commit: 7,
                    commit_term: 0,
                    snapshot: Some(Box::new(Snapshot {
                        index: 3,
                        term: 1,
                        configuration: Configuration {
                            voters: vec![1, 2],
                            learners: vec![3],
                        },
                        data: Bytes::from_static(b"s"),
                    })),
                    request_snapshot: 0,
                    reject: true,
                    reject_hint: 5,
                    context: Bytes::from_static(b"x"),
                    priority: 0,
                },
            )],
            sleeping: vec![Sleep {
                group: GroupId::META,
                term: 4,
                last: 10,
            }],
            pulse: Some(Pulse {
                life: 77,
                leaderless: vec![GroupId::of_shard(1)],
                reluctant: true,
                unheard: vec![9],
            }),
            pieces: vec![Piece {
                group: GroupId::of_shard(2),
                term: 6,
                snapshot: id(),
                configuration: Configuration {
                    voters: vec![1],
                    learners: vec![2],
                },
                offset: 3,
                data: Bytes::from_static(b"p"),
            }],
            received: vec![Got::Bytes(4), Got::Refused]
                .into_iter()
                .map(|got| Received {
                    group: GroupId::of_shard(3),
                    snapshot: id(),
                    got,
                })
                .collect(),
            clock: Revision::from_number(0x1234),
        }
    }

    fn id() -> SnapshotId {
        SnapshotId {
            index: 11,
            term: 5,
            bytes: 8,
            checksum: [0xcc; 32],
        }
    }

    /// Nodes of two versions work together, so the encoding of a version may never change.
    #[test]
    fn frames_and_calls_are_these_bytes() {
        let bytes = frame().encode().unwrap();
        assert_eq!(
            hex::encode(&bytes),
            concat!(
                "030100000000000000020000000000000001000000000000000100000000000000020000000000000001",
                "000000000000000200000000000000010000000000000008000000000000000200000000000000000000",
                "000200000000000000090000000000000001000000000000006401000000000000006301000000020000",
                "000000000009000000000000000100000000000000640100000000000000630700000000000000000000",
                "000000000001030000000000000001000000000000000200000000000000010000000000000002000000",
                "000000000100000000000000030000000000000001000000000000007300000000000000000105000000",
                "00000000010000000000000078000000000000000001000000000000000000000004000000000000000a",
                "00000000000000014d000000000000000100000000000000020000000101000000000000000900000000",
                "00000001000000000000000300000006",
                "000000000000000b0000000000000005000000000000000800000000000000cccccccccccccccccccccc",
                "cccccccccccccccccccccccccccccccccccccccccc010000000000000001000000000000000100000000",
                "000000020000000000000003000000000000000100000000000000700200000000000000040000000b00",
                "00000000000005000000000000000800000000000000cccccccccccccccccccccccccccccccccccccccc",
                "cccccccccccccccccccccccc000000000400000000000000040000000b00000000000000050000000000",
                "00000800000000000000cccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccc",
                "010000003412000000000000"
            )
        );
        let read = Frame::decode(&bytes).unwrap();
        assert_eq!(read.encode().unwrap(), bytes);
        let propose = Call::Propose {
            group: GroupId::of_shard(0),
            command: Command {
                request: RequestId::from_number(7),
                operations: vec![Operation::Delete {
                    key: "k".to_owned(),
                    expect: Expect::Present,
                }],
            },
            patience: 250,
            submitted: true,
            since: Revision::from_number(0x1234),
        };
        assert_eq!(
            hex::encode(propose.encode().unwrap()),
            concat!(
                "020000000001000000070000000000000000000000000000000100000000000000010000000100000000",
                "0000006b02000000fa000000013412000000000000"
            )
        );
        let reply = CallReply::NotLeader(Some(3));
        assert_eq!(
            hex::encode(reply.encode().unwrap()),
            "0201000000010300000000000000"
        );
        let close = Call::Close {
            groups: vec![GroupId::META],
            at: Revision::from_number(0x1234),
            patience: 250,
        };
        assert_eq!(
            hex::encode(close.encode().unwrap()),
            "02020000000100000000000000000000003412000000000000fa000000"
        );
        let closed = CallReply::Closed(vec![(GroupId::META, 7)]);
        assert_eq!(
            hex::encode(closed.encode().unwrap()),
            "02030000000100000000000000000000000700000000000000"
        );
    }

    #[test]
    fn the_other_calls_and_replies_are_these_bytes() {
        let group = GroupId::of_shard(0);
        let transfer = Call::Transfer { group, to: 3 };
        let bytes = "0201000000010000000300000000000000";
        assert_eq!(hex::encode(transfer.encode().unwrap()), bytes);
        let read = Call::decode(&hex::decode(bytes).unwrap()).unwrap();
        assert_eq!(format!("{read:?}"), format!("{transfer:?}"));
        let committed = Committed {
            revision: Revision::from_number(0x1234),
            term: 2,
            index: 9,
        };
        let conflict = ProposeError::Conflict {
            key: "k".to_owned(),
            actual: Some(committed.revision),
        };
        let silent = TransferError::Silent { group, to: 3 };
        let replies = [
            (
                CallReply::Proposed(Ok(committed)),
                "020000000000000000341200000000000002000000000000000900000000000000",
            ),
            (
                CallReply::Proposed(Err(conflict)),
                "0200000000010000000000000001000000000000006b013412000000000000",
            ),
            (
                CallReply::Proposed(Err(ProposeError::DiskFull)),
                "02000000000100000007000000",
            ),
            (CallReply::Transferred(Ok(true)), "02020000000000000001"),
            (
                CallReply::Transferred(Err(silent)),
                "02020000000100000003000000010000000300000000000000",
            ),
        ];
        for (reply, bytes) in replies {
            assert_eq!(hex::encode(reply.encode().unwrap()), bytes);
            let read = CallReply::decode(&hex::decode(bytes).unwrap()).unwrap();
            assert_eq!(format!("{read:?}"), format!("{reply:?}"));
        }
    }

    /// A message of the library survives our encoding unchanged.
    #[test]
    fn messages_survive_the_way_through_the_librarys_form() {
        for (_, message) in frame().messages {
            let mut message = message;
            // Appends carry no snapshot.
            message.snapshot = None;
            let back = Message::from_raft(&message.clone().into_raft()).unwrap();
            let bytes = |message| codec::encode(FRAME_VERSION, &message).unwrap();
            assert_eq!(bytes(back), bytes(message));
        }
    }
}

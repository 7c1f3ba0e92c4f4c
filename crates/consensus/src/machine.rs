//! The replicated state of one group: an ordered map, the same on every replica.

mod answers;

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use krake_model::Epoch;
use krake_model::codec::{self, CodecError};
use krake_model::ids::GroupId;
use krake_model::revision::Revision;
use serde::{Deserialize, Serialize};

use self::answers::Answers;
use crate::command::{Command, Committed, Expect, Operation, RequestId};
use crate::planted::{self, Bug};

/// Version of a log entry without [`LogEntry::since`].
const ENTRY_VERSION: u8 = 1;
/// Version of a log entry with [`LogEntry::since`].
const REPEATED_VERSION: u8 = 2;
/// Version of a snapshot's payload.
const SNAPSHOT_VERSION: u8 = 2;
/// The number of answered requests that a group remembers, so that a repeated command applies once
/// and gets the first answer. All replicas must remember the same number.
///
/// At 40,000 commands a second they cover 0.2 s. After the loss of a leader, repeating the commands
/// that were under way takes less. A later repetition gets [`Answer::Forgotten`].
const REMEMBERED_REQUESTS: usize = 8192;

/// The number of requests to remember. Simulated nodes remember fewer, or they would never forget
/// one.
pub(crate) mod memory {
    use std::cell::Cell;

    thread_local! {
        static REQUESTS: Cell<usize> = const { Cell::new(super::REMEMBERED_REQUESTS) };
    }

    /// Sets the number for the machines of this thread. `None` restores the usual one.
    pub(crate) fn limit(requests: Option<usize>) {
        REQUESTS.set(requests.unwrap_or(super::REMEMBERED_REQUESTS));
    }

    pub(super) fn requests() -> usize {
        REQUESTS.get()
    }
}

/// Bytes that the keys and values of one group may have (64 MiB). The rest of
/// [`codec::LARGE_RECORD_BYTES_MAX`] is for the remembered answers in a snapshot.
pub const GROUP_BYTES_MAX: usize = 64 * 1024 * 1024;
/// The same limit for writes of clients. The rest is for records of the federation itself, so that
/// it can still move and delete applications.
pub const SUBMITTED_BYTES_MAX: usize = GROUP_BYTES_MAX - 8 * 1024 * 1024;
/// Bytes that count for each entry beside its key and value.
const ENTRY_OVERHEAD: usize = 64;

/// A value with its history.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The value.
    pub value: Bytes,
    /// Revision of the write that created the key.
    pub created: Revision,
    /// Revision of the last write.
    pub modified: Revision,
    /// Incarnation of the group at the last write. It rises when the group is restored from a
    /// backup.
    pub incarnation: u32,
    /// Raft term of the last write.
    pub term: u64,
    /// Log index of the last write.
    pub index: u64,
}

impl Entry {
    /// The epoch of an assignment: the place of the last write of its record.
    pub const fn epoch(&self) -> Epoch {
        Epoch {
            incarnation: self.incarnation,
            term: self.term,
            index: self.index,
        }
    }
}

/// A change of one key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    /// The key.
    pub key: String,
    /// The new entry. `None` if the key was deleted.
    pub entry: Option<Entry>,
    /// The entry before. `None` if the key did not exist.
    pub previous: Option<Entry>,
}

/// What one command changed in one group. A group's batches come in commit order, and are cheap to
/// clone.
#[derive(Debug, Clone)]
pub struct Batch {
    /// The group.
    pub group: GroupId,
    /// The group's newest stamp after the batch.
    pub revision: Revision,
    /// A snapshot replaced the whole map, so it has to be read again. `changes` is empty then.
    pub reset: bool,
    /// The changed keys. Empty for a command that only checked.
    pub changes: Arc<[Change]>,
}

impl Batch {
    /// Whether a key under `prefix` may have changed.
    pub fn touches(&self, prefix: &str) -> bool {
        self.reset || self.changes.iter().any(|one| one.key.starts_with(prefix))
    }
}

/// The payload of a log entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LogEntry {
    /// The revision that the leader gave when it proposed the command.
    pub(crate) stamp: Revision,
    pub(crate) command: Command,
    /// See `Origin::since`.
    #[serde(skip)]
    pub(crate) since: Option<Revision>,
}

impl LogEntry {
    pub(crate) fn encode(&self) -> Result<Vec<u8>, CodecError> {
        let mut bytes = match self.since {
            None => codec::encode(ENTRY_VERSION, self)?,
            Some(since) => codec::encode(REPEATED_VERSION, &(self, since))?,
        };
        // These bytes stay in memory as long as the value.
        bytes.shrink_to_fit();
        Ok(bytes)
    }

    /// Checks that this program can read the version of an encoded entry.
    pub(crate) fn check_version(bytes: &[u8]) -> Result<(), CodecError> {
        check_version(bytes, REPEATED_VERSION)
    }

    /// Decodes an entry. A value that is nearly all of the record shares its memory. Others are
    /// copied, because they would keep the whole record in memory after a compaction.
    pub(crate) fn decode(bytes: &Bytes) -> Result<Self, CodecError> {
        let (read, since): (LogEntryIn, _) = if bytes.first() == Some(&REPEATED_VERSION) {
            let (read, since) = codec::decode_borrowed(REPEATED_VERSION, bytes)?;
            (read, Some(since))
        } else {
            (codec::decode_borrowed(ENTRY_VERSION, bytes)?, None)
        };
        let value = |value: &[u8]| {
            if value.len() * 6 > bytes.len() * 5 {
                bytes.slice_ref(value)
            } else {
                Bytes::copy_from_slice(value)
            }
        };
        let operation = |read| match read {
            OperationIn::Put {
                key,
                value: read,
                expect,
            } => Operation::Put {
                key: key.to_owned(),
                value: value(read),
                expect,
            },
            OperationIn::Delete { key, expect } => Operation::Delete {
                key: key.to_owned(),
                expect,
            },
            OperationIn::Check { key, expect } => Operation::Check {
                key: key.to_owned(),
                expect,
            },
        };
        Ok(Self {
            stamp: read.stamp,
            command: Command {
                request: read.command.request,
                operations: read.command.operations.into_iter().map(operation).collect(),
            },
            since,
        })
    }
}

/// A [`LogEntry`] that borrows from its record.
#[derive(Deserialize)]
struct LogEntryIn<'a> {
    stamp: Revision,
    #[serde(borrow)]
    command: CommandIn<'a>,
}

/// A [`Command`] that borrows from its record.
#[derive(Deserialize)]
struct CommandIn<'a> {
    request: RequestId,
    #[serde(borrow)]
    operations: Vec<OperationIn<'a>>,
}

/// An [`Operation`] that borrows from its record.
#[derive(Deserialize)]
enum OperationIn<'a> {
    Put {
        key: &'a str,
        value: &'a [u8],
        expect: Expect,
    },
    Delete {
        key: &'a str,
        expect: Expect,
    },
    Check {
        key: &'a str,
        expect: Expect,
    },
}

/// The answer to a request, as all replicas remember it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Answer {
    Committed(Committed),
    Conflict {
        key: String,
        actual: Option<Revision>,
    },
    Full,
    /// The group does not remember whether the request took effect. This answer itself is not
    /// remembered.
    Forgotten,
}

/// The state of a group: the map, and the answers to the last requests.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Machine {
    pub(crate) applied: u64,
    pub(crate) last_stamp: Revision,
    bytes: u64,
    entries: BTreeMap<String, Entry>,
    answers: Answers,
    incarnation: u32,
}

/// Version 1 of [`Entry`], without incarnations.
#[derive(Debug, Deserialize)]
struct Entry1 {
    value: Bytes,
    created: Revision,
    modified: Revision,
    term: u64,
    index: u64,
}

/// Version 1 of [`Machine`].
#[derive(Debug, Deserialize)]
struct Machine1 {
    applied: u64,
    last_stamp: Revision,
    bytes: u64,
    entries: BTreeMap<String, Entry1>,
    answers: Answers,
}

impl From<Machine1> for Machine {
    fn from(old: Machine1) -> Self {
        let entry = |old: Entry1| Entry {
            value: old.value,
            created: old.created,
            modified: old.modified,
            incarnation: 0,
            term: old.term,
            index: old.index,
        };
        let entries = old.entries.into_iter();
        Self {
            applied: old.applied,
            last_stamp: old.last_stamp,
            bytes: old.bytes,
            entries: entries.map(|(key, old)| (key, entry(old))).collect(),
            answers: old.answers,
            incarnation: 0,
        }
    }
}

impl Machine {
    pub(crate) const fn incarnation(&self) -> u32 {
        self.incarnation
    }

    /// Turns the state into the beginning of a new history. Its epochs are above those of all
    /// earlier incarnations.
    pub(crate) fn begin_again(&mut self, incarnation: u32) {
        self.incarnation = incarnation;
        for entry in self.entries.values_mut() {
            entry.incarnation = incarnation;
        }
    }

    pub(crate) fn get(&self, key: &str) -> Option<&Entry> {
        self.entries.get(key)
    }

    /// The entries whose key starts with `prefix` and comes after `after`, in key order.
    pub(crate) fn range(
        &self,
        prefix: &str,
        after: Option<&str>,
    ) -> impl Iterator<Item = (&String, &Entry)> {
        let first = match after.filter(|after| *after >= prefix) {
            Some(after) => Bound::Excluded(after),
            None => Bound::Included(prefix),
        };
        self.entries
            .range::<str, _>((first, Bound::Unbounded))
            .take_while(move |(key, _)| key.starts_with(prefix))
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(crate) const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The answer to a request that was proposed before, if there is one.
    pub(crate) fn answer(&self, request: RequestId, since: Option<Revision>) -> Option<Answer> {
        if planted::has(Bug::RequestAppliedTwice) {
            return None;
        }
        let known = self.answers.get(request).cloned();
        known.or_else(|| {
            let forgotten = since.is_some_and(|since| self.may_have_forgotten(since));
            forgotten.then_some(Answer::Forgotten)
        })
    }

    fn may_have_forgotten(&self, since: Revision) -> bool {
        !planted::has(Bug::ForgottenRequestApplied)
            && self.answers.may_have_forgotten(since, self.last_stamp)
    }

    /// Term and index of the last entry that changed something, if that is still known, and
    /// otherwise (0, 0).
    pub(crate) fn last_command(&self) -> (u64, u64) {
        let committed = self.answers.last_committed();
        let committed = committed.map(|committed| (committed.term, committed.index));
        let written = self.entries.values().map(|entry| (entry.term, entry.index));
        written.chain(committed).max().unwrap_or_default()
    }

    /// Skips an entry without a command: one of a new leader, or a membership change.
    pub(crate) const fn skip(&mut self, index: u64) {
        self.applied = index;
    }

    /// Applies a command, or returns the first answer if it was applied before.
    pub(crate) fn apply(
        &mut self,
        term: u64,
        index: u64,
        entry: LogEntry,
    ) -> (Answer, Vec<Change>) {
        self.applied = index;
        let LogEntry {
            stamp,
            command,
            since,
        } = entry;
        if let Some(answer) = self.answer(command.request, since) {
            return (answer, Vec::new());
        }
        // A new leader may give the same revision twice, before it has applied the last entries of
        // the old one.
        let revision = if stamp > self.last_stamp || planted::has(Bug::StampsStartAnew) {
            stamp
        } else {
            Revision::next(self.last_stamp, stamp.timestamp(), stamp.group_number())
        };
        let (answer, changes) = match self.check(&command) {
            Err(answer) => (answer, Vec::new()),
            Ok(()) => {
                self.last_stamp = revision;
                let committed = Committed {
                    revision,
                    term,
                    index,
                };
                let changes = command
                    .operations
                    .into_iter()
                    .filter_map(|operation| self.perform(operation, committed))
                    .collect();
                (Answer::Committed(committed), changes)
            }
        };
        self.answers.push(command.request, answer.clone());
        (answer, changes)
    }

    /// Whether a command keeps the group within `limit` bytes, or does not make it larger.
    /// `under_way` is the bytes of entries that will be applied before it.
    pub(crate) fn has_room(&self, command: &Command, under_way: usize, limit: usize) -> bool {
        let put = |operation: &Operation| match operation {
            Operation::Put { key, value, .. } => cost(key, value),
            Operation::Delete { .. } | Operation::Check { .. } => 0,
        };
        let new: u64 = command.operations.iter().map(put).sum();
        let room = (limit as u64).saturating_sub(self.bytes + under_way as u64);
        if new <= room {
            return true;
        }
        let replaced = command.operations.iter().map(|operation| match operation {
            Operation::Put { key, .. } | Operation::Delete { key, .. } => {
                let entry = self.entries.get(key);
                entry.map_or(0, |entry| cost(key, &entry.value))
            }
            Operation::Check { .. } => 0,
        });
        let growth = new.saturating_sub(replaced.sum());
        growth == 0 || growth <= room
    }

    fn check(&self, command: &Command) -> Result<(), Answer> {
        for operation in &command.operations {
            let key = operation.key();
            let actual = self.entries.get(key);
            let holds = match operation.expect() {
                Expect::Any => true,
                Expect::Absent => actual.is_none(),
                Expect::Present => actual.is_some(),
                Expect::Revision(revision) => {
                    actual.is_some_and(|entry| entry.modified == revision)
                }
            };
            if !holds && !planted::has(Bug::ConditionIgnored) {
                return Err(Answer::Conflict {
                    key: key.to_owned(),
                    actual: actual.map(|entry| entry.modified),
                });
            }
        }
        if self.has_room(command, 0, GROUP_BYTES_MAX) {
            Ok(())
        } else {
            Err(Answer::Full)
        }
    }

    fn perform(&mut self, operation: Operation, at: Committed) -> Option<Change> {
        match operation {
            Operation::Check { .. } => None,
            Operation::Put { key, value, .. } => {
                let mut entry = Entry {
                    created: at.revision,
                    modified: at.revision,
                    incarnation: self.incarnation,
                    term: at.term,
                    index: at.index,
                    value,
                };
                self.bytes += cost(&key, &entry.value);
                let previous = if let Some(known) = self.entries.get_mut(&key) {
                    self.bytes -= cost(&key, &known.value);
                    entry.created = known.created;
                    Some(std::mem::replace(known, entry.clone()))
                } else {
                    self.entries.insert(key.clone(), entry.clone());
                    None
                };
                Some(Change {
                    key,
                    entry: Some(entry),
                    previous,
                })
            }
            Operation::Delete { key, .. } => {
                let previous = self.entries.remove(&key)?;
                self.bytes -= cost(&key, &previous.value);
                Some(Change {
                    key,
                    entry: None,
                    previous: Some(previous),
                })
            }
        }
    }

    /// Encodes the state for a snapshot.
    pub(crate) fn encode(&self) -> Result<Vec<u8>, CodecError> {
        if planted::has(Bug::SnapshotForgetsRequests) {
            let mut forgetful = self.clone();
            forgetful.answers = Answers::default();
            return codec::encode_large(SNAPSHOT_VERSION, &forgetful);
        }
        codec::encode_large(SNAPSHOT_VERSION, self)
    }

    /// Checks that this program can read the version of a snapshot.
    pub(crate) fn check_version(bytes: &[u8]) -> Result<(), CodecError> {
        check_version(bytes, SNAPSHOT_VERSION)
    }

    /// Decodes the state of a snapshot. An empty record is the empty map.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        match bytes.first() {
            None => Ok(Self::default()),
            Some(1) => codec::decode_large::<Machine1>(1, bytes).map(Self::from),
            Some(_) => codec::decode_large(SNAPSHOT_VERSION, bytes),
        }
    }
}

/// Checks the version of a record. All versions up to `supported` can be read.
fn check_version(bytes: &[u8], supported: u8) -> Result<(), CodecError> {
    match bytes.first() {
        Some(&found) if !(1..=supported).contains(&found) => {
            Err(CodecError::Version { found, supported })
        }
        _ => Ok(()),
    }
}

const fn cost(key: &str, value: &Bytes) -> u64 {
    (key.len() + value.len() + ENTRY_OVERHEAD) as u64
}

#[cfg(test)]
mod tests {
    use krake_model::time::Timestamp;

    use super::*;

    fn put(key: &str, value: &'static str, expect: Expect) -> Operation {
        Operation::Put {
            key: key.to_owned(),
            value: Bytes::from_static(value.as_bytes()),
            expect,
        }
    }

    fn entry(request: u128, stamp: u64, operations: Vec<Operation>) -> LogEntry {
        LogEntry {
            stamp: Revision::next(
                Revision::NONE,
                Timestamp::from_millis(1_764_000_000_000 + stamp as i64),
                3,
            ),
            command: Command {
                request: RequestId::from_number(request),
                operations,
            },
            since: None,
        }
    }

    #[test]
    fn a_command_applies_as_a_whole_or_not_at_all() {
        let mut machine = Machine::default();
        machine.apply(1, 1, entry(1, 1, vec![put("a", "1", Expect::Absent)]));
        let before = machine.clone();
        let (answer, changes) = machine.apply(
            1,
            2,
            entry(
                2,
                2,
                vec![put("b", "1", Expect::Absent), put("a", "2", Expect::Absent)],
            ),
        );
        assert!(matches!(answer, Answer::Conflict { key, .. } if key == "a"));
        assert!(changes.is_empty());
        assert_eq!(machine.entries, before.entries);
    }

    #[test]
    fn a_repeated_request_applies_once_and_gets_the_first_answer() {
        let mut machine = Machine::default();
        let (first, _) = machine.apply(1, 1, entry(9, 1, vec![put("a", "1", Expect::Absent)]));
        let (second, changes) =
            machine.apply(2, 2, entry(9, 5, vec![put("a", "1", Expect::Absent)]));
        assert_eq!(first, second);
        assert!(changes.is_empty());
    }

    #[test]
    fn a_repeated_request_that_may_be_forgotten_is_not_applied() {
        memory::limit(Some(2));
        let mut machine = Machine::default();
        for index in 1..=4 {
            let put = put("a", "1", Expect::Any);
            machine.apply(1, index, entry(u128::from(index), index, vec![put]));
        }
        let before = machine.clone();
        let repeated = |request, since| LogEntry {
            since: Some(since),
            ..entry(request, 9, vec![put("a", "2", Expect::Any)])
        };
        let (answer, changes) = machine.apply(2, 5, repeated(1, Revision::NONE));
        assert_eq!((answer, changes.len()), (Answer::Forgotten, 0));
        assert_eq!(machine.entries, before.entries);
        // All forgotten answers are older than the request.
        let (answer, _) = machine.apply(2, 6, repeated(7, before.last_stamp));
        assert!(matches!(answer, Answer::Committed(_)), "{answer:?}");
        memory::limit(None);
    }

    #[test]
    fn an_entry_of_a_repeated_command_says_since_when() {
        let first = entry(1, 1, vec![put("a", "1", Expect::Any)]);
        let repeated = LogEntry {
            since: Some(Revision::from_number(0x1234)),
            ..first.clone()
        };
        let (mut wanted, bytes) = (first.encode().unwrap(), repeated.encode().unwrap());
        wanted[0] = 2;
        wanted.extend_from_slice(&[0x34, 0x12, 0, 0, 0, 0, 0, 0]);
        assert_eq!(bytes, wanted);
        assert_eq!(LogEntry::decode(&bytes.into()).unwrap(), repeated);
    }

    #[test]
    fn revisions_rise_even_when_a_leader_stamps_low() {
        let mut machine = Machine::default();
        machine.apply(1, 1, entry(1, 100, vec![put("a", "1", Expect::Any)]));
        let (answer, _) = machine.apply(2, 2, entry(2, 50, vec![put("a", "2", Expect::Any)]));
        let Answer::Committed(committed) = answer else {
            panic!("{answer:?}")
        };
        assert_eq!(machine.get("a").unwrap().modified, committed.revision);
        assert!(committed.revision > machine.get("a").unwrap().created);
    }

    #[test]
    fn a_snapshot_restores_the_same_machine() {
        let mut machine = Machine::default();
        for index in 1..50 {
            machine.apply(
                1,
                index,
                entry(u128::from(index), index, vec![put("k", "v", Expect::Any)]),
            );
        }
        let restored = Machine::decode(&machine.encode().unwrap()).unwrap();
        assert_eq!(restored, machine);
    }

    /// This format is never changed: the revision and the command.
    #[test]
    fn version_1_of_a_log_entry_is_these_bytes() {
        let stamp = Revision::from_number(0x1234);
        let (key, value) = (|| "key".to_owned(), Bytes::from_static(b"value"));
        let operations = vec![
            Operation::Put {
                key: key(),
                value,
                expect: Expect::Absent,
            },
            Operation::Delete {
                key: key(),
                expect: Expect::Present,
            },
            Operation::Check {
                key: key(),
                expect: Expect::Revision(Revision::from_number(5)),
            },
        ];
        let command = Command {
            request: RequestId::from_number(7),
            operations,
        };
        let version_1 = concat!(
            "013412000000000000070000000000000000000000000000000300000000000000000000000300000000",
            "0000006b6579050000000000000076616c7565010000000100000003000000000000006b657902000000",
            "0200000003000000000000006b6579030000000500000000000000"
        );
        let written = codec::encode(1, &(stamp, &command)).unwrap();
        assert_eq!(hex::encode(&written), version_1);
        let read = LogEntry::decode(&written.into()).unwrap();
        assert_eq!((read.stamp, read.command), (stamp, command));
    }

    #[test]
    fn a_snapshot_is_these_bytes_and_the_version_before_is_read() {
        let mut machine = Machine::default();
        machine.apply(1, 1, entry(1, 1, vec![put("a", "1", Expect::Any)]));
        machine.begin_again(5);
        let version_2 = concat!(
            "020100000000000000030040007d117d0342000000000000000100000000000000010000000000000061",
            "010000000000000031030040007d117d03030040007d117d030500000001000000000000000100000000",
            "00000001000000000000000100000000000000000000000000000000000000030040007d117d03010000",
            "0000000000010000000000000001000000000000000100000000000000000000000000000005000000"
        );
        assert_eq!(hex::encode(machine.encode().unwrap()), version_2);
        let version_1 = concat!(
            "010100000000000000030040007d117d0342000000000000000100000000000000010000000000000061",
            "010000000000000031030040007d117d03030040007d117d030100000000000000010000000000000001",
            "000000000000000100000000000000000000000000000000000000030040007d117d0301000000000000",
            "000100000000000000010000000000000001000000000000000000000000000000"
        );
        machine.begin_again(0);
        let read = Machine::decode(&hex::decode(version_1).unwrap()).unwrap();
        assert_eq!(read, machine);
    }

    #[test]
    fn a_log_entry_is_read_as_it_was_written_and_a_large_value_is_not_copied() {
        let key = || "key".to_owned();
        let (large, small) = (Bytes::from(vec![7; 1000]), Bytes::from(vec![8; 10]));
        let operations = vec![
            Operation::Put {
                key: key(),
                value: large,
                expect: Expect::Revision(Revision::NONE),
            },
            Operation::Put {
                key: key(),
                value: small,
                expect: Expect::Absent,
            },
            Operation::Delete {
                key: key(),
                expect: Expect::Present,
            },
            Operation::Check {
                key: key(),
                expect: Expect::Any,
            },
        ];
        let written = entry(1, 1, operations);
        let record = Bytes::from(written.encode().unwrap());
        let read = LogEntry::decode(&record).unwrap();
        assert_eq!(read, written);
        let inside = |operation: &Operation| match operation {
            Operation::Put { value, .. } => record.as_ptr_range().contains(&value.as_ptr()),
            _ => false,
        };
        let inside: Vec<bool> = read.command.operations.iter().map(inside).collect();
        assert_eq!(inside, [true, false, false, false]);
        assert!(LogEntry::decode(&record.slice(..record.len() - 1)).is_err());
    }

    #[test]
    fn a_full_group_refuses_growth_but_not_deletion() {
        let mut machine = Machine::default();
        let big = Bytes::from(vec![0; 2_000_000]);
        let mut full = false;
        for index in 1..40_u64 {
            let (answer, _) = machine.apply(
                1,
                index,
                entry(
                    u128::from(index),
                    index,
                    vec![Operation::Put {
                        key: format!("k{index}"),
                        value: big.clone(),
                        expect: Expect::Any,
                    }],
                ),
            );
            full |= answer == Answer::Full;
        }
        assert!(full);
        assert!(machine.bytes() <= GROUP_BYTES_MAX as u64);
        // Writes of clients leave some room. They may always replace a value by one that is not
        // larger.
        let put = |key: &str, bytes: usize| {
            let value = Bytes::from(vec![0; bytes]);
            let (key, expect) = (key.to_owned(), Expect::Any);
            Command::new(vec![Operation::Put { key, value, expect }])
        };
        assert!(machine.has_room(&put("new", 1000), 0, GROUP_BYTES_MAX));
        let submitted = SUBMITTED_BYTES_MAX;
        assert!(!machine.has_room(&put("new", 1000), 0, submitted));
        assert!(!machine.has_room(&put("k1", 2_000_001), 0, submitted));
        assert!(machine.has_room(&put("k1", 2_000_000), 0, submitted));
        let room = submitted - 10_000;
        assert!(Machine::default().has_room(&put("new", 1000), room, submitted));
        assert!(!Machine::default().has_room(&put("new", 10_000), room, submitted));
        let encoded = machine.encode().unwrap();
        assert_eq!(Machine::decode(&encoded).unwrap(), machine);
        let (answer, changes) = machine.apply(
            1,
            41,
            entry(
                41,
                41,
                vec![Operation::Delete {
                    key: "k1".to_owned(),
                    expect: Expect::Present,
                }],
            ),
        );
        assert!(matches!(answer, Answer::Committed(_)));
        assert_eq!(changes.len(), 1);
    }
}

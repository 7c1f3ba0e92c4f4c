//! Backups: the whole catalog in one file. It is needed when a majority of a group's voters is
//! permanently lost.
//!
//! The file is a row of frames, like those of the log (`frame.rs`), with sequences from 1: a
//! [`Piece::Header`], a [`Piece::Group`] for each group, and a [`Piece::End`]. Each group is as of
//! one index, independent of the others.

use std::collections::BTreeMap;
use std::path::Path;

use bytes::Bytes;
use krake_model::codec::{self, CodecError};
use krake_model::ids::{FederationId, GroupId};
use krake_model::revision::Revision;
use krake_model::time::Timestamp;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::disk::{Change, Disk, DiskError, Write, create};
use crate::frame::{self, Found};
use crate::log::{GroupLog, HardState};
use crate::machine::{Entry, LogEntry, Machine};
use crate::wal::Owner;
use crate::wire::{Configuration, Snapshot};

const VERSION: u8 = 1;

#[derive(Debug, Serialize, Deserialize)]
enum Piece {
    Header {
        federation: FederationId,
        taken_at: Timestamp,
    },
    Group {
        group: GroupId,
        /// The Raft term at that time.
        term: u64,
        /// The encoded [`Machine`].
        state: Bytes,
    },
    /// The last piece, with the number of groups before it.
    End { groups: u64 },
}

/// Why a backup cannot be read, written or restored.
#[derive(Debug, Error)]
pub enum BackupError {
    /// The file is no backup, or has a newer version.
    #[error("this is not a backup that this binary can read: {0}")]
    Format(String),
    /// The file is damaged.
    #[error("the backup is damaged at byte {offset}")]
    Damaged {
        /// The position of the damage.
        offset: usize,
    },
    /// The file ends too early.
    #[error("the backup is cut off after {groups} groups: copy it again, whole")]
    CutOff {
        /// The number of groups that are there.
        groups: usize,
    },
    /// A group is there twice.
    #[error("the backup has group {group} twice")]
    Twice {
        /// The group.
        group: GroupId,
    },
    /// A group cannot be read or written.
    #[error("group {group} of the backup: {source}")]
    Group {
        /// The group.
        group: GroupId,
        /// The reason.
        source: CodecError,
    },
    /// The new files cannot be written.
    #[error(transparent)]
    Disk(#[from] DiskError),
}

/// The state of one group at one moment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct GroupState {
    pub(crate) term: u64,
    pub(crate) machine: Machine,
}

impl GroupState {
    /// Of two states, the one with the higher value has everything that was committed and the other
    /// one has. It compares the last entries, as an election does (Ongaro and Ousterhout 2014,
    /// §5.4.1), but only those with a command.
    fn recency(&self) -> impl Ord + use<> {
        let machine = &self.machine;
        (
            machine.incarnation(),
            machine.last_command(),
            machine.applied,
        )
    }
}

/// Writes a backup piece by piece. The file consists of all returned bytes, in order.
#[derive(Debug, Default)]
pub struct BackupWriter {
    pieces: u64,
    groups: u64,
}

impl BackupWriter {
    fn piece(&mut self, piece: &Piece) -> Result<Bytes, CodecError> {
        self.pieces += 1;
        let payload = codec::encode_large(VERSION, piece)?;
        Ok(frame::write(self.pieces, &payload).into())
    }

    /// Begins a backup, and returns the first bytes.
    ///
    /// # Errors
    /// If it cannot be encoded.
    pub fn begin(
        &mut self,
        federation: FederationId,
        taken_at: Timestamp,
    ) -> Result<Bytes, CodecError> {
        self.piece(&Piece::Header {
            federation,
            taken_at,
        })
    }

    /// Adds a group. `state` comes from [`crate::Host::group_backup`].
    ///
    /// # Errors
    /// If it is too large for a record.
    pub fn group(&mut self, group: GroupId, state: (u64, Bytes)) -> Result<Bytes, CodecError> {
        self.groups += 1;
        let (term, state) = state;
        self.piece(&Piece::Group { group, term, state })
    }

    /// Ends the backup. Without the end it counts as cut off.
    ///
    /// # Errors
    /// If it cannot be encoded.
    pub fn end(&mut self) -> Result<Bytes, CodecError> {
        let groups = self.groups;
        self.piece(&Piece::End { groups })
    }
}

/// A complete backup in memory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Backup {
    /// The federation.
    pub federation: FederationId,
    /// The time of the backup, by the clock of the node that made it.
    pub taken_at: Timestamp,
    groups: BTreeMap<GroupId, GroupState>,
}

impl Backup {
    /// Reads a backup from the bytes of its file.
    ///
    /// # Errors
    /// See [`BackupError`].
    pub fn read(bytes: &[u8]) -> Result<Self, BackupError> {
        let mut header = None;
        let mut groups = BTreeMap::new();
        let (mut offset, mut sequence) = (0, 1);
        loop {
            let payload = match frame::read(bytes, offset, sequence, frame::SECTOR) {
                Found::Frame { payload, next, .. } => {
                    let found = payload;
                    (offset, sequence) = (next, sequence + 1);
                    found
                }
                Found::End | Found::Torn if header.is_some() => {
                    let groups = groups.len();
                    return Err(BackupError::CutOff { groups });
                }
                _ if header.is_none() => {
                    let text = "it has no header".to_owned();
                    return Err(BackupError::Format(text));
                }
                _ => return Err(BackupError::Damaged { offset }),
            };
            let piece: Piece = codec::decode_large(VERSION, payload)
                .map_err(|error| BackupError::Format(error.to_string()))?;
            match (piece, &header) {
                (
                    Piece::Header {
                        federation,
                        taken_at,
                    },
                    None,
                ) => header = Some((federation, taken_at)),
                (Piece::Group { group, term, state }, Some(_)) => {
                    let machine = Machine::decode(&state)
                        .map_err(|source| BackupError::Group { group, source })?;
                    if groups.insert(group, GroupState { term, machine }).is_some() {
                        return Err(BackupError::Twice { group });
                    }
                }
                (Piece::End { groups: count }, Some((federation, taken_at))) => {
                    if count != groups.len() as u64 {
                        let groups = groups.len();
                        return Err(BackupError::CutOff { groups });
                    }
                    if offset != bytes.len() {
                        return Err(BackupError::Damaged { offset });
                    }
                    return Ok(Self {
                        federation: *federation,
                        taken_at: *taken_at,
                        groups,
                    });
                }
                _ => {
                    return Err(BackupError::Format(
                        "its parts are in the wrong order".to_owned(),
                    ));
                }
            }
        }
    }

    /// Makes a backup of the files of a stopped node. It includes the last entries of the log,
    /// which may or may not be committed: to restore an uncommitted write is better than to lose a
    /// committed one.
    ///
    /// # Errors
    /// The same as for a start of the node.
    pub fn of_files(path: &Path, owner: Owner, taken_at: Timestamp) -> Result<Self, BackupError> {
        let (_, logs) = Disk::open(path, owner)?;
        let mut groups = BTreeMap::new();
        for (group, log) in logs {
            let state = replayed(&log).map_err(|source| BackupError::Group { group, source })?;
            // A replica without any data does not know whether its group is empty.
            if state.machine.applied > 0 {
                groups.insert(group, state);
            }
        }
        Ok(Self {
            federation: owner.federation,
            taken_at,
            groups,
        })
    }

    /// Takes each group that is newer in another backup of the same federation. With the backups of
    /// a majority of a group's voters, no acknowledged write is missing.
    pub fn merge(&mut self, other: Self) {
        self.taken_at = self.taken_at.max(other.taken_at);
        for (group, state) in other.groups {
            let known = self.groups.get(&group);
            if known.is_none_or(|known| known.recency() < state.recency()) {
                self.groups.insert(group, state);
            }
        }
    }

    /// Encodes the backup for a file.
    ///
    /// # Errors
    /// If a group is too large for a record.
    pub fn write(&self) -> Result<Vec<u8>, BackupError> {
        let mut writer = BackupWriter::default();
        let other = |error: CodecError| BackupError::Format(error.to_string());
        let begin = writer.begin(self.federation, self.taken_at);
        let mut bytes = begin.map_err(other)?.to_vec();
        for (group, state) in &self.groups {
            let of_group = |source| BackupError::Group {
                group: *group,
                source,
            };
            let encoded = state.machine.encode().map_err(of_group)?;
            let piece = writer.group(*group, (state.term, encoded.into()));
            bytes.extend_from_slice(&piece.map_err(of_group)?);
        }
        bytes.extend_from_slice(&writer.end().map_err(other)?);
        Ok(bytes)
    }

    /// The groups in the backup.
    pub fn groups(&self) -> impl Iterator<Item = GroupId> + '_ {
        self.groups.keys().copied()
    }

    /// Reads one key.
    pub fn get(&self, group: GroupId, key: &str) -> Option<&Entry> {
        self.groups.get(&group)?.machine.get(key)
    }

    /// Reads all keys with a prefix.
    pub fn list(&self, group: GroupId, prefix: &str) -> Vec<(&String, &Entry)> {
        let state = self.groups.get(&group);
        state.map_or_else(Vec::new, |state| {
            state.machine.range(prefix, None).collect()
        })
    }

    /// The number of keys in all groups.
    pub fn len(&self) -> usize {
        self.groups.values().map(|state| state.machine.len()).sum()
    }

    /// Whether no group has a key.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The newest revision of all groups.
    pub fn revision(&self) -> Revision {
        let revisions = self.groups().map(|group| self.revision_of(group));
        revisions.max().unwrap_or(Revision::NONE)
    }

    /// The newest revision of a group.
    pub fn revision_of(&self, group: GroupId) -> Revision {
        let state = self.groups.get(&group);
        state.map_or(Revision::NONE, |state| state.machine.last_stamp)
    }

    /// The incarnation for a restore at this time. It is above all earlier ones, even if a backup
    /// is restored twice or the clock is behind, as far as that is known.
    fn next_incarnation(&self, seen: u32, now: Timestamp) -> u32 {
        let groups = self.groups.values();
        let last = groups.map(|state| state.machine.incarnation()).max();
        let seconds = now.max(self.taken_at).as_millis() / 1000;
        let least = last.unwrap_or(0).max(seen).saturating_add(1);
        u32::try_from(seconds).unwrap_or(0).max(least)
    }

    /// Restores the backup as a new catalog in the directory `path`, which must not exist or be
    /// empty. All groups have `replica` as their only voter.
    ///
    /// Returns the new incarnation. It is above the one of the backup and the highest one that was
    /// `seen` elsewhere, so epochs rise. Revisions continue from `now`. A client with a revision
    /// from after the backup has seen writes that are lost, so it has to list again.
    ///
    /// # Errors
    /// [`DiskError::Present`], or if the files cannot be written.
    pub fn restore(
        mut self,
        path: &Path,
        owner: Owner,
        replica: u64,
        seen: u32,
        now: Timestamp,
    ) -> Result<u32, BackupError> {
        let incarnation = self.next_incarnation(seen, now);
        create(path, owner)?;
        let (mut disk, _) = Disk::open(path, owner)?;
        for (group, state) in &mut self.groups {
            let (term, index) = (state.term.max(1), state.machine.applied.max(1));
            state.machine.applied = index;
            state.machine.begin_again(incarnation);
            state.machine.last_stamp =
                Revision::next(state.machine.last_stamp, now, group.number());
            let data = state.machine.encode();
            let data = data.map_err(|source| BackupError::Group {
                group: *group,
                source,
            })?;
            disk.write(vec![Write {
                change: Change {
                    group: *group,
                    truncate_from: None,
                    entries: Vec::new(),
                    hard_state: HardState {
                        term,
                        vote: 0,
                        commit: index,
                    },
                    start: (index, term),
                },
                snapshot: Some(Snapshot {
                    index,
                    term,
                    configuration: Configuration {
                        voters: vec![replica],
                        learners: Vec::new(),
                    },
                    data: data.into(),
                }),
            }])?;
        }
        Ok(incarnation)
    }
}

/// The state of a group with its whole log applied.
fn replayed(log: &GroupLog) -> Result<GroupState, CodecError> {
    let snapshot = log.snapshot.as_ref();
    let mut machine = Machine::decode(&snapshot.map_or_else(Bytes::new, |s| s.data.clone()))?;
    machine.applied = log.snapshot_index();
    for entry in log.run(log.snapshot_index() + 1..=log.last()) {
        let normal = entry.get_entry_type() == raft::eraftpb::EntryType::EntryNormal;
        match LogEntry::decode(&entry.data) {
            Ok(decoded) if normal => {
                machine.apply(entry.term, entry.index, decoded);
            }
            // A replica does the same, see `Group::apply`.
            _ => machine.skip(entry.index),
        }
    }
    let term = log.hard_state.term;
    Ok(GroupState { term, machine })
}

#[cfg(test)]
mod tests {
    use krake_model::ids::NodeId;

    use super::*;
    use crate::command::{Command, Expect, Operation, RequestId};

    fn machine(incarnation: u32) -> Machine {
        let mut machine = Machine::default();
        for index in 1..4 {
            let stamp = Timestamp::from_millis(1_764_000_000_000 + index);
            let command = Command {
                request: RequestId::from_number(index as u128),
                operations: vec![Operation::Put {
                    key: format!("key-{index}"),
                    value: Bytes::from_static(b"value"),
                    expect: Expect::Absent,
                }],
            };
            let stamp = Revision::next(Revision::NONE, stamp, 1);
            machine.apply(
                7,
                index as u64,
                LogEntry {
                    stamp,
                    command,
                    since: None,
                },
            );
        }
        machine.begin_again(incarnation);
        machine
    }

    fn backup() -> Backup {
        let state = GroupState {
            term: 9,
            machine: machine(3),
        };
        Backup {
            federation: FederationId::from_bytes([1; 32]),
            taken_at: Timestamp::from_millis(1_764_000_000_000),
            groups: BTreeMap::from([
                (GroupId::META, state.clone()),
                (GroupId::of_shard(0), state),
            ]),
        }
    }

    #[test]
    fn what_is_written_is_read_and_every_damage_is_seen() {
        let bytes = backup().write().unwrap();
        assert_eq!(Backup::read(&bytes).unwrap(), backup());
        for length in 0..bytes.len() {
            assert!(Backup::read(&bytes[..length]).is_err(), "{length} bytes");
        }
        for place in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[place] ^= 0x10;
            assert!(Backup::read(&damaged).is_err(), "byte {place}");
        }
        let longer = [&bytes[..], &[0]].concat();
        assert!(matches!(
            Backup::read(&longer),
            Err(BackupError::Damaged { offset }) if offset == bytes.len()
        ));
    }

    #[test]
    fn of_several_backups_each_group_is_taken_from_the_one_that_has_its_last_entry() {
        let state = |incarnation: u32, term: u64, index: u64| {
            let mut machine = machine(incarnation);
            let operation = Operation::Delete {
                key: "key-1".to_owned(),
                expect: Expect::Any,
            };
            let entry = LogEntry {
                stamp: Revision::NONE,
                command: Command::new(vec![operation]),
                since: None,
            };
            machine.apply(term, index, entry);
            // The term of a candidate says nothing about its log.
            GroupState {
                term: 20 - term,
                machine,
            }
        };
        let newer = [
            (state(3, 9, 7), state(3, 9, 8)),
            // A longer log that was never committed.
            (state(3, 8, 9), state(3, 9, 7)),
            (state(3, 9, 9), state(4, 1, 1)),
        ];
        let shards = (0..).map(GroupId::of_shard);
        for (shard, (old, new)) in shards.zip(newer) {
            let with = |meta: &GroupState, state: &GroupState| Backup {
                groups: BTreeMap::from([(GroupId::META, meta.clone()), (shard, state.clone())]),
                ..backup()
            };
            let expected = with(&new, &new);
            for (mut one, other) in [
                (with(&old, &new), with(&new, &old)),
                (with(&new, &old), with(&old, &new)),
            ] {
                one.merge(other);
                assert_eq!(one, expected);
            }
        }
    }

    #[test]
    fn a_backup_always_has_these_bytes() {
        let state = GroupState {
            term: 9,
            machine: Machine::default(),
        };
        let backup = Backup {
            groups: BTreeMap::from([(GroupId::of_shard(0), state)]),
            ..backup()
        };
        let bytes = concat!(
            "2d000000e71ce131010000000000000070a1118d4b524b46010000000001010101010101010101010101",
            "0101010101010101010101010101010101010100e897b69a0100000000004b524b4652414d454e000000",
            "fca5a2e002000000000000005f83e8e44b524b4601010000000100000009000000000000003500000000",
            "000000020000000000000000000000000000000000000000000000000000000000000000000000000000",
            "000000000000000000000000000000004b524b4652414d450d00000062c0f56b03000000000000000601",
            "73f24b524b46010200000001000000000000000000004b524b4652414d45"
        );
        assert_eq!(hex::encode(backup.write().unwrap()), bytes);
        let read = Backup::read(&hex::decode(bytes).unwrap());
        assert_eq!(read.unwrap(), backup);
    }

    #[test]
    fn a_restored_catalog_continues_above_every_epoch_of_the_old_one() {
        let scratch = tempfile::tempdir().unwrap();
        let path = scratch.path().join("catalog");
        let owner = Owner {
            federation: FederationId::from_bytes([1; 32]),
            node: NodeId::from_bytes([2; 32]),
        };
        let now = Timestamp::from_millis(1_000);
        let backup = || Backup {
            taken_at: now,
            ..backup()
        };
        assert_eq!(backup().next_incarnation(7, now), 8, "sites have obeyed it");
        let incarnation = backup().restore(&path, owner, 5, 0, now).unwrap();
        assert_eq!(incarnation, 4, "clocks may be wrong");
        let again = Backup::of_files(&path, owner, now).unwrap();
        for group in again.groups() {
            let state = &again.groups[&group];
            assert_eq!((state.term, state.machine.applied), (9, 3));
            let mut wanted = machine(4);
            assert!(state.machine.last_stamp > wanted.last_stamp);
            wanted.last_stamp = state.machine.last_stamp;
            assert_eq!(state.machine, wanted);
            let entry = again.get(group, "key-2").unwrap();
            assert_eq!((entry.incarnation, entry.term), (4, 7));
        }
        let refused = backup().restore(&path, owner, 5, 0, now).unwrap_err();
        assert!(matches!(refused, BackupError::Disk(DiskError::Present(_))));
    }
}

//! Writing and reading snapshots, beside the rounds, so that no heartbeat waits for one. Until a
//! snapshot is on the disk, the log keeps the entries that only the older one leads to.

use std::io;
use std::sync::mpsc::{Receiver, TryRecvError, channel};

use krake_model::codec;
use krake_model::ids::GroupId;

use super::files::{SNAPSHOT_VERSION, decode_snapshot, snapshot_name};
use super::{Change, Disk, DiskError, Problem};
use crate::frame;
use crate::medium::Store;
use crate::wal::WalError;
use crate::wire::Snapshot;

/// A snapshot that is being written.
pub(super) struct Storing {
    file: Box<dyn Store>,
    /// The start of the group's log once the snapshot is on the disk.
    start: (u64, u64),
    /// The newest snapshot that was made meanwhile. The current one is finished first: on a slow
    /// disk none would ever be complete otherwise.
    next: Option<Next>,
}

struct Next {
    parts: [Vec<u8>; 3],
    start: (u64, u64),
}

/// A snapshot that is being read.
pub(super) type Reading = Receiver<Result<Snapshot, WalError>>;

impl Disk {
    /// Takes a snapshot, before the log says that the entries before it are gone. One that replaces
    /// the whole log is written at once, any other one beside the rounds.
    pub(super) fn take_snapshot(
        &mut self,
        change: &Change,
        snapshot: &Snapshot,
    ) -> Result<(), DiskError> {
        let group = change.group;
        let payload = codec::encode_large(SNAPSHOT_VERSION, &(group, snapshot))
            .map_err(|source| DiskError::Encode { group, source })?;
        let (head, tail) = frame::around(1, &payload);
        let (name, parts) = (snapshot_name(group), [head, payload, tail]);
        let path = self.path.clone();
        let problem = |error| Problem { path }.of(WalError::Io(error));
        if change.truncate_from.is_some() || !self.states.contains_key(&group) {
            // Both have the same file.
            if let Some(older) = self.storing.remove(&group) {
                older.file.give_up();
            }
            return self.directory.store(&name, parts).map_err(problem);
        }
        let start = (0, 0);
        if let Some(older) = self.storing.get_mut(&group) {
            older.next = Some(Next { parts, start });
            return Ok(());
        }
        let storing = Storing {
            file: self.directory.store_aside(&name, parts).map_err(problem)?,
            start,
            next: None,
        };
        self.storing.insert(group, storing);
        Ok(())
    }

    /// Keeps the old start of the log while a snapshot is being written.
    pub(super) fn hold_back(&mut self, change: &mut Change) {
        if let Some(storing) = self.storing.get_mut(&change.group)
            && let Some(state) = self.states.get(&change.group)
        {
            let start = std::mem::replace(&mut change.start, state.start);
            match &mut storing.next {
                Some(next) => next.start = start,
                None => storing.start = start,
            }
        }
    }

    /// Whether the newest snapshot of a group is in its file.
    pub(crate) fn is_stored(&self, group: GroupId) -> bool {
        !self.storing.contains_key(&group)
    }

    /// Begins to read the snapshot of a group, unless that is under way.
    pub(crate) fn begin_reading(&mut self, group: GroupId) {
        if self.reading.contains_key(&group) {
            return;
        }
        let (read, done) = channel();
        let file = snapshot_name(group);
        let name = file.clone();
        let decode = move |bytes: io::Result<Vec<u8>>| {
            let snapshot = match bytes {
                Ok(bytes) => decode_snapshot(&bytes, &file).map(|(_, snapshot)| snapshot),
                Err(error) => Err(WalError::Unread { file, error }),
            };
            let _ = read.send(snapshot);
        };
        self.directory.read_aside(&name, Box::new(decode));
        self.reading.insert(group, done);
    }

    /// Takes the result of a finished read.
    pub(crate) fn take_read(&mut self) -> Option<(GroupId, Result<Snapshot, DiskError>)> {
        let take = |(group, done): (&GroupId, &Reading)| match done.try_recv() {
            Ok(read) => Some((*group, read)),
            Err(TryRecvError::Empty) => None,
            Err(TryRecvError::Disconnected) => {
                let file = snapshot_name(*group);
                let error = io::Error::other("the thread that reads files has ended");
                Some((*group, Err(WalError::Unread { file, error })))
            }
        };
        let (group, read) = self.reading.iter().find_map(take)?;
        self.reading.remove(&group);
        Some((group, read.map_err(|error| self.problem(error))))
    }

    /// Whether a snapshot is being written.
    #[cfg(test)]
    pub(crate) fn is_storing(&self) -> bool {
        !self.storing.is_empty()
    }

    /// Continues with the snapshots that are being written. Moves the start of the log behind those
    /// that are complete. After an error nothing may be written any more.
    pub(crate) fn continue_storing(&mut self) -> Result<(), DiskError> {
        let mut stored = Vec::new();
        for (group, storing) in &mut self.storing {
            match storing.file.proceed() {
                Ok(true) => stored.push((*group, storing.start)),
                Ok(false) => {}
                Err(error) => return Err(self.problem(WalError::Io(error))),
            }
        }
        if stored.is_empty() {
            return Ok(());
        }
        let mut changes = Vec::new();
        for (group, start) in stored {
            let next = self.storing.remove(&group).and_then(|storing| storing.next);
            if let Some(Next { parts, start }) = next {
                let file = self.directory.store_aside(&snapshot_name(group), parts);
                let storing = Storing {
                    file: file.map_err(|error| self.problem(WalError::Io(error)))?,
                    start,
                    next: None,
                };
                self.storing.insert(group, storing);
            }
            if let Some(state) = self.states.get(&group) {
                changes.push(Change {
                    group,
                    truncate_from: None,
                    entries: Vec::new(),
                    hard_state: state.hard_state,
                    start,
                });
            }
        }
        self.append(&changes)?;
        self.drop_old()
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;

    use bytes::Bytes;
    use krake_model::ids::{FederationId, NodeId};

    use super::*;
    use crate::disk::Write;
    use crate::disk::location::create_in;
    use crate::log::{GroupLog, HardState};
    use crate::medium::Directory as _;
    use crate::medium::memory::MemoryDirectory;
    use crate::wal::Owner;
    use crate::wire::{Configuration, Entry, EntryKind};

    const GROUP: GroupId = GroupId::META;

    fn open(directory: &Arc<MemoryDirectory>) -> (Disk, Option<GroupLog>) {
        let owner = Owner {
            federation: FederationId::from_bytes([1; 32]),
            node: NodeId::from_bytes([2; 32]),
        };
        if directory.list().unwrap().is_empty() {
            create_in(&**directory, owner).ok().unwrap();
        }
        let location = Box::new(Arc::clone(directory));
        let (disk, mut logs) = Disk::open_in(location, Path::new("catalog"), owner).unwrap();
        directory.limit_slices(100);
        (disk, logs.pop().map(|(_, log)| log))
    }

    fn write(entries: std::ops::RangeInclusive<u64>, start: u64, snapshot: Option<u64>) -> Write {
        let commit = *entries.end();
        Write {
            change: Change {
                group: GROUP,
                truncate_from: None,
                entries: entries
                    .map(|index| Entry {
                        kind: EntryKind::Normal,
                        term: 1,
                        index,
                        data: Bytes::from_static(b"\x01"),
                        context: Bytes::new(),
                    })
                    .collect(),
                hard_state: HardState {
                    term: 1,
                    vote: 1,
                    commit,
                },
                start: (start, start.min(1)),
            },
            snapshot: snapshot.map(|index| Snapshot {
                index,
                term: 1,
                configuration: Configuration::default(),
                data: vec![1; 1000].into(),
            }),
        }
    }

    /// First and last index of the log, and the index of the snapshot.
    fn found(directory: &Arc<MemoryDirectory>) -> (u64, u64, u64) {
        let log = open(directory).1.unwrap();
        (log.first(), log.last(), log.snapshot_index())
    }

    #[test]
    fn a_large_snapshot_is_in_force_when_all_of_it_is_on_the_disk() {
        const SLICES: usize = 11;
        for slices in 0..SLICES + 3 {
            let directory = Arc::<MemoryDirectory>::default();
            let (mut disk, _) = open(&directory);
            disk.write(vec![write(1..=10, 0, None)]).unwrap();
            disk.write(vec![write(11..=11, 6, Some(8))]).unwrap();
            for slice in 0..slices {
                disk.continue_storing().unwrap();
                if slice == SLICES / 2 {
                    disk.write(vec![write(12..=12, 6, None)]).unwrap();
                }
            }
            drop(disk);
            directory.power_cut();
            let last = if slices > SLICES / 2 { 12 } else { 11 };
            // The next step sees that the snapshot is complete.
            let expected = match slices {
                0..SLICES => (1, last, 0),
                SLICES => (1, last, 8),
                _ => (7, last, 8),
            };
            assert_eq!(found(&directory), expected, "{slices} slices");
        }
    }

    #[test]
    fn a_newer_snapshot_follows_the_one_on_its_way_unless_it_replaces_the_log() {
        // Opening the catalog removes incomplete snapshots.
        let after = |steps: usize| {
            let directory = Arc::<MemoryDirectory>::default();
            let (mut disk, _) = open(&directory);
            disk.write(vec![write(1..=10, 0, None)]).unwrap();
            disk.write(vec![write(11..=11, 6, Some(8))]).unwrap();
            disk.continue_storing().unwrap();
            disk.write(vec![write(12..=12, 9, Some(10))]).unwrap();
            disk.write(vec![write(13..=13, 10, Some(11))]).unwrap();
            disk.write(vec![write(14..=14, 10, None)]).unwrap();
            for _ in 0..steps {
                disk.continue_storing().unwrap();
            }
            let found = found(&directory);
            (found, disk.is_storing())
        };
        let mut seen: Vec<_> = (0..25).map(after).collect();
        seen.dedup();
        // Each newer snapshot replaces the one that waits.
        let expected = [
            ((1, 14, 0), true),
            ((1, 14, 8), true),
            ((7, 14, 8), true),
            ((7, 14, 11), true),
            ((11, 14, 11), false),
        ];
        assert_eq!(seen, expected);

        let directory = Arc::<MemoryDirectory>::default();
        let (mut disk, _) = open(&directory);
        disk.write(vec![write(1..=14, 0, None)]).unwrap();
        // A snapshot of the leader replaces the log, so it takes effect with the same write.
        disk.write(vec![write(15..=15, 11, Some(12))]).unwrap();
        disk.continue_storing().unwrap();
        let mut leaders = write(0..=0, 20, Some(20));
        leaders.change.entries.clear();
        leaders.change.truncate_from = Some(0);
        leaders.change.hard_state.commit = 20;
        disk.write(vec![leaders]).unwrap();
        drop(disk);
        directory.power_cut();
        assert_eq!(found(&directory), (21, 20, 20));
    }
}

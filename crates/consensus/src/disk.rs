//! The catalog's files. The logs of all groups share one write-ahead log, so that a round costs one
//! sync. Each group has its snapshot in a file of its own.
//!
//! A segment of the log is removed when no group needs an entry in it any more. A group that sleeps
//! would hold old segments permanently, so its entries are written again at the end.

mod error;
mod failed;
mod files;
pub(crate) mod location;
mod places;
mod purging;
mod record;
mod replayed;
pub(crate) mod rollback;
mod storing;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use krake_model::codec::{self, CodecError};
use krake_model::ids::GroupId;
use krake_model::revision::Revision;
use serde::{Deserialize, Serialize};

pub use self::error::DiskError;
use self::error::{Problem, damaged};
use self::files::{SNAPSHOT_PREFIX, read_kept, read_snapshot};
pub(crate) use self::location::{DirectoryLocation, Location};
pub use self::location::{create, owner_of};
use self::places::Places;
pub(crate) use self::purging::Purged;
use self::purging::{PURGED, PURGED_VERSION, Purging};
use self::replayed::Replayed;
pub(crate) use self::rollback::Rollback;
use self::rollback::{ROLLBACK, ROLLBACK_VERSION};
use self::storing::{Reading, Storing};
use crate::frame;
use crate::gate;
use crate::log::{GroupLog, HardState};
use crate::medium::{Directory, RealDirectory, UNFINISHED};
use crate::planted::{self, Bug};
use crate::wal::{self, Owner, Wal, WalError};
use crate::wire::{ENTRY_BYTES, Entry, Snapshot};

/// A record is closed when its entries have about this many bytes.
const PIECE_BYTES: usize = 4 * 1024 * 1024;
/// Memory that is kept for the next record.
const KEPT_BYTES: usize = 1024 * 1024;
/// Segments that are kept before old entries are written again to let one go.
const SEGMENTS_MIN: usize = 4;
/// The number of portions in which the bytes of one segment are written again.
const REWRITE_PORTIONS: u64 = 16;
/// See [`Disk::keep_clock`].
const CLOCK: &str = "clock";
const CLOCK_VERSION: u8 = 1;
/// See [`Disk::keep_end`].
const END: &str = "end";
const END_VERSION: u8 = 1;

/// What a round has to write for one group.
#[derive(Debug, Clone)]
pub(crate) struct Write {
    pub(crate) change: Change,
    pub(crate) snapshot: Option<Snapshot>,
}

/// A change of one group's log, as it is stored.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Change {
    pub(crate) group: GroupId,
    /// The log loses all entries from this index on, before `entries` are added.
    pub(crate) truncate_from: Option<u64>,
    pub(crate) entries: Vec<Entry>,
    pub(crate) hard_state: HardState,
    /// Index and term of the entry before the first one that the group still needs.
    pub(crate) start: (u64, u64),
}

/// The last state of a group in the log.
#[derive(Debug, Clone, Copy)]
struct State {
    hard_state: HardState,
    start: (u64, u64),
}

/// The open files.
pub(crate) struct Disk {
    /// Snapshots that are being written. Declared before `directory`, so that they are dropped
    /// first and what has not begun is cancelled.
    storing: BTreeMap<GroupId, Storing>,
    /// Snapshots that are being read again.
    reading: BTreeMap<GroupId, Reading>,
    purging: Option<Purging>,
    purged: Purged,
    directory: Box<dyn Directory>,
    path: PathBuf,
    wal: Wal,
    states: BTreeMap<GroupId, State>,
    places: BTreeMap<GroupId, Places>,
    /// Entries that were read again for groups whose replica failed.
    failed: BTreeMap<GroupId, BTreeMap<u64, Entry>>,
    /// Bytes written to the log, see [`Disk::rewrite_bytes`].
    written: usize,
    /// Memory for the next record.
    frame: Vec<u8>,
    /// See [`Self::clock`].
    clock: Revision,
    /// The value of `clock` in the next record.
    next_clock: Revision,
}

impl std::fmt::Debug for Disk {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Disk")
            .field("path", &self.path)
            .finish_non_exhaustive()
    }
}

enum OpenError {
    Wal(WalError),
    Record(u64, CodecError),
}

impl From<WalError> for OpenError {
    fn from(error: WalError) -> Self {
        Self::Wal(error)
    }
}

impl Disk {
    /// Opens the catalog in the directory `path` and reads the log of every group.
    pub(crate) fn open(
        path: &Path,
        owner: Owner,
    ) -> Result<(Self, Vec<(GroupId, GroupLog)>), DiskError> {
        if !path.is_dir() {
            return Err(DiskError::Missing(path.to_owned()));
        }
        Self::open_in(Box::new(RealDirectory::new(path)), path, owner)
    }

    pub(crate) fn open_in(
        directory: Box<dyn Directory>,
        path: &Path,
        owner: Owner,
    ) -> Result<(Self, Vec<(GroupId, GroupLog)>), DiskError> {
        let problem = Problem {
            path: path.to_owned(),
        };
        let io = |error| problem.of(WalError::Io(error));
        let mut snapshots = BTreeMap::new();
        let mut clock = Revision::NONE;
        let mut end = 0;
        for name in directory.list().map_err(io)? {
            if name.ends_with(UNFINISHED) {
                directory.remove(&name).map_err(io)?;
            } else if name.starts_with(SNAPSHOT_PREFIX) {
                let (group, snapshot) =
                    read_snapshot(&*directory, &name).map_err(|error| problem.of(error))?;
                snapshots.insert(group, snapshot);
            } else if name == CLOCK {
                let kept = read_kept(&*directory, CLOCK, CLOCK_VERSION);
                clock = kept.map_err(|error| problem.of(error))?;
            } else if name == END {
                let kept = read_kept(&*directory, END, END_VERSION);
                end = kept.map_err(|error| problem.of(error))?;
            }
        }
        let mut groups: BTreeMap<GroupId, Replayed> = BTreeMap::new();
        let mut places: BTreeMap<GroupId, Places> = BTreeMap::new();
        let wal = Wal::open(&*directory, owner, end, |segment, payload| {
            let (changes, known) =
                record::decode(payload).map_err(|error| OpenError::Record(segment, error))?;
            clock = clock.max(known);
            for change in changes {
                for entry in &change.entries {
                    gate::check_version(entry)
                        .map_err(|error| OpenError::Record(segment, error))?;
                }
                let places = places.entry(change.group).or_default();
                places.take(&change, segment);
                groups.entry(change.group).or_default().take(change);
            }
            Ok(())
        })
        .map_err(|error| match error {
            OpenError::Wal(error) => problem.of(error),
            OpenError::Record(segment, error) => {
                problem.of(WalError::undecoded(wal::name_of(segment), &error))
            }
        })?;
        // The states in the log itself. A checkpoint must not say more than it.
        let states = groups.iter().map(|(group, log)| (*group, log.state()));
        let states = states.collect();
        let mut replaced = Vec::new();
        for (group, snapshot) in &snapshots {
            let replayed = groups.entry(*group).or_default();
            if replayed.adopt(snapshot) {
                replaced.push(Change {
                    group: *group,
                    truncate_from: Some(0),
                    entries: Vec::new(),
                    hard_state: replayed.hard_state,
                    start: replayed.start,
                });
            }
        }
        let mut logs = Vec::new();
        for (group, replayed) in groups {
            let snapshot = snapshots.remove(&group);
            replayed
                .check(snapshot.as_ref())
                .map_err(|reason| DiskError::Damaged {
                    path: path.to_owned(),
                    offset: 0,
                    reason: format!("group {group}: {reason}"),
                })?;
            let Replayed {
                hard_state,
                start,
                entries,
            } = replayed;
            let log = GroupLog::new(hard_state, snapshot, start, entries.into_values());
            logs.push((group, log));
        }
        let mut disk = Self {
            purging: None,
            // Without this file, the purges are only repeated.
            purged: read_kept(&*directory, PURGED, PURGED_VERSION).unwrap_or_default(),
            directory,
            path: path.to_owned(),
            wal,
            states,
            places,
            failed: BTreeMap::new(),
            written: 0,
            frame: Vec::new(),
            clock,
            next_clock: clock,
            storing: BTreeMap::new(),
            reading: BTreeMap::new(),
        };
        if !replaced.is_empty() {
            disk.append(&replaced)?;
        }
        Ok((disk, logs))
    }

    /// The number of the oldest segment, and the bytes of all segments.
    #[cfg(test)]
    pub(crate) fn segments(&self) -> (u64, u64) {
        (self.wal.oldest().0, self.wal.bytes())
    }

    fn problem(&self, error: WalError) -> DiskError {
        Problem {
            path: self.path.clone(),
        }
        .of(error)
    }

    /// Writes a round durably: when this returns, it is on the disk. After an error nothing may be
    /// written any more.
    pub(crate) fn write(&mut self, writes: Vec<Write>) -> Result<(), DiskError> {
        let mut changes = Vec::with_capacity(writes.len());
        for mut write in writes {
            if let Some(snapshot) = &write.snapshot {
                self.take_snapshot(&write.change, snapshot)?;
            }
            self.hold_back(&mut write.change);
            changes.push(write.change);
        }
        for piece in pieces(changes) {
            self.append(&piece)?;
        }
        self.drop_old()
    }

    /// Begins a new segment.
    fn rotate(&mut self) -> Result<(), DiskError> {
        let checkpoint: Vec<Change> = self
            .states
            .iter()
            .map(|(group, state)| Change {
                group: *group,
                truncate_from: None,
                entries: Vec::new(),
                hard_state: state.hard_state,
                start: state.start,
            })
            .collect();
        let bytes = record::encode(&checkpoint, self.next_clock)?;
        let may_reuse = self.purging.is_none();
        self.wal
            .rotate(&*self.directory, &bytes, may_reuse)
            .map_err(|error| self.problem(error))
    }

    fn append(&mut self, changes: &[Change]) -> Result<(), DiskError> {
        if self.wal.is_full() {
            self.rotate()?;
        }
        frame::begin(&mut self.frame);
        record::encode_onto(&mut self.frame, changes, self.next_clock)?;
        self.written += self.frame.len();
        self.wal
            .append(&mut self.frame)
            .map_err(|error| self.problem(error))?;
        self.clock = self.next_clock;
        self.frame.truncate(KEPT_BYTES);
        self.frame.shrink_to(KEPT_BYTES);
        for change in changes {
            let places = self.places.entry(change.group).or_default();
            places.take(change, self.wal.current());
            let state = State {
                hard_state: change.hard_state,
                start: change.start,
            };
            self.states.insert(change.group, state);
        }
        Ok(())
    }

    /// Removes the files in reserve. After that the files change only when something is written.
    pub(crate) fn release(&self) {
        self.directory.release();
    }

    /// The bound of the clock on the disk: this node has promised nothing above it.
    pub(crate) const fn clock(&self) -> Revision {
        self.clock
    }

    /// Has the next records raise [`Self::clock`] to at least `bound`. This costs no extra write.
    pub(crate) fn tell_clock(&mut self, bound: Revision) {
        self.next_clock = self.next_clock.max(bound);
    }

    /// Raises [`Self::clock`] to `bound` at once, if no record is written in time.
    pub(crate) fn keep_clock(&mut self, bound: Revision) -> Result<(), DiskError> {
        self.keep(CLOCK, CLOCK_VERSION, &bound)?;
        self.clock = bound;
        self.tell_clock(bound);
        Ok(())
    }

    /// Notes on the disk how far the log goes, when the node stops. The next start then sees
    /// whether a copy of the files has all of it. A note from an earlier stop stays valid: the log
    /// never becomes shorter.
    pub(crate) fn keep_end(&self) -> Result<(), DiskError> {
        self.keep(END, END_VERSION, &self.wal.end())
    }

    /// Notes on the disk that the files were rolled back. After the next start no other node may be
    /// there to say so.
    pub(crate) fn keep_rollback(&self, found: Rollback) -> Result<(), DiskError> {
        self.keep(ROLLBACK, ROLLBACK_VERSION, &found)
    }

    /// Writes a small file durably, and in whole or not at all.
    fn keep(&self, name: &str, version: u8, value: &impl Serialize) -> Result<(), DiskError> {
        let payload = codec::encode(version, value).map_err(|source| DiskError::Encode {
            group: GroupId::META,
            source,
        })?;
        let unfinished = format!("{name}{UNFINISHED}");
        self.directory
            .create(&unfinished)
            .and_then(|file| {
                file.write_at(0, &frame::write(1, &payload))?;
                file.sync()
            })
            .and_then(|()| self.directory.rename(&unfinished, name))
            .map_err(|error| self.problem(WalError::Io(error)))
    }

    /// Whether a group still needs entries in a segment.
    fn is_held(&self, segment: u64) -> bool {
        self.places.values().any(|places| places.hold(segment))
    }

    fn drop_old(&mut self) -> Result<(), DiskError> {
        loop {
            let (oldest, count) = self.wal.oldest();
            if count < 2 || self.is_held(oldest) && !planted::has(Bug::SegmentDroppedEarly) {
                return Ok(());
            }
            self.wal
                .drop_oldest(&*self.directory)
                .map_err(|error| self.problem(error))?;
        }
    }

    /// Entries to write again, as runs of indices. They hold the oldest segment, while most of the
    /// bytes on the disk are no longer needed, or a purge removes it. `live` is the bytes of the
    /// needed ones, in groups that work.
    ///
    /// A group whose snapshot is being written is left out: the snapshot may release its entries.
    pub(crate) fn to_rewrite(&self, live: usize) -> Vec<(GroupId, RangeInclusive<u64>)> {
        let (oldest, count) = self.wal.oldest();
        let live = || (live + self.failed_bytes()) as u64;
        let is_long = count > SEGMENTS_MIN
            && self.wal.bytes() >= SEGMENTS_MIN as u64 * self.wal.segment_bytes + 2 * live();
        let is_purged = self.purging.as_ref().is_some_and(|it| oldest < it.first);
        if !is_long && !is_purged {
            return Vec::new();
        }
        let groups = self.places.iter();
        groups
            .filter(|(group, _)| !self.storing.contains_key(group))
            .flat_map(|(group, places)| places.runs(oldest).map(|run| (*group, run)))
            .collect()
    }

    /// The bytes to write again before the next round: one portion, or twice what was written since
    /// [`Self::rewritten`]. So the log stays short however much is written, and rounds are delayed
    /// only a little.
    pub(crate) fn rewrite_bytes(&self) -> usize {
        self.portion_bytes().max(2 * self.written)
    }

    /// The bytes of one portion. With its last entry it fits into one record, so the log never says
    /// that less is committed than before.
    pub(crate) const fn portion_bytes(&self) -> usize {
        (self.wal.segment_bytes / REWRITE_PORTIONS) as usize
    }

    /// Enough was written again. The counter of written bytes begins again.
    pub(crate) const fn rewritten(&mut self) {
        self.written = 0;
    }
}

/// Divides a round into records of bounded size. The state of a group in a record must not claim
/// that a later entry is committed.
fn pieces(changes: Vec<Change>) -> Vec<Vec<Change>> {
    let mut pieces = Vec::new();
    let mut piece = Vec::new();
    let mut bytes = 0;
    for change in changes {
        let mut rest = change;
        loop {
            let mut room = PIECE_BYTES.saturating_sub(bytes);
            let fitting = rest
                .entries
                .iter()
                .take_while(|entry| {
                    let size = entry.data.len() + entry.context.len() + ENTRY_BYTES;
                    let fits = size <= room;
                    room = room.saturating_sub(size);
                    fits
                })
                .count();
            if fitting == rest.entries.len() {
                bytes = PIECE_BYTES - room;
                piece.push(rest);
                break;
            }
            // An entry that is larger than a piece has one for itself.
            let count = if piece.is_empty() {
                fitting.max(1)
            } else {
                fitting
            };
            if count > 0 {
                let later = rest.entries.split_off(count);
                let mut first = rest.clone();
                if let Some(last) = first.entries.last() {
                    first.hard_state.commit = first.hard_state.commit.min(last.index);
                }
                piece.push(first);
                rest.entries = later;
                rest.truncate_from = None;
            }
            pieces.push(std::mem::take(&mut piece));
            bytes = 0;
        }
    }
    if !piece.is_empty() {
        pieces.push(piece);
    }
    pieces
}

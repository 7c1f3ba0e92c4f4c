//! The write-ahead log of all groups, in segment files. A round costs one append and one sync.
//!
//! The log never loses an acknowledged record without an error. Only a frame that was being written
//! when the power failed, at the end of the last segment, is cut off.

mod sectors;

use std::collections::VecDeque;
use std::io;
use std::ops::{Range, RangeInclusive};

use krake_model::codec::{self, CodecError, RECORD_BYTES_MAX};
use krake_model::ids::{FederationId, NodeId};
use serde::{Deserialize, Serialize};

use self::sectors::{Layout, SegmentFile};
use crate::frame::{self, Found};
use crate::medium::{Directory, UNFINISHED};
use crate::planted::{self, Bug};

const HEADER_VERSION: u8 = 3;
/// Versions of segments without marks ([`Layout::Plain`]). They can be read, but a new segment
/// begins before anything is written. In version 1 the frames do not count their zeros, either.
const PLAIN_VERSIONS: RangeInclusive<u8> = 1..=2;
/// A segment that has this many bytes is full, and a new one begins.
pub(crate) const SEGMENT_BYTES: u64 = 16 * 1024 * 1024;
/// Room that is written as zeros in advance, if the file has none. Otherwise a sync also has to
/// wait for the new size of the file.
const ROOM_BYTES: u64 = 1024 * 1024;
static ZEROS: [u8; 64 * 1024] = [0; 64 * 1024];
const PREFIX: &str = "segment-";

/// The owner of a catalog, so that the files of two data directories are never mixed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owner {
    /// The federation.
    pub federation: FederationId,
    /// The node.
    pub node: NodeId,
}

/// The first frame of each segment.
#[derive(Debug, Serialize, Deserialize)]
struct Header {
    owner: Owner,
    /// The number of the segment.
    number: u64,
}

/// Why a log cannot be read or written.
#[derive(Debug)]
pub(crate) enum WalError {
    Io(io::Error),
    /// A file cannot be read.
    Unread {
        file: String,
        error: io::Error,
    },
    /// There is no log.
    Missing,
    /// The log belongs to another node.
    Foreign(Owner),
    /// A file is damaged.
    Damaged {
        file: String,
        offset: u64,
        reason: String,
    },
    /// A file is intact, but has a newer version than this program reads.
    Version {
        file: String,
        reason: String,
    },
}

impl WalError {
    /// The error for an intact record that cannot be decoded.
    pub(crate) fn undecoded(file: String, error: &CodecError) -> Self {
        let reason = error.to_string();
        match error {
            CodecError::Version { .. } => Self::Version { file, reason },
            _ => Self::Damaged {
                file,
                offset: 0,
                reason,
            },
        }
    }
}

impl From<io::Error> for WalError {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

/// Reads a whole file.
pub(crate) fn read_file(directory: &dyn Directory, name: &str) -> Result<Vec<u8>, WalError> {
    directory.read(name).map_err(|error| WalError::Unread {
        file: name.to_owned(),
        error,
    })
}

pub(crate) fn name_of(number: u64) -> String {
    format!("{PREFIX}{number:016}")
}

fn number_of(name: &str) -> Option<u64> {
    name.strip_prefix(PREFIX)?.parse().ok()
}

/// The owner of a log that may be damaged: the one in the first header that can be read.
pub(crate) fn owner_of(directory: &dyn Directory) -> Option<Owner> {
    let names = directory.list().ok()?;
    let mut segments = names.iter().filter(|name| number_of(name).is_some());
    segments.find_map(|name| {
        let bytes = directory.read(name).ok()?;
        let found = frame::read(&bytes, 0, frame::sequence(&bytes)?, frame::SECTOR);
        let Found::Frame { payload, .. } = found else {
            return None;
        };
        let header: Header = codec::decode(*payload.first()?, payload, RECORD_BYTES_MAX).ok()?;
        Some(header.owner)
    })
}

/// A log, open for appending.
pub(crate) struct Wal {
    owner: Owner,
    file: SegmentFile,
    /// All segments, oldest first. The last one is being written.
    segments: VecDeque<Segment>,
    /// The size up to which the current file has room.
    room: u64,
    /// The sequence of the next frame.
    sequence: u64,
    /// The bytes of a full segment.
    pub(crate) segment_bytes: u64,
}

#[derive(Debug)]
struct Segment {
    number: u64,
    bytes: u64,
    layout: Layout,
}

impl Wal {
    /// Creates a log with `checkpoint` as its first record.
    pub(crate) fn create(
        directory: &dyn Directory,
        owner: Owner,
        checkpoint: &[u8],
    ) -> Result<Self, WalError> {
        let first = encode_first(owner, 1, 1, checkpoint)?;
        let mut file = SegmentFile::new(directory.create(&unfinished_name(1))?, Layout::of(1));
        let segment = begin(directory, &mut file, 1, &first)?;
        Ok(Self {
            owner,
            file,
            room: segment.bytes,
            segments: VecDeque::from([segment]),
            sequence: 3,
            segment_bytes: directory.segment_bytes().unwrap_or(SEGMENT_BYTES),
        })
    }

    /// Opens a log. Passes every record to the caller, in order and with the number of its segment.
    ///
    /// `noted` is what [`Self::end`] once was. A log that ends before it was cut short.
    pub(crate) fn open<E: From<WalError>>(
        directory: &dyn Directory,
        owner: Owner,
        noted: u64,
        mut record: impl FnMut(u64, &[u8]) -> Result<(), E>,
    ) -> Result<Self, E> {
        let names = directory.list().map_err(WalError::from)?;
        let mut numbers: Vec<u64> = names.iter().filter_map(|name| number_of(name)).collect();
        numbers.sort_unstable();
        let Some(last) = numbers.last().copied() else {
            return Err(WalError::Missing.into());
        };
        let mut segments = VecDeque::new();
        let mut sequence = None;
        let mut newest = (0, Vec::new());
        let (mut layout, mut room) = (Layout::Plain, 0);
        for (position, number) in numbers.iter().copied().enumerate() {
            if number != numbers[0] + position as u64 {
                return Err(damaged(number - 1, 0, "the segment is missing").into());
            }
            let content = Content::read(directory, owner, number, sequence)?;
            let (mut offset, mut expected) = (content.first, content.sequence);
            (layout, room) = (content.layout, content.bytes.len() as u64);
            let mut start = offset;
            loop {
                match content.record(offset, expected) {
                    Found::Frame { payload, next, .. } => {
                        record(number, payload)?;
                        expected += 1;
                        (start, offset) = (offset, next);
                    }
                    Found::End => break,
                    Found::Torn if number == last && expected >= noted => {
                        cut(directory, number, layout, offset as u64..room)?;
                        break;
                    }
                    Found::Torn | Found::Damaged => {
                        return Err(damaged(number, offset as u64, "a record is damaged").into());
                    }
                }
            }
            if number == last && expected < noted {
                let reason = "the log ends here, but it was longer when the node last stopped";
                return Err(damaged(number, offset as u64, reason).into());
            }
            sequence = Some(expected);
            segments.push_back(Segment {
                number,
                bytes: offset as u64,
                layout,
            });
            newest = (start as u64, content.bytes[start..offset].to_vec());
        }
        let file = directory.open(&name_of(last)).map_err(WalError::from)?;
        let mut file = SegmentFile::new(file, layout);
        // A killed process may have written records without syncing them. This one has read them
        // and will act on them, so they are synced now. If a sync has failed, the system believes
        // that the last record is written, so it is written again.
        if !planted::has(Bug::ReadBackNotWritten) {
            let (start, record) = newest;
            file.write_at(start, &record).map_err(WalError::from)?;
        }
        if !planted::has(Bug::ReadBackNotSynced) {
            file.sync().map_err(WalError::from)?;
        }
        Ok(Self {
            owner,
            file,
            room,
            segments,
            sequence: sequence.unwrap_or(1),
            segment_bytes: directory.segment_bytes().unwrap_or(SEGMENT_BYTES),
        })
    }

    /// The number of the current segment.
    pub(crate) fn current(&self) -> u64 {
        self.segments.back().map_or(0, |segment| segment.number)
    }

    /// The sequence of the next record. All records before it are durable.
    pub(crate) const fn end(&self) -> u64 {
        self.sequence
    }

    /// The bytes of all segments.
    pub(crate) fn bytes(&self) -> u64 {
        self.segments.iter().map(|segment| segment.bytes).sum()
    }

    /// Whether a new segment has to begin, because the current one is full or of an older version.
    pub(crate) fn is_full(&self) -> bool {
        self.segments.back().is_some_and(|segment| {
            segment.bytes >= self.segment_bytes || segment.layout == Layout::Plain
        })
    }

    /// Begins a new segment. `checkpoint` is its first record. It must have everything that the
    /// earlier segments say outside of entries. With `may_reuse`, its file may keep the bytes of an
    /// earlier segment behind its end.
    pub(crate) fn rotate(
        &mut self,
        directory: &dyn Directory,
        checkpoint: &[u8],
        may_reuse: bool,
    ) -> Result<(), WalError> {
        let number = self.current() + 1;
        let first = encode_first(self.owner, number, self.sequence, checkpoint)?;
        let layout = Layout::of(number);
        let file_bytes = layout.file_bytes(self.segment_bytes);
        let (file, room) = match may_reuse {
            true => directory.create_roomy(&unfinished_name(number), file_bytes)?,
            false => (directory.create(&unfinished_name(number))?, 0),
        };
        let mut file = SegmentFile::new(file, layout);
        let segment = begin(directory, &mut file, number, &first)?;
        self.file = file;
        self.room = layout.room(room).max(segment.bytes);
        self.segments.push_back(segment);
        self.sequence += 2;
        Ok(())
    }

    /// Appends a record and syncs it. `frame` has the payload behind the room for its head, see
    /// [`frame::begin`]. After an error nothing may be written any more, since the contents of the
    /// disk are unknown.
    pub(crate) fn append(&mut self, frame: &mut Vec<u8>) -> Result<(), WalError> {
        let Some(segment) = self.segments.back_mut() else {
            return Err(WalError::Missing);
        };
        let sector = segment.layout.sector();
        frame::finish(frame, self.sequence, segment.bytes, sector);
        let end = segment.bytes + frame.len() as u64;
        if end <= self.room && !planted::has(Bug::AcknowledgedBeforeSync) {
            self.file.append(segment.bytes, frame)?;
            segment.bytes = end;
            self.sequence += 1;
            return Ok(());
        }
        self.file.write_at(segment.bytes, frame)?;
        segment.bytes = end;
        if segment.bytes > self.room {
            let step = ROOM_BYTES.min(self.segment_bytes);
            let room = segment.bytes.next_multiple_of(step);
            let mut at = segment.bytes;
            while at < room {
                let count = (room - at).min(ZEROS.len() as u64);
                self.file.write_at(at, &ZEROS[..count as usize])?;
                at += count;
            }
            self.room = room;
        }
        if !planted::has(Bug::AcknowledgedBeforeSync) {
            self.file.sync()?;
        }
        self.sequence += 1;
        Ok(())
    }

    /// Reads every record again, like [`Self::open`].
    pub(crate) fn read_again<E: From<WalError>>(
        &self,
        directory: &dyn Directory,
        mut record: impl FnMut(&[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        for Segment { number, bytes, .. } in &self.segments {
            let content = Content::read(directory, self.owner, *number, None)?;
            let (mut offset, mut expected) = (content.first, content.sequence);
            while offset < *bytes as usize {
                let Found::Frame { payload, next, .. } = content.record(offset, expected) else {
                    return Err(damaged(*number, offset as u64, "a record is damaged").into());
                };
                record(payload)?;
                (offset, expected) = (next, expected + 1);
            }
        }
        Ok(())
    }

    /// Removes the oldest segment, but never the current one. After a crash it may be there again,
    /// which does no harm.
    pub(crate) fn drop_oldest(&mut self, directory: &dyn Directory) -> Result<(), WalError> {
        if self.segments.len() < 2 {
            return Ok(());
        }
        let Some(segment) = self.segments.pop_front() else {
            return Ok(());
        };
        let name = name_of(segment.number);
        match segment.layout {
            // A file without marks cannot be reused.
            Layout::Plain => directory.remove(&name)?,
            Layout::Marked(_) => directory.retire(&name)?,
        }
        Ok(())
    }

    /// The number of the oldest segment, and the number of segments.
    pub(crate) fn oldest(&self) -> (u64, usize) {
        let number = self.segments.front().map_or(0, |segment| segment.number);
        (number, self.segments.len())
    }
}

fn damaged(number: u64, offset: u64, reason: &str) -> WalError {
    WalError::Damaged {
        file: name_of(number),
        offset,
        reason: reason.to_owned(),
    }
}

fn unfinished_name(number: u64) -> String {
    format!("{}{UNFINISHED}", name_of(number))
}

/// The first two frames of a segment.
fn encode_first(
    owner: Owner,
    number: u64,
    sequence: u64,
    checkpoint: &[u8],
) -> Result<Vec<u8>, WalError> {
    let header = codec::encode(HEADER_VERSION, &Header { owner, number })
        .map_err(|error| io::Error::other(error.to_string()))?;
    let sector = Layout::of(number).sector();
    let mut bytes = frame::write_counted(sequence, &header, 0, sector);
    let offset = bytes.len() as u64;
    let second = frame::write_counted(sequence + 1, checkpoint, offset, sector);
    bytes.extend_from_slice(&second);
    Ok(bytes)
}

/// Turns an unfinished file into a segment, durably.
fn begin(
    directory: &dyn Directory,
    file: &mut SegmentFile,
    number: u64,
    first: &[u8],
) -> Result<Segment, WalError> {
    file.write_at(0, first)?;
    file.sync()?;
    directory.rename(&unfinished_name(number), &name_of(number))?;
    Ok(Segment {
        number,
        bytes: first.len() as u64,
        layout: Layout::of(number),
    })
}

/// The contents of a segment.
struct Content {
    bytes: Vec<u8>,
    layout: Layout,
    /// The position of the record after the header.
    first: usize,
    /// The sequence of that record.
    sequence: u64,
}

impl Content {
    /// Reads a segment. `expected` is the sequence of the header. It is `None` for the oldest
    /// segment, because earlier ones were dropped.
    fn read(
        directory: &dyn Directory,
        owner: Owner,
        number: u64,
        expected: Option<u64>,
    ) -> Result<Self, WalError> {
        let bytes = read_file(directory, &name_of(number))?;
        let bad = |reason: &str| damaged(number, 0, reason);
        // The header is in the first sector, which has the same form in every version.
        let sequence = match expected {
            Some(expected) => expected,
            None => frame::sequence(&bytes).ok_or_else(|| bad("its first record is damaged"))?,
        };
        let Found::Frame { payload, next, .. } = frame::read(&bytes, 0, sequence, frame::SECTOR)
        else {
            return Err(bad(
                "its first record is damaged, or a record before it is missing",
            ));
        };
        let version = payload.first().copied().unwrap_or_default();
        let (version, layout) = if PLAIN_VERSIONS.contains(&version) {
            (version, Layout::Plain)
        } else {
            (HEADER_VERSION, Layout::of(number))
        };
        let header: Header = codec::decode(version, payload, RECORD_BYTES_MAX)
            .map_err(|error| WalError::undecoded(name_of(number), &error))?;
        if header.owner != owner {
            return Err(WalError::Foreign(header.owner));
        }
        if header.number != number {
            return Err(bad("it is another segment under this name"));
        }
        Ok(Self {
            bytes: layout.read(bytes),
            layout,
            first: next,
            sequence: sequence + 1,
        })
    }

    fn record(&self, offset: usize, expected: u64) -> Found<'_> {
        frame::read(&self.bytes, offset, expected, self.layout.sector())
    }
}

/// Clears the remains of an incomplete write, so that they are never taken for a record.
fn cut(
    directory: &dyn Directory,
    number: u64,
    layout: Layout,
    what: Range<u64>,
) -> Result<(), WalError> {
    let mut file = SegmentFile::new(directory.open(&name_of(number))?, layout);
    let mut at = what.start;
    while at < what.end {
        let count = (what.end - at).min(ZEROS.len() as u64);
        file.write_at(at, &ZEROS[..count as usize])?;
        at += count;
    }
    file.sync()?;
    tracing::info!(
        segment = number,
        offset = what.start,
        "an incomplete record was removed from the end of the log: it was being written when the node stopped"
    );
    Ok(())
}

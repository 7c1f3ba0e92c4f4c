//! The description of a tree, in two scratch files so that its size costs no memory.
//!
//! One file has the entries in the order of a walk, and each pass writes it anew. The other has the
//! hashes of the blocks. A pass only appends to it, for the files that it reads.

use std::fs::File;
use std::io::{BufReader, BufWriter, Seek as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::change::MAX_SIZE;
use crate::files::{Meta, read_padded, temporary};
use crate::wire;

/// The bytes that are compared and sent as one: a page of PostgreSQL.
pub(crate) const BLOCK: usize = 8 << 10;
/// The bytes that are read at once. They stay in the processor's cache until they are sent.
pub(crate) const CHUNK: u64 = 256 << 10;
/// Joins the names of a path. It sorts before all other bytes, so paths sort in the order of a walk.
pub(crate) const SEPARATOR: u8 = 0;
/// The bytes of unused hashes that are not worth a compaction.
const MIN_GARBAGE: u64 = 1 << 20;
const CANNOT_WRITE: &str = "cannot write the mover's index to its scratch directory";

/// The first half of a BLAKE3 hash.
pub(crate) type Hash = [u8; 16];
/// Stands for a block of zeros, so that a hole in a file is a hole among its hashes.
pub(crate) const ZEROS: Hash = [0; 16];

pub(crate) fn shorten(hash: blake3::Hash) -> Hash {
    hash.as_bytes().as_chunks().0[0]
}

pub(crate) fn hash(bytes: &[u8]) -> Hash {
    shorten(blake3::hash(bytes))
}

/// The bytes that the hashes of so many bytes take.
pub(crate) fn hashes_length(size: u64) -> u64 {
    size.div_ceil(BLOCK as u64) * size_of::<Hash>() as u64
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Kind {
    Directory,
    File {
        size: u64,
        content: Hash,
    },
    Symlink(Bytes),
    Fifo,
    /// A further name of an earlier entry, by that one's path from the root of the volume.
    Link(Bytes),
}

/// Changes when a file does.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Stamp {
    pub inode: u64,
    pub size: u64,
    pub changed: (i64, u32),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Entry {
    /// Begins with the name of the volume.
    pub path: Bytes,
    pub kind: Kind,
    pub meta: Meta,
    pub stamp: Stamp,
    /// Whether the same stamp proves the same content.
    pub is_settled: bool,
    /// Where its hashes begin.
    pub hashes: u64,
}

impl Entry {
    pub fn size(&self) -> u64 {
        match self.kind {
            Kind::File { size, .. } => size,
            _ => 0,
        }
    }
}

/// Whether a copy of the one is a copy of the other.
pub(crate) fn is_same(old: Option<&Entry>, new: &Entry) -> bool {
    old.is_some_and(|old| old.kind == new.kind && old.meta == new.meta)
}

/// An index as a stream.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Item {
    /// The hashes of the chunk at this offset in the next entry.
    Hashes(u64, Bytes),
    Entry(Entry),
}

pub(crate) struct Index {
    pub scratch: PathBuf,
    entries: File,
    hashes: File,
    /// The length of `hashes`, and how much of it the entries refer to.
    end: u64,
    used: u64,
    /// Equal for equal trees.
    pub digest: Hash,
}

impl Index {
    pub fn empty(scratch: &Path) -> Result<Self> {
        Builder::new(scratch)?.finish()
    }

    /// Only one reader may be in use at a time.
    pub fn entries(&self) -> Result<Entries<'_>> {
        Entries::of(&self.entries)
    }

    /// The file for [`Entries::of`], which outlasts this index.
    pub fn listing(&self) -> Result<File> {
        Ok(self.entries.try_clone()?)
    }

    /// The hashes of the chunk at an offset, as far as the file goes.
    pub fn hashes(&self, entry: &Entry, offset: u64) -> Result<Vec<Hash>> {
        let bytes = entry.size().saturating_sub(offset).min(CHUNK) as usize;
        self.hashes_at(entry.hashes + hashes_length(offset), bytes.div_ceil(BLOCK))
    }

    pub fn hashes_at(&self, position: u64, count: usize) -> Result<Vec<Hash>> {
        let mut hashes = vec![ZEROS; count];
        read_padded(&self.hashes, hashes.as_flattened_mut(), position)?;
        Ok(hashes)
    }

    /// Begins the next index. That spoils any earlier successor, but not this index.
    pub fn successor(&self) -> Result<Builder> {
        self.hashes.set_len(self.end)?;
        Ok(Builder {
            hashes: self.hashes.try_clone()?,
            end: self.end,
            ..Builder::new(&self.scratch)?
        })
    }

    /// Leaves out the hashes of files with more than `largest` bytes.
    pub fn export(&self, largest: u64, mut take: impl FnMut(Item) -> Result<()>) -> Result<()> {
        let mut entries = self.entries()?;
        while let Some(entry) = entries.next_if(|_| true)? {
            let size = Some(entry.size()).filter(|size| *size <= largest);
            for offset in (0..size.unwrap_or(0)).step_by(CHUNK as usize) {
                let hashes = self.hashes(&entry, offset)?;
                if hashes.iter().any(|hash| *hash != ZEROS) {
                    take(Item::Hashes(offset, hashes.into_flattened().into()))?;
                }
            }
            take(Item::Entry(entry))?;
        }
        Ok(())
    }

    /// Drops the unused hashes if they are the majority.
    pub fn compact(&mut self) -> Result<()> {
        if self.end > 2 * self.used + MIN_GARBAGE {
            let mut builder = Builder::new(&self.scratch)?;
            self.export(MAX_SIZE, |item| builder.import(item))?;
            *self = builder.finish()?;
        }
        Ok(())
    }
}

pub(crate) struct Entries<'a> {
    pub next: Option<Entry>,
    rest: BufReader<&'a File>,
}

impl<'a> Entries<'a> {
    pub fn of(mut listing: &'a File) -> Result<Self> {
        listing.rewind()?;
        let mut rest = BufReader::new(listing);
        Ok(Self {
            next: wire::read(&mut rest)?,
            rest,
        })
    }

    pub fn next_if(&mut self, has_path: impl Fn(&[u8]) -> bool) -> Result<Option<Entry>> {
        let taken = self.next.take_if(|entry| has_path(&entry.path));
        if taken.is_some() {
            self.next = wire::read(&mut self.rest)?;
        }
        Ok(taken)
    }
}

pub(crate) struct Builder {
    scratch: PathBuf,
    entries: BufWriter<File>,
    hashes: File,
    end: u64,
    used: u64,
    digest: blake3::Hasher,
}

impl Builder {
    pub fn new(scratch: &Path) -> Result<Self> {
        Ok(Self {
            scratch: scratch.to_owned(),
            entries: BufWriter::new(temporary(scratch)?),
            hashes: temporary(scratch)?,
            end: 0,
            used: 0,
            digest: blake3::Hasher::new(),
        })
    }

    /// Stores the hashes of a chunk of the entry that is added next.
    pub fn add_hashes(&mut self, offset: u64, hashes: &[u8]) -> Result<()> {
        self.put_hashes(self.end + hashes_length(offset), hashes)
    }

    pub fn put_hashes(&mut self, position: u64, hashes: &[u8]) -> Result<()> {
        self.hashes
            .write_all_at(hashes, position)
            .context(CANNOT_WRITE)
    }

    /// The position of the hashes of the entry that is added next.
    pub const fn position(&self) -> u64 {
        self.end
    }

    pub fn add(&mut self, mut entry: Entry) -> Result<()> {
        entry.hashes = self.end;
        self.end += hashes_length(entry.size());
        self.keep(entry)
    }

    /// Adds an entry whose hashes the previous index has stored.
    pub fn keep(&mut self, mut entry: Entry) -> Result<()> {
        self.used += hashes_length(entry.size());
        wire::write(&mut self.entries, &entry).context(CANNOT_WRITE)?;
        // A receiver may be unable to change a root, or to store fractions of a second.
        if entry.path.contains(&SEPARATOR) {
            entry.meta.modified.1 = 0;
            wire::write(&mut self.digest, &(entry.path, entry.kind, entry.meta))?;
        }
        Ok(())
    }

    pub fn import(&mut self, item: Item) -> Result<()> {
        let size = match &item {
            Item::Hashes(offset, _) => *offset,
            Item::Entry(entry) => entry.size(),
        };
        ensure!(
            size <= MAX_SIZE,
            "the receiver lists a file of {size} bytes"
        );
        match item {
            Item::Hashes(offset, hashes) => self.add_hashes(offset, &hashes),
            Item::Entry(entry) => self.add(entry),
        }
    }

    pub fn finish(self) -> Result<Index> {
        let entries = self
            .entries
            .into_inner()
            .map_err(|error| error.into_error());
        Ok(Index {
            scratch: self.scratch,
            entries: entries.context(CANNOT_WRITE)?,
            hashes: self.hashes,
            end: self.end,
            used: self.used,
            digest: shorten(self.digest.finalize()),
        })
    }
}

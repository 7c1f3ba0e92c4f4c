//! Walks the volumes, and finds how they differ from an index.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context as _, Result};
use bytes::Bytes;
use rustix::fs::{self, FileType, OFlags, Stat};
use rustix::io::Errno;

use crate::change::{Change, MAX_DEPTH, MAX_SIZE, shown};
use crate::files::{self, Meta, Tree, type_of};
use crate::index::{
    self, BLOCK, Builder, CHUNK, Entries, Entry, Hash, Index, Kind, SEPARATOR, Stamp, ZEROS,
    is_same,
};
use crate::owners::Owners;
use crate::problem::permanent;

/// How old a ctime must be before the next write is sure to change it.
pub(crate) const SETTLE_TIME: Duration = Duration::from_secs(2);
/// The file systems whose ctime comes from this machine and follows writes through `mmap`: ext4,
/// XFS, Btrfs, ZFS, F2FS and bcachefs. On all others, each pass reads every file.
const LOCAL: [u32; 6] = [
    0xef53,
    0x5846_5342,
    0x9123_683e,
    0x2fc1_2fc1,
    0xf2f5_2010,
    0xca45_1a4e,
];
/// The bytes that a file system usually allocates at once.
const PAGE: u64 = 4096;

/// Takes what a scan finds.
pub(crate) trait Sink {
    /// Whether it only needs the new index.
    fn ignores_changes(&self) -> bool {
        false
    }

    fn take(&mut self, change: Change) -> Result<()>;

    /// So many more bytes are compared. An error aborts the scan.
    fn advance(&mut self, bytes: u64) -> Result<()>;

    /// Whether to end before the next file, with an index that fits the changes so far.
    fn has_enough(&self) -> bool {
        false
    }
}

#[derive(Default)]
pub(crate) struct Findings {
    /// Whether it has ended early.
    pub is_cut: bool,
    /// Whether anything was written since the old index, even if it was undone.
    pub is_changed: bool,
    /// For each volume, about how many bytes the changes allocate.
    pub growth: Vec<u64>,
}

/// The ctime before which files count as settled in a scan that begins now. If they may be mapped,
/// a flush must come between this and the scan: a write to a page that is dirty changes no time.
pub(crate) fn horizon() -> Option<(i64, u32)> {
    let time = UNIX_EPOCH.elapsed().ok()?.checked_sub(SETTLE_TIME)?;
    Some((time.as_secs() as i64, time.subsec_nanos()))
}

fn stamp(stat: &Stat) -> Stamp {
    Stamp {
        inode: stat.st_ino,
        size: stat.st_size as u64,
        changed: (stat.st_ctime, stat.st_ctime_nsec as u32),
    }
}

fn join(parent: &[u8], name: &[u8]) -> Bytes {
    [parent, name].join(&SEPARATOR).into()
}

fn unreadable(path: &[u8]) -> impl Fn() -> String {
    move || format!("cannot read {}", shown(path))
}

/// `None`: the application has removed or replaced the file meanwhile.
fn unless_gone<T>(result: Result<T, Errno>, path: &[u8]) -> Result<Option<T>> {
    match result {
        Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP | Errno::NXIO | Errno::STALE) => Ok(None),
        result => result.map(Some).with_context(unreadable(path)),
    }
}

/// The names to copy in a directory.
fn children(directory: &File, path: &[u8]) -> Result<Vec<Box<[u8]>>> {
    let depth = path.split(|byte| *byte == SEPARATOR).count();
    if depth > MAX_DEPTH {
        return Err(permanent(format!(
            "{} is more than {MAX_DEPTH} directories deep; move or delete it",
            shown(path)
        )));
    }
    let mut names = files::names(directory).with_context(unreadable(path))?;
    names.retain(|name| depth > 1 || !files::is_reserved(name));
    Ok(names)
}

/// A socket counts as absent. It means nothing without the process that listens.
fn find(parent: &File, name: &[u8], path: &[u8]) -> Result<Option<Stat>> {
    let found = files::stat(parent, name).with_context(unreadable(path))?;
    Ok(found.filter(|stat| type_of(stat) != FileType::Socket))
}

type Look<'a> = &'a mut dyn FnMut(&[u8], &Stat) -> Result<()>;

fn look(tree: &Tree, see: Look<'_>) -> Result<()> {
    fn visit(parent: &File, name: &[u8], path: &[u8], see: Look<'_>) -> Result<()> {
        let Some(stat) = find(parent, name, path)? else {
            return Ok(());
        };
        see(path, &stat)?;
        if type_of(&stat) == FileType::Directory
            && let Some(directory) = unless_gone(files::open_directory(parent, name), path)?
        {
            for name in children(&directory, path)? {
                visit(&directory, &name, &join(path, &name), see)?;
            }
        }
        Ok(())
    }
    let mut names = tree.volumes.iter().map(String::as_bytes);
    names.try_for_each(|name| visit(&tree.directory, name, name, see))
}

/// The size of all files.
pub(crate) fn measure(tree: &Tree) -> Result<u64> {
    let mut total = 0;
    look(tree, &mut |_, stat| {
        if type_of(stat) == FileType::RegularFile {
            total += (stat.st_size / stat.st_nlink.max(1) as i64) as u64;
        }
        Ok(())
    })?;
    Ok(total)
}

/// The first path whose metadata shows a write since the index was made.
pub(crate) fn written_since(tree: &Tree, index: &Index) -> Result<Option<String>> {
    let (mut entries, mut written) = (index.entries()?, None);
    look(tree, &mut |path, stat| {
        let entry = entries.next_if(|next| next == path)?;
        if entry.is_none_or(|entry| entry.stamp != stamp(stat)) {
            written.get_or_insert_with(|| shown(path));
        }
        Ok(())
    })?;
    Ok(written.or(entries.next.map(|entry| shown(&entry.path))))
}

/// Gives `sink` the changes that turn the tree of `old` into that of the returned index.
pub(crate) fn scan(
    tree: &Tree,
    old: &Index,
    horizon: Option<(i64, u32)>,
    sink: &mut dyn Sink,
) -> Result<(Index, Findings)> {
    let mut scan = Scan {
        old,
        owners: &tree.owners,
        entries: old.entries()?,
        new: old.successor()?,
        sink,
        horizon,
        unsent: Vec::new(),
        linked: BTreeMap::new(),
        linked_paths: files::temporary(&old.scratch)?,
        buffer: vec![0; CHUNK as usize],
        growth: 0,
        findings: Findings::default(),
    };
    for name in &tree.volumes {
        let name = Bytes::from(name.clone());
        let system = files::open_directory(&tree.directory, &name).and_then(fs::fstatfs);
        let system = system.with_context(unreadable(&name))?.f_type as u32;
        scan.horizon = horizon.filter(|_| LOCAL.contains(&system));
        scan.linked.clear();
        if !scan.findings.is_cut {
            scan.visit(&tree.directory, name.clone(), name)?;
        }
        scan.findings.growth.push(std::mem::take(&mut scan.growth));
    }
    while let Some(mut entry) = scan.entries.next_if(|_| true)? {
        if let Kind::Link(target) = &mut entry.kind {
            // Its target may have been replaced, so the next pass must send it again.
            target.clear();
        }
        scan.new.keep(entry)?;
    }
    Ok((scan.new.finish()?, scan.findings))
}

/// The first name of a file that has several.
struct FirstName {
    /// Where its path is in `Scan::linked_paths`.
    offset: u64,
    length: u32,
    /// Whether the receiver creates it anew, which parts it from its other names.
    is_new: bool,
}

struct Scan<'a> {
    old: &'a Index,
    owners: &'a Owners,
    entries: Entries<'a>,
    new: Builder,
    sink: &'a mut dyn Sink,
    horizon: Option<(i64, u32)>,
    /// The `Enter` and `Open` that lead here. They are only sent if a change follows.
    unsent: Vec<Change>,
    /// By device and inode.
    linked: BTreeMap<(u64, u64), FirstName>,
    linked_paths: File,
    buffer: Vec<u8>,
    growth: u64,
    findings: Findings,
}

impl Scan<'_> {
    fn emit(&mut self, change: Change) -> Result<()> {
        self.findings.is_changed = true;
        self.unsent
            .drain(..)
            .chain([change])
            .try_for_each(|change| self.sink.take(change))
    }

    /// Ends a directory or a file, unless nothing in it or about it has changed.
    fn close(&mut self, is_same: bool, change: Change) -> Result<()> {
        if is_same && self.unsent.pop().is_some() {
            Ok(())
        } else {
            self.emit(change)
        }
    }

    /// Takes the old entry of a path that exists. One that is not taken is later removed.
    fn take_old(&mut self, entry: &Entry) -> Result<Option<Entry>> {
        let old = self.entries.next_if(|next| next == entry.path)?;
        self.findings.is_changed |= old.as_ref().is_none_or(|old| old.stamp != entry.stamp);
        self.growth += if old.is_none() { PAGE } else { 0 };
        Ok(old)
    }

    fn visit(&mut self, parent: &File, name: Bytes, path: Bytes) -> Result<()> {
        let Some(stat) = find(parent, &name, &path)? else {
            return Ok(());
        };
        let mut entry = Entry {
            path: path.clone(),
            kind: Kind::Directory,
            meta: self.owners.map(Meta::of(&stat)),
            stamp: stamp(&stat),
            is_settled: Some(stamp(&stat).changed) < self.horizon,
            hashes: 0,
        };
        let (inode, meta) = ((stat.st_dev, stat.st_ino), entry.meta.clone());
        let is_new = match (type_of(&stat), self.linked.get(&inode)) {
            (FileType::Directory, _) => return self.directory(parent, name, &stat, entry),
            (_, Some(first)) => {
                let mut target = vec![0; first.length as usize];
                self.linked_paths.read_exact_at(&mut target, first.offset)?;
                let target = Bytes::from(target);
                (entry.kind, entry.meta) = (Kind::Link(target.clone()), Meta::default());
                return self
                    .special(entry, first.is_new, Change::Link { name, target })
                    .map(drop);
            }
            (FileType::RegularFile, _) => self.file(parent, name, &stat, entry)?,
            (FileType::Symlink, _) => {
                let read = fs::readlinkat(parent, &*name, Vec::new());
                let read = read.map_err(|error| {
                    if error == Errno::INVAL {
                        Errno::NOENT
                    } else {
                        error
                    }
                });
                let Some(target) = unless_gone(read, &path)? else {
                    self.findings.is_changed = true;
                    return Ok(());
                };
                let target = Bytes::from(target.into_bytes());
                (entry.kind, entry.meta.mode) = (Kind::Symlink(target.clone()), 0);
                Some(self.special(entry, false, Change::Symlink { name, target, meta })?)
            }
            (FileType::Fifo, _) => {
                let meta = Meta::of_fifo(parent, &name, &stat).with_context(unreadable(&path))?;
                let meta = self.owners.map(meta);
                (entry.kind, entry.meta) = (Kind::Fifo, meta.clone());
                Some(self.special(entry, false, Change::Fifo { name, meta })?)
            }
            _ => {
                return Err(permanent(format!(
                    "{} is a device, which cannot be copied; delete it",
                    shown(&path)
                )));
            }
        };
        self.findings.is_changed |= is_new.is_none();
        if let Some(is_new) = is_new.filter(|_| stat.st_nlink > 1) {
            let inside = path
                .splitn(2, |byte| *byte == SEPARATOR)
                .last()
                .unwrap_or_default();
            let (offset, length) = (self.linked_paths.metadata()?.len(), inside.len() as u32);
            self.linked_paths.write_all_at(inside, offset)?;
            self.linked.insert(
                inode,
                FirstName {
                    offset,
                    length,
                    is_new,
                },
            );
        }
        Ok(())
    }

    /// Handles an entry that one change creates, and returns whether that was sent.
    fn special(&mut self, entry: Entry, is_stale: bool, change: Change) -> Result<bool> {
        let is_new = !is_same(self.take_old(&entry)?.as_ref(), &entry) || is_stale;
        if is_new {
            self.emit(change)?;
        }
        self.new.add(entry)?;
        Ok(is_new)
    }

    fn directory(
        &mut self,
        parent: &File,
        name: Bytes,
        stat: &Stat,
        mut entry: Entry,
    ) -> Result<()> {
        let path = entry.path.clone();
        let Some(directory) = unless_gone(files::open_directory(parent, &name), &path)? else {
            self.findings.is_changed = true;
            return Ok(());
        };
        let meta = Meta::read(&directory, stat).with_context(unreadable(&path))?;
        entry.meta = self.owners.map(meta);
        let is_same = is_same(self.take_old(&entry)?.as_ref(), &entry);
        let leave = Change::Leave(entry.meta.clone());
        self.new.add(entry)?;
        self.unsent.push(Change::Enter(name));
        let prefix = join(&path, b"");
        for name in children(&directory, &path)? {
            let child = join(&path, &name);
            self.remove_before(&prefix, Some(&child))?;
            self.sink.advance(0)?;
            self.findings.is_cut = self.sink.has_enough();
            if !self.findings.is_cut {
                self.visit(&directory, name.into(), child)?;
            }
            if self.findings.is_cut {
                return self.close(is_same, leave);
            }
        }
        self.remove_before(&prefix, None)?;
        self.close(is_same, leave)
    }

    /// Removes the old entries of a directory that the walk has passed without finding them.
    fn remove_before(&mut self, prefix: &[u8], child: Option<&[u8]>) -> Result<()> {
        let is_passed =
            |path: &[u8]| path.starts_with(prefix) && child.is_none_or(|child| path < child);
        while let Some(old) = self.entries.next_if(is_passed)? {
            let name = old.path.slice(prefix.len()..);
            if !name.contains(&SEPARATOR) {
                self.emit(Change::Remove(name))?;
            }
        }
        Ok(())
    }

    /// Returns whether the receiver creates the file anew. `None`: it is gone.
    fn file(
        &mut self,
        parent: &File,
        name: Bytes,
        stat: &Stat,
        mut entry: Entry,
    ) -> Result<Option<bool>> {
        let (path, size) = (entry.path.clone(), entry.stamp.size);
        let is_file = |old: &Entry| matches!(old.kind, Kind::File { .. });
        let is_proven = |old: &Entry| old.is_settled && old.stamp == entry.stamp && is_file(old);
        if self.entries.next.as_ref().is_some_and(is_proven)
            && let Some(old) = self.entries.next_if(|next| next == path)?
        {
            self.new.keep(old)?;
            self.sink.advance(size)?;
            return Ok(Some(false));
        }
        if size > MAX_SIZE {
            return Err(permanent(format!(
                "{} is larger than 16 TiB; split or delete it",
                shown(&path)
            )));
        }
        let Some(file) = unless_gone(files::open(parent, &name, OFlags::RDONLY), &path)? else {
            return Ok(None);
        };
        // A network file system only tells the true size once the file is open.
        let opened = fs::fstat(&file).with_context(unreadable(&path))?;
        if (opened.st_ino, type_of(&opened)) != (stat.st_ino, FileType::RegularFile) {
            return Ok(None);
        }
        entry.is_settled &= entry.stamp == stamp(&opened);
        entry.stamp = stamp(&opened);
        let meta = Meta::read(&file, &opened).with_context(unreadable(&path))?;
        entry.meta = self.owners.map(meta);
        let old = self.take_old(&entry)?.filter(is_file);
        let (size, is_new) = (entry.stamp.size, old.is_none());
        self.unsent.push(Change::Open { name, size, is_new });
        let is_sparse = (opened.st_blocks as u64) < size / 512;
        let content = self.content(&file, &entry, old.as_ref(), is_sparse)?;
        entry.kind = Kind::File { size, content };
        self.close(
            is_same(old.as_ref(), &entry),
            Change::Close(entry.meta.clone()),
        )?;
        self.new.add(entry)?;
        Ok(Some(is_new))
    }

    /// Sends the blocks that differ from `old`, and returns the hash of the content.
    fn content(
        &mut self,
        file: &File,
        entry: &Entry,
        old: Option<&Entry>,
        is_sparse: bool,
    ) -> Result<Hash> {
        let (size, mut content, mut next_data) = (entry.stamp.size, blake3::Hasher::new(), 0);
        for offset in (0..size).step_by(CHUNK as usize) {
            let length = (size - offset).min(CHUNK) as usize;
            if is_sparse && next_data <= offset {
                next_data = match fs::seek(file, fs::SeekFrom::Data(offset)) {
                    Err(Errno::NXIO) => u64::MAX,
                    found => found.unwrap_or(offset),
                };
            }
            let mut hashes = vec![ZEROS; length.div_ceil(BLOCK)];
            if next_data < offset + CHUNK {
                let data = &mut self.buffer[..length];
                files::read_padded(file, data, offset).with_context(unreadable(&entry.path))?;
                for (block, hash) in data.chunks(BLOCK).zip(&mut hashes) {
                    if block != &[0; BLOCK][..block.len()] {
                        *hash = index::hash(block);
                    }
                }
            }
            if hashes.iter().any(|hash| *hash != ZEROS) {
                content
                    .update(&offset.to_le_bytes())
                    .update(hashes.as_flattened());
                self.new.add_hashes(offset, hashes.as_flattened())?;
            }
            if !self.sink.ignores_changes() {
                let mut before = old.map_or(Ok(Vec::new()), |old| self.old.hashes(old, offset))?;
                before.resize(hashes.len(), ZEROS);
                self.compare(offset, length, &before, &hashes)?;
            }
            self.sink.advance(length as u64)?;
        }
        Ok(index::shorten(content.finalize()))
    }

    /// Sends each run of changed blocks in the buffer.
    fn compare(&mut self, chunk: u64, length: usize, old: &[Hash], new: &[Hash]) -> Result<()> {
        let judge =
            |(old, new): (&Hash, &Hash)| (old != new).then_some((*old == ZEROS, *new == ZEROS));
        let blocks: Vec<_> = old.iter().zip(new).map(judge).collect();
        let mut start = 0;
        for run in blocks.chunk_by(|one, next| one == next) {
            let end = length.min(start + run.len() * BLOCK);
            let (offset, length) = (chunk + start as u64, (end - start) as u64);
            match run[0] {
                None => {}
                Some((_, true)) => self.emit(Change::Hole { offset, length })?,
                Some((was_hole, false)) => {
                    self.growth += if was_hole { length } else { 0 };
                    let data = Bytes::copy_from_slice(&self.buffer[start..end]);
                    self.emit(Change::Write { offset, data })?;
                }
            }
            start = end;
        }
        Ok(())
    }
}

//! Writes changes into a volume. A `Position` must have accepted each of them.

use std::fs::File;
use std::os::unix::fs::FileExt as _;

use anyhow::{Context as _, Result};
use rustix::fs::{self, AtFlags, FallocateFlags, FileType, Gid, Mode, OFlags, Uid};
use rustix::io::Errno;

use crate::change::Change;
use crate::files::{open, open_directory, remove, stat, type_of, unlock};
use crate::index::SEPARATOR;

/// The bytes after which the kernel is asked to start writing a file back. The disk then works
/// during the pass, and not only in the flush at its end.
const WRITE_BACK: u64 = 16 << 20;

#[derive(Default)]
pub(crate) struct Applier {
    directories: Vec<File>,
    /// The open file, and the size that it gets.
    file: Option<(File, u64)>,
    /// The last bytes that were written without a gap.
    run: std::ops::Range<u64>,
}

impl Applier {
    pub fn apply(&mut self, root: &File, change: &Change) -> Result<()> {
        let Some(parent) = self.directories.last() else {
            self.directories.push(root.try_clone()?);
            let _ = fs::fchmod(
                root,
                Mode::from_raw_mode(fs::fstat(root)?.st_mode) | Mode::RWXU,
            );
            return Ok(());
        };
        let file = || self.file.as_ref().context("no file is open");
        match change {
            Change::Enter(name) => {
                if !reuse(parent, name, FileType::Directory, Mode::RWXU)? {
                    replace(parent, name, || fs::mkdirat(parent, &**name, Mode::RWXU))?;
                }
                self.directories.push(open_directory(parent, name)?);
            }
            Change::Leave(meta) => {
                let written = meta.write(parent);
                self.directories.pop();
                // The root belongs to the storage, and often only root may change it.
                if !self.directories.is_empty() {
                    written?;
                }
            }
            Change::Remove(name) => remove(parent, name)?,
            Change::Open { name, size, is_new } => {
                let file = if !is_new && reuse(parent, name, FileType::RegularFile, Mode::WUSR)? {
                    open(parent, name, OFlags::WRONLY)?
                } else {
                    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL;
                    replace(parent, name, || open(parent, name, flags))?
                };
                (self.file, self.run) = (Some((file, *size)), 0..0);
            }
            Change::Write { offset, data } => {
                let file = &file()?.0;
                file.write_all_at(data, *offset)?;
                let start = if self.run.end == *offset {
                    self.run.start
                } else {
                    *offset
                };
                let end = offset + data.len() as u64;
                self.run = start..end;
                if end - start >= WRITE_BACK {
                    let _ = fs::fadvise(
                        file,
                        start,
                        (end - start).try_into().ok(),
                        fs::Advice::DontNeed,
                    );
                    self.run.start = end;
                }
            }
            Change::Hole { offset, length } => {
                let (file, flags) = (
                    &file()?.0,
                    FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE,
                );
                if fs::fallocate(file, flags, *offset, *length).is_err() {
                    file.write_all_at(&vec![0; *length as usize], *offset)?;
                }
            }
            Change::Close(meta) => {
                let (file, size) = file()?;
                if file.metadata()?.len() != *size {
                    file.set_len(*size)?;
                }
                meta.write(file)?;
                self.file = None;
            }
            Change::Symlink { name, target, meta } => {
                replace(parent, name, || fs::symlinkat(&**target, parent, &**name))?;
                let (user, group) = (Uid::from_raw(meta.user), Gid::from_raw(meta.group));
                let itself = AtFlags::SYMLINK_NOFOLLOW;
                fs::chownat(parent, &**name, Some(user), Some(group), itself)?;
                fs::utimensat(parent, &**name, &meta.times(), itself)?;
            }
            Change::Fifo { name, meta } => {
                replace(parent, name, || fs::mkfifoat(parent, &**name, Mode::RWXU))?;
                meta.write(&open(parent, name, OFlags::RDONLY)?)?;
            }
            Change::Link { name, target } => {
                let mut names = target.split(|byte| *byte == SEPARATOR);
                let last = names.next_back().unwrap_or_default();
                let from =
                    names.try_fold(root.try_clone()?, |at, name| open_directory(&at, name))?;
                replace(parent, name, || {
                    fs::linkat(&from, last, parent, &**name, AtFlags::empty())
                })?;
            }
        }
        Ok(())
    }
}

/// Whether a name has this type. If so, its owner gets these rights.
fn reuse(parent: &File, name: &[u8], wanted: FileType, rights: Mode) -> Result<bool, Errno> {
    let found = stat(parent, name)?.filter(|stat| type_of(stat) == wanted);
    Ok(found
        .inspect(|stat| unlock(parent, name, stat, rights))
        .is_some())
}

fn replace<T>(
    parent: &File,
    name: &[u8],
    create: impl Fn() -> Result<T, Errno>,
) -> Result<T, Errno> {
    match create() {
        Err(Errno::EXIST) => remove(parent, name).and_then(|()| create()),
        created => created,
    }
}

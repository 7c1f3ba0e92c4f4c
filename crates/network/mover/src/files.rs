//! Access to files by one name in an open directory, which never follows a link.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context as _, Result};
use bytes::Bytes;
use rustix::fs::{self, AtFlags, FileType, Mode, OFlags, Stat, Timespec, Timestamps};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use crate::owners::Owners;

/// The directory at the root of a standby's volume with its state and journal.
pub(crate) const RECORDS: &str = ".krake-standby";
const ACL: &[u8] = b"system.posix_acl_access";
/// The longest list of attribute names, and the longest value, that Linux allows.
const MAX_ATTRIBUTE: usize = 64 << 10;

/// Whether a name at the root of a volume is not the application's.
pub(crate) fn is_reserved(name: &[u8]) -> bool {
    name == RECORDS.as_bytes() || name == b"lost+found"
}

/// Whether an extended attribute is copied. The others belong to the machine, or give privileges.
pub(crate) fn is_copied(attribute: &[u8]) -> bool {
    attribute.starts_with(b"user.") || attribute == ACL || attribute == b"system.posix_acl_default"
}

/// The volumes of a mover.
pub(crate) struct Tree {
    pub path: PathBuf,
    pub directory: File,
    /// Their names, in order.
    pub volumes: Vec<String>,
    /// The owners with which a scan sees the files.
    pub owners: Owners,
    /// Whether the storage has created all files again for a clone, so that their times of creation
    /// say nothing.
    pub is_recreated: bool,
}

impl Tree {
    pub fn at(path: &Path) -> Result<Self> {
        let read = || {
            let directory = File::open(path)?;
            let names = names(&directory)?.into_iter();
            let volumes = names
                .map(|name| String::from_utf8(name.into()))
                .collect::<Result<_, _>>()?;
            anyhow::Ok(Self {
                path: path.to_owned(),
                directory,
                volumes,
                owners: Owners::default(),
                is_recreated: false,
            })
        };
        read().with_context(|| format!("cannot list the volumes in {}", path.display()))
    }

    pub fn sync(&self) -> Result<()> {
        self.volumes.iter().try_for_each(|name| {
            let synced = open_directory(&self.directory, name.as_bytes()).and_then(fs::syncfs);
            synced.with_context(|| format!("cannot flush the volume {name}"))
        })
    }
}

/// A file without a name, which disappears when it is closed.
pub(crate) fn temporary(directory: &Path) -> Result<File> {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    let number = NEXT.fetch_add(1, Ordering::Relaxed);
    let path = directory.join(format!("temporary-{}-{number}", std::process::id()));
    let file = File::options()
        .read(true)
        .write(true)
        .create(true)
        .truncate(true)
        .open(&path);
    file.and_then(|file| std::fs::remove_file(&path).map(|()| file))
        .with_context(|| format!("cannot write in {}", directory.display()))
}

pub(crate) fn open(parent: &File, name: &[u8], flags: OFlags) -> Result<File, Errno> {
    let flags = flags | OFlags::NOFOLLOW | OFlags::CLOEXEC | OFlags::NONBLOCK | OFlags::NOCTTY;
    fs::openat(parent, name, flags, Mode::RUSR | Mode::WUSR).map(File::from)
}

pub(crate) fn open_directory(parent: &File, name: &[u8]) -> Result<File, Errno> {
    open(parent, name, OFlags::DIRECTORY)
}

/// `None`: there is no such file.
pub(crate) fn stat(parent: &File, name: &[u8]) -> Result<Option<Stat>, Errno> {
    match fs::statat(parent, name, AtFlags::SYMLINK_NOFOLLOW) {
        Err(Errno::NOENT | Errno::STALE) => Ok(None),
        found => found.map(Some),
    }
}

pub(crate) fn type_of(stat: &Stat) -> FileType {
    FileType::from_raw_mode(stat.st_mode)
}

/// The names in a directory, in order.
pub(crate) fn names(directory: &File) -> Result<Vec<Box<[u8]>>, Errno> {
    let mut names: Vec<Box<[u8]>> = Vec::new();
    let entries = match fs::Dir::read_from(directory) {
        Err(Errno::NOENT) => return Ok(names),
        entries => entries?,
    };
    for entry in entries {
        match entry?.file_name().to_bytes() {
            b"." | b".." => {}
            name => names.push(name.into()),
        }
    }
    names.sort_unstable();
    names.dedup();
    Ok(names)
}

/// Gives the owner of a file or directory these rights, which a mover that is not root needs. If
/// that fails and matters, the next access says so.
pub(crate) fn unlock(parent: &File, name: &[u8], stat: &Stat, rights: Mode) {
    let mode = Mode::from_raw_mode(stat.st_mode);
    if !mode.contains(rights) {
        let _ = fs::chmodat(parent, name, mode | rights, AtFlags::empty());
    }
}

/// Removes a name with all below it, if it exists.
pub(crate) fn remove(parent: &File, name: &[u8]) -> Result<(), Errno> {
    let Some(stat) = stat(parent, name)? else {
        return Ok(());
    };
    if type_of(&stat) != FileType::Directory {
        return fs::unlinkat(parent, name, AtFlags::empty());
    }
    unlock(parent, name, &stat, Mode::RWXU);
    let directory = open_directory(parent, name)?;
    names(&directory)?
        .iter()
        .try_for_each(|name| remove(&directory, name))?;
    fs::unlinkat(parent, name, AtFlags::REMOVEDIR)
}

/// Fills a buffer from a file, with zeros beyond its end.
pub(crate) fn read_padded(file: &File, mut into: &mut [u8], mut offset: u64) -> io::Result<()> {
    while !into.is_empty() {
        let count = file.read_at(into, offset)?;
        if count == 0 {
            break;
        }
        into = &mut into[count..];
        offset += count as u64;
    }
    into.fill(0);
    Ok(())
}

/// What is copied of a file besides its content.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Meta {
    pub user: u32,
    pub group: u32,
    pub mode: u32,
    /// Seconds and nanoseconds.
    pub modified: (i64, u32),
    pub attributes: Vec<(Bytes, Bytes)>,
}

impl Meta {
    /// All but the attributes.
    pub fn of(stat: &Stat) -> Self {
        Self {
            user: stat.st_uid,
            group: stat.st_gid,
            mode: stat.st_mode & 0o7777,
            modified: (stat.st_mtime, stat.st_mtime_nsec as u32),
            attributes: Vec::new(),
        }
    }

    pub fn read(file: &File, stat: &Stat) -> Result<Self, Errno> {
        let mut meta = Self::of(stat);
        for name in attribute_names(file)? {
            let mut value = vec![0; MAX_ATTRIBUTE];
            match fs::fgetxattr(file, &*name, &mut value[..]) {
                Err(Errno::NODATA) => {}
                length => meta
                    .attributes
                    .push((name, Bytes::copy_from_slice(&value[..length?]))),
            }
        }
        Ok(meta)
    }

    /// Opening a fifo would wake its writers, so its ACL is read by its path.
    pub fn of_fifo(parent: &File, name: &[u8], stat: &Stat) -> Result<Self, Errno> {
        let path = [
            format!("/proc/self/fd/{}/", parent.as_raw_fd()).as_bytes(),
            name,
        ]
        .concat();
        let (mut meta, mut value) = (Self::of(stat), vec![0; MAX_ATTRIBUTE]);
        match fs::lgetxattr(path, ACL, &mut value[..]) {
            Err(Errno::NODATA | Errno::NOTSUP | Errno::NOENT) => {}
            length => meta
                .attributes
                .push((ACL.into(), Bytes::copy_from_slice(&value[..length?]))),
        }
        Ok(meta)
    }

    pub fn times(&self) -> Timestamps {
        Timestamps {
            last_access: Timespec {
                tv_sec: 0,
                tv_nsec: fs::UTIME_OMIT,
            },
            last_modification: Timespec {
                tv_sec: self.modified.0,
                tv_nsec: self.modified.1.into(),
            },
        }
    }

    pub fn write(&self, file: &File) -> Result<()> {
        let (now, Self { user, group, .. }) = (file.metadata()?, self);
        if (now.uid(), now.gid()) != (*user, *group) {
            std::os::unix::fs::fchown(file, Some(*user), Some(*group))
                .with_context(|| format!("cannot set the owner {user}:{group}"))?;
        }
        for name in attribute_names(file)? {
            fs::fremovexattr(file, &*name)?;
        }
        // An ACL comes last, because it may take away the right to set the other attributes.
        for (name, value) in self.attributes.iter().rev() {
            fs::fsetxattr(file, &**name, value, fs::XattrFlags::empty())
                .with_context(|| format!("cannot set the attribute {}", name.escape_ascii()))?;
        }
        fs::fchmod(file, Mode::from_raw_mode(self.mode))?;
        Ok(fs::futimens(file, &self.times())?)
    }
}

fn attribute_names(file: &File) -> Result<Vec<Bytes>, Errno> {
    // Most files have none, and need no large buffer.
    if let Ok(0) | Err(Errno::NOTSUP) = fs::flistxattr(file, &mut [0_u8; 1][..]) {
        return Ok(Vec::new());
    }
    let mut list = vec![0_u8; MAX_ATTRIBUTE];
    let length = fs::flistxattr(file, &mut list[..])?;
    let names = list[..length]
        .split(|byte| *byte == 0)
        .filter(|name| is_copied(name));
    let mut names: Vec<_> = names.map(Bytes::copy_from_slice).collect();
    names.sort();
    Ok(names)
}

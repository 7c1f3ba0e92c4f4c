//! The directory of a catalog: creating it, opening it, and finding out whether it has room.

use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use krake_model::ids::GroupId;
use krake_model::revision::Revision;

use super::error::lack;
use super::files::SNAPSHOT_PREFIX;
use super::rollback::check_rollback;
use super::{Disk, DiskError, Problem, record};
use crate::log::GroupLog;
use crate::medium::{Directory, RealDirectory};
use crate::wal::{Owner, Wal, WalError};

/// A file that is written and removed to find out whether there is room. It is large enough for the
/// spare segments, too, which were given up.
const PROBE: &str = "room.tmp";
pub(super) const PROBE_BYTES: usize = 64 * 1024 * 1024;

/// The place of a catalog, from which it can be opened again after a failure.
pub(crate) trait Location: Send {
    /// Opens the catalog and reads the log of every group.
    fn open(&self) -> Result<(Disk, Vec<(GroupId, GroupLog)>), DiskError>;
    /// Finds out whether there is enough room to continue.
    fn has_room(&self) -> Result<bool, DiskError>;
}

/// A directory of the file system.
#[derive(Debug)]
pub(crate) struct DirectoryLocation {
    pub(crate) path: PathBuf,
    pub(crate) owner: Owner,
}

impl Location for DirectoryLocation {
    fn open(&self) -> Result<(Disk, Vec<(GroupId, GroupLog)>), DiskError> {
        check_rollback(&RealDirectory::new(&self.path), &self.path)?;
        Disk::open(&self.path, self.owner)
    }

    fn has_room(&self) -> Result<bool, DiskError> {
        let free = nix::sys::statvfs::statvfs(&self.path).ok();
        #[allow(clippy::unnecessary_cast, reason = "the types differ between systems")]
        let free = free.map(|disk| disk.blocks_available() as u64 * disk.fragment_size() as u64);
        let bytes = PROBE_BYTES + 2 * self.largest_snapshot();
        has_room(&RealDirectory::new(&self.path), &self.path, free, bytes)
    }
}

impl DirectoryLocation {
    /// The size of the largest snapshot, in bytes. The next one can be twice as large, and is
    /// written beside it.
    fn largest_snapshot(&self) -> usize {
        let entries = std::fs::read_dir(&self.path)
            .into_iter()
            .flatten()
            .flatten();
        let snapshots = entries.filter(|entry| {
            let name = entry.file_name();
            name.to_string_lossy().starts_with(SNAPSHOT_PREFIX)
        });
        let sizes = snapshots.filter_map(|entry| entry.metadata().ok());
        sizes.map(|file| file.len() as usize).max().unwrap_or(0)
    }
}

/// Whether `bytes` can be written, enough for a segment and the next snapshot. This writes them for
/// a test, since a quota or the file system may not allow what is `free`. It does not try without
/// enough free space, because other programs could not write for that moment.
pub(crate) fn has_room(
    directory: &dyn Directory,
    path: &Path,
    free: Option<u64>,
    bytes: usize,
) -> Result<bool, DiskError> {
    if free.is_some_and(|free| free < bytes as u64) {
        return Ok(false);
    }
    let probe = |zeros: &[u8]| {
        let file = directory.create(PROBE)?;
        for piece in 0..bytes.div_ceil(zeros.len()) {
            file.write_at((piece * zeros.len()) as u64, zeros)?;
        }
        file.sync()
    };
    let written = probe(&[0; 64 * 1024]);
    let removed = match directory.remove(PROBE) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    };
    match removed.and(written) {
        Ok(()) => Ok(true),
        Err(error) if lack(&error).is_some() => Ok(false),
        Err(error) => Err(Problem {
            path: path.to_owned(),
        }
        .of(WalError::Io(error))),
    }
}

/// Creates an empty catalog in the directory `path`, which must not exist or be empty.
///
/// # Errors
/// [`DiskError::Present`], or if it cannot be written.
pub fn create(path: &Path, owner: Owner) -> Result<(), DiskError> {
    let io = |error: std::io::Error| DiskError::Io(format!("{}: {error}", path.display()));
    // The catalog holds secrets of users.
    let mut builder = std::fs::DirBuilder::new();
    builder.recursive(true).mode(0o700);
    builder.create(path).map_err(io)?;
    let directory = RealDirectory::new(path);
    if !directory.list().map_err(io)?.is_empty() {
        return Err(DiskError::Present(path.to_owned()));
    }
    create_in(&directory, owner).map_err(|error| {
        Problem {
            path: path.to_owned(),
        }
        .of(error)
    })?;
    // The name of the directory has to be durable, too.
    if let Some(parent) = path.parent() {
        std::fs::File::open(parent)
            .and_then(|parent| parent.sync_all())
            .map_err(io)?;
    }
    Ok(())
}

/// The owner of the catalog in the directory `path`, which may be damaged. It changes no file.
pub fn owner_of(path: &Path) -> Option<Owner> {
    crate::wal::owner_of(&RealDirectory::new(path))
}

pub(crate) fn create_in(directory: &dyn Directory, owner: Owner) -> Result<(), WalError> {
    let nothing = record::encode(&[], Revision::NONE)
        .map_err(|error| std::io::Error::other(error.to_string()))?;
    Wal::create(directory, owner, &nothing).map(|_| ())
}

//! Failures of the catalog's files, with what an operator can do about each.

use std::path::PathBuf;

use krake_model::codec::CodecError;
use krake_model::ids::GroupId;
use nix::errno::Errno;
use thiserror::Error;

use crate::wal::{Owner, WalError};

/// A failure of the catalog's files. The host stops, because it must not act on a state that is not
/// on the disk.
#[derive(Debug, Error)]
pub enum DiskError {
    /// Reading or writing failed.
    #[error("the catalog's files failed: {0}")]
    Io(String),
    /// A file cannot be read.
    #[error("the catalog's files failed: {0}")]
    Unread(String),
    /// Room on the disk is missing, or file descriptors. Nothing of the last write may be relied
    /// on. The catalog can be opened again later, as after a crash.
    #[error("{0}")]
    Full(String),
    /// The catalog does not exist.
    #[error("there is no catalog in {}: what this node promised to the others is lost", .0.display())]
    Missing(PathBuf),
    /// The catalog exists already.
    #[error("there is a catalog in {} already", .0.display())]
    Present(PathBuf),
    /// The catalog belongs to another node.
    #[error("the catalog in {} is of node {} in federation {}: files of two data directories were mixed", path.display(), owner.node, owner.federation)]
    Foreign {
        /// The directory.
        path: PathBuf,
        /// The owner of the files.
        owner: Owner,
    },
    /// A file is damaged: its contents are not what was written.
    #[error("{} is damaged at byte {offset}: {reason}", path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// The position in the file.
        offset: u64,
        /// What is wrong.
        reason: String,
    },
    /// A file has a newer version than this program reads.
    #[error("{} was written by a newer version of krake-node: {reason}", path.display())]
    Version {
        /// The file.
        path: PathBuf,
        /// The version that was found.
        reason: String,
    },
    /// The files were rolled back: they lack entries that this node has acknowledged. It must not
    /// vote with them.
    #[error(
        "the catalog's files were rolled back, perhaps by an old copy or snapshot of the disk: this node has acknowledged entry {acknowledged} of group {group}, but its log ended at {last}. Run `krake-node rejoin`: it puts the files aside and gets everything from the other nodes. If these have no quorum without this node (one of two sites), first restore the catalog on one of them: run `krake-node backup` and `krake-node restore` there"
    )]
    RolledBack {
        /// The group.
        group: GroupId,
        /// The last entry that this node has acknowledged.
        acknowledged: u64,
        /// The last entry in the log.
        last: u64,
    },
    /// A record cannot be encoded.
    #[error("a record of group {group} cannot be written: {source}")]
    Encode {
        /// The group.
        group: GroupId,
        /// The reason.
        source: CodecError,
    },
}

/// Adds the path to errors of the log.
pub(super) struct Problem {
    pub(super) path: PathBuf,
}

impl Problem {
    pub(super) fn of(&self, error: WalError) -> DiskError {
        match error {
            WalError::Io(error) => match lack(&error) {
                Some(lack) => {
                    let path = self.path.display();
                    DiskError::Full(format!("the catalog in {path} cannot be written: {lack}"))
                }
                None => DiskError::Io(error.to_string()),
            },
            WalError::Unread { error, .. } if lack(&error).is_some() => {
                self.of(WalError::Io(error))
            }
            WalError::Unread { file, error } => {
                let path = self.path.join(file);
                DiskError::Unread(format!("{} cannot be read: {error}", path.display()))
            }
            WalError::Missing => DiskError::Missing(self.path.clone()),
            WalError::Foreign(owner) => DiskError::Foreign {
                path: self.path.clone(),
                owner,
            },
            WalError::Damaged {
                file,
                offset,
                reason,
            } => DiskError::Damaged {
                path: self.path.join(file),
                offset,
                reason,
            },
            WalError::Version { file, reason } => DiskError::Version {
                path: self.path.join(file),
                reason,
            },
        }
    }
}

/// What is missing and what to do, if the files themselves are intact.
pub(super) fn lack(error: &std::io::Error) -> Option<&'static str> {
    if matches!(
        error.kind(),
        std::io::ErrorKind::StorageFull | std::io::ErrorKind::QuotaExceeded
    ) {
        return Some("there is no space left; free 256 MiB or more");
    }
    match Errno::from_raw(error.raw_os_error()?) {
        Errno::EMFILE => {
            Some("this process has reached its limit of open files and connections; raise it")
        }
        Errno::ENFILE => Some("the system has reached its limit of open files; close some"),
        _ => None,
    }
}

pub(super) fn damaged(name: &str, reason: String) -> WalError {
    WalError::Damaged {
        file: name.to_owned(),
        offset: 0,
        reason,
    }
}

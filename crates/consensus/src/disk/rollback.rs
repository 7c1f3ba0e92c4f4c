//! The lasting proof that the files were replaced by older ones.

use std::path::Path;

use krake_model::ids::GroupId;
use serde::{Deserialize, Serialize};

use super::files::read_kept;
use super::{DiskError, Problem};
use crate::medium::Directory;
use crate::wal::WalError;

/// See [`super::Disk::keep_rollback`].
pub(super) const ROLLBACK: &str = "set-back";
pub(super) const ROLLBACK_VERSION: u8 = 1;

/// Proof that this node's files were rolled back: a log that ends at `last` although entries up to
/// `acknowledged` were here. That cannot happen otherwise, because a replica acknowledges an entry
/// only after the sync.
///
/// Either a leader knows that this replica had them, or this replica leads and another one has them
/// committed, although this one sent it nothing beyond `last`.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Rollback {
    pub(crate) group: GroupId,
    pub(crate) acknowledged: u64,
    pub(crate) last: u64,
}

impl From<Rollback> for DiskError {
    fn from(found: Rollback) -> Self {
        let Rollback {
            group,
            acknowledged,
            last,
        } = found;
        Self::RolledBack {
            group,
            acknowledged,
            last,
        }
    }
}

/// Fails if the files were once found to be rolled back. They can be read, as for a backup, but the
/// node must not vote with them.
pub(crate) fn check_rollback(directory: &dyn Directory, path: &Path) -> Result<(), DiskError> {
    match read_kept::<Rollback>(directory, ROLLBACK, ROLLBACK_VERSION) {
        Err(WalError::Unread { error, .. }) if error.kind() == std::io::ErrorKind::NotFound => {
            Ok(())
        }
        Ok(found) => Err(found.into()),
        Err(error) => Err(Problem {
            path: path.to_owned(),
        }
        .of(error)),
    }
}

//! Removes from the files all bytes that the log no longer needs: dropped entries in segments, and
//! the contents of earlier segments in reused files.
//!
//! A new segment begins in an empty file. The entries that are needed are written again, the older
//! segments go as usual, and then the files in reserve are removed.

use std::collections::BTreeMap;

use krake_model::ids::GroupId;
use krake_model::revision::Revision;
use tracing::warn;

use super::{Disk, DiskError};
use crate::medium::Store;
use crate::wal::WalError;

/// The file with [`Purged`].
pub(super) const PURGED: &str = "purged";
pub(super) const PURGED_VERSION: u8 = 1;

/// For each group: the revision of the last request for a purge that is finished.
pub(crate) type Purged = BTreeMap<GroupId, Revision>;

/// A purge under way.
pub(super) struct Purging {
    /// What is finished with it.
    purged: Purged,
    /// The first segment that stays.
    pub(super) first: u64,
    /// The removal of the files in reserve, once the older segments are among them.
    removal: Option<Box<dyn Store>>,
}

impl Disk {
    pub(crate) const fn purged(&self) -> &Purged {
        &self.purged
    }

    pub(crate) const fn is_purging(&self) -> bool {
        self.purging.is_some()
    }

    /// Whether the files need the entry at `index`, because no stored snapshot has replaced it.
    pub(crate) fn needs(&self, group: GroupId, index: u64) -> bool {
        let state = self.states.get(&group);
        state.is_some_and(|state| state.start.0 < index)
    }

    /// Begins a purge for these requests. The files must not need the entries up to them.
    pub(crate) fn begin_purge(
        &mut self,
        requests: impl Iterator<Item = (GroupId, Revision)>,
    ) -> Result<(), DiskError> {
        let mut purged = self.purged.clone();
        purged.extend(requests);
        self.purging = Some(Purging {
            purged,
            first: self.wal.current() + 1,
            removal: None,
        });
        self.rotate()?;
        self.drop_old()
    }

    /// Continues the purge, and returns whether it has ended. [`Self::purged`] says with which
    /// result. After an error nothing may be written any more.
    pub(crate) fn continue_purge(&mut self) -> Result<bool, DiskError> {
        let Some(purging) = &mut self.purging else {
            return Ok(true);
        };
        if self.wal.oldest().0 < purging.first {
            return Ok(false);
        }
        let removal = match &mut purging.removal {
            Some(removal) => removal,
            None => match self.directory.remove_retired() {
                Ok(removal) => purging.removal.insert(removal),
                Err(error) => return Err(self.problem(WalError::Io(error))),
            },
        };
        match removal.proceed() {
            Ok(false) => return Ok(false),
            Ok(true) => {
                let purged = std::mem::take(&mut purging.purged);
                self.keep(PURGED, PURGED_VERSION, &purged)?;
                self.purged = purged;
            }
            Err(error) => {
                warn!(%error, "a file with replaced values could not be removed; this is tried again");
            }
        }
        self.purging = None;
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use krake_model::codec;

    use super::*;

    #[test]
    fn the_finished_purges_are_these_bytes() {
        let bytes = hex::decode("010100000000000000020000000000000000000000").unwrap();
        let purged = Purged::from([(GroupId::from_number(2), Revision::NONE)]);
        assert_eq!(codec::encode(PURGED_VERSION, &purged).unwrap(), bytes);
        let read: Purged = codec::decode(PURGED_VERSION, &bytes, bytes.len()).unwrap();
        assert_eq!(read, purged);
    }
}

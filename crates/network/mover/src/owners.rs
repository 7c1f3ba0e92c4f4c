//! The owners of files, for movers that lack root's permissions in their volumes.
//!
//! A receiver that is not root tells its sender which owners it can give. The sender then sees its
//! own files with those, so indexes and digests agree at both ends.

use std::fs::File;
use std::os::unix::fs::{MetadataExt as _, fchown};

use anyhow::{Context as _, Result};
use nix::unistd::{Gid, Uid, getegid, geteuid, getgroups, setgid, setgroups, setuid};
use rustix::fs::{self, AtFlags, OFlags};
use rustix::io::Errno;

use crate::control::User;
use crate::files::{self, Meta, Tree};
use crate::index::Hash;

/// Begins a hash that stands for a user and a group.
const MARK: [u8; 8] = *b"owners/1";
/// The name of a file that exists for a moment.
const PROBE: &[u8] = b".krake-probe";

/// The pairs of user and group that a receiver can give. Empty if it can give all.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Owners(Vec<(u32, u32)>);

/// Creates a file in the first volume, and removes it again.
fn probe<T>(tree: &Tree, look: impl FnOnce(&File) -> std::io::Result<T>) -> Result<T> {
    let name = tree.volumes.first().context("there is no volume")?;
    let root = files::open_directory(&tree.directory, name.as_bytes())?;
    let before = Meta::of(&fs::fstat(&root)?);
    let found = look(&files::open(&root, PROBE, OFlags::WRONLY | OFlags::CREATE)?);
    fs::unlinkat(&root, PROBE, AtFlags::empty())?;
    let _ = fs::futimens(&root, &before.times());
    Ok(found?)
}

impl Owners {
    /// Those of this process. The first pair is that of a new file, which the storage may dictate.
    pub fn of_receiver(tree: &Tree) -> Self {
        let new = (!geteuid().is_root()).then(|| probe(tree, File::metadata));
        let Some(Ok(new)) = new else {
            return Self::default();
        };
        let others = getgroups().into_iter().flatten().chain([getegid()]);
        let groups = [new.gid()].into_iter().chain(others.map(Gid::as_raw));
        Self(groups.map(|group| (new.uid(), group)).collect())
    }

    /// Their form in a listing.
    pub fn hashes(&self) -> impl Iterator<Item = Hash> {
        self.0.iter().map(|(user, group)| {
            let ids = u64::from(*user) << 32 | u64::from(*group);
            (u128::from(u64::from_be_bytes(MARK)) << 64 | u128::from(ids)).to_be_bytes()
        })
    }

    /// Adds the pair that a hash stands for. Returns whether it is one.
    pub fn take(&mut self, hash: Hash) -> bool {
        let (ids, is_pair) = (u128::from_be_bytes(hash), hash.starts_with(&MARK));
        // Linux allows a process no more groups.
        if is_pair && self.0.len() <= 1 << 16 {
            self.0.push(((ids >> 32) as u32, ids as u32));
        }
        is_pair
    }

    /// Gives a file the receiver's user, and keeps its group if the receiver has that.
    pub fn map(&self, mut meta: Meta) -> Meta {
        let same = self.0.iter().find(|(_, group)| *group == meta.group);
        if let Some(pair) = same.or(self.0.first()) {
            (meta.user, meta.group) = *pair;
        }
        meta
    }
}

/// Whether an error says that the storage refuses root, as NFS does with `root_squash`.
pub(crate) fn refuses_root(error: &anyhow::Error) -> bool {
    matches!(
        crate::problem::number(error),
        Some(Errno::ACCESS | Errno::PERM)
    ) && geteuid().is_root()
}

/// Makes the whole process the application's user, permanently.
pub(crate) fn assume(user: &User) -> Result<()> {
    let groups = Vec::from_iter(user.groups.iter().copied().map(Gid::from_raw));
    setgroups(&groups)?;
    setgid(groups.first().copied().unwrap_or(Gid::from_raw(user.id)))?;
    Ok(setuid(Uid::from_raw(user.id))?)
}

/// The same if root cannot give a file to that user. A receiver has to know that before it writes,
/// because the user could not change what root has created.
pub(crate) fn assume_if_refused(tree: &Tree, user: &User) -> Result<()> {
    let tried = geteuid()
        .is_root()
        .then(|| probe(tree, |file| fchown(file, Some(user.id), None)));
    match tried {
        Some(Err(error)) if refuses_root(&error) => assume(user),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_gets_the_receivers_user_and_keeps_a_group_of_it() {
        let (own, mut told) = (Owners(vec![(70, 71), (70, 0)]), Owners::default());
        let mapped = |owners: &Owners, user, group| {
            let meta = owners.map(Meta {
                user,
                group,
                ..Meta::default()
            });
            (meta.user, meta.group)
        };
        assert!(!told.take([7; 16]));
        assert_eq!(mapped(&told, 5, 6), (5, 6));
        assert!(own.hashes().all(|hash| told.take(hash)));
        assert_eq!(
            [mapped(&told, 5, 6), mapped(&told, 5, 0)],
            [(70, 71), (70, 0)]
        );
    }
}

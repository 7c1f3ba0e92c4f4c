//! The changes that a pass finds, and the receiver's check of them.

use anyhow::{Result, ensure};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::files::{Meta, is_copied, is_reserved};
use crate::index::{CHUNK, SEPARATOR};

/// The deepest directory. Each level takes a file descriptor and some stack.
pub(crate) const MAX_DEPTH: usize = 256;
/// The stack of the thread that walks directories. Unoptimised code takes over 8 KiB for a level.
pub(crate) const STACK_BYTES: usize = MAX_DEPTH * 64 * 1024;
/// The largest file in bytes, which is that of ext4.
pub(crate) const MAX_SIZE: u64 = 1 << 44;
/// The longest name in bytes that Linux allows.
const MAX_NAME: usize = 255;
/// The longest target of a symbolic link in bytes that Linux allows.
const MAX_TARGET: usize = 4095;

/// A step of a walk through the volumes. Each name is one in the directory that was entered last,
/// and replaces anything else of that name. Applying a pass twice does no harm.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Change {
    /// Enters a directory, or at the top a volume.
    Enter(Bytes),
    Leave(Meta),
    Remove(Bytes),
    /// Opens a regular file. A new one shares nothing with what had its name.
    Open {
        name: Bytes,
        size: u64,
        is_new: bool,
    },
    Write {
        offset: u64,
        data: Bytes,
    },
    Hole {
        offset: u64,
        length: u64,
    },
    Close(Meta),
    Symlink {
        name: Bytes,
        target: Bytes,
        meta: Meta,
    },
    Fifo {
        name: Bytes,
        meta: Meta,
    },
    /// A hard link to a path from the root of the same volume.
    Link {
        name: Bytes,
        target: Bytes,
    },
}

impl Change {
    pub fn name(&self) -> Option<&Bytes> {
        match self {
            Self::Enter(name)
            | Self::Remove(name)
            | Self::Open { name, .. }
            | Self::Symlink { name, .. }
            | Self::Fifo { name, .. }
            | Self::Link { name, .. } => Some(name),
            _ => None,
        }
    }

    pub fn meta(&self) -> Option<&Meta> {
        match self {
            Self::Leave(meta)
            | Self::Close(meta)
            | Self::Symlink { meta, .. }
            | Self::Fifo { meta, .. } => Some(meta),
            _ => None,
        }
    }
}

/// A path for a message.
pub(crate) fn shown(path: &[u8]) -> String {
    format!(
        "{:?}",
        String::from_utf8_lossy(path).replace(char::from(SEPARATOR), "/")
    )
}

/// Follows a stream of changes, and refuses those that are malformed or would leave their volume.
#[derive(Default)]
pub(crate) struct Position {
    /// The path that the last change was about.
    path: Vec<Bytes>,
    /// The directories that are entered.
    pub depth: usize,
    /// The size of the open file.
    size: Option<u64>,
}

impl Position {
    pub fn shown(&self) -> String {
        shown(&self.path.join(&SEPARATOR))
    }

    pub fn advance(&mut self, change: &Change) -> Result<()> {
        let needs_file = matches!(
            change,
            Change::Write { .. } | Change::Hole { .. } | Change::Close(_)
        );
        let has_directory = self.depth > 0 || matches!(change, Change::Enter(_));
        ensure!(
            has_directory && needs_file == self.size.is_some(),
            "it is out of order"
        );
        if !needs_file {
            self.path.truncate(self.depth);
        }
        if let Some(name) = change.name() {
            check_name(name, self.depth == 1)?;
            self.path.push(name.clone());
        }
        if let Some(meta) = change.meta() {
            let is_valid = meta.mode <= 0o7777
                && meta.modified.1 < 1_000_000_000
                && meta.user.max(meta.group) < u32::MAX
                && meta.attributes.iter().all(|(name, _)| is_copied(name));
            ensure!(
                is_valid,
                "its owner, mode, time or attributes are not allowed"
            );
        }
        match change {
            Change::Enter(_) => {
                ensure!(self.depth < MAX_DEPTH, "the directory is too deep");
                self.depth += 1;
            }
            Change::Leave(_) => self.depth -= 1,
            Change::Open { size, .. } => {
                ensure!(*size <= MAX_SIZE, "the file is too large");
                self.size = Some(*size);
            }
            Change::Write { offset, data } => self.check_range(*offset, data.len() as u64)?,
            Change::Hole { offset, length } => self.check_range(*offset, *length)?,
            Change::Close(_) => self.size = None,
            Change::Symlink { target, .. } => {
                ensure!(
                    (1..=MAX_TARGET).contains(&target.len()) && !target.contains(&0),
                    "the link has no valid target"
                );
            }
            Change::Link { target, .. } => {
                for (depth, name) in target.split(|byte| *byte == SEPARATOR).enumerate() {
                    check_name(name, depth == 0)?;
                }
            }
            Change::Remove(_) | Change::Fifo { .. } => {}
        }
        Ok(())
    }

    fn check_range(&self, offset: u64, length: u64) -> Result<()> {
        let fits =
            (1..=CHUNK).contains(&length) && Some(offset.saturating_add(length)) <= self.size;
        ensure!(fits, "{length} bytes at {offset} do not fit into the file");
        Ok(())
    }
}

fn check_name(name: &[u8], is_at_root: bool) -> Result<()> {
    let is_bad = matches!(name, b"" | b"." | b"..")
        || name.len() > MAX_NAME
        || name.contains(&b'/')
        || name.contains(&0)
        || (is_at_root && is_reserved(name));
    ensure!(
        !is_bad,
        "the name {} is not allowed",
        shown(&name[..name.len().min(MAX_NAME)])
    );
    Ok(())
}

//! Reads the files that consist of one frame: snapshots, and the small ones beside the log.

use krake_model::codec::{self, RECORD_BYTES_MAX};
use krake_model::ids::GroupId;
use serde::de::DeserializeOwned;

use super::damaged;
use crate::frame::{self, Found};
use crate::machine::Machine;
use crate::medium::Directory;
use crate::wal::{self, WalError};
use crate::wire::Snapshot;

pub(super) const SNAPSHOT_VERSION: u8 = 1;
pub(super) const SNAPSHOT_PREFIX: &str = "snapshot-";

pub(super) fn snapshot_name(group: GroupId) -> String {
    format!("{SNAPSHOT_PREFIX}{:05}", group.number())
}

/// The payload of a file that consists of one frame.
fn read_whole<'a>(bytes: &'a [u8], name: &str) -> Result<&'a [u8], WalError> {
    let Found::Frame { payload, .. } = frame::read(bytes, 0, 1, frame::SECTOR) else {
        let reason = "its contents are not what was written";
        return Err(damaged(name, reason.to_owned()));
    };
    Ok(payload)
}

pub(super) fn read_snapshot(
    directory: &dyn Directory,
    name: &str,
) -> Result<(GroupId, Snapshot), WalError> {
    decode_snapshot(&wal::read_file(directory, name)?, name)
}

/// Decodes the contents of the file `name`.
pub(super) fn decode_snapshot(bytes: &[u8], name: &str) -> Result<(GroupId, Snapshot), WalError> {
    let payload = read_whole(bytes, name)?;
    let (group, snapshot): (GroupId, Snapshot) = codec::decode_large(SNAPSHOT_VERSION, payload)
        .map_err(|error| WalError::undecoded(name.to_owned(), &error))?;
    Machine::check_version(&snapshot.data)
        .map_err(|error| WalError::undecoded(name.to_owned(), &error))?;
    if snapshot_name(group) != name {
        let reason = format!("it is the snapshot of group {group}");
        return Err(damaged(name, reason));
    }
    Ok((group, snapshot))
}

/// Reads a file that [`super::Disk::keep`] has written.
pub(super) fn read_kept<T: DeserializeOwned>(
    directory: &dyn Directory,
    name: &str,
    version: u8,
) -> Result<T, WalError> {
    let bytes = wal::read_file(directory, name)?;
    let payload = read_whole(&bytes, name)?;
    codec::decode(version, payload, RECORD_BYTES_MAX)
        .map_err(|error| WalError::undecoded(name.to_owned(), &error))
}

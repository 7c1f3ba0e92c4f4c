//! The messages between movers, and their encoding. `link::PROTOCOL` has their version.

use std::io::{BufRead, Read, Write};

use anyhow::{Result, ensure};
use krake_model::Timestamp;
use krake_model::transfer::Problem;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::change::Change;
use crate::index::{Hash, Item};
use crate::prefixes::{Answer, Question};

/// The longest message in bytes. It has room for a chunk of a file, or for all its attributes.
const MAX_MESSAGE: usize = 2 << 20;
/// The longest line of JSON in bytes. It has room for the addresses of thousands of pods.
const MAX_LINE: u64 = 256 << 10;

/// From a sender to its receiver. All but `Change`, `Again` and `Compare` end with [`Reply::Done`].
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Request {
    /// Checks that both ends have the same idea of the transfer, and touches nothing.
    Hello {
        volumes: Vec<String>,
        is_standby: bool,
    },
    /// Commits the prepared capture if it has this time, and otherwise gives it up.
    Settle(Option<Timestamp>),
    /// Asks for the index of the volumes, to which the following changes refer.
    List,
    Change(Change),
    /// Stands for a write of data that the receiver has named in [`Reply::Has`].
    Again {
        offset: u64,
        hash: Hash,
    },
    /// Ends a pass, and puts it on disk.
    End,
    /// The changes so far are a capture. Applying them takes these bytes more in each volume.
    Prepare {
        at: Timestamp,
        growth: Vec<u64>,
    },
    /// Compares the volumes with this digest.
    Verify(Hash),
    /// Ends the last pass of this stop, once the receiver has the same order.
    Finish(u32),
    /// As `List`, without the hashes of large files.
    ListBriefly,
    Compare(Question),
}

/// From a receiver to its sender.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Reply {
    Done(Holdings),
    Item(Item),
    /// An interrupted refresh has left data with this hash, or it stands for [`crate::owners`].
    Has(Hash),
    /// May come at any time, and is the last reply.
    Failed(Problem),
    Compared(Answer),
}

/// What a receiver has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Holdings {
    /// The newest capture that one of its volumes has committed.
    pub committed: Option<Timestamp>,
    /// The stop whose last pass is complete.
    pub finished: Option<u32>,
}

/// Writes a message after its length.
pub(crate) fn write(to: &mut impl Write, message: &impl Serialize) -> Result<()> {
    let bytes = bincode::serde::encode_to_vec(message, bincode::config::standard())?;
    ensure!(
        bytes.len() <= MAX_MESSAGE,
        "a message of {} bytes is too long",
        bytes.len()
    );
    to.write_all(&(bytes.len() as u32).to_le_bytes())?;
    Ok(to.write_all(&bytes)?)
}

/// Reads a message. `None`: the input has ended before it.
pub(crate) fn read<T: DeserializeOwned>(from: &mut impl Read) -> Result<Option<T>> {
    let mut length = [0; 4];
    if from.read(&mut length[..1])? == 0 {
        return Ok(None);
    }
    from.read_exact(&mut length[1..])?;
    let length = u32::from_le_bytes(length) as usize;
    ensure!(
        length <= MAX_MESSAGE,
        "a message of {length} bytes is too long"
    );
    let mut bytes = vec![0; length];
    from.read_exact(&mut bytes)?;
    let config = bincode::config::standard().with_limit::<MAX_MESSAGE>();
    Ok(Some(bincode::serde::decode_from_slice(&bytes, config)?.0))
}

pub(crate) fn write_line(mut to: impl Write, message: &impl Serialize) -> Result<()> {
    let mut line = serde_json::to_vec(message)?;
    line.push(b'\n');
    Ok(to.write_all(&line)?)
}

pub(crate) fn read_line<T: DeserializeOwned>(from: &mut impl BufRead) -> Result<T> {
    let mut line = Vec::new();
    ensure!(
        from.take(MAX_LINE).read_until(b'\n', &mut line)? > 0,
        "the connection was closed"
    );
    Ok(serde_json::from_slice(&line)?)
}

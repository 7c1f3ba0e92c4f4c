//! Commands, their results, and the errors of all requests to the catalog.

use bytes::Bytes;
use krake_model::{ids::GroupId, revision::Revision};
use serde::{Deserialize, Serialize};

/// Bytes of one key at most.
pub const KEY_BYTES_MAX: usize = 1024;
/// Bytes of all operations of one command at most (2 MiB). A command is one Raft entry.
pub const COMMAND_BYTES_MAX: usize = 2 * 1024 * 1024;
/// Operations of one command at most.
pub const OPERATIONS_MAX: usize = 256;

/// Identifies a command. A command that is proposed again under the same id applies once.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct RequestId(u128);

impl RequestId {
    /// A new id from 128 random bits.
    pub fn random() -> Self {
        Self(rand::random())
    }

    /// An id with a given value, for tests and simulations.
    pub const fn from_number(number: u128) -> Self {
        Self(number)
    }
}

/// The condition on a key under which a command applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Expect {
    /// Anything, present or not.
    Any,
    /// Not present.
    Absent,
    /// Present, whatever its revision.
    Present,
    /// Present and last written at this revision.
    Revision(Revision),
}

/// One step of a command. All steps apply, or none.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operation {
    /// Writes a value.
    Put {
        /// The key.
        key: String,
        /// The new value.
        #[serde(deserialize_with = "krake_model::codec::copied")]
        value: Bytes,
        /// The condition.
        expect: Expect,
    },
    /// Removes a key. Does nothing if the key is absent and the condition allows that.
    Delete {
        /// The key.
        key: String,
        /// The condition.
        expect: Expect,
    },
    /// Writes nothing, but makes the whole command depend on a condition.
    Check {
        /// The key.
        key: String,
        /// The condition.
        expect: Expect,
    },
}

impl Operation {
    /// Its key.
    pub fn key(&self) -> &str {
        match self {
            Self::Put { key, .. } | Self::Delete { key, .. } | Self::Check { key, .. } => key,
        }
    }

    pub(crate) const fn expect(&self) -> Expect {
        match self {
            Self::Put { expect, .. } | Self::Delete { expect, .. } | Self::Check { expect, .. } => {
                *expect
            }
        }
    }

    /// The bytes of its key and value.
    pub fn bytes(&self) -> usize {
        self.key().len()
            + match self {
                Self::Put { value, .. } => value.len(),
                Self::Delete { .. } | Self::Check { .. } => 0,
            }
    }
}

/// A conditional change of one group's map. It has the new values themselves, never an instruction
/// such as "merge this", so that every replica applies it alike, in every version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Command {
    /// Makes it harmless to propose the command again.
    pub request: RequestId,
    /// The steps, in order. A key appears at most once.
    pub operations: Vec<Operation>,
}

impl Command {
    /// Bytes of its keys and values.
    pub(crate) fn value_bytes(&self) -> usize {
        self.operations.iter().map(Operation::bytes).sum()
    }

    /// A command under a new random request id.
    pub fn new(operations: Vec<Operation>) -> Self {
        Self {
            request: RequestId::random(),
            operations,
        }
    }

    /// Checks the limits on keys, values and operations.
    ///
    /// # Errors
    /// [`ProposeError::Invalid`] or [`ProposeError::TooLarge`].
    pub fn validate(&self) -> Result<(), ProposeError> {
        if self.operations.is_empty() || self.operations.len() > OPERATIONS_MAX {
            return Err(ProposeError::Invalid(format!(
                "a command has 1 to {OPERATIONS_MAX} operations, not {}",
                self.operations.len()
            )));
        }
        let mut keys = std::collections::BTreeSet::new();
        for operation in &self.operations {
            let key = operation.key();
            if key.is_empty() || key.len() > KEY_BYTES_MAX {
                return Err(ProposeError::Invalid(format!(
                    "a key has 1 to {KEY_BYTES_MAX} bytes, not {}",
                    key.len()
                )));
            }
            if self.operations.len() > 1 && !keys.insert(key) {
                return Err(ProposeError::Invalid(format!(
                    "key `{key}` appears twice in one command"
                )));
            }
        }
        let bytes: usize = self.operations.iter().map(Operation::bytes).sum();
        if bytes > COMMAND_BYTES_MAX {
            return Err(ProposeError::TooLarge {
                bytes,
                limit: COMMAND_BYTES_MAX,
            });
        }
        Ok(())
    }
}

/// The place in the log at which a command took effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Committed {
    /// The revision of everything that it wrote.
    pub revision: Revision,
    /// The Raft term of its log entry.
    pub term: u64,
    /// The index of its log entry.
    pub index: u64,
}

/// Why a command did not take effect, or why that is not known.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum ProposeError {
    /// A condition did not hold. Nothing changed.
    #[error("key `{key}` is not as expected: it is {}", describe(*.actual))]
    Conflict {
        /// The first key whose condition failed.
        key: String,
        /// The revision of the key, if it exists.
        actual: Option<Revision>,
    },
    /// There was no answer in time. The command may still apply: repeat it under the same request
    /// id.
    #[error("group {group} did not answer within the time limit; it may have lost its quorum")]
    Timeout {
        /// The group.
        group: GroupId,
    },
    /// The command is larger than allowed.
    #[error("the change has {bytes} bytes, the limit is {limit}")]
    TooLarge {
        /// Bytes of the command.
        bytes: usize,
        /// Bytes allowed.
        limit: usize,
    },
    /// The command breaks a rule.
    #[error("invalid command: {0}")]
    Invalid(String),
    /// The group has reached its limit, see [`crate::GROUP_BYTES_MAX`].
    #[error(
        "the catalog is full: group {group} may have at most {limit} bytes now; delete applications or records that are no longer needed"
    )]
    Full {
        /// The group.
        group: GroupId,
        /// Bytes allowed.
        limit: usize,
    },
    /// This node does not hold the group.
    #[error("this node does not hold group {group}")]
    UnknownGroup {
        /// The group.
        group: GroupId,
    },
    /// The host has stopped or failed.
    #[error("the catalog of this node has stopped")]
    Stopped,
    /// The disk of this node is full or hangs, and no other node leads the group.
    #[error(
        "this node cannot write: its disk is full or does not answer, or it has too many files open; ask another node, or see its log"
    )]
    DiskFull,
    /// The group does not remember whether an earlier attempt took effect, because too much was
    /// written since. This attempt did not. Repeating it does not help, unless no other node was
    /// asked: then propose it for the first time as of `newest`.
    #[error(
        "it is not known whether this change took effect in group {group}: the first answer was lost, and too much was written since; check, and repeat the change if it is missing"
    )]
    Forgotten {
        /// The group.
        group: GroupId,
        /// The group's newest revision at that moment.
        newest: Revision,
    },
    /// The group has too many uncommitted writes. This command was not proposed.
    #[error("too much is being written to group {group}; try again")]
    Busy {
        /// The group.
        group: GroupId,
    },
}

fn describe(actual: Option<Revision>) -> String {
    actual.map_or_else(
        || "absent".to_owned(),
        |revision| format!("at revision {}", revision.number()),
    )
}

/// Why a linearizable read failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// The leader of the group did not confirm the read in time.
    #[error(
        "group {group} could not confirm the read within the time limit; it may have lost its quorum"
    )]
    Timeout {
        /// The group.
        group: GroupId,
    },
    /// This node does not hold the group.
    #[error("this node does not hold group {group}")]
    UnknownGroup {
        /// The group.
        group: GroupId,
    },
    /// The host has stopped or failed.
    #[error("the catalog of this node has stopped")]
    Stopped,
    /// The disk of this node is full or hangs, so its data may be old.
    #[error(
        "this node cannot write: its disk is full or does not answer, or it has too many files open; ask another node, or see its log"
    )]
    DiskFull,
}

/// Why the leadership of a group was not transferred.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum TransferError {
    /// This node does not hold the group.
    #[error("this node does not hold group {group}")]
    UnknownGroup {
        /// The group.
        group: GroupId,
    },
    /// The group has no leader that could hand over.
    #[error("group {group} has no leader now; it may have lost its quorum")]
    NoLeader {
        /// The group.
        group: GroupId,
    },
    /// Only a voter can lead.
    #[error("replica {to} does not vote in group {group}")]
    NotVoter {
        /// The group.
        group: GroupId,
        /// The replica that should lead.
        to: u64,
    },
    /// The new leader does not answer the present one.
    #[error("replica {to} has not answered the leader of group {group} lately")]
    Silent {
        /// The group.
        group: GroupId,
        /// The replica that should lead.
        to: u64,
    },
    /// The transfer was begun but is not known to be complete. It may still happen within an
    /// election timeout.
    #[error("leadership of group {group} did not reach replica {to} within the time limit")]
    Timeout {
        /// The group.
        group: GroupId,
        /// The replica that should lead.
        to: u64,
    },
    /// The host has stopped or failed.
    #[error("the catalog of this node has stopped")]
    Stopped,
}

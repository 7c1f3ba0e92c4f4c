//! Bugs that can be switched on, to prove that the simulator finds them. A build without debug
//! assertions has no trace of them.

use std::cell::Cell;

/// A planted bug. Each was found in some real system.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Bug {
    /// A write is acknowledged before it is on the disk.
    AcknowledgedBeforeSync,
    /// A vote is forgotten by a restart.
    VoteNotWritten,
    /// A term is forgotten by a restart.
    TermNotWritten,
    /// A read is answered once it is confirmed, although the entries before it are not applied yet.
    ReadBeforeApplied,
    /// A leader answers reads without asking a majority.
    ReadWithoutQuorum,
    /// A learner never asks its leader for reads, so they wait permanently.
    OnlyVotersRead,
    /// A repeated request is applied again.
    RequestAppliedTwice,
    /// A repeated request is applied although the group does not remember whether it was applied
    /// before.
    ForgottenRequestApplied,
    /// Only repetitions of a request say since when it may have taken effect. But the first attempt
    /// may arrive last.
    FirstAttemptUndated,
    /// A client takes "not remembered" for "it had no effect", although an earlier attempt got no
    /// answer.
    LostAnswerIgnored,
    /// A snapshot lacks the answers to earlier requests.
    SnapshotForgetsRequests,
    /// A snapshot has an index that it does not cover yet.
    SnapshotAheadOfItself,
    /// A snapshot has the members of a later change, which is then applied twice.
    MembersChangedTwice,
    /// Entries that a new leader replaced come back with a restart.
    TruncationNotWritten,
    /// The condition of a write is not checked.
    ConditionIgnored,
    /// The revisions of a new leader do not begin above those of the old one.
    StampsStartAnew,
    /// A segment of the log is dropped although entries in it are needed.
    SegmentDroppedEarly,
    /// A late snapshot replaces a newer map.
    OldSnapshotInstalled,
    /// A new snapshot takes effect before it is on the disk.
    SnapshotNotSynced,
    /// Two reads use the same context.
    ReusedReadContext,
    /// A node relies on records of a killed process that were never synced.
    ReadBackNotSynced,
    /// A node relies on records whose sync has failed. The system would not write them again by
    /// itself.
    ReadBackNotWritten,
    /// Remains of an earlier segment in a reused file are taken for records.
    LeftoversRead,
    /// The clock is forgotten by a restart.
    ClockForgotten,
    /// Stamps are taken for closed although entries with such stamps are under way.
    ClosedAtCommit,
    /// Pieces of a snapshot are joined in the order in which they arrive, and the checksum is
    /// ignored.
    PieceOrderIgnored,
    /// Appends have the wrong index, as the library sometimes makes them.
    EntriesOutOfPlace,
    /// Entries that were applied early are applied again in their round.
    AppliedAgain,
    /// A leader keeps its group although it lost the link to a voter and another voter hears all.
    LostLinksIgnored,
}

impl Bug {
    /// Whether this build can switch bugs on. A Cargo feature would not do: a build of the whole
    /// workspace would give it to the node, too.
    pub const AVAILABLE: bool = cfg!(any(test, debug_assertions));

    /// All planted bugs.
    pub const ALL: [Self; 29] = [
        Self::AcknowledgedBeforeSync,
        Self::VoteNotWritten,
        Self::TermNotWritten,
        Self::ReadBeforeApplied,
        Self::ReadWithoutQuorum,
        Self::OnlyVotersRead,
        Self::RequestAppliedTwice,
        Self::ForgottenRequestApplied,
        Self::FirstAttemptUndated,
        Self::LostAnswerIgnored,
        Self::SnapshotForgetsRequests,
        Self::SnapshotAheadOfItself,
        Self::MembersChangedTwice,
        Self::TruncationNotWritten,
        Self::ConditionIgnored,
        Self::StampsStartAnew,
        Self::SegmentDroppedEarly,
        Self::OldSnapshotInstalled,
        Self::SnapshotNotSynced,
        Self::ReusedReadContext,
        Self::ReadBackNotSynced,
        Self::ReadBackNotWritten,
        Self::LeftoversRead,
        Self::ClockForgotten,
        Self::ClosedAtCommit,
        Self::PieceOrderIgnored,
        Self::EntriesOutOfPlace,
        Self::AppliedAgain,
        Self::LostLinksIgnored,
    ];

    /// The name on a command line.
    pub fn name(self) -> String {
        let mut name = String::new();
        for letter in format!("{self:?}").chars() {
            if letter.is_ascii_uppercase() && !name.is_empty() {
                name.push('-');
            }
            name.push(letter.to_ascii_lowercase());
        }
        name
    }
}

thread_local! {
    static PLANTED: Cell<Option<Bug>> = const { Cell::new(None) };
}

/// Switches a bug on for this thread, or all off.
pub(crate) fn plant(bug: Option<Bug>) {
    PLANTED.set(bug);
}

/// Whether a bug is switched on.
pub(crate) fn has(bug: Bug) -> bool {
    Bug::AVAILABLE && PLANTED.get() == Some(bug)
}

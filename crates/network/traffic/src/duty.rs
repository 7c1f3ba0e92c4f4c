//! What each phase of a move means for the connections to a copy.

use krake_model::assignment::AssignedCopy;
use krake_model::phase::Phase;

/// What a copy does for the clients of its application.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Duty {
    /// It gets the connections as soon as it is ready.
    Serves,
    /// It has proven itself, and gets the connections until its successor is ready.
    Drains,
    /// It is being removed.
    Ends,
}

impl Duty {
    /// The duty of one copy of an assignment that is in this phase.
    pub fn of(phase: &Phase, copy: &AssignedCopy) -> Self {
        let (serves, drains) = match phase {
            Phase::Unplaced | Phase::Returning { .. } => (None, None),
            Phase::Running(new) | Phase::Recreating { new, .. } => (Some(new), None),
            Phase::Surging { old, new } => (Some(new), Some(old)),
            Phase::Stranded { old } => (None, Some(old)),
            Phase::Stopping { old, .. } => (None, old.as_ref()),
        };
        if serves == Some(copy) {
            Self::Serves
        } else if drains == Some(copy) {
            Self::Drains
        } else {
            Self::Ends
        }
    }
}

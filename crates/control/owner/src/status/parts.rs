//! What a status makes of each phase of a move.

use krake_model::application::CopyStatus;
use krake_model::assignment::AssignedCopy;
use krake_model::decision::Target;
use krake_model::phase::Phase;

/// The backends that a status speaks of. It shows all other copies as being removed.
#[derive(Clone, Copy)]
pub(super) struct Parts<'a> {
    /// The copy whose state is the state of the application.
    pub(super) current: Option<&'a AssignedCopy>,
    /// The copy that the application moves away from, while it still runs.
    pub(super) previous: Option<&'a AssignedCopy>,
    /// Where the application starts when another copy has ended.
    pub(super) next: Option<&'a Target>,
}

impl<'a> Parts<'a> {
    pub(super) fn of(phase: &'a Phase) -> Self {
        let (current, previous, next) = match phase {
            Phase::Unplaced | Phase::Returning { .. } => (None, None, None),
            Phase::Running(new) | Phase::Recreating { new, .. } => (Some(new), None, None),
            Phase::Surging { old, new } => (Some(new), Some(old), None),
            Phase::Stranded { old } => (None, Some(old), None),
            Phase::Stopping { next, old } => (None, old.as_ref(), Some(next)),
        };
        Self {
            current,
            previous,
            next,
        }
    }

    /// Whether a copy of the assignment is being removed.
    pub(super) fn removes(self, copy: &AssignedCopy) -> bool {
        ![self.current, self.previous].contains(&Some(copy))
    }
}

/// The status of one copy of an assignment.
pub(super) type Shown<'a> = (&'a AssignedCopy, CopyStatus);

/// The status of the copy that has one of the [`Parts`].
pub(super) fn status_of<'a>(
    copies: &'a [Shown<'_>],
    part: Option<&AssignedCopy>,
) -> Option<&'a CopyStatus> {
    let found = copies.iter().find(|(copy, _)| Some(*copy) == part);
    found.map(|(_, status)| status)
}

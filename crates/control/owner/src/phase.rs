//! The phases of a move, as an assignment shows them.

use krake_model::Timestamp;
use krake_model::application::CopyRole;
use krake_model::assignment::Assigned;
use krake_model::assignment::AssignedCopy;
use krake_model::decision::Target;

/// Where an application is in its life. Copies that are being removed may exist in every phase.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// It has no site.
    Unplaced,
    /// One copy runs, or starts.
    Running(AssignedCopy),
    /// The new copy starts beside the old one (`surge`).
    Surging {
        old: AssignedCopy,
        new: AssignedCopy,
    },
    /// The site of the new copy has left the federation, and the old copy still runs.
    Stranded { old: AssignedCopy },
    /// The old copy has to end before the next one starts (`recreate`, `exclusive`).
    Stopping { next: Target },
    /// The old copy has ended, and its site keeps room until the new one is ready.
    Recreating { new: AssignedCopy, back: Target },
    /// The next site has dropped out after the old copy was told to end.
    Returning { back: Target },
}

impl Phase {
    pub(crate) fn of(assign: &Assigned) -> Self {
        let copy = |role: CopyRole| assign.copy(role).cloned();
        let (new, old) = (copy(CopyRole::Active), copy(CopyRole::Outgoing));
        match (assign.pending.clone(), new, old, assign.back.clone()) {
            (Some(next), ..) => Self::Stopping { next },
            (None, Some(new), Some(old), _) => Self::Surging { old, new },
            (None, None, Some(old), _) => Self::Stranded { old },
            (None, Some(new), None, Some(back)) => Self::Recreating { new, back },
            (None, None, None, Some(back)) => Self::Returning { back },
            (None, Some(copy), None, None) => Self::Running(copy),
            (None, None, None, None) => Self::Unplaced,
        }
    }
}

pub(crate) fn set_role(copy: &mut AssignedCopy, role: CopyRole, now: Timestamp) {
    if copy.role != role {
        copy.role = role;
        copy.since = now;
    }
}

/// Gives the copy at `target` a role, and adds it if there is none.
pub(crate) fn assign_role(assign: &mut Assigned, target: &Target, role: CopyRole, now: Timestamp) {
    match assign.copies.iter_mut().find(|copy| copy.target == *target) {
        Some(copy) => set_role(copy, role, now),
        None => assign.copies.push(AssignedCopy {
            target: target.clone(),
            role,
            since: now,
        }),
    }
}

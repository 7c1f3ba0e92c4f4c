//! The phases of a move, as an assignment shows them.
//!
//! The owner, the status, the traffic and the plain objects each match on [`Phase`] without a
//! wildcard, so the compiler names every place that a new phase concerns.

use crate::application::CopyRole;
use crate::assignment::{Assigned, AssignedCopy};
use crate::decision::Target;

/// Where an application is in its life. Copies that are being removed may exist in every phase.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Phase {
    /// It has no site.
    #[default]
    Unplaced,
    /// One copy runs, or starts.
    Running(AssignedCopy),
    /// The new copy starts beside the old one (`surge`).
    Surging {
        /// The copy that serves until the new one has proven itself.
        old: AssignedCopy,
        /// The copy that starts.
        new: AssignedCopy,
    },
    /// The old copy still runs, and has no successor: the site of the new copy has left the
    /// federation, or the application runs at fewer sites.
    Stranded {
        /// The copy that still runs.
        old: AssignedCopy,
    },
    /// A copy has to end before the next one starts (`recreate`, `exclusive`).
    Stopping {
        /// Where the next copy starts.
        next: Target,
        /// The old copy of an unfinished `surge`, which serves in the meantime.
        old: Option<AssignedCopy>,
    },
    /// The old copy has ended, and its site keeps room until the new one is ready.
    Recreating {
        /// The copy that starts.
        new: AssignedCopy,
        /// Where the old copy ran.
        back: Target,
    },
    /// The next site has dropped out after the old copy was told to end.
    Returning {
        /// Where the old copy ran.
        back: Target,
    },
}

impl Phase {
    /// The phase of an assignment.
    pub fn of(assign: &Assigned) -> Self {
        // Every field and role is named, so that a new one does not compile until it is judged
        // here.
        let Assigned {
            copies,
            pending,
            back,
            uid: _,
            app: _,
            generation: _,
            from_silent: _,
            replicas: _,
            lease: _,
            carry_over: _,
            variant: _,
            // The application is `Running` during a precopy, and `Stopping` during the last pass.
            transfers: _,
            // The singletons change their copy within any phase.
            singletons: _,
            // The application is `Surging` meanwhile.
            awaited: _,
        } = assign;
        let (mut new, mut old) = (None, None);
        for copy in copies {
            match copy.role {
                CopyRole::Active => new = new.or_else(|| Some(copy.clone())),
                CopyRole::Outgoing => old = old.or_else(|| Some(copy.clone())),
                CopyRole::Deleting => {}
            }
        }
        match (pending.clone(), new, old, back.clone()) {
            (Some(next), _, old, _) => Self::Stopping { next, old },
            (None, Some(new), Some(old), _) => Self::Surging { old, new },
            (None, None, Some(old), _) => Self::Stranded { old },
            (None, Some(new), None, Some(back)) => Self::Recreating { new, back },
            (None, None, None, Some(back)) => Self::Returning { back },
            (None, Some(copy), None, None) => Self::Running(copy),
            (None, None, None, None) => Self::Unplaced,
        }
    }
}

//! Changes the roles of the copies in an assignment.

use krake_model::Timestamp;
use krake_model::application::CopyRole;
use krake_model::assignment::Assigned;
use krake_model::assignment::AssignedCopy;
use krake_model::decision::Target;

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

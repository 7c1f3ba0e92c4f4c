//! Copies that a restored catalog does not know, because they were assigned after the backup.

use krake_model::application::CopyRole;
use krake_model::assignment::{Assigned, AssignedCopy, CopyReport, ReportedState};
use krake_model::decision::Target;
use krake_model::{Epoch, NodeId};

use crate::classify::is_up;
use crate::roles::set_role;
use crate::world::World;
use crate::{Memory, StoredApp};

/// The newest copy that is reported as running from before a restore, at a node that no assignment
/// names. `epoch` is that of any assignment of the application.
pub(crate) fn forgotten<'a>(
    app: &StoredApp,
    epoch: Option<Epoch>,
    is_named: impl Fn(NodeId) -> bool,
    memory: &'a Memory,
    world: &dyn World,
) -> Option<(&'a CopyReport, Target)> {
    let incarnation = epoch.map_or(u32::MAX, |epoch| epoch.incarnation);
    let is_forgotten = |report: &&CopyReport| {
        let runs = matches!(
            report.state,
            ReportedState::Progressing | ReportedState::Ready | ReportedState::Degraded
        );
        let is_older = report.uid == app.uid && report.epoch.incarnation < incarnation;
        is_older && runs && !is_named(report.node)
    };
    let reports = memory.copies.reports.iter().filter(is_forgotten);
    let found = reports.max_by_key(|report| report.epoch)?;
    let is_there = |target: &&Target| target.node == found.node && target.backend == found.backend;
    let mut targets = world.sites().iter().map(|site| &site.target);
    Some((found, targets.find(is_there)?.clone()))
}

/// Adds a reported copy that the restored catalog does not know. It had replaced the copies that
/// the catalog names, and replaces them again, unless the application has been up at one of them
/// since the restore.
pub(crate) fn recall(app: &StoredApp, memory: &Memory, world: &dyn World) -> Option<Assigned> {
    let is_named = |node: NodeId| app.copies().any(|copy| copy.target.node == node);
    let (found, target) = forgotten(app, app.epoch(), is_named, memory, world)?;
    let mut next = app.next_assignment();
    let active = next.copy(CopyRole::Active);
    let reported = active.and_then(|copy| memory.copies.newest(app, &copy.target));
    let is_up = reported.is_some_and(|report| report.epoch > found.epoch && is_up(report));
    // A copy that has been up since the restore has the newest data, even if it is down now.
    let is_replaced = is_up || memory.copies.was_ready > Some(found.epoch);
    let now = world.now();
    let role = if is_replaced || app.deleting {
        CopyRole::Deleting
    } else {
        next = Assigned {
            copies: next.copies,
            lease: next.lease,
            ..Assigned::empty(app.uid, app.app.clone(), app.generation)
        };
        // The word in a restored pin is older than this copy, and must not abandon its machines.
        let pin = app.policy.pin.as_deref().filter(|_| app.keeps_machines());
        next.carry_over.pinned = pin.map(|pin| pin.requested_at.clone());
        for copy in &mut next.copies {
            set_role(copy, CopyRole::Deleting, now);
        }
        CopyRole::Active
    };
    next.copies.push(AssignedCopy {
        target,
        role,
        since: now,
    });
    Some(next)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Play, abandon_for, running_machine};

    #[test]
    fn a_restored_pin_does_not_abandon_a_newer_machine() {
        let mut play = running_machine();
        play.report(2, ReportedState::Ready).has_data = true;
        abandon_for(&mut play, "site1");
        play.incarnation = 7;
        play.app.assign.as_mut().unwrap().1.incarnation = 7;
        play.report(1, ReportedState::Failed).ready = 0;
        play.settle();
        play.report(1, ReportedState::Gone);
        play.report(2, ReportedState::Ready).has_data = true;
        play.pass(120_000);
        play.settle();
        assert_eq!(play.copies(), "site2:active");
    }

    #[test]
    fn a_copy_of_after_the_backup_takes_its_place_unless_the_app_is_up_where_the_catalog_says() {
        let restored = || {
            let mut play = Play::new(&[20.0, 25.0]);
            play.settle();
            play.report(2, ReportedState::Ready);
            play.incarnation = 7;
            let (_, epoch) = play.app.assign.as_mut().unwrap();
            epoch.incarnation = play.incarnation;
            assert_eq!(play.copies(), "site1:active");
            play
        };
        // After a restore, the other members come back later.
        let mut play = restored();
        play.world.isolated = true;
        play.settle();
        assert_eq!(play.copies(), "site1:deleting site2:active");
        play.world.isolated = false;
        play.report(2, ReportedState::Ready);
        play.report(1, ReportedState::Gone);
        play.settle();
        assert_eq!(play.copies(), "site2:active");
        let shown = play.app.decision.as_ref().unwrap().chosen.clone();
        assert_eq!(shown.unwrap().site, "site2");

        // It has been up since the restore, and is being updated now.
        let mut play = restored();
        play.memory.copies.was_ready = play.app.assign.as_ref().map(|(_, epoch)| *epoch);
        play.report(1, ReportedState::Progressing);
        play.settle();
        assert_eq!(play.copies(), "site1:active site2:deleting");

        let mut play = restored();
        play.report(1, ReportedState::Ready);
        play.settle();
        assert_eq!(play.copies(), "site1:active site2:deleting");
        play.report(2, ReportedState::Gone);
        play.settle();
        assert_eq!(play.copies(), "site1:active");

        // No copy is left behind.
        let mut play = restored();
        play.app.deleting = true;
        play.settle();
        assert_eq!(play.copies(), "site1:deleting site2:deleting");

        // When the backup was taken, the application waited for a site.
        let mut play = restored();
        play.app.assign = None;
        play.settle();
        assert_eq!(play.copies(), "site2:active");
    }
}

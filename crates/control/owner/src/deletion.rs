//! Deleting an application: it is gone when each site has confirmed that, or is named in a
//! tombstone.

use krake_model::application::CopyRole;
use krake_model::assignment::{AssignedCopy, Tombstone};
use krake_model::phase::Phase;

use crate::classify::{State, classify};
use crate::roles::set_role;
use crate::world::{Liveness, World};
use crate::{Memory, Step, StoredApp};

pub(crate) fn plan_deletion(app: &StoredApp, memory: &Memory, world: &dyn World) -> Step {
    let Some(assign) = app.assigned() else {
        return Step::Finish(None);
    };
    let now = world.now();
    if !matches!(Phase::of(assign), Phase::Unplaced | Phase::Returning { .. }) {
        let mut next = assign.clone();
        next.pending = None;
        for copy in &mut next.copies {
            set_role(copy, CopyRole::Deleting, now);
        }
        return Step::Assign(Box::new(next), None);
    }
    let left: Vec<&AssignedCopy> = assign
        .copies
        .iter()
        .filter(|c| {
            classify(app, memory, world, &c.target) != State::Gone
                && !world.has_left(&c.target.node)
        })
        .collect();
    // The tombstone makes the site's node remove the copy when the site or its cluster is back.
    let is_away = |copy: &&AssignedCopy| {
        let (target, limit) = (&copy.target, app.policy.detect_after);
        world.liveness(&target.node, limit) == Liveness::Lost
            || memory.copies.is_silent(target, world.steady(), limit)
    };
    if !left.iter().all(is_away) {
        return Step::Wait(world.steady().plus_millis(1000));
    }
    if left.is_empty() {
        return Step::Finish(None);
    }
    // Copies that were being removed before the deletion have older data.
    let newest = assign.copies.iter().max_by_key(|copy| copy.since);
    let data_at = assign.last_place().or(newest.map(|copy| &copy.target));
    let claims = &app.status.claims;
    let has_data = app.order.is_none() && !claims.is_empty();
    Step::Finish(Some(Tombstone {
        uid: app.uid,
        app: app.app.clone(),
        targets: left.into_iter().map(|c| c.target.clone()).collect(),
        deleted_at: now,
        deletes_volumes: !app.keeps_volumes,
        data: data_at
            .filter(|_| has_data)
            .map(|at| (at.clone(), claims.clone())),
    }))
}

#[cfg(test)]
mod tests {
    use krake_model::application::ApplicationStatus;

    use crate::testing::node;
    use crate::testing::{Play, condition, shown};
    use krake_model::assignment::ReportedState;

    #[test]
    fn a_deleted_app_goes_when_every_site_has_confirmed_or_leaves_a_tombstone() {
        let mut play = Play::new(&[300.0, 20.0]);
        play.settle();
        play.app.deleting = true;
        play.settle();
        assert_eq!(play.copies(), "site2:deleting");
        assert!(!play.finished);
        play.report(2, ReportedState::Gone);
        play.settle();
        assert!(play.finished && play.tombstone.is_none());

        let mut play = Play::new(&[300.0, 20.0]);
        play.settle();
        play.world.lost.insert(node(2));
        play.app.deleting = true;
        play.settle();
        assert!(play.finished);
        assert_eq!(play.tombstone.unwrap().targets[0].site, "site2");
    }

    #[test]
    fn a_deletion_does_not_wait_for_a_cluster_that_has_been_silent_for_long() {
        let mut play = Play::new(&[300.0, 20.0]);
        play.settle();
        play.world.sites[1].unhealthy = Some("connection refused".to_owned());
        play.app.deleting = true;
        let limit = play.app.policy.detect_after.as_millis() as i64;
        play.settle();
        play.pass(limit - 1);
        play.settle();
        assert!(!play.finished, "it may only restart");
        play.pass(1);
        let status = shown(&play, &ApplicationStatus::default());
        let why =
            "is being removed at site2 (its cluster does not answer, so its state is unknown)";
        let expected = ["False", "Deleting", why];
        assert_eq!(condition(&status, "Ready"), Some(expected));
        play.settle();
        assert!(play.finished);
        assert_eq!(play.tombstone.unwrap().targets[0].site, "site2");
    }
}

//! An application waits longer for a node that has announced its restart, because the cluster keeps
//! running it.

use std::time::Duration;

use krake_model::application::FailoverMode;
use krake_model::decision::Target;
use krake_placement::decide::SiteState;
use krake_spec::ResolvedPolicy;

use crate::world::{Liveness, World};

/// How long a node that was stopped in order may be silent before it counts as lost.
pub const RESTART_TIME: Duration = Duration::from_secs(120);

/// How the node of a site appears to an application that has a copy there.
pub fn liveness_of(policy: &ResolvedPolicy, world: &dyn World, target: &Target) -> Liveness {
    let limit = if waits_for_restart(policy, world, target) {
        policy.detect_after.max(RESTART_TIME)
    } else {
        policy.detect_after
    };
    world.liveness(&target.node, limit)
}

/// Whether only the announcement keeps the site from counting as lost.
pub(crate) fn is_awaited(policy: &ResolvedPolicy, world: &dyn World, target: &Target) -> bool {
    world.liveness(&target.node, policy.detect_after) == Liveness::Lost
        && liveness_of(policy, world, target) != Liveness::Lost
}

/// Waiting helps only an application that keeps running and is meant to stay. The guard stops an
/// exclusive one when its lease ends.
fn waits_for_restart(policy: &ResolvedPolicy, world: &dyn World, target: &Target) -> bool {
    let keeps_it = |site: &SiteState| {
        site.target == *target && !site.is_silent() && !site.leaving && !site.draining
    };
    world.is_restarting(&target.node)
        && policy.failover_mode != FailoverMode::Exclusive
        && world.sites().iter().any(keeps_it)
}

#[cfg(test)]
mod tests {
    use krake_model::assignment::ReportedState;

    use super::*;
    use crate::testing::{Play, node};

    /// An application whose node has announced a restart, and has been silent for a minute.
    fn restarting() -> Play {
        let mut play = Play::new(&[20.0, 300.0]);
        play.settle();
        play.report(1, ReportedState::Ready);
        play.world.restarting.insert(node(1), RESTART_TIME / 2);
        play
    }

    #[test]
    fn an_app_waits_two_minutes_for_a_node_that_restarts() {
        let mut play = restarting();
        play.pass(60_000);
        let look = play.settle();
        assert_eq!(play.copies(), "site1:active");
        assert!(look <= play.world.now.plus_millis(1000));

        play.world.restarting.insert(node(1), RESTART_TIME);
        play.settle();
        assert!(play.copies().contains("site2:active"), "{}", play.copies());
    }

    #[test]
    fn an_app_does_not_wait_if_it_would_not_keep_running_there() {
        let cases: [fn(&mut Play); 4] = [
            |play| play.app.policy.failover_mode = FailoverMode::Exclusive,
            |play| play.world.sites[0].unhealthy = Some("connection refused".to_owned()),
            |play| play.world.sites[0].draining = true,
            |play| play.world.sites[0].leaving = true,
        ];
        for (number, change) in cases.into_iter().enumerate() {
            let mut play = restarting();
            change(&mut play);
            let seen = liveness_of(&play.app.policy, &play.world, &play.world.sites[0].target);
            assert_eq!(seen, Liveness::Lost, "case {number}");
        }
    }
}

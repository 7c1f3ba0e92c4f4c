//! The part of an application in exchanges: when it takes part, and what follows for its
//! assignment.

use std::borrow::Cow;

use krake_model::application::FailoverMode;
use krake_model::decision::{Target, Trigger};
use krake_model::phase::Phase;
use krake_model::{AppKey, AppUid, DecisionRecord, Resources, Timestamp};
use krake_placement::decide::{Problem, SiteState};
use krake_placement::exchange::Stake;
use krake_placement::trade::{Newcomer, exchanged};
use serde::{Deserialize, Serialize};

use crate::classify::is_up;
use crate::memory::HOLD_MS;
use crate::migration::moved;
use crate::placement::problem_for;
use crate::queue::passing_refusal;
use crate::world::{Liveness, World};
use crate::{Memory, Step, StoredApp};

/// A question to the owner of a copy that is in the way of another application.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Displace {
    /// The copy's application.
    pub app: AppKey,
    /// Its identity.
    pub uid: AppUid,
    /// Where it runs.
    pub site: Target,
    /// The application that wants its place.
    pub newcomer: Newcomer,
}

/// What a site was told of a copy.
#[derive(Clone, Debug, PartialEq)]
pub struct Told {
    /// The application's identity.
    pub uid: AppUid,
    /// The site.
    pub site: Target,
    /// How often its node had started. It forgets what it knows when it restarts.
    pub boot: u64,
    /// What it was told.
    pub stake: Stake,
}

/// Whether an application could stay where it is, and only moves to a better site.
pub fn is_voluntary(record: &DecisionRecord) -> bool {
    let mut candidates = record.candidates.iter();
    record.trigger == Trigger::Timer
        && candidates.any(|candidate| {
            record.previous.as_ref() == Some(&candidate.target) && candidate.score.is_some()
        })
}

/// Whether a move has to wait, because the application has moved often, or because an exchange is
/// going on that will give it a place.
pub(crate) fn must_wait(memory: &Memory, record: &DecisionRecord, now: Timestamp) -> bool {
    let trade = &memory.trade;
    if is_voluntary(record) {
        !trade.is_idle() || !trade.may_move(now)
    } else {
        record.previous.is_none() && trade.destination().is_some()
    }
}

/// What the application needs with the pods that run of it now.
pub fn needs_now(app: &StoredApp, memory: &Memory) -> Resources {
    let running = app
        .active()
        .and_then(|copy| memory.copies.current(app, &copy.target));
    crate::ends::needs(app, memory, &app.needs, running).resources
}

/// Whether an application can take part in an exchange: its newest version is up, and it is not
/// moving.
fn is_settled(app: &StoredApp, memory: &Memory) -> bool {
    // Exchanges weigh scores, and know nothing of wishes or other slots.
    let several = app.policy.several.as_deref();
    if app.order.is_some() || several.is_some_and(crate::wishes::has_wishes) {
        return false;
    }
    // A Job would start over, and waits for its turn in the queues.
    if app.app.is_job() {
        return false;
    }
    let is_at_rest = match app.assigned().map(Phase::of) {
        None => return true,
        Some(Phase::Unplaced) => true,
        Some(Phase::Running(copy)) => memory.copies.current(app, &copy.target).is_some_and(is_up),
        Some(_) => false,
    };
    // An exclusive application stops before it moves, which no gain of others is worth.
    let may_run_twice = app.policy.failover_mode != FailoverMode::Exclusive;
    !app.deleting && is_at_rest && may_run_twice && app.is_newest()
}

/// The problem with sites that have refused the application for lack of room as full ones, so that
/// an exchange may help there.
fn with_full_sites<'a>(memory: &Memory, problem: &'a Problem) -> Cow<'a, Problem> {
    let refused = |site: &SiteState| passing_refusal(memory, &site.target).is_some();
    if !problem.sites.iter().any(refused) {
        return Cow::Borrowed(problem);
    }
    let mut problem = problem.clone();
    for site in problem.sites.iter_mut().filter(|site| refused(site)) {
        let reason = passing_refusal(memory, &site.target);
        site.refusals.retain(|why| Some(&**why) != reason);
        site.free = Resources::ZERO;
    }
    Cow::Owned(problem)
}

/// Looks for an exchange that would help an application that stays where it is, or has no site.
pub(crate) fn look(app: &StoredApp, memory: &mut Memory, world: &dyn World, problem: &Problem) {
    if !world.exchanges() || !is_settled(app, memory) {
        return;
    }
    let problem = with_full_sites(memory, problem);
    let stake = memory.trade.look(&problem);
    let Some((stake, site)) = stake.zip(problem.current.clone()) else {
        return;
    };
    let boot = world.boot(&site.node);
    let known = memory.told.as_ref();
    let known = known.filter(|told| told.site == site && told.boot == boot);
    let is_news = match known {
        Some(told) => told.stake.differs(&stake),
        // Without a word of its owner, a copy stays.
        None => stake.losses.iter().any(Option::is_some),
    };
    let uid = app.uid;
    memory.untold = is_news.then(|| {
        Box::new(Told {
            uid,
            site,
            boot,
            stake,
        })
    });
}

/// Another application wants the place of this one. Returns whether there will be an offer.
pub fn displace(
    app: &StoredApp,
    memory: &mut Memory,
    world: &dyn World,
    request: Displace,
) -> bool {
    let is_meant = app.uid == request.uid
        && world.exchanges()
        && app.active().is_some_and(|one| one.target == request.site);
    if !is_meant || !is_settled(app, memory) || memory.search.reserved.is_some() {
        return false;
    }
    let problem = problem_for(app, memory, world, Trigger::Timer);
    let problem = with_full_sites(memory, &problem).into_owned();
    memory.trade.displace(request.newcomer, &problem)
}

/// Assigns an application to the site where an exchange has made room for it.
pub(crate) fn take_up(app: &StoredApp, memory: &mut Memory, world: &dyn World) -> Option<Step> {
    let destination = memory.trade.ready()?.clone();
    let now = world.now();
    let node = &destination.site.node;
    let is_there = world.liveness(node, app.policy.detect_after) == Liveness::Alive;
    if !is_there || !is_settled(app, memory) {
        memory.trade.abort(now);
        return None;
    }
    let problem = problem_for(app, memory, world, Trigger::Timer);
    let record = exchanged(&problem, &destination);
    memory.search.next_hold = world.steady().plus_millis(HOLD_MS);
    let next = moved(app, memory, world, destination.site);
    Some(Step::Assign(Box::new(next), Some(Box::new(record))))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use krake_model::report::Price;
    use krake_placement::trade::{Action, Answer};
    use serde_json::json;

    use super::*;
    use crate::testing::node;
    use crate::testing::{HOLD, Play};
    use krake_model::assignment::ReportedState;

    /// An application of 400 mCPU that runs at the first site.
    fn play(carbon: &[f64]) -> Play {
        let mut play = unplaced(carbon);
        for site in &mut play.world.sites {
            site.free.cpu_millis = 0;
        }
        play.world.sites[0].free.cpu_millis = 400;
        play.settle();
        assert_eq!(play.copies(), "site1:active");
        play.report(1, ReportedState::Ready);
        play.settle();
        play.world.exchanges = true;
        play
    }

    /// The same before it has a site.
    fn unplaced(carbon: &[f64]) -> Play {
        let container = json!({"name": "web", "resources": {"requests": {"cpu": "400m"}}});
        let manifest = json!({"apiVersion": "apps/v1", "kind": "Deployment",
            "metadata": {"name": "web"},
            "spec": {"template": {"spec": {"containers": [container]}}}});
        let mut play = Play::with(carbon, json!({"source": {"manifests": [manifest]}}));
        for site in &mut play.world.sites {
            site.kinds = play.app.needs.kinds.clone().into();
        }
        play
    }

    fn rest(play: &mut Play) -> Vec<Action> {
        play.pass(HOLD);
        play.settle();
        play.memory.trade.drain()
    }

    #[test]
    fn an_app_gets_into_a_full_site_and_its_record_says_so() {
        let mut play = play(&[500.0, 20.0]);
        let price = Price {
            needs: play.world.sites[0].free.max(&play.app.needs.resources),
            costs: [Some(0.01); 2],
        };
        play.world.sites[1].prices = Arc::new(vec![price]);
        assert_eq!(rest(&mut play), []);
        let asked = rest(&mut play);
        assert!(matches!(&asked[..], [Action::Ask { site, .. }] if site.site == "site2"));
        let (site, now) = (play.world.sites[1].target.clone(), play.world.now());
        play.memory.trade.answered(&site, Answer::Reserved, now);
        play.settle();
        assert_eq!(play.copies(), "site1:outgoing site2:active");
        let decision = play.app.decision.clone().unwrap();
        assert_eq!(decision.reason, "at site2 its score is 0.480 higher");
        assert!(is_voluntary(&decision));
        // One that moves takes no part in other exchanges.
        play.memory.trade.moved(now);
        play.memory.untold = None;
        assert_eq!(rest(&mut play), []);
        assert_eq!(play.memory.untold, None);
    }

    #[test]
    fn an_app_that_runs_nowhere_asks_a_site_that_has_refused_it_for_the_room_of_others() {
        let mut play = unplaced(&[20.0]);
        play.world.exchanges = true;
        play.refusing.insert(node(1));
        let price = Price {
            needs: play.world.sites[0].free,
            costs: [Some(0.01); 2],
        };
        play.world.sites[0].prices = Arc::new(vec![price]);
        play.settle();
        let asked = play.memory.trade.drain();
        assert!(matches!(&asked[..], [Action::Ask { terms, .. }] if terms.budget.is_some()));
    }

    #[test]
    fn its_site_learns_what_it_would_lose_once_and_after_a_restart() {
        let mut play = play(&[20.0, 500.0]);
        rest(&mut play);
        assert_eq!(play.memory.untold, None, "it cannot leave");
        play.world.sites[1].free.cpu_millis = 400;
        rest(&mut play);
        let told = play.memory.untold.take().unwrap();
        assert_eq!(told.site.site, "site1");
        assert!((told.stake.losses[0].unwrap() - 0.4 * 0.48).abs() < 1e-9);
        play.memory.told = Some(told);
        rest(&mut play);
        assert_eq!(play.memory.untold, None);
        play.world.boot += 1;
        rest(&mut play);
        assert!(play.memory.untold.is_some());
    }

    #[test]
    fn an_app_makes_way_as_in_any_move_unless_it_is_moving_already() {
        let mut play = play(&[20.0, 30.0]);
        play.world.sites[1].free.cpu_millis = 400;
        let request = Displace {
            app: play.app.app.clone(),
            uid: play.app.uid,
            site: play.world.sites[0].target.clone(),
            newcomer: Newcomer {
                app: AppKey::new("default", "new"),
                budget: 1.0,
                reach: 0,
                origin: None,
            },
        };
        let ask =
            |play: &mut Play| displace(&play.app, &mut play.memory, &play.world, request.clone());
        assert!(ask(&mut play));
        let (site, now) = (play.world.sites[1].target.clone(), play.world.now());
        play.memory.trade.answered(&site, Answer::Reserved, now);
        play.settle();
        assert_eq!(
            play.copies(),
            "site1:active",
            "the newcomer has not decided"
        );
        play.memory.trade.leave(&request.newcomer.app, now);
        play.settle();
        assert_eq!(play.copies(), "site1:outgoing site2:active");
        play.memory.trade.moved(now);
        assert!(!ask(&mut play));
    }

    #[test]
    fn an_exchange_ends_when_its_site_is_lost() {
        let mut play = play(&[20.0, 30.0]);
        play.world.sites[1].free.cpu_millis = 400;
        let newcomer = Newcomer {
            app: AppKey::new("default", "new"),
            budget: 1.0,
            reach: 0,
            origin: None,
        };
        let problem = problem_for(&play.app, &play.memory, &play.world, Trigger::Timer);
        assert!(play.memory.trade.displace(newcomer.clone(), &problem));
        let (site, now) = (play.world.sites[1].target.clone(), play.world.now());
        play.memory.trade.answered(&site, Answer::Reserved, now);
        play.memory.trade.leave(&newcomer.app, now);
        play.world.lost.insert(node(2));
        play.settle();
        assert_eq!(play.copies(), "site1:active");
        assert!(play.memory.trade.is_idle());
    }
}

//! Choosing a site for an application: the question to the placement, and what follows from its
//! answer.

use std::collections::BTreeSet;

use krake_model::DecisionRecord;
use krake_model::application::{CopyRole, FailoverMode, MigrationStrategy};
use krake_model::assignment::ReportedState;
use krake_model::decision::{Basis, Filter, Rejection, Target, Trigger};
use krake_placement::appraisal::best_site;
use krake_placement::decide::{Problem, SiteState, decide};
use krake_spec::ResolvedPolicy;

use krake_workload::needs::Needs;

use crate::classify::classify;
use crate::exchange::{self, must_wait};
use crate::memory::HOLD_MS;
use crate::migration::moved;
use crate::restart::liveness_of;
use crate::unplaceable::wait_for_site;
use crate::world::{Liveness, World};
use crate::{
    Memory, Step, StoredApp, batch, ends, full_names, jobs, leases, queue, revisions, singletons,
    transfers, volumes, wishes, work,
};

/// An application that waits for a better site is decided again after a second for each of this
/// many sites. Thousands may wait at once.
const SITES_EACH_SECOND: usize = 25;

/// Whether a site counts as lost for an application. The site where it runs (`is_current`) counts
/// as lost only if the application does not wait for its site.
pub fn counts_as_lost(policy: &ResolvedPolicy, liveness: Liveness, is_current: bool) -> bool {
    let gives_up = policy.failover_mode != FailoverMode::Never && liveness == Liveness::Lost;
    liveness != Liveness::Alive && (!is_current || gives_up)
}

/// Decides where the application runs. First capacity is reserved there, then the site is assigned.
pub(crate) fn plan_placement(
    app: &StoredApp,
    memory: &mut Memory,
    world: &dyn World,
    trigger: Trigger,
) -> Step {
    let now = world.steady();
    memory.search.busy = None;
    if let Some(step) =
        batch::stays(app, memory, world).or_else(|| singletons::await_report(app, memory, world))
    {
        return step;
    }
    if volumes::needs_claims(app, memory, now) {
        return Step::FindClaims;
    }
    let mut problem = problem_for(app, memory, world, trigger);
    if let Some(step) = jobs::wait(app, memory, world, &mut problem) {
        return step;
    }
    let rests = rests(app, &problem);
    // No change at a site tells of the end of a refusal or of a pause between bids, of the first
    // ready copy, or of the way to the places in `near`.
    let waits = !memory.backoff.refusals.is_empty()
        || memory.trade.is_bidding()
        || !revisions::has_been_ready(app, memory);
    let is_calm = rests && !waits && app.policy.near.is_empty();
    let search = &mut memory.search;
    search.unchanged = if is_calm {
        search.unchanged.saturating_add(1)
    } else {
        0
    };
    search.next_decision = now + search.pause(app.policy.reschedule_interval);
    let step = if rests {
        search.end();
        search.broken = problem
            .current
            .clone()
            .map(|current| Box::new((current, Vec::new())));
        Step::Wait(search.next_decision)
    } else {
        choose(app, memory, world, &problem)
    };
    if matches!(step, Step::Wait(_) | Step::Unplaceable(_) | Step::Stays(_)) {
        if let Some(next) = singletons::resumed(app, memory) {
            return Step::Assign(Box::new(next), None);
        }
        exchange::look(app, memory, world, &problem);
    }
    step
}

/// Whether an application runs at the best site, and that is shown already. Then no decision has to
/// be written, which would take most of the time.
fn rests(app: &StoredApp, problem: &Problem) -> bool {
    let current = problem.current.as_ref();
    let shown = app
        .decision
        .as_ref()
        .filter(|shown| shown.chosen.as_ref() == current);
    let is_shown = shown.is_some_and(|shown| {
        told_of_site(shown).is_none_or(|told| told.is_empty())
            && is_anchored(shown) == problem.restrictions.anchor.is_some()
    });
    let is_asked = problem.trigger == Trigger::Timer && app.is_newest();
    is_asked && is_shown && best_site(problem).map(|site| &site.target) == current
}

fn is_anchored(record: &DecisionRecord) -> bool {
    record.known_basis() == Basis::Anchor
}

fn choose(app: &StoredApp, memory: &mut Memory, world: &dyn World, problem: &Problem) -> Step {
    let now = world.steady();
    let mut decision = decide(problem);
    volumes::explain(app, problem, &mut decision.record);
    leases::explain(app.policy.failover_mode, &mut decision.record);
    full_names::explain(app, problem, &mut decision.record);
    queue::follow(app, memory, world, (problem, &decision.record));
    let Some(chosen) = decision.record.chosen.clone() else {
        return wait_for_site(app, memory, decision, now);
    };
    let record = decision.record;
    memory.search.unplaceable = None;
    memory.search.excluded = false;
    memory.search.broken = decision
        .broken
        .map(|broken| Box::new((chosen.clone(), broken)));
    if Some(&chosen) == problem.current.as_ref() {
        memory.search.waiting = None;
        // Not reset when another site is chosen: its lead has to last until it has reserved
        // capacity.
        memory.search.better_since = decision.better_since.map(|(better, since)| {
            Box::new((
                better,
                now.plus_millis(-(problem.now.millis_since(since) as i64)),
            ))
        });
        return keep(app, record, world, memory);
    }
    let is_reserved = memory.search.reserved.iter().any(|one| one.0 == chosen);
    if is_reserved
        && transfers::motive(app, memory, &problem.sites).is_none()
        && let Some(step) = singletons::prepare(app, memory, world, problem)
    {
        return step;
    }
    match memory.search.reserved.take().map(|reserved| *reserved) {
        Some((target, record)) if target == chosen => {
            memory.search.next_hold = now.plus_millis(HOLD_MS);
            memory.search.awaits_rollout = None;
            let next = match transfers::motive(app, memory, &problem.sites) {
                Some((motive, from)) => {
                    let mut next = app.next_assignment();
                    next.generation = app.generation;
                    transfers::begin(app, world, (&from.target, &chosen), motive, &mut next);
                    next
                }
                None => moved(app, memory, world, chosen),
            };
            Step::Assign(Box::new(next), Some(Box::new(record)))
        }
        _ if must_wait(memory, &record, problem.now) => Step::Wait(memory.search.next_decision),
        _ => Step::Reserve(chosen, Box::new(record)),
    }
}

/// The sites as the decision sees them: with everything that speaks against each of them for this
/// application.
fn sites_for(
    app: &StoredApp,
    memory: &Memory,
    world: &dyn World,
    current: Option<&Target>,
) -> Vec<SiteState> {
    // A new copy of an exclusive application waits for the old one after the decision.
    let exclusive = app.policy.failover_mode == FailoverMode::Exclusive;
    let surges = exclusive || app.policy.migration_strategy == MigrationStrategy::Surge;
    let prompt = exclusive || app.policy.failover_mode == FailoverMode::Prompt;
    let is_lost = |target: &Target| classify(app, memory, world, target).is_lost();
    let is_stuck = |site: &&SiteState| current == Some(&site.target) && site.is_silent();
    let stuck = world.sites().iter().find(is_stuck).map(|site| &site.target);
    // Copies that are being removed. One at a lost site blocks only an application that must not
    // run twice.
    let waits = current.is_some() && !prompt;
    let going: Vec<&Target> = app
        .copies()
        .filter(|copy| copy.role == CopyRole::Deleting)
        .map(|copy| &copy.target)
        .filter(|target| waits || liveness_of(&app.policy, world, target) != Liveness::Lost)
        .collect();
    let complete = |site: &SiteState| {
        let mut site = site.clone();
        let is_current = current == Some(&site.target);
        site.sheds = (memory.copies.shed.as_deref())
            .is_some_and(|(node, until)| *node == site.target.node && world.steady() < *until);
        let in_the_way = |going: &&&Target| {
            let has_to_go = !surges && (waits || !is_lost(going));
            **going != &site.target && (going.node == site.target.node || has_to_go)
        };
        if let Some(going) = going.iter().find(in_the_way).filter(|_| !is_current) {
            let why = format!("the copy at {going} is still being removed");
            site.refusals.push(why);
        }
        if let Some(stuck) = stuck.filter(|stuck| stuck.node == site.target.node && !is_current) {
            // A site has one copy of an application at a time.
            let why = format!("the copy at {stuck} has to be removed first, but does not answer");
            site.refusals.push(why);
        }
        if !is_current {
            site.refusals.extend(leases::refusal(app, &site.target));
        }
        let liveness = work::liveness(app, memory, world, &site.target);
        // An application that must not run twice may still run at a silent site, so it cannot leave
        // it.
        let may_go = prompt || !is_current || liveness == Liveness::Alive;
        site.leaving &= may_go;
        site.draining &= may_go;
        // A read-only site does not learn that its copy has to go, so it keeps what must be removed
        // first.
        site.read_only &= !is_current || (prompt && surges);
        // A lost cluster is like a lost site.
        let seen = if is_current && is_lost(&site.target) {
            Liveness::Lost
        } else {
            liveness
        };
        site.lost = counts_as_lost(&app.policy, seen, is_current);
        if site.lost && liveness != Liveness::Alive {
            // The last report of a lost node says nothing about its cluster now.
            site.unhealthy = None;
        }
        let reserved = memory.search.reserved.as_deref();
        if let Some((_, record)) = reserved.filter(|(target, _)| *target == site.target) {
            // Its report may count this very reservation as taken.
            site.free = site.free.max(&record.needs);
            site.room = None;
        }
        if let Some(refusal) = memory.backoff.refusals.get(&site.target) {
            site.refusals.push(refusal.reason.clone());
        }
        if reserved.is_none_or(|(target, _)| *target != site.target) {
            queue::correct(memory, &mut site);
        }
        site
    };
    let mut sites: Vec<SiteState> = world.sites().iter().map(complete).collect();
    wishes::judge(app, world, &mut sites);
    sites
}

/// What a decision about the application depends on.
pub(crate) fn problem_for(
    app: &StoredApp,
    memory: &Memory,
    world: &dyn World,
    trigger: Trigger,
) -> Problem {
    let mut problem = unrestricted(app, memory, world, trigger);
    volumes::restrict(app, memory, &mut problem);
    problem
}

/// The same without the limits that its data and its pin set.
pub(crate) fn unrestricted(
    app: &StoredApp,
    memory: &Memory,
    world: &dyn World,
    trigger: Trigger,
) -> Problem {
    let current = app.active().map(|copy| copy.target.clone());
    let reported = current
        .as_ref()
        .and_then(|current| memory.copies.current(app, current));
    let needs =
        revisions::next_revision(app, memory, world).map_or(&app.needs, |earlier| &earlier.needs);
    // An unknown state is no reason to run a job again, unless its site is lost: then the job may
    // have died with it.
    let is_lost = current
        .as_ref()
        .is_some_and(|current| classify(app, memory, world, current).is_lost());
    let is_newest = app.is_newest();
    let last = app.epoch();
    // A job that has ended stays so while its cluster does not answer.
    let was_ready = last.is_some() && memory.copies.was_ready == last;
    let is_over = match reported {
        None => !is_lost || is_newest && was_ready,
        Some(report) => {
            (was_ready || report.state == ReportedState::Ready) && (is_newest || !is_lost)
        }
    };
    let has_ended = is_over && crate::ends::rests_when_ready(app, memory, needs);
    let is_ready = reported.is_some_and(|report| report.state == ReportedState::Ready);
    let jobs_done = is_newest && (was_ready || is_ready || ends::lacks_only_failed(app, memory));
    // After the loss of its site, a small start is better than none.
    let running = reported.filter(|_| !is_lost);
    // The growth since the decision for the running spec. A decision for an older spec does not
    // tell what the application has now.
    let assigned = app.assigned().map(|assign| assign.generation);
    let before = app.decision.as_ref();
    let before = before.filter(|before| !is_newest && Some(before.generation) == assigned);

    let better_since = memory
        .search
        .better_since
        .as_deref()
        .map(|(better, since)| {
            let lasted = world.steady().millis_since(*since) as i64;
            (better.clone(), world.now().plus_millis(-lasted))
        });
    let mut problem = Problem {
        growth: Default::default(),
        activity: Default::default(),
        has_ended,
        jobs_done,
        app: app.app.clone(),
        uid: Some(app.uid),
        generation: app.generation,
        needs: Needs::default(),
        policy: app.policy.clone(),
        sites: sites_for(app, memory, world, current.as_ref()),
        current,
        definitions: world.definitions().clone(),
        decided_by: world.decided_by().to_owned(),
        trigger,
        now: world.now(),
        better_since,
        restrictions: Default::default(),
    };
    ends::account(
        (app, memory),
        (needs, before.map(|one| one.needs)),
        running,
        &mut problem,
    );
    jobs::hold(app, reported, &mut problem);
    batch::hold(app, &mut problem);
    singletons::hasten(app, &mut problem);
    jobs::anticipate(app, &mut problem);
    wishes::obey(app, &mut problem);
    crate::turns::narrow(memory, &mut problem);
    problem
}

fn keep(app: &StoredApp, record: DecisionRecord, world: &dyn World, memory: &mut Memory) -> Step {
    memory.search.reserved = None;
    match app.assigned() {
        Some(assign) if assign.generation != app.generation => {
            let mut next = assign.clone();
            next.generation = app.generation;
            Step::Assign(Box::new(next), Some(Box::new(record)))
        }
        _ => {
            // While another site is better, its lead is checked often.
            let now = world.steady();
            if memory.search.better_since.is_some() {
                let seconds = world.sites().len().div_ceil(SITES_EACH_SECOND).max(1);
                let next = now.plus_millis(1000 * seconds as i64);
                memory.search.next_decision = memory.search.next_decision.min(next);
            }
            let shown = app.decision.as_ref();
            let tells = shown.is_none_or(|shown| {
                // A copy from before a restore has no decision of its own.
                shown.chosen == record.chosen
                    && tells_of_site(shown, &record)
                    && is_anchored(shown) == is_anchored(&record)
            });
            if tells {
                Step::Wait(memory.search.next_decision)
            } else {
                Step::Stays(Box::new(record))
            }
        }
    }
}

/// Whether the decision that is shown says the same about its site as a new one. Compared are
/// whether the site's operator wants the application to leave, and which constraints do not hold
/// there. Everything else, and the numbers, change all the time.
fn tells_of_site(shown: &DecisionRecord, record: &DecisionRecord) -> bool {
    match (told_of_site(shown), told_of_site(record)) {
        (Some(shown), Some(now)) => shown == now,
        // Older versions left the chosen site out of the records of very many sites.
        _ => true,
    }
}

/// What speaks against the chosen site, as far as [`tells_of_site`] compares it.
fn told_of_site(record: &DecisionRecord) -> Option<BTreeSet<(Filter, String)>> {
    let mut candidates = record.candidates.iter();
    let own = candidates.find(|candidate| Some(&candidate.target) == record.chosen.as_ref())?;
    let told = |rejection: &Rejection| match rejection.filter {
        Filter::Cordoned | Filter::Label => Some((rejection.filter, rejection.message.clone())),
        Filter::Metric => Some((rejection.filter, String::new())),
        _ => None,
    };
    Some(own.rejections.iter().filter_map(told).collect())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::plan::plan;
    use crate::testing::node;
    use crate::testing::{HOLD, Play};

    #[test]
    fn the_best_site_is_asked_and_gets_the_app() {
        let mut play = Play::new(&[300.0, 20.0, 500.0]);
        play.settle();
        assert_eq!(play.asked, ["site2"]);
        assert_eq!(play.copies(), "site2:active");
    }

    #[test]
    fn it_stays_at_home_leaves_when_home_is_lost_and_returns() {
        let home = json!({"placement": {"home": ["site1"], "weights": {"carbon": 1.0}}});
        let mut play = Play::with(&[500.0, 20.0, 300.0], home);
        let rest = |play: &mut Play, millis: i64| {
            play.pass(millis);
            play.settle();
            play.copies()
        };
        play.settle();
        play.report(1, ReportedState::Ready);
        for _ in 0..10 {
            assert_eq!(rest(&mut play, HOLD), "site1:active");
        }
        play.world.lost.insert(node(1));
        play.world.sites[0].lost = true;
        assert_eq!(rest(&mut play, 0), "site1:deleting site2:active");
        let reason = play.app.decision.clone().unwrap().reason;
        let why = "site1 is home, but: its node is unreachable; site2 scores best of 2 sites";
        assert!(reason.starts_with(why), "{reason}");
        play.report(2, ReportedState::Ready);
        // Home is back, and has removed the old copy.
        play.world.lost.clear();
        play.world.sites[0].lost = false;
        play.report(1, ReportedState::Gone);
        assert_eq!(rest(&mut play, 0), "site2:active");
        assert_eq!(rest(&mut play, HOLD - 1), "site2:active");
        assert_eq!(rest(&mut play, 1), "site2:outgoing site1:active");
        assert_eq!(play.app.decision.unwrap().reason, "site1 is home");
    }

    #[test]
    fn it_takes_the_room_that_it_has_reserved_although_the_site_is_full_now() {
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"},
            "spec": {"containers": [{"name": "c", "image": "nginx"}]}});
        let mut play = Play::with(&[20.0, 300.0], json!({"source": {"manifests": [pod]}}));
        for site in &mut play.world.sites {
            site.kinds = play.app.needs.kinds.clone().into();
        }
        let step = plan(&play.app, &mut play.memory, &play.world);
        let Step::Reserve(target, record) = step else {
            panic!("it does not ask for room");
        };
        play.memory.search.reserved = Some(Box::new((target, *record)));
        play.world.sites[0].free = krake_model::Resources::ZERO;
        play.settle();
        assert_eq!(play.copies(), "site1:active");
    }

    #[test]
    fn it_runs_elsewhere_while_home_refuses_it() {
        let home = json!({"placement": {"home": ["site1"], "weights": {"carbon": 1.0}}});
        let mut play = Play::with(&[500.0, 20.0, 300.0], home);
        play.refusing.insert(node(1));
        play.settle();
        assert_eq!(play.copies(), "site2:active");
        play.report(2, ReportedState::Ready);
        play.refusing.clear();
        // The refusal counts for 10 s. After that, home must be able to take it for as long as any
        // better site.
        for _ in 0..3 {
            play.pass(HOLD);
            play.settle();
        }
        assert_eq!(play.copies(), "site2:outgoing site1:active");
    }

    #[test]
    fn a_site_above_its_power_limit_sheds_only_what_may_move_and_loses_nothing() {
        let shed = |spec, has_data| {
            let mut play = Play::with(&[20.0, 300.0], spec);
            play.app.needs.has_data = has_data;
            play.settle();
            play.report(1, ReportedState::Ready);
            let (call, now) = (krake_placement::queue::Call::Shed, play.world.steady());
            play.memory.called(node(1), &call, now);
            play.settle();
            play.copies()
        };
        assert_eq!(shed(json!({}), false), "site1:outgoing site2:active");
        assert_eq!(
            shed(json!({"migration": {"enabled": false}}), false),
            "site1:active"
        );
        assert_eq!(
            shed(json!({"migration": {"enabled": true}}), true),
            "site1:active"
        );
    }

    #[test]
    fn a_refusal_leads_to_the_next_best() {
        let mut play = Play::new(&[300.0, 20.0, 500.0]);
        play.refusing.insert(node(2));
        play.settle();
        assert_eq!(play.asked, ["site2", "site1"]);
        assert_eq!(play.copies(), "site1:active");
    }

    #[test]
    fn an_app_that_cannot_leave_a_drained_site_says_so_once() {
        let mut play = Play::new(&[20.0, 300.0]);
        play.settle();
        play.report(1, ReportedState::Ready);
        let steps = |play: &mut Play| {
            let mut told = Vec::new();
            for carbon in 20..25 {
                let metrics = &mut play.world.sites[0].metrics;
                metrics.insert("carbon".to_owned(), f64::from(carbon));
                play.pass(5_000);
                if let Step::Stays(decision) = plan(&play.app, &mut play.memory, &play.world) {
                    told.push(decision.reason.clone());
                    play.app.decision = Some(*decision);
                }
            }
            told
        };
        assert_eq!(steps(&mut play), [""; 0]);
        play.world.sites[0].draining = true;
        play.world.sites[1].cordoned = true;
        let why = "site1 stays although it is being drained: no other site fits";
        assert_eq!(steps(&mut play), [why]);
        play.world.sites[0].draining = false;
        assert_eq!(steps(&mut play).len(), 1);
        assert_eq!(play.copies(), "site1:active");
        // Then another site takes it.
        play.world.sites[0].draining = true;
        play.world.sites[1].cordoned = false;
        play.pass(0);
        play.settle();
        assert_eq!(play.copies(), "site1:outgoing site2:active");
    }

    #[test]
    fn a_site_without_a_backend_has_nothing_to_remove() {
        let mut emptied = Play::with(
            &[500.0, 300.0],
            json!({"migration": {"strategy": "recreate"}}),
        );
        emptied.settle();
        emptied.world.sites[1].unhealthy = Some("it has no backend".to_owned());
        emptied.world.sites[1].runs_nothing = true;
        for _ in 0..3 {
            emptied.pass(HOLD);
            emptied.settle();
        }
        assert_eq!(emptied.copies(), "site2:deleting");
    }

    #[test]
    fn an_app_moves_only_where_there_is_room_for_what_an_autoscaler_has_made_of_it() {
        let container = json!({"name": "web", "resources": {"requests": {"cpu": "100m"}}});
        let scaled = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"});
        let manifests = json!([
            {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web"},
                "spec": {"template": {"spec": {"containers": [container]}}}},
            {"apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler",
                "metadata": {"name": "web"}, "spec": {"scaleTargetRef": scaled}},
        ]);
        let source = json!({"source": {"manifests": manifests}});
        let mut play = Play::with(&[20.0, 300.0, 400.0], source);
        for site in &mut play.world.sites {
            site.kinds = play.app.needs.kinds.clone().into();
        }
        play.settle();
        play.report(1, ReportedState::Ready);
        play.reported(1).wanted = 8;
        play.world.sites[0].leaving = true;
        play.world.sites[1].free.cpu_millis = 500;
        play.pass(0);
        play.settle();
        assert_eq!(play.copies(), "site1:outgoing site3:active");
        // The reservation is for as many pods.
        assert_eq!(play.app.decision.unwrap().needs.cpu_millis, 800);
    }

    #[test]
    fn a_new_version_that_needs_more_goes_where_there_is_room_for_it() {
        let grown = |cpu_millis: u64, free_elsewhere: u64| {
            let mut play = Play::new(&[20.0, 300.0]);
            play.settle();
            play.report(1, ReportedState::Ready);
            play.world.sites[0].free.cpu_millis = 300;
            play.world.sites[1].free.cpu_millis = free_elsewhere;
            play.app.needs.resources.cpu_millis = cpu_millis;
            play.app.generation += 1;
            for _ in 0..3 {
                play.settle();
                play.pass(HOLD);
            }
            assert!(play.app.is_newest());
            play.copies()
        };
        assert_eq!(grown(300, 1000), "site1:active");
        assert_eq!(grown(301, 1000), "site1:outgoing site2:active");
        assert_eq!(grown(301, 300), "site1:active", "there is none");
    }

    #[test]
    fn a_version_that_was_assigned_without_a_decision_needs_no_new_room() {
        let mut play = Play::new(&[20.0, 300.0]);
        play.settle();
        play.report(1, ReportedState::Ready);
        play.app.needs.resources.cpu_millis = 400;
        let (assign, _) = play.app.assign.as_mut().unwrap();
        assign.generation += 1;
        play.world.sites[0].free.cpu_millis = 300;
        play.app.generation += 2;
        play.settle();
        assert!(play.app.is_newest());
        assert_eq!(play.copies(), "site1:active");
    }
}

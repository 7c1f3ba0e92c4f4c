//! Work waits longer for a silent site than a service does, because its pods may run on.
//!
//! An application that has only work stays at its site meanwhile. One with services starts those
//! elsewhere as usual, and returns if the site answers in time.

use std::time::Duration;

use krake_model::Timestamp;
use krake_model::application::FailoverMode;
use krake_model::continuity::UnreadyState;
use krake_model::controllers::AwaitedWork;
use krake_model::decision::Target;

use crate::classify::is_emptied;
use crate::restart::liveness_of;
use crate::volumes::is_sent_away;
use crate::world::{Liveness, World};
use crate::{Memory, StoredApp, continuity, controllers};

/// Kubernetes tolerates an unreachable node for this long.
const PATIENCE_MAX: Duration = Duration::from_secs(300);

/// Work that ran at the last report.
struct Running {
    title: String,
    /// The time since its start. `None` if it allows no retry.
    age: Option<Duration>,
}

/// The work of the active copy that may wait for the site of `target`.
fn running(app: &StoredApp, memory: &Memory, world: &dyn World, target: &Target) -> Vec<Running> {
    let may_wait = app.policy.failover_mode == FailoverMode::Prompt
        && !(app.has_detect_after || app.outline.is_part || app.deleting)
        && app.active().is_some_and(|copy| copy.target == *target)
        && !is_emptied(world, target)
        && !is_sent_away(app);
    if !may_wait {
        return Vec::new();
    }
    let age = |start: Timestamp| Duration::from_millis(world.now().millis_since(start));
    let jobs = continuity::unready(app, memory).into_iter();
    let jobs = jobs.filter(|job| job.state == UnreadyState::Running);
    let jobs = jobs.filter_map(|job| {
        let age = (!job.has_one_try).then_some(age(job.started?));
        Some(Running {
            title: job.name,
            age,
        })
    });
    let schedules = controllers::schedules(app, memory).into_iter();
    let runs = schedules.filter(|(_, schedule)| schedule.is_running);
    let runs = runs.map(|(title, schedule)| Running {
        title,
        age: Some(age(schedule.until)),
    });
    jobs.chain(runs).collect()
}

/// Whether waiting would keep a service down. The other slots of an application serve meanwhile.
fn has_services(app: &StoredApp, work: &[Running]) -> bool {
    let is_work = |title: &String| work.iter().any(|running| running.title == *title);
    let mut operated = app.outline.operated.iter();
    app.order.is_none()
        && (app.outline.moving.serves
            || operated.any(|(digest, title)| {
                !is_work(title) && !app.status.completed_jobs.contains(digest)
            }))
}

/// How long the site of `target` may be silent before the application as a whole gives it up, if
/// its work makes that longer than `detectAfter`.
pub(crate) fn patience(
    app: &StoredApp,
    memory: &Memory,
    world: &dyn World,
    target: &Target,
) -> Option<Duration> {
    let work = running(app, memory, world, target);
    // The silence is a part of the age. It is as long as the work has run when it is half of that.
    let limits = work
        .iter()
        .map(|running| running.age.map_or(PATIENCE_MAX, |age| age / 2));
    let limit = limits.max()?.min(PATIENCE_MAX);
    (limit > app.policy.detect_after && !has_services(app, &work)).then_some(limit)
}

/// How the node of a copy appears to the application.
pub(crate) fn liveness(
    app: &StoredApp,
    memory: &Memory,
    world: &dyn World,
    target: &Target,
) -> Liveness {
    match liveness_of(&app.policy, world, target) {
        Liveness::Lost => patience(app, memory, world, target)
            .map_or(Liveness::Lost, |limit| world.liveness(&target.node, limit)),
        liveness => liveness,
    }
}

/// The work for which a failover keeps the copy at `target`, which has just been lost.
pub(crate) fn awaited(
    app: &StoredApp,
    memory: &Memory,
    world: &dyn World,
    target: &Target,
) -> Option<Box<AwaitedWork>> {
    let (mut work, silence) = (running(app, memory, world, target), app.policy.detect_after);
    let is_due = app.is_upgraded
        && !app.needs.has_data
        && !world.has_left(&target.node)
        && has_services(app, &work);
    let left = |running: &Running| {
        let has_run = running
            .age
            .map_or(PATIENCE_MAX, |age| age.saturating_sub(silence));
        has_run.min(PATIENCE_MAX).saturating_sub(silence)
    };
    work.retain(|running| is_due && !left(running).is_zero());
    let longest = work.iter().map(left).max()?;
    Some(Box::new(AwaitedWork {
        until: world.now().plus_millis(longest.as_millis() as i64),
        titles: work.into_iter().map(|running| running.title).collect(),
    }))
}

#[cfg(test)]
mod tests {
    use krake_model::assignment::ReportedState;
    use krake_model::continuity::Unready;
    use serde_json::{Value, json};

    use super::*;
    use crate::testing::{Play, node};

    /// A Job that has run at the first site for so many seconds.
    fn training(seconds: i64, has_one_try: bool, more: &[Value], failover: &Value) -> Play {
        let job = json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "train"}});
        let manifests = [&[job], more].concat();
        let spec = json!({"source": {"manifests": manifests}, "failover": failover});
        let mut play = Play::with(&[20.0, 300.0], spec);
        for site in &mut play.world.sites {
            site.kinds = play.app.needs.kinds.clone().into();
        }
        play.settle();
        let started = Some(play.world.now().plus_millis(-1000 * seconds));
        let report = play.report(1, ReportedState::Progressing);
        (report.namespace, report.works) = (Some("shop".to_owned()), true);
        report.unready = vec![Unready {
            name: "Job/train".to_owned(),
            state: UnreadyState::Running,
            started,
            has_one_try,
            ready: 1,
            ..Unready::default()
        }];
        play.show();
        play
    }

    /// The seconds of silence after which another site gets a copy.
    fn fails_over_after(play: &mut Play) -> u64 {
        let mut seconds = 1..1000;
        let has_moved = |seconds: &u64| {
            play.pass(1000);
            play.world
                .silent
                .insert(node(1), Duration::from_secs(*seconds));
            play.show();
            play.copies() != "site1:active"
        };
        seconds.find(has_moved).unwrap()
    }

    #[test]
    fn work_waits_as_long_as_it_has_run_within_its_limits() {
        let (unset, set) = (json!({}), json!({"detectAfter": "20s"}));
        for (seconds, has_one_try, failover, waits) in [
            (5, false, &unset, 15),
            (100, false, &unset, 100),
            (86_400, false, &unset, 300),
            (5, true, &unset, 300),
            (86_400, true, &set, 20),
        ] {
            let mut play = training(seconds, has_one_try, &[], failover);
            assert_eq!(fails_over_after(&mut play), waits, "{seconds} s");
        }
        let mut part = training(100, false, &[], &unset);
        part.app.outline.is_part = true;
        assert_eq!(fails_over_after(&mut part), 15);
    }

    #[test]
    fn a_new_owner_knows_the_work_from_the_status() {
        let mut play = training(100, false, &[], &json!({}));
        play.memory = Memory::default();
        assert_eq!(fails_over_after(&mut play), 100);
    }

    #[test]
    fn a_service_fails_over_at_once_and_returns_to_its_work() {
        let web = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web"},
            "spec": {"template": {"spec": {"containers": [{"name": "a"}]}}}});
        for returns in [true, false] {
            let mut play = training(100, false, std::slice::from_ref(&web), &json!({}));
            assert_eq!(fails_over_after(&mut play), 15);
            let awaited = play.app.assigned().unwrap().awaited.clone().unwrap();
            assert_eq!(awaited.titles, ["Job/train".to_owned()].into());
            play.report(2, ReportedState::Ready);
            play.pass(84_000);
            play.settle();
            assert_eq!(play.copies(), "site1:outgoing site2:active");
            if returns {
                play.world.silent.clear();
                play.report(1, ReportedState::Progressing).works = true;
            }
            play.pass(1000);
            play.settle();
            let copies = ["site1:deleting site2:active", "site1:active site2:deleting"];
            assert_eq!(play.copies(), copies[usize::from(returns)]);
            assert_eq!(play.app.assigned().unwrap().awaited, None);
        }
    }
}

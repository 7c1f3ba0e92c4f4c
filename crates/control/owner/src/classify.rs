//! Gives each copy one named state, from the liveness of its node, the health of its backend, and
//! its site's report.

use std::time::Duration;

use krake_model::Steady;
use krake_model::application::FailoverMode;
use krake_model::assignment::{AssignedCopy, CopyReport, ReportedState};
use krake_model::cause::Cause;
use krake_model::decision::Target;
use krake_placement::decide::SiteState;
use krake_spec::constraint::Constraint;

use crate::world::{Liveness, World};
use crate::{Memory, StoredApp, work};

/// A reported silence counts up to this length, which is beyond every limit that can be set.
const SILENCE_MAX: Duration = Duration::from_secs(365 * 86_400);

/// The state of a copy. The first one that applies counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum State {
    /// Its site has reported that nothing of it is left.
    Gone,
    /// Its node has been silent for too long.
    NodeLost,
    /// Its node is heard, but its backend has been silent for too long.
    BackendLost,
    /// Its site has not reported about the backend yet, or the backend has been silent for a short
    /// time. It may only be restarting, so nothing moves.
    Unknown,
    /// Its site has not reported about the newest assignment.
    Unreported,
    /// It is ready, or its jobs are running.
    Up,
    /// Its site cannot apply it.
    Failed,
    /// It exists, but is not ready.
    NotReady,
}

impl State {
    pub(crate) const fn is_lost(self) -> bool {
        matches!(self, Self::NodeLost | Self::BackendLost)
    }
}

/// The state of the copy at `target`.
pub(crate) fn classify(
    app: &StoredApp,
    memory: &Memory,
    world: &dyn World,
    target: &Target,
) -> State {
    let report = memory.copies.current(app, target);
    if report.is_some_and(|report| report.state == ReportedState::Gone) {
        return State::Gone;
    }
    match (unreachable(app, memory, world, target), report) {
        (Some(state), _) => state,
        (None, None) => State::Unreported,
        (None, Some(report)) if is_up(report) => State::Up,
        (None, Some(report)) if report.state == ReportedState::Failed => State::Failed,
        (None, Some(_)) => State::NotReady,
    }
}

/// Whether a copy has come up. A running job counts, since it may take arbitrarily long.
pub(crate) fn is_up(report: &CopyReport) -> bool {
    report.works || report.state == ReportedState::Ready
}

/// Whether a copy that was up has failed, and is not merely changing its number of pods.
pub(crate) fn has_died(report: &CopyReport) -> bool {
    report.cause.is_some_and(Cause::is_of_container) || report.ready == 0
}

/// The state of every copy at a backend that cannot be reached.
fn unreachable(
    app: &StoredApp,
    memory: &Memory,
    world: &dyn World,
    target: &Target,
) -> Option<State> {
    let liveness = work::liveness(app, memory, world, target);
    if liveness == Liveness::Lost {
        return Some(State::NodeLost);
    }
    let mut sites = world.sites().iter();
    let mut backends = sites.clone().filter(|site| site.target.node == target.node);
    let is_reported = match sites.find(|site| site.target == *target) {
        Some(site) if site.is_silent() => {
            let limit = patience(app, memory, world, target);
            // Without its node, it is not known whether the cluster is still silent.
            // Nothing could stop the pods of an exclusive application there, so it stays.
            let is_lost = liveness == Liveness::Alive
                && app.policy.failover_mode != FailoverMode::Exclusive
                && memory.copies.is_silent(target, world.steady(), limit);
            return Some(if is_lost {
                State::BackendLost
            } else {
                State::Unknown
            });
        }
        Some(site) => site.report_age.is_some(),
        // The backend was renamed or removed, unless the site has reported nothing yet.
        None => backends.all(|site| site.report_age.is_some()),
    };
    (!is_reported).then_some(State::Unknown)
}

/// Whether the operator of a site wants its applications to leave.
pub(crate) fn is_emptied(world: &dyn World, target: &Target) -> bool {
    let mut sites = world.sites().iter();
    sites.any(|site| site.target == *target && (site.leaving || site.draining))
}

/// How long the cluster of a copy may be silent before it counts as lost. An operator who empties a
/// site does not wait for its cluster.
fn patience(app: &StoredApp, memory: &Memory, world: &dyn World, target: &Target) -> Duration {
    if is_emptied(world, target) {
        app.policy.detect_after
    } else {
        let own = work::patience(app, memory, world, target);
        own.unwrap_or(app.policy.detect_after)
            .max(world.lost_after(target))
    }
}

/// Whether an application can go back to a site where it ran: the site answers, it is not being
/// emptied, the constraints hold there, and the application did not fail there.
pub(crate) fn takes_back(
    app: &StoredApp,
    memory: &Memory,
    world: &dyn World,
    target: &Target,
) -> bool {
    let holds = |site: &SiteState, constraint: &Constraint| {
        let is_unknown = matches!(constraint, Constraint::Metric { name, .. } if !site.metrics.contains_key(name));
        is_unknown || constraint.check(&site.labels, &site.metrics).is_ok()
    };
    let mut known = world.sites().to_vec();
    crate::wishes::judge(app, world, &mut known);
    let mut sites = known.iter();
    let suits = |site: &SiteState| {
        let mut require = app.policy.require.iter();
        let is_allowed = site.wishes.iter().all(|wish| !wish.is_strict);
        is_allowed
            && !site.leaving
            && !site.draining
            && require.all(|constraint| holds(site, constraint))
    };
    unreachable(app, memory, world, target).is_none()
        && world.liveness(&target.node, app.policy.detect_after) == Liveness::Alive
        && !memory.backoff.refusals.contains_key(target)
        && sites.any(|site| site.target == *target && suits(site))
}

/// Notes since when the clusters of its copies have been silent. Returns when the next of them will
/// have been silent for too long.
pub(crate) fn note_silence(app: &StoredApp, memory: &mut Memory, world: &dyn World) -> Steady {
    let now = world.steady();
    let silent = app.copies().filter(|copy| {
        let mut sites = world.sites().iter();
        sites.any(|site| site.target == copy.target && site.is_silent())
    });
    let before = std::mem::take(&mut memory.copies.silent_since);
    let since = |copy: &AssignedCopy| {
        // A cluster that hangs is reported only when a call to it has timed out.
        let silence = world.silence(&copy.target).min(SILENCE_MAX);
        let told = now.plus_millis(-(silence.as_millis() as i64));
        let known = before.get(&copy.target);
        (
            copy.target.clone(),
            known.map_or(told, |known| told.min(*known)),
        )
    };
    memory.copies.silent_since = silent.map(since).collect();
    let later = memory
        .copies
        .silent_since
        .iter()
        .flat_map(|(target, since)| {
            // After the first of these times the status says that the state is unknown.
            [
                app.policy.detect_after,
                patience(app, memory, world, target),
            ]
            .map(|limit| *since + limit)
        });
    later
        .filter(|until| *until > now)
        .min()
        .unwrap_or(Steady::NEVER)
}

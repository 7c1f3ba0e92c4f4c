//! Whether a copy can be reached: through its site's node, and in its cluster.

use std::time::Duration;

use krake_model::Timestamp;
use krake_model::application::FailoverMode;
use krake_model::decision::Target;
use krake_placement::constraint::Constraint;
use krake_placement::decide::SiteState;
use krake_placement::near::set_latency;

use super::{Memory, StoredApp};
use crate::records::AssignedCopy;
use crate::world::{Sight, World};

/// A reported silence counts up to this length, which is beyond every limit that can be set.
const SILENCE_MAX: Duration = Duration::from_secs(365 * 86_400);

/// What is known about the place of a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Contact {
    /// Its node is heard, and its cluster answers.
    Answers,
    /// Its site has not reported about the cluster yet, or the cluster has been silent for a short
    /// time. It may only be restarting, so nothing moves.
    Unknown,
    /// Its node or its cluster has been silent for too long.
    Lost,
}

/// What is known about the place of a copy.
pub(super) fn contact(
    app: &StoredApp,
    memory: &Memory,
    world: &dyn World,
    target: &Target,
) -> Contact {
    let sight = world.sight(&target.node, app.policy.detect_after);
    if sight == Sight::Lost {
        return Contact::Lost;
    }
    let mut sites = world.sites().iter();
    let mut backends = sites.clone().filter(|site| site.target.node == target.node);
    let is_reported = match sites.find(|site| site.target == *target) {
        Some(site) if site.is_silent() => {
            let limit = patience(app, world, target);
            // Without its node, it is not known whether the cluster is still silent.
            // Nothing could stop the pods of an exclusive application there, so it stays.
            let is_lost = sight == Sight::Alive
                && app.policy.failover_mode != FailoverMode::Exclusive
                && memory.is_silent(target, world.now(), limit);
            return if is_lost {
                Contact::Lost
            } else {
                Contact::Unknown
            };
        }
        Some(site) => site.report_age.is_some(),
        // The backend was renamed or removed, unless the site has reported nothing yet.
        None => backends.all(|site| site.report_age.is_some()),
    };
    if is_reported {
        Contact::Answers
    } else {
        Contact::Unknown
    }
}

/// How long the cluster of a copy may be silent before it counts as lost. An operator who empties a
/// site does not wait for its cluster.
fn patience(app: &StoredApp, world: &dyn World, target: &Target) -> Duration {
    let mut sites = world.sites().iter();
    let is_emptied = |site: &SiteState| site.target == *target && (site.leaving || site.draining);
    if sites.any(is_emptied) {
        app.policy.detect_after
    } else {
        app.policy.detect_after.max(world.lost_after(target))
    }
}

/// Whether an application can go back to a site where it ran: the site answers, it is not being
/// emptied, the constraints hold there, and the application did not fail there.
pub(super) fn takes_back(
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
    set_latency(
        &mut known,
        &app.policy.near,
        world.geography(),
        world.definitions(),
    );
    let mut sites = known.iter();
    let suits = |site: &SiteState| {
        let mut require = app.policy.require.iter();
        !site.leaving && !site.draining && require.all(|constraint| holds(site, constraint))
    };
    contact(app, memory, world, target) == Contact::Answers
        && world.sight(&target.node, app.policy.detect_after) == Sight::Alive
        && !memory.refusals.contains_key(target)
        && sites.any(|site| site.target == *target && suits(site))
}

/// Notes since when the clusters of its copies have been silent. Returns when the next of them will
/// have been silent for too long.
pub(super) fn note_silence(app: &StoredApp, memory: &mut Memory, world: &dyn World) -> Timestamp {
    let now = world.now();
    let copies = app.assign.iter().flat_map(|(assign, _)| &assign.copies);
    let silent = copies.filter(|copy| {
        let mut sites = world.sites().iter();
        sites.any(|site| site.target == copy.target && site.is_silent())
    });
    let before = std::mem::take(&mut memory.silent_since);
    let since = |copy: &AssignedCopy| {
        let known = before.get(&copy.target).filter(|since| **since <= now);
        // A cluster that hangs is reported only when a call to it has timed out.
        let silence = world.silence(&copy.target).min(SILENCE_MAX);
        let told = now.plus_millis(-(silence.as_millis() as i64));
        (
            copy.target.clone(),
            known.map_or(told, |known| told.min(*known)),
        )
    };
    memory.silent_since = silent.map(since).collect();
    let later = memory.silent_since.iter().flat_map(|(target, since)| {
        // After the first of these times the status says that the state is unknown.
        let limits = [app.policy.detect_after, patience(app, world, target)];
        limits.map(|limit| since.plus_millis(limit.as_millis() as i64))
    });
    let next = later.filter(|until| *until > now).min();
    next.unwrap_or_else(|| now.plus_millis(i64::MAX))
}

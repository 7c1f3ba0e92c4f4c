//! Whether a move takes the volumes along, and which sites can receive them.

use krake_model::application::PinVolumes;
use krake_model::command::Action;
use krake_model::decision::{Target, Trigger};
use krake_model::phase::Phase;
use krake_model::transfer::{DataMigration, Motive, Stage};
use krake_placement::appraisal::best_site;
use krake_placement::decide::{Problem, SiteState, decide};
use krake_workload::data::copying;

use super::{asked, hold, moving};
use crate::classify::is_up;
use crate::excluded::broken_label;
use crate::placement::unrestricted;
use crate::what_if::remembered;
use crate::world::World;
use crate::{Memory, StoredApp, volumes};

/// The most sites that a message names with their reasons.
const NAMED_MAX: usize = 3;

/// Whether only its user's word starts the application away from its data, whatever happens to its
/// copy. A transfer must not end in such a start either.
pub(crate) fn is_guarded(app: &StoredApp) -> bool {
    let has_copied = app.assigned().is_some_and(|assign| {
        let past = &assign.carry_over;
        !assign.transfers.is_empty() || past.copied.is_some() || !past.setbacks.is_empty()
    });
    app.policy.data.guards() || (has_copied && !app.allows_empty_volumes)
}

/// Why the spec forbids a move with data that its user has not asked for.
pub(super) fn prohibition(app: &StoredApp) -> Option<String> {
    let policy = &app.policy;
    if policy.data.migration == Some(DataMigration::Never) {
        Some("its spec has `migration.data: never`".to_owned())
    } else if policy.migration_enabled == Some(false) {
        Some("its spec has `migration.enabled: false`".to_owned())
    } else {
        let site = &policy.pin.as_ref()?.site;
        let unpin = app.app.command(Action::Unpin);
        Some(format!("it is pinned to {site}, until {unpin}"))
    }
}

/// Why the volumes at `from` can be copied to no site.
pub(super) fn obstacle(app: &StoredApp, memory: &Memory, from: &SiteState) -> Option<String> {
    let report = memory.copies.current(app, &from.target);
    let is_empty = report.is_some_and(|one| is_up(one) && one.claims.is_empty());
    if has_several_sites(app) {
        Some("it runs at several sites".to_owned())
    } else if let Some((_, why)) = super::alarm::open(app) {
        Some(why)
    } else if app.uncopyable.is_some() {
        app.uncopyable.clone()
    } else if let Some(why) = copying::of_custom_kind(&app.outline.claims, &app.status.claims) {
        Some(why)
    } else if let Some(why) = &from.no_transfers {
        Some(format!("{} cannot send volumes: {why}", from.target))
    } else {
        (is_empty && app.status.claims.is_empty())
            .then(|| "none of its claims has a volume".to_owned())
    }
}

/// The same for a move, which cannot read snapshots instead of the volumes.
pub(super) fn obstacle_to_move(
    app: &StoredApp,
    memory: &Memory,
    from: &SiteState,
) -> Option<String> {
    obstacle(app, memory, from).or_else(|| app.needs_consent.clone())
}

fn has_several_sites(app: &StoredApp) -> bool {
    app.order.is_some() || (app.policy.several.as_ref()).is_some_and(|one| one.is_many())
}

/// Why a move that begins now would take the volumes along, with the site that has them. `None`:
/// it would not.
pub(crate) fn motive<'a>(
    app: &StoredApp,
    memory: &Memory,
    sites: &'a [SiteState],
) -> Option<(Motive, &'a SiteState)> {
    let data = volumes::newest_data(app, memory).filter(|_| !has_several_sites(app))?;
    let Phase::Running(copy) = Phase::of(app.assigned()?) else {
        return None;
    };
    let is_source = |site: &&SiteState| site.target == copy.target && !site.lost;
    let from = sites.iter().find(is_source)?;
    if !data.is_same_place(&copy.target) {
        return None;
    }
    if let Some(pin) = asked(app, PinVolumes::Copy).filter(|pin| pin.site != data.site) {
        return Some((Motive::Pin(pin.requested_at.clone()), from));
    }
    let receives = |site: &SiteState| {
        site.target.node != data.node
            && site.no_transfers.is_none()
            && broken_label(app, site).is_none()
    };
    // A handover that has failed must not turn into a start with empty volumes.
    let was_tried = app
        .carry_over()
        .is_some_and(|past| !past.setbacks.is_empty());
    let is_possible = || {
        was_tried || (obstacle_to_move(app, memory, from).is_none() && sites.iter().any(receives))
    };
    follows(app, from.leaving && is_possible()).then_some((Motive::Policy, from))
}

/// Whether the volumes follow the application without a command.
pub(super) fn follows(app: &StoredApp, is_handed_over: bool) -> bool {
    (is_handed_over || app.policy.data.migration == Some(DataMigration::Copy))
        && prohibition(app).is_none()
}

/// Why the volumes at `from` cannot be copied to a site.
pub(super) fn barrier(app: &StoredApp, from: &Target, site: &SiteState) -> Option<String> {
    let node = site.target.node;
    let mut transfers = app.assigned()?.transfers.iter();
    if node == from.node {
        Some("the volumes are at this site".to_owned())
    } else if let Some(why) = &site.no_transfers {
        Some(format!("it cannot receive volumes: {why}"))
    } else if transfers.any(|one| {
        one.to.node == node
            && (!matches!(one.stage, Stage::Standby | Stage::Precopy) || one.to != site.target)
    }) {
        Some("another transfer to this site has not ended".to_owned())
    } else {
        volumes::in_the_way(app, &site.target)
    }
}

/// Why the application cannot move to a site with its volumes.
pub(crate) fn refusal(
    app: &StoredApp,
    memory: &Memory,
    from: &SiteState,
    site: &SiteState,
) -> Option<String> {
    let failed = || {
        let why = costly_setback(app, &site.target)?;
        Some(format!(
            "a move there was given up, and only a new spec or `--copy-data` tries it again: {why}"
        ))
    };
    let mut transfers = app.assigned().into_iter().flat_map(|one| &one.transfers);
    let standby = transfers.find(|one| one.to == site.target);
    let held = standby.and_then(|one| hold::of(app, memory, one));
    obstacle_to_move(app, memory, from)
        .or_else(|| barrier(app, &from.target, site))
        .or_else(|| Some(held.filter(|one| one.has_crashed())?.refusal(app)))
        .or_else(failed)
}

/// Why this generation of the application was stopped in vain for a start at `to`.
pub(super) fn costly_setback<'a>(app: &'a StoredApp, to: &Target) -> Option<&'a str> {
    let mut all = app.carry_over()?.setbacks.iter();
    let found =
        all.find(|one| one.to == *to && one.generation == app.generation && one.was_stopped);
    found.map(|one| &*one.message)
}

/// Why a site should not get any more data. Metrics do not count: they change faster than volumes
/// are copied.
pub(super) fn objection(app: &StoredApp, world: &dyn World, to: &Target) -> Option<String> {
    if world.has_left(&to.node) {
        return Some(format!("{to} has left the federation"));
    }
    let site = world.sites().iter().find(|site| site.target == *to)?;
    if site.leaving || site.draining {
        return Some(format!("{to} is being emptied"));
    }
    Some(format!("{to}: {}", broken_label(app, site)?))
}

/// The best site of a problem beside `from`, or the first reasons against the others.
pub(super) fn best_beside(from: &Target, mut problem: Problem) -> Result<Target, String> {
    problem.sites.retain(|site| site.target.node != from.node);
    problem.current = None;
    if let Some(site) = best_site(&problem) {
        return Ok(site.target.clone());
    }
    let candidates = decide(&problem).record.candidates.into_iter();
    let reasons = candidates.filter_map(|one| {
        Some(format!(
            "{}: {}",
            one.target,
            one.rejections.first()?.message
        ))
    });
    let reasons: Vec<String> = reasons.take(NAMED_MAX).collect();
    Err(match reasons.is_empty() {
        true => "there is no other site".to_owned(),
        false => format!("no other site fits ({})", reasons.join("; ")),
    })
}

/// Where the volumes of an application would go if its site left the federation.
///
/// # Errors
/// Why they would stay.
pub(crate) fn handover(app: &StoredApp, world: &dyn World) -> Result<Target, String> {
    if let Some(transfer) = app.assigned().and_then(moving) {
        return Ok(transfer.to.clone());
    }
    let memory = remembered(app);
    let app = &*app.with_found_data(&memory);
    let mut problem = unrestricted(app, &memory, world, Trigger::Timer);
    let mut sites = problem.sites.iter();
    let from = sites.find(|site| Some(&site.target) == problem.current.as_ref());
    let from = from.cloned().ok_or("it does not run")?;
    if let Some(why) = prohibition(app).or_else(|| obstacle_to_move(app, &memory, &from)) {
        return Err(why);
    }
    for site in &mut problem.sites {
        site.leaving |= site.target == from.target;
        site.refusals.extend(refusal(app, &memory, &from, site));
    }
    volumes::restrict(app, &memory, &mut problem);
    best_beside(&from.target, problem)
}

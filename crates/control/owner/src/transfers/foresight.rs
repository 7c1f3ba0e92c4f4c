//! What the rules of transfers would do with an application's volumes and its standby.

use krake_model::application::CopyRole;
use krake_model::command::Action;
use krake_model::decision::Target;
use krake_model::stakes::Outcome;
use krake_model::transfer::{Stage, Transfer};
use krake_placement::decide::SiteState;

use super::choice::{objection, obstacle_to_move, prohibition};
use super::standby::{allowed, captured_at, choose, newest};
use super::{alarm, motive, moving};
use crate::excluded::{broken_label, is_excluded};
use crate::world::{Liveness, World};
use crate::{Memory, StoredApp, volumes};

/// Why the volumes stay at a drained site, whatever the other sites offer.
pub(crate) fn hold(app: &StoredApp, memory: &Memory, sites: &[SiteState]) -> Option<String> {
    if let Some((_, from)) = motive(app, memory, sites) {
        return obstacle_to_move(app, memory, from);
    }
    let at = &app.active()?.target;
    let from = sites.iter().find(|site| site.target == *at);
    let copy_data = app.app.command(Action::CopyData("SITE"));
    from.and_then(|from| obstacle_to_move(app, memory, from))
        .or_else(|| volumes::stale_pin(app).map(|text| format!("it {text}")))
        .or_else(|| prohibition(app))
        .or(Some(format!("{copy_data} takes them along")))
}

/// Whether the site with the application's own volumes is lost, or has left.
pub(crate) fn has_lost_its_site(app: &StoredApp, world: &dyn World) -> bool {
    let active = app.active().map(|copy| &copy.target);
    let data = active.or_else(|| app.carry_over()?.data_at.as_ref());
    let limit = app.policy.detect_after;
    data.is_some_and(|at| {
        world.has_left(&at.node)
            || world.liveness(&at.node, limit) == Liveness::Lost
            || world.silence(at) > limit.max(world.lost_after(at))
    })
}

/// What becomes of the standby if `site` may not hold it any more. `None`: the application does not
/// depend on that site for one.
pub(crate) fn of_standby(
    app: &StoredApp,
    memory: &Memory,
    world: &dyn World,
    site: &str,
) -> Option<(Outcome, String)> {
    app.policy.data.standby.as_ref()?;
    let assign = app.assigned()?;
    let is_in_doubt = |one: &&Transfer| one.alarm.as_ref().is_some_and(|it| !it.is_accepted);
    let mut doubted = assign.transfers.iter().filter(is_in_doubt);
    let best = newest(app, memory, world);
    let time = best.as_ref().and_then(|one| captured_at(app, memory, one));
    let is_here = best.is_some_and(|one| one.to.site == site);
    let has = time.filter(|_| is_here).map_or_else(
        || "its standby".to_owned(),
        |at| format!("its standby with the data of {}", at.to_seconds_string()),
    );
    let use_standby = app.app.command(Action::UseStandby);
    if doubted.any(|one| one.to.site == site || is_here) {
        let held = || Some(super::hold::all(app, memory).next()?.text(app));
        let why = alarm::open(app).map(|(_, text)| text).or_else(held);
        let why = why.unwrap_or_else(|| format!("{use_standby} starts from it"));
        let text = format!("{has} may be the only copy: {why}");
        return Some((Outcome::OnlyStandby, text));
    }
    if has_lost_its_site(app, world) {
        let text = format!(
            "{has} is the only copy, because the application's site is lost; {use_standby} starts from it"
        );
        return (is_here && time.is_some()).then_some((Outcome::OnlyStandby, text));
    }
    // A move to the standby's site has used the standby up.
    let mut moves = assign.carry_over.copied.iter();
    let is_used_up = time.is_none() && moves.any(|one| one.from.site == site);
    if !is_here && !is_used_up {
        return None;
    }
    let successor = assign.transfers.iter().find(|one| {
        one.refresh.is_some() && one.to.site != site && objection(app, world, &one.to).is_none()
    });
    let to = match (successor, app.active()) {
        (Some(next), _) => Ok(next.to.clone()),
        (None, Some(copy)) if !app.status.claims.is_empty() => {
            // Only the owner knows which sites have refused a standby.
            let refused = (app.status.standby.as_ref()).and_then(|one| one.no_successor.clone());
            refused.map_or_else(|| choose(app, memory, world, &copy.target), Err)
        }
        (None, _) => Err("the application does not run with its volumes".to_owned()),
    };
    Some(match to {
        Ok(to) => (
            Outcome::StandbyMoves,
            format!("{has} is replaced by one at {to}"),
        ),
        Err(_) if is_settling(app, world) => (
            Outcome::StandbyMoves,
            format!("{has} is replaced after its move, if another site fits"),
        ),
        Err(why) => (
            Outcome::StandbyStays,
            format!("{has} cannot be replaced: {why}"),
        ),
    })
}

/// Whether a move bars sites that may hold the standby afterwards.
fn is_settling(app: &StoredApp, world: &dyn World) -> bool {
    let is_going = app
        .copies()
        .any(|copy| copy.role == CopyRole::Deleting && super::is_alive(app, world, &copy.target));
    let is_moving = app.assigned().is_some_and(|assign| {
        let mut transfers = assign.transfers.iter();
        moving(assign).is_some() || transfers.any(|one| one.stage == Stage::Committed)
    });
    is_going || is_moving
}

/// What the constraints of a new spec do to the standby, when the application runs `at` a site.
fn of_constraints(
    app: &StoredApp,
    memory: &Memory,
    world: &dyn World,
    at: &Target,
) -> Option<String> {
    app.policy.data.standby.as_ref()?;
    let next = || match allowed(app, world, at) {
        Some(standby) => Ok(standby.to.clone()),
        None => choose(app, memory, world, at),
    };
    let none = |why| format!("no site can take a new standby while it runs at {at}: {why}");
    let standby = newest(app, memory, world);
    let Some(standby) = standby.filter(|standby| is_excluded(app, world, &standby.to)) else {
        let mut others = (world.sites().iter()).filter(|site| site.target.node != at.node);
        let is_alone = others.all(|site| broken_label(app, site).is_some());
        return (is_alone && app.needs.has_data).then(next)?.err().map(none);
    };
    let site = &standby.to.site;
    let has_capture = captured_at(app, memory, &standby).is_some();
    let fate = match (of_standby(app, memory, world, site), next()) {
        (Some((Outcome::OnlyStandby, text)), _) => format!(", and {text}"),
        (_, Ok(to)) => format!(", and one at {to} replaces it"),
        (_, Err(why)) if has_capture => format!(", and stays there as kept volumes; {}", none(why)),
        (_, Err(why)) => format!("; {}", none(why)),
    };
    Some(format!(
        "{site} may not hold the standby any more: it gets no further refresh and cannot start{fate}"
    ))
}

/// What a new spec does to the standby, if it removes that or leaves no site for it. `to` is the
/// site that the spec moves the application to.
pub(crate) fn of_change(
    app: &StoredApp,
    memory: &Memory,
    world: &dyn World,
    to: Option<&Target>,
) -> Option<String> {
    let at = to.or(app.active().map(|copy| &copy.target));
    if let Some(told) = at.and_then(|at| of_constraints(app, memory, world, at)) {
        return Some(told);
    }
    let standby = newest(app, memory, world)?;
    let site = &standby.to.site;
    if app.policy.data.standby.is_some() {
        objection(app, world, &standby.to)?;
        let (_, detail) = of_standby(app, memory, world, site)?;
        return Some(format!(
            "{site} may not hold the standby any more, and {detail}"
        ));
    }
    let time = captured_at(app, memory, &standby)?.to_seconds_string();
    let is_in_doubt = standby.alarm.iter().any(|one| !one.is_accepted);
    (is_in_doubt || has_lost_its_site(app, world)).then(|| {
        format!(
            "its standby at {site} with the data of {time} may be the only copy, and becomes kept volumes"
        )
    })
}

//! What it costs to empty a site or to change a spec, by the rules that later decide.

use std::collections::BTreeSet;

use krake_model::DecisionRecord;
use krake_model::application::CopyRole;
use krake_model::assignment::Assigned;
use krake_model::command::Action;
use krake_model::decision::{Basis, Filter, Target};
use krake_model::stakes::{Emptying, Outcome, Stake};
use krake_model::volume::{VolumeSpec, Writes};

use crate::slots::Slots;
use crate::transfers::{self, foresight, moving};
use crate::what_if::{Fate, Supposed, remembered};
use crate::world::World;
use crate::{Memory, StoredApp, excluded, volumes};

/// What becomes of an application and its standby at a site that `supposed` has emptied.
pub fn at_site(
    supposed: &mut Supposed<'_>,
    (app, slots): (&StoredApp, Option<&Slots>),
    site: &str,
    how: Emptying,
) -> Vec<Stake> {
    let memory = remembered(app);
    let app = &*app.with_found_data(&memory);
    let assigns: Vec<&Assigned> = match slots {
        Some(slots) => (slots.slots.values())
            .filter_map(|slot| Some(&slot.assign.as_ref()?.0))
            .collect(),
        None => app.assigned().into_iter().collect(),
    };
    let runs_here = assigns.iter().any(|assign| {
        let active = assign.copy(CopyRole::Active);
        active.is_some_and(|copy| copy.target.site == site)
    });
    let sent = app.assigned().and_then(moving);
    let sent = sent.filter(|one| one.from.site == site);
    let own = match (sent, slots) {
        _ if app.deleting => (assigns.iter())
            .any(|assign| has_copy(assign, site))
            .then(|| Stake::new(&app.app, Outcome::Moves, "it is being deleted")),
        _ if how == Emptying::Force && (runs_here || sent.is_some()) => {
            Some(abandoned(app, &memory, site))
        }
        (Some(transfer), _) => {
            let detail = format!("{} to {}, under way", claims(app), transfer.to);
            Some(Stake::of_data(&app.app, Outcome::Copied, detail))
        }
        (None, Some(slots)) if runs_here => Some(of_slot(supposed, (app, slots), site, how)),
        (None, None) if runs_here => of_copy(supposed, (app, &memory), site, how),
        (None, _) if app.needs.has_data && assigns.iter().any(|one| has_copy(one, site)) => {
            let detail = "its old copy is still there. Its volumes stay, and may have the only copy of some writes";
            Some(Stake::of_data(&app.app, Outcome::Moves, detail))
        }
        (None, _) => (assigns.iter())
            .find_map(|assign| unfinished(assign, site))
            .or_else(|| is_arriving(app, supposed, site).then_some(STARTING))
            .map(|why| Stake::new(&app.app, Outcome::Moves, why)),
    };
    let own = own.map(|mut stake| {
        let pods = crate::ends::unrepeatable(app, &memory);
        if let Some(first) = pods.first().filter(|_| runs_here && stake.outcome != Outcome::Stays) {
            let more = match pods.len() {
                1 => String::new(),
                count => format!(" and {} more", count - 1),
            };
            let fails = format!("{}{more} will fail, because a Pod with `restartPolicy: Never` does not start twice", first.name);
            stake.fails = true;
            stake.detail = match app.app.is_job() && stake.outcome == Outcome::Moves {
                true => fails,
                false => format!("{}. {fails}", stake.detail),
            };
        }
        stake
    });
    let standby = foresight::of_standby(app, &memory, supposed, site).filter(|_| !app.deleting);
    let standby = standby.map(|(outcome, detail)| Stake::of_data(&app.app, outcome, detail));
    own.into_iter().chain(standby).collect()
}

const STARTING: &str = "it is not ready at its new site yet";

fn has_copy(assign: &Assigned, site: &str) -> bool {
    assign.copies.iter().any(|copy| copy.target.site == site)
}

/// Why a move still needs a site at which the application does not run.
fn unfinished(assign: &Assigned, site: &str) -> Option<&'static str> {
    let is_here = |at: &Target| at.site == site;
    let coming = moving(assign).map(|one| &one.to);
    if has_copy(assign, site) {
        Some("its old copy is still there")
    } else if coming.into_iter().chain(&assign.pending).any(is_here) {
        Some("a move to this site has not ended")
    } else {
        assign.back.iter().any(is_here).then_some(STARTING)
    }
}

/// Whether the application has come from `site` with its volumes, and does not answer yet.
fn is_arriving(app: &StoredApp, world: &dyn World, site: &str) -> bool {
    let Some((past, copy)) = app.carry_over().zip(app.active()) else {
        return false;
    };
    let status = &app.status;
    let is_shown = (status.copies.iter()).any(|one| Some(one.epoch) == app.epoch());
    let is_late =
        u128::from(world.now().millis_since(copy.since)) > app.policy.ready_timeout.as_millis();
    let is_starting = !is_late && (past.data_at.is_some() || !is_shown);
    status.transfer.iter().any(|one| one.from == site)
        || is_starting && past.copied.iter().any(|one| one.from.site == site)
}

fn claims(app: &StoredApp) -> String {
    match Vec::from_iter(app.status.claims.iter().map(String::as_str)).join(", ") {
        names if names.is_empty() => "its volumes".to_owned(),
        names => format!("its volumes ({names})"),
    }
}

/// Says that the application's volumes stay at a site, and whether another copy exists.
fn left_at(app: &StoredApp, site: &str) -> String {
    let standby = app.status.standby.as_ref().filter(|one| one.site != site);
    let other = standby.and_then(|one| {
        let time = one.captured_at?.to_seconds_string();
        Some(format!(
            ", and a standby at {} has the data of {time}",
            one.site
        ))
    });
    let other = other.unwrap_or_else(|| " as the only copy".to_owned());
    format!("{} stay at {site}{other}", claims(app))
}

/// An application whose site leaves without waiting for it.
fn abandoned(app: &StoredApp, memory: &Memory, site: &str) -> Stake {
    if !app.needs.has_data {
        return Stake::new(&app.app, Outcome::Moves, "it restarts elsewhere");
    }
    let waits = !app.allows_empty_volumes || app.keeps_machines() || transfers::is_guarded(app);
    let has_data = app.active().is_none() || volumes::newest_data(app, memory).is_some();
    let outcome = match waits && has_data {
        true => Outcome::StaysBehind,
        false => Outcome::StartsEmpty,
    };
    Stake::of_data(&app.app, outcome, left_at(app, site))
}

fn moves(app: &StoredApp, site: &str, to: &str) -> Stake {
    match app.needs.has_data {
        true => {
            let detail = format!("{to}, and {}", left_at(app, site));
            Stake::of_data(&app.app, Outcome::StartsEmpty, detail)
        }
        false => Stake::new(&app.app, Outcome::Moves, to),
    }
}

fn stays(app: &StoredApp, site: &str, outcome: Outcome, why: String) -> Stake {
    match app.needs.has_data {
        true => Stake::of_data(&app.app, outcome, format!("{}: {why}", left_at(app, site))),
        false => Stake::new(&app.app, outcome, why),
    }
}

/// Whether its spec keeps the application at a drained site.
fn is_tied(app: &StoredApp, site: &str) -> bool {
    app.policy.migration_enabled == Some(false) || app.pinned() == Some(site)
}

/// The reason of the owner's decision to stay at an emptied site. Only it knows the sites' answers.
fn refused(app: &StoredApp, site: &str) -> Option<String> {
    let decision = app.decision.as_ref()?;
    let mut candidates = decision.candidates.iter();
    let own = candidates.find(|one| one.target.site == site)?;
    let is_emptied = (own.rejections.iter()).any(|one| one.filter == Filter::Cordoned);
    (is_emptied && decision.chosen.as_ref() == Some(&own.target)).then(|| decision.reason.clone())
}

/// An application that runs at the emptied site, and at no other. `None`: it is uninstalled, and
/// only stays with its kept volumes.
fn of_copy(
    supposed: &mut Supposed<'_>,
    (app, memory): (&StoredApp, &Memory),
    site: &str,
    how: Emptying,
) -> Option<Stake> {
    let (sites, record) = supposed.foresee(app, memory);
    let to = record.chosen.as_ref().filter(|to| to.site != site);
    let is_copied = transfers::motive(app, memory, &sites).is_some();
    let reason = match (to, refused(app, site)) {
        (Some(to), None) if is_copied => {
            let detail = format!("{} to {to}", claims(app));
            return Some(Stake::of_data(&app.app, Outcome::Copied, detail));
        }
        (Some(to), None) => return Some(moves(app, site, &format!("it moves to {to}"))),
        (Some(_), Some(reason)) => return Some(stays(app, site, Outcome::Blocked, reason)),
        (None, _) if record.basis == Some(Basis::Anchor) && !app.needs.has_data => {
            let runs = record.needs.pods > 0;
            return runs.then(|| Stake::new(&app.app, Outcome::Stays, record.reason));
        }
        (None, _) => record.reason,
    };
    let needs_its_data = app.needs.has_data
        && !volumes::is_sent_away(app)
        && (is_copied || !app.may_move() || app.keeps_machines() || transfers::is_guarded(app));
    let hold = match how {
        Emptying::Drain if needs_its_data => foresight::hold(app, memory, &sites),
        Emptying::Drain => is_tied(app, site).then(|| reason.clone()),
        _ if needs_its_data => transfers::handover(app, supposed).err(),
        _ => None,
    };
    Some(match hold {
        Some(why) => stays(app, site, Outcome::Stays, why),
        None => stays(app, site, Outcome::Blocked, reason),
    })
}

/// An application that has one of its slots at the emptied site.
fn of_slot(
    supposed: &mut Supposed<'_>,
    (app, slots): (&StoredApp, &Slots),
    site: &str,
    how: Emptying,
) -> Stake {
    let mut fates = supposed.decide_slots(app, slots).into_iter();
    let own = fates.find(|(at, ..)| at.as_ref().is_some_and(|at| at.site == site));
    let (outcome, why) = match own.map(|(.., fate)| fate) {
        Some(Fate::Moves(to, _)) => return moves(app, site, &format!("this copy moves to {to}")),
        Some(Fate::Stops(why)) => return moves(app, site, &why),
        _ if app.needs.has_data && !app.may_move() => (
            Outcome::Stays,
            "it runs at several sites, each of which has data of its own",
        ),
        _ if how == Emptying::Drain && is_tied(app, site) => {
            (Outcome::Stays, "its pin or `migration.enabled` keeps it")
        }
        _ => (Outcome::Blocked, "no other site fits"),
    };
    stays(app, site, outcome, why.to_owned())
}

/// A kept volume at an emptied site. `app` is the application that has its name now.
pub fn of_kept(kept: &VolumeSpec, app: Option<&StoredApp>, world: &dyn World) -> Stake {
    let (volume, keeping) = (&kept.volume, &kept.volume.keeping);
    let is_last = app.is_none_or(|app| {
        foresight::has_lost_its_site(app, world) || transfers::open_alarm(app).is_some()
    });
    let worth = match keeping.writes {
        Some(Writes::Copied | Writes::Standby) if is_last => "may be the only copy that is left",
        Some(Writes::Copied) => "was copied to another site",
        Some(Writes::Standby) => "was a standby",
        Some(Writes::OnlyHere) => "is the only copy of its writes",
        None => "may be the only copy of its writes",
    };
    let detail = format!(
        "the kept volume {} ({}, since {}) {worth}",
        kept.name(),
        volume.size,
        keeping.since.to_seconds_string()
    );
    let name = format!("{}/{}", keeping.app.namespace, keeping.claim);
    Stake::of_data(&name, Outcome::Kept, detail)
}

/// The data that stays behind with a new spec. `decisions` are those for that spec, and the copies
/// at `retired` go without a replacement.
pub fn of_change(
    app: &StoredApp,
    world: &dyn World,
    decisions: &[DecisionRecord],
    retired: &[Target],
) -> Vec<String> {
    let memory = remembered(app);
    let is_copied = transfers::motive(app, &memory, world.sites()).is_some();
    let moves = decisions.iter().filter_map(|one| {
        let (from, to) = one.previous.as_ref().zip(one.chosen.as_ref())?;
        (from != to).then(|| (from, format!("it starts at {to} with empty volumes")))
    });
    let ends = (retired.iter()).map(|at| (at, format!("its copy at {at} is removed")));
    let (mut lines, mut left) = (Vec::new(), Vec::new());
    let mut remains = BTreeSet::new();
    for (from, what) in moves.chain(ends) {
        let has_data = !app.status.claims.is_empty();
        if has_data && !is_copied {
            lines.push(format!("{what}, and {}", left_at(app, &from.site)));
        }
        if has_data && excluded::is_excluded(app, world, from) {
            lines.extend(is_copied.then(|| {
                format!(
                    "after the move, {} stay at {from} as kept volumes",
                    claims(app)
                )
            }));
            remains.insert(from.to_string());
        }
        left.push(from);
        let kept = app.kept.iter().chain(&app.unowned);
        for kept in kept.filter(|one| one.target == *from && one.volume.bound) {
            let Stake { name, detail, .. } = of_kept(kept, Some(app), world);
            lines.push(format!("the claim {name} stays at {from}: {detail}"));
        }
    }
    for kept in excluded::kept(app, world) {
        if !left.contains(&&kept.target) {
            let Stake { name, detail, .. } = of_kept(kept, Some(app), world);
            lines.push(format!(
                "the claim {name} stays at {}: {detail}",
                kept.target
            ));
        }
        remains.insert(kept.target.to_string());
    }
    let to = decisions
        .first()
        .and_then(|decision| decision.chosen.as_ref());
    lines.extend(foresight::of_change(app, &memory, world, to));
    if !remains.is_empty() {
        lines.push(format!(
            "data remains at excluded sites ({}), and `PolicyMet` is false until it is deleted. {} then names the command for that",
            Vec::from_iter(remains).join(", "),
            app.app.command(Action::Why)
        ));
    }
    lines
}

//! Where the volumes of an application let it run, whatever the scores. Its user's pin, which can
//! give them up, and a revision that has not proven itself limit the sites in the same way.
//!
//! Each rule adds a reason against sites to the problem, so `krakectl why` shows it.

use krake_model::application::{AppPhase, CopyRole, FailoverMode, Pin, PinVolumes};
use krake_model::assignment::Assigned;
use krake_model::command::Action;
use krake_model::decision::{Basis, Target};
use krake_model::legacy::PINNED;
use krake_model::transfer::{Copied, Motive};
use krake_model::volume::{KeptReason, VolumeSpec};
use krake_model::{DecisionRecord, Steady};
use krake_placement::appraisal::best_site;
use krake_placement::decide::{Problem, SiteState};
use krake_workload::history::is_same;

use crate::classify::classify;
use crate::world::World;
use crate::{
    Memory, StoredApp, departed, ends, full_names, holds, left_behind, revisions, transfers,
};

/// How long the answers of sites about claims are used.
const CLAIMS_AGE_MS: u64 = 10_000;
/// Why an application does not move for a better score.
const UNPROVEN: &str = "the application's newest revision has not been ready yet";
/// Begins the reason why an application stays with the data at a site that leaves.
const HELD: &str = "the application's data is at";

/// The kept volumes that have the names of the application's claims, and data.
pub(crate) fn namesakes(app: &StoredApp) -> impl Iterator<Item = &VolumeSpec> + Clone {
    app.kept.iter().filter(|kept| {
        let (keeping, claims) = (&kept.volume.keeping, &app.outline.claims);
        let is_named = keeping.reason == KeptReason::Moved && claims.named.contains(&keeping.claim);
        kept.volume.bound && (is_named || claims.creates(&keeping.claim, &keeping.source))
    })
}

/// Where the newest data is while no copy has proven itself.
fn data_at(app: &StoredApp) -> Option<&Target> {
    app.carry_over()?.data_at.as_ref()
}

/// The backend with the volumes of a deleted application of the same name, while this one has no
/// data of its own.
pub(crate) fn inherited(app: &StoredApp) -> Option<&Target> {
    let has_own = app.active().is_some() || data_at(app).is_some();
    let deleted = namesakes(app).filter(|kept| !has_own && kept.volume.keeping.is_left_to(app.uid));
    let listed = deleted.max_by_key(|kept| kept.volume.keeping.epoch);
    let unlisted = app
        .unlisted
        .as_ref()
        .filter(|_| !has_own && app.order.is_none());
    unlisted.or(listed.map(|kept| &kept.target))
}

/// The user's word that leaves the newest data behind, unless a move has used that already.
fn word(app: &StoredApp, pin: &Pin) -> Option<PinVolumes> {
    let used = app
        .carry_over()
        .and_then(|carry_over| carry_over.pinned.as_ref());
    let word = pin
        .volumes
        .filter(|word| matches!(word, PinVolumes::Empty | PinVolumes::Kept));
    word.filter(|_| used != Some(&pin.requested_at))
}

/// Whether the user has said with which volumes the next copy starts.
pub(crate) fn has_word(app: &StoredApp) -> bool {
    pin(app).is_some_and(|pin| word(app, pin).is_some())
}

/// The `requestedAt` of a word that was not carried out while the site of `copy` was lost. It must
/// lapse when that site is back, or it would later discard what the application writes meanwhile.
pub(crate) fn word_for_loss<'a>(app: &'a StoredApp, copy: &Target) -> Option<&'a String> {
    let status = &app.status;
    let was_lost =
        status.phase == Some(AppPhase::Lost) && status.observed_generation == Some(app.generation);
    let pin = pin(app).filter(|pin| pin.site != copy.site && word(app, pin).is_some())?;
    (was_lost && app.needs.has_data).then_some(&pin.requested_at)
}

/// Whether the user lets a copy that lacks its volumes start with empty ones where it is.
pub(crate) fn abandons_in_place(app: &StoredApp) -> bool {
    let is_here = |pin: &Pin| data_at(app).is_some_and(|at| at.site == pin.site);
    pin(app).is_some_and(|pin| is_here(pin) && word(app, pin) == Some(PinVolumes::Empty))
}

/// Says that the pin names a site which the application has left in a failover.
pub(crate) fn stale_pin(app: &StoredApp) -> Option<String> {
    let copied = app.carry_over()?.copied.as_ref()?;
    let site = app
        .pinned()
        .filter(|site| *site == copied.from.site && copied.captured_at.is_some())?;
    (pin(app).is_none() && transfers::asked(app, PinVolumes::Copy).is_none()).then(|| format!(
        "is still pinned to {site}, but stays with its newer data: {unpin} removes the pin, and {copy_data} goes back",
        unpin = app.app.command(Action::Unpin),
        copy_data = app.app.command(Action::CopyData(site))
    ))
}

/// The pin, unless obeying it would leave data behind without the user's word.
fn pin(app: &StoredApp) -> Option<&Pin> {
    let pin = app.policy.pin.as_deref()?;
    let current = app.active().map(|copy| &copy.target);
    let data = current
        .filter(|_| app.needs.has_data)
        .or(data_at(app))
        .or(inherited(app));
    let is_free = data.is_none_or(|data| data.site == pin.site);
    (is_free || word(app, pin).is_some()).then_some(pin)
}

/// Whether the user wants the application at another site than that of its active copy.
pub(crate) fn is_sent_away(app: &StoredApp) -> bool {
    pin(app)
        .zip(app.active())
        .is_some_and(|(pin, copy)| copy.target.site != pin.site)
}

/// Whether a new copy at `target` starts with the volumes that are kept there.
fn uses_kept(app: &StoredApp, target: &Target) -> bool {
    let pin = app
        .policy
        .pin
        .as_deref()
        .filter(|pin| pin.site == target.site);
    match pin.and_then(|pin| word(app, pin)) {
        Some(word) => word == PinVolumes::Kept,
        None => data_at(app).or(inherited(app)) == Some(target),
    }
}

/// Whether the copy at `target` has data, or may have some.
fn may_have_data(app: &StoredApp, memory: &Memory, target: &Target) -> bool {
    let report = memory.copies.current(app, target);
    app.needs.has_data && report.is_none_or(|report| report.has_data || report.ready > 0)
}

/// Whether the sites have to be asked for the claims that the manifests only name. A copy that has
/// data stays with it.
pub(crate) fn needs_claims(app: &StoredApp, memory: &Memory, now: Steady) -> bool {
    let found = memory.search.claims.as_ref();
    let is_known = found.is_some_and(|found| {
        found.generation == app.generation && now.millis_since(found.at) < CLAIMS_AGE_MS
    });
    !app.outline.claims.named.is_empty() && !is_known && !stays_with_data(app, memory)
}

fn stays_with_data(app: &StoredApp, memory: &Memory) -> bool {
    let has_data = |target: &Target| may_have_data(app, memory, target);
    !app.may_move() && app.active().is_some_and(|copy| has_data(&copy.target))
}

/// Where the application has its newest data, or may have some.
pub(crate) fn newest_data<'a>(app: &'a StoredApp, memory: &Memory) -> Option<&'a Target> {
    // A site that cannot see the volumes now reports no data, but the status remembers it.
    let has_data =
        |target: &&Target| !app.status.claims.is_empty() || may_have_data(app, memory, target);
    data_at(app).or(app.active().map(|copy| &copy.target).filter(has_data))
}

/// Whether the application waits for a lost site because of its data, although its failover mode
/// may be `exclusive`. That mode is about running twice, and gives up no data.
pub(crate) fn waits_with_data(app: &StoredApp) -> bool {
    let is_exclusive = app.policy.failover_mode == FailoverMode::Exclusive;
    app.policy.data.guards() || is_exclusive && app.needs.has_data && !app.allows_empty_volumes
}

/// Where the application has machines with data. Only its user's word starts them elsewhere.
fn machines_at<'a>(app: &'a StoredApp, memory: &Memory) -> Option<&'a Target> {
    newest_data(app, memory).filter(|_| app.keeps_machines())
}

/// Notes in the assignment of a move where the newest data is.
pub(crate) fn note_move(
    app: &StoredApp,
    memory: &Memory,
    world: &dyn World,
    chosen: &Target,
    next: &mut Assigned,
) {
    let has_outgoing = app.copies().any(|copy| copy.role == CopyRole::Outgoing);
    let carry_over = &mut next.carry_over;
    if let Some(old) = app
        .active()
        .map(|copy| &copy.target)
        .filter(|_| app.needs.has_data)
    {
        // A copy at a lost site may have started, and written newer data, without a report.
        let is_lost = classify(app, memory, world, old).is_lost() && !has_outgoing;
        let has_data = may_have_data(app, memory, old) || machines_at(app, memory) == Some(old);
        if is_lost || (carry_over.data_at.is_none() && has_data) {
            carry_over.data_at = Some(old.clone());
        }
    }
    let pin = app
        .policy
        .pin
        .as_deref()
        .filter(|pin| pin.site == chosen.site);
    carry_over.rewound.take_if(|one| one.to != *chosen);
    if let Some((pin, word)) = pin.and_then(|pin| Some((pin, word(app, pin)?))) {
        carry_over.pinned = Some(pin.requested_at.clone());
        match word {
            PinVolumes::Kept if !app.needs.has_data && app.kept.is_empty() => {}
            PinVolumes::Kept => {
                let newer = carry_over.data_at.replace(chosen.clone());
                carry_over.rewound = newer.filter(|at| !at.is_same_place(chosen)).map(|from| {
                    Box::new(Copied {
                        from,
                        to: chosen.clone(),
                        captured_at: left_behind::copies(app).get(&*chosen.site).copied(),
                        later: Vec::new(),
                        left: None,
                    })
                });
            }
            PinVolumes::Empty => drop(carry_over.data_at.take_if(|at| at == chosen)),
            PinVolumes::Copy | PinVolumes::Standby => {}
        }
    }
}

/// Adds the reason that `rule` has against each site. Returns whether it has any.
pub(crate) fn refuse(problem: &mut Problem, rule: impl Fn(&SiteState) -> Option<String>) -> bool {
    let mut applies = false;
    for site in &mut problem.sites {
        let reason = rule(site);
        applies |= reason.is_some();
        site.refusals.extend(reason);
    }
    applies
}

/// The same, unless no site would be left.
pub(crate) fn prefer(problem: &mut Problem, rule: impl Fn(&SiteState) -> Option<String>) -> bool {
    let before = problem.sites.clone();
    let applies = refuse(problem, rule) && best_site(problem).is_some();
    if !applies {
        problem.sites = before;
    }
    applies
}

/// Adds to a problem everything that speaks against its sites because of a pin, data, revisions,
/// neighbours or names.
pub fn restrict(app: &StoredApp, memory: &Memory, problem: &mut Problem) {
    let current = problem.current.clone();
    let is_other = |site: &SiteState| current.as_ref() != Some(&site.target);
    let name = app.app.short_name();
    let has_older = |site: &SiteState| is_other(site) && !uses_kept(app, &site.target);
    let copying = transfers::motive(app, memory, &problem.sites);
    let copying = copying.map(|(motive, from)| (motive, from.clone()));
    if let Some((_, from)) = &copying {
        refuse(problem, |site| {
            transfers::refusal(app, memory, from, site).filter(|_| is_other(site))
        });
    } else if app.needs.has_data || !app.kept.is_empty() {
        refuse(problem, |site| {
            in_the_way(app, &site.target).filter(|_| has_older(site))
        });
    }
    refuse(problem, |site| {
        (app.unlisted.as_ref() == Some(&site.target))
            .then(|| format!("it has not removed the deleted application {name} yet"))
    });
    let machines = machines_at(app, memory);
    let is_guarded = transfers::is_guarded(app) || waits_with_data(app);
    let guarded = newest_data(app, memory).filter(|_| is_guarded);
    let leaving = departed::leaving_with_data(app, memory, problem);
    if let Some(data) = machines
        .or(leaving)
        .or(guarded)
        .filter(|_| copying.is_none())
    {
        let is_asked = |site: &SiteState| {
            has_word(app) && pin(app).is_some_and(|pin| pin.site == site.target.site)
        };
        let why = |site: &str| match machines {
            Some(_) => format!(
                "the disks of its machines are at {data}; {abandon_data} starts new ones",
                abandon_data = app.app.command(Action::AbandonData(site))
            ),
            None if leaving.is_none() => format!(
                "its volumes are at {data}; {copy_data} takes them along",
                copy_data = app.app.command(Action::CopyData(site))
            ),
            None => format!("{HELD} {data}; {}", departed::way_out(app, site, None)),
        };
        let applies = refuse(problem, |site| {
            (is_other(site) && site.target != *data && !is_asked(site))
                .then(|| why(&site.target.site))
        });
        problem.restrictions.is_held = applies && machines.is_none() && leaving.is_some();
    }
    let is_asked = matches!(copying, Some((Motive::Pin(_), _)));
    if !bind(app, memory, problem, is_asked)
        && current.is_some()
        && (!(revisions::has_been_ready(app, memory) || ends::lacks_only_failed(app, memory))
            || app.outline.refused_workload.is_some())
    {
        problem.restrictions.is_unproven =
            prefer(problem, |site| is_other(site).then(|| UNPROVEN.to_owned()));
    }
    if current
        .as_ref()
        .is_some_and(|at| memory.backoff.refusals.contains_key(at))
    {
        let failures = app
            .carry_over()
            .map_or(&[][..], |carry_over| &carry_over.failures);
        refuse(problem, |site| {
            let failure = failures
                .iter()
                .find(|one| one.target == site.target && is_other(site))?;
            is_same(&failure.revision, &revisions::assigned(app))
                .then(|| format!("this revision never became ready there ({})", failure.cause))
        });
    }
    keep_connected(app, problem);
    left_behind::restrict(app, problem);
    if copying.is_none() && namesakes(app).next().is_some() {
        prefer(problem, |site| {
            let is_there = namesakes(app).any(|kept| kept.target == site.target);
            (is_there && has_older(site))
                .then(|| format!("it keeps older volumes of {name}, so it is chosen last"))
        });
    }
    full_names::restrict(app, problem);
    problem.restrictions.hold = holds::hold(app, memory);
    crate::turns::narrow(memory, problem);
}

/// Prefers the sites at which the calls to and from its neighbours would work.
fn keep_connected(app: &StoredApp, problem: &mut Problem) {
    let current = problem.current.clone();
    let other = |SiteState { target, .. }: &SiteState| {
        let name = || krake_traffic::gateway_name(&target.site, &target.backend);
        (current.as_ref() != Some(target)).then(name)
    };
    if !app.barred.is_empty() {
        prefer(problem, |site| {
            let callee = app.barred.get(&other(site)?)?;
            Some(format!(
                "it calls application {callee}, whose constraints exclude this site"
            ))
        });
    }
    if let Some(tie) = app.reach.as_ref().and_then(|reach| reach.tie.as_ref()) {
        prefer(problem, |site| {
            let is_cut_off = !tie.backends.contains(&other(site)?);
            is_cut_off.then(|| format!("no gateway would connect it there with {}", tie.neighbour))
        });
    }
}

/// Why a copy with empty volumes cannot start at `target`.
pub(crate) fn in_the_way(app: &StoredApp, target: &Target) -> Option<String> {
    let mut copies = app.copies();
    if copies.any(|copy| copy.role == CopyRole::Deleting && copy.target == *target) {
        return Some("its old copy here, with older data, is still being removed".to_owned());
    }
    let stuck = namesakes(app).find(|kept| kept.target == *target && !kept.volume.can_set_aside)?;
    let volume = &stuck.name();
    if app.order.is_some() {
        return Some(format!(
            "it keeps volume {volume} with older data, and cannot set it aside. A new copy can start there after {delete_volume}",
            delete_volume = app.app.command(Action::DeleteVolume(volume))
        ));
    }
    Some(format!(
        "it keeps volume {volume} with older data, and cannot set it aside. {} starts with that data; `--abandon-data` starts with empty volumes at another site, or here after {delete_volume}",
        app.app.command(Action::UseKept(&target.site)),
        delete_volume = app.app.command(Action::DeleteVolume(volume))
    ))
}

/// Applies the first rule that says where the application has to run. Returns whether there is one.
/// `copies`: the pin asks for a copy of the volumes, and that can begin.
fn bind(app: &StoredApp, memory: &Memory, problem: &mut Problem, copies: bool) -> bool {
    let name = app.app.short_name();
    let current = problem.current.clone();
    let is_current = |site: &SiteState| current.as_ref() == Some(&site.target);
    let is_usable = |pin: &&Pin| {
        let mut sites = problem.sites.iter();
        sites.any(|site| site.target.site == pin.site && !site.lost && !site.leaving)
    };
    let found = memory.search.claims.as_ref().filter(|found| {
        found.generation == app.generation
            && !found.targets.is_empty()
            && !stays_with_data(app, memory)
    });
    let copied_to = app.policy.pin.as_deref().filter(|_| copies);
    if let Some(pin) = copied_to.or(pin(app).filter(is_usable)) {
        let rule = |site: &SiteState| {
            (site.target.site != pin.site).then(|| format!("{name} is pinned to {}", pin.site))
        };
        // A failover does not wait for room at the pinned site.
        match problem
            .sites
            .iter()
            .any(|site| is_current(site) && site.lost)
        {
            true => prefer(problem, rule),
            false => refuse(problem, rule),
        };
    } else if let Some(found) = found {
        let claims = Vec::from_iter(app.outline.claims.named.iter().cloned()).join(", ");
        refuse(problem, |site| {
            (!found.targets.contains(&site.target)).then(|| {
                format!(
                    "it does not have the claim {claims}, which {} has",
                    found.targets[0]
                )
            })
        });
    } else if let Some(target) = inherited(app) {
        refuse(problem, |site| {
            (site.target != *target).then(|| format!(
                "{target} keeps the volumes of a deleted application {name}; {} starts without them",
                app.app.command(Action::AbandonData(&site.target.site))
            ))
        });
    } else {
        if let Some(target) = data_at(app).filter(|at| current.as_ref() != Some(at)) {
            prefer(problem, |site| {
                (site.target != *target && !is_current(site))
                    .then(|| format!("{target} has the newest data"))
            });
        }
        return false;
    }
    true
}

/// Corrects the reason of a decision that one of these rules has made.
pub fn explain(app: &StoredApp, problem: &Problem, record: &mut DecisionRecord) {
    let is_held = !has_word(app) && problem.restrictions.is_held;
    let Some(chosen) = &record.chosen else {
        if let Some(data) = data_at(app).filter(|_| is_held && app.active().is_none()) {
            record.reason = departed::waiting(app, data, None);
        }
        return;
    };
    let name = app.app.short_name();
    let has_data = data_at(app).is_none_or(|data| data == chosen);
    let stays = record.previous.as_ref() == Some(chosen);
    let (basis, reason) = if is_held && has_data && stays {
        let way_out = departed::way_out(app, "SITE", None);
        let why = "it has volumes there, and waits for them when that site has left";
        (Basis::Stay, format!("{chosen} stays: {why}; {way_out}"))
    } else if pin(app)
        .or(transfers::asked(app, PinVolumes::Copy))
        .is_some_and(|pin| pin.site == chosen.site)
    {
        let unpin = app.app.command(Action::Unpin);
        (Basis::Stay, format!("{PINNED} {chosen}, until {unpin}"))
    } else if let Some(text) = stale_pin(app).filter(|_| stays) {
        (Basis::Stay, format!("{chosen} stays: it {text}"))
    } else if inherited(app) == Some(chosen) {
        let why = format!("{chosen} keeps the volumes of a deleted application {name}");
        (Basis::Merit, format!("{why}, and it starts with them"))
    } else if let Some(anchor) = problem.restrictions.anchor.as_ref().filter(|_| stays) {
        let list = app.app.command(Action::Volumes);
        (Basis::Anchor, format!("{chosen} stays: {anchor} ({list})"))
    } else if problem.restrictions.is_unproven {
        // An update is no reason for a site. A reason for staying may have ended with it.
        let before = app.decision.as_ref().filter(|before| {
            before.chosen.as_ref() == Some(chosen) && before.known_basis() == Basis::Merit
        });
        let update = format!("{chosen} stays: an update starts where the application runs");
        before.map_or((Basis::Stay, update), |before| {
            (Basis::Merit, before.reason.clone())
        })
    } else {
        return;
    };
    (record.basis, record.reason) = (Some(basis), reason);
}

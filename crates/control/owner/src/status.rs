//! The status of an application: a pure function of its assignment, the reports of sites, and what
//! this node sees. No copy at a lost site is shown as ready.

mod events;
mod parts;
mod refusals;
pub(crate) mod runs;
mod served;

use std::collections::BTreeSet;
use std::time::Duration;

use krake_model::application::{
    AppPhase, ApplicationStatus, Condition, CopyRole, CopyState, CopyStatus, FailoverMode,
};
use krake_model::assignment::{AssignedCopy, CopyReport};
use krake_model::cause::{Cause, Warning};
use krake_model::command::Action;
use krake_model::condition::ConditionType::{
    JobsFailing, Placed, PolicyMet, Ready, StartedWithoutData, Synced, VolumesKept, WishesMet,
};
use krake_model::condition::{ConditionType, Reason};
use krake_model::continuity::UnreadyState;
use krake_model::decision::Target;
use krake_model::legacy::RESTARTING;
use krake_model::phase::Phase;
use krake_model::{Epoch, Timestamp};
use krake_spec::constraint::Constraint;
use krake_traffic::Finding;
use krake_workload::jobs::runs_once;

pub use self::events::{EventDraft, assign_event, status_events};
use self::parts::{Parts, Shown, status_of};
use crate::migration::{Handover, handover};
use crate::restart::{is_awaited, liveness_of};
use crate::running::never_became_ready;
use crate::world::{Liveness, World};
use crate::{
    Memory, StoredApp, batch, continuity, controllers, departed, jobs, left_behind, losses, queue,
    revisions, singletons, transfers, wishes, work,
};

/// The state of a copy at a lost site.
const LOST: &str = "the site is lost, so its state is unknown";
/// The state of a copy in a silent cluster. The error of the connection is left out, since it
/// changes all the time.
const SILENT: &str = "its cluster does not answer, so its state is unknown";

/// Follows the state of a copy whose work has more time than `detectAfter`.
const WORK_WAITS: &str = "; its pods may run on, so its work waits for up to 5 minutes, unless `spec.failover.detectAfter` is set";

/// The setting that lets an application leave a site that is alive.
const MIGRATES: &str = "spec.migration.enabled: true";
/// The advice that comes before that setting, because it loses no data.
const COPIES: &str = "with `spec.migration.data: copy` it would move with its volumes; ";

/// The inputs of a status.
#[derive(Clone, Copy)]
struct Inputs<'a> {
    /// Everything that is stored about the application.
    app: &'a StoredApp,
    /// The owner's memory, with the reports of sites.
    memory: &'a Memory,
    /// The last status. Unchanged states and conditions keep their times.
    before: &'a ApplicationStatus,
    /// What the phase of its move makes of its copies.
    parts: Parts<'a>,
}

/// Makes the current status.
pub fn status(app: &StoredApp, memory: &Memory, world: &dyn World) -> ApplicationStatus {
    let app = &*app.with_found_data(memory);
    let phase = app.assigned().map(Phase::of).unwrap_or_default();
    let inputs = Inputs {
        app,
        memory,
        before: &app.status,
        parts: Parts::of(&phase),
    };
    let copies = copies(inputs, world);
    let (phase, mut conditions) = conditions(inputs, &copies, world);
    let seen = seen(inputs);
    for (kind, said) in refusals::said(app, seen, &conditions) {
        let new = condition(app, world.now(), kind, said);
        match conditions.iter_mut().find(|old| old.kind == new.kind) {
            Some(old) => *old = new,
            None => conditions.push(new),
        }
    }
    let (losses, data) = losses::shown(app, memory, seen);
    let lost = losses::said(app, &losses, &losses::left_out(app, memory));
    conditions.extend(lost.map(|said| condition(app, world.now(), StartedWithoutData, said)));
    let failing = runs::said(copies.iter().map(|(_, status)| status));
    conditions.extend(failing.map(|said| condition(app, world.now(), JobsFailing, said)));
    let mut completed = revisions::completed(app, memory);
    let left_out = app.carry_over().filter(|past| past.lineage.is_some());
    completed.extend(left_out.into_iter().flat_map(|past| past.completed.clone()));
    let ended = seen.iter().filter(|_| app.is_upgraded);
    completed.extend(ended.flat_map(|report| report.ended.clone()));
    let mut status = ApplicationStatus {
        observed_generation: Some(app.generation),
        phase: Some(phase),
        conditions,
        copies: copies.into_iter().map(|(_, status)| status).collect(),
        addresses: (app.reach.as_ref())
            .map_or(&app.status.addresses, |reach| &reach.addresses)
            .clone(),
        decision: app.decision.as_ref().map(|decision| decision.id.clone()),
        last_ready: memory.copies.last_ready(app).cloned(),
        claims: claims(inputs),
        data,
        origin: losses::shown_origin(app, memory),
        losses,
        unready: continuity::shown(app, memory, world.now()),
        completed_jobs: &completed
            | seen.map_or(&app.status.completed_jobs, |report| &report.completed),
        no_site_admits: memory.search.unplaceable.is_some() && memory.search.is_barred,
        failed_jobs: crate::ends::failed(app, memory),
        schedules: controllers::schedules(app, memory),
        daemon_pods: seen
            .map_or(&app.status.daemon_pods, |report| &report.daemons)
            .clone(),
        ..ApplicationStatus::default()
    };
    jobs::show(app, memory, (seen, world.now()), &mut status);
    transfers::shown::add(app, memory, world, &mut status);
    if app.order.is_none() {
        crate::excluded::add(app, world, &mut status);
    }
    status
}

/// The copies. During a move, clients that use the first address never get one that does not serve.
fn copies<'a>(inputs: Inputs<'a>, world: &dyn World) -> Vec<Shown<'a>> {
    let Inputs { app, parts, .. } = inputs;
    let (epoch, limit) = (app.epoch().unwrap_or_default(), app.policy.detect_after);
    let mut copies: Vec<Shown<'_>> = app
        .copies()
        .map(|copy| (copy, copy_status(copy, epoch, inputs, world, limit)))
        .collect();
    let previous = status_of(&copies, parts.previous);
    // A new owner begins the handover again, and the last one may have hidden the old addresses.
    let previous_serves =
        previous.is_some_and(|copy| copy.state == CopyState::Ready && !copy.services.is_empty());
    let stage = handover(app, inputs.memory, world.steady());
    let is_hidden = |copy| match stage {
        Some(Handover::Old) if previous_serves => Some(copy) == parts.current,
        Some(Handover::New) => Some(copy) == parts.previous,
        _ => parts.removes(copy),
    };
    for (_, status) in copies.iter_mut().filter(|(copy, _)| is_hidden(copy)) {
        status.services.clear();
    }
    if matches!(stage, Some(Handover::Both | Handover::New)) {
        copies.sort_by_key(|(copy, _)| Some(*copy) != parts.current);
    }
    copies
}

/// The claims that have the application's data. They are known until its site reports others.
fn claims(inputs: Inputs<'_>) -> BTreeSet<String> {
    let seen =
        seen(inputs).filter(|report| !report.claims.is_empty() || crate::classify::is_up(report));
    seen.map_or(&inputs.before.claims, |report| &report.claims)
        .clone()
}

/// The report of the current copy. One without a namespace is from a site that could not
/// look at it.
fn seen(inputs: Inputs<'_>) -> Option<&CopyReport> {
    let Inputs { app, memory, .. } = inputs;
    let report = memory.copies.current(app, &inputs.parts.current?.target);
    report.filter(|report| report.namespace.is_some())
}

/// Says that an earlier revision runs.
fn rolled_back(app: &StoredApp) -> Option<String> {
    revisions::fallback(app).filter(|fallback| !fallback.is_untried)?;
    let number = revisions::assigned_earlier(app, app.assigned()?).map_or_else(
        || "an earlier revision".to_owned(),
        |earlier| format!("revision {}", earlier.number),
    );
    Some(format!(
        "it runs {number}, because the newest one has never been ready: apply a corrected version, or run {undo}",
        undo = app.app.command(Action::Undo)
    ))
}

fn conditions(
    inputs: Inputs<'_>,
    copies: &[Shown<'_>],
    world: &dyn World,
) -> (AppPhase, Vec<Condition>) {
    let Inputs { app, memory, .. } = inputs;
    let now = world.now();
    let awaited = departed::awaited(app, world).filter(|_| !app.deleting);
    let (mut phase, mut message) = match awaited {
        Some(data) => (
            AppPhase::Unplaceable,
            departed::waiting(app, data, Some(now)),
        ),
        None => phase(inputs, copies, world),
    };
    let placed = inputs.parts.current;
    let current = status_of(copies, placed);
    let is_stuck = placed.is_some_and(|copy| never_became_ready(app, memory, &copy.target));
    if let Some(other) = revisions::same_failure(app, memory).filter(|_| is_stuck) {
        message += &format!(
            "; it failed in the same way at {other}, so the fault is probably in this version, and it stays"
        );
    }
    if let Some(awaited) = singletons::awaited(app, memory, world) {
        message += &format!("; {awaited}");
    }
    if let Some(awaited) = app.assigned().and_then(|assign| assign.awaited.as_ref()) {
        let titles = Vec::from_iter(awaited.titles.iter().map(String::as_str)).join(", ");
        let until = awaited.until.to_seconds_string();
        if phase == AppPhase::Running {
            phase = AppPhase::Moving;
        }
        message +=
            &format!("; it waits until {until} for the lost site, which may still run {titles}");
    }
    let rolled_back = rolled_back(app);
    if let Some(rolled_back) = &rolled_back {
        message += &format!("; {rolled_back}");
    }
    // A copy keeps its state after a change of the policy, but that does not make the change
    // applied.
    let is_assumed = current.is_some_and(|copy| copy.state == CopyState::Ready)
        && app.needs.has_data
        && placed.is_some_and(|copy| memory.copies.current(app, &copy.target).is_none())
        && !was_applied(inputs);
    let is_newest = app.is_newest() && !revisions::is_untried(app) && !is_assumed;
    let runs = matches!(phase, AppPhase::Running | AppPhase::Moving);
    let has_ended = runs && current.is_some_and(|copy| has_ended(app, memory, copy));
    let reason = match has_ended {
        true => Reason::Completed,
        false => phase.into(),
    };
    let synced = current.is_some_and(|copy| {
        matches!(
            copy.state,
            CopyState::Ready | CopyState::Progressing | CopyState::Degraded
        )
    }) && is_newest
        && rolled_back.is_none();
    let condition = |kind, holds, reason, text| condition(app, now, kind, (holds, reason, text));
    let placed_text = match (&placed, &memory.search.unplaceable) {
        (Some(copy), _) => format!("runs at {}", copy.target),
        (None, Some(decision)) if awaited.is_none() => decision.reason.clone(),
        (None, _) => message.clone(),
    };
    let placed_reason = match phase {
        _ if awaited.is_some() => Reason::WaitsForData,
        AppPhase::Unplaceable => Reason::NoSuitableSite,
        AppPhase::Lost => Reason::SiteLost,
        _ if placed.is_some() => Reason::Placed,
        _ => Reason::Pending,
    };
    let mut conditions = vec![
        // Reports about an older spec say nothing about the newest one.
        if runs && !is_newest {
            let message = "no site has the newest spec yet".to_owned();
            condition(Ready, false, Reason::NotApplied, message)
        } else if runs && rolled_back.is_some() {
            condition(Ready, false, Reason::RolledBack, message.clone())
        } else {
            condition(Ready, runs, reason, message.clone())
        },
        condition(Placed, placed.is_some(), placed_reason, placed_text),
        match rolled_back {
            Some(message) => condition(Synced, false, Reason::RolledBack, message),
            None if synced => condition(
                Synced,
                true,
                Reason::Applied,
                "the spec is applied at its site".to_owned(),
            ),
            None => condition(Synced, false, Reason::NotApplied, message),
        },
    ];
    conditions.extend(volumes(inputs, placed, condition));
    if app.order.is_none() {
        conditions.extend(traffic(app, now));
        let placed = Vec::from_iter(placed.map(|copy| copy.target.clone()));
        conditions.extend(wishes_met(app, app, memory, world, (&placed, 1)));
    }
    // An application that has ended runs nowhere, so no constraint applies.
    if !has_ended {
        conditions.extend(policy(inputs, placed, condition));
    }
    (phase, conditions)
}

/// A condition of an application. It keeps its time while its status stays.
pub(crate) fn condition(
    app: &StoredApp,
    now: Timestamp,
    kind: ConditionType,
    (holds, reason, message): (bool, Reason, String),
) -> Condition {
    let status = if holds { "True" } else { "False" };
    let old = app.status.condition(&kind);
    Condition {
        kind,
        status: status.to_owned(),
        reason,
        message,
        last_transition_time: old
            .filter(|c| c.status == status && c.reason != Reason::NoWorkload)
            .map_or_else(
                || now.to_seconds_string(),
                |c| c.last_transition_time.clone(),
            ),
        observed_generation: Some(app.generation),
    }
}

/// The conditions about traffic. A node that has just started keeps the last ones.
pub(crate) fn traffic(app: &StoredApp, now: Timestamp) -> Vec<Condition> {
    let Some(reach) = &app.reach else {
        let said = app.status.conditions.iter();
        return said
            .filter(|said| Finding::KINDS.contains(&said.kind))
            .cloned()
            .collect();
    };
    let shown = |one: Finding| condition(app, now, one.kind, (one.holds, one.reason, one.message));
    reach.findings.iter().cloned().map(shown).collect()
}

/// The condition whether the wishes are met at these sites. `next` stands for one more copy.
pub(crate) fn wishes_met(
    app: &StoredApp,
    next: &StoredApp,
    memory: &Memory,
    world: &dyn World,
    placed: (&[Target], usize),
) -> Option<Condition> {
    let several = app.policy.several.as_deref()?;
    if !wishes::has_wishes(several) || app.deleting || (placed.0.is_empty() && !several.is_many()) {
        return None;
    }
    let unmet = wishes::unmet(next, memory, world, placed);
    let said = match unmet.is_empty() {
        true => (
            true,
            Reason::WishesMet,
            "all preferences for its sites are met".to_owned(),
        ),
        false => (false, Reason::WishesBroken, unmet.join("; ")),
    };
    Some(condition(app, world.now(), WishesMet, said))
}

/// The condition whether the constraints hold where the application runs. It has no measured
/// values, because they change with each report.
fn policy(
    inputs: Inputs<'_>,
    placed: Option<&AssignedCopy>,
    condition: impl Fn(ConditionType, bool, Reason, String) -> Condition,
) -> Option<Condition> {
    let placed = placed?;
    let decided = inputs.memory.search.broken.as_deref();
    let Some((target, broken)) = decided.filter(|(target, _)| *target == placed.target) else {
        // A new owner keeps the condition until it has made a decision.
        let before = inputs.before.condition(&PolicyMet);
        return (before.filter(|before| before.reason != Reason::DataAtExcludedSite)).cloned();
    };
    let (reason, message) = if broken.is_empty() {
        (
            Reason::ConstraintsHold,
            format!("its constraints hold at {target}"),
        )
    } else {
        let broken = broken.join(", ");
        let is_moving = inputs.app.assigned().and_then(transfers::moving).is_some();
        let stays = if inputs.app.may_move() || is_moving || unsupported(inputs.app).is_some() {
            String::new()
        } else if inputs.app.policy.data.guards() {
            format!(
                "; it stays with its volumes, and {} has the reason",
                inputs.app.app.command(Action::Why)
            )
        } else {
            let app = inputs.app;
            let can_copy = app.needs.has_data && !app.keeps_machines() && app.order.is_none();
            let copy = if can_copy { COPIES } else { "" };
            format!(
                "; it stays: {copy}{}",
                way_out(app, &format!("`{MIGRATES}`"))
            )
        };
        (
            Reason::ConstraintsBroken,
            format!("does not hold at {target}: {broken}{stays}"),
        )
    };
    Some(condition(PolicyMet, broken.is_empty(), reason, message))
}

/// Says that the application's volumes are new, and where the old ones were. This stays until the
/// application restarts at yet another site, since its user may still want the old data.
fn volumes(
    inputs: Inputs<'_>,
    placed: Option<&AssignedCopy>,
    condition: impl Fn(ConditionType, bool, Reason, String) -> Condition,
) -> Option<Condition> {
    let Inputs { app, before, .. } = inputs;
    if !app.needs.has_data {
        return None;
    }
    // A copy that never started has left no data behind.
    let has_run = |copy: &&CopyStatus| {
        let has_started = !matches!(copy.state, CopyState::Pending | CopyState::Failed);
        copy.role == CopyRole::Active && has_started
    };
    let is_same = |copy: &CopyStatus| {
        placed.is_some_and(|placed| {
            placed.target.site == copy.site && placed.target.backend == copy.backend
        })
    };
    let mut copies = before.copies.iter();
    let data_at = app
        .carry_over()
        .and_then(|carry_over| carry_over.data_at.as_ref());
    let copied = app.carry_over().and_then(|one| one.copied.as_ref());
    let uses_kept = |at: &Target| data_at == Some(at) || copied.is_some_and(|one| one.to == *at);
    if copies.any(|copy| copy.role == CopyRole::Outgoing && is_same(copy))
        || placed.is_some_and(|copy| uses_kept(&copy.target))
    {
        // It stays where it was, or starts with the volumes that were kept there.
        return None;
    }
    let mut copies = before.copies.iter().filter(has_run);
    let is_kept = |copy: &&CopyStatus| inputs.parts.next.is_some_and(uses_kept) || is_same(copy);
    // An application that waits for its data, or is being deleted, has no new volumes.
    let waits = placed.is_none() && (data_at.is_some() || app.deleting);
    let Some(left) = copies.find(|copy| !waits && !is_kept(copy)) else {
        return before.condition(&VolumesKept).cloned();
    };
    let namespace = left.namespace.as_ref();
    let namespace = namespace.map_or_else(String::new, |name| format!(" (namespace {name})"));
    let volumes = app.app.command(Action::Volumes);
    let message = format!(
        "its volumes are new and began empty; the old ones were at {}/{}{namespace}, and {volumes} shows those that are kept",
        left.site, left.backend,
    );
    Some(condition(VolumesKept, false, Reason::NewVolumes, message))
}

/// Why this version cannot read the spec, which another version has accepted. No setting makes the
/// application move then.
fn unsupported(app: &StoredApp) -> Option<&str> {
    app.policy
        .require
        .iter()
        .find_map(|constraint| match constraint {
            Constraint::Unsupported(why) => Some(why.as_str()),
            _ => None,
        })
}

/// The effect of a setting on an application that stays, or waits for its site.
fn way_out(app: &StoredApp, setting: &str) -> String {
    if app.keeps_machines() {
        let abandon_data = app.app.command(Action::AbandonData("SITE"));
        return format!("{abandon_data} starts its machines elsewhere with new disks");
    }
    let price = if app.needs.has_data {
        " with empty volumes"
    } else {
        ""
    };
    format!("with {setting} it would restart elsewhere{price}")
}

/// Says that an application waits for its lost site, and which setting would end that. Empty if it
/// does not wait.
fn waiting(Inputs { app, memory, .. }: Inputs<'_>, world: &dyn World) -> String {
    let now = world.now();
    let patience = |copy: &AssignedCopy| work::patience(app, memory, world, &copy.target);
    if app.active().and_then(patience).is_some() {
        return WORK_WAITS.to_owned();
    }
    if let Some(why) = unsupported(app) {
        return format!("; the application waits for it: {why}");
    }
    match app.policy.failover_mode {
        _ if app.order.as_ref().is_some_and(|order| order.is_pinned) => return String::new(),
        _ if crate::volumes::waits_with_data(app) => {
            return format!(
                "; the application waits for it: {}",
                departed::way_out(app, "SITE", Some(now))
            );
        }
        FailoverMode::Prompt => return String::new(),
        FailoverMode::Exclusive => {
            return "; another copy starts only when this one has certainly stopped".to_owned();
        }
        FailoverMode::Never => {}
    }
    let way = match app.needs.has_data && app.order.is_none() && !app.keeps_machines() {
        true => departed::way_out(app, "SITE", Some(now)),
        false => {
            let mut ways = left_behind::ways_back(app, Some(now));
            ways.push(way_out(app, &app.app.command(Action::FailOver)));
            ways.join("; ")
        }
    };
    format!("; the application waits for it: {way}")
}

/// Whether the last status was about copies with the spec that is assigned now.
fn was_applied(Inputs { app, before, .. }: Inputs<'_>) -> bool {
    let ready = before.condition(&Ready);
    before.observed_generation == Some(app.generation)
        && app.is_newest()
        && ready.is_some_and(|ready| ready.reason != Reason::NotApplied)
}

fn is_lost(app: &StoredApp, world: &dyn World, copy: &AssignedCopy) -> bool {
    liveness_of(&app.policy, world, &copy.target) == Liveness::Lost
}

fn copy_status(
    copy: &AssignedCopy,
    epoch: Epoch,
    inputs: Inputs<'_>,
    world: &dyn World,
    lost_after: Duration,
) -> CopyStatus {
    let is_current = Some(copy) == inputs.parts.current;
    let is_previous = Some(copy) == inputs.parts.previous;
    let is_removed = inputs.parts.removes(copy);
    let reported = inputs
        .memory
        .copies
        .newest(inputs.app, &copy.target)
        .filter(|report| report.epoch == epoch || is_previous);
    let lost = is_lost(inputs.app, world, copy);
    let old = inputs
        .before
        .copies
        .iter()
        .find(|c| c.site == copy.target.site && c.backend == copy.target.backend);
    // A move can return to a copy before any status has shown that it was told to end.
    let is_arriving = is_current && inputs.parts.previous.is_some();
    let was_removed = old.is_some_and(|old| {
        old.role == CopyRole::Deleting || is_arriving && old.role == CopyRole::Outgoing
    });
    // A new owner has not seen how long the cluster has been silent, and relies on the last status.
    let was_silent = old.is_some_and(|old| old.state == CopyState::Unknown);
    let limit = if was_silent {
        Duration::ZERO
    } else {
        lost_after
    };
    let silent = inputs
        .memory
        .copies
        .is_silent(&copy.target, world.steady(), limit);
    let unknown = lost || silent;
    // A copy keeps its state until its site reports another one, if it still runs the same spec.
    // Each step of a move has a new epoch, and a new owner has no reports yet.
    let said = old.filter(|old| {
        let has_same_pods = inputs.app.needs.has_data
            && old.state == CopyState::Ready
            && revisions::has_been_ready(inputs.app, inputs.memory);
        let is_same_spec =
            old.epoch.incarnation == epoch.incarnation && (was_applied(inputs) || has_same_pods);
        let same = old.epoch == epoch || (is_same_spec && !was_removed && !is_removed);
        same && old.state != CopyState::Unknown && reported.is_none()
    });
    let state = match (is_removed, unknown, reported) {
        (_, true, _) => CopyState::Unknown,
        (true, false, _) => CopyState::Deleting,
        (_, false, Some(report)) => report.state.copy_state(),
        (_, false, None) => said.map_or(CopyState::Pending, |said| said.state),
    };
    let (message, cause) = if unknown {
        let waits = is_current.then(|| waiting(inputs, world));
        let waits = waits.unwrap_or_default();
        let state = if lost { LOST } else { SILENT };
        (Some(format!("{state}{waits}")), Some(Cause::Other))
    } else if is_awaited(&inputs.app.policy, world, &copy.target) {
        (Some(RESTARTING.to_owned()), Some(Cause::NodeRestarting))
    } else if let Some(report) = reported {
        (report.message.clone(), report.cause)
    } else {
        said.map(|said| (said.message.clone(), said.known_cause()))
            .filter(|(_, cause)| *cause != Some(Cause::NodeRestarting))
            .unwrap_or_default()
    };
    // Warnings last until the site has observed the copy again, so they outlast a change of the
    // owner or the spec. A report without a namespace is not such an observation.
    let warnings = match reported.filter(|report| report.namespace.is_some()) {
        _ if is_removed => Vec::new(),
        Some(report) => report.warnings.clone(),
        None => old.map(CopyStatus::known_warnings).unwrap_or_default(),
    };
    let ready = match (unknown, reported, said) {
        (false, Some(report), _) => format!("{}/{}", report.ready, report.wanted),
        (true, Some(report), _) => format!("0/{}", report.wanted),
        (false, None, Some(said)) => said.ready.clone(),
        (_, None, _) => format!("0/{}", inputs.app.needs.resources.pods),
    };
    // A lost site has no reachable addresses. A new version of the application keeps those of the
    // last one.
    let services = match (unknown, reported) {
        (true, _) => None,
        (false, Some(report)) => Some(&report.services),
        (false, None) => old
            .filter(|_| was_removed == is_removed)
            .map(|old| &old.services),
    };
    CopyStatus {
        site: copy.target.site.clone(),
        backend: copy.target.backend.clone(),
        namespace: reported
            .and_then(|r| r.namespace.clone())
            .or_else(|| old.and_then(|c| c.namespace.clone())),
        role: copy.role,
        state,
        ready,
        message,
        cause,
        warnings,
        served: match is_removed {
            true => Vec::new(),
            false => served::shown(reported, old.map_or(&[], |old| &old.served), world.now()),
        },
        services: services.cloned().unwrap_or_default(),
        since: old
            .filter(|c| c.state == state)
            .map_or_else(|| world.now(), |c| c.since),
        epoch,
        slot: None,
    }
}

fn phase(inputs: Inputs<'_>, copies: &[Shown<'_>], world: &dyn World) -> (AppPhase, String) {
    let Inputs {
        app, memory, parts, ..
    } = inputs;
    if app.deleting {
        let message = if copies.is_empty() {
            "no copy is left".to_owned()
        } else {
            format!("is being removed at {}", what_is_left(copies))
        };
        return (AppPhase::Deleting, message);
    }
    let current = status_of(copies, parts.current);
    let previous = status_of(copies, parts.previous);
    if let Some(why) = transfers::shown::stalled(app, memory)
        && current.is_some_and(|copy| copy.state == CopyState::Pending)
    {
        return (AppPhase::Progressing, why);
    }
    if let Some(transfer) = app.assigned().and_then(transfers::moving) {
        let doing = transfers::shown::doing(transfer);
        match current.map(|copy| copy.state) {
            Some(CopyState::Ready) => return (AppPhase::Moving, doing),
            None => return (AppPhase::Progressing, doing),
            Some(_) => {}
        }
    }
    if let Some((copy, job)) = current
        .filter(|copy| copy.state == CopyState::Ready)
        .zip(continuity::failed_jobs(app).next())
    {
        let message = format!(
            "is not healthy at {}: {} failed before the move, and runs again when its manifest changes",
            copy.site, job.name
        );
        return (AppPhase::Degraded, message);
    }
    match (current, previous, &memory.search.unplaceable, parts.next) {
        (Some(new), Some(old), ..) if old.state == CopyState::Ready => (
            AppPhase::Moving,
            format!("moves from {} to {}", old.site, new.site),
        ),
        (Some(copy), ..) if has_ended(app, memory, copy) => {
            let message = format!("completed at {}", copy.site);
            (AppPhase::Running, message)
        }
        (Some(copy), ..) => phase_of_current(copy, inputs, world),
        (None, _, Some(decision), _) => {
            (AppPhase::Unplaceable, queue::reason(app, memory, decision))
        }
        (None, _, None, Some(next)) => {
            let left = what_is_left(copies);
            let end = if app.assigned().is_some_and(|assign| assign.lease.is_some()) {
                "has certainly stopped at"
            } else {
                "is gone from"
            };
            let message = format!("starts at {next} when its copy {end} {left}");
            (AppPhase::Progressing, message)
        }
        (None, _, None, None) => match batch::stopping(app, memory, world) {
            Some(site) => (
                AppPhase::Pending,
                format!("it waits again when its pods at {site} have ended"),
            ),
            None => (AppPhase::Pending, jobs::pending(app, memory)),
        },
    }
}

/// The sites that still have a copy, with the reason if it is known.
fn what_is_left(copies: &[Shown<'_>]) -> String {
    let left = copies.iter().map(|(_, copy)| match &copy.message {
        Some(message) => format!("{} ({message})", copy.site),
        None => copy.site.clone(),
    });
    left.collect::<Vec<_>>().join(", ")
}

/// Whether all jobs of the current copy have ended. It stays so when the site or its cluster does
/// not answer later.
fn has_ended(app: &StoredApp, memory: &Memory, copy: &CopyStatus) -> bool {
    let ended = copy.state == CopyState::Ready || memory.copies.was_ready == Some(copy.epoch);
    app.is_newest()
        && ended
        && crate::ends::rests_when_ready(app, memory, &app.needs)
        && !is_suspended(app)
}

fn is_suspended(app: &StoredApp) -> bool {
    runs_once(&app.needs) && app.outline.jobs.iter().any(|job| job.is_suspended)
}

/// Whether a status says that all jobs have ended.
pub fn has_completed(status: &ApplicationStatus) -> bool {
    let ready = status.condition(&Ready);
    ready.is_some_and(|ready| ready.reason == Reason::Completed)
}

fn phase_of_current(
    copy: &CopyStatus,
    inputs: Inputs<'_>,
    world: &dyn World,
) -> (AppPhase, String) {
    let detail = |text: &str| match &copy.message {
        Some(message) => format!("{text} at {}: {message}", copy.site),
        None => format!("{text} at {}", copy.site),
    };
    match copy.state {
        CopyState::Ready => {
            let is_shown = |one: &Warning| copy.message.as_ref() == Some(&one.message);
            let is_restarting = copy.cause == Some(Cause::NodeRestarting);
            let text = match is_restarting || copy.warnings.iter().any(is_shown) {
                true => detail("ready"),
                false if is_suspended(inputs.app) => format!("suspended at {}", copy.site),
                false => format!("ready at {}", copy.site),
            };
            (AppPhase::Running, text)
        }
        CopyState::Progressing if copy.cause == Some(Cause::Suspended) => {
            (AppPhase::Progressing, detail("is stopped"))
        }
        CopyState::Pending | CopyState::Progressing => {
            (AppPhase::Progressing, detail("is starting"))
        }
        CopyState::Degraded => {
            let (app, mut text) = (inputs.app, detail("is not healthy"));
            let is_down = continuity::unready(app, inputs.memory)
                .iter()
                .any(|one| one.mounts && one.ready == 0 && one.state == UnreadyState::Stuck);
            if is_down
                && app
                    .status
                    .standby
                    .as_ref()
                    .is_some_and(|one| one.captured_at.is_some())
            {
                let ways = left_behind::ways_back(app, Some(world.now())).join("; ");
                text += &format!(". If its Kubernetes node or its disk is lost, {ways}");
            }
            (AppPhase::Degraded, text)
        }
        CopyState::Failed if copy.cause == Some(Cause::Limit) => {
            (AppPhase::Progressing, detail("waits for capacity"))
        }
        CopyState::Failed => (AppPhase::Failed, detail("cannot run")),
        CopyState::Deleting => (AppPhase::Progressing, detail("is being replaced")),
        CopyState::Unknown => {
            let Inputs {
                app, memory, parts, ..
            } = inputs;
            let unplaceable = memory.search.unplaceable.as_ref();
            let next = unplaceable.map(|one| format!("; {}", queue::reason(app, memory, one)));
            let next = next.unwrap_or_default();
            let text = if parts.current.is_some_and(|copy| is_lost(app, world, copy)) {
                format!("site {} is lost", copy.site)
            } else {
                format!("the cluster of site {} does not answer", copy.site)
            };
            let outlook = transfers::shown::outlook(app, memory, world)
                .filter(|_| parts.current.is_some_and(|copy| is_lost(app, world, copy)));
            let waits = waiting(inputs, world) + &outlook.unwrap_or_default();
            (AppPhase::Lost, format!("{text}{waits}{next}"))
        }
    }
}

/// Whether two statuses differ only in their times.
pub fn says_the_same(a: &ApplicationStatus, b: &ApplicationStatus) -> bool {
    let strip = |status: &ApplicationStatus| {
        let mut status = status.clone();
        for copy in &mut status.copies {
            copy.since = Timestamp::default();
        }
        for condition in &mut status.conditions {
            condition.last_transition_time.clear();
        }
        status
    };
    strip(a) == strip(b)
}

#[cfg(test)]
mod tests;

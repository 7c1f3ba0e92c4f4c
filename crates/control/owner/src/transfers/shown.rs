//! What the status says about a move with data, and about the standby.

use std::time::Duration;

use krake_model::application::{ApplicationStatus, PinVolumes};
use krake_model::command::Action;
use krake_model::condition::{ConditionType, EventReason, Reason};
use krake_model::transfer::{Copied, Motive, Stage, StandbyStatus, Transfer, TransferStatus};

use super::choice::objection;
use super::moves::{progress, too_slow};
use super::standby::{self, captured_at, warning_age};
use super::start::is_within_loss;
use super::{alarm, asked, gate, hold, is_alive, moving, sender_of};
use crate::excluded::{exclusion, is_excluded};
use crate::status::{EventDraft, condition};
use crate::world::World;
use crate::{Memory, StoredApp};

/// How long the next standby may wait after a move, counted from when the application is ready.
const SETTLING_TIME: Duration = Duration::from_secs(120);

/// The status, reason and message of a condition.
type Said = (bool, Reason, String);

/// Adds the fields and conditions about transfers.
pub(crate) fn add(
    app: &StoredApp,
    memory: &Memory,
    world: &dyn World,
    status: &mut ApplicationStatus,
) {
    let Some(assign) = app.assigned().filter(|_| !app.deleting) else {
        return;
    };
    status.transfer = moving(assign)
        .or_else(|| super::handing_over(app, memory))
        .map(|transfer| {
            Box::new(TransferStatus {
                from: transfer.from.site.clone(),
                to: transfer.to.site.clone(),
                stage: transfer.stage,
                progress: progress(app, memory, transfer),
                message: awaited(app, memory, world, transfer),
            })
        });
    let standby = standby::newest(app, memory, world).zip(app.policy.data.standby.as_ref());
    status.standby = standby.map(|(transfer, policy)| {
        let (shown, captured_at) = (
            app.status.standby.as_deref(),
            captured_at(app, memory, &transfer),
        );
        let sent = memory.transfers.newest(&transfer, &transfer.from);
        let progress = progress(app, memory, &transfer);
        // The sender measures its own volumes, which a standby that is not refreshed does not
        // equal.
        let is_measured = (progress.passes > 0 || progress.total_bytes > 0)
            && transfer.alarm.is_none()
            && sent.is_none_or(|one| one.alarm.is_none());
        let is_same = shown.is_some_and(|one| {
            one.captured_at == captured_at
                && captured_at.is_some()
                && one.bytes > progress.total_bytes
        });
        let bytes = shown
            .filter(|_| !is_measured || is_same)
            .map_or(progress.total_bytes, |one| one.bytes);
        let mut all = assign.transfers.iter();
        let next = all.find(|one| one.refresh.is_some() && one.id != transfer.id);
        let is_due = next.is_none() && objection(app, world, &transfer.to).is_some();
        let from = app.active().filter(|_| is_due);
        Box::new(StandbyStatus {
            is_unproven: hold::is_unproven(app, memory, &transfer, world.now()),
            successor_bytes: next.map(|one| super::moves::progress(app, memory, one).sent_bytes),
            no_successor: from.and_then(|at| standby::choose(app, memory, world, &at.target).err()),
            id: transfer.id,
            site: transfer.to.site,
            captured_at,
            max_loss_seconds: policy.max_loss.as_secs(),
            bytes,
            last_pause_millis: progress
                .last_pause_millis
                .or_else(|| shown?.last_pause_millis),
            later: standby::later(app, memory, world.now(), captured_at.unwrap_or_default()),
            is_kept: transfer.kept.is_some(),
            holds: hold::all(app, memory).map(|one| one.id()).collect(),
            has_crashed: hold::all(app, memory).any(|one| one.has_crashed()),
        })
    });
    let copied = assign.carry_over.copied.as_deref();
    // A start on kept volumes that has failed has ended on the earlier ones again.
    let is_undone =
        |one: &Copied| one.from != one.to && app.active().is_some_and(|at| at.target == one.from);
    let rewound = assign
        .carry_over
        .rewound
        .as_deref()
        .filter(|one| !is_undone(one));
    status.data_from = copied.and_then(|copied| copied.captured_at);
    for (kind, said) in [
        (ConditionType::DataMoved, moved(app, memory, world)),
        (ConditionType::StandbyCurrent, current(app, memory, world)),
        (
            ConditionType::StartedFromStandby,
            copied.and_then(|one| started(app, one, "its standby", Reason::StandbyUsed)),
        ),
        (
            ConditionType::StartedFromKeptVolumes,
            rewound.and_then(|one| started(app, one, "the kept volumes", Reason::OlderData)),
        ),
    ] {
        let said = said.map(|said| condition(app, world.now(), kind, said));
        status.conditions.extend(said);
    }
}

/// What holds a transfer up.
fn delay(
    app: &StoredApp,
    memory: &Memory,
    world: &dyn World,
    transfer: &Transfer,
) -> Option<String> {
    let mut sites = [&transfer.to].into_iter().chain(sender_of(transfer));
    let silent = sites.find(|at| !is_alive(app, world, at));
    let refusal = memory.backoff.refusals.get(&transfer.to);
    let refusal = refusal.filter(|_| transfer.stage == Stage::Precopy);
    silent
        .map(|at| format!("{at} does not answer"))
        .or_else(|| Some(memory.transfers.problem(app, transfer)?.message))
        .or_else(|| Some(format!("{}: {}", transfer.to, refusal?.reason)))
}

/// What a transfer that changes the application's site waits for.
fn awaited(
    app: &StoredApp,
    memory: &Memory,
    world: &dyn World,
    transfer: &Transfer,
) -> Option<String> {
    let delay = delay(app, memory, world, transfer);
    match transfer.stage {
        Stage::Precopy => delay.or_else(|| gate::said(app, memory, world, transfer)),
        Stage::Stopping | Stage::Fencing if is_alive(app, world, &transfer.from) => {
            let old = memory.copies.current(app, &transfer.from);
            old.and_then(|old| old.message.clone()).or(delay)
        }
        // An ordinary application does not need its old site any more.
        Stage::Committed => Some(memory.transfers.problem(app, transfer)?.message),
        _ => delay,
    }
}

/// Says why the new site of a committed move does not start the application.
pub(crate) fn stalled(app: &StoredApp, memory: &Memory) -> Option<String> {
    let problem = memory
        .transfers
        .problem(app, super::handing_over(app, memory)?)?;
    Some(format!(
        "waits for the handover of its data at {}",
        problem.message
    ))
}

/// What a transfer that changes the application's site is doing.
pub(crate) fn doing(
    Transfer {
        from, to, stage, ..
    }: &Transfer,
) -> String {
    match stage {
        Stage::Standby | Stage::Precopy => {
            format!("its volumes are being copied from {from} to {to}")
        }
        Stage::Stopping => format!("stops at {from}, so that the rest can be copied to {to}"),
        Stage::Final => format!("is stopped while the rest is copied from {from} to {to}"),
        Stage::Fencing => {
            format!("starts from its standby at {to} when its copy at {from} counts as stopped")
        }
        Stage::Promoting | Stage::Committed => format!("its standby at {to} is being prepared"),
    }
}

fn moved(app: &StoredApp, memory: &Memory, world: &dyn World) -> Option<Said> {
    let assign = app.assigned()?;
    let past = &assign.carry_over;
    let setback = past
        .setbacks
        .last()
        .filter(|one| one.generation == app.generation && one.is_failure());
    let failed = setback.map(|one| format!("the move to {} was given up: {}", one.to, one.message));
    if let Some(transfer) = moving(assign) {
        let report = memory.transfers.newest(transfer, &transfer.from);
        let has_settled = transfer.stage == Stage::Precopy && report.is_some_and(|one| one.is_done);
        let doing = doing(transfer);
        return Some(match (failed, too_slow(app, memory, transfer)) {
            (Some(why), _) if transfer.motive == Some(Motive::Return) => {
                (false, Reason::CopyFailed, format!("{why}; {doing}"))
            }
            (_, Some([time, limit])) if has_settled => (
                false,
                Reason::DowntimeTooLong,
                format!(
                    "it keeps running at {}: the last pass would take {time:.1?}, and `migration.maxDowntime` is {limit:?}. The copying goes on; raise the limit, or run {}",
                    transfer.from,
                    app.app.command(Action::Cancel)
                ),
            ),
            _ => match awaited(app, memory, world, transfer) {
                Some(why) => (false, Reason::Copying, format!("{doing}: {why}")),
                None => (false, Reason::Copying, doing),
            },
        });
    }
    let pin = asked(app, PinVolumes::Copy).or(asked(app, PinVolumes::Standby));
    if let Some(pin) = pin.filter(|pin| {
        app.needs.has_data && app.active().is_none_or(|at| at.target.site != pin.site)
    }) {
        let decision = app
            .decision
            .iter()
            .filter(|one| one.generation == app.generation);
        let mut candidates = decision.flat_map(|one| &one.candidates);
        let site = candidates
            .find(|one| one.target.site == pin.site && pin.volumes == Some(PinVolumes::Copy));
        let why = site.and_then(|one| one.rejections.first());
        let why = why.map_or_else(String::new, |one| format!(": {}", one.message));
        return Some((
            false,
            Reason::Copying,
            format!("the move to {} has not begun{why}", pin.site),
        ));
    }
    let copied = past.copied.as_ref().filter(|one| one.captured_at.is_none());
    // A later move has succeeded if its decision is still the one that is shown.
    let is_superseded = copied.zip(setback).is_some_and(|(copied, setback)| {
        let decision = app.decision.as_ref();
        copied.from != setback.to
            && copied.to != setback.to
            && decision.is_some_and(|one| one.previous.as_ref() == Some(&copied.from))
    });
    match failed.filter(|_| !is_superseded) {
        Some(why) => Some((false, Reason::CopyFailed, why)),
        None => copied.map(|one| {
            (
                true,
                Reason::Copied,
                format!("its volumes were copied from {} to {}", one.from, one.to),
            )
        }),
    }
}

fn started(app: &StoredApp, copied: &Copied, source: &str, reason: Reason) -> Option<Said> {
    let (
        Copied {
            from, to, later, ..
        },
        time,
    ) = (copied, copied.captured_at?.to_seconds_string());
    let mut message = format!(
        "it has started from {source} at {to}, with the data of {time}. Later writes are only in the volumes at {from}, which that site keeps"
    );
    if !later.is_empty() {
        message += &format!(
            ". These came after that time, and Jobs that had ended do not run again: {}",
            later.join(", ")
        );
    }
    message.extend(crate::volumes::stale_pin(app).map(|text| format!(". It {text}")));
    Some((true, reason, message))
}

/// Whether a move has been committed, and its new site is still starting the application.
fn is_arriving(app: &StoredApp, world: &dyn World) -> bool {
    app.assigned()
        .zip(app.active())
        .is_some_and(|(assign, copy)| {
            let mut transfers = assign.transfers.iter();
            transfers.any(|one| one.stage == Stage::Committed && one.to == copy.target)
                && is_alive(app, world, &copy.target)
        })
}

/// Whether the delay of a standby is more than the wait for a move to end or a mover to start.
fn is_lasting(app: &StoredApp, memory: &Memory, world: &dyn World) -> bool {
    let ready = app
        .status
        .conditions
        .iter()
        .find(|one| one.kind == ConditionType::Ready && one.status == "True");
    let since =
        ready.and_then(|one| serde_json::from_value(one.last_transition_time.as_str().into()).ok());
    if since.is_some_and(|at| Duration::from_millis(world.now().millis_since(at)) > SETTLING_TIME) {
        return true;
    }
    let Some(next) = standby::refreshed(app, memory) else {
        // An old copy or transfer bars its site only until it has ended.
        let transfers = app.assigned().into_iter().flat_map(|one| &one.transfers);
        let mut used = transfers
            .map(|one| &one.to)
            .chain(app.copies().map(|one| &one.target));
        return ready.is_some() && used.all(|at| app.active().is_some_and(|own| own.target == *at));
    };
    let problem = memory.transfers.problem(app, next);
    !is_alive(app, world, &next.to) || problem.is_some_and(|one| one.is_permanent)
}

/// Says that the standby is at a site that the constraints exclude, and what replaces it.
fn barred(app: &StoredApp, memory: &Memory, world: &dyn World) -> Option<Said> {
    let to = standby::newest(app, memory, world)?.to;
    let why = exclusion(app, world, &to)?;
    let chosen = || Some(standby::choose(app, memory, world, &app.active()?.target));
    let (reason, next) = match standby::allowed(app, world, &to) {
        Some(next) => {
            let delay = delay(app, memory, world, next).map(|why| format!(": {why}"));
            let text = format!("; the first copy to {} has not ended", next.to);
            (Reason::RefreshFailed, text + &delay.unwrap_or_default())
        }
        None if let Some(Err(why)) = chosen() => {
            (Reason::NoStandby, format!("; it gets no new one: {why}"))
        }
        None => (Reason::RefreshFailed, String::new()),
    };
    let mut message = format!(
        "its standby at {to} gets no refresh and cannot start, because its constraints exclude that site ({why}){next}"
    );
    let crashed = hold::all(app, memory).find(hold::Hold::has_crashed);
    message.extend(crashed.map(|held| format!("; {}", held.text(app))));
    Some((false, reason, message))
}

/// The condition `StandbyCurrent`.
fn current(app: &StoredApp, memory: &Memory, world: &dyn World) -> Option<Said> {
    app.policy.data.standby.as_ref()?;
    let lost = alarm::open(app).map(|(_, text)| (false, Reason::DataLooksLost, text));
    lost.or_else(|| barred(app, memory, world))
        .or_else(|| freshness(app, memory, world))
}

fn freshness(app: &StoredApp, memory: &Memory, world: &dyn World) -> Option<Said> {
    let policy = app.policy.data.standby.as_ref()?;
    let delay = match standby::refreshed(app, memory) {
        Some(standby) => delay(app, memory, world, standby),
        None => app
            .active()
            .and_then(|copy| standby::choose(app, memory, world, &copy.target).err()),
    };
    let Some(standby) = &standby::newest(app, memory, world) else {
        let waiting = "it gets a standby when it runs with its volumes";
        let (reason, message) = match delay {
            Some(why) => (Reason::NoStandby, format!("it has no standby: {why}")),
            None => (Reason::FirstCopy, waiting.to_owned()),
        };
        return Some((false, reason, message));
    };
    let to = &standby.to;
    let why = delay
        .as_ref()
        .map_or_else(String::new, |why| format!("; {why}"));
    let Some(time) = captured_at(app, memory, standby) else {
        let problem = memory.transfers.problem(app, standby);
        if let Some(problem) = problem.filter(|one| one.is_permanent && standby.volumes.is_empty())
        {
            let message = format!("it has no standby: {}", problem.message);
            return Some((false, Reason::NoStandby, message));
        }
        return Some((
            false,
            Reason::FirstCopy,
            format!("the first copy to {to} has not ended{why}"),
        ));
    };
    let age = Duration::from_millis(world.now().millis_since(time));
    let time = time.to_seconds_string();
    let has = match standby.kept {
        Some(_) => {
            format!("its standby at {to}, the old volumes of its move, has the data of {time}")
        }
        None => format!("its standby at {to} has the data of {time}"),
    };
    let held = hold::all(app, memory).max_by_key(|one| one.is_failing());
    let waits = held
        .as_ref()
        .map_or_else(String::new, |one| format!("; {}", one.text(app)));
    let sender = memory.transfers.newest(standby, &standby.from);
    let spacing = Duration::from_millis(sender.and_then(|one| one.spacing_millis).unwrap_or(0));
    let waits = match sender.and_then(|one| one.fallback.as_ref()) {
        Some(fallback) if delay.is_none() => format!("{waits}; {fallback}"),
        _ if spacing > policy.every => format!(
            "{waits}; the storage at {} takes only one snapshot in {} s",
            standby.from,
            spacing.as_secs()
        ),
        _ => waits,
    };
    let (reason, trouble) = if age > policy.max_loss {
        (Reason::TooOld, ", which is older than `standby.maxLoss`")
    } else if spacing >= policy.max_loss {
        (
            Reason::Aging,
            ", but `standby.maxLoss` is too short for its refreshes",
        )
    } else if age > warning_age(policy) + spacing.saturating_sub(policy.every) / 2 {
        (
            Reason::Aging,
            ", and will soon be older than `standby.maxLoss`",
        )
    } else if held.is_some_and(|one| one.is_failing()) {
        match app.status.standby.iter().any(|one| one.is_unproven) {
            true => (Reason::RefreshFailed, ""),
            false => (Reason::RefreshFailed, ", and may be the only intact copy"),
        }
    } else if standby.kept.is_some() && !is_alive(app, world, to) {
        (Reason::RefreshFailed, ", but that site does not answer")
    } else if standby.kept.is_some() && delay.is_some() && is_lasting(app, memory, world) {
        (Reason::RefreshFailed, ", and no new one can be made")
    } else if standby.kept.is_some() {
        // Clients wait for this condition to know that refreshes work.
        (
            Reason::FirstCopy,
            "; the first copy for a new one has not ended",
        )
    } else if standby.motive.is_some() {
        (
            Reason::FirstCopy,
            "; the application is moving there, and gets a new standby afterwards",
        )
    } else if delay.is_some() && (!is_arriving(app, world) || is_lasting(app, memory, world)) {
        (Reason::RefreshFailed, ", and is not being refreshed")
    } else {
        return Some((true, Reason::Refreshed, has + &waits));
    };
    Some((false, reason, format!("{has}{trouble}{why}{waits}")))
}

/// Whether `standby.failoverAfter` will start an application whose site is lost.
pub(crate) fn outlook(app: &StoredApp, memory: &Memory, world: &dyn World) -> Option<String> {
    let policy = app.policy.data.standby.as_ref()?;
    let newest = standby::newest(app, memory, world);
    if newest.is_some_and(|standby| is_excluded(app, world, &standby.to)) {
        return Some(
            ". It cannot start from its standby while its constraints exclude that site".to_owned(),
        );
    }
    let after = policy.failover_after?;
    let (from, time) = (
        &app.active()?.target,
        app.status.standby.as_ref()?.captured_at?,
    );
    let after = after.max(app.policy.detect_after);
    let lease = app.assigned()?.lease?.terms().wait();
    Some(match is_within_loss(app, world, from, time) {
        true => format!(
            ". It starts from its standby by itself after about {} s of silence: {} s until its site counts as lost, and {} s until its old copy has certainly stopped",
            (after + lease).as_secs(),
            after.as_secs(),
            lease.as_secs()
        ),
        false => ". It does not start from its standby by itself, because more than `standby.maxLoss` may be lost".to_owned(),
    })
}

/// The events for the conditions about transfers that have a new reason.
pub(crate) fn events(before: &ApplicationStatus, after: &ApplicationStatus) -> Vec<EventDraft> {
    let told = [
        (Reason::Copying, EventReason::Copying),
        (Reason::Copied, EventReason::Copied),
        (Reason::CopyFailed, EventReason::CopyFailed),
        (Reason::TooOld, EventReason::TooOld),
        (Reason::StandbyUsed, EventReason::StandbyUsed),
        (Reason::OlderData, EventReason::OlderData),
    ];
    let events = told.into_iter().filter_map(|(of, reason)| {
        let [old, new] =
            [before, after].map(|status| status.conditions.iter().find(|one| one.reason == of));
        let message = new.filter(|_| old.is_none())?.message.clone();
        Some(EventDraft { reason, message })
    });
    events.collect()
}

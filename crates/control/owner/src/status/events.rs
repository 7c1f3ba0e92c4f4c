//! The events that follow from changes of an application's assignment and status.

use krake_model::DecisionRecord;
use krake_model::application::{AppPhase, ApplicationStatus, CopyStatus};
use krake_model::assignment::Assigned;
use krake_model::cause::WarningKind;
use krake_model::condition::{ConditionType, EventReason, Reason};
use krake_model::decision::{Target, Trigger};
use krake_model::phase::Phase;

use super::parts::Parts;
use crate::Memory;

/// An event about an application, as Kubernetes has them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EventDraft {
    /// The reason, which also determines the type.
    pub reason: EventReason,
    /// The message for people.
    pub message: String,
}

/// The event for a new assignment, if it needs one.
pub fn assign_event(
    old: Option<&Assigned>,
    new: &Assigned,
    decision: Option<&DecisionRecord>,
    memory: &Memory,
) -> Option<EventDraft> {
    let (old_phase, new_phase) = (old.map(Phase::of).unwrap_or_default(), Phase::of(new));
    let before = Parts::of(&old_phase).current.map(|copy| &copy.target);
    let parts = Parts::of(&new_phase);
    let Some(decision) = decision else {
        return called_off(before?, new, parts, memory);
    };
    let current = parts.current.map(|copy| &copy.target);
    if before.map(ToString::to_string) == current.map(ToString::to_string) {
        return None;
    }
    let site = current.or(parts.next)?;
    let reason = match decision.trigger {
        Trigger::SiteLost => EventReason::FailedOver,
        _ if before.is_some() => EventReason::Moving,
        _ => EventReason::Placed,
    };
    Some(EventDraft {
        reason,
        message: format!("{site}: {}", decision.reason),
    })
}

/// The event for a change of phase, if it needs one.
fn phase_event(before: &ApplicationStatus, after: &ApplicationStatus) -> Option<EventDraft> {
    if before.phase == after.phase {
        return None;
    }
    let reason = match after.phase? {
        AppPhase::Running => EventReason::Ready,
        AppPhase::Unplaceable => EventReason::NoSuitableSite,
        AppPhase::Degraded => EventReason::Degraded,
        AppPhase::Failed => EventReason::Failed,
        AppPhase::Lost => EventReason::SiteLost,
        AppPhase::Deleting => EventReason::Deleting,
        AppPhase::Pending | AppPhase::Progressing | AppPhase::Moving => return None,
    };
    let ready = after.condition(&ConditionType::Ready)?;
    let reason = if ready.reason == Reason::Refused {
        EventReason::Refused
    } else {
        reason
    };
    Some(EventDraft {
        reason,
        message: ready.message.clone(),
    })
}

/// The event for an application that had to begin with empty volumes.
pub(super) fn volumes_event(
    before: &ApplicationStatus,
    after: &ApplicationStatus,
) -> Option<EventDraft> {
    let [old, new] = [before, after].map(|status| status.condition(&ConditionType::VolumesKept));
    let (reason, message) = (EventReason::NewVolumes, new?.message.clone());
    let is_new = old.is_none_or(|old| old.message != message);
    is_new.then_some(EventDraft { reason, message })
}

/// The event for a move whose new copy has failed.
fn called_off(
    failed: &Target,
    new: &Assigned,
    parts: Parts<'_>,
    memory: &Memory,
) -> Option<EventDraft> {
    let why = &memory.backoff.refusals.get(failed)?.reason;
    parts
        .removes(new.copy_at(failed.node)?)
        .then(|| EventDraft {
            reason: EventReason::MoveCalledOff,
            message: format!("{failed}: {why}"),
        })
}

/// The event for an application that has begun to run an earlier revision.
fn fallback_event(before: &ApplicationStatus, after: &ApplicationStatus) -> Option<EventDraft> {
    let said = |status: &ApplicationStatus| {
        let found = status.condition(&ConditionType::Synced)?;
        (found.reason == Reason::RolledBack).then(|| found.message.clone())
    };
    // The coordinator of several sites writes this event itself.
    let message = said(after).filter(|_| said(before).is_none() && after.rollout.is_none())?;
    Some(EventDraft {
        reason: EventReason::RolledBack,
        message,
    })
}

/// The messages of the warnings of one kind, each with its site.
pub(super) fn warnings_of<'a>(
    copies: impl IntoIterator<Item = &'a CopyStatus>,
    kind: WarningKind,
) -> impl Iterator<Item = String> {
    copies.into_iter().filter_map(move |copy| {
        let all = copy.known_warnings();
        let warning = all.iter().find(|one| one.kind == kind)?;
        Some(format!("{}: {}", copy.site, warning.message))
    })
}

/// The event for a copy that has begun to run without rights that its site refuses.
fn rights_event(before: &ApplicationStatus, after: &ApplicationStatus) -> Option<EventDraft> {
    let known = Vec::from_iter(warnings_of(&before.copies, WarningKind::RoleRefused));
    Some(EventDraft {
        reason: EventReason::Refused,
        message: warnings_of(&after.copies, WarningKind::RoleRefused)
            .find(|one| !known.contains(one))?,
    })
}

/// The events for reasons that no condition had before.
fn reason_events(before: &ApplicationStatus, after: &ApplicationStatus) -> Vec<EventDraft> {
    let all = [
        (Reason::ConstraintsBroken, EventReason::ConstraintsBroken),
        (Reason::DataLooksLost, EventReason::DataLooksLost),
    ];
    let new = all.into_iter().filter_map(|(wanted, reason)| {
        let [old, new] =
            [before, after].map(|status| status.conditions.iter().find(|one| one.reason == wanted));
        Some(EventDraft {
            reason,
            message: new.filter(|_| old.is_none())?.message.clone(),
        })
    });
    new.collect()
}

/// The events for a change of status.
pub fn status_events(before: &ApplicationStatus, after: &ApplicationStatus) -> Vec<EventDraft> {
    let events = [
        phase_event,
        volumes_event,
        fallback_event,
        rights_event,
        super::runs::event,
    ]
    .map(|event| event(before, after));
    let of_data = crate::transfers::shown::events(before, after);
    let events = events
        .into_iter()
        .flatten()
        .chain(of_data)
        .chain(reason_events(before, after));
    events.chain(crate::jobs::events(before, after)).collect()
}

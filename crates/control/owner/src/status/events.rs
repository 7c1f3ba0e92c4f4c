//! The events that follow from changes of an application's assignment and status.

use krake_model::DecisionRecord;
use krake_model::application::{AppPhase, ApplicationStatus};
use krake_model::assignment::Assigned;
use krake_model::decision::{Target, Trigger};
use krake_model::phase::Phase;
use krake_workload::shipped::WITHOUT_RIGHTS;

use super::parts::Parts;
use super::{ROLLED_BACK, VOLUMES};
use crate::Memory;

/// An event about an application, as Kubernetes has them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EventDraft {
    /// `Normal` or `Warning`.
    pub kind: &'static str,
    /// The reason, in CamelCase.
    pub reason: &'static str,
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
        Trigger::SiteLost => "FailedOver",
        _ if before.is_some() => "Moving",
        _ => "Placed",
    };
    Some(EventDraft {
        kind: "Normal",
        reason,
        message: format!("{site}: {}", decision.reason),
    })
}

/// The event for a change of phase, if it needs one.
fn phase_event(before: &ApplicationStatus, after: &ApplicationStatus) -> Option<EventDraft> {
    if before.phase == after.phase {
        return None;
    }
    let (kind, reason) = match after.phase? {
        AppPhase::Running => ("Normal", "Ready"),
        AppPhase::Unplaceable => ("Warning", "NoSuitableSite"),
        AppPhase::Degraded => ("Warning", "Degraded"),
        AppPhase::Failed => ("Warning", "Failed"),
        AppPhase::Lost => ("Warning", "SiteLost"),
        AppPhase::Deleting => ("Normal", "Deleting"),
        AppPhase::Pending | AppPhase::Progressing | AppPhase::Moving => return None,
    };
    let ready = after.conditions.iter().find(|c| c.kind == "Ready")?;
    Some(EventDraft {
        kind,
        reason,
        message: ready.message.clone(),
    })
}

/// The event for an application that had to begin with empty volumes.
pub(super) fn volumes_event(
    before: &ApplicationStatus,
    after: &ApplicationStatus,
) -> Option<EventDraft> {
    let said = |status: &ApplicationStatus| {
        let mut conditions = status.conditions.iter();
        let found = conditions.find(|condition| condition.kind == VOLUMES)?;
        Some(found.message.clone())
    };
    let message = said(after)?;
    (said(before).as_ref() != Some(&message)).then_some(EventDraft {
        kind: "Warning",
        reason: "NewVolumes",
        message,
    })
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
            kind: "Warning",
            reason: "MoveCalledOff",
            message: format!("{failed}: {why}"),
        })
}

/// The event for an application that has begun to run an earlier revision.
fn fallback_event(before: &ApplicationStatus, after: &ApplicationStatus) -> Option<EventDraft> {
    let said = |status: &ApplicationStatus| {
        let mut conditions = status.conditions.iter();
        let found = conditions.find(|one| one.kind == "Synced" && one.reason == ROLLED_BACK)?;
        Some(found.message.clone())
    };
    // The coordinator of several sites writes this event itself.
    let message = said(after).filter(|_| said(before).is_none() && after.rollout.is_none())?;
    Some(EventDraft {
        kind: "Warning",
        reason: ROLLED_BACK,
        message,
    })
}

/// The event for a copy that has begun to run without rights that its site refuses.
fn rights_event(before: &ApplicationStatus, after: &ApplicationStatus) -> Option<EventDraft> {
    let warnings = |status: &ApplicationStatus| {
        let warnings = status.copies.iter().filter_map(|copy| {
            let message = copy.message.as_ref()?;
            let is_warning = message.starts_with(WITHOUT_RIGHTS);
            is_warning.then(|| format!("{}: {message}", copy.site))
        });
        warnings.collect::<Vec<_>>()
    };
    let known = warnings(before);
    Some(EventDraft {
        kind: "Warning",
        reason: "Refused",
        message: warnings(after)
            .into_iter()
            .find(|one| !known.contains(one))?,
    })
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
    let events = events.into_iter().flatten().chain(of_data);
    events.chain(crate::jobs::events(before, after)).collect()
}

//! Keeps the capture of a standby while the application's data has not proven itself.
//!
//! The sending site judges its containers, and commits no capture while it is in doubt. After a
//! crash, the owner stores that doubt as an alarm, so that it outlasts the pod, the node and a
//! move.

use krake_model::Timestamp;
use krake_model::command::Action;
use krake_model::condition::ConditionType;
use krake_model::continuity::Unready;
use krake_model::jobs::JobKind;
use krake_model::transfer::{Alarm, Doubt, Evidence, Stage, Transfer};

use super::alarm::loss_id;
use super::standby::captured_at;
use crate::{Memory, StoredApp};

/// For so long the pods have to be ready, before a capture that was taken without proof has one.
const READY_MILLIS: u64 = 30_000;

/// A standby whose refreshes wait.
pub(super) struct Hold<'a> {
    transfer: &'a Transfer,
    alarm: Alarm,
    /// What the sending site has said last.
    doubt: Option<&'a Doubt>,
}

/// The alarm that stands for a doubt: the stored one, unless the user has accepted other claims.
fn alarm_of(app: &StoredApp, memory: &Memory, transfer: &Transfer, doubt: &Doubt) -> Option<Alarm> {
    let stored = transfer.alarm.clone().filter(|one| !one.is_emptied());
    if let Some(one) = stored.filter(|one| !one.is_accepted || doubt.claims.is_subset(&one.claims))
    {
        let claims = if one.is_accepted {
            one.claims
        } else {
            doubt.claims.clone()
        };
        let mut crashed = doubt.crashed.clone();
        crashed.extend(one.crashed);
        crashed.retain(|claim, _| claims.contains(claim));
        return Some(Alarm {
            claims,
            crashed,
            ..one
        });
    }
    let old_volumes = transfer.succeeds.as_ref().filter(|left| left.is_standby);
    Some(Alarm {
        claims: doubt.claims.clone(),
        captured_at: captured_at(app, memory, transfer).or(old_volumes.map(|left| left.at))?,
        is_accepted: false,
        doubted_at: Some(doubt.since),
        crashed: doubt.crashed.clone(),
    })
}

/// The hold that the next assignment stores. An ordinary restart needs none, unless its user
/// overrides the wait.
pub(super) fn next(app: &StoredApp, memory: &Memory, transfer: &Transfer) -> Option<Alarm> {
    let stored = transfer.alarm.clone().filter(|one| !one.is_emptied());
    let report = memory.transfers.current(app, transfer, &transfer.from);
    let Some(report) = report.filter(|report| !report.volumes.is_empty()) else {
        return stored;
    };
    let doubt = report.doubt.as_ref()?;
    let alarm = alarm_of(app, memory, transfer, doubt)?;
    let is_lasting = doubt.evidence > Evidence::Started
        || stored.is_some_and(|one| one.doubted_at == alarm.doubted_at)
        || app.confirmed.contains(&loss_id(&transfer.id, &alarm));
    is_lasting.then_some(alarm)
}

/// The hold of a standby, unless its user has accepted the data.
pub(super) fn of<'a>(
    app: &StoredApp,
    memory: &'a Memory,
    transfer: &'a Transfer,
) -> Option<Hold<'a>> {
    let report = memory.transfers.newest(transfer, &transfer.from);
    let doubt = report.and_then(|one| one.doubt.as_ref());
    let alarm = match (&transfer.alarm, doubt) {
        (Some(stored), _) if stored.is_emptied() => return None,
        (_, Some(doubt)) => alarm_of(app, memory, transfer, doubt)?,
        (stored, None) => stored.clone()?,
    };
    let is_open = transfer.refresh.is_some()
        && matches!(transfer.stage, Stage::Standby | Stage::Precopy)
        && !alarm.is_accepted;
    is_open.then_some(Hold {
        transfer,
        alarm,
        doubt,
    })
}

/// The holds of all standbys. There are two while one replaces the other.
pub(super) fn all<'a>(app: &'a StoredApp, memory: &'a Memory) -> impl Iterator<Item = Hold<'a>> {
    let transfers = app.assigned().into_iter().flat_map(|one| &one.transfers);
    transfers.filter_map(|one| of(app, memory, one))
}

/// Whether the pods with volumes have been ready for a while, and nothing speaks against their
/// data. Other objects of the application may stay unready, so the captures tell that time, too:
/// a start since the last one would hold it.
fn is_proven(app: &StoredApp, memory: &Memory, standby: &Transfer, now: Timestamp) -> bool {
    let ready = app.status.condition(&ConditionType::Ready);
    let ready_at = ready.filter(|one| one.status == "True").and_then(|one| {
        serde_json::from_value::<Timestamp>(one.last_transition_time.as_str().into()).ok()
    });
    let shown = app
        .status
        .standby
        .iter()
        .find(|shown| shown.id == standby.id);
    let before = shown.and_then(|shown| shown.captured_at);
    let is_refreshed = before.is_some() && captured_at(app, memory, standby) > before;
    let is_down = |object: &Unready| object.mounts && JobKind::Job.name_in(&object.name).is_none();
    let mut times = ready_at.into_iter().chain(before);
    let report = (app.active()).and_then(|copy| memory.copies.current(app, &copy.target));
    (is_refreshed || times.any(|at| now.millis_since(at) >= READY_MILLIS))
        && report.is_some_and(|report| report.ready > 0 && !report.unready.iter().any(is_down))
        && all(app, memory).next().is_none()
}

/// See [`krake_model::transfer::StandbyStatus::is_unproven`]. A first capture waits for no proof,
/// and neither does one that its user has accepted.
pub(super) fn is_unproven(
    app: &StoredApp,
    memory: &Memory,
    standby: &Transfer,
    now: Timestamp,
) -> bool {
    let shown = app.status.standby.as_deref();
    // The old volumes of a move have the data that the standby before them had.
    let shown = shown.filter(|shown| shown.id == standby.id || standby.kept.is_some());
    let lacks_proof = shown.is_none_or(|shown| shown.captured_at.is_none() || shown.is_unproven);
    let is_accepted = standby
        .alarm
        .as_ref()
        .is_some_and(|alarm| alarm.is_accepted);
    app.is_upgraded && (is_accepted || lacks_proof && !is_proven(app, memory, standby, now))
}

impl Hold<'_> {
    /// The id by which a user overrides it.
    pub(super) fn id(&self) -> String {
        loss_id(&self.transfer.id, &self.alarm)
    }

    /// Whether a container has crashed, or a Job has written while it was not ready. The capture
    /// may then be the only intact copy.
    pub(super) fn has_crashed(&self) -> bool {
        self.transfer.alarm.is_some()
    }

    /// Whether the application has not recovered from that, as far as is known.
    pub(super) fn is_failing(&self) -> bool {
        self.doubt
            .is_none_or(|one| one.evidence == Evidence::Failing)
    }

    /// Why the application cannot move to the site of this standby.
    pub(super) fn refusal(&self, app: &StoredApp) -> String {
        format!(
            "the move would overwrite its standby, whose {}",
            self.text(app)
        )
    }

    /// Why the refreshes wait, and what the user can do.
    pub(super) fn text(&self, app: &StoredApp) -> String {
        let why = self
            .doubt
            .map_or("its data has not proven itself", |alarm| &alarm.message);
        let [restore, confirm] =
            [Action::UseStandby, Action::Confirm].map(|it| app.app.command(it));
        let is_unproven = app.status.standby.iter().any(|standby| standby.is_unproven);
        match self.has_crashed() {
            true if is_unproven => format!(
                "refreshes wait, because {why}. The standby has not proven itself either, and may have the same damage; {confirm} accepts the volumes as they are, and overwrites it"
            ),
            true => format!(
                "refreshes wait, because {why}. If its data is damaged, {restore} restores the standby; {confirm} accepts the volumes as they are, and overwrites the standby"
            ),
            false => format!("refreshes wait, because {why}; {confirm} overrides that"),
        }
    }
}

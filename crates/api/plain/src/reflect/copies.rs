//! Which copies an object shows.

use std::collections::BTreeMap;

use krake_model::Viewed as _;
use krake_model::application::CopyState;
use krake_model::assignment::{AssignedCopy, ObjectReport};
use krake_model::phase::Phase;
use krake_workload::custom::qualified_kind;
use serde_json::Value;

/// What the reports of a copy mean for the objects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// The objects show its status.
    Counts,
    /// The objects show its status while its successor is not ready.
    StandsIn,
    /// It is being removed, and no object waits for it.
    Ends,
}

impl Standing {
    /// The standing of one copy of an assignment that is in this phase.
    pub fn of(phase: &Phase, copy: &AssignedCopy) -> Self {
        let (counts, stands_in) = match phase {
            Phase::Unplaced | Phase::Returning { .. } => (None, None),
            Phase::Running(new) | Phase::Recreating { new, .. } => (Some(new), None),
            Phase::Surging { old, new } => (Some(new), Some(old)),
            Phase::Stranded { old } => (None, Some(old)),
            Phase::Stopping { old, .. } => (None, old.as_ref()),
        };
        if counts == Some(copy) {
            Self::Counts
        } else if stands_in == Some(copy) {
            Self::StandsIn
        } else {
            Self::Ends
        }
    }
}

/// A copy of the namespace's Application.
#[derive(Clone, Copy, Debug)]
pub struct SiteCopy<'a> {
    /// The name of its site.
    pub site: &'a str,
    /// What its reports mean for the objects.
    pub standing: Standing,
    /// Its state.
    pub state: CopyState,
    /// What its site has last reported, if this leader has heard from it.
    pub objects: Option<&'a BTreeMap<String, ObjectReport>>,
    /// Whether that report is about the newest assignment.
    pub has_newest: bool,
}

impl<'a> SiteCopy<'a> {
    pub(super) fn is_live(&self, standing: Standing) -> bool {
        self.standing == standing && self.state != CopyState::Unknown
    }

    /// The report about this object, and not about an earlier one of its name.
    pub(super) fn report(&self, object: &Value) -> Option<&'a ObjectReport> {
        let (kind, name) = (qualified_kind(object), object.view().try_name()?);
        let report = self.objects?.get(&format!("{kind}/{name}"));
        report.filter(|report| object.view().uid() == report.uid)
    }
}

/// What the copies that count say about one object.
pub(super) struct Seen<'a> {
    /// The reports of live copies that have the object.
    pub(super) live: Vec<&'a ObjectReport>,
    /// Whether there is a live copy, and all of them have the newest generation.
    pub(super) is_current: bool,
}

/// Whether a report is about the newest generation of an object.
pub(super) fn is_current(report: &ObjectReport, object: &Value) -> bool {
    report.generation == object.view().generation().unwrap_or(0)
}

/// The active copies count. During a move, an outgoing copy stands in for one that is not ready.
/// `None` while a copy that runs has not reported to this leader.
pub(super) fn seen<'a>(object: &Value, copies: &[SiteCopy<'a>]) -> Option<Seen<'a>> {
    let outgoing = copies.iter().filter(|one| one.is_live(Standing::StandsIn));
    let is_unheard = |copy: &SiteCopy<'_>| {
        copy.objects.is_none() && matches!(copy.state, CopyState::Ready | CopyState::Degraded)
    };
    if copies.iter().any(is_unheard) {
        return None;
    }
    let mut outgoing = outgoing
        .filter_map(|copy| copy.report(object))
        .filter(|report| is_current(report, object));
    let (mut live, mut lacks) = (Vec::new(), false);
    for copy in copies.iter().filter(|one| one.standing == Standing::Counts) {
        let own = copy.report(object);
        let is_up = copy.state == CopyState::Ready && own.is_some();
        match (if is_up { None } else { outgoing.next() }, own) {
            (None, _) if copy.state == CopyState::Unknown => {}
            (Some(report), _) | (None, Some(report)) => live.push(report),
            (None, None) => lacks = true,
        }
    }
    let has_seen = |report: &&ObjectReport| is_current(report, object) && !report.is_behind;
    Some(Seen {
        is_current: !lacks && !live.is_empty() && live.iter().all(has_seen),
        live,
    })
}

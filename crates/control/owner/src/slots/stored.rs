//! What is stored about the slots of an application, and how a round changes that.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use krake_model::assignment::Assigned;
use krake_model::several::{Coordination, SlotNumber, SlotRecord};
use krake_model::{DecisionRecord, Epoch, Timestamp};

use crate::status::EventDraft;
use crate::{Memory, RevisionSummary, StoredApp};

/// What is stored about one slot.
#[derive(Clone, Debug, Default)]
pub struct StoredSlot {
    /// Its assignment, with the epoch of that record.
    pub assign: Option<(Assigned, Epoch)>,
    /// Its status and its decision.
    pub record: SlotRecord,
}

/// What is stored about the slots of an application.
#[derive(Clone, Debug)]
pub struct Slots {
    /// The coordinator's record. It is absent before the first round.
    pub record: Option<Coordination>,
    /// The slots.
    pub slots: BTreeMap<SlotNumber, StoredSlot>,
    /// The revision in the spec.
    pub newest: Arc<RevisionSummary>,
    /// The other revisions that the records name, by bundle. Before the first round, this has the
    /// revision that was ready last, if that is not the newest one.
    pub others: BTreeMap<String, Arc<RevisionSummary>>,
}

impl Slots {
    /// The slots of an application, without the other revisions that the records name. Before the
    /// first round, the first slot continues what the application did at one site.
    pub fn new(
        app: &StoredApp,
        record: Option<Coordination>,
        mut slots: BTreeMap<SlotNumber, StoredSlot>,
        newest: Arc<RevisionSummary>,
    ) -> Self {
        if let Some(first) = slots.get_mut(&0).filter(|_| record.is_none()) {
            (first.record.status, first.record.decision) =
                (app.status.clone(), app.decision.clone());
        }
        // The first good revision must not have data that the user has said nothing about.
        let ready = app
            .earlier
            .iter()
            .filter(|ready| record.is_none() && (app.needs.has_data || !ready.needs.has_data));
        let others = ready
            .map(|ready| (ready.bundle.clone(), Arc::clone(ready)))
            .collect();
        Self {
            record,
            slots,
            newest,
            others,
        }
    }

    /// The revision of a bundle. A copy from before the first round names none, and has the newest.
    pub(crate) fn revision(&self, bundle: Option<&String>) -> &Arc<RevisionSummary> {
        let other = bundle.and_then(|bundle| self.others.get(bundle));
        other.unwrap_or(&self.newest)
    }

    /// The record with which an application begins to have several sites. A revision that has been
    /// ready at its one site is the good one.
    pub(crate) fn first_record(&self, app: &StoredApp) -> Coordination {
        let good = self.others.keys().next().unwrap_or(&self.newest.bundle);
        let ready = app.status.last_ready.as_ref();
        Coordination {
            uid: app.uid,
            good: good.clone(),
            is_proven: ready
                .is_some_and(|last| last.revision == self.revision(Some(good)).outline.digest),
            failed: None,
            retiring: BTreeSet::new(),
            jobs_at: 0,
            division: None,
        }
    }

    /// The digests of the bundles that the records name. No others have to be stored.
    pub fn bundles(&self) -> BTreeSet<String> {
        let assigned = self.slots.values().filter_map(|slot| slot.assign.as_ref());
        let named = assigned.filter_map(|(assign, _)| assign.variant.as_ref()?.bundle.clone());
        named
            .chain(self.record.iter().map(|record| record.good.clone()))
            .collect()
    }

    /// Takes a commit, whose assignments have this epoch.
    pub fn apply(&mut self, commit: &Commit, epoch: Epoch) {
        self.record.clone_from(&commit.record);
        for (number, change) in &commit.changes {
            let slot = self.slots.entry(*number).or_default();
            if let Some(decision) = change.decision() {
                slot.record.decision = Some(decision.clone());
            }
            match change {
                Change::Assign(next, _) => slot.assign = Some(((**next).clone(), epoch)),
                Change::Decide(_) => {}
                Change::Remove => drop(self.slots.remove(number)),
            }
        }
    }
}

/// What a round does to one slot.
#[derive(Clone, Debug)]
pub enum Change {
    /// It gets this assignment, by this decision.
    Assign(Box<Assigned>, Option<Box<DecisionRecord>>),
    /// It shows this decision.
    Decide(Box<DecisionRecord>),
    /// It has no copy left, and ends.
    Remove,
}

impl Change {
    /// The decision that the slot shows from now on.
    pub fn decision(&self) -> Option<&DecisionRecord> {
        match self {
            Self::Assign(_, decision) => decision.as_deref(),
            Self::Decide(decision) => Some(decision),
            Self::Remove => None,
        }
    }
}

/// The result of a round, which is stored as a whole or not at all.
#[derive(Clone, Debug)]
pub struct Commit {
    /// The coordinator's record. An application at one site has none, and only slot 0.
    pub record: Option<Coordination>,
    /// The slots that change.
    pub changes: BTreeMap<SlotNumber, Change>,
    /// The events that tell of it.
    pub events: Vec<EventDraft>,
}

impl Commit {
    /// Notes in the owner's memory that the commit is stored.
    pub fn note(&self, memory: &mut Memory, now: Timestamp) {
        for (number, change) in &self.changes {
            let slot = match self.record {
                Some(_) => memory.of_slot(*number),
                None => Some(&mut *memory),
            };
            match (change, slot) {
                (Change::Assign(_, decision), Some(slot)) => {
                    slot.assigned(decision.as_deref(), now)
                }
                (Change::Remove, _) => drop(memory.slots.remove(number)),
                _ => {}
            }
        }
    }
}

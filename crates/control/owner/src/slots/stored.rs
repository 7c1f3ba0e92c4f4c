//! What is stored about the slots of an application, and how a round changes that.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use krake_model::assignment::Assigned;
use krake_model::several::{Bundle, Coordination, SlotNumber, SlotRecord, Variant};
use krake_model::{DecisionRecord, Epoch, Resources, Timestamp};
use krake_placement::shares::Divisible;
use krake_spec::definitions::Definitions;
use krake_spec::home::Home;
use krake_spec::several::sites_of;
use krake_workload::needs::{Needs, needs_of};
use krake_workload::outline::Outline;
use krake_workload::pods::pods_of;
use krake_workload::requests::Requests;
use krake_workload::title;
use krake_workload::variant::{is_divisible, is_job};
use serde_json::Value;

use crate::status::EventDraft;
use crate::{Memory, StoredApp};

/// What the coordinator has to know of a bundle. It is much smaller than the manifests.
#[derive(Clone, Debug, Default)]
pub struct Shape {
    pub(crate) outline: Outline,
    needs: Needs,
    /// What a site needs that does not run the Jobs, if they run once.
    pub(crate) without_jobs: Option<Needs>,
    pub(crate) divisible: Vec<Divisible>,
    /// The sites that each override means.
    pub(crate) overrides: Vec<Vec<Home>>,
}

impl Shape {
    /// Reads a bundle.
    pub fn of(bundle: &Bundle, definitions: &Definitions) -> Self {
        let manifests = &bundle.manifests;
        let without_jobs = || {
            let others: Vec<Value> = manifests
                .iter()
                .filter(|one| !is_job(one))
                .cloned()
                .collect();
            needs_of(&others).unwrap_or_default()
        };
        let divisible = manifests
            .iter()
            .filter(|one| is_divisible(one))
            .filter_map(|manifest| {
                let pods = pods_of(manifest).ok()??;
                Some(Divisible {
                    title: title(manifest),
                    pods: u32::try_from(pods.count).ok()?,
                    pod: Requests::of(&pods.template["spec"], &Value::Null).resources(),
                })
            });
        Self {
            outline: Outline::of(manifests),
            needs: needs_of(manifests).unwrap_or_default(),
            without_jobs: bundle.jobs_once.then(without_jobs),
            divisible: divisible.collect(),
            overrides: sites_of(&bundle.overrides, definitions),
        }
    }

    /// What a variant of the bundle needs.
    pub(crate) fn needs(&self, variant: &Variant) -> Needs {
        let without_jobs = self.without_jobs.as_ref().filter(|_| variant.without_jobs);
        let mut needs = without_jobs.unwrap_or(&self.needs).clone();
        for object in &self.divisible {
            if let Some(share) = variant.shares.get(&object.title) {
                let rest = needs
                    .resources
                    .saturating_sub(&object.pod.times(object.pods.into()));
                needs.resources = rest.saturating_add(&object.pod.times((*share).into()));
            }
        }
        needs
    }

    /// What the objects need that are not divided.
    pub(crate) fn fixed(&self) -> Resources {
        let shares = self
            .divisible
            .iter()
            .map(|object| (object.title.clone(), 0));
        let variant = Variant {
            shares: shares.collect(),
            ..Variant::default()
        };
        self.needs(&variant).resources
    }
}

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
    /// The digest of the bundle in the spec, and its shape.
    pub newest: (String, Arc<Shape>),
    /// The other bundles that the records name. Before the first round, this has the revision that
    /// was ready last, if that is not the newest one.
    pub others: BTreeMap<String, Arc<Shape>>,
}

impl Slots {
    /// The shape of a bundle. A copy from before the first round names none, and has the newest.
    pub(crate) fn shape(&self, bundle: Option<&String>) -> &Arc<Shape> {
        let other = bundle.and_then(|bundle| self.others.get(bundle));
        other.unwrap_or(&self.newest.1)
    }

    /// The record with which an application begins to have several sites. A revision that has been
    /// ready at its one site is the good one.
    pub(crate) fn first_record(&self, app: &StoredApp) -> Coordination {
        let good = self.others.keys().next().unwrap_or(&self.newest.0);
        let ready = app.status.last_ready.as_ref();
        Coordination {
            uid: app.uid,
            good: good.clone(),
            is_proven: ready
                .is_some_and(|last| last.revision == self.shape(Some(good)).outline.digest),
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
        self.record = Some(commit.record.clone());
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
    /// The coordinator's record.
    pub record: Coordination,
    /// The slots that change.
    pub changes: BTreeMap<SlotNumber, Change>,
    /// The events that tell of it.
    pub events: Vec<EventDraft>,
}

impl Commit {
    /// Notes in the owner's memory that the commit is stored.
    pub fn note(&self, memory: &mut Memory, now: Timestamp) {
        for (number, change) in &self.changes {
            match (change, memory.of_slot(*number)) {
                (Change::Assign(_, decision), Some(slot)) => {
                    slot.assigned(decision.as_deref(), now)
                }
                (Change::Remove, _) => drop(memory.slots.remove(number)),
                _ => {}
            }
        }
    }
}

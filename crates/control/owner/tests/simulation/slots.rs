//! Applications at several sites: their records, the loop around the coordinator, and their
//! invariants.

use std::collections::BTreeSet;
use std::sync::Arc;

use krake_model::application::{AppPhase, CopyRole};
use krake_model::assignment::Assigned;
use krake_model::several::{RolloutState, SlotRecord};
use krake_model::{Epoch, Steady};
use krake_owner::Memory;
use krake_owner::exchange::is_voluntary;
use krake_owner::slots::{Ask, Change, Commit, Next, Shape, Slots, StoredSlot, coordinate};
use krake_owner::status::says_the_same;
use krake_placement::definitions::Definitions;
use krake_placement::several::bundle_of;
use krake_workload::variant::bundle_digest;
use serde_json::{Value, json};

use crate::catalog::App;
use crate::checks::require;
use crate::faults::Weather;
use crate::{Simulation, trace, wall};

/// The pods in the manifests.
pub(crate) const PODS: u32 = 5;

impl App {
    /// A user changes the number of sites, and leaves out the keys that would have no effect.
    pub(crate) fn set_sites(&mut self, sites: Value) {
        let mut placement = self
            .wishes
            .clone()
            .filter(|_| sites != 1)
            .unwrap_or(json!({}));
        if sites == "all" {
            placement["spread"] = json!({});
        }
        (placement["sites"], placement["weights"]) = (sites, json!({"carbon": 1.0}));
        self.edit(|spec| spec.placement = serde_json::from_value(placement).unwrap());
    }

    /// Derives what the coordinator reads.
    pub(crate) fn derive_slots(&mut self) {
        let several = self.stored.policy.several.as_ref();
        let has_record = self
            .slots
            .as_ref()
            .is_some_and(|slots| slots.record.is_some());
        if self.end.is_some() || !(has_record || several.is_some_and(|several| several.is_many())) {
            self.slots = None;
            return;
        }
        let mut note = |spec| {
            let bundle = bundle_of(&spec);
            let digest = bundle_digest(&bundle);
            self.bundles.insert(digest.clone(), Arc::new(bundle));
            digest
        };
        let newest = note(self.spec.clone());
        let earlier = self.stored.earlier.as_ref().map(|earlier| {
            let (revision, mut spec) = (
                self.history.find(&earlier.outline.digest),
                self.spec.clone(),
            );
            spec.source.manifests = self
                .history
                .manifests(revision.unwrap(), &spec.source.manifests)
                .unwrap();
            note(spec)
        });
        let shape = |digest: String| {
            let shape = Shape::of(&self.bundles[&digest], &Definitions::default());
            (digest, Arc::new(shape))
        };
        let first = self.stored.assign.clone().map(|assign| StoredSlot {
            assign: Some(assign),
            record: SlotRecord {
                status: self.stored.status.clone(),
                decision: self.stored.decision.clone(),
            },
        });
        self.slots = Some(match self.slots.take().filter(|_| has_record) {
            Some(slots) => Slots {
                others: slots
                    .bundles()
                    .into_iter()
                    .filter(|one| *one != newest)
                    .map(shape)
                    .collect(),
                newest: shape(newest),
                ..slots
            },
            None => Slots {
                record: None,
                slots: (0..).zip(first).collect(),
                newest: shape(newest),
                others: earlier.into_iter().map(shape).collect(),
            },
        });
    }

    pub(crate) fn assignments(&self) -> Vec<&(Assigned, Epoch)> {
        match &self.slots {
            Some(slots) => slots.slots.values().flat_map(|slot| &slot.assign).collect(),
            None => self.stored.assign.iter().collect(),
        }
    }

    fn is_bad(&self, bundle: &String) -> bool {
        self.bundles[bundle].manifests[0]
            .to_string()
            .contains("bad-")
    }
}

impl Simulation {
    /// Runs one round. Returns when the next one is due, unless that is now.
    pub(crate) fn coordinate(
        &mut self,
        app: usize,
        memory: &mut Memory,
    ) -> Result<Option<Steady>, String> {
        let (now, App { stored, slots, .. }) = (self.now, self.app(app));
        let (asks, next) = coordinate(stored, slots.as_ref().unwrap(), memory, &self.view(app));
        let has_asked = !asks.is_empty();
        for (slot, ask) in asks {
            if let Ask::Reserve(target, _, decision) = ask {
                self.reserve(app, memory.answered(slot).unwrap(), target, *decision);
            }
        }
        let epoch = Epoch {
            incarnation: 0,
            term: self.owner.term,
            index: self.catalog[app].len() as u64,
        };
        match next {
            Next::Wait(until, status, changed) => {
                if !changed.is_empty() || !says_the_same(&self.app(app).stored.status, &status) {
                    self.commit(app, |app| {
                        app.stored.status = *status;
                        let slots = &mut app.slots.as_mut().unwrap().slots;
                        for (number, status) in changed {
                            slots.get_mut(&number).unwrap().record.status = status;
                        }
                    });
                }
                return Ok((!has_asked).then_some(until));
            }
            Next::Commit(commit) => {
                self.check_commit(self.app(app), &commit)?;
                commit.note(memory, wall(now));
                self.commit(app, |app| {
                    app.slots.as_mut().unwrap().apply(&commit, epoch);
                    app.stored.assign = None;
                });
            }
            Next::Reunite(next, decision) => self.commit(app, |app| {
                (app.slots, app.stored.assign) = (None, Some((*next, epoch)));
                app.stored.decision = decision.map(|decision| *decision);
            }),
            Next::Finish(tombstone) => {
                self.commit(app, |app| {
                    (app.stored.assign, app.end) = (None, Some(Vec::from_iter(tombstone)))
                });
                return Ok(Some(Steady::NEVER));
            }
        }
        Ok(None)
    }

    fn check_commit(&self, app: &App, commit: &Commit) -> Result<(), String> {
        let (name, now) = (&app.stored.app, self.now);
        trace(now, || {
            format!("{name} has {:?}, {:?}", commit.record, commit.events)
        });
        let moving = app
            .assignments()
            .into_iter()
            .filter(|(one, _)| one.copy(CopyRole::Outgoing).is_some());
        let mut moving = moving.count();
        for (number, change) in &commit.changes {
            let Change::Assign(next, decision) = change else {
                continue;
            };
            trace(now, || {
                let copies = next
                    .copies
                    .iter()
                    .map(|copy| format!("{}:{:?}", copy.target, copy.role));
                let reason = decision.as_ref().map(|one| &one.reason);
                format!(
                    "{name}/{number} is assigned to {:?}, {:?}: {reason:?}",
                    Vec::from_iter(copies),
                    next.variant
                )
            });
            let before = app
                .slots
                .as_ref()
                .and_then(|slots| slots.slots.get(number)?.assign.as_ref());
            self.check_assignment(
                app,
                before.map(|(before, _)| before),
                next,
                decision.as_deref(),
            )?;
            require(self.checks.stage < 3, || {
                format!("I12: {name} changes at rest, at {now:?}")
            })?;
            if decision
                .as_ref()
                .is_some_and(|one| is_voluntary(one) && one.chosen != one.previous)
            {
                moving += 1;
                require(moving == 1, || format!("{name} has two moves at {now:?}"))?;
            }
        }
        Ok(())
    }

    /// A node is in one slot at most, a bad version reaches one site at most, and some site serves.
    pub(crate) fn check_slots(&self, app: &App) -> Result<(), String> {
        let (name, now, all) = (&app.stored.app, self.now, app.assignments());
        let nodes = all
            .iter()
            .map(|(assign, _)| BTreeSet::from_iter(assign.targets().map(|at| at.node)));
        let nodes: Vec<_> = nodes.flatten().collect();
        let is_unique = BTreeSet::from_iter(&nodes).len() == nodes.len();
        require(is_unique, || {
            format!("I15: a node is in two slots of {name} at {now:?}")
        })?;
        if self.weather != Weather::Changes || self.checks.stage == 0 {
            return Ok(());
        }
        let active = all
            .iter()
            .filter(|(assign, _)| assign.copy(CopyRole::Active).is_some());
        let bundles = active.filter_map(|(assign, _)| assign.variant.as_ref()?.bundle.as_ref());
        let bad = bundles.filter(|bundle| app.is_bad(bundle)).count();
        require(bad <= 1, || {
            format!("I14: a bad version of {name} is at {bad} sites at {now:?}")
        })?;
        let mut copies = self
            .sites
            .iter()
            .filter_map(|site| site.cluster.copies.get(&app.stored.uid));
        require(copies.any(|copy| copy.serves(now)), || {
            format!("I14: no site serves {name} at {now:?}")
        })
    }

    /// At rest, no rollout is on its way, and the shares add up.
    pub(crate) fn check_rest(&self, app: &App) -> Result<(), String> {
        let (name, status) = (&app.stored.app, &app.stored.status);
        let Some(record) = app.slots.as_ref().and_then(|slots| slots.record.as_ref()) else {
            return Ok(());
        };
        if app.is_bad(&record.good) {
            return Ok(());
        }
        let is_over = status
            .rollout
            .as_ref()
            .is_none_or(|one| one.state == RolloutState::RolledBack);
        let is_running = status.phase == Some(AppPhase::Running);
        require(is_over && is_running, || {
            format!("I5: {name} has not come to rest: {status:?}")
        })?;
        let variants = app
            .assignments()
            .into_iter()
            .filter_map(|(assign, _)| assign.variant.as_ref());
        let pods: u32 = variants.flat_map(|variant| variant.shares.values()).sum();
        let is_divided = record.division.is_some() && record.retiring.is_empty();
        require(!is_divided || pods == PODS, || {
            format!("I5: {name} has {pods} pods: {record:?}")
        })
    }
}

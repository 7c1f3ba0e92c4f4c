//! The status of an application at several sites, from those of its slots.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use krake_model::application::{AppPhase, ApplicationStatus, Condition, CopyStatus, LastReady};
use krake_model::assignment::ReportedState;
use krake_model::command::Action;
use krake_model::condition::ConditionType::{
    Available, JobsFailing, Placed, PolicyMet, Ready, StartedWithoutData, Synced, VolumesKept,
};
use krake_model::condition::{ConditionType, Reason};
use krake_model::continuity::{Unready, UnreadyState};
use krake_model::decision::Target;
use krake_model::several::{RolloutState, RolloutStatus, SlotNumber};

use super::Round;
use super::state::SlotState;
use crate::controllers;
use crate::status::{condition, has_completed, runs, says_the_same, status, traffic, wishes_met};
use crate::{Memory, StoredApp, departed, losses};

/// The most slots whose messages a condition repeats.
const QUOTED_MAX: usize = 3;

fn serves(status: &ApplicationStatus) -> bool {
    matches!(status.phase, Some(AppPhase::Running | AppPhase::Moving)) && !is_refused(status)
}

fn is_refused(status: &ApplicationStatus) -> bool {
    status
        .condition(&Ready)
        .is_some_and(|one| one.reason == Reason::Refused)
}

/// The objects that are not ready in some slot, each with the most ready pods of any live slot.
fn unready(slots: &[&ApplicationStatus]) -> Vec<Unready> {
    let live = slots.iter().filter(|one| one.phase != Some(AppPhase::Lost));
    let mut all = Vec::from_iter(live.clone().flat_map(|one| one.unready.iter().cloned()));
    all.sort_by_key(|one| (one.name.clone(), Reverse(one.ready), Reverse(one.since)));
    all.dedup_by(|one, first| one.name == first.name);
    for one in all
        .iter_mut()
        .filter(|one| one.state != UnreadyState::Running)
    {
        let has_it = |slot: &&ApplicationStatus| {
            serves(slot)
                || slot.unready.iter().all(|own| own.name != one.name)
                    && slot.copies.iter().any(|copy| copy.ready_pods() > 0)
        };
        one.ready = one.ready.max(live.clone().any(has_it).into());
    }
    all
}

/// The messages of the slots in which a condition does not hold, and the first reason.
fn against(slots: &[&ApplicationStatus], kind: &ConditionType) -> Option<(Reason, String)> {
    let all = slots.iter().filter_map(|status| status.condition(kind));
    let broken: Vec<&Condition> = all.filter(|one| one.status != "True").collect();
    let mut messages: Vec<&str> = broken.iter().map(|one| &*one.message).collect();
    messages.dedup();
    let more = match messages.len().saturating_sub(QUOTED_MAX) {
        0 => String::new(),
        more => format!("; and {more} more"),
    };
    messages.truncate(QUOTED_MAX);
    Some((broken.first()?.reason.clone(), messages.join("; ") + &more))
}

impl Round<'_> {
    /// The application as one more slot would see it, with what speaks against sites for that slot.
    pub(super) fn next_copy(&self) -> (StoredApp, Memory) {
        let searching = self.members().find(|slot| slot.place().is_none());
        let slot = searching.or(self.members().next());
        let mut memory = Memory::default();
        if let Some(slot) = slot {
            memory.backoff.clone_from(&slot.memory.planner.backoff);
        }
        let mut view = slot.map_or(&self.template, |slot| &slot.view).clone();
        (view.order, view.kept) = (Some(Box::default()), Vec::new());
        (view, memory)
    }

    /// The application's status, and those of the slots that have changed.
    pub(super) fn summary(&self) -> (ApplicationStatus, BTreeMap<SlotNumber, ApplicationStatus>) {
        let (app, now) = (self.app, self.world.now());
        let stored = self
            .slots
            .iter()
            .filter(|slot| self.stored.slots.contains_key(&slot.number));
        let mut all: BTreeMap<SlotNumber, ApplicationStatus> = stored
            .map(|slot| {
                (
                    slot.number,
                    status(&slot.view, &slot.memory.planner, self.world),
                )
            })
            .collect();
        let of = |slot: &SlotState| all.get(&slot.number);
        let placed = self.members().filter(|slot| {
            slot.assignment()
                .is_some_and(|one| one.targets().next().is_some())
                || departed::awaited(&slot.view, self.world).is_some()
        });
        let placed: Vec<&ApplicationStatus> = placed.filter_map(of).collect();
        let rollout = self.rollout();
        let (phase, mut conditions) = self.conditions(&placed, &all, rollout.as_ref());
        conditions.extend(traffic(app, now));
        let targets: Vec<Target> = self
            .members()
            .filter_map(SlotState::place)
            .cloned()
            .collect();
        let (next, memory) = self.next_copy();
        conditions.extend(wishes_met(
            app,
            &next,
            &memory,
            self.world,
            (&targets, self.wanted),
        ));
        let ready = placed.iter().filter(|status| serves(status)).count();
        let mut merged = ApplicationStatus {
            observed_generation: Some(app.generation),
            phase: Some(phase),
            conditions,
            addresses: app
                .reach
                .as_ref()
                .map_or(&app.status.addresses, |reach| &reach.addresses)
                .clone(),
            decision: app.decision.as_ref().map(|decision| decision.id.clone()),
            last_ready: self.last_ready(&all),
            sites: (!app.deleting).then(|| format!("{ready}/{}", self.wanted)),
            unready: unready(&placed),
            rollout: rollout.map(Box::new),
            ..ApplicationStatus::default()
        };
        for (number, status) in &all {
            let copies = status.copies.iter().cloned();
            merged.copies.extend(copies.map(|copy| CopyStatus {
                slot: Some(*number),
                ..copy
            }));
            merged.losses.extend(status.losses.iter().cloned());
            merged.jobs.extend(status.jobs.iter().cloned());
            merged
                .failed_jobs
                .extend(status.failed_jobs.iter().cloned());
            controllers::merge(&mut merged.schedules, &status.schedules);
            merged.claims.extend(status.claims.iter().cloned());
            merged
                .completed_jobs
                .extend(status.completed_jobs.iter().cloned());
            for (title, pods) in &status.daemon_pods {
                let most = merged.daemon_pods.entry(title.clone()).or_default();
                *most = (*most).max(*pods);
            }
        }
        self.keep_ends(&mut merged);
        self.reopen_jobs(&placed, &mut merged);
        merged.jobs.sort_by_key(|job| (job.state, job.start));
        merged.jobs.truncate(krake_model::jobs::LISTED_MAX);
        let lost = losses::said(app, &merged.losses, &self.left_out(&all));
        let lost = lost.map(|said| condition(app, now, StartedWithoutData, said));
        merged.conditions.extend(lost);
        let failing = runs::said(&merged.copies);
        let failing = failing.map(|said| condition(app, now, JobsFailing, said));
        merged.conditions.extend(failing);
        let stalled = all
            .values()
            .find_map(|status| status.condition(&ConditionType::Stalled));
        merged.conditions.extend(stalled.cloned());
        crate::excluded::add(app, self.world, &mut merged);
        for status in all.values_mut() {
            (status.addresses, status.decision) = (Vec::new(), None);
        }
        all.retain(|number, status| {
            !says_the_same(&self.stored.slots[number].record.status, status)
        });
        (merged, all)
    }

    /// The Jobs that the slots with a loss leave out.
    fn left_out(&self, all: &BTreeMap<SlotNumber, ApplicationStatus>) -> Vec<&str> {
        let mut jobs = Vec::new();
        for slot in &self.slots {
            if (all.get(&slot.number)).is_some_and(|one| !one.losses.is_empty()) {
                jobs.extend(losses::left_out(&slot.view, &slot.memory.planner));
            }
        }
        jobs.sort_unstable();
        jobs.dedup();
        jobs
    }

    /// Remembers the run-once Jobs that have completed in a revision which was rolled back.
    fn keep_ends(&self, merged: &mut ApplicationStatus) {
        if self.stored.newest.without_jobs.is_some() {
            let (known, once) = (&self.app.status, &self.app.outline.run_once);
            merged
                .completed_jobs
                .extend(&(&known.completed_jobs & once) - &known.failed_jobs);
        }
    }

    /// A Job that runs at each site has ended only when it has ended at all of them.
    fn reopen_jobs(&self, placed: &[&ApplicationStatus], merged: &mut ApplicationStatus) {
        for job in self
            .app
            .outline
            .jobs
            .iter()
            .filter(|_| self.stored.newest.without_jobs.is_none())
        {
            let name = krake_model::jobs::title_of(&job.name);
            let lacks = |slot: &&ApplicationStatus| {
                !serves(slot) && !slot.completed_jobs.contains(&job.digest)
            };
            if merged.completed_jobs.contains(&job.digest)
                && placed.iter().any(lacks)
                && merged.unready.iter().all(|one| one.name != name)
            {
                merged.unready.push(Unready {
                    name,
                    state: UnreadyState::Running,
                    ..Unready::default()
                });
            }
        }
    }

    /// The good revision, which the history has to keep.
    fn last_ready(&self, all: &BTreeMap<SlotNumber, ApplicationStatus>) -> Option<LastReady> {
        let good = &self.stored.revision(Some(&self.record.good)).outline.digest;
        let members = self.members().filter_map(|slot| all.get(&slot.number));
        let mut ready = members.filter_map(|status| status.last_ready.as_ref());
        ready
            .find(|last| last.revision == *good)
            .or(self.app.status.last_ready.as_ref())
            .cloned()
    }

    fn rollout(&self) -> Option<RolloutStatus> {
        if self.app.deleting || self.record.good == self.stored.newest.bundle {
            return None;
        }
        let slots = self.in_order().into_iter().map(|at| &self.slots[at]);
        let (updated, waiting): (Vec<&SlotState>, Vec<&SlotState>) =
            slots.partition(|slot| self.has_newest(slot));
        let [updated, waiting] = [updated, waiting].map(|slots| {
            let sites = slots.into_iter().filter_map(|slot| slot.view.active());
            sites
                .map(|copy| copy.target.to_string())
                .collect::<Vec<_>>()
        });
        let count = updated.len() + waiting.len();
        let progress = format!(
            "{} of {count} sites have the newest revision",
            updated.len()
        );
        let is_back = |slot: &SlotState| {
            let report = slot.report().filter(|_| !self.has_newest(slot));
            report.map_or(!self.has_newest(slot) && slot.serves(), |one| {
                one.state == ReportedState::Ready
            })
        };
        let returning = self.members().filter(|slot| !is_back(slot));
        let returning = returning.filter_map(|slot| Some(slot.view.active()?.target.to_string()));
        let back = match returning.collect::<Vec<_>>().join(", ") {
            sites if sites.is_empty() => "the sites run the last good revision".to_owned(),
            sites => format!("the sites return to the last good revision (not ready yet: {sites})"),
        };
        let resume = self.app.app.command(Action::Resume);
        let (state, message) = match &self.record.failed {
            Some(failed) => (
                RolloutState::RolledBack,
                format!(
                    "{back}, because the newest one has failed at {} ({}). Apply a corrected version, or run {undo}; {resume} tries it again",
                    failed.site,
                    failed.why,
                    undo = self.app.app.command(Action::Undo),
                    resume = self.app.app.command(Action::Resume)
                ),
            ),
            None if self.several.as_ref().is_some_and(|several| several.paused) => (
                RolloutState::Paused,
                format!("{progress}; {resume} continues"),
            ),
            None => (RolloutState::Progressing, progress),
        };
        Some(RolloutStatus {
            state,
            updated,
            waiting,
            message,
        })
    }

    /// The phase, and the conditions that sum up those of the slots.
    fn conditions(
        &self,
        placed: &[&ApplicationStatus],
        all: &BTreeMap<SlotNumber, ApplicationStatus>,
        rollout: Option<&RolloutStatus>,
    ) -> (AppPhase, Vec<Condition>) {
        let sites = |is_meant: &dyn Fn(&SlotState) -> bool| {
            let slots = self.slots.iter().filter(|slot| is_meant(slot));
            slots
                .filter_map(|slot| Some(slot.view.active()?.target.to_string()))
                .collect::<Vec<_>>()
                .join(", ")
        };
        // The pods of a copy also serve while it gets another revision or share.
        let has_pods = |slot: &SlotState| {
            !slot.is_lost()
                && slot
                    .report()
                    .is_some_and(|report| crate::ends::live_pods(&slot.view, report) > 0)
                && !all.get(&slot.number).is_some_and(is_refused)
        };
        let serving = sites(&|slot| has_pods(slot) || all.get(&slot.number).is_some_and(serves));
        // A slot that has found no site is a broken wish, also while it asks again.
        let is_searching =
            self.members().any(|slot| !slot.has_copy()) && !self.members().any(SlotState::is_stuck);
        let unplaced: Vec<&ApplicationStatus> = self
            .members()
            .filter_map(|slot| all.get(&slot.number))
            .collect();
        let slots = if placed.is_empty() { &unplaced } else { placed };
        let phase = self.phase(slots, !serving.is_empty(), is_searching, rollout);
        let troubles = against(slots, &Ready).map(|(_, message)| message);
        let ready = match (rollout, troubles) {
            (Some(rollout), troubles) => {
                let reason = match rollout.state {
                    RolloutState::Progressing => Reason::RollingOut,
                    RolloutState::Paused => Reason::Paused,
                    RolloutState::RolledBack => Reason::RolledBack,
                };
                let troubles = troubles.map(|more| format!("; {more}")).unwrap_or_default();
                (false, reason, format!("{}{troubles}", rollout.message))
            }
            (None, Some(troubles)) if slots.iter().all(|one| is_refused(one)) => {
                (false, Reason::Refused, troubles)
            }
            (None, Some(troubles)) => (false, phase.into(), troubles),
            _ if is_searching || slots.is_empty() => {
                (false, phase.into(), "waiting for a decision".to_owned())
            }
            _ if slots.iter().all(|status| has_completed(status)) => {
                (true, Reason::Completed, format!("completed at {serving}"))
            }
            _ => (true, phase.into(), format!("ready at {serving}")),
        };
        let sum = |kind: ConditionType, reason: Reason, message: String| {
            against(slots, &kind).map_or((!slots.is_empty(), reason, message), |(reason, why)| {
                (false, reason, why)
            })
        };
        let synced = match rollout {
            Some(rollout) if rollout.state == RolloutState::RolledBack => {
                (false, Reason::RolledBack, rollout.message.clone())
            }
            Some(rollout) => (false, Reason::NotApplied, rollout.message.clone()),
            None => sum(
                Synced,
                Reason::Applied,
                "the spec is applied at its sites".to_owned(),
            ),
        };
        let available = match serving.is_empty() {
            true => (false, Reason::NoCopyReady, "no copy is ready".to_owned()),
            false => (true, Reason::Available, format!("serves at {serving}")),
        };
        let runs_at = format!("runs at {}", sites(&|_| true));
        let mut said = vec![
            (Ready, ready),
            (Available, available),
            (Placed, sum(Placed, Reason::Placed, runs_at)),
            (Synced, synced),
        ];
        let left = against(slots, &VolumesKept);
        said.extend(left.map(|(reason, why)| (VolumesKept, (false, reason, why))));
        if !placed.is_empty() {
            let message = "its constraints hold at its sites".to_owned();
            said.push((PolicyMet, sum(PolicyMet, Reason::ConstraintsHold, message)));
        }
        let conditions = said
            .into_iter()
            .map(|(kind, said)| condition(self.app, self.world.now(), kind, said));
        (phase, conditions.collect())
    }

    fn phase(
        &self,
        slots: &[&ApplicationStatus],
        is_available: bool,
        is_searching: bool,
        rollout: Option<&RolloutStatus>,
    ) -> AppPhase {
        use AppPhase::{
            Degraded, Deleting, Failed, Lost, Moving, Pending, Progressing, Running, Unplaceable,
        };
        let is_on_its_way = rollout.is_some_and(|one| one.state == RolloutState::Progressing);
        let order = [
            Failed,
            Degraded,
            Lost,
            Progressing,
            Unplaceable,
            Pending,
            Moving,
            Running,
        ];
        let worst = order
            .into_iter()
            .find(|phase| slots.iter().any(|one| one.phase == Some(*phase)));
        match worst.unwrap_or(Pending) {
            _ if self.app.deleting => Deleting,
            Failed | Lost | Unplaceable if is_available => Degraded,
            Pending if is_available => Progressing,
            Moving | Running if is_on_its_way || is_searching => Progressing,
            phase => phase,
        }
    }
}

//! The staged rollout: which slots get the newest bundle, and when all return to the good one.
//!
//! The stage follows from the assignments, so a new leader continues. It only watches the slots
//! that have the newest bundle for the whole time again.

use krake_model::assignment::{CopyReport, ReportedState};
use krake_model::condition::EventReason;
use krake_model::decision::{Outcome, Target, Trigger};
use krake_model::several::{FailedRollout, Variant};
use krake_model::{Resources, Steady};
use krake_placement::decide::decide;

use super::Round;
use super::state::SlotState;
use crate::classify::{State, has_died, is_up};
use crate::placement::problem_for;
use crate::status::EventDraft;
use crate::world::Liveness;

/// The longest reason of a failure that is stored.
const WHY_MAX: usize = 500;

/// The newest bundle at one site, as this owner has seen it.
#[derive(Clone, Debug)]
pub(super) struct Trial {
    of: (String, Target),
    since: Steady,
    up_since: Option<Steady>,
}

/// How the newest bundle does at one site.
enum Verdict {
    Passed,
    Open,
    Failed(String),
}

impl Round<'_> {
    /// Whether the newest bundle is on its way.
    pub(super) fn is_rolling(&self) -> bool {
        self.record.good != self.stored.newest.bundle && self.record.failed.is_none()
    }

    pub(super) fn has_newest(&self, slot: &SlotState) -> bool {
        slot.assigned_variant()
            .and_then(|variant| variant.bundle.as_ref())
            == Some(&self.stored.newest.bundle)
    }

    /// Whether the pods of a slot serve, or still have time to. A copy that is broken already says
    /// nothing about a new revision.
    fn is_healthy(&self, at: usize) -> bool {
        let (slot, now) = (&self.slots[at], self.world.steady());
        let serves = |report: &CopyReport| {
            is_up(report) || (report.ready > 0 && report.state != ReportedState::Failed)
        };
        slot.report().is_none_or(serves)
            || slot
                .memory
                .assigned_at
                .is_some_and(|since| now - since <= self.app.policy.ready_timeout)
    }

    /// Gives each slot its bundle.
    pub(super) fn roll_out(&mut self) {
        let newest = &self.stored.newest.bundle;
        let resumed_at = self
            .several
            .as_ref()
            .and_then(|several| several.resumed_at.clone());
        let runs_good = |slot: &SlotState| {
            slot.state == Some(State::Up) && slot.variant.bundle.as_ref() == Some(&self.record.good)
        };
        let (is_ready, runs) = (
            self.slots.iter().any(runs_good),
            self.slots.iter().any(SlotState::has_copy),
        );
        let record = &mut self.record;
        record
            .failed
            .take_if(|failed| failed.bundle != *newest || failed.resumed_at != resumed_at);
        record.is_proven = (record.is_proven || is_ready) && (runs || record.good == *newest);
        // Until a bundle has been ready, there is no working version to protect.
        if !record.is_proven
            || self
                .several
                .as_ref()
                .is_some_and(|several| !several.is_staged)
        {
            record.good.clone_from(newest);
        }
        if let Some(bundle) = self.superseded_everywhere() {
            self.record.good = bundle;
        }
        let mut tried = match self.is_rolling() {
            true => self.advance(resumed_at),
            false => Vec::new(),
        };
        tried.retain(|_| self.is_rolling());
        let is_rolling = self.is_rolling();
        for at in self.positions() {
            let slot = &mut self.slots[at];
            let is_tried = tried.contains(&at);
            // A superseded bundle that works stays until the newest one comes. A site that went
            // back meanwhile would run a version that is older than its user has seen there.
            let works = !matches!(slot.state, None | Some(State::Failed | State::NotReady))
                && !slot.is_lost();
            let stays = is_rolling && works && slot.variant.bundle.as_ref() != Some(newest);
            if !stays || is_tried {
                slot.variant.bundle =
                    Some(if is_tried { newest } else { &self.record.good }.clone());
            }
            slot.memory.trial.take_if(|_| !is_tried);
        }
    }

    /// The bundle that was up at all sites when a newer one came, before its last wave had ended.
    fn superseded_everywhere(&self) -> Option<String> {
        let mut placed = self
            .members()
            .filter(|slot| slot.place().is_some())
            .peekable();
        let bundle = placed.peek()?.variant.bundle.clone()?;
        let runs_it = |slot: &SlotState| {
            slot.state == Some(State::Up) && slot.variant.bundle.as_ref() == Some(&bundle)
        };
        (self.is_rolling() && bundle != self.stored.newest.bundle && placed.all(runs_it))
            .then_some(bundle)
    }

    /// Continues the rollout, or ends it. Returns the slots that have the newest bundle then.
    fn advance(&mut self, resumed_at: Option<String>) -> Vec<usize> {
        let mut tried = self.positions();
        // A failover starts the good bundle.
        tried.retain(|at| {
            let slot = &self.slots[*at];
            self.has_newest(slot)
                && (slot.place().is_some() || (slot.is_lost() && !slot.fails_over()))
        });
        let (mut passed, mut is_open) = (0, false);
        for at in tried.clone() {
            match self.judge(at) {
                None => {}
                Some(Verdict::Passed) => passed += 1,
                Some(Verdict::Open) => is_open = true,
                Some(Verdict::Failed(why)) => {
                    self.fail(at, why, resumed_at);
                    return Vec::new();
                }
            }
        }
        if is_open {
            return tried;
        }
        let mut rest = self.in_order();
        rest.retain(|at| !tried.contains(at) && self.slots[*at].place().is_some());
        if passed > 0 || rest.iter().any(|at| self.is_healthy(*at)) {
            rest.retain(|at| self.is_healthy(*at));
        }
        let is_paused = self.several.as_ref().is_some_and(|several| several.paused);
        match rest.first().map(|at| self.wave(&self.slots[*at])) {
            None if passed > 0 && (!is_paused || tried.len() == self.members().count()) => {
                self.record.good.clone_from(&self.stored.newest.bundle);
                self.tell(
                    EventReason::RolledOut,
                    "the newest revision has reached all sites".to_owned(),
                );
            }
            Some(wave) if !is_paused => {
                rest.retain(|at| self.wave(&self.slots[*at]) == wave);
                rest.truncate(if passed > 0 && wave.is_some() {
                    usize::MAX
                } else {
                    1
                });
                rest.retain(|at| self.takes_newest(*at));
                if let (0, Some(site)) =
                    (passed, rest.first().and_then(|at| self.slots[*at].place()))
                {
                    self.tell(
                        EventReason::RolloutStarted,
                        format!("{site} gets the newest revision first"),
                    );
                }
                tried.extend(rest);
            }
            _ => {}
        }
        tried
    }

    fn tell(&mut self, reason: EventReason, message: String) {
        self.events.push(EventDraft { reason, message });
    }

    fn fail(&mut self, at: usize, mut why: String, resumed_at: Option<String>) {
        why.truncate(why.floor_char_boundary(WHY_MAX));
        let site = self.slots[at]
            .place()
            .map(Target::to_string)
            .unwrap_or_default();
        self.tell(
            EventReason::RolledBack,
            format!("the newest revision has failed at {site}: {why}"),
        );
        let bundle = self.stored.newest.bundle.clone();
        self.record.failed = Some(FailedRollout {
            bundle,
            site,
            why,
            resumed_at,
        });
    }

    /// The position of a slot's wave among those that the user has named.
    fn wave(&self, slot: &SlotState) -> Option<usize> {
        let site = self
            .world
            .sites()
            .iter()
            .find(|site| Some(&site.target) == slot.place())?;
        self.several
            .as_ref()?
            .waves
            .iter()
            .position(|wave| site.matches(wave))
    }

    /// The slots in the order in which they get a revision. Within a wave, a slot that has tried
    /// the last one goes first, then the one whose Jobs may prepare something for the others.
    pub(super) fn in_order(&self) -> Vec<usize> {
        let mut all = self.positions();
        all.sort_by_cached_key(|at| {
            let slot = &self.slots[*at];
            let bundle = slot
                .assigned_variant()
                .and_then(|variant| variant.bundle.as_ref());
            let has_good = bundle.is_none_or(|bundle| *bundle == self.record.good);
            let wave = self.wave(slot).unwrap_or(usize::MAX);
            (
                wave,
                has_good,
                slot.number != self.record.jobs_at,
                slot.number,
            )
        });
        all
    }

    fn is_heard(&self, target: &Target) -> bool {
        self.world
            .liveness(&target.node, self.app.policy.detect_after)
            == Liveness::Alive
    }

    /// Whether a slot can get the newest bundle now. If its site has no room for that and another
    /// one has, the slot moves first, with the good bundle.
    fn takes_newest(&mut self, at: usize) -> bool {
        let slot = &self.slots[at];
        let newest = Variant {
            shares: self
                .shares(Some(&self.stored.newest.bundle))
                .remove(&slot.number)
                .unwrap_or_default(),
            without_jobs: slot.number != self.record.jobs_at,
            ..Variant::default()
        };
        let growth = self
            .stored
            .newest
            .needs(&newest)
            .resources
            .saturating_sub(&slot.view.needs.resources);
        let site = self
            .world
            .sites()
            .iter()
            .find(|site| Some(&site.target) == slot.place());
        let is_there =
            slot.place().is_some_and(|at| self.is_heard(at)) && slot.state != Some(State::Unknown);
        let is_free = is_there && !slot.is_moving();
        if site.is_none_or(|site| growth.fits(&site.free)) {
            return is_free;
        }
        self.slots[at].growth = growth;
        if !is_free {
            return false;
        }
        self.instruct(at);
        let slot = &mut self.slots[at];
        let view = slot.view.with_found_data(&slot.memory.planner);
        let problem = problem_for(&view, &slot.memory.planner, self.world, Trigger::Timer);
        let moves = decide(&problem).record.outcome == Outcome::Moved;
        if !moves {
            slot.growth = Resources::ZERO;
        }
        !moves
    }

    /// Judges the newest bundle in a slot. `None` if its site is lost.
    fn judge(&mut self, at: usize) -> Option<Verdict> {
        let (now, timeout) = (self.world.steady(), self.app.policy.ready_timeout);
        let ready_for = self
            .several
            .as_ref()
            .map_or(self.app.policy.overlap, |several| several.ready_for);
        let target = self.slots[at].place()?.clone();
        let is_heard = self.is_heard(&target);
        let slot = &mut self.slots[at];
        let report = slot.report();
        let (message, has_died) = (
            report.and_then(|one| one.message.clone()),
            report.is_some_and(has_died),
        );
        let of = (self.stored.newest.bundle.clone(), target);
        slot.memory.trial.take_if(|trial| trial.of != of);
        let trial = slot.memory.trial.get_or_insert(Trial {
            of,
            since: now,
            up_since: None,
        });
        let because = |what: &str| {
            let why = message
                .as_ref()
                .map_or_else(|| what.to_owned(), |why| format!("{what}: {why}"));
            Some(Verdict::Failed(why))
        };
        let due = match (slot.state.filter(|_| is_heard), trial.up_since) {
            (Some(State::Up), _) => {
                let end = *trial.up_since.get_or_insert(now) + ready_for;
                if now >= end {
                    return Some(Verdict::Passed);
                }
                end
            }
            (Some(State::Failed), _) => return because("the site cannot run it"),
            (Some(State::NotReady), Some(_)) if has_died => {
                return because("it failed after it was ready");
            }
            // Each change of the assignment needs a new report.
            (Some(State::Unreported), Some(_)) => Steady::NEVER,
            (Some(State::NotReady | State::Unreported), None) => {
                if now - trial.since > timeout {
                    return because(&format!("it was not ready within {} s", timeout.as_secs()));
                }
                (trial.since + timeout).plus_millis(1)
            }
            // The time in which the site cannot be seen does not count against the revision.
            _ => {
                (trial.since, trial.up_since) = (now, None);
                now.plus_millis(1000)
            }
        };
        self.due = self.due.min(due);
        Some(Verdict::Open)
    }
}

//! The stages of a move with data, and of a start from the standby.

use std::time::Duration;

use krake_model::application::{CopyRole, PinVolumes};
use krake_model::assignment::{Assigned, AssignedCopy};
use krake_model::decision::{Target, Trigger};
use krake_model::legacy::CALLED_OFF;
use krake_model::transfer::{Copied, Motive, Progress, Setback, Stage, Transfer};
use krake_model::{Steady, Timestamp};
use krake_placement::appraisal::may_stay;

use super::choice::{follows, objection};
use super::standby::{self, left_by};
use super::{Step, alarm, asked, begin, hold, is_alive, moving, start};
use crate::classify::{State, classify};
use crate::excluded::is_excluded;
use crate::placement::unrestricted;
use crate::roles::{assign_role, set_role};
use crate::running::{assign_newest, needs_decision};
use crate::world::{Liveness, World};
use crate::{Memory, StoredApp, continuity, leases, plan, volumes};

/// How long a transfer may make no progress while that prolongs no downtime. A site that restarts
/// in this time goes on where it was.
const PATIENCE: Duration = Duration::from_secs(600);
/// The same while the application is down, beyond the expected time. A mover restarts within it.
const STOPPED_PATIENCE: Duration = Duration::from_secs(45);
/// The same if the sender starts only after the stop. Its volume may have to be attached first.
const COLD_PATIENCE: Duration = Duration::from_secs(180);
/// A last pass that makes progress may take this many times as long as one that makes none.
const SLOWDOWN_MAX: u32 = 10;
/// How often one move stops the application.
const STOPS_MAX: u32 = 3;
/// The most setbacks that an assignment remembers.
const SETBACKS_MAX: usize = 8;
/// How often a move is checked without a report.
const CHECK_MS: i64 = 1000;

/// How one stage of a move gets on, as this owner has seen it.
#[derive(Clone, Debug)]
pub(super) struct Pace {
    of: (String, Stage, u32, i64),
    pub(super) begun: Steady,
    /// The passes, and the bytes that each end had done at the last look.
    done: (u32, u64, Option<u64>),
    changed: Steady,
    /// When the old site is asked again to keep the room of the stopped application.
    next_hold: Steady,
}

/// The numbers of a transfer. A new owner has those of the status.
pub(super) fn progress(app: &StoredApp, memory: &Memory, transfer: &Transfer) -> Progress {
    let reported = memory.transfers.newest(transfer, &transfer.from);
    let shown = app.status.transfer.as_ref();
    let shown = shown.filter(|shown| shown.to == transfer.to.site);
    let progress = reported.map(|report| report.progress);
    progress
        .or(shown.map(|one| one.progress))
        .unwrap_or_default()
}

/// The time of the last pass and its limit, if that keeps the application from being stopped.
pub(super) fn too_slow(
    app: &StoredApp,
    memory: &Memory,
    transfer: &Transfer,
) -> Option<[Duration; 2]> {
    let limit = app.policy.data.max_downtime?;
    let time = Duration::from_millis(progress(app, memory, transfer).last_pass_millis?);
    (time > limit && transfer.motive != Some(Motive::Return)).then_some([time, limit])
}

/// The step for an application whose transfer has nothing to commit. Both sites keep room for it.
pub(crate) fn plan_move(
    app: &StoredApp,
    transfer: &Transfer,
    memory: &mut Memory,
    world: &dyn World,
) -> plan::Step {
    let now = world.steady();
    if let Some(copy) = app.active() {
        if classify(app, memory, world, &copy.target).is_lost() {
            if let Some(step) = needs_decision(app, copy, memory, world) {
                return step;
            }
        } else if !app.is_newest() {
            return assign_newest(app);
        }
    }
    let until = now.plus_millis(CHECK_MS);
    let pace = memory.transfers.pace.as_mut();
    if let Some(pace) = pace.filter(|pace| transfer.stage == Stage::Final && pace.next_hold <= now)
        && is_alive(app, world, &transfer.from)
    {
        pace.next_hold = now.plus_millis(crate::memory::HOLD_MS);
        return plan::Step::Hold(transfer.from.clone());
    }
    match is_alive(app, world, &transfer.to) {
        true => memory.hold(&transfer.to, now, until),
        false => plan::Step::Wait(until),
    }
}

pub(super) fn note_setback(
    app: &StoredApp,
    next: &mut Assigned,
    to: &Target,
    message: String,
    was_stopped: bool,
) {
    let all = &mut next.carry_over.setbacks;
    all.retain(|one| one.generation == app.generation && one.to != *to);
    all.truncate(SETBACKS_MAX - 1);
    all.push(Setback {
        to: to.clone(),
        generation: app.generation,
        message,
        was_stopped,
        is_cancelled: false,
    });
}

/// The new copy of a move with data has failed. It may have written, so its volumes are copied
/// back. That is done even if the old site is being emptied, because the application has run there.
pub(crate) fn turn_back(
    app: &StoredApp,
    world: &dyn World,
    (failed, back): (&Target, &Target),
    why: &str,
    next: &mut Assigned,
) {
    next.back = None;
    note_setback(
        app,
        next,
        failed,
        format!("it did not become ready: {why}"),
        true,
    );
    if !world.has_left(&back.node) {
        begin(app, world, (failed, back), Motive::Return, next);
    }
}

impl Step<'_> {
    /// Takes the next step of the transfer that changes the application's site.
    pub(super) fn continue_move(&mut self) {
        let Some(transfer) = &moving(self.next).cloned() else {
            self.memory.transfers.pace = None;
            return;
        };
        let problem = self.memory.transfers.problem(self.app, transfer);
        let is_late = self.is_late(transfer, problem.is_some());
        let is_move = matches!(
            transfer.stage,
            Stage::Precopy | Stage::Stopping | Stage::Final
        );
        // No new standby is made during a move, so that must not wait long for a lost site.
        let is_lost = transfer.stage == Stage::Precopy
            && standby::is_gone(self.app, self.world, &transfer.to);
        let objection = objection(self.app, self.world, &transfer.to);
        let objection = objection
            .or_else(|| is_lost.then(|| format!("{} is lost", transfer.to)))
            .filter(|_| {
                let has_choice = is_move && transfer.motive != Some(Motive::Return);
                let is_barred = !is_move && is_excluded(self.app, self.world, &transfer.to);
                has_choice || is_barred || self.world.has_left(&transfer.to.node)
            });
        // A refresh that has failed says nothing against the capture before it.
        let permanent = problem
            .clone()
            .filter(|one| one.is_permanent && transfer.stage != Stage::Fencing);
        let held = hold::of(self.app, self.memory, transfer).filter(|one| one.is_failing());
        let at_stake = alarm::open(self.app).map(|(_, why)| why);
        let at_stake = at_stake.or(held.map(|one| one.refusal(self.app)));
        if !self.is_wanted(transfer) {
            self.call_off(transfer);
        } else if let Some(why) = at_stake.filter(|_| is_move) {
            self.give_up(transfer, why);
        } else if let Some(why) = objection.or(permanent.map(|one| one.message)) {
            self.give_up(transfer, why);
        } else if let Err(why) = self.next_stage(transfer, is_late) {
            let why = problem.map_or(why.clone(), |one| format!("{why} ({})", one.message));
            let is_stopped = matches!(transfer.stage, Stage::Stopping | Stage::Final);
            if is_stopped && transfer.stops % STOPS_MAX != 0 {
                self.resume(transfer);
                self.change(transfer, |one| one.stage = Stage::Precopy);
            } else {
                self.give_up(transfer, why);
            }
        }
    }

    /// Enters the next stage if the present one is done. The error says why it never will be.
    fn next_stage(&mut self, transfer: &Transfer, is_late: bool) -> Result<(), String> {
        let Transfer { from, to, .. } = transfer;
        let [sent, received] =
            [from, to].map(|at| self.memory.transfers.current(self.app, transfer, at));
        let is_same = |volumes: &std::collections::BTreeMap<String, _>| {
            volumes.is_empty() || volumes.keys().eq(transfer.volumes.keys())
        };
        let is_received = self.is_done(transfer, to) && is_alive(self.app, self.world, to);
        let captured_at = received.and_then(|report| report.captured_at);
        let has_other_claims = sent.is_some_and(|report| !is_same(&report.volumes));
        let may_stop = transfer.stage == Stage::Precopy
            && self.pass_gate(transfer, is_received && self.may_stop(transfer))?;
        let old = self.next.copy_at(from.node);
        match transfer.stage {
            Stage::Precopy if may_stop => self.stop(transfer, Stage::Stopping),
            Stage::Stopping if old.is_none() && !self.is_lost(from) => {
                self.change(transfer, |one| one.stage = Stage::Final);
            }
            Stage::Final if has_other_claims => {
                return Err("its claims have changed".to_owned());
            }
            Stage::Final if is_received && self.is_done(transfer, from) => {
                self.commit(transfer, None)
            }
            Stage::Stopping | Stage::Final if self.is_lost(from) => {
                return Err(format!("{from} is lost"));
            }
            Stage::Fencing if old.is_none_or(|old| self.has_ended(old)) => {
                self.change(transfer, |one| one.stage = Stage::Promoting);
            }
            Stage::Promoting if is_received && captured_at.is_some() => {
                let named = captured_at.filter(|_| matches!(transfer.motive, Some(Motive::Pin(_))));
                named
                    .and_then(|at| start::mismatch(self.app, at))
                    .map_or(Ok(()), Err)?;
                self.commit(transfer, captured_at)
            }
            Stage::Stopping | Stage::Final if self.is_lost(to) => {
                return Err(format!("{to} is lost"));
            }
            _ if is_late => {
                let refusal = self.memory.backoff.refusals.get(to);
                return Err(refusal.map_or_else(
                    || "the copying made no progress".to_owned(),
                    |refusal| format!("{to}: {}", refusal.reason),
                ));
            }
            _ => {}
        }
        Ok(())
    }

    fn is_lost(&self, at: &Target) -> bool {
        self.world.has_left(&at.node)
            || self.world.liveness(&at.node, self.app.policy.detect_after) == Liveness::Lost
    }

    fn state(&self, at: &Target) -> State {
        classify(self.app, self.memory, self.world, at)
    }

    /// Whether the standby may start beside a copy that is being removed. Without a lease, its user
    /// has accepted that a copy at a lost site may still run.
    fn has_ended(&self, old: &AssignedCopy) -> bool {
        match self.next.lease {
            Some(_) => leases::is_over(self.app, self.memory, self.world, old),
            None => self.state(&old.target).is_lost(),
        }
    }

    /// Notes the progress, and returns whether the stage has taken too long.
    fn is_late(&mut self, transfer: &Transfer, has_problem: bool) -> bool {
        let (now, progress) = (
            self.world.steady(),
            progress(self.app, self.memory, transfer),
        );
        let of = (
            transfer.id.clone(),
            transfer.stage,
            transfer.stops,
            self.next.generation,
        );
        let verified = self.memory.transfers.newest(transfer, &transfer.to);
        let done = (
            progress.passes,
            progress.done_bytes,
            verified.map(|one| one.progress.done_bytes),
        );
        let is_refused = self.memory.backoff.refusals.contains_key(&transfer.to);
        let pace = &mut self.memory.transfers.pace;
        pace.take_if(|pace| pace.of != of);
        let pace = pace.get_or_insert_with(|| {
            Box::new(Pace {
                of,
                begun: now,
                done,
                changed: now,
                next_hold: now,
            })
        });
        if std::mem::replace(&mut pace.done, done) != done && !has_problem && !is_refused {
            pace.changed = now;
        }
        let expected = Duration::from_millis(progress.last_pass_millis.unwrap_or_default());
        let (idle, taken) = (now - pace.changed, now - pace.begun);
        match transfer.stage {
            Stage::Stopping => taken > STOPPED_PATIENCE + self.app.outline.grace,
            Stage::Final if transfer.is_cold => idle > COLD_PATIENCE,
            Stage::Final => {
                let limit = STOPPED_PATIENCE + expected;
                idle > limit || taken > limit * SLOWDOWN_MAX
            }
            _ => idle > PATIENCE + self.app.outline.grace,
        }
    }

    /// Whether the motive of a transfer still holds.
    fn is_wanted(&self, transfer: &Transfer) -> bool {
        let (
            app,
            Transfer {
                from, to, stage, ..
            },
        ) = (self.app, transfer);
        let active = self.next.copy(CopyRole::Active).map(|copy| &copy.target);
        let is_failover = matches!(stage, Stage::Fencing | Stage::Promoting);
        if app.order.is_some()
            || volumes::has_word(app)
            || (*stage == Stage::Precopy && active != Some(from))
        {
            return false;
        }
        let pin = app.policy.pin.as_deref();
        let is_held_back = pin.is_some_and(|pin| pin.site == from.site && pin.volumes.is_none());
        match &transfer.motive {
            Some(Motive::Pin(time)) => {
                let word = if is_failover {
                    PinVolumes::Standby
                } else {
                    PinVolumes::Copy
                };
                asked(app, word).is_some_and(|pin| pin.requested_at == *time && pin.site == to.site)
            }
            Some(Motive::Return) => {
                !is_held_back
                    && asked(app, PinVolumes::Copy).is_none()
                    && self.state(from) != State::Up
                    && !(self.state(from) == State::NotReady
                        && continuity::is_back(app, self.memory))
            }
            // Its own volumes have more data than the standby.
            _ if is_failover => {
                let policy = app.policy.data.standby.as_ref();
                policy.is_some_and(|one| one.failover_after.is_some())
                    && !is_alive(app, self.world, from)
            }
            _ if *stage != Stage::Precopy => pin.is_none(),
            _ => pin.is_none() && self.is_urged(transfer),
        }
    }

    /// Whether the policy still sends the application away, or that cannot be told now.
    fn is_urged(&self, Transfer { from, to, .. }: &Transfer) -> bool {
        let (app, world) = (self.app, self.world);
        let problem = unrestricted(app, self.memory, world, Trigger::Timer);
        let home = |at: &Target| {
            let site = problem.sites.iter().find(|site| site.target == *at);
            let mut homes = app.policy.home.iter();
            let rank = homes.position(|home| site.is_some_and(|site| site.matches(home)));
            rank.unwrap_or(usize::MAX)
        };
        let is_unknown = !is_alive(app, world, from) || self.state(from) == State::Unknown;
        let is_sent = !may_stay(&problem) || home(to) < home(from);
        let is_leaving = problem
            .sites
            .iter()
            .any(|site| site.target == *from && site.leaving);
        let follows = follows(app, is_leaving);
        is_unknown || (is_sent && follows)
    }

    /// Whether the copy and both sites are ready for the stop.
    fn may_stop(&self, transfer: &Transfer) -> bool {
        let (app, memory, Transfer { from, to, .. }) = (self.app, &*self.memory, transfer);
        let has_room = self.world.steady() < memory.search.next_hold
            && !memory.backoff.refusals.contains_key(to);
        // After a last pass that broke off, the application first serves again.
        let is_restarting = transfer.stops > 0
            && self.next.carry_over.data_at.is_some()
            && transfer.motive != Some(Motive::Return);
        self.is_done(transfer, from)
            && is_alive(app, self.world, from)
            && !transfer.volumes.is_empty()
            // A site that is being emptied reserves nothing, but the application has run there.
            && (has_room || transfer.motive == Some(Motive::Return))
            && app.is_newest()
            && !is_restarting
            && self.next.copy_at(to.node).is_none()
            && too_slow(app, memory, transfer).is_none()
    }

    /// Ends the running copy. Its site still has the data.
    pub(super) fn stop(&mut self, transfer: &Transfer, stage: Stage) {
        if let Some(report) = self.memory.copies.newest(self.app, &transfer.from) {
            self.next.replicas.clone_from(&report.replicas);
        }
        // After a start that has failed, the application has to be as it was before that.
        if transfer.motive != Some(Motive::Return) {
            continuity::note_stop(self.app, self.memory, stage == Stage::Fencing, self.next);
        }
        for copy in &mut self.next.copies {
            set_role(copy, CopyRole::Deleting, self.world.now());
        }
        self.next.pending = Some(transfer.to.clone());
        self.next.back = None;
        self.next
            .carry_over
            .data_at
            .get_or_insert_with(|| transfer.from.clone());
        self.change(transfer, |one| {
            (one.stage, one.stops, one.holds_until) = (stage, one.stops + 1, None)
        });
    }

    /// Starts the application. [`continuity`] chooses its revision.
    fn start(&mut self, at: &Target) {
        let (app, next) = (self.app, &mut *self.next);
        next.pending = None;
        next.generation = app.generation;
        if !self.world.has_left(&at.node) {
            assign_role(next, at, CopyRole::Active, self.world.now());
        }
    }

    /// Starts the application again on its own volumes, if the transfer has stopped it.
    fn resume(&mut self, transfer: &Transfer) {
        if transfer.stage != Stage::Precopy {
            self.start(&transfer.from);
        }
    }

    /// The point of no return: the receiving site has the data from now on.
    fn commit(&mut self, transfer: &Transfer, captured_at: Option<Timestamp>) {
        let Transfer { from, to, .. } = transfer.clone();
        self.start(&to);
        self.use_word(transfer);
        let is_return = transfer.motive == Some(Motive::Return);
        // If it is unknown what was ready, nothing shows that the old site is better.
        let has_run = self.memory.copies.last_ready(self.app).is_some()
            || !self.next.carry_over.unready.is_empty();
        self.next.back = (captured_at.is_none() && !is_return && has_run).then(|| from.clone());
        self.change(transfer, |one| {
            (one.stage, one.motive, one.refresh) = (Stage::Committed, None, None);
        });
        // A standby with newer data than the one that starts is not refreshed again, but kept.
        let (app, memory) = (self.app, &*self.memory);
        let is_newer = |one: &Transfer| {
            captured_at.is_some() && standby::captured_at(app, memory, one) > captured_at
        };
        let others = self.next.transfers.iter_mut();
        for standby in others.filter(|one| one.stage == Stage::Standby && !is_newer(one)) {
            // A move takes damaged data along.
            standby
                .alarm
                .take_if(|one| one.is_emptied() || captured_at.is_some());
            standby.from = to.clone();
            standby.volumes.values_mut().for_each(|one| one.id.clear());
        }
        let carry_over = &mut self.next.carry_over;
        carry_over
            .setbacks
            .retain(|one| one.to != to && one.was_stopped);
        carry_over.data_at = Some(to.clone());
        carry_over.rewound = None;
        let later = captured_at.map(|at| standby::later(app, memory, self.world.now(), at));
        carry_over.copied = Some(Box::new(Copied {
            later: later.into_iter().flat_map(|all| all.into_keys()).collect(),
            left: left_by(app, transfer),
            from,
            to,
            captured_at,
        }));
    }

    /// The word of a pin counts for one attempt.
    fn use_word(&mut self, transfer: &Transfer) {
        if let Some(Motive::Pin(time)) = &transfer.motive {
            self.next.carry_over.pinned = Some(time.clone());
        }
    }

    /// Ends a move before its commit. A standby stays one.
    pub(super) fn abort(&mut self, transfer: &Transfer) {
        self.resume(transfer);
        match transfer.refresh {
            Some(_) => self.change(transfer, |one| {
                (one.stage, one.motive, one.holds_until) = (Stage::Standby, None, None)
            }),
            None => self.end(transfer),
        }
        self.memory.decide_now();
    }

    fn call_off(&mut self, transfer: &Transfer) {
        self.abort(transfer);
        if transfer.motive == Some(Motive::Return) {
            let setbacks = &mut self.next.carry_over.setbacks;
            setbacks.retain(|one| one.to != transfer.from);
        } else if transfer.stops > 0 {
            note_setback(
                self.app,
                self.next,
                &transfer.to,
                CALLED_OFF.to_owned(),
                false,
            );
            if let Some(noted) = self.next.carry_over.setbacks.last_mut() {
                noted.is_cancelled = true;
            }
        }
    }

    fn give_up(&mut self, transfer: &Transfer, why: String) {
        let (app, to) = (self.app, &transfer.to);
        self.abort(transfer);
        self.use_word(transfer);
        note_setback(
            app,
            self.next,
            to,
            why.clone(),
            transfer.stage != Stage::Precopy,
        );
        self.memory
            .fail(to.clone(), app.generation, why, self.world.steady());
    }
}

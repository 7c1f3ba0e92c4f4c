//! Moving an application between sites: when the new copy starts, and when the old one is removed.

use std::time::Duration;

use krake_model::application::{CopyRole, FailoverMode, PinVolumes};
use krake_model::assignment::{Assigned, AssignedCopy, CopyReport};
use krake_model::decision::Target;
use krake_model::phase::Phase;
use krake_model::transfer::Motive;
use krake_model::{Steady, Timestamp};

use crate::classify::{State, classify, has_died, is_emptied, is_up, takes_back};
use crate::roles::{assign_role, set_role};
use crate::running::never_became_ready;
use crate::singletons::Scene;
use crate::world::{Liveness, World};
use crate::{
    Memory, StoredApp, continuity, controllers, departed, ends, leases, losses, revisions,
    singletons, transfers, volumes, work,
};

/// The shortest pause before a move is checked again.
const CHECK_MS_MIN: i64 = 100;
/// The most phases that a move passes in one assignment.
const PHASES_MAX: usize = 3;

/// The assignment after a decision to run at `chosen`.
pub(crate) fn moved(
    app: &StoredApp,
    memory: &Memory,
    world: &dyn World,
    chosen: Target,
) -> Assigned {
    let now = world.now();
    let mut next = app.next_assignment();
    next.generation = app.generation;
    let old = app.active().map(|copy| copy.target.clone());
    let state = old.as_ref().map(|old| classify(app, memory, world, old));
    let is_lost = state == Some(State::NodeLost);
    next.from_silent = state == Some(State::BackendLost);
    volumes::note_move(app, memory, world, &chosen, &mut next);
    let is_refused = |at: &Target| memory.backoff.refusals.contains_key(at);
    if let Some(old) = old
        .as_ref()
        .filter(|old| is_refused(old) && never_became_ready(app, memory, old))
    {
        revisions::note_failure(app, memory, old, &mut next);
    }
    next.carry_over.fallback =
        revisions::falling_back(app, revisions::next_revision(app, memory, world));
    // A site has one copy of an application at a time, even with several backends.
    let stays = old.as_ref().is_some_and(|old| old.node == chosen.node);
    let recreates = singletons::recreates(app);
    // Nothing can be deleted in a cluster that does not answer.
    let recreate = stays || (recreates && !next.from_silent);
    let outgoing = next
        .copy(CopyRole::Outgoing)
        .map(|copy| copy.target.clone());
    let is_failover = is_lost || next.from_silent;
    let awaited = old
        .as_ref()
        .filter(|_| is_failover && !stays && outgoing.is_none());
    let awaited = awaited.and_then(|old| work::awaited(app, memory, world, old));
    if let Some(old) = old
        .as_ref()
        .filter(|_| !is_failover && next.singletons.is_none())
    {
        next.singletons = singletons::first(app, memory, world, old);
    }
    // The outgoing copy of an unfinished move has proven itself, and stays the one to go back to.
    let old_role = if awaited.is_some() {
        next.awaited = awaited;
        CopyRole::Outgoing
    } else if recreate || is_lost || outgoing.is_some() {
        CopyRole::Deleting
    } else {
        CopyRole::Outgoing
    };
    for copy in &mut next.copies {
        match copy.role {
            CopyRole::Active => set_role(copy, old_role, now),
            // From a move that began under another strategy.
            CopyRole::Outgoing if recreates => set_role(copy, CopyRole::Deleting, now),
            CopyRole::Outgoing | CopyRole::Deleting => {}
        }
    }
    // A copy that was being deleted at the chosen site is wanted again.
    next.copies.retain(|copy| copy.target != chosen);
    // At a lost site nothing is known of the load, and a small start is better than none.
    if let Some(old) = old.as_ref().filter(|_| !is_lost && !next.from_silent)
        && next.replicas.is_empty()
        && let Some(report) = memory.copies.newest(app, old)
    {
        next.replicas.clone_from(&report.replicas);
    }
    let was_copied = next.carry_over.copied.take().is_some();
    let before = next
        .back
        .take()
        .filter(|_| !was_copied)
        .or_else(|| old.clone());
    let waits = if app.policy.failover_mode == FailoverMode::Exclusive {
        !next.copies.is_empty()
    } else {
        recreate && old.is_some() && !is_lost
    };
    // A copy that still runs there stays. If it waited as `pending`, it would be removed first.
    if waits && outgoing.as_ref() != Some(&chosen) {
        // It does not go back to a site that could not run it.
        next.back = before.filter(|at| *at != chosen && !is_refused(at));
        next.pending = Some(chosen);
    } else {
        next.pending = None;
        assign_role(&mut next, &chosen, CopyRole::Active, now);
    }
    Scene { app, memory, world }.advance(false, &mut next);
    next
}

/// Continues a move after reports from the sites. `None`: nothing changes.
pub(crate) fn advance(
    app: &StoredApp,
    assign: &Assigned,
    memory: &mut Memory,
    world: &dyn World,
) -> Option<Assigned> {
    let mut next = assign.clone();
    next.copies.retain(|copy| {
        let is_gone = || classify(app, memory, world, &copy.target) == State::Gone;
        !(copy.role == CopyRole::Deleting && is_gone()
            || leases::has_left(app, memory, world, copy))
    });
    leases::end_departed(app, world, &mut next);
    let is_stopped = transfers::has_stopped(assign);
    // The chosen site may not keep its reservation until the old copy is gone.
    next.pending.take_if(|at| {
        !is_stopped && (world.has_left(&at.node) || memory.backoff.refusals.contains_key(at))
    });
    departed::follow(app, memory, world, &mut next);
    losses::settle(app, memory, &mut next.carry_over.losses);
    transfers::advance(app, memory, world, &mut next);
    if is_stopped || next.transfers != assign.transfers {
        return (next != *assign).then_some(next);
    }
    next.carry_over.rollouts = controllers::rollouts(app, memory);
    let mut step = Move {
        app,
        memory,
        world,
        next,
        is_proven: false,
    };
    for _ in 0..PHASES_MAX {
        let phase = Phase::of(&step.next);
        match &phase {
            Phase::Unplaced => step.next.generation = app.generation,
            Phase::Running(copy) => step.run(copy),
            Phase::Surging { old, new } => step.surge(old, new),
            Phase::Stranded { old } => step.assign(&old.target, CopyRole::Active),
            Phase::Stopping { next, .. } => step.start(next),
            Phase::Recreating { new, back } => step.recreate(new, back),
            Phase::Returning { back } => step.go_back(back),
        }
        if Phase::of(&step.next) == phase {
            break;
        }
    }
    let (is_proven, mut next) = (step.is_proven, step.next);
    Scene { app, memory, world }.advance(is_proven, &mut next);
    if let Some(start) = memory
        .copies
        .start
        .as_mut()
        .filter(|_| next.singletons != assign.singletons)
    {
        // The new copy gets the whole time for the objects that it has now.
        start.at = world.steady();
    }
    (next != *assign).then_some(next)
}

/// How far the new copy of a move is.
enum Arrival {
    /// It has been up since then.
    Up(Steady),
    /// It may still become ready.
    Starting,
    /// It did not become ready in time, failed, or is lost.
    Failed(String),
}

/// Which addresses the status names while both copies of a move run. Each stage takes a third of
/// `migration.overlap`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Handover {
    /// Only the old one: the network of the new site needs a moment after its pods are ready.
    Old,
    /// The new one, then the old one.
    Both,
    /// Only the new one, while clients finish their requests at the old one.
    New,
}

/// The stage of the handover, if the application is moving with `surge`.
pub(crate) fn handover(app: &StoredApp, memory: &Memory, now: Steady) -> Option<Handover> {
    app.active().zip(app.assigned()?.copy(CopyRole::Outgoing))?;
    let up_since = memory
        .copies
        .start
        .as_ref()
        .and_then(|start| start.up_since);
    let third = app.policy.overlap / 3;
    Some(match up_since.map(|since| now - since) {
        Some(up) if up >= third * 2 => Handover::New,
        Some(up) if up >= third => Handover::Both,
        _ => Handover::Old,
    })
}

/// When a move has to be checked again without a report.
pub(crate) fn next_check(app: &StoredApp, memory: &Memory, now: Steady) -> Steady {
    let due = memory
        .copies
        .start
        .as_ref()
        .and_then(|start| match start.up_since {
            None => Some((start.at + app.policy.ready_timeout).plus_millis(1)),
            Some(up) => (1..=3)
                .map(|thirds| up + app.policy.overlap * thirds / 3)
                .find(|at| *at > now),
        });
    let waits = app
        .assigned()
        .is_some_and(|assign| assign.singletons.is_some() || assign.awaited.is_some());
    let poll = waits.then(|| now.plus_millis(singletons::CHECK_MS));
    let due = due.into_iter().chain(poll).min();
    due.unwrap_or_default().max(now.plus_millis(CHECK_MS_MIN))
}

/// An assignment that is being changed.
struct Move<'a> {
    app: &'a StoredApp,
    memory: &'a mut Memory,
    world: &'a dyn World,
    next: Assigned,
    /// Whether the new copy of a surge has been ready for its overlap.
    is_proven: bool,
}

impl Move<'_> {
    fn scene(&self) -> Scene<'_> {
        Scene {
            app: self.app,
            memory: self.memory,
            world: self.world,
        }
    }

    /// Lets the time of a new copy begin now, because it could not start so far.
    fn restart_clock(&mut self, new: &AssignedCopy) {
        let now = self.world.steady();
        self.memory
            .copies
            .start_of(new, self.next.generation, now)
            .at = now;
    }

    fn assign(&mut self, target: &Target, role: CopyRole) {
        assign_role(&mut self.next, target, role, self.world.now());
    }

    fn state(&self, target: &Target) -> State {
        let is_active = self.app.active().is_some_and(|copy| copy.target == *target);
        match classify(self.app, self.memory, self.world, target) {
            State::NotReady if is_active && continuity::is_back(self.app, self.memory) => State::Up,
            state => state,
        }
    }

    fn is_alive(&self, target: &Target) -> bool {
        self.world
            .liveness(&target.node, self.app.policy.detect_after)
            == Liveness::Alive
    }

    fn takes_back(&self, target: &Target) -> bool {
        takes_back(self.app, self.memory, self.world, target)
    }

    fn fail(&mut self, target: &Target, why: String) {
        self.memory.fail(
            target.clone(),
            self.app.generation,
            why,
            self.world.steady(),
        );
    }

    /// Drops what a copy no longer needs from earlier ones.
    fn run(&mut self, copy: &AssignedCopy) {
        let report = self.memory.copies.current(self.app, &copy.target);
        let state = self.state(&copy.target);
        let is_up = state == State::Up;
        let is_back = self.is_alive(&copy.target)
            && matches!(state, State::Up | State::NotReady | State::Unreported);
        if let Some(word) = volumes::word_for_loss(self.app, &copy.target).filter(|_| is_back) {
            self.next.carry_over.pinned = Some(word.clone());
        }
        if is_up || report.is_some_and(|report| report.ready > 0) {
            let carry_over = &mut self.next.carry_over;
            // Copied volumes are not those that an earlier loss has left here.
            if (carry_over.data_at.take()).is_some_and(|data| data.is_same_place(&copy.target))
                && carry_over.copied.is_none()
            {
                losses::note_return(self.app, &copy.target, &mut carry_over.losses);
            }
            // A word about volumes that needed no move must not allow a later one.
            let pin = self.app.policy.pin.as_deref();
            if let Some(pin) =
                pin.filter(|pin| pin.site == copy.target.site && pin.volumes.is_some())
            {
                let used = carry_over.pinned.replace(pin.requested_at.clone());
                if used != carry_over.pinned && pin.volumes == Some(PinVolumes::Empty) {
                    // Its user abandons the data that it has started without.
                    carry_over.losses.clear();
                }
            }
        }
        let now = self.world.steady();
        // A revision that has run on the data could not be left behind at the failed site.
        let is_returning =
            transfers::moving(&self.next).is_some_and(|one| one.motive == Some(Motive::Return));
        if revisions::is_untried(self.app)
            && self.app.is_newest()
            && !self.next.holds_runs()
            && !is_returning
        {
            let started = self
                .memory
                .copies
                .start_of(copy, self.next.generation, now)
                .at;
            if is_up || now - started > self.app.policy.ready_timeout {
                self.next.carry_over.fallback = None;
            }
        }
        if is_up {
            // From now on its autoscaler decides.
            self.next.replicas.clear();
            self.next.carry_over.failures.clear();
        }
    }

    /// Starts the next copy when the old ones have ended.
    fn start(&mut self, next: &Target) {
        let (app, world) = (self.app, self.world);
        // A copy at a lost site, or in a lost cluster, may still run.
        let may_run_twice = app.policy.failover_mode == FailoverMode::Prompt;
        let has_ended = |old: &AssignedCopy| {
            may_run_twice && self.state(&old.target).is_lost()
                || leases::is_over(app, self.memory, world, old)
        };
        let mut going = self
            .next
            .copies
            .iter()
            .filter(|copy| copy.role == CopyRole::Deleting);
        // A site has one copy at a time.
        if going.any(|old| old.target.node == next.node || !has_ended(old)) {
            return;
        }
        self.next.pending = None;
        // If its site has become silent, the application goes back. It never ran there.
        if self.is_alive(next) {
            self.assign(next, CopyRole::Active);
        }
    }

    /// How far a new copy is. `missing` is a Service of it that still needs an address.
    fn arrival(&mut self, new: &AssignedCopy, missing: Option<String>) -> Arrival {
        let (app, now) = (self.app, self.world.steady());
        let state = self.state(&new.target);
        let report = self.memory.copies.current(app, &new.target);
        let message = report.and_then(|report| report.message.clone());
        let has_died = report.is_some_and(has_died);
        let start = self.memory.copies.start_of(new, self.next.generation, now);
        let timeout = app.policy.ready_timeout;
        let is_late = now - start.at > timeout;
        let why = match (state, start.up_since) {
            (State::Up, _) if missing.is_none() => {
                return Arrival::Up(*start.up_since.get_or_insert(now));
            }
            (State::NodeLost | State::BackendLost, _) => Some("the site was lost".to_owned()),
            (State::Failed, _) => message.or(Some("the site cannot run it".to_owned())),
            (State::NotReady, Some(_)) if has_died => Some(format!(
                "it failed after it was ready: {}",
                message.unwrap_or_default()
            )),
            // Each change of the assignment needs a new report.
            (State::Unreported, Some(_)) if !is_late => return Arrival::Starting,
            _ if !is_late => None,
            (State::Up, _) => missing.map(|service| {
                format!(
                    "Service `{service}` has no external address after {} s",
                    timeout.as_secs()
                )
            }),
            _ => {
                let seconds = timeout.as_secs();
                let late = format!("not ready within {seconds} s (`spec.migration.readyTimeout`)");
                Some(message.map_or(late.clone(), |message| format!("{message}; {late}")))
            }
        };
        start.up_since = None;
        why.map_or(Arrival::Starting, Arrival::Failed)
    }

    /// A Service that can be reached from outside at the old site, and not at the new one.
    fn missing_address(&mut self, old: &AssignedCopy, new: &AssignedCopy) -> Option<String> {
        let (app, now) = (self.app, self.world.steady());
        let started = self
            .memory
            .copies
            .start_of(new, self.next.generation, now)
            .at;
        let is_late = now - started > app.policy.ready_timeout;
        let [before, after] = [old, new].map(|copy| self.memory.copies.newest(app, &copy.target));
        let has_address = |report: &CopyReport, service: &String| {
            report
                .services
                .get(service)
                .is_some_and(|addresses| !addresses.is_empty())
        };
        let missing = app.outline.exposed.iter().find(|service| {
            // A new owner may not have heard from the old site yet.
            before.map_or(!is_late, |before| has_address(before, service))
                && !after.is_some_and(|after| has_address(after, service))
        });
        // An application that cannot stay runs without the address.
        missing
            .filter(|_| !is_late || self.takes_back(&old.target))
            .cloned()
    }

    /// Whether the old copy of a move may go, now that the new one has been up since `up_since`.
    fn has_overlapped(&self, old: &AssignedCopy, new: &AssignedCopy, up_since: Steady) -> bool {
        let app = self.app;
        let before = self.memory.copies.newest(app, &old.target);
        let serves = before.is_none_or(|report| report.ready > 0 || report.wanted == 0);
        let overlap = if serves {
            app.policy.overlap
        } else {
            Duration::ZERO
        };
        let mut shown = app
            .status
            .copies
            .iter()
            .filter(|copy| copy.site == old.target.site);
        let is_named = serves && shown.any(|copy| !copy.services.is_empty());
        self.world.steady() - up_since >= overlap && !is_named && self.is_alive(&new.target)
    }

    /// Whether a copy that is not ready may replace one at a drained site, because that has no data,
    /// and lacks the same pods. Otherwise a broken application would block the drain.
    fn is_no_worse(&self, old: &AssignedCopy, new: &AssignedCopy) -> bool {
        let (app, before) = (self.app, self.memory.copies.newest(self.app, &old.target));
        let after = self.memory.copies.current(app, &new.target);
        // These have worked until this move stopped them.
        let singletons = self.next.singletons.iter();
        let stopped =
            Vec::from_iter(singletons.flat_map(|record| record.workloads.difference(&record.down)));
        let lacks_the_same = |before: &CopyReport| {
            let is_down = |name: &String| {
                let mut unready = before.unready.iter();
                !stopped.contains(&name)
                    && unready.any(|object| {
                        object.name == *name && object.ready == 0 && !object.is_outdated
                    })
            };
            after.is_some_and(|after| {
                !after.unready.is_empty()
                    && after.unready.iter().all(|object| is_down(&object.name))
            })
        };
        let has_no_pods =
            |before: &CopyReport| stopped.is_empty() && ends::live_pods(app, before) == 0;
        is_emptied(self.world, &old.target)
            && !app.needs.has_data
            && self.state(&new.target) == State::NotReady
            && before.is_some_and(|report| {
                !is_up(report) && (has_no_pods(report) || lacks_the_same(report))
            })
    }

    /// Continues a failover that keeps the old copy for its work. The application returns when that
    /// copy works again, and gives it up at `until`.
    fn await_work(&mut self, (old, new): (&AssignedCopy, &AssignedCopy), until: Timestamp) {
        let [before, after] =
            [old, new].map(|copy| self.memory.copies.current(self.app, &copy.target));
        let is_as_good = before.is_some_and(|before| {
            is_up(before)
                || before.ready > 0 && after.is_none_or(|after| before.ready >= after.ready)
        });
        let is_unwanted = is_emptied(self.world, &old.target)
            || self
                .app
                .pinned()
                .is_some_and(|site| site != old.target.site);
        if is_as_good && !is_unwanted && self.takes_back(&old.target) {
            self.settle(old, new);
        } else if is_unwanted || self.world.now() >= until {
            self.settle(new, old);
        }
    }

    /// Ends a surge.
    fn settle(&mut self, stays: &AssignedCopy, goes: &AssignedCopy) {
        self.assign(&goes.target, CopyRole::Deleting);
        self.assign(&stays.target, CopyRole::Active);
        self.next.from_silent = false;
    }

    /// Continues a move that starts the new copy first. The old copy goes when the new one has
    /// proven itself. It stays when the new one fails, or when its cluster answers again that had
    /// been silent.
    fn surge(&mut self, old: &AssignedCopy, new: &AssignedCopy) {
        if let Some(awaited) = &self.next.awaited {
            return self.await_work((old, new), awaited.until);
        }
        if self.scene().delays_start(&self.next, &old.target) {
            self.restart_clock(new);
        }
        let from_silent = self.next.from_silent;
        let missing = if from_silent {
            None
        } else {
            self.missing_address(old, new)
        };
        let (stays, goes) = match (self.state(&old.target), self.arrival(new, missing)) {
            (State::NodeLost, _) => (new, old),
            (_, Arrival::Up(_)) if from_silent => (new, old),
            (_, Arrival::Up(since)) if self.has_overlapped(old, new, since) => {
                self.is_proven = true;
                if !self.scene().may_remove(&self.next, &old.target) {
                    // Each step of the singletons needs a new report, which gets the whole time.
                    return self.restart_clock(new);
                }
                (new, old)
            }
            (_, Arrival::Failed(_)) if self.is_no_worse(old, new) => (new, old),
            (_, Arrival::Failed(why)) => {
                self.fail(&new.target, why);
                if !self.next.carry_over.failures.is_empty() {
                    revisions::note_failure(self.app, self.memory, &new.target, &mut self.next);
                }
                (old, new)
            }
            (_, Arrival::Starting) if from_silent && self.takes_back(&old.target) => (old, new),
            (_, Arrival::Up(_) | Arrival::Starting) => return,
        };
        if stays == old && self.next.carry_over.data_at.is_some() {
            self.next.carry_over.data_at = Some(old.target.clone());
        }
        self.settle(stays, goes);
    }

    /// Continues a move that has deleted the old copy first. If the new copy does not become ready,
    /// the application goes back to where it ran, unless it cannot run there any more. Then another
    /// site is chosen.
    fn recreate(&mut self, new: &AssignedCopy, back: &Target) {
        if transfers::handing_over(self.app, self.memory).is_some() {
            self.restart_clock(new);
        }
        match self.arrival(new, None) {
            Arrival::Up(_) => self.next.back = None,
            Arrival::Starting => {}
            Arrival::Failed(why) if self.next.carry_over.copied.is_some() => {
                let sites = (&new.target, back);
                transfers::turn_back(self.app, self.world, sites, &why, &mut self.next);
            }
            Arrival::Failed(why) => {
                self.fail(&new.target, why);
                if self.takes_back(back) {
                    self.assign(&new.target, CopyRole::Deleting);
                }
                self.go_back(back);
            }
        }
    }

    /// Returns to where the application ran, with the data and the revision that it had there.
    fn go_back(&mut self, back: &Target) {
        self.next.back = None;
        // After a move with data, the volumes there lack what the new copy has written.
        if !self.takes_back(back) || self.next.carry_over.copied.is_some() {
            return;
        }
        let app = self.app;
        let carry_over = &mut self.next.carry_over;
        carry_over.data_at = app.needs.has_data.then(|| back.clone());
        carry_over.fallback = revisions::falling_back(app, revisions::last_good(app, self.memory));
        match &self.next.copies[..] {
            // It is being deleted, and is wanted again.
            [old] if old.target == *back => self.assign(back, CopyRole::Active),
            _ => self.next.pending = Some(back.clone()),
        }
    }
}

#[cfg(test)]
mod tests;

//! What the owner remembers about an application between steps, and how events change that.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use krake_lease::Waits;
use krake_model::application::{CopyRole, CopyState, LastReady};
use krake_model::assignment::{Assigned, AssignedCopy, CopyReport, ReportedState};
use krake_model::decision::{Outcome, Target};
use krake_model::jobs::JobStatus;
use krake_model::phase::Phase;
use krake_model::several::SlotNumber;
use krake_model::{DecisionRecord, Epoch, NodeId, Steady, Timestamp};
use krake_placement::trade::Trade;
use krake_workload::history::digests_in;

use crate::classify::is_up;
use crate::exchange::{Told, is_voluntary};
use crate::leases::End;
use crate::queue::Waiter;
use crate::slots::SlotMemory;
use crate::status::has_completed;
use crate::{Step, StoredApp, revisions, transfers};

/// How long a site is avoided after an application failed there. The time doubles with each further
/// failure.
const FAILURE_TTL_MS: i64 = 60_000;
/// How long a site is avoided after it refused. The time doubles with each further refusal. A
/// change at the site ends it earlier.
const REFUSAL_TTL_MS: i64 = 10_000;
/// The longest time for which a site is avoided.
const AVOIDED_MS_MAX: i64 = 600_000;

/// How often a site is asked again to keep the capacity that a move needs. A site keeps it for
/// `limits.reservation_ttl`, which is 30 s by default.
pub(crate) const HOLD_MS: i64 = 10_000;
/// The same after the site could not keep it.
const HOLD_AGAIN_MS: i64 = 2_000;

/// After this many decisions that found it at the best site while no site changed, an application
/// is idle: its decisions become rare until [`Memory::wake`].
const IDLE_AFTER: u8 = 3;
/// The time between the decisions of an idle application, in its usual intervals.
const IDLE_INTERVALS: u32 = 12;
/// The longest such time.
const IDLE_PAUSE_MAX: Duration = Duration::from_secs(300);

/// What the owner remembers about an application between steps. It is lost with leadership, and
/// rebuilt from reports. There may be very many of these, so rare fields are boxed.
#[derive(Clone, Debug, Default)]
pub struct Memory {
    /// What it knows of the copies.
    pub(crate) copies: Copies,
    /// The sites that it avoids.
    pub(crate) backoff: Backoff,
    /// Its search for a site.
    pub(crate) search: Search,
    /// What it knows of the copying of volumes.
    pub(crate) transfers: Box<transfers::Watch>,
    /// Its part in exchanges.
    pub trade: Box<Trade>,
    /// What its site knows of it for exchanges.
    pub told: Option<Box<Told>>,
    /// What its site has to learn.
    pub untold: Option<Box<Told>>,
    /// What it remembers of each slot, if the application runs at several sites.
    pub(crate) slots: BTreeMap<SlotNumber, SlotMemory>,
}

/// What the owner knows of the copies of an application.
#[derive(Clone, Debug, Default)]
pub(crate) struct Copies {
    /// The newest report about each copy.
    pub(crate) reports: Vec<CopyReport>,
    /// The nodes of all sites in the assignment.
    pub(crate) nodes: Vec<NodeId>,
    /// The epoch of the last assignment whose copy was ready.
    pub(crate) was_ready: Option<Epoch>,
    /// The last copy that was ready, until the status has it.
    pub(crate) last_ready: Option<Box<LastReady>>,
    /// The start of the active copy, until it has proven itself.
    pub(crate) start: Option<Box<Start>>,
    /// Since when no pod of its copy is ready, while one finds no room in its cluster.
    pub(crate) unschedulable_since: Option<Steady>,
    /// Since when the clusters of its copies have been silent.
    pub(crate) silent_since: BTreeMap<Target, Steady>,
    /// The copies of an exclusive application that are to end.
    pub(crate) ends: Waits<End>,
    /// The epoch of the assignment that its site has preempted.
    pub(crate) preempted: Option<Box<Epoch>>,
    /// The site that has asked it to leave for its power limit, and until when that counts.
    pub(crate) shed: Option<Box<(NodeId, Steady)>>,
}

/// The start of a copy, as this owner has seen it. A new owner gives the copy the whole time again.
#[derive(Clone, Debug)]
pub(crate) struct Start {
    /// The copy, with the generation that it runs.
    of: (AssignedCopy, i64),
    /// When it began to start.
    pub(crate) at: Steady,
    /// Since when it has been up.
    pub(crate) up_since: Option<Steady>,
    /// The most pods that it has had ready.
    ready: u32,
}

impl Copies {
    /// The newest report about the copy at `target`, of any assignment.
    pub(crate) fn newest(&self, app: &StoredApp, target: &Target) -> Option<&CopyReport> {
        // An earlier application of the same name may still be reported.
        self.reports.iter().find(|report| {
            (report.uid, report.node) == (app.uid, target.node) && report.backend == target.backend
        })
    }

    /// The report about the copy at `target`, if it is about the newest assignment.
    pub(crate) fn current(&self, app: &StoredApp, target: &Target) -> Option<&CopyReport> {
        self.newest(app, target)
            .filter(|report| Some(report.epoch) == app.epoch())
    }

    /// Whether the cluster of the copy at `target` has been silent for `limit`.
    pub(crate) fn is_silent(&self, target: &Target, now: Steady, limit: Duration) -> bool {
        self.silent_since
            .get(target)
            .is_some_and(|since| now - *since >= limit)
    }

    /// The start of a copy with the spec of `generation`. It begins now if it is not known.
    pub(crate) fn start_of(
        &mut self,
        copy: &AssignedCopy,
        generation: i64,
        now: Steady,
    ) -> &mut Start {
        self.start
            .take_if(|start| start.of.0 != *copy || start.of.1 != generation);
        let new = || Start {
            of: (copy.clone(), generation),
            at: now,
            up_since: None,
            ready: 0,
        };
        self.start.get_or_insert_with(|| Box::new(new()))
    }

    /// The last copy that was ready.
    pub(crate) fn last_ready<'a>(&'a self, app: &'a StoredApp) -> Option<&'a LastReady> {
        self.last_ready
            .as_deref()
            .or(app.status.last_ready.as_ref())
    }
}

/// The sites that did not take an application.
#[derive(Clone, Debug, Default)]
pub(crate) struct Backoff {
    /// Sites that are avoided because they refused the application, or it failed there.
    pub(crate) refusals: BTreeMap<Target, Refusal>,
    /// The sites that refused it.
    refused: Pauses,
    pub(crate) unfit: Option<Box<Unfit>>,
}

/// The sites that cannot run an application as it is.
#[derive(Clone, Debug, Default)]
pub(crate) struct Unfit {
    /// The sites where it failed.
    failures: Pauses,
    /// A generation, and the sites that could never take one of its Jobs whole.
    pub(crate) too_small: (i64, Vec<Target>),
}

/// The last generation that a site did not take, and for how many milliseconds the site was avoided
/// then.
type Pauses = BTreeMap<Target, (i64, i64)>;

/// The next pause for a site: twice as long as the last one for the same generation.
fn next_pause(pauses: &mut Pauses, target: &Target, generation: i64, first: i64) -> i64 {
    let before = pauses.get(target).filter(|(known, _)| *known == generation);
    let millis = before.map_or(first, |(_, millis)| (2 * millis).min(AVOIDED_MS_MAX));
    pauses.insert(target.clone(), (generation, millis));
    millis
}

/// Why, and until when, a site is avoided for an application.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Refusal {
    until: Steady,
    pub(crate) reason: String,
    /// The generation that it is about.
    generation: i64,
    /// Whether the application failed there. Otherwise the site refused, or could not be asked.
    pub(crate) failed: bool,
}

/// The search for the best site.
#[derive(Clone, Debug, Default)]
pub(crate) struct Search {
    /// When the next decision is due.
    pub(crate) next_decision: Steady,
    /// How many decisions in a row have found it at the best site, while no site changed.
    pub(crate) unchanged: u8,
    /// A granted reservation, with its decision.
    pub(crate) reserved: Option<Box<(Target, DecisionRecord)>>,
    /// When the first round saw that reservation.
    reserved_at: Option<Box<Steady>>,
    /// The sites that have reserved capacity since the last call of [`Memory::take_granted`].
    granted: Box<[Target]>,
    /// Since when a move has waited for the report about a rollout that may be held.
    pub(crate) awaits_rollout: Option<Box<Steady>>,
    /// The chosen site, while it is too busy to answer.
    pub(crate) busy: Option<Box<Target>>,
    /// When the next request is due to keep the capacity that a move needs.
    pub(crate) next_hold: Steady,
    /// The site that is better than the current one, and since when.
    pub(crate) better_since: Option<Box<(Target, Steady)>>,
    /// The target of the last decision, with the constraints that do not hold there.
    pub(crate) broken: Option<Box<(Target, Vec<String>)>>,
    /// The decision that is shown while no site fits, without weights, kinds and terms.
    pub(crate) unplaceable: Option<Box<DecisionRecord>>,
    /// The generation that waits for a site, and since when.
    pub(crate) waiting: Option<(i64, Steady)>,
    /// Whether the committed record of each site excludes it, so that no report can help.
    pub(crate) excluded: bool,
    /// Whether its Jobs would find no site even if all were empty.
    pub(crate) is_barred: bool,
    /// Where the claims are that the manifests only name.
    pub(crate) claims: Option<Box<FoundClaims>>,
    /// The planned start of an application that has only Jobs. It has no site if none was chosen.
    pub(crate) job: Option<Box<JobStatus>>,
    /// Its tickets, while it waits for capacity.
    pub(crate) queue: Option<Box<Waiter>>,
}

/// The backends that have the claims that the manifests of a generation only name.
#[derive(Clone, Debug)]
pub(crate) struct FoundClaims {
    pub(crate) generation: i64,
    pub(crate) at: Steady,
    pub(crate) targets: Vec<Target>,
}

impl Search {
    /// When the next decision is due, or `None` if it is due now.
    pub(crate) fn not_before(&self, now: Steady) -> Option<Steady> {
        (now < self.next_decision && self.reserved.is_none()).then_some(self.next_decision)
    }

    /// The time until the next decision, given the usual one.
    pub(crate) fn pause(&self, usual: Duration) -> Duration {
        match self.unchanged >= IDLE_AFTER {
            true => (usual * IDLE_INTERVALS).min(IDLE_PAUSE_MAX).max(usual),
            false => usual,
        }
    }

    /// Notes that the application has a site, or keeps it.
    pub(crate) fn end(&mut self) {
        self.reserved = None;
        self.unplaceable = None;
        self.waiting = None;
        self.excluded = false;
        self.better_since = None;
        self.leave_queues();
    }

    /// Returns its tickets.
    pub(crate) fn leave_queues(&mut self) {
        if let Some(waiter) = self.queue.take() {
            waiter.sites().for_each(|site| self.release(site.clone()));
        }
    }

    /// Notes a site that has a reservation or a ticket, which no assignment may come to use.
    pub(crate) fn release(&mut self, target: Target) {
        if !self.granted.contains(&target) {
            self.granted = [&self.granted[..], &[target]].concat().into();
        }
    }
}

impl Memory {
    /// Forgets what no longer counts, and notes what the stored records and the reports show.
    pub(crate) fn refresh(&mut self, app: &StoredApp, now: Steady) {
        let refusals = &mut self.backoff.refusals;
        refusals.retain(|_, refusal| refusal.generation == app.generation && now < refusal.until);
        let copies = &mut self.copies;
        copies.reports.retain(|report| report.uid == app.uid);
        copies.nodes = app.copies().map(|copy| copy.target.node).collect();
        let active = app.active().filter(|_| app.outline.moving.is_ordered);
        let ready = active.and_then(|copy| Some(copies.current(app, &copy.target)?.ready));
        // Each pod of an ordered start gets the whole time.
        if let Some((start, ready)) = copies.start.as_mut().zip(ready)
            && ready > start.ready
        {
            (start.at, start.ready) = (now, ready);
        }
        // An earlier owner may have seen the copy ready.
        let mut shown = app
            .status
            .copies
            .iter()
            .filter(|copy| copy.role == CopyRole::Active);
        if let Some(copy) =
            shown.find(|copy| copy.state == CopyState::Ready || has_completed(&app.status))
        {
            copies.was_ready = Some(copy.epoch);
        }
        let is_ready = |copy: &&AssignedCopy| copies.current(app, &copy.target).is_some_and(is_up);
        if let Some(copy) = app.active().filter(is_ready).filter(|_| app.is_newest()) {
            let name = revisions::assigned(app);
            let (revision, overrides) = digests_in(&name);
            copies.last_ready = Some(Box::new(LastReady {
                revision: revision.to_owned(),
                overrides: overrides.map(str::to_owned),
                site: copy.target.to_string(),
            }));
        }
        copies
            .last_ready
            .take_if(|last| app.status.last_ready.as_ref() == Some(last));
    }

    /// Ends a question that a slot has asked. Returns the memory in which to note the answer.
    pub fn answered(&mut self, slot: SlotNumber) -> Option<&mut Self> {
        let slot = self.slots.get_mut(&slot)?;
        slot.asking = None;
        Some(&mut slot.planner)
    }

    /// The memory of a slot.
    pub fn of_slot(&mut self, slot: SlotNumber) -> Option<&mut Self> {
        self.slots.get_mut(&slot).map(|slot| &mut slot.planner)
    }

    /// Tells all slots of an event. Returns whether it has affected one.
    fn tell_slots(&mut self, tell: impl Fn(&mut Self) -> bool) -> bool {
        let slots = self.slots.values_mut();
        slots.fold(false, |any, slot| tell(&mut slot.planner) | any)
    }

    /// Takes a site's report about its copy.
    pub fn report(&mut self, report: CopyReport) {
        if let Some(transfer) = report.transfer {
            return self.transfers.report(report.node, report.epoch, *transfer);
        }
        let is_same = |known: &&mut CopyReport| {
            (known.uid, known.node, &known.backend) == (report.uid, report.node, &report.backend)
        };
        match self.copies.reports.iter_mut().find(is_same) {
            Some(known) if known.epoch <= report.epoch => *known = report,
            Some(_) => {}
            None => {
                if report.state != ReportedState::Ready {
                    // Without a report, its jobs counted as ended. That may affect the decision.
                    self.decide_now();
                }
                self.copies.reports.reserve_exact(1);
                self.copies.reports.push(report);
            }
        }
    }

    /// Notes the backends that have the claims that this generation only names.
    pub fn found_claims(&mut self, generation: i64, targets: Vec<Target>, at: Steady) {
        self.search.claims = Some(Box::new(FoundClaims {
            generation,
            at,
            targets,
        }));
        self.decide_now();
    }

    /// Notes that `target` has reserved capacity for a decision.
    pub fn reserved(&mut self, target: Target, decision: DecisionRecord) {
        self.search.release(target.clone());
        self.search.reserved_at = None;
        self.search.reserved = Some(Box::new((target, decision)));
    }

    /// Forgets reservations that the site may have dropped, or that are for another spec.
    pub(crate) fn expire_reservations(&mut self, app: &StoredApp, now: Steady) {
        self.search.reserved.take_if(|one| {
            one.1.generation != app.generation || one.1.uid.is_some_and(|uid| uid != app.uid)
        });
        let slots = self.slots.values_mut().map(|slot| &mut slot.planner.search);
        for search in slots.chain([&mut self.search]) {
            let since = search.reserved_at.as_deref().copied().unwrap_or(now);
            search
                .reserved
                .take_if(|_| now >= since.plus_millis(2 * HOLD_MS));
            search.reserved_at = search.reserved.as_ref().map(|_| Box::new(since));
        }
    }

    /// Notes a reservation for which the owner has stopped waiting. An application takes it if it
    /// has no other site, or has not given that site up. Otherwise it would ask without end.
    pub fn reserved_late(&mut self, target: Target, decision: DecisionRecord) {
        let is_homeless = self.search.waiting.is_some() || self.copies.nodes.is_empty();
        if self.slots.is_empty() && (is_homeless || !self.backoff.refusals.contains_key(&target)) {
            self.ask_again(&|at| *at == target);
            self.reserved(target, decision);
        } else {
            self.search.release(target);
        }
    }

    /// Returns the sites that have reserved capacity, once the search has ended. Those that got no
    /// assignment can release it.
    pub fn take_granted(&mut self) -> Vec<Target> {
        let searches =
            |slot: &SlotMemory| slot.asking.is_some() || slot.planner.search.reserved.is_some();
        if self.search.reserved.is_some() || self.slots.values().any(searches) {
            return Vec::new();
        }
        let slots = self.slots.values_mut().map(|slot| &mut slot.planner.search);
        let (mut granted, mut queued) = (Vec::new(), Vec::new());
        for search in slots.chain([&mut self.search]) {
            granted.extend(std::mem::take(&mut search.granted));
            queued.extend(search.queue.iter().flat_map(|waiter| waiter.sites()));
        }
        // A release would also return the ticket.
        granted.retain(|site| !queued.contains(&site));
        granted
    }

    /// Notes that `target` is busy. That is no refusal: the next step decides again, and may ask it
    /// again.
    pub fn postponed(&mut self, target: Target) {
        self.search.busy = Some(Box::new(target));
        self.decide_now();
    }

    /// Whether the last request was postponed.
    pub const fn is_postponed(&self) -> bool {
        self.search.busy.is_some()
    }

    /// Notes that an assignment is committed. It ends the exchange in which the application takes
    /// part.
    pub fn assigned(&mut self, decision: Option<&DecisionRecord>, now: Timestamp) {
        self.search.end();
        let Some(decision) = decision else {
            return;
        };
        let ready = self.trade.ready().map(|ready| &ready.site);
        let is_exchange = ready.is_some() && ready == decision.chosen.as_ref();
        if !is_exchange {
            self.trade.abort(now);
        }
        if decision.outcome == Outcome::Moved && (is_exchange || is_voluntary(decision)) {
            self.trade.moved(now);
        } else {
            self.trade.placed();
        }
    }

    /// Notes that the result of a step could not be written. The next step decides again.
    pub fn not_written(&mut self, step_was_unplaceable: bool) {
        self.search.unplaceable.take_if(|_| step_was_unplaceable);
        self.decide_now();
        for slot in self.slots.values_mut() {
            slot.planner.not_written(true);
        }
    }

    /// Makes a site keep the capacity that a move needs. Waits until `until` at most.
    pub(crate) fn hold(&mut self, target: &Target, now: Steady, until: Steady) -> Step {
        if now < self.search.next_hold {
            return Step::Wait(until.min(self.search.next_hold));
        }
        self.search.next_hold = now.plus_millis(HOLD_MS);
        Step::Hold(target.clone())
    }

    /// Notes that the policy of `target` does not admit this generation. Returns whether that is
    /// new.
    pub fn forbid(&mut self, target: Target, generation: i64, reason: String, now: Steady) -> bool {
        let noted = (generation, FAILURE_TTL_MS);
        let unfit = self.backoff.unfit.get_or_insert_default();
        let before = unfit.failures.insert(target.clone(), noted);
        self.avoid(target, now, FAILURE_TTL_MS, reason, (generation, true));
        before.is_none_or(|(known, _)| known != generation)
    }

    /// Notes that `target` refused this generation.
    pub fn refuse(&mut self, target: Target, generation: i64, reason: String, now: Steady) {
        if self.is_newly_too_small(&target, generation, &reason) {
            return;
        }
        let millis = next_pause(
            &mut self.backoff.refused,
            &target,
            generation,
            REFUSAL_TTL_MS,
        );
        self.avoid(target, now, millis, reason, (generation, false));
    }

    /// Notes that `target` could not be asked.
    pub fn not_asked(&mut self, target: Target, generation: i64, reason: String, now: Steady) {
        self.avoid(target, now, REFUSAL_TTL_MS, reason, (generation, false));
    }

    /// Notes that a site no longer keeps capacity for a move. If the application is to start there,
    /// the move ends. Otherwise it may go back there, and the site is asked again soon: it may not
    /// have noticed yet that the old copy is gone.
    pub fn not_held(
        &mut self,
        assign: &Assigned,
        generation: i64,
        target: Target,
        reason: String,
        now: Steady,
    ) {
        let receives = transfers::moving(assign).is_some_and(|one| one.to == target);
        if receives || matches!(Phase::of(assign), Phase::Stopping { next, .. } if next == target) {
            self.refuse(target, generation, reason, now);
        } else {
            self.search.next_hold = now.plus_millis(HOLD_AGAIN_MS);
        }
    }

    /// Notes that this generation failed at `target`.
    pub(crate) fn fail(&mut self, target: Target, generation: i64, reason: String, now: Steady) {
        let millis = next_pause(
            &mut self.backoff.unfit.get_or_insert_default().failures,
            &target,
            generation,
            FAILURE_TTL_MS,
        );
        self.avoid(target, now, millis, reason, (generation, true));
    }

    fn avoid(
        &mut self,
        target: Target,
        now: Steady,
        millis: i64,
        reason: String,
        (generation, failed): (i64, bool),
    ) {
        self.search.reserved = None;
        self.decide_now();
        let refusals = &mut self.backoff.refusals;
        if !failed {
            // Earlier refusals last a while longer, so that every site is asked once before the
            // first one is asked again.
            let least = now.plus_millis(REFUSAL_TTL_MS);
            let earlier = refusals.values_mut().filter(|known| !known.failed);
            earlier.for_each(|known| known.until = known.until.max(least));
        }
        let until = now.plus_millis(millis);
        refusals.insert(
            target,
            Refusal {
                until,
                reason,
                generation,
                failed,
            },
        );
    }

    /// Forgets the refusals of the sites that are `is_meant`, because they have more room or are
    /// back. Returns whether the application waits for a site.
    pub fn ask_again(&mut self, is_meant: &dyn Fn(&Target) -> bool) -> bool {
        let backoff = &mut self.backoff;
        backoff
            .refusals
            .retain(|target, refusal| refusal.failed || !is_meant(target));
        backoff.refused.retain(|target, _| !is_meant(target));
        let waits = self.search.waiting.is_some() && !self.search.excluded;
        if waits {
            self.decide_now();
        }
        self.tell_slots(|slot| slot.ask_again(is_meant)) || waits
    }

    /// Makes the next step decide again.
    pub(crate) fn decide_now(&mut self) {
        self.search.next_decision = Steady::default();
    }

    /// Notes a change that affects all decisions. Returns whether the application needs a new one.
    /// If the records of the sites exclude it, only a change of those does.
    pub fn reconsider(&mut self, have_records_changed: bool) -> bool {
        let is_meant = have_records_changed || !self.search.excluded;
        if is_meant {
            self.search.unchanged = 0;
            self.decide_now();
        }
        self.tell_slots(|slot| slot.reconsider(have_records_changed)) || is_meant
    }

    /// Notes that a site has changed. Returns whether the application was idle, and needs a
    /// decision.
    pub fn wake(&mut self) -> bool {
        let was_idle = std::mem::take(&mut self.search.unchanged) >= IDLE_AFTER;
        if was_idle {
            self.decide_now();
        }
        self.tell_slots(Self::wake) || was_idle
    }

    /// Whether the application has a copy at one of these nodes.
    pub fn is_at(&self, nodes: &BTreeSet<NodeId>) -> bool {
        self.copies.nodes.iter().any(|node| nodes.contains(node))
    }

    /// Forgets what speaks against these sites, because their records have changed.
    pub fn forget(&mut self, sites: &BTreeSet<String>) {
        let is_other = |target: &Target| !sites.contains(&target.site);
        self.backoff.refusals.retain(|target, _| is_other(target));
        self.backoff.refused.retain(|target, _| is_other(target));
        if let Some(unfit) = &mut self.backoff.unfit {
            unfit.failures.retain(|target, _| is_other(target));
            unfit.too_small.1.retain(is_other);
        }
        for slot in self.slots.values_mut() {
            slot.planner.forget(sites);
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::Play;
    use crate::testing::node;
    use krake_model::assignment::ReportedState;

    #[test]
    fn a_refusing_site_is_asked_again_after_a_change_or_a_backoff() {
        let mut play = Play::new(&[30.0]);
        play.refusing.insert(node(1));
        play.settle();
        play.pass(1000);
        play.settle();
        assert_eq!(play.asked.len(), 1, "it said no a second ago");
        assert!(play.memory.ask_again(&|at| at.node == node(2)));
        play.settle();
        assert_eq!(play.asked.len(), 1, "another one has more room");
        assert!(play.memory.ask_again(&|at| at.node == node(1)));
        play.settle();
        assert_eq!(play.asked.len(), 2, "it may still say no");
        // The request did not end the wait.
        assert_eq!(play.settle().millis_since(play.world.now), 1000);
        play.pass(9_999);
        play.settle();
        assert_eq!(play.asked.len(), 2);
        play.refusing.clear();
        play.pass(1);
        play.settle();
        assert_eq!(play.copies(), "site1:active");
        assert!(!play.memory.ask_again(&|_| true), "it waits for nothing");
    }

    #[test]
    fn a_site_that_keeps_saying_no_is_asked_more_and_more_rarely() {
        let mut play = Play::new(&[30.0]);
        play.refusing.insert(node(1));
        play.settle();
        let mut asked = vec![0];
        for second in 1..2_000 {
            play.pass(1000);
            play.settle();
            if play.asked.len() > asked.len() {
                asked.push(second);
            }
        }
        let waits: Vec<i64> = asked.windows(2).map(|two| two[1] - two[0]).collect();
        assert_eq!(waits, [10, 20, 40, 80, 160, 320, 600, 600]);
        // A changed spec, or a changed record of the site, may change the answer.
        play.app.generation += 1;
        play.settle();
        assert_eq!(play.asked.len(), asked.len() + 1);
        play.memory.forget(&["site2".to_owned()].into());
        play.pass(1000);
        play.settle();
        assert_eq!(play.asked.len(), asked.len() + 1);
        play.memory.forget(&["site1".to_owned()].into());
        play.pass(1000);
        play.settle();
        assert_eq!(play.asked.len(), asked.len() + 2);
    }

    #[test]
    fn sites_that_take_long_to_say_no_are_asked_once_each() {
        let mut play = Play::new(&[30.0, 40.0, 50.0, 60.0]);
        play.refusing.extend((1..=4).map(node));
        // Together they take longer than a refusal lasts.
        play.answer_time = 4_000;
        play.settle();
        assert_eq!(play.asked, ["site1", "site2", "site3", "site4"]);
        play.pass(10_000);
        play.settle();
        assert_eq!(play.asked.len(), 8);
    }

    #[test]
    fn a_busy_site_is_asked_again_and_a_reservation_is_given_up_only_after_the_search() {
        let mut play = Play::new(&[30.0, 40.0]);
        let ask = |play: &mut Play| match crate::plan(&play.app, &mut play.memory, &play.world) {
            crate::Step::Reserve(target, record) => (target, *record),
            other => panic!("{other:?}"),
        };
        let (best, _) = ask(&mut play);
        play.memory.postponed(best.clone());
        let (again, record) = ask(&mut play);
        assert_eq!(again, best);
        play.memory.reserved(again, record);
        assert_eq!(play.memory.take_granted(), []);
        play.world.sites[0].cordoned = true;
        play.settle();
        assert_eq!(play.copies(), "site2:active");
        assert!(play.memory.take_granted().contains(&best));
        assert_eq!(play.memory.take_granted(), []);
    }

    #[test]
    fn a_clock_that_is_set_back_stops_nothing() {
        let mut play = Play::new(&[30.0]);
        play.refusing.insert(node(1));
        play.settle();
        play.refusing.clear();
        play.world.clock_set_by = -3_600_000;
        play.pass(10_000);
        play.settle();
        assert_eq!(play.copies(), "site1:active");
    }

    #[test]
    fn more_room_does_not_end_the_backoff_after_a_failure() {
        let mut play = Play::new(&[30.0]);
        play.settle();
        play.report(1, ReportedState::Failed);
        play.settle();
        let refused = play.memory.backoff.refusals.clone();
        assert_eq!(refused.len(), 1);
        play.memory.ask_again(&|_| true);
        assert_eq!(play.memory.backoff.refusals, refused);
    }

    #[test]
    fn a_corrected_app_is_tried_again_where_it_failed() {
        let mut play = Play::new(&[30.0]);
        play.settle();
        play.report(1, ReportedState::Failed);
        play.settle();
        assert_eq!(play.memory.backoff.refusals.len(), 1);
        play.app.generation += 1;
        play.settle();
        assert!(play.memory.backoff.refusals.is_empty());
        play.report(1, ReportedState::Failed);
        play.settle();
        assert_eq!(play.memory.backoff.refusals.len(), 1);
        play.report(1, ReportedState::Ready);
        play.settle();
        assert!(play.memory.backoff.refusals.is_empty(), "it runs there");
    }

    #[test]
    fn a_site_where_the_app_fails_again_is_avoided_for_longer() {
        let mut play = Play::new(&[500.0, 300.0]);
        play.settle();
        play.report(2, ReportedState::Ready);
        play.world.sites[0].metrics.insert("carbon".to_owned(), 0.0);
        let mut tried = Vec::new();
        for second in 0..600 {
            play.pass(1000);
            play.settle();
            if play.copies().contains("site1:active") {
                tried.push(second);
                play.report(1, ReportedState::Failed);
                play.settle();
                play.report(1, ReportedState::Gone);
            }
        }
        let waits: Vec<i64> = tried.windows(2).map(|two| two[1] - two[0]).collect();
        assert!(tried.len() == 4, "{tried:?}");
        assert!(waits.is_sorted() && waits[2] > 3 * waits[0], "{waits:?}");
    }
}

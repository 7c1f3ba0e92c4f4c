//! An application that waits for capacity: its tickets in the queues of sites.
//!
//! A decision that finds only full sites chooses the queues. The owner renews the tickets while it
//! keeps deciding so. A site that has capacity calls, and the next decision sees it as free.

mod shown;
#[cfg(test)]
mod tests;

use krake_model::decision::{Candidate, Filter, Outcome, Rejection, Target};
use krake_model::{AppUid, DecisionRecord, NodeId, Resources, Steady};
use krake_placement::decide::{Problem, SiteState, decide};
use krake_placement::queue::{
    CALL_MS, Call, Position, Prospect, Rank, Standing, TICKET_MS, Ticket,
};
use krake_workload::jobs::runs_once;

use self::shown::Shown;
pub(crate) use self::shown::reason;
use crate::classify::classify;
use crate::world::World;
use crate::{Ask, Memory, Room, StoredApp, revisions};

/// The most queues that an application waits in. Reports tell of capacity at other sites.
const QUEUES_MAX: usize = 8;
/// How often a ticket is renewed, in milliseconds. It outlasts two lost renewals.
const RENEW_MS: i64 = TICKET_MS / 3 - 1_000;
/// The same for a lost service, and the pause after a ticket was not answered.
const SOON_MS: i64 = 2_000;
/// The pause after a queue was full, or refused the ticket.
const REFUSED_MS: i64 = 30_000;
/// The pause after a site has said that the application would never fit.
const NEVER_MS: i64 = 120_000;
/// The reason against a site that will call when it has capacity.
const QUEUED: &str = "it gives free capacity to its queue, in which the application waits";

/// What a site has last said about the ticket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// Nothing yet.
    New,
    /// It does not have the ticket, and is asked again soon.
    Missing,
    Queued(Position),
    /// It keeps capacity for the application.
    Called,
    Full,
    Refused,
    Never,
}

/// The application's ticket at one site.
#[derive(Clone, Debug)]
struct Place {
    target: Target,
    state: State,
    /// When the ticket is sent next.
    due: Steady,
    /// Whether an answer is awaited.
    is_open: bool,
    /// How often the site's node had started when it got the ticket.
    boot: u64,
    /// Why the site has refused a reservation. It has better numbers than [`QUEUED`].
    refusal: Option<String>,
}

impl Place {
    const fn position(&self) -> Option<Position> {
        match self.state {
            State::Queued(position) => Some(position),
            _ => None,
        }
    }

    /// Whether the site has the ticket, or is expected to take it.
    const fn counts(&self) -> bool {
        !matches!(self.state, State::Refused | State::Never)
    }
}

/// The tickets of an application.
#[derive(Clone, Debug)]
pub(crate) struct Waiter {
    uid: AppUid,
    generation: i64,
    needs: Resources,
    rank: Rank,
    /// What it needed at the site that it has lost.
    former: Option<Resources>,
    /// The best site comes first.
    places: Vec<Place>,
    /// The one site that may reserve capacity for it.
    reserving: Option<Target>,
    /// When the tickets are returned, unless a decision has confirmed them.
    until: Steady,
    shown: Option<Shown>,
}

impl Waiter {
    /// The sites that may have a ticket.
    pub(crate) fn sites(&self) -> impl Iterator<Item = &Target> {
        let places = self.places.iter().filter(|place| place.counts());
        places.map(|place| &place.target)
    }

    fn place(&self, target: &Target) -> Option<&Place> {
        self.places.iter().find(|place| place.target == *target)
    }

    /// Whether a site has not answered its first ticket yet.
    fn is_asking(&self) -> bool {
        self.places.iter().any(|place| place.state == State::New)
    }

    /// Gives the permission to reserve to the site where that helps soonest.
    fn choose_reserving(&mut self, now: Steady) {
        let able = self.places.iter().rev().filter_map(|place| {
            let at = place
                .position()
                .filter(|at| at.prospect >= Prospect::Later)?;
            let has_it = self.reserving.as_ref() == Some(&place.target);
            Some(((at.prospect, at.turn, has_it), &place.target))
        });
        let best = able.max_by_key(|(key, _)| *key).map(|(_, at)| at.clone());
        let is_called = self.places.iter().any(|one| one.state == State::Called);
        if best == self.reserving || self.is_asking() || is_called {
            return;
        }
        let changed = [std::mem::replace(&mut self.reserving, best.clone()), best];
        for place in &mut self.places {
            if changed.iter().flatten().any(|at| *at == place.target) {
                place.due = now;
            }
        }
    }
}

/// The reason against a site that more free capacity there would remove.
pub(crate) fn passing_refusal<'a>(memory: &'a Memory, target: &Target) -> Option<&'a str> {
    if let Some(refusal) = memory.backoff.refusals.get(target) {
        return (!refusal.failed).then_some(&refusal.reason);
    }
    let place = memory.search.queue.as_ref()?.place(target)?;
    let reason = place.refusal.as_deref().unwrap_or(QUEUED);
    place.position().map(|_| reason)
}

/// Corrects a site's report by what its queue has said.
pub(crate) fn correct(memory: &Memory, site: &mut SiteState) {
    let Some(waiter) = &memory.search.queue else {
        return;
    };
    let place = waiter.place(&site.target);
    if place.is_some_and(|place| place.state == State::Called) {
        site.free = site.free.max(&waiter.needs);
        site.room = None;
    } else if !memory.backoff.refusals.contains_key(&site.target) {
        let reason = passing_refusal(memory, &site.target);
        site.refusals.extend(reason.map(str::to_owned));
    }
}

/// Whether a site has said that the application would never fit there.
pub(crate) fn is_never(memory: &Memory, target: &Target) -> bool {
    let place = memory.search.queue.as_ref().and_then(|it| it.place(target));
    place.is_some_and(|place| place.state == State::Never)
}

/// The sites at which only capacity is missing.
fn full_sites<'a>(memory: &Memory, record: &'a DecisionRecord) -> Vec<&'a Target> {
    let is_full = |site: &&Candidate| {
        let refusal = passing_refusal(memory, &site.target);
        let passes = |one: &Rejection| {
            one.filter == Filter::Capacity
                || one.filter == Filter::Refused && Some(&*one.message) == refusal
        };
        record.previous.as_ref() != Some(&site.target) && site.rejections.iter().all(passes)
    };
    let full = record.candidates.iter().filter(is_full);
    full.map(|site| &site.target).collect()
}

/// The full sites by their scores. Empty if the application would not go there even if it fitted.
fn ranked(problem: &Problem, full: &[&Target]) -> Vec<Target> {
    let mut problem = problem.clone();
    for site in &mut problem.sites {
        if full.contains(&&site.target) {
            site.free = site.free.max(&problem.needs.resources);
            site.room = None;
            site.refusals.clear();
        }
    }
    let record = decide(&problem).record;
    let goes = matches!(record.outcome, Outcome::Placed | Outcome::Moved);
    let sites = record.candidates.into_iter().map(|site| site.target);
    sites.filter(|at| goes && full.contains(&at)).collect()
}

/// What a service that was ready needed at the site that it has lost.
fn former_size(
    app: &StoredApp,
    memory: &Memory,
    world: &dyn World,
    needs: Resources,
) -> Option<Resources> {
    let active = app.active().map(|copy| &copy.target);
    let is_lost = active.is_none_or(|at| classify(app, memory, world, at).is_lost());
    if !is_lost || runs_once(&app.needs) || memory.copies.last_ready(app).is_none() {
        return None;
    }
    let is_unchanged = revisions::has_been_ready(app, memory)
        || revisions::next_revision(app, memory, world).is_some();
    let decided = app.decision.as_ref().filter(|one| one.chosen.is_some());
    let known = memory.search.queue.as_ref().and_then(|it| it.former);
    let unchanged = is_unchanged.then_some(needs);
    unchanged.or(known).or(decided.map(|one| one.needs))
}

/// Takes, keeps or returns tickets after a decision.
pub(crate) fn follow(
    app: &StoredApp,
    memory: &mut Memory,
    world: &dyn World,
    (problem, record): (&Problem, &DecisionRecord),
) {
    let now = world.steady();
    if matches!(record.outcome, Outcome::Placed | Outcome::Moved) {
        // The chosen site may still refuse.
        return;
    }
    let has_no_site = record.candidates.iter().all(|site| site.score.is_none());
    let waits = has_no_site && record.needs.pods > 0;
    let full = waits.then(|| full_sites(memory, record));
    let Some(full) = full.filter(|full| !full.is_empty()) else {
        return memory.search.leave_queues();
    };
    let former = former_size(app, memory, world, record.needs);
    let rank = Rank {
        is_lost: former.is_some_and(|former| record.needs.fits(&former)),
        priority: app.priority,
        created: app.created,
    };
    let before = memory.search.queue.take();
    let (mut places, reserving, shown, is_same) = match before {
        Some(it) => {
            let is_same = (it.uid, it.generation, it.needs, it.rank)
                == (app.uid, app.generation, record.needs, rank);
            (it.places, it.reserving, it.shown, is_same)
        }
        None => Default::default(),
    };
    for place in places.extract_if(.., |place| !full.contains(&&place.target)) {
        memory.search.release(place.target);
    }
    for place in &mut places {
        if let Some(refusal) = memory.backoff.refusals.get(&place.target) {
            place.refusal = Some(refusal.reason.clone());
        }
        if place.state == State::Called {
            // The decision has not taken the capacity. The pause keeps this from repeating at once.
            (place.state, place.due) = (State::Refused, now.plus_millis(SOON_MS));
            memory.search.release(place.target.clone());
        } else if !is_same {
            (place.state, place.due, place.is_open) = (State::New, now, false);
        }
    }
    let wanted = QUEUES_MAX.saturating_sub(places.iter().filter(|one| one.counts()).count());
    let mut goes = true;
    if record.outcome == Outcome::Kept || wanted > 0 && places.len() < full.len() {
        let mut sites = ranked(problem, &full);
        goes = !sites.is_empty();
        sites.retain(|at| places.iter().all(|place| place.target != *at));
        places.extend(sites.into_iter().take(wanted).map(|target| Place {
            refusal: passing_refusal(memory, &target).map(str::to_owned),
            target,
            state: State::New,
            due: now,
            is_open: false,
            boot: 0,
        }));
    }
    let search = &mut memory.search;
    search.queue = Some(Box::new(Waiter {
        uid: app.uid,
        generation: app.generation,
        needs: record.needs,
        rank,
        former,
        places,
        reserving,
        until: now.plus_millis(TICKET_MS),
        shown,
    }));
    match goes {
        true => search.next_decision = search.next_decision.min(now.plus_millis(RENEW_MS)),
        false => search.leave_queues(),
    }
}

/// The tickets that are due, and when the next ones will be. `room` says what would run at a site.
/// The caller fills in the term.
pub(crate) fn due(
    app: &StoredApp,
    memory: &mut Memory,
    world: &dyn World,
    room: impl Fn(&Memory, Target, Resources) -> Room,
) -> (Vec<Ask>, Steady) {
    let (now, search) = (world.steady(), &mut memory.search);
    if (search.queue.as_ref()).is_some_and(|waiter| app.deleting || waiter.until <= now) {
        search.leave_queues();
    }
    let Some(mut waiter) = search.queue.take() else {
        return (Vec::new(), Steady::NEVER);
    };
    waiter.choose_reserving(now);
    waiter.show(&app.needs.others, now);
    let pause = match waiter.rank.is_lost {
        true => SOON_MS,
        false => RENEW_MS,
    };
    let mut asks = Vec::new();
    for place in &mut waiter.places {
        let boot = world.boot(&place.target.node);
        if place.is_open || now < place.due && boot == place.boot {
            continue;
        }
        let ticket = Box::new(Ticket {
            uid: waiter.uid,
            app: app.app.clone(),
            backend: place.target.backend.clone(),
            generation: waiter.generation,
            term: 0,
            needs: waiter.needs,
            rank: waiter.rank,
            may_reserve: waiter.reserving.as_ref() == Some(&place.target),
        });
        let target = place.target.clone();
        asks.push(match place.state {
            State::Queued(_) | State::Full => Ask::Renew(target, ticket),
            _ => Ask::Enqueue(room(memory, target, waiter.needs), ticket),
        });
        if place.state == State::Called {
            place.state = State::Missing;
        }
        (place.is_open, place.boot, place.due) = (true, boot, now.plus_millis(pause));
    }
    let closed = waiter.places.iter().filter(|place| !place.is_open);
    let next = closed.map(|it| it.due).fold(waiter.until, Steady::min);
    memory.search.queue = Some(waiter);
    (asks, next)
}

impl Memory {
    /// Notes a site's answer to a ticket. `None`: it has not answered.
    pub fn ticket_answered(
        &mut self,
        target: &Target,
        ticket: &Ticket,
        standing: Option<&Standing>,
        now: Steady,
    ) {
        for slot in self.slots.values_mut() {
            slot.planner.ticket_answered(target, ticket, standing, now);
        }
        let waiter = self.search.queue.as_mut();
        let waiter = waiter.filter(|it| (it.uid, it.generation) == (ticket.uid, ticket.generation));
        let mut places = waiter.into_iter().flat_map(|waiter| &mut waiter.places);
        let Some(place) = places.find(|place| place.target == *target) else {
            if matches!(standing, Some(Standing::Queued(_))) {
                // The ticket has arrived after its return.
                self.search.release(target.clone());
            }
            return;
        };
        place.is_open = false;
        let (state, pause) = match (standing, place.state) {
            // The call has overtaken this answer.
            (_, State::Called) => return,
            (Some(Standing::Queued(position)), _) => return place.state = State::Queued(*position),
            (Some(Standing::Unknown), _) => (State::Missing, 0),
            (None | Some(Standing::Busy), State::New) => (State::Missing, SOON_MS),
            (None | Some(Standing::Busy), state) => (state, SOON_MS),
            (Some(Standing::Full), _) => (State::Full, REFUSED_MS),
            (Some(Standing::Refused | Standing::Forbidden(_)), _) => (State::Refused, REFUSED_MS),
            (Some(Standing::Never), _) if ticket.rank.is_lost => (State::Never, REFUSED_MS),
            (Some(Standing::Never), _) => (State::Never, NEVER_MS),
        };
        let is_news = std::mem::replace(&mut place.state, state) != state;
        place.due = now.plus_millis(pause);
        if is_news && !place.counts() {
            // Another site gets the ticket.
            self.decide_now();
        }
        if state == State::Never {
            self.note_too_small(target, ticket.generation);
        }
        if let Some(Standing::Forbidden(reason)) = standing {
            self.forbid(target.clone(), ticket.generation, reason.clone(), now);
        }
    }

    /// Takes a call from the site of a node. Returns whether the owner acts on it.
    pub fn called(&mut self, node: NodeId, call: &Call, now: Steady) -> bool {
        let (uid, backend) = match call {
            Call::Granted { uid, backend } => (uid, backend),
            Call::Preempted(epoch) => {
                self.copies.preempted = Some(Box::new(*epoch));
                return true;
            }
            Call::Shed => {
                for slot in self.slots.values_mut() {
                    slot.planner.called(node, call, now);
                }
                self.copies.shed = Some(Box::new((node, now.plus_millis(CALL_MS))));
                self.decide_now();
                return true;
            }
        };
        let mut slots = self.slots.values_mut();
        if slots.any(|slot| slot.planner.called(node, call, now)) {
            return true;
        }
        let Some(waiter) = self.search.queue.as_mut().filter(|it| it.uid == *uid) else {
            return false;
        };
        let is_meant = |at: &Target| at.node == node && at.backend == *backend;
        let is_rival = |one: &Place| one.state == State::Called && !is_meant(&one.target);
        let is_served = self.search.reserved.is_some() || waiter.places.iter().any(is_rival);
        let Some(place) = waiter.places.iter_mut().find(|one| is_meant(&one.target)) else {
            return false;
        };
        if is_served {
            // The site drops the ticket. It gets it again if the other site fails.
            (place.state, place.due) = (State::Missing, now.plus_millis(SOON_MS));
            return false;
        }
        (place.state, place.due) = (State::Called, now.plus_millis(CALL_MS));
        self.ask_again(&is_meant);
        self.decide_now();
        true
    }
}

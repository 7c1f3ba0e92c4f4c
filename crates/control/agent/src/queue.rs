//! The queue of a backend: the order in which freed capacity goes to the applications that wait.
//!
//! This file keeps the tickets. `order.rs` sorts them, `round.rs` gives capacity to those that fit,
//! and `prospects.rs` says what has to end for the others. All of it is memory: owners renew their
//! tickets, and so rebuild a queue after a restart. See `docs/internals/algorithms/queues.md`.

mod order;
mod prospects;
mod round;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;

use krake_driver::Workload;
use krake_model::{AppKey, AppUid, Timestamp};
use krake_placement::queue::{Position, Prospect, Standing, TICKET_MS, Ticket, Turn};
use krake_workload::jobs::known_duration;
use krake_workload::pods::all_pods;
use krake_workload::requests::Amounts;
use serde_json::{Value, json};

use self::order::{Order, place_in_namespace};
pub use self::order::{Usage, amounts_of};
pub use self::prospects::{Beside, Resident, weigh};
pub use self::round::{Fit, Round, Step};
use crate::reservations::{Reservations, size};

/// The most tickets in a queue, and the most memory for their manifests.
const LIMIT: (usize, usize) = (1024, 64 << 20);
/// The same for one namespace.
const NAMESPACE_LIMIT: (usize, usize) = (128, 16 << 20);

/// A ticket with its manifests.
#[derive(Clone, Debug)]
pub struct Waiter {
    /// The ticket.
    pub ticket: Ticket,
    /// What the backend would run.
    pub workload: Arc<Workload>,
}

/// What the owner of an application has to be told.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum News {
    /// Capacity is reserved for its ticket.
    Granted(AppKey, AppUid),
    /// It has to give way.
    Preempted(AppKey, AppUid),
}

#[derive(Clone, Debug)]
enum State {
    Waiting,
    /// Its owner has not answered a call. It gets no capacity until the ticket is renewed.
    Unheard,
    /// It has the promise of the capacity that these Jobs use, until this time.
    Preempting(Vec<Arc<Workload>>, Timestamp),
    /// It has the promise of free capacity until this time.
    Called(Timestamp),
}

#[derive(Clone, Debug)]
struct Entry {
    waiter: Waiter,
    amounts: Amounts,
    /// Tickets of the same shape fit in the same places.
    shape: String,
    bytes: usize,
    expires: Timestamp,
    state: State,
    prospect: Prospect,
    /// When its prospect is found again, or its victims are told again.
    due: Timestamp,
    /// When it first was at the head of the queue. Shares change with each start and end, so it
    /// need not stay there.
    head_since: Option<Timestamp>,
    /// When it last was there.
    head_at: Timestamp,
    /// How many of its reservations have expired.
    expiries: u32,
    ahead: u32,
}

impl Entry {
    const fn ticket(&self) -> &Ticket {
        &self.waiter.ticket
    }

    fn namespace(&self) -> &str {
        &self.ticket().app.namespace
    }

    const fn has_promise(&self) -> bool {
        matches!(self.state, State::Preempting(..) | State::Called(_))
    }

    /// Whether a ticket of this shape has the same prospect.
    fn is_like(&self, ticket: &Ticket, shape: &str) -> bool {
        let [own, other] = [self.ticket().rank, ticket.rank].map(|it| (it.is_lost, it.priority));
        own == other && self.shape == shape
    }
}

/// A digest of all that decides where the pods of a ticket fit.
fn shape_of(Waiter { ticket, workload }: &Waiter) -> String {
    let pods = workload
        .components
        .iter()
        .flat_map(|manifest| all_pods(manifest).unwrap_or_default());
    let pods = pods.map(|pods| {
        let mut spec = pods.template["spec"].clone();
        let containers = spec.get_mut("containers").and_then(Value::as_array_mut);
        for container in containers.into_iter().flatten() {
            *container = json!([container["resources"], container["ports"]]);
        }
        json!([pods.count, spec])
    });
    let duration = known_duration(&workload.components);
    let all = json!([
        ticket.app.namespace,
        ticket.needs,
        duration,
        Vec::from_iter(pods)
    ]);
    krake_workload::digest(&all)
}

/// The queue of one backend.
#[derive(Clone, Debug, Default)]
pub struct Queue {
    entries: BTreeMap<AppUid, Entry>,
    /// The ticket for which freed capacity is kept, and until when.
    reserved: Option<(AppUid, Timestamp)>,
    /// The usage at the last round.
    usage: Usage,
    /// What was free after it.
    left: Amounts,
    news: Vec<News>,
}

impl Queue {
    /// Whether it has no ticket.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Whether a ticket has to wait. One that gets its capacity in its first round never does.
    pub fn is_backed_up(&self) -> bool {
        let mut waiting = self.entries.values().filter(|one| !one.has_promise());
        waiting.any(|one| one.head_since.is_some() || one.prospect < Prospect::Later)
    }

    /// The application for which freed capacity is kept.
    pub fn reserved_for(&self) -> Option<AppUid> {
        self.reserved.map(|(uid, _)| uid)
    }

    /// Whether an application waits for Jobs that were preempted for it.
    pub fn is_preempting(&self, uid: &AppUid) -> bool {
        let entry = self.entries.get(uid);
        entry.is_some_and(|entry| matches!(entry.state, State::Preempting(..)))
    }

    /// Whether free capacity is promised to the ticket of an application.
    pub fn is_called(&self, uid: &AppUid) -> bool {
        let entry = self.entries.get(uid);
        entry.is_some_and(|entry| matches!(entry.state, State::Called(_)))
    }

    /// Whether more of something is free than the last round has left.
    pub fn has_gained(&self, free: &Amounts) -> bool {
        let left = |name| self.left.get(name).copied().unwrap_or(0);
        free.iter().any(|(name, free)| *free > left(name))
    }

    /// The Jobs that have been preempted, and may still have pods.
    pub fn victims(&self) -> impl Iterator<Item = &Arc<Workload>> {
        self.entries.values().flat_map(|entry| match &entry.state {
            State::Preempting(victims, _) => &victims[..],
            _ => &[],
        })
    }

    /// Takes what owners have to be told.
    pub fn take_news(&mut self) -> Vec<News> {
        std::mem::take(&mut self.news)
    }

    /// Renews a ticket. [`Standing::Unknown`] asks for [`Queue::add`].
    pub fn renew(&mut self, ticket: &Ticket, now: Timestamp) -> Standing {
        let Some(entry) = self.entries.get_mut(&ticket.uid) else {
            return match self.displaced_by(ticket, 0) {
                Some(_) => Standing::Unknown,
                None => Standing::Full,
            };
        };
        let known = &mut entry.waiter.ticket;
        if ticket.term < known.term {
            return Standing::Refused;
        }
        if (ticket.generation, ticket.needs) != (known.generation, known.needs) {
            return Standing::Unknown;
        }
        if ticket.may_reserve && !known.may_reserve {
            entry.due = now;
        }
        known.clone_from(ticket);
        entry.expires = now.plus_millis(TICKET_MS);
        if matches!(entry.state, State::Unheard) {
            entry.state = State::Waiting;
        }
        self.reserved
            .take_if(|(uid, _)| *uid == ticket.uid && !ticket.may_reserve);
        self.standing(&ticket.uid, now)
    }

    /// The prospect of a new ticket, if the queue has one like it.
    pub fn prospect_of(&self, waiter: &Waiter) -> Option<Prospect> {
        let shape = shape_of(waiter);
        let mut waiting = self.entries.values().filter(|one| !one.has_promise());
        let like = waiting.find(|one| one.is_like(&waiter.ticket, &shape));
        like.map(|one| one.prospect)
    }

    /// Adds a ticket, or replaces that of an earlier spec.
    pub fn add(
        &mut self,
        waiter: Waiter,
        prospect: Prospect,
        promises: &mut Reservations,
        now: Timestamp,
    ) -> Standing {
        let (uid, components) = (waiter.ticket.uid, &waiter.workload.components);
        let standing = self.renew(&waiter.ticket, now);
        if standing != Standing::Unknown {
            return standing;
        }
        let before = self.entries.get(&uid);
        let before = before.filter(|before| before.ticket().needs == waiter.ticket.needs);
        let head_since = before.and_then(|before| before.head_since);
        self.remove(&uid, promises);
        if prospect == Prospect::Never {
            return Standing::Never;
        }
        let bytes = components.iter().map(size).sum();
        let Some(displaced) = self.displaced_by(&waiter.ticket, bytes) else {
            return Standing::Full;
        };
        for other in displaced {
            self.remove(&other, promises);
        }
        let entry = Entry {
            amounts: amounts_of(&waiter.ticket.needs, components),
            shape: shape_of(&waiter),
            bytes,
            expires: now.plus_millis(TICKET_MS),
            state: State::Waiting,
            prospect,
            due: round::next_weighing(&waiter.ticket, prospect, now),
            head_since,
            head_at: now,
            expiries: 0,
            ahead: 0,
            waiter,
        };
        self.entries.insert(uid, entry);
        self.count_ahead();
        self.standing(&uid, now)
    }

    /// Removes a ticket, with the capacity that the queue has promised to it.
    pub fn remove(&mut self, uid: &AppUid, promises: &mut Reservations) {
        if self.entries.get(uid).is_some_and(Entry::has_promise) {
            promises.release(uid);
        }
        self.served(uid);
    }

    /// Removes the ticket of an application whose owner has got a reservation.
    pub fn served(&mut self, uid: &AppUid) {
        self.entries.remove(uid);
        // A Job that has given way and returns is not preempted again for the same ticket.
        for entry in self.entries.values_mut() {
            if let State::Preempting(victims, _) = &mut entry.state {
                victims.retain(|one| one.uid != *uid);
            }
        }
        self.reserved.take_if(|(holder, _)| holder == uid);
    }

    /// Notes that the owner of a called ticket does not use the capacity.
    pub fn declined(&mut self, uid: &AppUid, promises: &mut Reservations) {
        if self.is_called(uid) {
            self.remove(uid, promises);
        }
    }

    /// Notes that the owner of a called ticket has not answered.
    pub fn unheard(&mut self, uid: &AppUid, promises: &mut Reservations) {
        if let Some(entry) = self.entries.get_mut(uid)
            && matches!(entry.state, State::Called(_))
        {
            entry.state = State::Unheard;
            promises.release(uid);
        }
    }

    fn standing(&self, uid: &AppUid, now: Timestamp) -> Standing {
        let Some(entry) = self.entries.get(uid) else {
            return Standing::Unknown;
        };
        // A ticket that has left the head must not keep its owner from reserving at another site.
        let was_head = entry.head_since.is_some() && now < entry.head_at.plus_millis(TICKET_MS);
        let is_head = was_head || entry.ticket().rank.is_lost;
        let turn = if entry.has_promise() || self.reserved_for() == Some(*uid) {
            Turn::Reserved
        } else if is_head && self.is_open_to(entry) {
            Turn::Head
        } else {
            Turn::Behind
        };
        Standing::Queued(Position {
            ahead: entry.ahead,
            prospect: entry.prospect,
            turn,
        })
    }

    /// The ticket for which freed capacity is kept.
    fn holder(&self) -> Option<&Entry> {
        self.entries.get(&self.reserved_for()?)
    }

    /// Whether no other ticket has a reservation that comes before this one.
    fn is_open_to(&self, entry: &Entry) -> bool {
        let (ticket, holder) = (entry.ticket(), self.holder().map(Entry::ticket));
        holder.is_none_or(|it| it.uid == ticket.uid || ticket.rank.is_lost && !it.rank.is_lost)
    }

    /// Notes each ticket's place in the order in which all would start.
    fn count_ahead(&mut self) {
        let (mut order, mut ahead) = (Order::of(self), 0);
        while let Some(entry) = order.pop().and_then(|uid| self.entries.get_mut(&uid)) {
            order.usage.take(entry.namespace(), &entry.amounts);
            entry.ahead = ahead;
            ahead += 1;
        }
    }

    /// The tickets that have to go for a new one. `None` if the new one is the first to go.
    ///
    /// The last ticket of a namespace goes if that is over its limit. If the whole queue is, the
    /// last ticket of the namespace goes that takes most of it.
    fn displaced_by(&self, new: &Ticket, bytes: usize) -> Option<Vec<AppUid>> {
        let mut all: BTreeMap<&str, Vec<(&Ticket, usize)>> = BTreeMap::new();
        let others = self.entries.values().filter(|one| !one.has_promise());
        for (ticket, bytes) in others
            .map(|it| (it.ticket(), it.bytes))
            .chain([(new, bytes)])
        {
            let namespace = all.entry(&ticket.app.namespace).or_default();
            namespace.push((ticket, bytes));
        }
        let load = |tickets: &[(&Ticket, usize)]| {
            (
                tickets.len(),
                tickets.iter().map(|one| one.1).sum::<usize>(),
            )
        };
        let mut displaced = Vec::new();
        loop {
            let loads = all.iter().map(|(name, tickets)| (*name, load(tickets)));
            let own = new.app.namespace.as_str();
            let (count, held) = (loads.clone()).fold((0, 0), |a, (_, b)| (a.0 + b.0, a.1 + b.1));
            let (own_count, own_held) = load(all.get(own)?);
            let namespace = if own_count > NAMESPACE_LIMIT.0 || own_held > NAMESPACE_LIMIT.1 {
                own
            } else if count > LIMIT.0 {
                loads.max_by_key(|(name, load)| (load.0, *name == own))?.0
            } else if held > LIMIT.1 {
                loads.max_by_key(|(name, load)| (load.1, *name == own))?.0
            } else {
                return Some(displaced);
            };
            let tickets = all.get_mut(namespace)?;
            let last = (0..tickets.len()).max_by_key(|at| place_in_namespace(tickets[*at].0))?;
            let (last, _) = tickets.swap_remove(last);
            if last.uid == new.uid {
                return None;
            }
            displaced.push(last.uid);
        }
    }
}

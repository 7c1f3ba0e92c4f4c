//! A round goes through a queue in its order, and gives capacity to each ticket that fits.
//!
//! Only the backend knows what fits on its machines. So a round is a series of questions: the
//! caller takes each from [`Queue::next`], and notes the answer. No other promise may be made
//! during a round.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use krake_driver::Workload;
use krake_model::{AppUid, Resources, Timestamp};
use krake_placement::exchange::Leaver;
use krake_placement::queue::{CALL_MS, Prospect, Ticket};
use krake_workload::needs::needs_of;
use krake_workload::pods::grace;
use krake_workload::requests::Amounts;

use super::order::Order;
use super::{Entry, News, Queue, State, Usage, Waiter};
use crate::reservations::Reservations;

/// How long freed capacity is kept for a ticket at most, in milliseconds. The time doubles each
/// time that it was not enough, so that Jobs of many hours cannot starve a large one.
const RESERVED_MS: i64 = 3_600_000;
/// How often that time doubles.
const DOUBLINGS_MAX: u32 = 4;
/// How long preempted Jobs have to go, beyond the grace period of their pods, in milliseconds.
const PREEMPTION_MS: i64 = 30_000;
/// The longest grace period that a preemption waits for.
const GRACE_MAX: Duration = Duration::from_secs(600);
/// The pause before the owners of preempted Jobs are told again, in milliseconds.
const RETELL_MS: i64 = 1_000;
/// The most prospects that one round finds. Each needs a copy of the backend's pods.
const WEIGHINGS_MAX: usize = 4;
/// A round finds as many again for tickets that are overdue by so many milliseconds. Those at the end
/// of a long queue would otherwise never have their turn.
const OVERDUE_MS: i64 = 10_000;

/// When the prospect of a ticket has to be found again.
pub(super) const fn next_weighing(
    ticket: &Ticket,
    prospect: Prospect,
    now: Timestamp,
) -> Timestamp {
    now.plus_millis(match prospect {
        Prospect::Preempt if ticket.may_reserve => 0,
        Prospect::Later | Prospect::Preempt if ticket.rank.is_lost => 1_000,
        Prospect::Later | Prospect::Preempt => 5_000,
        Prospect::Never | Prospect::Blocked => 30_000,
    })
}

/// A question of a round.
#[derive(Clone, Debug)]
pub enum Step {
    /// Reserve capacity for the ticket for [`CALL_MS`] if it fits, and call [`Queue::tried`].
    Try(Waiter),
    /// Find the ticket's prospect with [`super::weigh`], and call [`Queue::weighed`].
    Weigh(Waiter),
}

/// The answer to [`Step::Try`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fit {
    /// Capacity is reserved.
    Reserved,
    /// Not enough is free.
    Full,
    /// Something else is in the way. The owner learns that when it renews the ticket.
    Refused,
}

/// What a round does next with a ticket.
#[derive(Clone, Copy, Debug)]
enum Stage {
    Try,
    Weigh,
    Pass,
}

/// The progress of a round.
#[derive(Debug)]
pub struct Round {
    order: Order,
    current: Option<(AppUid, Stage)>,
    /// The shapes that have not fitted.
    full: BTreeSet<String>,
    /// Whether a ticket has been passed that waits for Jobs to end.
    has_head: bool,
    weighings: usize,
    reserve_after: Duration,
    now: Timestamp,
}

impl Round {
    /// The usage of the backend, with the capacity that the round has given away.
    pub const fn usage(&self) -> &Usage {
        &self.order.usage
    }
}

impl Queue {
    /// Drops what has expired, and begins a round. A ticket gets freed capacity reserved
    /// `reserve_after` after it has reached the head of the queue.
    pub fn begin(
        &mut self,
        usage: Usage,
        reserve_after: Duration,
        promises: &mut Reservations,
        now: Timestamp,
    ) -> Round {
        self.expire(promises, now);
        self.usage = usage;
        self.count_ahead();
        Round {
            order: Order::of(self),
            current: None,
            full: BTreeSet::new(),
            has_head: false,
            weighings: 0,
            reserve_after,
            now,
        }
    }

    /// Drops the tickets, promises and reservations whose time is over.
    pub fn expire(&mut self, promises: &mut Reservations, now: Timestamp) {
        promises.expire(now);
        let mut ended = Vec::new();
        for (uid, entry) in &mut self.entries {
            match entry.state {
                State::Called(until) if until <= now => ended.push(*uid),
                State::Called(_) => {}
                _ if entry.expires <= now => ended.push(*uid),
                State::Preempting(_, until) if until <= now => entry.state = State::Waiting,
                State::Preempting(..) | State::Waiting | State::Unheard => {}
            }
        }
        for uid in ended {
            self.remove(&uid, promises);
        }
        if let Some((uid, _)) = self.reserved.take_if(|(_, until)| *until <= now)
            && let Some(entry) = self.entries.get_mut(&uid)
        {
            entry.expiries += 1;
            entry.head_since = None;
        }
        if self.holder().is_some_and(|it| self.is_outranked(it)) {
            self.reserved = None;
        }
    }

    /// Whether a ticket's namespace has a more urgent one. It could otherwise keep capacity from
    /// that one.
    fn is_outranked(&self, entry: &Entry) -> bool {
        let rank = entry.ticket().rank;
        let outranks = |other: &Entry| {
            matches!(other.state, State::Waiting)
                && other.prospect >= Prospect::Later
                && other.ticket().rank.priority > rank.priority
                && other.namespace() == entry.namespace()
        };
        !rank.is_lost && self.entries.values().any(outranks)
    }

    /// Whether an application may have these amounts although freed capacity is kept for a ticket.
    ///
    /// It may have what that ticket cannot use, such as CPU while it waits for GPUs. If the ticket
    /// lacks nothing in sum, it waits for gaps on single machines, which any pod could fill.
    pub fn may_overtake(&self, amounts: &Amounts, free: &Amounts) -> bool {
        let Some(holder) = self.holder() else {
            return true;
        };
        let free = |name: &Arc<str>| free.get(name).copied().unwrap_or(0);
        let mut needs = holder.amounts.iter();
        let lacks_a_sum = needs.clone().any(|(name, needs)| *needs > free(name));
        let is_spare = needs.all(|(name, needs)| {
            let wanted = amounts.get(name);
            wanted.is_none_or(|wanted| needs.saturating_add(*wanted) <= free(name))
        });
        amounts.is_empty() || lacks_a_sum && is_spare
    }

    /// The next question of a round. `None` ends the round.
    pub fn next(&mut self, round: &mut Round, promises: &Reservations) -> Option<Step> {
        loop {
            let (uid, stage) = match round.current.take() {
                Some(current) => current,
                None => match round.order.pop() {
                    Some(uid) => (uid, Stage::Try),
                    None => {
                        self.left.clone_from(&round.usage().free);
                        return None;
                    }
                },
            };
            let Some(entry) = self.entries.get(&uid) else {
                continue;
            };
            let ticket = entry.ticket();
            match (stage, &entry.state) {
                (_, State::Called(_) | State::Unheard) => {}
                (Stage::Try, State::Preempting(..)) => {
                    round.current = Some((uid, Stage::Pass));
                    return Some(Step::Try(entry.waiter.clone()));
                }
                (_, State::Preempting(..)) => self.retell(&uid, round.now),
                // Its owner has got a promise in another way, and may be about to use it.
                (Stage::Try, _) if promises.term_of(&uid) >= Some(ticket.term) => {}
                (Stage::Try, _) => {
                    round.current = Some((uid, Stage::Weigh));
                    let may_have = self.is_open_to(entry)
                        || self.may_overtake(&entry.amounts, &round.usage().free);
                    if may_have && !round.full.contains(&entry.shape) {
                        return Some(Step::Try(entry.waiter.clone()));
                    }
                }
                (Stage::Weigh, _) => {
                    round.current = Some((uid, Stage::Pass));
                    let is_overdue = entry.due.plus_millis(OVERDUE_MS) <= round.now;
                    let most = WEIGHINGS_MAX << usize::from(is_overdue);
                    if entry.due <= round.now && round.weighings < most {
                        round.weighings += 1;
                        return Some(Step::Weigh(entry.waiter.clone()));
                    }
                }
                (Stage::Pass, _) => self.pass(&uid, round),
            }
        }
    }

    /// Notes the answer to [`Step::Try`].
    pub fn tried(
        &mut self,
        round: &mut Round,
        uid: &AppUid,
        fit: Fit,
        promises: &mut Reservations,
        now: Timestamp,
    ) {
        match (fit, self.entries.get_mut(uid)) {
            (Fit::Reserved, Some(entry)) => {
                if matches!(entry.state, State::Waiting) {
                    round.order.usage.take(entry.namespace(), &entry.amounts);
                }
                entry.state = State::Called(now.plus_millis(CALL_MS));
                entry.ahead = 0;
                let app = entry.ticket().app.clone();
                self.news.push(News::Granted(app, *uid));
                self.reserved.take_if(|(holder, _)| holder == uid);
            }
            // The owner has returned the ticket meanwhile.
            (Fit::Reserved, None) => promises.release(uid),
            (Fit::Full, Some(entry)) => drop(round.full.insert(entry.shape.clone())),
            (Fit::Full | Fit::Refused, _) => self.remove(uid, promises),
        }
    }

    /// Notes the answer to [`Step::Weigh`], and preempts the victims if the owner allows that.
    pub fn weighed(
        &mut self,
        uid: &AppUid,
        (prospect, victims): (Prospect, Vec<Arc<Workload>>),
        promises: &mut Reservations,
        now: Timestamp,
    ) {
        let Some(entry) = self.entries.get(uid) else {
            return;
        };
        let (Waiter { ticket, workload }, shape) = (entry.waiter.clone(), entry.shape.clone());
        for other in self.entries.values_mut() {
            if !other.has_promise() && other.is_like(&ticket, &shape) {
                other.prospect = prospect;
                other.due = next_weighing(other.ticket(), prospect, now);
            }
        }
        if self
            .holder()
            .is_some_and(|it| it.prospect < Prospect::Later)
        {
            self.reserved = None;
        }
        if prospect == Prospect::Never {
            return self.remove(uid, promises);
        }
        // Capacity that is kept for another namespace must not make up for too few victims.
        let freed = victims
            .iter()
            .filter_map(|one| needs_of(&one.components).ok());
        let freed = freed.fold(Resources::ZERO, |sum, one| {
            sum.saturating_add(&one.resources)
        });
        let is_kept = self
            .holder()
            .is_some_and(|it| it.namespace() != ticket.app.namespace);
        let overtakes = is_kept && !ticket.rank.is_lost && !ticket.needs.fits(&freed);
        if victims.is_empty() || !ticket.may_reserve || overtakes {
            return;
        }
        let graces = victims.iter().map(|one| grace(&one.components));
        let grace = graces.max().unwrap_or_default().min(GRACE_MAX);
        let until = now.plus_millis(PREEMPTION_MS + grace.as_millis() as i64);
        let leavers = victims.iter().map(|one| Leaver {
            app: one.app.clone(),
            uid: one.uid,
            weight: 0.0,
        });
        let waits = promises.wait(
            workload,
            ticket.term,
            ticket.needs,
            leavers.collect(),
            until,
        );
        let Some(entry) = self.entries.get_mut(uid) else {
            return;
        };
        if waits.is_ok() {
            entry.state = State::Preempting(victims, until);
            self.reserved.take_if(|(holder, _)| holder == uid);
        } else {
            entry.due = now.plus_millis(RETELL_MS);
        }
    }

    /// Tells the owners of a ticket's victims, unless they have just been told.
    fn retell(&mut self, uid: &AppUid, now: Timestamp) {
        if let Some(entry) = self.entries.get_mut(uid).filter(|entry| entry.due <= now)
            && let State::Preempting(victims, _) = &entry.state
        {
            let victims = victims.iter();
            (self.news).extend(victims.map(|one| News::Preempted(one.app.clone(), one.uid)));
            entry.due = now.plus_millis(RETELL_MS);
        }
    }

    /// Passes a ticket that does not fit, and reserves freed capacity for it if its time has come.
    fn pass(&mut self, uid: &AppUid, round: &mut Round) {
        let (now, delay) = (round.now, round.reserve_after.as_millis());
        let entry = self.entries.get_mut(uid);
        let Some(entry) = entry.filter(|entry| entry.prospect >= Prospect::Later) else {
            return;
        };
        let is_head = !std::mem::replace(&mut round.has_head, true);
        let Ticket {
            rank, may_reserve, ..
        } = *entry.ticket();
        if !is_head && !rank.is_lost {
            return;
        }
        entry.head_at = now;
        let since = *entry.head_since.get_or_insert(now);
        let is_due =
            u128::from(now.millis_since(since)) >= delay || rank.is_lost && entry.expiries == 0;
        let until = now.plus_millis(RESERVED_MS << entry.expiries.min(DOUBLINGS_MAX));
        let is_new = self.reserved_for() != Some(*uid);
        if may_reserve && is_due && is_new && self.is_open_to(&self.entries[uid]) {
            self.reserved = Some((*uid, until));
        }
    }
}

//! One application's part in exchanges, as its owner sees it.
//!
//! [`Trade`] is a state machine without IO and without a clock: what happened goes in, and
//! [`Trade::drain`] returns what to do about it. Nodes run it for every application that they own,
//! and so does the simulation in `tests/federation`.
//!
//! All of it is memory. If it is lost, promises of room end by themselves, and a new owner begins
//! again.

mod messages;
mod record;
mod round;
mod search;

use std::collections::BTreeMap;
use std::time::Duration;

use krake_model::application::AppKey;
use krake_model::decision::Target;
use krake_model::ids::AppUid;
use krake_model::time::Timestamp;

use crate::appraisal::{Appraisal, appraise};
use crate::decide::{Problem, SiteState};
use crate::exchange::{
    Bid, Exchange, Leaver, NEWS, REACH, Stake, Verdict, bids, refuges, stake, weight,
};
use crate::pace::{Limit, Pace};
use crate::swap::{self, Swaps};

pub use self::messages::{Action, Answer, Destination, Leg, Newcomer, Origin, Terms};
pub use self::record::exchanged;
use self::round::Round;
use self::search::{Place, Search, cost_of, swap_bids};

/// How long an owner waits for the answer of a site, or of another owner with a reach of 0.
const ANSWER_MS: i64 = 6_000;
/// How long an application keeps another place for a newcomer that wants its own.
const OFFER_MS: i64 = 20_000;
/// How long a newcomer waits for those that leave. Their new copies have to start first.
const LEAVE_MS: i64 = 180_000;
/// How long an application waits at a stopover. Its own new copy has to start, then the newcomer's.
const STOPOVER_MS: i64 = 2 * LEAVE_MS;
/// How long the owner has to assign an application to a site that has promised room.
const READY_MS: i64 = 20_000;
/// How often a newcomer asks whether the others have left.
const AGAIN_MS: u64 = 1_000;
/// How long a site may say that there is no room after the others have left. Pods that are about to
/// start may only seem to take it.
const GRACE_MS: u64 = 15_000;
/// How long a site is not asked again that had no room for an application that should leave its
/// own.
const REFUSED_MS: i64 = 10_000;
/// After each bid that fails, the pause doubles, up to this many times the first one.
const PAUSES_MAX: i64 = 2;
/// The same while only a swap could pay. No price promises that, so more of these bids fail.
const SWAP_PAUSES_MAX: i64 = 4;
/// By how much the least step of an application rises with each of its recent moves. So exchanges
/// that gain little end soon.
const RISE: f64 = 0.005;
/// How long a move counts for that.
const RISEN_FOR: Duration = Duration::from_secs(3600);
/// How often an application may move of its own accord, or for others.
pub const APP_LIMIT: Limit = Limit {
    most: 8,
    within: Duration::from_secs(600),
};

/// A newcomer's wait for others to leave.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Wait {
    /// When it last asked.
    asked: Timestamp,
    /// Since when the site says that there is no room, although they have left.
    refused: Option<Timestamp>,
}

/// What an owner is doing with an application.
#[derive(Clone, Debug, Default, PartialEq)]
enum Task {
    /// Nothing.
    #[default]
    Idle,
    /// It waits for the answer of a site.
    Asking(Search, Place),
    /// It waits for the owners of the copies that shall leave.
    Negotiating(Search, Place, Exchange, Vec<Leaver>),
    /// It has found another place for the application, because a newcomer wants its own.
    Offered(AppKey, Destination),
    /// It waits until others have left.
    Awaiting(Destination, Wait),
    /// The application can move now.
    Ready(Destination),
}

/// The part of an application in exchanges. See the [module](self).
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Trade {
    task: Task,
    /// When the task ends at the latest.
    until: Timestamp,
    /// Since when a full site is better than the application's own.
    gains_since: Option<Timestamp>,
    /// Whether the last look found an exchange to bid for.
    is_bidding: bool,
    /// It does not bid before this time.
    next_bid: Timestamp,
    /// What the last bid promised.
    surplus: f64,
    /// How long it pauses after the next bid that fails, in milliseconds. 0 stands for the first
    /// pause.
    pause: i64,
    /// The time in which it bids for small gains.
    round: Option<Round>,
    /// Where an exchange has moved it last.
    left: Option<Destination>,
    /// When it stops waiting at a stopover.
    stopover_until: Timestamp,
    /// Its moves.
    pace: Pace,
    /// Sites that had no room, and until when they are not asked.
    refused: BTreeMap<Target, Timestamp>,
    /// What the owner has to do.
    actions: Vec<Action>,
}

impl Trade {
    /// Whether nothing is going on.
    pub fn is_idle(&self) -> bool {
        self.task == Task::Idle
    }

    /// Whether the application waits for the time of its next bid.
    pub const fn is_bidding(&self) -> bool {
        self.is_bidding
    }

    /// Where the application goes, or would go.
    pub fn destination(&self) -> Option<&Destination> {
        match &self.task {
            Task::Offered(_, destination)
            | Task::Awaiting(destination, _)
            | Task::Ready(destination) => Some(destination),
            Task::Idle | Task::Asking(..) | Task::Negotiating(..) => None,
        }
    }

    /// The site to which the application can move now.
    pub fn ready(&self) -> Option<&Destination> {
        self.destination()
            .filter(|_| matches!(self.task, Task::Ready(_)))
    }

    /// Returns what to do, and forgets it.
    pub fn drain(&mut self) -> Vec<Action> {
        std::mem::take(&mut self.actions)
    }

    /// Whether the application may move of its own accord, or for others.
    pub fn may_move(&self, now: Timestamp) -> bool {
        self.pace.allows(APP_LIMIT, now)
    }

    /// Whether it may make both moves of a swap.
    fn may_swap(&self, now: Timestamp) -> bool {
        self.pace.count(APP_LIMIT.within, now) + 2 <= APP_LIMIT.most
    }

    /// Notes such a move. It ends the trade, unless it leads to a stopover.
    pub fn moved(&mut self, now: Timestamp) {
        self.pace.note(APP_LIMIT, now);
        self.left = self.destination().cloned();
        // Its own moves do not give it more time.
        let round = self.round;
        self.placed();
        self.round = round;
        if let Some(Destination {
            leg: Some(Leg::Stopover(origin)),
            newcomer,
            ..
        }) = self.left.clone()
        {
            self.stopover_until = now.plus_millis(STOPOVER_MS);
            let onward = Destination {
                site: origin.site,
                cost: 0.0,
                newcomer,
                leavers: vec![origin.leaver],
                leg: Some(Leg::Onward),
            };
            self.go(onward, now);
        }
    }

    /// The application was assigned to a site, so the trade has ended.
    pub fn placed(&mut self) {
        self.task = Task::Idle;
        self.gains_since = None;
        self.is_bidding = false;
        self.round = None;
        self.pause = 0;
        self.refused.clear();
    }

    /// Leaves out the sites that have lately had no room for the application. Their reports may
    /// still show some.
    fn without_refusing<'a>(&self, all: &[Appraisal<'a>], now: Timestamp) -> Vec<Appraisal<'a>> {
        let has_refused = |one: &Appraisal<'_>| {
            let until = self.refused.get(&one.site.target);
            until.is_some_and(|until| now < *until && *until <= now.plus_millis(REFUSED_MS))
        };
        all.iter()
            .copied()
            .filter(|one| !has_refused(one))
            .collect()
    }

    fn set(&mut self, task: Task, until: Timestamp) {
        self.task = task;
        self.until = until;
    }

    /// Looks for an exchange that would help an application that stays where it is, or that runs
    /// nowhere. Returns what the application's site must know of it.
    pub fn look(&mut self, problem: &Problem) -> Option<Stake> {
        if !self.is_idle() {
            return None;
        }
        let appraised = appraise(problem);
        let may_move = self.may_move(problem.now);
        let told = problem.current.as_ref().map(|_| {
            let refuges = self.without_refusing(&appraised, problem.now);
            let mut stake = stake(problem, &refuges, |site| cost_of(problem, site, 0));
            if !may_move {
                stake.losses = [None; REACH];
            }
            if !self.may_swap(problem.now) {
                stake.swaps = Swaps::NONE;
            }
            stake
        });
        self.is_bidding = false;
        if may_move {
            self.bid(problem, &appraised);
        }
        told
    }

    fn bid(&mut self, problem: &Problem, appraised: &[Appraisal<'_>]) {
        let now = problem.now;
        let weight = weight(&problem.needs.resources);
        let rise = RISE * weight * self.pace.count(RISEN_FOR, now) as f64;
        let wanted = bids(problem, appraised, |_, _| Some(0.0));
        let mut bids = bids(problem, appraised, |site, reach| {
            Some(cost_of(problem, site, reach)? + rise)
        });
        let surplus = bids.first().map_or(0.0, |bid| bid.budget - bid.cost);
        let round = Round::after(
            self.round,
            appraised,
            surplus / weight,
            &problem.policy,
            now,
        );
        self.round = Some(round);
        // The search for a first place, or for the way home, does not end.
        let is_needed = problem.current.is_none() || bids.first().is_some_and(Bid::leads_home);
        let may_bid = is_needed || round.is_open(surplus / weight, &problem.policy, now);
        let mut swaps = swap_bids(problem, appraised, rise);
        // Prices change with every promise of room. Only the site has to stay the better one.
        let since = self.gains_since.filter(|since| *since <= now);
        self.gains_since = (!wanted.is_empty()).then(|| since.unwrap_or(now));
        self.is_bidding = may_bid && !(bids.is_empty() && swaps.is_empty());
        let margin = match is_needed {
            true => 0.0,
            false => weight * round.margin(&problem.policy, now),
        };
        let pays = |bid: &Bid<'_>| bid.budget - bid.cost > margin;
        bids.retain(pays);
        let pauses = bids.first().map_or(SWAP_PAUSES_MAX, |_| PAUSES_MAX);
        let is_new = |swap: &Bid<'_>| bids.iter().all(|bid| bid.site.target != swap.site.target);
        swaps.retain(|swap| pays(swap) && is_new(swap));
        bids.extend(swaps);
        let Some(since) = self.gains_since.filter(|_| may_bid && !bids.is_empty()) else {
            return;
        };
        let first = problem.policy.reschedule_interval.as_millis() as i64;
        let longest = first.saturating_mul(pauses);
        let hold = problem.policy.hold_for.as_millis() as u64;
        if (surplus - self.surplus).abs() > NEWS * weight {
            // Something has changed since the last bid.
            self.pause = 0;
            self.next_bid = self.next_bid.min(now.plus_millis(first));
        }
        self.surplus = surplus;
        let has_lasted = problem.current.is_none() || now.millis_since(since) >= hold;
        let is_due = now >= self.next_bid || self.next_bid > now.plus_millis(longest);
        if !has_lasted || !is_due {
            return;
        }
        let pause = self.pause.clamp(first, longest);
        self.next_bid = now.plus_millis(pause);
        self.pause = pause.saturating_mul(2);
        self.ask(Search::bidding(problem, &bids, rise + margin), now);
    }

    /// A newcomer wants the application's place. Returns `false` if the owner is busy with another
    /// exchange. Otherwise [`Action::Offer`] has the answer.
    pub fn displace(&mut self, newcomer: Newcomer, problem: &Problem) -> bool {
        if !self.is_idle() {
            return false;
        }
        self.left = None;
        let now = problem.now;
        let cost = |site: &SiteState| cost_of(problem, site, 0).filter(|_| newcomer.reach > 0);
        let appraised = appraise(problem);
        let refuges = match self.may_move(now) {
            true => refuges(problem, &self.without_refusing(&appraised, now), cost),
            false => Vec::new(),
        };
        let origin = newcomer.origin.as_ref().filter(|_| self.may_swap(now));
        let swap = origin.and_then(|origin| {
            let mut losses = swap::losses(problem, &appraised);
            losses.find_map(|(loss, site)| (*site == origin.site).then_some(loss))
        });
        self.ask(Search::leaving(newcomer, &refuges, swap), now);
        true
    }

    /// Asks the next site of a search for room.
    fn ask(&mut self, mut search: Search, now: Timestamp) {
        if let Some(site) = search.let_go() {
            self.release(site, Vec::new());
        }
        let Some((place, terms)) = search.advance() else {
            self.task = Task::Idle;
            if search.newcomer.is_some() {
                self.actions.push(Action::Offer(None));
            }
            return;
        };
        let site = place.site.clone();
        self.actions.push(Action::Ask { site, terms });
        self.set(Task::Asking(search, place), now.plus_millis(ANSWER_MS));
    }

    fn release(&mut self, site: Target, stuck: Vec<AppUid>) {
        self.actions.push(Action::Release { site, stuck });
    }

    /// A site has answered.
    pub fn answered(&mut self, site: &Target, answer: Answer, now: Timestamp) {
        let is_ours = match &self.task {
            Task::Asking(_, place) => place.site == *site,
            Task::Awaiting(destination, _) => destination.site == *site,
            _ => false,
        };
        if !is_ours {
            return;
        }
        match (std::mem::take(&mut self.task), answer) {
            (Task::Asking(search, mut place), Answer::Reserved) => {
                // Room that is free already needs no stopover.
                place.leg.take_if(|leg| *leg == Leg::Onward);
                self.secured(search, place, 0.0, Vec::new(), now);
            }
            (Task::Asking(mut search, place), Answer::IfTheseLeave(_))
                if place.leg == Some(Leg::Onward) =>
            {
                search.stop_over(&place);
                self.ask(search, now);
            }
            (Task::Asking(search, place), Answer::IfTheseLeave(leavers))
                if place.budget.is_some() =>
            {
                self.negotiate(search, place, leavers, now);
            }
            (Task::Asking(search, place), answer) => {
                match answer {
                    Answer::Refused if search.newcomer.is_some() => {
                        self.refused.retain(|_, until| now < *until);
                        self.refused.insert(place.site, now.plus_millis(REFUSED_MS));
                    }
                    Answer::Later => self.pause = 0,
                    _ => {}
                }
                self.ask(search, now);
            }
            (Task::Awaiting(destination, _), Answer::Reserved) => {
                self.set(Task::Ready(destination), now.plus_millis(READY_MS));
            }
            (Task::Awaiting(destination, mut wait), Answer::Refused) => {
                let since = *wait.refused.get_or_insert(now);
                let task = Task::Awaiting(destination, wait);
                if now.millis_since(since) >= GRACE_MS {
                    self.call_off(task, now);
                } else {
                    self.task = task;
                }
            }
            (Task::Awaiting(destination, mut wait), _) => {
                wait.refused = None;
                self.task = Task::Awaiting(destination, wait);
            }
            (task, _) => self.task = task,
        }
    }

    /// Asks the owners of the copies that would have to leave.
    fn negotiate(&mut self, search: Search, place: Place, leavers: Vec<Leaver>, now: Timestamp) {
        let exchange = Exchange::new(place.budget.unwrap_or_default(), &leavers);
        for leaver in &leavers {
            self.actions.push(Action::Displace {
                leaver: leaver.clone(),
                site: place.site.clone(),
                budget: exchange.left(),
                reach: place.reach,
                origin: search.origin.clone(),
            });
        }
        let until = now.plus_millis(ANSWER_MS * (2 * i64::from(place.reach) + 1));
        self.set(Task::Negotiating(search, place, exchange, leavers), until);
    }

    /// The owner of a copy says what it costs if the copy leaves, or that it cannot leave.
    pub fn heard(&mut self, leaver: &AppUid, cost: Option<f64>, now: Timestamp) {
        let Task::Negotiating(_, _, exchange, _) = &mut self.task else {
            return;
        };
        let verdict = exchange.answer(leaver, cost);
        match (verdict, std::mem::take(&mut self.task)) {
            (Verdict::Agreed, Task::Negotiating(search, place, exchange, leavers)) => {
                self.secured(search, place, exchange.spent(), leavers, now);
            }
            (Verdict::CalledOff, task) => self.call_off(task, now),
            (_, task) => self.task = task,
        }
    }

    /// The application has a place, perhaps one that others have to leave first.
    fn secured(
        &mut self,
        search: Search,
        place: Place,
        spent: f64,
        leavers: Vec<Leaver>,
        now: Timestamp,
    ) {
        let destination = Destination {
            site: place.site,
            cost: spent,
            newcomer: search.newcomer.map(|newcomer| newcomer.app),
            leavers,
            leg: place.leg,
        };
        let Some(newcomer) = destination.newcomer.clone() else {
            // Those that wait for its place ask about this move, not about the last one.
            self.left = None;
            return self.go(destination, now);
        };
        // What the application gains at its new site pays for those that leave for it there.
        self.actions.push(Action::Offer(Some(place.loss + spent)));
        let until = now.plus_millis(OFFER_MS);
        self.set(Task::Offered(newcomer, destination), until);
    }

    /// Moves the application as soon as others have left its place.
    fn go(&mut self, destination: Destination, now: Timestamp) {
        if destination.leavers.is_empty() {
            return self.set(Task::Ready(destination), now.plus_millis(READY_MS));
        }
        self.ask_again(&destination);
        let wait = Wait {
            asked: now,
            refused: None,
        };
        let until = match destination.leg {
            Some(Leg::Onward) => self.stopover_until,
            _ => now.plus_millis(LEAVE_MS),
        };
        self.set(Task::Awaiting(destination, wait), until);
    }

    /// Tells the others to leave, and asks the site whether they have. Messages may get lost.
    fn ask_again(&mut self, destination: &Destination) {
        let leavers = destination.leavers.iter().cloned();
        self.actions.extend(leavers.map(Action::Leave));
        self.actions.push(Action::Ask {
            site: destination.site.clone(),
            terms: Terms {
                is_agreed: true,
                is_voluntary: true,
                ..Terms::default()
            },
        });
    }

    /// The newcomer's owner says that the exchange is agreed.
    pub fn leave(&mut self, newcomer: &AppKey, now: Timestamp) {
        match std::mem::take(&mut self.task) {
            Task::Offered(by, destination) if by == *newcomer => self.go(destination, now),
            task => self.task = task,
        }
    }

    /// Whether the application is on its way, or has left, so that another one gets its place. One
    /// that began the exchange leaves for whichever takes its place in a swap.
    pub fn leaves_for(&self, other: &AppKey) -> bool {
        let mut moves = self.destination().into_iter().chain(&self.left);
        moves.any(|to| to.newcomer.as_ref().is_none_or(|by| by == other))
    }

    /// The owner of a copy that was to leave says that it stays after all. The promise of its room
    /// would only keep others out.
    pub fn let_down(&mut self, leaver: &AppUid) {
        let Task::Awaiting(destination, _) = &self.task else {
            return;
        };
        if destination.leavers.iter().any(|one| one.uid == *leaver) {
            self.release(destination.site.clone(), vec![*leaver]);
            self.task = Task::Idle;
        }
    }

    /// The newcomer's owner says that there is no exchange.
    pub fn stay(&mut self, newcomer: &AppKey, now: Timestamp) {
        match std::mem::take(&mut self.task) {
            task @ Task::Offered(..) if matches!(&task, Task::Offered(by, _) if by == newcomer) => {
                self.call_off(task, now);
            }
            task => self.task = task,
        }
    }

    /// Time has passed. While the trade is not idle, this is called about once a second.
    pub fn tick(&mut self, now: Timestamp) {
        // A clock that was set back ends the task, too.
        let is_over = |until: Timestamp| now >= until || until > now.plus_millis(STOPOVER_MS);
        let (is_over, may_stop_over) = (is_over(self.until), !is_over(self.stopover_until));
        match std::mem::take(&mut self.task) {
            Task::Idle => {}
            // The place is free, but the move to the stopover has not ended yet.
            Task::Ready(to) if is_over && may_stop_over && to.leg == Some(Leg::Onward) => {
                self.go(to, now);
            }
            task if is_over => self.call_off(task, now),
            Task::Awaiting(destination, mut wait) if now.millis_since(wait.asked) >= AGAIN_MS => {
                self.ask_again(&destination);
                wait.asked = now;
                self.task = Task::Awaiting(destination, wait);
            }
            task => self.task = task,
        }
    }

    /// Ends the trade, because the application has to go elsewhere, or is deleted.
    pub fn abort(&mut self, now: Timestamp) {
        let mut task = std::mem::take(&mut self.task);
        if let Task::Asking(search, _) | Task::Negotiating(search, ..) = &mut task {
            search.end();
        }
        self.call_off(task, now);
    }

    /// Gives up a place, and tries the next one.
    fn call_off(&mut self, task: Task, now: Timestamp) {
        self.task = Task::Idle;
        match task {
            Task::Idle => {}
            Task::Asking(search, place) => {
                self.release(place.site, Vec::new());
                self.ask(search, now);
            }
            Task::Negotiating(search, place, exchange, leavers) => {
                self.actions.extend(leavers.into_iter().map(Action::Stay));
                self.release(place.site, exchange.stuck().to_vec());
                self.ask(search, now);
            }
            Task::Offered(_, destination) => {
                let leavers = destination.leavers.iter().cloned();
                self.actions.extend(leavers.map(Action::Stay));
                self.give_up(destination);
            }
            // The others have left.
            Task::Awaiting(destination, _) | Task::Ready(destination) => self.give_up(destination),
        }
    }

    /// Gives back the room at a destination, and with a stopover the place of the swap.
    fn give_up(&mut self, destination: Destination) {
        self.release(destination.site, Vec::new());
        if let Some(Leg::Stopover(origin)) = destination.leg {
            self.release(origin.site, Vec::new());
        }
    }
}

#[cfg(test)]
mod tests;

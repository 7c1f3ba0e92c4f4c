//! One application's part in exchanges, as its owner sees it.
//!
//! [`Trade`] is a state machine without IO and without a clock: what happened goes in, and
//! [`Trade::drain`] returns what to do about it. Nodes run it for every application that they own,
//! and so does the simulation in `tests/federation`.
//!
//! All of it is memory. If it is lost, promises of room end by themselves, and a new owner begins
//! again.

mod record;
mod round;

use std::collections::BTreeMap;
use std::time::Duration;

use krake_model::application::AppKey;
use krake_model::decision::Target;
use krake_model::ids::AppUid;
use krake_model::time::Timestamp;
use serde::{Deserialize, Serialize};

use crate::appraisal::{Appraisal, appraise};
use crate::decide::{Problem, SiteState};
use crate::exchange::{
    Bid, Exchange, Leaver, REACH, STEP, Stake, Verdict, bids, cost, refuges, stake, weight,
};
use crate::pace::{Limit, Pace};

pub use self::record::exchanged;
use self::round::Round;

/// How long an owner waits for the answer of a site, or of another owner with a reach of 0.
const ANSWER_MS: i64 = 6_000;
/// How long an application keeps another place for a newcomer that wants its own.
const OFFER_MS: i64 = 20_000;
/// How long a newcomer waits for those that leave. Their new copies have to start first.
const LEAVE_MS: i64 = 180_000;
/// How long the owner has to assign an application to a site that has promised room.
const READY_MS: i64 = 20_000;
/// How often a newcomer asks whether the others have left.
const AGAIN_MS: u64 = 1_000;
/// How long a site may say that there is no room after the others have left. Pods that are about to
/// start may only seem to take it.
const GRACE_MS: u64 = 15_000;
/// How many places an owner tries for an application before it gives up for a while.
const PLACES_MAX: usize = 4;
/// How long a site is not asked again that had no room for an application that should leave its
/// own.
const REFUSED_MS: i64 = 10_000;
/// After each bid that fails, the pause doubles, up to this many times the first one.
const PAUSES_MAX: i64 = 2;
/// By how much the least step of an application rises with each of its recent moves. So exchanges
/// that gain little end soon.
const RISE: f64 = 0.01;
/// How long a move counts for that.
const RISEN_FOR: Duration = Duration::from_secs(3600);
/// How often an application may move of its own accord, or for others.
pub const APP_LIMIT: Limit = Limit {
    most: 4,
    within: Duration::from_secs(600),
};

/// What an owner asks a site for, besides room for an application.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Terms {
    /// What the copies may lose that leave for it. `None` if no copy shall leave.
    pub budget: Option<f64>,
    /// Whether others may leave for those that leave (1) or not (0).
    pub reach: u8,
    /// The copies in the way are leaving.
    pub is_agreed: bool,
    /// The application could stay where it is.
    pub is_voluntary: bool,
}

/// A site's answer to an owner that asks for room.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Answer {
    /// The site keeps the room for a while.
    Reserved,
    /// The site keeps the room for a while, but these copies are still in it.
    IfTheseLeave(Vec<Leaver>),
    /// There is no room.
    Refused,
    /// Too many applications have come lately.
    Later,
}

/// An application that wants the place of another one.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Newcomer {
    /// Its namespace and name.
    pub app: AppKey,
    /// What others may lose for it.
    pub budget: f64,
    /// Whether others may leave for those that leave (1) or not (0).
    pub reach: u8,
}

/// What an owner has to do for a trade.
#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    /// Ask a site for room. The answer goes to [`Trade::answered`].
    Ask {
        /// The site.
        site: Target,
        /// What is asked for.
        terms: Terms,
    },
    /// Ask the owner of a copy what it costs if the copy leaves. The answer goes to
    /// [`Trade::heard`].
    Displace {
        /// The copy.
        leaver: Leaver,
        /// Where it runs.
        site: Target,
        /// What it may cost.
        budget: f64,
        /// Whether others may leave for it.
        reach: u8,
    },
    /// Answer the owner of a newcomer what it costs if this application leaves its place. `None` if
    /// it cannot leave.
    Offer(Option<f64>),
    /// Tell the owner of a copy to leave. If it does not, [`Trade::let_down`] follows.
    Leave(Leaver),
    /// Tell the owner of a copy that it need not leave.
    Stay(Leaver),
    /// Give a site its promise back. It should not choose the copies that are `stuck` again soon.
    Release {
        /// The site.
        site: Target,
        /// The copies that could not leave.
        stuck: Vec<AppUid>,
    },
}

/// A site that has room for an application, or will have some when others have left.
#[derive(Clone, Debug, PartialEq)]
pub struct Destination {
    /// The site.
    pub site: Target,
    /// What the total score loses through the copies that leave it.
    pub cost: f64,
    /// The application that wanted the place where this one ran.
    pub newcomer: Option<AppKey>,
    /// The applications that leave it.
    pub leavers: Vec<Leaver>,
}

/// A place that an owner tries for an application.
#[derive(Clone, Debug, PartialEq)]
struct Place {
    site: Target,
    /// What the total score loses through the application itself.
    loss: f64,
    /// What others may lose. `None` if no other shall leave.
    budget: Option<f64>,
    reach: u8,
}

/// An owner's search for room.
#[derive(Clone, Debug, PartialEq)]
struct Search {
    /// What it tries now.
    place: Place,
    /// What it tries next.
    others: Vec<Place>,
    /// Who wants the application's own place.
    newcomer: Option<Newcomer>,
    is_voluntary: bool,
}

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
    Asking(Search),
    /// It waits for the owners of the copies that shall leave.
    Negotiating(Search, Exchange, Vec<Leaver>),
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
    /// The newcomer for which it has made its last move.
    left_for: Option<AppKey>,
    /// Its moves.
    pace: Pace,
    /// Sites that had no room, and until when they are not asked.
    refused: BTreeMap<Target, Timestamp>,
    /// What the owner has to do.
    actions: Vec<Action>,
}

/// What it takes an application to get into a full site.
fn cost_of(problem: &Problem, site: &SiteState, reach: usize) -> Option<f64> {
    cost(&site.prices, &problem.needs.resources, reach)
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
            Task::Idle | Task::Asking(_) | Task::Negotiating(..) => None,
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

    /// Notes such a move. It ends the trade.
    pub fn moved(&mut self, now: Timestamp) {
        self.pace.note(APP_LIMIT, now);
        self.left_for = self.destination().and_then(|to| to.newcomer.clone());
        // Its own moves do not give it more time.
        let round = self.round;
        self.placed();
        self.round = round;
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
        let bids = bids(problem, appraised, |site, reach| {
            Some(cost_of(problem, site, reach)? + rise)
        });
        let surplus = bids.first().map(|bid| bid.budget - bid.cost);
        let gain = surplus.unwrap_or_default() / weight;
        let round = Round::after(self.round, appraised, gain, &problem.policy, now);
        self.round = Some(round);
        // The search for a first place, or for the way home, does not end.
        let is_needed = problem.current.is_none() || bids.first().is_some_and(Bid::leads_home);
        let may_bid = is_needed || round.is_open(&problem.policy, now);
        // Prices change with every promise of room. Only the site has to stay the better one.
        let since = self.gains_since.filter(|since| *since <= now);
        self.gains_since = (!wanted.is_empty()).then(|| since.unwrap_or(now));
        self.is_bidding = may_bid && surplus.is_some();
        let Some((surplus, since)) = surplus.zip(self.gains_since).filter(|_| may_bid) else {
            return;
        };
        let first = problem.policy.reschedule_interval.as_millis() as i64;
        let longest = first.saturating_mul(PAUSES_MAX);
        let hold = problem.policy.hold_for.as_millis() as u64;
        if (surplus - self.surplus).abs() > STEP * weight {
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
        let place = |bid: &Bid<'_>| Place {
            site: bid.site.target.clone(),
            loss: 0.0,
            budget: Some(bid.budget - rise),
            reach: bid.reach as u8,
        };
        let places = bids.iter().take(PLACES_MAX).map(place).collect();
        self.ask(places, None, problem.current.is_some(), now);
    }

    /// A newcomer wants the application's place. Returns `false` if the owner is busy with another
    /// exchange. Otherwise [`Action::Offer`] has the answer.
    pub fn displace(&mut self, newcomer: Newcomer, problem: &Problem) -> bool {
        if !self.is_idle() {
            return false;
        }
        self.left_for = None;
        let now = problem.now;
        let may_move = self.may_move(now);
        let cost = |site: &SiteState| cost_of(problem, site, 0).filter(|_| newcomer.reach > 0);
        let appraised = self.without_refusing(&appraise(problem), now);
        let refuges = refuges(problem, &appraised, cost);
        let suits = refuges.iter();
        let suits = suits.filter(|refuge| may_move && refuge.loss + refuge.cost <= newcomer.budget);
        let place = suits.map(|refuge| Place {
            site: refuge.site.target.clone(),
            loss: refuge.loss,
            budget: (refuge.cost > 0.0).then_some(newcomer.budget - refuge.loss),
            reach: 0,
        });
        let places = place.take(PLACES_MAX).collect();
        self.ask(places, Some(newcomer), false, now);
        true
    }

    /// Asks the first of some sites for room.
    fn ask(
        &mut self,
        mut places: Vec<Place>,
        newcomer: Option<Newcomer>,
        is_voluntary: bool,
        now: Timestamp,
    ) {
        if places.is_empty() {
            self.task = Task::Idle;
            if newcomer.is_some() {
                self.actions.push(Action::Offer(None));
            }
            return;
        }
        let place = places.remove(0);
        self.actions.push(Action::Ask {
            site: place.site.clone(),
            terms: Terms {
                budget: place.budget,
                reach: place.reach,
                is_agreed: false,
                is_voluntary,
            },
        });
        let search = Search {
            place,
            others: places,
            newcomer,
            is_voluntary,
        };
        self.set(Task::Asking(search), now.plus_millis(ANSWER_MS));
    }

    /// A site has answered.
    pub fn answered(&mut self, site: &Target, answer: Answer, now: Timestamp) {
        let is_ours = match &self.task {
            Task::Asking(search) => search.place.site == *site,
            Task::Awaiting(destination, _) => destination.site == *site,
            _ => false,
        };
        if !is_ours {
            return;
        }
        match (std::mem::take(&mut self.task), answer) {
            (Task::Asking(search), Answer::Reserved) => {
                self.secured(search, 0.0, Vec::new(), now);
            }
            (Task::Asking(search), Answer::IfTheseLeave(leavers))
                if search.place.budget.is_some() =>
            {
                self.negotiate(search, leavers, now);
            }
            (Task::Asking(search), answer) => {
                match answer {
                    Answer::Refused if search.newcomer.is_some() => {
                        self.refused.retain(|_, until| now < *until);
                        let until = now.plus_millis(REFUSED_MS);
                        self.refused.insert(search.place.site, until);
                    }
                    Answer::Later => self.pause = 0,
                    _ => {}
                }
                self.ask(search.others, search.newcomer, search.is_voluntary, now);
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
    fn negotiate(&mut self, search: Search, leavers: Vec<Leaver>, now: Timestamp) {
        let exchange = Exchange::new(search.place.budget.unwrap_or_default(), &leavers);
        let (site, reach) = (&search.place.site, search.place.reach);
        for leaver in &leavers {
            self.actions.push(Action::Displace {
                leaver: leaver.clone(),
                site: site.clone(),
                budget: exchange.left(),
                reach,
            });
        }
        let until = now.plus_millis(ANSWER_MS * (2 * i64::from(reach) + 1));
        self.set(Task::Negotiating(search, exchange, leavers), until);
    }

    /// The owner of a copy says what it costs if the copy leaves, or that it cannot leave.
    pub fn heard(&mut self, leaver: &AppUid, cost: Option<f64>, now: Timestamp) {
        let Task::Negotiating(_, exchange, _) = &mut self.task else {
            return;
        };
        let verdict = exchange.answer(leaver, cost);
        match (verdict, std::mem::take(&mut self.task)) {
            (Verdict::Agreed, Task::Negotiating(search, exchange, leavers)) => {
                self.secured(search, exchange.spent(), leavers, now);
            }
            (Verdict::CalledOff, task) => self.call_off(task, now),
            (_, task) => self.task = task,
        }
    }

    /// The application has a place, perhaps one that others have to leave first.
    fn secured(&mut self, search: Search, spent: f64, leavers: Vec<Leaver>, now: Timestamp) {
        let destination = Destination {
            site: search.place.site,
            cost: spent,
            newcomer: search.newcomer.map(|newcomer| newcomer.app),
            leavers,
        };
        let Some(newcomer) = destination.newcomer.clone() else {
            return self.go(destination, now);
        };
        // What the application gains at its new site pays for those that leave for it there.
        let cost = search.place.loss + spent;
        self.actions.push(Action::Offer(Some(cost)));
        let until = now.plus_millis(OFFER_MS);
        self.set(Task::Offered(newcomer, destination), until);
    }

    /// Moves the application as soon as others have left its place.
    fn go(&mut self, destination: Destination, now: Timestamp) {
        if destination.leavers.is_empty() {
            self.set(Task::Ready(destination), now.plus_millis(READY_MS));
        } else {
            self.ask_again(&destination);
            let wait = Wait {
                asked: now,
                refused: None,
            };
            self.set(Task::Awaiting(destination, wait), now.plus_millis(LEAVE_MS));
        }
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

    /// Whether the application is on its way for a newcomer, or has left for it.
    pub fn leaves_for(&self, newcomer: &AppKey) -> bool {
        let going = self.destination().and_then(|to| to.newcomer.as_ref());
        going == Some(newcomer) || self.left_for.as_ref() == Some(newcomer)
    }

    /// The owner of a copy that was to leave says that it stays after all. The promise of its room
    /// would only keep others out.
    pub fn let_down(&mut self, leaver: &AppUid) {
        let Task::Awaiting(destination, _) = &self.task else {
            return;
        };
        if destination.leavers.iter().any(|one| one.uid == *leaver) {
            self.actions.push(Action::Release {
                site: destination.site.clone(),
                stuck: vec![*leaver],
            });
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
        let is_over = now >= self.until || self.until > now.plus_millis(LEAVE_MS);
        match std::mem::take(&mut self.task) {
            Task::Idle => {}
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
        if let Task::Asking(search) | Task::Negotiating(search, ..) = &mut task {
            search.others.clear();
        }
        self.call_off(task, now);
    }

    /// Gives up a place, and tries the next one.
    fn call_off(&mut self, task: Task, now: Timestamp) {
        self.task = Task::Idle;
        let (site, stuck, leavers, next) = match task {
            Task::Idle => return,
            Task::Asking(search) => {
                let site = search.place.site.clone();
                (site, Vec::new(), Vec::new(), Some(search))
            }
            Task::Negotiating(search, exchange, leavers) => {
                let site = search.place.site.clone();
                (site, exchange.stuck().to_vec(), leavers, Some(search))
            }
            Task::Offered(_, destination) => {
                (destination.site, Vec::new(), destination.leavers, None)
            }
            // The others have left.
            Task::Awaiting(destination, _) | Task::Ready(destination) => {
                (destination.site, Vec::new(), Vec::new(), None)
            }
        };
        self.actions.extend(leavers.into_iter().map(Action::Stay));
        self.actions.push(Action::Release { site, stuck });
        if let Some(search) = next {
            self.ask(search.others, search.newcomer, search.is_voluntary, now);
        }
    }
}

#[cfg(test)]
mod tests;

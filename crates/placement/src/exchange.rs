//! Exchanges: an application gets room at a full site if others can leave it at a smaller loss.
//!
//! Applications that arrive first take the best sites, even if they gain little from them. An
//! exchange corrects this later. Its steps are pure functions, which [`trade`](crate::trade) and
//! the sites put together:
//!
//! 1. The owner of each running copy tells the copy's site what the application would lose by
//!    leaving ([`stake`]). The site keeps this in [`Residents`].
//! 2. A site announces what it takes to get in ([`Residents::prices`]).
//! 3. An owner whose application would gain more than that sends one of its [`bids`]. The site
//!    answers with the copies that would have to leave ([`Residents::leaving`]).
//! 4. The owners of those copies reserve room elsewhere ([`refuges`]) and answer with the actual
//!    loss. An [`Exchange`] adds up the answers.
//! 5. If the total score rises by at least [`STEP`], the copies leave, and then the newcomer moves
//!    in.
//!
//! Because each exchange raises the total by a least amount, and the total is limited, exchanges
//! end while metrics do not change.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use krake_model::application::AppKey;
use krake_model::ids::AppUid;
pub use krake_model::report::Price;
use krake_model::resources::Resources;
use krake_model::time::Timestamp;
use serde::{Deserialize, Serialize};

use crate::appraisal::{Appraisal, Entry};
use crate::decide::preference::{home, is_at_home, rank};
use crate::decide::{Problem, SiteState, depends_on_load};
use crate::swap::{Swaps, Vacancy};

pub use crate::price::{cost, weight};

/// By how much an exchange must raise the mean score of the applications that move.
pub const STEP: f64 = 0.005;
/// A score that changes by no more than this causes no message and no new bid.
pub const NEWS: f64 = 0.01;
/// How far an exchange reaches: a copy that leaves may push out others, and these only go to free
/// room.
pub const REACH: usize = krake_model::report::REACH;
/// The largest number of copies that leave for one newcomer.
pub const LEAVING_MAX: usize = 8;
/// What an application gains by coming home. No exchange costs as much.
const HOME: f64 = 1e9;
/// How many sets of copies a site compares before it answers a bid.
const SETS_MAX: usize = 16;

/// What a site must know of a copy that runs there.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Stake {
    /// The application's weight.
    pub weight: f64,
    /// What the total score would lose if the application left: first if it only goes to free room,
    /// then if others may leave for it. `None` if it cannot leave.
    pub losses: [Option<f64>; REACH],
    /// What it would lose if the application took the place of a newcomer instead.
    pub swaps: Swaps,
}

impl Stake {
    /// Whether a site must learn that `self` has become `now`. Small changes are not worth a
    /// message.
    pub fn differs(&self, now: &Self) -> bool {
        let differs = |(before, now): (&Option<f64>, &Option<f64>)| match (before, now) {
            (Some(before), Some(now)) => (before - now).abs() > NEWS * self.weight,
            (before, now) => before != now,
        };
        self.weight != now.weight
            || self.losses.iter().zip(&now.losses).any(differs)
            || self.swaps.differs(&now.swaps, NEWS * self.weight)
    }
}

/// Whether an application may have to leave its site for others.
///
/// Jobs would start over, and data would stay behind. `migration.enabled: false` forbids it. An
/// application that is at home stays there, so two of them never displace each other.
pub fn may_be_displaced(problem: &Problem) -> bool {
    may_move(problem) && !is_at_home(problem)
}

/// Whether an application may leave a site that can run it.
fn may_move(problem: &Problem) -> bool {
    problem.loses_nothing() && !problem.has_ended && problem.policy.migration_enabled != Some(false)
}

/// A place to which an application could go if it had to leave its site.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Refuge<'a> {
    /// The site.
    pub site: &'a SiteState,
    /// What the total score loses through the application itself. It is negative if the application
    /// would be better off.
    pub loss: f64,
    /// What it takes to get in: 0 if the site has room.
    pub cost: f64,
}

/// All places to which the application could go, the one that costs the least first.
///
/// `cost` says what it takes to get into a full site (see [`cost`](fn@cost)).
pub fn refuges<'a>(
    problem: &Problem,
    appraised: &[Appraisal<'a>],
    cost: impl Fn(&SiteState) -> Option<f64>,
) -> Vec<Refuge<'a>> {
    let is_current = |site: &SiteState| problem.current.as_ref() == Some(&site.target);
    let own = appraised.iter().find(|one| is_current(one.site));
    let Some(own) = own.filter(|_| may_be_displaced(problem)) else {
        return Vec::new();
    };
    let weight = weight(&problem.needs.resources);
    let refuge = |one: &Appraisal<'a>| {
        let cost = match one.entry {
            Entry::Open => 0.0,
            Entry::Full => cost(one.site)?,
            Entry::Closed => return None,
        };
        Some(Refuge {
            site: one.site,
            loss: weight * (own.value - one.value),
            cost,
        })
    };
    let others = appraised.iter().filter(|one| !is_current(one.site));
    let mut refuges: Vec<Refuge<'_>> = others.filter_map(refuge).collect();
    refuges.sort_by(|a, b| {
        let order = (a.loss + a.cost).total_cmp(&(b.loss + b.cost));
        order.then_with(|| a.site.target.cmp(&b.site.target))
    });
    refuges
}

/// What the application's site must know of it. `cost` is for newcomers that displace others only
/// into free room (see [`cost`](fn@cost)).
pub fn stake(
    problem: &Problem,
    appraised: &[Appraisal<'_>],
    cost: impl Fn(&SiteState) -> Option<f64>,
) -> Stake {
    let refuges = refuges(problem, appraised, cost);
    let loss = |one: &Refuge<'_>| one.loss + one.cost;
    let open = refuges.iter().find(|one| one.cost == 0.0);
    Stake {
        weight: weight(&problem.needs.resources),
        losses: [open.map(loss), refuges.first().map(loss)],
        // A swap needs free room for a stopover.
        swaps: open.map_or(Swaps::NONE, |_| Swaps::of(problem, appraised)),
    }
}

/// An offer to get into a full site.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Bid<'a> {
    /// The site.
    pub site: &'a SiteState,
    /// By how much the total score rises through the application itself, without its least step:
    /// what others may lose for it.
    pub budget: f64,
    /// What it takes to get in.
    pub cost: f64,
    /// Whether others may leave for those that leave (1) or not (0).
    pub reach: usize,
}

impl Bid<'_> {
    /// Whether the application calls the site home.
    pub fn leads_home(&self) -> bool {
        self.budget >= HOME
    }
}

/// The exchanges that may succeed, the most promising first.
///
/// `cost` says what it takes to get into a site with this reach (see [`cost`](fn@cost)). A site
/// appears twice if the longer reach makes it cheaper: the longer the reach, the more can go wrong.
///
/// An application that runs nowhere gains 1 for each core on top of its score, so that it comes
/// before those that would only run at a better place. One that could come home gains more than any
/// guests may lose. An application that depends on the load of
/// sites never bids: its score changes with each exchange, so exchanges might not end.
pub fn bids<'a>(
    problem: &Problem,
    appraised: &[Appraisal<'a>],
    cost: impl Fn(&SiteState, usize) -> Option<f64>,
) -> Vec<Bid<'a>> {
    let weight = weight(&problem.needs.resources);
    let is_current = |site: &SiteState| problem.current.as_ref() == Some(&site.target);
    let own = appraised.iter().find(|one| is_current(one.site));
    let now = match (&problem.current, own) {
        (None, _) => -1.0,
        (Some(_), Some(own)) => own.value,
        (Some(_), None) => return Vec::new(),
    };
    let is_free = problem.current.is_none() || may_move(problem);
    let may_gain = is_free && !(problem.current.is_some() && depends_on_load(problem));
    let at = own.map_or(u32::MAX, |own| rank(home(problem, own.site)));
    let mut bids = Vec::new();
    for one in appraised.iter().filter(|one| one.entry == Entry::Full) {
        let budget = match rank(home(problem, one.site)).cmp(&at) {
            Ordering::Less if is_free => HOME,
            Ordering::Equal if may_gain && at == u32::MAX => weight * (one.value - now - STEP),
            _ => continue,
        };
        let mut lowest = budget;
        for reach in 0..REACH {
            let Some(cost) = cost(one.site, reach).filter(|cost| *cost < lowest) else {
                continue;
            };
            lowest = cost;
            bids.push(Bid {
                site: one.site,
                budget,
                cost,
                reach,
            });
        }
    }
    bids.sort_by(|a, b| {
        let order = (b.budget - b.cost).total_cmp(&(a.budget - a.cost));
        order.then_with(|| a.site.target.cmp(&b.site.target))
    });
    bids
}

/// A copy that would have to leave its site for a newcomer.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Leaver {
    /// The application's namespace and name.
    pub app: AppKey,
    /// Its identity.
    pub uid: AppUid,
    /// Its weight.
    pub weight: f64,
}

/// Where the copies may go that leave for a newcomer.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Ways {
    /// Whether others may leave for them (1) or not (0).
    pub reach: usize,
    /// The place that the newcomer leaves.
    pub vacancy: Option<Vacancy>,
}

impl Ways {
    /// The ways of a newcomer that leaves no place.
    pub const fn within(reach: usize) -> Self {
        Self {
            reach,
            vacancy: None,
        }
    }
}

#[derive(Clone, Debug, PartialEq)]
struct Resident {
    app: AppKey,
    stake: Stake,
    /// The copy takes part in an exchange until then.
    busy_until: Timestamp,
}

/// The copies that run at a site, with what each would lose by leaving.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Residents {
    known: BTreeMap<AppUid, Resident>,
}

impl Residents {
    /// Notes what an owner says of its copy.
    pub fn note(&mut self, uid: AppUid, app: AppKey, stake: Stake) {
        let busy_until = (self.known.get(&uid)).map_or(Timestamp::default(), |one| one.busy_until);
        let resident = Resident {
            app,
            stake,
            busy_until,
        };
        self.known.insert(uid, resident);
    }

    /// Forgets the copies that no longer run at the site. Returns whether there were any.
    pub fn retain(&mut self, runs_here: impl Fn(&AppUid) -> bool) -> bool {
        let before = self.known.len();
        self.known.retain(|uid, _| runs_here(uid));
        self.known.len() < before
    }

    /// Keeps copies out of other exchanges until a deadline.
    pub fn occupy<'a>(&mut self, uids: impl IntoIterator<Item = &'a AppUid>, until: Timestamp) {
        for uid in uids {
            if let Some(resident) = self.known.get_mut(uid) {
                resident.busy_until = until;
            }
        }
    }

    /// When the next copy can take part in exchanges again. `None` if all can.
    pub fn next_free(&self, now: Timestamp) -> Option<Timestamp> {
        let busy = self.known.values().map(|resident| resident.busy_until);
        busy.filter(|until| *until > now).min()
    }

    /// The copies that could leave for less than `budget`, with what each costs, the cheapest first.
    pub fn able(&self, ways: Ways, budget: f64, now: Timestamp) -> Vec<(f64, AppUid)> {
        let mut able: Vec<(f64, AppUid)> = (self.known.iter())
            .filter(|(_, resident)| resident.busy_until <= now)
            .filter_map(|(uid, resident)| Some((cost_of(&resident.stake, ways)?, *uid)))
            .filter(|(cost, _)| *cost < budget)
            .collect();
        able.sort_by(|(a, one), (b, other)| a.total_cmp(b).then_with(|| one.cmp(other)));
        able
    }

    /// Chooses the copies that should leave so that a newcomer fits, and says what this costs.
    ///
    /// `fits` says whether the newcomer would fit if these copies were gone. `None` if no set makes
    /// room for less than `budget`.
    ///
    /// Kubernetes chooses the victims of a preemption in a similar way: it takes out all of them,
    /// and takes back as many as possible, the most important first.
    pub fn leaving(
        &self,
        ways: Ways,
        budget: f64,
        now: Timestamp,
        mut fits: impl FnMut(&[AppUid]) -> bool,
    ) -> Option<(Vec<Leaver>, f64)> {
        let able = self.able(ways, budget, now);
        let uids: Vec<AppUid> = able.iter().map(|(_, uid)| *uid).collect();
        // No copy before this one can be the most expensive that leaves.
        let (mut first, mut end) = (0, able.len());
        while first < end {
            let middle = usize::midpoint(first, end);
            if fits(&uids[..=middle]) {
                end = middle;
            } else {
                first = middle + 1;
            }
        }
        let mut best: Option<(Vec<usize>, f64)> = None;
        for last in (first..able.len()).take(SETS_MAX) {
            let limit = best.as_ref().map_or(budget, |(_, cost)| *cost);
            if able[last].0 >= limit {
                break;
            }
            let set = necessary(last, &uids, &mut fits);
            let cost = set.iter().map(|at| able[*at].0).sum();
            if cost < limit && set.len() <= LEAVING_MAX {
                best = Some((set, cost));
            }
        }
        let (set, cost) = best?;
        let leavers = set.iter().filter_map(|at| self.leaver(&uids[*at]));
        Some((leavers.collect(), cost))
    }

    /// A copy as one that leaves. `None` if its owner has said nothing of it.
    pub fn leaver(&self, uid: &AppUid) -> Option<Leaver> {
        let resident = self.known.get(uid)?;
        Some(Leaver {
            app: resident.app.clone(),
            uid: *uid,
            weight: resident.stake.weight,
        })
    }

    /// The site's price list for newcomers of these sizes.
    pub fn prices(
        &self,
        sizes: &[Resources],
        now: Timestamp,
        mut fits: impl FnMut(&Resources, &[AppUid]) -> bool,
    ) -> Vec<Price> {
        let mut price = |needs: &Resources| {
            // Both reaches ask for many of the same sets, and an answer takes long.
            let mut known: BTreeMap<Vec<AppUid>, bool> = BTreeMap::new();
            let mut fits = |needs: &Resources, gone: &[AppUid]| {
                let mut set = gone.to_vec();
                set.sort_unstable();
                *known.entry(set).or_insert_with(|| fits(needs, gone))
            };
            let is_open = fits(needs, &[]);
            let mut cost = |reach| match is_open {
                true => Some(0.0),
                false => {
                    let fits = |gone: &[AppUid]| fits(needs, gone);
                    Some(self.leaving(Ways::within(reach), f64::MAX, now, fits)?.1)
                }
            };
            Price {
                needs: *needs,
                costs: [cost(0), cost(1)],
            }
        };
        sizes.iter().map(&mut price).collect()
    }
}

/// What it costs the newcomer if a copy leaves. One that would be better off elsewhere costs no
/// less than the least step: it stays for a reason that the site does not know.
fn cost_of(stake: &Stake, ways: Ways) -> Option<f64> {
    let vacancy = ways.vacancy.filter(|one| stake.weight <= one.weight);
    let swap = vacancy.and_then(|one| stake.swaps.loss(&one));
    let losses = stake.losses[ways.reach].into_iter().chain(swap);
    Some(losses.min_by(f64::total_cmp)?.max(0.0) + stake.weight * STEP)
}

/// The copies up to `last` that have to leave, with `last` itself. The most expensive ones stay if
/// possible.
fn necessary(last: usize, uids: &[AppUid], fits: &mut impl FnMut(&[AppUid]) -> bool) -> Vec<usize> {
    let mut set: Vec<usize> = (0..=last).collect();
    for at in (0..last).rev() {
        let without: Vec<usize> = set.iter().copied().filter(|one| *one != at).collect();
        let gone: Vec<AppUid> = without.iter().map(|one| uids[*one]).collect();
        if fits(&gone) {
            set = without;
        }
    }
    set
}

/// What the newcomer's owner does after an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Other owners have not answered yet.
    Wait,
    /// The exchange pays: all of the copies leave.
    Agreed,
    /// The exchange does not pay, or one of the copies cannot leave.
    CalledOff,
}

/// An exchange, as the owner of an application sees it that needs the place of others.
#[derive(Clone, Debug, PartialEq)]
pub struct Exchange {
    budget: f64,
    /// What the copies cost whose owners have answered, and the least steps of all.
    spent: f64,
    /// The copies whose owners have not answered.
    open: BTreeSet<AppUid>,
    /// The copies that cannot leave.
    stuck: Vec<AppUid>,
}

impl Exchange {
    /// Begins an exchange. `budget` is what the copies may cost together.
    pub fn new(budget: f64, leaving: &[Leaver]) -> Self {
        Self {
            budget,
            spent: leaving.iter().map(|one| one.weight * STEP).sum(),
            open: leaving.iter().map(|one| one.uid).collect(),
            stuck: Vec::new(),
        }
    }

    /// What is left for the copies whose owners have not answered.
    pub const fn left(&self) -> f64 {
        self.budget - self.spent
    }

    /// What the exchange costs.
    pub const fn spent(&self) -> f64 {
        self.spent
    }

    /// The copies that cannot leave. Their site must choose others next time.
    pub fn stuck(&self) -> &[AppUid] {
        &self.stuck
    }

    /// Adds an owner's answer: what it costs if its copy leaves, or `None` if it cannot leave.
    /// Repeated answers do not count.
    ///
    /// A copy that is better off elsewhere does not pay for the newcomer. Otherwise the exchange
    /// might harm all others.
    pub fn answer(&mut self, uid: &AppUid, cost: Option<f64>) -> Verdict {
        if self.open.remove(uid) {
            match cost {
                Some(cost) => self.spent += cost.max(0.0),
                None => self.stuck.push(*uid),
            }
        }
        self.verdict()
    }

    /// What to do now.
    pub fn verdict(&self) -> Verdict {
        if !self.stuck.is_empty() || self.left() < 0.0 {
            Verdict::CalledOff
        } else if self.open.is_empty() {
            Verdict::Agreed
        } else {
            Verdict::Wait
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;

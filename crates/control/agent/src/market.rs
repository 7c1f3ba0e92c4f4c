//! What a site knows of its copies in exchanges, and how it answers those who want their room.
//!
//! Without IO: the agent asks the backend, and keeps the promises.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use krake_driver::Fits;
use krake_model::report::Price;
use krake_model::{AppKey, AppUid, Resources, Timestamp};
use krake_placement::exchange::{Leaver, Residents, Stake};
use krake_placement::pace::{Limit, Pace};
use krake_placement::trade::Terms;

/// How many applications may come of their own accord. When another site becomes unattractive, its
/// applications then arrive one after the other.
const ARRIVALS: Limit = Limit {
    most: 3,
    within: Duration::from_secs(10),
};
/// How many pods a site looks at in a millisecond, on average, to answer bids. Each answer looks at
/// all pods of the cluster, and one free place may make thousands of applications bid.
const PODS_PER_MS: u64 = 2;
/// For how long a site may answer bids in advance.
const BIDS_AHEAD_MS: i64 = 10_000;
/// How long a site does not choose a copy again that could not leave.
const STUCK_MS: i64 = 60_000;
/// The sizes of newcomers in the price list, in thousandths of a core.
const SIZES: [u64; 8] = [500, 1000, 2000, 3000, 4000, 6000, 8000, 16_000];
/// The number of pods up to which a price holds. Room for one pod is harder to find than for
/// several small ones.
const PODS: u64 = 100;

/// What a price list was made from: the number of changes, the free room, and what is promised.
type Basis = (u64, Resources, Resources, Resources);

/// What a backend's site knows of the copies there.
#[derive(Clone, Debug, Default)]
pub struct Market {
    residents: Residents,
    arrivals: Pace,
    /// The answers to bids have used up the time until then.
    bids_until: Timestamp,
    /// Counts the changes of `residents`.
    changes: u64,
    prices: Arc<Vec<Price>>,
    /// What the last price list was made from.
    listed: Option<Basis>,
    /// When a copy can take part in exchanges again that could not when the list was made.
    next_free: Option<Timestamp>,
}

/// The sizes of newcomers for which a backend with this capacity has prices. Each has as much
/// memory as belongs to its cores there.
pub fn sizes(total: &Resources) -> Vec<Resources> {
    let memory = |cpu: u64| {
        let share = u128::from(total.memory_bytes) * u128::from(cpu);
        (share / u128::from(total.cpu_millis.max(1))) as u64
    };
    let size = |cpu_millis| Resources {
        cpu_millis,
        memory_bytes: memory(cpu_millis),
        pods: PODS,
    };
    SIZES.map(size).into()
}

impl Market {
    /// Notes what an owner says of its copy.
    pub fn note(&mut self, uid: AppUid, app: AppKey, stake: Stake) {
        self.residents.note(uid, app, stake);
        self.changes += 1;
    }

    /// Forgets the copies that no longer run here.
    pub fn retain(&mut self, runs_here: impl Fn(&AppUid) -> bool) {
        self.changes += u64::from(self.residents.retain(runs_here));
    }

    /// Keeps the copies that are about to leave out of other exchanges.
    pub fn occupy(&mut self, leavers: &[Leaver], until: Timestamp) {
        let uids = leavers.iter().map(|leaver| &leaver.uid);
        self.residents.occupy(uids, until);
        self.changes += u64::from(!leavers.is_empty());
    }

    /// Notes copies that could not leave.
    pub fn avoid(&mut self, stuck: &[AppUid], now: Timestamp) {
        if !stuck.is_empty() {
            self.residents.occupy(stuck, now.plus_millis(STUCK_MS));
            self.changes += 1;
        }
    }

    /// Whether another application may come of its own accord.
    pub fn may_come(&self, now: Timestamp) -> bool {
        self.arrivals.allows(ARRIVALS, now)
    }

    /// Notes such an arrival.
    pub fn comes(&mut self, now: Timestamp) {
        self.arrivals.note(ARRIVALS, now);
    }

    /// Whether the site has time for another bid of an application that could stay where it is. If
    /// so, the bid is counted.
    pub fn takes_bid(&mut self, pods: u64, now: Timestamp) -> bool {
        let cost = (pods / PODS_PER_MS) as i64;
        let limit = now.plus_millis(BIDS_AHEAD_MS);
        // The clock may have been set back.
        self.bids_until = self.bids_until.clamp(now, limit.plus_millis(cost));
        let has_time = self.bids_until <= limit;
        if has_time {
            self.bids_until = self.bids_until.plus_millis(cost);
        }
        has_time
    }

    /// The last price list.
    pub fn prices(&self) -> Arc<Vec<Price>> {
        Arc::clone(&self.prices)
    }

    /// What a new price list depends on, with the free room and what is promised of it. `None` if
    /// the last list still holds.
    pub fn is_due(&self, room: [Resources; 3], now: Timestamp) -> Option<Basis> {
        let [free, largest, held] = room;
        let basis = (self.changes, free, largest, held);
        let holds =
            self.listed.as_ref() == Some(&basis) && self.next_free.is_none_or(|free| now < free);
        (!holds).then_some(basis)
    }

    /// Takes a new price list. Returns whether it differs from the last one.
    pub fn list(&mut self, prices: Vec<Price>, basis: Basis, now: Timestamp) -> bool {
        self.listed = Some(basis);
        self.next_free = self.residents.next_free(now);
        let is_new = *self.prices != prices;
        if is_new {
            self.prices = Arc::new(prices);
        }
        is_new
    }

    /// The copies for which the backend has to answer whether a newcomer would fit without them.
    pub const fn residents(&self) -> &Residents {
        &self.residents
    }
}

/// An application that wants room.
#[derive(Clone, Debug)]
pub struct Applicant {
    /// What its owner asks for.
    pub terms: Terms,
    /// The copies that it waits for, if it was promised their room.
    pub leavers: Vec<Leaver>,
    /// The copy whose place it asks for in a swap, if that still runs here.
    pub after: Option<Leaver>,
    /// Whether all of `leavers` have left.
    pub have_left: bool,
    /// The copies that leave for others which wait. For the one at `n`, trial `n + 1` is whether it
    /// fits beside this application. If several wait, a last trial is whether this application fits
    /// beside all of them.
    pub waiting: Vec<Vec<AppUid>>,
}

impl Applicant {
    /// The copies about which [`Applicant::find_room`] may ask the backend.
    pub fn may_go(&self, residents: &Residents, now: Timestamp) -> BTreeSet<AppUid> {
        let mut uids: BTreeSet<AppUid> = self.waiting.iter().flatten().copied().collect();
        uids.extend((self.leavers.iter().chain(&self.after)).map(|leaver| leaver.uid));
        if let Some(budget) = self.terms.budget {
            let able = residents.able(self.terms.ways(), budget, now);
            uids.extend(able.into_iter().map(|(_, uid)| uid));
        }
        uids
    }

    /// Finds room for the application. Returns the copies that have to leave first, or `None` if
    /// there is no room.
    ///
    /// `is_allowed` says whether the operator's limit leaves enough if some copies are gone.
    pub fn find_room(
        &self,
        residents: &Residents,
        fits: &Fits<'_>,
        is_allowed: impl Fn(&[AppUid]) -> bool,
        now: Timestamp,
    ) -> Option<Vec<Leaver>> {
        // Others that wait must find the room that they were promised.
        let keeps = |(index, theirs): (usize, &Vec<AppUid>), gone: &[AppUid]| {
            fits(index + 1, &[theirs, gone].concat())
        };
        // Each of them may count on the same spare room.
        let (count, theirs) = (self.waiting.len(), self.waiting.concat());
        let keeps_all = |gone: &[AppUid]| count < 2 || keeps((count, &theirs), gone);
        let has_room = |gone: &[AppUid]| {
            let mut waiting = self.waiting.iter().enumerate();
            is_allowed(gone)
                && fits(0, gone)
                && waiting.all(|one| keeps(one, gone))
                && keeps_all(gone)
        };
        if has_room(&[]) {
            return Some(Vec::new());
        }
        if !self.leavers.is_empty() {
            let gone: Vec<AppUid> = self.leavers.iter().map(|leaver| leaver.uid).collect();
            // Until they have left, others may only seem to take the room.
            let may_come = !self.have_left || has_room(&gone);
            return may_come.then(|| self.leavers.clone());
        }
        if let Some(after) = &self.after {
            return has_room(&[after.uid]).then(|| vec![after.clone()]);
        }
        let found = residents.leaving(self.terms.ways(), self.terms.budget?, now, has_room)?;
        Some(found.0)
    }
}

#[cfg(test)]
mod tests {
    use krake_placement::swap::Swaps;

    use super::*;

    fn uid(number: u128) -> AppUid {
        AppUid::new(uuid::Uuid::from_u128(number))
    }

    fn at(millis: i64) -> Timestamp {
        Timestamp::from_millis(millis)
    }

    /// Copies that lose 0.1, 0.2, and so on.
    fn market(copies: u128) -> Market {
        let mut market = Market::default();
        for number in 1..=copies {
            let stake = Stake {
                weight: 1.0,
                losses: [Some(number as f64 / 10.0); 2],
                swaps: Swaps::NONE,
            };
            let app = AppKey::new("default", number.to_string());
            market.note(uid(number), app, stake);
        }
        market
    }

    fn names(found: Option<Vec<Leaver>>) -> Option<Vec<String>> {
        found.map(|leavers| leavers.into_iter().map(|leaver| leaver.app.name).collect())
    }

    #[test]
    fn the_more_pods_a_cluster_has_the_fewer_bids_it_takes() {
        let taken = |market: &mut Market, pods, now| {
            let bids = 0..1000;
            bids.filter(|_| market.takes_bid(pods, at(now))).count()
        };
        assert_eq!(taken(&mut market(0), 20, 0), 1000);
        let large = &mut market(0);
        assert_eq!(taken(large, 2000, 500_000), 11);
        assert_eq!(taken(large, 2000, 503_000), 3);
        // Unused time is not saved up beyond the limit.
        assert_eq!(taken(large, 2000, 900_000), 11);
        // The clock was set back.
        assert_eq!([taken(large, 2000, 0), taken(large, 2000, 1000)], [0, 1]);
    }

    #[test]
    fn an_application_must_fit_beside_all_that_wait_and_not_only_beside_each() {
        let applicant = Applicant {
            terms: Terms::default(),
            leavers: vec![],
            after: None,
            have_left: false,
            waiting: vec![vec![uid(1)], vec![uid(2)]],
        };
        for fits_beside_all in [true, false] {
            let fits = |trial: usize, gone: &[AppUid]| {
                trial < 3 || fits_beside_all && gone == [uid(1), uid(2)]
            };
            let found = applicant.find_room(market(2).residents(), &fits, |_| true, at(0));
            assert_eq!(found.is_some(), fits_beside_all);
        }
    }

    #[test]
    fn the_cheapest_copies_leave_and_room_is_kept_until_they_have_left() {
        let mut market = market(3);
        let mut applicant = Applicant {
            terms: Terms {
                budget: Some(0.5),
                ..Terms::default()
            },
            leavers: vec![],
            after: None,
            have_left: false,
            waiting: vec![],
        };
        applicant.terms.budget = Some(0.3);
        let may_go = applicant.may_go(market.residents(), at(0));
        assert_eq!(may_go, [uid(1), uid(2)].into(), "the third costs too much");
        applicant.terms.budget = Some(0.5);
        // Two copies have to leave, whichever they are.
        let fits = |_: usize, gone: &[AppUid]| gone.len() >= 2;
        let found = applicant.find_room(market.residents(), &fits, |_| true, at(0));
        assert_eq!(names(found.clone()).unwrap(), ["1", "2"]);
        let limited = applicant.find_room(market.residents(), &fits, |_| false, at(0));
        assert_eq!(limited, None);

        applicant.leavers = found.unwrap();
        market.occupy(&applicant.leavers, at(100));
        applicant.terms = Terms {
            is_agreed: true,
            ..Terms::default()
        };
        let mut ask = |have_left: bool, fits: &Fits<'_>| {
            applicant.have_left = have_left;
            names(applicant.find_room(market.residents(), fits, |_| true, at(0)))
        };
        assert_eq!(ask(false, &|_, _| false).unwrap(), ["1", "2"]);
        assert_eq!(
            ask(true, &fits).unwrap(),
            ["1", "2"],
            "their pods still end"
        );
        assert_eq!(ask(true, &|_, _| true).unwrap(), [""; 0]);
        assert_eq!(ask(true, &|_, _| false), None, "another pod has their room");
    }

    #[test]
    fn the_place_of_a_swap_is_promised_only_if_it_is_large_enough() {
        let market = market(2);
        let applicant = Applicant {
            terms: Terms::default(),
            leavers: vec![],
            after: market.residents().leaver(&uid(2)),
            have_left: true,
            waiting: vec![],
        };
        assert_eq!(applicant.may_go(market.residents(), at(0)), [uid(2)].into());
        let ask =
            |fits: &Fits<'_>| names(applicant.find_room(market.residents(), fits, |_| true, at(0)));
        assert_eq!(ask(&|_, gone| gone == [uid(2)]).unwrap(), ["2"]);
        assert_eq!(ask(&|_, _| true).unwrap(), [""; 0]);
        assert_eq!(ask(&|_, gone| gone.contains(&uid(1))), None);
    }

    #[test]
    fn room_that_another_one_waits_for_is_not_given_away() {
        let market = market(1);
        let applicant = Applicant {
            terms: Terms::default(),
            leavers: vec![],
            after: None,
            have_left: false,
            waiting: vec![vec![uid(1)]],
        };
        let ask = |fits: &Fits<'_>| {
            let found = applicant.find_room(market.residents(), fits, |_| true, at(0));
            found.is_some()
        };
        // It would fit, but not beside the other one.
        assert!(!ask(&|trial, _| trial == 0));
        assert!(ask(&|_, _| true));
    }

    #[test]
    fn prices_are_made_again_when_something_has_changed_or_a_copy_is_free_again() {
        let mut market = market(2);
        let room = [Resources::ZERO; 3];
        let basis = market.is_due(room, at(0)).unwrap();
        assert!(!market.list(vec![], basis, at(0)));
        assert_eq!(market.is_due(room, at(100_000)), None);
        market.avoid(&[uid(2)], at(0));
        let basis = market.is_due(room, at(0)).unwrap();
        market.list(vec![], basis, at(0));
        assert_eq!(market.is_due(room, at(STUCK_MS - 1)), None);
        assert!(market.is_due(room, at(STUCK_MS)).is_some());
        let more = Resources {
            cpu_millis: 1,
            ..Resources::ZERO
        };
        assert!(market.is_due([more, room[1], room[2]], at(1)).is_some());
        market.retain(|_| true);
        assert_eq!(market.is_due(room, at(1)), None);
        market.retain(|other| *other != uid(1));
        assert!(market.is_due(room, at(1)).is_some());
    }

    #[test]
    fn applications_come_one_after_the_other() {
        let mut market = Market::default();
        for _ in 0..3 {
            assert!(market.may_come(at(0)));
            market.comes(at(0));
        }
        assert!(!market.may_come(at(9_999)));
        assert!(market.may_come(at(10_000)));
    }

    #[test]
    fn a_price_is_for_the_memory_that_belongs_to_the_cores() {
        let total = Resources {
            cpu_millis: 64_000,
            memory_bytes: 256 << 30,
            pods: 640,
        };
        let sizes = sizes(&total);
        assert_eq!(sizes.len(), 8);
        assert_eq!(sizes[2].memory_bytes, 8 << 30);
    }
}

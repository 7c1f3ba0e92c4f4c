//! An application that takes the place of the one for which it leaves.

use krake_model::application::MigrationStrategy;

use super::*;
use crate::exchange::{Residents, Ways};
use crate::swap::Vacancy;

/// An application of two cores. It loses 0.04 at the second site, which is full, and much more at
/// the two others, which have room.
fn between_full_sites() -> Problem {
    problem(&[(100.0, 0), (120.0, 0), (800.0, 2000), (900.0, 2000)])
}

/// The newcomer runs at the second site.
fn origin(at: &Problem) -> Origin {
    Origin {
        leaver: leaver(1),
        site: at.sites[1].target.clone(),
    }
}

fn displace(trade: &mut Trade, at: &Problem, budget: f64) -> Vec<Action> {
    let newcomer = Newcomer {
        app: leaver(1).app,
        budget,
        reach: 0,
        origin: Some(origin(at)),
    };
    assert!(trade.displace(newcomer, at));
    trade.drain()
}

fn answer(trade: &mut Trade, at: &Problem, site: usize, answer: Answer) -> Vec<Action> {
    trade.answered(&at.sites[site].target, answer, at.now);
    trade.drain()
}

fn release(at: &Problem, site: usize) -> Action {
    Action::Release {
        site: at.sites[site].target.clone(),
        stuck: vec![],
    }
}

/// The newcomer's site has promised the place.
fn promised(at: &Problem) -> Trade {
    let mut trade = Trade::default();
    let actions = displace(&mut trade, at, 0.1);
    let [Action::Ask { site, terms }] = &actions[..] else {
        panic!("{actions:?}");
    };
    assert_eq!((site, terms.after), (&at.sites[1].target, Some(uid(1))));
    let actions = answer(&mut trade, at, 1, Answer::IfTheseLeave(vec![leaver(1)]));
    let [Action::Ask { site, terms }] = &actions[..] else {
        panic!("{actions:?}");
    };
    assert_eq!((site, terms.after), (&at.sites[2].target, None));
    trade
}

/// The stopover is promised, too.
fn offered(at: &Problem) -> Trade {
    let mut trade = promised(at);
    let offer = answer(&mut trade, at, 2, Answer::Reserved);
    // What it loses in the end, and a least step for the stopover.
    assert!(matches!(offer[..], [Action::Offer(Some(cost))] if (cost - 0.05).abs() < 1e-9));
    trade
}

/// It is on its way to the stopover.
fn stopping_over(at: &Problem) -> Trade {
    let mut trade = offered(at);
    trade.leave(&leaver(1).app, at.now);
    assert_eq!(trade.ready().unwrap().site, at.sites[2].target);
    trade.moved(at.now);
    let actions = trade.drain();
    assert_eq!(actions[0], Action::Leave(leaver(1)));
    assert_eq!(asked(&actions), [("site2".to_owned(), None, true)]);
    assert!(trade.ready().is_none() && trade.leaves_for(&leaver(1).app));
    trade
}

#[test]
fn a_copy_stops_over_and_then_takes_the_place_of_the_newcomer() {
    let at = between_full_sites();
    let mut trade = stopping_over(&at);
    answer(&mut trade, &at, 1, Answer::Reserved);
    assert_eq!(trade.ready().unwrap().site, at.sites[1].target);
    trade.moved(at.now);
    assert!(trade.is_idle() && trade.drain().is_empty());
}

#[test]
fn a_place_that_is_free_already_needs_no_stopover() {
    let (mut trade, at) = (Trade::default(), between_full_sites());
    displace(&mut trade, &at, 0.1);
    answer(&mut trade, &at, 1, Answer::Reserved);
    trade.leave(&leaver(1).app, at.now);
    let ready = trade.ready().unwrap();
    assert_eq!((&ready.site, &ready.leg), (&at.sites[1].target, &None));
}

#[test]
fn there_is_no_swap_without_a_budget_a_stopover_or_two_moves_left() {
    let at = between_full_sites();
    let refuses = |trade: &mut Trade, at: &Problem, budget| {
        displace(trade, at, budget) == [Action::Offer(None)]
    };
    assert!(refuses(&mut Trade::default(), &at, 0.049));
    let full = problem(&[(100.0, 0), (120.0, 0), (800.0, 0)]);
    assert!(refuses(&mut Trade::default(), &full, 0.1));
    assert_eq!(Trade::default().look(&full).unwrap().swaps, Swaps::NONE);
    let mut fixed = between_full_sites();
    fixed.needs.has_data = true;
    assert!(refuses(&mut Trade::default(), &fixed, 0.1));
    let mut recreated = between_full_sites();
    recreated.policy.migration_strategy = MigrationStrategy::Recreate;
    assert!(refuses(&mut Trade::default(), &recreated, 0.1));
    for (left, swaps) in [(1, false), (2, true)] {
        let mut trade = Trade::default();
        for _ in left..APP_LIMIT.most {
            trade.moved(at.now);
        }
        assert_eq!(trade.look(&at).unwrap().swaps != Swaps::NONE, swaps);
        assert_eq!(refuses(&mut trade, &at, 0.1), !swaps);
    }
}

#[test]
fn every_promise_of_a_swap_that_fails_is_given_back() {
    let at = between_full_sites();
    let mut trade = promised(&at);
    let next = answer(&mut trade, &at, 2, Answer::Refused);
    assert!(matches!(&next[..], [Action::Ask { site, .. }] if site.site == "site4"));
    let last = answer(&mut trade, &at, 3, Answer::Refused);
    assert_eq!(last, [release(&at, 1), Action::Offer(None)]);

    let both = [release(&at, 2), release(&at, 1)];
    let mut trade = promised(&at);
    trade.abort(at.now);
    assert_eq!(trade.drain()[..2], both);
    let mut trade = offered(&at);
    trade.stay(&leaver(1).app, at.now);
    assert_eq!(trade.drain(), both);
    let mut trade = stopping_over(&at);
    trade.abort(at.now);
    assert_eq!(trade.drain(), [release(&at, 1)]);
}

#[test]
fn the_wait_at_a_stopover_ends_when_the_newcomer_stays_or_after_a_while() {
    let at = between_full_sites();
    let mut trade = stopping_over(&at);
    trade.let_down(&uid(1));
    assert!(trade.is_idle());
    // The place may be free long before its copy at the stopover has started.
    for answer in [Answer::IfTheseLeave(vec![leaver(1)]), Answer::Reserved] {
        let mut trade = stopping_over(&at);
        let is_over = |second: &i64| {
            let now = at.now.plus_millis(second * 1000);
            trade.tick(now);
            trade.answered(&at.sites[1].target, answer.clone(), now);
            trade.is_idle()
        };
        let ended = (0..1000).find(is_over).unwrap();
        assert!((360..=380).contains(&ended), "{ended}");
    }
}

#[test]
fn a_newcomer_names_its_place_and_leaves_it_for_whoever_takes_it() {
    let (mut trade, mut at) = (Trade::default(), crowded(Some(0.1)));
    at.uid = Some(uid(9));
    let actions = bid(&mut trade, &mut at);
    let vacancy = Some(Vacancy::new(&at.sites[0].target, 2.0));
    let [Action::Ask { terms, .. }] = actions[..] else {
        panic!("{actions:?}");
    };
    assert!(terms.is_voluntary);
    // A reach that this version does not know counts as the longest.
    for (asked, reach) in [(0, 0), (1, 1), (9, 1)] {
        let terms = Terms {
            reach: asked,
            ..terms
        };
        assert_eq!(terms.ways(), Ways { reach, vacancy });
    }
    let actions = answer(&mut trade, &at, 1, Answer::IfTheseLeave(vec![leaver(1)]));
    let [
        Action::Displace {
            origin: Some(origin),
            ..
        },
    ] = &actions[..]
    else {
        panic!("{actions:?}");
    };
    assert_eq!(origin.leaver.uid, uid(9));
    assert_eq!(origin.site, at.sites[0].target);
    assert!(!trade.leaves_for(&key("any")));
    trade.heard(&uid(1), Some(0.1), at.now);
    assert!(trade.leaves_for(&key("any")));
    trade.moved(at.now);
    assert!(trade.leaves_for(&key("any")));
    // Its next exchange is agreed, and fails.
    at.now = at.now.plus_millis(60_000);
    bid(&mut trade, &mut at);
    answer(&mut trade, &at, 1, Answer::Reserved);
    trade.abort(at.now);
    assert!(!trade.leaves_for(&key("any")));
}

#[test]
fn a_price_above_the_gain_gets_a_bid_if_the_own_place_is_worth_the_difference() {
    // At the beginning of its round, others may lose 0.71 for it.
    for (here, bids) in [(Some(0.28), false), (Some(0.3), true), (None, true)] {
        let (mut trade, mut at) = (Trade::default(), crowded(Some(1.0)));
        Arc::make_mut(&mut at.sites[0].prices)[0].costs = [here; REACH];
        assert_eq!(!bid(&mut trade, &mut at).is_empty(), bids, "{here:?}");
    }
}

#[test]
fn a_swap_must_at_least_pay_for_the_two_moves_of_the_copy_that_leaves() {
    // The two moves cost 0.02, the margin nearly 0.08, and its own move 0.01.
    for (carbon, bids) in [(447.0, false), (445.0, true)] {
        let (mut trade, mut at) = (Trade::default(), crowded(Some(1.0)));
        at.sites[0].prices = Arc::default();
        at.sites[1].metrics.insert("carbon".to_owned(), carbon);
        assert_eq!(!bid(&mut trade, &mut at).is_empty(), bids, "{carbon}");
    }
}

#[test]
fn bids_for_a_swap_become_rare_and_end_with_the_round() {
    let (mut trade, mut at) = (Trade::default(), crowded(Some(1.0)));
    at.sites[0].prices = Arc::default();
    let minutes = (0..100).filter(|_| last_bid(&mut trade, &mut at, 1).is_some());
    let minutes: Vec<u32> = minutes.collect();
    assert_eq!(minutes, [1, 2, 4, 8, 12, 16, 20, 24, 28, 32, 36]);
    assert!(!trade.is_bidding());
}

#[test]
fn a_site_proposes_a_copy_for_a_place_that_suits_it_and_is_large_enough() {
    let at = between_full_sites();
    let mut residents = Residents::default();
    residents.note(uid(2), key("2"), Trade::default().look(&at).unwrap());
    let cost = |site: usize, weight| {
        let vacancy = Some(Vacancy::new(&at.sites[site].target, weight));
        let able = residents.able(Ways { reach: 0, vacancy }, f64::MAX, at.now);
        (able[0].0 * 1000.0).round() / 1000.0
    };
    // Otherwise it goes to free room, and loses 1.4.
    assert_eq!(
        [cost(1, 2.0), cost(1, 1.9), cost(3, 2.0)],
        [0.06, 1.41, 1.41]
    );
}

#[test]
fn a_site_knows_of_the_most_similar_sites_and_hears_of_noticeable_changes() {
    let stake = |carbon: &[f64]| {
        let sites: Vec<(f64, u64)> = carbon.iter().map(|carbon| (*carbon, 2000)).collect();
        let at = problem(&sites);
        let stake = Trade::default().look(&at).unwrap();
        let loss = |site: &SiteState| stake.swaps.loss(&Vacancy::new(&site.target, 2.0));
        let known: Vec<bool> = at.sites.iter().map(|site| loss(site).is_some()).collect();
        (stake, known)
    };
    let (told, known) = stake(&[500.0, 0.0, 450.0, 900.0, 600.0, 300.0, 700.0]);
    assert_eq!(known, [false, false, true, false, true, true, true]);
    for (last, differs) in [(709.0, false), (711.0, true), (990.0, true)] {
        let (now, _) = stake(&[500.0, 0.0, 450.0, 900.0, 600.0, 300.0, last]);
        assert_eq!(told.differs(&now), differs, "{last}");
    }
    let (fewer, _) = stake(&[500.0, 0.0, 450.0]);
    let (more, _) = stake(&[500.0, 0.0, 450.0, 600.0]);
    assert!(fewer.differs(&more) && more.differs(&fewer));
}

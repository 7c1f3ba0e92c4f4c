use std::sync::Arc;

use krake_model::report::Price;
use krake_model::resources::Resources;

use super::*;
use crate::exchange::tests::{cpu, problem, uid};

mod swaps;

fn key(name: &str) -> AppKey {
    AppKey::new("default", name)
}

/// An application of two cores at a bad site. A better one is full, and a third one has room. To
/// get into the full site costs `price`.
fn crowded(price: Option<f64>) -> Problem {
    let mut problem = problem(&[(500.0, 0), (100.0, 0), (550.0, 2000)]);
    let price = Price {
        needs: Resources {
            pods: 100,
            ..cpu(4000)
        },
        costs: [price; REACH],
    };
    problem.sites[1].prices = Arc::new(vec![price]);
    // Its own site has room for another one, so no swap is cheaper than the price.
    let costs = [Some(0.0); REACH];
    problem.sites[0].prices = Arc::new(vec![Price { costs, ..price }]);
    problem
}

fn leaver(number: u128) -> Leaver {
    Leaver {
        app: key(&number.to_string()),
        uid: uid(number),
        weight: 1.0,
    }
}

/// Looks again and again, until another site has been better for long enough.
fn bid(trade: &mut Trade, problem: &mut Problem) -> Vec<Action> {
    for _ in 0..3 {
        trade.look(problem);
        problem.now = problem.now.plus_millis(30_000);
    }
    trade.drain()
}

fn asked(actions: &[Action]) -> Vec<(String, Option<f64>, bool)> {
    let asked = actions.iter().filter_map(|action| match action {
        Action::Ask { site, terms } => {
            let round = |budget: f64| (budget * 100.0).round() / 100.0;
            Some((site.site.clone(), terms.budget.map(round), terms.is_agreed))
        }
        _ => None,
    });
    asked.collect()
}

#[test]
fn a_newcomer_gets_in_when_the_others_have_left() {
    let (mut trade, mut at) = (Trade::default(), crowded(Some(0.1)));
    trade.look(&at);
    assert_eq!(trade.drain(), [], "the gain must last");
    let actions = bid(&mut trade, &mut at);
    assert_eq!(asked(&actions), [("site2".to_owned(), Some(0.71), false)]);
    let (now, site) = (at.now, at.sites[1].target.clone());
    trade.answered(&site, Answer::IfTheseLeave(vec![leaver(1), leaver(2)]), now);
    let displaced = trade.drain();
    assert!(matches!(
        &displaced[..],
        [Action::Displace { .. }, Action::Displace { .. }]
    ));
    trade.heard(&uid(1), Some(0.1), now);
    assert_eq!(trade.drain(), []);
    trade.heard(&uid(2), Some(0.2), now);
    let leave = [Action::Leave(leaver(1)), Action::Leave(leaver(2))];
    let actions = trade.drain();
    assert_eq!(actions[..2], leave);
    assert_eq!(asked(&actions), [("site2".to_owned(), None, true)]);

    // One of them is still there. Messages may get lost, so all are told again.
    trade.answered(&site, Answer::IfTheseLeave(vec![leaver(2)]), now);
    assert_eq!((trade.drain(), trade.ready()), (vec![], None));
    trade.tick(now.plus_millis(1000));
    assert_eq!(trade.drain()[..2], leave);
    trade.answered(&site, Answer::Reserved, now.plus_millis(1000));
    let ready = trade.ready().unwrap();
    assert_eq!((&ready.site, ready.leavers.len()), (&site, 2));
    trade.moved(now.plus_millis(2000));
    assert!(trade.is_idle());
}

#[test]
fn a_newcomer_gives_up_when_others_keep_the_room_that_was_left_for_it() {
    let (mut trade, mut at) = (Trade::default(), crowded(Some(0.1)));
    bid(&mut trade, &mut at);
    let site = at.sites[1].target.clone();
    trade.answered(&site, Answer::IfTheseLeave(vec![leaver(1)]), at.now);
    trade.heard(&uid(1), Some(0.1), at.now);
    let mut refuse = |seconds: i64| {
        let now = at.now.plus_millis(1000 * seconds);
        trade.answered(&site, Answer::Refused, now);
        trade.is_idle()
    };
    assert!(!refuse(0) && !refuse(14));
    assert!(refuse(15));
}

#[test]
fn an_exchange_that_costs_too_much_is_called_off_and_the_others_stay() {
    for cost in [None, Some(0.8)] {
        let (mut trade, mut at) = (Trade::default(), crowded(Some(0.1)));
        bid(&mut trade, &mut at);
        let site = at.sites[1].target.clone();
        trade.answered(&site, Answer::IfTheseLeave(vec![leaver(1)]), at.now);
        trade.drain();
        trade.heard(&uid(1), cost, at.now);
        let stuck = if cost.is_none() { vec![uid(1)] } else { vec![] };
        let actions = [
            Action::Stay(leaver(1)),
            Action::Release {
                site: site.clone(),
                stuck,
            },
        ];
        assert_eq!(trade.drain(), actions);
        assert!(trade.is_idle());
        // The pause before the next bid doubles once.
        let begun = at.now;
        let mut asked_after = Vec::new();
        for second in 0..400 {
            at.now = begun.plus_millis(second * 1000);
            trade.look(&at);
            if !asked(&trade.drain()).is_empty() {
                asked_after.push(second);
                trade.answered(&site, Answer::Refused, at.now);
            }
        }
        assert_eq!(asked_after, [0, 120, 240, 360]);
    }
}

#[test]
fn an_application_keeps_another_place_until_the_newcomer_has_decided() {
    let at = problem(&[(100.0, 0), (200.0, 2000)]);
    let newcomer = |budget| Newcomer {
        app: key("new"),
        budget,
        reach: 0,
        origin: None,
    };
    let offered = || {
        let mut trade = Trade::default();
        assert!(trade.displace(newcomer(0.5), &at));
        assert_eq!(asked(&trade.drain()), [("site2".to_owned(), None, false)]);
        assert!(!trade.displace(newcomer(0.5), &at), "one at a time");
        trade.answered(&at.sites[1].target, Answer::Reserved, at.now);
        // Two cores lose a tenth each.
        let offer = trade.drain();
        assert!(matches!(offer[..], [Action::Offer(Some(cost))] if (cost - 0.2).abs() < 1e-9));
        trade
    };
    let mut trade = offered();
    trade.leave(&key("other"), at.now);
    assert_eq!(trade.ready(), None);
    trade.leave(&key("new"), at.now);
    assert_eq!(trade.ready().unwrap().newcomer, Some(key("new")));

    let release = [Action::Release {
        site: at.sites[1].target.clone(),
        stuck: vec![],
    }];
    let mut trade = offered();
    trade.stay(&key("other"), at.now);
    assert_eq!(trade.drain(), []);
    trade.stay(&key("new"), at.now);
    assert_eq!(trade.drain(), release);
    // The newcomer's owner may fail.
    let mut trade = offered();
    trade.tick(at.now.plus_millis(OFFER_MS));
    assert_eq!(trade.drain(), release);

    // The loss is larger than the budget, or the only other site has no room.
    let mut trade = Trade::default();
    assert!(trade.displace(newcomer(0.1), &at));
    assert_eq!(trade.drain(), [Action::Offer(None)]);
    assert!(trade.displace(newcomer(0.5), &at));
    trade.drain();
    trade.answered(&at.sites[1].target, Answer::Refused, at.now);
    assert_eq!(trade.drain(), [Action::Offer(None)]);
}

#[test]
fn an_application_that_has_moved_often_stays_and_gains_need_to_be_larger() {
    let (mut trade, mut at) = (Trade::default(), crowded(Some(0.7)));
    trade.moved(at.now);
    at.now = at.now.plus_millis(60_000);
    trade.moved(at.now);
    assert_eq!(asked(&bid(&mut trade, &mut at)), [], "0.71 - 0.02 is less");
    at.now = at.now.plus_millis(3_600_000);
    // This begins a new round, and keeps the count of its moves.
    trade.placed();
    assert_eq!(asked(&bid(&mut trade, &mut at)).len(), 1);
    trade.abort(at.now);
    let stake = trade.look(&at).unwrap();
    assert!(stake.losses[0].is_some());
    for _ in 0..APP_LIMIT.most {
        trade.moved(at.now);
    }
    assert_eq!(trade.look(&at).unwrap().losses, [None; REACH]);
}

#[test]
fn guests_make_way_for_an_application_that_is_at_home_there() {
    let mut at = crowded(Some(50.0));
    at.policy.home = vec![krake_spec::home::Home::Site("site2".to_owned())];
    let actions = bid(&mut Trade::default(), &mut at);
    assert!(matches!(&asked(&actions)[..], [(_, Some(budget), _)] if *budget > 1e6));
}

#[test]
fn a_clock_that_is_set_back_stops_nothing() {
    let (mut trade, mut at) = (Trade::default(), crowded(Some(0.1)));
    bid(&mut trade, &mut at);
    let before = at.now.plus_millis(-3_600_000);
    trade.tick(before);
    assert!(trade.is_idle());
    at.now = before;
    trade.drain();
    assert_eq!(asked(&bid(&mut trade, &mut at)).len(), 1);
}

/// Looks once a minute for this many minutes. The site refuses every bid. Returns the last minute
/// with one.
fn last_bid(trade: &mut Trade, at: &mut Problem, minutes: u32) -> Option<u32> {
    let mut bids = (0..minutes).filter(|_| {
        trade.look(at);
        let has_asked = !asked(&trade.drain()).is_empty();
        trade.answered(&at.sites[1].target, Answer::Refused, at.now);
        at.now = at.now.plus_millis(60_000);
        has_asked
    });
    bids.by_ref().fold(None, |_, minute| Some(minute))
}

#[test]
fn bids_end_with_the_round_and_begin_again_after_a_change() {
    // A round has 40 minutes here, and bids are two minutes apart.
    let rested = || {
        let (mut trade, mut at) = (Trade::default(), crowded(Some(0.5)));
        let last = last_bid(&mut trade, &mut at, 120).unwrap();
        assert!((38..40).contains(&last) && !trade.is_bidding(), "{last}");
        (trade, at)
    };
    let bids_after = |change: &dyn Fn(&mut Trade, &mut Problem)| {
        let (mut trade, mut at) = rested();
        change(&mut trade, &mut at);
        last_bid(&mut trade, &mut at, 5).is_some()
    };
    let price =
        |price: f64| move |_: &mut Trade, at: &mut Problem| at.sites = crowded(Some(price)).sites;
    // The stickiness of its two cores is worth 0.2.
    assert!(!bids_after(&price(0.12)) && bids_after(&price(0.08)));
    let carbon = |site: usize, value: f64| {
        move |_: &mut Trade, at: &mut Problem| {
            at.sites[site].metrics.insert("carbon".to_owned(), value);
        }
    };
    assert!(!bids_after(&carbon(1, 92.0)) && bids_after(&carbon(1, 88.0)));
    assert!(!bids_after(&carbon(2, 575.0)) && bids_after(&carbon(2, 585.0)));
    assert!(!bids_after(&|trade, at| trade.moved(at.now)));
    assert!(bids_after(&|trade, _| trade.placed()));
    assert!(bids_after(&|_, at| at.now = at.now.plus_millis(-86_400_000)));
}

#[test]
fn the_search_for_a_first_place_or_for_home_has_no_end() {
    let mut homeless = crowded(Some(0.5));
    homeless.current = None;
    homeless.sites[2].free = Resources::ZERO;
    homeless.sites[0].prices = Arc::default();
    let mut away = crowded(Some(0.5));
    away.policy.home = vec![krake_spec::home::Home::Site("site2".to_owned())];
    for mut at in [homeless, away] {
        let mut trade = Trade::default();
        assert!(last_bid(&mut trade, &mut at, 100) >= Some(98) && trade.is_bidding());
    }
}

#[test]
fn a_price_that_comes_and_goes_does_not_delay_the_bid() {
    let (mut trade, mut at) = (Trade::default(), crowded(None));
    trade.look(&at);
    at.sites = crowded(Some(0.1)).sites;
    at.now = at.now.plus_millis(30_000);
    trade.look(&at);
    assert_eq!(asked(&trade.drain()).len(), 1);
}

#[test]
fn the_gain_of_a_copy_that_leaves_pays_for_those_that_leave_for_it() {
    let (mut trade, mut at) = (Trade::default(), crowded(Some(0.9)));
    at.sites[2].free = Resources::ZERO;
    let newcomer = Newcomer {
        app: key("new"),
        budget: 0.2,
        reach: 1,
        origin: None,
    };
    assert!(trade.displace(newcomer, &at));
    // It gains 0.8 there.
    assert_eq!(
        asked(&trade.drain()),
        [("site2".to_owned(), Some(1.0), false)]
    );
    let answer = Answer::IfTheseLeave(vec![leaver(1)]);
    trade.answered(&at.sites[1].target, answer, at.now);
    trade.drain();
    trade.heard(&uid(1), Some(0.89), at.now);
    let offer = trade.drain();
    assert!(matches!(offer[..], [Action::Offer(Some(cost))] if (cost - 0.095).abs() < 1e-9));
}

#[test]
fn a_site_that_has_refused_is_no_refuge_for_a_while() {
    let (mut trade, mut at) = (Trade::default(), problem(&[(100.0, 0), (200.0, 2000)]));
    let newcomer = Newcomer {
        app: key("new"),
        budget: 1.0,
        reach: 0,
        origin: None,
    };
    trade.displace(newcomer, &at);
    trade.answered(&at.sites[1].target, Answer::Refused, at.now);
    let refused = at.now;
    for (after, can_leave) in [
        (0, false),
        (REFUSED_MS - 1, false),
        (REFUSED_MS, true),
        (-1, true),
    ] {
        at.now = refused.plus_millis(after);
        let stake = trade.look(&at).unwrap();
        assert_eq!(stake.losses[0].is_some(), can_leave, "{after}");
    }
}

#[test]
fn a_newcomer_stops_waiting_for_a_copy_that_stays() {
    let (mut trade, mut at) = (Trade::default(), crowded(Some(0.1)));
    bid(&mut trade, &mut at);
    let site = at.sites[1].target.clone();
    trade.answered(&site, Answer::IfTheseLeave(vec![leaver(1)]), at.now);
    trade.heard(&uid(1), Some(0.1), at.now);
    trade.drain();
    trade.let_down(&uid(2));
    assert!(!trade.is_idle());
    trade.let_down(&uid(1));
    let stuck = vec![uid(1)];
    assert_eq!(trade.drain(), [Action::Release { site, stuck }]);
    assert!(trade.is_idle());
}

#[test]
fn a_copy_says_whether_it_still_leaves() {
    let at = problem(&[(100.0, 0), (200.0, 2000)]);
    let going = || {
        let mut trade = Trade::default();
        let newcomer = Newcomer {
            app: key("new"),
            budget: 1.0,
            reach: 0,
            origin: None,
        };
        trade.displace(newcomer, &at);
        trade.answered(&at.sites[1].target, Answer::Reserved, at.now);
        trade.leave(&key("new"), at.now);
        assert!(trade.leaves_for(&key("new")) && !trade.leaves_for(&key("other")));
        trade
    };
    let (mut arrived, mut failed) = (going(), going());
    arrived.moved(at.now);
    failed.abort(at.now);
    assert!(arrived.leaves_for(&key("new")) && !failed.leaves_for(&key("new")));
}

#[test]
fn a_bid_comes_sooner_after_a_new_price_or_when_the_site_said_later() {
    let seconds_to_the_next = |answer: Answer, price: f64| {
        let (mut trade, mut at) = (Trade::default(), crowded(Some(0.1)));
        let site = at.sites[1].target.clone();
        let wait = |trade: &mut Trade, at: &mut Problem| {
            (1..1000).find(|_| {
                at.now = at.now.plus_millis(1000);
                trade.look(at);
                !asked(&trade.drain()).is_empty()
            })
        };
        wait(&mut trade, &mut at);
        trade.answered(&site, answer, at.now);
        wait(&mut trade, &mut at);
        trade.answered(&site, Answer::Refused, at.now);
        at.sites = crowded(Some(price)).sites;
        wait(&mut trade, &mut at).unwrap()
    };
    assert_eq!(seconds_to_the_next(Answer::Refused, 0.115), 120);
    assert_eq!(seconds_to_the_next(Answer::Refused, 0.125), 61);
    assert_eq!(seconds_to_the_next(Answer::Later, 0.1), 60);
}

#[test]
fn a_recent_move_leaves_less_for_those_that_make_way() {
    let (mut trade, mut at) = (Trade::default(), crowded(Some(0.1)));
    trade.moved(at.now);
    assert_eq!(asked(&bid(&mut trade, &mut at))[0].1, Some(0.7));
}

#[test]
fn a_copy_displaces_others_only_with_a_reach_and_within_the_budget() {
    let mut at = crowded(Some(0.9));
    at.sites[2].free = Resources::ZERO;
    // It gains 0.8 at the full site.
    for (reach, budget, count) in [(1, 0.11, 1), (1, 0.09, 0), (0, 5.0, 0)] {
        let mut trade = Trade::default();
        let app = key("new");
        trade.displace(
            Newcomer {
                app,
                budget,
                reach,
                origin: None,
            },
            &at,
        );
        assert_eq!(asked(&trade.drain()).len(), count, "{reach} {budget}");
    }
    // It has only asked for free room.
    let (mut trade, at) = (Trade::default(), problem(&[(100.0, 0), (200.0, 2000)]));
    let (app, budget, reach) = (key("new"), 1.0, 0);
    trade.displace(
        Newcomer {
            app,
            budget,
            reach,
            origin: None,
        },
        &at,
    );
    trade.drain();
    let answer = Answer::IfTheseLeave(vec![leaver(1)]);
    trade.answered(&at.sites[1].target, answer, at.now);
    assert_eq!(trade.drain(), [Action::Offer(None)]);
}

#[test]
fn a_newcomer_waits_longer_for_owners_that_have_to_ask_others() {
    for (reach, costs, millis) in [(0, [Some(0.1); 2], 6_000), (1, [None, Some(0.1)], 18_000)] {
        let (mut trade, mut at) = (Trade::default(), crowded(None));
        Arc::make_mut(&mut at.sites[1].prices)[0].costs = costs;
        bid(&mut trade, &mut at);
        let answer = Answer::IfTheseLeave(vec![leaver(1)]);
        trade.answered(&at.sites[1].target, answer, at.now);
        trade.tick(at.now.plus_millis(millis - 1));
        assert!(!trade.is_idle(), "{reach}");
        trade.tick(at.now.plus_millis(millis));
        assert!(trade.is_idle(), "{reach}");
    }
}

#[test]
fn a_newcomer_that_waits_asks_once_a_second() {
    let (mut trade, mut at) = (Trade::default(), crowded(Some(0.1)));
    bid(&mut trade, &mut at);
    let site = at.sites[1].target.clone();
    trade.answered(&site, Answer::IfTheseLeave(vec![leaver(1)]), at.now);
    trade.heard(&uid(1), Some(0.1), at.now);
    let terms = Terms {
        is_agreed: true,
        is_voluntary: true,
        ..Terms::default()
    };
    assert_eq!(trade.drain().last(), Some(&Action::Ask { site, terms }));
    for (millis, count) in [(0, 0), (999, 0), (1000, 1)] {
        trade.tick(at.now.plus_millis(millis));
        assert_eq!(asked(&trade.drain()).len(), count, "{millis}");
    }
}

#[test]
fn a_copy_remembers_every_refuge_that_refused_and_a_refused_bid_is_none() {
    let newcomer = Newcomer {
        app: key("new"),
        budget: 1.0,
        reach: 0,
        origin: None,
    };
    let at = problem(&[(100.0, 0), (200.0, 2000), (300.0, 2000)]);
    let mut trade = Trade::default();
    trade.displace(newcomer, &at);
    for site in &at.sites[1..] {
        trade.answered(&site.target, Answer::Refused, at.now);
    }
    assert_eq!(trade.look(&at).unwrap().losses, [None; REACH]);

    let (mut trade, mut at) = (Trade::default(), crowded(Some(0.1)));
    bid(&mut trade, &mut at);
    trade.answered(&at.sites[1].target, Answer::Refused, at.now);
    assert!(trade.look(&at).unwrap().losses[1] < Some(0.0));
}

#[test]
fn a_price_that_the_round_has_seen_does_not_begin_another() {
    let (mut trade, mut at) = (Trade::default(), crowded(Some(0.5)));
    for (price, minutes) in [(0.5, 5), (0.35, 5), (0.5, 110)] {
        at.sites = crowded(Some(price)).sites;
        last_bid(&mut trade, &mut at, minutes);
    }
    at.sites = crowded(Some(0.05)).sites;
    assert_eq!(last_bid(&mut trade, &mut at, 5), None);
}

#[test]
fn a_round_is_three_times_as_long_while_a_large_gain_is_left() {
    let last = last_bid(&mut Trade::default(), &mut crowded(Some(0.3)), 200).unwrap();
    assert!((118..120).contains(&last), "{last}");
}

#[test]
fn a_round_that_a_price_begins_is_short() {
    let (mut trade, mut at) = (Trade::default(), crowded(Some(0.5)));
    last_bid(&mut trade, &mut at, 120);
    at.sites = crowded(Some(0.05)).sites;
    let last = last_bid(&mut trade, &mut at, 100).unwrap();
    assert!((4..6).contains(&last), "{last}");
}

#[test]
fn a_small_gain_waits_until_larger_ones_have_had_their_turn() {
    // It gains 0.79. The margin of its two cores falls from 0.08 to 0 within 28 minutes here.
    for (price, first) in [(0.7, 1), (0.751, 15), (0.789, 28)] {
        let (mut trade, mut at) = (Trade::default(), crowded(Some(price)));
        trade.look(&at);
        assert!(trade.is_bidding(), "it must not doze meanwhile");
        let bids = (0..40).find(|_| last_bid(&mut trade, &mut at, 1).is_some());
        assert_eq!(bids, Some(first), "{price}");
    }
}

//! A simulated federation: its applications come to rest near the best assignment there is.
//!
//! Many owners decide with views of different age. Messages take time, and some get lost.
//! Everything that decides is the code that nodes run.
//!
//! `KRAKE_SEEDS=100 cargo test -p krake-placement --test federation near_the_best -- --nocapture`
//! tries more seeds and prints the figures. `KRAKE_CROWD=50,0.7` has another number of sites and
//! load for the test with many sites.
#![allow(clippy::print_stdout, reason = "the figures")]

mod bound;
mod crowd;
mod simulation;
mod site;

use crate::bound::bound;
use crate::crowd::{Crowd, Random};
use crate::simulation::{FIRST_ARRIVAL, HOLD, Simulation};

const MINUTE: u64 = 60_000;

fn seeds(default: u64) -> std::ops::Range<u64> {
    let seeds = std::env::var("KRAKE_SEEDS").ok();
    0..seeds
        .and_then(|seeds| seeds.parse().ok())
        .unwrap_or(default)
}

/// Lets crowds arrive, and returns how far each is from the best assignment at the end, in percent.
/// Those of even seeds arrive within two seconds, the others within a minute. Nothing may move
/// after five minutes.
fn settle(sites: usize, load: f64, loss_percent: u64, seeds: std::ops::Range<u64>) -> Vec<f64> {
    let gap = |seed| {
        let crowd = Crowd::new(seed, sites, load);
        let (best, count) = (bound(&crowd), crowd.apps.len());
        let within = if seed % 2 == 0 { 2_000 } else { MINUTE };
        let mut simulation = Simulation::new(crowd, seed, within / count as u64, loss_percent);
        simulation.run(15 * MINUTE);
        let gap = 100.0 * (1.0 - simulation.total() / best);
        let counts = &simulation.counts;
        let last = counts.moves.last().map_or(0, |(at, _)| at - FIRST_ARRIVAL);
        println!(
            "{sites} sites, load {load}, {loss_percent} % lost, seed {seed}: {count} applications, {gap:.2} % below the bound; {} moves, the last after {} s; {} exchanges, {} messages",
            counts.moves.len(),
            last / 1000,
            counts.exchanges,
            counts.messages,
        );
        assert_eq!(simulation.unplaced(), 0, "all of them fit");
        assert!(last < 5 * MINUTE, "they have come to rest");
        assert!(
            counts.least_rise >= -1e-9,
            "an exchange has lowered the total"
        );
        assert_eq!(
            counts.pending, 0,
            "a site has promised room that it does not have"
        );
        gap
    };
    seeds.map(gap).collect()
}

fn assert_near(gaps: &[f64], mean: f64, most: f64) {
    let sum: f64 = gaps.iter().sum();
    let worst = gaps.iter().copied().fold(0.0, f64::max);
    println!("mean {:.2} %, worst {worst:.2} %", sum / gaps.len() as f64);
    assert!(sum / gaps.len() as f64 <= mean && worst <= most, "{gaps:?}");
}

#[test]
fn a_crowd_at_85_percent_comes_to_rest_near_the_best_assignment() {
    assert_near(&settle(5, 0.85, 0, seeds(6)), 1.0, 2.0);
}

#[test]
fn a_crowd_at_70_percent_comes_to_rest_near_the_best_assignment() {
    assert_near(&settle(5, 0.7, 0, seeds(6)), 0.6, 1.0);
}

#[test]
fn a_crowd_comes_to_rest_although_messages_get_lost() {
    assert_near(&settle(5, 0.85, 2, seeds(6)), 1.5, 3.0);
    assert_near(&settle(5, 0.7, 2, seeds(6)), 0.7, 1.5);
}

#[test]
fn a_crowd_with_minimum_gains_comes_to_rest() {
    for seed in seeds(6) {
        let mut simulation = Simulation::new(Crowd::new(seed, 5, 0.85), seed, 100, 2);
        simulation.use_min_gains();
        simulation.run(15 * MINUTE);
        let moves = &simulation.counts.moves;
        let last = moves.last().map_or(0, |(at, _)| at - FIRST_ARRIVAL);
        println!(
            "seed {seed}: {} moves, the last after {last} ms",
            moves.len()
        );
        assert_eq!(simulation.unplaced(), 0, "all of them fit");
        assert!(last < 5 * MINUTE, "they have come to rest");
    }
}

/// If rounds did not last longer for large gains, these crowds would stay 6 to 7 % below the bound.
#[test]
fn a_crowd_catches_up_after_messages_were_slow_for_a_whole_round() {
    let gap = |seed| {
        let crowd = Crowd::new(seed, 5, 0.85);
        let best = bound(&crowd);
        let mut simulation = Simulation::new(crowd, seed, 100, 0);
        simulation.use_min_gains();
        simulation.slowness = 30;
        simulation.run(4 * MINUTE);
        simulation.slowness = 1;
        simulation.run(12 * MINUTE);
        let messages = simulation.counts.messages;
        simulation.run(15 * MINUTE);
        assert_eq!(simulation.counts.messages, messages, "all bids have ended");
        100.0 * (1.0 - simulation.total() / best)
    };
    assert_near(&[20, 26, 27].map(gap), 2.5, 3.0);
}

#[test]
fn a_crowd_at_many_sites_comes_to_rest() {
    let given = std::env::var("KRAKE_CROWD").ok();
    let given = given.map(|text| {
        let (sites, load) = text.split_once(',').expect("KRAKE_CROWD is SITES,LOAD");
        let sites = sites.parse().expect("a number of sites");
        (sites, load.parse().expect("a load such as 0.7"))
    });
    let (sites, load) = given.unwrap_or((20, 0.85));
    assert_near(&settle(sites, load, 2, 0..1), 2.0, 2.0);
}

#[test]
fn applications_move_rarely_while_metrics_change() {
    for seed in seeds(2) {
        let crowd = Crowd::new(seed, 5, 0.7);
        let count = crowd.apps.len();
        let mut simulation = Simulation::new(crowd, seed, 500, 2);
        simulation.run(15 * MINUTE);
        let settled = simulation.counts.moves.len();
        let usual: Vec<[f64; 3]> = simulation
            .crowd
            .sites
            .iter()
            .map(|site| site.metrics)
            .collect();
        let mut random = Random(seed);
        // An hour in which each value wanders by up to a tenth, every minute.
        for minute in 15..75 {
            for (site, usual) in usual.iter().enumerate() {
                simulation.set_metrics(site, usual.map(|raw| raw * random.between(0.9, 1.1)));
            }
            simulation.run((minute + 1) * MINUTE);
        }
        let moves = (simulation.counts.moves.len() - settled) as f64 / count as f64;
        println!("seed {seed}: {moves:.2} moves for each application in an hour");
        assert!(moves <= 1.0, "{moves}");
    }
}

#[test]
fn applications_leave_an_unattractive_site_one_after_the_other() {
    let mut simulation = Simulation::new(Crowd::new(1, 5, 0.5), 1, 500, 2);
    simulation.run(10 * MINUTE);
    let before = simulation.at_sites();
    let site = (0..5).max_by_key(|site| before[*site]).unwrap();
    assert!(before[site] >= 15, "{before:?}");
    simulation.set_metrics(site, [1000.0, 300.0, 0.5]);
    // How many are left, each time after as long as another site must be better.
    let mut left = vec![before[site]];
    while left[left.len() - 1] > 0 {
        simulation.run(simulation.now + HOLD.as_millis() as u64);
        left.push(simulation.at_sites()[site]);
        assert!(left.len() < 60, "{left:?}");
    }
    println!("{left:?}");
    let mut pairs = left.windows(2);
    let is_slow = pairs.all(|pair| pair[0].saturating_sub(pair[1]) <= before[site] / 2);
    assert!(is_slow, "{left:?}");
}

//! Journeys: many teams use one federation, with features and steps that a seed draws.
//!
//! Each round has the steps of all teams, and then one step of an operator. After it, the rules in
//! `rules.rs` must come to hold. A new feature is one more field in `team.rs`, step or rule.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]
#![allow(clippy::print_stderr, reason = "a failure shows its steps")]

mod rules;
mod scene;
mod shell;
mod steps;
mod team;

use std::panic::catch_unwind;
use std::time::{Duration, Instant};

use krake_tests::apps::node;
use krake_tests::{Testnet, custom, succeeded, wait_for};
use rand::SeedableRng as _;
use rand::rngs::Xoshiro256PlusPlus as Dice;

use crate::scene::Scene;
use crate::shell::Shell;
use crate::steps::Sites;
use crate::team::Team;

const TEAMS: usize = 10;
const ROUNDS: usize = 7;
/// Enough for a failover, and for a revision that is tried at each site.
const SETTLES_WITHIN: Duration = Duration::from_secs(100);
const UP: [&str; 4] = [
    "--sites=3",
    "--shards=2",
    "--gateways",
    "--set=defaults.ready_timeout=12s",
];

/// Waits until `check` finds no fault.
fn settle(
    net: &Testnet,
    shell: &Shell,
    sites: &Sites,
    mut check: impl FnMut(&Scene<'_>) -> Vec<String>,
) {
    let begun = Instant::now();
    wait_for("the federation answers", 2 * SETTLES_WITHIN, || {
        let faults = check(&Scene::take(net, shell, sites)?);
        assert!(
            faults.is_empty() || begun.elapsed() < SETTLES_WITHIN,
            "{}",
            faults.join("\n")
        );
        faults.is_empty().then_some(())
    });
    eprintln!("# settled after {:.0?}", begun.elapsed());
}

/// Lets all teams act at once.
fn together(teams: &mut [Team], act: impl Fn(&mut Team) + Sync) {
    std::thread::scope(|scope| {
        for team in teams {
            scope.spawn(|| act(team));
        }
    });
}

fn journey(seed: u64) {
    eprintln!("# seed {seed}\nkrake-testnet up --detach {}", UP.join(" "));
    let (net, mut dice) = (&Testnet::up(&UP), Dice::seed_from_u64(seed));
    // No controller runs, so the kind has no status.
    let mut kind = custom::definition("Gauge");
    kind["spec"]["versions"][0]["subresources"] = serde_json::json!({});
    succeeded(&node(net).apply(&kind));
    for site in net.sites() {
        succeeded(&site.apply_in_cluster(&kind));
    }
    // A site that announces the kind between `plan` and `apply` would change the decision.
    for site in net.sites() {
        site.watch(
            &["sites"],
            "all sites serve the kind",
            SETTLES_WITHIN,
            |list| {
                let mut all = list["items"].as_array()?.iter();
                all.all(|one| one.to_string().contains("/Gauge"))
                    .then_some(())
            },
        );
    }
    let (shell, mut sites) = (&Shell::new(net), Sites::default());
    let mut teams = Vec::from_iter((0..TEAMS).map(|number| Team::draw(number, &mut dice)));
    teams.iter().for_each(|team| team.prepare(net, shell));
    for round in 0..=ROUNDS {
        eprintln!("# round {round}");
        if round == ROUNDS {
            sites.recover(shell);
            together(&mut teams, |team| team.repair(shell));
        } else {
            together(&mut teams, |team| team.act(shell));
        }
        if (1..ROUNDS).contains(&round) {
            sites.act(&mut dice, shell);
        }
        settle(net, shell, &sites, |scene| {
            let faults = teams.iter_mut().filter_map(|team| {
                let fault = rules::check(team, scene, shell).err()?;
                Some(format!(
                    "{}: {fault}\n  {}",
                    team.namespace,
                    scene.app(team)["status"]
                ))
            });
            faults.collect()
        });
    }
    together(&mut teams, |team| team.leave(shell));
    settle(net, shell, &sites, rules::leftovers);
}

fn journeys(seeds: impl IntoIterator<Item = u64>) {
    let failed = Vec::from_iter(
        seeds
            .into_iter()
            .filter(|seed| catch_unwind(|| journey(*seed)).is_err()),
    );
    assert!(
        failed.is_empty(),
        "seeds {failed:?} fail; repeat one with `KRAKE_SEEDS=N cargo test --test system-journeys more`"
    );
}

#[test]
fn fixed_seeds() {
    journeys([8, 10]);
}

/// `KRAKE_SEEDS` is one seed, or a range such as `100..120`.
#[test]
fn more_seeds() {
    let seeds = std::env::var("KRAKE_SEEDS").unwrap_or_else(|_| "10..14".to_owned());
    let mut ends = seeds
        .split("..")
        .map(|end| end.parse().expect("KRAKE_SEEDS is N or N..M"));
    let first: u64 = ends.next().unwrap();
    journeys(first..ends.next().unwrap_or(first + 1));
}

//! A federation keeps the promises of a cluster, although it moves its applications.
//!
//! The same steps run in two legs at the same time: directly in one cluster, and through a
//! federation of two sites that moves everything between the steps. Both must have the same pods,
//! versions and runs in the clusters. [`script`] has the steps and the intended differences.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

mod cases;
mod facts;
mod history;
mod judge;
mod legs;
mod moves;
mod script;

use std::time::{Duration, UNIX_EPOCH};

use krake_tests::apps::ctl;
use krake_tests::{Testnet, succeeded, wait_for};

use self::judge::Judge;
use self::legs::Leg;
use self::moves::Way;
use self::script::{INTENDED, Round, When};

/// A site takes three moves for a score in ten seconds, and one overlap lasts a minute.
const SOON: Duration = Duration::from_secs(180);

fn up() -> Testnet {
    let net = Testnet::small(&[
        "--kube=real",
        "--sites=2",
        "--set=defaults.hold_for=2s",
        "--set=defaults.overlap=2s",
    ]);
    for site in net.sites() {
        let directory = site.kubeconfig.with_file_name(".kwok");
        let stages = include_str!("promises/kwok.yaml");
        std::fs::create_dir_all(&directory).unwrap();
        std::fs::write(directory.join("kwok.yaml"), stages).unwrap();
        // This restarts kwok.
        for fault in ["pause", "resume"] {
            net.run(&["chaos", fault, &site.name]);
        }
    }
    succeeded(&ctl(&net, "status --wait"));
    net
}

fn now() -> u64 {
    UNIX_EPOCH.elapsed().unwrap().as_secs()
}

/// Waits for a part of the minute. The CronJob is due at the beginning of each. `changed` is the
/// second of the last change.
fn wait_until(when: When, changed: u64) {
    wait_for("the time of the step", SOON, || {
        let (now, second) = (now(), now() % 60);
        let is_time = match when {
            When::Now => true,
            When::BetweenRuns => (3..45).contains(&second),
            When::AfterRun => now / 60 > changed / 60,
        };
        is_time.then_some(())
    });
}

/// Makes the changes of a round in both legs, and returns the second of the last one.
fn change(net: &Testnet, judge: &mut Judge<'_>, round: &Round) -> u64 {
    let mut changed = now();
    for (when, changes) in &round.changes {
        wait_until(*when, changed);
        changed = now();
        for (case, action, stated) in changes {
            for leg in Leg::BOTH {
                leg.act(net, case, action);
            }
            judge.stated.insert(case, stated);
        }
        judge.compare(round.name);
    }
    changed
}

#[test]
fn a_federation_that_moves_has_the_pods_and_runs_of_one_cluster() {
    let net = &up();
    let mut judge = Judge::new(net);
    // Stockholm has the cleaner grid, so all cases start there.
    let (mut from, mut to) = ("stockholm", "dresden");
    for (number, round) in script::rounds().iter().enumerate() {
        let changed = change(net, &mut judge, round);
        if number == 0 {
            moves::set_strategies(net, &mut judge);
        }
        moves::set_overlap(net, round.overlap);
        wait_until(round.moves, changed);
        let way = Way { from, to };
        let staying = moves::for_score(net, &mut judge, round, way);
        (judge.intended).extend(INTENDED.iter().filter(|one| one.from == round.name));
        moves::by_force(net, &mut judge, round, way, &staying);
        (from, to) = (to, from);
    }
    judge.compare("end");
    let facts = judge.facts();
    judge.conclude();

    // One run fell into a move, and another one was made up for after the suspension.
    let mut runs = facts.of(Leg::Cluster, "cron");
    runs.retain(|fact| fact.starts_with(cases::CRON_JOB));
    let are_single = runs.iter().all(|run| run.ends_with(" ran 1×"));
    assert!(runs.len() >= 2 && are_single, "{runs:?}");
}

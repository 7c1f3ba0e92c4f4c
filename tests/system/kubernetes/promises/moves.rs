//! Moves the federation's leg from one site to the other.

use krake_tests::apps::ctl;
use krake_tests::{Testnet, succeeded};
use serde_json::json;

use super::SOON;
use super::cases::{self, STRATEGIES};
use super::facts::Facts;
use super::judge::Judge;
use super::legs::{Leg, application};
use super::script::{Force, Round, STAY};

/// The site that has all cases, and the other one.
#[derive(Clone, Copy)]
pub(super) struct Way {
    pub from: &'static str,
    pub to: &'static str,
}

pub(super) fn set_strategies(net: &Testnet, judge: &mut Judge<'_>) {
    for (case, strategy) in STRATEGIES {
        let line = format!("set objects -n {case} --strategy {strategy}");
        let said = ctl(net, &line);
        if !said.status.success() {
            let error = String::from_utf8_lossy(&said.stderr);
            let error = error.lines().next().unwrap_or_default();
            judge.note("strategies", format!("`krakectl {line}` fails: {error}"));
        }
    }
}

/// Lets both copies of the CronJob exist for this time in a move. A case that should stay has at
/// least as long to show that it does not.
pub(super) fn set_overlap(net: &Testnet, time: &str) {
    let overlap = json!({"migration": {"overlap": time}});
    Leg::Federation.patch(net, ["cron", "Application", "objects"], &overlap);
}

/// A complaint for each of these cases that has something at this site.
fn found_at(facts: &Facts, cases: &[&str], site: &str, text: &str) -> Vec<String> {
    let there = cases.iter().filter(|case| facts.is_at(case, site));
    there.map(|case| format!("{case}: {text}")).collect()
}

/// Gives the other site the better score. Returns the cases that should stay nevertheless.
pub(super) fn for_score(
    net: &Testnet,
    judge: &mut Judge<'_>,
    round: &Round,
    way: Way,
) -> Vec<&'static str> {
    let step = format!("{}, score", round.name);
    net.run(&["chaos", "metric", way.to, "carbon=20"]);
    net.run(&["chaos", "metric", way.from, "carbon=900"]);
    let stays = |case: &&str| STAY.contains(case) || round.held.contains(case);
    let (staying, moving): (Vec<_>, Vec<_>) = cases::names().into_iter().partition(stays);
    judge.expect(&step, SOON, |facts| {
        found_at(facts, &moving, way.from, "does not move for a score")
    });
    for moved in found_at(&judge.facts(), &staying, way.to, "moves for a score") {
        judge.note(&step, moved);
    }
    judge.compare(&step);
    staying
}

/// Moves the cases that have stayed, and then gives the choice back to the federation.
pub(super) fn by_force(
    net: &Testnet,
    judge: &mut Judge<'_>,
    round: &Round,
    way: Way,
    staying: &[&str],
) {
    let (Way { from, to }, facts) = (way, judge.facts());
    let (name, commands) = match round.force {
        Force::Drain => {
            let drain = format!("site drain {from} --wait=false");
            ("drain", vec![(drain, format!("site uncordon {from}"))])
        }
        Force::Pin => {
            let left = staying.iter().filter(|case| facts.is_at(case, from));
            let moves = left.map(|case| format!("move {} -n {case}", application(case)));
            let pins = moves.map(|it| (format!("{it} --to {to}"), format!("{it} --auto")));
            ("pin", pins.collect())
        }
    };
    let step = format!("{}, {name}", round.name);
    for (command, _) in &commands {
        succeeded(&ctl(net, command));
    }
    let (all, text) = (cases::names(), format!("stays in a {name}"));
    judge.expect(&step, SOON, |facts| found_at(facts, &all, from, &text));
    judge.compare(&step);
    for (_, undo) in &commands {
        succeeded(&ctl(net, undo));
    }
}

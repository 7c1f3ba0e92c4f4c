//! What would make an application move. The answer comes from trying other values in the decision
//! itself, so it cannot differ from the rules.

use std::sync::Arc;

use krake_model::decision::{Filter, Outcome, Target};
use krake_model::metric::Direction;
use krake_model::time::Timestamp;
use krake_spec::constraint::Constraint;

use super::wording::{amount, counted, first_rejection};
use super::{Activity, Choice, Judged, Problem, choose, judge_all, order};

/// The most metrics, or sites with the same obstacle, that the sentence names.
const NAMED_MAX: usize = 3;
/// How often the range of a metric is halved.
const HALVINGS: usize = 32;
/// The positions of the application's site and of the next best one in a [`duel`].
const OWN: usize = 0;
const RIVAL: usize = 1;

fn sorted(problem: &Problem) -> Vec<Judged<'_>> {
    let mut judged = judge_all(problem);
    judged.sort_by(order);
    judged
}

fn choice(problem: &Problem) -> Choice {
    choose(problem, &sorted(problem))
}

/// The problem with these two sites only, after the second has been better for long. Forecasts are
/// replaced by their means.
fn duel(problem: &Problem, sites: [&Judged<'_>; 2]) -> Problem {
    let plain = |judged: &Judged<'_>| {
        let mut site = judged.site.clone();
        let terms = judged.candidate.terms.iter();
        let foreseen = terms.filter(|term| term.expected.is_some());
        (site.metrics)
            .extend(foreseen.filter_map(|term| Some((term.metric.clone(), counted(term)?))));
        site.outlook = Arc::default();
        site
    };
    Problem {
        sites: sites.map(plain).into(),
        better_since: Some((sites[RIVAL].site.target.clone(), Timestamp::from_millis(0))),
        ..problem.clone()
    }
}

/// The end of a metric's range that speaks for a move: the worst at the application's site, and the
/// best at the other one.
fn extreme(duel: &Problem, site: usize, metric: &str) -> Option<f64> {
    let range = duel.definitions.get(metric)?;
    let is_up = (range.direction == Direction::LowerIsBetter) == (site == OWN);
    Some(if is_up { range.max } else { range.min })
}

/// The present value of a metric at one site of a duel, and the nearest one that moves the
/// application.
fn threshold(duel: &Problem, site: usize, metric: &str) -> Option<(f64, f64)> {
    let present = *duel.sites[site].own_metrics().get(metric)?;
    let (mut stays, mut moves) = (present, extreme(duel, site, metric)?);
    let mut tried = duel.clone();
    let mut moves_at = |value: f64| {
        tried.sites[site].metrics.insert(metric.to_owned(), value);
        choice(&tried).outcome == Outcome::Moved
    };
    if moves_at(stays) || !moves_at(moves) {
        return None;
    }
    for _ in 0..HALVINGS {
        let middle = f64::midpoint(stays, moves);
        *if moves_at(middle) {
            &mut moves
        } else {
            &mut stays
        } = middle;
    }
    Some((present, moves))
}

/// The metrics that count for the application: those of its constraints, and then the weighted
/// ones, the heaviest first.
fn metrics(problem: &Problem) -> Vec<&str> {
    let limited = problem.policy.require.iter().filter_map(|one| match one {
        Constraint::Metric { name, .. } => Some(name),
        _ => None,
    });
    let mut weighted = Vec::from_iter(problem.policy.weights.iter().filter(|(_, one)| **one > 0.0));
    weighted.sort_by(|a, b| b.1.total_cmp(a.1));
    let mut all = Vec::new();
    for name in limited.chain(weighted.into_iter().map(|(name, _)| name)) {
        if !all.contains(&name.as_str()) {
            all.push(name);
        }
    }
    all
}

/// What keeps the application from the other sites. Only the most frequent obstacle is named. A
/// site's own refusal comes first, because that site meets all other conditions.
fn obstacles(others: &[&Judged<'_>]) -> String {
    let has_refused = |one: &&Judged<'_>| {
        (one.candidate.rejections.first()).is_some_and(|it| it.filter == Filter::Refused)
    };
    let refusing = Vec::from_iter(others.iter().copied().filter(has_refused));
    let others = if refusing.is_empty() {
        others
    } else {
        &refusing
    };
    let with = |obstacle: String| {
        let alike = others.iter().filter(|one| first_rejection(one) == obstacle);
        (
            Vec::from_iter(alike.map(|one| one.site.target.to_string())),
            obstacle,
        )
    };
    let groups = others.iter().rev().map(|one| with(first_rejection(one)));
    let Some((mut sites, obstacle)) = groups.max_by_key(|(sites, _)| sites.len()) else {
        return "only when the federation has another site".to_owned();
    };
    if sites.len() > NAMED_MAX {
        let more = sites.split_off(NAMED_MAX).len();
        sites[NAMED_MAX - 1] += &format!(" and {more} more");
    }
    format!(
        "only when another site fits; {}: {obstacle}",
        sites.join(", ")
    )
}

/// The sentence for a duel in which no single metric moves the application.
fn without_threshold(mut duel: Problem, metrics: &[&str], rival: &Target) -> String {
    for (site, metric) in metrics.iter().flat_map(|one| [(OWN, one), (RIVAL, one)]) {
        let value = extreme(&duel, site, metric).map(|value| ((*metric).to_owned(), value));
        duel.sites[site].metrics.extend(value);
    }
    match choice(&duel) {
        choice if choice.outcome == Outcome::Moved => {
            format!("to {rival}, only if several values change in its favour")
        }
        // A constraint that only these values break is not the reason.
        _ => {
            duel.policy.require.clear();
            format!(
                "only if it has to, whatever the metrics. {}",
                choice(&duel).reason
            )
        }
    }
}

/// Says what would make an application move, after the words "it moves". `None` if it has no site.
pub fn what_would_move(problem: &Problem) -> Option<String> {
    let judged = sorted(problem);
    let is_own = |one: &&Judged<'_>| problem.current.as_ref() == Some(&one.site.target);
    let own = judged.iter().find(is_own)?;
    let now = choose(problem, &judged);
    if let Some(to) = now.chosen.filter(|_| now.outcome == Outcome::Moved) {
        return Some(format!("now, to {to}: {}", now.reason));
    }
    if let Some((to, _)) = now.better_since {
        let when = match problem.activity {
            Activity::RunsJobs => "later",
            _ => "soon",
        };
        return Some(format!("{when}, to {to}: {}", now.reason));
    }
    let others = Vec::from_iter(judged.iter().filter(|one| !is_own(one)));
    let Some(rival) = others.first().filter(|one| one.candidate.score.is_some()) else {
        return Some(obstacles(&others));
    };
    let (duel, metrics) = (duel(problem, [own, rival]), metrics(problem));
    let condition = |metric: &&str| {
        let mut thresholds = [OWN, RIVAL].into_iter();
        let (site, (present, limit)) =
            thresholds.find_map(|site| Some((site, threshold(&duel, site, metric)?)))?;
        let way = if limit > present {
            "rises above"
        } else {
            "falls below"
        };
        let [present, limit] = [present, limit].map(|value| amount(problem, metric, value));
        let site = &duel.sites[site].target;
        Some(format!("{metric} at {site} {way} {limit} (now {present})"))
    };
    let conditions = Vec::from_iter(metrics.iter().filter_map(condition).take(NAMED_MAX));
    let to = &rival.site.target;
    if conditions.is_empty() {
        return Some(without_threshold(duel, &metrics, to));
    }
    let mut terms = own.candidate.terms.iter().chain(&rival.candidate.terms);
    let mean = terms.find_map(|term| term.expected);
    let mean = mean.map_or_else(String::new, |mean| {
        format!(
            "; forecasts count with their mean over {} hours",
            mean.hours
        )
    });
    Some(format!("to {to} if {}{mean}", conditions.join(", or ")))
}

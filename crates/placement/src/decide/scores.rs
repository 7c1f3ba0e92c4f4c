//! The score of each site, and the order of the candidates.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::time::Duration;

use krake_model::application::ScoreStrategy;
use krake_model::decision::{Candidate, Expected, Filter, Part, Rejection, Term, Verdict};
use krake_model::legacy::{self, Marker};
use krake_model::metric::MetricDefinition;
use krake_model::report::REACH;
use krake_spec::ResolvedPolicy;
use krake_spec::constraint::Constraint;
use krake_spec::definitions::LOAD;

use super::preference::{self, rank};
use super::{Problem, SiteState, demand, filter, gains};
use crate::price::{cost, weight};

pub(crate) struct Judged<'a> {
    pub(crate) site: &'a SiteState,
    pub(crate) candidate: Candidate,
    pub(super) tie: [u8; 32],
}

/// The order of candidates: the best comes first.
pub(crate) fn order(a: &Judged<'_>, b: &Judged<'_>) -> Ordering {
    let score = |j: &Judged<'_>| j.candidate.score.unwrap_or(f64::NEG_INFINITY);
    let home = |j: &Judged<'_>| rank(j.candidate.home.filter(|_| j.candidate.score.is_some()));
    let wishes = |j: &Judged<'_>| {
        j.candidate
            .score
            .map_or(usize::MAX, |_| j.site.wishes.len())
    };
    home(a)
        .cmp(&home(b))
        .then_with(|| wishes(a).cmp(&wishes(b)))
        .then_with(|| score(b).total_cmp(&score(a)))
        .then_with(|| match (a.candidate.score, b.candidate.score) {
            (None, None) => Ordering::Equal,
            _ => b.tie.cmp(&a.tie),
        })
        .then_with(|| a.site.target.site.cmp(&b.site.target.site))
        .then_with(|| a.site.target.cmp(&b.site.target))
}

/// The site's metrics as they would be if the application ran there.
///
/// A site's `load` includes the application only where it runs. Its share is added at all other
/// sites; otherwise two equal sites would each look better from the other one, and the application
/// would move back and forth permanently. Kubernetes' scheduler also counts a pod's requests in
/// this way (`NodeResourcesFit`, `LeastAllocated`).
///
/// The metrics are only copied for an application whose score or constraints depend on the load,
/// and where it runs with values that are old.
pub(crate) fn expected_metrics<'a>(
    problem: &Problem,
    site: &'a SiteState,
) -> Cow<'a, BTreeMap<String, f64>> {
    let current = problem.current.as_ref();
    if current == Some(&site.target) {
        return site.own_metrics();
    }
    if !depends_on_load(problem) {
        return Cow::Borrowed(&site.metrics);
    }
    let runs_there = current.is_some_and(|current| current.node == site.target.node);
    let load = site.metrics.get(LOAD).filter(|_| !runs_there);
    match load {
        Some(load) if site.site_cpu_millis > 0 => {
            let needed = problem.needs.resources.cpu_millis as f64;
            let load = load + needed / site.site_cpu_millis as f64;
            let mut metrics = BTreeMap::clone(&site.metrics);
            metrics.insert(LOAD.to_owned(), load);
            problem.definitions.derive_from_load(&mut metrics);
            Cow::Owned(metrics)
        }
        _ => Cow::Borrowed(&site.metrics),
    }
}

/// Whether the load of sites changes where the application runs.
pub(crate) fn depends_on_load(problem: &Problem) -> bool {
    let mut require = problem.policy.require.iter();
    weighs_load(problem) || require.any(|constraint| limits_load(problem, constraint))
}

/// Whether the load of sites changes their scores.
pub(super) fn weighs_load(problem: &Problem) -> bool {
    let mut metrics = problem.policy.weights.keys();
    metrics.any(|metric| problem.definitions.depends_on_load(metric))
}

pub(super) fn limits_load(problem: &Problem, constraint: &Constraint) -> bool {
    match constraint {
        Constraint::Metric { name, .. } => problem.definitions.depends_on_load(name),
        _ => false,
    }
}

/// What a metric is worth at a site, from 0 to 1. The coming hours count where it has a forecast.
pub(crate) fn normalized(
    site: &SiteState,
    metric: &str,
    raw: Option<f64>,
    definition: Option<&MetricDefinition>,
) -> f64 {
    let Some((raw, definition)) = raw.zip(definition) else {
        return 0.0;
    };
    let expected = site.outlook.expected(metric, raw);
    definition.normalize(expected.map_or(raw, |(mean, _)| mean))
}

/// Judges all sites of a problem, in their order.
pub(crate) fn judge_all(problem: &Problem) -> Vec<Judged<'_>> {
    let sites = problem.sites.iter();
    let mut judged: Vec<Judged<'_>> = sites.map(|site| judge(problem, site)).collect();
    let is_current = |one: &Judged<'_>| problem.current.as_ref() == Some(&one.site.target);
    let others = judged.iter().filter(|one| !is_current(one));
    let rival = others
        .filter(|one| one.candidate.score.is_some())
        .min_by(|a, b| order(a, b));
    let own = judged.iter().position(is_current);
    if let Some((own, rival)) = own.zip(rival).filter(|_| problem.policy.uses_min_gains) {
        let [here, there] =
            [&judged[own], rival].map(|one| one.candidate.terms.iter().map(|term| term.normalized));
        let bonus = gains::bonus(problem, here, there);
        let own = &mut judged[own].candidate;
        (own.stickiness, own.score) = (bonus, own.score.map(|score| score + bonus));
    }
    judged
}

fn judge<'a>(problem: &Problem, site: &'a SiteState) -> Judged<'a> {
    let is_current = problem.current.as_ref() == Some(&site.target);
    let metrics = expected_metrics(problem, site);
    let mut rejections = Vec::new();
    filter(
        problem,
        site,
        &metrics,
        is_current,
        &mut |filter, message| {
            rejections.push(Rejection {
                filter,
                message: message(),
            });
        },
    );
    let mut terms = Vec::new();
    let (mut sum, mut weight_sum) = (0.0, 0.0);
    for (metric, weight) in &problem.policy.weights {
        let raw = metrics.get(metric).copied();
        let normalized = normalized(site, metric, raw, problem.definitions.get(metric));
        let expected = raw.and_then(|raw| site.outlook.expected(metric, raw));
        sum += weight * normalized;
        weight_sum += weight;
        terms.push(Term {
            metric: metric.clone(),
            raw,
            expected: expected.map(|(mean, origin)| Expected {
                mean,
                hours: site.outlook.hours,
                origin,
            }),
            normalized,
            weight: *weight,
            parts: parts(problem, site, metric, &metrics),
        });
    }
    let mean = if weight_sum > 0.0 {
        sum / weight_sum
    } else {
        0.0
    };
    let stickiness = if is_current && !problem.policy.uses_min_gains {
        bonus(&problem.policy, sum, weight_sum)
    } else {
        0.0
    };
    let suitable = rejections.is_empty();
    let demand = demand::bonus(problem, site).filter(|_| suitable);
    let is_full = |rejection: &Rejection| rejection.filter == Filter::Capacity;
    let needs = &problem.needs.resources;
    let price = || Some(cost(&site.prices, needs, REACH - 1)? / weight(needs));
    let is_only_full = !suitable && rejections.iter().all(is_full);
    let age = site.report_age.unwrap_or(Duration::MAX).as_millis();
    let candidate = Candidate {
        target: site.target.clone(),
        verdict: if suitable {
            Verdict::Suitable
        } else {
            Verdict::Filtered
        },
        score: suitable.then_some(mean + stickiness + demand.unwrap_or(0.0)),
        stickiness,
        demand,
        home: preference::home(problem, site),
        wishes: (site.wishes.iter().filter(|wish| !wish.is_strict))
            .map(|wish| wish.message.clone())
            .collect(),
        room_price: is_only_full.then(price).flatten(),
        terms,
        warnings: site
            .readings
            .iter()
            .filter(|(_, reading)| legacy::read(&reading.problem) == Some(Marker::TooOld))
            .map(|(metric, reading)| {
                format!("{metric} from {}: {}", reading.source, reading.problem)
            })
            .take(3)
            .collect(),
        rejections,
        report_age_ms: u64::try_from(age).unwrap_or(u64::MAX),
        free: site.free,
    };
    Judged {
        site,
        candidate,
        tie: tie(problem, site),
    }
}

/// Where the value of a metric comes from: the values that a derived one was computed from, and the
/// source of each that is not written in the site's configuration.
fn parts(
    problem: &Problem,
    site: &SiteState,
    metric: &str,
    metrics: &BTreeMap<String, f64>,
) -> Vec<Part> {
    let part = |name: &str, value: f64, assumed: bool| {
        let reading = site.readings.get(name);
        Part {
            metric: name.to_owned(),
            value,
            assumed,
            source: reading.map(|reading| reading.source.clone()),
            measured_at: reading.and_then(|reading| reading.measured_at),
        }
    };
    if let Some(parts) = problem.definitions.parts(metric, metrics) {
        let parts = parts.iter();
        return parts
            .map(|(name, value, assumed)| part(name, *value, *assumed))
            .collect();
    }
    match metrics.get(metric) {
        Some(value) if site.readings.contains_key(metric) => vec![part(metric, *value, false)],
        _ => Vec::new(),
    }
}

/// What the stickiness adds to the score of the current site. `sum` is the weighted sum of its
/// metrics.
pub(crate) fn bonus(policy: &ResolvedPolicy, sum: f64, weight_sum: f64) -> f64 {
    let weight = policy.stickiness;
    match policy.strategy {
        ScoreStrategy::Krake if weight_sum > 0.0 => {
            (sum + weight) / (weight_sum + weight) - sum / weight_sum
        }
        ScoreStrategy::Krake | ScoreStrategy::Weighted => weight,
    }
}

/// The rendezvous hash that decides between sites with equal scores.
pub(crate) fn tie(problem: &Problem, site: &SiteState) -> [u8; 32] {
    let mut hasher = blake3::Hasher::new();
    match problem.uid {
        Some(uid) => hasher.update(uid.as_uuid().as_bytes()),
        None => hasher.update(problem.app.to_string().as_bytes()),
    };
    hasher.update(site.target.node.as_bytes());
    hasher.update(site.target.backend.as_bytes());
    *hasher.finalize().as_bytes()
}

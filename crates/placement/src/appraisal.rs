//! Appraises sites for an application without writing a decision record.
//!
//! A node looks at every application again and again, and nearly always nothing changes. These
//! functions use the same filters and the same sums as [`decide`](crate::decide::decide), but
//! format no text and allocate next to nothing.

use std::borrow::Cow;
use std::collections::BTreeMap;

use krake_model::decision::Filter;
use krake_model::metric::MetricDefinition;

use krake_spec::ResolvedPolicy;
use krake_spec::constraint::Constraint;
use krake_workload::needs::Needs;

use crate::decide::preference::{home, rank};
use crate::decide::{
    Problem, SiteState, bonus, depends_on_load, expected_metrics, filter, gains, normalized, tie,
};

/// Whether an application can go to a site.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Entry {
    /// The site has room, or the application runs there.
    Open,
    /// Only room is missing.
    Full,
    /// The site is excluded for another reason.
    Closed,
}

/// What a site is worth to an application.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Appraisal<'a> {
    /// The site.
    pub site: &'a SiteState,
    /// The weighted mean of the normalised metrics, 0 (worst) to 1 (best), without stickiness.
    pub value: f64,
    /// Whether the application can go there.
    pub entry: Entry,
}

/// Appraises all sites of a problem, in their order.
pub fn appraise(problem: &Problem) -> Vec<Appraisal<'_>> {
    let scale = Scale::new(problem);
    let appraised = problem.sites.iter().map(|site| {
        let metrics = scale.metrics(problem, site);
        Appraisal {
            site,
            value: scale.mean(scale.sum(site, &metrics)),
            entry: entry(problem, site, &metrics),
        }
    });
    appraised.collect()
}

/// The best site: `decide` places a new application there. It is the first home that fits, or else
/// the site with the fewest broken wishes and the highest score.
///
/// If it is the site where the application runs, `decide` keeps the application there, and need not
/// be called. Sites are filtered only if they would be the best so far, because a filter costs
/// more than a score.
pub fn best_site(problem: &Problem) -> Option<&SiteState> {
    let scale = Scale::new(problem);
    let mut best: Option<((u32, usize), f64, &SiteState)> = None;
    let is_current = |site: &&SiteState| problem.current.as_ref() == Some(&site.target);
    // The current site comes last, because its bonus may depend on the best other one.
    let others = problem.sites.iter().filter(|site| !is_current(site));
    for site in others.chain(problem.sites.iter().find(is_current)) {
        let metrics = scale.metrics(problem, site);
        let sum = scale.sum(site, &metrics);
        let bonus = match best {
            _ if !is_current(&site) => crate::decide::demand::bonus(problem, site).unwrap_or(0.0),
            Some((.., rival)) if problem.policy.uses_min_gains => {
                let there = scale.metrics(problem, rival);
                gains::bonus(
                    problem,
                    scale.values(site, &metrics),
                    scale.values(rival, &there),
                )
            }
            _ => bonus(&problem.policy, sum, scale.weight_sum),
        };
        let score = scale.mean(sum) + bonus;
        let home = (rank(home(problem, site)), site.wishes.len());
        let wins = best.is_none_or(|(lowest, highest, other)| {
            let order = lowest.cmp(&home).then(score.total_cmp(&highest));
            let order = order.then_with(|| tie(problem, site).cmp(&tie(problem, other)));
            let (ours, theirs) = (&site.target, &other.target);
            let order = order.then_with(|| theirs.site.cmp(&ours.site));
            order.then_with(|| theirs.cmp(ours)).is_gt()
        });
        if wins && entry(problem, site, &metrics) == Entry::Open {
            best = Some((home, score, site));
        }
    }
    best.map(|(_, _, site)| site)
}

/// Whether nothing speaks against the site where the application runs.
pub fn may_stay(problem: &Problem) -> bool {
    let is_current = |site: &&SiteState| problem.current.as_ref() == Some(&site.target);
    let own = problem.sites.iter().find(is_current);
    own.is_some_and(|own| entry(problem, own, &own.own_metrics()) == Entry::Open)
}

fn entry(problem: &Problem, site: &SiteState, metrics: &BTreeMap<String, f64>) -> Entry {
    let is_current = problem.current.as_ref() == Some(&site.target);
    let mut entry = Entry::Open;
    filter(problem, site, metrics, is_current, &mut |filter, _| {
        entry = match (filter, entry) {
            (Filter::Capacity, Entry::Open) => Entry::Full,
            (Filter::Capacity, entry) => entry,
            _ => Entry::Closed,
        };
    });
    entry
}

/// The weights of an application's metrics, with their definitions.
struct Scale<'a> {
    terms: Vec<(&'a String, f64, Option<&'a MetricDefinition>)>,
    weight_sum: f64,
    depends_on_load: bool,
}

impl<'a> Scale<'a> {
    fn new(problem: &'a Problem) -> Self {
        let weights = problem.policy.weights.iter();
        let terms: Vec<_> = weights
            .map(|(metric, weight)| (metric, *weight, problem.definitions.get(metric)))
            .collect();
        let weight_sum = terms.iter().fold(0.0, |sum, (_, weight, _)| sum + weight);
        Self {
            terms,
            weight_sum,
            depends_on_load: depends_on_load(problem),
        }
    }

    fn metrics<'s>(
        &self,
        problem: &Problem,
        site: &'s SiteState,
    ) -> Cow<'s, BTreeMap<String, f64>> {
        if self.depends_on_load || !site.old_metrics.is_empty() {
            expected_metrics(problem, site)
        } else {
            Cow::Borrowed(&site.metrics)
        }
    }

    /// The normalised values of a site, in the order of the weights.
    fn values(
        &self,
        site: &SiteState,
        metrics: &BTreeMap<String, f64>,
    ) -> impl Iterator<Item = f64> {
        // Weights and metrics have the same order, so one walk finds all. Most names differ in
        // length, and are told apart without reading them.
        let mut reported = metrics.iter();
        self.terms.iter().map(move |(metric, _, definition)| {
            let raw = match reported.find(|(name, _)| name == metric) {
                Some((_, raw)) => Some(raw),
                // The site does not report this metric, and the walk has passed the others.
                None => metrics.get(*metric),
            };
            normalized(site, metric, raw.copied(), *definition)
        })
    }

    /// The weighted sum, in the order in which `decide` adds it up.
    fn sum(&self, site: &SiteState, metrics: &BTreeMap<String, f64>) -> f64 {
        let terms = self.terms.iter().zip(self.values(site, metrics));
        terms.fold(0.0, |sum, ((_, weight, _), value)| sum + weight * value)
    }

    fn mean(&self, sum: f64) -> f64 {
        if self.weight_sum > 0.0 {
            sum / self.weight_sum
        } else {
            0.0
        }
    }
}

/// The places that could run an application if they were empty, unless all could. Cordons and
/// constraints on metrics change all the time, and are left out.
pub fn allowed_places(
    policy: &ResolvedPolicy,
    needs: &Needs,
    sites: &[SiteState],
    here: &str,
) -> Option<Vec<String>> {
    // Jobs can run in turn.
    let at_once = if needs.runs.is_empty() {
        needs.resources
    } else {
        needs.largest
    };
    let suits = |site: &SiteState| {
        let holds = |constraint: &Constraint| {
            matches!(constraint, Constraint::Metric { .. })
                || constraint.check(&site.labels, &site.metrics).is_ok()
        };
        let has = |name: &String| {
            (site.room.iter()).all(|room| room.others.contains_key(name) || room.may_have(name))
        };
        // A site that does not answer reports no capacity.
        let is_large_enough = site.total.pods == 0 || at_once.fits(&site.total);
        policy.require.iter().all(holds)
            && is_large_enough
            && needs.others.iter().all(has)
            && needs.kinds.is_subset(&site.kinds)
            && site.gateway >= policy.gateway
    };
    let all = sites.iter().filter(|site| !site.runs_nothing);
    let named = all.clone().map(|site| (site, site.target.to_string()));
    let allowed = named.filter(|(site, place)| place == here || suits(site));
    let allowed: Vec<String> = allowed.map(|(_, place)| place).collect();
    (allowed.len() < all.count()).then_some(allowed)
}

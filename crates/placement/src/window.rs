//! When and where a Job starts that may wait.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use krake_model::Timestamp;
use krake_model::decision::Target;
use krake_model::forecast::{Forecast, Origin};
use krake_spec::definitions::Definitions;

use crate::appraisal::{Entry, appraise};
use crate::decide::preference::{home, rank};
use crate::decide::{Problem, SiteState, tie};
use crate::pauses::{Hours, Span};

/// What waiting must add to the score: 1 g/kWh for an application that weighs only carbon.
pub const GAIN_MIN: f64 = 0.001;
/// The time to pull images and start pods, in milliseconds.
const STARTING_MS: u64 = 5 * 60_000;
/// Equal Jobs start within this time, in milliseconds.
pub(crate) const SPREAD_MS: u64 = 10 * 60_000;

/// The time in which a Job has to run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Window {
    /// When the Job was created.
    pub submitted: Timestamp,
    /// When it has to be finished.
    pub deadline: Timestamp,
    /// How long it runs.
    pub duration: Duration,
    /// A number that differs between Jobs, so that equal ones start at different times.
    pub seed: u64,
    /// Whether it may run in several parts, with pauses between them.
    pub is_resumable: bool,
}

impl Window {
    pub(crate) fn millis(&self) -> u64 {
        u64::try_from(self.duration.as_millis()).unwrap_or(u64::MAX)
    }

    /// The milliseconds for which the Job could wait at most.
    fn slack(&self) -> u64 {
        let whole = self.deadline.millis_since(self.submitted);
        whole.saturating_sub(self.millis())
    }

    /// The last time at which the Job starts. It leaves a margin for starting, and for a run that
    /// takes a tenth longer.
    pub fn latest_start(&self) -> Timestamp {
        let margin = (STARTING_MS + self.millis() / 10).min(self.slack() / 4);
        self.submitted.plus_millis((self.slack() - margin) as i64)
    }

    /// How far from a full hour, or from the latest start, this Job begins.
    pub(crate) fn offset(&self, forecast: &Forecast) -> i64 {
        let spread = SPREAD_MS.min(u64::from(forecast.hour_millis) / 6);
        (self.seed % spread.min(self.slack() / 8).max(1)) as i64
    }
}

/// Where and when a Job should start.
#[derive(Clone, Debug, PartialEq)]
pub struct Start {
    /// The site.
    pub target: Target,
    /// The time. The Job starts at once unless this is in the future.
    pub at: Timestamp,
    /// Whether the choice rests on a site's guess.
    pub is_guessed: bool,
    /// The mean of each weighted metric over the run: if it started now at the best site, and as
    /// chosen.
    pub gains: BTreeMap<String, (f64, f64)>,
    /// The runs of a resumable Job.
    pub hours: Vec<Span>,
}

/// A run at one site from one time.
#[derive(Clone)]
struct Run<'a> {
    site: &'a SiteState,
    from: Timestamp,
    /// Its parts, if it may pause.
    hours: Vec<Span>,
    means: BTreeMap<String, f64>,
    /// The score, less what waiting must gain.
    score: f64,
    /// The same without the limits of the metrics' ranges, so that a site beyond them still has
    /// better and worse hours.
    unclamped: f64,
}

/// The first of the runs with the highest value.
fn best<'a>(runs: impl Iterator<Item = Run<'a>>, value: fn(&Run<'a>) -> f64) -> Option<Run<'a>> {
    runs.reduce(|best, next| match value(&next) > value(&best) {
        true => next,
        false => best,
    })
}

/// Chooses the site and the time with the best score over the run. Of equal sites, the first wins.
///
/// The answer holds until a forecast changes. `None` if there is no site.
pub fn best_start<'a>(
    sites: &[&'a SiteState],
    weights: &BTreeMap<String, f64>,
    definitions: &Definitions,
    window: &Window,
    now: Timestamp,
) -> Option<Start> {
    let latest = window.latest_start();
    let end = |from: Timestamp| from.plus_millis(window.millis().min(1 << 62) as i64);
    let total: f64 = weights.values().sum();
    let scored = |site: &'a SiteState, from, hours, means: BTreeMap<String, f64>| {
        let waiting = if from > now { GAIN_MIN } else { 0.0 };
        let (mut score, mut unclamped) = (-waiting, -waiting);
        for (metric, weight) in weights.iter().filter(|(_, weight)| **weight > 0.0) {
            if let Some((mean, definition)) = means.get(metric).zip(definitions.get(metric)) {
                score += weight / total * definition.normalize(*mean);
                unclamped += weight / total * definition.position(*mean);
            }
        }
        Run {
            site,
            from,
            hours,
            means,
            score,
            unclamped,
        }
    };
    let run = |site: &'a SiteState, from| {
        let means = (site.outlook).means(&site.metrics, definitions, from, end(from));
        scored(site, from, Vec::new(), means)
    };
    let of_sites = sites.iter().filter_map(|site| {
        if window.is_resumable {
            let hours = Hours {
                site,
                weights,
                definitions,
                now,
            };
            let runs = hours.first(window);
            let means = hours.means(&runs);
            return Some(scored(site, runs.first()?.0, runs, means));
        }
        let runs = times(site, now, latest).map(|from| run(site, from));
        best(runs, |run| run.unclamped)
    });
    let chosen = best(of_sites, |run| run.score)?;
    let at_once = best(sites.iter().map(|site| run(site, now)), |run| run.score)?;
    let outlook = &chosen.site.outlook;
    let at = match outlook.forecasts.values().next() {
        _ if window.is_resumable => chosen.from.min(latest),
        Some(forecast) => {
            // A Job that has waited for the present hour keeps its place in it. The site's report
            // may still be that of the hour before.
            let hour = forecast.time_of(forecast.hour_of(now));
            let has_waited = chosen.from == now && window.submitted < hour;
            let offset = window.offset(forecast);
            let at = match (has_waited, chosen.from > now) {
                (true, _) => hour.plus_millis(offset),
                (false, true) => chosen.from.plus_millis(offset),
                (false, false) => now,
            };
            at.min(latest.plus_millis(-offset)).max(now.min(latest))
        }
        None => now.min(latest),
    };
    let weighted = weights.iter().filter(|(_, weight)| **weight > 0.0);
    let last = chosen.hours.last().map_or(end(chosen.from), |run| run.1);
    let mut origins =
        (weighted.clone()).filter_map(|(metric, _)| outlook.origin(metric, definitions, last));
    let gains = weighted.filter_map(|(metric, _)| {
        let both = (*at_once.means.get(metric)?, *chosen.means.get(metric)?);
        Some((metric.clone(), both))
    });
    Some(Start {
        target: chosen.site.target.clone(),
        at,
        is_guessed: origins.any(|origin| origin != Origin::Published),
        gains: gains.collect(),
        hours: chosen.hours,
    })
}

/// The times at which a run may begin at a site: now, at the full hours of its forecasts, and last.
fn times(site: &SiteState, now: Timestamp, latest: Timestamp) -> impl Iterator<Item = Timestamp> {
    let forecasts = site.outlook.forecasts.values();
    let longest = forecasts.max_by_key(|forecast| forecast.values.len());
    let hours = longest.into_iter().flat_map(move |forecast| {
        let hours = forecast.hour_of(now) + 1..=forecast.values.len();
        let hours = hours.map(|later| forecast.time_of(later));
        hours.take_while(move |time| *time < latest)
    });
    let last = (latest > now).then_some(latest);
    [now].into_iter().chain(hours).chain(last)
}

/// The same over the sites that can take an application now. Its home and its wishes come before
/// scores, as in any decision.
pub fn start_of(problem: &Problem, window: &Window) -> Option<Start> {
    let open = appraise(problem).into_iter();
    let open = open.filter(|one| one.entry == Entry::Open);
    let mut sites: Vec<&SiteState> = open.map(|one| one.site).collect();
    let preference = |site: &SiteState| (rank(home(problem, site)), site.wishes.len());
    let first = sites.iter().map(|site| preference(site)).min()?;
    sites.retain(|site| preference(site) == first);
    sites.sort_by_cached_key(|site| Reverse(tie(problem, site)));
    let (weights, definitions) = (&problem.policy.weights, &problem.definitions);
    best_start(&sites, weights, definitions, window, problem.now)
}

#[cfg(test)]
pub(crate) mod tests {
    use std::collections::BTreeSet;
    use std::sync::Arc;

    use krake_model::NodeId;
    use krake_spec::outlook::Outlook;
    use proptest::prelude::*;

    use super::*;

    const HOUR: i64 = 3_600_000;

    pub(crate) fn at(hours: f64) -> Timestamp {
        Timestamp::from_millis((hours * HOUR as f64) as i64)
    }

    /// A site with these values of carbon from hour 0 on, as it reports them at `now`.
    pub(crate) fn site(name: &str, carbon: &[f64], now: Timestamp) -> SiteState {
        let steps = (0..).map(f64::from).map(at).zip(carbon.iter().copied());
        let (past, future): (Vec<_>, Vec<_>) = steps.partition(|(time, _)| *time <= now);
        let present = past.last().unwrap().1;
        let forecast = Forecast::new(now, HOUR as u32, present, &future, &[]);
        let metrics = BTreeMap::from([("carbon".to_owned(), present)]);
        let forecasts = [("carbon".to_owned(), forecast)].into();
        SiteState {
            outlook: Arc::new(Outlook::new(forecasts, &metrics, &Definitions::default())),
            metrics: metrics.into(),
            ..SiteState::unreported(Target {
                node: NodeId::from_bytes([1; 32]),
                site: name.to_owned(),
                backend: "default".to_owned(),
            })
        }
    }

    fn window(within: f64, seed: u64) -> Window {
        Window {
            submitted: at(0.5),
            deadline: at(0.5 + within),
            duration: Duration::from_secs(2 * 3600),
            seed,
            is_resumable: false,
        }
    }

    fn start(sites: &[(&str, &[f64])], window: &Window, now: Timestamp) -> Start {
        let sites: Vec<_> = sites.iter().map(|one| site(one.0, one.1, now)).collect();
        let weights = [("carbon".to_owned(), 1.0)].into();
        let sites: Vec<_> = sites.iter().collect();
        best_start(&sites, &weights, &Definitions::default(), window, now).unwrap()
    }

    const NOON: &[f64] = &[400.0, 400.0, 50.0, 400.0, 100.0, 100.0, 400.0, 400.0];

    #[test]
    fn site_and_hour_are_chosen_together_for_the_whole_run() {
        let sites = [("even", &[300.0; 8][..]), ("sunny", NOON)];
        let chosen = start(&sites, &window(7.0, 0), at(0.5));
        assert_eq!((&*chosen.target.site, chosen.at), ("sunny", at(4.0)));
        assert_eq!(chosen.gains["carbon"], (300.0, 100.0));
        assert!(!chosen.is_guessed);
        let hurried = start(&sites, &window(2.0, 0), at(0.5));
        assert_eq!((&*hurried.target.site, hurried.at), ("even", at(0.5)));
    }

    #[test]
    fn a_job_waits_only_for_a_gain_also_beyond_the_range_of_the_metric() {
        let begins = |carbon: &[f64]| start(&[("a", carbon)], &window(7.0, 0), at(0.5)).at;
        assert_eq!(begins(&[300.0, 300.0, 300.0, 299.5]), at(0.5));
        assert_eq!(begins(&[1500.0, 1500.0, 1500.0, 1200.0]), at(3.0));
    }

    #[test]
    fn equal_jobs_keep_different_minutes_when_their_hour_has_come() {
        let minutes = (0..20).map(|number| {
            let window = window(7.0, number * 7_919_113);
            let planned = start(&[("a", NOON)], &window, at(0.5)).at;
            assert_eq!(start(&[("a", NOON)], &window, at(4.0)).at, planned);
            assert_eq!(start(&[("a", NOON)], &window, planned).at, planned);
            let (late, weights) = (site("a", NOON, at(3.9)), [("carbon".into(), 1.0)].into());
            let again = best_start(
                &[&late],
                &weights,
                &Definitions::default(),
                &window,
                at(4.0),
            );
            assert_eq!(again.unwrap().at, planned);
            planned.millis_since(at(4.0)) / 60_000
        });
        let minutes: BTreeSet<u64> = minutes.collect();
        assert!(
            minutes.len() > 5 && minutes.last() < Some(&10),
            "{minutes:?}"
        );
    }

    proptest! {
        #[test]
        fn a_job_starts_in_time_whatever_the_forecast_says(
            carbon in prop::collection::vec(0.0..1000.0, 1..60),
            within in 0.0..50.0,
            now in 0.5..60.0,
            seed: u64,
        ) {
            let window = window(within, seed);
            let latest = window.latest_start();
            prop_assert!(start(&[("a", &carbon)], &window, at(now)).at <= latest);
            prop_assert!(latest == window.submitted || latest.plus_millis(2 * HOUR) <= window.deadline);
        }
    }
}

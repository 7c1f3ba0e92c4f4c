//! The sites in each hour of a replay, as the world in which the owner decides.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{bail, ensure};
use krake_model::decision::Target;
use krake_model::forecast::{Forecast, HOURS_MAX, PAST_HOURS};
use krake_model::{NodeId, Resources, Steady, Timestamp, Viewed as _};
use krake_owner::world::{Liveness, World};
use krake_placement::decide::SiteState;
use krake_placement::near::Geography;
use krake_savings::{Day, Hour, Watts};
use krake_spec::definitions::{Definitions, LOAD};
use krake_spec::outlook::Outlook;

use crate::apps::Played;
use crate::sites::{self, Site};
use crate::{HOUR, Replay};

/// The longest period: ten years. A longer one is a wrong date.
const HOURS_PLAYED_MAX: i64 = 10 * 366 * 24;

/// The metrics of a grid. They change all the time, so an old value says nothing.
const OF_GRID: [&str; 2] = ["carbon", "price"];
/// The minutes for which their values count when they are overdue: the default `maxAge`.
const AGE_MAX: i64 = 6 * 60;

/// The mean of each metric in each hour. There is none before the first row, and in long gaps.
type Hourly = BTreeMap<String, Vec<Option<f64>>>;

/// A site's whole capacity, its values that the table lacks, and those that the table has.
type Recorded = (Resources, BTreeMap<String, f64>, Hourly);

/// The sites at one hour.
pub(crate) struct Grid {
    sites: Vec<SiteState>,
    recorded: Vec<Recorded>,
    definitions: Arc<Definitions>,
    geography: Geography,
    /// The first hour and the one after the last, counted from 1970.
    span: (i64, i64),
    now: Timestamp,
}

/// How many minutes a value of a grid applies if no other follows: for the usual step of its series,
/// and then as long as a node would count it. A single value is a constant.
fn lifetime(metric: &str, steps: &BTreeMap<i64, f64>) -> Option<i64> {
    let pairs = steps.keys().zip(steps.keys().skip(1));
    let mut lengths = Vec::from_iter(pairs.map(|(from, to)| to - from));
    lengths.sort_unstable();
    let usual = *lengths.get(lengths.len().saturating_sub(1) / 2)?;
    // Months differ in their lengths.
    OF_GRID
        .contains(&metric)
        .then_some(usual + AGE_MAX.max(usual / 8))
}

/// The means of full hours. A value applies until the next one, or for its `lifetime`.
fn hourly(
    steps: &BTreeMap<i64, f64>,
    lifetime: Option<i64>,
    (first, end): (i64, i64),
) -> Vec<Option<f64>> {
    let mut sums = vec![(0.0, 0.0); (end - first) as usize];
    let nexts = steps.keys().skip(1).copied().chain([end * 60]);
    for ((from, value), next) in steps.iter().zip(nexts) {
        let until = lifetime.map_or(next, |lifetime| next.min(from + lifetime));
        for hour in from.div_euclid(60)..=(until - 1).div_euclid(60) {
            let minutes = (until.min(hour * 60 + 60) - (hour * 60).max(*from)) as f64;
            let sum = &mut sums[(hour - first) as usize];
            *sum = (sum.0 + value * minutes, sum.1 + minutes);
        }
    }
    let mean = |(sum, minutes): (f64, f64)| (minutes > 0.0).then(|| sum / minutes);
    sums.into_iter().map(mean).collect()
}

/// The sites that the table has values for. `notes` gets what is left out.
fn sites_of<'a>(replay: &'a Replay, apps: &[Played], notes: &mut Vec<String>) -> Vec<Site<'a>> {
    let Some(objects) = &replay.sites else {
        let kinds = apps.iter().flat_map(Played::kinds).cloned();
        return sites::of_zones(&replay.table, kinds.collect());
    };
    let mut all = Vec::new();
    for object in objects {
        let name = object.view().name();
        match sites::of_object(&replay.table, object) {
            Some(backends) => all.extend(backends),
            None => notes.push(format!(
                "left out: the site {name}, because it has not reported, or the file has neither its name, grid zone nor country"
            )),
        }
    }
    all
}

/// Refuses values in another unit, which would all count as the worst or the best.
fn check_units(replay: &Replay, notes: &mut Vec<String>) -> anyhow::Result<()> {
    let mut metrics = BTreeMap::<&String, Vec<_>>::new();
    for (zone, series) in replay.table.zones() {
        for (metric, steps) in series {
            metrics
                .entry(metric)
                .or_default()
                .push((zone.to_uppercase(), steps));
        }
    }
    let mut has_metric = false;
    for (metric, zones) in metrics {
        let definitions = &replay.definitions;
        let Some(definition) = definitions.get(metric) else {
            notes.push(format!(
                "left out: the column `{metric}`, because it is no metric"
            ));
            continue;
        };
        if let Some(inputs) = definitions.inputs(metric) {
            let inputs = Vec::from_iter(inputs.iter().cloned()).join(", ");
            bail!("the column `{metric}` is a derived metric: give its inputs instead ({inputs})");
        }
        has_metric = true;
        let is_far = |value: &&f64| !(-3.0..=4.0).contains(&definition.position(**value));
        let (min, max, unit) = (definition.min, definition.max, &definition.unit);
        for (zone, steps) in zones {
            let far: Vec<&f64> = steps.values().filter(is_far).collect();
            let Some(example) = far.first() else {
                continue;
            };
            let found = format!(
                "{} of {} values of {metric} in {zone}, such as {example}, are far outside its range of {min} to {max}",
                far.len(),
                steps.len()
            );
            ensure!(
                far.len() * 2 <= steps.len(),
                "{found}: name their unit in the header, as in `price [EUR/MWh]`, or write them in {unit}"
            );
            notes.push(format!("warning: {found}: check that they are in {unit}"));
        }
    }
    ensure!(
        has_metric,
        "no column of the file is a metric, such as `carbon` or `price`"
    );
    Ok(())
}

/// Warns of zones that lack values which other zones or hours have. `first` is the first hour.
fn gaps(sites: &[Site], recorded: &[Recorded], first: i64) -> BTreeSet<String> {
    let mut warnings = BTreeSet::new();
    for metric in OF_GRID {
        let counts = sites.iter().filter_map(|site| site.series.get(metric));
        let Some(most) = counts.map(BTreeMap::len).max() else {
            continue;
        };
        let mut without = BTreeSet::new();
        for (site, (_, constant, series)) in sites.iter().zip(recorded) {
            let zone = site.zone.to_uppercase();
            let Some(means) = series.get(metric) else {
                without.extend((!constant.contains_key(metric)).then_some(zone));
                continue;
            };
            if most > 1 && site.series[metric].len() == 1 {
                warnings.insert(format!(
                    "warning: {zone} has one {metric}, which applies until the end: check the zone's name"
                ));
            } else if let Some(at) = means.iter().position(Option::is_none) {
                warnings.insert(format!(
                    "warning: {zone} has no {metric} in {} of {} hours, first at {}. Placement counts it as missing then",
                    means.iter().filter(|mean| mean.is_none()).count(),
                    means.len(),
                    Timestamp::from_millis((first + at as i64) * HOUR).to_seconds_string()
                ));
            }
        }
        if !without.is_empty() {
            let zones = Vec::from_iter(without).join(", ");
            warnings.insert(format!("warning: there is no {metric} for {zones}"));
        }
    }
    warnings
}

impl Grid {
    pub(crate) fn new(
        replay: &Replay,
        apps: &[Played],
        notes: &mut Vec<String>,
    ) -> anyhow::Result<Self> {
        check_units(replay, notes)?;
        let sites = sites_of(replay, apps, notes);
        ensure!(
            !sites.is_empty(),
            "the file has no values for any site: write a name, grid zone or country into the column `site`"
        );
        let used: BTreeSet<&str> = sites.iter().map(|site| &*site.zone).collect();
        let left_out = replay.table.left_out(|zone| used.contains(zone));
        notes.extend(left_out.iter().map(|what| format!("left out: {what}")));
        let hours = || replay.table.minutes().map(|minute| minute.div_euclid(60));
        let span = (hours().min().unwrap_or(0), hours().max().unwrap_or(0) + 1);
        let [since, until] = [span.0, span.1].map(|hour| Timestamp::from_millis(hour * HOUR));
        ensure!(
            span.1 - span.0 <= HOURS_PLAYED_MAX,
            "the file reaches from {} to {}, more than ten years: check its dates",
            since.to_seconds_string(),
            until.to_seconds_string()
        );
        let definitions = Arc::clone(&replay.definitions);
        let recorded = sites.iter().map(|site| {
            let series = site.series.iter();
            let series = series.filter(|(metric, _)| definitions.contains_key(*metric));
            let series = series.map(|(metric, steps)| {
                (metric.clone(), hourly(steps, lifetime(metric, steps), span))
            });
            let series: Hourly = series.collect();
            let mut constant = BTreeMap::clone(&site.state.metrics);
            constant.retain(|metric, _| {
                !series.contains_key(metric) && definitions.inputs(metric).is_none()
            });
            (site.state.free, constant, series)
        });
        let recorded = Vec::from_iter(recorded);
        notes.extend(gaps(&sites, &recorded, span.0));
        let positions = sites.iter();
        let positions = positions.filter_map(|site| Some((site.state.target.node, site.position?)));
        Ok(Self {
            recorded,
            geography: Geography {
                positions: positions.collect(),
                rtts_micros: Arc::default(),
            },
            sites: sites.into_iter().map(|site| site.state).collect(),
            definitions,
            span,
            now: since,
        })
    }

    pub(crate) fn period(&self) -> (Timestamp, Timestamp) {
        let time = |hour| Timestamp::from_millis(hour * HOUR);
        (time(self.span.0), time(self.span.1))
    }

    pub(crate) const fn hours(&self) -> usize {
        (self.span.1 - self.span.0) as usize
    }

    /// Gives the sites the values of an hour. Their forecasts see only the past, and the hours that
    /// are `known`.
    pub(crate) fn advance(&mut self, hour: usize, known: &BTreeMap<String, usize>) {
        let time = |hour: usize| Timestamp::from_millis((self.span.0 + hour as i64) * HOUR);
        self.now = time(hour);
        for (site, (room, constant, series)) in self.sites.iter_mut().zip(&self.recorded) {
            let (mut values, mut forecasts) = (constant.clone(), BTreeMap::new());
            (site.site_cpu_millis, site.total) = (room.cpu_millis, *room);
            let used = room.saturating_sub(&site.free).cpu_millis;
            values.insert(LOAD.to_owned(), used as f64 / room.cpu_millis.max(1) as f64);
            for (metric, means) in series {
                let Some(present) = means[hour] else {
                    continue;
                };
                let ahead = known.get(metric).map_or(0, |ahead| HOURS_MAX.min(*ahead));
                let future = (hour + 1..means.len()).take(ahead);
                let future = future.filter_map(|later| Some((time(later), means[later]?)));
                let past = &means[hour.saturating_sub(PAST_HOURS)..hour];
                let future = Vec::from_iter(future);
                let forecast = Forecast::new(self.now, HOUR as u32, present, &future, past);
                values.insert(metric.clone(), present);
                forecasts.insert(metric.clone(), forecast);
            }
            site.metrics = self.definitions.judge(values, |_| None).current.into();
            site.outlook = Arc::new(Outlook::new(forecasts, &site.metrics, &self.definitions));
        }
    }

    /// Moves the room of a copy.
    pub(crate) fn shift(&mut self, from: Option<&Target>, to: Option<&Target>, needs: &Resources) {
        for site in &mut self.sites {
            krake_owner::what_if::shift(site, (from, to), needs, &self.definitions);
        }
    }

    /// The days that the sites would have accounted.
    pub(crate) fn days(&self) -> Vec<Day> {
        let pue = self.definitions.specs.get("pue");
        let pue = pue.and_then(|spec| spec.assumed).unwrap_or(1.0);
        let (first, end) = self.span;
        let mut days = Vec::new();
        for (site, (_, constant, series)) in self.sites.iter().zip(&self.recorded) {
            for day in (first - first.rem_euclid(24)..end).step_by(24) {
                let means = |metric: &str| {
                    let mean = |hour: i64| {
                        let at = usize::try_from(hour - first).ok()?;
                        let recorded = series.get(metric).and_then(|means| *means.get(at)?);
                        let value = recorded.or(constant.get(metric).copied());
                        value.or((metric == "pue").then_some(pue))
                    };
                    (metric.to_owned(), (day..day + 24).map(mean).collect())
                };
                days.push(Day {
                    place: site.target.to_string(),
                    start: day * HOUR,
                    hour: Hour::default(),
                    watts: Watts::default(),
                    spans: vec![(day.max(first) * HOUR, (day + 24).min(end) * HOUR)],
                    outages: Vec::new(),
                    metrics: ["carbon", "price", "pue"].map(means).into(),
                });
            }
        }
        days
    }
}

impl World for Grid {
    fn sites(&self) -> &[SiteState] {
        &self.sites
    }
    fn liveness(&self, _: &NodeId, _: Duration) -> Liveness {
        Liveness::Alive
    }
    fn lost_after(&self, _: &Target) -> Duration {
        Duration::ZERO
    }
    fn silence(&self, _: &Target) -> Duration {
        Duration::ZERO
    }
    fn has_left(&self, _: &NodeId) -> bool {
        false
    }
    fn isolated(&self) -> bool {
        false
    }
    fn awaits_members(&self) -> bool {
        false
    }
    fn definitions(&self) -> &Arc<Definitions> {
        &self.definitions
    }
    fn geography(&self) -> &Geography {
        &self.geography
    }
    fn decided_by(&self) -> &'static str {
        "replay"
    }
    fn now(&self) -> Timestamp {
        self.now
    }
    fn steady(&self) -> Steady {
        Steady::default().plus_millis(self.now.millis_since(self.period().0) as i64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_hour_has_the_mean_of_its_rows_and_a_gap_has_the_last_value() {
        let steps = [(90, 4.0), (120, 10.0), (165, 2.0)].into();
        assert_eq!(
            hourly(&steps, None, (0, 4)),
            [None, Some(4.0), Some(8.0), Some(2.0)]
        );
    }
}

//! The stored days of all places: when each place accounted, and its values.

use std::collections::{BTreeMap, BTreeSet};

use krake_model::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::power::Watts;
use crate::records::{Day, HOURS_KEPT, Hour, Span, site_of};

/// Time that a write may take beyond its interval before the place counts as silent.
const LATE_MILLIS: i64 = 10_000;

/// The time that a user asks about.
#[derive(Clone, Copy, Debug)]
pub struct Period {
    /// Its start.
    pub since: Timestamp,
    /// Its end.
    pub until: Timestamp,
    /// The present.
    pub now: Timestamp,
}

/// A time in which a place did not account: its node was down, or its backend did not answer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Failure {
    /// The place.
    pub site: String,
    /// The start.
    pub from: Timestamp,
    /// The end, unless the failure lasts.
    pub to: Option<Timestamp>,
}

/// The hourly values of one place.
#[derive(Clone, Debug, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct SiteHistory {
    site: String,
    since: Timestamp,
    until: Timestamp,
    hour_seconds: f64,
    watts: Watts,
    times: Vec<Timestamp>,
    metrics: BTreeMap<String, Vec<Option<f64>>>,
    failures: Vec<Failure>,
}

#[derive(Debug, Default)]
pub(crate) struct Place {
    pub(crate) days: Vec<Day>,
    /// The accounted times, in order and without overlaps.
    pub(crate) spans: Vec<Span>,
    /// Whether its next write is not overdue.
    pub(crate) is_current: bool,
}

/// The days of all places, seen through a window of whole hours.
#[derive(Debug)]
pub struct History {
    pub(crate) hour: Hour,
    pub(crate) window: Span,
    pub(crate) places: BTreeMap<String, Place>,
    /// The places that exist now.
    present: BTreeSet<String>,
}

/// Sorts spans, and joins those that touch.
pub(crate) fn merged(mut spans: Vec<Span>) -> Vec<Span> {
    spans.retain(|(from, to)| from < to);
    spans.sort_unstable();
    spans.dedup_by(|next, before| {
        let touches = next.0 <= before.1;
        if touches {
            before.1 = before.1.max(next.1);
        }
        touches
    });
    spans
}

/// The parts of merged `spans` that lie within `(from, to)`.
pub(crate) fn within(spans: &[Span], (from, to): Span) -> impl Iterator<Item = Span> {
    let later = &spans[spans.partition_point(|span| span.1 <= from)..];
    let parts = later
        .iter()
        .map(move |span| (span.0.max(from), span.1.min(to)));
    parts.take_while(|(from, to)| from < to)
}

/// The parts of `(from, to)` that merged `spans` leave open.
pub(crate) fn outside(spans: &[Span], (mut from, to): Span) -> Vec<Span> {
    let mut gaps = Vec::new();
    for span in within(spans, (from, to)).chain([(to, to)]) {
        gaps.extend((from < span.0).then_some((from, span.0)));
        from = span.1;
    }
    gaps
}

impl History {
    /// Orders the stored days. `present` has the places that exist now.
    pub fn new(mut days: Vec<Day>, present: BTreeSet<String>, period: Period) -> Self {
        let now = period.now.as_millis();
        days.retain(|day| day.start <= now);
        // A testnet may have been restarted with another length of the hour.
        let newest = days.iter().max_by_key(|day| day.spans.last().copied());
        let hour = newest.map(|day| day.hour).unwrap_or_default();
        let mut places = BTreeMap::<String, Place>::new();
        for day in days.into_iter().filter(|day| day.hour == hour) {
            let place = places.entry(day.place.clone()).or_default();
            place.spans.extend(&day.spans);
            place.days.push(day);
        }
        let due = now - 2 * hour.saved_every() - LATE_MILLIS;
        for place in places.values_mut() {
            place.spans = merged(std::mem::take(&mut place.spans));
            place.is_current = place.spans.last().is_some_and(|(_, to)| *to >= due);
        }
        // The window waits for each write that is not overdue, or it would lack that place's time.
        let current = places.values().filter(|place| place.is_current);
        let written = current
            .filter_map(|place| Some(place.spans.last()?.1))
            .min();
        // A place that has restarted, or was cut off, ends between the times at which all write.
        let written = written.map(|time| time - time.rem_euclid(hour.saved_every()));
        let until = period
            .until
            .as_millis()
            .min(written.unwrap_or(now).min(now));
        let starts = places.values().filter_map(|place| place.spans.first());
        let since = starts.map(|(from, _)| *from).min().unwrap_or(until);
        let since = since.max(period.since.as_millis());
        let since = since.max(until - HOURS_KEPT * hour.millis());
        let start = match since < until {
            true => since - since.rem_euclid(hour.millis()),
            false => until,
        };
        Self {
            hour,
            window: (start, until),
            places,
            present,
        }
    }

    /// The whole period of a replay, which may be longer than sites keep their days.
    pub fn whole(days: Vec<Day>, period: Period) -> Self {
        Self {
            window: (period.since.as_millis(), period.until.as_millis()),
            ..Self::new(days, BTreeSet::new(), period)
        }
    }

    /// Where the part of a span that lies in the hour `at` would have been without waiting: two
    /// hours with their shares. What lies before the window stays in its hour.
    pub(crate) fn earlier(&self, span: Span, at: usize, waited: u64) -> [(usize, f64); 2] {
        let start = self.window.0 + at as i64 * self.hour.millis();
        let part = (span.0.max(start), span.1.min(start + self.hour.millis()));
        let mut hours = [(at, self.hour.count(part)), (at, 0.0)];
        let from = part.0.saturating_sub_unsigned(waited);
        if waited > 0 && from >= self.window.0 {
            let earlier = self.hours((from, from + part.1 - part.0));
            hours
                .iter_mut()
                .zip(earlier)
                .for_each(|(one, then)| *one = then);
        }
        hours
    }

    /// The start of each hour of the window.
    pub(crate) fn times(&self) -> Vec<Timestamp> {
        let hours = self.hour.split(self.window);
        let times = hours.map(|(_, (from, _))| Timestamp::from_millis(from));
        times.collect()
    }

    /// Splits a span of the window at full hours. Yields each hour's position, and its share.
    pub(crate) fn hours(&self, span: Span) -> impl Iterator<Item = (usize, f64)> {
        let (hour, first) = (self.hour, self.window.0.div_euclid(self.hour.millis()));
        let parts = hour.split(span);
        parts.map(move |(number, part)| ((number - first) as usize, hour.count(part)))
    }

    /// The hours of a day that lie in the window: their positions there, and in the day.
    pub(crate) fn hours_of(&self, day: &Day) -> impl Iterator<Item = (usize, usize)> {
        let (length, start) = (self.hour.millis(), day.start);
        let span = (
            start.max(self.window.0),
            (start + 24 * length).min(self.window.1),
        );
        let skipped = ((span.0 - start) / length) as usize;
        self.hours(span).map(|(at, _)| at).zip(skipped..)
    }

    /// The failures of the places that `selects` accepts, oldest first.
    pub(crate) fn failures(&self, selects: impl Fn(&str) -> bool) -> Vec<Failure> {
        let mut failures = Vec::new();
        for (name, place) in self.places.iter().filter(|(name, _)| selects(name)) {
            let between = place.spans.windows(2).map(|pair| (pair[0].1, pair[1].0));
            let outages = place.days.iter().flat_map(|day| day.outages.clone());
            let ended = merged(between.chain(outages).collect()).into_iter();
            let ended = ended.map(|(from, to)| (from, Some(to)));
            let is_silent = !place.is_current && self.present.contains(name);
            let last = place.spans.last().filter(|_| is_silent);
            let all = ended.chain(last.map(|(_, to)| (*to, None)));
            let shown = all.filter(|(from, to)| {
                *from < self.window.1 && to.is_none_or(|to| to > self.window.0)
            });
            failures.extend(shown.map(|(from, to)| Failure {
                site: name.clone(),
                from: Timestamp::from_millis(from),
                to: to.map(Timestamp::from_millis),
            }));
        }
        failures.sort_by_key(|failure| failure.from);
        failures
    }

    /// Whether a site exists, or has a history.
    pub fn has_site(&self, site: &str) -> bool {
        self.places
            .keys()
            .chain(&self.present)
            .any(|place| site_of(place) == site)
    }

    /// The hourly values of a place. `None` if it neither exists nor has a history.
    pub fn of_place(&self, name: &str, watts: Watts) -> Option<SiteHistory> {
        let place = self.places.get(name);
        if place.is_none() && !self.present.contains(name) {
            return None;
        }
        let times = self.times();
        let mut metrics = BTreeMap::new();
        for day in place.iter().flat_map(|place| &place.days) {
            for (at, index) in self.hours_of(day) {
                for (metric, means) in &day.metrics {
                    let all = metrics.entry(metric.clone());
                    let all = all.or_insert_with(|| vec![None; times.len()]);
                    all[at] = means.get(index).copied().flatten();
                }
            }
        }
        Some(SiteHistory {
            site: site_of(name).to_owned(),
            since: Timestamp::from_millis(self.window.0),
            until: Timestamp::from_millis(self.window.1),
            hour_seconds: self.hour.millis() as f64 / 1000.0,
            watts,
            times,
            metrics,
            failures: self.failures(|place| place == name),
        })
    }
}

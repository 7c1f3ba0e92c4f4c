//! Turns a site's samples of one backend into records.

use std::collections::BTreeMap;

use krake_model::several::SlotNumber;
use krake_model::{AppKey, AppUid};

use crate::power::{Size, Watts};
use crate::records::{Day, Hour, Run, Span};

/// The most metrics of a day. With [`SPANS_MAX`], this bounds the size of its record.
const METRICS_MAX: usize = 12;
/// The most spans of a day. After so many interruptions, the rest of the day has no data.
const SPANS_MAX: usize = 100;
/// The metrics that are kept before all others.
const FIRST_METRICS: [&str; 5] = ["carbon", "price", "pue", "load", "latency"];
/// A longer time between two samples is a gap, in milliseconds.
const PAUSE_MAX: i64 = 60_000;

/// An application at the backend.
#[derive(Clone, Debug)]
pub struct Resident {
    /// Its name.
    pub app: AppKey,
    /// Which of its sites this one is.
    pub slot: SlotNumber,
    /// Its requests.
    pub size: Size,
    /// The places that it may use, unless it may use all.
    pub allowed: Option<Vec<String>>,
    /// The place of its first run, if that is not this one.
    pub first: Option<String>,
    /// Whether it came by a failover.
    pub failover: bool,
    /// For how many milliseconds it has waited for a better hour.
    pub waited: u64,
}

/// Records that have to be stored. A later one replaces an earlier one with the same start.
#[derive(Debug, Default)]
pub struct Changes {
    /// Days.
    pub days: Vec<Day>,
    /// Runs.
    pub runs: Vec<Run>,
}

impl Changes {
    /// The first millisecond from `now` in which no run of an application begins. Its Jobs have
    /// runs of their own, and only the start tells the records apart.
    fn free_start(&self, app: &AppKey, now: i64) -> i64 {
        let runs = self.runs.iter();
        let same = runs.filter(|run| run.from >= now && run.app == *app);
        same.map(|run| run.from + 1).max().unwrap_or(now)
    }
}

/// A run that lasts.
#[derive(Debug)]
struct Open {
    run: Run,
    stamp: Option<u64>,
    /// The present size, and its start. Until then, the mean size was `run.size`.
    present: (Size, i64),
}

impl Open {
    fn new(run: Run, stamp: Option<u64>) -> Self {
        let present = (run.size, run.from);
        Self {
            run,
            stamp,
            present,
        }
    }

    fn resize(&mut self, size: Size, now: i64) {
        let (present, since) = self.present;
        let share = (now - since).max(0) as f64 / (now - self.run.from).max(1) as f64;
        let mix = |mean: f64, present: f64| mean + (present - mean) * share.min(1.0);
        let mean = &mut self.run.size;
        mean.cores = mix(mean.cores, present.cores);
        mean.gib = mix(mean.gib, present.gib);
        mean.gpus = mix(mean.gpus, present.gpus);
        self.present = (size, now);
    }

    fn ended(&mut self, now: i64) -> Run {
        self.resize(self.present.0, now);
        Run {
            to: Some(now.max(self.run.from)),
            ..self.run.clone()
        }
    }

    /// Ends the run and begins the next one. Returns both.
    fn renew(&mut self, now: i64, allowed: Option<Vec<String>>) -> [Run; 2] {
        let ended = self.ended(now);
        let next = Run {
            from: now,
            size: self.present.0,
            allowed,
            continues: true,
            failover: false,
            ..self.run.clone()
        };
        *self = Self::new(next.clone(), self.stamp);
        [ended, next]
    }
}

/// The accounts of one backend.
#[derive(Debug)]
pub struct Book {
    day: Day,
    /// The time of the last sample, unless a gap has followed it.
    sampled: Option<i64>,
    /// The hour of the last sample, and for how many milliseconds each metric had a value in it.
    measured: (i64, BTreeMap<String, i64>),
    open: BTreeMap<AppUid, Open>,
    changes: Changes,
    has_day_changed: bool,
}

impl Book {
    /// Opens the book of a place, with its stored day and the stored runs that have not ended.
    pub fn new(place: &str, hour: Hour, watts: Watts, day: Option<Day>, open: Vec<Run>) -> Self {
        let empty = Day {
            place: place.to_owned(),
            start: 0,
            hour,
            watts,
            spans: Vec::new(),
            metrics: BTreeMap::new(),
        };
        let day = day.filter(|day| day.hour == hour);
        let day = day.map_or(empty, |day| Day { watts, ..day });
        // The stored means of the last hour keep their weight.
        let last = day.spans.last().map_or(0, |(_, to)| to - 1);
        let last = last.div_euclid(hour.millis());
        let parts = day.spans.iter().flat_map(|span| hour.split(*span));
        let parts = parts.filter(|(number, _)| *number == last);
        let millis: i64 = parts.map(|(_, (from, to))| to - from).sum();
        let weights = day.metrics.keys().map(|name| (name.clone(), millis));
        let mut book = Self {
            measured: (last, weights.collect()),
            day,
            sampled: None,
            open: BTreeMap::new(),
            changes: Changes::default(),
            has_day_changed: false,
        };
        for run in open {
            let from = run.from;
            // The write that ended the earlier run was lost.
            if let Some(mut earlier) = book.open.insert(run.uid, Open::new(run, None)) {
                book.changes.runs.push(earlier.ended(from));
            }
        }
        book
    }

    /// Notes that the backend does not answer. The time until the next sample is a gap.
    pub fn skip(&mut self) {
        self.sampled = None;
    }

    /// Takes a sample: the site's metrics, and the applications that run. `describe` is called only
    /// for applications that are new, or whose stamp has changed.
    pub fn sample(
        &mut self,
        now: i64,
        metrics: &BTreeMap<String, f64>,
        stamps: &BTreeMap<AppUid, u64>,
        mut describe: impl FnMut(&AppUid) -> Option<Resident>,
    ) {
        let hour = self.day.hour;
        let before = self.sampled.replace(now);
        if let Some(before) = before.filter(|before| now - before <= PAUSE_MAX) {
            for (number, part) in hour.split((before, now)) {
                self.measure(number, part, metrics);
            }
        }
        let runs = &mut self.changes.runs;
        self.open.retain(|uid, open| {
            let stays = stamps.contains_key(uid);
            runs.extend((!stays).then(|| open.ended(now)));
            stays
        });
        for (uid, stamp) in stamps {
            let open = self.open.get(uid);
            if open.is_none_or(|open| open.stamp != Some(*stamp))
                && let Some(resident) = describe(uid)
            {
                self.take(now, *uid, *stamp, resident);
            }
        }
        // An autoscaler may change the size all the time. That makes one run an hour at most.
        for open in self.open.values_mut() {
            if open.present.1 != open.run.from && now - open.run.from >= hour.millis() {
                let allowed = open.run.allowed.clone();
                let free = self.changes.free_start(&open.run.app, now);
                self.changes.runs.extend(open.renew(free, allowed));
            }
        }
    }

    fn take(&mut self, now: i64, uid: AppUid, stamp: u64, resident: Resident) {
        let free = self.changes.free_start(&resident.app, now);
        if let Some(open) = self.open.get_mut(&uid) {
            open.stamp = Some(stamp);
            if open.present.0 != resident.size {
                open.resize(resident.size, now);
            }
            // The copy that remains of several gets slot 0.
            if (&open.run.allowed, open.run.slot) != (&resident.allowed, resident.slot) {
                let [ended, _] = open.renew(free, resident.allowed);
                open.run.slot = resident.slot;
                self.changes.runs.extend([ended, open.run.clone()]);
            }
            return;
        }
        let run = Run {
            uid,
            app: resident.app,
            slot: resident.slot,
            place: self.day.place.clone(),
            from: free,
            to: None,
            size: resident.size,
            allowed: resident.allowed,
            first: resident.first.unwrap_or_else(|| self.day.place.clone()),
            continues: false,
            failover: resident.failover,
            waited: resident.waited,
        };
        self.changes.runs.push(run.clone());
        self.open.insert(uid, Open::new(run, Some(stamp)));
    }

    /// Accounts a part of the hour with this number.
    fn measure(&mut self, number: i64, (from, to): Span, metrics: &BTreeMap<String, f64>) {
        let start = self.day.hour.day_of(from);
        if start != self.day.start {
            self.save_day();
            self.day.start = start;
            self.day.spans.clear();
            self.day.metrics.clear();
        }
        let has_room = self.day.spans.len() < SPANS_MAX;
        match self.day.spans.last_mut() {
            Some((_, end)) if *end == from => *end = to,
            _ if has_room => self.day.spans.push((from, to)),
            _ => return,
        }
        self.has_day_changed = true;
        if self.measured.0 != number {
            self.measured = (number, BTreeMap::new());
        }
        let is_first = |name: &str| FIRST_METRICS.contains(&name);
        let first = metrics.iter().filter(|(name, _)| is_first(name));
        let others = metrics.iter().filter(|(name, _)| !is_first(name));
        let index = number.rem_euclid(24) as usize;
        for (name, value) in first.chain(others) {
            let known = &mut self.day.metrics;
            let others = known.keys().filter(|name| !is_first(name)).count();
            let has_room = is_first(name) || others < METRICS_MAX - FIRST_METRICS.len();
            if !value.is_finite() || !has_room && !known.contains_key(name) {
                continue;
            }
            let means = known.entry(name.clone()).or_default();
            means.resize(means.len().max(index + 1), None);
            let millis = self.measured.1.entry(name.clone()).or_default();
            *millis += to - from;
            let mean = means[index].unwrap_or(*value);
            means[index] = Some(mean + (value - mean) * (to - from) as f64 / *millis as f64);
        }
    }

    fn save_day(&mut self) {
        if std::mem::take(&mut self.has_day_changed) {
            let mut day = self.day.clone();
            // Five significant digits keep the record short.
            for mean in day.metrics.values_mut().flatten().flatten() {
                *mean = format!("{mean:.4e}").parse().unwrap_or(*mean);
            }
            self.changes.days.push(day);
        }
    }

    /// The records that have changed since the last call.
    pub fn take_changes(&mut self) -> Changes {
        self.save_day();
        std::mem::take(&mut self.changes)
    }
}

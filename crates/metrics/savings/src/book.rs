//! Turns a site's samples of one backend into records.

use std::collections::BTreeMap;

use krake_model::metric::{POWER_LIMIT, POWER_USED, POWER_WANTED};
use krake_model::several::SlotNumber;
use krake_model::{AppKey, AppUid};

use crate::history::merged;
use crate::power::{Size, Watts};
use crate::records::{Day, Hour, Run, Span};

/// The most metrics of a day. With [`SPANS_MAX`], this bounds the size of its record.
const METRICS_MAX: usize = 15;
/// The most spans of a day. After so many interruptions, the rest of the day has no data.
const SPANS_MAX: usize = 100;
/// The metrics that are kept before all others.
const FIRST_METRICS: [&str; 8] = [
    "carbon",
    "price",
    "pue",
    "load",
    "latency",
    POWER_USED,
    POWER_LIMIT,
    POWER_WANTED,
];
/// A longer time between two samples is an outage of the node, in milliseconds.
const PAUSE_MAX: i64 = 60_000;
/// An outage up to this length is accounted afterwards, from the pods that the backend still has.
const OUTAGE_MAX: i64 = 3_600_000;

/// A pod at the backend, or all machines of an application.
#[derive(Clone, Debug)]
pub struct Pod {
    /// Identifies it from one sample to the next.
    pub id: u64,
    /// Whom it is accounted to.
    pub account: AppUid,
    /// Changes when the [`Resident`] of its account may have changed. `None` keeps the known one.
    pub stamp: Option<u64>,
    /// Its requests.
    pub size: Size,
    /// When it was scheduled.
    pub from: i64,
    /// When it ended.
    pub to: Option<i64>,
}

/// An application at the backend, or some of its Jobs.
#[derive(Clone, Debug, Default)]
pub struct Resident {
    /// Which of its sites this one is.
    pub slot: SlotNumber,
    /// The places that it may use, unless it may use all.
    pub allowed: Option<Vec<String>>,
    /// The place of its first run, if that is not this one.
    pub first: Option<String>,
    /// Whether it came by a failover.
    pub failover: bool,
    /// Whether it is assigned here no more. The pods that it has left are no move back.
    pub has_left: bool,
    /// For how many milliseconds it has waited for a better hour.
    pub waited: u64,
    /// See [`Run::of_jobs`].
    pub of_jobs: bool,
}

/// Records that have to be stored. A later one replaces an earlier one with the same start.
#[derive(Debug, Default)]
pub struct Changes {
    /// Days.
    pub days: Vec<Day>,
    /// Runs.
    pub runs: Vec<Run>,
}

/// What the pods of one account have used since the last sample.
struct Used<'a> {
    /// One of them.
    pod: &'a Pod,
    /// The sum of their sizes times their milliseconds.
    sum: Size,
    span: Span,
    /// The size of those that still run. `None` if none does.
    present: Option<Size>,
}

/// A run that may go on. Its `to` is set while it has no pod.
#[derive(Debug)]
struct Open {
    run: Run,
    stamp: Option<u64>,
    /// The size of its pods at the last sample.
    present: Size,
    /// Up to when `run.size` is the mean.
    until: i64,
    has_varied: bool,
    is_saved: bool,
}

impl Open {
    fn new(run: Run, stamp: Option<u64>, until: i64) -> Self {
        Self {
            present: run.size.clone(),
            until: until.max(run.from),
            run,
            stamp,
            has_varied: false,
            is_saved: false,
        }
    }

    /// Whether the pods have had the run's size since the last sample, and still have it.
    fn is_steady(&self, used: &Used<'_>) -> bool {
        let (size, millis) = (&self.run.size, used.span.1 - self.until);
        self.run.to.is_none()
            && used.present.as_ref().is_some_and(|now| now.is_near(size))
            && (millis <= 0 || used.sum.times(1.0 / millis as f64).is_near(size))
    }

    /// Whether the run began before the hour of `time`. Its size is a mean over all its time, so
    /// it must end when that changes: an hour that is over may have been billed.
    fn is_old(&self, hour: Hour, time: i64) -> bool {
        self.run.from < time - time.rem_euclid(hour.millis())
    }

    fn add(&mut self, used: &Used<'_>) {
        let (is_steady, run, before) = (self.is_steady(used), &mut self.run, self.until);
        self.until = before.max(used.span.1);
        self.present = used.present.clone().unwrap_or_default();
        if !is_steady {
            let mut sum = used.sum.clone();
            sum.add(&run.size, (before - run.from) as f64);
            run.size = sum.times(1.0 / (self.until - run.from).max(1) as f64);
            run.to = used.present.is_none().then_some(self.until);
            (self.has_varied, self.is_saved) = (true, false);
        }
    }

    /// Ends the run, and begins the next one. Returns the one that has ended.
    fn renew(&mut self) -> Run {
        let next = Run {
            from: self.until,
            size: self.present.clone(),
            continues: true,
            failover: false,
            ..self.run.clone()
        };
        let ended = std::mem::replace(self, Self::new(next, self.stamp, self.until));
        Run {
            to: Some(ended.until),
            ..ended.run
        }
    }
}

/// The accounts of one backend.
#[derive(Debug)]
pub struct Book {
    day: Day,
    /// The time of the last sample, also of an earlier process.
    sampled: Option<i64>,
    /// The time of the first sample of this process.
    begun: Option<i64>,
    /// Whether the backend has been silent since.
    was_silent: bool,
    /// Earlier times of pods are accounted already, or never.
    floor: i64,
    /// Up to when each pod of the last sample is accounted.
    counted: BTreeMap<u64, i64>,
    /// The hour of the last sample, and for how many milliseconds each metric had a value in it.
    measured: (i64, BTreeMap<String, i64>),
    open: BTreeMap<AppUid, Open>,
    changes: Changes,
    has_day_changed: bool,
}

impl Book {
    /// Opens the book of a place, with its last stored day and the stored runs that have not ended.
    pub fn new(place: &str, hour: Hour, watts: Watts, day: Option<Day>, open: Vec<Run>) -> Self {
        let empty = Day {
            place: place.to_owned(),
            start: 0,
            hour,
            watts: watts.clone(),
            spans: Vec::new(),
            outages: Vec::new(),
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
        let sampled = day.spans.last().map(|(_, to)| *to);
        let mut book = Self {
            measured: (last, weights.collect()),
            day,
            sampled,
            begun: None,
            was_silent: false,
            floor: sampled.unwrap_or(0),
            counted: BTreeMap::new(),
            open: BTreeMap::new(),
            changes: Changes::default(),
            has_day_changed: false,
        };
        for run in open {
            let (uid, to) = (run.uid, Some(run.from));
            let open = Open {
                is_saved: true,
                ..Open::new(run, None, book.floor)
            };
            // The write that ended the earlier run was lost.
            let earlier = book.open.insert(uid, open);
            (book.changes.runs).extend(earlier.map(|earlier| Run { to, ..earlier.run }));
        }
        book
    }

    /// Notes that the backend does not answer. The time until the next sample is a gap.
    pub const fn skip(&mut self) {
        self.was_silent = true;
    }

    /// Takes a sample: the site's metrics, the pods that run, and those that have just ended.
    /// `describe` gets one pod of each account that is new, or whose stamp has changed.
    pub fn sample(
        &mut self,
        now: i64,
        metrics: &BTreeMap<String, f64>,
        pods: &[Pod],
        mut describe: impl FnMut(&Pod) -> (AppKey, Resident),
    ) {
        let hour = self.day.hour;
        let is_known = |before: &i64| now - before <= OUTAGE_MAX && !self.was_silent;
        let before = self.sampled.filter(is_known);
        if let Some(before) = before {
            let is_outage = self.begun.is_none() || now - before > PAUSE_MAX;
            // A backend may show a pod late, but one that it shows again is accounted already.
            if self.begun.is_some_and(|begun| before - begun > PAUSE_MAX) {
                self.floor = self.floor.max(before - PAUSE_MAX);
            }
            for (number, part) in hour.split((before, now)) {
                self.measure(number, part, metrics);
                let has_room = self.day.outages.len() < SPANS_MAX;
                if is_outage && (has_room || self.day.outages.iter().any(|one| one.1 == part.0)) {
                    self.day.outages = merged([&self.day.outages[..], &[part]].concat());
                }
            }
        } else {
            // The report leaves the gap out, so it must not change the means.
            self.floor = now;
            for open in self.open.values_mut().filter(|open| open.run.to.is_none()) {
                open.until = now;
            }
        }
        (self.sampled, self.was_silent) = (Some(now), false);
        self.begun.get_or_insert(now);
        // Describing reads the catalog, and an account may begin many runs in one outage.
        let mut described = BTreeMap::new();
        let mut describe = |pod: &Pod| {
            let known = described.entry(pod.account);
            known.or_insert_with(|| describe(pod)).clone()
        };
        // A run has one mean size, so a gap is accounted in the steps of the samples that it lacks.
        // A sample that is only a little late takes no extra step.
        let every = hour.sampled_every();
        let missed = before.unwrap_or(now) + every..now - every / 2;
        for time in missed.step_by(every as usize).chain([now]) {
            self.step(time, pods, &mut describe);
        }
    }

    /// Continues the runs up to `now`, which is the time of the sample or of a missed one.
    fn step(
        &mut self,
        now: i64,
        pods: &[Pod],
        describe: &mut impl FnMut(&Pod) -> (AppKey, Resident),
    ) {
        let (hour, all) = (self.day.hour, self.count(now, pods));
        for (uid, used) in &all {
            self.take(now, *uid, used, describe);
        }
        let runs = &mut self.changes.runs;
        self.open.retain(|uid, open| {
            if open.run.to.is_none() && !all.contains_key(uid) {
                (open.run.to, open.is_saved) = (Some(open.until), false);
            }
            // Pods may come and go all the time. That makes one run an hour at most.
            let is_old = open.is_old(hour, now);
            let is_over = open
                .run
                .to
                .is_some_and(|to| is_old || now - to > hour.saved_every());
            if is_over && !open.is_saved {
                runs.push(open.run.clone());
            } else if !is_over && is_old && open.has_varied {
                runs.push(open.renew());
            }
            !is_over
        });
    }

    /// Adds up the times of the pods that are not accounted yet, up to `now`.
    fn count<'a>(&mut self, now: i64, pods: &'a [Pod]) -> BTreeMap<AppUid, Used<'a>> {
        let (before, mut all) = (std::mem::take(&mut self.counted), BTreeMap::new());
        let is_missed = self.sampled != Some(now);
        for pod in pods {
            let from = *before.get(&pod.id).unwrap_or(&pod.from);
            // A missed sample would have seen neither a later start nor a later end.
            if is_missed && from > now {
                continue;
            }
            let end = pod.to.filter(|to| !is_missed || *to <= now);
            let (from, to) = (self.floor.max(from).min(now), end.unwrap_or(now).min(now));
            self.counted.insert(pod.id, to.max(from));
            if end.is_some() && to <= from {
                continue;
            }
            let used = all.entry(pod.account).or_insert(Used {
                pod,
                sum: Size::default(),
                span: (from, to),
                present: None,
            });
            used.sum.add(&pod.size, (to - from) as f64);
            used.span = (used.span.0.min(from), used.span.1.max(to));
            if end.is_none() {
                used.present.get_or_insert_default().add(&pod.size, 1.0);
            }
        }
        all
    }

    fn take(
        &mut self,
        now: i64,
        uid: AppUid,
        used: &Used<'_>,
        describe: &mut impl FnMut(&Pod) -> (AppKey, Resident),
    ) {
        let (stamp, runs) = (used.pod.stamp, &mut self.changes.runs);
        if let Some(open) = self.open.get_mut(&uid) {
            let is_same = stamp.is_none() || stamp == open.stamp;
            // The stamp of plain Jobs changes at each write, but missed samples share one stamp.
            let every = self.day.hour.saved_every();
            let is_stale = |to: i64| open.run.of_jobs && to / every != now / every;
            // An application without pods may have been at another site meanwhile.
            if open.run.to.is_none_or(|to| is_same && !is_stale(to)) {
                let goes_on = open.run.to.is_none() && used.present.is_some();
                if goes_on && open.is_old(self.day.hour, open.until) && !open.is_steady(used) {
                    runs.push(open.renew());
                }
                open.add(used);
                if !is_same && open.run.to.is_none() {
                    let (_, resident) = describe(used.pod);
                    open.stamp = stamp;
                    // The copy that remains of several gets slot 0.
                    let new = (resident.allowed, resident.slot);
                    if !resident.has_left && (&open.run.allowed, open.run.slot) != (&new.0, new.1) {
                        runs.push(open.renew());
                        (open.run.allowed, open.run.slot) = new;
                    }
                }
                return;
            }
            runs.push(open.run.clone());
        }
        let (app, resident) = describe(used.pod);
        let run = Run {
            uid,
            app,
            slot: resident.slot,
            place: self.day.place.clone(),
            from: used.span.0,
            to: None,
            size: used.present.clone().unwrap_or_default(),
            allowed: resident.allowed,
            first: resident.first.unwrap_or_else(|| self.day.place.clone()),
            continues: resident.has_left,
            failover: resident.failover,
            waited: resident.waited,
            of_jobs: resident.of_jobs,
        };
        let mut open = Open::new(run, stamp, used.span.0);
        open.add(used);
        self.open.insert(uid, open);
    }

    /// Accounts a part of the hour with this number.
    fn measure(&mut self, number: i64, (from, to): Span, metrics: &BTreeMap<String, f64>) {
        let start = self.day.hour.day_of(from);
        if start != self.day.start {
            self.save_day();
            self.day.start = start;
            self.day.spans.clear();
            self.day.outages.clear();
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

    /// The records that have changed since the last call. A new process continues from those that
    /// were stored, with the pods that the backend still has.
    pub fn take_changes(&mut self) -> Changes {
        self.save_day();
        for open in self.open.values_mut().filter(|open| !open.is_saved) {
            self.changes.runs.push(open.run.clone());
            open.is_saved = true;
        }
        std::mem::take(&mut self.changes)
    }
}

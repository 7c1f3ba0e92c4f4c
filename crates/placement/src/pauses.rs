//! The hours in which work runs that can be interrupted: a resumable Job, or an array.

use std::collections::BTreeMap;
use std::time::Duration;

use krake_model::Timestamp;
use krake_model::forecast::Forecast;
use krake_model::jobs::JobStatus;
use krake_spec::definitions::Definitions;

use crate::decide::SiteState;
use crate::waiting::lacks_its_forecast;
use crate::window::{GAIN_MIN, Window};

/// The most pauses of a Job at one site. That allows two on each day of the longest window.
pub const PAUSES_MAX: u32 = 14;
/// The work that a restart loses, in hours.
const RESTART: f64 = 0.1;
/// The shortest run before a pause, in hours. A Job needs time to reach a checkpoint.
const RUN_MIN: f64 = 0.5;
/// The most hours that a plan tells apart. Only the short hours of a testnet exceed a week's.
const HOURS_MAX: usize = 7 * 24 + 2;
/// What an hour of delay costs, so that the earlier of two equal hours wins.
const DELAY: f64 = GAIN_MIN / 100.0;

/// The beginning and the end of a run.
pub type Span = (Timestamp, Timestamp);

/// The hours of one site, as one application scores them.
#[derive(Clone, Copy, Debug)]
pub struct Hours<'a> {
    /// The site, with its forecasts.
    pub site: &'a SiteState,
    /// The application's weights.
    pub weights: &'a BTreeMap<String, f64>,
    /// The federation's metrics.
    pub definitions: &'a Definitions,
    /// The time.
    pub now: Timestamp,
}

/// The work that is left. Times are in milliseconds.
#[derive(Clone, Copy, Debug)]
struct Work {
    left: u64,
    /// When it has to be done.
    until: Timestamp,
    is_running: bool,
    /// No pause begins before this time.
    steady_until: Timestamp,
    /// How many more pauses it may have.
    pauses: u32,
    /// What each of them adds to the work.
    restart: u64,
    /// How long after each full hour it starts or pauses.
    offset: i64,
}

/// An hour, or a part of one. A lower cost is better.
struct Slot {
    from: Timestamp,
    millis: u64,
    cost: f64,
}

/// One way through the first slots.
#[derive(Clone, Copy)]
struct Path {
    cost: f64,
    left: u64,
    pauses: u32,
    /// One bit for each slot in which it runs.
    runs: [u64; HOURS_MAX.div_ceil(64)],
}

impl Hours<'_> {
    fn forecast(&self) -> Option<&Forecast> {
        let all = self.site.outlook.forecasts.values();
        all.max_by_key(|forecast| forecast.values.len())
    }

    /// A share of an hour in milliseconds.
    fn millis(&self, hours: f64) -> u64 {
        let hour = self.forecast().map_or(3_600_000, |one| one.hour_millis);
        (f64::from(hour) * hours).round() as u64
    }

    /// The mean of each metric in a span. Beyond its end, a forecast repeats its last day.
    fn means_in(&self, (from, to): Span) -> BTreeMap<String, f64> {
        let day = self.millis(24.0).max(1);
        let known = self.forecast().filter(|one| one.values.len() >= 24);
        let beyond = known.map_or(0, |one| to.millis_since(one.time_of(one.values.len() + 1)));
        let back = -((beyond.div_ceil(day) * day) as i64);
        let (from, to) = (from.plus_millis(back), to.plus_millis(back));
        (self.site.outlook).means(&self.site.metrics, self.definitions, from, to)
    }

    /// The mean of each metric over some runs.
    pub(crate) fn means(&self, runs: &[Span]) -> BTreeMap<String, f64> {
        let (mut means, mut sum) = (BTreeMap::new(), 0.0);
        for span in runs.iter().flat_map(|run| self.split(*run, 0)) {
            let millis = span.1.millis_since(span.0) as f64;
            sum += millis;
            for (metric, value) in self.means_in(span) {
                let mean = means.entry(metric).or_insert(value);
                *mean += (value - *mean) * millis / sum;
            }
        }
        means
    }

    /// Divides a span at `offset` after each full hour.
    fn split(&self, (mut from, to): Span, offset: i64) -> Vec<Span> {
        let (mut spans, hour) = (Vec::new(), self.millis(1.0).max(1) as i64);
        while from < to {
            let next = from.plus_millis(hour - (from.as_millis() - offset).rem_euclid(hour));
            let is_last = spans.len() + 1 == HOURS_MAX;
            let next = if is_last { to } else { next.min(to) };
            spans.push((from, next));
            from = next;
        }
        spans
    }

    fn slots(&self, work: &Work) -> Vec<Slot> {
        let (definitions, total) = (self.definitions, self.weights.values().sum::<f64>());
        let changes = |metric| self.site.outlook.origin(metric, definitions, self.now);
        let weights = self.weights.iter();
        let weights =
            weights.filter(|(metric, weight)| **weight > 0.0 && changes(metric).is_some());
        let weights = Vec::from_iter(weights);
        let slot = |(span, later): (Span, u32)| {
            let means = self.means_in(span);
            let costs = weights.iter().filter_map(|(metric, weight)| {
                let (it, mean) = definitions.get(*metric).zip(means.get(*metric))?;
                // The range of prices begins below zero, and a restart costs only the price itself.
                let is_cost = it.position(it.min) > it.position(it.max);
                let free = if is_cost { it.position(0.0) } else { 1.0 };
                Some(*weight / total * (free - it.position(*mean)))
            });
            Slot {
                from: span.0,
                millis: span.1.millis_since(span.0),
                cost: costs.sum::<f64>() + DELAY * f64::from(later),
            }
        };
        let spans = self.split((self.now, work.until), work.offset);
        let mut slots = Vec::from_iter(spans.into_iter().zip(0..).map(slot));
        // At a negative price, the work that a restart loses must not count as a gain.
        let least = slots.iter().map(|slot| slot.cost).fold(0.0, f64::min);
        slots.iter_mut().for_each(|slot| slot.cost -= least);
        slots
    }

    /// The runs with the least cost. Without a forecast or time to spare, the work runs at once.
    fn best(&self, work: &Work) -> Vec<Span> {
        let has_choice = (1..work.until.millis_since(self.now)).contains(&work.left);
        let slots = match has_choice && self.forecast().is_some() {
            true => self.slots(work),
            false => Vec::new(),
        };
        let Some((path, end)) = search(&slots, work, self.millis(1.0).max(1)) else {
            return vec![(self.now, self.now.plus_millis(work.left as i64))];
        };
        let mut runs = Vec::<Span>::new();
        let chosen = |(at, _): &(usize, &Slot)| path.runs[at / 64] >> (at % 64) & 1 == 1;
        for (_, slot) in slots.iter().enumerate().filter(chosen) {
            let to = slot.from.plus_millis(slot.millis as i64).min(end);
            match runs.last_mut().filter(|last| last.1 == slot.from) {
                Some(last) => last.1 = to,
                None => runs.push((slot.from, to)),
            }
        }
        runs
    }

    /// When work runs next that loses nothing by an interruption, and takes so long. The answer is
    /// `now` in a good hour, and leaves the same margin before the deadline as for any Job.
    pub fn next_run(&self, deadline: Timestamp, left: Duration) -> Timestamp {
        let window = Window {
            submitted: self.now,
            deadline,
            duration: left,
            seed: 0,
            is_resumable: true,
        };
        let work = Work {
            steady_until: self.now,
            pauses: u32::MAX,
            restart: 0,
            ..self.work(&window)
        };
        self.best(&work).first().map_or(self.now, |run| run.0)
    }

    /// The work of a Job that has not started.
    fn work(&self, window: &Window) -> Work {
        let left = window.millis().min(1 << 62);
        Work {
            left,
            until: window.latest_start().plus_millis(left as i64),
            is_running: false,
            steady_until: self.now.plus_millis(self.millis(RUN_MIN) as i64),
            pauses: PAUSES_MAX,
            restart: self.millis(RESTART),
            offset: self.forecast().map_or(0, |one| window.offset(one)),
        }
    }

    /// The runs of a Job that has not started.
    pub(crate) fn first(&self, window: &Window) -> Vec<Span> {
        self.best(&self.work(window))
    }

    /// The plan of a resumable Job that has started. `last` is the plan of its last start or pause.
    /// In the answer, the Job runs if its `start` has come, and has a pause otherwise.
    ///
    /// If it `must_run`, no pause begins or goes on now.
    pub fn replan(
        &self,
        window: &Window,
        last: &JobStatus,
        is_running: bool,
        must_run: bool,
    ) -> JobStatus {
        let is_planned = !must_run && last.start > self.now && last.deadline == window.deadline;
        if !is_running && is_planned && lacks_its_forecast(last, std::slice::from_ref(self.site)) {
            return last.clone();
        }
        // The end of a run that others have stopped is unknown, so that run counts for nothing.
        let mut hours = Vec::from_iter(last.earlier_runs());
        hours.extend(is_running.then_some((last.start, self.now.max(last.start))));
        let ran: u64 = hours.iter().map(|(from, to)| to.millis_since(*from)).sum();
        let mut work = self.work(window);
        work.left = (work.left + u64::from(last.pauses) * work.restart).saturating_sub(ran);
        (work.is_running, work.pauses) = (
            is_running || must_run,
            PAUSES_MAX.saturating_sub(last.pauses),
        );
        if is_running {
            let steady_until = last.start.plus_millis(self.millis(RUN_MIN) as i64);
            work.steady_until = steady_until.max(self.now.plus_millis(must_run.into()));
        }
        let mut runs = self.best(&work);
        let goes_on = is_running && runs[0].0 == self.now;
        if goes_on {
            runs[0].0 = last.start;
            hours.pop();
        }
        if goes_on && work.left == 0 {
            // An end that moved with the clock would be a write to the catalog each time.
            let next = self.now.plus_millis(self.millis(1.0) as i64);
            runs[0].1 = self
                .split((self.now, next), 0)
                .first()
                .map_or(next, |one| one.1);
        }
        JobStatus {
            start: runs[0].0,
            deadline: window.deadline,
            hours: [hours, runs].concat(),
            pauses: last.pauses + u32::from(is_running && !goes_on),
            ..last.clone()
        }
    }
}

/// The cost of the worst slot that the work would need without restarts.
fn marginal_cost(slots: &[Slot], left: u64) -> f64 {
    let (mut sorted, mut sum) = (Vec::from_iter(slots), 0);
    sorted.sort_by(|one, other| one.cost.total_cmp(&other.cost));
    let last = sorted.into_iter().find(|slot| {
        sum += slot.millis;
        sum >= left
    });
    last.map_or(0.0, |slot| slot.cost)
}

/// Finds the best path and its end by dynamic programming. After each slot, it keeps one path that
/// runs and one that does not, for each number of hours that are left. All of them can end in time.
fn search(slots: &[Slot], work: &Work, hour: u64) -> Option<(Path, Timestamp)> {
    let (marginal, gain_min) = (
        marginal_cost(slots, work.left),
        GAIN_MIN * hour.min(work.left) as f64,
    );
    let step = hour.max(work.left / HOURS_MAX as u64);
    let keep = |paths: &mut Vec<[Option<Path>; 2]>, path: Path, runs: bool| {
        let (at, value) = ((path.left / step) as usize, |path: Path| {
            path.cost + path.left as f64 * marginal
        });
        paths.resize(paths.len().max(at + 1), [None; 2]);
        let known = &mut paths[at][usize::from(runs)];
        if known.is_none_or(|known| value(path) < value(known)) {
            *known = Some(path);
        }
    };
    let (mut paths, mut best) = (Vec::new(), None::<(Path, Timestamp)>);
    let begun = Path {
        cost: 0.0,
        left: work.left,
        pauses: work.pauses,
        runs: Default::default(),
    };
    keep(&mut paths, begun, work.is_running);
    for (at, slot) in slots.iter().enumerate() {
        let later = work.until.millis_since(slot.from) - slot.millis;
        let before = std::mem::take(&mut paths).into_iter();
        for (path, ran) in before.flat_map(|pair| pair.into_iter().zip([false, true])) {
            let Some(path) = path else { continue };
            let (mut running, mut idle, millis) = (path, path, slot.millis.min(path.left));
            running.runs[at / 64] |= 1 << (at % 64);
            running.cost += slot.cost * millis as f64;
            running.left -= millis;
            if running.left > 0 {
                keep(&mut paths, running, true);
            } else if best.is_none_or(|(best, _)| running.cost < best.cost) {
                best = Some((running, slot.from.plus_millis(millis as i64)));
            }
            if ran && (path.pauses == 0 || slot.from < work.steady_until) {
                continue;
            } else if ran {
                (idle.pauses, idle.left) = (path.pauses - 1, path.left + work.restart);
            }
            if ran || at == 0 {
                idle.cost += gain_min;
            }
            if idle.left <= later {
                keep(&mut paths, idle, false);
            }
        }
    }
    best
}

#[cfg(test)]
mod tests;

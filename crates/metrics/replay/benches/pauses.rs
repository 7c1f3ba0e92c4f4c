//! Measures what pausing saves on recorded grids, and how many deadlines it costs at busy sites.
//! The arguments are CSV files as for `grids`. `--no-load` leaves out the busy sites.
#![allow(
    clippy::unwrap_used,
    clippy::print_stdout,
    reason = "a benchmark prints, or stops"
)]

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use krake_model::decision::Target;
use krake_model::forecast::{Forecast, PAST_HOURS};
use krake_model::jobs::JobStatus;
use krake_model::metric::{PlacementDefaultsSpec, built_in, founding_definitions};
use krake_model::{NodeId, Timestamp};
use krake_placement::decide::SiteState;
use krake_placement::pauses::Hours;
use krake_placement::waiting::Waiting;
use krake_placement::window::{Window, best_start};
use krake_replay::{Table, Times};
use krake_spec::definitions::Definitions;
use krake_spec::outlook::Outlook;

const HOUR: i64 = 3_600_000;
const TICK: i64 = HOUR / 30;
const WORK: i64 = 24 * HOUR;
const WITHIN: i64 = 48 * HOUR;
const RESTART: i64 = HOUR / 10;
/// How many Jobs a busy site runs at once, and the share of that which its Jobs need.
const PLACES: usize = 8;
const LOAD: f64 = 0.85;

#[derive(Clone, Copy, PartialEq)]
enum Way {
    AtOnce,
    Waits,
    Pauses,
}

struct Job {
    window: Window,
    left: i64,
    /// Its site, once its first hour has come.
    site: Option<usize>,
    /// The plan of its last start or pause.
    last: Option<JobStatus>,
    runs: bool,
    /// Its plan while it waits for capacity.
    ticket: Option<JobStatus>,
    /// When it is planned again, and whether there was a queue at the last time.
    look: (Timestamp, bool),
}

/// The Jobs of one way, at some of the sites.
struct Play {
    way: Way,
    sites: Vec<usize>,
    places: usize,
    /// The times of the submissions to come, the last one first.
    coming: Vec<i64>,
    jobs: Vec<Job>,
    cost: f64,
    /// The Jobs that have ended, those that were late, and their pauses.
    counts: [u32; 3],
}

/// The sites in one hour.
struct Grid {
    metric: &'static str,
    sites: Vec<SiteState>,
    weights: BTreeMap<String, f64>,
    definitions: Definitions,
}

impl Grid {
    fn advance(&mut self, series: &[Vec<f64>], first: i64, at: usize) {
        let time = |at: usize| Timestamp::from_millis((first + at as i64) * HOUR);
        // At 13:00 UTC, the prices are known up to 22:00 UTC of the next day, in summer and winter.
        let ahead = match self.metric {
            "price" => 32 - (first as usize + at + 11) % 24,
            _ => 0,
        };
        let site = |(number, values): (usize, &Vec<f64>)| {
            let future = (at + 1..values.len()).take(ahead);
            let future = Vec::from_iter(future.map(|at| (time(at), values[at])));
            let past = &values[at.saturating_sub(PAST_HOURS)..at];
            let past = Vec::from_iter(past.iter().copied().map(Some));
            let forecast = Forecast::new(time(at), HOUR as u32, values[at], &future, &past);
            let mut outlook = Outlook::default();
            outlook.forecasts.insert(self.metric.to_owned(), forecast);
            SiteState {
                metrics: [(self.metric.to_owned(), values[at])].into(),
                outlook: Arc::new(outlook),
                ..SiteState::unreported(Target {
                    node: NodeId::from_bytes([0; 32]),
                    site: number.to_string(),
                    backend: String::new(),
                })
            }
        };
        self.sites = series.iter().enumerate().map(site).collect();
    }
}

impl Job {
    fn new(way: Way, submitted: i64) -> Self {
        let window = Window {
            submitted: Timestamp::from_millis(submitted),
            deadline: Timestamp::from_millis(submitted + WITHIN),
            duration: Duration::from_millis(WORK as u64),
            seed: (submitted / HOUR % 5 * TICK) as u64,
            is_resumable: way == Way::Pauses,
        };
        Self {
            window,
            left: WORK,
            site: None,
            last: None,
            runs: false,
            ticket: None,
            look: (window.submitted, false),
        }
    }

    /// Decides as the owner and the site do. Returns when the Job wants to run.
    fn plan(&mut self, play: &Play, grid: &Grid, has_queue: bool, now: Timestamp) -> Timestamp {
        let (weights, definitions) = (&grid.weights, &grid.definitions);
        let plan = if let Some((last, site)) = self.last.as_ref().zip(self.site) {
            let site = &grid.sites[site];
            let hours = Hours {
                site,
                weights,
                definitions,
                now,
            };
            hours.replan(&self.window, last, self.runs, has_queue)
        } else {
            let mut window = self.window;
            if play.way == Way::AtOnce || window.is_resumable && has_queue {
                window.deadline = window.submitted.plus_millis(WORK);
            }
            let sites = Vec::from_iter(play.sites.iter().map(|at| &grid.sites[*at]));
            let start = best_start(&sites, weights, definitions, &window, now).unwrap();
            self.site = start.target.site.parse().ok();
            let waiting = Waiting {
                name: "",
                window,
                shown: &[],
                start_now: "",
            };
            waiting.at("", start.at)
        };
        let start = plan.start;
        if self.runs && start > now {
            (self.runs, self.last, self.left) = (false, Some(plan), self.left + RESTART);
        } else if !self.runs && start <= now {
            self.ticket = Some(plan);
        }
        start
    }
}

impl Play {
    fn tick(&mut self, grid: &Grid, now: Timestamp) {
        while let Some(submitted) = self.coming.pop_if(|time| *time <= now.as_millis()) {
            self.jobs.push(Job::new(self.way, submitted));
        }
        let mut jobs = std::mem::take(&mut self.jobs);
        let has_queue = jobs.iter().any(|job| job.ticket.is_some());
        for job in jobs.iter_mut().filter(|job| job.ticket.is_none()) {
            let is_news = now >= job.look.0 || job.window.is_resumable && job.look.1 != has_queue;
            if is_news && (job.window.is_resumable || !job.runs) {
                let start = Some(job.plan(self, grid, has_queue, now)).filter(|start| *start > now);
                let since = (now.as_millis() - job.window.seed as i64) % HOUR;
                let next = now.plus_millis(HOUR - since);
                job.look = (start.map_or(next, |start| start.min(next)), has_queue);
            }
        }
        // The oldest Job gets freed capacity first.
        let free = self.places - jobs.iter().filter(|job| job.runs).count();
        for job in jobs
            .iter_mut()
            .filter(|job| job.ticket.is_some())
            .take(free)
        {
            let plan = job.ticket.take().unwrap();
            let hours = plan.earlier_runs().collect();
            (job.runs, job.last) = (
                true,
                Some(JobStatus {
                    start: now,
                    hours,
                    ..plan
                }),
            );
        }
        for job in jobs.iter_mut().filter(|job| job.runs) {
            self.cost += grid.sites[job.site.unwrap()].metrics[grid.metric];
            job.left -= TICK;
            if job.left <= 0 {
                self.counts[0] += 1;
                self.counts[1] += u32::from(now.plus_millis(TICK) > job.window.deadline);
                self.counts[2] += job.last.as_ref().unwrap().pauses;
            }
        }
        jobs.retain(|job| job.left > 0);
        self.jobs = jobs;
    }
}

/// The times of a Poisson process that keeps a busy site at its load.
fn arrivals(mut state: u64, (mut time, end): (i64, i64)) -> Vec<i64> {
    let next = || {
        state = state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        let share = ((state >> 33) + 1) as f64 / f64::from(1_u32 << 31);
        time -= (share.ln() * WORK as f64 / (LOAD * PLACES as f64)) as i64;
        (time < end).then_some(time)
    };
    std::iter::from_fn(next).collect()
}

fn measure(table: &Table, has_load: bool) {
    let has_price = table
        .zones()
        .all(|(_, series)| series.contains_key("price"));
    let metric = if has_price { "price" } else { "carbon" };
    let zones = || table.zones().map(|(_, series)| &series[metric]);
    let series = Vec::from_iter(zones().map(|zone| Vec::from_iter(zone.values().copied())));
    let (first, hours) = (
        zones().flat_map(BTreeMap::keys).min().unwrap() / 60,
        series[0].len(),
    );
    assert!(
        series.iter().all(|one| one.len() == hours),
        "a zone lacks hours"
    );
    // The last Jobs end within the trace, also after a long queue.
    let span = (first * HOUR, (first + hours as i64) * HOUR - 3 * WITHIN);
    let ways = [Way::AtOnce, Way::Waits, Way::Pauses];
    let mut plays = Vec::new();
    let mut add = |sites: Vec<usize>, places, mut coming: Vec<i64>| {
        coming.reverse();
        plays.extend(ways.map(|way| Play {
            way,
            sites: sites.clone(),
            places,
            coming: coming.clone(),
            jobs: Vec::new(),
            cost: 0.0,
            counts: [0; 3],
        }));
    };
    // Within five days, this meets each hour of the day.
    let steady = (span.0..span.1).step_by(5 * HOUR as usize);
    add((0..series.len()).collect(), usize::MAX, steady.collect());
    for site in (0..series.len()).filter(|_| has_load) {
        add(vec![site], PLACES, arrivals(site as u64 + 1, span));
    }
    let mut grid = Grid {
        metric,
        sites: Vec::new(),
        weights: [(metric.to_owned(), 1.0)].into(),
        definitions: Definitions::new(
            built_in(&founding_definitions()),
            PlacementDefaultsSpec::founding(),
        ),
    };
    for at in 0..hours {
        grid.advance(&series, first, at);
        for tick in 0..HOUR / TICK {
            let now = Timestamp::from_millis((first + at as i64) * HOUR + tick * TICK);
            plays.iter_mut().for_each(|play| play.tick(&grid, now));
        }
    }
    let (free, busy) = plays.split_at(ways.len());
    for (title, plays) in [("free capacity", free), ("busy sites", busy)] {
        let of = |way| plays.iter().filter(move |play| play.way == way);
        let cost = |way| of(way).map(|play| play.cost).sum::<f64>();
        let named = ways.into_iter().zip(["at once", "waiting", "pausing"]);
        for (way, name) in named.filter(|_| !plays.is_empty()) {
            let [jobs, late, pauses] =
                [0, 1, 2].map(|at| f64::from(of(way).map(|play| play.counts[at]).sum::<u32>()));
            println!(
                "  {title}, {name}: {:.1} % less {metric}, {:.1} % of {jobs} Jobs late, {:.1} pauses each",
                100.0 * (1.0 - cost(way) / cost(Way::AtOnce)),
                100.0 * late / jobs,
                pauses / jobs
            );
        }
    }
}

fn main() {
    let has_load = std::env::args().all(|one| one != "--no-load");
    for file in std::env::args().skip(1).filter(|one| !one.starts_with('-')) {
        println!("{file}");
        let text = std::fs::read_to_string(&file).unwrap();
        measure(&Table::read(&text, Times::Dated).unwrap(), has_load);
    }
}

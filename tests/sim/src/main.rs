//! Simulates the catalog under faults, with one run for each seed. See
//! [`krake_consensus::simulation`].
#![allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "the program's output"
)]

mod decisions;

use std::collections::BTreeMap;
use std::panic::resume_unwind;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

use clap::Parser;
use indicatif::{ProgressBar, ProgressStyle};
use krake_consensus::simulation::{Bug, Report, Scenario, run};
#[cfg(test)]
use krake_features as _;

/// With the system's allocator, a simulation spends a fifth of its time there.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Exit code when a run fails.
const RED: u8 = 1;
const DAY_MINUTES: u64 = 24 * 60;
/// Default number of seeds.
const SEEDS: u64 = 100;
/// Default number of seeds to find a planted bug.
const SEEDS_OF_A_MISTAKE: u64 = 10_000;
/// A seed that runs for longer than this is reported, unless [`SLOWEST`] allows more.
const HANGING: Duration = Duration::from_secs(60);
/// A run may take up to its simulated time divided by this.
const SLOWEST: u64 = 100;
/// How often running seeds are checked.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);

/// Simulate the catalog under faults, one seed per run, on all cores
///
/// A failed run is printed with the command that repeats it exactly. Exit codes: 0 if all runs
/// passed, 1 if one failed (or a planted bug was not found), 2 for wrong usage.
#[derive(Debug, Parser)]
#[command(version)]
struct Arguments {
    /// Number of seeds to run [default: 100, or up to 10000 with --bug]
    #[arg(long)]
    seeds: Option<u64>,
    /// First seed
    #[arg(long, default_value_t = 0)]
    from: u64,
    /// Run only this seed, twice, and check that both runs are identical
    #[arg(long, conflicts_with_all = ["seeds", "from"])]
    seed: Option<u64>,
    /// Number of threads; 0 means one for each core
    #[arg(long, default_value_t = 0)]
    threads: usize,
    /// Number of members at the end [default: 3 to 7, chosen by the seed]
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=9))]
    nodes: Option<u64>,
    /// Number of Raft groups
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=64))]
    groups: u16,
    /// Number of clients
    #[arg(long, default_value_t = 6, value_parser = clap::value_parser!(u16).range(1..=100))]
    clients: u16,
    /// Number of keys in each group
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=100))]
    keys: u16,
    /// Simulated seconds with faults
    #[arg(long, default_value_t = 42, value_parser = clap::value_parser!(u64).range(5..=31_536_000))]
    faulty_seconds: u64,
    /// Simulated seconds without faults afterwards; at their end, everything must work
    #[arg(long, default_value_t = 18, value_parser = clap::value_parser!(u64).range(12..=3_600))]
    calm_seconds: u64,
    /// Simulated days. Rounds of faults, recovery and rest repeat until they are over. Members that
    /// are lost at the end of a round are removed, and new ones join
    #[arg(long, group = "rounds", value_parser = clap::value_parser!(u64).range(1..=3660))]
    days: Option<u64>,
    /// Simulated minutes, instead of --days
    #[arg(long, group = "rounds", value_parser = clap::value_parser!(u64).range(1..=3660 * DAY_MINUTES))]
    minutes: Option<u64>,
    /// Simulated seconds of rest between two rounds, on average
    #[arg(long, default_value_t = 3_280, requires = "rounds", value_parser = clap::value_parser!(u64).range(0..=31_536_000))]
    rest_seconds: u64,
    /// Plant this bug, and stop when a run finds it; `all` tries each bug, and prints a table
    #[arg(long, value_name = "NAME", value_parser = mistake)]
    bug: Option<Mistake>,
    /// Continue after a failed run
    #[arg(long)]
    keep_going: bool,
}

impl Arguments {
    fn scenario(&self) -> Scenario {
        let days = self.days.map(|days| days * DAY_MINUTES);
        let minutes = self.minutes.or(days).unwrap_or(0);
        Scenario {
            nodes: self.nodes,
            groups: self.groups,
            clients: usize::from(self.clients),
            keys: usize::from(self.keys),
            faulty_ms: self.faulty_seconds * 1000,
            calm_ms: self.calm_seconds * 1000,
            rest_ms: if minutes > 0 {
                self.rest_seconds * 1000
            } else {
                0
            },
            long_ms: minutes * 60_000,
            bug: match self.bug {
                Some(Mistake::One(bug)) => Some(bug),
                _ => None,
            },
            decide: None,
        }
    }
}

#[derive(Debug, Clone, Copy)]
enum Mistake {
    All,
    One(Bug),
}

fn mistake(text: &str) -> Result<Mistake, String> {
    if text == "all" {
        return Ok(Mistake::All);
    }
    let found = Bug::ALL.into_iter().find(|bug| bug.name() == text);
    found.map(Mistake::One).ok_or_else(|| {
        let names: Vec<String> = Bug::ALL.into_iter().map(Bug::name).collect();
        format!("possible values: all, {}", names.join(", "))
    })
}

/// The sums over all runs.
#[derive(Debug, Default)]
struct Total {
    runs: u64,
    answered: usize,
    unknown: usize,
    faults: usize,
    lasting: u64,
    slept: u64,
    closed: usize,
    moved: u64,
    watched: usize,
    pieces: u64,
    rounds: u64,
    members: u64,
    gone: u64,
    readmitted: u64,
    simulated_ms: u64,
    red: Vec<Report>,
}

impl Total {
    fn add(&mut self, report: Report) {
        self.runs += 1;
        self.answered += report.answered;
        self.unknown += report.unknown;
        self.faults += report.faults;
        self.lasting += report.lasting;
        self.slept += report.slept;
        self.closed += report.closed;
        self.moved += report.moved;
        self.watched += report.watched;
        self.pieces += report.pieces;
        self.rounds += report.rounds;
        self.members += report.members;
        self.gone += report.gone;
        self.readmitted += report.readmitted;
        self.simulated_ms += report.simulated_ms;
        if report.violation.is_some() {
            self.red.push(report);
        }
    }
}

/// Calls `name` once for each seed that runs longer than `limit`, until all workers have ended. A
/// run that hangs would never be reported otherwise.
fn watch(runs: &Receiver<(u64, bool)>, limit: Duration, mut name: impl FnMut(u64)) {
    let mut running = BTreeMap::new();
    loop {
        match runs.recv_timeout(LOOK_INTERVAL) {
            Ok((seed, begins)) => {
                running.remove(&seed);
                if begins {
                    running.insert(seed, Instant::now());
                }
            }
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
        running.retain(|seed, since| {
            let hangs = since.elapsed() >= limit;
            if hangs {
                name(*seed);
            }
            !hangs
        });
    }
}

fn all(arguments: &Arguments, scenario: &Scenario, threads: usize, stop_at_first: bool) -> Total {
    let next = AtomicU64::new(arguments.from);
    let seeds = arguments.seeds.unwrap_or(match scenario.bug {
        None => SEEDS,
        Some(_) => SEEDS_OF_A_MISTAKE,
    });
    let end = arguments.from.saturating_add(seeds);
    let stop = AtomicBool::new(false);
    let bar = ProgressBar::new(seeds);
    if let Ok(style) = ProgressStyle::with_template("{bar:30} {pos}/{len} seeds, {eta} left {msg}")
    {
        bar.set_style(style);
    }
    let work = |told: &Sender<(u64, bool)>| {
        let mut reports = Vec::new();
        while !stop.load(Ordering::Relaxed) {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= end {
                break;
            }
            // The receiver outlives all workers, so this cannot fail.
            let _ = told.send((seed, true));
            let report = run(seed, scenario);
            let _ = told.send((seed, false));
            if report.violation.is_some() && stop_at_first {
                stop.store(true, Ordering::Relaxed);
            }
            reports.push(report);
            bar.inc(1);
        }
        reports
    };
    let mut sum = Total::default();
    std::thread::scope(|scope| {
        let (told, runs) = mpsc::channel();
        let begin = |told: Sender<_>| scope.spawn(move || work(&told));
        let workers: Vec<_> = (0..threads).map(|_| begin(told.clone())).collect();
        drop(told);
        let simulated_ms = scenario.long_ms + scenario.faulty_ms + scenario.calm_ms;
        let limit = HANGING.max(Duration::from_millis(simulated_ms / SLOWEST));
        watch(&runs, limit, |seed| {
            let (seconds, again) = (limit.as_secs(), scenario.replay(seed));
            bar.suspend(|| {
                eprintln!("seed {seed} is still running after {seconds} s\n  repeat: {again}")
            });
        });
        for worker in workers {
            // A run catches its own panics. Any other panic must not let missing runs pass as
            // successful.
            let reports = worker.join().unwrap_or_else(|panic| resume_unwind(panic));
            for report in reports {
                sum.add(report);
            }
        }
    });
    bar.finish_and_clear();
    sum.red.sort_by_key(|report| report.seed);
    sum
}

fn say(total: &Total, took: Duration) {
    let simulated = total.simulated_ms as f64 / 1000.0;
    println!(
        "{} runs with {} rounds and {} members; \
         {} members left in order, {} returned without their files; \
         {} operations answered, {} without an answer; \
         {} temporary faults, {} links cut permanently; \
         groups became idle {} times, stamps were closed {} times; \
         {} single votes moved away from cordoned sites; \
         watchers received {} commands; {} pieces of snapshots sent; \
         {:.1} h simulated in {:.1} s: {:.0} times real time",
        total.runs,
        total.rounds,
        total.members,
        total.gone,
        total.readmitted,
        total.answered,
        total.unknown,
        total.faults,
        total.lasting,
        total.slept,
        total.closed,
        total.moved,
        total.watched,
        total.pieces,
        simulated / 3600.0,
        took.as_secs_f64(),
        simulated / took.as_secs_f64()
    );
}

/// Searches a seed that finds each planted bug. Returns whether all were found.
fn hunt(arguments: &Arguments, scenario: &Scenario, bugs: &[Bug], threads: usize) -> bool {
    let mut found_all = true;
    for bug in bugs {
        let scenario = Scenario {
            bug: Some(*bug),
            ..scenario.clone()
        };
        let total = all(arguments, &scenario, threads, true);
        match total.red.first() {
            Some(report) => println!(
                "{:28} found after {} runs, seed {}: {}\n  repeat: {}",
                bug.name(),
                total.runs,
                report.seed,
                report.violation.as_deref().unwrap_or_default(),
                scenario.replay(report.seed)
            ),
            None => {
                found_all = false;
                println!("{:28} NOT found in {} runs", bug.name(), total.runs);
            }
        }
    }
    found_all
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    if arguments.seed.is_none() {
        // A panic is reported as a failed run. To see where it happened, run its seed alone.
        std::panic::set_hook(Box::new(|_| {}));
    }
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let threads = if arguments.threads == 0 {
        cores
    } else {
        arguments.threads
    };
    let scenario = Scenario {
        decide: Some(decisions::decide),
        ..arguments.scenario()
    };
    let start = Instant::now();
    if let Some(seed) = arguments.seed {
        let report = run(seed, &scenario);
        let again = run(seed, &scenario);
        println!("{report:#?}");
        if report != again {
            eprintln!("error: the second run differs: {again:#?}");
            return ExitCode::from(RED);
        }
        return match report.violation {
            None => ExitCode::SUCCESS,
            Some(_) => ExitCode::from(RED),
        };
    }
    if let Some(mistake) = arguments.bug {
        if !Bug::AVAILABLE {
            eprintln!(
                "error: this build has no planted bugs; use cargo run --profile checked -p krake-sim"
            );
            return ExitCode::from(2);
        }
        let bugs = match mistake {
            Mistake::All => Bug::ALL.to_vec(),
            Mistake::One(bug) => vec![bug],
        };
        return if hunt(&arguments, &scenario, &bugs, threads) {
            ExitCode::SUCCESS
        } else {
            ExitCode::from(RED)
        };
    }
    let total = all(&arguments, &scenario, threads, !arguments.keep_going);
    say(&total, start.elapsed());
    for report in &total.red {
        eprintln!(
            "error: seed {}: {}\n  repeat: {}",
            report.seed,
            report.violation.as_deref().unwrap_or_default(),
            scenario.replay(report.seed)
        );
    }
    if total.red.is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::from(RED)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_that_is_printed_asks_for_the_same_simulation() {
        let smoke = Scenario::smoke();
        let planted = Scenario {
            nodes: Some(4),
            keys: 1,
            bug: Some(Bug::VoteNotWritten),
            ..smoke.clone()
        };
        let long = Scenario {
            rest_ms: 240_000,
            long_ms: 20 * 60 * 1000,
            ..smoke.clone()
        };
        for scenario in [smoke, planted, long] {
            let command = scenario.replay(7);
            let (_, asked) = command.split_once("krake-sim ").unwrap();
            let asked = asked.split(' ').filter(|word| *word != "--");
            let arguments = Arguments::try_parse_from(["krake-sim"].into_iter().chain(asked));
            let arguments = arguments.unwrap();
            assert_eq!(arguments.seed, Some(7));
            let parsed = format!("{:?}", arguments.scenario());
            assert_eq!(parsed, format!("{scenario:?}"), "{command}");
        }
    }

    #[test]
    fn a_seed_that_runs_for_too_long_is_named_once() {
        let cases = [(Duration::ZERO, &[1_u64, 2][..]), (Duration::MAX, &[][..])];
        for (limit, expected) in cases {
            let (told, runs) = mpsc::channel();
            for run in [(1, true), (2, true), (1, false)] {
                told.send(run).unwrap();
            }
            drop(told);
            let mut named = Vec::new();
            watch(&runs, limit, |seed| named.push(seed));
            assert_eq!(named, expected);
        }
    }
}

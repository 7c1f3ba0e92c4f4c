//! Owners, agents and model backends together, under seeded faults.
//!
//! The decisions are those of `krake-owner` and `krake-agent`. Everything around them is a model:
//! the catalog, its lagging replicas, the network, and clusters with pods and volumes. `checks.rs`
//! has the invariants, `queues.rs` plays Jobs at full sites, and `arrays.rs` a Job that is split.
//! `KRAKE_SEEDS=FIRST..END` runs other seeds, and `KRAKE_TRACE=1` prints what happens.

#![allow(
    clippy::unwrap_used,
    clippy::print_stdout,
    reason = "a test, which can print its trace"
)]

mod arrays;
mod catalog;
mod checks;
mod cluster;
mod contents;
mod controllers;
mod custody;
mod damage;
mod exchanges;
mod faults;
mod members;
mod owner;
mod pauses;
mod power;
mod queues;
mod returns;
mod site;
mod slots;
mod transfers;

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use krake_model::{Steady, Timestamp};
use rand::SeedableRng as _;
use rand::rngs::StdRng;

use crate::catalog::App;
use crate::checks::{Checks, Seen};
use crate::faults::Weather;
use crate::members::Members;
use crate::owner::Owner;
use crate::site::Site;

/// With the system's allocator, the simulation spends a sixth of its time there.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const SITES: usize = 3;
const TICK: Duration = Duration::from_millis(500);
/// The time for the first placement, for faults, for recovery, and at rest.
const STAGES: [u64; 4] = [30, 400, 900, 200];

/// A mistake that is planted around the decisions, to show that the checks find it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mistake {
    /// A site obeys an assignment without comparing epochs.
    NoFencing,
    /// Pods outlive their lease when the node is down.
    NoGuard,
    /// A site counts as lost as soon as it is silent.
    HastyLoss,
    /// The owner counts the application's own pods against their site.
    SelfRepulsion,
    /// A site removes a copy without keeping its volumes.
    DeletesVolumes,
    /// A site starts a copy with whatever volumes it has.
    ReusesVolumes,
    /// The old copy of a move goes as soon as the new one is ready.
    NoOverlap,
    /// The owner does not read the history.
    NoFallback,
    /// The owner does not learn that a node has announced its restart.
    NoAnnouncement,
    /// A leader that hears no other node takes them for lost.
    NoIsolation,
    /// The owner does not learn that members are missing after a restore.
    NoMissingMembers,
    /// The owner does not learn that a site has left.
    NoDeparture,
    /// Movers take a pass of the precopy for the last one.
    NoLastPass,
    /// A site reports that a copy is gone while its pods still write.
    EarlyGone,
    /// The owner forgets the commit of a move with data, and goes back to the old volumes.
    NoCopyBack,
    /// The owner starts from a standby of any age.
    NoMaxLoss,
    /// A sender captures whatever its disk has.
    NoAlarm,
    /// A sender captures the data of a pod that has crashed.
    NoProof,
    /// Refreshes go on after a user has confirmed a capture.
    NoFreeze,
    /// The owner forgets the Jobs that have ended on the data.
    RepeatsJobs,
    /// A site runs the Jobs of a new copy, whatever has ended on its kept volumes.
    IgnoresEnds,
    /// A site lets a Job run that was suspended before its last apply.
    HoldsOnlyNewJobs,
    /// A site also starts the Jobs that their user has suspended.
    ResumesAnyJob,
    /// A site pauses Jobs while it has a queue.
    IgnoresQueue,
    /// A move with data starts the last revision that was ready.
    StartsLastReady,
    /// A holder of a sealed namespace starts a copy on the volumes that the owner names.
    TrustsOwner,
    /// A site runs the singletons that it should park.
    IgnoresParking,
    /// A site creates a CronJob without the runs of earlier copies.
    ForgetsSchedules,
    /// A site gives each pod of a new copy the present template.
    ForgetsRollouts,
}

/// The whole federation.
struct Simulation {
    random: StdRng,
    weather: Weather,
    /// Whether the sites can copy volumes.
    has_movers: bool,
    /// Whether the parts of an array compete for the capacity of the sites.
    has_array: bool,
    mistake: Option<Mistake>,
    now: Steady,
    /// The committed state of each application, after those that replicas may still have.
    catalog: Vec<Vec<App>>,
    owner: Owner,
    sites: Vec<Site>,
    members: Members,
    checks: Checks,
}

impl Simulation {
    fn new(seed: u64, weather: Weather, apps: Vec<App>, mistake: Option<Mistake>) -> Self {
        Self {
            random: StdRng::seed_from_u64(seed),
            weather,
            has_movers: apps
                .iter()
                .any(|app| app.is_sealed || app.spec.guards_data()),
            has_array: false,
            mistake,
            now: Steady::default(),
            owner: Owner::new(0, 1, apps.len()),
            sites: (0..SITES).map(|site| Site::new(site, &apps)).collect(),
            members: Members::default(),
            checks: Checks::default(),
            catalog: apps.into_iter().map(|app| vec![app]).collect(),
        }
    }

    fn tick(&mut self, has_faults: bool) -> Result<(), String> {
        self.now = self.now + TICK;
        if has_faults {
            self.disturb();
        }
        self.change_members();
        self.run_sites()?;
        self.check_power()?;
        self.check_pauses()?;
        self.run_movers();
        self.run_owner()?;
        if self.is_crowded() {
            self.run_exchanges()?;
        }
        self.check()
    }
}

fn wall(now: Steady) -> Timestamp {
    Timestamp::from_millis(now.uptime().as_millis() as i64)
}

fn trace(now: Steady, text: impl FnOnce() -> String) {
    if std::env::var_os("KRAKE_TRACE").is_some() {
        println!("{:7.1} {}", now.uptime().as_secs_f32(), text());
    }
}

/// Runs one seed. The error begins with the invariant that does not hold.
fn run(
    seed: u64,
    weather: Weather,
    apps: Vec<App>,
    mistake: Option<Mistake>,
) -> Result<BTreeSet<Seen>, String> {
    let mut simulation = Simulation::new(seed, weather, apps, mistake);
    for (stage, seconds) in STAGES.into_iter().enumerate() {
        let end = simulation.now + Duration::from_secs(seconds);
        while simulation.now < end {
            simulation.tick(stage == 1)?;
        }
        simulation.end_stage(stage)?;
    }
    Ok(simulation.checks.seen)
}

fn seeds(usual: u64) -> Range<u64> {
    let given = std::env::var("KRAKE_SEEDS").ok();
    let given = given.as_ref().and_then(|text| text.split_once(".."));
    given.map_or(0..usual, |(first, end)| {
        first.parse().unwrap()..end.parse().unwrap()
    })
}

fn run_seeds(usual: u64, weather: fn(u64) -> Weather, apps: fn() -> Vec<App>, expected: &[Seen]) {
    check_seeds(usual, expected, |seed| {
        run(seed, weather(seed), apps(), None)
    });
}

/// Runs the seeds. Together they have to go through all situations that are `expected`.
fn check_seeds(usual: u64, expected: &[Seen], run: impl Fn(u64) -> Result<BTreeSet<Seen>, String>) {
    let (mut seen, mut failed) = (BTreeSet::new(), Vec::new());
    for seed in seeds(usual) {
        match run(seed) {
            Ok(more) => seen.extend(more),
            Err(why) => failed.push(format!("seed {seed}: {why}")),
        }
    }
    assert!(failed.is_empty(), "{}", failed.join("\n"));
    let missing: Vec<_> = expected.iter().filter(|one| !seen.contains(one)).collect();
    let is_enough = missing.is_empty() || seeds(usual).count() < usual as usize;
    assert!(is_enough, "no seed has {missing:?}");
}

/// Asserts that one of 150 seeds finds a mistake. The search begins at `first`. If it has become
/// slow, set that to the seed which `--nocapture` shows.
fn assert_found(mistake: Mistake, first: u64, finds: impl Fn(u64) -> bool) {
    let found = (first..150).chain(0..first).find(|seed| finds(*seed));
    println!("{mistake:?}: {found:?}");
    assert!(found.is_some(), "no seed finds {mistake:?}");
}

#[test]
fn the_invariants_hold_under_faults() {
    run_seeds(45, Weather::of, || App::all(None), &[]);
}

#[test]
fn the_invariants_hold_with_several_sites() {
    run_seeds(30, Weather::of, App::several, &[]);
}

/// With this seed, `sites: all` allows only the site from which a slot is moving away.
#[test]
fn a_slot_that_moves_to_a_drained_site_frees_its_old_one() {
    run(134, Weather::of(134), App::several(), None).unwrap();
}

#[test]
fn the_invariants_hold_while_members_come_and_go() {
    let expected = [
        Seen::WaitForRestart,
        Seen::Isolation,
        Seen::MissingMembers,
        Seen::WaitForData,
        Seen::ReturnToData,
    ];
    run_seeds(10, |_| Weather::Turnover, || App::all(None), &expected);
    run_seeds(6, |_| Weather::Turnover, App::several, &expected);
}

#[test]
fn the_invariants_hold_during_exchanges() {
    let expected = [Seen::Exchange, Seen::ExchangeCalledOff];
    run_seeds(6, |_| Weather::Crowded, App::crowd, &expected);
}

#[test]
fn no_write_is_lost_while_volumes_are_copied() {
    let expected = [
        Seen::CopyByPin,
        Seen::CopyByPolicy,
        Seen::CopyBack,
        Seen::BrokenLastPass,
        Seen::StandbyByPin,
        Seen::StandbyByPolicy,
        Seen::OldVolumesUsed,
        Seen::LossUndone,
        Seen::LossAccepted,
        Seen::WaitForJob,
        Seen::DamageUndone,
        Seen::DamageAccepted,
        Seen::CaptureGone,
    ];
    let weather = |seed| [Weather::Storm, Weather::Changes, Weather::Turnover][seed as usize % 3];
    run_seeds(30, weather, || App::databases(None), &expected);
}

#[test]
fn planted_mistakes_that_lose_data_are_found() {
    for (mistake, harm, first) in [
        (Mistake::NoLastPass, "lost write", 0),
        (Mistake::EarlyGone, "lost write", 0),
        (Mistake::NoCopyBack, "lost write", 0),
        (Mistake::NoMaxLoss, "lost write", 1),
        (Mistake::NoAlarm, "lost standby", 1),
        (Mistake::NoProof, "lost standby", 0),
        (Mistake::NoFreeze, "other capture", 25),
        (Mistake::RepeatsJobs, "repeated Job", 2),
        (Mistake::StartsLastReady, "old revision", 0),
    ] {
        let finds = |seed| {
            run(
                seed,
                Weather::Storm,
                App::databases(Some(mistake)),
                Some(mistake),
            )
            .is_err_and(|why| why.starts_with(harm))
        };
        assert_found(mistake, first, finds);
    }
}

#[test]
fn planted_mistakes_are_found() {
    for (mistake, weather, invariant, first) in [
        (Mistake::NoFencing, Weather::Storm, "I3", 2),
        (Mistake::NoGuard, Weather::Storm, "I4", 2),
        (Mistake::HastyLoss, Weather::Blips, "I11", 0),
        (Mistake::SelfRepulsion, Weather::Changes, "I12", 11),
        (Mistake::DeletesVolumes, Weather::Storm, "I13", 2),
        (Mistake::ReusesVolumes, Weather::Storm, "I13", 2),
        (Mistake::NoOverlap, Weather::Changes, "I14", 1),
        (Mistake::NoFallback, Weather::Changes, "I14", 1),
        (Mistake::NoAnnouncement, Weather::Turnover, "I11", 2),
        (Mistake::NoIsolation, Weather::Turnover, "I11", 1),
        (Mistake::NoMissingMembers, Weather::Turnover, "I11", 22),
        (Mistake::NoDeparture, Weather::Turnover, "I5", 0),
    ] {
        let suits = |seed: &u64| weather == Weather::Turnover || Weather::of(*seed) == weather;
        let finds = |seed| {
            run(seed, weather, App::all(Some(mistake)), Some(mistake))
                .is_err_and(|why| why.starts_with(invariant))
        };
        assert_found(mistake, first, |seed| suits(&seed) && finds(seed));
    }
}

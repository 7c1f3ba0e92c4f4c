//! A federation under faults, seed by seed: at each moment at most one site runs the application.
//!
//! The model of the catalog assumes only what Raft guarantees: commits are ordered, a write with a
//! condition commits if nothing was written meanwhile, and a linearizable read shows everything
//! that was committed before it began. Several nodes may believe that they are the leader.
//!
//! Sites are cut off, nodes and guards pause and restart, messages are late, and clocks drift up to
//! the margin. The node and the guard of one site do not fail within the same lease: nothing could
//! stop the copy then.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use krake_lease::{GUARD_INTERVAL, GUARD_MARGIN, Guard, RENEWAL_MAX, Sight, Tenant, Terms, Waits};

const SITES: usize = 5;
/// The length of a step in milliseconds.
const STEP: u64 = 100;
/// Silence after which an owner gives up a site.
const DETECT: Duration = Duration::from_secs(15);
const GRACE: Duration = Duration::from_secs(30);
const TERMS: Terms = Terms::new(DETECT, GRACE);
/// How long a command to the cluster may be on its way, in milliseconds.
const WAY_MAX: u64 = 1000;

/// A mistake in the protocol that the simulation has to find.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mistake {
    /// The lease counts from the answer, not from the request.
    FromAnswer,
    /// A new leader does not wait for the end of the old copy's lease.
    NewLeaderHurries,
    /// The site reads its own replica without asking a majority.
    ReadsAlone,
    /// The owner takes all clocks for equal, and stopping for instantaneous.
    NoTimeToStop,
    /// Nothing stops the copies of a silent node.
    NoGuard,
}

/// `SplitMix64` (Steele et al. 2014).
struct Random(u64);

impl Random {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    fn below(&mut self, limit: u64) -> u64 {
        self.next() % limit
    }

    /// Whether something happens now that happens every `millis` on average.
    fn every(&mut self, millis: u64) -> bool {
        self.below(millis) < STEP
    }
}

#[derive(Clone, Copy)]
struct Clock {
    offset: u64,
    /// How much it is too fast, in millionths.
    fast: i64,
}

impl Clock {
    fn new(random: &mut Random) -> Self {
        // The rates of two of them differ by less than 1 %.
        let fast = [-4_900, 0, 4_900][random.below(3) as usize];
        let offset = random.below(1_000_000);
        Self { offset, fast }
    }

    fn at(self, now: u64) -> Duration {
        let passed = now as i64 * (1_000_000 + self.fast) / 1_000_000;
        Duration::from_millis(self.offset + passed as u64)
    }
}

/// The end of a copy: its site, and the number of its assignment.
type End = (usize, u64);

/// The assignment in the catalog.
#[derive(Clone, Debug, Default)]
struct Record {
    active: Option<usize>,
    /// The number of the last assignment.
    turn: u64,
    ending: Vec<End>,
    pending: Option<usize>,
}

impl Record {
    /// The record after a decision to run at `site`.
    fn moved(&self, site: usize) -> Self {
        let mut next = self.clone();
        next.ending.extend(self.active.map(|old| (old, self.turn)));
        next.active = None;
        next.pending = Some(site);
        next.started()
    }

    /// Starts the pending copy if nothing is left to wait for.
    fn started(mut self) -> Self {
        if self.ending.is_empty()
            && let Some(site) = self.pending.take()
        {
            self.active = Some(site);
            self.turn += 1;
        }
        self
    }
}

/// A linearizable read.
struct Read {
    begun: Duration,
    /// The record that it has to show, once the leader has heard of it.
    index: Option<usize>,
    is_confirmed: bool,
}

struct Node {
    clock: Clock,
    /// Until when it does nothing.
    away_until: u64,
    side: u8,
    /// The newest record that it has.
    known: usize,
    tenant: Option<(u64, Tenant)>,
    read: Option<Read>,
    leads: bool,
    waits: Waits<End>,
    gone: BTreeSet<End>,
    heard: [Duration; SITES],
}

enum Command {
    Start,
    Stop,
    Renew(Sight<u64>),
}

struct Cluster {
    commands: Vec<(u64, Command)>,
    is_running: bool,
    /// When the last pod is gone that was stopped.
    stopped_at: u64,
    lease: Option<Sight<u64>>,
    guard: Guard<(), u64>,
    guard_clock: Clock,
    guard_away_until: u64,
}

struct World {
    random: Random,
    mistake: Option<Mistake>,
    now: u64,
    log: Vec<Record>,
    nodes: Vec<Node>,
    clusters: Vec<Cluster>,
    /// Writes on their way: when they arrive, from which node, what was read before, and the
    /// record.
    writes: Vec<(u64, usize, usize, Record)>,
    /// Until when only the node, or only the guard, of each site may fail.
    quiet: [(u64, u64); SITES],
    is_calm: bool,
}

impl World {
    fn new(seed: u64, mistake: Option<Mistake>) -> Self {
        let mut random = Random(seed);
        let nodes = (0..SITES).map(|_| Node {
            clock: Clock::new(&mut random),
            away_until: 0,
            side: 0,
            known: 0,
            tenant: None,
            read: None,
            leads: false,
            waits: Waits::default(),
            gone: BTreeSet::new(),
            heard: [Duration::ZERO; SITES],
        });
        let nodes = nodes.collect();
        let clusters = (0..SITES).map(|_| Cluster {
            commands: Vec::new(),
            is_running: false,
            stopped_at: 0,
            lease: None,
            guard: Guard::default(),
            guard_clock: Clock::new(&mut random),
            guard_away_until: 0,
        });
        Self {
            clusters: clusters.collect(),
            random,
            mistake,
            now: 0,
            log: vec![Record::default()],
            nodes,
            writes: Vec::new(),
            quiet: [(0, 0); SITES],
            is_calm: false,
        }
    }

    fn has(&self, mistake: Mistake) -> bool {
        self.mistake == Some(mistake)
    }

    fn is_up(&self, node: usize) -> bool {
        self.nodes[node].away_until <= self.now
    }

    fn hears(&self, one: usize, other: usize) -> bool {
        self.is_up(one) && self.is_up(other) && self.nodes[one].side == self.nodes[other].side
    }

    fn has_majority(&self, node: usize) -> bool {
        (0..SITES).filter(|other| self.hears(node, *other)).count() > SITES / 2
    }

    /// The sites where the application runs.
    fn running(&self) -> Vec<usize> {
        let runs = |site: &usize| {
            let cluster = &self.clusters[*site];
            cluster.is_running || self.now < cluster.stopped_at
        };
        (0..SITES).filter(runs).collect()
    }

    fn step(&mut self) {
        self.now += STEP;
        if !self.is_calm {
            self.fail();
        }
        self.elect();
        self.commit();
        for node in 0..SITES {
            self.read(node);
            if self.is_up(node) {
                if self.has_majority(node) && self.random.every(300) {
                    self.nodes[node].known = self.log.len() - 1;
                }
                self.work_at_site(node);
                if self.nodes[node].leads && self.random.every(300) {
                    self.decide(node);
                }
            }
            self.work_in_cluster(node);
        }
    }

    fn fail(&mut self) {
        let site = self.random.below(SITES as u64) as usize;
        let length = TERMS.wait().as_millis() as u64;
        if self.random.every(40_000) {
            let sides: Vec<u8> = (0..SITES).map(|_| self.random.below(2) as u8).collect();
            for (node, side) in self.nodes.iter_mut().zip(sides) {
                node.side = side;
            }
        }
        if self.random.every(60_000) {
            self.nodes.iter_mut().for_each(|node| node.side = 0);
        }
        if self.random.every(20_000) && self.now >= self.quiet[site].0 {
            let away = self.now + self.random.below(100_000);
            self.nodes[site].away_until = away;
            self.quiet[site].1 = away + length;
            if self.random.below(2) == 0 {
                // The process ends, and a new one knows nothing.
                let node = &mut self.nodes[site];
                (node.tenant, node.read, node.leads) = (None, None, false);
                node.waits = Waits::default();
                node.gone.clear();
            }
        }
        if self.random.every(40_000) && self.now >= self.quiet[site].1 {
            let away = self.now + self.random.below(60_000);
            self.clusters[site].guard_away_until = away;
            self.quiet[site].0 = away + length;
            if self.random.below(2) == 0 {
                self.clusters[site].guard = Guard::default();
            }
        }
    }

    /// Elects a leader now and then. The last one may notice it much later.
    fn elect(&mut self) {
        let leads = |node: usize| self.nodes[node].leads && self.has_majority(node);
        let has_leader = (0..SITES).any(leads);
        let changes = !self.is_calm && self.random.every(50_000);
        if has_leader && !changes {
            for node in 0..SITES {
                let is_new =
                    (0..SITES).any(|other| other != node && leads_after(self, other, node));
                if is_new && self.random.every(3_000) {
                    self.nodes[node].leads = false;
                }
            }
            return;
        }
        let node = self.random.below(SITES as u64) as usize;
        if !self.has_majority(node) || self.nodes[node].leads {
            return;
        }
        let now = self.nodes[node].clock.at(self.now);
        let hurries = self.has(Mistake::NewLeaderHurries);
        let ending = self.log.last().unwrap().ending.clone();
        let new = &mut self.nodes[node];
        new.leads = true;
        new.known = self.log.len() - 1;
        new.heard = [now; SITES];
        new.gone.clear();
        new.waits = Waits::default();
        if hurries {
            new.waits.look(ending, Duration::ZERO);
        }
    }

    /// Commits writes that have arrived, unless something else was written meanwhile.
    fn commit(&mut self) {
        let now = self.now;
        let (arrived, waiting): (Vec<_>, Vec<_>) = std::mem::take(&mut self.writes)
            .into_iter()
            .partition(|(at, ..)| *at <= now);
        self.writes = waiting;
        for (_, node, read, record) in arrived {
            if self.has_majority(node) && read == self.log.len() - 1 {
                self.log.push(record);
            }
        }
    }

    /// The owner's part, as in `crates/control/owner/src/leases.rs`.
    fn decide(&mut self, leader: usize) {
        let heard: Vec<usize> = (0..SITES)
            .filter(|site| self.hears(leader, *site))
            .collect();
        let wishes = !self.is_calm && self.random.every(30_000);
        let wished = self.random.below(SITES as u64) as usize;
        let hasty = self.has(Mistake::NoTimeToStop);
        let node = &mut self.nodes[leader];
        let now = node.clock.at(self.now);
        heard.iter().for_each(|site| node.heard[*site] = now);
        let is_lost = |site: usize| now.saturating_sub(node.heard[site]) >= DETECT;
        let record = &self.log[node.known];
        node.waits.look(record.ending.iter().copied(), now);
        let next = match (record.active, record.pending) {
            (Some(site), _) if is_lost(site) => heard.iter().find(|at| **at != site),
            (Some(site), _) if wishes && wished != site => Some(&wished),
            (None, None) => heard.first(),
            (None, Some(site)) if is_lost(site) => heard.first(),
            _ => None,
        };
        let mut next = match next {
            Some(site) => record.moved(*site),
            None => record.clone(),
        };
        let has_ended = |end: &End| {
            let left = node.waits.left(end, TERMS, now);
            let left = if hasty {
                left.saturating_sub(TERMS.stop)
            } else {
                left
            };
            node.gone.contains(end) || left.is_zero()
        };
        next.ending.retain(|end| !has_ended(end));
        let next = next.started();
        if (next.active, next.pending) != (record.active, record.pending) {
            let at = self.now + self.random.below(2_000);
            self.writes.push((at, leader, node.known, next));
        }
    }

    /// The site's part, as in `krake-node-site`.
    fn work_at_site(&mut self, site: usize) {
        let (alone, late) = (self.has(Mistake::ReadsAlone), self.has(Mistake::FromAnswer));
        let is_running = self.clusters[site].is_running;
        let has_stopped = !self.running().contains(&site);
        let leaders = (0..SITES).filter(|node| self.nodes[*node].leads && self.hears(site, *node));
        let leaders: Vec<usize> = leaders.collect();
        let node = &mut self.nodes[site];
        let now = node.clock.at(self.now);
        let record = &self.log[node.known];
        if record.active != Some(site) {
            node.tenant = None;
            let ending = record.ending.iter().filter(|(at, _)| *at == site);
            let gone: Vec<End> = ending.copied().collect();
            if is_running {
                self.send(site, Command::Stop);
            } else if has_stopped && self.clusters[site].commands.is_empty() {
                for leader in leaders {
                    self.nodes[leader].gone.extend(gone.iter().copied());
                }
            }
            return;
        }
        let turn = record.turn;
        let known = node.tenant.filter(|(of, _)| *of == turn);
        let (_, mut tenant) = known.unwrap_or((turn, Tenant::new(TERMS, now)));
        let answered = node.read.take_if(|read| read.is_confirmed);
        let is_renewed = answered.is_some() || alone;
        if let Some(read) = answered {
            tenant.renew(TERMS, if late { now } else { read.begun });
        } else if alone {
            tenant.renew(TERMS, now);
        }
        node.tenant = Some((turn, tenant));
        if node.read.is_none() && now >= tenant.next_renewal() {
            node.read = Some(Read {
                begun: now,
                index: None,
                is_confirmed: false,
            });
        }
        if tenant.must_stop(now) && is_running {
            self.send(site, Command::Stop);
        } else if tenant.may_start(now) {
            if !is_running {
                self.send(site, Command::Start);
            }
            if is_renewed {
                let time = tenant.end() - now + GUARD_MARGIN;
                let version = self.now;
                self.send(site, Command::Renew(Sight { version, time }));
            }
        }
    }

    /// Moves a read on: to the leader, to a majority, and back. The answer waits for a node that
    /// does nothing now.
    fn read(&mut self, site: usize) {
        let side = self.nodes[site].side;
        let hears = |node: &usize| self.is_up(*node) && self.nodes[*node].side == side;
        let is_connected = (0..SITES).filter(hears).count() > SITES / 2;
        let (is_up, moves_on) = (self.is_up(site), self.random.every(400));
        let newest = self.log.len() - 1;
        let node = &mut self.nodes[site];
        let now = node.clock.at(self.now);
        let Some(read) = &mut node.read else {
            return;
        };
        match read.index {
            _ if !is_connected || !moves_on => {}
            None => read.index = Some(newest),
            Some(index) => {
                // The replica has the record by then, and may lack newer ones.
                node.known = node.known.max(index);
                read.is_confirmed = true;
            }
        }
        if is_up && !read.is_confirmed && now.saturating_sub(read.begun) > RENEWAL_MAX {
            node.read = None;
        }
    }

    /// Sends a command to the site's cluster, unless the same one is on its way.
    fn send(&mut self, site: usize, command: Command) {
        let at = self.now + self.random.below(WAY_MAX);
        let commands = &mut self.clusters[site].commands;
        let kind = std::mem::discriminant(&command);
        if !commands
            .iter()
            .any(|(_, other)| std::mem::discriminant(other) == kind)
        {
            commands.push((at, command));
        }
    }

    fn work_in_cluster(&mut self, site: usize) {
        let now = self.now;
        let reaction = self.random.below(1500);
        let guards = !self.has(Mistake::NoGuard);
        let cluster = &mut self.clusters[site];
        let stop = |cluster: &mut Cluster| {
            if std::mem::take(&mut cluster.is_running) {
                cluster.stopped_at = now + reaction + GRACE.as_millis() as u64;
            }
        };
        let (arrived, waiting): (Vec<_>, Vec<_>) = std::mem::take(&mut cluster.commands)
            .into_iter()
            .partition(|(at, _)| *at <= now);
        cluster.commands = waiting;
        for (_, command) in arrived {
            match command {
                Command::Start => cluster.is_running = true,
                Command::Stop => stop(cluster),
                Command::Renew(sight) => cluster.lease = Some(sight),
            }
        }
        let looks = now.is_multiple_of(GUARD_INTERVAL.as_millis() as u64);
        if guards && looks && cluster.guard_away_until <= now {
            let at = cluster.guard_clock.at(now);
            let ended = cluster.guard.look([((), cluster.lease)], at, at);
            if !ended.is_empty() {
                stop(cluster);
            }
        }
    }

    /// Runs for some time, and checks each moment.
    fn run(&mut self, time: Duration) -> Result<(), String> {
        let end = self.now + time.as_millis() as u64;
        while self.now < end {
            self.step();
            let running = self.running();
            if running.len() > 1 {
                let at = Duration::from_millis(self.now);
                return Err(format!("at {at:?} it runs at sites {running:?}"));
            }
        }
        Ok(())
    }

    /// Runs until the application is at a site that is heard by a majority.
    fn run_until_served(&mut self, limit: Duration) -> Result<usize, String> {
        let end = self.now + limit.as_millis() as u64;
        while self.now < end {
            self.run(Duration::from_millis(STEP))?;
            let mut running = self.running().into_iter();
            if let Some(site) =
                running.find(|site| self.clusters[*site].is_running && self.has_majority(*site))
            {
                return Ok(site);
            }
        }
        Err(format!("it runs nowhere after {limit:?}"))
    }
}

/// Whether `other` was elected after `node`, as far as the model can tell: both believe to lead,
/// and only `other` is heard by a majority, or they hear each other.
fn leads_after(world: &World, other: usize, node: usize) -> bool {
    let both = world.nodes[other].leads && world.nodes[node].leads;
    both && world.has_majority(other) && (!world.has_majority(node) || other < node)
}

/// What failover takes at most: to notice the loss, to wait for the lease, and some messages.
const FAILOVER_MAX: Duration = Duration::from_secs(15 + 57 + 13);

fn simulate(seed: u64, mistake: Option<Mistake>) -> Result<(), String> {
    let mut world = World::new(seed, mistake);
    world.run(Duration::from_secs(900))?;
    // Everything comes back.
    world.is_calm = true;
    for node in &mut world.nodes {
        (node.side, node.away_until) = (0, 0);
    }
    for cluster in &mut world.clusters {
        cluster.guard_away_until = 0;
    }
    world.run_until_served(FAILOVER_MAX * 2)?;
    world.run(Duration::from_secs(30))?;
    let site = world.run_until_served(FAILOVER_MAX)?;
    // The site of the application is cut off.
    world.nodes[site].side = 1;
    let next = world.run_until_served(FAILOVER_MAX)?;
    assert_ne!(next, site);
    Ok(())
}

#[test]
fn at_most_one_copy_runs_and_another_site_takes_over_in_time() {
    for seed in 0..100 {
        if let Err(error) = simulate(seed, None) {
            panic!("seed {seed}: {error}");
        }
    }
}

#[test]
fn the_simulation_finds_planted_mistakes() {
    let mut found = BTreeMap::new();
    for mistake in [
        Mistake::FromAnswer,
        Mistake::NewLeaderHurries,
        Mistake::ReadsAlone,
        Mistake::NoTimeToStop,
        Mistake::NoGuard,
    ] {
        let fails = |seed: &u64| {
            let error = simulate(*seed, Some(mistake)).err();
            error.is_some_and(|error| error.contains("it runs at sites"))
        };
        let seed = (0..300).find(fails);
        found.insert(format!("{mistake:?}"), seed);
    }
    assert!(found.values().all(Option::is_some), "{found:?}");
}

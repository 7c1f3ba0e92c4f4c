//! Owners and sites that exchange messages, which take time and get lost.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use krake_model::application::{AppKey, FailoverMode, MigrationStrategy, ScoreStrategy};
use krake_model::decision::{Outcome, Target, Trigger};
use krake_model::ids::{AppUid, NodeId};
use krake_model::metric::{PlacementDefaultsSpec, built_in, default_definitions};
use krake_model::resources::Resources;
use krake_model::time::Timestamp;
use krake_placement::appraisal::best_site;
use krake_placement::decide::{Problem, SiteState, decide};
use krake_placement::exchange::{Leaver, Price, Stake, weight};
use krake_placement::pace::Limit;
use krake_placement::trade::{Action, Answer, Leg, Newcomer, Terms, Trade};
use krake_spec::ResolvedPolicy;
use krake_spec::definitions::Definitions;
use krake_workload::needs::Needs;

use crate::crowd::{Crowd, METRICS, Random};
use crate::site::Site;

/// How often an owner looks at an application.
const LOOK_MS: u64 = 5_000;
/// How often a site reports.
const REPORT_MS: u64 = 2_000;
/// How long an owner waits for an answer.
const ANSWER_MS: u64 = 3_000;
/// How often an owner continues a trade.
const TICK_MS: u64 = 1_000;
/// When the first application arrives. All sites have reported by then.
pub const FIRST_ARRIVAL: u64 = 10_000;
/// How long another site must be better: as in a testnet.
pub const HOLD: Duration = Duration::from_secs(10);

/// An application, as its owner sees it.
#[derive(Clone, Debug)]
struct App {
    uid: AppUid,
    needs: Needs,
    policy: ResolvedPolicy,
    /// The node that owns it.
    owner: usize,
    /// Where it runs.
    at: Option<usize>,
    /// Where an old copy is still being deleted.
    old: Option<usize>,
    /// Its new copy is starting.
    is_moving: bool,
    /// A site that was asked for room, without an exchange.
    asked: Option<(usize, u64)>,
    better_since: Option<(Target, Timestamp)>,
    told: Option<(usize, Stake)>,
    /// Sites that have refused, and until when they are not asked.
    refused: BTreeMap<usize, u64>,
    /// The site of its last release, and when that arrives.
    released: (usize, u64),
    trade: Trade,
    /// The application that wants its place.
    wanted_by: Option<usize>,
    /// Whether its exchange was counted.
    is_counted: bool,
}

#[derive(Clone, Debug)]
enum Event {
    Arrive(usize),
    Look(usize),
    Tick(usize),
    Report(usize),
    View {
        node: usize,
        site: usize,
        gap: u64,
        metrics: [f64; 3],
        prices: Arc<Vec<Price>>,
    },
    Start(usize, usize),
    Ready(usize, usize),
    Stop(usize, usize),
    // Everything below is a message that can get lost.
    Reserve {
        app: usize,
        site: usize,
        terms: Terms,
    },
    Answer {
        app: usize,
        site: usize,
        answer: Answer,
    },
    Release {
        app: usize,
        site: usize,
        stuck: Vec<AppUid>,
    },
    Displace {
        app: usize,
        site: usize,
        newcomer: Newcomer,
    },
    Loss {
        newcomer: usize,
        app: usize,
        loss: Option<f64>,
    },
    Leave {
        app: usize,
        newcomer: usize,
    },
    LetDown {
        app: usize,
        newcomer: usize,
    },
    Stay {
        app: usize,
        newcomer: usize,
    },
    Stake {
        app: usize,
        site: usize,
        stake: Stake,
    },
    StakeNoted {
        app: usize,
        site: usize,
        stake: Stake,
    },
}

/// What has happened in a simulation.
#[derive(Clone, Debug, Default)]
pub struct Counts {
    /// When applications moved.
    pub moves: Vec<(u64, usize)>,
    /// Exchanges that were agreed.
    pub exchanges: usize,
    /// The smallest rise of the total by an agreed exchange, for each core that moved.
    pub least_rise: f64,
    /// The number of messages that owners and sites have sent, without reports.
    pub messages: usize,
    /// Copies that found no machine.
    pub pending: usize,
}

/// The simulation.
#[derive(Debug)]
pub struct Simulation {
    /// The sites and applications; a test may change the metrics.
    pub crowd: Crowd,
    /// What has happened.
    pub counts: Counts,
    /// The time in milliseconds.
    pub now: u64,
    /// How many times as long messages take, as on overloaded nodes.
    pub slowness: u64,
    values: Vec<Vec<f64>>,
    sites: Vec<Site>,
    apps: Vec<App>,
    /// What each node knows: a problem with its view of the sites.
    views: Vec<Problem>,
    events: BTreeMap<(u64, u64), Event>,
    sequence: u64,
    random: Random,
    loss_percent: u64,
}

fn target(site: usize) -> Target {
    let mut bytes = [0; 32];
    bytes[..8].copy_from_slice(&(site as u64).to_be_bytes());
    Target {
        node: NodeId::from_bytes(bytes),
        site: format!("site{site:02}"),
        backend: "default".to_owned(),
    }
}

fn index_of(target: &Target) -> usize {
    let bytes = target.node.as_bytes();
    bytes[..8]
        .iter()
        .fold(0, |all, byte| all << 8 | usize::from(*byte))
}

fn cpu(cpu_millis: u64) -> Resources {
    Resources {
        cpu_millis,
        memory_bytes: 0,
        pods: 1,
    }
}

fn uid(app: usize) -> AppUid {
    AppUid::new(uuid::Uuid::from_u128(app as u128))
}

fn key(app: usize) -> AppKey {
    AppKey::new("default", app.to_string())
}

fn index_of_app(key: &AppKey) -> usize {
    key.name.parse().expect("a number")
}

fn app_of(leaver: &Leaver) -> usize {
    leaver.uid.as_uuid().as_u128() as usize
}

fn unseen(site: usize) -> SiteState {
    SiteState {
        target: target(site),
        labels: [].into(),
        metrics: METRICS.map(|metric| (metric.to_owned(), 0.0)).into(),
        old_metrics: BTreeMap::new(),
        readings: std::sync::Arc::default(),
        outlook: Arc::default(),
        site_cpu_millis: 0,
        total: Resources::ZERO,
        free: Resources::ZERO,
        room: None,
        prices: std::sync::Arc::default(),
        kinds: std::sync::Arc::default(),
        unhealthy: None,
        runs_nothing: false,
        gateway: Default::default(),
        no_transfers: None,
        cordoned: false,
        read_only: false,
        leaving: false,
        draining: false,
        sheds: false,
        home_for: None,
        real_names: Arc::default(),
        lost: false,
        report_age: None,
        refusals: Vec::new(),
        wishes: Vec::new(),
    }
}

fn policy(weights: [f64; 3]) -> ResolvedPolicy {
    let names = METRICS.iter().map(|metric| (*metric).to_owned());
    ResolvedPolicy {
        pin: None,
        require: Vec::new(),
        home: Vec::new(),
        near: Vec::new(),
        strategy: ScoreStrategy::Weighted,
        weights: names.zip(weights).collect(),
        stickiness: 0.1,
        has_own_weights: true,
        uses_min_gains: false,
        max_metric_age: Duration::from_secs(60),
        reschedule_interval: Duration::from_secs(5),
        hold_for: HOLD,
        migration_enabled: None,
        migration_strategy: MigrationStrategy::Surge,
        ready_timeout: Duration::from_secs(60),
        overlap: Duration::ZERO,
        detect_after: Duration::from_secs(15),
        failover_mode: FailoverMode::Prompt,
        several: None,
        data: Default::default(),
        gateway: Default::default(),
    }
}

impl Simulation {
    /// A federation without applications. They arrive one after the other, `pause` milliseconds
    /// apart.
    pub fn new(crowd: Crowd, seed: u64, pause: u64, loss_percent: u64) -> Self {
        let count = crowd.sites.len();
        let limit = Limit {
            most: 3,
            within: HOLD,
        };
        let site = |site: &crate::crowd::SiteShape| {
            let machines = site.all / site.machine;
            Site::new(vec![site.machine; machines as usize], limit)
        };
        let problem = Problem {
            app: AppKey::new("default", "app"),
            uid: None,
            generation: 1,
            needs: Needs::default(),
            growth: Resources::ZERO,
            has_ended: false,
            jobs_done: false,
            activity: Default::default(),
            policy: policy([1.0; 3]),
            sites: (0..count).map(unseen).collect(),
            current: None,
            definitions: std::sync::Arc::default(),
            decided_by: String::new(),
            trigger: Trigger::Timer,
            now: Timestamp::default(),
            better_since: None,
            restrictions: Default::default(),
        };
        let app = |(index, shape): (usize, &crate::crowd::AppShape)| App {
            uid: uid(index),
            needs: Needs {
                resources: cpu(shape.cpu_millis),
                ..Needs::default()
            },
            policy: policy(shape.weights),
            owner: index * 7 % count,
            at: None,
            old: None,
            is_moving: false,
            asked: None,
            better_since: None,
            told: None,
            refused: BTreeMap::new(),
            released: (0, 0),
            trade: Trade::default(),
            wanted_by: None,
            is_counted: false,
        };
        let mut simulation = Self {
            values: crowd.values(),
            sites: crowd.sites.iter().map(site).collect(),
            apps: crowd.apps.iter().enumerate().map(app).collect(),
            views: vec![problem; count],
            crowd,
            counts: Counts {
                least_rise: f64::INFINITY,
                ..Counts::default()
            },
            now: 0,
            slowness: 1,
            events: BTreeMap::new(),
            sequence: 0,
            random: Random(seed),
            loss_percent,
        };
        for site in 0..count {
            simulation.after(site as u64 * 37, Event::Report(site));
        }
        for app in 0..simulation.apps.len() {
            simulation.after(FIRST_ARRIVAL + app as u64 * pause, Event::Arrive(app));
        }
        simulation
    }

    fn after(&mut self, millis: u64, event: Event) {
        self.sequence += 1;
        self.events
            .insert((self.now + millis, self.sequence), event);
    }

    /// Sends a message, which may get lost. One in twenty is slow.
    fn send(&mut self, event: Event) {
        self.counts.messages += 1;

        if self.random.below(100) < self.loss_percent {
            return;
        }
        let most = if self.random.below(20) == 0 {
            3_000
        } else {
            100
        };
        let mut delay = (5 + self.random.below(most)) * self.slowness;
        // An owner asks a site again only when its release has arrived, or is lost.
        match event {
            Event::Release { app, site, .. } => self.apps[app].released = (site, self.now + delay),
            Event::Reserve { app, site, .. } if self.apps[app].released.0 == site => {
                delay += self.apps[app].released.1.saturating_sub(self.now);
            }
            _ => {}
        }
        self.after(delay, event);
    }

    /// Runs until a time.
    pub fn run(&mut self, until: u64) {
        while let Some(((time, sequence), event)) = self.events.pop_first() {
            if time > until {
                self.events.insert((time, sequence), event);
                break;
            }
            self.now = time;
            self.handle(event);
        }
        self.now = until;
    }

    /// The total score: the sum of cores times score.
    pub fn total(&self) -> f64 {
        let apps = self.apps.iter().enumerate();
        apps.filter_map(|(index, app)| Some(self.weight(index) * self.values[index][app.at?]))
            .sum()
    }

    /// Applications that run nowhere.
    pub fn unplaced(&self) -> usize {
        self.apps.iter().filter(|app| app.at.is_none()).count()
    }

    /// The number of applications at each site.
    pub fn at_sites(&self) -> Vec<usize> {
        let at = |site| self.apps.iter().filter(|app| app.at == Some(site)).count();
        (0..self.sites.len()).map(at).collect()
    }

    /// Replaces the stickiness by the minimum gains of a new federation.
    pub fn use_min_gains(&mut self) {
        let specs = built_in(&default_definitions());
        let definitions = Arc::new(Definitions::new(specs, PlacementDefaultsSpec::founding()));
        for App { policy, .. } in &mut self.apps {
            let weights = policy.weights.iter();
            let shares =
                weights.map(|(metric, weight)| weight * definitions.min_gain_share(metric));
            policy.stickiness = shares.sum::<f64>() / policy.weights.values().sum::<f64>();
            policy.uses_min_gains = true;
        }
        for view in &mut self.views {
            view.definitions = Arc::clone(&definitions);
        }
    }

    /// The metrics of a site change.
    pub fn set_metrics(&mut self, site: usize, metrics: [f64; 3]) {
        self.crowd.sites[site].metrics = metrics;
        self.values = self.crowd.values();
    }

    fn weight(&self, app: usize) -> f64 {
        weight(&self.apps[app].needs.resources)
    }

    fn time(&self) -> Timestamp {
        Timestamp::from_millis(self.now as i64)
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Arrive(app) => {
                let first = self.random.below(LOOK_MS);
                self.look(app);
                self.after(first, Event::Look(app));
                self.after(first % TICK_MS, Event::Tick(app));
            }
            Event::Look(app) => {
                self.look(app);
                self.after(LOOK_MS, Event::Look(app));
            }
            Event::Tick(app) => {
                let now = self.time();
                self.trade(app, |trade| trade.tick(now));
                self.after(TICK_MS, Event::Tick(app));
            }
            Event::Report(site) => self.report(site),
            Event::View {
                node,
                site,
                gap,
                metrics,
                prices,
            } => {
                let state = &mut self.views[node].sites[site];
                state.free = Resources {
                    pods: 1000,
                    ..cpu(gap)
                };
                state.report_age = Some(Duration::from_secs(1));
                for (raw, value) in state.metrics.values_mut().zip(metrics) {
                    *raw = value;
                }
                state.prices = prices;
            }
            Event::Start(app, site) => self.start(app, site),
            Event::Ready(app, site) => self.ready(app, site),
            Event::Stop(app, site) => {
                let now = self.time();
                self.sites[site].release(&uid(app), &[], now);
                self.apps[app].old = None;
            }
            Event::Reserve { app, site, terms } => {
                let (now, needs) = (self.time(), self.apps[app].needs.resources);
                let answer = self.sites[site].reserve(uid(app), &needs, terms, now);
                self.send(Event::Answer { app, site, answer });
            }
            Event::Answer { app, site, answer } => self.answered(app, site, answer),
            Event::Release { app, site, stuck } => {
                if !self.sites[site].runs(&uid(app)) {
                    let now = self.time();
                    self.sites[site].release(&uid(app), &stuck, now);
                }
            }
            Event::Displace {
                app,
                site,
                newcomer,
            } => {
                let is_here = self.apps[app].at == Some(site) && self.is_free(app);
                let by = index_of_app(&newcomer.app);
                let problem = self.problem(app).clone();
                if is_here && self.apps[app].trade.displace(newcomer, &problem) {
                    self.apps[app].wanted_by = Some(by);
                    self.act(app);
                } else {
                    self.send(Event::Loss {
                        newcomer: by,
                        app,
                        loss: None,
                    });
                }
            }
            Event::Loss {
                newcomer,
                app,
                loss,
            } => {
                let now = self.time();
                self.trade(newcomer, |trade| trade.heard(&uid(app), loss, now));
            }
            Event::Leave { app, newcomer } => self.leave(app, newcomer),
            Event::LetDown { app, newcomer } => {
                self.trade(newcomer, |trade| trade.let_down(&uid(app)));
            }
            Event::Stay { app, newcomer } => {
                let now = self.time();
                self.trade(app, |trade| trade.stay(&key(newcomer), now));
            }
            Event::Stake { app, site, stake } => {
                self.sites[site].residents.note(uid(app), key(app), stake);
                self.send(Event::StakeNoted { app, site, stake });
            }
            Event::StakeNoted { app, site, stake } => self.apps[app].told = Some((site, stake)),
        }
    }

    fn leave(&mut self, app: usize, newcomer: usize) {
        let now = self.time();
        self.trade(app, |trade| trade.leave(&key(newcomer), now));
        if !self.apps[app].trade.leaves_for(&key(newcomer)) {
            self.send(Event::LetDown { app, newcomer });
        }
    }

    fn report(&mut self, site: usize) {
        let now = self.time();
        let sizes: Vec<Resources> = [500, 1000, 2000, 3000, 4000, 6000, 8000, 16000]
            .map(cpu)
            .into();
        let one = &mut self.sites[site];
        one.forget_others();
        let prices = Arc::new(one.prices(&sizes, now));
        let (gap, metrics) = (one.largest_gap(), self.crowd.sites[site].metrics);
        for node in 0..self.sites.len() {
            if self.random.below(100) < self.loss_percent {
                continue;
            }
            let delay = 50 + self.random.below(3_000);
            let prices = Arc::clone(&prices);
            self.after(
                delay,
                Event::View {
                    node,
                    site,
                    gap,
                    metrics,
                    prices,
                },
            );
        }
        self.after(REPORT_MS, Event::Report(site));
    }

    /// The problem of an application, with the view of its owner.
    fn problem(&mut self, app: usize) -> &Problem {
        let (now, time, name) = (self.now, self.time(), key(app));
        let app = &mut self.apps[app];
        app.refused.retain(|_, until| *until > now);
        let problem = &mut self.views[app.owner];
        problem.app = name;
        problem.uid = Some(app.uid);
        problem.needs.clone_from(&app.needs);
        problem.policy.clone_from(&app.policy);
        problem.current = app.at.map(target);
        problem.better_since.clone_from(&app.better_since);
        problem.now = time;
        for (index, site) in problem.sites.iter_mut().enumerate() {
            site.refusals.clear();
            if app.refused.contains_key(&index) || app.old == Some(index) {
                site.refusals.push("refused".to_owned());
            }
        }
        problem
    }

    /// Whether an owner may begin something with an application.
    fn is_free(&self, app: usize) -> bool {
        let app = &self.apps[app];
        let waits = app.asked.is_some_and(|(_, until)| self.now < until);
        !app.is_moving && !waits && app.trade.is_idle()
    }

    /// An owner looks at an application.
    fn look(&mut self, app: usize) {
        if !self.is_free(app) {
            return;
        }
        let now = self.time();
        let may_move = self.apps[app].trade.may_move(now);
        let problem = self.problem(app);
        let best = best_site(problem).map(|site| &site.target);
        if best.is_some() && best == problem.current.as_ref() {
            self.apps[app].better_since = None;
        } else {
            let decision = decide(problem);
            let chosen = decision.record.chosen.as_ref().map(index_of);
            self.apps[app].better_since = decision.better_since;
            match (decision.record.outcome, chosen) {
                (Outcome::Placed | Outcome::Moved, Some(site)) if may_move => {
                    self.apps[app].asked = Some((site, self.now + ANSWER_MS));
                    let terms = Terms {
                        is_voluntary: self.apps[app].at.is_some(),
                        ..Terms::default()
                    };
                    self.send(Event::Reserve { app, site, terms });
                    return;
                }
                _ => {}
            }
        }
        let problem = self.problem(app).clone();
        let stake = self.apps[app].trade.look(&problem);
        self.act(app);
        if let Some((stake, site)) = stake.zip(self.apps[app].at) {
            let told = self.apps[app].told;
            if told.is_none_or(|(at, before)| at != site || before.differs(&stake)) {
                self.send(Event::Stake { app, site, stake });
            }
        }
    }

    /// Lets something happen to a trade, and does what follows.
    fn trade(&mut self, app: usize, happen: impl FnOnce(&mut Trade)) {
        happen(&mut self.apps[app].trade);
        self.act(app);
    }

    /// Does what a trade wants.
    fn act(&mut self, app: usize) {
        for action in self.apps[app].trade.drain() {
            match action {
                Action::Ask { site, terms } => {
                    let site = index_of(&site);
                    self.send(Event::Reserve { app, site, terms });
                }
                Action::Displace {
                    leaver,
                    site,
                    budget,
                    reach,
                    origin,
                } => self.send(Event::Displace {
                    app: app_of(&leaver),
                    site: index_of(&site),
                    newcomer: Newcomer {
                        app: key(app),
                        budget,
                        reach,
                        origin,
                    },
                }),
                Action::Offer(loss) => {
                    if let Some(newcomer) = self.apps[app].wanted_by {
                        self.send(Event::Loss {
                            newcomer,
                            app,
                            loss,
                        });
                    }
                }
                Action::Leave(leaver) => self.send(Event::Leave {
                    app: app_of(&leaver),
                    newcomer: app,
                }),
                Action::Stay(leaver) => self.send(Event::Stay {
                    app: app_of(&leaver),
                    newcomer: app,
                }),
                Action::Release { site, stuck } => self.send(Event::Release {
                    app,
                    site: index_of(&site),
                    stuck,
                }),
            }
        }
        self.count(app);
        let state = &self.apps[app];
        let ready = state.trade.ready().filter(|_| !state.is_moving);
        if let Some(site) = ready.map(|destination| index_of(&destination.site)) {
            self.begin(app, site);
        }
    }

    /// Counts an exchange when it is agreed.
    fn count(&mut self, app: usize) {
        let destination = self.apps[app].trade.destination().cloned();
        let agreed = destination.filter(|one| one.newcomer.is_none() && !one.leavers.is_empty());
        if let Some(agreed) = &agreed
            && !self.apps[app].is_counted
        {
            let (rise, moved) = self.rise(app, index_of(&agreed.site), &agreed.leavers);
            self.counts.exchanges += 1;
            self.counts.least_rise = self.counts.least_rise.min(rise / moved);
        }
        self.apps[app].is_counted = agreed.is_some();
    }

    /// By how much the total rises, by the true metrics, and how many cores move.
    fn rise(&self, app: usize, site: usize, leavers: &[Leaver]) -> (f64, f64) {
        let weight = self.weight(app);
        let now = self.apps[app].at.map_or(-1.0, |at| self.values[app][at]);
        let (mut rise, mut moved) = (weight * (self.values[app][site] - now), weight);
        for leaver in leavers {
            if let Some(next) = self.apps[app_of(leaver)].trade.destination() {
                let site = match &next.leg {
                    Some(Leg::Stopover(onward)) => index_of(&onward.site),
                    _ => index_of(&next.site),
                };
                let (more, also) = self.rise(app_of(leaver), site, &next.leavers);
                (rise, moved) = (rise + more, moved + also);
            }
        }
        (rise, moved)
    }

    fn answered(&mut self, app: usize, site: usize, answer: Answer) {
        let now = self.time();
        if self.apps[app].asked.is_none_or(|(asked, _)| asked != site) {
            self.trade(app, |trade| trade.answered(&target(site), answer, now));
            return;
        }
        self.apps[app].asked = None;
        match answer {
            Answer::Reserved => self.begin(app, site),
            Answer::Later => {}
            Answer::Refused | Answer::IfTheseLeave(_) => {
                let until = self.now + 5_000;
                self.apps[app].refused.insert(site, until);
                if self.apps[app].at.is_none() {
                    self.look(app);
                }
            }
        }
    }

    /// Assigns an application to a site that has promised room. The catalog loses nothing.
    fn begin(&mut self, app: usize, site: usize) {
        let now = self.time();
        self.apps[app].is_moving = true;
        if self.apps[app].at.is_some() {
            self.apps[app].trade.moved(now);
        } else {
            self.apps[app].trade.placed();
        }
        let delay = 20 + self.random.below(500);
        self.after(delay, Event::Start(app, site));
    }

    fn start(&mut self, app: usize, site: usize) {
        let now = self.time();
        let needs = self.apps[app].needs.resources;
        if !self.sites[site].start(uid(app), &needs, now) {
            self.counts.pending += 1;
            self.apps[app].is_moving = false;
            return;
        }
        if self.apps[app].at.is_some() {
            self.counts.moves.push((self.now, app));
        }
        let delay = 1_000 + self.random.below(4_000);
        self.after(delay, Event::Ready(app, site));
    }

    fn ready(&mut self, app: usize, site: usize) {
        let state = &mut self.apps[app];
        state.old = state.at.replace(site);
        state.is_moving = false;
        state.better_since = None;
        if let Some(old) = state.old {
            let delay = 200 + self.random.below(2_000);
            self.after(delay, Event::Stop(app, old));
        }
    }
}

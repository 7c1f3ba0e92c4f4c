//! Two namespaces keep all sites full of small Jobs, while messages are lost and nodes restart.
//!
//! Large Jobs, urgent Jobs and a lost service must still start, and no site may keep capacity for
//! an application that does not wait for it.

mod site;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use krake_model::decision::Target;
use krake_model::{AppKey, AppUid, DecisionRecord, Epoch, Steady};
use krake_owner::{Ask, Memory, Next, StoredApp, coordinate};
use krake_placement::queue::{Call, Standing, TICKET_MS, Ticket};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};

use self::site::{CORES, Site};
use crate::catalog::{DETECT_AFTER, GRACE, resolve};
use crate::checks::{Seen, require};
use crate::owner::View;
use crate::{SITES, TICK, check_seeds, trace, wall};

/// The seconds of a storm, of a calm in which new Jobs still come, and of the time without them.
const STAGES: [u64; 3] = [150, 250, 150];
/// The longest run of a Job, in seconds.
const RUN_MAX: u64 = 25;
const RESERVE_AFTER: Duration = Duration::from_secs(10);
/// The small Jobs of each namespace that wait at any time.
const WAITING: usize = 3;
/// How long capacity may stay reserved for nothing: a ticket and then a promise have to expire.
const IDLE_MAX: Duration = Duration::from_millis(TICKET_MS as u64 + 15_000);

/// An application, with what its owner remembers.
struct App {
    stored: StoredApp,
    manifests: Vec<Value>,
    /// How long it runs. A service has no end.
    run: Option<Duration>,
    is_small: bool,
    memory: Memory,
    due: Steady,
}

enum Message {
    /// With the manifests, or without them.
    Ticket(usize, Box<Ticket>, bool),
    Standing(usize, Box<Ticket>, Option<Standing>),
    Call(usize, AppUid, Call),
    /// Whether the owner acts on a call. `None`: the site has waited in vain.
    Heard(usize, AppUid, Option<bool>),
    Release(usize, AppUid),
}

struct Batches {
    random: StdRng,
    now: Steady,
    stage: usize,
    term: u64,
    commits: u64,
    created: u128,
    /// Whether the small Jobs are preemptible.
    gives_way: bool,
    apps: BTreeMap<AppUid, App>,
    sites: Vec<Site>,
    messages: Vec<(Steady, Message)>,
    /// Since when a site has kept capacity for an application that does not wait for it.
    idle: BTreeMap<(usize, AppUid), Steady>,
    seen: BTreeSet<Seen>,
}

impl Batches {
    fn create(&mut self, namespace: &str, pods: u64, annotations: &Value, run: Option<u64>) {
        self.created += 1;
        let container = json!({"name": "c", "resources": {"requests": {"cpu": "2"}}});
        let pod =
            json!({"containers": [container], "terminationGracePeriodSeconds": GRACE.as_secs()});
        let (name, version, kind, count) = match run {
            Some(_) => ("job_", "batch/v1", "Job", "parallelism"),
            None => ("web", "apps/v1", "Deployment", "replicas"),
        };
        let manifests = vec![json!({"apiVersion": version, "kind": kind,
            "metadata": {"name": "main", "annotations": annotations},
            "spec": {count: pods, "template": {"spec": pod}}})];
        let spec =
            json!({"source": {"manifests": manifests}, "placement": {"weights": {"carbon": 1}}});
        let key = AppKey::new(namespace, format!("{name}{}", self.created));
        let uid = AppUid::new(uuid::Uuid::from_u128(self.created));
        let mut stored = resolve(key, uid, &serde_json::from_value(spec).unwrap(), None);
        stored.created = wall(self.now);
        let app = App {
            is_small: pods == 1 && stored.priority == 0,
            stored,
            manifests,
            run: run.map(Duration::from_secs),
            memory: Memory::default(),
            due: self.now,
        };
        self.apps.insert(uid, app);
    }

    /// Creates Jobs so that some always wait, and deletes those whose end is stored.
    fn compose(&mut self) {
        self.apps
            .retain(|_, app| app.stored.status.completed_jobs.is_empty());
        let preemptible = json!({"krake.dev/preemptible": self.gives_way.to_string()});
        for namespace in ["a", "b"]
            .into_iter()
            .filter(|_| self.stage < 2)
            .collect::<Vec<_>>()
        {
            let own = self
                .apps
                .values()
                .filter(|it| it.stored.app.namespace == namespace);
            let waiting = own.filter(|app| app.is_small && app.stored.assign.is_none());
            for _ in waiting.count()..WAITING {
                let run = self.random.random_range(5..RUN_MAX);
                self.create(namespace, 1, &preemptible, Some(run));
            }
        }
        match self.now.uptime().as_millis() {
            40_000 => self.create("a", CORES / 2 - 1, &json!({}), Some(10)),
            90_000 => self.create("b", CORES / 2, &json!({}), Some(10)),
            120_000 => self.create("a", 1, &json!({"krake.dev/priority": "1"}), Some(10)),
            _ => {}
        }
    }

    fn is_lost(&mut self) -> bool {
        self.stage == 0 && self.random.random_bool(0.15)
    }

    /// Sends a message. If it is lost, its sender gets `instead` after a while.
    fn send(&mut self, message: Message, instead: Option<Message>) {
        let (millis, message) = match self.is_lost() {
            true => (3_000, instead),
            false if self.stage == 0 => (self.random.random_range(0..1500), Some(message)),
            false => (0, Some(message)),
        };
        let at = self.now.plus_millis(millis);
        self.messages.extend(message.map(|message| (at, message)));
    }

    fn deliver(&mut self) {
        let now = self.now;
        let due = Vec::from_iter(self.messages.extract_if(.., |(at, _)| *at <= now));
        for (_, message) in due {
            match message {
                Message::Ticket(site, ticket, has_manifests) => {
                    let app = self.apps.get(&ticket.uid).filter(|_| has_manifests);
                    let standing = self.sites[site].take(&ticket, app.map(|it| &it.manifests), now);
                    let silence = Message::Standing(site, ticket.clone(), None);
                    self.send(Message::Standing(site, ticket, standing), Some(silence));
                }
                Message::Standing(site, ticket, standing) => {
                    let app = self.apps.get_mut(&ticket.uid);
                    if let Some(app) = app.filter(|_| ticket.term == self.term) {
                        let target = &self.sites[site].target;
                        (app.memory).ticket_answered(target, &ticket, standing.as_ref(), now);
                        app.due = now;
                    }
                }
                Message::Call(site, uid, call) => {
                    let node = self.sites[site].target.node;
                    let acts = self.apps.get_mut(&uid).is_some_and(|app| {
                        app.due = now;
                        app.memory.called(node, &call, now)
                    });
                    if matches!(call, Call::Granted { .. }) {
                        let silence = Message::Heard(site, uid, None);
                        self.send(Message::Heard(site, uid, Some(acts)), Some(silence));
                    }
                }
                Message::Heard(site, uid, acts) => self.sites[site].heard(&uid, acts),
                Message::Release(site, uid) => self.sites[site].release(&uid, now),
            }
        }
    }

    fn disturb(&mut self) {
        if self.stage == 0 && self.random.random_bool(0.01) {
            trace(self.now, || "a new owner".to_owned());
            self.term += 1;
            for app in self.apps.values_mut() {
                (app.memory, app.due) = (Memory::default(), self.now);
            }
            self.sites.iter_mut().for_each(Site::forget_reports);
        }
        if self.stage == 0 && self.random.random_bool(0.02) {
            let site = &mut self.sites[self.random.random_range(0..SITES)];
            trace(self.now, || format!("{} restarts", site.target));
            self.seen
                .extend((!site.queue.is_empty()).then_some(Seen::QueueLost));
            site.restart();
        }
    }

    fn site_of(&self, target: &Target) -> usize {
        let mut sites = self.sites.iter();
        sites.position(|site| site.target == *target).unwrap()
    }

    /// Asks a site for a reservation. The question or the answer may be lost.
    fn reserve(&mut self, app: &mut App, target: Target, decision: DecisionRecord) {
        let (site, now) = (self.site_of(&target), self.now);
        let answer = match self.is_lost() {
            true => None,
            false => self.sites[site].reserve(app, self.term, now),
        };
        match answer.filter(|_| !self.is_lost()) {
            Some(true) => app.memory.reserved(target, decision),
            Some(false) => app.memory.refuse(target, 1, "full".to_owned(), now),
            None => app.memory.not_asked(target, 1, "no answer".to_owned(), now),
        }
    }

    /// Runs the owner's rounds for an application until there is nothing to do.
    fn work_on(&mut self, app: &mut App, view: &View) -> Result<(), String> {
        for _ in 0..32 {
            let (asks, next) = coordinate(&app.stored, None, &mut app.memory, view);
            for (_, ask) in asks {
                let (target, mut ticket, has_manifests) = match ask {
                    Ask::Enqueue(room, ticket) => (room.target, ticket, true),
                    Ask::Renew(target, ticket) => (target, ticket, false),
                    other => return Err(format!("unexpected: {other:?}")),
                };
                ticket.term = self.term;
                let site = self.site_of(&target);
                let silence = Message::Standing(site, ticket.clone(), None);
                self.send(Message::Ticket(site, ticket, has_manifests), Some(silence));
            }
            match next {
                Next::Wait(until, status, _) => {
                    (app.stored.status, app.due) = (*status, until);
                    let mut granted = app.memory.take_granted();
                    granted.retain(|at| app.stored.copies().all(|copy| copy.target != *at));
                    for target in granted {
                        let site = self.site_of(&target);
                        self.send(Message::Release(site, app.stored.uid), None);
                    }
                    return Ok(());
                }
                Next::Ask(ask) => match *ask {
                    Ask::Reserve(room, decision) => self.reserve(app, room.target, *decision),
                    other => return Err(format!("unexpected: {other:?}")),
                },
                Next::Explain(status, decision) => {
                    (app.stored.status, app.stored.decision) = (*status, Some(*decision));
                }
                Next::Commit(commit) => {
                    commit.note(&mut app.memory, wall(self.now));
                    for change in commit.changes.into_values() {
                        if let krake_owner::slots::Change::Assign(next, decision) = change {
                            self.assign(app, *next, decision.map(|one| *one))?;
                        }
                    }
                }
                other => return Err(format!("unexpected: {other:?}")),
            }
        }
        Err(format!("the owner of {} does not rest", app.stored.app))
    }

    fn assign(
        &mut self,
        app: &mut App,
        next: krake_model::assignment::Assigned,
        decision: Option<DecisionRecord>,
    ) -> Result<(), String> {
        trace(self.now, || format!("{}: {:?}", next.app, next.copies));
        self.commits += 1;
        let epoch = Epoch {
            incarnation: 0,
            term: self.term,
            index: self.commits,
        };
        let (stored, is_small) = (&mut app.stored, app.is_small);
        let before = stored.active().map(|copy| self.site_of(&copy.target));
        stored.assign = Some((next, epoch));
        stored.decision = decision.or(stored.decision.take());
        let after = stored.active().map(|copy| self.site_of(&copy.target));
        let is_stopped = before.is_some_and(|at| after != before && self.sites[at].died.is_none());
        let may_stop = self.gives_way && is_small && after.is_none() || app.run.is_none();
        require(!is_stopped || may_stop, || {
            format!("{} is stopped at {:?}", stored.app, self.now)
        })
    }

    fn tick(&mut self) -> Result<(), String> {
        self.now = self.now + TICK;
        self.compose();
        self.disturb();
        for at in 0..SITES {
            self.sites[at].follow(&mut self.apps, self.now)?;
            for (uid, call) in self.sites[at].serve(self.now) {
                let is_grant = matches!(call, Call::Granted { .. });
                let silence = is_grant.then_some(Message::Heard(at, uid, None));
                self.send(Message::Call(at, uid, call), silence);
            }
        }
        self.deliver();
        let (sites, silences) = self.sites.iter().map(|site| site.state(self.now)).unzip();
        let view = View::of(sites, silences, self.now);
        let mut apps = std::mem::take(&mut self.apps);
        for app in apps.values_mut() {
            // The node looks at the copies of a site that falls silent.
            let mut copies = app.stored.copies();
            let is_unheard = copies.any(|it| self.sites[self.site_of(&it.target)].died.is_some());
            drop(copies);
            if app.due <= self.now || is_unheard {
                self.work_on(app, &view)?;
            }
        }
        self.apps = apps;
        self.deliver();
        self.check_reservations()
    }

    /// A site keeps capacity only for applications that wait, and only one site does for each.
    fn check_reservations(&mut self) -> Result<(), String> {
        let (before, mut holders) = (std::mem::take(&mut self.idle), BTreeSet::new());
        for (at, site) in self
            .sites
            .iter()
            .enumerate()
            .filter(|it| it.1.died.is_none())
        {
            let holder = site.queue.reserved_for();
            let promised = site.promises.promised().into_iter().map(|it| it.0.uid);
            for uid in promised.chain(holder) {
                let app = self.apps.get(&uid);
                let is_job = app.is_none_or(|app| app.run.is_some());
                let is_second = holder == Some(uid) && !holders.insert(uid);
                let runs = self.sites.iter().any(|site| site.runs(&uid));
                if app.is_none() || runs || is_second {
                    let since = *before.get(&(at, uid)).unwrap_or(&self.now);
                    self.idle.insert((at, uid), since);
                    require(self.now - since <= IDLE_MAX, || {
                        format!("idle: {} keeps capacity for {uid}", site.target)
                    })?;
                }
                self.seen
                    .extend(match (site.queue.is_preempting(&uid), is_job) {
                        (true, true) => Some(Seen::PreemptedForJob),
                        (true, false) => Some(Seen::PreemptedForService),
                        _ if holder != Some(uid) || app.is_some_and(|app| app.is_small) => None,
                        (false, true) => Some(Seen::ReservedForJob),
                        (false, false) => Some(Seen::ReservedForService),
                    });
            }
        }
        Ok(())
    }

    fn pass(&mut self, seconds: u64) -> Result<(), String> {
        let end = self.now + Duration::from_secs(seconds);
        while self.now < end {
            self.tick()?;
        }
        Ok(())
    }

    /// Checks that no Job is left that was created before this time.
    fn check_ended(&self, before: Steady) -> Result<(), String> {
        let mut jobs = self.apps.values().filter(|app| app.run.is_some());
        let left = jobs.find(|app| app.stored.created < wall(before));
        left.map_or(Ok(()), |App { stored, .. }| {
            Err(format!("starved: {} {:?}", stored.app, stored.status))
        })
    }
}

fn run(seed: u64, reserve_after: Duration) -> Result<BTreeSet<Seen>, String> {
    let mut all = Batches {
        random: StdRng::seed_from_u64(seed),
        now: Steady::default(),
        stage: 0,
        term: 1,
        commits: 0,
        created: 0,
        gives_way: seed % 2 == 1,
        apps: BTreeMap::new(),
        sites: Vec::from_iter((0..SITES).map(|at| Site::new(at, reserve_after))),
        messages: Vec::new(),
        idle: BTreeMap::new(),
        seen: BTreeSet::new(),
    };
    all.create("web", 2, &json!({}), None);
    let service = *all.apps.keys().next().unwrap();
    all.pass(STAGES[0])?;
    let calm = all.now;
    all.stage = 1;
    all.pass(STAGES[1])?;
    all.check_ended(calm)?;

    let lost = all.sites.iter_mut().find(|site| site.runs(&service));
    lost.ok_or("starved: the service does not run")?.died = Some(all.now);
    let freeing = if all.gives_way {
        GRACE.as_secs()
    } else {
        RUN_MAX
    };
    all.pass(DETECT_AFTER.as_secs() + freeing + 8)?;
    let is_up = all.sites.iter().any(|site| site.runs(&service));
    let status = &all.apps[&service].stored.status;
    require(is_up, || format!("starved: the lost service: {status:?}"))?;

    all.stage = 2;
    all.pass(STAGES[2])?;
    all.check_ended(all.now)?;
    for site in all.sites.iter().filter(|site| site.died.is_none()) {
        let is_idle = site.queue.is_empty() && site.promises.promised().is_empty();
        require(is_idle, || format!("idle: {:?}", site.queue))?;
    }
    Ok(all.seen)
}

#[test]
fn nothing_starves_in_the_queues_and_no_capacity_stays_reserved_for_nothing() {
    let expected = [
        Seen::ReservedForJob,
        Seen::ReservedForService,
        Seen::PreemptedForJob,
        Seen::PreemptedForService,
        Seen::QueueLost,
    ];
    check_seeds(6, &expected, |seed| run(seed, RESERVE_AFTER));
}

#[test]
fn a_large_job_starves_in_queues_that_never_reserve() {
    let starves = |seed| run(seed, Duration::MAX).is_err_and(|why| why.starts_with("starved"));
    assert!((0..4).any(starves));
}

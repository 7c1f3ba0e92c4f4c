//! The leader of the shard: its view of the federation, and the loop around the owner's decisions.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use krake_model::assignment::{CopyReport, ReportedState};
use krake_model::decision::Target;
use krake_model::{AppUid, DecisionRecord, Epoch, NodeId, Steady, Timestamp};
use krake_owner::status::says_the_same;
use krake_owner::world::{Liveness, World};
use krake_owner::{Ask, Memory, Next, coordinate};
use krake_placement::decide::SiteState;
use krake_placement::near::Geography;
use krake_placement::trade::{Answer, Terms};
use krake_spec::definitions::Definitions;

use crate::catalog::App;
use crate::{Mistake, SITES, Simulation, trace, wall};

/// How long a node is silent before it is suspect.
const SUSPECT_AFTER: Duration = Duration::from_secs(2);
/// More steps in a row would be an endless loop.
const STEPS_MAX: usize = 32;

pub(crate) struct Owner {
    pub(crate) site: usize,
    pub(crate) term: u64,
    /// What it remembers of each application, and when it looks at it again.
    apps: Vec<(Memory, Steady)>,
    /// Whether each node and each cluster was silent at the last look.
    silent: Vec<(bool, bool)>,
    /// The newcomer that waits for the offer of each application.
    pub(crate) offers: BTreeMap<usize, usize>,
    /// The last observation of each copy with plain objects.
    pub(crate) observed: BTreeMap<(AppUid, NodeId), CopyReport>,
    definitions: Arc<Definitions>,
}

impl Owner {
    pub(crate) fn new(site: usize, term: u64, apps: usize) -> Self {
        Self {
            site,
            term,
            apps: vec![Default::default(); apps],
            silent: Vec::new(),
            offers: BTreeMap::new(),
            observed: BTreeMap::new(),
            definitions: Arc::default(),
        }
    }

    /// Takes on a new application.
    pub(crate) fn add(&mut self) {
        self.apps.push(Default::default());
    }

    pub(crate) fn memory(&mut self, app: usize) -> &mut Memory {
        &mut self.apps[app].0
    }

    pub(crate) fn look_at(&mut self, app: usize) {
        self.apps[app].1 = Steady::default();
    }

    pub(crate) fn take(&mut self, app: usize, mut report: CopyReport) {
        let copy = (report.uid, report.node);
        if matches!(report.state, ReportedState::Deleting | ReportedState::Gone) {
            self.observed.remove(&copy);
        } else if !report.objects.is_empty() {
            self.observed.insert(copy, report.clone());
            report.objects.clear();
        }
        self.apps[app].0.report(report);
        self.look_at(app);
    }

    pub(crate) fn reconsider(&mut self) {
        for (memory, due) in &mut self.apps {
            memory.reconsider(true);
            *due = Steady::default();
        }
    }
}

pub(crate) struct View {
    sites: Vec<SiteState>,
    /// For how long each node has been silent.
    silences: Vec<Duration>,
    restarting: Option<NodeId>,
    departed: Vec<NodeId>,
    is_isolated: bool,
    awaits_members: bool,
    exchanges: bool,
    is_hasty: bool,
    definitions: Arc<Definitions>,
    geography: Geography,
    now: Steady,
}

impl View {
    /// The view of sites that are all members, with the time for which each has been silent.
    pub(crate) fn of(sites: Vec<SiteState>, silences: Vec<Duration>, now: Steady) -> Self {
        Self {
            sites,
            silences,
            restarting: None,
            departed: Vec::new(),
            is_isolated: false,
            awaits_members: false,
            exchanges: false,
            is_hasty: false,
            definitions: Arc::default(),
            geography: Geography::default(),
            now,
        }
    }
}

impl World for View {
    fn sites(&self) -> &[SiteState] {
        &self.sites
    }
    fn liveness(&self, node: &NodeId, detect_after: Duration) -> Liveness {
        let site = self.sites.iter().position(|site| site.target.node == *node);
        match site.map_or(Duration::MAX, |site| self.silences[site]) {
            silence if silence < SUSPECT_AFTER => Liveness::Alive,
            _ if self.is_isolated => Liveness::Suspect,
            silence if silence < detect_after && !self.is_hasty => Liveness::Suspect,
            _ => Liveness::Lost,
        }
    }
    fn lost_after(&self, _: &Target) -> Duration {
        Duration::ZERO
    }
    fn silence(&self, _: &Target) -> Duration {
        Duration::ZERO
    }
    fn is_restarting(&self, node: &NodeId) -> bool {
        self.restarting == Some(*node)
    }
    fn has_left(&self, node: &NodeId) -> bool {
        self.departed.contains(node)
    }
    fn exchanges(&self) -> bool {
        self.exchanges
    }
    fn isolated(&self) -> bool {
        self.is_isolated
    }
    fn awaits_members(&self) -> bool {
        self.awaits_members
    }
    fn definitions(&self) -> &Arc<Definitions> {
        &self.definitions
    }
    fn geography(&self) -> &Geography {
        &self.geography
    }
    fn decided_by(&self) -> &'static str {
        "leader"
    }
    fn now(&self) -> Timestamp {
        wall(self.now)
    }
    fn steady(&self) -> Steady {
        self.now
    }
}

impl Simulation {
    /// For how long the leader has not heard the node of a site.
    fn silence(&self, site: usize) -> Duration {
        let isolation = (site != self.owner.site).then_some(&self.members.isolation);
        let mut times = isolation.into_iter().chain([&self.sites[site].silent]);
        let time = times.find(|time| time.contains(&self.now));
        time.map_or(Duration::ZERO, |time| self.now - time.start)
    }

    /// Whether the leader hears no majority of the members.
    pub(crate) fn is_isolated(&self) -> bool {
        let heard = (0..SITES).filter(|site| self.silence(*site) < SUSPECT_AFTER);
        2 * heard.count() <= SITES
    }

    pub(crate) fn view(&self, app: usize) -> View {
        let now = self.now;
        let active = self.app(app).stored.active().map(|copy| &copy.target);
        let members =
            (0..SITES).filter(|site| !self.members.has_left(&self.sites[*site].target.node));
        let sites = members.clone().map(|number| {
            let (site, (free, prices)) = (&self.sites[number], self.room_at(number));
            let is_repelled =
                self.mistake == Some(Mistake::SelfRepulsion) && active == Some(&site.target);
            let country = if site.target.site == "site2" {
                "FR"
            } else {
                "DE"
            };
            SiteState {
                labels: [("country".to_owned(), country.to_owned())].into(),
                metrics: [
                    (
                        "carbon".to_owned(),
                        if is_repelled { 2000.0 } else { site.carbon },
                    ),
                    ("price".to_owned(), 0.1),
                ]
                .into(),
                free,
                prices: Arc::new(prices),
                leaving: site.away.is_some(),
                no_transfers: (!self.has_movers).then(|| "no mover".into()),
                kinds: Arc::new(
                    [
                        "apps/v1/Deployment",
                        "apps/v1/StatefulSet",
                        "batch/v1/CronJob",
                        "batch/v1/Job",
                        "v1/PersistentVolumeClaim",
                    ]
                    .map(str::to_owned)
                    .into(),
                ),
                unhealthy: site
                    .cluster
                    .silent
                    .contains(&now)
                    .then(|| "no answer".to_owned()),
                cordoned: site.draining,
                draining: site.draining,
                report_age: Some(Duration::ZERO),
                ..SiteState::unreported(site.target.clone())
            }
        });
        let knows = |mistake| self.mistake != Some(mistake);
        let restarting = self.sites.iter().find(|site| site.announced.contains(&now));
        let departed = self.members.departed.iter().map(|target| target.node);
        View {
            sites: sites.collect(),
            silences: members.map(|site| self.silence(site)).collect(),
            restarting: restarting
                .map(|site| site.target.node)
                .filter(|_| knows(Mistake::NoAnnouncement)),
            departed: departed.filter(|_| knows(Mistake::NoDeparture)).collect(),
            is_isolated: self.is_isolated() && knows(Mistake::NoIsolation),
            awaits_members: self.members.missing.contains(&now) && knows(Mistake::NoMissingMembers),
            exchanges: self.is_crowded(),
            is_hasty: self.mistake == Some(Mistake::HastyLoss),
            definitions: Arc::clone(&self.owner.definitions),
            geography: Geography::default(),
            now,
        }
    }

    /// Another node, or the same one after a restart, leads from now on.
    pub(crate) fn elect(&mut self, site: usize) {
        trace(self.now, || format!("site{site} leads"));
        self.members.isolation.end = self.members.isolation.end.min(self.now);
        self.owner = Owner::new(site, self.owner.term + 1, self.catalog.len());
    }

    pub(crate) fn run_owner(&mut self) -> Result<(), String> {
        let now = self.now;
        if self.sites[self.owner.site].silent.contains(&now) {
            let heard = self
                .sites
                .iter()
                .position(|site| !site.silent.contains(&now));
            self.elect(heard.unwrap());
            return Ok(());
        }
        let silent = (0..SITES).map(|site| {
            (
                self.silence(site) >= SUSPECT_AFTER,
                self.sites[site].cluster.silent.contains(&now),
            )
        });
        let silent: Vec<(bool, bool)> = silent.collect();
        if std::mem::replace(&mut self.owner.silent, silent) != self.owner.silent {
            self.owner.reconsider();
        }
        for app in 0..self.catalog.len() {
            if now >= self.owner.apps[app].1 && self.app(app).end.is_none() {
                let mut memory = std::mem::take(&mut self.owner.apps[app].0);
                let due = self.work_on(app, &mut memory)?;
                self.owner.apps[app] = (memory, due);
            }
        }
        Ok(())
    }

    /// Asks a site for the room of a decision, and notes its answer.
    fn reserve(
        &mut self,
        app: usize,
        memory: &mut Memory,
        target: Target,
        decision: DecisionRecord,
    ) {
        let (now, generation) = (self.now, self.app(app).stored.generation);
        let site = self.site_of(&target).filter(|site| {
            let is_silent =
                self.sites[*site].silent.contains(&now) || !self.silence(*site).is_zero();
            !is_silent && !self.sites[*site].cluster.silent.contains(&now)
        });
        match site.map(|site| self.ask_site(app, site, Terms::default())) {
            Some(Answer::Reserved) => memory.reserved(target, decision),
            Some(_) => memory.refuse(target, generation, "no room".to_owned(), now),
            None => memory.not_asked(target, generation, "no answer".to_owned(), now),
        }
    }

    fn ask(&mut self, app: usize, memory: &mut Memory, ask: Ask) {
        match ask {
            Ask::FindClaims => {
                memory.found_claims(self.app(app).stored.generation, Vec::new(), self.now)
            }
            Ask::Reserve(room, decision) => self.reserve(app, memory, room.target, *decision),
            Ask::Hold(..) | Ask::Enqueue(..) | Ask::Renew(..) => {}
        }
    }

    /// Runs rounds until there is nothing to do. Returns when the next one is due.
    fn work_on(&mut self, app: usize, memory: &mut Memory) -> Result<Steady, String> {
        for _ in 0..STEPS_MAX {
            let App { stored, slots, .. } = self.app(app);
            let (asks, next) = coordinate(stored, slots.as_ref(), memory, &self.view(app));
            let has_asked = !asks.is_empty();
            for (slot, ask) in asks {
                // Only the sites of `queues.rs` answer tickets.
                if matches!(ask, Ask::FindClaims | Ask::Reserve(..)) {
                    self.ask(app, memory.answered(slot).unwrap(), ask);
                }
            }
            let epoch = Epoch {
                incarnation: 0,
                term: self.owner.term,
                index: self.catalog[app].len() as u64,
            };
            match next {
                Next::Wait(until, status, changed) => {
                    if !changed.is_empty() || !says_the_same(&self.app(app).stored.status, &status)
                    {
                        self.commit(app, |app| {
                            app.stored.status = *status;
                            for (number, status) in changed {
                                let slots = &mut app.slots.as_mut().unwrap().slots;
                                slots.get_mut(&number).unwrap().record.status = status;
                            }
                        });
                    }
                    if !has_asked {
                        return Ok(until);
                    }
                }
                Next::Ask(ask) => self.ask(app, memory, *ask),
                Next::Explain(status, decision) => self.commit(app, |app| {
                    (app.stored.status, app.stored.decision) = (*status, Some(*decision));
                }),
                Next::Commit(commit) => {
                    self.check_commit(self.app(app), &commit)?;
                    commit.note(memory, wall(self.now));
                    self.commit(app, |app| app.apply(&commit, epoch));
                }
                Next::Reunite(next, decision) => self.commit(app, |app| {
                    (app.slots, app.stored.assign) = (None, Some((*next, epoch)));
                    app.stored.decision = decision.map(|decision| *decision);
                }),
                Next::Expire => return Err("an application without a TTL expires".to_owned()),
                Next::Finish(tombstone) => {
                    self.commit(app, |app| {
                        (app.stored.assign, app.end) = (None, Some(Vec::from_iter(tombstone)))
                    });
                    return Ok(Steady::NEVER);
                }
            }
        }
        Err(format!(
            "the owner of {} does not come to rest",
            self.app(app).stored.app
        ))
    }
}

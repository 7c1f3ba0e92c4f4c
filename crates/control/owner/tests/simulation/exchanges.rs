//! Exchanges: sites with little room, and the messages between the owners of applications.

use std::collections::BTreeMap;
use std::time::Duration;

use krake_model::application::CopyRole;
use krake_model::decision::Target;
use krake_model::report::Price;
use krake_model::{AppUid, Resources, Steady};
use krake_owner::exchange::{Displace, displace};
use krake_placement::exchange::{Leaver, STEP, Stake};
use krake_placement::trade::{Action, Answer, Newcomer, Terms, Trade};
use rand::RngExt as _;

use crate::checks::{Seen, require};
use crate::faults::Weather;
use crate::{Simulation, trace, wall};

/// What each application of a crowded federation needs.
pub(crate) const CPU_MILLIS: u64 = 400;
/// The copies that fit into a site of a crowded federation.
const ROOM: usize = 2;
/// How long a site keeps the room that it has promised.
const PROMISE_TIME: Duration = Duration::from_secs(30);

/// What a site knows for exchanges.
#[derive(Default)]
pub(crate) struct Market {
    /// Until when it keeps room for each application.
    promises: BTreeMap<usize, Steady>,
    /// What each application loses if it leaves.
    stakes: BTreeMap<usize, Stake>,
}

impl Simulation {
    pub(crate) fn is_crowded(&self) -> bool {
        self.weather == Weather::Crowded
    }

    /// Whether a site has capacity for only [`ROOM`] copies.
    fn is_tight(&self) -> bool {
        self.is_crowded() || self.has_array
    }

    pub(crate) fn site_of(&self, target: &Target) -> Option<usize> {
        self.sites.iter().position(|site| site.target == *target)
    }

    fn app_of(&self, uid: AppUid) -> usize {
        let mut apps = 0..self.catalog.len();
        apps.find(|app| self.app(*app).stored.uid == uid).unwrap()
    }

    fn role_at(&self, app: usize, site: usize) -> Option<CopyRole> {
        let assign = self.app(app).stored.assigned()?;
        Some(assign.copy_at(self.sites[site].target.node)?.role)
    }

    pub(crate) fn is_ended_part(&self, app: usize) -> bool {
        self.app(app).end.is_some() && self.app(app).stored.app.is_job()
    }

    /// The applications that have a copy at a site, or the promise of room.
    fn tenants(&self, site: usize) -> impl Iterator<Item = usize> {
        let promises = &self.sites[site].market.promises;
        (0..self.catalog.len()).filter(move |app| {
            let is_promised = promises.get(app) > Some(&self.now);
            self.role_at(*app, site).is_some() || is_promised && !self.is_ended_part(*app)
        })
    }

    /// The copy that costs least if it leaves a site, and that cost.
    fn cheapest(&self, site: usize) -> Option<(usize, f64)> {
        let stakes = self.sites[site].market.stakes.iter();
        let active = stakes.filter(|(app, _)| self.role_at(**app, site) == Some(CopyRole::Active));
        let costs = active.filter_map(|(app, stake)| {
            Some((*app, stake.losses[0]?.max(0.0) + stake.weight * STEP))
        });
        costs.min_by(|one, other| one.1.total_cmp(&other.1))
    }

    /// The free room that a site reports, and its prices.
    pub(crate) fn room_at(&self, site: usize) -> (Resources, Vec<Price>) {
        let room = |cpu_millis| Resources {
            cpu_millis,
            memory_bytes: 1 << 30,
            pods: 10,
        };
        if !self.is_tight() {
            return (room(1000), Vec::new());
        }
        let free = ROOM.saturating_sub(self.tenants(site).count());
        let cost = self.cheapest(site).map(|(_, cost)| cost);
        let price = Price {
            needs: room(CPU_MILLIS),
            costs: [if free > 0 { Some(0.0) } else { cost }, None],
        };
        (room(free as u64 * CPU_MILLIS), vec![price])
    }

    /// A site's answer to a request for room. It makes one copy leave at most.
    pub(crate) fn ask_site(&mut self, app: usize, site: usize, terms: Terms) -> Answer {
        let others = self.tenants(site).filter(|other| *other != app).count();
        let leaver = self.cheapest(site).filter(|(leaver, cost)| {
            *leaver != app && others == ROOM && terms.budget.is_some_and(|most| *cost <= most)
        });
        let answer = match leaver {
            _ if self.has_leftover(site, app) => return Answer::Refused,
            _ if others < ROOM || !self.is_tight() => Answer::Reserved,
            _ if terms.is_agreed => Answer::IfTheseLeave(Vec::new()),
            Some((leaver, _)) => Answer::IfTheseLeave(vec![Leaver {
                app: self.app(leaver).stored.app.clone(),
                uid: self.app(leaver).stored.uid,
                weight: self.sites[site].market.stakes[&leaver].weight,
            }]),
            None => return Answer::Refused,
        };
        let promises = &mut self.sites[site].market.promises;
        promises.insert(app, self.now + PROMISE_TIME);
        answer
    }

    /// Lets something happen to the exchange of an application.
    fn trade<T>(&mut self, app: usize, happen: impl FnOnce(&mut Trade) -> T) -> T {
        let trade = &mut self.owner.memory(app).trade;
        let result = happen(trade);
        if trade.ready().is_some() {
            self.owner.look_at(app);
        }
        result
    }

    /// Delivers the messages of all exchanges, and loses some while there are faults.
    pub(crate) fn run_exchanges(&mut self) -> Result<(), String> {
        let now = wall(self.now);
        for app in 0..self.catalog.len() {
            if let Some(told) = self.owner.memory(app).untold.take() {
                let site = self.site_of(&told.site).unwrap();
                self.sites[site].market.stakes.insert(app, told.stake);
                self.owner.memory(app).told = Some(told);
            }
            self.trade(app, |trade| trade.tick(now));
            for action in self.trade(app, Trade::drain) {
                if self.checks.stage != 1 || self.random.random_bool(0.95) {
                    self.act(app, action);
                }
            }
        }
        for site in 0..self.sites.len() {
            let apps = 0..self.catalog.len();
            let assigned: Vec<_> = apps
                .filter(|app| self.role_at(*app, site).is_some())
                .collect();
            require(assigned.len() <= ROOM, || {
                format!("site{site} has no room for {assigned:?} at {now:?}")
            })?;
            let promises = &mut self.sites[site].market.promises;
            promises.retain(|app, _| !assigned.contains(app));
        }
        Ok(())
    }

    fn act(&mut self, app: usize, action: Action) {
        let (now, stored) = (wall(self.now), &self.app(app).stored);
        let (key, uid) = (stored.app.clone(), stored.uid);
        trace(self.now, || format!("{key}: {action:?}"));
        match action {
            Action::Ask { site, terms } => {
                let answer = self.ask_site(app, self.site_of(&site).unwrap(), terms);
                let is_done = terms.is_agreed && answer == Answer::Reserved;
                self.checks.saw(Seen::Exchange, is_done);
                self.trade(app, |trade| trade.answered(&site, answer, now));
            }
            Action::Displace {
                leaver,
                site,
                budget,
                reach,
                origin,
            } => {
                let other = self.app_of(leaver.uid);
                let request = Displace {
                    app: leaver.app,
                    uid: leaver.uid,
                    site,
                    newcomer: Newcomer {
                        app: key,
                        budget,
                        reach,
                        origin,
                    },
                };
                let (view, stored) = (
                    self.view(other),
                    &self.catalog[other].last().unwrap().stored,
                );
                if displace(stored, self.owner.memory(other), &view, request) {
                    self.owner.offers.insert(other, app);
                } else {
                    self.trade(app, |trade| trade.heard(&leaver.uid, None, now));
                }
            }
            Action::Offer(cost) => {
                if let Some(newcomer) = self.owner.offers.remove(&app) {
                    self.trade(newcomer, |trade| trade.heard(&uid, cost, now));
                }
            }
            Action::Leave(leaver) => {
                let leaves = self.trade(self.app_of(leaver.uid), |trade| {
                    trade.leave(&key, now);
                    trade.leaves_for(&key)
                });
                if !leaves {
                    self.trade(app, |trade| trade.let_down(&leaver.uid));
                }
            }
            Action::Stay(leaver) => {
                self.trade(self.app_of(leaver.uid), |trade| trade.stay(&key, now));
            }
            Action::Release { site, .. } => {
                self.checks.saw(Seen::ExchangeCalledOff, true);
                let site = self.site_of(&site).unwrap();
                self.sites[site].market.promises.remove(&app);
            }
        }
    }
}

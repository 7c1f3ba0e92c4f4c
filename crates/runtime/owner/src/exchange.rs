//! Carries out exchanges of applications: the messages to sites and to other owners.
//!
//! `krake_placement::trade` decides what to do. All of it is memory: if this node fails, promises
//! of room end by themselves, and the next owner begins again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::{FutureExt as _, OptionFuture};
use krake_model::decision::Target;
use krake_model::{AppKey, AppUid, NodeId, Timestamp};
use krake_node_catalog::clock::now;
use krake_node_federation::rpc::client::ask_within;
use krake_node_federation::rpc::{Release, Reply, Request};
use krake_owner::exchange::{Displace, Told, displace, needs_now};
use krake_owner::{Memory, Room};
use krake_placement::trade::{Action, Answer, Newcomer, Terms, Trade};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tracing::debug;

use super::controller::Owner;
use super::loaded::{Loaded, load};
use super::questions::{self, Question};

/// How often exchanges continue, and sites learn of their copies.
const TICK: Duration = Duration::from_secs(1);
/// How long another node may take to answer. The owner of a copy first asks for room elsewhere.
const ANSWER_TIME: Duration = Duration::from_secs(18);
/// The largest number of copies in one message to a site.
const STAKES_MAX: usize = 1000;

/// Copies of which a site has to learn.
type Untold = BTreeMap<AppUid, (AppKey, Box<Told>)>;

/// The exchanges in which applications of this node take part.
#[derive(Default)]
pub(super) struct Trades {
    /// The applications with an exchange.
    active: BTreeSet<AppKey>,
    /// Requests for a place that wait for an offer.
    offers: BTreeMap<AppKey, oneshot::Sender<Option<f64>>>,
    /// What sites have to learn of their copies.
    untold: BTreeMap<NodeId, Untold>,
}

impl Owner {
    /// Continues exchanges until the program ends.
    pub(super) async fn follow_trades(self) {
        let mut interval = tokio::time::interval(TICK);
        interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            interval.tick().await;
            let active = self.inner.trades.lock().active.clone();
            for app in &active {
                self.happen(app, Trade::tick);
            }
            let untold = std::mem::take(&mut self.inner.trades.lock().untold);
            for (node, copies) in untold {
                tokio::spawn(self.clone().tell(node, copies));
            }
        }
    }

    /// Lets something happen to the exchange of an application, and does what follows.
    fn happen(&self, app: &AppKey, happen: impl FnOnce(&mut Trade, Timestamp)) {
        let Some(memory) = self.known(app) else {
            self.inner.trades.lock().active.remove(app);
            return;
        };
        let is_ready = {
            let mut memory = memory.lock();
            happen(&mut memory.trade, now());
            // Under the lock, so that no exchange begins in between.
            if memory.trade.is_idle() {
                self.inner.trades.lock().active.remove(app);
            }
            memory.trade.ready().is_some()
        };
        self.carry_out(app, &memory);
        if is_ready {
            self.enqueue([app.clone()]);
        }
    }

    /// Does what the exchange of an application wants.
    pub(super) fn carry_out(&self, app: &AppKey, memory: &Mutex<Memory>) {
        let (actions, untold, is_idle) = {
            let mut memory = memory.lock();
            let actions = memory.trade.drain();
            (actions, memory.untold.take(), memory.trade.is_idle())
        };
        if actions.is_empty() && untold.is_none() {
            return;
        }
        {
            let mut trades = self.inner.trades.lock();
            if !is_idle {
                trades.active.insert(app.clone());
            }
            if let Some(told) = untold {
                let copies = trades.untold.entry(told.site.node).or_default();
                copies.insert(told.uid, (app.clone(), told));
            }
        }
        // A site has to get its promise back before it is asked for the next one. Otherwise the
        // release could end that one.
        let mut releases = BTreeMap::new();
        for action in actions {
            let (owner, key) = (self.clone(), app.clone());
            match &action {
                Action::Offer(cost) => {
                    let waiting = self.inner.trades.lock().offers.remove(app);
                    let _ = waiting.map(|waiting| waiting.send(*cost));
                }
                Action::Release { site, .. } => {
                    releases.insert(site.clone(), tokio::spawn(owner.act(key, action)));
                }
                Action::Ask { site, .. } => {
                    let release = OptionFuture::from(releases.remove(site));
                    tokio::spawn(release.then(|_| owner.act(key, action)));
                }
                _ => drop(tokio::spawn(owner.act(key, action))),
            }
        }
    }

    fn stored(&self, app: &AppKey) -> Option<Loaded> {
        let inner = &self.inner;
        load(&inner.federation, &inner.defaults, app, None)
    }

    async fn act(self, app: AppKey, action: Action) {
        match action {
            Action::Ask { site, terms } => {
                if let Some(answer) = self.ask_site(&app, &site, terms).await {
                    self.happen(&app, |trade, now| trade.answered(&site, answer, now));
                }
            }
            Action::Displace {
                leaver,
                site,
                budget,
                reach,
                origin,
            } => {
                let request = Request::Displace(Displace {
                    app: leaver.app.clone(),
                    uid: leaver.uid,
                    site,
                    newcomer: Newcomer {
                        app: app.clone(),
                        budget,
                        reach,
                        origin,
                    },
                });
                let cost = match self.ask_owner(&leaver.app, request).await {
                    Ok(Reply::Cost(cost)) => cost,
                    Ok(_) => None,
                    Err(error) => {
                        debug!(app = %leaver.app, error, "its owner cannot be asked to move it");
                        None
                    }
                };
                self.happen(&app, |trade, now| trade.heard(&leaver.uid, cost, now));
            }
            Action::Leave(leaver) => {
                let request = Request::Leave(leaver.app.clone(), app.clone());
                let reply = self.ask_owner(&leaver.app, request).await;
                if matches!(reply, Ok(Reply::Noted(leaves)) if leaves == [false]) {
                    self.happen(&app, |trade, _| trade.let_down(&leaver.uid));
                }
            }
            Action::Stay(leaver) => {
                let request = Request::Stay(leaver.app.clone(), app);
                let _ = self.ask_owner(&leaver.app, request).await;
            }
            Action::Release { site, stuck } => {
                // The promise of an application that is gone ends by itself.
                if let Some(loaded) = self.stored(&app) {
                    self.release(loaded.app.uid, site, stuck).await;
                }
            }
            Action::Offer(_) => {}
        }
    }

    /// Asks a site for room. `None`: it has not answered.
    async fn ask_site(&self, app: &AppKey, site: &Target, terms: Terms) -> Option<Answer> {
        let loaded = self.stored(app)?;
        let room = {
            let (memory, world) = (self.known(app)?, self.inner.federation.moment());
            let memory = memory.lock();
            Room::of(
                (&loaded.app, &memory),
                None,
                &world,
                site.clone(),
                needs_now(&loaded.app, &memory),
            )
        };
        let mut question = Question::new(self, &loaded, &room);
        match question.ask(Some(terms), questions::ANSWER_TIME).await {
            Ok(Reply::Reserved) => Some(Answer::Reserved),
            Ok(Reply::IfTheseLeave(leavers)) => Some(Answer::IfTheseLeave(leavers)),
            Ok(Reply::Later) => Some(Answer::Later),
            Ok(Reply::Refused { reason } | Reply::Forbidden { reason }) => {
                debug!(%app, %site, reason, "no capacity in an exchange");
                Some(Answer::Refused)
            }
            Ok(_) => Some(Answer::Refused),
            Err(error) => {
                debug!(%app, %site, error, "no answer in an exchange");
                None
            }
        }
    }

    /// Gives up a reservation.
    pub(super) async fn release(&self, uid: AppUid, site: Target, stuck: Vec<AppUid>) {
        let release = Release {
            uid,
            backend: site.backend,
            stuck,
        };
        if site.node == self.inner.federation.own {
            self.inner.agent.capacity.release(&release);
        } else {
            let network = &self.inner.federation.network;
            let request = Request::Release(release);
            let _ = ask_within(network, site.node, &request, ANSWER_TIME).await;
        }
    }

    /// Sends a request to the owner of an application.
    async fn ask_owner(&self, app: &AppKey, request: Request) -> Result<Reply, String> {
        let catalog = &self.inner.federation.catalog;
        let group = catalog.group_of(app);
        let leader = {
            let status = catalog.status();
            let status = status.borrow();
            status.get(&group).and_then(|status| status.leader)
        };
        let owner = leader.and_then(|leader| catalog.node_of(leader));
        let owner = owner.ok_or("no owner is known")?;
        if owner == self.inner.federation.own {
            return Ok(self.exchange(request).await);
        }
        ask_within(&self.inner.federation.network, owner, &request, ANSWER_TIME).await
    }

    /// Answers the owner of another application that wants the place of one of this node's.
    pub async fn exchange(&self, request: Request) -> Reply {
        match request {
            Request::Displace(request) => Reply::Cost(self.offer(request).await),
            Request::Leave(app, newcomer) => {
                let mut leaves = Vec::new();
                self.happen(&app, |trade, now| {
                    trade.leave(&newcomer, now);
                    leaves.push(trade.leaves_for(&newcomer));
                });
                Reply::Noted(leaves)
            }
            Request::Stay(app, newcomer) => {
                self.happen(&app, |trade, now| trade.stay(&newcomer, now));
                Reply::Noted(Vec::new())
            }
            _ => Reply::Error {
                message: "not a question to an owner".to_owned(),
            },
        }
    }

    /// Looks for another place for a copy. Returns what it costs if the copy leaves.
    async fn offer(&self, request: Displace) -> Option<f64> {
        let app = request.app.clone();
        if !self.owns(&app) {
            return None;
        }
        let loaded = self
            .stored(&app)
            .filter(|loaded| loaded.several.is_none())?;
        let memory = self.known(&app)?;
        let (sender, offer) = oneshot::channel();
        {
            let mut memory = memory.lock();
            let world = self.inner.federation.moment();
            if !displace(&loaded.app, &mut memory, &world, request) {
                return None;
            }
            self.inner.trades.lock().offers.insert(app.clone(), sender);
        }
        self.carry_out(&app, &memory);
        let offer = tokio::time::timeout(ANSWER_TIME, offer).await;
        offer.ok()?.ok()?
    }

    /// Tells a site what the total score loses if its copies leave.
    async fn tell(self, node: NodeId, copies: Untold) {
        let copies: Vec<_> = copies.into_iter().collect();
        for chunk in copies.chunks(STAKES_MAX) {
            let stakes = chunk.iter().map(|(uid, (_, told))| (*uid, told.stake));
            let stakes = stakes.collect();
            let noted = if node == self.inner.federation.own {
                self.inner.agent.capacity.note_stakes(stakes)
            } else {
                let network = &self.inner.federation.network;
                let request = Request::Stakes(stakes);
                match ask_within(network, node, &request, ANSWER_TIME).await {
                    Ok(Reply::Noted(noted)) => noted,
                    // The next look at the applications tries again.
                    _ => return,
                }
            };
            for ((_, (app, told)), is_noted) in chunk.iter().zip(noted) {
                if let Some(memory) = self.known(app).filter(|_| is_noted) {
                    memory.lock().told = Some(told.clone());
                }
            }
        }
    }

    fn known(&self, app: &AppKey) -> Option<Arc<Mutex<Memory>>> {
        self.inner.apps.lock().known(app)
    }
}

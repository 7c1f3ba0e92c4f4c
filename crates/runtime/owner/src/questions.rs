//! Asks sites for room and for claims, and notes their answers.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use krake_model::assignment::Assigned;
use krake_model::decision::Target;
use krake_model::legacy::GIVEN_UP;
use krake_model::{AppKey, DecisionRecord};
use krake_node_catalog::clock::steady_now;
use krake_node_federation::rpc::client::ask_within;
use krake_node_federation::rpc::{Reply, Request, Reserve};
use krake_owner::bursts::Urgency;
use krake_owner::exchange::is_voluntary;
use krake_owner::world::World as _;
use krake_owner::{Ask, Memory, Room};
use krake_placement::decide::is_for_demand;
use krake_placement::trade::Terms;
use krake_workload::variant::{render, without_ended};
use tokio::time::{Instant, sleep, timeout};
use tracing::{debug, info};

use super::controller::Owner;
use super::lines::Line;
use super::loaded::Loaded;
use super::slots;

/// How long a site that is not busy takes for an answer at most.
pub(super) const ANSWER_TIME: Duration = Duration::from_secs(3);
/// How long a late answer is awaited, so that its reservation can be released.
const LATE_TIME: Duration = Duration::from_secs(40);
/// How often the owner checks whether a slow site is still worth the wait.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// A request for room at one site. It needs nothing else that the owner has read.
#[derive(Clone)]
pub(super) struct Question {
    owner: Owner,
    app: AppKey,
    target: Target,
    request: Reserve,
    /// The applications that must not be at the site.
    apart: Vec<String>,
    /// Whether only the site's demand for power speaks for it.
    is_for_demand: bool,
}

/// A site's answer, or why there is none.
type Answer = Result<Reply, String>;

/// Notes an answer in the owner's memory.
pub(super) type Note = Box<dyn FnOnce(&mut Memory) + Send>;

/// Notes that a site has not answered for too long.
pub(super) fn given_up(target: Target, generation: i64) -> Note {
    let why = format!("{GIVEN_UP}: it gave no answer in time");
    Box::new(move |memory| memory.not_asked(target, generation, why, steady_now()))
}

impl Owner {
    /// The line in which the request for a decision waits.
    pub(super) fn line_for(
        &self,
        loaded: &Loaded,
        room: &Room,
        record: &DecisionRecord,
    ) -> Arc<Line> {
        self.inner
            .lines
            .to(&room.target, Urgency::of(&loaded.app, record))
    }

    /// Releases the reservations that no assignment uses.
    pub(super) fn release_unused(&self, loaded: &Loaded, mut granted: Vec<Target>) {
        let slots = loaded
            .several
            .iter()
            .flat_map(|read| read.slots.slots.values());
        for (assign, _) in slots
            .flat_map(|slot| &slot.assign)
            .chain(&loaded.app.assign)
        {
            granted.retain(|site| assign.targets().all(|used| used != site));
        }
        for site in granted {
            let (owner, uid) = (self.clone(), loaded.app.uid);
            let release = async move { owner.release(uid, site, Vec::new()).await };
            self.catalog().tasks.spawn_once("owner::release", release);
        }
    }

    /// Asks the sites that a question is for.
    pub(super) fn ask(&self, loaded: &Loaded, ask: Ask) -> BoxFuture<'static, Note> {
        match ask {
            Ask::FindClaims => {
                let (owner, app) = (self.clone(), loaded.app.app.clone());
                let (claims, generation) =
                    (loaded.app.outline.claims.clone(), loaded.app.generation);
                Box::pin(async move {
                    let found = owner.inner.agent.storage.find_claims(&app, &claims).await;
                    Box::new(move |memory: &mut Memory| {
                        memory.found_claims(generation, found, steady_now())
                    }) as Note
                })
            }
            Ask::Reserve(room, record) => {
                let line = self.line_for(loaded, &room, &record);
                Box::pin(Question::new(self, loaded, &room).reserve(*record, line))
            }
            Ask::Hold(room, assign) => Box::pin(Question::new(self, loaded, &room).hold(*assign)),
            Ask::Enqueue(room, ticket) => {
                let manifests = Question::new(self, loaded, &room).request.manifests;
                self.send_ticket(room.target, *ticket, Some(manifests))
            }
            Ask::Renew(target, ticket) => self.send_ticket(target, *ticket, None),
        }
    }
}

impl Question {
    pub(super) fn new(owner: &Owner, loaded: &Loaded, room: &Room) -> Self {
        let (catalog, app, spec) = (owner.catalog(), &loaded.app, loaded.spec());
        let (target, digest) = (&room.target, room.bundle.as_ref());
        let bundle = digest.and_then(|digest| slots::bundle(catalog, app, &spec, digest));
        let (mut manifests, overrides) = bundle
            .map_or((spec.source.manifests, spec.overrides), |bundle| {
                (bundle.manifests, bundle.overrides)
            });
        if let Some(variant) = &room.variant {
            manifests = render(&manifests, &overrides, variant, &target.site);
        }
        let manifests = without_ended(&manifests, &room.left_out);
        let several = app.policy.several.as_ref();
        Self {
            owner: owner.clone(),
            app: app.app.clone(),
            target: target.clone(),
            request: Reserve {
                uid: app.uid,
                app: (app.app.namespace.clone(), app.app.name.clone()),
                backend: target.backend.clone(),
                needs: room.needs,
                term: owner.term_of(&app.app),
                generation: app.generation,
                manifests: serde_json::to_vec(&manifests).unwrap_or_default(),
            },
            apart: several
                .map(|several| several.strictly_apart().to_vec())
                .unwrap_or_default(),
            is_for_demand: false,
        }
    }

    /// Asks the site to reserve capacity, on these terms if there are any.
    pub(super) async fn ask(&mut self, terms: Option<Terms>, time: Duration) -> Answer {
        let inner = &self.owner.inner;
        let manifests = std::mem::take(&mut self.request.manifests);
        let (request, apart) = (
            Reserve {
                manifests,
                ..self.request.clone()
            },
            self.apart.clone(),
        );
        if self.target.node == inner.federation.own {
            let terms = Terms {
                is_for_demand: self.is_for_demand,
                ..terms.unwrap_or_default()
            };
            return Ok(inner.agent.capacity.bid_apart(request, terms, apart).await);
        }
        let request = match terms {
            _ if !apart.is_empty() => Request::BidApart(request, terms.unwrap_or_default(), apart),
            Some(terms) => Request::Bid(request, terms),
            None if self.is_for_demand => Request::ForDemand(request),
            None => Request::Reserve(request),
        };
        ask_within(&inner.federation.network, self.target.node, &request, time).await
    }

    /// Whether the site's node and its cluster answer, as far as this node knows.
    fn is_live(&self) -> bool {
        let federation = &self.owner.inner.federation;
        let (world, unheard) = (federation.moment(), federation.network.unheard());
        let mut sites = world.sites().iter();
        !unheard.contains_key(&self.target.node)
            && sites.any(|site| site.target == self.target && site.unhealthy.is_none())
    }

    /// Asks, and waits while the site is only slow. `None`: it has not answered yet.
    async fn attempt(
        &self,
        record: &DecisionRecord,
        terms: Option<Terms>,
        line: &Arc<Line>,
    ) -> Option<Answer> {
        let [_, limit] = line.urgency.waits();
        let (mut question, begun) = (self.clone(), Instant::now());
        let shared = Arc::clone(line);
        let mut asked = async move {
            let answer = question.ask(terms, LATE_TIME).await;
            // A site that limits voluntary moves is not busy.
            if answer
                .as_ref()
                .is_ok_and(|reply| *reply != Reply::Later || terms.is_some())
            {
                shared.stall.lock().end();
            }
            answer
        }
        .boxed();
        loop {
            let is_worth_it = !line.has_stalled() && begun.elapsed() < limit;
            if begun.elapsed() >= ANSWER_TIME && !(is_worth_it && self.is_live()) {
                break;
            }
            if let Ok(answer) = timeout(CHECK_INTERVAL, &mut asked).await {
                return Some(answer);
            }
        }
        let (owner, app, target) = (self.owner.clone(), self.app.clone(), self.target.clone());
        let record = record.clone();
        self.owner
            .catalog()
            .tasks
            .spawn_once("owner::late", async move {
                let is_granted = asked.await == Ok(Reply::Reserved);
                let memory = owner.inner.apps.lock().known(&app);
                if let Some(memory) = memory.filter(|_| is_granted) {
                    memory.lock().reserved_late(target, record);
                    owner.enqueue([app]);
                }
            });
        None
    }

    /// Asks for the room of a decision.
    async fn reserve(mut self, record: DecisionRecord, line: Arc<Line>) -> Note {
        self.is_for_demand = is_for_demand(&record);
        let terms = is_voluntary(&record).then_some(Terms {
            is_voluntary: true,
            ..Terms::default()
        });
        let answer = match self.attempt(&record, terms, &line).await {
            Some(Ok(Reply::Later)) if terms.is_none() => {
                sleep(CHECK_INTERVAL).await;
                None
            }
            answer => answer,
        };
        let Some(answer) = answer else {
            return match self.is_live() && !line.has_stalled() {
                true => Box::new(|memory| memory.postponed(self.target)),
                false => given_up(self.target, self.request.generation),
            };
        };

        Box::new(move |memory| {
            let (app, generation, target) = (self.app, self.request.generation, self.target);
            let site = target.to_string();
            match answer {
                Ok(Reply::Reserved) => memory.reserved(target, record),
                Ok(Reply::Forbidden { reason }) => {
                    if memory.forbid(target, generation, reason.clone(), steady_now()) {
                        info!(%app, site, reason, "the site does not admit it");
                    }
                }
                Ok(Reply::Refused { reason }) => {
                    info!(%app, site, reason, "the site refused");
                    memory.refuse(target, generation, reason, steady_now());
                }
                Ok(Reply::Error { message }) | Err(message) => {
                    let reason = format!("{GIVEN_UP}: {message}");
                    debug!(%app, site, reason, "no reservation");
                    memory.not_asked(target, generation, reason, steady_now());
                }
                Ok(_) => debug!(%app, site, "the site is asked later"),
            }
        })
    }

    /// Asks the site again to keep the capacity that the move in `assign` needs.
    async fn hold(mut self, assign: Assigned) -> Note {
        let answer = self.ask(None, ANSWER_TIME).await;
        Box::new(move |memory| {
            let (app, site) = (self.app, self.target.to_string());
            match answer {
                Ok(Reply::Refused { reason } | Reply::Forbidden { reason }) => {
                    info!(%app, site, reason, "the site does not keep the capacity");
                    memory.not_held(
                        &assign,
                        self.request.generation,
                        self.target,
                        reason,
                        steady_now(),
                    );
                }
                Ok(_) => {}
                // The promise lasts longer than a short interruption.
                Err(error) => debug!(%app, site, error, "asked again later"),
            }
        })
    }
}

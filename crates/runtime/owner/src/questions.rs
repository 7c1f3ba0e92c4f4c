//! Asks sites for room and for claims, and notes their answers.

use futures::future::BoxFuture;
use krake_model::assignment::Assigned;
use krake_model::decision::Target;
use krake_model::{AppKey, DecisionRecord};
use krake_node_catalog::clock::steady_now;
use krake_node_catalog::formats;
use krake_node_federation::rpc::{Reply, Request, Reserve};
use krake_owner::exchange::is_voluntary;
use krake_owner::{Ask, Memory, Room};
use krake_placement::trade::Terms;
use krake_workload::variant::{render, without_ended};
use tracing::{debug, info};

use super::controller::Owner;
use super::loaded::Loaded;
use super::slots;

/// A request for room at one site. It needs nothing else that the owner has read.
pub(super) struct Question {
    owner: Owner,
    app: AppKey,
    target: Target,
    request: Reserve,
    /// The applications that must not be at the site.
    apart: Vec<String>,
}

/// A site's answer, or why there is none.
type Answer = Result<Reply, String>;

/// Notes an answer in the owner's memory.
type Note = Box<dyn FnOnce(&mut Memory) + Send>;

impl Owner {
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
                Box::pin(Question::new(self, loaded, &room).reserve(*record))
            }
            Ask::Hold(room, assign) => Box::pin(Question::new(self, loaded, &room).hold(*assign)),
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
        let status = catalog.status();
        let term = status
            .borrow()
            .get(&catalog.group_of(&app.app))
            .map_or(0, |status| status.term);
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
                term,
                generation: app.generation,
                manifests: serde_json::to_vec(&manifests).unwrap_or_default(),
            },
            apart: several
                .map(|several| several.strictly_apart().to_vec())
                .unwrap_or_default(),
        }
    }

    /// Asks the site to reserve capacity, on these terms if there are any.
    pub(super) async fn ask(&mut self, terms: Option<Terms>) -> Answer {
        let inner = &self.owner.inner;
        let terms = terms.filter(|_| inner.federation.all_read(formats::EXCHANGE));
        let manifests = std::mem::take(&mut self.request.manifests);
        let (request, apart) = (
            Reserve {
                manifests,
                ..self.request.clone()
            },
            self.apart.clone(),
        );
        if self.target.node == inner.federation.own {
            return Ok(inner
                .agent
                .capacity
                .bid_apart(request, terms.unwrap_or_default(), apart)
                .await);
        }
        let request = match terms {
            _ if !apart.is_empty() => Request::BidApart(request, terms.unwrap_or_default(), apart),
            Some(terms) => Request::Bid(request, terms),
            None => Request::Reserve(request),
        };
        krake_node_federation::rpc::client::ask(
            &inner.federation.network,
            self.target.node,
            &request,
        )
        .await
    }

    /// Asks for the room of a decision.
    async fn reserve(mut self, record: DecisionRecord) -> Note {
        let terms = is_voluntary(&record).then_some(Terms {
            is_voluntary: true,
            ..Terms::default()
        });
        let answer = self.ask(terms).await;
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
                    let reason = format!("it could not be asked: {message}");
                    debug!(%app, site, reason, "no reservation");
                    memory.not_asked(target, generation, reason, steady_now());
                }
                Ok(_) => debug!(%app, site, "the site is asked later"),
            }
        })
    }

    /// Asks the site again to keep the capacity that the move in `assign` needs.
    async fn hold(mut self, assign: Assigned) -> Note {
        let answer = self.ask(None).await;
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

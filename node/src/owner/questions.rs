//! Asks sites for room, and notes their answers.

use krake_model::assignment::Assigned;
use krake_model::decision::Target;
use krake_model::several::Variant;
use krake_model::{AppKey, DecisionRecord, Resources};
use krake_owner::exchange::is_voluntary;
use krake_owner::variant::variant_of;
use krake_owner::{Memory, Revision};
use krake_placement::trade::Terms;
use krake_workload::variant::render;
use serde_json::Value;
use tracing::{debug, info};

use super::controller::Owner;
use super::loaded::Loaded;
use super::slots;
use crate::clock::steady_now;
use crate::formats;
use crate::rpc::{Reply, Request, Reserve};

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

impl Question {
    /// The question for an application at one site. `earlier` is the revision that is to run there
    /// instead of the newest one.
    pub(super) fn single(
        owner: &Owner,
        loaded: &Loaded,
        earlier: Option<&Revision>,
        target: &Target,
        needs: Resources,
    ) -> Self {
        let (federation, app, spec) = (&owner.inner.federation, &loaded.app, loaded.spec());
        let bundle = earlier.and_then(|_| slots::last_ready(&federation.catalog, app, &spec));
        let (mut manifests, overrides) = bundle
            .map_or((spec.source.manifests, spec.overrides), |bundle| {
                (bundle.manifests, bundle.overrides)
            });
        let has_keys = app.policy.several.is_some() || earlier.is_some();
        if let Some(variant) = has_keys
            .then(|| variant_of(app, earlier, &federation.moment(), target))
            .flatten()
        {
            manifests = render(&manifests, &overrides, &variant, &target.site);
        }
        Self::new(owner, loaded, &manifests, target, needs)
    }

    /// The question for one slot of an application at several sites.
    pub(super) fn of_slot(
        owner: &Owner,
        loaded: &Loaded,
        variant: &Variant,
        target: &Target,
        needs: Resources,
    ) -> Self {
        let (catalog, digest) = (&owner.inner.federation.catalog, variant.bundle.as_deref());
        let bundle =
            digest.and_then(|digest| slots::bundle(catalog, &loaded.app, &loaded.spec(), digest));
        let bundle = bundle.unwrap_or_default();
        let manifests = render(&bundle.manifests, &bundle.overrides, variant, &target.site);
        Self::new(owner, loaded, &manifests, target, needs)
    }

    fn new(
        owner: &Owner,
        loaded: &Loaded,
        manifests: &[Value],
        target: &Target,
        needs: Resources,
    ) -> Self {
        let (catalog, app) = (&owner.inner.federation.catalog, &loaded.app);
        let status = catalog.host.status();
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
                needs,
                term,
                generation: app.generation,
                manifests: serde_json::to_vec(manifests).unwrap_or_default(),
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
                .bid_apart(request, terms.unwrap_or_default(), apart)
                .await);
        }
        let request = match terms {
            _ if !apart.is_empty() => Request::BidApart(request, terms.unwrap_or_default(), apart),
            Some(terms) => Request::Bid(request, terms),
            None => Request::Reserve(request),
        };
        crate::rpc::client::ask(&inner.federation.network, self.target.node, &request).await
    }

    /// Asks for the room of a decision. Returns what notes the answer.
    pub(super) async fn reserve(mut self, record: DecisionRecord) -> impl FnOnce(&mut Memory) {
        let terms = is_voluntary(&record).then_some(Terms {
            is_voluntary: true,
            ..Terms::default()
        });
        let answer = self.ask(terms).await;
        move |memory: &mut Memory| {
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
        }
    }

    /// Asks the site again to keep the capacity that the move in `assign` needs. Returns what notes
    /// the answer.
    pub(super) async fn hold(mut self, assign: Assigned) -> impl FnOnce(&mut Memory) {
        let answer = self.ask(None).await;
        move |memory: &mut Memory| {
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
        }
    }
}

//! How a site comes to hold a seal: for the first time, or again after it has lost its files.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use krake_driver::BackendError;
use krake_model::volume::KeptReason;
use krake_model::{AppKey, GroupId, NodeId};
use krake_node_catalog::clock::now;
use krake_node_catalog::kinds::spec_of;
use krake_node_catalog::sealed::{Holding, recorded};
use krake_node_federation::rpc::Reply;
use krake_node_objects::namespaces::may_seal;
use krake_seal::custody::Custody;
use krake_seal::recovery::{Checked, Mark, SiteState};
use krake_seal::seal::{Revoked, Seal};
use krake_seal::signed::Signed;
use serde::{Deserialize, Serialize};
use tracing::info;

use super::Holder;
use super::questions::{ANSWER_TIME, Question, answer_in};
use crate::agent::SiteBackend;

/// How long a site may take to check a namespace, and to store its seal.
const OFFER_TIME: Duration = Duration::from_secs(15);

/// Why a seal is brought to a site.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Intent {
    /// It has changed. A site that does not hold it does not take it.
    Update,
    /// An admin of the namespace wants the site to hold it, with the volumes that its mark covers.
    Admit,
    /// The same, also with objects and volumes that no mark covers.
    Force,
}

/// Why a node has not confirmed that it has a seal.
#[derive(Debug)]
pub struct Untaken {
    /// The reason.
    pub why: String,
    /// Whether it has not answered, and so may have stored the seal.
    pub is_unknown: bool,
}

impl From<String> for Untaken {
    fn from(why: String) -> Self {
        Self {
            why,
            is_unknown: false,
        }
    }
}

/// A seal for a site.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Offer {
    #[serde(flatten)]
    seal: Signed,
    intent: Option<Intent>,
}

impl Holder {
    /// Brings a seal to a node. An update also merges that node's version into this one's.
    ///
    /// # Errors
    /// Why that node does not have it.
    pub async fn offer_seal(
        &self,
        node: NodeId,
        seal: &Seal,
        intent: Intent,
    ) -> Result<(), Untaken> {
        let is_update = intent == Intent::Update;
        let offer = Offer {
            seal: seal.signed().clone(),
            intent: Some(intent),
        };
        let time = if is_update { ANSWER_TIME } else { OFFER_TIME };
        let reply = self.send(node, Question::Offer(offer), time).await;
        let answer: Option<Signed> = answer_in(reply.map_err(|why| Untaken {
            why,
            is_unknown: true,
        })?)?;
        let Some(theirs) = answer
            .filter(|theirs| theirs != seal.signed())
            .and_then(Seal::read)
        else {
            return Ok(());
        };
        if is_update && let Some(holding) = self.context.federation.seals.get(seal.namespace()) {
            let taken = holding.take(&theirs, Some(&node)).await;
            taken.map_err(|error| format!("{error:#}"))?;
        }
        match is_update
            || seal
                .tokens()
                .keys()
                .any(|hash| theirs.tokens().contains_key(hash))
        {
            true => Ok(()),
            false => Err("it knows of another change of the holders: repeat this"
                .to_owned()
                .into()),
        }
    }

    /// Asks a node whether it could hold a namespace.
    pub async fn check_at(&self, node: NodeId, namespace: &str) -> Checked {
        let state = match self
            .send(node, Question::Check(namespace.to_owned()), ANSWER_TIME * 2)
            .await
        {
            Ok(Reply::Sealed(json)) if let Ok(checked) = serde_json::from_slice(&json) => {
                return checked;
            }
            Ok(_) => SiteState::Unavailable("its node has answered another question".to_owned()),
            Err(why) => SiteState::Unavailable(why),
        };
        Checked {
            state,
            gaps: Vec::new(),
        }
    }

    pub(super) async fn check_here(&self, namespace: &str) -> Checked {
        let state = async {
            Ok::<_, BackendError>(
                if self.context.federation.seals.get(namespace).is_none()
                    && self.mark_of(namespace).await?.is_none()
                    && let Some(app) = self.left_in(namespace).await?
                {
                    SiteState::Occupied(app.to_string())
                } else {
                    self.loss(namespace)
                        .map_or(SiteState::Ready, |_| SiteState::Lost)
                },
            )
        };
        Checked {
            state: state.await.unwrap_or_else(|error| {
                self.loss(namespace)
                    .map_or(SiteState::Unavailable(error.message), |_| SiteState::Lost)
            }),
            gaps: self.gaps().await,
        }
    }

    async fn mark_of(&self, namespace: &str) -> Result<Option<Mark>, BackendError> {
        for backend in &self.context.backends {
            self.read_marks_again(backend).await?;
        }
        Ok(self.context.federation.seals.mark(namespace))
    }

    /// Whether the namespace of an application is being sealed.
    pub(crate) fn is_being_sealed(&self, app: &AppKey) -> bool {
        let sealing = self.sealing.lock().upgrade();
        sealing.is_some_and(|namespace| *namespace == app.namespace)
    }

    /// An application that has left something in a namespace here. Any member may have written it.
    async fn left_in(&self, namespace: &str) -> Result<Option<AppKey>, BackendError> {
        let mut apps = self.context.ledger.apps();
        for SiteBackend {
            driver, transfers, ..
        } in self.context.backends.iter().map(|one| &**one)
        {
            apps.extend(transfers.held.lock().values().map(|one| one.app.clone()));
            apps.extend(driver.observe().await?.into_iter().map(|one| one.app));
            let pods = driver.list_instances(Some(namespace), None).await?;
            apps.extend(pods.into_iter().map(|one| one.app));
            let kept = driver.kept_volumes().await?.into_iter();
            apps.extend(kept.map(|one| one.keeping.app));
        }
        Ok(apps.into_iter().find(|app| app.namespace == namespace))
    }

    /// Stores a seal. Any member may bring a new one: its user checks that the holders have it.
    pub(super) async fn take_seal(
        &self,
        from: NodeId,
        offer: Offer,
    ) -> anyhow::Result<Option<Signed>> {
        let federation = &self.context.federation;
        let (seals, catalog) = (&federation.seals, &federation.catalog);
        let seal = Seal::read(offer.seal).context("the seal is not valid")?;
        let (namespace, is_update) = (seal.namespace(), offer.intent == Some(Intent::Update));
        let _adding = seals.adding.lock().await;
        let holding = match seals.get(namespace) {
            Some(holding) => {
                let is_same = seal.id() == holding.held().seal.id();
                if !is_same {
                    holding.report(format_args!("another seal, which node {from} has brought"));
                }
                // The answer to an update tells a removed holder of its removal.
                let is_answered = holding.take(&seal, Some(&from)).await? || is_update && is_same;
                ensure!(
                    is_answered,
                    "it has another seal of {namespace}, or a newer one"
                );
                holding
            }
            None if is_update => bail!(
                self.loss(namespace)
                    .unwrap_or_else(|| "it does not hold the namespace".to_owned())
            ),
            None => self.begin_holding(from, seal.clone(), offer.intent).await?,
        };
        if !is_update && !seal.replaced().is_empty() {
            holding.gather(catalog).await?;
            holding.renew(catalog).await?;
        }
        Ok(offer.intent.map(|_| holding.held().seal.signed().clone()))
    }

    async fn begin_holding(
        &self,
        from: NodeId,
        mut seal: Seal,
        intent: Option<Intent>,
    ) -> anyhow::Result<Arc<Holding>> {
        let federation = &self.context.federation;
        let (seals, catalog, site) = (&federation.seals, &federation.catalog, &*federation.site);
        let namespace = &Arc::new(seal.namespace().to_owned());
        ensure!(
            seal.holders().get(site) == Some(&federation.own),
            "the seal does not name this site with its node"
        );
        catalog.catch_up(&[GroupId::META]).await?;
        *self.sealing.lock() = Arc::downgrade(namespace);
        self.context
            .until_idle(|app| app.namespace == **namespace)
            .await;
        let custody = if let Some(mark) = self.mark_of(namespace).await? {
            ensure!(
                intent.is_some() && mark.admits(site, &seal, &from),
                "it has lost its files, and takes the seal that its cluster names only from an upgraded holder or with --recover"
            );
            seal = (seal).merged(
                &mark.seal,
                &seals.own.signer,
                &Revoked::new(),
                now(),
                rand::random(),
            );
            self.recovered_custody(namespace, Some(mark)).await?
        } else {
            // A later holder joins a namespace that the catalog has as sealed.
            if recorded(catalog, namespace).is_none() {
                may_seal(catalog, namespace).map_err(anyhow::Error::msg)?;
            }
            let was_holder = seal.had_before(site) || self.loss(namespace).is_some();
            match self.left_in(namespace).await? {
                None => BTreeMap::new(),
                Some(_) if was_holder && intent == Some(Intent::Force) => {
                    self.recovered_custody(namespace, None).await?
                }
                Some(app) => bail!("it still has objects or volumes of {app}"),
            }
        };
        let holding = seals.add(catalog, seal, custody).await?;
        info!(%namespace, "this site holds a sealed namespace");
        Ok(holding)
    }

    /// The custody in a mark. For volumes that it does not cover, the next start asks all holders.
    async fn recovered_custody(
        &self,
        namespace: &str,
        mark: Option<Mark>,
    ) -> anyhow::Result<BTreeMap<String, Custody>> {
        let (catalog, mut apps) = (&self.context.federation.catalog, Vec::new());
        for backend in &self.context.backends {
            let copies = backend.driver.observe().await?.into_iter();
            apps.extend(copies.filter(|one| one.has_data).map(|one| one.app));
            let kept = backend.driver.kept_volumes().await?.into_iter();
            let last = kept.filter(|one| mark.is_none() && one.keeping.reason != KeptReason::Moved);
            apps.extend(last.map(|one| one.keeping.app));
        }
        apps.retain(|app| app.namespace == namespace);
        let mut all = mark.map(|mark| mark.custody).unwrap_or_default();
        for app in apps {
            let own = all.entry(app.name.clone()).or_default();
            if own.backend.is_none() {
                own.is_unsure = true;
                // A confirmation such as --abandon-data must not count a second time.
                catalog.catch_up(&[catalog.group_of(&app)]).await?;
                let spec = (self.context.federation)
                    .application(&app, |one| Some(spec_of(one.application().ok()??).0));
                own.spend(&spec.unwrap_or_default());
            }
        }
        Ok(all)
    }
}

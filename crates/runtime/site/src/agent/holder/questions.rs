//! What the holders of a sealed namespace ask each other. The network proves both node ids.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use krake_driver::BackendError;
use krake_model::{AppKey, AppUid, GroupId, NodeId};
use krake_node_catalog::sealed::{Holding, recorded};
use krake_node_federation::rpc::client::ask_within;
use krake_node_federation::rpc::{Reply, Request};
use krake_node_objects::namespaces::may_seal;
use krake_seal::custody::Standing;
use krake_seal::seal::Seal;
use krake_seal::signed::Signed;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tracing::info;

use super::Holder;
use crate::agent::SiteBackend;

/// How long a holder may take to say what it has.
const ANSWER_TIME: Duration = Duration::from_secs(5);
/// How long a site may take to check a namespace, and to store its seal.
const OFFER_TIME: Duration = Duration::from_secs(15);

/// The JSON in a [`Request::Sealed`].
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
enum Question {
    /// Store this seal.
    Offer(Signed),
    /// What do you have of this application? The answer is a [`Standing`].
    Standing(AppKey, AppUid),
    /// Hand over the data that this transfer has brought me. The answer is the keeper's number.
    HandOver(AppKey, String),
}

impl Holder {
    async fn ask_holder<T: DeserializeOwned>(
        &self,
        node: NodeId,
        question: Question,
        time: Duration,
    ) -> Result<T, String> {
        let federation = &self.context.federation;
        let bytes = json!(question).to_string().into_bytes();
        let reply = match node == federation.own {
            true => self.answer_holder(node, &bytes).await,
            false => ask_within(&federation.network, node, &Request::Sealed(bytes), time).await?,
        };
        match reply {
            Reply::Sealed(json) => serde_json::from_slice(&json).map_err(|error| error.to_string()),
            Reply::Refused { reason: why } | Reply::Error { message: why } => Err(why),
            _ => Err("its answer cannot be read".to_owned()),
        }
    }

    /// Answers a [`Request::Sealed`].
    pub async fn answer_holder(&self, from: NodeId, question: &[u8]) -> Reply {
        let holding = |app: &AppKey| {
            let holding = self.context.federation.seals.get(&app.namespace);
            let holding = holding.ok_or("it does not hold the namespace")?;
            if holding.held().seal.has(&from) {
                return Ok(holding);
            }
            holding.report(format_args!(
                "a question of node {from}, which is no holder"
            ));
            Err("the asking node is no holder".to_owned())
        };
        let answer = async {
            match serde_json::from_slice(question).map_err(|error| error.to_string())? {
                Question::Offer(signed) => {
                    let taken = self.take_seal(from, signed).await;
                    taken
                        .map(|()| Value::Null)
                        .map_err(|error| format!("{error:#}"))
                }
                Question::Standing(app, uid) => {
                    let holding = holding(&app)?;
                    let standing = self.standing(&holding, &app, uid, None).await;
                    Ok(json!(standing.map_err(|error| error.message)?))
                }
                Question::HandOver(app, id) => {
                    let holding = holding(&app)?;
                    let handed = holding.save(&app.name, |own| own.hand_over(&id, from));
                    Ok(json!(handed.await.map_err(|error| error.to_string())??))
                }
            }
        };
        match answer.await {
            Ok(json) => Reply::Sealed(Value::to_string(&json).into_bytes()),
            Err(reason) => Reply::Refused { reason },
        }
    }

    /// Brings a seal to one of its holders.
    ///
    /// # Errors
    /// Why that node does not have it.
    pub async fn offer_seal(&self, node: NodeId, seal: &Seal) -> Result<(), String> {
        let question = Question::Offer(seal.signed().clone());
        self.ask_holder(node, question, OFFER_TIME).await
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
    async fn take_seal(&self, from: NodeId, signed: Signed) -> anyhow::Result<()> {
        let federation = &self.context.federation;
        let (seals, catalog) = (&federation.seals, &federation.catalog);
        let seal = Seal::read(signed);
        let seal =
            seal.filter(|seal| seal.holders().get(&*federation.site) == Some(&federation.own));
        let seal =
            seal.ok_or_else(|| anyhow::anyhow!("the seal does not name this site with its node"))?;
        let (namespace, is_recovered) = (seal.namespace().to_owned(), !seal.replaced().is_empty());
        let _adding = seals.adding.lock().await;
        let holding = if let Some(holding) = seals.get(&namespace) {
            if seal.id() != holding.held().seal.id() {
                holding.report(format_args!("another seal, which node {from} has brought"));
            }
            let is_taken = holding.take(seal, Some(&from)).await?;
            anyhow::ensure!(
                is_taken,
                "it has another seal of {namespace}, or a newer one"
            );
            holding
        } else {
            // A later holder joins a namespace that the catalog has as sealed.
            catalog.catch_up(&[GroupId::META]).await?;
            if recorded(catalog, &namespace).is_none() {
                may_seal(catalog, &namespace).map_err(anyhow::Error::msg)?;
            }
            let sealing = Arc::new(namespace.clone());
            *self.sealing.lock() = Arc::downgrade(&sealing);
            let is_in = |app: &AppKey| app.namespace == namespace;
            self.context.until_idle(is_in).await;
            if let Some(app) = self.left_in(&namespace).await? {
                anyhow::bail!("it still has objects or volumes of {app}");
            }
            let holding = seals.add(seal).await?;
            info!(namespace, "this site holds a sealed namespace");
            holding
        };
        if is_recovered {
            holding.gather(catalog).await?;
            holding.renew(catalog).await?;
        }
        Ok(())
    }

    /// What this site has of an application, at all backends but `except`.
    pub(crate) async fn standing(
        &self,
        holding: &Holding,
        app: &AppKey,
        uid: AppUid,
        except: Option<&str>,
    ) -> Result<Standing, BackendError> {
        let custody = holding.custody(&app.name);
        let mut has_data = false;
        for backend in &self.context.backends {
            if Some(&*backend.name) == except {
                continue;
            }
            // Volumes of a deleted application count only where they are the newest.
            let is_keeper = custody.keeps_at(&backend.name);
            for copy in self.context.ledger.of(app) {
                let wanted = krake_workload::data::Claims::of(&copy.manifests);
                has_data |= is_keeper && wanted.has_data();
                has_data |= !backend.driver.claims(copy.uid).await?.is_empty();
            }
            let mut kept = backend.driver.kept_volumes().await?.into_iter();
            has_data |= kept.any(|one| {
                one.bound && one.keeping.app == *app && (is_keeper || one.keeping.uid == uid)
            });
            let held = backend.transfers.held.lock();
            has_data |= held.values().any(|one| one.app == *app && one.uid == uid);
        }
        Ok(Standing {
            number: custody.number,
            is_keeper: custody.backend.is_some(),
            has_data,
            claims: custody.claims,
        })
    }

    pub(crate) async fn standing_at(
        &self,
        node: NodeId,
        app: &AppKey,
        uid: AppUid,
    ) -> Result<Standing, String> {
        let question = Question::Standing(app.clone(), uid);
        self.ask_holder(node, question, ANSWER_TIME).await
    }

    /// What the other holders have of an application, by the names of their sites.
    pub(crate) async fn standings(
        &self,
        holding: &Holding,
        app: &AppKey,
        uid: AppUid,
    ) -> Vec<(String, Option<Standing>)> {
        let mut holders = holding.held().seal.holders().clone();
        holders.retain(|_, node| *node != self.context.federation.own);
        let asked = holders
            .into_iter()
            .map(|(site, node)| async move { (site, self.standing_at(node, app, uid).await.ok()) });
        join_all(Vec::from_iter(asked)).await
    }

    /// Asks the keeper to hand over the data of a transfer. Returns its number.
    pub async fn take_over(
        &self,
        keeper: NodeId,
        app: &AppKey,
        transfer: &str,
    ) -> Result<u64, String> {
        let question = Question::HandOver(app.clone(), transfer.to_owned());
        self.ask_holder(keeper, question, ANSWER_TIME).await
    }
}

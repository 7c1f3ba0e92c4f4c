//! What the holders of a sealed namespace ask each other. The network proves both node ids.

use std::time::Duration;

use futures::future::join_all;
use krake_driver::BackendError;
use krake_model::{AppKey, AppUid, NodeId};
use krake_node_catalog::sealed::Holding;
use krake_node_federation::rpc::client::ask_within;
use krake_node_federation::rpc::{Reply, Request};
use krake_seal::custody::Standing;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::Holder;
use super::offers::Offer;

/// How long a holder may take to say what it has.
pub(super) const ANSWER_TIME: Duration = Duration::from_secs(5);

/// The JSON in a [`Request::Sealed`].
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Question {
    /// Store this seal. With an intent, the answer is the site's seal after that.
    Offer(Offer),
    /// Could you hold this namespace? The answer is a [`krake_seal::recovery::Checked`].
    Check(String),
    /// What do you have of this application? The answer is a [`Standing`].
    Standing(AppKey, AppUid),
    /// Hand over the data that this transfer has brought me. The answer is the keeper's number.
    HandOver(AppKey, String),
}

pub(super) fn answer_in<T: DeserializeOwned>(reply: Reply) -> Result<T, String> {
    match reply {
        Reply::Sealed(json) => serde_json::from_slice(&json).map_err(|error| error.to_string()),
        Reply::Refused { reason: why } | Reply::Error { message: why } => Err(why),
        _ => Err("its answer cannot be read".to_owned()),
    }
}

impl Holder {
    pub(super) async fn send(
        &self,
        node: NodeId,
        question: Question,
        time: Duration,
    ) -> Result<Reply, String> {
        let federation = &self.context.federation;
        let bytes = json!(question).to_string().into_bytes();
        match node == federation.own {
            true => Ok(self.answer_holder(node, &bytes).await),
            false => ask_within(&federation.network, node, &Request::Sealed(bytes), time).await,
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
                Question::Offer(offer) => {
                    let taken = self.take_seal(from, offer).await;
                    Ok(json!(taken.map_err(|error| format!("{error:#}"))?))
                }
                Question::Check(namespace) => Ok(json!(self.check_here(&namespace).await)),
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

    /// What this site has of an application, at all backends but `except`.
    pub(crate) async fn standing(
        &self,
        holding: &Holding,
        app: &AppKey,
        uid: AppUid,
        except: Option<&str>,
    ) -> Result<Standing, BackendError> {
        for backend in &self.context.backends {
            self.read_marks(backend).await?;
        }
        let custody = holding.custody(&app.name);
        let mut has_data = false;
        for backend in &self.context.backends {
            if Some(&*backend.name) == except {
                continue;
            }
            // Volumes of a deleted application count only where they are the newest.
            let is_keeper = custody.keeps_at(&backend.name) || custody.is_unsure;
            // The ledger lacks the copy after the loss of the node's disk.
            has_data |= is_keeper && !backend.driver.claims(uid).await?.is_empty();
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
        answer_in(self.send(node, question, ANSWER_TIME).await?)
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
        answer_in(self.send(keeper, question, ANSWER_TIME).await?)
    }
}

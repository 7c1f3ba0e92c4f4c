//! A holder of an application's key encrypts and decrypts its objects, also for other nodes.

use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use krake_consensus::ProposeError;
use krake_kube_api::ApiError;
use krake_model::{AppKey, NodeId, Revision, Viewed as _};
use krake_node_catalog::catalog::as_read;
use krake_node_catalog::clock::now;
use krake_node_catalog::records;
use krake_node_federation::federation::{Federation, no_holder};
use krake_node_federation::rpc::client::ask_within;
use krake_node_federation::rpc::{Reply, Request};
use krake_seal::encryption::Cipher;
use krake_seal::keyring::Keyring;
use krake_spec::residency::Residency;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tracing::debug;

use super::{known, recipients, records_of, recovery_key};
use crate::stored;

/// How long a holder may take. It may have to commit a new key first.
const ANSWER_TIME: Duration = Duration::from_secs(4);
/// The most holders that are asked, one after the other.
const ASKED_MAX: usize = 3;
/// How often a holder reads the keyring again that another node has written first.
const ATTEMPTS: usize = 3;

/// What a holder has to do.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Work {
    /// Encrypt an Application or a plain Secret. A new key is for the sites that `require` allows.
    Encrypt { object: Value, require: Vec<String> },
    /// Decrypt objects.
    Decrypt(Vec<Value>),
}

#[derive(Debug, Serialize, Deserialize)]
struct Question {
    app: AppKey,
    /// The revision of the application's shard at the asking node.
    revision: Revision,
    work: Work,
}

/// A holder's result.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Done {
    pub(super) objects: Vec<Value>,
    /// The revision of the keyring that was used.
    pub(super) keyring: Revision,
}

/// Answers another node.
pub async fn answer(federation: &Federation, question: &[u8]) -> Reply {
    let answer = async {
        let done = work(federation, &serde_json::from_slice(question)?).await?;
        anyhow::Ok(Reply::Secrets(serde_json::to_vec(&done)?))
    };
    answer.await.unwrap_or_else(|error| Reply::Error {
        message: format!("{error:#}"),
    })
}

/// The keyring for a write, which is created or taken into use again if need be.
pub(super) async fn keyring_for(
    federation: &Federation,
    app: &AppKey,
    residency: &Residency,
) -> anyhow::Result<(Keyring, Revision)> {
    let (catalog, key) = (&federation.catalog, records::keyring_key(app));
    for _ in 0..ATTEMPTS {
        let (found, entry) = catalog.find(&key).map_err(anyhow::Error::msg)?.unzip();
        let ring = match (found, &entry) {
            (Some(ring), Some(entry)) if ring.used_since.is_some() => {
                return Ok((ring, entry.modified));
            }
            (Some(mut ring), _) => {
                ring.used_since = Some(now());
                ring
            }
            (None, _) => {
                let recovery = recovery_key(federation, &app.namespace);
                let recovery = recovery.context("the federation has no recovery key")?;
                let to = recipients(federation, app, residency, recovery)?;
                ensure!(to.allowed.contains_key(&federation.own), "it is excluded");
                Keyring::new(app, &to, rand::random(), now()).context("a node's key is invalid")?
            }
        };
        let (group, expect) = (catalog.group_of(app), as_read(entry.as_ref()));
        match catalog.propose(group, vec![key.put(&ring, expect)]).await {
            Ok(committed) => return Ok((ring, committed.revision)),
            Err(ProposeError::Conflict { .. }) => catalog.catch_up(&[group]).await?,
            Err(error) => return Err(error.into()),
        }
    }
    bail!("other nodes keep changing the key")
}

async fn work(federation: &Federation, question: &Question) -> anyhow::Result<Done> {
    let (catalog, app) = (&federation.catalog, &question.app);
    let group = catalog.group_of(app);
    if catalog.revision(group) < question.revision {
        // Without a quorum, the keys that this node has may still be enough.
        let _ = catalog.catch_up_within(&[group], ANSWER_TIME / 2).await;
    }
    match &question.work {
        Work::Decrypt(objects) => {
            let keys = federation
                .keys_of(app)
                .context("it does not have the key")?;
            let opened = objects.iter().map(|object| keys.decrypt(object.clone()));
            let opened: Option<Vec<Value>> = opened.collect();
            Ok(Done {
                objects: opened.context("its key does not open the values")?,
                keyring: Revision::NONE,
            })
        }
        Work::Encrypt { object, require } => {
            let (ring, keyring) = keyring_for(federation, app, &Residency::parse(require)).await?;
            let keys = ring.open(app, &federation.seals.own.signer);
            let earlier = match object["kind"] == "Secret" {
                true => {
                    let key = records::object("secrets", &app.namespace, object.view().name());
                    Vec::from_iter(catalog.entry(&key).map(|entry| (key.into(), entry)))
                }
                false => records_of(catalog, app),
            };
            let cipher = Cipher {
                keys: &keys.context("it does not have the key")?,
                application: &app.name,
                known: &known(catalog, &app.namespace, object.manifests()),
            };
            let encrypted = cipher.encrypt(object.clone(), &stored::parse(&earlier)?);
            Ok(Done {
                objects: vec![encrypted.context("another key has encrypted its values")?],
                keyring,
            })
        }
    }
}

async fn ask_node(
    federation: &Federation,
    node: NodeId,
    question: &Question,
) -> anyhow::Result<Done> {
    if node == federation.own {
        return work(federation, question).await;
    }
    let request = Request::Secrets(serde_json::to_vec(question)?);
    let reply = ask_within(&federation.network, node, &request, ANSWER_TIME).await;
    match reply.map_err(anyhow::Error::msg)? {
        Reply::Secrets(done) => Ok(serde_json::from_slice(&done)?),
        Reply::Error { message } => bail!(message),
        _ => bail!("its answer is of another kind"),
    }
}

/// The error of a request that needs values which no node can encrypt or decrypt now. It does not
/// say when to retry: kubectl would then try ten times before it shows the reason.
fn unavailable(text: String) -> ApiError {
    ApiError {
        retry_after: None,
        ..ApiError::unavailable(text)
    }
}

/// Lets a holder of the key of `app` do the work. That is this node, if it is one.
pub(super) async fn ask(
    federation: &Federation,
    app: &AppKey,
    work: Work,
) -> Result<Done, ApiError> {
    let (catalog, ring) = (&federation.catalog, federation.keyring(app));
    let sites = match (&ring, &work) {
        (Some(ring), _) => ring.holders.clone(),
        (None, Work::Encrypt { require, .. }) => {
            let residency = Residency::parse(require);
            let allowed = federation.allowed_sites(&residency);
            if allowed.is_empty() {
                return Err(unavailable(format!(
                    "no site meets {residency}, so none may hold the Secrets of {app}: correct the constraint. `krakectl get sites` shows the countries"
                )));
            }
            allowed
        }
        (None, Work::Decrypt(_)) => {
            return Err(unavailable(format!(
                "the catalog has no key for the Secrets of {app}"
            )));
        }
    };
    let (mut nodes, connected) = (federation.heard(&sites), federation.network.connected());
    nodes.sort_by_key(|node| (*node != federation.own, !connected.borrow().contains(node)));
    let question = Question {
        app: app.clone(),
        revision: catalog.revision(catalog.group_of(app)),
        work,
    };
    for node in nodes.into_iter().take(ASKED_MAX) {
        match ask_node(federation, node, &question).await {
            Ok(done) => return Ok(done),
            Err(error) => {
                debug!(%app, site = sites[&node], "a holder has not done its work: {error:#}")
            }
        }
    }
    Err(unavailable(match ring {
        Some(_) => no_holder(app, &sites),
        None => format!(
            "the Secrets of {app} have to be encrypted, and no allowed site answers ({}): try again when one is back",
            itertools::join(sites.values(), ", ")
        ),
    }))
}

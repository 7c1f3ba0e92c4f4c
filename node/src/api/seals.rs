//! `/v1/seals`: sealing a namespace, and changing its holders and tokens. Also the way of its
//! users' requests to its own store.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::response::Response;
use axum::{Extension, Json};
use futures::future::join_all;
use http::StatusCode;
use krake_consensus::Expect;
use krake_kube_api::service::asked::Hide;
use krake_kube_api::{ApiError, Freshness, Service};
use krake_model::GroupId;
use krake_node_catalog::catalog::Catalog;
use krake_node_catalog::clock::now;
use krake_node_catalog::level::Feature;
use krake_node_catalog::records;
use krake_node_catalog::sealed::{self, Holding};
use krake_node_objects::namespaces::may_seal;
use krake_node_objects::store::sealed::SealedStore;
use krake_node_objects::store::{notes, write_error};
use krake_seal::seal::{Change, Draft, Seal};
use krake_seal::signed::Signed;
use serde_json::{Value, json};

use super::guard::Admitted;
use super::json::{Answer, Path, ProblemJson, body_of, unavailable, unread};
use super::{ApiState, Shared};

pub(super) const PATH: &str = "/v1/seals/{namespace}";

fn refused(why: impl Into<String>) -> ProblemJson {
    ProblemJson::new(StatusCode::CONFLICT, "krake::seal", why)
}

fn unsealed(namespace: &str) -> ProblemJson {
    let text = format!("the namespace {namespace} is not sealed");
    ProblemJson::new(StatusCode::NOT_FOUND, "krake::not-found", text)
}

impl Shared {
    /// The store of a request that a user of a sealed namespace makes in it.
    pub(super) fn sealed_store(&self, admitted: &Admitted) -> Option<SealedStore> {
        let (holding, asked) = (admitted.caller.holding()?, admitted.asked.as_ref()?);
        (asked.namespace.as_ref() == Some(&holding.namespace)).then(|| SealedStore {
            inner: Arc::clone(&self.parts.store),
            holding: Arc::clone(holding),
            is_deletion: asked.verb.starts_with("delete"),
        })
    }

    /// Answers a request for objects of the catalog.
    pub(super) async fn handle(&self, admitted: &Admitted, mut request: Request) -> Response {
        let service = &self.parts.service;
        let (Some(store), Some(asked)) = (self.sealed_store(admitted), admitted.asked.clone())
        else {
            return service.handle(request).await;
        };
        let (own, hidden) = (store.clone(), request.extensions().get::<Hide>().cloned());
        let show = move |object: &Value| {
            let shown = || own.reader().shown(&asked.resource, object);
            let mut shown = match asked.verb.as_str() {
                "list" | "deletecollection" => shown().unwrap_or_default(),
                // A client that waits for a deletion must still learn of it.
                "watch" => shown().unwrap_or_else(|| bare(object)),
                _ => object.clone(),
            };
            notes::hide(&asked.resource, &mut shown);
            let hidden = hidden.as_ref().and_then(|Hide(hide)| hide(&shown));
            Some(hidden.unwrap_or(shown))
        };
        request.extensions_mut().insert(Hide(Arc::new(show)));
        let service = Arc::new(Service {
            registry: Arc::clone(&service.registry),
            store: Arc::new(store),
            admission: Arc::clone(&service.admission),
            version: Value::Null,
            field_validation: service.field_validation,
            waiting: service.waiting.clone(),
        });
        service.handle(request).await
    }
}

/// Only the names of an object.
fn bare(object: &Value) -> Value {
    let names = ["name", "namespace", "uid", "resourceVersion"];
    let names = names.map(|field| (field, object["metadata"][field].clone()));
    json!({"apiVersion": object["apiVersion"], "kind": object["kind"], "metadata": Value::from_iter(names)})
}

pub(super) async fn show(
    State(shared): State<ApiState>,
    Path(namespace): Path<String>,
) -> Result<Json<Signed>, ProblemJson> {
    let federation = &shared.parts.federation;
    if let Some(holding) = federation.seals.get(&namespace) {
        holding.follow(&federation.catalog).await;
        return Ok(Json(holding.held().seal.signed().clone()));
    }
    let read = shared.parts.store.read(&[GroupId::META], Freshness::Latest);
    read.await.map_err(unread)?;
    let recorded = sealed::recorded(&federation.catalog, &namespace);
    recorded.map(Json).ok_or_else(|| unsealed(&namespace))
}

/// Brings a seal that a recovery key has signed to its holders. It has no secret, so any node can.
pub(super) async fn create(
    State(shared): State<ApiState>,
    Path(namespace): Path<String>,
    request: Request,
) -> Answer {
    let (parts, catalog) = (&shared.parts, &shared.parts.federation.catalog);
    // This node may be a holder, whose word the others take: so it passes on no holder's seal.
    let is_meant =
        |seal: &Seal| (seal.namespace(), seal.signed().signer) == (&namespace, seal.id());
    let seal = Seal::read(body_of(request).await?).filter(is_meant);
    let seal =
        seal.ok_or_else(|| ApiError::bad_request("this is no valid seal of the namespace"))?;
    let groups = Catalog::all_groups(catalog.shards);
    let read = parts.store.read(&groups, Freshness::Latest).await;
    read.map_err(unread)?;
    if !Feature::Seals.is_allowed(catalog) {
        let text = format!("a sealed namespace {}", Feature::Seals.needs());
        return Err(ProblemJson::new(StatusCode::CONFLICT, "krake::level", text));
    }
    let known = sealed::recorded(catalog, &namespace).and_then(Seal::read);
    match known {
        None => may_seal(catalog, &namespace).map_err(refused)?,
        Some(known) if seal.follows(&known, None) => {}
        Some(known) => {
            let holders = itertools::join(known.holders().keys(), ", ");
            return Err(refused(format!(
                "the namespace {namespace} is sealed already, to {holders}: log in with one of its tokens to change that"
            )));
        }
    }
    if let Some(why) = krake_node_catalog::shares::refusal(catalog, GroupId::META, &namespace) {
        return Err(ApiError::forbidden(why).into());
    }
    let unreached = offer(&shared, &seal, seal.holders().keys()).await;
    if unreached.len() == seal.holders().len() {
        return Err(refused(unreached.join("; ")));
    }
    let record = records::seal_key(&namespace).put(seal.signed(), Expect::Any);
    let command = krake_node_federation::audit::command(vec![record], &namespace);
    let written = catalog.propose(GroupId::META, command).await;
    written.map_err(|error| write_error(&error))?;
    Ok(Json(json!({"unreached": unreached})))
}

/// Brings a seal to these holders. Returns why some of them do not have it.
async fn offer<'a>(
    shared: &Shared,
    seal: &Seal,
    sites: impl Iterator<Item = &'a String>,
) -> Vec<String> {
    let offers = sites.map(|site| async move {
        let taken = shared
            .parts
            .agent
            .holder
            .offer_seal(*seal.holders().get(site)?, seal);
        Some(format!("{site}: {}", taken.await.err()?))
    });
    let offers = Vec::from_iter(offers);
    join_all(offers).await.into_iter().flatten().collect()
}

/// An application of the namespace that has a copy or a standby at one of these sites.
fn staying_at(catalog: &Catalog, namespace: &str, sites: &[String]) -> Option<String> {
    let prefix = records::assignments().join(namespace).join("/");
    let mut all = catalog.read_all(&prefix).into_iter();
    all.find_map(|(_, assign, _)| {
        let mut copies = assign.copies.iter().map(|copy| &copy.target.site);
        let site = copies.find(|site| sites.contains(site))?;
        Some(format!("{} runs at {site}", assign.app))
    })
}

/// Makes a change in the next version of a seal. `hash` is that of the caller's token.
fn apply(
    (catalog, holding): (&Catalog, &Holding),
    draft: &mut Draft<'_>,
    change: &Change,
    hash: &str,
) -> Result<(), String> {
    let held = holding.held();
    let mut holders = held.seal.holders().clone();
    draft.tokens().retain(|hash, _| held.token(hash).is_some());
    match change {
        Change::Grant(hash, token) if krake_access::token::is_hash(hash) => {
            draft.tokens().insert(hash.clone(), token.clone());
        }
        Change::Grant(..) => return Err("a token is given by its hash".to_owned()),
        Change::Revoke(name) => draft.tokens().retain(|_, token| token.name != *name),
        Change::Add(site, node) => {
            if holders.contains_key(site) || held.seal.has(node) {
                return Err(format!("{site} or its node is a holder already"));
            }
            holders.insert(site.clone(), *node);
            draft.set_holders(holders, rand::random())?;
        }
        Change::Remove {
            sites,
            hash: new,
            force,
        } => {
            if let Some(why) = staying_at(catalog, &holding.namespace, sites).filter(|_| !force) {
                return Err(format!(
                    "{why}, and no data leaves a removed holder: move it first with `krakectl move`, or give --force if that site is lost"
                ));
            }
            holders.retain(|site, _| !sites.contains(site));
            draft.set_holders(holders, rand::random())?;
            let own = held.token(hash).cloned().ok_or("the token was revoked")?;
            draft.tokens().insert(new.clone(), own);
        }
    }
    Ok(())
}

/// Changes a seal at a holder. The holders get it before the catalog, so no member can hold up a
/// revocation.
pub(super) async fn change(
    State(shared): State<ApiState>,
    Extension(admitted): Extension<Arc<Admitted>>,
    Path(namespace): Path<String>,
    request: Request,
) -> Answer {
    let (federation, caller) = (&shared.parts.federation, &admitted.caller);
    let catalog = &federation.catalog;
    let Some((holding, hash)) = caller.holding().zip(caller.proof.sealed_hash()) else {
        federation
            .seals
            .holders(catalog, &namespace)
            .ok_or_else(|| unsealed(&namespace))?;
        let text = format!("only a token of the sealed namespace {namespace} changes its seal");
        return Err(ApiError::forbidden(text).into());
    };
    let change: Change = body_of(request).await?;
    let _changing = holding.changing.lock().await;
    shared.parts.access.catch_up().await;
    holding.follow(catalog).await;
    if matches!(change, Change::Remove { .. }) {
        // Without a majority, the wholes that this node knows are all that it can keep.
        let _ = holding.gather(catalog).await;
    }
    let held = holding.held();
    let draft = held.seal.draft(&holding.own.signer);
    let mut draft = draft.ok_or_else(|| refused("this site is no holder any more"))?;
    apply((catalog, holding), &mut draft, &change, hash).map_err(refused)?;
    let seal = draft.sign(now()).map_err(refused)?;
    // A site that has not stored the seal would trust the catalog, and so must not count yet.
    if let Change::Add(site, _) = &change
        && let [why] = &offer(&shared, &seal, std::iter::once(site)).await[..]
    {
        return Err(refused(why));
    }
    if !holding
        .take(seal.clone(), None)
        .await
        .map_err(unavailable)?
    {
        return Err(refused("the seal has changed meanwhile: try again"));
    }
    let others = seal
        .holders()
        .keys()
        .filter(|site| ***site != *federation.site);
    let unreached = offer(&shared, &seal, others).await;
    // If this fails, each holder tries again.
    if holding.publish(catalog).await.is_ok() && matches!(change, Change::Remove { .. }) {
        let _ = holding.renew(catalog).await;
    }
    if let Some(record) = admitted.audit.clone() {
        shared.parts.trail.note(record);
    }
    Ok(Json(json!({"unreached": unreached})))
}

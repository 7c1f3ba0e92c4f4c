//! `/v1/seals`: sealing a namespace, and changing its holders and tokens. Also the way of its
//! users' requests to its own store.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::extract::{Request, State};
use axum::response::Response;
use axum::{Extension, Json};
use futures::future::join_all;
use http::StatusCode;
use krake_consensus::Expect;
use krake_kube_api::service::asked::Hide;
use krake_kube_api::{ApiError, Freshness, Service, Store};
use krake_model::GroupId;
use krake_model::command::Action;
use krake_model::decision::Target;
use krake_model::volume::Writes;
use krake_node_catalog::catalog::Catalog;
use krake_node_catalog::clock::now;
use krake_node_catalog::sealed::{self, Holding};
use krake_node_catalog::{records, volumes};
use krake_node_objects::namespaces::may_seal;
use krake_node_objects::store::sealed::{SealedStore, Verb};
use krake_node_objects::store::{notes, write_error};
use krake_node_site::agent::{Intent, Untaken};
use krake_seal::recovery::Difference;
use krake_seal::seal::{Change, Draft, HOLDERS_MAX, Holders, Seal};
use krake_seal::signed::Signed;
use serde_json::{Value, json};

use super::guard::Admitted;
use super::json::{Answer, Path, ProblemJson, body_of, unavailable, unread};
use super::{ApiState, Shared};

pub(super) const PATH: &str = "/v1/seals/{namespace}";
pub(super) const CHECK: &str = "/v1/seals/{namespace}/check";
pub(super) const RESTORED: &str = "/v1/seals/{namespace}/restored";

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
            verb: if asked.verb.starts_with("delete") {
                Verb::Delete
            } else {
                Verb::Other
            },
        })
    }

    /// Answers a request for objects of the catalog.
    pub(super) async fn handle(&self, admitted: &Admitted, mut request: Request) -> Response {
        if let Some(asked) = &admitted.asked {
            super::jobs::hide_internals(asked, &mut request);
        }
        let (Some(mut store), Some(asked)) = (self.sealed_store(admitted), admitted.asked.clone())
        else {
            return self.handle_secrets(admitted, request).await;
        };
        let media = request.headers().get(http::header::CONTENT_TYPE);
        if asked.verb == "patch"
            && media.is_some_and(|it| it.as_bytes().starts_with(b"application/apply-patch"))
        {
            store.verb = Verb::Apply;
        }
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
        self.service_of(Arc::new(store)).handle(request).await
    }

    /// The API over the store of one request.
    pub(super) fn service_of(&self, store: Arc<dyn Store>) -> Arc<Service> {
        let service = &self.parts.service;
        Arc::new(Service {
            registry: Arc::clone(&service.registry),
            store,
            admission: Arc::clone(&service.admission),
            version: Value::Null,
            field_validation: service.field_validation,
            waiting: service.waiting.clone(),
        })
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
    let intent = admission(request.uri().query() == Some("force=true"));
    // This node may be a holder, whose word the others take: so it passes on no holder's seal.
    let is_meant =
        |seal: &Seal| (seal.namespace(), seal.signed().signer) == (&namespace, seal.id());
    let seal = Seal::read(body_of(request).await?).filter(is_meant);
    let seal =
        seal.ok_or_else(|| ApiError::bad_request("this is no valid seal of the namespace"))?;
    let groups = Catalog::all_groups(catalog.shards);
    let read = parts.store.read(&groups, Freshness::Latest).await;
    read.map_err(unread)?;
    let known = sealed::recorded(catalog, &namespace).and_then(Seal::read);
    match &known {
        None => may_seal(catalog, &namespace).map_err(refused)?,
        Some(known) if seal.follows(known) => {}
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
    let unreached = offer(&shared, &seal, seal.holders(), intent).await;
    if unreached.len() == seal.holders().len() {
        return Err(not_taken(&unreached));
    }
    let mut removed = known
        .map(|known| known.holders().clone())
        .unwrap_or_default();
    removed.retain(|site, _| !seal.holders().contains_key(site));
    let record = records::seal_key(&namespace).put(seal.signed(), Expect::Any);
    let command = krake_node_federation::audit::command(vec![record], &namespace);
    let written = catalog.propose(GroupId::META, command).await;
    written.map_err(|error| write_error(&error))?;
    // They are usually lost, so their silence needs no warning.
    offer(&shared, &seal, &removed, Intent::Update).await;
    Ok(Json(json!({"unreached": reasons(&unreached)})))
}

fn reasons(all: &[Untaken]) -> Vec<&str> {
    all.iter().map(|one| &*one.why).collect()
}

/// A site that has not answered may spread the seal, so the client must keep its key and its token.
fn not_taken(all: &[Untaken]) -> ProblemJson {
    let why = reasons(all).join("; ");
    match all.iter().any(|one| one.is_unknown) {
        true => ProblemJson::new(StatusCode::GATEWAY_TIMEOUT, "krake::seal", why),
        false => refused(why),
    }
}

const fn admission(force: bool) -> Intent {
    if force { Intent::Force } else { Intent::Admit }
}

/// Brings a seal to these sites. Returns why some of them do not have it.
async fn offer(shared: &Shared, seal: &Seal, sites: &Holders, intent: Intent) -> Vec<Untaken> {
    let offers = sites.iter().map(|(site, node)| async move {
        let taken = shared.parts.agent.holder.offer_seal(*node, seal, intent);
        let untaken = taken.await.err()?;
        Some(Untaken {
            why: format!("{site}: {}", untaken.why),
            ..untaken
        })
    });
    let offers = Vec::from_iter(offers);
    join_all(offers).await.into_iter().flatten().collect()
}

/// Says what one of these sites has of the namespace: a copy, a standby, or data of its own.
fn staying_at(catalog: &Catalog, namespace: &str, sites: &[String]) -> Result<(), String> {
    let refuse = |what: String, remedy: String| {
        Err(format!(
            "{what}, and no data leaves a removed holder: {remedy}, or give --force to do without it"
        ))
    };
    let prefix = records::assignments().join(namespace).join("/");
    for (_, assign, _) in catalog.read_all(&prefix) {
        let (app, is_meant) = (&assign.app, |at: &&Target| sites.contains(&at.site));
        let copies = assign.copies.iter().map(|copy| &copy.target);
        if let Some(at) = copies
            .chain(&assign.carry_over.data_at)
            .chain(&assign.back)
            .find(is_meant)
        {
            let command = app.command(Action::Move("SITE"));
            return refuse(
                format!("{app} runs at {}", at.site),
                format!("move it first with {command}"),
            );
        } else if let Some(at) = assign.transfers.iter().map(|one| &one.to).find(is_meant) {
            return refuse(
                format!("{app} has its standby at {}", at.site),
                "exclude that site in its spec first".to_owned(),
            );
        }
    }
    let mut kept =
        volumes::kept_in(catalog, namespace).filter(|one| sites.contains(&one.target.site));
    match kept.find(|one| one.volume.bound && one.volume.keeping.writes != Some(Writes::Copied)) {
        Some(one) => {
            let command = (one.volume.keeping.app).command(Action::DeleteVolume(&one.name()));
            let what = format!(
                "{} has the kept volume {}, whose data may exist nowhere else",
                one.target.site,
                one.name()
            );
            refuse(what, format!("use it or delete it first with {command}"))
        }
        None => Ok(()),
    }
}

/// Says what would prevent a list of holders: at each of them, and at those that it leaves out.
pub(super) async fn check(
    State(shared): State<ApiState>,
    Path(namespace): Path<String>,
    request: Request,
) -> Answer {
    let (parts, wanted): (_, Holders) = (&shared.parts, body_of(request).await?);
    if wanted.len() > HOLDERS_MAX {
        return Err(refused(format!(
            "a namespace has 1 to {HOLDERS_MAX} holders"
        )));
    }
    let (namespace, catalog) = (&namespace, &parts.federation.catalog);
    parts.access.catch_up().await;
    let mut going = parts.federation.seals.sites(catalog, namespace);
    if going.is_empty() {
        may_seal(catalog, namespace).map_err(refused)?;
    }
    going.retain(|site| !wanted.contains_key(site));
    let asked = wanted.into_iter().map(|(site, node)| async move {
        (site, parts.agent.holder.check_at(node, namespace).await)
    });
    let sites = BTreeMap::from_iter(join_all(asked).await);
    Ok(Json(
        json!({"sites": sites, "left": staying_at(catalog, namespace, &going).err()}),
    ))
}

/// The holding of a caller with a token of the namespace, and the hash of that token.
fn own_user<'a>(
    shared: &Shared,
    admitted: &'a Admitted,
    namespace: &str,
) -> Result<(&'a Arc<Holding>, &'a str), ProblemJson> {
    let (federation, caller) = (&shared.parts.federation, &admitted.caller);
    (caller.holding().zip(caller.proof.sealed_hash())).ok_or_else(|| {
        let text = format!("only a token of the sealed namespace {namespace} changes its seal");
        match federation.seals.holders(&federation.catalog, namespace) {
            Some(_) => ApiError::forbidden(text).into(),
            None => unsealed(namespace),
        }
    })
}

/// Accepts the differences in the body, unless that is null. Answers with the remaining ones.
pub(super) async fn restored(
    State(shared): State<ApiState>,
    Extension(admitted): Extension<Arc<Admitted>>,
    Path(namespace): Path<String>,
    request: Request,
) -> Answer {
    let (holding, _) = own_user(&shared, &admitted, &namespace)?;
    let accepted: Option<Vec<Difference>> = body_of(request).await?;
    let left = shared
        .parts
        .store
        .accept_restored(holding, accepted.as_deref());
    Ok(Json(json!(left.await?)))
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
    let own = held.token(hash).cloned().ok_or("the token was revoked");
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
            if !force {
                staying_at(catalog, &holding.namespace, sites)?;
            }
            holders.retain(|site, _| !sites.contains(site));
            draft.set_holders(holders, rand::random())?;
            draft.tokens().insert(new.clone(), own?);
        }
        Change::Readmit {
            site,
            node,
            hash: new,
            ..
        } => {
            let old = holders.insert(site.clone(), *node);
            if old != Some(*node) {
                draft.set_holders(holders, rand::random())?;
                draft.tokens().extend(old.and(Some((new.clone(), own?))));
            }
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
    let (federation, catalog) = (&shared.parts.federation, &shared.parts.federation.catalog);
    let (holding, hash) = own_user(&shared, &admitted, &namespace)?;
    let change: Change = body_of(request).await?;
    let _changing = holding.changing.lock().await;
    shared.parts.access.catch_up().await;
    holding.follow(catalog).await;
    let may_remove = matches!(change, Change::Remove { .. } | Change::Readmit { .. });
    if may_remove {
        // Without a majority, the wholes that this node knows are all that it can keep.
        let _ = holding.gather(catalog).await;
    }
    let held = holding.held();
    let draft = held.seal.draft(&holding.own.signer);
    let mut draft = draft.ok_or_else(|| refused("this site is no holder any more"))?;
    apply((catalog, holding), &mut draft, &change, hash).map_err(refused)?;
    let seal = draft.sign(now()).map_err(refused)?;
    // A site that has not stored the seal would trust the catalog, and so must not count yet.
    let newcomer = match change {
        Change::Add(site, node) => Some((site, node, false)),
        Change::Readmit {
            site, node, force, ..
        } => Some((site, node, force)),
        _ => None,
    };
    if let Some((site, node, force)) = newcomer
        && let untaken @ [_] =
            &offer(&shared, &seal, &[(site, node)].into(), admission(force)).await[..]
    {
        return Err(not_taken(untaken));
    }
    if !holding.take(&seal, None).await.map_err(unavailable)? {
        return Err(refused("the seal has changed meanwhile: try again"));
    }
    // A removed holder is told too, so that it refuses the revoked tokens.
    let mut others = held.seal.holders().clone();
    others.extend(seal.holders().clone());
    others.remove(&*federation.site);
    let unreached = offer(&shared, &seal, &others, Intent::Update).await;
    // If this fails, each holder tries again.
    if holding.publish(catalog).await.is_ok() && may_remove {
        let _ = holding.renew(catalog).await;
    }
    shared.parts.trail.note(admitted.audit.clone());
    Ok(Json(json!({"unreached": reasons(&unreached)})))
}

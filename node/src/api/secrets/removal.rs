//! `POST /v1/secrets`: makes the excluded sites remove what they have of an application's Secrets,
//! and says how far they are.

use axum::Json;
use axum::extract::{RawQuery, State};
use itertools::Itertools as _;
use krake_answers::recovery::Removal;
use krake_consensus::Expect;
use krake_kube_api::Freshness;
use krake_model::application::CopyRole;
use krake_model::{AppKey, GroupId, NodeId, Revision};
use krake_node_catalog::catalog::Catalog;
use krake_node_catalog::records;
use krake_node_federation::federation::Federation;
use krake_node_federation::rpc::Purge;
use krake_node_objects::secrets::{constraints, has_readable, recovery_key};
use krake_node_objects::store::write_error;
use krake_seal::keyring::Sites;
use krake_spec::residency::Residency;

use crate::api::ApiState;
use crate::api::json::{Path, ProblemJson, unread};

pub(in crate::api) const PATH: &str = "/v1/secrets/{namespace}/{app}";

/// What the catalog still has that excluded sites can read.
fn left_in_catalog(federation: &Federation, app: &AppKey, excluded: &Sites) -> Option<String> {
    let ring = federation.keyring(app);
    let holders = ring.iter().flat_map(|ring| &ring.holders);
    let holders = holders.filter(|(node, _)| excluded.contains_key(node));
    let holders = holders.map(|(_, site)| site).sorted().join(", ");
    if !holders.is_empty() {
        return Some(format!("the key is still needed at {holders}"));
    }
    has_readable(&federation.catalog, app).then(|| "the values are being encrypted".to_owned())
}

/// Whether an application runs at a node, and no move is under way.
fn stays_at(catalog: &Catalog, app: &AppKey, node: NodeId) -> bool {
    let slot = catalog.assignment_at(app, node).ok().flatten();
    slot.is_some_and(|(slot, _)| {
        let is_active = slot
            .copy_at(node)
            .is_some_and(|it| it.role == CopyRole::Active);
        is_active && slot.copies.len() == 1 && slot.pending.is_none()
    })
}

pub(in crate::api) async fn ask(
    State(shared): State<ApiState>,
    Path((namespace, name)): Path<(String, String)>,
    RawQuery(query): RawQuery,
) -> Result<Json<Removal>, ProblemJson> {
    let (federation, app) = (&shared.parts.federation, AppKey::new(namespace, name));
    let (catalog, group) = (&federation.catalog, federation.catalog.group_of(&app));
    let groups = [GroupId::META, group];
    let read = shared.parts.store.read(&groups, Freshness::Latest);
    read.await.map_err(unread)?;
    let residency = Residency::parse(constraints(catalog, &app, None));
    let allowed = federation.allowed_sites(&residency);
    let mut excluded = federation.allowed_sites(&Residency::default());
    excluded.retain(|node, _| !allowed.contains_key(node));
    if excluded.is_empty() || recovery_key(federation, &app.namespace).is_none() {
        return Ok(Json(Removal::default()));
    }
    let names = excluded.values().cloned().sorted().collect();
    let staying = excluded.extract_if(.., |node, _| stays_at(catalog, &app, *node));
    let remains = staying
        .map(|(_, site)| format!("{site} keeps the Secrets while the application stays there"));
    let mut removal = Removal {
        excluded: names,
        remains: remains.collect(),
        waits_for: left_in_catalog(federation, &app, &excluded),
        ..Removal::default()
    };
    if removal.waits_for.is_some() {
        let is_hopeless = federation.heard(&allowed).is_empty();
        let hopeless = is_hopeless.then(|| format!("no site that meets {residency} answers"));
        removal.problem = hopeless.or_else(|| federation.lacks_holder(&app));
        return Ok(Json(removal));
    }
    // A Secret that was deleted before the constraint is in no record, but may be on disks.
    let since = query.and_then(|query| query.strip_prefix("since=")?.parse().ok());
    let since = match since {
        Some(since) => Revision::from_number(since),
        None => {
            let purge = records::purge_key(group).put(&true, Expect::Any);
            let committed = catalog.propose(group, vec![purge]).await;
            committed.map_err(|error| write_error(&error))?.revision
        }
    };
    removal.since = Some(since.number());
    let answers = shared.parts.agent.purges.ask_all(&app, since).await;
    let of_excluded = answers
        .into_iter()
        .filter(|(site, _)| excluded.values().contains(site));
    for (site, answer) in of_excluded {
        match answer {
            Purge::Purged => {}
            Purge::Pending => removal.waits_for = Some(format!("{site} is purging its disk")),
            Purge::HasCopy => removal.waits_for = Some(format!("{site} still has its copy")),
            Purge::Silent => removal.remains.push(format!(
                "{site} does not answer. It removes its readable Secrets when it is back"
            )),
            Purge::SetAside(paths) => removal.remains.push(format!(
                "{site} keeps earlier catalogs with readable Secrets. Its operator has to delete {}",
                paths.join(", ")
            )),
        }
    }
    Ok(Json(removal))
}

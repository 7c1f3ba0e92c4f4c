//! `/v1/gateways`: the gateways of this site ask for their routes here. Also the checks of
//! all gateways for `krakectl doctor`.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::{Request, State};
use axum::response::{IntoResponse as _, Response};
use futures::future::join_all;
use http::{StatusCode, header};
use krake_node_federation::rpc::client::ask_within;
use krake_node_federation::rpc::{self, Reply};
use krake_node_site::agent::SiteBackend;
use krake_traffic::routes::{PROOF_LABEL, Routes};
use serde_json::json;

use super::json::{Answer, Path, ProblemJson, body_of, unwritten};
use super::{ApiParts, ApiState};

/// The path of one backend's gateway.
pub(super) const OF_BACKEND: &str = "/v1/gateways/{backend}";
/// How long another node or a resolver may take to answer a check.
const CHECK_TIME: Duration = Duration::from_secs(3);

fn backend_of<'a>(parts: &'a ApiParts, name: &str) -> Result<&'a Arc<SiteBackend>, ProblemJson> {
    let found = parts
        .agent
        .backends()
        .iter()
        .find(|backend| backend.name == name);
    found.ok_or_else(|| {
        let text = format!(
            "site {} has no backend `{name}`: see `gateway.backend`",
            parts.federation.site
        );
        ProblemJson::new(StatusCode::NOT_FOUND, "krake::not-found", text)
    })
}

fn refused(why: String) -> ProblemJson {
    ProblemJson::new(StatusCode::CONFLICT, "krake::invalid", why)
}

pub(super) async fn poll(
    State(shared): State<ApiState>,
    axum::Extension(admitted): axum::Extension<std::sync::Arc<super::guard::Admitted>>,
    Path(backend): Path<String>,
    request: Request,
) -> Result<Response, ProblemJson> {
    let is_local = admitted.caller.proof == krake_node_objects::access::Proof::Socket;
    let (backend, poll) = (
        backend_of(&shared.parts, &backend)?,
        body_of(request).await?,
    );
    Ok(
        match shared
            .parts
            .agent
            .gateways
            .poll_gateway(backend, poll, is_local)
            .await
            .map_err(refused)?
        {
            Some(routes) => ([(header::CONTENT_TYPE, "application/json")], routes).into_response(),
            None => StatusCode::NO_CONTENT.into_response(),
        },
    )
}

pub(super) async fn remove(State(shared): State<ApiState>, Path(name): Path<String>) -> Answer {
    let backend = backend_of(&shared.parts, &name)?;
    if backend.gateway.running().is_some() {
        return Err(refused(
            "the gateway is running: stop it, wait five seconds, and repeat this".to_owned(),
        ));
    }
    shared
        .parts
        .agent
        .gateways
        .remove_gateway(backend)
        .await
        .map_err(unwritten)?;
    Ok(Json(json!({"backend": name})))
}

/// Lists all gateways, and what those of this site serve.
pub(super) async fn list(State(shared): State<ApiState>) -> Answer {
    let items = shared.parts.federation.gateways().into_iter().map(|(name, (at, gateway))| {
        json!({"name": name, "site": at.site, "backend": at.backend, "silent": gateway.is_silent, "offers": gateway.announcement})
    });
    let own = shared.parts.agent.backends().iter().filter_map(|backend| {
        let poll = backend.gateway.running()?;
        let routes: Routes = serde_json::from_slice(&backend.gateway.routes()?).ok()?;
        let names: Vec<&String> = routes
            .hosts
            .keys()
            .filter(|_| routes.version == poll.has)
            .collect();
        Some(json!({"backend": backend.name, "linked": poll.linked, "names": names, "sealed": routes.sealed}))
    });
    Ok(Json(
        json!({"items": Vec::from_iter(items), "own": Vec::from_iter(own)}),
    ))
}

/// The problems of all gateways and of their zone, each with what to do.
pub(super) async fn findings(parts: &ApiParts) -> Vec<(String, String)> {
    let (federation, gateways) = (&parts.federation, parts.federation.gateways());
    let unheard = federation.network.unheard();
    let nodes = gateways.values().map(|(at, _)| at.node);
    let others: BTreeSet<_> = nodes
        .filter(|node| *node != federation.own && !unheard.contains_key(node))
        .collect();
    let asked = others.into_iter().map(async |node| {
        match ask_within(
            &federation.network,
            node,
            &rpc::Request::CheckGateways,
            CHECK_TIME,
        )
        .await
        {
            Ok(Reply::Findings(findings)) => findings,
            _ => Vec::new(),
        }
    });
    let zones = federation.traffic.directory().unwrap_or_default().zones();
    let server = gateways
        .iter()
        .find(|(_, (_, one))| !one.is_silent && !one.announcement.dns.is_empty());
    let server = server.map(|(name, (_, gateway))| (&**name, &gateway.announcement.dns[..]));
    let delegations = zones.iter().map(|zone| delegation(zone, server));
    let (theirs, delegations) = tokio::join!(join_all(asked), join_all(delegations));
    let mut findings = [parts.agent.gateways.gateway_findings(), theirs.concat()].concat();
    findings.extend(delegations.into_iter().flatten());
    if zones.len() > 1 {
        let zones = Vec::from_iter(zones).join(", ");
        findings.push((
            format!("the gateways have different zones: {zones}"),
            "give all the same `gateway.zone`; until then, applications have a name in each"
                .to_owned(),
        ));
    }
    findings
}

/// Checks that this machine's resolver gets an answer from a zone's DNS servers.
async fn delegation(zone: &str, server: Option<(&str, &[SocketAddr])>) -> Option<(String, String)> {
    let Some((name, addresses)) = server else {
        return Some((
            format!("no gateway serves DNS for the zone {zone}"),
            "set `gateway.dns` at two or more gateways".to_owned(),
        ));
    };
    // Clients resolve these names themselves (RFC 6761).
    if zone.rsplit('.').next() == Some("localhost") {
        return None;
    }
    let host = format!("{name}.{zone}.");
    let proof = format!("{PROOF_LABEL}{host}");
    let found = tokio::time::timeout(CHECK_TIME, tokio::net::lookup_host((&*proof, 0))).await;
    let found: Vec<IpAddr> = found
        .into_iter()
        .flatten()
        .flatten()
        .map(|at| at.ip())
        .collect();
    let expected = addresses.first()?.ip();
    addresses.iter().all(|at| !found.contains(&at.ip())).then(|| {
        let problem = format!("the zone {zone} is not delegated to the gateways: {proof} does not resolve to {expected}");
        (problem, format!("add to the parent zone, for each gateway with `gateway.dns` at port 53: `{zone}. NS {host}` and `{host} A {expected}`"))
    })
}

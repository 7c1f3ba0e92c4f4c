//! Faults that a testnet injects into a node, through its Unix socket.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::{Request, State};
use http::StatusCode;
use krake_access::identity::Principal;
use krake_consensus::{Expect, Operation};
use krake_model::{AppKey, GroupId, NodeId};
use krake_node_catalog::catalog::{Catalog, PATIENCE, put};
use krake_node_catalog::records::{self, Home, Prefix};
use krake_node_federation::rpc;
use krake_node_federation::rpc::client::ask_within;
use serde::Deserialize;
use serde_json::{Value, json};

use super::json::{Answer, ProblemJson, body_of, unavailable};
use super::{ApiState, Shared};

fn faults_only(shared: &Shared) -> Result<(), ProblemJson> {
    if shared.faults {
        Ok(())
    } else {
        Err(ProblemJson::new(
            StatusCode::FORBIDDEN,
            "krake::no-faults",
            "this node does not accept faults (testnet.fault_injection)",
        ))
    }
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct BlockRequest {
    /// Names of the sites that are cut off. All others are connected again.
    sites: Vec<String>,
}

pub(super) async fn block(State(shared): State<ApiState>, request: Request) -> Answer {
    faults_only(&shared)?;
    let request: BlockRequest = body_of(request).await?;
    let federation = &shared.parts.federation;
    let nodes = federation
        .catalog
        .members()
        .into_iter()
        .filter(|member| request.sites.contains(&member.site.name))
        .map(|member| member.node)
        .collect();
    federation.network.block(&nodes).await;
    *shared.blocked.lock() = nodes;
    Ok(Json(json!({"blocked": request.sites})))
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct MetricRequest {
    name: String,
    value: f64,
}

pub(super) async fn metric(State(shared): State<ApiState>, request: Request) -> Answer {
    faults_only(&shared)?;
    let request: MetricRequest = body_of(request).await?;
    let known = &shared.parts.federation.definitions();
    if !known.contains_key(&request.name) && !shared.parts.reporter.power.names(&request.name) {
        return Err(ProblemJson::new(
            StatusCode::BAD_REQUEST,
            "krake::unknown-metric",
            krake_spec::constraint::unknown_metric(&request.name, known),
        ));
    }
    let answer = json!({"name": request.name, "value": request.value});
    let changed = BTreeMap::from([(request.name, request.value)]);
    let set = shared.parts.reporter.set_metrics(changed);
    set.map_err(|detail| {
        ProblemJson::new(StatusCode::BAD_REQUEST, "krake::invalid-metrics", detail)
    })?;
    Ok(Json(answer))
}

/// What a member with a changed program can do. Tests of sealed namespaces and benchmarks need it.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
enum Misdeed {
    /// Read the records under a prefix, in all groups.
    List(String),
    /// Write or delete records in one command, in the shard of an application or else in `meta`.
    Write(Option<AppKey>, BTreeMap<String, Option<Value>>),
    /// Ask a node for a path of its pods, in the name of any principal.
    Enter(NodeId, Principal, String),
    /// Ask a node what only holders may.
    Ask(NodeId, Value),
    /// Believe that another node has sent this node's report, with this number and carbon intensity.
    Imagine(NodeId, u64, f64),
}

pub(super) async fn misbehave(State(shared): State<ApiState>, request: Request) -> Answer {
    faults_only(&shared)?;
    let (federation, catalog) = (&shared.parts.federation, &shared.parts.federation.catalog);
    let answer = match body_of(request).await? {
        Misdeed::List(prefix) => {
            let groups = Catalog::all_groups(catalog.shards);
            let read = catalog.catch_up(&groups).await;
            read.map_err(unavailable)?;
            let all = groups.into_iter().flat_map(|group| {
                catalog.read_all(&Prefix::<Value>::new(Some(Home::Group(group)), &prefix))
            });
            Value::from_iter(all.map(|(key, value, _)| (key, value)))
        }
        Misdeed::Write(app, all) => {
            let all = all.into_iter().map(|(key, value)| match value {
                Some(value) => put(key, records::write(&value), Expect::Any),
                None => Operation::Delete {
                    key,
                    expect: Expect::Any,
                },
            });
            let group = app.map_or(GroupId::META, |app| catalog.group_of(&app));
            let written = catalog.propose(group, all.collect());
            written.await.map_err(unavailable)?;
            Value::Null
        }
        Misdeed::Imagine(node, sequence, carbon) => {
            let network = &federation.network;
            let own = network.view().borrow().get(&federation.own).cloned();
            if let Some(mut seen) = own {
                let report = std::sync::Arc::make_mut(&mut seen.report);
                (report.node, report.boot, report.sequence) = (node, 1, sequence);
                report.metrics.insert("carbon".to_owned(), carbon);
                seen.arrived = std::time::Instant::now();
                network.imagine(seen);
            }
            Value::Null
        }
        Misdeed::Enter(node, principal, path) => {
            let sites = &shared.parts.dependents.sites;
            json!(sites.read::<Value>(node, Some(&principal), &path).await)
        }
        Misdeed::Ask(node, question) => {
            let request = rpc::Request::Sealed(question.to_string().into_bytes());
            let reply = ask_within(&federation.network, node, &request, PATIENCE).await;
            format!("{reply:?}").into()
        }
    };
    Ok(Json(answer))
}

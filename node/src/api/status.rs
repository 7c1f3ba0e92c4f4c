//! Whether this node is alive and ready, and how it sees the federation.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use http::StatusCode;
use krake_answers::status::FederationStatus;
use krake_kube_api::ApiError;
use krake_model::GroupId;
use krake_node_catalog::catalog::Catalog;
use krake_node_catalog::clock::now;
use krake_node_catalog::{level, operators};
use krake_node_federation::federation::Federation;
use krake_node_federation::membership::upgrade::{self, Unfinished};
use krake_owner::world::World as _;
use serde_json::{Value, json};

use super::ApiState;
use super::json::{Answer, ProblemJson, unavailable};
use super::live_status::{second_before, shown_state};

pub(super) async fn livez(State(shared): State<ApiState>) -> Response {
    match shared.parts.host.failure() {
        None => "ok\n".into_response(),
        Some(failure) => {
            (StatusCode::INTERNAL_SERVER_ERROR, format!("{failure}\n")).into_response()
        }
    }
}

/// Ready means that this node knows a leader of every group, and can read the meta group.
pub(super) async fn readyz(State(shared): State<ApiState>) -> Response {
    let federation = &shared.parts.federation;
    if federation.catalog.is_read_only() {
        let text = "the disk is full or does not answer, or no more files can be opened: this node is read-only until that is over\n";
        return (StatusCode::SERVICE_UNAVAILABLE, text).into_response();
    }
    let expected = usize::from(federation.genesis.shard_count) + 1;
    let with_leader = federation
        .catalog
        .status()
        .borrow()
        .values()
        .filter(|group| group.leader.is_some())
        .count();
    if with_leader < expected {
        let text = format!("{with_leader} of {expected} groups have a leader\n");
        return (StatusCode::SERVICE_UNAVAILABLE, text).into_response();
    }
    let barrier = federation
        .catalog
        .catch_up_within(&[GroupId::META], Duration::from_secs(2));
    match barrier.await {
        Ok(()) => "ok\n".into_response(),
        Err(error) => (StatusCode::SERVICE_UNAVAILABLE, format!("{error}\n")).into_response(),
    }
}

pub(super) async fn show(State(shared): State<ApiState>) -> Answer {
    of(
        &shared.parts.federation,
        shared.parts.defaults.ready_timeout,
    )
}

/// That answer as clients read it.
pub(super) fn typed(federation: &Federation, ready_timeout: Duration) -> Option<FederationStatus> {
    serde_json::from_value(of(federation, ready_timeout).ok()?.0).ok()
}

/// The processes that run or wait for each core of this machine: the mean of the last minute, which
/// lags, and of this moment. A container's share of the cores does not count, because the load is
/// that of the whole machine.
fn load_per_core() -> Option<f64> {
    let text = std::fs::read_to_string("/proc/loadavg").ok()?;
    let mut numbers = text.split([' ', '/']).map(str::parse::<f64>);
    let (minute, moment) = (numbers.next()?.ok()?, numbers.nth(2)?.ok()?);
    let lines = std::fs::read_to_string("/proc/stat").ok()?;
    // The first of these lines has the sum of all cores.
    let cores = (lines.lines().filter(|line| line.starts_with("cpu")).skip(1)).count();
    (cores > 0).then(|| (f64::midpoint(minute, moment) / cores as f64 * 10.0).round() / 10.0)
}

fn of(federation: &Federation, ready_timeout: Duration) -> Answer {
    let members = federation.catalog.members();
    let names: BTreeMap<u64, String> = members
        .iter()
        .map(|member| (member.replica, member.site.name.clone()))
        .collect();
    let name = |replica: &u64| {
        names
            .get(replica)
            .cloned()
            .unwrap_or_else(|| replica.to_string())
    };
    let known = federation.catalog.status().borrow().clone();
    let groups = Catalog::all_groups(federation.catalog.shards).into_iter();
    let groups: Vec<Value> = groups
        .map(|id| {
            let (entries, bytes) = federation.catalog.size(id);
            // A group without a working replica here is shown without a leader.
            let group = known.get(&id);
            let voters = group.iter().flat_map(|group| &group.voters);
            let learners = group.iter().flat_map(|group| &group.learners);
            let mut shown = json!({
                "group": id.to_string(),
                "leader": group.and_then(|group| group.leader.as_ref()).map(name),
                "term": group.map_or(0, |group| group.term),
                "voters": voters.map(name).collect::<Vec<_>>(),
                "learners": learners.map(name).collect::<Vec<_>>(),
                "changesVoters": group.is_some_and(|group| group.is_joint),
                "entries": entries,
                "bytes": bytes,
            });
            if group.is_some_and(|group| group.leader.is_none() && !group.failed) {
                let time = federation.catalog.leaderless_for(id).unwrap_or_default();
                shown["leaderlessSeconds"] = time.as_secs().into();
            }
            shown
        })
        .collect();
    let (moment, read_only) = (federation.moment(), federation.read_only());
    let unheard = federation.network.unheard();
    let sites: Vec<Value> = members
        .iter()
        .map(|member| {
            let liveness = moment.liveness(&member.node, federation.lost_after);
            let is_read_only = read_only.contains(&member.node);
            let state = shown_state(federation, &member.node, liveness, is_read_only);
            let mut site = json!({"name": member.site.name, "node": member.node, "state": state, "addresses": member.addresses});
            if let Some(silence) = unheard.get(&member.node) {
                site["silentSince"] = json!(second_before(now(), *silence));
            }
            let silent = (moment.sites().iter())
                .filter(|one| one.target.node == member.node && one.is_silent());
            if let backends @ [_, ..] = &Vec::from_iter(silent.map(|one| &one.target.backend))[..] {
                site["silentBackends"] = json!(backends);
            }
            site
        })
        .collect();
    let id = federation.genesis.federation_id().map_err(unavailable)?;
    Ok(Json(json!({
        "federation": {"name": federation.genesis.name, "id": id, "shards": federation.genesis.shard_count},
        "level": level::of(&federation.catalog),
        "newestLevel": level::NEWEST,
        "pause": *federation.pause.lock(),
        "operatorsLimited": operators::are_limited(&federation.catalog),
        "trustedOperator": operators::trusted_site(&federation.catalog),
        "servedBy": &*federation.site,
        "isolated": moment.isolated(),
        "catalogAgeSeconds": federation.catalog.age().map(|age| age.as_secs_f64()),
        "now": now(),
        "loadPerCore": load_per_core(),
        "readyTimeoutSeconds": ready_timeout.as_secs(),
        "sites": sites,
        "groups": groups,
    })))
}

pub(super) const FINISH: &str = "/v1/upgrade/finish";

/// Refuses changes while the level is too low, except those that help to raise it.
pub(super) async fn refuse_while_paused(
    State(shared): State<ApiState>,
    request: axum::extract::Request,
    next: axum::middleware::Next,
) -> axum::response::Response {
    let (method, path) = (request.method(), request.uri().path());
    let is_allowed = method.is_safe()
        || method == "DELETE" && path.starts_with("/apis/krake.dev/v1/sites/")
        || [FINISH, "/v1/consensus/", "/v1/session/", "/v1/testnet/"]
            .iter()
            .any(|start| path.starts_with(start));
    let pause = shared.parts.federation.pause.lock().clone();
    match pause.filter(|_| !is_allowed) {
        // The wait may take hours, so clients get no time for a retry.
        Some(why) => super::json::refuse(path, ApiError::new(503, "ServiceUnavailable", why)),
        None => next.run(request).await,
    }
}

pub(super) async fn finish_upgrade(State(shared): State<ApiState>) -> Answer {
    match upgrade::finish(&shared.parts.federation).await {
        Ok(before) => Ok(Json(json!({"level": level::NEWEST, "before": before}))),
        Err(Unfinished::Refused(why)) => {
            Err(ProblemJson::new(StatusCode::CONFLICT, "krake::level", why))
        }
        Err(Unfinished::Unavailable(why)) => Err(unavailable(why)),
    }
}

//! `/v1/traffic`: the traffic of an application in the last minutes, at the gateways of all sites.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use axum::Json;
use axum::extract::{RawQuery, State};
use futures::future::join_all;
use http::StatusCode;
use krake_answers::traffic::{Traffic, TrafficError};
use krake_kube_api::service::query::freshness;
use krake_model::AppKey;
use krake_node_catalog::records;
use krake_node_federation::rpc::client::ask_within;
use krake_node_federation::rpc::{Reply, Request};
use krake_node_site::agent::gateways::usage::Counted;
use krake_traffic::usage::RECENT_MINUTES;

use super::json::{Path, ProblemJson, unread};
use super::{ApiParts, ApiState};

/// How long another node may take. It answers from memory, and `krakectl describe` waits for it.
const ANSWER_TIME: Duration = Duration::from_secs(1);

pub(super) async fn show(
    State(shared): State<ApiState>,
    Path((namespace, name)): Path<(String, String)>,
    RawQuery(query): RawQuery,
) -> Result<Json<Traffic>, ProblemJson> {
    let (parts, app) = (&shared.parts, AppKey::new(namespace, name));
    let catalog = &parts.federation.catalog;
    let group = catalog.group_of(&app);
    parts
        .store
        .read(&[group], freshness(query.as_deref())?)
        .await
        .map_err(unread)?;
    if catalog.read(&records::app_key(&app)).is_none() {
        let detail = format!("there is no application {app}");
        return Err(ProblemJson::new(
            StatusCode::NOT_FOUND,
            "krake::not-found",
            detail,
        ));
    }
    Ok(Json(gather(parts, &app).await))
}

/// Asks all nodes at once that have a gateway and are not known to be silent.
async fn gather(parts: &ApiParts, app: &AppKey) -> Traffic {
    let federation = &parts.federation;
    let (gateways, unheard) = (federation.gateways(), federation.network.unheard());
    let others: BTreeSet<_> = gateways
        .values()
        .filter(|(_, gateway)| !gateway.is_silent)
        .map(|(at, _)| at.node)
        .filter(|node| *node != federation.own && !unheard.contains_key(node))
        .collect();
    let request = Request::AskTraffic(app.clone());
    let mut asked = Vec::new();
    for node in others {
        asked.push(ask_within(&federation.network, node, &request, ANSWER_TIME));
    }
    let replies = join_all(asked).await;
    let mut counted = parts.agent.gateways.traffic_of(app);
    for reply in replies {
        if let Ok(Reply::Traffic(json)) = reply {
            let theirs = serde_json::from_slice::<BTreeMap<String, Counted>>(&json);
            counted.extend(theirs.unwrap_or_default());
        }
    }
    sum(gateways.into_keys(), counted)
}

fn sum(gateways: impl Iterator<Item = String>, mut counted: BTreeMap<String, Counted>) -> Traffic {
    let mut sum = Traffic {
        minutes: RECENT_MINUTES,
        ..Traffic::default()
    };
    for gateway in gateways {
        let Some(Counted { recent, last_error }) = counted.remove(&gateway) else {
            sum.unanswered.push(gateway);
            continue;
        };
        let Some(recent) = recent else {
            sum.uncounted.push(gateway);
            continue;
        };
        sum.gateways += 1;
        sum.requests = sum.requests.saturating_add(recent.requests);
        sum.connections = sum.connections.saturating_add(recent.connections);
        sum.errors = sum.errors.saturating_add(recent.errors);
        sum.server_errors = sum.server_errors.saturating_add(recent.server_errors);
        let newest = sum.last_error.as_ref().map(|error| error.at);
        if let Some(error) = last_error.filter(|error| Some(error.at) > newest) {
            sum.last_error = Some(TrafficError {
                at: error.at,
                cause: error.cause,
                message: error.message,
                gateway,
            });
        }
    }
    sum
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_sums_have_the_newest_error_and_name_the_gateways_that_they_lack() {
        let one = |second: u8| {
            let at = format!("1970-01-01T00:00:0{second}Z");
            json!({"recent": {"requests": 4, "connections": 3, "errors": 2, "serverErrors": 1},
                "lastError": {"at": at, "cause": "c", "message": "m"}})
        };
        let counted = json!({"a": one(1), "b": one(3), "c": one(2), "full": {}, "gone": one(9)});
        let gateways = ["a", "b", "c", "full", "silent"].map(str::to_owned);
        let traffic = sum(
            gateways.into_iter(),
            serde_json::from_value(counted).unwrap(),
        );
        let error =
            json!({"at": "1970-01-01T00:00:03.000Z", "cause": "c", "message": "m", "gateway": "b"});
        let expected = json!({"minutes": 5, "gateways": 3, "requests": 12, "connections": 9,
            "errors": 6, "serverErrors": 3, "lastError": error, "unanswered": ["silent"],
            "uncounted": ["full"]});
        assert_eq!(json!(traffic), expected);
    }
}

//! Asks the sites how they keep namespaces apart: for `/v1/closing/SITE`, and for `doctor`.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use futures::future::join_all;
use http::StatusCode;
use krake_model::NodeId;
use krake_node_federation::rpc::client::ask_within;
use krake_node_federation::rpc::{Reply, Request};

use super::json::{Answer, Path, ProblemJson, unavailable};
use super::{ApiParts, ApiState};

pub(super) const PATH: &str = "/v1/closing/{site}";
/// How long a site may take. It may have to start the pods of a trial.
const ANSWER_TIME: Duration = Duration::from_secs(25);

async fn ask(parts: &ApiParts, node: NodeId, request: &Request) -> Result<Reply, String> {
    if node == parts.federation.own {
        let own = tokio::time::timeout(ANSWER_TIME, parts.agent.tenancies.answer(request));
        return own.await.map_err(|error| error.to_string());
    }
    let asked = ask_within(&parts.federation.network, node, request, ANSWER_TIME);
    asked.await.map_err(|error| error.to_string())
}

/// What would change if a site closed all namespaces.
pub(super) async fn closing(State(shared): State<ApiState>, Path(site): Path<String>) -> Answer {
    let mut members = shared.parts.federation.catalog.members().into_iter();
    let Some(member) = members.find(|member| member.site.name == site) else {
        let text = format!("there is no site {site}: `krakectl get sites` lists them");
        return Err(ProblemJson::new(
            StatusCode::NOT_FOUND,
            "krake::not-found",
            text,
        ));
    };
    let why = match ask(&shared.parts, member.node, &Request::AskClosing).await {
        Ok(Reply::Closing(json)) => {
            return serde_json::from_slice(&json).map(Json).map_err(unavailable);
        }
        Ok(Reply::Error { message }) | Err(message) => message,
        Ok(_) => "it has given another answer".to_owned(),
    };
    Err(unavailable(format!(
        "{site} cannot say what closing would affect: {why}"
    )))
}

/// The problems of all sites with their help, and notes on the NetworkPolicies of their clusters.
pub(super) async fn check(parts: &ApiParts) -> (Vec<(String, String)>, Vec<String>) {
    let federation = &parts.federation;
    let (unheard, mut members) = (federation.network.unheard(), federation.catalog.members());
    members.retain(|member| !unheard.contains_key(&member.node));
    let asked = (members.iter()).map(|member| ask(parts, member.node, &Request::CheckTenancy));
    let (mut problems, mut places) = (Vec::new(), BTreeMap::<_, Vec<_>>::new());
    for reply in join_all(Vec::from_iter(asked)).await {
        if let Ok(Reply::Tenancy(found, known)) = reply {
            problems.extend(found);
            for (place, outcome) in known {
                places.entry(outcome).or_default().push(place);
            }
        }
    }
    let notes = places.into_iter().map(|(outcome, mut places)| {
        places.sort();
        format!("NetworkPolicies at {}: {outcome}", places.join(", "))
    });
    (problems, notes.collect())
}

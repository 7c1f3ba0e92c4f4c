//! Requests for Secrets and Applications, whose values the catalog may have encrypted.

pub(super) mod removal;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use axum::body::{Body, Bytes};
use axum::extract::Request;
use axum::response::Response;
use futures::{StreamExt as _, stream};
use http::header;
use krake_kube_api::selector::LabelSelector;
use krake_kube_api::service::asked::{Asked, Hide};
use krake_kube_api::service::with_warnings;
use krake_kube_api::{ApiError, Cause};
use krake_node_catalog::catalog::Catalog;
use krake_node_catalog::kinds::GROUP;
use krake_node_catalog::records;
use krake_node_objects::secrets::constraints;
use krake_node_objects::secrets::store::SecretStore;
use krake_seal::keys::PREFIX;
use krake_spec::residency::Residency;
use serde_json::{Value, json};

use super::Shared;
use super::guard::Admitted;

const PARTIAL: &str = "some secret values are shown encrypted, because no site with their key answers: `krakectl doctor` names them";

/// The Secrets without whose values a request fails. Tables and lists over all namespaces need
/// none.
fn needed(asked: &Asked, request: &Request) -> Option<LabelSelector> {
    let accept = request.headers().get(header::ACCEPT);
    let first = accept.and_then(|it| it.to_str().ok()?.split(',').next());
    let query = request.uri().query().unwrap_or_default();
    let is_whole =
        !first.is_some_and(|it| it.contains(";as=")) || query.contains("includeObject=Object");
    if asked.resource != "secrets" || asked.namespace.is_none() || !is_whole {
        return None;
    }
    let query: Vec<(String, String)> = serde_urlencoded::from_str(query).unwrap_or_default();
    let labels = query.into_iter().find(|(key, _)| key == "labelSelector");
    let labels = labels
        .filter(|_| asked.name.is_none())
        .unwrap_or_default()
        .1;
    LabelSelector::parse(&labels).ok()
}

/// Decrypts the object of an event. A watch sends each event in one piece.
async fn opened(store: &SecretStore, line: Bytes) -> Result<Bytes, ApiError> {
    let is_encrypted = str::from_utf8(&line).is_ok_and(|text| text.contains(PREFIX));
    let event = is_encrypted.then(|| serde_json::from_slice::<Value>(&line).ok());
    let Some(mut event) = event.flatten() else {
        return Ok(line);
    };
    let is_gone = event["type"] == "DELETED";
    let result = store.open(std::slice::from_mut(&mut event["object"])).await;
    match (result, event["object"].is_null()) {
        (Err(error), _) if !is_gone => Err(error),
        (_, true) => Ok(Bytes::new()),
        (_, false) => Ok(format!("{event}\n").into()),
    }
}

/// A watch with decrypted events. It ends with an error event if it needs values that it cannot
/// get.
fn watched(store: Arc<SecretStore>, events: Body) -> Body {
    let next = |state: Option<(Arc<SecretStore>, axum::body::BodyDataStream)>| async move {
        let (store, mut events) = state?;
        Some(match opened(&store, events.next().await?.ok()?).await {
            Ok(line) => (line, Some((store, events))),
            Err(error) => {
                let event = json!({"type": "ERROR", "object": error.to_status()});
                (format!("{event}\n").into(), None)
            }
        })
    };
    let lines = stream::unfold(Some((store, events.into_data_stream())), next);
    Body::from_stream(lines.map(Ok::<Bytes, std::convert::Infallible>))
}

/// Whether an application of a namespace has a constraint on `country` or `operator`.
pub(super) fn has_residency(catalog: &Catalog, namespace: &str) -> bool {
    let all = catalog.entries(&records::objects("applications", namespace));
    let mut apps = all.iter().filter_map(|(key, _)| records::app_of_key(key));
    apps.any(|app| !app.is_job() && !Residency::parse(constraints(catalog, &app, None)).is_empty())
}

impl Shared {
    /// The store of a request for Secrets or Applications. A deletion needs no values.
    fn secret_store(&self, asked: &Asked, request: &Request) -> Option<SecretStore> {
        let is_meant = matches!(
            (&*asked.group, &*asked.resource),
            ("", "secrets") | (GROUP, "applications")
        );
        (is_meant && !asked.verb.starts_with("delete")).then(|| SecretStore {
            inner: Arc::clone(&self.parts.store),
            federation: self.parts.federation.clone(),
            decrypts: request.extensions().get::<Hide>().is_none(),
            needed: needed(asked, request),
            is_partial: AtomicBool::new(false),
        })
    }

    /// Answers a request for objects outside a sealed namespace.
    pub(super) async fn handle_secrets(&self, admitted: &Admitted, request: Request) -> Response {
        let asked = admitted.asked.as_ref();
        let Some(store) = asked.and_then(|asked| self.secret_store(asked, &request)) else {
            return self.parts.service.handle(request).await;
        };
        let store = Arc::new(store);
        let mut response = self.service_of(store.clone()).handle(request).await;
        if !response.status().is_success() {
            return response;
        }
        if store.is_partial.load(Ordering::Relaxed) {
            response = with_warnings(response, &[Cause::new("", PARTIAL)]);
        }
        match admitted.wanted.verb == "watch" && store.decrypts {
            true => response.map(|events| watched(store, events)),
            false => response,
        }
    }
}

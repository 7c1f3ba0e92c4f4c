//! Passes logs, shells and forwarded ports on to the site of their pod.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use futures::StreamExt as _;
use http::Method;
use hyper::upgrade::OnUpgrade;
use krake_access::audit::Record;
use krake_kube_api::ApiError;
use krake_kube_api::serve::Stopping;
use krake_node_objects::store::write_error;
use krake_node_site::dependents::Origin;
use krake_node_site::pods::{SHELLS, negotiating, relay, right_to};
use parking_lot::Mutex;

use super::dependents::{Call, parameters};

/// The most logs, shells and forwarded connections of one user at one node.
const STREAMS_MAX: usize = 64;

/// The open streams, by user. Each has a reference.
#[derive(Default)]
pub(super) struct Streams(Mutex<BTreeMap<String, Arc<()>>>);

impl Streams {
    fn open(&self, user: &str) -> Result<Arc<()>, ApiError> {
        let mut streams = self.0.lock();
        streams.retain(|_, open| Arc::strong_count(open) > 1);
        let open = streams.entry(user.to_owned()).or_default();
        if Arc::strong_count(open) > STREAMS_MAX {
            let text =
                format!("a user has at most {STREAMS_MAX} logs, shells and ports open at a node");
            return Err(ApiError::new(429, "TooManyRequests", text));
        }
        Ok(Arc::clone(open))
    }
}

/// Sends a request for a part of a pod to its site.
async fn pass(
    call: Call<'_>,
    origin: &Origin,
    request: &http::request::Parts,
) -> Result<Response, ApiError> {
    let Origin {
        node,
        site,
        backend,
        name,
    } = origin;
    let (namespace, part) = (&call.admitted.wanted.namespace, &call.asked.subresource);
    let query = request.uri.query().unwrap_or_default();
    let mut passed = Request::builder()
        .method(&request.method)
        .uri(format!("/pods/{backend}/{namespace}/{name}/{part}?{query}"));
    if let Some(headers) = passed.headers_mut() {
        headers.extend(negotiating(&request.headers));
    }
    let user = Some(&call.admitted.caller.principal);
    let answer = call
        .shared
        .parts
        .dependents
        .sites
        .ask(*node, user, passed)
        .await;
    answer.map_err(|why| ApiError::unavailable(format!("{site} cannot be reached: {why}")))
}

/// Answers a request for a log, a shell or a port.
pub(super) async fn enter(call: Call<'_>, request: Request) -> Result<Response, ApiError> {
    let (shared, admitted) = (call.shared, call.admitted);
    let (part, wanted) = (call.asked.subresource.as_str(), &admitted.wanted);
    let is_shell = SHELLS.contains(&part);
    let is_possible =
        request.method() == Method::GET || is_shell && request.method() == Method::POST;
    if part == "events" || right_to(part).is_none() || !is_possible {
        let text = "pods have log, exec, attach, portforward and ephemeralcontainers here";
        return Err(ApiError::method_not_allowed(text));
    }
    let place = shared.streams.open(admitted.caller.share())?;
    call.refresh().await;
    let pod = call.mirror.find(&wanted.namespace, &wanted.name).await.ok();
    let origin = pod.and_then(|pod| Origin::of(&pod));
    let origin = origin.ok_or_else(|| ApiError::not_found("", "pods", &wanted.name))?;
    if is_shell {
        let words = parameters(&request).into_iter();
        let words = words.filter(|(key, _)| key == "command" || key == "ports");
        // Every member reads the audit trail, and a command may have a password.
        let is_private = admitted.caller.holding().is_some()
            || super::secrets::has_residency(&shared.parts.federation.catalog, &wanted.namespace);
        let words = words.filter(|_| !is_private);
        let words: Vec<String> = words.map(|(_, word)| word).collect();
        let record = Record {
            detail: format!("at {}: {}", origin.site, words.join(" ")),
            ..admitted.audit.clone()
        };
        let recorded = shared.parts.trail.commit(record).await;
        recorded.map_err(|error| write_error(&error))?;
    }
    let (mut request, _) = request.into_parts();
    let answer = pass(call, &origin, &request).await?;
    let Stopping(stopping) = request.extensions.remove().unwrap_or_default();
    let refused = Arc::clone(&admitted.caller).until_refused(wanted.clone());
    let end = async move {
        stopping.run_until_cancelled(refused).await;
        drop(place);
    };
    if is_shell || answer.status() == http::StatusCode::SWITCHING_PROTOCOLS {
        return Ok(relay(request.extensions.remove::<OnUpgrade>(), answer, end));
    }
    Ok(answer.map(|body| Body::from_stream(body.into_data_stream().take_until(end))))
}

//! `v1/pods`: lists and watches from the mirror, and logs, shells, ports and deletions at the site.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Json;
use axum::body::Body;
use axum::extract::Request;
use axum::response::{IntoResponse as _, Response};
use futures::StreamExt as _;
use http::{HeaderValue, Method, header};
use hyper::upgrade::OnUpgrade;
use krake_access::audit::Record;
use krake_kube_api::serve::Stopping;
use krake_kube_api::service::asked::Asked;
use krake_kube_api::service::body::delete_options_of;
use krake_kube_api::{
    AdmitAll, ApiError, FieldValidation, MemoryStore, Registry, Service, Store, Waiting,
};
use krake_model::{AppKey, plain};
use parking_lot::Mutex;
use serde_json::Value;
use tokio_util::task::AbortOnDropHandle;

use super::Shared;
use super::guard::Admitted;
use super::limits::hold;
use crate::pods::{Origin, Pods};
use crate::site::pods::{
    Deletion, PRINCIPAL, SHELLS, negotiating, relay, require_controller, right_to, shown_names,
};
use crate::store::write_error;
use crate::{formats, kinds, records};

/// The shortest time between two looks at the sites for a watch.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);
/// The longest time for which a watch believes the sites that no pod has changed.
const BELIEVED_TIME: Duration = Duration::from_secs(30);
/// How long a request waits for the newest state of the pods in the catalog.
const FRESH_TIME: Duration = Duration::from_secs(1);
/// The pause after a look is at least this many times as long as the look took.
const DUTY: u32 = 5;
/// The most logs, shells and forwarded connections of one user at one node.
const STREAMS_MAX: usize = 64;
/// The largest size of a pod that a site has deleted, in bytes.
const POD_BYTES_MAX: usize = 3 * 1024 * 1024;
/// How long a site may take to delete a pod. It makes a few calls to its cluster.
const DELETE_TIME: Duration = Duration::from_secs(30);
/// The largest size of the events of a pod, in bytes.
const EVENTS_BYTES_MAX: usize = 1024 * 1024;

/// What the API keeps for pods.
pub(super) struct PodApi {
    pods: Arc<Pods>,
    service: Arc<Service>,
    /// By user. Each stream has a reference.
    streams: Mutex<BTreeMap<String, Arc<()>>>,
}

fn service(registry: &Arc<Registry>, store: Arc<dyn Store>) -> Arc<Service> {
    Arc::new(Service {
        registry: Arc::clone(registry),
        store,
        admission: Arc::new(AdmitAll),
        version: Value::Null,
        field_validation: FieldValidation::Strict,
        waiting: Waiting::default(),
    })
}

fn parameters(request: &Request) -> Vec<(String, String)> {
    serde_urlencoded::from_str(request.uri().query().unwrap_or_default()).unwrap_or_default()
}

impl PodApi {
    pub(super) fn new(pods: Arc<Pods>, registry: &Arc<Registry>) -> Self {
        Self {
            service: service(registry, Arc::clone(&pods.store) as _),
            pods,
            streams: Mutex::default(),
        }
    }

    /// Finds a pod by the name that is shown, or by one with its site.
    async fn find(&self, namespace: &str, name: &str) -> Result<(Origin, Arc<Value>), ApiError> {
        self.pods.refresh(Some(namespace), Instant::now()).await?;
        let (pods, _) = self.pods.mirrored(Some(namespace)).await?;
        let pods = pods
            .into_iter()
            .filter_map(|pod| Some((Origin::of(&pod)?, pod)));
        let (mut shown, mut others): (Vec<_>, Vec<_>) =
            pods.partition(|(_, pod)| pod["metadata"]["name"] == name);
        // A pod loses the site in its name when its namesake is deleted.
        others.retain(|(origin, _)| {
            let [_, longer @ ..] = shown_names(&origin.name, &origin.site, &origin.backend);
            longer.iter().any(|one| one == name)
        });
        let found = shown.pop().or(others.pop().filter(|_| others.is_empty()));
        found.ok_or_else(|| ApiError::not_found("", "pods", name))
    }

    /// Sends a request for a part of a pod, or without one for the pod itself, to its site.
    async fn pass(
        &self,
        admitted: &Admitted,
        (origin, part): (&Origin, &str),
        request: &http::request::Parts,
    ) -> Result<Response, ApiError> {
        let Origin {
            node,
            site,
            backend,
            name,
        } = origin;
        let (namespace, query) = (
            &admitted.wanted.namespace,
            request.uri.query().unwrap_or_default(),
        );
        let principal = serde_json::json!(admitted.caller.principal).to_string();
        let path = format!("/pods/{backend}/{namespace}/{name}/{part}");
        let mut passed = Request::builder()
            .method(&request.method)
            .uri(format!("{}?{query}", path.trim_end_matches('/')))
            .header(PRINCIPAL, hex::encode(principal))
            .body(Body::empty())
            .map_err(|error| ApiError::bad_request(error.to_string()))?;
        passed.headers_mut().extend(negotiating(&request.headers));
        let answer = self.pods.ask(*node, passed).await;
        answer.map_err(|why| ApiError::unavailable(format!("{site} cannot be reached: {why}")))
    }

    fn stream_of(&self, user: &str) -> Result<Arc<()>, ApiError> {
        let mut streams = self.streams.lock();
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

/// Whether a request names a pod that a user has created. A request within one namespace then also
/// sees all pods that were created before it.
async fn is_stored(shared: &Shared, admitted: &Admitted) -> bool {
    let (catalog, wanted) = (&shared.parts.federation.catalog, &admitted.wanted);
    let group = catalog.group_of(&plain::app_of(&wanted.namespace));
    if !wanted.namespace.is_empty() {
        // Without a majority, the pods of sites are still shown.
        let _ = catalog.host.read_barrier(&[group], FRESH_TIME).await;
    }
    let key = records::object_key("pods", &wanted.namespace, &wanted.name);
    catalog.host.get(group, &key).is_some()
}

/// Answers a request for pods.
pub(super) async fn answer(
    shared: &Shared,
    admitted: &Admitted,
    asked: &Asked,
    mut request: Request,
) -> Result<Response, ApiError> {
    let (api, namespace) = (&shared.pods, asked.namespace.as_deref());
    if asked.subresource == "status" {
        // The answer is the whole pod.
        let pod = request
            .uri()
            .path()
            .trim_end_matches('/')
            .trim_end_matches("/status");
        *request.uri_mut() = pod.parse().unwrap_or_default();
    } else if !asked.subresource.is_empty() {
        return enter(shared, admitted, asked, request).await;
    }
    let is_stored = is_stored(shared, admitted).await;
    if request.method() != Method::GET {
        let (namespace, name) = (&admitted.wanted.namespace, &admitted.wanted.name);
        if !is_stored
            && asked.verb != "create"
            && !name.is_empty()
            && let Ok((origin, pod)) = api.find(namespace, name).await
        {
            if asked.verb == "delete" {
                return delete(shared, admitted, &origin, &pod, request).await;
            }
            return Err(ApiError::method_not_allowed(format!(
                "pod `{name}` belongs to a controller at its site, or to an Application: change that. `kubectl delete pod` makes a controller replace its pod"
            )));
        }
        return Ok(shared.parts.service.handle(request).await);
    }
    let accepted = request.headers().get(header::ACCEPT);
    let is_table =
        accepted.is_some_and(|all| all.to_str().is_ok_and(|all| all.contains("as=Table")));
    if is_stored && asked.verb == "get" && !is_table {
        // A client may write this object back, so it needs the catalog's spec and revision.
        return Ok(shared.parts.service.handle(request).await);
    }
    let warnings = api.pods.refresh(namespace, Instant::now()).await?;
    let (_, newest) = api.pods.mirrored(Some("")).await?;
    let mut from = parameters(&request)
        .into_iter()
        .filter(|(key, _)| key == "resourceVersion");
    if from.any(|(_, revision)| {
        revision
            .parse()
            .is_ok_and(|revision: u64| revision > newest)
    }) {
        return Err(ApiError::gone(
            "this resourceVersion of pods is from another node: list again",
        ));
    }
    let mut response = api.service.handle(request).await;
    for warning in warnings {
        let warning = HeaderValue::from_str(&format!("299 - {warning:?}"));
        response
            .headers_mut()
            .extend(warning.ok().map(|text| (header::WARNING, text)));
    }
    if asked.verb != "watch" {
        return Ok(response);
    }
    let (pods, namespace) = (Arc::clone(&api.pods), asked.namespace.clone());
    let looking = AbortOnDropHandle::new(tokio::spawn(async move {
        let (mut pause, mut seen) = (WATCH_INTERVAL, None);
        let mut last: Option<(Value, Instant)> = None;
        loop {
            let slept = Instant::now();
            tokio::time::sleep(pause).await;
            let version = pods.version(namespace.as_deref()).await;
            if last.as_ref().is_some_and(|(last, at)| {
                version.as_ref() == Some(last) && at.elapsed() < BELIEVED_TIME
            }) {
                continue;
            }
            // Watches share a look. One from before the version does not settle it.
            let begun = Instant::now();
            let is_repeated = version.is_some() && version == seen;
            let since = if is_repeated { begun } else { slept };
            // The watch gets the changes from the mirror.
            let warnings = pods.refresh(namespace.as_deref(), since).await;
            let is_whole = warnings.is_ok_and(|warnings| warnings.is_empty());
            last = version
                .clone()
                .zip((is_repeated && is_whole).then_some(begun));
            seen = version;
            pause = WATCH_INTERVAL.max(begun.elapsed() * DUTY);
        }
    }));
    Ok(response.map(|body| hold(body, looking)))
}

/// What a client's `DeleteOptions` mean for a mirrored pod.
fn deletion_of(options: &Value, pod: &Value) -> Result<Deletion, ApiError> {
    let text = |field: &str| pod["metadata"][field].as_str().unwrap_or_default();
    for field in ["uid", "resourceVersion"] {
        let wanted = options["preconditions"][field].as_str();
        if wanted.is_some_and(|wanted| wanted != text(field)) {
            let message = format!("Precondition failed: {field} is {}", text(field));
            return Err(ApiError::conflict(message).about("", "Pod", text("name")));
        }
    }
    // As in Kubernetes, a negative time means one second.
    let seconds = |given: i64| u32::try_from(given.min(u32::MAX.into())).unwrap_or(1);
    Ok(Deletion {
        uid: text("uid").to_owned(),
        grace_seconds: options["gracePeriodSeconds"].as_i64().map(seconds),
        dry_run: options["dryRun"].get(0).is_some(),
    })
}

/// Deletes the pod of a controller at its site.
async fn delete(
    shared: &Shared,
    admitted: &Admitted,
    origin: &Origin,
    pod: &Value,
    request: Request,
) -> Result<Response, ApiError> {
    let (deletion, site) = (
        deletion_of(&delete_options_of(request).await?, pod)?,
        &origin.site,
    );
    require_controller(pod)?;
    if shared
        .parts
        .federation
        .not_reading(formats::DELETE_PODS)
        .contains(site)
    {
        return Err(ApiError::method_not_allowed(format!(
            "the krake-node of {site} is too old to delete pods: ask its operator to upgrade it, or scale the pod's controller down and up again"
        )));
    }
    if let (false, Some(pending)) = (deletion.dry_run, &admitted.audit) {
        let record = Record {
            detail: format!("at {site}: uid {}", deletion.uid),
            ..pending.clone()
        };
        let recorded = shared.parts.trail.commit(record).await;
        recorded.map_err(|error| write_error(&error))?;
    }
    let query = serde_urlencoded::to_string(&deletion).unwrap_or_default();
    let passed = http::Request::delete(format!("/?{query}")).body(());
    let (passed, ()) = passed
        .map_err(|error| ApiError::bad_request(error.to_string()))?
        .into_parts();
    let unknown = || {
        ApiError::unavailable(format!(
            "{site} has not answered: see with `kubectl get pods` whether the pod is deleted"
        ))
    };
    let answer = shared.pods.pass(admitted, (origin, ""), &passed);
    let answer = tokio::time::timeout(DELETE_TIME, answer)
        .await
        .map_err(|_| unknown())??;
    if !answer.status().is_success() {
        return Ok(answer);
    }
    let bytes = axum::body::to_bytes(answer.into_body(), POD_BYTES_MAX).await;
    let deleted = bytes
        .ok()
        .and_then(|bytes| serde_json::from_slice(&bytes).ok());
    let (deleted, mut pod): (Value, _) = (deleted.ok_or_else(unknown)?, pod.clone());
    for field in ["deletionTimestamp", "deletionGracePeriodSeconds"] {
        if let Some(value) = deleted["metadata"].get(field) {
            pod["metadata"][field] = value.clone();
        }
    }
    Ok(Json(pod).into_response())
}

/// Answers a request for a log, a shell or a port.
async fn enter(
    shared: &Shared,
    admitted: &Admitted,
    asked: &Asked,
    request: Request,
) -> Result<Response, ApiError> {
    let (api, part, wanted) = (&shared.pods, asked.subresource.as_str(), &admitted.wanted);
    let is_shell = SHELLS.contains(&part);
    let is_possible =
        request.method() == Method::GET || is_shell && request.method() == Method::POST;
    if part == "events" || right_to(part).is_none() || !is_possible {
        let text = "pods have log, exec, attach and portforward here, and cannot be changed";
        return Err(ApiError::method_not_allowed(text));
    }
    let place = api.stream_of(&admitted.caller.principal.name)?;
    let (origin, _) = api.find(&wanted.namespace, &wanted.name).await?;
    if let (true, Some(pending)) = (is_shell, &admitted.audit) {
        let words = parameters(&request).into_iter();
        let words = words.filter(|(key, _)| key == "command" || key == "ports");
        let words: Vec<String> = words.map(|(_, word)| word).collect();
        let record = Record {
            detail: format!("at {}: {}", origin.site, words.join(" ")),
            ..pending.clone()
        };
        let recorded = shared.parts.trail.commit(record).await;
        recorded.map_err(|error| write_error(&error))?;
    }
    let (mut request, _) = request.into_parts();
    let answer = api.pass(admitted, (&origin, part), &request).await?;
    let Stopping(stopping) = request.extensions.remove().unwrap_or_default();
    let refused = Arc::clone(&admitted.caller).until_refused(wanted.clone());
    let end = async move {
        stopping.run_until_cancelled(refused).await;
        drop(place);
    };
    if is_shell {
        return Ok(relay(request.extensions.remove::<OnUpgrade>(), answer, end));
    }
    Ok(answer.map(|body| Body::from_stream(body.into_data_stream().take_until(end))))
}

/// A service with the events of the pod that a request selects, as `kubectl describe pod` does.
/// `None` if it selects no pod.
pub(super) async fn events(
    shared: &Shared,
    admitted: &Admitted,
    asked: &Asked,
) -> Option<Arc<Service>> {
    let selected = |field: &str| asked.fields.required(&format!("involvedObject.{field}"));
    let (namespace, name) = (asked.namespace.as_deref()?, selected("name")?);
    let is_pod = match (selected("kind"), selected("uid")) {
        (Some(kind), _) => kind == "Pod",
        (None, uid) => {
            let catalog = &shared.parts.federation.catalog;
            let (group, key) = (
                catalog.group_of(&AppKey::new(namespace, name)),
                format!("applications/{namespace}/{name}"),
            );
            let app = catalog.read::<Value>(group, &key);
            app.is_none_or(|(app, _)| uid.is_some_and(|uid| app["metadata"]["uid"] != uid))
        }
    };
    if !is_pod || asked.verb != "list" {
        return None;
    }
    let (origin, _) = shared.pods.find(namespace, name).await.ok()?;
    let (request, ()) = http::Request::new(()).into_parts();
    let answer = shared
        .pods
        .pass(admitted, (&origin, "events"), &request)
        .await
        .ok()?;
    let bytes = axum::body::to_bytes(answer.into_body(), EVENTS_BYTES_MAX)
        .await
        .ok()?;
    let mut list: Value = serde_json::from_slice(&bytes).ok()?;
    let registry = &shared.parts.service.registry;
    let (kind, store) = (
        registry.find(&asked.group, kinds::VERSION, "events")?,
        MemoryStore::default(),
    );
    for mut event in list.get_mut("items")?.as_array_mut()?.drain(..) {
        event["metadata"]["namespace"] = namespace.into();
        event["involvedObject"]["namespace"] = namespace.into();
        event["involvedObject"]["name"] = name.into();
        store.create(&kind, event).await.ok()?;
    }
    Some(service(registry, Arc::new(store)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_deletion_is_for_the_pod_that_its_client_has_seen() {
        let pod = json!({"metadata": {"name": "db-0", "uid": "new"}});
        let stale = deletion_of(&json!({"preconditions": {"uid": "old"}}), &pod);
        assert_eq!(stale.unwrap_err().code, 409);
        let options = json!({"dryRun": ["All"], "gracePeriodSeconds": -1});
        let query = serde_urlencoded::to_string(deletion_of(&options, &pod).unwrap());
        assert_eq!(query.unwrap(), "uid=new&graceSeconds=1&dryRun=true");
    }
}

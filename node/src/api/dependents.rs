//! Pods, Jobs and claims: decides whether the catalog, a mirror or a site answers a request.

pub(super) mod endpoints;
pub(super) mod events;
mod writes;

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::extract::Request;
use axum::response::Response;
use http::{HeaderMap, HeaderValue, Method, header};
use krake_driver::DependentKind;
use krake_kube_api::service::asked::Asked;
use krake_kube_api::service::{failure, query, with_staleness};
use krake_kube_api::{
    AdmitAll, ApiError, FieldValidation, Freshness, Kind, MemoryStore, Service, Store, Waiting,
};
use krake_model::plain;
use krake_node_catalog::records;
use krake_node_objects::store::derived;
use krake_node_site::dependents::{FIRST_REVISION, Mirror};
use serde_json::Value;
use tokio_util::task::AbortOnDropHandle;

use super::guard::Admitted;
use super::limits::hold;
use super::{Shared, pods};

/// How long a request waits for the newest state of the plain objects of its namespace.
const FRESH_TIME: Duration = Duration::from_secs(1);

/// A request for a kind that has a mirror.
#[derive(Clone, Copy)]
pub(super) struct Call<'a> {
    pub(super) shared: &'a Shared,
    pub(super) admitted: &'a Admitted,
    pub(super) asked: &'a Asked,
    pub(super) mirror: &'a Arc<Mirror>,
}

/// A service for the objects of another store than the catalog.
fn service(shared: &Shared, store: Arc<dyn Store>, waiting: Waiting) -> Arc<Service> {
    Arc::new(Service {
        registry: Arc::clone(&shared.parts.service.registry),
        store,
        admission: Arc::new(AdmitAll),
        version: Value::Null,
        field_validation: FieldValidation::Strict,
        waiting,
    })
}

/// A service for one request, which has only these objects.
fn service_of(shared: &Shared, kind: &Kind, revision: u64, objects: Vec<Value>) -> Arc<Service> {
    let resource = (kind.group.clone(), kind.plural.clone());
    let objects = objects.into_iter().map(|one| (resource.clone(), one));
    let store = MemoryStore::new(None, revision, objects.collect());
    service(shared, Arc::new(store), Waiting::default())
}

pub(super) fn parameters(request: &Request) -> Vec<(String, String)> {
    serde_urlencoded::from_str(request.uri().query().unwrap_or_default()).unwrap_or_default()
}

fn parameter(request: &Request, wanted: &str) -> Option<String> {
    let mut all = parameters(request).into_iter();
    all.rfind(|(key, _)| key == wanted).map(|(_, value)| value)
}

/// The revision from which a request reads, unless it leaves that to the node.
fn revision_in(request: &Request) -> Option<u64> {
    let revision = parameter(request, "resourceVersion")?.parse().ok();
    revision.filter(|revision| *revision > 0)
}

fn with_warnings(mut response: Response, warnings: &[String]) -> Response {
    for warning in warnings {
        let warning = HeaderValue::from_str(&format!("299 - {warning:?}"));
        if let Ok(warning) = warning {
            response.headers_mut().append(header::WARNING, warning);
        }
    }
    response
}

impl Call<'_> {
    fn names(&self) -> (&str, &str) {
        (&self.admitted.wanted.namespace, &self.admitted.wanted.name)
    }

    fn is_for_pods(self) -> bool {
        self.mirror.of == DependentKind::Pod
    }

    /// Whether the request names an object of the catalog. A request within one namespace then also
    /// sees all plain objects that were created before it.
    async fn is_stored(self) -> bool {
        let (catalog, kind) = (&self.shared.parts.federation.catalog, &self.mirror.kind);
        let (namespace, name) = self.names();
        if namespace.is_empty() {
            return false;
        }
        let group = catalog.group_of(&plain::app_of(namespace));
        let key = records::object_key(&kind.plural, namespace, name);
        // Without a majority, the dependents of sites are still shown.
        let _ = catalog.catch_up_within(&[group], FRESH_TIME).await;
        let is_derived = || derived::origin(catalog, kind, namespace, name).is_some();
        !name.is_empty()
            && (catalog.get(group, &key).is_some() || (derived::has(kind) && is_derived()))
    }

    async fn by_catalog(self, request: Request) -> Response {
        self.shared.handle(self.admitted, request).await
    }

    /// Asks the sites, and returns the warnings about those that do not answer.
    async fn refresh(self) -> Vec<String> {
        let namespace = self.asked.namespace.as_deref();
        self.mirror.refresh(namespace, Instant::now()).await
    }

    /// A service with only a mirrored object, under the name by which the request knows it.
    fn service_with(self, object: &Value) -> Arc<Service> {
        let mut object = object.clone();
        object["metadata"]["name"] = self.names().1.into();
        let revision = self.mirror.store.revision();
        service_of(self.shared, &self.mirror.kind, revision, vec![object])
    }

    /// Answers the request.
    pub(super) async fn answer(self, mut request: Request) -> Result<Response, ApiError> {
        let is_read = request.method() == Method::GET;
        match self.asked.subresource.as_str() {
            "" => {}
            "status" if is_read && self.is_for_pods() => {
                // The answer is the whole pod.
                let pod = request.uri().path().trim_end_matches('/');
                *request.uri_mut() = pod.trim_end_matches("/status").parse().unwrap_or_default();
            }
            "status" if is_read => {}
            part if part != "status" && self.is_for_pods() => {
                return pods::enter(self, request).await;
            }
            _ => return Ok(self.by_catalog(request).await),
        }
        if is_read {
            self.read(request).await
        } else {
            self.write(request).await
        }
    }

    /// Whether the catalog has all that a read asks for, with the revisions that writes need.
    async fn is_read_from_catalog(self, headers: &HeaderMap, revision: Option<u64>) -> bool {
        let is_table = (headers.get(header::ACCEPT))
            .is_some_and(|all| all.to_str().is_ok_and(|all| all.contains("as=Table")));
        let verb = self.asked.verb.as_str();
        let is_named = !self.names().1.is_empty();
        if self.is_for_pods() {
            // A client may write the pod back. Lists and tables have the spec of its site.
            return self.is_stored().await && verb == "get" && !is_table;
        }
        match revision {
            Some(FIRST_REVISION..) => false,
            Some(_) if verb == "watch" => is_named,
            // Only the mirror has the column with the site.
            _ if is_table && verb == "get" && self.mirror.of == DependentKind::Job => false,
            _ => is_named && self.is_stored().await,
        }
    }

    async fn read(self, request: Request) -> Result<Response, ApiError> {
        let (revision, mut staleness) = (revision_in(&request), None);
        if self.is_read_from_catalog(request.headers(), revision).await {
            return Ok(self.by_catalog(request).await);
        }
        let (parts, mirror) = (&self.shared.parts, self.mirror);
        if !self.is_for_pods() && self.asked.verb != "watch" {
            // Most Jobs and claims are in the catalog, and are read as all its objects are.
            let freshness = match query::freshness(request.uri().query())? {
                Freshness::AtLeast(FIRST_REVISION..) => Freshness::Any,
                freshness => freshness,
            };
            let groups = parts.federation.catalog.shard_groups();
            staleness = parts.store.read(&groups, freshness).await?;
        }
        let warnings = self.refresh().await;
        if revision > Some(mirror.store.revision()) {
            return Err(ApiError::gone(format!(
                "this resourceVersion of {} is from another node: list again",
                mirror.of.plural()
            )));
        }
        let response = if self.asked.verb == "get" {
            let (namespace, name) = self.names();
            match mirror.find(namespace, name).await {
                Ok(object) => self.service_with(&object).handle(request).await,
                // No object has this name, also if several have it at their sites.
                Err(error) => failure(&ApiError {
                    code: 404,
                    reason: "NotFound",
                    ..error
                }),
            }
        } else {
            let waiting = parts.service.waiting.clone();
            let service = service(self.shared, Arc::clone(&mirror.store) as _, waiting);
            service.handle(request).await
        };
        let response = with_warnings(with_staleness(response, staleness), &warnings);
        if self.asked.verb != "watch" {
            return Ok(response);
        }
        let following = Arc::clone(mirror).follow(self.asked.namespace.clone());
        let following = AbortOnDropHandle::new(tokio::spawn(following));
        Ok(response.map(|body| hold(body, following)))
    }
}

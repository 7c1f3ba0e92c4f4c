//! Pods, Jobs and claims: decides whether the catalog, a mirror or a site answers a request.

pub(super) mod endpoints;
pub(super) mod events;
mod pods;
mod writes;

use std::sync::Arc;
use std::time::Duration;

use axum::extract::Request;
use axum::response::Response;
use http::{HeaderMap, HeaderValue, Method, header};
use krake_driver::DependentKind;
use krake_kube_api::selector::LabelSelector;
use krake_kube_api::service::asked::{Asked, Hide};
use krake_kube_api::service::{Missed, failure, query, with_staleness};
use krake_kube_api::{
    AdmitAll, ApiError, FieldValidation, Freshness, Kind, MemoryStore, Service, Store, Waiting,
};
use krake_model::plain;
use krake_node_catalog::records;
use krake_node_objects::store::derived;
use krake_node_site::dependents::{Mirror, Selection};
use serde_json::Value;
use tokio_util::task::AbortOnDropHandle;

use super::Shared;
use super::guard::Admitted;
use super::limits::hold;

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
        field_validation: FieldValidation::Warn,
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

pub(super) fn wants_table(headers: &HeaderMap) -> bool {
    (headers.get(header::ACCEPT))
        .is_some_and(|all| all.to_str().is_ok_and(|all| all.contains("as=Table")))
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

    /// Lets the catalog answer, with its objects in the form that they have in lists.
    async fn by_catalog(self, mut request: Request) -> Response {
        let agent = request.headers().get(header::USER_AGENT);
        if agent.is_some_and(|agent| agent.to_str().is_ok_and(|it| it.contains("Terraform/"))) {
            // It would plan to remove the label of the site on every run.
            return self.shared.handle(self.admitted, request).await;
        }
        let (mirror, running) = (Arc::clone(self.mirror), self.running().await);
        let before = request.extensions().get::<Hide>().cloned();
        let complete = move |object: &Value| {
            let hidden = before.as_ref().and_then(|Hide(hide)| hide(object));
            let mut shown = hidden.unwrap_or_else(|| object.clone());
            if shown["metadata"].is_object() {
                mirror.complete(&mut shown, running.as_ref());
            }
            Some(shown)
        };
        request.extensions_mut().insert(Hide(Arc::new(complete)));
        self.shared.handle(self.admitted, request).await
    }

    /// The pod at a site that runs the named Pod of the catalog.
    async fn running(self) -> Option<Value> {
        let (namespace, name) = self.names();
        self.mirror
            .running(namespace, name)
            .await
            .filter(|_| self.is_for_pods())
    }

    /// The objects that a request can be about.
    fn selection(self, request: &Request) -> Selection {
        let labels = LabelSelector::parse(&parameter(request, "labelSelector").unwrap_or_default());
        match self.names() {
            ("", _) | (_, "") => self.mirror.at_sites(Selection::labelled(
                self.asked.namespace.as_deref(),
                &labels.unwrap_or_default(),
            )),
            (namespace, name) => Selection::named(namespace, name),
        }
    }

    /// Asks the sites for the named object, or for all. Returns the warnings about silent sites.
    pub(super) async fn refresh(self) -> Vec<String> {
        let selection = self.selection(&Request::default());
        self.mirror.refresh(&selection).await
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
        super::jobs::hide_internals(self.asked, &mut request);
        match self.asked.subresource.as_str() {
            "" => {}
            part @ ("status" | "ephemeralcontainers")
                if self.is_for_pods() && (is_read || part != "status") =>
            {
                // The answer is the whole pod.
                let (path, query) = (
                    request.uri().path().trim_end_matches('/'),
                    request.uri().query(),
                );
                let pod = format!(
                    "{}?{}",
                    &path[..path.rfind('/').unwrap_or(0)],
                    query.unwrap_or_default()
                );
                *request.uri_mut() = pod.parse().unwrap_or_default();
                if matches!(&*self.asked.verb, "patch" | "update") {
                    let (namespace, name) = self.names();
                    self.is_stored().await;
                    self.refresh().await;
                    return self
                        .amend(&*self.mirror.find(namespace, name).await?, request)
                        .await;
                } else if !is_read {
                    return Err(ApiError::method_not_allowed(
                        "ephemeral containers are added with a patch or an update",
                    ));
                }
            }
            "status" if is_read => {}
            part if part != "status" && self.is_for_pods() => {
                return super::pods::enter(self, request).await;
            }
            _ => return Ok(self.by_catalog(request).await),
        }
        if is_read {
            self.read(request).await
        } else {
            self.write(request).await
        }
    }

    /// Whether the catalog has all that a read asks for. It also has each change of such an object.
    async fn is_read_from_catalog(self, headers: &HeaderMap, revision: Option<u64>) -> bool {
        let is_table = wants_table(headers);
        let (verb, is_stored) = (self.asked.verb.as_str(), self.is_stored().await);
        match revision {
            Some(revision) if !self.mirror.versions.is_of_catalog(revision) => false,
            _ if self.is_for_pods() => is_stored && verb == "get" && !is_table,
            Some(_) if verb == "watch" => !self.names().1.is_empty(),
            _ => is_stored,
        }
    }

    /// The changes that a watch needs besides those in the log of the mirror, and the warnings.
    async fn missed(
        self,
        from: Option<u64>,
        selection: &Selection,
    ) -> Result<(Missed, Vec<String>), ApiError> {
        let (mirror, store) = (self.mirror, &*self.shared.parts.store);
        match from {
            Some(from) if mirror.versions.is_of_catalog(from) => {
                mirror.missed(store, selection, from).await
            }
            Some(from)
                if selection.is_named() && mirror.store.log().position_after(from).is_err() =>
            {
                mirror.missed(store, selection, from).await
            }
            _ => Ok((Missed::default(), mirror.refresh(selection).await)),
        }
    }

    async fn read(self, mut request: Request) -> Result<Response, ApiError> {
        let (revision, mut staleness) = (revision_in(&request), None);
        let (parts, mirror, selection) =
            (&self.shared.parts, self.mirror, self.selection(&request));
        if self.is_read_from_catalog(request.headers(), revision).await {
            if self.is_for_pods() {
                mirror.refresh(&selection).await;
            }
            return Ok(self.by_catalog(request).await);
        }
        if !self.is_for_pods() && self.asked.verb != "watch" {
            // Most Jobs and claims are in the catalog, and are read as all its objects are.
            let freshness = match query::freshness(request.uri().query())? {
                Freshness::AtLeast(least) if !mirror.versions.is_of_catalog(least) => {
                    Freshness::Any
                }
                freshness => freshness,
            };
            let groups = parts.federation.catalog.shard_groups();
            staleness = parts.store.read(&groups, freshness).await?;
        }
        let known = revision.map_or(Ok(()), |it| {
            mirror.versions.require_known(it, &mirror.store)
        });
        let is_initial = parameter(&request, "sendInitialEvents").is_some_and(|it| it == "true");
        let from = revision.filter(|_| self.asked.verb == "watch" && !is_initial);
        let (missed, warnings) = match known {
            Ok(()) => self.missed(from, &selection).await,
            Err(error) => Err(error),
        }
        .or_else(
            |error| match error.code == 410 && self.asked.verb == "watch" {
                // The log then refuses the watch with an event, which all clients understand.
                true => Ok((
                    Missed {
                        revision: 1,
                        ..Missed::default()
                    },
                    Vec::new(),
                )),
                false => Err(error),
            },
        )?;
        request.extensions_mut().insert(missed);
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
        let following = Arc::clone(mirror).follow(selection);
        let following = AbortOnDropHandle::new(tokio::spawn(following));
        Ok(response.map(|body| hold(body, following)))
    }
}

//! Lists the dependents of this site and their events, and alters them for users.

use std::sync::Arc;

use axum::extract::{Path, Query, State};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{delete, get};
use axum::{Json, Router};
use http::{HeaderMap, Method};
use krake_access::rbac::Wanted;
use krake_driver::{Alteration, Backend, BackendError, Dependent, DependentKind, Instance};
use krake_kube_api::ApiError;
use krake_kube_api::service::failure;
use krake_model::{AppKey, Viewed as _};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tracing::info;

use super::{Site, require_controller, right_to};

/// The dependents of one kind at a site.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Listed {
    /// Each object with its backend and its application.
    #[serde(rename = "pods")]
    pub objects: Vec<(String, AppKey, Value)>,
    /// The backends that did not answer, with the reason.
    pub failed: Vec<(String, String)>,
}

/// The query of a request that deletes or changes a dependent.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Order {
    /// The UID of the object. Another one of its name stays as it is.
    pub uid: String,
    /// The time that a pod gets to stop, instead of its own grace period.
    pub grace_seconds: Option<u32>,
    /// Whether the object stays as it is in any case.
    pub dry_run: bool,
    /// The new size of a claim.
    pub storage: Option<String>,
    /// A merge patch of the labels and annotations of a pod, in JSON.
    pub metadata: Option<String>,
    /// The ephemeral containers that a pod gets, in JSON.
    pub containers: Option<String>,
}

impl Order {
    /// Whether it deletes its object.
    pub const fn deletes(&self) -> bool {
        self.storage.is_none() && self.metadata.is_none() && self.containers.is_none()
    }

    fn alteration(&self, method: &Method, kind: DependentKind) -> Option<Alteration> {
        let (is_patch, grace_seconds) = (method == Method::PATCH, self.grace_seconds);
        match (kind, &self.metadata, &self.containers) {
            _ if self.deletes() => (!is_patch).then_some(Alteration::Delete { grace_seconds }),
            (DependentKind::Claim, None, None) => self.storage.clone().map(Alteration::Grow),
            (DependentKind::Pod, Some(patch), None) => {
                let patch = json!({"metadata": serde_json::from_str::<Value>(patch).ok()?});
                let is_free = krake_workload::reserved::used_in(&patch).is_empty();
                is_free.then(|| Alteration::Relabel(patch["metadata"].clone()))
            }
            (DependentKind::Pod, None, Some(added)) => {
                serde_json::from_str(added).ok().map(Alteration::Debug)
            }
            _ => None,
        }
    }
}

/// The objects that are wanted. The answer may have more.
#[derive(Default, Deserialize)]
struct Scope {
    namespace: Option<String>,
    name: Option<String>,
    labels: Option<String>,
}

/// Three parts of a path.
type Parts = (String, String, String);

fn answer(result: Result<Value, ApiError>) -> Response {
    result.map_or_else(|error| failure(&error), |json| Json(json).into_response())
}

pub(super) fn routes() -> Router<Arc<Site>> {
    let events = async |State(site): State<Arc<Site>>, Path(path), headers| {
        answer(site.events(path, headers).await)
    };
    let mut router = Router::new().route("/events/{namespace}/{kind}/{name}", get(events));
    for kind in DependentKind::ALL {
        let list = move |State(site): State<Arc<Site>>, Query(scope): Query<Scope>| async move {
            Json(site.list(kind, &scope).await)
        };
        let alter = move |State(site): State<Arc<Site>>,
                          Path(path),
                          Query(order),
                          method,
                          headers| async move {
            answer(site.alter(kind, path, (method, order), headers).await)
        };
        let all = format!("/{}", kind.plural());
        let one = format!("{all}/{{backend}}/{{namespace}}/{{name}}");
        router = router
            .route(&all, get(list))
            .route(&one, delete(alter).patch(alter));
    }
    router
}

/// The dependents of a backend.
async fn dependents(
    driver: &dyn Backend,
    kind: DependentKind,
    scope: &Scope,
) -> Result<Vec<Dependent>, BackendError> {
    let namespace = scope.namespace.as_deref();
    if kind != DependentKind::Pod {
        return driver.list_dependents(kind, namespace).await;
    }
    let name = scope
        .name
        .as_deref()
        .filter(|name| name.split('.').all(krake_model::ids::is_dns_label));
    let pods = match &scope.labels {
        Some(labels) => driver.select_instances(namespace, labels).await?,
        None => driver.list_instances(namespace, name).await?,
    };
    let pods = pods
        .into_iter()
        .map(|Instance { app, pod }| Dependent { app, object: pod });
    Ok(pods.collect())
}

impl Site {
    async fn list(&self, kind: DependentKind, scope: &Scope) -> Listed {
        let mut listed = Listed::default();
        for backend in &self.backends {
            let name = || backend.name.clone();
            match dependents(&*backend.driver, kind, scope).await {
                Ok(found) => {
                    let found = found.into_iter().map(|one| (name(), one.app, one.object));
                    listed.objects.extend(found);
                }
                Err(error) => listed.failed.push((name(), error.message)),
            }
        }
        listed
    }

    /// Returns the object as the change has left it.
    async fn alter(
        &self,
        kind: DependentKind,
        (backend, namespace, name): Parts,
        (method, order): (Method, Order),
        headers: HeaderMap,
    ) -> Result<Value, ApiError> {
        let (group, plural) = (kind.group(), kind.plural());
        let alteration = order.alteration(&method, kind);
        let alteration = alteration.ok_or_else(|| {
            ApiError::bad_request(format!("{plural} cannot be changed in this way"))
        })?;
        let (verbs, resource) = match alteration {
            Alteration::Delete { .. } => (["delete", "deletecollection"], plural),
            Alteration::Debug(_) => {
                self.require_shells(&backend)?;
                (["patch", "update"], "pods/ephemeralcontainers")
            }
            Alteration::Grow(_) | Alteration::Relabel(_) => (["patch", "update"], plural),
        };
        let authorize = |verb| {
            let right = Some(Wanted::new(verb, group, resource));
            self.authorize(&headers, right, [&backend, &namespace, &name])
        };
        let principal = authorize(verbs[1]).or_else(|_| authorize(verbs[0]))?;
        let missing = || ApiError::not_found(group, plural, &name);
        let driver = self.driver(&backend).ok_or_else(missing)?;
        let scope = Scope {
            namespace: Some(namespace.clone()),
            name: Some(name.clone()),
            labels: None,
        };
        let found = dependents(driver, kind, &scope).await;
        let found = found.map_err(|error| self.failed(&error))?.into_iter();
        let object = found
            .map(|one| one.object)
            .find(|object| object.view().uid() == order.uid && object.view().name() == name);
        let object = object.ok_or_else(missing)?;
        if kind == DependentKind::Pod && order.containers.is_none() {
            require_controller(&object)?;
        }
        if !order.dry_run {
            info!(user = ?principal.name, namespace, plural, name, verb = verbs[0], resource, "a user changes an object");
        }
        let altered = driver.alter_dependent((kind, &object), &alteration, order.dry_run);
        let altered = altered.await.map_err(|error| self.failed(&error))?;
        altered.ok_or_else(missing)
    }

    async fn events(
        &self,
        (namespace, kind, name): Parts,
        headers: HeaderMap,
    ) -> Result<Value, ApiError> {
        let mut events = Vec::new();
        for backend in &self.backends {
            self.authorize(
                &headers,
                right_to("events"),
                [&backend.name, &namespace, &name],
            )?;
            // As for pods, a description is more useful without events than not at all.
            let found = backend.driver.list_events(&namespace, (&kind, &name)).await;
            events.extend(found.unwrap_or_default());
        }
        Ok(json!({"items": events}))
    }
}

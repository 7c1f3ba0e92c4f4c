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
    /// Each object with its backend and its application. Nodes of 0.5 list only pods.
    #[serde(rename = "pods")]
    pub objects: Vec<(String, AppKey, Value)>,
    /// The backends that did not answer, with the reason.
    pub failed: Vec<(String, String)>,
}

/// The query of a request that deletes a dependent, or grows a claim.
#[derive(Debug, Serialize, Deserialize)]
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
}

#[derive(Deserialize)]
struct Scope {
    namespace: Option<String>,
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
            Json(site.list(kind, scope.namespace.as_deref()).await)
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

/// The dependents of a backend. With a `name`, the others may be missing.
async fn dependents(
    driver: &dyn Backend,
    kind: DependentKind,
    (namespace, name): (Option<&str>, Option<&str>),
) -> Result<Vec<Dependent>, BackendError> {
    if kind != DependentKind::Pod {
        return driver.list_dependents(kind, namespace).await;
    }
    let pods = driver.list_instances(namespace, name).await?.into_iter();
    let pods = pods.map(|Instance { app, pod }| Dependent { app, object: pod });
    Ok(pods.collect())
}

impl Site {
    async fn list(&self, kind: DependentKind, namespace: Option<&str>) -> Listed {
        let mut listed = Listed::default();
        for backend in &self.backends {
            let name = || backend.name.clone();
            match dependents(&*backend.driver, kind, (namespace, None)).await {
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
        let (group, plural, grace_seconds) = (kind.group(), kind.plural(), order.grace_seconds);
        let (alteration, verbs) = match (method, order.storage, kind) {
            (Method::DELETE, None, _) => (
                Alteration::Delete { grace_seconds },
                ["delete", "deletecollection"],
            ),
            (Method::PATCH, Some(size), DependentKind::Claim) => {
                (Alteration::Grow(size), ["patch", "update"])
            }
            _ => return Err(ApiError::bad_request("only a claim has a size")),
        };
        let authorize = |verb| {
            let right = Some(Wanted::new(verb, group, plural));
            self.authorize(&headers, right, [&backend, &namespace, &name])
        };
        let principal = authorize(verbs[1]).or_else(|_| authorize(verbs[0]))?;
        let missing = || ApiError::not_found(group, plural, &name);
        let driver = self.driver(&backend).ok_or_else(missing)?;
        let found = dependents(driver, kind, (Some(&namespace), Some(&name))).await;
        let found = found.map_err(|error| self.failed(&error))?.into_iter();
        let object = found
            .map(|one| one.object)
            .find(|object| object.view().uid() == order.uid && object.view().name() == name);
        let object = object.ok_or_else(missing)?;
        if kind == DependentKind::Pod {
            require_controller(&object)?;
        }
        if !order.dry_run {
            info!(user = ?principal.name, namespace, plural, name, ?alteration, "a user changes an object");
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

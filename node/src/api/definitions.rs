//! Requests for CustomResourceDefinitions, and the kinds that the API serves for them.
//!
//! Only an administrator writes a definition. Charts bring their own, so another user's write of a
//! known one succeeds, and changes nothing.

mod helm;

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use krake_kube_api::service::asked::Asked;
use krake_kube_api::service::body::{parse_body, read_bytes};
use krake_kube_api::service::{respond, with_warnings};
use krake_kube_api::{ApiError, Cause, Freshness, Registry};
use krake_model::kinds::{CRDS, EXTENSIONS};
use krake_model::{GroupId, Revision, Viewed as _};
use krake_node_catalog::catalog::{self, Catalog};
use krake_node_catalog::controller::{self, ALL, Queue, Reconciler, Requeue};
use krake_node_catalog::custom;
use krake_node_catalog::kinds::custom::served;
use krake_node_catalog::kinds::plain::{OF_CLUSTER, OF_DEFINITION};
use parking_lot::Mutex;
use serde_json::{Value, json};

pub(super) use self::helm::is_helm;
use self::helm::{RELEASE_NAME, Runs};
use super::guard::{Admitted, refusal};
use super::{ApiParts, Shared};

/// What the API keeps for definitions.
pub(super) struct Definitions {
    catalog: Catalog,
    registry: Arc<Registry>,
    /// The revision of each definition whose kinds the registry has.
    served: Mutex<BTreeMap<String, Revision>>,
    runs: Runs,
    queue: Queue<&'static str>,
}

impl Reconciler for Definitions {
    type Key = &'static str;
    const NAME: &str = "definitions";
    const PREFIXES: &[&str] = &[custom::PREFIX];

    fn queue(&self) -> &Queue<Self::Key> {
        &self.queue
    }

    fn resync(&self, _: &[GroupId]) {
        self.queue.add(ALL);
    }

    async fn reconcile(&self, _: &Self::Key) -> anyhow::Result<Requeue> {
        self.refresh();
        Ok(Requeue::default())
    }
}

impl Definitions {
    /// Serves the kinds in this node's replica, and follows their changes.
    pub(super) fn start(parts: &ApiParts) -> Arc<Self> {
        let catalog = parts.federation.catalog.clone();
        let definitions = Arc::new(Self {
            runs: Runs::new(catalog.clone()),
            catalog,
            registry: Arc::clone(&parts.service.registry),
            served: Mutex::default(),
            queue: Queue::default(),
        });
        definitions.refresh();
        controller::start(&definitions.catalog, &definitions);
        definitions
    }

    fn refresh(&self) {
        let mut known = self.served.lock();
        let define = |name: &str, versions: Vec<krake_kube_api::Kind>| {
            let (plural, group) = name.split_once('.').unwrap_or_default();
            let is_refused = versions.iter().any(|kind| !kind.namespaced);
            (self.registry).define((group, plural), versions, is_refused.then_some(OF_CLUSTER));
        };
        let mut before = std::mem::take(&mut *known);
        for (name, entry) in custom::definitions(&self.catalog) {
            if before.remove(&name) != Some(entry.modified)
                && let Some(definition) = catalog::parse(&name, &entry)
            {
                define(&name, served(&definition));
            }
            known.insert(name, entry.modified);
        }
        for name in before.keys() {
            define(name, Vec::new());
        }
    }

    /// Looks at each request for objects, for what [`answer`] has to know of Helm.
    pub(super) fn notice(&self, admitted: &Admitted, request: &Request) {
        if let Some(asked) = admitted.asked.as_ref().filter(|_| is_helm(request)) {
            (self.runs).notice(&admitted.caller.principal.name, asked, request.uri());
        }
    }
}

/// Whether a request writes one definition. [`answer`] checks the right for it, not the guard.
pub(super) fn is_write(asked: &Asked) -> bool {
    (&*asked.group, &*asked.resource, &*asked.subresource) == (EXTENSIONS, CRDS, "")
        && matches!(&*asked.verb, "create" | "update" | "patch" | "delete")
}

/// The definition with this name, as it is committed now.
async fn stored(shared: &Shared, name: &str) -> Result<Option<Arc<Value>>, ApiError> {
    let service = &shared.parts.service;
    let kind = service.registry.find(EXTENSIONS, "v1", CRDS);
    let kind = kind.ok_or_else(|| ApiError::internal("definitions are not served"))?;
    match service
        .store
        .get(&kind, None, name, Freshness::Latest)
        .await
    {
        Err(error) if error.code == 404 => Ok(None),
        found => found.map(Some),
    }
}

/// Whether Helm has created a definition from a template.
fn is_of_release(definition: &Value) -> bool {
    definition.view().has(RELEASE_NAME)
}

/// Answers a request for definitions.
pub(super) async fn answer(
    shared: &Shared,
    admitted: &Admitted,
    asked: &Asked,
    request: Request,
) -> Result<Response, ApiError> {
    if is_write(asked) {
        return write(shared, admitted, asked, request).await;
    }
    let (definitions, caller) = (&shared.definitions, &admitted.caller);
    let user = &caller.principal.name;
    if is_helm(&request) && asked.subresource.is_empty() {
        let mut changing = admitted.wanted.clone();
        "patch".clone_into(&mut changing.verb);
        if let ("get", Some(name)) = (asked.verb.as_str(), &asked.name)
            && let Some(stored) = stored(shared, name).await?
            && !(caller.may(&changing) && is_of_release(&stored))
        {
            let shown = definitions.runs.show(user, name, &stored);
            let shown = shown.ok_or_else(|| ApiError::not_found(EXTENSIONS, CRDS, name))?;
            return Ok(respond(200, &shown));
        }
        if matches!(asked.verb.as_str(), "list" | "watch") && !definitions.runs.writes_any(user) {
            return Ok(shared.empty.handle(request).await);
        }
    }
    let response = shared.parts.service.handle(request).await;
    // A client that has seen a definition expects its kinds.
    definitions.refresh();
    Ok(response)
}

async fn write(
    shared: &Shared,
    admitted: &Admitted,
    asked: &Asked,
    request: Request,
) -> Result<Response, ApiError> {
    let (parts, definitions, is_helm) = (&shared.parts, &shared.definitions, is_helm(&request));
    let (head, body) = request.into_parts();
    let bytes = read_bytes(body).await?;
    let written = parse_body(&head.headers, Body::from(bytes.clone())).await;
    let written = written.unwrap_or_default();
    let name = asked.name.as_deref().or(written.view().try_name());
    let (name, user) = (name.unwrap_or_default(), &admitted.caller.principal.name);
    let (stored, right) = (
        stored(shared, name).await?,
        admitted.caller.require(&admitted.wanted),
    );
    let response = match (stored, right) {
        (None, Err(mut error)) => {
            error.message = format!("{}: {OF_DEFINITION}", error.message);
            return Err(error);
        }
        // Helm skips a file in `crds/` after this answer.
        (Some(_), _) if is_helm && asked.verb == "create" && !is_of_release(&written) => {
            return Err(ApiError::already_exists(EXTENSIONS, CRDS, name));
        }
        // An administrator's release does not take over a definition that it has not created.
        (Some(stored), right) if right.is_err() || is_helm && !is_of_release(&stored) => {
            if !asked.is_dry_run {
                let record = admitted.audit.clone();
                let mut record = refusal(record, "ignored: the definition is known".to_owned());
                name.clone_into(&mut record.name);
                parts.trail.note(record);
            }
            unchanged(&asked.verb, name, &stored)
        }
        _ => {
            let request = Request::from_parts(head, Body::from(bytes));
            let response = parts.service.handle(request).await;
            // The client's next request may be for an object of the kind.
            parts.access.catch_up().await;
            response
        }
    };
    definitions.refresh();
    if is_helm && response.status().is_success() {
        match asked.verb.as_str() {
            "delete" => definitions.runs.forget(user),
            _ => definitions.runs.note(user, name, &written),
        }
    }
    Ok(response)
}

/// The answer to a write that changes nothing.
fn unchanged(verb: &str, name: &str, stored: &Value) -> Response {
    let response = match verb {
        "create" => respond(201, stored),
        // kubectl waits until no object has the UID in this answer, so it has none.
        "delete" => respond(
            200,
            &json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success",
                "details": {"name": name, "group": EXTENSIONS, "kind": CRDS}}),
        ),
        _ => respond(200, stored),
    };
    let warning = format!(
        "the CRD {name} stays as it is: only an administrator changes or deletes it, with kubectl"
    );
    with_warnings(response, &[Cause::new("", warning)])
}

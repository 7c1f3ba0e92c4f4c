//! Lets `helm install --create-namespace` pass for a user who may edit that namespace.
//!
//! A namespace needs no object, so Helm's request has nothing to do. Nothing is written.

use axum::extract::Request;
use axum::response::Response;
use krake_access::rbac::Wanted;
use krake_kube_api::ApiError;
use krake_kube_api::service::body::{parse, read_bytes};
use krake_kube_api::service::respond;
use krake_model::Viewed as _;
use serde_json::{Value, json};

use super::Admitted;
use crate::api::definitions::is_helm;
use crate::api::json::refuse;

/// Whether a Namespace has only what the flag gives it: its name, also as a label. A chart's own
/// Namespace has more, and Helm must not take that for written.
fn is_bare(namespace: &Value) -> bool {
    let name = namespace.view().name();
    let mut metadata = namespace["metadata"].as_object().into_iter().flatten();
    namespace["kind"] == "Namespace"
        && metadata.all(|(field, value)| {
            field == "name" || value.is_null() || *value == json!({"name": name})
        })
}

/// Answers such a request of a user who may not write the Namespace. It takes the body only from a
/// request that the guard refuses otherwise.
pub(super) async fn answer(admitted: &Admitted, request: &mut Request) -> Option<Response> {
    let (asked, caller) = (admitted.asked.as_ref()?, &admitted.caller);
    if (&*asked.group, &*asked.resource, &*asked.subresource) != ("", "namespaces", "")
        || !matches!(&*asked.verb, "create" | "patch")
        || !is_helm(request)
        || caller.may(&admitted.wanted)
    {
        return None;
    }
    let bytes = read_bytes(std::mem::take(request.body_mut())).await.ok()?;
    let written = parse(&bytes).ok().filter(is_bare)?;
    let name = written.view().try_name()?;
    // Helm keeps its releases in Secrets.
    if !caller.may(&Wanted::new("create", "", "secrets").of(name, "")) {
        return None;
    }
    match &asked.name {
        // Helm 3 creates it, and continues after this answer.
        None => Some(refuse("", ApiError::already_exists("", "namespaces", name))),
        // Helm 4 applies it.
        Some(asked) => (asked == name).then(|| {
            let shown =
                json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}});
            respond(200, &shown)
        }),
    }
}

//! Reads of Endpoints and EndpointSlices.

use std::sync::Arc;

use axum::extract::Request;
use axum::response::Response;
use krake_kube_api::service::asked::Asked;
use krake_kube_api::service::failure;
use tokio_util::task::AbortOnDropHandle;

use super::{revision_in, service, with_warnings};
use crate::api::Shared;
use crate::api::limits::hold;

/// Whether a request reads endpoints. They cannot be written, but they exist and need a permission.
pub(in crate::api) fn is_read(asked: &Asked) -> bool {
    asked.is_referred
        && ["get", "list", "watch"].contains(&&*asked.verb)
        && ["endpoints", "endpointslices"].contains(&&*asked.resource)
}

/// Answers such a request.
pub(in crate::api) async fn answer(shared: &Shared, asked: &Asked, request: Request) -> Response {
    let parts = &shared.parts;
    let kind = parts
        .service
        .registry
        .find(&asked.group, "v1", &asked.resource);
    let Some((kind, endpoints)) = kind.zip(parts.dependents.endpoints.clone()) else {
        return shared.empty.handle(request).await;
    };
    let warnings = endpoints.refresh(&kind, asked.namespace.as_deref()).await;
    let versions = endpoints.pods.versions;
    // The catalog has no endpoints.
    let known = |version| {
        versions.require_known(
            if versions.is_of_catalog(version) {
                u64::MAX
            } else {
                version
            },
            &endpoints.store,
        )
    };
    if let Some(Err(gone)) = revision_in(&request).map(known) {
        return failure(&gone);
    }
    let service = service(
        shared,
        Arc::clone(&endpoints.store) as _,
        parts.service.waiting.clone(),
    );
    let response = with_warnings(service.handle(request).await, &warnings);
    if asked.verb != "watch" {
        return response;
    }
    let following = tokio::spawn(endpoints.follow(kind, asked.namespace.clone()));
    response.map(|body| hold(body, AbortOnDropHandle::new(following)))
}

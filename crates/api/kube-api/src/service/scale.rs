//! Answers requests for the subresource `scale`.

use axum::body::Body;
use http::request::Parts;
use http::{Method, Response};

use super::body::{media_type, parse_body, parse_patch};
use super::query::Query;
use super::{Service, Target, patch_kind, respond, with_revision, with_warnings, writer};
use crate::error::ApiError;
use crate::store::revision_of;
use crate::write::{Change, scale};

impl Service {
    pub(super) async fn scale(
        &self,
        parts: &Parts,
        target: &Target,
        query: &Query,
        body: Body,
    ) -> Result<Response<Body>, ApiError> {
        let (kind, headers) = (&target.kind, &parts.headers);
        let change = match parts.method {
            Method::GET => {
                let name = target.name.as_deref().unwrap_or_default();
                let namespace = target.namespace.as_deref();
                let object = self.store.get(kind, namespace, name, query.freshness()?);
                return Ok(respond(200, &scale::of(&*object.await?)));
            }
            _ if kind.read_only => return Err(ApiError::method_not_allowed(kind.only_read())),
            Method::PUT => {
                query.check_options("UpdateOptions", false)?;
                Change::Replace(parse_body(headers, body).await?)
            }
            Method::PATCH => {
                let media = media_type(headers);
                query
                    .check_options("PatchOptions", media.starts_with("application/apply-patch"))?;
                patch_kind(&media, kind)?(parse_patch(headers, body).await?)
            }
            _ => {
                let message = format!("{} is not possible on this path", parts.method);
                return Err(ApiError::method_not_allowed(message));
            }
        };
        let writer = writer(headers, target, query, "");
        let done = scale::change(self, target, query, change, &writer).await?;
        let response = respond(200, &scale::of(&done.object));
        let response = with_revision(response, revision_of(&done.object));
        Ok(with_warnings(response, &done.warnings))
    }
}

//! What a request asks for, in the terms of Kubernetes' roles.
//!
//! The path is read by the same functions that answer the request, so the check of rights and the
//! answer cannot disagree about what it names.

use std::sync::Arc;

use async_trait::async_trait;
use http::{Method, Uri};
use serde_json::Value;

use super::query::Query;
use super::{Service, segments};
use crate::selector::FieldSelector;

/// A request extension that removes from objects what the client may not see, or adds what is not
/// stored. The function returns `None` for an object that it leaves as it is. Selectors and writes
/// see what the client sees. A list leaves out an object for which it returns `null`.
#[derive(Clone)]
pub struct Hide(pub Arc<Hider>);

/// The function of [`Hide`].
pub type Hider = dyn Fn(&Value) -> Option<Value> + Send + Sync;

impl std::fmt::Debug for Hide {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Hide").finish_non_exhaustive()
    }
}

/// A request extension, in an `Arc`, that a watch asks before it sends changes.
#[async_trait]
pub trait Permit: Send + Sync {
    /// Whether the client may still see what has been written until this call.
    async fn holds(&self) -> bool;
}

/// A request for objects.
#[derive(Debug, Clone)]
pub struct Asked {
    /// The verb, such as `list` or `deletecollection`.
    pub verb: String,
    /// The API group. Empty for the core group.
    pub group: String,
    /// The plural of the kind.
    pub resource: String,
    /// What follows the object's name in the path, or nothing.
    pub subresource: String,
    /// The namespace in the path.
    pub namespace: Option<String>,
    /// The name in the path.
    pub name: Option<String>,
    /// The field selector of a list or a watch. Its fields are not checked yet.
    pub fields: FieldSelector,
    /// Whether the query says that nothing is to be written.
    pub is_dry_run: bool,
    /// Whether the API has no objects of the kind: see [`crate::Registry::refer`].
    pub is_referred: bool,
}

impl Service {
    /// What a request asks for. `None` if its path names no kind: then [`Self::handle`] answers with
    /// a description of the API, or with an error.
    pub fn asked(&self, method: &Method, uri: &Uri) -> Option<Asked> {
        let segments = segments(uri.path());
        let segments: Vec<&str> = segments.iter().map(String::as_str).collect();
        let target = self.resolve(&segments)?;
        // A request whose query cannot be read is refused later.
        let query = Query::parse(uri.query()).unwrap_or_default();
        let verb = match (method, &target.name) {
            (&Method::GET, None) if query.flag("watch") => "watch".to_owned(),
            (&Method::GET, None) => "list".to_owned(),
            (&Method::POST, _) => "create".to_owned(),
            (&Method::PUT, _) => "update".to_owned(),
            (&Method::DELETE, None) => "deletecollection".to_owned(),
            (method, _) => method.as_str().to_lowercase(),
        };
        let selects = matches!(verb.as_str(), "list" | "watch");
        let fields = query.get("fieldSelector").filter(|_| selects);
        let fields = fields.and_then(|text| FieldSelector::parse(text).ok());
        // Another version of the kind may have objects, which this one then shows.
        let is_stored = |other: &Arc<crate::Kind>| {
            (&other.group, &other.plural) == (&target.kind.group, &target.kind.plural)
                && self.registry.advice(other).is_none()
        };
        Some(Asked {
            verb,
            is_referred: self.registry.advice(&target.kind).is_some()
                && !self.registry.all().iter().any(is_stored),
            group: target.kind.group.clone(),
            resource: target.kind.plural.clone(),
            subresource: target.subresource,
            namespace: target.namespace,
            name: target.name,
            fields: fields.unwrap_or_default(),
            is_dry_run: query.dry_run(),
        })
    }
}

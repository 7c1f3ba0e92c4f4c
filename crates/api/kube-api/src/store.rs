//! The interface of object stores, and the log of events that watches follow.

mod events;
mod memory;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use serde_json::Value;

pub use self::events::{Event, EventKind, EventLog, Read, Room};
pub use self::memory::{Journal, MemoryStore};
use crate::error::ApiError;
use crate::kinds::Kind;

/// An object that is parsed only when it is used.
///
/// Most events, and most objects that a page of a list leaves out, are never used. A parsed object
/// takes several times its size, so it is not kept. Cheap to clone.
#[derive(Clone)]
pub struct LazyObject(Form);

#[derive(Clone)]
enum Form {
    Ready(Arc<Value>),
    /// The size in bytes, and a function that parses them.
    Later(usize, Arc<dyn Fn() -> Option<Value> + Send + Sync>),
}

impl LazyObject {
    /// Creates an object that `read` parses from `size` bytes each time it is used. It is `null` if
    /// it cannot be parsed.
    pub fn later(size: usize, read: impl Fn() -> Option<Value> + Send + Sync + 'static) -> Self {
        Self(Form::Later(size, Arc::new(read)))
    }

    /// The object. `null` if it cannot be read.
    pub fn value(&self) -> Arc<Value> {
        match &self.0 {
            Form::Ready(value) => Arc::clone(value),
            Form::Later(_, read) => Arc::new(read().unwrap_or_default()),
        }
    }
}

impl From<Arc<Value>> for LazyObject {
    fn from(value: Arc<Value>) -> Self {
        Self(Form::Ready(value))
    }
}

impl std::fmt::Debug for LazyObject {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LazyObject").finish_non_exhaustive()
    }
}

/// A list of objects, and the revision from which to watch.
#[derive(Debug, Clone, Default)]
pub struct Listing {
    /// The objects, sorted by namespace and name. One that could not be read is `null`.
    pub items: Vec<LazyObject>,
    /// How many objects follow that the scope left out because of its limit.
    pub more: usize,
    /// Namespace and name of the last object in `items`, even if it cannot be read. The namespace
    /// is empty for kinds without namespaces.
    pub last: Option<(String, String)>,
    /// A watch from this revision misses nothing.
    pub revision: u64,
}

impl Listing {
    /// The objects that can be read.
    pub fn objects(&self) -> impl Iterator<Item = Arc<Value>> {
        let objects = self.items.iter().map(LazyObject::value);
        objects.filter(|object| !object.is_null())
    }
}

/// Selects objects of a kind: all, those of a namespace, or one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Scope<'a> {
    /// Only objects of this namespace.
    pub namespace: Option<&'a str>,
    /// Only objects with this name.
    pub name: Option<&'a str>,
    /// Only objects that a list shows after this namespace and name, even if no such object exists.
    /// The namespace is empty for kinds without namespaces.
    pub after: Option<(&'a str, &'a str)>,
    /// At most this many objects.
    pub most: Option<usize>,
}

impl Scope<'_> {
    /// Whether an object is selected by its namespace (empty for kinds without namespaces) and
    /// name. `after` and `most` do not count.
    pub(crate) fn has(&self, (namespace, name): &(String, String)) -> bool {
        self.namespace.is_none_or(|wanted| wanted == namespace)
            && self.name.is_none_or(|wanted| wanted == name)
    }
}

/// How old the result of a read with [`Freshness::Any`] or [`Freshness::AtLeast`] may be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Staleness {
    /// How long ago this server had everything that was committed, as far as the leader has told
    /// it. `None` if that is unknown.
    pub age: Option<Duration>,
    /// The log index that this server had applied, if the objects are in a single log.
    pub index: Option<u64>,
}

/// How new the result of a read must be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Freshness {
    /// The result has everything that was committed before the request.
    Latest,
    /// The result is what this server has (`resourceVersion=0`).
    Any,
    /// The result has at least this revision.
    AtLeast(u64),
}

/// Stores objects. Implementations set `metadata.resourceVersion` in all objects that they return.
#[async_trait]
pub trait Store: Send + Sync + 'static {
    /// Reads one object.
    ///
    /// # Errors
    /// 404, or why the object cannot be read.
    async fn get(
        &self,
        kind: &Kind,
        namespace: Option<&str>,
        name: &str,
        freshness: Freshness,
    ) -> Result<Arc<Value>, ApiError>;

    /// Lists objects of a kind.
    ///
    /// # Errors
    /// Why the objects cannot be read.
    async fn list(
        &self,
        kind: &Kind,
        scope: Scope<'_>,
        freshness: Freshness,
    ) -> Result<Listing, ApiError>;

    /// Lists objects as they were at an earlier revision. Any server may have returned that
    /// revision.
    ///
    /// # Errors
    /// 410 when later changes are no longer kept, 504 when the revision is not reached yet, or why
    /// the objects cannot be read.
    async fn list_as_of(
        &self,
        kind: &Kind,
        scope: Scope<'_>,
        revision: u64,
    ) -> Result<Listing, ApiError>;

    /// How old the result of a stale read of these objects may be. `None` if the store has no other
    /// copy, so that reads are never stale.
    fn staleness(&self, kind: &Kind, scope: Scope<'_>) -> Option<Staleness> {
        let _ = (kind, scope);
        None
    }

    /// Writes a new object.
    ///
    /// # Errors
    /// 409 `AlreadyExists`, or why the object cannot be written.
    async fn create(&self, kind: &Kind, object: Value) -> Result<Arc<Value>, ApiError>;

    /// Replaces an object if its revision is still `expected`.
    ///
    /// # Errors
    /// 409 `Conflict`, 404, or why the object cannot be written.
    async fn update(
        &self,
        kind: &Kind,
        object: Value,
        expected: u64,
    ) -> Result<Arc<Value>, ApiError>;

    /// Removes an object if its revision is still `expected`. Returns the revision of the removal.
    ///
    /// # Errors
    /// 409 `Conflict`, 404, or why the object cannot be removed.
    async fn remove(
        &self,
        kind: &Kind,
        namespace: Option<&str>,
        name: &str,
        expected: u64,
    ) -> Result<u64, ApiError>;

    /// The log that watches of these objects follow. It may also have events of other objects. A
    /// watch can continue from any revision that a read of the same scope returned, here or at
    /// another server.
    fn events(&self, kind: &Kind, scope: Scope<'_>) -> &EventLog;
}

/// The namespace (empty for kinds without namespaces) and name of an object.
pub(crate) fn names(object: &Value) -> (String, String) {
    let text = |key: &str| {
        object
            .get("metadata")
            .and_then(|metadata| metadata.get(key))
            .and_then(Value::as_str)
            .unwrap_or_default()
            .to_owned()
    };
    (text("namespace"), text("name"))
}

/// The revision in an object's metadata.
pub fn revision_of(object: &Value) -> u64 {
    object
        .pointer("/metadata/resourceVersion")
        .and_then(Value::as_str)
        .and_then(|text| text.parse().ok())
        .unwrap_or(0)
}

/// Sets the revision in an object's metadata.
pub fn set_revision(object: &mut Value, revision: u64) {
    object["metadata"]["resourceVersion"] = revision.to_string().into();
}

/// 409: another client has changed the object.
pub fn modified(kind: &Kind, name: &str) -> ApiError {
    ApiError::conflict(format!(
        "Operation cannot be fulfilled on {} \"{name}\": the object has been modified; please apply your changes to the latest version and try again",
        kind.plural
    ))
    .about(&kind.group, &kind.plural, name)
}

//! Namespaces that a site's operator gives to the federation, or takes back, while they run.

use async_trait::async_trait;
use krake_model::AppUid;
use serde_json::Value;

use crate::{BackendError, Workload};

/// What a namespace of the backend contains.
#[derive(Debug, Clone, Default)]
pub struct Contents {
    /// Its objects, each in one version of its kind.
    pub objects: Vec<Value>,
    /// The kinds that could not be listed, as `group/version/Kind`, with the reason.
    pub unread: Vec<(String, String)>,
    /// The Pod Security level that it enforces.
    pub pod_security: Option<String>,
}

/// A namespace that the federation lets go.
#[derive(Debug, Clone, Default)]
pub struct Release {
    /// Its name at the backend.
    pub place: String,
    /// The applications that run in it.
    pub apps: Vec<AppUid>,
    /// Merge patches with what only the federation has of its plain objects. Each names its object.
    pub patches: Vec<Value>,
    /// The Secrets in which Helm keeps its releases.
    pub helm: Vec<Value>,
}

/// Hands namespaces over. No call restarts or deletes a workload, and each can be repeated.
#[async_trait]
pub trait Adoption: Send + Sync {
    /// Reads a namespace. `None` if the backend has none of this name. A kind with several versions
    /// is read in the one among `preferred`, which are `group/version/Kind`.
    ///
    /// # Errors
    /// When the backend does not answer.
    async fn contents(
        &self,
        namespace: &str,
        preferred: &[String],
    ) -> Result<Option<Contents>, BackendError>;

    /// Why the backend could not take its objects over as this workload, without restarting a pod.
    /// Changes nothing.
    ///
    /// # Errors
    /// When the backend does not answer.
    async fn obstacles(&self, workload: &Workload) -> Result<Vec<String>, BackendError>;

    /// Makes a namespace the place of the federation's namespace of the same name. An apply then
    /// takes over each object whose UID is that of its plain object. `objects` are these.
    ///
    /// # Errors
    /// When the namespace cannot be changed.
    async fn mark(&self, namespace: &str, objects: &[Value]) -> Result<(), BackendError>;

    /// Undoes [`Adoption::mark`].
    ///
    /// # Errors
    /// When the namespace cannot be changed.
    async fn unmark(&self, namespace: &str) -> Result<(), BackendError>;

    /// Whether the federation's namespace was adopted here.
    ///
    /// # Errors
    /// When the backend does not answer.
    async fn is_adopted(&self, namespace: &str) -> Result<bool, BackendError>;

    /// The name that the federation's namespace has at the backend, if it has one.
    ///
    /// # Errors
    /// When the backend does not answer, or would not let [`Adoption::release`] change it.
    async fn place_to_release(&self, namespace: &str) -> Result<Option<String>, BackendError>;

    /// Removes all marks of Krake from a namespace and its objects, and forgets its applications.
    /// The node applies and deletes none of them in the meantime.
    ///
    /// # Errors
    /// The first object that could not be changed.
    async fn release(&self, release: &Release) -> Result<(), BackendError>;
}

//! The pods or machines of applications, for their users.

use async_trait::async_trait;
use bytes::Bytes;
use http_body_util::combinators::UnsyncBoxBody;
use krake_model::AppKey;
use serde_json::Value;

use crate::BackendError;

/// Something that runs for an application, and that its users may look into.
#[derive(Debug, Clone, PartialEq)]
pub struct Instance {
    /// The application.
    pub app: AppKey,
    /// Its description, in the form of a Kubernetes pod.
    pub pod: Value,
}

/// How a user wants an instance to be deleted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Ending {
    /// The time that it gets to stop, in seconds. `None` means its own grace period.
    pub grace_seconds: Option<u32>,
    /// Only check whether it would be deleted.
    pub is_dry_run: bool,
}

/// The answer to [`Instances::proxy`]. If it switches protocols, its extensions have the
/// connection.
pub type Answer = http::Response<UnsyncBoxBody<Bytes, Box<dyn std::error::Error + Send + Sync>>>;

/// Shows users the pods or machines of their applications.
#[async_trait]
pub trait Instances: Send + Sync {
    /// Lists what runs for the applications of a namespace of the federation, or of all. With a
    /// `name`, only that instance is wanted. Nothing that others run at the backend may be among
    /// them.
    ///
    /// # Errors
    /// When the backend does not answer.
    async fn list_instances(
        &self,
        namespace: Option<&str>,
        name: Option<&str>,
    ) -> Result<Vec<Instance>, BackendError>;

    /// A number that changes when [`Instances::list_instances`] may answer differently. It costs
    /// the backend nothing. `None` if the driver cannot tell.
    fn instances_version(&self) -> Option<u64> {
        None
    }

    /// Passes a user's request on to an instance. `part` is `events`, or `log`, `exec`, `attach` or
    /// `portforward` with the query and the protocols that Kubernetes has for them.
    ///
    /// # Errors
    /// When the backend does not answer, or offers no such part.
    async fn proxy(
        &self,
        instance: &Instance,
        part: &str,
        request: http::Request<()>,
    ) -> Result<Answer, BackendError>;

    /// Deletes the instance with this UID, so that its controller replaces it. Returns the instance
    /// as the deletion has left it, or `None` if no instance has this name and UID.
    ///
    /// # Errors
    /// When the backend does not answer, or refuses.
    async fn delete_instance(
        &self,
        instance: &Instance,
        ending: Ending,
    ) -> Result<Option<Value>, BackendError>;
}

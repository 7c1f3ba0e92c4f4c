//! The pods or machines of applications, for their users.

use async_trait::async_trait;
use bytes::Bytes;
use http_body_util::combinators::UnsyncBoxBody;
use krake_model::AppKey;
use serde_json::Value;

use crate::{Alteration, BackendError, Code, Dependent, DependentKind};

/// Something that runs for an application, and that its users may look into.
#[derive(Debug, Clone, PartialEq)]
pub struct Instance {
    /// The application.
    pub app: AppKey,
    /// Its description, in the form of a Kubernetes pod.
    pub pod: Value,
}

/// The answer to [`Instances::proxy`]. If it switches protocols, its extensions have the
/// connection.
pub type Answer = http::Response<UnsyncBoxBody<Bytes, Box<dyn std::error::Error + Send + Sync>>>;

/// Shows users the pods or machines of their applications, and the other dependents.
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

    /// Lists the instances with some labels, which are given as a selector. It may list more.
    ///
    /// # Errors
    /// When the backend does not answer.
    async fn select_instances(
        &self,
        namespace: Option<&str>,
        _labels: &str,
    ) -> Result<Vec<Instance>, BackendError> {
        self.list_instances(namespace, None).await
    }

    /// A number that changes when the instances or the claims may have changed. It costs the
    /// backend nothing. `None` if the driver cannot tell.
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

    /// Lists the Jobs or the claims that controllers have created for the applications of a
    /// namespace of the federation, or of all. Components are not among them.
    ///
    /// # Errors
    /// When the backend does not answer.
    async fn list_dependents(
        &self,
        _kind: DependentKind,
        _namespace: Option<&str>,
    ) -> Result<Vec<Dependent>, BackendError> {
        Ok(Vec::new())
    }

    /// Alters a dependent or an instance that the backend has listed. Returns the object as the
    /// change has left it, or `None` if no object has its name and UID any more.
    ///
    /// # Errors
    /// When the backend does not answer, or refuses.
    async fn alter_dependent(
        &self,
        (kind, _object): (DependentKind, &Value),
        _alteration: &Alteration,
        _is_dry_run: bool,
    ) -> Result<Option<Value>, BackendError> {
        let text = format!(
            "this backend has no {} that users can change",
            kind.plural()
        );
        Err(BackendError::new(Code::Unsupported, text))
    }

    /// Reads the Job that the backend has kept after the removal of its application, for the logs of
    /// its pods. `namespace` is that of the federation.
    ///
    /// # Errors
    /// When the backend does not answer.
    async fn kept_job(&self, _namespace: &str, _name: &str) -> Result<Option<Value>, BackendError> {
        Ok(None)
    }

    /// Lists the events of the components and the dependents with this kind and name, in a
    /// namespace of the federation. [`Instances::proxy`] has those of instances.
    ///
    /// # Errors
    /// When the backend does not answer.
    async fn list_events(
        &self,
        _namespace: &str,
        _kind_and_name: (&str, &str),
    ) -> Result<Vec<Value>, BackendError> {
        Ok(Vec::new())
    }
}

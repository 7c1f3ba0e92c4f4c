//! The fake backend has no pods.

use async_trait::async_trait;
use krake_driver::{Answer, Backend, BackendError, Instance, Instances};

use crate::agent::tests::Probe;

#[async_trait]
impl Instances for Probe {
    async fn list_instances(
        &self,
        _: Option<&str>,
        _: Option<&str>,
    ) -> Result<Vec<Instance>, BackendError> {
        Ok(Vec::new())
    }

    async fn proxy(
        &self,
        _: &Instance,
        part: &str,
        _: axum::http::Request<()>,
    ) -> Result<Answer, BackendError> {
        Err(self.lacks(part))
    }
}

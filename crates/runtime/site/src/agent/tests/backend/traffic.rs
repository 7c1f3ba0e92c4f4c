//! The fake backend has nothing for a gateway to dial.

use async_trait::async_trait;
use krake_driver::{BackendError, Traffic};
use krake_model::traffic::Wiring;

use crate::agent::tests::Probe;

#[async_trait]
impl Traffic for Probe {
    async fn wiring(&self) -> Result<Wiring, BackendError> {
        Ok(Default::default())
    }

    async fn wiring_changed(&self) {
        std::future::pending::<()>().await;
    }
}

//! [`Probe`] behind the driver interface.

mod copies;
mod instances;
mod traffic;
mod volumes;

use async_trait::async_trait;
use krake_driver::{Backend, BackendError, Capabilities, Code, Inventory};

use super::{Health, Probe};

#[async_trait]
impl Backend for Probe {
    fn kind(&self) -> &'static str {
        "probe"
    }

    async fn identity(&self) -> Result<Option<String>, BackendError> {
        let silent = || BackendError::new(Code::Unreachable, "no answer");
        let identity = self.identity.ok_or_else(silent)?;
        Ok(Some(identity.to_owned()))
    }

    async fn inventory(&self) -> Result<Inventory, BackendError> {
        Ok(Inventory::default())
    }

    async fn ping(&self) -> bool {
        if self.health == Health::Hangs {
            std::future::pending::<()>().await;
        }
        self.health == Health::Answers
    }

    async fn connection_lost(&self) {
        if self.health != Health::Dead {
            std::future::pending::<()>().await;
        }
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities {
            leases: true,
            exchanges: self.room.is_some(),
            ..Default::default()
        }
    }
}

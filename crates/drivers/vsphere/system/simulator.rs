//! A simulator that ends with its test.

use std::sync::Arc;

use anyhow::Result;
use krake_driver::Backend;
use krake_machines::Site;
use krake_model::FederationId;
use krake_testnet::process::{self, ProcessId};
use krake_testnet::progress::Progress;
use krake_testnet::{ports, vsphere};
use krake_vsphere_driver::Settings;
use serde_json::Value;

pub(crate) struct Simulator {
    pub(crate) directory: tempfile::TempDir,
    pub(crate) port: u16,
    pub(crate) processes: Vec<ProcessId>,
}

pub(crate) fn site() -> Site {
    Site {
        federation: FederationId::from_bytes([7; 32]),
        name: "site".to_owned(),
        backend: "vsphere".to_owned(),
        namespaces: Vec::new(),
    }
}

impl Simulator {
    pub(crate) async fn start() -> Result<Self> {
        let directory = tempfile::tempdir()?;
        let port = ports::allocate(directory.path(), 1)?[0];
        let started = vsphere::start(directory.path(), port, &Progress::quiet()).await?;
        Ok(Self {
            directory,
            port,
            processes: started.into_iter().map(|(_, id)| id).collect(),
        })
    }

    /// A new driver, with changed settings.
    pub(crate) fn open(&self, change: impl FnOnce(&mut Settings)) -> Result<Arc<dyn Backend>> {
        let mut table = vsphere::backend(self.directory.path(), self.port);
        table.remove("kind");
        let mut settings: Settings = table.try_into()?;
        change(&mut settings);
        settings.check().map_err(anyhow::Error::msg)?;
        Ok(Arc::new(krake_vsphere_driver::open(&settings, site())?))
    }

    pub(crate) async fn inventory(&self) -> Result<Value> {
        vsphere::inventory(self.directory.path(), self.port).await
    }

    pub(crate) async fn act(&self, action: &str) -> Result<()> {
        vsphere::act(self.directory.path(), self.port, action).await
    }
}

impl Drop for Simulator {
    fn drop(&mut self) {
        process::kill_blocking(&self.processes);
    }
}

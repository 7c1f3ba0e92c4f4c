//! The fake backend notes what is applied, and observes what the test has set.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use krake_driver::{Backend, BackendError, Code, Copies, Deletion, Observed, Workload};
use krake_model::{AppUid, Epoch};
use tokio::sync::broadcast;

use crate::agent::tests::{Probe, known};

#[async_trait]
impl Copies for Probe {
    async fn admit(&self, workload: &Workload) -> Result<(), BackendError> {
        self.admitted.lock().push(workload.app.name.clone());
        Ok(())
    }

    async fn check_capacity(
        &self,
        _: &Workload,
        promised: &[Arc<Workload>],
    ) -> Result<(), BackendError> {
        // Another question may come meanwhile.
        tokio::time::sleep(Duration::from_millis(20)).await;
        let is_full = self.room.is_some_and(|room| promised.len() >= room);
        let full = || BackendError::new(Code::NoCapacity, "no machine has 1 CPU free");
        if is_full { Err(full()) } else { Ok(()) }
    }

    async fn is_accounted(&self, workload: &Workload) -> bool {
        // It never learns of the pods of this application.
        workload.app.name != "app-2"
    }

    async fn apply(&self, workload: &Workload) -> Result<(), BackendError> {
        self.applied.lock().push(workload.components.clone());
        // The agent applies it repeatedly, since the backend never has any of it.
        let _ = self.known.try_send(known(&self.catalog));
        let refusal = self.refusal.map(|code| BackendError::new(code, "no"));
        refusal.map_or(Ok(()), Err)
    }

    async fn observe(&self) -> Result<Vec<Observed>, BackendError> {
        Ok(Vec::new())
    }

    async fn observe_one(&self, _: AppUid) -> Result<Option<Observed>, BackendError> {
        Ok(self.observed.clone())
    }

    fn watch(&self) -> broadcast::Receiver<AppUid> {
        broadcast::channel(1).1
    }

    async fn adopt(&self, _: &Workload) -> Result<(), BackendError> {
        Ok(())
    }

    async fn delete(&self, _: AppUid, _: Epoch) -> Result<Deletion, BackendError> {
        Ok(self.deletion.clone())
    }

    async fn fence(&self, _: AppUid) -> Result<(), BackendError> {
        Ok(())
    }

    async fn collect_garbage(&self) -> Result<(), BackendError> {
        Ok(())
    }

    async fn renew_lease(&self, _: AppUid, _: Duration) -> Result<(), BackendError> {
        Err(self.lacks("leases"))
    }
}

//! The fake backend has no volumes.

use async_trait::async_trait;
use krake_driver::{BackendError, Claim, VolumeChange, Volumes};
use krake_model::volume::KeptVolume;
use krake_model::{AppKey, AppUid};

use crate::agent::tests::Probe;

#[async_trait]
impl Volumes for Probe {
    async fn claims(&self, _: AppUid) -> Result<Vec<Claim>, BackendError> {
        Ok(Vec::new())
    }

    async fn kept_volumes(&self) -> Result<Vec<KeptVolume>, BackendError> {
        Ok(Vec::new())
    }

    async fn change_volume(&self, change: &VolumeChange) -> Result<(), BackendError> {
        panic!("it has no volumes: {change:?}")
    }

    async fn has_claims(&self, _: &AppKey, _: &[String]) -> Result<bool, BackendError> {
        Ok(false)
    }
}

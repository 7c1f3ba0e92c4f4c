//! The volumes of applications at a backend.

use async_trait::async_trait;
use krake_model::origin::Origin;
use krake_model::volume::{Keeping, KeptVolume};
use krake_model::{AppKey, AppUid, Timestamp};

use crate::{BackendError, Workload};

/// A claim for storage that belongs to an application, and is not kept.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Claim {
    /// The name by which the application knows it.
    pub name: String,
    /// Where the backend has it.
    pub location: String,
    /// The component that it comes from, as `Kind/name`.
    pub source: String,
    /// Whether the backend's own rules keep it after its application is deleted.
    pub outlasts: bool,
    /// When it was created. `None` if it may have had data from the start.
    pub created: Option<Timestamp>,
    /// What [`Volumes::note_origin`] has stored, or its note had while it was kept.
    pub origin: Option<Origin>,
}

/// A change of a volume. Each one is idempotent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VolumeChange {
    /// Take the volume at this location from its application, so that neither an apply nor a
    /// deletion removes it. Store the note with it.
    Keep(String, Keeping),
    /// Give a kept volume to an application, under the name that its claim had.
    Reuse(KeptVolume, AppUid),
    /// Give a kept volume another name, so that a new claim can have its present one.
    SetAside(KeptVolume),
    /// Delete a kept volume with its data. Refused while something uses it.
    Delete(KeptVolume),
}

/// Lists the claims of applications, and keeps volumes that outlast them.
#[async_trait]
pub trait Volumes: Send + Sync {
    /// Reads the claims of an application, as they are now. [`crate::Copies::apply`] and
    /// [`crate::Copies::delete`] may delete them, so the node first keeps those that have to stay.
    ///
    /// # Errors
    /// When the backend does not answer.
    async fn claims(&self, uid: AppUid) -> Result<Vec<Claim>, BackendError>;

    /// Reads the bound claims in Krake's namespaces that no object owns, as volumes of the plain
    /// objects there. The node leaves out those that a manifest creates or names.
    ///
    /// # Errors
    /// When the backend does not answer.
    async fn unowned_claims(&self) -> Result<Vec<KeptVolume>, BackendError> {
        Ok(Vec::new())
    }

    /// Waits until a claim has changed that is kept, or beside an application.
    async fn claims_changed(&self) {
        std::future::pending().await
    }

    /// Reads the claims that a new copy would take over, because an earlier one has left them
    /// without a note.
    ///
    /// # Errors
    /// When the backend does not answer.
    async fn left_claims(&self, _workload: &Workload) -> Result<Vec<Claim>, BackendError> {
        Ok(Vec::new())
    }

    /// Reads the volumes that this site keeps, as they are now.
    ///
    /// # Errors
    /// When the backend does not answer.
    async fn kept_volumes(&self) -> Result<Vec<KeptVolume>, BackendError>;

    /// Changes a volume.
    ///
    /// # Errors
    /// When the change is not complete. The node then reads the volumes again.
    async fn change_volume(&self, change: &VolumeChange) -> Result<(), BackendError>;

    /// Stores an origin with the claim at this location. A backend that cannot do so ignores the
    /// call, and the origins of its volumes stay unknown.
    ///
    /// # Errors
    /// When the backend does not answer, or refuses.
    async fn note_origin(&self, _location: &str, _origin: &Origin) -> Result<(), BackendError> {
        Ok(())
    }

    /// Whether an application would find claims of all these names here.
    ///
    /// # Errors
    /// When the backend does not answer.
    async fn has_claims(&self, app: &AppKey, names: &[String]) -> Result<bool, BackendError>;
}

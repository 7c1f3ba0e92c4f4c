//! The objects and reports of transfers, as pure functions. `backend/transfers.rs` acts on them.
//!
//! No object of a transfer has its application's label. So it outlasts the copy, and neither the
//! guard nor a user sees it as a part of the application.

pub(crate) mod claims;
pub(crate) mod placement;
pub(crate) mod pods;
pub(crate) mod policies;
pub(crate) mod proof;
pub(crate) mod report;
pub(crate) mod security;
pub(crate) mod sidecar;
pub(crate) mod snapshots;
pub(crate) mod templates;
#[cfg(test)]
pub(crate) mod tests;
pub(crate) mod volumes;

use krake_driver::{BackendError, Code, TransferOrder};
use krake_model::keys::TRANSFER;
use krake_model::{AppKey, AppUid, Epoch, Viewed as _};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The page of the manual for operators.
pub(crate) const MANUAL: &str = "docs/operate/transfers.md";

/// What an object says about its transfer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Note {
    pub(crate) app: AppKey,
    pub(crate) uid: AppUid,
    pub(crate) epoch: Epoch,
    /// The part of a mover, or the source of a claim.
    pub(crate) of: String,
}

impl Note {
    pub(crate) fn new(order: &TransferOrder, of: &str) -> Self {
        Self {
            app: order.workload.app.clone(),
            uid: order.workload.uid,
            epoch: order.workload.epoch,
            of: of.to_owned(),
        }
    }
}

/// Reads an annotation that has JSON.
pub(crate) fn noted<T: DeserializeOwned>(object: &Value, key: &str) -> Option<T> {
    serde_json::from_str(object.view().annotation(key)?).ok()
}

pub(crate) fn named<'a>(objects: &'a [Value], name: &str) -> Option<&'a Value> {
    objects.iter().find(|object| object.view().name() == name)
}

/// The id of the transfer to which an object belongs.
pub(crate) fn transfer_of(object: &Value) -> Option<&str> {
    object.view().label(TRANSFER)
}

/// An error that ends a move.
pub(crate) fn refused(message: impl Into<String>) -> BackendError {
    BackendError::new(Code::Forbidden, message)
}

/// An error that waiting may resolve.
pub(crate) fn busy(message: impl Into<String>) -> BackendError {
    BackendError::new(Code::Busy, message)
}

//! What a site's gateway needs from its backend.

use std::collections::BTreeSet;
use std::sync::Arc;

use async_trait::async_trait;
use krake_model::traffic::{Mirrors, Wiring};

use crate::BackendError;

/// The ids of those [`Wiring::checks`] that have accepted a connection. `None`: no gateway tries
/// them, so machines are ready when they are powered on.
pub type Answered = Option<Arc<BTreeSet<String>>>;

/// Connects the applications of a backend with the site's gateway.
#[async_trait]
pub trait Traffic: Send + Sync {
    /// The addresses that the backend's gateway may dial, and those from which it is called. They
    /// must come from the backend itself, never from a manifest.
    ///
    /// # Errors
    /// While they are not known completely.
    async fn wiring(&self) -> Result<Wiring, BackendError>;

    /// Returns when [`Traffic::wiring`] or the effect of [`Traffic::mirror`] may have changed since
    /// the last call.
    async fn wiring_changed(&self);

    /// Tells what the gateway has found. Before the first call it is `None`.
    fn note_answers(&self, _answered: Answered) {}

    /// The only namespaces that may have mirrors here. Empty means all.
    fn admitted(&self) -> Vec<String> {
        Vec::new()
    }

    /// Makes exactly these Services exist in their namespaces, and lead to the gateway unless their
    /// own application serves here. Returns whether a part has to wait, so that the node calls
    /// again soon.
    ///
    /// # Errors
    /// The first one that could not be changed. All others were tried.
    async fn mirror(&self, _mirrors: Mirrors) -> Result<bool, BackendError> {
        Ok(false)
    }
}

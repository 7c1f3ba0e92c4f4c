//! The agent's part in the release of a namespace: it keeps away from the copies, then forgets them.

use std::time::Duration;

use krake_agent::orders::LAST;
use krake_model::{AppKey, AppUid};

use super::removal::bare;
use super::{Agent, SiteBackend};
use crate::frozen;

/// How often a release looks whether the agent still works on an application.
pub(super) const IDLE_PAUSE: Duration = Duration::from_millis(50);

impl Agent {
    /// Whether the agent must neither apply nor remove an application.
    pub(super) fn is_being_released(&self, app: &AppKey) -> bool {
        let federation = &self.inner.federation;
        frozen::is_released(&federation.catalog, app, &federation.site)
    }

    /// Waits until an apply or a removal that began before the release has ended.
    pub(crate) async fn until_idle(&self, app: &AppKey) {
        while self.inner.work.lock().queue.is_busy(app) {
            tokio::time::sleep(IDLE_PAUSE).await;
        }
    }

    /// Forgets a copy that has no mark of Krake any more.
    pub(crate) async fn forget_released(&self, backend: &SiteBackend, app: &AppKey, uid: AppUid) {
        backend.reservations.lock().release(&uid);
        self.gone(bare(app, uid, &backend.name, LAST)).await;
        // Its kept volumes have become ordinary claims.
        self.inner.volumes.notify_one();
    }

    /// Whether applications of a namespace have run here, and none does now.
    pub(crate) fn has_released(&self, namespace: &str) -> bool {
        self.inner.ledger.has_only_ended(namespace)
    }
}

//! The agent's part in the release of a namespace: it keeps away from the copies, then forgets them.

use krake_agent::orders::LAST;
use krake_model::{AppKey, AppUid};
use krake_node_catalog::frozen;

use super::Copies;
use super::removal::bare;
use crate::agent::SiteBackend;

impl Copies {
    /// Whether the agent must neither apply nor remove an application.
    pub(crate) fn is_being_released(&self, app: &AppKey) -> bool {
        let federation = &self.context.federation;
        frozen::is_released(&federation.catalog, app, &federation.site)
    }

    /// Waits until an apply or a removal that began before the release has ended.
    pub(crate) async fn until_idle(&self, app: &AppKey) {
        self.context.until_idle(|one| one == app).await;
    }

    /// Forgets a copy that has no mark of Krake any more.
    pub(crate) async fn forget_released(&self, backend: &SiteBackend, app: &AppKey, uid: AppUid) {
        backend.reservations.lock().release(&uid);
        self.gone(bare(app, uid, &backend.name, LAST)).await;
        // Its kept volumes have become ordinary claims.
        self.storage.refresh();
    }

    /// Whether applications of a namespace have run here, and none does now.
    pub(crate) fn has_released(&self, namespace: &str) -> bool {
        self.context.ledger.has_only_ended(namespace)
    }
}

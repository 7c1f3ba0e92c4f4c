//! When a backend's inventory is read next. In between, a cheap probe notices that the backend has
//! fallen silent.

use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::agent::SiteBackend;

/// The time from one inventory to the next.
pub(crate) const INVENTORY_INTERVAL: Duration = Duration::from_secs(5);
/// The same after a copy has become ready, or a pod was scheduled or has ended.
const BUSY_INTERVAL: Duration = Duration::from_millis(500);
/// How often a backend is asked in between whether it answers.
pub(crate) const PROBE_INTERVAL: Duration = Duration::from_millis(1700);
/// If the answer takes longer, the inventory is read. Only that says whether the backend is silent.
const PROBE_TIME: Duration = Duration::from_secs(1);

/// Waits until the inventory that was begun at `last` has to be read again. Returns when the oldest
/// question without an answer was asked, or the present time.
pub(crate) async fn until_inventory_is_due(backend: &SiteBackend, last: Instant) -> Instant {
    let has_settled = async {
        sleep_until(last + BUSY_INTERVAL).await;
        backend.has_settled.notified().await;
    };
    tokio::pin!(has_settled);
    loop {
        tokio::select! {
            biased;
            () = sleep_until(last + INVENTORY_INTERVAL) => return Instant::now(),
            () = &mut has_settled => return Instant::now(),
            () = sleep(PROBE_INTERVAL) => {}
            () = backend.driver.connection_lost() => {}
        }
        let asked = Instant::now();
        let has_answered = backend.inventory.lock().is_ok();
        if has_answered && timeout(PROBE_TIME, backend.driver.ping()).await != Ok(true) {
            return asked;
        }
    }
}

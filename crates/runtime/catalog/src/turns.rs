//! Lets one write at a time work on something, at this node.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;
use tokio::time::Instant;

/// The turn of one write. The next one starts when this is dropped.
pub type Turn = OwnedMutexGuard<()>;

/// A queue for each key that has writes.
#[derive(Debug, Default)]
pub struct Turns(Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<()>>>>);

impl Turns {
    /// Waits for the earlier writes with this key. `None` if they take until the deadline.
    pub async fn take(&self, key: String, deadline: Instant) -> Option<Turn> {
        let queue = {
            let mut all = self.0.lock();
            all.retain(|_, queue| Arc::strong_count(queue) > 1);
            Arc::clone(all.entry(key).or_default())
        };
        let turn = tokio::time::timeout_at(deadline, queue.lock_owned());
        turn.await.ok()
    }
}

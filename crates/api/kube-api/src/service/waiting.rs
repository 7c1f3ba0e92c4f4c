//! Limits how many objects wait until clients receive them.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::error::ApiError;

/// Lists of up to this many objects are short and need no room. This is one page of kubectl's.
const SHORT: usize = 500;

/// Room for objects that wait until clients receive them. It limits long lists, and the first
/// objects of watches. Each takes some 300 bytes, and keeps the version of that moment in memory.
/// Cheap to clone.
#[derive(Debug, Clone)]
pub struct Waiting {
    objects: usize,
    room: Arc<Semaphore>,
}

impl Default for Waiting {
    fn default() -> Self {
        Self::new(3_000_000)
    }
}

impl Waiting {
    /// Creates room for this many objects.
    pub fn new(objects: usize) -> Self {
        let room = Arc::new(Semaphore::new(objects));
        Self { objects, room }
    }

    /// Takes room for this many objects, or all of the room if they are more.
    pub(super) fn take(&self, objects: usize) -> Result<Option<OwnedSemaphorePermit>, ApiError> {
        if objects <= SHORT {
            return Ok(None);
        }
        let objects = u32::try_from(objects.min(self.objects)).unwrap_or(u32::MAX);
        let taken = Arc::clone(&self.room).try_acquire_many_owned(objects);
        taken.map(Some).map_err(|_| {
            let message = "this node is sending as many objects in long lists as it can: try again, use another node, or read the list in pages without selectors (limit=500)";
            ApiError {
                retry_after: Some(1),
                ..ApiError::new(429, "TooManyRequests", message)
            }
        })
    }
}

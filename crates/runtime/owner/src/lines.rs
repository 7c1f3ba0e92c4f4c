//! Limits the requests for capacity that this owner has open at each backend.
//!
//! An application that waits for its turn takes no worker, so a slow site delays no other work.
//! Each urgency has a line of its own.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use krake_model::AppKey;
use krake_model::decision::Target;
use krake_node_catalog::clock::steady_now;
use krake_owner::bursts::{Stall, Urgency};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};

/// How often an application in a line checks whether the backend has stalled.
const STALL_CHECK: Duration = Duration::from_secs(1);

/// The permission to have one request open.
pub(super) type Turn = OwnedSemaphorePermit;

/// The requests of one urgency to one backend.
pub(super) struct Line {
    pub(super) urgency: Urgency,
    turns: Arc<Semaphore>,
    /// The applications at one site that wait for a turn.
    pub(super) waiting: Mutex<BTreeSet<AppKey>>,
    pub(super) stall: Mutex<Stall>,
}

/// All lines of an owner.
#[derive(Default)]
pub(super) struct Lines {
    all: Mutex<BTreeMap<(Target, Urgency), Arc<Line>>>,
    /// The turns that have come, until the next reconciliation of their application.
    pub(super) come: Mutex<BTreeMap<AppKey, Turn>>,
}

impl Lines {
    pub(super) fn to(&self, target: &Target, urgency: Urgency) -> Arc<Line> {
        let new = || {
            Arc::new(Line {
                urgency,
                turns: Arc::new(Semaphore::new(urgency.open_max())),
                waiting: Mutex::default(),
                stall: Mutex::default(),
            })
        };
        Arc::clone(
            self.all
                .lock()
                .entry((target.clone(), urgency))
                .or_insert_with(new),
        )
    }
}

impl Line {
    /// Whether the backend has decided no request for too long.
    pub(super) fn has_stalled(&self) -> bool {
        self.stall.lock().is_too_long(self.urgency, steady_now())
    }

    /// The turn that an application has in this line, or a free one.
    pub(super) fn try_turn(&self, held: Option<Turn>) -> Option<Turn> {
        held.filter(|turn| Arc::ptr_eq(turn.semaphore(), &self.turns))
            .or_else(|| Arc::clone(&self.turns).try_acquire_owned().ok())
    }

    /// Waits for a turn. `None`: the backend has stalled, or the application cannot wait longer.
    pub(super) async fn turn(&self) -> Option<Turn> {
        let ([limit, _], begun) = (self.urgency.waits(), Instant::now());
        let mut turn = std::pin::pin!(Arc::clone(&self.turns).acquire_owned());
        loop {
            match timeout(STALL_CHECK, &mut turn).await {
                Ok(turn) => return turn.ok(),
                Err(_) if self.has_stalled() || begun.elapsed() >= limit => return None,
                Err(_) => {}
            }
        }
    }
}

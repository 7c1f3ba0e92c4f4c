//! The changes of the catalog, for controllers and for readers that need their order.

use std::sync::Arc;

use krake_consensus::Batch;
use krake_model::Revision;
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::{RecvError, TryRecvError};

use crate::catalog::Catalog;

/// The commands that change keys under some prefixes. Missed ones appear as a [`Batch::reset`] of
/// all groups.
#[derive(Debug)]
pub struct Watch {
    pub(super) rounds: Receiver<Arc<[Batch]>>,
    pub(super) shards: u16,
}

impl Watch {
    /// Waits for the next commands. It can be cancelled without a loss.
    pub async fn next(&mut self) -> Arc<[Batch]> {
        match self.rounds.recv().await {
            Ok(batches) => batches,
            Err(RecvError::Lagged(_)) => self.missed(),
            Err(RecvError::Closed) => std::future::pending().await,
        }
    }

    /// The next commands, if they are here already.
    pub fn try_next(&mut self) -> Option<Arc<[Batch]>> {
        match self.rounds.try_recv() {
            Ok(batches) => Some(batches),
            Err(TryRecvError::Lagged(_)) => Some(self.missed()),
            Err(TryRecvError::Empty | TryRecvError::Closed) => None,
        }
    }

    /// Drops the commands that wait, because the caller is about to read everything.
    pub fn skip(&mut self) {
        self.rounds = self.rounds.resubscribe();
    }

    fn missed(&self) -> Arc<[Batch]> {
        let reset = |group| Batch {
            group,
            revision: Revision::NONE,
            reset: true,
            changes: Arc::default(),
        };
        let groups = Catalog::all_groups(self.shards).into_iter();
        groups.map(reset).collect()
    }
}

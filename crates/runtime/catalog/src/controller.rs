//! The one loop that follows the catalog.
//!
//! A [`Reconciler`] says which keys a change affects, and brings one key in line with the current
//! state. [`start`] does the rest: the watch, missed changes, elections, the queue, retries, panics
//! and a tracing span.

mod queue;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::hash::Hash;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::OptionFuture;
use krake_consensus::{Batch, GroupStatus};
use krake_model::GroupId;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tracing::{Instrument as _, debug};

use crate::catalog::Catalog;
use crate::tasks::Tasks;

pub use self::queue::{IDLE_WAIT, Queue};

/// The key of a reconciler that has only one.
pub const ALL: &str = "all";
/// The pause after a panic. It keeps a key that always panics from filling the log.
const PANIC_PAUSE: Duration = Duration::from_secs(5);

/// When a key is reconciled again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Requeue {
    /// The time after which it is due without a change.
    pub after: Option<Duration>,
    /// The time for which further changes only gather.
    pub rest: Duration,
}

impl From<Option<Duration>> for Requeue {
    fn from(after: Option<Duration>) -> Self {
        let rest = Duration::ZERO;
        Self { after, rest }
    }
}

/// A part of the node that acts on records of the catalog.
pub trait Reconciler: Send + Sync + 'static {
    /// What it reconciles, such as an application. One task at a time works on each key.
    type Key: Clone + Display + Hash + Ord + Send + Sync;
    /// Its name in logs.
    const NAME: &str;
    /// The records that it watches.
    const PREFIXES: &[&str];
    /// The most keys that are reconciled at once.
    const AT_ONCE: usize = 1;
    /// The interval of resyncs without a cause.
    const RESYNC: Option<Duration> = None;

    /// Its queue.
    fn queue(&self) -> &Queue<Self::Key>;

    /// Queues all keys of these groups: at the start, and after changes were missed.
    fn resync(&self, groups: &[GroupId]);

    /// Queues the keys that a command affects. It may also have changes outside the prefixes.
    fn changed(&self, batch: &Batch) {
        self.resync(&[batch.group]);
    }

    /// Reacts to another leader or term of these groups, and to the first ones.
    fn elected(&self, _groups: &[GroupId]) {}

    /// Queues keys for events outside the catalog. Never returns.
    fn triggers(&self) -> impl Future<Output = ()> + Send {
        std::future::pending()
    }

    /// Brings a key in line. After an error, it is retried with the backoff of the queue.
    fn reconcile(&self, key: &Self::Key) -> impl Future<Output = anyhow::Result<Requeue>> + Send;
}

/// Runs a reconciler until the process ends.
pub fn start<R: Reconciler>(catalog: &Catalog, reconciler: &Arc<R>) {
    let (tasks, own) = (&catalog.tasks, Arc::clone(reconciler));
    tasks.spawn(R::NAME, follow(catalog.clone(), Arc::clone(&own)));
    tasks.spawn(R::NAME, dispatch(tasks.clone(), Arc::clone(&own)));
    tasks.spawn(R::NAME, async move { own.triggers().await });
}

async fn follow<R: Reconciler>(catalog: Catalog, reconciler: Arc<R>) {
    let (mut watch, mut status) = (catalog.watch(R::PREFIXES), catalog.status());
    let (mut leaders, mut due) = (BTreeMap::new(), Some(Instant::now()));
    status.mark_changed();
    loop {
        tokio::select! {
            batches = watch.next() => {
                let (missed, known): (Vec<_>, Vec<_>) = batches.iter().partition(|one| one.reset);
                known.into_iter().for_each(|one| reconciler.changed(one));
                if !missed.is_empty() {
                    reconciler.resync(&Vec::from_iter(missed.iter().map(|one| one.group)));
                }
            }
            Ok(()) = status.changed() => {
                let of = |one: &GroupStatus| (one.group, (one.term, one.leader, one.leads));
                let now = BTreeMap::from_iter(status.borrow_and_update().values().map(of));
                if now != leaders {
                    let mut groups = Catalog::all_groups(catalog.shards);
                    groups.retain(|group| now.get(group) != leaders.get(group));
                    reconciler.elected(&groups);
                    leaders = now;
                }
            }
            Some(()) = OptionFuture::from(due.map(tokio::time::sleep_until)) => {
                reconciler.resync(&Catalog::all_groups(catalog.shards));
                due = R::RESYNC.map(|interval| Instant::now() + interval);
            }
        }
    }
}

async fn dispatch<R: Reconciler>(tasks: Tasks, reconciler: Arc<R>) {
    let slots = Arc::new(Semaphore::new(R::AT_ONCE));
    while let Ok(slot) = Arc::clone(&slots).acquire_owned().await {
        let key = reconciler.queue().take().await;
        let (reconciler, tasks) = (Arc::clone(&reconciler), tasks.clone());
        let span = tracing::info_span!("reconcile", controller = R::NAME, %key);
        let work = async move {
            let Requeue { after, rest } = attempt(&tasks, &*reconciler, &key).await;
            let due = after.and_then(|after| Instant::now().checked_add(after));
            drop(slot);
            if !rest.is_zero() {
                tokio::time::sleep(rest).await;
            }
            reconciler.queue().done(&key, due);
        };
        tokio::spawn(work.instrument(span));
    }
}

/// A panic does not stop the node, because the same key would then stop each next leader too.
async fn attempt<R: Reconciler>(tasks: &Tasks, reconciler: &R, key: &R::Key) -> Requeue {
    let work = AssertUnwindSafe(async { reconciler.reconcile(key).await });
    match work.catch_unwind().await {
        Ok(Ok(requeue)) => {
            if requeue.after.is_none() {
                reconciler.queue().forget(key);
            }
            requeue
        }
        Ok(Err(error)) => {
            debug!(%error, "the reconciliation has failed, and is retried");
            Some(reconciler.queue().backoff(key)).into()
        }
        Err(_) => {
            tracing::error!(
                "the reconciliation has panicked, and is retried. This is a bug: report it with this log"
            );
            tasks.note_panic(R::NAME, key.to_string());
            Requeue {
                after: Some(PANIC_PAUSE),
                rest: PANIC_PAUSE,
            }
        }
    }
}

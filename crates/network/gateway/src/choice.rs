//! Chooses among the copies of an application that runs at several sites.
//!
//! A connection tries the nearest copy first, and also the next one if the first is slow. A step
//! that has failed or was overtaken is *avoided*: it comes last until a probe gets through.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use krake_traffic::routes::split_group;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use crate::Gateway;
use crate::failure::Failure;
use crate::reach::Hop;

/// How long a step is tried alone.
const HEAD_START: Duration = Duration::from_secs(1);
/// The pause before each probe.
const PROBE_PAUSE: Duration = Duration::from_millis(500);
/// A step is forgotten when no connection has passed it over for this long.
const UNUSED_TIME: Duration = Duration::from_secs(60);
/// The most steps that are avoided. Each has a task that probes it.
const AVOIDED_MAX: usize = 1000;

/// The avoided steps with the ids of their destinations, and when each was last passed over.
#[derive(Default)]
pub(crate) struct Avoided(Mutex<HashMap<(String, Hop), Instant>>);

/// A step that fails does so for all groups of clients.
fn key_of(id: &str, hop: &Hop) -> (String, Hop) {
    (split_group(id).0.to_owned(), hop.clone())
}

impl Avoided {
    /// Moves the avoided steps to the end.
    pub(crate) fn put_last(&self, id: &str, hops: &mut [Hop]) {
        let mut avoided = self.0.lock();
        if avoided.is_empty() {
            return;
        }
        hops.sort_by_cached_key(|hop| {
            let used = avoided.get_mut(&key_of(id, hop));
            used.map(|used| *used = Instant::now()).is_some()
        });
    }
}

impl Gateway {
    /// Calls `attempt` with one step after the other until one works. It waits long for none.
    /// `failed` gets the first failure.
    pub(crate) async fn race<T, F: Future<Output = Result<T, Failure>>>(
        self: &Arc<Self>,
        id: &str,
        hops: Vec<Hop>,
        attempt: &impl Fn(Hop) -> F,
        failed: &mut Option<Failure>,
    ) -> Option<T> {
        let (mut attempts, mut started) = (FuturesUnordered::new(), 0);
        loop {
            if let Some(hop) = hops.get(started) {
                let (place, tried) = (started, attempt(hop.clone()));
                attempts.push(async move { (place, tried.await) });
                started += 1;
            }
            let Ok(ended) = timeout(HEAD_START, attempts.next()).await else {
                continue;
            };
            match ended? {
                (place, Ok(reached)) => {
                    hops[..place].iter().for_each(|hop| self.avoid(id, hop));
                    return Some(reached);
                }
                (_, Err(failure)) => drop(failed.get_or_insert(failure)),
            }
        }
    }

    fn avoid(self: &Arc<Self>, id: &str, hop: &Hop) {
        let (mut avoided, key) = (self.avoided.0.lock(), key_of(id, hop));
        if avoided.len() >= AVOIDED_MAX || avoided.insert(key.clone(), Instant::now()).is_some() {
            return;
        }
        let gateway = Arc::clone(self);
        tokio::spawn(self.stop.clone().run_until_cancelled_owned(async move {
            sleep(PROBE_PAUSE).await;
            while gateway.is_needed(&key) && !gateway.probe(&key).await {
                sleep(PROBE_PAUSE).await;
            }
            gateway.avoided.0.lock().remove(&key);
        }));
    }

    /// Whether connections still ask for an avoided step, and the routes still have it.
    fn is_needed(&self, key: &(String, Hop)) -> bool {
        let used = self.avoided.0.lock().get(key).copied();
        let ((id, hop), routes) = (key, self.routes());
        let Some((id, _)) = routes.destination(id) else {
            return false;
        };
        let is_routed = match hop {
            Hop::Pod(address) => {
                let pods = routes
                    .local
                    .as_ref()
                    .and_then(|local| local.endpoints.get(id));
                pods.is_some_and(|pods| pods.contains(address))
            }
            Hop::Gateway(..) => true,
        };
        is_routed && used.is_some_and(|used| used.elapsed() < UNUSED_TIME)
    }

    /// Whether a step leads to a pod that accepts a connection.
    async fn probe(self: &Arc<Self>, (id, hop): &(String, Hop)) -> bool {
        let slot = self.slots.take(id, 1);
        slot.is_some() && self.open(id, hop).await.is_ok()
    }
}

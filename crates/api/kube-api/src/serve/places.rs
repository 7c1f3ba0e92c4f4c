//! Limits of connections: of those that are being opened, of open ones, and of those from one
//! address.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;

/// The largest number of connections that are still being opened or refused.
const OPENING_MAX: usize = 512;
/// How long a client keeps its place without a first byte, while other clients wait for one.
const SILENT_TIME: Duration = Duration::from_millis(200);
/// How long it keeps its place for a TLS handshake, while other clients wait.
const HANDSHAKE_TIME: Duration = Duration::from_secs(2);
/// Time between two looks for a connection that has to make room.
const LOOK: Duration = Duration::from_millis(20);

/// Limits how many connections are open at the same time. Servers that share a limit share the
/// number. Cheap to clone.
#[derive(Debug, Clone)]
pub struct ConnectionLimit {
    pub(super) open: Arc<Semaphore>,
    opening: Arc<Semaphore>,
    /// How many connections one address of another machine may have.
    share: usize,
    known: Arc<Mutex<Known>>,
    refused: Arc<AtomicU64>,
}

#[derive(Debug, Default)]
struct Known {
    /// The connections that are being opened, oldest first.
    opening: BTreeMap<u64, (Instant, Spoken, CancellationToken)>,
    next: u64,
    /// The number of open connections of each remote address.
    by_address: BTreeMap<IpAddr, usize>,
}

/// Whether a client has sent its first byte.
#[derive(Debug, Clone, Default)]
pub(super) struct Spoken(Arc<AtomicBool>);

impl Spoken {
    pub(super) fn set(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    fn patience(&self) -> Duration {
        match self.0.load(Ordering::Relaxed) {
            true => HANDSHAKE_TIME,
            false => SILENT_TIME,
        }
    }
}

/// The place of a connection that is being opened.
#[derive(Debug)]
pub(super) struct Opening {
    number: u64,
    spoken: Spoken,
    displaced: CancellationToken,
    known: Arc<Mutex<Known>>,
    _permit: OwnedSemaphorePermit,
}

impl Opening {
    pub(super) fn spoken(&self) -> Spoken {
        self.spoken.clone()
    }

    /// Does the work, unless the connection has to make room before it is done.
    pub(super) async fn unless_displaced<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        // The work comes first: on a busy machine, the client's bytes may have been waiting.
        tokio::select! {
            biased;
            done = work => Some(done),
            () = self.displaced.cancelled() => None,
        }
    }
}

impl Drop for Opening {
    fn drop(&mut self) {
        self.known.lock().opening.remove(&self.number);
    }
}

/// The place of an open connection.
#[derive(Debug)]
pub(super) struct Open {
    remote: Option<IpAddr>,
    known: Arc<Mutex<Known>>,
    _permit: OwnedSemaphorePermit,
}

impl Drop for Open {
    fn drop(&mut self) {
        let Some(remote) = self.remote else { return };
        let by_address = &mut self.known.lock().by_address;
        if let Some(count @ 2..) = by_address.remove(&remote) {
            by_address.insert(remote, count - 1);
        }
    }
}

impl ConnectionLimit {
    /// Allows this many open connections, a quarter of them from one address of another machine,
    /// and up to a quarter as many that are being opened or refused.
    pub fn new(connections: usize) -> Self {
        let quarter = connections.div_ceil(4);
        Self {
            open: Arc::new(Semaphore::new(connections)),
            opening: Arc::new(Semaphore::new(quarter.min(OPENING_MAX))),
            share: quarter,
            known: Arc::default(),
            refused: Arc::default(),
        }
    }

    /// How many connections were refused because the limit was reached.
    pub fn refused(&self) -> u64 {
        self.refused.load(Ordering::Relaxed)
    }

    /// Waits for a place to open a connection. If all are taken, the oldest connection whose client
    /// says nothing is closed.
    pub(super) async fn enter(&self) -> Opening {
        let permit = loop {
            if self.opening.available_permits() == 0 {
                let known = self.known.lock();
                let mut opening = known.opening.values();
                let slow = opening.find(|(since, spoken, _)| since.elapsed() >= spoken.patience());
                slow.inspect(|(.., displaced)| displaced.cancel());
            }
            let free = Arc::clone(&self.opening).acquire_owned();
            if let Ok(Ok(permit)) = tokio::time::timeout(LOOK, free).await {
                break permit;
            }
        };
        let (spoken, displaced) = (Spoken::default(), CancellationToken::new());
        let mut known = self.known.lock();
        let number = known.next;
        known.next += 1;
        let entry = (Instant::now(), spoken.clone(), displaced.clone());
        known.opening.insert(number, entry);
        Opening {
            number,
            spoken,
            displaced,
            known: Arc::clone(&self.known),
            _permit: permit,
        }
    }

    /// Takes a place for an open connection. `None` if there is none for this client.
    pub(super) fn admit(&self, remote: Option<IpAddr>) -> Option<Open> {
        let by_address = &mut self.known.lock().by_address;
        let had = remote.and_then(|remote| by_address.get(&remote).copied());
        let permit = Arc::clone(&self.open).try_acquire_owned().ok();
        let Some(permit) = permit.filter(|_| had < Some(self.share)) else {
            self.refused.fetch_add(1, Ordering::Relaxed);
            return None;
        };
        by_address.extend(remote.map(|remote| (remote, had.unwrap_or(0) + 1)));
        Some(Open {
            remote,
            known: Arc::clone(&self.known),
            _permit: permit,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_oldest_silent_connection_makes_room() {
        let limit = ConnectionLimit::new(12);
        let talking = limit.enter().await;
        talking.spoken().set();
        let (oldest, younger) = (limit.enter().await, limit.enter().await);
        let waits = tokio::spawn(async move {
            let never = std::future::pending::<()>();
            oldest.unless_displaced(never).await
        });
        let _newcomer = limit.enter().await;
        assert_eq!(waits.await.unwrap(), None);
        assert!(!talking.displaced.is_cancelled() && !younger.displaced.is_cancelled());
    }

    #[test]
    fn one_address_cannot_take_all_places() {
        let limit = ConnectionLimit::new(8);
        let from = |last: u8| limit.admit(Some([192, 0, 2, last].into()));
        let taken = [from(1).unwrap(), from(1).unwrap()];
        assert!(from(1).is_none());
        assert!(from(2).is_some() && limit.admit(None).is_some());
        drop(taken);
        assert!(from(1).is_some());
        assert!(limit.known.lock().by_address.is_empty());
    }
}

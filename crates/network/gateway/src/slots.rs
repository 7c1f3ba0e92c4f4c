//! Shares the gateway's sockets among applications, so that a flood of one leaves room for others.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::meters::Entrypoint;

/// The most sockets of applications, however many files the process may open.
const SOCKETS_MAX: usize = 100_000;
/// The most connections whose destination is not known yet.
const NEWCOMERS_MAX: usize = 2048;
/// How long a client may take to say what it wants.
pub(crate) const GREETING_TIME: Duration = Duration::from_secs(10);
/// An application may have this many times the sockets that are still free. So one alone gets up to
/// four fifths of all.
pub(crate) const SHARE: usize = 4;
/// The same for all applications of a namespace together.
const SHARE_OF_NAMESPACE: usize = 16;

#[derive(Debug, Default)]
struct State {
    used: usize,
    /// The sockets of each of [`holders`].
    held: HashMap<String, usize>,
    /// The newcomers by their number, those at the port for gateways apart from all others.
    /// Dropping a sender ends its connection.
    newcomers: [BTreeMap<u64, oneshot::Sender<()>>; 2],
    arrived: u64,
}

#[derive(Debug)]
pub(crate) struct Slots {
    sockets: usize,
    newcomers: usize,
    /// The most ports for pods.
    pub(crate) listeners: usize,
    state: Mutex<State>,
}

/// Sockets of an application. They are free again when this is dropped.
#[derive(Debug)]
pub(crate) struct Slot {
    slots: Arc<Slots>,
    id: String,
    count: usize,
}

/// A connection whose destination is not known yet.
#[derive(Debug)]
pub(crate) struct Newcomer {
    slots: Arc<Slots>,
    queue: usize,
    number: u64,
    evicted: oneshot::Receiver<()>,
    until: Instant,
}

/// The namespace and the application whose shares count for the destination of this id.
fn holders(id: &str) -> [&str; 2] {
    [id.split_once('/'), id.rsplit_once('/')].map(|parts| parts.map_or(id, |(holder, _)| holder))
}

impl Slots {
    pub(crate) fn new(open_files: usize) -> Arc<Self> {
        let (listeners, newcomers) = (open_files / 10, (open_files / 20).min(NEWCOMERS_MAX));
        Arc::new(Self {
            sockets: (open_files - listeners - 2 * newcomers).min(SOCKETS_MAX),
            newcomers,
            listeners,
            state: Mutex::default(),
        })
    }

    /// Whether no application has a socket, and no client is about to name one.
    pub(crate) fn is_idle(&self) -> bool {
        let state = self.state.lock();
        state.used == 0 && state.newcomers[0].is_empty()
    }

    /// Takes `count` sockets for the destination of this id, if it may have more.
    pub(crate) fn take(self: &Arc<Self>, id: &str, count: usize) -> Option<Slot> {
        let mut state = self.state.lock();
        let free = self.sockets.checked_sub(state.used + count)?;
        let is_over = |(holder, share): (&str, usize)| {
            state
                .held
                .get(holder)
                .is_some_and(|has| has + count > free * share)
        };
        if holders(id)
            .into_iter()
            .zip([SHARE_OF_NAMESPACE, SHARE])
            .any(is_over)
        {
            return None;
        }
        state.used += count;
        for holder in holders(id) {
            match state.held.get_mut(holder) {
                Some(has) => *has += count,
                None => drop(state.held.insert(holder.to_owned(), count)),
            }
        }
        Some(Slot {
            slots: Arc::clone(self),
            id: id.to_owned(),
            count,
        })
    }

    /// Admits a connection. If there are too many, the one that has been silent longest ends.
    pub(crate) fn welcome(self: &Arc<Self>, entrypoint: Entrypoint) -> Newcomer {
        let ((keep, evicted), queue) = (
            oneshot::channel(),
            usize::from(entrypoint == Entrypoint::Link),
        );
        let mut state = self.state.lock();
        state.arrived += 1;
        let number = state.arrived;
        let waiting = &mut state.newcomers[queue];
        waiting.insert(number, keep);
        if waiting.len() > self.newcomers {
            waiting.pop_first();
        }
        Newcomer {
            slots: Arc::clone(self),
            queue,
            number,
            evicted,
            until: Instant::now() + GREETING_TIME,
        }
    }
}

impl Slot {
    pub(crate) fn is_for(&self, id: &str) -> bool {
        self.id == id
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut state = self.slots.state.lock();
        state.used -= self.count;
        for holder in holders(&self.id) {
            match state.held.get_mut(holder) {
                Some(has) if *has > self.count => *has -= self.count,
                _ => drop(state.held.remove(holder)),
            }
        }
    }
}

impl Newcomer {
    /// Waits until `greeting` has found the destination. `None` if that takes too long, or newer
    /// connections need the room.
    pub(crate) async fn greet<T>(mut self, greeting: impl Future<Output = T>) -> Option<T> {
        self.wait(greeting).await
    }

    /// Like [`Self::greet`], for one of several steps. After `None`, the connection has to end.
    pub(crate) async fn wait<T>(&mut self, greeting: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            greeted = greeting => Some(greeted),
            _ = tokio::time::timeout_at(self.until, &mut self.evicted) => None,
        }
    }
}

impl Drop for Newcomer {
    fn drop(&mut self) {
        self.slots.state.lock().newcomers[self.queue].remove(&self.number);
    }
}

//! The work queue of a controller. It holds keys, not events: however often a key is added before
//! its turn, it is reconciled once.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::Hash;
use std::time::Duration;

use krake_model::backoff::Backoff;
use parking_lot::Mutex;
use priority_queue::PriorityQueue;
use tokio::sync::Notify;
use tokio::time::Instant;

/// The longest time that a controller sleeps before it asks its queue again.
pub const IDLE_WAIT: Duration = Duration::from_secs(1);

/// Keys to reconcile, in the order in which they were added.
#[derive(Debug)]
pub struct Queue<K: Hash + Eq> {
    state: Mutex<State<K>>,
    wake: Notify,
    backoff: Backoff,
}

#[derive(Debug)]
struct State<K: Hash + Eq> {
    waiting: BTreeSet<K>,
    /// The waiting keys by the order in which they came.
    order: BTreeMap<u64, K>,
    count: u64,
    busy: BTreeSet<K>,
    /// When a key is due without being added.
    due: PriorityQueue<K, Reverse<Instant>>,
    /// Since when a key waits for its changes to end.
    debounced: BTreeMap<K, Instant>,
    failures: BTreeMap<K, Backoff>,
}

impl<K: Clone + Hash + Ord> State<K> {
    fn add(&mut self, key: K) {
        if self.waiting.insert(key.clone()) {
            self.count += 1;
            self.order.insert(self.count, key);
        }
    }
}

impl<K: Clone + Hash + Ord> Default for Queue<K> {
    fn default() -> Self {
        Self::new(Backoff::new(IDLE_WAIT / 4, IDLE_WAIT))
    }
}

impl<K: Clone + Hash + Ord> Queue<K> {
    /// An empty queue with these pauses after failures.
    pub fn new(backoff: Backoff) -> Self {
        let state = Mutex::new(State {
            waiting: BTreeSet::new(),
            order: BTreeMap::new(),
            count: 0,
            busy: BTreeSet::new(),
            due: PriorityQueue::new(),
            debounced: BTreeMap::new(),
            failures: BTreeMap::new(),
        });
        Self {
            state,
            wake: Notify::new(),
            backoff,
        }
    }

    /// Adds a key, unless it waits already. A key that is being reconciled gets another turn.
    pub fn add(&self, key: K) {
        self.state.lock().add(key);
        self.wake.notify_one();
    }

    /// Adds several keys.
    pub fn extend(&self, keys: impl IntoIterator<Item = K>) {
        keys.into_iter().for_each(|key| self.add(key));
    }

    /// Adds a key after it has been `quiet`, but no later than `limit` after the first such call.
    pub fn debounce(&self, key: K, now: Instant, quiet: Duration, limit: Duration) {
        let mut state = self.state.lock();
        let planned = state
            .due
            .get_priority(&key)
            .filter(|_| state.debounced.contains_key(&key));
        let due = planned.map_or(now, |Reverse(at)| *at).max(now + quiet);
        let since = *state.debounced.entry(key.clone()).or_insert(now);
        state.due.push(key, Reverse(due.min(since + limit)));
        self.wake.notify_one();
    }

    /// Takes the next key, which no other task gets before [`Self::done`]. When there is none,
    /// returns how long to wait before asking again.
    pub fn next(&self, now: Instant) -> Result<K, Duration> {
        let mut state = self.state.lock();
        while let Some((key, _)) = state.due.pop_if(|_, Reverse(at)| *at <= now) {
            state.add(key);
        }
        let mut waiting = state.order.iter();
        let next = waiting.find(|(_, key)| !state.busy.contains(*key));
        if let Some((number, key)) = next.map(|(number, key)| (*number, key.clone())) {
            state.order.remove(&number);
            state.waiting.remove(&key);
            // This turn sets the next time at which the key is due.
            state.due.remove(&key);
            state.debounced.remove(&key);
            state.busy.insert(key.clone());
            return Ok(key);
        }
        let wait = state.due.peek().map(|(_, Reverse(at))| *at - now);
        Err(wait.map_or(IDLE_WAIT, |wait| wait.min(IDLE_WAIT)))
    }

    /// Waits for the next key.
    pub(super) async fn take(&self) -> K {
        loop {
            match self.next(Instant::now()) {
                Ok(key) => return key,
                Err(_) if self.state.lock().due.is_empty() => self.wake.notified().await,
                Err(wait) => drop(tokio::time::timeout(wait, self.wake.notified()).await),
            }
        }
    }

    /// Ends the work on a key. It is due again at `again`, or only when it is added.
    pub fn done(&self, key: &K, again: Option<Instant>) {
        let mut state = self.state.lock();
        state.busy.remove(key);
        if let Some(at) = again.filter(|_| !state.debounced.contains_key(key)) {
            state.due.push(key.clone(), Reverse(at));
        }
        self.wake.notify_one();
    }

    /// The pause after a failure of a key. It grows with each one.
    pub fn backoff(&self, key: &K) -> Duration {
        let mut state = self.state.lock();
        let failures = state.failures.entry(key.clone());
        failures.or_insert(self.backoff).next_pause()
    }

    /// Forgets the failures of a key.
    pub fn forget(&self, key: &K) {
        self.state.lock().failures.remove(key);
    }

    /// Whether a task works on such a key.
    pub fn is_busy(&self, is_meant: impl Fn(&K) -> bool) -> bool {
        self.state.lock().busy.iter().any(is_meant)
    }

    /// Forgets when keys are due, except for those that `is_kept`.
    pub fn retain_due(&self, is_kept: impl Fn(&K) -> bool) {
        self.state.lock().due.retain(|key, _| is_kept(key));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn queue(keys: &[&'static str]) -> Queue<&'static str> {
        let queue = Queue::default();
        keys.iter().for_each(|key| queue.add(*key));
        queue
    }

    #[test]
    fn keys_come_in_the_order_in_which_they_were_added_and_once() {
        let (queue, now) = (queue(&["b", "a", "b"]), Instant::now());
        assert_eq!(queue.next(now), Ok("b"));
        assert_eq!(queue.next(now), Ok("a"));
        assert_eq!(queue.next(now), Err(IDLE_WAIT));
    }

    #[test]
    fn a_key_that_is_added_while_it_is_worked_on_comes_again_afterwards() {
        let (queue, now) = (queue(&["a"]), Instant::now());
        assert_eq!(queue.next(now), Ok("a"));
        queue.add("a");
        assert_eq!(queue.next(now), Err(IDLE_WAIT));
        queue.done(&"a", None);
        assert_eq!(queue.next(now), Ok("a"));
        queue.done(&"a", None);
        assert_eq!(queue.next(now), Err(IDLE_WAIT));
    }

    #[test]
    fn each_turn_replaces_the_time_at_which_a_key_is_due() {
        let (queue, now) = (queue(&["a"]), Instant::now());
        let after = |millis| now + Duration::from_millis(millis);
        assert_eq!(queue.next(now), Ok("a"));
        queue.done(&"a", Some(after(300)));
        assert_eq!(queue.next(now), Err(Duration::from_millis(300)));
        // A change comes before the pause is over.
        queue.add("a");
        assert_eq!(queue.next(after(100)), Ok("a"));
        queue.done(&"a", Some(after(600)));
        assert_eq!(queue.next(after(300)), Err(Duration::from_millis(300)));
        assert_eq!(queue.next(after(600)), Ok("a"));
        // It succeeds, so no timer is left.
        queue.done(&"a", None);
        assert_eq!(queue.next(after(9_000)), Err(IDLE_WAIT));
    }

    #[test]
    fn a_key_that_keeps_changing_is_due_at_its_limit() {
        let (queue, millis, begun) = (queue(&[]), Duration::from_millis, Instant::now());
        for (at, quiet, left) in [
            (0, 500, 500),
            (300, 0, 200),
            (300, 500, 500),
            (600, 500, 400),
        ] {
            queue.debounce("a", begun + millis(at), millis(quiet), millis(1000));
            assert_eq!(queue.next(begun + millis(at)), Err(millis(left)));
        }
    }
}

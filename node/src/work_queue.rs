//! A queue of applications to look at, which the owner and the site's agent share.
//!
//! The queue holds keys, not events: however often a key is added before its turn, it gets one
//! look. [`WorkQueue`] is a pure data structure, and [`dispatch`] runs the tasks.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::Hash;
use std::sync::Arc;
use std::time::Duration;

use priority_queue::PriorityQueue;
use tokio::sync::{Notify, Semaphore};
use tokio::time::Instant;

/// The longest time that [`dispatch`] sleeps before it asks the queue again.
pub(crate) const IDLE_WAIT: Duration = Duration::from_secs(1);

/// Keys to work on, in the order in which they were added. One task at a time works on each.
#[derive(Debug)]
pub(crate) struct WorkQueue<K: Hash + Eq> {
    waiting: BTreeSet<K>,
    /// The waiting keys by the order in which they came.
    order: BTreeMap<u64, K>,
    count: u64,
    busy: BTreeSet<K>,
    /// When a key is due again without being added.
    due: PriorityQueue<K, Reverse<Instant>>,
}

impl<K: Hash + Eq> Default for WorkQueue<K> {
    fn default() -> Self {
        Self {
            waiting: BTreeSet::new(),
            order: BTreeMap::new(),
            count: 0,
            busy: BTreeSet::new(),
            due: PriorityQueue::new(),
        }
    }
}

impl<K: Clone + Hash + Ord> WorkQueue<K> {
    /// Adds a key, unless it waits already. A key that is being worked on gets another turn
    /// afterwards.
    pub(crate) fn add(&mut self, key: K) {
        if self.waiting.insert(key.clone()) {
            self.count += 1;
            self.order.insert(self.count, key);
        }
    }

    /// Takes the next key, which no other task gets before [`Self::done`]. When there is none,
    /// returns how long to wait before asking again.
    pub(crate) fn next(&mut self, now: Instant) -> Result<K, Duration> {
        while let Some((key, _)) = self.due.pop_if(|_, Reverse(at)| *at <= now) {
            self.add(key);
        }
        let mut waiting = self.order.iter();
        let next = waiting.find(|(_, key)| !self.busy.contains(*key));
        if let Some((number, key)) = next.map(|(number, key)| (*number, key.clone())) {
            self.order.remove(&number);
            self.waiting.remove(&key);
            // This turn sets the next time at which the key is due.
            self.due.remove(&key);
            self.busy.insert(key.clone());
            return Ok(key);
        }
        let wait = self.due.peek().map(|(_, Reverse(at))| *at - now);
        Err(wait.map_or(IDLE_WAIT, |wait| wait.min(IDLE_WAIT)))
    }

    /// Ends the work on a key. It is due again at `again`, or only when it is added.
    pub(crate) fn done(&mut self, key: &K, again: Option<Instant>) {
        self.busy.remove(key);
        if let Some(at) = again {
            self.due.push(key.clone(), Reverse(at));
        }
    }

    /// Whether a task works on a key.
    pub(crate) fn is_busy(&self, key: &K) -> bool {
        self.busy.contains(key)
    }

    /// The keys on which tasks work.
    pub(crate) fn busy(&self) -> impl Iterator<Item = &K> {
        self.busy.iter()
    }

    /// Forgets when keys are due, except for those that `is_kept`.
    pub(crate) fn retain_due(&mut self, is_kept: impl Fn(&K) -> bool) {
        self.due.retain(|key, _| is_kept(key));
    }
}

/// Takes what `next` returns and works on it, on `at_once` items at most. It sleeps for the time
/// that `next` returns instead of an item, or until `wake` is notified. Runs until the program
/// ends.
pub(crate) async fn dispatch<T: Send, W>(
    at_once: usize,
    wake: &Notify,
    next: impl Fn() -> Result<T, Duration> + Send,
    work: impl Fn(T) -> W + Send,
) where
    W: Future<Output = ()> + Send + 'static,
{
    let slots = Arc::new(Semaphore::new(at_once));
    loop {
        let item = match next() {
            Ok(item) => item,
            Err(wait) => {
                tokio::select! {
                    () = wake.notified() => {}
                    () = tokio::time::sleep(wait) => {}
                }
                continue;
            }
        };
        let Ok(slot) = Arc::clone(&slots).acquire_owned().await else {
            return;
        };
        let working = work(item);
        tokio::spawn(async move {
            working.await;
            drop(slot);
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn queue(keys: &[&'static str]) -> WorkQueue<&'static str> {
        let mut queue = WorkQueue::default();
        keys.iter().for_each(|key| queue.add(*key));
        queue
    }

    #[test]
    fn keys_come_in_the_order_in_which_they_were_added_and_once() {
        let (mut queue, now) = (queue(&["b", "a", "b"]), Instant::now());
        assert_eq!(queue.next(now), Ok("b"));
        assert_eq!(queue.next(now), Ok("a"));
        assert_eq!(queue.next(now), Err(IDLE_WAIT));
    }

    #[test]
    fn a_key_that_is_added_while_it_is_worked_on_comes_again_afterwards() {
        let (mut queue, now) = (queue(&["a"]), Instant::now());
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
        let (mut queue, now) = (queue(&["a"]), Instant::now());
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

    #[tokio::test]
    async fn only_so_many_items_are_worked_on_at_once() {
        let (sender, mut started) = tokio::sync::mpsc::channel(3);
        let queue = Arc::new(parking_lot::Mutex::new(queue(&["a", "b", "c"])));
        let (finish, wake) = (Arc::new(Notify::new()), Arc::new(Notify::new()));
        let (woken, finished) = (Arc::clone(&wake), Arc::clone(&finish));
        let working = tokio::spawn(async move {
            let next = || queue.lock().next(Instant::now());
            let work = |key| {
                let (sender, finished) = (sender.clone(), Arc::clone(&finished));
                async move {
                    sender.send(key).await.unwrap();
                    finished.notified().await;
                }
            };
            dispatch(2, &woken, next, work).await;
        });
        assert_eq!(started.recv().await, Some("a"));
        assert_eq!(started.recv().await, Some("b"));
        tokio::task::yield_now().await;
        assert!(started.try_recv().is_err(), "two are worked on");
        finish.notify_one();
        assert_eq!(started.recv().await, Some("c"));
        working.abort();
    }
}

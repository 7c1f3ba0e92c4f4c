//! The controller's limits, retries and panics.

use std::sync::Arc;

use krake_model::GroupId;
use tokio::sync::{Notify, mpsc};

use super::*;
use crate::tasks::Tasks;

/// Reports each attempt, and then does what the key says.
struct Scripted {
    queue: Queue<&'static str>,
    attempts: mpsc::Sender<&'static str>,
    finish: Notify,
}

impl Reconciler for Scripted {
    type Key = &'static str;
    const NAME: &str = "scripted";
    const PREFIXES: &[&str] = &[];
    const AT_ONCE: usize = 2;

    fn queue(&self) -> &Queue<Self::Key> {
        &self.queue
    }

    fn resync(&self, _: &[GroupId]) {}

    async fn reconcile(&self, key: &Self::Key) -> anyhow::Result<Requeue> {
        self.attempts.send(key).await?;
        assert_ne!(*key, "panics");
        anyhow::ensure!(*key != "fails");
        self.finish.notified().await;
        Ok(Requeue::default())
    }
}

fn run(tasks: &Tasks, keys: &[&'static str]) -> (Arc<Scripted>, mpsc::Receiver<&'static str>) {
    let (attempts, started) = mpsc::channel(3);
    let scripted = Arc::new(Scripted {
        queue: Queue::default(),
        attempts,
        finish: Notify::new(),
    });
    scripted.queue.extend(keys.iter().copied());
    tokio::spawn(dispatch(tasks.clone(), Arc::clone(&scripted)));
    (scripted, started)
}

#[tokio::test]
async fn only_so_many_items_are_worked_on_at_once() {
    let (scripted, mut started) = run(&Tasks::default(), &["a", "b", "c"]);
    assert_eq!(started.recv().await, Some("a"));
    assert_eq!(started.recv().await, Some("b"));
    tokio::task::yield_now().await;
    assert!(started.try_recv().is_err(), "two are worked on");
    scripted.finish.notify_one();
    assert_eq!(started.recv().await, Some("c"));
}

#[tokio::test]
async fn a_key_is_retried_after_an_error_and_after_a_panic_which_is_reported() {
    for (key, findings) in [("fails", 0), ("panics", 1)] {
        let tasks = Tasks::default();
        let (_, mut started) = run(&tasks, &[key]);
        for _ in 0..2 {
            let attempt = tokio::time::timeout(10 * PANIC_PAUSE, started.recv()).await;
            assert_eq!(attempt, Ok(Some(key)));
        }
        assert_eq!(tasks.findings("oslo").len(), findings);
    }
}

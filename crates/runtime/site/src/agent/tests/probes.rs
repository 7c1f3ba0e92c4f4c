//! When the inventory of a backend is read before its time.

use tokio::time::Instant;

use super::*;
use crate::agent::capacity::probe::{INVENTORY_INTERVAL, PROBE_INTERVAL, until_inventory_is_due};

/// Returns how long it takes until the inventory is due, and how long the backend has been silent
/// by then.
async fn due(health: Health, prepare: impl FnOnce(&SiteBackend)) -> (Duration, Duration) {
    let directory = tempfile::tempdir().unwrap();
    let federation = assigned(directory.path(), None).await;
    let driver = Probe {
        health,
        ..probe(&federation)
    };
    let backend = SiteBackend::new("default".to_owned(), Arc::new(driver), Default::default());
    *backend.inventory.lock() = Ok(Inventory::default());
    prepare(&backend);
    let last = Instant::now();
    let asked = until_inventory_is_due(&backend, last).await;
    (last.elapsed(), asked.elapsed())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_broken_connection_is_followed_up_at_once() {
    let (after, _) = due(Health::Dead, |_| ()).await;
    assert!(after < PROBE_INTERVAL, "{after:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_silence_of_a_backend_that_hangs_begins_with_the_question() {
    let (after, silent) = due(Health::Hangs, |_| ()).await;
    assert!(after < INVENTORY_INTERVAL, "{after:?}");
    assert!(silent >= Duration::from_secs(1), "{silent:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backend_that_answers_is_read_early_only_when_a_copy_has_become_ready() {
    let busy = due(Health::Answers, |backend| backend.has_settled.notify_one());
    let ((busy, _), (idle, _)) = tokio::join!(busy, due(Health::Answers, |_| ()));
    assert!(busy < INVENTORY_INTERVAL, "{busy:?}");
    assert!(idle >= INVENTORY_INTERVAL, "{idle:?}");
}

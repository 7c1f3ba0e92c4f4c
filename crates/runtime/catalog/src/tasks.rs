//! Tasks that must run as long as the node does. Without one of them the node would look alive and
//! leave its work undone, so it stops, and its service manager starts it again.

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::watch;

/// How long `doctor` shows a panic.
const SHOWN_FOR: Duration = Duration::from_secs(3600);

/// The long-running tasks of a node.
#[derive(Debug, Clone, Default)]
pub struct Tasks {
    ended: watch::Sender<Option<&'static str>>,
    /// The last key at which each controller has panicked, and when.
    panics: Arc<Mutex<BTreeMap<&'static str, (String, Instant)>>>,
}

impl Tasks {
    /// Starts a task that must neither return nor panic.
    pub fn spawn(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        self.supervise(name, Box::pin(task.map(|()| false)));
    }

    /// Starts a task that may return, but whose work would stay undone after a panic.
    pub fn spawn_once(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        self.supervise(name, Box::pin(task.map(|()| true)));
    }

    /// The task returns whether it may end.
    fn supervise(&self, name: &'static str, task: BoxFuture<'static, bool>) {
        let ended = self.ended.clone();
        tokio::spawn(async move {
            // A panic has been printed already.
            if !AssertUnwindSafe(task).catch_unwind().await.unwrap_or(false) {
                ended.send_modify(|first| *first = first.or(Some(name)));
            }
        });
    }

    /// Notes a panic that a controller has survived.
    pub(crate) fn note_panic(&self, controller: &'static str, key: String) {
        self.panics.lock().insert(controller, (key, Instant::now()));
    }

    /// The recent panics, each with what to do.
    pub fn findings(&self, site: &str) -> Vec<(String, String)> {
        let mut panics = self.panics.lock();
        panics.retain(|_, (_, at)| at.elapsed() < SHOWN_FOR);
        let help = "the node retries it. This is a bug: report it with the log of that node";
        let all = panics.iter().map(|(name, (key, _))| {
            format!("the controller `{name}` at {site} has panicked while it reconciled {key}")
        });
        all.map(|problem| (problem, help.to_owned())).collect()
    }

    /// Waits until a task has ended, and returns the name of the first one.
    pub async fn ended(&self) -> &'static str {
        let mut ended = self.ended.subscribe();
        let name = ended.wait_for(Option::is_some).await;
        name.ok().and_then(|name| *name).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_task_that_returns_or_panics_is_named() {
        for panics in [false, true] {
            let tasks = Tasks::default();
            tasks.spawn("steady", std::future::pending());
            tasks.spawn("broken", async move { assert!(!panics) });
            assert_eq!(tasks.ended().await, "broken");
        }
    }
}

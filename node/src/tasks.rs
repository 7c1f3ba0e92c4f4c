//! Tasks that must run as long as the node does. Without one of them the node would look alive and
//! leave its work undone, so it stops, and its service manager starts it again.

use tokio::sync::watch;

/// The long-running tasks of a node.
#[derive(Debug, Clone, Default)]
pub struct Tasks {
    ended: watch::Sender<Option<&'static str>>,
}

impl Tasks {
    /// Starts a task that must neither return nor panic.
    pub fn spawn(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        let (task, ended) = (tokio::spawn(task), self.ended.clone());
        tokio::spawn(async move {
            // A panic has been printed already.
            let _ = task.await;
            ended.send_modify(|first| *first = first.or(Some(name)));
        });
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

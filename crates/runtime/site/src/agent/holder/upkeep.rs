//! The controller that keeps a holder's marks current, and exchanges its seals with the others.

use std::time::Duration;

use futures::future::join_all;
use krake_model::GroupId;
use krake_node_catalog::controller::{Queue, Reconciler, Requeue};

use super::Holder;
use super::offers::Intent;

/// The pause after a holder has not answered. The catalog usually tells it sooner.
const EXCHANGE_PAUSE: Duration = Duration::from_secs(15);

/// A key of the controller.
#[derive(Clone, Debug, Hash, PartialEq, Eq, PartialOrd, Ord)]
pub enum Task {
    /// Read the marks, which an operator may have deleted.
    Read,
    /// Write the marks of this namespace.
    Mark(String),
    /// Exchange the seal of this namespace, because a member can keep it out of the catalog.
    Exchange(String),
}

impl std::fmt::Display for Task {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        std::fmt::Debug::fmt(self, f)
    }
}

impl Holder {
    /// Has the marks of a namespace written if they have changed.
    pub(crate) fn renew_marks(&self, namespace: &str) {
        let holding = self.context.federation.seals.get(namespace);
        self.queue
            .extend(holding.map(|_| Task::Mark(namespace.to_owned())));
    }

    /// Returns the pause before the next attempt, unless all holders have answered.
    async fn exchange(&self, namespace: &str) -> Option<Duration> {
        let held = self.context.federation.seals.get(namespace)?.held();
        let (seal, own) = (&held.seal, &self.context.federation.own);
        if held.keys.is_none() || self.agreed.lock().get(namespace) == Some(seal.signed()) {
            return None;
        }
        let others = seal.holders().values().filter(|node| *node != own);
        let offers =
            Vec::from_iter(others.map(|node| self.offer_seal(*node, seal, Intent::Update)));
        if join_all(offers).await.iter().any(Result::is_err) {
            return Some(EXCHANGE_PAUSE);
        }
        self.agreed
            .lock()
            .insert(namespace.to_owned(), seal.signed().clone());
        None
    }
}

impl Reconciler for Holder {
    type Key = Task;
    const NAME: &str = "holder";
    const PREFIXES: &[&str] = &[krake_node_catalog::records::SEALS];
    /// An exchange may wait for a dead holder.
    const AT_ONCE: usize = 32;
    const RESYNC: Option<Duration> = Some(Duration::from_secs(60));

    fn queue(&self) -> &Queue<Task> {
        &self.queue
    }

    fn resync(&self, _: &[GroupId]) {
        self.queue.add(Task::Read);
        for holding in self.context.federation.seals.all() {
            self.queue
                .extend([Task::Mark, Task::Exchange].map(|task| task(holding.namespace.clone())));
        }
    }

    async fn triggers(&self) {
        self.context
            .federation
            .seals
            .on_changes(|| self.resync(&[]))
            .await;
    }

    async fn reconcile(&self, task: &Task) -> anyhow::Result<Requeue> {
        let backends = self.context.backends.iter();
        let results = match task {
            Task::Exchange(namespace) => return Ok(self.exchange(namespace).await.into()),
            Task::Read => {
                let marked = backends
                    .filter(|one| one.marks.lock().as_ref().is_none_or(|all| !all.is_empty()));
                join_all(Vec::from_iter(marked.map(|one| self.read_marks_again(one)))).await
            }
            Task::Mark(namespace) => match &self.context.federation.seals.get(namespace) {
                Some(holding) => {
                    join_all(Vec::from_iter(
                        backends.map(|one| self.write_mark(one, holding)),
                    ))
                    .await
                }
                None => Vec::new(),
            },
        };
        results.into_iter().collect::<Result<(), _>>()?;
        Ok(Requeue::default())
    }
}

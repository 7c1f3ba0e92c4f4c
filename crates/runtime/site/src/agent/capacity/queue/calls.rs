//! Tells owners at once that a ticket has got capacity, or that a Job has to give way.

use std::sync::{Arc, OnceLock};

use krake_agent::queue::News;
use krake_model::AppKey;
use krake_node_federation::rpc::client::ask;
use krake_node_federation::rpc::{Reply, Request};
use krake_placement::queue::Call;
use tracing::debug;

use crate::agent::SiteBackend;
use crate::agent::capacity::Capacity;

type Hear = dyn Fn(&AppKey, &Call) -> bool + Send + Sync;

/// Takes the calls for the applications that this node owns.
#[derive(Default)]
pub(crate) struct LocalOwner(OnceLock<Box<Hear>>);

impl Capacity {
    /// Sets what takes the calls for this node's own applications. It returns whether the owner
    /// acts on a call.
    pub fn set_local_owner(&self, hear: impl Fn(&AppKey, &Call) -> bool + Send + Sync + 'static) {
        let _ = self.local_owner.0.set(Box::new(hear));
    }

    /// Returns whether the owner acts on the call. `None`: it has not answered.
    pub(crate) async fn call(&self, app: &AppKey, call: Call) -> Option<bool> {
        let federation = &self.context.federation;
        let catalog = &federation.catalog;
        let leader = catalog
            .status()
            .borrow()
            .get(&catalog.group_of(app))?
            .leader;
        let owner = catalog.node_of(leader?)?;
        if owner == federation.own {
            return Some(self.local_owner.0.get()?(app, &call));
        }
        let request = Request::Call(app.clone(), call);
        match ask(&federation.network, owner, &request).await {
            Ok(Reply::Noted(acts)) => acts.first().copied(),
            _ => None,
        }
    }

    async fn tell(self: Arc<Self>, backend: Arc<SiteBackend>, news: News) {
        match news {
            News::Granted(app, uid) if self.is_tied(&backend, &uid) => {
                self.context.queue.add(app);
            }
            News::Granted(app, uid) => {
                let call = Call::Granted {
                    uid,
                    backend: backend.name.clone(),
                };
                let acts = self.call(&app, call).await;
                debug!(%app, ?acts, "the queue has called");
                match acts {
                    Some(true) => return,
                    Some(false) => backend.with_queue(|queue, it| queue.declined(&uid, it)),
                    None => backend.with_queue(|queue, it| queue.unheard(&uid, it)),
                }
                backend.queue.wake.notify_one();
            }
            News::Preempted(app, uid) => {
                if let Some(assigned) = self.context.ledger.head(&uid).filter(|it| !it.delete) {
                    self.call(&app, Call::Preempted(assigned.epoch)).await;
                }
            }
        }
    }

    /// Sends each call in a task of its own, so that a silent owner delays no other one.
    pub(crate) async fn follow_calls(self: Arc<Self>, backend: Arc<SiteBackend>) {
        let tasks = &self.context.federation.catalog.tasks;
        loop {
            backend.queue.has_news.notified().await;
            let all = backend.queue.tickets.lock().take_news();
            for news in all {
                let tell = Arc::clone(&self).tell(Arc::clone(&backend), news);
                tasks.spawn_once("queue::call", tell);
            }
        }
    }
}

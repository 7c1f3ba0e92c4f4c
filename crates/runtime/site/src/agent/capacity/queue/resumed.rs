//! A plain Job that is resumed waits in the queue of its site, which has its progress.
//!
//! The site keeps the ticket itself. Its ledger has the suspended version until the ticket is called.

use krake_model::application::Assignment;
use krake_model::{AppUid, Viewed as _};
use krake_placement::queue::{Rank, Standing, Ticket, priority_of};
use krake_workload::needs::needs_of;

use crate::agent::SiteBackend;
use crate::agent::capacity::Capacity;

impl Capacity {
    /// Whether this backend has a plain Job that needs no capacity.
    pub(crate) fn is_suspended_at(&self, backend: &SiteBackend, uid: &AppUid) -> bool {
        let ledger = &self.context.ledger;
        let is_job =
            ledger.runs(uid, &backend.name) && ledger.app_of(uid).is_some_and(|it| it.is_job());
        let needs = is_job.then(|| needs_of(&ledger.get(uid)?.manifests).ok());
        needs.flatten().is_some_and(|it| it.resources.pods == 0)
    }

    /// Says why an assignment has to wait, if it resumes a Job. Each call renews the ticket.
    pub(crate) async fn hold_resumed(
        &self,
        backend: &SiteBackend,
        next: &Assignment,
    ) -> Option<String> {
        let uid = next.uid;
        self.is_suspended_at(backend, &uid).then_some(())?;
        let manifests = self.open_manifests(next);
        let needs = needs_of(&manifests).ok()?.resources;
        let is_free_to_go = backend.with_queue(|queue, promises| {
            let is_called = queue.is_called(&uid);
            if needs.pods == 0 {
                queue.remove(&uid, promises);
            } else if is_called {
                queue.served(&uid);
            } else if !queue.is_preempting(&uid) {
                // A round passes over an application that still has the promise of its last run.
                promises.release(&uid);
            }
            needs.pods == 0 || is_called
        });
        (!is_free_to_go).then_some(())?;
        let created = self.context.federation.application(&next.app, |stored| {
            let application = stored.application().ok()??;
            application.view().created()
        });
        let ticket = Ticket {
            uid,
            app: next.app.clone(),
            backend: backend.name.clone(),
            generation: next.generation,
            term: next.epoch.term,
            needs,
            rank: Rank {
                is_lost: false,
                priority: priority_of(&manifests),
                created: created.unwrap_or_default(),
            },
            may_reserve: true,
        };
        match self
            .take_ticket(ticket, serde_json::to_vec(&manifests).ok())
            .await
        {
            // No capacity would help. Its cluster tells what is wrong, or runs the pods that fit.
            Standing::Never | Standing::Refused | Standing::Forbidden(_) => None,
            Standing::Queued(_) | Standing::Unknown | Standing::Busy | Standing::Full => {
                Some("it is resumed, and waits in the site's queue for capacity".to_owned())
            }
        }
    }
}

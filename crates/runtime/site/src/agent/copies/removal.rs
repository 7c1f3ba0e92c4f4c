//! Removes a copy from the backends, after its volumes are kept.

use std::time::Duration;

use krake_agent::orders::{LAST, Removal};
use krake_driver::{BackendError, Code, Deletion};
use krake_model::application::Assignment;
use krake_model::{AppKey, AppUid, Epoch};
use krake_node_catalog::records::ReportedState;
use tracing::{info, warn};

use super::Copies;
use crate::agent::SiteBackend;
use crate::agent::context::workload_of;

/// The shortest pause before a deletion is checked again.
const DELETION_PAUSE: Duration = Duration::from_millis(300);

/// The assignment that removes a copy.
pub(crate) fn bare(app: &AppKey, uid: AppUid, backend: &str, epoch: Epoch) -> Assignment {
    Assignment {
        uid,
        app: app.clone(),
        backend: backend.to_owned(),
        cluster: None,
        epoch,
        delete: true,
        generation: 0,
        manifests: Vec::new(),
    }
}

impl Copies {
    /// Removes a copy from all backends. Returns the pause before the next attempt.
    pub async fn remove(&self, app: &AppKey, uid: AppUid, removal: Removal) -> Option<Duration> {
        // Read before the ledger forgets the assignment: an interrupted apply may have left objects
        // that the driver has to adopt.
        let before = self
            .context
            .ledger
            .get(&uid)
            .filter(|before| !before.delete);
        if let Some(before) = &before {
            self.tell_of_remains(app, uid, before.cluster.as_deref())
                .await;
        }
        let (mut again, mut all_gone, mut removed) = (None, true, Vec::new());
        for backend in &self.context.backends {
            let noted = bare(app, uid, &backend.name, removal.epoch);
            let before = before
                .as_ref()
                .filter(|before| before.backend == backend.name);
            let (message, least) = match self.remove_from(backend, &noted, before, &removal).await {
                Ok(Deletion::Gone) => {
                    backend.reservations.lock().release(&uid);
                    // Only the backend that had the copy can confirm that it is gone. If the
                    // catalog names none, the copy is gone when no backend has it.
                    match removal.backend.as_ref() == Some(&backend.name) {
                        true => self.gone(noted).await,
                        false => removed.push(noted),
                    }
                    continue;
                }
                // The driver's watches report when objects go. A finalizer may hold them
                // permanently, so the pause grows.
                Ok(Deletion::InProgress(left)) => {
                    (format!("still there: {}", left.join(", ")), DELETION_PAUSE)
                }
                Err(error) if error.code == Code::Outdated => {
                    all_gone = false;
                    continue;
                }
                Err(error) => {
                    info!(%app, %error, "could not be deleted yet");
                    (error.message, Duration::ZERO)
                }
            };
            self.outbox.note(
                self.context
                    .reports(&self.with_known_epoch(noted))
                    .state(ReportedState::Deleting, Some(message)),
            );
            (again, all_gone) = (Some(self.context.queue.backoff(app).max(least)), false);
        }
        if all_gone {
            // A backend that was renamed or removed never confirms anything.
            let unknown = removal
                .backend
                .filter(|name| self.context.backend(name).is_none());
            removed.extend(unknown.map(|name| bare(app, uid, &name, removal.epoch)));
            for noted in removed {
                self.gone(noted).await;
            }
        }
        again
    }

    async fn remove_from(
        &self,
        backend: &SiteBackend,
        noted: &Assignment,
        before: Option<&Assignment>,
        removal: &Removal,
    ) -> Result<Deletion, BackendError> {
        if let Err(error) = self.holder.may_change(backend, &noted.app).await {
            let is_here = before.is_some()
                || error.code == Code::Unreachable
                || backend.driver.observe_one(noted.uid).await?.is_some();
            return if is_here {
                Err(error)
            } else {
                Ok(Deletion::Gone)
            };
        }
        if let Some(before) = before {
            backend.driver.adopt(&workload_of(before)).await?;
        }
        if noted.epoch != LAST && !self.offer_to_ledger(noted).await? {
            return Err(BackendError::new(
                Code::Outdated,
                "the site has obeyed a newer assignment",
            ));
        }
        self.storage.keep_volumes(backend, noted, removal).await?;
        if self.gateways.awaits_mirrors(backend)
            && backend.driver.observe_one(noted.uid).await?.is_some()
        {
            return Ok(Deletion::InProgress(vec![
                "all of it, until the gateway has answered".to_owned(),
            ]));
        }
        let deletion = match removal.is_urgent {
            true => backend.driver.vacate(noted.uid, noted.epoch).await?,
            false => backend.driver.delete(noted.uid, noted.epoch).await?,
        };
        if deletion == Deletion::Gone {
            // The owner has to know of them when it learns that the copy is gone.
            self.storage.publish_volumes(backend, &noted.app).await?;
            // The owner then starts the next copy, which must not repeat them.
            self.jobs.record_indexes(backend, &noted.app).await?;
        }
        Ok(deletion)
    }

    /// Replaces [`LAST`] by the newest epoch that this site has obeyed. An owner that has received
    /// `LAST` would ignore every later report as outdated.
    fn with_known_epoch(&self, mut noted: Assignment) -> Assignment {
        if noted.epoch == LAST {
            let obeyed = self.context.ledger.head(&noted.uid);
            noted.epoch = obeyed.map(|obeyed| obeyed.epoch).unwrap_or_default();
        }
        noted
    }

    pub async fn gone(&self, noted: Assignment) {
        self.leases.forget(&noted.uid, &noted.backend);
        if let Some(backend) = self.context.backend(&noted.backend) {
            backend.machines.lock().remove(&noted.uid);
        }
        self.origins.forget(noted.uid, &noted.backend);
        self.assignments.forget_orphan(&noted.app, &noted.uid);
        self.jobs.forget_jobs(&(noted.uid, noted.backend.clone()));
        let is_unnoted = noted.epoch == LAST && self.context.ledger.head(&noted.uid).is_some();
        let noted = self.with_known_epoch(noted);
        self.outbox.note(
            self.context
                .reports(&noted)
                .state(ReportedState::Gone, None),
        );
        if is_unnoted && let Err(error) = self.offer_to_ledger(&noted).await {
            warn!(app = %noted.app, %error, "the removal could not be noted");
        }
    }
}

//! Reconciles one application: compares its assignment with the backends, and acts.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use krake_driver::{BackendError, Code, Deletion, Observed, Phase, Workload};
use krake_model::application::{Assignment, CopyRole, FailoverMode};
use krake_model::{AppKey, AppUid, Epoch};
use krake_placement::spec::failover_mode;
use krake_workload::needs::needs_of;
use serde_json::Value;
use tracing::{debug, info, warn};

use super::{Agent, CopyKey, PAUSE_MIN, SiteBackend, listed_in, replicas};
use crate::catalog::PATIENCE;
use crate::clock::now;
use crate::kinds::{spec_of, unsupported};
use crate::records::{self, Assigned, AssignedCopy, Lease, ReportedState, Tombstone};
use crate::site::ledger::Offer;

/// The shortest pause before a deletion is checked again.
const DELETION_PAUSE: Duration = Duration::from_millis(300);
/// How long after an apply its reservation lasts at most. By then its pods exist and count as used
/// capacity, even if they never become ready.
pub(super) const COUNTED_WITHIN_MS: i64 = 30_000;
/// The shortest pause after an error that is not temporary.
const FAILED_PAUSE: Duration = Duration::from_secs(5);
/// Higher than every epoch of a catalog.
const LAST: Epoch = Epoch {
    incarnation: u32::MAX,
    term: u64::MAX,
    index: u64::MAX,
};

/// What this site has to do about one application.
enum Wanted {
    /// Run it, unless it waits for its former cluster. A new copy starts with this number of pods
    /// of its autoscaled objects. An exclusive one needs a lease.
    Run(
        Box<Assignment>,
        FailoverMode,
        BTreeMap<String, u32>,
        Option<Lease>,
    ),
    /// Remove it. The backend is the one that the catalog names, if it does.
    Delete(Epoch, Option<String>),
    /// Keep it. The restored catalog does not know it, because it was created after the backup.
    Keep,
    /// Report it. It was assigned to this site after the backup, and its owner decides.
    Tell,
    /// Refuse it, because this version cannot read its spec. An earlier copy stays as it is.
    Refuse(Box<Assignment>, String),
    /// Wait, because the catalog is being changed.
    Wait,
}

impl Agent {
    /// Brings an application in line with the catalog. Returns the pause before the next attempt,
    /// if one is needed without a change.
    pub(super) async fn reconcile(&self, app: &AppKey) -> Option<Duration> {
        match self.wanted(app).await {
            Err(error) => {
                debug!(%app, %error, "the catalog cannot be read; this copy stays as it is");
                self.observe_only(app).await;
                Some(self.pause(app))
            }
            Ok(wanted) => {
                let mut again = None;
                for (uid, wanted) in wanted {
                    let pause = match wanted {
                        Wanted::Run(assignment, failover, replicas, lease) => {
                            let run = |assignment| self.run(assignment, failover, &replicas);
                            self.run_with_lease(*assignment, lease, run).await
                        }
                        Wanted::Delete(epoch, backend) => {
                            self.delete(app, uid, epoch, backend).await
                        }
                        Wanted::Keep => {
                            self.keep(app, uid);
                            None
                        }
                        Wanted::Tell => self.tell(app, uid).await,
                        Wanted::Refuse(assignment, why) => {
                            self.tell_unread(&assignment, why).await;
                            None
                        }
                        Wanted::Wait => None,
                    };
                    again = match (again, pause) {
                        (Some(a), Some(b)) => Some(std::cmp::min(a, b)),
                        (a, b) => a.or(b),
                    };
                }
                if again.is_none() {
                    self.inner.work.lock().pauses.remove(app);
                }
                again
            }
        }
    }

    /// What to do about each application that has, or had, this name.
    async fn wanted(&self, app: &AppKey) -> Result<Vec<(AppUid, Wanted)>, String> {
        let catalog = &self.inner.federation.catalog;
        let group = catalog.group_of(app);
        let own = self.inner.federation.own;
        let key = records::assign_key(app);
        let mut wanted = Vec::new();
        let mut known = self.inner.ledger.uids_of(app);
        if let Some(orphans) = self.inner.work.lock().orphans.get(app) {
            known.extend(orphans.keys());
        }
        let mut deleted = BTreeSet::new();
        for (_, tomb, _) in catalog.read_all::<Tombstone>(group, records::TOMBS) {
            if tomb.app == *app {
                deleted.insert(tomb.uid);
                if tomb.targets.iter().any(|target| target.node == own) {
                    known.insert(tomb.uid);
                }
            }
        }
        let mut assign = catalog.find::<Assigned>(group, &key)?;
        let listed = |assign: &Option<(Assigned, krake_consensus::Entry)>, uid: &AppUid| {
            assign
                .as_ref()
                .is_some_and(|(assign, _)| assign.uid == *uid && listed_in(assign, own))
        };
        if known.iter().any(|uid| !listed(&assign, uid)) {
            // The site has a copy that is not assigned to it. Only the newest state of the catalog
            // may decide that it has to go.
            catalog
                .host
                .read_barrier(&[group], PATIENCE)
                .await
                .map_err(|error| error.to_string())?;
            assign = catalog.find::<Assigned>(group, &key)?;
        }
        if let Some((assign, entry)) = assign.as_ref().filter(|(a, _)| listed_in(a, own)) {
            known.remove(&assign.uid);
            let epoch = entry.epoch();
            let copy = assign.copies.iter().find(|copy| copy.target.node == own);
            if let Some(copy) = copy {
                let next = if copy.role == CopyRole::Deleting {
                    Wanted::Delete(epoch, Some(copy.target.backend.clone()))
                } else {
                    self.assignment(assign, epoch, copy)
                };
                wanted.push((assign.uid, next));
            }
        }
        let incarnation = catalog.host.incarnation(group);
        wanted.extend(known.into_iter().map(|uid| {
            let next = if deleted.contains(&uid) || !self.is_older(app, &uid, incarnation) {
                Wanted::Delete(LAST, None)
            } else if self.is_in_catalog(app, &uid) {
                Wanted::Tell
            } else {
                Wanted::Keep
            };
            (uid, next)
        }));
        Ok(wanted)
    }

    /// Whether the copy here was assigned before the catalog was restored.
    fn is_older(&self, app: &AppKey, uid: &AppUid, incarnation: u32) -> bool {
        let assigned = self.inner.ledger.get(uid);
        if assigned.as_ref().is_some_and(|assigned| assigned.delete) {
            return false;
        }
        let work = self.inner.work.lock();
        let orphan = work.orphans.get(app).and_then(|orphans| orphans.get(uid));
        let epoch = assigned.map(|assigned| assigned.epoch).max(orphan.copied());
        epoch.is_some_and(|epoch| epoch.incarnation < incarnation)
    }

    fn is_in_catalog(&self, app: &AppKey, uid: &AppUid) -> bool {
        let catalog = &self.inner.federation.catalog;
        let key = records::object_key("applications", &app.namespace, &app.name);
        let object = catalog.read::<Value>(catalog.group_of(app), &key);
        object.is_some_and(|(object, _)| is_object_of(&object, uid))
    }

    fn keep(&self, app: &AppKey, uid: AppUid) {
        if self.inner.work.lock().unknown.insert(uid) {
            warn!(
                %app,
                "the catalog was restored from a backup that is older than this application: it keeps running here, unknown to the federation. Its objects in the cluster have the label {}={uid}",
                krake_k8s_driver::UID_LABEL
            );
        }
    }

    /// Reports a copy that the restored catalog has at another site. It keeps running until its
    /// owner has decided, because the other site may not have it.
    async fn tell(&self, app: &AppKey, uid: AppUid) -> Option<Duration> {
        if self.inner.work.lock().unknown.insert(uid) {
            warn!(
                %app,
                "the catalog was restored from a backup that was taken before this application moved here: it keeps running until its owner has decided"
            );
        }
        let (mut again, mut is_anywhere) = (None, false);
        for backend in &self.inner.backends {
            match backend.driver.observe_one(uid).await {
                Ok(Some(observed)) => {
                    is_anywhere = true;
                    let found = Assignment {
                        uid,
                        app: app.clone(),
                        backend: backend.name.clone(),
                        cluster: None,
                        epoch: observed.epoch,
                        delete: false,
                        generation: 0,
                        manifests: Vec::new(),
                    };
                    self.note_observed(backend, &found, &observed);
                }
                Ok(None) => {}
                Err(error) => {
                    debug!(%app, %error, "the backend cannot be read yet");
                    again = Some(self.pause(app));
                }
            }
        }
        if !is_anywhere && again.is_none() {
            // An interrupted apply may have left objects.
            return self.delete(app, uid, LAST, None).await;
        }
        again
    }

    fn assignment(&self, assign: &Assigned, epoch: Epoch, copy: &AssignedCopy) -> Wanted {
        let catalog = &self.inner.federation.catalog;
        let group = catalog.group_of(&assign.app);
        let key = records::object_key("applications", &assign.app.namespace, &assign.app.name);
        let Some((object, _)) = catalog.read::<Value>(group, &key) else {
            return Wanted::Wait;
        };
        let generation = object
            .pointer("/metadata/generation")
            .and_then(Value::as_i64);
        if generation != Some(assign.generation) || !is_object_of(&object, &assign.uid) {
            return Wanted::Wait;
        }
        let (mut spec, unread) = spec_of(&object);
        let mut assignment = Assignment {
            uid: assign.uid,
            app: assign.app.clone(),
            backend: copy.target.backend.clone(),
            cluster: None,
            epoch,
            delete: false,
            generation: assign.generation,
            manifests: std::mem::take(&mut spec.source.manifests),
        };
        if let Some(error) = unread {
            let obeyed = self.inner.ledger.get(&assign.uid);
            let is_same =
                |obeyed: &Assignment| !obeyed.delete && obeyed.generation == assignment.generation;
            let Some(obeyed) = obeyed.filter(is_same) else {
                return match copy.role {
                    CopyRole::Active => Wanted::Refuse(Box::new(assignment), unsupported(&error)),
                    // It keeps running unchanged until the other copy is ready.
                    _ => Wanted::Wait,
                };
            };
            // An earlier version of this node could read the spec. The copy keeps running with
            // those manifests.
            assignment.manifests = obeyed.manifests;
        }
        let needs = needs_of(&assignment.manifests).unwrap_or_default();
        let failover = failover_mode(&spec, &needs);
        let replicas = match copy.role {
            CopyRole::Active => assign.replicas.clone(),
            CopyRole::Outgoing | CopyRole::Deleting => BTreeMap::new(),
        };
        Wanted::Run(Box::new(assignment), failover, replicas, assign.lease)
    }

    async fn tell_unread(&self, assignment: &Assignment, why: String) {
        let observed = match self.backend(&assignment.backend) {
            Some(backend) => backend.driver.observe_one(assignment.uid).await,
            None => Ok(None),
        };
        let known = self.inner.ledger.get(&assignment.uid);
        let was_here = known.is_some_and(|known| !known.delete) || !matches!(observed, Ok(None));
        let before = observed.ok().flatten();
        let state = ReportedState::Failed;
        // Another site may run a newer version of krake-node. But data that is here would stay
        // behind.
        self.note(assignment, before.as_ref(), state, Some(why), !was_here);
    }

    pub(super) fn backend(&self, name: &str) -> Option<&Arc<SiteBackend>> {
        self.inner.backends.iter().find(|b| b.name == name)
    }

    async fn offer_to_ledger(&self, assignment: &Assignment) -> Result<bool, BackendError> {
        let ledger = Arc::clone(&self.inner.ledger);
        let offered = assignment.clone();
        let offer = tokio::task::spawn_blocking(move || ledger.offer(&offered)).await;
        match offer {
            Ok(Ok(Offer::Stale(newest))) => {
                self.refuse(assignment, newest).await;
                Ok(false)
            }
            Ok(Ok(_)) => Ok(true),
            Ok(Err(error)) => Err(BackendError::new(Code::Busy, error.to_string())),
            Err(error) => Err(BackendError::new(Code::Busy, error.to_string())),
        }
    }

    /// Reports that an assignment is older than one that this site has obeyed. Shortly after a
    /// start that is normal, because the node may not know yet that the newer one is committed.
    /// Otherwise files were damaged or rolled back.
    async fn refuse(&self, assignment: &Assignment, newest: Epoch) {
        let catalog = &self.inner.federation.catalog;
        let group = catalog.group_of(&assignment.app);
        let read = catalog.host.read_barrier(&[group], PATIENCE).await;
        if read.is_err() || !self.is_newest(assignment) {
            return;
        }
        let message = format!(
            "this site has obeyed assignment {newest}, but the catalog has the older one {}: the site's files or the catalog were damaged or rolled back. If the catalog is right, stop krake-node there, move site.redb in its data directory away, and start it again",
            assignment.epoch
        );
        let text = Some(message.clone());
        if self.note(assignment, None, ReportedState::Failed, text, false) {
            warn!(app = %assignment.app, "{message}");
        }
    }

    /// Sets the cluster that the copy is in. An application that waits for its site gets one only
    /// when it has come up there. Returns whether the backend is another cluster now, and the
    /// application waits for the former one.
    async fn locate(
        &self,
        assignment: &mut Assignment,
        looked: &Result<Look, BackendError>,
        failover: FailoverMode,
    ) -> bool {
        let before = self.inner.ledger.get(&assignment.uid);
        let before = before.filter(|before| !before.delete && before.backend == assignment.backend);
        let begun = before.and_then(|before| before.cluster);
        let (now, observed) = match looked {
            Ok((now, observed)) => (now.clone(), observed.as_ref()),
            Err(_) => (None, None),
        };
        let is_left = observed.is_none() && begun.is_some() && now.is_some() && begun != now;
        if is_left {
            self.tell_of_remains(&assignment.app, assignment.uid, begun.as_deref())
                .await;
        }
        let may_wait = failover != FailoverMode::Prompt;
        let key = (assignment.uid, assignment.backend.clone());
        // Until this process has applied it, the driver reports data whenever there may be some.
        let is_applied = self.inner.work.lock().applied.contains_key(&key);
        let has_begun = observed.is_some_and(|o| o.ready > 0 || (o.has_data && is_applied));
        assignment.cluster = now.filter(|_| has_begun || !may_wait).or(begun);
        is_left && may_wait
    }

    /// Logs that an application is left in a cluster that is no backend of this site any more. The
    /// federation cannot see it.
    async fn tell_of_remains(&self, app: &AppKey, uid: AppUid, cluster: Option<&str>) {
        for backend in &self.inner.backends {
            match (backend.driver.identity().await, cluster) {
                (Ok(Some(identity)), Some(cluster)) if identity != cluster => {}
                _ => return,
            }
        }
        if self.inner.work.lock().unknown.insert(uid) {
            warn!(
                %app,
                "this application is in a cluster that is no backend of this site any more: its objects stay there, unknown to the federation, with the label {}={uid}",
                krake_k8s_driver::UID_LABEL
            );
        }
    }

    async fn run(
        &self,
        mut assignment: Assignment,
        failover: FailoverMode,
        replicas: &BTreeMap<String, u32>,
    ) -> Option<Duration> {
        let Some(backend) = self.backend(&assignment.backend).map(Arc::clone) else {
            // The backend may only have been renamed, and still have the application's data. So the
            // owner decides whether it moves.
            let message = Some(format!("this site has no backend `{}`", assignment.backend));
            self.note(&assignment, None, ReportedState::Failed, message, false);
            return None;
        };
        let looked = look(&backend, assignment.uid).await;
        let waits = self.locate(&mut assignment, &looked, failover).await;
        if let Ok((_, Some(observed))) = &looked
            && let Err(why) = self.may_grow(&backend, &assignment, observed)
        {
            // The ledger keeps the version that runs.
            self.note(
                &assignment,
                Some(observed),
                ReportedState::Failed,
                Some(why),
                true,
            );
            return Some(self.pause(&assignment.app).max(FAILED_PAUSE));
        }
        match self.offer_to_ledger(&assignment).await {
            Ok(true) => {}
            Ok(false) => return None,
            Err(error) => {
                warn!(app = %assignment.app, %error, "the assignment could not be noted");
                return Some(self.pause(&assignment.app));
            }
        }
        let key = (assignment.uid, backend.name.clone());
        let applied = self.inner.work.lock().applied.get(&key).copied();
        let observed = match looked {
            Ok((_, observed)) => observed,
            Err(error) => {
                let (state, message) = (ReportedState::Progressing, error.message);
                if failover != FailoverMode::Prompt && assignment.cluster.is_some() {
                    // While the backend does not answer, it may be another cluster than the
                    // application's.
                    self.note_waiting(&assignment, state, message);
                } else {
                    self.note(&assignment, None, state, Some(message), false);
                }
                return Some(self.pause(&assignment.app));
            }
        };
        let current =
            applied == Some(assignment.epoch) && observed.as_ref().is_some_and(|o| !o.drifted);
        if current && let Some(observed) = observed {
            self.note_observed(&backend, &assignment, &observed);
            return None;
        }
        if self.waits_for_news(&assignment.app) {
            return None;
        }
        if !self.is_newest(&assignment) {
            return Some(Duration::ZERO);
        }
        if waits {
            let message = format!(
                "backend `{}` is another cluster now, and the application waits for its former one; with `spec.failover.mode: prompt` it would restart with empty volumes",
                backend.name
            );
            self.note_waiting(&assignment, ReportedState::Failed, message);
            return None;
        }
        if applied.is_none() {
            // The driver keeps the number of an object that exists already.
            replicas::start_with(&mut assignment.manifests, replicas);
        }
        let promised = {
            let mut work = self.inner.work.lock();
            let before = work.promised.insert(key.clone(), assignment.epoch);
            before == Some(assignment.epoch)
        };
        if applied != Some(assignment.epoch) && !promised {
            let needs = needs_of(&assignment.manifests)
                .unwrap_or_default()
                .resources;
            // This node applied it before it restarted, so its pods count as used capacity already.
            let settled = observed
                .as_ref()
                .is_some_and(|o| o.phase == Phase::Ready || o.epoch == assignment.epoch);
            if !settled {
                let workload = Arc::new(workload_of(&assignment));
                backend.reservations.lock().assigned(workload, needs);
            }
        }
        if applied == Some(assignment.epoch)
            && observed.is_some()
            && let Some(pause) = self.before_repair(&key)
        {
            return Some(pause);
        }
        let again = self
            .apply(&backend, &assignment, key.clone(), observed.as_ref())
            .await;
        self.after_repair(&key);
        again
    }

    /// Whether the assignment is still the one in the catalog.
    fn is_newest(&self, assignment: &Assignment) -> bool {
        let catalog = &self.inner.federation.catalog;
        let group = catalog.group_of(&assignment.app);
        let newest = catalog
            .host
            .get(group, &records::assign_key(&assignment.app));
        newest.is_some_and(|entry| entry.epoch() == assignment.epoch)
    }

    /// Applies an assignment. `before` is the state of the copy until now.
    async fn apply(
        &self,
        backend: &Arc<SiteBackend>,
        assignment: &Assignment,
        key: CopyKey,
        before: Option<&Observed>,
    ) -> Option<Duration> {
        let workload = Workload {
            exclusive: self.inner.leases.number(&assignment.uid),
            ..workload_of(assignment)
        };
        match backend.driver.apply(&workload).await {
            Ok(()) => {
                debug!(app = %assignment.app, epoch = %assignment.epoch, "applied");
                self.inner.work.lock().applied.insert(key, assignment.epoch);
                let counted = now().plus_millis(COUNTED_WITHIN_MS);
                let held = &backend.reservations;
                held.lock().applied(&assignment.uid, counted);
                match backend.driver.observe_one(assignment.uid).await {
                    Ok(Some(observed)) => self.note_observed(backend, assignment, &observed),
                    Ok(None) | Err(_) => return Some(PAUSE_MIN),
                }
                None
            }
            Err(error) if error.code == Code::Outdated => None,
            Err(error) => {
                info!(app = %assignment.app, code = ?error.code, %error, "could not be applied");
                if error.code != Code::Unreachable {
                    // A part may have been applied. Its pods count as used capacity.
                    let counted = now().plus_millis(COUNTED_WITHIN_MS);
                    let held = &backend.reservations;
                    held.lock().applied(&assignment.uid, counted);
                }
                let temporary = error.code.is_temporary();
                let state = if temporary {
                    ReportedState::Progressing
                } else {
                    ReportedState::Failed
                };
                // Even a temporary error may last, for example a namespace that cannot be deleted.
                let elsewhere = error.code.elsewhere() || temporary;
                let before = before.cloned().map(|before| Observed {
                    works: false,
                    ..before
                });
                let mut message = error.message;
                if !temporary && before.as_ref().is_some_and(|before| before.ready > 0) {
                    message.push_str("; what was applied before keeps running");
                }
                self.note(assignment, before.as_ref(), state, Some(message), elsewhere);
                let pause = self.pause(&assignment.app);
                Some(if temporary {
                    pause
                } else {
                    pause.max(FAILED_PAUSE)
                })
            }
        }
    }

    /// Reports the state of the copies while the catalog cannot be read.
    async fn observe_only(&self, app: &AppKey) {
        for assignment in self.inner.ledger.of(app) {
            let Some(backend) = self.backend(&assignment.backend).map(Arc::clone) else {
                continue;
            };
            if let Ok(Some(observed)) = backend.driver.observe_one(assignment.uid).await {
                self.note_observed(&backend, &assignment, &observed);
            }
        }
    }

    async fn delete(
        &self,
        app: &AppKey,
        uid: AppUid,
        epoch: Epoch,
        given_to: Option<String>,
    ) -> Option<Duration> {
        let (mut again, mut all_gone) = (None, true);
        // Read before the ledger forgets the assignment: an interrupted apply may have left objects
        // that the driver has to adopt.
        let before = self.inner.ledger.get(&uid).filter(|before| !before.delete);
        if let Some(before) = &before {
            self.tell_of_remains(app, uid, before.cluster.as_deref())
                .await;
        }
        // The catalog does not say which backend has the copy, so it is gone when no backend has
        // it.
        let is_anywhere = epoch.incarnation == u32::MAX;
        let mut removed = Vec::new();
        let of = |backend: String| Assignment {
            uid,
            app: app.clone(),
            backend,
            cluster: None,
            epoch,
            delete: true,
            generation: 0,
            manifests: Vec::new(),
        };
        for backend in self.inner.backends.clone() {
            let noted = of(backend.name.clone());
            let adopted = match &before {
                Some(before) if before.backend == backend.name => {
                    backend.driver.adopt(&workload_of(before)).await
                }
                _ => Ok(()),
            };
            if adopted.is_ok()
                && !is_anywhere
                && !matches!(self.offer_to_ledger(&noted).await, Ok(true))
            {
                return None;
            }
            let deleted = match adopted {
                Ok(()) => backend.driver.delete(uid, epoch).await,
                Err(error) => Err(error),
            };
            match deleted {
                Ok(Deletion::Gone) => {
                    backend.reservations.lock().release(&uid);
                    // Only the backend that had the copy can confirm that it is gone.
                    if !is_anywhere && given_to.as_ref() == Some(&backend.name) {
                        self.gone(&noted).await;
                    } else {
                        removed.push(noted);
                    }
                    continue;
                }
                Ok(Deletion::InProgress(left)) => {
                    let message = format!("still there: {}", left.join(", "));
                    self.note(&noted, None, ReportedState::Deleting, Some(message), false);
                    // The driver's watches report when objects go. A finalizer may hold them
                    // permanently, so the pause grows.
                    again = Some(self.pause(app).max(DELETION_PAUSE));
                }
                Err(error) if error.code == Code::Outdated => {}
                Err(error) => {
                    info!(%app, %error, "could not be deleted yet");
                    self.note(
                        &noted,
                        None,
                        ReportedState::Deleting,
                        Some(error.message),
                        false,
                    );
                    again = Some(self.pause(app));
                }
            }
            all_gone = false;
        }
        if all_gone {
            for noted in &removed {
                self.gone(noted).await;
            }
        }
        // A backend that was renamed or removed never confirms anything.
        if let Some(name) = given_to.filter(|name| all_gone && self.backend(name).is_none()) {
            self.gone(&of(name)).await;
        }
        again
    }

    async fn gone(&self, noted: &Assignment) {
        self.inner.leases.forget(&noted.uid, &noted.backend);
        let key = (noted.uid, noted.backend.clone());
        {
            let mut work = self.inner.work.lock();
            work.applied.remove(&key);
            work.promised.remove(&key);
            work.repairs.remove(&key);
            if let Some(orphans) = work.orphans.get_mut(&noted.app) {
                orphans.remove(&noted.uid);
                if orphans.is_empty() {
                    work.orphans.remove(&noted.app);
                }
            }
        }
        // The owner waits for a report with the newest epoch that this site knows.
        let epoch = if noted.epoch.incarnation == u32::MAX {
            self.inner
                .ledger
                .get(&noted.uid)
                .map_or(Epoch::default(), |a| a.epoch)
        } else {
            noted.epoch
        };
        let mut report = noted.clone();
        report.epoch = epoch;
        self.note(&report, None, ReportedState::Gone, None, false);
        if noted.epoch.incarnation == u32::MAX && self.inner.ledger.get(&noted.uid).is_some() {
            let mut settled = noted.clone();
            settled.epoch = epoch;
            if let Err(error) = self.offer_to_ledger(&settled).await {
                warn!(app = %noted.app, %error, "the removal could not be noted");
            }
        }
    }
}

/// The identity of a backend's cluster, and the state of an application's copy there.
type Look = (Option<String>, Option<Observed>);

async fn look(backend: &SiteBackend, uid: AppUid) -> Result<Look, BackendError> {
    let identity = backend.driver.identity().await?;
    Ok((identity, backend.driver.observe_one(uid).await?))
}

/// Whether an Application object has this UID.
fn is_object_of(object: &Value, uid: &AppUid) -> bool {
    let found = object.pointer("/metadata/uid").and_then(Value::as_str);
    found == Some(uid.to_string().as_str())
}

pub(super) fn workload_of(assignment: &Assignment) -> Workload {
    Workload {
        uid: assignment.uid,
        app: assignment.app.clone(),
        epoch: assignment.epoch,
        components: assignment.manifests.clone(),
        exclusive: None,
    }
}

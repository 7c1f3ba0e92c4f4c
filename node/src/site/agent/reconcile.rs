//! Reconciles one application: reads its orders from the catalog, and carries them out.

use std::sync::Arc;
use std::time::Duration;

use krake_agent::machine::{Action, Answer, PAUSE_MIN, State};
use krake_agent::orders::{Application, Held, LAST, Order, Records, Removal, Run};
use krake_agent::transfers::Duty;
use krake_agent::volumes::Disposal;
use krake_driver::{BackendError, Code, Observed, Workload};
use krake_model::application::Assignment;
use krake_model::several::Bundle;
use krake_model::volume::KeptReason;
use krake_model::{AppKey, AppUid, ApplicationSpec, Epoch, NodeId};
use krake_workload::needs::needs_of;
use tracing::{debug, info, warn};

use super::removal::bare;
use super::{Agent, SiteBackend};
use crate::clock::{now, steady_now};
use crate::kinds::{spec_of, unsupported, views};
use crate::level::Feature;
use crate::records::{self, Assigned, CopyReport};
use crate::sealed::{Refusal, Verified};
use crate::site::ledger::Offer;

/// How long after an apply its reservation lasts at most. By then its pods exist and count as used
/// capacity, even if they never become ready.
pub(super) const COUNTED_WITHIN_MS: i64 = 30_000;
/// The shortest pause after an error that is not temporary.
const FAILED_PAUSE: Duration = Duration::from_secs(5);
/// The pause between two looks at an application that is being released or sealed.
const RELEASE_PAUSE: Duration = Duration::from_secs(1);

impl Agent {
    /// Brings an application in line with the catalog. Returns the pause before the next attempt,
    /// if one is needed without a change.
    pub(super) async fn reconcile(&self, app: &AppKey) -> Option<Duration> {
        if self.is_being_sealed(app) {
            return Some(RELEASE_PAUSE);
        }
        let orders = self.orders(app).await;
        // This is checked after the orders are read, because those may follow from the release.
        if self.is_being_released(app) {
            return Some(RELEASE_PAUSE);
        }
        let (orders, duties) = match orders {
            Ok(orders) => orders,
            Err(error) => {
                debug!(%app, %error, "the catalog cannot be read; this copy stays as it is");
                self.observe_only(app).await;
                return Some(self.pause(app));
            }
        };
        let mut pauses = Vec::new();
        for duty in duties.iter().filter(|duty| duty.keeps()) {
            pauses.extend(self.serve(duty).await);
        }
        let awaits_volumes = !pauses.is_empty();
        for (uid, order) in orders {
            match order {
                Order::Run(_) if awaits_volumes => {}
                Order::Run(run) => pauses.extend(self.run_with_lease(*run).await),
                Order::Remove(removal) => pauses.extend(self.remove(app, uid, removal).await),
                Order::Report => pauses.extend(self.tell(app, uid).await),
                Order::Leave => self.leave(app, uid),
                Order::Refuse(assignment, why) => {
                    self.tell_unread(&assignment, why).await;
                    // A signature may arrive without a new assignment.
                    let holding = self.inner.federation.seals.get(&app.namespace);
                    pauses.extend(holding.map(|_| self.pause(app).max(FAILED_PAUSE)));
                }
                Order::Wait => {}
            }
        }
        if pauses.is_empty() {
            self.inner.work.lock().pauses.remove(app);
        }
        pauses.extend(self.end_transfers(app, &duties).await);
        for duty in duties.iter().filter(|duty| !duty.keeps()) {
            pauses.extend(self.serve(duty).await);
        }
        pauses.into_iter().min()
    }

    fn held(&self, app: &AppKey) -> Held {
        let ledger = &self.inner.ledger;
        let orphans = self
            .inner
            .work
            .lock()
            .orphans
            .get(app)
            .cloned()
            .unwrap_or_default();
        let uids = ledger
            .uids_of(app)
            .into_iter()
            .chain(orphans.keys().copied());
        let epoch = |uid: AppUid| match ledger.get(&uid) {
            Some(obeyed) if obeyed.delete => None,
            obeyed => obeyed
                .map(|obeyed| obeyed.epoch)
                .max(orphans.get(&uid).copied()),
        };
        uids.map(|uid| (uid, epoch(uid))).collect()
    }

    /// Whether a copy of the application has to be removed before a new one may come.
    pub(super) fn has_leftover(&self, app: &AppKey, uid: AppUid) -> bool {
        let held = self.held(app);
        held.contains_key(&uid)
            && self
                .records(app)
                .is_ok_and(|read| read.records.has_leftover(uid, &held))
    }

    /// What to do about each application that has, or had, this name.
    async fn orders(&self, app: &AppKey) -> Result<(Vec<(AppUid, Order)>, Vec<Duty>), String> {
        let (ledger, catalog) = (&self.inner.ledger, &self.inner.federation.catalog);
        let held = self.held(app);
        let mut read = self.records(app)?;
        if !read.records.unassigned(&held).is_empty() || read.refusal.is_some() {
            let caught_up = self.inner.federation.seals.catch_up(catalog, app).await;
            caught_up.map_err(|error| error.to_string())?;
            read = self.records(app)?;
        }
        let records = &read.records;
        if let Some(application) = records
            .application
            .as_ref()
            .filter(|_| records.own_copy().is_some())
        {
            self.note_apart_of(app, &application.spec);
        }
        let (mut orders, mut duties) = (
            records.orders(&held, |uid| ledger.get(uid)),
            records.duties(),
        );
        orders.retain(|(uid, _)| !self.is_impostor(app, *uid));
        duties.retain(|duty| !self.is_impostor(app, duty.assignment.uid));
        self.unseal(app, &read, &mut orders, &mut duties).await?;
        Ok((orders, duties))
    }

    /// Reads the records of an application, as far as this site can verify them.
    pub(super) fn records(&self, app: &AppKey) -> Result<Read, String> {
        self.inner.federation.application(app, |stored| {
            let mut read = self.read_records(app, stored)?;
            if let Some(seal) = stored.seal {
                self.restrict(seal, &mut read.records);
            }
            Ok(read)
        })
    }

    /// The tombstone is read last, because the owner writes it when it deletes the others.
    fn read_records(&self, app: &AppKey, stored: &Verified<'_>) -> Result<Read, String> {
        let federation = &self.inner.federation;
        let (catalog, group) = (&federation.catalog, federation.catalog.group_of(app));
        // Read first, so that the assignment that ends the waiting is not missed.
        let mut slots = catalog.assignments(app)?.into_iter();
        let is_awaited = slots.any(|(_, slot, _)| self.is_awaited_by(&slot));
        let assign = catalog.assignment_at(app, federation.own)?;
        // The key decides which seal counts, and this name into which namespace the objects go.
        if let Some((other, _)) = assign.as_ref().filter(|(assign, _)| assign.app != *app) {
            if let Some(holding) = federation.seals.get(&other.app.namespace) {
                holding.report(format_args!("an assignment of {app} into the namespace"));
            }
            return Err(format!("its assignment names {}", other.app));
        }
        let assigned = assign.as_ref().map(|(assign, _)| assign);
        let (application, refusal) = application_of(stored, assigned, federation.own)?;
        let tombstones = catalog
            .read_all(&records::tombstones().within(group))
            .into_iter();
        let records = Records {
            is_awaited,
            own: federation.own,
            incarnation: catalog.incarnation(group),
            application,
            assign: assign.map(|(assign, entry)| (assign, entry.epoch())),
            tombstones: tombstones
                .map(|(_, one, _)| one)
                .filter(|one| one.app == *app)
                .collect(),
        };
        Ok(Read { records, refusal })
    }

    fn leave(&self, app: &AppKey, uid: AppUid) {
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
                    let found = bare(app, uid, &backend.name, observed.epoch);
                    self.note(self.reports(&found).observed(&observed));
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
            let disposal = Disposal::Keep(KeptReason::Moved);
            return self
                .remove(
                    app,
                    uid,
                    Removal {
                        epoch: LAST,
                        backend: None,
                        disposal,
                    },
                )
                .await;
        }
        again
    }

    async fn tell_unread(&self, assignment: &Assignment, why: String) {
        let observed = match self.backend(&assignment.backend) {
            Some(backend) => backend.driver.observe_one(assignment.uid).await,
            None => Ok(None),
        };
        let known = self.inner.ledger.get(&assignment.uid);
        let was_here = known.is_some_and(|known| !known.delete) || !matches!(observed, Ok(None));
        let before = observed.ok().flatten();
        // Another site may run a newer version of krake-node. But data that is here would stay
        // behind.
        self.note(
            self.reports(assignment)
                .failed(before.as_ref(), why, !was_here),
        );
    }

    pub(super) fn backend(&self, name: &str) -> Option<&Arc<SiteBackend>> {
        self.inner.backends.iter().find(|b| b.name == name)
    }

    pub(super) async fn offer_to_ledger(
        &self,
        assignment: &Assignment,
    ) -> Result<bool, BackendError> {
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
        let read = catalog.catch_up(&[group]).await;
        if read.is_err() || !self.is_newest(assignment) {
            return;
        }
        let message = format!(
            "this site has obeyed assignment {newest}, but the catalog has the older one {}: the site's files or the catalog were damaged or rolled back. If the catalog is right, stop krake-node there, move site.redb in its data directory away, and start it again",
            assignment.epoch
        );
        if self.note(
            self.reports(assignment)
                .failed(None, message.clone(), false),
        ) {
            warn!(app = %assignment.app, "{message}");
        }
    }

    /// Logs that an application is left in a cluster that is no backend of this site any more. The
    /// federation cannot see it.
    pub(super) async fn tell_of_remains(&self, app: &AppKey, uid: AppUid, cluster: Option<&str>) {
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

    pub(super) async fn run(&self, mut run: Run) -> Option<Duration> {
        let (app, uid) = (&run.assignment.app.clone(), run.assignment.uid);
        let Some(backend) = self.backend(&run.assignment.backend) else {
            // The backend may only have been renamed, and still have the application's data. So the
            // owner decides whether it moves.
            let why = format!("this site has no backend `{}`", run.assignment.backend);
            self.note(self.reports(&run.assignment).failed(None, why, false));
            return None;
        };
        let answer = look(backend, uid).await;
        let observed = answer
            .as_ref()
            .ok()
            .and_then(|(_, observed)| observed.as_ref());
        let obeyed = self.inner.ledger.get(&uid);
        let machine = self.machine(&run.assignment, |machine| *machine);
        let state = machine.classify(&mut run, obeyed.as_ref(), &answer);
        if state == State::Stranded {
            self.tell_of_remains(
                app,
                uid,
                obeyed.and_then(|obeyed| obeyed.cluster).as_deref(),
            )
            .await;
        }
        let assignment = &run.assignment;
        if let Some(Err(why)) =
            observed.map(|observed| self.may_grow(backend, assignment, observed))
        {
            // The ledger keeps the version that runs.
            let report = self.reports(assignment).failed(observed, why, true);
            self.report(backend, &run, observed, report).await;
            return Some(self.pause(app).max(FAILED_PAUSE));
        }
        match self.offer_to_ledger(assignment).await {
            Ok(true) => {}
            Ok(false) => return None,
            Err(error) => {
                warn!(%app, %error, "the assignment could not be noted");
                return Some(self.pause(app));
            }
        }
        let is_new = matches!(answer, Ok((_, None)));
        if self.awaits_names(backend, app) || is_new && self.awaits_callees(backend, app) {
            return Some(PAUSE_MIN);
        }
        let waits_for_news = self.waits_for_news(app);
        let (own, is_newest) = (
            self.inner.federation.own,
            !waits_for_news && self.is_newest(assignment),
        );
        match self.machine(assignment, |machine| {
            machine.step(own, &run, state, is_newest, steady_now())
        }) {
            Action::Report(report) => self.report(backend, &run, observed, report).await,
            Action::Retry(report) => {
                self.note(report);
                Some(self.pause(app))
            }
            Action::AwaitCatalog => (!waits_for_news).then_some(Duration::ZERO),
            Action::Pause(pause) => Some(pause),
            Action::Apply { manifests, reserve } => {
                run.assignment.manifests = manifests;
                if reserve {
                    let needs = needs_of(&run.assignment.manifests)
                        .unwrap_or_default()
                        .resources;
                    backend
                        .reservations
                        .lock()
                        .assigned(Arc::new(workload_of(&run.assignment)), needs);
                }
                self.apply(backend, &run, observed).await
            }
        }
    }

    /// Whether the assignment is still the one in the catalog.
    fn is_newest(&self, assignment: &Assignment) -> bool {
        let federation = &self.inner.federation;
        let newest = federation
            .catalog
            .assignment_at(&assignment.app, federation.own);
        matches!(newest, Ok(Some((_, entry))) if entry.epoch() == assignment.epoch)
    }

    /// Applies an assignment. `before` is the state of the copy until now.
    async fn apply(
        &self,
        backend: &SiteBackend,
        run: &Run,
        before: Option<&Observed>,
    ) -> Option<Duration> {
        let assignment = &run.assignment;
        let (app, uid, epoch) = (&assignment.app, assignment.uid, assignment.epoch);
        let applied = async {
            self.prepare_volumes(backend, run, before.is_none()).await?;
            let exclusive = self.inner.leases.number(&uid);
            backend
                .driver
                .apply(&Workload {
                    exclusive,
                    pause_token: run.has_standby.then(|| self.pause_token(uid)),
                    is_copied: run.is_copied,
                    holds_runs: run.holds_runs,
                    holds_jobs: Feature::WaitingJobs.is_allowed(&self.inner.federation.catalog),
                    ..workload_of(assignment)
                })
                .await
        };
        let error = applied.await.err();
        self.machine(assignment, |machine| {
            machine.applied(error.is_none().then_some(epoch), steady_now())
        });
        let code = error.as_ref().map(|error| error.code);
        if !matches!(code, Some(Code::Outdated | Code::Unreachable)) {
            // Even after an error, a part may have been applied. Its pods count as used capacity.
            backend
                .reservations
                .lock()
                .applied(&uid, now().plus_millis(COUNTED_WITHIN_MS));
        }
        let Some(error) = error else {
            debug!(%app, %epoch, "applied");
            let Ok(Some(observed)) = backend.driver.observe_one(uid).await else {
                return Some(PAUSE_MIN);
            };
            let report = self.reports(assignment).observed(&observed);
            return self.report(backend, run, Some(&observed), report).await;
        };
        if error.code == Code::Outdated {
            return None;
        }
        info!(%app, code = ?error.code, %error, "could not be applied");
        // A refused change of another object must not make a Job miss its deadline.
        let report = self.reports(assignment).not_applied(before, &error);
        self.report(backend, run, before, report).await;
        let least = if error.code.is_temporary() {
            Duration::ZERO
        } else {
            FAILED_PAUSE
        };
        Some(self.pause(app).max(least))
    }

    /// Reports the state of the copies while the catalog cannot be read.
    async fn observe_only(&self, app: &AppKey) {
        for assignment in self.inner.ledger.of(app) {
            let Some(backend) = self.backend(&assignment.backend).map(Arc::clone) else {
                continue;
            };
            if let Ok(Some(observed)) = backend.driver.observe_one(assignment.uid).await {
                let report = self.reports(&assignment).observed(&observed);
                let jobs = self.reported_jobs(&(assignment.uid, backend.name.clone()));
                self.note(CopyReport { jobs, ..report });
            }
        }
    }
}

async fn look(backend: &SiteBackend, uid: AppUid) -> Answer {
    let identity = backend.driver.identity().await?;
    Ok((identity, backend.driver.observe_one(uid).await?))
}

/// The records of an application, and why its spec is not among them.
pub(super) struct Read {
    pub(super) records: Records,
    pub(super) refusal: Option<Refusal>,
}

/// An application with the revisions that its assignment names. If its seal refuses any of that, it
/// has no spec, like one that this version cannot read.
fn application_of(
    stored: &Verified<'_>,
    assign: Option<&Assigned>,
    own: NodeId,
) -> Result<(Option<Application>, Option<Refusal>), String> {
    let here = assign.filter(|assign| assign.copy_at(own).is_some());
    let digest = here.and_then(|assign| assign.variant.as_ref()?.bundle.as_ref());
    let read = || {
        let Some(object) = stored.application()? else {
            return Ok(None);
        };
        let (spec, unread) = spec_of(object);
        let falls_back = assign.is_some_and(|assign| assign.carry_over.fallback.is_some());
        let history = if falls_back { stored.history()? } else { None };
        let bundle = digest.map_or(Ok(None), |digest| stored.bundle(digest))?;
        let unread = unread.as_ref().map(unsupported);
        Ok(without_spec(views::of(object)).map(|one| Application {
            spec,
            unread,
            history,
            bundle,
            ..one
        }))
    };
    match read() {
        Ok(application) => Ok((application, None)),
        Err(Refusal::Unreadable(why)) => Err(why),
        Err(refusal) => {
            let claimed = stored.outline().and_then(|(one, _)| without_spec(one));
            let application = claimed.map(|one| Application {
                unread: Some(refusal.to_string()),
                // Without a bundle, the copy would wait for one instead of reporting the refusal.
                bundle: digest.map(|_| Bundle::default()),
                ..one
            });
            Ok((application, Some(refusal)))
        }
    }
}

fn without_spec(
    views::Application { metadata, status }: views::Application,
) -> Option<Application> {
    let disposal = match metadata.keeps_volumes() {
        true => Disposal::Keep(KeptReason::Deleted),
        false => Disposal::Delete,
    };
    Some(Application {
        uid: metadata.uid?,
        generation: metadata.generation?,
        spec: ApplicationSpec::default(),
        unread: None,
        deletion: metadata.is_deleted().then_some(disposal),
        has_claims: status.claims.is_some(),
        history: None,
        bundle: None,
        jobs: status.jobs,
        start_now: metadata.annotations.start_now,
    })
}

pub(super) fn workload_of(assignment: &Assignment) -> Workload {
    Workload {
        uid: assignment.uid,
        app: assignment.app.clone(),
        epoch: assignment.epoch,
        components: assignment.manifests.clone(),
        exclusive: None,
        has_started: assignment.cluster.is_some(),
        pause_token: None,
        is_copied: false,
        holds_jobs: false,
        holds_runs: false,
    }
}

//! Reconciles one application: reads its orders from the catalog, and carries them out.

mod released;
mod removal;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use krake_agent::machine::{Action, Answer, PAUSE_MIN, State};
use krake_agent::orders::{LAST, Order, Removal, Run};
use krake_agent::transfers::Duty;
use krake_agent::volumes::Disposal;
use krake_consensus::Batch;
use krake_driver::{BackendError, Code, Observed, Workload};
use krake_model::application::Assignment;
use krake_model::legacy::FORGOTTEN;
use krake_model::volume::KeptReason;
use krake_model::{AppKey, AppUid, Epoch, GroupId};
use krake_node_catalog::clock::{now, steady_now};
use krake_node_catalog::controller::{Queue, Reconciler, Requeue};
use krake_node_catalog::records::{self, CopyReport};
use krake_workload::needs::needs_of;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::broadcast::error::RecvError;
use tracing::{debug, info, warn};

use self::removal::bare;
use super::SiteBackend;
use super::assignments::Assignments;
use super::capacity::{COUNTED_WITHIN_MS, Capacity};
use super::context::{Context, part, workload_of};
use super::gateways::Gateways;
use super::holder::Holder;
use super::jobs::Jobs;
use super::leases::Leases;
use super::movers::Movers;
use super::origins::Origins;
use super::outbox::Outbox;
use super::storage::Storage;
use crate::ledger::Offer;

/// The shortest pause after an error that is not temporary.
const FAILED_PAUSE: Duration = Duration::from_secs(5);
/// The pause in which the changes of a Job and its pods gather. A start causes several of them.
const JOB_PAUSE: Duration = Duration::from_millis(100);
/// The pause between two reconciliations of a copy whose singletons are stopping.
const PARKING_PAUSE: Duration = Duration::from_millis(500);
/// The pause between two reconciliations of an application that is being released or sealed.
const RELEASE_PAUSE: Duration = Duration::from_secs(1);

part! {
    /// The controller of the copies at this site. It uses all other parts.
    pub struct Copies {
        uses {
            context: Context,
            outbox: Outbox,
            holder: Holder,
            assignments: Assignments,
            capacity: Capacity,
            storage: Storage,
            origins: Origins,
            gateways: Gateways,
            leases: Leases,
            jobs: Jobs,
            movers: Movers,
        }
        state {
            /// Copies outside the federation's view that were logged once. The restored catalog does not know
            /// them here, or they are in a former cluster of the site.
            pub(super) unknown: Mutex<BTreeSet<AppUid>>,
            /// The copies of applications that are newer than the restored catalog.
            forgotten: Mutex<BTreeSet<AppUid>>,
        }
    }
}

impl Reconciler for Copies {
    type Key = AppKey;
    const NAME: &str = "agent";
    const PREFIXES: &[&str] = &[records::ASSIGN, records::TOMBS];
    /// Each application mostly waits for the cluster's API server, which must not be overloaded.
    const AT_ONCE: usize = 32;
    const RESYNC: Option<Duration> = Some(Duration::from_secs(60));

    fn queue(&self) -> &Queue<Self::Key> {
        &self.context.queue
    }

    fn resync(&self, groups: &[GroupId]) {
        let (catalog, mut apps) = (
            &self.context.federation.catalog,
            self.assignments.all_apps(),
        );
        apps.retain(|app| groups.contains(&catalog.group_of(app)));
        self.queue().extend(apps);
    }

    fn changed(&self, batch: &Batch) {
        self.queue().extend(self.assignments.concerned(batch));
    }

    async fn triggers(&self) {
        let seals = &self.context.federation.seals;
        let requeue = || {
            let apps = self.assignments.all_apps().into_iter();
            (self.queue()).extend(apps.filter(|app| seals.get(&app.namespace).is_some()));
        };
        seals.on_changes(requeue).await;
    }

    /// Reports everything again to new owners, which know nothing yet. A leader in a new term
    /// counts as new, since its node may have restarted.
    ///
    /// The applications are also queued: the report that a copy is gone is dropped once it is sent,
    /// and the last owner may not have stored it.
    fn elected(&self, groups: &[GroupId]) {
        let catalog = &self.context.federation.catalog;
        self.outbox
            .resend(|app| groups.contains(&catalog.group_of(app)));
        self.resync(groups);
    }

    async fn reconcile(&self, app: &AppKey) -> anyhow::Result<Requeue> {
        let pause = self.sync(app).await;
        self.holder.renew_marks(&app.namespace);
        let rest = if app.is_job() {
            JOB_PAUSE
        } else {
            Duration::ZERO
        };
        Ok(Requeue { after: pause, rest })
    }
}

impl Copies {
    /// Brings an application in line with the catalog. Returns the pause before the next attempt,
    /// if one is needed without a change.
    pub(super) async fn sync(&self, app: &AppKey) -> Option<Duration> {
        if self.holder.is_being_sealed(app) {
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
                return Some(self.context.queue.backoff(app));
            }
        };
        let mut pauses = Vec::new();
        for duty in duties.iter().filter(|duty| duty.keeps()) {
            pauses.extend(self.movers.serve(duty).await);
        }
        let awaits_volumes = !pauses.is_empty();
        for (uid, order) in orders {
            match order {
                Order::Run(_) if awaits_volumes => {}
                Order::Run(run) => pauses.extend(self.run_with_lease(*run).await),
                Order::Remove(removal) => pauses.extend(self.remove(app, uid, removal).await),
                Order::Report => pauses.extend(self.tell(app, uid).await),
                Order::Leave => pauses.extend(self.leave(app, uid)),
                Order::Refuse(assignment, why) => {
                    self.tell_unread(&assignment, why).await;
                    // A signature or a key may arrive without a new assignment.
                    let federation = &self.context.federation;
                    let may_arrive = federation.seals.get(&app.namespace).is_some()
                        || federation.keyring(app).is_some();
                    let pause = || self.context.queue.backoff(app).max(FAILED_PAUSE);
                    pauses.extend(may_arrive.then(pause));
                }
                Order::Wait => {}
            }
        }
        if pauses.is_empty() {
            self.context.queue.forget(app);
        }
        pauses.extend(self.movers.end_transfers(app, &duties).await);
        let moves = !self.context.is_suspended(&app.namespace);
        for duty in duties.iter().filter(|duty| moves && !duty.keeps()) {
            pauses.extend(self.movers.serve(duty).await);
        }
        pauses.into_iter().min()
    }

    /// What to do about each application that has, or had, this name.
    async fn orders(&self, app: &AppKey) -> Result<(Vec<(AppUid, Order)>, Vec<Duty>), String> {
        let (ledger, catalog) = (&self.context.ledger, &self.context.federation.catalog);
        let held = self.assignments.held(app);
        let mut read = self.assignments.records(app)?;
        if !read.records.unassigned(&held).is_empty() || read.refusal.is_some() {
            let caught_up = self.context.federation.seals.catch_up(catalog, app).await;
            caught_up.map_err(|error| error.to_string())?;
            read = self.assignments.records(app)?;
        }
        let records = &read.records;
        if let Some(application) = records
            .application
            .as_ref()
            .filter(|_| records.own_copy().is_some())
        {
            self.capacity.note_apart_of(app, &application.spec);
        }
        let (mut orders, mut duties) = (
            records.orders(&held, |uid| ledger.get(uid)),
            records.duties(),
        );
        orders.retain(|(uid, _)| !self.holder.is_impostor(app, *uid));
        duties.retain(|duty| !self.holder.is_impostor(app, duty.assignment.uid));
        self.holder
            .unseal(app, &read, &mut orders, &mut duties)
            .await?;
        super::secrets::decrypt_orders(&self.context.federation, app, &mut orders, &mut duties)?;
        Ok((orders, duties))
    }

    fn leave(&self, app: &AppKey, uid: AppUid) -> Option<Duration> {
        if self.forgotten.lock().insert(uid) {
            warn!(
                %app,
                "the catalog was restored from a backup that is older than this application: it keeps running here, unknown to the federation. Its objects in the cluster have the label {}={uid}",
                krake_model::keys::UID_LABEL
            );
        }
        // The successor of a sealed application may be assigned to another site.
        (self.context.federation.seals.get(&app.namespace)).map(|_| FAILED_PAUSE)
    }

    /// The findings about the copies at a backend that run unknown to a restored catalog.
    pub(super) async fn findings(&self, backend: &SiteBackend) -> Vec<(String, String)> {
        let (site, forgotten) = (&self.context.federation.site, self.forgotten.lock().clone());
        let mut findings = Vec::new();
        for uid in forgotten {
            if let Ok(Some(Observed {
                app, ready, claims, ..
            })) = backend.driver.observe_one(uid).await
                && (ready > 0 || !claims.is_empty())
            {
                let data = match Vec::from_iter(claims).join(", ") {
                    names if names.is_empty() => names,
                    names => format!(". Its volumes ({names}) are the only copy"),
                };
                findings.push((
                    format!("{app} runs at {site} {FORGOTTEN}{data}"),
                    format!("its objects there have the label {}={uid}: see docs/operate/recovery.md#an-application-is-newer-than-the-backup", krake_model::keys::UID_LABEL),
                ));
            }
        }
        findings
    }

    /// Reports a copy that the restored catalog has at another site. It keeps running until its
    /// owner has decided, because the other site may not have it.
    async fn tell(&self, app: &AppKey, uid: AppUid) -> Option<Duration> {
        if self.unknown.lock().insert(uid) {
            warn!(
                %app,
                "the catalog was restored from a backup that was taken before this application moved here: it keeps running until its owner has decided"
            );
        }
        let (mut again, mut is_anywhere) = (None, false);
        for backend in &self.context.backends {
            match backend.driver.observe_one(uid).await {
                Ok(Some(observed)) => {
                    is_anywhere = true;
                    let found = bare(app, uid, &backend.name, observed.epoch);
                    self.outbox
                        .note(self.context.reports(&found).observed(&observed));
                }
                Ok(None) => {}
                Err(error) => {
                    debug!(%app, %error, "the backend cannot be read yet");
                    again = Some(self.context.queue.backoff(app));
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
                        told: Default::default(),
                        is_urgent: false,
                    },
                )
                .await;
        }
        again
    }

    async fn tell_unread(&self, assignment: &Assignment, why: String) {
        let observed = match self.context.backend(&assignment.backend) {
            Some(backend) => backend.driver.observe_one(assignment.uid).await,
            None => Ok(None),
        };
        let known = self.context.ledger.head(&assignment.uid);
        let was_here = known.is_some_and(|known| !known.delete) || !matches!(observed, Ok(None));
        let before = observed.ok().flatten();
        // Another site may run a newer version of krake-node. But data that is here would stay
        // behind.
        self.outbox.note(
            self.context
                .reports(assignment)
                .failed(before.as_ref(), why, !was_here),
        );
    }

    pub(super) async fn offer_to_ledger(
        &self,
        assignment: &Assignment,
    ) -> Result<bool, BackendError> {
        let ledger = Arc::clone(&self.context.ledger);
        let offer = match ledger.check(assignment) {
            Some(offer) => Ok(Ok(offer)),
            None => {
                let offered = assignment.clone();
                tokio::task::spawn_blocking(move || ledger.offer(&offered)).await
            }
        };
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
        let catalog = &self.context.federation.catalog;
        let group = catalog.group_of(&assignment.app);
        let read = catalog.catch_up(&[group]).await;
        if read.is_err() || !self.assignments.is_newest(assignment) {
            return;
        }
        let message = format!(
            "this site has obeyed assignment {newest}, but the catalog has the older one {}: the site's files or the catalog were damaged or rolled back. If the catalog is right, stop krake-node there, move site.redb in its data directory away, and start it again",
            assignment.epoch
        );
        if self.outbox.note(
            self.context
                .reports(assignment)
                .failed(None, message.clone(), false),
        ) {
            warn!(app = %assignment.app, "{message}");
        }
    }

    /// Logs that an application is left in a cluster that is no backend of this site any more. The
    /// federation cannot see it.
    pub(super) async fn tell_of_remains(&self, app: &AppKey, uid: AppUid, cluster: Option<&str>) {
        for backend in &self.context.backends {
            match (backend.driver.identity().await, cluster) {
                (Ok(Some(identity)), Some(cluster)) if identity != cluster => {}
                _ => return,
            }
        }
        if self.unknown.lock().insert(uid) {
            warn!(
                %app,
                "this application is in a cluster that is no backend of this site any more: its objects stay there, unknown to the federation, with the label {}={uid}",
                krake_model::keys::UID_LABEL
            );
        }
    }

    /// Works on a copy while this site may run it. What is not done when its lease ends is
    /// cancelled.
    async fn run_with_lease(&self, run: Run) -> Option<Duration> {
        match self.leases.take_lease(&run.assignment, run.lease).await {
            Err(pause) => Some(pause),
            Ok(None) => self.run(run).await,
            Ok(Some(left)) => {
                let done = tokio::time::timeout(left, self.run(run)).await;
                done.unwrap_or(Some(PAUSE_MIN))
            }
        }
    }

    async fn run(&self, mut run: Run) -> Option<Duration> {
        let (app, uid) = (&run.assignment.app.clone(), run.assignment.uid);
        let Some(backend) = self.context.backend(&run.assignment.backend) else {
            // The backend may only have been renamed, and still have the application's data. So the
            // owner decides whether it moves.
            let why = format!("this site has no backend `{}`", run.assignment.backend);
            self.outbox.note(
                self.context
                    .reports(&run.assignment)
                    .failed(None, why, false),
            );
            return None;
        };
        let marks = self.holder.read_marks(backend).await;
        if let Some(why) = self.holder.loss(&app.namespace) {
            self.tell_unread(&run.assignment, why).await;
            return None;
        }
        let answer = match marks {
            Ok(()) => observe(backend, uid).await,
            Err(error) => Err(error),
        };
        let observed = answer
            .as_ref()
            .ok()
            .and_then(|(_, observed)| observed.as_ref());
        let obeyed = self.context.ledger.get(&uid);
        if answer.is_ok() {
            self.capacity.note_copy(backend, &run.assignment, observed);
        }
        self.jobs.note_rollout(obeyed.as_ref(), &run);
        let machine = backend.machine(uid, |machine| *machine);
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
            observed.map(|observed| self.capacity.may_grow(backend, assignment, observed))
        {
            // The ledger keeps the version that runs.
            let mut report = self.context.reports(assignment).failed(observed, why, true);
            report.cause = Some(krake_model::cause::Cause::Limit);
            run.report_parked(observed, &mut report);
            self.jobs.report(backend, &run, observed, report).await;
            return Some(self.context.queue.backoff(app).max(FAILED_PAUSE));
        }
        match self.offer_to_ledger(assignment).await {
            Ok(true) => {}
            Ok(false) => return None,
            Err(error) => {
                warn!(%app, %error, "the assignment could not be noted");
                return Some(self.context.queue.backoff(app));
            }
        }
        let suspension = backend.suspended.lock().get(&app.namespace).cloned();
        if let Some(why) = suspension.filter(|_| answer.is_ok()) {
            return self.keep_suspended(backend, &run, why).await;
        }
        let is_new = matches!(answer, Ok((_, None)));
        if self.gateways.awaits_names(backend, app)
            || is_new && self.gateways.awaits_callees(backend, app)
        {
            return Some(PAUSE_MIN);
        }
        let is_catching_up = self.assignments.is_catching_up(app);
        let (own, is_newest) = (
            self.context.federation.own,
            !is_catching_up && self.assignments.is_newest(assignment),
        );
        match backend.machine(uid, |machine| {
            machine.step(own, &run, state, is_newest, steady_now())
        }) {
            Action::Report(report) => self.report(backend, &run, observed, report).await,
            Action::Retry(report) => {
                self.outbox.note(report);
                Some(self.context.queue.backoff(app))
            }
            Action::AwaitCatalog => (!is_catching_up).then_some(Duration::ZERO),
            Action::Pause(pause) => Some(pause),
            Action::Apply { manifests, reserve } => {
                run.assignment.manifests = manifests;
                if reserve {
                    let open = self.capacity.open_workload(&run.assignment);
                    let needs = needs_of(&open.components).unwrap_or_default().resources;
                    backend.reservations.lock().assigned(open, needs);
                }
                self.apply(backend, &run, observed).await
            }
        }
    }

    /// Removes what the users of a suspended namespace have deleted, and reports the suspension.
    async fn keep_suspended(
        &self,
        backend: &SiteBackend,
        run: &Run,
        why: String,
    ) -> Option<Duration> {
        let (assignment, app) = (&run.assignment, &run.assignment.app);
        let is_newest =
            !self.assignments.is_catching_up(app) && self.assignments.is_newest(assignment);
        let is_pruned = is_newest && backend.driver.prune(&self.workload(run)).await.is_ok();
        let observed = backend.driver.observe_one(assignment.uid).await;
        if let Ok(observed) = &observed {
            let copy = (assignment.uid, backend.name.clone());
            let last = self.outbox.last(&copy, CopyReport::clone);
            let reports = self.context.reports(assignment);
            (self.outbox).note(reports.suspended(observed.as_ref(), last, why));
        }
        (!is_pruned || observed.is_err()).then(|| self.context.queue.backoff(app))
    }

    /// Reports a copy that is as assigned, with the origin of its data. Returns the pause before
    /// the next look, if one is needed.
    async fn report(
        &self,
        backend: &SiteBackend,
        run: &Run,
        observed: Option<&Observed>,
        report: CopyReport,
    ) -> Option<Duration> {
        let (origin, is_due) = match observed {
            Some(observed) => self.origins.note(backend, run, observed).await,
            None => (None, false),
        };
        let mut report = CopyReport { origin, ..report };
        run.report_parked(observed, &mut report);
        run.report_left_out(&mut report);
        if let Some(observed) = observed.filter(|found| !found.rollouts.is_empty()) {
            let seals = &self.context.federation.seals;
            let holding = seals.get(&run.assignment.app.namespace);
            let keys = holding.and_then(|holding| holding.held().keys.clone());
            let seal = |workload: &str, template: &Value| match &keys {
                Some(keys) => keys.seal_template(workload, template),
                None => template.clone(),
            };
            run.report_rollouts(observed, seal, &mut report);
        }
        let parking = run
            .continuation
            .is_awaited(&report)
            .then_some(PARKING_PAUSE);
        let pause = self.jobs.report(backend, run, observed, report).await;
        let retry = is_due.then(|| self.context.queue.backoff(&run.assignment.app));
        pause.into_iter().chain(retry).chain(parking).min()
    }

    /// What the backend is to run.
    fn workload(&self, run: &Run) -> Workload {
        let assignment = &run.assignment;
        let (app, uid) = (&assignment.app, assignment.uid);
        Workload {
            exclusive: self.leases.number(&uid),
            pause_token: run.has_standby.then(|| self.movers.pause_token(uid)),
            is_copied: run.is_copied,
            is_sealed: self.context.federation.seals.get(&app.namespace).is_some(),
            earlier_uses: self.context.earlier_uses(app, &assignment.manifests),
            jobs: self.jobs.orders(run),
            finished: self.jobs.finished(assignment),
            parked: run.continuation.parked.clone().unwrap_or_default(),
            rollouts: run.continuation.rollouts.clone(),
            schedules: run.continuation.schedules.clone(),
            ..workload_of(assignment)
        }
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
            self.storage
                .prepare_volumes(backend, run, before.is_none())
                .await?;
            backend.driver.apply(&self.workload(run)).await
        };
        let error = applied.await.err();
        backend.machine(uid, |machine| {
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
            self.capacity
                .note_copy(backend, assignment, Some(&observed));
            let report = self.context.reports(assignment).observed(&observed);
            return self.report(backend, run, Some(&observed), report).await;
        };
        if error.code == Code::Outdated {
            return None;
        }
        info!(%app, code = ?error.code, %error, "could not be applied");
        // A refused change of another object must not make a Job miss its deadline.
        let mut report = self.context.reports(assignment).not_applied(before, &error);
        run.report_parked(before, &mut report);
        self.jobs.report(backend, run, before, report).await;
        let least = if error.code.is_temporary() {
            Duration::ZERO
        } else {
            FAILED_PAUSE
        };
        Some(self.context.queue.backoff(app).max(least))
    }

    pub(super) async fn follow_backend(self: Arc<Self>, backend: Arc<SiteBackend>) {
        let mut changes = backend.driver.watch();
        loop {
            match changes.recv().await {
                Ok(uid) => self.context.queue.extend(self.context.ledger.app_of(&uid)),
                Err(RecvError::Lagged(_)) => self.context.queue.extend(self.assignments.all_apps()),
                Err(RecvError::Closed) => return,
            }
        }
    }

    /// Reports the state of the copies while the catalog cannot be read.
    async fn observe_only(&self, app: &AppKey) {
        for assignment in self.context.ledger.of(app) {
            let Some(backend) = self.context.backend(&assignment.backend).map(Arc::clone) else {
                continue;
            };
            if let Ok(Some(observed)) = backend.driver.observe_one(assignment.uid).await {
                let report = self.context.reports(&assignment).observed(&observed);
                let jobs = self
                    .outbox
                    .reported_jobs(&(assignment.uid, backend.name.clone()));
                self.outbox.note(CopyReport { jobs, ..report });
            }
        }
    }
}

async fn observe(backend: &SiteBackend, uid: AppUid) -> Answer {
    let identity = backend.driver.identity().await?;
    Ok((identity, backend.driver.observe_one(uid).await?))
}

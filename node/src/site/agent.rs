//! The agent: makes each backend run exactly what the catalog assigns to this site.
//!
//! For each application it compares the catalog with the backend, acts, and reports the result. It
//! repeats this whenever one of them changes, and after a pause when something failed.
//! [`krake_agent`] makes the decisions, and this module carries them out.

mod apart;
mod callees;
mod copy_reports;
mod custody;
mod exchange;
pub mod gateway;
mod gateway_checks;
pub mod gateway_usage;
mod holders;
mod inventory;
mod jobs;
mod leases;
mod probe;
mod reconcile;
mod released;
mod removal;
mod sealed;
#[cfg(test)]
mod tests;
mod transfers;
mod usage;
mod volumes;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use ed25519_dalek::SigningKey;
use krake_agent::machine::{Machine, PAUSE_MAX, PAUSE_MIN};
use krake_consensus::Batch;
use krake_driver::{Backend, Inventory, TimedJob};
use krake_model::application::Assignment;
use krake_model::backoff::Backoff;
use krake_model::volume::KeptVolume;
use krake_model::{AppKey, AppUid, Epoch, GroupId, NodeId, Resources};
use parking_lot::Mutex;
use tokio::sync::{Notify, broadcast::error::RecvError, mpsc, watch};
use tracing::{debug, warn};

use crate::federation::{Federation, NOT_ASKED};
use crate::records::{self, Assigned, CopyReport, Tombstone};
use crate::site::ledger::Ledger;
use crate::tasks::Tasks;
use crate::work_queue::{self, WorkQueue};
use krake_agent::market::Market;
use krake_agent::reservations::Reservations;

/// Applications that are worked on at once. Each mostly waits for the cluster's API server, which
/// must not be overloaded.
const AT_ONCE: usize = 32;
/// How long a site waits after its start for the newest assignments before it applies any.
/// Applications may have moved away while it was down.
const NEWS_TIME: Duration = Duration::from_secs(5);
/// How often all applications are checked, in case a change was missed.
const RESYNC_INTERVAL: Duration = Duration::from_secs(60);

/// One backend of the site.
pub struct SiteBackend {
    /// Its name.
    pub name: String,
    /// The driver of its kind.
    pub driver: Arc<dyn Backend>,
    /// Its last inventory, or the reason why it did not answer.
    pub inventory: Mutex<Result<Inventory, String>>,
    /// When the first question was asked that it has not answered, while there is no inventory.
    pub silent_since: Mutex<Option<tokio::time::Instant>>,
    /// What each of the federation's applications needed there at that time. Only kept when the
    /// operator has set a limit.
    pub own: Mutex<BTreeMap<AppUid, Resources>>,
    /// Capacity that is promised to owners.
    pub reservations: Mutex<Reservations>,
    /// What owners have said of their copies, and the prices that follow from it.
    pub market: Mutex<Market>,
    /// Held from the question whether an application fits to the promise of its room. Otherwise two
    /// applications could get the same room.
    pub promising: tokio::sync::Mutex<()>,
    /// Its gateway.
    pub gateway: gateway::GatewayState,
    transfers: transfers::TransferState,
    /// Tells that the next inventory will end a reservation.
    has_settled: Notify,
    /// How long volumes are kept. `None`: without end.
    keep_volumes_for: Option<Duration>,
    /// The volumes that it keeps, unless they have changed since they were read. Held while they
    /// are changed or published.
    kept: tokio::sync::Mutex<Option<Vec<KeptVolume>>>,
}

impl SiteBackend {
    /// A backend that has not been asked yet.
    pub fn new(name: String, driver: Arc<dyn Backend>, keep_volumes_for: Option<Duration>) -> Self {
        Self {
            name,
            driver,
            inventory: Mutex::new(Err(NOT_ASKED.to_owned())),
            silent_since: Mutex::default(),
            own: Mutex::default(),
            reservations: Mutex::default(),
            market: Mutex::default(),
            promising: tokio::sync::Mutex::default(),
            gateway: gateway::GatewayState::default(),
            transfers: transfers::TransferState::default(),
            has_settled: Notify::new(),
            keep_volumes_for,
            kept: tokio::sync::Mutex::default(),
        }
    }
}

impl std::fmt::Debug for SiteBackend {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SiteBackend")
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

/// A copy, by application and backend. The report of a transfer has its id instead of the backend.
type CopyKey = (AppUid, String);

/// The agent's state. It is lost with the process, and rebuilt from catalog, ledger and backends.
#[derive(Debug, Default)]
struct Work {
    /// Applications to look at.
    queue: WorkQueue<AppKey>,
    /// The last pause after a failure.
    pauses: BTreeMap<AppKey, Backoff>,
    /// The newest report about each copy.
    reports: BTreeMap<CopyKey, CopyReport>,
    /// Reports that the owner does not have yet.
    unsent: BTreeSet<CopyKey>,
    /// The state machine of each copy that should run.
    machines: BTreeMap<CopyKey, Machine>,
    /// The Jobs of each copy that may wait, and run now.
    jobs: BTreeMap<CopyKey, Vec<TimedJob>>,
    /// Copies that the backends had when this node started, until they are known to be gone.
    orphans: BTreeMap<AppKey, BTreeMap<AppUid, Epoch>>,
    /// Copies outside the federation's view that were logged once. The restored catalog does not
    /// know them here, or they are in a former cluster of the site.
    unknown: BTreeSet<AppUid>,
    /// Ready copies with a reservation, and since when. It ends with the first inventory that
    /// counts their pods.
    settled: BTreeMap<CopyKey, Instant>,
    /// Groups whose newest state is not known since the start, with the applications that wait for
    /// it.
    unheard: BTreeMap<GroupId, BTreeSet<AppKey>>,
    /// Applications that must not share this site with others.
    apart: apart::Apart,
    /// The namespace that is being sealed. Nothing may start in it meanwhile.
    sealing: Weak<String>,
}

/// The agent. Cheap to clone.
#[derive(Clone)]
pub struct Agent {
    inner: Arc<Inner>,
}

struct Inner {
    federation: Federation,
    /// The node's key, from which the secrets of transfers are derived.
    key: SigningKey,
    backends: Vec<Arc<SiteBackend>>,
    ledger: Arc<Ledger>,
    limit: Resources,
    reservation_ttl: Duration,
    work: Mutex<Work>,
    leases: leases::Leases,
    wake: Notify,
    unsent: Notify,
    /// Tells that kept volumes have changed.
    volumes: Notify,
    /// Counts changes of capacity, health or API kinds.
    changed: watch::Sender<u64>,
    local_owner: mpsc::Sender<CopyReport>,
}

impl std::fmt::Debug for Agent {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Agent").finish_non_exhaustive()
    }
}

impl Agent {
    /// Makes an agent. `local_owner` takes reports for applications that this node owns.
    pub fn new(
        federation: Federation,
        seed: &[u8; 32],
        backends: Vec<Arc<SiteBackend>>,
        ledger: Ledger,
        limit: Resources,
        reservation_ttl: Duration,
        local_owner: mpsc::Sender<CopyReport>,
    ) -> Self {
        Self {
            inner: Arc::new(Inner {
                federation,
                key: SigningKey::from_bytes(seed),
                backends,
                ledger: Arc::new(ledger),
                limit,
                reservation_ttl,
                work: Mutex::default(),
                leases: leases::Leases::default(),
                wake: Notify::new(),
                unsent: Notify::new(),
                volumes: Notify::new(),
                changed: watch::Sender::new(0),
                local_owner,
            }),
        }
    }

    /// Starts the tasks, which run until the program ends.
    pub fn start(&self, tasks: &Tasks) {
        let groups = self.inner.federation.catalog.shard_groups();
        let unheard = groups.iter().map(|group| (*group, BTreeSet::new()));
        self.inner.work.lock().unheard = unheard.collect();
        tokio::spawn(self.clone().hear_news(groups));
        for backend in &self.inner.backends {
            // New machines wait until it is known whether the backend has a gateway.
            backend.driver.note_answers(Some(Arc::default()));
            tasks.spawn(
                "agent::follow_transfers",
                self.clone().follow_transfers(Arc::clone(backend)),
            );
            tasks.spawn(
                "agent::follow_backend",
                self.clone().follow_backend(Arc::clone(backend)),
            );
            tasks.spawn(
                "agent::follow_inventory",
                self.clone().follow_inventory(Arc::clone(backend)),
            );
            tasks.spawn(
                "agent::follow_market",
                self.clone().follow_market(Arc::clone(backend)),
            );
            tasks.spawn(
                "agent::announce_gateway",
                self.clone().announce_gateway(Arc::clone(backend)),
            );
            tasks.spawn(
                "agent::route_gateway",
                self.clone().route_gateway(Arc::clone(backend)),
            );
            tasks.spawn(
                "agent::mirror_services",
                self.clone().mirror_services(Arc::clone(backend)),
            );
        }
        tasks.spawn("agent::follow_catalog", self.clone().follow_catalog());
        tasks.spawn("agent::follow_leaders", self.clone().follow_leaders());
        tasks.spawn("agent::dispatch", self.clone().dispatch());
        tasks.spawn("agent::send_reports", self.clone().send_reports());
        tasks.spawn("agent::tend_volumes", self.clone().tend_volumes());
        tasks.spawn("agent::keep_leases", self.clone().keep_leases());
    }

    /// The backends of the site.
    pub fn backends(&self) -> &[Arc<SiteBackend>] {
        &self.inner.backends
    }

    /// Applications that are assigned to this site, as far as its ledger knows.
    pub fn apps(&self) -> Vec<AppKey> {
        self.inner.ledger.apps()
    }

    /// Waits until every backend has answered or failed to. Returns after `patience` at the latest.
    pub async fn has_asked(&self, patience: Duration) {
        let mut changes = self.changes();
        let is_asked = |backend: &Arc<SiteBackend>| match &*backend.inventory.lock() {
            Ok(_) => true,
            Err(why) => why != NOT_ASKED,
        };
        let all = async {
            while !self.inner.backends.iter().all(is_asked) && changes.changed().await.is_ok() {}
        };
        let _ = tokio::time::timeout(patience, all).await;
    }

    /// Notifies about changes of capacity, health or API kinds.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.inner.changed.subscribe()
    }

    fn look_at(&self, apps: impl IntoIterator<Item = AppKey>) {
        let mut apps = apps.into_iter().peekable();
        if apps.peek().is_none() {
            return;
        }
        {
            let mut work = self.inner.work.lock();
            apps.for_each(|app| work.queue.add(app));
        }
        self.inner.wake.notify_one();
    }

    async fn hear_news(self, groups: Vec<GroupId>) {
        let all = groups.into_iter().map(|group| self.hear_news_of(group));
        futures::future::join_all(all).await;
    }

    /// Waits for the newest state of a group, because applications may have moved away while this
    /// node was down. Without contact to the federation, the site continues with what it knows
    /// (I6).
    async fn hear_news_of(&self, group: GroupId) {
        let catalog = &self.inner.federation.catalog;
        if let Err(error) = catalog.catch_up_within(&[group], NEWS_TIME).await {
            debug!(%group, %error, "the newest state is not known: this site continues with what it knows");
        }
        let waiting = self.inner.work.lock().unheard.remove(&group);
        self.look_at(waiting.into_iter().flatten());
    }

    /// Whether an application has to wait for the newest state of its group. It is then queued when
    /// that is known.
    fn waits_for_news(&self, app: &AppKey) -> bool {
        let group = self.inner.federation.catalog.group_of(app);
        let mut work = self.inner.work.lock();
        let waiting = work.unheard.get_mut(&group);
        waiting.map(|apps| apps.insert(app.clone())).is_some()
    }

    /// All applications that are assigned to this site, or that it may still have.
    fn all_apps(&self) -> Vec<AppKey> {
        let catalog = &self.inner.federation.catalog;
        let own = self.inner.federation.own;
        let mut apps = self.inner.ledger.apps();
        apps.extend(self.inner.work.lock().orphans.keys().cloned());
        for group in catalog.shard_groups() {
            for (_, assign, _) in catalog.read_all(&records::assignments().within(group)) {
                if listed_in(&assign, own) {
                    apps.push(assign.app);
                }
            }
            for (_, tomb, _) in catalog.read_all(&records::tombstones().within(group)) {
                if tomb.targets.iter().any(|target| target.node == own) {
                    apps.push(tomb.app);
                }
            }
        }
        apps
    }

    async fn follow_catalog(self) {
        let catalog = &self.inner.federation.catalog;
        let mut batches = catalog.watch(&[records::ASSIGN, records::TOMBS]);
        let mut resync = tokio::time::interval(RESYNC_INTERVAL);
        loop {
            tokio::select! {
                received = batches.recv() => match received {
                    Ok(round) if round.iter().any(|batch| batch.reset) => {
                        self.look_at(self.all_apps());
                    }
                    Ok(round) => self.look_at(self.concerned(&round)),
                    Err(RecvError::Lagged(_)) => self.look_at(self.all_apps()),
                    Err(RecvError::Closed) => return,
                },
                _ = resync.tick() => self.look_at(self.all_apps()),
            }
        }
    }

    /// Whether an application may return to the copy that an earlier node of this site has left.
    fn is_awaited_by(&self, assign: &Assigned) -> bool {
        let federation = &self.inner.federation;
        assign.last_place().is_some_and(|last| {
            let has_left = || federation.catalog.departures().contains_key(&last.node);
            // The owner ends the copy after the departure, which this node may not have read yet.
            let has_ended = assign.copy_at(last.node).is_none() && assign.pending.is_none();
            *last.site == *federation.site
                && last.node != federation.own
                && (has_ended || has_left())
        })
    }

    fn concerned(&self, round: &[Batch]) -> Vec<AppKey> {
        let own = self.inner.federation.own;
        let mut apps = Vec::new();
        for change in round.iter().flat_map(|batch| &*batch.changes) {
            let versions = [&change.entry, &change.previous];
            for entry in versions.into_iter().flatten() {
                if change.key.starts_with(records::ASSIGN) {
                    if let Ok(assign) = records::read::<Assigned>(&change.key, &entry.value)
                        && (listed_in(&assign, own) || self.is_awaited_by(&assign))
                    {
                        apps.push(assign.app);
                    }
                } else if change.key.starts_with(records::TOMBS)
                    && let Ok(tomb) = records::read::<Tombstone>(&change.key, &entry.value)
                    && tomb.targets.iter().any(|target| target.node == own)
                {
                    apps.push(tomb.app);
                }
            }
        }
        apps
    }

    /// Reports everything again to new owners, which know nothing yet. A leader in a new term
    /// counts as new, since its node may have restarted.
    ///
    /// The applications are also queued: the report that a copy is gone is dropped once it is sent,
    /// and the last owner may not have stored it.
    async fn follow_leaders(self) {
        let mut status = self.inner.federation.catalog.status();
        let mut leaders = BTreeMap::new();
        while status.changed().await.is_ok() {
            let now: BTreeMap<_, _> = status
                .borrow_and_update()
                .iter()
                .map(|(group, status)| (*group, (status.term, status.leader, status.leads)))
                .collect();
            let catalog = &self.inner.federation.catalog;
            let changed = |app: &AppKey| {
                let group = catalog.group_of(app);
                now.get(&group) != leaders.get(&group)
            };
            if now != leaders {
                let mut apps = self.all_apps();
                apps.retain(changed);
                let mut work = self.inner.work.lock();
                let again: Vec<CopyKey> = work
                    .reports
                    .iter()
                    .filter(|(_, report)| changed(&report.app))
                    .map(|(key, _)| key.clone())
                    .collect();
                work.unsent.extend(again);
                apps.into_iter().for_each(|app| work.queue.add(app));
            }
            self.inner.wake.notify_one();
            leaders = now;
            self.inner.unsent.notify_one();
        }
    }

    async fn follow_backend(self, backend: Arc<SiteBackend>) {
        let mut changes = backend.driver.watch();
        loop {
            match changes.recv().await {
                Ok(uid) => {
                    let app = self.inner.ledger.get(&uid).map(|assignment| assignment.app);
                    self.look_at(app);
                }
                Err(RecvError::Lagged(_)) => self.look_at(self.all_apps()),
                Err(RecvError::Closed) => return,
            }
        }
    }

    /// Notes all copies in a backend. Some may not be in the ledger, for example when it was
    /// removed.
    async fn find_orphans(&self, backend: &SiteBackend) {
        match backend.driver.observe().await {
            Ok(observed) => {
                let mut apps = Vec::new();
                {
                    let mut work = self.inner.work.lock();
                    for found in observed {
                        let orphans = work.orphans.entry(found.app.clone()).or_default();
                        orphans.insert(found.uid, found.epoch);
                        apps.push(found.app);
                    }
                }
                self.look_at(apps);
            }
            Err(error) => warn!(backend = backend.name, %error, "its apps could not be read"),
        }
    }

    async fn dispatch(self) {
        let next = || {
            self.inner
                .work
                .lock()
                .queue
                .next(tokio::time::Instant::now())
        };
        let work = |app: AppKey| {
            let agent = self.clone();
            async move {
                let again = agent.reconcile(&app).await;
                let again = again.map(|pause| tokio::time::Instant::now() + pause);
                agent.inner.work.lock().queue.done(&app, again);
                agent.inner.wake.notify_one();
            }
        };
        work_queue::dispatch(AT_ONCE, &self.inner.wake, next, work).await;
    }

    /// Uses the state machine of a copy.
    fn machine<T>(&self, assignment: &Assignment, using: impl FnOnce(&mut Machine) -> T) -> T {
        let key = (assignment.uid, assignment.backend.clone());
        using(self.inner.work.lock().machines.entry(key).or_default())
    }

    /// The pause after a failure. It grows with each one.
    fn pause(&self, app: &AppKey) -> Duration {
        let mut work = self.inner.work.lock();
        let backoff = work.pauses.entry(app.clone());
        backoff
            .or_insert(Backoff::new(PAUSE_MIN, PAUSE_MAX))
            .next_pause()
    }
}

fn listed_in(assign: &Assigned, own: NodeId) -> bool {
    let mut transfers = assign.transfers.iter();
    assign.copy_at(own).is_some()
        || transfers.any(|one| [one.from.node, one.to.node].contains(&own))
}

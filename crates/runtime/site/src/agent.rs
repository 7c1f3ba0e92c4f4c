//! The agent: makes each backend run exactly what the catalog assigns to this site.
//!
//! `Copies` compares the catalog with the backends, acts, and reports the result. Each other part
//! has one concern with its own state, and uses only parts that [`Agent::new`] makes before it.
//! [`krake_agent`] makes the decisions, and the parts carry them out.

mod assignments;
mod capacity;
mod context;
mod copies;
pub mod gateways;
mod holder;
mod jobs;
mod leases;
mod movers;
mod origins;
mod outbox;
mod power;
mod purges;
pub(crate) mod secrets;
mod storage;
mod tenancy;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use ed25519_dalek::SigningKey;
use krake_agent::machine::{Machine, PAUSE_MAX, PAUSE_MIN};
use krake_agent::market::Market;
use krake_agent::reservations::Reservations;
use krake_config::Config;
use krake_driver::{Backend, Inventory};
use krake_model::backoff::Backoff;
use krake_model::legacy::NOT_ASKED;
use krake_model::volume::{KeptVolume, Retention};
use krake_model::{AppKey, AppUid, Resources};
use krake_node_catalog::controller::{self, Queue};
use krake_node_catalog::records::CopyReport;
use krake_node_federation::federation::Federation;
use krake_workload::requests::Amounts;
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc};

use self::assignments::Assignments;
use self::capacity::Capacity;
use self::context::Context;
use self::copies::Copies;
use self::gateways::Gateways;
use self::holder::Holder;
pub use self::holder::offers::{Intent, Untaken};
use self::jobs::Jobs;
pub use self::jobs::RunningJob;
pub(crate) use self::jobs::account_named;
use self::leases::Leases;
use self::movers::Movers;
use self::origins::Origins;
use self::outbox::Outbox;
pub use self::power::Levers;
use self::power::Power;
use self::purges::Purges;
use self::storage::Storage;
use self::tenancy::Tenancies;
use crate::ledger::Ledger;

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
    /// The operator's limits of devices.
    device_limits: Amounts,
    /// Capacity that is promised to owners.
    pub reservations: Mutex<Reservations>,
    /// What owners have said of their copies, and the prices that follow from it.
    pub market: Mutex<Market>,
    /// Held from the question whether an application fits to the promise of its room. Otherwise two
    /// applications could get the same room.
    pub promising: tokio::sync::Mutex<()>,
    /// Limits the checks of applications that can wait.
    checking: tokio::sync::Semaphore,
    /// The applications that wait for its capacity.
    queue: capacity::QueueState,
    /// Its gateway.
    pub gateway: gateways::GatewayState,
    transfers: movers::TransferState,
    /// The state machine of each copy that should run.
    machines: Mutex<BTreeMap<AppUid, Machine>>,
    /// Ready copies with a reservation, and since when. It ends with the first inventory that counts
    /// their pods.
    settled: Mutex<BTreeMap<AppUid, Instant>>,
    /// Asks for the next inventory soon.
    has_settled: Notify,
    /// How long volumes are kept.
    retention: Retention,
    /// The volumes that it keeps, unless they have changed since they were read. Held while they
    /// are changed or published.
    kept: tokio::sync::Mutex<Option<Vec<KeptVolume>>>,
    /// The marks of sealed namespaces that it has. `None` until they are read.
    marks: Mutex<Option<BTreeMap<String, String>>>,
    /// The namespaces that must run nothing, each with the sentence that says so.
    suspended: Mutex<BTreeMap<String, String>>,
}

impl SiteBackend {
    /// Limits the devices that it offers.
    pub fn with_device_limits(mut self, limits: Amounts) -> Self {
        self.driver.limit_devices(limits.clone());
        self.device_limits = limits;
        self
    }

    /// A backend that has not been asked yet.
    pub fn new(name: String, driver: Arc<dyn Backend>, retention: Retention) -> Self {
        Self {
            name,
            driver,
            inventory: Mutex::new(Err(NOT_ASKED.to_owned())),
            silent_since: Mutex::default(),
            own: Mutex::default(),
            device_limits: Amounts::new(),
            reservations: Mutex::default(),
            market: Mutex::default(),
            promising: tokio::sync::Mutex::default(),
            checking: tokio::sync::Semaphore::new(capacity::CHECKS_AT_ONCE),
            queue: capacity::QueueState::default(),
            gateway: gateways::GatewayState::default(),
            transfers: movers::TransferState::default(),
            machines: Mutex::default(),
            settled: Mutex::default(),
            has_settled: Notify::new(),
            retention,
            kept: tokio::sync::Mutex::default(),
            marks: Mutex::default(),
            suspended: Mutex::default(),
        }
    }

    /// Uses the state machine of a copy.
    fn machine<T>(&self, uid: AppUid, using: impl FnOnce(&mut Machine) -> T) -> T {
        using(self.machines.lock().entry(uid).or_default())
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

/// The parts of the agent. Cheap to clone.
#[derive(Clone)]
#[allow(missing_docs, reason = "the types describe the parts")]
pub struct Agent {
    context: Arc<Context>,
    outbox: Arc<Outbox>,
    pub holder: Arc<Holder>,
    assignments: Arc<Assignments>,
    pub power: Arc<Power>,
    pub capacity: Arc<Capacity>,
    origins: Arc<Origins>,
    pub storage: Arc<Storage>,
    pub gateways: Arc<Gateways>,
    leases: Arc<Leases>,
    pub jobs: Arc<Jobs>,
    movers: Arc<Movers>,
    pub copies: Arc<Copies>,
    pub tenancies: Arc<Tenancies>,
    pub purges: Arc<Purges>,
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
        config: &Config,
        local_owner: mpsc::Sender<CopyReport>,
    ) -> Self {
        let context = Arc::new(Context {
            federation,
            backends,
            ledger: Arc::new(ledger),
            queue: Queue::new(Backoff::new(PAUSE_MIN, PAUSE_MAX)),
        });
        let key = SigningKey::from_bytes(seed);
        let outbox = Outbox::new(&context, local_owner);
        let holder = Holder::new(&context);
        let assignments = Assignments::new(&context, &holder);
        let power = Power::new(&context, &outbox);
        let capacity = Capacity::new(
            &context,
            &outbox,
            &holder,
            &assignments,
            &power,
            limit,
            config.limits.reservation_ttl,
            config.limits.reserve_after,
        );
        let origins = Origins::new(&context, &holder);
        let storage = Storage::new(&context, &holder, &origins);
        let gateways = Gateways::new(&context, &outbox, &holder);
        let leases = Leases::new(&context, &outbox);
        let jobs = Jobs::new(&context, &outbox, &power, &capacity);
        let movers = Movers::new(&context, &outbox, &holder, &assignments, &storage, key);
        let copies = Copies::new(
            &context,
            &outbox,
            &holder,
            &assignments,
            &capacity,
            &storage,
            &origins,
            &gateways,
            &leases,
            &jobs,
            &movers,
        );
        Self {
            tenancies: Tenancies::new(&context, config.site.open),
            purges: Purges::new(&context),
            context,
            outbox,
            holder,
            assignments,
            power,
            capacity,
            origins,
            storage,
            gateways,
            leases,
            jobs,
            movers,
            copies,
        }
    }

    /// Starts the tasks, which run until the process ends.
    pub fn start(&self) {
        let catalog = &self.context.federation.catalog;
        let tasks = &catalog.tasks;
        tasks.spawn_once("agent::catch_up", self.assignments.clone().catch_up());
        for backend in self.backends() {
            // New machines wait until it is known whether the backend has a gateway.
            backend.driver.note_answers(Some(Arc::default()));
            let federation = self.context.federation.clone();
            backend
                .driver
                .keep_ended_jobs(krake_driver::KeepsJob(Arc::new(move |job, uid| {
                    krake_node_objects::plain::jobs::is_kept_here(&federation, job, uid)
                })));
            let (own, gateways) = (|| Arc::clone(backend), || Arc::clone(&self.gateways));
            self.tenancies.note(backend);
            tasks.spawn("tenancy", self.tenancies.clone().follow(own()));
            tasks.spawn("transfers", self.movers.clone().follow_transfers(own()));
            tasks.spawn("backend", self.copies.clone().follow_backend(own()));
            tasks.spawn("inventory", self.capacity.clone().follow_inventory(own()));
            tasks.spawn("queue", self.capacity.clone().follow_queue(own()));
            tasks.spawn("queue::calls", self.capacity.clone().follow_calls(own()));
            tasks.spawn("market", self.capacity.clone().follow_market(own()));
            tasks.spawn("gateway::announce", gateways().announce_gateway(own()));
            tasks.spawn("gateway::route", gateways().route_gateway(own()));
            tasks.spawn("gateway::mirror", gateways().mirror_services(own()));
        }
        controller::start(catalog, &self.copies);
        controller::start(catalog, &self.storage);
        controller::start(catalog, &self.holder);
        tasks.spawn("shedding", self.capacity.clone().follow_limit());
        tasks.spawn("outbox", self.outbox.clone().send_reports());
        tasks.spawn("purges", self.purges.clone().follow());
        tasks.spawn("leases", self.leases.clone().keep_leases());
    }

    /// The backends of the site.
    pub fn backends(&self) -> &[Arc<SiteBackend>] {
        &self.context.backends
    }

    /// Applications that are assigned to this site, as far as its ledger knows.
    pub fn apps(&self) -> Vec<AppKey> {
        self.context.ledger.apps()
    }

    /// The identity, generation and epoch of each application that is assigned to a backend.
    pub fn generations_at(&self, backend: &str) -> Vec<(AppUid, i64, krake_model::Epoch)> {
        self.context.ledger.generations_at(backend)
    }

    /// What this site has refused, and what is wrong at its backends, each with what to do.
    pub async fn backend_findings(&self) -> Vec<(String, String)> {
        let site = &self.context.federation.site;
        let (mut findings, mut rights) = (self.holder.findings().await, Vec::new());
        findings.extend(self.context.federation.catalog.tasks.findings(site));
        findings.extend(self.capacity.power_finding());
        findings.extend(self.capacity.device_findings().await);
        findings.extend(self.origins.findings());
        let backends = self.context.backends.iter();
        for backend in backends.filter(|one| one.inventory.lock().is_ok()) {
            let (name, driver) = (&backend.name, &backend.driver);
            let missing = driver.missing_rights().await.into_iter();
            rights.extend(missing.map(|right| format!("{right} at backend `{name}`")));
            let help = format!(
                "correct it at the backend, or under [[backends]] in the configuration of {site}"
            );
            findings.extend(self.copies.findings(backend).await);
            findings.extend(self.of_left_pods(backend).await);
            let problems = driver.problems().await.into_iter();
            findings.extend(problems.map(|why| (format!("{site}/{name}: {why}"), help.clone())));
        }
        if !rights.is_empty() {
            findings.push((
                format!("{site} cannot check all that an application needs before it accepts it"),
                format!(
                    "give its node permission to {}, as in examples/cluster-role.yaml",
                    rights.join(", ")
                ),
            ));
        }
        findings
    }

    /// The findings about pods that other pods have created, in namespaces that have left the site.
    async fn of_left_pods(&self, backend: &SiteBackend) -> Vec<(String, String)> {
        let pods = backend
            .driver
            .pod_times()
            .await
            .ok()
            .flatten()
            .into_iter()
            .flatten();
        let unowned = pods.filter(|pod| pod.uid.is_none() && pod.to.is_none());
        let mut left = BTreeSet::from_iter(unowned.map(|pod| pod.app.namespace));
        for app in self.context.ledger.apps() {
            left.remove(&app.namespace);
        }
        let site = &self.context.federation.site;
        let finding = |namespace: String| {
            (
                format!(
                    "the namespace {namespace} has left {site}, but pods that no manifest has created still run there"
                ),
                format!(
                    "`krakectl get pods -n {namespace}` lists them; its users delete them with kubectl"
                ),
            )
        };
        left.into_iter().map(finding).collect()
    }
}

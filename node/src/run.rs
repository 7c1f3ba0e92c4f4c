//! Puts a node together and takes it apart again.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use krake_config::{BackendConfig, Config};
use krake_consensus::{DiskError, Host};
use krake_gossip::{Network, NetworkConfig};
use krake_kube_api::types::MINOR;
use krake_kube_api::{FieldValidation, Registry, Service, Waiting};
use krake_model::{AppKey, FederationId};
use krake_node_catalog::catalog::Catalog;
use krake_node_catalog::records::CopyReport;
use krake_node_catalog::records::Departure;
use krake_node_catalog::sealed::{self, Seals};
use krake_node_catalog::{clock, level, restart};
use krake_node_federation::audit::Trail;
use krake_node_federation::datadir::{DataDir, Membership};
use krake_node_federation::federation::Federation;
use krake_node_federation::membership::{self, Follower, departure, joining, upgrade};
use krake_node_federation::rpc::client::NetworkTransport;
use krake_node_federation::{built_in, health_log};
use krake_node_objects::access::Access;
use krake_node_objects::admission::Checks;
use krake_node_objects::plain::composer;
use krake_node_objects::store::CatalogStore;
use krake_node_objects::{namespaces, reflect};
use krake_node_owner::controller::Owner;
use krake_node_owner::traffic;
use krake_node_site::adoption::Adoptions;
use krake_node_site::agent::{Agent, SiteBackend};
use krake_node_site::dependents::Dependents;
use krake_node_site::ledger::Ledger;
use krake_node_site::pods::SitePods;
use krake_node_site::report::Reporter;
use krake_node_site::sources::Sources;
use krake_node_site::{own_record, savings};
use krake_owner::world::World as _;
use krake_spec::Defaults;
use serde_json::json;
use tokio::runtime::{Handle, Runtime};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, watch};
use tracing::{info, warn};

use crate::api::ApiParts;
use crate::api::health::Views;
use crate::api::server::Api;
use crate::rpc_server::{NodeHandler, Services};
use crate::{open_files, reload, systemd};

/// How long a stopping node waits until other nodes lead its groups.
const HAND_OVER_TIME: Duration = Duration::from_secs(3);

/// How long a stopping node tries to announce its restart. Without a majority it cannot.
const ANNOUNCE_TIME: Duration = Duration::from_secs(2);

/// How long a stopping node waits for its catalog. A disk that hangs takes longer.
const STOP_TIME: Duration = Duration::from_secs(5);

/// How long the API still runs after the site has left, so that clients that watch the site see its
/// end.
const FAREWELL_TIME: Duration = Duration::from_millis(500);
/// How long the node waits for the cause after one of its tasks has ended.
const CAUSE_TIME: Duration = Duration::from_secs(1);

/// How long a stopping node waits until it has answered its requests: once before the catalog
/// stops, and once afterwards.
const ANSWER_TIME: Duration = Duration::from_secs(1);

/// How long both copies of a move run, unless the configuration or the application says otherwise.
const OVERLAP: Duration = Duration::from_secs(30);
/// The same in the testnet.
const OVERLAP_IN_TESTNET: Duration = Duration::from_secs(5);

/// The defaults for applications, from the configuration.
pub fn defaults(config: &Config) -> Defaults {
    let usual = if config.testnet.fault_injection {
        OVERLAP_IN_TESTNET
    } else {
        OVERLAP
    };
    Defaults {
        overlap: config.defaults.overlap.unwrap_or(usual),
        detect_after: config.defaults.detect_after,
        ready_timeout: config.defaults.ready_timeout,
        reschedule_interval: config.defaults.reschedule_interval,
        hold_for: config.defaults.hold_for,
        max_metric_age: config.defaults.max_metric_age,
    }
}

async fn open_backend(
    config: &BackendConfig,
    federation: FederationId,
    whole: &Config,
) -> anyhow::Result<Arc<SiteBackend>> {
    let country = &whole.site.location.country;
    let site = krake_machines::Site {
        federation,
        name: whole.site.name.clone(),
        backend: config.name.clone(),
        namespaces: config.namespaces.clone(),
    };
    let driver = config.driver.open(site, country).await.with_context(|| {
        format!(
            "the backend `{}` cannot be used; see its entry under `backends` in the configuration",
            config.name
        )
    })?;
    let backend = SiteBackend::new(config.name.clone(), driver, config.keep_volumes_for);
    Ok(Arc::new(backend.with_device_limits(whole.device_limits()?)))
}

/// The labels of each backend, as constraints see them.
fn labels(config: &Config) -> sealed::Labels {
    let site = json!({"metadata": {"name": config.site.name}, "spec": config.site_record()});
    let of_backend = |backend: &BackendConfig| {
        let mut labels = krake_spec::site::stated_labels(&site);
        labels.extend(backend.labels.clone());
        (backend.name.clone(), krake_spec::site::with_derived(labels))
    };
    config.backends.iter().map(of_backend).collect()
}

fn network_config(
    config: &Config,
    secret_key: [u8; 32],
    federation: FederationId,
) -> anyhow::Result<NetworkConfig> {
    let listen = config.peers.listen.iter().map(|address| {
        (address.parse::<SocketAddr>())
            .with_context(|| format!("peers.listen: `{address}` is not IP:PORT"))
    });
    Ok(NetworkConfig {
        secret_key,
        federation,
        listen: listen.collect::<Result<_, _>>()?,
        // A bound on memory and open files. It is enough for 250 members with four connections
        // each, the most that one member may have.
        connections_max: 1000,
    })
}

/// The runtime for connections of members and of the API. It has one thread, which wakes no other
/// one to share its work: that makes 7 to 9 % more writes a second (ADR 0015). Long
/// computations run elsewhere, because they would hold up all connections.
///
/// # Errors
/// When the thread cannot be started.
pub fn io_runtime() -> std::io::Result<Runtime> {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .thread_name("krake-io")
        .enable_all()
        .build()
}

/// Runs a node until a signal stops it or its site leaves. `read` reads the configuration again
/// after SIGHUP, and `io` is the runtime from [`io_runtime`].
///
/// # Errors
/// When the node cannot start, or its catalog fails.
pub async fn run(config: Config, read: reload::Read, io: &Handle) -> anyhow::Result<()> {
    // SIGHUP also arrives when the terminal is closed. By default it would end the node before
    // other nodes lead its groups.
    let hangup = signal(SignalKind::hangup())?;
    open_files::raise_limit();
    let data = Arc::new(DataDir::open_existing(&config.node.data_dir)?);
    let (mut stored, genesis) = data.require_membership()?;
    let identity = Arc::new(data.identity(rand::random)?);
    data.check_own(&stored, identity.node(), &config.site.name)?;
    let boot = data.next_boot()?;
    let seals = Arc::new(Seals::open(data.path(), &identity.seed(), labels(&config))?);
    // Before the node acknowledges anything, because kubeconfigs may be wrong and ports taken.
    let mut backends = Vec::new();
    for backend in &config.backends {
        let federation = genesis.federation_id()?;
        backends.push(open_backend(backend, federation, &config).await?);
    }
    let handler = Arc::<NodeHandler>::default();
    let network = io.spawn(Network::start(
        network_config(&config, *identity.seed(), genesis.federation_id()?)?,
        Arc::clone(&handler) as Arc<dyn krake_gossip::Handler>,
    ));
    let network = network.await??;
    let catalog_owner = membership::owner_of(&genesis, identity.node())?;
    if membership::catalog_is_gone(&data) {
        warn!(
            directory = %membership::catalog_path(&data).display(),
            "the catalog is gone; asking the other members for a new replica id and a copy of the catalog"
        );
        let contacts = &config.peers.contacts;
        stored = joining::readmit(&network, &data, catalog_owner, stored, contacts)
            .await
            .with_context(|| {
                format!(
                    "there is no catalog in {}: what this node promised to the others is lost",
                    membership::catalog_path(&data).display()
                )
            })?;
    }
    data.claim_catalog(stored.replica)?;
    let transport = Arc::<NetworkTransport>::default();
    transport.connect(network.clone());
    let path = membership::catalog_path(&data);
    let host = Host::start(
        &krake_consensus::Config {
            groups: u32::from(genesis.shard_count) + 1,
            ..krake_consensus::Config::new(catalog_owner, stored.replica, path, boot)
        },
        transport,
        clock::for_stamps(&network),
    )
    .map_err(|error| unusable(&data, error))?;
    let federation = Federation {
        catalog: Catalog::new(host.clone(), genesis.shard_count),
        network,
        genesis: Arc::new(genesis),
        own: identity.node(),
        site: config.site.name.as_str().into(),
        lost_after: config.defaults.detect_after,
        sites: Arc::default(),
        judged: Arc::default(),
        giving_votes: Arc::default(),
        pause: Arc::default(),
        traffic: Arc::default(),
        seals,
    };
    let mut node = compose(
        &config, &data, stored, &identity, boot, host, federation, backends, &handler, io,
    )
    .await?;
    tokio::spawn(reload::on_hangups(
        hangup,
        read,
        config.clone(),
        Arc::clone(&node.sources),
        node.federation.clone(),
    ));
    info!(
        site = config.site.name,
        node = %node.federation.own,
        federation = node.federation.genesis.name,
        "the node runs"
    );
    let result = wait(&mut node, &config.node.data_dir).await;
    let is_member = matches!(result, Ok(None));
    if let Ok(Some(departure)) = &result {
        node.store.tell_departed(&departure.site);
        tokio::time::sleep(FAREWELL_TIME).await;
    }
    let has_stopped = stop(&node, &config, boot, is_member).await;
    if let Some(departure) = result? {
        anyhow::ensure!(
            has_stopped,
            "this site left the federation, but the disk of its catalog does not answer. Start the node again when the disk works: the node then moves its old files aside"
        );
        end_membership(&data, &departure, &node.agent.apps())?;
    }
    Ok(())
}

/// The error when the catalog cannot be opened, with advice.
fn unusable(data: &DataDir, error: DiskError) -> anyhow::Error {
    let advice = match &error {
        DiskError::Full(_) => "start the node again when there is disk space".to_owned(),
        DiskError::Version { .. } => {
            "nothing is damaged: start the version of krake-node that ran here last, or a newer one"
                .to_owned()
        }
        _ => format!(
            "the catalog in {} cannot be used. While the other members run, `krake-node rejoin` moves it aside and gets a new copy from them. After the loss of the quorum, `krake-node restore FILE` restores a backup",
            data.path().display()
        ),
    };
    anyhow::Error::new(error).context(advice)
}

/// The error when the catalog fails while the node runs, with advice.
fn stopped_by(failure: &DiskError, data: &Path) -> anyhow::Error {
    let advice = match failure {
        DiskError::Io(_) | DiskError::Unread(_) | DiskError::Damaged { .. } => format!(
            ". This node has stopped, because it acknowledges only what is on the disk. The other members continue while they have a quorum. Check the disk of {} (dmesg), and start the node again when the disk works: the node then says whether files are damaged, and what to do",
            data.display()
        ),
        _ => String::new(),
    };
    anyhow::anyhow!("the catalog failed: {failure}{advice}")
}

/// Moves the files of the membership aside. The node does not start as that member again, and its
/// site may join as a new one.
fn end_membership(data: &DataDir, departure: &Departure, apps: &[AppKey]) -> anyhow::Result<()> {
    let aside = data.put_membership_aside(departure.left_at)?;
    info!(
        site = departure.site,
        at = %departure.left_at,
        files = %aside.display(),
        "this site left the federation; to join one again, run krake-node join TOKEN"
    );
    if !apps.is_empty() {
        let names: Vec<String> = apps.iter().map(ToString::to_string).collect();
        warn!(
            apps = names.join(", "),
            "applications of the federation are still in this site's cluster, and only its operator can remove them now: delete the objects with the label {}, or join a federation again, which removes what it does not run here",
            krake_model::keys::UID_LABEL
        );
    }
    Ok(())
}

struct Node {
    host: Host,
    federation: Federation,
    store: Arc<CatalogStore>,
    api: Api,
    left: watch::Receiver<Option<Departure>>,
    outdated: watch::Receiver<Option<&'static str>>,
    agent: Agent,
    sources: Arc<Sources>,
}

/// The kinds that the API serves, and those of Kubernetes that it only knows.
fn kinds() -> Registry {
    let mut kinds = krake_node_catalog::kinds::all();
    kinds.extend(krake_kube_api::review::kinds());
    let registry = Registry::new(kinds);
    let old = crate::api::scalers::first_version().map(|kind| (kind, crate::api::scalers::ADVICE));
    for (kind, advice) in krake_node_catalog::kinds::plain::referred().chain(old) {
        registry.refer(kind, advice);
    }
    registry
}

/// The admission of a node.
pub(crate) fn checks(
    federation: &Federation,
    store: &Arc<CatalogStore>,
    agent: &Agent,
    defaults: &Defaults,
) -> Arc<Checks> {
    let agent = agent.clone();
    Arc::new(Checks {
        job_counts: Default::default(),
        federation: federation.clone(),
        store: Arc::clone(store),
        registry: Arc::new(kinds()),
        defaults: defaults.clone(),
        find_claims: Box::new(move |app, claims| {
            let agent = agent.clone();
            Box::pin(async move { agent.storage.find_claims(&app, &claims).await })
        }),
    })
}

/// The Kubernetes-shaped API over a node's catalog.
pub(crate) fn service(checks: &Arc<Checks>) -> Arc<Service> {
    Arc::new(Service {
        registry: Arc::clone(&checks.registry),
        store: Arc::clone(&checks.store) as _,
        admission: Arc::clone(checks) as _,
        version: json!({
            "major": "1", "minor": MINOR, "gitVersion": format!("v1.{MINOR}.0+krake-{}", env!("CARGO_PKG_VERSION")),
            "platform": format!("{}/{}", std::env::consts::OS, std::env::consts::ARCH),
        }),
        field_validation: FieldValidation::Strict,
        waiting: Waiting::default(),
    })
}

/// The backends whose operator allows no shells.
fn without_shells(config: &Config) -> BTreeSet<String> {
    let backends = config.backends.iter();
    let closed = backends.filter(|backend| backend.shells == Some(false));
    closed.map(|backend| backend.name.clone()).collect()
}

/// Starts the loops that act on applications. They need at least the level of the last release.
fn start_work(
    parts: &ApiParts,
    config: &Config,
    data: &Arc<DataDir>,
    reports: mpsc::Receiver<CopyReport>,
) {
    let (federation, catalog) = (&parts.federation, &parts.federation.catalog);
    let tasks = &catalog.tasks;
    parts.agent.start();
    parts.owner.start(reflect::start(catalog.clone(), reports));
    tasks.spawn("namespaces", namespaces::keep(catalog.clone()));
    tasks.spawn("health_log", health_log::keep(federation.clone()));
    tasks.spawn("dependents", parts.dependents.clone().forget());
    tasks.spawn("adoptions", parts.adoptions.clone().keep());
    sealed::start(&federation.seals, catalog);
    built_in::start(federation);
    composer::start(federation, &parts.store, defaults(config));
    krake_node_objects::secrets::keeper::start(federation);
    let of_gateway = config.gateway.as_ref().and_then(|it| it.acme_resolver);
    if let Some(server) = config.node.resolver.or(of_gateway) {
        federation.traffic.lookup.server.get_or_init(|| server);
    }
    traffic::start(federation, &parts.owner);
    savings::start(federation, &parts.agent, defaults(config), config, data);
}

/// Starts the remaining loops. Below the floor, most of them wait until the level has risen.
fn start_upkeep(
    parts: ApiParts,
    config: &Config,
    data: &Arc<DataDir>,
    reports: mpsc::Receiver<CopyReport>,
) {
    let federation = parts.federation.clone();
    let tasks = &federation.catalog.tasks;
    tasks.spawn("departure", departure::let_go(federation.clone()));
    tasks.spawn("issuers", parts.access.clone().keep_keys());
    tasks.spawn("audit", parts.trail.clone().keep());
    if federation.pause.lock().is_some() {
        let (config, data) = (config.clone(), Arc::clone(data));
        tasks.spawn_once("floor", async move {
            upgrade::reach_floor(&parts.federation).await;
            start_work(&parts, &config, &data, reports);
            parts.federation.pause.lock().take();
        });
    } else {
        start_work(&parts, config, data, reports);
    }
}

#[allow(clippy::too_many_arguments, reason = "the parts of a node, once")]
async fn compose(
    config: &Config,
    data: &Arc<DataDir>,
    stored: Membership,
    identity: &Arc<krake_node_federation::datadir::Identity>,
    boot: u64,
    host: Host,
    federation: Federation,
    backends: Vec<Arc<SiteBackend>>,
    handler: &Arc<NodeHandler>,
    io: &Handle,
) -> anyhow::Result<Node> {
    // The directory knows the level also while the replica is empty.
    let is_below_floor = data.level()?.max(level::of(&federation.catalog)) < level::FLOOR;
    *federation.pause.lock() = is_below_floor.then(upgrade::first_pause);
    let ledger = Ledger::open(&data.path().join("site.redb"))?;
    let (owner_sender, owner_reports) = mpsc::channel(4096);
    let id = federation.genesis.federation_id()?.to_string();
    let access = Access::start(federation.catalog.clone(), &id, &federation.seals);
    let (site, closed) = (Arc::clone(&federation.site), without_shells(config));
    let own_pods = SitePods::new(site, backends.clone(), closed, access.clone());
    let agent = Agent::new(
        federation.clone(),
        &identity.seed(),
        backends,
        ledger,
        config.capacity_limit()?,
        config,
        owner_sender.clone(),
    );
    let defaults = defaults(config);
    let owner = Owner::new(federation.clone(), defaults.clone(), agent.clone());
    let views = Views::new(&federation, defaults.ready_timeout);
    let store = CatalogStore::new(federation.catalog.clone(), Arc::<Views>::clone(&views));
    let reporter = Reporter::new(
        federation.clone(),
        agent.clone(),
        Arc::clone(identity),
        boot,
        config,
    );
    let checks = checks(&federation, &store, &agent, &defaults);
    let service = service(&checks);
    let adoptions = Adoptions::new(&federation, &agent, &service, &store);
    let parts = ApiParts {
        views,
        host: host.clone(),
        admin_token_file: data.admin_token_file(),
        data_dir: data.path().to_owned(),
        day_file: config.testnet.day_file.clone(),
        federation: federation.clone(),
        service,
        checks,
        adoptions,
        store: Arc::clone(&store),
        owner: owner.clone(),
        agent: agent.clone(),
        identity: Arc::clone(identity),
        reporter: Arc::clone(&reporter),
        defaults,
        access,
        trail: Trail::new(federation.catalog.clone()),
        dependents: Arc::new(Dependents::new(federation.clone(), own_pods.clone())),
    };
    let api = Api::start(config, parts.clone(), io).await?;
    handler.complete(Services {
        host: host.clone(),
        federation: federation.clone(),
        agent: agent.clone(),
        owner: owner.clone(),
        reports: owner_sender,
        admin_token_file: data.admin_token_file(),
        pods: own_pods,
        work: Handle::current(),
    });
    let (contacts, files) = (config.peers.contacts.clone(), Arc::clone(data));
    let follower = Follower::start(federation.clone(), host.clone(), files, stored, contacts).await;
    let (left, outdated) = (follower.left(), follower.outdated());
    let tasks = &federation.catalog.tasks;
    tasks.spawn("follower", follower.run());
    let (marked, level) = watch::channel(level::FIRST);
    let marking = upgrade::follow(federation.catalog.clone(), Arc::clone(data), marked);
    tasks.spawn("level", marking);
    let (own, published) = (config.clone(), api.published.clone());
    let publishing = own_record::publish(federation.clone(), own, agent.clone(), published, level);
    tasks.spawn("own_record", publishing);
    let steering = Arc::clone(&reporter).steer(config.watts.clone(), Arc::clone(data));
    start_upkeep(parts, config, data, owner_reports);
    // Before the first report, which waits for their answers.
    let sources = Arc::new(Sources::start(Arc::clone(&reporter), config));
    tasks.spawn("power", steering);
    tasks.spawn("reporter", reporter.run());
    Ok(Node {
        host,
        federation,
        store,
        api,
        left,
        outdated,
        agent,
        sources,
    })
}

/// Waits until the node has to stop. Returns the departure if it stops because its site has left.
async fn wait(node: &mut Node, directory: &Path) -> anyhow::Result<Option<Departure>> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut failed = node.host.failed();
    // From here on the API is served, and a signal stops the node in order.
    systemd::notify("READY=1");
    let task_ended = async {
        let task = node.federation.catalog.tasks.ended().await;
        // Tasks also end when the site has left or the catalog has failed, which says more.
        tokio::time::sleep(CAUSE_TIME).await;
        task
    };
    tokio::select! {
        task = task_ended => anyhow::bail!(
            "the task {task} ended unexpectedly, so the node stops. This is a bug: start the node again, and report it with the log"
        ),
        Ok(left) = node.left.wait_for(Option::is_some) => return Ok(left.clone()),
        Ok(why) = node.outdated.wait_for(Option::is_some) => anyhow::bail!(
            "{}. `krake-node rejoin` moves them aside and gets a new copy from the other members",
            why.unwrap_or_default()
        ),
        _ = terminate.recv() => info!("told to stop"),
        _ = interrupt.recv() => info!("interrupted"),
        failure = failed.wait_for(Option::is_some) => {
            let failure = failure.ok().and_then(|failure| failure.clone());
            return Err(failure.map_or_else(
                || anyhow::anyhow!("the catalog has ended"),
                |failure| stopped_by(&failure, directory),
            ));
        }
    }
    Ok(None)
}

/// Tells the owners that this node stops in order, so that its applications wait for it.
async fn announce_restart(federation: &Federation, boot: u64) {
    // The reports have a higher number if this node's files were rolled back.
    let boot = boot.max(federation.moment().boot(&federation.own));
    let told = restart::announce(&federation.catalog, &federation.site, boot, ANNOUNCE_TIME);
    if told.await.is_err() {
        warn!(
            "the restart could not be announced: this site's applications may fail over after failover.detectAfter"
        );
    }
}

/// Stops the API and the catalog. Returns `false` when the catalog has not stopped, and may still
/// write to its files.
///
/// A node that `is_member` first announces its restart, and waits for the answers to its requests.
/// Requests that still wait when the catalog stops get an error, so that clients can ask another
/// node.
async fn stop(node: &Node, config: &Config, boot: u64, is_member: bool) -> bool {
    systemd::notify("STOPPING=1");
    let (api, host) = (&node.api, &node.host);
    api.stop();
    if is_member {
        tokio::join!(
            announce_restart(&node.federation, boot),
            api.answered(ANSWER_TIME)
        );
    }
    if !host.hand_over(HAND_OVER_TIME).await {
        warn!(
            "not all leadership could be handed over: the other nodes elect new leaders where they have a quorum. Groups in which only this node votes, as with two sites, have no leader until it is back. To avoid that, run `krakectl site drain` first: it gives the votes to the other site"
        );
    }
    let has_stopped = tokio::time::timeout(STOP_TIME, host.stop()).await.is_ok();
    if !has_stopped {
        warn!("the disk of the catalog does not answer; the node stops without waiting for it");
    }
    api.answered(ANSWER_TIME).await;
    let _ = std::fs::remove_file(config.socket_path());
    info!("stopped");
    has_stopped
}

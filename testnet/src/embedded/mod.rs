//! A Kubernetes API in memory for `--kube embedded`, with one process for each site.
//!
//! It supports what the driver, ordinary applications and `kubectl` use: the built-in kinds in
//! `kinds`, custom resources, list, watch, patches, server-side apply, finalizers, garbage
//! collection and the deletion of namespaces. Workloads and pods become ready by simulation
//! (`simulate`). A journal keeps the objects across restarts; all pods then start again, as after a
//! power failure.
//!
//! Unsupported requests (exec, binding, eviction) get an error (405, 415 or 501)
//! with an explanation, and never a success. For pods with an unknown priority class, controllers
//! report the error of the real API server. There is one token, which has all rights. The Secrets
//! of service accounts get it, too.
//!
//! Annotations of a pod template control its pods:
//!
//! | annotation | effect |
//! |---|---|
//! | `testnet.krake.dev/ready-after: 5s` | ready only after that time |
//! | `testnet.krake.dev/listens: "8080"` | gateways can connect only to that port |
//! | `testnet.krake.dev/run-for: 20s` | a job's pods end after that time |
//! | `testnet.krake.dev/fail: CrashLoopBackOff` | never ready, for this reason; a job's pods fail |
//! | `testnet.krake.dev/fail-indexes: "3,7-9"` | the pods of these indexes fail |

mod admission;
mod controller;
mod crds;
mod garbage;
mod journal;
mod kinds;
mod logs;
mod object;
mod server;
mod simulate;
mod upgrade;
mod view;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use jiff::Timestamp;
use krake_kube_api::types::MINOR;
use krake_kube_api::{
    FieldValidation, Kind, MemoryStore, Registry, Service, Store as _, Waiting, store::Journal,
};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use self::admission::Checks;
use self::controller::Controller;
use self::journal::FileJournal;
pub(crate) use self::simulate::pods::RUN_FOR_ANNOTATION;
use crate::pod_proxy;

/// The Kubernetes version that the API reports.
pub(crate) fn version() -> String {
    format!("v1.{MINOR}.0")
}

/// Number of events that are kept for watches. A client that falls further behind has to list
/// again.
const EVENTS_MAX: usize = 1000;
/// Time for running requests to finish at shutdown.
const STOP_TIME: Duration = Duration::from_millis(300);

/// Settings of an embedded cluster.
#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// Directory for the objects, the token and the kubeconfig (`kubeconfig`)
    #[arg(long)]
    pub dir: PathBuf,
    /// Address to listen on; it must be a loopback address
    #[arg(long)]
    pub listen: SocketAddr,
    /// CPU of all nodes together, as a Kubernetes quantity
    #[arg(long, default_value = "16")]
    pub cpu: String,
    /// Memory of all nodes together, as a Kubernetes quantity
    #[arg(long, default_value = "64Gi")]
    pub memory: String,
    /// Number of pods that all nodes can run together
    #[arg(long, default_value_t = 440)]
    pub pods: u64,
    /// Number of GPUs of one more node, which only takes pods that tolerate the taint
    /// nvidia.com/gpu
    #[arg(long, default_value_t = 0)]
    pub gpus: u64,
    /// Address of an HTTP proxy that answers for the simulated pods
    #[arg(long)]
    pub pod_proxy: Option<SocketAddr>,
}

/// Serves until SIGTERM or SIGINT.
///
/// # Errors
/// When the directory cannot be used or the address is taken.
pub async fn run(options: Options) -> anyhow::Result<()> {
    use tokio::signal::unix::{SignalKind, signal};
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let stop = CancellationToken::new();
    let stopping = stop.clone();
    tokio::spawn(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
        stopping.cancel();
    });
    serve(options, stop).await
}

/// Serves until `stop` is cancelled.
///
/// # Errors
/// When the directory cannot be used or the address is taken.
pub async fn serve(options: Options, stop: CancellationToken) -> anyhow::Result<()> {
    anyhow::ensure!(
        options.listen.ip().is_loopback(),
        "{} is not a loopback address; an embedded cluster only serves its own machine",
        options.listen
    );
    std::fs::create_dir_all(&options.dir)
        .with_context(|| format!("{} cannot be created", options.dir.display()))?;
    let dir = options
        .dir
        .canonicalize()
        .with_context(|| format!("{} cannot be used", options.dir.display()))?;
    let _lock = server::lock(&dir)?;
    let listener = tokio::net::TcpListener::bind(options.listen)
        .await
        .with_context(|| format!("{} cannot be listened on", options.listen))?;
    let address = listener.local_addr()?;
    let (journal, mut held) = FileJournal::open(&dir)?;
    upgrade::complete(&mut held, &journal).map_err(anyhow::Error::msg)?;
    let journal: Box<dyn Journal> = Box::new(journal);
    let store = MemoryStore::new(Some(journal), held.revision, held.objects);
    let store = Arc::new(store.with_events(EVENTS_MAX));
    let registry = Arc::new(Registry::new(kinds::builtin()));
    furnish(&store, &registry, &server::site_of(&dir), &options).await?;
    let find = |plural: &str| {
        let found = registry.find("", "v1", plural);
        found.map(|kind| (*kind).clone()).context("a built-in kind")
    };
    let token: Arc<str> = server::token(&dir)?.into();
    let checks = Checks {
        token: Arc::clone(&token),
        store: Arc::clone(&store),
        namespaces: find("namespaces")?,
        services: find("services")?,
    };
    let logs = Arc::new(logs::Logs {
        store: Arc::clone(&store),
        pods: find("pods")?,
        site: server::site_of(&dir),
    });
    let service = Arc::new(Service {
        registry: Arc::clone(&registry),
        store: Arc::clone(&store) as Arc<dyn krake_kube_api::Store>,
        admission: Arc::new(checks),
        version: json!({"major": "1", "minor": MINOR, "gitVersion": format!("{}+krake-embedded", version()), "platform": "linux/amd64"}),
        field_validation: FieldValidation::Warn,
        waiting: Waiting::default(),
    });
    let controller = tokio::spawn(Controller::new(store, registry).run());
    let pods = async {
        let Some(listen) = options.pod_proxy else {
            return std::future::pending().await;
        };
        let options = pod_proxy::Options {
            site: server::site_of(&dir),
            kubeconfig: Some(dir.join("kubeconfig")),
            listen,
        };
        pod_proxy::run(options).await
    };
    let served = tokio::select! {
        served = server::serve(&dir, listener, address, service, logs, token, stop) => served,
        failed = pods => failed,
    };
    controller.abort();
    served
}

/// Creates the namespaces and nodes that always exist.
async fn furnish(
    store: &MemoryStore,
    registry: &Registry,
    site: &str,
    options: &Options,
) -> anyhow::Result<()> {
    let now = krake_kube_api::table::whole_seconds(Timestamp::now());
    let kind = |plural: &str| {
        let found = registry.find("", "v1", plural);
        found.context("a built-in kind")
    };
    let namespaces = kind("namespaces")?;
    for name in admission::OWN_NAMESPACES {
        let object = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name,
            "labels": {"kubernetes.io/metadata.name": name}},
            "spec": {"finalizers": ["kubernetes"]}, "status": {"phase": "Active"}});
        ensure(store, &namespaces, object, &now).await?;
    }
    let nodes = kind("nodes")?;
    let wanted = simulate::nodes::nodes(site, &options.cpu, &options.memory, options.pods, &now)?;
    let gpus = simulate::nodes::gpu_node(site, options.gpus, &now);
    for node in wanted.into_iter().chain(gpus) {
        ensure(store, &nodes, node, &now).await?;
    }
    Ok(())
}

/// Creates an object, or updates the status of the existing one.
async fn ensure(
    store: &MemoryStore,
    kind: &Kind,
    object: Value,
    now: &str,
) -> Result<(), krake_kube_api::ApiError> {
    let freshness = krake_kube_api::Freshness::Latest;
    let name = object::name(&object).to_owned();
    match store.get(kind, None, &name, freshness).await {
        Err(_) => {
            let object = admission::complete(object, now);
            store.create(kind, object).await?;
        }
        Ok(found) if kind.kind == "Node" => {
            let mut changed = (*found).clone();
            for field in ["capacity", "allocatable"] {
                changed["status"][field] = object["status"][field].clone();
            }
            if changed != *found {
                let revision = krake_kube_api::store::revision_of(&found);
                store.update(kind, changed, revision).await?;
            }
        }
        Ok(_) => {}
    }
    Ok(())
}

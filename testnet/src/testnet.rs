//! A running testnet, and how it is started and stopped.

pub(crate) mod companions;
mod containers;
mod faults;
mod form;
mod gateways;
mod prepare;

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use nix::sys::signal::Signal;
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub use self::gateways::demo_host;
use self::prepare::{assign_gateways, prepare};
use crate::client::NodeClient;
use crate::day::{Day, Table};
use crate::process::{self, ProcessId};
use crate::profile::{Profile, SITES_MAX, profiles};
use crate::programs::{Programs, ensure_programs};
use crate::progress::Progress;
use crate::site::{GatewayAddresses, Starter};
use crate::state::{Directory, KubeKind, SiteState, State, Technology, Wish};

/// The default number of sites.
pub const SITES: usize = 5;
/// Name of the context in the file for krakectl.
pub const CONTEXT: &str = "testnet";
/// The application that `--demo` deploys.
pub const DEMO: &str = include_str!("../../examples/shop.yaml");
/// Time that nodes get to hand over their groups and stop, before they are killed.
const NODE_PATIENCE: Duration = Duration::from_secs(10);
/// Time that clusters get to stop. An API server would wait for open watches, and no data is lost
/// when it is killed.
const CLUSTER_PATIENCE: Duration = Duration::from_secs(1);

/// Options for starting a testnet.
#[derive(Debug, Clone)]
pub struct UpOptions {
    /// The directory of the testnet.
    pub dir: PathBuf,
    /// The sites. If empty, those of the existing testnet, or the first five.
    pub profiles: Vec<Profile>,
    /// The kind of Kubernetes. If `None`, that of the existing testnet, or embedded.
    pub kube: Option<KubeKind>,
    /// The technologies of the last sites. The others have Kubernetes.
    pub technologies: Vec<Technology>,
    /// Number of shards. If `None`, that of the existing testnet, or the default.
    pub shards: Option<u16>,
    /// Configuration of all nodes, such as `defaults.detect_after` = `5s`.
    pub settings: BTreeMap<String, String>,
    /// Whether the sites have gateways. If `None`, as in the existing testnet, or none.
    pub gateways: Option<bool>,
    /// The sites whose gateways only dial out. If empty, those of the existing testnet.
    pub dial_out: Vec<String>,
    /// Whether the clusters enforce `NetworkPolicies`. An existing testnet keeps doing so.
    pub network_policies: bool,
    /// Deploy the demo application, and wait until it is ready.
    pub demo: bool,
    /// With `demo`, also deploy applications with other wishes.
    pub companions: bool,
    /// Values of metrics over a day, and the time in which they are played.
    pub day: Option<(Table, Duration)>,
    /// Receives progress reports.
    pub progress: Progress,
}

impl UpOptions {
    /// Options for five sites with embedded Kubernetes and without gateways in `dir`.
    pub fn new(dir: impl Into<PathBuf>) -> Self {
        Self {
            dir: dir.into(),
            profiles: Vec::new(),
            kube: None,
            technologies: Vec::new(),
            shards: None,
            settings: BTreeMap::new(),
            gateways: None,
            dial_out: Vec::new(),
            network_policies: false,
            demo: false,
            companions: false,
            day: None,
            progress: Progress::default(),
        }
    }

    /// Sets the number of sites.
    ///
    /// # Errors
    /// When the number is 0 or too large.
    pub fn sites(mut self, count: usize) -> anyhow::Result<Self> {
        if count == 0 || count > SITES_MAX {
            bail!("a testnet has 1 to {SITES_MAX} sites, not {count}");
        }
        self.profiles = profiles(count);
        Ok(self)
    }
}

/// The data that programs need to use a site. `krake-testnet up -o json` prints the same.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Site {
    /// Its name.
    pub name: String,
    /// What runs its applications.
    #[serde(default)]
    pub technology: Technology,
    /// URL of the node's API.
    pub api: String,
    /// File with the admin token.
    pub token_file: PathBuf,
    /// The kubeconfig for the node.
    pub api_kubeconfig: PathBuf,
    /// The kubeconfig for the site's Kubernetes, if it has one.
    pub kubeconfig: PathBuf,
    /// Process id of the node.
    pub pid: u32,
    /// Process ids of the cluster.
    pub kube_pids: Vec<u32>,
    /// The node's data directory.
    pub data_dir: PathBuf,
    /// The node's log.
    pub log: PathBuf,
    /// The address of a site with containers, in the network between the sites.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<Ipv4Addr>,
    /// The public addresses of its gateway. A gateway that only dials out has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gateway: Option<GatewayAddresses>,
}

/// A federation on this machine.
#[derive(Debug)]
pub struct Testnet {
    directory: Directory,
    starter: Starter,
    progress: Progress,
    ends_with_us: bool,
    built_in: Duration,
}

impl Testnet {
    /// Starts a federation, or restarts the existing one in that directory with its data, and waits
    /// until it is complete. Dropping the value stops everything.
    ///
    /// # Errors
    /// When a program cannot be found or built, the directory is in use, or a process does not
    /// start. Everything that was already started is stopped.
    pub async fn up(options: UpOptions) -> anyhow::Result<Self> {
        let directory = Directory::new(&options.dir)?;
        let started = Instant::now();
        let programs = ensure_programs(&options.progress).await?;
        let built_in = started.elapsed();
        let mut day = None;
        let state = directory.claim(|before| {
            let is_new = before.is_none();
            let mut state = prepare(&directory, before, &options)?;
            state.real_names |= is_new;
            state.network_policies |= options.network_policies;
            if state.network_policies && state.kube != KubeKind::Containers {
                bail!("only pods with containers have a network: add --kube containers to --network-policies");
            }
            assign_gateways(&directory, &mut state, &options)?;
            if let Some((table, length)) = &options.day {
                let sites: Vec<&Profile> = state.sites.iter().map(|site| &site.profile).collect();
                let has_job =
                    options.demo && options.companions && state.kube != KubeKind::Containers;
                day = Some(Day::new(table, &sites, *length, has_job)?);
            }
            state.day = day.as_ref().map(Day::playing);
            Ok(state)
        })?;
        let testnet = Self {
            directory: directory.clone(),
            starter: Starter {
                directory,
                programs,
                assets: None,
                tools: None,
                kube: state.kube,
                site_count: state.site_count(),
            },
            progress: options.progress.clone(),
            ends_with_us: true,
            built_in,
        };
        testnet.bring_up(&options, day.as_ref()).await
    }

    /// Opens the running testnet in a directory. It continues after this value is dropped.
    ///
    /// # Errors
    /// When there is none, or its programs cannot be found or built.
    pub async fn open(directory: Directory, progress: &Progress) -> anyhow::Result<Self> {
        let state = directory.require()?;
        let programs = ensure_programs(progress).await?;
        let mut starter = Starter {
            directory: directory.clone(),
            programs,
            assets: None,
            tools: None,
            kube: state.kube,
            site_count: state.site_count(),
        };
        starter.get_kubernetes(progress).await?;
        Ok(Self {
            starter,
            directory,
            progress: progress.clone(),
            ends_with_us: false,
            built_in: Duration::ZERO,
        })
    }

    /// Lets the testnet continue after this value is dropped.
    ///
    /// # Errors
    /// When that cannot be recorded.
    pub fn detach(mut self) -> anyhow::Result<Directory> {
        self.directory.update(|state| {
            state.holder = None;
            Ok(())
        })?;
        self.ends_with_us = false;
        Ok(self.directory.clone())
    }

    /// The time that it took to build the programs before the start.
    pub const fn built_in(&self) -> Duration {
        self.built_in
    }

    /// The directory of the testnet.
    pub const fn directory(&self) -> &Directory {
        &self.directory
    }

    /// The programs that the testnet uses.
    pub const fn programs(&self) -> &Programs {
        &self.starter.programs
    }

    /// The current sites. The first one created the federation.
    ///
    /// # Errors
    /// When the state cannot be read.
    pub fn sites(&self) -> anyhow::Result<Vec<Site>> {
        Ok(sites(&self.directory, &self.directory.require()?))
    }

    /// The site with this name.
    ///
    /// # Errors
    /// When there is none.
    pub fn site(&self, name: &str) -> anyhow::Result<Site> {
        let state = self.directory.require()?;
        state.site(name)?;
        let found = sites(&self.directory, &state)
            .into_iter()
            .find(|site| site.name == name);
        found.context("the site is gone")
    }

    /// Creates a client for a site's node, with operator rights.
    ///
    /// # Errors
    /// When the client cannot be created.
    pub fn client(&self, site: &str) -> anyhow::Result<NodeClient> {
        self.starter.client(site)
    }

    /// The processes that ended without a request.
    ///
    /// # Errors
    /// When the state cannot be read.
    pub fn unexpected_deaths(&self) -> anyhow::Result<Vec<Death>> {
        Ok(deaths(&self.directory, &self.directory.require()?))
    }

    /// Stops everything, and keeps the data.
    ///
    /// # Errors
    /// When the state cannot be read.
    pub async fn down(mut self) -> anyhow::Result<Stopped> {
        self.ends_with_us = false;
        down(&self.directory).await
    }
}

impl Drop for Testnet {
    fn drop(&mut self) {
        if !self.ends_with_us {
            return;
        }
        let marked = self.directory.update(|state| {
            state.holder = None;
            for site in &mut state.sites {
                site.wish = Wish::Stopped;
            }
            Ok(state.alive())
        });
        // On a full disk, the state can be read but not changed.
        let processes = marked.or_else(|_| Ok(self.directory.require()?.alive()));
        // If the state was deleted with its directory, there is no list of processes to kill.
        process::kill_blocking(&processes.unwrap_or_else(|_: anyhow::Error| Vec::new()));
    }
}

/// The result of [`down`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stopped {
    /// Number of processes that ran, including those that `up` stopped itself.
    pub processes: usize,
    /// Number of nodes that had to be killed.
    pub killed: usize,
}

/// Stops the testnet in a directory, no matter which process started it, and keeps the data.
///
/// # Errors
/// When there is none.
pub async fn down(directory: &Directory) -> anyhow::Result<Stopped> {
    let mark = |state: &mut State| {
        for site in &mut state.sites {
            site.wish = Wish::Stopped;
            site.blocked.clear();
        }
        Ok(state.clone())
    };
    // A full disk must not keep the testnet from being stopped, because that may free space.
    let state = match directory.update(mark) {
        Ok(state) => state,
        Err(_) => directory.require()?,
    };
    let mut stopped = state.alive();
    let own = std::process::id();
    if let Some(holder) = state.holder.filter(|holder| holder.pid != own) {
        // The holder stops what it is starting now. Whatever remains is stopped below.
        holder.signal(Signal::SIGTERM);
        let patience = NODE_PATIENCE + Duration::from_secs(5);
        if !holder.gone_within(patience).await {
            process::kill_now(&[holder]).await;
        }
    }
    let mut killed = 0;
    // The second pass stops processes that were started during the first.
    for state in [state, directory.require()?] {
        let nodes = state.nodes_alive();
        let mut more = state.alive();
        more.retain(|process| !stopped.contains(process));
        stopped.extend(more);
        killed += process::terminate(&nodes, NODE_PATIENCE).await;
        process::terminate(&state.alive(), CLUSTER_PATIENCE).await;
    }
    // If this fails, no harm is done: a holder that has ended is ignored.
    let _ = directory.update(|state| {
        state.holder = None;
        Ok(())
    });
    Ok(Stopped {
        processes: stopped.len(),
        killed,
    })
}

/// A process that ended without a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Death {
    /// Name of the site.
    pub site: String,
    /// `node`, `gateway`, or a component of the cluster.
    pub component: String,
    /// Identity of the process.
    pub process: ProcessId,
    /// Its log.
    pub log: PathBuf,
}

impl std::fmt::Display for Death {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{} of {} ended unexpectedly; the end of its log {}:\n{}",
            self.component,
            self.site,
            self.log.display(),
            process::tail(&self.log, 8)
        )
    }
}

/// The log files of a site, by component.
pub fn logs(directory: &Directory, site: &SiteState) -> BTreeMap<String, PathBuf> {
    let name = &site.profile.name;
    let cluster = directory.cluster(name).join("logs");
    let mut logs: BTreeMap<String, PathBuf> = std::fs::read_dir(&cluster)
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|entry| {
            let path = entry.path();
            Some((path.file_stem()?.to_str()?.to_owned(), path))
        })
        .collect();
    logs.insert("node".to_owned(), directory.node_log(name));
    if site.gateway.is_some() {
        logs.insert("gateway".to_owned(), directory.gateway_log(name));
    }
    logs
}

fn deaths(directory: &Directory, state: &State) -> Vec<Death> {
    let mut deaths = Vec::new();
    for site in &state.sites {
        let name = &site.profile.name;
        let (node, cluster) = match site.wish {
            Wish::Running => (site.node, &site.cluster[..]),
            Wish::NodeKilled => (None, &site.cluster[..]),
            Wish::ClusterKilled => (site.node, &[][..]),
            Wish::Stopped | Wish::Killed | Wish::Paused => (None, &[][..]),
        };
        let node = node.map(|node| ("node".to_owned(), node));
        let guard = site.guard.filter(|_| !cluster.is_empty());
        let guard = guard.map(|guard| ("guard".to_owned(), guard));
        let cluster = cluster.iter().map(|c| (c.name.clone(), c.process));
        let runs = matches!(
            site.wish,
            Wish::Running | Wish::NodeKilled | Wish::ClusterKilled
        );
        let gateway = site
            .gateway_process()
            .filter(|_| runs && !directory.has_left(name));
        let gateway = gateway.map(|gateway| ("gateway".to_owned(), gateway));
        for (component, process) in node.into_iter().chain(guard).chain(cluster).chain(gateway) {
            if !process.is_alive() {
                let log = if component == "node" {
                    directory.node_log(name)
                } else if component == "gateway" {
                    directory.gateway_log(name)
                } else {
                    directory
                        .cluster(name)
                        .join(format!("logs/{component}.log"))
                };
                deaths.push(Death {
                    site: name.clone(),
                    component,
                    process,
                    log,
                });
            }
        }
    }
    deaths
}

/// The sites, with the data that programs need.
pub fn sites(directory: &Directory, state: &State) -> Vec<Site> {
    let founder = state.sites.first().map(|site| site.profile.name.as_str());
    let token_file = directory.token(founder.unwrap_or_default());
    let site = |site: &SiteState| {
        let name = &site.profile.name;
        Site {
            name: name.clone(),
            technology: site.technology,
            api: format!("http://127.0.0.1:{}", site.api_port),
            token_file: token_file.clone(),
            api_kubeconfig: directory.api_kubeconfig(name),
            kubeconfig: directory.kubeconfig(name),
            pid: site.node.map_or(0, |node| node.pid),
            kube_pids: site.cluster.iter().map(|c| c.process.pid).collect(),
            data_dir: directory.data(name),
            log: directory.node_log(name),
            address: state.host(name).map(crate::containers::Host::address),
            gateway: GatewayAddresses::of(site, state),
        }
    };
    state.sites.iter().map(site).collect()
}

/// Whether an Application is ready with its newest spec.
pub fn is_ready(app: &Value) -> bool {
    let ready = app["status"]["conditions"]
        .as_array()
        .is_some_and(|conditions| {
            conditions
                .iter()
                .any(|c| c["type"] == "Ready" && c["status"] == "True")
        });
    ready && app["status"]["observedGeneration"] == app["metadata"]["generation"]
}

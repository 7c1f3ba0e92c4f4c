//! The files of a testnet: its directory and `state.json`.
//!
//! ```text
//! DIR/state.json        processes with pids and start times, and active faults
//! DIR/lock              held while state.json is changed
//! DIR/krakectl.toml     contexts for krakectl: `testnet`, and one for each site
//! DIR/day.json, day.log the day that is played, and where applications ran in each hour
//! DIR/ZONE-ca.crt       the CA for HTTPS, with its key in ZONE-ca.key
//! DIR/ZONE.pem          the certificate and key of the gateways; errors are in certificates.log
//! DIR/sites/NAME/       node.toml, node.log, api.kubeconfig, data/ (of the node), cluster/,
//!                       gateway.toml, gateway.log
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{File, OpenOptions};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use nix::fcntl::{Flock, FlockArg};
use serde::{Deserialize, Serialize};

use crate::containers::{self, Host, Network};
use crate::day::Playing;
use crate::process::{ProcessId, write_private};
use crate::profile::Profile;

const FORMAT: u32 = 1;
/// Length limit for the path of a Unix socket (unix(7)).
const SOCKET_PATH_MAX: usize = 107;

/// The kind of Kubernetes that the sites have.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum KubeKind {
    /// A Kubernetes API in memory, which is part of this binary.
    #[default]
    Embedded,
    /// A real control plane with simulated kubelets.
    Real,
    /// Real Kubernetes that runs containers, each site in a network of its own.
    Containers,
}

impl std::fmt::Display for KubeKind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Embedded => "embedded",
            Self::Real => "real",
            Self::Containers => "containers",
        })
    }
}

/// What runs the applications of a site.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Technology {
    /// The testnet's kind of Kubernetes.
    #[default]
    Kubernetes,
    /// The same, with the kinds of OpenShift.
    OpenShift,
    /// VMware's simulator of vSphere.
    Vsphere,
    /// OpenStack without a hypervisor.
    OpenStack,
}

impl Technology {
    /// Whether it has a Kubernetes API.
    pub const fn is_kubernetes(self) -> bool {
        matches!(self, Self::Kubernetes | Self::OpenShift)
    }

    /// Its name for people.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Kubernetes => "Kubernetes",
            Self::OpenShift => "OpenShift",
            Self::Vsphere => "vSphere",
            Self::OpenStack => "OpenStack",
        }
    }
}

/// The state that the user last requested for a site.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Wish {
    /// Not started yet, or stopped.
    #[default]
    Stopped,
    /// Running.
    Running,
    /// Killed with `chaos kill`.
    Killed,
    /// Only the node killed, with `chaos kill --node-only`.
    NodeKilled,
    /// Only the cluster killed, with `chaos kill --cluster-only`.
    ClusterKilled,
    /// Paused with `chaos pause`.
    Paused,
}

/// A process of a site's cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Component {
    /// Name of the process, such as `kube-apiserver`.
    pub name: String,
    /// Identity of the process.
    pub process: ProcessId,
}

/// The gateway of a site. Its ports are reserved on the machine's loopback address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gateway {
    /// Port for other gateways.
    pub link_port: u16,
    /// Public port for HTTP.
    pub http_port: u16,
    /// Public port for TLS.
    pub tls_port: u16,
    /// Public port for DNS.
    pub dns_port: u16,
    /// Port at which the cluster answers for its simulated pods.
    pub pod_proxy_port: u16,
    /// Whether it only dials out, without public ports or one for other gateways.
    pub dials_out: bool,
    /// Its process when it was last started.
    pub process: Option<ProcessId>,
}

/// A site of the testnet.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SiteState {
    /// Place, metrics and capacity. The metrics include changes by `chaos metric`.
    pub profile: Profile,
    /// What runs its applications.
    #[serde(default)]
    pub technology: Technology,
    /// Port of the node's API.
    pub api_port: u16,
    /// Port of the node for other nodes.
    pub peer_port: u16,
    /// Port of the embedded cluster, of one with containers, or of the simulator of vSphere.
    pub cluster_port: u16,
    /// The state that the user last requested.
    pub wish: Wish,
    /// The node's process when it was last started.
    pub node: Option<ProcessId>,
    /// The cluster's processes when they were last started.
    pub cluster: Vec<Component>,
    /// The guard of the cluster when it was last started.
    #[serde(default)]
    pub guard: Option<ProcessId>,
    /// The gateway, if the site has one.
    #[serde(default)]
    pub gateway: Option<Gateway>,
    /// Earlier gateways that may still serve their open connections.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub old_gateways: Vec<ProcessId>,
    /// Sites from which this one is cut off.
    pub blocked: BTreeSet<String>,
}

impl SiteState {
    /// All processes of the site that are alive.
    pub fn alive(&self) -> Vec<ProcessId> {
        let cluster = self.cluster.iter().map(|component| component.process);
        self.node
            .into_iter()
            .chain(self.guard)
            .chain(self.gateway_process())
            .chain(self.old_gateways.iter().copied())
            .chain(cluster)
            .filter(|process| process.is_alive())
            .collect()
    }

    /// All processes of its cluster that are alive.
    pub fn cluster_alive(&self) -> Vec<ProcessId> {
        let cluster = self.cluster.iter().map(|component| component.process);
        cluster.filter(|process| process.is_alive()).collect()
    }

    /// The process of its gateway when it was last started.
    pub fn gateway_process(&self) -> Option<ProcessId> {
        self.gateway?.process
    }

    /// Whether it has a gateway that does not run.
    pub fn gateway_is_down(&self) -> bool {
        self.gateway.is_some() && !self.gateway_process().is_some_and(ProcessId::is_alive)
    }

    /// Whether its node runs.
    pub fn node_alive(&self) -> bool {
        self.node.is_some_and(ProcessId::is_alive)
    }
}

/// The saved state of a testnet.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct State {
    format: u32,
    /// The kind of Kubernetes that the sites have.
    pub kube: KubeKind,
    /// Number of shards of the catalog.
    pub shards: u16,
    /// Configuration of all nodes that differs from the testnet's defaults, by key.
    pub settings: BTreeMap<String, String>,
    /// The sites. The first one created the federation.
    pub sites: Vec<SiteState>,
    /// The process that starts the testnet, or keeps it in the foreground.
    pub holder: Option<ProcessId>,
    /// The day that is played, if there is one.
    #[serde(default)]
    pub day: Option<Playing>,
    /// The network of sites with containers, when it was last created.
    #[serde(default)]
    pub network: Option<Network>,
    /// Whether the user wants gateways; `None` if no start has said so.
    #[serde(default)]
    pub gateways: Option<bool>,
    /// Whether namespaces get their real names at the sites. Older testnets keep `krake-NAME`.
    #[serde(default)]
    pub real_names: bool,
    /// Whether the clusters with containers enforce `NetworkPolicies`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub network_policies: bool,
    /// The process that adds names to the certificate of the gateways, when it was last started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub issuer: Option<ProcessId>,
}

impl State {
    /// The state of a testnet that has not been started yet.
    pub const fn new(
        kube: KubeKind,
        shards: u16,
        settings: BTreeMap<String, String>,
        sites: Vec<SiteState>,
    ) -> Self {
        Self {
            format: FORMAT,
            kube,
            shards,
            settings,
            sites,
            holder: None,
            day: None,
            network: None,
            gateways: None,
            real_names: false,
            network_policies: false,
            issuer: None,
        }
    }

    /// Number of sites.
    pub fn site_count(&self) -> u32 {
        u32::try_from(self.sites.len()).unwrap_or(u32::MAX)
    }

    /// The names of all sites.
    pub fn names(&self) -> Vec<&str> {
        self.sites
            .iter()
            .map(|site| site.profile.name.as_str())
            .collect()
    }

    /// The site with this name.
    ///
    /// # Errors
    /// When there is no such site. The message suggests the nearest name and lists all.
    pub fn site(&self, name: &str) -> anyhow::Result<&SiteState> {
        let found = self.sites.iter().find(|site| site.profile.name == name);
        found.ok_or_else(|| unknown("site", name, &self.names()))
    }

    /// Like [`State::site`], for changes.
    ///
    /// # Errors
    /// Those of [`State::site`].
    pub fn site_mut(&mut self, name: &str) -> anyhow::Result<&mut SiteState> {
        let error = unknown("site", name, &self.names());
        let found = self.sites.iter_mut().find(|site| site.profile.name == name);
        found.ok_or(error)
    }

    /// The host of a site with containers.
    pub fn host(&self, site: &str) -> Option<Host> {
        self.network.as_ref()?.hosts.get(site).copied()
    }

    /// The processes of all nodes that are alive.
    pub fn nodes_alive(&self) -> Vec<ProcessId> {
        let nodes = self.sites.iter().filter_map(|site| site.node);
        nodes.filter(|node| node.is_alive()).collect()
    }

    /// All processes that are alive.
    pub fn alive(&self) -> Vec<ProcessId> {
        let player = self.day.as_ref().and_then(|day| day.player);
        let sites = self.sites.iter().flat_map(SiteState::alive);
        let network = self.network.iter().flat_map(Network::processes);
        let others = network
            .chain(player)
            .chain(self.issuer)
            .filter(|process| process.is_alive());
        sites.chain(others).collect()
    }
}

/// The error for an unknown name, with the nearest known one.
pub fn unknown(what: &str, name: &str, known: &[&str]) -> anyhow::Error {
    let nearest = known
        .iter()
        .map(|known| {
            (
                strsim::damerau_levenshtein(known, &name.to_lowercase()),
                known,
            )
        })
        .min()
        .filter(|(distance, known)| *distance <= known.len() / 3 + 1)
        .map_or_else(
            || ".".to_owned(),
            |(_, known)| format!("; did you mean `{known}`?"),
        );
    let shown: Vec<&str> = known.iter().copied().take(30).collect();
    let more = if known.len() > shown.len() {
        ", …"
    } else {
        ""
    };
    anyhow::anyhow!(
        "there is no {what} `{name}`{nearest} There are: {}{more}",
        shown.join(", ")
    )
}

/// The directory of a testnet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Directory {
    path: PathBuf,
}

impl Directory {
    /// Names a directory, which may not exist yet.
    ///
    /// # Errors
    /// When the current directory is unknown.
    pub fn new(path: &Path) -> anyhow::Result<Self> {
        Ok(Self {
            path: std::path::absolute(path)?,
        })
    }

    /// The path of the directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Creates the directory, or that of a site, with mode 0700.
    ///
    /// # Errors
    /// When it cannot be created.
    pub fn create(&self, site: Option<&str>) -> anyhow::Result<()> {
        let path = site.map_or_else(|| self.path.clone(), |site| self.site(site));
        std::fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&path)
            .with_context(|| format!("cannot create {}", path.display()))
    }

    /// The directory of a site.
    pub fn site(&self, site: &str) -> PathBuf {
        self.path.join("sites").join(site)
    }

    /// The data directory of a site's node.
    pub fn data(&self, site: &str) -> PathBuf {
        self.site(site).join("data")
    }

    /// The configuration of a site's node.
    pub fn node_config(&self, site: &str) -> PathBuf {
        self.site(site).join("node.toml")
    }

    /// The log of a site's node.
    pub fn node_log(&self, site: &str) -> PathBuf {
        self.site(site).join("node.log")
    }

    /// The configuration of a site's gateway.
    pub fn gateway_config(&self, site: &str) -> PathBuf {
        self.site(site).join("gateway.toml")
    }

    /// The log of a site's gateway.
    pub fn gateway_log(&self, site: &str) -> PathBuf {
        self.site(site).join("gateway.log")
    }

    /// Whether a site has left the federation.
    pub fn has_left(&self, site: &str) -> bool {
        self.data(site).join("left").exists()
    }

    /// The kubeconfig for the API of a site's node.
    pub fn api_kubeconfig(&self, site: &str) -> PathBuf {
        self.site(site).join("api.kubeconfig")
    }

    /// The directory of a site's cluster.
    pub fn cluster(&self, site: &str) -> PathBuf {
        self.site(site).join("cluster")
    }

    /// The kubeconfig for a site's cluster.
    pub fn kubeconfig(&self, site: &str) -> PathBuf {
        self.cluster(site).join("kubeconfig")
    }

    /// The file from which a site reads the values of the day.
    pub fn meters(&self, site: &str) -> PathBuf {
        self.site(site).join("meters.json")
    }

    /// The recovery key of the federation, which belongs to no site.
    pub fn recovery_key_file(&self) -> PathBuf {
        self.path.join("recovery.key")
    }

    /// The day that is played.
    pub fn day(&self) -> PathBuf {
        self.path.join("day.json")
    }

    /// The log of the process that plays the day.
    pub fn day_log(&self) -> PathBuf {
        self.path.join("day.log")
    }

    /// The start and the end of the played day.
    pub fn day_period(&self) -> PathBuf {
        self.path.join("day-period.json")
    }

    /// The context file for krakectl.
    pub fn contexts(&self) -> PathBuf {
        self.path.join("krakectl.toml")
    }

    /// The file with the admin token, in the data directory of `founder`.
    pub fn token(&self, founder: &str) -> PathBuf {
        self.data(founder).join("admin.token")
    }

    /// The Unix socket of a site's node. It is in the data directory if the path is short enough.
    pub fn socket(&self, site: &str) -> PathBuf {
        let near = self.data(site).join("api.sock");
        if near.as_os_str().len() <= SOCKET_PATH_MAX {
            return near;
        }
        let hash = blake3::hash(self.path.as_os_str().as_encoded_bytes()).to_hex();
        self.far_sockets(&hash[..16]).join(format!("{site}.sock"))
    }

    #[allow(
        clippy::unused_self,
        reason = "it reads as what belongs to the directory"
    )]
    fn far_sockets(&self, hash: &str) -> PathBuf {
        std::env::temp_dir().join(format!("krake-testnet-{hash}"))
    }

    /// Creates the directory of a site's socket.
    ///
    /// # Errors
    /// When it cannot be created.
    pub fn create_socket_directory(&self, site: &str) -> anyhow::Result<()> {
        let socket = self.socket(site);
        let Some(parent) = socket.parent() else {
            return Ok(());
        };
        std::fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(parent)
            .with_context(|| format!("cannot create {}", parent.display()))
    }

    fn state_path(&self) -> PathBuf {
        self.path.join("state.json")
    }

    /// Reads the state; `None` if there has never been a testnet here.
    ///
    /// # Errors
    /// When the file is damaged, has another format, or cannot be read.
    pub fn load(&self) -> anyhow::Result<Option<State>> {
        let path = self.state_path();
        let bytes = match std::fs::read(&path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(error) => {
                return Err(error).with_context(|| format!("cannot read {}", path.display()));
            }
        };
        let state: State = serde_json::from_slice(&bytes).with_context(|| {
            format!(
                "{} is damaged, or from another version; delete {} and start a new testnet",
                path.display(),
                self.path.display()
            )
        })?;
        if state.format != FORMAT {
            bail!(
                "{} has format {}, but this binary needs {FORMAT}; delete {} and start a new testnet",
                path.display(),
                state.format,
                self.path.display()
            );
        }
        Ok(Some(state))
    }

    /// Like [`Directory::load`], for a testnet that must exist.
    ///
    /// # Errors
    /// When there is none.
    pub fn require(&self) -> anyhow::Result<State> {
        self.load()?.with_context(|| {
            format!(
                "there is no testnet in {}: start one with krake-testnet up, or give its directory with --dir",
                self.path.display()
            )
        })
    }

    fn lock(&self) -> anyhow::Result<Flock<File>> {
        let path = self.path.join("lock");
        let file = OpenOptions::new()
            .create(true)
            .truncate(false)
            .write(true)
            .open(&path)
            .with_context(|| format!("cannot open {}", path.display()))?;
        Flock::lock(file, FlockArg::LockExclusive)
            .map_err(|(_, error)| anyhow::anyhow!("cannot lock {}: {error}", path.display()))
    }

    /// Changes the state under a lock.
    ///
    /// # Errors
    /// When there is no testnet, `change` fails, or the state cannot be written.
    pub fn update<T>(
        &self,
        change: impl FnOnce(&mut State) -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let _lock = self.lock()?;
        let mut state = self.require()?;
        let result = change(&mut state)?;
        self.write(&state)?;
        Ok(result)
    }

    /// Reserves the directory for a start. `prepare` receives the old state and returns the new
    /// one.
    ///
    /// # Errors
    /// When a testnet is running here, or `prepare` fails.
    pub fn claim(
        &self,
        prepare: impl FnOnce(Option<State>) -> anyhow::Result<State>,
    ) -> anyhow::Result<State> {
        self.create(None)?;
        let _lock = self.lock()?;
        let before = self.load()?;
        if before.is_none() && !self.is_empty()? {
            bail!(
                "{} is not empty and is not the directory of a testnet: choose another --dir",
                self.path.display()
            );
        }
        if let Some(state) = &before {
            let alive = state.alive().len();
            let held = state.holder.is_some_and(ProcessId::is_alive);
            if alive > 0 || held {
                bail!(
                    "a testnet is running in {} ({} sites, {alive} processes): stop it with krake-testnet down, show it with krake-testnet status, or choose another --dir",
                    self.path.display(),
                    state.sites.len()
                );
            }
        }
        let mut state = prepare(before)?;
        state.holder = ProcessId::of(std::process::id());
        self.write(&state)?;
        Ok(state)
    }

    fn is_empty(&self) -> anyhow::Result<bool> {
        let entries = std::fs::read_dir(&self.path)
            .with_context(|| format!("cannot read {}", self.path.display()))?;
        for entry in entries {
            if entry?.file_name() != "lock" {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn write(&self, state: &State) -> anyhow::Result<()> {
        write_private(&self.state_path(), &serde_json::to_vec_pretty(state)?)
    }

    /// Deletes the directory with all data.
    ///
    /// # Errors
    /// When it cannot be deleted.
    pub fn remove(&self) -> anyhow::Result<()> {
        // Only a testnet that got as far as its network has files of other owners.
        if self
            .load()
            .ok()
            .flatten()
            .is_some_and(|state| state.network.is_some())
        {
            containers::remove_all(&self.path.join("sites"))?;
        }
        let hash = blake3::hash(self.path.as_os_str().as_encoded_bytes()).to_hex();
        for path in [self.far_sockets(&hash[..16]), self.path.clone()] {
            match std::fs::remove_dir_all(&path) {
                Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                    return Err(error).with_context(|| format!("cannot remove {}", path.display()));
                }
                _ => {}
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::profile::profiles;

    fn state() -> State {
        let sites = profiles(3)
            .into_iter()
            .map(|profile| SiteState {
                profile,
                api_port: 1,
                peer_port: 2,
                cluster_port: 3,
                wish: Wish::Stopped,
                node: None,
                cluster: Vec::new(),
                guard: None,
                technology: Technology::Kubernetes,
                gateway: None,
                old_gateways: Vec::new(),
                blocked: BTreeSet::new(),
            })
            .collect();
        State::new(KubeKind::Embedded, 16, BTreeMap::new(), sites)
    }

    #[test]
    fn the_state_is_kept_and_private() {
        use std::os::unix::fs::PermissionsExt;
        let temporary = tempfile::tempdir().unwrap();
        let directory = Directory::new(&temporary.path().join("net")).unwrap();
        assert!(
            directory
                .require()
                .unwrap_err()
                .to_string()
                .contains("krake-testnet up")
        );
        directory
            .claim(|before| {
                assert_eq!(before, None);
                Ok(state())
            })
            .unwrap();
        directory
            .update(|state| {
                state.holder = None;
                state
                    .site_mut("paris")?
                    .blocked
                    .insert("dresden".to_owned());
                Ok(())
            })
            .unwrap();
        let kept = directory.require().unwrap();
        assert!(kept.site("paris").unwrap().blocked.contains("dresden"));
        let mode = |path: PathBuf| path.metadata().unwrap().permissions().mode() & 0o777;
        assert_eq!(mode(directory.state_path()), 0o600);
        assert_eq!(mode(directory.path().to_owned()), 0o700);
        directory.remove().unwrap();
        assert!(!directory.path().exists());
    }

    #[test]
    fn a_directory_in_use_is_refused() {
        let temporary = tempfile::tempdir().unwrap();
        let directory = Directory::new(temporary.path()).unwrap();
        directory.claim(|_| Ok(state())).unwrap();
        // The test's own process holds the directory.
        let error = directory.claim(|_| Ok(state())).unwrap_err().to_string();
        assert!(error.contains("is running in"), "{error}");
        directory
            .update(|state| {
                state.holder = None;
                let own = ProcessId::of(std::process::id());
                state.site_mut("paris")?.node = own;
                Ok(())
            })
            .unwrap();
        let error = directory.claim(|_| Ok(state())).unwrap_err().to_string();
        assert!(error.contains("1 processes"), "{error}");
        // A process with the same pid and another start time is a different one.
        directory
            .update(|state| {
                let node = &mut state.site_mut("paris")?.node;
                *node = node.map(|node| ProcessId {
                    start_ticks: node.start_ticks + 1,
                    ..node
                });
                Ok(())
            })
            .unwrap();
        directory.claim(|before| Ok(before.unwrap())).unwrap();
    }

    #[test]
    fn a_directory_with_other_things_is_left_alone() {
        let temporary = tempfile::tempdir().unwrap();
        std::fs::write(temporary.path().join("thesis.tex"), "").unwrap();
        let directory = Directory::new(temporary.path()).unwrap();
        let error = directory.claim(|_| Ok(state())).unwrap_err().to_string();
        assert!(error.contains("is not empty"), "{error}");
    }

    #[test]
    fn a_damaged_state_says_what_to_do() {
        let temporary = tempfile::tempdir().unwrap();
        let directory = Directory::new(temporary.path()).unwrap();
        std::fs::write(directory.state_path(), "{").unwrap();
        let error = directory.require().unwrap_err().to_string();
        assert!(error.contains("start a new testnet"), "{error}");
    }

    #[test]
    fn unknown_names_get_a_suggestion_and_the_list() {
        let text = state().site("Pariss").unwrap_err().to_string();
        assert!(text.contains("did you mean `paris`?"), "{text}");
        assert!(text.contains("dresden, stockholm, paris"), "{text}");
        let text = state().site("x").unwrap_err().to_string();
        assert!(!text.contains("did you mean"), "{text}");
    }

    #[test]
    fn a_deep_directory_has_its_sockets_elsewhere() {
        let near = Directory::new(Path::new("/tmp/net")).unwrap();
        assert_eq!(
            near.socket("paris"),
            Path::new("/tmp/net/sites/paris/data/api.sock")
        );
        let deep = Directory::new(&Path::new("/tmp").join("d".repeat(90))).unwrap();
        let socket = deep.socket("paris");
        assert!(
            socket.as_os_str().len() <= SOCKET_PATH_MAX,
            "{}",
            socket.display()
        );
        assert_ne!(socket, deep.socket("dresden"));
    }
}

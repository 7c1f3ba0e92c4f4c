//! The files and processes of one site: configuration, cluster, node and gateway.

mod gateway;

use std::net::Ipv4Addr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, bail};
use serde_json::json;
use toml::{Table, Value};

pub use self::gateway::{GatewayAddresses, zone};
use crate::certificates::{self, ZoneCertificate};
use crate::client::NodeClient;
use crate::containers::relay::{self, Protocol};
use crate::containers::{Cluster, Host, Tools};
use crate::kube::{Assets, Capacity, RealCluster};
use crate::process::{self, ProcessId, look_among, write_private};
use crate::programs::Programs;
use crate::progress::Progress;
use crate::state::{Component, Directory, KubeKind, SiteState, State, Technology};
use crate::{openshift, openstack, ports, vsphere};

/// Time limit for a node or an embedded cluster to become ready, also on a busy machine.
const READY_WITHIN: Duration = Duration::from_secs(90);
/// Additional time for each site that starts at the same time.
pub const READY_PER_SITE: Duration = Duration::from_secs(5);
/// Time limit for a port to become free. A relay keeps it for a moment after its server has ended.
const FREE_WITHIN: Duration = Duration::from_secs(2);
/// How often a new site tries to join while others join first.
const JOIN_TRIES: usize = 8;

/// Starts and stops the processes of sites.
#[derive(Debug, Clone)]
pub struct Starter {
    /// The directory of the testnet.
    pub directory: Directory,
    /// The programs to start.
    pub programs: Programs,
    /// The programs of real Kubernetes, if it is used.
    pub assets: Option<Assets>,
    /// The programs of Kubernetes with containers, if it is used.
    pub tools: Option<Tools>,
    /// The kind of Kubernetes.
    pub kube: KubeKind,
    /// Number of sites that share the machine.
    pub site_count: u32,
}

/// Shorter intervals than the defaults, which are meant for data centers: in a testnet, an
/// application should move within half a minute.
const WAITS: [(&str, &str); 4] = [
    ("defaults.reschedule_interval", "5s"),
    ("defaults.hold_for", "10s"),
    ("defaults.ready_timeout", "60s"),
    ("limits.report_interval", "2s"),
];
/// The metrics in watts with which each site steers its power.
pub(crate) const POWER: [&str; 2] = ["power_limit", "power_wanted"];
/// The settings of each node, unless its user gives others.
const SETTINGS: [(&str, &str); 3] = [
    ("limits.reserve_after", "10s"),
    ("power.limit", POWER[0]),
    ("power.wanted", POWER[1]),
];

fn insert(table: &mut Table, key: &str, value: Value) -> anyhow::Result<()> {
    // The name of a device has dots of its own.
    let is_device = |(first, _): &(&str, &str)| {
        key.contains('/') && !matches!(*first, "capacity" | "watts" | "site" | "labels")
    };
    match key.split_once('.').filter(|parts| !is_device(parts)) {
        None => {
            table.insert(key.trim_matches('"').to_owned(), value);
            Ok(())
        }
        Some((first, rest)) => {
            let inner = table
                .entry(first.to_owned())
                .or_insert_with(|| Value::Table(Table::new()));
            // A site has one backend, so `backends.KEY` names a key of that.
            let inner = match inner {
                Value::Array(tables) => tables.first_mut(),
                other => Some(other),
            };
            let inner = inner
                .and_then(Value::as_table_mut)
                .with_context(|| format!("`{first}` is not a section"))?;
            insert(inner, rest, value)
        }
    }
}

/// Parses a value as TOML. Text that is not valid TOML is taken literally.
fn read_value(text: &str) -> Value {
    format!("x = {text}")
        .parse::<Table>()
        .ok()
        .and_then(|mut table| table.remove("x"))
        .unwrap_or_else(|| Value::String(text.to_owned()))
}

/// The configuration of a site's node.
///
/// # Errors
/// When a setting names a key inside a value that is not a section.
pub fn node_config(
    directory: &Directory,
    site: &SiteState,
    state: &State,
) -> anyhow::Result<String> {
    let profile = &site.profile;
    let name = &profile.name;
    let mut table = Table::new();
    let mut set = |key: &str, value: Value| insert(&mut table, key, value);
    let text = |path: std::path::PathBuf| Value::String(path.display().to_string());
    // A site with containers has an address of its own, at which the others reach it.
    let host = state.host(name).map(Host::address);
    let api = [Ipv4Addr::LOCALHOST].into_iter().chain(host);
    let api: Vec<String> = api.map(|ip| format!("{ip}:{}", site.api_port)).collect();
    let peers = format!("{}:{}", host.unwrap_or(Ipv4Addr::LOCALHOST), site.peer_port);
    set("site.name", name.clone().into())?;
    set("site.operator", profile.operator.clone().into())?;
    set("site.labels", Value::try_from(&profile.labels)?)?;
    set("site.location.place", profile.place.clone().into())?;
    set("site.location.country", profile.country.clone().into())?;
    set("site.location.grid_zone", profile.grid_zone.clone().into())?;
    set("site.location.latitude", profile.latitude.into())?;
    set("site.location.longitude", profile.longitude.into())?;
    set("node.data_dir", text(directory.data(name)))?;
    if host.is_some() {
        // Users are outside the sites' network, and reach the relay.
        set("api.advertise", api[..1].to_vec().into())?;
    }
    set("api.listen", api.into())?;
    set("api.socket", text(directory.socket(name)))?;
    set("peers.listen", vec![peers].into())?;
    let mut backend = match site.technology {
        Technology::Vsphere => vsphere::backend(&directory.cluster(name), site.cluster_port),
        Technology::OpenStack => openstack::backend(&directory.cluster(name)),
        Technology::Kubernetes | Technology::OpenShift => {
            Table::from_iter([("kubeconfig".to_owned(), text(directory.kubeconfig(name)))])
        }
    };
    // A user who sets a template wants the names that it gives.
    let has_template = state.settings.contains_key("backends.namespace_template");
    if state.real_names && site.technology.is_kubernetes() && !has_template {
        backend.insert("real_names".to_owned(), true.into());
    }
    backend.insert("name".to_owned(), "default".into());
    set("backends", Value::Array(vec![Value::Table(backend)]))?;
    let mut fixed = profile.metrics.clone();
    if let Some(played) = state.day.as_ref().and_then(|day| day.metrics.get(name)) {
        fixed.retain(|metric, _| !played.contains(metric));
        let query = |metric: &String| {
            let keys = [("query", metric.as_str()), ("time", crate::day::TIMES)];
            let keys = keys.map(|(key, list)| (key.to_owned(), format!("$['{list}']").into()));
            (metric.clone(), Value::Table(Table::from_iter(keys)))
        };
        let source = Table::from_iter([
            ("name".to_owned(), Value::from("day")),
            ("type".to_owned(), Value::from("file")),
            ("path".to_owned(), text(directory.meters(name))),
            ("interval".to_owned(), Value::from("1s")),
            (
                "metrics".to_owned(),
                Value::Table(played.iter().map(query).collect()),
            ),
        ]);
        set("metric_sources", Value::Array(vec![Value::Table(source)]))?;
    }
    set("metrics", Value::try_from(fixed)?)?;
    set("federation.name", "testnet".into())?;
    set("federation.shards", i64::from(state.shards).into())?;
    set("federation.limit_operators", false.into())?;
    set("testnet.fault_injection", true.into())?;
    if let Some(hour) = state.day.as_ref().and_then(|day| day.hour) {
        set("testnet.hour", format!("{}ms", hour.as_millis()).into())?;
        set("testnet.day_file", text(directory.day_period()))?;
    }
    for (key, value) in WAITS {
        set(key, value.into())?;
    }
    for (key, value) in &state.settings {
        if !key.starts_with(gateway::SECTION) {
            set(key, read_value(value))?;
        }
    }
    Ok(toml::to_string(&table)?)
}

impl Starter {
    /// Gets the programs that this kind of Kubernetes needs.
    ///
    /// # Errors
    /// When they are missing and cannot be got.
    pub async fn get_kubernetes(&mut self, progress: &Progress) -> anyhow::Result<()> {
        match self.kube {
            KubeKind::Embedded => {}
            KubeKind::Real => self.assets = Some(crate::kube::assets(progress).await?),
            KubeKind::Containers => {
                let progress = progress.clone();
                let enforces = self.directory.require()?.network_policies;
                let tools = tokio::task::spawn_blocking(move || match enforces {
                    true => Tools::get(&progress)?.with_firewall(&progress),
                    false => Tools::get(&progress),
                });
                self.tools = Some(tools.await??);
            }
        }
        Ok(())
    }

    /// A command for `krake-node` with this configuration, in the site's network.
    fn node_command(&self, site: &str, config: &Path) -> anyhow::Result<Command> {
        let mut command = match self.directory.require()?.host(site) {
            Some(host) => host.command(&self.programs.node)?,
            None => Command::new(&self.programs.node),
        };
        command.arg("--config").arg(config);
        Ok(command)
    }

    /// Makes the port of a server reachable from the machine, if its site has a network of its own.
    fn start_relay(
        &self,
        site: &str,
        server: (ProcessId, u16),
        protocol: Protocol,
    ) -> anyhow::Result<()> {
        if self.kube != KubeKind::Containers {
            return Ok(());
        }
        let log = self.directory.site(site).join("relay.log");
        self.directory.update(|state| {
            let (host, network) = state
                .host(site)
                .zip(state.network.as_mut())
                .context("the site has no network")?;
            network.relays.retain(|relay| relay.is_alive());
            network.relays.push(relay::start(
                host,
                &self.programs.testnet,
                server,
                protocol,
                &log,
            )?);
            Ok(())
        })
    }

    /// Creates a client for a site's node, with operator rights.
    ///
    /// # Errors
    /// When the client cannot be created.
    pub fn client(&self, site: &str) -> anyhow::Result<NodeClient> {
        NodeClient::new(site, &self.directory.socket(site))
    }

    /// The certificate that the testnet gives to its public gateways, if there is one.
    pub fn zone_certificate(&self, state: &State) -> Option<ZoneCertificate> {
        ZoneCertificate::of(&self.directory, state)
    }

    /// Writes the configuration files of a site's processes.
    ///
    /// # Errors
    /// When they cannot be written.
    pub fn write_files(&self, site: &SiteState, state: &State) -> anyhow::Result<()> {
        let name = &site.profile.name;
        self.directory.create(Some(name))?;
        self.directory.create_socket_directory(name)?;
        let mut state = state.clone();
        for (key, value) in SETTINGS {
            (state.settings.entry(key.to_owned())).or_insert_with(|| value.to_owned());
        }
        if site.gateway.is_some_and(|gateway| !gateway.dials_out)
            && let Some(files) = self.zone_certificate(&state)
        {
            let files = Value::from(vec![files.pair.display().to_string()]);
            (state.settings).insert(certificates::KEY.to_owned(), files.to_string());
        }
        let state = &state;
        let config = node_config(&self.directory, site, state)?;
        if let Some(own) = &site.gateway {
            let config = gateway::config(&config, site, own, state)?;
            write_private(&self.directory.gateway_config(name), config.as_bytes())?;
        }
        write_private(&self.directory.node_config(name), config.as_bytes())
    }

    /// Writes a kubeconfig for the API of the site's node, with the admin token from `founder`.
    ///
    /// # Errors
    /// When there is no token yet, or the file cannot be written.
    pub fn write_api_kubeconfig(&self, site: &SiteState, founder: &str) -> anyhow::Result<()> {
        let name = &site.profile.name;
        let token_file = self.directory.token(founder);
        let token = std::fs::read_to_string(&token_file)
            .with_context(|| format!("cannot read {}", token_file.display()))?;
        let kubeconfig = json!({
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": name, "cluster": {
                "server": format!("https://127.0.0.1:{}", site.api_port),
                "certificate-authority": self.directory.data(name).join("ca.crt"),
            }}],
            "users": [{"name": "admin", "user": {"token": token.trim()}}],
            "contexts": [{"name": name, "context": {"cluster": name, "user": "admin"}}],
            "current-context": name,
        });
        let text = serde_saphyr::to_string(&kubeconfig)?;
        write_private(&self.directory.api_kubeconfig(name), text.as_bytes())
    }

    /// Whether the site's node already belongs to the federation.
    pub fn is_member(&self, site: &str) -> bool {
        self.directory.data(site).join("membership").exists()
    }

    /// Starts the site's cluster, records its processes, and waits until it is ready.
    ///
    /// # Errors
    /// When it does not start. The message includes the end of its log.
    pub async fn start_cluster(&self, site: &SiteState, progress: &Progress) -> anyhow::Result<()> {
        let name = &site.profile.name;
        let directory = &self.directory.cluster(name);
        match site.technology {
            Technology::Kubernetes => self.start_kubernetes(site).await?,
            Technology::OpenShift => {
                self.start_kubernetes(site).await?;
                openshift::install(&self.directory.kubeconfig(name), progress).await?;
            }
            Technology::Vsphere => {
                require_free(site.cluster_port, name, "vSphere").await?;
                let processes = vsphere::start(directory, site.cluster_port, progress).await?;
                self.note_cluster(name, &processes)?;
                self.start_pod_proxy(site).await?;
            }
            Technology::OpenStack => {
                self.note_cluster(name, &openstack::start(directory, progress).await?)?;
                self.start_pod_proxy(site).await?;
            }
        }
        self.start_guard(site)
    }

    /// Starts the guard of the site's cluster, which stops exclusive applications when the site's
    /// node is silent. A cluster with containers runs its guard as a pod.
    ///
    /// # Errors
    /// When it does not start.
    pub fn start_guard(&self, site: &SiteState) -> anyhow::Result<()> {
        if self.kube == KubeKind::Containers || !site.technology.is_kubernetes() {
            return Ok(());
        }
        let name = &site.profile.name;
        let kubeconfig = self.directory.kubeconfig(name).display().to_string();
        let arguments = ["guard", "--kubeconfig", &kubeconfig].map(ToOwned::to_owned);
        let log = self.directory.cluster(name).join("logs/guard.log");
        let process = process::spawn_detached(&self.programs.node, &arguments, &[], &log)?;
        self.directory.update(|state| {
            state.site_mut(name)?.guard = Some(process);
            Ok(())
        })
    }

    async fn start_kubernetes(&self, site: &SiteState) -> anyhow::Result<()> {
        let name = &site.profile.name;
        match self.kube {
            KubeKind::Real => {
                let assets = self.assets.as_ref().context("real Kubernetes is missing")?;
                let dir = self.directory.cluster(name);
                let capacity = &site.profile.capacity;
                let note = |processes: &_| self.note_cluster(name, processes);
                let cluster = RealCluster::start_with(assets, &dir, name, capacity, note).await?;
                cluster.detach();
                self.start_component(site, "load-balancer", &[])?;
                self.start_pod_proxy(site).await
            }
            KubeKind::Embedded => self.start_embedded(site).await,
            KubeKind::Containers => self.start_containers(site).await,
        }
    }

    /// Starts a command of this program beside a backend, as one of the backend's processes.
    fn start_component(
        &self,
        site: &SiteState,
        command: &str,
        more: &[String],
    ) -> anyhow::Result<()> {
        let (has_cluster, site) = (site.technology.is_kubernetes(), &site.profile.name);
        let kubeconfig = format!("--kubeconfig={}", self.directory.kubeconfig(site).display());
        let mut arguments = [&[command.to_owned()], more].concat();
        arguments.extend(has_cluster.then_some(kubeconfig));
        let logs = self.directory.cluster(site).join("logs");
        std::fs::create_dir_all(&logs)?;
        let log = logs.join(format!("{command}.log"));
        let process = process::spawn_detached(&self.programs.testnet, &arguments, &[], &log)
            .with_context(|| format!("cannot start the {command} of {site}"))?;
        self.directory.update(|state| {
            state.site_mut(site)?.cluster.push(Component {
                name: command.to_owned(),
                process,
            });
            Ok(())
        })
    }

    async fn start_containers(&self, site: &SiteState) -> anyhow::Result<()> {
        let (name, port) = (&site.profile.name, site.cluster_port);
        require_free(port, name, "cluster").await?;
        let (tools, host) = (self.tools.as_ref(), self.directory.require()?.host(name));
        let (tools, host) = tools.zip(host).context("the site has no network")?;
        let cluster = Cluster {
            name: name.clone(),
            host,
            port,
            directory: self.directory.cluster(name),
            has_guard: true,
        };
        let first = cluster.start(tools, &self.programs.node)?;
        self.note_cluster(name, &[("cluster".to_owned(), first)])?;
        self.start_relay(name, (first, port), Protocol::Tcp)?;
        cluster.ready(first).await
    }

    /// Records the processes of a site's cluster.
    ///
    /// # Errors
    /// When the state cannot be changed.
    pub fn note_cluster(
        &self,
        site: &str,
        processes: &[(String, ProcessId)],
    ) -> anyhow::Result<()> {
        let components = processes.iter().map(|(name, process)| Component {
            name: name.clone(),
            process: *process,
        });
        let components: Vec<Component> = components.collect();
        self.directory.update(|state| {
            state.site_mut(site)?.cluster = components;
            Ok(())
        })
    }

    async fn start_embedded(&self, site: &SiteState) -> anyhow::Result<()> {
        let name = &site.profile.name;
        let port = site.cluster_port;
        require_free(port, name, "cluster").await?;
        let dir = self.directory.cluster(name);
        std::fs::create_dir_all(dir.join("logs"))?;
        let log = dir.join("logs/embedded.log");
        let Capacity {
            cpu,
            memory,
            pods,
            gpus,
        } = &site.profile.capacity;
        let mut arguments = vec![
            "embedded-cluster".to_owned(),
            format!("--dir={}", dir.display()),
            format!("--listen=127.0.0.1:{port}"),
            format!("--cpu={cpu}"),
            format!("--memory={memory}"),
            format!("--pods={pods}"),
            format!("--gpus={gpus}"),
        ];
        if let Some(port) = site.gateway.map(|gateway| gateway.pod_proxy_port) {
            require_free(port, name, "pods").await?;
            arguments.push(format!("--pod-proxy={}", gateway::loopback(port)));
        }
        let process = process::spawn_detached(&self.programs.testnet, &arguments, &[], &log)?;
        self.note_cluster(name, &[("embedded".to_owned(), process)])?;
        let kubeconfig = self.directory.kubeconfig(name);
        let http = reqwest::Client::builder()
            .tls_certs_only([])
            .no_proxy()
            .build()?;
        let url = format!("http://127.0.0.1:{port}/readyz");
        let what = format!("the embedded Kubernetes of {name}");
        self.wait_ready(process, &what, &log, async || {
            kubeconfig.exists()
                && http
                    .get(&url)
                    .send()
                    .await
                    .is_ok_and(|answer| answer.status().is_success())
        })
        .await
    }

    fn patience(&self) -> Duration {
        READY_WITHIN + READY_PER_SITE * self.site_count
    }

    /// Runs `krake-node` for a command that ends, `init` or `join`. Returns its output.
    async fn run_node(&self, site: &str, arguments: &[&str]) -> anyhow::Result<String> {
        let command = self.node_command(site, &self.directory.node_config(site))?;
        let mut command = tokio::process::Command::from(command);
        command
            .args(arguments)
            .stdin(Stdio::null())
            .process_group(0)
            .kill_on_drop(true);
        for (name, _) in std::env::vars_os() {
            if name.as_bytes().starts_with(b"KRAKE_") {
                command.env_remove(name);
            }
        }
        let output = command
            .output()
            .await
            .with_context(|| format!("cannot start {}", self.programs.node.display()))?;
        if output.status.success() {
            return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
        }
        let text = String::from_utf8_lossy(&output.stderr);
        bail!("{}", text.trim().trim_start_matches("error: "))
    }

    /// Creates the federation with `krake-node init`.
    ///
    /// # Errors
    /// When the command fails.
    pub async fn init(&self, site: &str) -> anyhow::Result<()> {
        const FLAG: &str = "--recovery-file";
        let failed = || format!("{site} cannot create the federation");
        let key = format!("{FLAG}={}", self.directory.recovery_key_file().display());
        // The test of upgrades founds with the last release, which has no recovery key.
        let help = self.run_node(site, &["init", "--help"]).await;
        let arguments: &[&str] = match help.with_context(failed)?.contains(FLAG) {
            true => &["init", &key],
            false => &["init"],
        };
        self.run_node(site, arguments).await.with_context(failed)?;
        Ok(())
    }

    /// Joins the federation with an invitation from `founder`.
    ///
    /// # Errors
    /// When the founder does not create an invitation, or `krake-node join` fails.
    pub async fn join(&self, founder: &NodeClient, site: &str) -> anyhow::Result<()> {
        let token = founder.invite(site).await?;
        // All users of the machine can read a command line, so the token is passed in a file.
        let file = self.directory.site(site).join("invitation");
        write_private(&file, token.as_bytes())?;
        let argument = format!("@{}", file.display());
        let mut tried = 0;
        let result = loop {
            tried += 1;
            match self.run_node(site, &["join", &argument]).await {
                Err(error) if tried < JOIN_TRIES && error.to_string().contains("krake::busy") => {}
                result => break result.map(drop),
            }
        };
        // The invitation is only valid once.
        let _ = std::fs::remove_file(&file);
        result.with_context(|| format!("{site} cannot join the federation"))
    }

    /// Starts the site's node, records its process, and waits until it answers. Existing partitions
    /// take effect again immediately.
    ///
    /// # Errors
    /// When it does not start. The message includes the end of its log.
    pub async fn start_node(&self, site: &SiteState) -> anyhow::Result<ProcessId> {
        let name = &site.profile.name;
        require_free(site.api_port, name, "API").await?;
        require_free(site.peer_port, name, "peers").await?;
        let log = self.directory.node_log(name);
        let mut command = self.node_command(name, &self.directory.node_config(name))?;
        command.arg("run");
        let process = process::detach(command, Stdio::null(), &log)?;
        self.directory.update(|state| {
            state.site_mut(name)?.node = Some(process);
            Ok(())
        })?;
        self.start_relay(name, (process, site.api_port), Protocol::Tcp)?;
        let client = self.client(name)?;
        let what = format!("the node of {name}");
        self.wait_ready(process, &what, &log, async || {
            client.get("/livez").await.is_ok()
        })
        .await?;
        if !site.blocked.is_empty() {
            client.block(site.blocked.iter()).await?;
        }
        Ok(process)
    }

    /// Waits until the node is ready to serve.
    ///
    /// # Errors
    /// When it ends or is not ready in time.
    pub async fn node_ready(&self, site: &str, process: ProcessId) -> anyhow::Result<()> {
        let log = self.directory.node_log(site);
        let client = self.client(site)?;
        let what = format!("the node of {site}");
        self.wait_ready(process, &what, &log, async || client.is_ready().await)
            .await
    }

    async fn wait_ready(
        &self,
        process: ProcessId,
        what: &str,
        log: &Path,
        ready: impl AsyncFn() -> bool,
    ) -> anyhow::Result<()> {
        let patience = self.patience();
        let end = tokio::time::Instant::now() + patience;
        loop {
            if ready().await {
                return Ok(());
            }
            let shown = || {
                format!(
                    "the end of its log {}:\n{}",
                    log.display(),
                    process::tail(log, 8)
                )
            };
            if !process.is_alive() {
                bail!("{what} ended; {}", shown());
            }
            if tokio::time::Instant::now() >= end {
                bail!(
                    "{what} is not ready after {} s; {}",
                    patience.as_secs(),
                    shown()
                );
            }
            tokio::time::sleep(look_among(self.site_count)).await;
        }
    }
}

async fn require_free(port: u16, site: &str, what: &str) -> anyhow::Result<()> {
    let end = tokio::time::Instant::now() + FREE_WITHIN;
    while tokio::time::Instant::now() < end {
        if ports::is_free(port) {
            return Ok(());
        }
        tokio::time::sleep(process::LOOK).await;
    }
    bail!(
        "port {port} of {site} ({what}) is in use by another process: stop it (find it with ss -lntup 'sport = :{port}'), or delete the testnet with krake-testnet down --purge"
    )
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;
    use crate::state::{Gateway, Wish};

    fn state() -> State {
        let sites: Vec<SiteState> = crate::profile::profiles(3)
            .into_iter()
            .map(|profile| SiteState {
                profile,
                api_port: 20_001,
                peer_port: 20_002,
                cluster_port: 20_003,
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
        let settings = BTreeMap::from([
            ("defaults.detect_after".to_owned(), "5s".to_owned()),
            ("capacity.pods".to_owned(), "7".to_owned()),
            ("gateway.zone".to_owned(), "example.org".to_owned()),
        ]);
        State::new(KubeKind::Embedded, 4, settings, sites)
    }

    #[test]
    fn a_gateway_gets_the_nodes_configuration_and_its_own_table() {
        let (directory, state) = (Directory::new(Path::new("/net")).unwrap(), state());
        let node = node_config(&directory, &state.sites[1], &state).unwrap();
        let own_table = |dials_out| {
            let own = Gateway {
                link_port: 0x5001,
                http_port: 20_005,
                tls_port: 20_006,
                dns_port: 20_007,
                pod_proxy_port: 20_008,
                dials_out,
                process: None,
            };
            let text = gateway::config(&node, &state.sites[1], &own, &state).unwrap();
            let mut table: Table = text.parse().unwrap();
            let own = table.remove("gateway").unwrap();
            assert_eq!(table, node.parse().unwrap());
            own
        };
        let public = own_table(false);
        assert_eq!(public["http"][0].as_str(), Some("127.0.0.1:20005"));
        assert_eq!(public["tcp"].as_str(), Some("127.77.80.1:19000-19099"));
        assert_eq!(public["zone"].as_str(), Some("example.org"));
        let hidden = own_table(true);
        assert_eq!(hidden["listen"], Value::Array(Vec::new()));
        assert_eq!(hidden.get("tcp"), None);
        assert_eq!(hidden["pods"].as_str(), Some("127.77.80.1:11000-18999"));
    }

    #[test]
    fn a_node_accepts_its_configuration() {
        let (directory, state) = (Directory::new(Path::new("/net")).unwrap(), state());
        let text = node_config(&directory, &state.sites[1], &state).unwrap();
        let table: Table = text.parse().unwrap();
        assert_eq!(table["site"]["name"].as_str(), Some("stockholm"));
        assert_eq!(table["api"]["listen"][0].as_str(), Some("127.0.0.1:20001"));
        assert_eq!(table["defaults"]["detect_after"].as_str(), Some("5s"));
        assert_eq!(table["capacity"]["pods"].as_integer(), Some(7));
        assert_eq!(table["federation"]["shards"].as_integer(), Some(4));
        assert_eq!(table["metrics"]["carbon"].as_float(), Some(21.0));
    }
}

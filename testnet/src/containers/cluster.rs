//! A cluster of one machine with kubelet, containerd, kube-proxy, DNS and volumes.

use std::fs::File;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, bail};

use super::{Host, IMAGE, Tools, files, ids};
use crate::packages::output_of;
use crate::process::{self, LOOK, ProcessId};

/// Time limit for a cluster to become ready, also beside others that start.
const READY_WITHIN: Duration = Duration::from_secs(300);
/// The image that `examples/guard.yaml` names.
const NODE_IMAGE: &str = concat!("localhost/krake-node:", env!("CARGO_PKG_VERSION"));
/// The `PATH` in a cluster's mounts, which `mounts.sh` creates.
const PATH: &str = "/run/bin:/run/firewall:/run/kubernetes/usr/bin:/run/runtime/usr/bin:/run/runtime/usr/sbin:\
                    /run/runtime/bin:/run/runtime/sbin:/usr/local/bin:/usr/bin:/usr/sbin:/bin:/sbin";

/// Where a cluster runs, and what it is called.
#[derive(Debug, Clone)]
pub struct Cluster {
    /// The name of its machine.
    pub name: String,
    /// Its host.
    pub host: Host,
    /// The port of its API server.
    pub port: u16,
    /// The directory for its data, its `logs` and its `kubeconfig`, which works on the host.
    pub directory: PathBuf,
    /// Whether it starts with the guard installed.
    pub has_guard: bool,
}

impl Cluster {
    /// Starts the cluster, with its data if it ran before. `node` is the program `krake-node`,
    /// for the guard's image. Returns the first process; killing it ends all others.
    ///
    /// # Errors
    /// When its files cannot be written, or its namespaces cannot be created.
    pub fn start(&self, tools: &Tools, node: &Path) -> anyhow::Result<ProcessId> {
        files::write(self)?;
        ids::hand_over(&self.directory)?;
        ids::hand_over(&self.directory.join("logs"))?;
        if self.ready_file().exists() {
            std::fs::remove_file(self.ready_file())?;
        }
        let mut command = self.host.command("unshare")?;
        command
            .args(["--mount", "bash", "-c", include_str!("mounts.sh"), "mounts"])
            .args([&self.directory, &tools.kubernetes.0, &tools.runtime.0])
            .arg(&tools.plugins)
            .arg(node.parent().context("krake-node is in no directory")?)
            .args(&tools.firewall)
            .env_clear()
            .envs([("PATH", PATH), ("SITE", &self.name), ("IMAGE", IMAGE)])
            .env("NODE_IMAGE", NODE_IMAGE)
            .env("HOLDER", self.host.holder.pid.to_string())
            .env("ADDRESS", self.host.address().to_string())
            .env("HAS_GUARD", self.has_guard.to_string())
            .env("PORT", self.port.to_string())
            .env("PODS", files::pod_addresses(self.host))
            .stdin(Stdio::null())
            .process_group(0);
        let failed = || format!("cannot start the cluster of {}", self.name);
        let pid = output_of(&mut command).with_context(failed)?;
        ProcessId::of(pid.trim().parse().with_context(failed)?).ok_or_else(|| self.ended())
    }

    fn ready_file(&self) -> PathBuf {
        self.directory.join("ready")
    }

    fn end_of_log(&self) -> String {
        let log = self.directory.join("logs/cluster.log");
        let tail = process::tail(&log, 12);
        format!("the end of its log {}:\n{tail}", log.display())
    }

    fn ended(&self) -> anyhow::Error {
        anyhow::anyhow!("the cluster of {} ended; {}", self.name, self.end_of_log())
    }

    /// Waits until the cluster with this first process runs pods.
    ///
    /// # Errors
    /// When it ends, or is not ready in time.
    pub async fn ready(&self, first: ProcessId) -> anyhow::Result<()> {
        let end = tokio::time::Instant::now() + READY_WITHIN;
        while !self.ready_file().exists() {
            if !first.is_alive() {
                return Err(self.ended());
            }
            if tokio::time::Instant::now() >= end {
                let (name, limit) = (&self.name, READY_WITHIN.as_secs());
                bail!(
                    "the cluster of {name} is not ready after {limit} s; {}",
                    self.end_of_log()
                );
            }
            tokio::time::sleep(LOOK * 5).await;
        }
        Ok(())
    }
}

/// Imports the images of a Docker or OCI archive into the cluster with this first process, and
/// returns their names.
///
/// # Errors
/// When the file is not such an archive, or has no image with a name.
pub fn import_image(first: ProcessId, archive: &Path) -> anyhow::Result<Vec<String>> {
    let mut ctr = Command::new("nsenter");
    ctr.args(["--user", "--mount", "--target", &first.pid.to_string()])
        .args(["ctr", "--namespace=k8s.io", "images", "import", "-"])
        .env_clear()
        .env("PATH", PATH)
        .stdin(File::open(archive)?);
    let advice = "the file must be an uncompressed archive with a tagged image, as `docker save NAME:TAG` writes it";
    let said = output_of(&mut ctr).context(advice)?;
    let lines = said
        .lines()
        .filter_map(|line| line.strip_prefix("unpacking "));
    let names = lines.filter_map(|line| line.split(' ').next());
    let names: Vec<String> = names.map(str::to_owned).collect();
    if names.is_empty() {
        bail!(advice);
    }
    Ok(names)
}

//! Kubernetes with real containers, for `--kube containers` and for tests.
//!
//! One user namespace owns a [`Network`]: a bridge, and a network namespace for each [`Host`].
//! Nothing leads from there to the machine's network. A cluster runs on a host, in mount and
//! process namespaces of its own, so it ends with its first process. The node runs on the same
//! host, with the files and processes of the machine. A [`relay`] makes a port of a host a port of
//! the machine.

mod cluster;
mod files;
mod ids;
mod network;
pub mod relay;

use std::path::PathBuf;

use anyhow::Context as _;

pub use cluster::{Cluster, import_image};
pub use ids::remove_all;
pub use network::{Host, Network, address};

use crate::packages::{self, Prefix};
use crate::progress::Progress;

/// The most sites with containers. Each takes about 500 MiB and a tenth of a core.
pub const SITES_MAX: usize = 20;
/// The image that every cluster has.
pub const IMAGE: &str = "localhost/busybox:1";
/// Manifests of a web server that runs from [`IMAGE`].
pub const WEB_SERVER: &str = include_str!("../../examples/busybox-web.yaml");

const FIREWALL: [(&str, &str); 3] = [
    ("go.mod", include_str!("../firewall/go.mod")),
    ("go.sum", include_str!("../firewall/go.sum")),
    ("main.go", include_str!("../firewall/main.go")),
];
const PACKAGES: [&str; 7] = [
    "busybox-static",
    "containerd",
    "containernetworking-plugins",
    "iproute2",
    "ipset",
    "iptables",
    "runc",
];
const NEEDED: [&str; 6] = [
    "busybox",
    "containerd",
    "ctr",
    "ip",
    "runc",
    "xtables-nft-multi",
];
/// Where distributions put the CNI plugins.
const PLUGINS: [&str; 3] = ["usr/lib/cni", "usr/libexec/cni", "opt/cni/bin"];

/// The programs of a cluster with containers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tools {
    /// Kubernetes, etcd and `CoreDNS`.
    pub kubernetes: Prefix,
    /// The container runtime, and the tools for its network.
    runtime: Prefix,
    /// The directory with the CNI plugins.
    plugins: PathBuf,
    /// The directory with the firewall, if the clusters enforce `NetworkPolicies`.
    firewall: Option<PathBuf>,
}

impl Tools {
    /// Checks that this user can run containers, and gets the programs if they are missing.
    ///
    /// # Errors
    /// When something is missing. The message says how to get it.
    pub fn get(progress: &Progress) -> anyhow::Result<Self> {
        ids::Mapping::of_this_user()?;
        let kubernetes = crate::kube::packaged(progress)?;
        let runtime = packages::debian("containerd", &PACKAGES, progress)?;
        let advice = || format!("containers need these packages: {}", PACKAGES.join(", "));
        for name in NEEDED {
            runtime.program(name).with_context(advice)?;
        }
        let roots = [runtime.0.clone(), PathBuf::from("/")];
        let plugins = roots
            .iter()
            .flat_map(|root| PLUGINS.map(|plugins| root.join(plugins)))
            .find(|plugins| plugins.join("bridge").exists())
            .context("the CNI plugins are missing")
            .with_context(advice)?;
        Ok(Self {
            kubernetes,
            runtime,
            plugins,
            firewall: None,
        })
    }

    /// Adds kube-router's firewall. The first call on a machine builds it.
    ///
    /// # Errors
    /// When it cannot be built, or `ipset` is missing.
    pub fn with_firewall(mut self, progress: &Progress) -> anyhow::Result<Self> {
        self.runtime.program("ipset")?;
        self.firewall = Some(packages::go(
            "kube-router",
            &FIREWALL,
            &[("kube-router", ".")],
            progress,
        )?);
        Ok(self)
    }
}

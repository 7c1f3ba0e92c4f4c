//! Helm, for system tests.

use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::Duration;

use krake_testnet::packages::conda;
use krake_testnet::progress::Progress;

use crate::{Site, run_within};

/// Less than Helm's own time limit, and enough for a loaded machine.
const LIMIT: Duration = Duration::from_secs(180);

/// A major version of Helm. Helm 3 patches objects, and Helm 4 applies them server-side.
#[derive(Debug, Clone, Copy)]
pub enum Helm {
    /// Helm 3.
    Three,
    /// Helm 4.
    Four,
}

impl Helm {
    /// The path of the program.
    pub fn program(self) -> PathBuf {
        let (name, package) = match self {
            Self::Three => ("helm3", "kubernetes-helm=3.19.0"),
            Self::Four => ("helm", "kubernetes-helm=4.2.0"),
        };
        let prefix = conda(name, &[package], &Progress::default());
        let program = prefix.and_then(|prefix| prefix.program("helm"));
        program.expect("Helm")
    }

    /// Runs Helm against a site's node, in the repository, with the words of a line.
    pub fn run(self, site: &Site, line: &str) -> Output {
        self.run_with(&site.api_kubeconfig, line)
    }

    /// Like [`Helm::run`], against the site's cluster.
    pub fn run_in_cluster(self, site: &Site, line: &str) -> Output {
        self.run_with(&site.kubeconfig, line)
    }

    /// Like [`Helm::run`], with any kubeconfig.
    pub fn run_with(self, kubeconfig: &Path, line: &str) -> Output {
        let home = tempfile::tempdir().expect("a directory");
        let mut helm = Command::new(self.program());
        helm.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
            .env("HOME", home.path())
            .env_remove("XDG_CACHE_HOME")
            .env("KUBECONFIG", kubeconfig);
        run_within(helm.args(line.split(' ')), LIMIT)
    }
}

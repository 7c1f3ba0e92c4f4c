//! This build and another one, and processes that compete with them for the cores.

use std::path::Path;
use std::process::{Child, Command};

use krake_tests::{Testnet, program};
use tempfile::TempDir;

/// A `krake-node` to measure. Clusters and clients are always those of this build.
pub struct Build {
    pub name: &'static str,
    programs: TempDir,
}

impl Build {
    /// The `krake-node` in `before` if there is one, and then this build.
    pub fn all(before: Option<&Path>) -> Vec<Self> {
        let other = before.map(|node| Self::new("the other build", node));
        let own = Self::new("this build", &program("krake-node"));
        other.into_iter().chain([own]).collect()
    }

    fn new(name: &'static str, node: &Path) -> Self {
        let programs = tempfile::tempdir().unwrap();
        for name in ["krake-testnet", "krakectl"] {
            std::fs::copy(program(name), programs.path().join(name)).unwrap();
        }
        std::fs::copy(node, programs.path().join("krake-node")).unwrap();
        Self { name, programs }
    }

    /// Starts a federation. It has no gateways, because early versions have none.
    pub fn up(&self, sites: &str) -> Testnet {
        Testnet::up_from(self.programs.path(), &["--sites", sites, "--no-gateways"])
    }
}

/// Busy processes, until this is dropped or this process ends.
pub struct Busy(Vec<Child>);

impl Busy {
    pub fn on_each_core(count: usize) -> Self {
        let cores = std::thread::available_parallelism().unwrap().get();
        let script = "while kill -0 $PPID; do :; done";
        let start = |_| Command::new("sh").args(["-c", script]).spawn().unwrap();
        Self((0..cores * count).map(start).collect())
    }
}

impl Drop for Busy {
    fn drop(&mut self) {
        for child in &mut self.0 {
            let _ = child.kill().and_then(|()| child.wait());
        }
    }
}

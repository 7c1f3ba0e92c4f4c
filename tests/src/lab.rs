//! Machines with an address each, on one network that nothing else can reach.

use std::ffi::OsStr;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use krake_testnet::containers::{self, Cluster, Host, Network, Tools};
use krake_testnet::process::{ProcessId, kill_blocking};
use krake_testnet::progress::Progress;

use crate::testnet::{program, wait_for};

/// The longest time until a program says something.
const PATIENCE: Duration = Duration::from_secs(90);

/// A network with machines, and their files. Dropping it ends the network and its clusters.
#[derive(Debug)]
pub struct Lab {
    tools: Tools,
    network: Network,
    clusters: Vec<ProcessId>,
    directory: tempfile::TempDir,
}

impl Lab {
    /// Creates machines with these names, whose addresses end with the numbers.
    pub fn new(machines: &[(&str, u8)]) -> Self {
        let tools = Tools::get(&Progress::default()).expect("the programs for containers");
        Self {
            directory: tempfile::tempdir().expect("a directory for the lab"),
            network: Network::of_hosts(&tools, machines.iter().copied()).expect("a network"),
            clusters: Vec::new(),
            tools,
        }
    }

    /// Adds a machine behind NAT, for which the machine `router` is the way out.
    pub fn add_behind(&mut self, name: &str, number: u8, router: &str) {
        (self.network.add_behind(&self.tools, name, number, router)).expect("a machine behind NAT");
    }

    /// Gives a machine another address.
    pub fn renumber(&mut self, name: &str, number: u8) {
        (self.network.renumber(&self.tools, name, number)).expect("another address");
    }

    /// The directory with the home directories.
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// The machine with this name.
    pub fn machine(&self, name: &str) -> Machine {
        let (host, home) = (self.network.hosts[name], self.directory().join(name));
        std::fs::create_dir_all(&home).expect("a home directory");
        Machine {
            name: name.to_owned(),
            address: host.address().to_string(),
            home,
            host,
        }
    }

    /// Starts Kubernetes with containers on a machine. Its kubeconfig is `cluster/kubeconfig` in
    /// the home directory.
    pub fn start_cluster(&mut self, machine: &Machine) {
        self.start_clusters(&[machine], true);
    }

    /// Starts a cluster on each machine at the same time, with the guard or without it.
    pub fn start_clusters(&mut self, machines: &[&Machine], has_guard: bool) {
        let mut started = Vec::new();
        for machine in machines {
            let cluster = Cluster {
                name: machine.name.clone(),
                host: machine.host,
                port: 6443,
                directory: machine.home.join("cluster"),
                has_guard,
            };
            let first = cluster.start(&self.tools, &program("krake-node"));
            let first = first.expect("the cluster starts");
            self.clusters.push(first);
            started.push((cluster, first));
        }
        let runtime = tokio::runtime::Runtime::new().expect("a runtime");
        for (cluster, first) in started {
            runtime.block_on(cluster.ready(first)).expect("the cluster");
        }
    }

    /// Imports the images of an archive into all clusters.
    pub fn import_image(&self, archive: &Path) {
        for first in &self.clusters {
            containers::import_image(*first, archive).expect("the image can be imported");
        }
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        kill_blocking(&[self.clusters.clone(), self.network.processes()].concat());
        let removed = containers::remove_all(self.directory());
        assert!(removed.is_ok() || std::thread::panicking(), "{removed:?}");
    }
}

/// A machine of the lab.
#[derive(Debug)]
pub struct Machine {
    /// Its name.
    pub name: String,
    /// Its IP address.
    pub address: String,
    /// The home directory of its programs.
    pub home: PathBuf,
    host: Host,
}

impl Machine {
    /// A command that runs on the machine.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = self.host.command(program).expect("the machine exists");
        command
            .current_dir(&self.home)
            .env("HOME", &self.home)
            .env_remove("XDG_CONFIG_HOME")
            .stdin(Stdio::null());
        command
    }
}

/// A program that runs beside a test. Dropping it kills the program.
#[derive(Debug)]
pub struct Running {
    /// Its process.
    pub child: Child,
    output: tempfile::NamedTempFile,
}

impl Running {
    /// Starts a command.
    pub fn start(command: &mut Command) -> Self {
        let output = tempfile::NamedTempFile::new().expect("a file for the output");
        let open = || {
            File::options()
                .append(true)
                .open(&output)
                .expect("the file")
        };
        let child = command.stdout(open()).stderr(open()).spawn();
        Self {
            child: child.expect("the program can be started"),
            output,
        }
    }

    /// The file with its output.
    pub fn log(&self) -> &Path {
        self.output.path()
    }

    /// Its output so far.
    pub fn said(&self) -> String {
        std::fs::read_to_string(&self.output).expect("the output")
    }

    /// Waits for a word of its output that begins like this.
    pub fn word(&self, beginning: &str) -> String {
        wait_for(&format!("a program says {beginning}"), PATIENCE, || {
            let said = self.said();
            let mut words = said.get(..said.rfind('\n')?)?.split_whitespace();
            words
                .find(|word| word.starts_with(beginning))
                .map(str::to_owned)
        })
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        if std::thread::panicking() {
            let said = self.said();
            let last = said.lines().skip(said.lines().count().saturating_sub(20));
            crate::testnet::eprintln_block("a program", &last.collect::<Vec<_>>().join("\n"));
        }
    }
}

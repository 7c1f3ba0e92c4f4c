//! Machines with an address each: network namespaces on one bridge, which nothing else can reach.

use std::ffi::OsStr;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use crate::testnet::{succeeded, wait_for};

/// Has the lab's directory in a test that runs inside the lab.
const DIRECTORY: &str = "KRAKE_TEST_LAB";
/// The longest time until a program says something.
const PATIENCE: Duration = Duration::from_secs(90);

/// The arguments with which the program of the current test runs only this test.
pub fn only_this_test() -> [String; 3] {
    let name = std::thread::current().name().map(str::to_owned);
    [
        "--exact".into(),
        name.expect("a test"),
        "--nocapture".into(),
    ]
}

/// Runs the current test again in namespaces of its own, where `inside` is called. `prepare` is
/// called before, with the network of this machine. Both get the same directory. All processes end
/// with the test.
pub fn run(prepare: impl FnOnce(&Path), inside: impl FnOnce(&Path)) {
    if let Some(directory) = std::env::var_os(DIRECTORY) {
        return inside(Path::new(&directory));
    }
    let directory = tempfile::tempdir().expect("a directory for the lab");
    prepare(directory.path());
    let network = "mount -t tmpfs none /run && ip link set lo up && \
                   ip link add name switch up type bridge && \"$@\"";
    let path = std::env::var("PATH").unwrap_or_default();
    let mut unshare = Command::new("unshare");
    unshare
        .args([
            "--map-root-user",
            "--net",
            "--mount-proc",
            "--pid",
            "--kill-child",
        ])
        .args(["sh", "-c", network, "lab"])
        .arg(std::env::current_exe().expect("the path of this program"))
        .args(only_this_test())
        .env("PATH", format!("{path}:/usr/sbin"))
        .env(DIRECTORY, directory.path())
        .env("no_proxy", "*")
        // The programs are built already.
        .env("CARGO", "true");
    let said = succeeded(&unshare.output().expect("unshare can be started"));
    assert!(said.contains("1 passed"), "{said}");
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
}

impl Machine {
    /// Adds a machine, whose address ends with `number`.
    pub fn new(lab: &Path, name: &str, number: u8) -> Self {
        let address = format!("192.0.2.{number}");
        let script = format!(
            "set -e; ip netns add {name}; \
             ip link add name to-{name} up master switch type veth peer name eth0 netns {name}; \
             ip -n {name} address add {address}/24 dev eth0; \
             ip -n {name} link set eth0 up; ip -n {name} link set lo up; \
             ip -n {name} route add default dev eth0"
        );
        let made = Command::new("sh").args(["-c", &script]).output();
        succeeded(&made.expect("sh can be started"));
        let home = lab.join(name);
        std::fs::create_dir_all(&home).expect("a home directory");
        Self {
            name: name.to_owned(),
            address,
            home,
        }
    }

    /// A command that runs on the machine.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new("nsenter");
        command
            .arg(format!("--net=/run/netns/{}", self.name))
            .arg(program)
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

//! Two movers and an rsync daemon, behind the same two gateways.

use std::ffi::OsStr;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use krake_mover::control::{Order, Status};
use krake_tests::wait_for;
use tempfile::TempDir;

use crate::gateway::network::NEAR;
use crate::gateway::proxies::Pair;
use crate::{LIMIT, measure};

const RECEIVER: &str = "127.0.0.1:8001";
const DAEMON: &str = "127.0.0.1:8002";
/// The time between two orders, which is the precision of the measurements.
const POLL_TIME: Duration = Duration::from_millis(10);
/// The exit code of rsync when files have vanished during the copy.
const VANISHED: i32 = 24;

/// Dropping it kills the process.
pub struct Running(pub Child);

impl Running {
    pub fn start(command: &mut Command) -> Self {
        Self(
            command
                .stdin(Stdio::null())
                .stdout(Stdio::null())
                .spawn()
                .unwrap(),
        )
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = (self.0.kill(), self.0.wait());
    }
}

/// A command that does not see itself as root. PostgreSQL refuses root, and the rsync daemon would
/// switch to a user that the namespace lacks.
pub fn unprivileged(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new("unshare");
    command
        .args(["--map-user=65534", "--map-group=65534"])
        .arg(program);
    command
}

/// A directory with the one volume `data`.
pub struct Volumes(TempDir);

impl Volumes {
    pub fn new() -> Self {
        let volumes = Self(tempfile::tempdir().unwrap());
        std::fs::create_dir(volumes.data()).unwrap();
        volumes
    }

    pub fn data(&self) -> PathBuf {
        self.0.path().join("data")
    }

    pub fn sync(&self) {
        nix::unistd::syncfs(std::fs::File::open(&self.0).unwrap()).unwrap();
    }
}

pub async fn gateways(node: &Path, between: &str) -> Pair {
    Pair::gateways_to(node, between, &[RECEIVER, DAEMON]).await
}

/// A sender and its receiver, which get the same order.
pub struct Movers {
    pub order: Order,
    ends: [(Running, BufReader<TcpStream>); 2],
    _scratch: TempDir,
}

impl Movers {
    pub fn start(node: &Path, gateways: &Pair, from: &Volumes, to: &Volumes) -> Self {
        let scratch = tempfile::tempdir().unwrap();
        let ends = [
            ("send", from, "127.0.0.1:0", 8003),
            ("receive", to, RECEIVER, 8004),
        ];
        let ends = ends.map(|(role, volumes, listen, port)| {
            let (mut mover, control) = (Command::new(node), format!("{NEAR}:{port}"));
            mover.args(["mover", role, "--listen", listen, "--control", &control]);
            mover.arg("--volumes").arg(volumes.0.path());
            let mover = Running::start(mover.arg("--scratch").arg(scratch.path()));
            let control = wait_for("the mover listens", LIMIT, || {
                TcpStream::connect(&control).ok()
            });
            (mover, BufReader::new(control))
        });
        let order = Order {
            secret: rand::random(),
            receiver: format!("{NEAR}:{}", gateways.tcp + 1).parse().ok(),
            followers: Some(Vec::new()),
            ..Order::default()
        };
        Self {
            order,
            ends,
            _scratch: scratch,
        }
    }

    /// Gives the order until the sender and the receiver have such a status. No problem may occur.
    pub fn until(&mut self, holds: impl Fn(&[Status; 2]) -> bool) -> [Status; 2] {
        let order = serde_json::to_string(&self.order).unwrap() + "\n";
        loop {
            let [receiver, sender] = [1, 0].map(|end| {
                let control = &mut self.ends[end].1;
                control.get_ref().write_all(order.as_bytes()).unwrap();
                let status: Status =
                    serde_json::from_str(&control.lines().next().unwrap().unwrap()).unwrap();
                assert_eq!(status.problem, None);
                status
            });
            let both = [sender, receiver];
            if holds(&both) {
                return both;
            }
            std::thread::sleep(POLL_TIME);
        }
    }

    /// The most memory that the sender and the receiver have had, in MiB.
    pub fn peaks(&self) -> [f64; 2] {
        self.ends
            .each_ref()
            .map(|(mover, _)| measure::peak(mover.0.id()))
    }
}

pub struct Rsync {
    _daemon: Running,
    port: u16,
}

impl Rsync {
    pub fn start(gateways: &Pair, to: &Volumes) -> Self {
        let (file, (address, port)) = (
            to.0.path().join("rsyncd.conf"),
            DAEMON.split_once(':').unwrap(),
        );
        let config = format!(
            "address = {address}\nport = {port}\nuse chroot = no\nreverse lookup = no\n\
             log file = /dev/null\n[data]\npath = {}\nread only = no\n",
            to.data().display()
        );
        std::fs::write(&file, config).unwrap();
        let daemon = Running::start(
            unprivileged("rsync")
                .args(["--daemon", "--no-detach", "--config"])
                .arg(file),
        );
        wait_for("rsync listens", LIMIT, || TcpStream::connect(DAEMON).ok());
        Self {
            _daemon: daemon,
            port: gateways.tcp + 2,
        }
    }

    /// Returns the bytes in both directions. Each set of flags has its own copy.
    pub fn copy(&self, from: &Volumes, flags: &str) -> u64 {
        let output = unprivileged("rsync")
            .args([flags, "--delete", "--stats", "--no-human-readable"])
            .arg(from.data().join(""))
            .arg(format!("rsync://{NEAR}:{}/data/copy{flags}", self.port))
            .output()
            .unwrap();
        assert!(
            matches!(output.status.code(), Some(0 | VANISHED)),
            "{output:?}"
        );
        let report = String::from_utf8_lossy(&output.stdout);
        let bytes = |label| {
            report
                .lines()
                .find_map(|line| line.strip_prefix(label)?.parse::<u64>().ok())
                .unwrap()
        };
        bytes("Total bytes sent: ") + bytes("Total bytes received: ")
    }
}

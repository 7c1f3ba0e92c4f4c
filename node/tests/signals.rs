//! What signals do to a node that runs as a process.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::io::{BufRead as _, BufReader};
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// Longest that a test waits for the node to say something.
const LIMIT: Duration = Duration::from_secs(60);

fn krake_node(command: &str, data: &Path) -> Command {
    let mut program = Command::new(env!("CARGO_BIN_EXE_krake-node"));
    // This machine may have a node of its own.
    program.env("KRAKE_NODE_CONFIG", "/dev/null");
    program.args([command, "--site.name", "oslo", "--federation.shards", "1"]);
    program.args(["--api.listen", "[]", "--peers.listen", "[\"127.0.0.1:0\"]"]);
    program.arg("--node.data_dir").arg(data);
    program
}

/// A node that ends with the test.
struct Running {
    process: Child,
    log: Receiver<String>,
    /// Where it tells how far it is.
    systemd: UnixDatagram,
}

impl Running {
    fn start(data: &Path) -> Self {
        let notify = data.with_file_name("notify");
        let systemd = UnixDatagram::bind(&notify).unwrap();
        systemd.set_read_timeout(Some(LIMIT)).unwrap();
        let mut command = krake_node("run", data);
        command.env("NOTIFY_SOCKET", notify);
        let mut process = command.stderr(Stdio::piped()).spawn().unwrap();
        let lines = BufReader::new(process.stderr.take().unwrap()).lines();
        let (sender, log) = channel();
        std::thread::spawn(move || {
            for line in lines.map_while(Result::ok) {
                if sender.send(line).is_err() {
                    return;
                }
            }
        });
        Self {
            process,
            log,
            systemd,
        }
    }

    fn says(&self, text: &str) {
        while !self.log.recv_timeout(LIMIT).expect(text).contains(text) {}
    }

    fn tells_systemd(&self, state: &str) {
        let mut told = [0; 64];
        let length = self.systemd.recv(&mut told).expect(state);
        let told = String::from_utf8_lossy(&told[..length]);
        assert!(told.starts_with(state), "{told}");
    }

    fn signal(&self, signal: Signal) {
        let pid = i32::try_from(self.process.id()).unwrap();
        kill(Pid::from_raw(pid), signal).unwrap();
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // It has ended, unless the test failed.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[test]
fn a_node_reloads_its_metrics_after_a_hangup_and_stops_in_order() {
    let directory = tempfile::tempdir().unwrap();
    let data = directory.path().join("data");
    let mut init = krake_node("init", &data);
    assert!(init.current_dir(&directory).status().unwrap().success());
    let mut node = Running::start(&data);
    node.tells_systemd("READY=1");
    assert!(data.join("api.sock").exists());
    for _ in 0..2 {
        node.signal(Signal::SIGHUP);
        node.says("the site's metrics were reloaded");
        node.tells_systemd("RELOADING=1\nMONOTONIC_USEC=");
        node.tells_systemd("READY=1\nSTATUS=");
    }
    node.signal(Signal::SIGTERM);
    node.says("told to stop");
    node.tells_systemd("STOPPING=1");
    node.says("stopped");
    assert!(node.process.wait().unwrap().success());
    assert!(!data.join("api.sock").exists(), "its socket is left behind");
}

/// systemd would stop the running gateway together with a main process that fails.
#[test]
fn a_gateway_becomes_the_main_process_only_when_it_has_read_its_files() {
    let directory = tempfile::tempdir().unwrap();
    let (data, notify) = (
        directory.path().join("data"),
        directory.path().join("notify"),
    );
    let systemd = UnixDatagram::bind(&notify).unwrap();
    let key = data.join("gateways/default/key.pem");
    // Not even root can read a directory as a file.
    std::fs::create_dir_all(&key).unwrap();
    let mut command = krake_node("gateway", &data);
    command.args(["--gateway.listen", "[\"127.0.0.1:0\"]"]);
    command.env("NOTIFY_SOCKET", notify);
    let failed = command.output().unwrap();
    let said = String::from_utf8_lossy(&failed.stderr);
    assert!(said.contains("cannot read the key"), "{said}");
    systemd.set_nonblocking(true).unwrap();
    let told = systemd.recv(&mut [0; 64]).map_err(|error| error.kind());
    assert_eq!(told, Err(std::io::ErrorKind::WouldBlock));

    std::fs::remove_dir(&key).unwrap();
    systemd.set_nonblocking(false).unwrap();
    systemd.set_read_timeout(Some(LIMIT)).unwrap();
    let gateway = Running {
        process: command.stderr(Stdio::null()).spawn().unwrap(),
        log: channel().1,
        systemd,
    };
    gateway.tells_systemd(&format!("MAINPID={}", gateway.process.id()));
}

//! The network namespace of the proxies, with a near and a far address of itself.

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::Command;

use krake_testnet::packages::{Prefix, debian, output_of};
use krake_testnet::progress::Progress;
use krake_tests::program;

/// The address without a delay.
pub const NEAR: &str = "127.0.0.1";
/// Packets to this address come back to the namespace through `delay.c`.
pub const FAR: &str = "10.78.0.2";
/// The round-trip time to [`FAR`].
pub const ROUND_TRIP_MS: u32 = 50;
const DEVICE: &str = "far";
/// After this time, all processes in the namespace of the proxies are killed.
const LIMIT: &str = "1200s";

pub fn run_proxies(before: Option<PathBuf>) {
    let packages = ["haproxy", "wrk", "nghttp2-client", "iproute2"];
    let tools = debian("haproxy", &packages, &Progress::default()).unwrap();
    let mut arguments = vec!["proxies".into(), program("krake-node").into()];
    arguments.extend(before.map(OsString::from));
    run_inside(&tools, LIMIT, &arguments);
}

/// Runs this program again in new namespaces. All processes in them end when it does, or after the
/// time `limit`.
pub fn run_inside(tools: &Prefix, limit: &str, arguments: &[OsString]) {
    let status = Command::new("timeout")
        .args(["--foreground", "--signal=KILL", limit])
        .args(["unshare", "--map-root-user", "--net"])
        .args(["--pid", "--mount-proc", "--kill-child"])
        // The first process of a PID namespace would ignore Ctrl-C, unless it handles the signal.
        .args(["timeout", "--foreground", limit])
        .arg(std::env::current_exe().unwrap())
        .args(arguments)
        .envs(tools.environment())
        .status()
        .unwrap();
    assert!(status.success(), "the measurement failed: {status}");
}

/// Sets up both addresses. [`FAR`] works until the returned process is dropped.
pub fn set_up() -> tokio::process::Child {
    let ip = |line: &str| output_of(Command::new("ip").args(line.split(' '))).unwrap();
    assert!(
        ip("-oneline link show up").trim().is_empty(),
        "this network is in use: run `krake-bench gateway --only proxies`, which creates its own"
    );
    ip("link set lo up");
    ip(&format!("tuntap add {DEVICE} mode tun"));
    ip(&format!("address add 10.78.0.1 peer {FAR} dev {DEVICE}"));
    // The default queue would drop packets of a burst.
    ip(&format!("link set {DEVICE} txqueuelen 30000 up"));
    let scratch = tempfile::tempdir().unwrap();
    let (source, delay) = (scratch.path().join("delay.c"), scratch.path().join("delay"));
    std::fs::write(&source, include_str!("delay.c")).unwrap();
    let mut compiler = Command::new(std::env::var_os("CC").unwrap_or_else(|| "cc".into()));
    output_of(
        compiler
            .args(["-std=gnu23", "-O2", "-o"])
            .arg(&delay)
            .arg(source),
    )
    .unwrap();
    tokio::process::Command::new(delay)
        .args([DEVICE, &(ROUND_TRIP_MS / 2).to_string()])
        .kill_on_drop(true)
        .spawn()
        .unwrap()
}

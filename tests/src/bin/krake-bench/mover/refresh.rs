//! The bytes that keep a copy of a busy PostgreSQL current.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::UNIX_EPOCH;

use krake_model::Timestamp;
use krake_model::transfer::Refresh;
use krake_mover::control::{Task, common_capture, token_digest};
use krake_mover::pause::{Processes, Sidecar};
use krake_testnet::packages::output_of;
use krake_tests::wait_for;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::Setup;
use super::tools::{Movers, Rsync, Running, Volumes, gateways, unprivileged};
use crate::LIMIT;
use crate::gateway::network::NEAR;
use crate::gateway::proxies::Pair;

const REFRESHES: u32 = 2;
/// A fixed rate gives each interval the same changes, whichever program runs in it.
const LOAD: [&str; 4] = ["--no-vacuum", "--client=2", "--rate=300", "--time=86400"];

/// A program of PostgreSQL. apt does not get what the machine has installed.
fn postgres(setup: &Setup, name: &str, volumes: &Volumes) -> Command {
    let roots = [&setup.packages, Path::new("/")].into_iter();
    let versions = roots
        .flat_map(|root| root.join("usr/lib/postgresql").read_dir())
        .flatten();
    let mut paths = versions.map(|version| version.unwrap().path().join("bin").join(name));
    let mut command = unprivileged(paths.find(|path| path.exists()).unwrap_or(name.into()));
    command
        .env("PGDATA", volumes.data())
        .current_dir(volumes.data());
    command.envs([("PGHOST", NEAR), ("PGUSER", "postgres")]);
    command
}

/// A process and its children.
fn family(parent: u32) -> Vec<u32> {
    let entries = std::fs::read_dir("/proc").unwrap();
    let all = entries.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    let is_child = |pid: &u32| {
        let status = std::fs::read_to_string(format!("/proc/{pid}/status"));
        status.is_ok_and(|status| status.contains(&format!("\nPPid:\t{parent}\n")))
    };
    all.filter(is_child).chain([parent]).collect()
}

/// A copy of the volume, with its time. The server with this `pid` stands still meanwhile.
fn snapshot(from: &Volumes, pid: u32) -> (Volumes, Timestamp) {
    let signal = |signal| {
        family(pid)
            .into_iter()
            .for_each(|one| _ = kill(Pid::from_raw(one as i32), signal))
    };
    signal(Signal::SIGSTOP);
    let (clone, at) = (Volumes::new(), UNIX_EPOCH.elapsed().unwrap().as_millis());
    let paths = [from.data(), clone.data()];
    output_of(Command::new("cp").arg("-aT").args(paths)).unwrap();
    signal(Signal::SIGCONT);
    (clone, Timestamp::from_millis(at as i64))
}

/// The mean megabytes of a refresh from each snapshot but the first. Each gets a new sender.
fn from_snapshots(setup: &Setup, gateways: &Pair, snapshots: Vec<(Volumes, Timestamp)>) -> f64 {
    let standby = Volumes::new();
    let sent = snapshots.into_iter().map(|(clone, at)| {
        let mut movers = Movers::start(&setup.node, gateways, &clone, &standby);
        movers.order.task = Task::Refresh;
        movers.order.refresh = Some(Refresh {
            every_millis: setup.flags.load_seconds * 1000,
            max_pause_millis: 0,
        });
        movers.order.snapshot = Some(at);
        let [sender, _] = movers.until(|[sender, _]| sender.is_done);
        sender.progress.sent_bytes
    });
    Vec::from_iter(sent)[1..].iter().sum::<u64>() as f64 / 1e6 / f64::from(REFRESHES)
}

pub async fn run(setup: &Setup) {
    let [from, standby, mirror] = [(); 3].map(|()| Volumes::new());
    let program = |name| postgres(setup, name, &from);
    output_of(program("initdb").args(["--no-sync", "--locale=C", "--username=postgres"])).unwrap();
    let settings = ["--unix_socket_directories=", "--checkpoint_timeout=30s"];
    let mut server = Running::start(
        program("postgres")
            .args(settings)
            .args(["-h", NEAR])
            .stderr(Stdio::null()),
    );
    wait_for("PostgreSQL answers", LIMIT, || {
        output_of(&mut program("pg_isready")).ok()
    });
    let scale = format!("--scale={}", setup.flags.scale());
    output_of(program("pgbench").args(["-iq", &scale])).unwrap();
    output_of(program("psql").args(["-Xc", "checkpoint"])).unwrap();

    let pid = server.0.id();
    let processes = Processes::listed(move || family(pid));
    let sidecar = Sidecar::start(
        format!("{NEAR}:0").parse().unwrap(),
        token_digest("bench"),
        processes,
    )
    .unwrap();
    let gateways = gateways(&setup.node, NEAR).await;
    let rsync = &Rsync::start(&gateways, &mirror);
    let rsync_twice = |from: &Volumes| {
        std::thread::scope(|scope| {
            let copies = ["-a", "-az"].map(|flags| scope.spawn(move || rsync.copy(from, flags)));
            copies.map(|copy| copy.join().unwrap())
        })
    };
    rsync_twice(&from);
    let mut movers = Movers::start(&setup.node, &gateways, &from, &standby);
    let every_millis = setup.flags.load_seconds * 1000;
    movers.order.task = Task::Refresh;
    movers.order.refresh = Some(Refresh {
        every_millis,
        max_pause_millis: 60_000,
    });
    movers.order.sidecars = vec![sidecar.address()];
    movers.order.pause_token = Some("bench".to_owned());
    let mut last = movers.until(|[sender, _]| sender.is_done);
    rsync_twice(&from);
    let mut snapshots = vec![snapshot(&from, pid)];

    // All copies are equal now. A snapshot and rsync follow each capture at once.
    let mut load = Running::start(program("pgbench").args(LOAD));
    let (before, mut plain, mut compressed) = (last[0].progress.sent_bytes, 0, 0);
    for _ in 0..REFRESHES {
        last = movers.until(|now| common_capture(now) > common_capture(&last));
        snapshots.push(snapshot(&from, pid));
        let bytes = rsync_twice(&from);
        (plain, compressed) = (plain + bytes[0], compressed + bytes[1]);
    }
    assert_eq!(load.0.try_wait().unwrap(), None, "pgbench has ended");
    let progress = last[0].progress;
    let [own, plain, compressed] = [progress.sent_bytes - before, plain, compressed]
        .map(|bytes| bytes as f64 / 1e6 / f64::from(REFRESHES));
    println!(
        "| a refresh of PostgreSQL under pgbench, {} MB with its log | {own:.1} MB | rsync {plain:.1} MB; with `-z` {compressed:.1} MB | {:.2}; {:.2} of its bytes (goal: at most 1) |",
        progress.total_bytes / 1_000_000,
        own / plain,
        own / compressed
    );
    drop((load, movers, sidecar));

    let of_snapshots = from_snapshots(setup, &gateways, snapshots);
    println!(
        "| the same from a snapshot | {of_snapshots:.1} MB | with a pause {own:.1} MB | {:.2} of its bytes (goal: at most 1.1) |",
        of_snapshots / own
    );
    krake_tests::signal(pid, Signal::SIGQUIT);
    server.0.wait().unwrap();
}

//! `krake-node gateway --restart`: finds the running gateway, and holds its ports while it restarts.

use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, ensure};
use krake_config::Config;
use krake_gateway::Handover;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::{Node, section};
use crate::open_files;

/// How long the old gateway may take to end, and the new one to start.
const PATIENCE: Duration = Duration::from_secs(30);
/// How long the old gateway goes on until a successor comes. A supervisor may start none before the
/// old one has ended.
const SUCCESSOR_TIME: Duration = Duration::from_secs(15);
/// How long the old gateway may take to close its ports. The new one waits longer.
const RETIRING_TIME: Duration = Duration::from_secs(6);
/// The pause between two checks whether the old gateway has ended.
const PAUSE: Duration = Duration::from_millis(10);
/// The alternative that needs nothing of the running process.
const PLAIN_RESTART: &str =
    "`systemctl restart krake-gateway` also works, but closes the ports for some seconds";

const START: &str = "start `krake-node gateway` now, unless a supervisor does";

/// Says that no new gateway can start. The old one goes on, and a plain restart would end it.
#[derive(Debug)]
pub struct Unfit(anyhow::Error);

impl std::fmt::Display for Unfit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:#}", self.0)
    }
}

impl std::error::Error for Unfit {}

fn about(pid: Pid, file: &str) -> String {
    let bytes = std::fs::read(format!("/proc/{pid}/{file}")).unwrap_or_default();
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Whether a process runs `krake-node gateway` in this network namespace. In another one, the same
/// addresses would be those of another gateway.
fn is_gateway(pid: Pid) -> bool {
    let network = |pid: Pid| std::fs::read_link(format!("/proc/{pid}/ns/net")).ok();
    let line = about(pid, "cmdline");
    let mut words = line.split('\0');
    words.next().is_some_and(|name| name.contains("krake-node"))
        && words.any(|word| word == "gateway")
        && pid != Pid::this()
        && network(pid) == network(Pid::this())
}

/// The gateway's own system service, by its control groups. A gateway that was started by hand can
/// be in another service, such as that of SSH.
fn service(groups: &str) -> Option<&str> {
    let system = groups
        .lines()
        .filter(|line| line.contains(":/system.slice/"));
    let mut names = system.filter_map(|line| line.rsplit('/').next());
    names.find(|name| name.starts_with("krake-gateway") && name.ends_with(".service"))
}

/// Holds the ports of the gateway that listens at the configured addresses, and returns its process.
fn hold(handover: &mut Handover) -> anyhow::Result<Pid> {
    let mut why = "no visible gateway listens at the configured addresses".to_owned();
    let all = std::fs::read_dir("/proc")?
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
        .map(Pid::from_raw);
    for pid in all.filter(|pid| is_gateway(*pid)) {
        match handover.hold(pid.as_raw()) {
            Ok(0) => {}
            Ok(_) => return Ok(pid),
            Err(error) => why = format!("the ports of process {pid} cannot be held: {error}"),
        }
    }
    Err(anyhow!(
        "nothing was restarted: {why}. If the gateway is stopped, start it. Otherwise run this as root on its host, with Linux 5.6 or newer; {PLAIN_RESTART}"
    ))
}

fn terminate(pid: Pid) -> anyhow::Result<()> {
    kill(pid, Signal::SIGTERM).with_context(|| format!("cannot stop process {pid}"))?;
    let begun = Instant::now();
    while is_gateway(pid) {
        ensure!(
            begun.elapsed() < PATIENCE,
            "the old gateway does not end; kill process {pid}, and start the gateway again"
        );
        std::thread::sleep(PAUSE);
    }
    Ok(())
}

/// Has the old gateway close its ports, and keep its connections.
fn retire(handover: &mut Handover, pid: Pid) {
    // It may have opened more ports while its successor started. If it has ended, all are held.
    let _ = handover.hold(pid.as_raw());
    let (_, begun) = (kill(pid, Signal::SIGUSR1), Instant::now());
    while handover.is_shared_with(pid.as_raw()) && begun.elapsed() < RETIRING_TIME {
        std::thread::sleep(PAUSE);
    }
}

/// Restarts the gateway of this configuration, and returns when the new one serves.
///
/// # Errors
/// When its ports cannot be held, which leaves it running, or no new gateway starts.
pub fn restart(config: &Config, say: impl Fn(&str)) -> anyhow::Result<()> {
    let own = section(config)?;
    let directory = Node::of(config).map_err(Unfit)?.directory(config);
    open_files::raise();
    let mut handover = Handover::begin(&directory, &own).map_err(Unfit)?;
    let pid = hold(&mut handover)?;
    let groups = about(pid, "cgroup");
    let unit = service(&groups);
    let no_drain = (own.drain_time().is_zero()).then_some("`gateway.drain_time` is 0");
    let mut has_successor = false;
    let obstacle = if unit.is_some() && !about(pid, "environ").contains("NOTIFY_SOCKET=") {
        Some("the gateway was started without `NotifyAccess=all` in its unit")
    } else if let Some(unit) = unit {
        // Only the new process can tell whether its user may read its files.
        say(&format!("starting a new process in {unit}"));
        kill(pid, Signal::SIGUSR2).with_context(|| format!("cannot signal process {pid}"))?;
        has_successor = handover.await_successor(PATIENCE)?;
        ensure!(
            has_successor,
            Unfit(anyhow!(
                "no new gateway has started, and the old one goes on; `journalctl -u {unit}` says why"
            ))
        );
        no_drain
    } else if no_drain.is_some() {
        no_drain
    } else {
        say(&format!(
            "{START}; process {pid} goes on for {SUCCESSOR_TIME:?}"
        ));
        let has_come = handover.await_successor(SUCCESSOR_TIME)?;
        (!has_come).then_some("no new gateway has started beside the old one")
    };
    if let Some(why) = obstacle {
        say(&format!("open connections end in 3 s, because {why}"));
    }
    match (obstacle, unit) {
        (None, _) => retire(&mut handover, pid),
        (Some(_), _) if has_successor => terminate(pid)?,
        (Some(_), Some(unit)) => {
            say(&format!("restarting {unit}; new connections wait"));
            let mut command = Command::new("systemctl");
            let status = command.args(["restart", "--no-block", unit]).status();
            let status = status.context("cannot run systemctl")?;
            ensure!(status.success(), "`systemctl restart {unit}` has failed");
        }
        (Some(_), None) => {
            say(&format!("stopping process {pid}; new connections wait"));
            terminate(pid)?;
            say(START);
        }
    }
    handover.finish(PATIENCE).map_err(|error| {
        anyhow!("{error:#}, so its ports are closed; read its log, and start it again")
    })?;
    say("the new gateway has taken over the ports");
    if obstacle.is_none() && is_gateway(pid) {
        say(&format!(
            "process {pid} serves its open connections, at most for `gateway.drain_time`"
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::service;

    #[test]
    fn only_a_system_service_of_the_gateway_is_restarted() {
        for (groups, unit) in [
            (
                "0::/system.slice/krake-gateway.service\n",
                Some("krake-gateway.service"),
            ),
            (
                "2:cpu:/\n1:name=systemd:/system.slice/a.slice/krake-gateway@b.service\n",
                Some("krake-gateway@b.service"),
            ),
            ("0::/system.slice/ssh.service\n", None),
            (
                "0::/user.slice/user@1000.service/krake-gateway.service\n",
                None,
            ),
        ] {
            assert_eq!(service(groups), unit);
        }
    }
}

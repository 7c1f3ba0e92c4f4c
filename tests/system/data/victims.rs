//! The processes that a test kills.

use krake_testnet::process::{ProcessId, kill_blocking};
use krake_testnet::state::Directory;
use krake_tests::{Testnet, wait_for};

use crate::SOON;

/// A process at the site with this name.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Victim<'a> {
    Node(&'a str),
    Gateway(&'a str),
    Sender(&'a str),
    Receiver(&'a str),
    Sidecar(&'a str),
}

impl Victim<'_> {
    pub(crate) fn process(self, net: &Testnet) -> ProcessId {
        let state = Directory::new(net.directory()).unwrap().require().unwrap();
        match self {
            Self::Node(site) => state.site(site).unwrap().node.unwrap(),
            Self::Gateway(site) => state.site(site).unwrap().gateway_process().unwrap(),
            Self::Sender(site) => in_container(net, site, "krake-node mover send"),
            Self::Receiver(site) => in_container(net, site, "krake-node mover receive"),
            Self::Sidecar(site) => in_container(net, site, "krake-node mover pause"),
        }
    }

    /// Kills it, and starts it again unless that is the job of the kubelet.
    pub(crate) fn crash(self, net: &Testnet) {
        kill_blocking(&[self.process(net)]);
        if let Self::Node(site) | Self::Gateway(site) = self {
            net.run(&["chaos", "restart", site]);
        }
    }
}

fn parent(pid: u32) -> Option<u32> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("PPid:"))?;
    line.trim().parse().ok()
}

/// Waits for a process in a site's cluster whose command line begins like this.
pub(crate) fn in_container(net: &Testnet, site: &str, command: &str) -> ProcessId {
    let state = Directory::new(net.directory()).unwrap().require().unwrap();
    let cluster = state.site(site).unwrap().cluster_alive()[0].pid;
    let is_it = |pid: &u32| {
        let line = std::fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        let mut ancestors = std::iter::successors(Some(*pid), |pid| parent(*pid));
        line.replace('\0', " ").starts_with(command) && ancestors.any(|pid| pid == cluster)
    };
    wait_for(&format!("`{command}` runs at {site}"), SOON, || {
        let entries = std::fs::read_dir("/proc").unwrap().flatten();
        let mut pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        ProcessId::of(pids.find(is_it)?)
    })
}

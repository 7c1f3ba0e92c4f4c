//! Hosts with an address each: network namespaces on one bridge.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io::{BufRead as _, BufReader};
use std::net::Ipv4Addr;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};

use anyhow::{Context, bail};
use serde::{Deserialize, Serialize};

use super::{Tools, ids};
use crate::packages::output_of;
use crate::process::{self, ProcessId};

/// The number of the host that has the bridge.
const HUB: u8 = 254;
/// A hardware address that no host has. Packets that are sent there are lost without an error.
const NOWHERE: &str = "02:00:00:00:00:00";

/// The address of the host with this number, from 1 to 253.
pub const fn address(number: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 77, 0, number)
}

/// A command that runs in the network of `holder`, with the user's own access to files.
pub(super) fn enter(holder: ProcessId, program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new("nsenter");
    command.args(["--net", "--target", &holder.pid.to_string()]);
    // Root has all rights in the network from outside, and would lose its files inside.
    if !nix::unistd::geteuid().is_root() {
        command.args(["--user", "--preserve-credentials"]);
    }
    // The machine's proxy cannot be reached from there.
    command.envs([("no_proxy", "*"), ("NO_PROXY", "*")]);
    command.arg("--").arg(program);
    command
}

/// Completes an `unshare` command with a process that only keeps the new namespaces alive. They
/// exist when this returns.
pub(super) fn hold(unshare: &mut Command) -> anyhow::Result<ProcessId> {
    let mut child = unshare
        .args(["sh", "-c", "echo; exec sleep infinity"])
        .current_dir("/")
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .process_group(0)
        .spawn()?;
    let said = child.stdout.take().context("no pipe")?;
    if BufReader::new(said).lines().next().is_none() {
        let errors = child.wait_with_output()?.stderr;
        bail!("{}", String::from_utf8_lossy(&errors).trim());
    }
    let holder = ProcessId::of(child.id()).context("the process ended at once")?;
    std::thread::spawn(move || child.wait());
    Ok(holder)
}

/// A network namespace with an address on the bridge.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Host {
    /// The last part of its address.
    pub number: u8,
    pub(crate) holder: ProcessId,
}

impl Host {
    /// Its address.
    pub const fn address(self) -> Ipv4Addr {
        address(self.number)
    }

    /// A command that runs on the host.
    ///
    /// # Errors
    /// When the host no longer exists. Its pid may belong to another process by now.
    pub fn command(self, program: impl AsRef<OsStr>) -> anyhow::Result<Command> {
        if !self.holder.is_alive() {
            bail!("the testnet's network is gone: run krake-testnet down, then krake-testnet up");
        }
        Ok(enter(self.holder, program))
    }

    /// Runs `ip` with each line of arguments.
    fn configure(self, tools: &Tools, lines: &[String]) -> anyhow::Result<()> {
        for line in lines {
            let mut ip = self.command(tools.runtime.program("ip")?)?;
            output_of(ip.args(line.split(' ')).envs(tools.runtime.environment()))
                .with_context(|| format!("cannot set up the network with `ip {line}`"))?;
        }
        Ok(())
    }

    fn take_address(self, tools: &Tools, prefix: u8, router: Self) -> anyhow::Result<()> {
        let lines = [
            "link set lo up".to_owned(),
            "link set eth0 up".to_owned(),
            "-4 address flush dev eth0".to_owned(),
            format!("address add {}/{prefix} dev eth0", self.address()),
            format!(
                "route replace default via {} dev eth0 onlink",
                router.address()
            ),
        ];
        self.configure(tools, &lines)
    }

    /// Lets the host lose all packets to these hosts, and to no others.
    ///
    /// # Errors
    /// When the host no longer exists.
    pub fn cut_off(self, tools: &Tools, others: &[Self]) -> anyhow::Result<()> {
        let cut = others.iter().map(|other| {
            let other = other.address();
            format!("neighbour replace {other} dev eth0 lladdr {NOWHERE} nud permanent")
        });
        let heal = "neighbour flush dev eth0 nud permanent".to_owned();
        self.configure(tools, &[heal].into_iter().chain(cut).collect::<Vec<_>>())
    }
}

/// A bridge and its hosts. They exist until [`Network::processes`] are killed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Network {
    /// The host that has the bridge, between all others.
    pub hub: Host,
    /// The other hosts, by name.
    pub hosts: BTreeMap<String, Host>,
    /// The relays that lead into the network.
    pub relays: Vec<ProcessId>,
}

impl Network {
    /// Creates a network with these hosts. Each has a name, and the number of its [`address`].
    ///
    /// # Errors
    /// When the kernel or the user's rights do not allow it.
    pub fn of_hosts<'a>(
        tools: &Tools,
        hosts: impl IntoIterator<Item = (&'a str, u8)>,
    ) -> anyhow::Result<Self> {
        let mut network = Self {
            hub: Host {
                number: HUB,
                holder: ids::create_namespace()?,
            },
            hosts: BTreeMap::new(),
            relays: Vec::new(),
        };
        let lines = [
            "link set lo up".to_owned(),
            "link add name hub up type bridge".to_owned(),
            format!("address add {}/24 dev hub", address(HUB)),
        ];
        let mut hosts = hosts.into_iter();
        network
            .hub
            .configure(tools, &lines)
            .and_then(|()| hosts.try_for_each(|(name, number)| network.add(tools, name, number)))
            .inspect_err(|_| process::kill_blocking(&network.processes()))
            .context("the kernel needs these modules: sudo modprobe -a bridge br_netfilter veth")?;
        Ok(network)
    }

    /// Adds a host that has no link yet.
    fn create(&mut self, name: &str, number: u8) -> anyhow::Result<Host> {
        let hub = self.hub.holder.pid.to_string();
        let mut unshare = Command::new("nsenter");
        let holder = hold(unshare.args(["--user", "--target", &hub, "unshare", "--net"]))?;
        let host = Host { number, holder };
        self.hosts.insert(name.to_owned(), host);
        Ok(host)
    }

    fn add(&mut self, tools: &Tools, name: &str, number: u8) -> anyhow::Result<()> {
        let host = self.create(name, number)?;
        let link = format!(
            "link add name to{number} up master hub type veth peer name eth0 netns {}",
            host.holder.pid
        );
        self.hub.configure(tools, &[link])?;
        host.take_address(tools, 24, self.hub)
    }

    /// Adds a host that can only dial out, with the address of another host that does NAT for it.
    ///
    /// # Errors
    /// When there is no such router, or the kernel has no NAT.
    pub fn add_behind(
        &mut self,
        tools: &Tools,
        name: &str,
        number: u8,
        router: &str,
    ) -> anyhow::Result<()> {
        let router = *self.hosts.get(router).context("there is no such router")?;
        let host = self.create(name, number)?;
        let lines = [
            format!(
                "link add name inside up type veth peer name eth0 netns {}",
                host.holder.pid
            ),
            format!("route add {} dev inside", host.address()),
        ];
        router.configure(tools, &lines)?;
        let script = "echo 1 >/proc/sys/net/ipv4/ip_forward
            own=${LD_LIBRARY_PATH%%:*}/xtables
            [ ! -d \"$own\" ] || export XTABLES_LIBDIR=\"$own\"
            xtables-nft-multi iptables -t nat -A POSTROUTING -o eth0 -j MASQUERADE --random";
        output_of((router.command("sh")?.args(["-ec", script])).envs(tools.runtime.environment()))?;
        host.take_address(tools, 32, router)
    }

    /// Gives a host on the bridge another address.
    ///
    /// # Errors
    /// When there is no such host.
    pub fn renumber(&mut self, tools: &Tools, name: &str, number: u8) -> anyhow::Result<()> {
        let host = self.hosts.get_mut(name).context("there is no such host")?;
        host.number = number;
        host.take_address(tools, 24, self.hub)
    }

    /// The processes that the network consists of.
    pub fn processes(&self) -> Vec<ProcessId> {
        let hosts = self.hosts.values().chain([&self.hub]);
        let holders = hosts.map(|host| host.holder);
        holders.chain(self.relays.iter().copied()).collect()
    }
}

//! `krake-node mover`: the programs in the pods that copy volumes.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, bail};
use clap::{Args, Subcommand};
use krake_mover::control::{CONTROL_PORT, DATA_PORT, PAUSE_PORT, SCRATCH, VOLUMES};
use krake_mover::pause::{Processes, Sidecar};
use krake_mover::{Mover, Places, Role, trial};
use tokio::signal::unix::{SignalKind, signal};

/// How often the program checks that its work goes on.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The subcommands, whose doc comments are the help texts.
#[derive(Debug, Subcommand)]
pub enum MoverCommand {
    /// Read volumes, and send them to another site
    Send(MoverFlags),
    /// Write the volumes that another site sends
    Receive(MoverFlags),
    /// Pause the other processes of this pod while a standby captures their volumes
    Pause {
        /// BLAKE3 hash of the token that a sender must show
        #[arg(long, value_name = "HEX")]
        token_digest: String,
        /// Take requests at this address
        #[arg(long, value_name = "IP:PORT", default_value_t = (Ipv6Addr::UNSPECIFIED, PAUSE_PORT).into())]
        listen: SocketAddr,
    },
    /// Continue the processes of this pod when the parent process ends
    #[command(hide = true)]
    Watchdog,
    /// Try whether the cluster enforces NetworkPolicies: dial this pod, or else listen
    #[command(hide = true)]
    TryPolicy {
        /// The address of the pod that listens
        server: Option<IpAddr>,
    },
}

/// The flags of both ends.
#[derive(Debug, Args)]
pub struct MoverFlags {
    /// Directory with one directory for each volume
    #[arg(long, value_name = "DIR", default_value = VOLUMES)]
    volumes: PathBuf,
    /// Directory for temporary files
    #[arg(long, value_name = "DIR", default_value = SCRATCH)]
    scratch: PathBuf,
    /// Take orders at this address, without authentication
    #[arg(long, value_name = "IP:PORT", default_value_t = (Ipv4Addr::LOCALHOST, CONTROL_PORT).into())]
    control: SocketAddr,
    /// Take connections of other movers at this address
    #[arg(long, value_name = "IP:PORT", default_value_t = (Ipv6Addr::UNSPECIFIED, DATA_PORT).into())]
    listen: SocketAddr,
}

/// Runs until SIGTERM or SIGINT.
///
/// # Errors
/// When a directory or an address cannot be used, or the sidecar is not in a pod.
pub async fn run(command: MoverCommand) -> anyhow::Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let work = async {
        match command {
            MoverCommand::Send(flags) => copy(Role::Send, flags).await,
            MoverCommand::Receive(flags) => copy(Role::Receive, flags).await,
            MoverCommand::Pause {
                token_digest,
                listen,
            } => pause(token_digest, listen).await,
            MoverCommand::Watchdog => watch_parent(),
            MoverCommand::TryPolicy { server: None } => Ok(trial::listen()?),
            #[expect(
                clippy::exit,
                clippy::disallowed_methods,
                reason = "the exit code is the result"
            )]
            MoverCommand::TryPolicy {
                server: Some(server),
            } => std::process::exit(trial::dial(server).into()),
        }
    };
    tokio::select! {
        ended = work => ended,
        _ = terminate.recv() => Ok(()),
        _ = interrupt.recv() => Ok(()),
    }
}

async fn copy(role: Role, flags: MoverFlags) -> anyhow::Result<()> {
    let MoverFlags {
        volumes,
        scratch,
        control,
        listen,
    } = flags;
    let places = Places {
        volumes,
        scratch,
        control,
        listen,
    };
    // A mover may end at any point, so the program does not wait for its disk.
    let mover = std::mem::ManuallyDrop::new(Mover::start(role, &places)?);
    while !mover.has_failed() {
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
    bail!("the mover has failed; it goes on when its container restarts")
}

async fn pause(token_digest: String, listen: SocketAddr) -> anyhow::Result<()> {
    let mut processes = Processes::of_pod(std::process::id())?;
    let mut watchdog = tokio::process::Command::new(std::env::current_exe()?)
        .args(["mover", "watchdog"])
        .stdin(Stdio::piped())
        .spawn()
        .context("cannot start the watchdog")?;
    // The kernel closes this pipe however this process ends.
    let _pipe = watchdog.stdin.take();
    processes.spare(watchdog.id().context("the watchdog has ended")?);
    let _sidecar = Sidecar::start(listen, token_digest, processes)?;
    bail!("the watchdog has ended: {}", watchdog.wait().await?)
}

fn watch_parent() -> anyhow::Result<()> {
    let processes = Processes::of_pod(std::os::unix::process::parent_id())?;
    let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
    processes.resume();
    Ok(())
}

//! Makes a loopback port of a host the same port of the machine, so that one kubeconfig works in
//! both networks.
//!
//! A socket stays in the network where it was created. The relay therefore runs on the host, and
//! inherits a socket of the machine as its standard input.

use std::net::Ipv4Addr;
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use tokio::net::{TcpListener, TcpStream};

use super::Host;
use crate::process::{self, LOOK, ProcessId};

/// How often a relay checks that its server still runs.
const CHECK: Duration = Duration::from_millis(100);

/// Starts a relay to the port of `server`. It ends with the server, so that the port refuses
/// connections again. `testnet` is the program `krake-testnet`.
///
/// # Errors
/// When the port is in use on the machine.
pub fn start(
    host: Host,
    testnet: &Path,
    (server, port): (ProcessId, u16),
    log: &Path,
) -> anyhow::Result<ProcessId> {
    let listener = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, port))
        .with_context(|| format!("cannot listen at port {port}"))?;
    let mut command = host.command(testnet)?;
    command.args(["relay", &server.pid.to_string()]);
    process::detach(command, OwnedFd::from(listener).into(), log)
}

/// Passes connections on until the process `server` has ended.
///
/// # Errors
/// When the standard input is not a socket that listens.
pub async fn run(server: u32) -> anyhow::Result<()> {
    let listener = std::net::TcpListener::from(std::io::stdin().as_fd().try_clone_to_owned()?);
    listener.set_nonblocking(true)?;
    let (address, listener) = (listener.local_addr()?, TcpListener::from_std(listener)?);
    tokio::spawn(async move {
        loop {
            let Ok((mut client, _)) = listener.accept().await else {
                // The limit of open files is reached until other connections end.
                tokio::time::sleep(LOOK).await;
                continue;
            };
            tokio::spawn(async move {
                let mut server = TcpStream::connect(address).await?;
                client.set_nodelay(true)?;
                server.set_nodelay(true)?;
                tokio::io::copy_bidirectional(&mut client, &mut server).await
            });
        }
    });
    let server = ProcessId::of(server);
    while server.is_some_and(ProcessId::is_alive) {
        tokio::time::sleep(CHECK).await;
    }
    Ok(())
}

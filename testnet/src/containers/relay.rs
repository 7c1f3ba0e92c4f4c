//! Makes a loopback port of a host the same port of the machine, so that one kubeconfig works in
//! both networks.
//!
//! A socket stays in the network where it was created. The relay therefore runs on the host, and
//! inherits a socket of the machine as its standard input.

use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use nix::sys::socket::{SockType, getsockopt, sockopt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};

use super::Host;
use crate::process::{self, LOOK, ProcessId};

/// How often a relay checks that its server still runs.
const CHECK: Duration = Duration::from_millis(100);
/// How long a relay waits for the answer to a datagram.
const ANSWER_WITHIN: Duration = Duration::from_secs(5);
/// The size of the largest datagram.
const DATAGRAM_MAX: usize = 65_535;

/// The protocol of a relayed port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    /// Connections.
    Tcp,
    /// Datagrams that get at most one answer each, as in DNS.
    Udp,
}

/// Starts a relay to the port of `server`. It ends with the server, so that the port refuses
/// connections again. `testnet` is the program `krake-testnet`.
///
/// # Errors
/// When the port is in use on the machine.
pub fn start(
    host: Host,
    testnet: &Path,
    (server, port): (ProcessId, u16),
    protocol: Protocol,
    log: &Path,
) -> anyhow::Result<ProcessId> {
    let address = (Ipv4Addr::LOCALHOST, port);
    let socket = match protocol {
        Protocol::Tcp => std::net::TcpListener::bind(address).map(OwnedFd::from),
        Protocol::Udp => std::net::UdpSocket::bind(address).map(OwnedFd::from),
    };
    let socket = socket.with_context(|| format!("cannot listen at port {port}"))?;
    let mut command = host.command(testnet)?;
    command.args(["relay", &server.pid.to_string()]);
    process::detach(command, socket.into(), log)
}

/// Passes connections or datagrams on until the process `server` has ended, and no successor has
/// its port.
///
/// # Errors
/// When the standard input is not a socket that listens.
pub async fn run(server: u32) -> anyhow::Result<()> {
    let socket = std::io::stdin().as_fd().try_clone_to_owned()?;
    let is_udp = getsockopt(&socket, sockopt::SockType)? == SockType::Datagram;
    let address = match is_udp {
        true => relay_datagrams(socket.into())?,
        false => relay_connections(socket.into())?,
    };
    let is_held = || match is_udp {
        true => std::net::UdpSocket::bind(address).is_err(),
        false => std::net::TcpListener::bind(address).is_err(),
    };
    let server = ProcessId::of(server);
    while server.is_some_and(ProcessId::is_alive) || is_held() {
        tokio::time::sleep(CHECK).await;
    }
    Ok(())
}

fn relay_connections(listener: std::net::TcpListener) -> std::io::Result<SocketAddr> {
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
    Ok(address)
}

fn relay_datagrams(socket: std::net::UdpSocket) -> std::io::Result<SocketAddr> {
    socket.set_nonblocking(true)?;
    let (address, socket) = (socket.local_addr()?, Arc::new(UdpSocket::from_std(socket)?));
    tokio::spawn(async move {
        let mut buffer = vec![0; DATAGRAM_MAX];
        loop {
            let Ok((length, client)) = socket.recv_from(&mut buffer).await else {
                tokio::time::sleep(LOOK).await;
                continue;
            };
            let (socket, question) = (Arc::clone(&socket), buffer[..length].to_vec());
            tokio::spawn(async move {
                let answer = ask(address, &question).await?;
                socket.send_to(&answer, client).await
            });
        }
    });
    Ok(address)
}

/// Sends a datagram from a socket of its own, so that the answer belongs to one client.
async fn ask(server: SocketAddr, question: &[u8]) -> std::io::Result<Vec<u8>> {
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    socket.connect(server).await?;
    socket.send(question).await?;
    let mut answer = Vec::with_capacity(DATAGRAM_MAX);
    tokio::time::timeout(ANSWER_WITHIN, socket.recv_buf(&mut answer)).await??;
    Ok(answer)
}

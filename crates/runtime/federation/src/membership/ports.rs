//! Lets a member try the ports of a new site from outside.
//!
//! The new site says a random word at each port, and the member tells only where it has heard that
//! word. So an invitation cannot be used to find out what else the member's network has.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use anyhow::{Context as _, bail};
use futures::future::join_all;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use super::invitations::require_open;
use super::joining::{contacts_of, invitation_of, outside};
use crate::federation::Federation;
use crate::rpc::{self, JoinReply, Knock, PortTrial};

/// The most ports of one trial.
const PORTS_MAX: usize = 12;
/// How long a member waits for the word.
const PORT_TIME: Duration = Duration::from_secs(3);
/// The pause between two datagrams.
const REPEAT_TIME: Duration = Duration::from_millis(500);
/// How long the new site waits for a member.
const TRIAL_TIME: Duration = Duration::from_secs(10);
/// The datagram with which a member asks. It is longer than the answer.
const QUESTION: &[u8] = b"krake: is this port open?";

type Word = [u8; 16];

/// Tries the ports for a node with an invitation.
///
/// # Errors
/// When the invitation cannot be used, or there are too many ports.
pub async fn answer(federation: &Federation, trial: &PortTrial) -> Result<JoinReply, String> {
    require_open(federation, &trial.invitation)?;
    if trial.ports.len() > PORTS_MAX {
        return Err(format!("a member tries at most {PORTS_MAX} ports"));
    }
    let end = Instant::now() + PORT_TIME;
    let tried = trial.ports.iter().map(async |(address, is_udp)| {
        let heard = timeout_at(end, listen_to(address, *is_udp)).await;
        let is_open = heard == Ok(Some(trial.word));
        if !is_open {
            // The time of the answer must not tell a closed port from that of another program.
            sleep_until(end).await;
        }
        is_open
    });
    Ok(JoinReply::Ports(
        federation.site.to_string(),
        join_all(tried).await,
    ))
}

async fn listen_to(address: &str, is_udp: bool) -> Option<Word> {
    let mut word = Word::default();
    if !is_udp {
        TcpStream::connect(address)
            .await
            .ok()?
            .read_exact(&mut word)
            .await
            .ok()?;
        return Some(word);
    }
    let mut asked = JoinSet::new();
    for to in tokio::net::lookup_host(address).await.ok()?.take(4) {
        asked.spawn(async move {
            let any: IpAddr = match to.is_ipv4() {
                true => Ipv4Addr::UNSPECIFIED.into(),
                false => Ipv6Addr::UNSPECIFIED.into(),
            };
            let socket = UdpSocket::bind((any, 0)).await.ok()?;
            loop {
                socket.send_to(QUESTION, to).await.ok()?;
                if let Ok(Ok(_)) = timeout(REPEAT_TIME, socket.recv(&mut word)).await {
                    return Some(word);
                }
            }
        });
    }
    loop {
        if let Ok(Some(word)) = asked.join_next().await? {
            return Some(word);
        }
    }
}

/// Says the word at a port, until `speakers` ends.
async fn speak(port: &Port, word: Word, speakers: &mut JoinSet<()>) -> std::io::Result<()> {
    if port.is_udp {
        let socket = UdpSocket::bind(port.listen).await?;
        speakers.spawn(async move {
            let mut heard = [0; 64];
            while let Ok((count, from)) = socket.recv_from(&mut heard).await {
                if heard[..count] == *QUESTION {
                    let _ = socket.send_to(&word, from).await;
                }
            }
        });
    } else {
        let listener = TcpListener::bind(port.listen).await?;
        speakers.spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let _ = stream.write_all(&word).await;
            }
        });
    }
    Ok(())
}

/// A port of a new site.
#[derive(Debug)]
pub struct Port {
    /// Where the site listens.
    pub listen: SocketAddr,
    /// `HOST:PORT` as others are told.
    pub told: String,
    /// Whether it is for UDP. Otherwise it is for TCP.
    pub is_udp: bool,
}

/// Has a member try the ports of this machine. Returns its site, and whether each port is open.
///
/// # Errors
/// When a port is in use, or no member of this version answers.
pub async fn try_from_outside(token: &str, ports: &[Port]) -> anyhow::Result<(String, Vec<bool>)> {
    let ((signed, invitation), word) = (invitation_of(token)?, rand::random());
    let (network, contacts) = (
        outside(&invitation, rand::random()).await?,
        contacts_of(&invitation),
    );
    let first = network.first_to_answer(&contacts, TRIAL_TIME).await;
    let member = &contacts[first.context("no member answers")?];
    let mut speakers = JoinSet::new();
    for port in ports {
        let failed = || format!("cannot listen at {}", port.listen);
        speak(port, word, &mut speakers)
            .await
            .with_context(failed)?;
    }
    let knock = rpc::encode(&Knock::TryPorts(Box::new(PortTrial {
        invitation: signed,
        ports: ports
            .iter()
            .map(|port| (port.told.clone(), port.is_udp))
            .collect(),
        word,
    })))?;
    let answer = network
        .join(member.node, &member.addresses, &knock, TRIAL_TIME)
        .await;
    speakers.shutdown().await;
    match rpc::decode(&answer.context("the member has refused")?)? {
        JoinReply::Ports(site, open) => Ok((site, open)),
        _ => bail!("the member has answered another question"),
    }
}

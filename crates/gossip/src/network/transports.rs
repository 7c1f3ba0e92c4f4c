//! Chooses the addresses and transports at which a member is dialled (ADR 0013).

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use libp2p::PeerId;
use libp2p::core::Multiaddr;
use libp2p::multiaddr::Protocol;
use libp2p::swarm::DialError;
use tracing::debug;

/// A member on the same link is dialled over TCP only. If it refuses, every 40th dial, that is
/// every 20 s, also tries QUIC, because something in between may be refusing TCP.
///
/// QUIC is not tried more often: the library waits 5 s for an answer, and a member that returns in
/// that time would then be connected over QUIC.
const QUIC_EVERY: u32 = 40;
/// TCP counts as blocked after one timeout, or after this many other failures in a row. A single
/// handshake also fails when a member restarts, which would then stay connected over QUIC.
const FAILURES_MAX: u32 = 3;
/// An address where another node answered is left out for this many dials, that is 10 minutes. If
/// the right member comes back there earlier, it dials this node.
const MISTAKEN_EVERY: u32 = 1200;

/// The networks that this node is attached to: its own machine and its links, without
/// point-to-point tunnels.
pub(super) struct Links(Vec<IpNet>);

impl Links {
    /// Reads the networks from the operating system. If that fails, there are none.
    pub(super) fn read() -> Self {
        let interfaces = if_addrs::get_if_addrs().unwrap_or_else(|error| {
            debug!(%error, "cannot read the network interfaces; dialling every member as if it were far away");
            Vec::new()
        });
        let near = interfaces.iter().filter(|interface| !interface.is_p2p());
        let networks = near.filter_map(|interface| match &interface.addr {
            if_addrs::IfAddr::V4(own) => IpNet::new(own.ip.into(), own.prefixlen).ok(),
            if_addrs::IfAddr::V6(own) => IpNet::new(own.ip.into(), own.prefixlen).ok(),
        });
        // Without a netmask, every address would count as near.
        Self(
            networks
                .filter(|network| network.prefix_len() > 0)
                .collect(),
        )
    }

    fn has(&self, ip: IpAddr) -> bool {
        self.0.iter().any(|network| network.contains(&ip))
    }

    /// The addresses that are on one of these networks.
    pub(super) fn near(&self, addresses: &[String]) -> Vec<SocketAddr> {
        let parsed = addresses.iter().filter_map(|address| address.parse().ok());
        parsed.filter(|at: &SocketAddr| self.has(at.ip())).collect()
    }
}

/// The results of the last dials of a peer over TCP.
#[derive(Debug, Clone, Copy, Default)]
struct Tcp {
    /// The number of refused dials in a row.
    refused: u32,
    /// The number of dials in a row that failed without an answer that the port is closed.
    failed: u32,
}

/// The addresses of a peer where another node answered. Private addresses, for example, exist in
/// many networks.
#[derive(Debug, Default)]
struct Mistaken {
    at: BTreeSet<String>,
    /// The number of dials that left such an address out.
    spared: u32,
}

/// What earlier dials have shown about each peer.
#[derive(Default)]
pub(super) struct Dials {
    tcp: BTreeMap<PeerId, Tcp>,
    mistaken: BTreeMap<PeerId, Mistaken>,
}

/// How to dial a peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Dial {
    /// The addresses to dial, best first.
    pub(super) addresses: Vec<Multiaddr>,
    /// Whether each address is tried only after the one before has failed.
    pub(super) in_order: bool,
}

impl Dials {
    /// Decides how to dial a peer that listens at these addresses.
    ///
    /// On the same link, it uses TCP, which takes less CPU. Elsewhere, it uses QUIC, or TCP if QUIC
    /// is blocked.
    ///
    /// Addresses where another node answered are left out: that node would answer first again, and
    /// take each dial for a sign of life.
    pub(super) fn dial(&mut self, peer: &PeerId, addresses: &[SocketAddr], links: &Links) -> Dial {
        let mut split = addresses.to_vec();
        if let Some(mistaken) = self.mistaken.get_mut(peer) {
            let is_other = |at: &SocketAddr| mistaken.at.contains(&place(&tcp(at)));
            let any = split.iter().any(is_other);
            if any && mistaken.spared >= MISTAKEN_EVERY {
                self.mistaken.remove(peer);
            } else {
                split.retain(|at| !is_other(at));
                mistaken.spared += u32::from(any);
            }
        }
        let split = split.into_iter();
        let (near, far): (Vec<_>, Vec<_>) = split.partition(|at| links.has(at.ip()));
        let seen = self.tcp.get(peer).copied().unwrap_or_default();
        let quic_too = seen.failed >= FAILURES_MAX || seen.refused % QUIC_EVERY == QUIC_EVERY - 1;
        let mut addresses: Vec<Multiaddr> = near.iter().map(tcp).collect();
        let in_order = !near.is_empty() && !quic_too;
        if quic_too {
            addresses.extend(near.iter().map(quic));
        }
        addresses.extend(far.iter().flat_map(|at| [quic(at), tcp(at)]));
        Dial {
            addresses,
            in_order,
        }
    }

    /// Records a connection. One over TCP shows that TCP works, so earlier failures are forgotten.
    pub(super) fn connected(&mut self, peer: &PeerId, over_quic: bool) {
        if !over_quic {
            self.tcp.remove(peer);
        }
    }

    pub(super) fn failed(&mut self, peer: PeerId, error: &DialError) {
        let seen = self.tcp.entry(peer).or_default();
        match error {
            DialError::Transport(attempts) => {
                let over_tcp =
                    |address: &Multiaddr| address.iter().any(|p| matches!(p, Protocol::Tcp(_)));
                let tried = attempts.iter().filter(|(address, _)| over_tcp(address));
                // The system's error is inside wrappers that print it, but are not its source.
                let errors = tried.map(|(_, error)| format!("{error:?}"));
                let (refused, others): (Vec<_>, Vec<_>) =
                    errors.partition(|error| error.contains("ConnectionRefused"));
                let is_late =
                    |error: &String| error.contains("Timeout") || error.contains("TimedOut");
                if others.iter().any(is_late) {
                    seen.failed = FAILURES_MAX;
                } else if !others.is_empty() {
                    seen.failed = seen.failed.saturating_add(1);
                } else if !refused.is_empty() {
                    seen.failed = 0;
                }
                if !refused.is_empty() {
                    seen.refused = seen.refused.wrapping_add(1);
                }
            }
            // Another node has that address.
            DialError::WrongPeerId { address, .. } | DialError::LocalPeerId { address } => {
                let mistaken = self.mistaken.entry(peer).or_default();
                mistaken.at.insert(place(address));
                mistaken.spared = 0;
            }
            // The peer was not dialled, or the dial was cancelled.
            _ => {}
        }
    }

    /// Forgets peers that are no longer members.
    pub(super) fn retain(&mut self, keep: impl Fn(&PeerId) -> bool) {
        self.tcp.retain(|peer, _| keep(peer));
        self.mistaken.retain(|peer, _| keep(peer));
    }
}

/// The host and port of an address, without the transport.
fn place(address: &Multiaddr) -> String {
    let mut parts = address.iter();
    let host = parts
        .next()
        .map_or_else(String::new, |host| host.to_string());
    let port = parts.find_map(|part| match part {
        Protocol::Tcp(port) | Protocol::Udp(port) => Some(port),
        _ => None,
    });
    format!("{host}:{}", port.unwrap_or_default())
}

fn quic(at: &SocketAddr) -> Multiaddr {
    Multiaddr::from(at.ip())
        .with(Protocol::Udp(at.port()))
        .with(Protocol::QuicV1)
}

fn tcp(at: &SocketAddr) -> Multiaddr {
    Multiaddr::from(at.ip()).with(Protocol::Tcp(at.port()))
}

#[cfg(test)]
mod tests {
    use std::io;

    use libp2p::core::transport::TransportError;

    use super::*;

    fn dialled(dials: &mut Dials, peer: &PeerId, addresses: &[&str]) -> Vec<String> {
        let links = ["127.0.0.1/8", "10.1.2.3/24", "fd00::1/64"];
        let links = Links(links.map(|link| link.parse().unwrap()).to_vec());
        let addresses = Vec::from_iter(addresses.iter().map(|at| at.parse().unwrap()));
        let dial = dials.dial(peer, &addresses, &links);
        dial.addresses.iter().map(ToString::to_string).collect()
    }

    /// The error of a dial over TCP that failed in this way, while QUIC got no answer.
    fn failure(kind: io::ErrorKind) -> DialError {
        let wrapped = |kind| io::Error::other(io::Error::other(io::Error::from(kind)));
        let attempt = |at: &str, kind| (at.parse().unwrap(), TransportError::Other(wrapped(kind)));
        DialError::Transport(vec![
            attempt("/ip4/127.0.0.1/tcp/1", kind),
            attempt("/ip4/127.0.0.1/udp/1/quic-v1", io::ErrorKind::TimedOut),
        ])
    }

    #[test]
    fn near_members_are_dialled_over_tcp_and_others_over_quic_first() {
        let (mut dials, peer) = (Dials::default(), PeerId::random());
        let mut of = |addresses: &[&str]| dialled(&mut dials, &peer, addresses);
        assert_eq!(of(&["127.0.0.2:7070"]), ["/ip4/127.0.0.2/tcp/7070"]);
        assert_eq!(of(&["10.1.2.200:1"]), ["/ip4/10.1.2.200/tcp/1"]);
        assert_eq!(of(&["[fd00::9]:1"]), ["/ip6/fd00::9/tcp/1"]);
        let far = ["/ip4/10.1.3.1/udp/1/quic-v1", "/ip4/10.1.3.1/tcp/1"];
        assert_eq!(of(&["10.1.3.1:1"]), far);
        // The address on the link comes first, although another node may have it there.
        let both = of(&["10.1.3.1:1", "10.1.2.200:1"]);
        assert_eq!(both, ["/ip4/10.1.2.200/tcp/1", far[0], far[1]]);
    }

    #[test]
    fn quic_is_tried_where_tcp_is_blocked() {
        let (mut dials, peer) = (Dials::default(), PeerId::random());
        let tries_quic = |dials: &mut Dials| dialled(dials, &peer, &["127.0.0.1:1"]).len() == 2;
        let refused = failure(io::ErrorKind::ConnectionRefused);
        let tried: Vec<bool> = (0..2 * QUIC_EVERY)
            .map(|_| {
                let tried = tries_quic(&mut dials);
                dials.failed(peer, &refused);
                tried
            })
            .collect();
        let wanted = (1..=2 * QUIC_EVERY).map(|number| number % QUIC_EVERY == 0);
        assert!(tried.into_iter().eq(wanted));

        dials.connected(&peer, false);
        dials.failed(peer, &failure(io::ErrorKind::TimedOut));
        assert!(tries_quic(&mut dials));
        dials.failed(peer, &DialError::Aborted);
        assert!(tries_quic(&mut dials), "it was not dialled");
        dials.connected(&peer, true);
        assert!(tries_quic(&mut dials), "that says nothing of TCP");
        dials.connected(&peer, false);
        for _ in 0..FAILURES_MAX {
            assert!(!tries_quic(&mut dials), "it may be restarting");
            dials.failed(peer, &failure(io::ErrorKind::ConnectionReset));
        }
        assert!(tries_quic(&mut dials));
    }

    #[test]
    fn an_address_where_another_node_answers_is_left_out() {
        let (mut dials, peer) = (Dials::default(), PeerId::random());
        let (private, public) = ("10.1.2.9:1", "192.0.2.1:1");
        let far = ["/ip4/192.0.2.1/udp/1/quic-v1", "/ip4/192.0.2.1/tcp/1"];
        let other = |address: &str| DialError::WrongPeerId {
            obtained: PeerId::random(),
            address: address.parse().unwrap(),
        };
        dials.failed(peer, &other("/ip4/10.1.2.9/udp/1/quic-v1"));
        assert_eq!(dialled(&mut dials, &peer, &[private, public]), far);
        dials.failed(peer, &other(far[1]));
        for _ in 0..MISTAKEN_EVERY {
            assert!(dialled(&mut dials, &peer, &[private, public]).is_empty());
        }
        assert_eq!(dialled(&mut dials, &peer, &[private, public]).len(), 3);
        // The peer may have a new address.
        dials.failed(peer, &other(far[1]));
        assert_eq!(dialled(&mut dials, &peer, &["192.0.2.7:1"]).len(), 2);
    }

    #[test]
    fn this_machine_is_on_its_own_link() {
        assert!(Links::read().has([127, 0, 0, 1].into()));
    }
}

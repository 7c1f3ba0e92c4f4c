//! The types that users of this crate pass to the network and get from it.

use std::net::SocketAddr;
use std::sync::atomic::AtomicU64;

use async_trait::async_trait;
use krake_model::ids::{FederationId, NodeId};
use libp2p::PeerId;
use thiserror::Error;

/// The configuration of the network.
pub struct NetworkConfig {
    /// The node's Ed25519 secret key. It is wiped after use.
    pub secret_key: [u8; 32],
    /// The federation of this node. Reports of other federations are ignored.
    pub federation: FederationId,
    /// Addresses to listen at, each for both TCP and QUIC (UDP) on the same port. May be empty.
    pub listen: Vec<SocketAddr>,
    /// The largest number of connections at a time.
    pub connections_max: u32,
}

/// Why the network could not start.
#[derive(Debug, Error)]
pub enum NetworkError {
    /// The node cannot listen at an address.
    #[error(
        "cannot listen at {address} for other nodes (peers.listen): {reason}; stop the process that uses it, or set another address"
    )]
    Listen {
        /// The address.
        address: SocketAddr,
        /// The error of the operating system.
        reason: String,
    },
    /// Another part of the network could not be set up.
    #[error("the network cannot start: {0}")]
    Start(String),
}

/// A member to connect to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    /// The id of the member.
    pub node: NodeId,
    /// The addresses where it listens for TCP and QUIC, as `IP:PORT` or `HOST:PORT`.
    pub addresses: Vec<String>,
}

/// Handles the frames and requests that arrive from other nodes.
#[async_trait]
pub trait Handler: Send + Sync + 'static {
    /// Handles a consensus frame from a member. Must not block.
    fn frame(&self, from: NodeId, bytes: &[u8]);
    /// Answers a request from a member.
    ///
    /// # Errors
    /// A text that is sent back as the reason.
    async fn call(&self, from: NodeId, bytes: &[u8]) -> Result<Vec<u8>, String>;
    /// Answers a request to join. The sender is usually not a member.
    ///
    /// # Errors
    /// A text that is sent back as the reason.
    async fn join(&self, from: NodeId, bytes: &[u8]) -> Result<Vec<u8>, String>;
    /// Takes a tunnel that a member has opened. Must not block.
    fn tunnel(&self, from: NodeId, tunnel: tokio::io::DuplexStream) {
        let _ = (from, tunnel);
    }
}

/// Counters of the traffic with other members since the start.
#[derive(Debug, Default)]
pub struct Traffic {
    /// Consensus frames that arrived.
    pub frames: AtomicU64,
    /// Consensus frames to others that were dropped because the queue was full.
    pub frames_dropped: AtomicU64,
    /// Requests that arrived, including pings.
    pub questions: AtomicU64,
    /// Gossiped reports that were new to this node.
    pub reports: AtomicU64,
    /// Connections that this node or its peers made, without direct connections.
    pub connections: AtomicU64,
    /// The part of `connections` that uses QUIC. The others use TCP.
    pub quic_connections: AtomicU64,
    /// Additional connections that only carry consensus frames.
    pub direct_connections: AtomicU64,
}

/// The libp2p id of a node; `None` if the id is not an Ed25519 key.
pub(crate) fn peer_id(node: NodeId) -> Option<PeerId> {
    PeerId::from_bytes(&node.to_peer_id_bytes()).ok()
}

/// The node of a peer; `None` if its key is not an Ed25519 key.
pub(crate) fn node_id(peer: &PeerId) -> Option<NodeId> {
    NodeId::from_peer_id_bytes(&peer.to_bytes())
}

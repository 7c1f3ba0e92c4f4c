//! Requests to other nodes, and the consensus' way to send its bytes.

use std::sync::OnceLock;
use std::time::Duration;

use async_trait::async_trait;
use krake_consensus::Transport;
use krake_gossip::Network;
use krake_model::NodeId;

use super::{Reply, Request, decode, encode};

/// First byte of a request to the consensus of another node.
pub const FOR_CONSENSUS: u8 = 0;
/// First byte of a [`Request`].
pub const FOR_NODE: u8 = 1;
/// How long another node may take to answer.
const ANSWER_TIME: Duration = Duration::from_secs(3);

fn addressed(receiver: u8, bytes: &[u8]) -> Vec<u8> {
    [&[receiver][..], bytes].concat()
}

/// Sends the consensus' bytes over the network, once there is one.
#[derive(Debug, Default)]
pub struct NetworkTransport {
    network: OnceLock<Network>,
}

impl NetworkTransport {
    /// Sets the network. Until then nothing is sent.
    pub fn connect(&self, network: Network) {
        let _ = self.network.set(network);
    }
}

#[async_trait]
impl Transport for NetworkTransport {
    fn send(&self, to: NodeId, frame: Vec<u8>) -> bool {
        self.network
            .get()
            .is_some_and(|network| network.send_frame(to, frame))
    }

    async fn call(&self, to: NodeId, bytes: Vec<u8>, timeout: Duration) -> Result<Vec<u8>, String> {
        let network = self.network.get().ok_or("the network has not started")?;
        network
            .call_once(to, &addressed(FOR_CONSENSUS, &bytes), timeout)
            .await
            .map_err(|error| error.to_string())
    }
}

/// The transport of a catalog that is written before its node runs.
pub struct NoTransport;

#[async_trait]
impl Transport for NoTransport {
    fn send(&self, _to: NodeId, _frame: Vec<u8>) -> bool {
        false
    }

    async fn call(&self, _: NodeId, _: Vec<u8>, _: Duration) -> Result<Vec<u8>, String> {
        Err("there is no other node yet".to_owned())
    }
}

/// Sends a request to another node, and waits 3 s for the reply.
///
/// # Errors
/// Why there is no reply, as text.
pub async fn ask(network: &Network, to: NodeId, request: &Request) -> Result<Reply, String> {
    ask_within(network, to, request, ANSWER_TIME).await
}

/// Sends a request that takes longer.
///
/// # Errors
/// Why there is no reply, as text.
pub async fn ask_within(
    network: &Network,
    to: NodeId,
    request: &Request,
    time: Duration,
) -> Result<Reply, String> {
    let bytes = encode(request).map_err(|error| error.to_string())?;
    let answer = network
        .call(to, &addressed(FOR_NODE, &bytes), time)
        .await
        .map_err(|error| error.to_string())?;
    decode(&answer).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_byte_says_who_receives_a_request() {
        assert_eq!(addressed(FOR_CONSENSUS, b"x"), b"\x00x");
        assert_eq!(addressed(FOR_NODE, b"x"), b"\x01x");
    }
}

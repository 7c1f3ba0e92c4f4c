//! Sends and receives consensus frames.
//!
//! Frames to a member stay in order. They use a stream of the swarm or, while there are many, a
//! direct connection. They can only overtake each other when they switch between the two.

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures::io::BufReader;
use futures::{AsyncRead, StreamExt};
use krake_model::backoff::Backoff;
use krake_model::ids::NodeId;
use libp2p::{PeerId, Stream};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tracing::debug;

use super::direct::dial;
use super::queue::Queue;
use super::shared::Shared;
use super::transports::Links;
use super::upgrade::{Accepted, Dialler};
use crate::streams::{self, CALL_BYTES_MAX, Gathered};
use crate::types::{Handler, node_id};

/// How long to wait after a direct connection ended before the next one is dialled. The time
/// doubles with each connection that fails.
const WAIT_MIN: Duration = Duration::from_secs(1);
/// The longest wait after direct connections that failed.
const WAIT_MAX: Duration = Duration::from_secs(60);
/// A direct connection that lasted this long was not a failure.
const LASTING: Duration = Duration::from_secs(10);
/// How often the node checks whether a direct connection is still busy enough to keep.
const QUIET_TIME: Duration = Duration::from_secs(60);
/// How long to wait for the swarm's connection with the sender: the first frame may arrive earlier.
const ACQUAINTANCE_TIME: Duration = Duration::from_secs(3);

/// The outboxes of all members that this node sends frames to.
pub(super) struct Outboxes {
    open: Mutex<BTreeMap<NodeId, Arc<Outbox>>>,
    runtime: Handle,
    streams: libp2p_stream::Control,
    dialler: Arc<Dialler>,
}

impl Outboxes {
    /// Starts without any outbox; `runtime` will run their tasks.
    pub(super) fn new(runtime: Handle, streams: libp2p_stream::Control, dialler: Dialler) -> Self {
        Self {
            open: Mutex::default(),
            runtime,
            streams,
            dialler: Arc::new(dialler),
        }
    }

    /// The outbox of a member, which is created if necessary. `None`: the member is not connected.
    ///
    /// The caller may be a thread outside the runtime.
    pub(super) fn get(&self, shared: &Arc<Shared>, to: (NodeId, PeerId)) -> Option<Arc<Outbox>> {
        let mut open = self.open.lock();
        // A closed connection is removed from `connected` first and from here second, so that no
        // outbox is left behind.
        if !shared.connected.borrow().contains(&to.0) {
            return None;
        }
        let outbox = open.entry(to.0).or_insert_with(|| {
            let queue = Arc::<Queue>::default();
            let writing = write_frames(Arc::clone(&queue), self.streams.clone(), to.1);
            let dialler = Arc::clone(&self.dialler);
            let keeping = keep_direct(Arc::clone(&queue), Arc::downgrade(shared), dialler, to);
            let tasks = [
                self.runtime.spawn(writing).abort_handle(),
                self.runtime.spawn(keeping).abort_handle(),
            ];
            Arc::new(Outbox { queue, tasks })
        });
        Some(Arc::clone(outbox))
    }

    /// Removes the outbox of a member that is no longer connected.
    pub(super) fn remove(&self, node: &NodeId) {
        self.open.lock().remove(node);
    }

    /// Removes the outboxes of all other nodes.
    pub(super) fn retain(&self, keep: impl Fn(&NodeId) -> bool) {
        self.open.lock().retain(|node, _| keep(node));
    }
}

/// The queue of frames to one member, with the tasks that send them. Dropping it ends the tasks.
pub(super) struct Outbox {
    queue: Arc<Queue>,
    tasks: [AbortHandle; 2],
}

impl Outbox {
    /// Sends a frame after all earlier ones, without waiting. `false`: the queue is full.
    pub(super) fn push(&self, frame: Vec<u8>) -> bool {
        self.queue.push(frame)
    }
}

impl Drop for Outbox {
    fn drop(&mut self) {
        for task in &self.tasks {
            task.abort();
        }
    }
}

/// Writes frames to a stream while there is no direct connection.
async fn write_frames(queue: Arc<Queue>, mut control: libp2p_stream::Control, peer: PeerId) {
    let mut stream: Option<Stream> = None;
    let mut gathered = Gathered::default();
    loop {
        if !queue.needs_stream() {
            queue.changed().await;
            continue;
        }
        if stream.is_none() {
            match streams::open(&mut control, peer, streams::FRAMES).await {
                Ok(opened) => stream = Some(opened),
                Err(error) => debug!(%peer, error, "no stream for frames"),
            }
            // A direct connection may exist by now.
            if !queue.needs_stream() {
                continue;
            }
        }
        let Some(open) = stream.as_mut() else {
            // The frames are out of date, and Raft sends again.
            queue.clear();
            tokio::time::sleep(Duration::from_millis(100)).await;
            continue;
        };
        queue.gather(&mut gathered);
        if let Err(error) = gathered.write(open).await {
            debug!(%peer, %error, "the stream for frames broke");
            stream = None;
        }
    }
}

/// Keeps a direct connection to one member while there are many frames for it, if the member is on
/// the same link as this node.
async fn keep_direct(
    queue: Arc<Queue>,
    shared: Weak<Shared>,
    dialler: Arc<Dialler>,
    (node, peer): (NodeId, PeerId),
) {
    let mut backoff = Backoff::new(WAIT_MIN, WAIT_MAX);
    loop {
        poll_fn(|cx| queue.poll_wanted(cx)).await;
        let addresses = {
            let Some(shared) = shared.upgrade() else {
                return;
            };
            let peers = shared.peers.read();
            let known = peers.iter().find(|known| known.node == node);
            known.map_or_else(Vec::new, |known| Links::read().near(&known.addresses))
        };
        match dial(&dialler, peer, addresses).await {
            Ok(direct) => {
                let since = Instant::now();
                queue.set_direct(direct);
                if let Some(shared) = shared.upgrade() {
                    shared.count_direct();
                }
                loop {
                    let lost = poll_fn(|cx| queue.poll_keep(cx));
                    let ended = tokio::time::timeout(QUIET_TIME, lost).await;
                    if ended.is_ok() || queue.end_if_quiet() {
                        break;
                    }
                }
                if since.elapsed() > LASTING {
                    backoff.reset();
                }
            }
            Err(reason) => debug!(%peer, reason, "no direct connection for frames"),
        }
        tokio::time::sleep(backoff.next_pause()).await;
    }
}

/// Reads frames from the direct connections that members make, only from the newest one of each
/// member.
pub(super) async fn take_direct(
    mut accepted: Accepted,
    shared: Weak<Shared>,
    handler: Arc<dyn Handler>,
) {
    let mut readers = BTreeMap::<NodeId, AbortHandle>::new();
    while let Some((peer, stream)) = accepted.recv().await {
        let (Some(strong), Some(node)) = (shared.upgrade(), node_id(&peer)) else {
            continue;
        };
        if !strong.is_member(&peer) {
            debug!(%peer, "refused a direct connection from a node that is not a member");
            continue;
        }
        strong.count_direct();
        let connected = strong.connected.subscribe();
        let reading = read_frames(
            stream,
            peer,
            Weak::clone(&shared),
            Arc::clone(&handler),
            Shared::heard_directly,
        );
        let reader = tokio::spawn(while_connected(connected, node, reading));
        readers.retain(|_, reader| !reader.is_finished());
        if let Some(older) = readers.insert(node, reader.abort_handle()) {
            older.abort();
        }
    }
}

/// Reads while the member is connected through the swarm, which detects lost and blocked peers. A
/// direct connection cannot: this node never sends anything over it.
async fn while_connected(
    mut connected: watch::Receiver<BTreeSet<NodeId>>,
    node: NodeId,
    reading: impl Future<Output = ()>,
) {
    let met = connected.wait_for(|set| set.contains(&node));
    match tokio::time::timeout(ACQUAINTANCE_TIME, met).await {
        Ok(Ok(_)) => {}
        _ => return,
    }
    tokio::select! {
        () = reading => {}
        _ = connected.wait_for(|set| !set.contains(&node)) => {}
    }
}

pub(super) async fn take_frames(
    mut incoming: libp2p_stream::IncomingStreams,
    shared: Arc<Shared>,
    handler: Arc<dyn Handler>,
) {
    while let Some((peer, stream)) = incoming.next().await {
        let (shared, handler) = (Arc::downgrade(&shared), Arc::clone(&handler));
        let stream = BufReader::with_capacity(streams::READ_BYTES, stream);
        tokio::spawn(read_frames(stream, peer, shared, handler, Shared::heard));
    }
}

/// Passes the frames of a member to the handler, until the stream ends or the peer is no longer a
/// member.
///
/// `stream` must be buffered. `heard` records a sign of life.
async fn read_frames(
    mut stream: impl AsyncRead + Unpin,
    peer: PeerId,
    shared: Weak<Shared>,
    handler: Arc<dyn Handler>,
    heard: fn(&Shared, NodeId),
) {
    let Some(node) = node_id(&peer) else {
        return;
    };
    let mut bytes = Vec::new();
    loop {
        match streams::read_into(&mut stream, &mut bytes, CALL_BYTES_MAX).await {
            Ok(Some(frame)) => {
                let Some(shared) = shared.upgrade() else {
                    return;
                };
                if !shared.is_member(&peer) {
                    return;
                }
                heard(&shared, node);
                shared.traffic.frames.fetch_add(1, Ordering::Relaxed);
                handler.frame(node, frame);
            }
            Ok(None) => return,
            Err(error) => {
                debug!(%peer, %error, "the frames of a peer ended");
                return;
            }
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]
mod tests {
    use std::sync::atomic::AtomicUsize;

    use async_trait::async_trait;
    use krake_model::ids::FederationId;
    use libp2p::identity;

    use super::super::direct::Direct;
    use super::*;
    use crate::types::peer_id;
    use crate::{Network, NetworkConfig, Peer};

    #[derive(Default)]
    struct Counter(AtomicUsize);

    #[async_trait]
    impl Handler for Counter {
        fn frame(&self, _: NodeId, _: &[u8]) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }

        async fn call(&self, _: NodeId, _: &[u8]) -> Result<Vec<u8>, String> {
            Err("not expected".to_owned())
        }

        async fn join(&self, _: NodeId, _: &[u8]) -> Result<Vec<u8>, String> {
            Err("not expected".to_owned())
        }
    }

    /// Writes a frame and waits until the other side has closed the connection.
    async fn is_turned_away(mut direct: Direct, within: Duration) {
        direct.gathered().push(&[b"frame"]);
        poll_fn(|cx| direct.poll_write(cx)).await.unwrap();
        let turned_away = poll_fn(|cx| direct.poll_closed(cx));
        tokio::time::timeout(within, turned_away).await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn only_members_that_are_connected_are_heard() {
        let handler = Arc::<Counter>::default();
        let config = NetworkConfig {
            secret_key: [1; 32],
            federation: FederationId::from_bytes([3; 32]),
            listen: vec!["127.0.0.1:0".parse().unwrap()],
            connections_max: 10,
        };
        let network = Network::start(config, Arc::clone(&handler) as Arc<dyn Handler>)
            .await
            .unwrap();
        let at = network.listening().await;
        let there = peer_id(network.own()).unwrap();
        let key = identity::Keypair::generate_ed25519();
        let own = PeerId::from(key.public());
        let dialler = Dialler::new(&key).unwrap();

        let wrong = dial(&dialler, own, at.clone()).await.err().unwrap();
        assert!(wrong.contains(&there.to_string()), "{wrong}");
        let nowhere = dial(&dialler, there, Vec::new()).await.err().unwrap();
        assert!(nowhere.contains("no address"), "{nowhere}");

        let direct = dial(&dialler, there, at.clone()).await.unwrap();
        is_turned_away(direct, ACQUAINTANCE_TIME / 2).await;
        let member = Peer {
            node: node_id(&own).unwrap(),
            addresses: Vec::new(),
        };
        network.set_members(vec![member]).await;
        let direct = dial(&dialler, there, at).await.unwrap();
        let since = Instant::now();
        is_turned_away(direct, ACQUAINTANCE_TIME * 5).await;
        assert!(since.elapsed() > ACQUAINTANCE_TIME / 2, "it was waited for");
        assert_eq!(handler.0.load(Ordering::Relaxed), 0);
    }
}

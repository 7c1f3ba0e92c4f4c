//! The handle to the network, and in the submodules the tasks behind it.

mod abrupt;
mod any_port;
mod calls;
mod connections;
mod direct;
mod exchange;
mod frames;
mod joins;
mod names;
mod pinger;
mod queue;
mod relays;
mod round_trips;
mod shared;
mod swarm;
mod task;
mod transports;
mod tunnels;
mod upgrade;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use krake_model::codec;
use krake_model::ids::NodeId;
use krake_model::report::SignedReport;
use libp2p::multiaddr::Protocol;
use libp2p::{PeerId, identity};
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tracing::warn;

use self::calls::{Fault, Lines};
use self::exchange::EXCHANGE_VERSION;
use self::frames::Outboxes;
use self::pinger::Pinger;
use self::shared::{Heard, Shared};
use self::task::{Command, SwarmTask};
use self::upgrade::{Dialler, Upgrade};
use crate::behaviour::MemberSet;
use crate::streams::{self, CallError};
use crate::types::{Handler, NetworkConfig, NetworkError, Peer, Traffic, node_id, peer_id};
use crate::verdict::{self, Opinions};
use crate::view::{Seen, View};

/// How long a contact may take to answer before the next one is dialled, too.
const HEAD_START: Duration = Duration::from_secs(1);

/// The handle to the network; cheap to clone.
#[derive(Clone)]
pub struct Network {
    shared: Arc<Shared>,
    commands: mpsc::Sender<Command>,
    streams: libp2p_stream::Control,
    join: libp2p_stream::Control,
    runtime: tokio::runtime::Handle,
    lines: Arc<Lines>,
    outboxes: Arc<Outboxes>,
    /// The places of the tunnels that this node opens.
    tunnels: Arc<Semaphore>,
}

impl std::fmt::Debug for Network {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Network")
            .field("own", &self.shared.own)
            .finish_non_exhaustive()
    }
}

impl Network {
    /// Binds the addresses and starts the tasks, which end when the last handle is dropped.
    ///
    /// # Errors
    /// [`NetworkError::Listen`] if an address is in use or does not belong to this machine.
    pub async fn start(
        config: NetworkConfig,
        handler: Arc<dyn Handler>,
    ) -> Result<Self, NetworkError> {
        let members = MemberSet::default();
        let start = |reason: String| NetworkError::Start(reason);
        let mut secret = config.secret_key;
        let key = identity::Keypair::ed25519_from_bytes(&mut secret)
            .map_err(|error| start(error.to_string()))?;
        let dialler = Dialler::new(&key).map_err(start)?;
        let (upgrade, accepted) = Upgrade::new(&key).map_err(start)?;
        let mut swarm = swarm::build_swarm(&config, key, &members, upgrade)?;
        let own = node_id(swarm.local_peer_id())
            .ok_or_else(|| start("the key is not an Ed25519 key".to_owned()))?;
        swarm::listen(&mut swarm, &config.listen).await?;
        let mut streams = swarm.behaviour().members.inner.streams.new_control();
        let mut join = swarm.behaviour().join.new_control();
        let shared = Arc::new(Shared::new(own, config.federation, members));
        let (commands, receiver) = mpsc::channel(1024);
        let network = Self {
            shared: Arc::clone(&shared),
            commands,
            streams: streams.clone(),
            join: join.clone(),
            runtime: tokio::runtime::Handle::current(),
            lines: Arc::default(),
            tunnels: Arc::new(Semaphore::new(tunnels::TUNNELS_MAX)),
            outboxes: Arc::new(Outboxes::new(
                tokio::runtime::Handle::current(),
                streams.clone(),
                dialler,
            )),
        };
        let registered = |_| start("a protocol is registered twice".to_owned());
        let frames = streams.accept(streams::FRAMES).map_err(registered)?;
        let calls_incoming = streams.accept(streams::CALLS).map_err(registered)?;
        let reports = streams.accept(streams::REPORTS).map_err(registered)?;
        let joins = join.accept(streams::JOIN).map_err(registered)?;
        tokio::spawn(frames::take_frames(
            frames,
            Arc::clone(&shared),
            Arc::clone(&handler),
        ));
        tokio::spawn(frames::take_direct(
            accepted,
            Arc::downgrade(&shared),
            Arc::clone(&handler),
        ));
        tokio::spawn(calls::take_calls(
            calls_incoming,
            Arc::clone(&shared),
            Arc::clone(&handler),
        ));
        tokio::spawn(tunnels::take_tunnels(
            streams.accept(streams::TUNNELS).map_err(registered)?,
            Arc::clone(&shared),
            Arc::clone(&handler),
        ));
        tokio::spawn(exchange::take_reports(reports, Arc::clone(&shared)));
        tokio::spawn(joins::take_joins(joins, Arc::clone(&shared), handler));
        let (exchange, wanted) = mpsc::channel(64);
        let outboxes = Arc::clone(&network.outboxes);
        let pinger = Pinger::new(Arc::clone(&network.lines), streams.clone());
        let shared = Arc::downgrade(&shared);
        tokio::spawn(exchange::exchange_reports(
            wanted,
            Weak::clone(&shared),
            streams,
        ));
        tokio::spawn(SwarmTask::new(swarm, shared, outboxes, receiver, exchange, pinger).run());
        Ok(network)
    }

    /// This node's id.
    pub fn own(&self) -> NodeId {
        self.shared.own
    }

    /// Sets the members of the federation. The network dials them and closes connections with other
    /// nodes.
    pub async fn set_members(&self, peers: Vec<Peer>) {
        {
            let ids: BTreeSet<NodeId> = peers.iter().map(|peer| peer.node).collect();
            *self.shared.members.write() = ids.iter().filter_map(|id| peer_id(*id)).collect();
            let mut heard = self.shared.heard.write();
            // A member that joined just now may not run yet. Until it is heard, it does not count
            // towards the majority that this node must hear.
            let has_met = heard.is_empty();
            heard.retain(|id, _| ids.contains(id));
            for id in &ids {
                heard.entry(*id).or_insert_with(|| Heard {
                    has_met,
                    is_known: false,
                    ..Heard::now()
                });
            }
            drop(heard);
            self.outboxes.retain(|id| ids.contains(id));
            self.shared.rtts.write().retain(|id, _| ids.contains(id));
            self.lines.retain(|id| ids.contains(id));
            self.shared
                .view
                .send_modify(|view| view.retain(|id, _| ids.contains(id)));
            *self.shared.peers.write() = peers;
        }
        let _ = self.commands.send(Command::Members).await;
    }

    /// Sends a frame to a member without waiting. `false`: the member is not connected or its queue
    /// is full, and the frame is dropped.
    ///
    /// Frames arrive in order, except when they switch to or from a direct connection.
    pub fn send_frame(&self, to: NodeId, frame: Vec<u8>) -> bool {
        let Some(peer) = peer_id(to) else {
            return false;
        };
        let Some(outbox) = self.outboxes.get(&self.shared, (to, peer)) else {
            return false;
        };
        let taken = outbox.push(frame);
        if !taken {
            let dropped = &self.shared.traffic.frames_dropped;
            dropped.fetch_add(1, Ordering::Relaxed);
        }
        taken
    }

    /// Sends a request to a member and waits for the answer. If the stream breaks, the request is
    /// sent a second time, so the member must be able to handle it twice.
    ///
    /// # Errors
    /// See [`CallError`].
    pub async fn call(
        &self,
        to: NodeId,
        request: &[u8],
        timeout: Duration,
    ) -> Result<Vec<u8>, CallError> {
        self.ask(to, request, timeout, true).await
    }

    /// Like [`Self::call`], but the request is sent only once.
    ///
    /// # Errors
    /// See [`CallError`].
    pub async fn call_once(
        &self,
        to: NodeId,
        request: &[u8],
        timeout: Duration,
    ) -> Result<Vec<u8>, CallError> {
        self.ask(to, request, timeout, false).await
    }

    async fn ask(
        &self,
        to: NodeId,
        request: &[u8],
        timeout: Duration,
        again: bool,
    ) -> Result<Vec<u8>, CallError> {
        let peer = self.reachable(to)?;
        let ask = || {
            let (runtime, control) = (&self.runtime, &self.streams);
            self.lines
                .ask(runtime, control, (to, peer), request.to_vec())
        };
        let work = async {
            match ask().await {
                Err(Fault::Broken(_)) if again => ask().await,
                answer => answer,
            }
        };
        let fault = match tokio::time::timeout(timeout, work).await {
            Ok(Ok(answer)) => {
                self.shared.heard(to);
                return Ok(answer);
            }
            Ok(Err(fault)) => Some(fault),
            Err(_) => None,
        };
        let peer = peer.to_string();
        Err(match fault {
            Some(Fault::Broken(reason)) => CallError::Unreachable { peer, reason },
            Some(Fault::Refused(reason)) => CallError::Refused { peer, reason },
            None => CallError::Timeout { peer, timeout },
        })
    }

    /// Opens a byte stream to a member, whose [`Handler::tunnel`] gets the other end. The current
    /// runtime carries the bytes.
    ///
    /// # Errors
    /// Why there is none, for people.
    pub async fn tunnel(&self, to: NodeId) -> Result<tokio::io::DuplexStream, String> {
        let peer = self.reachable(to).map_err(|_| "there is no connection")?;
        tunnels::open(self.streams.clone(), peer, Arc::clone(&self.tunnels)).await
    }

    fn reachable(&self, to: NodeId) -> Result<PeerId, CallError> {
        peer_id(to)
            .filter(|_| self.shared.connected.borrow().contains(&to))
            .ok_or_else(|| CallError::Unreachable {
                peer: to.to_string(),
                reason: "there is no connection".to_owned(),
            })
    }

    /// Dials a member of a federation that this node does not belong to yet, and asks to join.
    ///
    /// # Errors
    /// See [`CallError`].
    pub async fn join(
        &self,
        to: NodeId,
        addresses: &[String],
        request: &[u8],
        timeout: Duration,
    ) -> Result<Vec<u8>, CallError> {
        let Some(peer) = peer_id(to) else {
            return Err(CallError::Unreachable {
                peer: to.to_string(),
                reason: "its id is not an Ed25519 key".to_owned(),
            });
        };
        let deadline = tokio::time::Instant::now() + timeout;
        loop {
            let left = deadline.saturating_duration_since(tokio::time::Instant::now());
            let result = match self.connect(peer, addresses, left).await {
                Ok(()) => {
                    let mut control = self.join.clone();
                    let left = deadline.saturating_duration_since(tokio::time::Instant::now());
                    streams::ask(&mut control, peer, streams::JOIN, request, left).await
                }
                Err(error) => Err(error),
            };
            let left = deadline.saturating_duration_since(tokio::time::Instant::now());
            match result {
                // The dial may have failed because the other node is busy.
                Err(CallError::Unreachable { .. }) if left > Duration::from_millis(300) => {
                    tokio::time::sleep(Duration::from_millis(200)).await;
                }
                other => return other,
            }
        }
    }

    /// Dials these nodes, each a moment after the one before, and returns the index of the first
    /// that answers. A site behind NAT never does.
    pub async fn first_to_answer(&self, nodes: &[Peer], timeout: Duration) -> Option<usize> {
        let dials = nodes.iter().zip(0_u32..).map(async |(one, index)| {
            tokio::time::sleep(HEAD_START * index).await;
            let connected = self.connect(peer_id(one.node)?, &one.addresses, timeout);
            connected.await.ok().map(|()| index as usize)
        });
        let mut dials = FuturesUnordered::from_iter(dials);
        while let Some(answer) = dials.next().await {
            if answer.is_some() {
                return answer;
            }
        }
        None
    }

    /// Waits until there is a connection.
    ///
    /// Opening a stream while the connection is being made could hang: `libp2p-stream` may then
    /// wait for a dial that is never made.
    async fn connect(
        &self,
        peer: PeerId,
        addresses: &[String],
        timeout: Duration,
    ) -> Result<(), CallError> {
        let unreachable = |reason: String| CallError::Unreachable {
            peer: peer.to_string(),
            reason,
        };
        let asked = addresses.iter().map(|one| async move {
            let found = tokio::time::timeout(timeout / 2, names::look_up(one.clone())).await;
            found.unwrap_or_else(|_| Err(format!("{one}: the resolver does not answer")))
        });
        let answers = futures::future::join_all(Vec::from_iter(asked)).await;
        let found = Vec::from_iter(answers.iter().flatten().flatten().copied());
        if let (true, Some(Err(why))) = (found.is_empty(), answers.into_iter().next()) {
            return Err(unreachable(why));
        }
        let (reply, connected) = oneshot::channel();
        let _ = self
            .commands
            .send(Command::Connect(peer, found, reply))
            .await;
        match tokio::time::timeout(timeout, connected).await {
            Ok(Ok(result)) => result.map_err(unreachable),
            Ok(Err(_)) => Err(unreachable("the network is shutting down".to_owned())),
            Err(_) => Err(CallError::Timeout {
                peer: peer.to_string(),
                timeout,
            }),
        }
    }

    /// Adds this node's newest report to the view and gossips it.
    pub async fn publish(&self, report: SignedReport) {
        let Ok(bytes) = codec::encode(EXCHANGE_VERSION, &report) else {
            warn!("a report could not be encoded");
            return;
        };
        self.shared.take_report(report);
        let _ = self.commands.send(Command::Publish(bytes)).await;
    }

    /// Takes a report of a node that does not exist, and counts that node as heard until the members
    /// change. Benchmarks show with it what a large federation costs.
    pub fn imagine(&self, seen: Seen) {
        const ALWAYS: Duration = Duration::from_secs(86_400);
        let (node, mut heard) = (seen.report.node, Heard::now());
        heard.last += ALWAYS;
        self.shared.heard.write().insert(node, heard);
        let view = &self.shared.view;
        view.send_modify(|view| drop(view.insert(node, seen)));
    }

    /// The newest report of each member. Changes wake the receiver.
    pub fn view(&self) -> watch::Receiver<View> {
        self.shared.view.subscribe()
    }

    /// The members that are connected now. Changes wake the receiver.
    pub fn connected(&self) -> watch::Receiver<BTreeSet<NodeId>> {
        self.shared.connected.subscribe()
    }

    /// The members that are connected only through another member.
    pub fn relayed(&self) -> BTreeSet<NodeId> {
        self.shared.relayed.read().clone()
    }

    /// The shortest recent round-trip time to each member that was measured.
    pub fn rtts(&self) -> BTreeMap<NodeId, Duration> {
        let rtts = self.shared.rtts.read();
        let rtts = rtts.iter();
        rtts.map(|(node, trips)| (*node, trips.shortest()))
            .collect()
    }

    /// Which members this node hears, and which members the others say they do not hear.
    pub fn opinions(&self) -> Opinions {
        self.shared.opinions(Instant::now())
    }

    /// The members that this node has not heard for [`crate::suspect_after`], with the time of
    /// silence. Its report tells the others.
    pub fn unheard(&self) -> BTreeMap<NodeId, Duration> {
        let silence = self.shared.silence(Instant::now());
        verdict::unheard(silence, self.member_count())
    }

    /// Whether this node has heard a member since it started. Until then, the member's silence is
    /// counted from the start.
    pub fn has_heard(&self, node: &NodeId) -> bool {
        let heard = self.shared.heard.read();
        *node == self.shared.own || heard.get(node).is_some_and(|heard| heard.is_known)
    }

    /// Counters of the traffic with other members.
    pub fn traffic(&self) -> &Traffic {
        &self.shared.traffic
    }

    /// The number of members.
    pub fn member_count(&self) -> usize {
        self.shared.members.read().len()
    }

    /// Cuts the connections with `nodes` and refuses new ones, until it is called without them.
    /// Testnets simulate a partition with it.
    pub async fn block(&self, nodes: &BTreeSet<NodeId>) {
        let peers = nodes.iter().filter_map(|node| peer_id(*node)).collect();
        let _ = self.commands.send(Command::Block(peers)).await;
    }

    /// The addresses that this node listens at, as `IP:PORT`.
    pub async fn listening(&self) -> Vec<SocketAddr> {
        let (reply, answer) = oneshot::channel();
        let _ = self.commands.send(Command::Listening(reply)).await;
        let addresses = answer.await.unwrap_or_default();
        addresses
            .iter()
            .filter_map(|address| {
                let mut parts = address.iter();
                let ip = match parts.next()? {
                    Protocol::Ip4(ip) => ip.into(),
                    Protocol::Ip6(ip) => ip.into(),
                    _ => return None,
                };
                match parts.next()? {
                    Protocol::Tcp(port) => Some(SocketAddr::new(ip, port)),
                    _ => None,
                }
            })
            .collect()
    }
}

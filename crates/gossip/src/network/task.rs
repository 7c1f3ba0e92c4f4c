//! The task that owns the swarm.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures::StreamExt;
use krake_model::codec;
use krake_model::report::{REPORT_BYTES_MAX, SignedReport};
use libp2p::core::Multiaddr;
use libp2p::swarm::{ConnectionId, SwarmEvent};
use libp2p::{PeerId, Swarm, gossipsub};
use tokio::sync::{mpsc, oneshot};
use tracing::{debug, info};

use super::exchange::EXCHANGE_VERSION;
use super::frames::Outboxes;
use super::names::Names;
use super::pinger::Pinger;
use super::relays::Relays;
use super::shared::{Heard, Shared};
use super::swarm::topic;
use super::transports::Dials;
use crate::behaviour::{Behaviour, BehaviourEvent, InnerEvent};
use crate::types::peer_id;

/// How often the task checks connections, silent members and missed reports.
const CARE_INTERVAL: Duration = Duration::from_millis(500);
/// How often this node asks a member for reports that gossip missed.
const EXCHANGE_INTERVAL: Duration = Duration::from_secs(10);
/// If the checks were delayed by more than this, the process was paused. The silence of that time
/// says nothing about other nodes.
const PAUSE_DETECTED: Duration = Duration::from_secs(2);

pub(super) enum Command {
    /// The list of members has changed.
    Members,
    Publish(Vec<u8>),
    /// Connect to a peer, and reply when it is connected or why that failed.
    Connect(PeerId, Vec<SocketAddr>, oneshot::Sender<Result<(), String>>),
    Block(BTreeSet<PeerId>),
    Listening(oneshot::Sender<Vec<Multiaddr>>),
}

/// An established connection.
pub(super) struct Made {
    pub(super) peer: PeerId,
    pub(super) at: Instant,
    /// The peer was a member when the connection was made, so it has the protocols of members.
    pub(super) member: bool,
    /// The peer dialled.
    pub(super) incoming: bool,
    /// The older connections of this peer have not been checked yet.
    pub(super) fresh: bool,
    /// It leads through another member.
    pub(super) relayed: bool,
}

pub(super) struct SwarmTask {
    pub(super) swarm: Swarm<Behaviour>,
    pub(super) shared: Weak<Shared>,
    pub(super) outboxes: Arc<Outboxes>,
    commands: mpsc::Receiver<Command>,
    pub(super) exchange: mpsc::Sender<PeerId>,
    /// All connections of the swarm.
    pub(super) connections: BTreeMap<ConnectionId, Made>,
    /// The time since which each member without a connection is being dialled.
    pub(super) wanted_since: BTreeMap<PeerId, Instant>,
    pub(super) dials: Dials,
    pub(super) names: Names,
    pub(super) relays: Relays,
    /// Callers that wait for a connection to a peer.
    pub(super) awaited: BTreeMap<PeerId, Vec<oneshot::Sender<Result<(), String>>>>,
    last_care: Instant,
    last_exchange: Instant,
    turn: usize,
    pub(super) pinger: Pinger,
    pub(super) unanswered: mpsc::Sender<PeerId>,
    /// Peers that did not answer a ping.
    silent: mpsc::Receiver<PeerId>,
}

impl SwarmTask {
    pub(super) fn new(
        swarm: Swarm<Behaviour>,
        shared: Weak<Shared>,
        outboxes: Arc<Outboxes>,
        commands: mpsc::Receiver<Command>,
        exchange: mpsc::Sender<PeerId>,
        pinger: Pinger,
    ) -> Self {
        let (unanswered, silent) = mpsc::channel(64);
        Self {
            swarm,
            shared,
            outboxes,
            commands,
            exchange,
            connections: BTreeMap::new(),
            wanted_since: BTreeMap::new(),
            dials: Dials::default(),
            names: Names::default(),
            relays: Relays::default(),
            awaited: BTreeMap::new(),
            last_care: Instant::now(),
            last_exchange: Instant::now(),
            turn: 0,
            pinger,
            unanswered,
            silent,
        }
    }

    pub(super) async fn run(mut self) {
        let mut care = tokio::time::interval(CARE_INTERVAL);
        care.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                event = self.swarm.select_next_some() => self.on_event(event),
                command = self.commands.recv() => match command {
                    Some(command) => self.on_command(command),
                    None => return,
                },
                Some(peer) = self.silent.recv() => {
                    self.close_unanswered(peer);
                }
                _ = care.tick() => {
                    let Some(shared) = self.shared.upgrade() else { return };
                    self.care(&shared);
                }
            }
        }
    }

    fn on_command(&mut self, command: Command) {
        match command {
            Command::Members => {
                if let Some(shared) = self.shared.upgrade() {
                    self.wanted_since.retain(|peer, _| shared.is_member(peer));
                    self.dials.retain(|peer| shared.is_member(peer));
                    let peers = shared.peers.read();
                    (self.names)
                        .retain(|name| peers.iter().any(|one| one.addresses.contains(name)));
                }
                self.close_wrong();
                self.dial_members();
            }
            Command::Publish(bytes) => {
                let Some(shared) = self.shared.upgrade() else {
                    return;
                };
                let topic = topic(&shared.federation);
                let gossipsub = &mut self.swarm.behaviour_mut().members.inner.gossipsub;
                match gossipsub.publish(topic, bytes) {
                    Ok(_) | Err(gossipsub::PublishError::NoPeersSubscribedToTopic) => {}
                    Err(error) => debug!(%error, "a report was not gossiped"),
                }
            }
            Command::Connect(peer, addresses, reply) => self.connect(peer, &addresses, reply),
            Command::Block(peers) => {
                let blocked = &mut self.swarm.behaviour_mut().blocked;
                let old: Vec<PeerId> = blocked.blocked_peers().iter().copied().collect();
                for peer in old {
                    if !peers.contains(&peer) {
                        blocked.unblock_peer(peer);
                    }
                }
                for peer in peers {
                    blocked.block_peer(peer);
                }
            }
            Command::Listening(reply) => {
                let _ = reply.send(self.swarm.listeners().cloned().collect());
            }
        }
    }

    fn care(&mut self, shared: &Arc<Shared>) {
        let now = Instant::now();
        if now.duration_since(self.last_care) > PAUSE_DETECTED {
            info!(
                seconds = now.duration_since(self.last_care).as_secs(),
                "this node was paused; the silence of other nodes is counted from now on"
            );
            for heard in shared.heard.write().values_mut() {
                *heard = Heard {
                    has_met: heard.has_met,
                    is_known: heard.is_known,
                    ..Heard::now()
                };
            }
        }
        self.last_care = now;
        self.dial_members();
        self.close_wrong();
        self.close_outdated();
        self.relay_members(shared, now);
        self.pinger.look(shared, &self.unanswered, now);
        if now.duration_since(self.last_exchange) >= EXCHANGE_INTERVAL {
            self.last_exchange = now;
            let connected: Vec<PeerId> = shared
                .connected
                .borrow()
                .iter()
                .filter_map(|node| peer_id(*node))
                .collect();
            if !connected.is_empty() {
                self.turn = (self.turn + 1) % connected.len();
                let _ = self.exchange.try_send(connected[self.turn]);
            }
        }
    }

    fn on_event(&mut self, event: SwarmEvent<BehaviourEvent>) {
        match event {
            SwarmEvent::ConnectionEstablished {
                peer_id,
                connection_id,
                endpoint,
                ..
            } => self.on_established(peer_id, connection_id, &endpoint),
            SwarmEvent::ConnectionClosed {
                peer_id,
                connection_id,
                cause,
                ..
            } => {
                let cause = cause.map(|error| error.to_string());
                debug!(%peer_id, %connection_id, cause, "a connection was closed");
                self.on_closed(peer_id, connection_id);
            }
            SwarmEvent::Behaviour(BehaviourEvent::Members(InnerEvent::Gossipsub(
                gossipsub::Event::Message {
                    propagation_source,
                    message_id,
                    message,
                },
            ))) => self.on_message(&propagation_source, &message_id, &message.data),
            SwarmEvent::ListenerClosed { listener_id, .. } => {
                self.relays.on_listener_closed(listener_id);
            }
            SwarmEvent::OutgoingConnectionError { peer_id, error, .. } => {
                debug!(?peer_id, %error, "a dial failed");
                if let Some(peer) = peer_id {
                    self.dials.failed(peer, &error);
                    self.tell_awaiting(&peer, &Err(error.to_string()));
                }
            }
            _ => {}
        }
    }

    fn on_message(&mut self, source: &PeerId, id: &gossipsub::MessageId, data: &[u8]) {
        let Some(shared) = self.shared.upgrade() else {
            return;
        };
        let acceptance =
            match codec::decode::<SignedReport>(EXCHANGE_VERSION, data, REPORT_BYTES_MAX + 1024) {
                Ok(report) => {
                    if shared.take_report(report) {
                        shared.traffic.reports.fetch_add(1, Ordering::Relaxed);
                        gossipsub::MessageAcceptance::Accept
                    } else {
                        gossipsub::MessageAcceptance::Ignore
                    }
                }
                Err(error) => {
                    debug!(%source, %error, "a gossiped report is not readable");
                    gossipsub::MessageAcceptance::Reject
                }
            };
        self.swarm
            .behaviour_mut()
            .members
            .inner
            .gossipsub
            .report_message_validation_result(id, source, acceptance);
    }
}

//! Decides which members are dialled and which connections are closed.

use std::net::SocketAddr;
use std::num::NonZeroU8;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use krake_model::ids::NodeId;
use libp2p::PeerId;
use libp2p::core::ConnectedPoint;
use libp2p::multiaddr::Protocol;
use libp2p::swarm::dial_opts::{DialOpts, PeerCondition};
use libp2p::swarm::{ConnectionId, DialError};
use tokio::sync::oneshot;
use tracing::debug;

use super::shared::{OUTSIDER_TIME, Shared};
use super::task::{Made, SwarmTask};
use super::transports::Links;
use crate::pace;
use crate::types::{node_id, peer_id};

/// How long the node with the larger id waits before it dials too. This mostly avoids two
/// connections between the same nodes.
const SECOND_DIALLER_WAIT: Duration = Duration::from_secs(3);
/// The longest time that a dial takes, even on a busy machine. If two nodes dial each other at
/// once, both connections are made within this time. With 6 s, a hundred nodes on one machine did
/// not all connect.
const DIAL_TIME: Duration = Duration::from_secs(15);
/// A dial that tries several addresses may briefly appear as several connections. They are made
/// within this time.
pub(super) const RACE_TIME: Duration = Duration::from_secs(2);
/// An incoming connection counts once it has lasted this long. A node that dials an address and
/// finds another member there closes the connection at once.
const LASTING_TIME: Duration = Duration::from_millis(300);
/// If the peer has made a newer connection, an older one is closed when a ping over it is not
/// answered within this time.
const DOUBT_TIME: Duration = Duration::from_millis(1500);
/// Only a member with a relayed connection is dialled although it is connected.
const IF_NEEDED: PeerCondition = PeerCondition::DisconnectedAndNotDialing;

impl SwarmTask {
    fn dial(&mut self, peer: PeerId, addresses: &[SocketAddr], links: &Links, when: PeerCondition) {
        // Its name has no address yet.
        if addresses.is_empty() {
            return;
        }
        let dial = self.dials.dial(&peer, addresses, links);
        if dial.addresses.is_empty() {
            let reason = "another node answers at its addresses".to_owned();
            return self.tell_awaiting(&peer, &Err(reason));
        }
        let members = self
            .shared
            .upgrade()
            .map_or(1, |shared| shared.members.read().len());
        let at_once = if dial.in_order {
            NonZeroU8::MIN
        } else {
            pace::addresses_at_once(members)
        };
        let options = DialOpts::peer_id(peer)
            .condition(when)
            .addresses(dial.addresses)
            .override_dial_concurrency_factor(at_once)
            .build();
        match self.swarm.dial(options) {
            // A dial is already under way, or the peer is connected.
            Ok(()) | Err(DialError::DialPeerConditionFalse(_)) => {}
            Err(error) => {
                debug!(%peer, %error, "not dialled");
                self.tell_awaiting(&peer, &Err(error.to_string()));
            }
        }
    }

    /// Dials a peer. `reply` receives the result.
    pub(super) fn connect(
        &mut self,
        peer: PeerId,
        addresses: &[SocketAddr],
        reply: oneshot::Sender<Result<(), String>>,
    ) {
        let waiting = self.awaited.entry(peer).or_default();
        waiting.retain(|reply| !reply.is_closed());
        waiting.push(reply);
        if self.swarm.is_connected(&peer) {
            self.tell_awaiting(&peer, &Ok(()));
        } else if addresses.is_empty() {
            self.tell_awaiting(&peer, &Err("it has no address".to_owned()));
        } else {
            self.dial(peer, addresses, &Links::read(), IF_NEEDED);
        }
    }

    pub(super) fn tell_awaiting(&mut self, peer: &PeerId, result: &Result<(), String>) {
        for reply in self.awaited.remove(peer).into_iter().flatten() {
            let _ = reply.send(result.clone());
        }
    }

    pub(super) fn dial_again(
        &mut self,
        shared: &Shared,
        node: NodeId,
        peer: PeerId,
        when: PeerCondition,
    ) {
        let addresses = {
            let peers = shared.peers.read();
            let known = peers.iter().find(|known| known.node == node);
            known.map(|known| self.names.known(&known.addresses))
        };
        if let Some(addresses) = addresses {
            self.dial(peer, &addresses, &Links::read(), when);
        }
    }

    pub(super) fn dial_members(&mut self) {
        let Some(shared) = self.shared.upgrade() else {
            return;
        };
        let peers = shared.peers.read().clone();
        let now = Instant::now();
        let mut links = None;
        for known in peers {
            let Some(peer) = peer_id(known.node).filter(|_| known.node != shared.own) else {
                continue;
            };
            if self.swarm.is_connected(&peer) {
                self.wanted_since.remove(&peer);
                continue;
            }
            let since = *self.wanted_since.entry(peer).or_insert(now);
            let mine = shared.own < known.node;
            if mine || now.duration_since(since) >= SECOND_DIALLER_WAIT {
                let links = links.get_or_insert_with(Links::read);
                self.dial(peer, &self.names.known(&known.addresses), links, IF_NEEDED);
            }
        }
    }

    pub(super) fn on_established(
        &mut self,
        peer: PeerId,
        connection: ConnectionId,
        endpoint: &ConnectedPoint,
    ) {
        let incoming = endpoint.is_listener();
        let mut way = endpoint.get_remote_address().iter();
        let over_quic = way.any(|part| part == Protocol::QuicV1);
        if let Some(shared) = self.shared.upgrade() {
            shared.traffic.connections.fetch_add(1, Ordering::Relaxed);
            if over_quic {
                shared
                    .traffic
                    .quic_connections
                    .fetch_add(1, Ordering::Relaxed);
            }
        }
        let member = self.swarm.behaviour().members.is_admitted(connection);
        let made = Made {
            peer,
            at: Instant::now(),
            member,
            incoming,
            fresh: incoming,
            relayed: endpoint.is_relayed(),
        };
        self.connections.insert(connection, made);
        self.wanted_since.remove(&peer);
        if !endpoint.is_relayed() {
            self.dials.connected(&peer, over_quic);
            self.relays.on_direct(&peer);
        }
        self.tell_awaiting(&peer, &Ok(()));
        if member {
            self.on_connected(peer);
        }
    }

    pub(super) fn on_closed(&mut self, peer: PeerId, connection: ConnectionId) {
        let was_member = self
            .connections
            .remove(&connection)
            .is_none_or(|made| made.member);
        let left = self
            .connections
            .values()
            .any(|made| made.member && made.peer == peer);
        if let (false, Some(shared), Some(node)) = (left, self.shared.upgrade(), node_id(&peer)) {
            shared.connected.send_if_modified(|set| set.remove(&node));
            self.outboxes.remove(&node);
            if !was_member && shared.is_member(&peer) {
                // This side saw first that the connection had the wrong protocols, so it makes the
                // next one.
                self.dial_again(&shared, node, peer, IF_NEEDED);
            }
        }
    }

    fn on_connected(&mut self, peer: PeerId) {
        let (Some(shared), Some(node)) = (self.shared.upgrade(), node_id(&peer)) else {
            return;
        };
        // The member does not count as heard yet: it may refuse the connection right away.
        let news = shared.connected.send_if_modified(|set| set.insert(node));
        if news {
            debug!(%node, "connected");
            let _ = self.exchange.try_send(peer);
        }
    }

    /// Checks the older connections of peers that have made a new one, once the new one has lasted
    /// a moment.
    pub(super) fn close_outdated(&mut self) {
        let mut lasting = Vec::new();
        for made in self.connections.values_mut() {
            if made.fresh && made.at.elapsed() >= LASTING_TIME {
                made.fresh = false;
                lasting.push((made.peer, made.at));
            }
        }
        for (peer, at) in lasting {
            self.close_older(peer, at);
        }
    }

    /// Closes connections that `peer` has lost: it made a new one at the time `at`, and nodes only
    /// dial when they have no connection.
    ///
    /// An older connection is closed in two cases: the peer made it too, or this node made it so
    /// long ago that the two dials did not cross. If they may have crossed, a ping shows whether
    /// the connection still works. The two nodes wait for different times, because otherwise each
    /// could close the connection that the other one keeps.
    fn close_older(&mut self, peer: PeerId, at: Instant) {
        let older = self.connections.iter().filter(|(_, made)| {
            let limit = if made.incoming { RACE_TIME } else { DIAL_TIME };
            made.peer == peer && at.saturating_duration_since(made.at) > limit
        });
        let older: Vec<ConnectionId> = older.map(|(connection, _)| *connection).collect();
        for connection in &older {
            debug!(%peer, %connection, "the peer has made another connection");
            self.swarm.close_connection(*connection);
        }
        let doubtful = self.connections.iter().any(|(id, made)| {
            made.peer == peer && made.member && made.at < at && !older.contains(id)
        });
        let (Some(shared), Some(node)) = (self.shared.upgrade(), node_id(&peer)) else {
            return;
        };
        if doubtful {
            let patience = DOUBT_TIME * if shared.own < node { 1 } else { 2 };
            self.pinger
                .ping(&shared, &self.unanswered, (node, peer), patience);
        }
    }

    /// Closes the connections of a peer that did not answer a ping, but keeps the newest one if
    /// there are several: the ping may have used an older one.
    pub(super) fn close_unanswered(&mut self, peer: PeerId) {
        let own = self
            .connections
            .iter()
            .filter(|(_, made)| made.peer == peer);
        let mut own: Vec<(Instant, ConnectionId)> = own
            .map(|(connection, made)| (made.at, *connection))
            .collect();
        own.sort_unstable_by_key(|(at, _)| *at);
        let newest = own.pop();
        debug!(%peer, others = own.len(), "a ping was not answered; closing the connection");
        if own.is_empty() {
            own.extend(newest);
        }
        for (_, connection) in own {
            self.swarm.close_connection(connection);
        }
    }

    /// Closes connections that were made before their peer was admitted or that remained after it
    /// left, since they have the wrong protocols. Also closes those of other nodes that stay too
    /// long.
    pub(super) fn close_wrong(&mut self) {
        let Some(shared) = self.shared.upgrade() else {
            return;
        };
        let wrong = self.connections.iter().filter(|(_, made)| {
            match (made.member, shared.is_member(&made.peer)) {
                (false, true) => !shared.is_joining(&made.peer),
                (false, false) => made.at.elapsed() > OUTSIDER_TIME,
                (true, is_member) => !is_member,
            }
        });
        let wrong: Vec<ConnectionId> = wrong.map(|(connection, _)| *connection).collect();
        for connection in wrong {
            debug!(%connection, "closing a connection: its peer was admitted, has left or is not a member");
            self.swarm.close_connection(connection);
        }
    }
}

//! Connects members that cannot dial each other through a third one, with libp2p's relay.
//!
//! The relay passes encrypted bytes on. Such a connection is used like any other one, and ends as
//! soon as there is a direct one.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use krake_model::ids::NodeId;
use libp2p::core::Multiaddr;
use libp2p::core::transport::ListenerId;
use libp2p::multiaddr::Protocol;
use libp2p::swarm::dial_opts::{DialOpts, PeerCondition};
use libp2p::{PeerId, relay};
use tracing::debug;

use super::connections::RACE_TIME;
use super::shared::Shared;
use super::task::SwarmTask;
use crate::types::{node_id, peer_id};

/// A member is dialled through a relay after this time without a direct connection. Both nodes have
/// dialled by then.
const RELAY_AFTER: Duration = Duration::from_secs(5);
/// The pause between two dials through relays.
const DIAL_PAUSE: Duration = Duration::from_secs(2);
/// How often a direct connection is tried beside a relayed one, and a relay that has refused.
const RETRY_PAUSE: Duration = Duration::from_secs(15);
/// The most relays at which a node can be reached. All nodes take those with the lowest ids, so
/// two nodes that reach the same members choose the same ones.
const RELAYS_MAX: usize = 8;
/// Longer than any connection lasts. Circuits and reservations end with their connections.
const UNLIMITED: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// The library wants an address for each relay. Only relays that are connected are used, so this
/// one is never dialled.
pub(super) fn nowhere() -> Multiaddr {
    Protocol::Memory(0).into()
}

fn through(relay: PeerId) -> Multiaddr {
    (nowhere().with(Protocol::P2p(relay))).with(Protocol::P2pCircuit)
}

/// A relay for a node that has at most this many connections, all of them with members.
pub(super) fn server(own: PeerId, connections: usize) -> relay::Behaviour {
    let config = relay::Config {
        max_reservations: connections,
        max_reservations_per_peer: 4,
        reservation_duration: UNLIMITED,
        reservation_rate_limiters: Vec::new(),
        max_circuits: connections.saturating_mul(connections),
        max_circuits_per_peer: connections,
        max_circuit_duration: UNLIMITED,
        max_circuit_bytes: 0,
        circuit_src_rate_limiters: Vec::new(),
    };
    relay::Behaviour::new(own, config)
}

/// A member without a direct connection.
struct Distant {
    since: Instant,
    relayed_dial_at: Instant,
    direct_dial_at: Instant,
    /// Counts the dials, so that each takes another relay.
    turn: usize,
}

#[derive(Default)]
pub(super) struct Relays {
    distant: BTreeMap<PeerId, Distant>,
    /// When this node has asked each relay for a reservation, and its listener while that lasts.
    reservations: BTreeMap<PeerId, (Instant, Option<ListenerId>)>,
}

impl Relays {
    pub(super) fn on_listener_closed(&mut self, closed: ListenerId) {
        for (_, listener) in self.reservations.values_mut() {
            listener.take_if(|id| *id == closed);
        }
    }

    /// A reservation ends with its connection, so a new connection is asked at once.
    pub(super) fn on_direct(&mut self, peer: &PeerId) {
        (self.reservations).retain(|relay, (_, listener)| relay != peer || listener.is_some());
    }
}

/// Those of the relays whose reports do not call a member silent. None hears one that is down.
fn hearing(shared: &Shared, relays: &[PeerId], member: NodeId) -> Vec<PeerId> {
    let view = shared.view.borrow();
    let hears = |relay: &PeerId| {
        let seen = node_id(relay).and_then(|relay| view.get(&relay));
        seen.is_none_or(|seen| !seen.report.unreachable.contains_key(&member))
    };
    relays.iter().copied().filter(hears).collect()
}

impl SwarmTask {
    /// The members that have a connection of this kind, which was made at least `age` ago.
    fn members_with(&self, is_relayed: bool, age: Duration) -> BTreeSet<PeerId> {
        let all = self.connections.values();
        all.filter(|made| made.member && made.relayed == is_relayed && made.at.elapsed() >= age)
            .map(|made| made.peer)
            .collect()
    }

    /// Makes and ends the relayed connections.
    pub(super) fn relay_members(&mut self, shared: &Shared, now: Instant) {
        let [direct, relayed] = [false, true].map(|kind| self.members_with(kind, Duration::ZERO));
        *shared.relayed.write() = relayed.difference(&direct).filter_map(node_id).collect();
        let is_distant = |peer: &PeerId| shared.is_member(peer) && !direct.contains(peer);
        self.relays.distant.retain(|peer, _| is_distant(peer));
        let mut members = shared.members.read().clone();
        members.retain(|peer| !direct.contains(peer) && Some(*peer) != peer_id(shared.own));
        let relays = Vec::from_iter(direct.iter().copied().take(RELAYS_MAX));
        let mut needs_relays = false;
        for (peer, node) in members
            .iter()
            .filter_map(|peer| Some((*peer, node_id(peer)?)))
        {
            let distant = self.relays.distant.entry(peer).or_insert_with(|| Distant {
                since: now,
                relayed_dial_at: now,
                direct_dial_at: now,
                turn: node.as_bytes()[0].into(),
            });
            if relayed.contains(&peer) {
                needs_relays = true;
                if now - distant.direct_dial_at >= RETRY_PAUSE {
                    distant.direct_dial_at = now;
                    self.dial_again(shared, node, peer, PeerCondition::NotDialing);
                }
                continue;
            }
            let hearing = hearing(shared, &relays, node);
            // The reservations come a moment before the first dial.
            let waited = now - distant.since;
            needs_relays |= !hearing.is_empty() && waited + DIAL_PAUSE / 2 >= RELAY_AFTER;
            let is_due = waited >= RELAY_AFTER && now - distant.relayed_dial_at >= DIAL_PAUSE;
            if is_due && shared.own < node && !hearing.is_empty() {
                (distant.relayed_dial_at, distant.turn) = (now, distant.turn + 1);
                let address = through(hearing[distant.turn % hearing.len()]);
                let dial = DialOpts::peer_id(peer).condition(PeerCondition::Disconnected);
                if let Err(error) = self.swarm.dial(dial.addresses(vec![address]).build()) {
                    debug!(%peer, %error, "not dialled through a relay");
                }
            }
        }
        if needs_relays {
            self.reserve(&relays, now);
        }
        if !direct.is_disjoint(&relayed) {
            self.close_detours();
        }
    }

    fn reserve(&mut self, relays: &[PeerId], now: Instant) {
        let reservations = &mut self.relays.reservations;
        reservations.retain(|_, (at, listener)| listener.is_some() || now - *at < RETRY_PAUSE);
        for relay in relays {
            let ask = || (now, self.swarm.listen_on(through(*relay)).ok());
            reservations.entry(*relay).or_insert_with(ask);
        }
    }

    /// Closes the relayed connections of members that also have a direct one. Both must have lasted
    /// a moment, because a direct one that only this side still has is closed in that time.
    fn close_detours(&mut self) {
        let direct = self.members_with(false, RACE_TIME);
        for (connection, made) in &self.connections {
            if made.relayed && made.at.elapsed() >= RACE_TIME && direct.contains(&made.peer) {
                self.swarm.close_connection(*connection);
            }
        }
    }
}

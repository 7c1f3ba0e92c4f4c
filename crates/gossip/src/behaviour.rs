//! The protocols of each connection: all of them for members, only the join protocol for other
//! nodes.
#![expect(
    unreachable_code,
    reason = "libp2p's macro converts events that cannot exist"
)]

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::task::{Context, Poll};

use either::Either;
use libp2p::core::transport::PortUse;
use libp2p::core::{Endpoint, Multiaddr};
use libp2p::multiaddr::Protocol;
use libp2p::swarm::{
    ConnectionDenied, ConnectionId, FromSwarm, NetworkBehaviour, THandler, THandlerInEvent,
    THandlerOutEvent, ToSwarm, dummy,
};
use libp2p::{PeerId, allow_block_list, connection_limits, gossipsub, relay};
use parking_lot::RwLock;

/// The protocols that only members may use.
#[derive(NetworkBehaviour)]
pub(crate) struct Inner {
    pub(crate) gossipsub: gossipsub::Behaviour,
    pub(crate) streams: libp2p_stream::Behaviour,
    pub(crate) relay: relay::Behaviour,
    pub(crate) relayed: relay::client::Behaviour,
}

/// All protocols and limits.
#[derive(NetworkBehaviour)]
pub(crate) struct Behaviour {
    pub(crate) limits: connection_limits::Behaviour,
    pub(crate) blocked: allow_block_list::Behaviour<allow_block_list::BlockedPeers>,
    /// Must stay before `join`, which keeps state for every connection that it learns of.
    pub(crate) members: MembersOnly<Inner>,
    pub(crate) join: libp2p_stream::Behaviour,
}

/// The peers that are members.
pub(crate) type MemberSet = Arc<RwLock<BTreeSet<PeerId>>>;

/// The largest number of incoming connections from peers that are not members. Newcomers are few,
/// and may stay for half a minute.
const OUTSIDERS_MAX: usize = 32;
/// The largest number of incoming connections that are still being established and come from an
/// address where no member was met.
const STRANGERS_MAX: usize = 64;

/// Gives the inner behaviour only to connections with peers that were members when the connection
/// was made.
///
/// Other connections have a small number of places, so that they cannot keep members out.
pub(crate) struct MembersOnly<B> {
    pub(crate) inner: B,
    members: MemberSet,
    admitted: BTreeSet<ConnectionId>,
    outsiders: BTreeSet<ConnectionId>,
    strangers: BTreeSet<ConnectionId>,
    /// The address where each member was met last.
    met: BTreeMap<PeerId, IpAddr>,
}

impl<B> MembersOnly<B> {
    pub(crate) const fn new(inner: B, members: MemberSet) -> Self {
        Self {
            inner,
            members,
            admitted: BTreeSet::new(),
            outsiders: BTreeSet::new(),
            strangers: BTreeSet::new(),
            met: BTreeMap::new(),
        }
    }

    pub(crate) fn is_admitted(&self, connection: ConnectionId) -> bool {
        self.admitted.contains(&connection)
    }

    fn admits(&mut self, connection: ConnectionId, peer: &PeerId, at: &Multiaddr) -> bool {
        let members = self.members.read();
        let admitted = members.contains(peer);
        if admitted {
            self.admitted.insert(connection);
            self.met.retain(|met, _| members.contains(met));
            self.met.extend(ip(at).map(|ip| (*peer, ip)));
        }
        admitted
    }
}

fn ip(address: &Multiaddr) -> Option<IpAddr> {
    match address.iter().next()? {
        Protocol::Ip4(ip) => Some(ip.into()),
        Protocol::Ip6(ip) => Some(ip.into()),
        _ => None,
    }
}

/// Takes a place for one more connection of its kind, if there is one left.
fn take_place(
    places: &mut BTreeSet<ConnectionId>,
    most: usize,
    connection: ConnectionId,
) -> Result<(), ConnectionDenied> {
    if places.len() >= most {
        return Err(ConnectionDenied::new(
            "there are too many connections with nodes that are not members",
        ));
    }
    places.insert(connection);
    Ok(())
}

impl<B: NetworkBehaviour> NetworkBehaviour for MembersOnly<B> {
    type ConnectionHandler = Either<B::ConnectionHandler, dummy::ConnectionHandler>;
    type ToSwarm = B::ToSwarm;

    fn handle_pending_inbound_connection(
        &mut self,
        connection: ConnectionId,
        _: &Multiaddr,
        remote: &Multiaddr,
    ) -> Result<(), ConnectionDenied> {
        let from = ip(remote);
        if self.met.values().any(|met| Some(*met) == from) {
            return Ok(());
        }
        take_place(&mut self.strangers, STRANGERS_MAX, connection)
    }

    fn handle_established_inbound_connection(
        &mut self,
        connection: ConnectionId,
        peer: PeerId,
        local: &Multiaddr,
        remote: &Multiaddr,
    ) -> Result<THandler<Self>, ConnectionDenied> {
        self.strangers.remove(&connection);
        if self.admits(connection, &peer, remote) {
            self.inner
                .handle_established_inbound_connection(connection, peer, local, remote)
                .map(Either::Left)
        } else {
            take_place(&mut self.outsiders, OUTSIDERS_MAX, connection)?;
            Ok(Either::Right(dummy::ConnectionHandler))
        }
    }

    fn handle_established_outbound_connection(
        &mut self,
        connection: ConnectionId,
        peer: PeerId,
        address: &Multiaddr,
        role: Endpoint,
        port_use: PortUse,
    ) -> Result<THandler<Self>, ConnectionDenied> {
        if self.admits(connection, &peer, address) {
            self.inner
                .handle_established_outbound_connection(connection, peer, address, role, port_use)
                .map(Either::Left)
        } else {
            Ok(Either::Right(dummy::ConnectionHandler))
        }
    }

    fn on_swarm_event(&mut self, event: FromSwarm) {
        let concerns = match &event {
            FromSwarm::ConnectionEstablished(made) => self.admitted.contains(&made.connection_id),
            FromSwarm::ConnectionClosed(closed) => {
                self.outsiders.remove(&closed.connection_id);
                self.admitted.remove(&closed.connection_id)
            }
            FromSwarm::AddressChange(change) => self.admitted.contains(&change.connection_id),
            FromSwarm::ListenFailure(failure) => {
                self.strangers.remove(&failure.connection_id);
                self.outsiders.remove(&failure.connection_id);
                self.admitted.remove(&failure.connection_id);
                true
            }
            FromSwarm::DialFailure(failure) => {
                self.admitted.remove(&failure.connection_id);
                true
            }
            _ => true,
        };
        if concerns {
            self.inner.on_swarm_event(event);
        }
    }

    fn on_connection_handler_event(
        &mut self,
        peer: PeerId,
        connection: ConnectionId,
        event: THandlerOutEvent<Self>,
    ) {
        match event {
            Either::Left(event) => self
                .inner
                .on_connection_handler_event(peer, connection, event),
            Either::Right(never) => match never {},
        }
    }

    fn poll(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<ToSwarm<Self::ToSwarm, THandlerInEvent<Self>>> {
        self.inner
            .poll(cx)
            .map(|to_swarm| to_swarm.map_in(Either::Left))
    }
}

#[cfg(test)]
mod tests {
    use libp2p::core::ConnectedPoint;
    use libp2p::swarm::ListenError;
    use libp2p::swarm::behaviour::{ConnectionClosed, ListenFailure};

    use super::*;

    const HOME: &str = "/ip4/10.0.0.1/tcp/1";
    const ELSEWHERE: &str = "/ip4/10.0.0.2/udp/1/quic-v1";

    /// Incoming connections with increasing numbers.
    struct Inbound {
        members: MembersOnly<dummy::Behaviour>,
        made: usize,
    }

    impl Inbound {
        fn begin(&mut self, from: &str) -> Option<ConnectionId> {
            self.made += 1;
            let connection = ConnectionId::new_unchecked(self.made);
            let (local, remote) = (Multiaddr::empty(), from.parse().unwrap());
            let begun = self
                .members
                .handle_pending_inbound_connection(connection, &local, &remote);
            begun.ok().map(|()| connection)
        }

        fn meet(&mut self, peer: PeerId, from: &str) -> Option<ConnectionId> {
            let connection = self.begin(from)?;
            let (local, remote) = (Multiaddr::empty(), from.parse().unwrap());
            let made = self
                .members
                .handle_established_inbound_connection(connection, peer, &local, &remote);
            made.ok().map(|_| connection)
        }

        fn fail(&mut self, connection_id: ConnectionId) {
            let address = Multiaddr::empty();
            self.members
                .on_swarm_event(FromSwarm::ListenFailure(ListenFailure {
                    local_addr: &address,
                    send_back_addr: &address,
                    error: &ListenError::Aborted,
                    connection_id,
                    peer_id: None,
                }));
        }

        fn close(&mut self, peer_id: PeerId, connection_id: ConnectionId) {
            let endpoint = ConnectedPoint::Listener {
                local_addr: Multiaddr::empty(),
                send_back_addr: Multiaddr::empty(),
            };
            self.members
                .on_swarm_event(FromSwarm::ConnectionClosed(ConnectionClosed {
                    peer_id,
                    connection_id,
                    endpoint: &endpoint,
                    cause: None,
                    remaining_established: 0,
                }));
        }
    }

    fn inbound(member: PeerId) -> Inbound {
        let members = MemberSet::default();
        members.write().insert(member);
        Inbound {
            members: MembersOnly::new(dummy::Behaviour, members),
            made: 0,
        }
    }

    #[test]
    fn outsiders_take_no_places_of_members() {
        let (member, outsider) = (PeerId::random(), PeerId::random());
        let mut inbound = inbound(member);
        let made: Vec<_> = std::iter::from_fn(|| inbound.meet(outsider, ELSEWHERE)).collect();
        assert_eq!(made.len(), OUTSIDERS_MAX);
        for _ in 0..2 * OUTSIDERS_MAX {
            assert!(inbound.meet(member, ELSEWHERE).is_some());
        }
        inbound.close(outsider, made[0]);
        assert!(inbound.meet(PeerId::random(), ELSEWHERE).is_some());
        assert!(inbound.meet(PeerId::random(), ELSEWHERE).is_none());
    }

    #[test]
    fn connections_from_a_members_address_do_not_wait_for_strangers() {
        let member = PeerId::random();
        let mut inbound = inbound(member);
        inbound.meet(member, HOME).unwrap();
        let begun: Vec<_> = std::iter::from_fn(|| inbound.begin(ELSEWHERE)).collect();
        assert_eq!(begun.len(), STRANGERS_MAX);
        for _ in 0..2 * STRANGERS_MAX {
            assert!(inbound.begin(HOME).is_some());
        }
        inbound.fail(begun[0]);
        assert!(inbound.begin(ELSEWHERE).is_some() && inbound.begin(ELSEWHERE).is_none());
        // The address is forgotten when its member has left and another member is met.
        let other = PeerId::random();
        *inbound.members.members.write() = BTreeSet::from([other]);
        inbound.fail(begun[1]);
        inbound.meet(other, "/ip4/10.0.0.3/tcp/1").unwrap();
        assert!(inbound.begin(HOME).is_some() && inbound.begin(HOME).is_none());
    }
}

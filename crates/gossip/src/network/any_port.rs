//! TCP connections that begin at any free port.

use std::pin::Pin;
use std::task::{Context, Poll};

use libp2p::core::transport::{DialOpts, ListenerId, PortUse, TransportError, TransportEvent};
use libp2p::core::{Multiaddr, Transport};

/// A transport that does not dial from the port at which it listens.
///
/// The library does that for hole punching, which nodes do not use. While the system refuses to
/// share the port, no dial succeeds. And two dials that cross become one connection, on which both
/// sides begin the handshake.
pub(super) struct AnyPort<T>(pub(super) T);

impl<T: Transport + Unpin> Transport for AnyPort<T> {
    type Output = T::Output;
    type Error = T::Error;
    type ListenerUpgrade = T::ListenerUpgrade;
    type Dial = T::Dial;

    fn listen_on(&mut self, id: ListenerId, at: Multiaddr) -> Result<(), TransportError<T::Error>> {
        self.0.listen_on(id, at)
    }

    fn remove_listener(&mut self, id: ListenerId) -> bool {
        self.0.remove_listener(id)
    }

    fn dial(&mut self, at: Multiaddr, how: DialOpts) -> Result<T::Dial, TransportError<T::Error>> {
        let port_use = PortUse::New;
        self.0.dial(at, DialOpts { port_use, ..how })
    }

    fn poll(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<TransportEvent<T::ListenerUpgrade, T::Error>> {
        Pin::new(&mut self.0).poll(cx)
    }
}

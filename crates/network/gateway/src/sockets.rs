//! Listens, accepts and dials, with the options that all sockets need.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use socket2::{Domain, SockRef, Socket, TcpKeepalive, Type};
use tokio::net::{TcpListener, TcpStream, ToSocketAddrs, UdpSocket};
use tokio_util::sync::CancellationToken;

use crate::Gateway;
use crate::failure::Cause;
use crate::meters::{Entrypoint, Metered};
use crate::slots::Newcomer;

/// The time after which a connection is probed. It ends when three probes are not answered.
const KEEPALIVE: Duration = Duration::from_secs(60);
/// How long an HTTP client may leave an answer unread.
const UNREAD_TIME: Duration = Duration::from_secs(60);
/// The pause after a connection could not be accepted.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// A new connection.
#[derive(Debug)]
pub(crate) struct Client {
    pub(crate) stream: Metered,
    pub(crate) address: IpAddr,
    pub(crate) newcomer: Newcomer,
}

fn tune(socket: &Socket) -> io::Result<()> {
    let probes = TcpKeepalive::new()
        .with_time(KEEPALIVE)
        .with_interval(KEEPALIVE / 4);
    socket.set_tcp_keepalive(&probes.with_retries(3))?;
    socket.set_tcp_nodelay(true)
}

pub(crate) async fn dial(at: impl ToSocketAddrs) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(at).await?;
    tune(&SockRef::from(&stream))?;
    Ok(stream)
}

/// Treats a connection at another port like those at the port for HTTP.
pub(crate) fn limit_unread(socket: &TcpStream) {
    let _ = SockRef::from(socket).set_tcp_user_timeout(Some(UNREAD_TIME));
}

/// Makes a connection end with a reset, so that the other side cannot take it for complete.
pub(crate) fn abort(socket: &TcpStream) {
    let _ = SockRef::from(socket).set_linger(Some(Duration::ZERO));
}

impl Gateway {
    fn bind(&self, at: SocketAddr, kind: Type) -> io::Result<Socket> {
        if let Some(socket) = self.inherited.take(at, kind) {
            return Ok(socket);
        }
        let socket = Socket::new(Domain::for_address(at), kind.nonblocking(), None)?;
        if at.is_ipv6() {
            socket.set_only_v6(true)?;
        }
        socket.set_reuse_address(kind == Type::STREAM)?;
        socket.bind(&at.into())?;
        Ok(socket)
    }

    /// Opens a port. Its connections inherit the options.
    pub(crate) fn bind_tcp(
        &self,
        at: SocketAddr,
        entrypoint: Entrypoint,
    ) -> io::Result<TcpListener> {
        let socket = self.bind(at, Type::STREAM)?;
        tune(&socket)?;
        socket.set_tcp_user_timeout((entrypoint == Entrypoint::Http).then_some(UNREAD_TIME))?;
        socket.listen(4096)?;
        TcpListener::from_std(socket.into())
    }

    pub(crate) fn bind_udp(&self, at: SocketAddr) -> io::Result<UdpSocket> {
        UdpSocket::from_std(self.bind(at, Type::DGRAM)?.into())
    }

    /// Serves each connection of a port in a task of its own, until `end`.
    pub(crate) fn accept<F: Future<Output = ()> + Send + 'static>(
        self: &Arc<Self>,
        listener: TcpListener,
        entrypoint: Entrypoint,
        end: CancellationToken,
        serve: impl Fn(Arc<Self>, Client) -> F + Send + 'static,
    ) {
        let gateway = Arc::clone(self);
        tokio::spawn(end.run_until_cancelled_owned(async move {
            loop {
                let (socket, from) = match listener.accept().await {
                    Ok(accepted) => accepted,
                    Err(error) => {
                        gateway.fail(None, Cause::Limit.with(error));
                        tokio::time::sleep(ACCEPT_PAUSE).await;
                        continue;
                    }
                };
                let client = Client {
                    stream: Metered::new(socket, &gateway.meters, entrypoint),
                    address: from.ip().to_canonical(),
                    newcomer: gateway.slots.welcome(entrypoint),
                };
                tokio::spawn(serve(Arc::clone(&gateway), client));
            }
        }));
    }
}

//! Connects to a copy of a destination, wherever it is, and waits for one if none is ready.

use std::any::Any;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use krake_model::traffic::Protocol;
use krake_traffic::routes::{Routes, has_caller};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::links::Onward;
use crate::meters::Failure;
use crate::pipe::{Stream, pipe};
use crate::{Gateway, sockets};

/// How long a new connection waits for a copy.
pub(crate) const WAIT_TIME: Duration = Duration::from_secs(8);
/// The pause between two attempts, unless the routes change.
const PAUSE: Duration = Duration::from_millis(200);
/// How long a pod may take to accept a connection. One lost packet is sent again in this time.
const POD_TIME: Duration = Duration::from_millis(1500);
/// How many pods of a copy one attempt tries.
const PODS_TRIED: usize = 3;

/// Spreads connections over pods and over relays.
static TURN: AtomicUsize = AtomicUsize::new(0);

/// Which gateways and copies a connection may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scope {
    /// Those that the application's constraints allow.
    Public,
    /// All.
    Private,
    /// Only the copy at this backend.
    Local,
}

/// The next step towards a copy.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Hop {
    Pod(SocketAddr),
    Gateway(Arc<str>, Onward),
}

/// A connection to a copy.
pub(crate) struct Upstream {
    pub(crate) stream: Box<dyn Stream>,
    /// Cancelled when the other gateway is gone.
    pub(crate) cut: CancellationToken,
}

impl Upstream {
    /// Carries a client's connection to its end. Returns whether that was an orderly one.
    pub(crate) async fn carry(mut self, client: &mut dyn Stream, first: Vec<u8>) -> bool {
        let piped = self
            .cut
            .run_until_cancelled(pipe(client, &mut *self.stream, first));
        let is_complete = matches!(piped.await, Some(Ok(())));
        if let Some(pod) = (&*self.stream as &dyn Any)
            .downcast_ref()
            .filter(|_| !is_complete)
        {
            sockets::abort(pod);
        }
        is_complete
    }
}

/// The id of the destination of a public host name, if this gateway may carry its traffic.
pub(crate) fn public<'a>(routes: &'a Routes, host: &str, protocol: Protocol) -> Option<&'a str> {
    let ways = routes
        .hosts
        .get(&host.trim_end_matches('.').to_ascii_lowercase())?;
    carried(
        routes,
        &ways.iter().find(|way| way.protocol == protocol)?.to,
    )
}

/// The id of a destination, if this gateway may carry its public traffic.
pub(crate) fn carried<'a>(routes: &'a Routes, id: &'a str) -> Option<&'a str> {
    let destination = routes.destinations.get(id)?;
    (!destination.excluded.contains(&routes.own)).then_some(id)
}

impl Gateway {
    /// The steps that may lead to a copy, in the order in which they are tried.
    pub(crate) fn hops(&self, id: &str, scope: Scope) -> Vec<Hop> {
        let routes = self.routes();
        let Some((key, destination)) = routes.destination(id) else {
            return Vec::new();
        };
        let turn = TURN.fetch_add(1, Ordering::Relaxed);
        let pods = || {
            let pods = routes
                .local
                .as_ref()
                .and_then(|local| local.endpoints.get(key));
            let pods = pods.map_or(&[][..], Vec::as_slice);
            (0..pods.len().min(PODS_TRIED))
                .map(move |index| Hop::Pod(pods[(turn + index) % pods.len()]))
        };
        if scope == Scope::Local {
            return pods().collect();
        }
        let relay = |onward: Onward| {
            let mut linked = self.peers.linked();
            linked.retain(|peer| {
                scope == Scope::Private || !destination.excluded.contains(&peer.name)
            });
            let peer = linked.get(turn.checked_rem(linked.len())?)?;
            Some(Hop::Gateway(peer.name.as_str().into(), onward))
        };
        let mut copies: Vec<&String> = destination.copies.iter().collect();
        copies[..destination.equals().len()].sort_by_cached_key(|copy| {
            let is_remote = **copy != routes.own;
            is_remote.then(|| self.peers.round_trip(copy).unwrap_or(Duration::MAX))
        });
        let mut hops = Vec::new();
        for copy in copies {
            if *copy == routes.own {
                hops.extend(pods());
            } else if self.peers.is_linked(copy) {
                hops.push(Hop::Gateway(copy.as_str().into(), Onward::No));
            } else if routes.gateways.contains_key(copy) {
                hops.extend(relay(Onward::To(copy.clone())));
            }
        }
        if destination.several.is_some() {
            self.avoided.put_last(id, &mut hops);
        }
        if !*self.is_current.borrow() {
            // The application may have moved since the node has last answered.
            hops.extend(relay(Onward::Anywhere));
        }
        hops
    }

    /// Returns when a connection from another namespace has to end, because its offer has.
    pub(crate) async fn withdrawn(&self, id: &str) {
        if !has_caller(id) {
            return std::future::pending().await;
        }
        let mut routes = self.routes.subscribe();
        // On the heap, because most connections never wait here.
        let _ = Box::pin(routes.wait_for(|routes| routes.destination(id).is_none())).await;
    }

    /// Tries one step.
    pub(crate) async fn open(self: &Arc<Self>, id: &str, hop: &Hop) -> Option<Upstream> {
        match hop {
            Hop::Pod(address) => {
                let stream = tokio::time::timeout(POD_TIME, self.dial_pod(*address))
                    .await
                    .ok()??;
                Some(Upstream {
                    stream: Box::new(stream),
                    cut: CancellationToken::new(),
                })
            }
            // On the heap, because a handshake is large and every connection would have room for
            // it.
            Hop::Gateway(name, onward) => {
                Box::pin(self.peers.named(name)?.open(self, id, onward)).await
            }
        }
    }

    async fn dial_pod(&self, address: SocketAddr) -> Option<TcpStream> {
        let Some(proxy) = self.config.pod_proxy else {
            return sockets::dial(address).await.ok();
        };
        let mut stream = sockets::dial(proxy).await.ok()?;
        let request = format!("CONNECT {address} HTTP/1.1\r\nHost: {address}\r\n\r\n");
        stream.write_all(request.as_bytes()).await.ok()?;
        let mut head = Vec::new();
        // Byte by byte, because what follows belongs to the pod.
        while !head.ends_with(b"\r\n\r\n") && head.len() < 4096 {
            head.push(stream.read_u8().await.ok()?);
        }
        (head.get(9) == Some(&b'2')).then_some(stream)
    }

    /// Calls `attempt` with the steps towards a copy, again and again until one works.
    pub(crate) async fn reach<T, F: Future<Output = Option<T>>>(
        self: &Arc<Self>,
        id: &str,
        scope: Scope,
        attempt: impl Fn(Hop) -> F,
    ) -> Result<T, Failure> {
        let (mut routes, end) = (self.routes.subscribe(), Instant::now() + WAIT_TIME);
        loop {
            let is_several =
                (routes.borrow().destination(id)).is_some_and(|(_, to)| to.several.is_some());
            let round = async {
                let hops = self.hops(id, scope);
                if is_several {
                    return self.race(id, hops, &attempt).await;
                }
                for hop in hops {
                    if let Some(reached) = attempt(hop).await {
                        return Some(reached);
                    }
                }
                None
            };
            if let Ok(Some(reached)) = tokio::time::timeout_at(end, round).await {
                return Ok(reached);
            }
            if Instant::now() >= end {
                return Err(Failure::Unavailable);
            }
            let _ = tokio::time::timeout(PAUSE, routes.changed()).await;
        }
    }
}

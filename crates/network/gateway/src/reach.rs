//! Connects to a copy of a destination, wherever it is, and waits for one if none is ready.

use std::any::Any;
use std::borrow::Cow;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use std::{fmt, io};

use krake_model::traffic::Protocol;
use krake_traffic::routes::{Ends, Routes, Way, has_caller, of_group, split_group};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::failure::{Cause, Failure};
use crate::links::Onward;
use crate::pipe::{Stream, pipe};
use crate::usage::Counted;
use crate::{Gateway, sockets};

/// How long a new connection waits for a copy.
const WAIT_TIME: Duration = Duration::from_secs(8);
/// The pause between two attempts, unless the routes change.
const PAUSE: Duration = Duration::from_millis(200);
/// How long a pod may take to accept a connection. One lost packet is sent again in this time.
const POD_TIME: Duration = Duration::from_millis(1500);
/// How many pods of a copy one attempt tries.
pub(crate) const PODS_TRIED: usize = 3;
/// Among so many groups the clients of a destination with affinity are spread. Other gateways learn
/// only the group, and its clients share connections.
const GROUPS: u16 = 1024;

/// The detail of a failure that constraints on country or operator have caused.
pub(crate) const EXCLUDED: &str = "a constraint excludes a gateway on its path";

/// Spreads connections over pods and over relays.
static TURN: AtomicUsize = AtomicUsize::new(0);

/// Which gateways and copies a connection may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scope {
    /// Those that the application's constraints allow.
    Public,
    /// Those that the constraints on country and operator allow, also those of the calling pod if
    /// that is at this backend.
    Private(Option<IpAddr>),
    /// Only the copy at this backend.
    Local,
}

impl Scope {
    fn ends<'a>(self, routes: &'a Routes, id: &str) -> Ends<'a> {
        match self {
            Self::Private(caller) => routes.ends(id, caller),
            Self::Public | Self::Local => routes.ends(id, None),
        }
    }
}

/// The next step towards a copy.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Hop {
    Pod(SocketAddr),
    Gateway(Arc<str>, Onward),
}

impl Hop {
    /// Whether this step from the gateway `own` shows a connection to no excluded gateway.
    fn is_within(&self, ends: Ends<'_>, own: &str) -> bool {
        let Self::Gateway(name, onward) = self else {
            return true;
        };
        ends.may_end_at(own)
            && match onward {
                Onward::No => ends.may_end_at(name),
                Onward::To(copy) => ends.may_relay(name) && ends.may_end_at(copy),
                // The relay would choose a copy without knowing the caller.
                Onward::Anywhere => ends.may_relay(name) && ends.caller.is_none(),
            }
    }
}

impl fmt::Display for Hop {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Pod(address) => write!(f, "pod {address}"),
            Self::Gateway(by, Onward::To(name)) => write!(f, "gateway {name}, by way of {by}"),
            Self::Gateway(name, _) => write!(f, "gateway {name}"),
        }
    }
}

/// A connection to a copy.
pub(crate) struct Upstream {
    pub(crate) stream: Box<dyn Stream>,
    /// Cancelled when the other gateway is gone.
    pub(crate) cut: CancellationToken,
}

impl Upstream {
    /// Carries a client's connection to its end. Returns whether that was an orderly one.
    pub(crate) async fn carry(
        mut self,
        client: &mut dyn Stream,
        first: Vec<u8>,
        counted: Option<&Counted>,
    ) -> bool {
        let piped = self
            .cut
            .run_until_cancelled(pipe(client, &mut *self.stream, first, counted));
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

/// The way in for a public host name, if this gateway may carry its traffic.
pub(crate) fn public<'a>(routes: &'a Routes, host: &str, protocol: Protocol) -> Option<&'a Way> {
    let host = host.trim_end_matches('.');
    let ways = (routes.hosts.get(host)).or_else(|| routes.hosts.get(&host.to_ascii_lowercase()))?;
    let way = ways.iter().find(|way| way.protocol == protocol)?;
    carried(routes, &way.to).map(|_| way)
}

/// The id with which a client's connection is carried. It has the client's group if the destination
/// has affinity.
pub(crate) fn for_client(routes: &Routes, id: String, client: IpAddr) -> String {
    if !routes.destination(&id).is_some_and(|(_, to)| to.affinity) {
        return id;
    }
    let [high, low] = rank("", client);
    of_group(&id, u16::from_be_bytes([high, low]) % GROUPS)
}

/// Orders pods and copies for a group, in the same way at all gateways. When one of them comes or
/// goes, the others keep their groups.
fn rank<const N: usize>(group: &str, place: impl fmt::Display) -> [u8; N] {
    let hash = blake3::hash(format!("{group} {place}").as_bytes());
    std::array::from_fn(|index| hash.as_bytes()[index])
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
        let (turn, group) = (TURN.fetch_add(1, Ordering::Relaxed), split_group(id).1);
        let pods = || {
            let pods = routes
                .local
                .as_ref()
                .and_then(|local| local.endpoints.get(key));
            let pods = pods.map_or(&[][..], Vec::as_slice);
            let mut pods = Cow::Borrowed(pods);
            if let Some(group) = group {
                pods.to_mut()
                    .sort_by_cached_key(|pod| rank::<8>(group, pod));
            }
            let first = if group.is_some() { 0 } else { turn };
            (0..pods.len().min(PODS_TRIED))
                .map(move |index| Hop::Pod(pods[(first + index) % pods.len()]))
        };
        if scope == Scope::Local {
            return pods().collect();
        }
        let ends = scope.ends(&routes, id);
        let relay = |onward: Onward| {
            let mut linked = self.peers.linked();
            linked.retain(|peer| {
                (scope != Scope::Public || !destination.excluded.contains(&peer.name))
                    && ends.may_relay(&peer.name)
                    && routes.may_pass_to(id, &peer.key)
            });
            let peer = linked.get(turn.checked_rem(linked.len())?)?;
            Some(Hop::Gateway(peer.name.as_str().into(), onward))
        };
        let mut copies: Vec<&String> = destination.copies.iter().collect();
        copies[..destination.equals().len()].sort_by_cached_key(|copy| {
            let is_remote = **copy != routes.own;
            let distance = is_remote.then(|| self.peers.round_trip(copy).unwrap_or(Duration::MAX));
            (group.map(|group| rank::<8>(group, copy)), distance)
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
        hops.retain(|hop| hop.is_within(ends, &routes.own));
        hops
    }

    /// Returns when a connection from another namespace has to end, because its offer has.
    pub(crate) async fn withdrawn(&self, id: &str) {
        if !has_caller(id) {
            return std::future::pending().await;
        }
        self.until(|routes| routes.destination(id).is_none()).await;
    }

    /// Returns when a connection has to end, because constraints now exclude a gateway on its path.
    pub(crate) async fn excluded(&self, id: &str, scope: Scope, hop: &Hop) {
        if matches!(hop, Hop::Pod(_)) {
            return std::future::pending().await;
        }
        self.until(|routes| !hop.is_within(scope.ends(routes, id), &routes.own))
            .await;
    }

    /// Returns when something holds of the routes.
    pub(crate) async fn until(&self, holds: impl Fn(&Routes) -> bool) {
        let mut routes = self.routes.subscribe();
        // On the heap, because connections within a backend never wait here.
        let _ = Box::pin(routes.wait_for(|routes| holds(routes))).await;
    }

    /// Tries one step.
    pub(crate) async fn open(self: &Arc<Self>, id: &str, hop: &Hop) -> Result<Upstream, Failure> {
        match hop {
            Hop::Pod(address) => {
                let dialed = tokio::time::timeout(POD_TIME, self.dial_pod(*address)).await;
                let failed = |error| Cause::of_dial(&error).with(format_args!("{hop}: {error}"));
                let stream = dialed
                    .unwrap_or_else(|late| Err(late.into()))
                    .inspect_err(|_| self.probes.doubt(*address))
                    .map_err(failed)?;
                Ok(Upstream {
                    stream: Box::new(stream),
                    cut: CancellationToken::new(),
                })
            }
            // On the heap, because a handshake is large and every connection would have room for
            // it.
            Hop::Gateway(name, onward) => {
                let peer = self
                    .peers
                    .named(name)
                    .ok_or_else(|| Cause::NoLink.with(hop))?;
                if !self.routes().may_pass_to(id, &peer.key) {
                    return Err(Cause::Forbidden.with(format_args!("{hop} is no holder's")));
                }
                let opened = Box::pin(peer.open(self, id, onward)).await;
                opened.map_err(|cause| cause.with(hop))
            }
        }
    }

    async fn dial_pod(&self, address: SocketAddr) -> io::Result<TcpStream> {
        let Some(proxy) = self.config.pod_proxy else {
            return sockets::dial(address).await;
        };
        let unreached = |error| io::Error::other(format!("`gateway.pod_proxy`: {error}"));
        let mut stream = sockets::dial(proxy).await.map_err(unreached)?;
        let request = format!("CONNECT {address} HTTP/1.1\r\nHost: {address}\r\n\r\n");
        stream.write_all(request.as_bytes()).await?;
        let mut head = Vec::new();
        // Byte by byte, because what follows belongs to the pod.
        while !head.ends_with(b"\r\n\r\n") && head.len() < 4096 {
            head.push(stream.read_u8().await?);
        }
        match head.get(9) {
            Some(b'2') => Ok(stream),
            _ => Err(io::Error::other("`gateway.pod_proxy` has refused")),
        }
    }

    /// Why no step leads to a copy.
    fn dead_end(&self, id: &str, scope: Scope) -> Failure {
        let routes = self.routes();
        let ends = scope.ends(&routes, id);
        let copies = routes
            .destination(id)
            .into_iter()
            .flat_map(|(_, to)| &to.copies);
        match copies
            .take(1)
            .find(|copy| **copy != routes.own && scope != Scope::Local)
        {
            Some(copy) if !(ends.may_end_at(&routes.own) && ends.may_end_at(copy)) => {
                Cause::Forbidden.with(EXCLUDED)
            }
            Some(copy) => Cause::NoLink.with(format_args!("gateway {copy}")),
            None => Cause::NoReadyPod.into(),
        }
    }

    /// Calls `attempt` with the steps towards a copy, again and again until one works. `hops` are
    /// those of the first round. The failure is that of the best step.
    pub(crate) async fn reach<T, F: Future<Output = Result<T, Failure>>>(
        self: &Arc<Self>,
        id: &str,
        (scope, mut hops): (Scope, Vec<Hop>),
        attempt: impl Fn(Hop) -> F,
    ) -> Result<T, Failure> {
        let (mut routes, end) = (self.routes.subscribe(), Instant::now() + WAIT_TIME);
        let mut last = None;
        loop {
            let is_several =
                (routes.borrow().destination(id)).is_some_and(|(_, to)| to.several.is_some());
            let mut first = None;
            let round = async {
                let hops = std::mem::take(&mut hops);
                if is_several {
                    return self.race(id, hops, &attempt, &mut first).await;
                }
                for hop in hops {
                    match attempt(hop).await {
                        Ok(reached) => return Some(reached),
                        Err(failure) => drop(first.get_or_insert(failure)),
                    }
                }
                None
            };
            last = match tokio::time::timeout_at(end, round).await {
                Ok(Some(reached)) => return Ok(reached),
                Ok(None) => first,
                Err(_) => first.or(last),
            };
            let is_limit = last.as_ref().is_some_and(|one| one.cause == Cause::Limit);
            if is_limit || Instant::now() >= end {
                return Err(last.unwrap_or_else(|| self.dead_end(id, scope)));
            }
            let _ = tokio::time::timeout(PAUSE, routes.changed()).await;
            hops = self.hops(id, scope);
        }
    }
}

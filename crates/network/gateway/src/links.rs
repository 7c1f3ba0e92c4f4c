//! Connections between gateways.
//!
//! Each stream of an application has a TLS connection of its own, so the kernel paces it and a slow
//! one holds up no other. A few are made ahead of time. Each gateway also keeps one control link to
//! every gateway that it can dial. It shows that the other one is alive, and asks for connections
//! in the other direction: that is how a site serves that can only dial out.
//!
//! A message is a length of two bytes and JSON. After [`Message::Opened`], the connection carries
//! the application's bytes.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use krake_traffic::routes::Routes;
use parking_lot::{Mutex, RwLock};
use rustls::pki_types::ServerName;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsStream;
use tokio_util::sync::CancellationToken;
use tracing::info;

use crate::failure::Cause;
use crate::meters::{Entrypoint, Metered};
use crate::pulse::{Beat, Pulse, smoothed};
use crate::reach::{Hop, Scope, Upstream};
use crate::sockets::{self, Client};
use crate::unready::{self, Unready};
use crate::{Gateway, keys};

/// The time between two signs of life, with up to [`PEERS_AT_FULL_RATE`] other gateways.
const PING_INTERVAL: Duration = Duration::from_millis(500);
/// With more gateways than this, the signs of life become rarer in proportion. Those of a gateway
/// that shares an application's traffic do not, because the others have a copy to turn to.
const PEERS_AT_FULL_RATE: usize = 10;
/// A link ends when this many signs of life are missing.
const PINGS_MISSED: u32 = 5;
/// How long a handshake may take, and how long another gateway may take to reach its pod.
const ANSWER_TIME: Duration = Duration::from_secs(5);
/// The connections that are kept ready after one was needed.
const SPARES: usize = 2;
/// The most connections that are being made to one gateway.
const ORDERS_MAX: usize = 64;
/// The time after which another one is made, in case the first has failed.
const ORDER_TIME: Duration = Duration::from_secs(1);
/// How long a spare connection is kept. The other side waits twice as long.
const SPARE_TIME: Duration = Duration::from_secs(20);
/// How long the streams of a gateway outlast its links.
const CUT_AFTER: Duration = Duration::from_secs(30);

type Link = Box<TlsStream<Metered>>;

/// Where a gateway passes a stream on to.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) enum Onward {
    /// To its own pods.
    No,
    /// To this gateway, to which the asking one has no link.
    To(String),
    /// To any copy, because the routes of the asking gateway are old.
    Anywhere,
}

#[derive(Debug, Serialize, Deserialize)]
enum Message {
    /// As the first message: this is the control link.
    Ping,
    /// On the control link: a sign of life.
    Beat(Beat),
    /// On the control link: dial one more connection.
    More,
    /// As the first message: this is such a connection.
    Spare,
    /// Connect this connection to a destination.
    Open(String, Onward),
    Opened,
    /// What a gateway of the last release may send instead of `Failed`.
    Unavailable,
    /// The destination cannot be reached. The connection may be used for another one.
    Failed(Cause),
}

async fn send(link: &mut (impl AsyncWrite + Unpin), message: &Message) -> io::Result<()> {
    let text = serde_json::to_vec(message)?;
    let length = u16::try_from(text.len()).map_err(io::Error::other)?;
    link.write_all(&[&length.to_be_bytes()[..], &text].concat())
        .await?;
    link.flush().await
}

async fn receive(link: &mut (impl AsyncRead + Unpin), within: Duration) -> io::Result<Message> {
    let read = async {
        let mut text = vec![0; link.read_u16().await?.into()];
        link.read_exact(&mut text).await?;
        Ok(serde_json::from_slice(&text)?)
    };
    timeout(within, read).await?
}

/// The control links with a gateway.
#[derive(Clone, Copy, Debug, Default)]
struct Control {
    /// The address at which this gateway's own link works.
    dialed: Option<SocketAddr>,
    /// The number of its links to this gateway.
    accepted: usize,
}

impl Control {
    const fn is_up(&self) -> bool {
        self.dialed.is_some() || self.accepted > 0
    }
}

/// Another gateway.
pub(crate) struct Peer {
    pub(crate) name: String,
    pub(crate) key: String,
    addresses: Mutex<Vec<String>>,
    control: watch::Sender<Control>,
    round_trip: Mutex<Option<Duration>>,
    pub(crate) unready: Unready,
    spares: Mutex<Vec<(Instant, Link)>>,
    has_spare: Notify,
    orders: Semaphore,
    /// One permit for each connection that it has to be asked for.
    wanted: Semaphore,
    /// Cancelled when it is no longer in the routes.
    removed: CancellationToken,
    /// Ends its streams, and when it was last seen.
    streams: Mutex<(CancellationToken, Instant)>,
}

/// The other gateways by name.
#[derive(Default)]
pub(crate) struct Peers {
    all: RwLock<BTreeMap<String, Arc<Peer>>>,
    /// Whether this gateway has one of several copies of an application.
    shares_traffic: AtomicBool,
}

impl Peers {
    pub(crate) fn named(&self, name: &str) -> Option<Arc<Peer>> {
        self.all.read().get(name).cloned()
    }

    pub(crate) fn is_linked(&self, name: &str) -> bool {
        self.all
            .read()
            .get(name)
            .is_some_and(|peer| peer.control.borrow().is_up())
    }

    /// The round-trip time to a gateway that has a link. It is long until it has been measured.
    pub(crate) fn round_trip(&self, name: &str) -> Option<Duration> {
        let peers = self.all.read();
        let peer = peers
            .get(name)
            .filter(|peer| peer.control.borrow().is_up())?;
        Some(peer.round_trip.lock().unwrap_or(ANSWER_TIME))
    }

    pub(crate) fn linked(&self) -> Vec<Arc<Peer>> {
        let peers = self.all.read();
        peers
            .values()
            .filter(|peer| peer.control.borrow().is_up())
            .cloned()
            .collect()
    }

    pub(crate) fn ping_interval(&self) -> Duration {
        if self.shares_traffic.load(Ordering::Relaxed) {
            return PING_INTERVAL;
        }
        let slower = self.all.read().len().div_ceil(PEERS_AT_FULL_RATE).max(1);
        PING_INTERVAL * u32::try_from(slower).unwrap_or(u32::MAX)
    }

    /// Links to new gateways, and ends all connections of those that are gone or have a new key.
    pub(crate) fn follow(&self, gateway: &Arc<Gateway>, routes: &Routes) {
        let shares = (routes.destinations.values()).any(|to| to.equals().contains(&routes.own));
        self.shares_traffic.store(shares, Ordering::Relaxed);
        let mut peers = self.all.write();
        let is_gone = |name: &String, peer: &mut Arc<Peer>| {
            routes
                .gateways
                .get(name)
                .is_none_or(|now| now.key != peer.key)
        };
        peers
            .extract_if(.., is_gone)
            .for_each(|(_, peer)| peer.removed.cancel());
        for (name, announced) in routes
            .gateways
            .iter()
            .filter(|(name, _)| **name != routes.own)
        {
            let peer = peers.entry(name.clone()).or_insert_with(|| {
                let removed = CancellationToken::new();
                let peer = Arc::new(Peer {
                    name: name.clone(),
                    key: announced.key.clone(),
                    addresses: Mutex::new(announced.links.clone()),
                    control: watch::Sender::default(),
                    round_trip: Mutex::default(),
                    unready: Unready::default(),
                    spares: Mutex::default(),
                    has_spare: Notify::new(),
                    orders: Semaphore::new(ORDERS_MAX),
                    wanted: Semaphore::new(0),
                    streams: Mutex::new((removed.child_token(), Instant::now())),
                    removed,
                });
                let linking = Arc::clone(&peer).keep_link(Arc::clone(gateway));
                tokio::spawn(peer.removed.clone().run_until_cancelled_owned(linking));
                peer
            });
            peer.addresses.lock().clone_from(&announced.links);
        }
    }

    /// Closes old spare connections, and the streams of gateways that have been silent for long.
    pub(crate) fn sweep(&self) {
        for peer in self.all.read().values() {
            peer.spares
                .lock()
                .retain(|(made, _)| made.elapsed() < SPARE_TIME);
            let mut streams = peer.streams.lock();
            if peer.control.borrow().is_up() {
                streams.1 = Instant::now();
            } else if streams.1.elapsed() > CUT_AFTER {
                streams.0.cancel();
                *streams = (peer.removed.child_token(), Instant::now());
            }
        }
    }
}

impl Peer {
    /// Returns when there is no control link.
    pub(crate) async fn unlinked(&self) {
        let _ = self
            .control
            .subscribe()
            .wait_for(|control| !control.is_up())
            .await;
    }

    async fn dial(&self, gateway: &Gateway, at: impl tokio::net::ToSocketAddrs) -> Option<Link> {
        let handshake = async {
            let stream = Metered::new(
                sockets::dial(at).await.ok()?,
                &gateway.meters,
                Entrypoint::Link,
            );
            // The name only tells apart the sessions that can be resumed.
            let name = format!("g{}", &blake3::hash(self.key.as_bytes()).to_hex()[..32]);
            let link = gateway
                .keys
                .connector
                .connect(ServerName::try_from(name).ok()?, stream);
            let link = TlsStream::from(link.await.ok()?);
            (keys::of_peer(link.get_ref().1)? == self.key).then(|| Box::new(link))
        };
        timeout(ANSWER_TIME, Box::pin(handshake)).await.ok()?
    }

    fn change(&self, change: impl FnOnce(&mut Control)) {
        let was_up = self.control.borrow().is_up();
        self.control.send_modify(change);
        match (was_up, self.control.borrow().is_up()) {
            (false, true) => info!(gateway = self.name, "linked"),
            (true, false) => {
                info!(gateway = self.name, "the link is lost");
                self.spares.lock().clear();
                self.wanted.forget_permits(usize::MAX);
            }
            _ => {}
        }
    }

    async fn keep_link(self: Arc<Self>, gateway: Arc<Gateway>) {
        while !gateway.ended.is_cancelled() {
            let addresses = self.addresses.lock().clone();
            for address in addresses {
                let Some(mut link) = self.dial(&gateway, &address).await else {
                    continue;
                };
                // The other side judges this gateway's key after the handshake.
                if send(&mut link, &Message::Ping).await.is_ok()
                    && receive(&mut link, ANSWER_TIME).await.is_ok()
                {
                    let at = link.get_ref().0.socket.peer_addr().ok();
                    self.change(|control| control.dialed = at);
                    self.control(&gateway, link, at).await;
                    self.change(|control| control.dialed = None);
                }
            }
            sleep(gateway.peers.ping_interval()).await;
        }
    }

    /// Runs a control link until it breaks. `dialed` is the other side, if this one has made it.
    async fn control(
        self: &Arc<Self>,
        gateway: &Arc<Gateway>,
        link: Link,
        dialed: Option<SocketAddr>,
    ) {
        let (mut reader, mut writer) = tokio::io::split(link);
        let pulse = Mutex::new(Pulse::new(Instant::now()));
        let hear = async {
            let (mut patience, heard) = (ANSWER_TIME, self.unready.of_new_link());
            while let Ok(message) = receive(&mut reader, patience).await {
                if let Message::Beat(mut beat) = message {
                    if !beat.notices.is_empty() {
                        (gateway.board).hear(&gateway.routes(), std::mem::take(&mut beat.notices));
                    }
                    patience = beat.pause() * PINGS_MISSED;
                    unready::apply(&mut heard.lock(), &beat.pods);
                    if let Some(measured) = pulse.lock().hear(Instant::now(), beat) {
                        let mut estimate = self.round_trip.lock();
                        *estimate = Some(smoothed(*estimate, measured));
                    }
                } else if let (Message::More, Some(at)) = (message, dialed) {
                    let (peer, gateway) = (Arc::clone(self), Arc::clone(gateway));
                    tokio::spawn(async move {
                        let mut link = peer.dial(&gateway, at).await?;
                        send(&mut link, &Message::Spare).await.ok()?;
                        peer.answer(&gateway, link, None).await
                    });
                }
            }
        };
        let tell = async {
            // The other side waits for any message before it runs the link.
            let (mut message, mut due) = (Message::Ping, tokio::time::Instant::now());
            let (mut told, mut noticed) = (BTreeSet::new(), BTreeMap::new());
            while send(&mut writer, &message).await.is_ok() {
                message = tokio::select! {
                    () = tokio::time::sleep_until(due) => {
                        let pause = gateway.peers.ping_interval();
                        due = tokio::time::Instant::now() + pause;
                        let mut beat = pulse.lock().beat(Instant::now(), pause);
                        beat.pods = unready::news(&mut told, &gateway.routes());
                        beat.notices = gateway.board.news(&mut noticed);
                        Message::Beat(beat)
                    }
                    Ok(permit) = self.wanted.acquire(), if dialed.is_none() => {
                        permit.forget();
                        Message::More
                    }
                };
            }
        };
        tokio::select! {
            () = hear => {}
            () = tell => {}
            () = self.removed.cancelled() => {}
            () = gateway.ended.cancelled() => {}
        }
    }

    fn park(&self, made: Instant, link: Link) {
        self.spares.lock().push((made, link));
        self.has_spare.notify_one();
    }

    /// Starts to make one more connection.
    fn order(self: &Arc<Self>, gateway: &Arc<Gateway>) {
        let Some(at) = self.control.borrow().dialed else {
            return self.wanted.add_permits(1);
        };
        let (peer, gateway) = (Arc::clone(self), Arc::clone(gateway));
        tokio::spawn(async move {
            if let Some(link) = peer.dial(&gateway, at).await {
                peer.park(Instant::now(), link);
            }
        });
    }

    /// Takes an unused connection, and has one made if there is none.
    async fn spare(self: &Arc<Self>, gateway: &Arc<Gateway>) -> (Instant, Link) {
        let mut turn = None;
        loop {
            if let Some(spare) = self.spares.lock().pop() {
                return spare;
            }
            if turn.is_none() {
                turn = self.orders.acquire().await.ok();
            } else {
                self.order(gateway);
                let arrived = async {
                    while self.spares.lock().is_empty() {
                        self.has_spare.notified().await;
                    }
                };
                let _ = timeout(ORDER_TIME, arrived).await;
            }
        }
    }

    /// Connects to a destination through this gateway.
    pub(crate) async fn open(
        self: Arc<Self>,
        gateway: &Arc<Gateway>,
        id: &str,
        onward: &Onward,
    ) -> Result<Upstream, Cause> {
        let opening = async {
            let (made, mut link) = self.spare(gateway).await;
            let asking = async {
                send(&mut link, &Message::Open(id.to_owned(), onward.clone())).await?;
                receive(&mut link, ANSWER_TIME).await
            };
            let refusal = match asking.await.map_err(|_| Cause::NoLink)? {
                Message::Opened => None,
                Message::Failed(cause) => Some(cause),
                _ => Some(Cause::RemoteUnavailable),
            };
            if let Some(cause) = refusal {
                self.park(made, link);
                return Err(cause);
            }
            if self.spares.lock().len() < SPARES && self.orders.available_permits() == ORDERS_MAX {
                self.order(gateway);
            }
            Ok(Upstream {
                stream: link,
                cut: self.streams.lock().0.clone(),
            })
        };
        tokio::select! {
            biased;
            () = self.unlinked() => Err(Cause::NoLink),
            opened = timeout(ANSWER_TIME, opening) => opened.unwrap_or(Err(Cause::NoLink)),
        }
    }

    /// Answers requests on a connection, and carries the first stream that it can open.
    async fn answer(
        &self,
        gateway: &Arc<Gateway>,
        mut link: Link,
        mut first: Option<Message>,
    ) -> Option<()> {
        let cut = self.streams.lock().0.clone();
        let answering = async {
            loop {
                let message = match first.take() {
                    Some(message) => message,
                    None => gateway.next_message(&mut link).await?,
                };
                let Message::Open(id, onward) = message else {
                    return None;
                };
                let slot = gateway
                    .slots
                    .take(&id, 2)
                    .filter(|_| !gateway.stop.is_cancelled());
                // A gateway that only passes a stream on need not know its destination.
                let is_relay = matches!(onward, Onward::To(_));
                let is_allowed = gateway.routes().may_come_from(&id, &self.key);
                if !is_allowed && let Some(namespace) = id.split('/').next() {
                    (gateway.intruded.lock()).insert(namespace.to_owned(), Instant::now());
                }
                let passes_on = onward != Onward::No;
                let is_excluded = |routes: &Routes| !routes.may_take(&id, &self.name, passes_on);
                let is_within_bounds = !is_excluded(&gateway.routes());
                let hops = match onward {
                    _ if slot.is_none() || !is_allowed || !is_within_bounds => Vec::new(),
                    Onward::No => gateway.hops(&id, Scope::Local),
                    Onward::To(name) => vec![Hop::Gateway(name.into(), Onward::No)],
                    Onward::Anywhere if *gateway.is_current.borrow() => {
                        let is_direct = |hop: &Hop| {
                            !matches!(hop, Hop::Gateway(_, Onward::To(_) | Onward::Anywhere))
                        };
                        gateway
                            .hops(&id, Scope::Private(None))
                            .into_iter()
                            .filter(is_direct)
                            .collect()
                    }
                    Onward::Anywhere => Vec::new(),
                };
                let mut cause = slot.is_none().then_some(Cause::RemoteLimit);
                if !is_allowed {
                    let why = format_args!("{} is no gateway of a holder of {id:?}", self.name);
                    gateway.fail(None, Cause::Forbidden.with(why));
                    cause = Some(Cause::Forbidden);
                } else if !is_within_bounds {
                    cause = Some(Cause::Forbidden);
                }
                for hop in hops {
                    match gateway.open(&id, &hop).await {
                        Ok(upstream) => {
                            send(&mut link, &Message::Opened).await.ok()?;
                            return tokio::select! {
                                ended = upstream.carry(&mut link, Vec::new(), None) => ended.then_some(()),
                                () = gateway.withdrawn(&id), if !is_relay => None,
                                () = gateway.until(is_excluded) => None,
                            };
                        }
                        Err(failure) => {
                            cause.get_or_insert(failure.cause);
                            // The gateway of the client counts it, but only this one knows the pod.
                            gateway.log(Some(&id), &failure);
                        }
                    }
                }
                let refusal = Message::Failed(cause.unwrap_or(Cause::NoReadyPod));
                send(&mut link, &refusal).await.ok()?;
            }
        };
        cut.run_until_cancelled(answering).await?
    }
}

/// Serves a connection at the port for other gateways.
pub(crate) async fn serve(gateway: Arc<Gateway>, client: Client) {
    let handshake = async {
        let link = timeout(ANSWER_TIME, gateway.keys.acceptor.accept(client.stream))
            .await
            .ok()?
            .ok()?;
        let key = keys::of_peer(link.get_ref().1)?;
        let peer = gateway
            .peers
            .all
            .read()
            .values()
            .find(|peer| peer.key == key)
            .cloned()?;
        Some((peer, Box::new(TlsStream::from(link))))
    };
    let Some((peer, mut link)) = Box::pin(client.newcomer.greet(handshake)).await.flatten() else {
        let detail = format_args!("{} is no gateway of the federation", client.address);
        return gateway.fail(None, Cause::Forbidden.with(detail));
    };
    match gateway.next_message(&mut link).await {
        Some(Message::Ping) => {
            peer.change(|control| control.accepted += 1);
            Box::pin(peer.control(&gateway, link, None)).await;
            peer.change(|control| control.accepted -= 1);
        }
        Some(Message::Spare) => peer.park(Instant::now(), link),
        Some(first) => drop(peer.answer(&gateway, link, Some(first)).await),
        None => {}
    }
}

impl Gateway {
    /// Waits for a message on an unused connection. A retired gateway closes these, so that the
    /// other side turns to its successor.
    async fn next_message(&self, link: &mut Link) -> Option<Message> {
        let message = receive(link, SPARE_TIME * 2);
        self.ended.run_until_cancelled(message).await?.ok()
    }
}

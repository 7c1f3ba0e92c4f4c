//! Public HTTP/1: each request goes to the application that has its host.

use std::collections::HashMap;
use std::convert::Infallible;
use std::net::IpAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::uri::Authority;
use http::{Method, Request, Response, StatusCode, Version};
use http_body::{Body, Frame, SizeHint};
use http_body_util::{Either, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1::SendRequest;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::{TokioIo, TokioTimer};
use krake_model::traffic::Protocol;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Sleep;
use tokio_util::sync::CancellationToken;

use crate::Gateway;
use crate::meters::Failure;
use crate::reach::{Hop, Scope, Upstream, WAIT_TIME, public};
use crate::slots::Slot;
use crate::sockets::Client;

/// The largest size of the head of a request or an answer, and of the buffers for their bodies.
const HEAD_BYTES_MAX: usize = 64 * 1024;
/// How long a client may be silent between two requests, and within the body of one.
const IDLE_TIME: Duration = Duration::from_secs(60);
/// How long a connection to a copy takes new requests. After that, another one is made, which the
/// other gateway leads to a pod that is ready by then. Many servers close an idle one after 5 s.
const REUSE_TIME: Duration = Duration::from_secs(4);
/// How long it may have been idle for a request that cannot be sent again. That one would be lost
/// if the server closed the connection at the same moment.
const FRESH_TIME: Duration = Duration::from_millis(500);
/// How often a request is sent, if its connection fails and it is safe to send it again.
const TRIES_MAX: usize = 4;

const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
const FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
const REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");
const KEEP_ALIVE: HeaderName = HeaderName::from_static("keep-alive");

type Answer = Response<Either<Incoming, Full<Bytes>>>;

/// A connection to a copy.
struct Connection {
    sender: SendRequest<Upload>,
    hop: Hop,
    made: Instant,
    idle_since: Instant,
    cut: CancellationToken,
}

/// The connections that wait for a request, by the id of their destination and their first step.
#[derive(Default)]
pub(crate) struct Pool(Mutex<HashMap<String, HashMap<Hop, Vec<Connection>>>>);

impl Connection {
    fn is_usable(&self) -> bool {
        self.made.elapsed() < REUSE_TIME && self.sender.is_ready()
    }
}

impl Pool {
    fn take(&self, id: &str, hop: &Hop, idle_max: Duration) -> Option<Connection> {
        let mut pool = self.0.lock();
        let idle = pool.get_mut(id)?.get_mut(hop)?;
        std::iter::from_fn(|| idle.pop_if(|last| last.idle_since.elapsed() < idle_max))
            .find(Connection::is_usable)
    }

    fn put(&self, id: String, mut connection: Connection) {
        connection.idle_since = Instant::now();
        let mut pool = self.0.lock();
        let idle = pool.entry(id).or_default().entry(connection.hop.clone());
        idle.or_default().push(connection);
    }

    pub(crate) fn clear(&self) {
        self.0.lock().clear();
    }

    /// Closes the connections that take no more requests.
    pub(crate) fn sweep(&self) {
        self.0.lock().retain(|_, hops| {
            hops.retain(|_, idle| {
                idle.retain(Connection::is_usable);
                !idle.is_empty()
            });
            !hops.is_empty()
        });
    }
}

/// The body of a request, which fails if the client stops sending it.
#[derive(Default)]
struct Upload {
    body: Option<Incoming>,
    silence: Option<Pin<Box<Sleep>>>,
}

impl Body for Upload {
    type Data = Bytes;
    type Error = Box<dyn std::error::Error + Send + Sync>;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let body = self.body.as_mut();
        if let Poll::Ready(frame) =
            body.map_or(Poll::Ready(None), |body| Pin::new(body).poll_frame(context))
        {
            self.silence = None;
            return Poll::Ready(frame.map(|frame| Ok(frame?)));
        }
        let silence = self
            .silence
            .get_or_insert_with(|| Box::pin(tokio::time::sleep(IDLE_TIME)));
        ready!(silence.as_mut().poll(context));
        Poll::Ready(Some(Err("the client has stopped sending".into())))
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body
            .as_ref()
            .map_or(SizeHint::with_exact(0), Body::size_hint)
    }
}

/// One client's connection.
struct Session {
    gateway: Arc<Gateway>,
    address: IpAddr,
    /// Its socket counts for the application that it has asked last.
    slot: Mutex<Option<Slot>>,
    has_asked: Notify,
}

pub(crate) async fn serve(gateway: Arc<Gateway>, client: Client) {
    let session = &Session {
        gateway,
        address: client.address,
        slot: Mutex::default(),
        has_asked: Notify::new(),
    };
    let service = hyper::service::service_fn(|request| {
        Box::pin(async { Ok::<_, Infallible>(session.answer(request).await) })
    });
    let connection = hyper::server::conn::http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(IDLE_TIME)
        .max_buf_size(HEAD_BYTES_MAX)
        .serve_connection(TokioIo::new(client.stream), service);
    let mut connection = pin!(connection.with_upgrades());
    let end = async {
        let has_asked = client
            .newcomer
            .greet(session.has_asked.notified())
            .await
            .is_some();
        if has_asked {
            session.gateway.stop.cancelled().await;
        }
        has_asked
    };
    let is_bad = tokio::select! {
        biased;
        ended = &mut connection => ended.is_err_and(|error| error.is_parse()),
        has_asked = end => {
            if has_asked {
                connection.as_mut().graceful_shutdown();
                let _ = connection.await;
            }
            !has_asked
        }
    };
    if is_bad {
        session.gateway.meters.fail(Failure::BadRequest);
    }
}

/// The host that a request is for. Makes the request name it only in its header.
fn host_of<T>(request: &mut Request<T>) -> Option<Authority> {
    if request.method() == Method::CONNECT
        || request.headers().get_all(header::HOST).iter().count() > 1
    {
        return None;
    }
    if let Some(authority) = request.uri().authority().cloned() {
        *request.uri_mut() = request.uri().path_and_query()?.clone().into();
        request
            .headers_mut()
            .insert(header::HOST, authority.as_str().parse().ok()?);
    }
    let host = request.headers().get(header::HOST)?.as_bytes();
    Authority::try_from(host)
        .ok()
        .filter(|_| !host.contains(&b'@'))
}

/// Removes the headers that are about one connection (RFC 9110, 7.6.1). Returns the protocol to
/// which the connection is upgraded.
fn strip(headers: &mut HeaderMap) -> Option<HeaderValue> {
    let named = headers
        .get_all(header::CONNECTION)
        .iter()
        .filter_map(|value| value.to_str().ok());
    let named = named
        .flat_map(|list| list.split(','))
        .filter_map(|name| name.trim().parse().ok());
    let named: Vec<HeaderName> = named.collect();
    let upgrade = headers
        .remove(header::UPGRADE)
        .filter(|_| named.contains(&header::UPGRADE));
    // Without these, the message would be another one.
    let needed = [
        header::HOST,
        header::CONTENT_LENGTH,
        header::TRANSFER_ENCODING,
    ];
    for name in named
        .iter()
        .chain(&[header::CONNECTION, KEEP_ALIVE])
        .filter(|name| !needed.contains(name))
    {
        headers.remove(name);
    }
    upgrade
}

fn upgrade_to(headers: &mut HeaderMap, protocol: HeaderValue) {
    headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(header::UPGRADE, protocol);
}

impl Session {
    async fn answer(&self, mut request: Request<Incoming>) -> Answer {
        self.has_asked.notify_one();
        let host = host_of(&mut request);
        let name = host.as_ref().map_or("", Authority::host);
        let failure = match self.forward(name, request).await {
            Ok(response) => return response.map(Either::Left),
            Err(failure) => failure,
        };
        self.gateway.meters.fail(failure);
        let (status, text) = match failure {
            Failure::BadRequest => (
                StatusCode::BAD_REQUEST,
                "a request needs one Host header, and CONNECT is not served".to_owned(),
            ),
            Failure::UnknownHost | Failure::Forbidden => (
                StatusCode::NOT_FOUND,
                format!("no application has the host name {name} at this gateway"),
            ),
            Failure::Limit => (
                StatusCode::SERVICE_UNAVAILABLE,
                format!("{name} has too many connections at this gateway"),
            ),
            Failure::Unavailable => (
                StatusCode::SERVICE_UNAVAILABLE,
                format!(
                    "no copy of {name} was ready within {} s",
                    WAIT_TIME.as_secs()
                ),
            ),
            Failure::Broken => (
                StatusCode::BAD_GATEWAY,
                format!("{name} has ended the connection without a valid answer"),
            ),
        };
        let mut response = Response::new(Either::Right(Full::from(format!(
            "Krake's gateway: {text}\n"
        ))));
        *response.status_mut() = status;
        let headers = response.headers_mut();
        headers.insert(
            header::CONTENT_TYPE,
            HeaderValue::from_static("text/plain; charset=utf-8"),
        );
        headers.insert(header::CONNECTION, HeaderValue::from_static("close"));
        if status == StatusCode::SERVICE_UNAVAILABLE {
            headers.insert(header::RETRY_AFTER, 1.into());
        }
        response
    }

    async fn forward(
        &self,
        host: &str,
        request: Request<Incoming>,
    ) -> Result<Response<Incoming>, Failure> {
        let unknown = if host.is_empty() {
            Failure::BadRequest
        } else {
            Failure::UnknownHost
        };
        let id = public(&self.gateway.routes(), host, Protocol::Http)
            .ok_or(unknown)?
            .to_owned();
        {
            let mut slot = self.slot.lock();
            if !slot.as_ref().is_some_and(|slot| slot.is_for(&id)) {
                *slot = Some(self.gateway.slots.take(&id, 1).ok_or(Failure::Limit)?);
            }
        }
        let (mut head, body) = request.into_parts();
        // After an upgrade to HTTP/2, the gateway would not see the hosts of further requests.
        let is_h2c = |protocol: &HeaderValue| {
            protocol
                .as_bytes()
                .to_ascii_lowercase()
                .windows(3)
                .any(|part| part == b"h2c")
        };
        let protocol = strip(&mut head.headers).filter(|protocol| !is_h2c(protocol));
        let upgrade = head
            .extensions
            .remove::<OnUpgrade>()
            .filter(|_| protocol.is_some());
        if let Some(protocol) = protocol {
            upgrade_to(&mut head.headers, protocol);
        }
        // Any client can write these, so its own values are dropped.
        head.headers.remove(header::FORWARDED);
        let address =
            HeaderValue::try_from(self.address.to_string()).map_err(|_| Failure::BadRequest)?;
        head.headers.insert(REAL_IP, address.clone());
        head.headers.insert(FORWARDED_FOR, address);
        head.headers
            .insert(FORWARDED_PROTO, HeaderValue::from_static("http"));
        head.headers
            .insert(FORWARDED_HOST, head.headers[header::HOST].clone());
        head.version = Version::HTTP_11;
        let request = Request::from_parts(
            head,
            Upload {
                body: Some(body),
                silence: None,
            },
        );
        let (mut response, mut connection) = self.send(&id, request).await?;
        *response.version_mut() = Version::HTTP_11;
        let protocol = strip(response.headers_mut());
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            let (client, protocol) = upgrade.zip(protocol).ok_or(Failure::Broken)?;
            upgrade_to(response.headers_mut(), protocol);
            // The connections end as those of HTTP, and give their sockets back.
            self.slot.lock().take();
            let slot = self.gateway.slots.take(&id, 2).ok_or(Failure::Limit)?;
            let server = hyper::upgrade::on(&mut response);
            tokio::spawn(async move {
                let (_slot, (client, server)) = (slot, tokio::try_join!(client, server).ok()?);
                let server = Upstream {
                    stream: Box::new(TokioIo::new(server)),
                    cut: connection.cut,
                };
                Some(server.carry(&mut TokioIo::new(client), Vec::new()).await)
            });
        } else if connection.sender.is_ready() {
            self.gateway.pool.put(id, connection);
        } else {
            let gateway = Arc::clone(&self.gateway);
            tokio::spawn(async move {
                if connection.sender.ready().await.is_ok() {
                    gateway.pool.put(id, connection);
                }
            });
        }
        Ok(response)
    }

    async fn connect(&self, id: &str, hop: Hop) -> Option<Result<Connection, Failure>> {
        let Some(slot) = self.gateway.slots.take(id, 1) else {
            return Some(Err(Failure::Limit));
        };
        let Upstream { stream, cut } = self.gateway.open(id, &hop).await?;
        let (sender, driver) = hyper::client::conn::http1::Builder::new()
            .max_buf_size(HEAD_BYTES_MAX)
            .handshake(TokioIo::new(stream))
            .await
            .ok()?;
        tokio::spawn(cut.clone().run_until_cancelled_owned(async move {
            let _slot = slot;
            driver.with_upgrades().await
        }));
        Some(Ok(Connection {
            sender,
            hop,
            made: Instant::now(),
            idle_since: Instant::now(),
            cut,
        }))
    }

    /// Sends a request to a copy. If the connection fails, a request is sent again that has not
    /// left the gateway, or that only reads.
    async fn send(
        &self,
        id: &str,
        mut request: Request<Upload>,
    ) -> Result<(Response<Incoming>, Connection), Failure> {
        let gateway = &self.gateway;
        let only_reads = request.method().is_safe() && request.body().is_end_stream();
        let idle_max = if only_reads { REUSE_TIME } else { FRESH_TIME };
        for tried in 0..TRIES_MAX {
            let attempt = |hop: Hop| async move {
                // If one connection of a copy has failed, the others are probably dead, too.
                match (tried == 0)
                    .then(|| gateway.pool.take(id, &hop, idle_max))
                    .flatten()
                {
                    Some(idle) => Some(Ok(idle)),
                    None => Box::pin(self.connect(id, hop)).await,
                }
            };
            let mut connection = gateway.reach(id, Scope::Public, attempt).await??;
            let again = only_reads.then(|| {
                let mut again = Request::new(Upload::default());
                (*again.method_mut(), *again.uri_mut()) =
                    (request.method().clone(), request.uri().clone());
                again.headers_mut().clone_from(request.headers());
                again
            });
            let peer = match &connection.hop {
                Hop::Gateway(name, _) if again.is_some() => gateway.peers.named(name),
                _ => None,
            };
            let lost =
                futures::future::OptionFuture::from(peer.as_ref().map(|peer| peer.unlinked()));
            let sent = tokio::select! {
                biased;
                sent = connection.sender.try_send_request(request) => sent.map_err(|mut error| error.take_message()),
                Some(()) = lost => Err(None),
            };
            match sent {
                Ok(response) => return Ok((response, connection)),
                Err(unsent) => request = unsent.or(again).ok_or(Failure::Broken)?,
            }
        }
        Err(Failure::Broken)
    }
}

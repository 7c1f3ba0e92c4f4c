//! Public HTTP/1 and HTTP/2: each request goes to the application that has its host.

mod answers;
mod bodies;
mod fields;
mod pool;

use std::convert::Infallible;
use std::net::IpAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures::FutureExt as _;
use http::{HeaderValue, header};
use hyper::server::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use parking_lot::Mutex;
use rustls::server::Accepted;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use tokio_rustls::StartHandshake;

pub(crate) use self::pool::Pool;
use crate::Gateway;
use crate::failure::Cause;
use crate::pipe::Stream;
use crate::proxies::{self, Origin};
use crate::slots::{Newcomer, Slot};
use crate::sockets::{self, Client};

/// The largest size of the head of a request or an answer, and of the buffers for their bodies.
const HEAD_BYTES_MAX: usize = 64 * 1024;
/// How long a client may be silent between two requests, and within the body of one.
const IDLE_TIME: Duration = Duration::from_secs(60);
/// How long a gateway that stops keeps idle connections. A busy client learns of the end from its
/// next answer, so that no request meets a closed connection.
const LAST_REQUEST_TIME: Duration = Duration::from_secs(1);
/// The most streams of a connection with HTTP/2.
const STREAMS_MAX: u32 = 100;
/// The bytes that the other side of a stream may send ahead.
const WINDOW_BYTES: u32 = 512 * 1024;
/// So many streams whose pods read nothing hold up the other uploads of a client's connection.
const WINDOWS_MAX: u32 = 8;
/// How long a connection that is over a limit may take to end.
const OVERRUN_TIME: Duration = Duration::from_secs(1);
/// A connection ends when its client has taken back this many requests before their answer, and
/// half of all.
const RESETS_MAX: usize = 200;
/// How a client begins that speaks HTTP/2 without TLS.
const H2C_PREFACE: &[u8] = b"PRI * HTTP/2";

/// One client's connection.
struct Session {
    gateway: Arc<Gateway>,
    origin: Origin,
    /// The name that the client has asked for, if the gateway ends its TLS.
    server_name: Option<String>,
    /// The port to which it is redirected.
    tls_port: Option<u16>,
    /// Its socket counts for the application that it has asked last.
    slot: Mutex<Option<Slot>>,
    requests: AtomicUsize,
    /// The requests whose answers have not ended.
    busy: Arc<AtomicUsize>,
    resets: AtomicUsize,
    has_asked: Notify,
    /// Tells that it is over a limit.
    overrun: Notify,
}

pub(crate) async fn serve(gateway: Arc<Gateway>, mut client: Client) {
    let stream = &mut client.stream;
    let greeting = async {
        let address = proxies::client_of(&gateway.config, stream, client.address).await?;
        Ok((address, stream.begins_with(H2C_PREFACE).await))
    };
    let greeted = client.newcomer.wait(greeting).await;
    let (address, is_h2) = match greeted.unwrap_or(Err(Cause::BadRequest)) {
        Ok(greeted) => greeted,
        Err(cause) => return gateway.fail(None, cause.with(client.address)),
    };
    let tls_port = match &gateway.config.tls[..] {
        [] => None,
        [only] => Some(only.port()),
        all => {
            let here = client.stream.socket.local_addr().map(|at| at.ip()).ok();
            Some(
                all.iter()
                    .find(|at| Some(at.ip()) == here)
                    .unwrap_or(&all[0])
                    .port(),
            )
        }
    };
    let session = Session {
        tls_port,
        ..Session::new(gateway, address)
    };
    client.stream.busy = (!is_h2).then(|| Arc::clone(&session.busy));
    Arc::new(session)
        .run(client.stream, is_h2, client.newcomer)
        .await;
}

/// Ends the TLS of a client whose first message has been read, and serves its requests.
pub(crate) async fn serve_https(gateway: Arc<Gateway>, mut client: Client, hello: Accepted) {
    let server_name = hello.client_hello().server_name().map(str::to_owned);
    sockets::limit_unread(&client.stream.socket);
    let handshake = StartHandshake::from_parts(hello, client.stream);
    let handshake = handshake.into_stream(Arc::clone(&gateway.tls));
    let ended = client.newcomer.wait(handshake).await;
    let stream = match ended.unwrap_or_else(|| Err(std::io::ErrorKind::TimedOut.into())) {
        Ok(stream) => stream,
        Err(error) => {
            let detail = format_args!("{}: {error}", server_name.unwrap_or_default());
            return gateway.fail(None, Cause::TlsHandshake.with(detail));
        }
    };
    let is_h2 = stream.get_ref().1.alpn_protocol() == Some(b"h2");
    let session = Session {
        server_name,
        ..Session::new(gateway, client.address)
    };
    Arc::new(session).run(stream, is_h2, client.newcomer).await;
}

impl Session {
    fn new(gateway: Arc<Gateway>, address: IpAddr) -> Self {
        Self {
            origin: Origin::new(&gateway.config, address),
            gateway,
            server_name: None,
            tls_port: None,
            slot: Mutex::default(),
            requests: AtomicUsize::new(0),
            busy: Arc::default(),
            resets: AtomicUsize::new(0),
            has_asked: Notify::new(),
            overrun: Notify::new(),
        }
    }

    fn count_reset(&self) {
        let resets = self.resets.fetch_add(1, Relaxed) + 1;
        if resets >= RESETS_MAX && resets * 2 >= self.requests.load(Relaxed) {
            self.overrun.notify_one();
        }
    }

    async fn run(self: Arc<Self>, stream: impl Stream, is_h2: bool, newcomer: Newcomer) {
        let (session, stream) = (Arc::clone(&self), TokioIo::new(stream));
        let service = hyper::service::service_fn(move |request| {
            let session = Arc::clone(&session);
            Box::pin(Arc::clone(&session).answer(request).map(move |mut answer| {
                if !is_h2 && session.gateway.stop.is_cancelled() {
                    // An answer that switches protocols has this field already.
                    let field = answer.headers_mut().entry(header::CONNECTION);
                    field.or_insert(HeaderValue::from_static("close"));
                }
                Ok::<_, Infallible>(answer)
            }))
        });
        if is_h2 {
            let connection = http2::Builder::new(TokioExecutor::new())
                .timer(TokioTimer::new())
                .keep_alive_interval(IDLE_TIME)
                .max_concurrent_streams(STREAMS_MAX)
                .max_pending_accept_reset_streams(STREAMS_MAX as usize)
                .max_header_list_size(HEAD_BYTES_MAX as u32)
                .max_send_buf_size(HEAD_BYTES_MAX)
                .initial_connection_window_size(WINDOW_BYTES * WINDOWS_MAX)
                .initial_stream_window_size(WINDOW_BYTES)
                .serve_connection(stream, service);
            // On the heap, so that a connection with HTTP/1 has no room for it.
            let mut connection = Box::pin(connection);
            let end = http2::Connection::graceful_shutdown;
            self.drive(connection.as_mut(), end, newcomer).await;
        } else {
            let connection = http1::Builder::new()
                .timer(TokioTimer::new())
                .header_read_timeout(IDLE_TIME)
                .max_buf_size(HEAD_BYTES_MAX)
                .serve_connection(stream, service);
            let end = http1::UpgradeableConnection::graceful_shutdown;
            self.drive(pin!(connection.with_upgrades()), end, newcomer)
                .await;
        }
    }

    /// Returns when the connection has been idle for long.
    async fn idle(&self) {
        let mut seen = None;
        loop {
            sleep(IDLE_TIME).await;
            let now = (self.busy.load(Relaxed) == 0).then(|| self.requests.load(Relaxed));
            if now.is_some() && std::mem::replace(&mut seen, now) == now {
                return;
            }
        }
    }

    /// Runs a connection. `end` makes it take no more requests.
    async fn drive<C: Future<Output = hyper::Result<()>>>(
        &self,
        mut connection: Pin<&mut C>,
        end: impl FnOnce(Pin<&mut C>),
        newcomer: Newcomer,
    ) {
        let gateway = &self.gateway;
        // How long the open requests may go on. A client can ignore that the connection ends.
        let over = async {
            if newcomer.greet(self.has_asked.notified()).await.is_none() {
                // A browser may have made a connection ahead of time.
                if self.server_name.is_none() {
                    gateway.fail(None, Cause::BadRequest);
                }
                return Duration::ZERO;
            }
            tokio::select! {
                () = gateway.stop.cancelled().then(|()| sleep(LAST_REQUEST_TIME)) => {
                    gateway.config.drain_time().max(IDLE_TIME)
                }
                () = self.idle() => IDLE_TIME,
                () = self.overrun.notified() => {
                    gateway.fail(None, Cause::Limit.with("a client's connection is ended"));
                    OVERRUN_TIME
                }
            }
        };
        tokio::select! {
            biased;
            ended = &mut connection => {
                if let Some(error) = ended.err().filter(hyper::Error::is_parse) {
                    gateway.fail(None, Cause::BadRequest.with(error));
                }
            }
            time = over => {
                end(connection.as_mut());
                let _ = timeout(time, connection).await;
            }
        }
    }
}

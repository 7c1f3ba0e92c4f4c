//! Accepts and ends connections. It limits their number, and closes those whose clients send
//! nothing. `axum::serve` has no such limits.

use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::Router;
use axum::serve::Listener;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{Service as _, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio_io_timeout::TimeoutWriter;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::debug;

use super::Peer;
use super::places::{ConnectionLimit, Open, Opening, Spoken};
use crate::error::ApiError;

/// The largest size of a request's head. A client needs no token to make the server keep one.
const HEAD_BYTES_MAX: usize = 64 * 1024;
/// How long opening a connection may take.
const OPENING_TIME: Duration = Duration::from_secs(10);
/// How long a refused client may take to send its request and read the answer.
const REFUSING_TIME: Duration = Duration::from_secs(1);
/// How long a client may take to send the head of each request. kube-apiserver's limit is similar.
pub(super) const HEAD_TIME: Duration = Duration::from_secs(30);
/// How long a client may read nothing of its answer, which takes memory until then.
pub(super) const WRITE_TIME: Duration = Duration::from_secs(60);

/// The settings of a server.
#[derive(Clone)]
pub(super) struct Server {
    pub(super) router: Router,
    pub(super) limit: ConnectionLimit,
    pub(super) head_time: Duration,
    pub(super) write_time: Duration,
    pub(super) stop: CancellationToken,
}

impl Server {
    /// Accepts connections until the server stops, then waits for them to end. `open` finds out
    /// whether a client uses TLS.
    pub(super) async fn run<L, O, S>(
        self,
        mut listener: L,
        open: impl Fn(L::Io, Spoken) -> O + Send,
    ) where
        L: Listener,
        O: Future<Output = io::Result<(S, Peer)>> + Send + 'static,
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let clients = TaskTracker::new();
        loop {
            let next = async { (listener.accept().await.0, self.limit.enter().await) };
            let (stream, place) = tokio::select! {
                next = next => next,
                () = self.stop.cancelled() => break,
            };
            clients.spawn(self.clone().meet(open(stream, place.spoken()), place));
        }
        drop(listener);
        clients.close();
        clients.wait().await;
    }

    async fn meet<S>(self, opening: impl Future<Output = io::Result<(S, Peer)>>, place: Opening)
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let opening = tokio::time::timeout(OPENING_TIME, place.unless_displaced(opening));
        let (stream, peer) = match opening.await {
            Ok(Some(Ok(opened))) => opened,
            Ok(Some(Err(error))) => return debug!(%error, "a connection could not be opened"),
            Ok(None) | Err(_) => return debug!("a client connected and sent nothing"),
        };
        if let Some(open) = self.limit.admit(peer.remote()) {
            drop(place);
            let mut stream = TimeoutWriter::new(stream);
            stream.set_timeout(Some(self.write_time));
            let stream = Placed {
                stream: Box::pin(stream),
                _place: open,
            };
            self.talk(stream, Arc::new(peer)).await;
        } else {
            let error = ApiError::unavailable(
                "this node has reached its limit of connections; try again, or use another node",
            );
            let _ = refuse(stream, &error).await;
        }
    }

    async fn talk<S>(self, stream: S, peer: Arc<Peer>)
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let router = TowerToHyperService::new(self.router);
        let service = service_fn(move |mut request: http::Request<Incoming>| {
            request.extensions_mut().insert(Arc::clone(&peer));
            router.call(request)
        });
        let talk = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(self.head_time)
            .max_buf_size(HEAD_BYTES_MAX)
            .serve_connection(TokioIo::new(stream), service)
            .with_upgrades();
        let mut talk = pin!(talk);
        let ended = tokio::select! {
            ended = talk.as_mut() => ended,
            () = self.stop.cancelled() => {
                talk.as_mut().graceful_shutdown();
                talk.await
            }
        };
        if let Err(error) = ended {
            debug!(%error, "a connection broke");
        }
    }
}

/// Refuses a request, as soon as one arrives.
pub(super) async fn refuse(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    error: &ApiError,
) -> io::Result<()> {
    let body = error.to_status().to_string();
    let status = http::StatusCode::from_u16(error.code).unwrap_or_default();
    let retry = error
        .retry_after
        .map(|time| format!("retry-after: {time}\r\n"));
    let answer = format!(
        "HTTP/1.1 {status}\r\n{}connection: close\r\ncontent-type: application/json\r\ncontent-length: {}\r\n\r\n{body}",
        retry.unwrap_or_default(),
        body.len()
    );
    let talk = async {
        stream.read_u8().await?;
        stream.write_all(answer.as_bytes()).await?;
        stream.shutdown().await?;
        // Read the rest of the request: with unread bytes, the system would drop the answer.
        tokio::io::copy(&mut stream, &mut tokio::io::sink()).await
    };
    tokio::time::timeout(REFUSING_TIME, talk).await??;
    Ok(())
}

/// A connection together with its permit. The permit is held as long as the connection exists, also
/// after an upgrade.
struct Placed<S> {
    stream: S,
    _place: Open,
}

impl<S: AsyncRead + Unpin> AsyncRead for Placed<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Placed<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use axum::extract::Request;
    use axum::routing::get;
    use http::{StatusCode, header};
    use hyper::upgrade::{OnUpgrade, Upgraded};
    use tokio::io::DuplexStream;
    use tokio::sync::mpsc;

    use super::*;

    const LIMIT: Duration = Duration::from_secs(20);
    const GET: &str = "GET /hello HTTP/1.1\r\nhost: node\r\n\r\n";

    fn server(connections: usize, head_time: Duration, router: Router) -> Server {
        Server {
            router,
            limit: ConnectionLimit::new(connections),
            head_time,
            write_time: WRITE_TIME,
            stop: CancellationToken::new(),
        }
    }

    fn hello() -> Router {
        Router::new().route("/hello", get(|| async { "hello" }))
    }

    fn connect(server: &Server) -> DuplexStream {
        let (near, far) = tokio::io::duplex(64 * 1024);
        let server = server.clone();
        tokio::spawn(async move {
            let place = server.limit.enter().await;
            let opened = std::future::ready(Ok((far, Peer::default())));
            server.meet(opened, place).await;
        });
        near
    }

    /// Writes a request and reads until the answer ends with `end`.
    async fn ask(stream: &mut DuplexStream, request: &str, end: &str) -> String {
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut answer = Vec::new();
        let reading = async {
            while !answer.ends_with(end.as_bytes()) {
                assert!(stream.read_buf(&mut answer).await.unwrap() > 0, "it ended");
            }
        };
        tokio::time::timeout(LIMIT, reading).await.unwrap();
        String::from_utf8(answer).unwrap()
    }

    /// Reads everything until the server closes the connection.
    async fn rest(stream: &mut DuplexStream) -> String {
        let mut rest = String::new();
        let reading = stream.read_to_string(&mut rest);
        tokio::time::timeout(LIMIT, reading).await.unwrap().unwrap();
        rest
    }

    #[tokio::test]
    async fn beyond_the_limit_a_client_is_told_to_come_back() {
        let server = server(2, HEAD_TIME, hello());
        let mut first = connect(&server);
        let mut second = connect(&server);
        for stream in [&mut first, &mut second] {
            ask(stream, GET, "hello").await;
        }
        let mut third = connect(&server);
        third.write_all(GET.as_bytes()).await.unwrap();
        let refused = rest(&mut third).await;
        assert!(refused.starts_with("HTTP/1.1 503 "), "{refused}");
        assert!(refused.contains("\r\nretry-after: 1\r\n"), "{refused}");
        assert_eq!(server.limit.refused(), 1);
        // Open connections continue. When one ends, a new client gets its place.
        ask(&mut first, GET, "hello").await;
        drop(second);
        let free = Arc::clone(&server.limit.open).acquire_owned();
        drop(tokio::time::timeout(LIMIT, free).await.unwrap().unwrap());
        ask(&mut connect(&server), GET, "hello").await;
    }

    #[tokio::test]
    async fn who_does_not_say_what_it_wants_is_let_go() {
        let server = server(3, Duration::from_millis(100), hello());
        let mut silent = connect(&server);
        let mut half = connect(&server);
        half.write_all(&GET.as_bytes()[..20]).await.unwrap();
        let mut idle = connect(&server);
        ask(&mut idle, GET, "hello").await;
        for stream in [&mut silent, &mut half, &mut idle] {
            assert_eq!(rest(stream).await, "");
        }
    }

    #[tokio::test]
    async fn a_head_that_is_too_long_is_refused_before_it_ends() {
        let mut stream = connect(&server(1, HEAD_TIME, hello()));
        let start = "GET / HTTP/1.1\r\nlong: ";
        let head = format!("{start}{}", "x".repeat(HEAD_BYTES_MAX - start.len()));
        let answer = ask(&mut stream, &head, "\r\n\r\n").await;
        assert!(answer.starts_with("HTTP/1.1 431 "), "{answer}");
    }

    #[tokio::test]
    async fn who_does_not_read_its_answer_is_let_go() {
        let large = Router::new().route("/hello", get(|| async { "hello".repeat(100_000) }));
        let server = Server {
            write_time: Duration::from_millis(100),
            ..server(1, HEAD_TIME, large)
        };
        let mut stream = connect(&server);
        stream.write_all(GET.as_bytes()).await.unwrap();
        stream.read_u8().await.unwrap();
        let free = Arc::clone(&server.limit.open).acquire_owned();
        drop(tokio::time::timeout(LIMIT, free).await.unwrap());
    }

    #[tokio::test]
    async fn an_upgraded_connection_keeps_its_place_until_it_ends() {
        let (sender, mut upgraded) = mpsc::channel::<Upgraded>(1);
        let upgrade = move |mut request: Request| async move {
            let upgrade = request.extensions_mut().remove::<OnUpgrade>().unwrap();
            tokio::spawn(async move { sender.send(upgrade.await.unwrap()).await });
            let headers = [(header::CONNECTION, "upgrade"), (header::UPGRADE, "test")];
            (StatusCode::SWITCHING_PROTOCOLS, headers)
        };
        let server = server(1, HEAD_TIME, Router::new().route("/", get(upgrade)));
        let mut stream = connect(&server);
        let request = "GET / HTTP/1.1\r\nconnection: upgrade\r\nupgrade: test\r\n\r\n";
        let answer = ask(&mut stream, request, "\r\n\r\n").await;
        assert!(answer.starts_with("HTTP/1.1 101 "), "{answer}");
        let upgraded = upgraded.recv().await.unwrap();
        assert_eq!(server.limit.open.available_permits(), 0);
        drop(upgraded);
        assert_eq!(server.limit.open.available_permits(), 1);
    }
}

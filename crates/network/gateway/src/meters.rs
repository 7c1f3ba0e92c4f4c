//! Counts connections, bytes and errors.

use std::collections::BTreeMap;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use krake_traffic::routes::Counts;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Sleep, sleep};

use crate::failure::{Cause, Facts};

/// How long a client that has ended its half of a connection may wait for an answer. Most such
/// clients have left.
const HALF_CLOSED_TIME: Duration = Duration::from_secs(5);

/// A way into a gateway.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Entrypoint {
    Http,
    Tls,
    Tcp,
    Pods,
    Link,
    Dns,
}

/// The names of the entrypoints, in their order.
const ENTRYPOINTS: [&str; 6] = ["http", "tls", "tcp", "pods", "link", "dns"];

#[derive(Debug, Default)]
struct Meter {
    accepted: AtomicU64,
    open: AtomicU64,
    received: AtomicU64,
    sent: AtomicU64,
}

#[derive(Debug, Default)]
pub(crate) struct Meters {
    entrypoints: [Meter; ENTRYPOINTS.len()],
    failures: [AtomicU64; Cause::ALL.len()],
}

impl Meters {
    pub(crate) fn fail(&self, cause: Cause) {
        self.failures[cause as usize].fetch_add(1, Relaxed);
    }

    /// Counts a query and its answer that had no connection.
    pub(crate) fn datagram(&self, received: usize, sent: usize) {
        let meter = &self.entrypoints[Entrypoint::Dns as usize];
        meter.accepted.fetch_add(1, Relaxed);
        meter.received.fetch_add(received as u64, Relaxed);
        meter.sent.fetch_add(sent as u64, Relaxed);
    }

    pub(crate) fn traffic(&self) -> BTreeMap<String, Counts> {
        let counts = self.entrypoints.iter().map(|meter| Counts {
            accepted: meter.accepted.load(Relaxed),
            open: meter.open.load(Relaxed),
            received: meter.received.load(Relaxed),
            sent: meter.sent.load(Relaxed),
        });
        ENTRYPOINTS
            .map(str::to_owned)
            .into_iter()
            .zip(counts)
            .collect()
    }

    /// The failures, by the name that `key` gives their cause.
    pub(crate) fn failures(&self, key: impl Fn(Facts) -> &'static str) -> BTreeMap<String, u64> {
        let mut all = BTreeMap::new();
        for (cause, count) in Cause::ALL.iter().zip(&self.failures) {
            *all.entry(key(cause.facts()).to_owned()).or_default() += count.load(Relaxed);
        }
        all
    }
}

/// A connection that is counted, and whose first bytes can be looked at.
#[derive(Debug)]
pub(crate) struct Metered {
    pub(crate) socket: TcpStream,
    /// What has been looked at, and is read first.
    pub(crate) ahead: Vec<u8>,
    /// The open requests of a client. While it has one, the end of its bytes comes with a delay.
    pub(crate) busy: Option<Arc<AtomicUsize>>,
    half_closed: Option<Pin<Box<Sleep>>>,
    meters: Arc<Meters>,
    entrypoint: Entrypoint,
}

impl Metered {
    pub(crate) fn new(socket: TcpStream, meters: &Arc<Meters>, entrypoint: Entrypoint) -> Self {
        let own = Self {
            socket,
            ahead: Vec::new(),
            busy: None,
            half_closed: None,
            meters: Arc::clone(meters),
            entrypoint,
        };
        own.meter().accepted.fetch_add(1, Relaxed);
        own.meter().open.fetch_add(1, Relaxed);
        own
    }

    /// Adds to `ahead`. `None` if nothing more comes.
    pub(crate) async fn look_ahead(&mut self) -> Option<()> {
        self.ahead.reserve(2048);
        let read = self.socket.read_buf(&mut self.ahead).await.ok()?;
        self.meter().received.fetch_add(read as u64, Relaxed);
        (read > 0).then_some(())
    }

    /// Reads no more than it takes to tell.
    pub(crate) async fn begins_with(&mut self, start: &[u8]) -> bool {
        while self.ahead.len() < start.len()
            && start.starts_with(&self.ahead)
            && self.look_ahead().await.is_some()
        {}
        self.ahead.starts_with(start)
    }

    fn meter(&self) -> &Meter {
        &self.meters.entrypoints[self.entrypoint as usize]
    }

    fn count(&self, written: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        if let Poll::Ready(Ok(bytes)) = written {
            self.meter().sent.fetch_add(bytes as u64, Relaxed);
        }
        written
    }
}

impl Drop for Metered {
    fn drop(&mut self) {
        self.meter().open.fetch_sub(1, Relaxed);
    }
}

impl AsyncRead for Metered {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if !self.ahead.is_empty() {
            let length = self.ahead.len().min(buffer.remaining());
            buffer.put_slice(&self.ahead[..length]);
            self.ahead = self.ahead[length..].to_vec();
            return Poll::Ready(Ok(()));
        }
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.socket).poll_read(context, buffer))?;
        if let bytes @ 1.. = buffer.filled().len() - before {
            self.meter().received.fetch_add(bytes as u64, Relaxed);
        } else if self
            .busy
            .as_ref()
            .is_some_and(|busy| busy.load(Relaxed) > 0)
        {
            let delay = (self.half_closed).get_or_insert_with(|| Box::pin(sleep(HALF_CLOSED_TIME)));
            ready!(delay.as_mut().poll(context));
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Metered {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.socket).poll_write(context, bytes);
        self.count(written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.socket).poll_write_vectored(context, slices);
        self.count(written)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(context)
    }
}

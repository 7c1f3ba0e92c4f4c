//! Counts connections, bytes and errors.

use std::collections::BTreeMap;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};

use krake_traffic::routes::Counts;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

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

/// Why a gateway has not served a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Failure {
    /// The client has sent nothing usable in time.
    BadRequest,
    /// No application has this name or port here.
    UnknownHost,
    /// The client is no gateway of the federation, or no pod of the namespace.
    Forbidden,
    /// A limit of connections or queries is reached.
    Limit,
    /// No copy is ready.
    Unavailable,
    /// The connection to the copy has failed.
    Broken,
}

/// The names of the failures, in their order.
const FAILURES: [&str; 6] = [
    "bad_request",
    "unknown_host",
    "forbidden",
    "limit",
    "unavailable",
    "broken",
];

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
    failures: Mutex<[u64; FAILURES.len()]>,
}

impl Meters {
    pub(crate) fn fail(&self, failure: Failure) {
        self.failures.lock()[failure as usize] += 1;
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

    pub(crate) fn errors(&self) -> BTreeMap<String, u64> {
        FAILURES
            .map(str::to_owned)
            .into_iter()
            .zip(*self.failures.lock())
            .collect()
    }
}

/// A connection that is counted.
#[derive(Debug)]
pub(crate) struct Metered {
    pub(crate) socket: TcpStream,
    meters: Arc<Meters>,
    entrypoint: Entrypoint,
}

impl Metered {
    pub(crate) fn new(socket: TcpStream, meters: &Arc<Meters>, entrypoint: Entrypoint) -> Self {
        let own = Self {
            socket,
            meters: Arc::clone(meters),
            entrypoint,
        };
        own.meter().accepted.fetch_add(1, Relaxed);
        own.meter().open.fetch_add(1, Relaxed);
        own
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
        let before = buffer.filled().len();
        let read = Pin::new(&mut self.socket).poll_read(context, buffer);
        if let bytes @ 1.. = buffer.filled().len() - before {
            self.meter().received.fetch_add(bytes as u64, Relaxed);
        }
        read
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

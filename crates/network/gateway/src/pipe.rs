//! Copies bytes in both directions. Unlike Tokio's own copy, an idle connection has no buffer.

use std::any::Any;
use std::cell::RefCell;
use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::usage::Counted;

/// The most that is read at once, and that waits for a slow receiver.
const CHUNK_BYTES: usize = 64 * 1024;
/// How long a client may go on sending after the server has closed.
const LINGER_TIME: Duration = Duration::from_secs(5);

thread_local! {
    static CHUNK: RefCell<Vec<u8>> = RefCell::new(vec![0; CHUNK_BYTES]);
}

/// Any connection.
pub(crate) trait Stream: AsyncRead + AsyncWrite + Unpin + Send + Any {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send + Any> Stream for T {}

/// One direction.
#[derive(Default)]
struct Flow<'a> {
    passed: Option<&'a AtomicU64>,
    /// What the receiver has not taken yet.
    waiting: Vec<u8>,
    /// How the sender has ended.
    end: Option<io::Result<()>>,
    is_done: bool,
}

/// Writes what the receiver takes now, and returns the rest.
fn write<'a>(
    context: &mut Context<'_>,
    to: &mut dyn Stream,
    mut bytes: &'a [u8],
) -> io::Result<&'a [u8]> {
    while !bytes.is_empty() {
        match Pin::new(&mut *to).poll_write(context, bytes)? {
            Poll::Ready(0) => return Err(io::ErrorKind::WriteZero.into()),
            Poll::Ready(written) => bytes = &bytes[written..],
            Poll::Pending => break,
        }
    }
    Ok(bytes)
}

impl Flow<'_> {
    /// Passes on what the sender has now. Returns whether it has to be waited for.
    fn pass(
        &mut self,
        context: &mut Context<'_>,
        from: &mut dyn Stream,
        to: &mut dyn Stream,
        chunk: &mut [u8],
    ) -> io::Result<bool> {
        let (mut chunk, mut is_dry) = (ReadBuf::new(chunk), false);
        while chunk.remaining() > 0 && self.end.is_none() && !is_dry {
            let before = chunk.remaining();
            match Pin::new(&mut *from).poll_read(context, &mut chunk) {
                Poll::Ready(Ok(())) if chunk.remaining() < before => {}
                Poll::Ready(end) => self.end = Some(end),
                Poll::Pending => is_dry = true,
            }
        }
        if let Some(passed) = self.passed.filter(|_| !chunk.filled().is_empty()) {
            passed.fetch_add(chunk.filled().len() as u64, Ordering::Relaxed);
        }
        self.waiting = write(context, to, chunk.filled())?.to_vec();
        Ok(is_dry)
    }

    fn poll(
        &mut self,
        context: &mut Context<'_>,
        from: &mut dyn Stream,
        to: &mut dyn Stream,
    ) -> Poll<io::Result<()>> {
        while !self.is_done {
            let left = write(context, to, &self.waiting)?.len();
            if left > 0 {
                self.waiting.drain(..self.waiting.len() - left);
                return Poll::Pending;
            }
            self.waiting = Vec::new();
            match &self.end {
                Some(Ok(())) => {
                    ready!(Pin::new(&mut *to).poll_shutdown(context))?;
                    self.is_done = true;
                }
                Some(Err(error)) => {
                    ready!(Pin::new(&mut *to).poll_flush(context))?;
                    return Poll::Ready(Err(error.kind().into()));
                }
                None => {
                    let is_dry =
                        CHUNK.with_borrow_mut(|chunk| self.pass(context, from, to, chunk))?;
                    if is_dry && self.waiting.is_empty() {
                        ready!(Pin::new(&mut *to).poll_flush(context))?;
                        return Poll::Pending;
                    }
                }
            }
        }
        Poll::Ready(Ok(()))
    }
}

/// Copies until both sides have ended. `first` is what the client has sent already.
pub(crate) async fn pipe(
    client: &mut dyn Stream,
    server: &mut dyn Stream,
    first: Vec<u8>,
    counted: Option<&Counted>,
) -> io::Result<()> {
    let (mut up, mut down) = (
        Flow {
            waiting: first,
            passed: counted.map(|one| &one.received),
            ..Flow::default()
        },
        Flow {
            passed: counted.map(|one| &one.sent),
            ..Flow::default()
        },
    );
    let mut is_unread = false;
    std::future::poll_fn(|context| {
        // A server may answer and close without reading everything. Its answer still has to arrive.
        if let Poll::Ready(Err(error)) = up.poll(context, client, server) {
            if matches!(up.end, Some(Err(_))) {
                return Poll::Ready(Err(error));
            }
            (up.is_done, is_unread) = (true, true);
        }
        ready!(down.poll(context, server, client))?;
        match up.is_done {
            true => Poll::Ready(Ok(())),
            false => Poll::Pending,
        }
    })
    .await?;
    if is_unread {
        // Closing a socket with unread bytes resets it, which would drop the end of the answer.
        let _ = tokio::time::timeout(LINGER_TIME, tokio::io::copy(client, &mut tokio::io::sink()))
            .await;
    }
    Ok(())
}

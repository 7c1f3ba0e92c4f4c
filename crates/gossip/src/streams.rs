//! Length-prefixed messages on libp2p streams, and requests that have a stream of their own.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ready};
use libp2p::{PeerId, Stream, StreamProtocol};
use thiserror::Error;

use crate::patience::patiently;

/// Protocol for consensus frames.
pub(crate) const FRAMES: StreamProtocol = StreamProtocol::new("/krake/frames/1");
/// Protocol for requests between members.
pub(crate) const CALLS: StreamProtocol = StreamProtocol::new("/krake/calls/2");
/// Protocol for the exchange of reports between members.
pub(crate) const REPORTS: StreamProtocol = StreamProtocol::new("/krake/reports/1");
/// Protocol for byte streams between members.
pub(crate) const TUNNELS: StreamProtocol = StreamProtocol::new("/krake/tunnels/1");
/// Protocol for requests to join.
pub(crate) const JOIN: StreamProtocol = StreamProtocol::new("/krake/join/1");

/// The largest size of a frame, a request or an answer.
pub const CALL_BYTES_MAX: usize = 16 * 1024 * 1024;
/// The largest size of a request to join.
pub(crate) const JOIN_BYTES_MAX: usize = 64 * 1024;
/// A stream breaks if the peer neither sends nor accepts bytes for this long.
pub(crate) const STALL: Duration = Duration::from_secs(5);
/// The time limit for opening a stream. If a connection is replaced at that moment, the stream may
/// never open, and the caller should try again (see `Network::connect`).
const OPEN_TIME: Duration = Duration::from_secs(3);
/// Messages are combined into one write up to this size.
const GATHERED_BYTES: usize = 64 * 1024;
/// After this many bytes, a writer lets other tasks run.
const WRITTEN_AT_ONCE: usize = 256 * 1024;
/// The largest number of bytes that are read from a stream at once.
pub(crate) const READ_BYTES: usize = 16 * 1024;

/// Why a request got no answer.
#[derive(Debug, Error)]
pub enum CallError {
    /// There is no connection, or the peer does not support the protocol.
    #[error("node {peer} cannot be reached: {reason}")]
    Unreachable {
        /// The peer that was asked.
        peer: String,
        /// The reason, for people.
        reason: String,
    },
    /// The peer did not answer in time.
    #[error("node {peer} gave no answer within {} ms", timeout.as_millis())]
    Timeout {
        /// The peer that was asked.
        peer: String,
        /// The time limit.
        timeout: Duration,
    },
    /// The peer answered with an error.
    #[error("node {peer} answered: {reason}")]
    Refused {
        /// The peer that was asked.
        peer: String,
        /// The error of the peer.
        reason: String,
    },
}

/// Writes one message.
pub(crate) async fn write<S: AsyncWrite + Unpin>(
    stream: &mut S,
    bytes: &[u8],
) -> std::io::Result<()> {
    let mut gathered = Gathered::default();
    gathered.push(&[bytes]);
    gathered.write(stream).await
}

/// Messages that are combined into one write. Each write costs the connection a frame, an encrypted
/// block and, if the connection is idle, a system call.
#[derive(Debug, Default)]
pub(crate) struct Gathered {
    bytes: Vec<u8>,
    /// The number of bytes that are already written.
    written: usize,
}

impl Gathered {
    /// Adds a message, given in parts that are joined.
    pub(crate) fn push(&mut self, parts: &[&[u8]]) {
        let length: usize = parts.iter().map(|part| part.len()).sum();
        self.bytes.reserve(length + 4);
        self.bytes.extend_from_slice(&(length as u32).to_be_bytes());
        for part in parts {
            self.bytes.extend_from_slice(part);
        }
    }

    /// Whether everything is written.
    pub(crate) const fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// Whether the messages should be written before more are added.
    pub(crate) const fn is_full(&self) -> bool {
        self.bytes.len() >= GATHERED_BYTES
    }

    /// Writes as much as the stream accepts now. Ready when everything is written.
    pub(crate) fn poll_write<S: AsyncWrite + Unpin>(
        &mut self,
        stream: &mut S,
        cx: &mut Context<'_>,
    ) -> Poll<std::io::Result<()>> {
        if self.bytes.is_empty() {
            return Poll::Ready(Ok(()));
        }
        let limit = self.written + WRITTEN_AT_ONCE;
        while self.written < self.bytes.len() {
            if self.written >= limit {
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            let left = &self.bytes[self.written..];
            match ready!(Pin::new(&mut *stream).poll_write(cx, left))? {
                0 => return Poll::Ready(Err(std::io::ErrorKind::WriteZero.into())),
                taken => self.written += taken,
            }
        }
        ready!(Pin::new(stream).poll_flush(cx))?;
        self.clear();
        Poll::Ready(Ok(()))
    }

    /// Writes all messages.
    pub(crate) async fn write<S: AsyncWrite + Unpin>(
        &mut self,
        stream: &mut S,
    ) -> std::io::Result<()> {
        loop {
            let before = self.written;
            let work = poll_fn(|cx| self.poll_write(stream, cx));
            match patiently(STALL, work).await {
                Ok(written) => {
                    self.clear();
                    return written;
                }
                // The peer still accepts bytes, only slowly.
                Err(_) if self.written > before => {}
                Err(_) => {
                    self.clear();
                    return Err(std::io::ErrorKind::TimedOut.into());
                }
            }
        }
    }

    fn clear(&mut self) {
        self.bytes.clear();
        self.bytes.shrink_to(2 * GATHERED_BYTES);
        self.written = 0;
    }
}

/// Reads one message of at most `limit` bytes. `None`: the stream has ended.
pub(crate) async fn read<S: AsyncRead + Unpin>(
    stream: &mut S,
    limit: usize,
) -> std::io::Result<Option<Vec<u8>>> {
    let mut bytes = Vec::new();
    let length = read_into(stream, &mut bytes, limit).await?.map(<[u8]>::len);
    Ok(length.map(|_| bytes))
}

/// Like [`read`], but reuses the memory of `bytes`, whose content does not matter.
pub(crate) async fn read_into<'b, S: AsyncRead + Unpin>(
    stream: &mut S,
    bytes: &'b mut Vec<u8>,
    limit: usize,
) -> std::io::Result<Option<&'b [u8]>> {
    let mut length = [0_u8; 4];
    match stream.read_exact(&mut length).await {
        Ok(()) => {}
        Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => return Ok(None),
        Err(error) => return Err(error),
    }
    let length = u32::from_be_bytes(length) as usize;
    if length > limit {
        return Err(std::io::Error::new(
            std::io::ErrorKind::InvalidData,
            format!("a message of {length} bytes, the limit is {limit}"),
        ));
    }
    bytes.truncate(GATHERED_BYTES);
    bytes.shrink_to(GATHERED_BYTES);
    let mut known = 0;
    while known < length {
        let end = length.min(known + GATHERED_BYTES);
        // The memory grows as bytes arrive, so that a peer cannot make this node reserve memory for
        // bytes that it does not send.
        bytes.resize(end.max(bytes.len()), 0);
        // Each part has its own time limit: a slow peer may take long for the whole message.
        let part = stream.read_exact(&mut bytes[known..end]);
        let read = patiently(STALL, part).await;
        read.unwrap_or_else(|_| Err(std::io::ErrorKind::TimedOut.into()))?;
        known = end;
    }
    Ok(Some(&bytes[..length]))
}

/// Writes an answer: a status byte, then the bytes of the answer or the text of the error.
pub(crate) async fn answer(
    stream: &mut Stream,
    result: Result<Vec<u8>, String>,
) -> std::io::Result<()> {
    let mut bytes = Vec::new();
    match result {
        Ok(answer) => {
            bytes.push(0);
            bytes.extend_from_slice(&answer);
        }
        Err(reason) => {
            bytes.push(1);
            bytes.extend_from_slice(reason.as_bytes());
        }
    }
    write(stream, &bytes).await?;
    stream.close().await
}

/// Opens a stream within [`OPEN_TIME`], or returns why that failed.
pub(crate) async fn open(
    control: &mut libp2p_stream::Control,
    peer: PeerId,
    protocol: StreamProtocol,
) -> Result<Stream, String> {
    let opening = control.open_stream(peer, protocol);
    match patiently(OPEN_TIME, opening).await {
        Ok(opened) => opened.map_err(|error| error.to_string()),
        Err(_) => Err("no stream was opened in time".to_owned()),
    }
}

/// Opens a stream, sends a request and waits for the answer, all within `timeout`.
pub(crate) async fn ask(
    control: &mut libp2p_stream::Control,
    peer: PeerId,
    protocol: StreamProtocol,
    request: &[u8],
    timeout: Duration,
) -> Result<Vec<u8>, CallError> {
    let unreachable = |reason: String| CallError::Unreachable {
        peer: peer.to_string(),
        reason,
    };
    let work = async {
        let mut stream = open(control, peer, protocol).await.map_err(unreachable)?;
        write(&mut stream, request)
            .await
            .map_err(|error| unreachable(error.to_string()))?;
        let bytes = read(&mut stream, CALL_BYTES_MAX)
            .await
            .map_err(|error| unreachable(error.to_string()))?;
        match bytes.as_deref().and_then(<[u8]>::split_first) {
            Some((0, answer)) => Ok(answer.to_vec()),
            Some((_, reason)) => Err(CallError::Refused {
                peer: peer.to_string(),
                reason: String::from_utf8_lossy(reason).into_owned(),
            }),
            None => Err(unreachable("the stream ended without an answer".to_owned())),
        }
    };
    tokio::time::timeout(timeout, work)
        .await
        .unwrap_or_else(|_| {
            Err(CallError::Timeout {
                peer: peer.to_string(),
                timeout,
            })
        })
}

//! Kubernetes' protocol for forwarded ports: streams of SPDY/3.1 over one connection. This is the
//! part of it that a client needs. Kubernetes uses no flow control, and no answer has a header that
//! matters.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader, split};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::task::AbortHandle;

use super::PING;

/// The first two bytes of a control frame.
const CONTROL: u32 = 0x8003 << 16;
const SYN_STREAM: u32 = CONTROL | 1;
const SYN_REPLY: u32 = CONTROL | 2;
const RST_STREAM: u32 = CONTROL | 3;
const PING_FRAME: u32 = CONTROL | 6;
const GO_AWAY: u32 = CONTROL | 7;
/// The flag of the last frame of a stream in one direction.
const FIN: u8 = 1;
/// The reason of a reset: the stream is not needed any more.
const CANCEL: u32 = 5;
/// How many frames wait in each direction.
const QUEUE: usize = 16;
/// How long the server may take to accept a stream.
const REPLY_TIME: Duration = Duration::from_secs(10);
/// How long the server may take to say why it has ended a stream without an answer.
const REASON_TIME: Duration = Duration::from_millis(500);

/// What the server sends for a forwarded connection.
enum Event {
    Accepted,
    Data(Vec<u8>),
    End,
    /// Why the port cannot be reached. Empty at the end of the stream for errors.
    Error(Vec<u8>),
}

/// The forwarded connections by their number. `None` after the link has broken.
type Open = Arc<Mutex<Option<BTreeMap<u32, mpsc::Sender<Event>>>>>;

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A connection to a pod. Its streams `4n + 1` and `4n + 3` have the errors and the bytes of
/// forwarded connection `n`.
pub(super) struct Link {
    frames: mpsc::Sender<Vec<u8>>,
    open: Open,
    /// The number of the next connection. The server wants the streams in order.
    next: tokio::sync::Mutex<u32>,
    task: AbortHandle,
}

fn frame(head: u32, flags: u8, body: &[u8]) -> Vec<u8> {
    let size = u32::from(flags) << 24 | body.len() as u32;
    [&head.to_be_bytes()[..], &size.to_be_bytes(), body].concat()
}

/// The frame that opens a stream. The headers of all streams form one zlib stream, here without
/// compression.
fn opening(stream: u32, port: u16) -> Vec<u8> {
    let kind = if stream % 4 == 1 { "error" } else { "data" };
    let (port, number) = (port.to_string(), (stream / 4).to_string());
    let mut headers = 3_u32.to_be_bytes().to_vec();
    for word in ["streamtype", kind, "port", &port, "requestid", &number] {
        headers.extend((word.len() as u32).to_be_bytes());
        headers.extend(word.as_bytes());
    }
    let mut body = [&stream.to_be_bytes()[..], &[0; 6]].concat();
    if stream == 1 {
        body.extend([0x78, 0x01]);
    }
    // An empty block makes the reader hand on what it has.
    for block in [&headers[..], &[]] {
        let size = block.len() as u16;
        body.extend([&[0][..], &size.to_le_bytes(), &(!size).to_le_bytes(), block].concat());
    }
    frame(SYN_STREAM, 0, &body)
}

async fn receive(
    connection: impl AsyncRead + Unpin,
    open: &Open,
    frames: &mpsc::Sender<Vec<u8>>,
) -> io::Result<()> {
    let mut connection = BufReader::new(connection);
    loop {
        let (head, size) = (connection.read_u32().await?, connection.read_u32().await?);
        let mut body = vec![0; (size & 0xff_ffff) as usize];
        connection.read_exact(&mut body).await?;
        let first = body
            .first_chunk()
            .map_or(0, |bytes| u32::from_be_bytes(*bytes));
        let is_last = (size >> 24) as u8 & FIN != 0;
        let (stream, events) = match head {
            SYN_REPLY if first % 4 == 3 => (first, [Some(Event::Accepted), None]),
            RST_STREAM if first % 4 == 3 => (first, [Some(Event::End), None]),
            RST_STREAM => (first, [Some(Event::Error(Vec::new())), None]),
            GO_AWAY => return Ok(()),
            PING_FRAME if first % 2 == 0 => {
                let _ = frames.try_send(frame(PING_FRAME, 0, &body));
                continue;
            }
            _ if head >> 31 == 1 => continue,
            stream if stream % 4 == 1 => (stream, [Some(Event::Error(body)), None]),
            stream => (
                stream,
                [Some(Event::Data(body)), is_last.then_some(Event::End)],
            ),
        };
        let receiver = locked(open)
            .as_ref()
            .and_then(|open| open.get(&(stream / 4)).cloned());
        if let Some(receiver) = receiver {
            for event in events.into_iter().flatten() {
                // The connection may have ended just now.
                let _ = receiver.send(event).await;
            }
        }
    }
}

async fn send(
    mut connection: impl AsyncWrite + Unpin,
    mut frames: mpsc::Receiver<Vec<u8>>,
) -> io::Result<()> {
    let ping = |_| Some(frame(PING_FRAME, 0, &1_u32.to_be_bytes()));
    while let Some(frame) = tokio::time::timeout(PING, frames.recv())
        .await
        .unwrap_or_else(ping)
    {
        connection.write_all(&frame).await?;
        connection.flush().await?;
    }
    Ok(())
}

impl Link {
    /// Takes over a connection that has switched to this protocol.
    pub(super) fn new(connection: impl AsyncRead + AsyncWrite + Send + 'static) -> Self {
        let ((frames, queue), (reading, writing)) = (mpsc::channel(QUEUE), split(connection));
        let open: Open = Arc::new(Mutex::new(Some(BTreeMap::new())));
        let (all, answers) = (Arc::clone(&open), frames.clone());
        let task = tokio::spawn(async move {
            tokio::select! {
                _ = receive(reading, &all, &answers) => {}
                _ = send(writing, queue) => {}
            }
            *locked(&all) = None;
        });
        Self {
            frames,
            open,
            next: tokio::sync::Mutex::new(0),
            task: task.abort_handle(),
        }
    }

    /// Forwards one connection to its end. `None` if the link is broken: then nothing of the
    /// connection was read. An error is the reason that the pod's machine gives.
    pub(super) async fn carry(
        &self,
        client: &mut TcpStream,
        port: u16,
    ) -> Option<Result<(), String>> {
        let (sender, mut events) = mpsc::channel(QUEUE);
        let accepted = async {
            let mut next = self.next.lock().await;
            let number = *next;
            *next += 1;
            locked(&self.open).as_mut()?.insert(number, sender);
            let frames = [1, 3].map(|stream| opening(4 * number + stream, port));
            self.frames.send(frames.concat()).await.ok()?;
            drop(next);
            matches!(events.recv().await?, Event::Accepted).then_some(number)
        };
        let number = tokio::time::timeout(REPLY_TIME, accepted).await.ok()??;
        let (mut from_client, mut to_client) = client.split();
        let up = async {
            let mut part = vec![0; 32 * 1024];
            while let Ok(count @ 1..) = from_client.read(&mut part).await {
                let _ = self
                    .frames
                    .send(frame(4 * number + 3, 0, &part[..count]))
                    .await;
            }
            let _ = self.frames.send(frame(4 * number + 3, FIN, &[])).await;
            std::future::pending().await
        };
        let down = async {
            let mut has_answered = false;
            while let Some(event) = events.recv().await {
                match event {
                    Event::Data(bytes) if to_client.write_all(&bytes).await.is_err() => break,
                    Event::Data(bytes) => has_answered |= !bytes.is_empty(),
                    Event::Error(why) if !why.is_empty() => return Some(why),
                    Event::End if has_answered => break,
                    Event::End => {
                        let _ = to_client.shutdown().await;
                        return match tokio::time::timeout(REASON_TIME, events.recv()).await {
                            Ok(Some(Event::Error(why))) if !why.is_empty() => Some(why),
                            _ => None,
                        };
                    }
                    Event::Accepted | Event::Error(_) => {}
                }
            }
            None
        };
        let why = tokio::select! {
            why = down => why,
            never = up => never,
        };
        drop(events);
        locked(&self.open).as_mut().map(|open| open.remove(&number));
        let resets = [1, 3].map(|stream| {
            frame(
                RST_STREAM,
                0,
                &[4 * number + stream, CANCEL].map(u32::to_be_bytes).concat(),
            )
        });
        let _ = self.frames.send(resets.concat()).await;
        Some(why.map_or(Ok(()), |why| {
            Err(String::from_utf8_lossy(&why).into_owned())
        }))
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        self.task.abort();
    }
}

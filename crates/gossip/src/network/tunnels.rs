//! Byte streams between members, for logs, shells and forwarded ports.
//!
//! Tunnels share a connection with pings and requests, and QUIC limits the unread bytes of a whole
//! connection. A user who stops reading must not hold those up. So each side always takes what
//! arrives, and the sender waits for credit instead.

use std::sync::Arc;
use std::time::Duration;

use futures::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, StreamExt as _};
use libp2p::PeerId;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};
use tokio::sync::{Semaphore, mpsc};

use super::shared::Shared;
use crate::streams::{self, STALL, TUNNELS};
use crate::types::Handler;

/// The most tunnels that a node opens, and as many that it accepts. QUIC allows 256 streams.
pub(super) const TUNNELS_MAX: usize = 200;
/// The most bytes that are on their way, or wait for their reader.
const WINDOW: usize = 1024 * 1024;
/// The most bytes of one message.
const PART: usize = 64 * 1024;
/// Each message counts as at least this many bytes, which limits the number of those that wait.
const PART_MIN: usize = 1024;
/// How often a stream is opened. libp2p drops streams that arrive faster than they are accepted.
const TRIES: u32 = 5;
const PAUSE: Duration = Duration::from_millis(10);

/// First byte of a message with bytes for the reader.
const DATA: u8 = 0;
/// First byte of a message with the number of bytes that the reader has taken.
const CREDIT: u8 = 1;
/// The message that says that no more bytes follow.
const END: u8 = 2;
/// The first message of the side that accepts a tunnel.
const ACCEPTED: u8 = 3;

pub(super) async fn open(
    mut control: libp2p_stream::Control,
    peer: PeerId,
    places: Arc<Semaphore>,
) -> Result<DuplexStream, String> {
    let place = places.try_acquire_owned();
    let place = place.map_err(|_| format!("this node has {TUNNELS_MAX} tunnels open"))?;
    for tried in 1..=TRIES {
        let mut stream = streams::open(&mut control, peer, TUNNELS).await?;
        let first = tokio::time::timeout(STALL, streams::read(&mut stream, 1)).await;
        let first = first.map_err(|_| "it does not answer")?;
        if first.is_ok_and(|first| first == Some(vec![ACCEPTED])) {
            return Ok(start(stream, place));
        }
        tokio::time::sleep(PAUSE * tried).await;
    }
    Err("it accepts no more tunnels".to_owned())
}

/// Gives the tunnels that members open to the handler.
pub(super) async fn take_tunnels(
    mut incoming: libp2p_stream::IncomingStreams,
    shared: Arc<Shared>,
    handler: Arc<dyn Handler>,
) {
    let places = Arc::new(Semaphore::new(TUNNELS_MAX));
    while let Some((peer, mut stream)) = incoming.next().await {
        let place = Arc::clone(&places).try_acquire_owned().ok();
        let Some((node, place)) = shared.member(&peer).zip(place) else {
            continue;
        };
        let handler = Arc::clone(&handler);
        tokio::spawn(async move {
            if streams::write(&mut stream, &[ACCEPTED]).await.is_ok() {
                handler.tunnel(node, start(stream, place));
            }
        });
    }
}

/// Carries bytes between a stream and the returned end. `place` is kept until the tunnel has ended.
fn start<S>(stream: S, place: impl Send + 'static) -> DuplexStream
where
    S: AsyncRead + AsyncWrite + Send + 'static,
{
    let (near, far) = tokio::io::duplex(4 * PART);
    let (from_peer, mut to_peer) = stream.split();
    let (mut from_user, mut to_user) = tokio::io::split(far);
    let (arrive, mut arrived) = mpsc::channel::<Vec<u8>>(WINDOW / PART_MIN + 1);
    let (send, mut sent) = mpsc::channel::<Vec<u8>>(4);
    let (credit, acknowledge) = (Arc::new(Semaphore::new(WINDOW)), send.clone());
    let mut receiving = tokio::spawn(receive(from_peer, arrive, Arc::clone(&credit)));
    let sending = async move {
        let mut part = vec![DATA; 1 + PART];
        while let Ok(count @ 1..) = from_user.read(&mut part[1..]).await {
            credit.acquire_many(cost(count)).await.ok()?.forget();
            send.send(part[..=count].to_vec()).await.ok()?;
        }
        send.send(vec![END]).await.ok()
    };
    let delivering = async move {
        while let Some(message) = arrived.recv().await
            && let [DATA, bytes @ ..] = &message[..]
            && to_user.write_all(bytes).await.is_ok()
        {
            // The peer may have sent everything and closed its side.
            let _ = acknowledge
                .send([&[CREDIT], &cost(bytes.len()).to_be_bytes()[..]].concat())
                .await;
        }
        let _ = to_user.shutdown().await;
    };
    let writing = async move {
        while let Some(message) = sent.recv().await {
            streams::write(&mut to_peer, &message).await?;
        }
        to_peer.close().await
    };
    tokio::spawn(async move {
        let _ended = tokio::join!(sending, delivering, writing);
        // A stream that is dropped before the peer has closed it may lose its last bytes.
        let _ = tokio::time::timeout(STALL, &mut receiving).await;
        receiving.abort();
        drop(place);
    });
    near
}

const fn cost(bytes: usize) -> u32 {
    (if bytes < PART_MIN { PART_MIN } else { bytes }) as u32
}

/// Reads until the stream ends, and never waits for the reader at this side.
async fn receive(
    mut from_peer: impl AsyncRead + Unpin,
    arrive: mpsc::Sender<Vec<u8>>,
    credit: Arc<Semaphore>,
) {
    while let Ok(Some(message)) = streams::read(&mut from_peer, 1 + PART).await {
        if let [CREDIT, a, b, c, d] = message[..] {
            let given = u32::from_be_bytes([a, b, c, d]) as usize;
            credit.add_permits(given.min(WINDOW.saturating_sub(credit.available_permits())));
        } else if let Err(mpsc::error::TrySendError::Full(_)) = arrive.try_send(message) {
            break;
        }
    }
    credit.close();
}

#[cfg(test)]
mod tests {
    use tokio_util::compat::TokioAsyncReadCompatExt as _;

    use super::*;

    #[tokio::test]
    async fn all_bytes_arrive_also_if_the_writer_is_gone_before_they_are_read() {
        let (one, other) = tokio::io::duplex(1000);
        let (mut near, mut far) = (start(one.compat(), ()), start(other.compat(), ()));
        let bytes: Vec<u8> = (0..3 * WINDOW).map(|at| (at % 251) as u8).collect();
        let sent = bytes.clone();
        tokio::spawn(async move { near.write_all(&sent).await });
        let mut read = Vec::new();
        far.read_to_end(&mut read).await.unwrap();
        assert!(read == bytes);
    }

    #[tokio::test]
    async fn a_writer_stops_at_its_window_and_messages_are_these_bytes() {
        let (one, other) = tokio::io::duplex(4 * WINDOW);
        let (mut near, mut peer) = (start(one.compat(), ()), other.compat());
        peer.write_all(b"\0\0\0\x03\0hi").await.unwrap();
        assert_eq!(near.read_u16().await.unwrap().to_be_bytes(), *b"hi");
        let mut next = async || streams::read(&mut peer, 1 + PART).await.unwrap();
        assert_eq!(next().await.unwrap(), [1, 0, 0, 4, 0]);
        tokio::spawn(async move { near.write_all(&vec![7; 3 * WINDOW]).await });
        let mut count = 0;
        while count + PART <= WINDOW {
            count += next().await.unwrap().len() - 1;
        }
        peer.close().await.unwrap();
        while let Some(message) = streams::read(&mut peer, 1 + PART).await.unwrap() {
            count += message.len() - 1;
        }
        assert!(count <= WINDOW, "{count}");
    }
}

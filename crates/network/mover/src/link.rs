//! An encrypted and compressed stream of messages between two movers.
//!
//! A link consists of lanes: TCP connections that each carry frames in one direction, with a thread
//! at each end. Frames take the lanes in turn, because the window of one connection limits its rate
//! over a long distance. An idle lane carries empty frames, so silence means that the link is dead.

use std::io::{self, BufReader, Cursor, IoSlice, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::thread;
use std::time::{Duration, Instant, UNIX_EPOCH};

use anyhow::{Context as _, Result, anyhow, ensure};
use parking_lot::Mutex;
use rustls::{ClientConnection, ServerConnection, StreamOwned};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::wire;

/// The name and version of the protocol between movers.
const PROTOCOL: &[u8] = b"krake-mover/1";
/// The lanes of a link. The first one leads to the mover that has dialed, the others away from it.
const LANES: usize = 5;
/// The lanes that may wait for the rest of their link.
const MAX_WAITING: usize = 4 * LANES;
/// The most bytes in a frame, before compression.
const FRAME: usize = 256 << 10;
/// The frames that wait at each end of a lane.
const QUEUE: usize = 4;
/// The bit in a frame's length that marks it as compressed.
const COMPRESSED: u32 = 1 << 31;
/// The frames that a lane sends as they are after a full one did not shrink.
const SKIPPED_FRAMES: u32 = 7;
/// The time between two frames on an idle lane.
const HEARTBEAT: Duration = Duration::from_secs(2);
/// The silence after which a link is dead.
const SILENCE: Duration = Duration::from_secs(10);
/// How long connecting, and each step of a handshake, may take.
const DIAL_TIME: Duration = Duration::from_secs(5);
/// What precedes the seed of an Ed25519 key in PKCS #8 (RFC 8410).
const PKCS8_PREFIX: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";

/// What a link is for. Each purpose has its own key.
#[derive(Clone, Copy)]
pub(crate) enum Purpose {
    Data,
    Lead,
}

/// The key that both ends derive from the secret, and expect of each other.
struct Keys {
    public: Vec<u8>,
    server: Arc<rustls::ServerConfig>,
    client: Arc<rustls::ClientConfig>,
}

impl Keys {
    fn derive(secret: &[u8; 32], purpose: Purpose) -> Result<Self> {
        let context = match purpose {
            Purpose::Data => "krake mover 1 data",
            Purpose::Lead => "krake mover 1 lead",
        };
        let private = [PKCS8_PREFIX, &blake3::derive_key(context, secret)].concat();
        let key = rustls::crypto::aws_lc_rs::sign::any_eddsa_type(&private.as_slice().into())?;
        let public = key
            .public_key()
            .context("the key has no public part")?
            .to_vec();
        let (mut server, client) = krake_tls::raw::configs(private, &public, PROTOCOL)?;
        server.send_tls13_tickets = 0;
        Ok(Self {
            public,
            server: server.into(),
            client: client.into(),
        })
    }

    fn shake_hands<T>(
        &self,
        tls: &mut rustls::ConnectionCommon<T>,
        mut socket: &TcpStream,
    ) -> Result<()> {
        socket.set_read_timeout(Some(DIAL_TIME))?;
        while tls.is_handshaking() {
            tls.complete_io(&mut socket)?;
        }
        let shown = tls.peer_certificates().and_then(<[_]>::first);
        ensure!(
            shown.is_some_and(|key| **key == *self.public),
            "it has the key of another transfer"
        );
        tls.set_buffer_limit(None);
        Ok(socket.set_read_timeout(Some(SILENCE))?)
    }
}

/// Counts and limits the bytes of all links of a mover.
#[derive(Default)]
pub(crate) struct Meter {
    pub bytes: AtomicU64,
    /// Bytes a second, or 0 for no limit.
    pub limit: AtomicU64,
    busy_until: Mutex<Option<Instant>>,
}

impl Meter {
    /// The bytes to move at once. They are so few that a limited lane never looks dead.
    fn portion(&self) -> usize {
        match self.limit.load(Relaxed) {
            0 => usize::MAX,
            limit => limit.div_ceil(32).min(FRAME as u64) as usize,
        }
    }

    fn pace(&self, bytes: usize) {
        self.bytes.fetch_add(bytes as u64, Relaxed);
        if let Some(nanos) = (bytes as u64 * 1_000_000_000).checked_div(self.limit.load(Relaxed)) {
            let (mut busy_until, now) = (self.busy_until.lock(), Instant::now());
            let start = busy_until.unwrap_or(now).max(now);
            *busy_until = Some(start + Duration::from_nanos(nanos));
            drop(busy_until);
            thread::sleep(start - now);
        }
    }
}

/// The connections of a link, with which any thread can end it.
pub(crate) struct Sockets {
    all: Vec<TcpStream>,
    is_closed: AtomicBool,
}

impl Sockets {
    pub fn close(&self) {
        self.is_closed.store(true, Relaxed);
        for socket in &self.all {
            let _ = socket.shutdown(Shutdown::Both);
        }
    }

    pub fn is_closed(&self) -> bool {
        self.is_closed.load(Relaxed)
    }

    pub fn check(&self) -> io::Result<()> {
        if self.is_closed() {
            Err(lost())
        } else {
            Ok(())
        }
    }
}

fn lost() -> io::Error {
    io::Error::other("the connection between the movers is lost; they keep trying")
}

/// A socket for rustls, which would otherwise make a system call for every 4 KiB that it reads.
struct Buffered(BufReader<TcpStream>);

impl Buffered {
    fn over(socket: &TcpStream) -> io::Result<Self> {
        Ok(Self(BufReader::with_capacity(FRAME, socket.try_clone()?)))
    }
}

impl Read for Buffered {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        self.0.read(into)
    }
}

impl Write for Buffered {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.get_mut().write(bytes)
    }

    fn write_vectored(&mut self, records: &[IoSlice<'_>]) -> io::Result<usize> {
        self.0.get_mut().write_vectored(records)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

trait Stream: Read + Write + Send {}
impl<T: Read + Write + Send> Stream for T {}

type Lane = (TcpStream, Box<dyn Stream>);

/// Collects the accepted lanes, by the id of their link and their number in it.
#[derive(Default)]
pub(crate) struct Lobby(Mutex<Vec<(u128, usize, Lane)>>);

impl Lobby {
    /// Returns the link if this was its last lane.
    pub fn admit(
        &self,
        socket: TcpStream,
        secret: &[u8; 32],
        purpose: Purpose,
        meter: &Arc<Meter>,
    ) -> Result<Option<Link>> {
        let keys = Keys::derive(secret, purpose)?;
        let mut tls = ServerConnection::new(Arc::clone(&keys.server))?;
        keys.shake_hands(&mut tls, &socket)?;
        let mut stream = StreamOwned::new(tls, Buffered::over(&socket)?);
        let (id, number) = wire::read(&mut stream)?.ok_or_else(lost)?;
        let mut waiting = self.0.lock();
        if waiting.len() == MAX_WAITING {
            waiting.remove(0);
        }
        waiting.push((id, number, (socket, Box::new(stream))));
        if waiting.iter().filter(|one| one.0 == id).count() < LANES {
            return Ok(None);
        }
        let mut lanes: Vec<_> = waiting.extract_if(.., |one| one.0 == id).collect();
        lanes.sort_by_key(|one| one.1);
        let lanes = lanes.into_iter().map(|one| one.2).collect();
        Ok(Some(Link::over(lanes, false, meter)))
    }
}

/// Dropping it closes it, without sending what is queued.
pub(crate) struct Link {
    sockets: Arc<Sockets>,
    /// The first of each list has the next turn.
    outgoing: Vec<SyncSender<Vec<u8>>>,
    incoming: Vec<Receiver<Vec<u8>>>,
    unsent: Vec<u8>,
    unread: Cursor<Vec<u8>>,
}

impl Link {
    pub fn dial(
        to: SocketAddr,
        secret: &[u8; 32],
        purpose: Purpose,
        meter: &Arc<Meter>,
    ) -> Result<Self> {
        let (keys, id) = (
            Keys::derive(secret, purpose)?,
            UNIX_EPOCH.elapsed()?.as_nanos(),
        );
        let dial = &|number: usize| -> Result<Lane> {
            let socket = TcpStream::connect_timeout(&to, DIAL_TIME)?;
            socket.set_nodelay(true)?;
            let mut tls = ClientConnection::new(Arc::clone(&keys.client), to.ip().into())?;
            keys.shake_hands(&mut tls, &socket)?;
            let mut stream = StreamOwned::new(tls, Buffered::over(&socket)?);
            wire::write(&mut stream, &(id, number))?;
            stream.flush()?;
            Ok((socket, Box::new(stream)))
        };
        let lanes: Result<_> = thread::scope(|scope| {
            let dials: Vec<_> = (0..LANES)
                .map(|number| scope.spawn(move || dial(number)))
                .collect();
            dials
                .into_iter()
                .map(|one| one.join().map_err(|_| lost())?)
                .collect()
        });
        let (whom, way) = match purpose {
            Purpose::Data => ("the receiving mover through", "the gateways of both sites"),
            Purpose::Lead => ("the mover of other volumes at", "its pod"),
        };
        let lanes = lanes.map_err(|error| {
            anyhow!("cannot reach {whom} {to} ({error}); if this lasts, check {way}")
        })?;
        Ok(Self::over(lanes, true, meter))
    }

    fn over(lanes: Vec<Lane>, has_dialed: bool, meter: &Arc<Meter>) -> Self {
        let (all, streams): (_, Vec<_>) = lanes.into_iter().unzip();
        let sockets = Arc::new(Sockets {
            all,
            is_closed: false.into(),
        });
        let (mut outgoing, mut incoming) = (Vec::new(), Vec::new());
        for (number, mut stream) in streams.into_iter().enumerate() {
            let (sockets, meter) = (Arc::clone(&sockets), Arc::clone(meter));
            let (put, take) = sync_channel(QUEUE);
            if (number > 0) == has_dialed {
                outgoing.push(put);
                thread::spawn(move || {
                    let _ = send_frames(&mut *stream, &take, &meter);
                    sockets.close();
                });
            } else {
                incoming.push(take);
                thread::spawn(move || {
                    let _ = receive_frames(&mut *stream, &put, &meter, &sockets);
                    sockets.close();
                });
            }
        }
        Self {
            sockets,
            outgoing,
            incoming,
            unsent: Vec::new(),
            unread: Cursor::default(),
        }
    }

    pub fn sockets(&self) -> Arc<Sockets> {
        Arc::clone(&self.sockets)
    }

    /// Sends a message at once, after all that was written before.
    pub fn send(&mut self, message: &impl Serialize) -> Result<()> {
        wire::write(self, message)?;
        Ok(self.flush()?)
    }

    pub fn receive<T: DeserializeOwned>(&mut self) -> Result<T> {
        Ok(wire::read(self)?.ok_or_else(lost)?)
    }

    /// Whether a message has begun to arrive.
    pub fn has_input(&mut self) -> bool {
        if self.unread.position() < self.unread.get_ref().len() as u64 {
            return true;
        }
        self.incoming[0]
            .try_recv()
            .map(|frame| self.turn_to(frame))
            .is_ok()
    }

    fn turn_to(&mut self, frame: Vec<u8>) {
        self.unread = Cursor::new(frame);
        self.incoming.rotate_left(1);
    }
}

impl Read for Link {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        self.sockets.check()?;
        if !self.has_input() {
            let frame = self.incoming[0].recv().map_err(|_| lost())?;
            self.turn_to(frame);
        }
        self.unread.read(into)
    }
}

impl Write for Link {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = bytes.len().min(FRAME - self.unsent.len());
        self.unsent.extend_from_slice(&bytes[..count]);
        if self.unsent.len() == FRAME {
            self.flush()?;
            self.unsent.reserve(FRAME);
        }
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        if !self.unsent.is_empty() {
            let frame = std::mem::take(&mut self.unsent);
            self.outgoing[0].send(frame).map_err(|_| lost())?;
            self.outgoing.rotate_left(1);
        }
        Ok(())
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        self.sockets.close();
    }
}

fn send_frames(to: &mut dyn Stream, frames: &Receiver<Vec<u8>>, meter: &Meter) -> Result<()> {
    let mut compressor = zstd::bulk::Compressor::new(1)?;
    let mut to_skip = 0;
    loop {
        let mut frame = match frames.recv_timeout(HEARTBEAT) {
            Err(RecvTimeoutError::Timeout) => Vec::new(),
            frame => frame?,
        };
        let mut flag = 0;
        if to_skip > 0 {
            to_skip -= 1;
        } else {
            let packed = compressor.compress(&frame)?;
            if packed.len() < frame.len() - frame.len() / 32 {
                (frame, flag) = (packed, COMPRESSED);
            } else if frame.len() == FRAME {
                to_skip = SKIPPED_FRAMES;
            }
        }
        to.write_all(&(frame.len() as u32 | flag).to_le_bytes())?;
        for portion in frame.chunks(meter.portion()) {
            meter.pace(portion.len());
            to.write_all(portion)?;
            to.flush()?;
        }
        to.flush()?;
    }
}

fn receive_frames(
    from: &mut dyn Stream,
    frames: &SyncSender<Vec<u8>>,
    meter: &Meter,
    sockets: &Sockets,
) -> Result<()> {
    let mut decompressor = zstd::bulk::Decompressor::new()?;
    loop {
        let mut header = [0; 4];
        from.read_exact(&mut header)?;
        let header = u32::from_le_bytes(header);
        let length = (header & !COMPRESSED) as usize;
        ensure!(length <= FRAME, "a frame of {length} bytes is too long");
        let mut frame = vec![0; length];
        for portion in frame.chunks_mut(meter.portion()) {
            sockets.check()?;
            from.read_exact(portion)?;
            meter.pace(portion.len());
        }
        if header & COMPRESSED != 0 {
            frame = decompressor.decompress(&frame, FRAME)?;
        }
        if !frame.is_empty() {
            frames.send(frame)?;
        }
    }
}

//! Keeps the ports open while a gateway restarts, so that new connections wait in their backlogs.
//!
//! A third process copies the listening sockets with `pidfd_getfd`, which needs no help from the
//! running gateway and so works for every version of it. The next gateway fetches them from a Unix
//! socket, one in each message, and answers with one byte when it serves.

use std::io::{self, IoSlice, IoSliceMut, Read as _};
use std::mem::MaybeUninit;
use std::net::{Shutdown, SocketAddr};
use std::os::fd::{AsFd as _, AsRawFd as _, OwnedFd};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, ensure};
use parking_lot::Mutex;
use rustix::io::Errno;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg, sockopt::socket_peercred,
};
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};
use socket2::{Domain, SockAddr, Socket, Type};
use tracing::{info, warn};

use crate::certificates::Certificates;
use crate::config::Config;

/// How long either side waits for a message. It covers the end of the previous gateway.
const MESSAGE_TIME: Duration = Duration::from_secs(10);
/// The space for one socket in a message.
const SPACE_BYTES: usize = rustix::cmsg_space!(ScmRights(1));

/// Where the sockets of the gateway with this directory are handed over. The address is abstract,
/// so root creates no file among those of another user, and a crash leaves none behind.
fn address(directory: &Path) -> io::Result<SockAddr> {
    let found = directory.metadata()?;
    SockAddr::unix(format!("\0krake-gateway-{}-{}", found.dev(), found.ino()))
}

/// Any local user can use an abstract address, so each side checks the other.
fn is_trusted(peer: &Socket, directory: &Path) -> io::Result<bool> {
    let user = socket_peercred(peer)?.uid;
    Ok(user.is_root() || user.as_raw() == directory.metadata()?.uid())
}

fn limit_waits(socket: &Socket) -> io::Result<()> {
    socket.set_read_timeout(Some(MESSAGE_TIME))?;
    socket.set_write_timeout(Some(MESSAGE_TIME))
}

/// The address and type of a socket that clients can reach. `None` for a connection or a file.
fn port_of(socket: &Socket) -> Option<(SocketAddr, Type)> {
    let (at, kind) = (
        socket.local_addr().ok()?.as_socket()?,
        socket.r#type().ok()?,
    );
    (kind == Type::DGRAM || socket.is_listener().ok()?).then_some((at, kind))
}

fn is_configured(config: &Config, at: SocketAddr) -> bool {
    let fixed = [&config.listen, &config.http, &config.tls, &config.dns];
    let mut ranges = config.tcp.iter().chain(&config.pods);
    fixed.iter().any(|all| all.contains(&at))
        || ranges.any(|range| range.address == at.ip() && range.ports.contains(&at.port()))
}

/// Holds the ports of a gateway until the next one starts.
#[derive(Debug)]
pub struct Handover<'a> {
    directory: &'a Path,
    config: &'a Config,
    listener: Socket,
    sockets: Vec<Socket>,
    successor: Option<Socket>,
}

impl<'a> Handover<'a> {
    /// Begins a restart of the gateway with this directory.
    ///
    /// # Errors
    /// When the directory or a certificate cannot be read, or another restart is in progress.
    pub fn begin(directory: &'a Path, config: &'a Config) -> anyhow::Result<Self> {
        let at = address(directory).with_context(|| {
            format!(
                "cannot read {}; run this as root, with the configuration of a running gateway",
                directory.display()
            )
        })?;
        // The next gateway would not start with a typo in one of these names.
        let loaded = Certificates::default().reload(&config.certificates);
        loaded.map_err(|why| anyhow!("nothing was restarted: {why}"))?;
        let listener = Socket::new(Domain::UNIX, Type::SEQPACKET, None)?;
        ensure!(
            listener.bind(&at).is_ok(),
            "another restart of this gateway is in progress"
        );
        listener.listen(8)?;
        Ok(Self {
            directory,
            config,
            listener,
            sockets: Vec::new(),
            successor: None,
        })
    }

    /// Holds those ports of a process that the configuration names, and returns their number. Any
    /// other port could keep the next gateway from listening at a changed address.
    ///
    /// # Errors
    /// When this process may not trace that one, or Linux is older than 5.6.
    pub fn hold(&mut self, pid: i32) -> io::Result<usize> {
        let process = pidfd_open(Pid::from_raw(pid).ok_or(Errno::SRCH)?, PidfdFlags::empty())?;
        let mut found = Vec::new();
        for entry in std::fs::read_dir(format!("/proc/{pid}/fd"))? {
            let Ok(number) = entry?.file_name().to_string_lossy().parse() else {
                continue;
            };
            let socket = match pidfd_getfd(&process, number, PidfdGetfdFlags::empty()) {
                // A connection has ended meanwhile.
                Err(Errno::BADF) => continue,
                copied => Socket::from(copied?),
            };
            if port_of(&socket).is_some_and(|(at, _)| is_configured(self.config, at)) {
                found.push(socket);
            }
        }
        self.sockets = found;
        Ok(self.sockets.len())
    }

    /// Whether a process still has one of the ports that are held.
    pub fn is_shared_with(&self, pid: i32) -> bool {
        let target =
            |file: &Socket| std::fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd()));
        let held = Vec::from_iter(self.sockets.iter().flat_map(target));
        let files = std::fs::read_dir(format!("/proc/{pid}/fd"))
            .into_iter()
            .flatten();
        let mut files = files.filter_map(|file| std::fs::read_link(file.ok()?.path()).ok());
        files.any(|file| held.contains(&file))
    }

    /// Waits until the next gateway has read its files, and asks for the ports. Returns whether one
    /// has come `within` this time.
    ///
    /// # Errors
    /// When the socket for it fails.
    pub fn await_successor(&mut self, within: Duration) -> io::Result<bool> {
        let end = Instant::now() + within;
        while self.successor.is_none() {
            let left = end.saturating_duration_since(Instant::now());
            if left.as_millis() == 0 {
                break;
            }
            self.listener.set_read_timeout(Some(left))?;
            if let Ok((peer, _)) = self.listener.accept()
                && is_trusted(&peer, self.directory)?
            {
                self.successor = Some(peer);
            }
        }
        Ok(self.successor.is_some())
    }

    /// Gives the ports to the next gateway, and waits until it serves them.
    ///
    /// # Errors
    /// When no gateway starts `within` this time, or it fails. The ports are then closed.
    pub fn finish(mut self, within: Duration) -> anyhow::Result<()> {
        self.await_successor(within)?;
        let mut gateway =
            (self.successor).with_context(|| format!("no gateway has started in {within:?}"))?;
        limit_waits(&gateway)?;
        for socket in self.sockets {
            let (mut space, files) = ([MaybeUninit::uninit(); SPACE_BYTES], [socket.as_fd()]);
            let mut control = SendAncillaryBuffer::new(&mut space);
            control.push(SendAncillaryMessage::ScmRights(&files));
            sendmsg(
                &gateway,
                &[IoSlice::new(&[0])],
                &mut control,
                SendFlags::NOSIGNAL,
            )?;
        }
        gateway.shutdown(Shutdown::Write)?;
        let serves = gateway.read_exact(&mut [0]).is_ok();
        ensure!(serves, "the new gateway has failed to start");
        Ok(())
    }
}

/// The ports that a starting gateway has got from the previous one, and does not serve yet.
#[derive(Debug, Default)]
pub(crate) struct Inherited(Mutex<Vec<((SocketAddr, Type), Socket)>>);

impl Inherited {
    /// Offers the ports of a restart in progress while `open` runs, and closes those that it leaves.
    pub(crate) fn during(
        &self,
        directory: &Path,
        open: impl FnOnce() -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let holder = self.fetch(directory).inspect_err(|error| {
            if error.kind() != io::ErrorKind::ConnectionRefused {
                warn!(%error, "the ports of the previous gateway cannot be taken over");
            }
        });
        let opened = open();
        self.0.lock().clear();
        if let (Ok(holder), Ok(())) = (holder, &opened) {
            info!("the gateway has taken over the ports of the previous one");
            let _ = holder.send(&[0]);
        }
        opened
    }

    fn fetch(&self, directory: &Path) -> io::Result<Socket> {
        let holder = Socket::new(Domain::UNIX, Type::SEQPACKET, None)?;
        limit_waits(&holder)?;
        holder.connect(&address(directory)?)?;
        if !is_trusted(&holder, directory)? {
            return Err(io::Error::other("another user offers them"));
        }
        while let Some(socket) = receive(&holder)?.map(Socket::from) {
            self.0.lock().extend(port_of(&socket).zip(Some(socket)));
        }
        Ok(holder)
    }

    pub(crate) fn take(&self, at: SocketAddr, kind: Type) -> Option<Socket> {
        let mut all = self.0.lock();
        let index = all.iter().position(|(port, _)| *port == (at, kind))?;
        Some(all.swap_remove(index).1)
    }
}

/// The next socket, or `None` after the last one.
fn receive(holder: &Socket) -> io::Result<Option<OwnedFd>> {
    let mut space = [MaybeUninit::uninit(); SPACE_BYTES];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    recvmsg(
        holder,
        &mut [IoSliceMut::new(&mut [0])],
        &mut control,
        RecvFlags::CMSG_CLOEXEC,
    )?;
    Ok(control.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut files) => files.next(),
        _ => None,
    }))
}

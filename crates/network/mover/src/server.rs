//! A TCP port with a thread for each connection.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream};
use std::os::fd::AsRawFd as _;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use anyhow::Context as _;
use nix::sys::socket::{Shutdown, shutdown};

/// The connections that are served at once. Each costs a thread.
const MAX_CONNECTIONS: usize = 128;
/// The wait after a failed `accept`, which usually means that no file descriptor is free.
const RETRY_TIME: Duration = Duration::from_millis(50);

/// Dropping it closes the port.
pub(crate) struct Server {
    pub address: SocketAddr,
    listener: Arc<TcpListener>,
}

impl Server {
    pub fn start(
        at: SocketAddr,
        serve: impl Fn(TcpStream) -> anyhow::Result<()> + Send + Sync + 'static,
    ) -> anyhow::Result<Self> {
        let mut bound = TcpListener::bind(at);
        if bound.is_err() && at.ip() == Ipv6Addr::UNSPECIFIED {
            // The machine may have no IPv6.
            bound = TcpListener::bind((Ipv4Addr::UNSPECIFIED, at.port()));
        }
        let listener = Arc::new(bound.with_context(|| format!("cannot listen at {at}"))?);
        let (weak, serve) = (Arc::downgrade(&listener), Arc::new(serve));
        thread::spawn(move || {
            while let Some(accepted) = weak.upgrade().map(|listener| listener.accept()) {
                match accepted {
                    Ok((stream, _)) if Arc::strong_count(&serve) <= MAX_CONNECTIONS => {
                        let serve = Arc::clone(&serve);
                        let _ = stream.set_nodelay(true);
                        let _ = thread::Builder::new().spawn(move || serve(stream));
                    }
                    Ok(_) => {}
                    Err(_) => thread::sleep(RETRY_TIME),
                }
            }
        });
        Ok(Self {
            address: listener.local_addr()?,
            listener,
        })
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = shutdown(self.listener.as_raw_fd(), Shutdown::Both);
    }
}

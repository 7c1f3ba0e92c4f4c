//! The mover: copies the volumes of an application to another site, from a pod at each end.
//!
//! At the `sender`, a `scan` compares the volumes with an `index` of what the receiver has, and
//! streams the changes over a `link`. The `receiver` checks them, and `apply` writes them. The
//! changes to a standby first go to the journal of their `volume`. The `leader` decides when the
//! senders make a pass, and when the sidecars [`pause`] the application. No capture of an `emptied`
//! volume replaces a standby, and none right after `crashes`. A receiver that is not root gets
//! files with other `owners`. The sender of a snapshot compares large files by `prefixes`.

mod apply;
mod change;
pub mod control;
mod crashes;
mod emptied;
mod files;
mod index;
mod leader;
mod link;
mod owners;
pub mod pause;
mod prefixes;
mod problem;
mod processes;
mod receiver;
mod scan;
mod sender;
mod server;
mod shared;
#[cfg(test)]
mod tests;
pub mod trial;
mod volume;
mod wire;

use std::io::BufReader;
use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use self::control::{Order, Status};
use self::link::{Lobby, Purpose};
use self::server::Server;
use self::shared::Shared;

/// How long a driver's connection may be silent. A port-forward can die without closing it.
const CONTROL_SILENCE: Duration = Duration::from_secs(300);

/// The end of a transfer at which a mover is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// It reads the volumes.
    Send,
    /// It writes the volumes.
    Receive,
}

/// The directories and addresses of a mover.
#[derive(Clone, Debug)]
pub struct Places {
    /// Each directory in it is a volume.
    pub volumes: PathBuf,
    /// For the index and the spool.
    pub scratch: PathBuf,
    /// Where it takes orders.
    pub control: SocketAddr,
    /// Where other movers connect.
    pub listen: SocketAddr,
}

/// A running mover. Dropping it stops it, and waits until it no longer touches the volumes.
pub struct Mover {
    shared: Arc<Shared>,
    control: Server,
    data: Server,
    worker: Option<JoinHandle<()>>,
}

impl Mover {
    /// Opens the ports, and waits for orders in threads of its own.
    ///
    /// # Errors
    /// When a directory or an address cannot be used.
    pub fn start(role: Role, places: &Places) -> anyhow::Result<Self> {
        let shared = Arc::new(Shared::new(role));
        let tree = files::Tree::at(&places.volumes)?;
        let index = index::Index::empty(&places.scratch)?;
        let own = Arc::clone(&shared);
        let (purpose, work): (_, Box<dyn FnOnce() + Send>) = match role {
            Role::Send => {
                let sender = sender::Sender::new(own, tree, index);
                (Purpose::Lead, Box::new(|| leader::run(sender)))
            }
            Role::Receive => {
                let receiver = receiver::Receiver::new(own, tree, index);
                (Purpose::Data, Box::new(|| receiver.run()))
            }
        };
        let own = Arc::clone(&shared);
        let control = Server::start(places.control, move |stream| take_orders(&own, &stream))?;
        let (own, lobby) = (Arc::clone(&shared), Lobby::default());
        let data = Server::start(places.listen, move |stream| {
            if let Some(order) = own.order()
                && let Some(link) = lobby.admit(stream, &order.secret, purpose, &own.meter)?
            {
                own.offer(link, &order.secret);
            }
            Ok(())
        })?;
        Ok(Self {
            shared,
            control,
            data,
            worker: Some(
                thread::Builder::new()
                    .stack_size(change::STACK_BYTES)
                    .spawn(work)?,
            ),
        })
    }

    /// Where it takes orders.
    pub fn control(&self) -> SocketAddr {
        self.control.address
    }

    /// Where other movers connect.
    pub fn listen(&self) -> SocketAddr {
        self.data.address
    }

    /// Gives it an order without a connection.
    pub fn order(&self, order: Order) -> Status {
        self.shared.follow(order)
    }

    /// Whether its work has ended in a panic.
    pub fn has_failed(&self) -> bool {
        self.worker.as_ref().is_some_and(JoinHandle::is_finished)
    }
}

impl Drop for Mover {
    fn drop(&mut self) {
        self.shared.stop();
        let _ = self.worker.take().map(JoinHandle::join);
    }
}

fn take_orders(shared: &Shared, stream: &TcpStream) -> anyhow::Result<()> {
    stream.set_read_timeout(Some(CONTROL_SILENCE))?;
    let mut lines = BufReader::new(stream);
    loop {
        let order = wire::read_line(&mut lines)?;
        if shared.lock().is_stopped {
            return Ok(());
        }
        wire::write_line(stream, &shared.follow(order))?;
    }
}

//! The dashboard: its files, and the stream of events that keeps its pages current.
//!
//! All streams of a node share one [`Feed`]. A stream updates it when it needs it, so a node
//! without an open dashboard does nothing for it.

pub(super) mod events;
mod feed;
pub(super) mod files;
mod findings;
pub(super) mod work;

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use self::feed::Feed;

/// What the API keeps for the dashboard.
pub(super) struct Dashboard {
    feed: Arc<tokio::sync::Mutex<Feed>>,
    /// By user. Each stream has a reference.
    streams: Mutex<BTreeMap<String, Arc<()>>>,
    addresses: Mutex<Vec<SocketAddr>>,
    stop: CancellationToken,
}

impl Dashboard {
    /// The streams end when `stop` is cancelled.
    pub(super) fn new(stop: CancellationToken) -> Self {
        Self {
            feed: Arc::new(Feed::new().into()),
            streams: Mutex::default(),
            addresses: Mutex::default(),
            stop,
        }
    }

    /// Notes an address of the API.
    pub(super) fn listens_at(&self, mut address: SocketAddr) {
        if address.ip().is_unspecified() {
            address.set_ip(match address {
                SocketAddr::V4(_) => Ipv4Addr::LOCALHOST.into(),
                SocketAddr::V6(_) => std::net::Ipv6Addr::LOCALHOST.into(),
            });
        }
        self.addresses.lock().push(address);
    }

    /// Where a browser on this machine reaches the node. A loopback address needs no certificate.
    pub(super) fn local_url(&self) -> Option<String> {
        let addresses = self.addresses.lock();
        match addresses.iter().find(|address| address.ip().is_loopback()) {
            Some(address) => Some(format!("http://{address}")),
            None => addresses
                .first()
                .map(|address| format!("https://{address}")),
        }
    }
}

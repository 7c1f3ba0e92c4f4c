//! The gateway of a backend: carries the traffic of applications between clients and sites.
//!
//! Clients come by `web` (HTTP), `streams` (TLS, TCP and the pods of the backend) and `dns`. Each
//! way in finds a destination in the routes, and `reach` connects to a copy of it: to a pod here,
//! or over `links` to the gateway of another backend. Among copies at several sites, `choice` finds
//! the nearest one that works. The gateway decides nothing else. Its node computes the routes, and
//! the last ones stay valid without it.
//!
//! For HTTPS, `acme` orders the `certificates` that the routes ask for, and all gateways answer its
//! `challenges`. Each `failure` has a cause, which `usage` counts for its application. `checks`
//! tells the node when a new machine serves, and `probes` whether published pods accept
//! connections. A `handover` keeps the ports open during a restart, and the old gateway serves its
//! open connections meanwhile. `identity` tells who answers at a public address.

mod acme;
mod certificates;
mod challenges;
mod checks;
mod choice;
pub mod config;
mod dns;
mod failure;
mod handover;
pub mod identity;
mod keys;
mod links;
mod meters;
mod pipe;
mod ports;
mod probes;
mod proxies;
mod pulse;
mod reach;
mod slots;
mod sockets;
mod streams;
#[cfg(test)]
mod tests;
mod unready;
mod usage;
mod web;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use krake_model::Timestamp;
use krake_traffic::routes::{Announcement, Poll, Routes};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use self::acme::Acme;
use self::certificates::Certificates;
use self::config::Config;
pub use self::handover::Handover;
pub use self::keys::Keys;
use self::links::Peers;
use self::meters::{Entrypoint, Meters};
use self::ports::Ports;
use self::slots::Slots;

/// The file with the last routes.
const STATE_FILE: &str = "routes.json";
/// How long a gateway that stops waits for open connections.
const DRAIN_TIME: Duration = Duration::from_secs(3);
/// The same for a gateway that retires. Its HTTP clients send their last requests in this time,
/// while new connections wait for its successor.
const RETIRING_TIME: Duration = Duration::from_millis(1500);
/// How often a retired gateway looks for new routes, and whether its connections have ended.
const RETIRED_INTERVAL: Duration = Duration::from_millis(250);
/// How long a refused address is reported.
const STRANGER_TIME: Duration = Duration::from_secs(600);
/// How often the names among the public addresses are looked up.
const LOOK_UP_SECONDS: u64 = 30;

/// What a gateway keeps across restarts.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Stored {
    routes: Arc<Routes>,
    /// The cluster sends pods to these ports, so they must stay the same.
    ports: BTreeMap<String, u16>,
    /// See [`boot`].
    boot: String,
}

/// An id that changes when the machine starts.
fn boot() -> String {
    std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default()
}

fn now() -> Timestamp {
    Timestamp::from_millis(jiff::Timestamp::now().as_millisecond())
}

/// A running gateway.
pub struct Gateway {
    config: Config,
    announcement: Mutex<Announcement>,
    directory: PathBuf,
    keys: Keys,
    routes: watch::Sender<Arc<Routes>>,
    /// Whether the node answers, so that the routes are current.
    is_current: watch::Sender<bool>,
    peers: Peers,
    avoided: choice::Avoided,
    ports: Mutex<Ports>,
    inherited: handover::Inherited,
    pool: web::Pool,
    slots: Arc<Slots>,
    meters: Arc<Meters>,
    apps: usage::Apps,
    certificates: Arc<Certificates>,
    tls: Arc<rustls::ServerConfig>,
    acme: Option<Acme>,
    board: challenges::Board,
    stranger: Mutex<Option<(IpAddr, Instant)>>,
    /// See [`Poll::answered`].
    answered: Mutex<BTreeSet<String>>,
    probes: probes::Probes,
    /// See [`Poll::intruded`].
    intruded: Mutex<BTreeMap<String, Instant>>,
    /// Closes the ports for clients.
    stop: CancellationToken,
    /// Closes the control links and the port for links, which open connections need to their end.
    ended: CancellationToken,
}

impl std::fmt::Debug for Gateway {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Gateway").finish_non_exhaustive()
    }
}

impl Gateway {
    /// Opens the ports, and serves the routes that are stored in `directory`. The process may have
    /// `open_files` files and sockets.
    ///
    /// # Errors
    /// When the directory or a file of the configuration cannot be used, or a port is taken.
    pub fn start(config: Config, directory: &Path, open_files: usize) -> anyhow::Result<Arc<Self>> {
        Self::take_over(config, directory, open_files, || ())
    }

    /// The same for a gateway that may succeed another. It calls `commit` when it has read all of
    /// its files, and before its predecessor gives up the ports.
    ///
    /// # Errors
    /// As [`Self::start`].
    pub fn take_over(
        config: Config,
        directory: &Path,
        open_files: usize,
        commit: impl FnOnce(),
    ) -> anyhow::Result<Arc<Self>> {
        let keys = Keys::load_or_create(directory)?;
        let file = directory.join(STATE_FILE);
        let mut stored: Stored = std::fs::read(&file).map_or_else(|_| Stored::default(), |bytes| {
            let damaged = |error: &_| warn!(file = %file.display(), %error, "the stored routes are damaged; the gateway waits for its node");
            serde_json::from_slice(&bytes).inspect_err(damaged).unwrap_or_default()
        });
        if !stored.boot.is_empty() && stored.boot != boot() {
            // The pods may have restarted, too, and their addresses may be those of others now.
            Arc::make_mut(&mut stored.routes).local = None;
        }
        let certificates = Arc::<Certificates>::default();
        (certificates.reload(&config.certificates)).map_err(anyhow::Error::msg)?;
        let (told, problem) = config.look_up();
        if let Some(error) = problem {
            warn!(
                error,
                "a name in `gateway.public_addresses` has no address yet"
            );
        }
        let gateway = Arc::new(Self {
            acme: Acme::open(&config, &directory.join("certificates"), &certificates)?,
            tls: Arc::new(certificates.server()?),
            certificates,
            board: challenges::Board::default(),
            apps: usage::Apps::default(),
            announcement: Mutex::new(config.announcement(keys.public(), &told)),
            config,
            directory: directory.to_owned(),
            keys,
            routes: watch::Sender::default(),
            is_current: watch::Sender::new(false),
            peers: Peers::default(),
            avoided: choice::Avoided::default(),
            ports: Mutex::new(Ports::remembering(stored.ports)),
            inherited: handover::Inherited::default(),
            pool: web::Pool::default(),
            slots: Slots::new(open_files),
            meters: Arc::default(),
            stranger: Mutex::default(),
            answered: Mutex::default(),
            probes: probes::Probes::default(),
            intruded: Mutex::default(),
            stop: CancellationToken::new(),
            ended: CancellationToken::new(),
        });
        commit();
        let opened = gateway.inherited.during(directory, || {
            gateway.install(stored.routes);
            gateway.listen()
        });
        if let Err(error) = opened {
            gateway.stop.cancel();
            gateway.ended.cancel();
            return Err(error);
        }
        let stop = || gateway.stop.clone();
        tokio::spawn(stop().run_until_cancelled_owned(Arc::clone(&gateway).tidy()));
        tokio::spawn(stop().run_until_cancelled_owned(acme::run(Arc::clone(&gateway))));
        tokio::spawn(stop().run_until_cancelled_owned(probes::run(Arc::clone(&gateway))));
        if gateway.config.check_machines {
            tokio::spawn(stop().run_until_cancelled_owned(checks::run(Arc::clone(&gateway))));
        }
        Ok(gateway)
    }

    /// Does what is due after some time.
    async fn tidy(self: Arc<Self>) {
        for second in 1..u64::MAX {
            tokio::time::sleep(Duration::from_secs(1)).await;
            self.pool.sweep();
            self.peers.sweep();
            self.ports.lock().retry(&self);
            if second % usage::TICK_SECONDS == 0 {
                self.apps.tick(self.routes().destinations.keys());
                let own = Arc::clone(&self);
                tokio::task::spawn_blocking(move || {
                    let before = own.certificates.problem.lock().clone();
                    let problem = own.certificates.reload(&own.config.certificates).err();
                    if problem.is_some() && problem != before {
                        warn!(problem, "the gateway keeps its last certificates");
                    }
                });
            }
            if second % LOOK_UP_SECONDS == 0 && !self.config.public_addresses.is_empty() {
                let own = Arc::clone(&self);
                tokio::task::spawn_blocking(move || match own.config.look_up() {
                    (told, None) => {
                        *own.announcement.lock() =
                            own.config.announcement(own.keys.public(), &told);
                    }
                    (_, Some(error)) => warn!(error, "the gateway keeps its last public addresses"),
                });
            }
        }
    }

    fn listen(self: &Arc<Self>) -> anyhow::Result<()> {
        let config = &self.config;
        let failed = |key: &str, at| {
            format!(
                "`gateway.{key}`: cannot listen at {at}; choose another address, or stop the process that uses it (ports below 1024 need CAP_NET_BIND_SERVICE)"
            )
        };
        let open = |key, at, entrypoint| {
            self.bind_tcp(at, entrypoint)
                .with_context(|| failed(key, at))
        };
        let stop = || self.stop.clone();
        for at in &config.listen {
            self.accept(
                open("listen", *at, Entrypoint::Link)?,
                Entrypoint::Link,
                self.ended.clone(),
                links::serve,
            );
        }
        for at in &config.http {
            self.accept(
                open("http", *at, Entrypoint::Http)?,
                Entrypoint::Http,
                stop(),
                web::serve,
            );
        }
        for at in &config.tls {
            self.accept(
                open("tls", *at, Entrypoint::Tls)?,
                Entrypoint::Tls,
                stop(),
                streams::serve_tls,
            );
        }
        for at in &config.dns {
            self.accept(
                open("dns", *at, Entrypoint::Dns)?,
                Entrypoint::Dns,
                stop(),
                dns::serve_tcp,
            );
            let socket = self.bind_udp(*at).with_context(|| failed("dns", *at))?;
            tokio::spawn(
                stop().run_until_cancelled_owned(dns::serve_udp(Arc::clone(self), socket)),
            );
        }
        for (key, range) in [("tcp", &config.tcp), ("pods", &config.pods)] {
            // Its ports are opened later, but a wrong address shows now.
            if let Some(range) = range {
                open(key, (range.address, 0).into(), Entrypoint::Tcp)?;
            }
        }
        Ok(())
    }

    fn routes(&self) -> Arc<Routes> {
        Arc::clone(&self.routes.borrow())
    }

    fn install(self: &Arc<Self>, routes: Arc<Routes>) {
        self.routes.send_replace(Arc::clone(&routes));
        self.peers.follow(self, &routes);
        if !self.stop.is_cancelled() {
            self.ports.lock().follow(self, &routes);
        }
    }

    /// Serves new routes, and stores them.
    pub async fn take(self: &Arc<Self>, mut routes: Routes) {
        if routes.local.is_none() {
            routes.local.clone_from(&self.routes().local);
        }
        self.install(Arc::new(routes));
        let stored = Stored {
            routes: self.routes(),
            ports: self.ports.lock().of_pods(),
            boot: boot(),
        };
        let file = self.directory.join(STATE_FILE);
        let write = move || keys::write_private(&file, &serde_json::to_vec(&stored)?);
        if let Ok(Err(error)) = tokio::task::spawn_blocking(write).await {
            warn!(%error, "the routes cannot be stored: after a restart, the gateway has older ones until its node answers");
        }
    }

    /// Notes whether the node answers. Returns whether that is news.
    pub fn hears_node(&self, answers: bool) -> bool {
        self.is_current.send_replace(answers) != answers
    }

    /// The gateway's state for its node.
    pub fn poll(&self) -> Poll {
        let (ports, routes) = (self.ports.lock(), self.routes());
        let is_pod = |address: &IpAddr| {
            routes
                .local
                .iter()
                .any(|local| local.pods.contains_key(address))
        };
        // A pod that the routes name late must not count again when it has ended.
        self.stranger
            .lock()
            .take_if(|(address, at)| is_pod(address) || at.elapsed() >= STRANGER_TIME);
        let stranger = self.stranger.lock().map(|(address, _)| address);
        let mut poll = Poll {
            announcement: self.announcement.lock().clone(),
            has: routes.version.clone(),
            ports: ports.of_pods(),
            linked: self
                .peers
                .linked()
                .iter()
                .map(|peer| peer.name.clone())
                .collect(),
            unready: unready::mirrored(&routes, &self.peers.linked()),
            stranger,
            answered: (self.config.check_machines).then(|| self.answered.lock().clone()),
            probed: Some(self.probes.results()),
            problem: ports.problem.clone(),
            traffic: self.meters.traffic(),
            errors: self.meters.failures(|facts| facts.reason),
            causes: self.meters.failures(|facts| facts.code),
            usage: self.apps.usage(),
            ..Poll::default()
        };
        poll.announcement.sealed = routes.sealed.keys().cloned().collect();
        let mut intruded = self.intruded.lock();
        intruded.retain(|_, at| at.elapsed() < STRANGER_TIME);
        poll.intruded = intruded.keys().cloned().collect();
        self.certificates.report(&mut poll);
        if let Some(acme) = &self.acme {
            acme.report(&self.certificates, &mut poll);
        }
        poll
    }

    /// Closes the ports, and gives open connections a moment to end.
    pub async fn stop(&self) {
        self.close(DRAIN_TIME).await;
    }

    /// Leaves the ports and the links to a successor, and serves the open connections until they
    /// have ended, or for `gateway.drain_time`. It reads the routes that the successor stores.
    pub async fn retire(self: &Arc<Self>) {
        self.close(RETIRING_TIME).await;
        let (file, mut seen) = (self.directory.join(STATE_FILE), None);
        let end = Instant::now() + self.config.drain_time();
        while !self.slots.is_idle() {
            if Instant::now() >= end {
                return warn!("`gateway.drain_time` is over, so the last connections end");
            }
            let changed = file.metadata().and_then(|file| file.modified()).ok();
            if std::mem::replace(&mut seen, changed) != changed
                && let Ok(bytes) = std::fs::read(&file)
                && let Ok(Stored { routes, .. }) = serde_json::from_slice(&bytes)
            {
                self.install(routes);
            }
            self.pool.clear();
            tokio::time::sleep(RETIRED_INTERVAL).await;
        }
    }

    async fn close(&self, patience: Duration) {
        self.stop.cancel();
        let begun = Instant::now();
        // The pause comes first, because another thread may be accepting a last connection.
        while begun.elapsed() < patience {
            self.pool.clear();
            tokio::time::sleep(Duration::from_millis(20)).await;
            if self.slots.is_idle() {
                break;
            }
        }
        self.ended.cancel();
    }
}

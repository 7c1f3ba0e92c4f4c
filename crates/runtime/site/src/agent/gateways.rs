//! Serves the gateway of a backend: announces it to the federation, computes its routes, and has
//! the backend mirror the Services that lead to it.

mod callees;
mod findings;
mod served;
pub mod usage;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use krake_consensus::Expect;
use krake_model::traffic::Mirrors;
use krake_model::{AppKey, GroupId};
use krake_node_catalog::clock;
use krake_node_catalog::records::{self, GatewayRecord, Key};
use krake_seal::signed::Purpose;
use krake_traffic::arrivals::Arrivals;
use krake_traffic::routes::Poll;
use krake_traffic::{Directory, gateway_name};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};
use tracing::{debug, info};

use self::callees::Callees;
use self::served::Pulse;
use super::SiteBackend;
use super::context::{Context, part};
use super::holder::Holder;
use super::outbox::Outbox;

/// How long a poll waits for new routes.
const POLL_TIME: Duration = Duration::from_secs(2);
/// A gateway counts as running for this long after a poll.
const HEARD_TIME: Duration = Duration::from_secs(5);
/// After this much silence the federation learns of it, and exposed applications move away.
const SILENT_AFTER: Duration = Duration::from_secs(60);
/// How often routes and mirrors are checked in case a change was missed.
const RESYNC_INTERVAL: Duration = Duration::from_secs(30);
/// The pause before something is tried again.
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// The shortest pause between two computations.
const PAUSE_MIN: Duration = Duration::from_millis(20);
/// The pause is this many times as long as the computation, up to [`RETRY_PAUSE`].
const DUTY: u32 = 5;

/// What a node knows of the gateway of one of its backends.
#[derive(Debug, Default)]
pub struct GatewayState {
    /// Its last poll, and when that came.
    heard: Mutex<Option<(Arc<Poll>, Instant)>>,
    /// When it last had a link with each other gateway.
    linked_at: Mutex<BTreeMap<String, Instant>>,
    /// Tells that its announcement is new.
    pub(super) announced: Notify,
    /// Tells that its ports, links or probes are new, or the pods that it knows to be unready.
    has_ports: Notify,
    /// The version and the JSON of its routes.
    routes: watch::Sender<Option<(String, Bytes)>>,
    mirrors: watch::Sender<Mirrors>,
    /// Whether the backend has got any since the node started, and since when a removal waits for
    /// it.
    has_mirrored: AtomicBool,
    awaited_since: OnceLock<Instant>,
    pub(super) callees: Mutex<Callees>,
    /// Why the backend could not mirror a Service.
    problem: Mutex<Option<String>>,
}

impl GatewayState {
    /// Its last poll, if it is running.
    pub fn running(&self) -> Option<Arc<Poll>> {
        let heard = self.heard.lock().clone();
        heard
            .filter(|(_, at)| at.elapsed() < HEARD_TIME)
            .map(|(poll, _)| poll)
    }

    /// Its last poll. A gateway that restarts opens the same ports again.
    pub(super) fn last_poll(&self) -> Option<Arc<Poll>> {
        self.heard.lock().clone().map(|(poll, _)| poll)
    }

    /// The JSON of its routes.
    pub fn routes(&self) -> Option<Bytes> {
        self.routes.borrow().as_ref().map(|(_, json)| json.clone())
    }

    /// Why the backend could not mirror a Service.
    pub fn problem(&self) -> Option<String> {
        self.problem.lock().clone()
    }
}

/// Pauses after work that has begun then, so that it takes only a part of the time.
async fn pause_after(begun: Instant) {
    sleep((begun.elapsed() * DUTY).clamp(PAUSE_MIN, RETRY_PAUSE)).await;
}

part! {
    /// The gateways of this site. Each backend has the state of its own.
    pub struct Gateways {
        uses { context: Context, outbox: Outbox, holder: Holder }
    }
}

impl Gateways {
    /// Whether a copy has to stay for a moment, because the node has just started and the backend
    /// does not know yet which Services to leave behind.
    pub(super) fn awaits_mirrors(&self, backend: &SiteBackend) -> bool {
        let state = &backend.gateway;
        !state.has_mirrored.load(Ordering::Relaxed)
            && self.gateway_record(backend).1.is_some()
            && state.awaited_since.get_or_init(Instant::now).elapsed() < HEARD_TIME * 2
    }

    /// Whether an apply has to wait for a moment, because the node has just started and the backend
    /// does not know yet that older Services keep names of this application.
    pub(super) fn awaits_names(&self, backend: &SiteBackend, app: &AppKey) -> bool {
        let directory = || self.context.federation.traffic.directory();
        !backend.gateway.has_mirrored.load(Ordering::Relaxed)
            && directory().is_none_or(|directory| directory.has_second_service(app))
            && self.awaits_mirrors(backend)
    }

    fn gateway_record(&self, backend: &SiteBackend) -> (Key<GatewayRecord>, Option<GatewayRecord>) {
        let federation = &self.context.federation;
        let key = records::gateway_key(&federation.own, &backend.name);
        let record = federation.catalog.read(&key);
        (key, record.map(|(record, _)| record))
    }

    /// Takes the poll of a gateway, and waits a moment for routes that it does not have. The node
    /// vouches only for one that `is_local`, because the catalog can give anyone a token.
    ///
    /// # Errors
    /// Why the gateway is refused.
    pub async fn poll_gateway(
        &self,
        backend: &SiteBackend,
        mut poll: Poll,
        is_local: bool,
    ) -> Result<Option<Bytes>, String> {
        let (federation, own) = (&self.context.federation, &mut poll.announcement);
        own.signature = (is_local && !own.sealed.is_empty()).then(|| {
            let statement = own.statement(&gateway_name(&federation.site, &backend.name));
            (federation.seals.own.signer).sign(Purpose::Gateway, &statement)
        });
        for holding in (poll.intruded.iter()).filter_map(|one| federation.seals.get(one)) {
            holding.report("a call from a gateway that no holder has signed");
        }
        let (state, poll) = (&backend.gateway, Arc::new(poll));
        let before = state.running();
        if before
            .as_ref()
            .is_some_and(|other| other.announcement.key != poll.announcement.key)
        {
            return Err(format!(
                "backend `{}` has another gateway that is running: stop one of the two, or set `gateway.backend`",
                backend.name
            ));
        }
        *state.heard.lock() = Some((Arc::clone(&poll), Instant::now()));
        let linked = poll
            .linked
            .iter()
            .map(|name| (name.clone(), Instant::now()));
        state.linked_at.lock().extend(linked);
        (backend.driver).note_answers(poll.answered.clone().map(Arc::new));
        if before
            .as_ref()
            .is_none_or(|before| before.announcement != poll.announcement)
        {
            state.announced.notify_one();
        }
        if before.is_none_or(|before| {
            before.ports != poll.ports
                || before.unready != poll.unready
                || (&before.probed, &before.linked) != (&poll.probed, &poll.linked)
                || before.announcement.signature != poll.announcement.signature
        }) {
            state.has_ports.notify_one();
        }
        let mut routes = state.routes.subscribe();
        let new = routes.wait_for(|routes| {
            routes
                .as_ref()
                .is_some_and(|(version, _)| *version != poll.has)
        });
        let is_new = timeout(POLL_TIME, new).await.is_ok();
        Ok(state.routes().filter(|_| is_new))
    }

    /// Removes a backend's gateway from the federation.
    ///
    /// # Errors
    /// When the catalog cannot be written.
    pub async fn remove_gateway(&self, backend: &SiteBackend) -> anyhow::Result<()> {
        backend.gateway.heard.lock().take();
        let removal = self.gateway_record(backend).0.delete(Expect::Any);
        let catalog = &self.context.federation.catalog;
        catalog.propose(GroupId::META, vec![removal]).await?;
        Ok(())
    }

    /// Keeps the gateway's record in line with its polls.
    pub(super) async fn announce_gateway(self: Arc<Self>, backend: Arc<SiteBackend>) {
        let (state, begun) = (&backend.gateway, Instant::now());
        loop {
            let _ = timeout(HEARD_TIME, state.announced.notified()).await;
            let ((key, known), heard) = (self.gateway_record(&backend), state.heard.lock().clone());
            let quiet = heard.as_ref().map_or(begun, |(_, at)| *at).elapsed();
            let earlier = known.as_ref().filter(|_| heard.is_none());
            let silent = quiet > SILENT_AFTER || earlier.is_some_and(|known| known.silent);
            let stopped = quiet > HEARD_TIME * 2 || earlier.is_some_and(|known| known.stopped);
            // A gateway that is only silent releases no machine (I11).
            if heard.is_none() && known.is_none() {
                backend.driver.note_answers(None);
            }
            let announcement = heard
                .map(|(poll, _)| poll.announcement.clone())
                .or_else(|| Some(known.clone()?.announcement));
            let record = announcement.map(|announcement| GatewayRecord {
                announcement,
                silent,
                stopped,
                admitted: backend.driver.admitted(),
                transfers: (backend.transfers.ability.lock().clone())
                    .or_else(|| known.clone()?.transfers),
            });
            let Some(record) = record.filter(|record| Some(record) != known.as_ref()) else {
                continue;
            };
            let command = vec![key.put(&record, Expect::Any)];
            match self
                .context
                .federation
                .catalog
                .propose(GroupId::META, command)
                .await
            {
                Ok(_) => info!(
                    backend = backend.name,
                    silent, "the federation knows the state of the gateway"
                ),
                Err(error) => debug!(%error, "the federation does not know the gateway yet"),
            }
        }
    }

    /// The directory without what would lead the traffic of a sealed namespace astray: applications
    /// that claim the identity of its own, and an own gateway that is not the one of `poll`.
    fn screened(&self, mut directory: Directory, own: &str, poll: Option<&Poll>) -> Directory {
        if directory.sealed.is_empty() {
            return directory;
        }
        let impostors = directory
            .apps()
            .filter(|(key, app)| self.holder.is_impostor(key, app.uid));
        for key in Vec::from_iter(impostors.map(|(key, _)| key)) {
            directory.set(&key, None);
        }
        let recorded = directory.gateways.get(own).map(|one| &one.announcement);
        if let Some((poll, recorded)) = poll.map(|poll| &poll.announcement).zip(recorded)
            && (poll.signature.is_none() || poll.pods != recorded.pods)
        {
            for trusted in Arc::make_mut(&mut directory.sealed).values_mut() {
                trusted.remove(own);
            }
        }
        directory
    }

    /// Computes routes and mirrors whenever the directory or the backend changes.
    pub(super) async fn route_gateway(self: Arc<Self>, backend: Arc<SiteBackend>) {
        let (federation, state) = (&self.context.federation, &backend.gateway);
        // The gateway's last routes are better than those from a replica that is catching up.
        let groups = krake_node_catalog::catalog::Catalog::all_groups(federation.catalog.shards);
        while federation
            .catalog
            .catch_up_within(&groups, HEARD_TIME)
            .await
            .is_err()
            && self.gateway_record(&backend).1.is_none()
        {
            sleep(RETRY_PAUSE).await;
        }
        sleep(RETRY_PAUSE).await;
        let (own, mut directories) = (
            gateway_name(&federation.site, &backend.name),
            federation.traffic.directory.subscribe(),
        );
        let (mut arrivals, started) = (Arrivals::default(), Instant::now());
        loop {
            let pulse = state.pulse(started);
            let directory = directories.borrow_and_update().clone();
            let gateway = directory
                .as_ref()
                .and_then(|directory| directory.gateways.get(&own));
            let (poll, mut again) = (state.last_poll(), RESYNC_INTERVAL);
            if let (Some(directory), Some(gateway)) = (&directory, gateway) {
                let begun = Instant::now();
                let wiring = timeout(RETRY_PAUSE, backend.driver.wiring())
                    .await
                    .ok()
                    .and_then(Result::ok);
                let directory = self.screened(directory.clone(), &own, poll.as_deref());
                self.note_served(&backend, &directory, &pulse, wiring.as_ref());
                let mut routes = directory.routes(&own, wiring.as_ref());
                let local = routes.local.as_mut();
                let controllers = Vec::from_iter(gateway.announcement.ingress.values().copied());
                let now = clock::steady_now();
                if local.is_none_or(|local| arrivals.hold_back(local, &controllers, now)) {
                    again = RETRY_PAUSE;
                }
                routes.version = blake3::hash(&serde_json::to_vec(&routes).unwrap_or_default())
                    .to_hex()[..16]
                    .to_owned();
                let json = Bytes::from(serde_json::to_vec(&routes).unwrap_or_default());
                state.routes.send_replace(Some((routes.version, json)));
                // Until the gateway has named its ports, the mirrors stay as they are.
                if gateway.is_silent || poll.is_some() {
                    let poll = poll.filter(|_| !gateway.is_silent).unwrap_or_default();
                    let mirrors = directory.mirrors(&own, &poll, wiring.as_ref());
                    state.mirrors.send_replace(mirrors);
                }
                pause_after(begun).await;
            } else if let Some(directory) = &directory {
                let begun = Instant::now();
                state.routes.send_replace(None);
                state.mirrors.send_replace(Mirrors::new());
                self.note_served(&backend, directory, &Pulse::Stopped, None);
                pause_after(begun).await;
            }
            tokio::select! {
                _ = directories.changed() => {}
                () = backend.driver.wiring_changed(), if gateway.is_some() => {}
                () = state.has_ports.notified() => {}
                () = state.stopped(started), if !matches!(pulse, Pulse::Stopped) => {}
                () = sleep(again) => {}
            }
        }
    }

    /// Has the backend mirror Services. This may take long, and must not hold up the routes.
    pub(super) async fn mirror_services(self: Arc<Self>, backend: Arc<SiteBackend>) {
        let mut wishes = backend.gateway.mirrors.subscribe();
        let mut again = None;
        loop {
            tokio::select! {
                _ = wishes.changed() => {}
                Some(()) = futures::future::OptionFuture::from(again.map(sleep)) => {}
            }
            let mirrors = wishes.borrow_and_update().clone();
            let (is_needed, begun) = (!mirrors.is_empty(), Instant::now());
            let callees = Callees::among(&mirrors);
            let mirrored = backend.driver.mirror(mirrors).await;
            if !mirrored
                .as_ref()
                .is_err_and(|error| error.code.is_temporary())
            {
                backend.gateway.callees.lock().note(callees);
            }
            again = match &mirrored {
                Ok(waits) => waits.then_some(RETRY_PAUSE),
                Err(error) if error.code.is_temporary() && is_needed => Some(RETRY_PAUSE * 2),
                Err(_) => Some(HEARD_TIME),
            };
            let refusal = mirrored.err().filter(|error| !error.code.is_temporary());
            *backend.gateway.problem.lock() = refusal.map(|error| error.message);
            backend.gateway.has_mirrored.store(true, Ordering::Relaxed);
            pause_after(begun).await;
        }
    }
}

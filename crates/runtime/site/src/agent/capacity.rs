//! The capacity of the backends, and its reservations for owners.

mod apart;
mod devices;
mod exchange;
mod growth;
pub(super) mod probe;
mod queue;
mod shedding;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use krake_agent::machine::Machine;
use krake_agent::requests::{Request, Verdict};
use krake_agent::reservations::{Room, UNLIMITED};
use krake_driver::{BackendError, Code, Inventory, Workload};
use krake_model::application::Assignment;
use krake_model::jobs::{JobState, JobStatus};
use krake_model::{AppKey, AppUid, Resources, Viewed as _};
use krake_node_catalog::clock::now;
use krake_node_catalog::records::ReportedState;
use krake_node_federation::rpc::{Reply, Reserve};
use krake_placement::trade::Terms;
use krake_workload::jobs::JobKind;
use krake_workload::jobs::lingers;
use krake_workload::needs::needs_of;
use krake_workload::title;
use krake_workload::variant::without_ended;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::{SemaphorePermit, watch};
use tokio::time::{Instant, timeout};
use tracing::{debug, warn};

use self::exchange::Asking;
use self::probe::until_inventory_is_due;
pub(super) use self::queue::{Answer, BEYOND_QUOTA, QueueState};
use super::CopyKey;
use super::SiteBackend;
use super::assignments::Assignments;
use super::context::{Context, part, workload_of};
use super::holder::Holder;
use super::outbox::Outbox;
use super::power::Power;
use crate::proven::{has_run_with_its_rights, without_lacking};

/// How long after an apply its reservation lasts at most. By then its pods exist and count as used
/// capacity, even if they never become ready.
pub(super) const COUNTED_WITHIN_MS: i64 = 30_000;
/// How long before its first failure a backend may have fallen silent. An inventory that fails
/// after a longer time was held up in this node, for example by a pause of its machine.
const UNNOTICED_MAX: Duration = Duration::from_secs(12);
/// The least time between two calls that tidy a backend. Inventories may be read more often.
const TIDY_PAUSE: Duration = Duration::from_secs(4);
/// How long a ready copy keeps its reservation while the driver is not sure that it counts all
/// pods. An autoscaler may want fewer than the manifests describe.
const UNSURE_MAX: Duration = Duration::from_secs(4);

/// The requests that can wait and are checked at once. The driver checks more, so a failover does not
/// queue behind them.
pub(super) const CHECKS_AT_ONCE: usize = 12;
/// How long such a request waits for its turn. Released owners wait 3 s for the whole answer.
const TURN_TIME: Duration = Duration::from_millis(800);

part! {
    /// The capacity that this site offers and reserves.
    pub struct Capacity {
        uses { context: Context, outbox: Outbox, holder: Holder, assignments: Assignments, power: Power }
        settings {
            limit: Resources,
            reservation_ttl: Duration,
            /// How long others may overtake the head of a queue.
            reserve_after: Duration,
        }
        state {
            apart: Mutex<apart::Apart>,
            local_owner: queue::LocalOwner,
/// The Jobs of each copy that this process has seen.
turns: Mutex<BTreeMap<CopyKey, queue::Tied>>,
            shed: Mutex<shedding::Shed>,
            /// Counts changes of capacity, health or API kinds.
            changed: watch::Sender<u64>,
        }
    }
}

impl Capacity {
    /// Waits until every backend has answered or failed to. Returns after `patience` at the latest.
    pub async fn has_asked(&self, patience: Duration) {
        let mut changes = self.changes();
        let is_asked = |backend: &Arc<SiteBackend>| {
            let has_answered = backend.inventory.lock().is_ok();
            has_answered || backend.silent_since.lock().is_some()
        };
        let all = async {
            while !self.context.backends.iter().all(is_asked) && changes.changed().await.is_ok() {}
        };
        let _ = tokio::time::timeout(patience, all).await;
    }

    /// Notifies about changes of capacity, health or API kinds.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }

    /// The inventory of each backend that answers.
    pub fn served(&self) -> BTreeMap<String, Inventory> {
        let backends = self.context.backends.iter();
        backends
            .filter_map(|one| Some((one.name.clone(), one.inventory.lock().clone().ok()?)))
            .collect()
    }

    /// The capacity of a backend within the operator's limit: total, free without reservations, and
    /// reserved.
    pub fn offer(
        &self,
        backend: &SiteBackend,
    ) -> Result<(Resources, Resources, Resources), String> {
        let inventory = backend.inventory.lock().clone()?;
        let room = self.room(backend, inventory.free);
        let table = backend.reservations.lock();
        let (held, left) = (table.held(), table.left_of_limit(&room, &[]));
        Ok((
            minimum(&inventory.total, &room.limit),
            minimum(&room.free.saturating_sub(&held), &left),
            held,
        ))
    }

    pub(super) fn room(&self, backend: &SiteBackend, free: Resources) -> Room {
        Room {
            free,
            limit: self.limit,
            taken: backend.own.lock().clone(),
        }
    }

    /// What each of the federation's applications needs in a backend.
    fn own_shares(&self, backend: &str) -> BTreeMap<AppUid, Resources> {
        let assigned = self.context.ledger.at(backend);
        assigned
            .map(|assignment| (assignment.uid, self.share(&assignment)))
            .collect()
    }

    /// The manifests of an application without the Jobs that have ended here, or wait for their turn.
    pub(super) fn open_manifests(&self, assignment: &Assignment) -> Vec<Value> {
        let key = (assignment.uid, assignment.backend.clone());
        let ended = self.outbox.last(&key, |report| {
            let failed = report.unready.iter().filter_map(|one| one.digest.clone());
            BTreeSet::from_iter(failed.chain(report.completed.iter().cloned()))
        });
        let mut ended = ended.unwrap_or_default();
        for job in assignment.manifests.iter().filter(|one| lingers(one)) {
            ended.remove(&krake_workload::variant::source_digest(job));
        }
        let open = without_ended(&assignment.manifests, &ended);
        match self.turns.lock().get(&key) {
            Some(tied) => tied.turns.taking(assignment, open),
            None => open,
        }
    }

    /// The same without the Jobs of a ready copy, such as its hooks.
    pub(super) fn running_manifests(&self, assignment: &Assignment) -> Vec<Value> {
        let key = (assignment.uid, assignment.backend.clone());
        let has_ended = self.outbox.last(&key, |one| one.state) == Some(ReportedState::Ready);
        // A copy is ready while a Job waits or runs that may wait.
        let mut open = self.outbox.reported_jobs(&key);
        open.retain(|job| job.state != JobState::Ended);
        let (mut manifests, widths) = (self.open_manifests(assignment), self.widths(&key));
        manifests.retain(|manifest| {
            let is_open = |job: &JobStatus| manifest.view().name() == job.name;
            !has_ended
                || !JobKind::Job.is(manifest)
                || open.iter().any(is_open)
                || widths.contains_key(&title(manifest))
        });
        manifests
    }

    /// What an application needs, by its manifests and reports. Jobs that have ended need nothing.
    pub(super) fn share(&self, assignment: &Assignment) -> Resources {
        let key = (assignment.uid, assignment.backend.clone());
        let pods = self.outbox.last(&key, |one| {
            u64::from(one.wanted).saturating_sub(one.completed.len() as u64)
        });
        let needs = needs_of(&self.running_manifests(assignment));
        needs.map_or(Resources::ZERO, |needs| needs.with_pods(pods.unwrap_or(0)))
    }

    /// The part of an assignment that needs capacity.
    pub(super) fn open_workload(&self, assignment: &Assignment) -> Arc<Workload> {
        Arc::new(Workload {
            components: self.open_manifests(assignment),
            ..workload_of(assignment)
        })
    }

    /// The room that an application's own pods take now. They make way for a new version.
    fn room_of(&self, uid: AppUid, backend: &SiteBackend) -> Resources {
        let key = (uid, backend.name.clone());
        let is_ready = self.outbox.last(&key, |one| one.state) == Some(ReportedState::Ready);
        let assigned = self.context.ledger.get(&uid).filter(|_| is_ready);
        assigned.map_or(Resources::ZERO, |assigned| self.share(&assigned))
    }

    /// Answers an owner that asks for capacity on these terms.
    pub async fn bid(&self, request: Reserve, terms: Terms) -> Reply {
        let backend = self.context.backend(&request.backend);
        let _turn = match backend.filter(|backend| self.can_wait(backend, &request, terms)) {
            Some(backend) => match timeout(TURN_TIME, turn_at(backend)).await {
                Ok(turn) => turn,
                Err(_) => return Reply::Later,
            },
            None => None,
        };
        self.answer(request, terms, true).await
    }

    /// Whether a request is for the first site of an application, or for a better one.
    fn can_wait(&self, backend: &SiteBackend, request: &Reserve, terms: Terms) -> bool {
        let app = AppKey::new(&request.app.0, &request.app.1);
        let catalog = &self.context.federation.catalog;
        let is_first = || catalog.assignments(&app).is_ok_and(|all| all.is_empty());
        let is_known = terms.is_agreed || backend.reservations.lock().has(&request.uid);
        !is_known && (terms.is_voluntary || is_first())
    }

    /// Answers as [`Agent::bid`] does, and reserves nothing.
    pub async fn ask_room(&self, request: Reserve) -> Reply {
        self.answer(request, Terms::default(), false).await
    }

    async fn answer(&self, request: Reserve, terms: Terms, is_kept: bool) -> Reply {
        let (uid, backend) = (request.uid, self.context.backend(&request.backend));
        let reply = self.try_reserve(request, terms, is_kept).await;
        if let Some(backend) = backend.filter(|_| is_kept && reply.is_err()) {
            backend.with_queue(|queue, promises| queue.declined(&uid, promises));
        }
        match reply {
            Ok(reply) => reply,
            Err(error) => match error.code {
                Code::Forbidden | Code::Unsupported => Reply::Forbidden {
                    reason: error.message,
                },
                _ => Reply::Refused {
                    reason: error.message,
                },
            },
        }
    }

    /// Why this site takes no new copy of the application now.
    fn closed(&self, app: &AppKey, uid: AppUid) -> Option<&'static str> {
        let federation = &self.context.federation;
        let catalog = &federation.catalog;
        if federation.is_leaving() {
            Some("this site is leaving the federation")
        } else if federation.is_draining() {
            Some("this site is being drained")
        } else if self.context.is_suspended(&app.namespace) {
            Some("its namespace is suspended")
        } else if catalog.is_read_only() {
            Some("the disk of this site's node is full or does not answer")
        } else if catalog.has_failed(federation.catalog.group_of(app)) {
            Some("a replica failed at this site's node, so the node would not see the assignment")
        } else if self.assignments.has_leftover(app, uid) {
            Some("this site is still removing an earlier copy")
        } else {
            None
        }
    }

    /// Whether an application never runs at two sites, by its newest spec.
    fn is_exclusive(&self, app: &AppKey) -> bool {
        self.context.federation.application(app, |stored| {
            let object = stored.application().ok().flatten();
            object.is_some_and(|object| object.app_view().is_exclusive())
        })
    }

    /// The workload with which a backend tries out a new copy.
    fn candidate(
        &self,
        app: AppKey,
        uid: AppUid,
        manifests: Vec<Value>,
        needs: Resources,
    ) -> Result<Workload, BackendError> {
        let described = needs_of(&manifests).unwrap_or_default().resources;
        let manifests = super::secrets::for_trial(&self.context.federation, &app, manifests)?;
        Ok(Workload {
            at_once: Some(needs).filter(|needs| !described.fits(needs)),
            exclusive: self.is_exclusive(&app).then_some(0),
            earlier_uses: self.context.earlier_uses(&app, &manifests),
            ..Workload::new(uid, app.clone(), self.holder.for_trial(&app, manifests)?)
        })
    }

    /// Checks that a backend would take this generation of an application, if it had room.
    async fn admit(
        &self,
        backend: &SiteBackend,
        workload: &Workload,
        terms: Terms,
        generation: i64,
    ) -> Result<(), BackendError> {
        let driver = &backend.driver;
        if workload.exclusive.is_some() && !driver.capabilities().leases {
            return Err(driver.lacks("leases, which `failover.mode: exclusive` needs"));
        }
        let federation = &self.context.federation;
        if !terms.is_voluntary && has_run_with_its_rights(federation, workload, generation) {
            driver.admit_failover(workload).await
        } else {
            driver.admit(&without_lacking(federation, workload)).await
        }
    }

    async fn try_reserve(
        &self,
        request: Reserve,
        terms: Terms,
        is_kept: bool,
    ) -> Result<Reply, BackendError> {
        let refused = |reason: String| BackendError::new(Code::Busy, reason);
        let backend = self
            .context
            .backend(&request.backend)
            .ok_or_else(|| refused(format!("this site has no backend `{}`", request.backend)))?;
        let app = AppKey::new(request.app.0, request.app.1);
        if let Some(why) = self.closed(&app, request.uid) {
            return Err(refused(why.to_owned()));
        }
        let asked = || Request {
            terms,
            is_known: backend.reservations.lock().has(&request.uid),
        };
        // Thousands may wait for their turn, and the driver's checks are requests to the cluster.
        if asked().has_to_wait(&backend.market.lock(), now()) {
            return Ok(Reply::Later);
        }
        let components: Vec<Value> = serde_json::from_slice(&request.manifests)
            .map_err(|_| refused("the manifests cannot be read".to_owned()))?;
        let workload = Arc::new(self.candidate(app, request.uid, components, request.needs)?);

        self.admit(backend, &workload, terms, request.generation)
            .await?;
        let silent = |reason| refused(format!("its cluster does not answer: {reason}"));
        let inventory = backend.inventory.lock().clone().map_err(silent)?;
        let _promising = backend.promising.lock().await;
        self.keep_apart(&workload.app).map_err(refused)?;
        self.let_queue_go_first(backend, &workload, request.needs)
            .await?;
        backend.reservations.lock().expire(now());
        let promised = backend.reservations.lock().workloads_beside(request.uid);
        let asked = asked();
        let objection = || self.power_objection(&workload, request.needs)(&[]);
        let power = (
            (!asked.is_known).then(objection).flatten(),
            terms.is_for_demand && self.power.is_demand_met(),
        );
        let pods = inventory.total.pods.saturating_sub(inventory.free.pods);
        let verdict = asked.verdict(&mut backend.market.lock(), power, pods, now());
        match verdict {
            Verdict::Look => {}
            Verdict::Later => return Ok(Reply::Later),
            Verdict::Refuse(why) => return Err(refused(why)),
        }
        let asking = Asking {
            backend,
            workload: &workload,
            needs: request.needs,
            promised: &promised,
        };
        let leavers = self.find_room(asking, terms).await?;
        if !leavers.is_empty() {
            let until = self.wait_for(backend, &leavers, terms, now());
            let mut table = backend.reservations.lock();
            let waits = table.wait(
                workload,
                request.term,
                request.needs,
                leavers.clone(),
                until,
            );
            waits.map_err(|error| refused(error.to_string()))?;
            if terms.is_agreed && table.agree(&request.uid) {
                backend.market.lock().comes(now());
            }
            return Ok(Reply::IfTheseLeave(leavers));
        }
        let room = self.room_for(backend, &workload, request.needs);
        let deadline = now().plus_millis(self.reservation_ttl.as_millis() as i64);
        let reserved = backend.with_queue(|queue, table| {
            let mut trial = (!is_kept).then(|| table.clone());
            let table = trial.as_mut().unwrap_or(table);
            let reserved = table.reserve(workload, request.term, request.needs, &room, deadline);
            if is_kept && reserved.is_ok() {
                queue.served(&request.uid);
            }
            reserved
        });
        reserved.map_err(|error| refused(error.to_string()))?;
        if asked.is_new_move() {
            backend.market.lock().comes(now());
        }
        Ok(Reply::Reserved)
    }

    /// The sums against which a workload is reserved, after the driver has found room for it.
    fn room_for(&self, backend: &SiteBackend, workload: &Workload, needs: Resources) -> Room {
        // The driver has looked at the pods that the manifests describe. An autoscaler may have
        // made more of them.
        let described = needs_of(&workload.components).unwrap_or_default().resources;
        if needs.fits(&described) {
            return self.room(backend, UNLIMITED);
        }
        let free = backend.inventory.lock().as_ref().map(|it| it.free).ok();
        let own = self.room_of(workload.uid, backend);
        self.room(backend, free.unwrap_or_default().saturating_add(&own))
    }

    /// Whether an owner after the one of `term` has placed the application at other sites.
    pub(super) fn is_overtaken(&self, workload: &Workload, term: u64) -> bool {
        let federation = &self.context.federation;
        let group = federation.catalog.group_of(&workload.app);
        let status = federation.catalog.status();
        let newest = status.borrow().get(&group).map_or(0, |group| group.term);
        if newest <= term {
            return false;
        }
        let assigned = federation
            .catalog
            .assignments(&workload.app)
            .unwrap_or_default();
        let mut targets = assigned.iter().flat_map(|(_, assign, _)| assign.targets());
        assigned.iter().any(|(.., entry)| entry.epoch().term > term)
            && targets.all(|target| target.node != federation.own)
    }

    /// The copies that need no reservation any more, because their pods count as used capacity.
    pub(super) async fn counted(&self, backend: &SiteBackend) -> BTreeSet<AppUid> {
        let settled = backend.settled.lock().clone();
        let mut candidates = BTreeSet::from_iter(backend.reservations.lock().starting());
        candidates.extend(settled.keys());
        let mut counted = BTreeSet::new();
        for uid in candidates {
            let workload = backend.reservations.lock().workload(&uid);
            let is_unsure = settled
                .get(&uid)
                .is_none_or(|since| since.elapsed() < UNSURE_MAX);
            let is_counted = match workload.filter(|_| is_unsure) {
                Some(workload) => backend.driver.is_accounted(&workload).await,
                None => true,
            };
            if is_counted {
                counted.insert(uid);
            }
        }
        counted
    }

    pub(super) async fn follow_inventory(self: Arc<Self>, backend: Arc<SiteBackend>) {
        let mut begun = None;
        let mut last = None;
        let mut tidied: Option<Instant> = None;
        loop {
            let asked = match last {
                Some(last) => until_inventory_is_due(&backend, last).await,
                None => Instant::now(),
            };
            last = Some(Instant::now());
            let read = backend.driver.inventory().await;
            // Asked after the inventory, so that no pod counts twice. A report with too little capacity
            // sends applications to worse sites, while one with too much only causes a refusal.
            let counted = match read {
                Ok(_) => self.counted(&backend).await,
                Err(_) => BTreeSet::new(),
            };
            // Likewise, no pod may be missing when its reservation ends.
            if read.is_ok() {
                self.power.measure(&backend).await;
            }
            if self.limit != UNLIMITED {
                *backend.own.lock() = self.own_shares(&backend.name);
            }
            let healthy = read.is_ok();
            {
                let mut since = backend.silent_since.lock();
                let asked = asked + asked.elapsed().saturating_sub(UNNOTICED_MAX);
                *since = (!healthy).then(|| since.unwrap_or(asked));
            }
            if healthy {
                let mut table = backend.reservations.lock();
                table.expire(now());
                for uid in &counted {
                    table.release(uid);
                }
                table.drop_overtaken(|workload, term| self.is_overtaken(workload, term));
                drop(table);
                let settled = &mut backend.settled.lock();
                settled.retain(|key, _| !counted.contains(key));
            }
            let now_begun = read.as_ref().ok().map(|inventory| inventory.begun);
            let news = {
                let mut known = backend.inventory.lock();
                let read = read.map_err(|error| error.message);
                let news = *known != read;
                if let (true, Err(error)) = (news, &read) {
                    warn!(backend = backend.name, %error, "the site's backend does not answer; nothing new is run there until it does");
                }
                *known = read;
                news
            };
            if !counted.is_empty() {
                // This inventory may lack some of their pods.
                backend.has_settled.notify_one();
            }
            if news || !counted.is_empty() {
                self.changed.send_modify(|number| *number += 1);
                backend.queue.wake.notify_one();
            }
            if healthy && begun != now_begun {
                let is_renewed = begun.is_some();
                begun = now_begun;
                if is_renewed {
                    backend
                        .machines
                        .lock()
                        .values_mut()
                        .for_each(Machine::restart);
                }
                self.assignments.find_orphans(&backend).await;
                if is_renewed {
                    self.context.queue.extend(self.assignments.all_apps());
                }
            }
            if healthy && tidied.is_none_or(|at| at.elapsed() >= TIDY_PAUSE) {
                tidied = last;
                if let Err(error) = backend.driver.collect_garbage().await {
                    debug!(backend = backend.name, %error, "not tidied");
                }
            }
        }
    }
}

/// Waits until a backend can check one more application.
async fn turn_at(backend: &SiteBackend) -> Option<SemaphorePermit<'_>> {
    let turn = backend.checking.acquire().await.ok();
    while backend.reservations.lock().has_backlog() {
        tokio::time::sleep(TURN_TIME / 16).await;
    }
    turn
}

fn minimum(a: &Resources, b: &Resources) -> Resources {
    Resources {
        cpu_millis: a.cpu_millis.min(b.cpu_millis),
        memory_bytes: a.memory_bytes.min(b.memory_bytes),
        pods: a.pods.min(b.pods),
    }
}

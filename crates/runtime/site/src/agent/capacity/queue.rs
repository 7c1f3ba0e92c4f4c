//! The queue of a backend: takes tickets, and runs the rounds of [`krake_agent::queue`].

mod calls;
mod residents;
mod tied;

use std::sync::Arc;
use std::time::Duration;

use krake_agent::queue::{Fit, Queue, Step, Usage, Waiter, amounts_of};
use krake_agent::reservations::{ReservationError, Reservations};
use krake_driver::{BackendError, Code, Workload};
use krake_model::Resources;
use krake_node_catalog::clock::now;
use krake_placement::queue::{CALL_MS, Prospect, Standing, Ticket};
use krake_placement::trade::Terms;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tracing::debug;

pub(super) use self::calls::LocalOwner;
use self::residents::Residents;
pub(super) use self::tied::Tied;
pub(crate) use self::tied::{Answer, BEYOND_QUOTA};
use super::Capacity;
use super::exchange::Asking;
use crate::agent::SiteBackend;

/// The longest time between two rounds.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a round is this many times as long as it took, so that a long queue leaves time
/// for other requests.
const REST: u32 = 3;
/// The longest such pause.
const REST_MAX: Duration = Duration::from_secs(1);
/// The new tickets that are checked at once, apart from those of lost services.
const CHECKS_AT_ONCE: usize = 4;
/// How long a new ticket waits for its check.
const TURN_TIME: Duration = Duration::from_secs(2);

/// The queue of a backend, with what its tasks need.
pub(crate) struct QueueState {
    tickets: Mutex<Queue>,
    residents: Mutex<Residents>,
    /// The end of the pause after the last round.
    rests_until: Mutex<Instant>,
    checking: Semaphore,
    /// Asks for a round.
    pub(crate) wake: Notify,
    /// Tells that owners have to be called.
    has_news: Notify,
}

impl Default for QueueState {
    fn default() -> Self {
        Self {
            tickets: Mutex::default(),
            residents: Mutex::default(),
            rests_until: Mutex::new(Instant::now()),
            checking: Semaphore::new(CHECKS_AT_ONCE),
            wake: Notify::new(),
            has_news: Notify::new(),
        }
    }
}

impl SiteBackend {
    /// Whether any work waits for capacity here.
    pub(crate) fn has_queue(&self) -> bool {
        self.queue.tickets.lock().is_backed_up()
    }

    /// Uses the queue and the promises. They are always locked in this order.
    pub(super) fn with_queue<T>(
        &self,
        using: impl FnOnce(&mut Queue, &mut Reservations) -> T,
    ) -> T {
        let mut tickets = self.queue.tickets.lock();
        using(&mut tickets, &mut self.reservations.lock())
    }
}

impl Capacity {
    /// Answers an owner that leaves or renews a ticket. `manifests` are JSON.
    pub async fn take_ticket(&self, ticket: Ticket, manifests: Option<Vec<u8>>) -> Standing {
        let Some(backend) = self.context.backend(&ticket.backend) else {
            return Standing::Refused;
        };
        let standing = backend.queue.tickets.lock().renew(&ticket, now());
        let is_urgent = ticket.may_reserve;
        let (Standing::Unknown, Some(manifests)) = (&standing, manifests) else {
            if is_urgent {
                backend.queue.wake.notify_one();
            }
            return standing;
        };
        let _turn = match ticket.rank.is_lost {
            true => None,
            false => match timeout(TURN_TIME, backend.queue.checking.acquire()).await {
                Ok(turn) => turn.ok(),
                Err(_) => return Standing::Busy,
            },
        };
        let app = ticket.app.clone();
        let added = self.add_ticket(backend, ticket, &manifests).await;
        added.unwrap_or_else(|error| {
            debug!(%app, %error, "no ticket");
            match error.code {
                Code::Forbidden | Code::Unsupported => Standing::Forbidden(error.message),
                Code::Unreachable => Standing::Busy,
                _ => Standing::Refused,
            }
        })
    }

    async fn add_ticket(
        &self,
        backend: &SiteBackend,
        ticket: Ticket,
        manifests: &[u8],
    ) -> Result<Standing, BackendError> {
        self.check_open(backend, &ticket)?;
        let components = serde_json::from_slice(manifests)
            .map_err(|_| BackendError::new(Code::Invalid, "the manifests cannot be read"))?;
        let workload =
            Arc::new(self.candidate(ticket.app.clone(), ticket.uid, components, ticket.needs)?);
        self.enqueue(backend, Waiter { ticket, workload }).await
    }

    async fn enqueue(
        &self,
        backend: &SiteBackend,
        waiter: Waiter,
    ) -> Result<Standing, BackendError> {
        let known = backend.queue.tickets.lock().prospect_of(&waiter);
        let prospect = match known {
            Some(prospect) => prospect,
            None => {
                let usage = self.usage(backend)?;
                self.weigh(backend, &waiter, &usage).await?.0
            }
        };
        // The backend has a part of an application already.
        if prospect != Prospect::Never && waiter.workload.part_of.is_none() {
            let Waiter { ticket, workload } = &waiter;
            self.admit(backend, workload, Terms::default(), ticket.generation)
                .await?;
            self.fits_now(backend, &waiter).await?;
        }
        let standing =
            backend.with_queue(|queue, promises| queue.add(waiter, prospect, promises, now()));
        backend.queue.wake.notify_one();
        Ok(standing)
    }

    /// Checks that only capacity could keep a ticket from this site.
    fn check_open(&self, backend: &SiteBackend, ticket: &Ticket) -> Result<(), BackendError> {
        let is_here = self.context.ledger.runs(&ticket.uid, &backend.name);
        let closed = self.closed(&ticket.app, ticket.uid);
        match closed.or(is_here.then_some("it is assigned to this site")) {
            Some(why) => Err(why.to_owned()),
            None => self.keep_apart(&ticket.app),
        }
        .map_err(|why| BackendError::new(Code::Invalid, why))
    }

    /// Whether the machines have room for a ticket beside all promises.
    async fn fits_now(&self, backend: &SiteBackend, waiter: &Waiter) -> Result<bool, BackendError> {
        let Waiter { ticket, workload } = waiter;
        let promised = backend.reservations.lock().workloads_beside(ticket.uid);
        let asking = Asking {
            backend,
            workload,
            needs: ticket.needs,
            promised: &promised,
        };
        match self.find_room(asking, Terms::default()).await {
            Ok(leavers) => Ok(leavers.is_empty()),
            Err(error) if error.code == Code::NoCapacity => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Reserves capacity for a ticket if it fits.
    async fn try_ticket(&self, backend: &SiteBackend, waiter: Waiter) -> Result<Fit, BackendError> {
        if waiter.workload.part_of.is_none() {
            self.check_open(backend, &waiter.ticket)?;
        }
        let least = self.power.least_of(&waiter.workload, waiter.ticket.needs);
        let objection = self.power_objection(&waiter.workload, least)(&[]);
        if objection.is_some() || !self.fits_now(backend, &waiter).await? {
            return Ok(Fit::Full);
        }
        let Waiter { ticket, workload } = waiter;
        let needs = ticket.needs;
        let room = self.room_for(backend, &workload, needs);
        let deadline = now().plus_millis(CALL_MS);
        let mut promises = backend.reservations.lock();
        match promises.reserve(workload, ticket.term, needs, &room, deadline) {
            Ok(()) => Ok(Fit::Reserved),
            Err(ReservationError::Stale { .. }) => Ok(Fit::Refused),
            Err(_) => Ok(Fit::Full),
        }
    }

    /// Gives free capacity to the tickets. The caller holds [`SiteBackend::promising`].
    async fn run_round(&self, backend: &SiteBackend) -> Result<(), BackendError> {
        let usage = self.usage(backend)?;
        let mut round = backend
            .with_queue(|queue, promises| queue.begin(usage, self.reserve_after, promises, now()));
        while let Some(step) =
            backend.with_queue(|queue, promises| queue.next(&mut round, promises))
        {
            match step {
                Step::Try(waiter) => {
                    let uid = waiter.ticket.uid;
                    let fit = match self.try_ticket(backend, waiter).await {
                        Err(error) if error.code == Code::Unreachable => return Err(error),
                        fit => fit.unwrap_or(Fit::Refused),
                    };
                    backend.with_queue(|queue, promises| {
                        queue.tried(&mut round, &uid, fit, promises, now())
                    });
                    if fit == Fit::Reserved {
                        backend.queue.has_news.notify_one();
                    }
                }
                Step::Weigh(waiter) => {
                    let weighed = match self.weigh(backend, &waiter, round.usage()).await {
                        Err(error) if error.code == Code::Unreachable => return Err(error),
                        weighed => weighed.unwrap_or((Prospect::Blocked, Vec::new())),
                    };
                    backend.with_queue(|queue, promises| {
                        queue.weighed(&waiter.ticket.uid, weighed, promises, now())
                    });
                }
            }
        }
        Ok(())
    }

    /// Runs a round, unless the queue is empty, or rests and has no new capacity. The caller holds
    /// [`SiteBackend::promising`].
    async fn serve_queue(&self, backend: &SiteBackend) {
        let (state, begun) = (&backend.queue, Instant::now());
        if state.tickets.lock().is_empty() {
            return;
        }
        let has_gained = |usage: Usage| state.tickets.lock().has_gained(&usage.free);
        let rests = begun < *state.rests_until.lock();
        if rests && !self.usage(backend).is_ok_and(has_gained) {
            return;
        }
        if let Err(error) = self.run_round(backend).await {
            debug!(backend = backend.name, %error, "the queue waits");
        }
        state.has_news.notify_one();
        *state.rests_until.lock() = Instant::now() + (begun.elapsed() * REST).min(REST_MAX);
    }

    /// Serves the queue before a request, and checks that the request takes no capacity that the
    /// queue keeps. The caller holds [`SiteBackend::promising`].
    pub(super) async fn let_queue_go_first(
        &self,
        backend: &SiteBackend,
        workload: &Workload,
        needs: Resources,
    ) -> Result<(), BackendError> {
        let uid = workload.uid;
        let is_known = || {
            backend.reservations.lock().has(&uid) || self.context.ledger.runs(&uid, &backend.name)
        };
        if !is_known() {
            self.serve_queue(backend).await;
        }
        let (holder, is_preempting) =
            backend.with_queue(|queue, _| (queue.reserved_for(), queue.is_preempting(&uid)));
        if is_preempting {
            let why = "the Jobs that it preempts have not ended yet";
            return Err(BackendError::new(Code::NoCapacity, why));
        }
        // The holder may lack only watts.
        let is_exempt = || self.power.limit().is_some() && !self.is_new_work(workload);
        if holder.is_none_or(|holder| holder == uid) || is_known() || is_exempt() {
            return Ok(());
        }
        let amounts = amounts_of(&needs, &workload.components);
        let free = self.usage(backend)?.free;
        let why = "it keeps freed capacity for an application that has waited in its queue";
        let may_overtake = backend.queue.tickets.lock().may_overtake(&amounts, &free);
        may_overtake
            .then_some(())
            .ok_or_else(|| BackendError::new(Code::NoCapacity, why))
    }

    /// Runs a round as soon as capacity may have been freed.
    pub(crate) async fn follow_queue(self: Arc<Self>, backend: Arc<SiteBackend>) {
        let state = &backend.queue;
        loop {
            tokio::select! {
                () = backend.driver.usage_changed() => backend.has_settled.notify_one(),
                () = state.wake.notified() => {}
                () = sleep(ROUND_INTERVAL) => {}
            }
            if state.tickets.lock().is_empty() {
                state.residents.lock().forget_unused();
                continue;
            }
            backend.with_queue(|queue, promises| queue.expire(promises, now()));
            let rests_until = *state.rests_until.lock();
            sleep_until(rests_until).await;
            let _promising = backend.promising.lock().await;
            self.serve_queue(&backend).await;
        }
    }
}

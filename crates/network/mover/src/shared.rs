//! What the threads of a mover share: its order and its status.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use krake_model::transfer::{Alarm, Problem, Progress};
use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::Role;
use crate::control::{Captures, Order, Status, Task};
use crate::crashes::Crashes;
use crate::link::{Link, Meter, Sockets};

/// How often an idle mover checks its connections.
pub(crate) const TICK: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(crate) struct State {
    pub order: Option<Order>,
    /// Grows with each new task, which interrupts passes and waits.
    pub epoch: u64,
    pub is_stopped: bool,
    /// The last `Final` or `Promote` that was done, unless the volumes were written since.
    pub done: Option<Task>,
    /// Whether `Precopy` or `Refresh` is done.
    pub is_ready: bool,
    pub progress: Progress,
    pub captures: BTreeMap<String, Captures>,
    /// The volumes with files and without records, to which `Order::captured_at` applies.
    pub bare: BTreeSet<String>,
    pub problem: Option<Problem>,
    /// Why the last capture failed.
    pub missed: Option<Problem>,
    /// Set while volumes look emptied.
    pub alarm: Option<Alarm>,
    /// The volumes whose files the running application has replaced completely.
    pub rewritten: BTreeSet<String>,
    /// Whether a new order calls for a capture before its time.
    pub is_due: bool,
    /// When a sidecar stopped answering, if it still does not.
    pub sidecar_lost: Option<Instant>,
    /// What is known of crashes that the driver may not have seen yet.
    pub crashes: Crashes,
    /// A link that the worker has yet to take.
    pub offered: Option<Link>,
    accepted: Option<Arc<Sockets>>,
    /// The links to the receiver and to the followers.
    dialed: Vec<Arc<Sockets>>,
}

impl State {
    pub fn task(&self) -> Task {
        self.order.as_ref().map_or(Task::Wait, |order| order.task)
    }

    pub fn captures(&self) -> BTreeMap<String, Captures> {
        let known = self.order.as_ref().and_then(|order| order.captured_at);
        let mut all = self.captures.clone();
        for (_, one) in all.iter_mut().filter(|(name, _)| self.bare.contains(*name)) {
            one.committed = one.committed.max(known);
        }
        all
    }

    /// Records a problem. A permanent one also ends the connection, and that must not hide it.
    pub fn fail(&mut self, problem: Problem) {
        self.is_ready = false;
        self.problem
            .take_if(|old| problem.is_permanent || !old.is_permanent);
        self.problem.get_or_insert(problem);
    }

    pub fn reconnected(&mut self) {
        self.problem.take_if(|problem| !problem.is_permanent);
    }

    fn close_accepted(&mut self) {
        self.offered = None;
        if let Some(sockets) = self.accepted.take() {
            sockets.close();
        }
    }

    fn close_all(&mut self) {
        self.close_accepted();
        self.dialed.drain(..).for_each(|sockets| sockets.close());
    }
}

pub(crate) struct Shared {
    role: Role,
    state: Mutex<State>,
    changed: Condvar,
    pub meter: Arc<Meter>,
}

impl Shared {
    pub fn new(role: Role) -> Self {
        Self {
            role,
            state: Mutex::default(),
            changed: Condvar::new(),
            meter: Arc::default(),
        }
    }

    pub fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    pub fn order(&self) -> Option<Order> {
        self.lock().order.clone()
    }

    /// Waits for the first order, and returns the present one with its epoch. `None`: stop.
    pub fn next(&self) -> Option<(Order, u64)> {
        let mut state = self.lock();
        self.changed.wait_while(&mut state, |state| {
            state.order.is_none() && !state.is_stopped
        });
        (!state.is_stopped).then_some((state.order.clone()?, state.epoch))
    }

    /// Waits at most `time` for a state, and returns whether it has come.
    pub fn wait(&self, time: Duration, is_there: impl Fn(&State) -> bool) -> bool {
        let mut state = self.lock();
        self.changed.wait_while_for(
            &mut state,
            |state| !is_there(state) && !state.is_stopped,
            time,
        );
        is_there(&state)
    }

    fn accepts_links(&self, order: &Order) -> bool {
        match self.role {
            Role::Send => order.is_for_follower(),
            Role::Receive => !matches!(order.task, Task::Promote(_)),
        }
    }

    /// Hands a link to the worker. It replaces the previous one, which may be dead.
    pub fn offer(&self, link: Link, secret: &[u8; 32]) {
        let mut state = self.lock();
        let fits = |order: &Order| order.secret == *secret && self.accepts_links(order);
        if !state.is_stopped && state.order.as_ref().is_some_and(fits) {
            state.close_accepted();
            state.accepted = Some(link.sockets());
            state.offered = Some(link);
            self.changed.notify_all();
        }
    }

    /// Waits for a link from another mover, or for a new task.
    pub fn accept(&self, epoch: u64) -> Option<Link> {
        self.wait(TICK, |state| {
            state.offered.is_some() || state.epoch != epoch
        });
        self.lock().offered.take()
    }

    /// Has a link closed when the order for which it was dialed no longer holds.
    pub fn watch(&self, link: &Link, order: &Order) {
        let mut state = self.lock();
        state.dialed.retain(|sockets| !sockets.is_closed());
        state.dialed.push(link.sockets());
        if state.is_stopped
            || !state
                .order
                .as_ref()
                .is_some_and(|now| has_same_peer(order, now))
        {
            link.sockets().close();
        }
    }

    pub fn stop(&self) {
        let mut state = self.lock();
        state.is_stopped = true;
        state.epoch += 1;
        state.close_all();
        self.changed.notify_all();
    }

    pub fn follow(&self, mut order: Order) -> Status {
        if order.is_held() {
            order.task = Task::Refresh;
        }
        self.meter
            .limit
            .store(order.bytes_per_second.unwrap_or(0), Relaxed);
        let mut state = self.lock();
        state.crashes.note_order(Instant::now());
        if let Some(old) = state.order.replace(order.clone()) {
            if !has_same_peer(&old, &order) {
                state.close_all();
            }
            let is_accepted =
                |order: &Order| order.alarm.as_ref().is_some_and(|one| one.is_accepted);
            let last_start = |order: &Order| order.starts.as_ref()?.last().copied();
            state.is_due |= is_accepted(&order) && !is_accepted(&old)
                || last_start(&order) > last_start(&old) && state.missed.is_none()
                || old.is_held() && !order.is_held()
                || order.refresh != old.refresh;
            state.missed.take_if(|_| order.refresh != old.refresh);
            // The snapshot that was only judged has to be captured now.
            state.is_ready &= !old.is_held() || order.is_held();
            if old.secret != order.secret {
                state.done.take_if(|task| matches!(task, Task::Final(_)));
            }
            if old.task != order.task || old.receiver != order.receiver {
                state.epoch += 1;
                state.is_ready &= self.role == Role::Receive;
            }
            if old.task != order.task && matches!(order.task, Task::Promote(_)) {
                (state.problem, state.done) = (None, None);
            }
        }
        if !self.accepts_links(&order) {
            state.close_accepted();
        }
        self.changed.notify_all();
        let problem = state.problem.clone();
        let (is_done, problem) = match order.task {
            Task::Wait => (true, problem),
            Task::Refresh | Task::Precopy => {
                let missed = order.refresh.and_then(|_| state.missed.clone());
                let problem = problem.or(missed);
                let is_stuck = problem.as_ref().is_some_and(|one| one.is_permanent);
                (state.is_ready && !is_stuck, problem)
            }
            task if state.done == Some(task) => (true, None),
            _ => (false, problem),
        };
        if self.role == Role::Send {
            state.progress.sent_bytes = self.meter.bytes.load(Relaxed);
        }
        Status {
            is_done,
            progress: state.progress,
            captures: state.captures(),
            problem,
            alarm: state.alarm.clone(),
            guards: true,
            snapshot: order.snapshot,
        }
    }
}

/// Whether links outlast this change. A node that restarts may not know the address for a moment.
fn has_same_peer(old: &Order, new: &Order) -> bool {
    old.secret == new.secret
        && old.refresh.is_some() == new.refresh.is_some()
        && old
            .receiver
            .zip(new.receiver)
            .is_none_or(|(old, new)| old == new)
}

//! Decides which steps the senders take, and when.
//!
//! The volumes of a standby must show one instant, so its first sender leads the others in every
//! task. In a plain move, each sender leads only itself.

use std::collections::BTreeSet;
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant, UNIX_EPOCH};

use anyhow::{Result, bail, ensure};
use krake_model::Timestamp;
use krake_model::transfer::{Problem, Refresh};

use crate::control::{Order, Task};
use crate::crashes;
use crate::link::{Link, Purpose};
use crate::pause::{self, Missed, Pause};
use crate::problem::{self, Judged};
use crate::sender::{Outcome, Sender, Step};
use crate::shared::{Shared, TICK};

/// The wait after a lost connection. It may be downtime.
const RETRY_TIME: Duration = Duration::from_millis(250);
/// The shortest wait after a problem that only a person can solve.
const STUCK_TIME: Duration = Duration::from_secs(5);
/// The longest one, after an attempt that took long.
const MAX_STUCK_TIME: Duration = Duration::from_secs(300);
/// The shortest rest between passes once the precopy is done.
const REST: Duration = Duration::from_secs(2);
/// The same for a standby, whose journal grows with each pass.
const STANDBY_REST: Duration = Duration::from_secs(10);
/// The most passes before a pause. They go on while each takes half as long as the one before.
const MAX_LIVE_PASSES: u32 = 5;
/// How long a pod may still write after its sidecar has ended: twice the default grace period.
const ENDING_TIME: Duration = Duration::from_secs(60);
/// The time between captures meanwhile.
const ENDING_INTERVAL: Duration = Duration::from_secs(3);
/// How often rewritten volumes are checked for data. A container takes longer to restart.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);

/// The work of a sending mover, until it stops.
pub(crate) fn run(sender: Sender) {
    let shared = Arc::clone(&sender.shared);
    let own = Arc::clone(&shared);
    thread::spawn(move || watch_sidecars(&own));
    let (own, volumes) = (Arc::clone(&shared), sender.tree.path.clone());
    thread::spawn(move || {
        while own.next().is_some() {
            crate::emptied::sample_rewritten(&own, &volumes);
            own.wait(SAMPLE_INTERVAL, |_| false);
        }
    });
    let mut leader = Leader {
        shared: Arc::clone(&shared),
        sender,
        followers: Vec::new(),
        next_pass: Instant::now(),
        last_capture: None,
        misses: 0,
        has_judged: false,
    };
    while let Some((order, epoch)) = shared.next() {
        if order.is_for_follower() {
            if let Some(mut link) = shared.accept(epoch) {
                let _ = follow(&mut leader.sender, &mut link);
                shared.lock().is_ready = false;
            }
            continue;
        }
        let began = Instant::now();
        let rest = leader.round(&order).unwrap_or_else(|error| {
            let problem = problem::of(&error);
            let rest = if problem.is_permanent {
                (4 * began.elapsed()).clamp(STUCK_TIME, MAX_STUCK_TIME)
            } else {
                RETRY_TIME
            };
            shared.lock().fail(problem);
            rest
        });
        shared.wait(rest, |state| state.epoch != epoch);
    }
}

fn follow(sender: &mut Sender, leader: &mut Link) -> Result<()> {
    loop {
        let step = leader.receive()?;
        let outcome = sender.take(step).map_err(|error| problem::of(&error));
        match &outcome {
            Ok(outcome) => note_success(&sender.shared, step, outcome.is_cut),
            Err(problem) => sender.shared.lock().fail(problem.clone()),
        }
        leader.send(&outcome)?;
    }
}

/// Withdraws the problem that a step has disproved.
fn note_success(shared: &Shared, step: Step, is_cut: bool) {
    match step {
        Step::Open => shared.lock().reconnected(),
        Step::Pass(_) if !is_cut => shared.lock().problem = None,
        _ => {}
    }
}

/// Notices pods that end while the node is down. Their last writes should reach the standby.
fn watch_sidecars(shared: &Shared) {
    let mut silent = BTreeSet::new();
    while let Some((order, _)) = shared.next() {
        crashes::look(shared, &order);
        let is_silent = |at: &SocketAddr| TcpStream::connect_timeout(at, TICK).is_err();
        let now: BTreeSet<_> = order.sidecars.into_iter().filter(is_silent).collect();
        if now.is_empty() {
            shared.lock().sidecar_lost = None;
        } else if !now.is_subset(&silent) {
            shared.lock().sidecar_lost = Some(Instant::now());
        }
        silent = now;
        shared.wait(TICK, |_| false);
    }
}

fn now() -> Timestamp {
    Timestamp::from_millis(UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as i64)
}

fn is_cut(outcomes: &[Outcome]) -> bool {
    outcomes.iter().any(|one| one.is_cut)
}

struct Leader {
    shared: Arc<Shared>,
    sender: Sender,
    followers: Vec<(SocketAddr, Link)>,
    next_pass: Instant,
    /// When the last attempt began and ended, and whether it has failed for want of a longer pause.
    last_capture: Option<(Instant, Instant, bool)>,
    /// The attempts that have failed in a row.
    misses: u32,
    /// Whether it has looked for emptied volumes in place of a capture.
    has_judged: bool,
}

impl Leader {
    /// Has all senders take a step at the same time.
    fn all(&mut self, step: Step) -> Result<Vec<Outcome>> {
        for (_, link) in &mut self.followers {
            // A link that cannot send cannot receive either.
            let _ = link.send(&step);
        }
        let mut outcomes = vec![self.sender.take(step)];
        for (_, link) in &mut self.followers {
            let answer = link.receive::<Result<Outcome, Problem>>();
            outcomes.push(answer.and_then(|answer| Ok(answer.map_err(Judged)?)));
        }
        let outcomes = outcomes.into_iter().collect::<Result<Vec<_>>>()?;
        note_success(&self.shared, step, is_cut(&outcomes));
        Ok(outcomes)
    }

    fn call_followers(&mut self, order: &Order) -> Result<()> {
        let wanted = order
            .refresh
            .and(order.followers.as_deref())
            .unwrap_or_default();
        self.followers
            .retain(|(at, link)| wanted.contains(at) && !link.sockets().is_closed());
        for at in wanted {
            if !self.followers.iter().any(|(known, _)| known == at) {
                let link = Link::dial(*at, &order.secret, Purpose::Lead, &Arc::default())?;
                self.shared.watch(&link, order);
                self.followers.push((*at, link));
            }
        }
        Ok(())
    }

    /// Does what is due, and returns how long to rest.
    fn round(&mut self, order: &Order) -> Result<Duration> {
        self.call_followers(order)?;
        let parts = self.all(Step::Open)?;
        let committed = parts
            .iter()
            .filter_map(|part| part.holdings.committed)
            .max();
        let mut rest = TICK;
        if let Task::Final(stop) = order.task {
            let finished = parts
                .iter()
                .filter(|part| part.holdings.finished == Some(stop))
                .count();
            if finished < parts.len() {
                self.finish(order, stop, committed, finished > 0)?;
                rest = Duration::ZERO;
            }
        }
        let is_judged = order.is_held() && self.has_judged;
        if order.snapshot.is_some() && (order.snapshot == committed || is_judged) {
            let mut state = self.shared.lock();
            (state.is_ready, state.problem, state.missed) = (true, None, None);
        } else if let (Task::Refresh | Task::Precopy, Some(refresh)) = (order.task, order.refresh)
            && !order.skips_captures
            && (committed.is_none() || order.is_held() || crashes::is_judged(&self.shared, order))
        {
            let lacks_capture = parts.iter().any(|part| part.holdings.committed.is_none());
            rest = rest.min(self.time_to_capture(refresh, lacks_capture));
            if rest.is_zero() {
                self.refresh(order, refresh, committed)?;
            }
        }
        let is_ready = parts.iter().all(|part| part.is_ready);
        if order.task == Task::Precopy
            && !rest.is_zero()
            && (!is_ready || self.next_pass <= Instant::now())
        {
            self.all(Step::Begin(committed))?;
            let began = Instant::now();
            self.all(Step::Pass(order.task))?;
            let least = order.refresh.map_or(REST, |_| STANDBY_REST);
            self.next_pass = Instant::now() + least.max(began.elapsed());
            rest = Duration::ZERO;
        }
        Ok(rest)
    }

    /// The last pass. For a standby it is a capture, since the sending site may be lost meanwhile.
    fn finish(
        &mut self,
        order: &Order,
        stop: u32,
        committed: Option<Timestamp>,
        is_captured: bool,
    ) -> Result<()> {
        self.all(Step::Begin(committed))?;
        let at = match committed {
            Some(at) if is_captured => at,
            Some(at) => now().max(at.plus_millis(1)),
            None => now(),
        };
        if is_cut(&self.all(Step::Pass(order.task))?) {
            return Ok(());
        }
        if order.refresh.is_some() {
            self.all(Step::Prepare(at))?;
            self.all(Step::Commit(at))?;
        }
        self.all(Step::Finish(stop)).map(drop)
    }

    fn time_to_capture(&self, refresh: Refresh, lacks_capture: bool) -> Duration {
        let Some((began, ended, is_costly)) = self.last_capture else {
            return Duration::ZERO;
        };
        let every = Duration::from_millis(refresh.every_millis);
        let pause = Duration::from_millis(refresh.max_pause_millis);
        let factor = 1 << self.misses.min(16);
        let wait = match self.misses {
            0 if lacks_capture => Duration::ZERO,
            0 => every.saturating_sub(ended - began).max(every / 4),
            // In the end, futile attempts take at most a tenth of the time.
            _ if is_costly => pause
                .max(RETRY_TIME)
                .saturating_mul(factor)
                .min(every.max(pause * 10)),
            _ => (RETRY_TIME * factor).min(every),
        };
        let state = self.shared.lock();
        let wait = match state.sidecar_lost {
            _ if state.is_due => Duration::ZERO,
            Some(lost) if lost > began => Duration::ZERO,
            Some(lost) if began < lost + ENDING_TIME => wait.min(ENDING_INTERVAL),
            _ => wait,
        };
        wait.saturating_sub(ended.elapsed())
    }

    /// Tries a capture, and keeps the score.
    fn refresh(
        &mut self,
        order: &Order,
        refresh: Refresh,
        committed: Option<Timestamp>,
    ) -> Result<()> {
        let (began, mut is_costly) = (Instant::now(), false);
        self.shared.lock().is_due = false;
        let result = self.capture(order, refresh, committed, &mut is_costly);
        let mut state = self.shared.lock();
        // An attempt that was interrupted is repeated.
        let is_due = std::mem::replace(&mut state.is_due, true);
        match result {
            Ok(false) => return Ok(()),
            Ok(true) => (self.misses, state.missed) = (0, None),
            Err(_) if state.task() != order.task => return Ok(()),
            Err(error) => {
                let problem = problem::of(&error);
                if !error.is::<Missed>() {
                    if !problem.is_permanent && !is_costly {
                        return Err(error);
                    }
                    state.fail(problem.clone());
                    is_costly = false;
                }
                self.misses += 1;
                state.missed = Some(problem);
            }
        }
        state.is_due = is_due;
        self.last_capture = Some((began, Instant::now(), is_costly));
        Ok(())
    }

    /// Returns false if a new task or a crash has interrupted it.
    fn capture(
        &mut self,
        order: &Order,
        refresh: Refresh,
        committed: Option<Timestamp>,
        is_costly: &mut bool,
    ) -> Result<bool> {
        self.all(Step::Begin(committed))?;
        let (mut quiet, mut futile, mut before) = (None, None, Duration::MAX);
        for _ in 0..MAX_LIVE_PASSES {
            let (at, began) = (now(), Instant::now());
            let parts = self.all(Step::Pass(order.task))?;
            if is_cut(&parts) {
                return Ok(false);
            }
            // Each file was the same at one time before `at` and at one time after it.
            quiet = parts.iter().all(|part| !part.is_changed).then_some(at);
            quiet = order.snapshot.or(quiet);
            futile = parts.into_iter().find_map(|part| part.obstacle);
            if quiet.is_some() || began.elapsed() > before / 2 {
                break;
            }
            before = began.elapsed();
        }
        // Pods and volumes may have come and gone during the passes.
        let holds = |new: &Order| new.task == order.task && new.followers == order.followers;
        let Some(order) = self.shared.order().filter(holds) else {
            return Ok(false);
        };
        let at = match (quiet, futile) {
            (Some(at), _) => at,
            (None, Some(why)) => {
                *is_costly = true;
                bail!(Missed(why));
            }
            (None, None) => {
                let pause = Pause::connect(&order.sidecars)?;
                *is_costly = true;
                let (limit, began) = (
                    Duration::from_millis(refresh.max_pause_millis),
                    Instant::now(),
                );
                let spooled = self.capture_paused(pause, &order, limit);
                // The sidecars end the pause at its limit.
                self.shared.lock().progress.last_pause_millis =
                    Some(began.elapsed().min(limit).as_millis() as u64);
                let at = spooled?;
                self.all(Step::Unspool)?;
                at
            }
        };
        ensure!(
            Some(at) > committed,
            Missed(format!(
                "the standby is newer than this site's time, {at}; check the clocks"
            ))
        );
        crashes::look(&self.shared, &order);
        let Some(order) = self.shared.order().filter(holds) else {
            return Ok(false);
        };
        if order.is_held() {
            self.all(Step::Judge)?;
            self.has_judged = true;
        } else if committed.is_none() || crashes::is_judged(&self.shared, &order) {
            self.all(Step::Prepare(at))?;
            self.all(Step::Commit(at))?;
        } else {
            return Ok(false);
        }
        Ok(true)
    }

    fn capture_paused(
        &mut self,
        mut pause: Pause,
        order: &Order,
        limit: Duration,
    ) -> Result<Timestamp> {
        let (at, began) = (now(), Instant::now());
        pause.begin(order.pause_token.as_deref().unwrap_or_default(), limit)?;
        let spooled = self.all(Step::Spool(limit.saturating_sub(began.elapsed())))?;
        ensure!(!is_cut(&spooled), pause::too_long(limit));
        let checked = self.all(Step::Check)?;
        ensure!(began.elapsed() < limit, pause::too_long(limit));
        pause.end()?;
        if let Some(path) = checked.into_iter().find_map(|part| part.obstacle) {
            return Err(Missed(format!("{path} was written while the application's pods were paused; stop what else writes the volume")).into());
        }
        Ok(at)
    }
}

//! The sender of one part: takes the steps that its leader asks for.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{BufReader, BufWriter, Seek as _};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use krake_model::Timestamp;
use serde::{Deserialize, Serialize};

use crate::change::Change;
use crate::control::Task;
use crate::emptied::{Guard, is_newer, judge_first};
use crate::files::{self, Tree};
use crate::index::{self, Builder, Hash, Index, Item};
use crate::link::{Link, Purpose};
use crate::owners::{self, Owners};
use crate::pause;
use crate::prefixes::{Answer, LARGE, Pair, Question};
use crate::problem::Judged;
use crate::receiver::{Counter, MAX_REMAINS};
use crate::scan::{self, Findings, Sink};
use crate::shared::{Shared, TICK};
use crate::wire::{self, Holdings, Reply, Request};

/// A pass this short is not worth shortening.
const SHORT_PASS: Duration = Duration::from_secs(1);
/// The passes with changes after which a journal without a capture is begun anew.
pub(crate) const MAX_JOURNAL_PASSES: usize = 12;
/// The same happens when its later passes have so many bytes more than its first one.
const JOURNAL_SLACK: u64 = 32 << 20;
/// How long the receiver has to be unreachable before the sender judges its volumes alone, and the
/// shortest time between two such scans. A gateway needs a moment to let a new sender in.
const ALONE_TIME: Duration = Duration::from_secs(if cfg!(test) { 0 } else { 10 });
const CANNOT_SPOOL: &str = "cannot write the changes to the mover's scratch directory";

/// What a leader asks of all senders at once.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Step {
    /// Connects to the receiver if necessary. No other step does, so a round has one connection.
    Open,
    /// Gets ready for passes. This is the newest capture that any part has committed.
    Begin(Option<Timestamp>),
    /// Sends the changes, if this is the sender's task too.
    Pass(Task),
    /// Writes the changes to the scratch directory, within this time.
    Spool(Duration),
    /// Looks for writes since `Spool`.
    Check,
    /// Sends what `Spool` has written.
    Unspool,
    Prepare(Timestamp),
    Commit(Timestamp),
    Finish(u32),
    /// Looks for emptied volumes as `Prepare` does, and prepares nothing.
    Judge,
}

/// How a step went.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Outcome {
    pub holdings: Holdings,
    /// Whether it has ended early, for another task or for lack of time.
    pub is_cut: bool,
    pub is_changed: bool,
    /// After `Check`, a path that was written. After `Pass`, why a pause could not finish.
    pub obstacle: Option<String>,
    /// Whether more passes would gain little.
    pub is_ready: bool,
}

pub(crate) struct Sender {
    pub shared: Arc<Shared>,
    pub tree: Tree,
    /// What the receiver has once it has taken all that was sent.
    index: Index,
    session: Option<Session>,
    is_measured: bool,
    guard: Guard,
    /// How long the last pass has read. A pause reads the same files, if they keep changing.
    reading: Duration,
    /// The same before the last pause, and the length of that, if it was too short.
    too_long: Option<(Duration, Duration)>,
    /// Set while the receiver is unreachable: since when, or the time of the last scan since then
    /// with the last start of a container before it.
    alone: Option<(Instant, Option<Option<Timestamp>>)>,
}

struct Session {
    link: Link,
    holdings: Holdings,
    is_listed: bool,
    remains: BTreeSet<Hash>,
    spooled: Option<(File, Index, Findings)>,
    /// The bytes of data in the present pass.
    bytes: u64,
    /// The same for each pass in the receiver's journal.
    journal: Vec<u64>,
    growth: Vec<u64>,
    last_pass: Option<Duration>,
}

impl Session {
    fn reply(&mut self) -> Result<Reply> {
        match self.link.receive()? {
            Reply::Failed(problem) => Err(Judged(problem).into()),
            reply => Ok(reply),
        }
    }

    fn ask(&mut self, request: &Request) -> Result<()> {
        self.link.send(request)?;
        let Reply::Done(holdings) = self.reply()? else {
            bail!("the receiver's reply is out of order")
        };
        if holdings.committed != self.holdings.committed {
            self.journal.clear();
            self.growth.fill(0);
        }
        self.holdings = holdings;
        Ok(())
    }

    fn compare(&mut self, question: Question) -> Result<Answer> {
        self.link.send(&Request::Compare(question))?;
        match self.reply()? {
            Reply::Compared(answer) => Ok(answer),
            _ => bail!("the receiver's reply is out of order"),
        }
    }

    fn send(&mut self, change: Change) -> Result<()> {
        if self.link.has_input() {
            self.reply()?;
        }
        if let Change::Write { offset, data } = &change {
            self.bytes += data.len() as u64;
            if !self.remains.is_empty()
                && let Some(&hash) = self.remains.get(&index::hash(data))
            {
                return wire::write(
                    &mut self.link,
                    &Request::Again {
                        offset: *offset,
                        hash,
                    },
                );
            }
        }
        wire::write(&mut self.link, &Request::Change(change))
    }

    fn end_pass(&mut self, findings: &Findings) -> Result<()> {
        self.remains.clear();
        let bytes = std::mem::take(&mut self.bytes);
        if findings.is_changed && self.holdings.committed.is_some() {
            self.journal.push(bytes);
            self.growth
                .iter_mut()
                .zip(&findings.growth)
                .for_each(|(sum, more)| *sum += more);
        }
        // The next pass flushes one that was cut, and it may be in a hurry.
        if findings.is_cut {
            Ok(())
        } else {
            self.ask(&Request::End)
        }
    }

    fn has_long_journal(&self) -> bool {
        self.journal.split_first().is_some_and(|(first, later)| {
            later.len() >= MAX_JOURNAL_PASSES || later.iter().sum::<u64>() > first + JOURNAL_SLACK
        })
    }
}

impl Sender {
    pub fn new(shared: Arc<Shared>, tree: Tree, index: Index) -> Self {
        Self {
            shared,
            tree,
            index,
            session: None,
            is_measured: false,
            guard: Guard::default(),
            reading: Duration::ZERO,
            too_long: None,
            alone: None,
        }
    }

    /// An error ends the connection, because what the receiver has is then unknown.
    pub fn take(&mut self, step: Step) -> Result<Outcome> {
        let mut outcome = self.try_step(step);
        if step == Step::Open && outcome.is_ok() {
            self.alone = None;
        } else if step == Step::Open {
            outcome = self.judge_alone().and(outcome);
        }
        if let Err(error) = &outcome
            && owners::refuses_root(error)
            && let Some(user) = self.shared.order().and_then(|order| order.user)
            && owners::assume(&user).is_ok()
        {
            bail!("the storage refuses root, so the mover tries the application's user");
        }
        outcome
    }

    fn try_step(&mut self, step: Step) -> Result<Outcome> {
        let mut session = match self.session.take() {
            Some(session) if !session.link.sockets().is_closed() => session,
            _ if step == Step::Open => self.connect()?,
            _ => bail!("the connection to the receiving mover is lost; the movers keep trying"),
        };
        let task = self.shared.lock().task();
        let is_finished = session.holdings.finished.map(Task::Final) == Some(task);
        let mut outcome = Outcome::default();
        match step {
            Step::Open => {
                session.spooled = None;
                let is_standby = self
                    .shared
                    .order()
                    .is_some_and(|order| order.refresh.is_some());
                session.ask(&Request::Hello {
                    volumes: self.tree.volumes.clone(),
                    is_standby,
                })?;
            }
            Step::Pass(wanted) if is_finished => outcome.is_cut = wanted != task,
            _ if is_finished => {}
            Step::Begin(committed) => {
                session.ask(&Request::Settle(committed))?;
                if !session.is_listed
                    || (session.has_long_journal() && !matches!(task, Task::Final(_)))
                {
                    self.list(&mut session)?;
                }
            }
            Step::Pass(task) => {
                outcome = self.pass(&mut session, task)?;
                // This saves the pause. Only a capture raises an alarm, since it shows one instant.
                if !outcome.is_cut && self.shared.lock().alarm.is_some() {
                    self.judge(&session)?;
                }
            }
            Step::Spool(time) => {
                session.spooled = self.spool(time)?;
                outcome.is_cut = session.spooled.is_none();
                self.too_long = self
                    .max_pause()
                    .filter(|_| outcome.is_cut)
                    .map(|limit| (self.reading, limit));
            }
            Step::Check => {
                let (_, index, _) = session.spooled.as_ref().context("nothing is spooled")?;
                outcome.obstacle = scan::written_since(&self.tree, index)?;
            }
            Step::Unspool => {
                let (mut file, index, findings) =
                    session.spooled.take().context("nothing is spooled")?;
                file.rewind()?;
                let mut changes = BufReader::new(file);
                while let Some(change) = wire::read(&mut changes)? {
                    session.send(change)?;
                }
                self.index = index;
                session.end_pass(&findings)?;
            }
            Step::Prepare(at) => {
                self.judge(&session)?;
                let growth = session.growth.clone();
                session.ask(&Request::Prepare { at, growth })?;
            }
            Step::Commit(at) => {
                session.ask(&Request::Settle(Some(at)))?;
                self.guard.standby = Some((self.index.listing()?, at));
                self.guard.has_captured = true;
                self.shared.lock().alarm = None;
                session.ask(&Request::Verify(self.index.digest))?;
                let mut state = self.shared.lock();
                state.is_ready |= state.task() == Task::Refresh;
            }
            Step::Judge => self.judge(&session)?,
            Step::Finish(stop) => self.finish(&mut session, stop)?,
        }
        let mut state = self.shared.lock();
        // An order for another receiver closes the link under this lock.
        session.link.sockets().check()?;
        state.done = session.holdings.finished.map(Task::Final);
        (outcome.holdings, outcome.is_ready) = (session.holdings, state.is_ready);
        self.session = Some(session);
        Ok(outcome)
    }

    fn judge(&self, session: &Session) -> Result<()> {
        match session.holdings.committed {
            Some(at) => self
                .guard
                .judge(&self.shared, (&self.tree, &self.index), at),
            None => judge_first(&self.shared, &self.tree, &self.index),
        }
    }

    /// Looks for emptied volumes while the receiver is unreachable: after each restart, and at the
    /// interval of refreshes.
    fn judge_alone(&mut self) -> Result<()> {
        let order = self.shared.order().unwrap_or_default();
        let (Some(refresh), Task::Refresh | Task::Precopy) = (order.refresh, order.task) else {
            return Ok(());
        };
        let start = order.starts.iter().flatten().last().copied();
        let (since, scanned) = *self.alone.get_or_insert((Instant::now(), None));
        let every = Duration::from_millis(refresh.every_millis).max(ALONE_TIME);
        let wait = if scanned == Some(start) {
            every
        } else {
            ALONE_TIME
        };
        if since.elapsed() < wait || self.guard.standby.is_none() && order.captured_at.is_none() {
            return Ok(());
        }
        self.index.compact()?;
        let mut sink = Unsent(&self.shared, self.shared.lock().epoch);
        let scanned = scan::scan(&self.tree, &self.index, scan::horizon(), &mut sink);
        self.alone = Some((Instant::now(), Some(start)));
        self.index = scanned?.0;
        self.guard
            .judge_alone(&self.shared, (&self.tree, &self.index))
    }

    fn max_pause(&self) -> Option<Duration> {
        Some(Duration::from_millis(
            self.shared.order()?.refresh?.max_pause_millis,
        ))
    }

    /// Why a pause would be in vain, by the last pass.
    fn futility(&self) -> Option<String> {
        let limit = self.max_pause()?;
        // A pause that has failed after a much shorter pass was bad luck.
        let has_failed = self.too_long.is_some_and(|(reading, tried)| {
            tried >= limit && reading > limit / 4 * 3 && self.reading >= reading / 10 * 9
        });
        (self.reading > limit || has_failed).then(|| {
            format!(
                "the pods are not paused, because reading the changed files takes {:.1?}: {}",
                self.reading,
                pause::too_long(limit)
            )
        })
    }

    fn connect(&mut self) -> Result<Session> {
        self.shared.lock().is_ready = false;
        if !self.is_measured {
            let total = scan::measure(&self.tree)?;
            self.shared.lock().progress.total_bytes = total;
            self.is_measured = true;
        }
        let order = self.shared.order().unwrap_or_default();
        self.tree.is_recreated |= order.snapshot.is_some_and(|at| is_newer(&self.tree, at));
        let to = order
            .receiver
            .context("the gateway has no way to the receiving mover yet")?;
        let link = Link::dial(to, &order.secret, Purpose::Data, &self.shared.meter)?;
        self.shared.watch(&link, &order);
        Ok(Session {
            link,
            holdings: Holdings::default(),
            is_listed: false,
            remains: BTreeSet::new(),
            spooled: None,
            bytes: 0,
            journal: Vec::new(),
            growth: vec![0; self.tree.volumes.len()],
            last_pass: None,
        })
    }

    /// Takes the receiver's index. Files that the old one shows as equal need not be read again.
    fn list(&mut self, session: &mut Session) -> Result<()> {
        let is_brief = session.holdings.committed.is_some()
            && self.shared.order().is_some_and(|it| it.snapshot.is_some());
        if is_brief {
            let mut counter = Counter(&self.shared, session.link.sockets());
            self.index = scan::scan(&self.tree, &self.index, scan::horizon(), &mut counter)?.0;
            session.link.send(&Request::ListBriefly)?;
        } else {
            session.link.send(&Request::List)?;
        }
        let (mut new, mut known) = (Builder::new(&self.index.scratch)?, self.index.entries()?);
        let (mut owners, mut large) = (Owners::default(), Vec::new());
        loop {
            match session.reply()? {
                Reply::Has(hash) if owners.take(hash) => {}
                Reply::Has(hash) if session.remains.len() < MAX_REMAINS => {
                    session.remains.insert(hash);
                }
                Reply::Has(_) => {}
                Reply::Item(Item::Entry(mut entry)) => {
                    while known.next_if(|path| *path < *entry.path)?.is_some() {}
                    let own = known.next_if(|path| path == entry.path)?;
                    if let Some(own) = own.as_ref().filter(|_| is_brief && entry.size() > LARGE) {
                        large.push(Pair {
                            own: own.clone(),
                            listed: entry.clone(),
                            position: new.position(),
                        });
                    }
                    let own = own.filter(|own| index::is_same(Some(own), &entry));
                    (entry.stamp, entry.is_settled) = own
                        .map(|own| (own.stamp, own.is_settled))
                        .unwrap_or_default();
                    new.import(Item::Entry(entry))?;
                }
                Reply::Item(hashes) => new.import(hashes)?,
                Reply::Done(_) => break,
                Reply::Failed(_) | Reply::Compared(_) => {
                    bail!("the receiver's reply is out of order")
                }
            }
        }
        for pair in large {
            pair.complete(&self.index, &mut new, |question| session.compare(question))?;
        }
        (self.index, self.tree.owners) = (new.finish()?, owners);
        self.guard.standby = Some(self.index.listing()?).zip(session.holdings.committed);
        (session.is_listed, session.last_pass) = (true, None);
        session.journal.clear();
        session.growth.fill(0);
        Ok(())
    }

    fn pass(&mut self, session: &mut Session, task: Task) -> Result<Outcome> {
        let cut = Outcome {
            is_cut: true,
            ..Outcome::default()
        };
        // A follower may get its order after its leader.
        if !self.shared.wait(TICK, |state| state.task() == task) {
            return Ok(cut);
        }
        let horizon = scan::horizon().filter(|_| !matches!(task, Task::Final(_)));
        if horizon.is_some() {
            self.index.compact()?;
            self.tree.sync()?;
        }
        let began = Instant::now();
        let mut sink = Live {
            shared: &self.shared,
            session,
            task,
            done: 0,
            mark: (began, 0),
            sending: Duration::ZERO,
        };
        let (index, findings) = scan::scan(&self.tree, &self.index, horizon, &mut sink)?;
        let total = sink.done;
        self.reading = began.elapsed().saturating_sub(sink.sending);
        self.index = index;
        session.end_pass(&findings)?;
        let mut state = self.shared.lock();
        if findings.is_cut || state.task() != task {
            return Ok(cut);
        }
        let progress = &mut state.progress;
        progress.passes += 1;
        (progress.total_bytes, progress.done_bytes) = (total, total);
        progress.bytes_per_second = rate(total, began.elapsed());
        let is_standby = state
            .order
            .as_ref()
            .is_some_and(|order| order.refresh.is_some());
        drop(state);
        let took = if is_standby {
            // Applying and verifying the journal takes about as long again.
            2 * began.elapsed()
        } else {
            session.ask(&Request::Verify(self.index.digest))?;
            began.elapsed()
        };
        if let Some(before) = session.last_pass.replace(took) {
            let mut state = self.shared.lock();
            state.progress.last_pass_millis = Some(took.as_millis() as u64);
            state.is_ready |= task == Task::Precopy
                && state.task() == task
                && (took < SHORT_PASS || took > before * 3 / 4);
        }
        Ok(Outcome {
            is_changed: findings.is_changed,
            obstacle: self.futility(),
            ..Outcome::default()
        })
    }

    /// `None`: the time has run out, or there is a new task.
    fn spool(&self, time: Duration) -> Result<Option<(File, Index, Findings)>> {
        let epoch = self.shared.lock().epoch;
        let file = BufWriter::with_capacity(128 << 10, files::temporary(&self.index.scratch)?);
        let mut sink = Spool {
            shared: &self.shared,
            epoch,
            began: Instant::now(),
            time,
            file,
        };
        let (index, findings) = match scan::scan(&self.tree, &self.index, None, &mut sink) {
            Err(error) if error.is::<Interrupted>() => return Ok(None),
            scanned => scanned?,
        };
        let file = sink.file.into_inner().map_err(|error| error.into_error());
        Ok(Some((file.context(CANNOT_SPOOL)?, index, findings)))
    }

    fn finish(&self, session: &mut Session, stop: u32) -> Result<()> {
        if let Some(path) = scan::written_since(&self.tree, &self.index)? {
            bail!(
                "{path} was written after the application had stopped; stop what else uses the volume"
            );
        }
        while session.holdings.finished != Some(stop)
            && self.shared.lock().task() == Task::Final(stop)
        {
            session.ask(&Request::Finish(stop))?;
        }
        Ok(())
    }
}

fn rate(bytes: u64, time: Duration) -> u64 {
    (bytes as f64 / time.as_secs_f64().max(0.001)) as u64
}

/// Sends changes as they are found.
struct Live<'a> {
    shared: &'a Shared,
    session: &'a mut Session,
    task: Task,
    done: u64,
    /// When the rate was last computed, and `done` at that time.
    mark: (Instant, u64),
    /// The time that the network has taken.
    sending: Duration,
}

impl Sink for Live<'_> {
    fn take(&mut self, change: Change) -> Result<()> {
        let began = Instant::now();
        self.session.send(change)?;
        self.sending += began.elapsed();
        Ok(())
    }

    fn advance(&mut self, bytes: u64) -> Result<()> {
        self.done += bytes;
        let progress = &mut self.shared.lock().progress;
        progress.done_bytes = self.done;
        progress.total_bytes = progress.total_bytes.max(self.done);
        let time = self.mark.0.elapsed();
        if time >= TICK {
            progress.bytes_per_second = rate(self.done - self.mark.1, time);
            self.mark = (Instant::now(), self.done);
        }
        Ok(self.session.link.sockets().check()?)
    }

    fn has_enough(&self) -> bool {
        self.shared.lock().task() != self.task
    }
}

#[derive(Debug, thiserror::Error)]
#[error("the pause has ended")]
struct Interrupted;

/// Only lets a scan build its index, until the task of this epoch ends.
struct Unsent<'a>(&'a Shared, u64);

impl Sink for Unsent<'_> {
    fn ignores_changes(&self) -> bool {
        true
    }

    fn take(&mut self, _: Change) -> Result<()> {
        Ok(())
    }

    fn advance(&mut self, _: u64) -> Result<()> {
        ensure!(self.0.lock().epoch == self.1, "the task has changed");
        Ok(())
    }
}

/// Keeps changes on the local disk, so that the network does not prolong a pause.
struct Spool<'a> {
    shared: &'a Shared,
    epoch: u64,
    began: Instant,
    time: Duration,
    file: BufWriter<File>,
}

impl Sink for Spool<'_> {
    fn take(&mut self, change: Change) -> Result<()> {
        wire::write(&mut self.file, &change).context(CANNOT_SPOOL)
    }

    fn advance(&mut self, _: u64) -> Result<()> {
        if self.began.elapsed() > self.time || self.shared.lock().epoch != self.epoch {
            bail!(Interrupted);
        }
        Ok(())
    }
}

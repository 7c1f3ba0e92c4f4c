//! The receiver: answers the requests of its sender, and promotes a standby.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufReader, Seek as _};
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use krake_model::Timestamp;

use crate::change::{Change, MAX_SIZE, Position};
use crate::control::{FENCE, Task};
use crate::files::Tree;
use crate::index::{self, Hash, Index};
use crate::link::{Link, Sockets};
use crate::owners::{self, Owners};
use crate::prefixes::LARGE;
use crate::problem::{self, permanent};
use crate::scan::{self, Sink};
use crate::shared::{Shared, TICK};
use crate::volume::{Intake, Volume};
use crate::wire::{self, Holdings, Reply, Request};

/// The writes of an interrupted refresh that are remembered. Each takes about 60 bytes of memory.
pub(crate) const MAX_REMAINS: usize = 400_000;
/// How long `Finish` waits for the order before the sender may think again.
const ORDER_TIME: Duration = Duration::from_millis(500);
/// The failed comparisons in a row that show that the storage does not keep what it is given.
const MAX_MISMATCHES: u32 = 3;

pub(crate) struct Receiver {
    shared: Arc<Shared>,
    tree: Tree,
    /// Empty while they cannot be opened.
    volumes: Vec<Volume>,
    /// Saves reading the files that have not changed since the last scan.
    index: Index,
    mismatches: u32,
    has_tried_root: bool,
}

/// What a receiver knows about one link.
#[derive(Default)]
struct Session {
    /// Whether the volumes are ready for changes.
    is_settled: bool,
    is_listed: bool,
    /// Whether there were changes since the last `End`.
    is_dirty: bool,
    is_verified: bool,
    position: Position,
    /// With the number of its volume.
    intake: Option<(usize, Intake)>,
    /// The file, offset and length of data from an interrupted refresh.
    remains: BTreeMap<Hash, (Arc<File>, u64, usize)>,
}

/// Counts the bytes that a scan compares. The sender's numbers stand still in that time, which is
/// long for a large volume.
pub(crate) struct Counter<'a>(pub &'a Shared, pub Arc<Sockets>);

impl Sink for Counter<'_> {
    fn ignores_changes(&self) -> bool {
        true
    }

    fn take(&mut self, _: Change) -> Result<()> {
        Ok(())
    }

    fn advance(&mut self, bytes: u64) -> Result<()> {
        self.0.lock().progress.done_bytes += bytes;
        Ok(self.1.check()?)
    }
}

impl Receiver {
    /// The first status already has the captures, or the reason why it has not.
    pub fn new(shared: Arc<Shared>, tree: Tree, index: Index) -> Self {
        let mut receiver = Self {
            shared,
            tree,
            volumes: Vec::new(),
            index,
            mismatches: 0,
            has_tried_root: false,
        };
        // Only an order names the user to try instead of root.
        if let Err(error) = receiver.open()
            && !owners::refuses_root(&error)
        {
            receiver.shared.lock().fail(problem::of(&error));
        }
        receiver
    }

    fn open(&mut self) -> Result<()> {
        if let Some(user) = self.shared.order().and_then(|order| order.user)
            && !std::mem::replace(&mut self.has_tried_root, true)
        {
            owners::assume_if_refused(&self.tree, &user)?;
        }
        if self.volumes.is_empty() {
            let open = |name: &String| {
                Volume::open(&self.tree, name)
                    .with_context(|| format!("cannot open the copy of the volume {name}"))
            };
            self.volumes = self.tree.volumes.iter().map(open).collect::<Result<_>>()?;
            self.publish();
        }
        Ok(())
    }

    fn publish(&self) {
        let (mut state, all) = (self.shared.lock(), self.volumes.iter());
        state.captures = all
            .clone()
            .map(|one| (one.name.clone(), one.captures()))
            .collect();
        state.bare = all
            .filter(|one| one.is_bare)
            .map(|one| one.name.clone())
            .collect();
    }

    fn each(&mut self, mut act: impl FnMut(&mut Volume) -> Result<()>) -> Result<()> {
        let result = self.volumes.iter_mut().try_for_each(|volume| {
            act(volume)
                .with_context(|| format!("cannot write the copy of the volume {}", volume.name))
        });
        self.publish();
        result
    }

    pub fn run(mut self) {
        while let Some((order, epoch)) = self.shared.next() {
            if let Err(error) = self.open() {
                self.shared.lock().fail(problem::of(&error));
            }
            if let Task::Promote(at) = order.task {
                match self.promote(at) {
                    Ok(()) => self.shared.lock().done = Some(order.task),
                    Err(error) => self.shared.lock().problem = Some(problem::of(&error)),
                }
                self.shared.wait(TICK, |state| state.epoch != epoch);
            } else if let Some(mut link) = self.shared.accept(epoch) {
                let Err(error) = self.serve(&mut link);
                let problem = problem::of(&error);
                if problem.is_permanent {
                    // A journal that has filled its volume must not keep it full.
                    let _ = self.each(|one| one.abandon_journal().map(|_| one.drop_remains()));
                }
                match problem.is_permanent {
                    true => self.shared.lock().fail(problem.clone()),
                    // The sender reports all others. That of a snapshot leaves when it is done.
                    false => self.shared.lock().is_ready = false,
                }
                // The sender closes the link when it has read the reason.
                let _ = link.send(&Reply::Failed(problem));
                let _ = std::io::copy(&mut link, &mut std::io::sink());
            }
        }
    }

    fn promote(&mut self, at: Timestamp) -> Result<()> {
        self.open()?;
        let task = Task::Promote(at);
        if task == FENCE || self.shared.lock().done == Some(task) {
            return Ok(());
        }
        if let Some(volume) = self.volumes.iter().find(|one| !one.can_reach(at)) {
            bail!(
                "the standby of the volume {} has no capture of {at}",
                volume.name
            );
        }
        self.shared.lock().reconnected();
        self.each(|volume| volume.promote(at))
    }

    fn serve(&mut self, link: &mut Link) -> Result<std::convert::Infallible> {
        self.open()?;
        let mut session = Session::default();
        loop {
            match link.receive()? {
                Request::Change(change) => self.take(&mut session, &change)?,
                Request::Again { offset, hash } => {
                    let (file, at, length) = session
                        .remains
                        .get(&hash)
                        .context("the sender refers to unknown data")?;
                    let mut data = vec![0; *length];
                    file.read_exact_at(&mut data, *at)?;
                    self.take(
                        &mut session,
                        &Change::Write {
                            offset,
                            data: data.into(),
                        },
                    )?;
                }
                Request::Compare(question) => {
                    link.send(&Reply::Compared(question.answer(&self.index)?))?;
                }
                request => {
                    ensure!(
                        session.intake.is_none(),
                        "the sender has not ended its pass"
                    );
                    self.answer(&mut session, link, request)?;
                    link.send(&Reply::Done(self.holdings()))?;
                }
            }
        }
    }

    fn holdings(&self) -> Holdings {
        let state = self.shared.lock();
        Holdings {
            committed: state
                .captures()
                .values()
                .filter_map(|one| one.committed)
                .max(),
            finished: match state.done {
                Some(Task::Final(stop)) => Some(stop),
                _ => None,
            },
        }
    }

    fn answer(&mut self, session: &mut Session, link: &mut Link, request: Request) -> Result<()> {
        let is_complete = session.is_settled && session.is_listed && !session.is_dirty;
        match request {
            Request::Hello {
                volumes,
                is_standby,
            } => {
                let order = self.shared.order().unwrap_or_default();
                ensure!(
                    volumes == self.tree.volumes && is_standby == order.refresh.is_some(),
                    "the two sites do not agree yet on the volumes or the standby"
                );
                self.shared.lock().reconnected();
            }
            Request::Settle(at) => {
                self.settle(at)?;
                session.is_settled = true;
            }
            Request::List | Request::ListBriefly if session.is_settled => {
                let is_brief = request == Request::ListBriefly;
                self.list(session, link, if is_brief { LARGE } else { MAX_SIZE })?;
                session.is_listed = true;
            }
            Request::End if session.is_settled => {
                session.remains.clear();
                self.volumes.iter().for_each(Volume::drop_remains);
                self.tree.sync()?;
                session.is_dirty = false;
                let mut state = self.shared.lock();
                (state.is_ready, state.problem) = (true, None);
            }
            Request::Prepare { at, growth } if is_complete => {
                session.is_settled = false;
                let mut growth = growth.into_iter();
                self.each(|volume| volume.prepare(at, growth.next().unwrap_or(0)))?;
            }
            Request::Verify(digest) if is_complete => {
                self.verify(link, digest)?;
                session.is_verified = true;
            }
            Request::Finish(stop) if is_complete && session.is_verified => {
                let task = Task::Final(stop);
                if self.shared.wait(ORDER_TIME, |state| state.task() == task) {
                    session.is_settled = false;
                    self.each(Volume::drop_records)?;
                    let mut state = self.shared.lock();
                    // An order for another sender closes the link under this lock.
                    link.sockets().check()?;
                    state.done = Some(task);
                }
            }
            _ => bail!("the sender's request is out of order"),
        }
        Ok(())
    }

    fn settle(&mut self, at: Option<Timestamp>) -> Result<()> {
        let mut state = self.shared.lock();
        ensure!(
            state.done != Some(state.task()),
            "the receiving site has completed the copy, and takes nothing more"
        );
        state.done = None;
        let order = state.order.clone().unwrap_or_default();
        drop(state);
        if order.refresh.is_none() {
            return self.each(Volume::forget_captures);
        }
        self.each(|volume| volume.keep_records(order.captured_at))?;
        self.each(|volume| volume.settle(at))?;
        self.each(Volume::replay)
    }

    fn scan(&mut self, link: &Link) -> Result<()> {
        self.index.compact()?;
        self.index = scan::scan(
            &self.tree,
            &self.index,
            scan::horizon(),
            &mut Counter(&self.shared, link.sockets()),
        )?
        .0;
        Ok(())
    }

    fn list(&mut self, session: &mut Session, link: &mut Link, largest: u64) -> Result<()> {
        for volume in &self.volumes {
            let Some(file) = volume.abandon_journal()?.map(Arc::new) else {
                continue;
            };
            let mut changes = BufReader::new(&*file);
            // The file may end anywhere. Data that a crash has damaged just has another hash.
            while session.remains.len() < MAX_REMAINS
                && let Ok(Some(change)) = wire::read(&mut changes)
            {
                if let Change::Write { data, .. } = change {
                    let (hash, at) = (
                        index::hash(&data),
                        changes.stream_position()? - data.len() as u64,
                    );
                    session
                        .remains
                        .insert(hash, (Arc::clone(&file), at, data.len()));
                    wire::write(link, &Reply::Has(hash))?;
                }
            }
        }
        for hash in Owners::of_receiver(&self.tree).hashes() {
            wire::write(link, &Reply::Has(hash))?;
        }
        self.scan(link)?;
        self.index
            .export(largest, |item| wire::write(link, &Reply::Item(item)))
    }

    fn take(&mut self, session: &mut Session, change: &Change) -> Result<()> {
        ensure!(
            session.is_settled && session.is_listed,
            "the sender's change is out of order"
        );
        let position = &mut session.position;
        position.advance(change).map_err(|error| {
            permanent(format!(
                "the receiver refuses a change at {}: {error}",
                position.shown()
            ))
        })?;
        (session.is_dirty, session.is_verified) = (true, false);
        let failed = || format!("cannot write the copy of {}", position.shown());
        let (number, intake) = match &mut session.intake {
            Some(intake) => intake,
            none => {
                let is_named = |one: &Volume| change.name().is_some_and(|name| *name == one.name);
                let number = self.volumes.iter().position(is_named);
                let number = number
                    .context("there is no such volume")
                    .with_context(failed)?;
                none.insert((number, self.volumes[number].intake().with_context(failed)?))
            }
        };
        let is_last = position.depth == 0;
        self.volumes[*number]
            .take(intake, change, is_last)
            .with_context(failed)?;
        session.intake.take_if(|_| is_last);
        Ok(())
    }

    /// Reads back what was written.
    fn verify(&mut self, link: &Link, digest: Hash) -> Result<()> {
        self.scan(link)?;
        if self.index.digest == digest {
            self.mismatches = 0;
            return Ok(());
        }
        self.mismatches += 1;
        ensure!(
            self.mismatches >= MAX_MISMATCHES,
            "the copy differs from its source; the movers repair it"
        );
        Err(permanent("the copy keeps differing from its source; use a storage class that keeps names, owners, modes and times as they are".to_owned()))
    }
}

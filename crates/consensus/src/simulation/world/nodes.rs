//! The nodes: their processes start, tick, work and stop.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use krake_model::ids::{FederationId, GroupId, NodeId};
use krake_model::revision::Revision;
use parking_lot::RwLock;
use rand::RngExt as _;
use rand::rngs::StdRng;

use super::clients::{Closing, Pending};
use super::watchers::Watched;
use super::{Event, SECOND, World};
use crate::disk::location::create_in;
use crate::disk::{Disk, DiskError};
use crate::engine;
use crate::fast_path::FastPath;
use crate::group::Group;
use crate::log::GroupLog;
use crate::machine::Batch;
use crate::machine::Machine;
use crate::medium::memory::MemoryDirectory;
use crate::replica::{Effects, Replica};
use crate::settings::Settings;
use crate::simulation::checks::Checks;
use crate::voters::MemberInfo;
use crate::wal::Owner;
use crate::wire::Frame;

/// Microseconds in a tick.
const TICK: u64 = 100_000;
/// `engine::DEFERRAL_MAX` in microseconds.
const DEFERRAL_MAX: u64 = engine::DEFERRAL_MAX.as_micros() as u64;
/// The probability that a frame arrives while the node waits, for its disk or for anything.
const MEANWHILE: f64 = 0.3;
/// The probability that a round is only begun, and ended with the next step.
const BEGUN: f64 = 0.1;
/// The probability that another input waits after a step.
const MORE: f64 = 0.2;
/// Microseconds within which it is taken.
const HELD_FOR: u64 = 500;
/// A node that is away for longer may lose its votes.
const AWAY: u64 = 10 * SECOND;
/// The time after which a node without its files returns.
const LOST_FOR: Range<u64> = SECOND / 2..6 * SECOND;
/// A node that was heard within this time is up. Members meet every three seconds.
const HEARD: u64 = 4 * SECOND;
/// The probability that a member wrongly counts as away.
const WRONG_VERDICT: f64 = 0.01;
/// The probability that a node can send nothing in a step, and knows it.
const CUT_OFF: f64 = 0.005;
/// A node that has been up for longer may take the vote of another one.
const STEADY: u64 = 3 * SECOND;
/// Bytes of a segment of the log: few, so that there are many segments.
const SEGMENT: u64 = 3 * 1024;
/// Idle steps of a node between two checks of its limits. In a long simulation most steps are idle.
const QUIET_CHECKED: u64 = 16;
/// Bytes of a snapshot that are written at once, so that most take several rounds.
const SLICE: usize = 2000;

pub(super) struct Node {
    /// The number that decides its key and place. The replica id may change.
    site: u64,
    pub(super) directory: Arc<MemoryDirectory>,
    pub(super) process: Option<Box<Process>>,
    pub(super) boot: u64,
    /// The number of times that the process has opened its files again.
    lives: u64,
    pub(super) member: bool,
    /// Milliseconds that its clock is ahead of the true time.
    pub(super) clock: i64,
    /// Thousandths by which its clock is too fast.
    pub(super) drift: i64,
    /// Microseconds of its tick.
    tick: u64,
    pub(super) paused_until: u64,
    /// Ticks that it has missed since its last one.
    missed: u64,
    started_at: u64,
    /// It has to give up its votes, and then leaves.
    pub(super) leaving: bool,
    pub(super) cordoned: bool,
    /// A bit on its disk was flipped.
    pub(super) flipped: bool,
    /// Its files are gone or damaged, so this replica never returns.
    pub(super) lost: bool,
    /// It is not a member any more. Replica ids are never used twice.
    pub(super) left: bool,
    /// The time until which its disk is slow, and the delay of each step until then.
    pub(super) slow: (u64, u64),
}

impl Node {
    /// Whether its process runs and takes part.
    pub(super) fn works(&self) -> bool {
        let process = self.process.as_ref();
        process.is_some_and(|process| process.shown.is_none())
    }

    /// Whether it may be permanently gone.
    pub(super) const fn is_spent(&self) -> bool {
        self.flipped || self.lost || self.left
    }

    /// The id of the node, whatever its replica id.
    pub(super) fn id(&self) -> NodeId {
        let mut bytes = [0; 32];
        bytes[..8].copy_from_slice(&self.site.to_be_bytes());
        NodeId::from_bytes(bytes)
    }

    pub(super) fn new(random: &mut StdRng, site: u64, member: bool) -> Self {
        Self {
            site,
            directory: Arc::default(),
            process: None,
            boot: 0,
            lives: 0,
            member,
            clock: random.random_range(-500..500),
            drift: random.random_range(-50..=50),
            tick: TICK * random.random_range(990..1010) / 1000,
            paused_until: 0,
            missed: 0,
            started_at: 0,
            leaving: false,
            cordoned: false,
            flipped: false,
            lost: false,
            left: false,
            slow: (0, 0),
        }
    }
}

pub(super) struct Process {
    pub(super) replica: Replica,
    pub(super) watched: Watched,
    pub(super) pending: Vec<Pending>,
    pub(super) closing: Vec<Closing>,
    /// The deferral of commit notices will end at a planned time.
    telling: bool,
    /// Frames that arrive while it waits.
    arriving: Vec<(NodeId, Frame)>,
    /// Set while its disk is full: the maps that can be read until its files are open again. It
    /// takes no part meanwhile.
    shown: Option<Maps>,
}

type Maps = BTreeMap<GroupId, Arc<RwLock<Machine>>>;
type Files = (Disk, Vec<(GroupId, GroupLog)>);

/// The effects of one step of a node.
struct Sent<'a> {
    frames: Vec<(NodeId, Frame)>,
    fast_path: FastPath,
    arriving: Vec<(NodeId, Frame)>,
    /// Another input waits.
    more: bool,
    /// The node can send nothing.
    cut_off: bool,
    watched: &'a Watched,
    changed: Vec<(GroupId, Revision)>,
}

impl Sent<'_> {
    /// Frames arrive, and their acknowledgements take the fast path.
    fn acknowledge(&mut self) {
        for (from, mut frame) in std::mem::take(&mut self.arriving) {
            let fast_path = self.fast_path.clone();
            fast_path.acknowledge(from, &mut frame, |groups, batches| {
                self.applied(groups, batches);
            });
            self.arriving.push((from, frame));
        }
    }
}

impl Effects for Sent<'_> {
    fn writing(&mut self) {
        self.acknowledge();
    }

    fn send(&mut self, to: NodeId, frame: &Frame) -> bool {
        if !self.cut_off {
            self.frames.push((to, frame.clone()));
        }
        !self.cut_off
    }

    fn more(&self) -> bool {
        self.more
    }

    fn applied(&mut self, groups: &BTreeMap<GroupId, Group>, batches: VecDeque<Batch>) {
        let changing = batches
            .iter()
            .filter(|batch| !batch.reset && !batch.changes.is_empty());
        self.changed
            .extend(changing.map(|batch| (batch.group, batch.revision)));
        self.watched.tell(groups, &batches);
    }
}

/// The contacts between members.
#[derive(Default)]
pub(super) struct Contacts(BTreeMap<(u64, u64), Contact>);

#[derive(Clone, Copy)]
struct Contact {
    /// The beginning of the contact.
    since: u64,
    /// The last time of direct contact.
    last: u64,
    /// The last time of contact, including through other members.
    told: u64,
}

impl Contact {
    const fn at(now: u64) -> Self {
        Self {
            since: now,
            last: now,
            told: now,
        }
    }
}

fn owner(node: NodeId) -> Owner {
    Owner {
        federation: FederationId::from_bytes([9; 32]),
        node,
    }
}

impl World<'_> {
    /// The newest replica of a node.
    pub(super) fn replica_of(&self, node: NodeId) -> Option<u64> {
        let mut replicas = self.nodes.iter().rev();
        let newest = replicas.find(|(_, known)| known.id() == node);
        newest.map(|(id, _)| *id)
    }

    /// Lets running nodes that can reach each other meet, and hear which other ones they have met.
    pub(super) fn meet(&mut self) {
        let running = |id: &u64| self.nodes[id].works() && self.paused(*id).is_none();
        let running: Vec<u64> = self.nodes.keys().copied().filter(running).collect();
        let now = self.now;
        let hears = |one: u64, other: u64| !self.network.cut.contains(&(other, one));
        for one in running.iter().copied() {
            for other in running.iter().copied().filter(|other| *other != one) {
                let contacts = &mut self.contacts.0;
                if hears(one, other) {
                    let contact = contacts.entry((one, other)).or_insert(Contact::at(now));
                    if now - contact.last > HEARD {
                        contact.since = now;
                    }
                    (contact.last, contact.told) = (now, now);
                } else if running
                    .iter()
                    .any(|by| hears(one, *by) && hears(*by, other))
                    && let Some(contact) = contacts.get_mut(&(one, other))
                {
                    contact.told = now;
                }
            }
        }
    }

    /// The members as one of them sees them. Sometimes it is wrong about one.
    pub(super) fn members(&mut self, observer: u64) -> Vec<MemberInfo> {
        let now = self.now;
        let mut members = Vec::new();
        for (replica, node) in self.nodes.iter().filter(|(_, node)| node.member) {
            let known = self.contacts.0.entry((observer, *replica));
            let Contact { since, last, told } = if *replica == observer {
                Contact {
                    since: node.started_at,
                    ..Contact::at(now)
                }
            } else {
                *known.or_insert(Contact::at(now))
            };
            let wrong = self.calm.is_none() && self.random.random_bool(WRONG_VERDICT);
            members.push(MemberInfo {
                replica: *replica,
                node: node.id(),
                operator: format!("operator-{}", node.site % 4),
                grid_zone: format!("zone-{}", node.site % 3),
                country: format!("country-{}", node.site % 3),
                alive: !wrong && now - told <= AWAY,
                heard: !wrong && now - last <= HEARD,
                steady: !wrong && now - last <= HEARD && since + STEADY < now,
                leaving: node.leaving,
                cordoned: node.cordoned,
                far: node.site.is_multiple_of(2),
            });
        }
        members
    }

    pub(super) fn paused(&self, node: u64) -> Option<u64> {
        let until = self.nodes.get(&node)?.paused_until;
        (until > self.now).then_some(until)
    }

    /// The settings of a node since its last start.
    fn settings(&self, replica: u64) -> Settings {
        let node = &self.nodes[&replica];
        Settings {
            replica,
            groups: self.groups().len() as u32,
            election_ticks: 6,
            heartbeat_ticks: 3,
            boot: node.boot,
            lives: node.lives,
            seed: replica * 7919 + node.boot,
            compact_entries: (self.compact_entries, self.compact_entries),
            compact_entries_together: 0,
            compact_bytes: 64 * 1024,
            kept_entries: self.kept_entries,
            round_bytes: self.round_bytes,
            piece_bytes: self.piece_bytes,
            data_bytes_max: usize::MAX,
            counters: Arc::clone(&self.counters),
        }
    }

    /// Opens the files of a node, and checks that they have what it had.
    fn open(&mut self, replica: u64) -> Result<Result<Files, DiskError>, String> {
        let node = &self.nodes[&replica];
        let directory = Box::new(Arc::clone(&node.directory));
        let opened = Disk::open_in(directory, Path::new("simulated"), owner(node.id()));
        if let Ok((_, logs)) = &opened {
            self.checks.read_back(replica, logs)?;
        }
        Ok(opened)
    }

    pub(super) fn start(&mut self, replica: u64) -> Result<(), String> {
        let Some(node) = self.nodes.get_mut(&replica) else {
            return Ok(());
        };
        if node.boot == 0 {
            create_in(&*node.directory, owner(node.id())).map_err(|_| "no catalog".to_owned())?;
        }
        (node.boot, node.lives) = (node.boot + 1, 0);
        node.directory.limit_slices(SLICE);
        node.directory.limit_segments(SEGMENT);
        let (boot, settings) = (node.boot, self.settings(replica));
        let opened = self.open(replica)?;
        let started = match opened.and_then(|(disk, logs)| Replica::new(settings, disk, logs)) {
            Ok(started) => started,
            Err(error) => return self.refuse_to_start(replica, error),
        };
        let process = Process {
            watched: Watched::begin(&started.core.groups),
            replica: started,
            pending: Vec::new(),
            closing: Vec::new(),
            telling: false,
            arriving: Vec::new(),
            shown: None,
        };
        let now = self.now;
        if let Some(node) = self.nodes.get_mut(&replica) {
            // The process is taken out for each step.
            node.process = Some(Box::new(process));
            (node.started_at, node.paused_until) = (now, 0);
        }
        self.checks.restarted(replica);
        let tick = self.random.random_range(1..TICK);
        self.schedule(
            tick,
            Event::Tick {
                node: replica,
                boot,
            },
        );
        let members = self.members(replica);
        self.step(replica, |replica| {
            replica.set_members(members);
            Ok(())
        })?;
        self.tell_members();
        Ok(())
    }

    fn refuse_to_start(&mut self, replica: u64, error: DiskError) -> Result<(), String> {
        match error {
            // The power failed again during the start.
            DiskError::Io(_) | DiskError::Unread(_) => self.stop(replica, true),
            DiskError::Full(_) => self.stop(replica, false),
            // The node reports it and serves nothing.
            DiskError::Damaged { .. } | DiskError::Foreign { .. }
                if self.nodes[&replica].flipped =>
            {
                self.lose_files(replica);
            }
            error => {
                return Err(format!(
                    "replica {replica} does not open its files: {error}"
                ));
            }
        }
        Ok(())
    }

    /// Removes a replica permanently. Its node may return.
    pub(super) fn lose_files(&mut self, replica: u64) {
        if let Some(node) = self.nodes.get_mut(&replica) {
            (node.process, node.lost) = (None, true);
        }
        let after = self.added.random_range(LOST_FOR);
        self.schedule(after, Event::Readmit { node: replica });
    }

    /// The node returns with its key and an empty catalog, as another replica, because the promises
    /// of the lost one are unknown. The others hear of it within a second.
    pub(super) fn readmit(&mut self, lost: u64) -> Result<(), String> {
        // After the faults it would not catch up in time.
        if self.calm.is_some() {
            return Ok(());
        }
        let Some(node) = self.nodes.get_mut(&lost) else {
            return Ok(());
        };
        (node.member, node.left) = (false, true);
        let node = Node::new(&mut self.added, node.site, true);
        self.newest_replica += 1;
        self.nodes.insert(self.newest_replica, node);
        self.readmitted += 1;
        self.start(self.newest_replica)
    }

    /// The disk is full: the process ends, or waits for room as the program does
    /// (`Engine::wait_for_room`), and looks once a second.
    fn run_out_of_room(&mut self, own: u64, mut process: Box<Process>) {
        if self.added.random_bool(0.5) {
            return self.stop(own, false);
        }
        // Clients that wait for an answer get an error.
        let groups = std::mem::take(&mut process.replica.core.groups);
        let maps = groups.into_iter().map(|(id, group)| (id, group.machine));
        process.shown = Some(maps.collect());
        self.wait_for_room(own, process);
    }

    fn wait_for_room(&mut self, own: u64, process: Box<Process>) {
        if let Some(node) = self.nodes.get_mut(&own) {
            node.process = Some(process);
        }
        self.schedule(SECOND, Event::Restart { node: own });
    }

    /// Opens the files of a process that waits for room, if there is some.
    pub(super) fn open_again(&mut self, own: u64) -> Result<(), String> {
        let Some(node) = self.nodes.get_mut(&own) else {
            return Ok(());
        };
        let Some(mut process) = node.process.take_if(|process| process.shown.is_some()) else {
            return Ok(());
        };
        node.lives += 1;
        let shown = process.shown.take().unwrap_or_default();
        let (settings, members) = (self.settings(own), self.members(own));
        let replica = &mut process.replica;
        let opened = self.open(own)?;
        match opened.and_then(|files| replica.open_again(settings, files, members, &shown)) {
            Ok(()) => {}
            Err(DiskError::Full(_)) => {
                process.shown = Some(shown);
                self.wait_for_room(own, process);
                return Ok(());
            }
            Err(error) => return self.refuse_to_start(own, error),
        }
        for (id, map) in &shown {
            let group = replica.core.groups.get(id);
            let applied = group.map_or(0, |group| group.machine.read().applied);
            let before = map.read().applied;
            if applied < before {
                return Err(format!(
                    "{before} entries of {id} could be read at replica {own}, and {applied} when it had opened its files again"
                ));
            }
        }
        process.watched.reset_watchers(&process.replica.core.groups);
        self.checks.restarted(own);
        if let Some(node) = self.nodes.get_mut(&own) {
            node.process = Some(process);
        }
        self.step(own, |_| Ok(()))
    }

    /// The process ends, and starts again after a while.
    pub(super) fn stop(&mut self, replica: u64, power: bool) {
        let wait = self.random.random_range(100_000..8 * SECOND);
        let wait = if self.calm.is_some() { wait / 8 } else { wait };
        let Some(node) = self.nodes.get_mut(&replica) else {
            return;
        };
        node.process = None;
        node.paused_until = 0;
        if power {
            node.directory.power_cut();
        }
        self.schedule(wait, Event::Restart { node: replica });
    }

    pub(super) fn tell_members(&mut self) {
        let nodes: Vec<(u64, u64)> = self
            .nodes
            .iter()
            .map(|(id, node)| (*id, node.boot))
            .collect();
        for (node, boot) in nodes {
            let after = self.random.random_range(1_000..SECOND);
            self.schedule(after, Event::Members { node, boot });
        }
    }

    pub(super) fn on_tick(&mut self, node: u64, boot: u64) -> Result<(), String> {
        let running = |node: &&Node| node.boot == boot && node.process.is_some();
        let Some(tick) = self.nodes.get(&node).filter(running).map(|node| node.tick) else {
            return Ok(());
        };
        let pause = self.paused(node).map(|until| until - self.now);
        let known = self.nodes.get_mut(&node).map(|node| &mut node.missed);
        let missed = known.map_or(0, |known| {
            std::mem::replace(known, pause.map_or(0, |pause| *known + pause / tick))
        });
        self.schedule(pause.unwrap_or(tick), Event::Tick { node, boot });
        if pause.is_some() {
            return Ok(());
        }
        self.step(node, |replica| {
            replica.core.pauses.note(missed);
            replica.tick();
            Ok(())
        })
    }

    pub(super) fn on_frame(&mut self, to: u64, from: NodeId, frame: Frame) -> Result<(), String> {
        let meanwhile = self.random.random_bool(MEANWHILE);
        let running = self.nodes.get_mut(&to);
        let process = running.and_then(|node| node.process.as_mut());
        if let Some(process) = process.filter(|_| meanwhile) {
            process.arriving.push((from, frame));
            let boot = self.nodes[&to].boot;
            let soon = self.random.random_range(0..HELD_FOR);
            self.schedule(soon, Event::More { node: to, boot });
            return Ok(());
        }
        self.step(to, |replica| {
            replica.receive(from, frame);
            Ok(())
        })
    }

    /// A waiting input is taken. Here it is empty.
    pub(super) fn on_more(&mut self, node: u64, boot: u64) -> Result<(), String> {
        if let Some(until) = self.paused(node) {
            self.schedule(until - self.now, Event::More { node, boot });
            return Ok(());
        }
        if self.nodes.get(&node).is_none_or(|node| node.boot != boot) {
            return Ok(());
        }
        self.step(node, |_| Ok(()))
    }

    /// The deferral of commit notices ends.
    pub(super) fn on_tell(&mut self, node: u64, boot: u64) -> Result<(), String> {
        if let Some(until) = self.paused(node) {
            self.schedule(until - self.now, Event::Tell { node, boot });
            return Ok(());
        }
        let running = self.nodes.get_mut(&node).filter(|node| node.boot == boot);
        let Some(process) = running.and_then(|node| node.process.as_mut()) else {
            return Ok(());
        };
        process.telling = false;
        self.step(node, |replica| {
            replica.end_deferral();
            Ok(())
        })
    }

    /// Ends the round that a node has begun, if there is one, before it gets anything else.
    pub(super) fn end_round(&mut self, own: u64) -> Result<(), String> {
        let process = self.nodes.get(&own).and_then(|node| node.process.as_ref());
        if process.is_some_and(|process| process.replica.core.early_round.writes.is_some()) {
            self.step(own, |_| Ok(()))?;
        }
        Ok(())
    }

    /// Gives something to a node and runs its rounds.
    pub(super) fn step(
        &mut self,
        own: u64,
        give: impl FnOnce(&mut Replica) -> Result<(), DiskError>,
    ) -> Result<(), String> {
        let Some(mut process) = self
            .nodes
            .get_mut(&own)
            .and_then(|node| node.process.take())
        else {
            return Ok(());
        };
        if process.shown.is_some() {
            // It refuses requests and hears nothing.
            process.arriving.clear();
            self.answer_pending(&mut process);
            if let Some(node) = self.nodes.get_mut(&own) {
                node.process = Some(process);
            }
            return Ok(());
        }
        let mut sent = Sent {
            frames: Vec::new(),
            fast_path: process.replica.fast_path(),
            arriving: std::mem::take(&mut process.arriving),
            more: self.random.random_bool(MORE),
            cut_off: self.calm.is_none() && self.random.random_bool(CUT_OFF),
            watched: &process.watched,
            changed: Vec::new(),
        };
        let replica = &mut process.replica;
        if !sent.arriving.is_empty() && self.random.random_bool(0.5) {
            replica.idle(|| sent.acknowledge());
        }
        let begun = replica.core.early_round.writes.is_some();
        let only = !begun && sent.arriving.is_empty() && self.random.random_bool(BEGUN);
        let ended = if begun {
            replica.rounds(&mut sent)
        } else {
            Ok(())
        };
        let given = ended.and_then(|()| give(replica));
        let mut worked = given.and_then(|()| {
            if only {
                replica.begin_only(&mut sent)
            } else {
                replica.rounds(&mut sent)
            }
        });
        for (from, frame) in std::mem::take(&mut sent.arriving) {
            if worked.is_ok() {
                replica.receive(from, frame);
                worked = replica.rounds(&mut sent);
            }
        }
        let Sent {
            frames, changed, ..
        } = sent;
        let rests = frames.is_empty() && changed.is_empty();
        self.changed.note(&changed);
        let took = self.work_time(own);
        for (to, frame) in frames {
            self.checks.sent(&frame)?;
            self.send(own, to, &frame, took)?;
        }
        if let Some(group) = process.replica.core.failed.keys().next() {
            return Err(format!("the replica of {group} at {own} panicked"));
        }
        match worked {
            Ok(()) => {
                // Between the halves of a round, a snapshot may be in the log but not in the map.
                let whole = process.replica.core.early_round.writes.is_none();
                if whole {
                    self.checks.look(&process.replica)?;
                }
                if whole && (!rests || self.order.is_multiple_of(QUIET_CHECKED)) {
                    let files = self.nodes[&own].directory.bytes();
                    Checks::bounded(&process.replica, files)?;
                }
                self.answer_pending(&mut process);
                self.answer_closing(&mut process)?;
                let tell = process.replica.has_deferred() && !process.telling;
                process.telling |= tell;
                let Some(node) = self.nodes.get_mut(&own) else {
                    return Ok(());
                };
                let boot = node.boot;
                let holds = process.replica.has_leftovers()
                    || process.replica.core.early_round.writes.is_some();
                node.process = Some(process);
                if holds {
                    let soon = self.random.random_range(0..HELD_FOR);
                    self.schedule(soon, Event::More { node: own, boot });
                }
                if tell {
                    self.schedule(DEFERRAL_MAX, Event::Tell { node: own, boot });
                }
                Ok(())
            }
            Err(error) => self.fail(own, process, error),
        }
    }

    /// The files failed during a step.
    fn fail(
        &mut self,
        own: u64,
        mut process: Box<Process>,
        error: DiskError,
    ) -> Result<(), String> {
        // Earlier answers remain valid.
        self.answer_pending(&mut process);
        match error {
            DiskError::Io(_) | DiskError::Unread(_) => {
                // Either the process ends, or the whole machine.
                let power = self.random.random_bool(0.7);
                self.nodes[&own].directory.never_fail();
                self.stop(own, power);
            }
            DiskError::Full(_) => self.run_out_of_room(own, process),
            error => return Err(format!("replica {own}: {error}")),
        }
        Ok(())
    }

    /// The time by which a slow disk delays what a step sends, and everything after it.
    fn work_time(&mut self, own: u64) -> u64 {
        let now = self.now;
        let Some(node) = self.nodes.get_mut(&own).filter(|node| node.slow.0 > now) else {
            return 0;
        };
        let took = node.slow.1;
        node.paused_until = node.paused_until.max(now + took);
        took
    }
}

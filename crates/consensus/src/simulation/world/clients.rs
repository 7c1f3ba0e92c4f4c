//! The clients. Each does one operation after another.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use krake_model::ids::GroupId;
use krake_model::revision::Revision;
use krake_model::time::Timestamp;
use rand::RngExt as _;
use tokio::sync::oneshot;

use super::faults::UNDATED;
use super::nodes::Process;
use super::{Event, SECOND, World};
use crate::command::{Command, Expect, Operation as Step, ProposeError, RequestId};
use crate::group::Group;
use crate::planted::{self, Bug};
use crate::proposal::{Origin, Outcome, Proposal};
use crate::replica::{PURGE_KEY, Replica};
use crate::simulation::history::{Asked, Got, Operation, Value, linearizable};

/// The time for which a client waits for one node.
const ATTEMPT: u64 = SECOND;
/// The time for which a client repeats an operation.
const PATIENCE: u64 = 6 * SECOND;
/// The time within which everything works again after the last fault.
const RECOVERY: u64 = 5 * SECOND;
/// Operations on a key after which its history is checked and forgotten.
const PART: usize = 300;
/// Operations without a result that are remembered for one key. Older ones have taken effect by
/// now, or never will.
const UNKNOWN_MAX: usize = 12;
/// The probability that a write arrives again much later, because it was left in a connection.
const STRAY: f64 = 0.05;
/// The longest delay of such a write.
const STRAY_FOR: u64 = 8 * SECOND;
/// The time at which wall clocks begin: 2026-01-01.
const EPOCH_MS: i64 = 1_767_225_600_000;

#[derive(Debug, Clone, Copy)]
pub(super) enum Answer {
    Written(Revision),
    Conflict,
    Read(Value, Revision),
    /// Ask this node, or any.
    Elsewhere(Option<u64>),
    Unknown,
    /// The result of an earlier attempt is forgotten. The group was at this revision.
    Forgotten(Revision),
}

enum PendingAcks {
    Write(oneshot::Receiver<Outcome>),
    Read(oneshot::Receiver<()>, GroupId, String),
}

/// A request to close the stamps of a group.
pub(super) struct Closing {
    group: GroupId,
    at: Revision,
    answer: oneshot::Receiver<u64>,
}

pub(super) struct Pending {
    client: usize,
    attempt: u64,
    waiting: PendingAcks,
}

/// A write that arrives very late. No client waits for its answer.
#[derive(Debug)]
pub(super) struct Stray {
    to: u64,
    group: GroupId,
    command: Command,
    origin: Origin,
}

struct Current {
    key: (GroupId, String),
    asked: Asked,
    expect: Expect,
    request: RequestId,
    place: usize,
    attempt: u64,
    until: u64,
    /// The node that it asks, unless it knows the leader.
    home: Option<u64>,
    /// The revision of the first node that was asked, at that time.
    since: Option<Revision>,
    /// An earlier attempt without an answer may have taken effect.
    open: bool,
}

#[derive(Default)]
pub(super) struct Client {
    current: Option<Current>,
    /// The last value and revision of each key that the client has seen.
    seen: BTreeMap<(GroupId, String), (Value, Revision)>,
}

impl Client {
    pub(super) const fn waits(&self) -> bool {
        self.current.is_some()
    }
}

impl World<'_> {
    pub(super) fn think(&mut self, client: usize) {
        let groups = self.groups();
        let group = groups[self.random.random_range(0..groups.len())];
        let key = match self.random.random_range(0..self.scenario.keys) {
            // One group purges again and again, which also moves the entries of all others.
            1 if group == groups[0] => (group, PURGE_KEY.to_owned()),
            number => (group, format!("key-{number}")),
        };
        let kind = self.random.random_range(0..10);
        let value = self.next_value;
        let seen = self.clients[client].seen.get(&key).copied();
        let (asked, expect) = match (kind, seen) {
            (0..4, _) => (Asked::Read, Expect::Any),
            (4..7, Some((from, revision))) => {
                let expect = if from == 0 {
                    Expect::Absent
                } else {
                    Expect::Revision(revision)
                };
                (Asked::CompareAndSet { from, to: value }, expect)
            }
            _ => (Asked::Write(value), Expect::Any),
        };
        if asked != Asked::Read {
            self.next_value += 1;
        }
        let request = RequestId::from_number(u128::from(self.next_attempt) << 64 | 1);
        let operations = self.history.entry(key.clone()).or_default();
        operations.push(Operation {
            asked,
            invoked: self.order,
            returned: None,
        });
        self.clients[client].current = Some(Current {
            key,
            asked,
            expect,
            request,
            place: operations.len() - 1,
            attempt: 0,
            until: self.now + PATIENCE,
            home: None,
            since: None,
            open: false,
        });
        self.order += 1;
        self.attempt(client, None, 0);
    }

    /// Whether everything has had the time to work again on every member. Clients then stay with
    /// their node, as in the program. Before that, a client without an answer asks another node.
    fn is_recovered(&self) -> bool {
        self.calm.is_some_and(|since| self.now >= since + RECOVERY)
    }

    fn attempt(&mut self, client: usize, to: Option<u64>, pause: u64) {
        let members: Vec<u64> = self
            .nodes
            .iter()
            .filter(|(_, node)| node.member && !node.lost)
            .map(|(id, _)| *id)
            .collect();
        let mut home = members[self.random.random_range(0..members.len())];
        let attempt = self.next_attempt;
        self.next_attempt += 1;
        let stays = self.is_recovered();
        if let Some(current) = &mut self.clients[client].current {
            current.attempt = attempt;
            let known = current.home.filter(|id| stays && members.contains(id));
            home = known.unwrap_or(home);
            current.home = Some(home);
        }
        let to = to.filter(|id| members.contains(id)).unwrap_or(home);
        let after = pause + self.random.random_range(200..5_000);
        self.schedule(
            after,
            Event::Ask {
                client,
                attempt,
                to,
            },
        );
        self.schedule(pause + ATTEMPT, Event::Late { client, attempt });
    }

    /// The time on the clock of a node.
    pub(super) fn shown(&self, node: u64) -> Timestamp {
        let (clock, drift) = self.nodes.get(&node).map_or((0, 0), |n| (n.clock, n.drift));
        let shown = (self.now / 1000) as i64 * (1000 + drift) / 1000 + clock;
        Timestamp::from_millis(EPOCH_MS + shown)
    }

    pub(super) fn ask(&mut self, client: usize, attempt: u64, to: u64) -> Result<(), String> {
        if let Some(until) = self.paused(to) {
            self.schedule(
                until - self.now,
                Event::Ask {
                    client,
                    attempt,
                    to,
                },
            );
            return Ok(());
        }
        self.end_round(to)?;
        let now = self.shown(to);
        let Some(current) = &mut self.clients[client].current else {
            return Ok(());
        };
        if current.attempt != attempt {
            return Ok(());
        }
        let process = self.nodes.get(&to).and_then(|node| node.process.as_ref());
        let undated = current.since.is_none() && planted::has(Bug::FirstAttemptUndated);
        if let (None, Some(process)) = (current.since, process) {
            let group = process.replica.core.groups.get(&current.key.0);
            let revision = group.map(|group| group.machine.read().last_stamp);
            current.since = Some(revision.unwrap_or(Revision::NONE));
        }
        let since = if undated {
            UNDATED
        } else {
            current.since.unwrap_or_default()
        };
        let (group, key) = current.key.clone();
        let (request, expect, asked) = (current.request, current.expect, current.asked);
        // Clients with an even number use the same site.
        let submitted = client.is_multiple_of(2);
        let origin = Origin {
            replica: if submitted { 2 } else { to },
            submitted,
            since,
        };
        let mut waiting = None;
        let mut written = None;
        let give = |replica: &mut Replica| {
            waiting = Some(match asked {
                Asked::Read => {
                    let (sender, receiver) = oneshot::channel();
                    replica.read(group, sender);
                    PendingAcks::Read(receiver, group, key)
                }
                Asked::Write(value) | Asked::CompareAndSet { to: value, .. } => {
                    let (sender, receiver) = oneshot::channel();
                    let operations = vec![Step::Put {
                        key,
                        value: Bytes::copy_from_slice(&value.to_le_bytes()),
                        expect,
                    }];
                    let command = Command {
                        request,
                        operations,
                    };
                    written = Some((group, command.clone()));
                    let proposal = Proposal {
                        group,
                        command,
                        origin,
                        reply: sender,
                    };
                    replica.propose(proposal, now);
                    PendingAcks::Write(receiver)
                }
            });
        };
        // The request has to be registered before the node works, since it may be answered at once.
        let Some(node) = self.nodes.get_mut(&to) else {
            return Ok(());
        };
        let Some(process) = &mut node.process else {
            return Ok(());
        };
        give(&mut process.replica);
        if let Some(waiting) = waiting {
            process.pending.push(Pending {
                client,
                attempt,
                waiting,
            });
        }
        if let Some((group, command)) = written
            && self.calm.is_none()
            && self.random.random_bool(STRAY)
        {
            let members: Vec<u64> = self.nodes.keys().copied().collect();
            let stray = Stray {
                to: members[self.random.random_range(0..members.len())],
                group,
                command,
                origin,
            };
            let after = self.random.random_range(0..STRAY_FOR);
            self.schedule(after, Event::Stray(Box::new(stray)));
        }
        self.step(to, |_| Ok(()))
    }

    pub(super) fn stray(&mut self, stray: Box<Stray>) -> Result<(), String> {
        if let Some(until) = self.paused(stray.to) {
            self.schedule(until - self.now, Event::Stray(stray));
            return Ok(());
        }
        let now = self.shown(stray.to);
        self.step(stray.to, |replica| {
            let proposal = Proposal {
                group: stray.group,
                command: stray.command,
                origin: stray.origin,
                reply: oneshot::channel().0,
            };
            replica.propose(proposal, now);
            Ok(())
        })
    }

    pub(super) fn answer_pending(&mut self, process: &mut Process) {
        let mut answers = Vec::new();
        process.pending.retain_mut(|pending| {
            let answer = match &mut pending.waiting {
                PendingAcks::Write(reply) => match reply.try_recv() {
                    Err(oneshot::error::TryRecvError::Empty) => return true,
                    Err(oneshot::error::TryRecvError::Closed) => Answer::Elsewhere(None),
                    Ok(Outcome::NotLeader(leader)) => Answer::Elsewhere(leader),
                    Ok(Outcome::Done(Ok(committed))) => Answer::Written(committed.revision),
                    Ok(Outcome::Done(Err(ProposeError::Conflict { .. }))) => Answer::Conflict,
                    Ok(Outcome::Done(Err(ProposeError::Forgotten { newest, .. }))) => {
                        Answer::Forgotten(newest)
                    }
                    Ok(Outcome::Done(Err(_))) => Answer::Unknown,
                },
                PendingAcks::Read(reply, group, key) => match reply.try_recv() {
                    Err(oneshot::error::TryRecvError::Empty) => return true,
                    Err(oneshot::error::TryRecvError::Closed) => Answer::Elsewhere(None),
                    Ok(()) => {
                        let group = process.replica.core.groups.get(group);
                        let entry = group.and_then(|group| group.machine.read().get(key).cloned());
                        entry.map_or(Answer::Read(0, Revision::NONE), |entry| {
                            let mut value = [0; 8];
                            value.copy_from_slice(&entry.value);
                            Answer::Read(u64::from_le_bytes(value), entry.modified)
                        })
                    }
                },
            };
            answers.push((pending.client, pending.attempt, answer));
            false
        });
        for (client, attempt, answer) in answers {
            let after = self.random.random_range(200..5_000);
            self.schedule(
                after,
                Event::Answer {
                    client,
                    attempt,
                    answer,
                },
            );
        }
    }

    pub(super) fn answer(&mut self, client: usize, attempt: u64, answer: Answer) {
        let Some(current) = &mut self.clients[client].current else {
            return;
        };
        if current.attempt != attempt {
            return;
        }
        current.open |= matches!(answer, Answer::Elsewhere(_) | Answer::Unknown);
        let open = current.open && !planted::has(Bug::LostAnswerIgnored);
        let got = match answer {
            Answer::Written(_) => Got::Done,
            Answer::Conflict => Got::Conflict,
            Answer::Read(value, _) => Got::Value(value),
            Answer::Elsewhere(_) | Answer::Unknown if self.now < current.until => {
                let to = match answer {
                    Answer::Elsewhere(to) => to,
                    _ => None,
                };
                let pause = self.random.random_range(10_000..60_000);
                self.attempt(client, to, pause);
                return;
            }
            // It had no effect, and no other node was asked, so it counts as a new request.
            Answer::Forgotten(newest) if !open && self.now < current.until => {
                current.since = current.since.max(Some(newest));
                self.attempt(client, None, 0);
                return;
            }
            Answer::Elsewhere(_) | Answer::Unknown | Answer::Forgotten(_) => {
                self.find_stuck(client, answer);
                self.finish(client, None);
                return;
            }
        };
        if let Answer::Written(revision) | Answer::Read(_, revision) = answer {
            self.newest = self.newest.max(revision);
        }
        let seen = match (answer, current.asked) {
            (Answer::Read(value, revision), _) => Some((value, revision)),
            (
                Answer::Written(revision),
                Asked::Write(value) | Asked::CompareAndSet { to: value, .. },
            ) => Some((value, revision)),
            _ => None,
        };
        let key = current.key.clone();
        if let Some(seen) = seen {
            self.clients[client].seen.insert(key, seen);
        } else {
            self.clients[client].seen.remove(&key);
        }
        self.finish(client, Some(got));
    }

    /// Long after the last fault, every request must get an answer, even if that is "not
    /// remembered".
    fn find_stuck(&mut self, client: usize, answer: Answer) {
        let Some(current) = &self.clients[client].current else {
            return;
        };
        let begun = current.until - PATIENCE;
        let calm_for = self.calm.map_or(0, |since| begun.saturating_sub(since));
        if calm_for > RECOVERY && !matches!(answer, Answer::Forgotten(_)) {
            let (group, key) = &current.key;
            self.stuck = Some(format!(
                "{key} in {group} was asked for {:.1} s after the last fault and there was no answer",
                calm_for as f64 / SECOND as f64
            ));
        }
    }

    fn finish(&mut self, client: usize, got: Option<Got>) {
        let Some(current) = self.clients[client].current.take() else {
            return;
        };
        self.order += 1;
        let returned = got.map(|got| (self.order, got));
        if let Some(operations) = self.history.get_mut(&current.key) {
            operations[current.place].returned = returned;
        }
        if let Some(Got::Value(value)) = got {
            self.cut(&current.key, current.place, value);
        }
        // No operation begins in the last part of the time without faults.
        let end = |since| since + self.scenario.calm_ms / 2 * 1000;
        if self.calm.is_none_or(|since| self.now < end(since)) {
            let lull = self.lull_until.saturating_sub(self.now);
            let after = lull + self.random.random_range(1_000..400_000);
            self.schedule(after, Event::Think { client });
        }
    }

    /// Checks a long history in parts. Where a read was alone, its result is the effect of all
    /// earlier operations, apart from those without a result whose values were never found: these
    /// may still take effect.
    fn cut(&mut self, key: &(GroupId, String), place: usize, value: Value) {
        let asked_now = |client: &Client| client.current.as_ref().is_some_and(|c| c.key == *key);
        let Some(operations) = self.history.get_mut(key) else {
            return;
        };
        let read = operations[place];
        let alone = operations
            .iter()
            .filter_map(|operation| operation.returned)
            .filter(|(at, _)| *at > read.invoked)
            .count()
            == 1;
        if operations.len() < PART || !alone || self.clients.iter().any(asked_now) {
            return;
        }
        if !linearizable(operations) {
            let (group, key) = key;
            self.wrong = Some(format!(
                "the history of {key} in {group} is not linearizable"
            ));
            return;
        }
        let seen: BTreeSet<Value> = operations.iter().filter_map(Operation::saw).collect();
        let (answered, unknown): (Vec<Operation>, Vec<Operation>) = std::mem::take(operations)
            .into_iter()
            .partition(|operation| operation.returned.is_some());
        let open =
            |operation: &Operation| operation.puts().is_some_and(|value| !seen.contains(&value));
        let count = unknown.len();
        operations.extend(unknown.into_iter().filter(open));
        let old = operations.len().saturating_sub(UNKNOWN_MAX);
        operations.drain(..old);
        self.given_up += count - operations.len();
        self.answered += answered.len();
        if let (true, Some((returned, _))) = (value != 0, read.returned) {
            // It must not count twice.
            self.answered -= 1;
            operations.push(Operation::found(value, read.invoked, returned));
        }
    }

    /// Closes the stamps up to the newest revision that a client has seen.
    pub(super) fn close(&mut self) -> Result<(), String> {
        let next = self.random.random_range(20_000..400_000);
        let lull = self.lull_until.saturating_sub(self.now);
        self.schedule(lull + next, Event::Close);
        let groups = self.groups();
        let group = groups[self.random.random_range(0..groups.len())];
        let at = self.newest;
        let leading: Vec<u64> = self
            .nodes
            .iter()
            .filter(|(id, node)| {
                let groups = node.process.as_ref().map(|p| &p.replica.core.groups);
                let group = groups.and_then(|groups| groups.get(&group));
                group.is_some_and(Group::is_leader) && self.paused(**id).is_none()
            })
            .map(|(id, _)| *id)
            .collect();
        if leading.is_empty() {
            return Ok(());
        }
        let to = leading[self.random.random_range(0..leading.len())];
        self.end_round(to)?;
        let (sender, answer) = oneshot::channel();
        if let Some(process) = self
            .nodes
            .get_mut(&to)
            .and_then(|node| node.process.as_mut())
        {
            process.replica.close(group, at, sender);
            process.closing.push(Closing { group, at, answer });
        }
        self.step(to, |_| Ok(()))
    }

    pub(super) fn answer_closing(&mut self, process: &mut Process) -> Result<(), String> {
        for mut closing in std::mem::take(&mut process.closing) {
            match closing.answer.try_recv() {
                Ok(last) => {
                    self.closed += 1;
                    self.checks.closed(closing.group, closing.at, last)?;
                }
                Err(oneshot::error::TryRecvError::Empty) => process.closing.push(closing),
                Err(oneshot::error::TryRecvError::Closed) => {}
            }
        }
        Ok(())
    }
}

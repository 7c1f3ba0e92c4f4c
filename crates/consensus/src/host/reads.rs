//! Reads from this node's replicas: local ones, linearizable ones after a barrier, and watches.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use krake_model::codec::CodecError;
use krake_model::ids::GroupId;
use krake_model::revision::Revision;
use parking_lot::RwLock;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{broadcast, oneshot};

use super::{Host, RETRY_PAUSE_MAX, Staleness};
use crate::command::ReadError;
use crate::engine::Input;
use crate::follow::{Compacted, Following, KeptChanges, Past};
use crate::machine::{Batch, Entry, Machine};

/// Selects entries of a group.
#[derive(Debug, Clone, Copy)]
pub struct Part<'a> {
    /// The prefix of their keys.
    pub prefix: &'a str,
    /// Only entries after this key, whether it exists or not.
    pub after: Option<&'a str>,
    /// The number of entries to return. Further ones are only counted.
    pub most: usize,
}

impl<'a> Part<'a> {
    /// All entries whose key starts with `prefix`.
    pub const fn all(prefix: &'a str) -> Self {
        Self {
            prefix,
            after: None,
            most: usize::MAX,
        }
    }

    fn take<'e>(&self, mut entries: impl Iterator<Item = (&'e String, &'e Entry)>) -> Listed {
        Listed {
            entries: entries.by_ref().take(self.most).map(owned).collect(),
            more: entries.count(),
        }
    }
}

/// Entries that were read.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Listed {
    /// The entries, in key order.
    pub entries: Vec<(String, Entry)>,
    /// The number of further entries after them.
    pub more: usize,
}

fn owned((key, entry): (&String, &Entry)) -> (String, Entry) {
    (key.clone(), entry.clone())
}

impl Host {
    pub(super) fn machine(&self, group: GroupId) -> Option<Arc<RwLock<Machine>>> {
        self.shared.machines.read().get(&group).cloned()
    }

    /// Whether the replica of a group failed on this node. It takes no part until the node opens
    /// its files again.
    pub fn has_failed(&self, group: GroupId) -> bool {
        let status = self.shared.status.borrow();
        status.get(&group).is_some_and(|status| status.failed)
    }

    /// Checks that this node has a replica of each of these groups, and has received its data.
    /// Otherwise a key that is not found is unknown, not absent.
    ///
    /// # Errors
    /// [`ReadError::UnknownGroup`] names the first missing group.
    pub fn check_here(&self, groups: &[GroupId]) -> Result<(), ReadError> {
        // Every group begins with a snapshot.
        let here = |group: GroupId| {
            let machine = self.machine(group);
            machine.is_some_and(|machine| machine.read().applied > 0)
        };
        match groups.iter().find(|group| !here(**group)) {
            Some(group) => Err(ReadError::UnknownGroup { group: *group }),
            None => Ok(()),
        }
    }

    /// Reads one key from this node's replica, which may be behind.
    pub fn get(&self, group: GroupId, key: &str) -> Option<Entry> {
        self.machine(group)?.read().get(key).cloned()
    }

    /// Reads all entries whose key starts with `prefix` from this node's replica, in key order.
    /// Also returns the group's newest revision at that moment.
    pub fn list(&self, group: GroupId, prefix: &str) -> (Vec<(String, Entry)>, Revision) {
        let (listed, revision) = self.list_part(group, Part::all(prefix));
        (listed.entries, revision)
    }

    /// Like [`Self::list`], but reads only a part of the entries.
    pub fn list_part(&self, group: GroupId, part: Part<'_>) -> (Listed, Revision) {
        let Some(machine) = self.machine(group) else {
            return (Listed::default(), Revision::NONE);
        };
        let machine = machine.read();
        let listed = part.take(machine.range(part.prefix, part.after));
        (listed, machine.last_stamp)
    }

    /// The first key after `after`, of those that start with `prefix`.
    pub fn next_key(&self, group: GroupId, prefix: &str, after: Option<&str>) -> Option<String> {
        let machine = self.machine(group)?;
        let machine = machine.read();
        machine
            .range(prefix, after)
            .next()
            .map(|(key, _)| key.clone())
    }

    /// Like [`Self::list_part`], but as of revision `at`. The caller has to make sure that this
    /// node has everything up to it, see [`Self::close`].
    ///
    /// # Errors
    /// [`Compacted`] if the changes after `at` are not kept any more.
    pub async fn list_at(
        &self,
        group: GroupId,
        part: Part<'_>,
        at: Revision,
    ) -> Result<Listed, Compacted> {
        let mut applied = self.shared.feeds.group(group);
        let mut past = Past::at(at, part.prefix, part.after);
        loop {
            let Some(machine) = self.machine(group) else {
                return Ok(Listed::default());
            };
            // Takes most of the changes before it locks the map, and the rest while it holds the
            // lock.
            if machine.read().last_stamp > at {
                self.shared.history.look_back(group, &mut past)?;
            }
            {
                let machine = machine.read();
                let now = machine.range(part.prefix, part.after);
                if machine.last_stamp > past.known {
                    self.shared.history.look_back(group, &mut past)?;
                }
                if machine.last_stamp <= past.known {
                    return Ok(part.take(past.of(now)));
                }
            }
            // The newest changes are applied but not noted yet. That follows at once.
            if let Err(RecvError::Closed) = applied.recv().await {
                return Ok(Listed::default());
            }
        }
    }

    /// The term and data of a group for [`crate::BackupWriter::group`], from this node's replica.
    /// `None` if it has no replica, or no data yet.
    ///
    /// # Errors
    /// If the data is too large for a record.
    pub fn group_backup(&self, group: GroupId) -> Option<Result<(u64, Bytes), CodecError>> {
        let machine = self.machine(group)?;
        self.check_here(&[group]).ok()?;
        let term = self.shared.status.borrow().get(&group)?.term;
        let encoded = machine.read().encode();
        Some(encoded.map(|bytes| (term, bytes.into())))
    }

    /// How far this node's replica of a group may be behind.
    pub fn staleness(&self, group: GroupId) -> Staleness {
        let machine = self.machine(group);
        let index = machine.map_or(0, |machine| machine.read().applied);
        let age = match self.leader(group) {
            Some(leader) if leader == self.shared.replica => Some(Duration::ZERO),
            leader => leader
                .and_then(|leader| self.node_of(leader))
                .and_then(|node| self.shared.heard.lock().complete_at(group, node, index))
                .map(|at| at.elapsed()),
        };
        // Messages of other nodes are not processed while the thread waits for the disk.
        let age = age.filter(|_| !self.is_full());
        let age = age.map(|age| age.max(self.shared.counters.round.age()));
        Staleness { index, age }
    }

    /// The newest revision that this node's replica of a group has applied.
    pub fn revision(&self, group: GroupId) -> Revision {
        self.machine(group)
            .map_or(Revision::NONE, |machine| machine.read().last_stamp)
    }

    /// The number of times that a group was restored from a backup, as far as this node knows.
    pub fn incarnation(&self, group: GroupId) -> u32 {
        self.machine(group)
            .map_or(0, |machine| machine.read().incarnation())
    }

    /// The number of entries and bytes in this node's replica of a group.
    pub fn size(&self, group: GroupId) -> (usize, u64) {
        self.machine(group).map_or((0, 0), |machine| {
            let machine = machine.read();
            (machine.len(), machine.bytes())
        })
    }

    /// Makes the reads after it linearizable: waits until this node's replicas of `groups` have
    /// everything that was committed before the call (`ReadIndex`, Ongaro 2014, §6.4).
    ///
    /// # Errors
    /// [`ReadError::Timeout`] names the first group without an answer.
    pub async fn read_barrier(
        &self,
        groups: &[GroupId],
        timeout: Duration,
    ) -> Result<(), ReadError> {
        let reads = groups.iter().map(|group| {
            let deadline = self.deadline(*group, timeout);
            self.barrier_one(*group, deadline)
        });
        futures::future::try_join_all(reads).await.map(|_| ())
    }

    async fn barrier_one(
        &self,
        group: GroupId,
        deadline: tokio::time::Instant,
    ) -> Result<(), ReadError> {
        loop {
            let (reply, answer) = oneshot::channel();
            if self.is_read_only() {
                return Err(ReadError::DiskFull);
            }
            if self.has_failed(group) {
                return Err(ReadError::UnknownGroup { group });
            }
            let input = self.input(Input::Read(group, reply));
            match tokio::time::timeout_at(deadline, input).await {
                Err(_) => return Err(ReadError::Timeout { group }),
                Ok(taken) if !taken || self.failure().is_some() => return Err(ReadError::Stopped),
                Ok(_) => {}
            }
            match tokio::time::timeout_at(deadline, answer).await {
                Err(_) => return Err(ReadError::Timeout { group }),
                Ok(Ok(())) => return Ok(()),
                // Too many reads wait, or the group is not here yet.
                Ok(Err(_)) => {
                    let wait = tokio::time::Instant::now() + RETRY_PAUSE_MAX;
                    if wait >= deadline {
                        return Err(ReadError::Timeout { group });
                    }
                    tokio::time::sleep_until(wait).await;
                }
            }
        }
    }

    /// Receives every command from now on that may have changed a key under one of these prefixes,
    /// in order within each group. Commands that were applied together arrive together. A receiver
    /// that falls far behind gets `Lagged` and has to read everything again.
    pub fn watch(&self, prefixes: &[&str]) -> broadcast::Receiver<Arc<[Batch]>> {
        self.shared.feeds.prefixes(prefixes)
    }

    /// The changes of a group that this node keeps. After a restart these are the ones after the
    /// group's snapshot.
    ///
    /// To miss nothing, call [`Self::watch`] first. Changes that arrive in both ways are not above
    /// [`KeptChanges::newest`].
    pub fn kept_changes(&self, group: GroupId) -> KeptChanges {
        self.shared.history.kept(group)
    }

    /// The entry of a key as of a revision that this replica has applied. `None` also if the changes
    /// since then are not known.
    pub fn get_at(&self, group: GroupId, key: &str, at: Revision) -> Option<Entry> {
        let current = self.get(group, key).filter(|entry| entry.modified <= at);
        current.or_else(|| self.shared.history.replaced(group, key, at))
    }

    /// Drops old changes from the memory that all groups share. Call it regularly.
    pub fn expire_changes(&self, now: krake_model::Timestamp) {
        self.shared.history.expire(now);
    }

    /// Follows a group: every change after a revision, once and in order. The revision may come
    /// from any node.
    ///
    /// # Errors
    /// [`Compacted`] if this node does not keep changes that old.
    pub fn follow(&self, group: GroupId, after: Revision) -> Result<Following, Compacted> {
        let history = Arc::clone(&self.shared.history);
        Following::new(group, after, history, &self.shared.feeds)
    }
}

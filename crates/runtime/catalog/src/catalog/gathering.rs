//! Lets the commands of controllers share log entries while a group gets many of them.
//!
//! Each entry costs every replica a message, a flush and a round of its watches. A command still
//! succeeds or fails by itself: one whose condition does not hold leaves the entry.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use krake_consensus::command::OPERATIONS_MAX;
use krake_consensus::{Operation, ProposeError};
use krake_model::GroupId;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::{Catalog, Proposed};

/// The time between two entries of a busy group.
const GAP: Duration = Duration::from_millis(20);
/// The commands that a group takes at once. After these, it takes one for each [`GAP`].
const BURST: u32 = 16;
/// An entry takes no further command beyond this many bytes.
const BYTES_MAX: usize = 256 * 1024;

/// Which limit of a group applies to a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Limit {
    /// That of [`Catalog::submit`].
    OfUsers,
    /// That of [`Catalog::propose`].
    WithReserve,
}

type Lane = (GroupId, Limit);
type Waiting = (Vec<Operation>, oneshot::Sender<Proposed>);

#[derive(Debug, Default)]
struct Pace {
    /// When the lane will have spent a [`GAP`] on each of its recent entries.
    paid: Option<Instant>,
    waiting: Vec<Waiting>,
}

/// The pace of each lane.
#[derive(Debug, Default)]
pub(super) struct Lanes(Mutex<BTreeMap<Lane, Pace>>);

/// Takes the first command, and those that fit into one entry with it.
fn take_entry(waiting: &mut Vec<Waiting>) -> Vec<Waiting> {
    let (mut keys, mut bytes) = (BTreeSet::new(), 0);
    let fits = |(operations, _): &mut Waiting| {
        let own = operations.iter().map(|one| one.key().to_owned());
        let size = operations.iter().map(Operation::bytes).sum::<usize>();
        let fits = keys.is_empty()
            || keys.len() + operations.len() <= OPERATIONS_MAX
                && bytes + size <= BYTES_MAX
                && operations.iter().all(|one| !keys.contains(one.key()));
        if fits {
            keys.extend(own);
            bytes += size;
        }
        fits
    };
    waiting.extract_if(.., fits).collect()
}

impl Catalog {
    /// Commits operations together. In a busy group, they wait a moment and get the same revision as
    /// other commands.
    pub async fn gather(
        &self,
        group: GroupId,
        limit: Limit,
        operations: Vec<Operation>,
    ) -> Proposed {
        let (lane, now) = ((group, limit), Instant::now());
        let sent = {
            let mut lanes = self.lanes.0.lock();
            let Pace { paid, waiting } = lanes.entry(lane).or_default();
            let due = paid.map_or(now, |paid| paid.max(now)) + GAP;
            if waiting.is_empty() && due <= now + GAP * BURST {
                *paid = Some(due);
                Err(operations)
            } else {
                if waiting.is_empty() {
                    *paid = Some(now + GAP * (BURST + 1));
                    self.tasks
                        .spawn_once("catalog::gather", self.clone().flush(lane));
                }
                let (sender, receiver) = oneshot::channel();
                waiting.push((operations, sender));
                Ok(receiver)
            }
        };
        match sent {
            Ok(answer) => answer.await.unwrap_or(Err(ProposeError::Stopped)),
            Err(operations) => self.write(lane, operations).await,
        }
    }

    async fn write(&self, (group, limit): Lane, operations: Vec<Operation>) -> Proposed {
        match limit {
            Limit::OfUsers => self.submit(group, operations).await,
            Limit::WithReserve => self.propose(group, operations).await,
        }
    }

    async fn flush(self, lane: Lane) {
        tokio::time::sleep(GAP).await;
        let mut waiting = std::mem::take(&mut self.lanes.0.lock().entry(lane).or_default().waiting);
        let entries =
            std::iter::from_fn(|| (!waiting.is_empty()).then(|| take_entry(&mut waiting)));
        futures::future::join_all(entries.map(|entry| self.commit(lane, entry))).await;
    }

    async fn commit(&self, lane: Lane, mut entry: Vec<Waiting>) {
        while !entry.is_empty() {
            let all = entry.iter().flat_map(|(operations, _)| operations).cloned();
            let result = self.write(lane, all.collect()).await;
            let is_own = |(operations, _): &mut Waiting| match &result {
                Err(ProposeError::Conflict { key, .. }) => {
                    operations.iter().any(|one| one.key() == key)
                }
                _ => true,
            };
            let is_unclear = entry.len() > 1
                && matches!(
                    result,
                    Err(ProposeError::Full { .. } | ProposeError::Invalid(_))
                );
            if is_unclear {
                // Nothing was written, and only some of the commands may be the reason.
                for (operations, sender) in entry {
                    let _ = sender.send(self.write(lane, operations).await);
                }
                return;
            }
            for (_, sender) in entry.extract_if(.., is_own) {
                // An error only means that the caller has gone.
                let _ = sender.send(result.clone());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use krake_consensus::Expect;

    use super::*;
    use crate::catalog::put;

    fn command(keys: &[&str], bytes: usize) -> Waiting {
        let write = |key: &&str| put(*key, vec![0; bytes].into(), Expect::Any);
        (keys.iter().map(write).collect(), oneshot::channel().0)
    }

    #[test]
    fn an_entry_has_each_key_once_and_a_limited_size() {
        let mut waiting = vec![
            command(&["a", "b"], 1),
            command(&["b"], 1),
            command(&["c"], BYTES_MAX),
            command(&["d"], 1),
        ];
        let mut next = || {
            let all = take_entry(&mut waiting)
                .into_iter()
                .flat_map(|(operations, _)| operations);
            String::from_iter(all.map(|one| one.key().to_owned()))
        };
        assert_eq!([next(), next(), next()], ["abd", "b", "c"]);
    }
}

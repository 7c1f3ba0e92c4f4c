//! The audit trail in the catalog.
//!
//! The record of a write is part of the write's own command, so there is never one without the
//! other. Records of requests that write nothing are collected, and committed once a second.

use std::sync::Arc;
use std::time::Duration;

use krake_access::audit::{Record, Verdict};
use krake_consensus::{Expect, Operation, Part, ProposeError};
use krake_model::{GroupId, Timestamp};
use krake_node_catalog::catalog::{self, Catalog, put};
use krake_node_catalog::clock::now;
use krake_node_catalog::records::{self, AUDIT, REFUSED};
use parking_lot::Mutex;
use tracing::{debug, warn};

/// Records that all shards keep together.
const KEPT: usize = 20_000;
/// Records that the meta group keeps, and as many refusals. They are counted apart, so that a
/// stranger cannot push the records of writes out.
const KEPT_IN_META: usize = 5_000;
/// Records that one shard keeps at least.
const KEPT_MIN: usize = 100;
/// Records of one command, and the most that wait for one.
const AT_ONCE: usize = 250;
/// Time between two commits of collected records.
const INTERVAL: Duration = Duration::from_secs(1);
/// Old records are removed after this many intervals.
const TRIMMED_EVERY: usize = 5;

tokio::task_local! {
    static CURRENT: Record;
}

/// Does the work of a request. Its [`command`]s get this record.
pub async fn during<T>(record: Record, work: impl Future<Output = T>) -> T {
    CURRENT.scope(record, work).await
}

fn key_at(prefix: &str, time: Timestamp) -> String {
    format!("{prefix}{:013}", time.as_millis())
}

fn operation(record: Record) -> Operation {
    let prefix = match record.verdict {
        Verdict::Allowed => AUDIT,
        Verdict::Refused => REFUSED,
    };
    let key = format!(
        "{}-{:08x}",
        key_at(prefix, record.time),
        rand::random::<u32>()
    );
    put(key, records::write(&record.bounded()), Expect::Any)
}

/// A command with these operations, and with the record of the current request if there is one.
/// `name` is that of the object, which a request to create it does not have in its path.
pub fn command(mut operations: Vec<Operation>, name: &str) -> Vec<Operation> {
    let record = CURRENT.try_with(|record| Record {
        time: now(),
        name: name.to_owned(),
        ..record.clone()
    });
    operations.extend(record.ok().map(operation));
    operations
}

/// The audit trail, as one node writes and reads it. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Trail {
    catalog: Catalog,
    /// Records that wait for their commit, and the number of those without room.
    waiting: Arc<Mutex<(Vec<Record>, usize)>>,
}

impl Trail {
    /// The trail in this catalog.
    pub fn new(catalog: Catalog) -> Self {
        Self {
            catalog,
            waiting: Arc::default(),
        }
    }

    /// Adds the record of a request that has written nothing. It is committed a moment later.
    pub fn note(&self, record: Record) {
        let (waiting, dropped) = &mut *self.waiting.lock();
        if waiting.len() < AT_ONCE {
            waiting.push(
                Record {
                    time: now(),
                    ..record
                }
                .bounded(),
            );
        } else {
            *dropped += 1;
        }
    }

    /// Commits a record now.
    ///
    /// # Errors
    /// When the meta group has no majority.
    pub async fn commit(&self, record: Record) -> Result<(), ProposeError> {
        self.propose(
            GroupId::META,
            vec![operation(Record {
                time: now(),
                ..record
            })],
        )
        .await
    }

    async fn propose(
        &self,
        group: GroupId,
        operations: Vec<Operation>,
    ) -> Result<(), ProposeError> {
        self.catalog.propose(group, operations).await?;
        Ok(())
    }

    /// The newest `limit` records from `since` on that `selects` accepts, with their ids, oldest
    /// first.
    pub fn read(
        &self,
        since: Timestamp,
        limit: usize,
        selects: impl Fn(&Record) -> bool,
    ) -> Vec<(String, Record)> {
        let mut entries = Vec::new();
        for group in Catalog::all_groups(self.catalog.shards) {
            for prefix in [AUDIT, REFUSED] {
                let after = key_at(prefix, since);
                let part = Part {
                    after: Some(&after),
                    ..Part::all(prefix)
                };
                let found = self.catalog.list_part(group, part).0.entries.into_iter();
                entries.extend(found.map(|(key, entry)| (key[prefix.len()..].to_owned(), entry)));
            }
        }
        entries.sort_by(|(one, _), (other, _)| other.cmp(one));
        let records = entries.into_iter().filter_map(|(id, entry)| {
            let record = catalog::parse(&id, &entry).filter(&selects)?;
            Some((id, record))
        });
        let mut records: Vec<(String, Record)> = records.take(limit).collect();
        records.reverse();
        records
    }

    /// Commits collected records, and removes old ones from the groups that this node leads. Runs
    /// until the program ends.
    pub async fn keep(self) {
        for round in 1..usize::MAX {
            tokio::time::sleep(INTERVAL).await;
            self.flush().await;
            if round % TRIMMED_EVERY == 0
                && let Err(error) = self.trim_all().await
            {
                debug!(%error, "old audit records could not be removed");
            }
        }
    }

    /// Commits the records that wait.
    pub async fn flush(&self) {
        let (waiting, dropped) = std::mem::take(&mut *self.waiting.lock());
        if dropped > 0 {
            warn!(
                dropped,
                "more requests were refused than the audit trail takes"
            );
        }
        let operations: Vec<Operation> = waiting.iter().cloned().map(operation).collect();
        if !operations.is_empty() && self.propose(GroupId::META, operations).await.is_err() {
            for record in waiting {
                let record = serde_json::json!(record).to_string();
                warn!(record, "an audit record may not have reached the catalog");
            }
        }
    }

    async fn trim_all(&self) -> Result<(), ProposeError> {
        let of_shard = (KEPT / usize::from(self.catalog.shards)).max(KEPT_MIN);
        for group in self.catalog.shard_groups() {
            self.trim(group, AUDIT, of_shard).await?;
        }
        self.trim(GroupId::META, AUDIT, KEPT_IN_META).await?;
        self.trim(GroupId::META, REFUSED, KEPT_IN_META).await
    }

    async fn trim(&self, group: GroupId, prefix: &str, kept: usize) -> Result<(), ProposeError> {
        let catalog = &self.catalog;
        let first = |most| {
            catalog
                .list_part(
                    group,
                    Part {
                        most,
                        ..Part::all(prefix)
                    },
                )
                .0
        };
        if !catalog.leads(group) {
            return Ok(());
        }
        let oldest = match first(0).more.saturating_sub(kept) {
            0 => return Ok(()),
            surplus => first(surplus).entries,
        };
        for some in oldest.chunks(AT_ONCE) {
            let deletions = some.iter().map(|(key, _)| Operation::Delete {
                key: key.clone(),
                expect: Expect::Any,
            });
            self.propose(group, deletions.collect()).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::alone;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_oldest_records_go_and_refusals_do_not_push_out_writes() {
        let directory = tempfile::tempdir().unwrap();
        let trail = Trail::new(alone(directory.path()).await.catalog);
        let record = |number: i64, verdict| Record {
            time: Timestamp::from_millis(number),
            verdict,
            ..Record::default()
        };
        let refusals = (2..10).map(|number| record(number, Verdict::Refused));
        let all = refusals.chain([record(1, Verdict::Allowed)]).map(operation);
        trail.propose(GroupId::META, all.collect()).await.unwrap();
        let catalog = &trail.catalog;
        for prefix in [AUDIT, REFUSED] {
            catalog.catch_up(&[GroupId::META]).await.unwrap();
            trail.trim(GroupId::META, prefix, 3).await.unwrap();
        }
        catalog.catch_up(&[GroupId::META]).await.unwrap();
        let times = |since, limit| -> Vec<i64> {
            let found = trail.read(Timestamp::from_millis(since), limit, |_| true);
            found.iter().map(|(_, one)| one.time.as_millis()).collect()
        };
        assert_eq!(times(0, 100), [1, 7, 8, 9]);
        assert_eq!(times(8, 100), [8, 9]);
        assert_eq!(times(0, 1), [9]);
    }
}

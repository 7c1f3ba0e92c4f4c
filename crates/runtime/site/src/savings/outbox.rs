//! Holds a site's records until the catalog has taken them, for example while the site is cut off.
//!
//! The data directory has a copy, because a new process cannot account a pod that has gone.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use krake_consensus::Expect;
use krake_model::GroupId;
use krake_node_catalog::catalog::put;
use krake_node_catalog::records;
use krake_node_federation::datadir::DataDir;
use krake_node_federation::federation::Federation;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tokio::sync::Notify;
use tracing::{debug, warn};

/// The most records that wait.
const WAITING_MAX: usize = 50_000;
/// Records of one command.
const AT_ONCE: usize = 250;
/// A group with more bytes takes no history. The rest of its room is for applications.
const GROUP_BYTES_MAX: u64 = 48 * 1024 * 1024;

/// The copy in the data directory: the time of its sample, and each record's group, key and value.
type Noted = (i64, Vec<(GroupId, String, String)>);

#[derive(Debug, Default)]
pub(super) struct Outbox {
    waiting: Mutex<BTreeMap<GroupId, BTreeMap<String, Bytes>>>,
    due: Notify,
}

impl Outbox {
    /// Takes the records that an earlier process has noted. The catalog has the site's time up to
    /// `accounted`: an older file, such as one from a disk's backup, must not replace that.
    pub(super) fn recover(&self, data: &DataDir, accounted: i64) -> anyhow::Result<()> {
        if let Some(bytes) = data.accounts()? {
            let (at, all): Noted = serde_json::from_slice(&bytes)?;
            let all = all.into_iter().filter(|_| at >= accounted);
            self.add(all.map(|(group, key, value)| (group, key, value.into())));
        }
        Ok(())
    }

    /// Copies the records that wait to the data directory, after the sample of the time `at`.
    pub(super) async fn note(&self, data: &Arc<DataDir>, at: i64) -> anyhow::Result<()> {
        let (waiting, data) = (self.waiting.lock().clone(), Arc::clone(data));
        let write = move || {
            let all = waiting.into_iter().flat_map(|(group, records)| {
                let records = records.into_iter();
                records
                    .map(move |(key, value)| (group, key, String::from_utf8_lossy(&value).into()))
            });
            let noted: Noted = (at, all.collect());
            Ok(data.note_accounts(&serde_json::to_vec(&noted)?)?)
        };
        tokio::task::spawn_blocking(write).await?
    }

    /// The records with this prefix that wait.
    pub(super) fn list<T: DeserializeOwned>(&self, prefix: &str) -> Vec<T> {
        let waiting = self.waiting.lock();
        let all = waiting.values().flatten();
        let all = all.filter(|(key, _)| key.starts_with(prefix));
        all.filter_map(|(key, value)| records::read(key, value).ok())
            .collect()
    }

    /// Adds records, which wait for [`Outbox::send`].
    pub(super) fn add(&self, records: impl IntoIterator<Item = (GroupId, String, Bytes)>) {
        let mut waiting = self.waiting.lock();
        let mut count: usize = waiting.values().map(BTreeMap::len).sum();
        let mut dropped = 0_usize;
        for (group, key, value) in records {
            let of_group = waiting.entry(group).or_default();
            if count < WAITING_MAX || of_group.contains_key(&key) {
                count += usize::from(of_group.insert(key, value).is_none());
            } else {
                dropped += 1;
            }
        }
        if dropped > 0 {
            warn!(
                dropped,
                "the catalog has not taken this site's accounts for a long time, so `krakectl report` will have gaps: run `krakectl doctor`"
            );
        }
    }

    /// Tries to write all records that wait.
    pub(super) fn send(&self) {
        self.due.notify_one();
    }

    /// Writes records until the program ends.
    pub(super) async fn deliver(&self, federation: &Federation) {
        loop {
            self.due.notified().await;
            let groups = federation.catalog.shard_groups().into_iter();
            let all = groups.map(|group| self.deliver_to(federation, group));
            futures::future::join_all(all).await;
        }
    }

    async fn deliver_to(&self, federation: &Federation, group: GroupId) {
        let catalog = &federation.catalog;
        let records = self.waiting.lock().get(&group).cloned();
        let records: Vec<(String, Bytes)> = records.into_iter().flatten().collect();
        for some in records.chunks(AT_ONCE) {
            if catalog.size(group).1 > GROUP_BYTES_MAX {
                return;
            }
            let puts = some.iter();
            let puts = puts.map(|(key, value)| put(key, value.clone(), Expect::Any));
            let command = puts.collect();
            if let Err(error) = catalog.propose(group, command).await {
                debug!(%group, %error, "the site's accounts were not written");
                return;
            }
            let mut waiting = self.waiting.lock();
            let of_group = waiting.entry(group).or_default();
            for (key, value) in some {
                if of_group.get(key) == Some(value) {
                    of_group.remove(key);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_new_process_recovers_the_records_unless_the_catalog_has_a_later_time() {
        let directory = tempfile::tempdir().unwrap();
        let data = Arc::new(DataDir::open(directory.path()).unwrap());
        let recovered = |accounted| {
            let outbox = Outbox::default();
            outbox
                .recover(&data, accounted)
                .map(|()| outbox.list::<u8>("a/"))
        };
        assert_eq!(recovered(0).unwrap(), [0; 0]);
        let outbox = Outbox::default();
        let all = [("a/1", "4"), ("b/1", "5"), ("a/1", "6")];
        outbox.add(all.map(|(key, value)| (GroupId::META, key.into(), value.into())));
        outbox.note(&data, 70).await.unwrap();
        let golden = br#"[70,[[0,"a/1","6"],[0,"b/1","5"]]]"#;
        assert_eq!(data.accounts().unwrap().unwrap(), golden);
        assert_eq!(recovered(70).unwrap(), [6]);
        assert_eq!(recovered(71).unwrap(), [0; 0]);

        let file = directory.path().join("accounts");
        let mut bytes = std::fs::read(&file).unwrap();
        *bytes.iter_mut().find(|byte| **byte == b'6').unwrap() = b'7';
        std::fs::write(file, bytes).unwrap();
        assert!(recovered(70).is_err());
    }
}

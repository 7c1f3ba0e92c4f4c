//! Holds a site's records until the catalog has taken them, for example while the site is cut off.

use std::collections::BTreeMap;

use bytes::Bytes;
use krake_consensus::Expect;
use krake_model::GroupId;
use krake_node_catalog::catalog::put;
use krake_node_catalog::formats;
use krake_node_federation::federation::Federation;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tracing::{debug, warn};

/// The most records that wait.
const WAITING_MAX: usize = 50_000;
/// Records of one command.
const AT_ONCE: usize = 250;
/// A group with more bytes takes no history. The rest of its room is for applications.
const GROUP_BYTES_MAX: u64 = 48 * 1024 * 1024;

#[derive(Debug, Default)]
pub(super) struct Outbox {
    waiting: Mutex<BTreeMap<GroupId, BTreeMap<String, Bytes>>>,
    due: Notify,
}

impl Outbox {
    /// Adds records, and tries to write all that wait.
    pub(super) fn send(&self, records: impl IntoIterator<Item = (GroupId, String, Bytes)>) {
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
        self.due.notify_one();
    }

    /// Writes records until the program ends.
    pub(super) async fn deliver(&self, federation: &Federation) {
        loop {
            self.due.notified().await;
            // Older nodes never remove these records from the groups that they lead.
            if federation.all_read(formats::SAVINGS) {
                let groups = federation.catalog.shard_groups().into_iter();
                let all = groups.map(|group| self.deliver_to(federation, group));
                futures::future::join_all(all).await;
            }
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

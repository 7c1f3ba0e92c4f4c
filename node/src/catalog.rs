//! The catalog as the node uses it: which group holds what, and reading records.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use krake_consensus::{Entry, Expect, Host, Operation};
use krake_model::several::SlotNumber;
use krake_model::{AppKey, Genesis, GroupId, Member, NodeId, Revision};
use serde::de::DeserializeOwned;
use tracing::error;

use crate::records::{self, Assigned, Departure, Gap, Leaving};

/// How long a request waits for a group's leader.
pub const PATIENCE: Duration = Duration::from_secs(10);

/// The groups of this node's federation. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Catalog {
    /// The replicas.
    pub host: Host,
    /// The number of shards.
    pub shards: u16,
}

impl Catalog {
    /// Wraps a host for the federation of `genesis`.
    pub const fn new(host: Host, genesis: &Genesis) -> Self {
        Self {
            host,
            shards: genesis.shard_count,
        }
    }

    /// All shards' groups.
    pub fn shard_groups(&self) -> Vec<GroupId> {
        (0..self.shards).map(GroupId::of_shard).collect()
    }

    /// All groups of a federation with `shards` shards.
    pub fn all_groups(shards: u16) -> Vec<GroupId> {
        std::iter::once(GroupId::META)
            .chain((0..shards).map(GroupId::of_shard))
            .collect()
    }

    /// The group that holds an app.
    pub fn group_of(&self, app: &AppKey) -> GroupId {
        records::group_of(app, self.shards)
    }

    /// The group that holds the accounts of a site.
    pub fn group_of_site(&self, site: &str) -> GroupId {
        self.group_of(&AppKey::new("", site))
    }

    /// Reads a record from this node's replica. A damaged record is logged, and counts as absent.
    pub fn read<T: DeserializeOwned>(&self, group: GroupId, key: &str) -> Option<(T, Entry)> {
        let entry = self.host.get(group, key)?;
        parse(key, &entry).map(|value| (value, entry))
    }

    /// Like [`Catalog::read`], for a record whose absence is a reason to act (I11).
    ///
    /// # Errors
    /// When the record exists and cannot be read. A later version may have written it.
    pub fn find<T: DeserializeOwned>(
        &self,
        group: GroupId,
        key: &str,
    ) -> Result<Option<(T, Entry)>, String> {
        let read = |entry: Entry| match records::read(key, &entry.value) {
            Ok(value) => Ok((value, entry)),
            Err(error) => Err(error.to_string()),
        };
        self.host.get(group, key).map(read).transpose()
    }

    /// The records whose keys are `prefix` and the number of a slot.
    ///
    /// # Errors
    /// When one of them cannot be read.
    pub fn find_slots<T: DeserializeOwned>(
        &self,
        group: GroupId,
        prefix: &str,
    ) -> Result<Vec<(SlotNumber, T, Entry)>, String> {
        let read = |(key, entry): (String, Entry)| {
            let slot = key[prefix.len()..]
                .parse()
                .map_err(|_| format!("`{key}` names no slot"))?;
            let value = records::read(&key, &entry.value).map_err(|error| error.to_string())?;
            Ok((slot, value, entry))
        };
        self.host
            .list(group, prefix)
            .0
            .into_iter()
            .map(read)
            .collect()
    }

    /// The assignments of all slots of an application.
    ///
    /// # Errors
    /// When one of them cannot be read.
    pub fn assignments(&self, app: &AppKey) -> Result<Vec<(SlotNumber, Assigned, Entry)>, String> {
        let (group, key) = (self.group_of(app), records::assign_key(app));
        // The last slot becomes slot 0, so in this order it cannot be missed.
        let mut all = self.find_slots(group, &format!("{key}/"))?;
        all.splice(
            ..0,
            self.find(group, &key)?
                .map(|(assign, entry)| (0, assign, entry)),
        );
        Ok(all)
    }

    /// The assignment that has a copy at a node, or else the first one.
    ///
    /// # Errors
    /// When one of the application's assignments cannot be read.
    pub fn assignment_at(
        &self,
        app: &AppKey,
        node: NodeId,
    ) -> Result<Option<(Assigned, Entry)>, String> {
        let all = self.assignments(app)?.into_iter();
        let best = all.min_by_key(|(_, assign, _)| assign.copy_at(node).is_none());
        Ok(best.map(|(_, assign, entry)| (assign, entry)))
    }

    /// Whether a write at `revision` may be lost, because its group was restored from an older
    /// backup.
    pub fn is_lost(&self, revision: Revision) -> bool {
        let group = GroupId::from_number(revision.group_number());
        let gaps = self.read::<Vec<Gap>>(group, records::RESTORED);
        let gaps = gaps.map(|(gaps, _)| gaps).unwrap_or_default();
        let is_in = |gap: &Gap| gap.after < revision && revision < gap.until;
        gaps.iter().any(is_in)
    }

    /// Reads all records under `prefix`, with their keys.
    pub fn read_all<T: DeserializeOwned>(
        &self,
        group: GroupId,
        prefix: &str,
    ) -> Vec<(String, T, Entry)> {
        let (entries, _) = self.host.list(group, prefix);
        entries
            .into_iter()
            .filter_map(|(key, entry)| parse(&key, &entry).map(|value| (key, value, entry)))
            .collect()
    }

    /// The namespaces of the objects under the prefix of a kind. This looks at one key of each.
    pub fn namespaces_under(&self, group: GroupId, prefix: &str) -> Vec<String> {
        let (mut found, mut after) = (Vec::new(), None);
        while let Some(key) = self.host.next_key(group, prefix, after.as_deref()) {
            let (namespace, _) = records::object_names(&key);
            // `0` follows `/`, so all objects of the namespace have lower keys.
            after = Some(format!("{prefix}{namespace}0"));
            found.push(namespace);
        }
        found
    }

    /// How old this node's state of the groups may be, as far as their leaders have told. `None`:
    /// the age of a group is unknown.
    pub fn age(&self) -> Option<Duration> {
        let mut groups = Self::all_groups(self.shards).into_iter();
        groups.try_fold(Duration::ZERO, |oldest, group| {
            let age = self.host.staleness(group).age?;
            Some(age.max(oldest))
        })
    }

    /// The members, as this node's replica of the meta group has them.
    pub fn members(&self) -> Vec<Member> {
        self.read_all(GroupId::META, records::MEMBERS)
            .into_iter()
            .map(|(_, member, _)| member)
            .collect()
    }

    /// What keeps members from leaving, as this node's replica of the meta group has it. Members
    /// that have only just begun to leave are missing.
    pub fn leave_records(&self) -> BTreeMap<NodeId, Leaving> {
        self.by_node(records::LEAVING)
    }

    /// Members that are leaving and have to give their votes away.
    pub fn giving_votes(&self) -> BTreeSet<NodeId> {
        let noted = self.leave_records().into_iter();
        let giving = noted.filter(|(_, record)| record.gives_votes);
        giving.map(|(node, _)| node).collect()
    }

    /// The members that left, as this node's replica of the meta group has it.
    pub fn departures(&self) -> BTreeMap<NodeId, Departure> {
        self.by_node(records::DEPARTED)
    }

    fn by_node<T: DeserializeOwned>(&self, prefix: &str) -> BTreeMap<NodeId, T> {
        self.read_all::<T>(GroupId::META, prefix)
            .into_iter()
            .filter_map(|(key, record, _)| Some((key.strip_prefix(prefix)?.parse().ok()?, record)))
            .collect()
    }
}

/// The operation that writes a record.
pub(crate) fn put(key: impl Into<String>, value: bytes::Bytes, expect: Expect) -> Operation {
    Operation::Put {
        key: key.into(),
        value,
        expect,
    }
}

/// Reads a record. A damaged record is logged, and counts as absent.
pub fn parse<T: DeserializeOwned>(key: &str, entry: &Entry) -> Option<T> {
    match records::read(key, &entry.value) {
        Ok(value) => Some(value),
        Err(error) => {
            error!(%error, "a record in the catalog is damaged");
            None
        }
    }
}

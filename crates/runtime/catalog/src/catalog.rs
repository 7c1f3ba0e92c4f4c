//! The catalog as the node uses it: which group holds what, and reading records.

mod gathering;
mod watch;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use krake_consensus::{
    Command, Committed, Compacted, Counters, Details, Entry, Expect, GroupStatus, Host,
    KeptChanges, Listed, Operation, Part, ProposeError, ReadError, Staleness,
};
use krake_model::several::SlotNumber;
use krake_model::{AppKey, GroupId, Member, NodeId, Revision};
use serde::de::DeserializeOwned;
use tokio::sync::watch::Receiver;
use tracing::error;

use crate::records::{self, Assigned, Departure, Gap, Home, Key, Leaving, Prefix};
use crate::tasks::Tasks;

pub use self::gathering::Limit;
pub use self::watch::Watch;

/// How long a request waits for a group's leader.
pub const PATIENCE: Duration = Duration::from_secs(10);

/// The groups of this node's federation. Cheap to clone.
///
/// It does not give its [`Host`] away. Only the code that has started the host can change members,
/// transfer leadership or take backups.
#[derive(Debug, Clone)]
pub struct Catalog {
    host: Host,
    /// The number of shards.
    pub shards: u16,
    /// The loops that follow it.
    pub tasks: Tasks,
    lanes: Arc<gathering::Lanes>,
    has_caught_up: Arc<AtomicBool>,
}

/// Passes calls on to the methods of [`Host`] with the same names.
macro_rules! of_host {
    ($(fn $name:ident($($argument:ident: $kind:ty),*) -> $result:ty;)*) => {$(
        #[doc = concat!("See [`Host::", stringify!($name), "`].")]
        pub fn $name(&self, $($argument: $kind),*) -> $result {
            self.host.$name($($argument),*)
        }
    )*};
}

/// The state of this node's replicas, and their entries as bytes.
impl Catalog {
    of_host! {
        fn get(group: GroupId, key: &str) -> Option<Entry>;
        fn get_at(group: GroupId, key: &str, at: Revision) -> Option<Entry>;
        fn list_part(group: GroupId, part: Part<'_>) -> (Listed, Revision);
        fn next_key(group: GroupId, prefix: &str, after: Option<&str>) -> Option<String>;
        fn kept_changes(group: GroupId) -> KeptChanges;
        fn expire_changes(now: krake_model::Timestamp) -> ();
        fn revision(group: GroupId) -> Revision;
        fn purged(group: GroupId) -> Revision;
        fn incarnation(group: GroupId) -> u32;
        fn size(group: GroupId) -> (usize, u64);
        fn staleness(group: GroupId) -> Staleness;
        fn check_here(groups: &[GroupId]) -> Result<(), ReadError>;
        fn has_failed(group: GroupId) -> bool;
        fn counters() -> &Counters;
        fn is_full() -> bool;
        fn is_read_only() -> bool;
        fn leads(group: GroupId) -> bool;
        fn status() -> Receiver<BTreeMap<GroupId, GroupStatus>>;
        fn node_of(replica: u64) -> Option<NodeId>;
        fn member_count() -> usize;
    }

    /// Watches keys from now on. Most parts want a [controller](crate::controller) instead.
    pub fn watch(&self, prefixes: &[&str]) -> Watch {
        let (rounds, shards) = (self.host.watch(prefixes), self.shards);
        Watch { rounds, shards }
    }

    /// The entries under a prefix.
    pub fn list(&self, group: GroupId, prefix: &str) -> Vec<(String, Entry)> {
        self.host.list(group, prefix).0
    }

    /// See [`Host::list_at`].
    pub async fn list_at(
        &self,
        group: GroupId,
        part: Part<'_>,
        at: Revision,
    ) -> Result<Listed, Compacted> {
        self.host.list_at(group, part, at).await
    }

    /// See [`Host::details`].
    pub async fn details(&self, time: Duration) -> Option<Details> {
        self.host.details(time).await
    }

    /// See [`Host::close`].
    pub async fn close(
        &self,
        groups: &[GroupId],
        at: Revision,
        time: Duration,
    ) -> Result<(), ReadError> {
        self.host.close(groups, at, time).await
    }

    /// Waits until this node's replicas have everything that was committed before.
    pub async fn catch_up(&self, groups: &[GroupId]) -> Result<(), ReadError> {
        self.catch_up_within(groups, PATIENCE).await
    }

    /// The same with another time limit.
    pub async fn catch_up_within(
        &self,
        groups: &[GroupId],
        time: Duration,
    ) -> Result<(), ReadError> {
        self.host.read_barrier(groups, time).await
    }

    /// Catches up with all shards, unless that has been done since the node's start. Until then,
    /// each may lack its last write, however old: the log has a commit only with the next write.
    pub async fn catch_up_once(&self, time: Duration) -> Result<(), ReadError> {
        if !self.has_caught_up.load(Ordering::Acquire) {
            self.catch_up_within(&self.shard_groups(), time).await?;
            self.has_caught_up.store(true, Ordering::Release);
        }
        Ok(())
    }

    /// Commits operations together. They may use the reserve of a full group.
    pub async fn propose(&self, group: GroupId, operations: Vec<Operation>) -> Proposed {
        self.propose_within(group, operations, PATIENCE).await
    }

    /// The same with another time limit.
    pub async fn propose_within(
        &self,
        group: GroupId,
        operations: Vec<Operation>,
        time: Duration,
    ) -> Proposed {
        let command = Command::new(operations);
        self.host.propose(group, command, time).await
    }

    /// Commits operations of a user, which a full group refuses.
    pub async fn submit(&self, group: GroupId, operations: Vec<Operation>) -> Proposed {
        let command = Command::new(operations);
        self.host.submit(group, command, PATIENCE).await
    }

    /// Stops this node's replicas.
    pub async fn stop(&self) {
        self.host.stop().await;
    }
}

type Proposed = Result<Committed, ProposeError>;

/// Groups and records.
impl Catalog {
    /// Wraps a host for a federation with so many shards.
    pub fn new(host: Host, shards: u16) -> Self {
        Self {
            host,
            shards,
            tasks: Tasks::default(),
            lanes: Arc::default(),
            has_caught_up: Arc::default(),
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

    /// The entry of a record in this node's replica.
    pub fn entry<T>(&self, key: &Key<T>) -> Option<Entry> {
        self.get(key.home.group(self.shards), key)
    }

    /// The entries of a set of records, with their keys.
    pub fn entries<T>(&self, prefix: &Prefix<T>) -> Vec<(String, Entry)> {
        let list = |group| self.list(group, &prefix.text);
        match &prefix.home {
            Some(home) => list(home.group(self.shards)),
            None => self.shard_groups().into_iter().flat_map(list).collect(),
        }
    }

    /// Reads a record from this node's replica. A damaged record is logged, and counts as absent.
    pub fn read<T: DeserializeOwned>(&self, key: &Key<T>) -> Option<(T, Entry)> {
        let entry = self.entry(key)?;
        parse(key, &entry).map(|value| (value, entry))
    }

    /// Like [`Catalog::read`], for a record whose absence is a reason to act (I11).
    ///
    /// # Errors
    /// When the record exists and cannot be read. A later version may have written it.
    pub fn find<T: DeserializeOwned>(&self, key: &Key<T>) -> Result<Option<(T, Entry)>, String> {
        let read = |entry: Entry| match records::read(key, &entry.value) {
            Ok(value) => Ok((value, entry)),
            Err(error) => Err(error.to_string()),
        };
        self.entry(key).map(read).transpose()
    }

    /// The records whose keys are `prefix` and the number of a slot.
    ///
    /// # Errors
    /// When one of them cannot be read.
    pub fn find_slots<T: DeserializeOwned>(
        &self,
        prefix: &Prefix<T>,
    ) -> Result<Vec<(SlotNumber, T, Entry)>, String> {
        let read = |(key, entry): (String, Entry)| {
            let slot = key[prefix.text.len()..]
                .parse()
                .map_err(|_| format!("`{key}` names no slot"))?;
            let value = records::read(&key, &entry.value).map_err(|error| error.to_string())?;
            Ok((slot, value, entry))
        };
        self.entries(prefix).into_iter().map(read).collect()
    }

    /// The assignments of all slots of an application.
    ///
    /// # Errors
    /// When one of them cannot be read.
    pub fn assignments(&self, app: &AppKey) -> Result<Vec<(SlotNumber, Assigned, Entry)>, String> {
        let key = records::assign_key(app);
        // The last slot becomes slot 0, so in this order it cannot be missed.
        let mut all = self.find_slots(&key.as_prefix().join("/"))?;
        all.splice(
            ..0,
            self.find(&key)?.map(|(assign, entry)| (0, assign, entry)),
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
        let gaps = self.read::<Vec<Gap>>(&Key::new(Home::Group(group), records::RESTORED));
        let gaps = gaps.map(|(gaps, _)| gaps).unwrap_or_default();
        let is_in = |gap: &Gap| gap.after < revision && revision < gap.until;
        gaps.iter().any(is_in)
    }

    /// Reads all records under `prefix`, with their keys.
    pub fn read_all<T: DeserializeOwned>(&self, prefix: &Prefix<T>) -> Vec<(String, T, Entry)> {
        self.entries(prefix)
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

    /// How long a group has had no leader. `None` also if it has no working replica here.
    pub fn leaderless_for(&self, group: GroupId) -> Option<Duration> {
        self.host.vacant_for(group)
    }

    /// The members, as this node's replica of the meta group has them.
    pub fn members(&self) -> Vec<Member> {
        self.read_all(&records::members())
            .into_iter()
            .map(|(_, member, _)| member)
            .collect()
    }

    /// What keeps members from leaving, as this node's replica of the meta group has it. Members
    /// that have only just begun to leave are missing.
    pub fn leave_records(&self) -> BTreeMap<NodeId, Leaving> {
        self.by_node(&records::leaving())
    }

    /// Members that are leaving and have to give their votes away.
    pub fn giving_votes(&self) -> BTreeSet<NodeId> {
        let noted = self.leave_records().into_iter();
        let giving = noted.filter(|(_, record)| record.gives_votes);
        giving.map(|(node, _)| node).collect()
    }

    /// The members that left, as this node's replica of the meta group has it.
    pub fn departures(&self) -> BTreeMap<NodeId, Departure> {
        self.by_node(&records::departed())
    }

    fn by_node<T: DeserializeOwned>(&self, prefix: &Prefix<T>) -> BTreeMap<NodeId, T> {
        self.read_all(prefix)
            .into_iter()
            .filter_map(|(key, record, _)| {
                Some((key.strip_prefix(&prefix.text)?.parse().ok()?, record))
            })
            .collect()
    }
}

/// The operation that writes a record.
pub fn put(key: impl Into<String>, value: bytes::Bytes, expect: Expect) -> Operation {
    Operation::Put {
        key: key.into(),
        value,
        expect,
    }
}

/// The condition that a record is still this entry, or still absent.
pub fn as_read(entry: Option<&Entry>) -> Expect {
    entry.map_or(Expect::Absent, |entry| Expect::Revision(entry.modified))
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

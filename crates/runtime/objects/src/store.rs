//! Stores the API's objects in the catalog.

pub(crate) mod account;
mod ahead;
mod copies;
pub mod derived;
mod follow;
pub mod history;
pub mod notes;
pub(crate) mod removals;
pub mod restored;
mod room;
pub mod sealed;
#[cfg(test)]
mod tests;

use krake_node_catalog::catalog::Limit;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use async_trait::async_trait;
use itertools::Itertools as _;
use krake_consensus::{Compacted, Entry, Expect, Listed, Operation, Part, ProposeError, ReadError};
use krake_kube_api::merge::Merge;
use krake_kube_api::store::{modified, set_revision};
use krake_kube_api::{
    ApiError, EventLog, Freshness, Kind, LazyObject, Listing, Room, Scope, Staleness, Store,
};
use krake_model::kinds::{KINDS, Storage, descriptor};
use krake_model::{AppKey, GroupId, Revision, Viewed as _, plain};
use krake_node_catalog::catalog::{self, Catalog, PATIENCE};
use krake_node_catalog::kinds::access::QUOTAS;
use krake_node_catalog::kinds::resource;
use krake_node_catalog::records;
use krake_node_catalog::turns::Turns;
use krake_node_federation::audit;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::Notify;
use tokio::time::Instant;

use self::ahead::Ahead;
use self::follow::follow;
use crate::quota::{Denial, Quotas};

pub use self::room::Writer;

/// The room for events of watches over all shards. The shards' own logs together get as much, and
/// so does the meta group's. A client that was cut off for a while can continue from these events
/// without listing everything again.
const KEPT: Room = Room {
    events: 10_000,
    bytes: 32 * 1024 * 1024,
};
/// The least room for events of one shard, for watches within it.
const KEPT_OF_GROUP_MIN: Room = Room {
    events: 64,
    bytes: 2 * 1024 * 1024,
};

/// How long a list of one plain object waits for the newest state, although it accepts any.
const CUT_TIME: Duration = Duration::from_secs(2);

/// Adds data to objects that is not committed, such as a site's newest report.
pub trait Overlay: Send + Sync + 'static {
    /// Changes a copy of the committed object for display.
    fn add(&self, plural: &str, object: &mut Value);
}

/// Adds the usage to quotas, hides notes, and leaves the rest to another overlay.
struct WithUsage(Arc<Quotas>, Arc<dyn Overlay>);

impl Overlay for WithUsage {
    fn add(&self, plural: &str, object: &mut Value) {
        // A holder needs the note to check the tag, and hides it afterwards.
        if !krake_seal::whole::has_tag(object) {
            notes::hide(plural, object);
        }
        match plural {
            QUOTAS => object["status"] = self.0.status(object),
            _ => self.1.add(plural, object),
        }
    }
}

/// Whether the objects of a kind are in the meta group.
fn is_in_meta(kind: &Kind) -> bool {
    descriptor(&resource(kind))
        .is_some_and(|kind| matches!(kind.storage, Storage::Federation | Storage::Rights))
}

/// Whether the objects of a kind are plain objects.
fn is_plain(kind: &Kind) -> bool {
    plain::is_custom_group(&kind.group) || plain::kind_of_plural(&kind.plural).is_some()
}

/// The API's objects in the catalog, and the events for watches.
pub struct CatalogStore {
    catalog: Catalog,
    /// Events of all shards, in one order.
    events: EventLog,
    /// Events of each group, which do not wait for those of other groups.
    group_events: BTreeMap<GroupId, EventLog>,
    merge: Mutex<Merge>,
    /// The revision of each group up to which changes were known when the store was made.
    known: BTreeMap<GroupId, Revision>,
    /// The revision up to which the stamps of all shards are closed.
    closed: AtomicU64,
    /// The newest revision when the store was made. As long as `closed` is lower, it does not cover
    /// what was written before.
    found: u64,
    /// Notified when a client asks for events.
    wanted: Arc<Notify>,
    overlay: Arc<dyn Overlay>,
    ahead: Ahead,
    /// Whether a client has asked for a kind of which Applications show objects. Until then, no
    /// events are made of their manifests.
    watches_derived: AtomicBool,
    /// The large writes of each namespace and group.
    turns: Turns,
    /// The quotas that applications must keep.
    pub quotas: Arc<Quotas>,
}

/// Key prefixes of the objects that can be watched.
static WATCHED: LazyLock<Vec<String>> = LazyLock::new(|| {
    let stored = KINDS.iter().filter(|kind| kind.storage != Storage::Plain);
    stored
        .map(|kind| format!("{}/", kind.plural))
        .unique()
        .chain([records::OBJECTS.to_owned()])
        .collect()
});

/// Other records in the meta group. They are followed so that a quiet watch of sites gets their
/// revisions, too.
const META_RECORDS: [&str; 12] = [
    records::RECOVERY_KEY,
    records::PROOFS,
    records::TRUSTED_OPERATOR,
    records::SEALS,
    krake_node_catalog::level::KEY,
    records::MEMBERS,
    records::LEAVING,
    records::DEPARTED,
    records::TOKENS,
    records::NEXT_REPLICA,
    records::ADMIN_HASH,
    records::OPERATORS_LIMITED,
];

impl std::fmt::Debug for CatalogStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CatalogStore").finish_non_exhaustive()
    }
}

impl CatalogStore {
    /// Makes a store. Its watches can continue from any revision whose later changes the catalog
    /// has.
    pub fn new(catalog: Catalog, overlay: Arc<dyn Overlay>) -> Arc<Self> {
        let followed: Vec<&str> = WATCHED
            .iter()
            .map(String::as_str)
            .chain(META_RECORDS)
            .chain([records::COPIES])
            .collect();
        let batches = catalog.watch(&followed);
        let groups = Catalog::all_groups(catalog.shards);
        let of_shard = Room {
            events: (KEPT.events / groups.len()).max(KEPT_OF_GROUP_MIN.events),
            bytes: (KEPT.bytes / groups.len()).max(KEPT_OF_GROUP_MIN.bytes),
        };
        let (mut group_events, mut known) = (BTreeMap::new(), BTreeMap::new());
        let (mut floor, mut past) = (0, Vec::new());
        for group in groups {
            let kept = catalog.kept_changes(group);
            let is_shard = group != GroupId::META;
            if is_shard {
                floor = kept.floor.number().max(floor);
            }
            let room = if is_shard { of_shard } else { KEPT };
            group_events.insert(group, EventLog::new(room, kept.floor.number()));
            known.insert(group, kept.newest);
            past.push((group, kept.changes));
        }
        let found = newest(&catalog, &catalog.shard_groups());
        let quotas = Arc::new(Quotas::new(catalog.clone()));
        let store = Arc::new(Self {
            catalog,
            found,
            events: EventLog::new(KEPT, floor),
            group_events,
            merge: Mutex::new(Merge::new(KEPT)),
            known,
            closed: AtomicU64::new(0),
            wanted: Arc::default(),
            overlay: Arc::new(WithUsage(Arc::clone(&quotas), overlay)),
            quotas,
            ahead: Ahead::default(),
            watches_derived: AtomicBool::new(false),
            turns: Turns::default(),
        });
        for (group, changes) in past {
            for change in changes {
                store.take_changes(group, change.revision, &change.changes);
            }
        }
        store
            .catalog
            .tasks
            .spawn("store", follow(Arc::downgrade(&store), batches));
        store
    }

    /// Lists several groups as they were at one moment, and returns the revision of that moment.
    async fn cut(
        &self,
        groups: &[GroupId],
        part: Part<'_>,
    ) -> Result<(Vec<Listed>, Revision), ApiError> {
        let catalog = &self.catalog;
        let deadline = Instant::now() + PATIENCE;
        let left = || deadline.saturating_duration_since(Instant::now());
        loop {
            let closed = |at| async move {
                let stamp = Revision::from_number(at);
                let closed = catalog.close(groups, stamp, left()).await;
                closed.map_err(|error| read_error(&error))
            };
            let mut at = newest(&self.catalog, groups);
            closed(at).await?;
            // Everything that was committed before the request is here now, but may have higher
            // revisions.
            let now = newest(&self.catalog, groups);
            if now > at {
                at = now;
                closed(at).await?;
            }
            self.closed.fetch_max(at, Ordering::Relaxed);
            let at = Revision::from_number(at);
            // This fails only if very much was written meanwhile.
            if let Ok(found) = self.list_at(groups, part, at).await {
                // Before the first write it is 0, from which Argo CD cannot start a watch. No write
                // has the revision 1.
                return Ok((found, at.max(Revision::from_number(1))));
            }
        }
    }

    /// Lists this node's state of several groups as of the newest closed revision, from which a
    /// watch can continue.
    ///
    /// Without a usable closed revision, the list has the current state, and a watch may repeat
    /// some of it. That is so while a shard prevents closing, before anything was closed, and when
    /// the changes since that revision are no longer kept.
    async fn local(
        &self,
        groups: &[GroupId],
        part: Part<'_>,
    ) -> Result<(Vec<Listed>, Revision), ApiError> {
        let catalog = &self.catalog;
        catalog
            .check_here(groups)
            .map_err(|error| read_error(&error))?;
        let closed = Revision::from_number(self.closed.load(Ordering::Relaxed));
        if self.events.check_flow().is_ok()
            && closed.number() >= self.found
            && let Ok(found) = self.list_at(groups, part, closed).await
        {
            return Ok((found, closed));
        }
        let mut found = Vec::new();
        for group in groups {
            found.push(self.list_now(*group, part).await.0);
        }
        Ok((found, closed))
    }

    /// Lists this node's newest state of a group.
    async fn list_now(&self, group: GroupId, part: Part<'_>) -> (Listed, Revision) {
        let (listed, at) = self.catalog.list_part(group, part);
        (
            copies::complete(&self.catalog, (group, part), (listed, at)).await,
            at,
        )
    }

    /// Lists each of these groups as of a revision up to which they are closed.
    async fn list_at(
        &self,
        groups: &[GroupId],
        part: Part<'_>,
        at: Revision,
    ) -> Result<Vec<Listed>, Compacted> {
        let mut found = Vec::new();
        for group in groups {
            let listed = self.catalog.list_at(*group, part, at).await?;
            found.push(copies::complete(&self.catalog, (*group, part), (listed, at)).await);
        }
        Ok(found)
    }

    fn group(&self, kind: &Kind, namespace: Option<&str>, name: &str) -> GroupId {
        let namespace = namespace.unwrap_or_default();
        match is_in_meta(kind) {
            true => GroupId::META,
            false if is_plain(kind) => self.catalog.group_of(&plain::app_of(namespace)),
            false => self.catalog.group_of(&records::app_of(namespace, name)),
        }
    }

    /// The groups that can have objects of a kind.
    fn groups(&self, kind: &Kind, scope: Scope<'_>) -> Vec<GroupId> {
        match (kind.plural.as_str(), scope.namespace, scope.name) {
            _ if is_in_meta(kind) => vec![GroupId::META],
            _ if derived::has(kind) => {
                self.watches_derived.store(true, Ordering::Relaxed);
                self.catalog.shard_groups()
            }
            (_, Some(namespace), Some(name)) => vec![self.group(kind, Some(namespace), name)],
            _ => self.catalog.shard_groups(),
        }
    }

    /// Whether this node certainly has everything of the groups up to `revision`.
    fn has(&self, groups: &[GroupId], revision: u64) -> bool {
        let closed = if groups.contains(&GroupId::META) {
            0 // Only shards are closed.
        } else {
            self.closed.load(Ordering::Relaxed)
        };
        let own = match groups {
            // A group's own revisions arrive in order.
            [group] if Revision::from_number(revision).group_number() == group.number() => {
                self.catalog.revision(*group).number()
            }
            _ => 0,
        };
        own.max(closed) >= revision
    }

    async fn freshen(&self, groups: &[GroupId], freshness: Freshness) -> Result<(), ApiError> {
        let catalog = &self.catalog;
        let fresh = match freshness {
            Freshness::Any => catalog.check_here(groups),
            Freshness::AtLeast(revision) if self.has(groups, revision) => Ok(()),
            Freshness::Latest | Freshness::AtLeast(_) => catalog.catch_up(groups).await,
        };
        fresh.map_err(|error| read_error(&error))?;
        self.check_kept(freshness)
    }

    /// Refuses a revision that may have been lost when an older backup was restored.
    fn check_kept(&self, freshness: Freshness) -> Result<(), ApiError> {
        match freshness {
            Freshness::AtLeast(revision)
                if self.catalog.is_lost(Revision::from_number(revision)) =>
            {
                Err(ApiError::gone(format!(
                    "what was written at resourceVersion {revision} may be lost, because the federation was restored from an older backup. Read without a resourceVersion"
                )))
            }
            _ => Ok(()),
        }
    }

    /// Waits until this node's state of the groups is as new as requested. Returns how old it may
    /// be, or `None` when the latest state was requested.
    ///
    /// # Errors
    /// When the state cannot be confirmed, with advice.
    pub async fn read(
        &self,
        groups: &[GroupId],
        freshness: Freshness,
    ) -> Result<Option<Staleness>, ApiError> {
        // Computed before the read, so that the read is at least as new as this says.
        let staleness = (freshness != Freshness::Latest).then(|| self.staleness_of(groups));
        self.freshen(groups, freshness).await?;
        Ok(staleness)
    }

    fn staleness_of(&self, groups: &[GroupId]) -> Staleness {
        let all = groups.iter().map(|group| self.catalog.staleness(*group));
        let all: Vec<krake_consensus::Staleness> = all.collect();
        let ages: Option<Vec<Duration>> = all.iter().map(|one| one.age).collect();
        // A list over several groups lacks what is not closed yet.
        let waits = match groups {
            [_] => None,
            _ => {
                let closed = self.closed.load(Ordering::Relaxed);
                self.merge.lock().waits_since(closed)
            }
        };
        let waits = waits.map(|since| since.elapsed());
        Staleness {
            age: ages.and_then(|ages| ages.into_iter().chain(waits).max()),
            index: match all[..] {
                [one] => Some(one.index),
                _ => None,
            },
        }
    }

    /// Waits until everything of the groups up to `at` is here, and nothing below it can follow.
    /// Fails if `at` is higher than all committed revisions: a client's claim must not move the
    /// stamps.
    async fn reach(&self, groups: &[GroupId], at: Revision) -> Result<(), ApiError> {
        if self.has(groups, at.number()) {
            return Ok(());
        }
        let catalog = &self.catalog;
        let deadline = Instant::now() + PATIENCE;
        let left = || deadline.saturating_duration_since(Instant::now());
        let newest = || newest(&self.catalog, &Catalog::all_groups(self.catalog.shards));
        if newest() < at.number() {
            let read = catalog.catch_up_within(groups, left()).await;
            read.map_err(|error| read_error(&error))?;
        }
        if newest() < at.number() {
            return Err(ApiError::too_new(at.number(), newest()));
        }
        let closed = catalog.close(groups, at, left()).await;
        closed.map_err(|error| read_error(&error))?;
        if groups == self.catalog.shard_groups() {
            self.closed.fetch_max(at.number(), Ordering::Relaxed);
        }
        Ok(())
    }

    /// Makes a list of the entries that were found in each group, in order and as they are shown.
    fn listing(
        &self,
        kind: &Kind,
        scope: Scope<'_>,
        mut groups: Vec<Listed>,
        revision: Revision,
    ) -> Listing {
        groups.extend(derived::has(kind).then(|| derived::list(&self.catalog, kind, scope)));
        let mut more = groups.iter().map(|listed| listed.more).sum();
        let groups = groups.into_iter().map(|listed| listed.entries);
        let mut found: Vec<(String, Entry)> = groups
            .kmerge_by(|(one, _), (other, _)| one < other)
            .filter(|(key, _)| {
                let name = key.rsplit('/').next();
                scope.name.is_none_or(|wanted| name == Some(wanted))
            })
            .collect();
        let most = scope.most.unwrap_or(usize::MAX);
        more += found.len().saturating_sub(most);
        found.truncate(most);
        let last = found.last().map(|(key, _)| records::object_names(key));
        let items = found.into_iter().map(|(key, entry)| {
            let (overlay, plural) = (Arc::clone(&self.overlay), resource(kind).into_owned());
            LazyObject::later(entry.value.len(), move || {
                let mut object = object(&key, &entry)?;
                overlay.add(&plural, &mut object);
                Some(object)
            })
        });
        Listing {
            items: items.collect(),
            more,
            last,
            revision: revision.number(),
        }
    }

    async fn list_in(
        &self,
        groups: Vec<GroupId>,
        (kind, scope): (&Kind, Scope<'_>),
        freshness: Freshness,
    ) -> Result<Listing, ApiError> {
        let range = Range::of(kind, scope);
        let as_it_is = match freshness {
            Freshness::Any => true,
            Freshness::AtLeast(revision) => self.has(&groups, revision),
            Freshness::Latest => false,
        };
        let (found, revision) = match groups[..] {
            [group] => {
                self.freshen(&groups, freshness).await?;
                let (listed, revision) = self.list_now(group, range.part()).await;
                (vec![listed], revision)
            }
            // `kubectl rollout status` asks for any state of one object, right after it has changed
            // it. This node's list over all shards may be a second old.
            _ if as_it_is && derived::has(kind) && scope.name.is_some() => {
                match tokio::time::timeout(CUT_TIME, self.cut(&groups, range.part())).await {
                    Ok(Ok(found)) => found,
                    _ => self.local(&groups, range.part()).await?,
                }
            }
            _ if as_it_is => self.local(&groups, range.part()).await?,
            _ => self.cut(&groups, range.part()).await?,
        };
        self.check_kept(freshness)?;
        Ok(self.listing(kind, scope, found, revision))
    }

    async fn list_in_as_of(
        &self,
        groups: Vec<GroupId>,
        (kind, scope): (&Kind, Scope<'_>),
        revision: u64,
    ) -> Result<Listing, ApiError> {
        let at = Revision::from_number(revision);
        self.reach(&groups, at).await?;
        let range = Range::of(kind, scope);
        let found = self.list_at(&groups, range.part(), at).await;
        let found = found.map_err(|error| ApiError::gone(error.to_string()))?;
        Ok(self.listing(kind, scope, found, at))
    }

    fn events_in(&self, groups: &[GroupId]) -> &EventLog {
        self.wanted.notify_one();
        if let [group] = groups
            && let Some(events) = self.group_events.get(group)
        {
            return events;
        }
        &self.events
    }

    /// With `uses_reserve`, even a full group accepts the write.
    async fn propose(
        &self,
        group: GroupId,
        name: &str,
        operations: Vec<Operation>,
        uses_reserve: bool,
    ) -> Result<Revision, ProposeError> {
        let command = audit::command(operations, name);
        let catalog = &self.catalog;
        let committed = if uses_reserve {
            catalog.propose(group, command).await?
        } else {
            catalog.submit(group, command).await?
        };
        Ok(committed.revision)
    }

    /// Writes an object that replaces a revision, or is new. It must keep the share of its
    /// namespace, and its quotas.
    pub async fn put(
        &self,
        writer: (&Kind, Writer),
        object: Value,
        replaces: Option<Revision>,
    ) -> Result<Arc<Value>, ApiError> {
        self.put_with(writer, object, replaces, None).await
    }

    /// The same, together with the write of a sealed object's whole, or with the check of the
    /// keyring that has encrypted it. `whole` has that operation and its group.
    pub(crate) async fn put_with(
        &self,
        (kind, writer): (&Kind, Writer),
        mut object: Value,
        replaces: Option<Revision>,
        whole: Option<(GroupId, Operation)>,
    ) -> Result<Arc<Value>, ApiError> {
        let ((namespace, name), (group, whole)) = (names(&object), whole.unzip());
        let group = group.unwrap_or_else(|| self.group(kind, namespace.as_deref(), &name));
        let app = AppKey::new(namespace.unwrap_or_default(), &name);
        let key = records::object_key(&resource(kind), &app.namespace, &name);
        if let ("sites" | QUOTAS, Some(map)) = (&*resource(kind), object.as_object_mut()) {
            map.remove("status");
        }
        if let ("applications", Some(Value::Object(status))) =
            (&*resource(kind), object.get_mut("status"))
        {
            status.remove("health");
        }
        if resource(kind) == "namespaces" && object.view().is_deleted() {
            object["status"]["phase"] = "Terminating".into();
        }
        if replaces.is_some() && whole.is_none() {
            self.restore_note(kind, group, &key, &mut object);
        }
        let value = stored(&mut object);
        let expect = replaces.map_or(Expect::Absent, Expect::Revision);
        let deadline = Instant::now() + PATIENCE;
        let fit = self.fit(
            (kind, writer),
            (group, &app),
            (&object, &value),
            replaces,
            deadline,
        );
        let fit = fit.await?;
        let error = loop {
            let permit = match &*resource(kind) {
                "applications" => self.quotas.claim(&app, &object, replaces, deadline).await,
                _ => self.quotas.claim_count(&key, &object, deadline).await,
            };
            let permit = match permit {
                Ok(permit) => permit,
                Err(Denial::Unwritten(error)) => break error,
                Err(Denial::Unread(error)) => return Err(read_error(&error)),
                Err(Denial::Exceeded(why)) => {
                    let text = format!("{} {name:?} is forbidden: {why}", kind.plural);
                    return Err(ApiError::forbidden(text).about(&kind.group, &kind.plural, &name));
                }
                Err(Denial::Busy) => {
                    let text = "many writes of this namespace wait for its quota; try again";
                    return Err(ApiError::unavailable(text));
                }
            };
            let mut operations = Vec::from_iter(whole.clone());
            operations.push(catalog::put(&key, value.clone(), expect));
            operations.extend(fit.history.clone());
            operations.extend(permit.iter().map(|permit| permit.fence.clone()));
            match (
                match (writer, fit.uses_reserve) {
                    (Writer::Client, _) => {
                        self.propose(group, &name, operations, fit.uses_reserve)
                            .await
                    }
                    (Writer::Composer, uses_reserve) => {
                        let limit = if uses_reserve {
                            Limit::WithReserve
                        } else {
                            Limit::OfUsers
                        };
                        self.catalog
                            .gather(group, limit, operations)
                            .await
                            .map(|it| it.revision)
                    }
                },
                permit,
            ) {
                (Ok(revision), _) => {
                    return Ok(self.written(group, key, value.len(), object, revision));
                }
                // Another write has moved the fence, which has ended this claim.
                (Err(ProposeError::Conflict { key: failed, .. }), _)
                    if failed != key && !is_of_keys(&failed) => {}
                (Err(error), None) => break error,
                (Err(error), Some(permit)) => {
                    self.quotas.end(group, permit.fence).await;
                    break error;
                }
            }
        };
        Err(match (error, replaces) {
            (ProposeError::Conflict { key: failed, .. }, _) if is_of_keys(&failed) => {
                sealed::overtaken()
            }
            (ProposeError::Conflict { .. }, None) => {
                ApiError::already_exists(&kind.group, &kind.plural, &name)
            }
            (ProposeError::Conflict { actual: None, .. }, _) => {
                ApiError::not_found(&kind.group, &kind.plural, &name)
            }
            (ProposeError::Conflict { .. }, _) => modified(kind, &name),
            (error, _) => write_error(&error),
        })
    }

    /// Adds the revision at which an object was committed, and keeps it until this node's replica
    /// has it.
    fn written(
        &self,
        group: GroupId,
        key: String,
        bytes: usize,
        mut object: Value,
        revision: Revision,
    ) -> Arc<Value> {
        set_revision(&mut object, revision.number());
        let object = Arc::new(object);
        let catalog = &self.catalog;
        self.ahead
            .written(catalog, key, bytes, group, revision, &object);
        object
    }
}

fn is_of_keys(key: &str) -> bool {
    key.starts_with(records::WHOLES) || key.starts_with(records::KEYS)
}

/// The range of keys that contains the requested objects.
struct Range {
    prefix: String,
    after: Option<String>,
    most: usize,
}

impl Range {
    fn of(kind: &Kind, scope: Scope<'_>) -> Self {
        let after = scope.after;
        Self {
            prefix: match scope.namespace {
                Some(namespace) => format!("{}{namespace}/", records::kind_prefix(&resource(kind))),
                None => records::kind_prefix(&resource(kind)),
            },
            after: after
                .map(|(namespace, name)| records::object_key(&resource(kind), namespace, name)),
            // Names are filtered later, so with a name the limit does not apply yet.
            most: scope
                .most
                .filter(|_| scope.name.is_none())
                .unwrap_or(usize::MAX),
        }
    }

    fn part(&self) -> Part<'_> {
        Part {
            prefix: &self.prefix,
            after: self.after.as_deref(),
            most: self.most,
        }
    }
}

/// The highest revision that this node has in these groups.
fn newest(catalog: &Catalog, groups: &[GroupId]) -> u64 {
    let revisions = groups.iter().map(|group| catalog.revision(*group));
    revisions.max().unwrap_or(Revision::NONE).number()
}

/// The API's error for a read that could not be confirmed.
pub fn read_error(error: &ReadError) -> ApiError {
    let local = "consistency=local (krakectl get --consistency local) reads what this node has";
    match error {
        ReadError::Timeout { .. } => waited(format!("{error}; {local}")),
        ReadError::DiskFull | ReadError::Stopped => {
            ApiError::unavailable(format!("{error}; {local}"))
        }
        ReadError::UnknownGroup { .. } => {
            ApiError::unavailable(format!("{error}: try again, or ask another node"))
        }
    }
}

/// The API's error for a write that failed, or whose result is unknown.
pub fn write_error(error: &ProposeError) -> ApiError {
    match error {
        ProposeError::TooLarge { .. } | ProposeError::Full { .. } => {
            ApiError::too_large(error.to_string())
        }
        ProposeError::Conflict { .. } => ApiError::conflict(error.to_string()),
        ProposeError::Invalid(_) => ApiError::bad_request(error.to_string()),
        // The write may still take effect, so a client that repeats it could make two of it.
        ProposeError::Timeout { .. }
        | ProposeError::Forgotten { .. }
        | ProposeError::DiskFull
        | ProposeError::Stopped => waited(error.to_string()),
        ProposeError::UnknownGroup { .. } | ProposeError::Busy { .. } => {
            ApiError::unavailable(error.to_string())
        }
    }
}

/// The error after the longest time that a client should wait. It does not say when to retry:
/// kubectl would then retry ten times, and show only after two minutes that there is no majority.
fn waited(text: String) -> ApiError {
    ApiError {
        retry_after: None,
        ..ApiError::unavailable(text)
    }
}

fn object(key: &str, entry: &Entry) -> Option<Value> {
    let mut object: Value = catalog::parse(key, entry)?;
    set_revision(&mut object, entry.modified.number());
    Some(object)
}

fn names(object: &Value) -> (Option<String>, String) {
    let text = |pointer: &str| {
        object
            .pointer(pointer)
            .and_then(Value::as_str)
            .map(ToOwned::to_owned)
    };
    (
        text("/metadata/namespace"),
        text("/metadata/name").unwrap_or_default(),
    )
}

/// The stored form of an object. It lacks the revision, which the entry has.
fn stored(object: &mut Value) -> bytes::Bytes {
    if let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
        metadata.remove("resourceVersion");
    }
    object.to_string().into()
}

#[async_trait]
impl Store for CatalogStore {
    async fn get(
        &self,
        kind: &Kind,
        namespace: Option<&str>,
        name: &str,
        freshness: Freshness,
    ) -> Result<Arc<Value>, ApiError> {
        let group = self.group(kind, namespace, name);
        self.freshen(&[group], freshness).await?;
        let key = records::object_key(&resource(kind), namespace.unwrap_or_default(), name);
        let catalog = &self.catalog;
        let written = match freshness {
            Freshness::Any => self.ahead.get(catalog, &key).map(Arc::unwrap_or_clone),
            Freshness::Latest | Freshness::AtLeast(_) => None,
        };
        let mut object = written
            .or_else(|| object(&key, &copies::get(catalog, group, &key)?))
            .or_else(|| {
                let scope = Scope {
                    namespace,
                    name: Some(name),
                    ..Scope::default()
                };
                let found =
                    derived::has(kind).then(|| derived::list(&self.catalog, kind, scope))?;
                object(&key, &found.entries.first()?.1)
            })
            .ok_or_else(|| ApiError::not_found(&kind.group, &kind.plural, name))?;
        self.overlay.add(&resource(kind), &mut object);
        if plain::is_custom_group(&kind.group) {
            // A client may patch it in another version than the one in which it was written.
            object["apiVersion"] = kind.api_version().into();
        }
        Ok(Arc::new(object))
    }

    async fn list(
        &self,
        kind: &Kind,
        scope: Scope<'_>,
        freshness: Freshness,
    ) -> Result<Listing, ApiError> {
        let groups = self.groups(kind, scope);
        self.list_in(groups, (kind, scope), freshness).await
    }

    async fn list_as_of(
        &self,
        kind: &Kind,
        scope: Scope<'_>,
        revision: u64,
    ) -> Result<Listing, ApiError> {
        let groups = self.groups(kind, scope);
        self.list_in_as_of(groups, (kind, scope), revision).await
    }

    fn staleness(&self, kind: &Kind, scope: Scope<'_>) -> Option<Staleness> {
        Some(self.staleness_of(&self.groups(kind, scope)))
    }

    async fn create(&self, kind: &Kind, object: Value) -> Result<Arc<Value>, ApiError> {
        let written = self.put((kind, Writer::Client), object, None).await?;
        Ok(notes::hidden(&kind.plural, written))
    }

    async fn update(
        &self,
        kind: &Kind,
        object: Value,
        expected: u64,
    ) -> Result<Arc<Value>, ApiError> {
        if account::is_implied(&object) {
            let store = |account| self.put((kind, Writer::Client), account, None);
            return account::replace_implied(kind, object, store).await;
        }
        let replaces = Some(Revision::from_number(expected));
        let written = self.put((kind, Writer::Client), object, replaces).await?;
        Ok(notes::hidden(&kind.plural, written))
    }

    async fn remove(
        &self,
        kind: &Kind,
        namespace: Option<&str>,
        name: &str,
        expected: u64,
    ) -> Result<u64, ApiError> {
        let group = self.group(kind, namespace, name);
        if is_plain(kind) && self.catalog.revision(group).number() < expected {
            // The record of the removal needs the UID, which this replica may not have yet.
            self.freshen(&[group], Freshness::Latest).await?;
        }
        let operation = Operation::Delete {
            key: records::object_key(&resource(kind), namespace.unwrap_or_default(), name),
            expect: Expect::Revision(Revision::from_number(expected)),
        };
        let command = removals::with_records(&self.catalog, group, vec![operation]);
        match self.propose(group, name, command, true).await {
            Ok(revision) => Ok(revision.number()),
            Err(ProposeError::Conflict { actual: None, .. }) => {
                Err(ApiError::not_found(&kind.group, &kind.plural, name))
            }
            Err(ProposeError::Conflict { .. }) => Err(modified(kind, name)),
            Err(error) => Err(write_error(&error)),
        }
    }

    fn events(&self, kind: &Kind, scope: Scope<'_>) -> &EventLog {
        self.events_in(&self.groups(kind, scope))
    }
}

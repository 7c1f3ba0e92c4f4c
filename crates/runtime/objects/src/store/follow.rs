//! Turns applied changes into events for watches, and puts those of all shards into one order.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::OptionFuture;
use krake_access::rbac;
use krake_consensus::{Batch, Change, Entry, ReadError};
use krake_kube_api::service::BOOKMARK_INTERVAL;
use krake_kube_api::store::set_revision;
use krake_kube_api::{Event, EventKind, EventLog, LazyObject};
use krake_model::kinds::{CRDS, EXTENSIONS};
use krake_model::{GroupId, Revision};
use krake_node_catalog::catalog::{PATIENCE, Watch};
use krake_node_catalog::kinds::GROUP;
use krake_node_catalog::records;
use tokio::time::{Instant, MissedTickBehavior};
use tracing::{info, warn};

use super::{CatalogStore, WATCHED, copies, derived, newest, object};

/// How often the stamps of all shards are closed while clients wait for events.
const CLOSE_INTERVAL: Duration = Duration::from_millis(20);
/// How often they are closed otherwise, or after a failure. Lists of this node's state may be this
/// old, and idle shards are not woken more often.
const CLOSE_PAUSE: Duration = Duration::from_secs(1);

/// With more members times groups than this, stamps are closed less often.
const ASKED_MAX: usize = 1_000;

/// How often the node checks whether it hears the leaders of groups that are watched alone.
const JUDGE_INTERVAL: Duration = Duration::from_secs(1);

impl CatalogStore {
    /// Makes watches of these groups start again, because changes were missed.
    fn lose(&self, groups: &[GroupId]) {
        for group in groups {
            let revision = self.catalog.revision(*group).number();
            if let Some(events) = self.group_events.get(group) {
                events.reset(revision);
            }
            if *group != GroupId::META {
                self.merge.lock().lose(revision);
            }
        }
    }

    fn take_all(self: &Arc<Self>, batches: &mut Watch) {
        while let Some(round) = batches.try_next() {
            self.take(&round);
        }
    }

    fn take(self: &Arc<Self>, round: &[Batch]) {
        for batch in round {
            if batch.reset {
                self.lose(&[batch.group]);
            } else if self.known.get(&batch.group) < Some(&batch.revision) {
                self.take_changes(batch.group, batch.revision, &batch.changes);
            }
            // The changes of one group arrive in order. Shards are closed together, later.
            if batch.group == GroupId::META
                && let Some(events) = self.group_events.get(&batch.group)
            {
                events.close(batch.revision.number());
            }
        }
    }

    pub(super) fn take_changes(
        self: &Arc<Self>,
        group: GroupId,
        revision: Revision,
        changes: &[Change],
    ) {
        let mut events = self.events_of(group, revision.number(), changes);
        if self.watches_derived.load(Ordering::Relaxed) {
            let derived: Vec<Change> = changes.iter().flat_map(derived::changes).collect();
            events.extend(self.events_of(group, revision.number(), &derived));
        }
        if events.is_empty() {
            return;
        }
        if let Some(log) = self.group_events.get(&group) {
            log.append(events.iter().cloned());
        }
        if group != GroupId::META {
            let now = Instant::now();
            self.merge.lock().take(revision.number(), events, now);
        }
    }

    /// Tells watches at this node that its site has left. A removed member gets nothing more from
    /// the catalog, so the watches would wait forever.
    pub fn tell_departed(self: &Arc<Self>, site: &str) {
        let catalog = &self.catalog;
        let gone = ["sites", "nodes"].map(|plural| {
            let key = format!("{plural}/{site}");
            let previous = catalog.get(GroupId::META, &key)?;
            Some(Change {
                key,
                entry: None,
                previous: Some(previous),
            })
        });
        let gone: Vec<Change> = gone.into_iter().flatten().collect();
        let revision = Revision::from_number(catalog.revision(GroupId::META).number() + 1);
        self.take_changes(GroupId::META, revision, &gone);
    }

    fn events_of(
        self: &Arc<Self>,
        group: GroupId,
        revision: u64,
        changes: &[Change],
    ) -> Vec<Event> {
        let mut events = Vec::new();
        for (place, change) in changes.iter().enumerate() {
            let placement = copies::of_placement(&self.catalog, group, change);
            let change = placement.as_ref().unwrap_or(change);
            let of_copies = copies::key_of(&change.key)
                .and_then(|key| changes.iter().find(|one| one.key == key));
            let Some(prefix) = WATCHED.iter().find(|kind| change.key.starts_with(*kind)) else {
                continue;
            };
            let plain = records::plain_resource(&change.key);
            let plural = plain.map_or(prefix.trim_end_matches('/'), |(_, plural)| plural);
            let plural = plural.to_owned();
            let gone = change.entry.is_none();
            // A client that is cut off between two events of one command continues from the first
            // one. So deletions before the last event have a lower revision: they may be repeated,
            // but are not missed. Written objects have their own revision.
            let last = changes.iter().rposition(|one| one.key.starts_with(prefix));
            let shown = revision - u64::from(last > Some(place));
            let later = |entry: &Option<Entry>, copies: Option<Entry>| {
                let entry = entry.clone()?;
                let (overlay, key) = (Arc::clone(&self.overlay), change.key.clone());
                let plural =
                    krake_node_catalog::custom::kind_of_key(&key).unwrap_or_else(|| plural.clone());
                let copies = copies.map(Box::new);
                Some(LazyObject::later(entry.value.len(), move || {
                    let mut object = object(&key, &copies::joined(&entry, copies.as_deref()))?;
                    overlay.add(&plural, &mut object);
                    if gone {
                        set_revision(&mut object, shown);
                    }
                    Some(object)
                }))
            };
            // Only the previous value counts, because the catalog has the current one in memory
            // anyway.
            let size = change.previous.as_ref().map_or(0, |old| old.value.len());
            let previous = later(
                &change.previous,
                of_copies.and_then(|one| one.previous.clone()),
            );
            let now = later(&change.entry, of_copies.and_then(|one| one.entry.clone()));
            let (kind, object) = match (now, &previous) {
                (Some(object), None) => (EventKind::Added, object),
                (Some(object), Some(_)) => (EventKind::Modified, object),
                (None, Some(previous)) => (EventKind::Deleted, previous.clone()),
                (None, None) => continue,
            };
            let groups: &[&str] = match plural.as_str() {
                _ if let Some((group, _)) = &plain => std::slice::from_ref(group),
                CRDS => &[EXTENSIONS],
                "events" => &[GROUP, "", krake_model::kinds::EVENTS],
                "namespaces" | "resourcequotas" | "limitranges" => &[""],
                "roles" | "clusterroles" | "rolebindings" | "clusterrolebindings" => &[rbac::GROUP],
                _ => &[GROUP],
            };
            let names = Arc::new(records::object_names(&change.key));
            for group in groups {
                events.push(Event {
                    kind,
                    resource: ((*group).to_owned(), plural.clone()),
                    names: Arc::clone(&names),
                    object: object.clone(),
                    previous: previous.clone(),
                    revision,
                    size,
                });
            }
        }
        events
    }

    /// Ends watches of a single group when its leader has been silent for long, because no events
    /// arrive then. `unheard` has the start of the silence.
    fn judge_groups(&self, unheard: &mut BTreeMap<GroupId, Instant>) {
        for (group, events) in &self.group_events {
            if !events.is_watched() && !unheard.contains_key(group) {
                continue;
            }
            let age = self.catalog.staleness(*group).age;
            if age.is_some_and(|age| age < PATIENCE) {
                if unheard.remove(group).is_some() {
                    events.stall(None);
                }
                continue;
            }
            let since = *unheard.entry(*group).or_insert_with(Instant::now);
            if since.elapsed() >= PATIENCE {
                events.stall(Some(format!(
                    "this node does not hear the leader of {group}, so no events arrive: ask another node, or read the state of this one with consistency=local"
                )));
            }
        }
    }

    /// Ends watches over all shards, because the stamps of one shard could not be closed for
    /// [`PATIENCE`]. The events of all others wait for it.
    fn stall(&self, stalled: &mut bool, error: &ReadError) {
        if !*stalled {
            warn!(%error, "the stamps of all shards cannot be closed: watches over all of them end");
        }
        *stalled = true;
        let reason = match error {
            ReadError::Timeout { .. } => format!(
                "events of all shards come in one order, and wait for one of them: {error}; reads with consistency=local and watches of one object do not wait"
            ),
            _ => error.to_string(),
        };
        self.events.stall(Some(reason));
    }

    /// Serves watches over all shards again.
    fn flow(&self, stalled: &mut bool) {
        if std::mem::take(stalled) {
            info!("watches over all shards are served again");
            self.events.stall(None);
        }
    }

    /// Passes on the events of all shards up to `revision`. All of them must have been taken.
    fn publish(&self, revision: u64) {
        let turn = self.merge.lock().close(revision);
        if let Some(floor) = turn.reset {
            self.events.reset(floor);
        }
        if !turn.events.is_empty() {
            self.events.append(turn.events);
        }
        self.events.close(revision);
        for events in self.events_of_shards() {
            events.close(revision);
        }
    }

    /// The events of each shard.
    fn events_of_shards(&self) -> impl Iterator<Item = &EventLog> {
        let groups = self.group_events.iter();
        let shards = groups.filter(|(group, _)| **group != GroupId::META);
        shards.map(|(_, events)| events)
    }

    /// Publishes events after the stamps of all shards were closed up to `at`, or ends watches when
    /// that failed.
    fn conclude(
        self: &Arc<Self>,
        at: u64,
        closed: Result<(), ReadError>,
        batches: &mut Watch,
        stalled: &mut bool,
    ) {
        match closed {
            Ok(()) => {
                // Everything up to `at` was sent already, but may still be in the channel.
                self.take_all(batches);
                self.closed.fetch_max(at, Ordering::Relaxed);
                self.publish(at);
                self.flow(stalled);
            }
            Err(error) => self.stall(stalled, &error),
        }
    }

    /// The time between two attempts to close the stamps. `None`: they are closed when something
    /// happens.
    fn pace(&self, stalled: bool) -> Option<Duration> {
        let waits = self.merge.lock().wanted().is_some();
        // Every node asks the leaders of all shards.
        let asked = self.catalog.member_count() * self.known.len();
        let times = (asked / ASKED_MAX).max(1) as u32;
        if waits && !stalled && self.events.is_watched() {
            Some(CLOSE_INTERVAL * times)
        } else if waits || stalled {
            Some(CLOSE_PAUSE * times)
        } else {
            // Bookmarks carry the current revision, whatever kind of record was written.
            let watched =
                self.events.is_watched() || self.events_of_shards().any(EventLog::is_watched);
            watched.then_some(BOOKMARK_INTERVAL)
        }
    }

    /// The revision up to which the stamps should be closed. `None`: nothing was written since the
    /// last time, as far as all leaders have told.
    fn target(&self, shards: &[GroupId], stalled: bool) -> Option<u64> {
        let at = newest(&self.catalog, shards);
        let waits = self.merge.lock().wanted().is_some();
        let told = self.events.known_at(self.events.end());
        // When a leader is silent, closing fails, and that tells the clients that watch.
        let is_unheard = || {
            let staleness = |shard: &GroupId| self.catalog.staleness(*shard);
            let mut ages = shards.iter().map(|shard| staleness(shard).age);
            ages.any(|age| age.is_none_or(|age| age >= PATIENCE))
        };
        (stalled || waits || at > told || is_unheard()).then_some(at)
    }
}

/// Turns applied changes into events until the store is dropped. To put the events of all shards in
/// order, it makes the leaders close their stamps: often while clients watch, less often for lists
/// of this node's state, and not at all while nothing happens.
pub(super) async fn follow(store: Weak<CatalogStore>, mut batches: Watch) {
    let Some((catalog, shards, wanted, first)) = store.upgrade().map(|store| {
        let shards = store.catalog.shard_groups();
        let first = newest(&store.catalog, &shards);
        let catalog = store.catalog.clone();
        (catalog, shards, Arc::clone(&store.wanted), first)
    }) else {
        return;
    };
    let close = |at: u64| {
        let (catalog, shards) = (catalog.clone(), shards.clone());
        async move {
            let stamp = Revision::from_number(at);
            (at, catalog.close(&shards, stamp, PATIENCE).await)
        }
    };
    // A list of this node's state needs a revision to continue from, even before anything happens.
    let mut closing = Some(Box::pin(close(first)));
    // When the stamps were closed last, and when they are closed next.
    let (mut last, mut next, mut stalled) = (Instant::now(), None, false);
    let (mut judge, mut unheard) = (tokio::time::interval(JUDGE_INTERVAL), BTreeMap::new());
    judge.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let (mut received, mut concluded) = (None, None);
        tokio::select! {
            batch = batches.next() => received = Some(batch),
            Some(closed) = OptionFuture::from(closing.as_mut()) => concluded = Some(closed),
            Some(()) = OptionFuture::from(next.map(tokio::time::sleep_until)) => {}
            () = wanted.notified() => {}
            _ = judge.tick() => {
                let Some(store) = store.upgrade() else { return };
                catalog.expire_changes(krake_node_catalog::clock::now());
                store.judge_groups(&mut unheard);
                // A watch wakes this loop before it counts as one, so it may have been missed.
                if next.is_some() {
                    continue;
                }
            }
        }
        let Some(store) = store.upgrade() else { return };
        if let Some(round) = received {
            store.take(&round);
            store.take_all(&mut batches);
        }
        if let Some((at, closed)) = concluded {
            closing = None;
            if closed.is_err() {
                last = Instant::now();
            }
            store.conclude(at, closed, &mut batches, &mut stalled);
        }
        if closing.is_some() {
            continue;
        }
        next = store.pace(stalled).map(|pace| last + pace);
        if next.is_some_and(|next| next <= Instant::now()) {
            last = Instant::now();
            let target = store.target(&shards, stalled);
            closing = target.map(|at| Box::pin(close(at)));
            next = closing.is_none().then_some(last + BOOKMARK_INTERVAL);
        }
    }
}

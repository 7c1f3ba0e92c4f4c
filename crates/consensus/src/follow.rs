//! Following a group: every change after a revision, once and in order, on any node.
//!
//! Each node keeps the newest changes of each group. The revisions of a group are decided when an
//! entry is applied, so they are the same on every node, and a client can continue on another one.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use itertools::{EitherOrBoth, Itertools as _};
use krake_model::ids::GroupId;
use krake_model::revision::Revision;
use krake_model::time::Timestamp;
use parking_lot::RwLock;
use thiserror::Error;
use tokio::sync::broadcast::{Receiver, error::RecvError};

use crate::feeds::Feeds;
use crate::group::Group;
use crate::machine::{Batch, Change, Entry};

/// Bytes of changes that are kept of each group at least.
const KEPT_BYTES_MIN: usize = 1024 * 1024;
/// Bytes of further changes that all groups may have together. A list of keys that are written fast
/// needs the changes since the list began. With distant members that is half a second ago.
const KEPT_BYTES_TOGETHER: usize = 64 * 1024 * 1024;
/// How long these further changes are kept, in milliseconds.
const KEPT_TOGETHER_MS: u64 = 180_000;
/// Commands that a reader takes at once from the kept changes.
const TAKEN_MAX: usize = 256;
/// Bytes that a reader takes at once, or a single command. A slow reader may hold them after the
/// node has dropped them.
const TAKEN_BYTES_MAX: usize = 1024 * 1024;
/// Bytes of a group's changes in one round above which followers take them from the kept changes,
/// and not from their channel.
const TOLD_BYTES_MAX: usize = 64 * 1024;
/// Bytes of changes that are kept for each byte of a group's data. Every key may be written once,
/// with its previous value, while a watch is away or a list is read in pages.
const KEPT_FACTOR: usize = 2;
/// Bytes of a change beside its key and values.
const CHANGE_OVERHEAD: usize = 256;

/// A watch cannot continue, because the changes after its revision are not kept any more. List
/// again, and watch from there.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("the changes after revision {} are not kept any more, only those after {}: list again", after.number(), oldest.number())]
pub struct Compacted {
    /// The requested revision.
    pub after: Revision,
    /// The oldest revision from which a watch can continue.
    pub oldest: Revision,
}

/// The changes of one command. Cheap to clone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Changes {
    /// The revision of the group after the command.
    pub revision: Revision,
    /// The changes. They took effect together.
    pub changes: Arc<[Change]>,
}

impl Changes {
    fn of(batch: &Batch) -> Self {
        Self {
            revision: batch.revision,
            changes: Arc::clone(&batch.changes),
        }
    }

    fn bytes(&self) -> usize {
        let size = |entry: &Option<Entry>| entry.as_ref().map_or(0, |entry| entry.value.len());
        let sizes = self.changes.iter().map(|change| {
            CHANGE_OVERHEAD + change.key.len() + size(&change.entry) + size(&change.previous)
        });
        sizes.sum()
    }
}

/// The newest changes of a group: all of them after `floor` and up to `newest`.
#[derive(Debug, Clone, Default)]
pub struct KeptChanges {
    /// The revision after which the changes begin.
    pub floor: Revision,
    /// The revision up to which they are complete.
    pub newest: Revision,
    /// The changes, in order.
    pub changes: Vec<Changes>,
}

/// The kept changes of one group.
#[derive(Debug, Default)]
struct Kept {
    /// All changes after this revision are kept.
    floor: Revision,
    /// The newest revision.
    newest: Revision,
    changes: VecDeque<Changes>,
    bytes: usize,
    /// Bytes that are kept whatever other groups write.
    room: usize,
}

impl Kept {
    const fn surplus(&self) -> usize {
        self.bytes.saturating_sub(self.room)
    }

    /// The oldest change, if the group has more than its room.
    fn oldest(&self) -> Option<Revision> {
        let first = self.changes.front().filter(|_| self.surplus() > 0);
        first.map(|changes| changes.revision)
    }

    fn forget_oldest(&mut self) {
        if let Some(oldest) = self.changes.pop_front() {
            self.bytes -= oldest.bytes();
            self.floor = oldest.revision;
        }
    }

    fn after(&self, after: Revision) -> Result<impl Iterator<Item = &Changes>, Compacted> {
        if after < self.floor {
            let oldest = self.floor;
            return Err(Compacted { after, oldest });
        }
        let first = self.changes.partition_point(|old| old.revision <= after);
        Ok(self.changes.range(first..))
    }
}

#[derive(Debug, Default)]
struct Groups {
    kept: BTreeMap<GroupId, Kept>,
    /// Bytes beyond the rooms of all groups.
    surplus: usize,
    /// The oldest change of each group that has more than its room.
    oldest: BTreeSet<(Revision, GroupId)>,
}

impl Groups {
    fn change(&mut self, group: GroupId, change: impl FnOnce(&mut Kept)) {
        let kept = self.kept.entry(group).or_default();
        self.surplus -= kept.surplus();
        if let Some(oldest) = kept.oldest() {
            self.oldest.remove(&(oldest, group));
        }
        change(kept);
        self.surplus += kept.surplus();
        if let Some(oldest) = kept.oldest() {
            self.oldest.insert((oldest, group));
        }
    }

    /// Drops the oldest changes first, whichever group they are of: a list shows all groups at one
    /// moment.
    fn trim(&mut self) {
        while self.surplus > KEPT_BYTES_TOGETHER
            && let Some(&(_, group)) = self.oldest.first()
        {
            self.change(group, Kept::forget_oldest);
        }
    }
}

/// The newest changes of all groups.
#[derive(Debug, Default)]
pub(crate) struct History(RwLock<Groups>);

impl History {
    /// Begins the history of a group. Earlier changes are unknown.
    pub(crate) fn begin(&self, group: GroupId, floor: Revision) {
        self.0.write().change(group, |kept| {
            *kept = Kept {
                floor,
                newest: floor,
                ..Kept::default()
            };
        });
    }

    /// Notes the changes of a group that has `held` bytes of data.
    pub(crate) fn note(&self, batch: &Batch, held: u64) {
        if batch.reset {
            return self.begin(batch.group, batch.revision);
        }
        let mut groups = self.0.write();
        groups.change(batch.group, |kept| {
            kept.newest = batch.revision;
            kept.room = (held as usize)
                .saturating_mul(KEPT_FACTOR)
                .max(KEPT_BYTES_MIN);
            if !batch.changes.is_empty() {
                let changes = Changes::of(batch);
                kept.bytes += changes.bytes();
                kept.changes.push_back(changes);
            }
        });
        groups.trim();
    }

    /// Drops the changes that are old and beyond the room of their group.
    pub(crate) fn expire(&self, now: Timestamp) {
        let mut groups = self.0.write();
        while let Some(&(oldest, group)) = groups.oldest.first()
            && now.millis_since(oldest.timestamp()) > KEPT_TOGETHER_MS
        {
            groups.change(group, Kept::forget_oldest);
        }
    }

    /// Adds to `past` the changes that it does not have yet.
    pub(crate) fn look_back(&self, group: GroupId, past: &mut Past<'_>) -> Result<(), Compacted> {
        let (later, newest) = {
            let groups = self.0.read();
            let Some(kept) = groups.kept.get(&group) else {
                return Ok(());
            };
            let later: Vec<Changes> = kept.after(past.known)?.cloned().collect();
            (later, kept.newest)
        };
        for change in later.iter().flat_map(|changes| changes.changes.iter()) {
            if past.concerns(&change.key) && !past.before.contains_key(&change.key) {
                let previous = change.previous.clone();
                past.before.insert(change.key.clone(), previous);
            }
        }
        past.known = past.known.max(newest);
        Ok(())
    }

    /// The entry that the first change of a key after a revision has replaced.
    pub(crate) fn replaced(&self, group: GroupId, key: &str, after: Revision) -> Option<Entry> {
        let groups = self.0.read();
        let later = groups.kept.get(&group)?.after(after).ok()?;
        let mut changes = later.flat_map(|command| command.changes.iter());
        changes.find(|change| change.key == key)?.previous.clone()
    }

    /// All kept changes of a group.
    pub(crate) fn kept(&self, group: GroupId) -> KeptChanges {
        let groups = self.0.read();
        let Some(kept) = groups.kept.get(&group) else {
            return KeptChanges::default();
        };
        KeptChanges {
            floor: kept.floor,
            newest: kept.newest,
            changes: kept.changes.iter().cloned().collect(),
        }
    }

    /// The next changes after a revision, and whether there are more.
    fn after(
        &self,
        group: GroupId,
        after: Revision,
    ) -> Result<(VecDeque<Changes>, bool), Compacted> {
        let groups = self.0.read();
        let Some(kept) = groups.kept.get(&group) else {
            return Ok((VecDeque::new(), false));
        };
        let (mut taken, mut bytes) = (VecDeque::new(), 0);
        for changes in kept.after(after)? {
            if taken.len() == TAKEN_MAX || bytes >= TAKEN_BYTES_MAX {
                return Ok((taken, true));
            }
            bytes += changes.bytes();
            taken.push_back(changes.clone());
        }
        Ok((taken, false))
    }
}

/// Notes the changes that a round has applied, and passes them to watchers.
pub(crate) fn tell_watchers(
    history: &History,
    feeds: &Feeds,
    groups: &BTreeMap<GroupId, Group>,
    batches: &VecDeque<Batch>,
) {
    for batch in batches {
        let held = groups
            .get(&batch.group)
            .map(|group| group.machine.read().bytes());
        history.note(batch, held.unwrap_or(0));
    }
    if !batches.is_empty() {
        let mut told: BTreeMap<GroupId, usize> = BTreeMap::new();
        feeds.tell(batches, |batch| {
            let bytes = told.entry(batch.group).or_default();
            *bytes += Changes::of(batch).bytes();
            !batch.reset && *bytes > TOLD_BYTES_MAX
        });
    }
}

/// Resets all watches, because the groups were read from the files again. Followers read everything
/// again, unless they have seen all of it.
pub(crate) fn reset_watchers(history: &History, feeds: &Feeds, groups: &BTreeMap<GroupId, Group>) {
    let anew = |(id, group): (&GroupId, &Group)| Batch {
        group: *id,
        revision: group.machine.read().last_stamp,
        reset: true,
        changes: Arc::new([]),
    };
    let batches = groups.iter().map(anew).collect();
    tell_watchers(history, feeds, groups, &batches);
}

/// The difference between the present state of a group and an earlier one, for the keys under
/// `prefix` after `after`.
#[derive(Debug)]
pub(crate) struct Past<'a> {
    prefix: &'a str,
    after: Option<&'a str>,
    /// The revision up to which changes were taken.
    pub(crate) known: Revision,
    /// The earlier entries of the keys that have changed. `None` if the key did not exist.
    before: BTreeMap<String, Option<Entry>>,
}

impl<'a> Past<'a> {
    pub(crate) const fn at(revision: Revision, prefix: &'a str, after: Option<&'a str>) -> Self {
        Self {
            prefix,
            after,
            known: revision,
            before: BTreeMap::new(),
        }
    }

    fn concerns(&self, key: &str) -> bool {
        key.starts_with(self.prefix) && self.after.is_none_or(|after| key > after)
    }

    /// The earlier entries in key order, from the entries as of `known`.
    pub(crate) fn of<'e>(
        &'e self,
        now: impl Iterator<Item = (&'e String, &'e Entry)>,
    ) -> impl Iterator<Item = (&'e String, &'e Entry)> {
        let before = self.before.iter();
        let before = before.map(|(key, entry)| (key, entry.as_ref()));
        let now = now.map(|(key, entry)| (key, Some(entry)));
        // If both have a key, the earlier entry is taken.
        before
            .merge_join_by(now, |(before, _), (now, _)| before.cmp(now))
            .map(EitherOrBoth::into_left)
            .filter_map(|(key, entry)| Some((key, entry?)))
    }
}

/// Follows one group, see [`crate::Host::follow`].
#[derive(Debug)]
pub struct Following {
    group: GroupId,
    history: Arc<History>,
    live: Receiver<Arc<[Batch]>>,
    waiting: VecDeque<Changes>,
    /// More changes may be kept before those in `live`.
    behind: bool,
    last: Revision,
}

impl Following {
    pub(crate) fn new(
        group: GroupId,
        after: Revision,
        history: Arc<History>,
        feeds: &Feeds,
    ) -> Result<Self, Compacted> {
        // Subscribes first, so that no change is missed in between. One that is in both is skipped.
        let live = feeds.group(group);
        let (waiting, behind) = history.after(group, after)?;
        Ok(Self {
            group,
            history,
            live,
            waiting,
            behind,
            last: after,
        })
    }

    /// The last revision that was returned.
    pub const fn last(&self) -> Revision {
        self.last
    }

    fn take_kept(&mut self) -> Result<(), Compacted> {
        (self.waiting, self.behind) = self.history.after(self.group, self.last)?;
        Ok(())
    }

    /// The changes of the next command. `None` if the host has stopped. The future can be dropped
    /// without losing changes.
    ///
    /// # Errors
    /// [`Compacted`] if this reader fell too far behind, or a snapshot replaced the changes.
    pub async fn next(&mut self) -> Result<Option<Changes>, Compacted> {
        loop {
            while let Some(changes) = self.waiting.pop_front() {
                if changes.revision > self.last {
                    self.last = changes.revision;
                    return Ok(Some(changes));
                }
            }
            if self.behind {
                self.take_kept()?;
                continue;
            }
            match self.live.recv().await {
                Ok(round) => {
                    if round.iter().any(|batch| batch.reset) {
                        // Changes that are in `live`, too, are skipped.
                        self.take_kept()?;
                    } else {
                        let changing = round.iter().filter(|batch| !batch.changes.is_empty());
                        self.waiting.extend(changing.map(Changes::of));
                    }
                }
                Err(RecvError::Lagged(_)) => self.take_kept()?,
                Err(RecvError::Closed) => return Ok(None),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use proptest::prelude::*;

    use super::*;
    use crate::machine::Change;

    const GROUP: GroupId = GroupId::META;

    fn revision(number: i64) -> Revision {
        Revision::next(
            Revision::NONE,
            Timestamp::from_millis(1_764_000_000_000 + number),
            0,
        )
    }

    fn batch(number: i64, bytes: usize) -> Batch {
        let entry = Entry {
            value: Bytes::from(vec![7; bytes]),
            created: revision(number),
            modified: revision(number),
            incarnation: 0,
            term: 1,
            index: number as u64,
        };
        Batch {
            group: GROUP,
            revision: revision(number),
            reset: false,
            changes: Arc::new([Change {
                key: number.to_string(),
                entry: Some(entry),
                previous: None,
            }]),
        }
    }

    /// Bytes of data in the group of these tests.
    const HELD: usize = 4 * KEPT_BYTES_MIN;

    struct World {
        history: Arc<History>,
        feeds: Arc<Feeds>,
    }

    impl World {
        fn new(backlog: usize) -> Self {
            let history = Arc::<History>::default();
            history.begin(GROUP, revision(0));
            let feeds = Arc::new(Feeds::with_group_backlog(backlog));
            Self { history, feeds }
        }

        fn apply(&self, batch: Batch) {
            self.history.note(&batch, HELD as u64);
            self.feeds.tell(&VecDeque::from([batch]), |_| false);
        }

        /// A round of a group with hardly any data.
        fn tell(&self, round: impl Iterator<Item = Batch>) {
            let round = round.collect();
            tell_watchers(&self.history, &self.feeds, &BTreeMap::new(), &round);
        }

        fn follow(&self, after: i64) -> Result<Following, Compacted> {
            let history = Arc::clone(&self.history);
            Following::new(GROUP, revision(after), history, &self.feeds)
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(300))]
        #[test]
        fn what_was_is_known_as_long_as_the_changes_are(
            writes in prop::collection::vec((0..12_usize, prop::option::of(0..3_usize)), 1..60),
            at in 0..60_usize,
            seen in 0..60_usize,
            after in prop::option::of(0..12_usize),
        ) {
            let key = |number: usize| format!("{}/{:02}", ["a", "b"][number % 2], number / 2);
            let world = World::new(64);
            let after = after.map(key);
            let after = after.as_deref();
            let mut pasts = ["", "a/", "b/0", "c"]
                .map(|prefix| Past::at(revision(at as i64), prefix, after));
            let mut now = BTreeMap::new();
            let mut then = now.clone();
            for (number, (written, bytes)) in (1..).zip(writes) {
                let mut batch = batch(number, 0);
                let written = key(written);
                let entry = bytes.map(|bytes| Entry {
                    value: Bytes::from(vec![number as u8; bytes]),
                    ..batch.changes[0].entry.clone().unwrap()
                });
                let previous = match &entry {
                    Some(entry) => now.insert(written.clone(), entry.clone()),
                    None => now.remove(&written),
                };
                batch.changes = Arc::new([Change { key: written, entry, previous }]);
                world.apply(batch);
                if number <= at as i64 {
                    then = now.clone();
                }
                // The first part is read before the rest is applied.
                if number == seen as i64 && seen >= at {
                    for past in &mut pasts {
                        world.history.look_back(GROUP, past).unwrap();
                    }
                }
            }
            for past in &mut pasts {
                world.history.look_back(GROUP, past).unwrap();
                let under = |(key, _): &(&String, &Entry)| {
                    key.starts_with(past.prefix) && after.is_none_or(|after| key.as_str() > after)
                };
                let wanted: Vec<_> = then.iter().filter(under).collect();
                let found: Vec<_> = past.of(now.iter().filter(under)).collect();
                prop_assert_eq!(found, wanted);
            }
        }
    }

    async fn told(following: &mut Following, count: usize) -> Vec<Revision> {
        let mut told = Vec::new();
        for _ in 0..count {
            told.push(following.next().await.unwrap().unwrap().revision);
        }
        told
    }

    fn revisions(numbers: impl Iterator<Item = i64>) -> Vec<Revision> {
        numbers.map(revision).collect()
    }

    #[tokio::test]
    async fn a_watch_continues_on_any_node_without_gap_or_repetition() {
        let world = World::new(4);
        for number in 1..=10 {
            world.apply(batch(number, 10));
        }
        let mut following = world.follow(6).unwrap();
        assert_eq!(told(&mut following, 2).await, revisions(7..=8));
        // More than fits into the channel: the rest comes from the history.
        for number in 11..=30 {
            world.apply(batch(number, 10));
        }
        assert_eq!(told(&mut following, 22).await, revisions(9..=30));
        // From a revision that this node has not reached yet.
        let mut ahead = world.follow(32).unwrap();
        for number in 31..=34 {
            world.apply(batch(number, 10));
        }
        assert_eq!(told(&mut ahead, 2).await, revisions(33..=34));
        assert_eq!(told(&mut following, 4).await, revisions(31..=34));
    }

    #[tokio::test]
    async fn a_reader_far_behind_is_brought_up_in_steps() {
        let count = 3 * TAKEN_MAX as i64 + 7;
        let world = World::new(4);
        for number in 1..=count {
            world.apply(batch(number, 10));
        }
        let mut following = world.follow(0).unwrap();
        assert_eq!(told(&mut following, 10).await, revisions(1..=10));
        assert!(following.waiting.len() < TAKEN_MAX);
        for number in count + 1..=count + 10 {
            world.apply(batch(number, 10));
        }
        let rest = told(&mut following, count as usize).await;
        assert_eq!(rest, revisions(11..=count + 10));
    }

    #[tokio::test]
    async fn large_changes_do_not_wait_in_the_channel_of_a_slow_follower() {
        let world = World::new(4);
        let mut following = world.follow(0).unwrap();
        for number in 1..=6 {
            world.tell(std::iter::once(batch(number, TAKEN_BYTES_MAX / 2)));
        }
        assert_eq!(told(&mut following, 1).await, [revision(1)]);
        assert_eq!(following.waiting.len(), 1);
        assert_eq!(told(&mut following, 5).await, revisions(2..=6));
    }

    #[tokio::test]
    async fn many_small_changes_do_not_wait_either_however_little_the_group_holds() {
        let world = World::new(4);
        let small = TOLD_BYTES_MAX / 4;
        world.apply(batch(1, small));
        let mut following = world.follow(1).unwrap();
        let mut live = world.feeds.group(GROUP);
        // As much as a round has.
        world.tell((2..=257).map(|number| batch(number, small)));
        let waiting = live.try_recv().unwrap();
        assert_eq!(waiting.len(), 1);
        assert!(waiting[0].changes.is_empty());
        world.tell(std::iter::once(batch(258, small)));
        assert_eq!(told(&mut following, 257).await, revisions(2..=258));
        let mut later = world.follow(1).unwrap();
        assert_eq!(told(&mut later, 257).await, revisions(2..=258));
    }

    #[tokio::test]
    async fn a_command_that_changes_nothing_is_not_returned_but_no_reader_waits_for_it() {
        let world = World::new(4);
        world.apply(batch(1, 10));
        world.apply(Batch {
            changes: Arc::new([]),
            ..batch(2, 0)
        });
        let mut past = Past::at(revision(0), "", None);
        world.history.look_back(GROUP, &mut past).unwrap();
        assert_eq!(past.known, revision(2));
        let mut following = world.follow(0).unwrap();
        world.apply(batch(3, 10));
        assert_eq!(told(&mut following, 2).await, [revision(1), revision(3)]);
    }

    #[tokio::test]
    async fn what_is_not_kept_is_said() {
        let world = World::new(4);
        // Each is a bit larger than its value, so that one less fits.
        let kept = (KEPT_FACTOR + KEPT_BYTES_TOGETHER / HELD) as i64 - 1;
        for number in 1..=kept + 10 {
            world.apply(batch(number, HELD));
        }
        let error = world.follow(9).unwrap_err();
        assert_eq!((error.after, error.oldest), (revision(9), revision(10)));
        assert!(world.follow(10).is_ok());
        let mut following = world.follow(kept + 10).unwrap();
        world.apply(Batch {
            reset: true,
            changes: Arc::new([]),
            ..batch(3_000, 0)
        });
        let error = following.next().await.unwrap_err();
        assert_eq!(error.oldest, revision(3_000));
    }

    #[test]
    fn only_changes_beyond_the_room_of_their_group_expire() {
        let world = World::new(4);
        world.tell((1..=40).map(|number| batch(number, KEPT_BYTES_MIN / 4)));
        let kept_at = |number: i64| {
            world
                .history
                .expire(revision(number + KEPT_TOGETHER_MS as i64).timestamp());
            world.history.kept(GROUP).changes.len()
        };
        assert_eq!([-1_000_000, 1, 11, 1_000_000].map(kept_at), [40, 40, 30, 3]);
        assert_eq!(world.follow(36).unwrap_err().oldest, revision(37));
    }

    #[test]
    fn a_busy_group_takes_room_from_older_changes_and_leaves_some_to_each_group() {
        let world = World::new(4);
        let other = GroupId::of_shard(0);
        world.history.begin(other, revision(0));
        let small = KEPT_BYTES_MIN / 4;
        for number in 1..=40 {
            let group = other;
            let batch = batch(number, small);
            world.history.note(&Batch { group, ..batch }, 0);
        }
        let kept = |group| world.history.kept(group).changes.len() as i64;
        assert_eq!(kept(other), 40);
        let all = (KEPT_FACTOR + KEPT_BYTES_TOGETHER / HELD) as i64 - 1;
        for number in 41..=40 + all {
            world.apply(batch(number, HELD));
        }
        assert!(kept(other) < 40);
        assert_eq!(kept(GROUP), all);
        for number in 41 + all..=50 + all {
            world.apply(batch(number, HELD));
        }
        assert_eq!((kept(other), kept(GROUP)), (3, all));
    }
}

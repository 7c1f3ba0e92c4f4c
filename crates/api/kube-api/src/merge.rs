//! Puts the events of all shards in one order, so that a watch over all shards can continue at any
//! node.
//!
//! Each shard's events arrive in the order of their revisions, but an event of another shard may
//! arrive later with a lower revision. So events wait here until their stamps are closed
//! (`krake_consensus::Host::close`): from then on, no shard produces a lower revision.

use std::collections::BTreeMap;

use tokio::time::Instant;

use crate::{Event, Room};

/// Events that wait for their turn.
#[derive(Debug)]
pub struct Merge {
    /// Events by revision, with the time at which they arrived.
    waiting: BTreeMap<u64, (Instant, Vec<Event>)>,
    count: usize,
    bytes: usize,
    room: Room,
    /// The highest revision among events that were dropped or never seen.
    dropped: Option<u64>,
}

/// The next step for the log that watches follow.
#[derive(Debug)]
pub struct Turn {
    /// Events up to this revision are missing, so watches have to start again.
    pub reset: Option<u64>,
    /// The next events, in order.
    pub events: Vec<Event>,
}

impl Merge {
    /// Beyond this room, the oldest events are dropped.
    pub const fn new(room: Room) -> Self {
        Self {
            waiting: BTreeMap::new(),
            count: 0,
            bytes: 0,
            room,
            dropped: None,
        }
    }

    /// Takes the events of one command, which arrived at `now`.
    pub fn take(&mut self, revision: u64, events: Vec<Event>, now: Instant) {
        if events.is_empty() {
            return;
        }
        self.count += events.len();
        self.bytes += size_of_all(&events);
        let (_, waiting) = self.waiting.entry(revision).or_insert((now, Vec::new()));
        waiting.extend(events);
        while (self.count > self.room.events || self.bytes > self.room.bytes)
            && let Some((revision, (_, events))) = self.waiting.pop_first()
        {
            self.count -= events.len();
            self.bytes -= size_of_all(&events);
            self.dropped = self.dropped.max(Some(revision));
        }
    }

    /// Notes that a shard was read again from its state: its events up to this revision are
    /// unknown.
    pub fn lose(&mut self, revision: u64) {
        self.dropped = self.dropped.max(Some(revision));
    }

    /// The revision up to which stamps should be closed next. `None`: no event waits.
    pub fn wanted(&self) -> Option<u64> {
        let newest = self.waiting.last_key_value().map(|(revision, _)| *revision);
        newest.max(self.dropped)
    }

    /// When the oldest waiting event above `revision` arrived.
    pub fn waits_since(&self, revision: u64) -> Option<Instant> {
        let later = self.waiting.range(revision + 1..);
        later.map(|(_, (came, _))| *came).min()
    }

    /// Returns all events up to `revision`. The caller makes sure that no other ones will arrive.
    pub fn close(&mut self, revision: u64) -> Turn {
        let later = self.waiting.split_off(&(revision + 1));
        let now = std::mem::replace(&mut self.waiting, later);
        // Some of the missing events may be as old as `revision`, and would never reach the
        // watches.
        let reset = self.dropped.map(|dropped| dropped.min(revision));
        self.dropped.take_if(|dropped| *dropped <= revision);
        // Watches start again above the gap, so events below it are useless.
        let known = now
            .into_iter()
            .filter(|(at, _)| reset.is_none_or(|reset| *at > reset));
        let events: Vec<Event> = known.flat_map(|(_, (_, events))| events).collect();
        let waiting = self.waiting.values().map(|(_, events)| events);
        self.count = waiting.clone().map(Vec::len).sum();
        self.bytes = waiting.map(|events| size_of_all(events)).sum();
        Turn { reset, events }
    }
}

fn size_of_all(events: &[Event]) -> usize {
    events.iter().map(|event| event.size).sum()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use proptest::prelude::*;
    use serde_json::json;

    use super::*;
    use crate::EventKind;

    fn event(revision: u64) -> Event {
        Event {
            kind: EventKind::Added,
            resource: (String::new(), "x".to_owned()),
            names: Arc::default(),
            object: Arc::new(json!({})).into(),
            previous: None,
            revision,
            size: 1,
        }
    }

    const fn room(events: usize) -> Room {
        Room { events, bytes: 100 }
    }

    fn revisions(turn: &Turn) -> Vec<u64> {
        turn.events.iter().map(|event| event.revision).collect()
    }

    #[test]
    fn events_that_found_no_room_make_watches_start_again() {
        let mut merge = Merge::new(room(2));
        let start = Instant::now();
        for (second, revision) in (0..).zip([10, 30, 20]) {
            let now = start + Duration::from_secs(second);
            merge.take(revision, vec![event(revision)], now);
        }
        assert_eq!(merge.wanted(), Some(30));
        let waits = [10, 20, 30].map(|revision| merge.waits_since(revision));
        let second = Some(start + Duration::from_secs(1));
        assert_eq!(waits, [second, second, None]);
        let turn = merge.close(25);
        assert_eq!((turn.reset, revisions(&turn)), (Some(10), vec![20]));
        let turn = merge.close(30);
        assert_eq!((turn.reset, revisions(&turn)), (None, vec![30]));
        merge.lose(40);
        assert_eq!(merge.wanted(), Some(40));
        // An event of another shard. The shard that was read again may have had earlier ones.
        merge.take(35, vec![event(35)], start);
        let turn = merge.close(36);
        assert_eq!((turn.reset, revisions(&turn)), (Some(36), vec![]));
        assert_eq!(merge.wanted(), Some(40));
        assert_eq!(merge.close(40).reset, Some(40));
        assert_eq!(merge.wanted(), None);
        let large = Event {
            size: 100,
            ..event(60)
        };
        merge.take(50, vec![event(50)], start);
        merge.take(60, vec![large], start);
        let turn = merge.close(60);
        assert_eq!((turn.reset, revisions(&turn)), (Some(50), vec![60]));
    }

    proptest! {
        /// Events come out in the order of their revisions, however the shards' events are
        /// interleaved.
        #[test]
        fn what_is_closed_comes_in_order_and_once(
            shards in prop::collection::vec(prop::collection::btree_set(1_u64..1000, 0..30), 1..6),
            turns in prop::collection::vec((0_usize..6, any::<bool>()), 0..300),
        ) {
            let mut left: Vec<_> = shards
                .iter()
                .enumerate()
                .map(|(shard, set)| {
                    // Revisions of different shards never tie.
                    set.iter().map(|r| r * 8 + shard as u64).collect::<std::collections::VecDeque<_>>()
                })
                .collect();
            let mut all: Vec<u64> = left.iter().flatten().copied().collect();
            all.sort_unstable();
            let room = Room { events: 1000, bytes: 1000 };
            let (mut merge, now) = (Merge::new(room), Instant::now());
            let mut seen = Vec::new();
            for (shard, close) in turns {
                if let Some(revision) = left.get_mut(shard).and_then(std::collections::VecDeque::pop_front) {
                    merge.take(revision, vec![event(revision)], now);
                }
                if close && let Some(wanted) = merge.wanted() {
                    let lowest = left.iter().filter_map(|shard| shard.front()).min();
                    let turn = merge.close(lowest.map_or(wanted, |lowest| wanted.min(lowest - 1)));
                    prop_assert!(turn.reset.is_none());
                    seen.extend(revisions(&turn));
                }
            }
            for revision in left.into_iter().flatten() {
                merge.take(revision, vec![event(revision)], now);
            }
            seen.extend(revisions(&merge.close(u64::MAX - 1)));
            prop_assert_eq!(seen, all);
        }
    }
}

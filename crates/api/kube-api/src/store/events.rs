//! The log of events that watches follow.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use axum::body::Bytes;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::watch;

use super::{Form, LazyObject};
use crate::error::ApiError;

/// The largest size of the event lines that a log keeps for other watches, in bytes. The parsed
/// objects that it keeps may come from as many bytes again, and take several times that in memory.
const SHARED_BYTES_MAX: usize = 1024 * 1024;

/// What happened to an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EventKind {
    /// It was created.
    Added,
    /// It was changed.
    Modified,
    /// It was deleted.
    Deleted,
}

/// A change of one object.
#[derive(Debug, Clone)]
pub struct Event {
    /// What happened to the object.
    pub kind: EventKind,
    /// Group and plural of the object's kind.
    pub resource: (String, String),
    /// Namespace (empty for kinds without namespaces) and name, known without parsing the object.
    pub names: Arc<(String, String)>,
    /// The object after the event, or before it if it was deleted, with `resourceVersion` set.
    pub object: LazyObject,
    /// The object before the event.
    pub previous: Option<LazyObject>,
    /// The revision of the event.
    pub revision: u64,
    /// How many bytes the event takes, without those that it shares with the store.
    pub size: usize,
}

/// How many events a log keeps.
#[derive(Debug, Clone, Copy)]
pub struct Room {
    /// The largest number of events.
    pub events: usize,
    /// The largest size of all events together, in bytes.
    pub bytes: usize,
}

/// The newest events, in the order of their revisions. Watches read the log by position and have no
/// queues of their own.
#[derive(Debug)]
pub struct EventLog {
    inner: Mutex<Log>,
    newest: watch::Sender<u64>,
    room: Room,
}

/// Results that one watch has computed for the newest events, for use by others.
#[derive(Debug, Default)]
struct Shared<K, T> {
    /// Each result with its size in bytes.
    made: BTreeMap<K, (T, usize)>,
    bytes: usize,
}

impl<K: Ord, T> Shared<K, T> {
    fn get(&self, key: &K) -> Option<&T> {
        self.made.get(key).map(|(made, _)| made)
    }

    /// Adds a result, and drops the oldest ones if there is no room.
    fn keep(&mut self, key: K, made: T, bytes: usize) {
        self.bytes += bytes;
        if let Some((_, before)) = self.made.insert(key, (made, bytes)) {
            self.bytes -= before;
        }
        while self.bytes > SHARED_BYTES_MAX
            && let Some((_, (_, oldest))) = self.made.pop_first()
        {
            self.bytes -= oldest;
        }
    }
}

#[derive(Debug, Default)]
struct Log {
    /// The position of the first event in `events`.
    first: u64,
    events: VecDeque<Event>,
    bytes: usize,
    /// For each event's position: the API version of the line, and the line.
    lines: Shared<u64, (String, Bytes)>,
    /// For each event's position: its object (`false`) or the previous one (`true`).
    objects: Shared<(u64, bool), Arc<Value>>,
    /// A watch that continues from a revision below this one may miss events.
    floor: u64,
    /// No more events up to this revision will be added.
    closed: u64,
    /// Why no events arrive at the moment.
    stalled: Option<String>,
}

/// The result of reading from a position.
#[derive(Debug)]
pub enum Read {
    /// Events, and the position after them.
    Events(Vec<Event>, u64),
    /// The events at this position are no longer kept.
    Gone,
}

impl EventLog {
    /// Creates an empty log. Watches cannot continue from a revision below `floor`.
    pub fn new(room: Room, floor: u64) -> Self {
        Self {
            inner: Mutex::new(Log {
                floor,
                ..Log::default()
            }),
            newest: watch::channel(0).0,
            room,
        }
    }

    /// Adds events. Their revisions must not be lower than those already in the log.
    pub fn append(&self, events: impl IntoIterator<Item = Event>) {
        let end = {
            let mut log = self.inner.lock();
            for event in events {
                log.bytes += event.size;
                log.events.push_back(event);
                while (log.events.len() > self.room.events || log.bytes > self.room.bytes)
                    && let Some(dropped) = log.events.pop_front()
                {
                    log.bytes -= dropped.size;
                    log.first += 1;
                    log.floor = log.floor.max(dropped.revision);
                    log.events.shrink_to(self.room.events.saturating_add(1));
                }
            }
            log.first + log.events.len() as u64
        };
        self.newest.send_replace(end);
    }

    /// Promises that no more events up to this revision will be added. A watch that has read all
    /// events can then continue from it.
    pub fn close(&self, revision: u64) {
        let mut log = self.inner.lock();
        log.closed = log.closed.max(revision);
    }

    /// The revision up to which a watch knows everything after reading all events before
    /// `position`. 0 if only the events themselves say that.
    pub fn known_at(&self, position: u64) -> u64 {
        let log = self.inner.lock();
        if position == log.first + log.events.len() as u64 {
            log.closed
        } else {
            0
        }
    }

    /// Drops all events, because a snapshot has replaced the state. Events up to `floor` may be
    /// missing. A watch may continue if it has seen a later revision, and everything that this log
    /// had.
    pub fn reset(&self, floor: u64) {
        let end = {
            let mut log = self.inner.lock();
            let last = log.events.back().map_or(0, |event| event.revision);
            log.first += log.events.len() as u64 + 1;
            log.events.clear();
            log.bytes = 0;
            log.floor = log.floor.max(floor).max(last);
            log.first
        };
        self.newest.send_replace(end);
    }

    /// The position after the newest event.
    pub fn end(&self) -> u64 {
        let log = self.inner.lock();
        log.first + log.events.len() as u64
    }

    /// The position from which a watch continues that has seen `revision`. It may still get events
    /// up to `revision` that another server has sent already, and must skip them.
    ///
    /// # Errors
    /// 410 when the events after `revision` are no longer kept.
    pub fn position_after(&self, revision: u64) -> Result<u64, ApiError> {
        let log = self.inner.lock();
        if revision < log.floor {
            return Err(ApiError::gone(format!(
                "resourceVersion {revision} is too old (the oldest kept is {}): list again",
                log.floor
            )));
        }
        let seen = log
            .events
            .partition_point(|event| event.revision <= revision);
        Ok(log.first + seen as u64)
    }

    /// The revision after which a watch continues whose client names `revision`. A client that was cut
    /// off among the events of one write cannot say so, and therefore gets all of them again.
    pub fn seen_whole(&self, revision: u64, (group, plural): (&str, &str)) -> u64 {
        let log = self.inner.lock();
        let first = log
            .events
            .partition_point(|event| event.revision < revision);
        let own = log
            .events
            .range(first..)
            .take_while(|event| event.revision == revision);
        let own = Vec::from_iter(
            own.filter(|event| event.resource.0 == group && event.resource.1 == plural),
        );
        // A deletion before the last event shows an earlier revision.
        let may_be_cut = own
            .iter()
            .rev()
            .skip(1)
            .any(|event| event.kind != EventKind::Deleted);
        revision - u64::from(may_be_cut && revision > log.floor)
    }

    /// Reads up to `limit` events from a position.
    pub fn read(&self, position: u64, limit: usize) -> Read {
        let log = self.inner.lock();
        let end = log.first + log.events.len() as u64;
        if position < log.first {
            return Read::Gone;
        }
        let from = (position - log.first) as usize;
        let events: Vec<Event> = log.events.iter().skip(from).take(limit).cloned().collect();
        let next = (position + events.len() as u64).min(end.max(position));
        Read::Events(events, next)
    }

    /// The line that watches of one API version send for the event at `position`. The first watch
    /// creates it with `make`. Others reuse it unless they are far behind.
    pub(crate) fn line(&self, position: u64, version: &str, make: impl FnOnce() -> Bytes) -> Bytes {
        let known = {
            let log = self.inner.lock();
            let made = log.lines.get(&position);
            let made = made.filter(|(of, _)| of == version);
            made.map(|(_, line)| line.clone())
        };
        if let Some(line) = known {
            return line;
        }
        // Create the line without holding the lock. Two watches may then do it at the same time.
        let line = make();
        let made = (version.to_owned(), line.clone());
        self.inner.lock().lines.keep(position, made, line.len());
        line
    }

    /// The object of the event at `position`. It is parsed once for all watches that are not far
    /// behind.
    pub(crate) fn object(&self, position: u64, event: &Event) -> Arc<Value> {
        self.read_once((position, false), &event.object)
    }

    /// Like [`EventLog::object`], for the object before the event.
    pub(crate) fn previous(&self, position: u64, event: &Event) -> Option<Arc<Value>> {
        let previous = event.previous.as_ref()?;
        Some(self.read_once((position, true), previous))
    }

    fn read_once(&self, key: (u64, bool), object: &LazyObject) -> Arc<Value> {
        let Form::Later(size, _) = &object.0 else {
            return object.value();
        };
        let known = self.inner.lock().objects.get(&key).cloned();
        known.unwrap_or_else(|| {
            let value = object.value();
            let mut log = self.inner.lock();
            log.objects.keep(key, Arc::clone(&value), *size);
            value
        })
    }

    /// All events after a revision.
    ///
    /// # Errors
    /// 410 when some of them are no longer kept.
    pub(super) fn after(&self, revision: u64) -> Result<Vec<Event>, ApiError> {
        match self.read(self.position_after(revision)?, usize::MAX) {
            Read::Events(events, _) => Ok(events),
            Read::Gone => Err(ApiError::gone("the log was restarted: list again")),
        }
    }

    /// Sets the reason why no events arrive, so that watches end with it instead of waiting. `None`
    /// when events arrive again.
    pub fn stall(&self, reason: Option<String>) {
        self.inner.lock().stalled = reason;
        // Wake the watches, so that they see the reason.
        self.newest.send_modify(|_| {});
    }

    /// Checks that events arrive. If they do not, watches are refused.
    ///
    /// # Errors
    /// 503 with the reason.
    pub fn check_flow(&self) -> Result<(), ApiError> {
        match &self.inner.lock().stalled {
            None => Ok(()),
            Some(reason) => Err(ApiError {
                // The problem has lasted for a while, and kubectl would repeat the request ten
                // times.
                retry_after: None,
                ..ApiError::unavailable(reason)
            }),
        }
    }

    /// Whether a watch is waiting for events.
    pub fn is_watched(&self) -> bool {
        self.newest.receiver_count() > 0
    }

    /// Returns a receiver that wakes when events were added.
    pub fn newest(&self) -> watch::Receiver<u64> {
        self.newest.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const ROOM: Room = Room {
        events: 3,
        bytes: 100,
    };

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

    #[test]
    fn a_watch_repeats_a_write_of_several_objects() {
        let log = EventLog::new(ROOM, 10);
        log.append([event(11), event(14), event(14)]);
        assert_eq!([11, 14].map(|at| log.seen_whole(at, ("", "x"))), [11, 13]);
        assert_eq!(log.seen_whole(14, ("", "other")), 14);
    }

    #[test]
    fn a_watch_resumes_exactly_where_it_was_or_is_told_that_it_cannot() {
        let log = EventLog::new(ROOM, 10);
        log.append([event(11), event(12), event(14)]);
        for (seen, later) in [
            (11, vec![12, 14]),
            (13, vec![14]),
            (14, vec![]),
            (99, vec![]),
        ] {
            let Read::Events(events, _) = log.read(log.position_after(seen).unwrap(), 10) else {
                panic!("gone")
            };
            assert_eq!(events.iter().map(|e| e.revision).collect::<Vec<_>>(), later);
        }
        assert_eq!(log.position_after(9).unwrap_err().code, 410);
        let old = log.position_after(10).unwrap();
        log.append([event(20)]);
        assert!(matches!(log.read(old, 10), Read::Gone));
        let large = Event {
            size: ROOM.bytes,
            ..event(21)
        };
        log.append([large]);
        assert_eq!(log.position_after(19).unwrap_err().code, 410);
        assert_eq!(log.position_after(20).unwrap(), log.end() - 1);
        let now = log.end();
        log.reset(30);
        assert!(matches!(log.read(now, 10), Read::Gone));
    }

    #[test]
    fn a_line_is_made_once_for_each_version_while_there_is_room() {
        let log = EventLog::new(ROOM, 0);
        let line = |at, version, text: &'static str| {
            log.line(at, version, || Bytes::from_static(text.as_bytes()))
        };
        assert_eq!(line(1, "v1", "one"), "one");
        assert_eq!(line(1, "v1", "again"), "one");
        assert_eq!(line(1, "v2", "other"), "other");
        assert_eq!(line(2, "v1", "two"), "two");
        // Lines beyond the limit are dropped, the oldest first.
        let large = || Bytes::from(vec![b'x'; SHARED_BYTES_MAX - 3]);
        assert_eq!(log.line(3, "v1", large).len(), SHARED_BYTES_MAX - 3);
        assert_eq!(line(2, "v1", "again"), "two");
        assert_eq!(line(1, "v2", "again"), "again");
    }

    #[test]
    fn who_has_read_all_events_knows_how_far_they_go() {
        let log = EventLog::new(ROOM, 10);
        log.append([event(11), event(12)]);
        assert_eq!(log.known_at(log.end()), 0);
        log.close(40);
        log.close(30);
        let behind = log.position_after(11).unwrap();
        assert_eq!((log.known_at(behind), log.known_at(log.end())), (0, 40));
    }
}

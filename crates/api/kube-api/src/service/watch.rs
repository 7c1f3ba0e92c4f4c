//! Watches: streams of changes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes};
use http::{HeaderMap, Response};
use serde_json::{Value, json};
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::time::Instant;

use super::asked::Permit;
use super::form::Form;
use super::list::check_watch_options;
use super::query::{Query, number, selectors};
use super::{Service, Target, respond_with};
use crate::error::ApiError;
use crate::selector::{FieldSelector, LabelSelector};
use crate::serve::Stopping;
use crate::store::{Event, EventKind, EventLog, Freshness, LazyObject, Read, names, set_revision};

/// The shortest time between two looks at fields that change without a write. The pause grows with
/// the duration of a look, so that looking takes at most a hundredth of the time.
const LOOK_INTERVAL: Duration = Duration::from_secs(2);
/// The longest duration of a watch. Clients start a new one after it.
const WATCH_TIME: Duration = Duration::from_secs(45 * 60);
/// How many events are written before the client receives them. Each may be as large as the largest
/// object.
const EVENTS_AHEAD: usize = 4;
/// How many events a watch takes from the log at once. It keeps them in memory until the client has
/// received them, even if the log has dropped them.
const EVENTS_AT_ONCE: usize = 32;
/// How often a watch gets a bookmark, if it asked for them. From there it can continue at a server
/// that keeps few old events.
pub const BOOKMARK_INTERVAL: Duration = Duration::from_secs(10);

/// An object before and after a change.
type Pair = (Option<Arc<Value>>, Option<Arc<Value>>);

/// A request extension for the watch of a mirror, in which objects keep the revisions of other
/// stores. Its log cannot continue from these, so the watch gets a bookmark after its events.
#[derive(Clone, Debug, Default)]
pub struct Missed {
    /// The changes since the revision of the request.
    pub changes: Vec<Pair>,
    /// The revision of the mirror that has them. 0 if the log has all that the watch needs.
    pub revision: u64,
}

impl Service {
    pub(super) async fn watch(
        self: &Arc<Self>,
        headers: &HeaderMap,
        target: &Target,
        query: &Query,
        (Stopping(stopping), permit, missed): (Stopping, Option<Arc<dyn Permit>>, Option<Missed>),
    ) -> Result<Response<Body>, ApiError> {
        let (labels, fields) = selectors(&target.kind, query)?;
        check_watch_options(query)?;
        let from = query.get("resourceVersion");
        // If the client does not say, it depends on the revision with which the watch begins.
        let initially = query.flag_as_asked("sendInitialEvents");
        let from_now = matches!(from, None | Some("0"));
        let mut scope = target.scope(&fields);
        self.store.events(&target.kind, scope).check_flow()?;
        let mut initial = Vec::new();
        let position;
        let revision;
        if initially == Some(true) || from_now {
            let freshness = if from.is_none() {
                Freshness::Latest
            } else {
                query.freshness()?
            };
            // Take the position before the list, so that no event is missed.
            position = self.store.events(&target.kind, scope).end();
            if initially == Some(false) {
                scope.most = Some(0);
            }
            let listing = self.store.list(&target.kind, scope, freshness).await?;
            revision = listing.revision;
            initial = listing.items;
        } else {
            let caught_up = missed.as_ref().map(|it| it.revision).filter(|it| *it > 0);
            let named = caught_up.map_or_else(|| number(from.unwrap_or_default()), Ok)?;
            let events = self.store.events(&target.kind, scope);
            revision = match missed {
                Some(_) => named,
                None => events.seen_whole(named, (&target.kind.group, &target.kind.plural)),
            };
            position = match events.position_after(revision) {
                Ok(position) => position,
                // As in Kubernetes, the watch starts and then ends with an error event. Some
                // clients only list again after that, and would repeat a refused watch.
                Err(gone) if gone.code == 410 => {
                    return Ok(respond_with(Body::from(error_event(&gone))));
                }
                Err(error) => return Err(error),
            };
        }
        let room = self.waiting.take(initial.len())?;
        let time = query
            .get("timeoutSeconds")
            .and_then(|text| text.parse().ok())
            // As in Kubernetes, 0 is the same as no limit.
            .filter(|seconds| *seconds > 0)
            .map_or(WATCH_TIME, Duration::from_secs)
            .min(WATCH_TIME);
        let (sender, receiver) = mpsc::channel(EVENTS_AHEAD);
        let watch = Watch {
            is_mirror: missed.is_some(),
            service: Arc::clone(self),
            target: target.clone(),
            labels,
            fields,
            form: Form::of(headers, query)?,
            bookmarks: query.flag("allowWatchBookmarks"),
            permit,
            sender,
        };
        tokio::spawn(async move {
            let initial = (initial, room);
            let work = async {
                if watch.catch_up(missed.unwrap_or_default()).await {
                    watch
                        .run(initial, initially == Some(true), revision, position)
                        .await;
                }
            };
            let limited = tokio::time::timeout(time, work);
            let _ = stopping.run_until_cancelled(limited).await;
        });
        let events = tokio_stream::wrappers::ReceiverStream::new(receiver);
        Ok(respond_with(Body::from_stream(events)))
    }
}

/// The last event of a watch that cannot continue.
fn error_event(error: &ApiError) -> String {
    let event = json!({"type": "ERROR", "object": error.to_status()});
    format!("{event}\n")
}

/// The namespace and name of an object.
type Name = (String, String);
/// The values of fields that change without a write.
type Unwritten = BTreeMap<Name, Vec<Value>>;

struct Watch {
    service: Arc<Service>,
    target: Target,
    labels: LabelSelector,
    fields: FieldSelector,
    form: Form,
    bookmarks: bool,
    is_mirror: bool,
    permit: Option<Arc<dyn Permit>>,
    sender: mpsc::Sender<Result<Bytes, std::convert::Infallible>>,
}

impl Watch {
    /// Sends the changes that the log does not have. `false` if the client is gone.
    async fn catch_up(&self, Missed { changes, revision }: Missed) -> bool {
        let is_empty = changes.is_empty();
        for pair in changes {
            let (word, object) = match [pair.0, pair.1].map(|it| it.filter(|it| self.selects(it))) {
                [None, None] => continue,
                [None, Some(new)] => ("ADDED", new),
                [Some(_), Some(new)] => ("MODIFIED", new),
                [Some(mut old), None] => {
                    set_revision(Arc::make_mut(&mut old), revision);
                    ("DELETED", old)
                }
            };
            if !self.send(word, &object).await {
                return false;
            }
        }
        is_empty || !self.bookmarks || self.bookmark(revision, false).await
    }

    /// Runs until the client disconnects, the position is no longer in the log, or the caller stops
    /// it.
    async fn run(
        self,
        (initial, room): (Vec<LazyObject>, Option<OwnedSemaphorePermit>),
        mark_end: bool,
        after: u64,
        mut position: u64,
    ) {
        let goes_on = initial.is_empty();
        let mut revision = after;
        // Read the objects one by one, so that a slow client holds one of them in memory, not all.
        for item in initial {
            let object = item.value();
            if !object.is_null() && self.selects(&object) && !self.send("ADDED", &object).await {
                return;
            }
        }
        drop(room);
        if mark_end && !self.bookmark(revision, true).await {
            return;
        }
        let looks = !self.target.kind.unwritten.is_empty();
        // A client that continues from a revision may have missed changes of computed fields, so it
        // gets all objects again. Clients that ask for no bookmarks do not: they may be people, who
        // read every line.
        let mut shown: Option<Unwritten> = match self.bookmarks && goes_on {
            true => None,
            false => {
                let now = self.unwritten(after).await;
                now.map(|now| now.map(|(name, seen, _)| (name, seen)).collect())
            }
        };
        let mut next_look = Instant::now() + LOOK_INTERVAL;
        let mut newest = self.events().newest();
        // Get the log again, now that this watch is registered: the store uses this to see how soon
        // events are needed.
        let log = self.events();
        let mut bookmark = tokio::time::interval(BOOKMARK_INTERVAL);
        bookmark.tick().await;
        // Whether everything up to `revision` was read, not only some of the events of one write.
        let (mut is_whole, mut permitted) = (true, 0);
        loop {
            match log.read(position, EVENTS_AT_ONCE) {
                Read::Gone => {
                    // The server may have been behind, and then received a snapshot of what the
                    // client had already seen elsewhere.
                    match log.position_after(revision) {
                        Ok(after) if is_whole => position = after,
                        _ => {
                            let error = ApiError::gone("the watch fell too far behind: list again");
                            return self.end(&error).await;
                        }
                    }
                    continue;
                }
                Read::Events(events, next) => {
                    let more = events.len() == EVENTS_AT_ONCE;
                    let events = (position..).zip(events);
                    for (at, event) in events.filter(|(_, event)| event.revision > after) {
                        revision = event.revision;
                        let Some(line) = self.told(log, at, &event) else {
                            continue;
                        };
                        if !self.may_see(at, &mut permitted).await
                            || !self.pass(line, revision).await
                        {
                            return;
                        }
                    }
                    position = next;
                    is_whole = !more;
                    if more {
                        // A watch that has nothing to send waits nowhere else. Yielding here lets
                        // watches that return together run side by side and share what they read.
                        tokio::task::yield_now().await;
                        continue;
                    }
                }
            }
            if let Err(error) = log.check_flow() {
                return self.end(&error).await;
            }
            tokio::select! {
                changed = newest.changed() => if changed.is_err() { return },
                _ = bookmark.tick(), if self.bookmarks => {
                    revision = revision.max(log.known_at(position));
                    if !self.bookmark(revision, false).await {
                        return;
                    }
                }
                () = tokio::time::sleep_until(next_look), if looks => {
                    let begin = Instant::now();
                    if let Some(all) = self.unwritten(after).await {
                        let (mut now, mut told) = (Unwritten::new(), false);
                        for (name, seen, object) in all {
                            let changed = shown.as_ref().is_none_or(|shown| {
                                // A new object was already sent as an event.
                                shown.get(&name).is_some_and(|before| *before != seen)
                            });
                            if changed {
                                let may = told || self.is_permitted().await;
                                if !may || !self.send("MODIFIED", &object).await {
                                    return;
                                }
                                told = true;
                            }
                            now.insert(name, seen);
                        }
                        // Without this bookmark, the client would continue from the revision of the
                        // last object sent.
                        if told && self.bookmarks && !self.bookmark(revision, false).await {
                            return;
                        }
                        shown = Some(now);
                    }
                    next_look = Instant::now() + LOOK_INTERVAL.max(100 * begin.elapsed());
                }
                () = self.sender.closed() => return,
            }
        }
    }

    /// Returns the selected objects, one by one, with the values of their computed fields. `None`
    /// if they cannot be read now, or this server has not reached `after` yet.
    async fn unwritten(
        &self,
        after: u64,
    ) -> Option<impl Iterator<Item = (Name, Vec<Value>, Arc<Value>)>> {
        let kind = &self.target.kind;
        if kind.unwritten.is_empty() {
            return None;
        }
        let scope = self.target.scope(&self.fields);
        let listing = self.service.store.list(kind, scope, Freshness::Any).await;
        let listing = listing.ok().filter(|listing| listing.revision >= after)?;
        let items = listing.items.into_iter();
        Some(items.filter_map(move |item| {
            let object = item.value();
            if object.is_null() || !self.selects(&object) {
                return None;
            }
            let values = kind.unwritten.iter().map(|pointer| object.pointer(pointer));
            let values = values.map(|value| value.cloned().unwrap_or_default());
            Some((names(&object), values.collect(), object))
        }))
    }

    /// Whether the client may see the event at a position. One answer covers all events before
    /// `permitted`.
    async fn may_see(&self, at: u64, permitted: &mut u64) -> bool {
        if at < *permitted {
            return true;
        }
        *permitted = self.events().end();
        self.is_permitted().await
    }

    async fn is_permitted(&self) -> bool {
        match &self.permit {
            Some(permit) => permit.holds().await,
            None => true,
        }
    }

    async fn end(&self, error: &ApiError) {
        self.tell(error_event(error).into()).await;
    }

    fn events(&self) -> &EventLog {
        let scope = self.target.scope(&self.fields);
        self.service.store.events(&self.target.kind, scope)
    }

    fn selects_all(&self) -> bool {
        self.labels.is_empty() && self.fields.is_empty()
    }

    fn selects(&self, object: &Value) -> bool {
        let hidden = self.target.hidden(object);
        let object = hidden.as_ref().unwrap_or(object);
        self.labels.matches(object) && self.fields.matches(object)
    }

    /// The line for an event at this position of the log. `None` if its object is not selected. The
    /// object is not kept in memory while the client receives the line.
    fn told(&self, log: &EventLog, at: u64, event: &Event) -> Option<Bytes> {
        let kind = &self.target.kind;
        if event.resource.0 != kind.group || event.resource.1 != kind.plural {
            return None;
        }
        // Most events are about other objects, and reading those would take most of the time.
        if !self.target.scope(&self.fields).has(&event.names) {
            return None;
        }
        let object = log.object(at, event);
        if object.is_null() {
            return None;
        }
        let selected = self.selects(&object);
        let now = event.kind != EventKind::Deleted && selected;
        let before = if event.kind == EventKind::Added {
            false
        } else if self.selects_all() {
            // Every version is selected, so the previous one need not be read.
            true
        } else {
            let previous = log.previous(at, event);
            previous.map_or(selected, |previous| self.selects(&previous))
        };
        let word = match (before, now) {
            (false, false) => return None,
            (false, true) => "ADDED",
            (true, true) => "MODIFIED",
            (true, false) => "DELETED",
        };
        if word == "DELETED"
            && event.kind != EventKind::Deleted
            && let Some(previous) = log.previous(at, event)
        {
            // Send the object as it was when it was selected. Clients that count by labels need
            // these.
            let mut left = Arc::unwrap_or_clone(previous);
            set_revision(&mut left, event.revision);
            return Some(self.line(word, &left));
        }
        // A changed object may be new to a selection, and is then sent as ADDED. Watches only share
        // lines of the usual type.
        let is_usual = event.kind != EventKind::Modified || word == "MODIFIED";
        if is_usual && self.form == Form::Whole && self.target.hide.is_none() {
            return Some(log.line(at, &kind.version, || self.line(word, &object)));
        }
        Some(self.line(word, &object))
    }

    /// Sends the line of an event. `false` if the client is gone.
    async fn pass(&self, line: Bytes, revision: u64) -> bool {
        let needs_bookmark = self.is_mirror && self.bookmarks;
        self.tell(line).await && (!needs_bookmark || self.bookmark(revision, false).await)
    }

    async fn send(&self, word: &str, object: &Value) -> bool {
        self.tell(self.line(word, object)).await
    }

    fn line(&self, word: &str, object: &Value) -> Bytes {
        let hidden = self.target.hidden(object);
        let object = self
            .form
            .one(&self.target.kind, hidden.as_ref().unwrap_or(object));
        format!("{{\"type\":\"{word}\",\"object\":{object}}}\n").into()
    }

    /// Sends a line. `false` if the client is gone.
    async fn tell(&self, line: Bytes) -> bool {
        self.sender.send(Ok(line)).await.is_ok()
    }

    async fn bookmark(&self, revision: u64, end_of_initial: bool) -> bool {
        let (api_version, kind) = self.form.bookmark(&self.target.kind);
        let mut object = json!({
            "kind": kind,
            "apiVersion": api_version,
            "metadata": {"resourceVersion": revision.to_string()},
        });
        if end_of_initial {
            object["metadata"]["annotations"] = json!({"k8s.io/initial-events-end": "true"});
        }
        let line = json!({"type": "BOOKMARK", "object": object});
        self.tell(format!("{line}\n").into()).await
    }
}

//! Lists, and watches that continue at another node if theirs fails.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use serde_json::Value;
use tokio::time::Instant;

use super::response::header_text;
use super::transport::{chain, failure};
use super::{Client, ClientError, LogLevel, Refusal, Request, Response};

/// After this time without an event, a watch checks whether its node is alive. The nodes' own
/// bookmarks come only every 10 s, which is too slow for a waiting user.
const QUIET: Duration = Duration::from_secs(5);
/// Pause between two attempts to reopen a watch.
const RETRY_PAUSE: Duration = Duration::from_millis(300);
/// Page size of a list, the same as kubectl's. It keeps every answer small enough.
const PAGE: usize = 500;
/// Size limit of one line of a watch.
const LINE_BYTES_MAX: usize = 64 * 1024 * 1024;

/// A list of objects, or of rows of a table.
#[derive(Debug, Clone, Default)]
pub struct Listing {
    /// The columns, if it is a table.
    pub columns: Vec<Value>,
    /// The objects or rows.
    pub items: Vec<Value>,
    /// The revision of the list. A watch from here misses no event, at any node.
    pub revision: String,
    /// The site of the node that answered.
    pub served_by: Option<String>,
}

/// What happened to an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WatchEventKind {
    /// The object is new, or matches the selector from now on.
    Added,
    /// The object changed.
    Modified,
    /// The object is gone, or no longer matches the selector.
    Deleted,
}

/// One event of a watch.
#[derive(Debug, Clone, PartialEq)]
pub struct WatchEvent {
    /// What happened.
    pub kind: WatchEventKind,
    /// The object, or its row in a table, which has the metadata under `object`.
    pub item: Value,
    /// The columns, if it is a row.
    pub columns: Vec<Value>,
}

/// Namespace and name.
type Key = (String, String);

/// The events of a list from some revision on. Each event is reported once, even if nodes fail in
/// between.
///
/// The watch continues from its last revision at the same or another node: all nodes have the same
/// events in the same order. If that revision is too old (410), it lists again and reports the
/// differences.
#[derive(Debug)]
pub struct Watch {
    client: Client,
    path: String,
    table: bool,
    /// The reported objects with their revisions.
    known: BTreeMap<Key, (u64, Value)>,
    revision: String,
    /// Whether `revision` is too old to continue from.
    gone: bool,
    /// Index of the node that serves the watch.
    server: usize,
    stream: Option<Lines>,
    pending: VecDeque<WatchEvent>,
    /// The time from which no node has served the watch.
    lost_since: Option<Instant>,
}

/// A response that arrives in lines.
#[derive(Debug)]
struct Lines {
    response: reqwest::Response,
    buffer: Vec<u8>,
}

impl Lines {
    /// The next line, or `None` at the end. Cancelling this call loses no data.
    async fn next(&mut self) -> Result<Option<Vec<u8>>, String> {
        loop {
            if let Some(end) = self.buffer.iter().position(|byte| *byte == b'\n') {
                let rest = self.buffer.split_off(end + 1);
                return Ok(Some(std::mem::replace(&mut self.buffer, rest)));
            }
            match self.response.chunk().await {
                Ok(Some(chunk)) if self.buffer.len() + chunk.len() > LINE_BYTES_MAX => {
                    return Err(format!("a line has more than {LINE_BYTES_MAX} bytes"));
                }
                Ok(Some(chunk)) => self.buffer.extend_from_slice(&chunk),
                Ok(None) => return Ok(None),
                Err(error) => return Err(chain(&error)),
            }
        }
    }
}

fn metadata_of(item: &Value) -> Option<&Value> {
    item.get("metadata")
        .or_else(|| item.pointer("/object/metadata"))
}

fn key_and_revision(item: &Value) -> (Key, u64) {
    let text = |name: &str| {
        metadata_of(item)
            .and_then(|metadata| metadata.get(name))
            .and_then(Value::as_str)
            .unwrap_or_default()
    };
    let key = (text("namespace").to_owned(), text("name").to_owned());
    (key, text("resourceVersion").parse().unwrap_or(0))
}

fn array(value: &mut Value, name: &str) -> Vec<Value> {
    match value.get_mut(name).map(Value::take) {
        Some(Value::Array(items)) => items,
        _ => Vec::new(),
    }
}

fn revision_text(value: &Value) -> String {
    let found = value.pointer("/metadata/resourceVersion");
    found.and_then(Value::as_str).unwrap_or_default().to_owned()
}

/// Parses a page of a list, and the token for the next page.
fn listing(response: &Response) -> Result<(Listing, Option<String>), ClientError> {
    let mut raw: Value = response.json()?;
    let table = raw.get("kind").and_then(Value::as_str) == Some("Table");
    let listing = Listing {
        columns: array(&mut raw, "columnDefinitions"),
        items: array(&mut raw, if table { "rows" } else { "items" }),
        revision: revision_text(&raw),
        served_by: response.served_by.clone(),
    };
    let rest = raw["metadata"]["continue"].as_str();
    let rest = rest
        .filter(|token| !token.is_empty())
        .map(ToOwned::to_owned);
    Ok((listing, rest))
}

pub(crate) fn with_query(path: &str, more: &str) -> String {
    let separator = if path.contains('?') { '&' } else { '?' };
    format!("{path}{separator}{more}")
}

impl Client {
    /// Lists `path` (with its query) as objects or as a table. All pages show the same revision,
    /// whichever nodes answer.
    ///
    /// # Errors
    /// When no node answers, or one refuses.
    pub async fn list(&self, path: &str, table: bool) -> Result<Listing, ClientError> {
        let first = with_query(path, &format!("limit={PAGE}"));
        let (mut whole, mut rest) = self.page(&first, table).await?;
        while let Some(token) = rest {
            let page = format!("limit={PAGE}&continue={token}");
            match self.page(&with_query(path, &page), table).await {
                Ok((page, next)) => {
                    whole.items.extend(page.items);
                    rest = next;
                }
                // So much was written meanwhile that the nodes no longer have the revision of the
                // first page.
                Err(error) if error.refusal().is_some_and(|refusal| refusal.code == 410) => {
                    self.log(LogLevel::Debug, || {
                        format!("{error}; reading all of {path} in one request")
                    });
                    return Ok(self.page(path, table).await?.0);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(whole)
    }

    /// Reads one page, and the token for the next page.
    async fn page(
        &self,
        path: &str,
        table: bool,
    ) -> Result<(Listing, Option<String>), ClientError> {
        let request = Request::get(path);
        let request = if table { request.table() } else { request };
        listing(&self.send(&request).await?)
    }

    /// Lists `path`, and opens a watch that continues from the list.
    ///
    /// # Errors
    /// When the list fails.
    pub async fn watch(&self, path: &str, table: bool) -> Result<(Listing, Watch), ClientError> {
        let listing = self.list(path, table).await?;
        let mut watch = Watch {
            client: self.clone(),
            path: path.to_owned(),
            table,
            known: BTreeMap::new(),
            revision: String::new(),
            gone: false,
            server: self.current(),
            stream: None,
            pending: VecDeque::new(),
            lost_since: None,
        };
        watch.take_list(&listing);
        watch.pending.clear();
        Ok((listing, watch))
    }
}

impl Watch {
    /// The next event. It waits without a time limit; cancelling this call loses no event.
    ///
    /// # Errors
    /// When no node has served the watch for the client's request timeout, or one refuses it.
    pub async fn next(&mut self) -> Result<WatchEvent, ClientError> {
        loop {
            if let Some(event) = self.pending.pop_front() {
                return Ok(event);
            }
            if self.stream.is_none() {
                self.reopen().await?;
                continue;
            }
            self.read().await?;
        }
    }

    /// Reads one line into `pending`, or closes the stream if it fails.
    async fn read(&mut self) -> Result<(), ClientError> {
        let Some(lines) = self.stream.as_mut() else {
            return Ok(());
        };
        let index = self.server;
        let line = match tokio::time::timeout(QUIET, lines.next()).await {
            Err(_) => {
                if !self.client.server(index).lives().await {
                    let address = &self.client.server(index).address;
                    self.client.log(LogLevel::Notice, || {
                        format!("{address} stopped answering; the watch continues at another node")
                    });
                    self.client.leave(index);
                    self.stream = None;
                }
                return Ok(());
            }
            Ok(Ok(Some(line))) => line,
            Ok(ended) => {
                if let Err(reason) = ended {
                    let address = &self.client.server(index).address;
                    self.client.log(LogLevel::Debug, || {
                        format!("the watch at {address} broke: {reason}")
                    });
                }
                self.stream = None;
                return Ok(());
            }
        };
        if line.iter().all(u8::is_ascii_whitespace) {
            return Ok(());
        }
        let event: Value = serde_json::from_slice(&line).map_err(|source| ClientError::Answer {
            address: self.client.server(index).address.clone(),
            path: self.path.clone(),
            source,
        })?;
        self.take_event(&event, index)
    }

    fn take_event(&mut self, event: &Value, index: usize) -> Result<(), ClientError> {
        let mut object = event.get("object").cloned().unwrap_or_default();
        let kind = match event.get("type").and_then(Value::as_str) {
            Some("ADDED") => WatchEventKind::Added,
            Some("MODIFIED") => WatchEventKind::Modified,
            Some("DELETED") => WatchEventKind::Deleted,
            Some("BOOKMARK") => {
                self.revision = revision_text(&object);
                return Ok(());
            }
            _ => {
                self.stream = None;
                let code = object.get("code").and_then(Value::as_u64).unwrap_or(500);
                if code == 410 {
                    self.gone = true;
                    return Ok(());
                }
                let code = u16::try_from(code).unwrap_or(500);
                let address = &self.client.server(index).address;
                let refusal = Refusal::parse(code, object.to_string().as_bytes(), address, None);
                if matches!(code, 429 | 503) {
                    self.client.log(LogLevel::Notice, || {
                        format!("the watch ended: {refusal}; trying again")
                    });
                    self.client.leave(index);
                    return Ok(());
                }
                return Err(ClientError::Refused(Box::new(refusal)));
            }
        };
        let table = object.get("kind").and_then(Value::as_str) == Some("Table");
        let columns = array(&mut object, "columnDefinitions");
        let items = if table {
            array(&mut object, "rows")
        } else {
            vec![object]
        };
        for item in items {
            let (key, revision) = key_and_revision(&item);
            let known = self.known.get(&key);
            // A server may repeat an event around the point where a watch starts. Unwritten state,
            // such as whether a site is reachable, changes without a new revision.
            let repeated = match (kind, known) {
                (WatchEventKind::Deleted, None) => true,
                (WatchEventKind::Deleted, Some((known, _))) => revision < *known,
                (_, None) => false,
                (_, Some((known, last))) => {
                    revision < *known || (revision == *known && item == *last)
                }
            };
            if revision > 0 {
                self.revision = revision.to_string();
            }
            if repeated {
                continue;
            }
            if kind == WatchEventKind::Deleted {
                self.known.remove(&key);
            } else {
                self.known.insert(key, (revision, item.clone()));
            }
            self.pending.push_back(WatchEvent {
                kind,
                item,
                columns: columns.clone(),
            });
        }
        Ok(())
    }

    /// Turns the differences between a new list and the reported objects into events.
    fn take_list(&mut self, listing: &Listing) {
        let mut seen = BTreeSet::new();
        let event = |kind, item: &Value| WatchEvent {
            kind,
            item: item.clone(),
            columns: listing.columns.clone(),
        };
        for item in &listing.items {
            let (key, revision) = key_and_revision(item);
            seen.insert(key.clone());
            match self.known.get(&key) {
                None => self.pending.push_back(event(WatchEventKind::Added, item)),
                Some((known, last)) if revision > *known || item != last => {
                    self.pending
                        .push_back(event(WatchEventKind::Modified, item));
                }
                Some(_) => continue,
            }
            self.known.insert(key, (revision, item.clone()));
        }
        let pending = &mut self.pending;
        self.known.retain(|key, (_, item)| {
            let there = seen.contains(key);
            if !there {
                pending.push_back(event(WatchEventKind::Deleted, item));
            }
            there
        });
        self.revision.clone_from(&listing.revision);
        self.gone = false;
    }

    /// Reopens the stream at any node that answers.
    async fn reopen(&mut self) -> Result<(), ClientError> {
        let since = *self.lost_since.get_or_insert_with(Instant::now);
        match self.open().await {
            Ok(()) => {
                self.lost_since = None;
                Ok(())
            }
            Err(error) => {
                let busy = error
                    .refusal()
                    .is_none_or(|refusal| matches!(refusal.code, 410 | 429 | 503));
                if !busy || since.elapsed() >= self.client.inner.timeout {
                    return Err(error);
                }
                self.client.log(LogLevel::Debug, || {
                    format!("the watch is not served: {error}; trying again")
                });
                tokio::time::sleep(RETRY_PAUSE).await;
                Ok(())
            }
        }
    }

    async fn open(&mut self) -> Result<(), ClientError> {
        if self.gone {
            let listing = self.client.list(&self.path, self.table).await?;
            self.take_list(&listing);
        }
        let index = self.client.current();
        self.server = index;
        let server = self.client.server(index).clone();
        let query = format!(
            "watch=true&allowWatchBookmarks=true&resourceVersion={}",
            self.revision
        );
        let request = Request::get(with_query(&self.path, &query));
        let request = if self.table { request.table() } else { request };
        let sent = server.request(&request, self.client.token().as_deref());
        let deadline = Instant::now() + self.client.inner.timeout;
        let answer = server
            .attend(deadline, async {
                sent.send().await.map_err(|error| failure(&error))
            })
            .await;
        let answer = match answer {
            Ok(answer) => answer,
            Err(failure) => {
                self.client.leave(index);
                return Err(ClientError::Unreachable {
                    tried: vec![super::Attempt {
                        address: server.address,
                        reason: failure.reason,
                    }],
                });
            }
        };
        if answer.status().is_success() {
            self.stream = Some(Lines {
                response: answer,
                buffer: Vec::new(),
            });
            return Ok(());
        }
        let code = answer.status().as_u16();
        let served_by = header_text(answer.headers(), "krake-served-by");
        let body = answer.bytes().await.unwrap_or_default();
        match code {
            410 => self.gone = true,
            429 | 503 => self.client.leave(index),
            _ => {}
        }
        let refusal = Refusal::parse(code, &body, &server.address, served_by);
        Err(ClientError::Refused(Box::new(refusal)))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use krake_kube_api::{
        AdmitAll, FieldValidation, Kind, MemoryStore, Registry, Service, Store as _, Waiting,
    };
    use serde_json::json;

    use super::*;

    const COUNT: usize = 2 * PAGE + 3;

    fn kind() -> Kind {
        Kind {
            group: "example.org".to_owned(),
            version: "v1".to_owned(),
            kind: "Widget".to_owned(),
            plural: "widgets".to_owned(),
            singular: "widget".to_owned(),
            short_names: Vec::new(),
            categories: Vec::new(),
            namespaced: true,
            read_only: false,
            status: false,
            free_names: false,
            unwritten: &[],
            schema: None,
            columns: Vec::new(),
        }
    }

    fn widget(number: usize) -> Value {
        json!({"metadata": {"namespace": "default", "name": format!("w-{number:05}")}})
    }

    /// A server with that many widgets, which creates `more` with every request; and a counter of
    /// its requests.
    async fn serve(more: usize) -> (Client, Arc<AtomicUsize>) {
        let store = Arc::new(MemoryStore::default().with_events(100));
        for number in 0..COUNT {
            store.create(&kind(), widget(number)).await.unwrap();
        }
        let service = Arc::new(Service {
            registry: Arc::new(Registry::new(vec![kind()])),
            store: Arc::clone(&store) as _,
            admission: Arc::new(AdmitAll),
            version: json!({}),
            field_validation: FieldValidation::Strict,
            waiting: Waiting::default(),
        });
        let requests = Arc::<AtomicUsize>::default();
        let counter = Arc::clone(&requests);
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let app = axum::Router::new().fallback(move |request: axum::extract::Request| {
            let (service, store) = (Arc::clone(&service), Arc::clone(&store));
            let round = counter.fetch_add(1, Ordering::SeqCst);
            async move {
                let answer = service.handle(request).await;
                for number in 0..more {
                    let new = widget(COUNT + round * more + number);
                    store.create(&kind(), new).await.unwrap();
                }
                answer
            }
        });
        tokio::spawn(async move { axum::serve(listener, app).await });
        let client = Client::new([format!("http://{address}")], None).unwrap();
        (client, requests)
    }

    async fn names_in(client: &Client) -> Vec<String> {
        let path = "/apis/example.org/v1/namespaces/default/widgets";
        let listing = client.list(path, false).await.unwrap();
        let names = listing.items.iter().map(|item| key_and_revision(item).0.1);
        names.collect()
    }

    #[tokio::test]
    async fn a_list_of_several_pages_is_one_list_of_one_moment() {
        let (client, requests) = serve(1).await;
        let expected: Vec<String> = (0..COUNT).map(|number| format!("w-{number:05}")).collect();
        assert_eq!(names_in(&client).await, expected);
        assert_eq!(requests.load(Ordering::SeqCst), 3);
    }

    #[tokio::test]
    async fn a_list_whose_moment_is_gone_is_asked_for_in_one() {
        let (client, requests) = serve(101).await;
        // Two requests were answered before the one that returned everything.
        assert_eq!(names_in(&client).await.len(), COUNT + 2 * 101);
        assert_eq!(requests.load(Ordering::SeqCst), 3);
    }
}

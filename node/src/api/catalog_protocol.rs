//! The server of the catalog's own protocol (`krake_catalog_client::protocol`), for programs.
//!
//! A connection has one task that reads and answers, one that writes, and one for each list and
//! watch. All memory that clients can claim is limited: connections, requests of a connection,
//! bytes of all requests, unfinished lists, and replies that wait to be written. When a client does
//! not read its replies, the node stops reading its requests.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::response::Response as HttpResponse;
use futures::stream::{FuturesUnordered, StreamExt, TryStreamExt, try_unfold};
use http::{StatusCode, header};
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use krake_catalog_client::protocol::{
    self, Ask, Changed, Freshness, PAGE_BYTES, PAGE_ENTRIES_MAX, REQUEST_BYTES_MAX, Refusal, Reply,
    Request, Response, UNASKED, UPGRADE, write_frame,
};
use krake_consensus::{Change, Compacted, Earlier, Entry, Host, ProposeError, Staleness};
use krake_model::{GroupId, Revision};
use krake_node_catalog::catalog::{Catalog, PATIENCE};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tracing::debug;

use super::limits::Refused;

/// Connections to this node: a quarter of those that the API takes, so that they leave room for
/// other clients.
const CONNECTIONS_MAX: usize = 2048;
/// Requests that a client may have under way on one connection, as the node tells it. Beyond twice
/// as many, requests are refused as busy.
const IN_FLIGHT_MAX: u32 = 256;
/// Requests of a connection including refusals that wait to be written. Beyond this limit the
/// connection is not read.
const RUNNING_MAX: usize = 3 * IN_FLIGHT_MAX as usize;
/// KiB of all requests that this node works on, since they stay in memory until they are answered.
/// Beyond these 64 MiB, connections are not read.
const REQUEST_KIB_MAX: usize = 64 * 1024;
/// Watches of a connection. Each has a task of its own.
const WATCHES_MAX: usize = 64;
/// Unfinished lists of a connection. Each holds its entries in memory. A new one replaces the
/// oldest.
const LISTS_MAX: usize = 4;
/// Unfinished lists at this node, for the same reason. Further ones are refused as busy.
const NODE_LISTS_MAX: usize = 64;
/// How long an unfinished list is kept.
const LIST_LIFETIME: Duration = Duration::from_secs(60);
/// Replies of a connection that wait to be written: one for each request that may be under way.
const REPLIES_WAITING: usize = 512;
/// KiB of changes of a connection that wait to be written. Later changes stay in the history that
/// all watches share (`krake_consensus::Host::follow`).
const CHANGES_KIB_WAITING: u32 = 4 * 1024;
/// How often a watch gets its current revision while nothing under its prefix changes.
const BOOKMARK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a client should wait after it was refused as busy.
const RETRY_AFTER_MS: u32 = 20;
/// How long a client may take to send a frame.
const FRAME_TIME: Duration = Duration::from_secs(10);
/// How long a client may take to read what is written to it.
const WRITE_TIME: Duration = Duration::from_secs(30);
/// How long a connection is read after its end, so that the last reply reaches the client.
const LINGER_TIME: Duration = Duration::from_secs(1);
/// Frames are combined into writes of this size.
const WRITE_BYTES: usize = 64 * 1024;
/// The size of a read.
const READ_BYTES: usize = 64 * 1024;

/// Serves the protocol. Cheap to clone.
#[derive(Debug, Clone)]
pub struct CatalogServer {
    catalog: Catalog,
    host: Host,
    refused: Refused,
    connections: Arc<Semaphore>,
    request_kib: Arc<Semaphore>,
    lists: Arc<Semaphore>,
    /// The runtime that makes lists and follows watches.
    work: Handle,
    stop: CancellationToken,
}

fn refuse(status: StatusCode, text: &'static str) -> HttpResponse {
    let mut response = HttpResponse::new(Body::from(text));
    *response.status_mut() = status;
    let told = match status {
        StatusCode::UPGRADE_REQUIRED => Some((header::UPGRADE, UPGRADE)),
        StatusCode::SERVICE_UNAVAILABLE => Some((header::RETRY_AFTER, "1")),
        _ => None,
    };
    if let Some((name, value)) = told {
        let value = header::HeaderValue::from_static(value);
        response.headers_mut().insert(name, value);
    }
    response
}

impl CatalogServer {
    /// Serves `catalog` until `stop` is cancelled. Refusals are counted in `refused`, and long
    /// computations run in the runtime `work`.
    pub fn new(
        catalog: Catalog,
        host: Host,
        refused: Refused,
        work: Handle,
        stop: CancellationToken,
    ) -> Self {
        Self {
            catalog,
            host,
            refused,
            connections: Arc::new(Semaphore::new(CONNECTIONS_MAX)),
            request_kib: Arc::new(Semaphore::new(REQUEST_KIB_MAX)),
            lists: Arc::new(Semaphore::new(NODE_LISTS_MAX)),
            work,
            stop,
        }
    }

    fn count_refused(&self, class: &'static str) {
        self.refused.get_or_create(&[("class", class)]).inc();
    }

    /// Answers an authorised HTTP request with 101 and serves its connection from then on, until
    /// its client is `refused`.
    pub fn upgrade(
        &self,
        mut request: http::Request<Body>,
        refused: impl Future<Output = ()> + Send + 'static,
    ) -> HttpResponse {
        let asked = request.headers().get(header::UPGRADE);
        let asked =
            asked.is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(UPGRADE.as_bytes()));
        let Some(upgrade) = request
            .extensions_mut()
            .remove::<OnUpgrade>()
            .filter(|_| asked)
        else {
            return refuse(
                StatusCode::UPGRADE_REQUIRED,
                "ask for `Connection: upgrade` and `Upgrade: krake-catalog/2` by HTTP/1.1\n",
            );
        };
        let Ok(slot) = Arc::clone(&self.connections).try_acquire_owned() else {
            self.count_refused("connections of the catalog");
            return refuse(
                StatusCode::SERVICE_UNAVAILABLE,
                "the catalog has as many connections as this node takes: try again later, or at another node\n",
            );
        };
        let api = self.clone();
        tokio::spawn(async move {
            match upgrade.await {
                Ok(stream) => api.serve(stream, refused).await,
                Err(error) => debug!(%error, "a catalog connection was not upgraded"),
            }
            drop(slot);
        });
        let mut response = refuse(StatusCode::SWITCHING_PROTOCOLS, "");
        for (name, value) in [(header::CONNECTION, "upgrade"), (header::UPGRADE, UPGRADE)] {
            let value = header::HeaderValue::from_static(value);
            response.headers_mut().insert(name, value);
        }
        response
    }

    async fn serve(self, stream: Upgraded, refused: impl Future<Output = ()>) {
        let (reading, writing) = tokio::io::split(TokioIo::new(stream));
        let mut reading = BufReader::with_capacity(READ_BYTES, reading);
        let (replies, queue) = mpsc::channel(REPLIES_WAITING);
        let gone = CancellationToken::new();
        let _gone = gone.clone().drop_guard();
        let mut writer = tokio::spawn(write(queue, writing));
        let connection = Arc::new(Connection {
            api: self,
            replies,
            // Twice as many as the client is told: it may send its next request before this side
            // has noted that the answer was written.
            in_flight: Arc::new(Semaphore::new(2 * IN_FLIGHT_MAX as usize)),
            changes_kib: Arc::new(Semaphore::new(CHANGES_KIB_WAITING as usize)),
            lists: Mutex::default(),
            watches: Mutex::default(),
            gone: gone.clone(),
        });
        let ended = tokio::select! {
            ended = Arc::clone(&connection).run(&mut reading) => ended,
            // The client does not read any more.
            _ = &mut writer => Ok(()),
            () = refused => Ok(()),
        };
        if let Err(error) = ended {
            debug!(%error, "a catalog connection is closed");
            if error.kind() == io::ErrorKind::InvalidData {
                let reason = error.to_string();
                let refusal = Reply::Refused(Refusal::Protocol { reason });
                connection.say(UNASKED, refusal, None).await;
            }
        }
        gone.cancel();
        drop(connection);
        if !writer.is_finished() {
            let _ = tokio::time::timeout(WRITE_TIME, writer).await;
            // If the socket were closed with unread bytes, the kernel would drop the last reply.
            let mut rest = reading.take(REQUEST_BYTES_MAX as u64);
            let mut nowhere = tokio::io::sink();
            let drained = tokio::io::copy(&mut rest, &mut nowhere);
            let _ = tokio::time::timeout(LINGER_TIME, drained).await;
        }
    }
}

/// What a watch follows.
struct Watched {
    group: GroupId,
    prefix: String,
    after: Option<Revision>,
}

/// Permits that are held until a reply is written: a request's slot and its bytes, or the bytes of
/// changes.
type Held = (Option<OwnedSemaphorePermit>, OwnedSemaphorePermit);
type Outgoing = (Response, Option<Held>);

/// The rest of a list, as it was at a revision.
struct Rest {
    revision: Revision,
    entries: VecDeque<(String, Entry)>,
    _slot: OwnedSemaphorePermit,
    /// Drops the list after [`LIST_LIFETIME`].
    expiry: Option<AbortOnDropHandle<()>>,
}

#[derive(Default)]
struct Lists {
    last: u64,
    rests: BTreeMap<u64, Rest>,
}

struct Connection {
    api: CatalogServer,
    replies: mpsc::Sender<Outgoing>,
    in_flight: Arc<Semaphore>,
    changes_kib: Arc<Semaphore>,
    lists: Mutex<Lists>,
    watches: Mutex<BTreeMap<u64, CancellationToken>>,
    gone: CancellationToken,
}

async fn write(mut queue: mpsc::Receiver<Outgoing>, mut stream: impl AsyncWrite + Unpin) {
    let mut buffer = Vec::new();
    let mut held = Vec::new();
    while let Some(first) = queue.recv().await {
        let mut next = Some(first);
        while let Some((response, permits)) = next {
            held.extend(permits);
            if let Err(error) = write_frame(&mut buffer, &response) {
                let reason = error.to_string();
                let reply = Reply::Refused(Refusal::Read { reason });
                let number = response.number;
                // A refusal is far below any limit.
                let _ = write_frame(&mut buffer, &Response { number, reply });
            }
            next = (buffer.len() < WRITE_BYTES)
                .then(|| queue.try_recv().ok())
                .flatten();
        }
        let written = async {
            stream.write_all(&buffer).await?;
            // TLS may buffer the last bytes.
            stream.flush().await
        };
        match tokio::time::timeout(WRITE_TIME, written).await {
            Ok(Ok(())) => {}
            Ok(Err(_)) | Err(_) => return,
        }
        buffer.clear();
        buffer.shrink_to(WRITE_BYTES);
        held.clear();
    }
    let _ = stream.shutdown().await;
}

fn millis(age: Duration) -> u64 {
    u64::try_from(age.as_millis()).unwrap_or(u64::MAX)
}

fn invalid(error: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error.to_string())
}

impl Connection {
    async fn say(&self, number: u64, reply: Reply, held: Option<Held>) {
        // An error means that the writer has ended, and the connection ends with it.
        let _ = self.replies.send((Response { number, reply }, held)).await;
    }

    /// Works on requests until the client closes the connection. When the node stops, earlier
    /// requests are still answered.
    ///
    /// Writes and gets run in this task, since they mostly wait. One round of the consensus answers
    /// many of them, and wakes this task once.
    async fn run(self: Arc<Self>, stream: &mut (impl AsyncRead + Unpin)) -> io::Result<()> {
        let welcome = Reply::Welcome {
            shards: self.api.catalog.shards,
            in_flight_max: IN_FLIGHT_MAX,
            replica: self.api.host.replica(),
        };
        self.say(UNASKED, welcome, None).await;
        let buffer = Vec::with_capacity(READ_BYTES);
        let requests = try_unfold((stream, buffer), |(stream, mut buffer)| async {
            let request = self.read(stream, &mut buffer).await?;
            Ok::<_, io::Error>(request.map(|request| (request, (stream, buffer))))
        });
        let mut requests = pin!(requests);
        let mut running = FuturesUnordered::new();
        let mut stops = false;
        while !stops || !running.is_empty() {
            tokio::select! {
                request = requests.try_next(), if !stops && running.len() < RUNNING_MAX => match request? {
                    Some((request, bytes)) => running.extend(self.begin(request, bytes)?),
                    None => return Ok(()),
                },
                Some(()) = running.next() => {}
                () = self.api.stop.cancelled(), if !stops => stops = true,
            }
        }
        Ok(())
    }

    /// Reads the next request, with the permit for its bytes.
    async fn read(
        &self,
        stream: &mut (impl AsyncRead + Unpin),
        buffer: &mut Vec<u8>,
    ) -> io::Result<Option<(Request, OwnedSemaphorePermit)>> {
        let Some(length) = protocol::read_length(stream, REQUEST_BYTES_MAX).await? else {
            return Ok(None);
        };
        let kib = length.div_ceil(1024) as u32;
        let bytes = Arc::clone(&self.api.request_kib).acquire_many_owned(kib);
        let bytes = bytes.await.map_err(io::Error::other)?;
        buffer.resize(length, 0);
        tokio::time::timeout(FRAME_TIME, stream.read_exact(buffer)).await??;
        let request: Request = protocol::decode(buffer).map_err(invalid)?;
        buffer.shrink_to(READ_BYTES);
        if request.number == UNASKED {
            return Err(invalid("requests are numbered from 1"));
        }
        Ok(Some((request, bytes)))
    }

    /// Begins to work on a request. The connection's task polls the returned future. This function
    /// must not wait, because the task's other requests would wait with it.
    fn begin(
        self: &Arc<Self>,
        request: Request,
        bytes: OwnedSemaphorePermit,
    ) -> io::Result<Option<impl Future<Output = ()> + Send + use<>>> {
        let number = request.number;
        match (request.ask, Arc::clone(&self.in_flight).try_acquire_owned()) {
            (Ask::Unwatch { watch }, _) => {
                if let Some(watch) = self.watches.lock().remove(&watch) {
                    watch.cancel();
                }
            }
            (_, Err(_)) => {
                let busy = Refusal::Busy {
                    retry_after_ms: RETRY_AFTER_MS,
                };
                return Ok(Some(Arc::clone(self).handle(number, Err(busy), None)));
            }
            (
                Ask::Watch {
                    group,
                    prefix,
                    after,
                },
                Ok(slot),
            ) => {
                if self.watches.lock().contains_key(&number) {
                    return Err(invalid("the number is that of a watch"));
                }
                let connection = Arc::clone(self);
                let held = (Some(slot), bytes);
                match self.begin_watch(number, group, after) {
                    Ok(ended) => {
                        let watched = Watched {
                            group,
                            prefix,
                            after,
                        };
                        let watch = connection.watch(number, watched, ended, held);
                        self.api.work.spawn(watch);
                    }
                    Err(refusal) => {
                        return Ok(Some(connection.handle(number, Err(refusal), Some(held))));
                    }
                }
            }
            // Lists take long, so they run in a task of their own.
            (ask @ (Ask::List { .. } | Ask::ListStale { .. } | Ask::Next { .. }), Ok(slot)) => {
                let connection = Arc::clone(self);
                let gone = self.gone.clone();
                let handled = connection.handle(number, Ok(ask), Some((Some(slot), bytes)));
                let listed = async move { gone.run_until_cancelled(handled).await };
                self.api.work.spawn(listed);
            }
            (ask, Ok(slot)) => {
                let held = Some((Some(slot), bytes));
                return Ok(Some(Arc::clone(self).handle(number, Ok(ask), held)));
            }
        }
        Ok(None)
    }

    async fn handle(self: Arc<Self>, number: u64, ask: Result<Ask, Refusal>, held: Option<Held>) {
        let answer = match ask {
            Err(refusal) => Err(refusal),
            // `begin` deals with these.
            Ok(Ask::Watch { .. } | Ask::Unwatch { .. }) => return,
            Ok(Ask::Write {
                group,
                command,
                since,
                asked,
            }) => {
                let earlier = Earlier { since, asked };
                self.propose(group, command, earlier).await
            }
            Ok(Ask::Get {
                group,
                key,
                freshness,
            }) => self.get(group, &key, freshness).await,
            Ok(Ask::List {
                group,
                prefix,
                limit,
                freshness,
            }) => self.list(group, &prefix, limit, freshness).await,
            Ok(Ask::Next { list, limit }) => self.next(list, limit),
            Ok(Ask::ListStale {
                group,
                prefix,
                limit,
            }) => self.list_stale(group, &prefix, limit).await,
        };
        if matches!(answer, Err(Refusal::Busy { .. })) {
            self.api.count_refused("requests to the catalog");
        }
        let reply = answer.unwrap_or_else(Reply::Refused);
        self.say(number, reply, held).await;
    }

    async fn propose(
        &self,
        group: GroupId,
        command: krake_consensus::Command,
        earlier: Earlier,
    ) -> Result<Reply, Refusal> {
        protocol::check_write(group, &command, self.api.catalog.shards)?;
        let host = &self.api.host;
        let committed = host.submit_since(group, command, earlier, PATIENCE).await;
        let committed = committed.map_err(|error| match error {
            ProposeError::Busy { .. } => Refusal::Busy {
                retry_after_ms: RETRY_AFTER_MS,
            },
            error => Refusal::Write(error),
        })?;
        let leader = self.api.host.leader(group);
        Ok(Reply::Committed { committed, leader })
    }

    /// Refuses groups that do not exist. All others may be read.
    fn check_group(&self, group: GroupId) -> Result<(), Refusal> {
        if group.shard().is_some_and(|s| s >= self.api.catalog.shards) {
            return Err(Refusal::UnknownGroup { group });
        }
        Ok(())
    }

    /// Waits until this node's replica is as new as requested. Returns whether a majority has
    /// confirmed that it has everything.
    async fn fresh(&self, group: GroupId, freshness: Freshness) -> Result<bool, Refusal> {
        self.check_group(group)?;
        let host = &self.api.host;
        let is_new_enough = match freshness {
            Freshness::Stale => true,
            Freshness::AtLeast(revision) => {
                revision == Revision::NONE
                    || revision.group_number() == group.number() && host.revision(group) >= revision
            }
            Freshness::Linearizable => false,
        };
        let fresh = if is_new_enough {
            host.check_here(&[group])
        } else {
            host.read_barrier(&[group], PATIENCE).await
        };
        fresh.map_err(|error| Refusal::Read {
            reason: error.to_string(),
        })?;
        match freshness {
            // The revision was lost in a restore, so no other node has it either.
            Freshness::AtLeast(revision) if self.api.catalog.is_lost(revision) => {
                let oldest = host.revision(group);
                Err(Refusal::Compacted { oldest })
            }
            // A revision of another group does not tell how new this group is. Then the barrier
            // above has made sure that everything committed is here.
            Freshness::AtLeast(revision)
                if revision.group_number() == group.number() && host.revision(group) < revision =>
            {
                let reason = format!("nothing of {group} has revision {} yet", revision.number());
                Err(Refusal::Read { reason })
            }
            _ => Ok(!is_new_enough),
        }
    }

    async fn get(&self, group: GroupId, key: &str, freshness: Freshness) -> Result<Reply, Refusal> {
        let is_confirmed = self.fresh(group, freshness).await?;
        // Read in this order, so that the entry is at least as new as the revision and the age say.
        let host = &self.api.host;
        let Staleness { index, age } = host.staleness(group);
        let revision = host.revision(group);
        let entry = host.get(group, key);
        Ok(if is_confirmed {
            Reply::Value {
                revision,
                entry,
                leader: host.leader(group),
            }
        } else {
            Reply::Stale {
                revision,
                index,
                age_ms: age.map(millis),
                entry,
            }
        })
    }

    async fn list(
        self: &Arc<Self>,
        group: GroupId,
        prefix: &str,
        limit: u32,
        freshness: Freshness,
    ) -> Result<Reply, Refusal> {
        // Before the slot is taken: requests that wait for a leader must not block lists of local
        // state.
        self.fresh(group, freshness).await?;
        let Ok(slot) = Arc::clone(&self.api.lists).try_acquire_owned() else {
            return Err(Refusal::Busy {
                retry_after_ms: RETRY_AFTER_MS,
            });
        };
        let (entries, revision) = self.api.host.list(group, prefix);
        let rest = Rest {
            revision,
            entries: entries.into(),
            _slot: slot,
            expiry: None,
        };
        let number = {
            let mut lists = self.lists.lock();
            lists.last += 1;
            lists.last
        };
        let (page, more) = self.page(number, rest, limit);
        if more {
            let (connection, gone) = (Arc::downgrade(self), self.gone.clone());
            let expiry = tokio::spawn(async move {
                tokio::select! {
                    () = tokio::time::sleep(LIST_LIFETIME) => {}
                    () = gone.cancelled() => {}
                }
                if let Some(connection) = connection.upgrade() {
                    connection.lists.lock().rests.remove(&number);
                }
            });
            let expiry = AbortOnDropHandle::new(expiry);
            if let Some(rest) = self.lists.lock().rests.get_mut(&number) {
                rest.expiry = Some(expiry);
            }
        }
        Ok(page)
    }

    async fn list_stale(
        self: &Arc<Self>,
        group: GroupId,
        prefix: &str,
        limit: u32,
    ) -> Result<Reply, Refusal> {
        // Read before the list, so that the list is at least as new as the age says.
        let Staleness { index, age } = self.api.host.staleness(group);
        let listed = self.list(group, prefix, limit, Freshness::Stale).await?;
        Ok(match listed {
            Reply::Page {
                revision,
                entries,
                more,
            } => Reply::StalePage {
                revision,
                index,
                age_ms: age.map(millis),
                entries,
                more,
            },
            other => other,
        })
    }

    fn next(&self, list: u64, limit: u32) -> Result<Reply, Refusal> {
        let rest = self.lists.lock().rests.remove(&list);
        let (page, _) = self.page(list, rest.ok_or(Refusal::ListGone)?, limit);
        Ok(page)
    }

    /// Takes a page off a list, and keeps the rest. Returns whether there is a rest.
    fn page(&self, list: u64, mut rest: Rest, limit: u32) -> (Reply, bool) {
        let limit = limit.clamp(1, PAGE_ENTRIES_MAX) as usize;
        let (mut entries, mut bytes) = (Vec::new(), 0);
        while entries.len() < limit && bytes < PAGE_BYTES {
            let Some((key, entry)) = rest.entries.pop_front() else {
                break;
            };
            bytes += key.len() + entry.value.len();
            entries.push((key, entry));
        }
        let revision = rest.revision;
        let more = !rest.entries.is_empty();
        if more {
            let mut lists = self.lists.lock();
            lists.rests.insert(list, rest);
            if lists.rests.len() > LISTS_MAX {
                lists.rests.pop_first();
            }
        }
        let page = Reply::Page {
            revision,
            entries,
            more: more.then_some(list),
        };
        (page, more)
    }

    /// Registers a watch. This happens at once, so that an [`Ask::Unwatch`] that follows finds it.
    fn begin_watch(
        &self,
        number: u64,
        group: GroupId,
        after: Option<Revision>,
    ) -> Result<CancellationToken, Refusal> {
        self.check_group(group)?;
        if after.is_none() {
            // Without a replica there is no current revision to begin at, and the watch would get
            // the whole history.
            let here = self.api.host.check_here(&[group]);
            here.map_err(|error| Refusal::Read {
                reason: error.to_string(),
            })?;
        }
        let mut watches = self.watches.lock();
        if watches.len() >= WATCHES_MAX {
            let limit = WATCHES_MAX as u32;
            return Err(Refusal::TooManyWatches { limit });
        }
        let ended = self.gone.child_token();
        watches.insert(number, ended.clone());
        Ok(ended)
    }

    async fn watch(
        self: Arc<Self>,
        number: u64,
        watched: Watched,
        ended: CancellationToken,
        held: Held,
    ) {
        let followed = tokio::select! {
            followed = self.follow(number, watched, held) => followed,
            () = ended.cancelled() => Ok(()),
        };
        if let Err(Compacted { oldest, .. }) = followed {
            let refusal = Reply::Refused(Refusal::Compacted { oldest });
            self.say(number, refusal, None).await;
        }
        // After an unwatch, the number may belong to another watch already.
        if !ended.is_cancelled() {
            self.watches.lock().remove(&number);
        }
    }

    async fn follow(&self, number: u64, watched: Watched, held: Held) -> Result<(), Compacted> {
        let Watched {
            group,
            prefix,
            after,
        } = watched;
        let host = &self.api.host;
        let revision = after.unwrap_or_else(|| host.revision(group));
        let mut following = host.follow(group, revision)?;
        let watching = Reply::Watching { revision };
        self.say(number, watching, Some(held)).await;
        let mut told = revision;
        let mut bookmark = tokio::time::interval(BOOKMARK_INTERVAL);
        bookmark.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            let changes: Vec<Changed> = tokio::select! {
                followed = following.next() => {
                    let Some(all) = followed? else {
                        self.say(number, Reply::WatchEnded, None).await;
                        return Ok(());
                    };
                    let wanted = all.changes.iter().filter(|one| one.key.starts_with(&prefix));
                    let changed = |one: &Change| Changed {
                        key: one.key.clone(),
                        entry: one.entry.clone(),
                    };
                    let wanted: Vec<Changed> = wanted.map(changed).collect();
                    if wanted.is_empty() {
                        continue;
                    }
                    wanted
                }
                _ = bookmark.tick() => {
                    if following.last() <= told {
                        continue;
                    }
                    Vec::new()
                }
            };
            told = following.last();
            let changes = Reply::Changes {
                revision: told,
                changes,
            };
            let kib = changes.changed_bytes().div_ceil(1024) as u32;
            let room = Arc::clone(&self.changes_kib);
            // The semaphore is never closed.
            let room = room.acquire_many_owned(kib.min(CHANGES_KIB_WAITING));
            let held = room.await.ok().map(|room| (None, room));
            self.say(number, changes, held).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use krake_node_federation::federation::Federation;

    use super::*;

    /// A connection to a node that is alone. Its replies are not read.
    async fn connection(in_flight: usize) -> (Arc<Connection>, tempfile::TempDir) {
        let directory = tempfile::tempdir().unwrap();
        let (Federation { catalog, .. }, host) =
            krake_fixtures::alone_with_host(directory.path()).await;
        let (work, stop) = (Handle::current(), CancellationToken::new());
        let connection = Connection {
            api: CatalogServer::new(catalog, host, Refused::default(), work, stop),
            replies: mpsc::channel(1).0,
            in_flight: Arc::new(Semaphore::new(in_flight)),
            changes_kib: Arc::new(Semaphore::new(1)),
            lists: Mutex::default(),
            watches: Mutex::default(),
            gone: CancellationToken::new(),
        };
        (Arc::new(connection), directory)
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn who_is_told_to_come_back_is_counted() {
        let (connection, _directory) = connection(0).await;
        let api = &connection.api;
        let counted = |class| api.refused.get_or_create(&[("class", class)]).get();
        let bytes = Arc::clone(&api.request_kib).try_acquire_owned().unwrap();
        let ask = Ask::Next { list: 1, limit: 1 };
        let request = Request { number: 1, ask };
        connection.begin(request, bytes).unwrap().unwrap().await;
        assert_eq!(counted("requests to the catalog"), 1);

        let connect = || {
            let mut request = http::Request::new(Body::empty());
            let asked = header::HeaderValue::from_static(UPGRADE);
            request.headers_mut().insert(header::UPGRADE, asked);
            let upgrade = hyper::upgrade::on(&mut request);
            request.extensions_mut().insert(upgrade);
            api.upgrade(request, std::future::pending()).status()
        };
        assert_eq!(connect(), StatusCode::SWITCHING_PROTOCOLS);
        assert_eq!(counted("connections of the catalog"), 0);
        let all = Arc::clone(&api.connections).acquire_many_owned(CONNECTIONS_MAX as u32);
        let _all = all.await.unwrap();
        assert_eq!(connect(), StatusCode::SERVICE_UNAVAILABLE);
        assert_eq!(counted("connections of the catalog"), 1);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn what_nobody_has_confirmed_says_how_old_it_may_be() {
        let (connection, _directory) = connection(1).await;
        let host = &connection.api.host;
        let (group, revision) = (GroupId::META, host.revision(GroupId::META));
        let of_another = Revision::from_number(GroupId::of_shard(1).number().into());
        for (freshness, is_confirmed) in [
            (Freshness::Stale, false),
            (Freshness::AtLeast(Revision::NONE), false),
            (Freshness::AtLeast(revision), false),
            (Freshness::AtLeast(of_another), true),
            (Freshness::Linearizable, true),
        ] {
            let reply = connection.get(group, "genesis", freshness).await.unwrap();
            let (told, entry) = match reply {
                Reply::Value { entry, .. } => (true, entry),
                Reply::Stale { entry, .. } => (false, entry),
                other => panic!("{other:?}"),
            };
            assert_eq!(
                (told, entry.is_some()),
                (is_confirmed, true),
                "{freshness:?}"
            );
        }
    }

    #[test]
    fn who_is_refused_is_told_what_to_do_next() {
        let refused = refuse(StatusCode::SERVICE_UNAVAILABLE, "full");
        assert_eq!(refused.headers()[header::RETRY_AFTER], "1");
        let refused = refuse(StatusCode::UPGRADE_REQUIRED, "not so");
        assert_eq!(refused.headers()[header::UPGRADE], UPGRADE);
    }
}

//! Sends requests to copies, over connections that are kept for a moment.
//!
//! A connection has one request at a time, also with HTTP/2. So no request waits for a stream, or
//! behind a slow client.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use http::{Request, Response, Version, header};
use http_body::Body as _;
use hyper::body::Incoming;
use hyper::client::conn::{http1, http2};
use hyper_util::rt::TokioIo;
use krake_traffic::routes::Routes;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::bodies::Upload;
use super::{HEAD_BYTES_MAX, WINDOW_BYTES, fields};
use crate::Gateway;
use crate::failure::{Cause, Failure};
use crate::links::Onward;
use crate::reach::{Hop, Scope, Upstream};
use crate::slots::Slot;

/// How long a connection to a copy takes new requests. After that, another one is made, which the
/// other gateway leads to a pod that is ready by then. Many servers close an idle one after 5 s.
const REUSE_TIME: Duration = Duration::from_secs(4);
/// How long it may have been idle for a request that cannot be sent again. That one would be lost
/// if the server closed the connection at the same moment.
const FRESH_TIME: Duration = Duration::from_millis(500);
/// How long a connection through another gateway takes such requests. If that gateway stops, it
/// ends the connection after [`crate::DRAIN_TIME`], and they must be answered by then.
const LINK_REUSE_TIME: Duration = Duration::from_millis(1500);
/// How often a request is sent, if its connection fails and it is safe to send it again.
const TRIES_MAX: usize = 4;
/// The most fields of an answer. The parser prepares room for all of them each time.
const FIELDS_MAX: usize = 128;

enum Sender {
    One(http1::SendRequest<Upload>),
    Two(http2::SendRequest<Upload>),
}

/// A connection to a copy.
pub(super) struct Connection {
    sender: Sender,
    hop: Hop,
    made: Instant,
    idle_since: Instant,
    pub(super) cut: CancellationToken,
}

impl Connection {
    const fn version(&self) -> Version {
        match self.sender {
            Sender::One(_) => Version::HTTP_11,
            Sender::Two(_) => Version::HTTP_2,
        }
    }

    fn is_ready(&self) -> bool {
        match &self.sender {
            Sender::One(sender) => sender.is_ready(),
            Sender::Two(sender) => !sender.is_closed(),
        }
    }

    fn is_usable(&self, now: Instant, age_max: Duration) -> bool {
        now - self.made < age_max && self.is_ready()
    }

    /// Keeps it for another request to the destination of this id, as soon as it can take one.
    pub(super) fn give_back(mut self, gateway: &Arc<Gateway>, id: Arc<str>) {
        if self.is_ready() {
            gateway.pool.put(id, self);
        } else if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            let gateway = Arc::clone(gateway);
            runtime.spawn(async move {
                if let Sender::One(sender) = &mut self.sender
                    && sender.ready().await.is_ok()
                {
                    gateway.pool.put(id, self);
                }
            });
        }
    }

    /// On an error, also returns the request if it has not left the gateway.
    async fn send(&mut self, request: Request<Upload>) -> Result<Response<Incoming>, Unanswered> {
        let (mut head, body) = request.into_parts();
        fields::set_version(&mut head, self.version());
        let mut request = Request::from_parts(head, body);
        let sent = match &mut self.sender {
            Sender::One(sender) => {
                Upload::await_consent(&mut request);
                sender.try_send_request(request).await
            }
            Sender::Two(sender) => sender.try_send_request(request).await,
        };
        sent.map_err(|mut error| {
            let (unsent, error) = (error.take_message().map(Box::new), error.into_error());
            let cause = match () {
                () if self.cut.is_cancelled() => Cause::LinkLost,
                () if error.is_parse() => Cause::BadAnswer,
                () if error.is_user() => Cause::UploadBroken,
                () => Cause::PodClosed,
            };
            let error = anyhow::Error::from(error);
            (cause.with(format_args!("{}: {error:#}", self.hop)), unsent)
        })
    }
}

type Unanswered = (Failure, Option<Box<Request<Upload>>>);

/// The connections that wait for a request, by the id of their destination and their first step.
#[derive(Default)]
pub(crate) struct Pool(Mutex<HashMap<Arc<str>, ByHop>>);

type ByHop = HashMap<Hop, Vec<Connection>>;

impl Pool {
    fn take(&self, id: &str, hop: &Hop, version: Version, only_reads: bool) -> Option<Connection> {
        let (idle_max, age_max) = match hop {
            _ if only_reads => (REUSE_TIME, REUSE_TIME),
            Hop::Pod(_) => (FRESH_TIME, REUSE_TIME),
            Hop::Gateway(..) => (FRESH_TIME, LINK_REUSE_TIME),
        };
        let (now, mut pool) = (Instant::now(), self.0.lock());
        let idle = pool.get_mut(id)?.get_mut(hop)?;
        let fits =
            |one: &mut Connection| now - one.idle_since < idle_max && one.version() == version;
        std::iter::from_fn(|| idle.pop_if(fits)).find(|one| one.is_usable(now, age_max))
    }

    fn put(&self, id: Arc<str>, mut connection: Connection) {
        connection.idle_since = Instant::now();
        let mut pool = self.0.lock();
        let idle = pool.entry(id).or_default().entry(connection.hop.clone());
        idle.or_default().push(connection);
    }

    pub(crate) fn clear(&self) {
        self.0.lock().clear();
    }

    /// Closes the connections that take no more requests.
    pub(crate) fn sweep(&self) {
        let now = Instant::now();
        self.0.lock().retain(|_, hops| {
            hops.retain(|_, idle| {
                idle.retain(|one| one.is_usable(now, REUSE_TIME));
                !idle.is_empty()
            });
            !hops.is_empty()
        });
    }
}

/// Runs the tasks of a connection until they end or it is cut, and counts its socket that long.
#[derive(Clone)]
struct Tasks(CancellationToken, Arc<Slot>);

impl<F: Future + Send + 'static> hyper::rt::Executor<F> for Tasks {
    fn execute(&self, task: F) {
        let Self(cut, slot) = self.clone();
        tokio::spawn(async move {
            let _slot = slot;
            cut.run_until_cancelled(task).await;
        });
    }
}

/// The version of HTTP that the pods behind a step speak. Copies of two revisions may differ.
fn version_at(routes: &Routes, id: &str, hop: &Hop) -> Version {
    let is_h2c = routes.destination(id).is_some_and(|(_, to)| match hop {
        Hop::Pod(_) => to.h2c.contains(&routes.own),
        Hop::Gateway(name, Onward::No) => to.h2c.contains(&**name),
        Hop::Gateway(_, Onward::To(name)) => to.h2c.contains(name),
        Hop::Gateway(_, Onward::Anywhere) => !to.h2c.is_empty(),
    });
    if is_h2c {
        Version::HTTP_2
    } else {
        Version::HTTP_11
    }
}

impl Gateway {
    async fn connect(
        self: &Arc<Self>,
        id: &str,
        version: Version,
        hop: Hop,
    ) -> Result<Connection, Failure> {
        use hyper::rt::Executor as _;

        let slot = self.slots.take(id, 1).ok_or(Cause::Limit)?;
        let Upstream { stream, cut } = self.open(id, &hop).await?;
        let (tasks, stream) = (Tasks(cut.clone(), Arc::new(slot)), TokioIo::new(stream));
        let closed = |error| Cause::PodClosed.with(format_args!("{hop}: {error}"));
        let sender = if version == Version::HTTP_2 {
            let mut builder = http2::Builder::new(tasks.clone());
            builder
                .initial_stream_window_size(WINDOW_BYTES)
                .initial_connection_window_size(WINDOW_BYTES)
                .max_header_list_size(HEAD_BYTES_MAX as u32)
                .max_send_buf_size(HEAD_BYTES_MAX);
            let (sender, driver) = builder.handshake(stream).await.map_err(closed)?;
            tasks.execute(driver);
            Sender::Two(sender)
        } else {
            let mut builder = http1::Builder::new();
            builder
                .max_buf_size(HEAD_BYTES_MAX)
                .max_headers(FIELDS_MAX)
                .allow_spaces_after_header_name_in_responses(true);
            let (sender, driver) = builder.handshake(stream).await.map_err(closed)?;
            tasks.execute(driver.with_upgrades());
            Sender::One(sender)
        };
        Ok(Connection {
            sender,
            hop,
            made: Instant::now(),
            idle_since: Instant::now(),
            cut,
        })
    }

    /// Sends a request to a copy. If the connection fails, a request is sent again that has not
    /// left the gateway, or that only reads.
    pub(super) async fn send(
        self: &Arc<Self>,
        id: &str,
        mut request: Request<Upload>,
    ) -> Result<(Response<Incoming>, Connection), Failure> {
        let only_reads = request.method().is_safe() && request.body().is_end_stream();
        let is_upgrade = request.headers().contains_key(header::UPGRADE);
        let mut tried = 0;
        loop {
            let version = move |hop: &Hop| match is_upgrade {
                true => Version::HTTP_11,
                false => version_at(&self.routes.borrow(), id, hop),
            };
            // If one connection of a copy has failed, the others are probably dead, too.
            let idle = move |hop: &Hop| {
                (tried == 0).then(|| self.pool.take(id, hop, version(hop), only_reads))?
            };
            let attempt = move |hop: Hop| async move {
                match idle(&hop) {
                    Some(idle) => Ok(idle),
                    None => self.connect(id, version(&hop), hop).await,
                }
            };
            let hops = self.hops(id, Scope::Public);
            let mut connection = match hops.first().and_then(idle) {
                Some(idle) => idle,
                // On the heap, because most requests do not need it.
                None => Box::pin(self.reach(id, (Scope::Public, hops), attempt)).await?,
            };
            let again = only_reads.then(|| {
                let mut again = Request::new(Upload::default());
                (*again.method_mut(), *again.uri_mut(), *again.version_mut()) = (
                    request.method().clone(),
                    request.uri().clone(),
                    request.version(),
                );
                again.headers_mut().clone_from(request.headers());
                again
            });
            let peer = match &connection.hop {
                Hop::Gateway(name, _) if again.is_some() => self.peers.named(name),
                _ => None,
            };
            let lost = peer.as_ref().map(|peer| async {
                peer.unlinked().await;
                Cause::LinkLost.with(&peer.name)
            });
            let (failure, unsent) = tokio::select! {
                biased;
                sent = connection.send(request) => match sent {
                    Ok(response) => return Ok((response, connection)),
                    Err(unanswered) => unanswered,
                },
                Some(failure) = futures::future::OptionFuture::from(lost) => (failure, None),
            };
            tried += 1;
            let next = unsent.map(|unsent| *unsent).or(again);
            request = next.filter(|_| tried < TRIES_MAX).ok_or(failure)?;
        }
    }
}

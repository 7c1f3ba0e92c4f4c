//! A client of the node's API that can use any node, and fails over to the next.
//!
//! - A node that refuses the connection, does not answer or answers 503 is skipped. Nodes are tried
//!   in the given order, and the first one that answers is kept for the rest of the run.
//! - A request with an unknown outcome is only repeated when that is safe: reads, deletions of an
//!   object by UID, and changes of an object that no other client has changed since.
//! - If all nodes answer 503, for example because a group elects its leader, they are all tried
//!   again until the request's time limit.

mod api;
mod error;
mod stream;
mod tls;
mod watch;

use std::fmt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Method};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::Instant;

pub use api::{
    Applied, ApplyOptions, ApplyOutcome, ConsensusGroup, ConsensusStatus, CreatedToken,
    DecisionSummary, Deletion, FIELD_MANAGER, Plan, Resource, TokenInfo, Transferred, Why, encode,
};
pub use error::{Attempt, ClientError, FieldCause, Refusal};
pub use krake_doctor::answers::{
    ConsensusPeer, ConsensusPeers, FederationName, FederationStatus, GroupStatus, SiteStatus,
};
pub use stream::{Socket, Stream};
pub use tls::Tls;
pub(crate) use watch::with_query;
pub use watch::{Listing, Watch, WatchEvent, WatchEventKind};

/// The default time limit of a request.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Time limit for connecting to a node.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// After this time without an answer, the client checks whether the node is alive.
const SILENCE: Duration = Duration::from_secs(2);
/// Time limit for that check. A stopped process still accepts connections, but does not answer.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// After this time without an answer, a repeatable request goes to another node even if the first
/// is alive: a node that is cut off from the others waits for a majority in vain.
const PATIENCE: Duration = Duration::from_secs(4);
/// Pause before all nodes are tried again, if none said how long to wait.
const ROUND_PAUSE: Duration = Duration::from_millis(500);
/// Size limit of an answer.
const ANSWER_BYTES_MAX: usize = 256 * 1024 * 1024;
/// Size limit of a path. HTTP libraries accept up to 64 KiB; names are far shorter.
const PATH_BYTES_MAX: usize = 16 * 1024;

/// Requests JSON.
pub const ACCEPT_JSON: &str = "application/json";
/// Requests a table that the server renders, or JSON if it has none.
pub const ACCEPT_TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io,application/json";
/// The body is a server-side apply. JSON is valid YAML.
pub const APPLY_PATCH: &str = "application/apply-patch+yaml";
/// The body is a merge patch.
pub const MERGE_PATCH: &str = "application/merge-patch+json";

/// Receives the log messages of a client.
pub type Log = dyn Fn(LogLevel, &str) + Send + Sync;

/// The level of a log message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogLevel {
    /// A failover to another node, or an answer that may be outdated.
    Notice,
    /// A single request.
    Debug,
}

/// A client. Clones are cheap, and share which node answered last.
#[derive(Clone)]
pub struct Client {
    inner: Arc<Inner>,
}

struct Inner {
    servers: Vec<Server>,
    /// Index of the node that answered last.
    current: AtomicUsize,
    token: Mutex<Option<String>>,
    timeout: Duration,
    log: Option<Arc<Log>>,
    /// The view of the newest read.
    view: Mutex<View>,
}

/// Which node answered a read, and how much of the federation it sees.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct View {
    /// The site of the node that answered.
    pub served_by: Option<String>,
    /// How old the answer may be, if the node has not confirmed it with a majority.
    pub age: Option<String>,
    /// The number of members that the node has contact with, and of all members.
    pub coverage: Option<(u32, u32)>,
}

impl View {
    fn of(headers: &HeaderMap) -> Self {
        let age = header_text(headers, "krake-age-ms").map(|age| {
            let age = age.parse().map(Duration::from_millis);
            age.map_or_else(
                |_| "it does not know how old that is".to_owned(),
                |age| format!("up to {} old", humantime::format_duration(age)),
            )
        });
        let coverage = header_text(headers, "krake-coverage").and_then(|text| {
            let (heard, members) = text.split_once('/')?;
            Some((heard.parse().ok()?, members.parse().ok()?))
        });
        Self {
            served_by: header_text(headers, "krake-served-by"),
            age,
            coverage,
        }
    }

    /// Whether the node lacks contact with some members.
    pub fn is_partial(&self) -> bool {
        self.coverage
            .is_some_and(|(heard, members)| heard < members)
    }
}

#[derive(Debug, Clone)]
struct Server {
    /// The address as the user gave it.
    address: String,
    base: String,
    http: reqwest::Client,
}

/// A request.
#[derive(Debug, Clone)]
pub struct Request {
    /// The method.
    pub method: Method,
    /// Path and query.
    pub path: String,
    /// Media type of the body.
    pub content_type: Option<&'static str>,
    /// Media types that are accepted as the answer.
    pub accept: &'static str,
    /// The body.
    pub body: Bytes,
    /// Whether the request can safely be sent twice.
    pub repeatable: bool,
    /// The body to use for repetitions once the request may have been carried out.
    pub again: Option<Bytes>,
    /// Whether the age of the answer does not matter to people.
    pub quiet: bool,
}

/// A successful answer.
#[derive(Debug, Clone)]
pub struct Response {
    /// HTTP status code, 2xx.
    pub status: u16,
    /// The address that answered.
    pub address: String,
    /// The site of the node that answered.
    pub served_by: Option<String>,
    /// Warnings from the server.
    pub warnings: Vec<String>,
    /// Path of the request.
    path: String,
    /// The body.
    pub body: Bytes,
}

/// Why an attempt at one node failed.
struct Failure {
    reason: String,
    /// Whether the node may have carried out the request.
    sent: bool,
    /// Whether the node accepted the connection but exceeded the time limit.
    late: bool,
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let addresses: Vec<&str> = self.addresses().collect();
        f.debug_struct("Client")
            .field("servers", &addresses)
            .finish_non_exhaustive()
    }
}

impl Request {
    /// A request that reads `path`.
    pub fn get(path: impl Into<String>) -> Self {
        Self {
            method: Method::GET,
            path: path.into(),
            content_type: None,
            accept: ACCEPT_JSON,
            body: Bytes::new(),
            repeatable: true,
            again: None,
            quiet: false,
        }
    }

    /// Does not tell people how old the answer is.
    #[must_use]
    pub const fn quiet(mut self) -> Self {
        self.quiet = true;
        self
    }

    /// A request that sends `body`. It is not repeatable unless marked as such.
    pub fn write(
        method: Method,
        path: impl Into<String>,
        content_type: &'static str,
        body: impl Into<Bytes>,
    ) -> Self {
        Self {
            method,
            path: path.into(),
            content_type: Some(content_type),
            accept: ACCEPT_JSON,
            body: body.into(),
            repeatable: false,
            again: None,
            quiet: false,
        }
    }

    /// Requests a table.
    #[must_use]
    pub const fn table(mut self) -> Self {
        self.accept = ACCEPT_TABLE;
        self
    }

    /// Marks the request as safe to repeat.
    #[must_use]
    pub const fn repeatable(mut self) -> Self {
        self.repeatable = true;
        self
    }

    /// Marks the request as safe to repeat, with `body` instead once it may have been carried out.
    #[must_use]
    pub fn repeatable_as(mut self, body: impl Into<Bytes>) -> Self {
        self.again = Some(body.into());
        self.repeatable()
    }

    /// Switches to the body for repetitions: the request may have been carried out.
    fn doubt(&mut self) {
        if let Some(body) = self.again.take() {
            self.body = body;
        }
    }
}

impl Response {
    /// Parses the body as JSON.
    ///
    /// # Errors
    /// When it has another form.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T, ClientError> {
        serde_json::from_slice(&self.body).map_err(|source| ClientError::Answer {
            address: self.address.clone(),
            path: self.path.clone(),
            source,
        })
    }
}

impl Server {
    fn new(address: &str, tls: &Tls) -> Result<Self, ClientError> {
        let wrong = |problem: &str| ClientError::Address {
            address: address.to_owned(),
            problem: problem.to_owned(),
        };
        let builder = reqwest::Client::builder()
            .user_agent(concat!("krakectl/", env!("CARGO_PKG_VERSION")))
            .connect_timeout(CONNECT_TIMEOUT)
            // A command in a pod may leave its input unread for any time.
            .tcp_user_timeout(None)
            .redirect(reqwest::redirect::Policy::none())
            // The client connects to nodes directly: a proxy from the environment must not see the
            // token.
            .no_proxy();
        let socket = address
            .strip_prefix("unix://")
            .or_else(|| address.strip_prefix("unix:"));
        let (builder, base) = if let Some(path) = socket {
            if !path.starts_with('/') {
                return Err(wrong("write a socket as unix:///ABSOLUTE/PATH"));
            }
            let builder = builder.unix_socket(PathBuf::from(path)).tls_certs_only([]);
            (builder, "http://localhost".to_owned())
        } else {
            let with_scheme = if address.contains("://") {
                address.to_owned()
            } else {
                format!("http://{address}")
            };
            let mut url: reqwest::Url = with_scheme
                .parse()
                .map_err(|error| wrong(&format!("{error}; write http://HOST:PORT")))?;
            let builder = match url.scheme() {
                // Without TLS, the system's certificates need not be read.
                "http" => builder.tls_certs_only([]),
                "https" => tls.apply(builder, &mut url).map_err(ClientError::Tls)?,
                _ => {
                    return Err(wrong(
                        "write https://HOST:PORT, http://HOST:PORT or unix:///PATH",
                    ));
                }
            };
            (builder, url.as_str().trim_end_matches('/').to_owned())
        };
        let http = builder.build().map_err(|error| wrong(&chain(&error)))?;
        Ok(Self {
            address: address.to_owned(),
            base,
            http,
        })
    }

    fn request(&self, request: &Request, token: Option<&str>) -> reqwest::RequestBuilder {
        let mut builder = self
            .http
            .request(
                request.method.clone(),
                format!("{}{}", self.base, request.path),
            )
            .header(http::header::ACCEPT, request.accept);
        if let Some(token) = token {
            builder = builder.bearer_auth(token);
        }
        if let Some(content_type) = request.content_type {
            builder = builder
                .header(http::header::CONTENT_TYPE, content_type)
                .body(request.body.clone());
        }
        builder
    }

    /// Whether the node answers at all.
    async fn lives(&self) -> bool {
        let request = self.http.get(format!("{}/livez", self.base));
        matches!(
            tokio::time::timeout(PROBE_TIMEOUT, request.send()).await,
            Ok(Ok(_))
        )
    }

    /// Waits for `work` until `deadline`, or until the node stops answering.
    async fn attend<T>(
        &self,
        deadline: Instant,
        work: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        let mut work = std::pin::pin!(work);
        loop {
            let pause = SILENCE.min(deadline.saturating_duration_since(Instant::now()));
            if let Ok(done) = tokio::time::timeout(pause, &mut work).await {
                return done;
            }
            let late = Instant::now() >= deadline;
            if !late && self.lives().await {
                continue;
            }
            let reason = if late {
                "no answer in time"
            } else {
                "accepts connections but does not answer"
            };
            return Err(Failure {
                reason: reason.to_owned(),
                sent: true,
                late,
            });
        }
    }
}

/// An error with its causes, without repetitions.
fn chain(error: &dyn std::error::Error) -> String {
    let mut last = error.to_string();
    let mut source = error.source();
    while let Some(inner) = source {
        // The outer errors of reqwest and hyper only say that something failed.
        last = inner.to_string();
        source = inner.source();
    }
    last
}

fn failure(error: &reqwest::Error) -> Failure {
    let text = chain(error);
    let reason = match text.split_once(" (os error") {
        Some((text, _)) => text.to_lowercase(),
        None => text,
    };
    Failure {
        reason,
        // Without a connection nothing was sent.
        sent: !error.is_connect(),
        late: false,
    }
}

fn header_text(headers: &HeaderMap, name: &str) -> Option<String> {
    headers
        .get(name)
        .and_then(|value| value.to_str().ok())
        .map(ToOwned::to_owned)
}

/// The texts of `Warning` headers: `299 - "text"`.
fn warnings(headers: &HeaderMap) -> Vec<String> {
    headers
        .get_all(http::header::WARNING)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .map(|value| {
            let text = value.splitn(3, ' ').nth(2).unwrap_or(value);
            let inner = text
                .strip_prefix('"')
                .and_then(|text| text.strip_suffix('"'));
            let parts = inner.unwrap_or(text).split("\\\\");
            Vec::from_iter(parts.map(|part| part.replace("\\\"", "\""))).join("\\")
        })
        .collect()
}

impl Client {
    /// Creates a client for nodes at `servers` (`http://HOST:PORT` or `unix:///PATH`), tried in
    /// this order.
    ///
    /// # Errors
    /// When there is no address, or one is invalid.
    pub fn new(
        servers: impl IntoIterator<Item = impl AsRef<str>>,
        token: Option<String>,
    ) -> Result<Self, ClientError> {
        Self::with_tls(servers, token, &Tls::default())
    }

    /// Like [`Self::new`], with settings for addresses of the form `https://HOST:PORT`.
    ///
    /// # Errors
    /// When there is no address, or an address or a setting is invalid.
    pub fn with_tls(
        servers: impl IntoIterator<Item = impl AsRef<str>>,
        token: Option<String>,
        tls: &Tls,
    ) -> Result<Self, ClientError> {
        let servers = servers
            .into_iter()
            .map(|address| Server::new(address.as_ref(), tls))
            .collect::<Result<Vec<_>, _>>()?;
        if servers.is_empty() {
            return Err(ClientError::NoAddress);
        }
        Ok(Self {
            inner: Arc::new(Inner {
                servers,
                current: AtomicUsize::new(0),
                token: Mutex::new(token),
                timeout: REQUEST_TIMEOUT,
                log: None,
                view: Mutex::default(),
            }),
        })
    }

    /// Sets the time limit of a request, including failovers.
    #[must_use]
    pub fn with_timeout(self, timeout: Duration) -> Self {
        self.changed(|inner| inner.timeout = timeout)
    }

    /// Sends log messages about requests and failovers to `log`.
    #[must_use]
    pub fn with_log(self, log: Arc<Log>) -> Self {
        self.changed(|inner| inner.log = Some(log))
    }

    fn changed(self, change: impl FnOnce(&mut Inner)) -> Self {
        let mut inner = Inner {
            servers: self.inner.servers.clone(),
            current: AtomicUsize::new(self.inner.current.load(Ordering::Relaxed)),
            token: Mutex::new(self.token()),
            timeout: self.inner.timeout,
            log: self.inner.log.clone(),
            view: Mutex::new(self.view()),
        };
        change(&mut inner);
        Self {
            inner: Arc::new(inner),
        }
    }

    /// The token that requests carry.
    pub fn token(&self) -> Option<String> {
        let token = self.inner.token.lock();
        token.unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Replaces the token, such as one that is about to expire.
    pub fn set_token(&self, token: String) {
        *self
            .inner
            .token
            .lock()
            .unwrap_or_else(PoisonError::into_inner) = Some(token);
    }

    /// The addresses in the order in which they are tried.
    pub fn addresses(&self) -> impl Iterator<Item = &str> {
        self.inner
            .servers
            .iter()
            .map(|server| server.address.as_str())
    }

    /// The address that answered last, or the first one before any answer.
    pub fn current_address(&self) -> &str {
        &self.server(self.current()).address
    }

    /// The view of the newest read.
    pub fn view(&self) -> View {
        let view = self.inner.view.lock();
        view.unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn current(&self) -> usize {
        self.inner.current.load(Ordering::Relaxed)
    }

    fn server(&self, index: usize) -> &Server {
        &self.inner.servers[index % self.inner.servers.len()]
    }

    /// Makes the node after `index` the first to try, unless another clone has already moved on.
    fn leave(&self, index: usize) {
        let next = (index + 1) % self.inner.servers.len();
        let _ =
            self.inner
                .current
                .compare_exchange(index, next, Ordering::Relaxed, Ordering::Relaxed);
    }

    /// Remembers that the node `index` answered, after those in `tried` did not.
    fn settle(&self, index: usize, tried: &[Attempt]) {
        self.inner.current.store(index, Ordering::Relaxed);
        if let Some(Attempt { address, reason }) = tried.first() {
            let instead = &self.server(index).address;
            self.log(LogLevel::Notice, || {
                format!("{address}: {reason}; trying {instead} instead")
            });
        }
    }

    fn log(&self, level: LogLevel, text: impl FnOnce() -> String) {
        if let Some(log) = &self.inner.log {
            log(level, &text());
        }
    }

    /// Reads `path`, which may have a query, as JSON.
    ///
    /// # Errors
    /// When no node answers, or one refuses.
    pub async fn get(&self, path: &str) -> Result<Value, ClientError> {
        self.send(&Request::get(path)).await?.json()
    }

    /// Sends a request of any kind. Reads and server-side applies are repeated if their outcome is
    /// unknown; others are not.
    ///
    /// # Errors
    /// When no node answers, or one refuses.
    pub async fn request(
        &self,
        method: Method,
        path: &str,
        content_type: &'static str,
        body: impl Into<Bytes>,
    ) -> Result<Response, ClientError> {
        let mut request = if method == Method::GET {
            Request::get(path)
        } else {
            Request::write(method, path, content_type, body)
        };
        request.repeatable |= content_type == APPLY_PATCH;
        self.send(&request).await
    }

    /// Sends a request, with the failover that this module describes.
    ///
    /// # Errors
    /// When no node answers, or one refuses.
    pub async fn send(&self, request: &Request) -> Result<Response, ClientError> {
        self.deliver(&mut request.clone()).await
    }

    /// Like [`Self::send`], but leaves `request` in the form in which it was sent last.
    async fn deliver(&self, request: &mut Request) -> Result<Response, ClientError> {
        let deadline = Instant::now() + self.inner.timeout;
        let mut refused: Option<Refusal> = None;
        loop {
            let (tried, busy, late) = match self.round(request, deadline).await? {
                Round::Done(response) => return Ok(response),
                Round::Failed { tried, busy, late } => (tried, busy, late),
            };
            let Some(busy) = busy else {
                return Err(match refused {
                    // A refusal from an earlier round is more informative than a timeout.
                    Some(busy) if late => ClientError::Refused(Box::new(busy)),
                    _ if late => ClientError::Timeout { tried },
                    _ => ClientError::Unreachable { tried },
                });
            };
            let pause = busy.retry_after.map_or(ROUND_PAUSE, Duration::from_secs);
            if Instant::now() + pause >= deadline {
                return Err(ClientError::Refused(Box::new(busy)));
            }
            self.log(LogLevel::Debug, || {
                format!("all nodes are busy ({}), trying again", busy.message)
            });
            refused = Some(busy);
            tokio::time::sleep(pause).await;
        }
    }

    /// Tries every node once.
    async fn round(&self, request: &mut Request, deadline: Instant) -> Result<Round, ClientError> {
        if request.path.len() > PATH_BYTES_MAX {
            return Err(ClientError::PathTooLong {
                bytes: request.path.len(),
            });
        }
        let first = self.current();
        let (mut tried, mut busy, mut late) = (Vec::new(), None, false);
        for step in 0..self.inner.servers.len() {
            let index = (first + step) % self.inner.servers.len();
            let server = self.server(index);
            let last = step + 1 == self.inner.servers.len();
            let until = if request.repeatable && !last {
                deadline.min(Instant::now() + PATIENCE)
            } else {
                deadline
            };
            let reason = match self.attempt(server, request, until).await {
                Ok(response) => {
                    self.settle(index, &tried);
                    return Ok(Round::Done(response));
                }
                Err(AttemptError::Refused(refusal)) => {
                    // 429 means that the request was not started. So does 503 if it says when to
                    // retry.
                    let in_doubt = refusal.code == 503 && refusal.retry_after.is_none();
                    let is_busy = matches!(refusal.code, 429 | 503);
                    if !is_busy || (in_doubt && !request.repeatable) {
                        self.settle(index, &tried);
                        return Err(ClientError::Refused(refusal));
                    }
                    if in_doubt {
                        request.doubt();
                    }
                    let reason = refusal.message.clone();
                    busy = Some(*refusal);
                    reason
                }
                Err(AttemptError::Failed(failure)) if failure.sent && !request.repeatable => {
                    return Err(ClientError::Unknown {
                        address: server.address.clone(),
                        reason: failure.reason,
                    });
                }
                Err(AttemptError::Failed(failure)) => {
                    if failure.sent {
                        request.doubt();
                    }
                    late |= failure.late && Instant::now() >= deadline;
                    failure.reason
                }
            };
            self.log(LogLevel::Debug, || format!("{}: {reason}", server.address));
            tried.push(Attempt {
                address: server.address.clone(),
                reason,
            });
        }
        Ok(Round::Failed { tried, busy, late })
    }

    async fn attempt(
        &self,
        server: &Server,
        request: &Request,
        deadline: Instant,
    ) -> Result<Response, AttemptError> {
        let work = async {
            let sent = server.request(request, self.token().as_deref()).send();
            let mut answer = sent.await.map_err(|error| failure(&error))?;
            let mut body = Vec::new();
            while let Some(chunk) = answer.chunk().await.map_err(|error| failure(&error))? {
                if body.len() + chunk.len() > ANSWER_BYTES_MAX {
                    return Err(Failure {
                        reason: format!("its answer has more than {ANSWER_BYTES_MAX} bytes"),
                        sent: true,
                        late: false,
                    });
                }
                body.extend_from_slice(&chunk);
            }
            Ok((answer.status().as_u16(), answer.headers().clone(), body))
        };
        let begun = Instant::now();
        let (status, headers, body) = server
            .attend(deadline, work)
            .await
            .map_err(AttemptError::Failed)?;
        self.log(LogLevel::Debug, || {
            let took = begun.elapsed().as_millis();
            let (method, path) = (&request.method, &request.path);
            format!("{method} {}{path} → {status} in {took} ms", server.address)
        });
        let view = View::of(&headers);
        let served_by = view.served_by.clone();
        if !(200..300).contains(&status) {
            let mut refusal = Refusal::parse(status, &body, &server.address, served_by);
            let seconds = header_text(&headers, "retry-after").and_then(|text| text.parse().ok());
            refusal.retry_after = refusal.retry_after.or(seconds);
            return Err(AttemptError::Refused(Box::new(refusal)));
        }
        // A node marks answers that it has not confirmed with a majority.
        if let Some(age) = view.age.as_ref().filter(|_| !request.quiet) {
            let site = served_by.as_deref().unwrap_or(&server.address);
            self.log(LogLevel::Notice, || format!("as {site} has it: {age}"));
        }
        if request.method == Method::GET {
            let newest = self.inner.view.lock();
            *newest.unwrap_or_else(PoisonError::into_inner) = view;
        }
        Ok(Response {
            status,
            address: server.address.clone(),
            served_by,
            warnings: warnings(&headers),
            path: request.path.clone(),
            body: body.into(),
        })
    }
}

enum Round {
    Done(Response),
    Failed {
        tried: Vec<Attempt>,
        busy: Option<Refusal>,
        late: bool,
    },
}

enum AttemptError {
    Refused(Box<Refusal>),
    Failed(Failure),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_checked() {
        for good in [
            "http://127.0.0.1:1",
            "http://[::1]:7443/",
            "127.0.0.1:7443",
            "unix:///run/a.sock",
            "unix:/run/a.sock",
        ] {
            assert!(Client::new([good], None).is_ok(), "{good}");
        }
        for (bad, why) in [
            ("unix://relative", "ABSOLUTE"),
            ("ftp://a", "http://HOST:PORT"),
            ("", "http://HOST:PORT"),
        ] {
            let error = Client::new([bad], None).unwrap_err().to_string();
            assert!(error.contains(why), "{bad}: {error}");
        }
        let none: [&str; 0] = [];
        assert!(matches!(
            Client::new(none, None),
            Err(ClientError::NoAddress)
        ));
    }

    #[test]
    fn the_token_is_not_in_debug_output() {
        let client = Client::new(["127.0.0.1:1"], Some("secret".to_owned())).unwrap();
        assert!(!format!("{client:?}").contains("secret"));
    }

    #[test]
    fn warnings_are_unquoted() {
        let mut headers = HeaderMap::new();
        headers.append(
            "warning",
            "299 - \"unknown field \\\"a\\\"\"".parse().unwrap(),
        );
        assert_eq!(warnings(&headers), ["unknown field \"a\""]);
    }
}

//! A client of the node's API that can use any node, and fails over to the next.
//!
//! - A node that refuses the connection, does not answer or answers 503 is skipped. Nodes are tried
//!   in the given order, and the first one that answers is kept for the rest of the run.
//! - A request with an unknown outcome is only repeated when that is safe: reads, deletions of an
//!   object by UID, and changes of an object that no other client has changed since.
//! - If all nodes answer 503, for example because a group elects its leader, they are all tried
//!   again until the request's time limit.

mod api;
mod dropped;
mod error;
mod failover;
mod request;
mod response;
mod stream;
mod tls;
mod transport;
mod watch;

use std::fmt;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use http::Method;
use serde_json::Value;

pub use api::{
    Applied, ApplyOptions, ApplyOutcome, ConsensusGroup, ConsensusStatus, CreatedToken, Deletion,
    FIELD_MANAGER, Resource, TokenInfo, Transferred, encode,
};
pub use error::{Attempt, ClientError, FieldCause, Refusal};
pub use krake_answers::decisions::{DecisionSummary, Plan, Why};
pub use krake_answers::status::{
    ConsensusPeer, ConsensusPeers, FederationName, FederationStatus, GroupStatus, SiteStatus,
};
pub use request::{ACCEPT_JSON, ACCEPT_TABLE, APPLY_PATCH, MERGE_PATCH, Request};
pub use response::{Response, View};
pub use stream::{Socket, Stream};
pub use tls::Tls;
use transport::Server;
pub(crate) use watch::with_query;
pub use watch::{Listing, Watch, WatchEvent, WatchEventKind};

/// The default time limit of a request.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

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
    /// The sealed namespaces whose requests must not go to these nodes.
    shunned: Vec<String>,
    /// The view of the newest read.
    view: Mutex<View>,
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let addresses: Vec<&str> = self.addresses().collect();
        f.debug_struct("Client")
            .field("servers", &addresses)
            .finish_non_exhaustive()
    }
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
                shunned: Vec::new(),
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

    /// Refuses to send requests for the objects of these sealed namespaces.
    #[must_use]
    pub(crate) fn shunning(self, namespaces: Vec<String>) -> Self {
        self.changed(|inner| inner.shunned = namespaces)
    }

    /// Checks that requests for a namespace may go to these nodes.
    pub(crate) fn check_namespace(&self, namespace: &str) -> Result<(), ClientError> {
        if self.inner.shunned.iter().all(|one| one != namespace) {
            return Ok(());
        }
        let text = format!(
            "the namespace {namespace} is sealed, so nothing was sent: give `-n {namespace}` to talk to its holders"
        );
        let refusal = Refusal::parse(403, text.as_bytes(), self.current_address(), None);
        Err(ClientError::Refused(Box::new(refusal)))
    }

    fn changed(self, change: impl FnOnce(&mut Inner)) -> Self {
        let mut inner = Inner {
            servers: self.inner.servers.clone(),
            current: AtomicUsize::new(self.inner.current.load(Ordering::Relaxed)),
            token: Mutex::new(self.token()),
            timeout: self.inner.timeout,
            log: self.inner.log.clone(),
            shunned: self.inner.shunned.clone(),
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
}

//! The HTTP client of a cluster. It renews credentials, obeys `Retry-After`, and goes through the
//! proxies that `kubectl` would use.
//!
//! The client that the `kube` library builds by itself does not fit a node: it repeats a request
//! that a failing extension API answers with 503 for minutes, and keeps the credentials of a plugin
//! until they say that they have expired.

mod credentials;
mod proxy;
mod tls;

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use futures::future::{BoxFuture, FutureExt};
use http::header::{AUTHORIZATION, RETRY_AFTER};
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper::body::{Bytes, Incoming};
use hyper::rt::{Read, Write};
use hyper_timeout::TimeoutConnector;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::proxy::{SocksV5, Tunnel};
use hyper_util::client::legacy::connect::{Connection, HttpConnector};
use hyper_util::client::proxy::matcher::Intercept;
use hyper_util::rt::TokioExecutor;
use kube::client::{Body, ConfigExt};
use kube::config::AuthInfo;
use tokio::sync::watch;
use tower::util::BoxCloneSyncService;
use tower::{BoxError, Service, ServiceBuilder, ServiceExt};

use self::credentials::{Credentials, Identity};
pub(crate) use self::proxy::proxy_of;

/// How long a connection may take, with its TLS handshake.
const CONNECT_TIME: Duration = Duration::from_secs(5);
/// A silent connection is probed after this time, and ends after as long again. A watch would
/// otherwise not notice that a load balancer or an API server has vanished.
const KEEPALIVE: Duration = Duration::from_secs(9);
/// How long a request waits altogether because the cluster answers with `Retry-After`. This is less
/// than the time of any call, so that the caller gets the cluster's answer.
const PATIENCE: Duration = Duration::from_secs(5);
/// How long the client waits after credentials could not be read, or were refused again, before it
/// reads them once more.
const RENEWAL_PAUSE: Duration = Duration::from_secs(10);

type Http = BoxCloneSyncService<Request<Full<Bytes>>, Response<Incoming>, BoxError>;

/// Credentials, and the connections that were made with them.
#[derive(Clone)]
struct Session {
    http: Http,
    credentials: Arc<Credentials>,
    number: u64,
}

#[derive(Clone, Default)]
struct State {
    session: Option<Session>,
    /// Why the credentials could not be read last time, and when that was.
    failure: Option<(Instant, String)>,
    is_renewing: bool,
    /// When a refusal last caused a renewal.
    refused_at: Option<Instant>,
}

/// What all clones of a client share.
struct Shared {
    /// The configuration without the user's credentials.
    config: kube::Config,
    user: AuthInfo,
    proxy: Option<Intercept>,
    state: watch::Sender<State>,
}

/// Makes a client. Nothing is sent, and no credential plugin runs, before the first request.
///
/// # Errors
/// When the configuration cannot be used.
pub(crate) fn client(
    mut config: kube::Config,
    proxy: Option<Intercept>,
) -> Result<kube::Client, String> {
    if config.auth_info.auth_provider.is_some() {
        // Kubernetes has replaced these providers by plugins. The library still knows them.
        config.default_retry = false;
        config.proxy_url = proxy.map(|proxy| proxy.uri().clone());
        return kube::Client::try_from(config).map_err(|error| error.to_string());
    }
    let (base, namespace) = (config.base_uri_layer(), config.default_namespace.clone());
    let headers = config
        .extra_headers_layer()
        .map_err(|error| error.to_string())?;
    let user = std::mem::take(&mut config.auth_info);
    let shared = Shared {
        config,
        user,
        proxy,
        state: watch::Sender::default(),
    };
    // Errors in the configuration itself should be known now.
    let identity = credentials::identity_of(&shared.user)?;
    shared.connections(identity.as_ref())?;
    let requests = Requests(Arc::new(shared));
    let service = ServiceBuilder::new()
        .layer(base)
        .layer(headers)
        .service(requests);
    Ok(kube::Client::new(service, namespace))
}

#[derive(Clone)]
struct Requests(Arc<Shared>);

impl Service<Request<Body>> for Requests {
    type Response = Response<Incoming>;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Self::Response, BoxError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let shared = Arc::clone(&self.0);
        async move { shared.send(request).await }.boxed()
    }
}

/// How long the cluster wants the client to wait before it repeats the request. As in Kubernetes'
/// own clients, no other answer is a reason to repeat one.
fn pause_of(response: &Response<Incoming>) -> Option<Duration> {
    let status = response.status();
    let may_repeat = status == StatusCode::TOO_MANY_REQUESTS || status.is_server_error();
    let seconds = response.headers().get(RETRY_AFTER).filter(|_| may_repeat)?;
    let seconds = seconds.to_str().ok()?.parse().ok()?;
    Some(Duration::from_secs(seconds))
}

/// Whether a connection has ended before its answer. A busy server or a proxy may close one.
fn is_closed(error: &BoxError) -> bool {
    let error = error.downcast_ref::<hyper_util::client::legacy::Error>();
    error.is_some_and(|error| !error.is_connect())
}

impl Shared {
    async fn send(
        self: &Arc<Self>,
        request: Request<Body>,
    ) -> Result<Response<Incoming>, BoxError> {
        let (parts, body) = request.into_parts();
        let body = body.collect().await?.to_bytes();
        let begun = Instant::now();
        let (mut refused, mut may_repeat) = (None, parts.method.is_safe());
        loop {
            let mut session = self.session(refused).await?;
            let mut request = Request::from_parts(parts.clone(), Full::new(body.clone()));
            if let Some(authorization) = &session.credentials.authorization {
                request
                    .headers_mut()
                    .insert(AUTHORIZATION, authorization.clone());
            }
            let response = match session.http.ready().await?.call(request).await {
                Err(error) if is_closed(&error) && std::mem::take(&mut may_repeat) => continue,
                answered => answered?,
            };
            if response.status() == StatusCode::UNAUTHORIZED
                && refused.is_none()
                && self.may_renew(session.number)
            {
                refused = Some(session.number);
                continue;
            }
            match pause_of(&response) {
                Some(pause) if begun.elapsed() + pause <= PATIENCE => {
                    tokio::time::sleep(pause).await;
                }
                _ => return Ok(response),
            }
        }
    }

    /// Whether other credentials than the refused ones may be found.
    fn may_renew(&self, refused: u64) -> bool {
        let mut may = false;
        if credentials::can_change(&self.user) {
            self.state.send_if_modified(|state| {
                let is_older = state
                    .session
                    .as_ref()
                    .is_some_and(|one| one.number > refused);
                let paused = state.refused_at.map(|at| at.elapsed());
                may = is_older || paused.is_none_or(|paused| paused >= RENEWAL_PAUSE);
                if may && !is_older {
                    state.refused_at = Some(Instant::now());
                }
                false
            });
        }
        may
    }

    /// The current credentials with their connections. Those with the number `refused`, and older
    /// ones, do not count.
    async fn session(self: &Arc<Self>, refused: Option<u64>) -> Result<Session, BoxError> {
        let mut state = self.state.subscribe();
        loop {
            let known = state.borrow_and_update().clone();
            let accepted = |one: &Session| refused.is_none_or(|refused| one.number > refused);
            let session = known.session.filter(accepted);
            if let Some(session) = &session
                && !session.credentials.is_due()
            {
                return Ok(session.clone());
            }
            if let Some((at, why)) = known.failure
                && at.elapsed() < RENEWAL_PAUSE
            {
                // The cluster may accept the old credentials a little longer.
                return session.ok_or_else(|| why.into());
            }
            self.renew();
            state.changed().await?;
        }
    }

    /// Begins to read the credentials, unless that is under way. It does not end with the request
    /// that needs them: a plugin may take longer than one request.
    fn renew(self: &Arc<Self>) {
        let begins = self
            .state
            .send_if_modified(|state| !std::mem::replace(&mut state.is_renewing, true));
        if !begins {
            return;
        }
        let shared = Arc::clone(self);
        tokio::spawn(async move {
            let read = credentials::read(&shared.user).await;
            let made = read.and_then(|credentials| shared.make(credentials));
            shared.state.send_modify(|state| {
                state.is_renewing = false;
                match made {
                    Ok(session) => (state.session, state.failure) = (Some(session), None),
                    Err(why) => state.failure = Some((Instant::now(), why)),
                }
            });
        });
    }

    fn make(&self, credentials: Credentials) -> Result<Session, String> {
        let before = self.state.borrow().session.clone();
        let number = before.as_ref().map_or(0, |before| before.number + 1);
        let same = before.filter(|before| before.credentials.identity == credentials.identity);
        // A connection keeps the certificate that it was opened with.
        let http = match same {
            Some(before) => before.http,
            None => self.connections(credentials.identity.as_ref())?,
        };
        Ok(Session {
            http,
            credentials: Arc::new(credentials),
            number,
        })
    }

    fn connections(&self, identity: Option<&Identity>) -> Result<Http, String> {
        let tls = tls::settings(&self.config, identity)?;
        let name = self.config.tls_server_name.as_deref();
        let mut connector = HttpConnector::new();
        connector.enforce_http(false);
        connector.set_keepalive(Some(KEEPALIVE));
        connector.set_keepalive_interval(Some(KEEPALIVE / 3));
        connector.set_keepalive_retries(Some(3));
        let Some(proxy) = &self.proxy else {
            return through(connector, tls, name);
        };
        let at = proxy.uri().clone();
        let authorized = |authorization: Option<&http::HeaderValue>| authorization.cloned();
        match at.scheme_str() {
            Some("socks5" | "socks5h") => {
                let mut socks = SocksV5::new(at, connector);
                if let Some((user, password)) = proxy.raw_auth() {
                    socks = socks.with_auth(user.to_owned(), password.to_owned());
                }
                through(socks, tls, name)
            }
            Some("https") => {
                let connector = tls::over(connector, tls.clone(), None)?;
                let mut tunnel = Tunnel::new(at, connector);
                if let Some(authorization) = authorized(proxy.basic_auth()) {
                    tunnel = tunnel.with_auth(authorization);
                }
                through(tunnel, tls, name)
            }
            _ => {
                let mut tunnel = Tunnel::new(at, connector);
                if let Some(authorization) = authorized(proxy.basic_auth()) {
                    tunnel = tunnel.with_auth(authorization);
                }
                through(tunnel, tls, name)
            }
        }
    }
}

/// Makes connections with TLS over those of `connector`.
fn through<C>(
    connector: C,
    tls: rustls::ClientConfig,
    server_name: Option<&str>,
) -> Result<Http, String>
where
    C: Service<http::Uri> + Clone + Send + Sync + 'static,
    C::Response: Connection + Read + Write + Send + Unpin + 'static,
    C::Future: Send + 'static,
    C::Error: Into<BoxError>,
{
    let mut connector = TimeoutConnector::new(tls::over(connector, tls, server_name)?);
    connector.set_connect_timeout(Some(CONNECT_TIME));
    let client = Client::builder(TokioExecutor::new()).build(connector);
    Ok(BoxCloneSyncService::new(client.map_err(BoxError::from)))
}

#[cfg(test)]
mod tests;

//! Requests to the servers of sources.

use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::{Bytes, BytesMut};
use http::header::{AUTHORIZATION, LOCATION};
use http::request::Builder;
use http::{HeaderName, HeaderValue, StatusCode, Uri};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::rt::{Read, Write};
use hyper_rustls::{ConfigBuilderExt as _, HttpsConnectorBuilder};
use hyper_timeout::TimeoutConnector;
use hyper_util::client::legacy::Client as HttpClient;
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::legacy::connect::{Connection, HttpConnector};
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use hyper_util::rt::TokioExecutor;
use parking_lot::Mutex;
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::{ClientConfig, RootCertStore};
use serde_json::Value;
use tower::util::BoxCloneSyncService;
use tower::{BoxError, Service, ServiceExt as _};

use super::answer::shortened;
use crate::config::{MetricSource, SourceKind};

/// The largest answer in bytes.
pub const ANSWER_BYTES_MAX: usize = 1024 * 1024;
/// The largest file with a token, a password or certificates, in bytes.
const SECRET_BYTES_MAX: u64 = 256 * 1024;

/// A header with the node's credentials.
pub type Credentials = Option<(HeaderName, HeaderValue)>;

/// The part of the time limit that a connection may take. Then the failure is known before the limit
/// ends the request, and the requests after it need not try.
const CONNECT_PART: f64 = 0.8;

type Connections =
    BoxCloneSyncService<http::Request<Full<Bytes>>, http::Response<Incoming>, BoxError>;

/// A client for one server. It keeps its connections between requests.
#[derive(Debug, Clone)]
pub struct Client {
    http: Connections,
    /// The certificates that may sign the server's, as in the source's file.
    roots: Option<Vec<u8>>,
    /// Why further requests of this round would fail, too.
    trouble: Arc<Mutex<Option<String>>>,
}

/// Reads a small file.
async fn read_small(path: &Path) -> Result<Vec<u8>, String> {
    use tokio::io::AsyncReadExt as _;

    let unreadable = |error| format!("cannot read {}: {error}", path.display());
    let file = tokio::fs::File::open(path).await.map_err(unreadable)?;
    let mut bytes = Vec::new();
    let mut file = file.take(SECRET_BYTES_MAX);
    file.read_to_end(&mut bytes).await.map_err(unreadable)?;
    Ok(bytes)
}

/// The credentials of a source. Its files are read for each request, because other programs renew
/// them.
///
/// # Errors
/// When a file cannot be read, or has no credentials.
pub async fn credentials(source: &MetricSource) -> Result<Credentials, String> {
    let Some(path) = source.token_file.as_ref().or(source.password_file.as_ref()) else {
        return Ok(None);
    };
    let secret = read_small(path).await?;
    let secret = String::from_utf8(secret).unwrap_or_default();
    let secret = secret.trim();
    let value = match (&source.user, &source.token_header) {
        (Some(user), _) => format!("Basic {}", STANDARD.encode(format!("{user}:{secret}"))),
        (None, Some(_)) => secret.to_owned(),
        (None, None) if source.kind == SourceKind::Influxdb => format!("Token {secret}"),
        (None, None) => format!("Bearer {secret}"),
    };
    let name = match &source.token_header {
        Some(name) => HeaderName::try_from(name).map_err(|error| error.to_string())?,
        None => AUTHORIZATION,
    };
    match HeaderValue::try_from(value) {
        Ok(mut value) if !secret.is_empty() => {
            value.set_sensitive(true);
            Ok(Some((name, value)))
        }
        _ => Err(format!("{} has no token or password", path.display())),
    }
}

impl Client {
    /// Makes a client for `source`, or returns `known` if it still fits.
    ///
    /// # Errors
    /// When the file with certificates cannot be used.
    pub async fn new(source: &MetricSource, known: Option<Self>) -> Result<Self, String> {
        let roots = match &source.ca_file {
            Some(path) => Some(read_small(path).await?),
            None => None,
        };
        if let Some(known) = known.filter(|known| known.roots == roots) {
            let trouble = Arc::default();
            return Ok(Self { trouble, ..known });
        }
        let url = source.url.as_deref().unwrap_or_default();
        let tls = if url.starts_with("https") {
            settings(roots.as_deref()).map_err(|problem| match &source.ca_file {
                Some(path) => format!("{}: {problem}", path.display()),
                None => problem,
            })?
        } else {
            let none = builder()?.with_root_certificates(RootCertStore::empty());
            none.with_no_client_auth()
        };
        let limit = source.time_limit().mul_f64(CONNECT_PART);
        let mut connector = HttpConnector::new();
        connector.enforce_http(false);
        let http = match proxy(url)? {
            None => connections(connector, tls, limit),
            Some(proxy) => {
                let tunnel = Tunnel::new(proxy.uri().clone(), connector);
                let tunnel = match proxy.basic_auth() {
                    Some(credentials) => tunnel.with_auth(credentials.clone()),
                    None => tunnel,
                };
                connections(tunnel, tls, limit)
            }
        };
        Ok(Self {
            http,
            roots,
            trouble: Arc::default(),
        })
    }

    /// Sends a request, and returns the body of a successful answer. The body of an endless answer
    /// is complete when `is_enough` says so.
    ///
    /// # Errors
    /// When the server does not answer, or with an error.
    pub async fn send(
        &self,
        request: Builder,
        body: String,
        credentials: &Credentials,
        is_enough: impl Fn(&[u8]) -> bool,
    ) -> Result<Bytes, String> {
        if let Some(problem) = self.trouble.lock().clone() {
            return Err(problem);
        }
        let request = match credentials {
            Some((name, value)) => request.header(name, value),
            None => request,
        };
        let request = request.body(Full::from(body));
        let request = request.map_err(|error| format!("the request cannot be made: {error}"))?;
        let server = request.uri().authority().map(ToString::to_string);
        let answer = self.http.clone().oneshot(request).await;
        let answer = answer.map_err(|error| {
            let server = server.unwrap_or_default();
            let problem = format!("{server} does not answer: {}", cause(&*error));
            let error = error.downcast_ref::<hyper_util::client::legacy::Error>();
            if error.is_some_and(hyper_util::client::legacy::Error::is_connect) {
                *self.trouble.lock() = Some(problem.clone());
            }
            problem
        })?;
        let status = answer.status();
        let location = answer.headers().get(LOCATION).cloned();
        let body = whole(answer.into_body(), is_enough).await?;
        if status.is_success() {
            return Ok(body);
        }
        let problem = refusal(status, location.as_ref(), &body);
        // Many requests with a wrong password look like an attack.
        if status == StatusCode::UNAUTHORIZED {
            *self.trouble.lock() = Some(problem.clone());
        }
        Err(problem)
    }
}

/// The proxy for this URL, by the usual environment variables: `HTTPS_PROXY`, `HTTP_PROXY` and
/// `NO_PROXY`. There is none for the machine itself.
fn proxy(url: &str) -> Result<Option<Intercept>, String> {
    let url: Uri = url.parse().unwrap_or_default();
    let host = url.host().unwrap_or_default();
    let address = host.trim_start_matches('[').trim_end_matches(']').parse();
    if host == "localhost" || address.is_ok_and(|address: IpAddr| address.is_loopback()) {
        return Ok(None);
    }
    match Matcher::from_env().intercept(&url) {
        Some(proxy) if proxy.uri().scheme_str() != Some("http") => Err(format!(
            "the proxy {} in the environment cannot be used: write http://HOST:PORT",
            proxy.uri()
        )),
        proxy => Ok(proxy),
    }
}

/// Connections with or without TLS over those of `connector`.
fn connections<C>(connector: C, tls: ClientConfig, limit: Duration) -> Connections
where
    C: Service<Uri> + Clone + Send + Sync + 'static,
    C::Response: Connection + Read + Write + Send + Unpin + 'static,
    C::Future: Send + 'static,
    C::Error: Into<BoxError>,
{
    let connector = HttpsConnectorBuilder::new()
        .with_tls_config(tls)
        .https_or_http()
        .enable_http1()
        .wrap_connector(connector);
    let mut connector = TimeoutConnector::new(connector);
    connector.set_connect_timeout(Some(limit));
    let client = HttpClient::builder(TokioExecutor::new()).build(connector);
    BoxCloneSyncService::new(client.map_err(BoxError::from))
}

fn builder() -> Result<rustls::ConfigBuilder<ClientConfig, rustls::WantsVerifier>, String> {
    ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())
}

/// TLS settings with the given certificates (PEM), or else those of the system.
fn settings(roots: Option<&[u8]>) -> Result<ClientConfig, String> {
    let Some(pem) = roots else {
        let native = builder()?.with_native_roots();
        let native = native
            .map_err(|error| format!("the system has no certificates, so set ca_file: {error}"))?;
        return Ok(native.with_no_client_auth());
    };
    let mut store = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(pem) {
        let certificate = certificate.map_err(|error| error.to_string())?;
        store.add(certificate).map_err(|error| error.to_string())?;
    }
    if store.is_empty() {
        return Err("there is no certificate in it".into());
    }
    Ok(builder()?
        .with_root_certificates(store)
        .with_no_client_auth())
}

/// The last cause of an error. Those before it only say in which part of the client it happened.
fn cause(error: &dyn std::error::Error) -> String {
    let mut cause = error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    let cause = cause.to_string();
    let advice = if cause.contains("UnknownIssuer") {
        ": set ca_file to the certificate of its CA"
    } else {
        ""
    };
    format!("{cause}{advice}")
}

async fn whole(mut body: Incoming, is_enough: impl Fn(&[u8]) -> bool) -> Result<Bytes, String> {
    let mut read = BytesMut::new();
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| format!("the answer breaks off: {}", cause(&error)))?;
        let Ok(data) = frame.into_data() else {
            continue;
        };
        if read.len() + data.len() > ANSWER_BYTES_MAX {
            return Err(format!("the answer has more than {ANSWER_BYTES_MAX} bytes"));
        }
        read.extend_from_slice(&data);
        if is_enough(&read) {
            break;
        }
    }
    Ok(read.freeze())
}

/// What an unsuccessful answer says. All systems that are asked here explain errors in one of these
/// fields of a JSON object.
fn refusal(status: StatusCode, location: Option<&HeaderValue>, body: &[u8]) -> String {
    if let Some(location) = location.and_then(|location| location.to_str().ok()) {
        return format!(
            "the answer is {status}: use the URL {}",
            shortened(location)
        );
    }
    let json: Value = serde_json::from_slice(body).unwrap_or_default();
    let fields = ["error", "message", "detail"].into_iter();
    let reason = fields.filter_map(|field| json[field].as_str()).next();
    let text = String::from_utf8_lossy(body);
    let plain = Some(text.trim()).filter(|text| !text.is_empty() && !text.starts_with('<'));
    match (reason, plain.filter(|_| json.is_null())) {
        (Some(reason), _) => format!("the answer is {status}: {}", reason.replace('\n', " ")),
        (None, Some(plain)) => format!("the answer is {status}: {}", shortened(plain)),
        (None, None) => format!("the answer is {status}"),
    }
}

/// `url` with this path after its own, and with these parameters.
///
/// # Errors
/// When they make no valid URL.
pub fn url(source: &MetricSource, path: &str, parameters: &[(&str, &str)]) -> Result<Uri, String> {
    let base = source.url.as_deref().unwrap_or_default();
    let query = serde_urlencoded::to_string(parameters).map_err(|error| error.to_string())?;
    let url = format!("{}{path}?{query}", base.trim_end_matches('/'));
    url.parse().map_err(|error| format!("{url}: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_are_short_and_say_why() {
        let told = |status: u16, body: &str| {
            refusal(StatusCode::from_u16(status).unwrap(), None, body.as_bytes())
        };
        let body = r#"{"status":"error","errorType":"bad_data","error":"parse\nerror"}"#;
        assert_eq!(
            told(400, body),
            "the answer is 400 Bad Request: parse error"
        );
        let body = r#"{"code":"unauthorized","message":"unauthorized access"}"#;
        assert!(told(401, body).ends_with("401 Unauthorized: unauthorized access"));
        assert_eq!(told(502, "<html>much"), "the answer is 502 Bad Gateway");
        assert!(told(404, "404 page not found").ends_with("Not Found: 404 page not found"));
        let location = HeaderValue::from_static("https://example.org/x");
        let moved = refusal(StatusCode::FOUND, Some(&location), b"");
        assert!(
            moved.ends_with("use the URL https://example.org/x"),
            "{moved}"
        );
    }
}

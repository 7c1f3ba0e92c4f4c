//! Requests to the servers of sources.

use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::{Bytes, BytesMut};
use http::header::{AUTHORIZATION, LOCATION};
use http::request::Builder;
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, Uri};
use parking_lot::Mutex;
use reqwest::{Request, Response, Url};
use serde_json::Value;

use super::answer::shortened;
use crate::config::{MetricSource, SourceKind};

/// The largest answer in bytes.
pub const ANSWER_BYTES_MAX: usize = 1024 * 1024;
/// The largest file with a token, a password or certificates, in bytes.
const SECRET_BYTES_MAX: u64 = 256 * 1024;

/// The headers that only the source's own server gets: the node's credentials, and `headers`.
pub type Credentials = HeaderMap;

/// How many redirections a request follows.
const REDIRECTS_MAX: usize = 10;
/// The part of the time limit that a connection may take. Then the failure is known before the
/// limit ends the request, and the requests after it need not try.
const CONNECT_PART: f64 = 0.8;

/// A client for one server. It keeps its connections between requests.
#[derive(Debug, Clone)]
pub struct Client {
    http: reqwest::Client,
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
    let mut headers = source.header_map()?;
    let Some(path) = source.token_file.as_ref().or(source.password_file.as_ref()) else {
        return Ok(headers);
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
            headers.insert(name, value);
            Ok(headers)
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
        let url: Option<Url> = source.url.as_deref().and_then(|url| url.parse().ok());
        let builder = || {
            let builder = reqwest::Client::builder()
                .user_agent(concat!("krake-node/", env!("CARGO_PKG_VERSION")))
                .redirect(reqwest::redirect::Policy::none())
                .connect_timeout(source.time_limit().mul_f64(CONNECT_PART));
            // Other servers are reached through the proxy that the environment names.
            match url.as_ref().is_some_and(is_this_machine) {
                true => builder.no_proxy(),
                false => builder,
            }
        };
        let http = match source.ca_file.as_ref().zip(roots.as_deref()) {
            Some((path, pem)) => {
                let tls =
                    krake_tls::trusting(pem).map_err(|why| format!("{} {why}", path.display()))?;
                builder().tls_backend_preconfigured(tls).build()
            }
            // The system may have no certificates.
            None => builder()
                .build()
                .or_else(|_| builder().tls_certs_only([]).build()),
        };
        let http = http.map_err(|error| cause(&error))?;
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
        let request = request.body(body).map_err(|error| error.to_string());
        let request = request.and_then(|one| Request::try_from(one).map_err(|error| cause(&error)));
        let request = request.map_err(|error| format!("the request cannot be made: {error}"))?;
        let answer = self.follow(&request, credentials).await?;
        let status = answer.status();
        let body = whole(answer, is_enough).await?;
        if status.is_success() {
            return Ok(body);
        }
        let problem = refusal(status, &body);
        // Many requests with a wrong password look like an attack.
        if status == StatusCode::UNAUTHORIZED {
            *self.trouble.lock() = Some(problem.clone());
        }
        Err(problem)
    }

    /// Sends a request, and again wherever its answers point. As with `curl -L`, another server
    /// does not get the credentials.
    async fn follow(&self, first: &Request, credentials: &Credentials) -> Result<Response, String> {
        let mut url = first.url().clone();
        for _ in 0..=REDIRECTS_MAX {
            let mut request = first.try_clone().ok_or("the request cannot be made")?;
            let is_upgrade =
                url.host() == first.url().host() && url.port().is_none() && url.scheme() == "https";
            if url.origin() == first.url().origin() || is_upgrade {
                request.headers_mut().extend(credentials.clone());
            }
            request.url_mut().clone_from(&url);
            let answer = self.http.execute(request).await.map_err(|error| {
                let problem = format!("{} does not answer: {}", url.authority(), cause(&error));
                if error.is_connect() {
                    *self.trouble.lock() = Some(problem.clone());
                }
                problem
            })?;
            let location = answer
                .headers()
                .get(LOCATION)
                .filter(|_| answer.status().is_redirection());
            match location.and_then(|location| url.join(location.to_str().ok()?).ok()) {
                Some(next) => url = next,
                None => return Ok(answer),
            }
        }
        Err(format!(
            "the server redirects more than {REDIRECTS_MAX} times"
        ))
    }
}

fn is_this_machine(url: &Url) -> bool {
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    host == "localhost"
        || host
            .parse()
            .is_ok_and(|address: IpAddr| address.is_loopback())
}

/// The last cause of an error. Those before it only say in which part of the client it happened.
fn cause(error: &dyn std::error::Error) -> String {
    let mut cause = error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    let cause = cause.to_string();
    let advice = if cause.contains("UnknownIssuer") || cause.contains("CaUsedAsEndEntity") {
        ": set ca_file to the certificate of its CA, or to its own if it is self-signed"
    } else {
        ""
    };
    format!("{cause}{advice}")
}

async fn whole(mut answer: Response, is_enough: impl Fn(&[u8]) -> bool) -> Result<Bytes, String> {
    let mut read = BytesMut::new();
    let broken = |error: reqwest::Error| format!("the answer breaks off: {}", cause(&error));
    while let Some(data) = answer.chunk().await.map_err(broken)? {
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
fn refusal(status: StatusCode, body: &[u8]) -> String {
    let json: Value = serde_json::from_slice(body).unwrap_or_default();
    let fields = ["error", "message", "detail"].into_iter();
    let reason = fields
        .filter_map(|field| json[field].as_str().or(json[field]["message"].as_str()))
        .next();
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
            refusal(StatusCode::from_u16(status).unwrap(), body.as_bytes())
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
    }
}

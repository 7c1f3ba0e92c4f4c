//! The connection to one node, and one attempt at a request there.

use std::path::PathBuf;
use std::sync::PoisonError;
use std::time::Duration;

use http::Method;
use tokio::time::Instant;

use super::response::{header_text, warnings};
use super::{Client, ClientError, LogLevel, Refusal, Request, Response, Tls, View};

/// Time limit for connecting to a node.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// After this time without an answer, the client checks whether the node is alive.
const SILENCE: Duration = Duration::from_secs(2);
/// Time limit for that check. A stopped process still accepts connections, but does not answer.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// Size limit of an answer.
const ANSWER_BYTES_MAX: usize = 256 * 1024 * 1024;

#[derive(Debug, Clone)]
pub(super) struct Server {
    /// The address as the user gave it.
    pub(super) address: String,
    pub(super) base: String,
    pub(super) http: reqwest::Client,
}

/// Why an attempt at one node failed.
pub(super) struct Failure {
    pub(super) reason: String,
    /// Whether the node may have carried out the request.
    pub(super) sent: bool,
    /// Whether the node accepted the connection but exceeded the time limit.
    pub(super) late: bool,
}

pub(super) enum AttemptError {
    Refused(Box<Refusal>),
    Failed(Failure),
}

impl Server {
    pub(super) fn new(address: &str, tls: &Tls) -> Result<Self, ClientError> {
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

    pub(super) fn request(
        &self,
        request: &Request,
        token: Option<&str>,
    ) -> reqwest::RequestBuilder {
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
    pub(super) async fn lives(&self) -> bool {
        let request = self.http.get(format!("{}/livez", self.base));
        matches!(
            tokio::time::timeout(PROBE_TIMEOUT, request.send()).await,
            Ok(Ok(_))
        )
    }

    /// Waits for `work` until `deadline`, or until the node stops answering.
    pub(super) async fn attend<T>(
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
pub(super) fn chain(error: &dyn std::error::Error) -> String {
    let mut last = error.to_string();
    let mut source = error.source();
    while let Some(inner) = source {
        // The outer errors of reqwest and hyper only say that something failed.
        last = inner.to_string();
        source = inner.source();
    }
    last
}

pub(super) fn failure(error: &reqwest::Error) -> Failure {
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

impl Client {
    pub(super) async fn attempt(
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

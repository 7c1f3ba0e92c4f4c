//! Requests to OpenStack's services: tokens, the catalog, retries and paging.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use krake_driver::{BackendError, Code};
use krake_model::backoff::Backoff;
use reqwest::{Method, RequestBuilder, Response, StatusCode};
use serde_json::Value;
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::clouds::Cloud;
use crate::{errors, items, text};

const CONNECT_TIME: Duration = Duration::from_secs(5);
const ANSWER_TIME: Duration = Duration::from_secs(60);
/// The pause after Keystone has refused the credentials. Many failures may lock the account.
const REFUSED_PAUSE: Duration = Duration::from_secs(30);
const RETRIES: u32 = 3;
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(5);
/// With older versions, Nova leaves the machines of a cell that is down out of its lists.
const NOVA_VERSION: &str = "compute 2.69";
/// The type under which many catalogs list Cinder.
const OLD_CINDER: &str = "volumev3";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Service {
    Cinder,
    Glance,
    Heat,
    Neutron,
    Nova,
}

impl Service {
    /// Its name, its type in the catalog, and the version that its URL there may lack.
    const fn facts(self) -> (&'static str, &'static str, &'static str) {
        match self {
            Self::Cinder => ("Cinder", "block-storage", ""),
            Self::Glance => ("Glance", "image", "/v2"),
            Self::Heat => ("Heat", "orchestration", ""),
            Self::Neutron => ("Neutron", "network", "/v2.0"),
            Self::Nova => ("Nova", "compute", ""),
        }
    }
}

struct Session {
    cloud: Cloud,
    http: reqwest::Client,
    token: String,
    /// What Keystone says about the token, with the catalog.
    about: Value,
}

fn unreachable(message: String) -> BackendError {
    BackendError::new(Code::Unreachable, message)
}

fn http_for(cloud: &Cloud) -> Result<reqwest::Client, String> {
    let mut http = reqwest::Client::builder()
        .user_agent(concat!("krake-node/", env!("CARGO_PKG_VERSION")))
        .redirect(reqwest::redirect::Policy::none())
        .connect_timeout(CONNECT_TIME)
        .timeout(ANSWER_TIME);
    if matches!(
        cloud.tokens_url.host_str(),
        Some("127.0.0.1" | "[::1]" | "localhost")
    ) {
        http = http.no_proxy();
    }
    if !cloud.verifies {
        http = http.tls_danger_accept_invalid_certs(true);
    } else if let Some(path) = &cloud.cacert {
        let wrong = |why| format!("{}: cacert {} {why}", cloud.origin, path.display());
        let pem = std::fs::read(path).map_err(|error| wrong(format!("cannot be read: {error}")))?;
        http = http.tls_backend_preconfigured(krake_tls::trusting(&pem).map_err(wrong)?);
    }
    http.build()
        .map_err(|error| format!("cannot set up TLS for {}: {error}", cloud.origin))
}

/// Sends a request, and again while the service asks for patience.
async fn send(
    service: &str,
    request: impl Fn() -> RequestBuilder,
) -> Result<Response, BackendError> {
    let mut retries = 0;
    loop {
        let answer = request().header("Accept", "application/json").send().await;
        let answer = answer.map_err(|error| errors::no_answer(service, &error))?;
        if retries == RETRIES || !matches!(answer.status().as_u16(), 429 | 503) {
            return Ok(answer);
        }
        let asked = answer
            .headers()
            .get("Retry-After")
            .and_then(|value| value.to_str().ok()?.parse().ok());
        let backoff = Backoff::new(Duration::from_millis(250), RETRY_PAUSE_MAX);
        let pause = asked.map_or(backoff.after(retries), Duration::from_secs);
        tokio::time::sleep(pause.min(RETRY_PAUSE_MAX)).await;
        retries += 1;
    }
}

async fn body_of(service: &str, answer: Response) -> Result<Value, BackendError> {
    let status = answer.status();
    let body = answer
        .text()
        .await
        .map_err(|error| errors::no_answer(service, &error))?;
    match status.is_success() {
        // Heat accepts an update with plain text.
        true => Ok(serde_json::from_str(&body).unwrap_or_default()),
        false => Err(errors::refusal(service, status, &body)),
    }
}

impl Session {
    fn url(&self, service: Service, path: &str) -> Result<String, BackendError> {
        let ((name, kind, version), cloud) = (service.facts(), &self.cloud);
        let entries = items(&self.about["catalog"]).iter().filter(|entry| {
            entry["type"] == kind || (service == Service::Cinder && entry["type"] == OLD_CINDER)
        });
        let endpoints: Vec<&Value> = entries
            .flat_map(|entry| items(&entry["endpoints"]))
            .filter(|one| {
                one["interface"] == cloud.interface
                    && cloud
                        .region
                        .as_ref()
                        .is_none_or(|region| one["region"] == *region)
            })
            .collect();
        let Some(first) = endpoints.first() else {
            return Err(unreachable(format!(
                "Keystone lists no {} endpoint of {name}: check `region_name` and `interface` in {}, and that the cloud has {name}",
                cloud.interface, cloud.origin
            )));
        };
        if endpoints
            .iter()
            .any(|other| other["region"] != first["region"])
        {
            return Err(unreachable(format!(
                "{} has several regions: set `region_name` there",
                cloud.origin
            )));
        }
        let base = text(&first["url"])
            .trim_end_matches('/')
            .trim_end_matches(version);
        Ok(format!("{base}{version}/{path}"))
    }
}

/// The outcome of a login, and the time until which it holds.
type Login = (Result<Arc<Session>, BackendError>, Instant);

pub(crate) struct Client {
    file: Option<PathBuf>,
    cloud: Option<String>,
    login: Mutex<Option<Login>>,
}

/// A path with a query.
pub(crate) fn with_query(path: &str, pairs: &[(&str, &str)]) -> String {
    format!(
        "{path}?{}",
        serde_urlencoded::to_string(pairs).unwrap_or_default()
    )
}

impl Client {
    pub(crate) fn new(file: Option<PathBuf>, cloud: Option<String>) -> Result<Self, String> {
        http_for(&Cloud::read(file.as_deref(), cloud.as_deref())?)?;
        Ok(Self {
            file,
            cloud,
            login: Mutex::default(),
        })
    }

    /// Reads the files again, so that new credentials need no restart.
    async fn log_in(&self) -> Result<Login, BackendError> {
        let cloud =
            Cloud::read(self.file.as_deref(), self.cloud.as_deref()).map_err(unreachable)?;
        let http = http_for(&cloud).map_err(unreachable)?;
        let answer = send("Keystone", || {
            http.post(cloud.tokens_url.clone()).json(&cloud.login)
        })
        .await?;
        let (status, token) = (
            answer.status(),
            answer.headers().get("X-Subject-Token").cloned(),
        );
        let about = match body_of("Keystone", answer).await {
            Ok(mut body) => body.get_mut("token").map(Value::take).unwrap_or_default(),
            Err(error) if status.is_client_error() => {
                let message = format!(
                    "the credentials of {} are wrong or have expired: correct them there ({})",
                    cloud.origin, error.message
                );
                return Ok((Err(unreachable(message)), Instant::now() + REFUSED_PAUSE));
            }
            Err(error) => return Err(unreachable(error.message)),
        };
        let token = token.and_then(|token| Some(token.to_str().ok()?.to_owned()));
        let token = token.ok_or_else(|| {
            unreachable(format!(
                "auth_url in {} is not Keystone's: its answer has no token",
                cloud.origin
            ))
        })?;
        // Both times are Keystone's, so this node's clock does not matter. Heat works on with the
        // token of a request, so it is renewed long before it expires.
        let [issued, expires] =
            ["issued_at", "expires_at"].map(|key| text(&about[key]).parse::<Timestamp>().ok());
        let life = issued
            .zip(expires)
            .map_or(ANSWER_TIME, |(issued, expires)| {
                expires.duration_since(issued).unsigned_abs()
            });
        Ok((
            Ok(Arc::new(Session {
                cloud,
                http,
                token,
                about,
            })),
            Instant::now() + life / 2,
        ))
    }

    /// The current session. It is never the one that a service has `rejected`.
    async fn session(&self, rejected: Option<&Arc<Session>>) -> Result<Arc<Session>, BackendError> {
        let mut login = self.login.lock().await;
        if let Some((outcome, until)) = &*login
            && Instant::now() < *until
            && !outcome
                .as_ref()
                .is_ok_and(|session| rejected.is_some_and(|old| Arc::ptr_eq(old, session)))
        {
            return outcome.clone();
        }
        login.insert(self.log_in().await?).0.clone()
    }

    pub(crate) async fn project(&self) -> Result<String, BackendError> {
        Ok(text(&self.session(None).await?.about["project"]["id"]).to_owned())
    }

    /// Whether the catalog lists a service.
    pub(crate) async fn has(&self, service: Service) -> Result<bool, BackendError> {
        Ok(self.session(None).await?.url(service, "").is_ok())
    }

    async fn request(
        &self,
        service: Service,
        method: &Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Response, BackendError> {
        let mut rejected = None;
        loop {
            let session = self.session(rejected.as_ref()).await?;
            let url = session.url(service, path)?;
            let answer = send(service.facts().0, || {
                let mut request = session
                    .http
                    .request(method.clone(), &url)
                    .header("X-Auth-Token", &session.token);
                if service == Service::Nova {
                    request = request.header("OpenStack-API-Version", NOVA_VERSION);
                }
                match body {
                    Some(body) => request.json(body),
                    None => request,
                }
            })
            .await?;
            if answer.status() != StatusCode::UNAUTHORIZED || rejected.replace(session).is_some() {
                return Ok(answer);
            }
        }
    }

    pub(crate) async fn call(
        &self,
        service: Service,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Value, BackendError> {
        body_of(
            service.facts().0,
            self.request(service, &method, path, body).await?,
        )
        .await
    }

    /// Sends a request without a body. Returns `None` if the object does not exist.
    pub(crate) async fn if_exists(
        &self,
        service: Service,
        method: Method,
        path: &str,
    ) -> Result<Option<Value>, BackendError> {
        self.call_if_exists(service, method, path, None).await
    }

    /// Returns `None` if the object does not exist.
    pub(crate) async fn call_if_exists(
        &self,
        service: Service,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Option<Value>, BackendError> {
        match self.request(service, &method, path, body).await? {
            answer if answer.status() == StatusCode::NOT_FOUND => Ok(None),
            answer => body_of(service.facts().0, answer).await.map(Some),
        }
    }

    /// Reads all pages of a list whose items are under `key`.
    pub(crate) async fn list(
        &self,
        service: Service,
        path: &str,
        key: &str,
    ) -> Result<Vec<Value>, BackendError> {
        let (mut all, mut path) = (Vec::new(), path.to_owned());
        let broken = || {
            unreachable(format!(
                "{} answers with an incomplete list of {key}",
                service.facts().0
            ))
        };
        loop {
            let mut page = self.call(service, Method::GET, &path, None).await?;
            all.append(
                page.get_mut(key)
                    .and_then(Value::as_array_mut)
                    .ok_or_else(broken)?,
            );
            let mut links = items(&page[format!("{key}_links")])
                .iter()
                .chain(items(&page["links"]));
            let next = links
                .find(|link| link["rel"] == "next")
                .map_or(&page["next"], |link| &link["href"]);
            let Some(next) = next.as_str() else {
                return Ok(all);
            };
            // Only the query is used: behind a proxy, the link may name an internal host.
            let query = next.split_once('?').ok_or_else(broken)?.1;
            let next = format!("{}?{query}", path.split('?').next().unwrap_or_default());
            if std::mem::replace(&mut path, next) == path {
                return Err(broken());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering::SeqCst};

    use axum::extract::RawQuery;
    use axum::http::HeaderMap;
    use axum::response::IntoResponse as _;
    use axum::routing::{get, post};
    use axum::{Json, Router};
    use serde_json::json;

    use super::*;

    /// Lists servers from a cloud that rejects its first token, and then throttles once.
    async fn list(second_page: Value) -> Result<Vec<Value>, BackendError> {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let about = json!({"token": {"catalog": [{"type": "compute", "endpoints": [{"interface": "public", "url": url}]}]}});
        let [tokens, requests] = [(); 2].map(|()| Arc::new(AtomicU32::new(0)));
        let issue = move || async move {
            (
                [("X-Subject-Token", tokens.fetch_add(1, SeqCst).to_string())],
                Json(about),
            )
        };
        let link = format!("{url}/internal/servers?marker=1");
        let servers = move |headers: HeaderMap, RawQuery(query): RawQuery| async move {
            if headers["X-Auth-Token"] == "0" {
                StatusCode::UNAUTHORIZED.into_response()
            } else if requests.fetch_add(1, SeqCst) == 0 {
                (StatusCode::TOO_MANY_REQUESTS, [("Retry-After", "0")]).into_response()
            } else if query.is_none() {
                Json(json!({"servers": [1], "servers_links": [{"rel": "next", "href": link}]}))
                    .into_response()
            } else {
                Json(second_page).into_response()
            }
        };
        let routes = Router::new()
            .route("/v3/auth/tokens", post(issue))
            .route("/servers", get(servers));
        tokio::spawn(axum::serve(listener, routes).into_future());
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("clouds.yaml");
        let auth = json!({"auth_url": url, "username": "u", "password": "p", "project_id": "1"});
        std::fs::write(&file, json!({"clouds": {"a": {"auth": auth}}}).to_string()).unwrap();
        Client::new(Some(file), None)
            .unwrap()
            .list(Service::Nova, "servers", "servers")
            .await
    }

    #[tokio::test]
    async fn a_list_survives_a_rejected_token_throttling_and_paging() {
        assert_eq!(list(json!({"servers": [2]})).await.unwrap(), [1, 2]);
    }

    #[tokio::test]
    async fn a_list_with_a_broken_page_is_an_error() {
        for page in [
            json!("maintenance"),
            json!({"servers": [], "next": "/servers?marker=1"}),
        ] {
            assert_eq!(list(page).await.unwrap_err().code, Code::Unreachable);
        }
    }
}

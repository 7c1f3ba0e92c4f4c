//! Logging in at an OpenID provider, in a browser or with a code, and renewing that login.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::pin::Pin;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use krake_access::identity::Oidc;
use oauth2::basic::{
    BasicErrorResponse, BasicRevocationErrorResponse, BasicTokenIntrospectionResponse,
    BasicTokenType,
};
use oauth2::{
    AuthType, AuthUrl, AuthorizationCode, ClientId, ClientSecret, CsrfToken,
    DeviceAuthorizationUrl, EndpointMaybeSet, EndpointNotSet, EndpointSet, ExtraTokenFields,
    HttpRequest, HttpResponse, PkceCodeChallenge, RedirectUrl, RefreshToken, RequestTokenError,
    Scope, StandardDeviceAuthorizationResponse, StandardRevocableToken, StandardTokenResponse,
    TokenResponse as _, TokenUrl,
};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpListener;

use super::exit::Exit;
use super::output::Ui;
use super::report::{Failure, Outcome, Report};
use crate::context::write_private;

/// How long the provider may take for one answer.
const ANSWER_TIME: Duration = Duration::from_secs(15);
/// How long the user may take in the browser.
const BROWSER_TIME: Duration = Duration::from_secs(600);
/// A token is renewed when it has fewer seconds left than this.
const RENEWED_BEFORE: i64 = 60;
/// The longest first line of a browser's request, in bytes.
const LINE_BYTES_MAX: u64 = 16 * 1024;
/// The port to which the browser returns, if it is free. Many providers compare it.
const USUAL_PORT: u16 = 8000;
/// The scope that asks for a refresh token.
const OFFLINE: &str = "offline_access";

#[derive(Debug, Clone, Serialize, Deserialize)]
struct WithIdToken {
    id_token: Option<String>,
}

impl ExtraTokenFields for WithIdToken {}

type Tokens = StandardTokenResponse<WithIdToken, BasicTokenType>;
type Flows<Auth, Device, Token> = oauth2::Client<
    BasicErrorResponse,
    Tokens,
    BasicTokenIntrospectionResponse,
    StandardRevocableToken,
    BasicRevocationErrorResponse,
    Auth,
    Device,
    EndpointNotSet,
    EndpointNotSet,
    Token,
>;

/// What a provider says about itself.
#[derive(Deserialize)]
struct Endpoints {
    authorization_endpoint: AuthUrl,
    token_endpoint: TokenUrl,
    device_authorization_endpoint: Option<DeviceAuthorizationUrl>,
    #[serde(default)]
    scopes_supported: Vec<String>,
    /// Only Entra ID has this.
    cloud_instance_name: Option<String>,
}

/// A login, as its file has it.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Login {
    issuer: Oidc,
    /// What nodes accept as a bearer token.
    pub id_token: String,
    refresh_token: Option<String>,
}

struct Http(reqwest::Client);

impl<'a> oauth2::AsyncHttpClient<'a> for Http {
    type Error = reqwest::Error;
    type Future = Pin<Box<dyn Future<Output = Result<HttpResponse, reqwest::Error>> + 'a>>;

    fn call(&'a self, request: HttpRequest) -> Self::Future {
        Box::pin(async move {
            let answer = self.0.execute(request.try_into()?).await?;
            let (status, headers) = (answer.status(), answer.headers().clone());
            let mut whole = HttpResponse::new(answer.bytes().await?.into());
            (*whole.status_mut(), *whole.headers_mut()) = (status, headers);
            Ok(whole)
        })
    }
}

/// How a provider is asked for a refresh token.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Renewal {
    /// With the scope and `prompt=consent` (OpenID Connect Core, 11).
    Consent,
    /// With the scope alone. Entra ID would ask for a consent that users may not give.
    Scope,
    /// With `access_type=offline`. Google refuses the scope.
    AccessType,
}

struct Provider<'a> {
    issuer: &'a Oidc,
    http: Http,
    flows: Flows<EndpointSet, EndpointMaybeSet, EndpointSet>,
    renewal: Renewal,
}

fn failed(issuer: &Oidc, error: &dyn std::error::Error) -> Failure {
    let causes = std::iter::successors(Some(error), |error| error.source());
    let why = causes.last().map(ToString::to_string).unwrap_or_default();
    refused(issuer, &why)
}

fn refused(issuer: &Oidc, why: &str) -> Failure {
    let message = format!("the login at {} failed: {why}", issuer.url);
    Report::new(Exit::Denied, "login", message)
        .help("log in again with `krakectl login`")
        .into()
}

impl<'a> Provider<'a> {
    async fn discover(issuer: &'a Oidc) -> Outcome<Self> {
        let mut http = reqwest::Client::builder().timeout(ANSWER_TIME);
        if let Some(pem) = &issuer.certificate_authority {
            let tls = krake_tls::trusting(pem.as_bytes());
            http = http.tls_backend_preconfigured(
                tls.map_err(|why| refused(issuer, &format!("its CA {why}")))?,
            );
        }
        let work = async {
            let http = http.redirect(reqwest::redirect::Policy::none()).build()?;
            let base = issuer.url.trim_end_matches('/');
            let about = http
                .get(format!("{base}/.well-known/openid-configuration"))
                .send()
                .await?;
            let about: Endpoints = about.error_for_status()?.json().await?;
            Ok::<_, reqwest::Error>((http, about))
        };
        let (http, about) = work.await.map_err(|error| failed(issuer, &error))?;
        let mut flows = Flows::new(ClientId::new(issuer.client_id.clone()))
            .set_auth_uri(about.authorization_endpoint)
            .set_token_uri(about.token_endpoint)
            .set_device_authorization_url_option(about.device_authorization_endpoint);
        if let Some(secret) = &issuer.client_secret {
            flows = flows
                .set_client_secret(ClientSecret::new(secret.clone()))
                .set_auth_type(AuthType::RequestBody);
        }
        let scopes = about.scopes_supported;
        Ok(Self {
            renewal: match about.cloud_instance_name {
                Some(_) => Renewal::Scope,
                None if scopes.is_empty() || scopes.iter().any(|scope| scope == OFFLINE) => {
                    Renewal::Consent
                }
                None => Renewal::AccessType,
            },
            issuer,
            http: Http(http),
            flows,
        })
    }

    fn scopes(&self) -> impl Iterator<Item = Scope> {
        let more = self
            .issuer
            .scopes
            .iter()
            .filter(|scope| {
                *scope != "openid" && (*scope != OFFLINE || self.renewal != Renewal::AccessType)
            })
            .cloned();
        std::iter::once("openid".to_owned())
            .chain(more)
            .map(Scope::new)
    }

    /// The device flow (RFC 8628).
    async fn with_code(&self, ui: Ui) -> Outcome<Tokens> {
        let failed = |error: &dyn std::error::Error| failed(self.issuer, error);
        let request = || match self.flows.exchange_device_code() {
            Ok(request) => Ok(request.add_scopes(self.scopes())),
            Err(_) => Err(refused(
                self.issuer,
                "it offers no login with a code; use --flow browser",
            )),
        };
        let (challenge, verifier) = PkceCodeChallenge::new_random_sha256();
        let mut code = request()?.request_async(&self.http).await;
        // The standard has no PKCE in this flow, so it is only for providers that insist on it.
        let needs_proof = matches!(code, Err(RequestTokenError::ServerResponse(_)));
        if needs_proof {
            let request = request()?.add_extra_param("code_challenge", challenge.as_str());
            code = request
                .add_extra_param("code_challenge_method", "S256")
                .request_async(&self.http)
                .await;
        }
        let code: StandardDeviceAuthorizationResponse = code.map_err(|error| failed(&error))?;
        let place = code.verification_uri_complete().map(|place| place.secret());
        let place = place.unwrap_or(code.verification_uri());
        let digits = code.user_code().secret();
        ui.ask(&format!(
            "Open this page on any device, and confirm the code {digits}:\n  {place}\n"
        ));
        let mut tokens = self.flows.exchange_device_access_token(&code);
        if needs_proof {
            tokens = tokens.add_extra_param("code_verifier", verifier.secret());
        }
        let tokens = tokens
            .request_async(&self.http, tokio::time::sleep, None)
            .await;
        tokens.map_err(|error| failed(&error))
    }

    /// The flow with a redirection to this machine (RFC 8252).
    async fn in_browser(&self, ui: Ui) -> Outcome<Tokens> {
        let failed = |error: &dyn std::error::Error| failed(self.issuer, error);
        let (listener, back) = listen(self.issuer).await?;
        let back = RedirectUrl::new(back);
        let flows = self
            .flows
            .clone()
            .set_redirect_uri(back.map_err(|error| failed(&error))?);
        let (challenge, verifier) = PkceCodeChallenge::new_random_sha256();
        let mut request = flows
            .authorize_url(CsrfToken::new_random)
            .add_scopes(self.scopes());
        for (name, value) in &self.issuer.parameters {
            request = request.add_extra_param(name, value);
        }
        let (mut page, state) = request.set_pkce_challenge(challenge).url();
        let plain = page.clone();
        match self.renewal {
            _ if self.issuer.scopes.iter().all(|scope| scope != OFFLINE) => {}
            Renewal::Consent if !self.issuer.parameters.contains_key("prompt") => {
                page.query_pairs_mut().append_pair("prompt", "consent");
            }
            Renewal::AccessType => {
                page.query_pairs_mut().append_pair("access_type", "offline");
            }
            Renewal::Consent | Renewal::Scope => {}
        }
        if self.refusal(&page).await.is_some() {
            page = plain;
            if let Some(why) = self.refusal(&page).await {
                let back = flows.redirect_uri().map_or("", |back| back.as_str());
                let why = format!(
                    "{why}. The client {} must have the redirect address {back}, or the Issuer another one in spec.oidc.redirectUrl",
                    self.issuer.client_id
                );
                return Err(refused(self.issuer, &why));
            }
        }
        ui.ask(&format!(
            "Log in with your browser. If it does not open, go to:\n  {page}\n"
        ));
        if matches!(page.scheme(), "https" | "http") {
            super::browser::open(page.as_str());
        }
        let answer =
            tokio::time::timeout(BROWSER_TIME, called_back(&listener, state.secret())).await;
        let answer = answer.map_err(|_| refused(self.issuer, "the browser did not come back"))?;
        let code = answer?.map_err(|why| refused(self.issuer, &why))?;
        let request = flows
            .exchange_code(AuthorizationCode::new(code))
            .set_pkce_verifier(verifier);
        request
            .request_async(&self.http)
            .await
            .map_err(|error| failed(&error))
    }

    /// Why the provider refuses a login page before it knows the user. It may not send the browser
    /// back then.
    async fn refusal(&self, page: &reqwest::Url) -> Option<String> {
        let answer = self.http.0.get(page.clone()).send().await.ok()?;
        let said: BTreeMap<String, Value> = match answer.headers().get("location") {
            Some(next) => {
                let next = page.join(next.to_str().ok()?).ok()?;
                next.query_pairs()
                    .map(|(name, value)| (name.into(), value.into()))
                    .collect()
            }
            None if answer.status() == 400 => {
                let plain = || [("error".to_owned(), "it refuses the request".into())].into();
                answer.json().await.unwrap_or_else(|_| plain())
            }
            None => return None,
        };
        Some(
            said.get("error_description")
                .or(said.get("error"))?
                .as_str()?
                .to_owned(),
        )
    }

    fn login(&self, tokens: &Tokens) -> Outcome<Login> {
        let id_token = tokens.extra_fields().id_token.clone();
        Ok(Login {
            issuer: self.issuer.clone(),
            id_token: id_token.ok_or_else(|| refused(self.issuer, "it has sent no ID token"))?,
            refresh_token: tokens.refresh_token().map(|token| token.secret().clone()),
        })
    }
}

/// Listens for the browser. Also returns the address to which the provider sends it.
async fn listen(issuer: &Oidc) -> Outcome<(TcpListener, String)> {
    let Some(fixed) = &issuer.redirect_url else {
        let ports = [USUAL_PORT, 0].map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
        let listener = TcpListener::bind(&ports[..]).await?;
        let back = format!("http://{}/callback", listener.local_addr()?);
        return Ok((listener, back));
    };
    let url = reqwest::Url::parse(fixed).map_err(|error| failed(issuer, &error))?;
    let host = if url.host_str() == Some("[::1]") {
        "::1"
    } else {
        "127.0.0.1"
    };
    let listener = TcpListener::bind((host, url.port().unwrap_or(80))).await.map_err(|error| {
        refused(issuer, &format!("krakectl cannot listen at {fixed}: {error}. Stop the process that uses this port, or use --flow device"))
    })?;
    Ok((listener, fixed.clone()))
}

/// Waits for the browser's request with this `state`. Returns the code, or the provider's refusal.
async fn called_back(listener: &TcpListener, state: &str) -> Outcome<Result<String, String>> {
    loop {
        let (mut stream, _) = listener.accept().await?;
        let mut line = String::new();
        let mut head = BufReader::new((&mut stream).take(LINE_BYTES_MAX));
        // Browsers open connections that they never use.
        let _ = tokio::time::timeout(Duration::from_secs(2), head.read_line(&mut line)).await;
        let url = reqwest::Url::parse(&format!(
            "http://localhost{}",
            line.split(' ').nth(1).unwrap_or("/")
        ));
        let find = |key: &str| {
            let mut pairs = url.as_ref().ok()?.query_pairs();
            pairs
                .find(|(name, _)| name == key)
                .map(|(_, value)| value.into_owned())
        };
        // Some providers send a refusal without the state.
        let is_refusal = find("error").is_some() && find("code").is_none();
        if find("state").map_or(is_refusal, |sent| sent == state) {
            let page = "HTTP/1.1 200 OK\r\ncontent-type: text/plain\r\nconnection: close\r\n\r\nYou can close this page, and go back to krakectl.\n";
            let _ = stream.write_all(page.as_bytes()).await;
            let why = || {
                find("error_description")
                    .or(find("error"))
                    .unwrap_or_default()
            };
            return Ok(find("code").ok_or_else(why));
        }
    }
}

impl Login {
    /// Lets the user log in.
    ///
    /// # Errors
    /// When the provider cannot be reached, or refuses.
    pub async fn begin(issuer: &Oidc, in_browser: bool, ui: Ui) -> Outcome<Self> {
        let provider = Provider::discover(issuer).await?;
        let tokens = match in_browser {
            true => provider.in_browser(ui).await?,
            false => provider.with_code(ui).await?,
        };
        provider.login(&tokens)
    }

    /// The end of the token, in seconds since 1970. Nodes check it; this only reads it.
    pub fn end(&self) -> i64 {
        let claims = self
            .id_token
            .split('.')
            .nth(1)
            .and_then(|part| URL_SAFE_NO_PAD.decode(part).ok());
        let claims = claims.and_then(|claims| serde_json::from_slice::<Value>(&claims).ok());
        claims
            .and_then(|claims| claims["exp"].as_i64())
            .unwrap_or(0)
    }

    /// Writes the login to a file that only the user can read.
    ///
    /// # Errors
    /// When the file cannot be written.
    pub fn save(&self, file: &Path) -> Outcome {
        Ok(write_private(
            file,
            serde_json::json!(self).to_string().as_bytes(),
        )?)
    }

    /// Reads the login in a file, and renews it if it is about to end.
    ///
    /// # Errors
    /// When the file cannot be read, or the login has ended and cannot be renewed.
    pub async fn current(file: &Path) -> Outcome<Self> {
        let read = || -> Outcome<Self> {
            let login = std::fs::read(file)
                .ok()
                .and_then(|bytes| serde_json::from_slice::<Self>(&bytes).ok());
            let message = || format!("the login in {} cannot be read", file.display());
            login.ok_or_else(|| {
                Report::new(Exit::Denied, "login", message())
                    .help("log in again with `krakectl login`")
                    .into()
            })
        };
        let left = |login: &Self| login.end() - jiff::Timestamp::now().as_second();
        let login = read()?;
        if left(&login) >= RENEWED_BEFORE {
            return Ok(login);
        }
        // Providers end a login whose refresh token is used twice, so commands take turns.
        let turn = std::fs::File::create(file.with_extension("lock"))?;
        turn.lock()?;
        let login = read()?;
        let Some(token) = login
            .refresh_token
            .clone()
            .filter(|_| left(&login) < RENEWED_BEFORE)
        else {
            return Ok(login);
        };
        let renewed = async {
            let provider = Provider::discover(&login.issuer).await?;
            let secret = RefreshToken::new(token.clone());
            let tokens = provider
                .flows
                .exchange_refresh_token(&secret)
                .request_async(&provider.http)
                .await;
            let mut renewed =
                provider.login(&tokens.map_err(|error| failed(&login.issuer, &error))?)?;
            renewed.refresh_token.get_or_insert(token);
            renewed.save(file).map(|()| renewed)
        };
        match renewed.await {
            Err(_) if left(&login) > 0 => Ok(login),
            renewed => renewed,
        }
    }
}

#[cfg(test)]
mod tests {
    use axum::extract::Request;
    use axum::http::StatusCode;
    use axum::{Json, Router};
    use serde_json::json;

    use super::*;

    /// A provider that wants a secret and PKCE, knows no scope for refresh tokens, and refuses
    /// every redirect address.
    async fn strict() -> Oidc {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let about = json!({"authorization_endpoint": format!("{url}/auth"), "token_endpoint": format!("{url}/token"),
            "device_authorization_endpoint": format!("{url}/device"), "scopes_supported": ["openid"]});
        let answer = async move |request: Request| {
            let (head, body) = request.into_parts();
            let body = axum::body::to_bytes(body, usize::MAX).await.unwrap();
            let has = |word: &str| String::from_utf8_lossy(&body).contains(word);
            let answer = match head.uri.path() {
                "/.well-known/openid-configuration" => about,
                "/device" if has("code_challenge=") && !has(OFFLINE) => json!({"device_code": "d",
                    "user_code": "u", "verification_url": "http://localhost/", "expires_in": 60}),
                "/token" if has("code_verifier=") && has("client_secret=open") => {
                    json!({"access_token": "a", "token_type": "Bearer", "id_token": "id"})
                }
                _ => {
                    let refusal =
                        json!({"error": "invalid_request", "error_description": "not like this"});
                    return (StatusCode::BAD_REQUEST, Json(refusal));
                }
            };
            (StatusCode::OK, Json(answer))
        };
        tokio::spawn(axum::serve(listener, Router::new().fallback(answer)).into_future());
        Oidc {
            url,
            client_id: "krake".to_owned(),
            scopes: vec![OFFLINE.to_owned()],
            ..Oidc::default()
        }
    }

    #[tokio::test]
    async fn a_strict_provider_lets_the_user_in_or_says_why_not() {
        let (mut issuer, ui) = (
            strict().await,
            Ui::new(anstream::ColorChoice::Never, true, false),
        );
        for in_browser in [false, true] {
            let failure = Login::begin(&issuer, in_browser, ui).await.err().unwrap();
            assert!(
                failure.reports[0].message.contains("not like this"),
                "{failure:?}"
            );
        }
        issuer.client_secret = Some("open".to_owned());
        assert_eq!(
            Login::begin(&issuer, false, ui).await.unwrap().id_token,
            "id"
        );
    }
}

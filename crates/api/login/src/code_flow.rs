//! The login of a browser at an OpenID provider: authorization code with PKCE (RFC 7636).
//!
//! The page keeps state and verifier while the browser is at the provider, so strangers cannot make
//! the node keep anything. The node redeems the code, because the page may reach only the node.

use std::sync::Arc;

use anyhow::{Context as _, bail, ensure};
use aws_lc_rs::digest::{SHA256, digest};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use krake_access::identity::Oidc;
use krake_model::Timestamp;
use reqwest::Url;
use serde::Serialize;
use serde_json::Value;
use tokio::sync::Mutex;
use tracing::info;

use crate::oidc::{discover, is_safe, json_of};

/// An ID token is renewed when it has fewer seconds left than this.
const RENEWED_BEFORE: i64 = 10;

/// The page at which a user logs in, and what the browser must keep until it returns.
#[derive(Debug, Serialize)]
pub struct LoginPage {
    url: String,
    state: String,
    verifier: String,
}

fn endpoint(about: &Value, name: &str) -> anyhow::Result<Url> {
    let url = about[name].as_str().filter(|url| is_safe(url));
    Ok(url
        .with_context(|| format!("it names no https:// address as {name}"))?
        .parse()?)
}

/// Asks the provider for its login page, from which the browser returns to `back`.
///
/// # Errors
/// When the provider does not answer, or has no such page.
pub async fn login_page(oidc: &Oidc, back: &str) -> anyhow::Result<LoginPage> {
    let (_, about) = discover(oidc).await?;
    let mut url = endpoint(&about, "authorization_endpoint")?;
    let [state, verifier] = [(); 2].map(|()| URL_SAFE_NO_PAD.encode(rand::random::<[u8; 32]>()));
    let challenge = URL_SAFE_NO_PAD.encode(digest(&SHA256, verifier.as_bytes()));
    let scopes = oidc
        .scopes
        .iter()
        .map(String::as_str)
        .filter(|scope| *scope != "openid");
    let scopes: Vec<&str> = ["openid"].into_iter().chain(scopes).collect();
    url.query_pairs_mut()
        .append_pair("response_type", "code")
        .append_pair("client_id", &oidc.client_id)
        .append_pair("redirect_uri", back)
        .append_pair("scope", &scopes.join(" "))
        .append_pair("state", &state)
        .append_pair("code_challenge", &challenge)
        .append_pair("code_challenge_method", "S256")
        .extend_pairs(&oidc.parameters);
    Ok(LoginPage {
        url: url.into(),
        state,
        verifier,
    })
}

struct Tokens {
    id: String,
    /// The end of the ID token, in seconds since 1970.
    end: i64,
    refresh: Option<String>,
}

async fn ask_for_tokens(oidc: &Oidc, grant: &[(&str, &str)]) -> anyhow::Result<Tokens> {
    let (http, about) = discover(oidc).await?;
    let mut form = grant.to_vec();
    form.push(("client_id", &oidc.client_id));
    form.extend(
        oidc.client_secret
            .as_deref()
            .map(|secret| ("client_secret", secret)),
    );
    let request = http
        .post(endpoint(&about, "token_endpoint")?)
        .header("content-type", "application/x-www-form-urlencoded")
        .body(serde_urlencoded::to_string(form)?);
    let answer = json_of(request.send().await?).await?;
    let text = |name: &str| answer[name].as_str().map(str::to_owned);
    if let Some(error) = text("error_description").or_else(|| text("error")) {
        bail!("it answers {error:?}");
    }
    let id = text("id_token").context("it has sent no ID token")?;
    // Only the time of renewal depends on this. Each use of the token checks its signature.
    let claims = jsonwebtoken::dangerous::insecure_decode::<Value>(&id);
    let claims = claims.context("its ID token is damaged")?.claims;
    ensure!(
        claims["iss"] == *oidc.url,
        "its ID token names another issuer"
    );
    let end = claims["exp"].as_i64().unwrap_or_default();
    Ok(Tokens {
        id,
        end,
        refresh: text("refresh_token"),
    })
}

/// The tokens of a user who has logged in. They never leave the node.
pub struct Login {
    oidc: Oidc,
    tokens: Arc<Mutex<Tokens>>,
}

impl Login {
    /// Redeems the code with which a browser has returned to `back`.
    ///
    /// # Errors
    /// When the provider does not answer, or refuses.
    pub async fn new(oidc: Oidc, back: &str, code: &str, verifier: &str) -> anyhow::Result<Self> {
        let grant = [
            ("grant_type", "authorization_code"),
            ("redirect_uri", back),
            ("code", code),
            ("code_verifier", verifier),
        ];
        let tokens = Arc::new(Mutex::new(ask_for_tokens(&oidc, &grant).await?));
        Ok(Self { oidc, tokens })
    }

    /// The newest ID token. One that is about to end is renewed. If that fails, the login ends with
    /// the token.
    pub async fn id_token(&self, now: Timestamp) -> String {
        let mut tokens = Arc::clone(&self.tokens).lock_owned().await;
        let is_ending = tokens.end < now.as_millis() / 1000 + RENEWED_BEFORE;
        let Some(refresh) = tokens.refresh.take_if(|_| is_ending) else {
            return tokens.id.clone();
        };
        let oidc = self.oidc.clone();
        // A refresh token may work only once, so the answer must be kept also if the client leaves.
        let renewal = tokio::spawn(async move {
            let grant = [("grant_type", "refresh_token"), ("refresh_token", &refresh)];
            match ask_for_tokens(&oidc, &grant).await {
                Ok(mut new) => {
                    new.refresh.get_or_insert(refresh);
                    *tokens = new;
                }
                Err(error) => info!(oidc.url, "a session cannot be renewed: {error:#}"),
            }
            tokens.id.clone()
        });
        renewal.await.unwrap_or_default()
    }
}

//! Checks ID tokens of OpenID providers.
//!
//! The providers' keys are in the catalog. So every node checks tokens while a provider is away,
//! also after a restart, and also if only other sites reach the provider.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, ensure};
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::jwk::Jwk;
use jsonwebtoken::{AlgorithmFamily, DecodingKey, Header, Validation};
use krake_access::identity::Oidc;
use krake_consensus::{Command, Expect};
use krake_model::{GroupId, Timestamp};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::sync::watch;
use tracing::warn;

use super::directory::{Directory, Vouched};
use crate::catalog::{Catalog, PATIENCE, put};
use crate::records::{self, ISSUER_KEYS};

/// How long a provider may take for one answer.
const ANSWER_TIME: Duration = Duration::from_secs(5);
/// The largest size of such an answer, in bytes.
const ANSWER_BYTES_MAX: usize = 256 * 1024;
/// The shortest time between two requests for a provider's keys. Any stranger can cause one.
const PAUSE: Duration = Duration::from_secs(10);
/// How often the leader of the meta group reads the keys again, so that withdrawn ones stop
/// working.
const INTERVAL: Duration = Duration::from_secs(600);
/// How far the clocks of provider and node may differ, in seconds.
const LEEWAY: u64 = 30;

/// The signing keys of a provider, as the catalog has them.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Keys {
    /// The provider's address. The keys count only while the Issuer has the same one.
    url: String,
    /// JSON Web Keys.
    keys: Vec<Value>,
}

/// When a provider was last asked for its keys, and why that failed.
type Attempt = tokio::sync::Mutex<Option<(Instant, Result<(), String>)>>;

/// The OpenID providers of the federation, as one node asks them.
#[derive(Debug)]
pub(super) struct Providers {
    catalog: Catalog,
    /// By the name of the issuer and its address.
    attempts: Mutex<BTreeMap<(String, String), Arc<Attempt>>>,
}

impl Providers {
    pub(super) fn new(catalog: Catalog) -> Self {
        Self {
            catalog,
            attempts: Mutex::default(),
        }
    }

    fn stored(&self, issuer: &str, oidc: &Oidc) -> Keys {
        let stored = self
            .catalog
            .read::<Keys>(GroupId::META, &format!("{ISSUER_KEYS}{issuer}"));
        let stored = stored.map(|(keys, _)| keys);
        stored
            .filter(|keys| keys.url == oidc.url)
            .unwrap_or_default()
    }

    /// Checks an ID token. The error says why it is refused.
    pub(super) async fn verify(
        &self,
        directory: &Directory,
        token: &str,
    ) -> Result<Vouched, String> {
        let unchecked = jsonwebtoken::dangerous::insecure_decode::<Value>(token);
        let unchecked = unchecked.map_err(|_| "the token is damaged: log in again")?;
        let named = unchecked.claims["iss"].as_str().unwrap_or_default();
        let mut why = format!("the token is from {named:?}, which is no issuer of this federation");
        for (issuer, spec) in &directory.issuers {
            let Some(oidc) = spec.oidc.as_ref().filter(|oidc| oidc.url == named) else {
                continue;
            };
            let claims = match self.claims(issuer, oidc, &unchecked.header, token).await {
                Ok(claims) => claims,
                Err(reason) => {
                    why = reason;
                    continue;
                }
            };
            let claim = oidc.username_claim.as_deref().unwrap_or("sub");
            let user = find(&claims, claim).as_str();
            let user = user.ok_or_else(|| format!("the token has no claim `{claim}`"))?;
            if claim == "email"
                && claims
                    .get("email_verified")
                    .is_some_and(|is| is != true && is != "true")
            {
                return Err(format!("the issuer has not verified the address {user:?}"));
            }
            let groups = find(&claims, oidc.groups_claim.as_deref().unwrap_or("groups"));
            let groups = groups
                .as_array()
                .map_or(std::slice::from_ref(groups), Vec::as_slice);
            let end = claims["exp"].as_i64().unwrap_or_default();
            return Ok(Vouched {
                principal: spec.principal(issuer, user, groups.iter().filter_map(Value::as_str))?,
                issuer: issuer.clone(),
                until: Timestamp::from_millis(end.saturating_mul(1000)),
            });
        }
        Err(why)
    }

    async fn claims(
        &self,
        issuer: &str,
        oidc: &Oidc,
        header: &Header,
        token: &str,
    ) -> Result<Value, String> {
        let mut checked = check(&self.stored(issuer, oidc), oidc, header, token);
        if checked.is_none() {
            // The provider may have a new key.
            let asked = self.refresh(issuer, oidc, PAUSE).await;
            asked.map_err(|why| format!("the key of the token is not known, and {why}"))?;
            checked = check(&self.stored(issuer, oidc), oidc, header, token);
        }
        checked.unwrap_or_else(|| Err(format!("the issuer {issuer} has not signed the token")))
    }

    /// Reads the keys of a provider into the catalog, unless that was tried within `pause`.
    async fn refresh(&self, issuer: &str, oidc: &Oidc, pause: Duration) -> Result<(), String> {
        let key = (issuer.to_owned(), oidc.url.clone());
        let attempt = Arc::clone(self.attempts.lock().entry(key).or_default());
        let mut attempt = attempt.lock().await;
        if let Some((_, result)) = attempt
            .as_ref()
            .filter(|(at, result)| at.elapsed() < if result.is_ok() { pause } else { PAUSE })
        {
            return result.clone();
        }
        let work = async {
            let (keys, host) = (fetch(oidc).await?, &self.catalog.host);
            if keys != self.stored(issuer, oidc) {
                let write = put(
                    format!("{ISSUER_KEYS}{issuer}"),
                    records::write(&keys),
                    Expect::Any,
                );
                host.propose(GroupId::META, Command::new(vec![write]), PATIENCE)
                    .await?;
                host.read_barrier(&[GroupId::META], PATIENCE).await?;
            }
            anyhow::Ok(())
        };
        let result = work
            .await
            .map_err(|error| format!("the keys of the issuer {issuer} cannot be read: {error:#}"));
        let before = attempt.replace((Instant::now(), result.clone()));
        if let Err(why) = &result
            && before.is_none_or(|(_, before)| before != result)
        {
            warn!(why, "logins work only with the keys that are known");
        }
        result
    }

    /// Reads the keys of all providers from time to time, while this node leads the meta group.
    pub(super) async fn keep(&self, mut directory: watch::Receiver<Arc<Directory>>) {
        loop {
            let known = Arc::clone(&directory.borrow_and_update());
            self.attempts
                .lock()
                .retain(|(issuer, _), _| known.issuers.contains_key(issuer));
            for (issuer, spec) in &known.issuers {
                if let Some(oidc) = &spec.oidc
                    && self.catalog.host.leads(GroupId::META)
                {
                    // A failure is logged, and tried again.
                    let _ = self.refresh(issuer, oidc, INTERVAL).await;
                }
            }
            if let Ok(Err(_)) = tokio::time::timeout(PAUSE, directory.changed()).await {
                return;
            }
        }
    }
}

/// A claim by its name, or by a path with dots. Names may have dots, too.
fn find<'a>(claims: &'a Value, path: &str) -> &'a Value {
    let below = path
        .match_indices('.')
        .map(|(at, _)| match claims.get(&path[..at]) {
            Some(inner) => find(inner, &path[at + 1..]),
            None => &Value::Null,
        });
    [&claims[path]]
        .into_iter()
        .chain(below)
        .find(|found| !found.is_null())
        .unwrap_or(&Value::Null)
}

/// Why this node cannot check the tokens of a provider, if it cannot.
pub async fn trouble(oidc: &Oidc) -> Option<String> {
    fetch(oidc).await.err().map(|error| format!("{error:#}"))
}

/// Whether this is an `http://` address of the machine that uses it.
pub(super) fn is_near(url: &str) -> bool {
    reqwest::Url::parse(url).is_ok_and(|url| {
        url.scheme() == "http"
            && matches!(url.host_str(), Some("localhost" | "127.0.0.1" | "[::1]"))
    })
}

/// The claims of a token, or why they are not valid. `None` if none of the keys has signed it.
fn check(keys: &Keys, oidc: &Oidc, header: &Header, token: &str) -> Option<Result<Value, String>> {
    let mut rules = Validation::new(header.alg);
    rules.set_issuer(&[&oidc.url]);
    rules.set_audience(&[&oidc.client_id]);
    rules.set_required_spec_claims(&["exp", "iss", "aud"]);
    (rules.leeway, rules.validate_nbf) = (LEEWAY, true);
    let signing = keys.keys.iter().filter(|key| key["use"] != "enc");
    let named = signing.filter(|key| header.kid.as_ref().is_none_or(|kid| key["kid"] == **kid));
    let usable = named.filter_map(|key| DecodingKey::from_jwk(&Jwk::deserialize(key).ok()?).ok());
    // A shared secret that a provider publishes proves nothing.
    let mut public = usable.filter(|key| key.family() != AlgorithmFamily::Hmac);
    public.find_map(
        |key| match jsonwebtoken::decode::<Value>(token, &key, &rules) {
            Ok(token) => Some(Ok(token.claims)),
            Err(error) => Some(Err(match error.kind() {
                ErrorKind::ExpiredSignature => "the token has expired: log in again".to_owned(),
                ErrorKind::ImmatureSignature => "the token is not valid yet".to_owned(),
                ErrorKind::InvalidAudience => {
                    format!(
                        "the token is for another audience than {:?}",
                        oidc.client_id
                    )
                }
                ErrorKind::MissingRequiredClaim(claim) => {
                    format!("the token has no claim `{claim}`")
                }
                _ => return None,
            })),
        },
    )
}

/// Whether keys from this address can be trusted: it has TLS, or is on this machine.
pub(super) fn is_safe(url: &str) -> bool {
    is_near(url) || reqwest::Url::parse(url).is_ok_and(|url| url.scheme() == "https")
}

/// A client for a provider, and the provider's description of itself.
pub(super) async fn discover(oidc: &Oidc) -> anyhow::Result<(reqwest::Client, Value)> {
    let mut http = reqwest::Client::builder().timeout(ANSWER_TIME);
    http = http.redirect(reqwest::redirect::Policy::none());
    if let Some(pem) = &oidc.certificate_authority {
        let tls = krake_tls::trusting(pem.as_bytes());
        http = http.tls_backend_preconfigured(tls.map_err(|why| anyhow!("its CA {why}"))?);
    }
    let http = http.build()?;
    let base = oidc.url.trim_end_matches('/');
    let about = document(&http, &format!("{base}/.well-known/openid-configuration")).await?;
    ensure!(
        about["issuer"] == *oidc.url,
        "it calls itself {}, and spec.oidc.url must be exactly that",
        about["issuer"]
    );
    Ok((http, about))
}

async fn fetch(oidc: &Oidc) -> anyhow::Result<Keys> {
    let (http, about) = discover(oidc).await?;
    let place = about["jwks_uri"].as_str().filter(|place| is_safe(place));
    let set = document(
        &http,
        place.context("it names no https:// address of its keys")?,
    )
    .await?;
    Ok(Keys {
        url: oidc.url.clone(),
        keys: set["keys"].as_array().context("it has no keys")?.clone(),
    })
}

async fn document(http: &reqwest::Client, url: &str) -> anyhow::Result<Value> {
    json_of(http.get(url).send().await?.error_for_status()?).await
}

pub(super) async fn json_of(mut answer: reqwest::Response) -> anyhow::Result<Value> {
    let url = answer.url().clone();
    let mut bytes = Vec::new();
    while let Some(part) = answer.chunk().await? {
        bytes.extend_from_slice(&part);
        ensure!(
            bytes.len() <= ANSWER_BYTES_MAX,
            "the answer of {url} is too large"
        );
    }
    serde_json::from_slice(&bytes).with_context(|| format!("the answer of {url} is not JSON"))
}

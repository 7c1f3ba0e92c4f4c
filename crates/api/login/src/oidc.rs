//! Checks ID tokens of OpenID providers.

use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::jwk::Jwk;
use jsonwebtoken::{AlgorithmFamily, DecodingKey, Header, Validation};
use krake_access::identity::{IssuerSpec, Oidc};
use krake_model::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::Vouched;

/// How long a provider may take for one answer.
const ANSWER_TIME: Duration = Duration::from_secs(5);
/// The largest size of such an answer, in bytes.
const ANSWER_BYTES_MAX: usize = 256 * 1024;
/// How far the clocks of provider and node may differ, in seconds.
const LEEWAY: u64 = 30;

/// The signing keys of a provider, as the catalog has them.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Keys {
    /// The provider's address. The keys count only while the Issuer has the same one.
    pub url: String,
    /// JSON Web Keys.
    keys: Vec<Value>,
}

/// The user that the checked claims of a token name.
///
/// # Errors
/// When they name no user that the issuer may vouch for.
pub fn vouched(
    issuer: &str,
    spec: &IssuerSpec,
    oidc: &Oidc,
    claims: &Value,
) -> Result<Vouched, String> {
    let claim = oidc.username_claim.as_deref().unwrap_or("sub");
    let user = find(claims, claim).as_str();
    let user = user.ok_or_else(|| format!("the token has no claim `{claim}`"))?;
    if claim == "email"
        && claims
            .get("email_verified")
            .is_some_and(|is| is != true && is != "true")
    {
        return Err(format!("the issuer has not verified the address {user:?}"));
    }
    let groups = find(claims, oidc.groups_claim.as_deref().unwrap_or("groups"));
    let groups = groups
        .as_array()
        .map_or(std::slice::from_ref(groups), Vec::as_slice);
    let end = claims["exp"].as_i64().unwrap_or_default();
    Ok(Vouched {
        principal: spec.principal(issuer, user, groups.iter().filter_map(Value::as_str))?,
        issuer: issuer.to_owned(),
        until: Timestamp::from_millis(end.saturating_mul(1000)),
    })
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
pub fn is_near(url: &str) -> bool {
    reqwest::Url::parse(url).is_ok_and(|url| {
        url.scheme() == "http"
            && matches!(url.host_str(), Some("localhost" | "127.0.0.1" | "[::1]"))
    })
}

/// The claims of a token, or why they are not valid. `None` if none of the keys has signed it.
pub fn check(
    keys: &Keys,
    oidc: &Oidc,
    header: &Header,
    token: &str,
) -> Option<Result<Value, String>> {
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
pub fn is_safe(url: &str) -> bool {
    is_near(url) || reqwest::Url::parse(url).is_ok_and(|url| url.scheme() == "https")
}

/// A client for a provider, and the provider's description of itself.
pub(crate) async fn discover(oidc: &Oidc) -> anyhow::Result<(reqwest::Client, Value)> {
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

/// Asks a provider for its signing keys.
///
/// # Errors
/// When it does not answer, or names no keys at a safe address.
pub async fn fetch(oidc: &Oidc) -> anyhow::Result<Keys> {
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

pub(crate) async fn json_of(mut answer: reqwest::Response) -> anyhow::Result<Value> {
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

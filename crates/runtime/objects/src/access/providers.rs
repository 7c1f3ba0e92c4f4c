//! Keeps the signing keys of OpenID providers in the catalog, and checks ID tokens with them.
//!
//! So every node checks tokens while a provider is away, also after a restart, and also if only
//! other sites reach the provider.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use jsonwebtoken::Header;
use krake_access::identity::Oidc;
use krake_consensus::Expect;
use krake_login::Vouched;
use krake_login::oidc::{Keys, check, fetch, vouched};
use krake_model::GroupId;
use krake_node_catalog::catalog::Catalog;
use krake_node_catalog::records::{Home, ISSUER_KEYS, Key};
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::watch;
use tracing::warn;

use super::Directory;

/// The shortest time between two requests for a provider's keys. Any stranger can cause one.
const PAUSE: Duration = Duration::from_secs(10);
/// How often the leader of the meta group reads the keys again, so that withdrawn ones stop
/// working.
const INTERVAL: Duration = Duration::from_secs(600);

/// When a provider was last asked for its keys, and why that failed.
type Attempt = tokio::sync::Mutex<Option<(Instant, Result<(), String>)>>;

/// The OpenID providers of the federation, as one node asks them.
#[derive(Debug)]
pub(super) struct Providers {
    catalog: Catalog,
    /// By the name of the issuer and its address.
    attempts: Mutex<BTreeMap<(String, String), Arc<Attempt>>>,
}

fn keys_key(issuer: &str) -> Key<Keys> {
    Key::new(Home::META, format!("{ISSUER_KEYS}{issuer}"))
}

impl Providers {
    pub(super) fn new(catalog: Catalog) -> Self {
        Self {
            catalog,
            attempts: Mutex::default(),
        }
    }

    fn stored(&self, issuer: &str, oidc: &Oidc) -> Keys {
        let stored = self.catalog.read(&keys_key(issuer));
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
            return vouched(issuer, spec, oidc, &claims);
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
            let (keys, catalog) = (fetch(oidc).await?, &self.catalog);
            if keys != self.stored(issuer, oidc) {
                let write = keys_key(issuer).put(&keys, Expect::Any);
                catalog.propose(GroupId::META, vec![write]).await?;
                catalog.catch_up(&[GroupId::META]).await?;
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
                    && self.catalog.leads(GroupId::META)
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

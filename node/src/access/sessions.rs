//! Sessions of browsers, and the tickets that begin them.
//!
//! A session stands for the credential that began it, which is checked again for each request. So a
//! session has the rights of that credential, and ends with it. Both are only in this node's
//! memory.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use krake_access::identity::Principal;
use krake_kube_api::ApiError;
use parking_lot::Mutex;
use rustls::pki_types::CertificateDer;
use tokio_util::sync::CancellationToken;

use super::code_flow::Login;
use super::{Access, Caller, Proof, unauthorized};

const SESSION: &str = "krake-session-";
const TICKET: &str = "krake-ticket-";
/// How long a session lasts at most.
const SESSION_TIME: Duration = Duration::from_secs(12 * 3600);
/// How long a ticket can be used. It is part of a link, which a terminal or a browser may keep.
pub const TICKET_TIME: Duration = Duration::from_secs(300);
/// The most sessions and tickets of one user. A further one ends the one that would end first.
const OF_USER_MAX: usize = 64;
/// The most sessions and tickets of all users.
const ALL_MAX: usize = 4096;

/// What a session or a ticket stands for.
pub enum Credential {
    /// The site's operator has asked at the socket.
    Operator(Principal),
    /// A bearer token or, if that is empty, certificates.
    Shown(String, Vec<CertificateDer<'static>>),
    /// A login at an OpenID provider.
    OpenId(Login),
}

struct Kept {
    user: String,
    until: Instant,
    credential: Arc<Credential>,
    /// Cancelled when this is dropped.
    ended: CancellationToken,
}

impl Drop for Kept {
    fn drop(&mut self) {
        self.ended.cancel();
    }
}

/// The end of a session, for the long requests that it has begun.
#[derive(Debug, Clone)]
pub(super) struct End {
    until: Instant,
    ended: CancellationToken,
}

impl End {
    pub(super) fn has_come(&self) -> bool {
        self.ended.is_cancelled() || self.until <= Instant::now()
    }

    pub(super) async fn comes(&self) {
        let _ = tokio::time::timeout_at(self.until.into(), self.ended.cancelled()).await;
    }
}

/// The sessions and tickets of a node, by the hashes of their secrets.
#[derive(Default)]
pub(super) struct Sessions(Mutex<HashMap<blake3::Hash, Kept>>);

impl std::fmt::Debug for Sessions {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Sessions").finish_non_exhaustive()
    }
}

impl Sessions {
    /// Returns the new secret.
    fn add(&self, prefix: &str, new: Kept, now: Instant) -> Result<String, ApiError> {
        let mut all = self.0.lock();
        all.retain(|_, kept| now < kept.until);
        let own = || all.iter().filter(|(_, kept)| kept.user == new.user);
        let first = own().min_by_key(|(_, kept)| kept.until);
        if let Some((&first, _)) = first.filter(|_| own().count() >= OF_USER_MAX) {
            all.remove(&first);
        }
        if all.len() >= ALL_MAX {
            let text = format!("this node has {ALL_MAX} sessions; use another node");
            return Err(ApiError::new(429, "TooManyRequests", text));
        }
        let secret = format!("{prefix}{}", hex::encode(rand::random::<[u8; 32]>()));
        all.insert(blake3::hash(secret.as_bytes()), new);
        Ok(secret)
    }

    fn get(&self, secret: &str, now: Instant) -> Option<(Arc<Credential>, End)> {
        let all = self.0.lock();
        let kept = all.get(&blake3::hash(secret.as_bytes()))?;
        let (until, ended) = (kept.until, kept.ended.clone());
        (now < until).then(|| (Arc::clone(&kept.credential), End { until, ended }))
    }

    fn take(&self, secret: &str, now: Instant) -> Option<Arc<Credential>> {
        let kept = self.0.lock().remove(&blake3::hash(secret.as_bytes()))?;
        (now < kept.until).then(|| Arc::clone(&kept.credential))
    }
}

/// Whether a bearer token is meant to be the secret of a session.
pub fn is_session(bearer: &str) -> bool {
    bearer.starts_with(SESSION)
}

impl Access {
    async fn holder(&self, credential: &Credential) -> Result<Caller, ApiError> {
        match credential {
            Credential::Operator(principal) => Ok(self.caller(principal.clone(), Proof::Socket)),
            Credential::Shown(bearer, chain) => self.of_credential(bearer, chain).await,
            Credential::OpenId(login) => self.of_credential(&login.id_token().await, &[]).await,
        }
    }

    async fn keep(
        &self,
        prefix: &str,
        time: Duration,
        credential: Arc<Credential>,
    ) -> Result<String, ApiError> {
        let (user, now) = (
            self.holder(&credential).await?.principal.name,
            Instant::now(),
        );
        let until = now + time;
        self.sessions.add(
            prefix,
            Kept {
                user,
                until,
                credential,
                ended: CancellationToken::new(),
            },
            now,
        )
    }

    pub(super) async fn of_session(&self, secret: &str) -> Result<Caller, ApiError> {
        let credential = self.sessions.get(secret, Instant::now());
        let text = "the session has ended, or belongs to another node: log in again";
        let (credential, end) = credential.ok_or_else(|| unauthorized(text))?;
        Ok(Caller {
            session: Some(end),
            ..self.holder(&credential).await?
        })
    }

    /// Begins a session, and returns its secret.
    ///
    /// # Errors
    /// 401 if the credential is not valid, 429 if the node has too many sessions.
    pub async fn begin_session(&self, credential: Credential) -> Result<String, ApiError> {
        self.keep(SESSION, SESSION_TIME, credential.into()).await
    }

    /// Makes a ticket, with which one session can begin.
    ///
    /// # Errors
    /// Those of [`Self::begin_session`].
    pub async fn ticket(&self, credential: Credential) -> Result<String, ApiError> {
        self.keep(TICKET, TICKET_TIME, credential.into()).await
    }

    /// Uses a ticket up, and returns the secret of its session.
    ///
    /// # Errors
    /// Those of [`Self::begin_session`].
    pub async fn redeem(&self, ticket: &str) -> Result<String, ApiError> {
        let ticket = Some(ticket).filter(|ticket| ticket.starts_with(TICKET));
        let credential = ticket.and_then(|ticket| self.sessions.take(ticket, Instant::now()));
        let text =
            "this link was used already, or has expired: `krakectl dashboard` makes a new one";
        let credential = credential.ok_or_else(|| unauthorized(text))?;
        self.keep(SESSION, SESSION_TIME, credential).await
    }

    /// Ends a session, if it exists.
    pub fn end_session(&self, secret: &str) {
        self.sessions.take(secret, Instant::now());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sessions_end_in_time_and_one_user_displaces_only_its_own() {
        let (sessions, now) = (Sessions::default(), Instant::now());
        let add = |user: &str, seconds| {
            let kept = Kept {
                user: user.to_owned(),
                until: now + Duration::from_secs(seconds),
                credential: Credential::Shown(String::new(), Vec::new()).into(),
                ended: CancellationToken::new(),
            };
            sessions.add(SESSION, kept, now).unwrap()
        };
        let (ben, first) = (add("ben", 1), add("anna", 2));
        let others: Vec<String> = (0..OF_USER_MAX).map(|_| add("anna", 3)).collect();
        assert!(sessions.get(&first, now).is_none());
        assert!(
            others
                .iter()
                .chain([&ben])
                .all(|one| sessions.get(one, now).is_some())
        );
        let later = now + Duration::from_secs(1);
        assert!(sessions.get(&ben, later).is_none() && sessions.take(&ben, later).is_none());
    }
}

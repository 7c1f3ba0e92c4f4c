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

use crate::code_flow::Login;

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

impl Kept {
    fn new(user: String, until: Instant, credential: Arc<Credential>) -> Self {
        Self {
            user,
            until,
            credential,
            ended: CancellationToken::new(),
        }
    }
}

impl Drop for Kept {
    fn drop(&mut self) {
        self.ended.cancel();
    }
}

/// The end of a session, for the long requests that it has begun.
#[derive(Debug, Clone)]
pub struct End {
    until: Instant,
    ended: CancellationToken,
}

impl End {
    /// Whether the session has ended.
    pub fn has_come(&self) -> bool {
        self.ended.is_cancelled() || self.until <= Instant::now()
    }

    /// Waits until the session ends.
    pub async fn comes(&self) {
        let _ = tokio::time::timeout_at(self.until.into(), self.ended.cancelled()).await;
    }
}

/// The sessions and tickets of a node, by the hashes of their secrets.
#[derive(Default)]
pub struct Sessions(Mutex<HashMap<blake3::Hash, Kept>>);

impl std::fmt::Debug for Sessions {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Sessions").finish_non_exhaustive()
    }
}

impl Sessions {
    /// Begins a session of a user, and returns its secret.
    ///
    /// # Errors
    /// 429 if there are too many sessions and tickets.
    pub fn begin(
        &self,
        user: String,
        credential: Arc<Credential>,
        now: Instant,
    ) -> Result<String, ApiError> {
        self.add(
            SESSION,
            Kept::new(user, now + SESSION_TIME, credential),
            now,
        )
    }

    /// Makes a ticket of a user, and returns its secret.
    ///
    /// # Errors
    /// Those of [`Self::begin`].
    pub fn ticket(
        &self,
        user: String,
        credential: Arc<Credential>,
        now: Instant,
    ) -> Result<String, ApiError> {
        self.add(TICKET, Kept::new(user, now + TICKET_TIME, credential), now)
    }

    /// Uses a ticket up, and returns its credential if it is still valid.
    pub fn redeem(&self, ticket: &str, now: Instant) -> Option<Arc<Credential>> {
        ticket.starts_with(TICKET).then(|| self.take(ticket, now))?
    }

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

    /// The credential and the end of a session that has not ended.
    pub fn get(&self, secret: &str, now: Instant) -> Option<(Arc<Credential>, End)> {
        let all = self.0.lock();
        let kept = all.get(&blake3::hash(secret.as_bytes()))?;
        let (until, ended) = (kept.until, kept.ended.clone());
        (now < until).then(|| (Arc::clone(&kept.credential), End { until, ended }))
    }

    /// Ends a session or a ticket, and returns its credential if it was still valid.
    pub fn take(&self, secret: &str, now: Instant) -> Option<Arc<Credential>> {
        let kept = self.0.lock().remove(&blake3::hash(secret.as_bytes()))?;
        (now < kept.until).then(|| Arc::clone(&kept.credential))
    }
}

/// Whether a bearer token is meant to be the secret of a session.
pub fn is_session(bearer: &str) -> bool {
    bearer.starts_with(SESSION)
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

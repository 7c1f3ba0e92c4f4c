//! Begins sessions for valid credentials, and finds the caller of a session.

use std::time::Instant;

use krake_kube_api::ApiError;
use krake_login::sessions::Credential;
use krake_node_catalog::clock::now;

use super::{Access, Caller, unauthorized};

impl Access {
    async fn holder(&self, credential: &Credential) -> Result<Caller, ApiError> {
        match credential {
            Credential::Operator(principal) => Ok(self.operator(principal.name.clone())),
            Credential::Shown(bearer, chain) => self.of_credential(bearer, chain).await,
            Credential::OpenId(login) => {
                self.of_credential(&login.id_token(now()).await, &[]).await
            }
        }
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
        let user = self.holder(&credential).await?.principal.name;
        self.sessions.begin(user, credential.into(), Instant::now())
    }

    /// Makes a ticket, with which one session can begin.
    ///
    /// # Errors
    /// Those of [`Self::begin_session`].
    pub async fn ticket(&self, credential: Credential) -> Result<String, ApiError> {
        let user = self.holder(&credential).await?.principal.name;
        self.sessions
            .ticket(user, credential.into(), Instant::now())
    }

    /// Uses a ticket up, and returns the secret of its session.
    ///
    /// # Errors
    /// Those of [`Self::begin_session`].
    pub async fn redeem(&self, ticket: &str) -> Result<String, ApiError> {
        let credential = self.sessions.redeem(ticket, Instant::now());
        let text =
            "this link was used already, or has expired: `krakectl dashboard` makes a new one";
        let credential = credential.ok_or_else(|| unauthorized(text))?;
        let user = self.holder(&credential).await?.principal.name;
        self.sessions.begin(user, credential, Instant::now())
    }

    /// Ends a session, if it exists.
    pub fn end_session(&self, secret: &str) {
        self.sessions.take(secret, Instant::now());
    }
}

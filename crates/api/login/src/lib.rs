//! Finds out who a client is, from an ID token, a certificate or the secret of a session.
//!
//! This crate talks to OpenID providers, and does not know the catalog. The node gives it the
//! issuers and their keys. `krake-access` decides what the client may do.

pub mod certificates;
pub mod code_flow;
pub mod oidc;
pub mod sessions;

use krake_access::identity::Principal;
use krake_model::Timestamp;

/// A principal that an issuer vouches for.
#[derive(Debug, Clone)]
pub struct Vouched {
    /// The user and its groups.
    pub principal: Principal,
    /// The name of the issuer.
    pub issuer: String,
    /// The end of the token or the certificate.
    pub until: Timestamp,
}

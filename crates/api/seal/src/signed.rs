//! Ed25519 signatures. Each names its purpose, so that none stands for another.

use ed25519_dalek::{Signer as _, SigningKey};
use krake_model::NodeId;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;

/// What a signature is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// A change of the holders.
    Step,
    /// A seal.
    Seal,
    /// A whole.
    Whole,
    /// The name of a site, and the CA of its node's API.
    Api,
    /// The key and the addresses of a gateway.
    Gateway,
    /// What a holder notes in its own cluster.
    Mark,
}

impl Purpose {
    fn before(self, message: &str) -> Vec<u8> {
        let name = match self {
            Self::Step => "step",
            Self::Seal => "seal",
            Self::Whole => "whole",
            Self::Api => "api",
            Self::Gateway => "gateway",
            Self::Mark => "mark",
        };
        format!("krake sealed {name} 1\0{message}").into_bytes()
    }

    /// Whether the key `by` has made this signature, which is in hexadecimal digits.
    pub fn verifies(self, by: &NodeId, message: &str, signature: &str) -> bool {
        let mut bytes = [0; 64];
        hex::decode_to_slice(signature, &mut bytes).is_ok()
            && by.verify(&self.before(message), &bytes)
    }
}

/// Whether only the owner of a private key can open what is wrapped for this id.
pub fn is_public_key(id: &NodeId) -> bool {
    ed25519_dalek::VerifyingKey::from_bytes(id.as_bytes()).is_ok_and(|key| !key.is_weak())
}

/// The private key of a node, or a recovery key.
pub struct Signer(pub(crate) SigningKey);

impl std::fmt::Debug for Signer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Signer").field(&self.id()).finish()
    }
}

impl Signer {
    /// The key with this seed.
    pub fn new(seed: &[u8; 32]) -> Self {
        Self(SigningKey::from_bytes(seed))
    }

    /// Its public key.
    pub fn id(&self) -> NodeId {
        NodeId::from_bytes(self.0.verifying_key().to_bytes())
    }

    /// A signature in hexadecimal digits.
    pub fn sign(&self, purpose: Purpose, message: &str) -> String {
        hex::encode(self.0.sign(&purpose.before(message)).to_bytes())
    }
}

/// A record with its signature.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Signed {
    /// Its JSON, exactly as it was signed.
    body: String,
    /// The key that has signed it.
    pub signer: NodeId,
    pub(crate) signature: String,
}

impl Signed {
    /// Signs a record.
    pub fn new(signer: &Signer, purpose: Purpose, record: &impl Serialize) -> Self {
        let body = json!(record).to_string();
        Self {
            signature: signer.sign(purpose, &body),
            signer: signer.id(),
            body,
        }
    }

    /// The record, if its signature is valid. The caller decides whether it trusts the signer.
    pub fn read<T: DeserializeOwned>(&self, purpose: Purpose) -> Option<T> {
        let is_valid = purpose.verifies(&self.signer, &self.body, &self.signature);
        is_valid.then(|| self.claimed())?
    }

    /// The record, without a check.
    pub(crate) fn claimed<T: DeserializeOwned>(&self) -> Option<T> {
        serde_json::from_str(&self.body).ok()
    }
}

/// The message for [`Purpose::Api`].
pub fn about_api(site: &str, authority: &str) -> String {
    json!([site, authority]).to_string()
}

//! The members of a federation: genesis record, invitations, members and their sites.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::codec::{self, CodecError};
use crate::ids::{FederationId, NodeId};
use crate::metric::MetricDefinition;
use crate::time::Timestamp;

const GENESIS_VERSION: u8 = 1;
const INVITATION_VERSION: u8 = 1;
const INVITATION_DOMAIN: &[u8] = b"krake-invitation-v1";
const JOIN_DOMAIN: &[u8] = b"krake-join-v1";
/// The largest size of an encoded invitation.
const INVITATION_BYTES_MAX: usize = 4096;
/// The prefix of every token, by which people and secret scanners recognise one.
pub const TOKEN_PREFIX: &str = "krake1-";
/// The highest level of a federation that this version knows.
pub const NEWEST_LEVEL: u32 = 6;

/// Splits a signature into halves, because serde supports arrays of at most 32 elements.
pub(crate) fn halves(signature: &[u8; 64]) -> [[u8; 32]; 2] {
    let mut halves = [[0; 32]; 2];
    halves[0].copy_from_slice(&signature[..32]);
    halves[1].copy_from_slice(&signature[32..]);
    halves
}

pub(crate) fn joined(halves: &[[u8; 32]; 2]) -> [u8; 64] {
    let mut signature = [0; 64];
    signature[..32].copy_from_slice(&halves[0]);
    signature[32..].copy_from_slice(&halves[1]);
    signature
}

/// The record that all members share. Its hash is the federation's identity.
///
/// The type must never change: nodes encode the record again to compute the federation's id. New
/// fields need a type of their own.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Genesis {
    /// The federation's name.
    pub name: String,
    /// The node that founded the federation.
    pub founder: NodeId,
    /// How many shards the catalog has. This number can never change.
    pub shard_count: u16,
    /// Metric definitions by name.
    pub metrics: BTreeMap<String, MetricDefinition>,
    /// Default weight of each metric.
    pub weights: BTreeMap<String, f64>,
    /// Random bytes, so that two federations with the same name and founder have different ids.
    pub nonce: [u8; 16],
}

impl Genesis {
    /// Encodes the record as a version byte and bincode.
    ///
    /// # Errors
    /// When the record cannot be encoded.
    pub fn encode(&self) -> Result<Vec<u8>, CodecError> {
        codec::encode(GENESIS_VERSION, self)
    }

    /// Reads a record of [`Genesis::encode`].
    ///
    /// # Errors
    /// When the bytes are damaged.
    pub fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        codec::decode(GENESIS_VERSION, bytes, 64 * 1024)
    }

    /// Computes the federation's identity: BLAKE3 over the encoded record.
    ///
    /// # Errors
    /// When the record cannot be encoded.
    pub fn federation_id(&self) -> Result<FederationId, CodecError> {
        Ok(FederationId::from_bytes(
            *blake3::hash(&self.encode()?).as_bytes(),
        ))
    }
}

/// The geographic location of a site.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Location {
    /// The city, for people.
    pub place: String,
    /// The country as an ISO 3166-1 alpha-2 code.
    pub country: String,
    /// The zone of the electricity grid, such as `SE-SE3`.
    pub grid_zone: String,
    /// The latitude in degrees north.
    pub latitude: f64,
    /// The longitude in degrees east.
    pub longitude: f64,
}

/// A site as its operator describes it. This changes rarely; current values are in its
/// [report](crate::report::SiteReport).
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct SiteRecord {
    /// The site's name: unique in the federation, and a DNS-1123 label.
    pub name: String,
    /// The organisation that runs the site. Each operator is a failure domain of its own.
    pub operator: String,
    /// Where the site is.
    pub location: Location,
    /// The operator's labels, for use in constraints.
    ///
    /// Constraints also see the built-in labels `site`, `operator`, `country` (also as `location`),
    /// `eu`, `place` and `grid-zone`. An operator's label replaces a built-in one of the same name.
    pub labels: BTreeMap<String, String>,
}

/// A node admitted to the federation.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Member {
    /// The node's identity.
    pub node: NodeId,
    /// The node's Raft replica id in every group. The meta group assigns it at admission, counted
    /// from 1. It is never reused, and never derived from the key.
    pub replica: u64,
    /// The node's site.
    pub site: SiteRecord,
    /// The libp2p multiaddresses at which the node listens.
    pub addresses: Vec<String>,
    /// When the node was admitted, by the meta leader's clock.
    pub joined_at: Timestamp,
}

/// The content of a token. Any node that holds it may join once, before it expires.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invitation {
    /// The federation to join.
    pub federation: FederationId,
    /// Identifies the invitation in the list of tokens: 16 random bytes.
    pub id: [u8; 16],
    /// When the invitation expires, by the meta leader's clock with a tolerance of 2 minutes.
    pub expires_at: Timestamp,
    /// The name that the joining site must have, if set.
    pub site: Option<String>,
    /// Members to contact: node id and multiaddress.
    pub contacts: Vec<(NodeId, String)>,
    /// The member that created the invitation.
    pub issuer: NodeId,
}

/// An invitation with its issuer's signature. It prints as a token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignedInvitation {
    /// The [`Invitation`], encoded as a version byte and bincode.
    pub payload: Vec<u8>,
    /// The issuer's Ed25519 signature, in two halves.
    pub signature: [[u8; 32]; 2],
}

/// A text is not a valid token.
#[derive(Debug, Error)]
pub enum TokenError {
    /// The text does not look like a token.
    #[error(
        "this is not a token: a token starts with `krake1-` and comes from `krakectl token create`"
    )]
    Text,
    /// The text starts like a token but is damaged: cut off or mistyped.
    #[error("the token is damaged: copy the whole token again")]
    Damaged(#[source] Option<CodecError>),
    /// The signature is not the issuer's.
    #[error("the token is not signed by its issuer {issuer}: copy the whole token again")]
    Signature {
        /// The issuer that the token names.
        issuer: NodeId,
    },
}

impl SignedInvitation {
    /// Encodes and signs an invitation. `sign` makes an Ed25519 signature with the issuer's key.
    ///
    /// # Errors
    /// When the invitation cannot be encoded.
    pub fn sign(
        invitation: &Invitation,
        sign: impl FnOnce(&[u8]) -> [u8; 64],
    ) -> Result<Self, CodecError> {
        let payload = codec::encode(INVITATION_VERSION, invitation)?;
        let signature = sign(&[INVITATION_DOMAIN, &payload].concat());
        Ok(Self {
            payload,
            signature: halves(&signature),
        })
    }

    /// Verifies the issuer's signature and decodes the invitation.
    ///
    /// # Errors
    /// When the token is damaged or not signed by its issuer.
    pub fn open(&self) -> Result<Invitation, TokenError> {
        let invitation: Invitation =
            codec::decode(INVITATION_VERSION, &self.payload, INVITATION_BYTES_MAX)
                .map_err(|e| TokenError::Damaged(Some(e)))?;
        let message = [INVITATION_DOMAIN, &self.payload].concat();
        if !invitation.issuer.verify(&message, &joined(&self.signature)) {
            return Err(TokenError::Signature {
                issuer: invitation.issuer,
            });
        }
        Ok(invitation)
    }
}

impl fmt::Display for SignedInvitation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut bytes = joined(&self.signature).to_vec();
        bytes.extend_from_slice(&self.payload);
        write!(
            f,
            "{TOKEN_PREFIX}{}",
            bs58::encode(bytes).with_check().into_string()
        )
    }
}

impl FromStr for SignedInvitation {
    type Err = TokenError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let encoded = text
            .trim()
            .strip_prefix(TOKEN_PREFIX)
            .ok_or(TokenError::Text)?;
        if encoded.len() > 2 * INVITATION_BYTES_MAX {
            return Err(TokenError::Damaged(None));
        }
        let bytes = bs58::decode(encoded)
            .with_check(None)
            .into_vec()
            .map_err(|_| TokenError::Damaged(None))?;
        let (signature, payload) = bytes
            .split_first_chunk::<64>()
            .ok_or(TokenError::Damaged(None))?;
        Ok(Self {
            payload: payload.to_vec(),
            signature: halves(signature),
        })
    }
}

/// The bytes that a joining node signs to prove that it holds its key.
///
/// They contain the federation and the invitation, so the proof is valid only once and only there.
pub fn join_proof_bytes(federation: &FederationId, invitation: &[u8; 16], site: &[u8]) -> Vec<u8> {
    [JOIN_DOMAIN, federation.as_bytes(), invitation, site].concat()
}

#[cfg(test)]
mod tests {
    use ed25519_dalek::{Signer, SigningKey};

    use super::*;

    fn invitation(key: &SigningKey) -> Invitation {
        Invitation {
            federation: FederationId::from_bytes([4; 32]),
            id: [5; 16],
            expires_at: Timestamp::from_millis(1000),
            site: Some("dresden".to_owned()),
            contacts: vec![],
            issuer: NodeId::from_bytes(key.verifying_key().to_bytes()),
        }
    }

    #[test]
    fn a_token_survives_its_text() {
        let key = SigningKey::from_bytes(&[1; 32]);
        let signed = SignedInvitation::sign(&invitation(&key), |m| key.sign(m).to_bytes()).unwrap();
        let text = signed.to_string();
        let read: SignedInvitation = text.parse().unwrap();
        assert_eq!(read.open().unwrap(), invitation(&key));
    }

    #[test]
    fn a_token_is_this_text_and_a_proof_is_of_these_bytes() {
        let key = SigningKey::from_bytes(&[1; 32]);
        let invitation = Invitation {
            contacts: vec![(
                NodeId::from_bytes([2; 32]),
                "/ip4/10.0.0.1/tcp/4001".to_owned(),
            )],
            ..invitation(&key)
        };
        let signed = SignedInvitation::sign(&invitation, |m| key.sign(m).to_bytes()).unwrap();
        let text = concat!(
            "krake1-TfRxavPxhLRSAKxPGkHcMPDxDByWHAWTGqTEenRaFLgyFEqUDTUK7HtUJhjZ2usWC9EzQDKPt",
            "zi7ppy9r4VCZmJD6z24jYTADzibNeyCMT67HWo4KfkwMzUqvPtULKKT8tpYZ4SSxRGEovkA1YiV6WqmB",
            "V7714pzVJmgvrTAXD2GJZBNAd5q8RohjnEt5XwJeV1ghPobH9o6fLn9EG8rr5nsJNi8AkxxfBezD6Mnv",
            "ZoUpwKh4J3rBDfdKAhTqfXm9pYdMvs6DZgXCDwdRqh4dCJ9BBs8TGVsc21eDvLgLqZW1YNQuuLTZjmwZ",
            "ck5D46xJ7HN7RCNgc1m"
        );
        assert_eq!(signed.to_string(), text);
        let read: SignedInvitation = text.parse().unwrap();
        assert_eq!(read.open().unwrap(), invitation);
        let proof = join_proof_bytes(&invitation.federation, &invitation.id, b"site");
        assert_eq!(
            hex::encode(proof),
            concat!(
                "6b72616b652d6a6f696e2d76310404040404040404040404040404040404040404040404040404040404",
                "0404040505050505050505050505050505050573697465"
            )
        );
    }

    #[test]
    fn wrong_and_damaged_tokens_say_what_to_do() {
        let key = SigningKey::from_bytes(&[1; 32]);
        let signed = SignedInvitation::sign(&invitation(&key), |m| key.sign(m).to_bytes()).unwrap();
        let text = signed.to_string();
        assert!(matches!(
            "hello".parse::<SignedInvitation>(),
            Err(TokenError::Text)
        ));
        let cut = &text[..text.len() - 3];
        assert!(matches!(
            cut.parse::<SignedInvitation>(),
            Err(TokenError::Damaged(_))
        ));
        let mut forged = signed;
        forged.signature[0][0] ^= 1;
        assert!(matches!(forged.open(), Err(TokenError::Signature { .. })));
    }

    /// A single changed byte would put every node into another federation after its next start.
    #[test]
    fn a_genesis_record_is_these_bytes_and_a_federation_has_this_id_for_ever() {
        use crate::metric::Direction;
        let metric = |unit: &str, max, direction| MetricDefinition {
            unit: unit.to_owned(),
            min: 0.0,
            max,
            direction,
        };
        let genesis = Genesis {
            name: "krake".to_owned(),
            founder: NodeId::from_bytes([1; 32]),
            shard_count: 16,
            metrics: BTreeMap::from([
                (
                    "carbon".to_owned(),
                    metric("g/kWh", 1000.0, Direction::LowerIsBetter),
                ),
                (
                    "erf".to_owned(),
                    metric("ratio", 1.0, Direction::HigherIsBetter),
                ),
            ]),
            weights: BTreeMap::from([("carbon".to_owned(), 0.5)]),
            nonce: [7; 16],
        };
        let bytes = concat!(
            "0105000000000000006b72616b6501010101010101010101010101010101010101010101010101010101",
            "01010101100002000000000000000600000000000000636172626f6e0500000000000000672f6b576800",
            "000000000000000000000000408f40000000000300000000000000657266050000000000000072617469",
            "6f0000000000000000000000000000f03f0100000001000000000000000600000000000000636172626f",
            "6e000000000000e03f07070707070707070707070707070707"
        );
        assert_eq!(hex::encode(genesis.encode().unwrap()), bytes);
        let read = Genesis::decode(&hex::decode(bytes).unwrap()).unwrap();
        assert_eq!(read, genesis);
        assert_eq!(
            read.federation_id().unwrap().to_string(),
            "29d96c242192fb51e9828ff98d4156018adb1a954eefcf95a9dffc5703e8127b"
        );
    }

    #[test]
    fn the_federation_id_is_the_hash_of_the_genesis() {
        let genesis = Genesis {
            name: "test".to_owned(),
            founder: NodeId::from_bytes([1; 32]),
            shard_count: 16,
            metrics: crate::metric::default_definitions(),
            weights: crate::metric::default_weights(),
            nonce: [0; 16],
        };
        let bytes = genesis.encode().unwrap();
        assert_eq!(Genesis::decode(&bytes).unwrap(), genesis);
        let other = Genesis {
            nonce: [1; 16],
            ..genesis.clone()
        };
        assert_ne!(
            genesis.federation_id().unwrap(),
            other.federation_id().unwrap()
        );
    }
}

//! The keys of a namespace. It gets another one whenever a holder is removed, and keeps the earlier
//! ones to open what they have sealed.

use aws_lc_rs::aead::{AES_256_GCM_SIV, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ed25519_dalek::VerifyingKey;
use krake_model::NodeId;
use rustls::crypto::aws_lc_rs::hpke::DH_KEM_X25519_HKDF_SHA256_AES_256 as HPKE;
use rustls::crypto::hpke::{EncapsulatedSecret, Hpke as _, HpkePublicKey};
use serde_json::Value;

use crate::signed::Signer;

/// The beginning of a sealed value. The whole text is valid base64, as clients expect of Secrets.
pub const PREFIX: &str = "krake+sealed+v1+";
/// The first byte of a sealed text that was base64. The others are JSON.
const WAS_BASE64: u8 = 0;
const KEY_BYTES: usize = 32;

/// The keys of a namespace, oldest first. A key's position is its *epoch*. Values and tags name
/// theirs in one byte, which is only a hint: a merge moves the keys of one side.
#[derive(Clone)]
pub struct Keys(Vec<[u8; KEY_BYTES]>);

impl std::fmt::Debug for Keys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Keys").finish_non_exhaustive()
    }
}

impl Keys {
    pub(crate) fn new(first: [u8; KEY_BYTES]) -> Self {
        Self(vec![first])
    }

    pub(crate) fn push(&mut self, next: [u8; KEY_BYTES]) {
        self.0.push(next);
    }

    /// Adds the keys that only `other` has. The newest one stays the newest.
    pub(crate) fn absorb(&mut self, other: &Self) {
        let more = other.0.iter().filter(|key| !self.0.contains(key));
        let (more, newest) = (Vec::from_iter(more.copied()), self.0[self.epoch()]);
        if !more.is_empty() {
            self.0.extend(more.into_iter().chain([newest]));
        }
    }

    pub(crate) fn includes(&self, other: &Self) -> bool {
        other.0.iter().all(|key| self.0.contains(key))
    }

    /// The epoch of the newest key.
    pub(crate) const fn epoch(&self) -> usize {
        self.0.len() - 1
    }

    /// Whether the key of an epoch is the newest one, which no removed holder knows.
    pub(crate) fn is_newest(&self, epoch: usize) -> bool {
        self.0.get(epoch) == self.0.last()
    }

    /// All epochs, the named one first.
    pub(crate) fn epochs(&self, named: u8) -> impl Iterator<Item = usize> {
        let count = self.0.len();
        (0..count).map(move |offset| (usize::from(named) + offset) % count)
    }

    /// Encrypts the keys with HPKE (RFC 9180), for the X25519 form of an Ed25519 key.
    pub(crate) fn wrap(&self, to: &NodeId, seal: &NodeId) -> Option<String> {
        let public = VerifyingKey::from_bytes(to.as_bytes()).ok();
        let public = public.filter(|key| !key.is_weak())?.to_montgomery();
        let public = HpkePublicKey(public.to_bytes().to_vec());
        let sealed = HPKE.seal(seal.as_bytes(), &[], self.0.as_flattened(), &public);
        let (secret, text) = sealed.ok()?;
        Some(STANDARD.encode([secret.0, text].concat()))
    }

    pub(crate) fn unwrap(wrapped: &str, own: &Signer, seal: &NodeId) -> Option<Self> {
        let bytes = STANDARD.decode(wrapped).ok()?;
        let (secret, text) = bytes.split_at_checked(KEY_BYTES)?;
        let secret = EncapsulatedSecret(secret.to_vec());
        let private = own.0.to_scalar_bytes().to_vec().into();
        let all = HPKE.open(&secret, seal.as_bytes(), &[], text, &private);
        let keys = all.ok()?.as_chunks().0.to_vec();
        (!keys.is_empty()).then_some(Self(keys))
    }

    fn derived(&self, epoch: usize, purpose: &str) -> Option<[u8; KEY_BYTES]> {
        Some(blake3::derive_key(purpose, self.0.get(epoch)?))
    }

    fn cipher(&self, epoch: usize) -> Option<LessSafeKey> {
        let key = self.derived(epoch, "krake sealed values 1")?;
        let key = UnboundKey::new(&AES_256_GCM_SIV, &key);
        key.ok().map(LessSafeKey::new)
    }

    /// A keyed hash for the tags of objects.
    pub(crate) fn tagger(&self, epoch: usize) -> Option<blake3::Hasher> {
        let key = self.derived(epoch, "krake sealed tags 1")?;
        Some(blake3::Hasher::new_keyed(&key))
    }

    /// Seals a value. Under the same field name, it always gives the same text.
    pub(crate) fn seal(&self, field: &str, value: &Value) -> Option<String> {
        // The values of Secrets are base64, and would otherwise grow by a third.
        let mut text = match value.as_str().and_then(|text| STANDARD.decode(text).ok()) {
            Some(bytes) => [&[WAS_BASE64][..], &bytes].concat(),
            None => value.to_string().into_bytes(),
        };
        let epoch = self.epoch();
        let mut hash = blake3::Hasher::new_keyed(&self.derived(epoch, "krake sealed nonces 1")?);
        hash.update(blake3::hash(field.as_bytes()).as_bytes());
        let nonce: [u8; NONCE_LEN] = *hash.update(&text).finalize().as_bytes().first_chunk()?;
        let once = Nonce::assume_unique_for_key(nonce);
        let cipher = self.cipher(epoch)?;
        (cipher.seal_in_place_append_tag(once, Aad::empty(), &mut text)).ok()?;
        let all = [&[epoch as u8][..], &nonce, &text].concat();
        Some(format!("{PREFIX}{}", STANDARD.encode(all)))
    }

    /// Seals the pod template of a workload, which travels in records that no holder signs.
    pub fn seal_template(&self, workload: &str, template: &Value) -> Value {
        let named = serde_json::json!({"workload": workload, "template": template});
        self.seal("template", &named).into()
    }

    /// The template, if a holder has sealed it for this workload.
    pub fn open_template(&self, workload: &str, sealed: &Value) -> Option<Value> {
        let mut named = self.open(sealed)?;
        (named["workload"] == workload).then(|| named["template"].take())
    }

    /// Opens what [`Self::seal`] has made. `None` for any other value.
    pub(crate) fn open(&self, value: &Value) -> Option<Value> {
        let all = STANDARD
            .decode(value.as_str()?.strip_prefix(PREFIX)?)
            .ok()?;
        let (named, rest) = all.split_first()?;
        let (nonce, sealed) = rest.split_first_chunk::<NONCE_LEN>()?;
        let text = self.epochs(*named).find_map(|epoch| {
            let (once, mut text) = (Nonce::assume_unique_for_key(*nonce), sealed.to_vec());
            let opened = self
                .cipher(epoch)?
                .open_in_place(once, Aad::empty(), &mut text);
            opened.ok().map(|opened| opened.to_vec())
        });
        match &*text? {
            [WAS_BASE64, bytes @ ..] => Some(STANDARD.encode(bytes).into()),
            json => serde_json::from_slice(json).ok(),
        }
    }
}

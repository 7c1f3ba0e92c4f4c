//! The federation's admin token. The catalog holds only its hash.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use krake_consensus::{Expect, Operation};

use crate::records;

/// Makes a token, and the operation that stores its hash.
pub fn new_token(expect: Expect) -> (String, Operation) {
    let token = format!(
        "krake-admin-{}",
        URL_SAFE_NO_PAD.encode(rand::random::<[u8; 32]>())
    );
    let hash = blake3::hash(token.as_bytes()).to_string();
    let record = records::admin_hash().put(&hash, expect);
    (token, record)
}

/// Whether `token` has the stored `hash`. Comparing hashes takes the same time for every token, so
/// the duration reveals nothing.
pub fn matches(token: &str, hash: &str) -> bool {
    blake3::Hash::from_hex(hash).is_ok_and(|hash| hash == blake3::hash(token.as_bytes()))
}

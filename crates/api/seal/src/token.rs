//! The texts that the users of a sealed namespace keep: tokens, and the recovery key.

use krake_model::NodeId;

use crate::signed::Signer;

const TOKEN: &str = "krake-sealed.";
const RECOVERY: &str = "krake-recovery-";

/// Makes a token from random bytes. It names a holder, so that a new user knows whom to trust.
pub fn new(namespace: &str, holder: &NodeId, secret: [u8; 32]) -> String {
    format!("{TOKEN}{namespace}.{holder}.{}", hex::encode(secret))
}

/// The namespace and the holder that a token names. `None` for tokens of the federation.
pub fn read(token: &str) -> Option<(&str, NodeId)> {
    let mut parts = token.strip_prefix(TOKEN)?.split('.');
    Some((parts.next()?, parts.next()?.parse().ok()?))
}

/// The text of the recovery key with this seed.
pub fn recovery_text(seed: &[u8; 32]) -> String {
    format!("{RECOVERY}{}", hex::encode(seed))
}

/// Finds the recovery key in a file, whatever else it has. The zeros of UTF-16 do not count.
pub fn recovery_key(file: &[u8]) -> Option<Signer> {
    recovery_seed(file).as_ref().map(Signer::new)
}

pub(crate) fn recovery_seed(file: &[u8]) -> Option<[u8; 32]> {
    let bytes = Vec::from_iter(file.iter().copied().filter(|byte| *byte != 0));
    let (text, mut seed) = (String::from_utf8_lossy(&bytes), [0; 32]);
    let digits = text.split_once(RECOVERY)?.1.get(..2 * seed.len())?;
    hex::decode_to_slice(digits, &mut seed).ok()?;
    Some(seed)
}

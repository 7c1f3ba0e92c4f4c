//! Tokens of users. The federation stores only their hashes.
//!
//! A token is `krake-user-FEDERATION-SECRET`. The first digits of the federation's id let a node say
//! that a token is meant for another federation.

const PREFIX: &str = "krake-user-";
const FEDERATION_DIGITS: usize = 8;
const SECRET_BYTES: usize = 32;
const ID_DIGITS: usize = 8;

/// Makes a token for the federation with this id from random bytes.
pub fn new(federation: &str, secret: [u8; SECRET_BYTES]) -> String {
    let federation = federation.get(..FEDERATION_DIGITS).unwrap_or(federation);
    format!("{PREFIX}{federation}-{}", hex::encode(secret))
}

/// The hash under which a token is stored.
pub fn hash(token: &str) -> String {
    blake3::hash(token.as_bytes()).to_hex().to_string()
}

/// Whether a text can be the hash of a token.
pub fn is_hash(text: &str) -> bool {
    blake3::Hash::from_hex(text).is_ok_and(|hash| hash.to_hex().as_str() == text)
}

/// The short name of a token in lists and audit records: the beginning of its hash.
pub fn id(hash: &str) -> &str {
    hash.get(..ID_DIGITS).unwrap_or(hash)
}

/// Why a token that no user has is refused. `None` if it is not meant to be a user's token.
pub fn why_unknown(token: &str, federation: &str) -> Option<&'static str> {
    let parts = token.strip_prefix(PREFIX)?.split_once('-');
    let whole = parts.filter(|(of, secret)| {
        of.len() == FEDERATION_DIGITS
            && hex::decode_to_slice(secret, &mut [0; SECRET_BYTES]).is_ok()
    });
    Some(match whole {
        None => "the token is damaged: copy it again, completely",
        Some((of, _)) if !federation.starts_with(of) => "the token belongs to another federation",
        Some(_) => "the token was revoked, or never belonged to a user: ask for a new one",
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_and_its_hash_have_this_form() {
        let token = new("0123456789abcdef", [7; SECRET_BYTES]);
        assert_eq!(token, format!("krake-user-01234567-{}", "07".repeat(32)));
        // The hash of no bytes, from the specification of BLAKE3.
        assert_eq!(id(&hash("")), "af1349b9");
        assert!(is_hash(&hash(&token)) && !is_hash(&hash(&token).to_uppercase()));
    }

    #[test]
    fn an_unknown_token_is_refused_with_its_likely_reason() {
        let token = new("0123456789", [7; SECRET_BYTES]);
        let why = |token: &str, federation| why_unknown(token, federation).unwrap();
        assert!(why(&token, "0123456789").contains("revoked"));
        assert!(why(&token, "ffffffffff").contains("another federation"));
        assert!(why(&token[..50], "0123456789").contains("damaged"));
        assert_eq!(why_unknown("krake-admin-x", "0123456789"), None);
    }
}

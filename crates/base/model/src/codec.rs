//! The codec of every stored record and wire message: a version byte followed by bincode.
//!
//! bincode 2 runs in serde mode with `config::legacy()` (fixed-width integers, little endian) and a
//! size limit. The encoding is canonical, huge length fields are refused before memory is
//! allocated, and trailing bytes are an error.
//!
//! bincode cannot decode a `serde_json::Value`, so resources travel as JSON bytes inside these
//! records. Types that are encoded here must not be recursive, must not use `skip_serializing_if`,
//! `flatten` or untagged enums, and their enums may only grow at the end.

use std::cell::Cell;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};
use thiserror::Error;

/// The largest size of a frame or record (16 MiB), except for those of [`encode_large`].
pub const RECORD_BYTES_MAX: usize = 16 * 1024 * 1024;
/// The largest size of a record that holds the state of a whole group (80 MiB). Such records are
/// written to disk and to backups, never sent in one message.
pub const LARGE_RECORD_BYTES_MAX: usize = 80 * 1024 * 1024;
/// Each thread keeps a buffer of at most this size for the next record that it encodes.
const SCRATCH_BYTES_MAX: usize = 64 * 1024;

/// A record could not be encoded or decoded.
#[derive(Debug, Error)]
pub enum CodecError {
    /// The input has no bytes, not even the version byte.
    #[error("the record is empty")]
    Empty,
    /// This program does not read that version.
    #[error("record version {found} is not supported (this binary reads {supported})")]
    Version {
        /// The version found.
        found: u8,
        /// The version read.
        supported: u8,
    },
    /// The record is larger than the limit.
    #[error("the record has {found} bytes, the limit is {limit}")]
    TooLarge {
        /// Bytes found.
        found: usize,
        /// Bytes allowed.
        limit: usize,
    },
    /// Bytes are left over after the record.
    #[error("{count} bytes follow the record")]
    Trailing {
        /// How many bytes remain.
        count: usize,
    },
    /// The payload does not match the type that the version promises.
    #[error("the record is damaged")]
    Decode(#[source] bincode::error::DecodeError),
    /// The value cannot be encoded.
    #[error("the record cannot be encoded")]
    Encode(#[source] bincode::error::EncodeError),
}

const fn config<const LIMIT: usize>() -> impl bincode::config::Config {
    bincode::config::legacy().with_limit::<LIMIT>()
}

/// Encodes `value` after a version byte.
///
/// # Errors
/// When the value cannot be encoded or exceeds [`RECORD_BYTES_MAX`].
pub fn encode<T: Serialize>(version: u8, value: &T) -> Result<Vec<u8>, CodecError> {
    encode_within::<RECORD_BYTES_MAX, T>(version, value)
}

/// Like [`encode`], but appends to `bytes`. After an error, `bytes` may end in a partial record.
///
/// # Errors
/// Those of [`encode`].
pub fn encode_onto<T: Serialize>(
    bytes: &mut Vec<u8>,
    version: u8,
    value: &T,
) -> Result<(), CodecError> {
    encode_onto_within::<RECORD_BYTES_MAX, T>(bytes, version, value)
}

/// Like [`encode`], for a value of up to [`LARGE_RECORD_BYTES_MAX`]. Read it with [`decode_large`].
/// The format is the same.
///
/// # Errors
/// When the value cannot be encoded or exceeds [`LARGE_RECORD_BYTES_MAX`].
pub fn encode_large<T: Serialize>(version: u8, value: &T) -> Result<Vec<u8>, CodecError> {
    let mut bytes = encode_within::<LARGE_RECORD_BYTES_MAX, T>(version, value)?;
    // The caller keeps it for long, and it may have grown to twice its size.
    bytes.shrink_to_fit();
    Ok(bytes)
}

fn encode_within<const LIMIT: usize, T: Serialize>(
    version: u8,
    value: &T,
) -> Result<Vec<u8>, CodecError> {
    thread_local! {
        static SCRATCH: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
    }
    // One buffer for each thread saves growing and copying a new one several times for each record.
    let mut bytes = SCRATCH.take();
    bytes.clear();
    encode_onto_within::<LIMIT, T>(&mut bytes, version, value)?;
    if bytes.capacity() > SCRATCH_BYTES_MAX {
        // Do not keep a large buffer: the next record starts with a small one and grows it as
        // needed.
        SCRATCH.set(Vec::with_capacity(SCRATCH_BYTES_MAX));
        return Ok(bytes);
    }
    let exact = bytes.as_slice().to_vec();
    SCRATCH.set(bytes);
    Ok(exact)
}

fn encode_onto_within<const LIMIT: usize, T: Serialize>(
    bytes: &mut Vec<u8>,
    version: u8,
    value: &T,
) -> Result<(), CodecError> {
    let begin = bytes.len();
    bytes.push(version);
    bincode::serde::encode_into_std_write(value, bytes, config::<LIMIT>())
        .map_err(CodecError::Encode)?;
    let length = bytes.len() - begin;
    if length > LIMIT {
        return Err(CodecError::TooLarge {
            found: length - 1,
            limit: LIMIT,
        });
    }
    Ok(())
}

/// Decodes a record of [`encode`] that has this `version`, at most `limit` bytes, and nothing after
/// it.
///
/// # Errors
/// See [`CodecError`]. No input makes it panic or allocate more than the limit.
pub fn decode<T: DeserializeOwned>(
    version: u8,
    bytes: &[u8],
    limit: usize,
) -> Result<T, CodecError> {
    if bytes.len() > limit.min(RECORD_BYTES_MAX) {
        return Err(CodecError::TooLarge {
            found: bytes.len(),
            limit: limit.min(RECORD_BYTES_MAX),
        });
    }
    decode_within::<RECORD_BYTES_MAX, T>(version, bytes)
}

/// Like [`decode`], for a type that borrows text and bytes from the record.
///
/// # Errors
/// Those of [`decode`].
pub fn decode_borrowed<'a, T: Deserialize<'a>>(
    version: u8,
    bytes: &'a [u8],
) -> Result<T, CodecError> {
    let payload = payload::<RECORD_BYTES_MAX>(version, bytes)?;
    let decoded = bincode::serde::borrow_decode_from_slice(payload, config::<RECORD_BYTES_MAX>());
    whole(payload, decoded)
}

/// Like [`decode`], for a record of [`encode_large`]: at most [`LARGE_RECORD_BYTES_MAX`].
///
/// # Errors
/// Those of [`decode`].
pub fn decode_large<T: DeserializeOwned>(version: u8, bytes: &[u8]) -> Result<T, CodecError> {
    decode_within::<LARGE_RECORD_BYTES_MAX, T>(version, bytes)
}

fn decode_within<const LIMIT: usize, T: DeserializeOwned>(
    version: u8,
    bytes: &[u8],
) -> Result<T, CodecError> {
    let payload = payload::<LIMIT>(version, bytes)?;
    let decoded = bincode::serde::decode_from_slice(payload, config::<LIMIT>());
    whole(payload, decoded)
}

/// Deserializes a [`Bytes`] field with a single copy. The type's own implementation would fill its
/// memory with zeros first.
///
/// # Errors
/// Those of the deserializer.
pub fn copied<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Bytes, D::Error> {
    <&[u8]>::deserialize(deserializer).map(Bytes::copy_from_slice)
}

/// The part of a record after the version byte.
const fn payload<const LIMIT: usize>(version: u8, bytes: &[u8]) -> Result<&[u8], CodecError> {
    if bytes.len() > LIMIT {
        return Err(CodecError::TooLarge {
            found: bytes.len(),
            limit: LIMIT,
        });
    }
    match bytes {
        [] => Err(CodecError::Empty),
        [found, payload @ ..] if *found == version => Ok(payload),
        [found, ..] => Err(CodecError::Version {
            found: *found,
            supported: version,
        }),
    }
}

fn whole<T>(
    payload: &[u8],
    decoded: Result<(T, usize), bincode::error::DecodeError>,
) -> Result<T, CodecError> {
    let (value, consumed) = decoded.map_err(CodecError::Decode)?;
    if consumed != payload.len() {
        return Err(CodecError::Trailing {
            count: payload.len() - consumed,
        });
    }
    Ok(value)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn the_encoding_is_fixed_for_ever() {
        let bytes = encode(1, &(7_u32, "ab".to_owned(), Some(true))).unwrap();
        assert_eq!(
            hex::encode(&bytes),
            "010700000002000000000000006162 0101".replace(' ', "")
        );
        let mut behind = b"before".to_vec();
        encode_onto(&mut behind, 1, &(7_u32, "ab".to_owned(), Some(true))).unwrap();
        assert_eq!(behind, [b"before", &bytes[..]].concat());
    }

    #[test]
    fn other_versions_trailing_bytes_and_huge_claims_are_refused() {
        let bytes = encode(2, &vec![1_u8, 2, 3]).unwrap();
        assert!(matches!(
            decode::<Vec<u8>>(1, &bytes, 100),
            Err(CodecError::Version {
                found: 2,
                supported: 1
            })
        ));
        let mut longer = bytes.clone();
        longer.push(0);
        assert!(matches!(
            decode::<Vec<u8>>(2, &longer, 100),
            Err(CodecError::Trailing { count: 1 })
        ));
        let mut huge = vec![2];
        huge.extend_from_slice(&u64::MAX.to_le_bytes());
        assert!(matches!(
            decode::<Vec<u8>>(2, &huge, 100),
            Err(CodecError::Decode(_))
        ));
        assert!(matches!(
            decode::<Vec<u8>>(2, &bytes, 4),
            Err(CodecError::TooLarge { .. })
        ));
    }

    #[test]
    fn a_large_record_has_the_same_bytes_and_its_own_limit() {
        let small = ("a".to_owned(), 7_u64);
        assert_eq!(encode_large(1, &small).unwrap(), encode(1, &small).unwrap());
        let large = "x".repeat(RECORD_BYTES_MAX + 1);
        assert!(encode(1, &large).is_err());
        let bytes = encode_large(1, &large).unwrap();
        assert!(matches!(
            decode::<String>(1, &bytes, usize::MAX),
            Err(CodecError::TooLarge { .. })
        ));
        assert_eq!(decode_large::<String>(1, &bytes).unwrap(), large);
        drop((large, bytes));
        assert!(encode_large(1, &"x".repeat(LARGE_RECORD_BYTES_MAX)).is_err());
        let beyond = vec![1; LARGE_RECORD_BYTES_MAX + 1];
        assert!(matches!(
            decode_large::<String>(1, &beyond),
            Err(CodecError::TooLarge { .. })
        ));
    }

    proptest! {
        #[test]
        fn no_bytes_make_decoding_panic(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
            let _unused = decode::<(Vec<String>, Option<u64>, bool)>(1, &bytes, 300);
        }
    }
}

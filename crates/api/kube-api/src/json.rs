//! Parses JSON from requests. `serde_json` would take the last of two equal keys. Here they are an
//! error, as with the API server's strict field validation.

use std::fmt;

use serde::de::{Deserialize, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};

use crate::error::ApiError;

/// How deep an object may be nested, including what the server adds. Lists and events nest it a few
/// levels deeper, and `serde_json` reads at most 128.
pub(crate) const DEPTH_MAX: usize = 100;

/// How many levels of lists and maps a value has. 0 for a plain value.
pub(crate) fn depth(value: &Value) -> usize {
    let inner = match value {
        Value::Array(items) => items.iter().map(depth).max(),
        Value::Object(map) => map.values().map(depth).max(),
        _ => return 0,
    };
    1 + inner.unwrap_or(0)
}

/// The most bytes of the paths to all values of an object. Field ownership and errors keep a whole
/// path for each value, so one long key above many values takes quadratic memory.
const PATHS_BYTES_MAX: usize = 128 * 1024 * 1024;
/// The bytes that a step of a path counts in addition to its key.
const STEP_BYTES: usize = 16;

/// The bytes of the paths to a value and to all values in it. Its own path has `own` bytes.
fn paths_bytes(value: &Value, own: usize) -> usize {
    let below = |key: usize, inner: &Value| paths_bytes(inner, own + STEP_BYTES + key);
    // Any string in an item can be a part of the key by which its list merges.
    let key_of = |item: &Value| -> usize {
        let texts = fields_except(item, &[]).filter_map(|(_, field)| field.as_str());
        texts.map(str::len).sum()
    };
    match value {
        Value::Array(items) => {
            let each = items.iter().map(|item| below(key_of(item), item));
            each.fold(own, usize::saturating_add)
        }
        Value::Object(map) => {
            let each = map.iter().map(|(key, inner)| below(key.len(), inner));
            each.fold(own, usize::saturating_add)
        }
        _ => own,
    }
}

/// Refuses a value that exceeds [`PATHS_BYTES_MAX`].
pub(crate) fn check_paths(value: &Value) -> Result<(), ApiError> {
    let bytes = paths_bytes(value, 0);
    if bytes > PATHS_BYTES_MAX {
        return Err(ApiError::too_large(format!(
            "the paths to all values of the object have {bytes} bytes together, the limit is {PATHS_BYTES_MAX}: use shorter keys and names, or split the object"
        )));
    }
    Ok(())
}

/// The fields of an object, except those in `left_out`.
pub(crate) fn fields_except<'a>(
    object: &'a Value,
    left_out: &'a [&str],
) -> impl Iterator<Item = (&'a String, &'a Value)> {
    let fields = object.as_object().into_iter().flatten();
    fields.filter(move |(name, _)| !left_out.contains(&name.as_str()))
}

pub(crate) fn too_deep() -> ApiError {
    let message = format!("an object may have at most {DEPTH_MAX} levels of nested lists and maps");
    ApiError::new(422, "Invalid", message)
}

/// Reads one JSON document.
///
/// # Errors
/// The position and reason if the text is not JSON, or the key that appears twice.
pub(crate) fn parse(text: &str) -> Result<Value, serde_json::Error> {
    serde_json::from_str::<Unambiguous>(text).map(|Unambiguous(value)| value)
}

/// A value whose maps have no key twice. Choosing one of two values would be a guess.
struct Unambiguous(Value);

impl<'de> Deserialize<'de> for Unambiguous {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(UnambiguousVisitor)
    }
}

struct UnambiguousVisitor;

impl<'de> Visitor<'de> for UnambiguousVisitor {
    type Value = Unambiguous;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value")
    }

    fn visit_unit<E>(self) -> Result<Unambiguous, E> {
        Ok(Unambiguous(Value::Null))
    }

    fn visit_bool<E>(self, value: bool) -> Result<Unambiguous, E> {
        Ok(Unambiguous(value.into()))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Unambiguous, E> {
        Ok(Unambiguous(value.into()))
    }

    fn visit_u64<E>(self, value: u64) -> Result<Unambiguous, E> {
        Ok(Unambiguous(value.into()))
    }

    fn visit_f64<E>(self, value: f64) -> Result<Unambiguous, E> {
        Ok(Unambiguous(value.into()))
    }

    fn visit_str<E>(self, value: &str) -> Result<Unambiguous, E> {
        Ok(Unambiguous(value.into()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Unambiguous, A::Error> {
        let mut list = Vec::new();
        while let Some(Unambiguous(item)) = items.next_element()? {
            list.push(item);
        }
        Ok(Unambiguous(list.into()))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Unambiguous, A::Error> {
        let mut map = Map::new();
        while let Some((key, Unambiguous(value))) = entries.next_entry::<String, _>()? {
            if map.contains_key(&key) {
                return Err(Error::custom(format!("duplicate field \"{key}\"")));
            }
            map.insert(key, value);
        }
        Ok(Unambiguous(map.into()))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn values_are_read_as_serde_json_reads_them() {
        let text =
            r#"{"a": [1, -2, 1.5, 18446744073709551615, true, null, "\u00e9"], "b": {"a": {}}}"#;
        assert_eq!(
            parse(text).unwrap(),
            serde_json::from_str::<Value>(text).unwrap()
        );
        assert_eq!(parse("[]").unwrap(), json!([]));
    }

    #[test]
    fn a_key_that_is_there_twice_is_named_with_its_place() {
        let error = parse("{\"a\": {\"b\": 1,\n\"b\": 2}}")
            .unwrap_err()
            .to_string();
        assert!(error.contains("duplicate field \"b\" at line 2"), "{error}");
    }

    #[test]
    fn depth_is_bounded() {
        let error = parse(&"[".repeat(2 << 20)).unwrap_err().to_string();
        assert!(error.contains("recursion limit"), "{error}");
    }
}

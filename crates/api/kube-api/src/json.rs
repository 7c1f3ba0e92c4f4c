//! Parses JSON from requests. `serde_json` would silently take the last of two equal keys. Here
//! they are noted, so that the request can be refused.

use std::fmt;

use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};

use crate::error::{ApiError, Cause};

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
/// The position and reason if the text is not JSON.
pub(crate) fn parse(text: &str) -> Result<Parsed, serde_json::Error> {
    serde_json::from_str(text)
}

/// A value that may be ambiguous. Choosing one of two values for a key would be a guess.
#[derive(Debug)]
pub(crate) struct Parsed {
    pub(crate) value: Value,
    /// The path of the first key that a map has twice, such as `.spec.ports[0].name`.
    pub(crate) repeated: Option<String>,
}

impl Parsed {
    pub(crate) fn plain(value: impl Into<Value>) -> Self {
        Self {
            value: value.into(),
            repeated: None,
        }
    }

    /// The error for the repeated key, if there is one.
    pub(crate) fn duplicate(&self) -> Option<Cause> {
        let path = self.repeated.as_ref()?;
        let path = path.strip_prefix('.').unwrap_or(path);
        Some(Cause::new(path, format!("duplicate field \"{path}\"")))
    }
}

impl<'de> Deserialize<'de> for Parsed {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(ParsedVisitor)
    }
}

struct ParsedVisitor;

impl<'de> Visitor<'de> for ParsedVisitor {
    type Value = Parsed;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value")
    }

    fn visit_unit<E>(self) -> Result<Parsed, E> {
        Ok(Parsed::plain(Value::Null))
    }

    fn visit_bool<E>(self, value: bool) -> Result<Parsed, E> {
        Ok(Parsed::plain(value))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Parsed, E> {
        Ok(Parsed::plain(value))
    }

    fn visit_u64<E>(self, value: u64) -> Result<Parsed, E> {
        Ok(Parsed::plain(value))
    }

    fn visit_f64<E>(self, value: f64) -> Result<Parsed, E> {
        Ok(Parsed::plain(value))
    }

    fn visit_str<E>(self, value: &str) -> Result<Parsed, E> {
        Ok(Parsed::plain(value))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Parsed, A::Error> {
        let (mut list, mut repeated) = (Vec::new(), None);
        while let Some(item) = items.next_element::<Parsed>()? {
            repeated = repeated.or_else(|| Some(format!("[{}]{}", list.len(), item.repeated?)));
            list.push(item.value);
        }
        Ok(Parsed {
            value: list.into(),
            repeated,
        })
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Parsed, A::Error> {
        let (mut map, mut repeated) = (Map::new(), None);
        while let Some((key, inner)) = entries.next_entry::<String, Parsed>()? {
            let below = map.contains_key(&key).then(String::new).or(inner.repeated);
            repeated = repeated.or_else(|| Some(format!(".{key}{}", below?)));
            map.insert(key, inner.value);
        }
        Ok(Parsed {
            value: map.into(),
            repeated,
        })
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
            parse(text).unwrap().value,
            serde_json::from_str::<Value>(text).unwrap()
        );
        assert_eq!(parse("[]").unwrap().value, json!([]));
    }

    #[test]
    fn a_key_that_is_there_twice_is_named_with_its_place() {
        let parsed = parse(r#"{"a": [0, {"b": 1, "b": 2}], "c": 1, "c": 2}"#).unwrap();
        assert_eq!(
            parsed.duplicate().unwrap().message,
            "duplicate field \"a[1].b\""
        );
    }

    #[test]
    fn depth_is_bounded() {
        let error = parse(&"[".repeat(2 << 20)).unwrap_err().to_string();
        assert!(error.contains("recursion limit"), "{error}");
    }
}

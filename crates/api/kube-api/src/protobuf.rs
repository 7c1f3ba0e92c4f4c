//! Reads the objects that Go programs send in Kubernetes' protobuf format. Answers are always JSON,
//! which these programs accept too.
//!
//! A body is the magic bytes, and a `runtime.Unknown` with the type and the encoded object. The
//! field numbers are in [`crate::types`].

use base64::Engine as _;
use serde_json::{Map, Value, json};

use crate::error::ApiError;
use crate::types::{self, Field, Item, STRUCTS_MAX, Shape, Type};

/// The media type of these bodies.
pub(crate) const MEDIA: &str = "application/vnd.kubernetes.protobuf";
/// The first bytes of each body.
const MAGIC: &[u8] = b"k8s\0";

/// A value as it is encoded.
#[derive(Clone, Copy)]
enum Encoded<'a> {
    Number(u64),
    Bytes(&'a [u8]),
    /// A number of a type that no known field has.
    Fixed,
}

/// Takes `count` bytes from the front.
fn take<'a>(bytes: &mut &'a [u8], count: usize) -> Option<&'a [u8]> {
    let (taken, rest) = bytes.split_at_checked(count)?;
    *bytes = rest;
    Some(taken)
}

fn varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut number = 0;
    for shift in (0..u64::BITS).step_by(7) {
        let byte = take(bytes, 1)?[0];
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(number);
        }
    }
    None
}

/// The next field: its number and value.
fn next<'a>(bytes: &mut &'a [u8]) -> Option<(u32, Encoded<'a>)> {
    let key = varint(bytes)?;
    let value = match key & 7 {
        0 => Encoded::Number(varint(bytes)?),
        1 => take(bytes, 8).map(|_| Encoded::Fixed)?,
        2 => {
            let length = usize::try_from(varint(bytes)?).ok()?;
            Encoded::Bytes(take(bytes, length)?)
        }
        5 => take(bytes, 4).map(|_| Encoded::Fixed)?,
        _ => return None,
    };
    Some((u32::try_from(key >> 3).ok()?, value))
}

/// The last value of each of the fields 1 to `N` in a message.
fn first_fields<const N: usize>(mut bytes: &[u8]) -> Option<[Option<Encoded<'_>>; N]> {
    let mut found = [None; N];
    while !bytes.is_empty() {
        let (number, value) = next(&mut bytes)?;
        if let Some(slot) = found.get_mut(usize::try_from(number).ok()?.checked_sub(1)?) {
            *slot = Some(value);
        }
    }
    Some(found)
}

/// The text in a field, which is empty if the field is missing. `None`: it has another type.
fn text(value: Option<Encoded<'_>>) -> Option<&str> {
    match value {
        None => Some(""),
        Some(Encoded::Bytes(bytes)) => std::str::from_utf8(bytes).ok(),
        Some(_) => None,
    }
}

/// Like [`text`], for a number.
const fn integer(value: Option<Encoded<'_>>) -> Option<i64> {
    match value {
        None => Some(0),
        Some(Encoded::Number(number)) => Some(number.cast_signed()),
        Some(_) => None,
    }
}

/// Reads a value that is not a struct. `None`: it is damaged.
fn scalar(item: Item, value: Encoded<'_>) -> Option<Value> {
    Some(match (item, value) {
        (Item::String, _) => text(Some(value))?.into(),
        (Item::Bool, _) => (integer(Some(value))? != 0).into(),
        (Item::Int32 | Item::Int64, _) => integer(Some(value))?.into(),
        (Item::Bytes, Encoded::Bytes(bytes)) => {
            let engine = base64::engine::general_purpose::STANDARD;
            engine.encode(bytes).into()
        }
        (Item::Time | Item::MicroTime | Item::Json, Encoded::Bytes([])) => Value::Null,
        (Item::Time | Item::MicroTime, Encoded::Bytes(bytes)) => {
            let [seconds, nanos] = first_fields(bytes)?;
            let nanos = i32::try_from(integer(nanos)?).ok()?;
            let time = jiff::Timestamp::new(integer(seconds)?, nanos).ok()?;
            let digits = if item == Item::Time { 0 } else { 6 };
            format!("{time:.digits$}").into()
        }
        (Item::Quantity, Encoded::Bytes(bytes)) => text(first_fields::<1>(bytes)?[0])?.into(),
        (Item::IntOrString, Encoded::Bytes(bytes)) => {
            let [is_text, number, word] = first_fields(bytes)?;
            match integer(is_text)? {
                0 => integer(number)?.into(),
                _ => text(word)?.into(),
            }
        }
        (Item::Json, Encoded::Bytes(bytes)) => {
            crate::json::parse(text(first_fields::<1>(bytes)?[0])?).ok()?
        }
        _ => return None,
    })
}

fn damaged() -> ApiError {
    ApiError::bad_request("the body is not an object in Kubernetes' protobuf format")
}

struct Reader {
    /// How many structs the object had so far.
    structs: usize,
}

impl Reader {
    fn message(
        &mut self,
        found: &Type,
        mut bytes: &[u8],
        object: &mut Map<String, Value>,
    ) -> Result<(), ApiError> {
        self.structs += 1;
        if self.structs > STRUCTS_MAX {
            let message = format!("the object has more than {STRUCTS_MAX} parts; split it");
            return Err(ApiError::bad_request(message));
        }
        while !bytes.is_empty() {
            let (number, value) = next(&mut bytes).ok_or_else(damaged)?;
            let field = found.fields.iter().find(|field| field.number == number);
            match (field, value) {
                (Some(field), _) => self.field(field, value, object)?,
                // Go sends most fields even if they are not set, also those of other versions.
                (None, Encoded::Number(0) | Encoded::Bytes([])) => {}
                (None, _) => {
                    return Err(ApiError::bad_request(format!(
                        "strict decoding error: unknown field number {number} of {}; remove the \
                         field that a newer Kubernetes has added, or send JSON to see its name",
                        found.name
                    )));
                }
            }
        }
        Ok(())
    }

    fn field(
        &mut self,
        field: &Field,
        value: Encoded<'_>,
        object: &mut Map<String, Value>,
    ) -> Result<(), ApiError> {
        if let (Some(inner), Encoded::Bytes(bytes)) = (field.inline(), value) {
            return self.message(inner, bytes, object);
        }
        match (field.shape, value) {
            (Shape::Plain | Shape::Pointer, _) => {
                let value = self.item(field.item, value)?;
                let is_unset = field.shape == Shape::Plain && field.item.is_omitted(&value);
                if !is_unset && !value.is_null() {
                    object.insert(field.name.to_owned(), value);
                }
            }
            (Shape::List, _) => {
                let item = self.item(field.item, value)?;
                let list = object.entry(field.name).or_insert_with(|| json!([]));
                list.as_array_mut().ok_or_else(damaged)?.push(item);
            }
            (Shape::Map, Encoded::Bytes(bytes)) => {
                let [key, value] = first_fields(bytes).ok_or_else(damaged)?;
                let key = text(key).ok_or_else(damaged)?;
                let map = object.entry(field.name).or_insert_with(|| json!({}));
                map[key] = match value {
                    Some(value) => self.item(field.item, value)?,
                    None => types::zero(field.item),
                };
            }
            (Shape::Map, _) => return Err(damaged()),
        }
        Ok(())
    }

    fn item(&mut self, item: Item, value: Encoded<'_>) -> Result<Value, ApiError> {
        let (Item::Struct(name), Encoded::Bytes(bytes)) = (item, value) else {
            return scalar(item, value).ok_or_else(damaged);
        };
        let mut object = Map::new();
        self.message(types::named(name), bytes, &mut object)?;
        Ok(Value::Object(object))
    }
}

/// The `apiVersion`, the `kind` and the encoded object in a body.
fn envelope(bytes: &[u8]) -> Option<(&str, &str, &[u8])> {
    match first_fields(bytes.strip_prefix(MAGIC)?)? {
        [Some(Encoded::Bytes(about)), Some(Encoded::Bytes(raw))] => {
            let [api_version, kind] = first_fields(about)?;
            Some((text(api_version)?, text(kind)?, raw))
        }
        _ => None,
    }
}

/// Reads a body. An empty one becomes null.
///
/// # Errors
/// 415 when it has a kind that is only read as JSON, 400 when it is damaged or sets an unknown
/// field.
pub(crate) fn read(bytes: &[u8]) -> Result<Value, ApiError> {
    if bytes.is_empty() {
        return Ok(Value::Null);
    }
    let (api_version, kind, raw) = envelope(bytes).ok_or_else(damaged)?;
    let found = match kind {
        // A client sends these in the version of the object that it deletes.
        "DeleteOptions" => types::of_kind("meta.k8s.io/v1", kind),
        _ => types::of_kind(api_version, kind),
    };
    let found = found.ok_or_else(|| {
        ApiError::unsupported_media_type(format!(
            "`{MEDIA}` is not supported for `{}` of `{}`: send JSON or YAML",
            kind.escape_debug(),
            api_version.escape_debug()
        ))
    })?;
    let mut object = Map::new();
    Reader { structs: 0 }.message(found, raw, &mut object)?;
    // Go always sends a status, also for a kind whose schema here has none.
    object.retain(|name, value| name != "status" || !is_hollow(value));
    object.insert("apiVersion".to_owned(), api_version.into());
    object.insert("kind".to_owned(), kind.into());
    Ok(Value::Object(object))
}

/// Whether a value consists of empty maps only.
fn is_hollow(value: &Value) -> bool {
    let map = value.as_object();
    map.is_some_and(|map| map.values().all(is_hollow))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A field of text or of a message.
    fn field(number: u8, content: &[u8]) -> Vec<u8> {
        let mut bytes = vec![number << 3 | 2, u8::try_from(content.len()).unwrap()];
        bytes.extend(content);
        bytes
    }

    fn body(api_version: &str, kind: &str, object: &[u8]) -> Vec<u8> {
        let about = [field(1, api_version.as_bytes()), field(2, kind.as_bytes())].concat();
        [MAGIC.to_vec(), field(1, &about), field(2, object)].concat()
    }

    #[test]
    fn objects_are_read_as_if_they_were_sent_in_json() {
        let label = [field(1, b"team"), field(2, b"a")].concat();
        let metadata = [
            field(1, b"shop"),
            field(2, b""),
            field(11, &label),
            field(14, b"one"),
            field(14, b"two"),
            vec![7 << 3, 0x80, 1],
        ];
        let namespace = body("v1", "Namespace", &field(1, &metadata.concat()));
        let expected = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {
            "name": "shop", "generation": 128, "labels": {"team": "a"}, "finalizers": ["one", "two"]}});
        assert_eq!(read(&namespace).unwrap(), expected);

        let options = body("v1", "DeleteOptions", &[1 << 3, 0, 3 << 3, 0]);
        let read_options = read(&options).unwrap();
        assert_eq!(read_options["gracePeriodSeconds"], 0);
        assert_eq!(read_options["orphanDependents"], false);
        assert_eq!(read(b"").unwrap(), Value::Null);
    }

    #[test]
    fn zero_is_a_value_only_behind_a_pointer() {
        // `replicas` is a pointer, and `minReadySeconds` is not.
        let surge = field(2, &[vec![1 << 3, 1], field(3, b"25%")].concat());
        let spec = [vec![1 << 3, 0, 5 << 3, 0], field(4, &field(2, &surge))].concat();
        let deployment = read(&body("apps/v1", "Deployment", &field(2, &spec))).unwrap();
        let wanted = json!({"replicas": 0, "strategy": {"rollingUpdate": {"maxSurge": "25%"}}});
        assert_eq!(deployment["spec"], wanted);
    }

    #[test]
    fn an_unknown_field_is_refused_if_it_is_set() {
        let with = |content: &[u8]| read(&body("v1", "Namespace", &field(2, &field(9, content))));
        assert!(with(b"").is_ok());
        let error = with(b"x").unwrap_err().message;
        assert!(
            error.contains("number 9 of core.v1.NamespaceSpec"),
            "{error}"
        );
    }

    #[test]
    fn damaged_and_unknown_objects_are_refused() {
        assert_eq!(read(b"{}").unwrap_err().code, 400);
        let namespace = body("v1", "Namespace", &field(1, &field(1, b"shop")));
        for end in MAGIC.len() + 1..namespace.len() {
            assert!(read(&namespace[..end]).is_err(), "{end}");
        }
        // A length beyond the end, an endless number, and a wrong type.
        for object in [&[10, 200][..], &[0xff; 12], &[8, 1]] {
            let error = read(&body("v1", "Namespace", object)).unwrap_err();
            assert_eq!(error.code, 400, "{object:?}");
        }
        assert_eq!(read(&body("v1", "Gear", b"")).unwrap_err().code, 415);
    }
}

//! Reads the objects that Go programs send in Kubernetes' protobuf format. Answers are always JSON,
//! which these programs accept too.
//!
//! A body is the magic bytes, and a `runtime.Unknown` with the type and the encoded object. The
//! field numbers are in [`crate::types`].

use base64::Engine as _;
use serde_json::{Map, Value, json};

use crate::error::ApiError;
use crate::json::{DEPTH_MAX, too_deep};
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
    Float(f64),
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
        1 => Encoded::Float(f64::from_le_bytes(take(bytes, 8)?.try_into().ok()?)),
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
        (Item::Float, Encoded::Float(number)) => serde_json::Number::from_f64(number)?.into(),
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
            let parsed = crate::json::parse(text(first_fields::<1>(bytes)?[0])?).ok()?;
            parsed.repeated.is_none().then_some(parsed.value)?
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
    /// How many structs contain the current value. A schema can contain schemas without an end.
    depth: usize,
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
                // The schemas in a definition are stored as they are.
                (None, _) if found.name.starts_with("apiextensions.") => {
                    return Err(ApiError::bad_request(format!(
                        "strict decoding error: unknown field number {number} of {}; remove the \
                         field that a newer Kubernetes has added, or send JSON",
                        found.name
                    )));
                }
                // It is then dropped or refused like an unknown field of JSON.
                (None, _) => {
                    object.insert(format!("<protobuf field {number}>"), true.into());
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
                // A definition has no normal form that would restore `storage: false`.
                let is_stated = field.item == Item::Bool && field.is_always();
                let is_unset =
                    field.shape == Shape::Plain && field.item.is_omitted(&value) && !is_stated;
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
        let (found, mut object) = (types::named(name), Map::new());
        self.depth += 1;
        if self.depth > DEPTH_MAX {
            return Err(too_deep());
        }
        self.message(found, bytes, &mut object)?;
        self.depth -= 1;
        if let Some(first) = found.fields.first().filter(|_| found.is_either()) {
            let mut fields = found.fields.iter().rev();
            let set = fields.find_map(|field| object.remove(field.name));
            return Ok(set.unwrap_or_else(|| types::zero(first.item)));
        }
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
/// 415 when it has a kind that is only read as JSON, 400 when it is damaged.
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
    Reader {
        structs: 0,
        depth: 0,
    }
    .message(found, raw, &mut object)?;
    // Go always sends a status, also for a kind whose schema here has none.
    object.retain(|name, value| name != "status" || !is_hollow(value));
    object.insert("apiVersion".to_owned(), api_version.into());
    object.insert("kind".to_owned(), kind.into());
    Ok(Value::Object(object))
}

/// Whether a value consists only of empty maps and `false`.
fn is_hollow(value: &Value) -> bool {
    let map = value.as_object();
    value == false || map.is_some_and(|map| map.values().all(is_hollow))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A field of text or of a message.
    fn field(number: u8, content: &[u8]) -> Vec<u8> {
        [key(number, 2), encoded(content.len()), content.to_vec()].concat()
    }

    fn key(number: u8, form: usize) -> Vec<u8> {
        encoded(usize::from(number) << 3 | form)
    }

    fn encoded(number: usize) -> Vec<u8> {
        let low = u8::try_from(number & 0x7f).unwrap();
        match number >> 7 {
            0 => vec![low],
            high => [vec![low | 0x80], encoded(high)].concat(),
        }
    }

    /// A definition with one version that has this schema.
    fn definition(schema: &[u8]) -> Result<Value, ApiError> {
        let version = [key(3, 0), vec![0], field(4, &field(1, schema))].concat();
        let object = field(2, &field(7, &version));
        read(&body(
            "apiextensions.k8s.io/v1",
            "CustomResourceDefinition",
            &object,
        ))
    }

    #[test]
    fn the_schema_of_a_definition_gets_the_form_that_it_has_in_json() {
        let property =
            |name: &[u8], schema: &[u8]| field(29, &[field(1, name), field(2, schema)].concat());
        let text = field(5, b"string");
        let size = [
            field(8, &field(1, b"2")),
            key(9, 1),
            2.5_f64.to_le_bytes().to_vec(),
        ];
        let schema = [
            property(b"size", &size.concat()),
            property(b"list", &field(24, &field(1, &text))),
            property(
                b"map",
                &field(30, &[key(1, 0), vec![1], field(2, &text)].concat()),
            ),
            property(b"closed", &field(30, &[key(1, 0), vec![0]].concat())),
        ];
        let wanted = json!({"storage": false, "schema": {"openAPIV3Schema": {"properties": {
            "size": {"default": 2, "maximum": 2.5}, "list": {"items": {"type": "string"}},
            "map": {"additionalProperties": {"type": "string"}},
            "closed": {"additionalProperties": false}}}}});
        let found = definition(&schema.concat()).unwrap();
        assert_eq!(found["spec"]["versions"][0], wanted);
        assert_eq!(definition(&field(99, b"x")).unwrap_err().code, 400);
        let deep = (0..5000).fold(Vec::new(), |inner, _| field(28, &inner));
        assert_eq!(definition(&deep).unwrap_err().message, too_deep().message);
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

        let status = field(3, &[1 << 3, 0]);
        let review = body(
            "authorization.k8s.io/v1",
            "SelfSubjectAccessReview",
            &status,
        );
        assert_eq!(read(&review).unwrap().get("status"), None);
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
    fn an_unknown_field_is_named_by_its_number_if_it_is_set() {
        let with = |content: &[u8]| read(&body("v1", "Namespace", &field(2, &field(9, content))));
        assert_eq!(with(b"").unwrap()["spec"], json!({}));
        assert_eq!(
            with(b"x").unwrap()["spec"],
            json!({"<protobuf field 9>": true})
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

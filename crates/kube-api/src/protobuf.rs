//! Reads the objects that Go programs send in Kubernetes' protobuf format, such as `kubectl create
//! namespace` and `kubectl auth`. Answers are always JSON, which these programs accept too.
//!
//! A body is the magic bytes, and a `runtime.Unknown` with the type and the encoded object. The
//! field numbers are those of Kubernetes' `generated.proto` files, which never change. Fields that
//! only a server sets are left out.

use serde_json::{Map, Value};

use crate::error::ApiError;

/// The media type of these bodies.
pub(crate) const MEDIA: &str = "application/vnd.kubernetes.protobuf";
/// The first bytes of each body.
const MAGIC: &[u8] = b"k8s\0";

/// A field of a message, by its number.
type Field = (u32, &'static str, Form);

/// The JSON form of a field.
#[derive(Clone, Copy)]
enum Form {
    Text,
    Integer,
    Flag,
    /// A list of texts.
    Texts,
    /// A map from texts to texts.
    Labels,
    /// A map from texts to quantities.
    Amounts,
    Message(&'static [Field]),
    /// A list of messages.
    Messages(&'static [Field]),
}

const TYPE: &[Field] = &[(1, "apiVersion", Form::Text), (2, "kind", Form::Text)];

const OWNER: &[Field] = &[
    (1, "kind", Form::Text),
    (3, "name", Form::Text),
    (4, "uid", Form::Text),
    (5, "apiVersion", Form::Text),
    (6, "controller", Form::Flag),
    (7, "blockOwnerDeletion", Form::Flag),
];

const METADATA: Field = (
    1,
    "metadata",
    Form::Message(&[
        (1, "name", Form::Text),
        (2, "generateName", Form::Text),
        (3, "namespace", Form::Text),
        (5, "uid", Form::Text),
        (6, "resourceVersion", Form::Text),
        (11, "labels", Form::Labels),
        (12, "annotations", Form::Labels),
        (13, "ownerReferences", Form::Messages(OWNER)),
        (14, "finalizers", Form::Texts),
    ]),
);

const NAMESPACE: &[Field] = &[
    METADATA,
    (2, "spec", Form::Message(&[(1, "finalizers", Form::Texts)])),
];

const RESOURCE: &[Field] = &[
    (1, "namespace", Form::Text),
    (2, "verb", Form::Text),
    (3, "group", Form::Text),
    (4, "version", Form::Text),
    (5, "resource", Form::Text),
    (6, "subresource", Form::Text),
    (7, "name", Form::Text),
];

const ACCESS: &[Field] = &[
    METADATA,
    (
        2,
        "spec",
        Form::Message(&[
            (1, "resourceAttributes", Form::Message(RESOURCE)),
            (
                2,
                "nonResourceAttributes",
                Form::Message(&[(1, "path", Form::Text), (2, "verb", Form::Text)]),
            ),
        ]),
    ),
];

const RULES: &[Field] = &[
    METADATA,
    (2, "spec", Form::Message(&[(1, "namespace", Form::Text)])),
];

const ROLE: &[Field] = &[
    METADATA,
    (
        2,
        "rules",
        Form::Messages(&[
            (1, "verbs", Form::Texts),
            (2, "apiGroups", Form::Texts),
            (3, "resources", Form::Texts),
            (4, "resourceNames", Form::Texts),
            (5, "nonResourceURLs", Form::Texts),
        ]),
    ),
    (3, "aggregationRule", Form::Message(&[])),
];

const BINDING: &[Field] = &[
    METADATA,
    (
        2,
        "subjects",
        Form::Messages(&[
            (1, "kind", Form::Text),
            (2, "apiGroup", Form::Text),
            (3, "name", Form::Text),
            (4, "namespace", Form::Text),
        ]),
    ),
    (
        3,
        "roleRef",
        Form::Message(&[
            (1, "apiGroup", Form::Text),
            (2, "kind", Form::Text),
            (3, "name", Form::Text),
        ]),
    ),
];

const QUOTA: &[Field] = &[
    METADATA,
    (
        2,
        "spec",
        Form::Message(&[(1, "hard", Form::Amounts), (2, "scopes", Form::Texts)]),
    ),
];

const DELETE: &[Field] = &[
    (1, "gracePeriodSeconds", Form::Integer),
    (
        2,
        "preconditions",
        Form::Message(&[(1, "uid", Form::Text), (2, "resourceVersion", Form::Text)]),
    ),
    (3, "orphanDependents", Form::Flag),
    (4, "propagationPolicy", Form::Text),
    (5, "dryRun", Form::Texts),
];

/// The fields of a kind that can be read.
fn fields_of(kind: &str) -> Option<&'static [Field]> {
    match kind {
        "Namespace" => Some(NAMESPACE),
        "SelfSubjectAccessReview" => Some(ACCESS),
        "SelfSubjectRulesReview" => Some(RULES),
        "SelfSubjectReview" => Some(&[METADATA]),
        "Role" | "ClusterRole" => Some(ROLE),
        "RoleBinding" | "ClusterRoleBinding" => Some(BINDING),
        "ResourceQuota" => Some(QUOTA),
        "DeleteOptions" => Some(DELETE),
        _ => None,
    }
}

/// A value as it is encoded.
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

fn text(bytes: &[u8]) -> Option<Value> {
    std::str::from_utf8(bytes).ok().map(Value::from)
}

/// Adds an item to the list or map in a field. The first item creates it.
fn slot<'a>(object: &'a mut Map<String, Value>, name: &str, empty: Value) -> &'a mut Value {
    object.entry(name).or_insert(empty)
}

/// Reads a message. Unknown fields are skipped, as is usual in protobuf. `None`: it is damaged.
fn message(mut bytes: &[u8], fields: &[Field]) -> Option<Value> {
    let mut object = Map::new();
    while !bytes.is_empty() {
        let (number, value) = next(&mut bytes)?;
        let Some((_, name, form)) = fields.iter().find(|field| field.0 == number) else {
            continue;
        };
        match (form, value) {
            // Go sends empty texts, which JSON omits.
            (Form::Text, Encoded::Bytes([])) => {}
            (Form::Text, Encoded::Bytes(bytes)) => {
                object.insert((*name).to_owned(), text(bytes)?);
            }
            (Form::Integer, Encoded::Number(number)) => {
                object.insert((*name).to_owned(), number.cast_signed().into());
            }
            (Form::Flag, Encoded::Number(number)) => {
                object.insert((*name).to_owned(), (number != 0).into());
            }
            (Form::Message(fields), Encoded::Bytes(bytes)) => {
                object.insert((*name).to_owned(), message(bytes, fields)?);
            }
            (Form::Texts | Form::Messages(_), Encoded::Bytes(bytes)) => {
                let item = match form {
                    Form::Messages(fields) => message(bytes, fields)?,
                    _ => text(bytes)?,
                };
                let list = slot(&mut object, name, Value::Array(Vec::new()));
                list.as_array_mut()?.push(item);
            }
            (Form::Labels, Encoded::Bytes(bytes)) => {
                const PAIR: &[Field] = &[(1, "key", Form::Text), (2, "value", Form::Text)];
                let pair = message(bytes, PAIR)?;
                let part = |name: &str| pair[name].as_str().unwrap_or_default().to_owned();
                let map = slot(&mut object, name, Value::Object(Map::new()));
                map.as_object_mut()?
                    .insert(part("key"), part("value").into());
            }
            (Form::Amounts, Encoded::Bytes(bytes)) => {
                const AMOUNT: Form = Form::Message(&[(1, "string", Form::Text)]);
                let pair = message(bytes, &[(1, "key", Form::Text), (2, "value", AMOUNT)])?;
                let map = slot(&mut object, name, Value::Object(Map::new()));
                let key = pair["key"].as_str()?.to_owned();
                map.as_object_mut()?
                    .insert(key, pair["value"]["string"].clone());
            }
            _ => return None,
        }
    }
    Some(Value::Object(object))
}

/// Reads a body. An empty one becomes null.
///
/// # Errors
/// 415 when it has a kind that is only read as JSON, 400 when it is damaged.
pub(crate) fn read(bytes: &[u8]) -> Result<Value, ApiError> {
    const DAMAGED: &str = "the body is not an object in Kubernetes' protobuf format";
    if bytes.is_empty() {
        return Ok(Value::Null);
    }
    let damaged = || ApiError::bad_request(DAMAGED);
    let mut rest = bytes.strip_prefix(MAGIC).ok_or_else(damaged)?;
    let (mut about, mut raw) = (Value::Null, None);
    while !rest.is_empty() {
        match next(&mut rest).ok_or_else(damaged)? {
            (1, Encoded::Bytes(bytes)) => about = message(bytes, TYPE).ok_or_else(damaged)?,
            (2, Encoded::Bytes(bytes)) => raw = Some(bytes),
            _ => {}
        }
    }
    let kind = about["kind"].as_str().unwrap_or_default();
    let fields = fields_of(kind).ok_or_else(|| {
        ApiError::unsupported_media_type(format!(
            "`{MEDIA}` is not supported for `{}`: send JSON or YAML",
            kind.escape_debug()
        ))
    })?;
    let object = raw.and_then(|raw| message(raw, fields));
    let mut object = object.ok_or_else(damaged)?;
    for name in ["apiVersion", "kind"] {
        object[name] = about[name].clone();
    }
    Ok(object)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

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
        // The last field is a number that the server sets itself.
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
            "name": "shop", "labels": {"team": "a"}, "finalizers": ["one", "two"]}});
        assert_eq!(read(&namespace).unwrap(), expected);

        let options = body("v1", "DeleteOptions", &[1 << 3, 0, 3 << 3, 0]);
        let read_options = read(&options).unwrap();
        assert_eq!(read_options["gracePeriodSeconds"], 0);
        assert_eq!(read_options["orphanDependents"], false);
        assert_eq!(read(b"").unwrap(), Value::Null);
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
        assert_eq!(read(&body("v1", "Pod", b"")).unwrap_err().code, 415);
    }
}

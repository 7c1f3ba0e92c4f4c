//! Gives an object the form that it has after Go has read and written it.
//!
//! Clients write the same object in different ways: with `null`, `false` or `{}` for a field that
//! is not set, or with `0.5` for `500m`. One stored form makes such a write no change.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Map, Value, json};

use super::{Field, Item, STRUCTS_MAX, Shape, Type, named, of_schema, quantity};
use crate::error::ApiError;
use crate::schema::MERGED_ITEMS_MAX;

/// A value that its field cannot hold.
struct Wrong {
    /// The field, such as `.spec.ports[0].port`.
    path: String,
    message: String,
}

impl Wrong {
    fn new(message: impl Into<String>) -> Self {
        Self {
            path: String::new(),
            message: message.into(),
        }
    }

    fn below(mut self, step: &str) -> Self {
        self.path.insert_str(0, step);
        self
    }
}

/// Normalizes the part of an object that a write to `subresource` changes: the status, or all but
/// status and metadata. Does nothing unless the schema is that of a built-in type.
///
/// # Errors
/// 400 with the first value of a wrong type. The message never repeats the value, which may be
/// secret.
pub fn normalize(schema: &Value, object: &mut Value, subresource: &str) -> Result<(), ApiError> {
    let (Some(found), Some(map)) = (of_schema(schema), object.as_object_mut()) else {
        return Ok(());
    };
    let mut fields = found.json_fields();
    fields.retain(|f| f.name != "metadata" && (f.name == "status") == (subresource == "status"));
    let mut walk = Walk { structs: 0 };
    let done = fields.iter().try_for_each(|field| walk.field(field, map));
    done.map_err(|Wrong { path, message }| {
        let (api_version, kind) = found.kind().unwrap_or_default();
        let version = api_version.rsplit('/').next().unwrap_or_default();
        let path = path.trim_start_matches('.');
        ApiError::bad_request(format!(
            "{kind} in version \"{version}\" cannot be handled as a {kind}: {path}: {message}"
        ))
    })
}

struct Walk {
    /// How many structs the object had so far.
    structs: usize,
}

impl Walk {
    fn fields(&mut self, found: &Type, map: &mut Map<String, Value>) -> Result<(), Wrong> {
        for field in &found.fields {
            match field.inline() {
                Some(inner) => self.fields(inner, map)?,
                None => self.field(field, map)?,
            }
        }
        Ok(())
    }

    fn field(&mut self, field: &Field, map: &mut Map<String, Value>) -> Result<(), Wrong> {
        let mut value = map.remove(field.name).unwrap_or_default();
        if (value.is_null() || value == "")
            && let Some(default) = field.flags.get("default")
        {
            value = default.into();
        }
        let is_kept = self.value(field, &mut value);
        if is_kept.map_err(|wrong| wrong.below(&format!(".{}", field.name)))? {
            map.insert(field.name.to_owned(), value);
        }
        Ok(())
    }

    /// Returns whether the object keeps the field.
    fn value(&mut self, field: &Field, value: &mut Value) -> Result<bool, Wrong> {
        Ok(match (field.shape, value) {
            (Shape::Plain, value) => {
                self.item(field.item, value)?;
                !value.is_null() && (field.is_always() || !field.item.is_omitted(value))
            }
            (_, Value::Null) => false,
            (Shape::Pointer, value) => self.item(field.item, value).map(|()| true)?,
            (Shape::List, Value::Array(items)) => {
                let merges = field.flags.has("set") || field.flags.get("keys").is_some();
                if merges && items.len() > MERGED_ITEMS_MAX {
                    let message = format!("must have at most {MERGED_ITEMS_MAX} items");
                    return Err(Wrong::new(message));
                }
                for (index, item) in items.iter_mut().enumerate() {
                    let done = self.item(field.item, item);
                    done.map_err(|wrong| wrong.below(&format!("[{index}]")))?;
                }
                !items.is_empty()
            }
            (Shape::Map, Value::Object(map)) => {
                for (key, item) in map.iter_mut() {
                    let done = self.item(field.item, item);
                    done.map_err(|wrong| wrong.below(&format!(".{key}")))?;
                }
                !map.is_empty()
            }
            (Shape::List, _) => return Err(Wrong::new("must be a list")),
            (Shape::Map, _) => return Err(Wrong::new("must be a map")),
        })
    }

    fn item(&mut self, item: Item, value: &mut Value) -> Result<(), Wrong> {
        if value.is_null() {
            *value = zero(item);
        }
        let is_int32 = value.as_i64().is_some_and(|n| i32::try_from(n).is_ok());
        let (is_good, wanted) = match item {
            Item::Struct(name) => return self.object(named(name), value),
            Item::String => (value.is_string(), "a string; put it in quotes"),
            Item::Bool => (value.is_boolean(), "true or false"),
            Item::Int32 => (is_int32, "an integer of 32 bits"),
            Item::Int64 => (value.is_i64(), "an integer"),
            Item::Float => (value.is_number(), "a number"),
            Item::IntOrString => (is_int32 || value.is_string(), "an integer or a string"),
            Item::Json => return Ok(()),
            Item::Time | Item::MicroTime => {
                let is_time = |text: &str| text.parse::<jiff::Timestamp>().is_ok();
                let is_good = value.is_null() || value.as_str().is_some_and(is_time);
                (is_good, "a time in RFC 3339")
            }
            Item::Bytes => (rewrite(value, base64), "a string in base64"),
            Item::Quantity => {
                if value.is_number() {
                    *value = value.to_string().into();
                }
                let is_good = rewrite(value, quantity::canonical);
                (is_good, "a quantity, such as 500m or 2Gi")
            }
        };
        if is_good {
            Ok(())
        } else {
            Err(Wrong::new(format!("must be {wanted}")))
        }
    }

    fn object(&mut self, found: &Type, value: &mut Value) -> Result<(), Wrong> {
        self.structs += 1;
        if self.structs > STRUCTS_MAX {
            let message = format!("the object has more than {STRUCTS_MAX} parts; split it");
            return Err(Wrong::new(message));
        }
        let map = value.as_object_mut();
        self.fields(found, map.ok_or_else(|| Wrong::new("must be a map"))?)
    }
}

/// What Go has for a value that is missing or null.
pub(crate) fn zero(item: Item) -> Value {
    match item {
        Item::String | Item::Bytes => "".into(),
        Item::Bool => false.into(),
        Item::Int32 | Item::Int64 | Item::Float | Item::IntOrString => 0.into(),
        Item::Quantity => "0".into(),
        Item::Struct(_) => json!({}),
        Item::Time | Item::MicroTime | Item::Json => Value::Null,
    }
}

/// Replaces a string by its canonical form. Returns whether it has one.
fn rewrite(value: &mut Value, canonical: fn(&str) -> Option<String>) -> bool {
    let text = value.as_str().and_then(canonical);
    text.map(|text| *value = text.into()).is_some()
}

/// Go reads base64 with line breaks, as the program `base64` writes it, and with stray bits.
fn base64(text: &str) -> Option<String> {
    use base64::engine::general_purpose::{GeneralPurpose, PAD};
    const LENIENT: GeneralPurpose = GeneralPurpose::new(
        &base64::alphabet::STANDARD,
        PAD.with_decode_allow_trailing_bits(true),
    );
    let bytes = LENIENT.decode(text.replace(['\r', '\n'], "")).ok()?;
    Some(STANDARD.encode(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn normal(kind: &str, mut object: Value) -> Result<Value, String> {
        let schema = crate::types::schema("v1", kind).unwrap();
        let done = normalize(&schema, &mut object, "");
        done.map(|()| object).map_err(|error| error.message)
    }

    #[test]
    fn unset_fields_are_left_out_unless_zero_has_a_meaning() {
        let given = json!({"spec": {"hostNetwork": false, "enableServiceLinks": false,
            "volumes": [{"name": "v", "emptyDir": {}, "secret": null}], "tolerations": [],
            "containers": [{"name": "a", "ports": [{"containerPort": 80, "hostPort": 0}]},
                {"name": "b", "resources": {"limits": {"cpu": 0.5}}}]}});
        let wanted = json!({"spec": {"enableServiceLinks": false,
            "volumes": [{"name": "v", "emptyDir": {}}],
            "containers": [
                {"name": "a", "ports": [{"containerPort": 80, "protocol": "TCP"}], "resources": {}},
                {"name": "b", "resources": {"limits": {"cpu": "500m"}}}]}});
        assert_eq!(normal("Pod", given), Ok(wanted.clone()));
        assert_eq!(normal("Pod", wanted.clone()), Ok(wanted));
    }

    #[test]
    fn a_wrong_value_is_named_by_its_path_and_not_repeated() {
        let pod = json!({"spec": {"containers": [{"env": [{"name": "A", "value": 1}]}]}});
        let error = normal("Pod", pod).unwrap_err();
        assert!(error.contains("spec.containers[0].env[0].value: must be a string"));
        let error = normal("Secret", json!({"data": {"key": "hunter2!"}})).unwrap_err();
        assert!(error.contains("data.key") && !error.contains("hunter2"));
        let wrapped = normal("Secret", json!({"data": {"key": "YW\nJj\n"}}));
        assert_eq!(wrapped, Ok(json!({"data": {"key": "YWJj"}})));
    }

    #[test]
    fn endless_lists_are_refused() {
        for (field, count) in [("volumes", MERGED_ITEMS_MAX), ("tolerations", STRUCTS_MAX)] {
            let pod = json!({"spec": {field: vec![json!({}); count + 1]}});
            assert!(normal("Pod", pod).is_err(), "{field}");
        }
    }
}

//! The schemas of built-in types. They refer to each other, so that all kinds with pods share one
//! schema of a pod.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use serde_json::{Map, Value, json};

use super::{Field, Item, Shape, TYPES, Type, named};
use crate::schema::MAY_REPEAT;
use crate::strategic::{MERGE_KEY, STRATEGY};

/// Clients know by this name that a quantity may also be a number.
const QUANTITY: &str = "io.k8s.apimachinery.pkg.api.resource.Quantity";

/// The reader of a schema.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Style {
    /// This crate.
    Own,
    /// A client of `/openapi/v2`.
    V2,
    /// A client of `/openapi/v3`.
    V3,
}

static OWN: LazyLock<BTreeMap<&str, Value>> = LazyLock::new(|| {
    let types = TYPES.values();
    types.map(|t| (t.name, of_type(t, Style::Own))).collect()
});

/// The schema that a reference leads to, or the schema itself.
pub(crate) fn resolve(schema: &Value) -> &Value {
    let name = schema.get("$ref").and_then(Value::as_str);
    name.and_then(|name| OWN.get(name)).unwrap_or(schema)
}

/// The name of a type in Kubernetes' `OpenAPI` documents.
pub(crate) fn published_name(name: &str) -> String {
    if name.starts_with("meta.") {
        format!("io.k8s.apimachinery.pkg.apis.{name}")
    } else {
        format!("io.k8s.api.{name}")
    }
}

/// Adds the schemas of a type and of all types in it to an `OpenAPI` document.
pub(crate) fn publish(found: &'static Type, style: Style, schemas: &mut Map<String, Value>) {
    let name = published_name(found.name);
    if schemas.contains_key(&name) {
        return;
    }
    schemas.insert(name, of_type(found, style));
    for field in found.json_fields() {
        match field.item {
            Item::Struct(name) => publish(named(name), style, schemas),
            Item::Quantity => {
                schemas.insert(QUANTITY.to_owned(), text_or("number", style));
            }
            _ => {}
        }
    }
}

/// The schema of a value that is a string or of one other type. Version 2 cannot express that.
fn text_or(other: &str, style: Style) -> Value {
    match style {
        Style::Own => json!({}),
        Style::V2 => json!({"type": "string"}),
        Style::V3 => json!({"oneOf": [{"type": "string"}, {"type": other}]}),
    }
}

fn reference(name: &str, style: Style) -> Value {
    match style {
        Style::Own => json!({"$ref": name}),
        Style::V2 => json!({"$ref": format!("#/definitions/{name}")}),
        // Version 3 allows nothing beside a reference.
        Style::V3 => json!({"allOf": [{"$ref": format!("#/components/schemas/{name}")}]}),
    }
}

pub(super) fn of_type(found: &'static Type, style: Style) -> Value {
    let fields = found.json_fields().into_iter();
    let properties = fields.map(|field| (field.name.to_owned(), of_field(field, style)));
    let mut schema = json!({"type": "object"});
    schema["properties"] = Value::Object(properties.collect());
    if found.flags.has("atomic") {
        schema["x-kubernetes-map-type"] = "atomic".into();
    }
    if let Some((api_version, kind)) = found.kind() {
        let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
        schema["x-kubernetes-group-version-kind"] =
            json!([{"group": group, "version": version, "kind": kind}]);
    }
    schema
}

fn of_field(field: &Field, style: Style) -> Value {
    let (item, flags) = (of_item(field.item, style), &field.flags);
    let mut schema = match field.shape {
        Shape::Plain | Shape::Pointer => item,
        Shape::List => json!({"type": "array", "items": item}),
        Shape::Map => json!({"type": "object", "additionalProperties": item}),
    };
    if flags.has("atomic") {
        schema["x-kubernetes-map-type"] = "atomic".into();
    }
    if flags.has("set") {
        schema["x-kubernetes-list-type"] = "set".into();
    }
    if let Some(keys) = flags.get("keys") {
        schema["x-kubernetes-list-type"] = "map".into();
        schema["x-kubernetes-list-map-keys"] = keys.split(',').collect();
        if style == Style::Own {
            schema[MAY_REPEAT] = true.into();
        }
    }
    for (flag, key) in [
        ("patch", STRATEGY),
        ("by", MERGE_KEY),
        ("default", "default"),
    ] {
        if let Some(value) = flags.get(flag) {
            schema[key] = value.into();
        }
    }
    schema
}

fn of_item(item: Item, style: Style) -> Value {
    match item {
        Item::String => json!({"type": "string"}),
        Item::Bool => json!({"type": "boolean"}),
        Item::Int32 => json!({"type": "integer", "format": "int32"}),
        Item::Int64 => json!({"type": "integer", "format": "int64"}),
        Item::Float => json!({"type": "number", "format": "double"}),
        Item::Bytes => json!({"type": "string", "format": "byte"}),
        Item::Time | Item::MicroTime => json!({"type": "string", "format": "date-time"}),
        Item::Json => json!({"type": "object"}),
        Item::IntOrString => {
            let mut schema = text_or("integer", style);
            schema["format"] = "int-or-string".into();
            schema
        }
        Item::Quantity if style == Style::Own => text_or("number", style),
        Item::Quantity => reference(QUANTITY, style),
        Item::Struct(name) if style == Style::Own => reference(name, style),
        Item::Struct(name) => reference(&published_name(name), style),
    }
}

//! `GET /openapi/v2`: an OpenAPI document of version 2 with the built-in types.
//!
//! Other kinds are described for the [`Reader`] that asks.

use axum::body::Body;
use http::{HeaderMap, HeaderName, HeaderValue, Response, header};
use serde_json::{Map, Value, json};

use crate::discovery::schema_name;
use crate::kinds::Registry;
use crate::service::respond;
use crate::types::{self, schemas::Style};

const PROTOBUF: &str = "application/com.github.proto-openapi.spec.v2.v1.0+protobuf";
const TITLE: &str = "Krake";
/// The document's version. It never changes.
const VERSION: &str = "v1";

const METADATA: &str = "#/definitions/io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta";
const OPEN: &str = "x-kubernetes-preserve-unknown-fields";
/// The keywords that say how a value is divided among its managers.
const MERGING: [&str; 4] = [
    "default",
    "x-kubernetes-list-map-keys",
    "x-kubernetes-list-type",
    "x-kubernetes-map-type",
];

/// The clients that need different definitions of the kinds that are not built in.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reader {
    /// Validates a `v1` List. A definition allows everything, and so leaves its objects to the
    /// server, which checks more rules and suggests the field that was probably meant.
    Kubectl,
    /// Reads JSON, and replaces an object at each change unless it finds its fields. It reads the
    /// definitions of custom resources itself.
    Terraform,
    /// Compares fields with their managers. Its server-side diff ignores a field that is not
    /// described.
    Argo,
}

/// Answers in the format that the client accepts. kubectl only accepts protobuf.
pub(crate) fn answer(registry: &Registry, headers: &HeaderMap) -> Response<Body> {
    let has = |name: HeaderName, part: &str| {
        let text = headers.get(name).and_then(|value| value.to_str().ok());
        text.is_some_and(|text| text.contains(part))
    };
    let reader = match has(header::ACCEPT, "proto-openapi.spec.v2") {
        false => Reader::Terraform,
        true if has(header::USER_AGENT, "argocd") => Reader::Argo,
        true => Reader::Kubectl,
    };
    let definitions = definitions(registry, reader);
    if reader == Reader::Terraform {
        let info = json!({"title": TITLE, "version": VERSION});
        let mut document = json!({"swagger": "2.0", "info": info, "paths": {}});
        document["definitions"] = definitions.into();
        return respond(200, &document);
    }
    let mut response = Response::new(Body::from(document(&definitions)));
    response
        .headers_mut()
        .insert(header::CONTENT_TYPE, HeaderValue::from_static(PROTOBUF));
    response
}

fn definitions(registry: &Registry, reader: Reader) -> Map<String, Value> {
    let mut definitions = Map::new();
    for kind in registry.all() {
        if let Some(found) = types::of_kind(&kind.api_version(), &kind.kind) {
            types::schemas::publish(found, Style::V2, &mut definitions);
        } else {
            let gvk = json!([{"group": kind.group, "version": kind.version, "kind": kind.kind}]);
            let schema = kind.schema.as_ref().filter(|_| match reader {
                Reader::Kubectl => false,
                Reader::Terraform => !registry.is_defined(&kind),
                Reader::Argo => true,
            });
            let mut definition = schema.map_or_else(|| json!({}), |it| fields_of(it, reader));
            if reader == Reader::Argo {
                // It would fail on a field that a newer node has written.
                (definition["type"], definition[OPEN]) = ("object".into(), true.into());
                definition["properties"]["metadata"] = json!({"$ref": METADATA});
            }
            definition["x-kubernetes-group-version-kind"] = gvk;
            definitions.insert(schema_name(&kind), definition);
        }
    }
    definitions
}

/// The types and fields of a structural schema. Version 2 cannot describe a part of a value, so one
/// that may have unknown fields gets no type.
fn fields_of(schema: &Value, reader: Reader) -> Value {
    let is_open = |schema: &Value| schema[OPEN] == true && reader != Reader::Argo;
    if is_open(schema) || is_open(&schema["items"]) || !schema["type"].is_string() {
        return json!({});
    }
    let mut plain = json!({"type": schema["type"]});
    if let Some(Value::Object(properties)) = schema.get("properties") {
        let each = properties.iter();
        let each = each.map(|(name, inner)| (name.clone(), fields_of(inner, reader)));
        plain["properties"] = Value::Object(each.collect());
    } else if let Some(keyword) = ["items", "additionalProperties"]
        .into_iter()
        .find(|keyword| schema[keyword].is_object())
    {
        plain[keyword] = fields_of(&schema[keyword], reader);
    }
    for keyword in MERGING.into_iter().filter(|_| reader == Reader::Argo) {
        if let Some(value) = schema.get(keyword) {
            plain[keyword] = value.clone();
        }
    }
    plain
}

/// Encodes the message `openapi.v2.Document` (github.com/google/gnostic-models,
/// `openapiv2/OpenAPIv2.proto`) with fields 1 `swagger`, 2 `info` (1 `title`, 2 `version`), 8
/// `paths` and 9 `definitions`.
fn document(definitions: &Map<String, Value>) -> Vec<u8> {
    let info = [text(1, TITLE), text(2, VERSION)].concat();
    [
        text(1, "2.0"),
        field(2, &info),
        field(8, &[]),
        field(9, &named_schemas(definitions)),
    ]
    .concat()
}

/// Encodes `Definitions` or `Properties`: a list of names with schemas.
fn named_schemas(schemas: &Map<String, Value>) -> Vec<u8> {
    let entries = schemas.iter();
    let entries = entries.map(|(name, value)| field(1, &named(name, &schema(value))));
    entries.collect::<Vec<_>>().concat()
}

fn named(name: &str, content: &[u8]) -> Vec<u8> {
    [text(1, name), field(2, content)].concat()
}

/// Encodes a `Schema`. It has only the keywords that [`types::schemas`] uses.
fn schema(schema_json: &Value) -> Vec<u8> {
    // An `Any` holds YAML, and JSON is valid YAML.
    let any = |value: &Value| text(2, &value.to_string());
    let mut bytes = Vec::new();
    for (keyword, value) in schema_json.as_object().into_iter().flatten() {
        bytes.extend(match (keyword.as_str(), value) {
            ("$ref", Value::String(name)) => text(1, name),
            ("format", Value::String(name)) => text(2, name),
            ("default", _) => field(5, &any(value)),
            ("additionalProperties", _) => field(21, &field(1, &schema(value))),
            ("type", Value::String(name)) => field(22, &text(1, name)),
            ("items", _) => field(23, &field(1, &schema(value))),
            ("properties", Value::Object(schemas)) => field(25, &named_schemas(schemas)),
            (extension, _) => field(31, &named(extension, &any(value))),
        });
    }
    bytes
}

fn text(number: usize, text: &str) -> Vec<u8> {
    field(number, text.as_bytes())
}

/// Encodes a field with a length.
fn field(number: usize, content: &[u8]) -> Vec<u8> {
    /// The wire type of fields that contain their length.
    const WITH_LENGTH: usize = 2;
    let mut bytes = Vec::with_capacity(content.len() + 6);
    for mut varint in [number << 3 | WITH_LENGTH, content.len()] {
        while varint >= 0x80 {
            bytes.push(varint as u8 | 0x80);
            varint >>= 7;
        }
        bytes.push(varint as u8);
    }
    bytes.extend_from_slice(content);
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_document_is_the_message_that_kubectl_reads() {
        // The output of `protoc --encode=openapi.v2.Document`.
        let wanted = b"\x0a\x032.0\x12\x0b\x0a\x05Krake\x12\x02v1\x42\x00\x4a\x00";
        assert_eq!(document(&Map::new()), wanted);
        assert_eq!(field(25, &[0; 300])[..4], [0xca, 0x01, 0xac, 0x02]);
    }

    #[test]
    fn argo_learns_how_each_field_is_divided_among_its_managers() {
        let list = json!({"type": "array", "x-kubernetes-list-type": "atomic",
            "items": {"type": "object", OPEN: true}});
        let spec = json!({"type": "object", "properties": {"all": list}});
        assert_eq!(
            fields_of(&spec, Reader::Terraform)["properties"]["all"],
            json!({})
        );
        assert_eq!(
            fields_of(&spec, Reader::Argo)["properties"]["all"],
            json!({"type": "array", "x-kubernetes-list-type": "atomic", "items": {"type": "object"}})
        );
    }
}

//! Derives Kubernetes schemas from Rust types.

use schemars::JsonSchema;
use schemars::generate::SchemaSettings;
use serde_json::{Map, Value};

/// The schema of `T` in the form that Kubernetes requires for custom resources (a "structural
/// schema"). Doc comments become descriptions.
///
/// Optional fields are not `nullable`, because the API removes null values, as Kubernetes does.
pub fn structural_schema<T: JsonSchema>() -> Value {
    let settings = SchemaSettings::draft2020_12().with(|settings| {
        settings.meta_schema = None;
        settings.inline_subschemas = true;
    });
    let schema = settings.into_generator().into_root_schema_for::<T>();
    let mut schema = schema.to_value();
    simplify(&mut schema);
    schema
}

/// Turns a schema from `schemars`, and all schemas inside it, into the form of Kubernetes.
fn simplify(schema: &mut Value) {
    let Some(map) = schema.as_object_mut() else {
        return;
    };
    drop_null(map);
    if let Some(Value::String(description)) = map.get_mut("description") {
        *description = unwrap_lines(description);
    }
    merge_variants(map);
    map.remove("title");
    map.remove("format");
    // The API refuses unknown fields anyway, and Kubernetes does not allow this beside
    // `properties`.
    if map.get("additionalProperties") == Some(&Value::Bool(false)) {
        map.remove("additionalProperties");
    }
    for keyword in ["items", "additionalProperties"] {
        if let Some(inner) = map.get_mut(keyword) {
            simplify(inner);
        }
    }
    if let Some(Value::Object(properties)) = map.get_mut("properties") {
        properties.values_mut().for_each(simplify);
    }
}

/// Turns "this or null", as `schemars` describes an `Option`, into "this".
fn drop_null(map: &mut Map<String, Value>) {
    if let Some(Value::Array(types)) = map.get_mut("type") {
        types.retain(|name| name != "null");
        if let [only] = &types[..] {
            let only = only.clone();
            map.insert("type".to_owned(), only);
        }
    }
    if let Some(Value::Array(values)) = map.get_mut("enum") {
        values.retain(|value| !value.is_null());
    }
    if let Some(Value::Array(choices)) = map.get_mut("anyOf") {
        choices.retain(|choice| choice["type"] != "null");
        if let [Value::Object(only)] = &mut choices[..] {
            let only = std::mem::take(only);
            map.remove("anyOf");
            for (keyword, value) in only {
                // The description of the field is more specific than that of its type.
                map.entry(keyword).or_insert(value);
            }
        }
    }
}

/// Turns an enum whose variants have descriptions into a list of values. The descriptions move to
/// that of the enum, in the format of Kubernetes' own schemas.
fn merge_variants(map: &mut Map<String, Value>) {
    let Some(Value::Array(variants)) = map.get("oneOf") else {
        return;
    };
    let values: Option<Vec<Value>> = variants.iter().map(|v| v.get("const").cloned()).collect();
    let Some(values) = values else {
        return;
    };
    let mut description = match map.get("description") {
        Some(Value::String(description)) => format!("{description}\n\n"),
        _ => String::new(),
    };
    description.push_str("Possible enum values:");
    for variant in variants {
        let text = variant["description"].as_str().unwrap_or_default();
        description.push_str(&format!(
            "\n - `{}`: {}",
            variant["const"],
            unwrap_lines(text)
        ));
    }
    map.remove("oneOf");
    map.insert("type".to_owned(), "string".into());
    map.insert("enum".to_owned(), values.into());
    map.insert("description".to_owned(), description.into());
}

/// Joins the lines of each paragraph, which are wrapped in the source file.
fn unwrap_lines(text: &str) -> String {
    let paragraphs = text.split("\n\n").map(|lines| lines.replace('\n', " "));
    paragraphs.collect::<Vec<_>>().join("\n\n")
}

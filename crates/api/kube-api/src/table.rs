//! Tables (`meta.k8s.io/v1` Table): the output of `kubectl get`.

use jiff::{Timestamp, Unit};
use serde_json::{Value, json};

use crate::kinds::{Column, Kind};

/// The most bytes of a column's path, which is parsed for each cell.
const PATH_BYTES_MAX: usize = 1024;
/// How often a column's path may have each of these signs. The parser recurses and backtracks at
/// the first two, and the others multiply the values that are visited.
const SIGNS_MAX: [(&str, usize); 5] = [("(", 4), ("?", 4), (",", 4), ("..", 1), ("$", 1)];

/// What a row contains of its object, besides the cells.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Include {
    /// Nothing.
    None,
    /// The object's metadata.
    Metadata,
    /// The complete object.
    Object,
}

/// Reduces an object to its metadata.
pub fn metadata_of(object: &Value) -> Value {
    json!({
        "kind": "PartialObjectMetadata",
        "apiVersion": "meta.k8s.io/v1",
        "metadata": object.get("metadata").cloned().unwrap_or_default(),
    })
}

/// A table without its metadata and rows.
pub fn head(kind: &Kind) -> Value {
    let mut definitions = vec![json!({
        "name": "Name", "type": "string", "format": "name", "description": "Name of the object", "priority": 0
    })];
    definitions.extend(kind.columns.iter().map(|column| {
        json!({
            "name": column.name,
            "type": column.kind,
            "format": "",
            "description": column.description,
            "priority": column.priority,
        })
    }));
    json!({
        "kind": "Table",
        "apiVersion": "meta.k8s.io/v1",
        "columnDefinitions": definitions,
    })
}

/// A row with one object.
pub fn row(kind: &Kind, object: &Value, include: Include, now: Timestamp) -> Value {
    let name = object.pointer("/metadata/name");
    let mut cells = vec![name.cloned().unwrap_or_default()];
    cells.extend(kind.columns.iter().map(|column| cell(column, object, now)));
    let mut row = json!({"cells": cells});
    row["object"] = match include {
        Include::None => Value::Null,
        Include::Metadata => metadata_of(object),
        Include::Object => object.clone(),
    };
    row
}

/// A table with one object, as of now.
pub fn of_one(kind: &Kind, object: &Value, include: Include) -> Value {
    let mut table = head(kind);
    table["metadata"] = match object.pointer("/metadata/resourceVersion") {
        Some(revision) => json!({"resourceVersion": revision}),
        None => json!({}),
    };
    table["rows"] = vec![row(kind, object, include, Timestamp::now())].into();
    table
}

fn cell(column: &Column, object: &Value, now: Timestamp) -> Value {
    if let Some(compute) = column.compute {
        return (compute.0)(object);
    }
    let found = lookup(object, &column.json_path);
    if column.kind == "date" {
        let text = found
            .first()
            .and_then(|value| value.as_str().map(ToOwned::to_owned));
        return text
            .and_then(|text| text.parse::<Timestamp>().ok())
            .map_or(Value::Null, |time| age(time, now).into());
    }
    match (column.kind.as_str(), &found[..]) {
        (_, [] | [Value::Null]) => Value::Null,
        ("integer" | "number", [one, ..]) => Some(one.clone())
            .filter(Value::is_number)
            .unwrap_or_default(),
        ("boolean", [one, ..]) => Some(one.clone())
            .filter(Value::is_boolean)
            .unwrap_or_default(),
        (_, many) => many.iter().map(plain).collect::<Vec<_>>().join(",").into(),
    }
}

fn plain(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Array(items) => items.iter().map(plain).collect::<Vec<_>>().join(","),
        other => other.to_string(),
    }
}

/// All values at a path in the notation of `additionalPrinterColumns`: `.a.b[0].c`, `.a\.b`,
/// `.a[*].b`, `.a[?(@.type=="Ready")].status`. A path that is invalid or too complex finds nothing.
pub fn lookup(object: &Value, path: &str) -> Vec<Value> {
    use jsonpath_rust::JsonPath;
    let is_exceeded = |&(sign, most): &(&str, usize)| path.matches(sign).count() > most;
    if path.len() > PATH_BYTES_MAX || SIGNS_MAX.iter().any(is_exceeded) {
        return Vec::new();
    }
    let query = format!("${}", escape(path));
    object
        .query(&query)
        .map(|found| found.into_iter().cloned().collect())
        .unwrap_or_default()
}

/// Replaces keys with an escaped dot by quoted keys.
fn escape(path: &str) -> String {
    if !path.contains('\\') {
        return path.to_owned();
    }
    let marked = path.replace("\\.", "\u{1}");
    marked
        .split('.')
        .map(|part| {
            if part.contains('\u{1}') {
                format!("['{}']", part.replace('\u{1}', "."))
            } else if part.is_empty() {
                String::new()
            } else {
                format!(".{part}")
            }
        })
        .collect()
}

/// Formats an age as kubectl does: `5s`, `3m20s`, `7h`, `2d4h`, `40d`.
pub fn age(time: Timestamp, now: Timestamp) -> String {
    let seconds = now.as_second().saturating_sub(time.as_second()).max(0);
    let (minutes, hours, days) = (seconds / 60, seconds / 3600, seconds / 86_400);
    if seconds < 120 {
        format!("{seconds}s")
    } else if minutes < 10 && seconds % 60 != 0 {
        format!("{minutes}m{}s", seconds % 60)
    } else if minutes < 180 {
        format!("{minutes}m")
    } else if hours < 8 && minutes % 60 != 0 {
        format!("{hours}h{}m", minutes % 60)
    } else if hours < 48 {
        format!("{hours}h")
    } else if days < 8 && hours % 24 != 0 {
        format!("{days}d{}h", hours % 24)
    } else if days < 730 {
        format!("{days}d")
    } else {
        format!("{}y", days / 365)
    }
}

/// Formats a time as Kubernetes does: RFC 3339 with whole seconds.
pub fn whole_seconds(now: Timestamp) -> String {
    let round = now
        .round(
            jiff::TimestampRound::new()
                .smallest(Unit::Second)
                .mode(jiff::RoundMode::Trunc),
        )
        .unwrap_or(now);
    round.to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_find_what_columns_name() {
        let object = json!({"metadata": {"labels": {"a.b/c": "x"}}, "spec": {"list": [{"n": 1}, {"n": 2}]},
            "status": {"conditions": [{"type": "Ready", "status": "True"}, {"type": "Synced", "status": "False"}]}});
        assert_eq!(lookup(&object, ".spec.list[1].n"), [json!(2)]);
        assert_eq!(lookup(&object, ".spec.list[*].n"), [json!(1), json!(2)]);
        assert_eq!(
            lookup(&object, ".status.conditions[?(@.type==\"Ready\")].status"),
            [json!("True")]
        );
        assert_eq!(lookup(&object, ".metadata.labels.a\\.b/c"), [json!("x")]);
        assert!(lookup(&object, ".nothing.here").is_empty());
    }

    #[test]
    fn ages_read_as_kubectls() {
        let now = Timestamp::from_second(10_000_000).unwrap();
        let ago = |seconds: i64| age(Timestamp::from_second(10_000_000 - seconds).unwrap(), now);
        assert_eq!(ago(5), "5s");
        assert_eq!(ago(200), "3m20s");
        assert_eq!(ago(3600), "60m");
        assert_eq!(ago(4 * 3600 + 60), "4h1m");
        assert_eq!(ago(3 * 86_400 + 7200), "3d2h");
        assert_eq!(ago(40 * 86_400), "40d");
    }
}

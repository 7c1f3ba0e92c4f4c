//! What placement reads from a Site.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::place::Position;

/// The labels that constraints can name.
pub fn labels_of(object: &Value) -> BTreeMap<String, String> {
    let text = |pointer: &str| object.pointer(pointer).and_then(Value::as_str);
    let location = |field: &str| {
        text(&format!("/spec/location/{field}"))
            .filter(|value| !value.is_empty())
            .map(ToOwned::to_owned)
    };
    let name = text("/metadata/name").unwrap_or_default();
    let mut labels: BTreeMap<String, String> =
        BTreeMap::from([("site".to_owned(), name.to_owned())]);
    // Constraints can name a site's location like any label, and the country as `location`, too.
    for (label, field) in [
        ("country", "country"),
        ("location", "country"),
        ("place", "place"),
        ("grid-zone", "gridZone"),
    ] {
        if let Some(value) = location(field) {
            labels.insert(label.to_owned(), value);
        }
    }
    if let Some(operator) = text("/spec/operator") {
        labels.insert("operator".to_owned(), operator.to_owned());
    }
    let own = object["spec"]["labels"].as_object();
    for (key, value) in own.into_iter().flatten() {
        if let Some(value) = value.as_str() {
            labels.insert(key.clone(), value.to_owned());
        }
    }
    labels
}

/// Where a site is. An operator who sets no coordinates has zeros in the record.
pub fn position_of(site: &Value) -> Option<Position> {
    let location = site.pointer("/spec/location")?;
    let degrees = |field: &str| location.get(field).and_then(Value::as_f64).unwrap_or(0.0);
    let position = Position {
        latitude: degrees("latitude"),
        longitude: degrees("longitude"),
    };
    if position.latitude != 0.0 || position.longitude != 0.0 {
        return Some(position);
    }
    Position::of_country(location.get("country")?.as_str()?)
}

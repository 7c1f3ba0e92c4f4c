//! What placement reads from a Site.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::place::Position;

/// The member states of the European Union, and those of its regions that have their own code.
const EU: [&str; 34] = [
    "AT", "BE", "BG", "CY", "CZ", "DE", "DK", "EE", "ES", "FI", "FR", "GR", "HR", "HU", "IE", "IT",
    "LT", "LU", "LV", "MT", "NL", "PL", "PT", "RO", "SE", "SI", "SK", "AX", "GF", "GP", "MF", "MQ",
    "RE", "YT",
];

/// The labels that constraints can name.
pub fn labels_of(object: &Value) -> BTreeMap<String, String> {
    with_derived(stated_labels(object))
}

/// Adds `eu`, unless an operator has set it. A backend's labels must be among `labels` already,
/// because it may be in another country than its site.
pub fn with_derived(mut labels: BTreeMap<String, String>) -> BTreeMap<String, String> {
    if let Some(country) = labels.get("country") {
        let is_member = EU.iter().any(|code| code.eq_ignore_ascii_case(country));
        (labels.entry("eu".to_owned())).or_insert_with(|| is_member.to_string());
    }
    labels
}

/// The labels of a site without those of [`with_derived`].
pub fn stated_labels(object: &Value) -> BTreeMap<String, String> {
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn eu_follows_from_the_effective_country_unless_an_operator_sets_it() {
        for (country, labels, eu) in [
            ("DE", json!({}), Some("true")),
            ("de", json!({}), Some("true")),
            ("NO", json!({}), Some("false")),
            ("", json!({}), None),
            ("DE", json!({"country": "CH"}), Some("false")),
            ("NO", json!({"eu": "eea"}), Some("eea")),
        ] {
            let site = json!({"spec": {"location": {"country": country}, "labels": labels}});
            assert_eq!(labels_of(&site).get("eu").map(String::as_str), eu, "{site}");
        }
    }
}

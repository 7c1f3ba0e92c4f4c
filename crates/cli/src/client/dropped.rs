//! The rules that an apply removes because it does not repeat them.

use serde_json::Value;

/// Adds the values of `before` that `after` lacks. A changed number or word is not dropped.
fn find(path: &str, before: &Value, after: &Value, found: &mut Vec<String>) {
    let mut add = |value: &Value| {
        let text = value
            .as_str()
            .map_or_else(|| value.to_string(), str::to_owned);
        found.push(format!("`{text:.100}` ({path})"));
    };
    match (before, after) {
        (Value::Object(fields), _) if !fields.is_empty() => {
            for (key, value) in fields {
                find(&format!("{path}.{key}"), value, &after[key], found);
            }
        }
        (Value::Array(old), Value::Array(new)) => old
            .iter()
            .filter(|one| (one.is_string() || new.len() < old.len()) && !new.contains(one))
            .for_each(add),
        (Value::Array(old), _) => old.iter().for_each(add),
        (old, Value::Null) if !old.is_null() => add(old),
        _ => {}
    }
}

/// The warning for a spec that lacks rules of the previous one.
pub(super) fn rules(before: &Value, after: &Value) -> Option<String> {
    let mut found = Vec::new();
    for key in ["placement", "migration", "failover", "standby", "expose"] {
        find(
            &format!("spec.{key}"),
            &before[key],
            &after[key],
            &mut found,
        );
    }
    (!found.is_empty()).then(|| {
        format!(
            "this drops {}. To keep a rule, repeat it in each apply",
            found.join(", ")
        )
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_missing_rules_are_named() {
        let spec = |require: &[&str], weight| json!({"placement": {"require": require, "weights": {"price": weight}}});
        let before = spec(&["country = DE"], 1);
        assert_eq!(rules(&before, &spec(&["a = b", "country = DE"], 2)), None);
        for after in [json!({}), spec(&["a = b"], 1)] {
            assert!(
                rules(&before, &after)
                    .unwrap()
                    .contains("drops `country = DE` (spec.placement.require)")
            );
        }
    }
}

//! Label and field selectors.

mod fields;
mod paths;

use std::collections::BTreeSet;

use serde_json::Value;

pub use self::fields::FieldSelector;
pub use self::paths::FIELDS;
use crate::error::ApiError;
use crate::metadata;

/// The most terms of a selector. Each is checked for each object of a list or a watch.
const TERMS_MAX: usize = 1000;

fn limited<T>(terms: Vec<T>) -> Result<Vec<T>, ApiError> {
    if terms.len() > TERMS_MAX {
        return Err(ApiError::bad_request(format!(
            "the selector has {} terms, the limit is {TERMS_MAX}: use a label with `in (…)` or `notin (…)`",
            terms.len()
        )));
    }
    Ok(terms)
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Requirement {
    In(String, BTreeSet<String>),
    NotIn(String, BTreeSet<String>),
    Exists(String),
    Greater(String, i64),
    Less(String, i64),
    Absent(String),
}

/// A label selector, such as `app=web,tier in (a,b),!old`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LabelSelector(Vec<Requirement>);

impl LabelSelector {
    /// Whether the selector matches every object.
    pub const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Parses the query parameter `labelSelector`.
    ///
    /// # Errors
    /// 400 with the part that is wrong.
    pub fn parse(text: &str) -> Result<Self, ApiError> {
        if text.trim().is_empty() {
            return Ok(Self::default());
        }
        limited(split_outside_parentheses(text))?
            .into_iter()
            .map(str::trim)
            .map(requirement)
            .collect::<Result<_, _>>()
            .map(Self)
    }

    /// The labels that all matching objects have.
    pub fn required(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().filter_map(|requirement| match requirement {
            Requirement::In(key, values) if values.len() == 1 => Some((&**key, &**values.first()?)),
            _ => None,
        })
    }

    /// Whether an object's labels match.
    pub fn matches(&self, object: &Value) -> bool {
        let number = |label: Option<&str>| label.and_then(|text| text.parse::<i64>().ok());
        let label = |key: &str| {
            object
                .get("metadata")
                .and_then(|m| m.get("labels"))
                .and_then(|l| l.get(key))
                .and_then(Value::as_str)
        };
        self.0.iter().all(|requirement| match requirement {
            Requirement::In(key, values) => label(key).is_some_and(|value| values.contains(value)),
            Requirement::NotIn(key, values) => {
                label(key).is_none_or(|value| !values.contains(value))
            }
            Requirement::Exists(key) => label(key).is_some(),
            Requirement::Greater(key, bound) => number(label(key)).is_some_and(|n| n > *bound),
            Requirement::Less(key, bound) => number(label(key)).is_some_and(|n| n < *bound),
            Requirement::Absent(key) => label(key).is_none(),
        })
    }
}

fn split_outside_parentheses(text: &str) -> Vec<&str> {
    let (mut depth, mut start, mut parts) = (0_i32, 0, Vec::new());
    for (at, c) in text.char_indices() {
        match c {
            '(' => depth += 1,
            ')' => depth -= 1,
            ',' if depth == 0 => {
                parts.push(&text[start..at]);
                start = at + 1;
            }
            _ => {}
        }
    }
    parts.push(&text[start..]);
    parts
}

fn requirement(part: &str) -> Result<Requirement, ApiError> {
    let wrong = || ApiError::bad_request(format!("unable to parse requirement: `{part}`"));
    let key = |text: &str| {
        let text = text.trim();
        let good = metadata::is_key(text);
        if good {
            Ok(text.to_owned())
        } else {
            Err(wrong())
        }
    };
    let value = |text: &str| {
        let text = text.trim();
        if text.is_empty() || metadata::is_word(text) {
            Ok(text.to_owned())
        } else {
            Err(wrong())
        }
    };
    if let Some(rest) = part.strip_prefix('!') {
        return Ok(Requirement::Absent(key(rest)?));
    }
    if let Some(open) = part.find('(') {
        let list = part[open + 1..].strip_suffix(')').ok_or_else(wrong)?;
        let values = list.split(',').map(value).collect::<Result<_, _>>()?;
        let words: Vec<&str> = part[..open].split_whitespace().collect();
        return match &words[..] {
            [name, "in"] => Ok(Requirement::In(key(name)?, values)),
            [name, "notin"] => Ok(Requirement::NotIn(key(name)?, values)),
            _ => Err(wrong()),
        };
    }
    if let Some((name, text)) = part.split_once("!=") {
        return Ok(Requirement::NotIn(key(name)?, [value(text)?].into()));
    }
    if let Some((name, text)) = part.split_once("==").or_else(|| part.split_once('=')) {
        return Ok(Requirement::In(key(name)?, [value(text)?].into()));
    }
    let number = |text: &str| text.trim().parse::<i64>().map_err(|_| wrong());
    if let Some((name, bound)) = part.split_once('>') {
        return Ok(Requirement::Greater(key(name)?, number(bound)?));
    }
    if let Some((name, bound)) = part.split_once('<') {
        return Ok(Requirement::Less(key(name)?, number(bound)?));
    }
    Ok(Requirement::Exists(key(part)?))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn label_selectors_follow_kubernetes() {
        let object = json!({"metadata": {"labels": {"app": "web", "tier": "a"}}});
        let matches = |text: &str| LabelSelector::parse(text).unwrap().matches(&object);
        for text in [
            "app=web",
            "app==web,tier!=b",
            "tier in (a, b)",
            "app",
            "!old",
            "old!=x",
            "x notin (a)",
            "",
        ] {
            assert!(matches(text), "{text}");
        }
        for text in ["app=x", "!app", "old", "tier notin (a,b)", "x in (a)"] {
            assert!(!matches(text), "{text}");
        }
        for text in ["tier in a", "app in (a", "=x", "a b"] {
            assert!(LabelSelector::parse(text).is_err(), "{text}");
        }
    }
}

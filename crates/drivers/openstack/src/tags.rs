//! A mark as the tags of a stack. A tag has at most 80 characters, no comma, and no order.

use serde_json::Value;

use crate::{items, text};

const PREFIX: &str = "krake.";
const CHUNK: usize = 68;

/// The tags, joined by commas as Heat takes them.
pub(crate) fn encode(mark: &str) -> String {
    let escaped = mark
        .replace('%', "%25")
        .replace(',', "%2C")
        .replace(' ', "%20");
    let escaped: Vec<char> = escaped.chars().collect();
    let tags = escaped
        .chunks(CHUNK)
        .enumerate()
        .map(|(index, chunk)| format!("{PREFIX}{index}={}", String::from_iter(chunk)));
    Vec::from_iter(tags).join(",")
}

pub(crate) fn decode(tags: &Value) -> Option<String> {
    let chunks = items(tags).iter().filter_map(|tag| {
        let (index, chunk) = text(tag).strip_prefix(PREFIX)?.split_once('=')?;
        Some((index.parse::<u32>().ok()?, chunk))
    });
    let escaped: String = std::collections::BTreeMap::from_iter(chunks)
        .into_values()
        .collect();
    (!escaped.is_empty()).then(|| {
        escaped
            .replace("%20", " ")
            .replace("%2C", ",")
            .replace("%25", "%")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mark_survives_any_order_and_other_tags() {
        let mark = r#"{"a": "%2C ü",}"#.repeat(300);
        let encoded = encode(&mark);
        let tags: Vec<&str> = encoded.split(',').rev().chain(["billing"]).collect();
        assert!(tags.iter().all(|tag| tag.chars().count() <= 80));
        assert_eq!(decode(&tags.into()), Some(mark));
        assert_eq!(decode(&Value::Null), None);
    }
}

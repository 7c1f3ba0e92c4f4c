//! Finds names of Services that contain their namespace. A site has another name for the namespace,
//! so these do not resolve there.

use std::collections::BTreeSet;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

/// The most names that are reported for one object.
const NAMES_MAX: usize = 3;

/// A warning for each name such as `db.shop.svc.cluster.local` in an object of namespace `shop`.
pub fn warnings(object: &Value, namespace: &str) -> Vec<String> {
    let (mut names, infix) = (BTreeSet::new(), format!(".{namespace}.svc"));
    let mut note = |text: &str| {
        let is_inner = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '.';
        for name in text.split(|c| !is_inner(c)) {
            if let Some((short, rest)) = name.split_once(&infix)
                && (rest.is_empty() || rest.starts_with('.'))
                && !short.trim_matches('.').is_empty()
            {
                names.insert((name.to_owned(), short.to_owned()));
            }
        }
    };
    for part in ["spec", "data", "stringData"] {
        let is_encoded = part == "data" && object["kind"] == "Secret";
        texts(&object[part], &mut |text| match is_encoded {
            true => note(&String::from_utf8_lossy(
                &STANDARD.decode(text).unwrap_or_default(),
            )),
            false => note(text),
        });
    }
    let warn = |(name, short): (String, String)| {
        format!(
            "`{name}` resolves only at sites that call the namespace `{namespace}`, too; by default it is `krake-{namespace}` there. Write `{short}`, which resolves everywhere"
        )
    };
    names.into_iter().take(NAMES_MAX).map(warn).collect()
}

fn texts(value: &Value, found: &mut impl FnMut(&str)) {
    match value {
        Value::String(text) => found(text),
        Value::Array(items) => items.iter().for_each(|item| texts(item, found)),
        Value::Object(fields) => fields.values().for_each(|field| texts(field, found)),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_full_names_of_the_own_namespace_are_named() {
        let text = "pg://u:p@db-0.db.shop.svc.cluster.local:5432 api.other.svc db.shop.svcs db";
        let secret = json!({"kind": "Secret", "data": {"url": STANDARD.encode(text)}});
        let found = warnings(&secret, "shop");
        assert_eq!(found.len(), 1, "{found:?}");
        assert!(found[0].starts_with("`db-0.db.shop.svc.cluster.local` resolves only"));
        assert!(found[0].contains("Write `db-0.db`"));
    }
}

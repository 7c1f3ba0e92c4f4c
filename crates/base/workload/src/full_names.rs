//! Finds the *full names* in manifests: names of Services that contain a namespace, such as
//! `db.shop` and `db-0.db.shop.svc.cluster.local`. They resolve only at sites where that namespace
//! has its real name.

use std::collections::BTreeSet;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use krake_model::Viewed as _;
use serde_json::Value;

use crate::calls::calls;
use crate::encrypted::{NOTE, is_encrypted};

/// The most names that are remembered of one object or one application.
const NAMES_MAX: usize = 256;
/// The most names about which one write is warned.
const WARNINGS_MAX: usize = 5;

/// A name with a namespace in it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct FullName {
    /// The whole name.
    pub text: String,
    /// The part before the namespace. It is empty if a variable stands there.
    pub short: String,
    /// The namespace.
    pub namespace: String,
}

impl FullName {
    /// Reads a word. `is_service` says whether a namespace has a Service: without `.svc`, a name
    /// may also be that of a file or of a public host.
    fn read(word: &str, is_service: &impl Fn(&str, &str) -> bool) -> Option<Self> {
        let text = word.trim_end_matches('.');
        let labels: Vec<&str> = text.split('.').collect();
        let (namespace, short) = match labels.iter().rposition(|label| *label == "svc") {
            Some(at) if at >= 2 => labels[..at].split_last()?,
            _ => labels.split_last().filter(|(namespace, short)| {
                matches!(short, [service] | [_, service] if is_service(namespace, service))
            })?,
        };
        let short = short.join(".").trim_matches('.').to_owned();
        // Every cluster has this Service, and no namespace of the federation.
        let is_api = (&*short, *namespace) == ("kubernetes", "default");
        (!is_api && !namespace.is_empty()).then(|| Self {
            text: text.to_owned(),
            short,
            namespace: (*namespace).to_owned(),
        })
    }
}

/// The full names in objects. One without `.svc` counts if it is used as a host, or names a Service.
/// `is_service` takes a namespace and a name, and knows the Services that are not among the objects.
pub fn find(objects: &[Value], is_service: impl Fn(&str, &str) -> bool) -> BTreeSet<FullName> {
    let services = objects.iter().filter(|one| one["kind"] == "Service");
    let services: BTreeSet<&str> = services
        .filter_map(|service| service.view().try_name())
        .collect();
    // A Service may be written after its clients, or by another application.
    let hosts = calls(objects, "");
    let is_host = |of: &str, name: &str| {
        let mut sure = hosts.iter().filter(|call| !call.is_doubtful);
        sure.any(|call| call.namespace == of && call.service == name)
    };
    let is_service =
        |of: &str, name: &str| services.contains(name) || is_host(of, name) || is_service(of, name);
    let mut names = BTreeSet::new();
    let mut note = |text: &str| {
        let is_inner = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '.';
        for word in text.split(|c| !is_inner(c)) {
            if word.contains('.') && names.len() < NAMES_MAX {
                names.extend(FullName::read(word, &is_service));
            }
        }
    };
    for object in objects {
        if is_encrypted(object) {
            texts(&object[NOTE]["services"], &mut note);
            continue;
        }
        for part in ["spec", "data", "stringData"] {
            let is_encoded = part == "data" && object["kind"] == "Secret";
            texts(&object[part], &mut |text| match is_encoded {
                true => note(&String::from_utf8_lossy(
                    &STANDARD.decode(text).unwrap_or_default(),
                )),
                false => note(text),
            });
        }
    }
    names
}

/// A warning for each name of `namespace`, which does not have its real name at `sites`.
pub fn warnings(names: &BTreeSet<FullName>, namespace: &str, sites: &str) -> Vec<String> {
    let own = names.iter().filter(|name| name.namespace == namespace);
    let warn = |FullName { text, short, .. }: &FullName| {
        let advice = match &**short {
            "" => "Leave the namespace out".to_owned(),
            short => format!("Write `{short}`, which resolves everywhere"),
        };
        format!(
            "`{text}` resolves only at sites that call the namespace `{namespace}`, too; by default it is `krake-{namespace}` at {sites}. {advice}"
        )
    };
    own.take(WARNINGS_MAX).map(warn).collect()
}

fn texts(value: &Value, found: &mut impl FnMut(&str)) {
    match value {
        Value::String(text) => found(text),
        Value::Array(items) => items.iter().for_each(|item| texts(item, found)),
        // An Ingress has public names, and an image the name of a registry.
        Value::Object(fields) => (fields.iter())
            .filter(|(key, _)| !["image", "rules", "tls"].contains(&key.as_str()))
            .for_each(|(_, field)| texts(field, found)),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn warned(objects: &[Value]) -> Vec<String> {
        warnings(&find(objects, |_, _| false), "shop", "oslo")
    }

    #[test]
    fn only_full_names_of_the_own_namespace_are_named() {
        let text = "pg://u:p@db-0.db.shop.svc.cluster.local:5432 api.other.svc db.shop.svcs db";
        let secret = json!({"kind": "Secret", "data": {"url": STANDARD.encode(text)}});
        let found = warned(&[secret]);
        assert_eq!(found.len(), 1, "{found:?}");
        assert!(found[0].starts_with("`db-0.db.shop.svc.cluster.local` resolves only"));
        assert!(found[0].contains("at oslo. Write `db-0.db`"));
    }

    #[test]
    fn a_name_without_svc_counts_if_it_is_that_of_a_service() {
        let service = json!({"kind": "Service", "metadata": {"name": "till"}});
        let found = |text: &str| {
            let objects = [
                service.clone(),
                json!({"kind": "ConfigMap", "data": {"key": text}}),
            ];
            let names = find(&objects, |of, name| (of, name) == ("shop", "db"));
            let names = names.into_iter().filter(|name| name.namespace != "yaml");
            Vec::from_iter(names.map(|name| format!("{}/{}", name.namespace, name.short)))
        };
        for (text, expected) in [
            ("http://till.shop.svc.cluster.local:80/x", "shop/till"),
            ("a,till.shop.svc", "shop/till"),
            ("till.shop:80", "shop/till"),
            ("redis://cache.shop", "shop/cache"),
            ("db-0.db.shop.", "shop/db-0.db"),
            ("$(POD).till.shop.svc", "shop/till"),
            ("${SERVICE}.shop.svc.cluster.local", "shop/"),
        ] {
            assert_eq!(found(text), [expected], "{text}");
        }
        let others = "till example.shop till.shop.example.org kubernetes.default.svc till.yaml .";
        assert_eq!(found(others), [""; 0]);
    }
}

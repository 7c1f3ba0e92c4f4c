//! What all nodes can read of a manifest whose secret values are encrypted: its [`Note`].

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::calls::{Call, PREFIX, calls};
use crate::full_names;
use crate::services::{named_hosts, settings};

/// The field of a manifest, a patch or a plain Secret that has its [`Note`].
pub const NOTE: &str = krake_model::keys::ENCRYPTED;

/// What the encrypting node stores beside the values.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Note {
    /// The application whose key opens them.
    pub key: String,
    /// The digests that were in use before the values were encrypted, by the present ones. They
    /// keep encryption from making a new revision. New values have none, so that no digest confirms
    /// a guess.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub digests: BTreeMap<String, String>,
    /// For each key of a Secret, a text with only the Services that its value names.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub services: BTreeMap<String, String>,
}

impl Note {
    /// The note of a manifest.
    pub fn of(manifest: &Value) -> Option<Self> {
        Self::deserialize(manifest.get(NOTE)?).ok()
    }
}

/// Whether the secret values of a manifest are encrypted.
pub fn is_encrypted(manifest: &Value) -> bool {
    manifest.get(NOTE).is_some()
}

/// The digest of a value without the notes in it, and the one that they give it instead.
pub fn digests(value: &Value) -> (String, Option<String>) {
    let (mut bare, mut earlier) = (value.clone(), BTreeMap::new());
    let mut left = vec![&mut bare];
    while let Some(next) = left.pop() {
        // Only lists of manifests and of overrides are searched: other objects cannot have a note.
        if next.get("patch").is_some() && next.get("where").is_some() {
            left.extend(next.get_mut("patch"));
        } else if crate::secrets::is_secret(next) {
            earlier.extend(Note::of(next).unwrap_or_default().digests);
            next.as_object_mut().map(|fields| fields.remove(NOTE));
        } else if let Value::Array(items) = next {
            left.extend(items);
        }
    }
    let own = crate::hash(&bare.to_string());
    let earlier = earlier.remove(&own);
    (own, earlier)
}

/// The names that exist in the federation. Only these are noted, because any other word that looks
/// like a host may be a password.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Known {
    /// The namespace of the Secrets.
    pub namespace: String,
    /// Its Services.
    pub services: BTreeSet<String>,
    /// All namespaces.
    pub namespaces: BTreeSet<String>,
}

impl Known {
    /// The value of [`Note::services`] for a Secret in the clear.
    pub fn services_in(&self, secret: &Value) -> BTreeMap<String, String> {
        let mut found = BTreeMap::new();
        settings(std::slice::from_ref(secret), |key, text| {
            let alone = serde_json::json!({"kind": "Secret", "stringData": {key: text}});
            let words = Vec::from_iter(self.words(&[alone])).join(" ");
            found.extend((!words.is_empty()).then(|| (key.to_owned(), words)));
        });
        found
    }

    /// Words in which [`named_hosts`], [`calls`] and [`full_names`] find the same as in the Secret.
    fn words(&self, secret: &[Value]) -> BTreeSet<String> {
        let (own, others): (Vec<Call>, Vec<Call>) = (calls(secret, &self.namespace).into_iter())
            .partition(|call| call.namespace == self.namespace);
        let mut hosts = named_hosts(secret, &self.namespace);
        hosts.extend(own.into_iter().map(|call| call.service));
        let hosts = hosts.intersection(&self.services);
        let mut words = BTreeSet::from_iter(hosts.map(|host| format!("{host}:1")));
        let exists = |namespace: &str| self.namespaces.contains(namespace);
        for call in others.iter().filter(|call| exists(&call.namespace)) {
            let pod = call.pod.iter().flat_map(|pod| [pod, "."]);
            let prefix = if call.is_prefixed { PREFIX } else { "" };
            let (pod, service) = (String::from_iter(pod), &call.service);
            let name = format!("{pod}{service}.{prefix}{}", call.namespace);
            words.insert(match call.is_doubtful {
                true => format!("https://{name}"),
                false => format!("{name}:1"),
            });
        }
        let names = full_names::find(secret, |_, _| false).into_iter();
        let names = names.filter(|name| exists(&name.namespace));
        words.extend(names.map(|name| format!("{}:1", name.text)));
        words
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_note_names_the_services_that_exist_and_no_other_word() {
        let known = Known {
            namespace: "shop".to_owned(),
            services: ["db", "cache"].map(str::to_owned).into(),
            namespaces: ["shop", "bank"].map(str::to_owned).into(),
        };
        let secret = json!({"kind": "Secret", "stringData": {
            "URL": "postgres://admin:p@ssword@db:5432/orders", "SERVER_PASSWORD": "hunter2",
            "MORE": "http://api.bank:80 cache.shop.svc.cluster.local:6379 http://top.secret"}});
        let note = Note {
            services: known.services_in(&secret),
            ..Note::default()
        };
        let text = json!(note).to_string();
        for word in ["admin", "ssword", "hunter2", "orders", "secret", "5432"] {
            assert!(!text.contains(word), "{text}");
        }
        let encrypted = [json!({"kind": "Secret", "data": {"URL": "AAAA"}, NOTE: note})];
        let hosts = named_hosts(&encrypted, "shop");
        assert!(hosts.is_superset(&known.services), "{hosts:?}");
        let called = calls(&encrypted, "shop").into_iter();
        let called = called.map(|call| (call.namespace, call.service, call.is_doubtful));
        let wanted = [("bank", "api"), ("shop", "cache")];
        assert!(called.eq(wanted.map(|(of, name)| (of.into(), name.into(), false))));
        let names = full_names::find(&encrypted, |_, _| false).into_iter();
        assert!(names.map(|name| name.namespace).eq(["bank", "shop"]));
    }

    #[test]
    fn only_a_secret_can_keep_an_earlier_digest() {
        for (kind, keeps) in [("Secret", true), ("Role", false)] {
            let mut manifest = json!({"kind": kind});
            manifest[NOTE] = json!({"digests": {crate::digest(&manifest): "earlier"}});
            assert_eq!(crate::digest(&manifest) == "earlier", keeps);
            manifest["type"] = "changed".into();
            assert_ne!(crate::digest(&manifest), "earlier");
        }
    }
}

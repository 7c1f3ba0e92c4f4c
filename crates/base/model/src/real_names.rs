//! Which namespaces of the federation have their own name at a backend.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

/// The most exceptions that a backend publishes.
const EXCEPTIONS_MAX: usize = 1024;

/// The namespaces that have their real name at a backend, or would get it. Only there do names such
/// as `db.shop.svc.cluster.local` resolve. The default is none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct RealNames {
    /// Whether a namespace gets its real name, unless that is reserved.
    enabled: bool,
    /// The reserved names. One that ends with `*` stands for all names that begin like it.
    reserved: BTreeSet<String>,
    /// The namespaces for which the opposite of the rule holds, because of what exists at the
    /// backend. They are digests, so that the site does not list its operator's namespaces.
    exceptions: BTreeSet<String>,
}

fn digest(namespace: &str) -> String {
    blake3::hash(namespace.as_bytes()).to_hex()[..10].to_owned()
}

impl RealNames {
    /// All names but the reserved ones.
    pub fn all_but(reserved: impl IntoIterator<Item = String>) -> Self {
        Self {
            enabled: true,
            reserved: reserved.into_iter().collect(),
            exceptions: BTreeSet::new(),
        }
    }

    /// Whether the backend gives real names to new namespaces.
    pub const fn is_enabled(&self) -> bool {
        self.enabled
    }

    fn by_rule(&self, namespace: &str) -> bool {
        let means = |reserved: &String| match reserved.strip_suffix('*') {
            Some(beginning) => namespace.starts_with(beginning),
            None => namespace == reserved,
        };
        self.enabled && !self.reserved.iter().any(means)
    }

    /// Whether a namespace has its real name.
    pub fn has(&self, namespace: &str) -> bool {
        self.by_rule(namespace) != self.exceptions.contains(&digest(namespace))
    }

    /// Notes whether a namespace has its real name, whatever the rule says.
    pub fn note(&mut self, namespace: &str, is_real: bool) {
        if is_real != self.by_rule(namespace) && self.exceptions.len() < EXCEPTIONS_MAX {
            self.exceptions.insert(digest(namespace));
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_site_of_any_version_is_read_with_its_rule_and_its_exceptions() {
        let mut names = RealNames::all_but(["io", "kube-*"].map(str::to_owned));
        names.note("monitoring", false);
        names.note("io", true);
        names.note("shop", true);
        let stored = json!({"enabled": true, "reserved": ["io", "kube-*"],
            "exceptions": BTreeSet::from([digest("io"), digest("monitoring")])});
        assert_eq!(json!(names), stored);
        let names: RealNames = serde_json::from_value(stored).unwrap();
        let real = ["shop", "io", "kube", "kube-x", "monitoring"].map(|one| names.has(one));
        assert_eq!(real, [true, true, true, false, false]);
        assert!(!RealNames::default().has("shop"));
    }
}

//! The part of a mirror that a request needs. Pure.

use std::collections::BTreeMap;

use krake_kube_api::selector::LabelSelector;
use krake_model::Viewed as _;
use krake_plain::owners::HASH;
use krake_plain::shown::JOB_NAMES;
use serde_json::Value;

use super::Origin;

/// The objects that a request can return, and perhaps more.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Selection {
    /// `None` stands for all namespaces.
    pub namespace: Option<String>,
    /// One of the names under which users may see the object.
    pub(super) name: Option<String>,
    /// Labels that the objects have at their sites, too.
    pub(super) labels: BTreeMap<String, String>,
}

impl Selection {
    /// All objects of a namespace, or of all.
    pub fn all(namespace: Option<&str>) -> Self {
        Self {
            namespace: namespace.map(str::to_owned),
            ..Self::default()
        }
    }

    /// The objects that may be shown under a name.
    pub fn named(namespace: &str, name: &str) -> Self {
        Self {
            name: Some(name.to_owned()),
            ..Self::all(Some(namespace))
        }
    }

    /// The objects that a selector may match. A node adds and rewrites some labels, so the sites
    /// cannot select by these.
    pub fn labelled(namespace: Option<&str>, selector: &LabelSelector) -> Self {
        let required = selector.required();
        let required = required.filter(|(key, _)| !key.starts_with("krake.dev/") && *key != HASH);
        Self {
            labels: required
                .map(|(key, value)| (key.to_owned(), value.to_owned()))
                .collect(),
            ..Self::all(namespace)
        }
    }

    /// The pods of a Job.
    pub fn of_job(namespace: &str, job: &str) -> Self {
        Self {
            labels: [(JOB_NAMES[1].to_owned(), job.to_owned())].into(),
            ..Self::all(Some(namespace))
        }
    }

    /// Whether it is about one name.
    pub const fn is_named(&self) -> bool {
        self.name.is_some()
    }

    pub(super) fn has_namespace(&self, namespace: &str) -> bool {
        self.namespace.as_ref().is_none_or(|own| own == namespace)
    }

    /// Whether it has an object of one of its namespaces.
    pub(super) fn has(&self, object: &Value, origin: Option<&Origin>) -> bool {
        let is_named = |name: &String| match origin {
            Some(origin) => name.starts_with(&origin.name) && origin.names().contains(name),
            None => name == object.view().name(),
        };
        let mut labels = self.labels.iter();
        self.name.as_ref().is_none_or(is_named)
            && labels.all(|(key, value)| object.view().label(key) == Some(value))
    }

    /// Whether it may have a stored object. This spares parsing all others.
    pub(super) fn may_have(&self, name: &str, stored: &[u8]) -> bool {
        let has = |value: &String| memchr::memmem::find(stored, value.as_bytes()).is_some();
        self.name.as_ref().is_none_or(|own| own.starts_with(name)) && self.labels.values().all(has)
    }

    /// The query for a site.
    pub(super) fn query(&self) -> String {
        let labels = Vec::from_iter(
            self.labels
                .iter()
                .map(|(key, value)| format!("{key}={value}")),
        );
        // The part after a dot may be the name of the site.
        let name = self
            .name
            .clone()
            .filter(|name| krake_model::ids::is_dns_label(name));
        let labels = Some(labels.join(",")).filter(|text| !text.is_empty());
        let query = [
            ("namespace", &self.namespace),
            ("name", &name),
            ("labels", &labels),
        ];
        serde_urlencoded::to_string(query).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sites_are_asked_only_for_labels_and_names_that_they_know() {
        let selector = "job-name=a,krake.dev/site=oslo,pod-template-hash=1,b in (1,2),c!=1,d";
        let selector = LabelSelector::parse(selector).unwrap();
        let query = Selection::labelled(Some("lab"), &selector).query();
        assert_eq!(query, "namespace=lab&labels=job-name%3Da");
        assert_eq!(
            Selection::named("lab", "db-0").query(),
            "namespace=lab&name=db-0"
        );
        assert_eq!(
            Selection::named("lab", "db-0.oslo").query(),
            "namespace=lab"
        );
    }
}

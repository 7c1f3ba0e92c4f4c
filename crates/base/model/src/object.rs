//! Reads what all objects have: their kind, metadata and conditions.
//!
//! A view borrows the JSON and cannot be serialised, because digests and seals are hashes of that.
//! A writer changes its own part of the JSON, so that the fields of other versions stay.

use serde::Deserialize;
use serde_json::Value;

use crate::Timestamp;
use crate::app_view::AppView;

/// A field's value, `None` if the field is absent, or why it cannot be read (I11).
pub type Field<T> = Result<Option<T>, serde_json::Error>;

/// Reads a field.
pub(crate) fn field<'a, T: Deserialize<'a>>(value: &'a Value) -> Field<T> {
    Option::deserialize(value)
}

pub(crate) fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// JSON that is an object of an API.
pub trait Viewed {
    /// Reads it as an object of any kind.
    fn view(&self) -> ObjectView<'_>;

    /// The manifests of an Application, which most of its readers want.
    fn manifests(&self) -> &[Value] {
        self.app_view().manifests()
    }

    /// Reads it as an Application.
    fn app_view(&self) -> AppView<'_> {
        let object = self.view().0;
        AppView::new(object, &object["spec"])
    }
}

impl Viewed for Value {
    fn view(&self) -> ObjectView<'_> {
        ObjectView(self)
    }
}

/// An object of any kind, or a template with metadata. Absent texts are empty.
#[derive(Clone, Copy, Debug)]
pub struct ObjectView<'a>(&'a Value);

/// Declares the readers of a text in the metadata.
macro_rules! texts {
    ($($read:ident, $try_read:ident: $field:literal;)*) => {$(
        #[doc = concat!("Its `", $field, "`.")]
        pub fn $read(self) -> &'a str {
            self.$try_read().unwrap_or_default()
        }

        #[doc = concat!("Its `", $field, "`, if it has one.")]
        pub fn $try_read(self) -> Option<&'a str> {
            self.0["metadata"][$field].as_str()
        }
    )*};
}

impl<'a> ObjectView<'a> {
    texts! {
        name, try_name: "name";
        namespace, try_namespace: "namespace";
        uid, try_uid: "uid";
        version, try_version: "resourceVersion";
    }

    /// Its API group and its kind. Several groups have a kind with the same name.
    pub fn kind(self) -> (&'a str, &'a str) {
        let api_version = self.0["apiVersion"].as_str().unwrap_or_default();
        let group = api_version.split_once('/').map_or("", |(group, _)| group);
        (group, self.0["kind"].as_str().unwrap_or_default())
    }

    /// The generation of its spec.
    pub fn generation(self) -> Option<i64> {
        self.0["metadata"]["generation"].as_i64()
    }

    /// Whether its status describes that generation.
    pub fn is_observed(self) -> bool {
        self.0["status"]["observedGeneration"].as_i64() == self.generation()
    }

    /// When it was created.
    pub fn created(self) -> Option<Timestamp> {
        field(&self.0["metadata"]["creationTimestamp"]).ok()?
    }

    /// Whether its deletion has begun.
    pub fn is_deleted(self) -> bool {
        !self.0["metadata"]["deletionTimestamp"].is_null()
    }

    /// The value of a label.
    pub fn label(self, key: &str) -> Option<&'a str> {
        self.0["metadata"]["labels"][key].as_str()
    }

    /// The value of an annotation.
    pub fn annotation(self, key: &str) -> Option<&'a str> {
        self.0["metadata"]["annotations"][key].as_str()
    }

    /// Whether it has an annotation, with any value.
    pub fn has(self, key: &str) -> bool {
        self.annotation(key).is_some()
    }

    /// Whether an annotation is `"true"`.
    pub fn is_marked(self, key: &str) -> bool {
        self.annotation(key) == Some("true")
    }

    /// Its `ownerReferences`.
    pub fn owners(self) -> &'a [Value] {
        items(&self.0["metadata"]["ownerReferences"])
    }

    /// Whether one of these names the other object.
    pub fn is_owned_by(self, other: &Value) -> bool {
        (self.owners().iter()).any(|owner| owner["uid"] == other.view().uid())
    }

    /// Its finalizers.
    pub fn finalizers(self) -> &'a [Value] {
        items(&self.0["metadata"]["finalizers"])
    }

    /// Whether it has this one.
    pub fn has_finalizer(self, name: &str) -> bool {
        self.finalizers().iter().any(|one| one == name)
    }

    /// Its conditions.
    pub fn conditions(self) -> &'a [Value] {
        items(&self.0["status"]["conditions"])
    }

    /// Its condition of this type.
    pub fn condition(self, kind: &str) -> Option<&'a Value> {
        self.conditions().iter().find(|one| one["type"] == kind)
    }

    /// Whether that condition is true.
    pub fn holds(self, kind: &str) -> bool {
        (self.condition(kind)).is_some_and(|one| one["status"] == "True")
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_null_is_absent() {
        let object = json!({"metadata": {"name": null, "deletionTimestamp": null,
            "annotations": {"a": null}, "ownerReferences": [{"name": "owner"}]}});
        let view = object.view();
        assert_eq!((view.name(), view.try_name()), ("", None));
        assert!(!view.is_deleted() && !view.has("a") && !view.is_owned_by(&json!({})));
    }

    #[test]
    fn a_kind_has_its_group() {
        for (api_version, group) in [("v1", ""), ("batch.volcano.sh/v1", "batch.volcano.sh")] {
            let object = json!({"apiVersion": api_version, "kind": "Job"});
            assert_eq!(object.view().kind(), (group, "Job"));
        }
    }
}

//! Checks what an object of Krake's own kinds may look like, beyond its OpenAPI schema.

use std::sync::Arc;

use krake_kube_api::{ApiError, Cause};
use krake_model::ids::is_dns_label;
use krake_model::keys::{CHANGED_BY, CREATED_BY, FINALIZER, MEMBER_FINALIZER};
use krake_model::several::SITES_MAX;
use krake_model::{ApplicationSpec, Viewed as _};
use krake_node_catalog::kinds::DECIDED;
use krake_spec::definitions::Definitions;
use krake_spec::{Defaults, validate};
use krake_workload::list;
use serde::Deserialize as _;
use serde_json::{Value, json};

use super::{Class, SITES_JOIN, contents, metrics, namespaces};

/// The largest size of an application in bytes. Every node has all applications in memory.
const APPLICATION_BYTES_MAX: usize = 512 * 1024;

/// What these checks know of the federation.
pub struct Rules<'a> {
    /// The metrics that it defines at present.
    pub definitions: Arc<Definitions>,
    /// This node's defaults.
    pub defaults: &'a Defaults,
}

impl Rules<'_> {
    /// Checks and completes an object that replaces `old`.
    ///
    /// # Errors
    /// The fields that are wrong.
    pub fn check(
        &self,
        class: Class,
        old: Option<&Value>,
        object: &mut Value,
    ) -> Result<(), ApiError> {
        match class {
            Class::Application => self.application(object, old),
            Class::Namespace => namespaces::admit(object),
            Class::Site => site(object, old),
            Class::Metric => metrics::admit_metric(object, &self.definitions),
            Class::PlacementDefaults => metrics::admit_defaults(object, &self.definitions),
            _ => Ok(()),
        }
    }

    fn application(&self, object: &mut Value, old: Option<&Value>) -> Result<(), ApiError> {
        let text = |pointer: &str| {
            object
                .pointer(pointer)
                .and_then(Value::as_str)
                .unwrap_or_default()
                .to_owned()
        };
        let (namespace, name) = (text("/metadata/namespace"), text("/metadata/name"));
        let mut causes = Vec::new();
        for (field, value) in [("metadata.name", &name), ("metadata.namespace", &namespace)] {
            if !is_dns_label(value) && old.is_none() {
                // kubectl prints this to a terminal unchanged, so control characters are escaped.
                causes.push(Cause::new(field.to_owned(), format!(
                    "`{}` must be 1 to 63 lower-case letters, digits and `-`, with a letter or digit at both ends",
                    value.escape_debug()
                )));
            }
        }
        let before = old.unwrap_or(&Value::Null);
        let size = oversize(object).filter(|bytes| Some(*bytes) > oversize(before));
        if let Some(bytes) = size {
            causes.push(Cause::new("spec", format!(
                "the application has {bytes} bytes with its annotations, the limit is {APPLICATION_BYTES_MAX}; split it (plain kubectl apply keeps a second copy as an annotation, kubectl apply --server-side does not)"
            )));
        }
        // A spec that an earlier version accepted must not prevent other changes.
        if old.is_none_or(|old| old.get("spec") != object.get("spec")) {
            // Each override is applied to each manifest, so their number is checked first.
            let is_bounded =
                size.is_none() && list(&object["spec"], "overrides").len() <= SITES_MAX as usize;
            match is_bounded.then(|| overgrown(before, object)).flatten() {
                Some(cause) => causes.push(cause),
                None if size.is_some() => {}
                None => {
                    causes.extend(self.check_change(object, &namespace));
                    if is_bounded {
                        causes.extend(contents::new_faults(before, object));
                    }
                    if is_bounded && causes.is_empty() {
                        causes = contents::new_invalid_values(before, object);
                    }
                }
            }
        }
        if !causes.is_empty() {
            return Err(ApiError::invalid("krake.dev", "Application", &name, causes));
        }
        keep_finalizer(object, old, FINALIZER, "when no site holds a copy any more")
    }

    /// The errors in a changed spec.
    fn check_change(&self, object: &Value, namespace: &str) -> Vec<Cause> {
        let spec = match ApplicationSpec::deserialize(&object["spec"]) {
            Ok(spec) => spec,
            Err(error) => return vec![Cause::new("spec", error.to_string())],
        };
        let checked = validate(&spec, namespace, &self.definitions, self.defaults);
        let errors = checked.err().into_iter().flatten();
        errors
            .map(|error| Cause::new(error.path, error.message))
            .collect()
    }
}

/// Refuses overrides that make the objects of an application too large.
fn overgrown(old: &Value, object: &Value) -> Option<Cause> {
    let limit = match object.app_view().is_composed() {
        true => krake_plain::bundle::BYTES_MAX,
        false => APPLICATION_BYTES_MAX,
    };
    let bytes = contents::excess(old, object, limit)?;
    Some(Cause::new(
        "spec.overrides",
        format!(
            "the objects can have {bytes} bytes with their overrides, the limit is {limit}. A patch without `metadata.name` goes into each object of its kind: name the object, or put large files into an image"
        ),
    ))
}

/// The size of an application that is too large. What the server adds does not count, because an
/// accepted object must stay changeable. Plain objects have a limit of their own.
fn oversize(object: &Value) -> Option<usize> {
    if object.to_string().len() <= APPLICATION_BYTES_MAX {
        return None;
    }
    let mut given = object.clone();
    if let Some(map) = given.as_object_mut() {
        map.remove("status");
    }
    if object.app_view().is_composed() {
        given["spec"]["source"]["manifests"] = json!([]);
    }
    if let Some(map) = given["metadata"].as_object_mut() {
        map.remove("managedFields");
    }
    if let Some(Value::Object(map)) = given.pointer_mut("/metadata/annotations") {
        map.retain(|key, _| key != CREATED_BY && key != CHANGED_BY);
    }
    let bytes = given.to_string().len();
    (bytes > APPLICATION_BYTES_MAX).then_some(bytes)
}

/// Keeps the finalizer on an object until the federation removes it. After that, only finalizers of
/// other programs hold the object.
fn keep_finalizer(
    object: &mut Value,
    old: Option<&Value>,
    finalizer: &str,
    until: &str,
) -> Result<(), ApiError> {
    let deleting = old.filter(|old| old.view().is_deleted());
    let released = deleting.is_some_and(|old| !old.view().has_finalizer(finalizer));
    if released || object.view().has_finalizer(finalizer) {
        return Ok(());
    }
    if deleting.is_some() {
        return Err(ApiError::forbidden(format!(
            "the finalizer {finalizer} is removed by the federation {until}"
        )));
    }
    let list = object["metadata"]["finalizers"].as_array().cloned();
    let mut list = list.unwrap_or_default();
    list.push(finalizer.into());
    object["metadata"]["finalizers"] = list.into();
    Ok(())
}

/// Checks that a change of a site touches only the fields that an operator decides.
fn site(object: &mut Value, old: Option<&Value>) -> Result<(), ApiError> {
    let Some(old) = old else {
        return Err(ApiError::method_not_allowed(SITES_JOIN));
    };
    let strip = |object: &Value| {
        let mut spec = object.get("spec").cloned().unwrap_or_else(|| json!({}));
        if let Some(spec) = spec.as_object_mut() {
            for field in DECIDED {
                spec.remove(field);
            }
        }
        spec
    };
    if strip(object) != strip(old) {
        return Err(ApiError::forbidden(
            "only spec.cordoned, spec.draining and spec.closedAt of a site can be changed here; the rest comes from its node's configuration",
        ));
    }
    // The status is the newest report, and is not stored. So a status that a client sends back is
    // no change.
    if let Some(status) = old.get("status") {
        object["status"] = status.clone();
    }
    // Sites that joined with an older version do not have it.
    if !old.view().has_finalizer(MEMBER_FINALIZER) {
        return Ok(());
    }
    keep_finalizer(
        object,
        Some(old),
        MEMBER_FINALIZER,
        "when its node is no longer a member",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rules() -> Rules<'static> {
        Rules {
            definitions: Arc::default(),
            defaults: &krake_fixtures::DEFAULTS,
        }
    }

    #[test]
    fn an_operator_decides_whether_a_site_is_used_and_nothing_else_of_it() {
        let old = json!({"spec": {"operator": "acme", "cordoned": false}});
        let changed = |field: &str, value: Value| {
            let mut new = old.clone();
            new["spec"][field] = value;
            site(&mut new, Some(&old))
        };
        for field in DECIDED {
            assert!(changed(field, true.into()).is_ok(), "{field}");
        }
        let refused = changed("operator", "other".into()).unwrap_err();
        assert_eq!(refused.code, 403);
        assert!(
            refused.message.contains("spec.draining"),
            "{}",
            refused.message
        );
    }

    #[test]
    fn the_spec_of_an_application_is_checked_when_it_is_another_one() {
        let admission = rules();
        let app = |constraint: &str, note: &str| {
            let manifest =
                json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "settings"}});
            json!({
                "metadata": {"namespace": "default", "name": "shop", "annotations": {"note": note}},
                "spec": {
                    "placement": {"require": [constraint]}, "source": {"manifests": [manifest]},
                },
            })
        };
        let admitted = |mut new: Value, old: Option<&Value>| {
            let admitted = admission.application(&mut new, old);
            admitted.map_err(|error| error.code)
        };
        // An older version may have accepted this.
        let old = app("location in DE", "old");
        assert_eq!(admitted(app("location in DE", "new"), Some(&old)), Ok(()));
        assert_eq!(admitted(app("location in SE", "old"), Some(&old)), Err(422));
        assert_eq!(admitted(app("location in (SE)", "old"), Some(&old)), Ok(()));
        assert_eq!(admitted(old, None), Err(422));
    }

    #[test]
    fn what_the_server_adds_makes_no_application_too_large() {
        let app = |note: usize, status: usize| {
            let text = |bytes| "x".repeat(bytes);
            json!({"metadata": {"annotations": {"note": text(note)}}, "status": text(status)})
        };
        assert_eq!(oversize(&app(1, 1)), None);
        assert_eq!(oversize(&app(1, APPLICATION_BYTES_MAX)), None);
        assert!(oversize(&app(APPLICATION_BYTES_MAX, 1)) > Some(APPLICATION_BYTES_MAX));
    }
}

//! Reads stored applications and sites, also those that a node of another version has accepted.

use krake_kube_api::Cause;
use krake_kube_api::schema::prune_unknown;
use krake_model::ApplicationSpec;
use krake_spec::FieldError;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::schemas;

/// Whether the applications of a site are moving away.
pub fn is_draining(site: &Value) -> bool {
    site["spec"]["draining"] == true
}

/// Whether a site takes no new applications. Draining includes this.
pub fn is_cordoned(site: &Value) -> bool {
    site["spec"]["cordoned"] == true || is_draining(site)
}

/// Reads the spec of a stored application. A node of another version may have accepted fields or
/// values that this one does not know: these are left out, and the first of them is returned.
pub fn spec_of(application: &Value) -> (ApplicationSpec, Option<FieldError>) {
    let read = |application: &Value| {
        let spec = application.get("spec").cloned().unwrap_or_default();
        serde_json::from_value::<ApplicationSpec>(spec)
    };
    if let Ok(spec) = read(application) {
        return (spec, None);
    }
    let mut known = application.clone();
    let mut wrong = prune_unknown(&schemas::application(), &mut known);
    let spec = read(&known).unwrap_or_else(|error| {
        wrong.insert(0, Cause::new("spec", error.to_string()));
        // One value cannot be read. Keep all parts of the spec that do not contain it.
        let spec = &known["spec"];
        ApplicationSpec {
            source: part(spec, "source").unwrap_or_default(),
            placement: part(spec, "placement"),
            migration: part(spec, "migration"),
            failover: part(spec, "failover"),
            standby: part(spec, "standby"),
            expose: part(spec, "expose").unwrap_or_default(),
            overrides: part(spec, "overrides").unwrap_or_default(),
            rollout: part(spec, "rollout"),
            ttl_after_finished: part(spec, "ttlAfterFinished"),
        }
    });
    let first = wrong.into_iter().next().map(|cause| FieldError {
        path: cause.field,
        message: cause.message,
    });
    (spec, first)
}

fn part<T: DeserializeOwned>(spec: &Value, name: &str) -> Option<T> {
    serde_json::from_value(spec.get(name)?.clone()).ok()
}

/// The message for a spec that a node of another version accepted and this one does not.
pub fn unsupported(error: &FieldError) -> String {
    // The other lines only show the position in a constraint.
    let why = error.message.lines().next().unwrap_or_default();
    format!(
        "{} is not valid in this version of krake-node ({why}): correct it, or run the newest version at every site",
        error.path
    )
}

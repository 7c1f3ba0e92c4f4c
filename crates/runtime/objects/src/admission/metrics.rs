//! Checks of Metric and PlacementDefaults objects.

use std::collections::BTreeSet;

use krake_kube_api::{ApiError, Cause};
use krake_model::Viewed as _;
use krake_model::metric::{MetricSpec, PlacementDefaultsSpec, built_in, default_definitions};
use krake_node_catalog::kinds::{DEFAULTS_NAME, GROUP};
use krake_spec::FieldError;
use krake_spec::definitions::{Definitions, check_defaults, check_metric};
use krake_spec::expression::Expression;
use serde::de::DeserializeOwned;
use serde_json::Value;

/// The most applications that a message names.
const NAMED_MAX: usize = 5;

pub(super) fn admit_metric(object: &Value, definitions: &Definitions) -> Result<(), ApiError> {
    let name = object.view().name();
    let errors = match spec_of::<MetricSpec>(object) {
        Ok(spec) => check_metric(name, &spec, &definitions.specs),
        Err(error) => vec![error],
    };
    refuse("Metric", name, errors)
}

pub(super) fn admit_defaults(object: &Value, definitions: &Definitions) -> Result<(), ApiError> {
    let name = object.view().name();
    let mut errors = match spec_of::<PlacementDefaultsSpec>(object) {
        Ok(spec) => check_defaults(&spec, definitions),
        Err(error) => vec![error],
    };
    if name != DEFAULTS_NAME {
        errors.push(FieldError {
            path: "metadata.name".to_owned(),
            message: format!("must be `{DEFAULTS_NAME}`: a federation has one set of defaults"),
        });
    }
    refuse("PlacementDefaults", name, errors)
}

/// Refuses to delete a metric that is in use. One that is built in comes back with its first values,
/// so it can always be deleted.
pub(super) fn admit_delete(
    object: &Value,
    definitions: &Definitions,
    users: impl Fn(&str) -> Vec<String>,
) -> Result<(), ApiError> {
    let name = object.view().name();
    if built_in(&default_definitions()).contains_key(name) {
        return Ok(());
    }
    let mut used_by = Vec::new();
    if definitions.defaults.weights.contains_key(name) {
        used_by.push("the default weights (kubectl edit placementdefaults default)".to_owned());
    }
    let uses = |spec: &MetricSpec| {
        let expression = Expression::parse(spec.expression.as_deref()?).ok()?;
        Some(expression.metrics().contains(name))
    };
    let derived = definitions.specs.iter();
    let derived = derived.filter(|(_, spec)| uses(spec) == Some(true));
    used_by.extend(derived.map(|(metric, _)| format!("the metric {metric}")));
    let apps: BTreeSet<String> = users(name).into_iter().collect();
    let more = apps.len().saturating_sub(NAMED_MAX);
    used_by.extend(apps.into_iter().take(NAMED_MAX));
    if more > 0 {
        used_by.push(format!("{more} more applications"));
    }
    if used_by.is_empty() {
        return Ok(());
    }
    Err(ApiError::forbidden(format!(
        "the metric {name} is used by {}. Change these first, or delete it with --force --grace-period=0: then these applications stay where they are until they are changed",
        used_by.join(", ")
    )))
}

fn spec_of<T: DeserializeOwned>(object: &Value) -> Result<T, FieldError> {
    let spec = object.get("spec").cloned().unwrap_or_default();
    serde_json::from_value(spec).map_err(|error| FieldError {
        path: "spec".to_owned(),
        message: error.to_string(),
    })
}

fn refuse(kind: &str, name: &str, errors: Vec<FieldError>) -> Result<(), ApiError> {
    if errors.is_empty() {
        return Ok(());
    }
    let causes = errors.into_iter();
    let causes = causes.map(|error| Cause::new(error.path, error.message));
    Err(ApiError::invalid(GROUP, kind, name, causes.collect()))
}

//! `/v1/metrics`: the operator reads and changes the site's metrics without a restart.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::{Request, State};
use http::StatusCode;
use krake_config::PowerConfig;
use krake_metric_sources::units;
use krake_spec::constraint::unknown_metric;
use krake_spec::definitions::Definitions;
use serde::Deserialize;
use serde_json::{Value, json};

use super::ApiState;
use super::json::{Answer, ProblemJson, body_of};

/// The path, which only the Unix socket serves.
pub(crate) const PATH: &str = "/v1/metrics";

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Values {
    /// Values by name, in the units of the definitions. Metrics that are not named keep their
    /// values.
    metrics: BTreeMap<String, Value>,
}

/// The metrics that the federation defines, and this site's values with their origins.
pub(super) async fn show(State(shared): State<ApiState>) -> Answer {
    let definitions = shared.parts.federation.definitions();
    let values = shared.parts.reporter.values();
    Ok(Json(json!({
        "definitions": **definitions,
        "specs": definitions.specs,
        "metrics": values.metrics(),
        "readings": values.readings(),
    })))
}

pub(super) async fn set(State(shared): State<ApiState>, request: Request) -> Answer {
    let values: Values = body_of(request).await?;
    let (definitions, power) = (
        shared.parts.federation.definitions(),
        &shared.parts.reporter.power,
    );
    let metrics = check(&values.metrics, &definitions, power)?;
    let answer = json!({"metrics": metrics});
    let set = shared.parts.reporter.set_metrics(metrics);
    set.map_err(|detail| {
        ProblemJson::new(
            StatusCode::UNPROCESSABLE_ENTITY,
            "krake::invalid-metrics",
            detail,
        )
    })?;
    Ok(Json(answer))
}

/// Returns all values, or an error that lists every wrong one.
fn check(
    told: &BTreeMap<String, Value>,
    definitions: &Definitions,
    power: &PowerConfig,
) -> Result<BTreeMap<String, f64>, ProblemJson> {
    let (mut metrics, mut wrong) = (BTreeMap::new(), Vec::new());
    for (name, value) in told {
        match check_one(name, value, definitions, power) {
            Ok(value) => {
                metrics.insert(name.clone(), value);
            }
            Err(message) => wrong.push((name, message)),
        }
    }
    if wrong.is_empty() {
        return Ok(metrics);
    }
    let messages: Vec<&str> = wrong.iter().map(|(_, message)| message.as_str()).collect();
    let detail = messages.join("\n");
    let errors = wrong
        .iter()
        .map(|(name, message)| json!({"field": format!("metrics.{name}"), "message": message}));
    let status = StatusCode::UNPROCESSABLE_ENTITY;
    Err(ProblemJson::new(status, "krake::invalid-metrics", detail).listing(errors.collect()))
}

fn check_one(
    name: &str,
    value: &Value,
    definitions: &Definitions,
    power: &PowerConfig,
) -> Result<f64, String> {
    // One of a backend is `BACKEND/METRIC`.
    let metric = name.rsplit_once('/').map_or(name, |(_, metric)| metric);
    if !definitions.contains_key(metric) && !power.names(name) {
        return Err(unknown_metric(metric, definitions));
    }
    let number = value.as_f64().filter(|number| number.is_finite());
    let number = number.ok_or_else(|| format!("`{name}` is {value}, which is no finite number"))?;
    if number < 0.0 && power.names(name) {
        return Err(format!("`{name}` is {number}: give its watts, from 0"));
    }
    units::check(name, number, definitions)?;
    units::check_allowed(name, number, &definitions.specs)?;
    Ok(number)
}

//! The status of a PodDisruptionBudget that no site has.

use krake_model::Timestamp;
use serde_json::{Value, json};

use super::status::{condition, put_condition};

const ALLOWED: &str = "DisruptionAllowed";

/// Shows that a budget covers no pods. A namespace without pods has no site that would say so.
pub(super) fn show_without_pods(budget: &mut Value, now: Timestamp) {
    let generation = budget["metadata"]["generation"].as_i64().unwrap_or(1);
    // A percentage of no pods is zero.
    let desired = budget["spec"]["minAvailable"].as_u64().unwrap_or(0);
    let status = &mut budget["status"];
    let old = condition(status, ALLOWED).filter(|old| old["status"] == "False");
    let since = old.map(|old| old["lastTransitionTime"].clone());
    let new = json!({"type": ALLOWED, "status": "False", "reason": "InsufficientPods",
        "message": "no site runs pods with this budget", "observedGeneration": generation,
        "lastTransitionTime": since.unwrap_or_else(|| now.to_seconds_string().into())});
    put_condition(status, new);
    status["observedGeneration"] = generation.into();
    status["desiredHealthy"] = desired.into();
    for count in ["currentHealthy", "disruptionsAllowed", "expectedPods"] {
        status[count] = 0.into();
    }
}

//! What a move must gain, for applications without a stickiness.
//!
//! Each metric has a minimum gain. Only the part of a gain beyond it speaks for a move, and a loss
//! counts in full. So the minimum does not depend on the weights, and noise in one metric neither
//! causes a move nor raises the bar for another metric.

use std::collections::BTreeMap;

use super::Problem;

/// Keeps the current site ahead of one whose gains count for nothing, despite rounding.
const AHEAD: f64 = 1e-9;

/// The bonus of the current site against the best other one. Both give their normalised values in
/// the order of the weights.
pub(crate) fn bonus(
    problem: &Problem,
    own: impl Iterator<Item = f64>,
    other: impl Iterator<Item = f64>,
) -> f64 {
    let (mut sum, mut weight_sum) = (0.0, 0.0);
    for ((metric, weight), (own, other)) in problem.policy.weights.iter().zip(own.zip(other)) {
        let minimum = problem.definitions.min_gain_share(metric);
        sum += weight * (other - own).max(0.0).min(minimum);
        weight_sum += weight;
    }
    AHEAD
        + if weight_sum > 0.0 {
            sum / weight_sum
        } else {
            0.0
        }
}

/// The minimum gain of each weighted metric, in its unit. Empty if the application has a
/// stickiness.
pub(super) fn minimums(problem: &Problem) -> BTreeMap<String, f64> {
    let weighted = problem.policy.weights.iter();
    let weighted = weighted.filter(|(_, weight)| problem.policy.uses_min_gains && **weight > 0.0);
    weighted
        .filter_map(|(metric, _)| Some((metric.clone(), problem.definitions.min_gain(metric)?)))
        .collect()
}

/// The same for messages: `40 g/kWh of carbon or 30 ms of latency`.
pub(super) fn text(problem: &Problem) -> String {
    let named = minimums(problem).into_iter().map(|(metric, minimum)| {
        let unit = problem.definitions.get(&metric).map(|one| &*one.unit);
        // Single precision hides the rounding of a tenth of a range.
        let minimum = minimum as f32;
        match unit.filter(|unit| !["", "ratio"].contains(unit)) {
            Some(unit) => format!("{minimum} {unit} of {metric}"),
            None => format!("{minimum} of {metric}"),
        }
    });
    named.collect::<Vec<_>>().join(" or ")
}

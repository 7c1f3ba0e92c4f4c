//! Metrics: what their values mean, and the objects with which operators define them.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::schema::structural_schema;

/// Which end of a metric's range is better.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum Direction {
    /// Less is better, as for carbon, price and latency.
    #[default]
    LowerIsBetter,
    /// More is better, as for energy reuse.
    HigherIsBetter,
}

/// The meaning of a metric, and how its raw value becomes a number from 0 to 1.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MetricDefinition {
    /// The unit, for people.
    pub unit: String,
    /// The lower end of the range. Values below it count as `min`.
    pub min: f64,
    /// The upper end of the range, always above `min`. Values above it count as `max`.
    pub max: f64,
    /// Which end of the range is better.
    pub direction: Direction,
}

impl MetricDefinition {
    /// Converts a raw value to 0 (worst) to 1 (best), clamped to the range.
    pub fn normalize(&self, raw: f64) -> f64 {
        self.position(raw).clamp(0.0, 1.0)
    }

    /// The same without the limits of the range.
    pub fn position(&self, raw: f64) -> f64 {
        let share = (raw - self.min) / (self.max - self.min);
        match self.direction {
            Direction::LowerIsBetter => 1.0 - share,
            Direction::HigherIsBetter => share,
        }
    }
}

/// The metrics that every federation defines, by name.
pub fn default_definitions() -> BTreeMap<String, MetricDefinition> {
    use Direction::{HigherIsBetter, LowerIsBetter};
    [
        ("carbon", "g/kWh", 0.0, 1000.0, LowerIsBetter),
        ("price", "EUR/kWh", 0.0, 0.5, LowerIsBetter),
        ("pue", "ratio", 1.0, 2.5, LowerIsBetter),
        ("erf", "ratio", 0.0, 1.0, HigherIsBetter),
        ("load", "ratio", 0.0, 1.0, LowerIsBetter),
        ("latency", "ms", 0.0, 300.0, LowerIsBetter),
    ]
    .into_iter()
    .map(|(name, unit, min, max, direction)| {
        (
            name.to_owned(),
            MetricDefinition {
                unit: unit.to_owned(),
                min,
                max,
                direction,
            },
        )
    })
    .collect()
}

/// The same as a new federation has them in its founding record: its prices may be negative.
pub fn founding_definitions() -> BTreeMap<String, MetricDefinition> {
    let mut definitions = default_definitions();
    definitions
        .entry("price".to_owned())
        .and_modify(|price| price.min = -0.2);
    definitions
}

/// The `maxAge` of carbon and price in a new federation. Grid operators publish hourly values, up
/// to a few hours late.
pub const FOUNDING_MAX_AGE: &str = "6h";

/// What a missing value means for a new application.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum WhenMissing {
    /// The site counts as the worst for this metric.
    #[default]
    Worst,
    /// The site is not considered by applications that use this metric.
    Exclude,
    /// The last value counts, however old it is. Without one, as `worst`.
    Last,
}

/// The `spec` of a Metric. Doc comments are what `kubectl explain` shows.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct MetricSpec {
    /// What the metric says, for people.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub description: String,
    /// The unit of all values, such as `g/kWh`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub unit: String,
    /// The lower end of the range. Lower values count as this one.
    pub min: f64,
    /// The upper end of the range. Higher values count as this one.
    pub max: f64,
    /// Which end of the range is better. Default: `lowerIsBetter`.
    #[serde(default)]
    pub direction: Direction,
    /// The only values that the metric can have. Other values count as missing. Default: all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(extend("x-kubernetes-list-type" = "atomic"))]
    pub allowed_values: Vec<f64>,
    /// How long after its measurement a value counts for new applications, such as `10m`. Values
    /// that are written into a site's configuration do not age. Default: without a limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_age: Option<String>,
    /// What a missing value, or one that is too old, means for a new application. It never makes a
    /// running application leave its site. Default: `worst`.
    #[serde(default)]
    pub when_missing: WhenMissing,
    /// Computes the metric from others at each site, such as `carbon * pue * (1 - erf)`. The syntax
    /// is that of the Common Expression Language, with numbers only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expression: Option<String>,
    /// The value that expressions use for sites that do not have this metric.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub assumed: Option<f64>,
}

impl MetricSpec {
    /// The schema of `spec`, derived from this type.
    pub fn schema() -> &'static Value {
        static SCHEMA: LazyLock<Value> = LazyLock::new(structural_schema::<MetricSpec>);
        &SCHEMA
    }

    /// The metric's unit, range and direction.
    pub fn definition(&self) -> MetricDefinition {
        MetricDefinition {
            unit: self.unit.clone(),
            min: self.min,
            max: self.max,
            direction: self.direction,
        }
    }
}

/// The `spec` of the object `default` of the kind `PlacementDefaults`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct PlacementDefaultsSpec {
    /// The weight of each metric in the score of applications that set no weights.
    pub weights: BTreeMap<String, f64>,
    /// The stickiness of applications that set none, from 0 to 1: how much higher the score of
    /// another site must be before they move there. Default: `minGain` decides.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0, max = 1))]
    pub stickiness: Option<f64>,
    /// What a move must gain in each metric, in the metric's unit. Only the part of a gain beyond
    /// this counts. A stickiness replaces it. Default for each metric: a tenth of its range.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub min_gain: BTreeMap<String, f64>,
    /// Scores use the mean of so many hours, beginning with the present one, for metrics that have
    /// a forecast. Default: 1, which is the present value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 48))]
    pub look_ahead_hours: Option<u32>,
    /// Whether applications move to free capacity for others at full sites. Default: `true`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exchanges: Option<bool>,
}

impl PlacementDefaultsSpec {
    /// The defaults of a new federation. The numbers take most of the possible gain on recorded
    /// grids with less than one move in two days. Those of the derived metrics are for a PUE of 1.6.
    pub fn founding() -> Self {
        let min_gain = [
            ("carbon", 40.0),
            (EMISSIONS, 64.0),
            ("price", 0.006),
            (ENERGY_COST, 0.0096),
        ];
        Self {
            weights: founding_weights(),
            min_gain: min_gain.map(|(name, gain)| (name.to_owned(), gain)).into(),
            look_ahead_hours: Some(8),
            ..Self::default()
        }
    }

    /// The defaults of federations that were founded before there were forecasts.
    pub fn without_forecasts(weights: BTreeMap<String, f64>) -> Self {
        Self {
            weights,
            stickiness: Some(DEFAULT_STICKINESS),
            ..Self::default()
        }
    }

    /// The schema of `spec`, derived from this type.
    pub fn schema() -> &'static Value {
        static SCHEMA: LazyLock<Value> = LazyLock::new(structural_schema::<PlacementDefaultsSpec>);
        &SCHEMA
    }
}

/// The metrics of a federation that no operator has defined, by name: those of its founding record,
/// and those that are derived from them.
///
/// Heat that is reused replaces heat that would have been produced elsewhere. So the grams of CO2
/// for a useful kilowatt-hour are the grid's, times the energy that the data center takes for each
/// kilowatt-hour of its computers, without the share that is reused.
pub fn built_in(founded: &BTreeMap<String, MetricDefinition>) -> BTreeMap<String, MetricSpec> {
    let own = founded.iter().map(|(name, definition)| {
        let (description, assumed) = match name.as_str() {
            "carbon" => ("Carbon intensity of the site's power.", None),
            "price" => ("Price of the site's power.", None),
            "pue" => (
                "Power usage effectiveness: all energy of the data center, divided by that of its computers.",
                Some(1.6),
            ),
            "erf" => (
                "Energy reuse factor: the share of the energy that is reused outside the data center.",
                Some(0.0),
            ),
            "load" => ("Share of the site's CPU that is in use.", None),
            "latency" => (
                "Median round-trip time from the site to the other sites.",
                None,
            ),
            _ => ("", None),
        };
        let MetricDefinition {
            unit,
            min,
            max,
            direction,
        } = definition.clone();
        let spec = MetricSpec {
            description: description.to_owned(),
            unit,
            min,
            max,
            direction,
            assumed,
            ..MetricSpec::default()
        };
        (name.clone(), spec)
    });
    let derived = [
        (
            EMISSIONS,
            "Grams of CO2 for each useful kilowatt-hour.",
            "g/kWh",
            1000.0,
            "carbon * pue * (1 - erf)",
        ),
        (
            ENERGY_COST,
            "Price of the power for each kilowatt-hour of the computers.",
            "EUR/kWh",
            0.5,
            "price * pue",
        ),
    ];
    let derived = derived.map(|(name, description, unit, max, expression)| {
        let spec = MetricSpec {
            description: description.to_owned(),
            unit: unit.to_owned(),
            min: founded
                .get("price")
                .filter(|_| name == ENERGY_COST)
                .map_or(0.0, |price| price.min),
            max,
            expression: Some(expression.to_owned()),
            ..MetricSpec::default()
        };
        (name.to_owned(), spec)
    });
    derived.into_iter().chain(own).collect()
}

/// The watts that the federation's applications draw at a site. The node sets this and the next two,
/// and no defined metric has such a name.
pub const POWER_USED: &str = "power.used";
/// The watts that the site's operator allows them.
pub const POWER_LIMIT: &str = "power.limit";
/// The watts that the site's operator would like them to draw.
pub const POWER_WANTED: &str = "power.wanted";

/// The derived metric of greenhouse gases.
pub const EMISSIONS: &str = "emissions";
/// The derived metric of the energy's price.
pub const ENERGY_COST: &str = "energy_cost";

/// The weights that a new federation gives to applications that set none. Its founding record has
/// them, so that older federations keep theirs.
pub fn founding_weights() -> BTreeMap<String, f64> {
    [(EMISSIONS, 0.5), (ENERGY_COST, 0.3), ("latency", 0.2)]
        .into_iter()
        .map(|(name, weight)| (name.to_owned(), weight))
        .collect()
}

/// The weights of applications that set none, in federations that were founded before there were
/// derived metrics.
pub fn default_weights() -> BTreeMap<String, f64> {
    [("carbon", 0.5), ("price", 0.3), ("latency", 0.2)]
        .into_iter()
        .map(|(name, weight)| (name.to_owned(), weight))
        .collect()
}

/// The stickiness of older federations, and the share of its range that a move must gain in a
/// metric without a `minGain`.
pub const DEFAULT_STICKINESS: f64 = 0.1;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_good_end_is_one() {
        let definitions = default_definitions();
        assert_eq!(definitions["carbon"].normalize(0.0), 1.0);
        assert_eq!(definitions["carbon"].normalize(5000.0), 0.0);
        assert_eq!(definitions["erf"].normalize(1.0), 1.0);
        assert_eq!(definitions["price"].normalize(0.25), 0.5);
    }
}

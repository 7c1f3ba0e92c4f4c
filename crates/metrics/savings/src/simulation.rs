//! The request and the answer of a simulation, as JSON.

use std::str::FromStr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// What is supposed to happen.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Scenario {
    /// The sites that fail.
    pub fail: Vec<String>,
    /// The values that change.
    pub set: Vec<Setting>,
}

/// Another value of a metric at a site.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Setting {
    /// The site.
    pub site: String,
    /// The metric.
    pub metric: String,
    /// The value, in the metric's unit.
    pub value: f64,
}

impl FromStr for Setting {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let read = || {
            let (site, rest) = text.split_once(':')?;
            let (metric, value) = rest.split_once('=')?;
            Some(Self {
                site: site.trim().to_owned(),
                metric: metric.trim().to_owned(),
                value: value
                    .trim()
                    .parse()
                    .ok()
                    .filter(|value: &f64| value.is_finite())?,
            })
        };
        read().ok_or("write SITE:METRIC=NUMBER, such as paris:carbon=412.5")
    }
}

/// An application or a plain Job that would move or stop.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Change {
    /// Its namespace.
    pub namespace: String,
    /// Its name. The parts of an array have that of the array.
    pub name: String,
    /// Whether it is a Job that is placed by itself.
    #[serde(default)]
    pub job: bool,
    /// Its site now. `None` if it waits for one.
    pub from: Option<String>,
    /// Its site afterwards. `None` if it would run nowhere.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<String>,
    /// Why, for people.
    pub reason: String,
}

/// Estimates of what applications emit and cost.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Rates {
    /// Grams of CO2e in an hour.
    pub carbon_grams_per_hour: f64,
    /// Euros in an hour.
    pub cost_per_hour: f64,
}

/// What would happen.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Simulation {
    /// How many applications were decided.
    pub applications: usize,
    /// How many Jobs were decided that are placed by themselves.
    pub jobs: usize,
    /// Those that would move.
    pub moves: Vec<Change>,
    /// Those that would lose their site, and get no other.
    pub unplaced: Vec<Change>,
    /// The sum now, over those that run both now and afterwards.
    pub before: Rates,
    /// The sum over the same ones afterwards.
    pub after: Rates,
    /// How many of those are left out of the sums, because a site lacks a value.
    pub unknown: usize,
}

impl Simulation {
    /// Adds the rates of an application before and after.
    pub fn count(&mut self, rates: Option<(Rates, Rates)>) {
        let Some((before, after)) = rates else {
            self.unknown += 1;
            return;
        };
        for (sum, one) in [(&mut self.before, before), (&mut self.after, after)] {
            sum.carbon_grams_per_hour += one.carbon_grams_per_hour;
            sum.cost_per_hour += one.cost_per_hour;
        }
    }
}

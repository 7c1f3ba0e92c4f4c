//! Adds up energy, carbon and cost, and keeps what is unknown apart from zero.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::power::Size;
use crate::rates::QUANTITIES;

/// Estimates. A value is `None` if there is no data for it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Amounts {
    /// Energy in kWh, with the data center's overhead.
    pub energy_kwh: Option<f64>,
    /// Grams of CO2.
    pub carbon_grams: Option<f64>,
    /// The cost of the energy, in the currency of the metric `price`.
    pub cost: Option<f64>,
}

/// What the same applications would have used elsewhere, with no Job waiting.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Baselines {
    /// On average, at the sites that each application may use.
    pub average: Amounts,
    /// At the site where each application first ran.
    pub first: Amounts,
    /// At the best single site for each application and quantity, in hindsight.
    pub best: Amounts,
}

/// The requested devices of one resource and model, times their hours.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct DeviceHours {
    /// The resource, such as `nvidia.com/gpu`.
    pub resource: String,
    /// The model, if the labels of the machines name one.
    pub model: Option<String>,
    /// The hours.
    pub hours: f64,
}

impl DeviceHours {
    /// Its resource with its model.
    pub fn name(&self) -> String {
        let model = self.model.as_ref().map(|model| format!(" ({model})"));
        self.resource.clone() + &model.unwrap_or_default()
    }
}

/// The figures of some applications over some time.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Figures {
    /// What they used.
    pub actual: Amounts,
    /// What they would have used.
    pub baselines: Baselines,
    /// What they would have used at the same sites if no Job had waited for a better hour.
    #[serde(default)]
    pub without_waiting: Amounts,
    /// Application-hours that were accounted.
    pub hours: f64,
    /// Application-hours at sites that did not account.
    pub hours_without_data: f64,
    /// Accounted hours for which the site had no carbon intensity.
    pub hours_without_carbon: f64,
    /// Accounted hours for which the site had no price.
    pub hours_without_price: f64,
    /// The number of moves.
    pub moves: usize,
    /// The requested cores of the scheduled pods, times their hours.
    #[serde(default)]
    pub core_hours: f64,
    /// The same for GiB of memory.
    #[serde(default)]
    pub gib_hours: f64,
    /// The same for whole GPUs.
    #[serde(default)]
    pub gpu_hours: f64,
    /// The same for each device, also for those GPUs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub device_hours: Vec<DeviceHours>,
}

/// The actual amount of one quantity, its three baselines, and the amount without waiting.
pub(crate) type Compared = [f64; 5];

#[derive(Clone, Debug, Default)]
pub(crate) struct Tally {
    pub(crate) amounts: [Option<Compared>; QUANTITIES],
    /// Accounted hours without a value for each quantity.
    pub(crate) unknown: [f64; QUANTITIES],
    pub(crate) hours: f64,
    pub(crate) missing: f64,
    pub(crate) moves: usize,
    /// Requests times hours.
    pub(crate) usage: Size,
}

impl Tally {
    pub(crate) fn add(&mut self, other: &Self) {
        for of in 0..QUANTITIES {
            if let Some(more) = other.amounts[of] {
                let sums = self.amounts[of].get_or_insert_default();
                *sums = std::array::from_fn(|at| sums[at] + more[at]);
            }
            self.unknown[of] += other.unknown[of];
        }
        self.hours += other.hours;
        self.missing += other.missing;
        self.moves += other.moves;
        self.usage.add(&other.usage, 1.0);
    }

    /// `is_accounted` says whether any site accounted in this time. Only then is it known that no
    /// application ran.
    pub(crate) fn figures(&self, is_accounted: bool) -> Figures {
        let is_idle = is_accounted && self.hours == 0.0 && self.missing == 0.0;
        let amounts = |at: usize| {
            let of = |of: usize| {
                self.amounts[of]
                    .map(|all| all[at])
                    .or(is_idle.then_some(0.0))
            };
            Amounts {
                energy_kwh: of(0),
                carbon_grams: of(1),
                cost: of(2),
            }
        };
        let devices = self
            .usage
            .each_device()
            .map(|(resource, model, hours)| DeviceHours {
                resource: resource.to_owned(),
                model: model.map(str::to_owned),
                hours,
            });
        Figures {
            actual: amounts(0),
            baselines: Baselines {
                average: amounts(1),
                first: amounts(2),
                best: amounts(3),
            },
            without_waiting: amounts(4),
            hours: self.hours,
            hours_without_data: self.missing,
            hours_without_carbon: self.unknown[1],
            hours_without_price: self.unknown[2],
            moves: self.moves,
            core_hours: self.usage.cores,
            gib_hours: self.usage.gib,
            gpu_hours: self.usage.gpus,
            device_hours: devices.filter(|one| one.hours > 0.0).collect(),
        }
    }
}

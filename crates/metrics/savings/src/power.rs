//! Estimates the power of an application from its requests.

use std::collections::BTreeMap;
use std::sync::Arc;

use krake_model::Resources;
use krake_workload::pods::all_pods;
use krake_workload::requests::Requests;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The compute slices of a whole GPU. The MIG profile `3g.20gb` has three of them.
const MIG_SLICES: f64 = 7.0;

/// What an application requests, in the units for which a site states its watts.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Size {
    /// CPU cores.
    pub cores: f64,
    /// Memory in GiB.
    pub gib: f64,
    /// Whole GPUs.
    pub gpus: f64,
    /// All devices, also those GPUs, by `RESOURCE` or `RESOURCE=MODEL`. Sites up to version
    /// 0.7 store none.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub devices: BTreeMap<String, f64>,
}

impl Size {
    /// The size of one pod. `models` names those of some of its devices.
    pub fn of_pod(
        requests: &Resources,
        devices: &[(Arc<str>, u64)],
        models: &BTreeMap<Arc<str>, Arc<str>>,
    ) -> Self {
        let mut size = Self::of(requests, &[]);
        for (name, count) in devices {
            size.add_device(name, models.get(name).map(|model| &**model), *count as f64);
        }
        size
    }

    /// The size of an application that needs `needs`. Its devices are counted in its manifests.
    pub fn of(needs: &Resources, manifests: &[Value]) -> Self {
        let mut size = Self {
            cores: needs.cpu_millis as f64 / 1000.0,
            gib: needs.memory_bytes as f64 / f64::from(1 << 30),
            ..Self::default()
        };
        for pods in manifests
            .iter()
            .flat_map(|one| all_pods(one).unwrap_or_default())
        {
            for (name, count) in Requests::of(&pods.template["spec"], &Value::Null).amounts {
                size.add_device(&name, None, count as f64 * pods.count as f64);
            }
        }
        size
    }

    fn add_device(&mut self, name: &str, model: Option<&str>, count: f64) {
        if name.contains('/') && count > 0.0 {
            let key = model.map_or_else(|| name.to_owned(), |model| format!("{name}={model}"));
            *self.devices.entry(key).or_default() += count;
            self.gpus += if is_gpu(name) { count } else { 0.0 };
        }
    }

    /// The resource, the model and the amount of each device.
    pub(crate) fn each_device(&self) -> impl Iterator<Item = (&str, Option<&str>, f64)> {
        self.devices
            .iter()
            .map(|(key, amount)| match key.split_once('=') {
                Some((name, model)) => (name, Some(model), *amount),
                None => (key.as_str(), None, *amount),
            })
    }

    /// Adds another size times a factor.
    pub fn add(&mut self, other: &Self, factor: f64) {
        self.cores += other.cores * factor;
        self.gib += other.gib * factor;
        self.gpus += other.gpus * factor;
        for (key, amount) in &other.devices {
            *self.devices.entry(key.clone()).or_default() += amount * factor;
        }
    }

    /// This size times a factor.
    #[must_use]
    pub fn times(&self, factor: f64) -> Self {
        let mut size = Self::default();
        size.add(self, factor);
        size
    }

    /// The size of some pods: they need `needs`, and this share of the devices.
    #[must_use]
    pub fn part(&self, needs: &Resources, share: f64) -> Self {
        let Self { gpus, devices, .. } = self.times(share);
        Self {
            gpus,
            devices,
            ..Self::of(needs, &[])
        }
    }

    pub(crate) fn is_near(&self, other: &Self) -> bool {
        let mut rest = self.clone();
        rest.add(other, -1.0);
        let all = [rest.cores, rest.gib, rest.gpus].into_iter();
        all.chain(rest.devices.into_values())
            .all(|one| one.abs() < 1e-6)
    }
}

fn is_gpu(resource: &str) -> bool {
    resource.ends_with("/gpu")
}

/// The share of a GPU that a resource such as `nvidia.com/mig-3g.20gb` has.
fn share_of_slice(resource: &str) -> Option<f64> {
    let (slices, _) = resource.split_once("/mig-")?.1.split_once("g.")?;
    // A compute instance, such as `1c.3g.20gb`, has only some slices of its GPU instance.
    let slices = slices.split_once("c.").map_or(slices, |(own, _)| own);
    Some(f64::from(slices.parse::<u8>().ok()?) / MIG_SLICES)
}

/// Cores, GiB, GPUs, and the watts of the devices that have their own.
pub(crate) type Load = [f64; 4];

/// The power that a site's computers draw for what applications request, without cooling.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Watts {
    /// For one core.
    pub core: f64,
    /// For one GiB of memory.
    pub gib: f64,
    /// For one GPU. A MIG slice draws its share of this.
    pub gpu: f64,
    /// For one device of this resource, in place of `gpu`. Other devices count nothing.
    #[serde(flatten)]
    pub devices: BTreeMap<String, f64>,
}

impl Default for Watts {
    fn default() -> Self {
        Self {
            core: 5.0,
            gib: 0.4,
            gpu: 250.0,
            devices: BTreeMap::new(),
        }
    }
}

impl Watts {
    /// The power of an application of this size. The site draws this times its PUE.
    pub fn watts(&self, size: &Size) -> f64 {
        let [cores, gib, gpus, own] = self.load(size);
        self.core * cores + self.gib * gib + self.gpu * gpus + own
    }

    pub(crate) fn load(&self, size: &Size) -> Load {
        let (mut gpus, mut own) = (size.gpus, 0.0);
        for (name, _, amount) in size.each_device() {
            if let Some(watts) = self.devices.get(name) {
                own += watts * amount;
                gpus -= if is_gpu(name) { amount } else { 0.0 };
            } else {
                gpus += share_of_slice(name).unwrap_or(0.0) * amount;
            }
        }
        [size.cores, size.gib, gpus.max(0.0), own]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_device_draws_its_own_watts_or_its_share_of_a_gpu() {
        let own = [
            ("amd.com/gpu", 500.0),
            ("nvidia.com/mig-2g.10gb", 60.0),
            ("xilinx.com/fpga", 75.0),
        ];
        let watts = Watts {
            gpu: 350.0,
            devices: own.map(|(name, watts)| (name.to_owned(), watts)).into(),
            ..Watts::default()
        };
        for (name, expected) in own.into_iter().chain([
            ("nvidia.com/gpu", 350.0),
            ("nvidia.com/mig-3g.20gb", 150.0),
            ("nvidia.com/mig-1c.3g.20gb", 50.0),
            ("nvidia.com/mig-1g.10gb.me", 50.0),
            ("rdma/hca", 0.0),
        ]) {
            let models = BTreeMap::from([(name.into(), "A100".into())]);
            let size = Size::of_pod(&Resources::ZERO, &[(name.into(), 2)], &models);
            assert!((watts.watts(&size) - 2.0 * expected).abs() < 1e-9, "{name}");
        }
    }
}

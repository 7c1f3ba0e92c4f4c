//! Estimates the power of an application from its requests.

use krake_model::Resources;
use krake_workload::pods::all_pods;
use krake_workload::requests::Requests;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// What an application requests, in the units for which a site states its watts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Size {
    /// CPU cores.
    pub cores: f64,
    /// Memory in GiB.
    pub gib: f64,
    /// GPUs.
    pub gpus: f64,
}

impl Size {
    /// The size of one pod.
    pub fn of_pod(requests: &Resources, devices: &[(impl AsRef<str>, u64)]) -> Self {
        let gpus = devices.iter().filter(|(name, _)| is_gpu(name.as_ref()));
        Self {
            gpus: gpus.fold(0.0, |all, (_, count)| all + *count as f64),
            ..Self::of(requests, &[])
        }
    }

    /// This size, and another one times a factor.
    #[must_use]
    pub fn plus(self, other: Self, factor: f64) -> Self {
        Self {
            cores: self.cores + other.cores * factor,
            gib: self.gib + other.gib * factor,
            gpus: self.gpus + other.gpus * factor,
        }
    }

    pub(crate) fn times(self, factor: f64) -> Self {
        Self::default().plus(self, factor)
    }

    /// The size of an application that needs `needs`. Its GPUs are counted in its manifests.
    pub fn of(needs: &Resources, manifests: &[Value]) -> Self {
        Self {
            cores: needs.cpu_millis as f64 / 1000.0,
            gib: needs.memory_bytes as f64 / f64::from(1 << 30),
            gpus: manifests
                .iter()
                .map(gpus_of)
                .fold(0.0, |all, one| all + one),
        }
    }
}

fn is_gpu(resource: &str) -> bool {
    resource.ends_with("/gpu")
}

fn gpus_of(manifest: &Value) -> f64 {
    let all = all_pods(manifest).unwrap_or_default().into_iter();
    all.fold(0.0, |sum, pods| {
        let requests = Requests::of(&pods.template["spec"], &Value::Null);
        let gpus = requests.amounts.iter().filter(|(name, _)| is_gpu(name));
        sum + gpus.map(|(_, count)| *count as f64).sum::<f64>() * pods.count as f64
    })
}

/// The power that a site's computers draw for what applications request, without cooling.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Watts {
    /// For one core.
    pub core: f64,
    /// For one GiB of memory.
    pub gib: f64,
    /// For one GPU.
    pub gpu: f64,
}

impl Default for Watts {
    fn default() -> Self {
        Self {
            core: 5.0,
            gib: 0.4,
            gpu: 250.0,
        }
    }
}

impl Watts {
    /// The power of an application of this size. The site draws this times its PUE.
    pub fn watts(&self, size: &Size) -> f64 {
        self.core * size.cores + self.gib * size.gib + self.gpu * size.gpus
    }
}

//! What the machines of a cluster do not show of its devices: the operator's limits, and the
//! resources that DRA drivers offer.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::amounts::Amounts;
use super::cluster::Footprint;

/// What a machine counts as having of a dynamic resource. Only its driver knows the number.
pub(super) const PLENTY: u64 = 1 << 10;

/// The rules for a cluster's devices.
#[derive(Debug, Clone, Default)]
pub struct Devices {
    /// The most that the federation's pods may request of each device.
    pub(crate) limits: Amounts,
    /// The namespaces of those pods. It is empty without limits.
    pub(crate) namespaces: BTreeSet<String>,
    /// The extended resources that DeviceClasses name.
    pub(crate) dynamic: BTreeSet<Arc<str>>,
}

impl Devices {
    /// What a pod takes of a limit.
    pub(super) fn taken(&self, pod: &Footprint, name: &str) -> u64 {
        let amount = pod.requests.get(name).copied();
        (amount.filter(|_| self.namespaces.contains(&pod.namespace))).unwrap_or(0)
    }
}
